//! Standbys that read a WAL archive.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use pgherd::cluster::{FollowChange, Role, StopMode, Timeline};
use pgherd::config::PostgresConfig;
use pgherd::config::backup::{BackupConfig, BackupEngine, PgBackRestConfig};
use pgherd::postgres::{Postgres, Recovery, StartPlan, StopPlan};

use super::fixture::{PostgresFixture, TIMEOUT, no_cancel};
use crate::support::unprivileged::run;
use crate::support::wait::Wait;

fn write_archive(config: &mut PostgresConfig, archive: &Path) {
    config.parameters.insert("archive_mode".to_owned(), "on".to_owned());
    config.parameters.insert("archive_command".to_owned(), format!("cp %p {}/%f", archive.display()));
}

fn restore_with(config: &mut PostgresConfig, command: String) {
    config.recovery_conf = [("restore_command".to_owned(), command)].into();
}

async fn stop(node: &PostgresFixture, mode: StopMode) {
    node.server.stop(&StopPlan { mode, checkpoint: false, timeout: None }, None, &no_cancel()).await.unwrap();
}

async fn promote(node: &PostgresFixture) {
    assert!(node.server.promote(2 * TIMEOUT, &no_cancel()).await.unwrap());
}

/// Makes the server fetch WAL with the agent's script, from an engine that runs `before` ahead of each copy.
fn read_repository(config: &mut PostgresConfig, archive: &Path, before: &str) {
    let (program, archive) = (archive.join(config.name.as_str()), archive.display());
    let script =
        format!("#!/bin/sh\n[ -e {archive}/open ] && [ -e {archive}/$4 ] || exit 1\n{before}\ncp {archive}/$4 $5\n");
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let engine = PgBackRestConfig { program: program.display().to_string(), ..PgBackRestConfig::default() };
    config.backup = Some(BackupConfig { stanza: "demo".to_owned(), engine: BackupEngine::PgBackRest(engine) });
    restore_with(config, format!("sh {} %f %p || false", BackupConfig::fetch_script(&config.data_dir)));
}

#[test]
fn a_promotion_gets_all_commits_of_a_slow_archive() {
    run(async {
        let archive = tempfile::tempdir().unwrap();
        let primary = PostgresFixture::primary("a", |config| write_archive(config, archive.path())).await;
        let mut standbys = Vec::new();
        for (name, before) in
            [("each_is_slow", "sleep 2"), ("one_is_very_slow", "echo >>calls; [ $(wc -l <calls) != 2 ] || sleep 7")]
        {
            let standby =
                PostgresFixture::standby(name, &primary, |it| read_repository(it, archive.path(), before)).await;
            standby.server.follow(None).await.unwrap();
            standby.until("no stream", |seen| seen.monitor.as_ref().is_some_and(|it| it.receiver.is_none())).await;
            standbys.push(standby);
        }
        primary.execute("CREATE TABLE public.t (id int)").await;
        for _ in 0..4 {
            primary.execute("INSERT INTO public.t VALUES (1); SELECT pg_switch_wal()").await;
        }
        stop(&primary, StopMode::Fast).await;
        fs::write(archive.path().join("open"), "").unwrap();
        futures::future::join_all(standbys.iter().map(promote)).await;
        for standby in standbys {
            assert_eq!(standby.text("SELECT count(*)::text FROM public.t").await, "4", "{}", standby.config.name);
        }
    });
}

#[test]
fn left_commits_are_counted_however_a_command_says_that_a_file_is_missing() {
    run(async {
        let archive = tempfile::tempdir().unwrap();
        let old = PostgresFixture::primary("a", |config| write_archive(config, archive.path())).await;
        let mut new = PostgresFixture::standby("b", &old, |config| write_archive(config, archive.path())).await;
        promote(&new).await;
        old.execute("CREATE TABLE public.t ()").await;
        stop(&old, StopMode::Fast).await;
        new.until("the archived history", |_| archive.path().join("00000002.history").exists()).await;
        let (forks, _) = new.server.timeline_history(Timeline(2)).await.unwrap();
        for command in ["cp DIR/%f %p", "cp DIR/%f %p || true", "cat DIR/%f | cat >%p"] {
            let line = command.replace("DIR", archive.path().to_str().unwrap());
            new.configure(false, |config| restore_with(config, line)).await;
            let count = new.server.commits_left_in_archive(&forks[0], &[], Timeline(2));
            assert_eq!(tokio::time::timeout(TIMEOUT, count).await.expect(command).expect(command), 1);
        }
    });
}

#[test]
fn a_promotion_advances_only_while_the_archive_answers() {
    run(async {
        let mut node = PostgresFixture::primary("a", |_| {}).await;
        stop(&node, StopMode::Fast).await;
        let command = "while [ -e hang ]; do touch hangs; sleep 0.05; done; sleep 0.1; false";
        node.configure(false, |config| restore_with(config, command.to_owned())).await;
        node.start(Recovery::Standby(None)).await;
        node.server.reserve_timelines(&Vec::from_iter((2..1000).map(Timeline))).await.unwrap();
        assert!(!node.server.promote(Duration::ZERO, &no_cancel()).await.unwrap());
        let first = node.until("the promotion", |seen| seen.archive_progress.is_some()).await.archive_progress;
        node.until("an answer", |seen| seen.archive_progress > first).await;

        fs::write(node.data("hang"), "").unwrap();
        let mut seen = Vec::new();
        for _ in 0..3 {
            node.until("a request that hangs", |_| fs::remove_file(node.data("hangs")).is_ok()).await;
            seen.push(node.probe().await.archive_progress);
        }
        assert_eq!(seen, [seen[0]; 3]);
    });
}

/// Writes a row, and waits until the standby has exactly the rows of the primary.
async fn assert_follows(standby: &PostgresFixture, primary: &PostgresFixture, case: &str) {
    const ROWS: &str = "SELECT string_agg(what, ', ') FROM public.t";
    primary.execute(&format!("INSERT INTO public.t VALUES ('{case}')")).await;
    let (rows, mut wait) = (primary.text(ROWS).await, Wait::at_most(TIMEOUT));
    while standby.text(ROWS).await != rows {
        assert!(wait.pause().await, "{case}: the standby has {}", standby.text(ROWS).await);
    }
}

#[test]
fn no_start_follows_the_timeline_of_a_promoted_copy() {
    run(async {
        let archive = tempfile::tempdir().unwrap();
        let command = format!("cp {}/%f %p", archive.path().display());
        let with_archive = |config: &mut PostgresConfig| {
            write_archive(config, archive.path());
            restore_with(config, command.clone());
        };
        let a = PostgresFixture::primary("a", with_archive).await;
        a.execute("CREATE TABLE public.t AS SELECT 'first' AS what").await;
        let mut b = PostgresFixture::standby("b", &a, with_archive).await;
        stop(&b, StopMode::Fast).await;
        let stale = PostgresFixture::standby("stale", &a, with_archive).await;
        stop(&stale, StopMode::Fast).await;
        stale.server.note_position(Some((Timeline(1), a.monitor().await.flush_lsn)));
        let copy = PostgresFixture::standby("copy", &a, with_archive).await;
        promote(&copy).await;
        copy.execute("INSERT INTO public.t VALUES ('foreign')").await;
        stop(&copy, StopMode::Fast).await;
        assert!(archive.path().join("00000002.history").exists());

        // With a DCS from before the fork, that timeline may be the cluster's own.
        stale.start(Recovery::Standby(None)).await;
        assert_eq!(stale.text("SHOW recovery_target_timeline").await, "latest");
        drop(stale);

        let (upstream, follow_a) = (a.upstream(), Recovery::Standby(Some(a.upstream())));
        b.start(follow_a.clone()).await;
        assert_follows(&b, &a, "stopped before the fork").await;
        assert_eq!(b.server.follow_change(Some(&upstream)).await, FollowChange::None);
        let restart = StartPlan { recovery: Recovery::Keep, role: Role::Replica, timeout: None };
        b.server.restart(&restart, &no_cancel()).await.unwrap();
        assert_follows(&b, &a, "restarted after the fork").await;
        assert_follows(&PostgresFixture::standby("c", &a, with_archive).await, &a, "cloned").await;

        stop(&b, StopMode::Immediate).await;
        b.configure(false, |config| config.recovery_conf.clear()).await;
        fs::write(b.data("postgresql.base.conf"), format!("restore_command = '{command}'\n")).unwrap();
        b.start(follow_a.clone()).await;
        assert_follows(&b, &a, "crashed, with the command in a file of the operator").await;

        // The leader crashes, and returns as a standby without an upstream.
        a.server.note_position(Some((Timeline(1), a.monitor().await.flush_lsn)));
        stop(&a, StopMode::Immediate).await;
        assert_eq!(b.server.follow_change(Some(&upstream)).await, FollowChange::None);
        a.start(Recovery::Standby(None)).await;
        promote(&a).await;
        assert_eq!(a.monitor().await.timeline, Some(Timeline(3)));
        a.until("its history in the archive", |_| archive.path().join("00000003.history").exists()).await;
        let mut wait = Wait::at_most(TIMEOUT);
        while b.server.follow_change(Some(&upstream)).await != FollowChange::Restart {
            assert!(wait.pause().await, "the standby keeps its fixed timeline");
        }
        b.server.restart(&StartPlan { recovery: follow_a, ..restart }, &no_cancel()).await.unwrap();
        assert_follows(&b, &a, "after a promotion").await;
        assert_eq!(
            b.text("SELECT count(*) || current_setting('recovery_target_timeline') FROM public.t").await,
            "6latest"
        );
    });
}

/// Patroni's crash recovery leaves such a mark, and the archive has the segment from another member.
#[test]
fn an_abandoned_segment_does_not_stop_the_archiver() {
    run(async {
        let archive = tempfile::tempdir().unwrap();
        let node = PostgresFixture::primary("a", |config| {
            write_archive(config, archive.path());
            let copy = format!("test ! -e {0}/%f && cp %p {0}/%f", archive.path().display());
            config.parameters.insert("archive_command".to_owned(), copy);
        })
        .await;
        stop(&node, StopMode::Fast).await;
        node.start(Recovery::Standby(None)).await;
        promote(&node).await;
        let fork = "SELECT '00000001' || substr(pg_walfile_name(pg_last_wal_replay_lsn()), 9)";
        let abandoned = node.text(fork).await;
        fs::File::create(node.data(&format!("pg_wal/{abandoned}"))).unwrap().set_len(16 << 20).unwrap();
        fs::write(archive.path().join(&abandoned), "of another member").unwrap();
        fs::write(node.data(&format!("pg_wal/archive_status/{abandoned}.ready")), "").unwrap();
        let switch = "SELECT pg_walfile_name(pg_switch_wal()) FROM pg_create_restore_point('any')";
        let (later, mut wait) = (node.text(switch).await, Wait::at_most(2 * TIMEOUT).every(Duration::from_secs(1)));
        while !archive.path().join(&later).exists() {
            node.probe().await;
            node.text(switch).await;
            assert!(wait.pause().await, "{later} is not archived");
        }
        assert_ne!(node.text("SELECT failed_count::text FROM pg_stat_archiver").await, "0");
    });
}
