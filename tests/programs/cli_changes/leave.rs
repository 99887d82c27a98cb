//! `leave` and `forget`: which requests they send, what they refuse, and what they say is left to do.

use pgherd::ctl::Personality;
use serde_json::{Value, json};

use crate::cli_changes::fake_cluster::{CliOutput, FakeCluster};
use crate::cli_changes::fake_member::FakeResponse;

async fn run(cluster: &FakeCluster, args: &str) -> CliOutput {
    run_with(cluster, args, "").await
}

async fn run_with(cluster: &FakeCluster, args: &str, input: &str) -> CliOutput {
    cluster.run(Personality::Pgherdctl, &args.split(' ').collect::<Vec<_>>(), input).await
}

fn response(status: u16, body: &str) -> FakeResponse {
    FakeResponse::Status(status, body.to_owned())
}

/// A healthy cluster whose leader keeps slots for its members. pg3 deletes its key when it is told to leave, and the
/// leader drops the slot when it is told to forget it.
async fn cluster() -> FakeCluster {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("status", "retain_slots", json!(["pg1", "pg2", "pg3"]));
    let store = cluster.store.clone();
    cluster.member("pg3").before_response(move |request| {
        if request.path == "/leave" {
            store.delete("/service/demo/members/pg3");
        }
    });
    cluster.member("pg3").respond_to("POST /leave", response(202, "To let it return, delete /data/pgherd.left"));
    let store = cluster.store.clone();
    cluster.member("pg1").before_response(move |request| {
        if request.path == "/members/pg3" {
            crate::cli_changes::fake_cluster::edit(
                &store,
                "/service/demo/status",
                "retain_slots",
                json!(["pg1", "pg2"]),
            );
        }
    });
    cluster
}

/// The requests that change something.
fn changes(cluster: &FakeCluster) -> Vec<String> {
    cluster.requests().into_iter().filter(|request| !request.contains(": GET ")).collect()
}

/// Deletes the key of pg3, as if its lease had ended.
fn lose(cluster: &FakeCluster) {
    cluster.store.delete("/service/demo/members/pg3");
}

#[tokio::test]
async fn a_replica_leaves_and_is_forgotten() {
    let cluster = cluster().await;
    let output = run(&cluster, "leave demo pg3 --dry-run").await;
    let plan = "Would ask pg3: POST /leave\nWould ask the leader: DELETE /members/pg3\n";
    assert_eq!((output.exit, output.stdout.as_str()), (0, plan), "{output:?}");
    let output = run_with(&cluster, "leave demo pg3", "n\n").await;
    assert!(output.exit == 1 && output.stderr.contains("Stop pg3 and remove it from cluster demo?"), "{output:?}");
    assert_eq!(changes(&cluster), [""; 0]);

    // Without the cluster's name, and as a document.
    let output = run(&cluster, "leave pg3 --yes -f json").await;
    let document: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!((output.exit, &document["members"][0]["name"]), (0, &json!("pg3")), "{output:?}");
    assert_eq!(changes(&cluster), ["pg1: DELETE /members/pg3", "pg3: POST /leave"]);

    // A repeated command has nothing to do, and a misspelt name is no success.
    let output = run(&cluster, "leave demo pg3 --yes").await;
    assert_eq!((output.exit, output.stdout.as_str()), (0, "Nothing is left of pg3 in cluster demo\n"), "{output:?}");
    let output = run(&cluster, "leave demo pg4 --yes").await;
    assert!(output.exit == 3 && output.stderr.contains("members are: pg1, pg2"), "{output:?}");
    assert_eq!(changes(&cluster).len(), 2);
}

#[tokio::test]
async fn a_repeated_command_does_the_missing_step() {
    let cluster = cluster().await;
    cluster
        .member("pg1")
        .respond_to("DELETE /members/pg3", response(412, "in maintenance mode, the leader drops no replication slots"));
    let store = cluster.store.clone();
    cluster.member("pg3").before_response(move |request| {
        if request.path == "/leave" {
            store.delete("/service/demo/members/pg3");
            crate::cli_changes::fake_cluster::edit(&store, "/service/demo/config", "pause", json!(true));
        }
    });
    let output = run(&cluster, "leave demo pg3 --yes").await;
    assert!(output.exit == 1 && output.stdout.contains("delete /data/pgherd.left"), "{output:?}");
    assert!(output.stderr.contains("in maintenance mode"), "{output:?}");
    cluster.edit("config", "pause", json!(false));
    // The command treats a refusal as temporary unless the DCS keys show a reason for it.
    cluster.member("pg1").respond_to("DELETE /members/pg3", response(412, "not yet"));
    cluster.edit("status", "retain_slots", json!(["pg1", "pg2", "pg3"]));
    let output = run(&cluster, "leave demo pg3 --yes").await;
    assert_eq!((output.exit, output.stdout.as_str()), (0, "The leader keeps nothing for pg3 any more\n"), "{output:?}");
}

#[tokio::test]
async fn a_leader_without_a_successor_stays() {
    let cluster = cluster().await;
    for name in ["pg2", "pg3"] {
        cluster.edit(&format!("members/{name}"), "tags", json!({"nofailover": true}));
    }
    let output = run(&cluster, "leave demo pg1 --yes").await;
    assert!(output.exit == 1 && output.stderr.contains("pg1 leads, and no other member may take over"), "{output:?}");
    cluster.edit("config", "pause", json!(true));
    let output = run(&cluster, "leave demo pg3 --yes").await;
    assert!(output.exit == 1 && output.stderr.contains("next: pgherdctl resume demo"), "{output:?}");
    assert_eq!(changes(&cluster), [""; 0]);
}

/// Patroni, and pgherd before this version, answer 501.
#[tokio::test]
async fn old_agents_need_a_hand() {
    let cluster = cluster().await;
    let unsupported = || response(501, "Unsupported method ('POST')");
    cluster.member("pg2").respond_to("POST /leave", unsupported());
    let output = run(&cluster, "leave demo pg2 --yes").await;
    assert!(output.exit == 9 && output.stderr.contains("which cannot leave on request"), "{output:?}");
    assert!(output.stderr.contains("disable it; then repeat: pgherdctl leave demo pg2"), "{output:?}");

    cluster.member("pg1").respond_to("DELETE /members/pg3", unsupported());
    lose(&cluster);
    cluster.member("pg1").before_response(|_| {});
    let output = run(&cluster, "forget demo pg3 --yes").await;
    assert!(output.exit == 9 && output.stderr.contains("pg1 keeps its replication slot"), "{output:?}");
    assert!(output.stderr.contains("pgherdctl edit-config demo -s member_slots_ttl=1"), "{output:?}");
}

#[tokio::test]
async fn only_a_lost_member_is_forgotten() {
    let cluster = cluster().await;
    let output = run(&cluster, "forget demo pg3 --yes").await;
    assert!(output.exit == 1 && output.stderr.contains("next: pgherdctl leave demo pg3"), "{output:?}");
    cluster.edit("members/pg3", "api_url", "http://127.0.0.1:1/patroni".into());
    let output = run(&cluster, "forget demo pg3 --yes").await;
    assert!(output.exit == 7 && output.stderr.contains("its key is still in the DCS"), "{output:?}");
    assert_eq!(run(&cluster, "leave demo pg3 --yes").await.stderr, output.stderr);
    assert_eq!(changes(&cluster), [""; 0]);

    lose(&cluster);
    let an_hour_ago = jiff::Timestamp::now().as_second() - 3_700;
    let status = json!({"state": "running", "role": "primary", "absent_members": {"pg3": an_hour_ago}});
    cluster.member("pg1").respond_to("GET /patroni", response(200, &status.to_string()));
    let output = run_with(&cluster, "forget demo pg3", "y\n").await;
    let question = "pg3 is not running, and was not seen for at least 61 min. Remove it from cluster demo? [y/N]";
    assert!(output.exit == 0 && output.stderr.contains(question), "{output:?}");
    assert_eq!(changes(&cluster), ["pg1: DELETE /members/pg3"]);
}
