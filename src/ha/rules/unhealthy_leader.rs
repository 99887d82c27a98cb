//! The leader's server does not work: another member takes over if one can. `docs/failures.md` lists
//! the conditions.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::election::failover_possible;
use crate::handover;
use crate::leader_health::{LeaderHealth, MAX_CRASHES, Progress, ServerStall};
use crate::memory::DemoteMode;
use crate::observation::LockOutcome;
use crate::reason::Line;
use pgherd_cluster::{Member, PostgresState, Role, as_ms};

use super::relaying;

/// A server that has worked for this long since the last failure counts as healthy again.
const HEALTHY_AFTER_MS: u64 = 60_000;

/// A server that has refused all connections for this long because of its disk does not recover on its own.
const DISK_FAILURE_MS: u64 = 10_000;

/// How soon a server is checked again that does not respond or does not end its recovery.
const RECHECK_MS: u64 = 1_000;

/// Decides while the leader's server does not work.
pub(crate) fn unhealthy_leader(cx: &mut Context<'_>) -> RuleResult {
    // A key that was created in this cycle is for a new attempt. An agent that cannot open files cannot ask the other
    // members either: a later rule leaves its key to expire.
    if !cx.has_lock() || cx.done().acquire.is_some() || cx.is_paused() || cx.instance().shortage.is_some() {
        return PASS;
    }
    let Some(why) = why(cx) else { return PASS };
    match cx.renewal() {
        None => return Flow::ask("the DCS to renew the lease"),
        Some(LockOutcome::Kept) => {}
        Some(LockOutcome::Lost | LockOutcome::Unreachable(_)) => return PASS,
    }
    if relaying::must_start(cx) {
        // A later rule starts it.
        return PASS;
    }
    // If the server can still be read, only a member that has all of its WAL may take over.
    let end = cx.position().filter(|_| works(cx) || relaying::is_relaying(cx));
    match failover_possible(cx, end, false) {
        None => Flow::ask("the members whether one could take over"),
        Some(true) => {
            cx.warn(format!("Demoting self because {why}"));
            yield_leadership(cx);
            Flow::end(Line::StoppedUnableToLead)
        }
        Some(false) if relaying::awaits_receiver(cx) => Flow::end(Line::HandingOnWal),
        Some(false) => {
            cx.warn(format!("{why}; the leader key is kept because no other member could take over"));
            wait_for_next_try(cx)
        }
    }
}

/// Waits after a failed promotion. A server that is down waits in the rule that starts it.
fn wait_for_next_try(cx: &mut Context<'_>) -> RuleResult {
    if cx.is_alive() && cx.awaits(cx.memory.start.hold_until_ms) {
        return Flow::end(Line::PromotionFailed);
    }
    PASS
}

fn why(cx: &Context<'_>) -> Option<String> {
    let leader_health = &cx.memory.leader_health;
    if works(cx) {
        let idle_ms = leader_health.no_new_connections?.unchanged_ms;
        return (idle_ms >= longest_silence_ms(cx)).then(|| {
            format!(
                "new connections to its server fail, and the existing ones have written nothing for {} s",
                rounded_seconds(idle_ms)
            )
        });
    }
    if leader_health.has_failed {
        return Some("a start or promotion of its server has failed".to_owned());
    }
    if leader_health.count >= MAX_CRASHES {
        return Some(format!("its server has gone down {} times in a row", leader_health.count));
    }
    if let Some(promotion) = leader_health.promotion.filter(|_| does_promotion_hang(cx)) {
        return Some(format!("its promotion has not ended within {} s", rounded_seconds(promotion.total_ms)));
    }
    let ttl = ttl_ms(cx);
    let stall = leader_health.stall?;
    let seconds = rounded_seconds(stall.process.total_ms);
    if stall.disk.unchanged_ms.min(stall.wal.unchanged_ms) >= DISK_FAILURE_MS {
        return Some("its server takes no connections: its disk is full or fails".to_owned());
    }
    if stall.process.unchanged_ms.min(stall.wal.unchanged_ms) >= ttl {
        return Some(format!("its server has been suspended, or held by the kernel, for {seconds} s"));
    }
    let is_dead = stall.wal.unchanged_ms >= longest_silence_ms(cx);
    is_dead.then(|| format!("its server has not answered for {seconds} s, and no standby receives anything new"))
}

/// Full tens of seconds. The reason is given every second, and the log leaves it out only while its text is the same.
fn rounded_seconds(ms: u64) -> u64 {
    let seconds = ms / 1000;
    if seconds < 10 { seconds } else { seconds / 10 * 10 }
}

/// Whether the server works as the server of a leader, or at least nothing shows that it does not.
fn works(cx: &Context<'_>) -> bool {
    let instance = cx.instance();
    instance.accepts_connections && (cx.in_standby_cluster() || instance.is_primary() != Some(false))
}

fn ttl_ms(cx: &Context<'_>) -> u64 {
    as_ms(cx.settings().ttl)
}

fn start_timeout_ms(cx: &Context<'_>) -> u64 {
    as_ms(cx.settings().primary_start_timeout)
}

/// How long a server may run without serving clients.
fn longest_silence_ms(cx: &Context<'_>) -> u64 {
    start_timeout_ms(cx).max(ttl_ms(cx).saturating_mul(2))
}

/// Records a failed start.
pub(crate) fn start_failed(cx: &mut Context<'_>) {
    failed(cx, as_ms(cx.settings().loop_wait));
}

/// Records a failed promotion.
pub(crate) fn promotion_failed(cx: &mut Context<'_>) {
    cx.memory.leader_health.promotion = None;
    failed(cx, 0);
}

fn failed(cx: &mut Context<'_>, least_ms: u64) {
    let now = cx.now();
    cx.memory.leader_health.add(now);
    cx.memory.leader_health.has_failed = true;
    cx.memory.start.hold_until_ms = Some(now.saturating_add(cx.memory.leader_health.retry_delay_ms(least_ms)));
}

/// Records that a promotion, ordered this long ago, is not complete.
pub(crate) fn promotion_goes_on(cx: &mut Context<'_>, ordered_before_ms: u64) {
    let begun = Progress::new(promotion_progress(cx).unwrap_or(0), cx.now());
    let begun = Progress { total_ms: ordered_before_ms, unchanged_ms: ordered_before_ms, ..begun };
    cx.memory.leader_health.promotion.get_or_insert(begun);
}

/// A number that changes while a promotion replays WAL, or gets answers from the archive.
fn promotion_progress(cx: &Context<'_>) -> Option<u64> {
    Some(cx.monitor()?.replay_lsn.0.saturating_add(cx.instance().archive_progress.unwrap_or(0)))
}

/// How long the task of a promotion may take, including the `pre_promote` script. The server may go on after it.
pub(crate) fn promotion_limit_ms(cx: &Context<'_>) -> u64 {
    if does_promotion_hang(cx) { 0 } else { start_timeout_ms(cx).max(ttl_ms(cx)) }
}

/// A promotion that advances has no limit: another member would lack the commits that it has not replayed yet.
fn does_promotion_hang(cx: &Context<'_>) -> bool {
    let (ttl, patience) = (ttl_ms(cx), start_timeout_ms(cx).max(ttl_ms(cx)));
    let leader_health = &cx.memory.leader_health;
    let limit = ttl.saturating_mul(1 << leader_health.count.min(4)).min(patience);
    leader_health.promotion.is_some_and(|promotion| promotion.unchanged_ms >= limit)
}

/// Releases the leadership because another member can do what this one cannot.
pub(crate) fn yield_leadership(cx: &mut Context<'_>) {
    cx.memory.leader_health.no_race_before_ms = Some(cx.now().saturating_add(ttl_ms(cx)));
    cx.memory.leader_health.has_yielded = true;
    // The pause between two starts as a primary must not delay the start as a standby.
    cx.memory.start.hold_until_ms = None;
    cx.demote(DemoteMode::Immediate, "demotion");
}

/// Updates the memory with the current state of the leader's server.
pub(crate) fn update(cx: &mut Context<'_>) {
    let now = cx.now();
    if cx.is_paused() {
        cx.memory.leader_health = LeaderHealth::default();
        return;
    }
    if cx.other_leader().is_some() {
        // The server is a standby of another leader: only its own failed starts count.
        let (count, last_ms) = (cx.memory.leader_health.count, cx.memory.leader_health.last_ms);
        let is_healthy = cx.instance().accepts_connections;
        cx.memory.leader_health = if is_healthy {
            LeaderHealth::default()
        } else {
            LeaderHealth { count, last_ms, ..LeaderHealth::default() }
        };
        return;
    }
    new_connections(cx);
    if works(cx) {
        let leader_health = &mut cx.memory.leader_health;
        (leader_health.has_failed, leader_health.down_since_ms, leader_health.stall) = (false, None, None);
        (leader_health.has_failed_as_standby, leader_health.relay) = (false, None);
        (leader_health.promotion, leader_health.recovering_since_ms) = (None, None);
        if now.saturating_sub(leader_health.last_ms) > HEALTHY_AFTER_MS {
            leader_health.count = 0;
        }
        return handover::note(cx);
    }
    if cx.instance().is_primary() == Some(false) {
        cx.memory.leader_health.last_primary = None;
    }
    if cx.memory.leader_health.down_since_ms.is_none() && cx.has_lock() {
        cx.memory.leader_health.down_since_ms = Some(now);
        record_crash(cx);
    }
    stall(cx);
    promotion(cx);
}

/// The server worked a moment ago, the agent has not stopped it, and it is down: it has crashed.
fn record_crash(cx: &mut Context<'_>) {
    let is_ours = cx.seen.task.is_some() || cx.seen.ended.is_some() || cx.memory.demotion.is_some();
    let is_down = !cx.is_alive() || cx.is_starting();
    if is_ours || !is_down || cx.role() != Some(Role::Primary) {
        return;
    }
    let now = cx.now();
    cx.memory.leader_health.add(now);
    if cx.memory.leader_health.count >= MAX_CRASHES {
        cx.memory.start.hold_until_ms = Some(now.saturating_add(cx.memory.leader_health.retry_delay_ms(0)));
    }
}

/// Measures for how long new connections have failed while the existing ones wrote nothing.
fn new_connections(cx: &mut Context<'_>) {
    let is_settled = cx.seen.task.is_none() && cx.memory.demotion.is_none();
    let is_leading = cx.has_lock() && cx.instance().is_primary() == Some(true) && is_settled;
    let position = cx.position().filter(|_| is_leading && cx.instance().new_connections_fail);
    let Some(position) = position else {
        cx.memory.leader_health.no_new_connections = None;
        return;
    };
    let (now, most) = (cx.now(), as_ms(cx.settings().loop_wait));
    let written = cx.memory.leader_health.no_new_connections.get_or_insert(Progress::new(position.0, now));
    written.measure(Some(position.0), now, most);
}

/// The maximum duration that one measurement counts for, so that at least five are needed for a decision.
fn max_sample_ms(cx: &Context<'_>) -> u64 {
    ttl_ms(cx) / 5
}

fn stall(cx: &mut Context<'_>) {
    let is_silent = cx.has_lock()
        && cx.is_alive()
        && !cx.instance().accepts_connections
        && cx.instance().state == Some(PostgresState::Running)
        && cx.seen.task.is_none()
        && cx.memory.demotion.is_none();
    if !is_silent {
        cx.memory.leader_health.stall = None;
        return;
    }
    let (now, most, blocked_context_switches) = (cx.now(), max_sample_ms(cx), cx.instance().blocked_context_switches);
    let is_disk_failing = cx.instance().is_disk_failing;
    let me = cx.me();
    let others = cx.view().map(|view| view.members.iter().filter(|member| member.name != *me));
    let received = others.and_then(|others| others.filter_map(Member::xlog_location).max());
    let received = received.map_or(0, |lsn| lsn.0);
    let fresh = ServerStall {
        process: Progress::new(blocked_context_switches.unwrap_or(0), now),
        wal: Progress::new(received, now),
        disk: Progress::new(0, now),
    };
    let stall = cx.memory.leader_health.stall.get_or_insert(fresh);
    stall.process.measure(blocked_context_switches, now, most);
    stall.wal.measure(Some(received), now, most);
    stall.disk.measure(is_disk_failing.then_some(0), now, DISK_FAILURE_MS / 5);
    cx.wake_within(RECHECK_MS);
}

fn promotion(cx: &mut Context<'_>) {
    if !cx.is_alive() || !cx.has_lock() {
        cx.memory.leader_health.promotion = None;
        return;
    }
    let (now, most) = (cx.now(), max_sample_ms(cx));
    let progress = promotion_progress(cx);
    if cx.instance().is_promoting {
        // An earlier agent may have ordered the promotion.
        cx.memory.leader_health.promotion.get_or_insert_with(|| Progress::new(progress.unwrap_or(0), now));
    }
    if let Some(promotion) = &mut cx.memory.leader_health.promotion {
        let value = progress.unwrap_or(promotion.value);
        promotion.measure(Some(value), now, most);
        cx.wake_within(RECHECK_MS);
    }
}
