//! Polls conditions that no event reports. The interval grows with the time that a condition has not been met, so that
//! one that is never met costs almost nothing.

use pgherd_cluster::as_ms;

use super::context::Context;
use super::memory::{Backoff, Condition};

/// A condition must be met for this long to end its wait. If it is met for a shorter time, the old wait continues.
const MIN_MET_MS: u64 = 10_000;

/// A wait that was not refreshed for this long, nor for two cycles, starts again: the member did something else in
/// between, for example in another role.
const EXPIRY_MS: u64 = 60_000;

impl Condition {
    /// The first polling interval.
    fn first_ms(self) -> u64 {
        match self {
            Self::Names | Self::Upstream => 1,
            Self::Stream | Self::Sender | Self::Confirmation => 100,
            Self::Leader | Self::Divergence | Self::Timeline | Self::Recovery | Self::Lag | Self::Slots => 1_000,
        }
    }
}

impl Backoff {
    /// Whether the condition has been met for long enough to end the wait.
    pub(super) fn has_settled(&self, now: u64) -> bool {
        self.met_since_ms.is_some_and(|met| now.saturating_sub(met) >= MIN_MET_MS)
    }
}

/// The condition is not met: the next check comes after half of the time that has passed. A different `target` starts a
/// new wait.
pub(super) fn recheck(cx: &mut Context<'_>, condition: Condition, target: &str) {
    let now = cx.now();
    let two_cycles_ms = as_ms(cx.settings().loop_wait).saturating_mul(2);
    let backoff = cx.memory.backoffs.entry(condition).or_default();
    let is_expired = now.saturating_sub(backoff.unmet_ms) > two_cycles_ms.max(EXPIRY_MS);
    let has_settled = backoff.has_settled(now);
    backoff.met_ms += backoff.met_since_ms.take().map_or(0, |since_ms| now.saturating_sub(since_ms));
    if backoff.target.as_deref() != Some(target) || has_settled || is_expired {
        *backoff = Backoff { target: Some(target.to_owned()), since_ms: now, ..Backoff::default() };
    }
    backoff.unmet_ms = now;
    let passed = now.saturating_sub(backoff.since_ms);
    cx.wake_within((passed / 2).max(condition.first_ms()));
}

/// The condition is met, or no longer awaited.
pub(super) fn satisfied(cx: &mut Context<'_>, condition: Condition) {
    let now = cx.now();
    if let Some(backoff) = cx.memory.backoffs.get_mut(&condition) {
        backoff.met_since_ms.get_or_insert(now);
    }
}
