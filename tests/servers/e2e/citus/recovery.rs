//! Committed transactions whose parts in group 1 are still prepared.

use serde_json::json;

use super::fixture::{DATABASE, Groups, LIMIT};
use crate::support::harness::AgentKind::Pgherd;

/// The groups that have begun a transaction: the coordinator and a worker.
const ORIGINS: [u32; 2] = [0, 2];

/// The only member of group 1.
const WORKER: usize = 1;

/// Leaves the transactions as a crash of the worker between their two phases would.
async fn interrupt_commits(groups: &mut Groups) {
    groups.sql(WORKER, DATABASE, "CREATE TABLE parts (origin int)").await.unwrap();
    let mut sessions = Vec::new();
    for origin in ORIGINS {
        let session = groups.session(origin).await;
        let gid = format!("'citus_{origin}_1_999999_0'");
        // The lock of this recovery keeps the agent's recoveries out.
        session.batch_execute("BEGIN; SELECT recover_prepared_transactions()").await.unwrap();
        session.batch_execute(&format!("INSERT INTO pg_dist_transaction VALUES (1, {gid})")).await.unwrap();
        let part = format!("BEGIN; INSERT INTO parts VALUES ({origin}); PREPARE TRANSACTION {gid}");
        groups.sql(WORKER, DATABASE, &part).await.unwrap();
        sessions.push(session);
    }
    groups.kill(WORKER);
    for session in sessions {
        session.batch_execute("COMMIT").await.unwrap();
    }
}

async fn has_record(groups: &Groups, i: usize) -> bool {
    !groups.sql(i, DATABASE, "SELECT gid FROM pg_dist_transaction WHERE gid LIKE '%999999%'").await.unwrap().is_empty()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_recovery_forgets_a_commit_because_of_a_standby() {
    let mut groups = Groups::new(&[(0, Pgherd), (1, Pgherd), (2, Pgherd), (2, Pgherd)], &[DATABASE]);
    groups.start(0..4).await;
    interrupt_commits(&mut groups).await;
    groups.cluster.until("a free leader key", LIMIT, async || groups.cluster.key_in_etcd("1/leader").is_none()).await;
    groups.cluster.reconfigure(WORKER, |document| document["tags"] = json!({"nofailover": true}));
    groups.cluster.start(WORKER);
    let cluster = &groups.cluster;
    cluster.until("a standby", LIMIT, async || cluster.is_standby(WORKER).await == Some(true)).await;

    // The coordinator recovers for a pause, and each server when it begins to lead.
    let leaders = [0, groups.replica(2).await];
    groups.expect("switchover --group 2 --force", 0, "").await;
    assert!(has_record(&groups, 0).await, "the pause has deleted the record\n{}", cluster.dump());
    cluster.write("data-n0/postgresql.auto.conf", "citus.recover_2pc_interval = 100\n");
    groups.expect("restart e2e n0 --group 0 --force", 0, "").await;
    for i in leaders {
        cluster.wait_log(i, "group 1 may have had no primary", LIMIT).await;
        assert_eq!(groups.sql(i, DATABASE, "SHOW citus.recover_2pc_interval").await.unwrap(), ["-1"]);
        assert!(has_record(&groups, i).await, "{} has deleted its record\n{}", groups.name(i), cluster.dump());
    }

    groups.expect("pause --group 0 --wait", 0, "").await;
    cluster.reconfigure(WORKER, |document| document["tags"] = json!({}));
    cluster.signal_agent(WORKER, "HUP");
    for i in leaders {
        cluster.until("the record is deleted", LIMIT, async || !has_record(&groups, i).await).await;
    }
    cluster.assert_rows(groups.sql(WORKER, DATABASE, "SELECT origin FROM parts ORDER BY 1").await.unwrap(), ["0", "2"]);
}

/// In strict mode without a standby, a local commit is what a restart leaves of a waiting one.
#[tokio::test(flavor = "multi_thread")]
async fn no_recovery_relies_on_a_commit_that_a_failover_can_lose() {
    const GID: &str = "'citus_0_1_999999_0'";
    let mut groups = Groups::new(&[(0, Pgherd), (1, Pgherd)], &[DATABASE]);
    groups.start(0..2).await;
    let cluster = &groups.cluster;
    let set_strict = async |i: usize, is_on: bool| {
        cluster.request("PATCH", i, "/config", &json!({"synchronous_mode_strict": is_on})).await;
        let is_set =
            async || (groups.sql(i, DATABASE, "SHOW synchronous_standby_names").await.unwrap() != [""]) == is_on;
        cluster.until("the mode", LIMIT, is_set).await;
    };
    let is_prepared = async || !groups.sql(WORKER, DATABASE, "TABLE pg_prepared_xacts").await.unwrap().is_empty();
    let has_logged = |words: &str| cluster.count_in_log(0, words) > 0;
    let record = format!("SET synchronous_commit = local; INSERT INTO pg_dist_transaction VALUES (1, {GID})");

    set_strict(WORKER, true).await;
    groups.run(&record).await;
    groups.expect("restart e2e n0 --group 0 --force", 0, "").await;
    let is_over = async || has_logged("another group's standbys may lack") || !has_record(&groups, 0).await;
    cluster.until("a recovery", LIMIT, is_over).await;
    assert!(has_record(&groups, 0).await, "{}", cluster.dump());

    set_strict(0, true).await;
    cluster.wait_log(0, "this group's standbys may lack", LIMIT).await;
    set_strict(WORKER, false).await;
    groups.sql(WORKER, DATABASE, &format!("BEGIN; CREATE TABLE part (); PREPARE TRANSACTION {GID}")).await.unwrap();
    let is_over = async || has_logged("has failed, and is repeated: this group's standbys") || !is_prepared().await;
    cluster.until("a recovery of the overdue transaction", LIMIT, is_over).await;
    assert!(is_prepared().await, "{}", cluster.dump());

    set_strict(0, false).await;
    cluster.until("the record is deleted", LIMIT, async || !has_record(&groups, 0).await).await;
    groups.sql(WORKER, DATABASE, "TABLE part").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn a_drained_group_leaves_no_transaction_behind() {
    let mut groups = Groups::new(&[(0, Pgherd), (1, Pgherd), (2, Pgherd), (1, Pgherd)], &[DATABASE]);
    groups.start(0..4).await;
    // As after an interrupted drain: the group is removed, and then misses a switchover.
    groups.cluster.request("PATCH", 2, "/config", &json!({"citus_removed": true})).await;
    groups.run("SELECT citus_remove_node(nodename, nodeport) FROM pg_dist_node WHERE groupid = 2").await;
    let worker = groups.replica(1).await;
    groups.expect("switchover --group 1 --force", 0, "").await;
    groups.sql(worker, DATABASE, "CREATE TABLE parts (id int)").await.unwrap();
    for id in [1, 2] {
        let part = format!("BEGIN; INSERT INTO parts VALUES ({id}); PREPARE TRANSACTION 'citus_2_1_99999{id}_0'");
        groups.sql(worker, DATABASE, &part).await.unwrap();
    }
    // Only the first one is committed.
    groups.sql(2, DATABASE, "INSERT INTO pg_dist_transaction VALUES (1, 'citus_2_1_999991_0')").await.unwrap();
    groups.expect("group drain --group 2 --yes", 0, "group 2 is removed").await;
    let left = "SELECT id::text FROM parts UNION ALL SELECT gid FROM pg_prepared_xacts";
    groups.cluster.assert_rows(groups.sql(worker, DATABASE, left).await.unwrap(), ["1"]);
}
