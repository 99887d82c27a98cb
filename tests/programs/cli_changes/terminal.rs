//! The compiled program on a terminal: the pager, the progress of a copy, and Ctrl-C.

use std::io::{BufRead as _, BufReader, Read};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::cli_changes::fake_member::{FakeMember, FakeResponse};
use crate::support::etcd::Server;
use crate::support::screen::Terminal;
use crate::support::wait::Wait;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_pgherdctl");

/// An embedded store with a cluster of two fake members.
pub(crate) struct TerminalFixture {
    pub(crate) store: Server,
    pub(crate) members: [FakeMember; 2],
    pub(crate) home: tempfile::TempDir,
}

impl TerminalFixture {
    pub(crate) async fn new() -> Self {
        let store = Server::embedded(env!("CARGO_BIN_EXE_pgherd"));
        let members = [FakeMember::start().await, FakeMember::start().await];
        let mut client = etcd_client::Client::connect([store.address()], None).await.unwrap();
        for (number, member) in (1..).zip(&members) {
            let data = json!({"api_url": member.api_url(), "role": "replica", "state": "running"});
            client.put(format!("/service/demo/members/pg{number}"), data.to_string(), None).await.unwrap();
        }
        client.put("/service/demo/leader", "pg1", None).await.unwrap();
        let parameters: serde_json::Map<_, _> = (0..20).map(|n| (format!("my.value{n}"), json!(n))).collect();
        // A long `loop_wait`, so that no wait for the members ends by itself.
        let config = json!({"ttl": 300, "loop_wait": 120, "postgresql": {"parameters": parameters}});
        client.put("/service/demo/config", config.to_string(), None).await.unwrap();
        client.put("/service/tiny/config", r#"{"ttl": 30}"#, None).await.unwrap();
        Self { store, members, home: tempfile::tempdir().unwrap() }
    }

    /// Starts a shell command on a terminal with a screen and keys. `@ctl` stands for the program.
    pub(crate) fn start(&self, line: &str) -> Terminal {
        let ctl = format!("{PROGRAM} -d etcd3://{}", self.store.address());
        Terminal::start(&line.replace("@ctl", &ctl), self.home.path())
    }

    /// Runs a shell command on a terminal of ten rows. `@ctl` and `@patronictl` stand for the program.
    fn run_on_terminal(&self, line: &str, environment: &[(&str, &str)]) -> Output {
        let program = self.home.path().join(if line.contains("@patronictl") { "patronictl" } else { "pgherdctl" });
        let _ = std::os::unix::fs::symlink(PROGRAM, &program);
        let program = format!("{} -d etcd3://{}", program.display(), self.store.address());
        let line = line.replace("@patronictl", &program).replace("@ctl", &program);
        let mut command = Command::new("timeout");
        command.args(["60", "script", "-qec"]).arg(format!("stty rows 10 cols 80; {line}")).arg("/dev/null");
        command.env_clear().env("HOME", self.home.path()).env("TERM", "xterm").env("PATH", "/usr/bin:/bin");
        // `script` would end with an empty input.
        command.envs(environment.iter().copied()).stdin(Stdio::piped());
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let input = child.stdin.take();
        let output = child.wait_with_output().unwrap();
        drop(input);
        output
    }

    /// What the terminal shows after a shell command that must succeed.
    fn terminal_output(&self, line: &str, environment: &[(&str, &str)]) -> String {
        let output = self.run_on_terminal(line, environment);
        let text = String::from_utf8_lossy(&output.stdout).replace('\r', "");
        assert!(output.status.success(), "{line}: {text}");
        text
    }
}

/// A pager that marks each line with `|`.
const MARKING_PAGER: (&str, &str) = ("PGHERDCTL_PAGER", "sed s/^/|/");

#[tokio::test(flavor = "multi_thread")]
async fn long_output_goes_through_the_pager() {
    let fixture = TerminalFixture::new().await;
    let long = "@ctl show-config demo";
    let paged = fixture.terminal_output(long, &[MARKING_PAGER]);
    assert!(paged.lines().all(|line| line.starts_with('|')) && paged.contains("|    my.value19: 19"), "{paged}");
    assert!(
        fixture.terminal_output(long, &[("PAGER", MARKING_PAGER.1)]).contains("|    my.value19"),
        "`PAGER` is used"
    );
    let edit = "@ctl edit-config demo --replace /dev/null --apply new.yml --dry-run --force";
    let new = format!("cd {}; echo 'ttl: 31' > new.yml; echo '{{}}' > empty.yml;", fixture.home.path().display());
    let edit = format!("{new} {}", edit.replace("/dev/null", "empty.yml"));
    assert!(fixture.terminal_output(&edit, &[MARKING_PAGER]).contains("|"), "a diff is paged as well");

    for (line, environment) in [
        ("@ctl show-config tiny", vec![MARKING_PAGER]),
        (long, vec![("PGHERDCTL_PAGER", ""), ("PAGER", MARKING_PAGER.1)]),
        (long, vec![("PGHERDCTL_PAGER", "cat"), ("PAGER", MARKING_PAGER.1)]),
        (long, vec![("PGHERDCTL_PAGER", "/nosuch/pager")]),
        // Neither a configured pager nor `less` exists.
        (long, vec![("PATH", "/nosuch")]),
        ("@ctl --no-pager show-config demo", vec![MARKING_PAGER]),
        ("@ctl show-config demo --no-pager", vec![MARKING_PAGER]),
        ("@ctl show-config demo | cat", vec![MARKING_PAGER]),
        ("@patronictl show-config demo", vec![MARKING_PAGER, ("PAGER", MARKING_PAGER.1)]),
    ] {
        // `PATH` is set inside the shell command, because the shell itself has to be found.
        let line = if environment[0].0 == "PATH" { format!("PATH=/nosuch; {line}") } else { line.to_owned() };
        let environment: Vec<_> = environment.into_iter().filter(|(name, _)| *name != "PATH").collect();
        let terminal_output = fixture.terminal_output(&line, &environment);
        assert!(
            !terminal_output.contains('|') && !terminal_output.trim().is_empty(),
            "{line} {environment:?}: {terminal_output}"
        );
    }
    // A reader that stops early is no error.
    let terminal_output = fixture.terminal_output("@ctl show-config demo | head -1", &[]);
    assert!(terminal_output.starts_with("loop_wait: 120\n"), "{terminal_output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn patronictl_pages_differences_only() {
    let fixture = TerminalFixture::new().await;
    let edit = "yes | @patronictl edit-config tiny -s ttl=31";
    let paged = fixture.terminal_output(edit, &[("PAGER", "cat")]);
    assert!(paged.contains("+ttl: ") && paged.contains("Configuration changed"), "{paged}");
    let output = fixture.run_on_terminal("PATH=/nosuch; @patronictl edit-config tiny -s ttl=32 --force", &[]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("Error: No pager could be found.") && !output.status.success(), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reinit_shows_the_progress_of_the_copy() {
    let fixture = TerminalFixture::new().await;
    let copying = json!({"percent": 42, "total_bytes": 100, "seconds_left": 50});
    let status = json!({"state": "creating replica", "role": "replica", "copying": copying}).to_string();
    for _ in 0..120 {
        fixture.members[1].respond_to("GET /patroni", FakeResponse::Status(200, status.clone()));
    }
    let terminal = fixture.start("@ctl reinit demo pg2 --force --wait");
    terminal.wait_for("pg2: creating replica, 42 % of 100 B, 50 s left");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_command_names_the_request_that_continues() {
    let fixture = TerminalFixture::new().await;
    // The replica restarts first.
    fixture.members[1].respond_to("POST /restart", FakeResponse::Hang);
    fixture.members[0].respond_to("POST /switchover", FakeResponse::Hang);
    for (format, words) in [
        ("pretty", "restart demo --force"),
        ("json", "restart demo --force"),
        ("pretty", "switchover demo --candidate pg2 --force"),
    ] {
        let member = &fixture.members[usize::from(words.starts_with("restart"))];
        let asked = member.requests().len();
        let mut command = Command::new(PROGRAM);
        command.args(["-d", &format!("etcd3://{}", fixture.store.address())]).args(words.split(' '));
        command.args(["-f", format]).env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().unwrap();
        let mut wait = Wait::at_most(Duration::from_secs(60));
        while member.requests().len() == asked {
            assert!(wait.pause().await, "{words}: no request came");
        }
        kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGINT).unwrap();
        let output = child.wait_with_output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(8), "{words}: {stderr}");
        let what = if words.starts_with("restart") { "restart of pg2" } else { "switchover of cluster demo" };
        let message = format!("interrupted: {what} has been requested, and goes on without this command");
        assert!(stderr.contains(&message), "{stderr}");
        assert!(!words.starts_with("restart") || stderr.contains("not asked yet: pg1"), "{stderr}");
        if format == "json" {
            let document: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
            assert!(document.to_string().contains("has been requested"), "{document}");
        }
        fixture.members[1].respond_to("POST /restart", FakeResponse::Hang);
    }
}

/// The request is being executed; the command only waits for its end.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_wait_names_the_request_that_continues() {
    let fixture = TerminalFixture::new().await;
    let copying = json!({"state": "creating replica", "role": "replica"}).to_string();
    for _ in 0..120 {
        fixture.members[1].respond_to("GET /patroni", FakeResponse::Status(200, copying.clone()));
    }
    for (words, waits, what) in [
        ("reinit demo pg2 --force --wait", "Waiting for reinitialize to complete on: pg2", "reinitialization of pg2"),
        ("pause demo --wait", "waiting until it is recognized by all nodes", "pause of cluster demo"),
    ] {
        for program in ["pgherdctl", "patronictl"] {
            let program = fixture.home.path().join(program);
            let _ = std::os::unix::fs::symlink(PROGRAM, &program);
            let mut command = Command::new(&program);
            command.args(["-d", &format!("etcd3://{}", fixture.store.address())]).args(words.split(' '));
            command.env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
            let is_ours = program.ends_with("pgherdctl");
            let mut child = command.spawn().unwrap();
            let stream: Box<dyn Read + Send> =
                if is_ours { Box::new(child.stderr.take().unwrap()) } else { Box::new(child.stdout.take().unwrap()) };
            let mut lines = BufReader::new(stream).lines();
            assert!(lines.by_ref().any(|line| line.unwrap().contains(waits)), "{words}: it does not wait");
            kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGINT).unwrap();
            let rest: Vec<String> = lines.map(Result::unwrap).collect();
            let output = child.wait_with_output().unwrap();
            let message = format!("{}\n{}", rest.join("\n"), String::from_utf8(output.stderr).unwrap());
            assert_eq!(output.status.code(), Some(if is_ours { 8 } else { 1 }), "{words}: {message}");
            let goes_on = format!("interrupted: {what} has been requested, and goes on without this command");
            assert_eq!(message.contains(&goes_on), is_ours, "{words}: {message}");
            assert!(!message.contains(&format!("done: {what}")), "{message}");
            assert!(
                message.contains(if is_ours { "`list demo` shows how it goes on" } else { "Aborted!" }),
                "{message}"
            );
        }
    }
}
