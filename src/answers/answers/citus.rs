//! What the commands say about the groups of a Citus cluster. Pure.

use std::collections::BTreeSet;

use crate::documents::{Explanation, GroupEntry, GroupList, GroupStateWord, HealthFinding, Severity};
use crate::view::{Groups, MembersView, Part, Runbook, Topic, advice_in_group, bytes, counted, members};
use pgherd_cluster::ClusterView;
use pgherd_cluster::citus::shards::{DatabaseShards, MoveOrder};
use pgherd_cluster::citus::{COORDINATOR, GroupProblem, GroupsReport, is_removed};

/// The answer of `group list`. `view` has all groups. `databases`: `None` if the coordinator has not answered.
pub fn list(cluster: &str, view: &ClusterView, databases: Option<&[DatabaseShards]>) -> GroupList {
    let (shown, known) = (members(cluster, Groups::All, view, false), databases.unwrap_or_default());
    let registered = known.iter().flat_map(|database| &database.groups).map(|it| it.group);
    let numbers: BTreeSet<u32> = view.workers.keys().copied().chain(registered).chain([COORDINATOR]).collect();
    let entry = |group: u32| {
        let keys = if group == COORDINATOR { Some(view) } else { view.workers.get(&group) };
        let own = Vec::from_iter(known.iter().filter_map(|database| Some((&database.name, database.group(group)?))));
        let is_lost = |report: &GroupsReport| report.problems.iter().any(|it| it.is_outage_of(group));
        let state = match own.as_slice() {
            _ if group == COORDINATOR => GroupStateWord::Coordinator,
            [] if keys.is_some_and(is_removed) => GroupStateWord::Removed,
            [] if databases.is_none() => GroupStateWord::Unknown,
            [] => GroupStateWord::Unregistered,
            _ if keys.is_none_or(ClusterView::is_unlocked) || shown.groups_report().is_some_and(is_lost) => {
                GroupStateWord::Lost
            }
            own if own.iter().all(|(_, it)| it.takes_shards) => GroupStateWord::Active,
            _ => GroupStateWord::Draining,
        };
        GroupEntry {
            group,
            leader: keys.and_then(ClusterView::leader_name).map(ToString::to_string),
            members: keys.iter().flat_map(|keys| &keys.members).map(|member| member.name.to_string()).collect(),
            state,
            shards: databases.map(|_| own.iter().map(|(_, it)| it.shards).sum()),
            bytes: databases.and_then(|_| own.iter().map(|(_, it)| it.bytes).sum()),
            tables: own
                .iter()
                .flat_map(|(name, it)| it.tables.iter().map(move |table| format!("{name}:{table}")))
                .collect(),
        }
    };
    let groups: Vec<GroupEntry> = numbers.into_iter().map(entry).collect();
    let problems = Vec::from_iter(shown.group_problems().into_iter().map(|problem| problem.text));
    let (mut remarks, mut next) =
        (Vec::new(), Vec::from_iter((!problems.is_empty()).then(|| Runbook::GroupLost.command())));
    for (name, job) in known.iter().filter_map(|database| Some((&database.name, database.job.as_ref()?))) {
        remarks.push(format!("in database {name}, job {} has moved {} of {} shards", job.id, job.moved, job.shards));
    }
    let unmanaged = known.iter().flat_map(|database| &database.unmanaged);
    let unmanaged =
        Vec::from_iter(unmanaged.map(|name| format!("database {name} uses Citus, but is not in citus.databases")));
    let may_rebalance = problems.is_empty() && remarks.is_empty() && groups.iter().any(|it| it.shards > Some(0));
    let lost = groups.iter().filter(|it| it.state == GroupStateWord::Lost && !it.tables.is_empty());
    remarks.extend(lost.map(|it| format!("group {} has shards of {}", it.group, it.tables.join(", "))));
    let empty = Vec::from_iter(groups.iter().filter(|it| it.state == GroupStateWord::Active && it.shards == Some(0)));
    if may_rebalance && !empty.is_empty() {
        remarks.extend(empty.iter().map(|it| format!("group {} has no shards", it.group)));
        next.push(format!("pgherdctl group rebalance {cluster}"));
    }
    remarks.extend(unmanaged);
    GroupList { cluster: cluster.to_owned(), groups, problems, remarks, next }
}

/// What an order would move, one sentence each.
pub fn planned_moves(order: &MoveOrder, databases: &[DatabaseShards]) -> Vec<String> {
    let amount = |shards: u64, size: Option<u64>| {
        format!("{} ({})", counted(shards, "shard"), size.map_or_else(|| "size unknown".to_owned(), bytes))
    };
    let of_database = |database: &DatabaseShards| {
        let job =
            database.job.iter().map(|job| format!("job {} has moved {} of {} shards", job.id, job.moved, job.shards));
        let planned = database
            .plan
            .iter()
            .map(|it| format!("{} will move from group {} to group {}", amount(it.shards, it.bytes), it.from, it.to));
        let drained = order.drain.and_then(|group| database.group(group)).filter(|it| it.shards > 0);
        let drained = drained
            .map(|it| format!("{} will move from group {} to the others", amount(it.shards, it.bytes), it.group));
        Vec::from_iter(job.chain(planned).chain(drained).map(|text| format!("{}: {text}", database.name)))
    };
    databases.iter().flat_map(of_database).collect()
}

/// Whether the coordinator can use all groups; `None`: it does not report that.
pub fn groups(view: &MembersView) -> Option<HealthFinding> {
    let (report, problems) = (view.groups_report()?, view.group_problems());
    let workers = report.routes.iter().filter(|route| route.group != COORDINATOR).count();
    let text = Vec::from_iter(problems.iter().map(|problem| problem.text.as_str())).join("; ");
    let finding = match (problems.is_empty(), problems.iter().any(|problem| problem.topic == Topic::Shards)) {
        (true, _) => HealthFinding::new(
            "groups",
            Severity::Ok,
            format!("the coordinator reaches {}", counted(workers, "worker")),
        ),
        (false, false) => HealthFinding::new("groups", Severity::Warning, text),
        (false, true) => HealthFinding::new("groups", Severity::Critical, text),
    };
    Some(finding.value(workers as f64).next(format!("pgherdctl group list {}", view.cluster)))
}

/// The same for a worker, whose own findings say nothing of the coordinator.
pub fn groups_or_doubt(view: &MembersView) -> HealthFinding {
    groups(view).unwrap_or_else(|| {
        let (severity, text) = match view.parts.first().is_some_and(|coordinator| coordinator.leader.is_some()) {
            true => (Severity::Unknown, "the coordinator does not report which groups it reaches"),
            false => (Severity::Critical, "the coordinator has no leader"),
        };
        HealthFinding::new("groups", severity, text)
            .next(format!("pgherdctl explain {} --group {COORDINATOR}", view.cluster))
    })
}

/// Lets the advice of each finding name its group: the only one, or that of the member or group that it is about.
pub fn name_groups(view: &MembersView, findings: &mut [HealthFinding]) {
    for HealthFinding { text, next, .. } in findings {
        let Some(next) = next else { continue };
        let is_about = |part: &&Part| {
            let mut names = part.rows.iter().map(|row| &row.name).chain(part.missing.iter().map(|member| &member.name));
            view.parts.len() == 1
                || text.starts_with(&format!("group {}:", part.group))
                || names.any(|name| next.split(' ').any(|word| word == name))
        };
        if let Some(part) = view.parts.iter().find(is_about) {
            *next = advice_in_group(next, &view.cluster, view.groups_of(part));
        }
    }
}

/// What would make the loss of a worker's host, or a restore, worse than necessary.
pub fn settings(view: &MembersView) -> Vec<HealthFinding> {
    let Some(report) = view.groups_report() else { return Vec::new() };
    let untested = report.untested_version.as_ref().map(|version| {
        let text = format!(
            "Citus {version} is not tested with pgherd: reads fail during a worker's switchover, and after the loss of \
             its host, the new primary is only used when the statements for the old one have ended"
        );
        HealthFinding::new("citus", Severity::Warning, text)
            .next("the chapter `Citus` of the manual names the tested versions")
    });
    let unlimited = report.lacks_time_limit.then(|| {
        let text = "citus.node_conninfo has no tcp_user_timeout: statements for a lost host wait for about 15 minutes";
        let next = format!(
            "add to its present value, if it has one: pgherdctl edit-config {} --group all -p \
             'citus.node_conninfo=tcp_user_timeout=10000 keepalives_idle=5 keepalives_interval=2'",
            view.cluster
        );
        HealthFinding::new("citus", Severity::Warning, text).next(next)
    });
    let pointless = report.point_failure.as_ref().map(|why| {
        let text = format!("the cluster cannot be restored to the last minutes, which have no consistent point: {why}");
        HealthFinding::new("citus", Severity::Warning, text).next(
            "a point needs all groups, and a moment without DDL, moving shards or open writes to reference tables",
        )
    });
    untested.into_iter().chain(unlimited).chain(pointless).collect()
}

/// Adds what the coordinator reports to the explanation of a group's leader, and the way to the groups that it cannot
/// use. The coordinator's own explanation has the problems already.
pub fn add_to(explanation: &mut Explanation, report: Option<&GroupsReport>, group: u32, is_unlocked: bool) {
    let problems = report.map(|report| report.problems.as_slice()).unwrap_or_default();
    explanation.answer = format!("in group {group}, {}", explanation.answer);
    if problems.iter().any(|problem| problem.is_outage_of(group)) {
        explanation.runbook = Some(Runbook::GroupLost);
    }
    let others = || problems.iter().filter(|it| it.is_outage && !it.is_outage_of(group));
    let (lost, cluster) = (BTreeSet::from_iter(others().filter_map(|it| it.group)), &explanation.cluster);
    explanation.next.extend(lost.iter().map(|group| format!("pgherdctl explain {cluster} --group {group}")));
    if group == COORDINATOR {
        return;
    }
    let with_impact = |it: &GroupProblem| Some(format!("{}; {}", it.text, report?.impact(it.group?)?));
    explanation.reasons.extend(others().filter_map(with_impact));
    if report.is_none() {
        let why = "it is not known whether clients reach this group: the coordinator has no leader that reports that";
        explanation.reasons.push(why.to_owned());
        explanation.next.push(format!("pgherdctl explain {} --group {COORDINATOR}", explanation.cluster));
    }
    let own = Vec::from_iter(problems.iter().filter(|it| it.group == Some(group) || it.is_outage_of(group)));
    explanation.reasons.extend(own.iter().map(|problem| problem.text.clone()));
    if is_unlocked || own.iter().any(|problem| problem.is_outage) {
        explanation.reasons.extend(report.and_then(|report| report.impact(group)));
    }
    if is_unlocked || !own.is_empty() {
        explanation.runbook = Some(Runbook::GroupLost);
    }
}

/// What the clients of the coordinator would see during a failover of this group, as a sentence.
pub fn impact_of_failover(report: Option<&GroupsReport>, group: u32) -> String {
    match report.and_then(|report| report.impact(group)) {
        Some(impact) => format!("until there is a new leader, {impact}"),
        None => format!("which shards depend on group {group} is not known: the coordinator does not report it"),
    }
}
