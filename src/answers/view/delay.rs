//! Standbys that replay late on purpose (`recovery_min_apply_delay`). Pure.
//!
//! Their replay, and with it their timeline, is behind by design. After a restart or a change of the leader, PostgreSQL
//! starts their WAL receiver only when it has replayed the WAL that it has, which takes as long as the delay.

use pgherd_cluster::Lag;

use super::{Row, span};

impl Row {
    /// Whether it is a standby with a delay.
    pub fn is_delayed(&self) -> bool {
        self.report.apply_delay_ms.is_some() && !self.role.is_leader()
    }

    /// Whether it does not stream only because of its delay. Its agent reports a standby that cannot connect.
    pub fn awaits_delay(&self) -> bool {
        self.is_delayed() && self.state == "running" && self.report.connecting_since.is_none()
    }

    /// The lag that counts as a problem, in bytes: that of the replay, or, with a delay, that of the WAL receiver.
    /// `None`: it is not known, or the delay causes it.
    pub fn lag(&self) -> Option<u64> {
        let (receive, replay) = self.positions?;
        match if self.is_delayed() { receive.lag } else { replay.lag } {
            Lag::Bytes(bytes) => (!self.is_delayed() || self.state == "streaming").then_some(bytes),
            Lag::Unknown => None,
        }
    }

    /// The delay as the predicate of a sentence: `replays 1 h late (recovery_min_apply_delay)`.
    pub fn delay_text(&self) -> Option<String> {
        let ms = self.report.apply_delay_ms.filter(|_| self.is_delayed())?;
        let delay = span(i64::try_from(ms.div_ceil(1000)).unwrap_or(i64::MAX));
        let stream =
            if self.awaits_delay() { ", and streams again when it has replayed the WAL that it has" } else { "" };
        Some(format!("replays {delay} late (recovery_min_apply_delay){stream}"))
    }
}
