//! The loss of a replica's host costs the leader nothing, also while it stops. The hosts are as `init` sets them up.

use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::hosts::faults::{raft_leader, signal_etcd};
use crate::hosts::lab::{self, CLUSTER, Lab, name, text};
use crate::hosts::{assert_nothing_lost, create, query, settle};
use crate::support::harness::signal;
use crate::support::network::{self, Cut};
use crate::support::processes::processes_of;
use crate::support::writer::Writer;

fn configure(lab: &Lab, settings: &str) {
    lab.succeeds(0, &Vec::from_iter(["edit-config", CLUSTER, "--yes"].into_iter().chain(settings.split(' '))));
}

/// The replica whose loss is worse: the one with etcd's leader, if there is one.
fn worse_replica(lab: &Lab, leader: usize) -> usize {
    Some(raft_leader(lab)).filter(|host| *host != leader).unwrap_or((leader + 1) % 3)
}

#[test]
fn the_leader_keeps_its_sessions() {
    const SHORT_REQUESTS: &str = "--set=ttl=20 --set=loop_wait=3 --set=retry_timeout=3 --set=failsafe_mode=false";
    // With the second server of etcd suspended, no request succeeds for longer than `retry_timeout`.
    let cases = [
        ("--set=failsafe_mode=true", 0),
        (SHORT_REQUESTS, 0),
        ("--set=ttl=30 --set=loop_wait=1", 7),
        ("--set=failsafe_mode=true", 7),
    ];
    let rounds = std::env::var("PGHERD_ROUNDS").map_or(8, |text| text.parse().unwrap());
    lab::run(|lab| {
        create(lab);
        let writer = Writer::on_hosts(3, &lab.password(0));
        for (settings, suspended_seconds) in cases {
            configure(lab, settings);
            for round in 0..rounds {
                let leader = settle(lab, &writer);
                let (lost, interruptions, began) = (worse_replica(lab, leader), writer.interruptions(), Instant::now());
                network::cut(lost, Cut::Cable);
                if suspended_seconds > 0 {
                    signal_etcd(lab, 3 - leader - lost, Signal::SIGSTOP);
                    sleep(Duration::from_secs(suspended_seconds));
                    signal_etcd(lab, 3 - leader - lost, Signal::SIGCONT);
                }
                sleep(Duration::from_secs(12 + round % 4 - suspended_seconds));
                network::restore(lost);
                let after = (settle(lab, &writer), writer.interruptions());
                assert_eq!(after, (leader, interruptions), "{settings}, round {round}{}", lab.logs());
                lab.record_ms(&format!("pause of writes with {settings}"), 1_500, writer.longest_pause_since(began));
            }
        }
        assert_nothing_lost(lab, &writer, 0, "lost replicas");
    });
}

/// A standby's socket is full if much WAL was written since its loss. Then even the shutdown checkpoint waits for it.
#[test]
fn no_stop_waits_for_the_lost_standby() {
    lab::run(|lab| {
        create(lab);
        // A shutdown that waited for the standby would take half of `stop_timeout` at least.
        configure(lab, "--set=ttl=30 --set=stop_timeout=40");
        let writer = Writer::on_hosts(3, &lab.password(0));
        assert!(query(lab, 0, "CREATE UNLOGGED TABLE cache AS SELECT; CREATE TABLE bulk (text text)").status.success());
        for (stop, megabytes) in [("restart", 0), ("restart", 20), ("switchover", 0), ("switchover", 20)] {
            let leader = settle(lab, &writer);
            let lost = worse_replica(lab, leader);
            let other = 3 - leader - lost;
            network::cut(lost, Cut::Cable);
            let fill = format!("INSERT INTO bulk SELECT repeat('x', 1000) FROM generate_series(1, {megabytes}000)");
            lab.wait("answer of the leader", |lab| query(lab, leader, &fill).status.success());
            let began = Instant::now();
            if stop == "restart" {
                lab.succeeds(leader, &["restart", CLUSTER, &name(leader), "--yes"]);
                assert!(text(&query(lab, leader, "SELECT 'rows: ' || count(*) FROM cache")).contains("rows: 1"));
            } else {
                lab.succeeds(leader, &["switchover", CLUSTER, "--candidate", &name(other), "--yes"]);
            }
            let (ended, writing) = (Instant::now(), if stop == "restart" { leader } else { other });
            lab.wait("write", |_| writer.rows_since(ended).iter().any(|row| row.host == writing));
            let pause = writer.longest_pause_since(began);
            lab.record_ms(&format!("pause of writes in a {stop} after {megabytes} MB"), 3_000, pause);
            assert!(pause < Duration::from_secs(15), "{stop}: {pause:?}{}", lab.logs());
            network::restore(lost);
            assert_nothing_lost(lab, &writer, writing, stop);
        }
    });
}

/// The other standby can only be elected after the leader has taken the lost one out of the quorum.
#[test]
fn a_leader_that_is_stopped_just_after_the_loss_leaves_a_successor() {
    lab::run(|lab| {
        create(lab);
        let writer = Writer::on_hosts(3, &lab.password(0));
        let leader = settle(lab, &writer);
        let (lost, command) = (worse_replica(lab, leader), format!("{}/demo.yml ", lab.dir(leader).display()));
        let (agent, _) = processes_of(&lab.dir(leader)).into_iter().find(|(_, line)| line.ends_with(&command)).unwrap();
        network::cut(lost, Cut::Cable);
        let (began, other) = (Instant::now(), 3 - leader - lost);
        signal(agent, "TERM");
        lab.wait("write", |_| writer.rows_since(began).iter().any(|row| row.host == other));
        lab.record_ms("pause of writes", 3_000, writer.longest_pause_since(began));
        assert_nothing_lost(lab, &writer, other, "the stop");
    });
}
