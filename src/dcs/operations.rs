//! Changes the keys `operations`, `runs`, `logins` and `points`, which several programs write.

use super::{Dcs, DcsError};
use pgherd_cluster::Operations;
use pgherd_cluster::access::Logins;
use pgherd_cluster::citus::points::Points;
use pgherd_cluster::operations::running::Runs;

/// How often a change is applied again to what another writer has written in the meantime.
const TRIES: usize = 10;

/// A key that Patroni does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKey {
    /// See [`Operations`].
    Operations,
    /// See [`Runs`].
    Runs,
    /// See [`Logins`].
    Logins,
    /// See [`Points`].
    Points,
}

impl RecordKey {
    /// The name below the cluster's prefix; in Kubernetes, that of the annotation.
    pub fn name(self) -> &'static str {
        match self {
            Self::Operations => "operations",
            Self::Runs => "runs",
            Self::Logins => "logins",
            Self::Points => "points",
        }
    }
}

/// Reads the key `operations`, changes it, and writes it, until no other writer was faster. Returns what the last
/// call of `change` has returned.
///
/// # Errors
///
/// As for [`Dcs`]; [`DcsError::Refused`] if other writers were always faster.
pub async fn update_operations<D: Dcs + ?Sized, T: Send>(
    dcs: &D,
    change: impl Fn(&mut Operations) -> T + Send + Sync,
) -> Result<T, DcsError> {
    update(dcs, RecordKey::Operations, Operations::read, Operations::to_bytes, change).await
}

/// Like [`update_operations`], for the key `runs`.
pub async fn update_runs<D: Dcs + ?Sized, T: Send>(
    dcs: &D,
    change: impl Fn(&mut Runs) -> T + Send + Sync,
) -> Result<T, DcsError> {
    update(dcs, RecordKey::Runs, Runs::read, Runs::to_bytes, change).await
}

/// Like [`update_operations`], for the key `logins`.
pub async fn update_logins<D: Dcs + ?Sized, T: Send>(
    dcs: &D,
    change: impl Fn(&mut Logins) -> T + Send + Sync,
) -> Result<T, DcsError> {
    update(dcs, RecordKey::Logins, Logins::read, Logins::to_bytes, change).await
}

/// Like [`update_operations`], for the key `points`.
pub async fn update_points<D: Dcs + ?Sized, T: Send>(
    dcs: &D,
    change: impl Fn(&mut Points) -> T + Send + Sync,
) -> Result<T, DcsError> {
    update(dcs, RecordKey::Points, Points::read, Points::to_bytes, change).await
}

async fn update<D: Dcs + ?Sized, V: Clone + PartialEq, T>(
    dcs: &D,
    key: RecordKey,
    read: fn(&[u8]) -> V,
    write: fn(&V) -> Vec<u8>,
    change: impl Fn(&mut V) -> T,
) -> Result<T, DcsError> {
    for _ in 0..TRIES {
        let (value, version) = dcs.read_record(key).await?;
        let before = read(&value);
        let mut after = before.clone();
        let outcome = change(&mut after);
        if after == before || dcs.write_record(key, &write(&after), version).await? {
            return Ok(outcome);
        }
    }
    let what = format!("writing the {} key", key.name());
    Err(DcsError::Refused { what, source: Some("other programs change it all the time".into()) })
}
