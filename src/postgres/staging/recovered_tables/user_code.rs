//! Keeps the code of database users from running with a superuser's rights: in the restored copy, which a superuser
//! changes and reads, and in the database that is filled.

use tokio_postgres::Row;

use crate::PgError;
use crate::client::connection::PgSession;
use pgherd_cluster::lost_tables::RecoveredTable;

use super::{failed, refused, run_each, texts};

const DELEGATED: &str = concat!(include_str!("user_code.sql"), include_str!("delegated.sql"));
const ADOPTED: &str = concat!(include_str!("user_code.sql"), include_str!("adopted.sql"));
const EVALUATED: &str = concat!(include_str!("user_code.sql"), include_str!("evaluated.sql"));

/// The tables with such code, in the schema `$3` and among those named `$4` with their partitions. A check can
/// also run any query through PostgreSQL's own functions.
const WITH_CODE: &str = concat!(
    include_str!("user_code.sql"),
    "SELECT DISTINCT quote_ident(relname) FROM pg_class c JOIN trees ON root = c.oid \
     WHERE (('pg_class'::regclass::oid, member) IN (TABLE code) OR relchecks > 0 AND relowner NOT IN (TABLE trusted)) \
     AND (relnamespace = to_regnamespace($3) OR c.oid IN (SELECT to_regclass(unnest($4::text[]))::oid)) ORDER BY 1"
);

const SUPERUSERS: &str = "SELECT rolname::text FROM pg_roles WHERE rolsuper";

/// The functions and domains of the other roles. One may have taken a name that was a superuser's in the backup.
const OF_USERS: &str = "
    SELECT p.oid::regproc::text FROM pg_proc p JOIN pg_roles r ON r.oid = proowner WHERE NOT rolsuper UNION
    SELECT t.oid::regtype::text FROM pg_type t JOIN pg_roles r ON r.oid = typowner WHERE NOT rolsuper AND typtype = 'd'";

/// Why an object is not copied.
const HELD: &str = "only a superuser could load it, and it would run the code of another role";

/// Describes such an object, with the definition that the operator may use.
pub(super) fn held(what: &str, definition: &str) -> String {
    let lines: Vec<&str> = definition.lines().map(str::trim).collect();
    format!("{what} ({HELD}). If you trust that code: {}", lines.join(" "))
}

/// The planner calls immutable and stable functions, for example those in the predicate of an index. It also parses the
/// body of a function in SQL, which checks the domains of its constants, unless that is `SECURITY DEFINER`.
const REMEMBER: &str = "
    CREATE TEMP TABLE functions AS SELECT oid AS id, provolatile, prosecdef FROM pg_proc WHERE oid >= 16384;
    CREATE TEMP TABLE triggers AS SELECT oid AS id, evtenabled FROM pg_event_trigger";

const DISABLE: &str = "UPDATE pg_proc SET provolatile = 'v', prosecdef = true FROM pg_temp.functions WHERE oid = id; \
                       UPDATE pg_event_trigger SET evtenabled = 'D'";

const ENABLE: &str = "UPDATE pg_proc SET provolatile = f.provolatile, prosecdef = f.prosecdef \
                      FROM pg_temp.functions f WHERE oid = id; \
                      UPDATE pg_event_trigger SET evtenabled = t.evtenabled FROM pg_temp.triggers t WHERE oid = id";

/// The checks and generated columns in the schema `$1`, or in all, that call functions which are neither PostgreSQL's
/// nor an extension's: a statement that removes the expression, and its description.
const EXPRESSIONS: &str = "
    WITH callers AS (
      SELECT classid, objid, objsubid FROM pg_depend d WHERE refclassid = 'pg_proc'::regclass AND refobjid >= 16384
         AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (d.refclassid, d.refobjid, 'e')))
    SELECT statement, what FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, LATERAL (
      SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', c.oid::regclass, conname), format('check %I of %I, %s', conname, relname, pg_get_constraintdef(k.oid))
        FROM pg_constraint k WHERE conrelid = c.oid AND contype = 'c' AND coninhcount = 0
         AND ('pg_constraint'::regclass::oid, k.oid, 0) IN (TABLE callers)
      UNION ALL
      SELECT format('ALTER TABLE %s ALTER %I DROP EXPRESSION', c.oid::regclass, attname),
             format('expression of column %I of %I, %s', attname, relname, pg_get_expr(adbin, adrelid))
        FROM pg_attribute JOIN pg_attrdef e ON (adrelid, adnum) = (attrelid, attnum)
       WHERE attrelid = c.oid AND attgenerated = 's' AND attinhcount = 0
         AND (('pg_attrdef'::regclass::oid, e.oid, 0) IN (TABLE callers)
              OR ('pg_class'::regclass::oid, c.oid, attnum::int) IN (TABLE callers))) AS found(statement, what)
     WHERE relkind IN ('r', 'p') AND nspname::text = coalesce($1::text, nspname::text) ORDER BY 2";

/// Keeps the planner from looking into functions, and disables the event triggers. Must come before any statement on a
/// table.
pub(super) async fn disable(copy: &PgSession) -> Result<(), PgError> {
    copy.batch_execute(&format!("{REMEMBER}; {DISABLE}")).await.map_err(failed)
}

/// Runs `pg_dump`, which must see the original definitions, and evaluates none.
pub(super) async fn while_enabled(
    copy: &PgSession,
    dump: impl Future<Output = Result<(), PgError>>,
) -> Result<(), PgError> {
    copy.batch_execute(ENABLE).await.map_err(failed)?;
    let dumped = dump.await;
    dumped.and(copy.batch_execute(DISABLE).await.map_err(failed))
}

/// Removes the expressions that run when a row is loaded. Generated columns keep their values. Returns what they were.
pub(super) async fn remove_from_tables(copy: &PgSession, schema: Option<&str>) -> Result<Vec<String>, PgError> {
    run_each(copy, &copy.query(EXPRESSIONS, &[&schema]).await.map_err(failed)?).await
}

/// Warns the operator, who runs the printed statements as a superuser, of the code in the copies and their originals.
pub(super) async fn warning(
    live: &PgSession,
    schema: &str,
    tables: &[RecoveredTable],
) -> Result<Option<String>, PgError> {
    let Distrust { superusers, of_users } = Distrust::read(live).await?;
    let originals = Vec::from_iter(tables.iter().map(|table| &table.original));
    let names = texts(&live.query(WITH_CODE, &[&superusers, &of_users, &schema, &originals]).await.map_err(failed)?);
    Ok((!names.is_empty()).then(|| {
        format!(
            "a statement that reads or adds rows of {} can run the code of a database user with your rights. Unless \
             you trust that code, let the table's owner run it",
            names.join(", ")
        )
    }))
}

/// Whose code a superuser must not run in the database that is filled: the parameters of `user_code.sql`.
pub(super) struct Distrust {
    superusers: Vec<String>,
    of_users: Vec<String>,
}

impl Distrust {
    pub(super) async fn read(target: &PgSession) -> Result<Self, PgError> {
        let superusers = texts(&target.query(SUPERUSERS, &[]).await.map_err(failed)?);
        Ok(Self { superusers, of_users: texts(&target.query(OF_USERS, &[]).await.map_err(failed)?) })
    }

    /// The rows of `delegated.sql`.
    pub(super) async fn delegated(&self, copy: &PgSession) -> Result<Vec<Row>, PgError> {
        copy.query(DELEGATED, &[&self.superusers, &self.of_users]).await.map_err(failed)
    }

    /// Changes the copy by `adopted.sql` and `evaluated.sql`, and returns what it has lost by that. Generated columns
    /// keep their values. Fails if a definition cannot be removed.
    pub(super) async fn remove_evaluated(
        &self,
        copy: &PgSession,
        schema: Option<&str>,
    ) -> Result<Vec<String>, PgError> {
        let find = async |query| copy.query(query, &[&self.superusers, &self.of_users, &schema]).await.map_err(failed);
        let mut lost = run_each(copy, &find(ADOPTED).await?).await?;
        let rows = find(EVALUATED).await?;
        let needed = rows.iter().filter(|row| row.get::<_, Option<&str>>(0).is_none());
        if let Some(what) = needed.map(|row| row.get::<_, String>(1)).reduce(|all, one| format!("{all}, {one}")) {
            return Err(refused(format!(
                "this cannot be copied, because {HELD}: {what}. --table copies other tables and single partitions; \
                 pgherdctl clone restores everything in a new cluster"
            )));
        }
        lost.extend(run_each(copy, &rows).await?.iter().zip(&rows).map(|(what, row)| held(what, row.get(2))));
        Ok(lost)
    }
}
