//! The conditions of a cluster that `pgherd init` has made, with its own etcd and backups.

use std::ops::Range;
use std::process::Command;

use nix::sys::signal::Signal;
use pgherd::ctl::conditions::{addresses, dcs};

use super::faults::signal_etcd;
use super::lab::{self, CLUSTER, Lab};
use crate::support::network::{self, address, namespace};
use crate::views::{Views, assert_quiet_during, scrape, wait_named, wait_quiet};

/// These hosts, with the operator and Prometheus on the first one.
pub struct OnHosts<'a>(pub &'a Lab, pub Range<usize>);

impl Views for OnHosts<'_> {
    fn command(&self, args: &[&str]) -> Command {
        self.0.ctl_command(self.1.start, args)
    }

    fn metrics(&self) -> Vec<Option<String>> {
        let page = |host| scrape(self.0.on(self.1.start, "/usr/bin/curl"), &format!("https://{}:8008", address(host)));
        self.1.clone().map(page).collect()
    }

    fn logs(&self) -> String {
        self.0.logs()
    }
}

#[test]
fn planned_work_raises_nothing_but_a_firewall_and_a_lost_majority_do() {
    lab::run(|lab| {
        let repository = lab.dir(0).with_file_name("backups").display().to_string();
        network::shell(&format!("install -d -o postgres {repository}"));
        lab.start(0, &["init", CLUSTER, "--address", &address(0), "--backup", &repository]);
        (1..3).for_each(|host| lab.join(host, 0, &[]));
        lab.wait("first backup", |lab| lab.succeeds(0, &["list"]).contains("Backup: full"));
        let cluster = OnHosts(lab, 0..3);
        wait_quiet(&cluster);
        assert_quiet_during(&cluster, &["backup", "create"]);
        assert_quiet_during(&cluster, &["switchover", "--candidate", &lab::name(1), "--yes"]);

        let firewall = |rules: &str| network::shell(&format!("nsenter --net={} nft '{rules}'", namespace(1)));
        firewall(
            "add table ip f; add chain ip f c { type filter hook input priority 0; }; \
             add rule ip f c iif != lo tcp dport 5432 tcp flags == syn drop",
        );
        assert!(wait_named(&cluster, addresses::LEADER_UNREACHED, "no answer")[0].starts_with("open the firewall"));
        firewall("delete table ip f");
        wait_quiet(&cluster);

        (1..3).for_each(|host| signal_etcd(lab, host, Signal::SIGSTOP));
        wait_named(&cluster, dcs::ETCD_NO_MAJORITY, "2 of 3");
        (1..3).for_each(|host| signal_etcd(lab, host, Signal::SIGCONT));
        wait_quiet(&cluster);
    });
}
