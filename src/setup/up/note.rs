//! What a machine of a fleet remembers across a boot.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use pgherd_cluster::{Lsn, Timeline};
use pgherd_io::failure::Failure;
use pgherd_io::files;

/// The content of `host.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HostNote {
    /// Of this host in the record, and of its member.
    pub(super) name: String,
    /// The ID of the record to which `generation` refers.
    pub(super) fleet: String,
    /// That of this host's files. It is written before them.
    pub(super) generation: Option<u64>,
    /// When the record last had that generation as the latest, in seconds since the epoch. `None`: it has had a later
    /// one.
    pub(super) confirmed_at: Option<u64>,
    /// The end of this host's WAL at about that time.
    pub(super) wal: Option<(Timeline, Lsn)>,
}

/// The note with its file. Only one command at a time has it.
pub(super) struct NoteFile {
    path: PathBuf,
    note: HostNote,
    _lock: File,
}

impl NoteFile {
    pub(super) fn open(directory: &Path) -> Result<Self, Failure> {
        let path = directory.join("host.json");
        let failed = || Failure::new(format!("{} cannot be used", path.display()));
        let lock = files::create_directory(directory).and_then(|()| File::open(directory));
        let lock = lock.map_err(|error| failed().because(error))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(Failure::new("another `pgherd up` runs on this host already")),
            Err(TryLockError::Error(error)) => return Err(failed().because(error)),
        }
        let note = match files::read_small(&path) {
            Ok(text) => serde_json::from_str(&text)
                .map_err(|error| failed().because(format!("{error}; end this machine, or delete the file")))?,
            Err(error) if error.kind() == ErrorKind::NotFound => HostNote::default(),
            Err(error) => return Err(failed().because(error)),
        };
        Ok(Self { path, note, _lock: lock })
    }

    pub(super) fn get(&self) -> &HostNote {
        &self.note
    }

    /// A change counts only when it is on the disk.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut HostNote)) -> Result<(), Failure> {
        let mut note = self.note.clone();
        change(&mut note);
        if note != self.note {
            let written = files::replace(&self.path, format!("{:#}\n", serde_json::json!(note)).as_bytes(), 0o644);
            written.map_err(|error| Failure::new(format!("cannot write {}", self.path.display())).because(error))?;
            self.note = note;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_releases_have_stored_opens_whole() {
        pgherd_testing::released::assert_opens_as::<HostNote>("host.json");
    }
}
