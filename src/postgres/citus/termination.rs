//! Ends the sessions of clients, but none that is committing in several groups. Such a session would stop waiting for
//! its standbys and commit in the other groups, and a failover would then lose its own part. The argument `force` of
//! Citus's functions makes no such exception.

use std::time::Duration;

use tokio::time::sleep;

use super::{APPLICATION, CitusSession, STATEMENT_LIMIT};
use crate::PgError;

/// The time between two attempts to end sessions, and how long each attempt waits for the commits, in milliseconds.
const ATTEMPT_MS: u64 = 200;

/// Statements that wait for the commits that have begun, and hold up the others before their first phase.
pub(super) fn hold_commits(limit_ms: u64) -> String {
    format!("SET LOCAL lock_timeout = {limit_ms}; LOCK pg_dist_transaction IN EXCLUSIVE MODE;")
}

/// Statements of PL/pgSQL that end the clients of this database, and wait so long for each.
pub(super) fn end_clients(wait_ms: u32) -> String {
    format!(
        "{} PERFORM pg_terminate_backend(pid, {wait_ms}) FROM pg_stat_activity WHERE pid <> pg_backend_pid() \
         AND datname = current_database() AND backend_type = 'client backend' \
         AND application_name <> '{APPLICATION}';",
        hold_commits(2000)
    )
}

impl CitusSession {
    /// Runs statements that need locks. After `cooldown`, the sessions that have those locks are ended.
    pub(super) async fn force(&self, cooldown: Duration, limit: Duration, statements: &str) -> Result<(), PgError> {
        let pid = self.json(STATEMENT_LIMIT, "SELECT pg_backend_pid()").await?;
        let clear_the_way = async {
            sleep(cooldown).await;
            loop {
                if let Err(error) = self.end_blockers(pid).await {
                    tracing::debug!("Citus: the sessions that hold locks are not ended yet: {error}");
                }
                sleep(Duration::from_millis(ATTEMPT_MS)).await;
            }
        };
        tokio::select! {
            result = self.value(limit, statements) => result.map(drop),
            never = clear_the_way => never,
        }
    }

    async fn end_blockers(&self, pid: i32) -> Result<(), PgError> {
        let end = format!("SELECT pg_terminate_backend(unnest(pg_blocking_pids({pid})))");
        let statements = format!("BEGIN; {} {end}; ROLLBACK", hold_commits(ATTEMPT_MS));
        Self::open_with(&self.params).await?.execute(&statements).await
    }
}
