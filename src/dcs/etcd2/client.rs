//! Requests to the servers and the classification of their responses.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use jiff::fmt::rfc2822;
use parking_lot::{Mutex, RwLock};
use reqwest::{Method, Response, Url};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::access::Etcd2Access;
use super::clocks::RequestTimes;
use super::servers::Etcd2Servers;
use crate::keyed::KeyStoreError;
use crate::layout::KeyValue;
use crate::{ChangedSetting, DcsError, StoreServer, http};
use pgherd_cluster::Version;
use pgherd_config::Etcd3Config;
use pgherd_io::clock::since_boot;

/// Time limit for finding the servers with DNS.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for a request about a server's clock, version or cluster members.
const SERVER_TIMEOUT: Duration = Duration::from_millis(500);

/// The advice for a server that knows no keys of the v2 API.
const NO_V2_API: &str = "the server does not speak etcd's v2 API, which etcd 3.4 and 3.5 have only with --enable-v2 \
                         and later ones not at all; to use its v3 API, rename the section `etcd` to `etcd3` for every \
                         member";

/// The resolution of the header `Date`.
const SECOND: Duration = Duration::from_secs(1);

/// Sends requests with the current connection settings.
pub(super) struct Etcd2Client {
    access: RwLock<Arc<Etcd2Access>>,
    servers: Mutex<Etcd2Servers>,
    /// Counts changes of the server in use and of the connection settings.
    server_changes: watch::Sender<u64>,
    /// The index of the server that this member uses first.
    start_offset: usize,
}

/// A key, or a directory of keys.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Etcd2Node {
    pub(super) key: String,
    value: String,
    pub(super) dir: bool,
    pub(super) nodes: Vec<Self>,
    /// The expiry time, by the clock of the server that received the request. `None`: the key does not expire.
    expiration: Option<Timestamp>,
    /// The index of the last write, including extensions.
    pub(super) modified_index: u64,
    /// The index of the creation. It changes when the key is written without a condition, or created again.
    pub(super) created_index: u64,
}

impl Etcd2Node {
    /// The version of an expiring key is the index of its creation, because extensions change the other index.
    pub(super) fn version(&self) -> Version {
        Version::new(if self.expiration.is_some() { self.created_index } else { self.modified_index })
    }

    pub(super) fn is_value(&self, value: &[u8]) -> bool {
        !self.dir && self.value.as_bytes() == value
    }

    pub(super) fn key_value(self) -> KeyValue {
        let version = self.version();
        KeyValue { key: self.key, value: self.value.into_bytes(), version, session: None }
    }

    /// All keys in this node and in the directories below.
    pub(super) fn key_values(self) -> Vec<KeyValue> {
        if self.dir { self.nodes.into_iter().flat_map(Self::key_values).collect() } else { vec![self.key_value()] }
    }
}

/// The result of a request for a key.
#[derive(Debug)]
pub(super) enum KeyOutcome {
    /// The request was applied.
    Done(Etcd2Node),
    /// The key does not exist.
    Absent,
    /// The condition did not hold; nothing has changed.
    Conflict,
}

impl KeyOutcome {
    pub(super) fn done(self) -> Option<Etcd2Node> {
        match self {
            Self::Done(node) => Some(node),
            Self::Absent | Self::Conflict => None,
        }
    }
}

/// The complete response.
struct Etcd2Response {
    status: u16,
    body: Vec<u8>,
    /// The index of the store at the time of the response.
    index: u64,
    /// The server has answered with the v2 API before.
    is_known_server: bool,
}

#[derive(Deserialize)]
struct NodeResponse {
    node: Etcd2Node,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Etcd2ErrorBody {
    error_code: u16,
}

impl Etcd2Response {
    fn outcome(&self) -> Result<KeyOutcome, KeyStoreError> {
        if matches!(self.status, 200 | 201) {
            return Ok(KeyOutcome::Done(http::parse::<NodeResponse>(&self.body)?.node));
        }
        let text = format!("etcd answered {}: {}", self.status, http::excerpt(&self.body));
        let code = serde_json::from_slice::<Etcd2ErrorBody>(&self.body).map(|body| body.error_code);
        Err(match (self.status, code) {
            (_, Ok(100)) => return Ok(KeyOutcome::Absent),
            // Another value or version, or the key exists already.
            (_, Ok(101 | 105)) => return Ok(KeyOutcome::Conflict),
            (401 | 403, _) | (_, Ok(110)) => KeyStoreError::Denied(text.into()),
            // There is no raft leader, or the request timed out. Only a proxy redirects.
            (300..=399 | 429 | 500.., _) | (_, Ok(300..=399)) => KeyStoreError::NoResponse(text.into()),
            // A proxy that does not reach etcd, or an etcd that was upgraded.
            (404, Err(_)) if self.is_known_server => {
                KeyStoreError::NoResponse(format!("{text}; unless this is a proxy, {NO_V2_API}").into())
            }
            (404, Err(_)) => KeyStoreError::Refused(NO_V2_API.into()),
            _ => KeyStoreError::Refused(text.into()),
        })
    }
}

/// A request to a server.
struct Etcd2Request<'a> {
    method: Method,
    path: &'a str,
    query: &'a [(&'a str, &'a str)],
    /// The fields of the form in the body.
    form: &'a [(&'a str, &'a str)],
}

impl<'a> Etcd2Request<'a> {
    fn get(path: &'a str) -> Self {
        Self { method: Method::GET, path, query: &[], form: &[] }
    }
}

/// Marks a request in progress. If it is dropped or fails without a response, the next request uses another server.
struct ServerAttempt<'a> {
    client: &'a Etcd2Client,
    server: &'a str,
    is_answered: bool,
}

impl Drop for ServerAttempt<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.client.leave_server(self.server);
        }
    }
}

impl Etcd2Client {
    pub(super) fn new(access: Etcd2Access, start_offset: usize) -> Self {
        let servers = Etcd2Servers::of(&access, start_offset);
        Self {
            access: RwLock::new(Arc::new(access)),
            servers: Mutex::new(servers),
            server_changes: watch::Sender::new(0),
            start_offset,
        }
    }

    fn access(&self) -> Arc<Etcd2Access> {
        Arc::clone(&self.access.read())
    }

    /// Applies changed settings to all following requests, and returns them.
    pub(super) fn replace(&self, config: &Etcd3Config) -> Result<Vec<ChangedSetting>, DcsError> {
        let new = Etcd2Access::new(config)?;
        let changed = self.access().changes(&new);
        if !changed.is_empty() {
            self.servers.lock().reconfigure(&new, self.start_offset);
            *self.access.write() = Arc::new(new);
            self.server_changes.send_modify(|count| *count += 1);
        }
        Ok(changed)
    }

    /// Changes when another server or other connection settings are used from then on.
    pub(super) fn server_changes(&self) -> watch::Receiver<u64> {
        self.server_changes.subscribe()
    }

    fn leave_server(&self, server: &str) {
        if self.servers.lock().leave_server(server) {
            self.server_changes.send_modify(|count| *count += 1);
        }
    }

    /// Returns the server in use. Without configured servers it finds them with DNS.
    async fn server(&self, access: &Etcd2Access) -> Result<String, KeyStoreError> {
        let known = self.servers.lock().current().map(str::to_owned);
        // Only one request waits for name servers that do not respond, until all known servers have failed again.
        let srv = access.srv.as_ref().filter(|_| mem::take(&mut self.servers.lock().is_stale) || known.is_none());
        let Some(srv) = srv else { return known.ok_or_else(|| KeyStoreError::Refused("no server is known".into())) };
        match (srv.find(Some(access.tls()), self.start_offset, Instant::now() + DNS_TIMEOUT).await, known) {
            (Ok(found), _) => {
                let first = found.first().cloned().unwrap_or_default();
                self.servers.lock().replace(found);
                Ok(first)
            }
            // The previous result of DNS remains valid while the name servers do not respond.
            (Err(_), Some(server)) => Ok(server),
            (Err(problem), None) => Err(KeyStoreError::NoResponse(problem.into())),
        }
    }

    /// Sends a request and waits for the headers of the response. Their `Date` shows the server's clock.
    async fn start_request(
        &self,
        access: &Etcd2Access,
        server: &str,
        request: &Etcd2Request<'_>,
    ) -> Result<Response, KeyStoreError> {
        let wrong = |what: &str| KeyStoreError::Refused(format!("'{server}' {what}").into());
        let mut url = Url::parse(server).map_err(|_| wrong("is no address of a server"))?;
        url.path_segments_mut()
            .map_err(|()| wrong("is no address of a server"))?
            .clear()
            .extend(request.path.split('/'));
        url.query_pairs_mut().extend_pairs(request.query);
        let mut built = access.http.request(request.method.clone(), url.clone());
        if !request.form.is_empty() {
            url.query_pairs_mut().clear().extend_pairs(request.form);
            let body = url.query().unwrap_or_default().to_owned();
            built = built.header("Content-Type", "application/x-www-form-urlencoded").body(body);
        }
        if let Some((name, password)) = &access.credentials {
            built = built.basic_auth(name, Some(password.reveal()));
        }
        let asked = since_boot();
        let response = built.send().await.map_err(|error| KeyStoreError::NoResponse(Box::new(error)))?;
        let cluster = response.headers().get("X-Etcd-Cluster-Id").and_then(|id| id.to_str().ok());
        if let Some(Err(problem)) = cluster.map(|cluster| self.servers.lock().check_cluster(server, cluster)) {
            return Err(KeyStoreError::NoResponse(format!("{server}: {problem}").into()));
        }
        let date = response.headers().get("Date").and_then(|date| date.to_str().ok());
        let date = date.and_then(|date| rfc2822::DateTimeParser::new().parse_timestamp(date).ok());
        if let Some(date) = date {
            self.record_clock(server, asked, date, SECOND);
        }
        Ok(response)
    }

    fn record_clock(&self, server: &str, asked: Duration, server_time: Timestamp, resolution: Duration) {
        let exchange = RequestTimes { sent: asked, received: since_boot() };
        if let Ok(since_epoch) = Duration::try_from(server_time.as_duration()) {
            self.servers.lock().clocks.record(server, exchange, since_epoch, resolution);
        }
    }

    async fn read_response(&self, response: Response) -> Result<Etcd2Response, KeyStoreError> {
        let (status, index) = (response.status().as_u16(), index(&response));
        let body = http::read_body(response).await?;
        Ok(Etcd2Response { status, body, index, is_known_server: self.servers.lock().is_known_cluster() })
    }

    /// Sends a request for a key to the server in use. Returns the result and the index of the store.
    async fn send(
        &self,
        method: Method,
        key: &str,
        query: &[(&str, &str)],
        form: &[(&str, &str)],
    ) -> Result<(KeyOutcome, u64), KeyStoreError> {
        let access = self.access();
        let server = self.server(&access).await?;
        let path = format!("v2/keys{key}");
        self.send_to(&access, &server, Etcd2Request { method, path: &path, query, form }).await
    }

    async fn send_to(
        &self,
        access: &Etcd2Access,
        server: &str,
        request: Etcd2Request<'_>,
    ) -> Result<(KeyOutcome, u64), KeyStoreError> {
        let mut attempt = ServerAttempt { client: self, server, is_answered: false };
        let response = self.start_request(access, server, &request).await?;
        let answer = self.read_response(response).await?;
        let outcome = answer.outcome();
        attempt.is_answered = !matches!(outcome, Err(KeyStoreError::NoResponse(_)));
        Ok((outcome?, answer.index))
    }

    /// Reads a key, or all keys below a directory (`is_deep`), with the index of the store. `is_latest`: as the
    /// majority of the servers has them.
    pub(super) async fn read(
        &self,
        key: &str,
        is_latest: bool,
        is_deep: bool,
    ) -> Result<(Option<Etcd2Node>, u64), KeyStoreError> {
        let mut query = Vec::new();
        query.extend(is_latest.then_some(("quorum", "true")));
        query.extend(is_deep.then_some(("recursive", "true")));
        let (outcome, index) = self.send(Method::GET, key, &query, &[]).await?;
        Ok((outcome.done(), index))
    }

    /// Writes a key under these conditions.
    pub(super) async fn write(
        &self,
        key: &str,
        value: &[u8],
        conditions: &[(&str, &str)],
    ) -> Result<KeyOutcome, KeyStoreError> {
        let value = String::from_utf8_lossy(value);
        Ok(self.send(Method::PUT, key, conditions, &[("value", &value)]).await?.0)
    }

    /// Writes an expiring key, or extends it if there is no value. The key exists for `ttl` from before this call,
    /// by the clocks of all servers. `false`: the response has shown that this server's clock is further behind another
    /// one, so the key may expire earlier.
    pub(super) async fn write_with_ttl(
        &self,
        ttl: Duration,
        key: &str,
        value: Option<&[u8]>,
        conditions: &[(&str, &str)],
    ) -> Result<(KeyOutcome, bool), KeyStoreError> {
        let access = self.access();
        let server = self.server(&access).await?;
        let lifetime = self.lifetime(&server, ttl);
        let seconds = lifetime.as_secs().to_string();
        let value = value.map(String::from_utf8_lossy);
        let mut form = vec![("ttl", seconds.as_str())];
        form.push(value.as_ref().map_or(("refresh", "true"), |value| ("value", value.as_ref())));
        let path = format!("v2/keys{key}");
        let request = Etcd2Request { method: Method::PUT, path: &path, query: conditions, form: &form };
        let asked = since_boot();
        let (outcome, _) = self.send_to(&access, &server, request).await?;
        let KeyOutcome::Done(node) = &outcome else { return Ok((outcome, true)) };
        let Some(end) = node.expiration else {
            // etcd ignores an expiry time before the year 2000.
            return Err(KeyStoreError::Refused(
                format!("the clock of {server} is wrong by years: set it by NTP").into(),
            ));
        };
        self.record_clock(&server, asked, end.saturating_sub(lifetime).unwrap_or(end), Duration::ZERO);
        Ok((outcome, self.lifetime(&server, ttl) <= lifetime))
    }

    /// The time to live, in whole seconds, that a key needs by this server's clock to exist for `ttl` by the clocks of
    /// all servers.
    fn lifetime(&self, server: &str, ttl: Duration) -> Duration {
        let whole = ttl + self.servers.lock().clocks.others_ahead_of(server, since_boot());
        Duration::from_secs(whole.as_secs() + u64::from(whole.subsec_nanos() > 0))
    }

    /// Deletes a key; if an index is given, only while the key still has it. `false`: it does not, or is absent.
    pub(super) async fn delete(&self, key: &str, modified_index: Option<u64>) -> Result<bool, KeyStoreError> {
        let index = modified_index.map(|index| index.to_string());
        let condition = index.as_ref().map(|index| ("prevIndex", index.as_str()));
        let (outcome, _) = self.send(Method::DELETE, key, condition.as_slice(), &[]).await?;
        Ok(outcome.done().is_some())
    }

    /// Deletes a directory with all its contents.
    pub(super) async fn delete_prefix(&self, directory: &str) -> Result<(), KeyStoreError> {
        self.send(Method::DELETE, directory, &[("recursive", "true"), ("dir", "true")], &[]).await.map(drop)
    }

    /// Requests a stream of the changes below the directory, one line for each.
    pub(super) async fn listen(&self, directory: &str) -> Result<Response, KeyStoreError> {
        let access = self.access();
        let server = self.server(&access).await?;
        let mut attempt = ServerAttempt { client: self, server: &server, is_answered: false };
        let query = [("wait", "true"), ("recursive", "true"), ("stream", "true")];
        let path = format!("v2/keys{directory}");
        let response =
            self.start_request(&access, &server, &Etcd2Request { query: &query, ..Etcd2Request::get(&path) }).await?;
        attempt.is_answered = true;
        if response.status().as_u16() == 200 {
            return Ok(response);
        }
        let outcome = self.read_response(response).await?.outcome();
        Err(outcome.err().unwrap_or_else(|| KeyStoreError::NoResponse("etcd sends no changes".into())))
    }

    /// Reads the servers' clocks if this has not been done yet.
    pub(super) async fn read_clocks_once(&self) {
        if self.servers.lock().is_first_clock_read(since_boot()) {
            self.read_clocks().await;
        }
    }

    /// Reads the servers' clocks if that is due.
    pub(super) async fn read_clocks_if_due(&self, ttl: Duration) {
        if self.servers.lock().is_clock_read_due(ttl, since_boot()) {
            self.read_clocks().await;
        }
    }

    /// Requests the cluster members from every server. Each response also shows a clock.
    async fn read_clocks(&self) {
        let access = self.access();
        // This may find the first servers with DNS.
        let _ = self.server(&access).await;
        let (mut asked, mut members) = (Vec::new(), Vec::new());
        loop {
            let new: Vec<String> =
                self.servers.lock().known.iter().filter(|it| !asked.contains(*it)).cloned().collect();
            if new.is_empty() || !Arc::ptr_eq(&access, &self.access()) {
                break;
            }
            let requests = new.iter().map(|server| timeout(SERVER_TIMEOUT, self.members(&access, server)));
            let responses: Vec<_> = join_all(requests).await.into_iter().flatten().flatten().collect();
            asked.extend(new);
            if let Some(count) = responses.iter().map(Vec::len).max() {
                self.servers.lock().record_member_count(count);
            }
            // The configuration may have lost these servers in the meantime.
            if !Arc::ptr_eq(&access, &self.access()) {
                return;
            }
            if !access.config.use_proxies {
                members.extend(responses.into_iter().flatten());
                self.servers.lock().add(&members);
            }
        }
        self.servers.lock().finish_clock_read(&access.urls, &members);
    }

    /// Returns the client URLs that this server knows.
    async fn members(&self, access: &Etcd2Access, server: &str) -> Result<Vec<String>, KeyStoreError> {
        let answer =
            self.read_response(self.start_request(access, server, &Etcd2Request::get("v2/machines")).await?).await?;
        Ok(if answer.status == 200 { member_urls(&answer.body, server, &access.urls) } else { Vec::new() })
    }

    /// Returns the version of every server.
    pub(super) async fn versions(&self) -> Vec<StoreServer> {
        let (access, known) = (&self.access(), self.servers.lock().known.clone());
        let requests = known.into_iter().map(|address| async move {
            let answer = async {
                self.read_response(self.start_request(access, &address, &Etcd2Request::get("version")).await?).await
            };
            let state = match timeout(SERVER_TIMEOUT, answer).await {
                Ok(answer) => answer.map_err(|failure| failure.reason()).map(|answer| version(&answer.body)),
                Err(_) => Err(format!("no answer within {SERVER_TIMEOUT:?}")),
            };
            StoreServer { address, state }
        });
        join_all(requests).await
    }

    /// The minimum difference between the servers' clocks.
    pub(super) fn clock_difference(&self) -> Duration {
        self.servers.lock().clocks.difference(since_boot())
    }
}

/// Parses the URLs in `http://10.0.0.1:2379, http://10.0.0.2:2379`, which the server `asked` has sent.
fn member_urls(body: &[u8], asked: &str, configured: &[String]) -> Vec<String> {
    let text = String::from_utf8_lossy(body);
    // A password for encrypted connections must not be sent in clear text because a server names an `http` URL.
    let is_private = asked.starts_with("https://") || configured.iter().any(|url| url.starts_with("https://"));
    let is_usable = |url: Url| url.has_host() && (url.scheme() == "https" || !is_private);
    let is_server = |url: &&str| Url::parse(url).is_ok_and(is_usable);
    text.split(',').map(|url| url.trim().trim_end_matches('/')).filter(is_server).map(str::to_owned).collect()
}

/// Parses the first version in `{"etcdserver":"3.4.23","etcdcluster":"3.4.0"}`.
fn version(body: &[u8]) -> String {
    let versions: Value = serde_json::from_slice(body).unwrap_or_default();
    format!("etcd {}", versions["etcdserver"].as_str().unwrap_or("of an unknown version"))
}

fn index(response: &Response) -> u64 {
    let index = response.headers().get("X-Etcd-Index").and_then(|index| index.to_str().ok());
    index.and_then(|index| index.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::net::UdpSocket;

    use super::*;

    fn answer(status: u16, text: &str) -> Result<KeyOutcome, KeyStoreError> {
        Etcd2Response { status, body: text.as_bytes().to_vec(), index: 0, is_known_server: false }.outcome()
    }

    #[test]
    fn responses_are_classified_by_status_and_error_code() {
        let error = |code: u16| format!(r#"{{"errorCode":{code},"message":"m","cause":"c","index":3}}"#);
        assert!(matches!(answer(404, &error(100)), Ok(KeyOutcome::Absent)));
        assert!(matches!(answer(412, &error(101)), Ok(KeyOutcome::Conflict)));
        assert!(matches!(answer(412, &error(105)), Ok(KeyOutcome::Conflict)));
        assert!(matches!(answer(401, &error(110)), Err(KeyStoreError::Denied(_))));
        assert!(matches!(answer(500, &error(300)), Err(KeyStoreError::NoResponse(_))));
        assert!(matches!(answer(503, "no leader"), Err(KeyStoreError::NoResponse(_))));
        assert!(matches!(answer(403, &error(107)), Err(KeyStoreError::Denied(_))));
        assert!(matches!(answer(400, &error(203)), Err(KeyStoreError::Refused(_))));
        assert!(matches!(answer(200, "{"), Err(KeyStoreError::NoResponse(_))));
        assert!(matches!(answer(302, ""), Err(KeyStoreError::NoResponse(_))));
        let Err(KeyStoreError::Refused(error)) = answer(404, "404 page not found") else { panic!("another server") };
        assert!(error.to_string().contains("`etcd3`"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_request_waits_for_name_servers_that_do_not_respond() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let config = Etcd3Config { srv: Some("example.org".to_owned()), ..Etcd3Config::default() };
        let mut access = Etcd2Access::new(&config).unwrap();
        access.srv.as_mut().unwrap().name_servers = vec![silent.local_addr().unwrap()];
        let client = Etcd2Client::new(access, 0);
        client.servers.lock().replace(vec!["http://a:2379".to_owned()]);
        client.leave_server("http://a:2379");
        let access = client.access();
        assert!(timeout(SERVER_TIMEOUT, client.server(&access)).await.is_err(), "a name server has responded");
        assert_eq!(client.server(&access).now_or_never().unwrap().unwrap(), "http://a:2379");
    }

    #[test]
    fn an_encrypted_connection_leads_to_no_unencrypted_one() {
        let found = |asked, configured: &[String]| {
            member_urls(b"http://10.0.0.1:2379, https://10.0.0.2:2379/, 404 page not found", asked, configured)
        };
        let (plain, private) = ("http://10.0.0.1:2379", "https://10.0.0.2:2379");
        assert_eq!(found(plain, &[]), [plain, private]);
        assert_eq!(found(private, &[]), [private], "the server was found with DNS");
        assert_eq!(found(plain, &[private.to_owned()]), [private]);
    }

    #[test]
    fn the_version_of_an_expiring_key_is_its_creation_index() {
        let node = |text: &str| answer(200, &format!(r#"{{"action":"get","node":{text}}}"#)).unwrap().done().unwrap();
        let leader = r#"{"key":"/s/d/leader","value":"a","expiration":"2026-12-21T12:14:51.5402Z","ttl":30,
            "modifiedIndex":9,"createdIndex":4}"#;
        assert_eq!(node(leader).version(), Version::new(4));
        let whole = format!(
            r#"{{"key":"/s/d","dir":true,"nodes":[{leader},{{"key":"/s/d/members","dir":true,"nodes":[
            {{"key":"/s/d/members/a","value":"{{}}","modifiedIndex":7,"createdIndex":2}}]}}]}}"#
        );
        let keys = node(&whole).key_values();
        let keys: Vec<_> = keys.iter().map(|kv| (kv.key.as_str(), kv.version.number())).collect();
        assert_eq!(keys, [("/s/d/leader", 4), ("/s/d/members/a", 7)]);
    }

    #[test]
    fn fuzz_etcd_v2_answers() {
        let mut examples = vec![
            r#"{"errorCode":101,"message":"Compare failed","cause":"[1 != 2]","index":9}"#.to_owned(),
            r#"{"etcdserver":"3.4.23","etcdcluster":"3.4.0"}"#.to_owned(),
            "http://10.0.0.1:2379, https://10.0.0.2:2379".to_owned(),
        ];
        for keys in crate::layout::tests::recorded_keys() {
            let node = |kv: &KeyValue| {
                serde_json::json!({"key": kv.key, "value": kv.text(), "modifiedIndex": kv.version.number(),
                    "createdIndex": 2, "expiration": "2026-12-21T12:14:51.5402Z", "ttl": 30})
            };
            let nodes: Vec<Value> = keys.iter().map(node).collect();
            let directory = serde_json::json!({"key": "/service/demo", "dir": true, "nodes": nodes});
            examples.push(serde_json::json!({"action": "get", "node": directory}).to_string());
            let event = serde_json::json!({"action": "set", "node": nodes[0], "prevNode": nodes[0]});
            examples.push(event.to_string());
        }
        let layout = crate::layout::Layout::new("service", "demo", None);
        pgherd_testing::fuzz::run("etcd_v2_answers", examples, |input| {
            let outcome =
                |status| Etcd2Response { status, body: input.to_vec(), index: 0, is_known_server: true }.outcome();
            let keys = outcome(200).map(|outcome| outcome.done().map(Etcd2Node::key_values).unwrap_or_default());
            let view = keys.map(|keys| layout.view(&keys));
            let (urls, changes) = (member_urls(input, "http://a", &[]), super::super::feed::read_changes(input));
            format!("{view:?} {:?} {urls:?} {} {changes:?}", outcome(404), version(input))
        });
    }
}
