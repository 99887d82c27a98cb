//! What a long operation has to provide.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::record::RunRecord;
use pgherd_cluster::operations::running::{RunOutcome, RunResult};

/// The phases of a long operation, and the state that it promises.
#[expect(async_fn_in_trait, reason = "the futures of the agent's procedures are `Send`, those of `pgherdctl` are not")]
pub trait Procedure {
    /// Recorded before it begins. Agents of other versions read it, so a variant keeps its name.
    type Phase: Clone + Serialize + DeserializeOwned;
    /// What the phases leave for later ones and for the postcondition, also in another process. Small, and no secrets.
    type Notes: Default + Serialize + DeserializeOwned;
    /// The part of the cluster's state on which the decisions depend.
    type Seen;
    /// Why a phase has failed.
    type Error: std::fmt::Display;

    /// Looks at the cluster. After an error, the outcome is unknown.
    async fn observe(&mut self, at: &Position<Self>) -> Result<Self::Seen, Self::Error>;

    /// Pure. Not called after a phase that has failed or was cancelled.
    fn next(&self, at: &Position<Self>, seen: &Self::Seen) -> Next<Self::Phase>;

    /// Pure.
    fn describe(&self, phase: &Self::Phase) -> PhaseFacts;

    /// Does the work of a phase. It ends soon after [`RunRecord::cancellation`]. If [`Self::next`] chooses it again
    /// after a crash, any part of it may have been done.
    async fn perform(
        &mut self,
        phase: &Self::Phase,
        notes: &mut Self::Notes,
        record: &RunRecord,
    ) -> Result<(), Self::Error>;

    /// Pure. Whether the cluster has the promised state, with a sentence that says so. It is asked at every end: also
    /// after a failure, and by the next leader if this agent has died.
    fn postcondition(&self, at: &Position<Self>, seen: &Self::Seen) -> Result<String, Shortfall>;

    /// Removes what the phases have left on this host, before the outcome is published.
    async fn clean_up(&mut self, _result: RunResult) {}
}

/// How far a procedure has come.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Position<P: Procedure + ?Sized> {
    /// The phase that began last; `None`: the first one is still to come.
    pub last: Option<(P::Phase, PhaseEnd)>,
    /// As the last phase that has ended has left them.
    pub notes: P::Notes,
    /// Another phase may follow. Otherwise only the postcondition is asked.
    #[serde(skip)]
    pub is_under_way: bool,
}

/// How a phase has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PhaseEnd {
    /// Its process has died: none, some or all of it is done.
    Open,
    /// All of it is done.
    Complete,
    /// It has failed, or was cancelled.
    Failed,
}

/// What the runner does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next<Phase> {
    /// Record this phase, and perform it.
    Do(Phase),
    /// Look again. When its patience is over, the run ends with this shortfall.
    Wait(Shortfall),
    /// No phase is left: the postcondition decides.
    Conclude,
}

/// How the runner treats a phase.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PhaseFacts {
    /// For `op show`: `replacing the data`.
    pub activity: String,
    /// Neither an operator nor the loss of the leadership ends the run from its beginning to that of the next phase.
    pub is_irreversible: bool,
    /// If the order says `hold`, it begins only after the request to continue.
    pub awaits_go: bool,
    /// From its beginning, other operations may change the members and their passwords. After it, the run only looks,
    /// and has no claims.
    pub frees_members: bool,
}

impl PhaseFacts {
    /// An ordinary phase.
    pub fn of(activity: impl Into<String>) -> Self {
        Self { activity: activity.into(), ..Self::default() }
    }
}

/// A state other than the wanted one. Its result is never `Done`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    pub(super) outcome: RunOutcome,
    pub(super) patience: Duration,
    pub(super) is_progress: bool,
}

impl Shortfall {
    fn new(result: RunResult, message: impl Into<String>) -> Self {
        Self { outcome: RunOutcome::new(result, message), patience: Duration::ZERO, is_progress: false }
    }

    /// The promised state is not reached.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(RunResult::Failed, message)
    }

    /// The cluster is changed, and something remains to be done.
    pub fn partly(message: impl Into<String>) -> Self {
        Self::new(RunResult::Partly, message)
    }

    /// The state cannot be observed.
    pub fn unknown(message: impl Into<String>) -> Self {
        Self::new(RunResult::Unknown, message)
    }

    /// Adds the cause. The error of a phase takes its place.
    #[must_use]
    pub fn because(mut self, cause: impl Into<Option<String>>) -> Self {
        self.outcome.cause = cause.into();
        self
    }

    /// Adds what the operator can do.
    #[must_use]
    pub fn next(mut self, advice: impl Into<String>) -> Self {
        self.outcome.next = Some(advice.into());
        self
    }

    /// Lets the runner look again for this time, counted from when it first saw this message.
    #[must_use]
    pub fn after(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// While work gets further that may take any time, the patience counts from now.
    #[must_use]
    pub fn with_progress(self, is_progress: bool) -> Self {
        Self { is_progress, ..self }
    }
}
