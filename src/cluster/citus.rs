//! A Citus cluster: several groups, each with its own leader. Group 0, the coordinator, finds the others in its table
//! `pg_dist_node`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::instance::SlotState;
use super::member::Member;
use super::names::MemberName;
use super::tags::is_truthy;
use super::view::ClusterView;

pub mod joining;
pub mod origin;
pub mod points;
pub mod recovery;
pub mod shards;

/// The group that clients connect to.
pub const COORDINATOR: u32 = 0;

/// The setting in a group's dynamic configuration that keeps the coordinator from registering it.
pub const REMOVED: &str = "citus_removed";

/// The versions, without their patch level, that have passed `make test-citus`.
const TESTED_VERSIONS: [&str; 1] = ["13.2"];

/// The value of [`REMOVED`] when the hosts of the group's members have left, too. Earlier agents read it as `true`.
pub const RELEASED: &str = "complete";

/// Whether a drain has released all hosts of a group. Its keys still name them, but they may have other duties now.
pub fn is_released(group: &ClusterView) -> bool {
    group.config_document().and_then(|document| document.get(REMOVED)).is_some_and(|value| value == RELEASED)
}

/// Whether a group was drained.
pub fn is_removed(group: &ClusterView) -> bool {
    group.config_document().and_then(|document| document.get(REMOVED)).is_some_and(is_truthy)
}

/// Whether only the keys of a drained group are left.
pub fn has_left(group: &ClusterView) -> bool {
    is_removed(group) && group.members.is_empty()
}

/// Whether Citus has created this slot to move or split a shard.
pub fn moves_a_shard(slot: &SlotState) -> bool {
    let kinds = [("citus_shard_move_slot_", "pgoutput"), ("citus_shard_split_slot_", "citus")];
    kinds.iter().any(|(prefix, plugin)| slot.name.starts_with(prefix) && slot.plugin.as_deref() == Some(*plugin))
}

/// Why a command of `pgherdctl` must not work on a group, and what to do instead; `None`: it may.
pub fn refusal(command: &str) -> Option<(&'static str, &'static str)> {
    Some(match command {
        "recover" => (
            "the shards of a table are in several groups",
            "begin a copy of the cluster with `pgherdctl clone`, and take the table from there with pg_dump",
        ),
        "upgrade" | "upgrade --rehearse" => (
            "pg_upgrade alone loses the metadata of Citus",
            "see `Major upgrades` in the chapter `Citus` of the manual",
        ),
        _ => return None,
    })
}

/// Where Citus reaches a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct NodeAddress {
    /// `nodename`.
    pub host: String,
    /// `nodeport`.
    pub port: u16,
}

impl NodeAddress {
    /// `None`: the member has published no address.
    pub fn of(member: &Member) -> Option<Self> {
        member.address().map(|(host, port)| Self { host, port })
    }

    /// An address that no server has, for the moment in which two rows exchange theirs. Patroni uses the same.
    pub fn demoted(&self) -> Self {
        Self { host: format!("{}-demoted", self.host), port: self.port }
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// A row of `pg_dist_node`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DistNode {
    /// It stays with the role of a row, whichever server has that role.
    pub id: i32,
    /// The group of the server.
    pub group: u32,
    /// No two rows have the same.
    pub address: NodeAddress,
    /// Statements for the group's shards go there.
    pub is_primary: bool,
    /// It has a copy of the coordinator's metadata.
    pub has_metadata: bool,
    /// Citus takes that copy for current. Otherwise, it refuses DDL.
    pub is_synced: bool,
}

/// What the coordinator knows of one database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct CitusMetadata {
    /// Such as `13.2.2`.
    pub version: String,
    /// The rows of `pg_dist_node`.
    pub nodes: Vec<DistNode>,
    /// See [`NodeAnswer::digest`].
    pub digest: String,
    /// `citus.node_conninfo`.
    pub conninfo: String,
    /// By worker: the entry of its primary row in `pg_dist_poolinfo`, which Citus prefers to the address in the row.
    #[serde(default)]
    pub pools: BTreeMap<u32, String>,
}

impl CitusMetadata {
    /// The row to which the statements for a group go.
    pub fn primary(&self, group: u32) -> Option<&DistNode> {
        self.nodes.iter().find(|node| node.group == group && node.is_primary)
    }

    /// The registered groups.
    pub fn groups(&self) -> BTreeSet<u32> {
        self.nodes.iter().filter(|node| node.is_primary).map(|node| node.group).collect()
    }

    /// Whether this version is known to follow a plain `UPDATE` of `pg_dist_node`, which Citus does not document.
    pub fn is_tested(&self) -> bool {
        let series = self.version.splitn(3, '.').take(2).collect::<Vec<_>>().join(".");
        TESTED_VERSIONS.contains(&series.as_str())
    }

    /// Whether a statement for a lost host ends before the kernel gives up, after about 15 minutes.
    pub fn has_time_limit(&self) -> bool {
        let limit = self.conninfo.split_whitespace().find_map(|word| word.strip_prefix("tcp_user_timeout="));
        limit.is_some_and(|ms| ms.trim_matches('\'') != "0")
    }

    /// Whether Citus takes the copies of all workers for current.
    pub fn is_synced(&self) -> bool {
        self.nodes.iter().all(|node| !node.is_primary || !node.has_metadata || node.is_synced)
    }
}

/// What a server tells the coordinator, over a connection that Citus has opened.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct NodeAnswer {
    /// It is no standby.
    pub accepts_writes: bool,
    /// When its postmaster was started.
    pub started: String,
    /// A hash of the addresses and roles in its `pg_dist_node`.
    pub digest: String,
    /// It knows distributed tables. A server that was created anew under the number of a group does not.
    pub has_tables: bool,
    /// The shards of its group, by its own metadata.
    pub shards: Option<u64>,
    /// The end of a primary's WAL, or how far a standby has replayed it, in bytes.
    pub position: u64,
    /// Its prepared transactions in this database.
    pub prepared: u64,
    /// Those of them that the coordinator has begun, and that have waited for more than a second.
    pub overdue: u64,
    /// The version of Citus that the server has loaded, such as `13.2.2`.
    pub library: Option<String>,
    /// The version of the extension in this database, such as `13.2-1`.
    pub extension: Option<String>,
}

/// The body of `POST /citus`: a worker's leader tells the coordinator's about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupEvent {
    /// What happens.
    #[serde(rename = "type")]
    pub kind: GroupEventKind,
    /// The sender's group.
    pub group: u32,
    /// The sender.
    pub leader: MemberName,
    /// For how many seconds writes may be paused.
    pub timeout: u64,
    /// For how many seconds running writes may go on, before their sessions are ended. Patroni fails on a fraction.
    pub cooldown: u64,
}

/// The kinds of [`GroupEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupEventKind {
    /// It stops its server as soon as it has the answer.
    BeforeDemote,
    /// It promotes its server.
    BeforePromote,
    /// Its server accepts writes.
    AfterPromote,
}

/// What the coordinator's leader publishes in its key, for all databases together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupsReport {
    /// The version of Citus, if it is not a tested one.
    pub untested_version: Option<String>,
    /// See [`CitusMetadata::has_time_limit`].
    pub lacks_time_limit: bool,
    /// Why the last minutes have no consistent point.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub point_failure: Option<String>,
    /// The registered groups.
    pub routes: Vec<GroupRoute>,
    /// What is wrong.
    pub problems: Vec<GroupProblem>,
}

/// A registered group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRoute {
    /// Its number.
    pub group: u32,
    /// Where its statements go, as `host:port`; `None`: that differs between the databases.
    pub primary: Option<String>,
    /// Its shards of distributed tables.
    pub shards: u64,
}

/// Something that is wrong between the coordinator and a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupProblem {
    /// `None`: it concerns all.
    pub group: Option<u32>,
    /// Statements for the group fail.
    pub is_outage: bool,
    /// A sentence without a full stop.
    pub text: String,
}

impl GroupProblem {
    /// Whether it makes the statements for this group fail.
    pub fn is_outage_of(&self, group: u32) -> bool {
        self.is_outage && self.group.is_none_or(|own| own == group)
    }
}

impl GroupsReport {
    /// `None`: the group is not registered.
    pub fn route(&self, group: u32) -> Option<&GroupRoute> {
        self.routes.iter().find(|route| route.group == group)
    }

    /// Takes the routes of one more database in. `shards`: their number in each group.
    pub fn add_database(&mut self, metadata: &CitusMetadata, shards: &BTreeMap<u32, u64>) {
        if !metadata.is_tested() {
            self.untested_version = Some(metadata.version.clone());
        }
        self.lacks_time_limit |= !metadata.has_time_limit();
        for node in metadata.nodes.iter().filter(|node| node.is_primary) {
            let (primary, shards) = (Some(node.address.to_string()), shards.get(&node.group).copied().unwrap_or(0));
            match self.routes.iter_mut().find(|route| route.group == node.group) {
                Some(route) => {
                    route.shards += shards;
                    route.primary.take_if(|known| Some(&*known) != primary.as_ref());
                }
                None => self.routes.push(GroupRoute { group: node.group, primary, shards }),
            }
        }
        self.routes.sort_by_key(|route| route.group);
    }

    /// What clients see while a group has no primary, as a sentence without a full stop.
    pub fn impact(&self, group: u32) -> Option<String> {
        let (own, all) = (self.route(group)?.shards, self.routes.iter().map(|route| route.shards).sum::<u64>());
        Some(match (group, own) {
            (COORDINATOR, _) => "clients of the coordinator reach no shard".to_owned(),
            (_, 0) => format!("group {group} has no shards, but DDL and writes to reference tables fail or wait"),
            (_, own) => format!(
                "statements for {own} of {all} shards, DDL and writes to reference tables fail or wait, because they \
                 need group {group}"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_tested_versions_are_routed_by_update() {
        let cases = [("13.2.2", true), ("13.2", true), ("13.20.1", false), ("12.1.8", false), ("", false)];
        for (version, is_tested) in cases {
            let metadata = CitusMetadata { version: version.into(), ..CitusMetadata::default() };
            assert_eq!(metadata.is_tested(), is_tested, "{version}");
        }
    }

    #[test]
    fn events_are_read_and_written_as_by_patroni() {
        let body = json!({"type": "before_demote", "group": 1, "leader": "w1", "timeout": 30, "cooldown": 10});
        let event: GroupEvent = serde_json::from_value(body.clone()).unwrap();
        assert_eq!((event.kind, json!(event)), (GroupEventKind::BeforeDemote, body));
    }

    #[test]
    fn only_the_slots_of_moves_are_left_to_citus() {
        let cases = [
            ("citus_shard_move_slot_2_10_1", Some("pgoutput"), true),
            ("citus_shard_split_slot_2_10_1", Some("citus"), true),
            ("citus_shard_move_slot_2_10_1", None, false),
            ("citus_feed", Some("pgoutput"), false),
        ];
        for (name, plugin, expected) in cases {
            let slot = SlotState { name: name.into(), plugin: plugin.map(Into::into), ..SlotState::default() };
            assert_eq!(moves_a_shard(&slot), expected, "{name}");
        }
    }
}
