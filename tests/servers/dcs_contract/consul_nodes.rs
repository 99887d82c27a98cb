//! Consul removes a node, and with it the sessions and services of its member.

use std::time::Duration;

use pgherd::cluster::{Lsn, Status};
use pgherd::config::{ConsulConfig, DcsConfig};
use pgherd::dcs::{DcsError, Leadership, Timing, open_health_check};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::dcs_contract::backend::{DEMO, object};
use crate::dcs_contract::cases_notifications::SOON;
use crate::dcs_contract::consul::{member, section};
use crate::support::consul::{Consul, is_installed};
use crate::support::proxy::{Mode, Proxy};
use crate::support::wait::Wait;

/// Nothing expires during a test.
const LONG: Timing =
    Timing { ttl: Duration::from_secs(60), loop_wait: Duration::from_secs(10), retry_timeout: Duration::from_secs(3) };

/// The node of this Consul agent.
fn node(consul: &Consul) -> String {
    let nodes: Value = serde_json::from_str(&consul.body("GET", "catalog/nodes", "")).unwrap();
    nodes[0]["Node"].as_str().unwrap().to_owned()
}

/// Removes the node, as autopilot and `leave_on_terminate` do.
fn remove_node(consul: &Consul, name: &str) {
    consul.body("PUT", "catalog/deregister", &json!({ "Node": name }).to_string());
}

fn restore_node(consul: &Consul, name: &str) {
    consul.body("PUT", "catalog/register", &json!({"Node": name, "Address": "127.0.0.1"}).to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_consul_forgets_is_known_to_the_other_members() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single("");
    let (a, b) = (member(section(&consul), "a", LONG), member(section(&consul), "b", LONG));
    assert!(b.load().await.unwrap().is_unlocked() && b.last_renewal().is_none());
    assert!(a.acquire_leader(None).await.unwrap());
    for position in 1..4 {
        sleep(Duration::from_millis(300)).await;
        let renewed_at = Instant::now();
        assert!(a.renew_leader(Some(&Status { optime: Some(Lsn(position)), ..Status::default() })).await.unwrap());
        assert!(b.load().await.unwrap().has_lock("a"));
        let last = b.last_renewal().unwrap();
        assert!(last.leader == "a" && last.noticed_at >= renewed_at, "{last:?}");
    }
    let last = b.last_renewal();
    let seen = b.load().await.unwrap();
    let node = node(&consul);
    remove_node(&consul, &node);
    assert!(b.load().await.unwrap().is_unlocked(), "the session of a has ended with its node");
    assert_eq!(b.last_renewal(), last, "the lease of a has not");

    // `b` has decided by a snapshot from before another renewal.
    restore_node(&consul, &node);
    assert!(a.renew_leader(None).await.unwrap(), "no other member has led since");
    remove_node(&consul, &node);
    restore_node(&consul, &node);
    assert!(!b.acquire_leader(Some(&seen.sync)).await.unwrap());
    let unlocked = b.load().await.unwrap();
    assert!(unlocked.is_unlocked() && b.acquire_leader(Some(&unlocked.sync)).await.unwrap());

    // `b` is forgotten, too. Now `a` may lack what `b` has acknowledged.
    remove_node(&consul, &node);
    restore_node(&consul, &node);
    assert!(!a.renew_leader(None).await.unwrap());
    assert!(b.renew_leader(None).await.unwrap() && b.release_leader(None).await.unwrap());
    assert!(a.load().await.unwrap().is_unlocked());
    assert_eq!(a.last_renewal(), None, "b has released the key");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_that_consul_has_removed_is_registered_again() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single("");
    let timing = Timing { ttl: Duration::from_secs(2), ..LONG };
    let listed = ConsulConfig { register_service: true, ..section(&consul) };
    let dcs = member(listed, "a", timing);
    let touch = async |state: &str| {
        let value = json!({"conn_url": "postgres://127.0.0.1:5433/postgres", "role": "primary", "state": state,
            "api_url": "http://127.0.0.1:8009/patroni"});
        dcs.touch_member(&object(value)).await.unwrap();
    };
    let is_listed = || consul.body("GET", "agent/services", "").contains("demo/a");
    let remove = || consul.body("PUT", "agent/service/deregister/demo%2Fa", "");
    touch("running").await;
    assert!(is_listed());
    remove();
    assert!(!is_listed());
    let mut wait = Wait::at_most(SOON);
    while !is_listed() {
        assert!(wait.pause().await, "the service is missing");
        touch("running").await;
    }
    // PostgreSQL was restarted.
    remove();
    touch("starting").await;
    assert!(!is_listed());
    touch("running").await;
    assert!(is_listed());
}

/// A request that the agent has given up may reach Consul after later ones.
#[tokio::test(flavor = "multi_thread")]
async fn a_service_with_an_outdated_role_is_registered_again() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single("");
    let proxy = Proxy::new(consul.url().replace("http://", "")).await;
    let entry =
        |tags: Value| json!({"Name": "demo", "ID": "demo/a", "Address": "127.0.0.1", "Port": 5433, "Tags": tags});
    let arrive = |tags: Value| consul.body("PUT", "agent/service/register", &entry(tags).to_string());
    let tags = || {
        let services: Value = serde_json::from_str(&consul.body("GET", "agent/services", "")).unwrap();
        services["demo/a"]["Tags"].clone()
    };
    let value = object(json!({"conn_url": "postgres://127.0.0.1:5433/postgres", "role": "primary", "state": "running",
        "api_url": "http://127.0.0.1:8009/patroni"}));
    let (correct, outdated) = (json!(["primary", "master"]), json!(["replica"]));
    // The limit is below the long `ttl`, after which the agent would look in any case.
    let wait_correct = async |dcs: &dyn Leadership| {
        let mut wait = Wait::at_most(LONG.ttl / 2);
        while tags() != correct {
            assert!(wait.pause().await, "{} is outdated", tags());
            dcs.touch_member(&value).await.unwrap();
        }
    };

    // Consul loses the answer, so the agent looks at once.
    let listed =
        ConsulConfig { register_service: true, url: format!("http://{}", proxy.address()), ..section(&consul) };
    let dcs = member(listed.clone(), "a", LONG);
    proxy.set(Mode::DropResponses);
    dcs.touch_member(&value).await.unwrap_err();
    proxy.set(Mode::Closed);
    dcs.touch_member(&value).await.unwrap_err();
    proxy.set(Mode::Open);
    // A new session is a reason to register, too.
    for _ in 0..2 {
        dcs.touch_member(&value).await.unwrap();
    }
    assert_eq!(tags(), correct);
    arrive(outdated.clone());
    wait_correct(&*dcs).await;

    // Otherwise the agent looks once per `ttl`.
    let often = Timing { ttl: Duration::from_secs(4), loop_wait: Duration::from_millis(200), ..LONG };
    let dcs = member(listed, "a", often);
    let run_for = async |time| {
        let began = Instant::now();
        while began.elapsed() < time {
            sleep(Duration::from_millis(100)).await;
            dcs.touch_member(&value).await.unwrap();
        }
    };
    run_for(2 * often.ttl).await;
    arrive(outdated);
    wait_correct(&*dcs).await;
    // Another program has added a tag.
    let extended = json!(["primary", "master", "blue"]);
    arrive(extended.clone());
    run_for(2 * often.ttl).await;
    assert_eq!(tags(), extended);
}

/// The servers of another data centre do not know the node of the Consul agent.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_in_another_data_centre_is_explained() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single("");
    let mut wait = Wait::at_most(SOON);
    while !consul.body("GET", "catalog/nodes", "").contains("Node") {
        assert!(wait.pause().await, "the agent does not register its node");
    }
    let node = node(&consul);
    for (dc, words) in [(Some("dc1"), "`consul.dc` must name the agent's own data centre"), (None, "(yet)")] {
        let mut wait = Wait::at_most(SOON);
        // The agent restores its node, so that a session may be created. On a busy machine, the last try may time out.
        loop {
            remove_node(&consul, &node);
            let dcs = member(ConsulConfig { dc: dc.map(str::to_owned), ..section(&consul) }, "a", LONG);
            let answer = dcs.acquire_leader(None).await;
            if matches!(answer, Err(DcsError::Unavailable { .. })) && format!("{answer:?}").contains(words) {
                break;
            }
            assert!(wait.pause().await, "no error with '{words}', at last {answer:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_names_settings_that_end_sessions_early() {
    if !is_installed() {
        return;
    }
    let consul = Consul::single("");
    let config = DcsConfig::Consul(Box::new(section(&consul)));
    let health_check = open_health_check(&config, &DEMO, LONG).unwrap();
    let remarks = async || health_check.check_health().await.unwrap().remarks.join(" ");
    let found = remarks().await;
    assert!(found.contains("`cleanup_dead_servers`"), "{found}");
    let mut autopilot: Value =
        serde_json::from_str(&consul.body("GET", "operator/autopilot/configuration", "")).unwrap();
    autopilot["CleanupDeadServers"] = json!(false);
    consul.body("PUT", "operator/autopilot/configuration", &autopilot.to_string());
    let found = remarks().await;
    assert!(!found.contains("ends the session"), "{found}");
}
