//! The password of a role in PostgreSQL.

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::password::scram_sha_256;
use tokio::time::timeout;

use crate::cluster::ClusterView;
use crate::config::Secret;
use crate::ctl::database::libpq::{self, LoginArgs};
use crate::ctl::database::sql::{QueryConnection, SqlError, SqlOutput};
use crate::ctl::plan::targets::no_address;
use crate::ctl::render::psycopg::Value;
use crate::ctl::{Context, CtlError, Exit};

/// Time limit for one statement. A commit may wait for a synchronous standby.
const LIMIT: Duration = Duration::from_secs(30);

/// Settings of the session. They keep the verifier out of the server's log, of `pg_stat_statements`, and of
/// `pg_stat_activity`, which shows the last statement as long as the connection is open. Older servers do not have all
/// settings for samples.
const SESSION: [&str; 6] = [
    "SET track_activities = off",
    "SET log_statement = 'none'",
    "SET log_min_duration_statement = -1",
    "SET log_min_error_statement = 'panic'",
    "SET pg_stat_statements.track = 'none'",
    "SELECT pg_catalog.set_config(name, CASE name WHEN 'log_min_duration_sample' THEN '-1' ELSE '0' END, false) \
     FROM pg_catalog.pg_settings WHERE name IN ('log_min_duration_sample', 'log_transaction_sample_rate')",
];

/// A role, and the connection to the leader on which its password is changed. The connection stays open, because the
/// operator may have logged in as this role.
pub(super) struct RoleOnLeader {
    connection: QueryConnection,
    role: String,
    /// What PostgreSQL had stored before the change; `None`: no password.
    old: Option<Secret>,
}

impl RoleOnLeader {
    /// Connects to the leader as the operator, and reads the present verifier.
    pub(super) async fn find(context: &Context<'_>, view: &ClusterView, role: &str) -> Result<Self, CtlError> {
        let Some(leader) = view.leader_member() else {
            return Err(CtlError::new("the cluster has no leader").next("see `list`"));
        };
        let (host, port) = leader.address().ok_or_else(|| no_address(&leader.name))?;
        let given = LoginArgs { database: leader.database(), ..LoginArgs::default() };
        let login = libpq::login(&host, port, &given, &context.postgres_environment())?;
        if let Some(warning) = &login.warning {
            context.ui.warn(warning)?;
        }
        let failed = |error: SqlError| {
            let text = format!("cannot read the password of role {role} from PostgreSQL of {}", leader.name);
            let error = CtlError::new(text).because(error.into_message()).with_exit(Exit::Denied);
            error.next("nothing was changed; log in as a superuser: set PGUSER, and PGPASSWORD or ~/.pgpass")
        };
        let mut connection = QueryConnection::open(&login).await.map_err(failed)?;
        for setting in SESSION {
            run(&mut connection, setting).await.map_err(failed)?;
        }
        let query = format!("SELECT rolpassword FROM pg_catalog.pg_authid WHERE rolname = {}", escape_literal(role));
        let answers = run(&mut connection, &query).await.map_err(failed)?;
        let Some(SqlOutput::Rows { rows, .. }) = answers.first() else {
            return Err(failed(SqlError::Lost("the server sent no rows".to_owned())));
        };
        let Some(value) = rows.first().and_then(|row| row.first()) else {
            return Err(
                CtlError::new(format!("PostgreSQL of {} has no role {role}", leader.name)).with_exit(Exit::NotFound)
            );
        };
        let old = (*value != Value::Null).then(|| Secret::new(value.str()));
        Ok(Self { connection, role: role.to_owned(), old })
    }

    pub(super) async fn set_password(&mut self, password: &Secret) -> Result<(), CtlError> {
        let verifier = Secret::new(scram_sha_256(password.reveal().as_bytes()));
        self.set(Some(&verifier)).await.map_err(|error| {
            let (text, exit, next) = match error {
                SqlError::Lost(_) => (
                    "it is unknown whether PostgreSQL has changed",
                    Exit::Unknown,
                    "run the command again with --force",
                ),
                SqlError::Server(_) | SqlError::Connection { .. } => {
                    ("PostgreSQL has not changed", Exit::Failed, "nothing was changed; run the command again")
                }
            };
            let error =
                CtlError::new(format!("{text} the password of role {}", self.role)).because(error.into_message());
            error.with_exit(exit).next(next)
        })
    }

    /// Sets the password that the role had before.
    pub(super) async fn restore_password(&mut self) -> Result<(), CtlError> {
        let old = self.old.clone();
        self.set(old.as_ref()).await.map_err(|error| {
            let text =
                format!("no member has the new password of role {}, and the old one could not be restored", self.role);
            let error = CtlError::new(text).because(error.into_message()).with_exit(Exit::Partly);
            error.next("run the command again with --force, and with the password that the members have now")
        })
    }

    async fn set(&mut self, verifier: Option<&Secret>) -> Result<(), SqlError> {
        run(&mut self.connection, &statement(&self.role, verifier)).await.map(drop)
    }
}

/// Runs a statement within the time limit.
async fn run(connection: &mut QueryConnection, statement: &str) -> Result<Vec<SqlOutput>, SqlError> {
    let late = |_| Err(SqlError::Lost(format!("no answer within {} s", LIMIT.as_secs())));
    timeout(LIMIT, connection.run(statement)).await.unwrap_or_else(late)
}

fn statement(role: &str, verifier: Option<&Secret>) -> String {
    let password = verifier.map_or_else(|| "NULL".to_owned(), |verifier| escape_literal(verifier.reveal()));
    format!("ALTER ROLE {} PASSWORD {password}", escape_identifier(role))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_verifier_is_sent() {
        let verifier = Secret::new(scram_sha_256(b"secret"));
        let text = statement("a\"b", Some(&verifier));
        assert!(text.starts_with("ALTER ROLE \"a\"\"b\" PASSWORD 'SCRAM-SHA-256$4096:"), "{text}");
        assert!(!text.contains("secret"));
        assert_eq!(statement("a", None), "ALTER ROLE \"a\" PASSWORD NULL");
    }
}
