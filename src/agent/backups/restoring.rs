//! Restores the cluster to an earlier time (point-in-time recovery), creates restore points, and tests backups.
//!
//! The agent restores the backup into a copy beside the data directory, while the cluster stays in service. A failed
//! restore (a WAL file is missing in the archive, the target is not reached, the disk is full, the agent dies) changes
//! only that copy. When the copy is complete, the loop stops the server and starts it on the copy. `ha::requests`
//! describes the rules from then on.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::agent::cycle::task::wait_for_go;
use crate::api::CommandReply;
use crate::cluster::backup::{Backup, BackupKind, BackupWork, RestorePhase};
use crate::cluster::restore::{Branch, Drill, RestoreOrder, RestorePlan, RestorePoint, RestoreTarget};
use crate::cluster::{HistoryLine, Timeline};
use crate::ha::{self, RequestKind};
use crate::io::clock::local_now;
use crate::io::spawn;
use crate::postgres::backup::backup_engine;
use crate::postgres::data::data_dir_removal;
use crate::postgres::staging::major_upgrade;
use crate::postgres::staging::staged_copy::{self, RestoreRequest};
use crate::postgres::{PgError, Postgres as _};

use super::{BackupOrder, Backups, now};

/// How long the archiver may take for the current WAL segment.
const ARCHIVE_LIMIT: Duration = Duration::from_secs(120);
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Time limit for the test of a backup of any size.
const DRILL_LIMIT: Duration = Duration::from_secs(24 * 3600);

/// How long to wait until the loop has completed a restore. It does so later if the DCS does not answer.
const COMPLETION_LIMIT: Duration = Duration::from_secs(30);

/// Prefix of the restore point that is created before a restore.
const UNDO_POINT_PREFIX: &str = "before-restore-";

/// Why a backup is to be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// To replace the cluster's data.
    Restore,
    /// To test the backup.
    Test,
    /// To create another cluster, perhaps with an earlier version of PostgreSQL.
    Clone,
}

pub(super) fn refused(why: impl Into<String>) -> PgError {
    PgError::Refused(why.into())
}

/// The name of a restore point that no operator has requested. It contains the time, because recovery ends at the first
/// restore point with the name of its target.
fn point_name(prefix: &str) -> String {
    format!("{prefix}{}", local_now().timestamp().strftime("%Y%m%dT%H%M%SZ"))
}

/// Answers with the plan, unless the archive lacks WAL for it.
pub(super) fn answer_plan(mut plan: RestorePlan, missing: Result<Vec<String>, PgError>) -> CommandReply {
    if let Ok(missing) = &missing
        && let Some(first) = missing.first()
    {
        return CommandReply::Refused(format!(
            "the archive lacks WAL between backup {} and that point (missing segments: {}, the first is {first}); \
             choose an earlier target or a later backup",
            plan.backup,
            missing.len()
        ));
    }
    plan.unknown_wal = missing.err().map(|error| error.to_string());
    CommandReply::Ok(serde_json::json!(plan).to_string())
}

/// Checks that the restored data have replaced the cluster's. `has_copy`: they are still beside them. It is no failure
/// of the restore if the server does not accept connections yet: the loop starts it again, with the restored data.
fn check_replaced(reply: ha::Reply, has_copy: bool) -> Result<(), PgError> {
    match (reply, has_copy) {
        (ha::Reply::Ok(_), false) => Ok(()),
        (ha::Reply::Refused(why), false) => {
            warn!("the cluster has the restored data, but the server does not accept connections yet: {why}");
            Ok(())
        }
        (ha::Reply::Refused(why), true) => Err(refused(why)),
        (ha::Reply::Ok(_), true) => {
            Err(refused("the data could not be replaced; the server continues with the old data, see the agent's log"))
        }
    }
}

impl Backups {
    /// Queues a restore of the cluster; [`Self::state`] shows its progress and result. `dry_run`: only returns the
    /// plan.
    pub(in crate::agent) async fn order_restore(&self, order: RestoreOrder, dry_run: bool, hold: bool) -> CommandReply {
        if let Err(why) = self.ready_for(BackupWork::Restore).map(drop) {
            return CommandReply::Refused(why.to_owned());
        }
        let plan = match self.plan(&order).await {
            Ok(plan) => plan,
            Err(error) => return CommandReply::Refused(error.to_string()),
        };
        if !dry_run {
            // `pgherdctl` has just requested the plan, so the archive is not listed again.
            return self.take(BackupOrder::Restore(order, hold));
        }
        let missing = self.missing_wal(&order, &plan).await;
        answer_plan(plan, missing)
    }

    /// Returns the plan for a new cluster that starts from this cluster's backup. First archives the WAL up to now: the
    /// new cluster reads WAL only from the archive, and fails if the archive ends before its target.
    pub(in crate::agent) async fn plan_clone(&self, order: RestoreOrder) -> CommandReply {
        let plan = match self.base(&order, Purpose::Clone).await {
            Ok(plan) if plan.unknown_wal.is_some() => return CommandReply::Ok(serde_json::json!(plan).to_string()),
            Ok(plan) => plan,
            Err(error) => return CommandReply::Refused(error.to_string()),
        };
        let missing = match self.archive(&point_name("clone-"), &CancellationToken::new()).await {
            Ok(_) => self.missing_wal(&order, &plan).await,
            // The archive may still have all WAL up to an earlier target.
            Err(error) => Err(error),
        };
        answer_plan(plan, missing)
    }

    /// Queues a test of a backup, by default the newest.
    pub(in crate::agent) async fn order_drill(&self, backup: Option<String>) -> CommandReply {
        if let Err(why) = self.ready_for(BackupWork::Drill).map(drop) {
            return CommandReply::Refused(why.to_owned());
        }
        let order = RestoreOrder { target: RestoreTarget::End, timeline: None, backup };
        match self.base_with_room(&order, false).await {
            Ok(_) => self.take(BackupOrder::Drill(order)),
            Err(error) => CommandReply::Refused(error.to_string()),
        }
    }

    /// Creates a restore point. Returns when it is in the archive.
    pub(in crate::agent) async fn order_point(&self, name: &str) -> CommandReply {
        // During a restore, the point would be lost with the present data.
        if let Err(why) = self.ready_for(BackupWork::Restore).map(drop) {
            return CommandReply::Refused(why.to_owned());
        }
        let known = self.state.lock().published.backups.clone().unwrap_or_default();
        if ha::backup::restore_points(&known).any(|point| point.name == name) {
            return CommandReply::Refused(format!("there is a restore point {name} already; choose another name"));
        }
        match self.make_point(name, &CancellationToken::new()).await {
            Ok(point) => CommandReply::Ok(format!("{} on timeline {}", point.lsn, point.timeline)),
            Err(error) => CommandReply::Refused(error.to_string()),
        }
    }

    /// Checks everything that can be checked before a restore, and returns the plan.
    async fn plan(&self, order: &RestoreOrder) -> Result<RestorePlan, PgError> {
        if order.timeline.is_some() && order.target == RestoreTarget::End {
            return Err(refused("another timeline needs a target: a time, a restore point or an LSN"));
        }
        let Some(view) = self.shared.snapshot() else {
            return Err(refused("the DCS does not answer; try again when it does"));
        };
        let others = view.members.iter().filter(|member| !member.runs_pgherd());
        let others: Vec<&str> = others.map(|member| member.name.as_str()).collect();
        if !others.is_empty() {
            return Err(refused(format!(
                "members run by Patroni: {}; one of them could take over with data from after the restored time. Stop \
                 Patroni there, and try again when `pgherdctl list` does not show them any more",
                others.join(", ")
            )));
        }
        let data_dir = self.server.installation().data_dir();
        let is_replaceable = spawn::blocking(move || staged_copy::check_replaceable(&data_dir)).await;
        is_replaceable.unwrap_or_else(|error| Err(refused(error.to_string())))?;
        self.base_with_room(order, true).await
    }

    /// Chooses the backup to restore, and checks the free disk space.
    pub(super) async fn base_with_room(
        &self,
        order: &RestoreOrder,
        replaces_data_dir: bool,
    ) -> Result<RestorePlan, PgError> {
        let data_dir = self.server.installation().data_dir();
        // The loop would take a new copy for the one that has to replace the cluster's data.
        if staged_copy::is_replacing_data_dir(&data_dir) {
            return Err(refused("the last restore of the cluster is not complete yet; try again in a few seconds"));
        }
        let purpose = if replaces_data_dir { Purpose::Restore } else { Purpose::Test };
        let plan = self.base(order, purpose).await?;
        let size_bytes = plan.size_bytes;
        let check = move || staged_copy::check_room(&data_dir, size_bytes, replaces_data_dir);
        spawn::blocking(check).await.unwrap_or_else(|error| Err(refused(error.to_string())))?;
        Ok(plan)
    }

    /// Chooses the backup to restore.
    async fn base(&self, order: &RestoreOrder, purpose: Purpose) -> Result<RestorePlan, PgError> {
        let (monitor, is_standby) = self.shared.read(|state| {
            let monitor = state.instance.monitor.as_ref();
            (monitor.map(|it| (it.timeline, it.is_archiving)), state.settings.is_standby_cluster())
        });
        let Some((Some(present), archives)) = monitor else {
            return Err(refused(
                "PostgreSQL on this member does not answer, and its log says why; a new cluster can start from a \
                 backup without it (bootstrap.method: backup)",
            ));
        };
        let timeline = order.timeline.unwrap_or(present);
        if is_standby || !archives {
            return Err(refused(
                "a restore needs archived WAL, and this server does not archive any; if `pgherdctl list` shows a \
                 pending restart, restart it",
            ));
        }
        if !self.state.lock().checks.is_read {
            self.read(&CancellationToken::new()).await;
        }
        let backups = self.state.lock().published.backups.clone();
        let Some(mut backups) = backups else {
            let why = self.state.lock().published.problem.clone();
            return Err(refused(why.unwrap_or_else(|| "the repository could not be read yet; try again".to_owned())));
        };
        let was_upgraded = self.server.installation().config().upgrade.is_some();
        let is_drill = purpose == Purpose::Test && order.target == RestoreTarget::End;
        let may_be_earlier = purpose == Purpose::Clone || (was_upgraded && !is_drill);
        let earlier = if may_be_earlier { self.base_before_upgrade(order).await } else { Ok(None) };
        if let (Ok(Some((backup, _))), false) = (&earlier, purpose == Purpose::Clone) {
            return Err(refused(format!(
                "that was before the last upgrade, and backup {} has the old version; `pgherdctl clone` begins a new \
                 cluster with it",
                backup.name
            )));
        }
        // If no later backup suits, the cause may be that the earlier ones are unknown.
        let (unread, earlier) = (earlier.as_ref().err().cloned(), earlier.unwrap_or_default());
        let unknown_wal = earlier.as_ref().map(|_| "the WAL from before an upgrade is not listed".to_owned());
        let (backup, timeline) = match earlier {
            Some(found) => found,
            None => {
                self.retain_own(&mut backups);
                if purpose == Purpose::Test {
                    // A failed test can be repeated.
                    backups.iter_mut().for_each(|backup| backup.drill = None);
                }
                let branch = Branch { timeline: Some(timeline), lines: self.history(timeline).await? };
                let base = ha::backup::restore_base(&backups, order, &branch, now());
                (base.map_err(|why| refused(unread.unwrap_or(why)))?.clone(), timeline)
            }
        };
        let data_dir = self.server.installation().data_dir();
        let free_bytes = staged_copy::free_bytes(&data_dir).unwrap_or(u64::MAX);
        let tablespaces = data_dir_removal::tablespaces(&data_dir);
        let (backup, started, ended, size_bytes) =
            (backup.name.clone(), backup.started, backup.ended, backup.size_bytes);
        let stanza =
            self.server.installation().config().backup.as_ref().map(|backup| backup.stanza.clone()).unwrap_or_default();
        Ok(RestorePlan { stanza, backup, started, ended, timeline, size_bytes, free_bytes, tablespaces, unknown_wal })
    }

    /// The backup and the timeline for a target before an upgrade. The list that the agent keeps has no such backups.
    async fn base_before_upgrade(&self, order: &RestoreOrder) -> Result<Option<(Backup, Timeline)>, String> {
        let all = backup_engine::backups_of(self.server.installation(), None, &CancellationToken::new()).await;
        let all = all.map_err(|error| format!("the repository could not be read: {error}"))?;
        let own = self.shared.read(|state| state.instance.system_id.clone());
        let old_end = self.server.installation().config().upgrade.as_ref().and_then(|upgrade| upgrade.old_end);
        let found = ha::backup::base_before_upgrade(&all, order, (own.as_ref(), old_end));
        Ok(found.map(|(backup, timeline)| (backup.clone(), timeline)))
    }

    /// Removes the backups from before an upgrade to another major version: the present WAL does not continue them.
    pub(super) fn retain_own(&self, backups: &mut Vec<Backup>) {
        let own = self.shared.read(|state| state.instance.system_id.clone());
        backups.retain(|backup| backup.is_of(own.as_ref()));
    }

    /// The history of a timeline. If an earlier restore has left it, members that were cloned since do not have the
    /// history, but the archive does.
    pub(super) async fn history(&self, timeline: Timeline) -> Result<Vec<HistoryLine>, PgError> {
        match self.server.timeline_history(timeline).await {
            Ok((lines, _)) => Ok(lines),
            Err(_) => backup_engine::archived_history(self.server.installation(), timeline).await,
        }
    }

    /// Restores the cluster.
    pub(super) async fn restore(&self, order: RestoreOrder, hold: bool, stop: &CancellationToken) {
        let _turn = self.server.installation().copies().lock_owned().await;
        let began = self.begin(BackupWork::Restore);
        let beside = async |cancel: &CancellationToken| {
            let wanted = self.wanted(&order, true, cancel).await?;
            staged_copy::restore(self.server.installation(), &wanted, |phase| self.set_phase(phase), cancel).await?;
            if hold { self.wait_for_go(cancel).await } else { Ok(()) }
        };
        let mut done = self.while_leading(stop, beside).await.map(|()| None);
        if done.is_ok() {
            done = self.switch_to_restored_data(stop).await;
        }
        if done.is_err()
            && let Err(error) = staged_copy::discard(self.server.installation()).await
        {
            warn!("the restored copy is not needed and could not be removed: {error}");
        }
        if done.is_ok() {
            // Backups made after the restored time do not belong to the new timeline, so make a new one.
            self.state.lock().accept(BackupOrder::Work(BackupWork::Create(BackupKind::Incremental)));
        }
        self.read(stop).await;
        self.end(BackupWork::Restore, began, done);
    }

    async fn wait_for_go(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        let go = self.state.lock().go.insert(CancellationToken::new()).clone();
        self.set_phase(RestorePhase::Ready);
        let waited = wait_for_go(&go, cancel).await;
        self.state.lock().go = None;
        waited
    }

    /// Lets the restore continue whose data are ready.
    pub(in crate::agent) fn continue_restore(&self) -> CommandReply {
        match self.state.lock().go.as_ref().map(CancellationToken::cancel) {
            Some(()) => CommandReply::Ok("the restore continues".to_owned()),
            None => CommandReply::Refused("no restore waits for the request to continue".to_owned()),
        }
    }

    /// Makes the loop restart the server on the restored data. Returns the `pgherdctl` options that undo the restore.
    async fn switch_to_restored_data(&self, stop: &CancellationToken) -> Result<Option<String>, PgError> {
        let name = point_name(UNDO_POINT_PREFIX);
        let point = self.make_point(&name, stop).await;
        let point =
            point.inspect_err(|error| warn!("no restore point could be created before the restore: {error}")).ok();
        self.set_phase(RestorePhase::Replacing);
        info!("the backup is restored: the server restarts on the restored data");
        let reply = self.shared.ask(RequestKind::LeadRestored).await;
        let data_dir = self.server.installation().data_dir();
        check_replaced(reply, staged_copy::exists(&data_dir))?;
        let is_complete = async {
            while !self.shared.leads_as_primary() || staged_copy::is_replacing_data_dir(&data_dir) {
                self.shared.wake_loop();
                tokio::time::sleep(ARCHIVE_POLL_INTERVAL).await;
            }
        };
        // Usually the server runs already. The loop still has to see that, and to write the new timelines to the DCS.
        let _ = tokio::time::timeout(COMPLETION_LIMIT, is_complete).await;
        Ok(point.map(|point| format!("--to-name {name} --timeline {}", point.timeline)))
    }

    /// Restores a backup, reads it, and deletes the copy.
    pub(super) async fn drill(&self, order: RestoreOrder, stop: &CancellationToken) {
        let _turn = self.server.installation().copies().lock_owned().await;
        let (began, installation) = (self.begin(BackupWork::Drill), self.server.installation());
        let backup = std::sync::OnceLock::new();
        let try_out = async |cancel: &CancellationToken| {
            let wanted = self.wanted(&order, false, cancel).await?;
            let _ = backup.set(wanted.backup.clone());
            let restored = staged_copy::restore(installation, &wanted, |phase| self.set_phase(phase), cancel);
            let late = |_| Err(PgError::Timeout(DRILL_LIMIT, "the test of a backup".to_owned()));
            tokio::time::timeout(DRILL_LIMIT, restored).await.unwrap_or_else(late)
        };
        let mut done = self.while_leading(stop, try_out).await;
        let removed = staged_copy::discard(installation).await;
        if done.is_ok() {
            done = removed;
        }
        if let (Some(backup), false) = (backup.get(), matches!(done, Err(PgError::Cancelled))) {
            let took = i64::try_from(began.elapsed().as_secs()).unwrap_or(i64::MAX);
            let drill = Drill { at: now(), took, problem: done.as_ref().err().map(ToString::to_string) };
            if let Err(error) = backup_engine::record_restore_test(installation, backup, &drill, stop).await {
                warn!("backups: the result of the test could not be recorded in the repository: {error}");
            }
        }
        self.read(stop).await;
        self.end(BackupWork::Drill, began, done.map(|()| None));
    }

    /// Returns what to restore, with all WAL up to the target in the archive. For the end of the WAL a restore point is
    /// created, because recovery must be able to see that it has reached its target.
    pub(super) async fn wanted(
        &self,
        order: &RestoreOrder,
        replaces_data_dir: bool,
        cancel: &CancellationToken,
    ) -> Result<RestoreRequest, PgError> {
        let plan = self.base_with_room(order, replaces_data_dir).await?;
        let name = point_name("restore-");
        self.archive(&name, cancel).await?;
        let target = if order.target == RestoreTarget::End { RestoreTarget::Name(name) } else { order.target.clone() };
        let RestorePlan { backup, size_bytes, timeline, .. } = plan;
        let (backup_time, timeline) = (plan.started..=plan.ended, Some(timeline));
        Ok(RestoreRequest { backup, backup_time, size_bytes, target, timeline, replaces_data_dir })
    }

    /// Creates a restore point and records it with the newest backup. If the repository is in use, which can take
    /// hours, it is recorded later.
    async fn make_point(&self, name: &str, cancel: &CancellationToken) -> Result<RestorePoint, PgError> {
        let newest = self.state.lock().published.last().map(|backup| backup.name.clone());
        let newest = newest.ok_or_else(|| refused("there is no backup yet, so nothing could be restored to it"))?;
        let point = self.archive(name, cancel).await?;
        let is_locked = self.state.lock().published.running.is_some_and(|running| match running.work {
            BackupWork::Create(_) | BackupWork::Verify | BackupWork::Expire => true,
            BackupWork::Restore | BackupWork::Drill => false,
        });
        if !is_locked {
            backup_engine::record_restore_point(self.server.installation(), &newest, &point, cancel).await?;
        }
        let mut state = self.state.lock();
        if let Some(backup) = state.published.backups.iter_mut().flatten().find(|backup| backup.name == newest) {
            backup.points.push(point.clone());
        }
        if is_locked {
            state.unrecorded.push((newest, point.clone()));
        }
        Ok(point)
    }

    /// Records the restore points that were created while the repository was in use. Only the leader may change the
    /// repository: another member could overwrite the entry of a backup that the leader is just adding.
    pub(super) async fn record_waiting_points(&self, leads: bool, cancel: &CancellationToken) {
        let points = std::mem::take(&mut self.state.lock().unrecorded);
        for (backup, point) in points {
            let recorded = match leads {
                true => backup_engine::record_restore_point(self.server.installation(), &backup, &point, cancel).await,
                false => Err(refused("this member is not the leader any more")),
            };
            if let Err(error) = recorded {
                warn!(
                    "restore point {} is not recorded in the repository. To restore the cluster to it, add --backup \
                     {backup}: {error}",
                    point.name
                );
            }
        }
    }

    /// Creates a restore point and archives all WAL up to it. First commits a transaction: recovery to a time stops at
    /// the first commit after that time, so there must be one.
    async fn archive(&self, name: &str, cancel: &CancellationToken) -> Result<RestorePoint, PgError> {
        let session = self.server.installation().connect(&self.server.installation().superuser_params()).await?;
        let query = async |statement: &str| {
            let failed = |error| PgError::Query(crate::postgres::client::connection::describe(&error));
            let row = session.query_one(statement, &[]).await.map_err(failed)?;
            row.try_get::<_, String>(0).map_err(failed)
        };
        query("SELECT txid_current()::text").await?;
        // Names of restore points contain no quotes.
        let lsn = query(&format!("SELECT pg_create_restore_point('{name}')::text")).await?;
        let segment = query("SELECT pg_walfile_name(pg_switch_wal())").await?;
        let limit = Instant::now() + ARCHIVE_LIMIT;
        while query("SELECT coalesce(last_archived_wal, '') FROM pg_stat_archiver").await? < segment {
            if cancel.is_cancelled() {
                return Err(PgError::Cancelled);
            }
            if Instant::now() > limit {
                return Err(PgError::Timeout(ARCHIVE_LIMIT, format!("WAL segment {segment} is not in the archive")));
            }
            tokio::time::sleep(ARCHIVE_POLL_INTERVAL).await;
        }
        let timeline = u32::from_str_radix(segment.get(..8).unwrap_or_default(), 16).map(Timeline);
        let (Ok(lsn), Ok(timeline)) = (lsn.parse(), timeline) else {
            return Err(refused(format!("unexpected answer from PostgreSQL: {lsn}, {segment}")));
        };
        Ok(RestorePoint { name: name.to_owned(), at: now(), timeline, lsn })
    }

    pub(super) fn set_phase(&self, phase: RestorePhase) {
        if let Some(running) = &mut self.state.lock().published.running {
            running.phase = Some(phase);
        }
    }

    /// Deletes the copy of a restore that an earlier agent did not finish, unless the loop is completing that restore.
    pub(super) async fn clean_up_earlier_restore(&self) {
        let installation = self.server.installation();
        let data_dir = installation.data_dir();
        let (is_left, is_completing_restore) =
            (staged_copy::exists(&data_dir), staged_copy::is_replacing_data_dir(&data_dir));
        self.state.lock().is_completing_restore = is_completing_restore;
        if is_left && !is_completing_restore {
            let was_upgrade = major_upgrade::is_prepared(&data_dir);
            match staged_copy::discard(installation).await {
                Ok(()) if was_upgrade => {
                    return warn!(
                        "the previous agent ended during an upgrade: the cluster continues with the old version"
                    );
                }
                Ok(()) => {
                    warn!("the previous agent ended during a restore: the restore is cancelled, the data are unchanged")
                }
                Err(error) => warn!("the restored copy of an earlier agent could not be removed: {error}"),
            }
            let problem =
                "the agent ended before the restore was complete; the cluster's data are unchanged".to_owned();
            self.end(BackupWork::Restore, Instant::now(), Err(refused(problem)));
        }
    }

    /// Records the end of a restore that an earlier agent started. The loop has completed it, or has discarded the
    /// restored data, because an operator has made another member the leader.
    pub(super) fn record_end_of_earlier_restore(&self) {
        if !self.state.lock().is_completing_restore {
            return;
        }
        let own = self.shared.read(|state| state.node.name.clone());
        let leader = self.shared.snapshot().and_then(|view| view.leader_name().cloned());
        let done = match leader.filter(|leader| *leader != own) {
            _ if self.shared.leads_as_primary() => Ok(None),
            // In maintenance mode, the loop does not discard them yet.
            Some(other) if !staged_copy::is_replacing_data_dir(&self.server.installation().data_dir()) => {
                Err(refused(format!("{other} has become the leader, so the restored data were discarded")))
            }
            Some(_) | None => return,
        };
        self.state.lock().is_completing_restore = false;
        self.end(BackupWork::Restore, Instant::now(), done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `pgherdctl` says after a failure that the cluster continues to run unchanged.
    #[test]
    fn a_restore_has_failed_only_if_the_old_data_are_in_use() {
        let refused = || ha::Reply::Refused("restart failed".to_owned());
        assert!(check_replaced(ha::Reply::Ok(String::new()), false).is_ok());
        assert!(check_replaced(refused(), false).is_ok());
        assert_eq!(check_replaced(refused(), true).unwrap_err().to_string(), "restart failed");
        assert!(check_replaced(ha::Reply::Ok(String::new()), true).is_err());
    }

    #[test]
    fn the_agents_restore_points_contain_the_time() {
        let name = point_name("clone-");
        assert!(name.len() == "clone-20260314T150926Z".len() && RestorePoint::is_name(&name), "{name}");
    }
}
