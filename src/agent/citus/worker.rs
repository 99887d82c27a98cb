//! Sends Patroni's three events from a worker's leader to the coordinator's. Nothing depends on their arrival: they
//! only spare clients errors, and save time.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;
use tracing::warn;

use crate::cycle::peers::RestPeers;
use crate::cycle::task::chain;
use crate::serving::gateway::Gateway;
use crate::shared_state::{AgentState, SharedState};
use pgherd_cluster::Member;
use pgherd_cluster::citus::{COORDINATOR, GroupEvent, GroupEventKind};

/// Time limit for the events that nothing waits for.
const EVENT_LIMIT: Duration = Duration::from_secs(2);

/// How often the leader looks for a restart of its server, which may not change its role.
const PERIOD: Duration = Duration::from_millis(250);

pub(super) struct WorkerEvents {
    group: u32,
    shared: Arc<SharedState>,
    peers: Arc<RestPeers>,
    gateway: Arc<Gateway>,
    /// Keeps the events in their order: a late `after_promote` would end the next pause.
    turn: tokio::sync::Mutex<()>,
}

impl WorkerEvents {
    pub(super) fn new(
        group: u32,
        shared: &Arc<SharedState>,
        peers: &Arc<RestPeers>,
        gateway: &Arc<Gateway>,
    ) -> Arc<Self> {
        let (shared, peers, gateway) = (Arc::clone(shared), Arc::clone(peers), Arc::clone(gateway));
        Arc::new(Self { group, shared, peers, gateway, turn: tokio::sync::Mutex::default() })
    }

    fn leads(&self) -> bool {
        self.shared.leads() && self.shared.read(|state| state.settings.standby_cluster.is_none())
    }

    /// Lets the coordinator pause the writes to this group. Takes at most `retry_timeout`.
    pub(super) async fn before_stop(self: Arc<Self>) {
        let limit = self.shared.read(|state| state.settings.retry_timeout);
        if self.leads()
            && let Err(why) = self.send(GroupEventKind::BeforeDemote, limit).await
        {
            warn!("the coordinator has not paused the writes to this group, so its clients will get errors: {why}");
        }
    }

    /// Tells the coordinator of each promotion and start. Runs until the task is dropped.
    pub(super) async fn run(&self) {
        let (mut roles, mut told) = (self.shared.role_changes(), None);
        loop {
            let server =
                |state: &AgentState| Some((state.instance.is_primary()?, state.instance.postmaster_start_time.clone()));
            let present = self.shared.read(server).filter(|_| self.leads());
            if let Some((is_primary, _)) = present.as_ref().filter(|_| present != told) {
                let kind = if *is_primary { GroupEventKind::AfterPromote } else { GroupEventKind::BeforePromote };
                if let Err(why) = self.send(kind, EVENT_LIMIT).await {
                    tracing::info!("the coordinator will learn of this leader only from the DCS: {why}");
                }
            }
            // A server that misses a probe is still the same.
            told = present.or(told.filter(|_| self.leads()));
            let _ = timeout(PERIOD, roles.changed()).await;
        }
    }

    async fn send(&self, kind: GroupEventKind, limit: Duration) -> Result<(), String> {
        let event = self.shared.read(|state| GroupEvent {
            kind,
            group: self.group,
            leader: state.node.name.clone(),
            timeout: state.settings.ttl.as_secs(),
            // The other half is for the standby to catch up.
            cooldown: (state.settings.retry_timeout.as_secs() / 2).max(1),
        });
        let sent = async {
            let _turn = self.turn.lock().await;
            let dcs = self.gateway.dcs_of_group(COORDINATOR).await.map_err(|error| chain(&error))?;
            let view = dcs.load().await.map_err(|error| chain(&error))?;
            let api_url = view.leader_member().and_then(Member::api_url).ok_or("it has no leader")?;
            let answer = self.peers.client().with_timeout(limit).post(api_url, "/citus", Some(&json!(event))).await;
            match answer.map_err(|error| chain(&error))? {
                answer if answer.is_success() => Ok(()),
                answer => Err(format!("{api_url} answers {}: {:.200}", answer.status, answer.text)),
            }
        };
        timeout(limit, sent).await.unwrap_or_else(|_| Err(format!("no answer within {limit:?}")))
    }
}
