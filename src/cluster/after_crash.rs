//! What a primary knows in advance about a crash of its server.

use serde::{Deserialize, Serialize};

use super::lsn::Lsn;

/// The facts from which the leader and a forecast choose between crash recovery and a failover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AfterCrash {
    /// The end of the primary's WAL.
    pub position: Lsn,
    /// The WAL before it that crash recovery would replay.
    pub recovery_bytes: u64,
    /// After the next crash of the postmaster, another member takes over whichever way is faster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_crashed_often: bool,
    /// Why the leader keeps its place although a standby could be faster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

impl AfterCrash {
    /// The WAL that crash recovery replays if the primary has written up to this position since.
    pub fn recovery_bytes_at(&self, position: Lsn) -> u64 {
        self.recovery_bytes.saturating_add(position.bytes_since(self.position))
    }
}
