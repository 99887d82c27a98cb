//! podman in namespaces of its own, the image, and the logs of the containers.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use nix::unistd::geteuid;
use tokio::signal::unix::{SignalKind, signal};

use super::image::{FIXTURES, IMAGE, programs};
use crate::support::prerequisites::cache;

/// Set for the process that runs in its own namespaces.
const INSIDE: &str = "PGHERD_TEST_INSIDE";

/// Process 1 of the namespaces. It hides the state of other containers on this host, runs the test, and lets podman
/// remove the control groups, which do not belong to a namespace.
const FIRST_PROCESS: &str = r#"
    for directory in /dev/shm /run/containers /run/libpod /run/runc; do
      mkdir -p "$directory"
      mount -t tmpfs -o mode=1777 none "$directory"
    done
    trap : INT TERM
    status=0
    "$0" "$@" || status=$?
    timeout 60 podman rm --all --force --time 0 >/dev/null || true
    exit "$status"
"#;

/// A path in cargo's directory for files of tests.
pub(crate) fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(name)
}

/// The directory for containers, volumes and settings, which is removed at the end.
pub(crate) fn state() -> PathBuf {
    path("container")
}

pub(crate) fn log(name: &str) -> PathBuf {
    path("container-logs").join(format!("{name}.log"))
}

/// The path and the last lines of a log.
pub(crate) fn end_of_log(name: &str) -> String {
    let text = fs::read(log(name)).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    format!("--- end of {}:\n{}\n", log(name).display(), lines[lines.len().saturating_sub(30)..].join("\n"))
}

/// A command that is killed after this number of seconds.
pub(crate) fn limited(seconds: u32, program: &str) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=5", &seconds.to_string(), program]).env("TMPDIR", state()).stdin(Stdio::null());
    command
}

/// Runs a command, which must succeed. Its messages go to the log of this name. Returns its output.
pub(crate) fn run(log_name: &str, command: &mut Command) -> String {
    let messages = File::options().create(true).append(true).open(log(log_name)).unwrap();
    let output = command.stderr(messages).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    assert!(output.status.success(), "{}: {command:?}\n{text}\n{}", output.status, end_of_log(log_name));
    text
}

pub(crate) fn podman(arguments: &[&str]) -> String {
    run("podman", limited(120, "podman").args(arguments))
}

pub(crate) fn build_image() {
    run("build", limited(1800, &format!("{FIXTURES}/image")).arg(programs()).arg(IMAGE));
}

pub(crate) fn print_time(what: &str, since: Instant) {
    println!("{what}: {:.1} s", since.elapsed().as_secs_f64());
}

/// Runs the story of a test in namespaces of its own. The test starts itself again for this.
pub(crate) fn in_namespaces(story: fn()) {
    if std::env::var_os(INSIDE).is_none() {
        return start_inside(&crate::support::processes::test_name());
    }
    std::thread::spawn(end_with_parent);
    story();
}

fn start_inside(test: &str) {
    assert!(geteuid().is_root(), "containers with a memory limit need root: run this test as root");
    let lock = File::create(path("container.lock")).unwrap();
    assert!(lock.try_lock().is_ok(), "another test with containers runs in this directory");
    // Remains of a run that was killed.
    let remove = |directory: &Path| {
        let _ = fs::remove_dir_all(directory);
    };
    remove(&state());
    remove(&path("container-logs"));
    fs::create_dir_all(state()).unwrap();
    fs::create_dir_all(path("container-logs")).unwrap();
    let (engine, storage) = (format!("{FIXTURES}/containers.conf"), state().join("storage.conf"));
    let root = state().join("storage");
    let text = format!("[storage]\ndriver = 'overlay'\nrunroot = '/run/containers/storage'\ngraphroot = {root:?}\n");
    let built = cache().join("images/podman");
    fs::write(&storage, format!("{text}[storage.options]\nadditionalimagestores = [{built:?}]\n")).unwrap();

    // Ctrl-C ends the test inside. This process must survive it, to remove the files.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _handler = runtime.block_on(async { signal(SignalKind::interrupt()).unwrap() });
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-euc", FIRST_PROCESS]);
    command.arg(std::env::current_exe().unwrap()).args([test, "--exact", "--ignored", "--nocapture"]);
    command.env(INSIDE, "1").stdin(Stdio::piped());
    command.env("CONTAINERS_CONF", engine).env("CONTAINERS_STORAGE_CONF", storage);
    let mut child = command.spawn().unwrap();
    // The test inside ends when this process ends, which closes the pipe.
    let pipe = child.stdin.take();
    let status = child.wait();
    drop(pipe);
    remove(&state());
    assert!(status.unwrap().success(), "the test in the namespaces failed; its message is above");
}

/// Ends this process when the one that has started it has ended.
fn end_with_parent() {
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    std::process::exit(1)
}
