//! Connects the queue of long operations with this agent's server and its REST API.

use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::backups::Backups;
use super::citus::{CitusMember, PlanUse};
use super::cycle::peers::RestPeers;
use super::ports::Ports;
use super::rotation::driver::RotationDriver;
use super::shared_state::SharedState;
use super::upgrades::Upgrades;
use pgherd_api::{CommandReply, OperationCommand, RunSelector};
use pgherd_cluster::backup::{BackupState, RestorePhase};
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::operations::running::{Run, RunOutcome, RunResult, RunState};
use pgherd_cluster::restore::RestoreOrder;
use pgherd_cluster::upgrade::{AcceptedUpgrade, Rehearsal, UpgradeOutcome, UpgradeReport, UpgradeState};
use pgherd_cluster::{ClusterView, citus};
use pgherd_dcs::Dcs;
use pgherd_io::spawn;
use pgherd_operations::citus::ShardHost;
use pgherd_operations::citus::restore::GroupsHost;
use pgherd_operations::host::{BackupHost, OperationHost, OwnMember, UpgradeHost};
use pgherd_operations::queue::OperationQueue;
use pgherd_operations::record::RunStore;
use pgherd_operations::rotate::RotationHost;
use pgherd_operations::sites::{self, NO_SITES, SiteHost};
use pgherd_postgres::Server;
use pgherd_postgres::staging::staged_copy;

/// The long operations of this agent.
pub(super) struct AgentOperations {
    queue: Arc<OperationQueue>,
    host: Arc<AgentHost>,
}

struct AgentHost {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    dcs: Arc<dyn Dcs>,
    backups: Arc<Backups>,
    upgrades: Upgrades,
    rotation: RotationDriver,
    citus: Option<Arc<CitusMember>>,
    /// The last upgrade or rehearsal that has ended. The queue forgets it after some backups.
    last_upgrade: Mutex<Option<RunState>>,
}

impl AgentOperations {
    /// Starts the queue and the schedule of backups. Their work is cancelled with `stop`. Dropping the handle aborts
    /// it, so that the agent can exit while an engine hangs.
    pub(super) fn start(
        server: &Arc<Server>,
        shared: &Arc<SharedState>,
        ports: &Ports,
        peers: Arc<RestPeers>,
        (rotation, citus): (RotationDriver, Option<Arc<CitusMember>>),
        stop: &CancellationToken,
    ) -> (Arc<Self>, AbortOnDropHandle<()>) {
        let dcs = || Arc::clone(&ports.dcs);
        let host = Arc::new(AgentHost {
            server: Arc::clone(server),
            shared: Arc::clone(shared),
            dcs: dcs(),
            backups: Arc::new(Backups::new(Arc::clone(server), Arc::clone(shared))),
            upgrades: Upgrades::new(Arc::clone(server), Arc::clone(shared), dcs(), peers, stop.clone()),
            rotation,
            citus,
            last_upgrade: Mutex::default(),
        });
        let store = RunStore { dcs: dcs(), clock: Arc::clone(&ports.clock), stop: stop.clone() };
        let (queue, work) = OperationQueue::new(Arc::clone(&host) as _, store);
        let operations = Arc::new(Self { queue, host });
        let own = Arc::clone(&operations);
        let stop = stop.clone();
        let task = spawn::task_on(&ports.helpers, async move {
            own.host.discard_earlier_copy().await;
            tokio::join!(work, own.take_up(), own.host.backups.serve(&own.queue, &stop), own.host.upgrades.serve());
        });
        (operations, AbortOnDropHandle::new(task))
    }

    /// Looks for open runs now, and whenever this member has become the leader.
    async fn take_up(&self) {
        let mut roles = self.host.shared.role_changes();
        self.queue.take_up().await;
        while roles.wait_for(|role| role.leads && role.is_primary.is_some()).await.is_ok() {
            self.queue.take_up().await;
            if roles.wait_for(|role| !role.leads).await.is_err() {
                return;
            }
        }
    }

    pub(super) fn rotation(&self) -> &RotationDriver {
        &self.host.rotation
    }

    pub(super) fn backups(&self) -> &Backups {
        &self.host.backups
    }

    /// `GET /backup`.
    pub(super) fn backup_state(&self) -> Option<BackupState> {
        let mut state = self.host.backups.state()?;
        if self.state(&RunSelector::Backups).is_some_and(|state| state.run.awaits_go) {
            state.running.iter_mut().for_each(|running| running.phase = Some(RestorePhase::Ready));
        }
        Some(state)
    }

    /// `GET /operations/ID`.
    pub(super) fn state(&self, selector: &RunSelector) -> Option<RunState> {
        let mut state = self.queue.state(selected(selector))?;
        if state.run.outcome.is_none() && !state.run.position.is_null() {
            state.copying = match state.run.order().and_then(|order| order.facts().work) {
                Some(_) => self.host.backups.state().and_then(|state| state.running?.copying),
                None => self.host.backups.copy_progress(),
            };
        }
        Some(state)
    }

    /// `GET /upgrade`. There, an upgrade ends with the leader's own work.
    pub(super) fn upgrade_state(&self) -> Option<UpgradeState> {
        let open = self.state(&RunSelector::Upgrade).filter(|state| state.run.outcome.is_none());
        let RunState { run, copying, report } = open.or_else(|| self.host.last_upgrade.lock().clone())?;
        let rehearsal = Rehearsal::deserialize(&report).ok();
        let report = UpgradeReport::deserialize(&report).ok().filter(|_| rehearsal.is_none()).unwrap_or_default();
        let result = run.outcome.as_ref().map(|outcome| outcome.result).filter(|_| rehearsal.is_none());
        let is_replaced = report.is_replaced || matches!(result, Some(RunResult::Done | RunResult::Partly));
        // The document cannot say that the outcome is unknown, nor a success without its pause.
        if (result == Some(RunResult::Unknown) && !is_replaced)
            || (result == Some(RunResult::Done) && report.pause_ms.is_none())
        {
            return None;
        }
        let outcome = match (run.outcome.as_ref().map(RunOutcome::problem), rehearsal) {
            _ if report.remaining.is_some() => Some(UpgradeOutcome::Upgraded),
            (None, _) => None,
            (Some(_), Some(found)) => Some(UpgradeOutcome::Rehearsed(found)),
            (Some(problem), None) => Some(problem.map_or(UpgradeOutcome::Upgraded, UpgradeOutcome::Failed)),
        };
        Some(UpgradeState {
            accepted: AcceptedUpgrade::deserialize(&run.plan).ok()?,
            steps: run.steps,
            copying,
            is_prepared: run.awaits_go || run.is_irreversible || is_replaced,
            pause_ms: report.pause_ms,
            is_replaced,
            remaining: report.remaining.unwrap_or_default(),
            outcome,
        })
    }

    pub(super) async fn execute(&self, command: OperationCommand) -> CommandReply {
        let AgentHost { backups, upgrades, .. } = &*self.host;
        let result = match command {
            OperationCommand::Submit(order, terms) => {
                self.queue.submit(order, terms).await.map(|run| json!(run).to_string())
            }
            OperationCommand::Continue(selector) => match self.queue.go(selected(&selector)) {
                true => Ok("it continues".to_owned()),
                false => Err("no such operation waits for the request to continue".to_owned()),
            },
            OperationCommand::Cancel(selector) => self.cancel(&selector).map(|()| "cancelled".to_owned()),
            OperationCommand::Plan(ref order @ Order::RestoreGroups(ref from)) => match self.queue.check_room(order) {
                Ok(()) => self.host.plan_groups(from, PlanUse::Preview).await.map(|plan| plan.to_string()),
                Err(why) => Err(why),
            },
            OperationCommand::Plan(order) => {
                match self.host.check_group(order.facts().command).and_then(|()| self.queue.check_room(&order)) {
                    Ok(()) => return backups.plan_only(order).await,
                    Err(why) => Err(why),
                }
            }
            // The point would be lost with the present data, so it is refused when a restore would be.
            OperationCommand::RestorePoint(name) => {
                match self.queue.check_room(&Order::Restore(RestoreOrder::to_end(None))) {
                    Ok(()) => match self.host.citus.as_ref().filter(|_| backups.check_ready().is_ok()) {
                        Some(groups) => groups.order_point(&name).await,
                        None => return backups.order_point(&name).await,
                    },
                    Err(why) => Err(why),
                }
            }
            OperationCommand::PlanClone(order) => return backups.plan_clone(order).await,
            OperationCommand::PlanGroupsClone(order) => {
                self.host.plan_groups(&order, PlanUse::Clone).await.map(|it| it.to_string())
            }
            OperationCommand::FindOldData => return upgrades.find_old_data().await,
            OperationCommand::DeleteOldData => return upgrades.delete_old_data().await,
        };
        result.map_or_else(CommandReply::Refused, CommandReply::Ok)
    }

    fn cancel(&self, selector: &RunSelector) -> Result<(), String> {
        let open = || self.queue.cancel(|order, run| run.outcome.is_none() && selected(selector)(order, run));
        match selector {
            RunSelector::Id(_) => {
                self.queue.cancel(selected(selector)).ok_or("this agent has no such operation")??;
                // A new leader does the work after an upgrade beside the run that it has inherited.
                if self
                    .queue
                    .state(|order, run| selector.selects(order, run) && RunSelector::Upgrade.selects(order, run))
                    .is_some()
                {
                    self.host.upgrades.cancel_later_work();
                }
                Ok(())
            }
            RunSelector::Backups => open().ok_or("no backup work is running that could be cancelled")?,
            RunSelector::Upgrade => {
                let later = self.host.upgrades.cancel_later_work().then_some(Ok(()));
                open().or(later).ok_or("no upgrade is running that could be cancelled")?
            }
        }
    }
}

fn selected(selector: &RunSelector) -> impl Fn(&Order, &Run) -> bool {
    move |order, run| selector.selects(order, run)
}

impl AgentHost {
    /// Refuses what must not be done to one group of several.
    fn check_group(&self, command: &str) -> Result<(), String> {
        let refusal = citus::refusal(command).filter(|_| self.citus.is_some());
        refusal.map_or(Ok(()), |(why, next)| Err(format!("{why}; {next}")))
    }

    async fn plan_groups(&self, order: &RestoreOrder, purpose: PlanUse) -> Result<Value, String> {
        self.backups.check_ready()?;
        Ok(json!(self.citus.as_ref().ok_or("this cluster has no groups")?.plan(order, purpose).await?))
    }

    async fn discard_earlier_copy(&self) {
        let data_dir = self.server.installation().data_dir();
        if !staged_copy::exists(&data_dir) || staged_copy::is_replacing_data_dir(&data_dir) {
            return;
        }
        match self.discard_copy().await {
            Ok(()) => {
                warn!("the previous agent ended during its work on a copy: that is deleted, the data are unchanged")
            }
            Err(error) => warn!("the copy of an earlier agent could not be removed: {error}"),
        }
    }
}

#[async_trait]
impl OperationHost for AgentHost {
    fn leads(&self) -> bool {
        self.shared.leads()
    }

    fn member(&self) -> OwnMember {
        let leader = self.shared.snapshot().and_then(|view| view.leader_name().cloned());
        let is_primary = self.shared.leads_as_primary();
        let is_replacing = staged_copy::is_replacing_data_dir(&self.server.installation().data_dir());
        if is_replacing && self.shared.leads() {
            // Clients wait until the loop has seen the server on the new data.
            self.shared.wake_loop();
        }
        self.shared.read(|state| {
            let instance = &state.instance;
            let receiver = instance.monitor.as_ref().and_then(|monitor| monitor.receiver.as_ref());
            let is_deposed = leader.is_some_and(|leader| leader != state.node.name);
            OwnMember {
                name: state.node.name.clone(),
                scope: state.node.scope.clone(),
                is_primary,
                is_streaming: is_deposed
                    && receiver.is_some_and(|receiver| receiver.status.as_deref() == Some("streaming")),
                is_deposed,
                system_id: instance.system_id.clone(),
                timeline: instance.monitor.as_ref().and_then(|monitor| monitor.timeline),
                is_replacing,
                trouble: [&instance.failure, &instance.turns_away, &instance.obstacle]
                    .into_iter()
                    .flatten()
                    .next()
                    .cloned(),
            }
        })
    }

    async fn cluster(&self) -> Option<Arc<ClusterView>> {
        let limit = self.shared.read(|state| state.settings.retry_timeout);
        tokio::time::timeout(limit, self.dcs.load()).await.ok()?.ok()
    }

    async fn check(&self, order: &mut Order) -> Result<Value, String> {
        self.check_group(order.facts().command)?;
        if matches!(order, Order::Restore(_)) && self.citus.is_some() {
            return Err(
                "one group cannot be restored alone; give the coordinator the order `restore_groups`".to_owned()
            );
        }
        if let Some((site, kind)) = order.writer_change() {
            let state = self.sites().state().ok_or(NO_SITES)?;
            return sites::refusal(&state, site, kind, &self.member().scope).map_or(Ok(Value::Null), Err);
        }
        if let Order::RestoreGroups(order) = order {
            return self.plan_groups(order, PlanUse::Restore).await;
        }
        if let Order::MoveShards(order) = order
            && self.leads()
        {
            return self.citus.as_ref().ok_or("this cluster has no groups")?.shards.check(order).await;
        }
        if let Order::Upgrade(order) = order {
            return Ok(json!(self.upgrades.check(order).await?));
        }
        if let Order::RotateAuthority(order) = order {
            self.rotation.check_reach()?;
            // The new authority would cut the members off from the primary, and no password could be set.
            if self.shared.read(|state| state.settings.is_standby_cluster() && state.settings.sites.is_none()) {
                return Err("a standby cluster gets its passwords from the cluster that it follows".to_owned());
            }
            if order.hosts.is_empty() {
                order.hosts = self.rotation.look().await?.into_iter().map(|host| host.name).collect();
            }
        }
        match order.facts().work {
            Some(work) => Ok(self.backups.check(order, work).await.map(|_| Value::Null)?),
            None if self.leads() => Ok(Value::Null),
            None => Err("this member is not the leader; send the request to the leader".to_owned()),
        }
    }

    fn began(&self, order: &Order) {
        order.facts().work.into_iter().for_each(|work| self.backups.note_beginning(work));
    }

    fn ended(&self, order: &Order, state: &RunState, had_turn: bool) {
        self.backups.note_end(order, state, had_turn);
        if matches!(order, Order::Upgrade(_)) {
            *self.last_upgrade.lock() = Some(state.clone());
        }
    }

    fn staged_data(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.server.installation().copies()
    }

    async fn discard_copy(&self) -> Result<(), String> {
        Ok(staged_copy::discard(self.server.installation()).await?)
    }

    fn backups(&self) -> &dyn BackupHost {
        &*self.backups
    }

    fn upgrades(&self) -> &dyn UpgradeHost {
        &self.upgrades
    }

    fn rotation(&self) -> &dyn RotationHost {
        &self.rotation
    }

    fn sites(&self) -> &dyn SiteHost {
        &*self.shared.sites
    }

    fn groups(&self) -> Option<&dyn GroupsHost> {
        self.citus.as_deref().map(|citus| citus as _)
    }

    fn shards(&self) -> Option<&dyn ShardHost> {
        self.citus.as_ref().map(|citus| &citus.shards as _)
    }
}
