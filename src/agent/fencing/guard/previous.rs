//! Guards that earlier agents of the same data directory have left. They keep their last deadline until this agent's
//! own guard has received one. After that they must not act, and are ended.
//!
//! They are found among this user's processes by their data directory. Its device and inode are compared, so that
//! another path or mount of the same directory is recognised. No other user can hide such a process.
//!
//! Version 0.1 stands for the first builds. Hosts may still run them, so their guards must be taken over, too.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, getsockopt, socket, sockopt};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use pgherd_postgres::processes::process_tree;
use pgherd_postgres::processes::server_processes::FileId;

use super::{MAX_LINE, RELEASE_TIMEOUT, take_line};

/// How long to retry if the queue of the guard's address is full.
const CONNECT_LIMIT: Duration = Duration::from_secs(1);

/// A guard of version 0.1 that is deleting the leader key answers only when that has succeeded or failed.
const ANSWER_LIMIT: Duration = RELEASE_TIMEOUT.saturating_add(Duration::from_secs(1));

/// The guards of earlier agents.
#[derive(Debug, Default)]
pub(crate) struct PreviousGuards {
    /// The connection to a guard of version 0.1. That guard deletes the leader key when its connection closes, even if
    /// another member holds the key by then; so the connection stays open.
    connection: Option<UnixStream>,
}

impl PreviousGuards {
    /// Connects to a guard of version 0.1 and keeps the connection, so that it does not delete the leader key. The call
    /// blocks for a few seconds at most, even if another process listens at that guard's address.
    pub(crate) fn connect(data_dir: &Path) -> Self {
        let uid = nix::unistd::geteuid().as_raw();
        let Ok(name) = legacy_address(data_dir, uid) else { return Self::default() };
        let stream = match connect_to(&name, CONNECT_LIMIT) {
            Ok(stream) => stream,
            Err(error) => {
                debug!("no guard of version 0.1: {error}");
                return Self::default();
            }
        };
        // Any user can bind such an address.
        let peer = getsockopt(&stream, sockopt::PeerCredentials).ok().filter(|peer| peer.uid() == uid);
        let Some(peer) = peer else { return Self::default() };
        info!("the guard of an earlier agent (process {}) is taken over", peer.pid());
        if let Err(error) = send_and_wait(&stream, "greet", ANSWER_LIMIT) {
            warn!("the guard of an earlier agent (process {}) does not answer ({error}); it is ended", peer.pid());
            process_tree::kill_tree(peer.pid());
            return Self::default();
        }
        Self { connection: Some(stream) }
    }

    /// Ends all previous guards. Call this after this agent's own guard, `own_guard`, has received a command, and only
    /// once per agent. Otherwise two agents that share a data directory by mistake would keep ending each other's
    /// guards.
    pub(super) fn end(self, data_dir: &Path, own_guard: Option<i32>) {
        for pid in find_guards(data_dir, own_guard) {
            debug!("the guard of an earlier agent (process {pid}) is ended");
            process_tree::kill_tree(pid);
        }
        drop(self.connection);
    }
}

/// Returns the processes of all guards of this data directory except `own_guard`.
fn find_guards(data_dir: &Path, own_guard: Option<i32>) -> Vec<i32> {
    let uid = nix::unistd::geteuid().as_raw();
    let is_own = |pid: i32| fs::metadata(format!("/proc/{pid}")).is_ok_and(|process| process.uid() == uid);
    let wanted = identity(data_dir);
    let guards =
        process_tree::processes().into_iter().filter(|process| !process.is_zombie && Some(process.pid) != own_guard);
    let guards = guards.map(|process| process.pid).filter(|pid| is_own(*pid));
    guards.filter(|pid| data_dir_of(*pid).is_some_and(|found| identity(&found) == wanted)).collect()
}

/// Returns the data directory of a guard process, as a path that is valid in this process's mount namespace.
fn data_dir_of(pid: i32) -> Option<PathBuf> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let args: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
    let [_, b"guard", b"--data-dir", data_dir, rest @ ..] = args.as_slice() else { return None };
    if rest.contains(&b"--release".as_slice()) {
        return None;
    }
    let data_dir = Path::new(std::ffi::OsStr::from_bytes(data_dir));
    let from = if data_dir.is_absolute() { "root" } else { "cwd" };
    Some(Path::new(&format!("/proc/{pid}/{from}")).join(data_dir.strip_prefix("/").unwrap_or(data_dir)))
}

/// Identifies a data directory, even before it is created and after it was removed.
fn identity(data_dir: &Path) -> (Option<FileId>, Option<std::ffi::OsString>) {
    match (FileId::of(data_dir), data_dir.parent()) {
        (None, Some(parent)) => (FileId::of(parent), data_dir.file_name().map(ToOwned::to_owned)),
        (found, _) => (found, None),
    }
}

/// Returns the abstract socket address at which a guard of version 0.1 listens.
pub fn legacy_address(data_dir: &Path, uid: u32) -> io::Result<String> {
    let data_dir = std::path::absolute(data_dir)?;
    let parent = data_dir.parent().and_then(|parent| fs::canonicalize(parent).ok());
    let resolved = match (parent, data_dir.file_name()) {
        (Some(parent), Some(name)) => parent.join(name),
        _ => data_dir,
    };
    let namespace = fs::metadata("/proc/self/ns/pid").map_or(0, |metadata| metadata.ino());
    let digest = fnv(resolved.as_os_str().as_bytes());
    Ok(format!("pgherd-guard-{uid}-{namespace}-{digest:016x}"))
}

/// The FNV-1a hash.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Connects without blocking: if the queue is full, it retries until the limit. A blocking connect would wait for as
/// long as the owner of the address likes.
fn connect_to(name: &str, limit: Duration) -> io::Result<UnixStream> {
    let deadline = Instant::now() + limit;
    loop {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
        match connect(socket.as_raw_fd(), &UnixAddr::new_abstract(name.as_bytes())?) {
            Ok(()) => return Ok(socket.into()),
            Err(Errno::EAGAIN) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(20)),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Sends a line and waits for the answer `ok`.
fn send_and_wait(mut stream: &UnixStream, line: &str, limit: Duration) -> io::Result<()> {
    stream.write_all(format!("{line}\n").as_bytes())?;
    let (deadline, mut received) = (Instant::now() + limit, Vec::new());
    loop {
        while let Some(answer) = take_line(&mut received) {
            if answer == format!("ok {line}") {
                return Ok(());
            }
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "no answer in time"));
        }
        let left = u16::try_from(left.as_millis()).unwrap_or(u16::MAX);
        poll(&mut [PollFd::new(stream.as_fd(), PollFlags::POLLIN)], PollTimeout::from(left))?;
        let mut chunk = [0; MAX_LINE];
        match stream.read(&mut chunk) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it hung up")),
            Ok(n) => received.extend_from_slice(&chunk[..n]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_address_is_the_same_before_and_after_the_directory_is_made() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let name = |path: &Path| legacy_address(path, 26).unwrap();
        let before = name(&data);
        std::fs::create_dir(&data).unwrap();
        assert_eq!(name(&data), before);
        assert_eq!(name(&dir.path().join("./data")), before);
        assert_ne!(name(&dir.path().join("data2")), before);
        assert_eq!(fnv(b"a"), 0xaf63_dc4c_8601_ec8c, "the hash of version 0.1");
    }

    #[test]
    fn a_data_directory_is_identified_by_its_inode() {
        let dir = tempfile::tempdir().unwrap();
        let (data, link) = (dir.path().join("data"), dir.path().join("link"));
        assert_eq!(identity(&data), identity(&dir.path().join("./data")));
        assert_ne!(identity(&data), identity(&dir.path().join("data2")));
        std::fs::create_dir(&data).unwrap();
        std::os::unix::fs::symlink(&data, &link).unwrap();
        assert_eq!(identity(&data), identity(&link));
        assert_ne!(identity(&data), identity(dir.path()));
    }
}
