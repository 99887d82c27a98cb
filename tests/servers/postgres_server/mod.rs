//! The implementation of the port `Postgres`, on real servers.

#![allow(clippy::print_stderr, reason = "progress and figures")]

mod archive;
mod files;
mod fixture;
mod names_in_force;
mod parameters;
mod promotion;
mod reinit;
mod sessions;
mod settings;
mod standbys;

use std::sync::Arc;
use std::time::Duration;

use crate::support::services::Service;
use crate::support::unprivileged::run;
use crate::support::wait::Wait;
use fixture::{PostgresFixture, TIMEOUT, full_probe, no_cancel};
use nix::sys::signal::Signal;
use pgherd::cluster::{
    DataDir, FollowChange, Lsn, PostgresState, RewindOutcome, Role, StopMode, StopProgress, Timeline, Upstream,
};
use pgherd::config::PostgresConfig;
use pgherd::postgres::client::connection::CONNECT_LIMIT;
use pgherd::postgres::processes::process::Postmaster;
use pgherd::postgres::processes::process_tree;
use pgherd::postgres::{PgError, Postgres, Probe, Recovery, StartOutcome, StartPlan, StopPlan};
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

#[test]
fn a_stop_that_is_withdrawn_during_its_drain_opens_the_route_again() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        let (routing, client, cancel) = (&node.server.installation().routing, node.client().await, no_cancel());
        routing.note_answer(("10.0.0.9".to_owned(), pgherd::io::routing::Traffic::Writes), true);
        let withdrawal = async {
            routing.openness().wait_for(|is_open| !is_open).await.unwrap();
            cancel.cancel();
        };
        assert!(*routing.openness().borrow());
        let plan = StopPlan { checkpoint: true, ..fast() };
        tokio::join!(node.server.stop(&plan, None, &cancel), withdrawal).0.unwrap_err();
        assert!(*routing.openness().borrow());
        client.batch_execute("SELECT").await.unwrap();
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
            standbys::wait_for_all_wal(&b, &a).await;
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
fn only_the_socket_of_another_cluster_prevents_a_start() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        let config = node.server.installation().config();
        let lock = format!("{}/.s.PGSQL.{}.lock", config.socket_directory().unwrap(), config.port);
        let plan = StartPlan { recovery: Recovery::None, role: Role::Primary, timeout: None };
        for (case, seconds, data_dir, starts) in [
            ("a zombie", "0", config.data_dir.as_str(), true),
            ("a program with the ID of the last server", "600", &config.data_dir, true),
            ("another cluster", "600", "/", false),
        ] {
            node.server.stop(&fast(), None, &no_cancel()).await.unwrap();
            let holder = Service(std::process::Command::new("sleep").arg(seconds).spawn().unwrap());
            std::fs::write(&lock, format!("{}\n{data_dir}\n1\n{}\n", holder.0.id(), config.port)).unwrap();
            assert_eq!(node.server.start(&plan, &no_cancel()).await.is_ok(), starts, "{case}");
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
