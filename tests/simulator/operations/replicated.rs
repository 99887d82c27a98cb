//! A value in the simulated database. Each change belongs to a WAL record, so a failover can lose it.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::server::Server;
use crate::servers::Servers;

/// The time that a statement takes, and a standby to confirm it.
const STATEMENT_TIME: Duration = Duration::from_millis(100);
const COMMIT_LIMIT: Duration = Duration::from_secs(10);

/// The values, oldest first, each with its record.
#[derive(Default)]
pub(super) struct Replicated<T>(Mutex<Vec<(u64, T)>>);

fn primary(servers: &Servers) -> Result<usize, String> {
    let leader = servers.leader().filter(|leader| servers.state().servers[*leader].is_writable());
    leader.ok_or_else(|| "the cluster has no primary".to_owned())
}

impl<T: Clone + Default> Replicated<T> {
    /// The value that a server has.
    pub(super) fn on(&self, server: &Server) -> T {
        let values = self.0.lock();
        let last = values.iter().rfind(|(record, _)| server.wal.binary_search(record).is_ok());
        last.map(|(_, value)| value.clone()).unwrap_or_default()
    }

    pub(super) async fn read(&self, servers: &Servers) -> Result<T, String> {
        sleep(STATEMENT_TIME).await;
        primary(servers).map(|primary| self.on(&servers.state().servers[primary]))
    }

    /// Commits a change on the primary. After an error other than that of `change`, it may have taken effect.
    pub(super) async fn change<R>(
        &self,
        servers: &Servers,
        change: impl FnOnce(&mut T) -> Result<R, String>,
    ) -> Result<R, String> {
        sleep(STATEMENT_TIME).await;
        let primary = primary(servers)?;
        let mut value = self.on(&servers.state().servers[primary]);
        let result = change(&mut value)?;
        let record = *servers.state().servers[primary].wal.last().unwrap();
        self.0.lock().push((record, value));
        let copies = || servers.state().servers.iter().filter(|it| it.wal.binary_search(&record).is_ok()).count();
        let confirmed = async {
            sleep(STATEMENT_TIME).await;
            while copies() < 2 {
                sleep(STATEMENT_TIME).await;
            }
        };
        timeout(COMMIT_LIMIT, confirmed).await.map_err(|_| "no standby has confirmed the commit")?;
        let is_connected = servers.state().servers[primary].is_writable();
        if is_connected { Ok(result) } else { Err("the connection has ended".to_owned()) }
    }
}
