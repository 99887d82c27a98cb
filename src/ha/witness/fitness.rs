//! When witnesses would cost more than they gain: the leader lacks processor time, or the DCS depends on one host.

use pgherd_cluster::FEW_ETCD_SERVERS;
use pgherd_cluster::member::parse_conn_url;

/// A timer that is this late shows a lack of processor time. A CPU limit alone delays it by up to 100 ms.
const LATE_MS: u64 = 300;

/// For how long a late leader has no witnesses. The time doubles between these limits while delays follow each other.
const HOLD_MS: [u64; 2] = [5_000, 300_000];

/// A delay counts as the first one if there was none for this time after the end of the last hold.
const CALM_MS: u64 = 60_000;

/// Under a CPU limit, a thread may wait until each busy backend has had its turn of some milliseconds, whatever its
/// priority. With this many connections for each core, that takes about half of the time until the freeze.
const CONNECTIONS_PER_CORE: u64 = 100;

/// The delays of a leader's timers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lateness {
    hold_ms: u64,
    until_ms: u64,
}

impl Lateness {
    /// Takes the time at which the leader runs, and that at which it had to run at the latest. Returns whether it must
    /// do without witnesses.
    pub fn note(&mut self, now: u64, due_ms: Option<u64>) -> bool {
        if due_ms.is_some_and(|due| now >= due + LATE_MS) {
            let doubled = if now >= self.until_ms + CALM_MS { 0 } else { self.hold_ms * 2 };
            self.hold_ms = doubled.clamp(HOLD_MS[0], HOLD_MS[1]);
            self.until_ms = now + self.hold_ms;
        }
        now < self.until_ms
    }
}

/// What decides whether `auto` chooses witnesses on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surroundings {
    /// The servers of the DCS.
    pub dcs: DcsServers,
    /// The CPU limit that the agent shares with PostgreSQL, in thousandths of a core.
    pub cpu_limit: Option<u64>,
    /// The server's `max_connections`.
    pub max_connections: u64,
}

impl Surroundings {
    /// Why busy backends could keep the leader from sending heartbeats, and its guard from freezing the server.
    pub(super) fn cpu_obstacle(&self) -> Option<&'static str> {
        let is_low = |limit: u64| self.max_connections * 1_000 > limit.saturating_mul(CONNECTIONS_PER_CORE);
        self.cpu_limit.is_some_and(is_low).then_some("the leader's CPU limit is below one core for 100 connections")
    }
}

/// The servers of the DCS, as far as the member's configuration names them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DcsServers {
    /// `host:port` or the URL of each one.
    pub endpoints: Vec<String>,
    /// They are the cluster's own etcd, so the list is complete.
    pub is_own: bool,
}

impl DcsServers {
    /// Why the loss of a replica could freeze the leader, which would get neither a renumbering nor a veto. `own` and
    /// `others` are the hosts of the members.
    pub(super) fn obstacle(&self, own: Option<&str>, others: &[Option<String>]) -> Option<&'static str> {
        if self.is_own && self.endpoints.len() < 3 {
            return Some(FEW_ETCD_SERVERS);
        }
        let [Some(replica)] = others else { return None };
        let is_there = |endpoint: &&String| {
            let url = if endpoint.contains("://") { (*endpoint).clone() } else { format!("dcs://{endpoint}") };
            parse_conn_url(&url).is_some_and(|(host, ..)| host.eq_ignore_ascii_case(replica))
        };
        let lost = self.endpoints.iter().filter(is_there).count();
        let is_needed = own != Some(replica) && lost > 0 && 2 * lost >= self.endpoints.len();
        is_needed.then_some("the DCS depends on the host of the only replica")
    }
}
