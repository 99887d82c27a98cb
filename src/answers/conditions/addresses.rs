//! Whether the members and the load balancers find each member.

use super::facts::Facts;
use super::found::{Condition, Found};
use super::kind::{Kind, kinds};
use super::replication::REPLICA_NOT_STREAMING;
use crate::answers::{all_of, balancers};
use crate::view::{NO_ANSWER, Part, Runbook, Step, Target};
use pgherd_cluster::addresses::address_problems;
use pgherd_cluster::symptoms::{FailingStep, StepError};

const OUTAGE: Kind = Kind::outage("addresses").see(Runbook::ConnectionsRefused).metric(false);
const NOTICE: Kind = Kind::notice("addresses").see(Runbook::ConnectionsRefused).metric(false);

kinds! {
    /// The server of the leader runs, and no other member reaches it. Then clients hardly do.
    LEADER_UNREACHED = OUTAGE.may_pass().metric(true).explains(&[REPLICA_NOT_STREAMING]);
    /// A member does not reach the running server of another one.
    SERVER_UNREACHED = NOTICE.may_pass();
    /// A load balancer checks other members, but not the leader.
    BALANCER_LACKS_LEADER = OUTAGE.alert("PgherdBalancerLacksLeader");
    /// A load balancer checks other members, but not this one.
    BALANCER_LACKS_MEMBER = NOTICE;
    /// A member publishes an address by which others cannot find it.
    ADDRESS_UNUSABLE = Kind::risk("addresses").critical().explains_own(&[LEADER_UNREACHED, SERVER_UNREACHED]);
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    for problem in facts.survey.iter().flat_map(|survey| address_problems(&survey.view.members)) {
        let advice = format!(
            "set {} in the file of {} to an address that every member reaches",
            problem.setting, problem.member
        );
        found.raise(ADDRESS_UNUSABLE, problem.text).on(&problem.member).say(advice);
    }
    let leads = |name: &str| facts.leader() == Some(name);
    for (name, _) in facts.healths() {
        let failed = facts.healths().filter_map(|(from, health)| Some((from, health.unreached.get(name)?)));
        let (from, causes): (Vec<&str>, Vec<&String>) = failed.unzip();
        let Some(cause) = causes.first() else { continue };
        let is_outage = leads(name) && from.len() + 1 == facts.healths().count();
        unreached(facts, if is_outage { LEADER_UNREACHED } else { SERVER_UNREACHED }, name, &from, cause, found);
    }
    // The answers of the members are newer than their keys.
    let is_asked =
        |part: &Part| facts.survey.is_some() && part.leader.as_ref().is_some_and(|it| facts.health(it).is_some());
    facts.view.parts.iter().filter(|part| !is_asked(part)).for_each(|part| published(facts, part, found));
    for (name, address) in facts.servers.into_iter().flat_map(balancers::left_out) {
        let kind = if leads(name) { BALANCER_LACKS_LEADER } else { BALANCER_LACKS_MEMBER };
        found.raise(kind, balancers::problem(name, &address)).on(name).next(balancers::step(facts.at(name)));
    }
}

/// Finds a primary whose port no other member reaches, by what these have published.
fn published(facts: &Facts<'_>, part: &Part, found: &mut Found) {
    let Some(primary) = part.primary().filter(|row| row.serves()) else { return };
    let others = part.rows.iter().filter(|row| row.name != primary.name && row.state != NO_ANSWER);
    let is_of_primary =
        |it: &&StepError| it.step == FailingStep::LeaderPort && it.object.as_ref() == Some(&primary.name);
    let failed = others.map(|row| Some((&*row.name, &*row.report.last_errors.iter().find(is_of_primary)?.message)));
    if let Some((from, causes)) = failed.collect::<Option<(Vec<&str>, Vec<&str>)>>()
        && let Some(cause) = causes.first()
    {
        // Each member has already tried twice.
        unreached(facts, LEADER_UNREACHED, &primary.name, &from, cause, found).may_pass = false;
    }
}

fn unreached<'a>(
    facts: &Facts<'_>,
    kind: &'static Kind,
    name: &str,
    from: &[&str],
    cause: &str,
    found: &'a mut Found,
) -> &'a mut Condition {
    let text = format!("PostgreSQL of {name} is not reached from {} ({cause})", all_of(from));
    found.raise(kind, text).on(name).steps(reach_steps(facts.at(name), name))
}

/// What helps if the server of a member is not reached.
pub(crate) fn reach_steps(target: Target<'_>, member: &str) -> [Step; 2] {
    let restart = target.ctl("reload", &[member]).then(target.ctl("restart", &[member]));
    [
        Step::say(format!("open the firewall of {member}")),
        restart.lead("only if postgresql.listen or connect_address in its file is wrong, correct it, and run"),
    ]
}
