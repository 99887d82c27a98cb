//! What the other members learn about the WAL of this one while its server cannot be queried.

use pgherd_cluster::{PostgresState, WalOnDisk};

use super::memory::{DemoteMode, Memory, RewindState};
use super::observation::Observation;

/// The WAL of a server that does not know its position yet, and whether this member will take part in an election.
/// `None`: the server knows it, or there are no complete data.
pub fn wal_on_disk(seen: &Observation, memory: &Memory) -> Option<WalOnDisk> {
    seen.instance.wal_on_disk.map(|wal| WalOnDisk { returns: returns(seen, memory), ..wal })
}

/// Whether others should wait for this member if it has more WAL. A member that has left the leadership to them, or
/// whose server does not start, would only delay them.
fn returns(seen: &Observation, memory: &Memory) -> bool {
    let instance = &seen.instance;
    let cannot_start = instance.state == Some(PostgresState::StartFailed) || instance.obstacle.is_some();
    let has_yielded = memory.leader_health.no_race_before_ms.is_some_and(|until| seen.now_ms < until);
    let hands_over = memory.demotion.as_ref().is_some_and(|demotion| match demotion.mode {
        DemoteMode::Graceful | DemoteMode::Immediate | DemoteMode::Cluster | DemoteMode::ClusterArchiving => true,
        // It has lost the leader key, perhaps with rows that no other member has.
        DemoteMode::ImmediateNolock | DemoteMode::Offline | DemoteMode::Site => false,
    });
    let has_diverged = matches!(memory.rewind, RewindState::Need | RewindState::Failed);
    !(seen.is_leaving || cannot_start || has_yielded || hands_over || has_diverged)
}
