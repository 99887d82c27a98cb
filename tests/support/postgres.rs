//! Configuration of the PostgreSQL servers that tests run in temporary directories.

use std::path::Path;
use std::time::Duration;

use pgherd::cluster::Upstream;
use pgherd::config::{Credentials, FailedCopies, PostgresConfig, Secret};
use serde_json::json;

use super::prerequisites::{free_port, postgres_programs};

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
