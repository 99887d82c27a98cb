//! The known servers, and the one in use.

use std::mem;
use std::time::Duration;

use super::access::Etcd2Access;
use super::clocks::ServerClocks;
use crate::etcd_identity::{ClusterIdentity, ForeignCluster};
use pgherd_io::clock::since_boot;

/// The servers' clocks are read once in this many `ttl`, which is also how often Patroni requests the cluster members.
/// While a clock is unknown, they are read once per `ttl`.
const CLOCK_READ_TTLS: u32 = 10;

/// Maximum number of servers.
const MAX_SERVERS: usize = 32;

/// A larger difference between the clocks is logged.
pub(super) const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(2);

/// The known servers with their clocks.
#[derive(Default)]
pub(super) struct Etcd2Servers {
    /// `SCHEME://HOST:PORT` of each.
    pub(super) known: Vec<String>,
    /// Index of the server in use.
    current: usize,
    /// All servers have failed: DNS may name others.
    pub(super) is_stale: bool,
    pub(super) clocks: ServerClocks,
    /// When the clocks were last read, as time since boot.
    clocks_read_at: Option<Duration>,
    /// The difference between the clocks was logged.
    is_warning_logged: bool,
    identity: ClusterIdentity,
}

impl Etcd2Servers {
    /// The configured servers. `start_offset` selects the first one to use.
    pub(super) fn of(access: &Etcd2Access, start_offset: usize) -> Self {
        let known = access.urls.clone();
        Self { current: start_offset.checked_rem(known.len()).unwrap_or_default(), known, ..Self::default() }
    }

    /// Uses a newer configuration. Its servers must belong to the same cluster.
    pub(super) fn reconfigure(&mut self, access: &Etcd2Access, start_offset: usize) {
        *self = Self { identity: mem::take(&mut self.identity), ..Self::of(access, start_offset) };
    }

    /// Checks the cluster ID in a response.
    ///
    /// # Errors
    ///
    /// The response comes from another cluster. It must not be used.
    pub(super) fn check_cluster(&mut self, server: &str, cluster: &str) -> Result<(), ForeignCluster> {
        // The response does not name the member.
        self.identity.check(server, cluster, server)
    }

    /// Records how many members a server has named.
    pub(super) fn record_member_count(&mut self, count: usize) {
        if count > 0 {
            self.identity.set_member_count(count);
        }
    }

    /// Whether a server has ever reported its cluster ID, as those with the v2 API do.
    pub(super) fn is_known_cluster(&self) -> bool {
        self.identity.is_known()
    }

    pub(super) fn current(&self) -> Option<&str> {
        self.known.get(self.current).map(String::as_str)
    }

    /// Sets the servers that DNS names.
    pub(super) fn replace(&mut self, known: Vec<String>) {
        (self.known, self.current, self.is_stale) = (known, 0, false);
    }

    /// Switches to the next server if `server` is in use. `false`: it is not.
    pub(super) fn leave_server(&mut self, server: &str) -> bool {
        let is_current = self.current() == Some(server);
        if is_current {
            self.current = (self.current + 1) % self.known.len();
            self.is_stale |= self.current == 0;
        }
        is_current
    }

    /// Adds the cluster's members to the known servers.
    pub(super) fn add(&mut self, members: &[String]) {
        for member in members {
            if self.known.len() < MAX_SERVERS && !self.known.contains(member) {
                self.known.push(member.clone());
            }
        }
    }

    /// Whether the clocks have not been read yet. The caller then reads them.
    pub(super) fn is_first_clock_read(&mut self, now: Duration) -> bool {
        self.clocks_read_at.replace(self.clocks_read_at.unwrap_or(now)).is_none()
    }

    /// Whether the clocks must be read now. The caller then reads them.
    pub(super) fn is_clock_read_due(&mut self, ttl: Duration, now: Duration) -> bool {
        let is_complete = self.known.iter().all(|server| self.clocks.is_known(server));
        let period = if is_complete { ttl * CLOCK_READ_TTLS } else { ttl };
        let is_due = self.clocks_read_at.is_none_or(|clocks_read_at| clocks_read_at + period <= now);
        if is_due {
            self.clocks_read_at = Some(now);
        }
        is_due
    }

    /// Removes servers that are neither configured nor members, and logs a large difference between the clocks.
    pub(super) fn finish_clock_read(&mut self, configured: &[String], members: &[String]) {
        if !members.is_empty() {
            let current = self.current().map(str::to_owned);
            self.known.retain(|server| configured.contains(server) || members.contains(server));
            let index = self.known.iter().position(|server| Some(server) == current.as_ref());
            self.current = index.unwrap_or_default();
        }
        self.clocks.retain(&self.known);
        let difference = self.clocks.difference(since_boot());
        if difference > MAX_CLOCK_DIFFERENCE && !self.is_warning_logged {
            tracing::warn!(
                "the clocks of the etcd servers differ by {:.1} s: the leader key is written to live as much longer, \
                 and so it may stay when the leader's host is lost; set the servers' clocks by NTP",
                difference.as_secs_f32()
            );
        }
        self.is_warning_logged = difference > MAX_CLOCK_DIFFERENCE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(known: &[&str]) -> Etcd2Servers {
        Etcd2Servers { known: known.iter().map(|&server| server.to_owned()).collect(), ..Etcd2Servers::default() }
    }

    #[test]
    fn leaving_the_current_server_selects_the_next_one() {
        let mut servers = servers(&["a", "b"]);
        assert!(servers.leave_server("a") && !servers.leave_server("a") && !servers.is_stale);
        assert!(servers.leave_server("b") && servers.is_stale);
        assert_eq!(servers.current(), Some("a"));
    }

    #[test]
    fn another_cluster_is_accepted_only_when_the_members_belong_to_it() {
        let mut servers = servers(&["a", "b"]);
        assert!(servers.check_cluster("a", "1").is_ok() && servers.check_cluster("b", "1").is_ok());
        servers.record_member_count(2);
        assert!(servers.check_cluster("b", "2").is_err() && servers.check_cluster("a", "1").is_ok());
        assert!(servers.check_cluster("a", "2").is_ok(), "the store was created again");
        assert!(servers.check_cluster("b", "1").is_err());
    }

    #[test]
    fn removed_members_are_forgotten_and_the_current_server_stays() {
        let mut servers = servers(&["a", "b"]);
        servers.add(&["b".to_owned(), "c".to_owned()]);
        assert!(servers.leave_server("a") && servers.leave_server("b"));
        servers.finish_clock_read(&["a".to_owned()], &["c".to_owned()]);
        assert_eq!((servers.known.join(" "), servers.current()), ("a c".to_owned(), Some("c")));
        servers.finish_clock_read(&["a".to_owned()], &[]);
        assert_eq!(servers.known.len(), 2, "no server has responded");
    }

    #[test]
    fn clocks_are_read_less_often_once_all_are_known() {
        let (ttl, second) = (Duration::from_secs(30), Duration::from_secs(1));
        let mut servers = servers(&["a"]);
        assert!(servers.is_clock_read_due(ttl, second) && !servers.is_clock_read_due(ttl, 2 * second));
        assert!(servers.is_clock_read_due(ttl, 32 * second));
        let exchange = super::super::clocks::RequestTimes { sent: second, received: second };
        servers.clocks.record("a", exchange, second, second);
        assert!(!servers.is_clock_read_due(ttl, 300 * second) && servers.is_clock_read_due(ttl, 340 * second));
    }
}
