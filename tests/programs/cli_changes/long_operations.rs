//! Commands beside the run of another program, and with an agent that records no runs.

use std::time::Duration;

use pgherd::ctl::Personality;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use crate::cli_changes::fake_cluster::{CliOutput, FakeCluster};
use crate::cli_changes::fake_member::FakeResponse;

async fn run(cluster: &FakeCluster, args: &str) -> CliOutput {
    cluster.run(Personality::Pgherdctl, &args.split(' ').collect::<Vec<_>>(), "").await
}

fn changes(cluster: &FakeCluster) -> Vec<String> {
    cluster.requests().into_iter().filter(|request| !request.contains(": GET ")).collect()
}

/// Renews the record of a restore, with a clock that begins at this time.
async fn restore_from(cluster: &FakeCluster, first_ms: i64) -> AbortOnDropHandle<()> {
    let store = cluster.store.clone();
    let renewals = tokio::spawn(async move {
        for renewed_ms in (first_ms..).step_by(100) {
            let run = json!({
                "id": "77", "command": "restore", "actor": "ann", "owner": "pg1", "claims": ["members"],
                "renewed_ms": renewed_ms,
            });
            store.put("/service/demo/runs", json!([run]).to_string());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    tokio::task::yield_now().await;
    AbortOnDropHandle::new(renewals)
}

#[tokio::test]
async fn commands_that_change_members_respect_a_claim_whatever_its_clock_says() {
    let cluster = FakeCluster::healthy().await;
    let _restore = restore_from(&cluster, 0).await;
    for command in [
        "switchover demo --yes",
        "restart demo pg2 --yes",
        "restart demo pg2 --dry-run",
        "reinit demo pg2 --yes",
        "demote-cluster demo --host db --yes",
        "roll demo --yes",
        "leave demo pg3 --yes",
    ] {
        let output = run(&cluster, command).await;
        let is_refused =
            output.exit == 1 && output.stderr.contains("operation 77 (restore by ann (claimed)) is going on");
        assert!(is_refused && output.stderr.contains("pgherdctl op cancel 77 demo"), "{command}: {output:?}");
    }
    assert_eq!(changes(&cluster), [""; 0]);
}

#[tokio::test]
async fn a_claim_stops_no_failover_and_no_forced_command() {
    let cluster = FakeCluster::healthy().await;
    let _restore = restore_from(&cluster, jiff::Timestamp::now().as_millisecond()).await;
    let output = run(&cluster, "restart demo pg2 --force --dry-run").await;
    assert!(output.exit == 0 && output.stderr.contains("operation 77"), "{output:?}");
    let output = run(&cluster, "failover demo --candidate pg2 --dry-run").await;
    assert!(output.exit == 0 && output.stdout.contains("POST /failover"), "{output:?}");
}

#[tokio::test]
async fn a_command_of_another_operator_is_cancelled() {
    let cluster = FakeCluster::healthy().await;
    cluster.member("pg3").respond_to("POST /leave", FakeResponse::Status(202, String::new()));
    let cancel = async {
        while changes(&cluster).is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let id = run(&cluster, "op list demo -f name").await.stdout;
        run(&cluster, &format!("op cancel {} demo", id.trim())).await
    };
    let (left, cancelled) = tokio::join!(run(&cluster, "leave demo pg3 --yes"), cancel);
    assert!(left.exit == 8 && left.stderr.contains("cancelled"), "{left:?}");
    assert!(cancelled.exit == 0 && cancelled.stdout.contains("pg3 was told to leave"), "{cancelled:?}");
}

#[tokio::test]
async fn an_agent_without_the_route_gets_the_request_that_it_knows() {
    for (problem, exit, said) in
        [(Value::Null, 0, "No damage was found"), ("2 files differ".into(), 1, "2 files differ")]
    {
        let cluster = FakeCluster::healthy().await;
        let respond = |request: &str, status, body: Value| {
            cluster.member("pg1").respond_to(request, FakeResponse::Status(status, body.to_string()));
        };
        let ended = |accepted_ms: u64, problem: &Value| json!({"work": "verify", "request": {"accepted_ms": accepted_ms}, "at": 9, "problem": problem});
        respond("GET /backup", 200, json!({}));
        respond("POST /operations", 501, Value::Null);
        respond("POST /backup", 202, json!({"accepted_ms": 5}));
        respond(
            "GET /backup",
            200,
            json!({"running": {"work": "verify", "since": 1}, "ended": ended(4, &"old".into())}),
        );
        respond("GET /backup", 200, json!({"ended": ended(5, &problem)}));
        let output = run(&cluster, "backup verify demo").await;
        assert!(output.exit == exit && (output.stdout.contains(said) || output.stderr.contains(said)), "{output:?}");
        assert_eq!(changes(&cluster)[1], r#"pg1: POST /backup {"do":"verify"}"#);
    }
}
