//! Whether the agent and the server of each member run.

use jiff::Timestamp;

use super::commits::{COMMITS_WAIT, NO_SYNC_STANDBY};
use super::facts::Facts;
use super::failover::{FEW_SYNC_CANDIDATES, NO_SUCCESSOR};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::leader::{CLUSTER_UNKNOWN, LEADER_DOWN, NO_LEADER};
use super::repairs::{self, repairs};
use super::replication::{NO_REPLICA, REPLICA_BEHIND};
use crate::answers::forecast::server_problem;
use crate::view::{
    KnownFrom, MissingMember, NO_ANSWER, Part, Row, Runbook, ShownRole, Step, Topic, counted, in_state, span,
};
use pgherd_cluster::symptoms::FailingStep;

kinds! {
    /// The agent on this host has ended with an error. Only the commands on that host know it.
    AGENT_FAILS = Kind::fault("members")
        .metric(false)
        .alert("PgherdAgentDown")
        .explains(&[CLUSTER_UNKNOWN, NO_LEADER])
        .explains_own(&[MEMBER_MISSING, MEMBER_GONE, REPLICA_DOWN, LEADER_DOWN]);
    /// The cluster expects a member that has no key in the DCS.
    MEMBER_MISSING = Kind::fault("members")
        .alert("PgherdAgentDown")
        .explains(&[NO_DATA, NO_LEADER, COMMITS_WAIT, NO_SYNC_STANDBY, NO_SUCCESSOR, FEW_SYNC_CANDIDATES, FEW_MEMBERS])
        .explains_own(&[LEADER_DOWN]);
    /// A member that an earlier `list` on this computer has found has no key. It may have been removed.
    MEMBER_GONE = Kind::notice("members").metric(false);
    /// There are fewer members than `check --members` demands.
    FEW_MEMBERS = Kind::notice("members").metric(false);
    /// A standby does not answer, or its server does not run. It is ok while a copy of the data goes well.
    REPLICA_DOWN = Kind::fault("replication")
        .see(Runbook::MemberDown)
        .holds_up(Topic::Replication)
        .may_pass()
        .alert("PgherdPostgresDown")
        .explains(&[NO_LEADER, NO_REPLICA, COMMITS_WAIT, NO_SYNC_STANDBY, NO_SUCCESSOR, FEW_SYNC_CANDIDATES])
        .explains_own(&[REPLICA_BEHIND]);
    /// Processes of a server keep crashing, and each crash ends all its sessions.
    SERVER_CRASHES = Kind::notice("members").explains_own(&[LEADER_DOWN, REPLICA_DOWN]);
    /// The DCS knows the cluster, but no member has its data, as after the loss of all volumes.
    NO_DATA = Kind::outage("leader").see(Runbook::AllHostsLost).explains(&[REPLICA_DOWN, NO_LEADER]);
    /// The record of a fleet is missing or cannot be used, so no machine can join or recover the cluster.
    FLEET_CANNOT_HEAL = Kind::fault("fleet");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let view = facts.view;
    if let Some((name, error)) = &view.own_agent_error {
        let condition = found.raise(AGENT_FAILS, format!("the agent of this host ({name}) has ended")).on(name);
        condition.because(Some(error)).next(match view.unit() {
            Some(unit) => Step::run(&["systemctl", "restart", &unit]).lead("correct that; then"),
            None => Step::say("correct that, and start the agent"),
        });
    }
    for part in &view.parts {
        no_data(facts, part, found);
        part.missing.iter().for_each(|member| missing(facts, part, member, found));
    }
    let mut standbys =
        Vec::from_iter(facts.members().filter(|(_, it)| it.role != ShownRole::Leader && it.is_ordinary()));
    // A member with an error is the likelier cause of what follows.
    standbys.sort_by_key(|(_, row)| row.report.failure.is_none());
    standbys.into_iter().for_each(|(part, row)| standby(facts, part, row, found));
    // A server that stays down has a newer error.
    for (part, row) in facts.members().filter(|(_, row)| row.report.failure.is_none() && row.state != NO_ANSWER) {
        let Some(error) = row.last_error(FailingStep::Server) else { continue };
        let text = format!("the server of {} keeps crashing, which ends all its sessions", row.name);
        let leave = view.target(part).ctl("switchover", &[]).remark("if only this host has the fault");
        let condition = found.raise(SERVER_CRASHES, text).on(&row.name).because(Some(error));
        condition.steps(repairs(facts, part, row, Some(error))).steps(row.role.is_leader().then_some(leave));
    }
    let (count, least) = (view.rows().count() as u64, facts.limits.members);
    found.state("members", counted(count, "member")).value(count as f64).limit(least.map(|least| least as f64));
    if let Some(least) = least.filter(|least| count < *least) {
        let text = format!("{}, fewer than {least}", counted(count, "member"));
        found.raise(FEW_MEMBERS, text).say("start the agents of the others, or see their logs");
    }
    if let Some(error) = view.rows().find_map(|row| row.last_error(FailingStep::FleetRecord)) {
        let condition = found.raise(FLEET_CANNOT_HEAL, "the fleet cannot replace a machine").because(Some(error));
        condition.next(Step::run(&["pgherdctl", "fleet", "status"]).lead("on one of its machines"));
    }
}

fn missing(facts: &Facts<'_>, part: &Part, member: &MissingMember, found: &mut Found) {
    let (kind, why) = match member.known_from {
        KnownFrom::Leader => (MEMBER_MISSING, "the leader"),
        KnownFrom::Sync => (MEMBER_MISSING, "named as synchronous"),
        KnownFrom::Slot => (MEMBER_MISSING, "the leader keeps WAL for it"),
        KnownFrom::EarlierList => (MEMBER_GONE, "it was there earlier"),
    };
    // The time is that of the first `list` on this computer that did not find the member. It may have run since.
    let since: Option<Timestamp> = member.since.as_ref().and_then(|since| since.parse().ok());
    let age = since.map(|since| facts.now.saturating_sub(since.as_second())).filter(|age| *age > 0);
    let age = age.map(|age| format!("also {} ago; ", span(age))).unwrap_or_default();
    let condition = found.raise(kind, format!("{} is missing", member.name)).on(&member.name).within(part);
    condition.detail(format!("{age}{why}")).steps(facts.view.steps_for_missing(&member.name));
}

fn no_data(facts: &Facts<'_>, part: &Part, found: &mut Found) {
    let is_known = part.initialize.as_deref().is_some_and(|id| !id.is_empty());
    let waits = |row: &Row| row.has_no_data && row.state == "stopped";
    if is_known && part.leader.is_none() && !part.rows.is_empty() && part.rows.iter().all(waits) {
        let remove = facts.view.target(part).ctl("remove", &[]).lead("only if the old data are lost");
        let condition = found.raise(NO_DATA, "the DCS knows the cluster, but no running member has its data");
        condition.within(part).say("start a member on the old data");
        condition
            .next(remove.remark("with `bootstrap.method: backup`, a member then restores; otherwise it begins empty"));
    }
}

fn standby(facts: &Facts<'_>, part: &Part, row: &Row, found: &mut Found) {
    let name = row.name.as_str();
    // The status is newer than the state in the DCS.
    let text = match facts.status(name).and_then(server_problem).filter(|_| row.report.turns_away.is_none()) {
        _ if !row.serves() && row.state != "running" => in_state(name, &row.state),
        Some(problem) => format!("{name} does not work: {problem}"),
        None => return,
    };
    // A copy that fails is a condition of its own.
    let error = row.report.failure.as_deref().filter(|_| row.last_error(FailingStep::Copy).is_none());
    let decision = facts.decision(name).filter(|_| error.is_none() && row.report.last_errors.is_empty());
    let condition = found.raise(REPLICA_DOWN, text).on(name).because(error).expected_if(row.is_joining());
    condition.detail(decision.map(|reason| format!("its agent says: {reason}")));
    condition.steps(repairs(facts, part, row, error)).see(repairs::runbook(row));
    condition.may_pass &= row.state != NO_ANSWER;
}
