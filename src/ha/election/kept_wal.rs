//! How much of a member's WAL the cluster has kept.
//!
//! A former leader or a standby that is not rewound yet may have the highest position, but on an abandoned timeline.
//! If it took over, all commits since the fork would be lost. A delayed standby is in that state for as long as its
//! delay.

use pgherd_cluster::{ClusterView, Lsn, Timeline, UnfinishedJob};
use pgherd_config::Dynamic;

use crate::context::Context;

/// The position that counts in an election: `position`, or the point at which the cluster has left `timeline`.
///
/// A standby requests the WAL of a later timeline only when its replay has reached the fork. So WAL beyond the fork is
/// abandoned if the standby still reports the earlier timeline.
pub(crate) fn kept_position(view: &ClusterView, settings: &Dynamic, timeline: Option<Timeline>, position: Lsn) -> Lsn {
    // `/sync` decides who has all acknowledged commits. The source of a standby cluster may return to any timeline.
    if !view.sync.is_empty() || settings.is_standby_cluster() {
        return position;
    }
    let Some(timeline) = timeline.filter(|timeline| Some(*timeline) < view.timeline()) else { return position };
    let lines = view.history.as_ref().map(|history| history.lines()).unwrap_or_default();
    // A timeline without a line was skipped, or `max_timelines_history` has removed it. Its fork is no later than this.
    let line = lines.iter().rfind(|line| line.timeline <= timeline).or(lines.first());
    line.map_or(position, |line| position.min(line.switch))
}

/// [`kept_position`] as this member sees the cluster.
pub(super) fn kept(cx: &Context<'_>, timeline: Option<Timeline>, position: Lsn) -> Lsn {
    // `/history` is about the data that the restored or upgraded ones have replaced.
    let view = cx.view().filter(|_| cx.instance().unfinished != Some(UnfinishedJob::Restored));
    view.map_or(position, |view| kept_position(view, cx.settings(), timeline, position))
}
