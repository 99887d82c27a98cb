//! Copies logical slots to a standby. PostgreSQL cannot create a slot there at the position of the primary's slot, so
//! the agent copies the state file while the standby is stopped.

use std::fs;
use std::io::Write;
use std::path::Path;

use tokio_postgres::Client;

use crate::PgError;
use crate::client::connection::in_time;
use crate::wal::wal_files::segment_start;
use pgherd_cluster::{Lsn, WantedSlot};

/// A logical slot of the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimarySlot {
    /// The name.
    pub name: String,
    /// The database and the output plugin.
    pub logical: (String, String),
    /// The oldest WAL that the slot needs.
    pub restart_lsn: Option<Lsn>,
    /// The primary has invalidated it. The WAL may still exist, for example after `idle_replication_slot_timeout`.
    pub is_lost: bool,
    /// The content of its state file.
    pub state: Vec<u8>,
}

/// Reads logical slots from the primary. The user must be allowed to call `pg_read_binary_file`. Returns nothing if the
/// server is in recovery, and leaves out failover slots, which PostgreSQL copies itself.
///
/// # Errors
///
/// Fails if the primary does not answer or does not allow the query.
pub async fn fetch(primary: &Client, version: u32, names: &[String]) -> Result<Vec<PrimarySlot>, PgError> {
    let ours = if version >= 170_000 { "AND NOT failover" } else { "" };
    let query = format!(
        "SELECT slot_name::text, database::text, plugin::text, restart_lsn::text, \
         pg_catalog.pg_read_binary_file('pg_replslot/' || slot_name || '/state'), \
         pg_catalog.row_to_json(s) ->> 'wal_status' IS NOT DISTINCT FROM 'lost' \
         FROM pg_catalog.pg_replication_slots s \
         WHERE NOT pg_catalog.pg_is_in_recovery() AND slot_type = 'logical' AND NOT temporary {ours} \
         AND slot_name::text = ANY ($1)"
    );
    let rows = in_time("the primary's logical slots", primary.query(query.as_str(), &[&names])).await?;
    let read = |row: &tokio_postgres::Row| {
        Ok(PrimarySlot {
            name: row.try_get(0)?,
            logical: (row.try_get(1)?, row.try_get(2)?),
            restart_lsn: row.try_get::<_, Option<String>>(3)?.and_then(|text| text.parse().ok()),
            state: row.try_get(4)?,
            is_lost: row.try_get(5)?,
        })
    };
    rows.iter()
        .map(read)
        .collect::<Result<_, tokio_postgres::Error>>()
        .map_err(|error| PgError::Query(error.to_string()))
}

/// Selects the slots that can be copied: their configuration must match, and the local WAL must reach back far enough
/// (`oldest`).
pub fn usable(mut originals: Vec<PrimarySlot>, wanted: &[WantedSlot], oldest: Option<Lsn>) -> Vec<PrimarySlot> {
    originals.retain(|original| obstacle(original, wanted, oldest).is_none());
    originals
}

/// Why a slot is not [`usable`].
pub(crate) fn obstacle(original: &PrimarySlot, wanted: &[WantedSlot], oldest: Option<Lsn>) -> Option<String> {
    let configured = wanted.iter().find(|slot| slot.name == original.name).and_then(|slot| slot.logical.as_ref());
    let Some((database, plugin)) = configured else { return Some("it is not configured".to_owned()) };
    let (their_database, their_plugin) = &original.logical;
    if (database, plugin) != (their_database, their_plugin) {
        return Some(format!(
            "it is configured with {database} and {plugin}, but has {their_database} and {their_plugin} on the primary"
        ));
    }
    match (original.restart_lsn, oldest) {
        (None, _) => Some("the WAL it needs is gone on the primary".to_owned()),
        // The copy would be lost, too, and the standby would restart again and again to replace it.
        _ if original.is_lost => Some("the primary has invalidated it".to_owned()),
        (Some(needed), Some(oldest)) if needed < oldest => Some(format!(
            "it needs WAL from {needed} on, and here there is none before {oldest}; it is copied once its consumer has \
             got that far"
        )),
        _ => None,
    }
}

/// The oldest position in a WAL directory.
pub fn oldest_wal(wal_dir: &Path, segment_size: u64) -> Option<Lsn> {
    let names = fs::read_dir(wal_dir).ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    names.filter_map(|name| segment_start(&name, segment_size)).min()
}

/// Writes the state files into the `pg_replslot` directory of a stopped server. Each slot is synced to disk before it
/// gets its final name.
pub fn write(directory: &Path, originals: &[PrimarySlot]) -> Result<(), PgError> {
    originals.iter().try_for_each(|original| {
        write_one(directory, original)
            .map_err(|source| PgError::Io { path: directory.join(&original.name).display().to_string(), source })
    })
}

fn write_one(directory: &Path, original: &PrimarySlot) -> std::io::Result<()> {
    let (target, temporary) = (directory.join(&original.name), directory.join(format!("{}.tmp", original.name)));
    if temporary.exists() {
        fs::remove_dir_all(&temporary)?;
    }
    fs::create_dir(&temporary)?;
    let mut file = fs::File::create(temporary.join("state"))?;
    file.write_all(&original.state)?;
    file.sync_all()?;
    fs::File::open(&temporary)?.sync_all()?;
    if target.exists() {
        fs::remove_dir_all(&target)?;
    }
    fs::rename(&temporary, &target)?;
    fs::File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn original(name: &str, restart: u64) -> PrimarySlot {
        let logical = ("app".to_owned(), "pgoutput".to_owned());
        let (name, restart_lsn) = (name.to_owned(), Some(Lsn(restart)));
        PrimarySlot { name, logical, restart_lsn, is_lost: false, state: vec![1, 2, 3] }
    }

    fn wanted(name: &str, plugin: &str) -> WantedSlot {
        let logical = Some(("app".to_owned(), plugin.to_owned()));
        WantedSlot { name: name.to_owned(), logical, ..WantedSlot::default() }
    }

    #[test]
    fn only_matching_slots_with_local_wal_are_copied() {
        let originals = vec![original("a", 500), original("b", 500), original("c", 10), original("d", 500)];
        let configured = [wanted("a", "pgoutput"), wanted("b", "wal2json"), wanted("c", "pgoutput")];
        let names = |found: &[PrimarySlot]| found.iter().map(|slot| slot.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(&usable(originals.clone(), &configured, Some(Lsn(100)))), ["a"]);
        assert_eq!(names(&usable(originals, &configured, None)), ["a", "c"]);
        let lost = PrimarySlot { restart_lsn: None, ..original("a", 0) };
        let idle_for_too_long = PrimarySlot { is_lost: true, ..original("a", 500) };
        assert_eq!(usable(vec![lost, idle_for_too_long], &configured, Some(Lsn(100))), []);
    }

    #[test]
    fn the_oldest_segment_of_any_timeline_counts() {
        let size = 16 << 20;
        let root = tempfile::tempdir().unwrap();
        assert_eq!(oldest_wal(root.path(), size), None);
        for name in ["000000020000000000000004", "000000010000000000000007", "archive_status", "00000002.history"] {
            fs::write(root.path().join(name), "").unwrap();
        }
        assert_eq!(oldest_wal(root.path(), size), Some(Lsn(4 * size)));
    }

    #[test]
    fn a_copied_slot_replaces_the_present_one() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("a")).unwrap();
        fs::write(root.path().join("a/state"), "old").unwrap();
        fs::create_dir_all(root.path().join("b.tmp")).unwrap();
        write(root.path(), &[original("a", 1), original("b", 1)]).unwrap();
        for name in ["a", "b"] {
            assert_eq!(fs::read(root.path().join(name).join("state")).unwrap(), [1, 2, 3]);
            assert!(!root.path().join(format!("{name}.tmp")).exists());
        }
        let error = write(&root.path().join("none"), &[original("a", 1)]).unwrap_err();
        assert!(error.to_string().contains("none/a"), "{error}");
    }
}
