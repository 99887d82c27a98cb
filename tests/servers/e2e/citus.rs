//! Citus clusters. These scenarios run with the stub, and in `make test-citus` with Citus, as do those of [`shards`].

#![allow(clippy::print_stdout, reason = "a transcript of the commands, and the times")]

use std::time::Duration;

use serde_json::json;

use crate::support::harness::AgentKind::{Patroni, Pgherd};

mod benchmark;
mod clients;
mod fixture;
mod lost_host;
mod mistakes;
mod passwords;
mod recovery;
mod restore;
mod shards;
mod termination;
mod versions;

use clients::{Clients, Work};
use fixture::{DATABASE, Groups, LIMIT, real_citus};

async fn assert_undisturbed(groups: &Groups, clients: &Clients, what: &str) {
    let seen = clients.take(groups).await;
    println!("{what}: writes waited {:.1?}, failures: {:?}", seen.write_gap, seen.failures);
    assert!(seen.plain_failures().is_empty(), "{what}: {:?}\n{}", seen.failures, groups.cluster.dump());
}

/// Leaves a transaction on a worker as a coordinator would that has died before its commit.
async fn assert_prepared_transactions_end(groups: &Groups) {
    let worker = groups.leader(1).await.unwrap();
    groups
        .sql(worker, DATABASE, "BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'citus_0_1_999999_0'")
        .await
        .unwrap();
    let left = "SELECT gid FROM pg_prepared_xacts WHERE gid = 'citus_0_1_999999_0'";
    let is_gone = async || groups.sql(worker, DATABASE, left).await.is_ok_and(|gids| gids.is_empty());
    groups.cluster.until("the transaction is rolled back", Duration::from_secs(40), is_gone).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_coordinator_follows_its_workers() {
    let mut groups = Groups::new(&[(0, Pgherd), (1, Pgherd), (1, Pgherd), (0, Pgherd)], &[DATABASE, "shop"]);
    groups.start(0..4).await;
    let clients = Clients::start(&groups).await;
    groups.run(include_str!("../../fixtures/citus/properties.sql")).await;
    groups.wait_whole().await;

    groups.expect("switchover --group 1 --yes", 0, "").await;
    assert_undisturbed(&groups, &clients, "a switchover").await;
    groups.settle().await;
    let leader = groups.leader(1).await.unwrap();
    groups.expect(&format!("restart e2e {} --group 1 --yes", groups.name(leader)), 0, "").await;
    assert_undisturbed(&groups, &clients, "a restart").await;
    groups.settle().await;

    groups.expect("pause --group all --wait", 0, "Group 0:").await;
    groups.expect("resume --group 1 --wait", 0, "").await;
    groups.expect("switchover --group 1 --yes", 1, "the coordinator is in maintenance mode").await;
    groups.kill(leader);
    let is_reported =
        async || groups.ctl("list").await.1.contains("in maintenance mode, the coordinator does not repair");
    groups.cluster.until("the wrong row is reported", LIMIT, is_reported).await;
    groups.follow_runbook("Check").await;
    groups.follow_runbook("The coordinator is in maintenance mode").await;
    groups.follow_runbook("Proof").await;
    groups.settle().await;
    assert_prepared_transactions_end(&groups).await;
    groups.start([leader]).await;
    groups.switch_over(0).await;
    clients.take(&groups).await;

    groups.pretend_untested_version().await;
    groups.switch_over(1).await;
    let seen = clients.take(&groups).await;
    assert!(seen.failures.iter().all(|(work, _)| *work != Work::Write), "{seen:?}\n{}", groups.cluster.dump());
    let (_, diagnosis) = groups.ctl("doctor").await;
    assert!(diagnosis.contains("Citus 99.1.0 is not tested") && diagnosis.contains("tcp_user_timeout"), "{diagnosis}");
    clients.finish(&groups).await;
}

/// Group 1 has one member, and all 16 shards.
async fn assert_refusals(groups: &Groups) {
    let refusals = [
        ("leave --group 1 e2e n1 --force", 1, "the last member of group 1, which has 16 shards"),
        ("restore e2e --group 1 --to-end --yes", 1, "only on all groups together"),
        ("restore-point a --group 0", 1, "only on all groups together"),
        ("recover e2e --table rows --to-end --yes", 1, "is not possible in a Citus cluster"),
        ("clone e2e copy --group 0 --to-end", 1, "only on all groups together"),
        ("upgrade e2e --to 99 --group 1 --yes", 1, "loses the metadata"),
        ("rotate restapi --group 1 --yes", 2, "for group 1 alone"),
        ("rotate authority --group 0 --yes", 2, "for group 0 alone"),
        ("backup create --group 9", 3, "nothing is known of group 9"),
        ("group drain --yes", 2, "name the group"),
        ("group drain --group 0 --yes", 1, "is the coordinator"),
        ("group drain --group 7 --yes", 1, "there is no group 7"),
        ("switchover --group all --yes", 2, "cannot work on all groups"),
    ];
    for (line, code, words) in refusals {
        groups.expect(line, code, words).await;
    }
    let restore = json!({"do": "restore", "to_end": true});
    let answer = groups.cluster.request("POST", 1, "/operations", &restore).await.unwrap();
    assert!(answer.0 == 409 && answer.1.contains("cannot be restored alone"), "{answer:?}");
}

/// Stops that member, and later kills it. It is left down.
async fn assert_loss_is_reported(groups: &mut Groups) {
    // The writes are paused, because a replica might take over.
    groups.cluster.terminate_agent(1, LIMIT);
    let (code, text) = groups.ctl("wait --group 0 --for healthy --timeout 1").await;
    assert!(code != 0 && text.contains("group 1"), "{code}: {text}");
    groups.start([1]).await;
    groups.wait_whole().await;

    groups.kill(1);
    let impact = "statements for 16 of 16 shards, DDL and writes to reference tables fail or wait";
    groups
        .cluster
        .until("the loss is reported", LIMIT, async || groups.ctl("list").await.1.contains("cannot use group 1"))
        .await;
    for line in [
        "list --check",
        "check",
        "doctor",
        "doctor --group 2",
        "explain",
        "explain --group 2",
        "explain --group 1",
        "forecast --group 1",
        "group list",
    ] {
        let (code, text) = groups.ctl(line).await;
        println!("$ pgherdctl {line}\n{text}");
        let must_fail = matches!(line, "list --check" | "check" | "doctor" | "doctor --group 2");
        let flat = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(flat.contains(impact) && (code != 0 || !must_fail), "{line}: {code}\n{text}");
    }
    groups.expect("group drain --group 1 --yes", 1, "no shard is moved").await;
}

/// Group 2 has a shard that the coordinator knows nothing of, as after its return from an older backup.
async fn assert_unknown_shards_are_kept(groups: &Groups) {
    let shards = "INSERT INTO pg_dist_partition VALUES ('rows', 1, 's'); INSERT INTO pg_dist_shard VALUES ('rows', 1);";
    let shards = if real_citus().is_some() { "" } else { shards };
    let (more, values) =
        if real_citus().is_some() { (", shardstate, shardlength, placementid", ", 1, 0, -1") } else { ("", "") };
    let place = format!(
        "INSERT INTO pg_dist_placement (shardid, groupid{more}) SELECT min(shardid), 2{values} FROM pg_dist_shard"
    );
    groups.sql(2, DATABASE, &format!("{shards} {place}")).await.unwrap();
    groups.expect("group drain --group 2 --yes", 1, "shards that the coordinator does not know").await;
    let is_reported = async || groups.ctl("list --check").await.1.contains("and the coordinator expects 0");
    groups.cluster.until("the shard is reported", LIMIT, is_reported).await;
    groups.sql(2, DATABASE, "DELETE FROM pg_dist_placement WHERE groupid = 2").await.unwrap();
    groups.wait_whole().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_added_lost_and_drained() {
    let mut groups = Groups::new(&[(0, Pgherd), (1, Pgherd), (2, Pgherd)], &[DATABASE]);
    groups.start(0..2).await;
    let clients = Clients::start(&groups).await;
    if real_citus().is_none() {
        let shards = "INSERT INTO pg_dist_partition VALUES ('rows', 1, 's'); INSERT INTO pg_dist_shard SELECT 'rows', \
                      generate_series(1, 16); INSERT INTO pg_dist_placement SELECT generate_series(1, 16), 1";
        groups.run(shards).await;
        let is_reported = async || groups.ctl("list --check").await.1.contains("group 1 has none of its shards");
        groups.cluster.until("the empty worker is reported", LIMIT, is_reported).await;
        groups.sql(1, DATABASE, shards).await.unwrap();
    }
    let knows_shards = async || groups.ctl("forecast --group 1").await.1.contains("16 of 16 shards");
    groups.cluster.until("the shards are published", LIMIT, knows_shards).await;
    groups.wait_whole().await;
    groups.expect("group drain --group 1 --yes", 1, "the last worker").await;
    groups.start([2]).await;
    groups.wait_whole().await;
    groups.expect("group list", 0, "group 2 has no shards. -> pgherdctl group rebalance e2e").await;
    assert_refusals(&groups).await;
    assert_unknown_shards_are_kept(&groups).await;
    assert_loss_is_reported(&mut groups).await;
    groups.start([1]).await;
    clients.take(&groups).await;
    groups.wait_whole().await;

    groups.run("CREATE DATABASE extra").await;
    let by_hand = "CREATE EXTENSION citus; INSERT INTO pg_dist_node (groupid, nodename, nodeport, noderole, nodecluster, \
                   hasmetadata, isactive, metadatasynced, shouldhaveshards) \
                   VALUES (2, '127.0.0.1', 1, 'primary', 'default', false, false, false, true)";
    groups.sql(0, "extra", by_hand).await.unwrap();
    groups.expect("group drain --group 2 --yes", 1, "database extra uses Citus, too").await;
    groups.sql(0, "extra", "DELETE FROM pg_dist_node").await.unwrap();
    groups.expect("doctor --group 1", 1, "pgherdctl edit-config e2e --group 1 -s failsafe_mode=true").await;
    groups.expect("group drain --group 2 --yes", 0, "group 2 is removed, and its members have left").await;
    groups.cluster.wait_agent_ended(2, LIMIT).await;
    groups.cluster.kill_agent(2);
    let (code, text) = groups.ctl("forget --group 2 e2e n2 --yes").await;
    assert!(matches!(code, 0 | 3), "a drained group still expects its member: {text}");
    groups.expect("edit-config --group all -p max_connections=90 --yes", 0, "Group 1:").await;
    groups.expect("roll --yes", 0, "Group 0:").await;
    groups.settle().await;
    groups.wait_whole().await;
    assert_eq!(groups.group_list()["groups"][2]["state"], "removed");
    assert_eq!(groups.run("SHOW max_prepared_transactions").await, ["180"]);
    clients.finish(&groups).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_and_pgherd_leave_the_same_rows_in_either_role() {
    let mut groups = Groups::new(&[(0, Patroni), (1, Patroni), (1, Pgherd), (0, Pgherd)], &[DATABASE]);
    groups.start(0..2).await;
    groups.start(2..4).await;
    let clients = Clients::start(&groups).await;
    for coordinator in ["Patroni", "pgherd"] {
        for stopping in ["Patroni", "pgherd"] {
            groups.switch_over(1).await;
            let seen = clients.take(&groups).await;
            println!(
                "{stopping} stops, {coordinator} coordinates: writes waited {:.1?}, {} failures",
                seen.write_gap,
                seen.failures.len()
            );
            let may_fail = |work: Work| work == Work::Transfer || (work == Work::Read && coordinator == "Patroni");
            assert!(
                seen.failures.iter().all(|(work, _)| may_fail(*work)),
                "{:?}\n{}",
                seen.failures,
                groups.cluster.dump()
            );
        }
        groups.switch_over(0).await;
        clients.take(&groups).await;
    }
    clients.finish(&groups).await;
}
