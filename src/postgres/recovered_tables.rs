//! Copies lost tables from a backup into the running cluster.
//!
//! The backup is restored beside the cluster, see `restored_copy`. There the tables are moved into a schema of their
//! own, without what refers to the outside: a foreign key would lock a table of the running cluster, and a trigger may
//! need functions that are gone. `pg_dump` and `pg_restore` copy this schema in one transaction. Into a new
//! database, they copy more: see [`new_database`].

use std::sync::OnceLock;

use tokio_postgres::Row;
use tokio_util::sync::CancellationToken;

use crate::cluster::backup::RestorePhase;
use crate::cluster::recovery::{RecoveredTable, RecoveredTables, TableSelection};

use super::PgError;
use super::connection::{CONNECT_LIMIT, PgSession, describe};
use super::installation::Installation;
use super::isolated_server::IsolatedServer;
use super::leftovers::marked;
use super::pgpass::ConnParams;
use super::programs::Program;
use super::restored_copy::{RestoreRequest, copy_files, discard, free_bytes, while_there_is_room};

mod new_database;

/// The number of locks that the server of the copy has at least: `pg_dump` locks every table.
const COPY_LOCKS: u64 = 200_000;

const DATABASES: &str = "SELECT datname::text FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY 1";

/// The OID of a table, its kind, and whether an extension owns it.
const TABLE: &str = "SELECT oid, relkind::text, EXISTS (SELECT FROM pg_depend \
                     WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') \
                     FROM pg_class c WHERE oid = to_regclass($1)";

const TABLES_OF_SCHEMA: &str = "SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                                WHERE n.nspname = $1 AND c.relkind IN ('r', 'p') AND NOT EXISTS (SELECT FROM pg_depend \
                                WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')";

/// Tables whose name contains this text, or is part of it.
const SIMILAR: &str = "SELECT format('%I.%I', n.nspname, c.relname) FROM pg_class c \
                       JOIN pg_namespace n ON n.oid = c.relnamespace \
                       WHERE c.relkind IN ('r', 'p') AND n.nspname NOT IN ('pg_catalog', 'information_schema') \
                       AND (strpos(lower(c.relname), $1) > 0 OR strpos($1, lower(c.relname)) > 0) ORDER BY 1 LIMIT 3";

/// Adds the tables, with their partitions, to those to copy.
const TAKE: &str = "INSERT INTO pg_temp.taken SELECT root FROM unnest($1::oid[]) AS roots(root) \
                    UNION SELECT relid::oid FROM unnest($1::oid[]) AS roots(root), pg_partition_tree(root)";

/// The statements that separate the tables from their parents.
const PARENTS: &str = "SELECT format(CASE WHEN c.relispartition THEN 'ALTER TABLE %1$s DETACH PARTITION %2$s' \
                       ELSE 'ALTER TABLE %2$s NO INHERIT %1$s' END, i.inhparent::regclass, i.inhrelid::regclass) \
                       FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid \
                       WHERE i.inhrelid IN (SELECT t FROM taken) AND i.inhparent NOT IN (SELECT t FROM taken)";

/// What refers to objects outside of the tables: a statement that removes it, and its description. The default of a
/// table's own sequence stays.
const REFERENCES: &str = "
    SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname),
           format('foreign key %I of %s', conname, conrelid::regclass)
      FROM pg_constraint WHERE contype = 'f' AND conparentid = 0
       AND conrelid IN (SELECT t FROM taken) AND confrelid NOT IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('DROP TRIGGER %I ON %s', tgname, tgrelid::regclass), format('trigger %I of %s', tgname, tgrelid::regclass)
      FROM pg_trigger WHERE NOT tgisinternal AND tgparentid = 0 AND tgrelid IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('DROP POLICY %I ON %s', polname, polrelid::regclass), format('policy %I of %s', polname, polrelid::regclass)
      FROM pg_policy WHERE polrelid IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('DROP RULE %I ON %s', rulename, ev_class::regclass), format('rule %I of %s', rulename, ev_class::regclass)
      FROM pg_rewrite WHERE rulename <> '_RETURN' AND ev_class IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('ALTER TABLE %s ALTER %I DROP DEFAULT', a.attrelid::regclass, a.attname),
           format('default of column %I of %s', a.attname, a.attrelid::regclass)
      FROM pg_attrdef d JOIN pg_attribute a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
     WHERE a.attgenerated = '' AND d.adrelid IN (SELECT t FROM taken) AND EXISTS (
       SELECT FROM pg_depend p
        WHERE p.classid = 'pg_attrdef'::regclass AND p.objid = d.oid
          AND p.refclassid IN ('pg_proc'::regclass, 'pg_class'::regclass) AND p.refobjid NOT IN (SELECT t FROM taken)
          AND NOT EXISTS (SELECT FROM pg_depend o WHERE o.objid = p.refobjid AND o.deptype IN ('a', 'i')
                             AND o.refobjid IN (SELECT t FROM taken)))";

/// The names of the tables without their partitions, and their sizes. `$2`: the new schema.
const NAMES: &str = "SELECT format('%I.%I', n.nspname, c.relname), format('%I.%I', $2::text, c.relname), \
                     format('%I', n.nspname), (SELECT sum(pg_total_relation_size(part))::int8 FROM \
                     (SELECT c.oid UNION SELECT relid::oid FROM pg_partition_tree(c.oid)) AS parts(part)) \
                     FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = ANY($1) \
                     AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid AND inhparent IN (SELECT t FROM taken)) \
                     ORDER BY 1";

const MOVES: &str = "SELECT format('ALTER TABLE %s SET SCHEMA %I', t::regclass, $1::text) FROM taken";

/// The views and foreign keys outside of the tables that depend on them: a description, the relation, and the name of
/// the key.
const DEPENDENTS: &str = "
    SELECT DISTINCT format('view %s', r.ev_class::regclass), r.ev_class::regclass::text, NULL
      FROM pg_depend d JOIN pg_rewrite r ON d.classid = 'pg_rewrite'::regclass AND r.oid = d.objid
     WHERE r.rulename = '_RETURN' AND d.refclassid = 'pg_class'::regclass AND d.refobjid IN (SELECT t FROM taken)
    UNION ALL
    SELECT format('foreign key %I of %s', conname, conrelid::regclass), conrelid::regclass::text, conname::text
      FROM pg_constraint WHERE contype = 'f' AND conparentid = 0
       AND confrelid IN (SELECT t FROM taken) AND conrelid NOT IN (SELECT t FROM taken)
     ORDER BY 1";

/// Whether the cluster has this relation, and on it the constraint with this name if there is one.
const EXISTS: &str = "SELECT to_regclass($1) IS NOT NULL AND ($2::text IS NULL OR EXISTS \
                      (SELECT FROM pg_constraint WHERE conrelid = to_regclass($1) AND conname = $2))";

/// The columns that probably refer to large objects, which are no part of a table.
const LARGE_OBJECTS: &str = "SELECT format('large objects of column %I of %s', attname, attrelid::regclass) \
                             FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid \
                             WHERE attrelid IN (SELECT t FROM taken) AND attnum > 0 AND attinhcount = 0 \
                             AND typname IN ('oid', 'lo') ORDER BY 1";

/// The number of locks for creating all tables of a schema in one transaction.
const NEEDED_LOCKS: &str = "SELECT count(*) + 2 * count(*) FILTER (WHERE reltoastrelid <> 0) \
                            FROM pg_class WHERE relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $1)";

/// How many locks all clients of a server can hold together.
const ALL_LOCKS: &str = "SELECT current_setting('max_locks_per_transaction')::int8 * \
                         (current_setting('max_connections')::int8 + current_setting('max_prepared_transactions')::int8)";

fn failed(error: tokio_postgres::Error) -> PgError {
    PgError::Query(describe(&error))
}

fn refused(why: impl Into<String>) -> PgError {
    PgError::Refused(why.into())
}

fn texts(rows: &[Row]) -> Vec<String> {
    rows.iter().map(|row| row.get(0)).collect()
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
        (None, _) => return Err(refused(format!("name the database of the tables: {}", databases.join(", ")))),
    };
    selection.dbname = Some(dbname.clone());
    if let Some(name) = &selection.into_database {
        new_database::check_name(&session, name).await?;
        return Ok(selection);
    }
    let session = installation.connect_local(Some(&dbname), "pgherd", CONNECT_LIMIT).await?;
    let query = "SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = $1), \
                 (SELECT min(pubname)::text FROM pg_publication WHERE puballtables)";
    let row = session.query_one(query, &[&selection.into]).await.map_err(failed)?;
    if row.get(0) {
        let schema = &selection.into;
        return Err(refused(format!(
            "database {dbname} has a schema {schema} already; drop it, or choose another name"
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
    (report, recovered): (impl Fn(RestorePhase) + Send + Sync, &OnceLock<RecoveredTables>),
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    discard(installation).await?;
    let work = async |cancel: &CancellationToken| {
        let server = copy_files(installation, wanted, &report, cancel).await?;
        let copy_back = async |_: PgSession| {
            report(RestorePhase::Checking);
            let dbname = selection.dbname.as_deref().unwrap_or_default();
            let copy = server.connect(Some(dbname)).await.map_err(|error| refused(error.message()))?;
            // Large tables are counted.
            copy.batch_execute("SET statement_timeout = 0").await.map_err(failed)?;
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

    /// Copies the database into this one of the cluster, with these options of `pg_dump` and of `pg_restore`.
    async fn load(&self, into: &str, dump: &[&str], restore: &[&str]) -> Result<(), PgError> {
        let file = self.server.runtime_dir.join("tables").display().to_string();
        let options = ["--format=custom", "--compress=1", "--no-publications", "--no-subscriptions", "--file", &file];
        self.run("pg_dump", &self.server.params(Some(self.dbname)), &[&options, dump].concat()).await?;
        let params = ConnParams { dbname: Some(into.to_owned()), ..self.installation.superuser_params() };
        self.run("pg_restore", &params, &[restore, &["--exit-on-error", "--no-tablespaces", &file]].concat()).await
    }

    async fn run(&self, name: &str, params: &ConnParams, args: &[&str]) -> Result<(), PgError> {
        let secrets = params.write_secrets(&self.server.runtime_dir.join("pgpass"))?;
        let program = marked(Program::new(self.installation.program_path(name)), &self.server.data_dir).in_c_locale();
        let program = program.args(args.iter().copied()).arg(format!("--dbname={}", params.text()));
        program.envs(&secrets).run_ok(self.cancel).await.map(drop)
    }
}

/// Copies the tables into a new schema of their database, all or nothing.
async fn copy_schema(transfer: &Transfer<'_>) -> Result<RecoveredTables, PgError> {
    let selection = transfer.selection;
    let live = transfer.installation.connect_local(Some(transfer.dbname), "pgherd", CONNECT_LIMIT).await?;
    let mut found = separate(transfer, Some(&live)).await?;
    found.left_out.extend(texts(&transfer.copy.query(LARGE_OBJECTS, &[]).await.map_err(failed)?));
    let needed = transfer.copy.query_one(NEEDED_LOCKS, &[&selection.into]).await.map_err(failed)?;
    check_locks(needed.get(0), live.query_one(ALL_LOCKS, &[]).await.map_err(failed)?.get(0))?;
    let schema = format!("--schema={}", quoted(&selection.into));
    let loaded =
        transfer.load(transfer.dbname, &[&schema], &["--single-transaction", "--no-owner", "--no-privileges"]).await;
    loaded.map(|()| found).map_err(|error| match error.to_string() {
        why if why.contains("does not exist") => {
            refused(format!("{why}; --into-database also copies the types, functions and extensions"))
        }
        _ => error,
    })
}

/// Moves the tables of the copy into a schema of their own. `live`: their database in the cluster, if it still exists.
async fn separate(transfer: &Transfer<'_>, live: Option<&PgSession>) -> Result<RecoveredTables, PgError> {
    let (session, selection) = (transfer.copy, transfer.selection);
    let selected = selected(session, selection).await?;
    // From here on, all names are written with their schema.
    let begin = "SET search_path = ''; CREATE TEMP TABLE taken (t oid PRIMARY KEY); SET search_path = pg_temp";
    session.batch_execute(begin).await.map_err(failed)?;
    session.execute(TAKE, &[&selected]).await.map_err(failed)?;
    let into = &selection.into;
    let mut tables = Vec::new();
    for row in session.query(NAMES, &[&selected, into]).await.map_err(failed)? {
        let [original, copy, schema] = [0, 1, 2].map(|i| row.get::<_, String>(i));
        let count = session.query_one(&format!("SELECT count(*) FROM {original}"), &[]).await.map_err(failed)?;
        let (rows, bytes, exists) = (count.get(0), row.get(3), exists(live, &original, None).await?);
        tables.push(RecoveredTable { original, copy, schema, rows, bytes, exists });
    }
    transfer.check_room(tables.iter().map(|table| table.bytes).sum())?;
    let mut also_gone = Vec::new();
    for row in session.query(DEPENDENTS, &[]).await.map_err(failed)? {
        if live.is_some() && !exists(live, row.get(1), row.get(2)).await? {
            also_gone.push(row.get(0));
        }
    }
    for statement in texts(&session.query(PARENTS, &[]).await.map_err(failed)?) {
        session.batch_execute(&statement).await.map_err(failed)?;
    }
    let mut left_out = Vec::new();
    for row in session.query(REFERENCES, &[]).await.map_err(failed)? {
        session.batch_execute(row.get(0)).await.map_err(failed)?;
        left_out.push(row.get(1));
    }
    // The backup may contain the result of an earlier recovery.
    let quoted = quoted(into);
    let has_schema = "SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = $1)";
    if session.query_one(has_schema, &[into]).await.map_err(failed)?.get(0) {
        let rename = format!("ALTER SCHEMA {quoted} RENAME TO pgherd_earlier");
        session.batch_execute(&rename).await.map_err(failed)?;
    }
    session.batch_execute(&format!("CREATE SCHEMA {quoted}")).await.map_err(failed)?;
    for statement in texts(&session.query(MOVES, &[into]).await.map_err(failed)?) {
        session.batch_execute(&statement).await.map_err(failed)?;
    }
    Ok(RecoveredTables { dbname: transfer.dbname.to_owned(), tables, left_out, also_gone, database: None })
}

async fn exists(live: Option<&PgSession>, relation: &str, constraint: Option<&str>) -> Result<bool, PgError> {
    let Some(live) = live else { return Ok(false) };
    Ok(live.query_one(EXISTS, &[&relation, &constraint]).await.map_err(failed)?.get(0))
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

/// The OIDs of the tables in the copy.
async fn selected(session: &PgSession, selection: &TableSelection) -> Result<Vec<u32>, PgError> {
    if let Some(schema) = &selection.schema {
        let rows = session.query(TABLES_OF_SCHEMA, &[schema]).await.map_err(failed)?;
        let none = || refused(format!("schema {schema} had no tables at that time"));
        return (!rows.is_empty()).then(|| rows.iter().map(|row| row.get(0)).collect()).ok_or_else(none);
    }
    // A name without a schema means a table in `public`, as for most clients.
    session.batch_execute("SET search_path = public").await.map_err(failed)?;
    let mut found = Vec::new();
    for name in &selection.tables {
        let Some(row) = session.query_opt(TABLE, &[name]).await.map_err(failed)? else {
            let last = name.rsplit('.').next().unwrap_or_default().trim_matches('"').to_lowercase();
            let similar = texts(&session.query(SIMILAR, &[&last]).await.map_err(failed)?).join(", ");
            let hint = if similar.is_empty() { String::new() } else { format!("; there were {similar}") };
            return Err(refused(format!("there was no table {name} at that time{hint}")));
        };
        if !["r", "p"].contains(&row.get::<_, &str>(1)) || row.get(2) {
            return Err(refused(format!(
                "{name} is a view, a foreign table, or part of an extension, and no table; --database copies it"
            )));
        }
        found.push(row.get(0));
    }
    Ok(found)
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
