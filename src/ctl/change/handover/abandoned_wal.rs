//! A failover by hand ignores the other members' WAL. It must not abandon WAL that can still be saved, unless the
//! operator was told who has it, and has agreed.

use std::collections::BTreeSet;

use futures::future::join_all;

use super::SILENCE_LIMIT;
use crate::change::cluster_session::ClusterSession;
use crate::gather::survey::addresses;
use crate::plan::switchover::HandoverPlan;
use crate::{Context, CtlError};
use pgherd_answers::view::{Mode, bytes};
use pgherd_api::NodeStatus;
use pgherd_cluster::{ClusterView, Lsn, MemberName, PeerAnswer, Timeline, WalOnDisk};

/// The last timeline of a member's WAL, if the member reports it, and the end of that WAL.
type WalEnd = (Option<Timeline>, Lsn);

/// Refuses a failover to a candidate that is behind a member that answers, or asks once more. `--force` only warns.
/// Silent members only cause a warning, because a failover by hand is the way out when they are lost.
pub(super) async fn protect(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
    plan: &HandoverPlan,
    is_forced: bool,
) -> Result<(), CtlError> {
    let Some(candidate) = plan.candidate.as_deref().filter(|name| may_lack_commits(view, name)) else { return Ok(()) };
    let client = &context.api(SILENCE_LIMIT)?;
    let ask = async |(name, api_url): (String, String)| Some((name, client.node_status(&api_url).await.ok()?));
    let statuses = Vec::from_iter(join_all(addresses(view).into_iter().map(ask)).await.into_iter().flatten());
    // While a primary answers, the positions of its standbys still change.
    let is_primary = |status: &NodeStatus| matches!(status.as_peer(), PeerAnswer::Answered { in_recovery: false, .. });
    let own = statuses.iter().find(|(name, _)| name == candidate).and_then(|(_, status)| wal_end(status));
    let Some(own) = own.filter(|_| !statuses.iter().any(|(_, status)| is_primary(status))) else { return Ok(()) };
    for name in silent_standbys(view, &statuses) {
        session
            .warn(&format!("{name} does not answer, so it is unknown whether it has commits that {candidate} lacks"))?;
    }
    let ahead = members_ahead(&statuses, candidate, own);
    if ahead.is_empty() {
        return Ok(());
    }
    let (problem, why) = (format!("a failover to {candidate} may lose acknowledged commits"), ahead.join("; "));
    if session.is_confirmed(is_forced) && !is_forced {
        let next = format!("pgherdctl explain {} names the best way; --force gives these commits up", session.cluster);
        return Err(CtlError::new(problem).because(why).next(next));
    }
    session.warn(&format!("{problem}: {why}"))?;
    context.confirm(&format!("Make {candidate} the leader nevertheless?"), is_forced).await
}

/// A standby cluster gets the missing WAL from its source. Only outside quorum mode does each member in `/sync` have
/// all acknowledged commits.
fn may_lack_commits(view: &ClusterView, candidate: &str) -> bool {
    let mode = Mode::of(view.config_document());
    let has_all = mode.is_synchronous && !mode.is_quorum && view.sync.matches(candidate);
    !mode.is_standby_cluster && !has_all
}

/// The standbys without a status. `/sync` still names those whose keys have expired.
fn silent_standbys<'a>(view: &'a ClusterView, statuses: &[(String, NodeStatus)]) -> BTreeSet<&'a MemberName> {
    let names = view.members.iter().map(|member| &member.name).chain(&view.sync.voters);
    let has_answered = |name: &MemberName| statuses.iter().any(|(answered, _)| name.matches(answered));
    names.filter(|name| !view.has_lock(name) && !has_answered(name)).collect()
}

/// One sentence for each member that has, or may have, WAL that the candidate lacks.
fn members_ahead(statuses: &[(String, NodeStatus)], candidate: &str, (own_timeline, own_end): WalEnd) -> Vec<String> {
    let sentence = |(name, status): &(String, NodeStatus)| {
        // The WAL of a starting server may end later than its agent can tell.
        if matches!(status.as_peer(), PeerAnswer::Returning { .. }) {
            return Some(format!("{name} is starting, and may have more WAL"));
        }
        let (timeline, end) = wal_end(status)?;
        match timeline.zip(own_timeline) {
            Some((theirs, own)) if theirs < own => None,
            Some((theirs, own)) if theirs > own => Some(format!("{name} has WAL of the later timeline {theirs}")),
            Some(_) | None => {
                (end > own_end).then(|| format!("{name} has {} more WAL", bytes(end.bytes_since(own_end))))
            }
        }
    };
    statuses.iter().filter(|(name, _)| name != candidate).filter_map(sentence).collect()
}

/// Where the WAL of a standby or a stopped server ends.
fn wal_end(status: &NodeStatus) -> Option<WalEnd> {
    if let PeerAnswer::Answered { timeline, position, .. } = status.as_peer() {
        return Some((timeline, position));
    }
    WalOnDisk::of(&status.data).and_then(|wal| Some((wal.timeline, wal.end?)))
}
