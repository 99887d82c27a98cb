//! The key `runs`: the long operations that are open, and how the last ones have ended. It is apart from the key
//! `operations`, because agents of earlier versions drop the fields that they do not know there. Patroni ignores it.
//!
//! Only the owner of a run writes its record: before each phase, at the end, and every [`RENEWAL`]. Others may ask it
//! to cancel, and end a run whose owner is silent. Markers and the key `initialize` decide which data are valid, never
//! this record.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::order::{Claim, Order, OrderTerms};
use super::step::RunStep;
use super::{MAX_STEPS, MAX_TEXT, Operation, OperationOutcome, OperationResult, cut};
use crate::access::Requester;
use crate::copying::CopyProgress;
use crate::names::MemberName;

/// How often the owner of an open run writes its record.
pub const RENEWAL: Duration = Duration::from_secs(3);

/// An owner that has not written for this time has lost its claims.
pub const SILENCE: Duration = Duration::from_secs(12);

/// The cause of an outcome if an operator has cancelled the run.
pub const CANCELLED: &str = "cancelled";

/// How many ended runs are kept: of operators, and of the agents' schedules.
const KEPT: [usize; 2] = [10, 2];

/// Maximum size of a recorded order in bytes. The outcome of a larger one is unknown if its owner dies.
const MAX_ORDER_BYTES: usize = 4 * 1024;

/// Maximum length of the texts of a recorded outcome, in characters. The owner's REST API has them in full.
const MAX_OUTCOME: usize = 400;

/// The record of a long operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// The same as in the key `operations`.
    pub id: String,
    /// The IDs of equal orders that came while it waited for its turn.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub also_serves: Vec<String>,
    /// When it was accepted, in milliseconds since the epoch. No two runs of an agent have the same time.
    pub at_ms: i64,
    /// Such as `backup create`.
    pub command: String,
    /// See [`OrderTerms::actor`].
    pub actor: Option<String>,
    /// See [`OrderTerms::requester`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requester: Option<Requester>,
    /// See [`OrderTerms::reason`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The member whose agent carries it out; `None`: the `pgherdctl` that has begun it.
    pub owner: Option<MemberName>,
    /// An [`Order`], perhaps of a later version.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub order: Value,
    /// What the agent found when it accepted the order.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub plan: Value,
    /// Empty when it has ended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub claims: Vec<Claim>,
    /// The time of the last write, by the owner's clock. A change proves that the owner lives; its age proves nothing.
    pub renewed_ms: i64,
    /// The phase and the notes of the procedure; null: none has begun.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub position: Value,
    /// What it does now, or what it waits for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub activity: String,
    /// Oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RunStep>,
    /// How often another process has gone on with it.
    pub resumptions: u32,
    /// It waits for the request to continue, see [`OrderTerms::hold`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_go: bool,
    /// It is past the point up to which it can be cancelled.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_irreversible: bool,
    /// An operator wants it to end.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cancel: bool,
    /// `None`: it is open.
    pub outcome: Option<RunOutcome>,
    /// The fields of later versions, which every writer keeps.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// How a run has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOutcome {
    /// Decides the exit code.
    pub result: RunResult,
    /// The state that was observed.
    pub message: String,
    /// What has led to it, unless the run is done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// What the operator can do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// The result of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunResult {
    /// The promised state was observed.
    Done,
    /// It was not reached.
    Failed,
    /// It was not reached, because the run was cancelled.
    Cancelled,
    /// The cluster is changed, and something remains to be done.
    Partly,
    /// The state could not be observed.
    #[serde(other)]
    Unknown,
}

impl RunOutcome {
    /// An outcome without cause and advice.
    pub fn new(result: RunResult, message: impl Into<String>) -> Self {
        Self { result, message: message.into(), cause: None, next: None }
    }

    /// The message with its cause.
    pub fn text(&self) -> String {
        self.cause.as_ref().map_or_else(|| self.message.clone(), |cause| format!("{}: {cause}", self.message))
    }

    /// Whether the cause only repeats the result.
    pub fn is_plain_cancellation(&self) -> bool {
        self.result == RunResult::Cancelled && self.cause.as_deref() == Some(CANCELLED)
    }

    /// Why the run is not done; `None`: it is.
    pub fn problem(&self) -> Option<String> {
        (self.result != RunResult::Done).then(|| self.cause.as_ref().unwrap_or(&self.message).clone())
    }

    /// The outcome for the key `operations`, which has none for an unknown state.
    pub fn recorded(&self, at_ms: i64) -> Option<OperationOutcome> {
        let result = match self.result {
            RunResult::Done => OperationResult::Done,
            RunResult::Failed | RunResult::Partly => OperationResult::Failed,
            RunResult::Cancelled => OperationResult::Cancelled,
            RunResult::Unknown => return None,
        };
        Some(OperationOutcome { at_ms, result, message: Some(self.text()) })
    }
}

/// A run as its agent knows it: `GET /operations/ID`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunState {
    /// The record, with all steps and whole texts.
    pub run: Run,
    /// The copy that it is making.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copying: Option<CopyProgress>,
    /// What the procedure has found, such as the recovered tables. It is too large for the DCS, so it ends with the
    /// agent.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub report: Value,
}

impl Run {
    /// The record of an order that is just accepted.
    pub fn new(id: String, order: &Order, terms: &OrderTerms, at_ms: i64) -> Self {
        let facts = order.facts();
        Self {
            id,
            at_ms,
            command: facts.command.to_owned(),
            actor: terms.actor.clone(),
            requester: terms.requester.clone(),
            reason: terms.reason.clone(),
            order: serde_json::json!(order),
            claims: facts.claims.to_vec(),
            renewed_ms: at_ms,
            ..Self::default()
        }
    }

    /// `None`: the order is not recorded, or this version does not know it.
    pub fn order(&self) -> Option<Order> {
        Order::deserialize(&self.order).ok()
    }

    /// Whether this is the run of the operation with this ID.
    pub fn serves(&self, id: &str) -> bool {
        self.id == id || self.also_serves.iter().any(|other| other == id)
    }

    /// Whether it has one of these claims.
    pub fn holds(&self, claims: &[Claim]) -> bool {
        self.outcome.is_none() && self.claims.iter().any(|claim| claims.contains(claim))
    }

    /// Whether its owner seems to be silent, if both clocks agree. That ends no claim; see `operations::claims`.
    pub fn seems_silent(&self, now_ms: i64) -> bool {
        u128::try_from(now_ms.saturating_sub(self.renewed_ms)).is_ok_and(|age| age > SILENCE.as_millis())
    }

    /// For messages: `operation 306375 (restore by ann from 10.0.0.5)`.
    pub fn title(&self) -> String {
        let by = Requester::describe(self.requester.as_ref(), self.actor.as_deref());
        format!("operation {} ({} by {})", self.id, self.command, by.as_deref().unwrap_or("schedule"))
    }

    /// What an operator can do whose command conflicts with this run.
    pub fn advice(&self, cluster: &str) -> String {
        let id = &self.id;
        format!("follow it: pgherdctl op attach {id} {cluster}; or end it: pgherdctl op cancel {id} {cluster}")
    }

    /// Ends the run, and with it its claims.
    pub fn end(&mut self, outcome: RunOutcome) {
        self.outcome = Some(outcome);
        self.claims.clear();
        self.activity.clear();
        self.awaits_go = false;
        self.is_irreversible = false;
    }

    /// The outcome if the `pgherdctl` that carries it out has ended before it.
    pub fn abandoned(&self) -> RunOutcome {
        let last = if self.activity.is_empty() { String::new() } else { format!(" (last: {})", self.activity) };
        let outcome = RunOutcome::new(RunResult::Unknown, format!("its command has ended before it{last}"));
        RunOutcome { next: Some("repeat the command to complete it".to_owned()), ..outcome }
    }

    /// The entry for `op list`, if the key `operations` has none.
    pub fn as_operation(&self) -> Operation {
        let Self { id, at_ms, command, actor, requester, reason, owner, .. } = self.clone();
        Operation { id, at_ms, command, actor, requester, reason, leader: owner, ..Operation::default() }
    }

    fn limit(&mut self) {
        if self.outcome.is_some() || self.order.to_string().len() > MAX_ORDER_BYTES {
            self.order = Value::Null;
        }
        if let Some(RunOutcome { message, cause, next, .. }) = &mut self.outcome {
            [Some(message), cause.as_mut(), next.as_mut()].into_iter().flatten().for_each(|it| cut(it, MAX_OUTCOME));
            self.plan = Value::Null;
            self.position = Value::Null;
        }
        self.steps.truncate(MAX_STEPS);
        let texts = [self.actor.as_mut(), self.reason.as_mut(), Some(&mut self.activity)].into_iter().flatten();
        texts.chain(self.steps.iter_mut().map(|step| &mut step.text)).for_each(|text| cut(text, MAX_TEXT));
    }
}

/// The content of the key, oldest run first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Runs(Vec<Run>);

impl Runs {
    /// Parses the value of the key. Entries that cannot be parsed are left out.
    pub fn read(value: &[u8]) -> Self {
        let Ok(Value::Array(entries)) = serde_json::from_slice(value) else { return Self::default() };
        let runs = entries.into_iter().filter_map(|entry| serde_json::from_value::<Run>(entry).ok());
        Self(runs.filter(|run| !run.id.is_empty()).collect())
    }

    /// The value of the key.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::json!(self.0).to_string().into_bytes()
    }

    /// All runs, oldest first.
    pub fn iter(&self) -> std::slice::Iter<'_, Run> {
        self.0.iter()
    }

    /// The run of the operation with this ID.
    pub fn get(&self, id: &str) -> Option<&Run> {
        self.0.iter().find(|run| run.serves(id))
    }

    /// Changes a run if it is open. Returns whether it is.
    pub fn change(&mut self, id: &str, change: impl FnOnce(&mut Run)) -> bool {
        let Some(mut run) = self.get(id).filter(|run| run.outcome.is_none()).cloned() else { return false };
        change(&mut run);
        self.put(run);
        true
    }

    /// Adds a run, or replaces the one with its ID. The oldest of the other ended ones are removed.
    pub fn put(&mut self, mut run: Run) {
        run.limit();
        let kind = |run: &Run| usize::from(run.actor.is_none());
        let is_rival = |other: &Run| other.outcome.is_some() && other.id != run.id && kind(other) == kind(&run);
        let mut excess = (self.0.iter().filter(|other| is_rival(other)).count() + 1).saturating_sub(KEPT[kind(&run)]);
        self.0.retain(|other| {
            let is_removed = excess > 0 && is_rival(other);
            excess -= usize::from(is_removed);
            !is_removed
        });
        match self.0.iter_mut().find(|known| known.id == run.id) {
            Some(known) => *known = run,
            None => self.0.push(run),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ended(id: String, actor: Option<&str>) -> Run {
        let terms = OrderTerms { actor: actor.map(str::to_owned), ..OrderTerms::default() };
        let mut run = Run::new(id, &Order::Verify, &terms, 0);
        run.end(RunOutcome::new(RunResult::Failed, "é".repeat(10_000)));
        run
    }

    #[test]
    fn scheduled_runs_displace_neither_those_of_operators_nor_open_ones() {
        let mut runs = Runs::default();
        runs.put(Run::new("open".to_owned(), &Order::Roll, &OrderTerms::default(), 0));
        (0..30).for_each(|number| runs.put(ended(format!("by-{number}"), Some("ann"))));
        (0..30).for_each(|number| runs.put(ended(format!("due-{number}"), None)));
        assert_eq!(runs.iter().count(), 1 + KEPT[0] + KEPT[1]);
        assert!(["open", "by-20", "due-29"].iter().all(|id| runs.get(id).is_some()));
        assert!(runs.to_bytes().len() < 16 * 1024);
        assert_eq!(Runs::read(&runs.to_bytes()), runs);
    }

    #[test]
    fn the_record_of_a_later_version_is_kept_and_its_claims_count() {
        let later = json!({"id": "x", "order": {"do": "new"}, "claims": ["members", "sites"], "more": [1]});
        let mut runs = Runs::read(json!([7, {}, later]).to_string().as_bytes());
        assert!(runs.change("x", |run| run.cancel = true));
        let written: Value = serde_json::from_slice(&runs.to_bytes()).unwrap();
        assert_eq!(written.as_array().unwrap().len(), 1);
        assert!(["order", "claims", "more"].iter().all(|key| written[0][key] == later[key]), "{written}");
        assert!(runs.get("x").is_some_and(|run| run.holds(&[Claim::Members]) && run.order().is_none()));
    }
}
