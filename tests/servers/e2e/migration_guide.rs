//! The commands of the guide's page on migration: three members that run Patroni change to pgherd and back, one at a
//! time, while a client writes.
//!
//! The `console` blocks of the page are one shell session. The test runs their commands in order, and compares the
//! output with that on the page. `UPDATE=1` writes the present output into the page.
//!
//! While all members run pgherd, the test also runs the commands of the page on analysis.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use regex_lite::Regex;
use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(90);

/// The members on the page. The first one leads at the beginning.
const MEMBERS: [&str; 3] = ["node1", "node2", "node3"];

/// The operator's home directory, in that of the cluster.
const HOME: &str = "operator";

/// What differs between two runs, and its replacement before the comparison.
const VARIABLE: [(&str, &str); 8] = [
    // The steps of a switchover: the command prints the states that it happens to see.
    (r"(?m)^ *\d+\.\d s  .*\n", ""),
    // The summary after a switchover: a new leader reports that it takes writes, and its size, some seconds later.
    (r"(?m)^Healthy: .*\n(No server accepted)", "$1"),
    (r"members, \d+ MB,", "members,"),
    (r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+", "TIME"),
    (r"\(system \d+\)", "(system ID)"),
    (r"\b(pgherd|Patroni) \d[\d.]*", "$1 VERSION"),
    (r"\b\d+(\.\d+)? (s|B|kB|MB)\b", "AMOUNT"),
    // The widths of columns.
    (r" +", " "),
];

/// The text without what differs between two runs.
fn lasting(text: &str) -> String {
    let replaced = |text: String, (pattern, replacement): &(&str, &str)| {
        Regex::new(pattern).unwrap().replace_all(&text, *replacement).into_owned()
    };
    VARIABLE.iter().fold(text.to_owned(), replaced)
}

/// The text with the addresses of the page. They are as long as those of the test, so that tables stay aligned, and no
/// host that runs the test has them.
fn with_addresses_of_page(cluster: &Cluster, text: &str) -> String {
    let mut text = text.to_owned();
    for member in &cluster.members {
        for (port, shown) in [(member.pg_port, 15432), (member.api_port, 18008)] {
            text = text.replace(&format!("127.0.0.1:{port}"), &format!("{}.lan:{shown}", member.name));
        }
    }
    text
}

/// The cluster at the beginning of the page, and the operator's files: the configuration of `patronictl`, and copies of
/// the members' files.
async fn patroni_cluster() -> Cluster {
    let dynamic = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}
    });
    let mut cluster = Cluster::new(Store::Etcd, &[], dynamic);
    cluster.scope = "demo".into();
    let login = json!({"username": "operator", "password": "rest-pass"});
    cluster.make_dir(&format!("{HOME}/.config/patroni"));
    for (i, name) in MEMBERS.into_iter().enumerate() {
        cluster.configure(name, AgentKind::Patroni);
        cluster.reconfigure(i, |document| document["restapi"]["authentication"] = login.clone());
        let text = fs::read_to_string(cluster.path(&format!("{name}.yml"))).unwrap();
        cluster.write(&format!("{HOME}/{name}.yml"), &with_addresses_of_page(&cluster, &text));
    }
    let etcd = json!({"host": format!("127.0.0.1:{}", cluster.store_port)});
    let operator = json!({"scope": cluster.scope, "etcd3": etcd, "ctl": {"authentication": login}}).to_string();
    for file in ["ctl.yml".to_owned(), format!("{HOME}/.config/patroni/patronictl.yaml")] {
        cluster.write(&file, &operator);
    }
    cluster.start(0);
    let begins = async || cluster.key_in_etcd("initialize").is_some();
    cluster.until("the bootstrap of the first member", LONG, begins).await;
    for i in 1..MEMBERS.len() {
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    // Patroni writes its state into the DCS later than it shows it in its REST API.
    let output = cluster.ctl(&["wait", "--for", "streaming"]);
    assert!(output.status.success(), "{}\n{}", stderr(&output), cluster.dump());
    cluster
}

/// The host and the command of a line with a prompt. The host is the index of its member; `None`: the operator's.
fn prompt(line: &str) -> Option<(Option<usize>, &str)> {
    if let Some(command) = line.strip_prefix("$ ") {
        return Some((None, command));
    }
    let (host, command) = line.split_once("# ")?;
    Some((Some(MEMBERS.iter().position(|name| *name == host)?), command))
}

/// The program of a systemd unit on the page.
fn program_of(unit: &str) -> AgentKind {
    match unit {
        "patroni" => AgentKind::Patroni,
        "pgherd" => AgentKind::Pgherd,
        other => panic!("the page has an unknown unit {other}"),
    }
}

/// Runs a command of the page and returns its output. The harness takes the part of systemd: it starts and stops the
/// agents.
fn run(cluster: &mut Cluster, host: Option<usize>, command: &str) -> String {
    let words: Vec<&str> = command.split(' ').collect();
    match (host, words.as_slice()) {
        (Some(i), ["systemctl", "disable", "--now", unit]) => {
            assert_eq!(cluster.members[i].kind, program_of(unit), "{command} on {}", MEMBERS[i]);
            cluster.terminate_agent(i, LONG);
        }
        (Some(i), ["systemctl", "enable", "--now", unit]) => {
            cluster.set_kind(i, program_of(unit));
            if cluster.members[i].kind == AgentKind::Pgherd {
                let text = fs::read_to_string(cluster.path(&format!("{}.service", MEMBERS[i]))).unwrap();
                let (program, file) = (cluster.path("pgherd"), cluster.path(&format!("{}.yml", MEMBERS[i])));
                let start = format!("\nExecStart={} {}\n", program.display(), file.display());
                assert!(text.contains(&start), "{start}{text}");
            }
            cluster.start(i);
        }
        (Some(_), ["systemctl", "daemon-reload"]) => {}
        _ => return run_in_shell(cluster, host, command),
    }
    String::new()
}

/// Runs a command in a shell, with the directories of the test instead of those on the page. Returns its output as a
/// terminal would show it.
fn run_in_shell(cluster: &Cluster, host: Option<usize>, command: &str) -> String {
    let dir = cluster.path("").display().to_string();
    let mut line = command.replace("/etc/patroni/", &dir);
    if let Some(i) = host {
        line = line.replace("/etc/systemd/system/pgherd", &format!("{dir}{}", MEMBERS[i]));
    }
    let (home, path) = (cluster.path(HOME), format!("{dir}:{}", std::env::var("PATH").unwrap()));
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("exec 2>&1; {line}")).current_dir(&home).stdin(Stdio::null());
    let output = shell.env_clear().env("PATH", path).env("HOME", &home).output().unwrap();
    // Exit code 6: there are warnings, which the output contains.
    let is_done = matches!(output.status.code(), Some(0 | 6));
    assert!(is_done, "{line}: {}\n{}\n{}", output.status, stdout(&output), cluster.dump());
    with_addresses_of_page(cluster, &stdout(&output))
}

/// The first word without its digits, which may be a time. What follows differs between two runs.
fn beginning(text: &str) -> String {
    text.split_whitespace().next().unwrap_or_default().replace(|c: char| c.is_ascii_digit(), "0")
}

/// Runs the commands of the page in order. Returns the page with the present output, and a description of each output
/// whose `compared` part has changed.
fn run_page(cluster: &mut Cluster, page: &str, compared: fn(&str) -> String) -> (String, Vec<String>) {
    let (mut renewed, mut changes) = (String::new(), Vec::new());
    let mut is_console = false;
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        renewed += &format!("{line}\n");
        if line.starts_with("```") {
            is_console = line == "```console";
        }
        let Some((host, command)) = prompt(line).filter(|_| is_console) else { continue };
        let mut shown = String::new();
        while let Some(line) = lines.next_if(|line| !line.starts_with("```") && prompt(line).is_none()) {
            shown += &format!("{line}\n");
        }
        let output = run(cluster, host, command);
        if compared(&output) != compared(&shown) {
            changes.push(format!("{line}\n{output}instead of\n{shown}"));
        }
        renewed += &output;
    }
    (renewed, changes)
}

/// On a member's own host, `migrate check` also checks paths and programs. It only warns about the addresses, which are
/// valid on this host alone.
fn the_files_are_ready_for_both_programs(cluster: &Cluster) {
    let files = MEMBERS.map(|name| cluster.path(&format!("{name}.yml")).display().to_string());
    for (option, target) in [(None, "pgherd"), (Some("--back"), "Patroni")] {
        let args = ["migrate", "check"].into_iter().chain(option).chain(files.iter().map(String::as_str));
        let output = cluster.ctl(&args.collect::<Vec<_>>());
        let printed = stdout(&output);
        let is_ready = printed.contains(&format!("Nothing prevents a change to {target}"));
        assert!(is_ready && output.status.code() == Some(6), "{printed}{}", stderr(&output));
    }
}

/// Commands that use data of our agents say so when a member runs Patroni.
const WITH_PATRONI: [(&str, &str); 4] = [
    ("explain", "leads cluster"),
    ("forecast", "no guard is known"),
    ("doctor", "(Patroni member)"),
    ("check", "OK - "),
];

/// Patroni records new timelines only. From these follows who has led, and since when.
const AFTER_SWITCHOVERS: [(&str, &str); 5] = [
    ("explain", "node1 has led for "),
    ("history", " 3  node2 -> node1  "),
    ("events", "timeline 3 began at "),
    ("incident", "timeline 3 began at "),
    ("op list", " switchover node1 "),
];

fn diagnostics_work_with_patroni_members(cluster: &Cluster, expected: &[(&str, &str)]) {
    for &(command, words) in expected {
        let output = cluster.ctl(&command.split(' ').collect::<Vec<_>>());
        let printed = stdout(&output);
        assert!(printed.contains(words), "{command}: {printed}\n{}\n{}", stderr(&output), cluster.dump());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_migrates_member_by_member_and_back() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/migration.md");
    let page = fs::read_to_string(&path).unwrap();
    let mut cluster = patroni_cluster().await;
    the_files_are_ready_for_both_programs(&cluster);
    diagnostics_work_with_patroni_members(&cluster, &WITH_PATRONI);
    let writer = Writer::start(&cluster).await;
    let (there, back) = page.split_at(page.find("## Back to Patroni").unwrap());
    let (mut renewed, mut changes) = run_page(&mut cluster, there, lasting);
    let answers_path = path.with_file_name("diagnosis.md");
    let answers = run_page(&mut cluster, &fs::read_to_string(&answers_path).unwrap(), beginning);
    let rest = run_page(&mut cluster, back, lasting);
    diagnostics_work_with_patroni_members(&cluster, &AFTER_SWITCHOVERS);
    renewed += &rest.0;
    changes.extend(answers.1.into_iter().chain(rest.1));
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    // The client is interrupted by each switchover, and not by a replica that changes to the other program.
    let switchovers = page.matches("\n$ pgherdctl switchover ").count();
    assert_eq!(writer.interruptions(), switchovers, "{}", cluster.dump());
    assert_nothing_lost(&cluster, writer.finish().await).await;
    for (i, member) in cluster.members.iter().enumerate() {
        let has_run_pgherd = cluster.count_in_log(i, "(compatible with Patroni ") == 1;
        assert!(has_run_pgherd && member.kind == AgentKind::Patroni, "{} did not go there and back", member.name);
    }
    if std::env::var_os("UPDATE").is_some() {
        fs::write(&path, renewed).unwrap();
        fs::write(&answers_path, answers.0).unwrap();
    } else {
        let changes = changes.join("\n");
        assert!(changes.is_empty(), "the guide is out of date: run this test with UPDATE=1\n{changes}");
    }
}
