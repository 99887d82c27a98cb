//! A failover by hand ignores the other members' WAL. It must not abandon WAL that can still be saved, unless the
//! operator was told who has it, and has agreed.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::SILENCE_LIMIT;
use crate::CtlError;
use crate::change::cluster_session::ClusterSession;
use crate::gather::survey::addresses;
use crate::plan::switchover::{HandoverKind, HandoverPlan};
use pgherd_answers::view::{Mode, bytes};
use pgherd_api::{Client, NodeStatus};
use pgherd_cluster::{ClusterView, Lsn, Member, MemberName, PeerAnswer, Timeline, WalOnDisk};

/// The last timeline of a member's WAL, if the member reports it, and the end of that WAL.
type WalEnd = (Option<Timeline>, Lsn);

/// How long a candidate may take to receive what a running primary has now. It receives the rest during the shutdown.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(3);
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// What the members say about the WAL of a candidate.
#[derive(Default)]
struct Findings {
    /// One sentence for each member that has, or may have, WAL that the candidate lacks.
    ahead: Vec<String>,
    /// One sentence for each member whose WAL is not known.
    unknown: Vec<String>,
    /// A primary still runs, so a switchover is possible.
    has_primary: bool,
}

/// Checks a failover before each request, because a lost member may return in the seconds between them.
#[derive(Default)]
pub(super) struct WalCheck {
    /// The warnings that were printed.
    told: BTreeSet<String>,
    /// The operator has given the WAL of other members up.
    is_given_up: bool,
}

impl WalCheck {
    /// Refuses a failover to a candidate that is behind a member that answers, or asks once more. `--force` only warns.
    /// Silent members only cause a warning, because a failover by hand is the way out when they are lost.
    pub(super) async fn protect(
        &mut self,
        session: &ClusterSession<'_>,
        view: &ClusterView,
        plan: &HandoverPlan,
        is_forced: bool,
    ) -> Result<(), CtlError> {
        let is_needed = |name: &&str| plan.kind == HandoverKind::Failover && may_lack_commits(view, name);
        let Some(candidate) = plan.candidate.as_deref().filter(is_needed).filter(|_| !self.is_given_up) else {
            return Ok(());
        };
        let found = ask_members(&session.context().api(SILENCE_LIMIT)?, view, candidate).await;
        found.unknown.into_iter().filter(|text| self.told.insert(text.clone())).try_for_each(|it| session.warn(&it))?;
        if found.ahead.is_empty() {
            return Ok(());
        }
        let (problem, why) =
            (format!("a failover to {candidate} may lose acknowledged commits"), found.ahead.join("; "));
        if session.is_confirmed(is_forced) && !is_forced {
            let way = match found.has_primary {
                true => format!("pgherdctl switchover {} --yes loses nothing", session.cluster),
                false => "name the member with the most WAL as --candidate, as soon as its server runs".to_owned(),
            };
            return Err(CtlError::new(problem).because(why).next(format!("{way}; --force gives these commits up")));
        }
        session.warn(&format!("{problem}: {why}"))?;
        session.context().confirm(&format!("Make {candidate} the leader nevertheless?"), is_forced).await?;
        self.is_given_up = true;
        Ok(())
    }
}

async fn ask_members(client: &Client, view: &ClusterView, candidate: &str) -> Findings {
    let ask = async |(name, api_url): (String, String)| Some((name, client.node_status(&api_url).await.ok()?));
    let mut statuses = Vec::from_iter(join_all(addresses(view).into_iter().map(ask)).await.into_iter().flatten());
    let own = statuses.iter().find(|(name, _)| name == candidate).and_then(|(_, status)| wal_end(status));
    let Some(mut own) = own else {
        let text = format!("{candidate} does not report its WAL, so it is unknown whether it has all commits");
        return Findings { unknown: vec![text], ..Findings::default() };
    };
    // A primary of an earlier timeline has been replaced.
    let is_current_primary = |status: &NodeStatus| {
        matches!(status.as_peer(), PeerAnswer::Answered { in_recovery: false, timeline, .. }
            if timeline.zip(own.0).is_none_or(|(theirs, own)| theirs >= own))
    };
    if !statuses.iter().any(|(_, status)| is_current_primary(status)) {
        let unknown =
            |name| format!("{name} does not answer, so it is unknown whether it has commits that {candidate} lacks");
        let unknown = silent_standbys(view, &statuses).into_iter().map(unknown).collect();
        return Findings { ahead: members_ahead(&statuses, candidate, own), unknown, has_primary: false };
    }
    // The primary has all commits, and a candidate that streams soon has what the primary has now.
    statuses.retain(|(_, status)| is_current_primary(status));
    let (began, api_url) = (Instant::now(), view.member(candidate).and_then(Member::api_url).unwrap_or_default());
    loop {
        let ahead = members_ahead(&statuses, candidate, own);
        if ahead.is_empty() || began.elapsed() >= CATCH_UP_LIMIT {
            return Findings { ahead, unknown: Vec::new(), has_primary: true };
        }
        sleep(ASK_AGAIN).await;
        own = client.node_status(api_url).await.ok().as_ref().and_then(wal_end).unwrap_or(own);
    }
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
        let known = wal_end(status).and_then(|(timeline, end)| match timeline.zip(own_timeline) {
            Some((theirs, own)) if theirs < own => None,
            Some((theirs, own)) if theirs > own => Some(format!("{name} has WAL of the later timeline {theirs}")),
            Some(_) | None => {
                (end > own_end).then(|| format!("{name} has {} more WAL", bytes(end.bytes_since(own_end))))
            }
        });
        // The WAL of a server that is about to start may end later than its agent can tell.
        let returns = matches!(status.as_peer(), PeerAnswer::Returning { .. });
        known.or_else(|| returns.then(|| format!("{name} does not run yet, and may have more WAL")))
    };
    statuses.iter().filter(|(name, _)| name != candidate).filter_map(sentence).collect()
}

/// Where the WAL of a running or stopped server ends.
fn wal_end(status: &NodeStatus) -> Option<WalEnd> {
    if let PeerAnswer::Answered { timeline, position, .. } = status.as_peer() {
        let of_primary = status.data.get("xlog").and_then(|xlog| xlog.get("location")?.as_u64());
        return Some((timeline, of_primary.map_or(position, Lsn)));
    }
    WalOnDisk::of(&status.data).and_then(|wal| Some((wal.timeline, wal.end?)))
}
