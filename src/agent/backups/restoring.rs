//! Plans restores, and creates restore points.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use pgherd_api::CommandReply;
use pgherd_cluster::backup::{Backup, BackupWork};
use pgherd_cluster::citus::origin::RestorePart;
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::restore::{Branch, RestoreOrder, RestorePlan, RestorePoint, RestoreTarget};
use pgherd_cluster::{History, HistoryLine, Monitor, SystemId, Timeline};
use pgherd_ha as ha;
use pgherd_io::clock::local_now;
use pgherd_io::spawn;
use pgherd_postgres::backup::backup_engine;
use pgherd_postgres::client::connection;
use pgherd_postgres::data::data_dir_removal;
use pgherd_postgres::staging::recovered_tables;
use pgherd_postgres::staging::staged_copy::{self, RestoreRequest};
use pgherd_postgres::{PgError, Postgres as _};

use super::{Backups, now};

/// Why a cluster without backups gets no restore point.
const NO_BACKUP: &str = "there is no backup yet, so nothing could be restored to it";

/// How long the archiver may take for the current WAL segment.
const ARCHIVE_LIMIT: Duration = Duration::from_secs(120);
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);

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
pub(super) fn point_name(prefix: &str) -> String {
    format!("{prefix}{}", local_now().timestamp().strftime("%Y%m%dT%H%M%SZ"))
}

/// Answers with the plan, unless the archive lacks WAL for it.
fn answer_plan(mut plan: RestorePlan, missing: Result<Vec<String>, PgError>) -> CommandReply {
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

impl Backups {
    /// Checks an order for work in the repository, and completes it. Returns what it would restore, and how.
    pub(crate) async fn check(
        &self,
        order: &mut Order,
        work: BackupWork,
    ) -> Result<Option<(RestoreOrder, RestorePlan)>, PgError> {
        self.check_ready().map_err(refused)?;
        let installation = self.server.installation();
        if let Order::Restore(from) | Order::RestoreGroup(RestorePart { from, .. }) = order {
            return Ok(Some((from.clone(), self.plan(from).await?)));
        }
        let from = if let Order::Recover(order) = order {
            order.selection = recovered_tables::check(installation, order.selection.clone()).await?;
            order.from.clone()
        } else if let Order::Drill { backup } = order {
            RestoreOrder::to_end(backup.clone())
        } else {
            return backup_engine::check_ability(&installation.config(), work).map(|()| None);
        };
        let plan = self.base_with_room(&from, false).await?;
        Ok(Some((from, plan)))
    }

    /// Answers with the plan of a restore. Unlike [`Self::check`], this lists the archive.
    pub(crate) async fn plan_only(&self, mut order: Order) -> CommandReply {
        match self.check(&mut order, BackupWork::Restore).await {
            Ok(Some((from, plan))) => {
                let missing = self.missing_wal(&from, &plan).await;
                answer_plan(plan, missing)
            }
            Ok(None) => CommandReply::Refused("this order restores no backup".to_owned()),
            Err(error) => CommandReply::Refused(error.to_string()),
        }
    }

    /// Returns the plan for a new cluster that starts from this cluster's backup. First archives the WAL up to now: the
    /// new cluster reads WAL only from the archive, and fails if the archive ends before its target.
    pub(crate) async fn plan_clone(&self, order: RestoreOrder) -> CommandReply {
        let plan = match self.base(&order, Purpose::Clone).await {
            Ok(plan) if plan.unknown_wal.is_some() => return CommandReply::Ok(serde_json::json!(plan).to_string()),
            Ok(plan) => plan,
            Err(error) => return CommandReply::Refused(error.to_string()),
        };
        let archived = match self.archiving_timeline() {
            Ok(_) => self.archive(&point_name("clone-"), &CancellationToken::new()).await,
            Err(_) => Err(refused("no primary archives to this repository now")),
        };
        let has_unarchived_wal = archived.is_err();
        let missing = match archived {
            Ok(_) => self.missing_wal(&order, &plan).await,
            // The archive may still have all WAL up to an earlier target.
            Err(error) => Err(error),
        };
        answer_plan(RestorePlan { has_unarchived_wal, ..plan }, missing)
    }

    /// Creates a restore point. Returns when it is in the archive.
    pub(crate) async fn order_point(&self, name: &str) -> CommandReply {
        if let Err(why) = self.check_ready() {
            return CommandReply::Refused(why.to_owned());
        }
        let known = self.state.lock().published.backups.clone().unwrap_or_default();
        if ha::backup::restore_points(&known).any(|point| point.name == name) {
            return CommandReply::Refused(format!("there is a restore point {name} already; choose another name"));
        }
        if self.state.lock().published.last().is_none() {
            return CommandReply::Refused(RefusalCode::NoBackup.saying(NO_BACKUP).into_text());
        }
        match self.make_point(name, &CancellationToken::new()).await {
            Ok(point) => CommandReply::Ok(format!("{} on timeline {}", point.lsn, point.timeline)),
            Err(error) => CommandReply::Refused(error.to_string()),
        }
    }

    /// Checks everything that can be checked before a restore, and returns the plan.
    async fn plan(&self, order: &RestoreOrder) -> Result<RestorePlan, PgError> {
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
    async fn base_with_room(&self, order: &RestoreOrder, replaces_data_dir: bool) -> Result<RestorePlan, PgError> {
        if order.timeline.is_some() && order.target == RestoreTarget::End {
            return Err(refused(
                "another timeline needs a target: a time, a restore point or an LSN; only `pgherdctl clone` goes to its end",
            ));
        }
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

    /// The timeline of this server, if that is a primary that archives its WAL.
    fn archiving_timeline(&self) -> Result<Timeline, PgError> {
        let of = |it: &Monitor| Some((it.timeline?, it.is_archiving && !it.in_recovery));
        match self.shared.read(|state| state.instance.monitor.as_ref().and_then(of)) {
            Some((timeline, true)) => Ok(timeline),
            Some((_, false)) => Err(refused(
                "a restore needs archived WAL, and this server does not archive any; if `pgherdctl list` shows a \
                 pending restart, restart it",
            )),
            None => Err(refused(
                "PostgreSQL on this member does not answer, and its log says why; `pgherdctl clone` begins a new \
                 cluster from a backup without it",
            )),
        }
    }

    /// The last timeline of the cluster's history that this member's repository has. Later ones are those of the other
    /// site, or of a leader that has archived nothing.
    async fn archived_timeline(&self) -> Result<Timeline, PgError> {
        let own = self.shared.read(|state| {
            let stopped = state.instance.control.as_ref().and_then(|control| control.checkpoint_timeline);
            state.instance.monitor.as_ref().and_then(|monitor| monitor.timeline).or(stopped)
        });
        let view = self.shared.snapshot();
        let present = own.max(view.as_ref().and_then(|view| view.highest_timeline()));
        let present =
            present.ok_or_else(|| refused("the timeline of the cluster is not known; name it with --timeline"))?;
        let of_dcs = |_| view.and_then(|view| view.history.as_ref().map(History::lines)).unwrap_or_default();
        let (mut timeline, mut lines) = (present, self.history(present).await.unwrap_or_else(of_dcs));
        // The archive of the operator's commands cannot be listed.
        while matches!(backup_engine::has_timeline(self.server.installation(), timeline).await, Ok(false))
            && let Some(line) = lines.pop()
        {
            timeline = line.timeline;
        }
        Ok(timeline)
    }

    /// Chooses the backup to restore.
    async fn base(&self, order: &RestoreOrder, purpose: Purpose) -> Result<RestorePlan, PgError> {
        let timeline = match order.timeline {
            Some(timeline) if purpose == Purpose::Clone => timeline,
            None if purpose == Purpose::Clone && self.archiving_timeline().is_err() => self.archived_timeline().await?,
            chosen => chosen.unwrap_or(self.archiving_timeline()?),
        };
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
                let elsewhere = self.shared.read(|state| {
                    let other = &state.settings.sites.as_ref()?.other.name;
                    Some(format!("; for a time when site {other} wrote, run `pgherdctl clone` there"))
                });
                (base.map_err(|why| refused(unread.unwrap_or(why + &elsewhere.unwrap_or_default())))?.clone(), timeline)
            }
        };
        let data_dir = self.server.installation().data_dir();
        let free_bytes = staged_copy::free_bytes(&data_dir).unwrap_or(u64::MAX);
        let tablespaces = data_dir_removal::tablespaces(&data_dir);
        let Backup { name: backup, started, ended, size_bytes, .. } = backup;
        let stanza =
            self.server.installation().config().backup.as_ref().map(|backup| backup.stanza.clone()).unwrap_or_default();
        Ok(RestorePlan {
            stanza,
            backup,
            started,
            ended,
            timeline,
            size_bytes,
            free_bytes,
            tablespaces,
            unknown_wal,
            has_unarchived_wal: false,
        })
    }

    /// The backup and the timeline for a target before an upgrade. The list that the agent keeps has no such backups.
    async fn base_before_upgrade(&self, order: &RestoreOrder) -> Result<Option<(Backup, Timeline)>, String> {
        let all = backup_engine::backups_of(self.server.installation(), None, &CancellationToken::new()).await;
        let all = all.map_err(|error| format!("the repository could not be read: {error}"))?;
        let own = self.system_id();
        let old_end = self.server.installation().config().upgrade.as_ref().and_then(|upgrade| upgrade.old_end);
        let found = ha::backup::base_before_upgrade(&all, order, own.as_ref(), old_end);
        Ok(found.map(|(backup, timeline)| (backup.clone(), timeline)))
    }

    /// A member without data must not take the backups of one version for those of the DCS's timelines.
    fn system_id(&self) -> Option<SystemId> {
        self.shared.read(|state| state.instance.system_id.clone()).or_else(|| self.shared.snapshot()?.system_id())
    }

    /// Removes the backups from before an upgrade to another major version: the present WAL does not continue them.
    pub(super) fn retain_own(&self, backups: &mut Vec<Backup>) {
        let own = self.system_id();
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
        Ok(RestoreRequest { backup, backup_time, size_bytes, target, timeline, replaces_data_dir, part: None })
    }

    /// Creates a restore point and records it with the newest backup. If the repository is in use, which can take
    /// hours, it is recorded later.
    pub(super) async fn make_point(&self, name: &str, cancel: &CancellationToken) -> Result<RestorePoint, PgError> {
        let newest = self.state.lock().published.last().map(|backup| backup.name.clone());
        let newest = newest.ok_or_else(|| refused(NO_BACKUP))?;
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
        let session = self.server.installation().connect_unlimited(None).await?;
        let failed = |error| PgError::Query(connection::describe(&error));
        let query = async |statement: &str| {
            let late = |_| PgError::Timeout(ARCHIVE_LIMIT, statement.to_owned());
            let row = tokio::time::timeout(ARCHIVE_LIMIT, session.query_one(statement, &[])).await.map_err(late)?;
            let row = row.map_err(failed)?;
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agents_restore_points_contain_the_time() {
        let name = point_name("clone-");
        assert!(name.len() == "clone-20260314T150926Z".len() && RestorePoint::is_name(&name), "{name}");
    }
}
