//! Server processes that have outlived their postmaster.

use std::fs;
use std::path::Path;

use nix::sys::signal::Signal;

use super::process::{PidFile, PidFileOwner, Postmaster, pid_file_owner};
use super::process_tree::{self, Process};
use super::server_processes::servers_in;

/// The processes that have outlived their postmaster. They may still write data and answer clients. Empty while a
/// postmaster of this data directory is running, even if its pid file was deleted.
fn orphans(data_dir: &Path) -> Vec<Process> {
    let is_served =
        || matches!(pid_file_owner(data_dir, None), PidFileOwner::Postmaster(_) | PidFileOwner::SingleUser(_));
    if !is_any_segment_in_use() || is_served() {
        return Vec::new();
    }
    let left: Vec<Process> = servers_in(data_dir, None).into_iter().filter(|process| !process.is_zombie).collect();
    // Only a postmaster has children that are attached to the segment as well.
    let has_postmaster = left.iter().any(|process| left.iter().any(|other| other.parent == process.pid));
    // A server writes its pid file before it creates the segment, and removes the file after it has detached. Reading
    // the file before and after the processes are listed makes sure that no starting or stopping server counts as
    // orphaned.
    if left.is_empty() || has_postmaster || is_served() { Vec::new() } else { left }
}

/// Whether processes have outlived their postmaster. This includes processes in other containers, which only the shared
/// memory segment reveals.
pub fn has_orphans(data_dir: &Path) -> bool {
    is_segment_left(data_dir) || !orphans(data_dir).is_empty()
}

/// Kills the processes that have outlived their postmaster, and the programs that they run. Nothing they do is worth
/// waiting for, because recovery follows anyway. Returns how many there were.
pub fn kill_orphans(data_dir: &Path) -> usize {
    let orphans = orphans(data_dir);
    for orphan in &orphans {
        // A server process leads its own process group, which contains the programs that it starts.
        if orphan.group == orphan.pid {
            process_tree::signal_group(orphan.pid, Signal::SIGKILL);
        }
        process_tree::signal(orphan.pid, Signal::SIGKILL);
    }
    orphans.len()
}

/// Whether the shared memory segment named in `postmaster.pid` is still in use, although the postmaster has exited.
fn is_segment_left(data_dir: &Path) -> bool {
    let Ok(text) = fs::read_to_string(data_dir.join("postmaster.pid")) else { return false };
    let Some(file) = PidFile::parse(&text) else { return false };
    if file.pid < 0 || Postmaster::of(file.pid).is_some() {
        return false;
    }
    let id = text.lines().nth(6).and_then(|line| line.split_whitespace().nth(1)?.parse::<i64>().ok());
    id.is_some_and(|id| segments(&segment_list()).any(|segment| segment.id == id && segment.users > 0))
}

/// Whether any process on the machine is attached to a segment with a key. This is cheaper than listing all processes.
fn is_any_segment_in_use() -> bool {
    let list = segment_list();
    list.is_empty() || segments(&list).any(|segment| segment.key != 0 && segment.users > 0)
}

fn segment_list() -> String {
    fs::read_to_string("/proc/sysvipc/shm").unwrap_or_default()
}

#[derive(Debug, PartialEq, Eq)]
struct SharedMemorySegment {
    key: i64,
    id: i64,
    /// The number of attached processes.
    users: u64,
}

/// Reads the kernel's list: `key shmid perms size cpid lpid nattch …`.
fn segments(list: &str) -> impl Iterator<Item = SharedMemorySegment> + use<'_> {
    list.lines().skip(1).filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| fields.get(at)?.parse::<i64>().ok();
        Some(SharedMemorySegment { key: number(0)?, id: number(1)?, users: u64::try_from(number(6)?).ok()? })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attached_processes_are_counted() {
        let list = "       key      shmid perms                  size  cpid  lpid nattch   uid\n\
                    \u{20}  5432001         42   600                    56    10    11      3   101\n\
                    \u{20}        0         43   600                    56    10    11      0   101\n";
        let expected = [
            SharedMemorySegment { key: 5_432_001, id: 42, users: 3 },
            SharedMemorySegment { key: 0, id: 43, users: 0 },
        ];
        assert_eq!(segments(list).collect::<Vec<_>>(), expected);
        assert_eq!(segments("").count(), 0);
        let root = tempfile::tempdir().unwrap();
        assert!(!has_orphans(root.path()));
        fs::write(root.path().join("postmaster.pid"), "x\n").unwrap();
        assert!(!has_orphans(root.path()));
        assert_eq!(kill_orphans(root.path()), 0);
    }
}
