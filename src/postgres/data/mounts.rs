//! Volumes that are not mounted yet. Their mount point looks like an empty directory, on the wrong disk. PostgreSQL
//! runs without a tablespace, and a standby even replays changes into it.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use pgherd_cluster::DataDir;

use super::data_dir;
use super::data_dir_removal::{link_target, links, noted_places};
use crate::PgError;

/// How many symbolic links are followed, as in Linux.
const MAX_LINKS: usize = 40;

/// The volumes of `/etc/fstab` that are not mounted.
pub(crate) struct MissingVolumes(Vec<PathBuf>);

impl MissingVolumes {
    pub(crate) fn read() -> Self {
        let tables = fs::read("/etc/fstab").and_then(|fstab| Ok((fstab, fs::read("/proc/self/mounts")?)));
        tables.map_or(Self(Vec::new()), |(fstab, mounts)| Self::of(&fstab, &mounts))
    }

    fn of(fstab: &[u8], mounts: &[u8]) -> Self {
        let is_missing = |point: &PathBuf| point.parent().is_some() && mount_points(mounts).all(|it| it != *point);
        // A mounted volume is not looked at: it may hang.
        let wanted = mount_points(fstab).filter(is_missing).map(|point| resolved(&point, MAX_LINKS));
        Self(wanted.filter(is_missing).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn above(&self, directory: &Path) -> Option<&PathBuf> {
        let directory = resolved(directory, MAX_LINKS);
        self.0.iter().find(|point| directory.starts_with(point))
    }

    /// Why this directory must be neither used nor filled: it is empty, and belongs on one of these volumes.
    pub(crate) fn obstacle(&self, directory: &Path) -> Option<String> {
        let point = self.above(directory).filter(|_| data_dir::inspect(directory) == DataDir::Empty)?;
        Some(format!(
            "{0} is empty, and its volume {1} is not mounted. Mount it (mount {1}), or remove its line from /etc/fstab",
            directory.display(),
            point.display()
        ))
    }

    /// The same for the directories of the WAL and the tablespaces of these data, or of the last ones in this place.
    fn obstacle_outside(&self, data_dir: &Path) -> Option<String> {
        let has_data = data_dir::inspect(data_dir) == DataDir::Present;
        let linked = || links(data_dir).iter().map(|link| link_target(link)).collect();
        let places: Vec<PathBuf> = if has_data { linked() } else { noted_places(data_dir) };
        places.iter().find_map(|place| self.obstacle(place))
    }

    /// The same for any directory of these data.
    pub(crate) fn obstacle_of_data(&self, data_dir: &Path) -> Option<String> {
        self.obstacle(data_dir).or_else(|| self.obstacle_outside(data_dir))
    }

    /// Fails if these data must not be removed or made anew, because a part of them is out of sight, or because one of
    /// the `new_places` is.
    pub(crate) fn check_replaceable(&self, data_dir: &Path, new_places: &[PathBuf]) -> Result<(), PgError> {
        let why = self.obstacle_of_data(data_dir).or_else(|| new_places.iter().find_map(|it| self.obstacle(it)));
        why.map_or(Ok(()), |why| Err(PgError::Refused(why)))
    }
}

/// Like [`data_dir::inspect`], but an empty directory whose volume is not mounted is inaccessible.
pub(crate) fn inspect_with_volume(data_dir: &Path) -> DataDir {
    match data_dir::inspect(data_dir) {
        DataDir::Empty => MissingVolumes::read().obstacle(data_dir).map_or(DataDir::Empty, DataDir::Inaccessible),
        found @ (DataDir::Present | DataDir::Inaccessible(_)) => found,
    }
}

/// Why no server may run on these data: the directory of their WAL or of a tablespace is missing.
pub(crate) fn missing_part(data_dir: &Path) -> Option<String> {
    let links = links(data_dir);
    if links.is_empty() {
        return None;
    }
    MissingVolumes::read().obstacle_outside(data_dir).or_else(|| {
        let link = links.into_iter().find(|link| link.try_exists().is_ok_and(|exists| !exists))?;
        Some(format!(
            "{} is missing, to which {} leads. Mount its volume; or create the directory, if it had only temporary \
             files; or reinitialize this member, if its files are lost",
            link_target(&link).display(),
            link.display()
        ))
    })
}

/// The second column of a file in the format of `fstab`.
fn mount_points(table: &[u8]) -> impl Iterator<Item = PathBuf> {
    let entries = table.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.starts_with(b"#"));
    let points = entries.filter_map(|line| line.split(u8::is_ascii_whitespace).filter(|it| !it.is_empty()).nth(1));
    points.filter(|point| point.starts_with(b"/")).map(|point| OsString::from_vec(unescaped(point)).into())
}

/// Replaces octal escapes such as `\040`.
fn unescaped(mut text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    while let [first, rest @ ..] = text {
        let digits = rest.get(..3).filter(|_| *first == b'\\').and_then(|digits| str::from_utf8(digits).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        plain.push(escaped.unwrap_or(*first));
        text = if escaped.is_some() { &rest[3..] } else { rest };
    }
    plain
}

/// The path without symbolic links, also if their targets do not exist.
fn resolved(path: &Path, links_left: usize) -> PathBuf {
    if let Ok(real) = fs::canonicalize(path) {
        return real;
    }
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return path.to_owned() };
    let parent = resolved(parent, links_left);
    match fs::read_link(parent.join(name)) {
        Ok(target) if links_left > 0 => resolved(&parent.join(target), links_left - 1),
        Ok(_) | Err(_) => parent.join(name),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_directory_on_a_volume_that_is_not_mounted_is_recognised() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        fs::create_dir(root.join("volume")).unwrap();
        symlink(root.join("volume/15/data"), root.join("dangling")).unwrap();
        symlink("volume", root.join("relative")).unwrap();
        symlink("circle", root.join("circle")).unwrap();
        let late = "/dev/sdb ROOT/volume ext4 _netdev 0 2";
        for (case, directory, fstab, mounts, expected) in [
            ("below it", "volume/15/data", late, "", Some("volume")),
            ("the mount point itself", "volume", late, "", Some("volume")),
            ("a link into it", "dangling", late, "", Some("volume")),
            ("a linked parent", "relative/data", late, "", Some("volume")),
            ("a link in fstab", "volume/data", "/dev/sdb ROOT/relative ext4 defaults", "", Some("volume")),
            ("tabs, a slash, CRLF", "volume/data", "  UUID=1\t\tROOT/volume/\txfs\tnoauto\r\n", "", Some("volume")),
            ("a blank", "my disk/data", r"/dev/sdb ROOT/my\040disk ext4 nofail", "", Some("my disk")),
            ("the inner one of two", "volume/a/data", "x ROOT/volume\ny ROOT/volume/a", late, Some("volume/a")),
            ("mounted", "volume/15/data", late, late, None),
            ("mounted on demand", "volume/data", late, "systemd-1 ROOT/volume autofs rw 0 0", None),
            ("a similar name", "volume2/data", late, "", None),
            ("a comment", "volume/data", "#/dev/sdb ROOT/volume ext4\n# ROOT/volume", "", None),
            ("the root, and swap", "data", "/dev/sda / ext4\n/dev/sdc none swap", "", None),
            ("links in a circle", "circle/data", late, "", None),
        ] {
            let table = |text: &str| text.replace("ROOT", root.to_str().unwrap()).into_bytes();
            let found = MissingVolumes::of(&table(fstab), &table(mounts)).above(&root.join(directory)).cloned();
            assert_eq!(found, expected.map(|point| root.join(point)), "{case}");
        }
    }

    #[test]
    fn data_with_a_part_out_of_sight_are_neither_started_nor_replaced() {
        #[derive(Clone, Copy, Debug, PartialEq)]
        enum Target {
            Absent,
            Empty,
            Filled,
        }
        for link in ["pg_wal", "pg_tblspc/16385"] {
            for target in [Target::Absent, Target::Empty, Target::Filled] {
                let temporary = tempfile::tempdir().unwrap();
                let [data, volume] = ["data", "volume"].map(|name| temporary.path().canonicalize().unwrap().join(name));
                let (place, case) = (volume.join("part"), format!("{link}, {target:?}"));
                fs::create_dir_all(data.join("pg_tblspc")).unwrap();
                fs::create_dir_all(place.join("files")).unwrap();
                symlink(&place, data.join(link)).unwrap();
                crate::data::data_dir_removal::note_links(&data);
                match target {
                    Target::Absent => fs::remove_dir_all(&place).unwrap(),
                    Target::Empty => fs::remove_dir(place.join("files")).unwrap(),
                    Target::Filled => {}
                }
                // Without a line in fstab, only a link that leads nowhere shows it.
                assert_eq!(missing_part(&data).is_some(), target == Target::Absent, "{case}");
                let (missing, none) = (MissingVolumes(vec![volume]), MissingVolumes(Vec::new()));
                assert!(missing.check_replaceable(&missing.0[0].join("data"), &[]).is_err(), "all data are there");
                assert!(missing.check_replaceable(&data, &[missing.0[0].join("new")]).is_err(), "a new tablespace");
                for _ in 0..2 {
                    assert_eq!(missing.check_replaceable(&data, &[]).is_ok(), target == Target::Filled, "{case}");
                    assert!(none.check_replaceable(&data, &[]).is_ok(), "{case}");
                    // The note beside the data directory still names the place.
                    let _ = fs::remove_dir_all(&data);
                }
            }
        }
    }
}
