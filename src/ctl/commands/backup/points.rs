//! The consistent points in `backup list` of a group.

use crate::CtlError;
use crate::change::cluster_session::ClusterSession;
use pgherd_answers::documents::ConsistentPointEntry;
use pgherd_answers::view::Groups;
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::citus::points::{ConsistentPoint, LEAD, MINUTE, Points, utc};
use pgherd_cluster::printable;
use pgherd_dcs::RecordKey;

/// The points for which this group has a backup. `since`: from when it can be restored, in seconds since the epoch.
pub(super) async fn read(
    session: &ClusterSession<'_>,
    since: Option<i64>,
) -> Result<Vec<ConsistentPointEntry>, CtlError> {
    let context = session.context();
    if !context.gateways().is_empty() {
        return session.warn("a login cannot read the consistent points; run this on a member").map(|()| Vec::new());
    }
    let coordinator = context.dcs(session.cluster, Groups::One(COORDINATOR.into()))?;
    let what = "could not read the consistent points".to_owned();
    let (value, _) = context.call_dcs(what, coordinator.read_record(RecordKey::Points)).await?;
    let entry = |point: &ConsistentPoint| {
        let (name, earliest, last) = match point.is_regular() {
            true => (None, (since? + LEAD + MINUTE - 1) / MINUTE * MINUTE, point.until),
            false => (Some(point.name()), since?, point.second),
        };
        let first = point.second.max(earliest);
        (first <= last).then_some(ConsistentPointEntry { name, first_epoch_seconds: first, last_epoch_seconds: last })
    };
    Ok(Points::read(&value).entries.iter().filter_map(entry).collect())
}

pub(super) fn lines(points: &[ConsistentPointEntry]) -> Vec<String> {
    let line = |point: &ConsistentPointEntry| {
        let (first, last) = (utc(point.first_epoch_seconds), utc(point.last_epoch_seconds));
        match &point.name {
            Some(name) => format!("  {first}: {}", printable::line(name)),
            None if first == last => format!("  {first}"),
            None => format!("  {first}, and each minute until {last}"),
        }
    };
    let head = match points {
        [] => "No point is known after these backups at which all groups agree.",
        _ => "All groups agree at these points; a restore needs the same groups, with earlier backups:",
    };
    std::iter::once(head.to_owned()).chain(points.iter().map(line)).collect()
}
