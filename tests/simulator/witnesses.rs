//! The host of a member's witnesses, and the part of its guard that freezes the server.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use pgherd::agent::{LeaderLease, WitnessHost};
use pgherd::cluster::{MemberName, Session, Version, as_ms};
use pgherd::dcs::Epochs as _;
use pgherd::ha::witness::{Epoch, Freezer, Message, Renumbered, Surroundings};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::sleep;

use crate::dcs::SimDcs;
use crate::servers::Servers;
use crate::simulation::LEADER;

/// A rule of fast failover that is left out on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WitnessFault {
    /// The guard does not freeze the server.
    NoFreeze,
    /// The guard freezes it later than the proof assumes.
    LateFreeze,
    /// The leader counts a renumbering as done without the DCS.
    AssumedRenumbering,
    /// A witness does not need the promises of the others.
    ForgedSilence,
    /// The leader takes a refusal for a veto.
    RefusalAsVeto,
    /// The guard is dead, so it neither freezes the server nor renumbers the key.
    DeadGuard,
}

/// The fence that an agent has stored for the next agent.
pub(crate) type SavedFence = Arc<Mutex<Option<Epoch>>>;

pub(crate) struct SimHost {
    servers: Arc<Servers>,
    index: usize,
    fence: SavedFence,
    inbox: tokio::sync::Mutex<UnboundedReceiver<(MemberName, Message)>>,
}

impl SimHost {
    /// From now on, messages for this member go to this host.
    pub(crate) fn new(servers: &Arc<Servers>, index: usize, fence: &SavedFence) -> Arc<Self> {
        let (sender, inbox) = unbounded_channel();
        servers.state().inboxes[index] = Some(sender);
        Arc::new(Self { servers: Arc::clone(servers), index, fence: Arc::clone(fence), inbox: inbox.into() })
    }
}

#[async_trait]
impl WitnessHost for SimHost {
    fn missing(&self) -> Option<&'static str> {
        None
    }

    fn surroundings(&self) -> Surroundings {
        Surroundings::default()
    }

    async fn server_answers(&self, member: &MemberName, _address: (String, u16)) -> bool {
        sleep(Duration::from_millis(5)).await;
        let (state, other) = (self.servers.state(), self.servers.index(member).unwrap());
        let server = &state.servers[other];
        server.is_alive() && !server.is_frozen && state.can_connect(self.index, other)
    }

    /// Messages may get lost, and overtake each other.
    fn send(&self, to: &MemberName, _api_url: &str, message: &Message) {
        let (mut state, from) = (self.servers.state(), self.servers.names[self.index].clone());
        let (other, most, loss) = (self.servers.index(to).unwrap(), state.delay_ms, state.loss_percent);
        let Some(inbox) = state.inboxes[other].clone() else { return };
        let loss = if state.loses_packets[self.index] || state.loses_packets[other] { loss.max(30) } else { loss };
        if state.cut[self.index][other] || state.rng.percent(loss) {
            return;
        }
        let message = match (message.clone(), state.witness_fault) {
            (Message::Refusal { epoch, .. }, Some(WitnessFault::RefusalAsVeto)) => Message::Veto { epoch },
            (Message::Silence { epoch, .. }, Some(WitnessFault::ForgedSilence)) => {
                // Each witness hears from itself what the others would have to say.
                for name in self.servers.names.iter().filter(|name| **name != from) {
                    let forged = (name.clone(), Message::Silence { epoch: epoch.clone(), has_promised: true });
                    state.inboxes[self.index].iter().for_each(|own| drop(own.send(forged.clone())));
                }
                return;
            }
            (message, _) => message,
        };
        let delay = Duration::from_millis(state.rng.below(most + 1));
        tokio::spawn(async move {
            sleep(delay).await;
            drop(inbox.send((from, message)));
        });
    }

    async fn receive(&self) -> (MemberName, Message) {
        match self.inbox.lock().await.recv().await {
            Some(received) => received,
            None => std::future::pending().await,
        }
    }

    async fn store_fence(&self, fence: Option<Epoch>) -> bool {
        sleep(Duration::from_millis(5)).await;
        let works = !self.servers.state().disk_hangs[self.index];
        if works {
            *self.fence.lock() = fence;
        }
        works
    }

    async fn is_server_frozen(&self) -> bool {
        self.servers.state().servers[self.index].is_frozen
    }

    async fn kill_server(&self) {
        self.servers.log(format!("{}: the deposed server is killed", self.servers.names[self.index]));
        self.servers.kill(self.index);
    }
}

/// The guard's work for the witnesses.
#[derive(Default)]
pub(crate) struct Freezing {
    rules: Freezer,
    /// The epoch of the agent's last deadline.
    epoch: Option<Version>,
    /// The epoch of its child process, and what that has printed.
    renumbered: Arc<Mutex<Option<(Version, Renumbered)>>>,
}

impl Freezing {
    /// `lease`: that of the agent, if it is awake. `has_agent`: it has not ended.
    pub(crate) fn tick(&mut self, servers: &Arc<Servers>, index: usize, lease: Option<&LeaderLease>, has_agent: bool) {
        let (now, fault) = (as_ms(servers.began.elapsed()), servers.state().witness_fault);
        if fault == Some(WitnessFault::DeadGuard) {
            *self = Self::default();
            return lease.into_iter().for_each(|lease| lease.set_guarded(None));
        }
        if let Some(lease) = lease {
            let (deadline, before) = (lease.freeze_deadline(), self.epoch);
            self.epoch = deadline.map(|it| it.epoch);
            self.rules.bind(deadline.map(|it| (it.epoch, as_ms(it.at.saturating_duration_since(servers.began)))));
            if let Some(epoch) = deadline.map(|it| it.epoch).filter(|epoch| before != Some(*epoch)) {
                let key = servers.store.keys().into_iter().find(|key| key.key == LEADER && key.version == epoch);
                self.rules.hold(epoch, key.and_then(|key| key.session).as_ref().map(Session::digest));
            }
            lease.set_guarded(deadline.map(|it| it.epoch));
        }
        if let Some((epoch, outcome)) = self.renumbered.lock().take() {
            self.rules.renumbered(epoch, outcome);
        }
        // The proof allows 450 ms. This is not random, because a random number would change the recorded schedules.
        let late_ms = self.rules.bond().map_or(0, |(epoch, _)| epoch.number() % 5 * 100);
        let late_ms = if fault == Some(WitnessFault::LateFreeze) { 2_000 } else { late_ms };
        let is_held = self.rules.must_freeze(now.saturating_sub(late_ms)) && fault != Some(WitnessFault::NoFreeze);
        let mut state = servers.state();
        let server = &mut state.servers[index];
        let is_alive = server.is_alive();
        if is_alive && server.is_held != is_held {
            (server.is_held, server.is_frozen) = (is_held, is_held);
            let what = if is_held { "freezes the server" } else { "lets the server continue" };
            state.log(servers.began, &format!("{}: the guard {what}", servers.names[index]));
        }
        drop(state);
        if let Some(epoch) = self.rules.begin_renumbering(now, has_agent).filter(|_| is_alive) {
            let dcs = SimDcs::new(servers, index, servers.store.handle("sim", Some(&servers.names[index])), None);
            let (renumbered, me) = (Arc::clone(&self.renumbered), MemberName::from(servers.names[index].as_str()));
            tokio::spawn(async move {
                // A process has to be started.
                sleep(Duration::from_millis(50)).await;
                let Ok(key) = dcs.read_leader().await else { return };
                let outcome = match key.and_then(|key| Renumbered::found(&key, &me, epoch)) {
                    Some(found) => Some(found),
                    None => dcs.renumber_leader(epoch).await.ok().flatten().map(Renumbered::Written),
                };
                *renumbered.lock() = outcome.map(|outcome| (epoch, outcome));
            });
        }
    }
}
