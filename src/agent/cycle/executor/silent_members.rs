//! Asks other members for their state. It finds out early whose host is lost, so that a change of the leader need not
//! wait for that member's answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use pgherd_cluster::{ClusterView, Member, MemberName, MemberReport, Monitor, PeerAnswer};
use pgherd_ha::Observation;
use pgherd_io::spawn;

use super::Executor;

/// A member is silent if there is no answer for this time. A host that runs refuses a connection at once, and its agent
/// may return at any moment.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// How long a silent member counts as such. The next probe follows within `loop_wait`.
const MEMORY: Duration = Duration::from_secs(15);

/// How long a change of the leader waits for a silent member: one that has returned needs less.
const SILENT_TIMEOUT: Duration = Duration::from_millis(300);

type Answers = BTreeMap<MemberName, PeerAnswer>;

/// The members that did not answer their last request, and when that was.
#[derive(Clone, Default)]
struct Silences(Arc<Mutex<BTreeMap<MemberName, Instant>>>);

impl Silences {
    /// Notes the answers to requests that were sent at `began`.
    fn note(&self, answers: &Answers, began: Instant) {
        let mut silences = self.0.lock();
        silences.retain(|name, at| !answers.contains_key(name) && at.elapsed() < MEMORY);
        if began.elapsed() >= SILENT_AFTER {
            let silent = answers.iter().filter(|(_, answer)| matches!(answer, PeerAnswer::Unreachable(_)));
            silences.extend(silent.map(|(name, _)| (name.clone(), Instant::now())));
        }
    }

    fn contains(&self, name: &MemberName) -> bool {
        self.0.lock().get(name).is_some_and(|at| at.elapsed() < MEMORY)
    }
}

#[derive(Default)]
pub(super) struct SilentMembers {
    probe: Option<JoinHandle<()>>,
    silences: Silences,
}

/// The members that a standby probes: the leader if no WAL arrives from it, the other standbys before a handover.
fn suspects<'a>(seen: &'a Observation, view: &'a ClusterView) -> impl Iterator<Item = &'a Member> {
    let awaits_stream = seen.instance.monitor.as_ref().is_some_and(Monitor::awaits_stream);
    let is_handover_due = view.failover_request().is_some_and(|request| request.scheduled_at.is_none())
        || view.leader_member().is_some_and(|leader| MemberReport::of(&leader.data).is_leaving);
    let others = view.members.iter().filter(|member| member.name != seen.node.name);
    others.filter(move |member| if view.has_lock(&member.name) { awaits_stream } else { is_handover_due })
}

impl Executor {
    /// Lets a member that follows the leader ask, beside the loop, those who may be silent in the next election.
    pub(crate) fn probe_suspects(&mut self, seen: &Observation) {
        let Some(view) = seen.view() else { return };
        let asked = suspects(seen, view).filter_map(|it| Some((it.name.clone(), it.api_url()?.to_owned())));
        let asked = BTreeMap::from_iter(asked);
        if asked.is_empty() || self.silent_members.probe.as_ref().is_some_and(|running| !running.is_finished()) {
            return;
        }
        let (peers, silences) = (Arc::clone(&self.ports.peers), self.silent_members.silences.clone());
        self.silent_members.probe = Some(spawn::task_on(&self.ports.helpers, async move {
            let began = Instant::now();
            silences.note(&peers.ask(&asked, None).await, began);
        }));
    }

    /// Asks members for their positions.
    pub(super) async fn ask_peers(&self, seen: &mut Observation, members: &BTreeMap<MemberName, String>) {
        let (peers, own, silences) =
            (&self.ports.peers, seen.instance.system_id.as_ref(), &self.silent_members.silences);
        let is_election = seen.view().is_some_and(ClusterView::is_unlocked);
        let mut members = members.clone();
        let deposed = self.witnesses.as_ref().and_then(|witnesses| witnesses.deposed()).filter(|_| is_election);
        let deposed = deposed.and_then(|name| members.remove_entry(&name));
        // A leader without the DCS needs the rest of its lease for the next attempt.
        let limit = if self.is_dcs_unreachable { SILENT_AFTER } else { SILENT_TIMEOUT };
        let is_hurried =
            |name: &MemberName| self.is_dcs_unreachable || ((is_election || seen.leads()) && silences.contains(name));
        let (hurried, others): (BTreeMap<_, _>, _) = members.into_iter().partition(|(name, _)| is_hurried(name));
        let ask_briefly = |(name, api_url): (MemberName, String)| async move {
            let answer = timeout(limit, peers.ask(&BTreeMap::from([(name.clone(), api_url)]), own)).await;
            let silence = || PeerAnswer::Unreachable(format!("no answer within {limit:?}"));
            answer.unwrap_or_else(|_| BTreeMap::from([(name, silence())]))
        };
        let began = Instant::now();
        let (mut answers, brief) =
            tokio::join!(peers.ask(&others, own), join_all(hurried.into_iter().map(ask_briefly)));
        if seen.leads() {
            // The leader asks before it stops its server, and again while clients wait.
            silences.note(&answers, began);
        }
        answers.extend(brief.into_iter().flatten());
        answers.extend(deposed.map(|(name, _)| (name, PeerAnswer::Unreachable("no witness hears it".to_owned()))));
        seen.done.peers = Some(answers);
    }
}
