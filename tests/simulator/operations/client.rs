//! The model of `pgherdctl`. For `roll` and `leave`, its requests go to the real loops, and its plan is the real one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgherd::agent::SharedState;
use pgherd::api::NodeStatus;
use pgherd::cluster::link::LinkSide;
use pgherd::cluster::operations::order::Order;
use pgherd::cluster::operations::running::RunOutcome;
use pgherd::cluster::{ClusterView, MemberName, RestartRequest};
use pgherd::ctl::view::{Survey, is_expected};
use pgherd::ctl::{RestartedMember, RollState};
use pgherd::dcs::Dcs;
use pgherd::ha::{Reply, RequestKind};
use pgherd::operations::leave::{LeavePhase, LeavePorts, MemberRemoval, Remains};
use pgherd::operations::link::copy::TableCopy;
use pgherd::operations::link::cutover::Cutover;
use pgherd::operations::link::repair::RowRepair;
use pgherd::operations::password::PasswordChange;
use pgherd::operations::procedure::Procedure;
use pgherd::operations::record::RunRecord;
use pgherd::operations::roll::{RollPhase, RollPorts, RollStep, RollingRestart};
use pgherd::operations::runner;
use pgherd::operations::way_back::VersionReturn;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::host::World;
use super::stage::Models;
use crate::servers::Servers;

/// The time that a request and its answer are on their way.
pub(super) const DELAY: Duration = Duration::from_secs(1);
const REQUEST_LIMIT: Duration = Duration::from_secs(60);

/// What the client shares with the simulation.
#[derive(Default)]
pub(super) struct Switchboard {
    pub(super) agents: Vec<Option<Arc<SharedState>>>,
    /// The member that has to hand over.
    pub(super) switchover: Option<MemberName>,
    /// A setting waits for the restart of the servers with these incarnations.
    pub(super) pending: Vec<u64>,
    /// The member that has agreed to leave.
    pub(super) left: Option<usize>,
    pub(super) is_host_removed: bool,
}

pub(super) struct ModelClient {
    pub(super) servers: Arc<Servers>,
    pub(super) dcs: Arc<dyn Dcs>,
    pub(super) board: Arc<Mutex<Switchboard>>,
    pub(super) world: Arc<Mutex<World>>,
    pub(super) models: Arc<Models>,
    pub(super) order: Order,
    pub(super) restarted: BTreeMap<MemberName, RestartedMember>,
    pub(super) began: Instant,
}

impl ModelClient {
    pub(super) async fn carry_out(mut self, record: Arc<RunRecord>) {
        let outcome = record.renewed_during(self.run(&record)).await;
        record.close(&outcome).await;
    }

    async fn run(&mut self, record: &RunRecord) -> RunOutcome {
        async fn run(mut procedure: impl Procedure, record: &RunRecord) -> RunOutcome {
            runner::run(&mut procedure, record, || true).await.outcome
        }
        let (order, ports) = (self.order.clone(), self);
        match &order {
            Order::Roll => {
                run(RollingRestart { ports, cluster: "sim", patience: Duration::from_secs(300) }, record).await
            }
            Order::Leave { member } | Order::Forget { member } => {
                let may_stop = matches!(order, Order::Leave { .. });
                run(MemberRemoval { ports, name: member, may_stop, is_last: false }, record).await
            }
            Order::RotatePassword => {
                let plan = ports.password_plan();
                run(PasswordChange::new(ports, &plan), record).await
            }
            Order::ReturnToOldVersion => {
                let plan = ports.way_back_plan().await;
                run(VersionReturn::new(ports, &plan), record).await
            }
            Order::CreateLink { .. } | Order::RefreshLink { .. } => {
                run(TableCopy { ports, advice: String::new() }, record).await
            }
            Order::CutOver { .. } => {
                run(Cutover { ports, to: LinkSide::Target, labels: ["source", "target"] }, record).await
            }
            Order::RepairLink { .. } => run(RowRepair(ports), record).await,
            Order::AdoptSite { .. } | Order::RemoveSite { .. } => unreachable!("see `two_sites::procedures`"),
            Order::Backup { .. }
            | Order::Verify
            | Order::Expire
            | Order::Drill { .. }
            | Order::Recover(_)
            | Order::Restore(_)
            | Order::RestoreGroups(_)
            | Order::RestoreGroup(_)
            | Order::Upgrade(_)
            | Order::RotateAuthority(_)
            | Order::MoveShards(_)
            | Order::SwitchSite { .. }
            | Order::TakeOver { .. } => unreachable!("an agent carries this out"),
        }
    }

    pub(super) async fn view(&self) -> ClusterView {
        Arc::unwrap_or_clone(self.dcs.load().await.unwrap())
    }

    async fn ask(&self, name: &str, request: RequestKind) -> Result<(), String> {
        sleep(DELAY).await;
        let index = self.servers.index(name).unwrap();
        let agent = self.board.lock().agents[index].clone().ok_or("it does not answer")?;
        let board = Arc::clone(&self.board);
        // The member goes on if the client dies.
        let asked = tokio::spawn(async move {
            let reply = agent.ask(request.clone()).await;
            if request == RequestKind::Leave && matches!(reply, Reply::Ok(_)) {
                board.lock().left = Some(index);
            }
            reply
        });
        let reply = timeout(REQUEST_LIMIT, asked).await.map_err(|_| "no answer")?.unwrap();
        sleep(DELAY).await;
        match reply {
            Reply::Ok(_) => Ok(()),
            Reply::Refused(why) => Err(why),
        }
    }

    async fn hand_over(&self, name: &MemberName) -> Result<(), String> {
        sleep(DELAY).await;
        self.board.lock().switchover = Some(name.clone());
        let index = self.servers.index(name).unwrap();
        let follows = async {
            while !self.servers.state().servers[index].is_streaming() {
                sleep(DELAY).await;
            }
        };
        timeout(REQUEST_LIMIT, follows).await.map_err(|_| "the switchover has failed".to_owned())
    }

    fn status(&self, index: usize) -> Result<NodeStatus, String> {
        let board = self.board.lock();
        board.agents[index].as_ref().ok_or("it is down")?;
        let server = &self.servers.state().servers[index];
        let status = json!({
            "state": if server.is_up() { "running" } else { "stopped" },
            "role": if server.in_recovery { "replica" } else { "primary" },
            "replication_state": if server.is_streaming() { "streaming" } else { "none" },
            "postmaster_start_time": server.incarnation.to_string(),
            "pending_restart": server.incarnation == board.pending[index],
        });
        Ok(NodeStatus::parse(&status.to_string()).unwrap())
    }
}

impl RollPorts for ModelClient {
    type Error = String;

    async fn look(&mut self) -> Result<RollStep, String> {
        let view = self.view().await;
        let statuses = self.servers.names.iter().enumerate().map(|(index, name)| (name.clone(), self.status(index)));
        let names = self.servers.names.iter().cloned().collect();
        let state = RollState {
            survey: &Survey::new("sim", view, statuses.collect()),
            expected: &names,
            selected: &names,
            is_for_all: false,
            restarted: &self.restarted,
            installed: &BTreeMap::new(),
            new_agents: &BTreeMap::new(),
            candidate: None,
            own_host: None,
            elapsed: self.began.elapsed(),
        };
        Ok(state.next_step())
    }

    async fn take(&mut self, phase: &RollPhase, _: &RunRecord) -> Result<(), String> {
        let (name, role) = match phase {
            RollPhase::SwitchOver(name) => return self.hand_over(name).await,
            RollPhase::Restart(name) => (name, "replica"),
            RollPhase::RestartLeader(name) => (name, "primary"),
        };
        let done = self.restarted.entry(name.clone()).or_default();
        *done = RestartedMember { start_time: None, count: done.count + 1, at: self.began.elapsed() };
        self.ask(
            name,
            RequestKind::Restart(RestartRequest { role: Some(role.to_owned()), ..RestartRequest::default() }),
        )
        .await
    }
}

impl ModelClient {
    fn leaver(&self) -> &MemberName {
        let (Order::Leave { member } | Order::Forget { member }) = &self.order else { panic!("{:?}", self.order) };
        member
    }
}

impl LeavePorts for ModelClient {
    type Error = String;

    async fn look(&mut self) -> Result<Remains, String> {
        let view = self.view().await;
        Ok(Remains { is_expected: is_expected(&view, self.leaver()), view })
    }

    async fn take(&mut self, phase: LeavePhase) -> Result<(), String> {
        let name = self.leaver();
        match phase {
            LeavePhase::HandOver => self.hand_over(name).await,
            LeavePhase::Stop => self.ask(name, RequestKind::Leave).await,
            LeavePhase::Forget => {
                let view = self.view().await;
                self.ask(view.leader_name().ok_or("there is no leader")?, RequestKind::Forget(name.clone())).await
            }
            LeavePhase::RemoveHost => {
                sleep(DELAY).await;
                self.board.lock().is_host_removed = true;
                sleep(DELAY).await;
                Ok(())
            }
        }
    }
}
