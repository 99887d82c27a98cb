//! Finds, selects and connects the servers.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::proto::{PbMember, PbMemberListRequest};
use futures::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::{Freshness, Pool, StoreOperation, cluster_id};
use crate::DcsError;
use crate::budget::MIN_TRY_TIME;
use crate::dial::FirstAddress;
use crate::etcd_identity::{ServerIdentity, select_cluster};
use crate::etcd3::access::Etcd3Access;
use crate::etcd3::connection::{Connection, EtcdError, ONLY_HTTP1};

/// How long the first connection waits for the other servers, unless a member has found no keys.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(1);

impl Pool {
    /// Finds the endpoints with DNS, at first and after a failure. The previous result remains valid while the name
    /// servers do not respond.
    pub(super) async fn resolve_srv(&self, operation: &StoreOperation) -> Result<(), DcsError> {
        let access = self.access();
        let Some(srv) = access.srv.as_ref().filter(|_| !self.state.lock().is_srv_current) else { return Ok(()) };
        let (is_first, start_offset) = {
            let mut state = self.state.lock();
            let is_first = state.srv_urls.is_empty();
            // Only one request waits for name servers that do not respond. They are asked again after the next failure.
            state.is_srv_current = !is_first;
            (is_first, state.start_offset)
        };
        let left = operation.deadline.saturating_duration_since(Instant::now());
        let until = Instant::now() + if is_first { left } else { left / 3 };
        match srv.find(access.tls.clone(), start_offset, until).await {
            Ok(urls) => {
                let mut state = self.state.lock();
                if !Arc::ptr_eq(&state.access, &access) {
                    return Ok(());
                }
                if state.current.is_empty() {
                    state.current = urls.first().cloned().unwrap_or_default();
                }
                (state.srv_urls, state.is_srv_current) = (urls, true);
            }
            Err(problem) if is_first => {
                return Err(DcsError::Unavailable { what: format!("{}: {problem}", operation.what), source: None });
            }
            Err(problem) => tracing::debug!(problem, "the known servers are used"),
        }
        Ok(())
    }

    /// Adds the servers that `hosts_file` names by now. An agent reloads the file, but a command may outlast all
    /// servers that it has begun with.
    pub(super) fn follow_hosts_file(&self) {
        if !self.is_member {
            let listed = self.access().listed_urls();
            self.state.lock().listed = listed;
        }
    }

    /// Returns the connection to an endpoint, and connects if necessary. Half of the remaining time is for connecting,
    /// but at least a second.
    pub(super) async fn connection(&self, url: &str, until: Instant) -> Result<(u64, Connection), EtcdError> {
        if let Some((id, connection)) = self.state.lock().connections.get(url) {
            return Ok((*id, connection.clone()));
        }
        let (connection, access) = self.connect(url, until).await?;
        let mut state = self.state.lock();
        state.connection_count += 1;
        let id = state.connection_count;
        // If the settings have changed in the meantime, the connection is used only once.
        if Arc::ptr_eq(&state.access, &access) {
            state.connections.insert(url.to_owned(), (id, connection.clone()));
        }
        Ok((id, connection))
    }

    /// Connects to an endpoint, and checks that it belongs to the cluster before any other request is sent.
    async fn connect(&self, url: &str, until: Instant) -> Result<(Connection, Arc<Etcd3Access>), EtcdError> {
        let limit = (until.saturating_duration_since(Instant::now()) / 2).max(MIN_TRY_TIME);
        let (access, first) = {
            let state = self.state.lock();
            (
                Arc::clone(&state.access),
                FirstAddress { index: state.start_offset, after: state.failed.get(url).copied() },
            )
        };
        let connecting = timeout_at(until, Connection::connect(url, first, access.tls.clone(), limit)).await;
        let connection = connecting.unwrap_or_else(|_| Err(EtcdError::NotConnected("no time left".to_owned())))?;
        if access.is_proxied() {
            connection.disable_idle_stream();
        }
        if let Err(failure) = self.check_cluster(url, &connection, until).await {
            self.state.lock().failed.insert(url.to_owned(), connection.server);
            return Err(failure);
        }
        Ok((connection, access))
    }

    /// Checks that a server belongs to the cluster. The request is a read of the keys, because each user may send it,
    /// and because each server answers it: also without a quorum, as a learner, and through etcd's own proxy.
    async fn check_cluster(&self, url: &str, connection: &Connection, until: Instant) -> Result<(), EtcdError> {
        let (header, has_keys) = match self.send_with_login(connection, &self.identity_request, until).await {
            Ok(response) => (response.header, response.count > 0),
            // This user may not read the keys. Almost all versions show the members to everybody.
            Err(denied @ EtcdError::Unauthenticated(_)) => {
                let request = PbMemberListRequest { linearizable: false };
                let response = self.send_with_login(connection, &request, until).await;
                (response.map_err(|_| denied)?.header, false)
            }
            Err(_) if connection.has_only_http1() => return Err(EtcdError::NotServed(ONLY_HTTP1.to_owned())),
            // The caller's request was not sent yet.
            Err(EtcdError::OutcomeUnknown(text) | EtcdError::RetryLater(text)) => {
                return Err(EtcdError::NotServed(text));
            }
            Err(failure) => return Err(failure),
        };
        if !self.state.lock().identity.is_known()
            && let Some(cluster) = cluster_id(header.as_ref())
        {
            self.join_cluster(ServerIdentity { url: url.to_owned(), cluster, has_keys }, until).await?;
        }
        match self.check_header(connection, header.as_ref()) {
            // The caller's request has the same result, and examines it.
            Freshness::Current | Freshness::Outdated => Ok(()),
            Freshness::Foreign(problem) => Err(EtcdError::NotServed(problem.to_string())),
        }
    }

    /// Determines the cluster to use when the first server has responded. A member compares all servers, a command only
    /// if the first one has no keys.
    async fn join_cluster(&self, first: ServerIdentity, until: Instant) -> Result<(), EtcdError> {
        let mut servers = vec![first];
        if self.is_member || !servers[0].has_keys {
            let half = until.saturating_duration_since(Instant::now()) / 2;
            // This server may have lost its data, and the member would stay with it.
            let is_doubtful = self.is_member && !servers[0].has_keys;
            let until = Instant::now() + if is_doubtful { half } else { half.min(COMPARISON_TIMEOUT) };
            let others = self.candidate_urls().into_iter().filter(|url| *url != servers[0].url);
            let others = join_all(others.map(|url| self.identify(url, until))).await;
            servers.extend(others.into_iter().flatten());
        }
        self.state.lock().identity.join(select_cluster(&servers).map_err(EtcdError::NotServed)?);
        Ok(())
    }

    /// Returns the identity of another server. `None`: it does not respond in time, or not to this user.
    async fn identify(&self, url: String, until: Instant) -> Option<ServerIdentity> {
        let (access, limit) = (self.access(), until.saturating_duration_since(Instant::now()));
        let connection = Connection::connect(&url, FirstAddress::default(), access.tls.clone(), limit).await.ok()?;
        let response = self.send_with_token(&connection, &self.identity_request, until).await.ok()?;
        let cluster = cluster_id(response.header.as_ref())?;
        Some(ServerIdentity { url, cluster, has_keys: response.count > 0 })
    }

    pub(super) fn drop_connection(&self, url: &str, id: u64) {
        let mut state = self.state.lock();
        if state.connections.get(url).is_some_and(|(known, _)| *known == id)
            && let Some((_, connection)) = state.connections.remove(url)
        {
            state.failed.insert(url.to_owned(), connection.server);
            self.endpoint_changes.send_modify(|count| *count += 1);
        }
    }

    /// A request may end after its server was removed from the configuration. That server is not used again.
    pub(super) fn set_current(&self, url: &str) {
        let mut state = self.state.lock();
        if state.current != url && state.alternatives().any(|known| known == url) {
            tracing::info!(from = state.current, to = url, "etcd endpoint changed");
            state.current = url.to_owned();
            self.endpoint_changes.send_modify(|count| *count += 1);
        }
    }

    /// Returns all endpoints: the current one, then those that the servers, DNS and the configuration name.
    pub(super) fn candidate_urls(&self) -> Vec<String> {
        let state = self.state.lock();
        let mut urls: Vec<String> = Vec::new();
        for url in std::iter::once(&state.current).chain(state.alternatives()) {
            if !url.is_empty() && !urls.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }

    pub(super) fn leave_endpoint(&self, url: &str) {
        let mut state = self.state.lock();
        let next = state.alternatives().find(|other| *other != url).cloned();
        if let Some(next) = next.filter(|_| state.current == url) {
            state.current = next;
            self.endpoint_changes.send_modify(|count| *count += 1);
        }
    }

    /// Requests the addresses of the servers, and keeps them as alternatives if that is configured. The response also
    /// shows whether etcd's own proxy is in use. The current endpoint does not change.
    pub(in crate::etcd3) async fn discover(&self, deadline: Instant) {
        let access = self.access();
        let operation =
            StoreOperation::new("reading the member list", deadline.saturating_duration_since(Instant::now()), false);
        let response = match self.send(&PbMemberListRequest { linearizable: false }, &operation).await {
            Ok(reply) => reply.response,
            Err(failed) => return tracing::debug!(?failed, "the servers' addresses stay as they were"),
        };
        // A learner cannot do what a member needs.
        let voters: Vec<PbMember> = response.members.into_iter().filter(|member| !member.is_learner).collect();
        let count = voters.len();
        let mut urls: Vec<String> = voters.into_iter().flat_map(|member| member.client_ur_ls).collect();
        let mut state = self.state.lock();
        // etcd's own proxy names itself instead of the servers, without a header.
        state.has_caching_proxy = response.header.is_none();
        if !state.has_caching_proxy {
            state.identity.set_member_count(count);
        }
        if !state.access.is_discovering || !Arc::ptr_eq(&state.access, &access) {
            return;
        }
        // A password for encrypted connections must not be sent in clear text because a server names an `http` URL.
        let mut known = state.access.urls.iter().chain(&state.srv_urls).peekable();
        if known.peek().is_some() && known.all(|url| url.starts_with("https://")) {
            urls.retain(|url| url.starts_with("https://"));
        }
        if !urls.is_empty() {
            state.discovered = urls;
        }
    }
}
