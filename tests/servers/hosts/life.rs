//! What happens to hosts after their first day: emergencies of etcd, other addresses, and a new beginning.

use std::fs;

use crate::hosts::lab::{CLUSTER, Lab, name, run, text};
use crate::support::network::{self, Cut, address};

/// Adds an address to a host, or deletes it.
fn change_address(host: usize, verb: &str, address: &str) {
    network::shell(&format!("ip -n h{host} address {verb} {address}/24 dev eth0"));
}

/// An address in the network of the hosts that none has.
pub fn other_address(host: usize) -> String {
    format!("{}.{}", address(host).rsplit_once('.').unwrap().0, 101 + host)
}

/// Lets a host that is off get another address.
pub fn renumber(host: usize) {
    change_address(host, "del", &address(host));
    change_address(host, "add", &other_address(host));
}

fn sql(lab: &Lab, host: usize, statement: &str) -> String {
    lab.succeeds(host, &["psql", "--", "-XAtqc", statement])
}

/// The exit code and the output of a command.
fn said(lab: &Lab, host: usize, args: &[&str]) -> (Option<i32>, String) {
    let output = lab.ctl(host, args);
    (output.status.code(), text(&output))
}

fn assert_says(lab: &Lab, host: usize, rows: &[(&[&str], i32, &str)]) {
    for (args, code, expected) in rows {
        let (found, output) = said(lab, host, args);
        assert!(found == Some(*code) && output.contains(expected), "{args:?}: {found:?}\n{output}");
    }
}

#[test]
fn every_answer_knows_the_own_etcd() {
    run(|lab| {
        lab.start(0, &["init", CLUSTER, "--address", &address(0)]);
        // This host sends from its first address, and listens at the second.
        change_address(1, "add", &other_address(1));
        lab.join(1, 0, &["--address", &other_address(1)]);
        lab.wait_healthy(1);
        let only = "host1 has the only etcd server";
        let reboot = ["roll", "--reboot", "true", "--dry-run"];
        assert_says(lab, 1, &[(&["forecast"], 5, only), (&["explain"], 0, only), (&reboot, 0, only)]);
        assert_says(lab, 1, &[(&["doctor"], 6, only), (&["list"], 0, "it has the only etcd server")]);

        lab.join(2, 0, &["--arbiter"]);
        lab.wait_healthy(1);
        assert_says(lab, 1, &[(&["forecast"], 0, "host2 takes over"), (&["check"], 0, "OK")]);

        lab.power_off(2);
        let (silent, needed) = ("the etcd server of host3 does not answer", "while it has no answer from host3");
        lab.wait("majority of the others", |lab| said(lab, 1, &["list", "--check"]).1.contains(silent));
        assert_says(lab, 1, &[(&["check"], 1, silent), (&["doctor"], 1, silent), (&["explain"], 0, silent)]);
        assert_says(
            lab,
            1,
            &[(&["forecast"], 5, needed), (&reboot, 1, needed), (&["leave", "host2", "-y"], 1, needed)],
        );

        network::cut(0, Cut::Cable);
        lab.power_off(0);
        let outage = "etcd has no majority: 2 of 3 servers are silent, on host1, host3";
        lab.wait("loss of etcd's leader", |lab| said(lab, 1, &["list"]).1.starts_with(&format!("Outage: {outage}")));
        let commands: [(&[&str], i32); 5] = [
            (&["explain"], 7),
            (&["check"], 2),
            (&["forecast"], 7),
            (&["dcs", "check"], 7),
            (&["failover", "--candidate", "host2", "--yes"], 7),
        ];
        let mut advice = String::new();
        for (args, code) in commands {
            let (found, output) = said(lab, 1, args);
            assert!(found == Some(code) && output.lines().next().unwrap().contains(outage), "{args:?}: {output}");
            let (_, last) = output.rsplit_once("will not return: pgherdctl ").unwrap();
            advice = last.split([')', '\n']).next().unwrap().to_owned();
        }
        assert_eq!(advice, "dcs recover demo");
        crate::hosts::recover(lab, 1, &[0, 2], 1);
    });
}

#[test]
fn hosts_change_their_addresses_and_start_over() {
    run(|lab| {
        let refusal = |lab: &Lab, host: usize, args: &[&str], expected: &str| {
            let output = lab.set_up(host, args);
            assert!(!output.status.success() && text(&output).contains(expected), "{args:?}: {}", text(&output));
        };
        refusal(lab, 0, &["init", CLUSTER, "--address", "0.0.0.0"], "is no address of this host");
        lab.start(0, &["init", CLUSTER, "--address", &address(0)]);
        sql(lab, 0, "CREATE TABLE kept AS SELECT 7");
        refusal(lab, 0, &["reset", "--yes"], "Ctrl-C");

        // The host with the only etcd server.
        lab.stop(0);
        renumber(0);
        refusal(lab, 0, &["init", CLUSTER], "add --address");
        for option in [["--backup", "/tmp"], ["--locale", "C"], ["--pg-version", "9"], ["--dcs", "etcd3://a"]] {
            refusal(lab, 0, &[&["init", CLUSTER, "--address", &other_address(0)], &option[..]].concat(), option[0]);
        }
        lab.start(0, &["init", CLUSTER, "--address", &other_address(0)]);
        lab.join(1, 0, &[]);
        lab.join(2, 0, &[]);
        lab.wait_healthy(0);

        // One of three voters.
        lab.stop(1);
        renumber(1);
        lab.start(1, &["join", "unused", "--address", &other_address(1)]);
        let servers = |lab: &Lab| fs::read_to_string(lab.dir(0).join("servers")).unwrap();
        let is_voter =
            |lab: &mut Lab| servers(lab).lines().any(|it| it == format!("https://{}:2379", other_address(1)));
        lab.wait("voter at the new address", is_voter);
        assert!(!lab.output(1).contains("Warning"), "{}", lab.output(1));
        lab.wait_healthy(0);

        // A host is installed anew, and joins with its old address and another name.
        lab.stop(2);
        refusal(lab, 2, &["reset", "--yes"], "pgherdctl leave host3");
        refusal(lab, 2, &["reset", "--force"], "add --yes");
        assert!(lab.set_up(2, &["reset", "--force", "--yes"]).status.success());
        lab.join(2, 0, &["--name", "new"]);
        lab.succeeds(0, &["forget", &name(2), "--yes"]);
        lab.wait_healthy(0);
        assert!(!servers(lab).contains("host3") && lab.etcd_servers(0) == 3, "{}", servers(lab));
        assert_eq!(sql(lab, 2, "TABLE kept"), "7\n");

        // A new cluster of the same name does not revive the old one.
        (0..3).rev().for_each(|host| lab.stop(host));
        assert!(lab.set_up(0, &["reset", "--yes"]).status.success());
        let files = fs::read_dir(lab.dir(0)).unwrap().map(|file| file.unwrap().path());
        assert_eq!(files.filter(|file| file.join("PG_VERSION").exists()).count(), 1, "the data are kept");
        lab.start(0, &["init", CLUSTER, "--address", &other_address(0)]);
        let invitation = lab.invitation(0, &[]);
        refusal(lab, 1, &Vec::from_iter(invitation.iter().map(String::as_str)), "pgherd reset --dir");
        assert!(lab.set_up(1, &["reset", "--yes"]).status.success());
        lab.join(1, 0, &[]);
        assert_eq!(sql(lab, 1, "SELECT to_regclass('kept') IS NULL"), "t\n");
    });
}

#[test]
fn a_majority_of_the_hosts_gets_other_addresses_at_once() {
    run(|lab| {
        lab.start(0, &["init", CLUSTER, "--address", &address(0)]);
        lab.join(1, 0, &[]);
        lab.join(2, 0, &["--arbiter"]);
        for host in [1, 2] {
            lab.stop(host);
            renumber(host);
        }
        let advice = format!("--address {}", other_address(1));
        lab.wait("advice to move", |lab| said(lab, 1, &["explain"]).1.contains(&advice));
        [1, 2].into_iter().for_each(|host| lab.begin(host, &["join", "unused", "--address", &other_address(host)]));
        [1, 2].into_iter().for_each(|host| lab.wait_for(host, "etcd has 3 servers"));
        lab.wait_healthy(0);
        sql(lab, 1, "CREATE TABLE moved ()");
    });
}

#[test]
fn a_newcomer_takes_no_ports_of_a_member_that_waits_for_an_etcd_server() {
    run(|lab| {
        for (host, last) in [(0, &[][..]), (1, &["--arbiter", "--name", "third"])] {
            lab.start(host, &["init", CLUSTER]);
            for (number, options) in [(2, &[][..]), (3, last)] {
                let (line, dir) =
                    (lab.invitation(host, &[]), lab.dir(0).with_file_name(format!("beside{host}-{number}")));
                let args = line.iter().map(String::as_str).chain(["--dir", dir.to_str().unwrap()]);
                lab.beside(host, &Vec::from_iter(args.chain(options.iter().copied())), "Ctrl-C stops");
            }
            lab.wait("three etcd servers", |lab| lab.etcd_servers(host) == 3);
            lab.wait_healthy(host);
        }
    });
}
