//! Runs tests with real PostgreSQL servers. PostgreSQL refuses to run as root, but CI is root: such a test starts its
//! own test program again as the user `postgres`, so that this user owns all processes and files.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::harness::program_path;
use super::prerequisites::{CACHE, cache, postgres_programs};
use super::processes::test_name;

/// The unprivileged user.
const USER: &str = "postgres";

/// Longest duration of a test.
const LIMIT: Duration = Duration::from_secs(180);

/// Runs the body of the calling test: directly, or as the unprivileged user if this process is root. Skips it
/// if PostgreSQL is not installed.
pub(crate) fn run(test: impl Future<Output = ()>) {
    if postgres_programs().is_none() {
        return;
    }
    if nix::unistd::geteuid().is_root() {
        return again(&test_name());
    }
    let _ = tracing_subscriber::fmt().with_writer(std::io::stderr).without_time().try_init();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(LIMIT, test).await.expect("the test did not end in time") });
}

fn again(name: &str) {
    let home = tempfile::tempdir().unwrap();
    let user = nix::unistd::User::from_name(USER).unwrap().expect("there is a user postgres");
    nix::unistd::chown(home.path(), Some(user.uid), Some(user.gid)).unwrap();
    let (copies, program) = reachable_program(&std::env::current_exe().unwrap());
    let path = format!("{}:{}", postgres_programs().unwrap().display(), std::env::var("PATH").unwrap());
    let status = as_user()
        .arg(&program)
        .args([name, "--exact", "--nocapture"])
        .current_dir(home.path())
        .env(CACHE, cache())
        .envs(copies.as_ref().map(|directory| ("PGHERD_TEST_PROGRAMS", directory.path())))
        .env("PATH", path)
        .env("HOME", home.path())
        .env("TMPDIR", home.path())
        .status()
        .unwrap();
    assert!(status.success(), "{name} failed as user {USER}");
}

fn as_user() -> Command {
    let mut command = Command::new("setpriv");
    command.args([&format!("--reuid={USER}"), &format!("--regid={USER}"), "--init-groups"]);
    command
}

/// The test program, or a copy of it if the unprivileged user cannot read the original. The directory of the copy
/// also has `pgherd` and `pgherdctl`.
fn reachable_program(program: &Path) -> (Option<tempfile::TempDir>, PathBuf) {
    if as_user().arg("test").arg("-x").arg(program).status().is_ok_and(|status| status.success()) {
        return (None, program.to_owned());
    }
    let directory = tempfile::tempdir().unwrap();
    std::fs::set_permissions(directory.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let copy = directory.path().join("test");
    std::fs::copy(program, &copy).unwrap();
    for name in ["pgherd", "pgherdctl"] {
        std::fs::copy(program_path(name), directory.path().join(name)).unwrap();
    }
    (Some(directory), copy)
}
