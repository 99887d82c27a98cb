//! What `pgherdctl` does better than patronictl: exact exit codes, reasons with a next step, no repetition of accepted
//! requests, and a limit for every wait.

use std::sync::Arc;
use std::time::Duration;

use pgherd::ctl::{DcsFactory, Invocation, Personality, Ui};
use pgherd::dcs::memory::{Connectivity, MemoryStore};
use serde_json::json;
use tokio::time::Instant;

use crate::cli_changes::fake_cluster::{CliOutput, FakeCluster, config_file, edit};
use crate::cli_changes::fake_member::FakeResponse;
use crate::cli_changes::unreachable::TIME_LIMIT;

const OURS: Personality = Personality::Pgherdctl;

fn response(status: u16, body: &str) -> FakeResponse {
    FakeResponse::Status(status, body.to_owned())
}

async fn run(cluster: &FakeCluster, args: &str) -> CliOutput {
    run_with(cluster, args, "").await
}

async fn run_with(cluster: &FakeCluster, args: &str, input: &str) -> CliOutput {
    cluster.run(OURS, &args.split(' ').collect::<Vec<_>>(), input).await
}

/// Publishes an address for this member on which nothing listens, as if its agent were gone.
fn without_agent(cluster: &FakeCluster, name: &str) {
    cluster.edit(&format!("members/{name}"), "api_url", "http://127.0.0.1:1/patroni".into());
}

/// Acts for the members: waits for a request in the `failover` key, then calls `react`.
fn on_failover_key(
    store: &MemoryStore,
    react: impl FnOnce(&MemoryStore) + Send + 'static,
) -> tokio::task::JoinHandle<()> {
    let store = store.clone();
    tokio::spawn(async move {
        while store.get("/service/demo/failover").is_none_or(|key| key.len() <= 2) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        react(&store);
    })
}

#[tokio::test]
async fn a_refusal_exits_1_and_says_what_to_do() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg1").respond_to(
        "POST /switchover",
        response(412, "switchover is not possible: no good candidates have been found"),
    );
    let output = run(&cluster, "switchover demo --force").await;
    assert_eq!((output.exit, output.stdout.as_str()), (1, ""));
    assert!(output.stderr.contains("error: Switchover failed, details: 412, switchover is not possible"), "{output:?}");
    assert!(output.stderr.contains("\nnext: `explain switchover` shows which members answer"), "{output:?}");

    cluster.member("pg1").respond_to("POST /switchover", response(503, "Switchover status unknown"));
    let output = run(&cluster, "switchover demo --force").await;
    assert!(output.exit == 8 && output.stderr.contains("Switchover result unknown, details: 503"), "{output:?}");

    cluster.member("pg1").respond_to("POST /failover", response(401, "no auth header received"));
    let output = run(&cluster, "failover demo --candidate pg2 --force").await;
    assert!(output.exit == 4 && output.stderr.contains("next: set ctl.authentication"), "{output:?}");
}

/// Before a restore, the leader may have to read the repository and the size of its tablespaces.
#[tokio::test]
async fn a_restore_waits_while_the_leader_checks_it() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg1").respond_to("POST /backup", FakeResponse::Hang);
    // A liveness check may take three seconds.
    let output = tokio::time::timeout(Duration::from_millis(3500), run(&cluster, "restore demo --to-end")).await;
    assert!(output.is_err(), "it has given up: {:?}", output.map(|output| output.stderr));
    assert!(cluster.requests().iter().any(|line| line.starts_with("pg1: POST /backup")), "{:?}", cluster.requests());
}

#[tokio::test]
async fn success_goes_to_stdout_and_exits_0() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg1").respond_to("POST /switchover", response(200, "Successfully switched over to \"pg2\""));
    let output = run(&cluster, "switchover demo --candidate pg2 --force").await;
    assert!(output.exit == 0 && output.stdout.ends_with("Successfully switched over to \"pg2\"\n"), "{output:?}");
    assert_eq!(output.stderr.matches("Cluster demo (").count(), 1, "one table, after the result: {output:?}");
    let body = json!({"candidate": "pg2", "leader": "pg1"});
    assert_eq!(cluster.requests(), [format!("pg1: POST /switchover {body}")]);
}

#[tokio::test]
async fn a_wrong_answer_does_not_end_the_dialogue() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg1").respond_to("POST /switchover", response(200, "Successfully switched over to \"pg3\""));
    let output = run_with(&cluster, "switchover demo", "pg9\npg3\n25:99\nnow\ny\n").await;
    assert!(output.exit == 0 && output.stdout.ends_with("Successfully switched over to \"pg3\"\n"), "{output:?}");
    for wrong in ["error: there is no member pg9 in cluster demo\nnext: ", "error: `25:99` is not a valid time\nnext: "]
    {
        assert_eq!(output.stderr.matches(wrong).count(), 1, "{output:?}");
    }
    let body = json!({"candidate": "pg3", "leader": "pg1"});
    assert_eq!(cluster.requests(), [format!("pg1: POST /switchover {body}")]);
    // The input ends before the answer is right.
    assert_eq!(run_with(&cluster, "reinit demo", "pg9\n").await.exit, 1);
}

#[tokio::test]
async fn questions_say_what_will_happen() {
    let cluster = FakeCluster::healthy().await;
    for (command, answers, question) in [
        ("switchover demo --candidate pg2", "now\nn\n", "Make pg2 the leader of cluster demo instead of pg1?"),
        ("failover demo --candidate pg2", "n\n", "Make pg2 the leader of cluster demo instead of pg1?"),
        ("restart demo pg2 pg3", "now\nn\n", "Restart PostgreSQL on pg2, pg3?"),
        ("restart demo pg2 --scheduled 2040-01-01T03:00Z", "n\n", "on pg2 at 2040-01-01 03:00:00+00:00?"),
        ("reload demo pg2", "n\n", "Reload the configuration files of pg2?"),
        ("reinit demo", "pg3\nn\n", "Delete the data of pg3 and clone it again?"),
        ("flush demo pg2 restart", "n\n", "Cancel scheduled restarts of pg2?"),
        ("demote-cluster demo --host h", "n\n", "Turn cluster demo into a standby cluster, which accepts no writes?"),
    ] {
        let output = run_with(&cluster, command, answers).await;
        let expected = format!("{question} [y/N]: error: not confirmed: nothing was changed\n");
        assert!(output.exit == 1 && output.stderr.contains(&expected), "{command}: {output:?}");
    }
    // Without a member that needs a restart, there is nothing to confirm.
    let output = run_with(&cluster, "restart demo --pending", "now\n").await;
    assert_eq!((output.exit, output.stdout.as_str()), (0, "No restart is needed\n"), "{output:?}");
    assert_eq!(cluster.requests(), ["pg1: GET /patroni"], "only the failover has asked whether the leader lives");

    let output = run_with(&cluster, "remove demo", "demo\npg2\n").await;
    assert!(output.exit == 1 && output.stderr.contains("`pg2` is not pg1: nothing was removed"), "{output:?}");
    assert_eq!(cluster.key("leader").as_deref(), Some("pg1"));
    assert_eq!(run_with(&cluster, "remove demo", "demo\npg1\n").await.exit, 0);
    assert_eq!(cluster.key("leader"), None);
}

#[tokio::test]
async fn another_new_leader_than_requested_is_a_failure() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg1").respond_to("POST /switchover", response(200, "Switched over to \"pg3\" instead of \"pg2\""));
    assert_eq!(run(&cluster, "switchover demo --candidate pg2 --force").await.exit, 1);
}

#[tokio::test]
async fn an_unknown_cluster_is_reported_as_unknown() {
    let cluster = FakeCluster::healthy().await;
    for command in [
        "switchover nosuch --force",
        "restart nosuch --force",
        "pause nosuch",
        "reinit nosuch pg2 --force",
        "forecast nosuch",
        "doctor nosuch",
        "events nosuch",
        "incident nosuch",
        "op list nosuch",
        "top nosuch",
        "web nosuch",
    ] {
        let output = run(&cluster, command).await;
        assert!(output.exit == 3 && output.stderr.contains("nothing is known of cluster nosuch"), "{output:?}");
    }
    let output = run(&cluster, "switchover pg2 --force").await;
    assert!(output.exit == 3 && output.stderr.contains("pg2 is a member of cluster demo"), "{output:?}");
}

#[tokio::test]
async fn a_refusal_by_one_member_changes_the_exit_code() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg3").respond_to("POST /restart", response(503, "restart failed"));
    let output = run(&cluster, "restart demo --force").await;
    assert_eq!((output.exit, output.stdout.as_str()), (9, "Success: restart on member pg2\n"));
    assert!(
        output.stderr.contains("Failed: restart for member pg3, status code=503, (restart failed)\nnext: "),
        "{output:?}"
    );
    // What stops a replica would also stop the leader.
    assert!(output.stderr.contains("nothing was done on pg1\nnext: pgherdctl explain demo pg3"), "{output:?}");
    assert_eq!(cluster.member("pg1").request_lines(), [""; 0]);
}

#[tokio::test]
async fn restart_stops_at_an_unreachable_agent_and_names_the_remaining_members() {
    let cluster = FakeCluster::healthy().await;
    without_agent(&cluster, "pg3");
    let output = run(&cluster, "restart demo --force").await;
    assert_eq!((output.exit, output.stdout.as_str()), (9, "Success: restart on member pg2\n"));
    assert!(output.stderr.contains("member pg3") && output.stderr.contains("not asked: pg1"), "{output:?}");
    assert_eq!(cluster.member("pg1").request_lines(), [""; 0]);
}

#[tokio::test]
async fn reload_continues_after_an_unreachable_agent() {
    let cluster = FakeCluster::healthy().await;
    without_agent(&cluster, "pg1");
    for name in ["pg2", "pg3"] {
        cluster.member(name).respond_to("POST /reload", response(202, "reload scheduled"));
    }
    let output = run(&cluster, "reload demo --force").await;
    assert!(
        output.exit == 9 && output.stderr.contains("Failed: reload of member pg1 was not requested: "),
        "{output:?}"
    );
    assert_eq!(output.stdout.lines().count(), 2, "{output:?}");
}

#[tokio::test]
async fn a_frozen_agent_is_detected_before_a_request_is_sent() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg3").freeze();
    for command in ["restart demo pg3 --force", "reload demo pg3 --force", "reinit demo pg3 --force"] {
        let start = Instant::now();
        let output = run(&cluster, command).await;
        assert!(start.elapsed() < TIME_LIMIT, "{command} took {:?}", start.elapsed());
        assert!(output.exit == 7 && output.stderr.contains("pg3") && output.stderr.contains("no answer"), "{output:?}");
    }
    assert_eq!(cluster.member("pg3").request_lines(), [""; 0]);
}

#[tokio::test]
async fn misspelled_arguments_are_refused() {
    let cluster = FakeCluster::healthy().await;
    for (command, exit, reason) in [
        ("restart demo pg2 nosuch --force", 3, "No such member to restart in cluster demo: nosuch"),
        ("reload demo pg2 nosuch --force", 3, "No such member to reload in cluster demo: nosuch"),
        ("reinit demo --force", 2, "No member to reinitialize was named"),
        ("switchover demo --force --scheduled 30", 1, "it names only the day 30 of this month"),
        ("switchover demo --scheduled 25:99", 1, "`25:99` is not a valid time"),
        ("restart demo --force --scheduled 2040-01-01T03:00_EST", 1, "the time zone \"EST\" is not known"),
    ] {
        let args: Vec<String> = command.split(' ').map(|word| word.replace('_', " ")).collect();
        let output = cluster.run(OURS, &args.iter().map(String::as_str).collect::<Vec<_>>(), "").await;
        assert!(output.exit == exit && output.stderr.contains(reason), "{command}: {output:?}");
    }
    assert_eq!(cluster.requests(), [""; 0]);
}

#[tokio::test]
async fn the_error_says_why_members_are_no_candidates() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("members/pg2", "tags", json!({"nofailover": true}));
    cluster.edit("members/pg3", "tags", json!({"failover_priority": 0}));
    let output = run(&cluster, "switchover demo --force").await;
    assert!(output.stderr.contains("error: No candidates found to switchover to"), "{output:?}");
    let next = "next: pg2 has the tag nofailover: true; pg3 has the tag failover_priority: 0";
    assert!(output.stderr.contains(next), "{output:?}");
}

#[tokio::test]
async fn replacing_a_scheduled_switchover_needs_a_confirmation() {
    let cluster = FakeCluster::healthy().await;
    let key = json!({"leader": "pg1", "member": "pg2", "scheduled_at": "2040-01-01T03:00:00+00:00"});
    cluster.store.put("/service/demo/failover", key.to_string());
    cluster.member("pg1").respond_to("POST /switchover", response(202, "Switchover scheduled"));
    let output = run(&cluster, "switchover demo --force --scheduled 2040-02-01T03:00Z").await;
    let warning = "This replaces the switchover to pg2 that was scheduled for 2040-01-01T03:00:00+00:00";
    assert!(output.exit == 0 && output.stderr.contains(warning), "{output:?}");

    // Without `--force` the command asks for a confirmation.
    let before = cluster.requests();
    let later = "switchover demo --leader pg1 --candidate pg3 --scheduled 2040-02-01T03:00Z";
    let output = run_with(&cluster, later, "n\n").await;
    assert!(output.exit == 1 && output.stderr.contains(&format!("{warning}. Shall it be replaced?")), "{output:?}");
    assert_eq!(cluster.requests(), before);
    cluster.member("pg1").respond_to("POST /switchover", response(202, "Switchover scheduled"));
    let output = run_with(&cluster, later, "y\ny\n").await;
    assert_eq!(output.exit, 0, "{output:?}");
}

/// `--dry-run` runs all checks and sends no request.
#[tokio::test]
async fn dry_run_changes_nothing() {
    let cluster = FakeCluster::healthy().await;
    let at = json!({"leader": "pg1", "scheduled_at": "2040-01-01T03:00:00+00:00"});
    let output = run(&cluster, "switchover demo --dry-run").await;
    assert!(
        output.exit == 1 && output.stderr.contains("would be refused: pg2 cannot lead: not reachable"),
        "{output:?}"
    );
    let wal = json!({"received_location": 0x406_6020, "replayed_location": 0x406_6020});
    let standby = json!({"state": "running", "role": "replica", "timeline": 1, "xlog": wal}).to_string();
    for name in ["pg2", "pg3"] {
        cluster.member(name).respond_to("GET /patroni", response(200, &standby));
    }
    for (args, wanted) in [
        ("switchover demo", r#"Would ask pg1: POST /switchover {"candidate":null,"leader":"pg1"}"#),
        ("failover demo --candidate pg2", r#"Would ask pg1: POST /failover {"candidate":"pg2"}"#),
        ("restart demo pg2 pg3", "Would ask pg2: POST /restart {}\nWould ask pg3: POST /restart {}"),
        // If pg2 has become the leader since, it refuses.
        ("restart demo pg2 -r replica", r#"Would ask pg2: POST /restart {"role":"replica"}"#),
        ("restart demo --pending", "No member would get a request"),
        ("reload demo pg3", "Would ask pg3: POST /reload"),
        ("reinit demo pg2", r#"Would ask pg2: POST /reinitialize {"force":false,"from_leader":false}"#),
        ("flush demo restart", "No member would get a request"),
        ("flush demo switchover", "Would ask pg1: DELETE /switchover"),
        ("pause demo", r#"Would ask pg1: PATCH /config {"pause":true}"#),
        ("demote-cluster demo --host h", r#"Would ask pg1: PATCH /config {"standby_cluster":{"host":"h"}}"#),
    ] {
        if args.starts_with("flush demo s") {
            cluster.store.put("/service/demo/failover", at.to_string());
        }
        let before = cluster.store.keys();
        let output = run(&cluster, &format!("{args} --dry-run")).await;
        assert_eq!((output.exit, output.stdout.trim_end()), (0, wanted), "{args}: {output:?}");
        assert_eq!(cluster.store.keys(), before);
    }
    // Requests that would be refused are refused as well.
    assert_eq!(run(&cluster, "switchover demo --candidate pg9 --dry-run").await.exit, 3);
    // There is nothing to resume, which is no error for a script that repeats the command.
    let output = run(&cluster, "resume demo").await;
    assert_eq!((output.exit, output.stdout.as_str()), (0, "Cluster is not paused\n"), "{output:?}");
    assert!(cluster.requests().iter().all(|line| line.contains(": GET ")), "{:?}", cluster.requests());
    let args = ["switchover", "demo", "--force", "--dry-run"];
    assert_eq!(cluster.run(Personality::Patronictl, &args, "").await.exit, 2);
}

/// In maintenance mode, members refuse a switchover without a candidate.
#[tokio::test]
async fn a_dry_run_in_maintenance_mode_needs_a_candidate() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("config", "pause", true.into());
    let output = run(&cluster, "switchover demo --dry-run").await;
    assert!(output.exit == 1 && output.stderr.contains("would be refused: in maintenance mode"), "{output:?}");
    let wal = json!({"received_location": 0x406_6020, "replayed_location": 0x406_6020});
    let standby = json!({"state": "running", "role": "replica", "timeline": 1, "xlog": wal}).to_string();
    for name in ["pg2", "pg3"] {
        cluster.member(name).respond_to("GET /patroni", response(200, &standby));
    }
    let output = run(&cluster, "switchover demo --candidate pg2 --dry-run").await;
    let wanted = r#"Would ask pg1: POST /switchover {"candidate":"pg2","leader":"pg1"}"#;
    assert_eq!((output.exit, output.stdout.trim_end()), (0, wanted), "{output:?}");
}

/// `--wait` waits until every member is healthy.
#[tokio::test]
async fn switchover_waits_for_healthy_members() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("members/pg2", "replication_state", "".into());
    let store = cluster.store.clone();
    cluster.member("pg1").respond_to("POST /switchover", response(200, "Successfully switched over to \"pg3\""));
    let (output, ()) = tokio::join!(run(&cluster, "switchover demo --candidate pg3 --force --wait"), async {
        let asked = async {
            while cluster.member("pg1").request_lines().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), asked).await.expect("pg1 is asked");
        edit(&store, "/service/demo/members/pg2", "replication_state", "streaming".into());
    });
    assert_eq!(output.exit, 0, "{output:?}");
    let last = output.stderr.rsplit("Cluster demo").next().unwrap();
    assert_eq!(last.matches("streaming").count(), 2, "{output:?}");
}

#[tokio::test]
async fn old_agents_get_a_failover_request() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg1").respond_to("POST /switchover", response(501, "Server does not support this operation"));
    cluster.member("pg1").respond_to("POST /failover", response(200, "Successfully switched over to \"pg2\""));
    assert_eq!(run(&cluster, "switchover demo --candidate pg2 --force").await.exit, 0);
    let body = json!({"candidate": "pg2", "leader": "pg1"});
    assert_eq!(
        cluster.member("pg1").request_lines(),
        [format!("POST /switchover {body}"), format!("POST /failover {body}")]
    );
}

#[tokio::test]
async fn without_rest_the_request_goes_into_the_dcs_and_its_outcome_is_awaited() {
    let cluster = FakeCluster::healthy().await;
    without_agent(&cluster, "pg1");
    let members = on_failover_key(&cluster.store, |store| {
        let set = |member: &str, field: &str, value: &str| {
            edit(store, &format!("/service/demo/members/{member}"), field, value.into());
        };
        store.put("/service/demo/leader", "pg2");
        set("pg1", "role", "replica");
        set("pg1", "replication_state", "streaming");
        set("pg2", "role", "primary");
        store.put("/service/demo/failover", "{}");
    });
    let output = run(&cluster, "switchover demo --candidate pg2 --force").await;
    members.await.unwrap();
    assert!(output.exit == 0 && output.stdout.ends_with("The leader is now \"pg2\"\n"), "{output:?}");
    assert!(output.stderr.contains("Could not switchover using Patroni api, falling back to DCS"), "{output:?}");
    let recorded = cluster.key("operations").unwrap();
    assert!(recorded.contains(" s: pg2 leads\""), "{recorded}");

    cluster.store.put("/service/demo/leader", "pg1");
    let members = on_failover_key(&cluster.store, |store| store.put("/service/demo/failover", "{}"));
    let output = run(&cluster, "failover demo --candidate pg2 --force").await;
    members.await.unwrap();
    assert!(output.exit == 1 && output.stderr.contains("removed the request for the failover"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_in_the_dcs_outlasts_an_election_that_another_member_wins() {
    let cluster = FakeCluster::healthy().await;
    ["pg1", "pg2", "pg3"].into_iter().for_each(|member| without_agent(&cluster, member));
    let members = on_failover_key(&cluster.store, |store| {
        store.put("/service/demo/leader", "pg3");
        // Longer than the pause between two reads of the command.
        std::thread::sleep(Duration::from_secs(1));
        edit(store, "/service/demo/members/pg1", "role", "replica".into());
        edit(store, "/service/demo/members/pg1", "replication_state", "streaming".into());
        edit(store, "/service/demo/members/pg2", "role", "primary".into());
        store.put("/service/demo/leader", "pg2");
        store.put("/service/demo/failover", "{}");
    });
    let output = run(&cluster, "failover demo --candidate pg2 --force").await;
    members.await.unwrap();
    assert!(output.exit == 0 && output.stdout.contains("The leader is now \"pg2\"\n"), "{output:?}");
}

#[tokio::test]
async fn writing_to_the_dcs_needs_a_confirmation() {
    let cluster = FakeCluster::healthy().await;
    without_agent(&cluster, "pg1");
    let output = run_with(&cluster, "failover demo --candidate pg2", "y\nn\n").await;
    assert!(output.exit == 1 && output.stderr.contains("Write the request for the failover into the DCS instead?"));
    assert_eq!(cluster.key("failover"), None);
    let output = run(&cluster, "switchover demo --force --scheduled 2040-02-01T03:00Z").await;
    assert!(output.exit == 0 && output.stdout.ends_with("The request is in the DCS\n"), "{output:?}");
    let key = json!({"leader": "pg1", "scheduled_at": "2040-02-01T03:00:00+00:00"});
    assert_eq!(cluster.key("failover"), Some(key.to_string()));
}

#[tokio::test]
async fn an_accepted_request_is_not_repeated() {
    for personality in [OURS, Personality::Patronictl] {
        let cluster = FakeCluster::healthy().await;
        let store = cluster.store.clone();
        let key = json!({"leader": "pg1", "member": "pg2"}).to_string();
        let written = key.clone();
        cluster.member("pg1").before_response(move |_| store.put("/service/demo/failover", written.clone()));
        cluster.member("pg1").respond_to("POST /switchover", FakeResponse::Close);
        let before = cluster.store.keys().len();
        let output = cluster.run(personality, &["switchover", "demo", "--candidate", "pg2", "--force"], "").await;
        assert!(output.stderr.contains("took the request, but its answer did not arrive"), "{output:?}");
        assert_eq!(output.exit, if personality == OURS { 8 } else { 0 }, "the result is not known yet");
        let version =
            cluster.store.keys().into_iter().find(|kv| kv.key.ends_with("/failover")).unwrap().version.number();
        let newest = cluster.store.keys().into_iter().map(|kv| kv.version.number()).max().unwrap();
        // pgherdctl also records the operation, before it sends the request.
        let new = if personality == OURS { 2 } else { 1 };
        assert_eq!((version, cluster.key("failover"), cluster.store.keys().len()), (newest, Some(key), before + new));
        assert_eq!(cluster.member("pg1").request_lines().len(), 1);
    }
}

/// The exit code must not say that nothing was done.
#[tokio::test]
async fn the_outcome_is_unknown_if_the_dcs_fails_after_the_request() {
    for (command, unknown) in [
        ("switchover demo --candidate pg2 --yes", "the switchover was requested, its outcome is unknown"),
        ("pause demo --wait", "the cluster is paused, but it is unknown whether all members have confirmed it"),
        ("demote-cluster demo --host h --yes", "the demotion was requested, its outcome is unknown"),
    ] {
        let cluster = FakeCluster::healthy().await;
        for setting in ["ttl", "loop_wait", "retry_timeout", "primary_start_timeout"] {
            cluster.edit("config", setting, 0.into());
        }
        let dcs = cluster.store.handle("demo", None);
        let failing = Arc::clone(&dcs);
        cluster.member("pg1").before_response(move |_| failing.set_connectivity(Connectivity::Refused));
        cluster.member("pg1").respond_to("POST /switchover", FakeResponse::Close);
        let dcs_factory = DcsFactory::with_dcs(Arc::new(move |_, _, _| {
            let dcs = Arc::clone(&dcs);
            Ok(dcs)
        }));
        let (ui, captured) = Ui::captured(OURS, "");
        let file = config_file("demo", "");
        let own = ["pgherdctl", "-c", file.path().to_str().unwrap()];
        let args = own.into_iter().chain(command.split(' ')).map(Into::into).collect();
        let exit = pgherd::ctl::run(&Invocation { args, ..Invocation::default() }, &ui, dcs_factory).await;
        let messages = captured.stderr();
        assert!(exit == 8 && messages.contains(unknown), "{command}: {exit}, {messages}");
        assert!(messages.contains("next: `list demo` shows it"), "{command}: {messages}");
    }
}

#[tokio::test]
async fn pause_asks_the_next_member_when_the_leader_is_unreachable() {
    let cluster = FakeCluster::healthy().await;
    without_agent(&cluster, "pg1");
    let output = run(&cluster, "pause demo").await;
    assert_eq!((output.exit, output.stdout.as_str()), (0, "Success: cluster management is paused\n"));
    assert!(output.stderr.contains("Member pg1 is not accessible"), "{output:?}");
    assert_eq!(cluster.requests(), ["pg2: PATCH /config {\"pause\":true}"]);
}

#[tokio::test]
async fn a_pause_with_an_end_needs_a_member_that_ends_it() {
    let cluster = FakeCluster::healthy().await;
    let output = run(&cluster, "pause demo --for 30m").await;
    assert!(output.exit == 1 && output.stderr.contains("all of them run Patroni"), "{output:?}");
    assert_eq!(run(&cluster, "pause demo --for soon").await.exit, 2);
    assert!(cluster.requests().is_empty(), "{:?}", cluster.requests());

    cluster.edit("members/pg2", "pgherd", "0.1.0".into());
    let output = run(&cluster, "pause demo --for 30m").await;
    assert!(output.exit == 0 && output.stdout.contains("management is paused until 2"), "{output:?}");
    let requests = cluster.requests();
    assert!(requests[0].starts_with(r#"pg1: PATCH /config {"pause":true,"pause_until":"2"#), "{requests:?}");

    // The end is shown and can be changed. `resume` removes it, and patronictl sends the request that it always sends.
    cluster.edit("config", "pause", true.into());
    cluster.edit("config", "pause_until", "2090-01-01T00:00:00Z".into());
    let output = run(&cluster, "pause demo").await;
    let expected = "Cluster is already paused until 2090-01-01T00:00:00Z, requested 2";
    assert!(output.exit == 0 && output.stdout.starts_with(expected) && output.stdout.contains(" by "), "{output:?}");
    let shown = run(&cluster, "list demo").await.stdout;
    assert!(shown.contains("maintenance mode is on until 2090-01-01T00:00:00Z"), "{shown}");
    assert!(shown.contains(" requested 2") && shown.contains(" by "), "{shown}");
    assert_eq!(run(&cluster, "pause demo --for 2h").await.exit, 0);
    assert_eq!(run(&cluster, "resume demo").await.exit, 0);
    let output = cluster.run(Personality::Patronictl, &["resume", "demo"], "").await;
    assert_eq!(output.exit, 0, "{output:?}");
    let mut changes = cluster.requests();
    changes.retain(|request| request.contains("PATCH"));
    let resumed = [r#"pg1: PATCH /config {"pause":null,"pause_until":null}"#, r#"pg1: PATCH /config {"pause":null}"#];
    assert_eq!(changes[changes.len() - 2..], resumed);
    let output = cluster.run(Personality::Patronictl, &["pause", "demo", "--for", "1h"], "").await;
    assert_eq!(output.exit, 2, "{output:?}");
}

#[tokio::test]
async fn the_last_change_of_the_configuration_is_undone() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("config", "ttl", 30.into());
    let ttl = || serde_json::from_str::<serde_json::Value>(&cluster.key("config").unwrap()).unwrap()["ttl"].clone();
    let undo = "edit-config demo --undo";
    let output = run(&cluster, &format!("{undo} --yes")).await;
    assert!(output.exit == 1 && output.stderr.contains("there is no change"), "{output:?}");
    for value in [40, 50] {
        assert_eq!(run(&cluster, &format!("edit-config demo -s ttl={value} --yes")).await.exit, 0);
    }
    // It shows the difference and asks.
    let output = run_with(&cluster, undo, "n\n").await;
    let shown = format!("{}{}", output.stdout, output.stderr);
    assert!(output.exit == 1 && shown.contains("-ttl: 50") && shown.contains("+ttl: 40"), "{output:?}");
    assert_eq!(ttl(), 50);
    assert_eq!(run_with(&cluster, undo, "y\n").await.exit, 0);
    assert_eq!(ttl(), 40);
    // An undone change is a change as well.
    assert_eq!(run(&cluster, &format!("{undo} --yes")).await.exit, 0);
    assert_eq!(ttl(), 50);
    cluster.edit("config", "ttl", 35.into());
    let output = run(&cluster, &format!("{undo} --yes")).await;
    assert!(output.exit == 1 && output.stderr.contains("`ttl` has been changed again since"), "{output:?}");
    assert_eq!(run(&cluster, &format!("{undo} -s ttl=20 --yes")).await.exit, 2);
    assert_eq!(ttl(), 35);
}

#[tokio::test]
async fn pause_names_members_that_have_not_confirmed() {
    let cluster = FakeCluster::healthy().await;
    for setting in ["loop_wait", "retry_timeout"] {
        cluster.edit("config", setting, 0.into());
    }
    let store = cluster.store.clone();
    cluster.member("pg1").before_response(move |_| {
        for name in ["pg1", "pg2"] {
            edit(&store, &format!("/service/demo/members/{name}"), "pause", true.into());
        }
    });
    let output = run(&cluster, "pause demo --wait").await;
    assert_eq!(output.exit, 9);
    assert!(output.stderr.contains("The cluster is paused, but pg3 did not confirm it within 1 s"), "{output:?}");
    // patronictl ignores a member that has not updated its key since.
    let output = cluster.run(Personality::Patronictl, &["pause", "demo", "--wait"], "").await;
    assert!(output.exit == 0 && output.stdout.ends_with("Success: cluster management is paused\n"), "{output:?}");
}

#[tokio::test]
async fn reinit_waits_for_a_running_server_that_is_not_the_old_one() {
    let cluster = FakeCluster::healthy().await;
    let member = cluster.member("pg2");
    for (state, start, replication) in [
        ("running", "1", "streaming"),
        ("running", "1", "streaming"),
        ("creating replica", "", ""),
        ("starting", "2", ""),
        ("running", "2", ""),
        ("running", "2", "streaming"),
    ] {
        let status = json!({"state": state, "postmaster_start_time": start, "replication_state": replication});
        member.respond_to("GET /patroni", response(200, &status.to_string()));
    }
    let output = run(&cluster, "reinit demo pg2 --force --wait").await;
    assert_eq!(output.exit, 0);
    let begun = "pg2 begins to delete its data and clone it again";
    assert_eq!(output.stdout, format!("{begun}\nReinitialize is completed on: pg2\n"));
    assert_eq!(member.request_lines().iter().filter(|line| line.starts_with("GET")).count(), 6);
    let steps = output.stderr.lines().filter_map(|line| Some(line.split_once(" s  ")?.1));
    let expected = ["pg2 is creating replica", "pg2 is starting", "pg2 is running", "pg2 is streaming"];
    assert_eq!(steps.collect::<Vec<_>>(), expected, "{output:?}");
}

#[tokio::test]
async fn no_member_is_stopped_during_a_switchover() {
    for command in ["reinit", "restart"] {
        for (request, option, is_refused) in [
            (json!({"leader": "pg1", "member": "pg2"}), "--yes", true),
            (json!({"leader": "pg1"}), "--yes", true),
            (json!({"leader": "pg1"}), "--force", false),
            (json!({"leader": "pg1", "scheduled_at": "2999-01-01T00:00:00+00:00"}), "--yes", false),
            (json!({"leader": "gone"}), "--yes", false),
        ] {
            let cluster = FakeCluster::healthy().await;
            cluster.store.put("/service/demo/failover", request.to_string());
            let output = run(&cluster, &format!("{command} demo pg2 {option} --dry-run")).await;
            let found = (output.exit != 0, output.stderr.contains("the leader is changing"));
            assert_eq!(found, (is_refused, is_refused), "{command} {request}: {output:?}");
        }
    }
}

#[tokio::test]
async fn check_reports_ok_only_for_what_it_has_checked() {
    let cluster = FakeCluster::healthy().await;
    for (command, exit, text) in [
        ("check demo --only backup", 3, "UNKNOWN - demo: nothing is known about the topic backup"),
        ("check nosuch --only lag", 3, "UNKNOWN - nosuch: nothing is known about the topic lag"),
        ("check demo --only sync", 0, "OK - demo: replication is asynchronous"),
        ("check demo --member pg1 --only leader", 0, "OK - demo: pg1 leads"),
        ("check demo --member pg2 --only leader", 2, "CRITICAL - demo: pg2 does not lead"),
        ("check demo --member pg2 --only replication", 0, "OK - demo: pg2 replicates"),
        ("check demo --member pg1 --only replication", 2, "CRITICAL - demo: pg1 is no replica"),
        ("check demo --member pg1 --only pause", 3, "UNKNOWN - demo: pg1 has no data for the topic pause"),
        ("check demo --member pg9", 2, "CRITICAL - demo: pg9 is missing"),
    ] {
        let output = run(&cluster, command).await;
        assert!(output.exit == exit && output.stdout.starts_with(text), "{command}: {output:?}");
    }
}

/// Only the leader knows how the backup of an interrupted command has ended.
#[tokio::test]
async fn the_leader_is_asked_about_an_interrupted_backup() {
    let cluster = FakeCluster::healthy().await;
    let backup = json!([{"id": "x1", "at_ms": 1_000, "command": "backup create", "leader": "pg1"}]);
    cluster.store.put("/service/demo/operations", backup.to_string());
    let output = run(&cluster, "op show x1").await;
    assert!(output.stdout.contains("unreported"), "{output:?}");
    let ended = json!({"work": {"create": "full"}, "request": {"accepted_ms": 1_500}, "at": 9, "problem": "no space"});
    cluster.member("pg1").respond_to("GET /backup", response(200, &json!({ "ended": ended }).to_string()));
    let output = run(&cluster, "op show x1").await;
    assert!(output.stdout.contains("failed") && output.stdout.contains("no space"), "{output:?}");

    let restore = json!([{"id": "x2", "at_ms": 1_000, "command": "restore", "leader": "pg1"}]);
    cluster.store.put("/service/demo/operations", restore.to_string());
    let running = json!({"running": {"work": "restore", "since": 1}});
    cluster.member("pg1").respond_to("GET /backup", response(200, &running.to_string()));
    let output = run(&cluster, "op cancel x2").await;
    assert!(output.exit == 0 && cluster.requests().contains(&"pg1: DELETE /backup".to_owned()), "{output:?}");
}

#[tokio::test]
async fn credentials_are_sent_with_changes_and_by_patronictl_with_every_request() {
    for personality in [OURS, Personality::Patronictl] {
        let cluster = FakeCluster::healthy().await;
        let more = "restapi: {authentication: {username: api, password: pw}}\n";
        let output = cluster.run_with(personality, &["reload", "demo", "pg2", "--force"], "", more).await;
        assert_eq!(output.exit, 0, "{output:?}");
        let asked = cluster.member("pg2").requests();
        assert!(asked.iter().any(|asked| asked.method == "POST"), "{asked:?}");
        for asked in asked {
            let is_sent = asked.method == "POST" || personality == Personality::Patronictl;
            assert_eq!(asked.authorization.as_deref(), is_sent.then_some("Basic YXBpOnB3"), "{asked:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn commands_fail_in_time_without_the_dcs() {
    for reach in [Connectivity::Unresponsive, Connectivity::Refused] {
        for command in ["switchover", "failover", "restart demo", "reload demo", "reinit demo", "pause", "resume"] {
            for personality in [OURS, Personality::Patronictl] {
                let (ui, captured) = Ui::captured(personality, "");
                let dcs_factory = DcsFactory::with_dcs(Arc::new(move |_, scope, _| {
                    let handle = MemoryStore::new().handle(scope, None);
                    handle.set_connectivity(reach);
                    Ok(handle)
                }));
                let file = config_file("demo", "");
                let own = [personality.program(), "-c", file.path().to_str().unwrap()];
                let args = own.into_iter().chain(command.split(' ')).map(Into::into).collect();
                let invocation = Invocation { args, ..Invocation::default() };
                let start = Instant::now();
                let exit = pgherd::ctl::run(&invocation, &ui, dcs_factory).await;
                assert!(start.elapsed() < Duration::from_secs(5), "{command}: {:?}", start.elapsed());
                assert_eq!(exit, if personality == OURS { 7 } else { 1 }, "{command}");
                assert!(captured.stderr().contains("could not read cluster demo"), "{}", captured.stderr());
            }
        }
    }
}
