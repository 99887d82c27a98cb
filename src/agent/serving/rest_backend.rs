//! Implements the REST server's backend: status from the shared state, commands for the loop and for operations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::time::Instant;

use pgherd_answers::view::{Groups, members};
use pgherd_api as api;
use pgherd_api::gateway::DcsGateway;
use pgherd_api::invitation::{JoinAnswer, JoinRefusal, JoinRequest};
use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_api::rest_backend::RaisedCondition;
use pgherd_api::rotation::{RotationMember, SiteRotation};
use pgherd_api::server_health::ServerHealth;
use pgherd_api::{
    FailoverForecast, FailsafeRefusal, FailsafeRequest, FilesOnDisk, LiveStatus, NodeCommand, NodeFacts, RoleState,
};
use pgherd_cluster::access::Requester;
use pgherd_cluster::backup::BackupState;
use pgherd_cluster::citus::GroupEvent;
use pgherd_cluster::citus::shards::DatabaseShards;
use pgherd_cluster::hot_pages::HotPages;
use pgherd_cluster::operations::refusal::RequestRefusal;
use pgherd_cluster::operations::running::RunState;
use pgherd_cluster::sites::contact::{SiteMessage, SiteState};
use pgherd_cluster::upgrade::UpgradeState;
use pgherd_cluster::{
    ClusterView, FailoverKey, InstanceState, Lsn, MemberName, MemberReport, Operations, PeerAnswer, Version,
};
use pgherd_config::DcsConfig;
use pgherd_dcs::{DcsError, update_operations};
use pgherd_ha::{Reply, RequestKind};
use pgherd_io::clock::since_boot;
use pgherd_io::routing::Routing;
use pgherd_io::spawn;
use pgherd_operations::sites::SiteHost as _;

use super::conditions::LastConditions;
use super::fleet::FleetChecks;
use super::gateway::{Gateway, audit};
use super::live_status::LiveStatusCache;
use super::login_check::LoginCheck;
use super::postgres_log::PostgresLog;
use super::server_health::ServerHealthReader;
use super::shared_load::SharedLoad;
use crate::citus::CitusMember;
use crate::config::configuration::ConfigFiles;
use crate::cycle::failover_forecast::LastForecast;
use crate::cycle::task::chain;
use crate::dcs_refusal::DcsRefusal;
use crate::fencing::guard;
use crate::logs::logging::Log;
use crate::operations::AgentOperations;
use crate::ports::{Ports, ReloadScope};
use crate::rotation::member::MemberRotation;
use crate::shared_state::SharedState;
use pgherd_service::replacement::AgentProgram;

/// How long a health check waits for PostgreSQL: load balancers ask often and have short timeouts.
const HEALTH_TIMEOUT: Duration = Duration::from_millis(30);

/// How long a status request waits for PostgreSQL.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a failed status query is repeated.
const RETRY_FOR: Duration = Duration::from_secs(1);

/// How long to wait for the status of a primary that has sent a failsafe request. That primary is waiting for the
/// answer.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a promise in failsafe mode may wait until it is recorded. The primary does not wait longer for the answer.
const PROMISE_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a command may wait until it is recorded.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause between two attempts of a status query.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The agent as the REST server's backend.
pub(crate) struct AgentNode {
    pub(crate) shared: Arc<SharedState>,
    pub(crate) ports: Ports,
    pub(crate) live_status: Arc<LiveStatusCache>,
    pub(crate) routing: Arc<Routing>,
    pub(crate) scope: String,
    pub(crate) log: Log,
    pub(crate) operations: Arc<AgentOperations>,
    pub(crate) program: Arc<AgentProgram>,
    pub(crate) postgres_log: PostgresLog,
    pub(crate) logins: LoginCheck,
    pub(crate) server_health: ServerHealthReader,
    pub(crate) files: Arc<ConfigFiles>,
    pub(crate) shared_load: SharedLoad,
    pub(crate) forecast: LastForecast,
    pub(crate) conditions: LastConditions,
    pub(crate) fleet: FleetChecks,
    pub(crate) citus: Option<Arc<CitusMember>>,
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) rotation: Arc<MemberRotation>,
}

#[async_trait]
impl api::RestBackend for AgentNode {
    fn facts(&self) -> NodeFacts {
        let (holds_lock, log_queue) = (self.shared.leads() && !self.shared.lease.is_frozen(), self.log.waiting());
        self.shared.read(|state| NodeFacts {
            name: state.node.name.clone(),
            scope: self.scope.clone(),
            site: state.node.site.clone(),
            role: state.role,
            state: state.instance.published_state(state.settings.pause),
            holds_lock,
            failsafe: state.failsafe.clone(),
            is_failsafe_active: (state.failsafe_request.as_ref().map(|(_, at)| at).into_iter())
                .chain(&state.failsafe_since)
                .any(|at| at.elapsed() < state.settings.ttl),
            dynamic: Arc::clone(&state.settings),
            tags: state.node.tags.published(),
            next_cycle: state.next_cycle,
            scheduled_restart: state.scheduled_restart.clone(),
            pending_restart: state.instance.pending_restart.clone(),
            watchdog_failed: state.is_watchdog_unusable,
            report: MemberReport {
                is_guard_missing: self.shared.lease.guard().get() == guard::GuardState::Missing,
                is_api_open: state.node.is_api_open,
                fast_failover: state.fast_failover.clone(),
                connecting_since: state.connecting_since,
                commit_wait: state.commits.wait.clone(),
                namesakes: state.namesakes.clone(),
                copying: self.operations.backups().copy_progress(),
                backup: state.backup.clone().filter(|_| holds_lock),
                sites: self.shared.sites.report(),
                knows_sites: state.settings.sites.is_some(),
                last_errors: state
                    .instance
                    .last_errors
                    .iter()
                    .cloned()
                    .chain(state.dcs_refusal.as_ref().and_then(DcsRefusal::error))
                    .collect(),
                ..MemberReport::of_server(&state.instance)
            },
            stopped_subscriptions: state.instance.monitor.as_ref().and_then(|it| it.stopped_subscriptions).unwrap_or(0),
            is_unable: state.unable_from.is_some_and(|at| at <= Instant::now()),
            log_queue,
            last_decision: state.last_decision.clone(),
            advice: state.advice.clone(),
            refusal: state.refusal.clone(),
            absent: state.absent.clone(),
            wal_on_disk: state.wal_on_disk,
            dcs_last_seen: i64::try_from(state.dcs_last_seen).unwrap_or(i64::MAX),
            system_id: state.instance.system_id.clone(),
            files: self.files.file_status(),
        })
    }

    fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.routing)
    }

    fn role_changes(&self) -> watch::Receiver<RoleState> {
        self.shared.role_changes()
    }

    async fn live(&self, retry: bool) -> Option<Arc<LiveStatus>> {
        if !retry {
            return self.live_status.read(HEALTH_TIMEOUT).await;
        }
        let deadline = Instant::now() + RETRY_FOR;
        loop {
            let answer = self.live_status.read(STATUS_TIMEOUT).await;
            if answer.is_some() || Instant::now() >= deadline {
                return answer;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            // A server that is being stopped will not answer, and candidates for the leadership are waiting for this
            // status.
            if !api::can_be_asked(&self.facts()) {
                return None;
            }
        }
    }

    fn snapshot(&self) -> Option<Arc<ClusterView>> {
        self.shared.snapshot()
    }

    fn failover_forecast(&self) -> Option<FailoverForecast> {
        let view = self.shared.snapshot().filter(|_| self.shared.leads())?;
        let (settings, position) = self.shared.read(|state| {
            let position = state.leader_position.get().filter(|_| view.has_lock(&state.node.name));
            (Arc::clone(&state.settings), position)
        });
        Some(self.forecast.of((view, settings, position?)))
    }

    fn conditions(&self) -> Option<Vec<RaisedCondition>> {
        let (keys, me) = (self.shared.snapshot()?, self.shared.read(|state| state.node.name.clone()));
        let groups = self.files.local().citus.as_ref().map_or(Groups::Plain, |citus| Groups::One(citus.group.into()));
        let refusal = self.shared.read(|state| Some(state.dcs_refusal.as_ref()?.error()?.message));
        Some(self.conditions.of(me, refusal.as_deref(), || members(&self.scope, groups, &keys, false)))
    }

    async fn load(&self) -> Result<Arc<ClusterView>, DcsError> {
        let load = async {
            let limit = self.shared.read(|state| state.settings.retry_timeout);
            let loaded = tokio::time::timeout(limit, self.ports.dcs.load()).await;
            match loaded.unwrap_or_else(|_| Err(DcsError::unavailable(format!("no answer within {limit:?}")))) {
                Ok(view) => {
                    self.shared.loaded(&view, self.ports.clock.since_epoch());
                    Ok(view)
                }
                Err(error) => {
                    self.shared.load_failed();
                    Err(error)
                }
            }
        };
        self.shared_load.read(load).await
    }

    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError> {
        self.ports.dcs.write_config(document, expected).await
    }

    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError> {
        self.ports.dcs.write_failover(request, expected).await
    }

    async fn record(&self, change: &(dyn for<'a> Fn(&'a mut Operations) + Sync)) -> bool {
        let why = match tokio::time::timeout(RECORD_TIMEOUT, update_operations(&*self.ports.dcs, change)).await {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => chain(&error),
            Err(_) => format!("no answer within {RECORD_TIMEOUT:?}"),
        };
        tracing::warn!("a request is only in the log and the events, not in `op list`: {why}");
        false
    }

    fn audit(&self, text: &str, is_refusal: bool) {
        // The events contain the warnings of the log.
        if is_refusal { tracing::warn!("{text}") } else { audit(&self.shared, text) }
    }

    fn gateway(&self) -> &dyn DcsGateway {
        &*self.gateway
    }

    fn rotation(&self) -> &dyn RotationMember {
        &*self.rotation
    }

    fn journal(&self) -> Vec<String> {
        self.shared.journal()
    }

    fn events(&self, from: Option<u64>) -> String {
        self.shared.events.text(from)
    }

    async fn postgres_log(&self, since_ms: i64, until_ms: i64) -> Result<String, String> {
        let member = self.shared.read(|state| state.node.name.clone());
        self.postgres_log.read(&member, since_ms, until_ms).await
    }

    async fn check_login(&self, user: DatabaseUser) -> Result<LoginResult, String> {
        let view = self.shared.snapshot();
        self.logins.check(user, view.as_deref().and_then(ClusterView::leader_member)).await
    }

    async fn fleet_problem(&self) -> Option<String> {
        self.fleet.problem().await
    }

    async fn read_load(&self) -> Option<f64> {
        self.fleet.read_load().await
    }

    fn is_coordinator(&self) -> bool {
        self.citus.as_ref().is_some_and(|citus| citus.coordinator.is_some())
    }

    async fn group_event(&self, event: GroupEvent) -> Result<(), String> {
        let Some(coordinator) = self.citus.as_ref().and_then(|citus| citus.coordinator.as_ref()) else { return Ok(()) };
        self.load().await.map_err(|error| chain(&error))?;
        coordinator.handle(&event).await
    }

    async fn shards(&self, with_plan: bool) -> Result<Vec<DatabaseShards>, String> {
        self.citus.as_ref().ok_or("this cluster has no groups")?.shards.describe(with_plan).await
    }

    async fn rotate_for_site(&self, request: SiteRotation) -> Result<Value, String> {
        self.operations.rotation().serve_site(request).await
    }

    fn site_state(&self) -> Option<SiteState> {
        self.shared.sites.state()
    }

    fn answer_site(&self, message: SiteMessage) -> Result<SiteMessage, String> {
        self.shared.sites.answer(message)
    }

    fn exchange_with_site(&self, message: SiteMessage) -> Result<SiteMessage, RequestRefusal> {
        self.shared.sites.answer_with_code(message)
    }

    fn hot_pages(&self) -> Option<Arc<HotPages>> {
        self.shared.read(|state| state.hot_pages.clone()).map(|(_, pages)| pages)
    }

    async fn server_health(&self) -> Result<ServerHealth, String> {
        let (view, me) = (self.shared.snapshot().unwrap_or_default(), self.facts().name);
        let (health, unreached) = tokio::join!(self.server_health.read(), super::other_ports::unreached(&view, &me));
        let mut health = ServerHealth { unreached, load_balancers: Some(self.routing.balancers()), ..health? };
        self.shared.read(|state| {
            let InstanceState { unready_slots, broken_slots, .. } = &state.instance;
            for slot in health.logical_slots.iter_mut().flatten() {
                slot.is_unready = unready_slots.contains(&slot.name) || broken_slots.contains(&slot.name);
            }
        });
        health.overrides.extend(super::server_health::own_overrides(&self.files.local(), self.files.path()));
        let installed_agent = self.program.replaced_version().await;
        let is_file_invalid = self.files_on_disk().await.is_some_and(|files| !files.are_valid);
        Ok(ServerHealth {
            installed_agent,
            is_file_invalid,
            watchdog: self.shared.read(|state| state.watchdog_works),
            is_api_open_to_host: self.files.local().restapi.is_open_to_host(),
            is_rotating: !self.files.rotating.lock().restapi.is_empty(),
            ..health
        })
    }

    fn backups(&self) -> Option<BackupState> {
        self.operations.backup_state()
    }

    fn backup_config(&self) -> Option<String> {
        self.operations.backups().config_text()
    }

    fn upgrade(&self) -> Option<UpgradeState> {
        self.operations.upgrade_state()
    }

    fn run(&self, selector: &api::RunSelector) -> Option<RunState> {
        self.operations.state(selector)
    }

    fn wake(&self) {
        self.shared.wake_loop();
    }

    async fn files_on_disk(&self) -> Option<FilesOnDisk> {
        let files = Arc::clone(&self.files);
        tokio::time::timeout(Duration::from_secs(1), spawn::blocking(move || files.on_disk())).await.ok()?.ok()
    }

    fn reload(&self) {
        self.shared.order_reload(ReloadScope::All);
    }

    async fn command(&self, command: NodeCommand) -> api::CommandReply {
        let request = match command {
            NodeCommand::Restart(request) => RequestKind::Restart(request),
            NodeCommand::ScheduleRestart(restart) => RequestKind::ScheduleRestart(restart),
            NodeCommand::CancelRestart => RequestKind::CancelRestart,
            NodeCommand::Reinitialize(request) => RequestKind::Reinitialize(request),
            NodeCommand::RestartAgent => {
                return match self.program.restart().await {
                    Ok(version) => api::CommandReply::Ok(format!("the agent starts again as version {version}")),
                    Err(why) => api::CommandReply::Refused(why),
                };
            }
            NodeCommand::Leave if matches!(self.files.local().dcs, DcsConfig::Kubernetes(_)) => {
                let why = "in Kubernetes, the pod would start again: reduce the number of replicas instead";
                return api::CommandReply::Refused(why.into());
            }
            NodeCommand::Leave => RequestKind::Leave,
            NodeCommand::Forget(name) => RequestKind::Forget(name),
            NodeCommand::Operation(command) => return self.operations.execute(*command).await,
        };
        let leaves = request == RequestKind::Leave;
        match self.shared.ask(request).await {
            Reply::Ok(_) if leaves => api::CommandReply::Ok(self.files.how_to_return()),
            Reply::Ok(text) => api::CommandReply::Ok(text),
            Reply::Refused(text) => api::CommandReply::Refused(text),
        }
    }

    async fn join(&self, request: JoinRequest, client: &Requester) -> Result<JoinAnswer, JoinRefusal> {
        self.admit(request, client).await
    }

    async fn ask_peers(&self, peers: &BTreeMap<MemberName, String>) -> BTreeMap<MemberName, PeerAnswer> {
        let own = self.shared.read(|state| state.instance.system_id.clone());
        self.ports.peers.ask(peers, own.as_ref()).await
    }

    async fn accept_failsafe(&self, request: FailsafeRequest) -> Result<Option<Lsn>, FailsafeRefusal> {
        if let Some(api_url) = self.shared.url_to_verify(&request.name) {
            let asked = BTreeMap::from([(request.name.clone(), api_url)]);
            let answers = tokio::time::timeout(PRIMARY_TIMEOUT, self.ports.peers.ask(&asked, None)).await;
            let answers = answers.unwrap_or_default();
            if !matches!(answers.get(&request.name), Some(PeerAnswer::Answered { in_recovery: false, .. })) {
                return Err(self.shared.refuse(&request.name, FailsafeRefusal::NotThere));
            }
        }
        let ttl = self.shared.promised_time(&request)?;
        if !self.shared.leads() {
            self.record_promise(&request.name, since_boot() + ttl).await?;
        }
        self.shared.promise(request)
    }
}

impl AgentNode {
    /// Records a promise for the next agent, before the primary relies on it. `until`: its end, since boot.
    async fn record_promise(&self, leader: &MemberName, until: Duration) -> Result<(), FailsafeRefusal> {
        let (files, name) = (Arc::clone(&self.files), leader.clone());
        let record = async {
            let turn = files.promise_queue().lock_owned().await;
            let write = move || {
                let _turn = turn;
                files.record_promise(name, until)
            };
            spawn::blocking(write).await.unwrap_or_else(|died| Err(died.into()))
        };
        let failure = match tokio::time::timeout(PROMISE_TIMEOUT, record).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the disk of the data directory does not answer".to_owned(),
        };
        self.shared.log_refusal(leader, &format!("{}: {failure}", FailsafeRefusal::NotRecorded));
        Err(FailsafeRefusal::NotRecorded)
    }
}
