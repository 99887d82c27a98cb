//! Copies lost tables from a backup into the running cluster.
//!
//! The backup is restored beside the cluster, see `staged_copy`. There the tables are moved into a schema of their
//! own ([`separation`]). `pg_dump` and `pg_restore` copy this schema ([`loading`]), and it gets its name when it is
//! complete. Into a new database, they copy more: see [`new_database`].

use std::sync::OnceLock;

use tokio_postgres::Row;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::backup::RestorePhase;
use pgherd_cluster::lost_tables::{RecoveredTables, TableSelection};

use super::isolated_server::IsolatedServer;
use super::staged_copy::{RestoreRequest, copy_files, discard, free_bytes, while_there_is_room};
use crate::PgError;
use crate::backup::early_drop;
use crate::client::connection::{CONNECT_LIMIT, PgSession, describe};
use crate::installation::Installation;

mod admission;
mod contents;
mod gone_roles;
mod loader;
mod loading;
mod new_database;
mod put_back;
mod separation;
mod user_code;

/// The schema that is filled. If the agent is killed, the next recovery in that database replaces it.
const INCOMPLETE_SCHEMA: &str = "pgherd_incomplete";

/// The settings of the connections to the copy and to the cluster. Event triggers do not fire, and the planner
/// evaluates no checks.
const SESSION: &str = "SET session_replication_role = replica; SET constraint_exclusion = off; SET jit = off";

/// The number of locks that the server of the copy has at least: `pg_dump` locks every table.
const COPY_LOCKS: u64 = 200_000;

const DATABASES: &str = "SELECT datname::text FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY 1";

/// The number of locks for dropping all tables of a schema in one transaction.
const NEEDED_LOCKS: &str = "SELECT count(*) + 2 * count(*) FILTER (WHERE reltoastrelid <> 0) \
                            FROM pg_class WHERE relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $1)";

/// How many locks all clients of a server can hold together.
const ALL_LOCKS: &str = "SELECT current_setting('max_locks_per_transaction')::int8 * \
                         (current_setting('max_connections')::int8 + current_setting('max_prepared_transactions')::int8)";

const HAS_SCHEMA: &str = "SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = $1)";

/// Whether the cluster has this relation, and on it the constraint with this name if there is one.
const EXISTS: &str = "SELECT to_regclass($1) IS NOT NULL AND ($2::text IS NULL OR EXISTS \
                      (SELECT FROM pg_constraint WHERE conrelid = to_regclass($1) AND conname = $2))";

fn failed(error: tokio_postgres::Error) -> PgError {
    PgError::Query(describe(&error))
}

fn refused(why: impl Into<String>) -> PgError {
    PgError::Refused(why.into())
}

fn texts(rows: &[Row]) -> Vec<String> {
    rows.iter().map(|row| row.get(0)).collect()
}

/// See [`EXISTS`]. `live`: the database in the cluster; `None`: it is gone.
async fn exists(live: Option<&PgSession>, relation: &str, constraint: Option<&str>) -> Result<bool, PgError> {
    let Some(live) = live else { return Ok(false) };
    Ok(live.query_one(EXISTS, &[&relation, &constraint]).await.map_err(failed)?.get(0))
}

/// Runs the statement in the first column of each row. Returns the second columns, which describe them.
async fn run_each(session: &PgSession, rows: &[Row]) -> Result<Vec<String>, PgError> {
    for row in rows {
        session.batch_execute(row.get(0)).await.map_err(failed)?;
    }
    Ok(rows.iter().map(|row| row.get(1)).collect())
}

/// Connects to a database of the cluster, for long work.
async fn connect(installation: &Installation, dbname: &str) -> Result<PgSession, PgError> {
    let session = installation.connect_unlimited(Some(dbname)).await?;
    session.batch_execute(SESSION).await.map_err(failed)?;
    Ok(session)
}

/// Names the rows of the unlogged tables `c` that meet this condition.
async fn unlogged(copy: &PgSession, condition: &str) -> Result<Vec<String>, PgError> {
    let query = format!(
        "SELECT format('rows of the unlogged table %s (no backup has them)', c.oid::regclass) FROM pg_class c \
         WHERE relkind = 'r' AND relpersistence = 'u' AND {condition} ORDER BY 1"
    );
    Ok(texts(&copy.query(&query, &[]).await.map_err(failed)?))
}

/// Checks that the tables can be copied into the running cluster, and completes the name of the database.
///
/// # Errors
///
/// Fails with the reason why they cannot, or if the server does not answer.
pub async fn check(installation: &Installation, mut selection: TableSelection) -> Result<TableSelection, PgError> {
    let session = installation.connect(&installation.superuser_params()).await?;
    let databases = texts(&session.query(DATABASES, &[]).await.map_err(failed)?);
    let own: Vec<&String> = databases.iter().filter(|name| *name != "postgres").collect();
    let dbname = match (&selection.dbname, own.as_slice()) {
        (Some(name), _) if databases.contains(name) || selection.into_database.is_some() => name.clone(),
        (Some(name), _) => {
            return Err(refused(format!(
                "there is no database {name}; there are {}. If it was dropped, add --into-database",
                databases.join(", ")
            )));
        }
        (None, []) => "postgres".to_owned(),
        (None, [one]) => (*one).clone(),
        (None, _) => {
            return Err(refused(format!("name the database of the tables with --database: {}", databases.join(", "))));
        }
    };
    selection.dbname = Some(dbname.clone());
    if let Some(name) = &selection.into_database {
        new_database::check_name(&session, name).await?;
        return Ok(selection);
    }
    let session = installation.connect_unlimited(Some(&dbname)).await?;
    let query = "SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = $1), \
                 (SELECT min(pubname)::text FROM pg_publication WHERE puballtables)";
    let row = session.query_one(query, &[&selection.into]).await.map_err(failed)?;
    if row.get(0) {
        let schema = &selection.into;
        return Err(refused(format!(
            "database {dbname} has a schema {schema} already; drop it, or name another one with --into"
        )));
    }
    if let Some(publication) = row.get::<_, Option<String>>(1) {
        return Err(refused(format!(
            "publication {publication} in database {dbname} contains all tables, and its subscriptions would stop, \
             because they do not have the new ones; add --into-database {dbname}_recovered"
        )));
    }
    Ok(selection)
}

/// Whether the server has the schema or the database for these tables, and that is not an incomplete one.
pub async fn are_copied(installation: &Installation, selection: &TableSelection) -> Result<bool, PgError> {
    if let Some(name) = &selection.into_database {
        return new_database::is_complete(&installation.connect(&installation.superuser_params()).await?, name).await;
    }
    let session = installation.connect_local(selection.dbname.as_deref(), "pgherd", CONNECT_LIMIT).await?;
    Ok(session.query_one(HAS_SCHEMA, &[&selection.into]).await.map_err(failed)?.get(0))
}

/// Restores a backup beside the cluster, and copies tables from it into the cluster. Sets `recovered` as soon as the
/// cluster has them.
///
/// # Errors
///
/// Fails if the backup cannot be restored, if it does not have the tables, or if they cannot be copied. In any case,
/// the caller must discard the restored copy.
pub async fn copy(
    installation: &Installation,
    wanted: &RestoreRequest,
    selection: &TableSelection,
    report: impl Fn(RestorePhase) + Send + Sync,
    recovered: &OnceLock<RecoveredTables>,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    discard(installation).await?;
    let work = async |cancel: &CancellationToken| {
        let server = copy_files(installation, wanted, &report, cancel).await?;
        let copy_back = async |session: PgSession| {
            report(RestorePhase::Checking);
            let dbname = selection.dbname.as_deref().unwrap_or_default();
            early_drop::check(&session, &wanted.target, Some(dbname)).await?;
            let copy = server.connect(Some(dbname)).await.map_err(|error| refused(error.message()))?;
            copy.batch_execute(SESSION).await.map_err(failed)?;
            user_code::disable(&copy).await?;
            let transfer = Transfer { installation, server: &server, copy: &copy, dbname, selection, cancel };
            let found = match &selection.into_database {
                Some(name) => new_database::copy(&transfer, name).await?,
                None => copy_schema(&transfer).await?,
            };
            let _ = recovered.set(found);
            Ok(())
        };
        server.run(&[&lock_setting(installation)], copy_back, cancel).await
    };
    while_there_is_room(installation, false, work, cancel).await
}

/// The setting that gives the server of the copy enough locks. Its WAL needs at least those of the cluster.
fn lock_setting(installation: &Installation) -> String {
    let config = installation.config();
    let number =
        |name: &str| config.parameters.get(name).and_then(|value| value.parse::<u64>().ok()).unwrap_or(1).max(1);
    format!(
        "max_locks_per_transaction={}",
        number("max_locks_per_transaction").max(COPY_LOCKS / number("max_connections"))
    )
}

/// The way from a database of the restored copy into the cluster.
struct Transfer<'a> {
    installation: &'a Installation,
    server: &'a IsolatedServer<'a>,
    /// A connection to the database `dbname` of the copy.
    copy: &'a PgSession,
    dbname: &'a str,
    selection: &'a TableSelection,
    cancel: &'a CancellationToken,
}

impl Transfer<'_> {
    fn check_room(&self, bytes: i64) -> Result<(), PgError> {
        self.selection.check_room(bytes.unsigned_abs(), free_bytes(&self.installation.data_dir())).map_err(refused)
    }
}

/// Copies the tables into a new schema of their database, all or nothing.
async fn copy_schema(transfer: &Transfer<'_>) -> Result<RecoveredTables, PgError> {
    let Transfer { installation, copy, dbname, selection, .. } = *transfer;
    let live = connect(installation, dbname).await?;
    let run = async |statement: String| live.batch_execute(&statement).await.map_err(failed);
    let reset = async || run(format!("DROP SCHEMA IF EXISTS {INCOMPLETE_SCHEMA} CASCADE")).await;
    let gone = gone_roles::replace(copy, &live).await?;
    let filled = async {
        let separated = separation::separate(transfer, Some(&live), INCOMPLETE_SCHEMA).await?;
        let needed = copy.query_one(NEEDED_LOCKS, &[&INCOMPLETE_SCHEMA]).await.map_err(failed)?;
        check_locks(needed.get(0), live.query_one(ALL_LOCKS, &[]).await.map_err(failed)?.get(0))?;
        reset().await?;
        let loaded = loading::load(transfer, dbname, Some(INCOMPLETE_SCHEMA), reset()).await?;
        let mut found = separated.with_rows(&loaded.rows);
        found.left_out.extend(loaded.left_out.iter().map(|it| it.replace(INCOMPLETE_SCHEMA, &selection.into)));
        found.warnings.extend(gone_roles::drop_unused(&live, &gone).await?);
        found.warnings.extend(user_code::warning(&live, INCOMPLETE_SCHEMA, &found.tables).await?);
        run(format!("ALTER SCHEMA {INCOMPLETE_SCHEMA} RENAME TO {}", quoted(&selection.into))).await?;
        Ok::<_, PgError>(found)
    };
    let error = match filled.await {
        Ok(found) => return Ok(found),
        Err(error) => error,
    };
    if let Err(left) = reset().await.and(gone_roles::drop_unused(&live, &gone).await) {
        return Err(with_leftover(&error, &format!("schema {INCOMPLETE_SCHEMA}"), &left));
    }
    match error.to_string() {
        why if why.contains("does not exist") => {
            Err(refused(format!("{why}; --into-database also copies the types, functions and extensions")))
        }
        _ => Err(error),
    }
}

/// The error of a recovery that could not remove `what` it has created either.
fn with_leftover(error: &PgError, what: &str, why: &PgError) -> PgError {
    refused(format!("{error}; the incomplete {what} may be left ({why}), and the next attempt replaces it"))
}

/// Leaves half of the lock table to the clients: if it is full, their statements fail.
fn check_locks(needed: i64, all: i64) -> Result<(), PgError> {
    match needed > all / 2 {
        true => Err(refused(format!(
            "the tables need {needed} locks in one transaction, of {all} for all clients; select fewer tables, or \
             add --into-database"
        ))),
        false => Ok(()),
    }
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_lock_table_is_left_to_the_clients() {
        assert!(check_locks(3_200, 6_400).is_ok());
        let why = check_locks(3_201, 6_400).unwrap_err().to_string();
        assert!(why.contains("select fewer tables"), "{why}");
    }
}
