//! Clocks. The wall clock is behind a trait, so that tests can replace it; monotonic time comes from tokio, whose clock
//! a test can pause.

use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

/// The wall clock, for timestamps and schedules. Leases must not depend on it.
pub trait Clock: Send + Sync {
    /// Time since the epoch.
    fn since_epoch(&self) -> Duration;

    /// The same in milliseconds.
    fn now_ms(&self) -> i64 {
        i64::try_from(self.since_epoch().as_millis()).unwrap_or(i64::MAX)
    }
}

/// Returns the time since the machine started, suspensions included (`CLOCK_BOOTTIME`). All processes of the machine
/// read the same value, and this clock cannot be set.
pub fn since_boot() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default()
}

/// Returns how long the machine has been suspended since it started: the difference between [`since_boot`] and the
/// monotonic clock, on which tokio's is based. Rounded down to 10 ms, so that two calls without a suspension between
/// them return the same value.
pub fn suspended() -> Duration {
    let monotonic =
        || nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC).map(Duration::from).unwrap_or_default();
    let mut behind = Duration::MAX;
    for _ in 0..READINGS {
        let before = monotonic();
        let boot = since_boot();
        behind = behind.min(boot.saturating_sub(before));
        if monotonic().saturating_sub(before) < Duration::from_millis(1) {
            // The thread was not interrupted between the two readings.
            break;
        }
    }
    Duration::from_millis(u64::try_from(behind.as_millis() / 10 * 10).unwrap_or(u64::MAX))
}

/// Returns the current time in the machine's time zone, for texts that people read.
pub fn local_now() -> ZonedDateTime {
    Timestamp::now().to_zoned_datetime(local_zone())
}

/// Returns the machine's time zone. Reads only `/etc/localtime`: to find the zone's name as well, jiff would read the
/// whole zone database and keep it in memory.
pub fn local_zone() -> TimeZone {
    static ZONE: OnceLock<TimeZone> = OnceLock::new();
    let zone = || {
        let plain = std::env::var_os("TZ").is_none().then(|| std::fs::read("/etc/localtime").ok()).flatten();
        plain.and_then(|data| TimeZone::tzif("local", &data).ok()).unwrap_or_else(TimeZone::system)
    };
    ZONE.get_or_init(zone).clone()
}

/// How often both clocks are read to get two readings without an interruption.
const READINGS: usize = 5;

/// The machine's wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    #[allow(clippy::disallowed_methods, reason = "the one place that reads the wall clock")]
    fn since_epoch(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_zone_is_the_systems() {
        for seconds in [0, 1_700_000_000, 1_720_000_000, 4_000_000_000] {
            let at = Timestamp::from_second(seconds).unwrap();
            assert_eq!(local_zone().to_offset(at), TimeZone::system().to_offset(at));
        }
    }
}
