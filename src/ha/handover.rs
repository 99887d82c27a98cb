//! When a leader leaves its place to a standby although it could go on: that must lose nothing, and be faster.
//!
//! The leader notes the facts in each cycle in which its server works, because it needs them when the server is down or
//! the DCS does not answer.

use pgherd_cluster::{AfterCrash, ClusterView, Member, MemberName, Monitor, PeerAnswer, SlotState, as_ms};

use super::context::Context;
use super::election::failover_possible;
use super::leader_health::{LastPrimary, MAX_CRASHES};

/// The speed of replay, for crash recovery and for a standby's backlog alike: 100 MB/s.
const REPLAYED_BYTES_PER_MS: u64 = 100_000;

/// The outage of a restart in place, and that of a failover, without any WAL to replay. `make bench BUSY=1` measures
/// both.
const RESTART_MS: u64 = 300;
const FAILOVER_MS: u64 = 500;

/// A new leader whose commits need the old one as a standby takes this much longer to do without it.
const WITHOUT_OLD_LEADER_MS: u64 = 1_500;

/// A recovery that is this much slower than expected has other work, such as syncing many files. A machine that is
/// only busy must not cause a failover, and the rewind after it.
const OVERDUE_MS: u64 = 5_000;

/// Updates the memory for a leader whose server works.
pub(super) fn note(cx: &mut Context<'_>) {
    let (Some(view), Some(monitor)) = (cx.view(), cx.monitor()) else { return };
    let recovery_bytes = monitor.recovery_bytes.filter(|_| cx.has_lock() && !monitor.in_recovery);
    cx.memory.leader_health.last_primary = recovery_bytes.map(|recovery_bytes| {
        let loss = loss(cx, view, monitor);
        let streaming = || view.members.iter().filter(|it| it.name != *cx.me() && it.is_streaming());
        let votes = streaming().filter(|it| view.sync.is_voter(&it.name) && !it.tags().nofailover()).count();
        let is_timeout_set = cx.settings().has_start_timeout();
        LastPrimary {
            has_successor: loss.is_none() && votes > view.sync.quorum as usize,
            standbys: streaming().count(),
            after_crash: AfterCrash {
                position: monitor.flush_lsn,
                recovery_bytes,
                has_crashed_often: cx.memory.leader_health.count + 1 >= MAX_CRASHES,
                obstacle: is_timeout_set.then(|| "primary_start_timeout is set".to_owned()).or(loss),
            },
        }
    });
}

/// What a failover could cost that the leader would keep otherwise.
fn loss(cx: &Context<'_>, view: &ClusterView, monitor: &Monitor) -> Option<String> {
    let can_confirm = |it: &&Member| it.name != *cx.me() && it.is_streaming() && !it.tags().nosync();
    let spare = view.members.iter().filter(can_confirm).count().saturating_sub(1);
    let losses = [
        (!cx.is_sync_mode(), "replication is asynchronous"),
        (!view.sync.is_leader(cx.me()) || view.sync.voters.is_empty(), "there is no synchronous standby"),
        (!monitor.do_commits_wait(), "by synchronous_commit, commits wait for no standby"),
        (
            monitor.has_local_commits,
            "the commits of a role, a database or a subscription may not have reached a standby",
        ),
        (!view.members.iter().all(Member::runs_pgherd), "a member runs Patroni"),
        (!cx.instance().can_rewind, "it could not follow a new leader without pg_rewind"),
        (cx.settings().synchronous_mode_strict && spare == 0, "in strict mode, a new leader would wait for it"),
    ];
    let text = losses.into_iter().find_map(|(applies, text)| applies.then(|| text.to_owned()));
    let lost = || monitor.slots.iter().find(|slot| !survives_failover(cx, view, slot));
    text.or_else(|| lost().map(|slot| format!("a failover would lose the replication slot {}", slot.name)))
}

fn survives_failover(cx: &Context<'_>, view: &ClusterView, slot: &SlotState) -> bool {
    let is_members = view.members.iter().any(|member| member.name.slot_name() == slot.name)
        || view.status.retain_slots.iter().flatten().any(|name| *name == slot.name);
    let is_permanent = cx.settings().use_slots && cx.settings().slots.contains_key(&slot.name);
    is_members || is_permanent || slot.is_failover
}

/// The expected outages after a crash, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Estimate {
    /// The WAL that crash recovery replays.
    pub(super) recovery_bytes: u64,
    /// The backlog of the standby that would be elected, and the outage until it leads. `None`: there is none.
    pub(super) failover: Option<(u64, u64)>,
}

impl Estimate {
    /// Without a question to the other members: as if a standby had replayed everything.
    pub(super) fn at_best(facts: &AfterCrash) -> Self {
        Self { recovery_bytes: facts.recovery_bytes, failover: Some((0, FAILOVER_MS)) }
    }

    /// With the members' answers. `None`: they must be asked first.
    pub(super) fn by_answers(cx: &mut Context<'_>, facts: &AfterCrash) -> Option<Self> {
        let is_possible = failover_possible(cx, None, false)?;
        let is_fit = |name: &MemberName| cx.verdicts.iter().any(|it| it.member == *name && it.rejection.is_none());
        let fit = cx.done().peers.iter().flatten().filter(|(name, _)| is_fit(name));
        // The member with the most WAL wins.
        let winner = fit.filter_map(|(_, answer)| match answer {
            PeerAnswer::Answered { position, backlog_bytes, .. } => Some((*position, *backlog_bytes)),
            PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_) => None,
        });
        let winner = winner.max();
        Some(Self {
            recovery_bytes: facts.recovery_bytes_at(winner.map_or(facts.position, |(position, _)| position)),
            failover: winner.filter(|_| is_possible).map(|(_, backlog)| (backlog, failover_ms(cx, backlog))),
        })
    }

    /// The outage of a restart in place.
    pub(super) fn restart_ms(self) -> u64 {
        RESTART_MS + replay_ms(self.recovery_bytes)
    }

    /// Whether a failover ends the outage sooner than a recovery that has run for this long.
    pub(super) fn is_failover_sooner(self, spent_ms: u64) -> bool {
        let is_overdue = spent_ms >= self.restart_ms() + OVERDUE_MS;
        let left_ms = if is_overdue { spent_ms } else { self.restart_ms().saturating_sub(spent_ms) };
        self.failover.is_some_and(|(_, failover_ms)| failover_ms < left_ms)
    }
}

/// How long the replay of this much WAL is expected to take.
pub(super) fn replay_ms(bytes: u64) -> u64 {
    bytes / REPLAYED_BYTES_PER_MS
}

fn failover_ms(cx: &Context<'_>, backlog_bytes: u64) -> u64 {
    let settings = cx.settings();
    let needs_old_leader = match cx.view().filter(|_| settings.is_quorum()) {
        Some(view) => view.sync.quorum == 0,
        None => settings.synchronous_mode_strict,
    };
    let backoff_ms = as_ms(settings.primary_race_backoff.min(settings.loop_wait));
    FAILOVER_MS + replay_ms(backlog_bytes) + backoff_ms + if needs_old_leader { WITHOUT_OLD_LEADER_MS } else { 0 }
}
