//! Mistakes of the operator that make a group useless although its leader runs.

use super::fixture::{DATABASE, Groups, real_citus};
use crate::support::harness::AgentKind::Pgherd;
use crate::views::{assert_quiet_during, wait_named, wait_quiet};
use pgherd::ctl::conditions::citus::GROUP_LOST;

#[tokio::test(flavor = "multi_thread")]
async fn an_old_extension_and_a_pool_at_a_standby_are_named() {
    let mut groups = Groups::new(&[(0, Pgherd), (1, Pgherd), (1, Pgherd)], &[DATABASE]);
    groups.start(0..3).await;
    wait_quiet(&groups.cluster);
    assert_quiet_during(&groups.cluster, &["switchover", "--group", "1", "--yes"]);
    for group in [1, 0] {
        let session = groups.session(group).await;
        if real_citus().is_none() {
            session.batch_execute(&format!("ALTER DATABASE {DATABASE} SET citus.version = '13.2.0'")).await.unwrap();
        }
        let present = session.query_one("SELECT extversion FROM pg_extension WHERE extname = 'citus'", &[]).await;
        let present: String = present.unwrap().get(0);
        let change = "UPDATE pg_extension SET extversion = $1 WHERE extname = 'citus'";
        session.execute(change, &[&"11.0-1"]).await.unwrap();
        wait_named(&groups.cluster, GROUP_LOST, &format!("group {group} runs Citus"));
        session.execute(change, &[&present]).await.unwrap();
        groups.wait_whole().await;
    }
    let standby = &groups.cluster.members[groups.replica(1).await];
    let entry = format!("nodeid, 'host={} port={}'", standby.address(), standby.pg_port);
    let row = "pg_dist_node WHERE groupid = 1 AND noderole = 'primary'";
    groups.run(&format!("INSERT INTO pg_dist_poolinfo SELECT {entry} FROM {row}")).await;
    wait_named(&groups.cluster, GROUP_LOST, "pg_dist_poolinfo");
    groups.run("DELETE FROM pg_dist_poolinfo").await;
    groups.wait_whole().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_reader_stops_using_standbys() {
    let name = "citus.use_secondary_nodes";
    let mut groups = Groups::new(&[(0, Pgherd), (0, Pgherd)], &[DATABASE]);
    groups.cluster.reconfigure(1, |document| document["postgresql"]["parameters"][name] = "always".into());
    groups.start([0]).await;
    groups.start([1]).await;
    let show = format!("SHOW {name}");
    assert_eq!(groups.sql(1, DATABASE, &show).await.unwrap(), ["always"]);
    groups.switch_over(0).await;
    assert_eq!(groups.run(&show).await, ["never"]);
}
