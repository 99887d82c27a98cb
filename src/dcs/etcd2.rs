//! etcd with its v2 API, with the same keys as Patroni's section `etcd`.
//!
//! ```text
//! etcd2.rs   implements `KeyStore`; how long a key is guaranteed to exist
//! access     connection settings
//! client     requests and the classification of their responses
//! servers    the known servers, and the one in use
//! clocks     the differences between the servers' clocks
//! feed       follows the changes and keeps a copy of the keys
//! ```
//!
//! # Why `true` for the leader key is proven
//!
//! There are no sessions: each key expires at its own time. The server that receives the request calculates that time
//! with its clock. The raft leader deletes the key when its own clock reaches that time, and so does every later raft
//! leader:
//!
//! 1. The request that writes or extends the key needs the agreement of a majority. A response therefore means that the
//!    majority has agreed, even if the server that sent it was suspended before. No server responds from memory.
//! 2. The key therefore exists until the clock of some server reaches its expiry time. Its time to live is longer than
//!    `ttl` by the maximum time that another server's clock may be ahead of the clock of the server that receives the
//!    request. These differences are known from the times in the responses: exactly from the expiry time of a written
//!    key, and to the second or better from the header `Date` of the others. The backend reads all clocks at first and
//!    then once every ten `ttl`.
//!
//! Two cases are not covered: a clock that is set forward by more than a second after it was last read, and clocks
//! behind a proxy (`use_proxies`), where it is unknown which server responds. Patroni's members trust all clocks.
//!
//! # Who owns a key
//!
//! A key keeps the index of its creation while its expiry is extended. A member remembers this index for the leader key
//! that it has created. When it finds a leader key that an earlier agent of this member has left behind, it must take
//! ownership, because the guard of the dead agent may still release the old key. It cannot delete and create the key,
//! because another member could take it in between, beside a running primary. So it first writes a marker
//! ([`ATTACH_MARKER`]) and then extends the key. The version of a leader key is the index of its creation or of the
//! marker: the later one. To delete a leader key with a certain version, a member reads the key first and the
//! marker after it, and deletes the key only if it has not changed since: either it sees the marker, or the key has
//! been extended in the meantime.
//!
//! There is no transaction over two keys: `sync` is read again after the leader key was created, and the key is deleted
//! if `sync` has changed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::time::timeout;

use super::keyed::{KeyStore, KeyStoreError, Precondition};
use super::layout::KeyValue;
use super::{ChangedSetting, DcsError, StoreServer, Timing, start_offset};
use access::Etcd2Access;
use client::{Etcd2Client, Etcd2Node, KeyOutcome};
use feed::KeyFeed;
use pgherd_cluster::{MemberName, Session, Version};
use pgherd_config::{DcsConfig, Etcd3Config};
use servers::MAX_CLOCK_DIFFERENCE;

mod access;
mod client;
mod clocks;
mod feed;
mod servers;

/// Maximum number of tries within one call when the key changes concurrently.
const TRIES: usize = 4;

/// After this time without a change the feed is opened again, because a proxy may keep its connection open although the
/// server has ended it. Until then, the loop notices changes only when it reads the keys. Each time costs two requests.
const FEED_IDLE_LIMIT: Duration = Duration::from_secs(300);

/// The key beside the leader key that an agent writes when it takes ownership of that key. Other members ignore it.
const ATTACH_MARKER: &str = "pgherd-attached";

/// Implements [`KeyStore`] on etcd's v2 API.
pub(super) struct Etcd2 {
    client: Etcd2Client,
    own: Mutex<OwnKeys>,
    /// Numbers the substitutes for sessions.
    session_count: AtomicU64,
    feed: tokio::sync::Mutex<Option<KeyFeed>>,
}

#[derive(Default)]
struct OwnKeys {
    ttl: Duration,
    /// The expiring keys that this member has written, by name.
    expiring: BTreeMap<String, ExpiringKey>,
    /// An earlier call may have created the leader key without completing.
    has_unfinished_create: bool,
}

/// An expiring key as it was last written.
#[derive(Clone)]
struct ExpiringKey {
    created: u64,
    modified: u64,
    value: Vec<u8>,
}

impl Etcd2 {
    /// Creates the backend. No request is sent yet.
    pub(super) fn open(config: &Etcd3Config, me: Option<&MemberName>) -> Result<Self, DcsError> {
        Ok(Self {
            client: Etcd2Client::new(Etcd2Access::new(config)?, start_offset(me)),
            own: Mutex::default(),
            session_count: AtomicU64::new(0),
            feed: tokio::sync::Mutex::default(),
        })
    }

    fn ttl(&self) -> Duration {
        self.own.lock().ttl
    }

    /// Writes an expiring key, or extends it if there is no value. On success the key exists for at least `ttl`,
    /// counted from before the call.
    async fn write_expiring(
        &self,
        key: &str,
        value: Option<&[u8]>,
        conditions: &[(&str, &str)],
    ) -> Result<KeyOutcome, KeyStoreError> {
        let ttl = self.ttl();
        let (mut outcome, mut is_enough) = self.client.write_with_ttl(ttl, key, value, conditions).await?;
        for _ in 0..TRIES {
            match &outcome {
                KeyOutcome::Done(node) if !is_enough => {
                    let index = node.modified_index.to_string();
                    (outcome, is_enough) = self.client.write_with_ttl(ttl, key, None, &[("prevIndex", &index)]).await?;
                }
                _ => return Ok(outcome),
            }
        }
        Err(contended("the servers' clocks change"))
    }

    /// Returns a substitute for the session, which this API does not have. It differs for each renewal, so that every
    /// update writes the key.
    fn next_session(&self) -> Session {
        Session(self.session_count.fetch_add(1, Ordering::Relaxed).to_string())
    }

    fn record_write(&self, key: &str, value: &[u8], node: &Etcd2Node) {
        let expiring =
            ExpiringKey { created: node.created_index, modified: node.modified_index, value: value.to_vec() };
        self.own.lock().expiring.insert(key.to_owned(), expiring);
    }

    fn has_created(&self, key: &str, node: &Etcd2Node) -> bool {
        self.own.lock().expiring.get(key).is_some_and(|expiring| expiring.created == node.created_index)
    }

    /// Creates an expiring key. `None`: the key exists already.
    async fn create(&self, key: &str, value: &[u8]) -> Result<Option<Etcd2Node>, KeyStoreError> {
        Ok(self.write_expiring(key, Some(value), &[("prevExist", "false")]).await?.done())
    }

    async fn read_node(&self, key: &str) -> Result<Option<Etcd2Node>, KeyStoreError> {
        Ok(self.client.read(key, true, false).await?.0.filter(|node| !node.dir))
    }

    /// Reads a key with its version. For a leader key the version includes the marker.
    async fn read_version(&self, key: &str) -> Result<Option<(Etcd2Node, Version)>, KeyStoreError> {
        let Some(node) = self.read_node(key).await? else { return Ok(None) };
        let marker = match attach_marker_of(key) {
            Some(marker) => self.read_node(&marker).await?.map(|marker| marker.version()),
            None => None,
        };
        let version = latest(node.version(), marker);
        Ok(Some((node, version)))
    }
}

/// The name of the marker that belongs to a leader key.
fn attach_marker_of(key: &str) -> Option<String> {
    key.strip_suffix("/leader").map(|directory| format!("{directory}/{ATTACH_MARKER}"))
}

fn latest(version: Version, marker: Option<Version>) -> Version {
    Version::new(version.number().max(marker.map_or(0, |marker| marker.number())))
}

fn contended(what: &str) -> KeyStoreError {
    KeyStoreError::NoResponse(format!("{what} all the time").into())
}

#[async_trait]
impl KeyStore for Etcd2 {
    fn set_timing(&self, timing: Timing) {
        self.own.lock().ttl = timing.ttl;
    }

    fn lease_duration(&self) -> Duration {
        self.ttl()
    }

    fn reconfigure(&self, config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        let DcsConfig::Etcd(config) = config else { return Ok(Vec::new()) };
        self.client.replace(config)
    }

    async fn read(&self, prefix: &str, is_latest: bool) -> Result<Vec<KeyValue>, KeyStoreError> {
        let (found, _) = self.client.read(prefix, is_latest, true).await?;
        let mut keys = found.map(Etcd2Node::key_values).unwrap_or_default();
        keys.sort_by(|a, b| a.key.cmp(&b.key));
        let markers = keys.iter().filter(|kv| kv.key.ends_with(ATTACH_MARKER)).map(|kv| (kv.key.clone(), kv.version));
        let markers: BTreeMap<_, _> = markers.collect();
        for kv in &mut keys {
            let marker = attach_marker_of(&kv.key).and_then(|marker| markers.get(&marker).copied());
            kv.version = latest(kv.version, marker);
        }
        Ok(keys)
    }

    async fn read_key(&self, key: &str) -> Result<Option<KeyValue>, KeyStoreError> {
        Ok(self.read_version(key).await?.map(|(node, version)| KeyValue { version, ..node.key_value() }))
    }

    /// Empty directories remain in the store, so the names are taken from the keys.
    async fn read_key_anywhere(&self, key: &str) -> Result<Option<KeyValue>, KeyStoreError> {
        self.read_key(key).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<String>, KeyStoreError> {
        let keys = self.read(prefix, true).await?;
        let first = |kv: &KeyValue| kv.key.strip_prefix(prefix)?.split_once('/').map(|(first, _)| first.to_owned());
        let mut names: Vec<_> = keys.iter().filter_map(first).collect();
        names.dedup();
        Ok(names)
    }

    async fn write(&self, key: &str, value: &[u8], expected: Precondition) -> Result<Option<Version>, KeyStoreError> {
        let index;
        let condition = match expected {
            Precondition::None => None,
            Precondition::Absent => Some(("prevExist", "false")),
            // No key has version 0, which etcd would treat as no condition.
            Precondition::At(version) if version.number() == 0 => return Ok(None),
            Precondition::At(version) => {
                index = version.number().to_string();
                Some(("prevIndex", index.as_str()))
            }
        };
        let written = self.client.write(key, value, condition.as_slice()).await?.done();
        Ok(written.map(|node| node.version()))
    }

    async fn delete(&self, key: &str, expected: Option<Version>) -> Result<bool, KeyStoreError> {
        let Some(expected) = expected else {
            return self.client.delete(key, None).await.map(|_| true);
        };
        for _ in 0..TRIES {
            let found = self.read_version(key).await?.filter(|(_, version)| *version == expected);
            let Some((node, _)) = found else { return Ok(false) };
            // The key may have been extended in the meantime.
            if self.client.delete(key, Some(node.modified_index)).await? {
                return Ok(true);
            }
        }
        Err(contended("the key changes"))
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<(), KeyStoreError> {
        self.client.delete_prefix(prefix).await
    }

    /// This API has no sessions.
    fn session(&self) -> Option<Session> {
        None
    }

    /// Returns a new substitute each time, so that every update writes the member key.
    async fn renew_session(&self) -> Result<Session, KeyStoreError> {
        self.client.read_clocks_if_due(self.ttl()).await;
        Ok(self.next_session())
    }

    async fn create_session_key(
        &self,
        key: &str,
        value: &[u8],
        unchanged: Option<(&str, Option<Version>)>,
    ) -> Result<bool, KeyStoreError> {
        self.client.read_clocks_once().await;
        for _ in 0..TRIES {
            let had_unfinished_create = std::mem::replace(&mut self.own.lock().has_unfinished_create, true);
            if let Some(node) = self.create(key, value).await? {
                let is_unchanged = match unchanged {
                    Some((other, version)) => self.read_key(other).await?.map(|kv| kv.version) == version,
                    None => true,
                };
                if is_unchanged {
                    self.record_write(key, value, &node);
                } else {
                    self.client.delete(key, Some(node.modified_index)).await?;
                }
                self.own.lock().has_unfinished_create = false;
                return Ok(is_unchanged);
            }
            // The key may come from an earlier try whose response was lost. Which version of the other key that try saw
            // is unknown.
            let found = if had_unfinished_create { self.read_node(key).await? } else { None };
            match found.filter(|node| node.is_value(value) && !self.has_created(key, node)) {
                Some(node) => drop(self.client.delete(key, Some(node.modified_index)).await?),
                None => {
                    self.own.lock().has_unfinished_create = false;
                    return Ok(false);
                }
            }
        }
        Err(contended("the key changes"))
    }

    async fn renew_session_key(&self, key: &str, value: &[u8]) -> Result<bool, KeyStoreError> {
        self.client.read_clocks_once().await;
        let text = String::from_utf8_lossy(value);
        for _ in 0..TRIES {
            match self.write_expiring(key, None, &[("prevValue", &text)]).await? {
                KeyOutcome::Conflict => return Ok(false),
                KeyOutcome::Done(node) if self.has_created(key, &node) => {
                    self.own.lock().has_unfinished_create = false;
                    return Ok(true);
                }
                KeyOutcome::Done(node) if self.own.lock().has_unfinished_create => {
                    // An incomplete call has created the key. Which version of `sync` it saw is unknown.
                    self.client.delete(key, Some(node.modified_index)).await?;
                    self.own.lock().has_unfinished_create = false;
                    return Ok(false);
                }
                KeyOutcome::Done(node) => {
                    if let Some(marker) = attach_marker_of(key) {
                        self.client.write(&marker, value, &[]).await?;
                    }
                    // This member owns the key once it has extended the key after writing the marker.
                    self.record_write(key, value, &node);
                }
                KeyOutcome::Absent => {
                    if let Some(node) = self.create(key, value).await? {
                        self.record_write(key, value, &node);
                        return Ok(true);
                    }
                }
            }
        }
        Err(contended("the key changes"))
    }

    async fn put_session_key(&self, key: &str, value: &[u8]) -> Result<Session, KeyStoreError> {
        self.client.read_clocks_if_due(self.ttl()).await;
        let known = self
            .own
            .lock()
            .expiring
            .get(key)
            .filter(|expiring| expiring.value == value)
            .map(|expiring| expiring.modified.to_string());
        if let Some(index) = known
            && let KeyOutcome::Done(node) = self.write_expiring(key, None, &[("prevIndex", &index)]).await?
        {
            // This extends the key without an event for the watches.
            self.record_write(key, value, &node);
            return Ok(self.next_session());
        }
        match self.write_expiring(key, Some(value), &[]).await? {
            KeyOutcome::Done(node) => self.record_write(key, value, &node),
            KeyOutcome::Absent | KeyOutcome::Conflict => return Err(contended("the key changes")),
        }
        Ok(self.next_session())
    }

    /// etcd has no catalogue of services.
    async fn update_service(&self, _member: &Map<String, Value>) {}

    async fn servers(&self) -> Result<(Vec<StoreServer>, Vec<String>), KeyStoreError> {
        self.client.read_clocks_if_due(self.ttl()).await;
        let difference = self.client.clock_difference();
        let remark = (difference > MAX_CLOCK_DIFFERENCE).then(|| {
            format!(
                "The clocks of the servers differ by {:.1} s; set them by NTP. The key of a leader whose host is lost \
                 may stay longer by that",
                difference.as_secs_f32()
            )
        });
        Ok((self.client.versions().await, remark.into_iter().collect()))
    }

    /// The store has users and passwords instead.
    async fn token_expiry(&self) -> Result<Option<i64>, KeyStoreError> {
        Ok(None)
    }

    fn required_permissions(&self, prefix: &str) -> String {
        format!("read and write {prefix}*")
    }

    /// The loop reads the keys: its cycles must notice that the server does not respond.
    fn recent_keys(&self, _prefix: &str) -> Option<(Vec<KeyValue>, Duration)> {
        None
    }

    async fn wait_for_change(
        &self,
        prefix: &str,
        last_index: Option<u64>,
    ) -> Result<(Vec<KeyValue>, u64), KeyStoreError> {
        let mut slot = self.feed.lock().await;
        let mut feed = slot.take().filter(|_| last_index.is_some());
        if let Some(known) = &mut feed {
            match timeout(FEED_IDLE_LIMIT, known.next()).await {
                Ok(changed) => changed?,
                Err(_) => feed = None,
            }
        }
        let feed = match feed {
            Some(feed) => feed,
            None => KeyFeed::open(&self.client, prefix).await?,
        };
        let answer = feed.keys();
        *slot = Some(feed);
        Ok(answer)
    }
}
