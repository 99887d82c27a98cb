//! A script in the place of a platform that starts and ends machines.

use std::fs;
use std::path::PathBuf;
use std::process::Output;
use std::time::Instant;

use serde_json::{Value, json};

use crate::e2e::repositories::SECRET_KEY;
use crate::hosts::bucket::start_store;
use crate::hosts::lab::{self, CLUSTER, Lab, text};
use crate::hosts::query;
use crate::support::network::{self, Cut, address};
use crate::support::writer::Writer;

/// The waiting times of these fleets, in seconds.
pub const WAITING: u64 = 10;

/// The host from which the operator looks at the record.
pub const OFFICE: usize = 6;

/// A fleet, and the platform that runs its machines.
pub struct Platform<'a> {
    pub lab: &'a mut Lab,
    pub dir: PathBuf,
}

impl<'a> Platform<'a> {
    /// Writes the file. `settings`: of the section `fleet`.
    pub fn describe(lab: &'a mut Lab, name: &str, settings: &str) -> Self {
        let dir = lab.programs.with_file_name(name);
        network::shell(&format!("install -d -o postgres {0} {0}/backups", dir.display()));
        let backup = format!("backup: {{engine: pgbackrest, repository: {}/backups}}", dir.display());
        fs::write(dir.join("fleet.yml"), format!("scope: {CLUSTER}\nfleet: {{{settings}}}\n{backup}\n")).unwrap();
        Self { lab, dir }
    }

    /// Changes the file.
    pub fn edit(&self, old: &str, new: &str) {
        let (file, text) = (self.dir.join("fleet.yml"), fs::read_to_string(self.dir.join("fleet.yml")).unwrap());
        assert!(text.contains(old), "{text}");
        fs::write(file, text.replace(old, new)).unwrap();
    }

    pub fn create(lab: &'a mut Lab, size: usize, recover_after: &str) -> Self {
        let settings = format!("size: {size}, forget_after: {WAITING}s, recover_after: {recover_after}");
        let platform = Self::describe(lab, "fleet", &settings);
        platform.succeeds(&["create"]);
        platform
    }

    /// Starts an S3 store in the office, and creates the fleet there.
    pub fn in_object_store(lab: &'a mut Lab, settings: &str) -> Self {
        let mut platform = Self::describe(lab, "fleet", settings);
        let dir = platform.dir.clone();
        let port = start_store(platform.lab, OFFICE, &dir);
        let repository = json!({
            "type": "s3", "path": "/demo", "bucket": "backups", "endpoint": address(OFFICE), "port": port,
            "uri_style": "path", "region": "us-east-1", "ca_file": dir.join("ca.pem"),
            "key": "pgherd", "key_secret": SECRET_KEY,
        });
        platform.edit(dir.join("backups").to_str().unwrap(), &repository.to_string());
        // In its first seconds, SeaweedFS answers no conditional write, although it may carry one out.
        platform.until("record", |it| {
            it.command(&["create"]).status.success() || text(&it.command(&["status"])).contains("generation 0")
        });
        platform
    }

    pub fn command(&self, args: &[&str]) -> Output {
        self.lab.on(OFFICE, "pgherdctl").arg("fleet").args(args).arg(self.dir.join("fleet.yml")).output().unwrap()
    }

    pub fn succeeds(&self, args: &[&str]) -> String {
        let output = self.command(args);
        assert!(output.status.success(), "{args:?}: {}{}", text(&output), self.lab.logs());
        text(&output)
    }

    pub fn status(&self) -> Value {
        serde_json::from_slice(&self.command(&["status", "--format", "json"]).stdout).unwrap()
    }

    /// The fleet's file on a machine. Its key is beside it.
    pub fn file_of(&self, host: usize) -> PathBuf {
        self.dir.join(lab::name(host)).join("fleet.yml")
    }

    /// Gives a machine the operator's file and key.
    pub fn hand_out(&self, host: usize) {
        let (from, to) = (self.dir.display(), lab::name(host));
        network::shell(&format!("cd {from}; install -d -o postgres {to}; install -o postgres -m 600 fleet.* {to}"));
    }

    pub fn boot(&mut self, hosts: &[usize]) {
        for host in hosts {
            let file = self.file_of(*host);
            network::restore(*host);
            self.lab.begin(*host, &["up", file.to_str().unwrap(), "--address", &address(*host)]);
        }
    }

    /// Boots machines with new disks.
    pub fn launch(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| drop(fs::remove_dir_all(self.lab.dir(*host))));
        hosts.iter().for_each(|host| self.hand_out(*host));
        self.boot(hosts);
    }

    pub fn cut_power(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| network::cut(*host, Cut::Cable));
        hosts.iter().for_each(|host| self.lab.power_off(*host));
    }

    pub fn until(&mut self, what: &str, mut is_done: impl FnMut(&mut Platform<'_>) -> bool) {
        let dir = self.dir.clone();
        self.lab.wait(what, |lab| is_done(&mut Platform { lab, dir: dir.clone() }));
    }

    /// Waits until exactly these hosts are in the record and in the cluster, and all is well.
    pub fn wait_whole(&mut self, hosts: &[usize]) {
        let mut wanted = Vec::from_iter(hosts.iter().map(|host| format!("{}:8008", address(*host))));
        wanted.sort();
        self.until(&format!("fleet of {hosts:?}"), |platform| {
            let status = platform.status();
            let mut found = Vec::from_iter(status["hosts"].as_array().unwrap().iter().map(|host| host["api"].as_str()));
            found.sort_unstable();
            found.into_iter().eq(wanted.iter().map(|api| Some(&**api))) && status["ready"] == hosts.len()
        });
        self.until("healthy cluster", |it| it.lab.ctl(hosts[0], &["list", "--check"]).status.success());
    }

    /// The first host leads, and a client writes to whichever host does.
    pub fn start_writing(&mut self, hosts: &[usize]) -> Writer {
        self.launch(&[0]);
        self.lab.wait_for(0, "leads cluster");
        let writer = Writer::on_hosts(OFFICE, &self.lab.password(0));
        self.launch(&hosts[1..]);
        self.wait_whole(hosts);
        writer
    }

    pub fn wait_for_write(&mut self, writer: &Writer) {
        let now = Instant::now();
        self.lab.wait("write", |_| writer.rows_since(now).iter().any(|row| row.sent > now));
    }

    pub fn sql(&self, host: usize, sql: &str) -> String {
        let output = query(self.lab, host, sql);
        assert!(output.status.success(), "{sql}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap().lines().last().unwrap_or_default().to_owned()
    }
}
