//! Finds out before an election whether the leader's host is lost, so that the election need not wait for its answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use pgherd_cluster::{ClusterView, Member, MemberName, PeerAnswer};
use pgherd_ha::Observation;
use pgherd_io::spawn;

use super::Executor;

/// A leader is silent if there is no answer for this time. A host that runs refuses a connection at once, and its agent
/// may return at any moment.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// How long a silent leader counts as such. The next probe follows within `loop_wait`.
const MEMORY: Duration = Duration::from_secs(15);

/// How long an election waits for a silent leader: one that has returned needs less.
const SILENT_TIMEOUT: Duration = Duration::from_millis(300);

/// The leader that did not answer the last probe, and when that was.
type SilentLeader = Option<(MemberName, Instant)>;

#[derive(Default)]
pub(super) struct LeaderProbe {
    running: Option<JoinHandle<()>>,
    silent: Arc<Mutex<SilentLeader>>,
}

impl Executor {
    /// Asks the leader whether it answers, because this standby receives nothing from it.
    pub(crate) fn probe_leader(&mut self, leader: &Member) {
        let Some(api_url) = leader.api_url().map(str::to_owned) else { return };
        if self.leader_probe.running.as_ref().is_some_and(|running| !running.is_finished()) {
            return;
        }
        let (peers, silent, name) =
            (Arc::clone(&self.ports.peers), Arc::clone(&self.leader_probe.silent), leader.name.clone());
        self.leader_probe.running = Some(spawn::task_on(&self.ports.helpers, async move {
            let began = Instant::now();
            let answers = peers.ask(&BTreeMap::from([(name.clone(), api_url)]), None).await;
            let is_silent = matches!(answers.get(&name), Some(PeerAnswer::Unreachable(_)));
            *silent.lock() = (is_silent && began.elapsed() >= SILENT_AFTER).then(|| (name, Instant::now()));
        }));
    }

    /// Asks members for their positions.
    pub(super) async fn ask_peers(&self, seen: &mut Observation, members: &BTreeMap<MemberName, String>) {
        let (peers, own) = (&self.ports.peers, seen.instance.system_id.as_ref());
        let is_election = seen.view().is_some_and(ClusterView::is_unlocked);
        let silent = self.leader_probe.silent.lock().clone().filter(|(_, at)| is_election && at.elapsed() < MEMORY);
        let mut others = members.clone();
        let deposed = self.witnesses.as_ref().and_then(|witnesses| witnesses.deposed()).filter(|_| is_election);
        let deposed = deposed.and_then(|name| others.remove_entry(&name));
        let mut answers = match silent.and_then(|(name, _)| others.remove_entry(&name)) {
            None => peers.ask(&others, own).await,
            Some((name, api_url)) => {
                let asked = BTreeMap::from([(name.clone(), api_url)]);
                let (mut answers, late) =
                    tokio::join!(peers.ask(&others, own), timeout(SILENT_TIMEOUT, peers.ask(&asked, own)));
                let silence = || PeerAnswer::Unreachable("it has not answered for some seconds".to_owned());
                answers.extend(late.unwrap_or_else(|_| BTreeMap::from([(name, silence())])));
                answers
            }
        };
        answers.extend(deposed.map(|(name, _)| (name, PeerAnswer::Unreachable("no witness hears it".to_owned()))));
        seen.done.peers = Some(answers);
    }
}
