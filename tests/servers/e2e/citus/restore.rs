//! All groups return to one point, or begin another cluster there.

use std::net::TcpListener;

use serde_json::{Value, json};

use super::clients::Clients;
use super::fixture::{DATABASE, Groups, LIMIT, real_citus};
use crate::support::harness::AgentKind::Pgherd;

const DATABASES: [&str; 2] = [DATABASE, "shop"];

/// A running cluster with a backup of each group. The first member of each is at the index of its number.
async fn backed_up(members: &[u32]) -> Groups {
    let mut groups = Groups::new(&Vec::from_iter(members.iter().map(|group| (*group, Pgherd))), &DATABASES);
    groups.cluster.make_dir("backups");
    let backup = json!({"engine": "pgbackrest", "repository": groups.cluster.path("backups")});
    (0..members.len()).for_each(|i| groups.cluster.reconfigure(i, |document| document["backup"] = backup.clone()));
    groups.start(0..members.len()).await;
    groups.expect("backup create --group all", 0, "Group 0:").await;
    groups
}

/// Leaves a trace in each group, outside of Citus.
async fn mark(groups: &Groups, text: &str) {
    for group in &groups.of {
        let statement = format!("COMMENT ON SCHEMA public IS '{text}'");
        groups.sql(groups.leader(*group).await.unwrap(), "postgres", &statement).await.unwrap();
    }
}

async fn assert_marks(groups: &Groups, text: &str) {
    for group in &groups.of {
        let query = "SELECT obj_description('public'::regnamespace)";
        let found = groups.sql(groups.leader(*group).await.unwrap(), "postgres", query).await.unwrap();
        groups.cluster.assert_rows(found, [text]);
    }
}

async fn assert_detached(groups: &Groups, i: usize) {
    for database in DATABASES {
        let real =
            groups.sql(i, database, "SELECT nodename FROM pg_dist_node WHERE nodename NOT LIKE '%.invalid'").await;
        groups.cluster.assert_safe(real.unwrap().is_empty(), "data of two times must not reach each other");
    }
}

async fn wait_reported(groups: &Groups, words: &str) {
    let is_reported = async || {
        let (code, text) = groups.ctl("list --check").await;
        code != 0 && Vec::from_iter(text.split_whitespace()).join(" ").contains(words)
    };
    groups.cluster.until(words, LIMIT, is_reported).await;
}

/// Pastes the advice in the output of a restore.
async fn undo(groups: &Groups, output: &str) {
    let advice = output.rsplit_once("to undo the restore: pgherdctl ").unwrap().1.lines().next().unwrap();
    groups.expect(&format!("{advice} --yes"), 0, "Done").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_all_groups_outlasts_the_crash_of_both_leaders() {
    let mut groups = backed_up(&[0, 1]).await;
    groups.wait_whole().await;
    mark(&groups, "early").await;
    groups.expect("restore-point early", 0, "in the groups 0, 1").await;
    groups.expect("restore-point early", 1, "already").await;
    groups.expect("restore e2e --to-end --dry-run", 0, "as it is now").await;
    let list = groups.expect("backup list", 0, "UTC: early").await;
    assert!(list.contains("about group 0") && !list.contains("pgherd-2"), "{list}");
    let login = |change: &str| format!("UPDATE pg_dist_authinfo SET authinfo = {change}");
    groups.sql(0, "shop", &login("authinfo || 'x'")).await.unwrap();
    groups.expect("restore e2e --to-name early --yes", 1, "database shop does not reach group 1").await;
    groups.sql(0, "shop", &login("left(authinfo, -1)")).await.unwrap();
    mark(&groups, "late").await;

    let order = json!({"do": "restore_groups", "to_name": "early", "id": "back", "hold": true});
    let accepted = groups.cluster.request("POST", 0, "/operations", &order).await;
    assert!(accepted.as_ref().is_none_or(|(status, _)| *status == 202), "{accepted:?}");
    groups.cluster.wait_log(0, "given up unless its client lets it continue", LIMIT).await;
    groups.cluster.signal_agent(1, "STOP");
    groups.cluster.request("POST", 0, "/operations/back", &json!({})).await;
    groups.cluster.wait_log(0, "the groups are detached", LIMIT).await;
    groups.kill(1);
    groups.cluster.wait_log(0, "group 0 is restored", LIMIT).await;
    wait_reported(&groups, "the coordinator is detached from the groups").await;
    assert_detached(&groups, 0).await;
    groups.kill(0);

    groups.cluster.start(1);
    groups.cluster.until("the worker leads with its old data", LIMIT, async || groups.leader(1).await.is_some()).await;
    assert_detached(&groups, 1).await;
    // As on the worker's host.
    let usual = std::fs::read_to_string(groups.cluster.path("ctl.yml")).unwrap();
    groups.cluster.write("ctl.yml", &usual.replace("group: 0", "group: 1"));
    groups.expect("op show back", 0, "the way back: pgherdctl restore").await;
    let is_told = async || groups.ctl("explain").await.1.contains("pgherdctl explain e2e --group 0");
    groups.cluster.until("the lost coordinator is named", LIMIT, is_told).await;
    groups.cluster.start(0);
    let output = groups.expect("op attach back", 0, "has not restored group 1").await;
    assert_marks(&groups, "early").await;
    groups.settle().await;
    if real_citus().is_some() {
        undo(&groups, &output).await;
        assert_marks(&groups, "late").await;
    }
}

/// The time of the last regular point.
fn last_minute(groups: &Groups) -> Option<i64> {
    let list: Value = serde_json::from_str(&groups.cluster.run_ctl(&["backup", "list", "-f", "json"])).unwrap();
    list["consistent_points"].as_array()?.iter().rfind(|it| it["name"].is_null())?["last_epoch_seconds"].as_i64()
}

async fn assert_sum(groups: &Groups) {
    let sum = groups.run("SELECT concat(sum(amount), ' ', bool_or(amount <> 0)) FROM accounts").await;
    groups.cluster.assert_rows(sum, ["0 t"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn the_sum_holds_after_a_restore_under_load_and_after_its_undoing() {
    let groups = backed_up(&[0, 1, 2, 1]).await;
    let clients = Clients::start(&groups).await;
    mark(&groups, "early").await;
    let marked = jiff::Timestamp::now().as_second();
    let has_point = async || last_minute(&groups).is_some_and(|it| it > marked + 3);
    groups.cluster.until("a minute has its point", 2 * LIMIT, has_point).await;
    let time = jiff::Timestamp::from_second(last_minute(&groups).unwrap() + 1).unwrap();
    mark(&groups, "late").await;
    // The rows at the point name a server that is a replica by now.
    groups.switch_over(1).await;
    groups.cluster.until("the time is past", LIMIT, async || jiff::Timestamp::now() > time).await;
    groups.expect("restore e2e --to-name pgherd-20200101T000000Z --yes", 1, "no backup was complete").await;

    let output = groups.expect(&format!("restore e2e --to {time} --yes"), 0, "before that time").await;
    assert_marks(&groups, "early").await;
    clients.take(&groups).await;
    drop(clients);
    groups.settle().await;
    assert_sum(&groups).await;
    groups.run("CREATE TABLE later (id int); SELECT create_distributed_table('later', 'id')").await;

    undo(&groups, &output).await;
    assert_marks(&groups, "late").await;
    assert_sum(&groups).await;
    groups.settle().await;
    groups.wait_whole().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn a_clone_opens_no_connection_to_the_original() {
    let mut original = backed_up(&[0, 1, 2]).await;
    let clients = Clients::start(&original).await;
    original.wait_whole().await;
    mark(&original, "early").await;
    original.expect("restore-point early", 0, "").await;
    mark(&original, "late").await;
    clients.finish(&original).await;
    // The last backup of group 2 is after the point, and no leader of it can say so.
    original.expect("backup create --group 2", 0, "").await;
    original.expect("group drain --group 2 --yes", 0, "earlier times can be cloned").await;
    original.cluster.wait_agent_ended(2, LIMIT).await;
    original.expect("restore e2e --to-name early --yes", 1, "had the groups 0, 1, 2, and now it has 0, 1").await;
    let settings = original.cluster.run_ctl(&["clone", "e2e", "copy", "--to-name", "early"]);
    (0..2).for_each(|i| original.cluster.terminate_agent(i, LIMIT));
    let doors = [0, 1, 2].map(|i| TcpListener::bind(("127.0.0.1", original.cluster.members[i].pg_port)).unwrap());
    doors.iter().for_each(|door| door.set_nonblocking(true).unwrap());

    let mut copy = Groups::new(&[(0, Pgherd), (1, Pgherd), (2, Pgherd)], &DATABASES);
    for (i, printed) in settings.split("---\n").skip(1).enumerate() {
        let fields = printed.lines().filter_map(|line| line.strip_prefix("    ")?.split_once(": "));
        let (repository, stanza) = (original.cluster.path("backups"), format!("copy-{i}"));
        copy.cluster.reconfigure(i, |document| {
            document["backup"] = json!({"engine": "pgbackrest", "repository": repository, "stanza": stanza});
            document["bootstrap"]["method"] = json!("backup");
            document["bootstrap"]["backup"] = Value::from_iter(fields);
        });
    }
    (0..2).for_each(|i| copy.cluster.start(i));
    wait_reported(&copy, "statements for shards fail: group 2 has no leader").await;
    for i in 0..2 {
        assert_detached(&copy, i).await;
        assert!(copy.sql(i, DATABASE, "SELECT count(*) FROM rows").await.is_err());
    }
    copy.start([2]).await;
    copy.wait_whole().await;
    assert_marks(&copy, "early").await;
    assert_sum(&copy).await;
    copy.run("INSERT INTO rows SELECT generate_series(-100, -1)").await;
    copy.cluster.assert_safe(doors.iter().all(|door| door.accept().is_err()), "a clone must not reach its original");
}
