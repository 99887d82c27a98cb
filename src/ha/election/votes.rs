//! Compares this member's WAL position with those of the others, and counts the votes in quorum mode.

use std::collections::BTreeMap;

use crate::context::Context;
use pgherd_cluster::{Lsn, Member, MemberName, PeerAnswer, Timeline, UnfinishedJob};

use super::awaited::is_awaited;
use super::kept_wal::kept;
use super::preference::{Preference, note_change_of_site, preference};
use super::{
    Candidacy, DISCARDED, UNVERIFIED, ask_all_members, is_earlier_timeline, is_other_timeline, is_outside_topology,
    is_planned, is_recently_unlocked, limitation,
};

/// The beginning of the note about a vote.
pub(crate) const GOT_VOTE: &str = "Got quorum vote from";

/// Compares the positions. Unreachable peers do not prevent a candidacy. `is_named`: an operator has named this member,
/// so sites and priorities do not prevent it either.
pub(super) fn compare(
    cx: &mut Context<'_>,
    members: &BTreeMap<MemberName, Member>,
    check_lag: bool,
    is_named: bool,
) -> Candidacy {
    let Some(view) = cx.view() else { return Candidacy::StandDown };
    cx.memory.race.awaited = None;
    let Some(own) = cx.position() else {
        cx.info("not racing: the WAL position of the local server is unknown");
        return Candidacy::StandDown;
    };
    let timeline = cx.timeline();
    // `/history` is about the data that the restored or upgraded ones have replaced.
    let is_restored = cx.instance().unfinished == Some(UnfinishedJob::Restored);
    if !is_named && !is_restored && cx.was_discarded(timeline, own) {
        cx.info(
            "not racing: the cluster was restored to an earlier point in time, and this member has later data. It is cloned \
             again when there is a leader; a manual failover to this member would keep its data",
        );
        return Candidacy::StandDown;
    }
    // The position that the last leader published is from before the restore.
    let check_lag = check_lag && !is_restored;
    // Without a leader, the members of a standby cluster stream from the remote primary. The last leader's position may
    // be on a timeline that was given up since.
    let check_lag = check_lag && !(cx.in_standby_cluster() && cx.monitor().is_some_and(|it| it.is_streaming()));
    let limit = cx.settings().maximum_lag_on_failover_bytes;
    if check_lag && view.last_lsn().bytes_since(kept(cx, timeline, own)) > limit {
        cx.info("My wal position exceeds maximum replication lag");
        return Candidacy::StandDown;
    }
    if !is_timeline_current(cx) {
        return Candidacy::StandDown;
    }
    let me = cx.me().clone();
    if members.keys().any(|name| *name != me) && cx.done().peers.is_none() {
        let _ = ask_all_members(cx);
        return Candidacy::Asking;
    }
    let none = BTreeMap::new();
    let answers = cx.done().peers.as_ref().unwrap_or(&none);
    let quorum = cx.is_quorum_active();
    let votes_at_start = if quorum && view.sync.matches(&me) { 0 } else { -1 };
    let mut vote_count = VoteCount { own, votes: votes_at_start, ahead: 0, lost: false, is_outranked: false, is_named };
    for name in members.keys().filter(|name| **name != me) {
        let in_voting_set = quorum && view.sync.matches(name);
        let by_key = cx.memory.cluster.members.get(name).is_some_and(|member| member.tags().nofailover());
        if by_key && !in_voting_set {
            cx.reject(name, "nofailover");
            continue;
        }
        if is_awaited(cx, name, answers.get(name), own) {
            vote_count.lost = true;
            cx.accept(name);
        } else {
            evaluate_peer(cx, name, answers.get(name), in_voting_set, &mut vote_count);
        }
    }
    if vote_count.lost {
        return Candidacy::StandDown;
    }
    // At the same position, a member with a higher priority gets no more votes than this one. So this one gives way
    // only if it has enough votes itself. Otherwise the last synchronous leader would wait forever for a voter that
    // cannot lead.
    let has_votes = !quorum || vote_count.votes >= i64::from(view.sync.quorum);
    let may_run = match has_votes {
        true => !vote_count.is_outranked,
        false => vote_count.ahead == 0 && view.sync.is_leader(&me),
    };
    if may_run {
        cx.accept(&me);
        if !is_named {
            note_change_of_site(cx);
        }
    }
    may_run.into()
}

struct VoteCount {
    own: Lsn,
    votes: i64,
    ahead: u32,
    lost: bool,
    /// Another member at the same position goes first.
    is_outranked: bool,
    /// An operator has named this member.
    is_named: bool,
}

fn evaluate_peer(
    cx: &mut Context<'_>,
    name: &MemberName,
    answer: Option<&PeerAnswer>,
    votes: bool,
    vote_count: &mut VoteCount,
) {
    let (answer, is_verified) = match answer {
        Some(PeerAnswer::Unverified(answer)) => (Some(&**answer), false),
        verified => (verified, true),
    };
    if let Some(why) = limitation(answer) {
        return cx.reject(name, why);
    }
    let Some(PeerAnswer::Answered { in_recovery, position, timeline, tags, .. }) = answer else { return };
    if !in_recovery {
        cx.warn(format!("Primary ({name}) is still alive"));
        vote_count.lost = true;
        return cx.reject(name, "is a running primary");
    }
    if !votes && is_outside_topology(cx, name) {
        return cx.reject(name, "not in the last leader's failsafe topology");
    }
    if cx.was_discarded(*timeline, *position) {
        return cx.reject(name, DISCARDED);
    }
    if !votes && stays_on_other_timeline(cx, *timeline) {
        return cx.reject(name, "on another timeline than the cluster's");
    }
    if is_decided_by_fork(cx, name, *timeline, *position, vote_count) {
        return;
    }
    // A former primary that continued to write after a standby was promoted may have a higher LSN than the new
    // timeline, but lacks what was acknowledged there. So a voter on a later timeline is always ahead.
    let own_timeline = cx.timeline();
    let is_later = votes && matches!((timeline, own_timeline), (Some(theirs), Some(own)) if *theirs > own);
    // Conversely, a voter on an earlier timeline has nothing that this member lacks. Otherwise both would wait for each
    // other forever.
    let is_among_voters = votes && cx.view().is_some_and(|view| view.sync.matches(cx.me()));
    let is_earlier = is_among_voters && matches!((timeline, own_timeline), (Some(theirs), Some(own)) if *theirs < own);
    if is_later || (*position > vote_count.own && !is_earlier) {
        vote_count.ahead += 1;
        cx.info(match is_later {
            true => format!("{name} is on a later timeline"),
            false => format!("Wal position of {name} is ahead of my wal position"),
        });
        if cx.is_sync_active() && cx.view().is_some_and(|view| view.sync.is_leader(name)) {
            cx.info("Ignoring the former leader being ahead of us");
        } else {
            vote_count.lost = true;
            cx.accept(name);
        }
        return;
    }
    if !is_verified {
        return cx.reject(name, UNVERIFIED);
    }
    if *position == Lsn::ZERO {
        return cx.reject(name, "has no WAL position");
    }
    let is_rival = *position == vote_count.own && !is_earlier && !vote_count.is_named;
    if is_rival && goes_first(cx, name, tags.failover_priority(), votes) {
        vote_count.is_outranked = true;
        cx.accept(name);
    } else {
        cx.reject(name, "not ahead of this node");
    }
    if votes {
        cx.info(format!("{GOT_VOTE} {name}"));
        vote_count.votes += 1;
    }
}

/// Whether the order of this member and the peer is not that of their positions, because one of them has abandoned WAL.
fn is_decided_by_fork(
    cx: &mut Context<'_>,
    name: &MemberName,
    timeline: Option<Timeline>,
    position: Lsn,
    vote_count: &mut VoteCount,
) -> bool {
    let (theirs, mine) = (kept(cx, timeline, position), kept(cx, cx.timeline(), vote_count.own));
    if theirs < mine && position >= vote_count.own {
        cx.info(format!("Ignoring the WAL of {name} after {theirs}, where the cluster has left its timeline"));
        cx.reject(name, "has WAL of an abandoned timeline");
        return true;
    }
    // Patroni and older agents compare only the positions, and would wait for this member for ever.
    let may_race = is_recently_unlocked(cx) && cx.memory.cluster.members.get(name).is_some_and(Member::runs_pgherd);
    if theirs > mine && position <= vote_count.own && may_race {
        cx.info(format!("{name} is ahead: the cluster has left the timeline of this node at {mine}"));
        vote_count.lost = true;
        cx.accept(name);
        return true;
    }
    false
}

/// Whether this member gives way to a peer at the same position: by [`preference`], and then by their priorities. The
/// former leader may have released the key, and then does not race.
fn goes_first(cx: &mut Context<'_>, name: &MemberName, theirs: i64, votes: bool) -> bool {
    let mine = cx.seen.node.tags.failover_priority();
    let is_former = is_former_leader(cx, name);
    let why = match preference(cx, name) {
        Preference::Theirs(_) if is_former => return false,
        Preference::Theirs(why) => why,
        Preference::Mine => return false,
        Preference::Neither if mine >= theirs => return false,
        Preference::Neither if is_former => {
            cx.info(format!(
                "Ignoring former leader {name} having priority {theirs} higher than this nodes {mine} priority"
            ));
            return false;
        }
        Preference::Neither => {
            format!(
                "{name} has equally tolerable WAL position and priority {theirs}, while this node has priority {mine}"
            )
        }
    };
    let counts = !cx.is_quorum_active() || votes;
    if counts {
        cx.info(why);
    }
    counts
}

fn is_former_leader(cx: &Context<'_>, name: &MemberName) -> bool {
    if cx.is_sync_active() {
        return cx.view().is_some_and(|view| view.sync.is_leader(name));
    }
    cx.memory.cluster.former_leader.as_ref() == Some(name)
}

/// Whether this peer does not race because of its timeline, however much WAL it has. That is so during a switchover,
/// and with `check_timeline`.
fn stays_on_other_timeline(cx: &Context<'_>, timeline: Option<Timeline>) -> bool {
    let is_planned = cx.view().and_then(|view| view.failover_request()).is_some_and(|it| is_planned(cx, it));
    (is_planned && is_other_timeline(cx, timeline)) || (checks_timeline(cx) && is_earlier_timeline(cx, timeline))
}

/// Whether only members on the cluster's timeline may lead.
fn checks_timeline(cx: &Context<'_>) -> bool {
    cx.settings().check_timeline && !cx.in_standby_cluster()
}

fn is_timeline_current(cx: &mut Context<'_>) -> bool {
    if !checks_timeline(cx) {
        return true;
    }
    let Some(cluster) = cx.view().and_then(|view| view.timeline()) else { return true };
    match cx.timeline() {
        None => {
            cx.info("Can not figure out my timeline");
            false
        }
        Some(own) if own < cluster => {
            cx.info(format!("My timeline {own} is behind last known cluster timeline {cluster}"));
            false
        }
        Some(_) => true,
    }
}
