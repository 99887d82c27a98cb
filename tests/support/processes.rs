//! The processes that belong to a directory, so that a test can end those that are left.

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Every other process whose command line or working directory names this directory, with its command line.
pub(crate) fn processes_of(dir: &Path) -> Vec<(u32, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        if pid == std::process::id() {
            continue;
        }
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        let is_inside = fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd.starts_with(dir));
        if is_inside || line.contains(&*dir.to_string_lossy()) {
            found.push((pid, line));
        }
    }
    found
}

/// Kills these processes.
pub(crate) fn kill_processes_of(dir: &Path) {
    for (pid, _) in processes_of(dir) {
        let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
    }
}

/// The name of the running test, to start it again with `--exact`. With a wrong name no test would run, and none fail.
pub fn test_name() -> String {
    let name = std::thread::current().name().map(str::to_owned);
    name.filter(|name| name.contains("::")).expect("the thread of a test has its name")
}

/// The number of TCP connections that a process has to the port at the end of `address`.
pub fn connections(pid: u32, address: &str) -> usize {
    let (_, port) = address.rsplit_once(':').expect("an address with a port");
    let listed = Command::new("ss").args(["-Htnp", "state", "established", "dport", "=", port]).output().unwrap();
    assert!(listed.status.success(), "{listed:?}");
    String::from_utf8_lossy(&listed.stdout).matches(&format!("pid={pid},")).count()
}
