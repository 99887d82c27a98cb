//! A member gets another name.

use std::time::Duration;

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, stdout};

const LONG: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_lets_the_only_member_lead_again() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6, "synchronous_mode": true});
    let mut cluster = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd], settings).await;
    cluster.wait_dcs_read(&[0], LONG).await;
    cluster.terminate_agent(0, LONG);
    cluster.reconfigure(0, |config| config["name"] = json!("new"));
    cluster.start(0);
    let advice = "failover e2e --candidate new --force";
    cluster.wait_log(0, "these data have run as n0", LONG).await;
    let is_given =
        async || stdout(&cluster.ctl(&["explain"])).contains(&format!("n0 is called new now: pgherdctl {advice}"));
    cluster.until("the advice", LONG, is_given).await;
    cluster.until("a standby", LONG, async || cluster.is_standby(0).await == Some(true)).await;
    cluster.run_ctl(&Vec::from_iter(advice.split(' ')));
    cluster.sql(0, "CREATE TABLE t ()").await.unwrap();
}
