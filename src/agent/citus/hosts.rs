//! Takes the hosts of a drained group out of the cluster's own etcd. Otherwise, it could lose its majority when they
//! are switched off.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::serving::gateway::Gateway;
use pgherd_cluster::citus::is_removed;
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_io::failure::chain;

/// How long the other hosts may take to replace a server.
const REMOVAL_LIMIT: Duration = Duration::from_secs(60);

/// Waits until etcd does without the host of this member or replication slot. Returns whether it was one of its hosts.
pub(super) async fn release(gateway: &Gateway, group: u32, name: &str) -> Result<bool, String> {
    let Some(etcd) = gateway.own_etcd().await? else { return Ok(false) };
    let state = etcd.state().await?;
    let slot = |name: &str| MemberName::from(name).slot_name();
    let host = state.host_with_slot(&slot(name));
    if let Some(host) = host {
        let all = async { gateway.dcs().await?.load().await }.await.map_err(|error| chain(&error))?;
        // The host may have joined another group since an earlier drain, and be down for the moment.
        let others = all.workers.iter().filter(|(number, keys)| **number != group && !is_removed(keys));
        let mut expected = others.map(|(_, keys)| keys).chain([&*all]).flat_map(ClusterView::expected_names);
        if expected.any(|name| slot(&name) == slot(host)) {
            return Ok(false);
        }
        if let Some(why) = state.need_of(host).filter(|_| !state.silent_voters().is_empty()) {
            return Err(format!("{host} cannot leave: {why}"));
        }
        let runs = all.workers.get(&group).is_some_and(|keys| keys.member(host).is_some());
        if !etcd.remove_host_with(host, runs.into()).await? {
            return Ok(false);
        }
    }
    // An earlier attempt may have removed the host.
    let end = Instant::now() + REMOVAL_LIMIT;
    while !etcd.has_no_surplus().await {
        if Instant::now() >= end {
            return Err(format!("{name} may still have an etcd server, so leave its host on"));
        }
        sleep(REMOVAL_LIMIT / 300).await;
    }
    Ok(host.is_some())
}
