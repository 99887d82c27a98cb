//! Restore points and the results of backup tests. The operator's commands cannot store them in the repository, so they
//! are in a file beside the data directory, and only this member knows them.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::{PgError, conf};
use pgherd_cluster::backup::Backup;
use pgherd_cluster::restore::{Drill, RestorePoint};
use pgherd_config::backup::BackupConfig;

/// What is known of one backup.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct BackupNotes {
    /// The restore points between this backup and the next one.
    pub(super) points: Vec<RestorePoint>,
    /// The last test.
    pub(super) drill: Option<Drill>,
}

fn path(data_dir: &str) -> PathBuf {
    PathBuf::from(BackupConfig::directory(data_dir)).join("notes.json")
}

/// By the names of the backups. A damaged file counts as empty.
fn read(data_dir: &str) -> Result<BTreeMap<String, BackupNotes>, PgError> {
    let path = path(data_dir);
    match fs::read(&path) {
        Ok(text) => Ok(serde_json::from_slice(&text).unwrap_or_default()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(source) => Err(PgError::Io { path: path.display().to_string(), source }),
    }
}

fn write(data_dir: &str, notes: &BTreeMap<String, BackupNotes>) -> Result<(), PgError> {
    let text = serde_json::to_string(notes).map_err(|error| PgError::Refused(error.to_string()))?;
    conf::write::replace(&path(data_dir), &text, 0o600).map(drop)
}

/// Adds the notes to the backups. Blocks.
pub(super) fn add_to(data_dir: &str, backups: &mut [Backup]) -> Result<(), PgError> {
    let mut notes = read(data_dir)?;
    for backup in backups {
        if let Some(notes) = notes.remove(&backup.name) {
            (backup.points, backup.drill) = (notes.points, notes.drill);
        }
    }
    Ok(())
}

/// Changes the notes of one backup. Blocks.
pub(super) fn change(data_dir: &str, backup: &str, change: impl FnOnce(&mut BackupNotes)) -> Result<(), PgError> {
    let mut notes = read(data_dir)?;
    change(notes.entry(backup.to_owned()).or_default());
    write(data_dir, &notes)
}

/// Removes the notes of all other backups. Blocks.
pub(super) fn keep_only(data_dir: &str, backups: &[Backup]) -> Result<(), PgError> {
    let mut notes = read(data_dir)?;
    let count = notes.len();
    notes.retain(|name, _| backups.iter().any(|backup| backup.name == *name));
    if notes.len() == count { Ok(()) } else { write(data_dir, &notes) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::backup::BackupKind;
    use pgherd_cluster::fixtures::backup;
    use pgherd_cluster::{Lsn, Timeline};

    #[test]
    fn notes_belong_to_their_backup() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data").display().to_string();
        fs::create_dir(BackupConfig::directory(&data_dir)).unwrap();
        let mut backups = vec![backup(BackupKind::Full, 10), backup(BackupKind::Full, 20)];
        add_to(&data_dir, &mut backups).unwrap();
        assert!(backups.iter().all(|backup| backup.drill.is_none() && backup.points.is_empty()));
        fs::write(path(&data_dir), b"\xff{").unwrap();
        add_to(&data_dir, &mut backups).unwrap();

        let point = RestorePoint { name: "before".to_owned(), at: 25, timeline: Timeline(1), lsn: Lsn(7) };
        let drill = Drill { at: 30, took: 1, problem: Some("no WAL".to_owned()) };
        change(&data_dir, "20", |notes| notes.points.push(point.clone())).unwrap();
        change(&data_dir, "20", |notes| notes.drill = Some(drill.clone())).unwrap();
        change(&data_dir, "10", |notes| notes.drill = Some(drill.clone())).unwrap();
        keep_only(&data_dir, &backups[1..]).unwrap();
        add_to(&data_dir, &mut backups).unwrap();
        assert_eq!((&backups[0].drill, &backups[1].drill), (&None, &Some(drill)));
        assert_eq!(backups[1].points, [point]);
    }

    #[test]
    fn what_releases_have_stored_opens_whole() {
        pgherd_testing::released::assert_opens_as::<BTreeMap<String, BackupNotes>>("notes.json");
    }
}
