//! PgBouncer in front of HAProxy, for commands that pause it.

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use tokio_postgres::SimpleQueryMessage;

use crate::e2e::load_balancers::is_standby;
use crate::support::harness::{Cluster, PASSWORD};
use crate::support::prerequisites::found_or_skip;
use crate::support::services::{Service, haproxy, pgbouncer};

/// HAProxy, and PgBouncer in front of it.
pub struct PoolerChain {
    _services: [Service; 2],
    /// PgBouncer's port.
    pub port: u16,
}

impl PoolerChain {
    /// `None`: a program is missing.
    pub async fn start(cluster: &Cluster) -> Option<Self> {
        let program = |name: &str| {
            found_or_skip(Some(Path::new("/usr/sbin").join(name)).filter(|path| path.exists()), name, name)
        };
        let (balancer, primary, _) = haproxy(cluster, &program("haproxy")?);
        let is_found = async || is_standby(primary).await == Some(false);
        cluster.until("the leader behind HAProxy", Duration::from_secs(60), is_found).await;
        let (pooler, port) = pgbouncer(cluster, &program("pgbouncer")?, primary);
        Some(Self { _services: [balancer, pooler], port })
    }

    /// The value for `--pooler`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}/postgres", self.port)
    }

    /// Runs a command in PgBouncer's console. Returns the first two columns of its rows.
    pub async fn console(&self, command: &str) -> Vec<[String; 2]> {
        let dsn = format!("host=127.0.0.1 port={} user=postgres password={PASSWORD} dbname=pgbouncer", self.port);
        let (console, connection) = tokio_postgres::connect(&dsn, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        let answers = console.simple_query(command).await.unwrap();
        let rows = answers.iter().filter_map(|it| if let SimpleQueryMessage::Row(row) = it { Some(row) } else { None });
        rows.map(|row| [0, 1].map(|i| row.get(i).unwrap_or_default().to_owned())).collect()
    }
}

/// Runs `pgherdctl` with the login for PgBouncer's console.
pub fn as_pooler_admin(cluster: &Cluster, args: &[&str]) -> Output {
    cluster.ctl_command(args).env("PGUSER", "postgres").env("PGPASSWORD", PASSWORD).output().unwrap()
}
