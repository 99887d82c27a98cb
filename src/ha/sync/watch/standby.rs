//! The progress of one standby: when it is left out, and when it may return.

use pgherd_cluster::{Lsn, Monitor, WalSender};

use super::{Look, SILENT_MS};

/// A standby reports its replay with the next WAL, or after `wal_receiver_status_interval`: by default this long.
const STATUS_INTERVAL_MS: u64 = 10_000;

/// A standby that is left out again within this time must keep up for a while before it returns.
const RELAPSE_MS: u64 = 300_000;

/// That while grows by the first value with each relapse, up to the second.
const PROBATION_MS: u64 = 10_000;
const LONGEST_PROBATION_MS: u64 = 30_000;

/// What commits need from a standby now.
pub(super) struct Demand {
    /// For how long it may confirm nothing.
    pub(super) patience_ms: u64,
    /// Commits wait for standbys at all, by their `synchronous_commit`.
    pub(super) must_confirm: bool,
    /// A commit waits until it has replayed up to here.
    pub(super) replay: Option<Lsn>,
    /// A commit before this position has waited for too long, whatever the progress.
    pub(super) overdue: Option<Lsn>,
}

/// One of the positions that a standby confirms.
#[derive(Debug, Default)]
struct ConfirmedLsn {
    lsn: Lsn,
    /// Since when it has not moved although the primary has more WAL.
    stalled_since_ms: Option<u64>,
    stalled_ms: u64,
    /// A past end of the primary's WAL that it has yet to reach, and the time.
    goal: Option<(Lsn, u64)>,
    /// How long it has needed, or has been trying, to reach the last goal.
    lag_ms: u64,
    is_at_goal: bool,
}

impl ConfirmedLsn {
    fn follow(&mut self, (began, ended): (u64, u64), lsn: Lsn, end: Lsn) {
        let since = self.stalled_since_ms.filter(|_| lsn == self.lsn).unwrap_or(ended);
        self.stalled_since_ms = (lsn < end).then_some(since);
        self.stalled_ms = self.stalled_since_ms.map_or(0, |since| began.saturating_sub(since));
        self.lsn = lsn;
        let (goal, at) = self.goal.unwrap_or((end, ended));
        (self.lag_ms, self.is_at_goal) = (began.saturating_sub(at), lsn >= goal);
        self.goal = Some(if self.is_at_goal { (end, ended) } else { (goal, at) });
    }

    fn restart(&mut self) {
        *self = Self { lsn: self.lsn, ..Self::default() };
    }
}

/// Why a standby is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lapse {
    Receipt,
    Replay,
}

#[derive(Debug, Default)]
pub(super) struct Standby {
    /// When it was last connected; `None`: it is.
    gone_ms: Option<u64>,
    received: ConfirmedLsn,
    replayed: ConfirmedLsn,
    sent: Option<Lsn>,
    retransmissions: u32,
    /// A commit waits for its replay, and has done so for too long.
    withholds_replay: bool,
    lapse: Option<Lapse>,
    /// Since when it has kept up while it is left out.
    steady_ms: Option<u64>,
    probation_ms: u64,
    returned_ms: Option<u64>,
}

impl Standby {
    pub(super) fn follow(&mut self, look: &Look<'_>, monitor: &Monitor, sender: &WalSender) {
        let received = if monitor.synchronous_commit == "remote_write" { sender.write_lsn } else { sender.flush_lsn };
        self.received.follow(look.between_ms, received.unwrap_or_default(), monitor.flush_lsn);
        self.replayed.follow(look.between_ms, sender.replay_lsn.unwrap_or_default(), monitor.flush_lsn);
        (self.sent, self.gone_ms) = (sender.sent_lsn, None);
        self.retransmissions = sender.retransmissions.unwrap_or(0);
    }

    /// Notes that it is not connected. `false`: nothing about it is worth remembering.
    pub(super) fn disconnected(&mut self, look: &Look<'_>) -> bool {
        self.excuse();
        let gone_ms = *self.gone_ms.get_or_insert(look.between_ms.1);
        (self.lapse.is_some() || self.returned_ms.is_some()) && look.between_ms.0 < gone_ms + RELAPSE_MS
    }

    /// Its progress is measured anew.
    pub(super) fn excuse(&mut self) {
        self.received.restart();
        self.replayed.restart();
        self.steady_ms = None;
    }

    pub(super) fn judge(&mut self, now: u64, demand: &Demand) {
        if !self.is_connected() {
            return;
        }
        let found = self.find_lapse(demand);
        self.withholds_replay = found == Some(Lapse::Replay);
        match (found, self.lapse) {
            (Some(lapse), None) => {
                let is_relapse = self.returned_ms.is_some_and(|at| now < at + RELAPSE_MS);
                let longer = (self.probation_ms + PROBATION_MS).min(LONGEST_PROBATION_MS);
                self.probation_ms = if is_relapse { longer } else { 0 };
                (self.lapse, self.steady_ms) = (Some(lapse), None);
            }
            (Some(_), Some(_)) => self.steady_ms = None,
            (None, Some(lapse)) => self.try_return(now, lapse),
            (None, None) => {}
        }
    }

    fn find_lapse(&self, demand: &Demand) -> Option<Lapse> {
        let is_silent = demand.must_confirm && self.received.stalled_ms >= demand.patience_ms;
        if is_silent || demand.overdue.is_some_and(|lsn| !self.has_received(lsn)) {
            return Some(Lapse::Receipt);
        }
        let is_awaited = demand.replay.is_some_and(|lsn| !self.has_replayed(lsn));
        (is_awaited && (self.replayed.stalled_ms >= SILENT_MS || demand.overdue.is_some())).then_some(Lapse::Replay)
    }

    fn try_return(&mut self, now: u64, lapse: Lapse) {
        let (progress, limit_ms) = match lapse {
            Lapse::Receipt => (&self.received, SILENT_MS),
            Lapse::Replay => (&self.replayed, SILENT_MS + STATUS_INTERVAL_MS),
        };
        if progress.lag_ms > limit_ms {
            self.steady_ms = None;
        } else if progress.is_at_goal && now >= *self.steady_ms.get_or_insert(now) + self.probation_ms {
            (self.lapse, self.returned_ms) = (None, Some(now));
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.gone_ms.is_none()
    }

    /// Whether it has confirmed WAL since the last look, or has all.
    pub(super) fn is_receiving(&self) -> bool {
        self.is_connected() && self.received.stalled_ms == 0
    }

    /// Whether it receives WAL, and no commit waits in vain for its replay.
    pub(super) fn confirms(&self) -> bool {
        self.is_receiving() && !self.withholds_replay
    }

    /// Whether it has confirmed nothing for this long, and its host has missed so many attempts of TCP.
    pub(super) fn is_unreachable(&self, for_ms: u64, retransmissions: u32) -> bool {
        self.received.stalled_ms >= for_ms && self.retransmissions >= retransmissions
    }

    pub(super) fn is_left_out(&self) -> bool {
        self.lapse.is_some()
    }

    /// Whether it has confirmed everything that its WAL sender has sent.
    pub(super) fn was_sent_nothing(&self) -> bool {
        self.sent.is_some_and(|sent| sent <= self.received.lsn)
    }

    pub(super) fn has_received(&self, lsn: Lsn) -> bool {
        self.received.lsn >= lsn
    }

    pub(super) fn has_replayed(&self, lsn: Lsn) -> bool {
        self.replayed.lsn >= lsn
    }
}
