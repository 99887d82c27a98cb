//! Whether the coordinator of a Citus cluster can use all groups.

use super::facts::Facts;
use super::found::Found;
use super::kind::{Kind, kinds};
use crate::view::{Groups, MembersView, Part, Runbook, Target, Topic, counted};
use pgherd_cluster::citus::{COORDINATOR, GroupProblem, GroupsReport, NodeAddress};

kinds! {
    /// The shards of a group cannot be used, or the coordinator has no leader.
    GROUP_LOST = Kind::outage("groups").holds_up(Topic::Shards).may_pass();
    /// What the coordinator knows of a group is incomplete or outdated.
    GROUP_UNSETTLED = Kind::fault("groups").holds_up(Topic::Groups).may_pass();
    /// The coordinator does not report which groups it reaches.
    GROUPS_UNKNOWN = Kind::doubt("groups");
    /// This version of Citus is not tested with pgherd.
    CITUS_UNTESTED = Kind::risk("citus");
    /// `citus.node_conninfo` has no `tcp_user_timeout`.
    CITUS_WITHOUT_TIMEOUT = Kind::risk("citus");
    /// The last minutes have no point to which all groups can be restored.
    NO_CONSISTENT_POINT = Kind::risk("citus").metric(true);
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let view = facts.coordinator.unwrap_or(facts.view);
    let explain = |group: u32| Target { cluster: &view.cluster, groups: Groups::One(group.into()) }.ctl("explain", &[]);
    let Some(report) = view.groups_report() else {
        if let Some(coordinator) = facts.coordinator.and_then(|view| view.parts.first()) {
            let (kind, text) = match coordinator.leader {
                Some(_) => (GROUPS_UNKNOWN, "the coordinator does not report which groups it reaches"),
                None => (GROUP_LOST, "the coordinator has no leader"),
            };
            found.raise(kind, text).next(explain(COORDINATOR));
        }
        return;
    };
    let workers = report.routes.iter().filter(|route| route.group != COORDINATOR).count();
    found.state("groups", format!("the coordinator reaches {}", counted(workers, "worker"))).value(workers as f64);
    for problem in problems(view, report) {
        let lost = problem.group.filter(|_| problem.is_outage);
        let impact = lost.and_then(|group| report.impact(group));
        let text = impact.iter().fold(problem.text, |text, impact| format!("{text}; {impact}"));
        let condition = found.raise(if problem.is_outage { GROUP_LOST } else { GROUP_UNSETTLED }, text);
        condition.steps(lost.map(explain)).next(Runbook::GroupLost.step());
    }
    if facts.coordinator.is_none() {
        settings(&view.cluster, report, found);
    }
}

/// The reported problems, and those that the keys of the workers show before the coordinator has reported them.
fn problems(view: &MembersView, report: &GroupsReport) -> Vec<GroupProblem> {
    let is_reported = |problem: &GroupProblem| {
        report.problems.iter().any(|it| match it.group {
            Some(_) => it.group == problem.group && it.is_outage >= problem.is_outage,
            None => it.is_outage,
        })
    };
    let seen = view.parts.iter().filter(|_| !report.routes.is_empty()).filter_map(|part| from_keys(report, part));
    report.problems.iter().cloned().chain(seen.filter(|it| !is_reported(it))).collect()
}

fn from_keys(report: &GroupsReport, part: &Part) -> Option<GroupProblem> {
    let group = u32::try_from(part.group).ok().filter(|group| *group != COORDINATOR)?;
    let leader = part.rows.iter().find(|row| Some(&row.name) == part.leader.as_ref() && row.serves());
    let leader = leader.and_then(|row| row.address.clone()).map(|(host, port)| NodeAddress { host, port }.to_string());
    let (is_outage, text) = match (report.route(group), leader) {
        (None, _) if part.is_removed => {
            (false, format!("group {group} was drained, and its members have not left; repeat `group drain`"))
        }
        (None, Some(_)) => (false, format!("group {group} is not registered yet")),
        (Some(_), None) => (true, format!("group {group} has no primary")),
        (Some(route), Some(leader)) if route.primary.as_ref() != Some(&leader) => {
            (true, format!("the coordinator does not send the statements for group {group} to {leader} yet"))
        }
        (None, None) | (Some(_), Some(_)) => return None,
    };
    Some(GroupProblem { group: Some(group), is_outage, text })
}

/// What would make the loss of a worker's host, or a restore, worse than necessary.
fn settings(cluster: &str, report: &GroupsReport, found: &mut Found) {
    if let Some(version) = &report.untested_version {
        let text = format!(
            "Citus {version} is not tested with pgherd: reads fail during a worker's switchover, and after the loss of \
             its host, the new primary is only used when the statements for the old one have ended"
        );
        found.raise(CITUS_UNTESTED, text).say("the chapter `Citus` of the manual names the tested versions");
    }
    if report.lacks_time_limit {
        let text = "citus.node_conninfo has no tcp_user_timeout: statements for a lost host wait for about 15 minutes";
        let value = "citus.node_conninfo=tcp_user_timeout=10000 keepalives_idle=5 keepalives_interval=2";
        let step = Target { cluster, groups: Groups::All }.ctl("edit-config", &["--group", "all", "-p", value]);
        found.raise(CITUS_WITHOUT_TIMEOUT, text).next(step.lead("add to its present value, if it has one"));
    }
    if let Some(why) = &report.point_failure {
        let text = "the cluster cannot be restored to the last minutes, which have no consistent point";
        let advice =
            "a point needs all groups, and a moment without DDL, moving shards or open writes to reference tables";
        found.raise(NO_CONSISTENT_POINT, text).because(Some(why)).say(advice);
    }
}
