//! `pgherd init`, `join`, `leave` and `forget` on hosts of their own, each of which is a network namespace, with the
//! cluster's own etcd servers. `make test-hosts` does all steps and compares their durations with limits.

#![allow(clippy::print_stdout, reason = "progress and figures")]

mod applications;
mod bucket;
mod calm;
mod campaign;
mod citus;
mod conditions;
mod crossings;
mod fast_failover;
mod faults;
mod fleet;
mod lab;
mod life;
mod logins;
mod lost_output;
mod lost_replica;
mod returning;
mod rotation;
mod services;
mod systemd;
mod two_sites;
mod updates;
mod usual;

use std::fs;
use std::process::Output;
use std::time::Instant;

use crate::support::network::{Cut, address};
use crate::support::writer::{Writer, missing};
use crate::support::{network, processes};
use lab::{CLUSTER, Lab, name, text};

/// How long writes may pause after the loss of the leader's host, in seconds: the leader key lives for the `ttl` of
/// 10 s after etcd has elected a new leader, which takes up to 3 s, and etcd adds a second.
const PAUSE_LIMIT: u64 = 17;

/// Creates a cluster of three hosts, and checks what its operator would look at.
fn create(lab: &mut Lab) {
    lab.step("init", 15, |lab| lab.start(0, &["init", CLUSTER, "--address", &address(0)]));
    lab.step("join of the second host", 20, |lab| lab.join(1, 0, &[]));
    // The command ends when etcd has three servers.
    lab.step("join of the third host", 30, |lab| {
        lab.join(2, 0, &[]);
        lab.wait_for(2, "etcd has 3 servers");
    });
    lab.succeeds(0, &["list", CLUSTER, "--check"]);
    let findings = lab.succeeds(1, &["doctor", CLUSTER]);
    assert!(!findings.to_lowercase().contains("critical"), "{findings}");
    let dcs = text(&lab.ctl(2, &["dcs", "check", CLUSTER]));
    assert!(dcs.contains("3 servers, of which 3 answer"), "{dcs}");
}

/// Every acknowledged row is there: `init` has chosen quorum mode.
fn assert_nothing_lost(lab: &mut Lab, writer: &Writer, seen_by: usize, after: &str) {
    let rows = writer.rows();
    let mut table = String::new();
    lab.wait("answer of the leader", |lab| {
        let answer = lab.ctl(seen_by, &["query", CLUSTER, "-U", "postgres", "-c", "TABLE written"]);
        table = text(&answer);
        answer.status.success()
    });
    let lost = missing(rows.iter().map(|row| row.id), &table);
    let lost = rows.iter().filter(|row| lost.contains(&row.id));
    let lost = Vec::from_iter(lost.map(|row| format!("{} by {}, {:?} ago", row.id, name(row.host), row.at.elapsed())));
    lab.assert_safe(lost.is_empty(), &format!("lost rows after {after}: {lost:#?}"));
}

/// Waits until a cluster of three hosts is whole. Returns the host of the leader.
fn settle(lab: &mut Lab, writer: &Writer) -> usize {
    faults::wait_for_servers(lab, 0);
    lab.wait("two standbys in the quorum", |lab| {
        let list = lab.ctl(0, &["list", CLUSTER, "--check"]);
        list.status.success() && text(&list).matches("Quorum Standby").count() == 2
    });
    let now = Instant::now();
    lab.wait("write", |_| !writer.rows_since(now).is_empty());
    writer.rows_since(now)[0].host
}

/// Disconnects a host: the others continue, and it returns by itself.
fn cut_off(lab: &mut Lab, writer: &Writer, host: usize) {
    let other = (host + 1) % 3;
    let role = if lab.leader(other) == Some(host) { "the leader" } else { "a replica" };
    let cut = Instant::now();
    network::cut(host, Cut::Cable);
    lab.wait("missing member", |lab| !lab.ctl(other, &["list", CLUSTER, "--check"]).status.success());
    let count = writer.rows().len();
    lab.wait("write", |_| writer.rows().len() > count + 1);
    lab.record(
        &format!("pause of writes after {} ({role}) is cut off", name(host)),
        PAUSE_LIMIT,
        writer.longest_pause_since(cut),
    );
    lab.step(&format!("return of {}", name(host)), 30, |lab| {
        network::restore(host);
        lab.wait_healthy(other);
    });
    assert_nothing_lost(lab, writer, other, &format!("the return of {}", name(host)));
}

/// Removes a member whose host is gone, and lets a new host join through one that was not the first.
fn replace_lost_host(lab: &mut Lab, lost: usize, through: usize, new: usize) {
    network::cut(lost, Cut::Cable);
    lab.power_off(lost);
    lab.wait("other leader", |lab| lab.leader(through).is_some_and(|leader| leader != lost));
    lab.step(&format!("forget {}, join {}", name(lost), name(new)), 30, |lab| {
        lab.succeeds(through, &["forget", CLUSTER, &name(lost), "--yes"]);
        lab.join(new, through, &[]);
        lab.wait_healthy(through);
    });
}

/// A firewall blocks ports in one direction: the new host is refused before it has any file.
fn refuse_blocked_ports(lab: &mut Lab, member: usize, new: usize) {
    let invitation = lab.invitation(member, &[]);
    let invitation: Vec<&str> = invitation.iter().map(String::as_str).collect();
    let join = |closed: usize, expected: &[String]| {
        let refused = lab.set_up(new, &invitation);
        network::restore(closed);
        let refused = (refused.status.code(), text(&refused));
        assert!(
            refused.0 == Some(7) && expected.iter().all(|text| refused.1.contains(text)),
            "{expected:?}: {}",
            refused.1
        );
        assert!(!lab.dir(new).exists(), "{expected:?}");
    };
    [2380, 5432, 8008].into_iter().for_each(|port| network::close_port(new, port, member));
    join(new, &[format!("{} does not reach ports 5432, 8008, 2380 of {}", name(member), address(new))]);
    network::close_port(member, 5432, new);
    network::close_port(member, 2380, new);
    let address = address(member);
    let server = format!("{address}:5432, the PostgreSQL server of {}: no answer", name(member));
    join(member, &[server, format!("{address}:2380, an etcd server: no answer")]);
}

/// The first host, which the others have joined, is not special: they continue without it, and invite another one.
#[test]
fn a_lost_host_is_replaced() {
    lab::run(|lab| {
        create(lab);
        refuse_blocked_ports(lab, 0, 3);
        let mut writer = Writer::on_hosts(4, &lab.password(0));
        replace_lost_host(lab, 0, 1, 3);
        writer.stop();
        lab.wait("3 etcd servers", |lab| lab.etcd_servers(1) == 3);
        network::restore(0);
        let reset = lab.set_up(0, &["reset", "--dry-run"]);
        assert!(reset.status.success(), "{}", text(&reset));
        let booted = text(&lab.set_up(0, &["init", CLUSTER]));
        assert!(booted.contains("this host was removed from the cluster"), "{booted}");
        lab.succeeds(1, &["list", CLUSTER, "--check"]);
        leave_and_return(lab, 1, 2);
        lab.succeeds(1, &["dcs", "replace", CLUSTER, "--host", &name(3), "--yes"]);
        assert!(lab.dir(3).join("etcd/data.old").exists());
        // A host that still seemed to wait would get its next server before it had put the data of this one aside.
        network::shell(&format!(r#"keys=$({} get --prefix /pgherd/waiting/); [ -z "$keys" ]"#, lab.etcdctl(1)));
        lab.wait_healthy(1);
        recover_and_let_return(lab, [1, 2, 3]);
    });
}

fn query(lab: &Lab, host: usize, sql: &str) -> Output {
    lab.ctl(host, &["query", CLUSTER, "-U", "postgres", "-c", sql])
}

/// Lets `left` continue without the hosts that are off. If no member takes over by itself, `candidate` is told to.
fn recover(lab: &mut Lab, left: usize, lost: &[usize], candidate: usize) {
    let names = lost.iter().map(|host| name(*host)).collect::<Vec<_>>().join(",");
    let unconfirmed = lab.ctl(left, &["dcs", "recover", CLUSTER, "--yes"]);
    assert!(text(&unconfirmed).contains(&format!("--lost {names}")), "{}", text(&unconfirmed));
    lab.step(&format!("dcs recover without {names}, until the next write"), 60, |lab| {
        let recovered = text(&lab.ctl(left, &["dcs", "recover", CLUSTER, "--lost", &names]));
        assert!(recovered.contains("etcd answers again"), "{recovered}");
        println!("{recovered}");
        if recovered.contains("pgherdctl failover") {
            lab.succeeds(left, &["failover", CLUSTER, "--candidate", &name(candidate), "--yes"]);
        } else {
            assert!(recovered.contains(&format!("{} leads", name(left))), "{recovered}");
        }
        let is_known =
            |host: &usize| lab.ctl(left, &["forget", CLUSTER, &name(*host), "--dry-run"]).status.code() != Some(3);
        assert!(lost.iter().all(is_known), "{recovered}");
        lab.wait("write", |lab| query(lab, left, "CREATE TABLE IF NOT EXISTS recovered ()").status.success());
    });
}

/// Lost hosts return with their old data. They must not elect a second primary.
fn let_return(lab: &mut Lab, left: usize, lost: &[usize]) {
    for host in lost {
        network::restore(*host);
        let again: &[&str] = if *host == 0 { &["init", CLUSTER] } else { &["join", "unused"] };
        lab.begin(*host, again);
    }
    for host in lost {
        lab.wait_for(*host, &format!("{} follows the leader", name(*host)));
        assert!(query(lab, *host, "TABLE recovered").status.success());
    }
    lab.wait_healthy(left);
}

/// The leader's host and another one are lost, and with them the majority of the etcd servers.
fn recover_and_let_return(lab: &mut Lab, hosts: [usize; 3]) {
    let refused = text(&lab.ctl(hosts[0], &["dcs", "recover", CLUSTER, "--lost", &name(hosts[1])]));
    assert!(refused.contains("nothing to recover"), "{refused}");
    let leader = lab.leader(hosts[0]).unwrap();
    let left = hosts.into_iter().find(|host| *host != leader).unwrap();
    let lost: Vec<usize> = hosts.into_iter().filter(|host| *host != left).collect();
    lost.iter().for_each(|host| network::cut(*host, Cut::Cable));
    lost.iter().for_each(|host| lab.power_off(*host));
    // As just after a replacement, the file lacks a server.
    let (file, line) = (lab.dir(left).join("servers"), format!("https://{}:2379", address(lost[0])));
    let servers = fs::read_to_string(&file).unwrap();
    fs::write(&file, String::from_iter(servers.split_inclusive('\n').filter(|it| it.trim_end() != line))).unwrap();
    recover(lab, left, &lost, left);
    let_return(lab, left, &lost);
    lab.wait("3 etcd servers", |lab| lab.etcd_servers(left) == 3);
}

/// The key of a lost leader is in the recovered data, although its host is not among those with a server.
#[test]
fn a_lost_leader_without_an_etcd_server_is_not_taken_for_alive() {
    lab::run(|lab| {
        create(lab);
        lab.join(3, 0, &[]);
        let switchover = ["switchover", CLUSTER, "--candidate", &name(3), "--yes"];
        lab.wait("switchover", |lab| lab.ctl(0, &switchover).status.success());
        (1..4).for_each(|host| network::cut(host, Cut::Cable));
        (1..4).for_each(|host| lab.power_off(host));
        recover(lab, 0, &[1, 2], 0);
    });
}

/// Of two hosts, the one with the leader and the only etcd server is lost. Then an arbiter makes that harmless.
#[test]
fn two_hosts_are_recovered_and_get_an_arbiter() {
    lab::run(|lab| {
        lab.start(0, &["init", CLUSTER, "--address", &address(0)]);
        lab.join(1, 0, &[]);
        assert!(lab.output(1).contains("If host1 is lost, nobody takes over"), "{}", lab.output(1));
        lab.power_off(0);
        recover(lab, 1, &[0], 1);
        let_return(lab, 1, &[0]);

        lab.join(2, 1, &["--arbiter"]);
        assert!(lab.output(2).contains("etcd has 3 servers"), "{}", lab.output(2));
        assert!(!lab.dir(2).join("secrets").exists() && !lab.dir(2).join("data").exists());
        let invitation = lab.invitation(1, &[]);
        let same_name: Vec<&str> = invitation.iter().map(String::as_str).chain(["--name", "host3"]).collect();
        let refused = text(&lab.set_up(3, &same_name));
        assert!(refused.contains("host3 is the name of a host whose etcd server runs"), "{refused}");
        lab.wait_healthy(0);
        lab.power_off(1);
        lab.wait("other leader", |lab| lab.leader(0) == Some(0));
        lab.succeeds(0, &["forget", CLUSTER, &name(1), "--yes"]);
        lab.succeeds(0, &["leave", CLUSTER, &name(2), "--yes"]);
        lab.wait_end(2);
    });
}

/// A member leaves with its etcd server, and returns with a new invitation.
fn leave_and_return(lab: &mut Lab, host: usize, other: usize) {
    lab.succeeds(other, &["leave", CLUSTER, &name(host), "--yes"]);
    lab.wait_for(host, "because this host leaves the cluster");
    lab.wait_end(host);
    // With two hosts, a second server would only add another host whose loss stops writes.
    lab.wait("single etcd server", |lab| lab.etcd_servers(other) == 1);
    lab.wait_healthy(other);
    lab.join(host, other, &[]);
    lab.wait_for(host, "etcd has 3 servers");
    lab.wait_healthy(other);
}

/// Hosts lose their power while they are set up. The same command continues. Then four others join at the same time.
#[test]
fn interrupted_commands_continue() {
    lab::run(|lab| {
        lab.start_with_interruptions(0, &["init", CLUSTER, "--address", &address(0)]);
        let invitation = lab.invitation(0, &["--uses", "5"]);
        let invitation: Vec<&str> = invitation.iter().map(String::as_str).collect();
        lab.start_with_interruptions(1, &invitation);
        (2..6).for_each(|host| lab.begin(host, &invitation));
        (2..6).for_each(|host| lab.wait_for(host, &format!("{} follows the leader", name(host))));
        lab.wait("5 etcd servers", |lab| lab.etcd_servers(0) == 5);
        let sixth = text(&lab.set_up(6, &invitation));
        assert!(sixth.contains("this invitation is used up"), "{sixth}");
        lab.wait_healthy(0);
        // The host without a server has taken the place when `leave` ends.
        let servers = std::fs::read_to_string(lab.dir(0).join("servers")).unwrap();
        let voter = (1..6).find(|host| servers.contains(&format!("{}:", address(*host)))).unwrap();
        lab.succeeds(0, &["leave", CLUSTER, &name(voter), "--yes"]);
        lab.succeeds(0, &["list", CLUSTER, "--check"]);
    });
}

/// All steps, one after the other, on one cluster.
#[test]
fn all_steps() {
    lab::run(|lab| {
        create(lab);
        let mut writer = Writer::on_hosts(7, &lab.password(0));
        for host in 0..3 {
            cut_off(lab, &writer, host);
        }

        let leader = lab.leader(0).unwrap();
        let other = (leader + 1) % 3;
        let leave = |lab: &mut Lab, host: usize| {
            lab.step(&format!("leave of {}", name(host)), 15, |lab| {
                lab.succeeds(other, &["leave", CLUSTER, &name(host), "--yes"]);
            });
            lab.succeeds(other, &["list", CLUSTER, "--check"]);
            lab.wait_end(host);
            assert_nothing_lost(lab, &writer, other, &format!("{} has left", name(host)));
        };
        leave(lab, leader);
        lab.step("join of the same host", 20, |lab| lab.join(leader, other, &[]));
        lab.wait_healthy(other);
        leave(lab, leader);
        lab.step("join of a new host with the old name", 20, |lab| lab.join(3, other, &["--name", &name(leader)]));

        lab.wait_healthy(other);
        lab.step("two more hosts: etcd has 5 servers", 60, |lab| {
            lab.join(4, other, &[]);
            lab.join(5, other, &[]);
            lab.wait("5 etcd servers", |lab| lab.etcd_servers(other) == 5);
        });
        replace_lost_host(lab, 5, other, 6);
        lab.wait("5 etcd servers", |lab| lab.etcd_servers(other) == 5);
        lab.step("etcd's data deleted on one host", 20, |lab| lose_etcd_data(lab, 4, other, 5));

        assert_nothing_lost(lab, &writer, other, "the loss of hosts and data");
        writer.stop();
        let hosts = [other, (leader + 2) % 3, 3, 4, 6];
        for host in hosts {
            lab.stop(host);
        }
        lab.step("all hosts stopped: the same commands", 60, |lab| {
            for host in hosts {
                lab.begin(host, &["join", &address(other)]);
            }
            lab.wait_healthy(other);
        });
        assert_nothing_lost(lab, &writer, other, "a restart of all hosts");
        lab.check_limits();
    });
}

/// Deletes the data of a host's etcd server, and waits until there are `count` servers again.
fn lose_etcd_data(lab: &mut Lab, host: usize, seen_by: usize, count: usize) {
    let data = lab.dir(host).join("etcd");
    processes::kill_processes_of(&data);
    fs::remove_dir_all(&data).unwrap();
    let expected = format!("{count} servers, of which {count} answer");
    lab.wait("new etcd server", |lab| {
        data.exists() && text(&lab.ctl(seen_by, &["dcs", "check", CLUSTER])).contains(&expected)
    });
}
