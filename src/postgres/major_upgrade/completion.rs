//! The work that `pg_upgrade` leaves: it updates no extension, and rebuilds no index whose order has changed. Nothing
//! here has a time limit, and what fails is named while the rest goes on.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_postgres::error::SqlState;
use tokio_util::sync::CancellationToken;

use crate::cluster::upgrade::{FaultyIndex, UpgradeChange, UpgradeObstacle};
use crate::io::files::replace;
use crate::postgres::connection::{CONNECT_LIMIT, PgSession, describe};
use crate::postgres::installation::Installation;
use crate::postgres::isolated_server::{remove_runtime_files, write_runtime_files};
use crate::postgres::{PgError, blocking, restored_copy, version};

use super::{KEEPS_STATISTICS, databases, failed};

/// Holds the [`OldFacts`] in the leader's new data directory until the work is over. Copies leave out names that begin
/// with `pgsql_tmp`.
pub(super) const FACTS_FILE: &str = "pgsql_tmp.pgherd-completion";

/// The first version with the version of a database's collation.
const HAS_DATABASE_COLLATIONS: u32 = 150_000;

/// The first version whose text search uses the database's collation instead of libc.
const SEARCHES_BY_COLLATION: u32 = 180_000;

/// They override what the owner of a database or a role has set.
const SESSION: &str =
    "SET ROLE NONE; SET statement_timeout = 0; SET lock_timeout = 0; SET default_transaction_read_only = off";

const OLD_EXTENSIONS: &str = "SELECT format('ALTER EXTENSION %I UPDATE', name), name::text, installed_version::text, \
     default_version::text FROM pg_available_extensions WHERE installed_version <> default_version ORDER BY 2";

/// The predefined collations that something uses, with their versions.
const USED_COLLATIONS: &str = "SELECT collname::text, collversion FROM pg_collation c WHERE oid < 16384 \
     AND collversion IS NOT NULL AND EXISTS (SELECT FROM pg_depend WHERE (refclassid, refobjid) = ('pg_collation'::regclass, c.oid))";

const OUTDATED_INDEXES: &str = include_str!("outdated.sql");

/// The statement that records the new version of the database's collation, if that has changed.
const DATABASE_COLLATION: &str = "SELECT format('ALTER DATABASE %I REFRESH COLLATION VERSION', datname) FROM pg_database \
     WHERE datname = current_database() AND datcollversion <> pg_database_collation_actual_version(oid)";

const COLLATIONS: &str = "SELECT format('ALTER COLLATION %s.%I REFRESH VERSION', collnamespace::regnamespace, collname) \
     FROM pg_collation WHERE oid >= 16384 AND collversion <> pg_collation_actual_version(oid)";

/// The statements that drop what a failed concurrent rebuild of the index `$1` has left.
const LEFTOVERS: &str = "SELECT format('DROP INDEX CONCURRENTLY %s', c.oid::regclass) FROM pg_index i \
     JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_index original ON original.indrelid = i.indrelid \
     WHERE original.indexrelid = $1 AND NOT i.indisvalid AND relname ~ '_cc(new|old)[0-9]*$'";

/// The statement that checks an index, for each B-tree whose content depends on a collation or an expression.
const CHECKS: &str = "SELECT indexrelid, format('SELECT %s.bt_index_check(%L::regclass, true)', \
     (SELECT extnamespace::regnamespace FROM pg_extension WHERE extname = 'amcheck'), indexrelid) \
     FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_am a ON a.oid = relam \
     WHERE indexrelid >= 16384 AND amname = 'btree' AND relkind = 'i' AND indisvalid AND relpersistence <> 't' \
     AND (indexprs IS NOT NULL OR indpred IS NOT NULL OR NOT indcollation::oid[] <@ ARRAY[0, 950, 951]::oid[])";

/// What only the old server knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct OldFacts {
    /// Its major version, such as 150000.
    pub(super) version: u32,
    /// For each database, the names of the predefined collations in use, and their versions.
    collations: BTreeMap<String, (Vec<String>, Vec<String>)>,
    /// The indexes in which a rehearsal has found faults with the new version.
    pub faulty: Vec<FaultyIndex>,
}

impl OldFacts {
    /// Reads them from the running server.
    pub async fn read(installation: &Installation) -> Result<Self, PgError> {
        let session = installation.connect(&installation.superuser_params()).await?;
        let mut facts =
            Self { version: version::of_data_dir(&installation.data_dir()).unwrap_or_default(), ..Self::default() };
        for database in databases(&session).await? {
            let rows = connect(installation, &database).await?.query(USED_COLLATIONS, &[]).await.map_err(failed)?;
            let pairs = rows.iter().map(|row| (row.get::<_, String>(0), row.get::<_, String>(1)));
            facts.collations.insert(database, pairs.unzip());
        }
        Ok(facts)
    }

    /// Stores them with the prepared data, for the next agent if this one ends.
    pub async fn store(&self, installation: &Installation) -> Result<(), PgError> {
        let (path, text) =
            (restored_copy::directory(&installation.data_dir()).join(FACTS_FILE), serde_json::json!(self).to_string());
        let failed = |path: &Path, source| PgError::Io { path: path.display().to_string(), source };
        blocking(move || replace(&path, text.as_bytes(), 0o600).map_err(|source| failed(&path, source))).await
    }

    /// Those of an upgrade whose work is not over. Blocks.
    pub fn pending(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(data_dir.join(FACTS_FILE)).ok()?).ok()
    }
}

/// What was done, and what has failed.
#[derive(Debug, Default)]
pub struct Completion {
    /// What was done.
    pub changes: Vec<UpgradeChange>,
    /// What has failed, each with the statement that repeats it.
    pub remaining: Vec<UpgradeObstacle>,
}

async fn connect(installation: &Installation, database: &str) -> Result<PgSession, PgError> {
    let session = installation.connect_local(Some(database), "pgherd", CONNECT_LIMIT).await?;
    session.batch_execute(SESSION).await.map_err(failed)?;
    Ok(session)
}

/// Writes something that leaves no trace, and waits for the standbys as a client's commit does.
pub async fn commit(installation: &Installation) -> Result<(), PgError> {
    let session = installation.connect(&installation.superuser_params()).await?;
    let write = "SET session_replication_role = replica; CREATE TEMP TABLE pgherd_first_commit () ON COMMIT DROP";
    session.batch_execute(SESSION).await.map_err(failed)?;
    session.batch_execute(write).await.map_err(failed)
}

/// Does what remains after an upgrade, while clients use the server: updates extensions, rebuilds indexes, and collects
/// statistics.
pub async fn complete(installation: &Installation, old: &OldFacts, cancel: &CancellationToken) -> Completion {
    let to = version::of_data_dir(&installation.data_dir()).unwrap_or_default();
    let mut completion = Completion::default();
    for database in old.collations.keys() {
        let refreshed = async {
            let session = &connect(installation, database).await?;
            Refresh { session, database, old, to, has_clients: true }.run(&mut completion).await
        };
        if let Err(error) = refreshed.await {
            let what = format!("it is not known whether its extensions and indexes are up to date: {error}");
            let solution = Some(format!("REINDEX DATABASE {}", postgres_protocol::escape::escape_identifier(database)));
            completion.remaining.push(UpgradeObstacle { database: Some(database.clone()), what, solution });
        }
    }
    if let Err(error) = analyze(installation, to, cancel).await {
        let (what, solution) =
            (format!("the planner's statistics are not complete: {error}"), "vacuumdb --all --analyze-only");
        completion.remaining.push(UpgradeObstacle { database: None, what, solution: Some(solution.to_owned()) });
    }
    if !cancel.is_cancelled() {
        let path = installation.data_dir().join(FACTS_FILE);
        let remove =
            move || fs::remove_file(&path).map_err(|source| PgError::Io { path: path.display().to_string(), source });
        if let Err(error) = blocking(remove).await {
            tracing::warn!("the next agent may repeat the work after the upgrade: {error}");
        }
    }
    completion
}

async fn analyze(installation: &Installation, to: u32, cancel: &CancellationToken) -> Result<(), PgError> {
    let params = installation.superuser_params();
    let secrets = params.write_secrets(&write_runtime_files(installation).await?.join("pgpass"))?;
    let only_missing: &[&str] = if to >= KEEPS_STATISTICS { &["--missing-stats-only"] } else { &[] };
    let vacuumdb =
        installation.tool("vacuumdb").args(["--all", "--analyze-in-stages"]).args(only_missing.iter().copied());
    let vacuumdb =
        vacuumdb.env("PGOPTIONS", "-c statement_timeout=0 -c lock_timeout=0 -c default_transaction_read_only=off");
    let analysed = vacuumdb.arg(format!("--maintenance-db={}", params.text())).envs(&secrets).run_ok(cancel).await;
    remove_runtime_files(&installation.data_dir());
    analysed.map(drop)
}

/// The work in one database.
pub(super) struct Refresh<'a> {
    pub session: &'a PgSession,
    pub database: &'a str,
    pub old: &'a OldFacts,
    /// The new major version.
    pub to: u32,
    /// Their writes must not be blocked.
    pub has_clients: bool,
}

impl Refresh<'_> {
    pub(super) async fn run(&self, completion: &mut Completion) -> Result<(), PgError> {
        self.session.batch_execute(SESSION).await.map_err(failed)?;
        self.update_extensions(completion).await?;
        self.rebuild_indexes(completion).await
    }

    fn change(&self, what: String) -> UpgradeChange {
        UpgradeChange { database: Some(self.database.to_owned()), what }
    }

    fn failure(&self, what: String, statement: &str) -> UpgradeObstacle {
        let solution =
            if self.has_clients { statement } else { "correct that, or drop it and create it again after the upgrade" };
        UpgradeObstacle { database: Some(self.database.to_owned()), what, solution: Some(solution.to_owned()) }
    }

    async fn statements(&self, query: &str) -> Result<Vec<String>, PgError> {
        Ok(self.session.query(query, &[]).await.map_err(failed)?.iter().map(|row| row.get(0)).collect())
    }

    async fn update_extensions(&self, completion: &mut Completion) -> Result<(), PgError> {
        for row in self.session.query(OLD_EXTENSIONS, &[]).await.map_err(failed)? {
            let [statement, name, old, new] = [0, 1, 2, 3].map(|i| row.get::<_, String>(i));
            let Err(error) = self.session.batch_execute(&statement).await else {
                completion.changes.push(self.change(format!("extension {name} is updated: {old} -> {new}")));
                continue;
            };
            let what = format!("extension {name} stays at {old}: {}", describe(&error));
            match error.code() {
                // Its makers offer no update.
                Some(&SqlState::INVALID_PARAMETER_VALUE) => completion.changes.push(self.change(what)),
                _ => completion.remaining.push(self.failure(what, &statement)),
            }
        }
        Ok(())
    }

    async fn rebuild_indexes(&self, completion: &mut Completion) -> Result<(), PgError> {
        let has_versions = self.to >= HAS_DATABASE_COLLATIONS;
        let of_database = if has_versions { self.statements(DATABASE_COLLATION).await? } else { Vec::new() };
        let (names, versions) = self.old.collations.get(self.database).cloned().unwrap_or_default();
        let is_search_changed = self.old.version < SEARCHES_BY_COLLATION && self.to >= SEARCHES_BY_COLLATION;
        let faulty = self.old.faulty.iter().filter(|index| index.database == self.database);
        let (faulty, is_default_changed): (Vec<u32>, _) =
            (faulty.map(|index| index.oid).collect(), !of_database.is_empty());
        let indexes = self
            .session
            .query(OUTDATED_INDEXES, &[&names, &versions, &is_search_changed, &faulty, &is_default_changed])
            .await;
        let (indexes, began, mut rebuilt) = (indexes.map_err(failed)?, Instant::now(), 0);
        for row in &indexes {
            let (oid, name, is_concurrent): (u32, &str, bool) = (row.get(0), row.get(1), row.get(2));
            let statement =
                format!("REINDEX INDEX {}{name}", if self.has_clients && is_concurrent { "CONCURRENTLY " } else { "" });
            let Err(error) = self.session.batch_execute(&statement).await else {
                rebuilt += 1;
                continue;
            };
            let what = format!("index {name} may give wrong answers, and cannot be rebuilt: {}", describe(&error));
            completion.remaining.push(self.failure(what, &statement));
            for leftover in self.session.query(LEFTOVERS, &[&oid]).await.map_err(failed)? {
                self.session.batch_execute(leftover.get(0)).await.map_err(failed)?;
            }
        }
        if rebuilt > 0 {
            let took = began.elapsed().as_secs_f64();
            let what = format!("indexes that the new version reads differently are rebuilt: {rebuilt}, in {took:.1} s");
            completion.changes.push(self.change(what));
        }
        // Until then, PostgreSQL warns each client.
        if rebuilt == indexes.len() {
            for statement in self.statements(COLLATIONS).await?.into_iter().chain(of_database) {
                self.session.batch_execute(&statement).await.map_err(failed)?;
            }
        }
        Ok(())
    }
}

/// Compares the indexes of a copy's database with their tables. Returns those with faults; `None`: `amcheck` is not
/// installed.
pub(super) async fn faulty_indexes(session: &PgSession, database: &str) -> Result<Option<Vec<FaultyIndex>>, PgError> {
    session.batch_execute(SESSION).await.map_err(failed)?;
    let create = "SET session_replication_role = replica; CREATE EXTENSION IF NOT EXISTS amcheck SCHEMA pg_catalog; \
                  RESET session_replication_role";
    if session.batch_execute(create).await.is_err() {
        return Ok(None);
    }
    let mut faulty = Vec::new();
    for row in session.query(CHECKS, &[]).await.map_err(failed)? {
        let code = session.batch_execute(row.get(1)).await.err().and_then(|error| error.code().cloned());
        if code.is_some_and(|code| [SqlState::INDEX_CORRUPTED, SqlState::DATA_CORRUPTED].contains(&code)) {
            faulty.push(FaultyIndex { database: database.to_owned(), oid: row.get(0) });
        }
    }
    Ok(Some(faulty))
}
