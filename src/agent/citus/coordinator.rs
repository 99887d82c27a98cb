//! Runs the tasks of the coordinator for as long as this member leads it, and publishes what they find.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::attachment;
use super::database::{KeptDatabase, WantedGroups};
use super::points::PointMaker;
use super::route::{GroupRouter, GroupSignal, PauseOrder};
use super::upkeep::DatabaseUpkeep;
use crate::serving::gateway::Gateway;
use crate::shared_state::SharedState;
use pgherd_cluster::ClusterView;
use pgherd_cluster::citus::{COORDINATOR, GroupEvent, GroupEventKind, GroupProblem, GroupsReport, NodeAddress};
use pgherd_ha::citus::{evident_outages, wanted_groups};
use pgherd_io::spawn;
use pgherd_postgres::Server;

/// How often the leader looks at the loop's view of the DCS, and at what its tasks have found.
const PERIOD: Duration = Duration::from_millis(100);

/// How often another member looks whether it leads, apart from changes of its role.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

/// The longest `timeout` and `cooldown` that an event can ask for.
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// How many signals may wait for the router of a group.
const SIGNALS: usize = 8;

pub(crate) struct Coordinator {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    gateway: Arc<Gateway>,
    pub(super) points: PointMaker,
    /// `None`: this member does not lead.
    tasks: Mutex<Option<CoordinatorTasks>>,
}

/// Dropping them closes their connections, which ends every pause.
struct CoordinatorTasks {
    wanted: watch::Sender<WantedGroups>,
    /// The view that `wanted` is from.
    view: Arc<ClusterView>,
    databases: Vec<Arc<KeptDatabase>>,
    /// For each group, one for each database.
    routers: BTreeMap<u32, Vec<mpsc::Sender<GroupSignal>>>,
    handles: Vec<AbortOnDropHandle<()>>,
}

fn not_asked() -> Vec<GroupProblem> {
    let text = "the coordinator has not asked the groups yet".to_owned();
    vec![GroupProblem { group: None, is_outage: false, text }]
}

impl CoordinatorTasks {
    fn follow(&mut self, view: Arc<ClusterView>, wanted: WantedGroups) {
        for group in wanted.groups.keys() {
            let start = |database: &Arc<KeptDatabase>| {
                let (sender, signals) = mpsc::channel(SIGNALS);
                let router = GroupRouter::new(Arc::clone(database), *group);
                self.handles.push(AbortOnDropHandle::new(spawn::task(router.run(signals))));
                sender
            };
            self.routers.entry(*group).or_insert_with(|| self.databases.iter().map(start).collect());
        }
        self.view = view;
        self.wanted.send_if_modified(|known| std::mem::replace(known, wanted) != *known);
    }

    /// Why a database is detached; `None`: none is.
    fn detachment(&self) -> Option<String> {
        let mut states = self.databases.iter().map(|database| database.state.borrow());
        let state = states.find(|state| state.is_detached())?;
        let why = state.why_detached.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        Some(format!(
            "the coordinator is detached from the groups until a restore is complete, so statements for shards fail{why}"
        ))
    }

    fn report(&self) -> GroupsReport {
        let mut report = GroupsReport::default();
        for database in &self.databases {
            let state = database.state.borrow();
            state.metadata.iter().for_each(|metadata| report.add_database(metadata, &state.shards));
            let problems = state.problems.clone().unwrap_or_else(not_asked);
            for problem in problems {
                let is_everywhere = |other: &Arc<KeptDatabase>| {
                    Arc::ptr_eq(other, database)
                        || other.state.borrow().problems.iter().flatten().any(|it| *it == problem)
                };
                let problem = match self.databases.iter().all(is_everywhere) {
                    true => problem,
                    false => {
                        GroupProblem { text: format!("in database {}, {}", database.name, problem.text), ..problem }
                    }
                };
                if !report.problems.contains(&problem) {
                    report.problems.push(problem);
                }
            }
        }
        if let Some(text) = self.detachment() {
            return GroupsReport { problems: vec![GroupProblem { group: None, is_outage: true, text }], ..report };
        }
        let paused = self.databases.iter().flat_map(|database| database.state.borrow().paused.clone()).collect();
        let wanted = self.wanted.borrow();
        // Without groups, there has been no view yet.
        if !wanted.groups.is_empty() {
            report.problems.extend(evident_outages(&report, &wanted.groups, &paused));
        }
        report
    }
}

impl Coordinator {
    pub(super) fn new(server: &Arc<Server>, shared: &Arc<SharedState>, gateway: &Arc<Gateway>) -> Self {
        let (server, shared, gateway) = (Arc::clone(server), Arc::clone(shared), Arc::clone(gateway));
        Self { points: PointMaker::new(&server, &shared, &gateway), server, shared, gateway, tasks: Mutex::default() }
    }

    /// Runs until the task is dropped.
    pub(super) async fn run(&self) {
        tokio::join!(self.lead(), self.points.run());
    }

    /// Lets the tasks read the rows at once.
    pub(super) fn look_again(&self) {
        self.tasks.lock().iter().flat_map(|tasks| &tasks.databases).for_each(|it| it.upkeep_due.notify_one());
    }

    async fn lead(&self) {
        let mut roles = self.shared.role_changes();
        loop {
            let report = self.refresh();
            let leads = report.is_some();
            // A key without a report would show no problem in the first moments of a leader.
            let may_lead = self.shared.read(|state| !state.settings.is_standby_cluster());
            let report =
                report.or_else(|| may_lead.then(|| GroupsReport { problems: not_asked(), ..GroupsReport::default() }));
            if self.shared.read(|state| state.groups != report) {
                self.shared.update(|state| state.groups = report);
                self.shared.wake_loop();
            }
            if leads { sleep(PERIOD).await } else { drop(timeout(IDLE_PERIOD, roles.changed()).await) }
        }
    }

    /// Starts, informs or ends the tasks. Without the DCS, they go on with its last view.
    fn refresh(&self) -> Option<GroupsReport> {
        let config = self.server.installation().config();
        let names = config.citus.as_ref().map(|citus| citus.databases.as_slice()).unwrap_or_default();
        let mut tasks = self.tasks.lock();
        // A pause must outlast a probe of the own server that has had no answer.
        let is_standby = self.shared.role_changes().borrow().is_primary == Some(false);
        let has_databases = |tasks: &CoordinatorTasks| tasks.databases.iter().map(|it| &it.name).eq(names);
        tasks.take_if(|tasks| !self.shared.leads() || is_standby || !has_databases(tasks));
        if tasks.is_none() && self.shared.leads_as_primary() {
            *tasks = Some(self.start(names));
        }
        let tasks = tasks.as_mut()?;
        let is_resting = self.shared.read(|state| state.settings.pause) || tasks.detachment().is_some();
        let view = self.shared.snapshot().unwrap_or_else(|| Arc::clone(&tasks.view));
        if !Arc::ptr_eq(&view, &tasks.view) || tasks.wanted.borrow().is_resting != is_resting {
            let groups = wanted_groups(&view, &config.name);
            tasks.follow(view, WantedGroups { groups, is_resting });
        }
        Some(GroupsReport { point_failure: self.points.failure(), ..tasks.report() })
    }

    fn start(&self, names: &[String]) -> CoordinatorTasks {
        // Nothing is changed before the first view.
        let wanted = watch::Sender::new(WantedGroups { is_resting: true, ..WantedGroups::default() });
        let databases =
            Vec::from_iter(names.iter().map(|it| Arc::new(KeptDatabase::new(it, &self.server, wanted.subscribe()))));
        let upkeep = |database: &Arc<KeptDatabase>| {
            let upkeep = DatabaseUpkeep::new(Arc::clone(database), Arc::clone(&self.gateway));
            AbortOnDropHandle::new(spawn::task(upkeep.run()))
        };
        let attach = |database: &Arc<KeptDatabase>| {
            AbortOnDropHandle::new(spawn::task(attachment::run(Arc::clone(database), Arc::clone(&self.shared))))
        };
        let handles = databases.iter().map(upkeep).chain(databases.iter().map(attach)).collect();
        CoordinatorTasks { wanted, view: Arc::default(), databases, routers: BTreeMap::new(), handles }
    }

    /// Acts on an event of a worker; for `before_demote`, until the writes are paused. The view must be a new one.
    ///
    /// # Errors
    ///
    /// Says why the event has had no effect.
    pub(crate) async fn handle(&self, event: &GroupEvent) -> Result<(), String> {
        let GroupEvent { group, leader: name, .. } = event;
        self.refresh();
        let (leader, routers) = {
            let tasks = self.tasks.lock();
            let tasks = tasks.as_ref().ok_or("this member does not lead the coordinator")?;
            // No statement reaches the worker.
            if tasks.detachment().is_some() {
                return Ok(());
            }
            if tasks.wanted.borrow().is_resting {
                return Err("the coordinator is in maintenance mode".to_owned());
            }
            let worker = tasks.view.workers.get(group).filter(|it| *group != COORDINATOR && it.has_lock(name));
            let leader = worker.and_then(ClusterView::leader_member).and_then(NodeAddress::of);
            let leader =
                leader.ok_or_else(|| format!("the sender is not known as the leader of worker group {group}"))?;
            (leader, tasks.routers.get(group).cloned().unwrap_or_default())
        };
        let limited = |seconds| Duration::from_secs(seconds).min(MAX_PAUSE);
        let mut pauses = Vec::new();
        for router in routers {
            let (answer, paused) = oneshot::channel();
            let (leader, timeout, cooldown) = (leader.clone(), limited(event.timeout), limited(event.cooldown));
            let signal = match event.kind {
                GroupEventKind::BeforeDemote => GroupSignal::Stops(PauseOrder { leader, timeout, cooldown, answer }),
                GroupEventKind::AfterPromote => GroupSignal::Promoted(leader),
                // The router has the new leader from the view.
                GroupEventKind::BeforePromote => return Ok(()),
            };
            router.try_send(signal).map_err(|_| format!("earlier events of group {group} still wait"))?;
            pauses.extend((event.kind == GroupEventKind::BeforeDemote).then_some(paused));
        }
        let mut answers = join_all(pauses).await.into_iter();
        answers.try_for_each(|answer| answer.map_err(|_| "this member no longer leads".to_owned())?)
    }
}
