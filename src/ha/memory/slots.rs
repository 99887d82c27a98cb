//! What is remembered about replication slots.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use pgherd_cluster::MemberName;
use pgherd_cluster::slots::SlotUse;

/// Replication slots.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotMemory {
    /// When the slot of each absent member was last in use, monotonic.
    pub last_seen_ms: BTreeMap<String, u64>,
    /// The slots whose creation was ordered and that did not exist in the last observation. A new slot is checked again
    /// soon.
    pub ordered: BTreeSet<String>,
    /// The permanent slots that PostgreSQL synchronises itself. A warning about each of them was logged.
    pub synchronised: BTreeSet<String>,
    /// Logical slots are not copied before this time, monotonic.
    pub copy_hold_ms: Option<u64>,
    /// Since when this standby has lacked the copy of a logical slot, monotonic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_since_ms: Option<u64>,
    /// By the name of a logical slot: the restarts of this standby for copies of that slot.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub copy_restarts: BTreeMap<String, CopyRestarts>,
    /// Whether `hot_standby_feedback` was last forced; `None`: nothing was ordered yet.
    pub is_feedback_forced: Option<bool>,
    /// The existing slots that the agent has asked for. `true`: a permanent slot; `false`: that of a member.
    pub ours: BTreeMap<String, bool>,
    /// The agent tracks client activity on these replication slots.
    pub uses: BTreeMap<String, SlotUse>,
    /// The slots of consumers when they were last observed, and when that server was started.
    pub consumers: (BTreeSet<String>, Option<String>),
    /// The slot for the other site was moved to spare the disk, and has not been used since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_site_wal_given_up: bool,
}

/// How often a standby has restarted to copy one logical slot from one leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyRestarts {
    /// The leader that has the original.
    pub leader: Option<MemberName>,
    /// The number of restarts.
    pub count: u32,
    /// The end of the last restart, monotonic.
    pub last_ms: u64,
    /// The log says that the last copy was in vain.
    pub is_reported: bool,
}
