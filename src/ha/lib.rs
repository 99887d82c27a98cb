//! The decision: pure and synchronous.
//!
//! [`decide`] reads an [`Observation`] and the [`Memory`] of the last decision, walks the ordered rule table
//! ([`rules::TABLE`]) and returns the result of the first rule that applies. It uses no clock, no I/O and no random
//! numbers: the same input gives the same decision, so every decision of a production system can be replayed from one
//! line of JSON.
//!
//! One cycle has three parts:
//!
//! 1. *Update the memory* with everything that changed since the last decision (a task ended, maintenance mode was
//!    switched on, the leader changed).
//! 2. *Walk the table* from top to bottom: the DCS is lost; an operator has a request; a demotion is in progress; a
//!    task runs; the server is starting; a cluster is being created; a start was just tried; there are no data; the
//!    data belong to another cluster; the server is down; there is no leader; there is a leader.
//! 3. *Finish*: order changes of slots, end maintenance mode if its time is over, and publish the member value.
//!
//! `docs/failures.md` lists what a leader does when its server does not work, and after how long.
//!
//! A rule that needs the outcome of a step (was the lease renewed, what are the peers' positions) orders the step and
//! asks to be called again. The next observation contains the outcome in its field `done`.

pub mod backup;
pub mod citus;
mod decision;
mod effect;
pub mod fleet;
pub mod forecast;
mod leader_health;
mod memory;
mod observation;
mod quorum;
mod reason;
pub mod replay;
pub mod rules;
mod sync;
pub mod witness;

mod apply_write;
mod archive_need;
mod backoff;
mod context;
mod departure;
mod election;
mod failsafe;
mod handover;
mod invariants;
mod leader_change;
mod pause_end;
mod publish;
mod recency;
mod requests;
mod returning;
mod sites;
mod slots;
mod stray_clients;
mod timeline_claim;
mod timeline_owner;
mod update_memory;
mod watchdog;

#[cfg(test)]
mod tests;

pub use decision::{Decision, Importance, Level, Note, Reply, Step, Task, Verdict};
pub use effect::Effect;
pub use invariants::{InvariantViolation, check};
pub use memory::{
    AwaitedMember, Backoff, BootstrapStage, CatchUp, Condition, DemoteMode, Demotion, DemotionStage, LargestTtl,
    LeaderChangeMemory, Memory, PastPromises, RewindState, StalledReceiver, StrayClients, Takeover,
};
pub use observation::{
    EndedTask, FailsafePeer, Handover, LastRenewal, LinkFault, LockOutcome, NodeConfig, Observation, OperatorRequest,
    RequestKind, RunningTask, Snapshot, StepOutcomes, TaskOutcome, Watchdog,
};
pub use reason::{Ahead, Doubt, Line, Reason, WalEnd};
pub use returning::wal_on_disk;
pub use slots::positions as slot_positions;
pub use sync::{CommitWatch, Look, are_names_overridden};

use std::ops::ControlFlow;

use context::{Context, Flow, PASS};
use rules::Decide;

/// Decides what to do now. The module's documentation explains how.
pub fn decide(seen: &Observation, memory: &Memory) -> Decision {
    let promised;
    let mut cx = Context::new(seen, memory);
    update_memory::update_memory(&mut cx);
    // After the memory was updated: it contains only what the DCS reports.
    promised = failsafe::with_failsafe_leader(&cx);
    if let Some(seen) = &promised {
        cx.seen = seen;
        failsafe::wake_at_promise_end(&mut cx);
    }
    for rule in rules::TABLE {
        let answer = match (&rule.decide, cx.view()) {
            (Decide::Always(decide), _) => decide(&mut cx),
            (Decide::WithView(decide), Some(view)) => decide(&mut cx, view),
            (Decide::WithView(_), None) => PASS,
        };
        if let ControlFlow::Break(flow) = answer {
            return finish(cx, rule.number, flow);
        }
    }
    // The last rule of the table always decides. If it ever did not, doing nothing would be the safe choice.
    finish(cx, 0, Flow::End(Reason::Alone { me: seen.node.name.to_string() }))
}

/// Adds the steps at the end of every cycle and returns the decision.
fn finish(mut cx: Context<'_>, rule: u16, flow: Flow) -> Decision {
    let (mut reason, again) = match flow {
        Flow::End(reason) => (reason, false),
        Flow::NeedOutcome(reason) => (reason, true),
    };
    let is_dcs_lost = cx.view().is_none() || rule == rules::DCS_LOST;
    if !again && !is_dcs_lost {
        if let Some(copying) = slots::order(&mut cx) {
            reason = copying;
        }
        pause_end::end_when_due(&mut cx);
        cx.memory.race.previous_position = cx.position();
        cx.memory.was_paused = cx.is_paused();
        if !cx.leaves_key {
            let value = publish::member_value(cx.seen, &cx.memory);
            cx.step(Step::Publish(value));
        }
    }
    Decision {
        rule,
        reason,
        notes: cx.notes,
        verdicts: cx.verdicts,
        steps: cx.steps,
        again,
        wake_after_ms: cx.wake_after_ms,
        memory: cx.memory,
    }
}
