//! Prerequisites of tests: installed programs and free ports. If a program is missing, the test prints that it is
//! skipped. With `make test` it fails instead.

#![allow(clippy::print_stderr, reason = "a skipped test must be seen")]

use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;

use parking_lot::Mutex;

/// Set by `make test`: a missing program makes a test fail instead of skipping it.
pub const NO_SKIP: &str = "PGHERD_TEST_NO_SKIP";

/// The variable that replaces the result of [`cache`].
pub const CACHE: &str = "PGHERD_TEST_CACHE";

/// The directory for tests that need a disk: `make test` has `/tmp` in memory.
pub const ON_DISK: &str = "/var/tmp";

/// Returns `found`. If it is `None`, prints that the test is skipped, or fails if [`NO_SKIP`] is set.
pub fn found_or_skip<T>(found: Option<T>, what: &str, package: &str) -> Option<T> {
    if found.is_none() {
        assert!(std::env::var_os(NO_SKIP).is_none(), "{what} is missing (apt-get install {package}); {NO_SKIP} is set");
        eprintln!("SKIPPED: {what} is missing (apt-get install {package})");
    }
    found
}

/// The path of a program on `PATH`.
pub fn program(name: &str, package: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    found_or_skip(std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file()), name, package)
}

/// The directory into which `.ci/setup test` installs programs. `make test-newest` names another one.
pub fn cache() -> PathBuf {
    if let Some(named) = std::env::var_os(CACHE) {
        return named.into();
    }
    let cache = if nix::unistd::geteuid().is_root() {
        PathBuf::from("/var/cache")
    } else {
        let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache");
        std::env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from)
    };
    cache.join("pgherd")
}

/// The program directory of a version of PostgreSQL that `.ci/setup test` has installed.
pub fn postgres_version(major: u32) -> Option<PathBuf> {
    let found = cache().join(format!("postgresql/{major}/bin")).canonicalize().ok();
    found_or_skip(found, &format!("PostgreSQL {major}"), "nothing; run .ci/setup test")
}

/// The program directory of the PostgreSQL that tests use unless they name a version.
pub fn postgres_programs() -> Option<PathBuf> {
    postgres_version(15)
}

/// Below the ephemeral ports, which the system could assign to an outgoing connection before the server listens, and
/// above the ports in the recorded runs of patronictl, on which no server may respond.
const PORTS: RangeInclusive<u16> = 22_500..=31_999;

/// Returns a free port that no other test process uses. For each of its ports, a process binds an abstract Unix socket,
/// whose name only one process can have. All users of the machine share these names.
pub fn free_port() -> u16 {
    static HELD: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());
    let mut held = HELD.lock();
    // Processes start their search at different ports, so that they rarely compete.
    let (from, count) = (std::process::id() as usize * 97, PORTS.len());
    for port in PORTS.cycle().skip(from % count).take(count) {
        let name = SocketAddr::from_abstract_name(format!("pgherd-test-port-{port}")).expect("a short name");
        if let Ok(name) = UnixDatagram::bind_addr(&name)
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
        {
            held.push(name);
            return port;
        }
    }
    panic!("no port of {PORTS:?} is free");
}
