//! TCP keepalive settings: when a connection counts as dead because the peer no longer responds.

use std::collections::BTreeMap;
use std::time::Duration;

/// The limits of a TCP connection, derived from `ttl`: a dead connection is noticed after about two thirds of `ttl`.
/// The defaults of the operating system are hours. See `tcp(7)` and the chapter on libpq in the manual of PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Idle time before the first keepalive probe.
    pub idle: Duration,
    /// Time between two probes.
    pub interval: Duration,
    /// Unanswered probes after which the connection is closed.
    pub probes: u32,
    /// How long sent data may stay unacknowledged before the connection is closed.
    pub user_timeout: Duration,
    /// How long a connection attempt to one address may take.
    pub connect_timeout: Duration,
}

/// The libpq keywords that [`Keepalive`] sets. PostgreSQL 12 and later know all of them.
pub const KEYWORDS: [&str; 6] =
    ["keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout", "connect_timeout"];

const PROBES: u32 = 3;

/// Linux refuses a longer idle time or interval, and the connection then fails.
const MAX_SECONDS: u64 = 32_767;

impl Default for Keepalive {
    /// The limits for the default `ttl` of 30 seconds.
    fn default() -> Self {
        Self::for_ttl(Duration::from_secs(30))
    }
}

impl Keepalive {
    /// The limits for this `ttl`, in whole seconds because libpq accepts no fractions.
    pub fn for_ttl(ttl: Duration) -> Self {
        let part = |parts: u64| Duration::from_secs((ttl.as_secs() / parts).clamp(1, MAX_SECONDS));
        let (idle, interval) = (part(3), part(9));
        let user_timeout = idle + interval * PROBES;
        // libpq raises a `connect_timeout` of 1 to 2.
        Self { idle, interval, probes: PROBES, user_timeout, connect_timeout: part(3).max(Duration::from_secs(2)) }
    }

    /// The keywords with their values, without those that are in `configured`.
    pub fn keywords(&self, configured: &BTreeMap<String, String>) -> Vec<(&'static str, String)> {
        let seconds = |time: Duration| time.as_secs().to_string();
        let all = [
            ("keepalives_idle", seconds(self.idle)),
            ("keepalives_interval", seconds(self.interval)),
            ("keepalives_count", self.probes.to_string()),
            ("tcp_user_timeout", self.user_timeout.as_millis().to_string()),
            ("connect_timeout", seconds(self.connect_timeout)),
        ];
        all.into_iter().filter(|(name, _)| !configured.contains_key(*name)).collect()
    }

    /// The same limits for the server's end of the connection, as the value of the libpq keyword `options`.
    pub fn server_options(&self) -> String {
        let (idle, interval) = (self.idle.as_secs(), self.interval.as_secs());
        let (probes, user_timeout) = (self.probes, self.user_timeout.as_millis());
        format!(
            "-c tcp_keepalives_idle={idle} -c tcp_keepalives_interval={interval} -c tcp_keepalives_count={probes} \
             -c tcp_user_timeout={user_timeout}"
        )
    }

    /// These limits, with the values that the operator has set in a user's `options`. A value of 0, which for libpq
    /// means the default of the operating system, is ignored.
    #[must_use]
    pub fn with_options(self, options: &BTreeMap<String, String>) -> Self {
        let number = |name: &str| options.get(name)?.trim().parse::<u32>().ok().filter(|number| *number > 0);
        let seconds = |name: &str| number(name).map(|number| Duration::from_secs(number.into()));
        Self {
            idle: seconds("keepalives_idle").unwrap_or(self.idle),
            interval: seconds("keepalives_interval").unwrap_or(self.interval),
            probes: number("keepalives_count").unwrap_or(self.probes),
            user_timeout: number("tcp_user_timeout")
                .map_or(self.user_timeout, |number| Duration::from_millis(number.into())),
            connect_timeout: seconds("connect_timeout").unwrap_or(self.connect_timeout),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_connection_is_noticed_before_the_ttl_ends() {
        for ttl in [5, 6, 10, 20, 30, 45, 300] {
            let limits = Keepalive::for_ttl(Duration::from_secs(ttl));
            let noticed = limits.idle + limits.interval * limits.probes;
            assert_eq!(noticed, limits.user_timeout);
            assert!(noticed.as_secs() < ttl && noticed.as_secs() * 2 > ttl, "ttl {ttl}: {limits:?}");
            assert!(limits.connect_timeout.as_secs() >= 2, "libpq would take 1 for 2");
        }
        let longest = Keepalive::for_ttl(Duration::MAX);
        assert!(
            i16::try_from(longest.idle.as_secs()).is_ok() && i32::try_from(longest.user_timeout.as_millis()).is_ok()
        );
    }

    #[test]
    fn configured_options_take_precedence() {
        let configured = BTreeMap::from([
            ("keepalives_idle".to_owned(), "7".to_owned()),
            ("tcp_user_timeout".to_owned(), "0".to_owned()),
        ]);
        let limits = Keepalive::default();
        let keywords = limits.keywords(&configured);
        let expected = [("keepalives_interval", "3"), ("keepalives_count", "3"), ("connect_timeout", "10")];
        assert_eq!(keywords, expected.map(|(name, value)| (name, value.to_owned())));
        assert_eq!(limits.with_options(&configured), Keepalive { idle: Duration::from_secs(7), ..limits });
    }
}
