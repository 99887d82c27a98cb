//! Repeats recorded runs of patronictl with our program under the same name: the output and the exit code must be
//! equal.
//!
//! The state of the cluster is taken from the member table at the beginning of a recorded run, the members' responses
//! from its later output. The test compares the whole output. The requests to the members are a snapshot beside this
//! file.
//!
//! [`left_out`] lists the runs that are not repeated, with the reasons: Ctrl-C, a random choice, other groups of a
//! Citus cluster, and unknown configuration files.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pgherd::ctl::Personality;
use regex_lite::Regex;
use serde_json::json;

use crate::cli_changes::fake_cluster::{CliOutput, FakeCluster, edit};
use crate::cli_changes::fake_member::FakeResponse;
use crate::cli_changes::transcript::{RecordedRun, runs, tables};

const COMMANDS: [&str; 10] = [
    "switchover",
    "failover",
    "restart",
    "reinit",
    "reload",
    "pause",
    "resume",
    "flush",
    "demote-cluster",
    "promote-cluster",
];

const FILES: [(&str, &str); 17] = [
    ("demote_promote_cluster", include_str!("../../fixtures/transcripts/demote_promote_cluster.txt")),
    ("switchover", include_str!("../../fixtures/changes/switchover.txt")),
    ("switchover_scheduled", include_str!("../../fixtures/changes/switchover_scheduled.txt")),
    ("failover", include_str!("../../fixtures/changes/failover.txt")),
    ("flush", include_str!("../../fixtures/changes/flush.txt")),
    ("restart", include_str!("../../fixtures/changes/restart.txt")),
    ("restart_pending", include_str!("../../fixtures/changes/restart_pending.txt")),
    ("restart_scheduled", include_str!("../../fixtures/transcripts/restart_scheduled.txt")),
    ("reinit", include_str!("../../fixtures/changes/reinit.txt")),
    ("reinit_wait", include_str!("../../fixtures/changes/reinit_wait.txt")),
    ("reload", include_str!("../../fixtures/changes/reload.txt")),
    ("pause_resume", include_str!("../../fixtures/transcripts/pause_resume.txt")),
    ("no_leader", include_str!("../../fixtures/transcripts/no_leader.txt")),
    ("nofailover", include_str!("../../fixtures/transcripts/nofailover.txt")),
    ("rest_auth", include_str!("../../fixtures/changes/rest_auth.txt")),
    ("list_sync", include_str!("../../fixtures/transcripts/list_sync.txt")),
    ("list_unknown", include_str!("../../fixtures/transcripts/list_unknown.txt")),
];

/// The reason why a run is not repeated. `None`: it is repeated.
fn left_out(run: &RecordedRun) -> Option<&'static str> {
    if run.keys.iter().flatten().any(|key| key == "\u{3}") {
        return Some("Ctrl-C is a signal, which a captured terminal does not have");
    }
    if run.args.iter().any(|arg| arg == "--any") {
        return Some("the member is chosen at random");
    }
    if run.args.iter().any(|arg| arg == "--group") {
        return Some("the other groups of a Citus cluster");
    }
    (run.config == "ctlwrong.yml" || run.config == "ctlauth.yml").then_some("the file's contents were not recorded")
}

/// Replaces what differs between runs: times, and the order of candidates in one question, which our program sorts.
fn normalised(text: &str) -> String {
    let text = text.replace("[pg3, pg2]?", "[pg2, pg3]?");
    let times = Regex::new(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{5} ").unwrap();
    let examples = Regex::new(r"\(e\.g\. \d{4}-\d\d-\d\dT\d\d:\d\d").unwrap();
    // The number of these lines depends on how long the change takes.
    let rounds = Regex::new(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d cluster is unlocked: .*\n").unwrap();
    let text = rounds.replace_all(&text, "");
    let ends = Regex::new(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d cluster is ").unwrap();
    let text = ends.replace_all(&text, "TIME cluster is ").into_owned();
    examples.replace_all(&times.replace_all(&text, "TIME "), "(e.g. SOON").into_owned()
}

/// A cluster with the state of the run's first member table. Without a table it is the healthy cluster of all
/// recordings, in maintenance mode if the output implies that.
async fn cluster_for(run: &RecordedRun) -> Arc<FakeCluster> {
    let tables = tables(&run.stdout);
    let cluster = match tables.first() {
        Some(table) => FakeCluster::of_table("demo", table).await,
        None if run.args.get(1).is_some_and(|arg| arg == "nosuch") => FakeCluster::empty("demo", &[]).await,
        None => FakeCluster::healthy().await,
    };
    if run.stdout == "Success: scheduled switchover deleted\n" {
        let request = json!({"leader": "pg1", "scheduled_at": "2030-01-01T03:00:00+00:00"});
        cluster.store.put("/service/demo/failover", request.to_string());
    }
    let is_nosuch = run.args.get(1).is_some_and(|arg| arg == "nosuch");
    if tables.is_empty() && !is_nosuch {
        let wants_resumed = run.args[0] == "resume" && !run.stderr.contains("not paused");
        if wants_resumed || run.stderr.contains("already paused") {
            cluster.edit("config", "pause", true.into());
        }
    }
    if run.args[0].ends_with("mote-cluster") {
        if run.stderr.contains("Cluster has no leader") {
            cluster.store.delete("/service/demo/leader");
        } else if run.stderr.contains("already in the required state") && run.args[0].starts_with("demote") {
            cluster.edit("members/pg1", "role", "standby_leader".into());
        }
    }
    Arc::new(cluster)
}

/// Sets the members' responses so that they match the recorded output.
fn set_responses(cluster: &Arc<FakeCluster>, run: &RecordedRun) {
    let refusal = Regex::new(r"^Failed: (\w+) for member (\w+), status code=(\d+), \((.*)\)$").unwrap();
    let handover = Regex::new(r"^(Switchover|Failover) failed, details: (\d+), (.*)$").unwrap();
    let pause = Regex::new(r"^Failed: (?:pause|resume) cluster management status code=(\d+), \((.*)\)$").unwrap();
    let config = Regex::new(r"cluster: /config PATCH status code=(\d+), \((.*)\)$").unwrap();
    let leader = cluster.key("leader").unwrap_or_default();
    let respond = |name: &str, request: &str, status: &str, body: &str| {
        cluster.member(name).respond_to(request, FakeResponse::Status(status.parse().unwrap(), body.to_owned()));
    };
    let output = normalised(&run.output());
    for line in output.lines() {
        let line = line.rsplit("]: ").next().unwrap();
        let last_name = cluster.members.keys().find(|name| line.ends_with(name.as_str()));
        if let Some(found) = refusal.captures(line) {
            respond(&found[2], &format!("POST /{}", &found[1]), &found[3], &found[4]);
        } else if let Some(found) = handover.captures(line) {
            respond(&leader, &format!("POST /{}", found[1].to_lowercase()), &found[2], &found[3]);
        } else if let Some(found) = pause.captures(line).or_else(|| config.captures(line)) {
            respond(&leader, "PATCH /config", &found[1], &found[2]);
        } else if let Some(body) = line.strip_prefix("TIME ").filter(|body| !body.starts_with("cluster is ")) {
            let status = if body == "Switchover scheduled" { "202" } else { "200" };
            respond(&leader, &format!("POST /{}", run.args[0]), status, body);
        } else if let Some(body) = line.strip_prefix("Success: ").filter(|_| run.args.ends_with(&["switchover".into()]))
        {
            respond(&leader, "DELETE /switchover", "200", body);
        } else if let (Some(name), true) = (last_name, line.starts_with("Success: restart scheduled")) {
            respond(name, "POST /restart", "202", "Restart scheduled");
        } else if let (Some(name), true) = (last_name, line.starts_with("Failed: another restart")) {
            respond(name, "POST /restart", "409", "Another restart is already scheduled");
        } else if let Some(rest) = line.strip_prefix("Reload request received for member ") {
            respond(rest.split(' ').next().unwrap(), "POST /reload", "202", "reload scheduled");
        } else if let Some(names) = line.strip_prefix("Waiting for reinitialize to complete on: ") {
            for name in names.split(", ") {
                let is_first = output.contains(&format!("completed on: {name}\nWaiting")) || !names.contains(',');
                let state = if is_first { "running" } else { "creating replica" };
                respond(name, "GET /patroni", "200", &json!({"state": state}).to_string());
            }
        }
    }
    change_dcs_on_request(cluster, run, &leader);
}

/// When the leader receives the request, the DCS gets the state of the run's second member table.
fn change_dcs_on_request(cluster: &Arc<FakeCluster>, run: &RecordedRun, leader: &str) {
    let Some(member) = cluster.members.get(leader) else { return };
    let (weak, store, run) = (Arc::downgrade(cluster), cluster.store.clone(), run.clone());
    member.before_response(move |request| {
        let tables = tables(&run.stdout);
        if let (true, Some(cluster)) = (tables.len() > 1, weak.upgrade()) {
            cluster.store.delete("/service/demo/failover");
            cluster.set_state(&tables[1]);
        }
        if request.path == "/config" {
            let Some(pause) = request.body.as_ref().unwrap().get("pause").cloned() else { return };
            for name in ["pg1", "pg2", "pg3"] {
                edit(&store, &format!("/service/demo/members/{name}"), "pause", pause.clone());
            }
        }
    });
}

async fn repeat(run: &RecordedRun) -> (CliOutput, Vec<String>) {
    let cluster = cluster_for(run).await;
    set_responses(&cluster, run);
    let args: Vec<&str> = run.args.iter().map(String::as_str).collect();
    let input = run.input();
    let output = cluster.run(Personality::Patronictl, &args, &input);
    let output = tokio::time::timeout(Duration::from_secs(60), output).await;
    let output = output.unwrap_or_else(|_| panic!("{args:?} does not end"));
    (output, cluster.requests())
}

#[tokio::test]
async fn output_equals_the_recorded_runs() {
    let mut requests = BTreeMap::new();
    let mut wrong = Vec::new();
    let mut done = 0;
    for (file, text) in FILES {
        let runs =
            runs(text).into_iter().filter(|run| run.args.first().is_some_and(|word| COMMANDS.contains(&word.as_str())));
        let runs: Vec<RecordedRun> = runs.filter(|run| left_out(run).is_none()).collect();
        let outcomes = futures::future::join_all(runs.iter().map(repeat)).await;
        for (run, (output, made_requests)) in runs.iter().zip(outcomes) {
            done += 1;
            let (expected, got) =
                (normalised(&run.output()), normalised(&format!("{}{}", output.stdout, output.stderr)));
            let streams_differ = run.keys.is_none() && normalised(&run.stdout) != normalised(&output.stdout);
            if expected != got || streams_differ || Some(i32::from(output.exit)) != run.exit {
                wrong.push(format!(
                    "{file} #{} {:?}: exit {} instead of {:?}\n--- expected\n{expected}--- got\n{got}",
                    run.number, run.args, output.exit, run.exit
                ));
            }
            if !made_requests.is_empty() {
                requests.insert(format!("{file} #{:02} {}", run.number, run.args.join(" ")), made_requests);
            }
        }
    }
    assert!(wrong.is_empty(), "{} of {done} runs differ:\n{}", wrong.len(), wrong.join("\n\n"));
    assert!(done >= 90, "only {done} runs were done again");
    insta::assert_json_snapshot!("requests", requests);
}

/// Every REST request is refused. The test compares stdout, the exit code, and the `failover` key. The recorded stderr
/// is Python's.
#[tokio::test]
async fn output_equals_the_recorded_fallbacks_to_the_dcs() {
    let dump = include_str!("../../fixtures/changes/syn_restdown.etcd.json");
    let mut done = 0;
    let mut before = None;
    for run in runs(include_str!("../../fixtures/transcripts/syn_restdown.txt")) {
        if !run.args.first().is_some_and(|word| COMMANDS.contains(&word.as_str())) {
            continue;
        }
        let cluster = FakeCluster::empty("restdown", &[]).await;
        let (_, keys) = pgherd::dcs::layout::keys_from_dump(dump).unwrap();
        cluster.store.import(keys);
        // Another program could listen at the recorded address.
        for name in ["a", "b"] {
            cluster.edit(&format!("members/{name}"), "api_url", "http://127.0.0.1:1/patroni".into());
        }
        // `flush` needs the request that an earlier run has scheduled.
        if run.args[0] == "flush"
            && let Some(request) = before.clone()
        {
            cluster.store.put("/service/restdown/failover", request);
        }
        let had = cluster.key("failover");
        let args: Vec<&str> = run.args.iter().map(String::as_str).collect();
        let output = cluster.run(Personality::Patronictl, &args, "").await;
        let what = format!("#{} {:?}: {output:?}", run.number, run.args);
        assert_eq!(normalised(&output.stdout), normalised(&run.stdout), "{what}");
        assert_eq!(Some(i32::from(output.exit)), run.exit, "{what}");
        assert_eq!(cluster.key("failover"), run.failover.clone().or(had), "{what}");
        before = run.failover.clone().or(before);
        // Where the recording ends in a stack trace, our program prints one line with the error.
        if run.exit == Some(1) {
            assert_eq!(output.stderr.lines().filter(|line| line.starts_with("Error: ")).count(), 1, "{what}");
        }
        done += 1;
    }
    assert_eq!(done, 12);
}

/// Its message is the same after `pause` and after `resume`.
#[tokio::test]
async fn patronictl_names_members_that_stay_in_maintenance_mode() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("config", "loop_wait", 0.into());
    for key in ["config", "members/pg1", "members/pg2", "members/pg3"] {
        cluster.edit(key, "pause", true.into());
    }
    let store = cluster.store.clone();
    cluster.member("pg1").before_response(move |_| {
        for (name, pause) in [("pg1", false), ("pg2", false), ("pg3", true)] {
            edit(&store, &format!("/service/demo/members/{name}"), "pause", pause.into());
        }
    });
    let output = cluster.run(Personality::Patronictl, &["resume", "demo", "--wait"], "").await;
    let late = "\npg3 members didn't recognized pause state after 0 seconds\n";
    assert!(output.exit == 0 && output.stdout.ends_with(late), "{output:?}");
}

#[tokio::test]
async fn patronictl_ignores_blanks_before_the_name_of_a_parameter() {
    let cluster = FakeCluster::healthy().await;
    let args = ["edit-config", "demo", "-p", " work_mem=8MB", "--force", "-q"];
    let output = cluster.run(Personality::Patronictl, &args, "").await;
    assert_eq!(output.exit, 0, "{output:?}");
    let config: serde_json::Value = serde_json::from_str(&cluster.key("config").unwrap()).unwrap();
    assert_eq!(config["postgresql"], json!({"parameters": {"work_mem": "8MB"}}));
}

/// Also with the configuration file of another group.
#[tokio::test]
async fn patronictl_demotes_the_group_of_the_coordinator() {
    let cluster = FakeCluster::healthy().await;
    let args = ["demote-cluster", "demo", "--host", "h"];
    let citus = "citus: {group: 1, database: citus}\n";
    let output = cluster.run_with(Personality::Patronictl, &args, "n\n", citus).await;
    assert!(output.exit == 1 && output.stdout.contains("\n+ Citus cluster: demo ---"), "{output:?}");
}
