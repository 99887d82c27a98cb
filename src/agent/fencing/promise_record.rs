//! The record of what this member has promised to primaries without the DCS (failsafe mode), beside its data.
//!
//! The next agent must not lead before these promises have ended. Without a record it would have to assume that the
//! last one was given just before its start. So every promise is on record before the primary gets the answer. There is
//! no `fsync`, because the record is void after a restart of the machine: it contains times since boot, and the volume
//! may have moved to another machine.
//!
//! The record counts only if no other program has managed these data since: an earlier version of pgherd, or Patroni,
//! gives promises without it. When these programs begin, each replaces its copy of the dynamic configuration or the
//! file with the members' addresses. So the record has a stamp, which must also be in both files. It is missing there,
//! too, when the data were cloned from another member.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::warn;

use pgherd_cluster::{MemberName, as_ms};
use pgherd_ha::PastPromises;
use pgherd_io::clock::since_boot;

use super::failsafe_term::boot_id;

/// File name in the data directory. The name is pgherd's own.
const FILE: &str = "pgherd.promises.json";

/// The record of this agent. It writes nothing before it has taken over that of the previous agent.
#[derive(Default)]
pub(crate) struct PromiseRecord {
    stamp: OnceLock<String>,
    state: Mutex<Option<StoredPromises>>,
    /// Lets one promise after the other be written, so that a disk that does not answer blocks only one thread.
    pub(crate) queue: Arc<tokio::sync::Mutex<()>>,
}

/// The content of the file. Times are in milliseconds since boot, suspensions included.
#[derive(Clone, Serialize, Deserialize)]
struct StoredPromises {
    name: MemberName,
    boot_id: String,
    stamp: String,
    /// Every promise since then is on record.
    since_ms: u64,
    /// The last promise: the primary, and the end of the promise.
    last: Option<(MemberName, u64)>,
}

impl PromiseRecord {
    /// Continues the record of the previous agent, or begins a new one. `stamps` are those in the other two files.
    /// Returns what is on record; the end of the last promise is relative to now.
    pub(crate) fn take_over(&self, dir: &Path, name: &MemberName, stamps: [Option<String>; 2]) -> PastPromises {
        let now_ms = as_ms(since_boot());
        let Ok(boot_id) = boot_id() else { return PastPromises::default() };
        let is_valid = |stored: &StoredPromises| {
            let is_ours = stored.name == *name && stored.boot_id == boot_id && stored.since_ms <= now_ms;
            is_ours && stamps.iter().all(|stamp| stamp.as_ref() == Some(&stored.stamp))
        };
        if let Some(stored) = read(dir).filter(is_valid) {
            let left = |(leader, until_ms): (MemberName, u64)| (leader, until_ms.saturating_sub(now_ms));
            let found = PastPromises { recorded_ms: now_ms - stored.since_ms, last: stored.last.clone().map(left) };
            let _ = self.stamp.set(stored.stamp.clone());
            *self.state.lock() = Some(stored);
            return found;
        }
        let stamp = format!("{boot_id}/{}", since_boot().as_nanos());
        let _ = self.stamp.set(stamp.clone());
        *self.state.lock() = Some(StoredPromises { name: name.clone(), boot_id, stamp, since_ms: now_ms, last: None });
        if let Err(error) = self.write(dir) {
            warn!("failsafe mode: {error}");
        }
        PastPromises::default()
    }

    /// The stamp for the other two files.
    pub(crate) fn stamp(&self) -> Option<&str> {
        self.stamp.get().map(String::as_str)
    }

    /// Records a promise that ends at this time since boot.
    ///
    /// # Errors
    ///
    /// Fails if the next agent would not know of the promise, and would not know either that it has to assume one.
    pub(crate) fn add(&self, dir: &Path, leader: MemberName, until: Duration) -> io::Result<()> {
        if let Some(stored) = &mut *self.state.lock() {
            stored.last = Some((leader, as_ms(until)));
        }
        self.write(dir)
    }

    /// Writes the record, also after the data were replaced. If that fails, deletes it: then the next agent assumes
    /// that promises were given.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        let state = self.state.lock();
        let Some(stored) = &*state else { return Ok(()) };
        let Err(error) = write(dir, stored) else { return Ok(()) };
        let path = dir.join(FILE);
        match fs::remove_file(&path) {
            Err(left) if left.kind() != io::ErrorKind::NotFound => {
                Err(io::Error::new(error.kind(), format!("{} cannot be written: {error}", path.display())))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// Writes the first line of the file. What an earlier, longer record leaves behind it does not count. One write in
/// place is complete even if the agent is killed, needs no space on a full disk, and seldom waits for the disk.
fn write(dir: &Path, stored: &StoredPromises) -> io::Result<()> {
    // `initdb` and `pg_basebackup` need an empty directory.
    if !dir.join("PG_VERSION").exists() {
        return Ok(());
    }
    let line = serde_json::to_string(stored)? + "\n";
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(dir.join(FILE))?;
    file.write_all_at(line.as_bytes(), 0)
}

fn read(dir: &Path) -> Option<StoredPromises> {
    serde_json::from_str(fs::read_to_string(dir.join(FILE)).ok()?.lines().next()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("PG_VERSION"), "15\n").unwrap();
        dir
    }

    fn both(stamp: &str) -> [Option<String>; 2] {
        [Some(stamp.to_owned()), Some(stamp.to_owned())]
    }

    #[test]
    fn the_next_agent_knows_the_last_promise_and_since_when_all_are_on_record() {
        let dir = data_dir();
        let (a, b): (MemberName, MemberName) = ("a".into(), "b".into());
        let first = PromiseRecord::default();
        assert_eq!(first.take_over(dir.path(), &b, [None, None]), PastPromises::default(), "nothing is known");
        let stamp = first.stamp().unwrap().to_owned();

        let second = PromiseRecord::default();
        let found = second.take_over(dir.path(), &b, both(&stamp));
        assert_eq!((found.last, second.stamp()), (None, Some(stamp.as_str())), "nothing was promised");
        let long: MemberName = "a member with a long name, whose record is longer than the next one".into();
        second.add(dir.path(), long, since_boot() + Duration::from_secs(900)).unwrap();
        second.add(dir.path(), a.clone(), since_boot() + Duration::from_secs(300)).unwrap();
        let found = PromiseRecord::default().take_over(dir.path(), &b, both(&stamp));
        let (leader, left_ms) = found.last.unwrap();
        assert!(leader == a && (1..=300_000).contains(&left_ms), "{leader} {left_ms}");
        second.add(dir.path(), a.clone(), since_boot()).unwrap();
        assert_eq!(PromiseRecord::default().take_over(dir.path(), &b, both(&stamp)).last, Some((a, 0)), "over");
    }

    #[test]
    fn a_record_from_before_other_programs_machines_or_data_is_void() {
        let dir = data_dir();
        let file = dir.path().join(FILE);
        let b: MemberName = "b".into();
        let recorded = || {
            let record = PromiseRecord::default();
            record.take_over(dir.path(), &b, [None, None]);
            record.add(dir.path(), "a".into(), since_boot() + Duration::from_secs(300)).unwrap();
            record.stamp().unwrap().to_owned()
        };
        let found = |name: &str, stamps| PromiseRecord::default().take_over(dir.path(), &name.into(), stamps).last;
        let stamp = recorded();
        assert!(found("b", both(&stamp)).is_some());
        assert!(found("c", both(&stamp)).is_none(), "a clone has its source's file");
        for stamps in [[None, Some(recorded())], [Some(recorded()), None], both("another")] {
            assert!(found("b", stamps).is_none(), "another program has replaced one of the files");
        }
        let stamp = recorded();
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, text.replace(&boot_id().unwrap(), "another")).unwrap();
        assert!(found("b", both(&stamp)).is_none(), "the machine was restarted");
        fs::write(&file, "{\n").unwrap();
        assert!(found("b", both(&stamp)).is_none());
    }

    #[test]
    fn a_record_that_cannot_be_written_is_deleted() {
        let dir = data_dir();
        let file = dir.path().join(FILE);
        let record = PromiseRecord::default();
        record.take_over(dir.path(), &"b".into(), [None, None]);
        fs::remove_file(&file).unwrap();
        // Every write to this device fails as on a full disk.
        std::os::unix::fs::symlink("/dev/full", &file).unwrap();
        record.add(dir.path(), "a".into(), since_boot()).unwrap();
        assert!(fs::symlink_metadata(&file).is_err());
        // It cannot be deleted either.
        fs::create_dir(&file).unwrap();
        let error = record.add(dir.path(), "a".into(), since_boot()).unwrap_err();
        assert!(error.to_string().contains(FILE), "{error}");
    }

    #[test]
    fn an_empty_data_directory_stays_empty() {
        let dir = tempfile::tempdir().unwrap();
        let record = PromiseRecord::default();
        record.take_over(dir.path(), &"b".into(), [None, None]);
        record.add(dir.path(), "a".into(), since_boot()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn what_releases_have_stored_opens_whole() {
        pgherd_testing::released::assert_opens_as::<StoredPromises>(FILE);
    }
}
