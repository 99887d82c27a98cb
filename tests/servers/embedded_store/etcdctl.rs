//! Requests through `etcdctl`.

use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use tempfile::tempdir;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::embedded_store::support::{StoreProcess, connect, within};
use crate::support::prerequisites::{free_port, program};

/// Runs `etcdctl` against the store.
struct Etcdctl {
    endpoint: String,
}

impl Etcdctl {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", &self.endpoint, "--command-timeout=10s"]);
        // For the login, which otherwise has two seconds.
        command.arg("--dial-timeout=10s").args(arguments);
        command
    }

    fn run(&self, arguments: &[&str], input: &str) -> Output {
        let mut command = self.command(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    }

    /// The output of a call that must succeed.
    fn ok(&self, arguments: &[&str]) -> String {
        self.ok_with(arguments, "")
    }

    fn ok_with(&self, arguments: &[&str], input: &str) -> String {
        let output = self.run(arguments, input);
        let (out, err) = (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
        assert!(output.status.success(), "{arguments:?}: {out}{err}");
        out
    }

    /// The stderr of a call that must fail.
    fn fails(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments, "");
        assert!(!output.status.success(), "{arguments:?} works");
        String::from_utf8(output.stderr).unwrap()
    }
}

async fn start(dir: &std::path::Path) -> Option<(StoreProcess, Etcdctl)> {
    program("etcdctl", "etcd-client")?;
    let store = StoreProcess::store(dir, free_port());
    connect(store.address).await;
    let etcdctl = Etcdctl { endpoint: store.address.to_string() };
    Some((store, etcdctl))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn supported_calls_work() {
    let dir = tempdir().unwrap();
    let Some((_store, etcdctl)) = start(dir.path()).await else { return };
    assert_eq!(etcdctl.ok(&["put", "/a/1", "x"]), "OK\n");
    etcdctl.ok(&["put", "/a/2", "y"]);
    assert_eq!(etcdctl.ok(&["get", "--prefix", "/a/"]), "/a/1\nx\n/a/2\ny\n");
    assert_eq!(etcdctl.ok(&["get", "/a/1", "--rev", "2", "--print-value-only"]), "x\n");
    assert_eq!(etcdctl.ok(&["put", "--prev-kv", "/a/1", "z"]), "OK\n/a/1\nx\n");
    assert_eq!(etcdctl.ok(&["del", "--prefix", "/a/"]), "2\n");
    let txn = "create(\"/t\") = \"0\"\n\nput /t 1\nget /t\n\nget /t\n\n";
    assert_eq!(etcdctl.ok_with(&["txn"], txn), "SUCCESS\n\nOK\n\n/t\n1\n");
    assert_eq!(etcdctl.ok_with(&["txn"], txn), "FAILURE\n\n/t\n1\n");
    assert!(etcdctl.ok(&["compaction", "4"]).contains("compacted revision 4"));

    let granted = etcdctl.ok(&["lease", "grant", "60"]);
    let lease = granted.split_whitespace().nth(1).unwrap();
    assert_eq!(lease.len(), 16, "{granted}");
    etcdctl.ok(&["put", "/l", "v", "--lease", lease]);
    assert!(etcdctl.ok(&["lease", "keep-alive", "--once", lease]).contains("keepalived with TTL(60)"));
    let left = etcdctl.ok(&["lease", "timetolive", lease, "--keys"]);
    assert!(left.contains("granted with TTL(60s)") && left.contains("/l"), "{left}");
    assert!(etcdctl.ok(&["lease", "list"]).contains(lease));
    etcdctl.ok(&["lease", "revoke", lease]);
    assert_eq!(etcdctl.ok(&["get", "/l"]), "");

    assert!(etcdctl.ok(&["endpoint", "status", "-w", "json"]).contains("\"leader\""));
    assert!(etcdctl.run(&["endpoint", "health"], "").status.success());
    assert!(etcdctl.ok(&["member", "list"]).contains(&format!("http://{}", etcdctl.endpoint)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_prints_what_happens() {
    let dir = tempdir().unwrap();
    let Some((_store, etcdctl)) = start(dir.path()).await else { return };
    etcdctl.ok(&["put", "/w/1", "before"]);
    let mut command = tokio::process::Command::from(etcdctl.command(&["watch", "--prefix", "/w/", "--rev", "2"]));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next = async || within(lines.next_line()).await.unwrap().unwrap();
    assert_eq!([next().await, next().await, next().await], ["PUT", "/w/1", "before"]);
    etcdctl.ok(&["put", "/w/1", "after"]);
    etcdctl.ok(&["del", "/w/1"]);
    assert_eq!([next().await, next().await, next().await], ["PUT", "/w/1", "after"]);
    assert_eq!([next().await, next().await], ["DELETE", "/w/1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_calls_are_refused_by_name() {
    let dir = tempdir().unwrap();
    let Some((_store, etcdctl)) = start(dir.path()).await else { return };
    let file = dir.path().join("snapshot.db").display().to_string();
    for (arguments, method) in [
        (&["auth", "enable"][..], "Auth/AuthEnable"),
        (&["alarm", "list"], "Maintenance/Alarm"),
        (&["snapshot", "save", &file], "Maintenance/Snapshot"),
        (&["user", "list"], "Auth/UserList"),
        (&["defrag"], "Maintenance/Defragment"),
        (&["member", "add", "n2", "--peer-urls", "http://127.0.0.1:1"], "Cluster/MemberAdd"),
    ] {
        let message = etcdctl.fails(arguments);
        assert!(message.contains("Unimplemented") && message.contains(method), "{arguments:?}: {message}");
    }
    // Like an etcd without users, the store refuses the login in a way that lets `etcdctl` continue without one.
    etcdctl.ok(&["--user", "root:secret", "get", "k"]);
}
