//! How changed settings reach a running server.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use super::fixture::{PostgresFixture, TIMEOUT, no_cancel};
use crate::support::unprivileged::run;
use crate::support::wait::Wait;
use pgherd::cluster::{InstanceState, PostgresState, Role};
use pgherd::postgres::{Postgres, Recovery, StartPlan};

#[test]
fn settings_are_applied_at_once_or_reported_as_pending_restart() {
    run(async {
        let mut node = PostgresFixture::primary("a", |_| {}).await;
        assert!(node.probe().await.pending_restart.is_empty());
        let set = |name: &'static str, value: &'static str| {
            move |config: &mut pgherd::config::PostgresConfig| drop(config.parameters.insert(name.into(), value.into()))
        };
        node.configure(false, set("work_mem", "7MB")).await;
        assert_eq!(node.text("SHOW work_mem").await, "7MB");
        node.configure(false, set("shared_buffers", "24MB")).await;
        node.configure(false, set("max_connections", "35")).await;
        let pending = node.probe().await.pending_restart;
        assert_eq!(pending.keys().map(String::as_str).collect::<Vec<_>>(), ["max_connections", "shared_buffers"]);
        assert_eq!(
            (pending["shared_buffers"].old_value.as_str(), pending["shared_buffers"].new_value.as_str()),
            ("16MB", "24MB")
        );
        // The old value is set again before a restart: no restart is pending, and the file contains the old value.
        node.configure(false, set("max_connections", "30")).await;
        let pending = node.probe().await.pending_restart;
        assert_eq!(pending.keys().map(String::as_str).collect::<Vec<_>>(), ["shared_buffers"]);
        assert!(node.read("postgresql.conf").contains("max_connections = '30'"));
        // A probe at the same time uses another session, and each session loads the configuration at its own time.
        for value in ["31", "32", "33", "34", "35"] {
            let mut config = node.config.clone();
            set("max_connections", value)(&mut config);
            let (configured, _) = tokio::join!(node.server.configure(Arc::new(config), false), node.probe());
            configured.unwrap();
            assert_eq!(node.probe().await.pending_restart["max_connections"].new_value, value);
        }

        let plan = StartPlan { recovery: Recovery::Keep, role: Role::Primary, timeout: None };
        node.server.restart(&plan, &no_cancel()).await.unwrap();
        assert!(node.probe().await.pending_restart.is_empty());
        assert_eq!(node.text("SHOW shared_buffers").await, "24MB");

        // A reload also applies `pg_hba`.
        node.configure(false, |config| config.pg_hba.as_mut().unwrap().push("local nobody nobody reject".into())).await;
        assert_eq!(node.text("SELECT count(*)::text FROM pg_hba_file_rules WHERE auth_method = 'reject'").await, "1");
    });
}

/// Gives up a change when the file is written and the server does not know it yet, as the agent's loop does with a busy
/// server. Tries again if the server was reloaded before the change had to wait, which happens on a busy machine.
async fn interrupt_change_of_names(node: &PostgresFixture) {
    let mut wait = Wait::at_most(TIMEOUT);
    loop {
        assert_eq!(node.monitor().await.synchronous_standby_names, "");
        // Checked each time the change has to wait: the first wait after the write mostly comes before the reload.
        let is_written = std::future::poll_fn(|_| match node.read("postgresql.conf").contains("\"b\"") {
            true => Poll::Ready(()),
            false => Poll::Pending,
        });
        tokio::select! {
            biased;
            changed = node.server.set_synchronous_standby_names(Some("\"b\"")) => changed.unwrap(),
            () = is_written => {}
        }
        // A server that was told to reload shows it after a moment.
        tokio::time::sleep(Duration::from_millis(200)).await;
        if node.monitor().await.synchronous_standby_names.is_empty() {
            return;
        }
        assert!(wait.pause().await, "the change was never interrupted before the reload");
        node.server.set_synchronous_standby_names(None).await.unwrap();
    }
}

#[test]
fn a_new_agent_keeps_synchronous_standby_names_of_a_running_server() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        interrupt_change_of_names(&node).await;
        node.server.set_synchronous_standby_names(Some("\"b\"")).await.unwrap();
        assert_eq!(node.monitor().await.synchronous_standby_names, "\"b\"");
        let mut successor = node.second_agent();
        let seen = successor.probe().await;
        assert_eq!((seen.state, seen.is_postmaster_alive), (Some(PostgresState::Running), true));
        successor
            .configure(true, |config| drop(config.parameters.insert("shared_buffers".into(), "20MB".into())))
            .await;
        assert_eq!(successor.monitor().await.synchronous_standby_names, "\"b\"");
        assert!(successor.probe().await.pending_restart.contains_key("shared_buffers"));
        // Settings that were changed while no agent ran are applied.
        let mut third = node.second_agent_with(|config| {
            config.parameters.insert("shared_buffers".into(), "20MB".into());
            config.parameters.insert("work_mem".into(), "9MB".into());
        });
        // No further agent may be asked for this: each one writes its own settings after its first probe.
        assert!(third.probe().await.pending_restart.contains_key("shared_buffers"));
        let mut wait = Wait::at_most(TIMEOUT);
        while third.probe().await.state != Some(PostgresState::Running) || third.text("SHOW work_mem").await != "9MB" {
            assert!(wait.pause().await, "the changed setting was never applied");
        }
        assert_eq!(third.monitor().await.synchronous_standby_names, "\"b\"");
        third.configure(false, |config| drop(config.parameters.insert("no_such_thing".into(), "1".into()))).await;
        assert!(!node.read("postgresql.conf").contains("no_such_thing"));

        successor.server.set_synchronous_standby_names(None).await.unwrap();
        assert_eq!(successor.monitor().await.synchronous_standby_names, "");
    });
}

/// PostgreSQL begins to wait for synchronous standbys only when its checkpointer has reloaded the settings.
#[test]
fn a_checkpoint_in_progress_is_observed() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        let is_busy = |seen: &InstanceState| seen.monitor.as_ref().is_some_and(|monitor| monitor.is_checkpointer_busy);
        node.server.set_synchronous_standby_names(Some("\"b\"")).await.unwrap();
        node.until("an idle checkpointer", |seen| seen.monitor.is_some() && !is_busy(seen)).await;
        let writes = async {
            // Commits that wait for standbys would never end.
            node.execute("SET synchronous_commit = local; CREATE TABLE load AS SELECT generate_series(1, 200000) AS n")
                .await;
            for _ in 0..10_000 {
                node.execute("SET synchronous_commit = local; UPDATE load SET n = n + 1").await;
                // A checkpoint after one that began after the reload does not count.
                node.execute("SELECT pg_reload_conf()").await;
                node.execute("CHECKPOINT").await;
            }
        };
        tokio::select! {
            () = writes => panic!("no checkpoint was observed"),
            _ = node.until("a checkpoint", is_busy) => {}
        }
        node.until("its end", |seen| seen.monitor.is_some() && !is_busy(seen)).await;

        // Without a pause between the checkpoints, the settings are reloaded as well.
        let client = node.client().await;
        let checkpoints = async {
            for _ in 0..1_000_000 {
                client.batch_execute("CHECKPOINT").await.unwrap();
            }
        };
        let calm_probes = AtomicUsize::new(0);
        let has_reloaded = |seen: &InstanceState| {
            let calm = if is_busy(seen) { 0 } else { calm_probes.load(Ordering::Relaxed) + 1 };
            calm_probes.store(calm, Ordering::Relaxed);
            calm == 50
        };
        tokio::select! {
            () = checkpoints => panic!("the settings seem to be never reloaded"),
            _ = node.until("a reload between two checkpoints", has_reloaded) => {}
        }
        node.server.set_synchronous_standby_names(None).await.unwrap();
        assert!(!node.monitor().await.is_checkpointer_busy);
    });
}
