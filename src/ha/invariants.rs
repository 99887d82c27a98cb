//! Invariants of decisions, checked from outside of the rules: by the agent after every decision, by the tests and by
//! the simulator.

use pgherd_cluster::UnfinishedJob;

use super::decision::{Decision, Step, Task};
use super::observation::{LockOutcome, Observation};
use super::{rules, sites};

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantViolation(pub String);

/// Checks one decision.
pub fn check(seen: &Observation, decision: &Decision) -> Vec<InvariantViolation> {
    let mut findings = Vec::new();
    let mut must = |holds: bool, statement: &str| {
        if !holds {
            findings.push(InvariantViolation(format!("rule {}: {statement}", decision.rule)));
        }
    };
    let has = |wanted: &dyn Fn(&Step) -> bool| decision.steps.iter().any(wanted);
    let tasks = decision.steps.iter().filter(|step| matches!(step, Step::Begin(_))).count();
    must(tasks <= 1, "at most one task begins");
    must(tasks == 0 || seen.task.is_none(), "no task begins while one runs");
    let promotes = has(&|step| matches!(step, Step::Begin(Task::Promote { .. })));
    if promotes {
        let lock = [&seen.done.acquire, &seen.done.renewal].into_iter().flatten();
        must(lock.clone().any(|outcome| *outcome == LockOutcome::Kept), "only a holder that just proved it promotes");
        must(seen.settings.standby_cluster.is_none(), "a standby cluster never promotes");
        must(seen.instance.is_primary() != Some(true), "a primary is not promoted again");
    }
    let is_forbidden = has(&|step| matches!(step, Step::Begin(task) if sites::forbids(seen, task)));
    must(!is_forbidden, "no primary begins in a site that is closed");
    let acquires = has(&|step| matches!(step, Step::AcquireLeader));
    if acquires {
        must(seen.view().is_some_and(|view| view.is_unlocked()), "nobody races for a held lock");
        let runs = seen.instance.is_postmaster_alive;
        must(runs, "only a running server races");
        let promised = seen.failsafe_peer.as_ref().is_some_and(|leader| leader.is_promised(seen));
        must(!promised || seen.instance.is_primary() == Some(true), "what was promised to another primary is kept");
        let by_hand = seen.view().is_some_and(|view| view.failover_request().is_some());
        let is_primary = seen.instance.is_primary() == Some(true);
        must(!seen.node.tags.nofailover() || by_hand || is_primary, "nofailover is never elected");
    }
    let removes = has(&|step| matches!(step, Step::RemoveDataDir));
    let is_half = seen.instance.unfinished == Some(UnfinishedJob::Rewind);
    must(
        !removes || is_half || seen.node.remove_on_rewind_failure || seen.node.remove_on_divergence,
        "no data directory with complete data is removed unasked",
    );
    let releases = has(&|step| matches!(step, Step::ReleaseLeader(_)));
    must(
        !releases || !seen.instance.is_promoting || seen.settings.pause,
        "the key is not released while the server may become a primary",
    );
    let stops = has(&|step| matches!(step, Step::Begin(Task::Stop { .. }) | Step::QuitNow));
    must(!(promotes && stops), "nothing is promoted and stopped at once");
    // Slots can be copied at the end of any cycle, after any rule.
    let is_by_rule = |step: &&Step| !matches!(step, Step::Begin(Task::CopySlots { .. }));
    let row = rules::TABLE.iter().find(|row| row.number == decision.rule);
    for effect in decision.steps.iter().filter(is_by_rule).filter_map(Step::effect) {
        must(row.is_none_or(|row| row.may.contains(&effect)), &format!("it may not {effect}"));
    }
    findings
}
