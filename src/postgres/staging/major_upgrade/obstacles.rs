//! What `pg_upgrade --check` reports, and how to remove it.
//!
//! `pg_upgrade` ends at the first check that fails. To find all obstacles, a rehearsal removes each of them from its
//! copy, and checks again.

use std::fs;
use std::path::Path;

use crate::client::connection::{PgSession, describe};
use crate::{PgError, version};
use pgherd_cluster::upgrade::UpgradeObstacle;

use super::failed;

/// An obstacle as `pg_upgrade` names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// There are prepared transactions.
    PreparedTransactions,
    /// A column has a type whose values cannot be kept: `schema.table.column`.
    Column {
        /// Its database.
        database: String,
        /// Its name, without quotes.
        name: String,
    },
    /// A column allows nulls although its parent does not.
    Nullable {
        /// Its database.
        database: String,
        /// Its name, without quotes.
        name: String,
    },
    /// Functions are in a library that the new version does not have.
    Library {
        /// Their database.
        database: String,
        /// The name of the library.
        name: String,
    },
    /// A function, aggregate or operator does not exist any more in this form: `function: public.f(anyarray)`.
    Object {
        /// Its database.
        database: String,
        /// Its kind and its name, which is quoted where necessary.
        name: String,
    },
}

/// Reads the output of a failed check, and the files that it has written: pairs of name and text. Empty: the cause is
/// none of the known ones.
pub(super) fn findings(output: &str, files: &[(String, String)]) -> Vec<Finding> {
    let mut found = Vec::new();
    if output.contains("contains prepared transactions") {
        found.push(Finding::PreparedTransactions);
    }
    for (file, text) in files {
        let is_column = file.starts_with("tables_using_");
        let read = |database: String, name: String| match file.as_str() {
            "loadable_libraries.txt" => None,
            "incompatible_polymorphics.txt" => Some(Finding::Object { database, name }),
            "not_null_inconsistent_columns.txt" => Some(Finding::Nullable { database, name }),
            _ => is_column.then_some(Finding::Column { database, name }),
        };
        let (mut database, mut library) = (String::new(), None);
        for line in text.lines() {
            if let Some(name) = line.strip_prefix("In database: ") {
                name.clone_into(&mut database);
                let missing = library.iter().cloned().map(|name| Finding::Library { database: database.clone(), name });
                found.extend(missing);
            } else if let Some(rest) = line.strip_prefix("could not load library \"") {
                library = rest.split_once('"').map(|(name, _)| name.to_owned());
            } else if let Some(name) = line.strip_prefix("  ") {
                found.extend(read(database.clone(), name.to_owned()));
            }
        }
    }
    found
}

/// The text files in these directories and below: pairs of name and text.
pub(super) fn report_files(directories: &[&Path]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for directory in directories {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if path.is_dir() {
                // The data directory also has the operator's files.
                let is_report = path.components().any(|part| part.as_os_str() == "pg_upgrade_output.d");
                found.extend(is_report.then(|| report_files(&[&path])).into_iter().flatten());
            } else if name.ends_with(".txt") && !directory.join("PG_VERSION").exists() {
                let text = fs::read(&path).unwrap_or_default();
                found.push((name, String::from_utf8_lossy(&text).into_owned()));
            }
        }
    }
    found.sort();
    found
}

/// A column by its name without quotes: its table, its name, its type, and the statement that removes it.
const COLUMN: &str = "SELECT pg_catalog.format('%I.%I', n.nspname, c.relname), pg_catalog.format('%I', a.attname), \
     pg_catalog.format_type(a.atttypid, a.atttypmod), c.relkind::text, t.typtype::text, \
     pg_catalog.format(CASE c.relkind WHEN 'm' THEN 'DROP MATERIALIZED VIEW %1$I.%2$I CASCADE' \
       WHEN 'i' THEN 'DROP INDEX %1$I.%2$I CASCADE' ELSE 'ALTER TABLE %1$I.%2$I DROP COLUMN %3$I CASCADE' END, \
       n.nspname, c.relname, a.attname) \
     FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_class c ON c.oid = a.attrelid \
     JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
     WHERE n.nspname || '.' || c.relname || '.' || a.attname = $1::text AND NOT a.attisdropped";

/// Marks such a column as `NOT NULL`, whatever its rows have. An inherited one cannot be dropped.
const FORBID_NULLS: &str = "UPDATE pg_attribute SET attnotnull = true FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE c.oid = attrelid AND nspname || '.' || relname || '.' || attname = $1::text";

/// The extensions and other functions that use a library: the name, the statement that removes it, and whether it is an
/// extension.
const LIBRARY_USERS: &str = "SELECT DISTINCT coalesce(e.extname::text, p.oid::regprocedure::text), \
     CASE WHEN e.oid IS NULL THEN pg_catalog.format('DROP ROUTINE %s CASCADE', p.oid::regprocedure) \
       ELSE pg_catalog.format('DROP EXTENSION %I CASCADE', e.extname) END, e.oid IS NOT NULL \
     FROM pg_catalog.pg_proc p LEFT JOIN pg_catalog.pg_depend d ON d.classid = 'pg_catalog.pg_proc'::regclass \
       AND d.objid = p.oid AND d.deptype = 'e' AND d.refclassid = 'pg_catalog.pg_extension'::regclass \
     LEFT JOIN pg_catalog.pg_extension e ON e.oid = d.refobjid WHERE p.probin = $1::text";

/// The kind and the signature of the function, aggregate or operator whose line in a report is `$1`. A name may contain
/// a line break.
const OBJECT: &str = "SELECT kind, signature FROM ( \
     SELECT CASE prokind WHEN 'a' THEN 'aggregate' ELSE 'function' END, oid::regprocedure::text FROM pg_proc WHERE oid >= 16384 \
     UNION ALL SELECT 'operator', oid::regoperator::text FROM pg_operator WHERE oid >= 16384) AS objects(kind, signature) \
     WHERE split_part(kind || ': ' || signature, chr(10), 1) = $1::text";

const PREPARED: &str = "SELECT pg_catalog.format('ROLLBACK PREPARED %L', gid), gid FROM pg_catalog.pg_prepared_xacts \
     WHERE database = pg_catalog.current_database()";

/// Removes an obstacle from a copy of the data. Returns what it was, in the words of an operator. `to`: the new major
/// version. `session`: to the obstacle's database.
///
/// # Errors
///
/// Fails if the copy's server does not answer.
pub(super) async fn remove(session: &PgSession, found: &Finding, to: u32) -> Result<Vec<UpgradeObstacle>, PgError> {
    let (mut statements, mut obstacles) = (Vec::new(), Vec::new());
    let mut add = |database: Option<&String>, what: String, solution: String| {
        obstacles.push(UpgradeObstacle { database: database.cloned(), what, solution: Some(solution) });
    };
    match found {
        Finding::PreparedTransactions => {
            for row in session.query(PREPARED, &[]).await.map_err(failed)? {
                let (statement, name): (String, String) = (row.get(0), row.get(1));
                let rest = statement.trim_start_matches("ROLLBACK");
                add(None, format!("transaction {name} is prepared"), format!("COMMIT{rest} or {statement}"));
                statements.push(statement);
            }
        }
        Finding::Column { database, name } => {
            for row in session.query(COLUMN, &[name]).await.map_err(failed)? {
                let [table, column, kind, relation, base, statement] =
                    [0, 1, 2, 3, 4, 5].map(|i| row.get::<_, String>(i));
                statements.push(statement);
                // The index goes with its column.
                if relation == "i" {
                    continue;
                }
                let solution = match (relation.as_str(), base.as_str()) {
                    ("r", "b") => format!("ALTER TABLE {table} ALTER {column} TYPE text"),
                    _ => "drop it, and create it again after the upgrade".to_owned(),
                };
                let what = format!("column {table}.{column} has the type {kind}, whose values cannot be taken along");
                add(Some(database), what, solution);
            }
        }
        Finding::Nullable { database, name } => {
            for row in session.query(COLUMN, &[name]).await.map_err(failed)? {
                let [table, column] = [0, 1].map(|i| row.get::<_, String>(i));
                let solution = format!("ALTER TABLE {table} ALTER {column} SET NOT NULL");
                add(
                    Some(database),
                    format!("column {table}.{column} allows nulls, and its parent does not; fill in those that it has"),
                    solution,
                );
            }
            session.execute(FORBID_NULLS, &[name]).await.map_err(failed)?;
        }
        Finding::Library { database, name } => {
            for row in session.query(LIBRARY_USERS, &[name]).await.map_err(failed)? {
                let (user, statement, is_extension): (String, String, bool) = (row.get(0), row.get(1), row.get(2));
                let version = version::show(to);
                let (what, solution) = if is_extension {
                    let solution = format!("install it for this version on every member, or --drop-extension {user}");
                    (format!("extension {user} is not installed for PostgreSQL {version}"), solution)
                } else {
                    let solution = format!("install that library for this version on every member, or {statement}");
                    (format!("{user} is in {name}, which PostgreSQL {version} cannot load"), solution)
                };
                add(Some(database), what, solution);
                statements.push(statement);
            }
        }
        Finding::Object { database, name } => {
            for row in session.query(OBJECT, &[name]).await.map_err(failed)? {
                let (kind, signature): (&str, &str) = (row.get(0), row.get(1));
                let statement = format!("DROP {kind} {signature} CASCADE");
                let solution = format!("{statement}, and create it again with other types after the upgrade");
                add(Some(database), format!("{kind} {signature} uses types that its version does not have"), solution);
                statements.push(statement);
            }
        }
    }
    try_each(session, &statements).await;
    Ok(obstacles)
}

/// The object of a statement may have gone with an earlier one. What is left is found by the next check.
async fn try_each(session: &PgSession, statements: &[String]) {
    for statement in statements {
        if let Err(error) = session.batch_execute(statement).await {
            tracing::debug!("{statement}: {}", describe(&error));
        }
    }
}

impl Finding {
    /// Its database; `None`: all of them.
    pub(super) fn database(&self) -> Option<&str> {
        match self {
            Self::PreparedTransactions => None,
            Self::Column { database, .. }
            | Self::Nullable { database, .. }
            | Self::Library { database, .. }
            | Self::Object { database, .. } => Some(database),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str, text: &str) -> (String, String) {
        (name.to_owned(), text.to_owned())
    }

    #[test]
    fn the_reports_of_pg_upgrade_are_read() {
        let database = || "my shop".to_owned();
        let name = |name: &str| name.to_owned();
        assert_eq!(
            findings("The source cluster contains prepared transactions\n", &[]),
            [Finding::PreparedTransactions]
        );
        let files = [
            file("tables_using_aclitem.txt", "In database: my shop\n  public.audit.acl\n  public.use.c\n"),
            file(
                "loadable_libraries.txt",
                "could not load library \"$libdir/adminpack\": ERROR:  could not access file \"$libdir/adminpack\": No \
                 such file or directory\nIn database: my shop\nIn database: b\n",
            ),
            file("incompatible_polymorphics.txt", "In database: my shop\n  aggregate: public.a(anyelement)\n"),
            file("not_null_inconsistent_columns.txt", "In database: my shop\n  public.child.c\n"),
            file("unicode_dependent_rels.txt", "In database: my shop\n  public.x\n"),
        ];
        let library = |database| Finding::Library { database, name: name("$libdir/adminpack") };
        assert_eq!(
            findings("Failure, exiting\n", &files),
            [
                Finding::Column { database: database(), name: name("public.audit.acl") },
                Finding::Column { database: database(), name: name("public.use.c") },
                library(database()),
                library(name("b")),
                Finding::Object { database: database(), name: name("aggregate: public.a(anyelement)") },
                Finding::Nullable { database: database(), name: name("public.child.c") },
            ]
        );
        assert_eq!(findings("something else", &[]), []);
    }
}
