//! Settings by role and members in two sites, among members of pgherd and beside Patroni.

use std::time::Duration;

use serde_json::json;

use crate::e2e::slots::wait_true;
use crate::support::harness::{AgentKind, Cluster, Store, as_user, pg_bin, stderr, stdout};

const LONG: Duration = Duration::from_secs(90);

/// Each role has a `work_mem`, and a user of its name in the access rules and in the user maps.
const ROLES: [(&str, &str); 3] = [("primary", "11MB"), ("replica", "12MB"), ("standby_leader", "13MB")];

/// `n0` and `n1` in `dc1`; `n2` in `dc2`, with a higher priority. `n0` leads.
async fn start(kinds: [AgentKind; 3]) -> Cluster {
    let mut section = json!({"use_pg_rewind": true, "parameters": {"work_mem": "10MB", "wal_keep_size": "64MB"}});
    for (role, work_mem) in ROLES {
        section[format!("parameters_{role}")] = json!({"work_mem": work_mem});
        section[format!("pg_ident_{role}")] = json!([format!("staff root {role}")]);
        section[format!("pg_hba_{role}")] = json!([
            format!("host all {role} 127.0.0.1/32 reject"),
            "local all all scram-sha-256",
            "host all all 127.0.0.1/32 scram-sha-256",
            "host replication replicator 127.0.0.1/32 scram-sha-256",
        ]);
    }
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5, "postgresql": section});
    let mut cluster = Cluster::new(Store::Etcd, &kinds, settings);
    for (i, (site, priority)) in [("dc1", 1), ("dc1", 1), ("dc2", 5)].into_iter().enumerate() {
        cluster.reconfigure(i, |file| {
            (file["site"], file["tags"]) = (json!(site), json!({"failover_priority": priority}))
        });
    }
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    (1..3).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    cluster
}

async fn wait_role(cluster: &Cluster, i: usize, role: &str) {
    let (_, work_mem) = ROLES.into_iter().find(|(name, _)| *name == role).unwrap();
    let query = format!(
        "SELECT current_setting('work_mem') = '{work_mem}' AND pg_read_file(current_setting('ident_file')) LIKE \
         '%root {role}%' AND (SELECT user_name[1] = '{role}' FROM pg_hba_file_rules WHERE auth_method = 'reject')"
    );
    wait_true(cluster, i, &query).await;
}

/// Waits until this member leads, and these members have the settings of their roles.
async fn expect_leader(cluster: &Cluster, leader: usize, members: &[usize]) {
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.settled_leader(LONG).await, leader, "{}", cluster.dump());
    for i in members {
        wait_role(cluster, *i, if *i == leader { "primary" } else { "replica" }).await;
    }
}

/// Ends the leader when both others have all of its WAL, and starts it again when one of them leads.
async fn lose_leader(cluster: &mut Cluster, leader: usize) {
    // The server sends the end of its WAL to every standby before it stops.
    cluster.signal_agent(leader, "STOP");
    assert!(pg_ctl_stop(cluster, leader, "fast"), "{}", cluster.dump());
    cluster.kill_agent(leader);
    cluster.expire_leader_key();
    cluster.wait_leader(LONG, |now| now != leader).await;
    cluster.start(leader);
}

fn pg_ctl_stop(cluster: &Cluster, i: usize, mode: &str) -> bool {
    let mut command = as_user(&pg_bin().join("pg_ctl"));
    command.args(["stop", "-t", "30", "-m", mode, "-D"]).arg(cluster.path(&format!("data-n{i}")));
    command.output().unwrap().status.success()
}

/// The words of a command.
fn said(cluster: &Cluster, args: &str) -> String {
    let output = cluster.ctl(&Vec::from_iter(args.split(' ')));
    Vec::from_iter((stdout(&output) + &stderr(&output)).split_whitespace()).join(" ")
}

/// Kills an agent, starts it again, and asserts that its server keeps its settings all the time.
async fn restart_agent(cluster: &mut Cluster, i: usize) {
    const LOOKED: &str = "took over the running server";
    let counts = |cluster: &Cluster| [LOOKED, "Changed work_mem"].map(|text| cluster.count_in_log(i, text));
    let rules = || std::fs::metadata(cluster.path(&format!("data-n{i}/pg_hba.conf"))).unwrap().modified().unwrap();
    let (before, written) = (counts(cluster), rules());
    cluster.kill_agent(i);
    cluster.start(i);
    cluster.until("the new agent", LONG, async || counts(cluster)[0] > before[0]).await;
    for _ in 0..2 {
        cluster.wait_dcs_read(&[i], LONG).await;
    }
    let now = std::fs::metadata(cluster.path(&format!("data-n{i}/pg_hba.conf"))).unwrap().modified().unwrap();
    assert_eq!((counts(cluster)[1], now), (before[1], written), "{}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_never_has_the_settings_of_another_role() {
    let mut cluster = start([AgentKind::Pgherd; 3]).await;
    expect_leader(&cluster, 0, &[0, 1, 2]).await;
    assert!((0..3).all(|i| cluster.count_in_log(i, "Changed work_mem") == 0), "{}", cluster.dump());
    for (args, text) in [
        ("list e2e --site dc2", "n2 dc2 Replica"),
        ("explain e2e failover", "n2 would lead, but it is in another site (dc2, not dc1)"),
        ("forecast e2e", "if site dc1 is lost, n2 takes over"),
        ("doctor e2e -f json", "the members have the same PostgreSQL settings"),
        ("edit-config e2e -s postgresql.parameters_replica.work_mem=lots --yes", "work_mem"),
    ] {
        cluster.until(&format!("{args}: {text}"), LONG, async || said(&cluster, args).contains(text)).await;
    }
    restart_agent(&mut cluster, 1).await;
    let wrong = said(&cluster, "edit-config e2e -s postgresql.pg_hba_primary=[typo] --force");
    assert!(wrong.contains("the access rules of n0 are not in force"), "{wrong}");
    let restart = said(&cluster, "restart e2e n0 --force");
    assert!(restart.contains("the server was not stopped") && restart.contains("pg_hba.conf, line"), "{restart}");
    cluster.run_ctl(&["edit-config", "e2e", "--undo", "--force"]);

    lose_leader(&mut cluster, 0).await;
    expect_leader(&cluster, 1, &[0, 1, 2]).await;
    let log = cluster.log(1);
    let (changed, promoted) = (log.find("\"work_mem\" changed to \"11MB\""), log.find("received promote request"));
    assert!(changed.is_some() && changed < promoted, "{log}");

    cluster.run_ctl(&["switchover", "e2e", "--site", "dc2", "--yes"]);
    expect_leader(&cluster, 2, &[0, 1, 2]).await;
    for (i, mode) in [(2, "immediate"), (2, "fast"), (0, "immediate")] {
        assert!(pg_ctl_stop(&cluster, i, mode), "pg_ctl has not seen the end of n{i} ({mode})\n{}", cluster.dump());
        cluster.wait_healthy(LONG).await;
    }

    cluster.patch_config(0, &json!({"standby_cluster": {"restore_command": "false"}})).await;
    let mut leader = 0;
    let leads = async || {
        leader = (leader + 1) % 3;
        cluster.get(leader, "/standby-leader").await.is_some_and(|(status, _)| status == 200)
    };
    cluster.until("a standby leader", LONG, leads).await;
    wait_role(&cluster, leader, "standby_leader").await;
    restart_agent(&mut cluster, leader).await;
    cluster.assert_journals_replay().await;
}

/// With a `PYTHONPATH` that has a Patroni of 4.2, this also shows that both programs choose the same leader.
#[tokio::test(flavor = "multi_thread")]
async fn leaders_change_beside_patroni() {
    let mut cluster = start([AgentKind::Pgherd, AgentKind::Patroni, AgentKind::Pgherd]).await;
    let knows_them = cluster.status(1).await.unwrap()["site"] == "dc1";
    let members: &[usize] = if knows_them { &[0, 1, 2] } else { &[0, 2] };
    if !knows_them {
        let findings = said(&cluster, "doctor e2e");
        assert!(findings.contains("no site is known of n1") && findings.contains("before 4.2 ignores"), "{findings}");
    }
    lose_leader(&mut cluster, 0).await;
    expect_leader(&cluster, if knows_them { 1 } else { 2 }, members).await;
    if !knows_them {
        cluster.switch_to(1, LONG).await;
    }
    lose_leader(&mut cluster, 1).await;
    expect_leader(&cluster, if knows_them { 0 } else { 2 }, members).await;
    cluster.switch_to(1, LONG).await;
    cluster.run_ctl(&["switchover", "e2e", "--site", "dc2", "--yes"]);
    expect_leader(&cluster, 2, members).await;
    cluster.run_ctl(&["switchover", "e2e", "--site", "dc1", "--yes"]);
    let leader = cluster.settled_leader(LONG).await;
    assert_ne!(leader, 2);
    expect_leader(&cluster, leader, members).await;
}
