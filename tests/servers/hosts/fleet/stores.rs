//! Fleets with their backups in an object store, and with an external DCS.

use std::path::Path;

use serde_json::json;

use super::platform::{OFFICE, Platform, WAITING};
use super::{lose_all, rotate};
use crate::e2e::repositories::SECRET_KEY;
use crate::hosts::assert_nothing_lost;
use crate::hosts::lab::{self, Lab, text};
use crate::support::network::{address, shell};

/// The member of this host has a login that the store does not know, and the fleet's file has a valid one.
fn replace_revoked_login(platform: &mut Platform<'_>, host: usize) {
    let file = platform.lab.dir(host).join("demo.yml");
    let read = |file: &Path| std::fs::read_to_string(file).unwrap();
    std::fs::write(&file, read(&file).replace(SECRET_KEY, "revoked")).unwrap();
    platform.lab.wait_for(host, "now uses the login at the store");
    assert!(read(&file).contains(SECRET_KEY));
}

#[test]
fn a_fleet_lives_in_an_object_store() {
    lab::run(|lab| {
        let settings = format!("size: 2, forget_after: {WAITING}s, recover_after: {WAITING}s");
        let mut platform = Platform::in_object_store(lab, &settings);
        let dir = platform.dir.clone();
        platform.launch(&[0]);
        platform.lab.wait_for(0, "leads cluster");
        // Later machines have another login in their file than the leader.
        std::fs::write(dir.join("new-id"), "pgherd").unwrap();
        shell(&format!("cd {}; chown postgres new-id; chmod 600 new-id", dir.display()));
        platform.edit(r#""key":"pgherd""#, &format!(r#""key_file":{}"#, json!(dir.join("new-id"))));
        platform.launch(&[1]);
        platform.wait_whole(&[0, 1]);
        let member = std::fs::read_to_string(platform.lab.dir(1).join("demo.yml")).unwrap();
        assert!(member.contains("new-id") && !member.contains(" key: pgherd"), "{member}");
        replace_revoked_login(&mut platform, 1);
        rotate(&mut platform, &[0, 1]);
        lose_all(&mut platform, &[0, 1], &[2, 3], |_| {});
    });
}

#[test]
fn a_fleet_uses_an_external_dcs() {
    lab::run(|lab| {
        let (listen, data) = (format!("{}:2379", address(OFFICE)), lab.dir(OFFICE).display().to_string());
        lab.beside(OFFICE, &["dcs", "--insecure", "--listen", &listen, "--data-dir", &data], "listen");
        let settings = format!("size: 2, forget_after: {WAITING}s");
        let describe = |lab: &mut Lab, name: &str| {
            let platform = Platform::describe(lab, name, &settings);
            platform.edit("fleet:", &format!("etcd3: {{host: '{listen}'}}\nnamespace: /fleets\nfleet:"));
            platform.succeeds(&["create"]);
            platform.dir
        };
        let (dir, namesake) = (describe(lab, "fleet"), describe(lab, "namesake"));
        let mut platform = Platform { lab, dir };
        let mut writer = platform.start_writing(&[0, 1]);
        let mut other = Platform { lab: platform.lab, dir: namesake };
        other.launch(&[5]);
        other.lab.wait_for(5, "the DCS has a cluster demo already");
        other.lab.stop(5);

        platform.launch(&[2]);
        platform.wait_whole(&[0, 1, 2]);
        platform.lab.stop(0);
        platform.wait_whole(&[1, 2]);
        platform.succeeds(&["status", "--check"]);

        // The DCS would admit the forgotten host with its old secrets.
        super::rotate(&mut platform, &[1, 2]);
        platform.hand_out(0);
        platform.boot(&[0]);
        platform.lab.wait_for(0, "The earlier data are kept in");
        platform.wait_whole(&[0, 1, 2]);
        platform.lab.stop(0);
        platform.wait_whole(&[1, 2]);
        assert_nothing_lost(platform.lab, &writer, 1, "the replacement of the leader's machine");
        writer.stop();
        assert!((0..3).all(|host| !platform.lab.dir(host).join("etcd").exists()));
        let leader = platform.lab.leader(1).unwrap();
        lose_all(&mut platform, &[leader, 3 - leader], &[3, 4], |platform| {
            let said = platform.command(&["recover", "--yes"]);
            assert!(said.status.success() && text(&said).contains("in generation 2"), "{}", text(&said));
        });
        platform.boot(&[leader]);
        platform.wait_whole(&[3, 4, leader]);
        let said = platform.lab.output(leader);
        platform.lab.assert_safe(!said.contains("leads cluster"), "the lost host has led again");
    });
}
