//! Which cluster and which members a command works on, and what confirms a command that deletes data.

use pgherd::ctl::Personality;
use serde_json::json;

use crate::cli_changes::fake_cluster::{CliOutput, FakeCluster};
use crate::cli_changes::fake_member::FakeResponse;

async fn run_with(cluster: &FakeCluster, args: &str, input: &str) -> CliOutput {
    cluster.run(Personality::Pgherdctl, &args.split(' ').collect::<Vec<_>>(), input).await
}

async fn run(cluster: &FakeCluster, args: &str) -> CliOutput {
    run_with(cluster, args, "").await
}

#[tokio::test]
async fn the_cluster_can_be_omitted() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("members/pg2", "pending_restart", true.into());
    cluster.edit("members/pg3", "scheduled_restart", json!({"schedule": "2040-01-01T03:00:00+00:00"}));
    for (args, wanted) in [
        ("restart --pending", "Would ask pg2: POST /restart {\"restart_pending\":true}"),
        ("restart pg2", "Would ask pg2: POST /restart {}"),
        ("restart pg2 pg3", "Would ask pg2: POST /restart {}\nWould ask pg3: POST /restart {}"),
        ("reload pg3", "Would ask pg3: POST /reload"),
        ("reinit pg3", r#"Would ask pg3: POST /reinitialize {"force":false,"from_leader":false}"#),
        ("flush restart", "Would ask pg3: DELETE /restart"),
        ("flush pg3 restart", "Would ask pg3: DELETE /restart"),
        ("flush demo pg3 restart", "Would ask pg3: DELETE /restart"),
        ("remove", "Would remove everything about cluster demo from the DCS, but no data of PostgreSQL"),
    ] {
        let output = run(&cluster, &format!("{args} --dry-run")).await;
        assert_eq!((output.exit, output.stdout.trim_end()), (0, wanted), "{args}: {output:?}");
    }
    let output = run(&cluster, "restart pg2 --dry-run -f json").await;
    assert!(output.stdout.contains("\"cluster\": \"demo\""), "{output:?}");
    // The question names the cluster.
    let output = run_with(&cluster, "remove", "x\n").await;
    assert!(output.exit == 1 && output.stderr.contains("deletes the keys of cluster demo"), "{output:?}");
    assert!(cluster.key("leader").is_some());
}

#[tokio::test]
async fn a_word_that_is_neither_cluster_nor_member_is_refused_with_both_lists() {
    let cluster = FakeCluster::healthy().await;
    let output = run(&cluster, "restart pgg2 --yes").await;
    assert_eq!(output.exit, 3, "{output:?}");
    for words in ["nothing is known of cluster pgg2", "cluster demo has no member pgg2", "did you mean pg2?", "demo;"] {
        assert!(output.stderr.contains(words), "{words}: {output:?}");
    }
    // A cluster comes before a member with the same name.
    cluster.store.put("/service/pg2/initialize", "1");
    let output = run(&cluster, "restart pg2 --yes").await;
    assert!(output.exit == 3 && output.stderr.contains("pg2 cluster doesn't have any members"), "{output:?}");
    assert!(cluster.requests().iter().all(|line| line.contains(": GET ")), "{:?}", cluster.requests());
}

#[tokio::test]
async fn yes_deletes_only_a_named_cluster() {
    let cluster = FakeCluster::healthy().await;
    for args in ["remove --yes", "restore --to-end --yes"] {
        let output = run(&cluster, args).await;
        assert!(output.exit == 2 && output.stderr.contains("next: name the cluster, too"), "{output:?}");
    }
    let output = run(&cluster, "remove demo --yes").await;
    assert!(output.exit == 1 && output.stderr.contains("still has a leader: pg1"), "{output:?}");
    assert_eq!(run(&cluster, "remove demo --force").await.exit, 2);
    assert!(cluster.key("leader").is_some());
    assert_eq!(run(&cluster, "remove demo --yes --force").await.exit, 0);
    assert_eq!(cluster.key("leader"), None);
}

/// patronictl has no such option, so its scripts type the answers.
#[tokio::test]
async fn patronictl_removes_a_cluster_by_typed_answers() {
    let cluster = FakeCluster::healthy().await;
    let remove = |cluster: &'static str| ["remove", cluster];
    let answers = "demo\nYes I am aware\npg1\n";
    assert_eq!(cluster.run(Personality::Patronictl, &remove("demo"), answers).await.exit, 0);
    assert_eq!(cluster.key("leader"), None);
    let missing = cluster.run(Personality::Patronictl, &["restart"], "").await;
    assert!(missing.exit == 2 && missing.stderr.contains("Missing argument 'CLUSTER_NAME'"), "{missing:?}");
}

#[tokio::test]
async fn a_dry_run_is_not_done() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("config", "ttl", 30.into());
    for args in ["reload pg2", "pause", "remove", "edit-config -s ttl=40", "flush restart"] {
        let output = run(&cluster, &format!("{args} --dry-run -f json")).await;
        let document: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
        assert_eq!((output.exit, &document["result"], &document["exit"]), (0, &json!("dry_run"), &json!(0)), "{args}");
        let members = document["members"].as_array().unwrap();
        assert!(members.iter().all(|member| member["result"] == "dry_run"), "{document}");
    }
}

#[tokio::test]
async fn a_clone_that_has_begun_is_no_success_yet() {
    let cluster = FakeCluster::healthy().await;
    let output = run(&cluster, "reinit pg2 --yes").await;
    let begun = "pg2 begins to delete its data and clone it again; `pgherdctl list demo` shows how far it is\n";
    assert_eq!((output.exit, output.stdout.as_str()), (0, begun));
    let output = run(&cluster, "reinit pg1 --yes").await;
    assert!(output.exit == 3 && output.stderr.contains("next: pg1 leads: hand over"), "{output:?}");
}

#[tokio::test]
async fn list_does_not_call_a_silent_member_running() {
    let cluster = FakeCluster::healthy().await;
    assert!(run(&cluster, "list").await.stderr.is_empty());
    cluster.member("pg1").freeze();
    let output = run(&cluster, "list").await;
    let leader = output.stdout.lines().find(|line| line.starts_with("pg1")).unwrap();
    assert!(leader.contains("no answer") && !leader.contains("running"), "{output:?}");
    assert!(
        output.stdout.contains("pg1 does not answer (it holds the leader key).\n  -> start the agent of pg1"),
        "{output:?}"
    );
    assert_eq!(run(&cluster, "list --check").await.exit, 1);
    let checked = run(&cluster, "check").await;
    assert!(checked.exit == 2 && checked.stdout.contains("pg1 does not answer"), "{checked:?}");

    // The network of this computer may be the reason.
    ["pg2", "pg3"].iter().for_each(|name| cluster.member(name).freeze());
    let output = run(&cluster, "list").await;
    assert!(output.stdout.contains("running") && output.stderr.contains("answers this computer"), "{output:?}");
}

#[tokio::test]
async fn access_rules_that_lock_out_the_members_are_reported() {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("config", "ttl", 30.into());
    cluster.edit("members/pg1", "pgherd", "0.1.0".into());
    let login = FakeResponse::Status(200, json!({"login": "rep"}).to_string());
    cluster.member("pg1").respond_to("GET /login?user=replication", login);
    let rules = "postgresql.pg_hba=[\"local all all peer\", \"host all all all md5\"]";
    let args = ["edit-config", "-s", rules, "--yes"];
    let output = cluster.run(Personality::Pgherdctl, &args, "").await;
    assert!(
        output.exit == 1 && output.stderr.contains("refuses rep for replication from 127.0.0.1 (pg1)"),
        "{output:?}"
    );
    assert!(output.stderr.contains("`pgherdctl edit-config demo --undo`"), "{output:?}");
    assert!(!cluster.key("config").unwrap().contains("pg_hba"));
}

#[tokio::test]
async fn only_the_leader_of_a_standby_cluster_can_be_reinitialized() {
    let cluster = FakeCluster::healthy().await;
    let reinit = async |personality| cluster.run(personality, &["reinit", "demo", "pg1", "--force"], "").await;
    assert_ne!(reinit(Personality::Pgherdctl).await.exit, 0);
    cluster.edit("config", "standby_cluster", json!({"host": "primary"}));
    assert_ne!(reinit(Personality::Patronictl).await.exit, 0);
    assert_eq!(cluster.requests(), [""; 0]);
    assert_eq!(reinit(Personality::Pgherdctl).await.exit, 0);
    assert!(cluster.requests()[0].starts_with("pg1: POST /reinitialize"), "{:?}", cluster.requests());
}
