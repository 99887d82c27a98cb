//! What a leader publishes about the end of its leadership, and what its successor records about the change.
//! [`cluster::leader_change`](pgherd_cluster::leader_change) explains who knows what. Only one rule uses these
//! data: after a promotion, they decide whether the primary starts a new WAL segment.

use std::ops::Range;

use pgherd_cluster::{
    Cause, ClusterView, History, HistoryLine, LeaderChange, LeadershipEnd, Lsn, Member, MemberName, Monitor, PROMOTED,
    PeerAnswer, PostgresState, Role, StandbyNames, StopProgress, Timeline, as_ms,
};
use pgherd_config::dynamic::lease_margin;

use super::context::Context;
use super::decision::Step;
use super::memory::{DemoteMode, LeaderChangeMemory, Takeover};
use super::observation::LockOutcome;
use super::witness::PROMISE_MS;

/// Maximum time between the request to release the leader key and the moment when the new leader finds it free. Neither
/// member measures this time: the DCS writes the release and reports it, and the new leader reads the keys. That takes
/// milliseconds, but seconds on overloaded hosts, which are more common than clocks that differ by so little.
const RELEASE_MS: u64 = 3_000;

/// A demotion begins, or a leader whose server is no primary releases the key.
pub(super) fn demoted(cx: &mut Context<'_>, mode: DemoteMode) {
    // If a promotion fails or hangs, the leader's server is still a standby.
    let was_leader = cx.has_lock() || matches!(cx.role(), Some(Role::Primary | Role::Promoted));
    if !was_leader || cx.in_standby_cluster() || cx.memory.leader_change.end.is_some() {
        return;
    }
    let cause = match mode {
        DemoteMode::Graceful | DemoteMode::Immediate if cx.seen.is_leaving => Cause::Shutdown,
        DemoteMode::Graceful | DemoteMode::Cluster | DemoteMode::ClusterArchiving | DemoteMode::Site => Cause::Operator,
        DemoteMode::Immediate if was_stopped_by_hand(cx) => Cause::Operator,
        DemoteMode::Immediate if !cx.is_alive() && has_missed_deadline(cx) => Cause::Agent,
        DemoteMode::ImmediateNolock if cx.memory.start.is_recovering && has_missed_deadline(cx) => Cause::Agent,
        DemoteMode::Immediate => Cause::Server,
        // The key is that of an earlier agent, and this one does not know how that has ended.
        DemoteMode::ImmediateNolock if has_only_found_key(cx) => Cause::Unknown,
        DemoteMode::ImmediateNolock => Cause::Lease,
        DemoteMode::Offline => Cause::Dcs,
    };
    let owned = cx.memory.cluster.timeline_owner.as_ref().map(|(timeline, _)| *timeline);
    let Some(timeline) = cx.timeline().or(owned) else { return };
    // The DCS may have been lost right after the promotion. The executor repeats the write for a minute.
    if let Some(mut takeover) = cx.memory.leader_change.takeover.take_if(|takeover| takeover.recorded.is_none()) {
        record_takeover(cx, &mut takeover, timeline, None);
        cx.memory.leader_change.takeover = Some(takeover);
    }
    // A server that hangs has accepted no writes since long before the signal to stop.
    let hung_ms = cx.memory.leader_health.stall.map(|stall| stall.wal.unchanged_ms).filter(|ms| *ms > 0);
    // The server of a leader that was never promoted had no writes that could stop.
    let was_writable = cx.memory.leader_change.takeover.as_ref().is_none_or(|takeover| takeover.writable.is_some());
    let hung_ms = hung_ms.filter(|_| was_writable);
    cx.memory.leader_change.has_archived = cx.monitor().is_some_and(|monitor| monitor.is_archiving);
    cx.memory.leader_change.stopped_ms = hung_ms.map(|ms| cx.now().saturating_sub(ms));
    let at_ms = hung_ms.map(|ms| cx.seen.wall_ms.saturating_sub_unsigned(ms)).or_else(|| earlier_stop(cx, timeline));
    cx.memory.leader_change.end =
        Some(LeadershipEnd { at_ms, has_hung: hung_ms.is_some(), ..LeadershipEnd::new(timeline, cause) });
}

/// Whether the server was down before the demotion began, and before its guard had a reason to stop it. It has crashed
/// while that cycle waited for the DCS.
fn has_crashed_before_demotion(cx: &Context<'_>) -> bool {
    let (Some(demotion), Some(down_ms)) = (&cx.memory.demotion, cx.instance().down_ms) else { return false };
    demotion.mode == DemoteMode::Offline && cx.seen.leads() && cx.now().saturating_sub(down_ms) < demotion.began_ms
}

/// Whether this agent has just missed the deadline of its lease, at which the guard stops the server.
fn has_missed_deadline(cx: &Context<'_>) -> bool {
    let is_recent = |late_ms: u64| cx.now().saturating_sub(late_ms) < as_ms(cx.settings().ttl);
    cx.memory.leader_change.late_ms.is_some_and(is_recent)
}

/// Whether the leader key names this member, and its agent has neither won it nor led with it.
fn has_only_found_key(cx: &Context<'_>) -> bool {
    let has_led = matches!(cx.role(), Some(Role::Primary | Role::Promoted));
    cx.memory.recency.is_in_doubt && !has_led && cx.memory.leader_change.takeover.is_none()
}

/// Notices that the agent of a primary has stood still beyond the deadline of its lease.
fn note_deadline(cx: &mut Context<'_>) {
    let is_armed = cx.role() == Some(Role::Primary) && !cx.is_paused();
    let margin_ms = as_ms(lease_margin(cx.settings().ttl));
    let deadline_ms = cx.seen.leads_until_ms.filter(|_| is_armed).map(|until| until.saturating_sub(margin_ms));
    let before = std::mem::replace(&mut cx.memory.leader_change.deadline_ms, deadline_ms);
    if cx.view().is_some() && before.is_some_and(|deadline_ms| cx.now() >= deadline_ms) {
        cx.memory.leader_change.late_ms = Some(cx.now());
    }
}

fn note_dcs_outage(cx: &mut Context<'_>) {
    let (answers, outage) = (cx.view().is_some(), &mut cx.memory.leader_change.dcs_outage);
    match outage {
        Some((_, end_ms @ None)) => *end_ms = answers.then_some(cx.seen.now_ms),
        Some(_) | None if !answers => *outage = Some((cx.seen.wall_ms, None)),
        Some(_) | None => {}
    }
}

/// Whether too few of a primary's synchronous standbys are connected for its commits.
fn lacks_standbys(monitor: &Monitor) -> bool {
    let names = StandbyNames::parse(&monitor.synchronous_standby_names);
    let connected = monitor.senders.iter().filter(|sender| sender.flush_lsn.is_some());
    connected.filter(|sender| names.names.contains(&sender.application_name.to_lowercase())).count() < names.number
}

/// When the leader before this one stopped accepting writes, if this one never accepted any: the outage of its
/// successor began then. `None`: it did, or that leader has not reported it.
fn earlier_stop(cx: &Context<'_>, timeline: Timeline) -> Option<i64> {
    let takeover = cx.memory.leader_change.takeover.as_ref().filter(|takeover| takeover.writable.is_none())?;
    takeover.reported_end(cx.view()?).filter(|end| end.timeline == timeline)?.at_ms
}

/// Whether the server was shut down completely, and not by this agent. Crash recovery leaves the same control file.
fn was_stopped_by_hand(cx: &Context<'_>) -> bool {
    let (instance, start) = (cx.instance(), &cx.memory.start);
    let is_complete = instance.control.as_ref().is_some_and(|control| control.cluster_state == "shut down");
    is_complete && instance.state == Some(PostgresState::Crashed) && start.crash_recovery_tried_ms.is_none()
}

/// Remembers when the server of a demoted leader stopped accepting writes and whether it was shut down completely, and
/// when the server of a new leader began to accept them. Only the first measured time counts, so that the published
/// value does not change all the time.
pub(super) fn update(cx: &mut Context<'_>) {
    note_deadline(cx);
    note_dcs_outage(cx);
    let (now, wall_ms, down_ms) = (cx.now(), cx.seen.wall_ms, cx.instance().down_ms);
    let is_primary = cx.instance().is_primary() == Some(true);
    let writable_ms = cx.instance().writable_ms.unwrap_or(0);
    let running = cx.seen.task.as_ref().and_then(|running| running.progress);
    let progress = running.or_else(|| cx.seen.ended.as_ref()?.progress);
    let (lost_commits, served_ago_ms) = (cx.instance().lost_commits.as_ref(), cx.seen.served_ago_ms);
    if cx.other_leader().is_some() {
        (cx.memory.leader_change.may_lack_record, cx.memory.leader_change.from_another) = (false, None);
    }
    let (has_crashed, was_silent) = (has_crashed_before_demotion(cx), cx.instance().was_silent_at_stop);
    // A leader that is cut off from its standbys has acknowledged nothing since. An older wait is another outage.
    let waited_ms = cx.instance().commit_wait_ms.unwrap_or(0).min(as_ms(cx.settings().ttl));
    let commits = cx.monitor().map(|monitor| (lacks_standbys(monitor), !monitor.waiting_commits.is_empty()));
    let (replayed, monitored_ms) = (last_commit_ms(cx), now.saturating_sub(cx.instance().age_ms.unwrap_or(0)));
    let memory = &mut cx.memory.leader_change;
    memory.seen_commits = replayed.map(|last| (last, commit_before(memory.seen_commits, Some(last))));
    if let (Some(end), Some(StopProgress::ShutDown { .. })) = (&mut memory.end, progress) {
        end.is_clean = true;
    }
    if let (Some(end), Some(ago_ms)) = (&mut memory.end, served_ago_ms) {
        end.served_until_ms.get_or_insert(wall_ms.saturating_sub_unsigned(ago_ms));
    }
    if let Some(takeover) = memory.takeover.as_mut().filter(|_| is_primary) {
        let since = (now.saturating_sub(writable_ms), wall_ms.saturating_sub_unsigned(writable_ms));
        let (since_ms, _) = *takeover.writable.get_or_insert(since);
        match commits.filter(|_| !takeover.had_standbys) {
            Some((false, _)) => takeover.had_standbys = true,
            Some((true, true)) => takeover.commit_wait_ms = monitored_ms.saturating_sub(since_ms),
            Some((true, false)) | None => {}
        }
    }
    // A leader whose promotion has failed never accepted writes. They stopped with the leader before it.
    if let Some(lost) = lost_commits
        && let Some(end) = memory.end.as_mut().filter(|end| end.timeline == lost.timeline)
    {
        end.lost_commits.get_or_insert(lost.commits);
    }
    let was_writable = memory.takeover.as_ref().is_none_or(|takeover| takeover.writable.is_some());
    let down_ms = down_ms.filter(|_| was_writable).map(|ms| ms.saturating_add(waited_ms));
    // An agent that stood still has not seen when its server stopped, nor whether that stood still, too.
    let end = memory.end.as_mut().filter(|end| end.cause != Cause::Agent);
    if let (Some(end), None, Some(down_ms)) = (end, memory.stopped_ms, down_ms) {
        memory.stopped_ms = Some(now.saturating_sub(down_ms));
        end.at_ms = Some(wall_ms.saturating_sub_unsigned(down_ms));
        end.has_hung |= was_silent;
        end.cause = if has_crashed { Cause::Server } else { end.cause };
    }
}

/// When the last commit that this member's server has replayed was made, in milliseconds since the epoch.
fn last_commit_ms(cx: &Context<'_>) -> Option<i64> {
    Some(cx.monitor()?.replayed_timestamp.as_ref()?.parse::<jiff::Timestamp>().ok()?.as_millisecond())
}

/// The later of the `seen` commits that is not the `last` one.
fn commit_before(seen: Option<(i64, Option<i64>)>, last: Option<i64>) -> Option<i64> {
    let (later, earlier) = seen?;
    if Some(later) == last { earlier } else { Some(later) }
}

/// The leader's server has stopped without an order. If it is a primary again on the same timeline, this is forgotten.
pub(super) fn crashed(cx: &mut Context<'_>) {
    if matches!(cx.role(), Some(Role::Primary | Role::Promoted)) {
        demoted(cx, DemoteMode::Immediate);
        update(cx);
    }
}

/// The demotion that has just begun is due to the network, for which commits have waited since some time.
pub(super) fn cut_off(cx: &mut Context<'_>) {
    if let Some(end) = &mut cx.memory.leader_change.end {
        (end.cause, end.has_hung) = (Cause::Network, true);
    }
}

/// The leader key is being released. `wal_end`: the end of the stopped server's WAL, if it is known.
pub(super) fn released(cx: &mut Context<'_>, wal_end: Option<Lsn>) {
    // If no demotion has stopped the server, it has failed. If it goes on, it is a standby that was not promoted.
    let mode = if cx.is_alive() { DemoteMode::ImmediateNolock } else { DemoteMode::Immediate };
    demoted(cx, mode);
    update(cx);
    let now = cx.now();
    wal_end.into_iter().for_each(|wal_end| wal_ended(cx, wal_end));
    let memory = &mut cx.memory.leader_change;
    if let (Some(end), Some(stopped_ms)) = (&mut memory.end, memory.stopped_ms) {
        // An earlier attempt may not have reached the DCS.
        end.released_after_ms = Some(now.saturating_sub(stopped_ms));
    }
}

/// The end of the WAL of the stopped server is known.
pub(super) fn wal_ended(cx: &mut Context<'_>, wal_end: Lsn) {
    if let Some(end) = &mut cx.memory.leader_change.end {
        end.wal_end.get_or_insert(wal_end);
    }
}

/// The local server has WAL that the leader does not have. If this member was the old leader and its agent was killed,
/// this is all that it can report. The shutdown checkpoint follows the last record of the old leader.
pub(super) fn diverged(cx: &mut Context<'_>) {
    let control = cx.instance().control.as_ref().filter(|control| control.cluster_state == "shut down");
    let Some((timeline, checkpoint)) = control.and_then(|it| Some((it.checkpoint_timeline?, it.checkpoint))) else {
        return;
    };
    let end = cx.memory.leader_change.end.get_or_insert_with(|| LeadershipEnd::new(timeline, Cause::Unknown));
    if end.timeline == timeline && !begins_segment(checkpoint) {
        end.wal_end.get_or_insert(checkpoint);
    }
}

/// Whether this is the first record of a WAL segment. A server with an archive begins a new segment when it is shut
/// down, and how much of the last one it had used is not known then.
fn begins_segment(record: Lsn) -> bool {
    /// The smallest segment, in bytes.
    const SMALLEST: u64 = 1 << 20;
    /// The length of the header of a segment's first page, in bytes. Other pages have a shorter one.
    const HEADER: u64 = 40;
    record.0 % SMALLEST == HEADER
}

/// Returns what is remembered. Only the last takeover from another member stays, because that may yet report.
fn begin_anew(cx: &mut Context<'_>) -> LeaderChangeMemory {
    let mut memory = std::mem::take(&mut cx.memory.leader_change);
    let is_from_another = |it: &mut Takeover| it.recorded.is_some() && it.from.as_ref() != Some(&cx.seen.node.name);
    cx.memory.leader_change.from_another = memory.takeover.take_if(is_from_another).or(memory.from_another.take());
    memory
}

/// The DCS does not answer. If this member has just asked it for the leader key, it may have got that nevertheless.
pub(super) fn dcs_lost(cx: &mut Context<'_>) {
    let has_asked = matches!(cx.done().acquire, Some(LockOutcome::Unreachable(_)));
    // The old leader itself must keep its report for the next one.
    if let Some(view) = cx.view().filter(|_| has_asked && cx.memory.cluster.former_leader.as_ref() != Some(cx.me())) {
        key_acquired(cx, view);
    }
}

/// This member has created the leader key.
pub(super) fn key_acquired(cx: &mut Context<'_>, view: &ClusterView) {
    let LeaderChangeMemory { end: own_end, takeover: earlier, may_lack_record, seen_commits, dcs_outage, .. } =
        begin_anew(cx);
    if cx.is_primary() || cx.in_standby_cluster() {
        // This member begins no new timeline.
        cx.memory.leader_change.may_lack_record = may_lack_record;
        return;
    }
    let from = cx.memory.cluster.former_leader.clone();
    let is_own = from.as_ref() == Some(cx.me());
    let unlocked_ms = cx.memory.cluster.unlocked_since_ms.unwrap_or(cx.now());
    let is_same = |earlier: &Takeover| earlier.writable.is_none() && (is_own || earlier.unlocked_ms == unlocked_ms);
    if let Some(earlier) = earlier.filter(is_same) {
        // This member had the key before and was not promoted, so writes have stopped with the leader before it. Or
        // the cycle decides again, after it has deleted the request.
        let is_requested = earlier.is_requested || view.failover_request().is_some();
        cx.memory.leader_change.takeover = Some(Takeover { is_requested, ..earlier });
        return;
    }
    let peers = cx.done().peers.as_ref();
    let answer = from.as_ref().and_then(|from| peers?.get(from));
    let is_host_alive = match answer {
        Some(PeerAnswer::Answered { .. } | PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_)) => true,
        Some(PeerAnswer::Unreachable(why)) => why.contains("refused"),
        None => false,
    };
    let published = from.as_ref().and_then(|from| cx.memory.cluster.members.get(from)?.xlog_location());
    // A store that returns begins all leases anew.
    let lease_ms = as_ms(cx.settings().ttl) + RELEASE_MS;
    let was_not_renewed = |(_, end_ms): &(i64, Option<u64>)| end_ms.is_some_and(|ms| unlocked_ms <= ms + lease_ms);
    cx.memory.leader_change.takeover = Some(Takeover {
        dcs_lost_at_ms: dcs_outage.filter(was_not_renewed).map(|(at_ms, _)| at_ms),
        own_end: own_end.filter(|_| is_own),
        is_requested: view.failover_request().is_some() || is_way_back(cx, view),
        is_host_alive,
        cause_by_answer: answer.and_then(cause_by_answer),
        is_deposed: from.is_some() && cx.seen.fenced == from,
        resigned_for: cx.seen.handover.resignation.as_ref().filter(|(by, _)| from.as_ref() == Some(by)).map(|it| it.1),
        is_resumed: false,
        unlocked_ms,
        last_commit_ms: last_commit_ms(cx),
        earlier_commit_ms: commit_before(seen_commits, last_commit_ms(cx)),
        last_lsn: view.last_lsn().max(published.unwrap_or_default()),
        old_key: from.as_ref().and_then(|from| view.member(from)).cloned(),
        from,
        writable: None,
        commit_wait_ms: 0,
        had_standbys: false,
        recorded: None,
        recorded_wait_ms: 0,
    });
}

/// Whether this member takes the leader key because an operator has ordered the data from before an upgrade back.
fn is_way_back(cx: &Context<'_>, view: &ClusterView) -> bool {
    let upgrade = cx.settings().upgrade.as_ref();
    upgrade.is_some_and(|it| it.back_to.as_ref() == Some(cx.me()) && view.system_id().as_ref() == Some(&it.to_id))
}

/// Why the keys of the old leader have expired although its agent answers.
fn cause_by_answer(answer: &PeerAnswer) -> Option<Cause> {
    match answer {
        // The agent has demoted its server.
        PeerAnswer::Answered { in_recovery: true, .. } => Some(Cause::Dcs),
        // It may be doing so, or it has just been started again.
        PeerAnswer::Returning { .. } => Some(Cause::Unknown),
        PeerAnswer::Answered { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_) => None,
    }
}

/// This member still has the leader key and is promoted again: its server has stopped in between, without the DCS or
/// after a failure, and is a standby now.
pub(super) fn promoted_again(cx: &mut Context<'_>, view: &ClusterView) {
    let is_first = cx.memory.leader_change.takeover.as_ref().is_some_and(|takeover| takeover.writable.is_none());
    if is_first || cx.role() == Some(Role::StandbyLeader) {
        return;
    }
    let owner = cx.memory.cluster.timeline_owner.as_ref().map(|(_, owner)| owner.clone());
    let own_end = begin_anew(cx).end;
    // Without a report, the agent was restarted, perhaps after an election.
    let is_resumed = own_end.is_none();
    let reporter = || Some(last_leader_of(view, cx.timeline()?)?.0.clone());
    cx.memory.leader_change.takeover = Some(Takeover {
        from: if is_resumed { owner.or_else(reporter) } else { Some(cx.me().clone()) },
        own_end,
        is_resumed,
        is_requested: false,
        is_host_alive: true,
        cause_by_answer: None,
        is_deposed: false,
        resigned_for: None,
        unlocked_ms: cx.now(),
        dcs_lost_at_ms: None,
        last_commit_ms: last_commit_ms(cx),
        earlier_commit_ms: None,
        last_lsn: view.last_lsn(),
        old_key: None,
        writable: None,
        commit_wait_ms: 0,
        had_standbys: false,
        recorded: None,
        recorded_wait_ms: 0,
    });
}

/// The member that reports the end of its leadership on this timeline. A candidate whose promotion has failed does so,
/// too, but only the primary knows where the WAL ends.
fn last_leader_of(view: &ClusterView, timeline: Timeline) -> Option<(&MemberName, LeadershipEnd)> {
    let reports = view.members.iter().filter_map(|member| Some((&member.name, LeadershipEnd::of(member)?)));
    reports.filter(|(_, end)| end.timeline == timeline).max_by_key(|(_, end)| end.wal_end)
}

/// The change that an earlier agent may have made without a record. Nobody has measured the time without writes, so it
/// replaces no record that exists.
fn unrecorded(cx: &Context<'_>, view: &ClusterView, branch: &HistoryLine) -> Option<LeaderChange> {
    // After a restore, the last leader of that timeline is not the one before this member.
    let written = branch.timestamp.as_ref().filter(|_| branch.reason.trim() == PROMOTED)?;
    let (from, end) = last_leader_of(view, branch.timeline)?;
    Some(LeaderChange {
        timeline: cx.timeline()?,
        from: Some(from.clone()),
        to: cx.me().clone(),
        cause: end.cause,
        at_ms: written.parse::<jiff::Timestamp>().ok()?.as_millisecond(),
        pause_ms: None,
        is_pause_estimated: false,
        left_bytes: end.wal_end.map(|end| end.bytes_since(branch.switch)),
        left_commits: end.lost_commits,
    })
}

/// Whether the old leader reports that its server was shut down completely. Then no server has only the beginning of a
/// WAL record. A report about an earlier timeline does not count: since then, this member was the primary and crashed.
pub(super) fn was_clean(cx: &Context<'_>, view: &ClusterView) -> bool {
    let takeover = cx.memory.leader_change.takeover.as_ref();
    let timeline = cx.timeline();
    let is_last = |end: &LeadershipEnd| timeline.is_none_or(|timeline| timeline.0 == end.timeline.0 + 1);
    takeover.and_then(|takeover| takeover.reported_end(view)).is_some_and(|end| end.is_clean && is_last(&end))
}

/// Records the change that made this primary the leader. If the old leader reports more later, the record is completed.
pub(super) fn record(cx: &mut Context<'_>, view: &ClusterView) {
    (cx.memory.leader_change.end, cx.memory.leader_change.stopped_ms) = (None, None);
    let may_lack_record = std::mem::take(&mut cx.memory.leader_change.may_lack_record);
    // The history that was just read may not be in the snapshot yet.
    let read = cx.done().history.as_ref();
    let read =
        read.and_then(|(lines, written)| Some(HistoryLine { timestamp: written.clone(), ..lines.last()?.clone() }));
    let branch = read.or_else(|| view.history.as_ref()?.lines().pop());
    if let Some((timeline, branch)) = cx.timeline().zip(branch).filter(|(own, branch)| branch.timeline < *own) {
        if let Some(mut takeover) = cx.memory.leader_change.takeover.take() {
            record_takeover(cx, &mut takeover, timeline, Some(&branch));
            cx.memory.leader_change.takeover = Some(takeover);
        } else if may_lack_record && let Some(change) = unrecorded(cx, view, &branch) {
            cx.step(Step::RecordLeaderChange(change));
        }
    }
    if let Some(mut earlier) = cx.memory.leader_change.from_another.take() {
        let lines = view.history.as_ref().map(History::lines).unwrap_or_default();
        if let Some(timeline) = earlier.recorded.as_ref().map(|change| change.timeline) {
            record_takeover(cx, &mut earlier, timeline, lines.iter().rfind(|line| line.timeline < timeline));
        }
        cx.memory.leader_change.from_another = Some(earlier);
    }
}

/// `branch`: where `timeline` began. Without it, the WAL that was left behind is not known.
fn record_takeover(cx: &mut Context<'_>, takeover: &mut Takeover, timeline: Timeline, branch: Option<&HistoryLine>) {
    let ttl_ms = i64::try_from(cx.settings().ttl.as_millis()).unwrap_or(i64::MAX);
    let (view, is_synchronous) = (cx.view(), cx.settings().is_synchronous());
    let Some((writable_ms, at_ms)) = takeover.writable else { return };
    let old = view.map_or(takeover.old_key.as_ref(), |view| view.member(takeover.from.as_ref()?));
    let ended = branch.map_or(Timeline(timeline.0.saturating_sub(1)), |branch| branch.timeline);
    // Without a position of any leader in the DCS, the cluster begins with this promotion, and nothing has failed.
    let is_first = takeover.from.is_none() && takeover.last_lsn == Lsn::ZERO && !takeover.is_requested;
    if is_first || (takeover.is_resumed && is_of_other_site(cx, ended)) {
        return;
    }
    let end = takeover.own_end.clone().or_else(|| LeadershipEnd::of(old?)).filter(|end| end.timeline == ended);
    // A wait for the first standby is added once, when it is over.
    let commit_wait_ms = if takeover.had_standbys { takeover.commit_wait_ms } else { 0 };
    if let (None, Some(recorded)) = (&end, &takeover.recorded) {
        let change = recorded.clone();
        return publish(cx, takeover, change, commit_wait_ms);
    }
    let free_ms = writable_ms.saturating_sub(takeover.unlocked_ms);
    let is_own = takeover.from.as_ref() == Some(&cx.seen.node.name);
    let recorded = takeover.recorded.as_ref();
    // A deposed leader finds its key lost long after its server was frozen. That is neither the cause nor the time.
    // But one that was cut off from the DCS may have stopped its server, and only then its heartbeats.
    let silent_since = at_ms.saturating_sub_unsigned(free_ms + PROMISE_MS);
    let stopped_before = |end: &LeadershipEnd| end.cause == Cause::Dcs && end.at_ms.is_some_and(|at| at < silent_since);
    let is_late = |end: &LeadershipEnd| matches!(end.cause, Cause::Lease | Cause::Dcs) && !stopped_before(end);
    let own_stop = end.as_ref().filter(|end| !(takeover.is_deposed && is_late(end)));
    let cause = match own_stop {
        _ if takeover.is_requested => Cause::Operator,
        Some(end) if end.cause != Cause::Unknown => end.cause,
        _ => recorded.map_or_else(|| takeover.likely_cause(old), |recorded| recorded.cause),
    };
    // After a resignation, the witnesses have deleted the key before the old leader could.
    let has_released = !takeover.is_resumed && takeover.resigned_for.is_none();
    let released_after_ms = own_stop.and_then(|end| end.released_after_ms).filter(|_| has_released);
    // An agent that finds its lease over was suspended, and has only now seen that its server had stopped.
    let is_measured = |end: &&LeadershipEnd| is_own || end.cause != Cause::Lease || end.released_after_ms.is_some();
    let measured =
        own_stop.filter(is_measured).and_then(|end| measured_pause(end.at_ms, released_after_ms, at_ms, free_ms));
    // A leader that was cut off from its standbys has acknowledged nothing long before it stopped.
    let was_cut_off =
        is_synchronous && cause == Cause::Dcs && !takeover.is_host_alive && takeover.resigned_for.is_none();
    let waited = takeover.last_commit(at_ms, free_ms, ttl_ms).filter(|_| was_cut_off).map(|at| at.abs_diff(at_ms));
    let measured = measured.map(|ms| ms.max(waited.unwrap_or(0)));
    // A server that hangs is noticed up to a cycle late.
    let has_hung = own_stop.is_some_and(|end| end.has_hung);
    let measured = measured.map(|ms| if has_hung { takeover.since_last_commit(ms, at_ms, ttl_ms) } else { ms });
    let estimated = || match recorded {
        Some(recorded) => recorded.pause_ms,
        // This agent has not seen the last leader, so the outage began an unknown time before its start.
        None if is_own || takeover.from.is_none() => None,
        None => {
            // A DCS that starts with this agent begins the lease of a leader anew, however long ago that has failed.
            let is_seen = |pause_ms: &u64| pause_ms.saturating_add(RELEASE_MS) < writable_ms;
            let is_replayed = takeover.last_commit(at_ms, free_ms, ttl_ms).is_some();
            Some(takeover.estimated_pause(old, at_ms, free_ms, ttl_ms)).filter(|ms| is_replayed || is_seen(ms))
        }
    };
    // Unless its commits waited for a standby, a deposed leader has accepted writes that this member does not have.
    let frozen = end.as_ref().filter(|_| takeover.is_deposed && !is_synchronous);
    let measured = measured.or_else(|| frozen_pause(frozen?, at_ms, free_ms..estimated()?));
    let left = |end: Lsn| Some(end.bytes_since(branch?.switch));
    let published = || match recorded {
        Some(recorded) => recorded.left_bytes,
        None => left(takeover.last_lsn).filter(|bytes| *bytes > 0),
    };
    let change = LeaderChange {
        timeline,
        from: takeover.from.clone(),
        to: cx.seen.node.name.clone(),
        cause,
        at_ms,
        pause_ms: measured.or_else(estimated),
        is_pause_estimated: if measured.is_some() { has_hung } else { estimated().is_some() },
        left_bytes: end.as_ref().and_then(|end| left(end.wal_end?)).or_else(published),
        left_commits: end.and_then(|end| end.lost_commits),
    };
    publish(cx, takeover, change, commit_wait_ms);
}

/// Whether the other site was the writer on this timeline. A leader that has waited for its last WAL is promoted from
/// it as a replica, although no member here has failed. The record of the sites has that change.
fn is_of_other_site(cx: &Context<'_>, timeline: Timeline) -> bool {
    cx.settings().sites.as_ref().is_some_and(|record| Some(timeline) <= record.agreed.last_foreign_timeline())
}

/// Writes the record unless it is the same as before. `change` lacks the time in which the new leader's commits waited.
fn publish(cx: &mut Context<'_>, takeover: &mut Takeover, change: LeaderChange, commit_wait_ms: u64) {
    if takeover.recorded.as_ref() != Some(&change) || takeover.recorded_wait_ms != commit_wait_ms {
        let pause_ms = change.pause_ms.map(|ms| ms.saturating_add(commit_wait_ms));
        (takeover.recorded, takeover.recorded_wait_ms) = (Some(change.clone()), commit_wait_ms);
        cx.step(Step::RecordLeaderChange(LeaderChange { pause_ms, ..change }));
    }
}

/// How long there were no writes, in milliseconds. `at_ms`: when the new leader accepted them, by its own clock.
/// `free_ms`: how long before that it found the leader key free.
///
/// The sum of the durations that both members have measured is always a little too short. The difference of their
/// clocks is exact if these agree, as with NTP. So it counts if it is possible. `None`: the clocks differ, or an agent
/// that was suspended has only seen later that its server had stopped.
fn measured_pause(stopped_ms: Option<i64>, released_after_ms: Option<u64>, at_ms: i64, free_ms: u64) -> Option<u64> {
    let by_clocks = stopped_ms.map(|stopped| u64::try_from(at_ms.saturating_sub(stopped)).unwrap_or(0));
    let Some(after_ms) = released_after_ms else { return by_clocks.filter(|ms| *ms >= free_ms) };
    let at_least = after_ms.saturating_add(free_ms);
    let possible = at_least..=at_least.saturating_add(RELEASE_MS);
    Some(by_clocks.filter(|ms| possible.contains(ms)).unwrap_or(at_least))
}

/// How long there were no writes after the server of a deposed leader was frozen, in milliseconds. `None`: that is not
/// reported, or not `possible`, so the clocks differ.
fn frozen_pause(end: &LeadershipEnd, at_ms: i64, possible: Range<u64>) -> Option<u64> {
    u64::try_from(at_ms.saturating_sub(end.served_until_ms?)).ok().filter(|ms| possible.contains(ms))
}

impl Takeover {
    /// What the old leader reports about the end of its leadership.
    pub(super) fn reported_end(&self, view: &ClusterView) -> Option<LeadershipEnd> {
        self.own_end.clone().or_else(|| LeadershipEnd::of(view.member(self.from.as_ref()?)?))
    }

    /// The cause if the old leader has not reported one. `old`: its member key, if that still exists.
    fn likely_cause(&self, old: Option<&Member>) -> Cause {
        if let Some(cause) = self.resigned_for {
            return cause;
        }
        match old {
            _ if self.is_deposed => Cause::Host,
            Some(old) if !old.runs_pgherd() => Cause::Unknown,
            // The guard has released the leader key before the session ended: agent and server had ended.
            Some(old) if old.session.is_some() => Cause::Agent,
            _ => self.cause_by_answer.unwrap_or(if self.is_host_alive { Cause::Agent } else { Cause::Host }),
        }
    }

    /// The last replayed commit, if the old leader may have failed right after it. A lease lasts up to twice its `ttl`:
    /// it begins again if the leader of etcd was on the same host.
    fn last_commit(&self, at_ms: i64, free_ms: u64, ttl_ms: i64) -> Option<i64> {
        let earliest = at_ms.saturating_sub_unsigned(free_ms).saturating_sub(ttl_ms.saturating_mul(2));
        let earliest = self.dcs_lost_at_ms.map_or(earliest, |lost| earliest.min(lost.saturating_sub(ttl_ms)));
        self.last_commit_ms.filter(|commit| (earliest..=at_ms).contains(commit))
    }

    /// Extends a pause that ends at `at_ms` back to the last replayed commit, unless the clients were idle.
    fn since_last_commit(&self, pause_ms: u64, at_ms: i64, ttl_ms: i64) -> u64 {
        // A shorter gap lies between any two cycles.
        let has_woken = |earlier: &i64| self.last_commit_ms.is_some_and(|last| last.saturating_sub(*earlier) >= ttl_ms);
        let commits = [self.last_commit_ms, self.earlier_commit_ms.filter(has_woken)].into_iter().flatten();
        let mut since = commits.filter_map(|commit| u64::try_from(at_ms.saturating_sub(commit)).ok());
        since.find(|ms| (pause_ms..=pause_ms.saturating_add_signed(ttl_ms)).contains(ms)).unwrap_or(pause_ms)
    }

    /// How long there were no writes, in milliseconds, if the old leader has not reported it. The last replayed commit
    /// is the best evidence. Without recent commits, an expired lease was last renewed one `ttl` before its end.
    fn estimated_pause(&self, old: Option<&Member>, at_ms: i64, free_ms: u64, ttl_ms: i64) -> u64 {
        let free_since = at_ms.saturating_sub_unsigned(free_ms);
        let renewed = free_since.saturating_sub(ttl_ms);
        let has_expired = old.is_none_or(|old| old.session.is_none());
        let stopped = match self.last_commit(at_ms, free_ms, ttl_ms) {
            Some(commit) => commit.min(free_since),
            None if self.is_deposed => free_since.saturating_sub_unsigned(PROMISE_MS),
            None if has_expired => self.dcs_lost_at_ms.map_or(renewed, |lost| lost.min(renewed)),
            None => free_since,
        };
        u64::try_from(at_ms.saturating_sub(stopped)).unwrap_or(0)
    }
}
