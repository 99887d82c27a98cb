//! This member won the race for the `initialize` key: complete the new cluster, or leave nothing of it behind.

use crate::backoff;
use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::memory::{BootstrapStage, Condition};
use crate::reason::{Line, Reason};
use crate::watchdog::{WatchdogBlock, arm_watchdog};
use pgherd_cluster::{Callback, MemberName, Recovery, Role};

/// Why the agent ends. The same line as Patroni's.
const FAILED: &str = "Failed to bootstrap cluster";

/// Continues the bootstrap.
pub(crate) fn new_cluster(cx: &mut Context<'_>) -> RuleResult {
    let Some(stage) = cx.memory.bootstrap else { return PASS };
    if cx.other_leader().is_some() {
        return give_up(cx);
    }
    if cx.in_standby_cluster() && stage != BootstrapStage::Failed {
        return standby_cluster(cx, stage);
    }
    if stage == BootstrapStage::Failed || !cx.is_alive() {
        return abandon(cx, FAILED.to_owned());
    }
    if stage == BootstrapStage::Ready {
        return ready(cx, Role::Primary);
    }
    if let Some(why) = &cx.instance().turns_away {
        let message = format!("Failed to bootstrap cluster: the new server rejects its agent, {why}");
        return abandon(cx, message);
    }
    if cx.monitor().is_none() {
        return Flow::end(Line::WaitingForEndOfRecovery);
    }
    if !cx.is_primary() {
        backoff::recheck(cx, Condition::Recovery, "");
        return Flow::end(Line::WaitingForEndOfRecovery);
    }
    cx.memory.role = Some(Role::Primary);
    cx.memory.bootstrap = Some(BootstrapStage::PostBootstrap);
    cx.begin(Task::PostBootstrap);
    Flow::end(Line::RunningPostBootstrap)
}

/// The first member of a standby cluster: a clone of the remote primary that starts as its standby.
fn standby_cluster(cx: &mut Context<'_>, stage: BootstrapStage) -> RuleResult {
    if stage == BootstrapStage::Creating && cx.memory.start.is_fresh_clone && !cx.is_alive() {
        cx.memory.bootstrap = Some(BootstrapStage::Ready);
        cx.memory.role = Some(Role::StandbyLeader);
        cx.begin(Task::Start {
            action: "starting as a standby leader".into(),
            recovery: Recovery::Standby(cx.remote_upstream()),
            role: Role::StandbyLeader,
            timeout_ms: None,
        });
        return Flow::end(Line::TryingToBootstrapStandbyLeader);
    }
    if !cx.is_alive() {
        return abandon(cx, FAILED.to_owned());
    }
    if cx.monitor().is_none() {
        return Flow::end(Line::WaitingForEndOfRecovery);
    }
    ready(cx, Role::StandbyLeader)
}

fn ready(cx: &mut Context<'_>, role: Role) -> RuleResult {
    let Some(system_id) = cx.instance().system_id.clone() else {
        return Flow::end(Line::DataDirWithoutSystemId);
    };
    match arm_watchdog(cx) {
        None => {}
        Some(WatchdogBlock::Arming) => return Flow::ask("the watchdog to be armed"),
        Some(WatchdogBlock::Failed) => {
            cx.error("Cancelling bootstrap because watchdog activation failed");
            return abandon(cx, FAILED.to_owned());
        }
    }
    cx.step(Step::SetInitialize(system_id.to_string()));
    cx.step(Step::WriteConfig(cx.seen.node.initial_config.clone()));
    cx.step(Step::TakeLeader);
    cx.step(Step::ForgetUnfinished);
    cx.memory.bootstrap = None;
    cx.memory.role = Some(role);
    cx.memory.callbacks.pending = None;
    cx.callback(Callback::OnStart, role);
    cx.wake_within(1);
    Flow::end(Line::InitializedNewCluster)
}

/// Gives up the bootstrap: sets the data aside, and releases `initialize` if no other member leads.
pub(super) fn give_up(cx: &mut Context<'_>) -> RuleResult {
    match cx.other_leader() {
        Some(leader) => yield_to_leader(cx, leader),
        None => abandon(cx, FAILED.to_owned()),
    }
}

/// Another member leads: the cluster existed, and the DCS had only lost its keys.
fn yield_to_leader(cx: &mut Context<'_>, leader: &MemberName) -> RuleResult {
    cx.step(Step::AbandonBootstrap);
    let message = format!(
        "Failed to bootstrap cluster: {leader} leads it already and has restored the keys that the DCS had lost; start \
         the agent again to clone from it"
    );
    cx.step(Step::Exit { keep_server: false, message: message.clone() });
    Flow::end(Reason::Leaving { message })
}

fn abandon(cx: &mut Context<'_>, message: String) -> RuleResult {
    cx.info("removing initialize key after failed attempt to bootstrap the cluster");
    cx.step(Step::CancelInitialize);
    cx.step(Step::AbandonBootstrap);
    cx.step(Step::Exit { keep_server: false, message: message.clone() });
    Flow::end(Reason::Leaving { message })
}
