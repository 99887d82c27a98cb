//! A connection of the operator for statements with secrets.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use crate::database::libpq::DatabaseLogin;
use crate::database::sql::{QUIET_SESSION, QueryConnection, SqlError, SqlOutput};
use pgherd_answers::render::psycopg::Value;

/// Time limit for one statement. A commit may wait for a synchronous standby.
const LIMIT: Duration = Duration::from_secs(30);

pub(super) struct QuietConnection(QueryConnection);

impl QuietConnection {
    pub(super) async fn open(login: &DatabaseLogin) -> Result<Self, SqlError> {
        let mut connection = Self(QueryConnection::open_guarded(login, "").await?);
        for setting in QUIET_SESSION {
            connection.run(setting).await?;
        }
        Ok(connection)
    }

    /// Runs statements within the time limit. Returns the first column of the last one.
    pub(super) async fn run(&mut self, statements: &str) -> Result<Vec<Value>, SqlError> {
        let late = |_| Err(SqlError::Lost(format!("no answer within {} s", LIMIT.as_secs())));
        Ok(match timeout(LIMIT, self.0.run(statements)).await.unwrap_or_else(late)?.pop() {
            Some(SqlOutput::Rows { rows, .. }) => rows.into_iter().filter_map(|row| row.into_iter().next()).collect(),
            Some(SqlOutput::Command(_) | SqlOutput::Copy) | None => Vec::new(),
        })
    }
}

/// Why [`commit_together`] has failed.
pub(super) struct ChangeFailure {
    pub(super) cause: String,
    /// Some of the changes may have been made.
    pub(super) was_committing: bool,
}

/// Runs each statement in a transaction of its connection. When all have succeeded, commits them at the same time.
pub(super) async fn commit_together(mut changes: Vec<(&mut QuietConnection, String)>) -> Result<(), ChangeFailure> {
    let failure = |error: SqlError, was_committing| ChangeFailure { cause: error.into_message(), was_committing };
    for (connection, statement) in &mut changes {
        connection.run(&format!("BEGIN READ WRITE; {statement}")).await.map_err(|error| failure(error, false))?;
    }
    let commits = join_all(changes.into_iter().map(|(connection, _)| connection.run("COMMIT"))).await;
    commits.into_iter().try_for_each(|commit| commit.map(drop).map_err(|error| failure(error, true)))
}
