//! `pgherd demo --script`, as `make demo` runs it without a terminal: the whole script on real servers, then once more
//! with the existing data.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::support::processes::{kill_processes_of, processes_of};

/// A directory for the demo. Dropping this kills the processes that still run in it.
struct DemoDirectory(tempfile::TempDir);

impl DemoDirectory {
    fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("pgherd-tour-").tempdir_in("/tmp").unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        Self(dir)
    }

    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for DemoDirectory {
    fn drop(&mut self) {
        kill_processes_of(self.path());
    }
}

fn demo(dir: &Path, extra: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgherd"));
    command.arg("demo").arg("--dir").arg(dir).args(extra).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn text(output: &Output) -> String {
    format!("{}\n{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// The results of the steps without durations and member names, which differ between runs.
fn steps(output: &Output) -> Vec<String> {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let steps = stdout.lines().filter(|line| line.starts_with("ok ") || line.starts_with("FAIL "));
    steps.map(|line| line.split("  ").last().unwrap().split(':').next().unwrap().to_owned()).collect()
}

#[test]
fn the_script_passes_resumes_and_leaves_nothing_running() {
    let dir = DemoDirectory::new();
    let first = demo(dir.path(), &["--script"]).output().unwrap();
    assert!(first.status.success(), "{}", text(&first));
    println!("{}", text(&first));
    let expected = [
        "start",
        "write rows",
        "backup",
        "switchover",
        "kill -9 postmaster",
        "kill -9 agent and postmaster",
        "rejoin",
        "drop the table, restore",
        "count rows",
    ];
    assert_eq!(steps(&first), expected, "{}", text(&first));
    assert_eq!(processes_of(dir.path()), []);

    resumes_and_stops_after_sigterm(dir.path());
    assert_eq!(processes_of(dir.path()), []);
}

/// Without `--fresh` the second run continues with the existing cluster and its rows. SIGTERM during the run stops
/// everything.
fn resumes_and_stops_after_sigterm(dir: &Path) {
    let mut second = demo(dir, &["--script"]).spawn().unwrap();
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(second.stdout.take().unwrap()));
    let resumed = lines.by_ref().map_while(Result::ok).find(|line| line.contains("(and 1000 of earlier tours)"));
    let access = [false, true].map(|has_login| can_read_store(dir, has_login));
    let pid = second.id().to_string();
    Command::new("kill").args(["-TERM", &pid]).status().unwrap();
    let rest: Vec<String> = lines.map_while(Result::ok).collect();
    let ended = second.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&ended.stderr).into_owned();
    assert!(resumed.is_some(), "{rest:?}\n{stderr}");
    assert_eq!(access, [false, true], "{stderr}");
    assert!(!ended.status.success() && stderr.contains("interrupted"), "{stderr}");
}

/// Whether `pgherdctl` can read the cluster from the demo's store, with the demo's login or, as other users, without.
fn can_read_store(dir: &Path, has_login: bool) -> bool {
    let file = dir.join("ctl.yml");
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgherdctl"));
    if has_login {
        command.arg("-c").arg(file);
    } else {
        let text = fs::read_to_string(file).unwrap();
        let host = text.lines().find_map(|line| line.trim().strip_prefix("host: ")).unwrap();
        command.args(["--dcs-url", &format!("etcd3://{host}")]);
    }
    // Without a home directory, no member's address is cached. The members would answer in place of a slow store.
    command.env_clear().args(["list", "demo"]).output().unwrap().status.success()
}

#[test]
fn a_directory_with_other_files_is_refused() {
    let dir = DemoDirectory::new();
    fs::write(dir.path().join("thesis.tex"), "years of work").unwrap();
    let output = demo(dir.path(), &["--script", "--fresh"]).output().unwrap();
    assert!(!output.status.success());
    assert!(text(&output).contains("thesis.tex"), "{}", text(&output));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}
