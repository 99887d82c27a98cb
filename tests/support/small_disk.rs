//! A small file system that a test can fill. It is unmounted when it goes out of scope.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::prerequisites::found_or_skip;

/// A mounted tmpfs.
pub struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// Mounts a tmpfs on a directory and keeps the owner. `None`: this process may not mount.
    pub fn new(path: &Path, megabytes: u32) -> Option<Self> {
        let owner = fs::metadata(path).expect("the directory is there");
        let options = format!("size={megabytes}m,mode=0700,uid={},gid={}", owner.uid(), owner.gid());
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(path).stderr(Stdio::null());
        let mounted = mount.status().is_ok_and(|status| status.success());
        found_or_skip(mounted.then_some(()), "the right to mount a tmpfs", "mount")?;
        Some(Self { path: path.to_owned() })
    }

    fn filler(&self) -> PathBuf {
        self.path.join("filler")
    }

    /// Fills the file system to the last byte.
    pub fn fill(&self) {
        let mut filler = fs::File::options().create(true).append(true).open(self.filler()).expect("it can be written");
        for length in [1 << 20, 1 << 12, 1] {
            while filler.write_all(&vec![0; length]).is_ok() {}
        }
    }

    /// Remounts with other options, for example `ro`. Fails while a file is open for writing.
    pub fn remount(&self, how: &str) -> bool {
        let mut mount = Command::new("mount");
        mount.args(["-o", &format!("remount,{how}")]).arg(&self.path).status().is_ok_and(|status| status.success())
    }

    /// Removes what [`SmallDisk::fill`] has written.
    pub fn free(&self) {
        fs::remove_file(self.filler()).expect("it was filled");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.path).status();
    }
}
