//! The agent sees when commits wait as `synchronous_standby_names` says, and not earlier.

use nix::sys::signal::Signal;
use pgherd::cluster::InstanceState;
use pgherd::postgres::Postgres;
use pgherd::postgres::processes::process_tree;
use tokio::time::timeout;

use super::fixture::{PostgresFixture, TIMEOUT};
use crate::support::prerequisites::postgres_version;
use crate::support::unprivileged::run;
use crate::support::wait::Wait;

const COMMIT: &str = "SET synchronous_commit = on; SELECT pg_logical_emit_message(true, '', 'x')";

fn is_in_force(seen: &InstanceState, names: &str) -> bool {
    seen.monitor.as_ref().is_some_and(|it| it.are_names_in_force && it.synchronous_standby_names == names)
}

async fn process(node: &PostgresFixture, kind: &str) -> i32 {
    node.text(&format!("SELECT pid::text FROM pg_stat_activity WHERE backend_type = '{kind}'")).await.parse().unwrap()
}

/// Stops a process, and leaves it stopped if its wait event then meets the condition.
async fn stop_if(node: &PostgresFixture, pid: i32, condition: &str) -> bool {
    assert!(process_tree::signal(pid, Signal::SIGSTOP));
    while process_tree::is_stopped(pid) != Some(true) {
        tokio::task::yield_now().await;
    }
    let query = format!("SELECT COALESCE({condition}, false)::text FROM pg_stat_activity WHERE pid = {pid}");
    let is_met = node.text(&query).await == "true";
    assert!(is_met || process_tree::signal(pid, Signal::SIGCONT));
    is_met
}

#[test]
fn names_are_in_force_only_when_checkpointer_and_senders_have_reloaded() {
    run(async {
        let primary = PostgresFixture::primary("a", |_| {}).await;
        let standby = PostgresFixture::standby("b", &primary, |_| {}).await;
        primary.until("a sender", |seen| seen.monitor.as_ref().is_some_and(|it| !it.senders.is_empty())).await;
        // The second round returns to a value that has been in force.
        for (node, names) in [(&standby, "a"), (&primary, "absent"), (&primary, "absent")] {
            node.server.set_synchronous_standby_names(None).await.unwrap();
            // The checkpointer reloads before each checkpoint.
            node.execute("CHECKPOINT").await;
            let checkpointer = process(node, "checkpointer").await;
            assert!(process_tree::signal(checkpointer, Signal::SIGSTOP));
            node.server.set_synchronous_standby_names(Some(names)).await.unwrap();
            let shows = |seen: &InstanceState| seen.monitor.iter().any(|it| it.synchronous_standby_names == names);
            for _ in 0..20 {
                // It still shows its pause, and yet no time that passes may count as a reload.
                let monitor = node.until("the session's reload", shows).await.monitor.unwrap();
                assert!(!monitor.are_names_in_force && monitor.is_checkpointer_busy, "{monitor:?}");
            }
            // The session has the new value, and yet its commit does not wait.
            timeout(TIMEOUT, primary.execute(COMMIT)).await.unwrap();
            assert!(process_tree::signal(checkpointer, Signal::SIGCONT));
            node.until("the names", |seen| is_in_force(seen, names)).await;
        }
        let waits = |seen: &InstanceState| seen.monitor.as_ref().is_some_and(|it| !it.waiting_commits.is_empty());
        tokio::select! {
            () = primary.execute(COMMIT) => panic!("the commit has not waited"),
            _ = primary.until("a waiting commit", waits) => {}
        }

        // A WAL sender that does not pause may be about to release commits by the old value.
        primary.server.set_synchronous_standby_names(Some("b")).await.unwrap();
        primary.until("the names", |seen| is_in_force(seen, "b")).await;
        let (sender, mut wait) = (process(&primary, "walsender").await, Wait::at_most(TIMEOUT));
        let load = "SET synchronous_commit = off; SELECT pg_logical_emit_message(true, '', repeat('x', 4000000))";
        loop {
            primary.execute(load).await;
            if stop_if(&primary, sender, "wait_event IS NULL").await {
                break;
            }
            assert!(wait.pause().await, "the WAL sender was never seen working");
        }
        primary.server.set_synchronous_standby_names(Some("2 (b,c)")).await.unwrap();
        for _ in 0..20 {
            assert!(!is_in_force(&primary.probe().await, "2 (b,c)"));
        }
        assert!(process_tree::signal(sender, Signal::SIGCONT));
        primary.until("the names", |seen| is_in_force(seen, "2 (b,c)")).await;
    });
}

/// Before 14.3, a checkpointer within a checkpoint looks the same whether it pauses, works or is stopped.
#[test]
fn a_checkpointer_that_is_stopped_within_a_checkpoint_is_late() {
    run(async {
        for (major, start_backup, pause) in [
            (13, "pg_start_backup('', false, false)", "wait_event IS NULL"),
            (15, "pg_backup_start('', false)", "wait_event = 'CheckpointWriteDelay'"),
        ] {
            let programs = postgres_version(major).expect("`.ci/setup test` installs it");
            let node = PostgresFixture::primary("a", |config| config.bin_dir = programs.display().to_string()).await;
            node.execute("CREATE TABLE t AS SELECT generate_series(1, 200000)").await;
            let checkpointer = process(&node, "checkpointer").await;
            let (client, checkpoint) =
                (node.client().await, format!("SET statement_timeout = 0; SELECT {start_backup}"));
            let stopped_in_a_pause = async {
                let mut wait = Wait::at_most(TIMEOUT);
                while !stop_if(&node, checkpointer, pause).await {
                    assert!(wait.pause().await, "the checkpoint never paused");
                }
                node.server.set_synchronous_standby_names(Some("b")).await.unwrap();
                let shows = |seen: &InstanceState| seen.monitor.iter().any(|it| it.synchronous_standby_names == "b");
                let monitor = node.until("the session's reload", shows).await.monitor.unwrap();
                assert!(!monitor.are_names_in_force && monitor.is_checkpointer_busy, "{major}: {monitor:?}");
                assert!(process_tree::signal(checkpointer, Signal::SIGCONT));
                node.until("the names", |seen| is_in_force(seen, "b")).await;
            };
            tokio::select! {
                ended = client.batch_execute(&checkpoint) => panic!("the checkpoint has ended: {ended:?}"),
                () = stopped_in_a_pause => {}
            }
        }
    });
}
