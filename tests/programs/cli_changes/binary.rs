//! The exit code of the compiled program after a wrong command line.

use std::time::Duration;

use assert_cmd::Command;

#[test]
fn wrong_usage_exits_2() {
    for args in [&["restart"][..], &["switchover", "--frobnicate"], &["reload", "demo", "--role", "king"]] {
        let mut command = Command::cargo_bin("pgherdctl").unwrap();
        command.args(["-c", "nosuch.yml"]).args(args).env_clear().timeout(Duration::from_secs(60));
        command.assert().code(2);
    }
}
