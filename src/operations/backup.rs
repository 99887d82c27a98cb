//! `backup create`, `backup verify` and `backup expire`.
//!
//! Phases: open the repository; work in it. After a crash, the same member repeats what is missing if it still leads.
//! Elsewhere: `ha/backup.rs` says when a backup is due, `agent/backups.rs` drives the engines in `postgres/backup`, and
//! `ctl/commands/backup.rs` is the command.

use serde::{Deserialize, Serialize};

use super::host::{OperationHost, OwnMember};
use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::backup::{Backup, BackupState, BackupWork};

pub(super) struct RepositoryWork<'a> {
    pub host: &'a dyn OperationHost,
    pub work: BackupWork,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RepositoryPhase {
    Open,
    Work,
}

/// Tells the earlier backups from a new one, whichever clock has dated them.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct EarlierBackups {
    /// In seconds since the epoch.
    since: i64,
    /// The names and ends of those that ended then or later.
    latest: Vec<(String, i64)>,
}

impl EarlierBackups {
    fn of(backups: &[Backup], now: i64) -> Self {
        let since = backups.iter().map(|backup| backup.ended).filter(|ended| *ended <= now).max().unwrap_or(i64::MIN);
        let latest = backups.iter().filter(|backup| backup.ended >= since);
        Self { since, latest: latest.map(|backup| (backup.name.clone(), backup.ended)).collect() }
    }

    fn lacks(&self, backup: &Backup) -> bool {
        backup.ended >= self.since && !self.latest.contains(&(backup.name.clone(), backup.ended))
    }
}

impl Procedure for RepositoryWork<'_> {
    type Phase = RepositoryPhase;
    type Notes = EarlierBackups;
    type Seen = (OwnMember, BackupState);
    type Error = String;

    async fn observe(&mut self, at: &Position<Self>) -> Result<Self::Seen, String> {
        let backups = self.host.backups();
        let own = self.host.member();
        let seen = (own, backups.state().unwrap_or_default());
        // After a crash, what this agent has read may be older than the end of the work.
        let may_be_done = matches!(at.last, Some((RepositoryPhase::Work, PhaseEnd::Open | PhaseEnd::Complete)));
        if may_be_done && (seen.0.is_primary || seen.0.is_deposed) && self.postcondition(at, &seen).is_err() {
            backups.read_again().await;
            return Ok((seen.0, backups.state().unwrap_or_default()));
        }
        Ok(seen)
    }

    fn next(&self, at: &Position<Self>, seen: &Self::Seen) -> Next<RepositoryPhase> {
        match at.last {
            None => seen.0.resume(RepositoryPhase::Open),
            Some((RepositoryPhase::Open, PhaseEnd::Complete)) => seen.0.resume(RepositoryPhase::Work),
            Some((_, PhaseEnd::Open)) if self.postcondition(at, seen).is_err() => seen.0.resume(RepositoryPhase::Open),
            Some(_) => Next::Conclude,
        }
    }

    fn describe(&self, phase: &RepositoryPhase) -> PhaseFacts {
        PhaseFacts::of(match phase {
            RepositoryPhase::Open => "opening the repository",
            RepositoryPhase::Work => self.work.description(),
        })
    }

    async fn perform(
        &mut self,
        phase: &RepositoryPhase,
        earlier: &mut EarlierBackups,
        record: &RunRecord,
    ) -> Result<(), String> {
        let backups = self.host.backups();
        match phase {
            RepositoryPhase::Open => {
                backups.open(record).await?;
                let known = backups.state().and_then(|state| state.backups).unwrap_or_default();
                *earlier = EarlierBackups::of(&known, record.now());
                Ok(())
            }
            RepositoryPhase::Work => backups.work(self.work, record).await,
        }
    }

    fn postcondition(&self, at: &Position<Self>, (own, state): &Self::Seen) -> Result<String, Shortfall> {
        let failure = || own.failure(format!("{} was not completed", self.work.description()));
        // An engine reports damage and its own failure in the same way.
        if matches!((self.work, at.last), (BackupWork::Verify, Some((RepositoryPhase::Work, PhaseEnd::Failed)))) {
            let next = format!("if files are damaged or missing: pgherdctl backup create {} --type full", own.scope);
            return Err(Shortfall::failed("the repository has not passed the verification").next(next));
        }
        let Some((RepositoryPhase::Work, end @ (PhaseEnd::Open | PhaseEnd::Complete))) = at.last else {
            return Err(failure());
        };
        let Some(backups) = state.backups.as_ref().filter(|_| state.problem.is_none()) else {
            let unknown = Shortfall::unknown(format!("the result of {} is not known", self.work.description()));
            return Err(unknown.because(state.problem.clone()).next(format!("pgherdctl backup list {}", own.scope)));
        };
        let is_complete = end == PhaseEnd::Complete;
        match self.work {
            BackupWork::Create(kind) => {
                // The next leader's own backup serves, too, if it is not a smaller one.
                let made = backups.iter().rfind(|it| at.notes.lacks(it) && (is_complete || it.kind >= kind));
                let unlisted = is_complete.then(|| "the repository does not list a new backup".to_owned());
                let made = made.ok_or_else(|| failure().because(unlisted))?;
                Ok(format!("backup {} ({}) is complete", made.name, made.kind.as_str()))
            }
            BackupWork::Verify if is_complete => match &state.archive_fault {
                Some(fault) => Err(own.failure("the repository is damaged").because(fault.clone())),
                None => Ok("no damage was found in the repository".to_owned()),
            },
            BackupWork::Expire if is_complete => Ok("backups and WAL that had expired are deleted".to_owned()),
            BackupWork::Verify | BackupWork::Expire | BackupWork::Restore | BackupWork::Drill => Err(failure()),
        }
    }
}
