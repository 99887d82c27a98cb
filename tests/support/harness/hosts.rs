//! Members on hosts of their own, which can be lost. The test must run in [`network::in_own_namespaces`].

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use pgherd::postgres::processes::process_tree;
use serde_json::json;

use super::{Cluster, Server, TestMember, network, signal};

impl TestMember {
    pub fn address(&self) -> String {
        self.host.map_or_else(|| "127.0.0.1".to_owned(), network::address)
    }

    /// The same program and arguments, on the member's host.
    pub(super) fn on_host(&self, command: Command) -> Command {
        let Some(host) = self.host else { return command };
        let mut entered = Command::new("nsenter");
        entered.arg(format!("--net={}", network::namespace(host))).arg(command.get_program()).args(command.get_args());
        entered
    }
}

impl Cluster {
    /// Before their start, gives the members the hosts of [`network::build`] from `first` on. etcd stays with the test.
    pub fn move_to_hosts(&mut self, first: usize) {
        drop(self.store.take());
        self.store = Some(Server::etcd_at(&network::client_address(), self.store_port));
        let rules = ["all all", "replication replicator"].map(|who| format!("host {who} samenet scram-sha-256"));
        for i in 0..self.members.len() {
            self.members[i].host = Some(first + i);
            let member = &self.members[i];
            self.reconfigure(i, |document| {
                for (section, port) in [("restapi", member.api_port), ("postgresql", member.pg_port)] {
                    let address = json!(format!("{}:{port}", member.address()));
                    (document[section]["listen"], document[section]["connect_address"]) = (address.clone(), address);
                }
                document["etcd3"]["host"] = json!(format!("{}:{}", network::client_address(), self.store_port));
                document["postgresql"]["pg_hba"] = json!(rules);
            });
        }
    }

    /// Disconnects a member's host, and then kills its processes, so that no other host is told of their end.
    pub fn lose_host(&mut self, i: usize) {
        let number = self.members[i].host.unwrap();
        network::cut(number, network::Cut::Cable);
        let host = fs::metadata(network::namespace(number)).unwrap().ino();
        let is_there = |pid: &i32| fs::metadata(format!("/proc/{pid}/ns/net")).is_ok_and(|file| file.ino() == host);
        self.kill_agent(i);
        loop {
            let left = Vec::from_iter(process_tree::processes().into_iter().map(|it| it.pid).filter(is_there));
            if left.is_empty() {
                return;
            }
            left.into_iter().for_each(|pid| signal(pid.cast_unsigned(), "KILL"));
        }
    }
}
