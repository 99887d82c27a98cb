//! Copies a whole database, or tables with their types, functions and extensions, into a new database of the cluster.
//!
//! No transaction can contain that. So the new database has a comment until it is complete: after a failure it is
//! dropped, and after a crash the next attempt replaces it.

use crate::cluster::recovery::{RecoveredDatabase, RecoveredTables};
use crate::postgres::PgError;
use crate::postgres::connection::{CONNECT_LIMIT, PgSession};

use super::{Transfer, failed, quoted, refused, separate, texts};

const INCOMPLETE: &str = "incomplete: pgherdctl recover fills this database";

/// A row if the database exists, with its comment.
const COMMENT: &str = "SELECT shobj_description(oid, 'pg_database') FROM pg_database WHERE datname = $1";

/// The statement that creates the database `$1` with the locale of the present one. The names of the columns differ
/// between the versions.
const CREATE: &str = "
    SELECT format('CREATE DATABASE %I TEMPLATE template0 ENCODING %L LC_COLLATE %L LC_CTYPE %L',
                  $1::text, pg_encoding_to_char(encoding), datcollate, datctype)
        || CASE d->>'datlocprovider'
           WHEN 'i' THEN format(' LOCALE_PROVIDER icu ICU_LOCALE %L', coalesce(d->>'datlocale', d->>'daticulocale'))
           WHEN 'b' THEN format(' LOCALE_PROVIDER builtin BUILTIN_LOCALE %L', d->>'datlocale')
           WHEN 'c' THEN ' LOCALE_PROVIDER libc' ELSE '' END
        || coalesce(' ICU_RULES ' || quote_literal(d->>'daticurules'), '')
      FROM pg_database, to_jsonb(pg_database) d WHERE datname = current_database()";

/// Both names as in a statement, the owner, the number of tables, and the size.
const DESCRIPTION: &str = "SELECT quote_ident(datname), quote_ident($1), pg_get_userbyid(datdba)::text, \
                           (SELECT count(*) FROM pg_stat_user_tables), pg_database_size(oid) \
                           FROM pg_database WHERE datname = current_database()";

/// The owner of the database, and all roles that own something in it or have a permission there.
const ROLES: &str = "SELECT rolname::text FROM pg_roles r, pg_database d WHERE datname = current_database() AND (r.oid = datdba \
                     OR EXISTS (SELECT FROM pg_shdepend WHERE dbid = d.oid AND refobjid = r.oid))";

const MISSING_ROLES: &str =
    "SELECT name FROM unnest($1::text[]) AS name EXCEPT SELECT rolname::text FROM pg_roles ORDER BY 1";

/// The statements that drop all other tables and views, except those of extensions.
const DROP_OTHERS: &str = "
    SELECT format('DROP %s IF EXISTS %s CASCADE', CASE relkind WHEN 'v' THEN 'VIEW' WHEN 'm' THEN 'MATERIALIZED VIEW'
                  WHEN 'f' THEN 'FOREIGN TABLE' ELSE 'TABLE' END, c.oid::regclass)
      FROM pg_class c WHERE c.oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f') AND relpersistence <> 't'
       AND c.oid NOT IN (SELECT t FROM taken)
       AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')";

const COLUMNS: &str = "SELECT count(*) FROM pg_attribute WHERE attrelid IN (SELECT t FROM taken) AND NOT attisdropped";

/// Fails if the cluster has a database with this name, unless an earlier attempt has left it.
pub(super) async fn check_name(cluster: &PgSession, name: &str) -> Result<(), PgError> {
    match cluster.query_opt(COMMENT, &[&name]).await.map_err(failed)? {
        Some(row) if row.get::<_, Option<&str>>(0) != Some(INCOMPLETE) => {
            Err(refused(format!("there is a database {name} already; drop it, or choose another name")))
        }
        Some(_) | None => Ok(()),
    }
}

/// Copies the selection into the new database `name`.
pub(super) async fn copy(transfer: &Transfer<'_>, name: &str) -> Result<RecoveredTables, PgError> {
    let installation = transfer.installation;
    let cluster = installation.connect(&installation.superuser_params()).await?;
    cluster.batch_execute("SET statement_timeout = 0").await.map_err(failed)?;
    let exists = cluster.query_opt(COMMENT, &[&transfer.dbname]).await.map_err(failed)?.is_some();
    let (found, owner) = match transfer.selection.whole {
        true => describe(transfer, &cluster, name, exists).await?,
        false => (keep_only_tables(transfer, exists).await?, None),
    };
    let create: String = transfer.copy.query_one(CREATE, &[&name]).await.map_err(failed)?.get(0);
    let (new, run) = (quoted(name), async |statement: String| cluster.batch_execute(&statement).await.map_err(failed));
    check_name(&cluster, name).await?;
    run(format!("DROP DATABASE IF EXISTS {new}")).await?;
    run(create).await?;
    let filled = async {
        // The original may have been closed to some roles.
        run(format!("COMMENT ON DATABASE {new} IS '{INCOMPLETE}'; REVOKE ALL ON DATABASE {new} FROM PUBLIC")).await?;
        transfer.load(name, &[], if owner.is_some() { &[] } else { &["--no-owner", "--no-privileges"] }).await?;
        let hand_over = owner.as_ref().map(|owner| format!("ALTER DATABASE {new} OWNER TO {}", quoted(owner)));
        run(format!("COMMENT ON DATABASE {new} IS NULL; {}", hand_over.unwrap_or_default())).await
    };
    if let Err(error) = filled.await {
        if let Err(left) = run(format!("DROP DATABASE {new} WITH (FORCE)")).await {
            tracing::warn!("the incomplete database {new} is left, and the next attempt replaces it: {left}");
        }
        return Err(error);
    }
    Ok(RecoveredTables { dbname: name.to_owned(), ..found })
}

/// Describes a whole database. Also returns its owner, if the cluster has all roles that it names.
async fn describe(
    transfer: &Transfer<'_>,
    cluster: &PgSession,
    name: &str,
    exists: bool,
) -> Result<(RecoveredTables, Option<String>), PgError> {
    let row = transfer.copy.query_one(DESCRIPTION, &[&name]).await.map_err(failed)?;
    let (original, copy, tables, bytes) = (row.get(0), row.get(1), row.get(3), row.get(4));
    transfer.check_room(bytes)?;
    let roles = texts(&transfer.copy.query(ROLES, &[]).await.map_err(failed)?);
    let missing_roles = texts(&cluster.query(MISSING_ROLES, &[&roles]).await.map_err(failed)?);
    let owner = missing_roles.is_empty().then(|| row.get(2));
    let database = Some(RecoveredDatabase { original, copy, tables, bytes, exists, missing_roles });
    Ok((RecoveredTables { database, ..RecoveredTables::default() }, owner))
}

/// Leaves only the selected tables in the database of the copy, and everything that is no table.
async fn keep_only_tables(transfer: &Transfer<'_>, exists: bool) -> Result<RecoveredTables, PgError> {
    let (copy, mut live) = (transfer.copy, None);
    if exists {
        live = Some(transfer.installation.connect_local(Some(transfer.dbname), "pgherd", CONNECT_LIMIT).await?);
    }
    let found = separate(transfer, live.as_ref()).await?;
    let before: i64 = copy.query_one(COLUMNS, &[]).await.map_err(failed)?.get(0);
    copy.batch_execute("SET synchronous_commit = off").await.map_err(failed)?;
    for statement in texts(&copy.query(DROP_OTHERS, &[]).await.map_err(failed)?) {
        copy.batch_execute(&statement).await.map_err(failed)?;
    }
    if copy.query_one(COLUMNS, &[]).await.map_err(failed)?.get::<_, i64>(0) != before {
        return Err(refused(
            "a column has the type of another table's rows; select that table, too, or use --database",
        ));
    }
    Ok(found)
}
