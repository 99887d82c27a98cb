//! Looks for a condition in all views of a real cluster: the commands, `web`, and the alerts that Prometheus fires from
//! the members' metrics.

use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use pgherd::config::backup::shell_quote;
use pgherd::ctl::conditions::{Impact, Kind, catalogue};
use pgherd::ctl::documents::Severity;
use pgherd::ctl::render::services::prometheus::ALERTS;
use serde_json::{Value, json};

use crate::support::harness::{stderr, stdout};
use crate::support::prerequisites::program;
use crate::support::wait::Wait;

const LONG: Duration = Duration::from_secs(90);

/// The commands that ask the members' servers.
pub const ASKING: &[&str] = &["check", "doctor", "explain"];

/// A cluster as its operator and Prometheus reach it.
pub trait Views {
    /// `pgherdctl` with these arguments.
    fn command(&self, args: &[&str]) -> Command;

    /// The metrics of each member; `None`: it does not answer.
    fn metrics(&self) -> Vec<Option<String>>;

    fn logs(&self) -> String;

    /// Waits until `web` shows such a condition, if the test can reach that program's port.
    fn assert_live(&self, _is_it: &dyn Fn(&Value) -> bool) {}
}

/// The metrics of the REST API at this address.
pub fn scrape(mut curl: Command, origin: &str) -> Option<String> {
    let output = curl.args(["-sfk", "--noproxy", "*", "-m", "5", &format!("{origin}/metrics")]).output().unwrap();
    output.status.success().then(|| stdout(&output))
}

/// The conditions in the document of a command.
pub fn conditions(cluster: &impl Views, command: &str) -> Vec<Value> {
    let output = cluster.command(&[command, "-f", "json"]).output().unwrap();
    let document: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let parts = ["findings", "clusters"].iter().filter_map(|field| document[field].as_array()).flatten();
    parts.chain([&document]).filter_map(|part| part["conditions"].as_array()).flatten().cloned().collect()
}

/// The series of all members, as they would be if nothing changed for twelve minutes.
fn series(cluster: &impl Views) -> Vec<Value> {
    let (pages, now, mut all) = (cluster.metrics(), UNIX_EPOCH.elapsed().unwrap().as_secs_f64(), Vec::new());
    let scope = pages.iter().flatten().find_map(|page| page.split_once("{scope=")?.1.split(',').next());
    for (i, page) in pages.iter().enumerate() {
        let up = format!(
            r#"up{{job="pgherd-x",scope={},instance="{i}"}} {}"#,
            scope.unwrap_or("\"\""),
            u8::from(page.is_some())
        );
        let lines = page.iter().flat_map(|page| page.lines()).filter(|line| !line.starts_with('#')).chain([&*up]);
        for (name, value) in lines.filter_map(|line| line.rsplit_once(' ')) {
            // The clock of `promtool` begins at 0.
            let has_stopped = name.starts_with("patroni_dcs_last_seen") && value.parse::<f64>().unwrap() < now - 15.0;
            all.push(json!({"series": name, "values": format!("{}+0x12", if has_stopped { "1" } else { value })}));
        }
    }
    all
}

/// Whether Prometheus fires an alert for the condition.
pub fn is_alerted(cluster: &impl Views, kind: &Kind) -> bool {
    let (series, code) = (series(cluster), format!(r#"code="{}""#, kind.code));
    if kind.has_metric && series.iter().all(|it| !it["series"].as_str().unwrap().contains(&code)) {
        return false;
    }
    let firing = |label: &str| format!(r#"ALERTS{{alertstate="firing",{label}}}"#);
    let other = firing(&format!(r#"alertname="{}""#, kind.alert.unwrap_or_default()));
    let expression = format!("count({} or {other}) > bool 0", firing(&code));
    let test = json!({"expr": expression, "eval_time": "12m", "exp_samples": [{"labels": "{}", "value": 1}]});
    let test = json!({"interval": "1m", "input_series": series, "promql_expr_test": [test]});
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("alerts.yml"), ALERTS).unwrap();
    fs::write(dir.path().join("test.yml"), json!({"rule_files": ["alerts.yml"], "tests": [test]}).to_string()).unwrap();
    let mut promtool = Command::new(program("/usr/bin/promtool", "prometheus").unwrap());
    let output = promtool.args(["test", "rules"]).arg(dir.path().join("test.yml")).output().unwrap();
    assert!(output.status.success() || stderr(&output).contains("got:"), "{}", stderr(&output));
    output.status.success()
}

/// Waits until each of these commands names the condition with this evidence, and its alert fires. Returns the steps
/// that the last command advises.
pub fn wait_named_by(cluster: &impl Views, commands: &[&str], kind: &Kind, evidence: &str) -> Vec<String> {
    let is_it = |it: &Value| it["code"] == kind.code && it["text"].as_str().unwrap().contains(evidence);
    let (mut wait, mut steps, code) = (Wait::at_most(LONG), Value::Null, kind.code);
    for command in commands {
        steps = loop {
            let found = conditions(cluster, command);
            if let Some(condition) = found.iter().find(|it| is_it(it)) {
                break condition["next"].clone();
            }
            assert!(
                wait.pause_thread(),
                "`{command}` lacks {code} with `{evidence}`: {}\n{}",
                json!(found),
                cluster.logs()
            );
        };
    }
    if commands.contains(&"list") {
        cluster.assert_live(&is_it);
    }
    let mut wait = Wait::at_most(LONG);
    while (kind.has_metric || kind.alert.is_some()) && !is_alerted(cluster, kind) {
        assert!(wait.pause_thread(), "no alert for {code}\n{}", cluster.logs());
    }
    if kind.impact == Impact::Outage {
        assert_eq!(cluster.command(&["check"]).output().unwrap().status.code(), Some(2), "{code}");
    }
    serde_json::from_value(steps).unwrap()
}

/// Waits for a condition that the members publish, so that every view has it.
pub fn wait_named(cluster: &impl Views, kind: &Kind, evidence: &str) -> Vec<String> {
    wait_named_by(cluster, &[&["list"], ASKING].concat(), kind, evidence)
}

/// Pastes the command of a step into a shell on a terminal, and agrees to its questions.
pub fn paste(cluster: &impl Views, step: &str) {
    let start = ["sed ", "pgherdctl ", "rm /"].iter().find_map(|program| step.find(program)).unwrap();
    let (ctl, command) = (cluster.command(&[]), step[start..].split("   (").next().unwrap());
    let words = [ctl.get_program()].into_iter().chain(ctl.get_args()).map(|it| shell_quote(it.to_str().unwrap()));
    let script = format!("pgherdctl() {{ {} \"$@\"; }}\n{command}", Vec::from_iter(words).join(" "));
    // A takeover asks for the name of the site.
    let answer = command.split_once(" --site ").filter(|_| command.contains(" failover ")).map_or("y", |it| it.1);
    let mut shell = Command::new("sh");
    shell.args([
        "-c",
        r#"printf '%s\n' "$1" "$1" | PAGER=cat SHELL=/bin/sh script -qec "$0" /dev/null"#,
        &script,
        answer,
    ]);
    let output =
        shell.envs(ctl.get_envs().filter_map(|(name, value)| Some((name, value?)))).current_dir("/").output().unwrap();
    assert!(output.status.success(), "{command}: {}{}", stdout(&output), stderr(&output));
}

/// What `check` and the metrics report; `None`: nothing.
fn complaints(cluster: &impl Views) -> Option<String> {
    let pages = String::from_iter(cluster.metrics().into_iter().flatten());
    let raised = Vec::from_iter(pages.lines().filter(|line| line.starts_with("pgherd_condition{")));
    let check = cluster.command(&["check"]).output().unwrap();
    (!raised.is_empty() || !check.status.success()).then(|| format!("{raised:?} {}{}", stdout(&check), stderr(&check)))
}

/// Waits until monitoring reports nothing.
pub fn wait_quiet(cluster: &impl Views) {
    let mut wait = Wait::at_most(LONG);
    while let Some(complaints) = complaints(cluster) {
        assert!(wait.pause_thread(), "{complaints}\n{}", cluster.logs());
    }
}

/// Fails if monitoring reports anything.
pub fn assert_quiet(cluster: &impl Views) {
    assert_eq!(complaints(cluster), None, "{}", cluster.logs());
}

/// Runs a command, which must succeed and wake nobody up.
pub fn assert_quiet_during(cluster: &impl Views, args: &[&str]) {
    let mut command = cluster.command(args).stdout(Stdio::null()).spawn().unwrap();
    let mut wait = Wait::at_most(2 * LONG).every(Duration::from_millis(500));
    while command.try_wait().unwrap().is_none() {
        assert_quiet(cluster);
        assert!(wait.pause_thread(), "{args:?} does not end");
    }
    assert!(command.wait().unwrap().success(), "{args:?}");
}

#[test]
fn each_critical_condition_is_caused_on_real_servers() {
    // These need a later version of the agent, no cluster at all, and a fault in etcd itself.
    const IMPOSSIBLE: [&str; 3] = ["WRITES_FAIL", "CLUSTER_UNKNOWN", "ETCD_DIVERGED"];
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/servers");
    let calls = stdout(&Command::new("grep").args(["-rhzoP", r"wait_named(_by)?\([^;{]*", tests]).output().unwrap());
    let words = Vec::from_iter(calls.split([' ', ':', ',']).chain(IMPOSSIBLE));
    let critical = catalogue().filter(|kind| kind.severity == Severity::Critical).map(|kind| kind.code);
    assert_eq!(Vec::from_iter(critical.filter(|code| !words.contains(code))), [""; 0]);
}
