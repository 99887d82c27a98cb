//! Values for the tests of the crates above this one.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use crate::{Credentials, FailedCopies, PostgresConfig};

/// A simple configuration with these parameters.
pub fn config(parameters: &[(&str, &str)]) -> PostgresConfig {
    let user = |name: &str| Credentials { username: Some(name.to_owned()), ..Credentials::default() };
    PostgresConfig {
        backup: None,
        citus: None,
        name: "n0".into(),
        scope: "demo".to_owned(),
        listen_addresses: "127.0.0.1".to_owned(),
        port: 5432,
        connect_address: "127.0.0.1:5432".to_owned(),
        proxy_address: None,
        data_dir: "/data".to_owned(),
        config_dir: "/etc/pg".to_owned(),
        config_base_name: "postgresql".to_owned(),
        bin_dir: String::new(),
        upgrade: None,
        bin_name: BTreeMap::new(),
        database: "postgres".to_owned(),
        pgpass: Some("/tmp/pgpass".to_owned()),
        superuser: user("postgres"),
        replication: user("replicator"),
        rewind: None,
        parameters: parameters.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        shared_places: Default::default(),
        pg_hba: None,
        pg_ident: None,
        pg_hosts: None,
        roles: Default::default(),
        manages_standby_slots: false,
        custom_conf: None,
        recovery_conf: BTreeMap::new(),
        create_replica_methods: Vec::new(),
        standby_methods: None,
        uses_member_name_remotely: false,
        methods: BTreeMap::new(),
        basebackup: Value::Null,
        rewind_options: Value::Null,
        callbacks: BTreeMap::new(),
        pre_promote: None,
        before_stop: None,
        use_pg_rewind: false,
        remove_data_directory_on_rewind_failure: false,
        remove_data_directory_on_diverged_timelines: false,
        failed_copies: FailedCopies::default(),
        use_unix_socket: false,
        use_unix_socket_repl: false,
        pg_ctl_timeout: Duration::from_secs(60),
        stop_limit: Duration::from_secs(10),
        krbsrvname: None,
        use_slots: true,
        keepalive: Default::default(),
        declared: Default::default(),
        sizing: None,
    }
}
