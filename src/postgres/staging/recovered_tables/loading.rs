//! Loads a dump of the restored copy into a database of the cluster, and counts the rows that have arrived.
//!
//! A superuser restores most entries. The [`loader`] restores those that can call user-defined functions, with the
//! privileges of the object's owner.

use std::collections::{BTreeMap, HashMap};
use std::fs;

use crate::client::connection::PgSession;
use crate::client::limits::UNLIMITED_FILES;
use crate::client::pgpass::ConnParams;
use crate::processes::leftovers::marked;
use crate::processes::programs::Program;
use crate::{PgError, blocking};

use super::contents::{self, Delegation, Run, TocEntry};
use super::user_code::Distrust;
use super::{Transfer, admission, connect, failed, loader, refused, texts, user_code};

/// The tables that hold rows, in the schema `$1` or in all.
const TABLES: &str = "SELECT format('%I.%I', nspname, relname) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE c.oid >= 16384 AND relkind = 'r' AND relpersistence <> 't' AND nspname::text = coalesce($1::text, nspname::text) \
     AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')";

/// The statements that revoke what default privileges have granted in the schema `$1`.
const DEFAULT_GRANTS: &str = "
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', object, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
      FROM pg_namespace n, LATERAL (SELECT format('SCHEMA %I', nspname), nspowner, nspacl UNION ALL
           SELECT oid::regclass::text, relowner, relacl FROM pg_class WHERE relnamespace = n.oid) AS o(object, owner, acl),
           aclexplode(acl) WHERE nspname = $1 AND grantee <> owner";

/// The stored generated columns of the table `$1`, each with the query for a checksum of its values. `format` calls no
/// cast of a user.
const GENERATED: &str = "
    SELECT format('%s.%I', $1::text, attname),
           format('SELECT sum(hashtext(format(''%%L'', %I) COLLATE \"C\"))::text FROM ONLY %s', attname, $1::text)
    FROM pg_attribute WHERE attrelid = $1::text::regclass AND attgenerated = 's' AND NOT attisdropped";

/// Begins a transaction in which both servers print equal values alike.
const SAME_OUTPUT: &str = "BEGIN; SET LOCAL bytea_output = hex; SET LOCAL extra_float_digits = 1; SET LOCAL DateStyle = ISO; \
                           SET LOCAL IntervalStyle = postgres; SET LOCAL TimeZone = UTC; SET LOCAL lc_monetary = 'C'";

/// What has arrived.
#[derive(Debug, Default)]
pub(super) struct Loaded {
    /// The number of rows of each table, without those of its children.
    pub rows: BTreeMap<String, i64>,
    /// What has not, and why.
    pub left_out: Vec<String>,
}

/// Copies the schema, or the whole database, into the database `into`. If that fails, `reset` removes what was loaded,
/// and it is tried again without the checks and generated columns that call functions. The caller removes what the last
/// attempt leaves.
pub(super) async fn load(
    transfer: &Transfer<'_>,
    into: &str,
    schema: Option<&str>,
    reset: impl Future<Output = Result<(), PgError>>,
) -> Result<Loaded, PgError> {
    let distrust = Distrust::read(&connect(transfer.installation, into).await?).await?;
    let (mut rows, mut left_out) = (BTreeMap::new(), distrust.remove_evaluated(transfer.copy, schema).await?);
    for table in texts(&transfer.copy.query(TABLES, &[&schema]).await.map_err(failed)?) {
        rows.insert(table.clone(), count(transfer.copy, &table).await?);
    }
    let why = match attempt(transfer, into, &distrust, schema, &rows).await {
        Ok(more) => return Ok(Loaded { rows, left_out: [left_out, more].concat() }),
        Err(error @ PgError::Program { .. }) => error,
        Err(error) => return Err(error),
    };
    let removed = user_code::remove_from_tables(transfer.copy, schema).await?;
    if removed.is_empty() {
        return Err(why);
    }
    tracing::warn!("the tables are copied again, without {}: {why}", removed.join(", "));
    reset.await?;
    left_out.extend(removed.into_iter().map(|what| format!("{what} (the tables could not be loaded with it)")));
    left_out.extend(attempt(transfer, into, &distrust, schema, &rows).await?);
    Ok(Loaded { rows, left_out })
}

async fn count(session: &PgSession, table: &str) -> Result<i64, PgError> {
    Ok(session.query_one(&format!("SELECT count(*) FROM ONLY {table}"), &[]).await.map_err(failed)?.get(0))
}

/// Names the generated columns that have got other values. Loading computes them again, with today's functions and
/// settings.
async fn changed_columns(copy: &PgSession, target: &PgSession, table: &str) -> Result<Vec<String>, PgError> {
    let checksum = async |session: &PgSession, query: &str| {
        session.batch_execute(SAME_OUTPUT).await?;
        let row = session.query_one(query, &[]).await;
        session.batch_execute("COMMIT").await.and(row)?.try_get::<_, Option<String>>(0)
    };
    let mut changed = Vec::new();
    for row in target.query(GENERATED, &[&table]).await.map_err(failed)? {
        let (column, query): (&str, &str) = (row.get(0), row.get(1));
        if checksum(copy, query).await.map_err(failed)? != checksum(target, query).await.map_err(failed)? {
            changed
                .push(format!("values of the generated column {column} (computed again, they differ from the backup)"));
        }
    }
    Ok(changed)
}

/// Returns what was left out.
async fn attempt(
    transfer: &Transfer<'_>,
    into: &str,
    distrust: &Distrust,
    schema: Option<&str>,
    rows: &BTreeMap<String, i64>,
) -> Result<Vec<String>, PgError> {
    let target = connect(transfer.installation, into).await?;
    let (mut delegated, mut held) = (HashMap::new(), HashMap::new());
    for row in distrust.delegated(transfer.copy).await? {
        let key = contents::key(row.get(0));
        match row.get::<_, Option<Vec<String>>>(2).map(|grants| grants.into_iter().collect()) {
            Some(grants) => drop(delegated.insert(key, Delegation { owner: row.get(1), grants })),
            None => drop(held.insert(key, row.get(3))),
        }
    }
    let mut loading = Loading { transfer, into, target, delegated, held, left_out: Vec::new() };
    user_code::while_enabled(transfer.copy, loading.dump(schema)).await?;
    loader::remove(transfer.installation, &loading.target, None).await?;
    let restored = loading.restore_all(schema, rows).await;
    if let Err(error) = admission::revoke(&loading.target).await {
        tracing::warn!("pg_hba.conf may have rules for {} until the next recovery: {error}", loader::LOADER);
    }
    restored.map(|()| loading.left_out)
}

/// One attempt.
struct Loading<'a> {
    transfer: &'a Transfer<'a>,
    into: &'a str,
    /// A connection to the database `into`.
    target: PgSession,
    /// By [`contents::key`].
    delegated: HashMap<String, Delegation>,
    /// The entries that would run a user's code, and that only a superuser could load, with their definitions. A
    /// partition's part of an index has none.
    held: HashMap<String, Option<String>>,
    left_out: Vec<String>,
}

impl Loading<'_> {
    fn file(&self, name: &str) -> String {
        self.transfer.server.runtime_dir.join(name).display().to_string()
    }

    fn program(&self, name: &str, params: Option<&ConnParams>) -> Result<Program, PgError> {
        let Transfer { installation, server, .. } = self.transfer;
        let program = marked(Program::new(installation.program_path(name)), &server.data_dir).in_c_locale();
        let Some(params) = params else { return Ok(program) };
        let secrets = params.write_secrets(&server.runtime_dir.join("pgpass"))?;
        Ok(program
            .arg(format!("--dbname={}", params.text()))
            .env("PGOPTIONS", installation.unlimited_options())
            .envs(&secrets))
    }

    async fn dump(&self, schema: Option<&str>) -> Result<(), PgError> {
        let Transfer { server, copy, dbname, cancel, .. } = self.transfer;
        let program = self.program("pg_dump", Some(&server.params(Some(dbname))))?;
        let program = program.args(["--format=custom", "--compress=1", "--no-publications", "--no-subscriptions"]);
        // The database's `client_encoding` may lack some of its characters.
        let encoding: String = copy.query_one("SHOW server_encoding", &[]).await.map_err(failed)?.get(0);
        let program = program.arg(format!("--encoding={encoding}"));
        // No backup has the rows, and an unlogged sequence that only the WAL has created cannot be read.
        let program = program.arg("--no-unlogged-table-data");
        let program = program.args(schema.map(|name| format!("--schema={}", super::quoted(name))));
        program.args(["--file", &self.file("tables")]).run_ok(cancel).await.map(drop)
    }

    /// `rows`: how many each table must get.
    async fn restore_all(&mut self, schema: Option<&str>, rows: &BTreeMap<String, i64>) -> Result<(), PgError> {
        let (permissions, definitions) = self.list("pre-data").await?.into_iter().partition(TocEntry::is_permission);
        self.restore(definitions, true).await?;
        self.permit(permissions, schema).await?;
        self.restore(self.list("data").await?, false).await?;
        // Before there are indexes, whose expressions the planner would evaluate.
        for (table, expected) in rows {
            let arrived = count(&self.target, table).await?;
            if arrived != *expected {
                return Err(refused(format!("{arrived} rows have arrived in {table}, and the backup has {expected}")));
            }
            self.left_out.extend(changed_columns(self.transfer.copy, &self.target, table).await?);
        }
        self.restore(self.list("post-data").await?, true).await
    }

    async fn list(&self, section: &str) -> Result<Vec<TocEntry>, PgError> {
        let path = self.file("contents");
        let program = self.program("pg_restore", None)?.args(["--list", "--section", section, "--file", &path]);
        program.arg(self.file("tables")).run_ok(self.transfer.cancel).await?;
        let text = blocking(move || fs::read(&path).map_err(|source| PgError::Io { path, source })).await?;
        Ok(String::from_utf8_lossy(&text).lines().filter_map(TocEntry::parse).collect())
    }

    async fn restore(&mut self, entries: Vec<TocEntry>, is_ordered: bool) -> Result<(), PgError> {
        let (held, entries): (Vec<_>, _) = entries.into_iter().partition(|entry| self.held.contains_key(&entry.key()));
        self.left_out
            .extend(held.iter().filter_map(|it| Some(user_code::held(it.name(), self.held[&it.key()].as_ref()?))));
        for run in contents::runs(entries, &self.delegated, is_ordered) {
            self.run(&run).await?;
        }
        Ok(())
    }

    /// Gives the objects, which have no rows yet, their permissions of that time and no others.
    async fn permit(&mut self, entries: Vec<TocEntry>, schema: Option<&str>) -> Result<(), PgError> {
        let run = Run { entries, delegation: None, is_dispensable: false };
        let Some(schema) = schema else { return self.run(&run).await };
        let revoked = texts(&self.target.query(DEFAULT_GRANTS, &[&schema]).await.map_err(failed)?).join("; ");
        // Who has passed a permission on must enter the schema to do so again.
        let usage = format!("USAGE ON SCHEMA {}", super::quoted(schema));
        self.target.batch_execute(&format!("{revoked}; GRANT {usage} TO PUBLIC")).await.map_err(failed)?;
        self.run(&run).await?;
        self.target.batch_execute(&format!("REVOKE {usage} FROM PUBLIC")).await.map_err(failed)
    }

    async fn run(&mut self, run: &Run) -> Result<(), PgError> {
        let installation = self.transfer.installation;
        let Some(Delegation { owner, grants }) = &run.delegation else {
            let params = ConnParams { dbname: Some(self.into.to_owned()), ..installation.superuser_params() };
            let program = self.program("pg_restore", Some(&params))?;
            // PostGIS refuses to be created while pgaudit logs.
            let has_postgis = run.entries.iter().any(|entry| entry.name().starts_with("EXTENSION - postgis"));
            let audit = if has_postgis { " -c pgaudit.log=none" } else { "" };
            let unlimited = format!("{} -c {UNLIMITED_FILES}", installation.unlimited_options());
            let options = format!("{unlimited} -c session_replication_role=replica -c constraint_exclusion=off{audit}");
            return self.execute(run, program.env("PGOPTIONS", options)).await;
        };
        let loaded = async {
            let params = loader::create(installation, &self.target, self.into, owner.as_deref(), grants).await?;
            let program = self.program("pg_restore", Some(&params))?.arg("--no-owner");
            self.execute(run, program).await
        };
        let loaded = loaded.await;
        loaded.and(loader::remove(installation, &self.target, owner.as_deref()).await)
    }

    async fn execute(&mut self, run: &Run, program: Program) -> Result<(), PgError> {
        if run.entries.is_empty() {
            return Ok(());
        }
        let (path, list) = (self.file("contents"), run.entries.iter().map(|entry| format!("{};\n", entry.id)));
        let list: String = list.collect();
        let program = program.args(["--no-tablespaces", "--use-list", &path, &self.file("tables")]);
        blocking(move || fs::write(&path, list).map_err(|source| PgError::Io { path, source })).await?;
        if !run.is_dispensable {
            return program.arg("--exit-on-error").run_ok(self.transfer.cancel).await.map(drop);
        }
        let ended = program.arg("--verbose").run(self.transfer.cancel).await?;
        let failures = contents::failures(&ended.stderr);
        if !ended.is_success() && (failures.is_empty() || !ended.stderr.contains("errors ignored on restore")) {
            return Err(PgError::Program { program: "pg_restore".to_owned(), detail: ended.detail() });
        }
        for (id, why) in failures {
            let entry = run.entries.iter().find(|entry| entry.id == id);
            self.left_out.push(format!("{} ({why})", entry.map_or("an object", TocEntry::name)));
        }
        Ok(())
    }
}
