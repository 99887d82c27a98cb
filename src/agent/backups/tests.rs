use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::*;
use crate::agent::fencing::lease::{LeaderLease, RequestInstant};
use crate::cluster::backup::BackupKind;
use crate::cluster::backup::tests::backup;
use crate::cluster::builder::ClusterBuilder;
use crate::cluster::restore::RestoreTarget;
use crate::cluster::{Monitor, Timeline};
use crate::config::backup::{BackupEngine, BackupTarget, PgBackRestConfig};
use crate::config::{Dynamic, PostgresConfig};
use crate::ha::NodeConfig;
use crate::postgres::conf::parameters::tests::config;

fn backup_config(program: &str, stanza: &str) -> Option<BackupConfig> {
    let engine = PgBackRestConfig { program: program.to_owned(), ..PgBackRestConfig::default() };
    Some(BackupConfig { stanza: stanza.to_owned(), engine: BackupEngine::PgBackRest(engine) })
}

/// The worker of member `a`, which does not lead. Its engine is the program `engine` beside the data directory.
fn worker(data_dir: &Path) -> Backups {
    let backup = backup_config(&data_dir.with_file_name("engine").display().to_string(), "demo");
    let config = PostgresConfig { data_dir: data_dir.display().to_string(), port: 1, backup, ..config(&[]) };
    let node = NodeConfig { name: "a".into(), ..NodeConfig::default() };
    let (shared, _requests) = SharedState::new(node, Dynamic::default(), LeaderLease::new());
    let server = Arc::new(Server::new(Arc::new(config), None));
    Backups { server, shared, state: Mutex::default(), wake: Notify::new() }
}

/// Makes this member the leader. `is_primary`: as in [`SharedState::publish_role`].
fn lead(backups: &Backups, is_primary: Option<bool>) {
    backups.shared.lease.extend(RequestInstant::now(), Duration::from_secs(60), false);
    backups.shared.publish_role(is_primary);
}

#[tokio::test]
async fn a_leader_without_a_working_server_says_so() {
    let root = tempfile::tempdir().unwrap();
    let backups = worker(&root.path().join("data"));
    let refusal = || backups.ready_for(BackupWork::Restore).map(drop).unwrap_err();
    assert!(refusal().starts_with("this member is not the leader"), "{}", refusal());
    lead(&backups, None);
    assert!(refusal().starts_with("PostgreSQL on this member, the leader, accepts no writes"), "{}", refusal());
    lead(&backups, Some(true));
    assert!(backups.ready_for(BackupWork::Restore).is_ok());
}

#[tokio::test]
async fn a_backup_that_must_read_a_replica_fails_without_one() {
    let root = tempfile::tempdir().unwrap();
    let backups = worker(&root.path().join("data"));
    let view = Arc::new(ClusterBuilder::new(&["a", "b"]).build());
    backups.shared.update(|state| state.snapshot = Some((view, Instant::now())));
    let policy = BackupPolicy { target: BackupTarget::Replica, ..BackupPolicy::default() };
    let failed = backups.back_up(BackupKind::Full, &policy, &CancellationToken::new()).await;
    let why = failed.as_ref().unwrap_err().to_string();
    assert!(why.ends_with("no replica can be read: b has no backup.server"), "{why}");
    let work = BackupWork::Create(BackupKind::Full);
    backups.end(work, Instant::now(), failed.map(|()| None));
    backups.end(work, Instant::now(), Ok(None));
    let state = backups.state.lock().published.clone();
    assert!(state.failed.is_none() && state.last_failure.is_some(), "the time is known after a later success");
}

/// The archive may nevertheless have all WAL up to an earlier target.
#[tokio::test]
async fn a_clone_is_planned_although_the_last_wal_cannot_be_archived() {
    let root = tempfile::tempdir().unwrap();
    let backups = worker(&root.path().join("data"));
    let monitor = Monitor { timeline: Some(Timeline(1)), is_archiving: true, ..Monitor::default() };
    backups.shared.update(|state| state.instance.monitor = Some(monitor));
    backups.state.lock().published.backups = Some(vec![backup(BackupKind::Full, 10)]);
    backups.state.lock().checks.is_read = true;
    let order = RestoreOrder { target: RestoreTarget::Immediate, timeline: None, backup: None };
    let reply = backups.plan_clone(order).await;
    assert!(matches!(&reply, CommandReply::Ok(plan) if plan.contains("unknown_wal")), "{reply:?}");
}

/// A restore has left timeline 3 and has printed how to return to it. This member was cloned since.
#[tokio::test]
async fn the_archive_has_the_history_of_a_timeline_that_a_restore_has_left() {
    const ENGINE: &str =
        "#!/bin/sh\nfor file; do :; done\n[ $file = info ] || printf '1\\t0/3000000\\tx\\n' >\"$file\"\n";
    let root = tempfile::tempdir().unwrap();
    let backups = worker(&root.path().join("data"));
    let engine = root.path().join("engine");
    std::fs::write(&engine, ENGINE).unwrap();
    std::fs::set_permissions(&engine, std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::create_dir(root.path().join("data.pgbackrest")).unwrap();
    let monitor = Monitor { timeline: Some(Timeline(5)), is_archiving: true, ..Monitor::default() };
    backups.shared.update(|state| state.instance.monitor = Some(monitor));
    backups.state.lock().published.backups = Some(vec![backup(BackupKind::Full, 10)]);
    backups.state.lock().checks.is_read = true;
    let order = RestoreOrder { target: RestoreTarget::Immediate, timeline: Some(Timeline(3)), backup: None };
    let reply = backups.plan_clone(order).await;
    assert!(matches!(&reply, CommandReply::Ok(plan) if plan.contains("\"timeline\":3")), "{reply:?}");
}

/// The data were replaced, but `/history` does not contain the new timelines yet.
#[tokio::test]
async fn no_copy_is_made_before_the_last_restore_is_complete() {
    let root = tempfile::tempdir().unwrap();
    let (backups, marker) = (worker(&root.path().join("data")), root.path().join("data.unfinished"));
    lead(&backups, Some(true));
    let refusal = async || format!("{:?}", backups.order_drill(None).await);
    std::fs::write(&marker, "replacement\n").unwrap();
    assert!(refusal().await.contains("the last restore of the cluster is not complete yet"), "{}", refusal().await);
    std::fs::remove_file(&marker).unwrap();
    assert!(refusal().await.contains("PostgreSQL on this member does not answer"), "{}", refusal().await);
}

/// The agent was killed when it had replaced the data, and an operator has made another member the leader.
#[tokio::test]
async fn a_discarded_restore_is_not_recorded_as_complete() {
    let root = tempfile::tempdir().unwrap();
    let (backups, marker) = (worker(&root.path().join("data")), root.path().join("data.unfinished"));
    std::fs::write(&marker, "replacement\n").unwrap();
    backups.clean_up_earlier_restore().await;
    let view = Arc::new(ClusterBuilder::new(&["a", "b"]).leader("b").build());
    backups.shared.update(|state| state.snapshot = Some((view, Instant::now())));
    let problem = || {
        backups.record_end_of_earlier_restore();
        backups.state.lock().published.ended.clone().map(|ended| ended.problem)
    };
    assert_eq!(problem(), None, "the restored data are still there");
    std::fs::remove_file(&marker).unwrap();
    let recorded = problem();
    let why = recorded.clone().flatten().unwrap();
    assert!(why.starts_with("b has become the leader"), "{why}");
    lead(&backups, Some(true));
    assert_eq!(problem(), recorded);
}

/// An operator has configured another directory and reloaded the agent. PostgreSQL could not archive there before
/// it is prepared.
#[test]
fn another_repository_is_prepared() {
    let mut state = WorkerState::default();
    for (stanza, stays_prepared) in [("a", false), ("a", true), ("b", false), ("b", true)] {
        state.begin_round(true, backup_config("pgbackrest", stanza));
        let RepositoryChecks { is_prepared, is_read, is_wal_lost } = state.checks;
        assert_eq!([is_prepared, is_read, is_wal_lost.is_some()], [stays_prepared; 3], "{stanza}");
        state.checks = RepositoryChecks { is_prepared: true, is_read: true, is_wal_lost: Some(false) };
    }
    state.begin_round(false, backup_config("pgbackrest", "b"));
    assert!(!state.checks.is_prepared);
}

/// The member becomes the leader while its worker reads the repository, which takes seconds.
#[test]
fn a_request_that_arrives_right_after_a_failover_is_not_lost() {
    let mut state = WorkerState::default();
    let id = state.accept(BackupOrder::Work(BackupWork::Expire));
    assert!(state.take_order(false).is_none() && state.current.is_none());
    assert!(state.take_order(true).is_some(), "the next round carries it out");
    assert_eq!((state.current, state.waiting.len()), (Some((id, BackupWork::Expire)), 0));
}

/// `pgherdctl` took the end of an interrupted restore for that of the restore that was requested in the same second.
#[test]
fn the_end_of_an_earlier_restore_is_not_that_of_a_new_request() {
    let mut state = WorkerState::default();
    let at = now() + 5;
    let (work, problem) = (BackupWork::Restore, Some("the agent ended".to_owned()));
    let ended = EndedWork { work, request: None, at, problem, way_back: None, kept: Vec::new(), recovered: None };
    state.published.add_result(ended, MAX_WAITING);
    let id = state.accept(BackupOrder::Work(BackupWork::Verify));
    assert_eq!(id.accepted_ms / 1_000, at.cast_unsigned() + 1);
}

#[test]
fn waiting_requests_are_combined_and_a_restore_comes_first() {
    let mut state = WorkerState::default();
    let create = |kind| BackupOrder::Work(BackupWork::Create(kind));
    let first = state.accept(create(BackupKind::Incremental));
    let verify = state.accept(BackupOrder::Work(BackupWork::Verify));
    assert_eq!(state.accept(create(BackupKind::Full)), first);
    assert_eq!(state.accept(BackupOrder::Work(BackupWork::Verify)), verify);
    let order = RestoreOrder { target: RestoreTarget::End, timeline: None, backup: None };
    assert!(!state.has_restore());
    state.accept(BackupOrder::Restore(order.clone(), false));
    assert!(state.has_restore() && state.is_restore_waiting());
    assert_eq!(state.take_order(true), Some(BackupOrder::Restore(order, false)));
    assert!(state.has_restore() && !state.is_restore_waiting());
    assert_eq!(state.take_order(true), Some(create(BackupKind::Full)));
    assert_eq!(state.take_order(true), Some(BackupOrder::Work(BackupWork::Verify)));
    assert!(state.take_order(true).is_none() && !state.has_restore());
}
