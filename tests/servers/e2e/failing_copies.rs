//! The leader's data have a file that a copy does not get.

use std::time::Duration;

use serde_json::json;

use crate::e2e::upgrade::install;
use crate::e2e::upgrade_members::{assert_says, run};
use crate::support::harness::{AgentKind, Cluster, Store, as_user};

const LONG: Duration = Duration::from_secs(90);

fn in_data_of(cluster: &Cluster, member: usize, script: &str) {
    let data_dir = cluster.path(&format!("data-n{member}"));
    assert!(as_user("sh".as_ref()).args(["-ec", script]).current_dir(data_dir).status().unwrap().success(), "{script}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reinit_ends_with_the_cause_and_the_agent_goes_on() {
    let cluster = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd; 2], json!({})).await;
    let leader = cluster.settled_leader(LONG).await;
    in_data_of(&cluster, leader, "install -m 0 /dev/null closed");
    assert_says(&run(&cluster, &["reinit", "e2e", &format!("n{}", 1 - leader), "--yes", "--wait"]), 1, &["./closed"]);
    in_data_of(&cluster, leader, "rm -f closed");
    cluster.wait_healthy(LONG).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_that_is_a_link_does_not_stop_an_upgrade() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    let Some(()) = install(&cluster, &[17, 18]) else { return };
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    let create = "openssl req -x509 -nodes -subj /CN=a -keyout server.key -out ../own.crt";
    in_data_of(&cluster, 0, &format!("{create}; ln -s \"$(realpath ../own.crt)\" server.crt"));
    cluster.sql(0, "ALTER SYSTEM SET ssl = on").await.unwrap();
    cluster.sql(0, "SELECT pg_reload_conf()").await.unwrap();
    cluster.run_ctl(&["upgrade", "--to", "18", "--rehearse"]);
    cluster.run_ctl(&["upgrade", "--to", "18", "--confirm", "e2e"]);
    assert_eq!(cluster.sql(0, "SHOW ssl").await.unwrap()[0][0].as_deref(), Some("on"));
}
