//! Keeps data of different times and clusters apart.
//!
//! Restored data have the addresses and logins of the running groups, and Citus would use them by itself to roll back
//! transactions there. So they are *detached* before Citus is loaded: their rows name hosts that cannot exist. They
//! also note their *origin*, the restore that has made them. The coordinator enters real addresses again only when all
//! groups have its origin. Both facts are in the data, so no crash and no loss of the DCS can outdate them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{CitusMetadata, NodeAddress};
use crate::restore::RestoreOrder;

/// Appended to the hosts in detached rows (RFC 2606).
pub const DETACHED: &str = ".invalid";

/// The origin of a coordinator's data that are about to be replaced. They are never attached.
pub const SUPERSEDED: &str = "superseded";

/// The order to one group within the restore of all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePart {
    /// The backup, and the point.
    pub from: RestoreOrder,
    /// The coordinator's operation, which says when the data are replaced.
    pub of: String,
    /// What the restored data note.
    pub origin: String,
    /// All groups that are restored.
    pub groups: BTreeSet<u32>,
}

/// The origin of each group's primary, if it has one; or why that is not known.
pub type Origins = BTreeMap<u32, Result<Option<String>, String>>;

impl NodeAddress {
    /// Whether this is the address in a detached row.
    pub fn is_detached(&self) -> bool {
        self.host.ends_with(DETACHED)
    }
}

impl CitusMetadata {
    /// Whether this database reaches no other group.
    pub fn is_detached(&self) -> bool {
        self.nodes.iter().any(|row| row.is_primary && row.address.is_detached())
    }
}

/// Why a coordinator with the origin `own` must stay detached from these groups. One without an origin has returned
/// alone, and takes the others as they are.
pub fn obstacle(own: Option<&str>, origins: &Origins) -> Option<String> {
    if own == Some(SUPERSEDED) {
        return Some("a restore has yet to replace its data".to_owned());
    }
    origins.iter().find_map(|(group, origin)| match (own, origin) {
        (_, Err(why)) => Some(format!("group {group} is not ready: {why}")),
        (Some(own), Ok(origin)) if origin.as_deref() != Some(own) => {
            Some(format!("it is restored to {own}, and group {group} is not"))
        }
        (_, Ok(_)) => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_of_one_origin_are_attached() {
        let cases = [
            (Some("a"), Ok(Some("a")), true),
            (Some("a"), Ok(Some("b")), false),
            (Some("a"), Ok(None), false),
            (Some("a"), Err("no leader"), false),
            (Some(SUPERSEDED), Ok(Some(SUPERSEDED)), false),
            (None, Ok(Some("b")), true),
            (None, Err("no leader"), false),
        ];
        for (own, last, may_attach) in cases {
            let owned = |origin: Result<Option<&str>, &str>| origin.map(|it| it.map(Into::into)).map_err(Into::into);
            let origins = Origins::from([(1, owned(Ok(own))), (2, owned(last))]);
            assert_eq!(obstacle(own, &origins).is_none(), may_attach, "{own:?}, {last:?}");
        }
    }
}
