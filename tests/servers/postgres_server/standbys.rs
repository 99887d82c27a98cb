//! Standbys that follow, reconnect, and get WAL that their upstream has removed.

use std::process::Command;
use std::time::Duration;

use super::fast;
use super::fixture::{PostgresFixture, TIMEOUT, no_cancel};
use crate::support::unprivileged::run;
use crate::support::wait::Wait;
use pgherd::cluster::{FollowChange, InstanceState, Lsn, Monitor, PostgresState, StopMode, Timeline, Upstream};
use pgherd::config::PostgresConfig;
use pgherd::postgres::{Postgres, Recovery, SlotSync, StartOutcome, StopPlan, WantedSlot};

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
        while !a.read("log/server.log").contains(" is ahead of the ") {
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

pub(super) async fn wait_for_all_wal(standby: &PostgresFixture, primary: &PostgresFixture) {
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

/// Waits until the standby has replayed the WAL up to `written`, or its delay holds it up. At no time may it show a
/// lower position as its whole WAL.
async fn await_replay(standby: &PostgresFixture, written: Lsn, is_delayed: bool) {
    let is_known = |seen: &InstanceState| {
        let Some(monitor) = &seen.monitor else { return false };
        assert!(seen.wal_on_disk.is_some() || monitor.position() >= written, "{}: {monitor:?}", standby.config.name);
        if is_delayed { monitor.is_delaying } else { seen.wal_on_disk.is_none() }
    };
    standby.until("its position", is_known).await;
    // The end of the WAL is read in the background.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(is_known(&standby.probe().await), "{}", standby.config.name);
    }
}

/// Until then, its position is lower than the one that it has confirmed to its primary.
#[test]
fn a_standby_reports_its_wal_until_it_has_replayed_it() {
    run(async {
        let primary = PostgresFixture::primary("a", |_| {}).await;
        for (name, delay, waldump, statement) in [
            ("b", "1h", "pg_waldump", "SELECT"),
            ("c", "0", "pg_waldump", "SELECT"),
            ("d", "0", "pg_waldump", "SELECT pg_switch_wal()"),
            ("e", "1h", "missing", "SELECT"),
            ("f", "0", "missing", "SELECT"),
        ] {
            let change = |config: &mut PostgresConfig| {
                config.recovery_conf.insert("recovery_min_apply_delay".into(), delay.into());
                config.bin_name.insert("pg_waldump".into(), waldump.into());
            };
            let standby = PostgresFixture::standby(name, &primary, change).await;
            primary.execute(&format!("CREATE TABLE public.{name} (); {statement}")).await;
            let written: Lsn = primary.text("SELECT pg_current_wal_flush_lsn()::text").await.parse().unwrap();
            standby.until("the WAL", |seen| seen.monitor.iter().any(|it| it.receive_lsn >= written)).await;
            crate::support::postgres::kill(standby.server.installation());
            standby.until("the control data", |seen| seen.control.is_some()).await;
            assert_eq!(standby.start(Recovery::Standby(None)).await, StartOutcome::Running);
            await_replay(&standby, written, delay != "0").await;
            // This agent has not seen the server stopped.
            await_replay(&standby.second_agent(), written, delay != "0").await;
            if name == "b" {
                let seen = standby.until("the end of its WAL", |seen| seen.wal_on_disk.is_none()).await;
                assert!(seen.monitor.is_some_and(|it| it.replay_lsn < written && it.receive_lsn >= written));
            } else if name == "c" {
                standby.execute("ALTER SYSTEM SET recovery_min_apply_delay = '1h'").await;
                standby.execute("SELECT pg_reload_conf()").await;
                let pid = standby.text("SELECT pid::text FROM pg_stat_activity WHERE backend_type = 'checkpointer'");
                assert!(Command::new("kill").args(["-9", &pid.await]).status().unwrap().success());
                standby.until("the second replay", |seen| seen.monitor.iter().any(|it| it.is_delaying)).await;
                await_replay(&standby, written, true).await;
            }
        }
    });
}
