//! The document of `group list`.

use serde::Serialize;

use super::Document;

/// The groups of a Citus cluster: `group list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct GroupList {
    /// The cluster.
    pub cluster: String,
    /// In the order of their numbers.
    pub groups: Vec<GroupEntry>,
    /// What is wrong between the coordinator and the groups, one sentence each.
    pub problems: Vec<String>,
    /// What else there is to know, one sentence each.
    pub remarks: Vec<String>,
    /// The commands that help.
    pub next: Vec<String>,
}

impl Document for GroupList {
    const KIND: &'static str = "GroupList";
}

/// A group, with the shards of all databases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct GroupEntry {
    /// Its number; 0 is the coordinator.
    pub group: u32,
    /// The holder of its leader key.
    pub leader: Option<String>,
    /// The members that have a key.
    pub members: Vec<String>,
    /// What it is to the coordinator.
    pub state: GroupStateWord,
    /// Its shards of distributed tables.
    pub shards: Option<u64>,
    /// Their size.
    pub bytes: Option<u64>,
    /// The tables that they belong to, each after its database and a colon.
    pub tables: Vec<String>,
}

/// What a group is to the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum GroupStateWord {
    /// Clients connect to it.
    Coordinator,
    /// It serves its shards, and takes more.
    Active,
    /// It serves its shards, and takes no more.
    Draining,
    /// Statements for it fail.
    Lost,
    /// The coordinator has no row for it yet.
    Unregistered,
    /// It was drained.
    Removed,
    /// The coordinator has not answered.
    Unknown,
}

impl GroupStateWord {
    /// As in the document.
    pub fn word(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Lost => "lost",
            Self::Unregistered => "unregistered",
            Self::Removed => "removed",
            Self::Unknown => "unknown",
        }
    }
}
