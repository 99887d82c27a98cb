//! The way out for a member that failsafe mode keeps from leading.

use pgherd_cluster::{ClusterView, MemberName};
use pgherd_config::Dynamic;
use pgherd_config::backup::shell_quote;

/// Why a member of a cluster without a leader does not lead even on request, and the way around that. `None`: failsafe
/// mode does not bar it.
pub fn barred_by_failsafe(cluster: &str, view: &ClusterView, member: &str) -> Option<(String, String)> {
    let settings = Dynamic::from_document(view.config_document()?).0;
    let topology =
        view.failsafe.as_ref().filter(|_| settings.failsafe_mode && !settings.pause && view.is_unlocked())?;
    if topology.is_empty() || topology.contains_key(member) {
        return None;
    }
    let others = Vec::from_iter(topology.keys().map(MemberName::as_str)).join(" or ");
    let why = format!("{member} was away, so in failsafe mode {others} may lead without the DCS and without asking it");
    let next = format!(
        "only if no primary runs on {others}: pgherdctl pause {cluster} --wait && pgherdctl failover {cluster} --candidate \
         {} --force && pgherdctl resume {cluster}   (may lose rows)",
        shell_quote(member)
    );
    Some((why, next))
}
