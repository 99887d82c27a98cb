//! Refuses servers of another etcd. A new pod would create a second cluster there, behind the same services.

use super::members::Members;
use super::pods::items;
use super::values::{ChartValues, MemberSettings};
use crate::io::failure::Failure;

/// Succeeds if each server that the upgrade adds shows this cluster. `settings`: those in force.
pub(super) async fn check(values: &ChartValues, settings: &MemberSettings) -> Result<(), Failure> {
    let document = settings.document();
    let is_new = |host: &&String| items(&document["etcd3"]["hosts"]).all(|known| known != *host);
    let identity = async |settings: &MemberSettings| {
        let view = Members::open(values, settings)?.view().await?;
        Ok::<_, Failure>(view.system_id().map(|id| (id, view.leader_name().cloned())))
    };
    for host in values.etcd_hosts.iter().filter(is_new) {
        let refused = |what: &str| Failure::new(format!("etcd3.hosts: {host} {what}"));
        let found = identity(&settings.with_etcd_host(host)).await;
        let found = found.map_err(|why| refused("must answer with the present TLS settings and login").because(why))?;
        // The former addresses may be gone.
        if !identity(settings).await.map_or(found.is_some(), |present| present == found) {
            return Err(refused("does not have this cluster; for another etcd, uninstall the release first"));
        }
    }
    Ok(())
}
