//! Brings one upgraded database up to date: `pg_upgrade` updates no extension, and rebuilds no index whose order has
//! changed. Nothing here has a time limit, and what fails is named while the rest goes on.

use tokio::time::Instant;
use tokio_postgres::error::SqlState;
use tokio_util::sync::CancellationToken;

use crate::PgError;
use crate::client::connection::{PgSession, describe};
use pgherd_cluster::upgrade::{OldDatabase, OutdatedIndex, UpgradeChange, UpgradeObstacle};
use pgherd_config::backup::shell_quote;

use super::failed;
use super::stored_rows::{RowCheck, StoredRows, TextChanges};

/// The first version with the version of a database's collation.
const HAS_DATABASE_COLLATIONS: u32 = 150_000;

/// The first version whose text search uses the database's collation instead of libc.
const SEARCHES_BY_COLLATION: u32 = 180_000;

const OLD_EXTENSIONS: &str = "SELECT format('ALTER EXTENSION %I UPDATE', name), name::text, installed_version::text, \
     default_version::text FROM pg_available_extensions WHERE installed_version <> default_version ORDER BY 2";

/// The predefined collations that something uses, with their versions.
const USED_COLLATIONS: &str = "SELECT collname::text, collversion FROM pg_collation c WHERE oid < 16384 \
     AND collversion IS NOT NULL AND EXISTS (SELECT FROM pg_depend WHERE (refclassid, refobjid) = ('pg_collation'::regclass, c.oid))";

/// The collations that have another version now, and whether the database does without libc. `$1`, `$2`: the names
/// and old versions of the predefined ones, which `initdb` has created anew.
const CHANGED_COLLATIONS: &str = "SELECT ARRAY(SELECT c.oid FROM pg_collation c \
       LEFT JOIN unnest($1::text[], $2::text[]) AS old (name, version) ON name = collname AND c.oid < 16384 \
       WHERE collprovider <> 'd' AND (c.oid >= 16384 OR name IS NOT NULL) \
       AND coalesce(version, collversion) <> pg_collation_actual_version(c.oid)), \
     (to_jsonb(d) ->> 'datlocprovider' <> 'c') IS TRUE FROM pg_database d WHERE datname = current_database()";

/// The OID that stands for the collation of the database.
const DEFAULT_COLLATION: u32 = 100;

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

/// The function of `amcheck` that can also read the table. The first version of the extension lacks it.
const CHECKER: &str = "SELECT p.oid FROM pg_proc p JOIN pg_depend ON (classid, objid, deptype) = (p.tableoid, p.oid, 'e') \
     JOIN pg_extension e ON e.oid = refobjid WHERE extname = 'amcheck' AND proname = 'bt_index_check' AND pronargs = 2";

/// The statement that checks the order of each B-tree. One whose content depends on a collation or an expression is
/// also compared with its table. Users may create functions in the schema of `amcheck`, so the call has the exact types
/// of the extension's function, whose OID is `$1`.
const CHECKS: &str = "SELECT indexrelid, format('SELECT %s(%L::regclass, %L::bool)', $1::oid::regproc, indexrelid, \
     indexprs IS NOT NULL OR indpred IS NOT NULL OR NOT indcollation::oid[] <@ ARRAY[0, 950, 951]::oid[]) \
     FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_am a ON a.oid = relam \
     WHERE indexrelid >= 16384 AND amname = 'btree' AND relkind = 'i' AND indisvalid AND relpersistence <> 't'";

/// What was done, and what has failed.
#[derive(Debug, Default)]
pub struct Completion {
    /// What was done.
    pub changes: Vec<UpgradeChange>,
    /// What has failed, each with the statement that repeats it.
    pub remaining: Vec<UpgradeObstacle>,
}

/// Reads what only the old server knows about the database of `session`.
pub(super) async fn old_database(session: &PgSession) -> Result<OldDatabase, PgError> {
    let rows = session.query(USED_COLLATIONS, &[]).await.map_err(failed)?;
    Ok(OldDatabase { collations: rows.iter().map(|row| (row.get(0), row.get(1))).collect(), faulty: Vec::new() })
}

/// The work in one database.
pub(super) struct Refresh<'a> {
    pub session: &'a PgSession,
    pub database: &'a str,
    pub old: &'a OldDatabase,
    /// The old and the new major version.
    pub versions: (u32, u32),
    /// Their writes must not be blocked.
    pub has_clients: bool,
}

impl Refresh<'_> {
    /// Returns the indexes that could not be rebuilt. After `cancel`, no further one is tried. `accepted`: the objects
    /// whose rows the operator will repair.
    pub(super) async fn run(
        &self,
        accepted: &[String],
        completion: &mut Completion,
        cancel: &CancellationToken,
    ) -> Result<Vec<OutdatedIndex>, PgError> {
        self.update_extensions(completion).await?;
        let left = self.rebuild_indexes(completion, cancel).await?;
        if self.name_misfits(accepted, completion, cancel).await? {
            let statements = self.version_statements().await?.join("; ");
            let what = "after these repairs, PostgreSQL still warns of the changed collations".to_owned();
            completion
                .remaining
                .extend((self.has_clients && !statements.is_empty()).then(|| self.failure(what, &statements)));
        } else if left.is_empty() {
            self.record_collation_versions().await?;
        }
        Ok(left)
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

    /// The statement that records the new version of the database's collation, if that has changed.
    async fn database_collation(&self) -> Result<Vec<String>, PgError> {
        let has_versions = self.versions.1 >= HAS_DATABASE_COLLATIONS;
        if has_versions { self.statements(DATABASE_COLLATION).await } else { Ok(Vec::new()) }
    }

    async fn text_changes(&self) -> Result<TextChanges, PgError> {
        let (names, versions): (Vec<&String>, Vec<&String>) = self.old.collations.iter().unzip();
        let row = self.session.query_one(CHANGED_COLLATIONS, &[&names, &versions]).await.map_err(failed)?;
        let mut collations: Vec<u32> = row.get(0);
        collations.extend(self.database_collation().await?.first().map(|_| DEFAULT_COLLATION));
        let has_new_search = self.versions.0 < SEARCHES_BY_COLLATION && self.versions.1 >= SEARCHES_BY_COLLATION;
        Ok(TextChanges { collations, is_search_changed: has_new_search && row.get(1) })
    }

    /// Names the rows that do not fit the new collations. Returns whether there are any.
    async fn name_misfits(
        &self,
        accepted: &[String],
        completion: &mut Completion,
        cancel: &CancellationToken,
    ) -> Result<bool, PgError> {
        let known = completion.remaining.len();
        for stored in StoredRows::list(self.session, &self.text_changes().await?).await? {
            let StoredRows { name, fault, repair, .. } = &stored;
            let checked = match cancel.is_cancelled() {
                true => RowCheck::Failed("the upgrade was cancelled".to_owned()),
                false => stored.check(self.session).await?,
            };
            let (what, is_obstacle) = match checked {
                RowCheck::Counted(0) => continue,
                RowCheck::Counted(rows) => (format!("rows of {name} {fault} ({rows})"), !accepted.contains(name)),
                RowCheck::Impossible => (format!("rows of {name} {fault}"), false),
                RowCheck::Failed(why) => (format!("it is not known whether rows of {name} {fault} ({why})"), false),
            };
            let solution = match self.has_clients {
                true => repair.clone(),
                false => format!("--accept-loss {}; the upgrade then prints the repair", shell_quote(name)),
            };
            if is_obstacle {
                let database = Some(self.database.to_owned());
                completion.remaining.push(UpgradeObstacle { database, what, solution: Some(solution) });
            } else {
                completion.changes.push(self.change(format!("{what}; after the upgrade: {repair}")));
            }
        }
        Ok(completion.remaining.len() > known)
    }

    /// The indexes that may give wrong answers, with their OIDs.
    pub(super) async fn outdated(&self) -> Result<Vec<(u32, OutdatedIndex)>, PgError> {
        let TextChanges { collations, is_search_changed } = self.text_changes().await?;
        let rows = self.session.query(OUTDATED_INDEXES, &[&collations, &is_search_changed, &self.old.faulty]).await;
        let index = |row: &tokio_postgres::Row| {
            let (database, is_concurrent) = (self.database.to_owned(), self.has_clients && row.get(2));
            (row.get(0), OutdatedIndex { database, name: row.get(1), file: row.get(3), is_concurrent })
        };
        Ok(rows.map_err(failed)?.iter().map(index).collect())
    }

    async fn rebuild_indexes(
        &self,
        completion: &mut Completion,
        cancel: &CancellationToken,
    ) -> Result<Vec<OutdatedIndex>, PgError> {
        let (began, mut rebuilt, mut left) = (Instant::now(), 0, Vec::new());
        for (oid, index) in self.outdated().await? {
            let Some(why) = self.rebuild(oid, &index, completion, cancel).await? else {
                rebuilt += 1;
                continue;
            };
            let what = format!("index {} may give wrong answers, and cannot be rebuilt: {why}", index.name);
            completion.remaining.push(self.failure(what, &index.reindex()));
            left.push(index);
        }
        if rebuilt > 0 {
            let took = began.elapsed().as_secs_f64();
            let what = format!("indexes that the new version reads differently are rebuilt: {rebuilt}, in {took:.1} s");
            completion.changes.push(self.change(what));
        }
        Ok(left)
    }

    /// Returns why it has failed, if it has.
    async fn rebuild(
        &self,
        oid: u32,
        index: &OutdatedIndex,
        completion: &mut Completion,
        cancel: &CancellationToken,
    ) -> Result<Option<String>, PgError> {
        if cancel.is_cancelled() {
            return Ok(Some("the upgrade was cancelled".to_owned()));
        }
        // An earlier leader may have been interrupted.
        self.drop_leftovers(oid, completion).await?;
        let Err(error) = self.session.batch_execute(&index.reindex()).await else { return Ok(None) };
        self.drop_leftovers(oid, completion).await?;
        Ok(Some(describe(&error)))
    }

    async fn drop_leftovers(&self, oid: u32, completion: &mut Completion) -> Result<(), PgError> {
        for leftover in self.session.query(LEFTOVERS, &[&oid]).await.map_err(failed)? {
            let statement = leftover.get(0);
            if let Err(error) = self.session.batch_execute(statement).await {
                let what = format!("an invalid copy of an index is left: {}", describe(&error));
                completion.remaining.push(self.failure(what, statement));
            }
        }
        Ok(())
    }

    async fn version_statements(&self) -> Result<Vec<String>, PgError> {
        Ok([self.statements(COLLATIONS).await?, self.database_collation().await?].concat())
    }

    /// Only when no index is outdated any more. Until then, PostgreSQL warns each client.
    pub(super) async fn record_collation_versions(&self) -> Result<(), PgError> {
        for statement in self.version_statements().await? {
            self.session.batch_execute(&statement).await.map_err(failed)?;
        }
        Ok(())
    }
}

/// Compares the indexes of a copy's database with their tables. Returns the OIDs of those with faults; `None`:
/// `amcheck` is not installed.
pub(super) async fn faulty_indexes(session: &PgSession) -> Result<Option<Vec<u32>>, PgError> {
    let create = "SET session_replication_role = replica; CREATE EXTENSION IF NOT EXISTS amcheck SCHEMA pg_catalog; \
                  RESET session_replication_role";
    if session.batch_execute(create).await.is_err() {
        return Ok(None);
    }
    let Some(checker) = session.query_opt(CHECKER, &[]).await.map_err(failed)? else { return Ok(None) };
    let (checker, mut faulty): (u32, _) = (checker.get(0), Vec::new());
    for row in session.query(CHECKS, &[&checker]).await.map_err(failed)? {
        let code = session.batch_execute(row.get(1)).await.err().and_then(|error| error.code().cloned());
        if code.is_some_and(|code| [SqlState::INDEX_CORRUPTED, SqlState::DATA_CORRUPTED].contains(&code)) {
            faulty.push(row.get(0));
        }
    }
    Ok(Some(faulty))
}
