//! Whether a new host may become a member of a group, and when the coordinator uses that group.

use serde::{Deserialize, Serialize};

use super::{COORDINATOR, GroupsReport, NodeAddress, is_removed};
use crate::report::MemberReport;
use crate::view::ClusterView;

/// What a new host finds under the number of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupState {
    /// The number is not in use.
    New,
    /// The group has data and members.
    Running,
    /// It has keys, and no members.
    Silent,
    /// The coordinator needs it, and its keys are deleted.
    Lost,
    /// `group drain` has removed it.
    Drained,
    /// It is new or lost: the coordinator does not say.
    Unknown,
}

/// Where a new member has its data from, unless it copies them from another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstData {
    /// It creates empty databases.
    Empty,
    /// Its data directory has some.
    Own,
    /// From the group's backups.
    Backup,
}

/// The keys of a group, among `all` that the coordinator reads.
pub fn keys_of(all: &ClusterView, group: u32) -> Option<&ClusterView> {
    if group == COORDINATOR { Some(all) } else { all.workers.get(&group) }
}

fn report(all: &ClusterView) -> Option<GroupsReport> {
    // Without its own row, the coordinator has not read its table yet.
    MemberReport::of(&all.leader_member()?.data).groups.filter(|report| report.route(COORDINATOR).is_some())
}

impl GroupState {
    /// `all`: the keys of all groups.
    pub fn of(all: &ClusterView, group: u32) -> Self {
        match (keys_of(all, group), report(all)) {
            (Some(keys), _) if is_removed(keys) => Self::Drained,
            (Some(keys), _) if keys.system_id().is_some() && keys.members.is_empty() => Self::Silent,
            (Some(keys), _) if keys.system_id().is_some() => Self::Running,
            _ if group == COORDINATOR => Self::Lost,
            (_, Some(report)) if report.route(group).is_some() => Self::Lost,
            (_, Some(_)) => Self::New,
            (_, None) => Self::Unknown,
        }
    }

    /// Why a host must not join, and the next step; `None`: it may.
    pub fn obstacle(self, data: FirstData, cluster: &str, group: u32) -> Option<String> {
        use FirstData::{Backup, Empty, Own};
        let remove = format!("pgherdctl remove {cluster} --group {group}");
        let why = match (self, data) {
            (Self::New, Empty) | (Self::Running, Empty | Own) | (Self::Silent, Own) | (Self::Lost, Own | Backup) => {
                return None;
            }
            (Self::New, Own) => "is new, and this host has data; set them aside, as `pgherd reset` does".to_owned(),
            (Self::New, Backup) => "is not known to the coordinator; leave out --restore, or check --group".to_owned(),
            (Self::Running, Backup) => "has members, whose data this host can copy; leave out --restore".to_owned(),
            (Self::Silent, Empty | Backup) => format!(
                "has no member whose data this host could copy; start one. If all are lost for good, run `{remove}` on \
                 a member, and join with --restore"
            ),
            (Self::Lost, Empty) => "has lost its data; add --restore for those of its backups, or wait for the host \
                                    that restores them. See: pgherdctl runbook group-lost"
                .to_owned(),
            (Self::Drained, Empty | Own | Backup) => {
                format!("was drained; choose another number, or free this one on a member: {remove}")
            }
            (Self::Unknown, Empty | Own | Backup) => format!(
                "cannot begin while the coordinator does not report its groups; see on a member: pgherdctl explain \
                 {cluster} --group {COORDINATOR}"
            ),
        };
        Some(format!("group {group} of {cluster} {why}"))
    }
}

/// Why the coordinator does not send the statements for a group to its leader yet; `None`: it does, in all databases.
pub fn lack_of_route(all: &ClusterView, group: u32) -> Option<String> {
    let Some(report) = all.leader_member().and_then(|leader| MemberReport::of(&leader.data).groups) else {
        return Some("it has no leader that reports its groups".to_owned());
    };
    let leader = keys_of(all, group).and_then(ClusterView::leader_member).and_then(NodeAddress::of);
    let route = report.route(group).and_then(|route| route.primary.clone());
    let is_routed = leader.is_some_and(|leader| route == Some(leader.to_string()));
    // The trouble of another group counts only if it may be the cause.
    // While one is lost, no worker gets the new rows.
    let is_whole = report.problems.iter().all(|problem| !problem.is_outage);
    let problems =
        report.problems.iter().filter(|it| !is_routed || (it.group == Some(group) && (it.is_outage || is_whole)));
    let texts = Vec::from_iter(problems.map(|problem| problem.text.as_str()));
    match texts.is_empty() {
        true => (!is_routed).then(|| "it has no row for the group's leader".to_owned()),
        false => Some(texts.join("; ")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{ConfigKey, LeaderKey, Member, Version};

    fn running(report: &Value) -> ClusterView {
        let data = json!({"conn_url": "postgres://a:1/postgres", "groups": report}).as_object().unwrap().clone();
        ClusterView {
            initialize: Some("7000000000000000001".to_owned()),
            leader: Some(LeaderKey { name: "a".into(), version: Version::new(1), session: None }),
            members: vec![Member { data, ..Member::unknown("a".into()) }],
            ..ClusterView::default()
        }
    }

    /// The coordinator has rows for these groups.
    fn cluster(rows: &[u32], problems: &Value, worker: Option<ClusterView>) -> ClusterView {
        let routes = Vec::from_iter(rows.iter().map(|group| json!({"group": group, "primary": "a:1", "shards": 0})));
        let workers = worker.map(|keys| (1, keys)).into_iter().collect();
        ClusterView { workers, ..running(&json!({"routes": routes, "problems": problems})) }
    }

    #[test]
    fn no_host_replaces_the_data_of_a_group_by_empty_ones() {
        let worker = || running(&Value::Null);
        let document = json!({"citus_removed": true}).as_object().cloned();
        let drained = ClusterView { config: Some(ConfigKey { version: Version::new(1), document }), ..worker() };
        let beginning = ClusterView { initialize: Some(String::new()), ..worker() };
        // Who may join: with empty data, with own ones, from a backup.
        let cases = [
            (&[0][..], None, [true, false, false]),
            (&[0], Some(beginning.clone()), [true, false, false]),
            (&[0, 1], Some(worker()), [true, true, false]),
            (&[], Some(worker()), [true, true, false]),
            (&[0, 1], Some(ClusterView { members: Vec::new(), ..worker() }), [false, true, false]),
            (&[0, 1], None, [false, true, true]),
            (&[0, 1], Some(beginning), [false, true, true]),
            (&[0], Some(drained), [false; 3]),
            (&[], None, [false; 3]),
        ];
        for (rows, keys, expected) in cases {
            let state = GroupState::of(&cluster(rows, &json!([]), keys), 1);
            let kinds = [FirstData::Empty, FirstData::Own, FirstData::Backup];
            assert_eq!(kinds.map(|data| state.obstacle(data, "demo", 1).is_none()), expected, "{rows:?} {state:?}");
        }
    }

    #[test]
    fn a_group_is_used_if_it_has_its_row_and_no_problem() {
        let problem = |group: u32| json!([{"group": group, "is_outage": false, "text": "why"}]);
        let cases = [
            (&[0, 1][..], problem(2), None),
            (&[0, 1], problem(1), Some("why")),
            (&[0], problem(2), Some("why")),
            (&[0], json!([]), Some("it has no row for the group's leader")),
        ];
        for (rows, problems, expected) in cases {
            assert_eq!(lack_of_route(&cluster(rows, &problems, Some(running(&Value::Null))), 1).as_deref(), expected);
        }
    }
}
