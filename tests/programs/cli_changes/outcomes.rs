//! `-f` with commands that change a cluster, and the options `--yes` and `--force`.

use pgherd::ctl::Personality;
use serde_json::{Value, json};

use crate::cli_changes::fake_cluster::{CliOutput, FakeCluster};
use crate::cli_changes::fake_member::FakeResponse;

const OURS: Personality = Personality::Pgherdctl;

async fn run(cluster: &FakeCluster, args: &str) -> CliOutput {
    cluster.run(OURS, &args.split(' ').collect::<Vec<_>>(), "").await
}

fn document(output: &CliOutput) -> Value {
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

#[tokio::test]
async fn an_outcome_is_one_document() {
    let cluster = FakeCluster::healthy().await;
    cluster
        .member("pg1")
        .respond_to("POST /switchover", FakeResponse::Status(200, "Successfully switched over to \"pg2\"".to_owned()));
    let output = run(&cluster, "switchover demo --candidate pg2 --yes -f json").await;
    let document = document(&output);
    assert_eq!(output.exit, 0, "{output:?}");
    let head = ["apiVersion", "kind", "command", "cluster", "result", "exit", "leader_before"]
        .map(|key| document[key].clone());
    assert_eq!(json!(head), json!(["pgherd/v1", "Outcome", "switchover", "demo", "done", 0, "pg1"]));
    assert!(document["messages"][0].as_str().unwrap().contains("Successfully switched over"), "{document}");
    assert!(output.stderr.contains("Cluster demo ("), "the members stay on stderr: {output:?}");
}

#[tokio::test]
async fn a_change_of_the_leader_is_not_done_before_the_promotion() {
    let answer = || FakeResponse::Status(200, "Successfully switched over to \"pg2\"".to_owned());
    let cases = [("switchover", answer()), ("switchover", FakeResponse::Close), ("failover", answer())];
    let outputs = cases.map(async |(command, response)| {
        let cluster = FakeCluster::healthy().await;
        cluster.edit("config", "loop_wait", 1.into());
        let store = cluster.store.clone();
        cluster.member("pg1").before_response(move |request| {
            if request.method == "POST" {
                store.put("/service/demo/leader", "pg2".to_owned());
            }
        });
        cluster.member("pg1").respond_to(&format!("POST /{command}"), response);
        run(&cluster, &format!("{command} demo --candidate pg2 --yes")).await
    });
    for output in futures::future::join_all(outputs).await {
        assert!(output.exit == 8 && output.stderr.contains("no new leader was seen to accept writes"), "{output:?}");
    }
}

#[tokio::test]
async fn each_member_has_its_result() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg1").respond_to("POST /restart", FakeResponse::Status(503, "restart failed".to_owned()));
    let output = run(&cluster, "restart demo pg1 pg2 --force --format json").await;
    let seen = document(&output);
    let members: Vec<Value> =
        seen["members"].as_array().unwrap().iter().map(|m| json!([m["name"], m["result"]])).collect();
    assert_eq!((output.exit, json!(members)), (9, json!([["pg2", "done"], ["pg1", "failed"]])), "{output:?}");
    assert_eq!((&seen["result"], &seen["exit"]), (&json!("partly"), &json!(9)));
    assert!(seen["members"][1]["reason"].as_str().unwrap().contains("status code=503"), "{seen}");

    let output = run(&cluster, "reload demo --yes -f tsv").await;
    let lines: Vec<&str> = output.stdout.lines().collect();
    assert_eq!((output.exit, lines[0]), (0, "command\tcluster\tmember\tresult\tmessage"), "{output:?}");
    assert_eq!(lines.len(), 4, "{output:?}");
    assert!(lines[1].starts_with("reload\tdemo\tpg1\tdone\tNo changes to apply"), "{output:?}");
}

#[tokio::test]
async fn an_error_is_a_document_too() {
    let cluster = FakeCluster::healthy().await;
    let output = run(&cluster, "switchover demo --candidate pg9 --yes -f json").await;
    let seen = document(&output);
    assert_eq!((output.exit, &seen["kind"], &seen["exit"]), (3, &json!("Error"), &json!(3)), "{output:?}");
    assert_eq!(seen["result"], "not_found");
    assert!(seen["message"].as_str().unwrap().contains("pg9") && seen["next"].as_str().unwrap().contains("pg2, pg3"));
    assert!(output.stderr.contains("error: there is no member pg9 in cluster demo"), "{output:?}");

    // One member has restarted, the other is not reachable: both are in the document.
    cluster.edit("members/pg1", "api_url", "http://127.0.0.1:1/patroni".into());
    let output = run(&cluster, "restart demo pg1 pg2 --force -f yaml").await;
    assert_eq!(output.exit, 9, "{output:?}");
    for line in ["kind: Error", "name: pg1", "name: pg2", "result: done", "result: partly"] {
        assert!(output.stdout.contains(line), "{line}: {output:?}");
    }

    // Errors of commands that show data are documents as well. Without `-f` stdout is empty.
    let output = run(&cluster, "history nosuch -f json").await;
    assert_eq!((output.exit, &document(&output)["kind"]), (3, &json!("Error")), "{output:?}");
    assert!(run(&cluster, "history nosuch").await.stdout.is_empty());
}

#[tokio::test]
async fn without_a_terminal_the_error_names_the_option() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("config", "ttl", 30.into());
    for command in ["switchover demo", "restart demo", "reload demo", "reinit demo pg2", "edit-config demo -s ttl=40"] {
        let output = run(&cluster, command).await;
        assert_eq!(output.exit, 2, "{command}: {output:?}");
        assert!(output.stderr.contains("not a terminal") && output.stderr.contains("--yes"), "{command}: {output:?}");
    }
    assert!(cluster.requests().is_empty(), "{:?}", cluster.requests());
}

#[tokio::test]
async fn yes_answers_and_force_overrides() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("config", "synchronous_mode", true.into());
    cluster.edit("sync", "leader", "pg1".into());
    cluster.edit("sync", "sync_standby", "pg2".into());
    let output = run(&cluster, "failover demo --candidate pg3 --yes").await;
    assert!(output.exit == 1 && output.stderr.contains("--force"), "{output:?}");
    assert_eq!(cluster.requests(), ["pg1: GET /patroni"]);
    assert_eq!(run(&cluster, "failover demo --candidate pg2 -y").await.exit, 0);
    assert_eq!(run(&cluster, "failover demo --candidate pg3 --force").await.exit, 0);

    let output = run(&cluster, "edit-config demo -s synchronous_mod=on --yes").await;
    assert!(
        output.exit == 1 && output.stderr.contains("did you mean") && output.stderr.contains("--force"),
        "{output:?}"
    );
    assert!(!cluster.key("config").unwrap().contains("synchronous_mod\""));
    assert_eq!(run(&cluster, "edit-config demo -s ttl=40 --yes -q").await.exit, 0);
    assert_eq!(run(&cluster, "edit-config demo -s synchronous_mod=on --force -q").await.exit, 0);

    cluster
        .member("pg2")
        .respond_to("POST /reinitialize", FakeResponse::Status(503, "restart already in progress".to_owned()));
    let output = run(&cluster, "reinit demo pg2 --yes").await;
    assert!(output.exit == 1 && output.stderr.contains("--force"), "{output:?}");
}

#[tokio::test]
async fn misspelled_names_get_a_suggestion() {
    let cluster = FakeCluster::healthy().await;
    let output = run(&cluster, "history dmeo").await;
    assert!(output.exit == 3 && output.stderr.contains("next: did you mean demo?"), "{output:?}");
    let output = run(&cluster, "list dem").await;
    assert!(output.exit == 3 && output.stderr.contains("dem: did you mean demo?"), "{output:?}");
    let output = run(&cluster, "restart demo pgg2 --yes").await;
    assert!(output.exit == 3 && output.stderr.contains("did you mean pg2?"), "{output:?}");
    let output = run(&cluster, "switchover demo --candidate pg33 --yes").await;
    assert!(output.exit == 3 && output.stderr.contains("did you mean pg3?"), "{output:?}");
    let output = run(&cluster, "dsn demo -m pg22").await;
    assert!(output.exit == 3 && output.stderr.contains("did you mean pg2?"), "{output:?}");
    let output = run(&cluster, "lst demo").await;
    assert!(output.exit == 2 && output.stderr.contains("'list'"), "{output:?}");
}

#[tokio::test]
async fn a_demotion_names_a_failed_rewind_while_it_waits() {
    let cluster = FakeCluster::healthy().await;
    for setting in ["ttl", "loop_wait", "retry_timeout", "primary_start_timeout"] {
        cluster.edit("config", setting, 0.into());
    }
    cluster.edit("members/pg2", "last_errors", json!([{"step": "rewind", "message": "Connection refused"}]));
    let output = run(&cluster, "demote-cluster demo --host h --yes").await;
    assert_eq!(output.exit, 8, "{output:?}");
    assert_eq!(output.stderr.matches("pg_rewind failed on pg2: Connection refused").count(), 1, "{output:?}");
}
