//! The client for members' REST APIs, for agents and for the CLI.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use reqwest::{Method, Url};
use serde_json::{Map, Value};

use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::tags::as_integer;
use pgherd_cluster::{Lsn, MemberName, PeerAnswer, SystemId, Tags, Timeline, WalOnDisk, printable};
use pgherd_config::{CtlConfig, Secret};
use pgherd_io::tls::{self, Identity, TlsError, Trust};

use super::refusal_codes;
use super::rest_backend::FailsafeRequest;

/// Maximum size of a response. The largest real one is a configuration document.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// The header that names the recorded operation to which a request belongs.
pub(super) const OPERATION_HEADER: &str = "pgherd-operation";

/// The ID of the operation that a client's requests belong to, from when it is recorded.
pub type OperationTag = Arc<OnceLock<String>>;

/// Why a request got no answer or could not be sent.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The TLS settings of the `ctl` section (or those inherited from `restapi`) cannot be used.
    #[error("TLS settings for requests to members: {0}")]
    Tls(#[from] TlsError),
    /// The HTTP client cannot be created.
    #[error("cannot set up the HTTP client: {0}")]
    Setup(String),
    /// The member publishes an address that is not a URL.
    #[error("`{0}` is not the address of a member's REST API")]
    Address(String),
    /// There was no answer within the timeout, or no usable one.
    #[error("{url}: {problem}")]
    Unreachable {
        /// The requested URL.
        url: String,
        /// The error with its causes.
        problem: String,
        /// The request timed out.
        is_timeout: bool,
        /// The member is running, but TLS or HTTP failed.
        is_connected: bool,
    },
}

/// A member's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The body.
    pub text: String,
    /// The `lsn` header, which an accepted failsafe request returns.
    pub lsn: Option<Lsn>,
    /// Why the member has refused the request, if a client can act on that.
    pub refusal: Option<RefusalCode>,
}

impl HttpResponse {
    /// Returns the body as JSON; `None` if it is not JSON.
    pub fn json(&self) -> Option<Value> {
        serde_json::from_str(&self.text).ok()
    }

    /// Whether the status code is below 400.
    pub fn is_success(&self) -> bool {
        self.status < 400
    }
}

/// The fields of `GET /patroni` that tools read, and the whole document.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeStatus {
    /// `state`; `unknown` if absent.
    pub state: String,
    /// `role`.
    pub role: Option<String>,
    /// `server_version`.
    pub server_version: Option<u32>,
    /// `patroni.version`.
    pub agent_version: Option<String>,
    /// The whole document.
    pub data: Map<String, Value>,
}

impl NodeStatus {
    /// Parses a status document; `None` if the text is not a JSON object.
    pub fn parse(text: &str) -> Option<Self> {
        let data: Map<String, Value> = serde_json::from_str(text).ok()?;
        let text_of = |key: &str| data.get(key).and_then(Value::as_str).map(str::to_owned);
        let version = data.get("patroni").and_then(|patroni| patroni.get("version"));
        Some(Self {
            state: text_of("state").unwrap_or_else(|| "unknown".to_owned()),
            role: text_of("role"),
            server_version: data.get("server_version").and_then(as_integer).and_then(|n| u32::try_from(n).ok()),
            agent_version: version.and_then(Value::as_str).map(str::to_owned),
            data,
        })
    }

    /// Returns the fields that an election needs.
    pub fn as_peer(&self) -> PeerAnswer {
        // Old members publish `wal` instead of `xlog`.
        let tags = self.data.get("tags").and_then(Value::as_object).cloned().map(Tags).unwrap_or_default();
        let positions = ["wal", "xlog"].iter().find_map(|key| self.data.get(*key)?.as_object());
        // A standby that still replays its own WAL has more than these positions, so they must not count as a vote.
        let on_disk = WalOnDisk::of(&self.data);
        let Some(wal) = positions.filter(|_| on_disk.is_none()) else {
            return match on_disk.filter(|wal| wal.returns) {
                Some(wal) => PeerAnswer::Returning { wal, tags },
                None => PeerAnswer::Unreachable("the answer has no WAL position".to_owned()),
            };
        };
        let position = |key: &str| match wal.get(key) {
            None => Some(0),
            Some(value) => value.as_u64(),
        };
        let is_primary = wal.get("location").is_some_and(pgherd_cluster::tags::is_truthy)
            || matches!(self.data.get("role").and_then(Value::as_str), Some("primary" | "master"));
        let (Some(received), Some(replayed)) = (position("received_location"), position("replayed_location")) else {
            return PeerAnswer::Unreachable("the answer's WAL positions are not numbers".to_owned());
        };
        let timeline = self.data.get("timeline").and_then(as_integer).and_then(|n| u32::try_from(n).ok());
        PeerAnswer::Answered {
            in_recovery: !is_primary,
            position: if is_primary { Lsn::ZERO } else { Lsn(received.max(replayed)) },
            backlog_bytes: received.saturating_sub(replayed),
            timeline: timeline.filter(|n| *n > 0).map(Timeline),
            tags,
            watchdog_failed: self.data.get("watchdog_failed").is_some_and(pgherd_cluster::tags::is_truthy),
        }
    }
}

/// Parses the fields that an election needs from a status document. The HTTP status code is ignored, because every code
/// comes with the same document.
fn read_peer_status(text: &str, expected: &ExpectedPeer) -> PeerAnswer {
    let Some(status) = NodeStatus::parse(text) else {
        return PeerAnswer::Unreachable("the answer is not a JSON object".to_owned());
    };
    let theirs = status.data.get("database_system_identifier").and_then(|id| SystemId::parse(id.as_str()?));
    if expected.system_id.as_ref().zip(theirs).is_some_and(|(own, theirs)| *own != theirs) {
        return PeerAnswer::Unreachable(OTHER_DATA.to_owned());
    }
    let said = |key: &str| status.data.get("patroni")?.get(key)?.as_str();
    if let Some(scope) = said("scope").filter(|scope| expected.scope.as_ref().is_some_and(|own| own != scope)) {
        return PeerAnswer::Unreachable(format!(
            "a member of cluster {} answers at its address",
            printable::line(scope)
        ));
    }
    let is_other = said("name").zip(expected.name.as_ref()).is_some_and(|(said, name)| !name.matches(said));
    match status.as_peer() {
        // It may have rows that this member lacks, but must not vote twice.
        answer @ PeerAnswer::Answered { .. } if is_other => PeerAnswer::Unverified(Box::new(answer)),
        PeerAnswer::Returning { .. } if is_other => {
            PeerAnswer::Unreachable("another member answers at its address".to_owned())
        }
        answer @ (PeerAnswer::Answered { .. }
        | PeerAnswer::Returning { .. }
        | PeerAnswer::Unverified(_)
        | PeerAnswer::Unreachable(_)) => answer,
    }
}

/// Whose status counts. Addresses are reused, and a clone has the system identifier of its original. `None`: any.
#[derive(Clone, Debug, Default)]
struct ExpectedPeer {
    /// After an upgrade, the WAL of members with the old data cannot be compared.
    system_id: Option<SystemId>,
    scope: Option<String>,
    name: Option<MemberName>,
}

/// Why the answer of a member with other data does not count.
const OTHER_DATA: &str = "its data are from before or after an upgrade to another major version";

/// Maximum length of a refusal's text, in characters.
const MAX_REFUSAL_CHARS: usize = 300;

/// Appended to a member's refusal if the client did not send its credentials.
pub const PASSWORD_WITHHELD: &str =
    "the password was not sent over plain http, because the configuration has certificates";

/// The TLS alert of a member with `verify_client: required`, as the error of a request names it.
pub const CERTIFICATE_REQUIRED: &str = "CertificateRequired";

/// Which requests carry the credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CredentialPolicy {
    /// All requests.
    Always,
    /// Requests whose permission the member checks: those that change something, and those for events and logs.
    Changes,
    /// The same requests, but only over https.
    ChangesOverTls,
}

/// Sends requests to members. Cheap to clone. Never repeats a request by itself.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    /// For requests with credentials, if those go to verified members only, and other requests to any member.
    verifying: Option<reqwest::Client>,
    /// For status requests if the certificates of all members are verified: repeats a failed request without
    /// verification.
    unverified: Option<reqwest::Client>,
    authentication: Option<(String, Secret)>,
    credential_policy: CredentialPolicy,
    timeout: Duration,
    expected: ExpectedPeer,
    operation: OperationTag,
}

impl Client {
    /// Creates a client with the credentials and TLS settings of the `ctl` section. `timeout` limits each whole
    /// request.
    ///
    /// The credentials are sent with requests whose permission the member checks. If the configuration contains a CA or
    /// a certificate for the REST API, they are only sent over https, unless `insecure` is set.
    pub fn new(config: &CtlConfig, timeout: Duration) -> Result<Self, ClientError> {
        let expects_tls = config.cacert.is_some() || config.authority.is_some() || config.has_tls_server;
        let credential_policy =
            if expects_tls && !config.insecure { CredentialPolicy::ChangesOverTls } else { CredentialPolicy::Changes };
        let authentication = config.authentication.clone();
        Ok(Self {
            http: Self::http(config)?,
            verifying: None,
            unverified: None,
            authentication,
            credential_policy,
            timeout,
            expected: ExpectedPeer::default(),
            operation: OperationTag::default(),
        })
    }

    /// Creates the client of an agent. Like Patroni's agents it sends requests without credentials to any published
    /// address: it verifies certificates only if it has one of its own to present, and never names. If the members'
    /// APIs use TLS, credentials only go to members that a certificate in `trusted` verifies, unless `insecure` is set
    /// or `trusted` is empty.
    pub fn between_members(config: &CtlConfig, trusted: &[&str], timeout: Duration) -> Result<Self, ClientError> {
        let trusting = CtlConfig { insecure: true, ..config.clone() };
        let must_verify = config.has_tls_server && !config.insecure && !trusted.is_empty();
        let verifying = must_verify.then(|| Self::build(config, Trust::AnyNameOf(trusted))).transpose()?;
        let credential_policy =
            if config.has_tls_server { CredentialPolicy::ChangesOverTls } else { CredentialPolicy::Changes };
        let unverified = config.certfile.as_ref().map(|_| Self::build(config, Trust::Insecure)).transpose()?;
        Ok(Self { verifying, unverified, credential_policy, ..Self::new(&trusting, timeout)? })
    }

    /// Sends the credentials with every request, like patronictl.
    #[must_use]
    pub fn as_patronictl(self) -> Self {
        Self { credential_policy: CredentialPolicy::Always, ..self }
    }

    fn http(config: &CtlConfig) -> Result<reqwest::Client, ClientError> {
        let trust = match (config.insecure, config.cacert.as_deref()) {
            // Like Patroni: with a client certificate, `insecure` only switches off the check of names.
            (true, ca) if config.certfile.is_some() => Trust::AnyName(ca),
            (true, _) => Trust::Insecure,
            (false, Some(path)) => Trust::File(path),
            (false, None) => Trust::System,
        };
        Self::build(config, config.authority.as_deref().filter(|_| !config.insecure).map_or(trust, Trust::Text))
    }

    fn build(config: &CtlConfig, trust: Trust<'_>) -> Result<reqwest::Client, ClientError> {
        tls::install_provider();
        let password = config.keyfile_password.as_ref().map(Secret::reveal);
        let key = config.keyfile.as_deref();
        let identity = config.certfile.as_deref().map(|cert| Identity { cert, key, password });
        reqwest::Client::builder()
            .tls_backend_preconfigured(tls::client_config(trust, identity)?)
            .user_agent(concat!("pgherd/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            // Do not reuse connections. Patroni closes them after each response, and pgherd soon after the last one. A
            // request that is sent at that moment fails, and an election or a primary without the DCS would take the
            // member for silent. Requests to the same member are seconds apart, so the gain would be small. Besides, an
            // idle connection occupies one of the member's limited slots.
            .pool_max_idle_per_host(0)
            .build()
            .map_err(|error| ClientError::Setup(error.to_string()))
    }

    /// Returns the same client with the credentials of an older one. `None`: it has none, or the same ones.
    pub fn with_credentials_of(&self, older: &Self) -> Option<Self> {
        let is_changed = older.authentication.is_some() && older.authentication != self.authentication;
        is_changed.then(|| Self { authentication: older.authentication.clone(), ..self.clone() })
    }

    /// Returns the same client for the requests of this operation.
    #[must_use]
    pub fn for_operation(self, operation: OperationTag) -> Self {
        Self { operation, ..self }
    }

    /// Returns the same client with another timeout.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a member's status for an election. If the member's certificate cannot be verified, for example because
    /// it has expired, the request is repeated without verification: the member may have newer rows all the same.
    pub async fn status(&self, api_url: &str) -> PeerAnswer {
        let error = match (self.get(api_url, None).await, &self.unverified) {
            (Ok(answer), _) => return read_peer_status(&answer.text, &self.expected),
            (Err(ClientError::Unreachable { is_connected: true, problem, .. }), Some(http)) => {
                tracing::warn!("{api_url} is asked for its position without verification: {problem}");
                let unverified = Self { http: http.clone(), unverified: None, authentication: None, ..self.clone() };
                match unverified.get(api_url, None).await.map(|answer| read_peer_status(&answer.text, &self.expected)) {
                    Ok(answer @ PeerAnswer::Answered { .. }) => return PeerAnswer::Unverified(Box::new(answer)),
                    Ok(other) => return other,
                    Err(error) => error,
                }
            }
            (Err(error), _) => error,
        };
        PeerAnswer::Unreachable(error.to_string())
    }

    /// Returns the same client for a member with these data: answers of members with others do not count.
    pub fn for_data(mut self, system_id: Option<SystemId>) -> Self {
        self.expected.system_id = system_id;
        self
    }

    /// Returns the same client for a member of this cluster: answers of other clusters' members do not count.
    pub fn for_cluster(mut self, scope: &str) -> Self {
        self.expected.scope = Some(scope.to_owned());
        self
    }

    /// Requests the status of several members at the same time.
    pub async fn ask_all(&self, peers: &BTreeMap<MemberName, String>) -> BTreeMap<MemberName, PeerAnswer> {
        let asked = peers.iter().map(|(name, api_url)| async {
            let mut client = self.clone();
            client.expected.name = Some(name.clone());
            (name.clone(), client.status(api_url).await)
        });
        futures::future::join_all(asked).await.into_iter().collect()
    }

    /// Requests `GET /patroni`.
    pub async fn node_status(&self, api_url: &str) -> Result<NodeStatus, ClientError> {
        let answer = self.get(api_url, None).await?;
        NodeStatus::parse(&answer.text).ok_or_else(|| ClientError::Unreachable {
            url: api_url.to_owned(),
            problem: format!("answered {} with something that is not a node status", answer.status),
            is_timeout: false,
            is_connected: true,
        })
    }

    /// Sends a `GET` request to a path of the member's server; `None`: to `api_url` itself.
    pub async fn get(&self, api_url: &str, path: Option<&str>) -> Result<HttpResponse, ClientError> {
        self.send(Method::GET, url(api_url, path)?, None).await
    }

    /// Sends a `GET` request that needs the same permission as a command. `path` may contain a query.
    pub async fn get_guarded(&self, api_url: &str, path: &str) -> Result<HttpResponse, ClientError> {
        let (path, query) = path.split_once('?').map_or((path, None), |(path, query)| (path, Some(query)));
        let mut url = url(api_url, Some(path))?;
        url.set_query(query);
        self.send_with(Method::GET, url, None, true).await
    }

    /// The major version of a member's server, such as 18, if that leads or streams.
    pub async fn working_version(&self, api_url: &str) -> Option<u32> {
        let status = self.get(api_url, None).await.ok()?.json()?;
        let works = status["replication_state"] == "streaming" || status["role"] == "primary";
        u32::try_from(status["server_version"].as_u64().filter(|_| works)? / 10_000).ok()
    }

    /// Sends a `POST` request to a path of the member's server, with a JSON body or none.
    pub async fn post(&self, api_url: &str, path: &str, body: Option<&Value>) -> Result<HttpResponse, ClientError> {
        self.send(Method::POST, url(api_url, Some(path))?, body).await
    }

    /// Sends a `DELETE` request to a path of the member's server.
    pub async fn delete(&self, api_url: &str, path: &str) -> Result<HttpResponse, ClientError> {
        self.send(Method::DELETE, url(api_url, Some(path))?, None).await
    }

    /// Sends a `PATCH` request to a path of the member's server, with a JSON body or none.
    pub async fn patch(&self, api_url: &str, path: &str, body: Option<&Value>) -> Result<HttpResponse, ClientError> {
        self.send(Method::PATCH, url(api_url, Some(path))?, body).await
    }

    /// Sends a `PUT` request to a path of the member's server.
    pub async fn put(&self, api_url: &str, path: &str, body: &Value) -> Result<HttpResponse, ClientError> {
        self.send(Method::PUT, url(api_url, Some(path))?, Some(body)).await
    }

    /// Sends `POST /failsafe`. The inner result is the member's WAL position (`None`: unknown) if it accepts this
    /// primary, or else the reason for its refusal.
    pub async fn failsafe(
        &self,
        api_url: &str,
        request: &FailsafeRequest,
    ) -> Result<Result<Option<Lsn>, String>, ClientError> {
        let body = serde_json::to_value(request).map_err(|error| ClientError::Setup(error.to_string()))?;
        let answer = self.post(api_url, "/failsafe", Some(&body)).await?;
        Ok(match answer {
            HttpResponse { status: 200, text, lsn, .. } if text == "Accepted" => Ok(lsn),
            // Do not repeat an HTML error page.
            HttpResponse { status, text, .. } if text.is_empty() || text.starts_with('<') => {
                Err(format!("code {status}"))
            }
            HttpResponse { text, .. } => Err(text.chars().take(MAX_REFUSAL_CHARS).collect()),
        })
    }

    /// Returns the credentials if this request must carry them.
    fn credentials(&self, is_guarded: bool, url: &Url) -> Option<&(String, Secret)> {
        self.authentication.as_ref().filter(|_| match self.credential_policy {
            CredentialPolicy::Always => true,
            CredentialPolicy::Changes => is_guarded,
            CredentialPolicy::ChangesOverTls => is_guarded && url.scheme() == "https",
        })
    }

    async fn send(&self, method: Method, url: Url, body: Option<&Value>) -> Result<HttpResponse, ClientError> {
        let is_guarded = method != Method::GET;
        self.send_with(method, url, body, is_guarded).await
    }

    /// Sends a request. `is_guarded`: the member checks the client's permission.
    async fn send_with(
        &self,
        method: Method,
        url: Url,
        body: Option<&Value>,
        is_guarded: bool,
    ) -> Result<HttpResponse, ClientError> {
        let failed = |error: &reqwest::Error| ClientError::Unreachable {
            url: url.to_string(),
            problem: describe(error),
            is_timeout: error.is_timeout(),
            is_connected: has_connected(error),
        };
        let credentials = self.credentials(is_guarded, &url);
        let http = self.verifying.as_ref().filter(|_| credentials.is_some()).unwrap_or(&self.http);
        let is_withheld = self.authentication.is_some() && credentials.is_none() && is_guarded;
        let operation = self.operation.get().filter(|_| method != Method::GET);
        let mut request = http.request(method, url.clone()).timeout(self.timeout);
        if let Some(id) = operation {
            request = request.header(OPERATION_HEADER, id);
        }
        if let Some((user, password)) = credentials {
            request = request.basic_auth(user, Some(password.reveal()));
        }
        if let Some(body) = body {
            request = request.body(body.to_string());
        }
        let mut response = request.send().await.map_err(|error| failed(&error))?;
        let status = response.status().as_u16();
        let lsn = response.headers().get("lsn").and_then(|value| value.to_str().ok()?.parse().ok()).map(Lsn);
        let code = response.headers().get(refusal_codes::HEADER).and_then(|it| it.to_str().ok()).map(str::to_owned);
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| failed(&error))? {
            if bytes.len() + chunk.len() > MAX_RESPONSE_BYTES {
                let problem = format!("the answer is longer than {MAX_RESPONSE_BYTES} bytes");
                return Err(ClientError::Unreachable {
                    url: url.to_string(),
                    problem,
                    is_timeout: false,
                    is_connected: true,
                });
            }
            bytes.extend_from_slice(&chunk);
        }
        let mut text = String::from_utf8_lossy(&bytes).into_owned();
        let mut refusal = refusal_codes::of_response(status, code.as_deref(), &text);
        if is_withheld && status == 401 {
            refusal = Some(RefusalCode::PasswordWithheld);
            text = format!("{text}: {PASSWORD_WITHHELD}");
        }
        Ok(HttpResponse { status, text, lsn, refusal })
    }
}

/// Replaces the path of a member's address. Scheme, host and port stay.
fn url(api_url: &str, path: Option<&str>) -> Result<Url, ClientError> {
    let mut url = Url::parse(api_url).map_err(|_| ClientError::Address(api_url.to_owned()))?;
    if !matches!(url.scheme(), "http" | "https") || url.host_str().is_none() {
        return Err(ClientError::Address(api_url.to_owned()));
    }
    if let Some(path) = path {
        let (path, query) = path.split_once('?').map_or((path, None), |(path, query)| (path, Some(query)));
        url.set_path(path);
        url.set_query(query);
    }
    Ok(url)
}

/// Whether the member is running: the connection was made, and TLS or HTTP failed.
fn has_connected(error: &reqwest::Error) -> bool {
    is_tls_error(error) || (!error.is_connect() && !error.is_timeout())
}

fn is_tls_error(error: &(dyn std::error::Error + 'static)) -> bool {
    let wrapped = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    error.is::<rustls::Error>()
        || wrapped.is_some_and(|wrapped| is_tls_error(wrapped))
        || error.source().is_some_and(is_tls_error)
}

/// Returns the causes of an error on one line. reqwest's own text contains only the URL.
fn describe(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "no answer in time".to_owned();
    }
    let mut causes = Vec::new();
    let mut cause = error.source();
    while let Some(error) = cause {
        let text = error.to_string();
        if causes.last() != Some(&text) {
            causes.push(text);
        }
        cause = error.source();
    }
    // Leave out texts that only name a layer of the HTTP client.
    let is_informative = |text: &String| !text.starts_with("client error (") && text != "tcp connect error";
    if causes.iter().any(is_informative) {
        causes.retain(is_informative);
    }
    let text = if causes.is_empty() { error.to_string() } else { causes.join(": ") };
    tls::refusal::with_advice(printable::without_error_numbers(&text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn peer(status: Value) -> PeerAnswer {
        read_peer_status(&status.to_string(), &ExpectedPeer::default())
    }

    #[test]
    fn a_standby_answers_with_the_higher_position() {
        let answer = peer(json!({
            "role": "replica", "timeline": 3, "tags": {"nofailover": true},
            "xlog": {"received_location": 10, "replayed_location": 12}
        }));
        let PeerAnswer::Answered { in_recovery, position, timeline, tags, watchdog_failed, .. } = answer else {
            panic!("no answer")
        };
        assert!(in_recovery && tags.nofailover() && !watchdog_failed);
        assert_eq!((position, timeline), (Lsn(12), Some(Timeline(3))));
    }

    #[test]
    fn a_primary_has_no_position_and_old_keys_are_read() {
        for status in [
            json!({"role": "master", "wal": {}}),
            json!({"role": "primary", "xlog": {"location": 5}}),
            json!({"role": "replica", "xlog": {"location": 5}}),
        ] {
            let PeerAnswer::Answered { in_recovery, position, .. } = peer(status) else { panic!("no answer") };
            assert!(!in_recovery);
            assert_eq!(position, Lsn::ZERO);
        }
    }

    #[test]
    fn a_status_without_wal_positions_is_unreachable() {
        for status in [json!({}), json!([]), json!({"xlog": 5}), json!({"xlog": {"received_location": "5"}})] {
            assert!(matches!(peer(status), PeerAnswer::Unreachable(_)));
        }
        assert!(matches!(read_peer_status("<html>", &ExpectedPeer::default()), PeerAnswer::Unreachable(_)));
    }

    #[test]
    fn a_server_that_is_only_starting_has_wal() {
        let wal = json!({"end": 70, "timeline": 2, "returns": true});
        let PeerAnswer::Returning { wal, tags } = peer(json!({"state": "starting", "wal_on_disk": wal, "tags": {}}))
        else {
            panic!("no answer")
        };
        assert_eq!((wal.end, wal.timeline, tags.nofailover()), (Some(Lsn(70)), Some(Timeline(2)), false));
        let stays_down = json!({"state": "stopped", "wal_on_disk": {"end": 70, "timeline": 2}});
        assert!(matches!(peer(stays_down), PeerAnswer::Unreachable(_)));
        let replays = json!({"role": "replica", "xlog": {"replayed_location": 5}, "wal_on_disk": {"returns": true}});
        assert!(matches!(peer(replays), PeerAnswer::Returning { .. }));
    }

    #[test]
    fn only_the_member_that_was_asked_counts() {
        let expected = ExpectedPeer { system_id: None, scope: Some("demo".into()), name: Some("b".into()) };
        let (primary, standby) = (json!({"xlog": {"location": 5}}), json!({"xlog": {"replayed_location": 5}}));
        let starting = json!({"wal_on_disk": {"end": 5, "returns": true}});
        for (case, status, patroni, counts_as) in [
            ("the member", &standby, json!({"scope": "demo", "name": "b"}), "Answered"),
            ("an old Patroni, which has no name", &standby, json!({"scope": "demo"}), "Answered"),
            ("the primary of a former cluster", &primary, json!({"scope": "old", "name": "b"}), "Unreachable"),
            ("a namesake in a clone", &standby, json!({"scope": "copy", "name": "b"}), "Unreachable"),
            ("a clone that is starting", &starting, json!({"scope": "copy", "name": "b"}), "Unreachable"),
            ("another standby at its address", &standby, json!({"scope": "demo", "name": "c"}), "Unverified"),
            ("the primary at its address", &primary, json!({"scope": "demo", "name": "c"}), "Unverified"),
            ("another member that is starting", &starting, json!({"scope": "demo", "name": "c"}), "Unreachable"),
        ] {
            let mut status = status.clone();
            status["patroni"] = patroni;
            let answer = format!("{:?}", read_peer_status(&status.to_string(), &expected));
            assert!(answer.starts_with(counts_as), "{case}: {answer}");
        }
    }

    #[test]
    fn paths_replace_the_published_one() {
        let text = |base: &str, path| url(base, path).unwrap().to_string();
        assert_eq!(text("https://[::1]:8008/patroni", Some("/restart")), "https://[::1]:8008/restart");
        assert_eq!(text("http://h:1/patroni?x=1", None), "http://h:1/patroni?x=1");
        assert!(url("postgres://h:1/x", None).is_err());
        assert!(url("h:1", None).is_err());
    }

    #[test]
    fn fuzz_member_answers() {
        let recorded =
            ["healthy", "lag", "quorum", "standby_cluster"].map(|name| format!("tests/fixtures/{name}.rest.json"));
        let mut examples = Vec::new();
        for file in pgherd_testing::fuzz::files(&recorded.each_ref().map(String::as_str)) {
            let members: Map<String, Value> = serde_json::from_slice(&file).unwrap();
            examples.extend(members.values().map(|answers| answers["/patroni"]["body"].to_string()));
        }
        pgherd_testing::fuzz::run("member_answers", examples, |input| {
            format!("{:?}", read_peer_status(&String::from_utf8_lossy(input), &ExpectedPeer::default()))
        });
    }
}
