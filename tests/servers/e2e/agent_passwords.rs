//! The passwords of the agents' own users follow their files, as with a Secret of Kubernetes.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use pgherd::api::server_health::ServerHealth;

use crate::support::harness::{AgentKind, Cluster, Store, pg_bin, stdout};

const LONG: Duration = Duration::from_secs(90);

const ROLES: [&str; 3] = ["postgres", "replicator", "rewinder"];

/// Replaces all passwords of a member, that of its REST API included.
fn deliver(cluster: &Cluster, i: usize, password: &str) {
    cluster.write(&format!("secret-{i}"), password);
}

/// Three members with the settings of the Helm chart, whose commits always wait for a standby.
async fn cluster() -> Cluster {
    let settings = json!({"ttl": 12, "loop_wait": 1, "retry_timeout": 5, "synchronous_mode": "quorum",
        "synchronous_mode_strict": true, "failsafe_mode": true,
        "postgresql": {"use_pg_rewind": true, "parameters": {"log_statement": "all"}}});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 3], settings);
    for i in 0..3 {
        deliver(&cluster, i, "secret-one");
        cluster.reconfigure(i, |file| {
            let login = |name: &str| json!({"username": name, "password_file": cluster.path(&format!("secret-{i}"))});
            let (section, [superuser, replication, rewind]) = (&mut file["postgresql"], ROLES.map(login));
            section["authentication"] = json!({"superuser": superuser, "replication": replication, "rewind": rewind});
            (section["use_unix_socket"], section["use_unix_socket_repl"]) = (true.into(), true.into());
            section["pg_hba"][0] = "local all,replication all peer map=pod".into();
            section["pg_ident"] = json!(["pod /. postgres", "pod /. replicator"]);
            file["restapi"]["authentication"] = login("operator");
        });
        cluster.start(i);
        cluster.wait_leader(LONG, |leader| leader == 0).await;
    }
    fs::copy(cluster.path("n0.yml"), cluster.path("ctl.yml")).unwrap();
    wait_in_force(&cluster, "secret-one").await;
    cluster
}

fn psql(cluster: &Cluster, i: usize, role: &str, password: &str, statement: &str) -> bool {
    let dsn = format!("host=127.0.0.1 port={} user={role} dbname=postgres", cluster.members[i].pg_port);
    let mut psql = Command::new(pg_bin().join("psql"));
    psql.args(["-Xw", &dsn, "-c", statement]).env("PGPASSWORD", password).output().unwrap().status.success()
}

fn is_as_declared(cluster: &Cluster, i: usize, password: &str) -> Option<bool> {
    let url = format!("http://operator:{password}@127.0.0.1:{}/server_health", cluster.members[i].api_port);
    let answer = Command::new("curl").args(["-s", "--noproxy", "*", &url]).output().unwrap();
    serde_json::from_slice::<ServerHealth>(&answer.stdout).ok().map(|health| health.is_as_declared())
}

async fn wait_in_force(cluster: &Cluster, password: &str) {
    for i in 0..3 {
        let works = async || ROLES.iter().all(|role| psql(cluster, i, role, password, "SELECT"));
        cluster.until(password, LONG, works).await;
        cluster.until("the report", LONG, async || is_as_declared(cluster, i, password) == Some(true)).await;
    }
    cluster.wait_healthy(LONG).await;
    cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
}

fn comparisons(cluster: &Cluster, i: usize) -> usize {
    cluster.count_in_log(i, "has_table_privilege('pg_authid'")
}

/// Waits until the leader has decided with the present files. A round has up to three comparisons.
async fn whole_round(cluster: &Cluster, leader: usize) {
    let before = comparisons(cluster, leader);
    cluster.until("a round", LONG, async || comparisons(cluster, leader) >= before + 6).await;
}

fn in_logs(cluster: &Cluster, text: &str) -> usize {
    (0..3).map(|i| cluster.count_in_log(i, text)).sum()
}

#[tokio::test]
async fn a_secret_arrives_on_running_members_and_with_their_restarts() {
    let mut cluster = cluster().await;
    (0..2).for_each(|i| deliver(&cluster, i, "secret-two"));
    let warning = "on n0 does not have the present password of replicator";
    cluster.until(warning, LONG, async || stdout(&cluster.ctl(&["check"])).contains(warning)).await;
    cluster.until("the report", LONG, async || is_as_declared(&cluster, 0, "secret-two") == Some(false)).await;
    whole_round(&cluster, 0).await;
    assert_eq!(in_logs(&cluster, "set the password of"), 0);
    // This agent does not know the old password of the REST API, which the leader still sends.
    cluster.terminate_agent(2, LONG);
    deliver(&cluster, 2, "secret-two");
    cluster.start(2);
    wait_in_force(&cluster, "secret-two").await;

    for _ in 0..2 {
        let leader = cluster.wait_leader(LONG, |_| true).await;
        cluster.terminate_agent(leader, LONG);
        deliver(&cluster, leader, "secret-three");
        cluster.start(leader);
    }
    cluster.wait_leader(LONG, |_| true).await;
    (0..3).for_each(|i| deliver(&cluster, i, "secret-three"));
    wait_in_force(&cluster, "secret-three").await;
    assert_eq!(["secret-t", "SCRAM-SHA-256$"].map(|secret| in_logs(&cluster, secret)), [0, 0]);
}

#[tokio::test]
async fn old_data_get_a_new_secret_although_one_member_is_behind_and_one_is_empty() {
    let mut cluster = cluster().await;
    cluster.terminate_agent(2, LONG);
    (0..2).for_each(|i| deliver(&cluster, i, "secret-two"));
    cluster.until("the change", LONG, async || in_logs(&cluster, "set the password of") == 3).await;
    assert!(psql(&cluster, 0, "postgres", "secret-two", "CREATE TABLE kept ()"));
    cluster.terminate_agent(1, LONG);
    cluster.terminate_agent(0, LONG);
    fs::remove_dir_all(cluster.path("data-n1")).unwrap();
    for i in 0..3 {
        deliver(&cluster, i, "secret-three");
        cluster.start(i);
    }
    wait_in_force(&cluster, "secret-three").await;
    assert!(psql(&cluster, 2, "postgres", "secret-three", "TABLE kept"));
}

#[tokio::test]
async fn a_change_that_begins_in_the_server_is_not_undone() {
    let mut cluster = cluster().await;
    let statement = |role| format!("ALTER ROLE {role} PASSWORD 'secret-two';");
    assert!(psql(&cluster, 0, "postgres", "secret-one", &ROLES.map(statement).concat()));
    // The leader's next agent has never seen its files fit.
    cluster.run_ctl(&["pause", "--wait"]);
    cluster.terminate_agent(0, LONG);
    cluster.start(0);
    cluster.run_ctl(&["resume", "--wait"]);
    whole_round(&cluster, cluster.wait_leader(LONG, |_| true).await).await;
    (0..3).for_each(|i| deliver(&cluster, i, "secret-two"));
    wait_in_force(&cluster, "secret-two").await;
    assert_eq!(in_logs(&cluster, "set the password of"), 0);

    let rests = async || {
        let before = comparisons(&cluster, 0);
        for _ in 0..5 {
            cluster.wait_dcs_read(&[0], LONG).await;
        }
        comparisons(&cluster, 0) == before
    };
    cluster.until("the end of the comparisons", LONG, rests).await;
}
