//! Faults of hosts and of their etcd servers while hosts come and go. `make test-hosts` runs these.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgherd::cluster::operations::running::SILENCE;

use crate::hosts::lab::{self, CLUSTER, Lab, name, text};
use crate::hosts::{assert_nothing_lost, create, lose_etcd_data};
use crate::support::network::{self, Cut, address};
use crate::support::processes::processes_of;
use crate::support::small_disk::SmallDisk;
use crate::support::writer::Writer;

fn etcd_log(lab: &Lab, host: usize) -> String {
    fs::read_to_string(lab.dir(host).join("etcd.log")).unwrap_or_default()
}

/// The host whose etcd server has won the last election.
pub fn raft_leader(lab: &Lab) -> usize {
    let term = |host: &usize| {
        let log = etcd_log(lab, *host);
        log.rsplit_once(" became leader at term ").and_then(|(_, rest)| rest.split('"').next()?.parse::<u64>().ok())
    };
    (0..3).max_by_key(term).unwrap()
}

/// The process of etcd, and not that of the service that runs it.
fn etcd_process(lab: &Lab, host: usize) -> Pid {
    let servers = processes_of(&lab.dir(host).join("etcd")).into_iter().filter(|(_, line)| line.starts_with("etcd "));
    let servers = Vec::from_iter(servers.map(|(pid, _)| Pid::from_raw(pid.cast_signed())));
    assert_eq!(servers.len(), 1, "{}", name(host));
    servers[0]
}

pub fn signal_etcd(lab: &Lab, host: usize, signal: Signal) {
    kill(etcd_process(lab, host), signal).unwrap();
}

pub fn wait_for_servers(lab: &mut Lab, seen_by: usize) {
    let check = |lab: &mut Lab| text(&lab.ctl(seen_by, &["dcs", "check", CLUSTER]));
    lab.wait("3 etcd servers", |lab| check(lab).contains("3 servers, of which 3 answer"));
}

/// Does a step that must not interrupt writes for more than two seconds.
fn without_pause(lab: &mut Lab, writer: &Writer, what: &str, step: impl FnOnce(&mut Lab)) {
    let began = Instant::now();
    step(lab);
    lab.record(&format!("pause of writes: {what}"), 2, writer.longest_pause_since(began));
}

#[test]
fn the_leader_leads_through_faults_of_etcd() {
    lab::run(|lab| {
        network::shell(&format!("install -d -o postgres {0} {0}/etcd", lab.dir(2).display()));
        let disk = SmallDisk::new(&lab.dir(2).join("etcd"), 400).unwrap();
        create(lab);
        let writer = Writer::on_hosts(3, &lab.password(0));
        without_pause(lab, &writer, "etcd's leader is stopped for 30 s", |lab| {
            let (host, until) = (raft_leader(lab), Instant::now() + Duration::from_secs(30));
            signal_etcd(lab, host, Signal::SIGSTOP);
            lab.wait("end of the stop", |_| Instant::now() > until);
            signal_etcd(lab, host, Signal::SIGCONT);
            wait_for_servers(lab, 0);
        });
        without_pause(lab, &writer, "all etcd servers are killed", |lab| {
            (0..3).for_each(|host| signal_etcd(lab, host, Signal::SIGKILL));
            wait_for_servers(lab, 0);
        });
        without_pause(lab, &writer, "the disk of an etcd server is full", |lab| {
            disk.fill();
            let before = etcd_log(lab, 2).len();
            signal_etcd(lab, 2, Signal::SIGKILL);
            lab.wait("complaint", |lab| etcd_log(lab, 2)[before..].to_lowercase().contains("no space left"));
            fs::remove_file(lab.dir(2).join("etcd/filler")).unwrap();
            wait_for_servers(lab, 0);
        });
        without_pause(lab, &writer, "the data of an etcd server are deleted", |lab| lose_etcd_data(lab, 1, 0, 3));
        assert!(writer.rows().iter().all(|row| row.host == 0));
        assert_nothing_lost(lab, &writer, 0, "the faults of etcd");
        (0..3).for_each(|host| lab.power_off(host));
        lab.check_limits();
    });
}

/// A write to the log that never ends stalls etcd's loop for Raft, while its other threads go on.
#[test]
fn only_a_stalled_etcd_server_is_restarted() {
    const RESTART: &str = "has answered no read";
    lab::run(|lab| {
        create(lab);
        let writer = Writer::on_hosts(3, &lab.password(0));
        let restarts = |lab: &Lab| [0, 1, 2].map(|host| etcd_log(lab, host).matches(RESTART).count());
        let mut expected = [0; 3];
        for distance in [0, 1] {
            let host = (raft_leader(lab) + distance) % 3;
            let (mut strace, pid) = (Command::new("strace"), etcd_process(lab, host));
            strace.args(["-f", "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=40s", "-p"]);
            strace.arg(pid.to_string());
            lab.keep(strace);
            expected[host] += 1;
            lab.wait("restart", |lab| restarts(lab) == expected && kill(pid, None).is_err());
            wait_for_servers(lab, 0);
        }
        // A server without a majority answers no read, either.
        let until = Instant::now() + Duration::from_secs(30);
        [1, 2].into_iter().for_each(|host| signal_etcd(lab, host, Signal::SIGSTOP));
        lab.wait("end of the stop", |_| Instant::now() > until);
        [1, 2].into_iter().for_each(|host| signal_etcd(lab, host, Signal::SIGCONT));
        wait_for_servers(lab, 0);
        assert_eq!(restarts(lab), expected);
        assert_nothing_lost(lab, &writer, 0, "the restarts");
    });
}

/// The third host dies when it has its certificate, and when the first new server is a learner. Then it is replaced.
#[test]
fn a_host_dies_while_it_joins() {
    lab::run(|lab| {
        lab.start(0, &["init", CLUSTER, "--address", &address(0)]);
        lab.join(1, 0, &[]);
        let writer = Writer::on_hosts(2, &lab.password(0));
        let invitation = lab.invitation(0, &[]);
        let invitation: Vec<&str> = invitation.iter().map(String::as_str).collect();
        let count = |lab: &Lab, line: &str| (0..2).map(|host| etcd_log(lab, host).matches(line).count()).sum::<usize>();
        without_pause(lab, &writer, "a host dies with its certificate", |lab| {
            lab.begin(2, &invitation);
            lab.catch("certificate", |lab| lab.dir(2).join("tls/node.pem").exists());
            lab.power_off(2);
        });
        for line in ["gets an etcd server", "has a vote"] {
            without_pause(lab, &writer, &format!("a host dies when another one {line}"), |lab| {
                let (before, removed) = (count(lab, line), count(lab, "is removed"));
                lab.begin(2, &invitation);
                lab.catch(line, |lab| count(lab, line) > before);
                lab.power_off(2);
                lab.wait("one server", |lab| count(lab, "is removed") > removed && lab.etcd_servers(0) == 1);
            });
        }
        lab.start(2, &invitation);
        wait_for_servers(lab, 0);
        assert_nothing_lost(lab, &writer, 0, "the deaths of a new host");
        lab.check_limits();
    });
}

/// Each `leave` is killed later and later, until it is complete.
#[test]
fn leaders_leave_with_interruptions() {
    lab::run(|lab| {
        create(lab);
        let writer = Writer::on_hosts(3, &lab.password(0));
        for (what, leads, leads_etcd) in [("both", true, true), ("etcd", false, true), ("PostgreSQL", true, false)] {
            let raft = raft_leader(lab);
            let host = if leads_etcd { raft } else { (raft + 1) % 3 };
            let other = (host + 1) % 3;
            let leader = if leads { host } else { other };
            if lab.leader(other) != Some(leader) {
                lab.succeeds(other, &["switchover", CLUSTER, "--candidate", &name(leader), "--yes"]);
            }
            without_pause(lab, &writer, &format!("the leader of {what} leaves"), |lab| {
                let args = ["leave", CLUSTER, &name(host), "--yes"];
                // Once a killed command has left its operation open, the next one first watches that for a while.
                let early = (1..6).map(|round| Duration::from_millis(round * 150));
                let mut limits = early.chain([1, 2].map(|seconds| SILENCE + Duration::from_secs(seconds)));
                if !limits.any(|limit| lab.succeeds_within(other, &args, limit)) {
                    lab.succeeds(other, &args);
                }
                lab.succeeds(other, &["list", CLUSTER, "--check"]);
                lab.wait_end(host);
                lab.wait("single etcd server", |lab| lab.etcd_servers(other) == 1);
            });
            lab.join(host, other, &[]);
            wait_for_servers(lab, other);
            lab.wait_healthy(other);
        }
        assert_nothing_lost(lab, &writer, 0, "the leaders have left");
        lab.check_limits();
    });
}

/// A host was forgotten while it only had no network.
#[test]
fn a_forgotten_host_that_still_runs_ends() {
    lab::run(|lab| {
        create(lab);
        network::cut(2, Cut::Cable);
        lab.succeeds(0, &["forget", CLUSTER, &name(2), "--yes"]);
        network::restore(2);
        lab.step("end of the forgotten host", 30, |lab| lab.wait_end(2));
        lab.succeeds(0, &["forget", CLUSTER, &name(2), "--yes"]);
        lab.wait_healthy(0);
        lab.check_limits();
    });
}

/// A cluster with an external DCS gets etcd servers of its own.
#[test]
fn a_cluster_moves_to_its_own_etcd() {
    lab::run(|lab| {
        let (listen, data) = (format!("{}:2379", address(6)), lab.dir(6).display().to_string());
        lab.beside(6, &["dcs", "--insecure", "--listen", &listen, "--data-dir", &data], "listen");
        lab.start(0, &["init", CLUSTER, "--address", &address(0), "--dcs", &format!("etcd3://{listen}")]);
        (1..3).for_each(|host| lab.join(host, 0, &[]));
        let dirs = [0, 1, 2].map(|host| lab.dir(host).display().to_string());
        let said = lab.beside(0, &["init", CLUSTER, "--arbiter", "--dir", &dirs[0]], "Ctrl-C");
        let line = said.lines().find(|line| line.starts_with("PGHERD_TOKEN=")).unwrap();
        for (host, dir) in dirs.iter().enumerate().skip(1) {
            let args = lab::join_arguments(&line.replace("DIR", dir));
            lab.beside(host, &args.iter().map(String::as_str).collect::<Vec<_>>(), "Ctrl-C");
        }
        lab.wait("3 etcd servers", |lab| lab.etcd_servers(0) == 3);
        lab.succeeds(0, &["pause", CLUSTER, "--wait"]);
        lab.succeeds(0, &["dcs", "migrate", CLUSTER, "--to", &format!("{}/witness.yml", dirs[0]), "--yes"]);
        let read = |path: String| pgherd::config::yaml::read(&fs::read_to_string(path).unwrap()).unwrap();
        for (host, dir) in dirs.iter().enumerate() {
            let mut member = read(format!("{dir}/demo.yml"));
            member["etcd3"] = read(format!("{dir}/witness.yml"))["etcd3"].clone();
            fs::write(format!("{dir}/demo.yml"), member.to_string()).unwrap();
            // The command that runs the agent starts it again.
            let is_agent = |(_, line): &(u32, String)| line.ends_with(&format!("bin/pgherd {dir}/demo.yml "));
            let (agent, _) = processes_of(&lab.dir(host)).into_iter().find(is_agent).unwrap();
            kill(Pid::from_raw(agent.cast_signed()), Signal::SIGKILL).unwrap();
        }
        crate::support::processes::kill_processes_of(&lab.dir(6));
        lab.wait("leader", |lab| lab.leader(1) == Some(0));
        lab.succeeds(1, &["resume", CLUSTER, "--wait"]);
        lab.wait_healthy(2);
        wait_for_servers(lab, 2);
    });
}
