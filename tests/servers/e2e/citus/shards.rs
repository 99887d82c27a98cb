//! What only Citus itself can show: `make test-citus`.

use std::time::{Duration, Instant};

use serde_json::json;

use super::assert_undisturbed;
use super::clients::Clients;
use super::fixture::{DATABASE, Groups, LIMIT, real_citus, rounds};
use crate::support::harness::AgentKind::{self, Patroni, Pgherd};
use crate::support::harness::signal;

/// Groups with these numbers, one member each time that a number is given.
fn configured(kind: AgentKind, members: &[u32]) -> Groups {
    assert!(real_citus().is_some(), "PGHERD_TEST_CITUS must name the programs of a PostgreSQL with Citus");
    Groups::new(&Vec::from_iter(members.iter().map(|group| (*group, kind))), &[DATABASE])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn no_statement_fails_in_switchovers_of_a_worker() {
    let mut groups = configured(Pgherd, &[0, 1, 1, 2]);
    groups.start(0..4).await;
    let clients = Clients::start(&groups).await;
    for round in 0..rounds(20) {
        groups.switch_over(1).await;
        assert_undisturbed(&groups, &clients, &format!("switchover {round}")).await;
    }
    clients.finish(&groups).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn the_sizes_of_shards_are_read_without_a_function_of_a_user() {
    let mut groups = configured(Pgherd, &[0, 1]);
    groups.start(0..2).await;
    groups.run("CREATE SCHEMA \"A b\"").await;
    // With several connections, Citus deadlocks when it creates shards with long names.
    groups.run(&format!("ALTER DATABASE {DATABASE} SET citus.multi_shard_modify_mode = sequential")).await;
    for table in ["t", "\"A b\".\"c.d\"", &"x".repeat(60)] {
        groups.run(&format!("CREATE TABLE {table} (id int); SELECT create_distributed_table('{table}', 'id')")).await;
        groups.run(&format!("INSERT INTO {table} VALUES (1)")).await;
    }
    let trap = "SET citus.enable_ddl_propagation = off; \
                CREATE FUNCTION public.pg_total_relation_size(text) RETURNS int8 LANGUAGE sql AS 'SELECT 1'";
    groups.sql(1, DATABASE, trap).await.unwrap();
    let listed = groups.group_list().to_string();
    assert!(listed.contains(&format!("bytes\":{}", 3 * 8192)), "{listed}");
}

/// Sessions that wait for the frozen server hold the locks of its shards, so `citus_update_node` would wait, too.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn new_statements_succeed_while_old_ones_wait_for_a_frozen_worker() {
    let mut groups = configured(Pgherd, &[0, 1, 1, 2]);
    groups.start(0..4).await;
    let clients = Clients::start(&groups).await;
    for round in 0..rounds(3) {
        let frozen = groups.leader(1).await.unwrap();
        let cluster = &groups.cluster;
        let processes =
            [cluster.server_processes(frozen), vec![cluster.agent(frozen)], Vec::from_iter(cluster.guard(frozen))]
                .concat();
        processes.iter().for_each(|pid| signal(*pid, "STOP"));
        let other = if frozen == 1 { 2 } else { 1 };
        cluster.until("the replica is promoted", LIMIT, async || cluster.is_standby(other).await == Some(false)).await;
        let promoted = Instant::now();
        let ids = format!("generate_series({}, {})", -100 * (round + 1), -100 * round - 1);
        let insert = format!(
            "SET citus.node_connection_timeout = 300; SELECT count(*) FROM rows; INSERT INTO rows SELECT {ids}"
        );
        cluster
            .until("new statements succeed", Duration::from_secs(15), async || {
                groups.sql(0, DATABASE, &insert).await.is_ok()
            })
            .await;
        println!("loss {round}: statements succeed {:.1?} after the promotion", promoted.elapsed());
        processes.iter().for_each(|pid| signal(*pid, "KILL"));
        groups.kill(frozen);
        groups.start([frozen]).await;
        clients.take(&groups).await;
    }
    clients.finish(&groups).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn shards_move_without_an_error() {
    let mut groups = configured(Pgherd, &[0, 1, 0, 2]);
    groups.start(0..3).await;
    let clients = Clients::start(&groups).await;
    groups
        .run("CREATE TABLE log (id bigint); SELECT create_distributed_table('log', 'id', colocate_with := 'rows')")
        .await;
    groups.start([3]).await;
    groups.wait_whole().await;
    groups.expect("group rebalance --yes", 1, "replica identity: public.log").await;
    groups.run("ALTER TABLE log REPLICA IDENTITY FULL").await;
    groups.expect("group rebalance --dry-run", 0, "app: 12 shards").await;
    groups.expect("group rebalance --yes", 0, "the shards are balanced; shards moved: 12").await;
    assert_undisturbed(&groups, &clients, "rebalance").await;
    assert_eq!(groups.group_list()["groups"][2]["shards"], 12);
    groups.expect("group rebalance --yes", 0, "none has to move").await;

    groups.expect("group drain --group 2 --yes --no-wait", 0, "Started").await;
    groups.cluster.until("the job runs", LIMIT, async || groups.ctl("group list").await.1.contains("has moved")).await;
    groups.expect("group drain --group 2 --cancel", 0, "Cancelled: group 2 still has shards").await;
    assert_eq!(groups.group_list()["groups"][2]["state"], "active");

    groups.expect("group drain --group 2 --yes --no-wait", 0, "Started").await;
    groups.cluster.until("the job runs", LIMIT, async || groups.ctl("group list").await.1.contains("has moved")).await;
    assert_undisturbed(&groups, &clients, "drain").await;
    groups.expect("switchover --group 0 --yes", 0, "").await;
    groups.expect("group drain --group 2 --yes", 0, "group 2 is removed, and its members have left").await;
    groups.cluster.wait_agent_ended(3, LIMIT).await;
    groups.cluster.kill_agent(3);
    groups.settle().await;
    groups.switch_over(0).await;
    groups.wait_whole().await;
    clients.finish(&groups).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn a_move_begins_again_after_a_failover_of_its_source() {
    let mut groups = configured(Pgherd, &[0, 1, 1, 2]);
    groups.start(0..3).await;
    groups.run("CREATE TABLE t (id int PRIMARY KEY)").await;
    groups.run("SELECT create_distributed_table('t', 'id', shard_count := 2)").await;
    groups.run("INSERT INTO t SELECT generate_series(1, 1000)").await;
    groups.start([3]).await;
    groups.wait_whole().await;
    // Without the target's launcher, the move waits for its subscription.
    let launcher = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'logical replication launcher'";
    let launcher = groups.sql(3, DATABASE, launcher).await.unwrap()[0].parse().unwrap();
    signal(launcher, "STOP");
    let started = groups.expect("group rebalance --yes --no-wait", 0, "Started").await;
    let is_subscribed =
        async || groups.sql(3, DATABASE, "SELECT subenabled FROM pg_subscription").await == Ok(vec!["t".into()]);
    groups.cluster.until("the subscription is enabled", LIMIT, is_subscribed).await;
    let source = groups.leader(1).await.unwrap();
    groups.kill(source);
    groups.cluster.until("the failover", LIMIT, async || groups.leader(1).await.is_some()).await;
    signal(launcher, "CONT");
    groups.cluster.start(source);
    let has_moved = async || groups.group_list()["groups"][2]["shards"] == 1;
    groups.cluster.until("the shard has moved", 2 * LIMIT, has_moved).await;
    let attach = started.split_once("pgherdctl ").unwrap().1.lines().next().unwrap();
    groups.expect(attach, 0, "the shards are balanced").await;
    assert!(groups.cluster.log(0).contains("the move begins again"));
    groups.wait_whole().await;
    assert_eq!(groups.run("SELECT count(*) FROM t").await, ["1000"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn a_cluster_moves_from_patroni_and_back_under_load() {
    let mut groups = configured(Patroni, &[0, 0, 1, 1]);
    groups.start(0..4).await;
    let clients = Clients::start(&groups).await;
    for kind in [Pgherd, Patroni] {
        for group in [1, 0] {
            for is_first in [true, false] {
                let replica = groups.replica(group).await;
                groups.cluster.terminate_agent(replica, LIMIT);
                groups.cluster.set_kind(replica, kind);
                groups.start([replica]).await;
                if is_first {
                    groups.switch_over(group).await;
                }
                clients.take(&groups).await;
            }
        }
        let (_, list) = groups.ctl("list -f json").await;
        assert!(!list.contains("max_prepared_transactions"), "no restart is pending with {kind:?}: {list}");
    }
    clients.finish(&groups).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn a_lost_group_returns_from_its_backup() {
    let mut groups = configured(Pgherd, &[0, 1, 2]);
    groups.cluster.make_dir("backups");
    let backup = json!({"engine": "pgbackrest", "repository": groups.cluster.path("backups")});
    (0..3).for_each(|i| groups.cluster.reconfigure(i, |document| document["backup"] = backup.clone()));
    groups.start(0..3).await;
    groups.run("CREATE TABLE rows (id bigint PRIMARY KEY); SELECT create_distributed_table('rows', 'id')").await;
    groups.expect("backup create --group all", 0, "Group 0:").await;
    groups.run("INSERT INTO rows SELECT generate_series(1, 1000)").await;
    groups.expect("backup drill --group 0", 0, "").await;
    groups.sql(1, DATABASE, "SELECT pg_switch_wal()").await.unwrap();
    groups.cluster.wait_archived(1, LIMIT).await;
    groups.kill(1);
    std::fs::remove_dir_all(groups.cluster.path("data-n1")).unwrap();
    let has_no_key = async || groups.cluster.key_in_etcd("1/members/n1").is_none();
    groups.cluster.until("the member's key has ended", LIMIT, has_no_key).await;
    groups.follow_runbook("Check").await;
    groups.follow_runbook("All its members are gone").await;

    // The backup of another group, or of another cluster, is a copy.
    let (method, source) = (json!("backup"), json!({"stanza": "e2e-2"}));
    groups.cluster.reconfigure(1, |it| (it["bootstrap"]["method"], it["bootstrap"]["backup"]) = (method, source));
    groups.cluster.start(1);
    groups.cluster.wait_log(1, "only at a common restore point", LIMIT).await;
    groups.cluster.wait_agent_ended(1, LIMIT).await;
    groups.cluster.reconfigure(1, |it| _ = it["bootstrap"].as_object_mut().unwrap().remove("backup"));
    groups.start([1]).await;
    groups.follow_runbook("Proof").await;
    assert_eq!(groups.run("SELECT count(*) FROM rows").await, ["1000"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn a_lost_group_without_shards_is_removed() {
    let mut groups = configured(Pgherd, &[0, 1, 2]);
    groups.start(0..3).await;
    groups.run("CREATE TABLE codes (id int PRIMARY KEY); SELECT create_reference_table('codes')").await;
    groups.kill(1);
    let has_no_key = async || groups.cluster.key_in_etcd("1/members/n1").is_none();
    groups.cluster.until("the member's key has ended", LIMIT, has_no_key).await;
    groups.sql(2, DATABASE, "BEGIN; PREPARE TRANSACTION 'citus_1_1_999991_0'").await.unwrap();
    groups.expect("group drain --group 1 --yes", 9, "prepared transactions in other groups: 1").await;
    groups.sql(2, DATABASE, "ROLLBACK PREPARED 'citus_1_1_999991_0'").await.unwrap();
    groups.expect("group drain --group 1 --yes", 0, "group 1 is removed").await;
    groups.wait_whole().await;
    groups.run("INSERT INTO codes VALUES (1)").await;
    let runbook = crate::support::pages::section("runbooks/group-lost", "All its members are gone").text;
    let comparison = runbook.split("```sql").nth(1).unwrap().split("```").next().unwrap();
    let hashes = groups.run(&comparison.replace("nodename, nodeport, ", "")).await;
    assert!(hashes.len() == 2 && hashes[0] == hashes[1] && hashes[0].len() == 32, "{hashes:?}");
}
