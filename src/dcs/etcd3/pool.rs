//! The endpoints: one is in use, the others are alternatives. Each operation has one deadline for all its requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use etcd_client::proto::{PbRangeRequest, PbRangeResponse, PbResponseHeader, PbTxnRequest, PbWatchResponse};
use futures::channel::mpsc::UnboundedReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::access::Etcd3Access;
use super::connection::{Connection, EtcdError, Token, WatchEvents};
use super::login::{self, LoginState, PreviousCredentials};
use super::request::{GrpcRequest, permission_check, read_prefix, revision};
use crate::budget;
use crate::etcd_identity::{ClusterIdentity, ForeignCluster};
use crate::overtaking::Overtaking;
use crate::{ChangedSetting, DcsError, start_offset};
use pgherd_cluster::MemberName;

mod endpoints;
mod first_answer;

/// After all responses have had an earlier raft term for this time, the pool checks whether the store was reset. Before
/// that it treats these servers as isolated.
const STALE_TERM_TIMEOUT: Duration = Duration::from_secs(2);

/// An operation with its time limit and retry rule.
#[derive(Clone, Copy)]
pub(super) struct StoreOperation {
    /// The name of the operation, for messages.
    pub(super) what: &'static str,
    /// The deadline for all requests of the operation.
    pub(super) deadline: Instant,
    /// Whether a request that may have been applied may be sent again.
    pub(super) is_repeatable: bool,
    /// The minimum time for one try.
    pub(super) min_try_time: Duration,
}

impl StoreOperation {
    /// Creates an operation that begins now and has this time limit.
    pub(super) fn new(what: &'static str, time_limit: Duration, is_repeatable: bool) -> Self {
        Self {
            what,
            deadline: Instant::now() + time_limit,
            is_repeatable,
            min_try_time: budget::min_try_time(time_limit),
        }
    }

    /// Fails if too little time is left to begin a request whose outcome matters.
    pub(super) fn require_time(&self) -> Result<(), DcsError> {
        if self.deadline.saturating_duration_since(Instant::now()) >= self.min_try_time {
            return Ok(());
        }
        Err(DcsError::unavailable(format!("{}: too little time left", self.what)))
    }
}

/// A successful response.
pub(super) struct PoolResponse<A> {
    pub(super) response: A,
    /// Whether an earlier try may also have been applied, so that a condition may have failed because of it.
    pub(super) is_ambiguous: bool,
}

/// A watch with its connection.
pub(super) struct PoolWatch {
    pub(super) events: WatchEvents,
    connection: Connection,
}

/// A failed operation.
#[derive(Debug)]
pub(super) enum PoolError {
    /// The lease in the request has ended.
    LeaseNotFound,
    /// Any other error.
    Dcs(DcsError),
}

/// The endpoints with their connections.
pub(super) struct Pool {
    state: Mutex<PoolState>,
    /// A transaction that succeeds only with the permissions of a member.
    permission_check: PbTxnRequest,
    /// A read of a single server that shows to which cluster it belongs.
    identity_request: PbRangeRequest,
    /// This is the pool of a member. Otherwise, of a command.
    is_member: bool,
    /// Counts changes of the current endpoint and of its connection. Watches must then be restarted.
    endpoint_changes: watch::Sender<u64>,
    overtaking: Overtaking,
}

#[derive(Default)]
struct PoolState {
    access: Arc<Etcd3Access>,
    /// The previous credentials, until the servers accept those in `access`.
    previous: Option<PreviousCredentials>,
    identity: ClusterIdentity,
    current: String,
    /// The index of the configured endpoint, and of the address of a host with several, that this member uses first.
    start_offset: usize,
    /// The address of each endpoint that has failed last. If its host has several, the next one follows.
    failed: BTreeMap<String, SocketAddr>,
    discovered: Vec<String>,
    /// For a command: the endpoints in `hosts_file` at its last request.
    listed: Vec<String>,
    /// The endpoints from DNS, and whether they are current.
    srv_urls: Vec<String>,
    is_srv_current: bool,
    connections: BTreeMap<String, (u64, Connection)>,
    connection_count: u64,
    login: LoginState,
    was_authenticated: bool,
    /// The cluster ID, and the highest raft term that it has reported.
    term: (u64, u64),
    /// The highest revision that this cluster has reported.
    revision: i64,
    /// Since when all responses have had earlier terms.
    stale_since: Option<Instant>,
    /// etcd's own proxy is in use.
    has_caching_proxy: bool,
}

/// Returns the endpoints in the same order, but starting with another one.
fn rotated(urls: &[String], start_offset: usize) -> impl Iterator<Item = &String> {
    let (before, from) = urls.split_at(start_offset.checked_rem(urls.len()).unwrap_or(0));
    from.iter().chain(before)
}

/// The ID of the cluster, as etcd writes it to its log. `None`: some stores with etcd's API have none.
fn cluster_id(header: Option<&PbResponseHeader>) -> Option<String> {
    header.filter(|header| header.cluster_id != 0).map(|header| format!("{:x}", header.cluster_id))
}

/// Whether a response may be used.
enum Freshness {
    Current,
    /// Its server has fallen behind the others.
    Outdated,
    /// It comes from another etcd cluster.
    Foreign(ForeignCluster),
}

/// Selects the failure to report: the reason of a server that has responded says more than that another one is down.
fn more_telling(before: Option<(String, EtcdError)>, now: (String, EtcdError)) -> (String, EtcdError) {
    before
        .filter(|(_, before)| matches!((before, &now.1), (EtcdError::NotServed(_), EtcdError::NotConnected(_))))
        .unwrap_or(now)
}

/// The result of one round over the endpoints.
enum RoundOutcome<A> {
    Response(A),
    Retry(String, EtcdError),
    Stop(String, EtcdError),
}

impl PoolState {
    /// Applies a changed list of servers.
    fn replace_servers(&mut self, new: &Etcd3Access) {
        self.srv_urls.clear();
        self.is_srv_current = false;
        if !new.is_discovering {
            self.discovered.clear();
        }
        if !new.urls.contains(&self.current) && !self.discovered.contains(&self.current) {
            self.current = rotated(&new.urls, self.start_offset).next().cloned().unwrap_or_default();
        }
    }

    /// Accepts the cluster of the configured servers, like one that has lost its data.
    fn forget_cluster(&mut self) {
        tracing::warn!("etcd was recovered; only the servers in `etcd3.hosts_file` are used from now on");
        (self.identity, self.term, self.revision, self.stale_since) = Default::default();
        self.discovered.clear();
        self.connections.clear();
    }

    /// The configured endpoints, starting with the first one of this member.
    fn configured(&self) -> impl Iterator<Item = &String> {
        rotated(&self.access.urls, self.start_offset)
    }

    /// The endpoints that the servers, DNS and the configuration name.
    fn alternatives(&self) -> impl Iterator<Item = &String> {
        rotated(&self.discovered, self.start_offset).chain(&self.srv_urls).chain(&self.listed).chain(self.configured())
    }
}

impl Pool {
    /// Creates a pool without connections, for a member that reads the keys below `prefix` and writes `leader_key`.
    pub(super) fn new(access: Etcd3Access, prefix: &str, leader_key: &str, me: Option<&MemberName>) -> Self {
        let mut state = PoolState { access: Arc::new(access), start_offset: start_offset(me), ..PoolState::default() };
        let first = state.configured().next().cloned();
        state.current = first.unwrap_or_default();
        Self {
            state: Mutex::new(state),
            permission_check: permission_check(prefix, leader_key),
            identity_request: PbRangeRequest { count_only: true, ..read_prefix(prefix, true) },
            is_member: me.is_some(),
            endpoint_changes: watch::Sender::new(0),
            overtaking: Overtaking::default(),
        }
    }

    fn access(&self) -> Arc<Etcd3Access> {
        Arc::clone(&self.state.lock().access)
    }

    /// Applies changed connection settings to all following requests, and returns them. The state of the cluster, above
    /// all the lease, stays valid.
    pub(super) fn replace(&self, access: Etcd3Access) -> Vec<ChangedSetting> {
        let mut state = self.state.lock();
        let old = Arc::clone(&state.access);
        let changes = old.snapshot.changes(&access.snapshot);
        if let Some(previous) = &mut state.previous {
            previous.retry_now();
        }
        if changes.is_empty() {
            return changes;
        }
        if old.credentials != access.credentials {
            state.previous = PreviousCredentials::of(&old.credentials, state.previous.take(), &access.credentials);
            state.login = LoginState::Needed;
        }
        if old.snapshot.needs_reconnect(&access.snapshot) {
            state.connections.clear();
        }
        if old.snapshot.is_replaced_by(&access.snapshot) {
            state.forget_cluster();
        }
        if old.snapshot.has_other_servers(&access.snapshot) {
            state.replace_servers(&access);
        }
        state.access = Arc::new(access);
        drop(state);
        self.endpoint_changes.send_modify(|count| *count += 1);
        changes
    }

    /// Changes when the current endpoint or its connection changes.
    pub(super) fn endpoint_changes(&self) -> watch::Receiver<u64> {
        self.endpoint_changes.subscribe()
    }

    /// Sends a request to the current endpoint, then to the others, until the deadline of the operation.
    pub(super) async fn send<R: GrpcRequest>(
        &self,
        request: &R,
        operation: &StoreOperation,
    ) -> Result<PoolResponse<R::Response>, PoolError> {
        let (mut is_ambiguous, mut reported) = (false, None);
        self.resolve_srv(operation).await.map_err(PoolError::Dcs)?;
        for round in 1.. {
            self.follow_hosts_file();
            let is_short = Instant::now() + operation.min_try_time > operation.deadline;
            let outcome = tokio::select! {
                biased;
                outcome = self.round(request, operation, &mut is_ambiguous) => Some(outcome),
                () = self.overtaking.overtaken(), if round == 1 => None,
                () = self.another_connects(operation.deadline), if round == 1 && !self.is_member && !R::IS_WRITE => None,
            };
            let Some(outcome) = outcome else {
                is_ambiguous |= R::IS_WRITE;
                if R::IS_WRITE && !operation.is_repeatable {
                    return Err(PoolError::Dcs(DcsError::unavailable(format!("{}: no answer", operation.what))));
                }
                continue;
            };
            let (url, failure) = match outcome {
                RoundOutcome::Response(response) => return Ok(PoolResponse { response, is_ambiguous }),
                RoundOutcome::Stop(url, failure) => return Err(self.to_error(operation, &url, failure)),
                // That a round has had too little time must not hide the cause of the earlier failures.
                RoundOutcome::Retry(url, failure) if is_short => reported.take().unwrap_or((url, failure)),
                RoundOutcome::Retry(url, failure) => more_telling(reported.take(), (url, failure)),
            };
            let pause = budget::backoff(round);
            if !operation.is_repeatable || Instant::now() + pause >= operation.deadline {
                return Err(self.to_error(operation, &url, failure));
            }
            tracing::debug!(url, %failure, "{}: trying again", operation.what);
            reported = Some((url, failure));
            sleep(pause).await;
        }
        unreachable!("the rounds end by the deadline")
    }

    async fn round<R: GrpcRequest>(
        &self,
        request: &R,
        operation: &StoreOperation,
        is_ambiguous: &mut bool,
    ) -> RoundOutcome<R::Response> {
        let urls = self.candidate_urls();
        let left = operation.deadline.saturating_duration_since(Instant::now());
        let shares = budget::round(left, urls.len(), operation.min_try_time);
        let mut last = (self.state.lock().current.clone(), EtcdError::NotConnected("no time left".to_owned()));
        for (index, url) in urls.into_iter().enumerate() {
            // Endpoints that fail at once leave their time to further ones.
            if index >= shares.endpoints && operation.require_time().is_err() {
                break;
            }
            for _ in 0..shares.tries {
                let until = operation.deadline.min(Instant::now() + shares.per_try);
                let failure = match self.send_to(&url, request, until).await {
                    Ok(response) => {
                        self.set_current(&url);
                        return RoundOutcome::Response(response);
                    }
                    Err(failure) => failure,
                };
                let is_sent = match &failure {
                    EtcdError::NotConnected(_) => false,
                    EtcdError::NotServed(_) => {
                        last = (url.clone(), failure);
                        break;
                    }
                    EtcdError::OutcomeUnknown(_) | EtcdError::RetryLater(_) => true,
                    EtcdError::LeaseNotFound
                    | EtcdError::Unauthenticated(_)
                    | EtcdError::BadCredentials(_)
                    | EtcdError::Refused(_) => return RoundOutcome::Stop(url, failure),
                };
                *is_ambiguous |= is_sent && R::IS_WRITE;
                if matches!(failure, EtcdError::RetryLater(_)) {
                    return RoundOutcome::Retry(url, failure);
                }
                if is_sent && R::IS_WRITE && !operation.is_repeatable {
                    return RoundOutcome::Stop(url, failure);
                }
                last = more_telling(Some(last), (url.clone(), failure));
                if is_sent {
                    break;
                }
            }
        }
        RoundOutcome::Retry(last.0, last.1)
    }

    /// Sends a request to this endpoint only.
    pub(super) async fn send_to<R: GrpcRequest>(
        &self,
        url: &str,
        request: &R,
        until: Instant,
    ) -> Result<R::Response, EtcdError> {
        let is_known = self.state.lock().connections.contains_key(url);
        match self.try_send_to(url, request, until).await {
            // The server was restarted since the last request.
            Err(EtcdError::NotConnected(_)) if is_known => self.try_send_to(url, request, until).await,
            response => response,
        }
    }

    async fn try_send_to<R: GrpcRequest>(
        &self,
        url: &str,
        request: &R,
        until: Instant,
    ) -> Result<R::Response, EtcdError> {
        let (id, connection) = self.connection(url, until).await?;
        let response = match self.send_with_login(&connection, request, until).await {
            Ok(response) => match self.check_header(&connection, R::header(&response)) {
                Freshness::Current => Ok(response),
                Freshness::Outdated => {
                    self.detect_store_reset(&connection, until).await;
                    Err(EtcdError::OutcomeUnknown("it has fallen behind the other servers".to_owned()))
                }
                Freshness::Foreign(problem) => Err(EtcdError::OutcomeUnknown(problem.to_string())),
            },
            response => response,
        };
        if let Err(EtcdError::NotConnected(_) | EtcdError::OutcomeUnknown(_)) = &response {
            self.drop_connection(url, id);
        }
        response
    }

    /// Sends a request, and once more after a new login if the token is not valid any more.
    async fn send_with_login<R: GrpcRequest>(
        &self,
        connection: &Connection,
        request: &R,
        until: Instant,
    ) -> Result<R::Response, EtcdError> {
        match self.send_with_token(connection, request, until).await {
            Err(EtcdError::Unauthenticated(_)) if self.can_log_in() => {
                self.state.lock().login = LoginState::Needed;
                self.send_with_token(connection, request, until).await
            }
            response => response,
        }
    }

    fn can_log_in(&self) -> bool {
        let state = self.state.lock();
        state.access.credentials.is_some() || state.previous.is_some()
    }

    async fn send_with_token<R: GrpcRequest>(
        &self,
        connection: &Connection,
        request: &R,
        until: Instant,
    ) -> Result<R::Response, EtcdError> {
        let token = self.token(connection, until).await?;
        connection.send(request, token.as_ref(), until).await
    }

    async fn token(&self, connection: &Connection, until: Instant) -> Result<Option<Token>, EtcdError> {
        let (access, known, previous) = {
            let state = self.state.lock();
            (Arc::clone(&state.access), state.login.clone(), state.previous.clone())
        };
        let is_known = !matches!(known, LoginState::Needed);
        let (login, previous) = match previous {
            _ if access.credentials.is_none() && previous.is_none() => return Ok(None),
            Some(mut previous) if !is_known || previous.is_retry_due() => {
                let half = Instant::now() + until.saturating_duration_since(Instant::now()) / 2;
                match login::log_in_and_check(connection, &access.credentials, &self.permission_check, half).await {
                    Ok(login) => {
                        previous.log_accepted(&access.credentials);
                        (login, None)
                    }
                    // A failed try must not invalidate a working token.
                    Err(_) if is_known => (known, Some(previous.after_try())),
                    Err(failure) => (
                        previous.log_in_instead(connection, &access.credentials, failure, until).await?,
                        Some(previous),
                    ),
                }
            }
            previous if is_known => (known, previous),
            previous => (login::log_in(connection, &access.credentials, until).await?, previous),
        };
        let token = match &login {
            LoginState::Token(token) => Some(token.clone()),
            LoginState::Needed | LoginState::NotRequired => None,
        };
        let mut state = self.state.lock();
        state.was_authenticated = true;
        // Other credentials may have been configured in the meantime.
        if Arc::ptr_eq(&state.access, &access) {
            (state.previous, state.login) = (previous, login);
        }
        Ok(token)
    }

    /// Checks from which cluster a response comes, and whether its server has been isolated: then the raft term is
    /// lower than an earlier one.
    fn check_header(&self, connection: &Connection, header: Option<&PbResponseHeader>) -> Freshness {
        let Some(header) = header else { return Freshness::Current };
        let mut state = self.state.lock();
        if let Some(cluster) = cluster_id(Some(header)) {
            let (server, member) = (connection.server.to_string(), format!("{:x}", header.member_id));
            if let Err(problem) = state.identity.check(&server, &cluster, &member) {
                return Freshness::Foreign(problem);
            }
        }
        let (cluster, term) = state.term;
        if cluster == header.cluster_id && header.raft_term < term {
            return Freshness::Outdated;
        }
        state.revision =
            if cluster == header.cluster_id { state.revision.max(header.revision) } else { header.revision };
        state.term = (header.cluster_id, header.raft_term);
        state.stale_since = None;
        Freshness::Current
    }

    /// After a response in an earlier raft term: detects whether the servers have lost their data and started again
    /// with the same cluster ID. An isolated server looks the same, but cannot commit anything. If a majority commits
    /// in an earlier term now, it has lost the later one: every two majorities have a server in common, and the term of
    /// a server never decreases. From then on the responses are accepted again.
    async fn detect_store_reset(&self, connection: &Connection, until: Instant) {
        let since = *self.state.lock().stale_since.get_or_insert_with(Instant::now);
        if since.elapsed() < STALE_TERM_TIMEOUT {
            return;
        }
        let Ok(token) = self.token(connection, until).await else { return };
        let Ok(decided) = connection.send(&self.permission_check, token.as_ref(), until).await else { return };
        let Some(header) = decided.header else { return };
        let mut state = self.state.lock();
        let (cluster, before) = state.term;
        // Another response may have been accepted in the meantime.
        if state.stale_since == Some(since) && cluster == header.cluster_id && header.raft_term < before {
            tracing::warn!(
                before,
                now = header.raft_term,
                "etcd has lost its data and started again; its responses are accepted from now on"
            );
            (state.term, state.revision, state.stale_since) = ((cluster, header.raft_term), 0, None);
        }
    }

    fn to_error(&self, operation: &StoreOperation, url: &str, failure: EtcdError) -> PoolError {
        // The next request should not start with the endpoint that has just failed.
        if matches!(failure, EtcdError::OutcomeUnknown(_) | EtcdError::NotConnected(_) | EtcdError::NotServed(_)) {
            self.state.lock().is_srv_current = false;
            self.leave_endpoint(url);
        }
        let what = format!("{} at {url}", operation.what);
        let error = match failure {
            EtcdError::LeaseNotFound => return PoolError::LeaseNotFound,
            EtcdError::BadCredentials(_) if !self.state.lock().was_authenticated => {
                let access = self.access();
                let name = access.credentials.as_ref().map_or("", |(name, _)| name);
                DcsError::Config(format!(
                    "etcd at {url} does not accept user `{name}` with this password; correct `username` and `password` \
                     of section etcd3"
                ))
            }
            failure @ (EtcdError::NotConnected(_)
            | EtcdError::NotServed(_)
            | EtcdError::OutcomeUnknown(_)
            | EtcdError::RetryLater(_)) => DcsError::Unavailable { what, source: Some(failure.into()) },
            failure @ (EtcdError::BadCredentials(_) | EtcdError::Unauthenticated(_)) => {
                DcsError::Denied { what, source: Some(failure.into()) }
            }
            failure @ EtcdError::Refused(_) => DcsError::Refused { what, source: Some(failure.into()) },
        };
        PoolError::Dcs(error)
    }

    /// Whether etcd's own proxy is in use. It answers serializable reads from its cache, in which keys never expire and
    /// change only when this proxy forwards the write: a member would wait for a dead leader for ever. It does not
    /// answer progress requests on a watch, and old versions crash because of them.
    pub(super) fn has_caching_proxy(&self) -> bool {
        self.state.lock().has_caching_proxy
    }

    /// Checks whether the user has the permissions of a member.
    pub(super) async fn check_permissions(&self, operation: &StoreOperation) -> Result<(), DcsError> {
        match self.send(&self.permission_check, operation).await {
            Ok(_) | Err(PoolError::LeaseNotFound) => Ok(()),
            Err(PoolError::Dcs(error)) => Err(error),
        }
    }

    /// Opens a watch on the current endpoint. The server responds to each of the `progress_requests` with an empty
    /// message on the watch.
    pub(super) async fn watch(
        &self,
        prefix: &str,
        progress_requests: UnboundedReceiver<()>,
        until: Instant,
    ) -> Result<PoolWatch, EtcdError> {
        let url = self.state.lock().current.clone();
        let (id, connection) = self.connection(&url, until).await?;
        let opening = async {
            let token = self.token(&connection, until).await?;
            connection.watch(prefix, progress_requests, token.as_ref()).await
        };
        let late = || EtcdError::OutcomeUnknown("no answer in time".to_owned());
        match timeout_at(until, opening).await.unwrap_or_else(|_| Err(late())) {
            Ok(events) => Ok(PoolWatch { events, connection }),
            Err(failure) => {
                if let EtcdError::NotConnected(_) | EtcdError::OutcomeUnknown(_) = &failure {
                    self.drop_connection(&url, id);
                }
                if let EtcdError::NotServed(_) = &failure {
                    self.leave_endpoint(&url);
                }
                Err(failure)
            }
        }
    }

    /// Reads all keys below the prefix. `is_local`: as one server has them, which may lack a quorum. If that server has
    /// less than this pool has already seen, because it was isolated or has just been started, its majority is asked.
    pub(super) async fn read_keys(
        &self,
        prefix: &str,
        is_local: bool,
        operation: &StoreOperation,
    ) -> Result<PbRangeResponse, PoolError> {
        let known = self.state.lock().revision;
        let found = self.send(&read_prefix(prefix, is_local), operation).await?.response;
        if !is_local || revision(found.header.as_ref()) >= known {
            return Ok(found);
        }
        let found = self.send(&read_prefix(prefix, false), operation).await?.response;
        let now = revision(found.header.as_ref());
        if now < known {
            // The store was restored from a backup.
            self.state.lock().revision = now;
        }
        Ok(found)
    }

    /// Whether a message of a watch comes from a current server of the cluster.
    pub(super) fn accepts(&self, watch: &PoolWatch, message: &PbWatchResponse) -> bool {
        matches!(self.check_header(&watch.connection, message.header.as_ref()), Freshness::Current)
    }
}

/// The pause after a watch that ended without an event.
pub(super) const WATCH_PAUSE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use futures::channel::mpsc::unbounded;
    use futures::{FutureExt, StreamExt};
    use tokio::net::UdpSocket;

    use super::*;
    use crate::etcd3::{Etcd3, Srv};
    use crate::layout::Layout;
    use crate::{Dcs, Timing};
    use pgherd_config::Etcd3Config;

    #[test]
    fn members_start_with_different_endpoints_in_the_same_order() {
        let urls = ["x", "y", "z"].map(str::to_owned);
        let order =
            |name: &str| rotated(&urls, start_offset(Some(&name.into()))).map(String::as_str).collect::<String>();
        let mut orders = ["pg-1", "pg-2", "pg-3"].map(order);
        orders.sort();
        assert_eq!(orders, ["xyz", "yzx", "zxy"]);
        assert_eq!(rotated(&urls, 0).next(), urls.first());
        assert_eq!(rotated(&[], 7).next(), None);
    }

    #[test]
    fn a_late_answer_does_not_bring_a_removed_server_back() {
        let at = |host: &str| {
            let config = Etcd3Config { hosts: vec![host.to_owned()], use_proxies: true, ..Etcd3Config::default() };
            Etcd3Access::new(&config).unwrap()
        };
        for end_of_request in [Pool::set_current, Pool::leave_endpoint] {
            let pool = Pool::new(at("old:2379"), "/service/demo/", "/service/demo/leader", None);
            pool.replace(at("new:2379"));
            end_of_request(&pool, "http://old:2379");
            assert_eq!(pool.candidate_urls(), ["http://new:2379"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_request_waits_for_name_servers_that_do_not_respond() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let name_servers = vec![silent.local_addr().unwrap()];
        let srv = Srv { domain: "example.org".to_owned(), suffix: None, name_servers };
        let access = Etcd3Access { srv: Some(srv), ..Etcd3Access::default() };
        let pool = Pool::new(access, "/service/demo/", "/service/demo/leader", None);
        pool.state.lock().srv_urls = vec!["http://a:2379".to_owned()];
        let operation = StoreOperation::new("a request", Duration::from_secs(9), true);
        pool.resolve_srv(&operation).await.unwrap();
        assert!(pool.resolve_srv(&operation).now_or_never().is_some(), "the known servers are used");
    }

    #[tokio::test(start_paused = true)]
    async fn etcds_proxy_receives_no_progress_requests() {
        let layout = Layout::new("service", "demo", None);
        let dcs = Etcd3::new(Etcd3Access::default(), layout, Some("a".into()), Timing::default());
        let _changes = dcs.changes();
        let (progress_sender, mut progress_requests) = unbounded();
        dcs.cache.watch_opened(progress_sender);
        dcs.pool.state.lock().has_caching_proxy = true;
        assert!(dcs.load().await.is_err(), "there is no server");
        assert_eq!(progress_requests.next().now_or_never().flatten(), None);
    }
}
