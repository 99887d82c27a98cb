//! An etcd cluster of three servers: failures, authentication, changed credentials, and a rebuild without data.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::doctor::wait_findings;
use crate::e2e::etcd_nodes::EtcdNodes;
use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};

const LONG: Duration = Duration::from_secs(60);

const ALL: usize = 1;
const ONE: usize = 0;
const PROXY: usize = 2;

/// Starts the members with different settings of `etcd3`: `ALL` has the addresses of all servers, `ONE` has one
/// address, and `PROXY` uses that server as a proxy.
async fn start_members(etcd: &EtcdNodes) -> Cluster {
    // An election in etcd takes one or two seconds, more on a busy machine. One operation must be able to outlast it.
    let dynamic = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 8});
    let mut cluster = Cluster::new(Store::External, &[AgentKind::Pgherd; 3], dynamic);
    let login = |mut section: Value| {
        section["username"] = "patroni".into();
        section["password"] = "word".into();
        section
    };
    let first = etcd.address(0);
    cluster.reconfigure(ALL, |document| document["etcd3"] = login(json!({"hosts": etcd.addresses()})));
    cluster.reconfigure(ONE, |document| document["etcd3"] = login(json!({"host": first})));
    cluster.reconfigure(PROXY, |document| document["etcd3"] = login(json!({"proxy": format!("http://{first}")})));
    write_ctl_config(&cluster, etcd, "word");
    cluster.start(ALL);
    cluster.wait_leader(LONG, |_| true).await;
    cluster.start(ONE);
    cluster.start(PROXY);
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, ALL);
    cluster
}

/// Writes the configuration file of `pgherdctl`.
fn write_ctl_config(cluster: &Cluster, etcd: &EtcdNodes, password: &str) {
    let section = json!({"hosts": etcd.addresses(), "username": "patroni", "password": password});
    cluster.write("ctl.yml", &json!({"scope": cluster.scope, "etcd3": section}).to_string());
}

/// Asserts that the same primary still leads, on its first timeline.
async fn assert_untouched(cluster: &Cluster) {
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, ALL, "{}", cluster.dump());
    assert_eq!(cluster.timeline(ALL).await, 1);
    cluster.sql(ALL, "CREATE TABLE IF NOT EXISTS alive (id int)").await.unwrap();
}

fn enable_authentication(etcd: &mut EtcdNodes, prefix: &str) {
    for command in [
        &["user", "add", "root:secret"][..],
        &["role", "add", "root"],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "patroni:word"],
        &["role", "add", "ours"],
        &["role", "grant-permission", "--prefix=true", "ours", "readwrite", prefix],
        &["user", "grant-role", "patroni", "ours"],
        &["auth", "enable"],
    ] {
        etcd.ctl(command);
    }
    etcd.user = Some("root:secret".into());
}

/// The leader's file names a new user that exists in etcd but has no rights yet. The agent keeps the old user until the
/// new one has them.
async fn etcd_user_is_replaced(cluster: &Cluster, etcd: &EtcdNodes, leader: usize) {
    let timeline = cluster.timeline(leader).await;
    etcd.ctl(&["user", "add", "newcomer:word"]);
    cluster.reconfigure(leader, |document| {
        document["etcd3"]["username"] = "newcomer".into();
        document["etcd3"]["password"] = "word".into();
    });
    cluster.signal_agent(leader, "HUP");
    cluster.wait_log(leader, "etcd does not accept user `newcomer`", LONG).await;
    cluster.wait_log(leader, "permission denied); user `patroni` stays in use", LONG).await;
    cluster.wait_dcs_read(&[leader], LONG).await;
    etcd.ctl(&["user", "grant-role", "newcomer", "ours"]);
    cluster.signal_agent(leader, "HUP");
    cluster.wait_log(leader, "etcd accepts user `newcomer`", LONG).await;
    cluster.wait_dcs_read(&[leader], LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, leader, "{}", cluster.dump());
    assert_eq!(cluster.timeline(leader).await, timeline);
}

/// One server is killed, one hangs, the leadership moves, and the majority is lost and restored.
async fn servers_fail(etcd: &mut EtcdNodes, cluster: &Cluster) {
    // The server that all members use is killed: members that know the other servers continue.
    etcd.kill(0);
    cluster.wait_dcs_read(&[ALL, ONE], LONG).await;
    let cut_off = cluster.dcs_last_seen(PROXY).await;
    cluster.wait_dcs_read(&[ALL], LONG).await;
    assert_eq!(cluster.dcs_last_seen(PROXY).await, cut_off, "a member with a proxy uses no other server");
    wait_findings(cluster, &[("quorum", "critical", "1 of 3 servers of the DCS do not answer")]).await;
    etcd.start_server(0);
    cluster.wait_dcs_read(&[PROXY], LONG).await;
    assert_untouched(cluster).await;

    // The leading server hangs.
    let leading = etcd.wait_leader();
    etcd.freeze(leading, true);
    cluster.wait_dcs_read(&[ALL], LONG).await;
    etcd.freeze(leading, false);
    assert_untouched(cluster).await;

    let leading = etcd.wait_leader();
    etcd.move_leader((leading + 1) % 3);
    cluster.wait_dcs_read(&[ALL, ONE, PROXY], LONG).await;
    assert_untouched(cluster).await;

    // Without a majority the leader key cannot be renewed, so the primary stops.
    etcd.kill(1);
    etcd.kill(2);
    cluster.until("the end of the primary", LONG, async || cluster.is_standby(ALL).await == Some(true)).await;
    etcd.start_server(1);
    etcd.start_server(2);
    cluster.wait_healthy(LONG).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_survive_failures_and_credential_changes_of_three_etcd_servers() {
    // Authentication tokens expire after two seconds without use.
    let mut etcd = EtcdNodes::start(3, &["--auth-token-ttl", "2"]);
    let mut cluster = start_members(&etcd).await;
    servers_fail(&mut etcd, &cluster).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;

    enable_authentication(&mut etcd, "/service/");
    let before = cluster.timeline(leader).await;
    cluster.wait_dcs_read(&[ALL, ONE, PROXY], LONG).await;
    etcd.kill(0);
    etcd.start_server(0);
    cluster.wait_dcs_read(&[ALL, ONE, PROXY], LONG).await;
    cluster.wait_healthy(LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, leader, "{}", cluster.dump());
    assert_eq!(cluster.timeline(leader).await, before);
    let shown = cluster.ctl(&["list"]);
    assert!(shown.status.success() && stdout(&shown).contains("n2"), "{}", stderr(&shown));

    // The leader's file gets a new password and another list of servers while the agent runs, before the password is
    // changed in etcd.
    let listed = [etcd.address(2), etcd.address(1)];
    cluster.reconfigure(leader, |document| {
        document["etcd3"] = json!({"hosts": listed, "username": "patroni", "password": "new-word"});
    });
    cluster.signal_agent(leader, "HUP");
    cluster.wait_log(leader, "etcd3.password was changed", LONG).await;
    cluster.wait_log(leader, &format!("etcd3.hosts was changed ({}", cluster.path("").display()), LONG).await;
    cluster.wait_dcs_read(&[leader], LONG).await;
    etcd.set_password("patroni", "new-word");
    cluster.wait_dcs_read(&[leader], LONG).await;
    assert_eq!(cluster.wait_leader(LONG, |_| true).await, leader, "{}", cluster.dump());
    assert_eq!(cluster.timeline(leader).await, before);
    etcd_user_is_replaced(&cluster, &etcd, leader).await;
    etcd.set_password("patroni", "word");
    cluster.reconfigure(leader, |document| {
        document["etcd3"]["username"] = "patroni".into();
        document["etcd3"]["password"] = "word".into();
    });
    cluster.signal_agent(leader, "HUP");
    cluster.wait_dcs_read(&[ALL, ONE, PROXY], LONG).await;
    cluster.wait_healthy(LONG).await;

    // With a wrong password, the error message contains the address and the user.
    write_ctl_config(&cluster, &etcd, "wrong");
    let refused = cluster.ctl(&["list"]);
    let message = stderr(&refused);
    assert!(!refused.status.success() && message.contains("127.0.0.1:") && message.contains("patroni"), "{message}");
    let replica = if leader == ONE { ALL } else { ONE };
    cluster.terminate_agent(replica, LONG);
    cluster.reconfigure(replica, |document| document["etcd3"]["password"] = "wrong".into());
    cluster.start(replica);
    cluster.wait_log(replica, "does not accept user `patroni`", LONG).await;
    assert!(cluster.count_in_log(replica, "etcd at http://127.0.0.1:") > 0, "{}", cluster.log(replica));
    cluster.wait_agent_ended(replica, LONG).await;
}

/// The rebuilt etcd has the same cluster ID, but its terms and revisions start at 1. To a member that knows later ones
/// it looks like a server that was partitioned.
#[tokio::test(flavor = "multi_thread")]
async fn the_primary_writes_its_keys_again_after_etcd_was_rebuilt_in_place() {
    let mut etcd = EtcdNodes::start(3, &[]);
    let dynamic = json!({"ttl": 30, "loop_wait": 2, "retry_timeout": 8});
    let mut cluster = Cluster::new(Store::External, &[AgentKind::Pgherd; 2], dynamic);
    cluster.write("ctl.yml", &json!({"scope": cluster.scope, "etcd3": {"hosts": etcd.addresses()}}).to_string());
    for i in 0..2 {
        cluster.reconfigure(i, |document| document["etcd3"] = json!({"hosts": etcd.addresses()}));
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    let leader = cluster.wait_leader(LONG, |_| true).await;
    // Each election increases the term.
    for _ in 0..4 {
        let to = (etcd.wait_leader() + 1) % 3;
        etcd.move_leader(to);
    }
    cluster.wait_dcs_read(&[0, 1], LONG).await;
    let postmaster = cluster.postmaster(leader);
    etcd.rebuild();
    let rebuilt = Instant::now();
    let has = |name: &str| etcd.try_ctl(&["get", &cluster.key(name)]).is_ok_and(|found| !found.is_empty());
    cluster.until("the keys", LONG, async || ["leader", "config", "initialize"].iter().all(|name| has(name))).await;
    eprintln!("the keys were back {:?} after etcd", rebuilt.elapsed());
    cluster.wait_healthy(LONG).await;
    let now = cluster.wait_leader(LONG, |_| true).await;
    assert_eq!((now, cluster.postmaster(leader)), (leader, postmaster), "{}", cluster.dump());
    assert_eq!(cluster.count_in_log(leader, "demot"), 0, "{}", cluster.dump());
    cluster.sql(leader, "CREATE TABLE alive (id int)").await.unwrap();
    cluster.assert_journals_replay().await;
}
