//! Volumes that are not mounted yet. Their mount point looks like an empty data directory, on the wrong disk.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// How many symbolic links are followed, as in Linux.
const MAX_LINKS: usize = 40;

/// Why this directory must not be filled: it belongs on a volume of `/etc/fstab` that is not mounted.
pub(super) fn missing_volume(directory: &Path) -> Option<String> {
    let (wanted, mounted) = (fs::read("/etc/fstab").ok()?, fs::read("/proc/self/mounts").ok()?);
    let point = missing(directory, &wanted, &mounted)?;
    Some(format!(
        "{0} is empty, and its volume {1} is not mounted. Mount it (mount {1}), or remove its line from /etc/fstab",
        directory.display(),
        point.display()
    ))
}

fn missing(directory: &Path, fstab: &[u8], mounts: &[u8]) -> Option<PathBuf> {
    let directory = resolved(directory, MAX_LINKS);
    let is_above = |point: &PathBuf| point.parent().is_some() && directory.starts_with(point);
    let is_mounted = |point: &PathBuf| mount_points(mounts).any(|mounted| mounted == *point);
    mount_points(fstab).map(|point| resolved(&point, MAX_LINKS)).filter(is_above).find(|point| !is_mounted(point))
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
            let found = missing(&root.join(directory), &table(fstab), &table(mounts));
            assert_eq!(found, expected.map(|point| root.join(point)), "{case}");
        }
    }
}
