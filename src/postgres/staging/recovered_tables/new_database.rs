//! Copies a whole database, or tables with their types, functions and extensions, into a new database of the cluster.
//!
//! No transaction can contain that. So the new database has a comment until it is complete: after a failure it is
//! dropped, and after a crash the next attempt replaces it.

use crate::PgError;
use crate::client::connection::PgSession;
use crate::queries::CREATE_DATABASE;
use pgherd_cluster::lost_tables::{RecoveredDatabase, RecoveredTables};

use super::gone_roles::{self, GoneRole, STAND_IN};
use super::separation::{Separated, separate};
use super::{Transfer, connect, failed, loading, quoted, refused, run_each, texts, unlogged, with_leftover};

const INCOMPLETE: &str = "incomplete: pgherdctl recover fills this database";

/// A row if the database exists, with its comment.
const COMMENT: &str = "SELECT shobj_description(oid, 'pg_database') FROM pg_database WHERE datname = $1";

/// Both names as in a statement, the owner, the number of tables, and the size.
const DESCRIPTION: &str = "SELECT quote_ident(datname), quote_ident($1), pg_get_userbyid(datdba)::text, \
                           (SELECT count(*) FROM pg_stat_user_tables WHERE schemaname !~ '^pg_temp'), \
                           pg_database_size(oid) \
                           FROM pg_database WHERE datname = current_database()";

/// The statements that give the database `$1` the permissions of the present one, except those of the roles whose names
/// begin with `$2`.
const PERMISSIONS: &str = "
    SELECT format('GRANT %s ON DATABASE %I TO %s', string_agg(privilege_type, ', ' ORDER BY privilege_type), $1::text,
                  coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
      FROM pg_database, aclexplode(coalesce(datacl, acldefault('d', datdba)))
     WHERE datname = current_database() AND grantee <> datdba AND NOT starts_with(pg_get_userbyid(grantee), $2)
     GROUP BY grantee ORDER BY 1";

/// An extension that only one database of a cluster can have: the statement that drops it, and its description.
const CRON: &str = "SELECT 'DROP EXTENSION pg_cron', 'extension pg_cron with its jobs (only one database can have it)' \
                    FROM pg_extension WHERE extname = 'pg_cron'";

/// The statements that drop all other tables and views, except those of extensions.
const DROP_OTHERS: &str = "
    SELECT format('DROP %s IF EXISTS %s CASCADE', CASE relkind WHEN 'v' THEN 'VIEW' WHEN 'm' THEN 'MATERIALIZED VIEW'
                  WHEN 'f' THEN 'FOREIGN TABLE' ELSE 'TABLE' END, c.oid::regclass)
      FROM pg_class c WHERE c.oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f') AND relpersistence <> 't'
       AND c.oid NOT IN (SELECT t FROM taken)
       AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')";

const COLUMNS: &str = "SELECT count(*) FROM pg_attribute WHERE attrelid IN (SELECT t FROM taken) AND NOT attisdropped";

/// Whether the cluster has this database, and it was filled. One that is only just created has neither the comment nor
/// permissions of its own.
pub(super) async fn is_complete(cluster: &PgSession, name: &str) -> Result<bool, PgError> {
    let row = cluster.query_opt(&format!("{COMMENT} AND datacl IS NOT NULL"), &[&name]).await.map_err(failed)?;
    Ok(row.is_some_and(|row| row.get::<_, Option<&str>>(0) != Some(INCOMPLETE)))
}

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
    let cluster = connect(installation, &installation.config().database).await?;
    check_name(&cluster, name).await?;
    let gone = gone_roles::replace(transfer.copy, &cluster).await?;
    let filled = fill(transfer, &cluster, name, &gone).await;
    if let Err(error) = &filled {
        let removed = remove_incomplete(&cluster, name).await;
        if let Err(left) = removed.and(gone_roles::drop_unused(&cluster, &gone).await) {
            return Err(with_leftover(error, &format!("database {name}"), &left));
        }
    }
    filled
}

async fn remove_incomplete(cluster: &PgSession, name: &str) -> Result<(), PgError> {
    check_name(cluster, name).await?;
    cluster.batch_execute(&format!("DROP DATABASE IF EXISTS {} WITH (FORCE)", quoted(name))).await.map_err(failed)
}

async fn fill(
    transfer: &Transfer<'_>,
    cluster: &PgSession,
    name: &str,
    gone: &[GoneRole],
) -> Result<RecoveredTables, PgError> {
    let (copy, new) = (transfer.copy, quoted(name));
    let exists = cluster.query_opt(COMMENT, &[&transfer.dbname]).await.map_err(failed)?.is_some();
    let mut left_out = run_each(copy, &copy.query(CRON, &[]).await.map_err(failed)?).await?;
    let (whole, separated) = match transfer.selection.whole {
        true => (Some(describe(transfer, name, exists, gone).await?), None),
        false => (None, Some(keep_only_tables(transfer, exists).await?)),
    };
    let create: String = copy.query_one(CREATE_DATABASE, &[&name]).await.map_err(failed)?.get(0);
    let run = async |statement: String| cluster.batch_execute(&statement).await.map_err(failed);
    let reset = async || {
        remove_incomplete(cluster, name).await?;
        run(create.clone()).await?;
        // The original may have been closed to some roles.
        run(format!("COMMENT ON DATABASE {new} IS '{INCOMPLETE}'; REVOKE ALL ON DATABASE {new} FROM PUBLIC")).await
    };
    reset().await?;
    let loaded = loading::load(transfer, name, None, reset()).await?;
    let mut found = separated.map(|it| it.with_rows(&loaded.rows)).unwrap_or_default();
    if let Some((database, owner)) = whole {
        run(format!("ALTER DATABASE {new} OWNER TO {}", quoted(&owner))).await?;
        left_out.extend(unlogged(copy, "true").await?);
        found.database = Some(database);
    }
    found.left_out.extend(left_out.into_iter().chain(loaded.left_out));
    found.warnings = gone_roles::drop_unused(&connect(transfer.installation, name).await?, gone).await?;
    run(format!("COMMENT ON DATABASE {new} IS NULL")).await?;
    Ok(RecoveredTables { dbname: name.to_owned(), ..found })
}

/// Describes a whole database. Also returns its owner.
async fn describe(
    transfer: &Transfer<'_>,
    name: &str,
    exists: bool,
    gone: &[GoneRole],
) -> Result<(RecoveredDatabase, String), PgError> {
    let row = transfer.copy.query_one(DESCRIPTION, &[&name]).await.map_err(failed)?;
    let (original, copy, tables, bytes) = (row.get(0), row.get(1), row.get(3), row.get(4));
    transfer.check_room(bytes)?;
    let grants = texts(&transfer.copy.query(PERMISSIONS, &[&name, &STAND_IN]).await.map_err(failed)?);
    let missing_roles = gone.iter().map(|role| role.name.clone()).collect();
    Ok((RecoveredDatabase { original, copy, tables, bytes, exists, missing_roles, grants }, row.get(2)))
}

/// Leaves only the selected tables in the database of the copy, and everything that is no table.
async fn keep_only_tables(transfer: &Transfer<'_>, exists: bool) -> Result<Separated, PgError> {
    let (copy, mut live) = (transfer.copy, None);
    if exists {
        live = Some(connect(transfer.installation, transfer.dbname).await?);
    }
    let found = separate(transfer, live.as_ref(), &transfer.selection.into).await?;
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
