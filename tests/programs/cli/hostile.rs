//! Control characters in data from the DCS, from members and from the command line never reach the terminal.

use futures::StreamExt as _;

use crate::cli::in_process::{CliOutput, InProcessCli};

/// Clears the screen, sets the title, returns to the start of the line, reverses the text direction, blinks, and begins
/// a forged line. `\u{9b}` is the one-character form of CSI.
const HOSTILE: &str = "x\u{1b}[2J\u{1b}]0;PWNED\u{7}\r\u{9b}5m\u{202e}\u{2066}\u{7f}\u{1b}[5m\nFORGED";

/// A cluster in which every text is hostile.
fn cli() -> InProcessCli {
    let cli = InProcessCli::new();
    cli.import("healthy");
    let hostile = serde_json::json!(HOSTILE);
    let member = serde_json::json!({
        "conn_url": format!("postgres://h{HOSTILE}:5432/postgres"), "api_url": format!("http://127.0.0.1:1/{HOSTILE}"),
        "state": HOSTILE, "role": "replica", "version": HOSTILE, "timeline": hostile, "replication_state": HOSTILE,
        "tags": {HOSTILE: HOSTILE}, "pending_restart": true, "xlog_location": 1,
        "pending_restart_reason": {HOSTILE: {"old_value": HOSTILE, "new_value": HOSTILE}},
        "scheduled_restart": {"schedule": HOSTILE, "postgres_version": HOSTILE},
    });
    let key = |name: &str| format!("/service/demo/{name}");
    cli.store.put(&key(&format!("members/{HOSTILE}")), member.to_string());
    cli.store.put(&key("members/plain"), member.to_string());
    cli.store.put(&key("initialize"), HOSTILE);
    cli.store.put(&key("config"), serde_json::json!({"ttl": 20, "loop_wait": 5, HOSTILE: HOSTILE}).to_string());
    cli.store.put(&key("history"), serde_json::json!([[1, 25, HOSTILE, HOSTILE, HOSTILE]]).to_string());
    let failover =
        serde_json::json!({"leader": HOSTILE, "member": HOSTILE, "scheduled_at": "2099-01-01T00:00:00+00:00"});
    cli.store.put(&key("failover"), failover.to_string());
    cli.store.put(&key("sync"), serde_json::json!({"leader": HOSTILE, "sync_standby": HOSTILE}).to_string());
    cli
}

/// The first control sequence in the text. `may_colour`: the colours that tables use are allowed.
fn control_sequence(text: &str, may_colour: bool) -> Option<String> {
    let mut rest = text;
    while let Some(at) = rest.find(|c: char| {
        (c.is_control() && c != '\n' && c != '\t') || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    }) {
        let found = &rest[at..];
        let own = ["[0m", "[1m", "[2m", "[7m", "[22m", "[31m", "[32m", "[33m", "[34m", "[36m", "[39m"];
        let own = own.iter().find(|colour| found[1..].starts_with(**colour) && found.starts_with('\u{1b}'));
        let is_comfy = found.starts_with("\u{1b}[38;5;");
        match own {
            Some(colour) if may_colour => rest = &found[1 + colour.len()..],
            None if may_colour && is_comfy => rest = &found[1..],
            _ => return Some(found.chars().take(40).collect()),
        }
    }
    None
}

async fn run(cli: &InProcessCli, program: &str, command: &str) -> CliOutput {
    let words: Vec<String> = [program, "-c", "ctl.yml"]
        .into_iter()
        .chain(command.split(' '))
        .map(|word| word.replace('@', HOSTILE))
        .collect();
    cli.run(&words, &[("PGHERDCTL_PERSONA".to_owned(), program.to_owned())], "y\nn\n\n").await
}

const SHARED: [&str; 25] = [
    "list",
    "list -e",
    "list -f tsv",
    "list -f json",
    "list -f yaml",
    "topology",
    "topology -f tsv",
    "list @",
    "history",
    "history -f tsv",
    "history -f json",
    "history -f yaml",
    "show-config",
    "edit-config --force -s ttl=21",
    "edit-config -s @=@",
    "version demo",
    "restart demo @",
    "restart demo nobody@",
    "reload demo @ --force",
    "switchover demo --leader @",
    "switchover demo --force",
    "failover demo --candidate @ --force",
    "flush demo @ restart --force",
    "flush demo switchover",
    "dsn demo -m @",
];

async fn assert_safe(program: &str, command: &str, may_colour: bool) {
    let command = if may_colour { format!("{command} --color always") } else { command.to_owned() };
    let output = run(&cli(), program, &command).await;
    for text in [&output.stdout, &output.stderr] {
        let found = control_sequence(text, may_colour);
        assert_eq!(found, None, "{program} {command:?}:\n{text}");
        let is_forged = program == "pgherdctl" && text.lines().any(|line| line.starts_with("FORGED"));
        assert!(!is_forged, "{program} {command:?}:\n{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_control_sequence_from_data_reaches_the_terminal() {
    let ours = [
        "topology -f svg",
        "topology -f dot",
        "topology -f mermaid",
        "list -f name",
        "show-config -f json",
        "list --check",
        "switchover --dry-run --yes",
        "pause --dry-run",
    ];
    let checks = |program: &'static str, may_colour: bool| {
        let own = ours.into_iter().filter(move |_| program == "pgherdctl");
        SHARED.into_iter().chain(own).map(move |command| assert_safe(program, command, may_colour))
    };
    let all = checks("patronictl", false).chain(checks("pgherdctl", false)).chain(checks("pgherdctl", true));
    // Some commands wait for members that do not respond.
    futures::stream::iter(all).buffer_unordered(16).collect::<()>().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn printable_text_is_not_changed() {
    let cli = InProcessCli::new();
    cli.import("healthy");
    let name = "é京\\x1b '\"\u{1f600}";
    cli.store.put(&format!("/service/demo/members/{name}"), r#"{"state":"running","role":"replica"}"#);
    for program in ["patronictl", "pgherdctl"] {
        for command in ["list", "list -f tsv"] {
            let output = run(&cli, program, command).await;
            assert!(output.stdout.contains(name), "{program} {command}: {}", output.stdout);
        }
    }
}
