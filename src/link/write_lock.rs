//! Keeps superusers from writing to a side that a cut-over has closed.

use postgres_protocol::escape::escape_identifier;

use super::database::LinkDatabase;
use super::error::LinkError;

/// The connection limit of the database, which is the first lock of a closed side.
pub(super) const LIMIT: &str = "(SELECT datconnlimit FROM pg_database WHERE datname = current_database())";

/// Whether the link has made the database read-only. The spelling of the value tells the link's setting from a user's.
const IS_LOCKED: &str = "EXISTS (SELECT FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase \
    WHERE datname = current_database() AND setrole = 0 AND 'default_transaction_read_only=YES' = ANY (setconfig))";

/// Whether the link may make it read-only. A user's setting must survive, and a trigger that fires for arriving rows
/// may have to write.
const MAY_LOCK: &str = "NOT EXISTS (SELECT FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase, \
      unnest(setconfig) it WHERE datname = current_database() AND setrole = 0 \
      AND it ~ '^default_transaction_read_only=' \
    UNION ALL SELECT FROM pg_trigger WHERE tgenabled IN ('A', 'R'))";

/// The second lock of a closed side: the default `default_transaction_read_only`. Unlike the connection limit, it also
/// stops a superuser, unless that asks for a transaction with `READ WRITE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteLock {
    On,
    Off,
}

impl WriteLock {
    /// The PL/pgSQL that puts the present database into this state.
    pub(super) fn statement(self) -> String {
        let (condition, change) = match self {
            Self::On => (MAY_LOCK, "SET default_transaction_read_only = ''YES''"),
            Self::Off => (IS_LOCKED, "RESET default_transaction_read_only"),
        };
        format!("IF {condition} THEN EXECUTE format('ALTER DATABASE %I {change}', current_database()); END IF;")
    }

    /// These statements, as an operator can run them.
    pub(super) fn passed_by(self, statements: &str) -> String {
        match self {
            Self::On => format!("BEGIN READ WRITE; {statements}; COMMIT"),
            Self::Off => statements.to_owned(),
        }
    }

    /// The statements with which an operator opens a database.
    pub(super) fn opening(self, dbname: &str, limit: i32) -> String {
        let alter = format!("ALTER DATABASE {}", escape_identifier(dbname));
        let reset = (self == Self::On).then(|| format!("; {alter} RESET default_transaction_read_only"));
        self.passed_by(&format!("{alter} CONNECTION LIMIT {limit}{}", reset.unwrap_or_default()))
    }
}

impl LinkDatabase {
    /// The end of an advice with statements for this side: how its role gets into the closed database.
    pub(super) async fn way_in(&self) -> Result<&'static str, LinkError> {
        let is_barred = !self.facts().await?.is_superuser && self.value(&format!("{LIMIT} = 0")).await?;
        Ok(if is_barred {
            "; to log in to the closed database, add replication=database to the connection string"
        } else {
            ""
        })
    }

    pub(super) async fn lock(&self) -> Result<WriteLock, LinkError> {
        Ok(if self.value(IS_LOCKED).await? { WriteLock::On } else { WriteLock::Off })
    }
}
