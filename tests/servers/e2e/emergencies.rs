//! In an emergency, `list`, `check`, `doctor` and `explain` say the same truth and its cause, and name the next step.

use std::fs;
use std::time::Duration;

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, signal, stderr, stdout};
use crate::support::wait::Wait;

const LONG: Duration = Duration::from_secs(90);

const COMMANDS: [&str; 4] = ["list", "check", "doctor", "explain"];

/// The lines that fit on a terminal with 80 columns and 24 rows.
fn first_screen(text: &str) -> String {
    let mut rows = 0;
    let fits = |line: &&str| {
        rows += line.chars().count().div_ceil(80).max(1);
        rows <= 24
    };
    text.lines().take_while(fits).collect::<Vec<_>>().join("\n")
}

/// Waits until each command says each of these texts, and a next step, on its first screen.
pub async fn wait_told(cluster: &Cluster, texts: &[&str]) {
    let mut wait = Wait::at_most(LONG);
    for command in COMMANDS {
        loop {
            let output = cluster.ctl(&[command]);
            let said = stdout(&output) + &stderr(&output);
            let words = first_screen(&said).split_whitespace().collect::<Vec<_>>().join(" ").to_lowercase();
            let is_told = texts.iter().all(|text| words.contains(&text.to_lowercase()))
                && ["-> ", "next: ", "pgherdctl "].iter().any(|it| words.contains(it));
            if is_told {
                break;
            }
            assert!(wait.pause().await, "`{command}` does not say {texts:?}: {said}\n{}", cluster.dump());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_tells_the_truth_and_the_cause() {
    let settings =
        json!({"ttl": 30, "loop_wait": 2, "retry_timeout": 5, "postgresql": {"parameters": {"wal_keep_size": "16MB"}}});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], settings);
    for i in 0..3 {
        cluster.start(i);
        cluster.wait_leader(LONG, |_| true).await;
    }
    cluster.wait_healthy(LONG).await;
    let leader = cluster.settled_leader(LONG).await;
    cluster.run_ctl(&["list"]);
    replicas_with_a_wrong_password(&cluster, leader).await;
    access_rules_without_replication(&cluster, leader).await;
    a_replica_whose_wal_is_removed(&cluster, leader).await;
    a_setting_that_prevents_the_start(&cluster, leader).await;
    a_stopped_agent(&mut cluster, leader).await;
    a_silent_store(&cluster).await;
    lost_hosts(&cluster, leader).await;
}

async fn replicas_with_a_wrong_password(cluster: &Cluster, leader: usize) {
    let set = async |password: &str| {
        cluster.sql(leader, &format!("ALTER ROLE replicator PASSWORD '{password}'")).await.unwrap();
    };
    set("changed").await;
    let said = stdout(&cluster.ctl(&["doctor"]));
    assert!(said.contains("the leader refuses new logins of replicator"), "the replicas still stream: {said}");
    cluster.sql(leader, "SELECT pg_terminate_backend(pid) FROM pg_stat_replication").await.unwrap();
    wait_told(cluster, &["cannot connect to its upstream", "password authentication failed"]).await;
    set("rep-pass").await;
    cluster.wait_healthy(LONG).await;
}

async fn access_rules_without_replication(cluster: &Cluster, leader: usize) {
    let file = cluster.path(&format!("data-{}/pg_hba.conf", cluster.members[leader].name));
    let rules = fs::read_to_string(&file).unwrap();
    let set = async |rules: &str| {
        fs::write(&file, rules).unwrap();
        cluster.sql(leader, "SELECT pg_reload_conf()").await.unwrap();
    };
    set(&rules.replace("host replication replicator", "host replication other")).await;
    cluster.sql(leader, "SELECT pg_terminate_backend(pid) FROM pg_stat_replication").await.unwrap();
    wait_told(cluster, &["cannot connect to its upstream", "no pg_hba.conf entry for replication"]).await;
    set(&rules).await;
    cluster.wait_healthy(LONG).await;
}

async fn a_replica_whose_wal_is_removed(cluster: &Cluster, leader: usize) {
    let replica = (leader + 1) % 3;
    let name = &cluster.members[replica].name;
    let receiver = cluster.sql(replica, "SELECT pid FROM pg_stat_wal_receiver").await.unwrap();
    let receiver: u32 = receiver[0][0].as_ref().unwrap().parse().unwrap();
    signal(receiver, "STOP");
    let end_sender =
        format!("SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_replication WHERE application_name = '{name}'");
    cluster.sql(leader, &end_sender).await.unwrap();
    let segments = "pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'";
    let needed = cluster.sql(leader, "SELECT pg_walfile_name(pg_current_wal_insert_lsn() + 16777216)").await.unwrap();
    let is_kept = format!("SELECT FROM {segments} AND name <= '{}'", needed[0][0].as_ref().unwrap());
    let is_removed = async || {
        let advance = format!("SELECT pg_replication_slot_advance('{name}', pg_current_wal_lsn())");
        for sql in ["SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal()", &advance, "CHECKPOINT"] {
            cluster.sql(leader, sql).await.unwrap();
        }
        cluster.sql(leader, &is_kept).await.unwrap().is_empty()
    };
    cluster.until("the removal of WAL", LONG, is_removed).await;
    signal(receiver, "CONT");
    wait_told(cluster, &[name, "has removed the WAL after segment", "pgherdctl reinit"]).await;
    cluster.run_ctl(&["reinit", "e2e", name, "--yes", "--wait"]);
    cluster.wait_healthy(LONG).await;
}

async fn a_stopped_agent(cluster: &mut Cluster, leader: usize) {
    let replica = (leader + 1) % 3;
    cluster.terminate_agent(replica, LONG);
    wait_told(cluster, &[&cluster.members[replica].name, "missing"]).await;
    cluster.start(replica);
    cluster.wait_healthy(LONG).await;
}

async fn a_setting_that_prevents_the_start(cluster: &Cluster, leader: usize) {
    let replica = (leader + 1) % 3;
    let servers = [0, 1, 2].map(|i| cluster.postmaster(i));
    let reason = "could not access file \"absent\"";
    // On a busy machine, the members may find the fault only after this command.
    cluster.ctl(&["edit-config", "e2e", "-p", "shared_preload_libraries=absent", "--yes"]);
    let is_found = async || stdout(&cluster.ctl(&["doctor", "-f", "tsv"])).contains("rejects shared_preload_libraries");
    cluster.until("the finding of doctor", LONG, is_found).await;
    let is_pending = async || cluster.run_ctl(&["list"]).contains("shared_preload_libraries");
    cluster.until("a pending restart", LONG, is_pending).await;
    let refused = cluster.ctl(&["restart", "e2e", "--pending", "--yes"]);
    let said = stdout(&refused) + &stderr(&refused);
    assert!(!refused.status.success() && said.contains(reason) && said.contains("--undo"), "{said}");
    assert_eq!([0, 1, 2].map(|i| cluster.postmaster(i)), servers, "no server was stopped");

    cluster.kill_postmaster(replica);
    wait_told(cluster, &["could not start", reason]).await;
    cluster.run_ctl(&["edit-config", "e2e", "--undo", "--yes"]);
    cluster.wait_healthy(LONG).await;
}

async fn a_silent_store(cluster: &Cluster) {
    cluster.freeze_store(true);
    wait_told(cluster, &["the DCS does not answer"]).await;
    assert_eq!(cluster.ctl(&["list", "--check"]).status.code(), Some(1));
    cluster.freeze_store(false);
    cluster.wait_healthy(LONG).await;
}

/// A replica and then the leader do not answer any more, but their leases have not ended yet.
async fn lost_hosts(cluster: &Cluster, leader: usize) {
    for lost in [(leader + 1) % 3, leader] {
        // The store or this member was suspended just now. The commands need the time of a whole lease.
        cluster.wait_dcs_read(&[lost], LONG).await;
        let mut processes = cluster.server_processes(lost);
        processes.extend(cluster.guard(lost).into_iter().chain([cluster.agent(lost)]));
        processes.iter().for_each(|pid| signal(*pid, "STOP"));
        wait_told(cluster, &[&cluster.members[lost].name, "does not answer"]).await;
        processes.iter().for_each(|pid| signal(*pid, "CONT"));
        cluster.wait_healthy(LONG).await;
    }
}

/// The cluster recovers by itself, so there is no next step. `explain` names the cause afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn the_cause_of_a_killed_leader_is_explained() {
    let settings = json!({
        "ttl": 30, "loop_wait": 2, "retry_timeout": 5, "primary_start_timeout": 0, "postgresql": {"use_pg_rewind": true},
    });
    let mut cluster = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], settings).await;
    let wait_explained = async |cluster: &Cluster, cause: String| {
        let is_explained = async || first_screen(&stdout(&cluster.ctl(&["explain"]))).contains(&cause);
        cluster.until(&cause, LONG, is_explained).await;
    };
    let leader = cluster.settled_leader(LONG).await;
    cluster.kill_postmaster(leader);
    wait_explained(&cluster, format!("PostgreSQL on {} failed", cluster.members[leader].name)).await;
    cluster.wait_healthy(LONG).await;

    let leader = cluster.settled_leader(LONG).await;
    cluster.kill_agent(leader);
    cluster.kill_postmaster(leader);
    wait_explained(&cluster, format!("the agent of {} ended or hung", cluster.members[leader].name)).await;
}
