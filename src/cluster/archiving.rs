//! The state of WAL archiving (PostgreSQL's manual, "Continuous Archiving").

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::timeline::Timeline;

/// Archiving is behind when a segment has waited for this many seconds.
const BEHIND_AFTER_S: i64 = 60;

/// Archiving is also behind after this many failures in a row: PostgreSQL then pauses for a minute.
const BEHIND_AFTER_FAILURES: u64 = 3;

/// From `pg_stat_archiver`, `archive_status` and the file system of `pg_wal`. Unknown values are `None`, never 0. Times
/// are in seconds since the epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Archiving {
    /// When a segment was last archived; `None`: not since the statistics were reset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_archived: Option<i64>,
    /// This primary has archived all that it has written before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archived_until: Option<i64>,
    /// When an attempt last failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failed: Option<i64>,
    /// How many attempts have failed since the statistics were reset.
    #[serde(default)]
    pub failures: u64,
    /// How many attempts have failed since the last success that this agent has seen.
    #[serde(default)]
    pub failures_in_row: u64,
    /// How many completed segments wait to be archived.
    #[serde(default)]
    pub ready_segments: u64,
    /// Since when the oldest of them has waited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_since: Option<i64>,
    /// Total size of the segments in `pg_wal`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_bytes: Option<u64>,
    /// Space that is available to the server on the file system of `pg_wal`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// The number of seconds until that space is full, if WAL is written at the rate of the last minutes and none is
    /// archived. Known only while segments wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_in_seconds: Option<u64>,
    /// An operator should act: a segment has waited for a minute, or three attempts in a row have failed. The agent
    /// sets this, because the times are from its clock.
    #[serde(default)]
    pub is_behind: bool,
    /// A later timeline than the cluster's, which another server has put into the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub foreign_timeline: Option<Timeline>,
}

impl Archiving {
    /// Sets `is_behind` for the time `now`.
    pub fn evaluated(self, now: i64) -> Self {
        let waited = self.ready_since.map_or(0, |since| now.saturating_sub(since));
        let is_late = waited >= BEHIND_AFTER_S || self.failures_in_row >= BEHIND_AFTER_FAILURES;
        Self { is_behind: self.ready_segments > 0 && is_late, ..self }
    }

    /// The published form. Sizes are included only while segments wait: otherwise an idle cluster would write to the
    /// DCS whenever other files on the disk grow.
    pub fn published(self) -> Self {
        let waits = self.ready_segments > 0;
        let or_none = |bytes: Option<u64>| bytes.filter(|_| waits);
        Self { wal_bytes: or_none(self.wal_bytes), free_bytes: or_none(self.free_bytes), ..self }
    }
}

/// Whether the archive has commits that a standby lacks at its promotion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ArchiveNeed {
    /// The standby provably has all of them. It asks only which timeline numbers are taken.
    None,
    /// Nothing shows that it lacks any.
    #[default]
    Unlikely,
    /// It is behind the last leader, or the position of that leader is not known.
    Likely,
}

impl ArchiveNeed {
    /// The name in files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Unlikely => "unlikely",
            Self::Likely => "likely",
        }
    }

    /// Parses this name.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::None, Self::Unlikely, Self::Likely].into_iter().find(|need| need.as_str() == text)
    }

    /// How long the promotion waits for one answer. The cluster has no primary during that time.
    pub const fn patience(self) -> Duration {
        match self {
            Self::None => Duration::from_millis(500),
            Self::Unlikely => Duration::from_secs(5),
            Self::Likely => Duration::from_secs(30),
        }
    }
}

/// Counts failures in a row, because PostgreSQL counts only their total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsecutiveFailures {
    archived: i64,
    failed: i64,
}

impl ConsecutiveFailures {
    /// `archived` and `failed` are PostgreSQL's counters; `is_failing`: the last attempt failed.
    pub fn count(&mut self, archived: i64, failed: i64, is_failing: bool) -> u64 {
        if !is_failing || archived != self.archived || failed < self.failed {
            *self = Self { archived, failed: if is_failing { failed.saturating_sub(1) } else { failed } };
        }
        u64::try_from(failed.saturating_sub(self.failed)).unwrap_or_default()
    }
}

/// The rate at which WAL is written, averaged over some minutes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalRate {
    /// Start of the current and of the previous interval: milliseconds of a monotonic clock, and bytes of WAL.
    intervals: [Option<(u64, u64)>; 2],
}

/// Length of a measuring interval. The rate is computed from the start of the previous interval.
const INTERVAL_MS: u64 = 300_000;

/// No rate is computed over a shorter time.
const MIN_DURATION_MS: u64 = 15_000;

impl WalRate {
    /// The rate in bytes per second at `now_ms`, when the WAL has reached `position`.
    pub fn at(&mut self, now_ms: u64, position: u64) -> Option<u64> {
        let [current, before] = self.intervals;
        match current {
            // A lower position is that of another server.
            Some((_, from)) if position < from => self.intervals = [Some((now_ms, position)), None],
            Some((since, _)) if now_ms.saturating_sub(since) < INTERVAL_MS => {}
            _ => self.intervals = [Some((now_ms, position)), current],
        }
        let (since, from) = before.or(current).filter(|(_, from)| *from <= position)?;
        let took = now_ms.saturating_sub(since);
        (took >= MIN_DURATION_MS).then(|| (position - from).saturating_mul(1000) / took)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archiving_is_behind_when_segments_wait_long_or_after_failures() {
        let is_behind = |ready_segments, ready_since, failures_in_row| {
            Archiving { ready_segments, ready_since, failures_in_row, ..Archiving::default() }
                .evaluated(1_000)
                .is_behind
        };
        assert!(!is_behind(0, None, 0) && !is_behind(2, Some(990), 0) && !is_behind(2, Some(990), 2));
        assert!(is_behind(1, Some(940), 0) && is_behind(1, Some(999), 3));
        // The segment was archived at a later attempt, or there is nothing to lose.
        assert!(!is_behind(0, None, 9));
    }

    #[test]
    fn sizes_are_published_while_segments_wait() {
        let idle =
            Archiving { wal_bytes: Some(1), free_bytes: Some(2), last_archived: Some(3), ..Archiving::default() };
        assert_eq!(Archiving { free_bytes: Some(9), ..idle }.published(), idle.published());
        let waits = Archiving { ready_segments: 1, ..idle };
        assert_eq!(waits.published(), waits);
    }

    #[test]
    fn failures_are_counted_from_the_last_success() {
        let mut row = ConsecutiveFailures::default();
        // An agent that starts later knows of one failure only.
        assert_eq!(row.count(5, 40, true), 1);
        assert_eq!(row.count(5, 43, true), 4);
        assert_eq!(row.count(6, 43, false), 0);
        assert_eq!(row.count(6, 45, true), 2);
        // One success and one failure since the last call.
        assert_eq!(row.count(7, 47, true), 1);
        // The statistics were reset.
        assert_eq!(row.count(0, 0, false), 0);
        assert_eq!(row.count(0, 1, true), 1);
    }

    #[test]
    fn the_rate_is_that_of_the_last_minutes() {
        let mut rate = WalRate::default();
        assert_eq!(rate.at(0, 1_000), None);
        assert_eq!(rate.at(10_000, 2_000), None);
        assert_eq!(rate.at(20_000, 41_000), Some(2_000));
        assert_eq!(rate.at(300_000, 301_000), Some(1_000));
        // The first interval counts until the second one has ended.
        assert_eq!(rate.at(400_000, 301_000), Some(750));
        assert_eq!(rate.at(600_000, 301_000), Some(500));
        assert_eq!(rate.at(700_000, 301_000), Some(0));
        assert_eq!(rate.at(710_000, 5), None);
    }
}
