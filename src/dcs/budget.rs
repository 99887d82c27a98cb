//! Divides the time limit of an operation among endpoints and retries. Pure.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::time::Duration;

/// The minimum time for one try, unless the whole operation is short.
pub(super) const MIN_TRY_TIME: Duration = Duration::from_secs(1);

/// The minimum time for one try of an operation with this time limit. An operation whose outcome matters does
/// not begin a request with less time left. It is one second, as in Patroni, or a third of a shorter limit, so that
/// there is time for a second try.
pub(super) fn min_try_time(time_limit: Duration) -> Duration {
    MIN_TRY_TIME.min(time_limit / 3)
}

/// One round of requests to the endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Round {
    /// Number of endpoints that share the time.
    pub(super) endpoints: usize,
    /// Number of tries for each endpoint if no connection can be made. A request that was sent is not repeated on the
    /// same endpoint.
    pub(super) tries: u32,
    /// Time limit of one try.
    pub(super) per_try: Duration,
}

/// Divides `remaining` so that each try gets about `min_try_time` or more, as Patroni does (`patroni/dcs/etcd.py`):
/// three tries on a single endpoint, two on each of two, one on each of more. The number of endpoints is rounded, so
/// that a silent one does not get all of nearly two shares.
pub(super) fn round(remaining: Duration, endpoints: usize, min_try_time: Duration) -> Round {
    let most = (remaining + min_try_time / 2).as_nanos() / min_try_time.as_nanos().max(1);
    let endpoints = endpoints.min(usize::try_from(most).unwrap_or(usize::MAX)).max(1);
    let share = remaining / u32::try_from(endpoints).unwrap_or(u32::MAX);
    let wanted = match endpoints {
        1 => 3,
        2 => 2,
        _ => 1,
    };
    let tries = (1..=wanted).rev().find(|tries| share / *tries >= min_try_time).unwrap_or(1);
    Round { endpoints, tries, per_try: share / tries }
}

/// The pause before the next round. It doubles from 0.1 s up to 1 s. A random part of up to 0.8 s is added, so that
/// agents that lost the same endpoint do not reconnect at the same time.
pub(super) fn backoff(rounds_done: u32) -> Duration {
    let base = Duration::from_millis(100) * 2u32.saturating_pow(rounds_done.saturating_sub(1).min(4));
    // The hash keys of the standard library are random, which is sufficient here.
    let chance = RandomState::new().build_hasher().finish() % 800;
    base.min(Duration::from_secs(1)) + Duration::from_millis(chance)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rounds(seconds: u64, endpoints: usize) -> (usize, u32, u128) {
        let round = round(Duration::from_secs(seconds), endpoints, MIN_TRY_TIME);
        (round.endpoints, round.tries, round.per_try.as_millis())
    }

    #[test]
    fn every_try_gets_about_a_second_or_more() {
        assert_eq!(rounds(10, 1), (1, 3, 3333));
        assert_eq!(rounds(10, 2), (2, 2, 2500));
        assert_eq!(rounds(10, 3), (3, 1, 3333));
        assert_eq!(rounds(3, 5), (3, 1, 1000));
        assert_eq!(rounds(3, 2), (2, 1, 1500));
        assert_eq!(rounds(2, 1), (1, 2, 1000));
        assert_eq!(round(Duration::from_millis(1990), 3, MIN_TRY_TIME).endpoints, 2);
        assert_eq!(rounds(0, 0), (1, 1, 0));
    }

    #[test]
    fn a_short_operation_has_shorter_tries() {
        assert_eq!(min_try_time(Duration::from_secs(3)), MIN_TRY_TIME);
        let short = min_try_time(Duration::from_secs(1));
        assert_eq!(short.as_millis(), 333);
        let remaining = Duration::from_millis(990);
        assert!(remaining > short, "time is left for a second request");
        let shared = round(remaining, 3, short);
        assert_eq!((shared.endpoints, shared.tries, shared.per_try.as_millis()), (3, 1, 330));
    }

    #[test]
    fn the_backoff_grows_to_a_limit() {
        assert!(backoff(1) < Duration::from_millis(900));
        assert!(backoff(40) >= Duration::from_secs(1) && backoff(40) < Duration::from_millis(1800));
    }
}
