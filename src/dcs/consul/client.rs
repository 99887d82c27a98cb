//! Requests to Consul and the classification of their responses.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use parking_lot::RwLock;
use reqwest::{Method, RequestBuilder};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::access::ConsulAccess;
use super::identity::StoreIdentity;
use crate::keyed::KeyStoreError;
use crate::layout::KeyValue;
use crate::{ChangedSetting, DcsError, http};
use pgherd_cluster::{Session, Version};
use pgherd_config::{Consistency, ConsulConfig};

/// How long Consul holds a blocking query before it reports that nothing has changed.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(300);

/// Timeout of a blocking query. Consul randomly adds up to a sixteenth to the wait.
const BLOCKING_QUERY_TIMEOUT: Duration = Duration::from_secs(330);

/// The pause between a response without changes and the next query.
const UNCHANGED_PAUSE: Duration = Duration::from_millis(500);

/// The lock delay of the sessions, as in Patroni: after a session was invalidated, Consul refuses to lock its keys for
/// this time.
const LOCK_DELAY: Duration = Duration::from_millis(1);

/// Maximum number of tries while a key has a lock delay.
const LOCK_TRIES: usize = 20;

/// Consul's default minimum TTL, for servers whose error message cannot be parsed.
const DEFAULT_MIN_TTL: Duration = Duration::from_secs(10);

/// The answer to a request for a session of a node that is not in the catalogue.
const UNKNOWN_NODE: &str = "Missing node registration";

/// Sends requests with the current connection settings.
pub(super) struct ConsulClient {
    access: RwLock<Arc<ConsulAccess>>,
    identity: StoreIdentity,
}

/// The result of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnOutcome {
    /// The transaction was applied. The version of its last key, if its last operation has written one.
    Done(Version),
    /// A condition did not hold; nothing has changed.
    Conflict,
    /// The session has ended; nothing has changed.
    SessionEnded,
}

/// The result of creating a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SessionCreation {
    /// The session was created.
    Created(Session),
    /// The servers require at least this TTL.
    TtlTooShort(Duration),
}

pub(super) struct ConsulResponse {
    pub(super) status: u16,
    body: Vec<u8>,
    /// The index of the data, used to wait for later changes. `None`: the response contains no data of the store.
    index: Option<u64>,
    /// The response omits keys that this token may not read.
    is_filtered: bool,
}

impl ConsulResponse {
    /// Parses the JSON document in the body.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, KeyStoreError> {
        http::parse(&self.body)
    }

    /// The result of a transaction. `None`: a key cannot be locked yet.
    fn txn_outcome(&self) -> Result<Option<TxnOutcome>, KeyStoreError> {
        if !matches!(self.status, 200 | 409) {
            return Err(self.failure());
        }
        let txn: TxnResponse = self.json()?;
        let errors = txn.errors.unwrap_or_default();
        let has_error = |words: &str| errors.iter().any(|error| error.what.contains(words));
        if errors.is_empty() && self.status == 200 {
            let last = txn.results.unwrap_or_default().pop().and_then(|changed| changed.key);
            return Ok(Some(TxnOutcome::Done(Version::new(last.map_or(0, |entry| entry.modify_index)))));
        }
        if errors.iter().any(|error| is_denied(&error.what)) {
            return Err(KeyStoreError::Denied(
                errors.into_iter().map(|error| error.what).collect::<Vec<_>>().join("; ").into(),
            ));
        }
        if has_error("invalid session") {
            return Ok(Some(TxnOutcome::SessionEnded));
        }
        Ok((!has_error("lock delay")).then_some(TxnOutcome::Conflict))
    }

    /// Classifies a response with an unexpected status.
    pub(super) fn failure(&self) -> KeyStoreError {
        let text = String::from_utf8_lossy(&self.body);
        let error = format!("Consul answered {}: {}", self.status, http::excerpt(&self.body)).into();
        match self.status {
            _ if is_denied(&text) => KeyStoreError::Denied(error),
            401 | 403 => KeyStoreError::Denied(error),
            // No leader, or overloaded: a later try may succeed. Only a proxy redirects, or does not find the path.
            300..=399 | 404 | 429 | 500.. => KeyStoreError::NoResponse(error),
            _ => KeyStoreError::Refused(error),
        }
    }
}

fn is_denied(text: &str) -> bool {
    text.contains("Permission denied") || text.contains("ACL not found")
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KvEntry {
    key: String,
    value: Option<String>,
    session: Option<String>,
    #[serde(default)]
    create_index: u64,
    modify_index: u64,
}

impl KvEntry {
    fn key_value(self) -> Result<KeyValue, KeyStoreError> {
        let value = BASE64.decode(self.value.unwrap_or_default());
        Ok(KeyValue {
            key: format!("/{}", self.key),
            value: value.map_err(|error| KeyStoreError::NoResponse(Box::new(error)))?,
            version: Version::new(self.modify_index),
            session: self.session.filter(|id| !id.is_empty()).map(Session),
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnResponse {
    results: Option<Vec<TxnResult>>,
    errors: Option<Vec<TxnError>>,
}

#[derive(Deserialize)]
struct TxnResult {
    #[serde(rename = "KV")]
    key: Option<KvEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnError {
    what: String,
}

/// Removes the leading slash, which keys in Consul do not have.
fn name(key: &str) -> &str {
    key.trim_start_matches('/')
}

/// The operations of a transaction.
pub(super) mod op {
    use super::*;

    fn op(verb: &str, key: &str, more: Value) -> Value {
        let mut kv = json!({ "Verb": verb, "Key": name(key) });
        if let (Some(kv), Value::Object(more)) = (kv.as_object_mut(), more) {
            kv.extend(more);
        }
        json!({ "KV": kv })
    }

    /// Consul keeps the version of a key that is written without changes. The flags are otherwise unused; here they
    /// differ each time, so that every write creates a new version.
    fn document(value: &[u8], version: u64) -> Value {
        let flags = u64::try_from(pgherd_io::clock::since_boot().as_micros()).unwrap_or_default();
        json!({ "Value": BASE64.encode(value), "Flags": flags, "Index": version })
    }

    /// Writes a key unconditionally.
    pub(in super::super) fn set(key: &str, value: &[u8]) -> Value {
        op("set", key, document(value, 0))
    }

    /// Writes a key if it is absent.
    pub(in super::super) fn create(key: &str, value: &[u8]) -> Value {
        op("cas", key, document(value, 0))
    }

    /// Writes a key if it still has this version.
    pub(in super::super) fn replace(key: &str, value: &[u8], version: Version) -> Value {
        op("cas", key, document(value, version.number()))
    }

    /// Writes a key and attaches it to this session, unless it belongs to another one.
    pub(in super::super) fn lock(key: &str, value: &[u8], session: &Session) -> Value {
        op("lock", key, json!({ "Value": BASE64.encode(value), "Session": session.0 }))
    }

    /// Deletes a key if it exists.
    pub(in super::super) fn delete(key: &str) -> Value {
        op("delete", key, Value::Null)
    }

    /// Whether the operation gives the key a new version.
    pub(in super::super) fn is_write(op: &Value) -> bool {
        ["set", "cas", "lock"].map(Some).contains(&op.pointer("/KV/Verb").and_then(Value::as_str))
    }

    /// Deletes all keys below a prefix.
    pub(in super::super) fn delete_prefix(prefix: &str) -> Value {
        op("delete-tree", prefix, Value::Null)
    }

    /// Condition: the key has this version.
    pub(in super::super) fn require_version(key: &str, version: Version) -> Value {
        op("check-index", key, json!({ "Index": version.number() }))
    }

    /// Condition: the key is absent.
    pub(in super::super) fn require_absent(key: &str) -> Value {
        op("check-not-exists", key, Value::Null)
    }
}

impl ConsulClient {
    /// `prefix`: the prefix of all keys of the cluster.
    pub(super) fn new(access: ConsulAccess, prefix: String) -> Self {
        Self { access: RwLock::new(Arc::new(access)), identity: StoreIdentity::new(prefix) }
    }

    /// The current connection settings.
    pub(super) fn access(&self) -> Arc<ConsulAccess> {
        Arc::clone(&self.access.read())
    }

    /// Applies changed settings to all following requests, and returns them.
    pub(super) fn replace(&self, config: &ConsulConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        let (access, changed) = self.access().renewed(config)?;
        if !changed.is_empty() {
            *self.access.write() = Arc::new(access);
        }
        Ok(changed)
    }

    /// Leaves the open connections. They would lead to the same server also after its address was corrected.
    fn reconnect(&self) {
        match ConsulAccess::new(&self.access().config) {
            Ok(access) => *self.access.write() = Arc::new(access),
            Err(problem) => tracing::debug!(%problem, "the open connections to Consul stay in use"),
        }
    }

    /// Creates a request to the servers of the configured data centre.
    pub(super) fn server_request<'a>(&self, method: Method, path: impl Iterator<Item = &'a str>) -> RequestBuilder {
        let access = self.access();
        let request = access.request(method, path);
        match &access.config.dc {
            Some(dc) => request.query(&[("dc", dc)]),
            None => request,
        }
    }

    fn get(&self, key: &str, consistency: Option<Consistency>) -> RequestBuilder {
        let request = self.server_request(Method::GET, std::iter::once("kv").chain(name(key).split('/')));
        match consistency.unwrap_or_else(|| self.access().config.consistency) {
            Consistency::Default => request,
            Consistency::Consistent => request.query(&[("consistent", "")]),
            Consistency::Stale => request.query(&[("stale", "")]),
        }
    }

    pub(super) async fn send(request: RequestBuilder) -> Result<ConsulResponse, KeyStoreError> {
        let failed = |error: reqwest::Error| KeyStoreError::NoResponse(Box::new(error));
        let response = request.send().await.map_err(failed)?;
        let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
        let index = header("X-Consul-Index").and_then(|index| index.parse().ok());
        let is_filtered = header("X-Consul-Results-Filtered-By-ACLs") == Some("true");
        let status = response.status().as_u16();
        Ok(ConsulResponse { status, body: http::read_body(response).await?, index, is_filtered })
    }

    /// Parses the keys in a response. Without keys Consul responds with status 404. So does a proxy that does not reach
    /// Consul, but without an index: this must not look like a cluster without a leader.
    fn entries(answer: &ConsulResponse) -> Result<Vec<KvEntry>, KeyStoreError> {
        match answer.status {
            _ if answer.is_filtered => Err(KeyStoreError::Denied(
                "the token may not see every key below the prefix; give it `key_prefix` rights".into(),
            )),
            200 => answer.json(),
            404 if answer.index.is_some() => Ok(Vec::new()),
            _ => Err(answer.failure()),
        }
    }

    fn keys(answer: &ConsulResponse) -> Result<Vec<KeyValue>, KeyStoreError> {
        Self::entries(answer)?.into_iter().map(KvEntry::key_value).collect()
    }

    /// As [`Self::keys`], for a response with all keys below the prefix. It fails if another store has sent it.
    async fn all_keys(&self, prefix: &str, answer: &ConsulResponse) -> Result<Vec<KeyValue>, KeyStoreError> {
        let entries = Self::entries(answer)?;
        if prefix == self.identity.prefix() {
            let lasting = entries.iter().filter(|entry| entry.session.as_ref().is_none_or(String::is_empty));
            let found = lasting.map(|entry| (entry.key.clone(), entry.create_index)).collect();
            if let Err(session) = self.identity.check(&found) {
                if !self.has_session(&session).await? {
                    self.reconnect();
                    return Err(KeyStoreError::NoResponse(self.identity.problem(&self.access().config.url).into()));
                }
                self.identity.accept(found);
            }
        }
        entries.into_iter().map(KvEntry::key_value).collect()
    }

    /// Reads all keys below the prefix. `None`: with the configured consistency.
    pub(super) async fn read(
        &self,
        prefix: &str,
        consistency: Option<Consistency>,
    ) -> Result<Vec<KeyValue>, KeyStoreError> {
        let answer = Self::send(self.get(prefix, consistency).query(&[("recurse", "")])).await?;
        let keys = self.all_keys(prefix, &answer).await?;
        if keys.is_empty() {
            // Consul omits keys that the token may not read, and older versions do not report it. For a single key they
            // do.
            self.read_key(&format!("{prefix}leader"), consistency).await?;
        }
        Ok(keys)
    }

    /// Reads one key. `None`: with the configured consistency.
    pub(super) async fn read_key(
        &self,
        key: &str,
        consistency: Option<Consistency>,
    ) -> Result<Option<KeyValue>, KeyStoreError> {
        let answer = Self::send(self.get(key, consistency)).await?;
        Ok(Self::keys(&answer)?.pop())
    }

    /// Returns the first path components below the prefix that have further keys below them.
    pub(super) async fn names(&self, prefix: &str) -> Result<Vec<String>, KeyStoreError> {
        let request = self.get(prefix, Some(Consistency::Consistent)).query(&[("keys", ""), ("separator", "/")]);
        let answer = Self::send(request).await?;
        let found: Vec<String> = match answer.status {
            200 => answer.json()?,
            404 if answer.index.is_some() => Vec::new(),
            _ => return Err(answer.failure()),
        };
        let first = |key: &String| key.strip_prefix(name(prefix))?.strip_suffix('/').map(str::to_owned);
        Ok(found.iter().filter_map(first).filter(|name| !name.is_empty()).collect())
    }

    /// Waits until the index of the prefix differs from `last_index`, then returns all keys with the new index. A lower
    /// index also counts: the servers were restored from a backup.
    pub(super) async fn wait_for_change(
        &self,
        prefix: &str,
        last_index: Option<u64>,
    ) -> Result<(Vec<KeyValue>, u64), KeyStoreError> {
        loop {
            let mut request = self.get(prefix, None).query(&[("recurse", "")]).timeout(BLOCKING_QUERY_TIMEOUT);
            if let Some(last_index) = last_index {
                request = request.query(&[
                    ("index", last_index.to_string()),
                    ("wait", format!("{}s", BLOCKING_QUERY_WAIT.as_secs())),
                ]);
            }
            let answer = Self::send(request).await?;
            let keys = self.all_keys(prefix, &answer).await?;
            // Index 0 would not wait.
            let index = answer.index.unwrap_or_default().max(1);
            if last_index != Some(index) {
                return Ok((keys, index));
            }
            // Usually this follows a long wait. The pause protects a server that does not wait.
            sleep(UNCHANGED_PAUSE).await;
        }
    }

    /// Executes the operations in one transaction: all or none are applied.
    pub(super) async fn transact(&self, ops: &[Value]) -> Result<TxnOutcome, KeyStoreError> {
        let body = Value::from(ops).to_string();
        for _ in 0..LOCK_TRIES {
            let request = self.server_request(Method::PUT, std::iter::once("txn")).body(body.clone());
            let answer = Self::send(request).await?;
            if let Some(outcome) = answer.txn_outcome()? {
                return Ok(outcome);
            }
            sleep(2 * LOCK_DELAY).await;
        }
        Err(KeyStoreError::NoResponse(
            "the key belonged to a session with a longer lock delay, which has not passed yet".into(),
        ))
    }

    /// Creates a session that ends after its TTL, or by the configured health checks. It fails in another store than
    /// that of the session before: without a session there, this member writes neither its own key nor the leader's.
    pub(super) async fn create_session(&self, name: &str, ttl: Duration) -> Result<SessionCreation, KeyStoreError> {
        self.read(self.identity.prefix(), Some(Consistency::Consistent)).await?;
        let body = json!({
            "Name": name,
            "Checks": self.access().config.checks,
            "LockDelay": format!("{}ms", LOCK_DELAY.as_millis()),
            "Behavior": "delete",
            "TTL": format!("{}ms", ttl.as_millis()),
        });
        let request = self.server_request(Method::PUT, ["session", "create"].into_iter()).body(body.to_string());
        let answer = Self::send(request).await?;
        if answer.status == 200 {
            #[derive(Deserialize)]
            #[serde(rename_all = "UPPERCASE")]
            struct SessionId {
                id: String,
            }
            let session = Session(answer.json::<SessionId>()?.id);
            self.identity.join(&session);
            return Ok(SessionCreation::Created(session));
        }
        let text = String::from_utf8_lossy(&answer.body);
        match reported_min_ttl(&text) {
            Some(min_ttl) if min_ttl > ttl => Ok(SessionCreation::TtlTooShort(min_ttl)),
            _ if text.contains(UNKNOWN_NODE) => Err(self.unknown_node()),
            _ => Err(answer.failure()),
        }
    }

    /// A session belongs to the node of the Consul agent, which only the servers of its own data centre know. They do
    /// not know it either for a moment after the agent has joined.
    fn unknown_node(&self) -> KeyStoreError {
        let access = self.access();
        KeyStoreError::NoResponse(match &access.config.dc {
            Some(dc) => format!(
                "Consul creates no session: the data centre `{dc}` does not know the node of the Consul agent; \
                 `consul.dc` must name the agent's own data centre, so set `consul.host` to an agent of `{dc}`"
            )
            .into(),
            None => "Consul creates no session: its servers do not know the node of the Consul agent (yet)".into(),
        })
    }

    /// Whether the servers know this session. It is not renewed.
    async fn has_session(&self, session: &Session) -> Result<bool, KeyStoreError> {
        let path = ["session", "info", session.0.as_str()].into_iter();
        let answer = Self::send(self.server_request(Method::GET, path).query(&[("consistent", "")])).await?;
        match answer.status {
            200 => Ok(answer.json::<Option<Vec<Value>>>()?.is_some_and(|found| !found.is_empty())),
            _ => Err(answer.failure()),
        }
    }

    /// Renews a session. `false`: it has ended.
    pub(super) async fn renew_session(&self, session: &Session) -> Result<bool, KeyStoreError> {
        let path = ["session", "renew", session.0.as_str()];
        let answer = Self::send(self.server_request(Method::PUT, path.into_iter())).await?;
        match answer.status {
            200 => Ok(true),
            // If this comes from a proxy, a new session takes over the keys.
            404 => Ok(false),
            _ => Err(answer.failure()),
        }
    }

    /// The service with this ID, as the local Consul agent has it. `None`: it has none.
    pub(super) async fn service(&self, id: &str) -> Result<Option<Value>, KeyStoreError> {
        let path = ["agent", "service", id].into_iter();
        let answer = Self::send(self.access().request(Method::GET, path)).await?;
        match answer.status {
            200 => answer.json().map(Some),
            404 => Ok(None),
            _ => Err(answer.failure()),
        }
    }

    /// Sends a request about a service to the local Consul agent.
    pub(super) async fn change_service(&self, path: &[&str], body: Option<&Value>) -> Result<(), KeyStoreError> {
        let mut request = self.access().request(Method::PUT, ["agent", "service"].iter().chain(path).copied());
        if let Some(body) = body {
            request = request.body(body.to_string());
        }
        let answer = Self::send(request).await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.failure()) }
    }
}

/// Parses the minimum TTL from `Invalid Session TTL '500000000', must be between [10s=24h0m0s]`. `None`: another error.
fn reported_min_ttl(text: &str) -> Option<Duration> {
    let rest = text.split_once("Invalid Session TTL")?.1;
    let least = rest.split_once('[').and_then(|(_, range)| duration(range.split_once('=')?.0));
    Some(least.unwrap_or(DEFAULT_MIN_TTL))
}

/// Parses a duration as Go prints it: `1m30s`, `1.5s`, `500ms`.
fn duration(text: &str) -> Option<Duration> {
    let mut total = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(end);
        let (unit, tail) = tail.split_at(tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len()));
        let seconds = match unit {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 0.001,
            _ => return None,
        };
        total += Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()?;
        rest = tail;
    }
    Some(total).filter(|total| !total.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minimum_ttl_is_parsed_from_the_error() {
        let parsed = |range: &str| reported_min_ttl(&format!("Invalid Session TTL '1', must be between [{range}]"));
        assert_eq!(parsed("10s=24h0m0s"), Some(Duration::from_secs(10)));
        assert_eq!(parsed("1m30s=24h0m0s"), Some(Duration::from_secs(90)));
        assert_eq!(parsed("1.5s=24h0m0s"), Some(Duration::from_millis(1500)));
        assert_eq!(parsed("soon"), Some(DEFAULT_MIN_TTL));
        assert_eq!(reported_min_ttl("No cluster leader"), None);
    }

    #[test]
    fn errors_are_classified_by_status_and_text() {
        let failure = |status, text: &str| {
            ConsulResponse { status, body: text.as_bytes().to_vec(), index: None, is_filtered: false }.failure()
        };
        assert!(matches!(failure(500, "No cluster leader"), KeyStoreError::NoResponse(_)));
        assert!(matches!(failure(429, "rate limit exceeded"), KeyStoreError::NoResponse(_)));
        assert!(matches!(failure(500, "rpc error making call: Permission denied"), KeyStoreError::Denied(_)));
        assert!(matches!(failure(403, "ACL not found"), KeyStoreError::Denied(_)));
        assert!(matches!(failure(413, "too large"), KeyStoreError::Refused(_)));
        assert!(matches!(failure(302, ""), KeyStoreError::NoResponse(_)));
    }

    #[test]
    fn values_are_decoded_from_base64() {
        let entry = |text: &str| serde_json::from_str::<KvEntry>(text).unwrap().key_value();
        let kv = entry(r#"{"Key":"s/d/leader","Value":"YQ==","Session":"x","ModifyIndex":7,"Flags":1}"#).unwrap();
        assert_eq!((kv.key.as_str(), kv.value.as_slice(), kv.version.number()), ("/s/d/leader", &b"a"[..], 7));
        assert_eq!(kv.session, Some(Session("x".into())));
        let empty = entry(r#"{"Key":"k","Value":null,"ModifyIndex":1}"#).unwrap();
        assert!(empty.value.is_empty() && empty.session.is_none());
        assert!(entry(r#"{"Key":"k","Value":"?","ModifyIndex":1}"#).is_err());
    }

    #[test]
    fn fuzz_consul_answers() {
        let mut examples = vec![
            json!({"Results": null, "Errors": [{"OpIndex": 1, "What": "invalid session \"x\""}]}).to_string(),
            json!({"Results": null, "Errors": [{"OpIndex": 0, "What": "failed to lock due to lock delay"}]})
                .to_string(),
            "Invalid Session TTL '500000000', must be between [1m30.5s=24h0m0s]".to_owned(),
            "rpc error making call: Permission denied".to_owned(),
            json!([{"ID": "7ac0b0d2", "Name": "demo-a", "LockDelay": 1_000_000, "Behavior": "delete"}]).to_string(),
        ];
        for keys in crate::layout::tests::recorded_keys() {
            let entry = |(number, kv): (usize, &KeyValue)| {
                json!({"LockIndex": 0, "Key": kv.key.trim_start_matches('/'), "Flags": 0, "CreateIndex": number,
                    "Value": BASE64.encode(&kv.value), "ModifyIndex": kv.version.number(),
                    "Session": kv.session.as_ref().map(|session| &session.0)})
            };
            let entries: Vec<Value> = keys.iter().enumerate().map(entry).collect();
            let changed: Vec<Value> = entries.iter().take(2).map(|entry| json!({ "KV": entry })).collect();
            examples.extend([Value::from(entries).to_string(), json!({"Results": changed}).to_string()]);
        }
        let layout = crate::layout::Layout::new("service", "demo", None);
        pgherd_testing::fuzz::run("consul_answers", examples, |input| {
            let answer = |status| ConsulResponse { status, body: input.to_vec(), index: Some(7), is_filtered: false };
            let view = ConsulClient::keys(&answer(200)).map(|keys| layout.view(&keys));
            let outcomes = [200, 409, 500].map(|status| answer(status).txn_outcome());
            format!("{view:?} {outcomes:?} {:?}", reported_min_ttl(&String::from_utf8_lossy(input)))
        });
    }
}
