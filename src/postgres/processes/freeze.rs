//! Lets a server stand still and continue. Its connections and transactions survive that.

use std::fs;
use std::path::Path;

use nix::sys::signal::Signal;

use super::process::{KnownServer, PidFileOwner, Postmaster, pid_file_owner};
use super::process_tree::{is_stopped, signal};
use super::server_processes::servers_in;

/// Stops all processes of the server. None runs another instruction of its own after the call, also if it is waiting
/// for a disk.
pub fn freeze(data_dir: &Path, known: KnownServer) {
    signal_all(data_dir, known, Signal::SIGSTOP);
}

/// Stops what was continued or started since [`freeze`], for example by a script that resumes all processes of a host.
pub fn keep_frozen(data_dir: &Path, known: KnownServer) {
    match is_frozen(data_dir, known) {
        Some(false) => freeze(data_dir, known),
        Some(true) => signal_with_children(known, Signal::SIGSTOP),
        None => {}
    }
}

/// Lets all processes of the server continue.
pub fn thaw(data_dir: &Path, known: KnownServer) {
    signal_all(data_dir, known, Signal::SIGCONT);
}

/// The known processes are first, because the disk may hang. The search finds the others: orphans, and a server that
/// was started since.
fn signal_all(data_dir: &Path, known: KnownServer, what: Signal) {
    signal_with_children(known, what);
    for process in servers_in(data_dir, known.program) {
        signal(process.pid, what);
    }
}

/// The postmaster is first, so that it starts no further process.
fn signal_with_children(known: KnownServer, what: Signal) {
    if let Some(Postmaster { pid, .. }) = known.postmaster.filter(|postmaster| postmaster.signal(what)) {
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        for child in children.split_whitespace().filter_map(|child| child.parse().ok()) {
            signal(child, what);
        }
    }
}

/// Whether the server's postmaster stands still; `None`: there is none.
pub fn is_frozen(data_dir: &Path, known: KnownServer) -> Option<bool> {
    let in_file = || match pid_file_owner(data_dir, known.program) {
        PidFileOwner::Postmaster(postmaster) => Some(postmaster),
        PidFileOwner::NoProcess | PidFileOwner::SingleUser(_) | PidFileOwner::OtherProcess(_) => None,
    };
    let postmaster = known.postmaster.filter(|postmaster| postmaster.is_alive()).or_else(in_file)?;
    is_stopped(postmaster.pid)
}
