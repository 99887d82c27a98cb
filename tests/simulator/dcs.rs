//! One member's connection to the DCS: delayed and lost messages, and a lease that a different clock measures.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgherd::cluster::{ClusterView, FailoverKey, LeaderKey, MemberName, Session, Status, SyncState, Version};
use pgherd::config::DcsConfig;
use pgherd::dcs::memory::{MemoryHandle, MemoryStore};
use pgherd::dcs::{ChangedSetting, Dcs, DcsError, Epochs, LastRenewal, Leadership, RecordKey, SessionLifetime, Timing};
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::sabotage::{Sabotage, TOO_SLOW};
use crate::servers::Servers;
use crate::witnesses::WitnessFault;

/// The DCS server that is on a member's host. The member usually reads from it.
#[derive(Clone, Debug, Default)]
pub(crate) struct DcsServer {
    /// It is cut off together with the member, and returns outdated data.
    pub(crate) is_isolated: bool,
    /// Until then, it returns outdated data although it can reach the others again. Other members may read from it,
    /// too. Writes need a majority, so they work correctly.
    pub(crate) lags_until: Option<Instant>,
    /// It is cut off together with the member, and belongs to another DCS, which has no keys.
    pub(crate) is_foreign: bool,
    /// What it last returned when it was up to date.
    view: Option<Arc<ClusterView>>,
}

/// The DCS port of one member.
pub(crate) struct SimDcs {
    pub(crate) servers: Arc<Servers>,
    pub(crate) index: usize,
    handle: Arc<MemoryHandle>,
    /// The connection to another DCS, which a member must never use.
    foreign: Arc<MemoryHandle>,
    /// How much faster the DCS's clock runs than the member's, in thousandths. The lease ends that much earlier.
    pub(crate) drift: i64,
    pub(crate) changes: watch::Sender<u64>,
    pub(crate) timing: parking_lot::Mutex<Timing>,
    sabotage: Option<Sabotage>,
}

/// What the network does with one request.
struct Delivery {
    request_delay: Duration,
    response_delay: Duration,
    is_lost: bool,
    is_response_lost: bool,
    is_sent: bool,
}

impl SimDcs {
    /// Connects a member, and forwards notifications of changes as the network allows.
    pub(crate) fn new(
        servers: &Arc<Servers>,
        index: usize,
        handle: Arc<MemoryHandle>,
        sabotage: Option<Sabotage>,
    ) -> Arc<Self> {
        let drift = if sabotage == Some(Sabotage::SlowClocks) { TOO_SLOW } else { servers.setups[index].clock_drift };
        let mut source = handle.changes();
        let changes = watch::Sender::new(0);
        let (sink, here) = (changes.clone(), Arc::clone(servers));
        tokio::spawn(async move {
            while source.changed().await.is_ok() {
                let delay = {
                    let mut state = here.state();
                    let most = state.delay_ms;
                    let dcs = here.names.len();
                    state.can_connect(index, dcs).then(|| Duration::from_millis(state.rng.below(most + 1)))
                };
                if let Some(delay) = delay {
                    sleep(delay).await;
                    sink.send_modify(|count| *count += 1);
                }
            }
        });
        Arc::new(Self {
            servers: Arc::clone(servers),
            index,
            handle,
            foreign: MemoryStore::new().handle("sim", Some(&servers.names[index])),
            drift,
            changes,
            timing: parking_lot::Mutex::default(),
            sabotage,
        })
    }

    /// What the DCS stores of this status.
    fn stored(&self, status: &Status) -> Status {
        Status { timeline: status.timeline.filter(|_| !self.servers.state().drops_claims), ..status.clone() }
    }

    /// The connection to the DCS that the member takes for its own.
    fn handle(&self) -> Arc<MemoryHandle> {
        let is_foreign = self.servers.state().dcs_servers[self.index].is_foreign;
        let used =
            if is_foreign && self.sabotage == Some(Sabotage::TrustForeignDcs) { &self.foreign } else { &self.handle };
        Arc::clone(used)
    }

    fn has_only_stale_dcs(&self) -> bool {
        self.servers.state().dcs_servers[self.index].is_isolated
    }

    /// What the DCS shows if a server answers that is cut off or lags behind.
    fn outdated_view(&self) -> Option<Arc<ClusterView>> {
        let (mut state, now) = (self.servers.state(), Instant::now());
        if state.dcs_servers[self.index].is_foreign {
            return None;
        }
        if state.dcs_servers[self.index].is_isolated {
            return state.dcs_servers[self.index].view.clone();
        }
        let lags = |server: &DcsServer| server.lags_until.is_some_and(|until| now < until);
        let lagging = state.dcs_servers.iter().position(lags)?;
        // The other members may be connected to any server.
        let is_read = lagging == self.index || state.rng.percent(30);
        state.dcs_servers[lagging].view.clone().filter(|_| is_read)
    }

    fn delivery(&self) -> Delivery {
        let mut state = self.servers.state();
        let dcs = self.servers.names.len();
        let (most, loss) = (state.delay_ms, state.loss_percent);
        Delivery {
            request_delay: Duration::from_millis(state.rng.below(most + 1)),
            response_delay: Duration::from_millis(state.rng.below(most + 1)),
            is_lost: state.cut[self.index][dcs] || state.rng.percent(loss),
            is_response_lost: state.cut[dcs][self.index] || state.rng.percent(loss),
            is_sent: state.rng.percent(50),
        }
    }

    async fn send<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<T, DcsError>> + Send + 'static,
    ) -> Result<T, DcsError> {
        let retry_timeout = self.timing.lock().retry_timeout;
        let delivery = self.delivery();
        let lost = || Err(DcsError::unavailable("no answer in time"));
        if self.servers.state().is_dcs_stopped {
            sleep(Duration::from_millis(1)).await;
            return Err(DcsError::unavailable("connection refused"));
        }
        let is_foreign = self.servers.state().dcs_servers[self.index].is_foreign;
        if is_foreign {
            sleep(Duration::from_millis(1)).await;
            return match self.sabotage {
                Some(Sabotage::TrustForeignDcs) => call.await,
                _ => Err(DcsError::unavailable("this server belongs to another cluster")),
            };
        }
        if delivery.is_lost {
            sleep(retry_timeout).await;
            return lost();
        }
        let request = async move {
            sleep(delivery.request_delay).await;
            call.await
        };
        let answer = async {
            // If the process is suspended now, it may have sent its request already or not.
            let answer =
                if delivery.is_sent { tokio::spawn(request).await.unwrap_or_else(|_| lost()) } else { request.await };
            if delivery.is_response_lost {
                std::future::pending::<()>().await;
            }
            sleep(delivery.response_delay).await;
            answer
        };
        timeout(retry_timeout, answer).await.unwrap_or_else(|_| lost())
    }
}

/// Implements one method: copies the arguments, sends the request, and returns the response.
macro_rules! forward {
    ($self:ident, $method:ident($($given:ident),*)) => {{
        let handle = $self.handle();
        $(let $given = $given.clone();)*
        $self.send(async move { handle.$method($(&$given),*).await }).await
    }};
}

#[async_trait]
impl Dcs for SimDcs {
    async fn load(&self) -> Result<Arc<ClusterView>, DcsError> {
        if let Some(view) = self.outdated_view() {
            sleep(Duration::from_millis(1)).await;
            return Ok(view);
        }
        let answer = forward!(self, load());
        if let Ok(view) = &answer {
            self.servers.state().dcs_servers[self.index].view = Some(Arc::clone(view));
        }
        answer
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    async fn race_initialize(&self, text: &str) -> Result<bool, DcsError> {
        let text = text.to_owned();
        forward!(self, race_initialize(text))
    }

    async fn set_initialize(&self, text: &str) -> Result<(), DcsError> {
        let text = text.to_owned();
        forward!(self, set_initialize(text))
    }

    async fn cancel_initialize(&self) -> Result<(), DcsError> {
        forward!(self, cancel_initialize())
    }

    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError> {
        let (handle, document) = (self.handle(), document.clone());
        if let Some(delay) = self.servers.far.get().and_then(|far| far.delay_of_write(&document)) {
            tokio::spawn(async move {
                sleep(delay).await;
                let _ = handle.write_config(&document, expected).await;
            });
            return std::future::pending().await;
        }
        self.send(async move { handle.write_config(&document, expected).await }).await
    }

    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError> {
        // The candidate has just taken the leader key, perhaps long after the request: the DCS may have been down.
        if let Some(at) = &mut self.servers.state().manual_failover_at[self.index] {
            *at = tokio::time::Instant::now();
        }
        let (handle, request) = (self.handle(), request.clone());
        self.send(async move { handle.write_failover(&request, expected).await }).await
    }

    async fn write_sync(&self, state: &SyncState, expected: Option<Version>) -> Result<Option<Version>, DcsError> {
        let (handle, state) = (self.handle(), state.clone());
        self.send(async move { handle.write_sync(&state, expected).await }).await
    }

    async fn delete_sync(&self, expected: Option<Version>) -> Result<bool, DcsError> {
        let handle = self.handle();
        self.send(async move { handle.delete_sync(expected).await }).await
    }

    async fn write_status(&self, status: &Status) -> Result<(), DcsError> {
        let status = &self.stored(status);
        forward!(self, write_status(status))
    }

    async fn write_history(&self, history: &Value) -> Result<(), DcsError> {
        forward!(self, write_history(history))
    }

    async fn write_failsafe(&self, topology: &BTreeMap<MemberName, String>) -> Result<(), DcsError> {
        forward!(self, write_failsafe(topology))
    }

    /// Not delayed or lost: no decision depends on it, and it must not change the faults of the other requests.
    async fn read_record(&self, record: RecordKey) -> Result<(Vec<u8>, Option<Version>), DcsError> {
        self.handle().read_record(record).await
    }

    async fn write_record(&self, record: RecordKey, value: &[u8], expected: Option<Version>) -> Result<bool, DcsError> {
        self.handle().write_record(record, value, expected).await
    }

    async fn session_lifetimes(
        &self,
        sessions: &BTreeSet<Session>,
    ) -> Result<BTreeMap<Session, SessionLifetime>, DcsError> {
        forward!(self, session_lifetimes(sessions))
    }

    async fn delete_cluster(&self) -> Result<(), DcsError> {
        forward!(self, delete_cluster())
    }
}

#[async_trait]
impl Leadership for SimDcs {
    fn reconfigure(&self, config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        self.handle.reconfigure(config)
    }

    fn set_timing(&self, timing: Timing) {
        *self.timing.lock() = timing;
        let ttl = i64::try_from(timing.ttl.as_millis()).unwrap() * (1000 - self.drift) / 1000;
        for handle in [&self.handle, &self.foreign] {
            handle.set_timing(Timing { ttl: Duration::from_millis(ttl.unsigned_abs()), ..timing });
        }
    }

    /// The member does not know that the DCS's clock runs at a different speed.
    fn lease_duration(&self) -> Duration {
        self.timing.lock().ttl
    }

    fn epochs(&self) -> Option<&dyn Epochs> {
        Some(self)
    }

    fn last_renewal(&self) -> Option<LastRenewal> {
        self.handle.last_renewal()
    }

    async fn touch_member(&self, value: &Map<String, Value>) -> Result<(), DcsError> {
        let mut value = value.clone();
        value.retain(|key, _| key != "leaving" || !self.servers.setups[self.index].stops_like_patroni);
        let value = &value;
        forward!(self, touch_member(value))
    }

    async fn withdraw_member(&self) -> Result<(), DcsError> {
        forward!(self, withdraw_member())
    }

    async fn acquire_leader(&self, sync: Option<&SyncState>) -> Result<bool, DcsError> {
        let (handle, sync) = (self.handle(), sync.filter(|_| self.sabotage != Some(Sabotage::StaleCandidacy)).cloned());
        self.send(async move { handle.acquire_leader(sync.as_ref()).await }).await
    }

    async fn holds_leader_key(&self) -> Result<bool, DcsError> {
        match self.sabotage {
            Some(Sabotage::TrustOutdatedKey) => return Ok(true),
            Some(Sabotage::TrustOutdatedSnapshot) => return Ok(false),
            _ => {}
        }
        forward!(self, holds_leader_key())
    }

    async fn renew_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        if self.has_only_stale_dcs() && self.sabotage == Some(Sabotage::TrustDcsMinority) {
            return Ok(true);
        }
        let (handle, status) = (self.handle(), status.map(|status| self.stored(status)));
        let answer = self.send(async move { handle.renew_leader(status.as_ref()).await }).await;
        let mut state = self.servers.state();
        if state.dcs_hangs_after_renewal[self.index] {
            let dcs = self.servers.names.len();
            state.cut[self.index][dcs] = true;
            state.cut[dcs][self.index] = true;
        }
        answer
    }

    async fn take_leader(&self) -> Result<(), DcsError> {
        forward!(self, take_leader())
    }

    async fn release_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        let (handle, status) = (self.handle(), status.map(|status| self.stored(status)));
        self.send(async move { handle.release_leader(status.as_ref()).await }).await
    }

    async fn release_dead_leader(&self, seen: Version) -> Result<bool, DcsError> {
        let handle = self.handle();
        self.send(async move { handle.release_dead_leader(seen).await }).await
    }
}

#[async_trait]
impl Epochs for SimDcs {
    async fn read_leader(&self) -> Result<Option<LeaderKey>, DcsError> {
        if self.servers.state().witness_fault == Some(WitnessFault::AssumedRenumbering) {
            return self.handle.read_leader().await;
        }
        forward!(self, read_leader())
    }

    async fn renumber_leader(&self, seen: Version) -> Result<Option<Version>, DcsError> {
        if self.servers.state().witness_fault == Some(WitnessFault::AssumedRenumbering) {
            return Ok(Some(seen));
        }
        let handle = self.handle();
        self.send(async move { handle.renumber_leader(seen).await }).await
    }

    fn leave_key_absent(&self, leaves: bool) {
        self.handle.leave_key_absent(leaves);
    }
}
