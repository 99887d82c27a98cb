//! Checks that commands change a real cluster although their output is a closed pipe or a full disk.

use std::fs::File;
use std::process::Stdio;

use super::lab::{self, CLUSTER, Lab, text};
use crate::support::network::{address, shell};

const SUBSCRIPTIONS: &str = "SELECT subname, subenabled, subsynccommit FROM pg_subscription";

/// Each change, and a command whose output differs afterwards. SQL runs on the leader, and with `2:` on host 2.
const CHANGES: [(&str, &str); 29] = [
    ("edit-config -p work_mem=7MB", "show-config"),
    ("edit-config --undo", "show-config"),
    ("pause --wait", "show-config"),
    ("resume --wait", "show-config"),
    ("restart demo host2 --wait", "2:SELECT pg_postmaster_start_time()"),
    ("roll demo host2 --before true", "2:SELECT pg_postmaster_start_time()"),
    ("reinit demo host2 --wait", "2:SELECT pg_postmaster_start_time()"),
    ("switchover --candidate host2 --wait", "dsn"),
    ("failover --candidate host1 --wait", "dsn"),
    ("switchover --scheduled 2099-01-01T00:00+00:00", "list|2099"),
    ("flush demo switchover", "list|2099"),
    ("login create ann --role look --output DIR/ann.yml", "login list -f json"),
    ("login revoke ann", "login list -f json"),
    ("backup create --type differential", "backup list|diff"),
    ("backup verify", "op list|backup verify"),
    ("backup expire", "op list|backup expire"),
    ("backup drill", "op list|backup drill"),
    ("restore-point here", "backup list -f json|here"),
    ("recover --table t --to-name here --into earlier", "SELECT to_regclass('earlier.t')"),
    ("restore demo --to-name here --wait", "SELECT to_regclass('earlier.t')"),
    ("rotate authority --wait", "SELECT rolpassword FROM pg_authid ORDER BY 1"),
    ("link create demo shop --from postgresql://postgres@SOURCE/shop --password-file DIR/source", SUBSCRIPTIONS),
    ("link refresh demo shop --fast", SUBSCRIPTIONS),
    ("link refresh demo shop --safe", SUBSCRIPTIONS),
    ("link cutover demo shop --no-way-back --accept rows --accept superusers", SUBSCRIPTIONS),
    ("link drop demo shop", "link list -f json|shop"),
    ("leave demo host2", "SELECT application_name FROM pg_stat_replication"),
    ("demote-cluster --restore-command false", "show-config"),
    ("promote-cluster", "show-config"),
];

/// Runs a statement or a command. With `|TEXT`, only the lines with that text count.
fn observe(lab: &Lab, probe: &str) -> Vec<String> {
    let (probe, wanted) = probe.split_once('|').unwrap_or((probe, ""));
    let args = match probe.strip_prefix("2:") {
        Some(statement) => vec!["query", "-U", "postgres", "-m", "host2", "-c", statement],
        None if probe.starts_with(char::is_uppercase) => vec!["query", "-U", "postgres", "-c", probe],
        None => probe.split(' ').collect(),
    };
    lab.succeeds(0, &args).lines().filter(|line| line.contains(wanted)).map(str::to_owned).collect()
}

fn full_disk() -> Stdio {
    File::create("/dev/full").unwrap().into()
}

/// Starts a cluster on host 3 as the source of a link.
fn start_source(lab: &mut Lab, password_file: &str) {
    lab.start(2, &["init", CLUSTER, "--address", &address(2)]);
    lab.succeeds(2, &["edit-config", "-p", "wal_level=logical", "--yes"]);
    lab.succeeds(2, &["restart", CLUSTER, "--force", "--wait"]);
    lab.succeeds(2, &["psql", "--", "-c", "CREATE DATABASE shop"]);
    lab.succeeds(2, &["psql", "-d", "shop", "--", "-c", "CREATE TABLE t (id int PRIMARY KEY)"]);
    std::fs::write(password_file, lab.password(2)).unwrap();
}

fn every_change_is_made(output: fn() -> Stdio) {
    lab::run(|lab| {
        let dir = lab.dir(0).with_file_name("files").display().to_string();
        shell(&format!("install -d -o postgres {dir}"));
        lab.start(0, &["init", CLUSTER, "--address", &address(0), "--backup", &dir]);
        // A script may take the token from either end of the line.
        let line = lab.succeeds(0, &["invite"]);
        let (_, token) = line.trim().split_once(" --token ").unwrap();
        assert!(line.starts_with(&format!("PGHERD_TOKEN={token} ")) && lab.output(0).contains(" --token "), "{line}");
        lab.start(1, &["join", &address(0), "--token", token]);
        observe(lab, "CREATE TABLE t AS SELECT 1");
        lab.succeeds(0, &["backup", "create"]);
        start_source(lab, &format!("{dir}/source"));
        // The output of these commands is their result.
        for words in [&["invite"][..], &["clone", CLUSTER, "copy", "--to-end"]] {
            let lost = lab.ctl_command(0, words).stdout(full_disk()).output().unwrap();
            assert!(lost.status.code() == Some(1) && text(&lost).contains("No space"), "{lost:?}");
        }
        let mut wrong = Vec::new();
        for (change, probe) in CHANGES {
            lab.ctl(0, &["wait", "--for", "healthy", "--timeout", "10"]);
            let (before, change) =
                (observe(lab, probe), change.replace("DIR", &dir).replace("SOURCE", &address(2)) + " --yes");
            let mut command = lab.ctl_command(0, &Vec::from_iter(change.split(' ')));
            let status = command.stdout(output()).stderr(output()).status().unwrap();
            let is_made = status.success() && observe(lab, probe) != before;
            wrong.extend((!is_made).then(|| format!("{change}: {status}; before: {before:?}")));
        }
        assert!(wrong.is_empty(), "{wrong:#?}\n{}", text(&lab.ctl(0, &["op", "list"])));
    });
}

#[test]
fn a_closed_pipe_stops_no_change() {
    every_change_is_made(|| std::io::pipe().unwrap().1.into());
}

#[test]
fn a_full_disk_stops_no_change() {
    every_change_is_made(full_disk);
}
