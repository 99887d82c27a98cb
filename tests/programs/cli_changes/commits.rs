//! Commands that would let all commits wait: they send nothing without `--force`.

use pgherd::ctl::Personality;
use serde_json::json;

use crate::cli_changes::fake_cluster::{CliOutput, FakeCluster};
use crate::cli_changes::fake_member::FakeResponse;

async fn run(cluster: &FakeCluster, personality: Personality, args: &str) -> CliOutput {
    cluster.run(personality, &args.split(' ').collect::<Vec<_>>(), "y\n").await
}

/// pg1 leads in strict mode. Only pg2 can confirm its commits, and no member those of pg2.
async fn strict() -> FakeCluster {
    let cluster = FakeCluster::healthy().await;
    cluster.edit("config", "synchronous_mode", json!(true));
    cluster.edit("config", "synchronous_mode_strict", json!(true));
    cluster.edit("sync", "leader", json!("pg1"));
    cluster.edit("sync", "sync_standby", json!("pg2"));
    for name in ["pg1", "pg3"] {
        cluster.edit(&format!("members/{name}"), "tags", json!({"nosync": true}));
    }
    cluster
}

/// The requests that change something.
fn changes(cluster: &FakeCluster) -> Vec<String> {
    cluster.requests().into_iter().filter(|request| !request.contains(": GET ")).collect()
}

#[tokio::test]
async fn only_force_stops_commits() {
    for command in [
        "leave demo pg2",
        "leave demo pg1",
        "reinit demo pg2",
        "restart demo pg2",
        "restart demo",
        "restart demo pg2 --scheduled 2090-01-01T00:00Z",
        "switchover demo --candidate pg2",
        "switchover demo",
        "switchover demo --scheduled 2090-01-01T00:00Z",
        "failover demo --candidate pg2",
    ] {
        let cluster = strict().await;
        for option in ["--yes", "--dry-run"] {
            let output = run(&cluster, Personality::Pgherdctl, &format!("{command} {option}")).await;
            assert!(output.exit == 1 && output.stderr.contains("error: all commits would wait"), "{output:?}");
            assert!(output.stderr.contains("edit-config demo -s synchronous_mode_strict=false"), "{output:?}");
        }
        assert_eq!(changes(&cluster), [""; 0], "{command}");
        let output = run(&cluster, Personality::Pgherdctl, &format!("{command} --force --dry-run")).await;
        assert!(output.stderr.contains("warning: all commits would wait"), "{output:?}");
        assert!(!output.stderr.contains("error: all commits"), "{output:?}");
    }
}

#[tokio::test]
async fn a_promotion_says_that_commits_will_wait() {
    let cluster = strict().await;
    cluster.edit("config", "standby_cluster", json!({"host": "elsewhere"}));
    cluster.edit("members/pg1", "role", json!("standby_leader"));
    for (tags, waits) in [(json!({}), false), (json!({"nosync": true}), true)] {
        cluster.edit("members/pg2", "tags", tags);
        let output = run(&cluster, Personality::Pgherdctl, "promote-cluster demo --yes --dry-run").await;
        assert_eq!((output.exit, output.stderr.contains("warning: commits will wait")), (0, waits), "{output:?}");
    }
}

#[tokio::test]
async fn a_standby_that_no_commit_needs_is_restarted() {
    let cluster = strict().await;
    let output = run(&cluster, Personality::Pgherdctl, "restart demo pg3 --yes").await;
    assert!(output.exit == 0 && !output.stderr.contains("commits"), "{output:?}");
}

/// The key of a deposed leader says `primary` until its lease ends, so only the member's answer counts.
#[tokio::test]
async fn a_second_primary_is_critical() {
    let primary = json!({"state": "running", "role": "primary", "xlog": {"location": 1}});
    let standby = json!({"state": "running", "role": "replica", "xlog": {"replayed_location": 1}});
    for (status, is_second) in [(primary, true), (standby, false), (json!({"state": "stopped"}), false)] {
        let cluster = FakeCluster::healthy().await;
        cluster.edit("members/pg3", "role", json!("primary"));
        cluster.edit("members/pg3", "replication_state", json!(null));
        for command in ["check demo", "check demo --member pg3", "list demo", "doctor demo", "explain demo"] {
            // Each response is given once, and `doctor` asks twice.
            for _ in 0..2 {
                cluster.member("pg3").respond_to("GET /patroni", FakeResponse::Status(200, status.to_string()));
            }
            let output = run(&cluster, Personality::Pgherdctl, command).await;
            let is_named = format!("{output:?}").contains("pg3 is a primary, too");
            assert_eq!(is_named, is_second, "{command}, {status}: {output:?}");
            assert!(!is_second || !command.starts_with("check") || output.exit == 2, "{output:?}");
        }
    }
}

#[tokio::test]
async fn patronictl_checks_nothing() {
    let cluster = strict().await;
    let output = run(&cluster, Personality::Patronictl, "reinit demo pg2").await;
    assert!(output.exit == 0 && !format!("{output:?}").contains("commits"), "{output:?}");
    assert_eq!(cluster.requests().len(), 1, "{:?}", cluster.requests());
}

#[tokio::test]
async fn a_configuration_without_its_standbys_needs_force() {
    let cluster = FakeCluster::healthy().await;
    for name in ["pg2", "pg3"] {
        cluster.edit(&format!("members/{name}"), "tags", json!({"nosync": true}));
    }
    for change in ["-s synchronous_mode=true -s synchronous_mode_strict=true", "-p synchronous_standby_names=old"] {
        let before = cluster.key("config");
        let output = run(&cluster, Personality::Pgherdctl, &format!("edit-config demo {change} --yes")).await;
        assert!(output.exit == 1 && output.stderr.contains("all commits would wait"), "{output:?}");
        assert_eq!(cluster.key("config"), before);
        let output = run(&cluster, Personality::Pgherdctl, &format!("edit-config demo {change} --force")).await;
        assert!(output.exit == 0 && cluster.key("config") != before, "{output:?}");
        let output = run(&cluster, Personality::Pgherdctl, "edit-config demo --undo --yes").await;
        assert!(output.exit == 0 && !output.stderr.contains("commits"), "{output:?}");
    }
}

#[tokio::test]
async fn the_leader_knows_a_standby_that_streams_without_its_agent() {
    let cluster = strict().await;
    cluster.store.delete("/service/demo/members/pg2");
    let check = async || run(&cluster, Personality::Pgherdctl, "check demo --only leader").await;
    let output = check().await;
    assert!(output.exit == 2 && output.stdout.starts_with("CRITICAL - demo: commits wait on pg1"), "{output:?}");
    let output = run(&cluster, Personality::Pgherdctl, "wait demo --for leader").await;
    assert!(output.exit == 0 && output.stderr.contains("but commits wait on pg1"), "{output:?}");

    let senders = json!([{"application_name": "pg2", "state": "streaming", "sync_state": "sync"}]);
    let status = json!({"state": "running", "xlog": {"location": 1}, "replication": senders});
    cluster.member("pg1").respond_to("GET /patroni", FakeResponse::Status(200, status.to_string()));
    assert_eq!(check().await.exit, 0);
}
