//! `upgrade`: changes the cluster's major version of PostgreSQL.
//!
//! Phases: prepare empty data of the new version; replace the data, with `pg_upgrade` in between; see a commit
//! acknowledged; update extensions, indexes and statistics. The replacement is that of a restore, so no other member
//! can lead with the old data. The key `initialize` then names the new data, and the setting `upgrade` tells the other
//! members that these have replaced their own. After a crash, the last two phases are repeated. Elsewhere:
//! `agent/upgrades.rs`, `postgres/staging/major_upgrade.rs`, `ctl/commands/upgrade.rs`.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::host::{LEADER_LIMIT, OperationHost, OwnMember, PUBLISH_LIMIT, discard_copy};
use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::backup::BackupState;
use pgherd_cluster::furthest_copies::FurthestCopies;
use pgherd_cluster::operations::running::RunResult;
use pgherd_cluster::upgrade::{UpgradeOrder, UpgradeReport};
use pgherd_cluster::{ClusterView, MemberName, SystemId};
use pgherd_config::Dynamic;

/// How long the loop may take to lead with the new data, after it has started PostgreSQL on them.
const START_LIMIT: Duration = Duration::from_secs(30);

/// How much longer than `ttl` a replica that copies no data may take to stream, and the first backup to begin.
const FOLLOW_MARGIN: Duration = Duration::from_secs(60);

pub(super) struct MajorUpgrade<'a> {
    host: &'a dyn OperationHost,
    order: &'a UpgradeOrder,
    report: UpgradeReport,
    furthest: FurthestCopies,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum UpgradePhase {
    Prepare,
    Replace,
    Commit,
    Complete,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct UpgradeNotes {
    /// The system identifier of the new data.
    to_id: Option<SystemId>,
    /// The members that have to follow.
    members: Vec<MemberName>,
    /// When the upgrade was prepared, in seconds since the epoch.
    prepared: i64,
    /// The last phase has left something to the operator.
    has_remainder: bool,
    /// The agent that has prepared the new data still runs. The next one deletes them.
    #[serde(skip)]
    has_copy: bool,
}

#[derive(Default)]
pub(super) struct SeenUpgrade {
    own: OwnMember,
    /// The rest is only read when no phase is left.
    view: Option<Arc<ClusterView>>,
    /// The members that neither lead nor stream with the new version.
    behind: Vec<MemberName>,
    is_copying: bool,
    backups: Option<BackupState>,
}

impl<'a> MajorUpgrade<'a> {
    pub(super) fn new(host: &'a dyn OperationHost, order: &'a UpgradeOrder) -> Self {
        Self { host, order, report: UpgradeReport::default(), furthest: FurthestCopies::default() }
    }

    async fn observe_members(&mut self, view: &ClusterView, names: &[MemberName], seen: &mut SeenUpgrade) {
        for name in names {
            let member = view.member(name);
            if let Some(member) = member
                && self.host.upgrades().working_version(member).await == Some(self.order.to)
            {
                continue;
            }
            seen.behind.push(name.clone());
            seen.is_copying |= member.is_some_and(|member| self.furthest.advances(member));
        }
    }

    /// What is missing in a cluster that accepts writes with the new version.
    fn remainder(&self, at: &Position<Self>, seen: &SeenUpgrade, settings: &Dynamic) -> Option<Shortfall> {
        let cluster = &seen.own.scope;
        let behind =
            |name| (format!("{name} does not stream with the new version"), format!("explain {cluster} {name}"));
        let mut missing: Vec<(String, String)> = seen.behind.iter().map(behind).collect();
        let mut may_come = !missing.is_empty();
        let mut is_progress = seen.is_copying;
        if let Some(state) = seen.backups.as_ref().filter(|state| !has_new_backup(state, &at.notes)) {
            is_progress |= state.running.is_some();
            may_come |= state.running.is_some() || state.last_failure <= Some(at.notes.prepared);
            let why = state.problem.as_ref().or(state.failed.as_ref().map(|failed| &failed.why));
            let why = why.map(|why| format!(" ({why})")).unwrap_or_default();
            let next = format!("backup create {cluster} --type full");
            missing.push((format!("there is no backup of the new version{why}"), next));
        }
        // Every leader goes on with the work that the setting names.
        let is_left = !matches!(at.last, Some((UpgradePhase::Complete, PhaseEnd::Complete)))
            && settings.upgrade.as_ref().is_some_and(|upgrade| upgrade.later.is_some());
        if is_left || at.notes.has_remainder {
            may_come |= is_left;
            // `doctor` knows only the work that the leader repeats.
            let is_repeated = settings.upgrade.as_ref().is_some_and(|upgrade| upgrade.later.is_some());
            let next = if is_repeated { format!("doctor {cluster}") } else { format!("psql {cluster}") };
            missing.push(("the work after the upgrade is not complete".to_owned(), next));
        }
        let (what, next): (Vec<String>, Vec<String>) = missing.into_iter().unzip();
        let message = format!("cluster {cluster} has PostgreSQL {}, but {}", self.order.to, what.join("; "));
        let shortfall = Shortfall::partly(message).next(format!("pgherdctl {}", next.join("; pgherdctl ")));
        let patience = if may_come { settings.ttl + FOLLOW_MARGIN } else { Duration::ZERO };
        (!what.is_empty()).then(|| shortfall.after(patience).with_progress(is_progress))
    }
}

/// Earlier backups cannot be restored with the new version. Not every engine reports the system identifier.
fn has_new_backup(state: &BackupState, notes: &UpgradeNotes) -> bool {
    state.backups.iter().flatten().any(|backup| backup.ended > notes.prepared && backup.is_of(notes.to_id.as_ref()))
}

/// The state of a cluster that accepts no writes after the replacement has begun.
fn without_writes(own: &OwnMember, notes: &UpgradeNotes) -> Shortfall {
    let OwnMember { name, scope, .. } = own;
    if !own.is_replacing && own.system_id != notes.to_id {
        return Shortfall::unknown("the outcome of the upgrade is unknown").next(own.explain());
    }
    let shortfall = Shortfall::partly(format!("{name} has the new version, and the cluster accepts no writes"));
    shortfall.because(own.trouble.clone()).next(format!(
        "correct the cause on {name}, which then completes the upgrade; for the old version: pgherdctl upgrade {scope} \
         --back"
    ))
}

impl Procedure for MajorUpgrade<'_> {
    type Phase = UpgradePhase;
    type Notes = UpgradeNotes;
    type Seen = SeenUpgrade;
    type Error = String;

    async fn observe(&mut self, at: &Position<Self>) -> Result<SeenUpgrade, String> {
        let mut seen = SeenUpgrade { own: self.host.member(), ..SeenUpgrade::default() };
        // Clients wait for the next phase.
        if at.is_under_way && !matches!(self.next(at, &seen), Next::Conclude) {
            return Ok(seen);
        }
        seen.view = self.host.cluster().await;
        let Some(view) = seen.view.clone().filter(|view| view.system_id() == at.notes.to_id) else { return Ok(seen) };
        self.observe_members(&view, &at.notes.members, &mut seen).await;
        seen.backups = self.host.backups().state();
        if seen.own.is_deposed && seen.backups.as_ref().is_some_and(|state| !has_new_backup(state, &at.notes)) {
            self.host.backups().read_again().await;
        }
        Ok(seen)
    }

    fn next(&self, at: &Position<Self>, SeenUpgrade { own, .. }: &SeenUpgrade) -> Next<UpgradePhase> {
        let phase = match at.last {
            None => return Next::Do(UpgradePhase::Prepare),
            Some((UpgradePhase::Prepare, _)) if at.notes.has_copy => return Next::Do(UpgradePhase::Replace),
            Some((UpgradePhase::Prepare, _) | (UpgradePhase::Complete, PhaseEnd::Complete) | (_, PhaseEnd::Failed)) => {
                return Next::Conclude;
            }
            Some((UpgradePhase::Replace, _) | (UpgradePhase::Commit, PhaseEnd::Open)) => UpgradePhase::Commit,
            Some((UpgradePhase::Commit | UpgradePhase::Complete, _)) => UpgradePhase::Complete,
        };
        // After a crash, the last phase reads the upgrade from the DCS.
        if own.is_primary && own.system_id == at.notes.to_id && (at.notes.has_copy || !own.is_replacing) {
            return Next::Do(phase);
        }
        if own.is_deposed || (own.is_primary && !own.is_replacing && !at.notes.has_copy) {
            return Next::Conclude;
        }
        Next::Wait(without_writes(own, &at.notes).after(if at.notes.has_copy { START_LIMIT } else { LEADER_LIMIT }))
    }

    fn describe(&self, phase: &UpgradePhase) -> PhaseFacts {
        let irreversible = |activity| PhaseFacts { is_irreversible: true, ..PhaseFacts::of(activity) };
        match phase {
            UpgradePhase::Prepare => PhaseFacts::of(format!("preparing the data of PostgreSQL {}", self.order.to)),
            UpgradePhase::Replace => {
                let activity = "pg_upgrade is filling the new data; if it fails, the server starts with the old ones";
                PhaseFacts { awaits_go: true, ..irreversible(activity) }
            }
            UpgradePhase::Commit => irreversible("waiting for the first commit of the new version"),
            UpgradePhase::Complete => {
                PhaseFacts { frees_members: true, ..PhaseFacts::of("updating extensions, indexes and statistics") }
            }
        }
    }

    async fn perform(
        &mut self,
        phase: &UpgradePhase,
        notes: &mut UpgradeNotes,
        record: &RunRecord,
    ) -> Result<(), String> {
        let upgrades = self.host.upgrades();
        // An upper limit of the time without writes, if another agent has stopped the old server.
        let since_preparation =
            |notes: &UpgradeNotes| record.now().abs_diff(notes.prepared).saturating_add(1).saturating_mul(1000);
        match phase {
            UpgradePhase::Prepare => {
                notes.to_id = Some(upgrades.prepare(self.order, record).await?);
                let view = self.host.cluster().await.ok_or("the DCS does not answer")?;
                notes.members = view.members.iter().map(|member| member.name.clone()).collect();
                notes.prepared = record.now();
                notes.has_copy = true;
                record.step("everything is prepared");
                return Ok(());
            }
            UpgradePhase::Replace => upgrades.replace_data(self.order).await?,
            UpgradePhase::Commit => {
                self.report.pause_ms = upgrades.commit(record).await?.or_else(|| Some(since_preparation(notes)));
                record.step(format!("this member accepts writes with PostgreSQL {}", self.order.to));
            }
            UpgradePhase::Complete => {
                self.report.pause_ms.get_or_insert_with(|| since_preparation(notes));
                record.report(&self.report);
                let remaining = self.report.remaining.insert(upgrades.complete(record).await?);
                notes.has_remainder = !remaining.is_empty();
                remaining.iter().for_each(|obstacle| record.step(format!("not done: {obstacle}")));
                if remaining.is_empty() {
                    record.step("extensions, indexes and statistics are complete");
                }
            }
        }
        self.report.is_replaced = true;
        record.report(&self.report);
        Ok(())
    }

    fn postcondition(&self, at: &Position<Self>, seen: &SeenUpgrade) -> Result<String, Shortfall> {
        let own = &seen.own;
        let unchanged = own.failure("the upgrade has failed; the cluster has the old version");
        match at.last {
            None | Some((UpgradePhase::Prepare, _)) => return Err(unchanged),
            Some((UpgradePhase::Replace, PhaseEnd::Failed)) if !own.is_replacing => return Err(unchanged),
            Some((UpgradePhase::Commit, PhaseEnd::Failed)) if !own.is_deposed => {
                return Err(without_writes(own, &at.notes));
            }
            Some(_) => {}
        }
        let Some(view) = &seen.view else {
            let unknown = Shortfall::unknown("the outcome of the upgrade is unknown").next(own.explain());
            return Err(unknown.because("the DCS does not answer".to_owned()).after(LEADER_LIMIT));
        };
        if !own.sees_writes(view) {
            return Err(without_writes(own, &at.notes).after(LEADER_LIMIT));
        }
        if view.system_id() != at.notes.to_id {
            return Err(unchanged.after(PUBLISH_LIMIT));
        }
        let settings = view.config_document().map(|document| Dynamic::from_document(document).0).unwrap_or_default();
        match self.remainder(at, seen, &settings) {
            Some(shortfall) => Err(shortfall),
            None => Ok(format!("all members of cluster {} have PostgreSQL {}", own.scope, self.order.to)),
        }
    }

    async fn clean_up(&mut self, result: RunResult) {
        if matches!(result, RunResult::Failed | RunResult::Cancelled) && !self.report.is_replaced {
            discard_copy(self.host).await;
            self.host.upgrades().withdraw().await;
        }
    }
}
