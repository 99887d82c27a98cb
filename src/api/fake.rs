//! A backend for tests: facts are set, calls are recorded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use pgherd_cluster::access::{AccessRole, Logins, NamedLogin, Requester, digest};
use pgherd_cluster::backup::BackupState;
use pgherd_cluster::operations::running::{Run, RunState};
use pgherd_cluster::rotation::HostReport;
use pgherd_cluster::sites::contact::{SiteMessage, SiteState};
use pgherd_cluster::upgrade::UpgradeState;
use pgherd_cluster::{
    ClusterView, ConfigKey, FailoverKey, Lsn, Member, MemberName, MemberReport, Operations, PeerAnswer, PostgresState,
    Role, SystemId, Tags, Timeline, Version,
};
use pgherd_config::{Dynamic, Secret};
use pgherd_dcs::DcsError;
use pgherd_dcs::layout::{keys_from_dump, view_from_keys};
use pgherd_io::routing::Routing;

use super::gateway::{DcsGateway, DcsRead, DcsWrite, KnownLogins, Verified, Written};
use super::invitation::{JoinAnswer, JoinRefusal, JoinRequest};
use super::login::{DatabaseUser, LoginResult};
use super::rest_backend::{
    CommandReply, FailoverForecast, FailsafeRefusal, FailsafeRequest, LiveStatus, NodeCommand, NodeFacts, RestBackend,
    RoleState, RunSelector,
};
use super::rotation::{RotationMember, RotationRequest};
use super::server_health::ServerHealth;

pub(super) fn object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(object) => object,
        other => panic!("{other} is not an object"),
    }
}

/// Creates settings from a document.
pub(super) fn dynamic(document: Value) -> Dynamic {
    Dynamic::from_document(&object(document)).0
}

/// Facts of a running primary that leads.
pub(super) fn leader_facts() -> NodeFacts {
    NodeFacts {
        name: "pg1".into(),
        scope: "demo".to_owned(),
        site: None,
        role: Role::Primary,
        state: Some(PostgresState::Running),
        holds_lock: true,
        dynamic: Arc::new(dynamic(json!({}))),
        tags: Tags::new(),
        next_cycle: Instant::now() + Duration::from_secs(10),
        scheduled_restart: None,
        pending_restart: BTreeMap::new(),
        watchdog_failed: false,
        report: MemberReport::default(),
        stopped_subscriptions: 0,
        is_unable: false,
        log_queue: (0, 0),
        last_decision: (600, "no action. I am (pg1), the leader with the lock".to_owned()),
        advice: None,
        refusal: None,
        absent: BTreeMap::new(),
        wal_on_disk: None,
        dcs_last_seen: 1_795_186_805,
        is_failsafe_active: false,
        failsafe: Some(BTreeMap::new()),
        system_id: SystemId::parse("7710266681384700900"),
        files: Arc::default(),
    }
}

/// The forecast of a leader that one member could replace.
pub(super) fn leader_forecast() -> FailoverForecast {
    FailoverForecast { candidates: 1, seconds: vec![("server", 0.6), ("host", 27.6)] }
}

/// Facts of a running replica.
pub(super) fn replica_facts() -> NodeFacts {
    NodeFacts { name: "pg2".into(), role: Role::Replica, holds_lock: false, ..leader_facts() }
}

pub(super) fn primary_live() -> LiveStatus {
    LiveStatus {
        server_version: 150_018,
        postmaster_start_time: Some("2026-11-20 14:52:35.160912+00:00".to_owned()),
        location: Lsn(1000),
        timeline: Some(Timeline(1)),
        ..LiveStatus::default()
    }
}

pub(super) fn standby_live() -> LiveStatus {
    LiveStatus {
        in_recovery: true,
        location: Lsn::ZERO,
        received: Lsn(1000),
        replayed: Lsn(1000),
        replication_state: Some("streaming".to_owned()),
        latest_end_lsn: Some(Lsn(1000)),
        ..primary_live()
    }
}

/// Reads a snapshot from recorded etcd data.
pub(super) fn recorded_view(name: &str) -> ClusterView {
    let path = format!("{}/tests/fixtures/{name}.etcd.json", pgherd_testing::ROOT);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let (prefix, keys) = keys_from_dump(&text).unwrap();
    view_from_keys(&prefix, &keys)
}

/// Recorded REST responses: member name → path → `{status, body}`.
pub(super) fn recorded_answers(name: &str) -> Map<String, Value> {
    let path = format!("{}/tests/fixtures/{name}.rest.json", pgherd_testing::ROOT);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    object(serde_json::from_str(&text).unwrap())
}

/// A snapshot with the members pg1 (leader), pg2 and pg3, with addresses and a configuration.
pub(super) fn view() -> ClusterView {
    let member = |name: &str| Member {
        data: object(json!({"api_url": format!("http://{name}:8008/patroni"), "state": "running"})),
        ..Member::unknown(name.into())
    };
    let mut view = ClusterView {
        members: ["pg1", "pg2", "pg3"].map(member).into(),
        config: Some(ConfigKey { version: Version::new(7), document: Some(object(json!({"ttl": 30}))) }),
        ..ClusterView::default()
    };
    lead(&mut view, "pg1");
    view
}

pub(super) fn lead(view: &mut ClusterView, name: &str) {
    view.leader = Some(pgherd_cluster::LeaderKey { name: name.into(), version: Version::new(1), session: None });
}

/// A recorded call.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum RecordedCall {
    Config(Map<String, Value>, Option<Version>),
    Failover(FailoverKey, Option<Version>),
    Wake,
    Reload,
    NodeCommand(NodeCommand),
    Dcs(DcsWrite),
    Rotation,
    Token,
    Failsafe(MemberName),
}

type FailoverHook = Box<dyn FnMut(&mut ClusterView) + Send>;

pub(super) struct FakeNode {
    pub(super) facts: Mutex<NodeFacts>,
    pub(super) live: Mutex<Option<LiveStatus>>,
    pub(super) view: Mutex<Option<ClusterView>>,
    pub(super) cached: Mutex<bool>,
    pub(super) peers: Mutex<BTreeMap<MemberName, PeerAnswer>>,
    pub(super) reply: Mutex<CommandReply>,
    pub(super) backups: Mutex<Option<BackupState>>,
    pub(super) accepts_writes: Mutex<bool>,
    pub(super) after_failover: Mutex<Option<FailoverHook>>,
    /// How long a command takes.
    pub(super) command_duration: Mutex<Duration>,
    pub(super) operations: Mutex<Operations>,
    /// The lines for the log and the events.
    pub(super) audited: Mutex<Vec<String>>,
    pub(super) open_run: Mutex<Option<Run>>,
    pub(super) routing: Arc<Routing>,
    role: watch::Sender<RoleState>,
    calls: Mutex<Vec<RecordedCall>>,
}

impl FakeNode {
    pub(super) fn leader() -> Self {
        Self {
            facts: Mutex::new(leader_facts()),
            live: Mutex::new(Some(primary_live())),
            view: Mutex::new(Some(view())),
            cached: Mutex::new(true),
            peers: Mutex::new(BTreeMap::new()),
            reply: Mutex::new(CommandReply::Ok("done".to_owned())),
            backups: Mutex::new(None),
            accepts_writes: Mutex::new(true),
            after_failover: Mutex::new(None),
            command_duration: Mutex::new(Duration::ZERO),
            operations: Mutex::default(),
            audited: Mutex::default(),
            open_run: Mutex::default(),
            routing: Arc::default(),
            role: watch::channel(RoleState { leads: true, is_primary: Some(true), since: Instant::now() }).0,
            calls: Mutex::new(Vec::new()),
        }
    }

    pub(super) fn replica() -> Self {
        let node = Self::leader();
        *node.facts.lock() = replica_facts();
        *node.live.lock() = Some(standby_live());
        node
    }

    pub(super) fn settings(self, document: Value) -> Self {
        self.set(document);
        self
    }

    /// Changes the settings, in force and in the DCS.
    pub(super) fn set(&self, document: Value) {
        self.facts.lock().dynamic = Arc::new(dynamic(document.clone()));
        if let Some(config) = self.view.lock().as_mut().and_then(|view| view.config.as_mut()) {
            config.document = Some(object(document));
        }
    }

    /// Notifies clients that wait for a change of role.
    pub(super) fn change_role(&self, is_primary: bool) {
        self.role.send_replace(RoleState { leads: is_primary, is_primary: Some(is_primary), since: Instant::now() });
    }

    /// The member has become the leader, and its server is still a standby.
    pub(super) fn begin_promotion(&self) {
        self.facts.lock().holds_lock = true;
        self.role.send_replace(RoleState { leads: true, is_primary: Some(false), since: Instant::now() });
    }

    pub(super) fn calls(&self) -> Vec<RecordedCall> {
        std::mem::take(&mut *self.calls.lock())
    }

    fn note(&self, what: RecordedCall) {
        self.calls.lock().push(what);
    }

    pub(super) fn with_peer(self, name: &str, tags: Value) -> Self {
        let answer = PeerAnswer::Answered {
            in_recovery: true,
            position: Lsn(1),
            backlog_bytes: 0,
            timeline: None,
            tags: Tags(object(tags)),
            watchdog_failed: false,
        };
        self.peers.lock().insert(name.into(), answer);
        self
    }
}

#[async_trait]
impl RestBackend for FakeNode {
    fn facts(&self) -> NodeFacts {
        self.facts.lock().clone()
    }

    fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.routing)
    }

    fn role_changes(&self) -> watch::Receiver<RoleState> {
        self.role.subscribe()
    }

    async fn live(&self, _retry: bool) -> Option<Arc<LiveStatus>> {
        self.live.lock().clone().map(Arc::new)
    }

    fn snapshot(&self) -> Option<Arc<ClusterView>> {
        if !*self.cached.lock() {
            return None;
        }
        self.view.lock().clone().map(Arc::new)
    }

    fn failover_forecast(&self) -> Option<FailoverForecast> {
        self.facts().holds_lock.then(leader_forecast)
    }

    async fn load(&self) -> Result<Arc<ClusterView>, DcsError> {
        let view = self.view.lock().clone();
        view.map(Arc::new).ok_or_else(|| DcsError::unavailable("127.0.0.1:2379"))
    }

    async fn write_config(&self, document: &Map<String, Value>, expected: Option<Version>) -> Result<bool, DcsError> {
        self.note(RecordedCall::Config(document.clone(), expected));
        Ok(*self.accepts_writes.lock())
    }

    async fn write_failover(&self, request: &FailoverKey, expected: Option<Version>) -> Result<bool, DcsError> {
        self.note(RecordedCall::Failover(request.clone(), expected));
        if let Some(view) = self.view.lock().as_mut() {
            view.failover = Some(request.clone());
            if let Some(hook) = self.after_failover.lock().as_mut() {
                hook(view);
            }
        }
        Ok(*self.accepts_writes.lock())
    }

    async fn record(&self, change: &(dyn for<'a> Fn(&'a mut Operations) + Sync)) -> bool {
        change(&mut self.operations.lock());
        true
    }

    fn audit(&self, text: &str, _: bool) {
        self.audited.lock().push(text.to_owned());
    }

    fn gateway(&self) -> &dyn DcsGateway {
        self
    }

    fn rotation(&self) -> &dyn RotationMember {
        self
    }

    fn journal(&self) -> Vec<String> {
        vec![r#"{"seen":1}"#.to_owned(), r#"{"seen":2}"#.to_owned()]
    }

    fn events(&self, from: Option<u64>) -> String {
        format!("{{\"from\": {from:?}}}\n")
    }

    async fn postgres_log(&self, since_ms: i64, until_ms: i64) -> Result<String, String> {
        if since_ms < until_ms { Ok(format!("{since_ms} {until_ms}")) } else { Err("nothing".to_owned()) }
    }

    async fn check_login(&self, user: DatabaseUser) -> Result<LoginResult, String> {
        Ok(LoginResult { login: user.word().to_owned(), ..LoginResult::default() })
    }

    async fn fleet_problem(&self) -> Option<String> {
        None
    }

    async fn read_load(&self) -> Option<f64> {
        None
    }

    fn is_coordinator(&self) -> bool {
        false
    }

    async fn group_event(&self, _: pgherd_cluster::citus::GroupEvent) -> Result<(), String> {
        Err("this is no coordinator".to_owned())
    }

    async fn shards(&self, _: bool) -> Result<Vec<pgherd_cluster::citus::shards::DatabaseShards>, String> {
        Err("this is no coordinator".to_owned())
    }

    async fn rotate_for_site(&self, _: super::rotation::SiteRotation) -> Result<Value, String> {
        Ok(Value::Null)
    }

    fn site_state(&self) -> Option<SiteState> {
        None
    }

    fn answer_site(&self, message: SiteMessage) -> Result<SiteMessage, String> {
        Ok(message)
    }

    fn hot_pages(&self) -> Option<Arc<pgherd_cluster::hot_pages::HotPages>> {
        Some(Arc::default())
    }

    async fn server_health(&self) -> Result<ServerHealth, String> {
        Ok(ServerHealth { xid_age: 7, ..ServerHealth::default() })
    }

    fn backups(&self) -> Option<BackupState> {
        self.backups.lock().clone()
    }

    fn backup_config(&self) -> Option<String> {
        self.backups().map(|_| "[demo]\n".to_owned())
    }

    fn run(&self, selector: &RunSelector) -> Option<RunState> {
        let run =
            self.open_run.lock().clone().filter(|run| run.order().is_some_and(|it| selector.selects(&it, run)))?;
        Some(RunState { run, ..RunState::default() })
    }

    fn upgrade(&self) -> Option<UpgradeState> {
        None
    }

    fn wake(&self) {
        self.note(RecordedCall::Wake);
    }

    fn reload(&self) {
        self.note(RecordedCall::Reload);
    }

    async fn command(&self, command: NodeCommand) -> CommandReply {
        let command_duration = *self.command_duration.lock();
        tokio::time::sleep(command_duration).await;
        self.note(RecordedCall::NodeCommand(command));
        self.reply.lock().clone()
    }

    async fn join(&self, request: JoinRequest, _: &Requester) -> Result<JoinAnswer, JoinRefusal> {
        Err(JoinRefusal { status: 409, message: format!("{} is in use", request.name) })
    }

    async fn ask_peers(&self, peers: &BTreeMap<MemberName, String>) -> BTreeMap<MemberName, PeerAnswer> {
        let known = self.peers.lock();
        let silent = || PeerAnswer::Unreachable("silent".to_owned());
        peers.keys().map(|name| (name.clone(), known.get(name).cloned().unwrap_or_else(silent))).collect()
    }

    async fn accept_failsafe(&self, request: FailsafeRequest) -> Result<Option<Lsn>, FailsafeRefusal> {
        if self.facts().holds_lock {
            return Err(FailsafeRefusal::RunningAsLeader);
        }
        self.note(RecordedCall::Failsafe(request.name));
        Ok(Some(Lsn(77)))
    }
}

#[async_trait]
impl DcsGateway for FakeNode {
    async fn read(&self, subject: DcsRead) -> Result<Value, DcsError> {
        let view = self.load().await?;
        Ok(if subject == DcsRead::Runs { json!({"value": self.open_run.lock().as_slice()}) } else { json!(view) })
    }

    async fn write(&self, change: DcsWrite, _: &Verified) -> Result<Written, DcsError> {
        self.note(RecordedCall::Dcs(change));
        Ok(Written::Done)
    }

    /// One for each role, whose word is its name and its password.
    async fn logins(&self, _: Duration) -> KnownLogins {
        let mut logins = Logins::default();
        for role in AccessRole::ALL {
            let (name, issuer) = (role.to_string(), String::new());
            logins.issue(&NamedLogin { digest: digest(&name), name, role, at_ms: 0, issuer }).unwrap();
        }
        KnownLogins { logins: logins.into(), problem: self.load().await.err().map(|error| error.to_string()) }
    }

    async fn token(&self, _: u32) -> Result<String, String> {
        self.note(RecordedCall::Token);
        Ok("token".to_owned())
    }
}

#[async_trait]
impl RotationMember for FakeNode {
    async fn report(&self) -> HostReport {
        HostReport::default()
    }

    async fn take(&self, _: RotationRequest) -> Result<(), String> {
        self.note(RecordedCall::Rotation);
        Ok(())
    }

    fn other_passwords(&self) -> Vec<Secret> {
        Vec::new()
    }
}
