//! The way out for a member that failsafe mode keeps from leading.

use crate::view::{Groups, Step, Target};
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_config::Dynamic;

/// Why a member of a cluster without a leader does not lead even on request, and the way around that. `None`: failsafe
/// mode does not bar it.
pub fn barred_by_failsafe(cluster: &str, view: &ClusterView, member: &str) -> Option<(String, String)> {
    let (why, step) = way_around_failsafe(Target { cluster, groups: Groups::Plain }, view, member)?;
    Some((why, step.to_string()))
}

pub(crate) fn way_around_failsafe(target: Target<'_>, view: &ClusterView, member: &str) -> Option<(String, Step)> {
    let settings = Dynamic::from_document(view.config_document()?).0;
    let topology =
        view.failsafe.as_ref().filter(|_| settings.failsafe_mode && !settings.pause && view.is_unlocked())?;
    if topology.is_empty() || topology.contains_key(member) {
        return None;
    }
    let others = Vec::from_iter(topology.keys().map(MemberName::as_str)).join(" or ");
    let why = format!("{member} was away, so in failsafe mode {others} may lead without the DCS and without asking it");
    let failover = target.ctl("failover", &["--candidate", member, "--force"]);
    let step = target.ctl("pause", &["--wait"]).then(failover).then(target.ctl("resume", &[]));
    Some((why, step.lead(format!("only if no primary runs on {others}")).remark("may lose rows")))
}
