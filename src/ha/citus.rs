//! The rules by which the coordinator's leader keeps `pg_dist_node` equal to the DCS, for one database.
//!
//! Each group is *routed* by itself: its primary row follows its leader ([`moves_to`]). The rest is [`Upkeep`], which
//! concerns all groups. The rules are stateless, so a new leader or agent corrects the rows that it reads.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use pgherd_cluster::citus::{
    self, COORDINATOR, CitusMetadata, DistNode, GroupProblem, GroupsReport, NodeAddress, NodeAnswer,
};
use pgherd_cluster::{ClusterView, Member, MemberName};

#[cfg(test)]
mod tests;

/// A group as the DCS has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WantedGroup {
    /// The holder of the leader key. Its server may not accept writes yet.
    pub leader: Option<NodeAddress>,
    /// The running replicas without the tag `noloadbalance`.
    pub replicas: Vec<NodeAddress>,
    /// The streaming replicas that may serve reads during a pause; the candidate of a switchover comes first.
    pub stand_ins: Vec<NodeAddress>,
    /// It was drained.
    pub is_removed: bool,
}

/// All groups, as the coordinator's leader `me` sees them. Its view may be older than its leadership.
pub fn wanted_groups(view: &ClusterView, me: &MemberName) -> BTreeMap<u32, WantedGroup> {
    let workers = view.workers.iter().map(|(number, group)| (*number, wanted_group(group, group.leader_name())));
    workers.chain([(COORDINATOR, WantedGroup { is_removed: false, ..wanted_group(view, Some(me)) })]).collect()
}

fn wanted_group(view: &ClusterView, leader: Option<&MemberName>) -> WantedGroup {
    let others = || view.members.iter().filter(|member| Some(&member.name) != leader && member.is_running());
    let candidate = view.failover_request().and_then(|request| request.candidate.as_ref());
    let is_candidate = |member: &Member| Some(&member.name) == candidate;
    let may_read = |member: &&Member| !member.tags().noloadbalance();
    let mut stand_ins: Vec<&Member> =
        others().filter(|it| it.is_streaming() && (is_candidate(it) || may_read(it))).collect();
    stand_ins.sort_by_key(|member| (!is_candidate(member), member.tags().nofailover()));
    WantedGroup {
        leader: leader.and_then(|name| view.member(name)).and_then(NodeAddress::of),
        replicas: others().filter(may_read).filter_map(NodeAddress::of).collect(),
        stand_ins: stand_ins.into_iter().filter_map(NodeAddress::of).collect(),
        is_removed: citus::is_removed(view),
    }
}

/// The new addresses of rows, by their IDs and in this order, after which the primary row of a group names `target`. A
/// row that has that address gets the old one in exchange. Empty: there is nothing to do.
///
/// # Errors
///
/// The address is the primary of another group, whose shards would be lost to the coordinator.
pub fn moves_to(metadata: &CitusMetadata, group: u32, target: &NodeAddress) -> Result<Vec<(i32, NodeAddress)>, String> {
    let Some(primary) = metadata.primary(group).filter(|row| row.address != *target) else { return Ok(Vec::new()) };
    let last = (primary.id, target.clone());
    match metadata.nodes.iter().find(|row| row.address == *target) {
        None => Ok(vec![last]),
        Some(other) if other.is_primary => {
            Err(format!("{target} is registered as the primary of group {}", other.group))
        }
        Some(other) => Ok(vec![(primary.id, primary.address.demoted()), (other.id, primary.address.clone()), last]),
    }
}

/// What the coordinator's leader has seen.
#[derive(Clone, Copy, Debug)]
pub struct RoutingFacts<'a> {
    /// Its own.
    pub metadata: &'a CitusMetadata,
    /// The groups in the DCS.
    pub wanted: &'a BTreeMap<u32, WantedGroup>,
    /// For each of [`addresses_to_ask`], the answer, or why there is none.
    pub answers: &'a BTreeMap<u32, Result<NodeAnswer, String>>,
    /// The number of shards in each group that has any.
    pub shards: &'a BTreeMap<u32, u64>,
    /// The groups whose writes are paused. Their primary rows may name standbys.
    pub paused: &'a BTreeSet<u32>,
}

/// The server of each group that the coordinator depends on: the registered primary, else the leader of a new group.
pub fn addresses_to_ask(metadata: &CitusMetadata, wanted: &BTreeMap<u32, WantedGroup>) -> BTreeMap<u32, NodeAddress> {
    let new =
        wanted.iter().filter(|(_, it)| !it.is_removed).filter_map(|(group, it)| Some((*group, it.leader.clone()?)));
    let registered = metadata.nodes.iter().filter(|row| row.is_primary).map(|row| (row.group, row.address.clone()));
    new.chain(registered).collect()
}

/// The outages that need no question to a worker, and are not in `report` yet.
pub fn evident_outages(
    report: &GroupsReport,
    wanted: &BTreeMap<u32, WantedGroup>,
    paused: &BTreeSet<u32>,
) -> Vec<GroupProblem> {
    let is_reported = |group: u32| report.problems.iter().any(|it| it.is_outage && it.group == Some(group));
    let outage = |group: u32| {
        let text = match wanted.get(&group).and_then(|it| it.leader.as_ref()) {
            _ if paused.contains(&group) => format!("writes to group {group} are paused until it has a primary again"),
            None => format!("group {group} has no leader"),
            Some(_) => return None,
        };
        Some(GroupProblem { group: Some(group), is_outage: true, text })
    };
    let workers = report.routes.iter().map(|route| route.group).filter(|it| *it != COORDINATOR && !is_reported(*it));
    workers.filter_map(outage).collect()
}

/// A step that concerns all groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upkeep {
    /// Let Citus send its rows to the workers, by changing this one and changing it back.
    Announce(DistNode),
    /// Commit or roll back the prepared transactions that were left on workers.
    Recover,
    /// Add the primary row of a new group.
    Register(u32, NodeAddress),
    /// Add the row of a replica.
    AddReplica(u32, NodeAddress),
    /// Remove the row of a replica. A primary row is only removed by `group drain`.
    RemoveReplica(u32, NodeAddress),
}

/// The kinds of problems of a group, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupTrouble {
    /// Its leader is not where the statements go.
    Misrouted,
    /// The registered primary lacks the data.
    Empty,
    /// The registered primary does not answer, accepts no writes, has other shards, or has two versions of Citus.
    Unusable,
    /// It has a leader, and no row.
    Unregistered,
    /// Prepared transactions hold their locks there.
    Prepared,
    /// Its copy of the metadata, or its extension, is not current.
    OutOfSync,
}

/// Citus refuses statements while its library and its extension differ in the first two numbers of their versions.
/// Recent releases accept a difference of one minor version, so that difference is no certain outage.
fn version_conflict(group: u32, answer: &NodeAnswer) -> Option<GroupProblem> {
    let series = |version: &str| -> Option<(u32, u32)> {
        let mut numbers = version.split(|c: char| !c.is_ascii_digit());
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    };
    let (library, extension) = (answer.library.as_deref()?, answer.extension.as_deref()?);
    let (loaded, created) = (series(library)?, series(extension)?);
    let remedy = match loaded.cmp(&created) {
        Ordering::Equal => return None,
        Ordering::Greater => "`ALTER EXTENSION citus UPDATE`",
        Ordering::Less => "the newer package and a restart",
    };
    let text =
        format!("group {group} runs Citus {library} with the extension of {extension}, so its leader needs {remedy}");
    let is_outage = loaded.0 != created.0 || loaded.1.abs_diff(created.1) > 1;
    Some(GroupProblem { group: Some(group), is_outage, text })
}

impl RoutingFacts<'_> {
    fn primaries(&self) -> impl Iterator<Item = &DistNode> {
        self.metadata.nodes.iter().filter(|row| row.is_primary)
    }

    fn writable(&self, group: u32) -> Option<&NodeAnswer> {
        self.answers.get(&group)?.as_ref().ok().filter(|answer| answer.accepts_writes)
    }

    fn has_other_rows(&self, row: &DistNode) -> bool {
        let differs = self.writable(row.group).is_some_and(|answer| answer.digest != self.metadata.digest);
        row.group != COORDINATOR && row.has_metadata && differs
    }

    /// The steps to take now, in order. `is_sync_overdue`: Citus has had enough time to update the workers by itself.
    pub fn upkeep(&self, is_sync_overdue: bool) -> Vec<Upkeep> {
        // The workers must not learn of a standby as a primary, and it shows no prepared transactions.
        let is_standby = |row: &DistNode| matches!(self.answers.get(&row.group), Some(Ok(it)) if !it.accepts_writes);
        if !self.paused.is_empty() || self.primaries().any(is_standby) {
            return Vec::new();
        }
        let has_overdue = self.primaries().any(|row| self.writable(row.group).is_some_and(|it| it.overdue > 0));
        let mut steps = Vec::from_iter(has_overdue.then_some(Upkeep::Recover));
        // The other steps lock `pg_dist_node` while they wait for every worker, which would delay the next failover.
        if !self.primaries().all(|row| self.writable(row.group).is_some()) {
            return steps;
        }
        let is_synced = self.metadata.is_synced();
        if is_synced && !self.primaries().any(|row| self.has_other_rows(row)) {
            steps.extend(self.registrations());
        } else if is_synced || is_sync_overdue {
            // The change of a primary row locks the shards of its group, and the coordinator usually has none.
            let row = self.metadata.nodes.iter().min_by_key(|row| (row.is_primary, row.group));
            steps.extend(row.cloned().map(Upkeep::Announce));
        }
        steps
    }

    fn registrations(&self) -> Vec<Upkeep> {
        let nodes = &self.metadata.nodes;
        let is_free = |address: &&NodeAddress| nodes.iter().all(|row| row.address != **address);
        let own = self.wanted.get(&COORDINATOR).and_then(|group| group.leader.clone());
        if self.metadata.primary(COORDINATOR).is_none() {
            return Vec::from_iter(own.map(|address| Upkeep::Register(COORDINATOR, address)));
        }
        let is_gone = |row: &&DistNode| match self.wanted.get(&row.group) {
            Some(group) if group.is_removed => true,
            Some(group) => self.is_routed(row.group) && !group.replicas.contains(&row.address),
            // Its keys may be lost for a moment.
            None => false,
        };
        let gone = nodes.iter().filter(|row| !row.is_primary).filter(is_gone);
        let mut steps: Vec<Upkeep> = gone.map(|row| Upkeep::RemoveReplica(row.group, row.address.clone())).collect();
        for (number, group) in self.wanted.iter().filter(|(_, group)| !group.is_removed) {
            if self.is_routed(*number) {
                steps.extend(group.replicas.iter().filter(is_free).map(|it| Upkeep::AddReplica(*number, it.clone())));
            } else if self.metadata.primary(*number).is_none() && self.writable(*number).is_some() {
                steps.extend(group.leader.iter().filter(is_free).map(|it| Upkeep::Register(*number, it.clone())));
            }
        }
        steps
    }

    fn is_routed(&self, group: u32) -> bool {
        let leader = self.wanted.get(&group).and_then(|it| it.leader.as_ref());
        self.metadata.primary(group).is_some_and(|row| Some(&row.address) == leader)
    }

    /// The worst problem of each group that is not paused.
    pub fn troubles(&self) -> Vec<(GroupTrouble, GroupProblem)> {
        // A coordinator that refuses statements cannot ask the workers, so their errors say nothing about them.
        let conflict = self.writable(COORDINATOR).and_then(|answer| version_conflict(COORDINATOR, answer));
        if let Some(problem) = conflict.filter(|it| it.is_outage) {
            return vec![(GroupTrouble::Unusable, problem)];
        }
        let groups = addresses_to_ask(self.metadata, self.wanted);
        let of_group = |(group, address): (u32, NodeAddress)| {
            let (kind, text) = self.trouble(group, &address).filter(|_| !self.paused.contains(&group))?;
            let is_outage = kind <= GroupTrouble::Unusable && group != COORDINATOR;
            Some((kind, GroupProblem { group: Some(group), is_outage, text }))
        };
        groups.into_iter().filter_map(of_group).collect()
    }

    /// Names what the operator must change before the registered primary of a group can run statements.
    fn misconfiguration(&self, row: &DistNode, answer: &Result<NodeAnswer, String>) -> Option<String> {
        let DistNode { id, group, .. } = row;
        let failure = match answer {
            Ok(answer) if answer.accepts_writes => {
                return version_conflict(*group, answer).filter(|it| it.is_outage).map(|it| it.text);
            }
            Ok(_) => "a standby answers",
            Err(why) => why.as_str(),
        };
        let entry = self.metadata.pools.get(group)?;
        Some(format!(
            "statements for group {group} follow the entry `{entry:.200}` of node {id} in pg_dist_poolinfo, which no \
             change of the leader updates: {failure}"
        ))
    }

    fn trouble(&self, group: u32, address: &NodeAddress) -> Option<(GroupTrouble, String)> {
        let answer = self.answers.get(&group)?;
        let Some(row) = self.metadata.primary(group) else {
            let owner = self.metadata.nodes.iter().find(|row| row.address == *address);
            let taken = owner.map(|row| format!(": {address} is registered in group {}", row.group));
            let why = taken.or_else(|| answer.as_ref().err().map(|why| format!(": {why}"))).unwrap_or_default();
            return Some((GroupTrouble::Unregistered, format!("group {group} is not registered yet{why}")));
        };
        let leader = self.wanted.get(&group).and_then(|it| it.leader.as_ref());
        if let Some(text) = self.misconfiguration(row, answer).filter(|_| leader == Some(address)) {
            return Some((GroupTrouble::Unusable, text));
        }
        let expected = self.shards.get(&group).copied().unwrap_or(0);
        Some(match (leader.filter(|leader| *leader != address), answer) {
            (Some(leader), _) => (
                GroupTrouble::Misrouted,
                format!("statements for group {group} go to {address}, but its leader is at {leader}"),
            ),
            (None, Err(why)) => (GroupTrouble::Unusable, format!("the coordinator cannot use group {group}: {why}")),
            (None, Ok(answer)) if !answer.accepts_writes => {
                (GroupTrouble::Unusable, format!("statements for group {group} go to {address}, which is a standby"))
            }
            (None, Ok(answer)) if !answer.has_tables && row.has_metadata && self.shards.contains_key(&group) => (
                GroupTrouble::Empty,
                format!("the primary of group {group} has none of its shards, as if it had been created anew"),
            ),
            (None, Ok(NodeAnswer { shards: Some(own), .. })) if *own != expected && row.has_metadata => (
                GroupTrouble::Unusable,
                format!(
                    "group {group} has {own} shards, and the coordinator expects {expected}: their data are of different times"
                ),
            ),
            (None, Ok(answer)) if answer.overdue > 0 => (
                GroupTrouble::Prepared,
                format!("prepared transactions of the coordinator hold locks in group {group}: {}", answer.overdue),
            ),
            (None, Ok(_)) if self.has_other_rows(row) || (row.has_metadata && !row.is_synced) => (
                GroupTrouble::OutOfSync,
                format!("the metadata of group {group} are out of sync, so DDL and joins between groups may fail"),
            ),
            (None, Ok(answer)) => (GroupTrouble::OutOfSync, version_conflict(group, answer)?.text),
        })
    }
}
