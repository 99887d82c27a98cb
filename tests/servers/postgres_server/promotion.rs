//! Promotions that another program has requested, that were interrupted, or that clients hold up.

use std::fs;
use std::process::Command;

use nix::sys::signal::Signal;
use pgherd::cluster::{InstanceState, Lsn, StopMode, Timeline};
use pgherd::postgres::processes::process_tree;
use pgherd::postgres::{Postgres, Recovery, StartOutcome, StopPlan};

use crate::postgres_server::fixture::{PostgresFixture, TIMEOUT, no_cancel};
use crate::support::postgres;
use crate::support::prerequisites::postgres_programs;
use crate::support::unprivileged::run;
use crate::support::wait::Wait;

async fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let mut wait = Wait::at_most(TIMEOUT);
    while !is_so() {
        assert!(wait.pause().await, "{what}: not within {TIMEOUT:?}");
    }
}

/// The end of a promotion waits for `restore_command`. PostgreSQL removes the signal file long before. An agent that
/// forgets the promotion then could release the leader key, and there would be two primaries.
#[test]
fn a_promotion_requested_by_others_is_observed_until_its_end() {
    run(async {
        let mut node = PostgresFixture::primary("a", |_| {}).await;
        let plan = StopPlan { mode: StopMode::Immediate, checkpoint: false, timeout: None };
        node.server.stop(&plan, None, &no_cancel()).await.unwrap();
        // Each call waits for the file `open`, or for `pass`, which it removes.
        let [open, pass, waits] = ["open", "pass", "waits"].map(|name| node.path(name));
        let fetch = format!(
            "[ -e {open} ] || {{ touch {waits}; until [ -e {open} ] || rm {pass} 2>/dev/null; do sleep 0.05; done; \
             rm {waits}; }}; false",
            open = open.display(),
            pass = pass.display(),
            waits = waits.display()
        );
        node.configure(false, |config| {
            config.recovery_conf = [("restore_command".to_owned(), fetch)].into();
            config.parameters.insert("wal_retrieve_retry_interval".to_owned(), "200ms".to_owned());
        })
        .await;
        fs::write(&open, "").unwrap();
        assert_eq!(node.start(Recovery::Standby(None)).await, StartOutcome::Running);
        fs::remove_file(&open).unwrap();
        wait_until("a call that waits", || waits.exists()).await;

        let pg_ctl = postgres_programs().unwrap().join("pg_ctl");
        let status = Command::new(pg_ctl).args(["promote", "-W", "-D", &node.config.data_dir]).status().unwrap();
        assert!(status.success());
        let signal_file = node.data("promote");
        assert!(signal_file.exists(), "PostgreSQL cannot read it during the call");
        let is_promoting = |seen: &InstanceState| seen.is_promoting && seen.monitor.is_some();
        let agent = node.second_agent();
        agent.until("the signal file", is_promoting).await;

        while signal_file.exists() {
            fs::write(&pass, "").unwrap();
            wait_until("the end of the call", || !pass.exists()).await;
            wait_until("the next call", || waits.exists()).await;
        }
        let seen = agent.probe().await;
        assert!(is_promoting(&seen), "the promotion was forgotten: {seen:#?}");
        node.second_agent().until("the promotion without its signal file", is_promoting).await;

        fs::write(&open, "").unwrap();
        agent.until("the new primary", |seen| seen.is_primary() == Some(true) && !seen.is_promoting).await;
    });
}

/// Another member has got the leader key during a promotion, so the server is stopped and follows that member.
#[test]
fn a_standby_starts_after_a_promotion_that_was_not_completed() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        let plan = StopPlan { mode: StopMode::Immediate, checkpoint: false, timeout: None };
        for _ in 0..2 {
            node.server.stop(&plan, None, &no_cancel()).await.unwrap();
            assert_eq!(node.start(Recovery::Standby(None)).await, StartOutcome::Running);
            node.server.reserve_timelines(&[Timeline(2)]).await.unwrap();
        }
        assert!(node.server.promote(TIMEOUT, &no_cancel()).await.unwrap());
        assert_eq!(node.monitor().await.timeline, Some(Timeline(3)));
    });
}

#[test]
fn the_outage_begins_with_the_crash_of_a_backend_and_not_with_the_next_probe() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        let checkpointer = "SELECT pid::text FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
        let checkpointer = nix::unistd::Pid::from_raw(node.client_text(checkpointer).await.parse().unwrap());
        assert_eq!(node.probe().await.down_ms, None);
        // Without its WAL, the server does not return.
        let data = std::path::Path::new(&node.config.data_dir);
        std::fs::rename(data.join("pg_wal"), data.join("gone")).unwrap();
        nix::sys::signal::kill(checkpointer, nix::sys::signal::SIGKILL).unwrap();
        node.server.postmaster().unwrap().ended().await;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        assert!(node.probe().await.down_ms >= Some(500));
    });
}

/// What a client of the standby does and leaves open, and what the primary does then. Each begins with a new table `t`.
const CONFLICTS: [(&str, &[&str]); 5] = [
    ("BEGIN; TABLE public.t", &["ALTER TABLE public.t ADD b int"]),
    ("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT", &["DELETE FROM public.t", "VACUUM (TRUNCATE off) public.t"]),
    ("BEGIN; DECLARE c CURSOR FOR TABLE public.t; FETCH c", &["VACUUM (TRUNCATE off) public.t"]),
    ("SET track_activities = off; BEGIN; TABLE public.t", &["TRUNCATE public.t"]),
    ("BEGIN; TABLE pg_description", &["VACUUM FULL pg_description"]),
];

#[test]
fn no_client_holds_up_a_standby_that_is_needed() {
    run(async {
        let primary = PostgresFixture::primary("a", |_| {}).await;
        let endless = ("max_standby_streaming_delay".to_owned(), "-1".to_owned());
        let standby = PostgresFixture::standby("b", &primary, |config| config.parameters.extend([endless])).await;
        let idle = standby.client().await;
        let catch_up = async || {
            let end = primary.monitor().await.flush_lsn;
            standby.until("the replay", |seen| seen.monitor.as_ref().is_some_and(|it| it.replay_lsn >= end)).await
        };
        let hold = async |(query, changes): (&str, &[&str])| {
            primary.execute("DROP TABLE IF EXISTS public.t; CREATE TABLE public.t AS VALUES (1), (2)").await;
            primary.execute("DELETE FROM public.t WHERE column1 = 2").await;
            catch_up().await;
            let client = standby.client().await;
            client.batch_execute(query).await.unwrap();
            for change in changes.iter().chain(&["SELECT txid_current()"]) {
                primary.execute(change).await;
            }
            standby.until(query, |seen| seen.monitor.as_ref().is_some_and(|it| it.is_replay_held)).await;
            client
        };
        for conflict in CONFLICTS {
            let _client = hold(conflict).await;
            standby.server.release_replay().await.unwrap();
            catch_up().await;
        }
        let _client = hold(CONFLICTS[0]).await;
        assert!(standby.server.promote(TIMEOUT, &no_cancel()).await.unwrap());
        idle.batch_execute("INSERT INTO public.t (b) VALUES (1)").await.expect("a session without a transaction stays");
    });
}

#[test]
fn the_wal_of_a_server_that_is_lost_before_the_first_checkpoint_of_its_timeline_is_read_to_its_end() {
    run(async {
        let primary = PostgresFixture::primary("a", |_| {}).await;
        let promoted = PostgresFixture::standby("b", &primary, |_| {}).await;
        let follower = PostgresFixture::standby("c", &promoted, |_| {}).await;
        let checkpointer =
            promoted.text("SELECT pid::text FROM pg_stat_activity WHERE backend_type = 'checkpointer'").await;
        assert!(process_tree::signal(checkpointer.parse().unwrap(), Signal::SIGSTOP));
        assert!(promoted.server.promote(TIMEOUT, &no_cancel()).await.unwrap());
        promoted.execute("CREATE TABLE public.t AS SELECT generate_series(1, 1000)").await;
        let written: Lsn = promoted.text("SELECT pg_current_wal_flush_lsn()::text").await.parse().unwrap();
        let has_all = format!("SELECT (pg_last_wal_receive_lsn() >= '{written}')::text");
        let mut wait = Wait::at_most(TIMEOUT);
        while follower.text(&has_all).await != "true" {
            assert!(wait.pause().await, "the standby does not follow the new timeline");
        }
        for node in [follower, promoted] {
            postgres::kill(node.server.installation());
            let has_end = |seen: &InstanceState| seen.wal_on_disk.is_some_and(|it| it.end.is_some());
            let seen = node.until("the end of the WAL", has_end).await;
            let wal = seen.wal_on_disk.unwrap();
            assert_eq!(seen.control.unwrap().checkpoint_timeline, Some(Timeline(1)));
            assert!(wal.timeline == Some(Timeline(2)) && wal.end >= Some(written), "{wal:?}, but {written} is written");
        }
    });
}
