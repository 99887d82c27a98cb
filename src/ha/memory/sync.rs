//! What is remembered about synchronous replication.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use pgherd_cluster::{Lsn, SyncState};

/// Synchronous replication.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SyncMemory {
    /// When the managed `synchronous_standby_names` was first and last removed after synchronous mode was switched off,
    /// monotonic.
    pub removed_ms: Option<(u64, u64)>,
    /// `/sync` as it was before this member was elected; kept until its server has become a primary.
    pub before_election: Option<SyncState>,
    /// The last value of `synchronous_standby_names`.
    pub names_seen: Option<String>,
    /// When this value was first seen, monotonic.
    pub names_since_ms: u64,
    /// Commits waited for no standby before, as far as this agent knows.
    pub was_off: bool,
    /// All processes of the server use this value.
    pub is_settled: bool,
    /// The local WAL position at that time: a standby that has received it is confirmed.
    pub confirmed_from: Lsn,
    /// Confirmed standbys that commits wait for, in lower case.
    pub ready: BTreeSet<String>,
    /// `synchronous_standby_names` is set on this standby, in case it is elected.
    pub is_prepared: bool,
    /// Since when `synchronous_standby_names` has not been empty, monotonic.
    pub names_set_ms: Option<u64>,
    /// The checkpointer has read since then that commits must wait for standbys.
    pub is_in_force: bool,
    /// Since when a standby that commits wait for has not been streaming, monotonic.
    pub missing_since_ms: Option<u64>,
    /// The warning that commits block because there are no standbys was logged.
    pub is_strict_warned: bool,
    /// Since when this standby publishes `nosync`, because it is about to stop, monotonic.
    pub nosync_since_ms: Option<u64>,
    /// When the DCS was last unreachable, monotonic.
    pub cut_off_ms: Option<u64>,
    /// Since when the server has not used the `synchronous_standby_names` that the agent assigns, monotonic.
    pub assigning_since_ms: Option<u64>,
    /// Members whose name another WAL receiver uses, in lower case, and since when it has been gone, monotonic.
    pub namesakes: BTreeMap<String, Option<u64>>,
    /// Members that have streamed from their replication slot on this primary, in lower case.
    pub on_own_slot: BTreeSet<String>,
    /// Members that report that they do not stream although a WAL sender has their name, and since when, monotonic.
    pub denied_since_ms: BTreeMap<String, u64>,
}
