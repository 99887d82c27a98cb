//! The in-memory model compared with a real backend: the same random calls must have the same results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pgherd::cluster::{ClusterView, FailoverKey, Lsn, MemberName, Session, Status, SyncState, Version};
use pgherd::dcs::{Leadership, Timing};
use serde_json::json;

use crate::dcs_contract::backend::{Backend, MemoryBackend, TestCluster, object};
use pgherd_testing::rng::SeededRng;

const STEPS: u32 = 400;

pub(crate) async fn random_calls_have_the_same_results_as_the_model(cluster: &TestCluster) {
    for seed in 1..=3 {
        let scope = format!("{}{seed}", cluster.scope);
        let mut real = Side::new(cluster.backend.clone(), &scope).await;
        let mut model = Side::new(Arc::new(MemoryBackend::of(&*cluster.backend)), &scope).await;
        model.has_sessions = real.has_sessions;
        let mut rng = SeededRng::new(seed);
        for step in 0..STEPS {
            let (agent, what, number) = (rng.index(2), rng.below(18), rng.below(3));
            let wanted = model.call(agent, what, number, step).await;
            let got = real.call(agent, what, number, step).await;
            assert_eq!(got, wanted, "seed {seed}, step {step}: agent {agent}, call {what} with {number}");
        }
    }
}

/// Two agents of one store, and the snapshot that each of them read last.
struct Side {
    cluster: TestCluster,
    agents: Vec<Arc<dyn Leadership>>,
    seen: Vec<Arc<ClusterView>>,
    /// Without sessions (Kubernetes) several documents share an object and therefore a version, and writing the same
    /// value does not change the version.
    has_sessions: bool,
}

impl Side {
    async fn new(backend: Arc<dyn Backend>, scope: &str) -> Self {
        let cluster = TestCluster::new(backend, scope);
        let mut agents = Vec::new();
        for name in ["a", "b"] {
            let agent = cluster.agent(name).await;
            // No lease expires during the test, because the moment would be random. Backends do not renew a lease again
            // within half a `loop_wait`, and would notice a revoked one at a random moment.
            let (ttl, loop_wait) = (Duration::from_secs(600), Duration::ZERO);
            agent.set_timing(Timing { ttl, loop_wait, ..cluster.timing() });
            agents.push(agent);
        }
        let has_sessions = cluster.backend.has_sessions();
        Self { cluster, agents, seen: vec![Arc::default(); 2], has_sessions }
    }

    async fn call(&mut self, agent: usize, what: u64, number: u64, step: u32) -> String {
        let dcs = self.agents[agent].clone();
        let seen = self.seen[agent].clone();
        let status = Status { optime: Some(Lsn(number)), ..Status::default() };
        let is_asking = number > 0 || !self.has_sessions;
        let request = FailoverKey { candidate: is_asking.then(|| format!("b{step}").into()), ..FailoverKey::default() };
        let sync = SyncState { leader: Some("a".into()), quorum: step, ..SyncState::default() };
        // No condition, the version that the agent saw last (which may be outdated), or a wrong version.
        let expected = |version: Option<Version>| match number {
            0 => None,
            1 => Some(version.unwrap_or(Version::new(7))),
            _ => Some(Version::new(u64::MAX)),
        };
        match what {
            0 => format!("{:?}", dcs.touch_member(&object(json!({"state": "running", "n": number}))).await),
            1 => format!("{:?}", dcs.acquire_leader(None).await),
            2 => {
                let read = SyncState { version: expected(seen.sync.version), ..SyncState::default() };
                format!("{:?}", dcs.acquire_leader(Some(&read)).await)
            }
            3 | 4 => format!("{:?}", dcs.renew_leader((number > 0).then_some(&status)).await),
            5 => format!("{:?}", dcs.release_leader((number > 0).then_some(&status)).await),
            6 if number == 0 => format!("{:?}", dcs.take_leader().await),
            7 => format!("{:?}", dcs.race_initialize(["", "1", "2"][number as usize]).await),
            8 => format!("{:?}", dcs.cancel_initialize().await),
            9 => {
                let seen = seen.config.as_ref().map(|key| key.version).filter(|_| self.has_sessions);
                let expected = expected(seen);
                format!("{:?}", dcs.write_config(&object(json!({ "n": number })), expected).await)
            }
            10 => {
                let expected = expected(seen.failover.as_ref().map(|key| key.version));
                format!("{:?}", dcs.write_failover(&request, expected).await)
            }
            11 => {
                let version = dcs.write_sync(&sync, expected(seen.sync.version)).await;
                format!("{:?}", version.map(|version| version.is_some()))
            }
            12 => format!("{:?}", dcs.delete_sync(expected(seen.sync.version)).await),
            13 => self.change_externally(&seen, number).await,
            14 => {
                let topology = BTreeMap::from([(MemberName::from("a"), number.to_string())]);
                format!("{:?}", dcs.write_failsafe(&topology).await)
            }
            _ => {
                let view = dcs.load().await.unwrap();
                self.seen[agent] = view.clone();
                comparable(Arc::unwrap_or_clone(view), self.has_sessions)
            }
        }
    }

    /// Changes by another client, which may happen at any time.
    async fn change_externally(&self, seen: &ClusterView, number: u64) -> String {
        let lease = seen.members.first().and_then(|member| member.session.clone());
        match (number, lease) {
            (0, _) => self.cluster.backend.delete(&self.cluster.key("leader")).await,
            (1, _) => self.cluster.put("leader", "c").await,
            (_, Some(session)) if self.has_sessions => self.cluster.backend.revoke(&session).await,
            _ => {}
        }
        String::new()
    }
}

/// The snapshot without versions, and with leases numbered in the order of their appearance.
fn comparable(mut view: ClusterView, has_sessions: bool) -> String {
    let mut leases: Vec<Session> = Vec::new();
    let mut number = |session: &mut Option<Session>| {
        let Some(lease) = session.take().filter(|_| has_sessions) else { return };
        if !leases.contains(&lease) {
            leases.push(lease.clone());
        }
        let position = leases.iter().position(|known| *known == lease).unwrap();
        *session = Some(Session(position.to_string()));
    };
    if let Some(leader) = &mut view.leader {
        leader.version = Version::new(0);
        number(&mut leader.session);
    }
    for member in &mut view.members {
        member.version = Version::new(0);
        number(&mut member.session);
    }
    view.config.iter_mut().for_each(|key| key.version = Version::new(0));
    view.failover.iter_mut().for_each(|key| key.version = Version::new(0));
    view.sync.version = view.sync.version.map(|_| Version::new(0));
    format!("{view:#?}")
}
