//! The health of the leader's server, as far as the rules have to remember it.
//!
//! `docs/failures.md` lists what a leader does when its server does not work, and after how long. Change that
//! table together with the rules.
//!
//! While new connections fail, a failover would end the sessions that still work, and in asynchronous mode lose their
//! last commits. Besides, the usual cause is load, which would move to the new leader together with the clients. So an
//! operator decides. If nothing has been written for minutes, there is no such work to protect, and clients that
//! connect for each request have no primary: then the leader fails over. A server that answers `too many clients` has
//! reached its own limit and never causes a failover.

use serde::{Deserialize, Serialize};

use pgherd_cluster::AfterCrash;

/// This many crashes in a row count as a permanent failure.
pub(super) const MAX_CRASHES: u32 = 3;

/// The longest pause between two attempts.
const LONGEST_PAUSE_MS: u64 = 30_000;

/// Failures of the leader's server since it last worked.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LeaderHealth {
    /// Crashes, failed starts and failed promotions since the server last worked for a minute.
    pub count: u32,
    /// When the last of them happened, monotonic.
    pub last_ms: u64,
    /// A start or a promotion has failed, and the server has not been a working primary since.
    pub has_failed: bool,
    /// The server could not even be started as a standby since then.
    #[serde(default)]
    pub has_failed_as_standby: bool,
    /// The server runs as a standby because it cannot be a primary: the furthest position of the members that receive
    /// its WAL.
    #[serde(default)]
    pub relay: Option<Progress>,
    /// Since when the leader has no working primary, monotonic.
    pub down_since_ms: Option<u64>,
    /// This member released the leader key and leaves it to others: it does not race before this time, monotonic.
    pub no_race_before_ms: Option<u64>,
    /// It released the key because another member could lead.
    #[serde(default)]
    pub has_yielded: bool,
    /// The server runs but does not respond.
    pub stall: Option<ServerStall>,
    /// New connections fail: the server's WAL position, which shows whether the existing ones write.
    pub no_new_connections: Option<Progress>,
    /// A promotion was ordered and is not complete: the replayed position plus the archive's progress.
    pub promotion: Option<Progress>,
    /// The last cycle in which the server was a working primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_primary: Option<LastPrimary>,
    /// Since when the server has been left to its crash recovery instead of a failover, monotonic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovering_since_ms: Option<u64>,
    /// When the members were last asked to let this one lead without the DCS, monotonic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked_failsafe_ms: Option<u64>,
    /// The last renewal has failed, and the primary goes on with the rest of its lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_dcs: bool,
}

/// What the leader has noted when its server last worked as a primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastPrimary {
    /// What it publishes for forecasts.
    pub after_crash: AfterCrash,
    /// A failover loses nothing, and by their keys enough standbys can be elected.
    pub has_successor: bool,
    /// The other members that stream.
    pub standbys: usize,
}

/// A server that does not respond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStall {
    /// Whether the postmaster runs: its context switches.
    pub process: Progress,
    /// Whether standbys receive new WAL, which shows that the server still works for its clients.
    pub wal: Progress,
    /// Whether the server refuses all connections because of its disk.
    pub disk: Progress,
}

/// A value that should change, and for how long it has not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The last value.
    pub value: u64,
    /// When it was last measured, monotonic.
    pub measured_ms: u64,
    /// For how long it has been measured.
    pub total_ms: u64,
    /// For how long it has not changed.
    pub unchanged_ms: u64,
}

impl Progress {
    /// Starts measuring at this time.
    pub fn new(value: u64, now_ms: u64) -> Self {
        Self { value, measured_ms: now_ms, ..Self::default() }
    }

    /// One measurement. It counts for at most `most_ms`, because an agent that was suspended itself has not seen what
    /// happened in between. Without a value (`None`) the measurement does not count as a standstill.
    pub fn measure(&mut self, value: Option<u64>, now_ms: u64, most_ms: u64) {
        let passed = now_ms.saturating_sub(self.measured_ms).min(most_ms);
        self.measured_ms = now_ms;
        self.total_ms = self.total_ms.saturating_add(passed);
        self.unchanged_ms = if value == Some(self.value) { self.unchanged_ms.saturating_add(passed) } else { 0 };
        self.value = value.unwrap_or(self.value);
    }
}

impl LeaderHealth {
    /// Counts a failure or crash.
    pub fn add(&mut self, now_ms: u64) {
        self.count = self.count.saturating_add(1);
        self.last_ms = now_ms;
    }

    /// The time, monotonic, from which clients are told that there is no primary here; `None`: there is one. A server
    /// that is only being restarted has `start_timeout_ms` to come back.
    pub fn unavailable_from_ms(&self, start_timeout_ms: u64) -> Option<u64> {
        let is_disk_failing = self.stall.is_some_and(|stall| stall.disk.unchanged_ms > 0);
        let patience = if self.has_failed || is_disk_failing { 0 } else { start_timeout_ms };
        self.down_since_ms.map(|since| since.saturating_add(patience))
    }

    /// How long to wait before the next attempt: doubled after each failure, at least `least_ms`.
    pub fn retry_delay_ms(&self, least_ms: u64) -> u64 {
        let doubled = 1_000_u64 << self.count.saturating_sub(1).min(5);
        doubled.min(LONGEST_PAUSE_MS).max(least_ms)
    }
}
