//! What is remembered about whether the local data are the present ones.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use pgherd_cluster::MemberName;

/// Whether the local data, and the DCS with them, may have returned from an image, a snapshot or a backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecencyMemory {
    /// The data were out of this agent's sight, and have not been compared with the other members' since.
    pub is_in_doubt: bool,
    /// When they were last out of its sight, monotonic.
    pub since_ms: u64,
    /// Since then, the server has streamed, or the data were copied, while another member led.
    pub has_followed: bool,
    /// The members to ask, with their REST addresses: all that were known at any time since then.
    pub members: BTreeMap<MemberName, String>,
    /// The standby from which this member fetches the WAL that it lacks, while there is no leader.
    pub source: Option<MemberName>,
}
