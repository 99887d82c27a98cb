//! Clusters that a release has created are updated host by host, while clients write. `make test-updates` builds the
//! programs of the releases first.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::hosts::assert_nothing_lost;
use crate::hosts::lab::{self, CLUSTER, Lab, join_arguments, name};
use crate::support::network::address;
use crate::support::processes::processes_of;
use crate::support::writer::Writer;

/// Each host has its own programs.
fn programs(lab: &Lab, host: usize) -> PathBuf {
    lab.programs.with_file_name(format!("bin{host}"))
}

/// Replaces the files of a host's programs, as a package does.
fn install(lab: &Lab, host: usize, from: &Path) {
    let to = programs(lab, host);
    fs::create_dir_all(&to).unwrap();
    for program in ["pgherd", "pgherdctl"] {
        let copied = fs::copy(from.join(program), to.join("new"));
        copied.unwrap_or_else(|error| panic!("{}: {error}; run `make setup-released`", from.display()));
        fs::rename(to.join("new"), to.join(program)).unwrap();
    }
}

/// Does something with the programs of a host in place of the present ones.
fn as_installed<T>(lab: &mut Lab, host: usize, action: impl FnOnce(&mut Lab) -> T) -> T {
    let own = programs(lab, host);
    let present = std::mem::replace(&mut lab.programs, own);
    let result = action(lab);
    lab.programs = present;
    result
}

fn create(lab: &mut Lab, release: &str) {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/released").join(release);
    (0..3).for_each(|host| install(lab, host, &released));
    as_installed(lab, 0, |lab| lab.start(0, &["init", CLUSTER, "--address", &address(0)]));
    for host in 1..3 {
        let line = as_installed(lab, 0, |lab| lab.succeeds(0, &["invite", CLUSTER]));
        let args = match line.strip_prefix("pgherd ") {
            Some(args) => args.split_whitespace().map(str::to_owned).collect(),
            None => join_arguments(&line),
        };
        as_installed(lab, host, |lab| lab.start(host, &Vec::from_iter(args.iter().map(String::as_str))));
    }
    lab.wait("3 etcd servers", |lab| (0..3).all(|host| lab.etcd_servers(host) == 3));
}

/// The `pgherdctl` of each host finds the cluster healthy, writes go on, and no row is lost.
fn assert_works(lab: &mut Lab, writer: &Writer, after: &str) {
    (0..3).for_each(|host| as_installed(lab, host, |lab| lab.wait_healthy(host)));
    let now = Instant::now();
    lab.wait(&format!("write after {after}"), |_| !writer.rows_since(now).is_empty());
    assert_nothing_lost(lab, writer, 0, after);
    println!("all {} rows are there after {after}", writer.rows().len());
}

/// Whether the processes that were started with this file of a host run the `pgherd` that is now installed there.
fn runs_installed(lab: &Lab, host: usize, file: &str) -> bool {
    let inode = |path: PathBuf| fs::metadata(path).ok().map(|file| file.ino());
    let (installed, processes) = (inode(programs(lab, host).join("pgherd")), processes_of(&lab.dir(host).join(file)));
    !processes.is_empty() && processes.iter().all(|(pid, _)| inode(format!("/proc/{pid}/exe").into()) == installed)
}

fn boot(lab: &mut Lab, host: usize) {
    let again: &[&str] = if host == 0 { &["init", CLUSTER] } else { &["join", "unused"] };
    as_installed(lab, host, |lab| lab.start(host, again));
}

/// As the page on updates says.
fn update(lab: &mut Lab, writer: &Writer, host: usize) {
    install(lab, host, &lab.programs);
    lab.succeeds(host, &["roll", CLUSTER, &name(host), "--yes"]);
    assert!(runs_installed(lab, host, &format!("{CLUSTER}.yml")), "the agent is not the new program{}", lab.logs());
    assert_works(lab, writer, &format!("the update of {}", name(host)));
}

fn switch_over(lab: &mut Lab, writer: &Writer, asked_on: usize, to: usize) {
    let args = ["switchover", CLUSTER, "--candidate", &name(to), "--yes"];
    as_installed(lab, asked_on, |lab| lab.succeeds(asked_on, &args));
    assert_works(lab, writer, &format!("the switchover to {}", name(to)));
}

/// The leader's host loses its power, and returns when another member leads.
fn fail_over(lab: &mut Lab, writer: &Writer, leader: usize) {
    assert_eq!(lab.leader(1), Some(leader));
    lab.power_off(leader);
    let now = Instant::now();
    lab.wait("write to another host", |_| writer.rows_since(now).iter().any(|row| row.host != leader));
    boot(lab, leader);
    assert_works(lab, writer, &format!("the loss of {}", name(leader)));
}

fn update_from(lab: &mut Lab, release: &str) {
    create(lab, release);
    let mut writer = Writer::on_hosts(3, &lab.password(0));
    assert_works(lab, &writer, "the start");

    // The old `pgherdctl` makes the only new member the leader. Then an old member takes over from it.
    update(lab, &writer, 2);
    switch_over(lab, &writer, 0, 2);
    fail_over(lab, &writer, 2);

    // A new member takes over from the only old one, which is then updated while it leads.
    update(lab, &writer, 1);
    if lab.leader(1) != Some(0) {
        switch_over(lab, &writer, 1, 0);
    }
    fail_over(lab, &writer, 0);
    switch_over(lab, &writer, 1, 0);
    update(lab, &writer, 0);

    for host in 0..3 {
        // Only later services for etcd change to a new program by themselves.
        if release == "0798637" && !runs_installed(lab, host, "etcd.yml") {
            lab.stop(host);
            boot(lab, host);
        }
        lab.wait("new service for etcd", |lab| runs_installed(lab, host, "etcd.yml"));
        assert_works(lab, &writer, &format!("the update of the service for etcd on {}", name(host)));
    }

    // The old authority admits a new host.
    lab.join(3, 1, &[]);
    assert_works(lab, &writer, "a further host has joined");
    writer.stop();
    lab.succeeds(0, &["rotate", "authority", "--yes"]);
    assert_nothing_lost(lab, &writer, 3, "the rotation");
}

#[test]
#[ignore = "release: needs the programs of that release"]
fn a_cluster_of_0798637_is_updated() {
    lab::run(|lab| update_from(lab, "0798637"));
}

#[test]
#[ignore = "release: needs the programs of that release"]
fn a_cluster_of_de0126d2_is_updated() {
    lab::run(|lab| update_from(lab, "de0126d2"));
}
