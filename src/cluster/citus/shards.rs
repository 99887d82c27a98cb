//! Where the shards of a Citus cluster are, and how they move.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::COORDINATOR;
use crate::ClusterView;
use crate::tags::is_truthy;

/// The order of `group rebalance` or `group drain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveOrder {
    /// The group to empty and remove; `None`: the shards are spread over all groups.
    pub drain: Option<u32>,
    /// Writes to a shard wait while it moves. Otherwise it is replicated, which needs a replica identity.
    pub block_writes: bool,
}

/// The shards of one database. `GET /groups` returns a list of these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseShards {
    /// The database.
    pub name: String,
    /// The registered groups.
    pub groups: Vec<GroupShards>,
    /// The job that moves shards now.
    pub job: Option<MoveJob>,
    /// What a rebalancing would move; only if that was asked for, and no job runs.
    pub plan: Vec<PlannedMoves>,
    /// The distributed tables without a replica identity.
    pub keyless_tables: Vec<String>,
    /// The reference tables without one that some group lacks. Every job copies them first.
    pub keyless_references: Vec<String>,
    /// Only in the first entry: the other databases that have workers, and are not configured.
    pub unmanaged: Vec<String>,
}

/// The shards of distributed tables in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupShards {
    /// Its number.
    pub group: u32,
    /// `shouldhaveshards`: new and moved shards may be placed there.
    pub takes_shards: bool,
    /// How many it has.
    pub shards: u64,
    /// Their size in bytes; `None`: not known.
    pub bytes: Option<u64>,
    /// The tables that they belong to.
    pub tables: Vec<String>,
}

/// The shards that would move from one group to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedMoves {
    /// The group that has them.
    pub from: u32,
    /// The group that gets them.
    pub to: u32,
    /// How many.
    pub shards: u64,
    /// Their size in bytes; `None`: not known.
    pub bytes: Option<u64>,
    /// The tables that they belong to.
    pub tables: Vec<String>,
}

/// A job of Citus's rebalancer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveJob {
    /// `job_id` in `pg_dist_background_job`.
    pub id: i64,
    /// Its `state` there.
    pub state: String,
    /// The shards that it has moved.
    pub moved: u64,
    /// All shards that it moves.
    pub shards: u64,
    /// The last error of a move that is not done. Citus repeats a move several times.
    pub error: Option<String>,
}

impl MoveJob {
    /// Whether Citus still works on it.
    pub fn is_open(&self) -> bool {
        !matches!(self.state.as_str(), "finished" | "cancelled" | "failed")
    }
}

impl DatabaseShards {
    /// `None`: the group is not registered.
    pub fn group(&self, group: u32) -> Option<&GroupShards> {
        self.groups.iter().find(|it| it.group == group)
    }
}

impl MoveOrder {
    /// The command of `pgherdctl` that gives it.
    pub fn command(&self) -> &'static str {
        if self.drain.is_some() { "group drain" } else { "group rebalance" }
    }

    /// Why the order cannot be carried out, and what to do; `None`: it can. `view` has all groups. Without `drain`,
    /// `databases` need a plan.
    pub fn obstacle_in(&self, view: &ClusterView, databases: &[DatabaseShards]) -> Option<(String, String)> {
        let Some(group) = self.drain.filter(|group| *group != COORDINATOR) else { return self.obstacle(databases) };
        if !view.workers.contains_key(&group) && databases.iter().all(|it| it.group(group).is_none()) {
            return Some((format!("there is no group {group}"), "see: pgherdctl group list".to_owned()));
        }
        if let Some(member) = view.members.iter().find(|member| !member.runs_pgherd()) {
            let why = format!("{} of the coordinator runs Patroni, which would register the group again", member.name);
            return Some((why, "first let pgherd run all members of group 0".to_owned()));
        }
        let pause = view.workers.get(&group).and_then(|keys| keys.config_document()?.get("pause"));
        if pause.is_some_and(is_truthy) {
            let why = format!("group {group} is in maintenance mode, so its servers would go on running");
            return Some((why, format!("pgherdctl resume --group {group}")));
        }
        self.obstacle(databases)
    }

    fn obstacle(&self, databases: &[DatabaseShards]) -> Option<(String, String)> {
        if self.drain == Some(COORDINATOR) {
            return Some(("group 0 is the coordinator".to_owned(), "name a worker with --group".to_owned()));
        }
        if let Some(name) = databases.iter().flat_map(|it| &it.unmanaged).next().filter(|_| self.drain.is_some()) {
            let why = format!("database {name} uses Citus, too, and its shards would stay in the group");
            return Some((why, "add it to `citus.databases` of all members, and reload them".to_owned()));
        }
        let mut keyless = Vec::new();
        for database in databases {
            let drained = self.drain.and_then(|group| database.group(group));
            let is_other =
                |it: &GroupShards| it.takes_shards && it.group != COORDINATOR && Some(it.group) != self.drain;
            if let Some(last) = drained.filter(|_| !database.groups.iter().any(is_other)) {
                let why = format!("group {} is the last worker that takes shards", last.group);
                return Some((why, "first add another group".to_owned()));
            }
            let moving: BTreeSet<&String> = match self.drain {
                Some(_) => drained.iter().flat_map(|group| &group.tables).collect(),
                None => database.plan.iter().flat_map(|moves| &moves.tables).collect(),
            };
            let tables = database.keyless_tables.iter().filter(|table| moving.contains(table));
            let references = database.keyless_references.iter().filter(|_| !moving.is_empty());
            let named = |table: &String| match databases {
                [_] => table.clone(),
                _ => format!("{table} in {}", database.name),
            };
            keyless.extend(tables.chain(references).map(named));
        }
        let why = format!("these tables have no primary key or other replica identity: {}", keyless.join(", "));
        let next = "give them one; or add --block-writes, with which writes to each shard wait while it moves";
        (!keyless.is_empty() && !self.block_writes).then(|| (why, next.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_in_maintenance_mode_is_not_drained() {
        for is_paused in [false, true] {
            let document = Some(serde_json::Map::from_iter([("pause".to_owned(), is_paused.into())]));
            let config = Some(crate::view::ConfigKey { version: crate::Version::default(), document });
            let worker = ClusterView { config, ..ClusterView::default() };
            let view = ClusterView { workers: [(2, worker)].into(), ..ClusterView::default() };
            let obstacle = MoveOrder { drain: Some(2), block_writes: false }.obstacle_in(&view, &[]);
            assert_eq!(obstacle.map(|(_, next)| next), is_paused.then(|| "pgherdctl resume --group 2".to_owned()));
        }
    }

    #[test]
    fn an_order_is_refused_only_for_what_it_would_move() {
        let group = |group, tables: &[&str]| GroupShards {
            group,
            takes_shards: group != COORDINATOR,
            tables: tables.iter().map(ToString::to_string).collect(),
            ..GroupShards::default()
        };
        let groups = vec![group(0, &[]), group(1, &["log", "sums"]), group(2, &["sums"])];
        let usual = DatabaseShards { groups, keyless_tables: vec!["log".into()], ..DatabaseShards::default() };
        let plan = vec![PlannedMoves { tables: vec!["log".into()], ..PlannedMoves::default() }];
        let planned = DatabaseShards { plan, ..usual.clone() };
        let with_reference = DatabaseShards { keyless_references: vec!["codes".into()], ..usual.clone() };
        let alone = DatabaseShards { groups: usual.groups[..2].to_vec(), ..usual.clone() };
        let beside_other = DatabaseShards { unmanaged: vec!["extra".into()], ..usual.clone() };
        let cases = [
            (Some(2), true, &beside_other, Some("database extra uses Citus")),
            (None, false, &beside_other, None),
            (None, false, &usual, None),
            (None, false, &with_reference, None),
            (None, false, &planned, Some("identity: log")),
            (None, true, &planned, None),
            (Some(0), true, &usual, Some("is the coordinator")),
            (Some(1), false, &usual, Some("identity: log")),
            (Some(2), false, &usual, None),
            (Some(2), false, &with_reference, Some("identity: codes")),
            (Some(1), true, &alone, Some("the last worker")),
            // An earlier attempt has removed its rows.
            (Some(2), false, &alone, None),
        ];
        for (drain, block_writes, database, expected) in cases {
            let why = MoveOrder { drain, block_writes }.obstacle(std::slice::from_ref(database)).map(|(why, _)| why);
            let is_right = expected.map_or(why.is_none(), |words| why.as_ref().is_some_and(|why| why.contains(words)));
            assert!(is_right, "{drain:?}, {block_writes}: {why:?}");
        }
    }
}
