//! Completes the WAL archive after a failover. Otherwise the cluster could not be restored past the failover from an
//! earlier backup. Checks whether the archive has the WAL for a restore: before one, and from time to time.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use pgherd_cluster::backup::Backup;
use pgherd_cluster::restore::{Branch, RestoreOrder, RestorePlan, RestoreTarget};
use pgherd_cluster::{Lsn, Timeline};
use pgherd_ha::backup::restore_points;
use pgherd_postgres::backup::backup_engine;
use pgherd_postgres::wal::archive_gap::ArchiveGap;
use pgherd_postgres::{PgError, Postgres as _};

use super::Backups;
use super::restoring::refused;

/// Time limit for listing the archive before a restore. The operator waits for the list.
const LIST_LIMIT: Duration = Duration::from_secs(30);

/// Time limit for listing the whole archive.
const SURVEY_LIMIT: Duration = Duration::from_secs(600);

impl Backups {
    /// Archives the WAL since the last backup that earlier leaders have not archived. If this server lacks some of it,
    /// a new backup is due. After a failure, the next round tries again.
    pub(super) async fn complete_archive(&self, stop: &CancellationToken) {
        let gap = match self.archive_gap(stop).await {
            Ok(gap) => gap,
            // The state of the repository is reported elsewhere.
            Err(error) => {
                debug!("it is not known whether the archive has all WAL since the last backup: {error}");
                return;
            }
        };
        if !gap.found.is_empty() {
            let files = span(&gap.found);
            warn!("an earlier leader has not archived all its WAL; this server archives it: {files}");
        }
        if !gap.lost.is_empty() {
            let files = span(&gap.lost);
            warn!(
                "an earlier leader has not archived all its WAL, and some of it is lost, so a backup is made: {files}"
            );
        }
        self.state.lock().checks.is_wal_lost = Some(!gap.lost.is_empty());
        stop.run_until_cancelled(self.find_last_gap()).await;
    }

    /// Looks whether the archive leads from the last backup to this leader's present, and publishes the result. If it
    /// cannot be listed, the last result stays.
    pub(super) async fn check_archive(&self) {
        let fault = match self.archive_fault().await {
            Ok(fault) => fault,
            Err(error) => return debug!("the archive was not checked: {error}"),
        };
        let before = std::mem::replace(&mut self.state.lock().published.archive_fault, fault.clone());
        if let Some(fault) = fault.filter(|_| before.is_none()) {
            warn!("backups: {fault}");
        }
    }

    /// Lists the whole archive, and publishes its last gap. That takes a request for each 4 GB of WAL, so it is done
    /// only after a promotion and after work in the repository. If it fails, the last result stays, and a tenth of the
    /// time at most is spent on further attempts.
    pub(super) async fn find_last_gap(&self) {
        let began = Instant::now();
        let found = async {
            let (backups, branch) = self.usable_backups().await?;
            self.note_abandoned(&branch);
            let (oldest, timeline) =
                backups.first().zip(branch.timeline).ok_or_else(|| refused("there is no backup"))?;
            Ok::<_, PgError>(self.missing_after(oldest, &RestoreTarget::End, timeline, SURVEY_LIMIT).await?.pop())
        };
        let found = found.await;
        let mut state = self.state.lock();
        state.checks.list_again_at = found.is_err().then(|| began + 10 * began.elapsed());
        match found {
            Ok(gap) => (state.published.last_gap, state.published.is_archive_listed) = (gap, true),
            Err(error) => debug!("the archive was not searched for gaps: {error}"),
        }
    }

    fn note_abandoned(&self, branch: &Branch) {
        let published = &mut self.state.lock().published;
        let abandoned = published.backups.iter().flatten().filter(|backup| !backup.is_on(branch));
        published.abandoned = abandoned.map(|backup| backup.name.clone()).collect();
    }

    async fn archive_fault(&self) -> Result<Option<String>, PgError> {
        let Some((last, Branch { timeline: Some(timeline), .. })) = self.last_usable().await? else { return Ok(None) };
        let missing = self.missing_after(&last, &RestoreTarget::End, timeline, LIST_LIMIT).await?;
        if !missing.is_empty() {
            return Ok(Some(format!(
                "the archive lacks WAL after the last backup ({}), so nothing later can be restored; check \
                 archive_command, then run `pgherdctl backup create`",
                span(&missing)
            )));
        }
        // A promotion takes the first number that the archive does not have.
        let next = Timeline(timeline.0 + 1);
        Ok(backup_engine::has_timeline(self.server.installation(), next).await?.then(|| {
            format!(
                "the archive has timeline {next}, and the leader has {timeline}: another cluster may write to these \
                 backups; stop it, then run `pgherdctl switchover` and `pgherdctl backup create`"
            )
        }))
    }

    async fn archive_gap(&self, stop: &CancellationToken) -> Result<ArchiveGap, PgError> {
        let Some((last, branch)) = self.last_usable().await? else { return Ok(ArchiveGap::default()) };
        backup_engine::complete_archive(self.server.installation(), last.end_lsn, &branch, stop).await
    }

    /// The last backup from which this server's present can be restored, and the server's timelines.
    async fn last_usable(&self) -> Result<Option<(Backup, Branch)>, PgError> {
        let (mut backups, branch) = self.usable_backups().await?;
        Ok(backups.pop().map(|last| (last, branch)))
    }

    /// All such backups, oldest first.
    async fn usable_backups(&self) -> Result<(Vec<Backup>, Branch), PgError> {
        let timeline = self.shared.read(|state| state.instance.monitor.as_ref().and_then(|monitor| monitor.timeline));
        let timeline = timeline.ok_or_else(|| refused("the server does not answer"))?;
        let (lines, _) = self.server.timeline_history(timeline).await?;
        let branch = Branch { timeline: Some(timeline), lines };
        let backups = self.state.lock().published.backups.clone();
        let backups = backups.ok_or_else(|| refused("the repository could not be read yet"))?;
        // Old versions of pgBackRest do not report the position of a backup.
        let is_usable = |backup: &&Backup| backup.is_intact() && backup.end_lsn > Lsn::ZERO && backup.is_on(&branch);
        Ok((backups.iter().filter(is_usable).cloned().collect(), branch))
    }

    /// The WAL segments that the archive lacks for this restore. An error says why that is not known.
    pub(super) async fn missing_wal(&self, order: &RestoreOrder, plan: &RestorePlan) -> Result<Vec<String>, PgError> {
        let backups = self.state.lock().published.backups.clone().unwrap_or_default();
        let backup = backups.iter().find(|backup| backup.name == plan.backup);
        let backup = backup.ok_or_else(|| refused("the backup has just been deleted"))?;
        let target = match &order.target {
            RestoreTarget::Name(name) => {
                let point = restore_points(&backups).find(|point| point.name == *name);
                point.map_or_else(|| order.target.clone(), |point| RestoreTarget::Lsn(point.lsn))
            }
            // It is not known where an abandoned timeline ends: only the WAL of the backup is certainly needed.
            RestoreTarget::End if order.timeline.is_some() => RestoreTarget::Immediate,
            target => target.clone(),
        };
        self.missing_after(backup, &target, plan.timeline, LIST_LIMIT).await
    }

    async fn missing_after(
        &self,
        backup: &Backup,
        target: &RestoreTarget,
        timeline: Timeline,
        limit: Duration,
    ) -> Result<Vec<String>, PgError> {
        if self.state.lock().checks.is_wal_lost.is_none() {
            return Err(refused("this leader has not completed the archive yet; try again"));
        }
        let present = self.shared.read(|state| state.instance.monitor.as_ref().map(|monitor| monitor.flush_lsn));
        let present = present.ok_or_else(|| refused("the server does not answer"))?;
        let lines = self.history(timeline).await?;
        let timelines = lines.iter().map(|line| (line.timeline, line.switch));
        let timelines: Vec<_> = timelines.chain([(timeline, present)]).collect();
        let (installation, cancel) = (self.server.installation(), CancellationToken::new());
        let listed = backup_engine::missing_wal(installation, backup, target, &timelines, &cancel);
        let late = |_| Err(PgError::Timeout(limit, "the repository did not list the archive".to_owned()));
        tokio::time::timeout(limit, listed).await.unwrap_or_else(late)
    }
}

/// The first and the last of these names.
fn span(files: &[String]) -> String {
    match files {
        [first, .., last] => format!("{first} to {last}"),
        _ => files.concat(),
    }
}
