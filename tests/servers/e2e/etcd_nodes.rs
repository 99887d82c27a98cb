//! A cluster of etcd servers.

use std::fs;
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::support::harness::{free_port, signal, stderr, stdout};
use crate::support::wait::Wait;

/// Limit of every wait.
const LIMIT: Duration = Duration::from_secs(60);

/// One server: its client port, its peer port, and its process while it runs.
struct EtcdProcess {
    client: u16,
    peer: u16,
    process: Option<Child>,
}

/// The servers. Dropping this kills them and deletes their data.
pub struct EtcdNodes {
    nodes: Vec<EtcdProcess>,
    more_args: Vec<String>,
    /// Files of certificate, key and CA, used by servers and clients. `None`: without TLS.
    files: Option<[String; 3]>,
    /// `USER:PASSWORD` for `etcdctl`. `None`: without authentication.
    pub user: Option<String>,
    dir: TempDir,
}

impl EtcdNodes {
    /// Starts `count` servers and waits until they have a leader.
    pub fn start(count: usize, more_args: &[&str]) -> Self {
        Self::start_with(count, more_args, None)
    }

    /// Like [`EtcdNodes::start`], optionally with TLS: the files of certificate, key and CA.
    pub fn start_with(count: usize, more_args: &[&str], files: Option<[String; 3]>) -> Self {
        let node = |_| EtcdProcess { client: free_port(), peer: free_port(), process: None };
        let mut nodes = Self {
            nodes: (0..count).map(node).collect(),
            more_args: more_args.iter().map(|arg| (*arg).to_owned()).collect(),
            files,
            user: None,
            dir: tempfile::Builder::new().prefix("pgherd-etcd-").tempdir_in("/tmp").unwrap(),
        };
        for i in 0..count {
            nodes.start_server(i);
        }
        nodes.wait_leader();
        nodes
    }

    /// `host:port` of one server.
    pub fn address(&self, i: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[i].client)
    }

    /// `host:port` of all servers.
    pub fn addresses(&self) -> Vec<String> {
        (0..self.nodes.len()).map(|i| self.address(i)).collect()
    }

    /// Starts a server, which must not be running.
    pub fn start_server(&mut self, i: usize) {
        let initial: Vec<String> =
            self.nodes.iter().enumerate().map(|(i, node)| format!("e{i}=http://127.0.0.1:{}", node.peer)).collect();
        let node = &mut self.nodes[i];
        let scheme = if self.files.is_some() { "https" } else { "http" };
        let client = format!("{scheme}://127.0.0.1:{}", node.client);
        let peer = format!("http://127.0.0.1:{}", node.peer);
        let log = self.dir.path().join(format!("e{i}.log"));
        let log = fs::File::options().create(true).append(true).open(log).unwrap();
        let mut command = Command::new("/usr/bin/etcd");
        command.args(["--name", &format!("e{i}")]).arg("--data-dir").arg(self.dir.path().join(format!("e{i}")));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &initial.join(",")]).args(&self.more_args);
        if let Some([cert, key, ca]) = &self.files {
            command.args(["--cert-file", cert, "--key-file", key, "--trusted-ca-file", ca, "--client-cert-auth"]);
        }
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        node.process = Some(command.spawn().expect("etcd starts"));
    }

    /// Kills a server.
    pub fn kill(&mut self, i: usize) {
        if let Some(mut process) = self.nodes[i].process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Deletes the data of all servers and starts them again with their old names and addresses.
    pub fn rebuild(&mut self) {
        for i in 0..self.nodes.len() {
            self.kill(i);
            fs::remove_dir_all(self.dir.path().join(format!("e{i}"))).unwrap();
        }
        for i in 0..self.nodes.len() {
            self.start_server(i);
        }
        self.wait_leader();
    }

    /// Suspends a server, or resumes it.
    pub fn freeze(&self, i: usize, frozen: bool) {
        signal(self.nodes[i].process.as_ref().unwrap().id(), if frozen { "STOP" } else { "CONT" });
    }

    /// Runs `etcdctl` with the addresses of the running servers. An error is its stderr.
    pub fn try_ctl(&self, args: &[&str]) -> Result<String, String> {
        let running = (0..self.nodes.len()).filter(|i| self.nodes[*i].process.is_some());
        let endpoints: Vec<String> = running.map(|i| self.address(i)).collect();
        let mut command = Command::new("/usr/bin/etcdctl");
        command.env("ETCDCTL_API", "3").arg(format!("--endpoints={}", endpoints.join(",")));
        command.args(self.user.iter().map(|user| format!("--user={user}"))).args(args);
        if let Some([cert, key, ca]) = &self.files {
            command.env("ETCDCTL_CERT", cert).env("ETCDCTL_KEY", key).env("ETCDCTL_CACERT", ca);
        }
        let output = command.stdin(Stdio::null()).output().expect("etcdctl runs");
        if output.status.success() { Ok(stdout(&output)) } else { Err(stderr(&output)) }
    }

    /// Like [`EtcdNodes::try_ctl`], repeated until it succeeds: an election may be in progress.
    pub fn ctl(&self, args: &[&str]) -> String {
        let mut wait = Wait::at_most(LIMIT);
        loop {
            match self.try_ctl(args) {
                Ok(answer) => return answer,
                Err(problem) => assert!(wait.pause_thread(), "etcdctl {args:?}: {problem}\n{}", self.logs()),
            }
        }
    }

    /// Changes the password of an etcd user. Repeated until it succeeds: an election may be in progress.
    pub fn set_password(&self, user: &str, password: &str) {
        let mut wait = Wait::at_most(LIMIT);
        while let Err(problem) = self.try_set_password(user, password) {
            assert!(wait.pause_thread(), "{problem}\n{}", self.logs());
        }
    }

    /// `etcdctl` reads the password only up to the first blank.
    fn try_set_password(&self, user: &str, password: &str) -> Result<(), String> {
        let endpoints = self.addresses().join(",");
        let mut command = Command::new("/usr/bin/etcdctl");
        command.env("ETCDCTL_API", "3").arg(format!("--endpoints={endpoints}"));
        command.args(self.user.iter().map(|user| format!("--user={user}")));
        command.args(["user", "passwd", user, "--interactive=false"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("etcdctl runs");
        let mut input = child.stdin.take().expect("it is piped");
        // A program that has ended reads nothing. Its exit code follows.
        let _ = writeln!(input, "{password}");
        drop(input);
        let output = child.wait_with_output().expect("it ends");
        if output.status.success() { Ok(()) } else { Err(stderr(&output)) }
    }

    /// Address, member ID and known leader ID of every running server. `None`: one of them has no leader.
    fn members(&self) -> Option<Vec<(String, u64, u64)>> {
        let statuses: Value = serde_json::from_str(&self.try_ctl(&["endpoint", "status", "-w", "json"]).ok()?).ok()?;
        let read = |status: &Value| {
            let number = |at: &str| status.pointer(at)?.as_u64();
            let address = status["Endpoint"].as_str()?.to_owned();
            Some((address, number("/Status/header/member_id")?, number("/Status/leader").filter(|id| *id != 0)?))
        };
        statuses.as_array()?.iter().map(read).collect()
    }

    /// The leading server. `None`: the running servers do not agree on one.
    pub fn leader(&self) -> Option<usize> {
        let members = self.members()?;
        let (_, _, leader) = *members.first()?;
        if members.iter().any(|(_, _, other)| *other != leader) {
            return None;
        }
        let (address, ..) = members.iter().find(|(_, id, _)| *id == leader)?;
        self.addresses().iter().position(|known| known == address)
    }

    /// Waits until the servers agree on a leader.
    pub fn wait_leader(&self) -> usize {
        let mut wait = Wait::at_most(LIMIT);
        loop {
            if let Some(leader) = self.leader() {
                return leader;
            }
            assert!(wait.pause_thread(), "etcd has no leader\n{}", self.logs());
        }
    }

    /// Transfers the leadership to another server. Repeated until that server leads: an election may be in progress.
    pub fn move_leader(&self, to: usize) {
        let mut wait = Wait::at_most(LIMIT);
        while self.wait_leader() != to {
            assert!(wait.pause_thread(), "e{to} does not lead\n{}", self.logs());
            let members = self.members().unwrap_or_default();
            if let Some((_, id, _)) = members.iter().find(|(address, ..)| *address == self.address(to)) {
                let _ = self.try_ctl(&["move-leader", &format!("{id:x}")]);
            }
        }
    }

    fn logs(&self) -> String {
        let log = |i| fs::read_to_string(self.dir.path().join(format!("e{i}.log"))).unwrap_or_default();
        (0..self.nodes.len()).map(|i| format!("==== e{i} ====\n{}\n", log(i))).collect()
    }
}

impl Drop for EtcdNodes {
    fn drop(&mut self) {
        for i in 0..self.nodes.len() {
            self.kill(i);
        }
    }
}
