//! Writes this host's report and reads the record, once per beat. It is a task of its own: a host whose step takes
//! minutes must not look silent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use pgherd_api::Client;
use pgherd_cluster::fleet::{FleetRecord, HostPhase, HostReport};
use pgherd_config::CtlConfig;
use pgherd_config::fleet::FleetConfig;
use pgherd_ha::fleet::Silences;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::failure::Failure;
use pgherd_io::record::{FleetKey, FleetStore};
use pgherd_io::spawn;

/// How long a host whose counter stands still may take to answer, unless the beat is shorter.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);

/// What the host has to report.
#[derive(Clone, Default)]
struct Request {
    number: u64,
    report: HostReport,
    /// The ID of the record that the report's generation belongs to.
    fleet: String,
    /// The key that the record has, or will have, if the host's authority is from a rotation.
    key_of_authority: Option<FleetKey>,
}

/// The result of one round.
#[derive(Clone)]
pub(super) struct Reading {
    request: u64,
    /// As it was written before the record was read.
    pub(super) report: HostReport,
    /// The record; or why it cannot be used, and for how long that has been so.
    pub(super) record: Result<OpenRecord, (String, Duration)>,
    pub(super) silences: Silences,
}

/// A record that was read, and the way to write to it.
#[derive(Clone)]
pub(super) struct OpenRecord {
    pub(super) store: FleetStore,
    pub(super) id: String,
    pub(super) content: FleetRecord,
    /// Why this host's file does not have the key.
    pub(super) unsaved_key: Option<String>,
}

/// The handle of the task.
pub(super) struct Reporter {
    requests: watch::Sender<Request>,
    readings: watch::Receiver<Option<Arc<Reading>>>,
    _task: AbortOnDropHandle<()>,
}

impl Reporter {
    /// Nothing is written before the first [`Self::exchange`].
    pub(super) fn start(config: &FleetConfig, name: &str) -> Result<Self, Failure> {
        // A new machine has no CA yet. It sends no secret, and an answer only makes it wait.
        let anyone = CtlConfig { insecure: true, ..CtlConfig::default() };
        let client = Client::new(&anyone, ANSWER_LIMIT.min(config.policy.beat()));
        let rounds = Rounds {
            client: client.map_err(|error| Failure::new("cannot ask members").because(error))?,
            config: config.clone(),
            name: name.to_owned(),
            store: None,
            counter: SystemClock.now_ms().unsigned_abs(),
            silences: Silences::default(),
            last: Err(Instant::now()),
        };
        let ((requests, asked), (results, readings)) = (watch::channel(Request::default()), watch::channel(None));
        Ok(Self { requests, readings, _task: AbortOnDropHandle::new(spawn::task(rounds.run(asked, results))) })
    }

    /// Writes this report now and from now on, and returns the record as it is afterwards. A farewell is the last one.
    pub(super) async fn exchange(
        &mut self,
        report: HostReport,
        fleet: &str,
        key_of_authority: Option<FleetKey>,
    ) -> Result<Arc<Reading>, Failure> {
        let number = self.requests.borrow().number + 1;
        self.requests.send_replace(Request { number, report, fleet: fleet.to_owned(), key_of_authority });
        let reading = self.readings.wait_for(|reading| reading.as_ref().is_some_and(|it| it.request == number)).await;
        reading.ok().and_then(|reading| reading.clone()).ok_or_else(|| Failure::new("this host's reports have ended"))
    }

    /// Changes the next report, and does not hurry it.
    pub(super) fn set_activity(&self, activity: &str) {
        self.requests.send_if_modified(|request| {
            activity.clone_into(&mut request.report.activity);
            false
        });
    }

    /// Returns when the record has another generation than at the last exchange.
    pub(super) async fn new_generation(&mut self, known: u64) {
        let is_later = |reading: &Reading| reading.record.as_ref().is_ok_and(|record| record.content.number() > known);
        if self.readings.wait_for(|reading| reading.as_deref().is_some_and(is_later)).await.is_err() {
            std::future::pending().await
        }
    }
}

struct Rounds {
    config: FleetConfig,
    name: String,
    client: Client,
    /// An error drops it, so that the next round reads the key again.
    store: Option<FleetStore>,
    counter: u64,
    silences: Silences,
    /// When the last round has succeeded, or since when all have failed.
    last: Result<Instant, Instant>,
}

impl Rounds {
    async fn run(mut self, mut requests: watch::Receiver<Request>, readings: watch::Sender<Option<Arc<Reading>>>) {
        let beat = self.config.policy.beat();
        let mut is_asked = requests.changed().await.is_ok();
        while is_asked {
            let Request { number, mut report, fleet, key_of_authority } = requests.borrow_and_update().clone();
            self.counter += 1;
            (report.counter, report.at_ms) = (self.counter, SystemClock.now_ms());
            report.beat_ms = u64::try_from(beat.as_millis()).unwrap_or(u64::MAX);
            let record = self.round(&mut report, &fleet, key_of_authority.as_ref()).await.map_err(|why| {
                let since = self.last.err().unwrap_or_else(Instant::now);
                (self.store, self.last) = (None, Err(since));
                (why, since.elapsed())
            });
            let is_last = report.phase == HostPhase::Farewell;
            let reading = Reading { request: number, report, record, silences: self.silences.clone() };
            readings.send_replace(Some(Arc::new(reading)));
            is_asked = !is_last && !matches!(timeout(beat, requests.changed()).await, Ok(Err(_)));
        }
    }

    /// Returns the record and its ID, with the key in use or else with the next one.
    async fn open(&mut self, next_key: Option<&FleetKey>) -> Result<(FleetStore, String), String> {
        let mut store = self.store.clone().map_or_else(|| FleetStore::of(&self.config), Ok)?;
        let mut id = store.id().await;
        if id.is_err() && store.has_other_key().await {
            if let Some(key) = next_key {
                store = store.with_key(key.clone());
                id = store.id().await;
            }
            // That is no outage, after which a member may start: the fleet may have gone on without this host.
            if id.is_err() {
                self.last = Err(Instant::now());
            }
        }
        id.map(|id| (store, id))
    }

    async fn round(
        &mut self,
        report: &mut HostReport,
        fleet: &str,
        key_of_authority: Option<&FleetKey>,
    ) -> Result<OpenRecord, String> {
        let (store, id) = self.open(key_of_authority).await?;
        let new_key = key_of_authority.filter(|key| *key == store.key());
        let unsaved_key = new_key.and_then(|key| key.save(&self.config.key_file).err());
        report.generation.take_if(|_| id != fleet);
        store.report(&self.name, report).await?;
        let mut content = FleetRecord { has_key_of_authority: new_key.is_some(), ..store.read().await? };
        if !(content.is_established() && report.sees_leader) {
            content.has_backup = store.has_backup().await?;
            content.archived = store.archived(content.last_timeline()).await?;
        }
        // A process that was suspended has seen nothing in that time.
        let elapsed = self.last.map_or(Duration::ZERO, |last| last.elapsed().min(3 * self.config.policy.beat()));
        (self.store, self.last) = (Some(store.clone()), Ok(Instant::now()));
        let answering = self.answering(&content, elapsed).await;
        self.silences.observe(&content, &answering, elapsed);
        Ok(OpenRecord { store, id, content, unsaved_key })
    }

    /// The hosts that write no reports, but run. Another machine may have the address of a lost one.
    async fn answering(&self, record: &FleetRecord, elapsed: Duration) -> BTreeSet<String> {
        let still = record.hosts.iter().filter(|(name, _)| self.silences.may_be_silent_after(name, elapsed));
        let ask = |(name, report): (&String, &HostReport)| {
            let (name, api, client) = (name.clone(), report.api.clone(), self.client.clone());
            async move {
                let status = client.get(&format!("https://{}", api?), Some("/patroni")).await.ok()?.json()?;
                (status["patroni"]["name"] == name.as_str()).then_some(name)
            }
        };
        join_all(Vec::from_iter(still.map(ask))).await.into_iter().flatten().collect()
    }
}
