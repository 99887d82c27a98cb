//! Reads a cluster continuously: its keys when they change, and the status and the events of its members periodically.
//!
//! The readers run side by side, so that a DCS that does not answer does not delay the members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{Instants, Update};
use crate::change::waiter::Waiter;
use crate::context::DCS_CALL_TIMEOUT;
use crate::events::member_events::MemberEvents;
use crate::{Context, CtlError, Ui};
use pgherd_answers::view::Groups;
use pgherd_api::Client;
use pgherd_cluster::event::{Event, EventKind};
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_dcs::{Dcs, DcsError};
use pgherd_io::spawn;

/// The time between two requests to each member.
pub(crate) const PERIOD: Duration = Duration::from_secs(2);

/// The keys are read at least this often, to notice that the DCS does not answer.
const KEYS_PERIOD: Duration = Duration::from_secs(5);

/// Time limit for the status of all members. A member that needs longer counts as silent.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Updates that wait for the reader of the feed. If there are more, the next ones are read later.
const MAX_WAITING: usize = 16;

/// Reads a cluster until it is dropped.
pub(crate) struct Feed {
    updates: mpsc::Receiver<Update>,
    _readers: Vec<AbortOnDropHandle<()>>,
}

impl Feed {
    /// Starts the readers. `keys`: the cluster as it was just read. `with_events`: also read the events of the agents,
    /// which the members only show to users who may send commands.
    pub(crate) fn start(
        context: &Context<'_>,
        cluster: &str,
        groups: Groups,
        keys: &Arc<ClusterView>,
        with_events: bool,
    ) -> Result<Self, CtlError> {
        let (sender, updates) = mpsc::channel(MAX_WAITING);
        let reader = Reader {
            groups,
            client: context.api(STATUS_TIMEOUT)?,
            keys: watch::Sender::new(Arc::clone(keys)),
            updates: sender,
        };
        let (reader, dcs) = (Arc::new(reader), context.dcs(cluster, groups)?);
        let mut readers =
            vec![spawn::task(Arc::clone(&reader).read_keys(dcs)), spawn::task(Arc::clone(&reader).read_statuses())];
        if with_events {
            readers.push(spawn::task(reader.read_events(MemberEvents::new(context)?)));
        }
        Ok(Self { updates, _readers: readers.into_iter().map(AbortOnDropHandle::new).collect() })
    }

    /// Waits for the next update.
    pub(crate) async fn next(&mut self) -> Update {
        match self.updates.recv().await {
            Some(update) => update,
            // The readers never end by themselves.
            None => std::future::pending().await,
        }
    }
}

/// What the readers share.
struct Reader {
    groups: Groups,
    client: Client,
    /// The keys as last read.
    keys: watch::Sender<Arc<ClusterView>>,
    updates: mpsc::Sender<Update>,
}

impl Reader {
    async fn send(&self, update: Update) {
        // The receiver is dropped together with this task.
        let _ = self.updates.send(update).await;
    }

    async fn read_keys(self: Arc<Self>, dcs: Arc<dyn Dcs>) {
        let mut waiter = Waiter::every(KEYS_PERIOD).and_after(dcs.changes());
        loop {
            let answer = match timeout(DCS_CALL_TIMEOUT, try_join(dcs.load(), dcs.read_operations())).await {
                Ok(answer) => answer,
                Err(_) => Err(DcsError::unavailable("no answer in time")),
            };
            let update = match answer {
                Ok((keys, (operations, _))) => {
                    let keys = Arc::new(self.groups.part(Arc::unwrap_or_clone(keys)));
                    self.keys.send_replace(Arc::clone(&keys));
                    Ok((keys, operations))
                }
                Err(error) => Err(CtlError::dcs("", error).causes().join(": ")),
            };
            self.send(Update::Keys(update)).await;
            waiter.pause().await;
        }
    }

    async fn read_statuses(self: Arc<Self>) {
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let client = &self.client;
            let asked = self.members().into_iter().map(|(name, api_url)| async move {
                let status = client.node_status(&api_url).await.map_err(|error| error.to_string());
                (name, status)
            });
            let statuses: BTreeMap<MemberName, _> = join_all(asked).await.into_iter().collect();
            self.send(Update::Statuses(statuses)).await;
        }
    }

    /// Reads what the agents have decided and warned of. Members that run Patroni, or that refuse the request, report
    /// nothing. The changes in the DCS, which the agents record as well, follow from the keys.
    async fn read_events(self: Arc<Self>, mut logs: MemberEvents) {
        let is_own = |event: &Event| matches!(event.kind, EventKind::Decision | EventKind::Warning | EventKind::Agent);
        loop {
            let keys = Arc::clone(&self.keys.borrow());
            logs.retain(&keys.members);
            logs.add(&keys.members);
            let events: Vec<Event> =
                logs.read().await.into_iter().flat_map(|(_, events)| events).filter(is_own).collect();
            if !events.is_empty() {
                self.send(Update::Events(events)).await;
            }
            sleep(PERIOD).await;
        }
    }

    /// Name and address of the members that publish one.
    fn members(&self) -> Vec<(MemberName, String)> {
        let keys = self.keys.borrow();
        keys.members.iter().filter_map(|member| Some((member.name.clone(), member.api_url()?.to_owned()))).collect()
    }
}

/// The clocks of a command, and the uptime counted from the creation of this value.
pub(crate) struct Stopwatch(tokio::time::Instant);

impl Stopwatch {
    /// Starts at an uptime of zero.
    pub(crate) fn start() -> Self {
        Self(tokio::time::Instant::now())
    }

    /// The current time by both clocks.
    pub(crate) fn now(&self, ui: &Ui) -> Instants {
        Instants { wall_ms: ui.timestamp().as_millisecond(), uptime: self.0.elapsed() }
    }
}
