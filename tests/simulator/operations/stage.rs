//! A simulated cluster whose agents have queues of operations. No two programs agree on the time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgherd::agent::SharedState;
use pgherd::cluster::Operations;
use pgherd::cluster::operations::order::{Order, OrderTerms};
use pgherd::cluster::operations::running::{Run, Runs};
use pgherd::ctl::view::{MemberReports, OperationStatus, operation_status, with_runs};
use pgherd::dcs::{Dcs, update_runs};
use pgherd::operations::queue::OperationQueue;
use pgherd::operations::record::{RunOrigin, RunRecord, RunStore};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::client::{ModelClient, Switchboard};
use super::groups::Groups;
use super::host::{ModelHost, World};
use super::links::Link;
use super::password::RolePassword;
use super::shards::Shards;
use crate::dcs::SimDcs;
use crate::member::SimClock;
use crate::postgres::{SYSTEM_ID, UPGRADED_ID};
use crate::simulation::{ClusterSetup, SimResult, Simulation};

const STEP: Duration = Duration::from_millis(20);
const HOUR_MS: i64 = 3_600_000;

struct AgentQueue {
    shared: Arc<SharedState>,
    queue: Arc<OperationQueue>,
    _task: AbortOnDropHandle<()>,
}

/// What the simulated cluster has besides rows.
#[derive(Default)]
pub(super) struct Models {
    pub(super) password: RolePassword,
    pub(super) shards: Shards,
    pub(super) groups: Groups,
    pub(super) link: Link,
}

pub(super) struct Stage {
    pub(super) sim: Simulation,
    pub(super) world: Arc<Mutex<World>>,
    pub(super) models: Arc<Models>,
    pub(super) board: Arc<Mutex<Switchboard>>,
    /// The running `pgherdctl`s.
    pub(super) clients: Vec<AbortOnDropHandle<()>>,
    /// That of an operator.
    pub(super) dcs: Arc<dyn Dcs>,
    queues: Vec<Option<AgentQueue>>,
    orders: u32,
}

impl Stage {
    pub(super) async fn new() -> SimResult<Self> {
        let upgrade = json!({"from_id": SYSTEM_ID, "to_id": UPGRADED_ID, "version": 18});
        let config =
            json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 5, "synchronous_mode": "quorum", "upgrade": upgrade});
        let sim = Simulation::healthy(ClusterSetup { config, ..ClusterSetup::plain(3, 7) }).await?;
        let pending = sim.servers.state().servers.iter().map(|server| server.incarnation).collect();
        let mut stage = Self {
            dcs: sim.store.handle("sim", None),
            sim,
            world: Arc::default(),
            models: Arc::default(),
            board: Arc::new(Mutex::new(Switchboard { pending, ..Switchboard::default() })),
            clients: Vec::new(),
            queues: vec![None, None, None],
            orders: 0,
        };
        stage.run_for(Duration::from_secs(6)).await?;
        Ok(stage)
    }

    fn store(&self, dcs: Arc<dyn Dcs>, off_by_ms: i64) -> RunStore {
        let clock = SimClock { began: self.sim.servers.began, off_by_ms: Arc::new(Mutex::new(off_by_ms)) };
        RunStore { dcs, clock: Arc::new(clock), stop: CancellationToken::new() }
    }

    fn start_queue(&self, index: usize, shared: Arc<SharedState>) -> AgentQueue {
        let servers = Arc::clone(&self.sim.servers);
        let dcs: Arc<dyn Dcs> =
            SimDcs::new(&servers, index, servers.store.handle("sim", Some(&servers.names[index])), None);
        let store = self.store(Arc::clone(&dcs), [-HOUR_MS, HOUR_MS, 2 * HOUR_MS][index]);
        let (world, models) = (Arc::clone(&self.world), Arc::clone(&self.models));
        let host =
            ModelHost { servers, index, shared: Arc::clone(&shared), dcs, world, models, staged_data: Arc::default() };
        host.delete_copy();
        let (queue, work) = OperationQueue::new(Arc::new(host), store);
        let own = (Arc::clone(&queue), Arc::clone(&shared));
        let take_up = async move {
            let (queue, shared) = own;
            let mut led = false;
            queue.take_up().await;
            loop {
                if !std::mem::replace(&mut led, shared.leads()) && led {
                    queue.take_up().await;
                }
                sleep(Duration::from_millis(200)).await;
            }
        };
        let task = tokio::spawn(async move { tokio::join!(work, take_up).0 });
        AgentQueue { shared, queue, _task: AbortOnDropHandle::new(task) }
    }

    /// Lets the queues live and die with their agents, and passes the client's requests on.
    async fn step(&mut self) -> SimResult {
        if let Some(left) = self.board.lock().left.filter(|left| self.sim.members[*left].has_exited()) {
            self.sim.kill_agent(left);
        }
        let agents: Vec<_> = (0..self.sim.len()).map(|index| self.sim.shared_state(index)).collect();
        for (index, shared) in agents.iter().enumerate() {
            if shared.as_ref().map(Arc::as_ptr) != self.queues[index].as_ref().map(|known| Arc::as_ptr(&known.shared)) {
                self.queues[index] = shared.clone().map(|shared| self.start_queue(index, shared));
            }
        }
        self.board.lock().agents = agents;
        let queue = |agent: &Option<AgentQueue>| agent.as_ref().map(|it| Arc::downgrade(&it.queue)).unwrap_or_default();
        self.models.groups.0.lock().queues = self.queues.iter().map(queue).collect();
        if let Some(leader) = self.board.lock().switchover.take() {
            self.sim.request_failover(&json!({"leader": leader}));
        }
        if !self.clients.is_empty() {
            self.sim.allow_server_changes();
        }
        self.sim.run_for(STEP).await
    }

    pub(super) async fn run_for(&mut self, time: Duration) -> SimResult {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.step().await?;
        }
        Ok(())
    }

    pub(super) async fn until(&mut self, what: &str, mut holds: impl FnMut(&Self) -> bool) -> SimResult {
        let end = Instant::now() + Duration::from_secs(1000);
        while !holds(self) {
            if Instant::now() > end {
                return Err(self.sim.failure(format!("waited in vain for {what}: {:?}", self.runs())));
            }
            self.step().await?;
        }
        Ok(())
    }

    async fn finish<T: Send + 'static>(&mut self, work: impl Future<Output = T> + Send + 'static) -> SimResult<T> {
        let task = tokio::spawn(work);
        self.until("an answer", |_| task.is_finished()).await?;
        Ok(task.await.unwrap())
    }

    pub(super) fn leader_queue(&self) -> Arc<OperationQueue> {
        Arc::clone(&self.queues[self.sim.leader().unwrap()].as_ref().unwrap().queue)
    }

    /// Gives an order as `pgherdctl` does. Returns its ID, or the refusal.
    pub(super) async fn give(&mut self, order: &Order, terms: OrderTerms) -> SimResult<Result<String, String>> {
        self.orders += 1;
        let id = self.orders.to_string();
        let terms = OrderTerms { id: Some(id.clone()), actor: Some("dba".to_owned()), ..terms };
        let order = order.clone();
        if !order.facts().is_for_client {
            let queue = self.leader_queue();
            return self.finish(async move { queue.submit(order, terms).await.map(|_| id) }).await;
        }
        let store = self.store(Arc::clone(&self.dcs), 0);
        let run = Run::new(id.clone(), &order, &terms, store.clock.now_ms());
        let record = Arc::new(RunRecord::new(store, run, RunOrigin::Ordered, false));
        let opening = Arc::clone(&record);
        if let Err(refusal) = self.finish(async move { opening.open(|_| !terms.force).await }).await? {
            return Ok(Err(format!("{refusal:?}")));
        }
        let client = ModelClient {
            servers: Arc::clone(&self.sim.servers),
            dcs: Arc::clone(&self.dcs),
            board: Arc::clone(&self.board),
            world: Arc::clone(&self.world),
            models: Arc::clone(&self.models),
            order,
            restarted: BTreeMap::new(),
            began: Instant::now(),
        };
        self.clients.push(AbortOnDropHandle::new(tokio::spawn(client.carry_out(record))));
        Ok(Ok(id))
    }

    /// As `op cancel` does. Returns whether the request is accepted.
    pub(super) async fn cancel(&self, id: &str) -> bool {
        match self.run(id).owner {
            Some(_) => self.leader_queue().cancel(|_, run| run.serves(id)) == Some(Ok(())),
            None => update_runs(&*self.dcs, |runs| runs.change(id, |run| run.cancel = true)).await.unwrap(),
        }
    }

    fn runs(&self) -> Runs {
        Runs::read(self.sim.store.get("/service/sim/runs").unwrap_or_default().as_bytes())
    }

    /// The record in the DCS.
    pub(super) fn run(&self, id: &str) -> Run {
        self.runs().get(id).unwrap().clone()
    }

    /// Waits for an outcome in the DCS, and returns what `op show` says.
    pub(super) async fn outcome(&mut self, id: &str) -> SimResult<OperationStatus> {
        let mut looks = (0..25).cycle();
        self.until("an outcome", |stage| looks.next() == Some(0) && stage.run(id).outcome.is_some()).await?;
        Ok(self.shown(id).await)
    }

    pub(super) async fn shown(&self, id: &str) -> OperationStatus {
        let reports = MemberReports { runs: self.runs(), ..MemberReports::default() };
        let operation = with_runs(&Operations::default(), &reports.runs).into_iter().find(|it| it.id == id).unwrap();
        let now_ms = self.store(Arc::clone(&self.dcs), 0).clock.now_ms();
        operation_status(&operation, &self.dcs.load().await.unwrap(), &reports, now_ms)
    }
}
