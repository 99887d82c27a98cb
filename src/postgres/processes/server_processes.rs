//! Finds the processes of a server. The name of the program does not identify them, because `bin_name`, wrappers and
//! copies may change it.
//!
//! A server process has the data directory as its working directory, and one of these:
//!
//! * A System V shared memory segment with a key. Every server creates one as an interlock. Each process that reads or
//!   writes data is attached to it until it exits, even if the postmaster was killed.
//! * The program that the postmaster ran, identified by device and inode. A postmaster that has just started has no
//!   segment yet. A package upgrade may have replaced or deleted the file since.
//!
//! A shell, `less` or `tail` with this working directory has neither and is ignored.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::process_tree::{self, Process};

/// Identifies a file or directory, independently of its path and mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// Major and minor number of the device.
    pub device: (u32, u32),
    /// The inode.
    pub inode: u64,
}

impl FileId {
    /// Follows links, including those in `/proc` to deleted files. Uses cached attributes, so that an unresponsive
    /// network file system does not block the call.
    pub fn of(path: &Path) -> Option<Self> {
        let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        Some(Self { device: (found.stx_dev_major, found.stx_dev_minor), inode: found.stx_ino })
    }

    /// The program that a process is running.
    pub(super) fn of_program(pid: i32) -> Option<Self> {
        Self::of(Path::new(&format!("/proc/{pid}/exe")))
    }
}

/// The program of a process, if it is certainly a server. A process that has just been started may still be the shell
/// that starts the server, and then every shell in the data directory would count as a server.
pub fn program_of_server(pid: i32) -> Option<FileId> {
    is_attached(pid).then(|| FileId::of_program(pid))?
}

/// A data directory, to compare with the working directories of processes.
struct Directory {
    path: PathBuf,
    id: Option<FileId>,
}

impl Directory {
    fn find(data_dir: &Path) -> Option<Self> {
        Some(Self { path: fs::canonicalize(data_dir).ok()?, id: FileId::of(data_dir) })
    }

    fn is_cwd_of(&self, pid: i32) -> bool {
        let cwd = PathBuf::from(format!("/proc/{pid}/cwd"));
        match (self.id, FileId::of(&cwd)) {
            (Some(own), Some(found)) => own == found,
            // Some kernels and sandboxes do not support `statx` here.
            _ => fs::read_link(cwd).is_ok_and(|cwd| cwd == self.path),
        }
    }
}

/// Whether the process belongs to the server of this data directory.
pub(crate) fn is_server(pid: i32, data_dir: &Path, program: Option<FileId>) -> bool {
    let runs = program.is_some() && FileId::of_program(pid) == program;
    Directory::find(data_dir).is_some_and(|directory| directory.is_cwd_of(pid)) && (runs || is_attached(pid))
}

/// Whether a process is attached to a shared memory segment with a key. Graphical programs also use segments, but
/// without a key.
fn is_attached(pid: i32) -> bool {
    has_segment(&fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default())
}

/// Reads `/proc/PID/maps`, which shows a segment as `/SYSV`, its key in eight hexadecimal digits, and ` (deleted)`.
fn has_segment(maps: &str) -> bool {
    let keys = maps.lines().filter_map(|line| line.split_once(" /SYSV")?.1.get(..8));
    keys.filter_map(|key| u32::from_str_radix(key, 16).ok()).any(|key| key != 0)
}

/// All server processes of this data directory, with any parent process.
pub fn servers_in(data_dir: &Path, program: Option<FileId>) -> Vec<Process> {
    let Some(directory) = Directory::find(data_dir) else { return Vec::new() };
    let runs = |pid: i32| program.is_some() && FileId::of_program(pid) == program;
    let here = process_tree::processes().into_iter().filter(|process| directory.is_cwd_of(process.pid));
    here.filter(|process| runs(process.pid) || is_attached(process.pid)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::processes::orphans::kill_orphans;
    use std::process::{Child, Command};

    /// A child process that is killed at the end of the test.
    struct RunningProgram(Child);

    impl RunningProgram {
        fn start(program: &Path, data_dir: &Path) -> Self {
            Self(Command::new(program).arg("60").current_dir(data_dir).spawn().unwrap())
        }

        fn pid(&self) -> i32 {
            self.0.id().cast_signed()
        }
    }

    impl Drop for RunningProgram {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    #[test]
    fn servers_are_identified_by_a_deleted_program_file() {
        let root = tempfile::tempdir().unwrap();
        let (data_dir, program) = (root.path().join("data"), root.path().join("any name"));
        fs::create_dir(&data_dir).unwrap();
        fs::copy("/bin/sleep", &program).unwrap();
        let known = FileId::of(&program);
        let (server, other) =
            (RunningProgram::start(&program, &data_dir), RunningProgram::start(Path::new("/bin/sleep"), &data_dir));
        let elsewhere = RunningProgram::start(&program, root.path());
        fs::remove_file(&program).unwrap();
        // The same directory by another path.
        std::os::unix::fs::symlink(&data_dir, root.path().join("link")).unwrap();
        for data_dir in [data_dir.clone(), root.path().join("link")] {
            let found: Vec<i32> = servers_in(&data_dir, known).iter().map(|process| process.pid).collect();
            assert_eq!(found, [server.pid()]);
        }
        assert!(is_server(server.pid(), &data_dir, known) && !is_server(elsewhere.pid(), &data_dir, known));
        assert!(!is_server(server.pid(), &data_dir, None) && !is_server(other.pid(), &data_dir, known));
        assert_eq!((servers_in(&data_dir, None), kill_orphans(&data_dir)), (Vec::new(), 0));
    }

    #[test]
    fn only_segments_with_a_key_count() {
        let line = |name: &str| format!("7f65a4c29000-7f65a4c2a000 rw-s 00000000 00:01 4                 {name}\n");
        assert!(has_segment(&(line("/usr/lib/libc.so") + &line("/SYSV00996023 (deleted)"))));
        assert!(!has_segment(&line("/SYSV00000000 (deleted)")) && !has_segment(&line("/SYSV")) && !has_segment(""));
    }
}
