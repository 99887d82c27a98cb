//! Orders for an agent that has no route `/operations`. Its documents are shown as a run.

use serde_json::json;

use crate::change::member_request::{MemberRequest, fields};
use crate::gather::{backups, operations};
use pgherd_api::Client;
use pgherd_cluster::backup::{BackupRequestId, BackupState, BackupWork, EndedWork, RestorePhase};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::operations::running::{Run, RunOutcome, RunResult, RunState};
use pgherd_cluster::restore::RestoreReport;
use pgherd_cluster::upgrade::{AcceptedUpgrade, UpgradeOrder, UpgradeOutcome, UpgradeReport, UpgradeState};
use pgherd_cluster::{ClusterView, MemberName};

/// What identifies a request at such an agent.
pub(super) enum EarlierRequest {
    Backup(BackupWork, BackupRequestId),
    Upgrade(UpgradeOrder, AcceptedUpgrade),
}

pub(super) fn request(order: &Order, hold: bool) -> MemberRequest {
    if let Order::Upgrade(order) = order {
        return MemberRequest::Upgrade(fields(order));
    }
    MemberRequest::Backup(
        fields(order).into_iter().chain(fields(&OrderTerms { hold, ..OrderTerms::default() })).collect(),
    )
}

impl EarlierRequest {
    /// Reads the `answer` to [`request`].
    pub(super) fn accepted(
        order: &Order,
        terms: &OrderTerms,
        leader: &MemberName,
        answer: &str,
    ) -> Option<(Run, Self)> {
        let request = if let Order::Upgrade(order) = order {
            Self::Upgrade(order.clone(), serde_json::from_str(answer).ok()?)
        } else {
            Self::Backup(order.facts().work?, serde_json::from_str(answer).ok()?)
        };
        let plan = serde_json::from_str(answer).ok()?;
        Some((Run { owner: Some(leader.clone()), plan, ..Run::new(terms.id.clone()?, order, terms, 0) }, request))
    }

    /// Whether it waits for [`Self::go`] without being told to.
    pub(super) fn always_holds(&self) -> bool {
        matches!(self, Self::Upgrade(order, _) if !order.rehearse)
    }

    pub(super) fn go(&self) -> MemberRequest {
        match self {
            Self::Backup(..) => MemberRequest::Backup(fields(&json!({"do": "go"}))),
            Self::Upgrade(order, _) => MemberRequest::Upgrade(fields(&UpgradeOrder { go: true, ..order.clone() })),
        }
    }

    /// Fails if the member does not answer, or does not know the request.
    pub(super) async fn refresh(
        &self,
        client: &Client,
        view: &ClusterView,
        state: &mut RunState,
    ) -> Result<(), String> {
        let owner = state.run.owner.clone().unwrap_or_default();
        match self {
            Self::Backup(work, id) => show_backups(&backups::state(client, view, &owner).await?, *work, *id, state)?,
            Self::Upgrade(_, accepted) => match operations::upgrade_state(client, view, &owner).await? {
                now if now.accepted == *accepted => show_upgrade(now, state),
                _ => return Err(format!("{owner} was restarted, or carries out another request")),
            },
        }
        Ok(())
    }
}

/// `left`: what a failure leaves, as the end of the message.
fn outcome(run: &Run, problem: Option<String>, left: &str) -> RunOutcome {
    let Run { command, owner, .. } = run;
    let Some(cause) = problem else { return RunOutcome::new(RunResult::Done, format!("`{command}` is complete")) };
    let next = owner.as_ref().map(|name| format!("correct the cause and try again; the log of {name} has the details"));
    RunOutcome { result: RunResult::Failed, message: format!("`{command}` has failed{left}"), cause: Some(cause), next }
}

fn show_backups(now: &BackupState, work: BackupWork, id: BackupRequestId, state: &mut RunState) -> Result<(), String> {
    let is_requested = |ended: &&EndedWork| match ended.request {
        Some(request) => request == id,
        // An agent that completes the restore of the previous agent does not know the request.
        None => work == BackupWork::Restore && ended.work == work && ended.at.cast_unsigned() >= id.accepted_ms / 1_000,
    };
    if let Some(ended) = now.ended.iter().chain(&now.earlier).find(is_requested) {
        let EndedWork { problem, way_back, kept, recovered, .. } = ended.clone();
        state.report = recovered.map_or_else(|| json!(RestoreReport { way_back, kept }), |tables| json!(tables));
        let left = match work {
            BackupWork::Restore | BackupWork::Drill => "; the cluster continues to run unchanged",
            BackupWork::Create(_) | BackupWork::Verify | BackupWork::Expire => "",
        };
        state.run.end(outcome(&state.run, problem, left));
        return Ok(());
    }
    let running = now.running.ok_or("the member has not started it")?;
    state.run.activity = running.phase.map_or(running.work.description(), RestorePhase::description).to_owned();
    state.run.awaits_go = running.phase == Some(RestorePhase::Ready);
    state.copying = running.copying;
    Ok(())
}

fn show_upgrade(now: UpgradeState, state: &mut RunState) {
    let UpgradeState { is_replaced, pause_ms, .. } = now;
    state.run.steps = now.steps;
    state.run.awaits_go = now.is_prepared;
    state.copying = now.copying;
    let remaining = (now.outcome == Some(UpgradeOutcome::Upgraded)).then_some(now.remaining);
    state.report = json!(UpgradeReport { is_replaced, pause_ms, remaining });
    let left = "; the cluster has the old version";
    let ended = match now.outcome {
        None => return,
        Some(UpgradeOutcome::Rehearsed(found)) => {
            state.report = json!(found);
            outcome(&state.run, None, left)
        }
        Some(UpgradeOutcome::Upgraded) => outcome(&state.run, None, left),
        Some(UpgradeOutcome::Failed(why)) if is_replaced => RunOutcome {
            result: RunResult::Partly,
            message: "the leader has the new version, and the cluster accepts no writes".to_owned(),
            cause: Some(why),
            next: Some("correct the cause there; `upgrade --back` leads to the old version".to_owned()),
        },
        Some(UpgradeOutcome::Failed(why)) => outcome(&state.run, Some(why), left),
    };
    state.run.end(ended);
}
