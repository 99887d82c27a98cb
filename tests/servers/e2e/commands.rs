//! `pgherdctl` against our agents: the commands that operators use.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::{operations, side_by_side};
use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};
use crate::support::wait::Wait;

const LONG: Duration = Duration::from_secs(60);

async fn cluster() -> Cluster {
    let settings = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5,
        "postgresql": {"use_pg_rewind": true, "parameters": {"max_connections": 30}}
    });
    Cluster::healthy(Store::Etcd, &[AgentKind::Pgherd; 3], settings).await
}

/// `.ci/nextest.toml` runs this test alone, because it compares tens of milliseconds.
#[tokio::test(flavor = "multi_thread")]
async fn reported_write_pause_is_that_of_a_client() {
    operations::reported_pause_is_that_of_a_client(&cluster().await).await;
}

/// On a starved host, the agent learns late that its server is promoted. `n0` does so by a cycle, for which it stands
/// still at first, and `n1` by the end of `pg_ctl`.
#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_that_is_noticed_late_does_not_lengthen_the_reported_pause() {
    let settings = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings);
    let agent_stands_still = "kill -STOP $PPID; sleep 2; kill -CONT $PPID";
    for (i, delay) in [format!("{agent_stands_still}; sleep 2"), agent_stands_still.to_owned()].iter().enumerate() {
        let script = format!("#!/bin/sh\nBIN/pg_ctl \"$@\" || exit\nif [ \"$1\" = promote ]; then {delay}; fi\n");
        let pg_ctl = cluster.write_script(&format!("pg_ctl-{i}"), &script);
        cluster.reconfigure(i, |document| document["postgresql"]["bin_name"] = json!({"pg_ctl": pg_ctl}));
        cluster.start(i);
    }
    let clients = operations::MeasuringClients::start(&cluster).await;
    for _ in 0..2 {
        let pause = clients.switch_over(&cluster).await;
        assert!(pause.reported < pause.measured + 500.0, "{pause:?}\n{}", cluster.dump());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_commands_work_on_a_live_cluster() {
    let mut cluster = cluster().await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    let replica = (leader + 1) % 3;
    let (leader_name, replica_name) = (cluster.members[leader].name.clone(), cluster.members[replica].name.clone());

    // Commands that only read.
    let list: Value = serde_json::from_str(&cluster.run_ctl(&["list", "-f", "json"])).unwrap();
    assert!(list.to_string().contains(&leader_name));
    assert!(cluster.run_ctl(&["topology"]).contains(&format!("+ {replica_name}")));
    assert!(cluster.run_ctl(&["show-config"]).contains("loop_wait: 2"));
    cluster.run_ctl(&["version"]);

    // Change a parameter that needs a restart, then restart the members that report it as pending.
    cluster.run_ctl(&["edit-config", "-p", "max_connections=40", "--force"]);
    let is_pending = |member: &Value| member["pending_restart"] == true;
    let are_pending = async || {
        let list: Value = serde_json::from_str(&cluster.run_ctl(&["list", "-f", "json"])).unwrap();
        list["clusters"][0]["members"].as_array().unwrap().iter().all(is_pending)
    };
    cluster.until("a pending restart of each member", LONG, are_pending).await;
    cluster.run_ctl(&["restart", "e2e", "--pending", "--force"]);
    cluster.wait_healthy(LONG).await;
    let rows = cluster.sql(leader, "SHOW max_connections").await.unwrap();
    assert_eq!(rows[0][0].as_deref(), Some("40"));

    // Reinitialise a replica.
    cluster.run_ctl(&["reinit", "e2e", &replica_name, "--force", "--wait"]);
    cluster.wait_healthy(LONG).await;

    // Maintenance mode: a killed leader stays down until it ends.
    cluster.run_ctl(&["pause", "--wait"]);
    cluster.kill_postmaster(leader);
    cluster.wait_log(leader, "PAUSE: removed leader lock because postgres is not running", LONG).await;
    assert_eq!(cluster.leader().await, None);
    cluster.run_ctl(&["resume", "--wait"]);
    cluster.wait_healthy(LONG).await;

    // Move the leader by switchovers and by a failover.
    let now = cluster.wait_leader(LONG, |_| true).await;
    let target = (now + 1) % 3;
    operations::switchover_reports_its_cost(&cluster, now, target).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, target);
    let back = (target + 1) % 3;
    let name = cluster.members[back].name.clone();
    cluster.run_ctl(&["failover", "e2e", "--candidate", &name, "--force"]);
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, back);
    operations::killed_command_is_resolved(&cluster, back, target).await;
    operations::scheduled_switchover_is_cancelled(&cluster).await;

    // A refused request ends with a failure.
    let output = cluster.ctl(&["switchover", "e2e", "--leader", "nobody", "--force"]);
    assert!(!output.status.success());

    // `reload` applies a changed configuration file.
    cluster.reconfigure(replica, |document| document["tags"] = json!({"nofailover": true}));
    cluster.run_ctl(&["reload", "e2e", "--force"]);
    cluster.until("the tag", LONG, async || stdout(&cluster.ctl(&["list", "-e"])).contains("nofailover")).await;

    // Patroni's tool and ours print the same.
    side_by_side::sql(&cluster);
    side_by_side::flush(&cluster).await;

    dead_dcs(&mut cluster);
    cluster.start_store();
    cluster.wait_healthy(LONG).await;

    // `remove` deletes all keys.
    let keys = cluster.keys();
    for i in 0..3 {
        cluster.terminate_agent(i, LONG);
    }
    side_by_side::remove(&cluster, &keys);
}

/// While the DCS hangs or is down, every command ends soon, names the reason on stderr, and fails.
fn dead_dcs(cluster: &mut Cluster) {
    cluster.run_ctl(&["list"]);
    cluster.freeze_store(true);
    list_falls_back_to_the_members(cluster);
    commands_fail(cluster);
    cluster.freeze_store(false);
    cluster.stop_store();
    list_falls_back_to_the_members(cluster);
    commands_fail(cluster);
}

/// `list` still works: it reads the state from the members' REST APIs.
fn list_falls_back_to_the_members(cluster: &Cluster) {
    let mut wait = Wait::at_most(Duration::from_secs(60));
    // A busy member may answer too late.
    let (list, err) = loop {
        let output = cluster.ctl(&["list", "-f", "json"]);
        let (out, err) = (stdout(&output), stderr(&output));
        let list: Value = serde_json::from_str(&out).unwrap_or_default();
        if output.status.success() && list["clusters"][0]["members"].as_array().is_some_and(|all| all.len() == 3) {
            break (list, err);
        }
        assert!(wait.pause_thread(), "{out}\n{err}");
    };
    assert!(err.contains("the DCS does not answer"), "{err}");
    assert_eq!(list["clusters"][0]["source"], "members", "{list}");
}

/// Each command waits for the DCS as long as it may, so all of them run at the same time.
fn commands_fail(cluster: &Cluster) {
    let commands: [&[&str]; 11] = [
        &["history"],
        &["show-config"],
        &["edit-config", "-s", "ttl=30", "--force"],
        &["switchover", "--force"],
        &["failover", "--candidate", "n0", "--force"],
        &["restart", "e2e", "--force"],
        &["reinit", "e2e", "n0", "--force"],
        &["reload", "e2e", "--force"],
        &["pause"],
        &["resume"],
        &["version", "e2e"],
    ];
    std::thread::scope(|scope| {
        for args in commands {
            scope.spawn(move || {
                let began = Instant::now();
                let output = cluster.ctl(args);
                // The command's own limit is five seconds; the machine may be busy.
                let took = began.elapsed();
                assert!(took < Duration::from_secs(15), "{args:?} took {took:?}");
                assert!(!output.status.success(), "{args:?} succeeded without a DCS");
                let printed = stderr(&output);
                assert!(printed.contains("DCS is not accessible"), "{args:?} does not say what is wrong: {printed}");
            });
        }
    });
}
