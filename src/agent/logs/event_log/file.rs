//! The files of the event log: `<data_dir>.events`, and `<data_dir>.events.old` when that is full.
//!
//! They are beside the data directory, because its content is replaced when the member is cloned. Only their owner can
//! read them. Nothing is synced: after a power failure the last events are missing, and other members have most of
//! them.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::MAX_BYTES;
use pgherd_cluster::{Event, MemberName};
use pgherd_io::files;

/// Number of events that are kept while the file cannot be written.
const MAX_WAITING: usize = 256;

pub(super) struct EventFile {
    path: PathBuf,
    /// The first line: the cluster and the member. A file with another one is not read.
    owner: String,
    open: Option<(File, usize)>,
    waiting: VecDeque<String>,
    /// The last write has failed, and this was logged.
    has_failed: bool,
}

impl EventFile {
    pub(super) fn new(data_dir: &Path, scope: &str, member: &MemberName) -> Self {
        let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
        // A slash at the end would put the file into the data directory, which must be empty for `initdb`.
        let mut path = data_dir.components().collect::<PathBuf>().into_os_string();
        path.push(".events");
        let owner = json!({"scope": scope, "name": member}).to_string();
        Self { path: path.into(), owner, open: None, waiting: VecDeque::new(), has_failed: false }
    }

    fn old_path(&self) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(".old");
        path.into()
    }

    /// The events in both files, oldest first. Damaged lines are left out.
    pub(super) fn read(&self) -> Vec<String> {
        [self.old_path(), self.path.clone()].iter().flat_map(|path| self.read_file(path).unwrap_or_default()).collect()
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut bytes = Vec::new();
        // Each file may exceed the limit by one line.
        files::open_own(path, File::options().read(true))?.take(2 * MAX_BYTES as u64).read_to_end(&mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        let mut lines = text.lines();
        if lines.next() != Some(&self.owner) {
            return Ok(Vec::new());
        }
        Ok(lines.filter(|line| serde_json::from_str::<Event>(line).is_ok()).map(str::to_owned).collect())
    }

    /// Appends an event. If that fails, tries again with the next one.
    pub(super) fn write(&mut self, line: String) {
        self.waiting.push_back(line);
        if self.waiting.len() > MAX_WAITING {
            self.waiting.pop_front();
        }
        match self.write_waiting() {
            Ok(()) => self.has_failed = false,
            Err(error) => {
                self.open = None;
                // The directory may not exist before the cluster is created.
                if !self.has_failed && error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!("events are not stored, only kept in memory: {}: {error}", self.path.display());
                }
                self.has_failed = true;
            }
        }
    }

    fn write_waiting(&mut self) -> io::Result<()> {
        while let Some(line) = self.waiting.front() {
            let (mut file, size) = match self.open.take() {
                Some((file, size)) if size + line.len() <= MAX_BYTES => (file, size),
                Some(_) => {
                    fs::rename(&self.path, self.old_path())?;
                    self.open_file()?
                }
                None => self.open_file()?,
            };
            file.write_all(format!("{line}\n").as_bytes())?;
            self.open = Some((file, size + line.len() + 1));
            self.waiting.pop_front();
        }
        Ok(())
    }

    /// Opens the file and returns its size. A file of another member is set aside as the old one.
    fn open_file(&self) -> io::Result<(File, usize)> {
        let mut first = Vec::new();
        if let Ok(file) = files::open_own(&self.path, File::options().read(true)) {
            file.take(self.owner.len() as u64 + 1).read_to_end(&mut first)?;
        }
        if !first.is_empty() && first != format!("{}\n", self.owner).as_bytes() {
            fs::rename(&self.path, self.old_path())?;
        }
        let mut file = files::open_own(&self.path, File::options().append(true).create(true).mode(0o600))?;
        let size = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
        // The previous write may have ended in the middle of a line.
        let start = if size == 0 { self.owner.as_str() } else { "" };
        file.write_all(format!("{start}\n").as_bytes())?;
        Ok((file, size + start.len() + 1))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use pgherd_cluster::EventKind;

    fn line(text: &str) -> String {
        serde_json::to_string(&Event::new(1, EventKind::Agent, None, text)).unwrap()
    }

    #[test]
    fn both_files_are_bounded_and_only_their_owner_can_read_them() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let mut file = EventFile::new(&data, "demo", &"a".into());
        let long = "x".repeat(400);
        (0..4000).for_each(|i| file.write(line(&format!("{i} {long}"))));
        let found = file.read();
        assert!(found.len() > 1000 && found.last().unwrap().contains("3999"), "{}", found.len());
        let names = ["data.events", "data.events.old"].map(|name| dir.path().join(name));
        for path in &names {
            let metadata = fs::metadata(path).unwrap();
            assert!(metadata.len() <= MAX_BYTES as u64 + 200, "{}", metadata.len());
            assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn events_wait_until_the_file_can_be_written_and_damaged_lines_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("later/data");
        let mut file = EventFile::new(&data, "demo", &"a".into());
        file.write(line("one"));
        assert!(file.read().is_empty());
        fs::create_dir(dir.path().join("later")).unwrap();
        file.write(line("two"));
        assert_eq!(file.read(), [line("one"), line("two")]);
        let path = dir.path().join("later/data.events");
        fs::write(&path, fs::read_to_string(&path).unwrap() + "{\"at_ms\": 1, \"ki").unwrap();
        let mut next = EventFile::new(&data, "demo", &"a".into());
        next.write(line("three"));
        assert_eq!(next.read(), [line("one"), line("two"), line("three")]);

        // Another member with this data directory begins a new file.
        let mut other = EventFile::new(&data, "demo", &"b".into());
        assert!(other.read().is_empty());
        other.write(line("four"));
        assert_eq!(other.read(), [line("four")]);
    }

    #[test]
    fn the_file_is_never_inside_the_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data/");
        fs::create_dir(&data).unwrap();
        EventFile::new(&data, "demo", &"a".into()).write(line("one"));
        assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
        assert!(dir.path().join("data.events").is_file());
    }

    #[test]
    fn a_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("target");
        fs::write(&target, "").unwrap();
        std::os::unix::fs::symlink(&target, dir.path().join("data.events")).unwrap();
        let mut file = EventFile::new(&dir.path().join("data"), "demo", &"a".into());
        file.write(line("one"));
        assert_eq!(fs::read_to_string(&target).unwrap(), "");
    }

    #[test]
    fn what_releases_have_stored_opens_whole() {
        let dir = tempfile::tempdir().unwrap();
        for text in pgherd_testing::released::texts(".events") {
            files::replace(&dir.path().join("data.events"), text.as_bytes(), 0o600).unwrap();
            let file = EventFile::new(&dir.path().join("data"), "e2e", &"n0".into());
            assert_eq!(file.read(), Vec::from_iter(text.lines().skip(1)));
        }
    }
}
