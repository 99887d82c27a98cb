//! Consul, used through its HTTP API, with the same keys and sessions as Patroni's members.
//!
//! ```text
//! consul.rs    implements `KeyStore`; the session and the time for which it is guaranteed
//! access       connection settings for the local Consul agent
//! client       requests and the classification of their responses
//! identity     recognises the store, so that no member continues in another one
//! health_check the servers, and the settings with which Consul ends sessions early
//! recent_keys  the keys of the last response, for the agent's loop
//! service      the member as a service in Consul's catalogue
//! ```
//!
//! # Requests
//!
//! A leader sends two requests in a cycle without changes: it confirms its key and records the renewal in one
//! transaction, and renews the session. The other members only renew their sessions. Each renewal is a change that the
//! watches report. Their response contains all keys, and serves as the snapshot of the next cycle.
//!
//! # Why `true` for the leader key is proven
//!
//! Consul counts a session down in the memory of one server, its raft leader, which ends it after twice its TTL. The
//! creation of a session is replicated. A renewal is not: it only restarts this count. A newly elected raft leader
//! counts every session again from the full time. A server that was suspended may still act as the raft leader for a
//! moment after it resumes: it answers a renewal from its own memory while its successor continues to count. So the
//! response to a renewal alone proves nothing. This is the proof:
//!
//! 1. A majority confirms with a transaction that the key belongs to our session. Call the moment before that request
//!    `t`. The raft leader that answered was not replaced before `t`.
//! 2. After that response the session is renewed. The local Consul agent forwards the request to the leader that it
//!    knows, and never returns to an earlier one. So either the same server has restarted its count, or another one was
//!    elected after `t` and has counted from the full time since then. Both keep the session until `t` plus twice the
//!    TTL.
//! 3. When the response to the renewal arrives, the previously guaranteed time must not be over. Otherwise a server may
//!    already have ended the session without having told the others. Such a session never gets the leader key again: it
//!    is left to expire, and the key is moved to a new session.
//!
//! # Sessions that end too early
//!
//! Consul ends all sessions of a node at once when the node is deregistered. By default this happens when a client
//! agent is stopped (`leave_on_terminate`), and when a failed server is removed (`cleanup_dead_servers`). So the proof
//! above only holds as long as the node exists. The transaction of step 1 therefore also writes the key `renewal`, by
//! which the other members know until when the leader may accept writes: see [`super::renewals`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value};
use tokio::time::sleep;

use super::keyed::{KeyStore, KeyStoreError, Precondition};
use super::layout::KeyValue;
use super::renewals::{RenewalObserver, renewal_key};
use super::{ChangedSetting, DcsError, StoreServer, Timing};
use access::ConsulAccess;
use client::{ConsulClient, SessionCreation, TxnOutcome, op};
use pgherd_cluster::{MemberName, Session, Version};
use pgherd_config::{Consistency, ConsulConfig, DcsConfig};
use pgherd_io::clock::since_boot;
use recent_keys::RecentKeys;
use service::Service;

mod access;
mod client;
mod health_check;
mod identity;
mod recent_keys;
mod service;

pub(super) use access::read_tls;

/// Consul rejects sessions with a longer TTL.
const MAX_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// A session that was renewed within this time is not renewed again for the member key: the leader has just renewed it
/// for the leader key.
const RECENT_RENEWAL: Duration = Duration::from_millis(500);

/// The pause between a change and the next request of the watch. Each change costs such a request, and the members
/// write their positions one shortly after the other. The loop is busy with the first change in the meantime.
const CHANGE_PAUSE: Duration = Duration::from_millis(30);

/// Maximum number of tries within one call when the key or session changes concurrently.
const TRIES: usize = 3;

/// Implements [`KeyStore`] on Consul.
pub(super) struct Consul {
    client: ConsulClient,
    session_name: String,
    service: Service,
    own: Mutex<SessionState>,
    recent_keys: Mutex<RecentKeys>,
    /// The leader key as it was last read, while this member holds it.
    held: Mutex<Option<KeyValue>>,
    renewals: Mutex<RenewalObserver>,
    leaves_key_absent: AtomicBool,
}

#[derive(Default)]
struct SessionState {
    ttl: Duration,
    /// The minimum TTL of a session, if the servers have reported it.
    min_ttl: Duration,
    session: Option<ConsulSession>,
}

/// The session of this member.
#[derive(Clone, Debug)]
struct ConsulSession {
    id: Session,
    /// Twice its TTL: the time after which Consul ends the session.
    lifetime: Duration,
    /// No server ends the session before this time since boot.
    guaranteed_until: Duration,
    /// When its last renewal was requested, as time since boot.
    renewed_at: Duration,
}

impl SessionState {
    /// Half of `ttl`, because Consul doubles it.
    fn session_ttl(&self) -> Duration {
        (self.ttl / 2).max(self.min_ttl).min(MAX_TTL)
    }

    fn forget(&mut self, session: &Session) {
        self.session.take_if(|own| own.id == *session);
    }
}

impl Consul {
    /// Creates the backend. `prefix`: the prefix of all keys of the cluster. No request is sent yet.
    pub(super) fn open(
        config: &ConsulConfig,
        scope: &str,
        prefix: String,
        me: Option<&MemberName>,
    ) -> Result<Self, DcsError> {
        if me.is_some() && !config.checks.is_empty() {
            tracing::warn!(
                "`consul.checks` lets a failed check end the session at once: another member may lead before this one \
                 has noticed; leave it out to have sessions end by `ttl` alone"
            );
        }
        let name = me.map(MemberName::as_str).unwrap_or_default();
        Ok(Self {
            client: ConsulClient::new(ConsulAccess::new(config)?, prefix),
            session_name: format!("{scope}-{name}"),
            service: Service::new(scope, name),
            own: Mutex::default(),
            recent_keys: Mutex::default(),
            held: Mutex::default(),
            renewals: Mutex::default(),
            leaves_key_absent: AtomicBool::default(),
        })
    }

    fn held(&self) -> MutexGuard<'_, Option<KeyValue>> {
        self.held.lock()
    }

    /// Executes the operations in one transaction. All writes of keys use this function, so that no snapshot lacks one.
    async fn transact(&self, ops: &[Value]) -> Result<TxnOutcome, KeyStoreError> {
        self.recent_keys.lock().begin_write(since_boot());
        let outcome = self.client.transact(ops).await;
        let written = match &outcome {
            Ok(TxnOutcome::Done(version)) if ops.last().is_some_and(op::is_write) => Some(*version),
            Ok(_) | Err(_) => None,
        };
        self.recent_keys.lock().end_write(since_boot(), written);
        outcome
    }

    async fn begin_session(&self) -> Result<ConsulSession, KeyStoreError> {
        for _ in 0..TRIES {
            let (requested_at, ttl) = (since_boot(), self.own.lock().session_ttl());
            match self.client.create_session(&self.session_name, ttl).await? {
                SessionCreation::Created(id) => {
                    let lifetime = 2 * ttl;
                    let guaranteed_until = requested_at + lifetime;
                    let session = ConsulSession { id, lifetime, guaranteed_until, renewed_at: requested_at };
                    self.own.lock().session = Some(session.clone());
                    return Ok(session);
                }
                SessionCreation::TtlTooShort(min_ttl) => {
                    tracing::warn!(
                        "Consul accepts no session shorter than {min_ttl:?} (session_ttl_min): it deletes the keys of \
                         a dead member after {:?}, not after `ttl`",
                        2 * min_ttl
                    );
                    self.own.lock().min_ttl = min_ttl;
                }
            }
        }
        Err(KeyStoreError::Refused("Consul accepts no session with any TTL".into()))
    }

    /// Returns a session that no server can have ended yet. Only such a session may hold the leader key.
    async fn guaranteed_session(&self) -> Result<Session, KeyStoreError> {
        let own = self.own.lock().session.clone().filter(|own| since_boot() < own.guaranteed_until);
        match own {
            Some(own) => Ok(own.id),
            None => Ok(self.begin_session().await?.id),
        }
    }

    /// Renews the session after a majority has confirmed that a key belongs to it. `requested_at`: the moment before
    /// that confirmation was requested. `false`: the session is no longer guaranteed.
    async fn extend(&self, session: &Session, requested_at: Duration) -> Result<bool, KeyStoreError> {
        let renewed_at = since_boot();
        let is_there = self.client.renew_session(session).await?;
        let now = since_boot();
        let mut own = self.own.lock();
        match own.session.as_mut().filter(|own| own.id == *session) {
            Some(known) if is_there && now < known.guaranteed_until => {
                known.guaranteed_until = requested_at + known.lifetime;
                known.renewed_at = renewed_at;
                Ok(true)
            }
            _ => {
                own.forget(session);
                Ok(false)
            }
        }
    }

    /// Confirms that the key belongs to this session, or attaches it, and records the renewal. `found`: the key as it
    /// was read; `conditions`: further conditions. `false`: one does not hold, or the session has ended.
    async fn confirm(
        &self,
        key: &str,
        value: &[u8],
        found: Option<&KeyValue>,
        conditions: Option<Value>,
        session: &Session,
    ) -> Result<bool, KeyStoreError> {
        let is_attached = found.is_some_and(|kv| kv.session.as_ref() == Some(session));
        let mut ops = vec![required(key, found.map(|kv| kv.version))];
        ops.extend(conditions);
        if !is_attached {
            ops.extend(found.map(|_| op::delete(key)));
            ops.push(op::lock(key, value, session));
        }
        ops.extend(renewal_key(key).map(|renewal| op::set(&renewal, value)));
        let outcome = self.transact(&ops).await?;
        if matches!(outcome, TxnOutcome::SessionEnded) {
            self.own.lock().forget(session);
        }
        Ok(matches!(outcome, TxnOutcome::Done(_)))
    }
}

/// Condition: the key has this version; `None`: it is absent.
fn required(key: &str, version: Option<Version>) -> Value {
    version.map_or_else(|| op::require_absent(key), |at| op::require_version(key, at))
}

fn contended(what: &str) -> KeyStoreError {
    KeyStoreError::NoResponse(format!("{what} changes all the time").into())
}

#[async_trait]
impl KeyStore for Consul {
    fn set_timing(&self, timing: Timing) {
        let mut own = self.own.lock();
        if own.ttl != timing.ttl {
            own.ttl = timing.ttl;
            own.session = None;
        }
    }

    fn lease_duration(&self) -> Duration {
        let own = self.own.lock();
        own.session.as_ref().map_or_else(|| 2 * own.session_ttl(), |session| session.lifetime)
    }

    fn renewals(&self) -> Option<&Mutex<RenewalObserver>> {
        Some(&self.renewals)
    }

    fn leaves_key_absent(&self) -> Option<&AtomicBool> {
        Some(&self.leaves_key_absent)
    }

    fn reconfigure(&self, config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        let DcsConfig::Consul(config) = config else { return Ok(Vec::new()) };
        self.client.replace(config)
    }

    async fn read(&self, prefix: &str, is_latest: bool) -> Result<Vec<KeyValue>, KeyStoreError> {
        let keys = self.client.read(prefix, is_latest.then_some(Consistency::Consistent)).await?;
        self.recent_keys.lock().end_renewal();
        Ok(keys)
    }

    async fn read_key(&self, key: &str) -> Result<Option<KeyValue>, KeyStoreError> {
        self.client.read_key(key, Some(Consistency::Consistent)).await
    }

    /// The Consul agent chooses the server.
    async fn read_key_anywhere(&self, key: &str) -> Result<Option<KeyValue>, KeyStoreError> {
        let found = self.read_key(key).await?;
        self.recent_keys.lock().watch_failed();
        Ok(found)
    }

    async fn names(&self, prefix: &str) -> Result<Vec<String>, KeyStoreError> {
        self.client.names(prefix).await
    }

    async fn write(&self, key: &str, value: &[u8], expected: Precondition) -> Result<Option<Version>, KeyStoreError> {
        let write = match expected {
            Precondition::None => op::set(key, value),
            Precondition::Absent => op::create(key, value),
            Precondition::At(version) => op::replace(key, value, version),
        };
        match self.transact(&[write]).await? {
            TxnOutcome::Done(version) => Ok(Some(version)),
            TxnOutcome::Conflict | TxnOutcome::SessionEnded => Ok(None),
        }
    }

    async fn delete(&self, key: &str, expected: Option<Version>) -> Result<bool, KeyStoreError> {
        let mut ops: Vec<Value> = expected.map(|version| op::require_version(key, version)).into_iter().collect();
        ops.push(op::delete(key));
        // A released key leaves no lease.
        ops.extend(renewal_key(key).map(|renewal| op::delete(&renewal)));
        Ok(matches!(self.transact(&ops).await?, TxnOutcome::Done(_)))
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<(), KeyStoreError> {
        self.transact(&[op::delete_prefix(prefix)]).await.map(drop)
    }

    fn session(&self) -> Option<Session> {
        self.own.lock().session.as_ref().map(|session| session.id.clone())
    }

    async fn renew_session(&self) -> Result<Session, KeyStoreError> {
        if let Some(session) = self.session() {
            let renewed_at = since_boot();
            if self.client.renew_session(&session).await? {
                if let Some(own) = self.own.lock().session.as_mut().filter(|own| own.id == session) {
                    own.renewed_at = renewed_at;
                }
                return Ok(session);
            }
            self.own.lock().forget(&session);
        }
        Ok(self.begin_session().await?.id)
    }

    async fn create_session_key(
        &self,
        key: &str,
        value: &[u8],
        unchanged: Option<(&str, Option<Version>)>,
    ) -> Result<bool, KeyStoreError> {
        for _ in 0..TRIES {
            let session = self.guaranteed_session().await?;
            let requested_at = since_boot();
            let mut ops = vec![op::require_absent(key), op::lock(key, value, &session)];
            if let Some((other, version)) = unchanged {
                ops.push(required(other, version));
                // The caller has decided by a snapshot.
                let loaded = self.renewals.lock().loaded;
                ops.extend(renewal_key(key).map(|renewal| required(&renewal, loaded)));
            }
            ops.extend(renewal_key(key).map(|renewal| op::set(&renewal, value)));
            match self.transact(&ops).await? {
                TxnOutcome::Done(_) if self.extend(&session, requested_at).await? => return Ok(true),
                TxnOutcome::Done(_) => return self.renew_session_key(key, value).await,
                TxnOutcome::Conflict => return Ok(false),
                TxnOutcome::SessionEnded => self.own.lock().forget(&session),
            }
        }
        Err(contended("the session"))
    }

    async fn renew_session_key(&self, key: &str, value: &[u8]) -> Result<bool, KeyStoreError> {
        // If this call fails, the next cycle must read the keys, and so notice that Consul does not respond.
        self.recent_keys.lock().begin_renewal();
        for _ in 0..=TRIES {
            // Usually the key is as it was after the last renewal, and need not be read.
            let known = self.held().take().filter(|held| held.key == key && held.value == value);
            let found = match known {
                Some(held) => Some(held),
                None => self.read_key(key).await?,
            };
            let mut unchanged = None;
            let last = match renewal_key(key).filter(|_| found.is_none()) {
                Some(renewal) => {
                    // The session of another leader may have ended early, too.
                    let last = self.read_key(&renewal).await?;
                    unchanged = Some(required(&renewal, last.as_ref().map(|kv| kv.version)));
                    last
                }
                None => None,
            };
            // Witnesses delete both keys, the end of a session only the leader key.
            let holder = found.as_ref().or(last.as_ref());
            if holder.map_or_else(|| self.leaves_key_absent.load(Ordering::Acquire), |kv| kv.value != value) {
                return Ok(false);
            }
            let session = self.guaranteed_session().await?;
            let requested_at = since_boot();
            if !self.confirm(key, value, found.as_ref(), unchanged, &session).await? {
                continue;
            }
            if self.extend(&session, requested_at).await? {
                *self.held() = found.filter(|kv| kv.session.as_ref() == Some(&session));
                self.recent_keys.lock().end_renewal();
                return Ok(true);
            }
        }
        Err(contended("the key"))
    }

    async fn put_session_key(&self, key: &str, value: &[u8]) -> Result<Session, KeyStoreError> {
        for _ in 0..TRIES {
            let recent = self.own.lock().session.clone().filter(|own| since_boot() < own.renewed_at + RECENT_RENEWAL);
            let session = match recent {
                Some(own) => own.id,
                None => self.renew_session().await?,
            };
            let lock = op::lock(key, value, &session);
            let mut outcome = self.transact(std::slice::from_ref(&lock)).await?;
            if matches!(outcome, TxnOutcome::Conflict) {
                // The key belongs to another session.
                outcome = self.transact(&[op::delete(key), lock]).await?;
            }
            match outcome {
                TxnOutcome::Done(_) => return Ok(session),
                TxnOutcome::Conflict => {}
                TxnOutcome::SessionEnded => self.own.lock().forget(&session),
            }
        }
        Err(contended("the key"))
    }

    async fn update_service(&self, member: &Map<String, Value>) {
        let ttl = self.own.lock().ttl;
        self.service.update(&self.client, member, self.session(), ttl).await;
    }

    async fn servers(&self) -> Result<(Vec<StoreServer>, Vec<String>), KeyStoreError> {
        let (servers, mut remarks) = self.client.servers().await?;
        remarks.extend(self.client.early_ends().await?);
        Ok((servers, remarks))
    }

    async fn token_expiry(&self) -> Result<Option<i64>, KeyStoreError> {
        self.client.token_expiry().await
    }

    fn required_permissions(&self, prefix: &str) -> String {
        let prefix = prefix.trim_start_matches('/');
        format!(r#"`key_prefix "{prefix}" {{ policy = "write" }}` and `session_prefix "" {{ policy = "write" }}`"#)
    }

    async fn wait_for_change(
        &self,
        prefix: &str,
        last_index: Option<u64>,
    ) -> Result<(Vec<KeyValue>, u64), KeyStoreError> {
        if last_index.is_some() {
            sleep(CHANGE_PAUSE).await;
        }
        let requested_at = since_boot();
        let response = self.client.wait_for_change(prefix, last_index).await;
        let mut recent = self.recent_keys.lock();
        match &response {
            Ok((keys, _)) => recent.watch_responded(prefix, keys, requested_at, since_boot()),
            Err(_) => recent.watch_failed(),
        }
        drop(recent);
        response
    }

    fn recent_keys(&self, prefix: &str) -> Option<(Vec<KeyValue>, Duration)> {
        let now = since_boot();
        // A response of the watch may have been under way for long, for example while this process was suspended. Since
        // then this member may have lost the leader key, but not if it has renewed its session in time.
        self.own.lock().session.as_ref().filter(|own| now < own.renewed_at + own.lifetime)?;
        self.recent_keys.lock().get(prefix, now)
    }
}
