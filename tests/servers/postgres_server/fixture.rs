//! PostgreSQL servers in temporary directories, and waits with a timeout.

use std::path::PathBuf;
use std::sync::Arc;

use pgherd::cluster::{InstanceState, Monitor, Role, Upstream};
use pgherd::config::{BootstrapConfig, Credentials, PostgresConfig};
use pgherd::postgres::installation::PgSession;
use pgherd::postgres::server::Server;
use pgherd::postgres::{ClonePlan, Postgres, Probe, Recovery, StartOutcome, StartPlan};
use serde_json::json;

use crate::support::postgres;
pub(crate) use crate::support::postgres::{TIMEOUT, no_cancel};
use crate::support::wait::Wait;

/// A request for all details.
pub(crate) fn full_probe() -> Probe {
    Probe { slots: true, senders: true, standby_timeline: true, budget: TIMEOUT }
}

/// One server, which the agent's code runs. Dropping this kills it.
pub(crate) struct PostgresFixture {
    pub(crate) server: Server,
    pub(crate) config: PostgresConfig,
    root: Arc<tempfile::TempDir>,
    is_owner: bool,
}

/// The password of every user.
const PASSWORD: &str = "p'a w:d";

pub(crate) fn user(name: &str) -> Credentials {
    postgres::user(name, PASSWORD)
}

fn parameters() -> Vec<(&'static str, &'static str)> {
    vec![
        ("max_connections", "30"),
        ("max_wal_senders", "5"),
        ("max_worker_processes", "8"),
        ("max_locks_per_transaction", "64"),
        ("max_prepared_transactions", "0"),
        ("max_replication_slots", "10"),
        ("track_commit_timestamp", "off"),
        ("wal_level", "replica"),
        ("wal_log_hints", "on"),
        ("hot_standby", "on"),
        ("wal_keep_size", "128MB"),
        ("shared_buffers", "16MB"),
        ("fsync", "off"),
    ]
}

fn config(name: &str, root: &std::path::Path) -> PostgresConfig {
    let mut parameters: std::collections::BTreeMap<String, String> =
        parameters().into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    parameters.insert("unix_socket_directories".to_owned(), root.display().to_string());
    PostgresConfig {
        // The agent has to find the directory itself.
        bin_dir: String::new(),
        upgrade: None,
        parameters,
        pg_hba: Some(vec![
            "local all all scram-sha-256".to_owned(),
            "host all all 127.0.0.1/32 scram-sha-256".to_owned(),
            "host replication all 127.0.0.1/32 scram-sha-256".to_owned(),
        ]),
        use_unix_socket: true,
        ..postgres::config(name, root, PASSWORD)
    }
}

fn bootstrap_config() -> BootstrapConfig {
    BootstrapConfig {
        method: "initdb".to_owned(),
        initdb: json!(["no-sync", {"encoding": "UTF8"}, {"auth": "scram-sha-256"}]),
        ..BootstrapConfig::default()
    }
}

impl PostgresFixture {
    pub(crate) fn new(name: &str, change: impl FnOnce(&mut PostgresConfig)) -> Self {
        let root = Arc::new(tempfile::tempdir().unwrap());
        let mut config = config(name, root.path());
        change(&mut config);
        let server = Server::new(Arc::new(config.clone()), Some(bootstrap_config()));
        Self { server, config, root, is_owner: true }
    }

    /// A running primary with all users.
    pub(crate) async fn primary(name: &str, change: impl FnOnce(&mut PostgresConfig)) -> Self {
        let node = Self::new(name, change);
        node.server.bootstrap(&no_cancel()).await.unwrap();
        node.server.post_bootstrap(&no_cancel()).await.unwrap();
        node
    }

    /// A running standby of `source`.
    pub(crate) async fn standby(
        name: &str,
        source: &PostgresFixture,
        change: impl FnOnce(&mut PostgresConfig),
    ) -> Self {
        let node = Self::new(name, change);
        source.execute(&format!("SELECT pg_create_physical_replication_slot('{name}')")).await;
        let plan = ClonePlan { source: Some(source.upstream()), basebackup_only: true };
        node.server.clone_from(&plan, &no_cancel()).await.unwrap();
        assert_eq!(node.start(Recovery::Standby(Some(source.upstream()))).await, StartOutcome::Running);
        node
    }

    /// The port of another agent for the same server, as after a restart of the agent.
    pub(crate) fn second_agent(&self) -> Self {
        self.second_agent_with(|_| {})
    }

    /// Like [`PostgresFixture::second_agent`], with other settings.
    pub(crate) fn second_agent_with(&self, change: impl FnOnce(&mut PostgresConfig)) -> Self {
        let mut config = self.config.clone();
        change(&mut config);
        let server = Server::new(Arc::new(config.clone()), None);
        Self { server, config, root: Arc::clone(&self.root), is_owner: false }
    }

    pub(crate) fn upstream(&self) -> Upstream {
        postgres::upstream(&self.config)
    }

    pub(crate) async fn start(&self, recovery: Recovery) -> StartOutcome {
        let role = if recovery == Recovery::None { Role::Primary } else { Role::Replica };
        let plan = StartPlan { recovery, role, timeout: None };
        self.server.start(&plan, &no_cancel()).await.unwrap()
    }

    pub(crate) fn data(&self, name: &str) -> PathBuf {
        PathBuf::from(&self.config.data_dir).join(name)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.data(name)).unwrap()
    }

    pub(crate) fn pid(&self) -> i32 {
        postgres::postmaster(self.server.installation()).unwrap()
    }

    pub(crate) async fn probe(&self) -> InstanceState {
        self.server.probe(&full_probe()).await
    }

    /// What the server answers. The agent's query is repeated: it has two seconds, which may be too short on a busy
    /// machine.
    pub(crate) async fn monitor(&self) -> Monitor {
        self.until("an answer", |seen| seen.monitor.is_some()).await.monitor.unwrap()
    }

    /// Probes the server until `is_so` is true. Returns the last state.
    pub(crate) async fn until(&self, what: &str, is_so: impl Fn(&InstanceState) -> bool) -> InstanceState {
        let mut wait = Wait::at_most(TIMEOUT);
        loop {
            let seen = self.probe().await;
            if is_so(&seen) {
                return seen;
            }
            assert!(wait.pause().await, "{what}: not within {TIMEOUT:?}; last state: {seen:#?}");
        }
    }

    pub(crate) async fn client(&self) -> PgSession {
        postgres::client(self.server.installation()).await
    }

    pub(crate) async fn execute(&self, statements: &str) {
        self.client().await.batch_execute(statements).await.unwrap();
    }

    pub(crate) async fn text(&self, query: &str) -> String {
        self.client().await.query_one(query, &[]).await.unwrap().get(0)
    }

    /// The result of a query for an ordinary client, which sets no session parameters.
    pub(crate) async fn client_text(&self, query: &str) -> String {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(self.config.port).dbname("postgres").user("admin").password(PASSWORD);
        let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        client.query_one(query, &[]).await.unwrap().get(0)
    }

    /// Changes the settings, as a new dynamic configuration does.
    pub(crate) async fn configure(&mut self, force: bool, change: impl FnOnce(&mut PostgresConfig)) {
        change(&mut self.config);
        self.server.configure(Arc::new(self.config.clone()), force).await.unwrap();
    }
}

impl Drop for PostgresFixture {
    fn drop(&mut self) {
        if self.is_owner {
            postgres::kill(self.server.installation());
        }
    }
}
