//! `check`, `explain`, `doctor`, `forecast`, `top` and `wait` on a healthy cluster, after the loss of its leader, and
//! with one member left; the cluster then behaves as `forecast` predicted. `events`, `explain --at` and `incident`
//! report the loss.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::browser::Browser;
use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};
use crate::support::screen::Terminal;
use crate::support::services::Service;

const LONG: Duration = Duration::from_secs(60);

fn settings() -> Value {
    json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "postgresql": {
        "use_pg_rewind": true, "parameters": {"logging_collector": "on"}
    }})
}

/// Runs a command, which must end with this exit code, and returns its stdout.
fn run(cluster: &Cluster, code: i32, args: &[&str]) -> String {
    let output = cluster.ctl(args);
    let (out, err) = (stdout(&output), stderr(&output));
    assert_eq!(output.status.code(), Some(code), "{args:?}\n{out}\n{err}\n{}", cluster.dump());
    out
}

/// `explain failover` shows every requirement for both replicas, and `list -e` how old the data in etcd are.
fn the_requirements_and_the_age_of_the_data_are_shown(cluster: &Cluster) {
    let printed = run(cluster, 0, &["explain", "failover"]);
    let of = |title: &str| printed.lines().find(|line| line.starts_with(title)).unwrap_or_else(|| panic!("{printed}"));
    for title in ["REST API", "Lag, at most 1.0 MB", "Timeline", "Tags", "Priority", "Guard", "Maintenance mode"] {
        assert_eq!(of(title).matches(" ok").count(), 2, "{printed}");
    }
    assert!(of("Leader's lease").contains(" s left") && printed.lines().all(|line| line.len() <= 80), "{printed}");
    // The data are as old as the last renewal of the leases.
    let list: Value = serde_json::from_str(&run(cluster, 0, &["list", "-e", "-f", "json"])).unwrap();
    let (members, now) = (list["clusters"][0]["members"].as_array().unwrap(), jiff::Timestamp::now().as_second());
    let is_recent = |member: &Value| member["last_seen_epoch_seconds"].as_i64().is_some_and(|at| at > now - 60);
    assert!(members.iter().all(is_recent) && list["clusters"][0]["lease_end_epoch_seconds"].is_i64(), "{list}");
}

/// Each member serves a page that shows the cluster.
async fn a_browser_shows_the_cluster(cluster: &Cluster, leader: &str) {
    let browser = Browser::start(&cluster.path("browser")).await;
    let url = format!("http://127.0.0.1:{}/ui", cluster.members[0].api_port);
    browser.send("/url", json!({"url": url})).await;
    let page = browser.wait_for(&format!("{leader} leads")).await;
    assert!(cluster.members.iter().all(|member| page.contains(&member.name)) && page.contains("(rule "), "{page}");
    assert!(!page.contains("If the leader is lost"), "the REST API has no data for this section: {page}");
}

/// `top` shows the members until `q` ends it.
fn a_terminal_shows_the_cluster(cluster: &Cluster, leader: &str) {
    let (program, config) = (cluster.path("pgherdctl"), cluster.path("ctl.yml"));
    let line = format!("{} -c {} top; echo ended with $?", program.display(), config.display());
    let mut terminal = Terminal::start(&line, &cluster.path("home"));
    let screen = terminal.wait_for_count(" Replica ", 2);
    assert!(screen.starts_with(&format!("e2e  {leader} leads")) && screen.contains("q quit"), "{screen}");
    assert!(cluster.members.iter().all(|member| screen.contains(&member.name)), "{screen}");
    terminal.press("q");
    terminal.wait_for("ended with 0");
}

/// `check` compares the settings of the members.
async fn a_different_setting_is_found(cluster: &mut Cluster, member: usize) {
    let name = cluster.members[member].name.clone();
    cluster.reconfigure(member, |document| document["postgresql"]["parameters"]["work_mem"] = json!("5MB"));
    run(cluster, 0, &["reload", "e2e", &name, "--force"]);
    let drifts = async || {
        let output = cluster.ctl(&["check", "--only", "settings"]);
        output.status.code() == Some(1) && stdout(&output).contains("settings differ between the members: work_mem")
    };
    cluster.until("the different setting", LONG, drifts).await;
    cluster.reconfigure(member, |document| {
        document["postgresql"]["parameters"].as_object_mut().unwrap().remove("work_mem");
    });
    run(cluster, 0, &["reload", "e2e", &name, "--force"]);
    let agrees = async || cluster.ctl(&["check", "--only", "settings"]).status.success();
    cluster.until("the same settings", LONG, agrees).await;
    cluster.reconfigure(member, |document| document["name"] = json!(null));
    run(cluster, 1, &["reload", "e2e", &name, "--force"]);
    cluster.reconfigure(member, |document| document["name"] = json!(name));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_behaves_as_forecast_and_explain_report() {
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 3], settings()).await;
    run(&cluster, 0, &["wait", "--for", "healthy", "--for", "streaming", "--for", "no-pending-restart"]);
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let (name, other) = (cluster.members[leader].name.clone(), cluster.members[(leader + 1) % 3].name.clone());

    let printed = run(&cluster, 0, &["check", "--members", "3"]);
    assert!(printed.starts_with(&format!("OK - e2e: {name} leads; 3 members; 2 of 2 replicas replicate")), "{printed}");
    assert!(printed.contains(" | leader=1;;;0 members=3;3:;;0 replication=2;;;0 lag="), "{printed}");
    assert!(printed.trim_end().ends_with(" settings=0;;;0"), "{printed}");
    a_different_setting_is_found(&mut cluster, leader).await;
    let printed = run(&cluster, 1, &["check", "--members", "4"]);
    assert!(printed.starts_with("WARNING - e2e: 3 members"), "{printed}");

    let printed = run(&cluster, 0, &["explain"]);
    assert!(printed.starts_with(&format!("{name} leads cluster e2e and takes writes.")), "{printed}");
    assert_eq!(printed.lines().next(), run(&cluster, 0, &["why", "e2e"]).lines().next());
    let printed = run(&cluster, 0, &["explain", &other]);
    assert!(printed.starts_with(&format!("{other} is a replica and streams")), "{printed}");
    the_requirements_and_the_age_of_the_data_are_shown(&cluster);
    a_browser_shows_the_cluster(&cluster, &name).await;
    a_terminal_shows_the_cluster(&cluster, &name);
    run(&cluster, 3, &["explain", "e2e", "nosuch"]);

    // A cluster that follows the manual has no critical findings, only recommendations.
    let printed = run(&cluster, 6, &["doctor"]);
    assert!(printed.contains("failsafe mode is off") && printed.contains("-s failsafe_mode=true"), "{printed}");
    let passed = printed.lines().find(|line| line.starts_with("ok ")).unwrap();
    for topic in ["clock", "settings", "wal", "wraparound"] {
        assert!(passed.contains(topic), "{topic}: {printed}");
    }

    let counts_both = |page: String| {
        page.lines().any(|line| line.starts_with("pgherd_failover_candidates{") && line.ends_with("} 2"))
    };
    let is_known = async || cluster.get(leader, "/metrics").await.is_some_and(|(_, page)| counts_both(page));
    cluster.until("the metric of the candidates", LONG, is_known).await;
    let forecast: Value = serde_json::from_str(&run(&cluster, 0, &["forecast", "-f", "json"])).unwrap();
    assert_eq!((&forecast["kind"], &forecast["leader"]), (&json!("Forecast"), &json!(name)));
    let next: Vec<&str> = forecast["successors"][0].as_array().unwrap().iter().filter_map(Value::as_str).collect();
    // The agent and the server are killed; the guard releases the leader key.
    let (began, host) = (Instant::now(), &forecast["faults"][2]);
    cluster.kill_agent(leader);
    cluster.kill_postmaster(leader);
    let new = cluster.wait_leader(LONG, |now| now != leader).await;
    let took = began.elapsed().as_secs_f64();
    assert!(next.contains(&cluster.members[new].name.as_str()), "{forecast} and not {new}");
    assert!(took < host["pause_least_seconds"].as_f64().unwrap(), "{took} s: as if the host were lost: {host}");
    run(&cluster, 0, &["wait", "--for", "leader", "--member", &cluster.members[new].name, "--timeout", "30s"]);
    let cause = || {
        let history: Value = serde_json::from_str(&run(&cluster, 0, &["history", "-f", "json"])).unwrap();
        let last = history["history"].as_array().unwrap().last().cloned().unwrap_or_default();
        json!([last["old_leader"], last["cause"]])
    };
    cluster.until("the recorded cause", LONG, async || cause() == json!([name, "agent"])).await;

    let new_name = &cluster.members[new].name;
    let view = live_view(&cluster, |view| {
        let change = &view["last_change"];
        // The new leader records the change a moment after its promotion.
        change["sentences"].to_string().contains(" leads instead of ")
            && change["decisions"].as_array().is_some_and(|decisions| !decisions.is_empty())
            && view["writes"][1].is_u64()
    });
    assert_eq!(view["leader"], json!(new_name), "{view:#}");
    let change = view["last_change"]["sentences"][0].as_str().unwrap();
    assert!(change.starts_with(&format!("{new_name} leads instead of {name}")), "{view:#}");
    assert!(view["last_change"]["decisions"].to_string().contains(new_name.as_str()), "{view:#}");
    assert!(view["lease_seconds"].as_u64().is_some_and(|left| left <= 20), "{view:#}");

    let last = 3 - leader - new;
    the_loss_is_reported(&mut cluster, new, last).await;
    cluster.terminate_agent(last, LONG);
    let printed = run(&cluster, 5, &["forecast"]);
    assert!(printed.contains("no member takes over") && printed.contains("until you act"), "{printed}");
    let output = cluster.ctl(&["wait", "--for", "streaming", "--timeout", "1"]);
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
    let output = cluster.ctl(&["check", "--members", "3"]);
    assert!(matches!(output.status.code(), Some(1 | 2)), "{}", stdout(&output));
    doctor_finds_the_problems(&cluster).await;
}

/// `doctor` reports the lost members, and settings that cause problems at the next fault.
async fn doctor_finds_the_problems(cluster: &Cluster) {
    let settings = [
        "loop_wait=15",
        "synchronous_mode=true",
        "synchronous_node_count=2",
        "postgresql.use_slots=false",
        "postgresql.use_pg_rewind=false",
        "postgresql.parameters.max_connections=77",
    ];
    let options = settings.iter().flat_map(|setting| ["-s", *setting]);
    run(cluster, 0, &["edit-config", "e2e", "--force"].into_iter().chain(options).collect::<Vec<_>>());
    run(cluster, 0, &["pause", "e2e"]);
    let expected = [
        ("takeover", "critical"),
        ("timing", "warning"),
        ("quorum", "warning"),
        ("failsafe", "warning"),
        ("candidates", "warning"),
        ("slots", "warning"),
        ("pause", "warning"),
        ("restart", "warning"),
        ("rewind", "unknown"),
    ];
    let is_complete = async || {
        let diagnosis: Value = serde_json::from_str(&run(cluster, 1, &["doctor", "-f", "json"])).unwrap();
        let findings = diagnosis["findings"].as_array().unwrap();
        let missing = expected.iter().filter(|(topic, severity)| {
            !findings.iter().any(|finding| finding["topic"] == *topic && finding["severity"] == *severity)
        });
        let missing: Vec<_> = missing.collect();
        // The agent finds out a moment later which settings need a restart.
        assert!(missing.iter().all(|(topic, _)| *topic == "restart"), "{missing:?}: {diagnosis:#}");
        missing.is_empty()
    };
    cluster.until("the pending restart", LONG, is_complete).await;
    let printed = run(cluster, 1, &["doctor"]);
    assert!(printed.contains("\ncritical  takeover") && printed.contains("-> pgherdctl resume e2e"), "{printed}");
}

/// Starts `pgherdctl web` with a token, without which the page has no events. Returns the first data for its page that
/// meet the condition.
pub fn live_view(cluster: &Cluster, is_complete: impl Fn(&Value) -> bool) -> Value {
    const TOKEN: &str = "0123456789abcdef";
    cluster.write("web.token", TOKEN);
    let file = cluster.path("web.token").display().to_string();
    let mut command = cluster.ctl_command(&["web", "--listen", "127.0.0.1:0", "--token-file", &file]);
    let mut web = Service(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut url = String::new();
    BufReader::new(web.0.stdout.take().unwrap()).read_line(&mut url).unwrap();
    let address = url.trim().trim_start_matches("http://").trim_end_matches('/');
    let mut stream = TcpStream::connect(address).unwrap_or_else(|error| panic!("{url}: {error}"));
    stream.set_read_timeout(Some(LONG)).unwrap();
    write!(stream, "GET /events HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {TOKEN}\r\n\r\n").unwrap();
    let (began, mut last) = (Instant::now(), Value::Null);
    for line in BufReader::new(stream).lines() {
        let Some(view) = line.unwrap().strip_prefix("data: ").map(|data| serde_json::from_str(data).unwrap()) else {
            continue;
        };
        if is_complete(&view) {
            return view;
        }
        last = view;
        assert!(began.elapsed() < LONG, "{last:#}");
    }
    panic!("the stream has ended: {last:#}")
}

/// The events of the two surviving members explain the loss of the leader, also after one of their agents was
/// restarted.
async fn the_loss_is_reported(cluster: &mut Cluster, new: usize, last: usize) {
    let new_name = cluster.members[new].name.clone();
    let is_recorded = async || {
        let events = cluster.ctl(&["events", "--since", "5min"]);
        stdout(&events).lines().any(|line| line.contains("decision") && line.contains("promoted self to leader"))
    };
    cluster.until("the decision", LONG, is_recorded).await;
    cluster.kill_agent(last);
    cluster.start(last);
    let has_old_events = async || {
        let events = cluster.get(last, "/events").await;
        events.is_some_and(|(_, text)| text.matches("the agent has started").count() == 2)
    };
    cluster.until("the events before the restart", LONG, has_old_events).await;

    let printed = run(cluster, 0, &["events", "--since", "5min", "-f", "json"]);
    let records: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let leaders = records.iter().filter(|record| record["event"] == "leader");
    let leaders: Vec<&Value> = leaders.map(|record| &record["after"]).collect();
    assert_eq!(leaders.last(), Some(&&json!(new_name)), "{printed}");
    assert_eq!(leaders.iter().filter(|leader| ***leader == json!(new_name)).count(), 1, "reported once: {printed}");

    let printed = run(cluster, 0, &["explain", "e2e", "leader", "--at", "now"]);
    assert!(printed.contains(&format!("{new_name} led cluster e2e, since ")), "{printed}");
    let decision = format!("{new_name}: promoted self to leader by acquiring session lock (rule 500)");
    assert!(printed.contains(&decision), "{printed}");

    let printed = run(cluster, 0, &["incident", "--since", "5min"]);
    assert!(printed.contains("postgres   LOG: selected new timeline ID: 2"), "{printed}");
}
