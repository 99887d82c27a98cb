use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::*;
use crate::fencing::lease::{LeaderLease, RequestInstant};
use pgherd_api::CommandReply;
use pgherd_cluster::builder::ClusterBuilder;
use pgherd_cluster::fixtures::backup;
use pgherd_cluster::operations::running::{RunOutcome, RunResult, RunState};
use pgherd_cluster::restore::{RestoreOrder, RestoreTarget};
use pgherd_cluster::{InstanceState, Monitor, Timeline};
use pgherd_config::backup::{BackupEngine, BackupTarget, PgBackRestConfig};
use pgherd_config::fixtures::config;
use pgherd_config::{BackupPolicy, Dynamic, PostgresConfig};
use pgherd_ha::NodeConfig;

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
    Backups::new(server, shared)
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
    let refusal = || backups.check_ready().unwrap_err();
    assert!(refusal().starts_with("this member is not the leader"), "{}", refusal());
    lead(&backups, None);
    assert!(refusal().starts_with("PostgreSQL on this member, the leader, accepts no writes"), "{}", refusal());
    lead(&backups, Some(false));
    assert!(refusal().starts_with("the promotion of this member, the leader, is not complete"), "{}", refusal());
    lead(&backups, Some(true));
    assert!(backups.check_ready().is_ok());
}

#[tokio::test]
async fn a_restore_is_planned_in_the_cycle_that_sees_the_promotion() {
    let root = tempfile::tempdir().unwrap();
    let backups = worker(&root.path().join("data"));
    let server = |in_recovery| {
        let monitor = Monitor { timeline: Some(Timeline(1)), in_recovery, is_archiving: true, ..Monitor::default() };
        InstanceState { monitor: Some(monitor), ..InstanceState::default() }
    };
    backups.shared.update(|state| state.instance = server(true));
    lead(&backups, Some(false));
    backups.shared.publish_observed_role(&server(false));
    backups.state.lock().checks.is_read = true;
    let refusal = format!("{:?}", backups.check(&mut Order::Drill { backup: None }, BackupWork::Drill).await);
    assert!(refusal.contains("the repository could not be read yet"), "{refusal}");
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
    for result in [RunResult::Failed, RunResult::Done] {
        let mut state = RunState::default();
        state.run.end(RunOutcome::new(result, &why));
        backups.note_end(&Order::Backup { kind: BackupKind::Full }, &state, true);
    }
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
    assert!(
        matches!(&reply, CommandReply::Ok(plan) if plan.contains("unknown_wal") && plan.contains("has_unarchived_wal")),
        "{reply:?}"
    );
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
    let refusal = async || format!("{:?}", backups.check(&mut Order::Drill { backup: None }, BackupWork::Drill).await);
    std::fs::write(&marker, "replacement\n").unwrap();
    assert!(refusal().await.contains("the last restore of the cluster is not complete yet"), "{}", refusal().await);
    std::fs::remove_file(&marker).unwrap();
    assert!(refusal().await.contains("PostgreSQL on this member does not answer"), "{}", refusal().await);
}

/// An operator has configured another directory and reloaded the agent. PostgreSQL could not archive there before
/// it is prepared.
#[test]
fn another_repository_is_prepared() {
    let mut state = RepositoryState::default();
    for (stanza, stays_prepared) in [("a", false), ("a", true), ("b", false), ("b", true)] {
        state.begin_round(true, backup_config("pgbackrest", stanza));
        let RepositoryChecks { is_prepared, is_read, is_wal_lost, .. } = state.checks;
        assert_eq!([is_prepared, is_read, is_wal_lost.is_some()], [stays_prepared; 3], "{stanza}");
        state.checks =
            RepositoryChecks { is_prepared: true, is_read: true, is_wal_lost: Some(false), list_again_at: None };
    }
    state.begin_round(false, backup_config("pgbackrest", "b"));
    assert!(!state.checks.is_prepared);
}

/// An upgrade has restarted the server during a backup, so no round has seen it stopped.
#[tokio::test]
async fn the_repository_is_prepared_again_after_a_restart_between_two_rounds() {
    let root = tempfile::tempdir().unwrap();
    let backups = worker(&root.path().join("data"));
    let is_prepared_after_round = async || {
        backups.refresh(&CancellationToken::new()).await;
        std::mem::replace(&mut backups.state.lock().checks.is_prepared, true)
    };
    lead(&backups, Some(true));
    assert!(!is_prepared_after_round().await, "there is no engine");
    assert!(is_prepared_after_round().await);
    lead(&backups, None);
    lead(&backups, Some(true));
    assert!(!is_prepared_after_round().await);
}

#[test]
fn the_timelines_of_a_removed_site_count_only_for_its_data() {
    let [old, new] = ["7710267184385916675", "7710267184385916999"].map(SystemId::parse);
    let mut record = SiteRecord { here: "east".to_owned(), ..SiteRecord::default() };
    (record.agreed.writer, record.agreed.skipped) = ("east".to_owned(), Some(Timeline(306)));
    let mut state = RepositoryState::default();
    for (when, record, system_id, expected) in [
        ("with two sites", Some(&record), &old, Some(306)),
        ("after the removal", None, &old, Some(306)),
        ("after an upgrade", None, &new, None),
        ("after the way back", None, &old, Some(306)),
    ] {
        state.note_sites(record, system_id.clone());
        assert_eq!(state.published.last_foreign_timeline, expected.map(Timeline), "{when}");
    }
}
