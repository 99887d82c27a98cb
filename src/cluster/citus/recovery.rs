//! When a recovery of prepared transactions may forget commits.
//!
//! The group that begins a transaction over several groups records its commit in `pg_dist_transaction`. A recovery
//! commits the prepared transactions that have a record, rolls back the others, and deletes the records for which it
//! finds none. A standby shows no prepared transaction, so after a recovery that has asked one, the next recovery would
//! roll back a part of a committed transaction. Only the deletions belong to the recovery's own transaction, so a
//! recovery that is rolled back forgets nothing.
//!
//! After a restart, a server shows the commits that were still waiting for its standbys, and a failover can lose them.
//! So a recovery waits for the standbys of its own group before it acts on a record, and for those of the other groups
//! before it deletes one.

use std::collections::BTreeMap;

use serde::Deserialize;

/// The server that a group's primary row names, at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Sighting {
    /// The `xmin` of the row, which differs even after a change that was taken back.
    pub row_version: String,
    /// When its postmaster was started. `None`: it is a standby, or does not answer.
    pub primary_since: Option<String>,
}

/// The sightings of the groups for which there are records.
pub type Sightings = BTreeMap<u32, Sighting>;

/// A group in which a recovery between these sightings may have asked a standby. A primary becomes a standby only by a
/// new start.
pub fn doubtful_group(before: &Sightings, after: &Sightings) -> Option<u32> {
    let stayed_primary = |group: &u32| {
        before.get(group).is_some_and(|seen| seen.primary_since.is_some() && after.get(group) == Some(seen))
    };
    before.keys().chain(after.keys()).copied().find(|group| !stayed_primary(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_primary_before_and_after_leaves_no_doubt() {
        let seen = |row: &str, since: Option<&str>| {
            Some(Sighting { row_version: row.to_owned(), primary_since: since.map(str::to_owned) })
        };
        let (primary, standby) = (|| seen("7", Some("100")), || seen("7", None));
        let cases = [
            ("unchanged", primary(), primary(), None),
            ("without records", None, None, None),
            ("a standby or silent", standby(), standby(), Some(2)),
            ("promoted meanwhile", standby(), primary(), Some(2)),
            ("demoted meanwhile", primary(), standby(), Some(2)),
            ("restarted and promoted", primary(), seen("7", Some("101")), Some(2)),
            ("routed away and back", primary(), seen("9", Some("100")), Some(2)),
            ("its first record is new", None, primary(), Some(2)),
            ("disabled meanwhile", primary(), None, Some(2)),
        ];
        let beside_a_primary = |second| (1..).zip([primary(), second].into_iter().flatten()).collect();
        for (name, before, after, expected) in cases {
            assert_eq!(doubtful_group(&beside_a_primary(before), &beside_a_primary(after)), expected, "{name}");
        }
    }
}
