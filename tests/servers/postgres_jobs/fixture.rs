//! PostgreSQL servers in temporary directories. They run as the user `postgres`, because PostgreSQL refuses to run as
//! root: a test that runs as root starts itself again as that user.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sys::signal::Signal;
use pgherd::cluster::Upstream;
use pgherd::config::{BootstrapConfig, Credentials, PostgresConfig};
use pgherd::postgres::ClonePlan;
use pgherd::postgres::create::{bootstrap, clone};
use pgherd::postgres::installation::{Installation, PgSession};
use pgherd::postgres::processes::process_tree;
use serde_json::json;

use crate::support::postgres;
pub(crate) use crate::support::postgres::{TIMEOUT, no_cancel};
use crate::support::prerequisites::postgres_version;
use crate::support::wait::Wait;

/// A password with every character that could break quoting.
const PASSWORD: &str = "p'a$$s\\w\"o:rd";

/// A part of the password that stays the same in quotes.
pub(crate) const PASSWORD_PART: &str = "a$$s";

/// One server, which `pg_ctl` runs, so that only the job under test changes its files. Dropping this kills it.
pub(crate) struct PostgresFixture {
    pub(crate) installation: Installation,
    pub(crate) root: tempfile::TempDir,
}

fn user(name: &str) -> Credentials {
    Credentials { options: [("sslmode".to_owned(), "prefer".to_owned())].into(), ..postgres::user(name, PASSWORD) }
}

fn config(name: &str, root: &Path) -> PostgresConfig {
    PostgresConfig {
        superuser: user("admin"),
        replication: user("Repli-cator"),
        rewind: Some(user("rewinder")),
        ..postgres::config(name, root, PASSWORD)
    }
}

pub(crate) fn bootstrap_config() -> BootstrapConfig {
    BootstrapConfig {
        method: "initdb".to_owned(),
        initdb: json!(["no-sync", {"encoding": "UTF8"}, {"auth-host": "scram-sha-256"}, {"auth-local": "reject"}]),
        pg_hba: vec!["host replication all 127.0.0.1/32 scram-sha-256".to_owned()],
        ..BootstrapConfig::default()
    }
}

impl PostgresFixture {
    pub(crate) fn new(name: &str, change: impl FnOnce(&mut PostgresConfig)) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut config = config(name, root.path());
        change(&mut config);
        Self { installation: Installation::new(Arc::new(config)), root }
    }

    /// A running primary with all users.
    pub(crate) async fn primary(name: &str, settings: &str) -> Self {
        Self::new(name, |_| {}).into_primary(settings).await
    }

    /// A running primary that has this major version of PostgreSQL.
    pub(crate) async fn primary_of(major: u32, name: &str, settings: &str) -> Self {
        let programs = postgres_version(major).expect("`.ci/setup test` installs it");
        Self::new(name, |config| config.bin_dir = programs.display().to_string()).into_primary(settings).await
    }

    async fn into_primary(self, settings: &str) -> Self {
        bootstrap::create(&self.installation, &bootstrap_config(), &no_cancel()).await.unwrap();
        self.configure(settings);
        self.start().await;
        let client = self.client().await;
        bootstrap::post_bootstrap(&self.installation, &bootstrap_config(), &client, &no_cancel()).await.unwrap();
        self
    }

    /// A running standby of `source`.
    pub(crate) async fn standby(name: &str, source: &PostgresFixture) -> Self {
        let node = Self::new(name, |config| config.bin_dir.clone_from(&source.installation.config().bin_dir));
        let plan = ClonePlan { source: Some(source.upstream()), basebackup_only: false };
        clone::clone_from(&node.installation, &plan, &no_cancel()).await.unwrap();
        node.follow(source);
        node.start().await;
        node
    }

    pub(crate) fn upstream(&self) -> Upstream {
        postgres::upstream(&self.installation.config())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Writes the settings to `postgresql.auto.conf`, which is read last. A second call replaces them.
    pub(crate) fn configure(&self, settings: &str) {
        let port = self.installation.config().port;
        let text = format!(
            "port = {port}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = ''\nfsync = off\n\
             wal_log_hints = on\nwal_keep_size = '256MB'\nshared_buffers = '16MB'\nmax_connections = 30\n\
             log_statement = 'all'\nlog_min_messages = 'info'\n{settings}\n"
        );
        std::fs::write(self.installation.data_dir().join("postgresql.auto.conf"), text).unwrap();
    }

    /// Configures this server as a standby of `source`.
    pub(crate) fn follow(&self, source: &PostgresFixture) {
        let params = self.installation.replication_params(&source.upstream());
        params.write_pgpass(&self.path("standby.pgpass")).unwrap();
        let conninfo = format!(
            "{} application_name={} passfile={}",
            params.text(),
            self.installation.config().name,
            self.path("standby.pgpass").display()
        );
        self.configure(&format!("primary_conninfo = '{}'\nhot_standby = on", conninfo.replace('\'', "''")));
        std::fs::write(self.installation.data_dir().join("standby.signal"), "").unwrap();
    }

    fn pg_ctl(&self, verb: &str) -> pgherd::postgres::processes::programs::Program {
        let data = self.installation.data_dir().display().to_string();
        let log = self.path("log").display().to_string();
        self.installation.tool("pg_ctl").args([verb, "-D", &data, "-w", "-t", "60", "-l", &log])
    }

    pub(crate) async fn start(&self) {
        let started = self.pg_ctl("start").run_ok(&no_cancel()).await;
        assert!(started.is_ok(), "{started:?}\n{}", self.log());
    }

    pub(crate) async fn stop(&self) {
        let data = self.installation.data_dir().display().to_string();
        self.installation
            .tool("pg_ctl")
            .args(["stop", "-D", &data, "-w", "-m", "fast"])
            .run_ok(&no_cancel())
            .await
            .unwrap();
    }

    pub(crate) async fn promote(&self) {
        let data = self.installation.data_dir().display().to_string();
        self.installation.tool("pg_ctl").args(["promote", "-D", &data, "-w"]).run_ok(&no_cancel()).await.unwrap();
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    pub(crate) async fn client(&self) -> PgSession {
        postgres::client(&self.installation).await
    }

    pub(crate) async fn execute(&self, statements: &str) {
        self.client().await.batch_execute(statements).await.unwrap();
    }

    pub(crate) async fn number(&self, query: &str) -> i64 {
        self.client().await.query_one(query, &[]).await.unwrap().get(0)
    }

    /// Waits until a query returns this number.
    pub(crate) async fn wait_for(&self, query: &str, number: i64) {
        let mut wait = Wait::at_most(TIMEOUT);
        loop {
            if let Ok(client) = self.installation.connect(&self.installation.superuser_params()).await
                && client.batch_execute("SET search_path = public").await.is_ok()
                && let Ok(row) = client.query_one(query, &[]).await
                && row.get::<_, i64>(0) == number
            {
                return;
            }
            assert!(wait.pause().await, "`{query}` never returned {number}\n{}", self.log());
        }
    }

    /// Suspends all processes of the server. The kernel keeps their connections open.
    pub(crate) fn suspend(&self) {
        let pid = postgres::postmaster(&self.installation).unwrap();
        assert!(process_tree::signal(pid, Signal::SIGSTOP));
        for process in process_tree::descendants(pid) {
            process_tree::signal(process.pid, Signal::SIGSTOP);
        }
    }

    pub(crate) fn kill(&self) {
        postgres::kill(&self.installation);
    }
}

impl Drop for PostgresFixture {
    fn drop(&mut self) {
        self.kill();
    }
}
