//! Carries a procedure out: observe, choose a phase, record it, perform it, and again. However the phases end, the
//! outcome is what the postcondition says of the observed cluster.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::{RunOrigin, RunRecord};
use pgherd_cluster::operations::order::Claim;
use pgherd_cluster::operations::running::{RunOutcome, RunResult};

/// The shortest and the longest time between two looks. It grows with the wait, at first a part of an outage.
const LOOK_INTERVALS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(500)];

/// How often a phase checks that this member still leads.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a run waits for the request to continue.
const GO_LIMIT: Duration = Duration::from_secs(60);

/// How often the record of an irreversible phase is tried.
const WRITE_TRIES: usize = 3;

/// After that many crashes, no phase is repeated: it may be their cause.
const MAX_RESUMPTIONS: u32 = 2;

/// The same for an order whose phases are short, and which any member goes on with.
const MAX_PORTABLE_RESUMPTIONS: u32 = 20;

/// The end of a run.
pub struct RunEnd<E> {
    /// To be recorded with [`RunRecord::close`].
    pub outcome: RunOutcome,
    /// The error that is the outcome's cause.
    pub error: Option<E>,
}

/// Why no further phase is performed.
enum Halt<E> {
    /// None is left.
    Finished,
    Failed(E),
    Interrupted(String),
}

/// Runs a procedure from where its record stands. `leads`: whether its phases may go on.
pub async fn run<P: Procedure>(procedure: &mut P, record: &RunRecord, leads: impl Fn() -> bool) -> RunEnd<P::Error> {
    let stored = record.with_run(|run| run.position.clone());
    let at = match stored.is_null() {
        true => Ok(Position { last: None, notes: P::Notes::default(), is_under_way: true }),
        false => serde_json::from_value(stored),
    };
    let Ok(at) = at else {
        let why = "its agent has ended, and this version of pgherd cannot read how far it had come";
        return RunEnd { outcome: RunOutcome::new(RunResult::Unknown, why), error: None };
    };
    let mut runner = ProcedureRunner { procedure, record, at, has_performed: false };
    let end = runner.until_end(leads).await;
    // Otherwise the files on this host may be those of another run.
    if runner.has_performed {
        runner.procedure.clean_up(end.outcome.result).await;
    }
    end
}

struct ProcedureRunner<'a, P: Procedure> {
    procedure: &'a mut P,
    record: &'a RunRecord,
    at: Position<P>,
    /// A phase has begun in this process.
    has_performed: bool,
}

impl<P: Procedure> ProcedureRunner<'_, P> {
    async fn until_end(&mut self, leads: impl Fn() -> bool) -> RunEnd<P::Error> {
        let mut halt = (!self.may_go_on()).then_some(Halt::Finished);
        let mut patience = Patience::new();
        loop {
            if matches!(halt, None | Some(Halt::Finished)) {
                halt = self.record.interruption().map(Halt::Interrupted).or(halt);
            }
            self.at.is_under_way = halt.is_none();
            let seen = match self.procedure.observe(&self.at).await {
                Ok(seen) => seen,
                Err(error) => {
                    let unknown = Shortfall::unknown("the state of the cluster is not known");
                    let earlier = halt.filter(|halt| matches!(halt, Halt::Failed(_)));
                    return self.fall_short(unknown, earlier.or(Some(Halt::Failed(error))), true);
                }
            };
            let next = if halt.is_none() { self.procedure.next(&self.at, &seen) } else { Next::Conclude };
            let shortfall = match next {
                Next::Do(phase) => {
                    halt = self.perform(phase, &leads).await.err();
                    patience = Patience::new();
                    continue;
                }
                Next::Wait(shortfall) => shortfall,
                Next::Conclude => match self.procedure.postcondition(&self.at, &seen) {
                    Ok(state) => return RunEnd { outcome: RunOutcome::new(RunResult::Done, state), error: None },
                    Err(shortfall) => {
                        halt.get_or_insert(Halt::Finished);
                        self.free_claims();
                        shortfall
                    }
                },
            };
            let is_cancelled = halt.is_some() && self.record.with_run(|run| run.cancel);
            if is_cancelled || patience.is_over(&shortfall) {
                return self.fall_short(shortfall, halt, leads());
            }
            let RunOutcome { message, cause, .. } = shortfall.outcome;
            self.record.with_run(|run| run.activity = format!("waiting; so far, {}", cause.unwrap_or(message)));
            patience.pause().await;
        }
    }

    /// The wait for a postcondition may take hours.
    fn free_claims(&self) {
        if self.at.last.as_ref().is_some_and(|(phase, _)| self.procedure.describe(phase).frees_members) {
            self.record.with_run(|run| run.claims.clear());
            self.record.staged_data.lock().take();
        }
    }

    /// Whether this process may perform phases. An order that changes the cluster and only waited when its agent died
    /// does not begin: that may be days ago.
    fn may_go_on(&self) -> bool {
        match self.record.origin {
            RunOrigin::Ordered | RunOrigin::Local => true,
            RunOrigin::Resumed if self.record.with_run(|run| run.order().is_some_and(|order| order.is_portable())) => {
                self.record.with_run(|run| run.resumptions <= MAX_PORTABLE_RESUMPTIONS && !run.cancel)
            }
            RunOrigin::Resumed => {
                let is_under_way = match &self.at.last {
                    Some((_, end)) => *end != PhaseEnd::Failed,
                    None => !self.record.with_run(|run| {
                        run.holds(&[Claim::Members]) || run.order().is_some_and(|order| order.writer_change().is_some())
                    }),
                };
                is_under_way && self.record.with_run(|run| run.resumptions <= MAX_RESUMPTIONS && !run.cancel)
            }
            RunOrigin::Inherited => false,
        }
    }

    fn fall_short(&self, shortfall: Shortfall, halt: Option<Halt<P::Error>>, leads: bool) -> RunEnd<P::Error> {
        let mut outcome = shortfall.outcome;
        if outcome.result == RunResult::Failed && self.record.with_run(|run| run.cancel) {
            outcome.result = RunResult::Cancelled;
            outcome.next = None;
        }
        let was_left = matches!(self.record.origin, RunOrigin::Resumed | RunOrigin::Inherited) && !self.has_performed;
        let (cause, error) = match halt {
            Some(Halt::Failed(error)) => (Some(error.to_string()), Some(error)),
            Some(Halt::Interrupted(cause)) => (Some(cause), None),
            Some(Halt::Finished) | None => {
                let crash = || was_left.then(|| "its agent ended before it was complete".to_owned());
                (outcome.cause.take().or_else(crash).or_else(|| (!leads).then(|| NOT_LEADER.to_owned())), None)
            }
        };
        RunEnd { outcome: RunOutcome { cause, ..outcome }, error }
    }

    async fn perform(&mut self, phase: P::Phase, leads: impl Fn() -> bool) -> Result<(), Halt<P::Error>> {
        let facts = self.procedure.describe(&phase);
        let record = self.record;
        if facts.awaits_go {
            wait_for_go(record, &leads).await;
        }
        self.begin(&phase, &facts).await.map_err(Halt::Interrupted)?;
        self.has_performed = true;
        let result = tokio::select! {
            biased;
            result = self.procedure.perform(&phase, &mut self.at.notes, record) => result,
            never = watch_leadership(record, || facts.is_irreversible || leads()) => match never {},
        };
        self.move_to(Some((phase, if result.is_ok() { PhaseEnd::Complete } else { PhaseEnd::Failed })));
        result.map_err(|error| record.interruption().map_or(Halt::Failed(error), Halt::Interrupted))
    }

    /// Records a phase. Returns why it must not begin.
    async fn begin(&mut self, phase: &P::Phase, facts: &PhaseFacts) -> Result<(), String> {
        let record = self.record;
        let before = self.at.last.take();
        self.move_to(Some((phase.clone(), PhaseEnd::Open)));
        record.with_run(|run| {
            run.activity.clone_from(&facts.activity);
            run.is_irreversible = facts.is_irreversible;
            run.claims.retain(|claim| !(facts.frees_members && matches!(claim, Claim::Members | Claim::Passwords)));
        });
        let mut tries = 1;
        // With an outdated record, the next agent would say that nothing has changed.
        while !record.write().await && facts.is_irreversible {
            if tries == WRITE_TRIES {
                record.interrupt("the DCS does not answer");
                break;
            }
            tries += 1;
            sleep(LEADER_CHECK_INTERVAL).await;
        }
        let Some(cause) = record.interruption() else { return Ok(()) };
        self.move_to(before);
        Err(cause)
    }

    fn move_to(&mut self, last: Option<(P::Phase, PhaseEnd)>) {
        self.at.last = last;
        self.record.with_run(|run| run.position = serde_json::json!(self.at));
    }
}

const NOT_LEADER: &str = "its member is not the leader any more";

async fn watch_leadership(record: &RunRecord, leads: impl Fn() -> bool) -> Infallible {
    while leads() {
        sleep(LEADER_CHECK_INTERVAL).await;
    }
    record.interrupt(NOT_LEADER);
    std::future::pending().await
}

async fn wait_for_go(record: &RunRecord, leads: impl Fn() -> bool) {
    if record.go.is_cancelled() {
        return;
    }
    let text = format!("ready; given up unless its client lets it continue within {} s", GO_LIMIT.as_secs());
    record.step(&text);
    record.with_run(|run| {
        run.awaits_go = true;
        run.activity = text;
    });
    tokio::select! {
        () = record.go.cancelled() => {}
        () = record.cancellation().cancelled() => {}
        never = watch_leadership(record, leads) => match never {},
        () = sleep(GO_LIMIT) => record.interrupt("the request to continue did not come"),
    }
    record.with_run(|run| run.awaits_go = false);
}

/// The time that the runner has waited since the last phase.
struct Patience {
    began: Instant,
    /// When something new was last seen.
    since: Instant,
    messages: BTreeSet<String>,
}

impl Patience {
    fn new() -> Self {
        Self { began: Instant::now(), since: Instant::now(), messages: BTreeSet::new() }
    }

    fn is_over(&mut self, shortfall: &Shortfall) -> bool {
        if self.messages.insert(shortfall.outcome.message.clone()) || shortfall.is_progress {
            self.since = Instant::now();
        }
        self.since.elapsed() >= shortfall.patience
    }

    async fn pause(&self) {
        sleep((self.began.elapsed() / 10).clamp(LOOK_INTERVALS[0], LOOK_INTERVALS[1])).await;
    }
}
