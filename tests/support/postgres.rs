//! Single PostgreSQL servers in temporary directories: what is the same whether `pg_ctl` or the agent's code runs them.

use std::path::Path;
use std::time::Duration;

use pgherd::cluster::Upstream;
use pgherd::config::{Credentials, FailedCopies, PostgresConfig, Secret};
use pgherd::postgres::installation::{Installation, PgSession};
use pgherd::postgres::processes::process_tree;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::prerequisites::{free_port, postgres_programs};
use super::wait::Wait;

/// Limit of every wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A token that is not cancelled.
pub(crate) fn no_cancel() -> CancellationToken {
    CancellationToken::new()
}

pub(crate) fn user(name: &str, password: &str) -> Credentials {
    Credentials { username: Some(name.to_owned()), password: Some(Secret::new(password)), options: Default::default() }
}

/// A server on a free port, with its data below `root`.
pub(crate) fn config(name: &str, root: &Path, password: &str) -> PostgresConfig {
    let port = free_port();
    let data_dir = root.join("data").display().to_string();
    PostgresConfig {
        backup: None,
        citus: None,
        declared: Default::default(),
        sizing: None,
        name: name.into(),
        scope: "demo".to_owned(),
        listen_addresses: "127.0.0.1".to_owned(),
        port,
        connect_address: format!("127.0.0.1:{port}"),
        proxy_address: None,
        config_dir: data_dir.clone(),
        data_dir,
        config_base_name: "postgresql".to_owned(),
        bin_dir: postgres_programs().expect("the test was skipped without it").to_string_lossy().into_owned(),
        upgrade: None,
        bin_name: Default::default(),
        database: "postgres".to_owned(),
        pgpass: Some(root.join("pgpass").display().to_string()),
        superuser: user("admin", password),
        replication: user("replicator", password),
        rewind: None,
        parameters: Default::default(),
        shared_places: Default::default(),
        pg_hba: None,
        pg_ident: None,
        pg_hosts: None,
        roles: Default::default(),
        manages_standby_slots: false,
        custom_conf: None,
        recovery_conf: Default::default(),
        create_replica_methods: Vec::new(),
        standby_methods: None,
        uses_member_name_remotely: false,
        methods: Default::default(),
        basebackup: json!([{"checkpoint": "fast"}]),
        rewind_options: json!(null),
        callbacks: Default::default(),
        pre_promote: None,
        before_stop: None,
        use_pg_rewind: true,
        remove_data_directory_on_rewind_failure: false,
        remove_data_directory_on_diverged_timelines: false,
        failed_copies: FailedCopies::default(),
        use_unix_socket: false,
        use_unix_socket_repl: false,
        pg_ctl_timeout: Duration::from_secs(60),
        stop_limit: Duration::from_secs(2),
        krbsrvname: None,
        use_slots: true,
        keepalive: Default::default(),
    }
}

/// The connection settings with which a standby follows the server.
pub(crate) fn upstream(config: &PostgresConfig) -> Upstream {
    Upstream {
        member: Some(config.name.clone()),
        host: Some("127.0.0.1".to_owned()),
        port: Some(config.port),
        ..Upstream::default()
    }
}

/// A session without the agent's limit of two seconds: on a busy machine, a checkpoint or a new database takes longer.
pub(crate) async fn client(installation: &Installation) -> PgSession {
    let session = installation.connect(&installation.superuser_params()).await.unwrap();
    session.batch_execute("SET statement_timeout = 0; SET search_path = public").await.unwrap();
    session
}

/// The process ID of the postmaster.
pub(crate) fn postmaster(installation: &Installation) -> Option<i32> {
    let text = std::fs::read_to_string(installation.data_dir().join("postmaster.pid")).ok()?;
    text.lines().next()?.parse().ok()
}

/// Kills all processes of the server at once, as in a crash, and waits for their end: no other server can start as long
/// as one of them uses the shared memory.
pub(crate) fn kill(installation: &Installation) {
    let Some(pid) = postmaster(installation) else { return };
    let mut processes = process_tree::descendants(pid);
    processes.extend(process_tree::process(pid));
    process_tree::kill_tree(pid);
    let mut wait = Wait::at_most(TIMEOUT);
    while processes.iter().any(|it| process_tree::is_running(it.pid, it.start_ticks)) && wait.pause_thread() {}
}
