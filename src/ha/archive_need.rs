//! Decides how long a promotion waits for the WAL archive, which is a source of commits like a member.

use pgherd_cluster::{ArchiveNeed, ClusterView, LeadershipEnd, Role};

use super::context::Context;
use super::decision::Step;

/// Tells the server what to expect from its archive, if it has one. The promotion follows.
pub(super) fn announce(cx: &mut Context<'_>, view: &ClusterView) {
    if cx.monitor().is_some_and(|monitor| monitor.has_restore_command) {
        cx.step(Step::ExpectFromArchive(need(cx, view)));
    }
}

fn need(cx: &Context<'_>, view: &ClusterView) -> ArchiveNeed {
    if cx.role() == Some(Role::StandbyLeader) {
        // A site that answers hands over only after this member has all its WAL.
        let has_handed_over = cx.seen.sites().is_some_and(|sites| sites.contact.present_leader().is_some());
        return if has_handed_over { ArchiveNeed::None } else { ArchiveNeed::Unlikely };
    }
    let (Some(takeover), Some(position)) = (&cx.memory.leader_change.takeover, cx.position()) else {
        return ArchiveNeed::Unlikely;
    };
    // A standby without a WAL receiver may not tell its timeline.
    let timeline = cx.timeline().or(cx.memory.cluster.timeline_owner.as_ref().map(|(timeline, _)| *timeline));
    if timeline.is_some_and(|own| Some(own) < view.timeline()) {
        return ArchiveNeed::Likely;
    }
    let is_behind = position < takeover.last_lsn;
    let is_received = |end: LeadershipEnd| {
        end.is_clean && Some(end.timeline) == timeline && end.wal_end.is_some_and(|end| end <= position)
    };
    if !is_behind && takeover.reported_end(view).is_some_and(is_received) {
        return ArchiveNeed::None;
    }
    // An operator may name any candidate, also with a DCS that is as old as that candidate's data.
    let is_forced = takeover.is_requested && takeover.old_key.is_none();
    // In a synchronous mode, the election has shown that this member has the acknowledged commits.
    let has_acknowledged = cx.is_sync_mode() && !takeover.is_requested;
    match is_forced || view.status.optime.is_none() || (is_behind && !has_acknowledged) {
        true => ArchiveNeed::Likely,
        false => ArchiveNeed::Unlikely,
    }
}
