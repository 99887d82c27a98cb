//! Keeps the leader's hot pages in the memory of the standbys, so that a new leader is as fast as the old one.
//!
//! The leader lists them when it has read enough new ones, and publishes the time of that list in its key. A standby
//! fetches each list once. So a cluster that reads little from its disks has no list, and makes no request.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::info;

use pgherd_cluster::hot_pages::HotPages;
use pgherd_cluster::{MemberReport, Monitor};
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_postgres::Server;

use super::cycle::peers::RestPeers;
use super::cycle::task::chain;
use super::shared_state::{AgentState, SharedState};

/// How often the agent looks at its role, and at the leader's key.
const PERIOD: Duration = Duration::from_secs(1);

/// How often the leader looks at the number of blocks that it has read.
const LIST_PERIOD: Duration = Duration::from_secs(10);

/// The pause after a list is this many times as long as the list took, so lists need 1 % of one core.
const LIST_PAUSE_FACTOR: u32 = 100;

/// The leader makes a new list when it has read so many blocks since the last one: 64 MB.
const CHANGED_BLOCKS: u64 = 8_192;

/// How often a standby loads the same list again, because its system may have dropped the pages.
const RELOAD_PERIOD: Duration = Duration::from_secs(60);

/// The pause after a failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(600);

/// What a member has to do.
enum Duty {
    Nothing,
    List,
    /// Load the list of this time, from this REST API, for the server that was started at this time.
    Load(i64, String, Option<String>),
}

impl Duty {
    fn of(state: &AgentState) -> Self {
        let (Some((view, _)), true) = (&state.snapshot, state.settings.prewarm) else { return Self::Nothing };
        if state.instance.is_primary() == Some(true) {
            return if view.members.len() > 1 { Self::List } else { Self::Nothing };
        }
        let may_lead =
            state.instance.monitor.as_ref().is_some_and(Monitor::is_streaming) && !state.node.tags.nofailover();
        let leader = view.leader_member().filter(|_| may_lead);
        let list = leader.and_then(|it| Some((MemberReport::of(&it.data).hot_pages?, it.api_url()?.to_owned())));
        list.map_or(Self::Nothing, |(at, url)| Self::Load(at, url, state.instance.postmaster_start_time.clone()))
    }
}

/// The work of one member.
pub(super) struct Prewarm {
    shared: Arc<SharedState>,
    server: Arc<Server>,
    peers: Arc<RestPeers>,
    /// The number of blocks that the server had read at its last list.
    listed_blocks: u64,
    /// The time of the list that was loaded, the start of the server then, and the list.
    loaded: Option<(i64, Option<String>, HotPages)>,
    list_at: Instant,
    reload_at: Instant,
    fetch_at: Instant,
}

impl Prewarm {
    pub(super) fn new(shared: Arc<SharedState>, server: Arc<Server>, peers: Arc<RestPeers>) -> Self {
        let now = Instant::now();
        Self { shared, server, peers, listed_blocks: 0, loaded: None, list_at: now, reload_at: now, fetch_at: now }
    }

    /// Runs until the task is dropped.
    pub(super) async fn run(mut self) {
        loop {
            sleep(PERIOD).await;
            match self.shared.read(Duty::of) {
                Duty::List => self.list().await,
                Duty::Load(at, url, started) => self.load(at, &url, started).await,
                Duty::Nothing => {}
            }
            let is_unused = |state: &AgentState| !state.settings.prewarm || state.instance.is_primary() == Some(false);
            if self.shared.read(|state| state.hot_pages.is_some() && is_unused(state)) {
                self.shared.update(|state| state.hot_pages = None);
                self.listed_blocks = 0;
            }
        }
    }

    async fn list(&mut self) {
        if Instant::now() < self.list_at {
            return;
        }
        let began = Instant::now();
        self.list_at = began + LIST_PERIOD;
        let Ok(blocks) = self.server.blocks_read().await else { return };
        // The statistics may have been reset.
        self.listed_blocks = self.listed_blocks.min(blocks);
        if blocks < self.listed_blocks + CHANGED_BLOCKS {
            return;
        }
        match self.server.hot_pages().await {
            Ok(pages) => {
                (self.listed_blocks, self.list_at) =
                    (blocks, self.list_at.max(began + began.elapsed() * LIST_PAUSE_FACTOR));
                self.shared.update(|state| state.hot_pages = Some((SystemClock.now_ms(), Arc::new(pages))));
                self.shared.wake_loop();
            }
            Err(error) => {
                info!("the standbys cannot keep this server's hot pages, because pg_buffercache has failed: {error}");
                self.list_at = began + FAILURE_PAUSE;
            }
        }
    }

    async fn load(&mut self, at: i64, url: &str, started: Option<String>) {
        let is_new = self.loaded.as_ref().is_none_or(|(known, since, _)| (*known, since) != (at, &started));
        if is_new && Instant::now() >= self.fetch_at {
            match self.fetch(url).await {
                Ok(pages) => self.loaded = Some((at, started, pages)),
                Err((why, pause)) => {
                    info!("the leader's hot pages were not fetched from {url}: {why}");
                    self.fetch_at = Instant::now() + pause;
                    return;
                }
            }
            self.set_warming(true);
        } else if Instant::now() < self.reload_at {
            return;
        }
        let Some((.., pages)) = &self.loaded else { return };
        let is_awaited = |state: &AgentState| {
            let request = state.snapshot.as_ref().and_then(|(view, _)| view.failover_request());
            request.is_some_and(|request| request.scheduled_at.is_none()) || state.instance.is_primary() == Some(true)
        };
        self.server.load_pages(pages, || self.shared.read(is_awaited)).await;
        self.set_warming(false);
        self.reload_at = Instant::now() + RELOAD_PERIOD;
    }

    /// The error has the pause before the next attempt: a refusal lasts longer than a failure of the network.
    async fn fetch(&self, url: &str) -> Result<HotPages, (String, Duration)> {
        let client = self.peers.client().with_timeout(LIST_PERIOD);
        let response = client.get_guarded(url, "/hot_pages").await.map_err(|error| (chain(&error), LIST_PERIOD))?;
        let pause = if response.status == 503 { LIST_PERIOD } else { FAILURE_PAUSE };
        let pages = serde_json::from_str(&response.text).ok().filter(|_| response.status == 200);
        pages.ok_or_else(|| (format!("its answer with the code {} is no list", response.status), pause))
    }

    fn set_warming(&self, is_warming: bool) {
        if self.shared.read(|state| state.is_warming) != is_warming {
            self.shared.update(|state| state.is_warming = is_warming);
            self.shared.wake_loop();
        }
    }
}
