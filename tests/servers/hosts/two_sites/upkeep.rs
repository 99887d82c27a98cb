//! The other commands in a cluster with two sites.

use pgherd::ctl::conditions::two_sites::SITE_DISOWNED;
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::fixture::{EAST, Sites, WEST, with_sites, with_sites_of};
use crate::hosts::lab::{join_arguments, text};
use crate::support::network::{address, shell};
use crate::support::pages::section;
use crate::support::prerequisites::postgres_version;
use crate::support::writer::Writer;
use crate::views::wait_named;

const PAUSE: Duration = Duration::from_millis(300);

/// No command but those for sites changes the writer, and these only in their own situation.
pub fn refusals_change_nothing(sites: &Sites<'_>) {
    let settings = || [EAST, WEST].map(|site| sites.succeeds(site, &["show-config"]));
    let before = settings();
    for (site, command, code, wanted) in [
        (WEST, "promote-cluster --yes", 1, "switchover --site west"),
        (EAST, "demote-cluster --host x --yes", 1, "switchover --site west"),
        (WEST, "edit-config -s standby_cluster=null --force", 1, "belong to the sites"),
        (EAST, "edit-config -s sites=null --force", 1, "belong to the sites"),
        (WEST, "failover --site west --force", 1, "site east answers and accepts writes"),
        (EAST, "failover --site west --yes", 2, "only site west itself"),
        (EAST, "failover --site east --yes", 0, "accepts writes already"),
        (WEST, "switchover --site east --yes", 0, "accepts writes already"),
        (EAST, "switchover --site west --dry-run", 0, "DCS of its own"),
        (EAST, "switchover --site west --candidate host4 --yes", 2, "leave out --candidate"),
        (EAST, "forget --site west --yes", 1, "pgherdctl leave demo --site west"),
        (WEST, "forget demo --site east --yes", 1, "is the writer"),
        (WEST, "leave --site west --yes", 2, "run it in site east"),
        (EAST, "invite --site north", 1, "a third one is not possible"),
        (WEST, "rotate authority --yes", 1, "run it in site east"),
        (EAST, "dsn --uri", 0, &address(3)),
        (WEST, "generate haproxy", 0, "server host1"),
    ] {
        let output = sites.lab.ctl(sites.host(site), &Vec::from_iter(command.split(' ')));
        assert!(output.status.code() == Some(code) && text(&output).contains(wanted), "{command}: {output:?}");
    }
    assert_eq!(settings(), before);
}

#[test]
fn a_rotation_covers_both_sites_and_a_standby_cluster_becomes_a_site_again() {
    with_sites(2, false, |sites| {
        sites.lab.join(6, 3, &["--arbiter"]);
        sites.wait_for_text(WEST, &["edit-config", "-p", "work_mem=5MB", "--yes"], "site east has its own settings");
        sites.wait_for_text(EAST, &["switchover", "--site", "west", "--dry-run"], "work_mem");
        sites.wait_for_text(EAST, &["doctor"], "postgresql.parameters.work_mem");
        let authority = |sites: &Sites<'_>, host| std::fs::read(sites.lab.dir(host).join("tls/ca.pem")).unwrap();
        let old = (authority(sites, 0), sites.lab.password(0));
        sites.assert_all_rows();
        sites.writer.stop();
        sites.query(0, "DROP TABLE written");
        sites.succeeds(EAST, &["rotate", "authority", "--yes"]);
        assert!([0, 1, 3, 4, 6].iter().all(|host| authority(sites, *host) != old.0) && sites.lab.password(4) != old.1);
        sites.writer = Writer::on_hosts(5, sites.lab.password(0).trim());
        sites.settle();

        sites.succeeds(EAST, &["leave", "demo", "--site", "west", "--yes"]);
        let has_no_slot =
            |host| sites.query(host, "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ 'site'") == "0\n";
        assert!(has_no_slot(sites.lab.leader(0).unwrap()));
        sites.until("end of the slot", PAUSE, || has_no_slot(0) && has_no_slot(1));
        sites.wait_for_replication(EAST);
        sites.succeeds(
            EAST,
            &["invite", "--site", "west", "--here", "east", "--standby", &format!("https://{}:8008", address(4))],
        );
        sites.succeeds(EAST, &["switchover", "--site", "west", "--yes"]);
        sites.assert_all_rows();
    });
}

#[test]
fn the_wal_for_a_silent_site_does_not_fill_the_disk() {
    with_sites(1, false, |sites| {
        let wal = sites.data_dir(0).join("pg_wal").display().to_string();
        sites.power_off([0]);
        shell(&format!(
            "mv {wal} {wal}.old; mkdir {wal}; mount -t tmpfs -o size=1g none {wal}; cp -aT {wal}.old {wal}; rm -r {wal}.old"
        ));
        sites.power_on([0]);
        sites.settle();
        sites.line.cut(true);
        let write_segments = || (0..12).for_each(|_| drop(sites.query(0, "CHECKPOINT; SELECT pg_switch_wal()")));
        write_segments();
        let oldest = "SELECT min(name) FROM pg_ls_waldir() WHERE length(name) = 24";
        let kept = sites.query(0, oldest);
        shell(&format!("fallocate -l $(( $(df -B1 --output=avail {wal} | tail -1) - 90000000 )) {wal}/other"));
        sites.wait_for_text(EAST, &["events"], "is given up");
        sites.until("removal of the oldest segment", PAUSE, || sites.query(0, oldest) > kept);
        sites.wait_for_text(EAST, &["list"], "was given up");
        shell(&format!("rm {wal}/other"));
        write_segments();
        sites.line.cut(false);
        sites.wait_for_text(WEST, &["list"], "site west receives no WAL");
        sites.follow(WEST, "link-down", "The WAL is gone", "");
        sites.assert_all_rows();
        shell(&format!("umount --lazy {wal}"));
    });
}

#[test]
fn only_the_backups_since_the_last_change_of_the_writer_count() {
    with_sites(1, true, |sites| {
        const PROMISE: &str = "can be restored to any moment";
        let since = |site| {
            let list = sites.succeeds(site, &["backup", "list", "-f", "json"]);
            serde_json::from_str::<serde_json::Value>(&list).unwrap()["restorable_since_epoch_seconds"].as_i64()
        };
        sites.until("first backup", PAUSE, || since(EAST).is_some());
        let first = since(EAST);
        sites.succeeds(EAST, &["restore-point", "early"]);
        sites.succeeds(EAST, &["switchover", "--site", "west", "--yes"]);
        assert!(sites.succeeds(EAST, &["clone", "demo", "copy", "--to-name", "early"]).contains("timeline: 1\n"));
        // Each switchover aborts the backup that the one before has caused.
        for site in ["east", "west", "east"] {
            sites.succeeds(EAST, &["switchover", "--site", site, "--yes"]);
        }
        sites.until("new backup", PAUSE, || since(EAST) > first);
        sites.wait_for_text(EAST, &["list"], PROMISE);
        sites.succeeds(WEST, &["wait", "--for", "healthy"]);
        assert!(since(WEST).is_none() && !sites.succeeds(WEST, &["list"]).contains(PROMISE));
    });
}

#[test]
fn no_takeover_follows_an_interrupt_or_the_removal_of_the_site() {
    with_sites(1, false, |sites| {
        let (take_over, began) = (["failover", "--site", "west", "--yes"], Instant::now());
        sites.line.cut(true);
        sites.wait_for_text(WEST, &["wait", "--for", "healthy", "--timeout", "1"], "site east has been silent");
        let west = sites.host(WEST);
        assert!(!sites.lab.succeeds_within(west, &take_over, Duration::from_secs(5)));
        let is_due = || !text(&sites.lab.ctl(west, &[&take_over[..], &["--dry-run"]].concat())).contains("waits");
        sites.until("end of the silence that a takeover needs", PAUSE, is_due);
        sites.succeeds(EAST, &["forget", "--site", "west", "--yes"]);
        sites.line.cut(false);
        wait_named(&sites.views(WEST), SITE_DISOWNED, "has removed site west");
        sites.wait_for_text(WEST, &take_over, "has removed site west");
        sites.assert_no_writes(WEST, began);
    });
}

#[test]
fn a_password_is_rotated_only_when_the_other_site_has_it() {
    with_sites(1, false, |sites| {
        sites.writer.stop();
        sites.succeeds(WEST, &["edit-config", "-s", "standby_cluster.recovery_min_apply_delay=3s", "--force"]);
        sites.until("delay", PAUSE, || sites.query(3, "SHOW recovery_min_apply_delay") == "3s\n");
        // The agents log in as the superuser by `peer`.
        for (user, option) in [("replication", "--yes"), ("rewind", "--dry-run"), ("superuser", "--yes")] {
            let [east, west] = [0, 3].map(|host| sites.lab.dir(host).join("secrets/demo").join(user));
            let rotate = |option: &str, within: &str| {
                let args = ["rotate", user, "--force", "--within", within, option, east.to_str().unwrap()];
                let mut command = sites.lab.ctl_command(0, &args);
                command.env("PGUSER", "postgres").env("PGPASSWORD", sites.lab.password(0).trim());
                command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
            };
            let (old, rotation) = (std::fs::read(&east).unwrap(), rotate("--generate-into", "6"));
            sites.until("the new password", PAUSE, || std::fs::read(&east).unwrap() != old);
            let refused = sites.lab.ctl(0, &["switchover", "--site", "west", option]);
            assert!(!refused.status.success() && text(&refused).contains("is going on"), "{user}: {refused:?}");
            let partly = rotation.wait_with_output().unwrap();
            assert!(partly.status.code() == Some(9) && text(&partly).contains("host4: "), "{user}: {partly:?}");
            std::fs::write(west, std::fs::read(&east).unwrap()).unwrap();
            let done = rotate("--new-password-file", "60").wait_with_output().unwrap();
            assert!(done.status.success(), "{user}: {done:?}");
        }
    });
}

#[test]
fn both_sites_reach_the_next_major_version_as_the_book_says() {
    with_sites_of(postgres_version(14).unwrap(), 2, true, |sites| {
        let refused = sites.lab.ctl(0, &["upgrade", "demo", "--to", "15", "--yes"]);
        assert!(!refused.status.success() && text(&refused).contains("cannot follow an upgrade"), "{refused:?}");
        let page = section("two_sites", "Major upgrades");
        let mut printed = String::new();
        for line in page.blocks().concat().replace("18", "15").lines() {
            let mut args = Vec::from_iter(line.split(' ').skip(1));
            args.extend((args[0] != "invite").then_some("--yes"));
            printed = sites.succeeds(EAST, &args);
        }
        sites.lab.postgres = postgres_version(15);
        for host in sites.hosts(WEST) {
            sites.lab.stop(host);
            let reset = sites.lab.set_up(host, &["reset", "--force", "--yes"]);
            assert!(reset.status.success(), "{reset:?}");
        }
        let repository = sites.lab.dir(0).with_file_name("west-15").display().to_string();
        shell(&format!("install -d -o postgres {repository}"));
        let line = join_arguments(printed.lines().find(|line| line.contains("--standby-of")).unwrap());
        sites.lab.start(3, &Vec::from_iter(line.iter().map(String::as_str).chain(["--backup", &repository])));
        sites.lab.join(4, 3, &[]);
        sites.settle();
        sites.succeeds(EAST, &["switchover", "--site", "west", "--yes"]);
        sites.assert_all_rows();
        assert!(sites.query(sites.leader(WEST), "SHOW server_version").starts_with("15."));
    });
}
