//! Completion in the installed shells, with a DCS that responds and one that hangs.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use serde_json::json;

use crate::cli_changes::unreachable::TIME_LIMIT;
use crate::support::etcd::Server;
use crate::support::prerequisites::program;

const PROGRAM: &str = env!("CARGO_BIN_EXE_pgherdctl");

fn completions(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("completions").join(file)
}

/// An embedded store with two clusters, and a configuration file with contexts.
struct CompletionFixture {
    store: Server,
    home: tempfile::TempDir,
}

impl CompletionFixture {
    async fn new() -> Self {
        let store = Server::embedded(env!("CARGO_BIN_EXE_pgherd"));
        let mut client = etcd_client::Client::connect([store.address()], None).await.unwrap();
        let members = [
            ("pg1", json!({"role": "primary", "state": "running"})),
            ("pg2", json!({"role": "replica", "state": "running"})),
            ("pg3", json!({"role": "replica", "state": "running", "tags": {"nofailover": true}})),
            ("odd name", json!({"role": "replica", "state": "stopped"})),
        ];
        for (name, data) in members {
            client.put(format!("/service/demo/members/{name}"), data.to_string(), None).await.unwrap();
        }
        client.put("/service/demo/leader", "pg1", None).await.unwrap();
        client.put("/service/demo/config", r#"{"ttl": 30, "my": {"own": 1}}"#, None).await.unwrap();
        let operations = json!([{"id": "abc123", "at_ms": 1, "command": "restart"}]);
        client.put("/service/other/operations", operations.to_string(), None).await.unwrap();
        client.put("/service/other/members/x1", "{}", None).await.unwrap();
        client.put("/service/other/leader", "x1", None).await.unwrap();
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join(".config/pgherd/pgherdctl.yaml");
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        let text = format!(
            "current-context: main\netcd3: {{host: '{}'}}\ncontexts:\n  main: {{}}\n  second: {{scope: other}}\n",
            store.address()
        );
        std::fs::write(file, text).unwrap();
        Self { store, home }
    }

    /// A shell in which a completion may take 60 seconds, for a busy machine.
    fn shell(&self, shell: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("timeout");
        command.arg("100").arg(shell).env_clear().env("HOME", self.home.path()).env("TERM", "dumb");
        let programs = Path::new(PROGRAM).parent().unwrap().display();
        command.env("PATH", format!("{programs}:/usr/bin:/bin")).env("PGHERDCTL_COMPLETE_TIMEOUT", "60");
        command.stdin(Stdio::null()).current_dir(self.home.path());
        command
    }

    /// Runs our completion function in bash for this command line.
    fn bash_command(&self, line: &str) -> Command {
        let name = line.split([' ', '/']).find(|word| word.ends_with("ctl")).unwrap();
        let script = "source \"$1\"; COMP_LINE=$2; COMP_POINT=${#2}; COMP_WORDBREAKS=$' \\t\\n\"\\'><=;|&(:'; \
            \"_$3\" \"${2%% *}\"; printf '%s\\n' \"${COMPREPLY[@]}\"";
        let mut command = self.shell("bash");
        let file = completions(&format!("{name}.bash"));
        command.args(["--norc", "--noprofile", "-c", script, "bash"]).arg(file).args([line, name]);
        command
    }

    /// The sorted candidates that bash gets.
    fn bash(&self, line: &str) -> String {
        sorted_lines(&self.bash_command(line).output().unwrap())
    }
}

/// The sorted lines of stdout. Asserts that the command succeeded without any output on stderr.
fn sorted_lines(output: &Output) -> String {
    assert_eq!(String::from_utf8_lossy(&output.stderr), "", "a completion is silent");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    let mut sorted_lines: Vec<&str> = text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect();
    sorted_lines.sort_unstable();
    sorted_lines.join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn bash_completes_names_from_the_dcs() {
    let fixture = CompletionFixture::new().await;
    for (line, expected) in [
        ("pgherdctl sho", "show-config"),
        ("pgherdctl list ", "demo other"),
        ("pgherdctl list demo ", "other"),
        ("pgherdctl remove demo --confirm ", "demo other"),
        ("pgherdctl restart demo ", "odd\\ name pg1 pg2 pg3"),
        ("pgherdctl restart demo pg1 pg", "pg2 pg3"),
        ("pgherdctl restart demo -r leader ", "pg1"),
        ("pgherdctl reinit demo pg", "pg2 pg3"),
        ("pgherdctl reload demo 'od", "odd name"),
        ("pgherdctl flush demo pg1 pg3 p", "pg2"),
        ("pgherdctl flush demo pg1 re", "restart"),
        ("pgherdctl switchover demo --leader ", "pg1"),
        ("pgherdctl switchover demo --primary=", "pg1"),
        ("pgherdctl switchover demo --candidate ", "odd\\ name pg2"),
        ("pgherdctl switchover demo --candidate=pg", "pg2"),
        ("pgherdctl failover demo --force --candidate p", "pg2"),
        ("pgherdctl --context second op show a", "abc123"),
        // There are several clusters, and none is named.
        ("pgherdctl switchover --candidate ", ""),
        ("pgherdctl --context second dsn -m ", "x1"),
        ("pgherdctl query --context=second --member=", "x1"),
        ("pgherdctl --context ", "main second"),
        ("pgherdctl edit-config demo -s tt", "ttl="),
        ("pgherdctl edit-config demo -s my", "my.own="),
        ("pgherdctl list nosuch ", "demo other"),
        ("pgherdctl restart nosuch ", ""),
        ("patronictl restart demo pg", "pg1 pg2 pg3"),
        ("patronictl switchover demo --candidate ", "odd\\ name pg2"),
    ] {
        // `patronictl` does not read the file of `pgherdctl`, so it needs the address.
        let line = line.replace("patronictl ", &format!("patronictl -d etcd3://{} ", fixture.store.address()));
        assert_eq!(fixture.bash(&line), expected, "{line}");
    }
    // The DCS that the line names is used. File names are completed by the shell.
    let other_dcs = format!("{PROGRAM} -d etcd3://127.0.0.1:1 list ");
    assert_eq!(fixture.bash(&other_dcs), "");
    assert_eq!(fixture.bash("pgherdctl -c nosuch.yml list "), "");
    assert_eq!(fixture.bash("pgherdctl edit-config --apply "), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn zsh_and_fish_complete_names_too() {
    let fixture = CompletionFixture::new().await;
    if let Some(fish) = program("fish", "fish") {
        let candidates = |line: &str| {
            let script = "source $argv[1]; complete -C $argv[2]";
            let name = line.split(' ').next().unwrap();
            let file = completions(&format!("{name}.fish"));
            sorted_lines(
                &fixture.shell(&fish).args(["--no-config", "-c", script]).arg(file).arg(line).output().unwrap(),
            )
        };
        assert_eq!(
            candidates("pgherdctl restart demo pg"),
            "pg1\tleader, running pg2\treplica, running pg3\treplica, running"
        );
        assert_eq!(candidates("pgherdctl switchover demo --candidate=p"), "--candidate=pg2\treplica, running");
        assert_eq!(candidates("pgherdctl --context second dsn -m "), "x1\tleader, unknown");
        let file = candidates("pgherdctl -c .config/pgherd/");
        assert!(file.starts_with(".config/pgherd/pgherdctl.yaml"), "{file}");
        let theirs = format!("patronictl -d etcd3://{} list o", fixture.store.address());
        assert_eq!(candidates(&theirs), "other");
    }
    if let Some(zsh) = program("zsh", "zsh") {
        // A pseudo-terminal, in which zsh shows the completed line.
        let script = r#"
            zmodload zsh/zpty
            zpty z "$ZSH_PROGRAM -f -i"
            zpty -w z "autoload -Uz compinit; compinit -D -u; source $1; bindkey '^I' complete-word; PS1='ready''> '"
            zpty -r -m z seen '*ready> *'
            zpty -w -n z "$2"$'\t'
            zpty -r -m z seen "*$3*" && print -r -- typed
            zpty -d z
        "#;
        for (line, completed) in [
            ("pgherdctl switchover demo --cand", "--candidate"),
            ("pgherdctl switchover demo --candidate p", "--candidate pg2"),
            ("pgherdctl switchover demo --candidate=p", "--candidate=pg2"),
            ("pgherdctl reload demo od", "reload demo odd\\\\ name"),
            ("pgherdctl -c .config/pgherd/", ".config/pgherd/pgherdctl.yaml"),
            ("pgherdctl edit-config demo -s my", "my.own="),
            ("patronictl -d etcd3://ADDRESS list o", "list other"),
        ] {
            let line = line.replace("ADDRESS", &fixture.store.address());
            let name = line.split(' ').next().unwrap();
            let mut command = fixture.shell(&zsh);
            command.env("ZSH_PROGRAM", &zsh).args(["-f", "-c", script, "zsh"]);
            command.arg(completions(&format!("_{name}"))).args([line.as_str(), completed]);
            assert_eq!(sorted_lines(&command.output().unwrap()), "typed", "{line}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn completion_does_not_wait_for_a_dcs_that_hangs() {
    let fixture = CompletionFixture::new().await;
    fixture.store.freeze();
    for line in ["pgherdctl list ", "pgherdctl restart demo ", "pgherdctl switchover --candidate "] {
        #[allow(clippy::disallowed_methods, reason = "a process runs on the real clock")]
        let start = Instant::now();
        let output = fixture.bash_command(line).env_remove("PGHERDCTL_COMPLETE_TIMEOUT").output().unwrap();
        assert_eq!(sorted_lines(&output), "", "{line}");
        assert!(start.elapsed() < TIME_LIMIT, "{line}: {:?}", start.elapsed());
    }
    let output = fixture.bash_command("pgherdctl lis").env_remove("PGHERDCTL_COMPLETE_TIMEOUT").output().unwrap();
    assert!(["list", ""].contains(&sorted_lines(&output).as_str()), "only candidates that need no DCS");
}
