//! The compiled program: only what a test inside the process cannot check.

use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

const PROGRAM: &str = env!("CARGO_BIN_EXE_pgherdctl");

#[test]
fn the_program_name_selects_pgherdctl_or_patronictl() {
    let directory = tempfile::tempdir().unwrap();
    let link = directory.path().join("patronictl");
    symlink(PROGRAM, &link).unwrap();
    let theirs = Command::new(&link).arg("version").env_clear().output().unwrap();
    assert_eq!(String::from_utf8_lossy(&theirs.stdout), "patronictl version 4.1.5\n");
    let ours = Command::new(PROGRAM).arg("version").env_clear().output().unwrap();
    assert!(ours.stdout.starts_with(b"pgherdctl "), "{ours:?}");
    for (program, persona, expected) in [
        (Path::new(PROGRAM), "patronictl", "patronictl version 4.1.5\n"),
        (link.as_path(), "pgherdctl", "pgherdctl "),
        (link.as_path(), "somebody", "patronictl version"),
    ] {
        let chosen =
            Command::new(program).arg("version").env_clear().env("PGHERDCTL_PERSONA", persona).output().unwrap();
        assert!(String::from_utf8_lossy(&chosen.stdout).starts_with(expected), "{persona}: {chosen:?}");
    }
    let wrong = Command::new(&link).arg("nosuch").env_clear().output().unwrap();
    assert_eq!(wrong.status.code(), Some(2), "{wrong:?}");
}

#[test]
fn a_closed_pipe_is_no_error() {
    let mut child =
        Command::new(PROGRAM).arg("version").env_clear().stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let mut stderr = String::new();
    child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    let status = child.wait().unwrap();
    assert_eq!((stderr.as_str(), status.code()), ("", Some(0)));
}
