//! What `rotate` needs in a Citus cluster. Its groups share all secrets, and store the password with which they log in
//! to each other.

use super::connection::QuietConnection;
use crate::database::libpq::DatabaseLogin;
use crate::database::sql::SqlError;
use crate::{Context, CtlError};
use pgherd_answers::render::psycopg::Value;
use pgherd_answers::view::Groups;
use pgherd_cluster::citus::COORDINATOR;
use pgherd_config::Secret;
use pgherd_postgres::citus::authinfo;

/// Refuses a command that would reach only one group.
pub(super) fn check_reach(context: &Context<'_>) -> Result<(), CtlError> {
    match context.groups() {
        Groups::One(_) | Groups::All if !context.gateways().is_empty() => Err(out_of_reach()),
        Groups::One(group) => Err(CtlError::usage(format!("a secret cannot be changed for group {group} alone"))
            .because("all groups share the passwords and the authority")
            .next("use --group all")),
        Groups::Plain | Groups::All => Ok(()),
    }
}

/// The error for a configuration that leads to one group of several.
pub(super) fn out_of_reach() -> CtlError {
    CtlError::usage("this configuration reaches only one group, and all groups share their secrets")
        .next("run this on a member, as root")
}

/// The group that carries out and records the change.
pub(super) fn acting_group(context: &Context<'_>) -> Groups {
    if context.groups() == Groups::Plain { Groups::Plain } else { Groups::One(COORDINATOR.into()) }
}

/// The rows of a role in `pg_dist_authinfo` of one database.
pub(super) struct StoredLogin {
    connection: QuietConnection,
    database: String,
    /// The statements that bring back what was found.
    undo: Secret,
}

impl StoredLogin {
    /// Connects to each database of a leader that has Citus. `first` was opened with `login`; afterwards, it changes
    /// roles only on that server.
    pub(super) async fn find_all(
        first: &mut QuietConnection,
        mut login: DatabaseLogin,
        role: &str,
    ) -> Result<Vec<Self>, SqlError> {
        first.run(authinfo::ONLY_HERE).await?;
        let mut found = Vec::new();
        for database in first.run(authinfo::DATABASES).await? {
            let database = database.str();
            login.parameters.retain(|(name, _)| name != "database");
            login.parameters.push(("database".to_owned(), database.clone()));
            let mut connection = QuietConnection::open(&login).await?;
            if !connection.run(authinfo::EXTENSION).await?.is_empty() {
                connection.run("SET pgaudit.log = 'none'").await?;
                let undo: String = connection.run(&authinfo::undoing(role)).await?.iter().map(Value::str).collect();
                found.push(Self { connection, database, undo: Secret::new(undo) });
            }
        }
        Ok(found)
    }

    /// The change to this password; `None`: back to what was found. A database without rows is sent no password.
    pub(super) fn change(&mut self, role: &str, password: Option<&Secret>) -> Option<(&mut QuietConnection, String)> {
        let undo = Some(self.undo.reveal()).filter(|undo| !undo.is_empty())?;
        let statement = password.map_or_else(|| undo.to_owned(), |password| authinfo::replacement(role, password));
        Some((&mut self.connection, statement))
    }

    /// Fails with the workers at which this database cannot log in as a superuser.
    pub(super) async fn check_workers(&mut self, role: &str) -> Result<(), String> {
        let closed = match self.connection.run(&authinfo::closed_workers(role)).await {
            Ok(closed) if closed.is_empty() => return Ok(()),
            Ok(closed) => Vec::from_iter(closed.iter().map(Value::str)).join("; "),
            Err(error) => error.into_message(),
        };
        Err(format!("in database {}, {closed}", self.database))
    }
}
