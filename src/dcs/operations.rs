//! Changes the key `operations`, which several programs write.

use super::{Dcs, DcsError};
use crate::cluster::Operations;

/// How often a change is applied again to what another writer has written in the meantime.
const TRIES: usize = 10;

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
    for _ in 0..TRIES {
        let (before, version) = dcs.read_operations().await?;
        let mut operations = before.clone();
        let outcome = change(&mut operations);
        if operations == before || dcs.write_operations(&operations, version).await? {
            return Ok(outcome);
        }
    }
    let what = "writing the operations key".to_owned();
    Err(DcsError::Refused { what, source: Some("other programs change it all the time".into()) })
}
