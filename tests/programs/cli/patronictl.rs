//! Repeats recorded runs of patronictl with our program under the same name. The output must be equal byte for byte.

use std::collections::BTreeMap;

use regex_lite::Regex;

use crate::cli::in_process::{CliOutput, fixtures};
use crate::cli::process::CliProcess;
use crate::cli::transcript::{RecordedRun, read};

/// The recorded keys for a section of a transcript: file, section, fixture. `syn_*` transcripts use the fixture with
/// their own name.
const STATES: [(&str, usize, &str); 24] = [
    ("demote_promote_cluster", 0, "healthy"),
    ("demote_promote_cluster", 1, "standby_cluster"),
    ("dsn", 0, "healthy"),
    ("edit_config", 0, "healthy"),
    ("edit_config", 4, "healthy"),
    ("global_options", 0, "healthy"),
    ("history", 0, "history"),
    ("history_empty", 0, "healthy"),
    ("list_healthy", 0, "healthy"),
    ("list_lag", 0, "lag"),
    ("list_pending_restart", 0, "pending_restart"),
    ("list_quorum", 0, "quorum"),
    ("list_stopped", 0, "stopped_member"),
    ("list_stopped", 1, "member_gone"),
    ("list_sync", 0, "sync"),
    ("list_unknown", 0, "healthy"),
    ("no_leader", 0, "no_leader"),
    ("nofailover", 0, "nofailover"),
    ("pause_resume", 1, "paused"),
    ("query", 0, "healthy"),
    ("rest_hangs", 0, "healthy"),
    ("restart_scheduled", 1, "scheduled_restart"),
    ("show_config", 0, "healthy"),
    ("topology_healthy", 0, "healthy"),
];

const NO_KEYS: &str = "the keys of that time were not recorded";
const OTHER_COMMANDS: &str = "depends on earlier commands that need running members";
const MEMBERS: &str = "needs running members; `version.rs` has some";
const SERVER: &str = "needs a PostgreSQL server; `e2e` compares the output with one";
const HELP: &str = "help pages have our own text";
const FOREIGN_ADDRESS: &str = "another program responded at the recorded address";
const NULL: &str = "stores `null` as the whole configuration, which we refuse";

/// Runs that are not compared: transcript, part of the command (or `@section N`, `@line N`), reason.
const LEFT_OUT: [(&str, &str, &str); 32] = [
    ("dcs_down", " list", "never ends with patronictl; ours ends with an error"),
    ("help", "", HELP),
    ("global_options", "@line 99", HELP),
    ("query", "-c 'select 1 as a, null", SERVER),
    ("query", "-U postgres -d postgres -c", SERVER),
    ("query", "-U postgres -d postgres -r replica", SERVER),
    ("query", "-U postgres -d postgres -r any", SERVER),
    ("query", "-U postgres -d postgres -r primary", SERVER),
    ("demote_promote_cluster", "-r standby-leader -c", SERVER),
    ("query", "-U postgres -d nosuchdb -c", SERVER),
    ("query", "-f q.sql", SERVER),
    ("query", "-m pg3 -c", SERVER),
    ("query", "--password", SERVER),
    ("demote_promote_cluster", "@line 25", NO_KEYS),
    ("demote_promote_cluster", "@section 2", NO_KEYS),
    ("edit_config", "--apply missing.yml", "the path of a missing file cannot be mapped to the test's directory"),
    ("global_options", "-d 127.0.0.1:22379", "the v2 protocol"),
    ("list_lag", "@section 1", NO_KEYS),
    ("list_stopped", "@section 2", NO_KEYS),
    ("list_stopped", "@section 3", NO_KEYS),
    ("list_stopped", "version demo", MEMBERS),
    ("option_forms", "@section 4", NULL),
    ("option_forms", "x=2030-01-01", "patronictl fails with a date; we store its text"),
    ("option_forms", "list gl/", "patronictl does not find a cluster with a slash after its name"),
    ("restart_scheduled", "@line 2", NO_KEYS),
    ("restart_scheduled", "@line 148", OTHER_COMMANDS),
    ("restart_scheduled", "@line 183", OTHER_COMMANDS),
    ("syn_cit", "query -c \"select 1\" --group 2", FOREIGN_ADDRESS),
    ("syn_cit", "version cit", MEMBERS),
    ("syn_noconn", "version noconn", MEMBERS),
    ("syn_restdown", "version restdown", MEMBERS),
    ("version", "version demo", MEMBERS),
];

/// Commands that send requests to members.
const CHANGES: [&str; 9] =
    ["switchover", "failover", "restart", "reinit", "reload", "pause", "resume", "demote-cluster", "promote-cluster"];

/// The reason why a run is not repeated. `None`: it is repeated.
fn left_out(run: &RecordedRun) -> Option<&'static str> {
    let Some(subcommand) = run.arguments().map(|_| run.subcommand().unwrap_or_default()) else {
        return Some("a pipe of a shell");
    };
    let (section, line) = (format!("@section {}", run.section), format!("@line {}", run.line));
    let listed = LEFT_OUT
        .iter()
        .find(|(file, part, _)| *file == run.file && (run.command.contains(part) || section == *part || line == *part));
    if run.was_interrupted || run.exit.is_none() || run.keys.iter().any(|key| key == "\u{3}") {
        Some("runs until it is stopped")
    } else if let Some((_, _, why)) = listed {
        Some(why)
    } else if run.on_terminal && (run.stdout.contains("\\e[?1h") || run.keys.is_empty()) {
        Some("what a pager draws on a terminal")
    } else if CHANGES.contains(&subcommand.as_str())
        && !run.command.contains("--help")
        && run.file != "syn_restdown"
        && is_answered(run)
    {
        Some("needs responses of members; `cli_changes` has fake members")
    } else {
        None
    }
}

/// Whether the recorded output depends on a member's response.
fn is_answered(run: &RecordedRun) -> bool {
    const ANSWERS: [&str; 10] = [
        "Success: ",
        "Failed: ",
        " failed, details: ",
        "No changes to apply",
        "Reload request",
        "Successfully ",
        " cluster is successfully ",
        "Switchover scheduled",
        "Traceback",
        "Waiting for",
    ];
    let output = format!("{}{}", run.stdout, run.stderr);
    ANSWERS.iter().any(|words| output.contains(words))
}

fn without_times(text: &str) -> String {
    let time = Regex::new(r"(?m)^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d([,.]\d+)?").unwrap();
    let example = Regex::new(r"\(e\.g\. \d{4}-\d\d-\d\dT\d\d:\d\d").unwrap();
    example.replace_all(&time.replace_all(text, "(time)"), "(e.g. (time)").into_owned()
}

/// Removes colours, which our program prints only on a terminal.
fn without_colours(text: &str) -> String {
    Regex::new(r"\\e\[[0-9;]*m").unwrap().replace_all(text, "").into_owned()
}

/// A description of the differences. `None`: there are none. For a recorded stack trace or log lines of patronictl's
/// libraries, any error message of ours is accepted.
fn difference(run: &RecordedRun, output: &CliOutput) -> Option<String> {
    let mut parts = Vec::new();
    if run.on_terminal {
        let (seen, got) = (without_colours(&run.terminal_output()), format!("{}{}", output.stdout, output.stderr));
        if without_times(&seen) != without_times(&got) {
            parts.push(format!("terminal, wanted:\n{seen}\ngot:\n{got}"));
        }
        if run.exit != Some(output.exit) {
            parts.push(format!("exit {:?}, got {}", run.exit, output.exit));
        }
        return (!parts.is_empty())
            .then(|| format!("{}.txt:{} $ {}\n{}", run.file, run.line, run.command, parts.join("\n")));
    }
    if without_times(&run.stdout) != without_times(&output.stdout) {
        parts.push(format!("stdout, wanted:\n{}\ngot:\n{}", run.stdout, output.stdout));
    }
    let is_trace = run.stderr.contains("Traceback");
    // Runs with `LOGLEVEL` may have no warnings on stderr, so stderr is not compared.
    let is_quiet = run.environment.iter().any(|(name, _)| name == "LOGLEVEL");
    let is_log = is_quiet || run.stderr.contains(" - WARNING - ") && !run.stderr.contains("Listing members");
    if is_trace && run.exit != Some(0) && !output.stderr.contains("Error: ") {
        parts.push(format!("a stack trace became:\n{}", output.stderr));
    }
    if !is_trace && !is_log && without_times(&run.stderr) != without_times(&output.stderr) {
        parts.push(format!("stderr, wanted:\n{}\ngot:\n{}", run.stderr, output.stderr));
    }
    if run.exit != Some(output.exit) {
        parts.push(format!("exit {:?}, got {} ({})", run.exit, output.exit, output.stderr));
    }
    (!parts.is_empty()).then(|| format!("{}.txt:{} $ {}\n{}", run.file, run.line, run.command, parts.join("\n")))
}

#[tokio::test(flavor = "multi_thread")]
async fn output_equals_recorded_patronictl() {
    let mut files: Vec<_> =
        std::fs::read_dir(fixtures().join("transcripts")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let mut failed = Vec::new();
    let mut skipped: BTreeMap<&str, usize> = BTreeMap::new();
    let (mut compared, mut all) = (0, 0);
    let mut program = CliProcess::new().await;
    for file in files {
        let mut section = None;
        for run in &read(&file) {
            all += 1;
            if section != Some(run.section) {
                section = Some(run.section);
                prepare(&mut program, run).await;
            }
            if let Some(why) = left_out(run) {
                *skipped.entry(why).or_default() += 1;
                continue;
            }
            let arguments = run.arguments().unwrap();
            let stdin = if run.on_terminal { run.keys.concat() } else { run.stdin.clone().unwrap_or_default() };
            let mut environment = run.environment.clone();
            if environment.iter().any(|(_, value)| value == "./ed_race") {
                environment.push(("ETCDCTL_ENDPOINTS".to_owned(), "127.0.0.1:22379".to_owned()));
            }
            let output = program.run(&arguments, &environment, &stdin).await;
            compared += 1;
            failed.extend(difference(run, &output));
        }
    }
    println!("{all} recorded runs, {compared} done again and equal but for {}; not done: {skipped:#?}", failed.len());
    assert!(failed.is_empty(), "{} of {compared} runs differ:\n\n{}", failed.len(), failed.join("\n\n"));
    assert!(compared >= 425, "only {compared} runs were found");
}

/// Writes the keys of a section to the store. Changes of earlier sections are kept.
async fn prepare(program: &mut CliProcess, run: &RecordedRun) {
    let own = format!("{}.etcd.json", run.file);
    if run.section == 0 && fixtures().join(own).exists() {
        program.import(&run.file).await;
    }
    let file = run.file.as_str();
    let fixtures: &[&str] = match (file, run.section) {
        ("list_scope_with_tags", _) => &["syn_reasons", "syn_stdport"],
        ("option_forms", 0) => &["syn_gl"],
        ("remove", 0 | 1) => &["syn_gone"],
        _ => &[],
    };
    for fixture in fixtures {
        program.import(fixture).await;
    }
    match (file, run.section) {
        ("option_forms", 5) => program.put("/service/gl/config", r#"{"ttl":30}"#).await,
        ("remove", 1) => program.delete("/service/gone/leader").await,
        _ => {}
    }
    for (_, _, fixture) in STATES.iter().filter(|(file, section, _)| *file == run.file && *section == run.section) {
        program.import(fixture).await;
    }
}
