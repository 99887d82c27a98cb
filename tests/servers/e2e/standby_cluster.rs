//! A standby cluster: replication from the primary cluster, the takeover, and the way back, with the rows counted
//! throughout.

use std::cell::Cell;
use std::time::Duration;

use pgherd::config::{Credentials, Secret};
use pgherd::postgres::client::connection;
use pgherd::postgres::client::pgpass::ConnParams;
use pgherd::postgres::client::replication::{ConnectionTarget, Replication};
use serde_json::{Value, json};

use crate::e2e::slots::wait_true;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, as_user, pg_bin, stderr, stdout};
use crate::support::wait::Wait;

const LONG: Duration = Duration::from_secs(60);

fn settings(more: Value) -> Value {
    let mut settings = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 6,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}
    });
    for (name, value) in more.as_object().unwrap() {
        settings[name] = value.clone();
    }
    settings
}

/// Waits until a condition is true. The panic message names it and contains the logs of all clusters.
async fn until<F: Future<Output = bool>>(clusters: &[&Cluster], what: &str, mut holds: impl FnMut() -> F) {
    let mut wait = Wait::at_most(LONG);
    while !holds().await {
        let dumps = || Vec::from_iter(clusters.iter().map(|cluster| cluster.dump()));
        assert!(wait.pause().await, "{what}: not within {LONG:?}\n{}", dumps().join("\n######## the other cluster\n"));
    }
}

/// The standby leader, if its health check and its status agree.
async fn standby_leader(cluster: &Cluster) -> Option<usize> {
    for i in 0..cluster.members.len() {
        let is_standby_leader = cluster.get(i, "/standby-leader").await.is_some_and(|(code, _)| code == 200);
        if is_standby_leader
            && cluster.status(i).await.is_some_and(|s| s["role"] == "standby_leader" && s["state"] == "running")
        {
            return Some(i);
        }
    }
    None
}

async fn wait_standby_leader(clusters: &[&Cluster]) -> usize {
    let found = Cell::new(None);
    let is_found = || async {
        found.set(standby_leader(clusters[0]).await);
        found.get().is_some()
    };
    until(clusters, "a standby leader", is_found).await;
    found.get().unwrap()
}

/// The number of rows on a member. `None`: the query failed.
async fn rows(cluster: &Cluster, i: usize) -> Option<u64> {
    let answer = cluster.sql(i, "SELECT count(*) FROM t").await.ok()?;
    answer[0][0].as_deref()?.parse().ok()
}

async fn insert(cluster: &Cluster, i: usize, count: u64) {
    cluster.sql(i, &format!("INSERT INTO t SELECT FROM generate_series(1, {count})")).await.unwrap();
}

/// Waits until every member of every cluster has this number of rows.
async fn wait_rows(clusters: &[&Cluster], count: u64) {
    for cluster in clusters {
        for i in 0..cluster.members.len() {
            let what = format!("{count} rows on {} of {}", cluster.members[i].name, cluster.scope);
            until(clusters, &what, || async { rows(cluster, i).await == Some(count) }).await;
        }
    }
}

/// The names of the slots on a member.
async fn slots(cluster: &Cluster, i: usize) -> Vec<String> {
    let rows = cluster.sql(i, "SELECT slot_name FROM pg_replication_slots ORDER BY 1").await.unwrap_or_default();
    rows.into_iter().filter_map(|mut row| row.remove(0)).collect()
}

/// The port of the server that a standby streams from.
async fn sender_port(cluster: &Cluster, i: usize) -> Option<u16> {
    let answer =
        cluster.sql(i, "SELECT sender_port FROM pg_stat_wal_receiver WHERE status = 'streaming'").await.ok()?;
    answer.first()?[0].as_deref()?.parse().ok()
}

/// Waits until a member of the first cluster streams from the server with this port.
async fn wait_stream(clusters: &[&Cluster], i: usize, port: u16) {
    let what = format!("{} streams from port {port}", clusters[0].members[i].name);
    until(clusters, &what, || async { sender_port(clusters[0], i).await == Some(port) }).await;
}

/// Moves the primary role from one cluster to the other without losing a row: `from` is demoted before `to` is
/// promoted. Returns the new leader and the new standby leader.
async fn move_primary_cluster(from: &Cluster, to: &Cluster, slot: &str) -> (usize, usize) {
    let leader = wait_standby_leader(&[to, from]).await;
    let port = to.members[leader].pg_port.to_string();
    let remote = ["--host", "127.0.0.1", "--port", &port, "--primary-slot-name", slot, "--force"];
    let out = from.run_ctl(&[&["demote-cluster"], &remote[..]].concat());
    assert!(out.contains("cluster is successfully demoted"), "{out}");
    let out = to.run_ctl(&["promote-cluster", "--force"]);
    assert!(out.contains("cluster is successfully promoted"), "{out}");
    (to.wait_leader(LONG, |_| true).await, wait_standby_leader(&[from, to]).await)
}

async fn health_checks_match_the_roles(there: &Cluster, leader: usize, replica: usize) {
    let codes = [("/primary", 503, 503), ("/leader", 200, 503), ("/replica", 503, 200), ("/standby_leader", 200, 503)];
    for (path, of_leader, of_replica) in codes {
        for (i, expected) in [(leader, of_leader), (replica, of_replica)] {
            let what = format!("{path} of {} returns {expected}", there.members[i].name);
            let has_code = || async { there.get(i, path).await.is_some_and(|(code, _)| code == expected) };
            until(&[there], &what, has_code).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_cluster_follows_takes_over_and_is_demoted_again() {
    let here = settings(json!({"slots": {"there": {"type": "physical"}}}));
    let here = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 2], here).await;
    let leader = here.wait_leader(LONG, |_| true).await;
    here.sql(leader, "CREATE TABLE t ()").await.unwrap();
    insert(&here, leader, 10).await;

    let port = here.members[leader].pg_port;
    let there = settings(json!({
        "slots": {
            "here": {"type": "physical"},
            "for_standby": {"type": "physical", "cluster_type": "standby"},
            "for_primary": {"type": "physical", "cluster_type": "primary"},
        },
        "standby_cluster": {"host": "127.0.0.1", "port": port, "primary_slot_name": "there"},
    }));
    let mut there = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], there);
    (0..2).for_each(|i| there.start(i));
    let first = wait_standby_leader(&[&there, &here]).await;
    wait_stream(&[&there, &here], first, port).await;
    wait_true(&here, leader, "SELECT active FROM pg_replication_slots WHERE slot_name = 'there'").await;
    wait_rows(&[&there, &here], 10).await;
    // The other members stream from the standby leader. `list` and the health checks show the roles.
    let (second, its_port) = (1 - first, there.members[first].pg_port);
    wait_stream(&[&there, &here], second, its_port).await;
    health_checks_match_the_roles(&there, first, second).await;
    assert!(stdout(&there.as_patronictl(&["list"])).contains("| Standby Leader |"));
    let refused = there.sql(first, "INSERT INTO t SELECT").await;
    there.assert_safe(refused.is_err(), "a standby cluster has taken a row");

    // Another member becomes the standby leader, without a promotion.
    let body = json!({"leader": there.members[first].name, "candidate": there.members[second].name});
    let answer = there.request("POST", first, "/switchover", &body).await;
    until(&[&there, &here], &format!("the other standby leader after {answer:?}"), || async {
        standby_leader(&there).await == Some(second) && sender_port(&there, second).await == Some(port)
    })
    .await;
    insert(&here, leader, 10).await;
    wait_rows(&[&there, &here], 20).await;

    // The standby leader is killed, and the first one leads again.
    there.kill_agent(second);
    there.kill_postmaster(second);
    there.expire_leader_key();
    until(&[&there, &here], "the standby leader after a failover", || async {
        standby_leader(&there).await == Some(first) && sender_port(&there, first).await == Some(port)
    })
    .await;
    there.start(second);
    wait_stream(&[&there, &here], second, its_port).await;
    let of_standby = ["for_standby", "here", &there.members[second].name];
    until(&[&there, &here], "the slots of a standby leader", || async { slots(&there, first).await == of_standby })
        .await;

    // The primary role moves to the other cluster and back.
    let (new_leader, _) = move_primary_cluster(&here, &there, "here").await;
    let all = ["for_primary", "for_standby", "here", &there.members[1 - new_leader].name].map(str::to_owned);
    until(&[&there, &here], "the slots of a primary", || async { slots(&there, new_leader).await == all }).await;
    there.assert_rows(rows(&there, new_leader).await, Some(20));
    insert(&there, new_leader, 10).await;
    wait_rows(&[&here, &there], 30).await;
    let (back, follower) = move_primary_cluster(&there, &here, "there").await;
    here.assert_rows(rows(&here, back).await, Some(30));
    insert(&here, back, 10).await;
    wait_rows(&[&there, &here], 40).await;

    // The other cluster is promoted while this one still runs. Rows that were written here since are discarded by a
    // rewind.
    there.run_ctl(&["promote-cluster", "--force"]);
    let alone = there.wait_leader(LONG, |_| true).await;
    assert_eq!(alone, follower);
    insert(&here, back, 7).await;
    insert(&there, alone, 1).await;
    let port = there.members[alone].pg_port.to_string();
    here.run_ctl(&["demote-cluster", "--host", "127.0.0.1", "--port", &port, "--primary-slot-name", "here", "--force"]);
    wait_rows(&[&here, &there], 41).await;
    assert!((0..2).any(|i| here.count_in_log(i, "running pg_rewind from") > 0), "{}", here.dump());
    here.assert_journals_replay().await;
    there.assert_journals_replay().await;
}

/// Without a connection between the clusters: the standby cluster has only a base backup and the WAL archive.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_cluster_follows_the_wal_archive_until_it_takes_over() {
    let mut here = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings(json!({})));
    let archive = here.path("archive");
    here.make_dir("archive");
    let archive_command = format!("cp %p {}/%f", archive.display());
    here.reconfigure(0, |document| {
        document["postgresql"]["parameters"]["archive_mode"] = "on".into();
        document["postgresql"]["parameters"]["archive_command"] = archive_command.into();
    });
    here.start(0);
    here.wait_healthy(LONG).await;
    here.sql(0, "CREATE TABLE t ()").await.unwrap();
    insert(&here, 0, 10).await;
    let backup = here.path("backup");
    let connection = format!("host=127.0.0.1 port={} user=replicator password=rep-pass", here.members[0].pg_port);
    let taken = as_user(&pg_bin().join("pg_basebackup"))
        .args(["-X", "none", "-c", "fast", "-d", &connection, "-D"])
        .arg(&backup)
        .output()
        .unwrap();
    assert!(taken.status.success(), "{}", stderr(&taken));

    let restore = format!("cp {}/%f %p", archive.display());
    let standby = json!({"restore_command": restore, "create_replica_methods": ["copy"]});
    let mut there = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings(json!({"standby_cluster": standby})));
    there.reconfigure(0, |document| {
        let command =
            format!("sh -c 'cp -a {}/. {}'", backup.display(), document["postgresql"]["data_dir"].as_str().unwrap());
        document["postgresql"]["copy"] = json!({"command": command, "no_params": true});
    });
    there.start(0);
    let leader = wait_standby_leader(&[&there, &here]).await;
    until(&[&there, &here], "the recovery from the archive", || async {
        there.status(leader).await.is_some_and(|status| status["replication_state"] == "in archive recovery")
    })
    .await;

    // The state of the archive is known with any `archive_command`.
    until(&[&there, &here], "the state of the archive", || async {
        here.status(0).await.is_some_and(|status| status["archiving"]["last_archived"].is_number())
    })
    .await;

    // `demote-cluster` archives the last WAL before the primary becomes a standby.
    insert(&here, 0, 10).await;
    let out = here.run_ctl(&["demote-cluster", "--restore-command", "/bin/false", "--force"]);
    assert!(out.contains("cluster is successfully demoted"), "{out}");
    here.wait_log(0, "Demoting self (demote-cluster)", LONG).await;
    wait_rows(&[&there, &here], 20).await;
    there.run_ctl(&["promote-cluster", "--force"]);
    let leader = there.wait_leader(LONG, |_| true).await;
    there.assert_rows(rows(&there, leader).await, Some(20));
    insert(&there, leader, 1).await;
}

/// The remote primary is found behind a host that does not answer, long before that host's time is over.
async fn a_lost_host_is_skipped(port: u16) {
    let _silent = std::net::TcpListener::bind(("127.0.0.2", port)).unwrap();
    let (username, password) = (Some("postgres".to_owned()), Some(Secret::new(PASSWORD)));
    let credentials = Credentials { username, password, ..Credentials::default() };
    let host = Some("127.0.0.2,127.0.0.1".to_owned());
    let mut params = ConnParams { host, port: Some(port), credentials, ..ConnParams::default() };
    let opened = tokio::time::timeout(LONG, connection::open(&params, "test", LONG * 2)).await;
    opened.expect("the second host is tried").unwrap();
    params.credentials.username = Some("replicator".to_owned());
    params.credentials.password = Some(Secret::new("rep-pass"));
    let target = ConnectionTarget::new(&params).unwrap();
    let opened = tokio::time::timeout(LONG, Replication::connect(&target, LONG * 2)).await;
    opened.expect("the second host is tried").unwrap();
}

/// The members of both clusters have the same names.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_cluster_is_a_stranger_to_its_primary_and_can_be_cloned_again() {
    let here = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd], settings(json!({}))).await;
    here.sql(0, "CREATE TABLE t ()").await.unwrap();
    insert(&here, 0, 10).await;
    let port = here.members[0].pg_port;
    here.sql(0, "ALTER SYSTEM SET synchronous_commit = local").await.unwrap();
    let names = |names: Value| json!({"postgresql": {"parameters": {"synchronous_standby_names": names}}});
    here.patch_config(0, &names("ANY 1 (n0, n1)".into())).await;
    wait_true(&here, 0, "SELECT current_setting('synchronous_standby_names') <> ''").await;

    let remote = json!({"standby_cluster": {"host": "127.0.0.1", "port": port}});
    let mut there = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings(remote));
    there.start(0);
    wait_standby_leader(&[&there, &here]).await;
    wait_stream(&[&there, &here], 0, port).await;
    let senders = "SELECT application_name || ' ' || sync_priority FROM pg_stat_replication";
    assert_eq!(here.sql(0, senders).await.unwrap(), [[Some("standby/n0 0".to_owned())]]);
    // If it is listed on purpose, the advice makes it count.
    there.wait_log(0, "edit-config e2e -s standby_cluster.use_member_name=true", LONG).await;
    there.run_ctl(&["edit-config", "e2e", "-s", "standby_cluster.use_member_name=true", "--force"]);
    wait_true(&here, 0, "SELECT count(*) = 1 FROM pg_stat_replication WHERE sync_state = 'quorum'").await;
    here.patch_config(0, &names(Value::Null)).await;
    a_lost_host_is_skipped(port).await;

    // The standby leader is cloned again, and stays the leader.
    there.start(1);
    wait_rows(&[&there], 10).await;
    let end = here.sql(0, "SELECT pg_switch_wal()").await.unwrap()[0][0].clone().unwrap();
    wait_true(&there, 1, &format!("SELECT pg_last_wal_replay_lsn() >= '{end}'")).await;
    there.terminate_agent(1, LONG);
    for _ in 0..2 {
        insert(&here, 0, 5).await;
        here.sql(0, "SELECT pg_switch_wal()").await.unwrap();
    }
    there.run_ctl(&["reinit", "e2e", "n0", "--force"]);
    until(&[&there, &here], "the second clone", || async { there.count_in_log(0, "bootstrapped from remote") == 2 })
        .await;
    assert_eq!(wait_standby_leader(&[&there, &here]).await, 0);
    // The new clone lacks the WAL before it, so the other member must be cloned again, too.
    wait_stream(&[&there, &here], 0, port).await;
    there.start(1);
    there.wait_log(1, "reinitialize this member (pgherdctl reinit)", LONG).await;
    there.run_ctl(&["reinit", "e2e", "n1", "--force"]);
    wait_rows(&[&there, &here], 20).await;

    // The data are not replaced by those of another cluster at the configured address.
    let other = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd], settings(json!({}))).await;
    there.patch_config(0, &json!({"standby_cluster": {"port": other.members[0].pg_port}})).await;
    let follows = format!("SELECT current_setting('primary_conninfo') LIKE '%port={} %'", other.members[0].pg_port);
    wait_true(&there, 0, &follows).await;
    let (code, why) = there.request("POST", 0, "/reinitialize", &json!({})).await.unwrap();
    assert!(code == 503 && why.contains("it belongs to another cluster"), "{why}");
    there.patch_config(0, &json!({"standby_cluster": {"port": port}})).await;
    drop(other);

    // No member has data any more, and the last leader was far ahead of the remote primary.
    for i in [1, 0] {
        there.terminate_agent(i, LONG);
        std::fs::remove_dir_all(there.path(&format!("data-n{i}"))).unwrap();
    }
    there.put_key(&there.key("status"), &json!({"optime": 1_u64 << 40}).to_string());
    (0..2).for_each(|i| there.start(i));
    wait_standby_leader(&[&there, &here]).await;
    insert(&here, 0, 10).await;
    wait_rows(&[&there, &here], 30).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_cluster_becomes_one_of_two_sites_without_a_new_copy() {
    let here = settings(json!({"slots": {"there": {"type": "physical"}}}));
    let here = Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd], here).await;
    here.sql(0, "CREATE TABLE t ()").await.unwrap();
    let remote = json!({"host": "127.0.0.1", "port": here.members[0].pg_port, "primary_slot_name": "there"});
    let mut there = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings(json!({"standby_cluster": remote})));
    // The first member has the name of the other cluster's.
    there.start(1);
    let both = [&there, &here];
    wait_standby_leader(&both).await;
    there.run_ctl(&["wait", "--for", "healthy"]);
    let started = there.sql(1, "SELECT pg_postmaster_start_time()").await.unwrap();
    let url = format!("http://127.0.0.1:{}", there.members[1].api_port);
    here.run_ctl(&["invite", "--site", "west", "--here", "east", "--standby", &url]);
    assert_eq!(slots(&here, 0).await, ["there"]);
    insert(&here, 0, 10).await;
    here.run_ctl(&["switchover", "--site", "west", "--yes"]);
    insert(&there, 1, 5).await;
    until(&both, "all rows in the old writer", || async { rows(&here, 0).await == Some(15) }).await;
    assert_eq!(there.sql(1, "SELECT pg_postmaster_start_time()").await.unwrap(), started);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_demoted_cluster_can_be_promoted_again_if_the_remote_primary_is_lost_before_the_rewind() {
    let mut here = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings(json!({})));
    here.make_dir("gate");
    let (began, go) = (here.path("gate/began"), here.path("gate/go"));
    let wait = format!("touch {}; until [ -e {} ]; do sleep 0.1; done", began.display(), go.display());
    let script = format!("case \"$*\" in *source-server*) {wait};; esac; exec {}/pg_rewind \"$@\"", pg_bin().display());
    let program = here.write_script("pg_rewind", &format!("#!/bin/sh\n{script}\n"));
    for i in 0..2 {
        here.reconfigure(i, |document| document["postgresql"]["bin_name"] = json!({"pg_rewind": program}));
        here.start(i);
    }
    here.wait_healthy(LONG).await;
    let leader = here.wait_leader(LONG, |_| true).await;
    here.sql(leader, "CREATE TABLE t ()").await.unwrap();
    let remote = json!({"standby_cluster": {"host": "127.0.0.1", "port": here.members[leader].pg_port}});
    let mut there = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings(remote));
    there.start(0);
    wait_standby_leader(&[&there, &here]).await;
    there.run_ctl(&["promote-cluster", "--force"]);
    insert(&here, leader, 10).await;
    wait_rows(&[&here], 10).await;

    here.patch_config(leader, &json!({"standby_cluster": {"host": "127.0.0.1", "port": there.members[0].pg_port}}))
        .await;
    until(&[&here, &there], "a rewind", || async { began.exists() }).await;
    // A member fetches this file as soon as it asks the remote primary for WAL.
    let history = "SELECT pg_read_file('pg_wal/00000002.history')";
    let history = there.sql(0, history).await.unwrap().remove(0).remove(0).unwrap();
    (0..2).for_each(|i| here.write(&format!("data-n{i}/pg_wal/00000002.history"), &history));
    there.terminate_agent(0, LONG);
    here.write("gate/go", "");
    wait_standby_leader(&[&here]).await;
    here.run_ctl(&["promote-cluster", "--force"]);
    insert(&here, here.wait_leader(LONG, |_| true).await, 1).await;
    wait_rows(&[&here], 11).await;
}
