//! Faults of a DCS that the cluster does not run itself.

use pgherd::ctl::conditions::{contact, dcs, leader};
use serde_json::json;

use super::LONG;
use crate::e2e::failsafe::wait_topology;
use crate::support::harness::{AgentKind, Cluster, Store, http, stdout};
use crate::support::proxy::{Mode, Proxy};
use crate::views::{ASKING, wait_named_by, wait_quiet};

#[tokio::test(flavor = "multi_thread")]
async fn a_dcs_that_is_full_cut_off_empty_or_down_is_named() {
    let settings = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 4, "failsafe_mode": true});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings);
    let mut proxies = Vec::new();
    for i in 0..2 {
        proxies.push(Proxy::new(format!("127.0.0.1:{}", cluster.store_port)).await);
        cluster.reconfigure(i, |file| file["etcd3"] = json!({"host": proxies[i].address(), "use_proxies": true}));
        cluster.start(i);
        cluster.wait_leader(LONG, |leader| leader == 0).await;
    }
    cluster.wait_healthy(LONG).await;
    wait_topology(&cluster, 2).await;

    let alarm = json!({"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": 1}).to_string();
    assert_eq!(http("POST", cluster.store_port, "/v3/maintenance/alarm", Some(alarm)).await.unwrap().0, 200);
    cluster.sql(0, "CREATE TABLE t ()").await.unwrap();
    wait_named_by(&cluster, ASKING, dcs::DCS_REFUSES_WRITES, "space exceeded");
    let is_told = async || stdout(&cluster.ctl(&["explain"])).contains("no member could take over");
    cluster.until("a forecast without a successor", LONG, is_told).await;
    assert_eq!(stdout(&cluster.ctl(&["forecast"])).matches("writes may stop").count(), 3);
    cluster.etcdctl(&["alarm", "disarm"]);
    wait_quiet(&cluster);

    proxies[0].set(Mode::Closed);
    wait_named_by(&cluster, ASKING, leader::LEADER_WITHOUT_DCS, "n0");
    wait_named_by(&cluster, &["doctor", "explain"], contact::MEMBER_WITHOUT_DCS, "n0");
    proxies[1].set(Mode::Closed);
    cluster.etcdctl(&["del", "--prefix", &cluster.key("")]);
    wait_named_by(&cluster, ASKING, dcs::DCS_KEYS_LOST, "");
    cluster.stop_store();
    wait_named_by(&cluster, &["check", "doctor"], dcs::DCS_SILENT, "");
    cluster.start_store();
    proxies.iter().for_each(|proxy| proxy.set(Mode::Open));
    wait_quiet(&cluster);
}
