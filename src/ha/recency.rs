//! Whether the local data are the present ones.
//!
//! Nothing in a data directory shows that it has returned from an image, a snapshot or a backup, and the DCS may have
//! returned with it. So data that the agent has not watched are *in doubt*: after its start, and after the server was
//! down in maintenance mode. Neither the leader key nor `/sync` ends the doubt, but only the other members: the data
//! follow their leader, or they have been asked and have no more WAL. Until then, the rules in `rules::in_doubt` keep
//! this member from writing WAL. A member that `/sync` names must also have caught up, because it may have confirmed
//! commits that these data lack. Any other one is a standby that lags, which the usual rules of a race know.
//!
//! A member that does not answer is awaited for one `ttl` from the start of the agent, because its host may be booting.
//! A longer wait would let one dead host keep a whole cluster down after each power failure.

use std::collections::BTreeMap;

use pgherd_cluster::{
    ClusterView, Lsn, Member, MemberName, PeerAnswer, Role, Timeline, UnfinishedJob, WalOnDisk, as_ms,
};

use super::context::Context;
use super::decision::Task;
use super::memory::RecencyMemory;
use super::observation::{EndedTask, LockOutcome, TaskOutcome};
use super::reason::{Ahead, Doubt, WalEnd};

/// The smallest size of a WAL page, in bytes. A server flushes up to the end of a record or of a page.
const MIN_PAGE_BYTES: u64 = 1024;

/// The data are in doubt from now on.
pub(super) fn doubt(cx: &mut Context<'_>) {
    let recency = &mut cx.memory.recency;
    (recency.is_in_doubt, recency.since_ms, recency.has_followed) = (true, cx.seen.now_ms, false);
    remember_members(cx);
}

/// The data are the present ones, or an operator has chosen them.
pub(super) fn confirm(cx: &mut Context<'_>) {
    cx.memory.recency = RecencyMemory::default();
}

/// Begins and ends the doubt by what this cycle has observed.
pub(super) fn update(cx: &mut Context<'_>) {
    if cx.is_paused() && !cx.is_alive() {
        // An operator may replace the data now.
        doubt(cx);
    }
    if !cx.memory.recency.is_in_doubt {
        return;
    }
    remember_members(cx);
    cx.memory.recency.source = None;
    let is_led = cx.view().and_then(ClusterView::leader_member).is_some_and(|it| it.role() == Some(Role::Primary));
    cx.memory.recency.has_followed |= is_led && !cx.has_lock() && takes_from_upstream(cx);
    let lacks_no_promise = |view: &ClusterView| cx.position() >= Some(view.last_lsn()) || !view.sync.matches(cx.me());
    let lacks_no_promise = cx.view().is_some_and(lacks_no_promise);
    let has_won = cx.done().acquire == Some(LockOutcome::Kept);
    let is_restored = cx.instance().unfinished == Some(UnfinishedJob::Restored);
    // The members of a standby cluster write no WAL, and the remote primary sends what they lack.
    let only_replays = cx.view().is_some() && cx.in_standby_cluster();
    let is_primary = cx.instance().is_primary() == Some(true) || cx.instance().is_promoting;
    if (cx.memory.recency.has_followed && lacks_no_promise) || has_won || is_restored || only_replays || is_primary {
        confirm(cx);
    }
}

/// Whether the server streams, or this agent has just copied the data from another member.
fn takes_from_upstream(cx: &Context<'_>) -> bool {
    let is_copy =
        |it: &EndedTask| matches!(it.task, Task::Clone { source: Some(_), .. }) && it.outcome == TaskOutcome::Done;
    cx.monitor().is_some_and(|it| it.is_streaming()) || cx.seen.ended.as_ref().is_some_and(is_copy)
}

/// A leader key from the past makes the agent forget members whose keys are missing, so they are kept here.
fn remember_members(cx: &mut Context<'_>) {
    let known = cx.memory.cluster.members.values().filter_map(|it| Some((it.name.clone(), it.api_url()?.to_owned())));
    let topology = cx.view().and_then(|view| view.failsafe.clone()).unwrap_or_default();
    let members = &mut cx.memory.recency.members;
    members.extend(topology.into_iter().chain(known));
    members.remove(&cx.seen.node.name);
}

/// Why data that end at `own` must not lead, if there is a reason. `Err`: the members must be asked first; the step is
/// ordered.
pub(super) fn examine(cx: &mut Context<'_>, view: &ClusterView, own: WalEnd) -> Result<Option<Doubt>, Asking> {
    let members = cx.memory.recency.members.clone();
    let none = BTreeMap::new();
    let answers = if members.is_empty() { &none } else { cx.ask(members.clone()).ok_or(Asking)? };
    let (mut ahead, mut unanswered, mut limit_ms) = (Vec::new(), Vec::new(), 0);
    for name in members.into_keys() {
        match standing(cx, view, &name, answers.get(&name), own) {
            Standing::Primary => return Ok(Some(Doubt::OtherPrimary(name))),
            Standing::Ahead(member) => ahead.push(member),
            Standing::Awaited { until_ms } if cx.awaits(Some(until_ms)) => {
                limit_ms = limit_ms.max(until_ms);
                unanswered.push(name);
            }
            Standing::Awaited { .. } | Standing::NotAhead => {}
        }
    }
    ahead.sort_by_key(|member| std::cmp::Reverse((member.end.timeline, member.end.position)));
    let published = published_position(cx, view, own).filter(|published| *published > own.position);
    Ok(if !ahead.is_empty() || published.is_some() {
        Some(Doubt::Behind { scope: cx.seen.node.scope.clone(), me: cx.me().clone(), own, ahead, published })
    } else if !unanswered.is_empty() {
        Some(Doubt::Unanswered { members: unanswered, limit_seconds: limit_ms / 1000 })
    } else {
        None
    })
}

/// The members are being asked.
pub(super) struct Asking;

/// Another member's WAL, compared with the local one.
enum Standing {
    Primary,
    Ahead(Ahead),
    /// It may be ahead, and is awaited until this time, monotonic.
    Awaited {
        until_ms: u64,
    },
    NotAhead,
}

fn standing(
    cx: &Context<'_>,
    view: &ClusterView,
    name: &MemberName,
    answer: Option<&PeerAnswer>,
    own: WalEnd,
) -> Standing {
    let ttl_ms = as_ms(cx.settings().ttl);
    let key = view.member(name);
    let (on_disk, returns) = match answer {
        Some(PeerAnswer::Unverified(answer)) => return standing(cx, view, name, Some(answer), own),
        Some(PeerAnswer::Answered { in_recovery: false, .. }) => return Standing::Primary,
        Some(PeerAnswer::Answered { position, timeline, tags, .. }) => {
            let end = WalEnd { position: *position, timeline: *timeline };
            let (may_lead, needs_force) = (!tags.nofailover(), !view.sync.is_empty() && !view.sync.matches(name));
            let member = Ahead { name: name.clone(), end, is_running: true, may_lead, needs_force };
            return if is_ahead(cx, end, own) { Standing::Ahead(member) } else { Standing::NotAhead };
        }
        Some(PeerAnswer::Returning { wal, .. }) => (Some(*wal), true),
        None | Some(PeerAnswer::Unreachable(_)) => (key.and_then(|member| WalOnDisk::of(&member.data)), false),
    };
    let Some(end) = on_disk.and_then(|wal| Some(WalEnd { position: wal.end?, timeline: wal.timeline })) else {
        let is_empty = key.and_then(Member::role) == Some(Role::Uninitialized);
        return if is_empty { Standing::NotAhead } else { Standing::Awaited { until_ms: ttl_ms } };
    };
    if !is_ahead(cx, end, own) {
        Standing::NotAhead
    } else if was_primary(cx, own) {
        // A primary has all WAL of its standbys, so these data are certainly from the past.
        Standing::Ahead(Ahead { name: name.clone(), end, is_running: false, may_lead: false, needs_force: false })
    } else if returns {
        Standing::Awaited { until_ms: ttl_ms.max(as_ms(cx.settings().primary_start_timeout)) }
    } else {
        // A standby often lacks some WAL of a failed leader, which may never start again.
        Standing::NotAhead
    }
}

/// Whether WAL that ends at `end` may continue the local one. More WAL on an earlier timeline was abandoned. So may the
/// local WAL have been: a race compares the timelines, but with a key from the past there is none.
fn is_ahead(cx: &Context<'_>, end: WalEnd, own: WalEnd) -> bool {
    let is_earlier = matches!((end.timeline, own.timeline), (Some(theirs), Some(own)) if theirs < own);
    let is_later = cx.has_lock() && own.timeline.is_some() && end.timeline > own.timeline;
    (end.position > own.position || is_later) && !is_earlier && !cx.was_discarded(end.timeline, end.position)
}

/// Whether this member has written the end of its WAL itself.
fn was_primary(cx: &Context<'_>, own: WalEnd) -> bool {
    let owner = cx.memory.cluster.timeline_owner.as_ref();
    owner.is_some_and(|(timeline, owner)| owner == cx.me() && Some(*timeline) == own.timeline)
}

/// How much WAL this member has had on disk for certain, by `/status`: the leader publishes its own position there, and
/// the slots of its standbys. A slot may also have been created ahead of its standby, but not at the leader's position.
fn published_position(cx: &Context<'_>, view: &ClusterView, own: WalEnd) -> Option<Lsn> {
    let position = *view.status.slots.as_ref()?.get(&cx.me().slot_name())?;
    let is_last_timeline = own.timeline == Some(view.timeline().unwrap_or(Timeline(1)));
    let has_confirmed = cx.is_sync_active() && view.sync.is_voter(cx.me()) && position == view.last_lsn();
    // At the end of a page, the position may lie within a record that a crash has cut off.
    let ends_record = !position.0.is_multiple_of(MIN_PAGE_BYTES);
    (is_last_timeline && ends_record && (was_primary(cx, own) || has_confirmed)).then_some(position)
}
