//! What the commands say about the groups of a Citus cluster. Pure.

use std::collections::BTreeSet;

use crate::conditions::{Facts, Health};
use crate::documents::{Explanation, GroupEntry, GroupList, GroupStateWord, HealthFinding, Severity};
use crate::view::{Groups, MembersView, Part, Runbook, advice_in_group, bytes, counted, members};
use pgherd_cluster::ClusterView;
use pgherd_cluster::citus::shards::{DatabaseShards, MoveOrder};
use pgherd_cluster::citus::{COORDINATOR, GroupsReport, is_removed};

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

#[doc(hidden)]
pub fn groups(view: &MembersView) -> Option<HealthFinding> {
    Health::of(&Facts::of(view, 0)).topic("groups")
}

#[doc(hidden)]
pub fn groups_or_doubt(view: &MembersView) -> HealthFinding {
    let found = Health::of(&Facts { coordinator: Some(view), ..Facts::of(view, 0) }).topic("groups");
    found.unwrap_or_else(|| HealthFinding::new("groups", Severity::Unknown, "no group was read"))
}

/// Lets the advice of each finding name its group: the only one, or that of the member or group that it is about.
#[doc(hidden)]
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

#[doc(hidden)]
pub fn settings(view: &MembersView) -> Vec<HealthFinding> {
    Health::of(&Facts::of(view, 0)).all_findings().into_iter().filter(|finding| finding.topic == "citus").collect()
}

/// Names the group in the explanation of its leader, and says what the coordinator knows of a worker.
pub fn add_to(explanation: &mut Explanation, report: Option<&GroupsReport>, group: u32, is_unlocked: bool) {
    explanation.answer = format!("in group {group}, {}", explanation.answer);
    let is_lost = report.is_some_and(|report| report.problems.iter().any(|problem| problem.is_outage_of(group)));
    if is_lost || (is_unlocked && group != COORDINATOR) {
        explanation.runbook = Some(Runbook::GroupLost);
    }
    let unknown = "it is not known whether clients reach this group: the coordinator has no leader that reports that";
    explanation.reasons.extend(match report {
        _ if group == COORDINATOR => None,
        None => Some(unknown.to_owned()),
        Some(report) => report.impact(group).filter(|_| is_unlocked && !is_lost),
    });
}

/// What the clients of the coordinator would see during a failover of this group, as a sentence.
pub fn impact_of_failover(report: Option<&GroupsReport>, group: u32) -> String {
    match report.and_then(|report| report.impact(group)) {
        Some(impact) => format!("until there is a new leader, {impact}"),
        None => format!("which shards depend on group {group} is not known: the coordinator does not report it"),
    }
}
