//! Every subcommand, as `pgherdctl` and as `patronictl`, with a DCS that does not respond: it ends by itself in time,
//! prints the reason on stderr, and fails.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use pgherd::ctl::{Cli, Personality};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::support::etcd::Server;
use crate::support::prerequisites::free_port;

/// For each subcommand, the arguments with which `pgherdctl` and `patronictl` read the DCS. A subcommand without a line
/// here fails the test.
const COMMANDS: [(&str, &str, &str); 46] = [
    ("backup", "list demo", ""),
    ("check", "demo", ""),
    ("clone", "demo new --to-end", ""),
    ("dcs", "check demo", ""),
    ("demote-cluster", "demo --host h --force", "demo --host h --force"),
    ("doctor", "demo", ""),
    ("dsn", "demo", "demo"),
    ("edit-config", "demo -s ttl=31 --force", "demo -s ttl=31 --force"),
    ("events", "demo", ""),
    ("explain", "demo failover", ""),
    ("failover", "demo --candidate pg2 --force", "demo --candidate pg2 --force"),
    ("flush", "demo switchover", "demo switchover"),
    ("forecast", "demo", ""),
    ("forget", "demo pg2 --yes", ""),
    ("generate", "haproxy demo", ""),
    ("group", "list demo", ""),
    ("history", "demo", "demo"),
    ("incident", "demo", ""),
    ("invite", "demo", ""),
    ("leave", "demo pg2 --yes", ""),
    ("link", "list demo", ""),
    ("list", "demo", "demo"),
    ("login", "list demo", ""),
    ("op", "list demo", ""),
    ("pause", "demo --wait", "demo --wait"),
    ("promote-cluster", "demo --force", "demo --force"),
    ("psql", "demo", ""),
    ("query", "demo -c SELECT", "demo -c SELECT"),
    ("recover", "demo --table t --to-end", ""),
    ("reinit", "demo pg2 --force", "demo pg2 --force"),
    ("reload", "demo --force", "demo --force"),
    ("remove", "demo --confirm=demo", "demo"),
    ("restart", "demo --force", "demo --force"),
    ("restore", "demo --to-end --confirm=demo", ""),
    ("restore-point", "here demo", ""),
    ("resume", "demo --wait", "demo --wait"),
    ("roll", "demo --yes", ""),
    ("rotate", "replication demo --generate none", ""),
    ("show-config", "demo", "demo"),
    ("switchover", "demo --force", "demo --force"),
    ("top", "demo", ""),
    ("topology", "demo", "demo"),
    ("upgrade", "demo --to 18 --rehearse", ""),
    ("version", "demo", "demo"),
    ("wait", "demo --for leader --timeout 1", ""),
    ("web", "demo --listen 127.0.0.1:0", ""),
];

/// These subcommands read no DCS.
const WITHOUT_DCS: [&str; 3] = ["fleet", "migrate", "runbook"];

/// The number of commands that run at the same time. They mostly wait.
const AT_ONCE: usize = 12;

/// The commands have a limit of five seconds. The rest is a margin for a busy machine.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(30);

async fn every_command_fails(what: &str, address: &str) {
    let home = tempfile::tempdir().unwrap();
    let theirs = home.path().join("patronictl");
    symlink(env!("CARGO_BIN_EXE_pgherdctl"), &theirs).unwrap();
    let ours = Path::new(env!("CARGO_BIN_EXE_pgherdctl"));
    let (slots, mut runs) = (Arc::new(Semaphore::new(AT_ONCE)), tokio::task::JoinSet::new());
    for (personality, program) in [(Personality::Pgherdctl, ours), (Personality::Patronictl, &theirs)] {
        let reads_dcs = |sub: &&clap::Command| !WITHOUT_DCS.contains(&sub.get_name());
        for sub in Cli::clap(personality).get_subcommands().filter(reads_dcs) {
            let name = sub.get_name();
            let line = COMMANDS.iter().find(|(command, _, _)| *command == name);
            let (_, own, other) = line.unwrap_or_else(|| panic!("{name} has no line in COMMANDS"));
            let args = if personality == Personality::Pgherdctl { own } else { other };
            let mut command = Command::new(program);
            command.args(["-d", &format!("etcd3://{address}"), name]).args(args.split(' '));
            command.env_clear().env("HOME", home.path()).stdin(Stdio::null()).kill_on_drop(true);
            let (slots, label) = (slots.clone(), format!("{} {name} {args}", personality.program()));
            runs.spawn(async move {
                let _slot = slots.acquire_owned().await.unwrap();
                let started = Instant::now();
                let output = tokio::time::timeout(Duration::from_secs(90), command.output()).await;
                (label, output.map(Result::unwrap), started.elapsed())
            });
        }
    }
    let mut count = 0;
    for (label, output, took) in runs.join_all().await {
        let output = output.unwrap_or_else(|_| panic!("{label} does not end, {what}"));
        let is_plugin = label.starts_with("pgherdctl check");
        let message = String::from_utf8_lossy(if is_plugin { &output.stdout } else { &output.stderr });
        assert!(took < TIME_LIMIT, "{label} took {took:?}, {what}");
        let code = match label.starts_with("patronictl") {
            true => 1,
            false if is_plugin => 3,
            false => 7,
        };
        assert_eq!(output.status.code(), Some(code), "{label}, {what}: {message}");
        assert!(message.contains("could not read") && message.contains("demo"), "{label}, {what}: {message}");
        count += 1;
    }
    // Subcommands without arguments for patronictl exist only in `pgherdctl`.
    let theirs = COMMANDS.iter().filter(|(_, _, theirs)| !theirs.is_empty());
    assert_eq!(count, COMMANDS.len() + theirs.count());
}

#[test]
fn every_listed_command_exists() {
    let command = Cli::clap(Personality::Pgherdctl);
    let known: BTreeSet<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
    assert!(COMMANDS.iter().all(|(name, _, _)| known.contains(name)));
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_refused() {
    every_command_fails("connections are refused", &format!("127.0.0.1:{}", free_port())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_is_frozen() {
    let store = Server::embedded(env!("CARGO_BIN_EXE_pgherd"));
    store.freeze();
    every_command_fails("the server is frozen", &store.address()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_accepts_connections_without_responding() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tokio::spawn(async move {
        let mut connections = Vec::new();
        loop {
            connections.push(listener.accept().await.unwrap());
        }
    });
    every_command_fails("the server accepts connections and does not respond", &address).await;
    server.abort();
}
