//! A fault of the bucket or of a standby does not keep the other hosts waiting.

use std::time::{Duration, Instant};

use super::{Usual, words};
use crate::hosts::lab::{self, CLUSTER, name, text};
use crate::support::network::shell;

/// A fault of the leader's host, with the seconds after which both standbys stream again.
type Fault = (&'static str, u64, fn(&mut Usual, usize));

const FAULTS: [Fault; 3] = [
    // Its rewind waits 30 s for the archive.
    ("lost leader with a commit of its own", 60, |it, leader| {
        let senders = it.sql(leader, "SELECT string_agg(pid::text, ' ') FROM pg_stat_replication");
        shell(&format!("kill -STOP {senders}"));
        it.sql(leader, "SET synchronous_commit = local; CREATE TABLE own ()");
        let began = Instant::now();
        it.lose_host(leader);
        it.until("other leader", || it.writing_host() != leader);
        it.until("standby", || it.sql(it.writing_host(), "SELECT state FROM pg_stat_replication") == "streaming");
        it.lab.record("the other standby streams", 15, began.elapsed());
        it.boot(leader);
    }),
    ("switchover", 25, |it, leader| drop(it.lab.succeeds(leader, &["switchover", CLUSTER, "--yes"]))),
    ("power cut of all hosts", 30, |it, _| {
        (0..3).for_each(|host| it.lose_host(host));
        (0..3).for_each(|host| it.boot(host));
    }),
];

#[test]
fn members_return_without_the_bucket_and_then_archive_everything() {
    lab::run(|lab| {
        let mut cluster = Usual::create(lab, true, "-p shared_buffers=64MB");
        cluster.settle();
        cluster.line.as_ref().unwrap().cut(true);
        for (fault, seconds, cause) in FAULTS {
            let leader = cluster.settle();
            cluster.sql(leader, "SELECT pg_switch_wal()");
            let began = Instant::now();
            cause(&mut cluster, leader);
            cluster.streaming_leader();
            cluster.lab.record(fault, seconds, began.elapsed());
            // Without a time limit, pgBackRest waits several minutes for a dead bucket.
            assert!(began.elapsed() < Duration::from_secs(120), "{fault}{}", cluster.lab.logs());
        }
        cluster.line.as_ref().unwrap().cut(false);
        let leader = cluster.settle();
        cluster.lab.wait("archive", |lab| lab.ctl(leader, &words("restore-point last")).status.success());
        cluster.assert_restorable();
        cluster.lab.check_limits();
    });
}

/// With the short `ttl`, the member key of the standby expires during the command.
#[test]
fn a_switchover_does_not_wait_for_a_lost_standby() {
    lab::run(|lab| {
        let mut cluster = Usual::create(lab, false, "-p shared_buffers=64MB");
        for changes in ["-s ttl=8 -s loop_wait=2 -s retry_timeout=3", "-s ttl=60"] {
            cluster.lab.succeeds(0, &words(&format!("edit-config --yes {changes}")));
            let leader = cluster.settle();
            let lost = (leader + 1) % 3;
            cluster.lose_host(lost);
            cluster.lab.step(changes, 20, |lab| {
                let output = lab.ctl(leader, &["switchover", CLUSTER, "--yes"]);
                let is_named = text(&output).contains(&format!("again yet: {} does not answer", name(lost)));
                assert!(output.status.success() && is_named, "{}{}", text(&output), lab.logs());
            });
            assert_eq!(cluster.writing_host(), (leader + 2) % 3);
            cluster.boot(lost);
            cluster.settle();
        }
        cluster.lab.check_limits();
    });
}
