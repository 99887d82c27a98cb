//! What replaces pgherd's agents for a comparison, on the same data, etcd and bucket: Patroni, and no agent at all.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use regex_lite::{Captures, Regex};

use super::Usual;
use crate::support::harness::{pg_bin, venv};
use crate::support::network::{address, shell};
use crate::support::services::Service;

impl Usual<'_> {
    /// Ends the agents and their servers, the leader's last.
    fn stop_agents(&mut self) -> usize {
        let leader = self.settle();
        self.lab.succeeds(leader, &["pause", "--wait"]);
        (0..3).for_each(|host| self.lab.stop(host));
        for host in [leader + 1, leader + 2, leader].map(|host| host % 3) {
            self.pg_ctl(host, "stop");
        }
        leader
    }

    fn pg_ctl(&self, host: usize, action: &str) {
        let (dir, mut command) = (self.lab.dir(host), self.lab.on(host, pg_bin().join("pg_ctl").to_str().unwrap()));
        command.args([action, "-s", "-t", "600", "-D"]).arg(dir.join("data")).arg("-l").arg(dir.join("pgherd.log"));
        // The end of a member has already stopped its server, unless it was in maintenance mode.
        assert!(command.status().unwrap().success() || action == "stop", "{}", self.lab.logs());
    }

    /// The member's file without the settings that Patroni lacks. Patroni runs pgBackRest with the same file.
    fn file_for_patroni(&self, host: usize) -> String {
        let dir = self.lab.dir(host);
        let own = fs::read_to_string(dir.join("demo.yml")).unwrap();
        let read =
            |found: &Captures| format!("password: {:?}", fs::read_to_string(dir.join(&found[1])).unwrap().trim());
        let text = Regex::new("password_file: (.*)").unwrap().replace_all(&own, read);
        let servers = format!("hosts: {}", [0, 1, 2].map(|host| address(host) + ":2379").join(","));
        let text = Regex::new("hosts_file: .*").unwrap().replace(&text, servers);
        let engine = format!("pgbackrest --config={}/data.pgbackrest/pgbackrest.conf --stanza=demo", dir.display());
        let archive = format!(
            "\n  recovery_conf:\n    restore_command: {engine} archive-get %f %p\n  parameters:\n    \
             archive_mode: 'on'\n    archive_command: {engine} archive-push %p\n"
        );
        text.replace("\n  parameters:\n", &archive)
    }

    /// Runs Patroni until the result is dropped.
    pub(super) fn change_to_patroni(&mut self) -> [Service; 3] {
        let leader = self.stop_agents();
        for host in 0..3 {
            let mut etcd = self.lab.on(host, "pgherd");
            etcd.arg("etcd").arg(self.lab.dir(host).join("etcd.yml"));
            self.lab.keep(etcd);
        }
        let start = |host: usize| {
            let (file, log) = (self.lab.dir(host).join("patroni.yml"), self.lab.dir(host).join("pgherd.log"));
            fs::write(&file, self.file_for_patroni(host)).unwrap();
            let (log, mut command) =
                (File::options().append(true).open(log).unwrap(), self.lab.on(host, venv("patroni").to_str().unwrap()));
            Service(command.arg(file).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
        };
        let agents = [0, 1, 2].map(start);
        self.until("end of maintenance mode", || self.lab.ctl(leader, &["resume"]).status.success());
        agents
    }

    /// Leaves a primary and one standby, each set up to follow the other, without an agent, an archive or a commit
    /// that waits. Returns their hosts.
    pub(super) fn change_to_script(&mut self) -> [usize; 2] {
        let leader = self.stop_agents();
        let pair = [leader, (leader + 1) % 3];
        for (host, other) in [(pair[0], pair[1]), (pair[1], pair[0])] {
            let upstream = format!("host={} user=postgres password={}", address(other), self.lab.password(0).trim());
            shell(&format!(
                "cd {}/data; echo 'hostssl replication postgres all scram-sha-256' >>pg_hba.conf
                 printf '%s\\n' \"primary_conninfo = '{upstream}'\" \"primary_slot_name = ''\" \"restore_command = ''\" \\
                   \"synchronous_standby_names = ''\" 'archive_mode = off' 'wal_keep_size = 8GB' >>postgresql.conf",
                self.lab.dir(host).display()
            ));
            self.pg_ctl(host, "start");
        }
        pair
    }

    /// The least that a switchover must do. `stop`: the signal for the old primary.
    pub(super) fn switch_by_script(&mut self, [from, to]: [usize; 2], stop: Signal) {
        let data = [from, to].map(|host| self.lab.dir(host).join("data"));
        if stop == Signal::SIGINT {
            self.sql(from, "CHECKPOINT");
        }
        self.signal_postmaster(from, stop);
        let began = Instant::now();
        while stop == Signal::SIGINT && data[0].join("postmaster.pid").exists() {
            assert!(began.elapsed() < super::LONG, "{}", self.lab.logs());
            std::thread::sleep(Duration::from_millis(1));
        }
        fs::write(data[1].join("promote"), "").unwrap();
        self.signal_postmaster(to, Signal::SIGUSR1);
    }

    /// Starts a primary that was shut down as a standby.
    pub(super) fn follow_by_script(&self, [old, new]: [usize; 2]) {
        fs::write(self.lab.dir(old).join("data/standby.signal"), "").unwrap();
        self.pg_ctl(old, "start");
        self.until("standby", || self.sql(new, "SELECT state FROM pg_stat_replication") == "streaming");
    }
}
