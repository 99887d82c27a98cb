//! A standby must receive WAL, but its upstream may disappear without closing the connection: a server that was
//! restarted behind a broken network, or a host that lost power. Neither PostgreSQL nor the operating system reports
//! that in time.

use crate::backoff;
use crate::context::Context;
use crate::decision::Step;
use crate::memory::{Condition, StalledReceiver};
use pgherd_cluster::{FollowChange, Lsn, Upstream, WalReceiver, as_ms};

/// A wait for WAL of this length is logged and shown to operators. A restart of the upstream takes less time.
const LONG_WAIT_MS: u64 = 10_000;

/// The longest time between two attempts to end a long wait. The upstream may have been unreachable at the last one.
const MAX_REPAIR_INTERVAL_MS: u64 = 60_000;

/// The minimum time for a receiver to connect, however short `ttl` is.
const MIN_RECEIVER_TIMEOUT_MS: u64 = 3_000;

/// How soon the agent looks whether other clients hold up a replay that it has released.
const RELEASE_RECHECK_MS: u64 = 200;

/// Polls until this standby streams: no event reports that, but commits may wait for this standby. On its own a standby
/// waits for `wal_retrieve_retry_interval` after each attempt, while a crashed primary is back much sooner. A standby
/// with a pending restart is not made to retry, because WAL of a primary with higher parameters would end it.
pub(super) fn await_stream(cx: &mut Context<'_>, upstream: Option<&Upstream>, change: FollowChange) {
    let Some(monitor) = cx.monitor() else { return };
    let Some((upstream, source)) = upstream.and_then(|upstream| Some((upstream, address(upstream)?))) else {
        return abandon_wait(cx);
    };
    check_receiver(cx, upstream);
    release_replay(cx, monitor.is_streaming());
    // A delayed standby asks for no WAL while it replays what it has.
    if monitor.is_streaming() || (monitor.is_delaying && monitor.receiver.is_none()) {
        return finish_wait(cx);
    }
    // At the end of a timeline, the receiver waits for the next attempt instead of ending.
    let is_idle = monitor.receiver.as_ref().is_none_or(|receiver| receiver.status.as_deref() == Some("waiting"));
    let may_ask = is_idle && cx.instance().pending_restart.is_empty();
    if may_ask && change == FollowChange::None {
        cx.step(Step::RetryStream);
    }
    backoff::recheck(cx, Condition::Stream, &source);
    end_long_wait(cx, upstream, &source);
}

/// Ends the queries that hold up the replay if others wait for this server: commits or a whole standby cluster for its
/// stream, or the other site for the replay of its last WAL. Otherwise `max_standby_streaming_delay` decides.
fn release_replay(cx: &mut Context<'_>, is_streaming: bool) {
    let is_stream_awaited = cx.has_lock() || (cx.is_sync_mode() && !cx.seen.node.tags.nosync());
    let other_leader = cx.seen.sites().and_then(|sites| sites.contact.present_leader());
    let is_next_writer = cx.has_lock() && other_leader.is_some_and(|leader| leader.is_changing);
    let is_awaited = is_next_writer || (is_stream_awaited && !is_streaming);
    if is_awaited && !cx.is_paused() && cx.monitor().is_some_and(|monitor| monitor.is_replay_held) {
        cx.step(Step::ReleaseReplay);
        cx.wake_within(RELEASE_RECHECK_MS);
    }
}

fn address(upstream: &Upstream) -> Option<String> {
    let port = upstream.port.map(|port| port.to_string()).unwrap_or_default();
    Some(format!("{}:{port}", upstream.host.as_ref()?))
}

/// A server without an upstream waits for no WAL. If it soon follows the same upstream again, that is a new wait.
pub(crate) fn abandon_wait(cx: &mut Context<'_>) {
    cx.memory.stream.connecting_since = None;
    cx.memory.backoffs.remove(&Condition::Stream);
}

/// Ends the wait. A stream that breaks off within a moment does not count.
fn finish_wait(cx: &mut Context<'_>) {
    backoff::satisfied(cx, Condition::Stream);
    let waited = cx.memory.backoffs.get(&Condition::Stream).filter(|waited| waited.has_settled(cx.now()));
    let waited_ms = waited.and_then(|it| Some(it.met_since_ms?.saturating_sub(it.since_ms + it.met_ms)));
    let Some(waited_ms) = waited_ms else { return };
    if cx.memory.stream.connecting_since.take().is_some() {
        cx.info(format!("The wait for WAL is over, it took {} s", waited_ms / 1000));
    }
}

/// Reports a long wait and repairs its cause: again when the wait has become twice as long, and at least once a minute.
fn end_long_wait(cx: &mut Context<'_>, upstream: &Upstream, source: &str) {
    let Some(waited) = cx.memory.backoffs.get(&Condition::Stream) else { return };
    let (waited_ms, has_streamed) = (cx.now().saturating_sub(waited.since_ms + waited.met_ms), waited.met_ms > 0);
    let began_ms = cx.seen.wall_ms.saturating_sub_unsigned(waited_ms);
    let stream = &mut cx.memory.stream;
    if waited_ms < LONG_WAIT_MS {
        stream.repaired_wait_ms = 0;
        return;
    }
    if stream.connecting_since.is_none() {
        (stream.connecting_since, stream.repaired_wait_ms) = (Some(began_ms / 1000), 0);
    }
    let interval_ms = stream.repaired_wait_ms.min(MAX_REPAIR_INTERVAL_MS);
    if waited_ms < stream.repaired_wait_ms.saturating_add(interval_ms) {
        return;
    }
    stream.repaired_wait_ms = waited_ms;
    let exception = if has_streamed { ", except for moments" } else { "" };
    let line = format!("No WAL has come from {} ({source}) for {} s{exception}", upstream.name(), waited_ms / 1000);
    cx.step(Step::RepairStream { upstream: upstream.clone(), line });
}

/// The problem of a WAL receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReceiverStall {
    /// Its upstream has not responded yet.
    Connecting,
    /// It reports that it streams, but the upstream has more WAL.
    Behind,
}

fn receiver_stall(
    cx: &Context<'_>,
    upstream: &Upstream,
    receiver: &WalReceiver,
    received: Lsn,
) -> Option<ReceiverStall> {
    match receiver.status.as_deref() {
        Some("streaming") => is_behind(cx, upstream, receiver, received).then_some(ReceiverStall::Behind),
        // The receiver waits for its own server, or is ending.
        None | Some("waiting" | "stopping" | "stopped") => None,
        Some(_) => Some(ReceiverStall::Connecting),
    }
}

/// Terminates a WAL receiver that has received nothing for a third of `ttl`. If the next one has the same problem it
/// gets more time, because the network may be slow. Nothing is terminated in maintenance mode.
fn check_receiver(cx: &mut Context<'_>, upstream: &Upstream) {
    let before = cx.memory.stream.stalled_receiver.take();
    let Some(monitor) = cx.monitor().filter(|_| !cx.is_paused()) else { return };
    let Some((receiver, pid)) = monitor.receiver.as_ref().and_then(|receiver| Some((receiver, receiver.pid?))) else {
        return;
    };
    let received = monitor.position();
    let Some(stall) = receiver_stall(cx, upstream, receiver, received) else {
        if monitor.is_streaming() {
            cx.memory.stream.terminated_receivers = 0;
        }
        return;
    };
    let before = before.filter(|before| (before.pid, before.received) == (pid, received));
    let since_ms = before.map_or(cx.now(), |before| before.since_ms);
    // Some WAL may have arrived that does not count as received yet.
    let silent_ms = receiver.silent_ms.unwrap_or(u64::MAX).min(cx.now().saturating_sub(since_ms));
    let receiver_timeout_ms = receiver_timeout_ms(cx, upstream, stall);
    if silent_ms < receiver_timeout_ms {
        cx.memory.stream.stalled_receiver = Some(StalledReceiver { pid, received, since_ms });
        return cx.wake_within(receiver_timeout_ms - silent_ms);
    }
    let what = match stall {
        ReceiverStall::Connecting => "cannot connect to its upstream",
        ReceiverStall::Behind => "receives nothing although its upstream has more WAL",
    };
    cx.warn(format!(
        "Terminating the WAL receiver (pid {pid}) after {} s, so that it reconnects: it {what}",
        silent_ms / 1000
    ));
    cx.step(Step::TerminateWalReceiver(pid));
    cx.memory.stream.terminated_receivers = cx.memory.stream.terminated_receivers.saturating_add(1);
}

/// How long a receiver may receive nothing. The limit for one that is connecting is one `ttl`, so that the end of an
/// outage is noticed soon. With several hosts, it needs up to one `ttl` more to get past each lost one.
fn receiver_timeout_ms(cx: &Context<'_>, upstream: &Upstream, stall: ReceiverStall) -> u64 {
    let ttl_ms = as_ms(cx.settings().ttl);
    let first = (ttl_ms / 3).max(MIN_RECEIVER_TIMEOUT_MS);
    let grown = first.saturating_mul(1 << cx.memory.stream.terminated_receivers.min(4));
    let further_hosts = upstream.host.as_deref().unwrap_or_default().matches(',').count() as u64;
    match stall {
        ReceiverStall::Connecting => grown.min(ttl_ms.max(first)).saturating_add(ttl_ms.saturating_mul(further_hosts)),
        ReceiverStall::Behind => grown,
    }
}

/// Whether the upstream has published a position or a timeline that has not arrived here. The replayed position does
/// not matter, because replay may be paused, delayed or slow.
fn is_behind(cx: &Context<'_>, upstream: &Upstream, receiver: &WalReceiver, received: Lsn) -> bool {
    let Some(view) = cx.view() else { return false };
    let Some(member) = upstream.member.as_ref().and_then(|name| view.member(name)) else { return false };
    let optime = if view.has_lock(&member.name) { view.last_lsn() } else { Lsn::ZERO };
    let is_later = member.timeline().zip(receiver.timeline).is_some_and(|(theirs, ours)| theirs > ours);
    is_later || member.xlog_location().unwrap_or(Lsn::ZERO).max(optime) > received
}
