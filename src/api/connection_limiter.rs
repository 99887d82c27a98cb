//! Limits the number of connections, and chooses which one to close if there are too many.
//!
//! A client that has sent nothing costs as much as an active one, and anyone who reaches the port can open hundreds. A
//! new connection never waits: it replaces one that keeps the server waiting. Addresses with more than their share of
//! connections lose first, then those that were never answered before, because load balancers were there before a
//! flood. Some connections are reserved for members, whose requests decide elections.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Younger connections are only closed if there are no older ones: their first request may be on its way.
const MIN_AGE: Duration = Duration::from_secs(1);

/// Number of addresses that are remembered as known clients, and for how long.
const MAX_KNOWN_ADDRESSES: usize = 64;
const KNOWN_ADDRESS_TTL: Duration = Duration::from_secs(300);

/// Limits for the number of connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of connections.
    pub connections: usize,
    /// Number of connections that only members can use.
    pub reserved_for_members: usize,
    /// The usual number of connections per address. An address with more is not treated as a member, and loses its
    /// connections first.
    pub per_address: usize,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self { connections: 192, reserved_for_members: 32, per_address: 48 }
    }
}

impl ConnectionLimits {
    /// Returns the limits for TLS, with the same memory: a connection needs twice as much, because an unfinished
    /// handshake takes some 50 KiB.
    pub(super) fn for_tls(self) -> Self {
        Self {
            connections: self.connections / 2,
            reserved_for_members: self.reserved_for_members / 2,
            per_address: self.per_address / 2,
        }
    }
}

/// What a connection is doing. Connections are closed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    /// No complete request has arrived yet.
    AwaitingRequest,
    /// The last request was answered.
    Idle,
    /// A request that changes nothing is being answered.
    ReadRequest,
    /// A command is being executed. Such a connection is never closed.
    Command,
}

#[derive(Debug)]
struct ConnectionState {
    origin: IpAddr,
    is_member: bool,
    activity: Activity,
    since: Instant,
    revoked: CancellationToken,
}

/// Limits the connections of one server.
#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    state: Mutex<LimiterState>,
}

#[derive(Debug, Default)]
struct LimiterState {
    limits: ConnectionLimits,
    next: u64,
    connections: HashMap<u64, ConnectionState>,
    /// Number of connections per address.
    counts: HashMap<IpAddr, usize>,
    /// When each known address was last answered.
    known: HashMap<IpAddr, Instant>,
}

/// The right to one connection, released when dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    number: u64,
    revoked: CancellationToken,
}

impl ConnectionLimiter {
    pub(super) fn new(limits: ConnectionLimits) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(LimiterState { limits, ..LimiterState::default() }) })
    }

    /// Changes the limits. Existing connections stay open until new ones replace them.
    pub(super) fn set_limits(&self, limits: ConnectionLimits) {
        self.state.lock().limits = limits;
    }

    /// Returns a permit for a connection from this address, if necessary by closing another connection. `None`: all
    /// connections that could be closed are executing commands.
    pub(super) fn acquire(self: &Arc<Self>, address: IpAddr, is_member: bool) -> Option<ConnectionPermit> {
        let (origin, revoked) = (origin(address), CancellationToken::new());
        let mut state = self.state.lock();
        let ConnectionLimits { connections, reserved_for_members, per_address } = state.limits;
        let is_preferred_member = is_member && state.of(origin) < per_address;
        let is_full = state.connections.len() >= connections;
        let others =
            || state.connections.values().filter(|connection| !state.is_preferred(connection, per_address)).count();
        if is_full || !is_preferred_member && others() + reserved_for_members >= connections {
            let candidate = state.eviction_candidate(per_address, is_preferred_member)?;
            state.remove(candidate);
        }
        let number = state.next;
        state.next += 1;
        *state.counts.entry(origin).or_default() += 1;
        let connection = ConnectionState {
            origin,
            is_member,
            activity: Activity::AwaitingRequest,
            since: Instant::now(),
            revoked: revoked.clone(),
        };
        state.connections.insert(number, connection);
        Some(ConnectionPermit { limiter: Arc::clone(self), number, revoked })
    }

    /// Whether more than three quarters of the connections are in use.
    fn is_almost_full(&self) -> bool {
        let state = self.state.lock();
        state.connections.len() * 4 > state.limits.connections * 3
    }
}

impl LimiterState {
    fn of(&self, origin: IpAddr) -> usize {
        self.counts.get(&origin).copied().unwrap_or_default()
    }

    /// Whether the connection may use a place that is reserved for members.
    fn is_preferred(&self, connection: &ConnectionState, per_address: usize) -> bool {
        connection.is_member && self.of(connection.origin) <= per_address
    }

    /// Remembers an address that was answered. If the table is full it is not added: even a flood of valid requests
    /// must not displace the load balancer.
    fn remember_answered(&mut self, origin: IpAddr) {
        let now = Instant::now();
        if self.known.len() >= MAX_KNOWN_ADDRESSES && !self.known.contains_key(&origin) {
            self.known.retain(|_, last| now.saturating_duration_since(*last) < KNOWN_ADDRESS_TTL);
        }
        if self.known.len() < MAX_KNOWN_ADDRESSES || self.known.contains_key(&origin) {
            self.known.insert(origin, now);
        }
    }

    /// Returns the connection to close: first those of non-members, of addresses with more than their share, older
    /// ones, those of unknown addresses, those without a request, those of the address with the most connections, and
    /// then the oldest.
    fn eviction_candidate(&self, per_address: usize, also_members: bool) -> Option<u64> {
        let now = Instant::now();
        let order = |connection: &ConnectionState| {
            let count = self.of(connection.origin);
            let is_young = now.saturating_duration_since(connection.since) < MIN_AGE;
            let is_known = self.known.contains_key(&connection.origin);
            (
                self.is_preferred(connection, per_address),
                count <= per_address,
                is_young,
                is_known,
                connection.activity,
                Reverse(count),
                connection.since,
            )
        };
        let may_go = |connection: &ConnectionState| {
            connection.activity != Activity::Command && (also_members || !self.is_preferred(connection, per_address))
        };
        let candidates = self.connections.iter().filter(|(_, connection)| may_go(connection));
        candidates.min_by_key(|(number, connection)| (order(connection), **number)).map(|(number, _)| *number)
    }

    /// Closes a connection if it still exists.
    fn remove(&mut self, number: u64) {
        let Some(connection) = self.connections.remove(&number) else { return };
        connection.revoked.cancel();
        if let Some(count) = self.counts.get_mut(&connection.origin) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&connection.origin);
            }
        }
    }
}

impl ConnectionPermit {
    /// Records what the connection is doing.
    pub(super) fn set_activity(&self, activity: Activity) {
        let mut state = self.limiter.state.lock();
        let Some(connection) = state.connections.get_mut(&self.number) else { return };
        (connection.activity, connection.since) = (activity, Instant::now());
        let origin = connection.origin;
        if activity == Activity::Idle {
            state.remember_answered(origin);
        }
    }

    /// Whether most connections are in use.
    pub(super) fn is_scarce(&self) -> bool {
        self.limiter.is_almost_full()
    }

    /// Returns when the connection must be closed because another one replaces it.
    pub(super) async fn revoked(&self) {
        self.revoked.cancelled().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limiter.state.lock().remove(self.number);
    }
}

/// Returns the key under which an address is counted. An IPv6 host controls its whole /64 network, so the lower 64 bits
/// are cleared.
fn origin(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ConnectionLimits = ConnectionLimits { connections: 8, reserved_for_members: 2, per_address: 3 };

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    async fn later() {
        tokio::time::advance(MIN_AGE).await;
    }

    fn is_gone(permit: &ConnectionPermit) -> bool {
        permit.revoked.is_cancelled()
    }

    #[tokio::test(start_paused = true)]
    async fn one_address_may_use_all_free_connections() {
        let limiter = ConnectionLimiter::new(LIMITS);
        let crowd: Vec<_> = (0..6).map(|_| limiter.acquire(address(1), false).unwrap()).collect();
        crowd.iter().for_each(|permit| permit.set_activity(Activity::ReadRequest));
        assert!(!crowd.iter().any(is_gone), "a burst is served");
        let others: Vec<_> = (2..5).map(|last| limiter.acquire(address(last), false).unwrap()).collect();
        assert_eq!(crowd.iter().map(is_gone).collect::<Vec<_>>(), [true, true, true, false, false, false]);
        assert!(!others.iter().any(is_gone), "they have sent nothing yet, but are no more than their share");
        drop((crowd, others));
        assert!(limiter.state.lock().counts.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_a_request_is_closed_before_an_answered_one() {
        let limiter = ConnectionLimiter::new(LIMITS);
        let mut connections = Vec::new();
        for last in 0..6 {
            connections.push(limiter.acquire(address(last), false).unwrap());
            later().await;
        }
        connections[0].set_activity(Activity::Idle);
        later().await;
        let _new = limiter.acquire(address(9), false).unwrap();
        assert_eq!(connections.iter().map(is_gone).collect::<Vec<_>>(), [false, true, false, false, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_with_too_many_connections_is_not_preferred() {
        let limiter = ConnectionLimiter::new(LIMITS);
        let crowd: Vec<_> = (0..20).map(|_| limiter.acquire(address(1), true).unwrap()).collect();
        assert_eq!(crowd.iter().filter(|permit| !is_gone(permit)).count(), 6);
        let (check, member) = (limiter.acquire(address(2), false).unwrap(), limiter.acquire(address(3), true).unwrap());
        later().await;
        let _more: Vec<_> = (0..20).map(|_| limiter.acquire(address(1), true).unwrap()).collect();
        assert!(!is_gone(&check) && !is_gone(&member));
    }

    #[tokio::test(start_paused = true)]
    async fn connections_are_reserved_for_members() {
        let limiter = ConnectionLimiter::new(LIMITS);
        let member = limiter.acquire(address(1), true).unwrap();
        let others: Vec<_> = (10..30).map(|last| limiter.acquire(address(last), false).unwrap()).collect();
        assert_eq!(others.iter().filter(|permit| !is_gone(permit)).count(), 6);
        assert!(limiter.is_almost_full());
        let second = limiter.acquire(address(2), true).unwrap();
        assert_eq!(others.iter().filter(|permit| !is_gone(permit)).count(), 6, "a connection was reserved for it");
        let third = limiter.acquire(address(3), true).unwrap();
        assert_eq!(
            others.iter().filter(|permit| !is_gone(permit)).count(),
            5,
            "a connection of another client is closed"
        );
        assert!([&member, &second, &third].iter().all(|permit| !is_gone(permit)));
    }

    #[tokio::test(start_paused = true)]
    async fn new_connections_stay_and_the_busiest_address_loses() {
        let limiter = ConnectionLimiter::new(LIMITS);
        let crowd: Vec<_> = (0..6).map(|number| limiter.acquire(address(10 + number / 2), false).unwrap()).collect();
        crowd.iter().for_each(|permit| permit.set_activity(Activity::Idle));
        drop(crowd);
        let crowd: Vec<_> = [1, 1, 1, 2, 3].map(|last| limiter.acquire(address(last), false).unwrap()).into();
        crowd.iter().for_each(|permit| permit.set_activity(Activity::Idle));
        later().await;
        let check = limiter.acquire(address(4), false).unwrap();
        let _next = limiter.acquire(address(5), false).unwrap();
        assert!(!is_gone(&check), "it has sent nothing, but had no time to");
        assert_eq!(crowd.iter().map(is_gone).collect::<Vec<_>>(), [true, false, false, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_a_command_is_never_closed() {
        let limiter = ConnectionLimiter::new(LIMITS);
        let commands: Vec<_> = (0..6).map(|last| limiter.acquire(address(last), false).unwrap()).collect();
        commands.iter().for_each(|permit| permit.set_activity(Activity::Command));
        later().await;
        assert!(limiter.acquire(address(9), false).is_none());
        assert!(limiter.acquire(address(9), true).is_some());
        commands[3].set_activity(Activity::ReadRequest);
        assert!(limiter.acquire(address(9), false).is_some());
        assert!(is_gone(&commands[3]) && !is_gone(&commands[2]));
        drop(commands);
        assert!(!limiter.is_almost_full());
    }

    #[tokio::test(start_paused = true)]
    async fn known_clients_stay_connected_during_a_flood() {
        let limiter = ConnectionLimiter::new(LIMITS);
        limiter.acquire(address(1), false).unwrap().set_activity(Activity::Idle);
        let check = limiter.acquire(address(1), false).unwrap();
        let _flood: Vec<_> = (10..100).map(|last| limiter.acquire(address(last), false).unwrap()).collect();
        assert!(!is_gone(&check));
        for last in 10..=255 {
            limiter.state.lock().remember_answered(address(last));
        }
        let state = limiter.state.lock();
        assert!(state.known.len() == MAX_KNOWN_ADDRESSES && state.known.contains_key(&address(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn lower_limits_are_reached_gradually() {
        let limiter = ConnectionLimiter::new(LIMITS);
        let crowd: Vec<_> = (0..6).map(|last| limiter.acquire(address(last), false).unwrap()).collect();
        limiter.set_limits(LIMITS.for_tls());
        assert!(!crowd.iter().any(is_gone));
        later().await;
        let _new: Vec<_> = (10..16).map(|last| limiter.acquire(address(last), false).unwrap()).collect();
        assert!(crowd.iter().all(is_gone), "each newcomer takes the permit of one");
    }

    #[test]
    fn a_network_of_ipv6_is_one_address() {
        let same = |one: &str, other: &str| origin(one.parse().unwrap()) == origin(other.parse().unwrap());
        assert!(same("2001:db8::1", "2001:db8::ffff:1") && !same("2001:db8::1", "2001:db8:0:1::1"));
        assert!(same("::ffff:10.0.0.1", "10.0.0.1") && !same("10.0.0.1", "10.0.0.2"));
    }
}
