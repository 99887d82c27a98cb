//! The implementation of the port `Postgres`, on real servers.

#![allow(clippy::print_stderr, reason = "progress and figures")]

mod archive;
mod files;
mod fixture;
mod parameters;
mod promotion;
mod reinit;
mod sessions;

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use crate::support::unprivileged::run;
use crate::support::wait::Wait;
use fixture::{PostgresFixture, TIMEOUT, full_probe, no_cancel};
use nix::sys::signal::Signal;
use pgherd::cluster::{
    DataDir, FollowChange, InstanceState, Lsn, Monitor, PostgresState, RewindOutcome, Role, StopMode, StopProgress,
    Timeline, Upstream,
};
use pgherd::config::PostgresConfig;
use pgherd::postgres::client::connection::CONNECT_LIMIT;
use pgherd::postgres::processes::process::Postmaster;
use pgherd::postgres::processes::process_tree;
use pgherd::postgres::{PgError, Postgres, Probe, Recovery, SlotSync, StartOutcome, StartPlan, StopPlan, WantedSlot};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

fn fast() -> StopPlan {
    StopPlan { mode: StopMode::Fast, checkpoint: false, timeout: None }
}

#[test]
fn a_server_is_bootstrapped_stopped_started_and_restarted() {
    run(async {
        let node = PostgresFixture::new("a", |_| {});
        let empty = node.probe().await;
        assert_eq!(
            (empty.data_dir, empty.state, empty.is_postmaster_alive),
            (DataDir::Empty, Some(PostgresState::Stopped), false)
        );
        node.server.bootstrap(&no_cancel()).await.unwrap();
        node.server.post_bootstrap(&no_cancel()).await.unwrap();

        let seen = node.probe().await;
        let monitor = seen.monitor.clone().unwrap();
        assert_eq!((seen.state, seen.data_dir.clone()), (Some(PostgresState::Running), DataDir::Present));
        assert!(seen.is_postmaster_alive && seen.accepts_connections && !seen.is_recovery_configured);
        assert!(!monitor.in_recovery && monitor.flush_lsn > Lsn::ZERO && monitor.receiver.is_none());
        assert_eq!((monitor.timeline, monitor.control_timeline), (Some(Timeline(1)), Some(Timeline(1))));
        assert_eq!(seen.server_version.unwrap() / 10_000, 15);
        assert!(
            seen.can_rewind && seen.system_id.is_some() && seen.control.is_none() && seen.pending_restart.is_empty()
        );
        let unknown_user = node.second_agent_with(|config| config.superuser = fixture::user("nobody")).probe().await;
        assert!(seen.turns_away.is_none() && unknown_user.accepts_connections, "{unknown_user:?}");
        assert!(unknown_user.turns_away.unwrap().contains("FATAL: password authentication failed"));
        let start_time = seen.postmaster_start_time.unwrap();
        assert!(
            regex_lite::Regex::new(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{6}[+-]\d\d:\d\d$")
                .unwrap()
                .is_match(&start_time)
        );

        // The server is not our child process, and the controlled parameters are on its command line in their order.
        let process = process_tree::process(node.pid()).unwrap();
        assert_ne!(process.parent, i32::try_from(std::process::id()).unwrap());
        assert_eq!(process.group, process.pid, "it has its own process group");
        let opts = node.read("postmaster.opts");
        let at = |name: &str| opts.find(name).unwrap_or_else(|| panic!("{name} in {opts}"));
        assert!(at("--listen_addresses=127.0.0.1") < at("--port=") && at("--port=") < at("--cluster_name=demo"));
        assert!(node.read("postgresql.conf").contains("include 'postgresql.base.conf'"));
        assert!(node.read("postgresql.conf.backup") == node.read("postgresql.conf"));

        let (sender, mut receiver) = mpsc::channel(4);
        let plan = StopPlan { checkpoint: true, ..fast() };
        node.server.stop(&plan, Some(sender), &no_cancel()).await.unwrap();
        let Some(StopProgress::ShutDown { checkpoint, previous }) = receiver.recv().await else {
            panic!("the shutdown checkpoint is reported");
        };
        let stopped = node.probe().await;
        let control = stopped.control.unwrap();
        assert_eq!((stopped.state, control.cluster_state.as_str()), (Some(PostgresState::Stopped), "shut down"));
        assert_eq!((control.checkpoint, previous), (checkpoint, checkpoint));
        assert!(receiver.recv().await.is_none(), "reported once");
        assert_eq!(stopped.system_id, control.system_id);
        assert!(!stopped.is_postmaster_alive && stopped.monitor.is_none() && stopped.can_rewind);
        node.server.stop(&fast(), None, &no_cancel()).await.unwrap();

        let began = Instant::now();
        assert_eq!(node.start(Recovery::None).await, StartOutcome::Running);
        eprintln!("start took {:?}", began.elapsed());
        let plan = StartPlan { recovery: Recovery::Keep, role: Role::Primary, timeout: None };
        let began = Instant::now();
        assert_eq!(node.server.restart(&plan, &no_cancel()).await.unwrap(), StartOutcome::Running);
        eprintln!("restart took {:?}", began.elapsed());
        assert_eq!(node.probe().await.state, Some(PostgresState::Running));
        node.server.stop(&StopPlan { mode: StopMode::Immediate, ..fast() }, None, &no_cancel()).await.unwrap();
        assert_eq!(node.probe().await.control.unwrap().cluster_state, "in production");
    });
}

#[test]
fn a_killed_postmaster_is_detected_and_replaced_at_once() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        node.probe().await;
        // A backend that is too busy to notice the death of its postmaster.
        let busy = node.client().await;
        let query = tokio::spawn(async move {
            let _ = busy.batch_execute("SELECT count(*) FROM generate_series(1, 100000000000)").await;
        });
        let mut wait = Wait::at_most(TIMEOUT);
        while node.text("SELECT count(*)::text FROM pg_stat_activity WHERE query LIKE 'SELECT count%series%' AND state = 'active' AND pid <> pg_backend_pid()").await == "0" {
            assert!(wait.pause().await, "the query never ran");
        }
        let events = node.server.events();
        // Discard the notification about earlier events.
        let _ = timeout(Duration::from_millis(1), events.notified()).await;
        let began = Instant::now();
        assert!(process_tree::signal(node.pid(), Signal::SIGKILL));
        let reported = async {
            loop {
                events.notified().await;
                let seen = node.probe().await;
                if !seen.is_postmaster_alive {
                    return seen;
                }
            }
        };
        let seen = timeout(TIMEOUT, reported).await.expect("the end of the postmaster is reported");
        eprintln!("reported after {:?}", began.elapsed());
        assert_eq!(seen.state, Some(PostgresState::Crashed));
        assert_eq!(seen.control.unwrap().cluster_state, "in production");
        assert_eq!(node.start(Recovery::None).await, StartOutcome::Running);
        eprintln!("running again {:?} after the kill", began.elapsed());
        assert!(!node.monitor().await.in_recovery);
        query.abort();
    });
}

async fn paused_replay_is_resumed(b: &PostgresFixture) {
    b.execute("SELECT pg_wal_replay_pause()").await;
    b.until("paused", |seen| seen.monitor.as_ref().is_some_and(|monitor| monitor.replay_paused)).await;
    b.server.resume_replay().await.unwrap();
    assert!(!b.monitor().await.replay_paused);
}

#[test]
fn a_standby_follows_and_is_promoted() {
    run(async {
        let a = PostgresFixture::primary("a", |config| {
            drop(config.parameters.insert("max_connections".into(), "40".into()))
        })
        .await;
        let mut b = PostgresFixture::standby("b", &a, |_| {}).await;
        let streaming = b.until("streaming", |seen| {
            seen.monitor.as_ref().is_some_and(|monitor| monitor.replication_state() == Some("streaming"))
        });
        let seen = streaming.await;
        let monitor = seen.monitor.unwrap();
        assert!(monitor.in_recovery && seen.is_recovery_configured && monitor.receive_lsn > Lsn::ZERO);
        assert_eq!(monitor.timeline, Some(Timeline(1)));
        assert_eq!(monitor.receiver.unwrap().slot_name.as_deref(), Some("b"));
        // The standby needs the primary's higher value. The configured one is reported as a pending restart.
        assert_eq!(seen.pending_restart["max_connections"].new_value, "30");
        assert_eq!(b.text("SHOW max_connections").await, "40");
        // The quotes in the file do not change this part of the password.
        assert!(!b.read("postgresql.conf").contains("a w:d"), "no password in the file");

        let sender = a.until("a sender with a slot", |seen| {
            let monitor = seen.monitor.as_ref().filter(|monitor| !monitor.senders.is_empty());
            let slot = monitor.and_then(|monitor| monitor.slots.iter().find(|slot| slot.name == "b"));
            slot.is_some_and(|slot| slot.is_active && slot.restart_lsn.is_some())
        });
        let on_a = sender.await.monitor.unwrap();
        assert_eq!((on_a.senders[0].application_name.as_str(), on_a.senders[0].sync_state.as_str()), ("b", "async"));
        let shown = a.server.replication().await;
        assert_eq!(shown[0]["application_name"], "b");
        assert_eq!(shown[0].as_object().unwrap().len(), 6);

        assert_eq!(b.server.follow_change(Some(&a.upstream())).await, FollowChange::None);
        assert_eq!(b.server.follow_change(None).await, FollowChange::Reload);
        let other_host = Upstream { host: Some("localhost".to_owned()), ..a.upstream() };
        assert_eq!(b.server.follow_change(Some(&other_host)).await, FollowChange::Reload);
        b.server.follow(Some(&other_host)).await.unwrap();
        b.until("streaming from the other name", |seen| {
            let receiver = seen.monitor.as_ref().and_then(|monitor| monitor.receiver.clone());
            receiver.is_some_and(|receiver| {
                receiver.status.as_deref() == Some("streaming")
                    && receiver.conninfo.is_some_and(|text| text.contains("host=localhost"))
            })
        })
        .await;
        assert_eq!(b.server.follow_change(Some(&other_host)).await, FollowChange::None);

        // A change of parameters keeps the recovery settings, also those that an earlier agent has written.
        b.configure(false, |config| drop(config.parameters.insert("work_mem".into(), "5MB".into()))).await;
        assert!(b.read("postgresql.conf").contains("primary_conninfo = 'dbname=postgres user=replicator passfile="));
        let successor = b.second_agent();
        successor.until("running", |seen| seen.state == Some(PostgresState::Running) && seen.monitor.is_some()).await;
        assert_eq!(successor.server.follow_change(Some(&other_host)).await, FollowChange::None);
        b.until("joined", |seen| seen.state == Some(PostgresState::Running)).await;

        paused_replay_is_resumed(&b).await;

        assert!(b.server.promote(Duration::from_secs(30), &no_cancel()).await.unwrap());
        let seen = b.probe().await;
        let monitor = seen.monitor.unwrap();
        assert!(!monitor.in_recovery && !seen.is_recovery_configured);
        assert_eq!(monitor.timeline, Some(Timeline(2)));
        let (lines, at) = b.server.timeline_history(Timeline(2)).await.unwrap();
        assert_eq!((lines.len(), lines[0].timeline), (1, Timeline(1)));
        assert!(at.is_some());
        b.server.checkpoint().await.unwrap();
        assert_eq!(b.monitor().await.control_timeline, Some(Timeline(2)));
        // After the promotion, the next rewrite of the file removes the recovery settings.
        b.configure(true, |_| {}).await;
        assert!(!b.read("postgresql.conf").contains("primary_conninfo"));
        let pending = "SELECT COALESCE(string_agg(name, ' '), '') FROM pg_settings \
                          WHERE pending_restart AND name LIKE 'recovery%'";
        assert_eq!(b.text(pending).await, "", "settings that PostgreSQL cannot change without a restart");

        let wanted = vec![WantedSlot { name: "c".into(), ..WantedSlot::default() }];
        b.server
            .sync_slots(&SlotSync { wanted, may_drop: true, has_other_leader: true, ..SlotSync::default() })
            .await
            .unwrap();
        assert_eq!(b.monitor().await.slots.iter().map(|slot| slot.name.as_str()).collect::<Vec<_>>(), ["c"]);
    });
}

/// The disk of `a` was full when the second half of a WAL record needed a new segment. The new primary `b` has the same
/// WAL, and nothing is written that would fill its segment.
#[test]
fn a_new_segment_lets_a_server_with_an_incomplete_record_stream() {
    run(async {
        let a = PostgresFixture::primary("a", |config| {
            let logs =
                [("logging_collector", "on"), ("log_filename", "server.log"), ("wal_retrieve_retry_interval", "200ms")];
            config.parameters.extend(logs.map(|(name, value)| (name.to_owned(), value.to_owned())));
        })
        .await;
        let last = a.text("SELECT pg_walfile_name(pg_current_wal_insert_lsn())").await;
        // The record is as long as a segment, so it ends in the next one.
        a.execute("SELECT pg_logical_emit_message(true, 'x', repeat('x', 16777216))").await;
        a.server.stop(&StopPlan { mode: StopMode::Immediate, ..fast() }, None, &no_cancel()).await.unwrap();
        let mut removed = 0;
        for entry in std::fs::read_dir(a.data("pg_wal")).unwrap().map(|entry| entry.unwrap()) {
            let name = entry.file_name().into_string().unwrap();
            if name.len() == last.len() && name > last {
                std::fs::remove_file(entry.path()).unwrap();
                removed += 1;
            }
        }
        assert!(removed > 0, "the record does not continue after {last}");

        let b = PostgresFixture::new("b", |_| {});
        let copied = Command::new("cp").arg("-a").args([&a.config.data_dir, &b.config.data_dir]).status().unwrap();
        assert!(copied.success());
        assert_eq!(b.start(Recovery::Standby(None)).await, StartOutcome::Running);
        assert!(b.server.promote(Duration::from_secs(30), &no_cancel()).await.unwrap());
        b.execute("SELECT pg_create_physical_replication_slot('a')").await;

        assert_eq!(a.start(Recovery::Standby(Some(b.upstream()))).await, StartOutcome::Running);
        let mut wait = Wait::at_most(TIMEOUT);
        while !a.read("log/server.log").contains("is ahead of the WAL flush position") {
            assert!(wait.pause().await, "it does not wait for the segment:\n{}", a.read("log/server.log"));
        }
        b.server.switch_wal().await.unwrap();
        let end = b.monitor().await.flush_lsn;
        let mut wait = Wait::at_most(TIMEOUT);
        loop {
            let seen = a.probe().await;
            if seen.monitor.is_some_and(|monitor| monitor.replay_lsn >= end) {
                break;
            }
            assert!(wait.pause().await, "it does not stream:\n{}", a.read("log/server.log"));
            // PostgreSQL 15 panics when it sees that the record does not continue. The agent starts it again, too.
            if !seen.is_postmaster_alive {
                assert_eq!(a.start(Recovery::Standby(Some(b.upstream()))).await, StartOutcome::Running);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
}

#[test]
fn a_standby_reconnects_to_its_upstream_on_request() {
    run(async {
        let a = PostgresFixture::primary("a", |config| {
            let logs = [("logging_collector", "on"), ("log_filename", "server.log")];
            config.parameters.extend(logs.map(|(name, value)| (name.to_owned(), value.to_owned())));
        })
        .await;
        let b = PostgresFixture::standby("b", &a, |config| {
            // By itself the standby would not reconnect before the test times out.
            config.parameters.insert("wal_retrieve_retry_interval".into(), "1h".into());
        })
        .await;
        let streams = |seen: &InstanceState| {
            seen.monitor.as_ref().is_some_and(|monitor| monitor.replication_state() == Some("streaming"))
        };
        b.until("streaming", streams).await;
        let read_at = b.text("SELECT pg_conf_load_time()::text").await;
        // The agent has an open session when it stops the server.
        a.probe().await;
        a.server.stop(&fast(), None, &no_cancel()).await.unwrap();
        b.until("the end of the stream", |seen| !streams(seen)).await;
        assert_eq!(a.start(Recovery::None).await, StartOutcome::Running);
        let mut wait = Wait::at_most(TIMEOUT);
        while !streams(&b.probe().await) {
            assert!(wait.pause().await, "it never reconnected");
            b.server.retry_stream().await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(b.text("SELECT pg_conf_load_time()::text").await, read_at, "the configuration was not reloaded");
        // On a primary the call has no effect.
        a.server.retry_stream().await.unwrap();
        // A backend that is told to end while its client disconnects may hang, and the shutdown with it.
        let log = a.read("log/server.log");
        assert!(!log.contains("terminating connection due to administrator command"), "{log}");
    });
}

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

#[test]
fn a_suspended_server_is_probed_in_time_and_can_be_killed() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        node.probe().await;
        let pid = node.pid();
        let mut processes: Vec<i32> = process_tree::descendants(pid).iter().map(|process| process.pid).collect();
        processes.push(pid);
        for pid in &processes {
            process_tree::signal(*pid, Signal::SIGSTOP);
        }
        let short = Probe { budget: Duration::from_millis(400), ..full_probe() };
        let seen = timeout(CONNECT_LIMIT, node.server.probe(&short)).await.expect("a probe keeps its budget");
        assert!(seen.monitor.is_none() && seen.is_postmaster_alive && !seen.accepts_connections);
        assert_eq!(seen.state, Some(PostgresState::Running));
        node.server.quit_now();
        let postmaster = Postmaster::of(pid);
        if let Some(postmaster) = postmaster {
            timeout(TIMEOUT, postmaster.ended()).await.expect("a suspended server can be stopped");
        }
        assert_eq!(node.probe().await.state, Some(PostgresState::Crashed));
    });
}

#[test]
fn a_stop_that_takes_too_long_is_enforced() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        let client = node.client().await;
        let backend: i32 = client.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
        process_tree::signal(backend, Signal::SIGSTOP);
        let cancel = CancellationToken::new();
        let endless = fast();
        let stop = node.server.stop(&endless, None, &cancel);
        let cancelled = async {
            timeout(Duration::from_millis(300), std::future::pending::<()>()).await.unwrap_err();
            cancel.cancel();
        };
        let (stopped, ()) = tokio::join!(stop, cancelled);
        assert!(matches!(stopped, Err(PgError::Cancelled)));
        assert_eq!(node.probe().await.state, Some(PostgresState::Stopping));
        let plan = StopPlan { timeout: Some(Duration::from_millis(300)), ..fast() };
        timeout(TIMEOUT, node.server.stop(&plan, None, &no_cancel())).await.expect("the stop is enforced").unwrap();
        assert_eq!(node.probe().await.state, Some(PostgresState::Stopped));
        // The backend was killed, but the kernel may still be removing it.
        let mut wait = Wait::at_most(TIMEOUT).every(Duration::from_millis(5));
        while process_tree::process(backend).is_some_and(|process| !process.is_zombie) {
            assert!(wait.pause().await, "the backend is alive");
        }
    });
}

/// A leader that was cut off stops. `pg_rewind` needs its WAL since the last checkpoint before the other member's
/// promotion; the shutdown checkpoint removes it if no replication slot is free.
#[test]
fn an_unplanned_stop_keeps_the_wal_for_a_rewind() {
    run(async {
        for is_kept in [true, false] {
            let change = |config: &mut PostgresConfig| {
                for (name, value) in [("wal_keep_size", "16MB"), ("max_replication_slots", "2")] {
                    config.parameters.insert(name.to_owned(), value.to_owned());
                }
            };
            let a = PostgresFixture::primary("a", change).await;
            let b = PostgresFixture::standby("b", &a, change).await;
            let fill = async |count: usize| {
                for _ in 0..count {
                    a.execute("INSERT INTO t VALUES (1)").await;
                    a.execute("SELECT pg_switch_wal()").await;
                }
            };
            if !is_kept {
                a.execute("SELECT pg_create_physical_replication_slot('other')").await;
            }
            a.execute("CREATE TABLE t (i int)").await;
            a.execute("CHECKPOINT").await;
            let needed = a.text("SELECT pg_walfile_name(redo_lsn) FROM pg_control_checkpoint()").await;
            fill(3).await;
            wait_for_all_wal(&b, &a).await;
            b.execute("SELECT pg_promote()").await;
            assert_eq!(b.server.follow_change(None).await, FollowChange::Promoted);
            b.execute("CHECKPOINT").await;
            fill(5).await;
            a.server.stop(&fast(), None, &no_cancel()).await.unwrap();
            assert_eq!(a.data("pg_wal").join(&needed).exists(), is_kept, "{needed}");
            assert!(!a.data("pg_replslot/pgherd_shutdown").exists());
            let rewound = a.server.rewind(&b.upstream(), &no_cancel()).await;
            assert_eq!(rewound == RewindOutcome::Done, is_kept, "{rewound:?}");
        }
    });
}

/// Nothing can be renamed beside the data directory, as on a mount point.
#[test]
fn half_rewound_data_are_deleted_only_with_permission() {
    run(async {
        for is_allowed in [false, true] {
            let node = PostgresFixture::new("a", |config| config.remove_data_directory_on_rewind_failure = is_allowed);
            std::fs::create_dir(&node.config.data_dir).unwrap();
            std::fs::write(node.data("PG_VERSION"), "15").unwrap();
            std::fs::write(format!("{}.unfinished", node.config.data_dir), "rewind\n").unwrap();
            let set_mode = |mode| {
                std::fs::set_permissions(node.path(""), std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
            };
            set_mode(0o500);
            let removed = node.server.remove_data_dir().await;
            set_mode(0o700);
            assert_eq!(node.data("PG_VERSION").exists(), !is_allowed, "{removed:?}");
        }
    });
}

/// A standby crashes when it has received only a part of a record, which ends in the next segment. The segment in which
/// the record begins is removed from the primary. `fails_over`: another standby is promoted, and has removed it, too.
async fn check_skipped_segment(fails_over: bool) {
    let keep_little = |config: &mut PostgresConfig| {
        config.parameters.insert("wal_keep_size".to_owned(), "16MB".to_owned());
    };
    let a = PostgresFixture::primary("a", keep_little).await;
    a.execute("CREATE TABLE t (i int)").await;
    let b = PostgresFixture::standby("b", &a, keep_little).await;
    let c = if fails_over { Some(PostgresFixture::standby("c", &a, keep_little).await) } else { None };
    let record = "SELECT pg_logical_emit_message(false, '', repeat('x', 12000000))";
    a.execute("SELECT pg_switch_wal()").await;
    a.execute(record).await;
    let first = a.text("SELECT pg_walfile_name(pg_current_wal_insert_lsn())").await;
    a.execute(record).await;
    a.execute("INSERT INTO t VALUES (1)").await;
    let next = a.text("SELECT pg_walfile_name(pg_current_wal_insert_lsn())").await;
    assert!(next > first, "{next}");
    wait_for_all_wal(&b, &a).await;
    b.server.stop(&StopPlan { mode: StopMode::Immediate, ..fast() }, None, &no_cancel()).await.unwrap();
    let file = std::fs::File::options().write(true).open(b.data("pg_wal").join(&next)).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &vec![0; 15 << 20], 1 << 20).unwrap();
    for _ in 0..4 {
        a.execute("INSERT INTO t VALUES (2)").await;
        a.execute("SELECT pg_switch_wal()").await;
    }
    if let Some(c) = &c {
        wait_for_all_wal(c, &a).await;
        let kept = a.text("SELECT restart_lsn::text FROM pg_replication_slots WHERE slot_name = 'b'").await;
        c.execute("SELECT pg_create_physical_replication_slot('b', true)").await;
        c.execute(&format!("SELECT pg_replication_slot_advance('b', '{kept}')")).await;
        a.server.stop(&StopPlan { mode: StopMode::Immediate, ..fast() }, None, &no_cancel()).await.unwrap();
        assert!(c.server.promote(Duration::from_secs(30), &no_cancel()).await.unwrap());
    }
    let leader = c.as_ref().unwrap_or(&a);
    leader.execute("CHECKPOINT").await;
    assert!(!leader.data("pg_wal").join(&first).exists(), "the primary still has {first}");
    b.start(Recovery::Standby(Some(leader.upstream()))).await;
    let expected = format!("it has removed segment {first}, which this server has; the WAL after it was copied");
    let mut wait = Wait::at_most(TIMEOUT);
    // The server must have requested the segment.
    loop {
        let found = b.server.repair_stream(&leader.upstream()).await;
        if found == expected {
            break;
        }
        assert!(wait.pause().await, "{found}");
    }
    b.server.retry_stream().await.unwrap();
    b.until("a stream", |seen| seen.monitor.as_ref().is_some_and(Monitor::is_streaming)).await;
}

async fn wait_for_all_wal(standby: &PostgresFixture, primary: &PostgresFixture) {
    let end: Lsn = primary.text("SELECT pg_current_wal_flush_lsn()::text").await.parse().unwrap();
    standby.until("all WAL", |seen| seen.monitor.as_ref().is_some_and(|monitor| monitor.position() >= end)).await;
}

#[test]
fn a_standby_continues_although_the_primary_has_removed_a_segment() {
    run(check_skipped_segment(false));
}

#[test]
fn a_standby_continues_although_the_next_primary_has_removed_a_segment() {
    run(check_skipped_segment(true));
}

/// The request for a restart has no time limit for the stop, so `stop_limit` must end it.
#[test]
fn a_restart_does_not_wait_for_a_suspended_backend() {
    run(async {
        let node = PostgresFixture::primary("a", |config| config.stop_limit = Duration::from_secs(1)).await;
        let client = node.client().await;
        let backend: i32 = client.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
        process_tree::signal(backend, Signal::SIGSTOP);
        let plan = StartPlan { recovery: Recovery::Keep, role: Role::Primary, timeout: None };
        let cancel = no_cancel();
        let restart = timeout(TIMEOUT, node.server.restart(&plan, &cancel));
        assert_eq!(restart.await.expect("the stop ends").unwrap(), StartOutcome::Running);
    });
}

/// A server ignores signals until it has installed its handlers. A stop during that time must still take effect.
#[test]
fn a_stop_right_after_the_start_takes_effect() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        node.server.stop(&fast(), None, &no_cancel()).await.unwrap();
        for _ in 0..5 {
            let cancel = CancellationToken::new();
            let plan = StartPlan { recovery: Recovery::None, role: Role::Primary, timeout: None };
            let start = node.server.start(&plan, &cancel);
            let spawned = async {
                while !node.probe().await.is_postmaster_alive {}
                cancel.cancel();
            };
            let (started, ()) = tokio::join!(start, spawned);
            drop(started);
            let stop = async { node.server.stop(&fast(), None, &no_cancel()).await };
            timeout(TIMEOUT, stop).await.expect("the server ends").unwrap();
            assert!(!node.probe().await.is_postmaster_alive);
        }
    });
}

#[test]
fn failed_starts_report_the_reason() {
    run(async {
        let mut node = PostgresFixture::primary("a", |_| {}).await;
        node.server.stop(&fast(), None, &no_cancel()).await.unwrap();
        let plan = StartPlan { recovery: Recovery::None, role: Role::Primary, timeout: None };
        node.configure(false, |config| drop(config.parameters.insert("log_timezone".into(), "Nowhere".into()))).await;
        let error = node.server.start(&plan, &no_cancel()).await.unwrap_err().to_string();
        assert!(error.contains("ended during its start"), "{error}");
        assert_eq!(node.probe().await.state, Some(PostgresState::StartFailed));
        node.configure(false, |config| drop(config.parameters.remove("log_timezone"))).await;

        let cancelled = CancellationToken::new();
        cancelled.cancel();
        assert!(matches!(node.server.start(&plan, &cancelled).await, Err(PgError::Cancelled)));

        // `postmaster.pid` names a running process that is not a server.
        std::fs::write(node.data("postmaster.pid"), format!("{}\n", std::process::id())).unwrap();
        assert_eq!(node.start(Recovery::None).await, StartOutcome::Running);
        assert_eq!(node.start(Recovery::None).await, StartOutcome::StillStarting, "a server runs already");
        node.until("running", |seen| seen.state == Some(PostgresState::Running)).await;
        assert!(matches!(node.server.remove_data_dir().await, Err(PgError::Refused(_))));
        node.server.stop(&fast(), None, &no_cancel()).await.unwrap();

        let version = node.read("PG_VERSION");
        std::fs::write(node.data("PG_VERSION"), "11\n").unwrap();
        let error = node.server.start(&plan, &no_cancel()).await.unwrap_err().to_string();
        assert!(error.contains("PostgreSQL 11 is not supported"), "{error}");
        std::fs::write(node.data("PG_VERSION"), version).unwrap();
        node.server.move_data_dir_away().await.unwrap();
        assert_eq!(node.probe().await.data_dir, DataDir::Empty);
        let is_copy = |name: &str| name.starts_with("data.failed-");
        let names = std::fs::read_dir(node.path("")).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(names.filter(|name| is_copy(&name.to_string_lossy())).count(), 1);
        let error = node.server.start(&plan, &no_cancel()).await.unwrap_err().to_string();
        assert!(error.contains("PG_VERSION"), "{error}");
    });
}

#[test]
fn a_slow_start_continues_after_its_timeout() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        node.server.stop(&StopPlan { mode: StopMode::Immediate, ..fast() }, None, &no_cancel()).await.unwrap();
        let gate = node.path("gate");
        let wait = format!("while [ ! -e {} ]; do sleep 0.05; done; false", gate.display());
        let slow = Arc::new(pgherd::config::PostgresConfig {
            recovery_conf: [("restore_command".to_owned(), wait)].into(),
            ..node.config.clone()
        });
        node.server.configure(Arc::clone(&slow), false).await.unwrap();
        let events = node.server.events();
        // Discard the notification about the end of the old server.
        let _ = timeout(Duration::from_millis(1), events.notified()).await;
        let limit = Some(Duration::from_millis(300));
        let plan = StartPlan { recovery: Recovery::Standby(None), role: Role::Replica, timeout: limit };
        assert_eq!(node.server.start(&plan, &no_cancel()).await.unwrap(), StartOutcome::StillStarting);
        timeout(TIMEOUT, events.notified()).await.expect("a new process is reported before it is ready");
        let seen = node.probe().await;
        assert_eq!((seen.state, seen.accepts_connections, seen.monitor), (Some(PostgresState::Starting), false, None));
        // Its upstream and its settings change before it accepts connections.
        assert_eq!(node.server.follow_change(None).await, FollowChange::None);
        let upstream = Upstream { member: Some("b".into()), ..node.upstream() };
        assert_eq!(node.server.follow_change(Some(&upstream)).await, FollowChange::Reload);
        let mut changed = (*slow).clone();
        changed.parameters.insert("work_mem".to_owned(), "7MB".to_owned());
        node.server.configure(Arc::new(changed), false).await.unwrap();
        let _ = timeout(Duration::from_millis(1), events.notified()).await;
        std::fs::write(gate, "").unwrap();
        timeout(TIMEOUT, events.notified()).await.expect("its readiness is reported");
        let seen = node.probe().await;
        assert_eq!((seen.state, seen.accepts_connections), (Some(PostgresState::Running), true));
        assert!(seen.monitor.unwrap().in_recovery);
        let mut wait = Wait::at_most(TIMEOUT).every(Duration::from_millis(5));
        while node.text("SHOW work_mem").await != "7MB" {
            assert!(wait.pause().await, "a change during the start was never applied");
        }
        // Without a WAL receiver the timeline comes from the replication protocol.
        assert_eq!(node.monitor().await.timeline, Some(Timeline(1)));
        // Nothing is replayed any more, so further probes need no such connection.
        let mut without_replication = (*slow).clone();
        without_replication.replication = fixture::user("nobody");
        node.server.configure(Arc::new(without_replication), false).await.unwrap();
        assert_eq!(node.monitor().await.timeline, Some(Timeline(1)));
    });
}

#[test]
fn scripts_run_at_their_events() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("script");
        let log = dir.path().join("log");
        std::fs::write(&script, format!("echo \"$@\" >> {}\n[ \"$1\" != fail ]\n", log.display())).unwrap();
        let command = |word: &str| format!("/bin/sh {} {word}", script.display());
        let mut node = PostgresFixture::primary("a", |config| {
            config.before_stop = Some(command("before"));
            config.pre_promote = Some(command("fail"));
            config.callbacks = [("on_reload".to_owned(), command("callback"))].into();
        })
        .await;
        assert!(!node.server.pre_promote(&no_cancel()).await);
        node.configure(true, |config| config.pre_promote = None).await;
        assert!(node.server.pre_promote(&no_cancel()).await);
        node.server.wait_for_callbacks(TIMEOUT).await;
        node.server.stop(&fast(), None, &no_cancel()).await.unwrap();
        let mut wait = Wait::at_most(TIMEOUT);
        loop {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let mut lines: Vec<&str> = text.lines().collect();
            lines.sort_unstable();
            if lines == ["before", "callback on_reload primary demo", "fail"] {
                break;
            }
            assert!(wait.pause().await, "{text}");
        }
    });
}
