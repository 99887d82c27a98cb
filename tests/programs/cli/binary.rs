//! The compiled program: only what a test inside the process cannot check.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_pgherdctl");

#[test]
fn the_program_name_selects_pgherdctl_or_patronictl() {
    let directory = tempfile::tempdir().unwrap();
    let link = directory.path().join("patronictl");
    symlink(PROGRAM, &link).unwrap();
    let theirs = Command::new(&link).arg("version").env_clear().output().unwrap();
    assert_eq!(String::from_utf8_lossy(&theirs.stdout), "patronictl version 4.1.6\n");
    let ours = Command::new(PROGRAM).arg("version").env_clear().output().unwrap();
    assert!(ours.stdout.starts_with(b"pgherdctl "), "{ours:?}");
    for (program, persona, expected) in [
        (Path::new(PROGRAM), "patronictl", "patronictl version 4.1.6\n"),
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
