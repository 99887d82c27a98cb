//! Members that leave with `pgherdctl leave`, are lost and forgotten, and return.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};
use crate::support::writer::{Writer, assert_nothing_lost};

const LONG: Duration = Duration::from_secs(90);

fn note(cluster: &Cluster, i: usize) -> PathBuf {
    cluster.path(&format!("data-n{i}/pgherd.left"))
}

/// Removes a member. At the end of the command, the cluster has no problem.
async fn leave(cluster: &mut Cluster, i: usize) -> String {
    let (scope, name) = (cluster.scope.clone(), cluster.members[i].name.clone());
    let (printed, _) = cluster.run_ctl_with_stderr(&["leave", &scope, &name, "--yes"]);
    cluster.run_ctl(&["list", &scope, "--check"]);
    cluster.wait_agent_ended(i, LONG).await;
    assert_eq!(cluster.postmaster(i), None, "{}", cluster.dump());
    printed
}

/// The replication slots on a member's server.
async fn slots(cluster: &Cluster, i: usize) -> Vec<String> {
    let rows = cluster.sql(i, "SELECT slot_name FROM pg_replication_slots ORDER BY 1").await.unwrap();
    rows.into_iter().filter_map(|row| row[0].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn members_leave_are_forgotten_and_return() {
    let dynamic = json!({
        "ttl": 15, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": true,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}
    });
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 3], dynamic).await;
    let scope = cluster.scope.clone();
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    let writer = Writer::start(&cluster).await;

    // A replica leaves. Neither the leader nor the other replica keeps its slot.
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let (replica, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let printed = leave(&mut cluster, replica).await;
    assert!(printed.contains(&format!("delete {}", note(&cluster, replica).display())), "{printed}");
    let slot = cluster.members[replica].name.clone();
    assert!(!slots(&cluster, leader).await.contains(&slot), "{}", cluster.dump());
    cluster.until("no slot on the replica", LONG, async || !slots(&cluster, other).await.contains(&slot)).await;

    // The next start, as at boot, changes nothing. Without the note, the member joins again.
    cluster.start(replica);
    cluster.wait_agent_ended(replica, LONG).await;
    assert!(cluster.log(replica).contains("To let it return, delete"), "{}", cluster.dump());
    cluster.run_ctl(&["list", &scope, "--check"]);
    std::fs::remove_file(note(&cluster, replica)).unwrap();
    cluster.start(replica);
    cluster.wait_healthy(LONG).await;

    // The leader leaves while a client writes.
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    leave(&mut cluster, leader).await;
    let next = cluster.wait_leader(LONG, |now| now != leader).await;
    writer.wait_acknowledged_after(Instant::now(), LONG).await;
    std::fs::remove_file(note(&cluster, leader)).unwrap();
    cluster.start(leader);
    cluster.wait_healthy(LONG).await;

    // A host is lost. The command waits until its lease has ended.
    let lost = (0..3).find(|i| *i != next && *i != leader).unwrap();
    let name = cluster.members[lost].name.clone();
    cluster.kill_agent(lost);
    cluster.kill_postmaster(lost);
    cluster.run_ctl(&["forget", &scope, &name, "--yes"]);
    cluster.run_ctl(&["list", &scope, "--check"]);
    assert!(!slots(&cluster, next).await.contains(&name), "{}", cluster.dump());

    // It returns all the same when its host does.
    cluster.start(lost);
    cluster.wait_healthy(LONG).await;
    assert_nothing_lost(&cluster, writer.finish().await).await;
}

/// The other program knows neither request. The command does what is possible, and its advice does the rest.
#[tokio::test(flavor = "multi_thread")]
async fn patroni_needs_a_hand() {
    let dynamic = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 5, "postgresql": {"use_pg_rewind": true}});
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd, AgentKind::Patroni], dynamic).await;
    let scope = cluster.scope.clone();
    let names = cluster.members.iter().map(|member| member.name.clone()).collect::<Vec<_>>();
    let partly = |cluster: &Cluster, name: &str, wanted: &str| {
        let output = cluster.ctl(&["leave", &scope, name, "--yes"]);
        let (out, err) = (stdout(&output), stderr(&output));
        assert!(output.status.code() == Some(9) && err.contains(wanted), "{out}\n{err}\n{}", cluster.dump());
    };
    // Patroni leads.
    cluster.switch_to(1, LONG).await;
    partly(&cluster, &names[0], "keeps its replication slot");
    cluster.run_ctl(&["edit-config", &scope, "-s", "member_slots_ttl=1", "--yes"]);
    cluster.run_ctl(&["wait", &scope, "--for", "healthy"]);
    cluster.run_ctl(&["edit-config", &scope, "--undo", "--yes"]);
    std::fs::remove_file(note(&cluster, 0)).unwrap();
    cluster.start(0);
    cluster.wait_healthy(LONG).await;

    // Patroni leaves.
    cluster.switch_to(0, LONG).await;
    partly(&cluster, &names[1], "which cannot leave on request");
    cluster.terminate_agent(1, LONG);
    let has_left = async || cluster.ctl(&["leave", &scope, &names[1], "--yes"]).status.success();
    cluster.until("the end of the lease", LONG, has_left).await;
    cluster.run_ctl(&["list", &scope, "--check"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_standby_of_strict_mode_leaves_only_by_force() {
    // Commits wait for as many standbys as there are, so a larger number stops none.
    let dynamic = json!({
        "ttl": 20, "loop_wait": 1, "retry_timeout": 5, "synchronous_mode": "quorum", "synchronous_node_count": 2
    });
    let cluster = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd; 2], dynamic).await;
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    cluster.run_ctl(&["edit-config", "e2e", "-s", "synchronous_mode_strict=true", "--yes"]);
    let leader = cluster.settled_leader(LONG).await;
    let standby = format!("n{}", 1 - leader);
    let said = |args: &[&str]| {
        let output = cluster.ctl(args);
        (output.status.code(), crate::support::harness::stdout(&output) + &crate::support::harness::stderr(&output))
    };
    for args in [&["leave", "e2e", &standby, "--yes"][..], &["roll", "e2e", "--reboot", "false", "--yes"]] {
        let (code, text) = said(args);
        assert!(code == Some(1) && text.contains("all commits would wait"), "{text}\n{}", cluster.dump());
    }
    cluster.sql(leader, "CREATE TABLE t (a int)").await.unwrap();

    cluster.run_ctl(&["leave", "e2e", &standby, "--force"]);
    let commits = async |limit| cluster.sql_within(limit, leader, "INSERT INTO t VALUES (1)").await.is_ok();
    assert!(!commits(Duration::from_secs(2)).await, "{}", cluster.dump());
    let (code, text) = said(&["check", "e2e"]);
    assert!(code == Some(2) && text.starts_with("CRITICAL - e2e: commits wait on"), "{text}");
    let (code, text) = said(&["list", "e2e", "--check"]);
    assert!(code == Some(1) && text.starts_with("Outage: commits wait on"), "{text}");

    let advice = text.lines().find_map(|line| line.split_once("without a standby: pgherdctl ")).expect(&text).1;
    cluster.run_ctl(&advice.split(' ').chain(["--yes"]).collect::<Vec<_>>());
    assert!(commits(LONG).await, "{}", cluster.dump());
    cluster.run_ctl(&["wait", "e2e", "--for", "healthy"]);
}
