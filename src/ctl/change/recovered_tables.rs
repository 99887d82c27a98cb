//! The report of `recover`: what was copied, what was not, and the statements that put it back.

use super::cluster_session::ClusterSession;
use crate::CtlError;
use pgherd_answers::view::{ONLY_CATALOG, bytes, counted};
use pgherd_cluster::lost_tables::{RecoveredDatabase, RecoveredTable, RecoveredTables, TableSelection};

pub(crate) fn print(
    session: &ClusterSession<'_>,
    recovered: &RecoveredTables,
    selection: &TableSelection,
) -> Result<(), CtlError> {
    match &recovered.database {
        Some(database) => report_database(session, recovered, database)?,
        None => report(session, recovered, selection.into_database.is_none())?,
    }
    recovered.warnings.iter().try_for_each(|warning| session.warn(warning))
}

/// Prints statements so that they can be pasted: each on a line of its own, and several as one transaction.
fn advise(session: &ClusterSession<'_>, purpose: &str, statements: &[String]) -> Result<(), CtlError> {
    match statements {
        [] => Ok(()),
        [one] => session.verbatim(&format!("{purpose}: {one};")),
        several => {
            session.message(&format!("{purpose}:"))?;
            let all = std::iter::once("BEGIN").chain(several.iter().map(String::as_str)).chain(["COMMIT"]);
            all.into_iter().try_for_each(|statement| session.verbatim(&format!("  {statement};")))
        }
    }
}

fn report_database(
    session: &ClusterSession<'_>,
    recovered: &RecoveredTables,
    database: &RecoveredDatabase,
) -> Result<(), CtlError> {
    const NEVER_COPIED: &str = "publications, subscriptions, the database's settings, and the permission to connect";
    let RecoveredDatabase { original, copy, .. } = database;
    let (tables, size) = (counted(database.tables.unsigned_abs(), "table"), bytes(database.bytes.unsigned_abs()));
    session.result(&format!("Database {original} copied into {copy}: {tables}, {size}"))?;
    if !database.missing_roles.is_empty() {
        let roles = database.missing_roles.join(", ");
        session.warn(&format!("these roles are gone, and their permissions were not copied: {roles}"))?;
    }
    let left_out: Vec<&str> = recovered.left_out.iter().map(String::as_str).chain([NEVER_COPIED]).collect();
    report_left_out(session, &left_out)?;
    advise(session, "To let the others in", &database.grants)?;
    if database.exists {
        return Ok(());
    }
    advise(session, "To put it back", &[format!("ALTER DATABASE {copy} RENAME TO {original}")])
}

/// `is_beside`: the copies are in the database of the originals.
fn report(session: &ClusterSession<'_>, recovered: &RecoveredTables, is_beside: bool) -> Result<(), CtlError> {
    let number = counted(recovered.tables.len() as u64, "table");
    session.result(&format!("{number} copied into database {}", recovered.dbname))?;
    for table in &recovered.tables {
        let rows = counted(table.rows.unsigned_abs(), "row");
        let size = bytes(table.bytes.unsigned_abs());
        session.message(&format!("{}: {rows}, {size}, from {}", table.copy, table.original))?;
    }
    report_left_out(session, &recovered.left_out.iter().map(String::as_str).collect::<Vec<_>>())?;
    if !recovered.also_gone.is_empty() {
        session
            .message(&format!("Also gone since then: {}; --database brings them", recovered.also_gone.join(", ")))?;
    }
    if !is_beside {
        return Ok(());
    }
    let (present, gone): (Vec<_>, Vec<_>) = recovered.tables.iter().partition(|table| table.exists);
    let statements =
        |tables: &[&RecoveredTable]| -> Vec<String> { tables.iter().flat_map(|it| it.statements.clone()).collect() };
    advise(session, if gone.len() == 1 { "To put it back" } else { "To put them back" }, &statements(&gone))?;
    advise(session, "To add the rows that the remaining tables lack", &statements(&present))?;
    if !statements(&present).is_empty() {
        session.message("That does not undo an UPDATE: set the changed columns from the copy yourself.")?;
    }
    if !recovered.definitions.is_empty() {
        session.message("Then, to create what was not copied, as far as what it refers to exists:")?;
        let definitions = recovered.definitions.iter().map(String::as_str);
        // Event triggers may rely on the usual search path.
        let before = [ONLY_CATALOG, "SET session_replication_role = replica"];
        let after = ["RESET session_replication_role", "RESET search_path"];
        let mut statements = before.into_iter().chain(definitions).chain(after);
        statements.try_for_each(|statement| session.verbatim(&format!("  {statement};")))?;
    }
    for RecoveredTable { original, copy, schema, exists, .. } in
        recovered.tables.iter().filter(|it| it.statements.is_empty())
    {
        session.message(&match exists {
            true => format!("{original} still exists; compare its rows with those of {copy}"),
            // The agent has an earlier version.
            false => format!("Move {copy} and its partitions to the schema {schema}"),
        })?;
    }
    Ok(())
}

/// Prints what was not copied, in lines if one would be long.
fn report_left_out(session: &ClusterSession<'_>, left_out: &[&str]) -> Result<(), CtlError> {
    match left_out.len() {
        0 => Ok(()),
        1..=2 => session.message(&format!("Not copied: {}", left_out.join(", "))),
        _ => {
            session.message("Not copied:")?;
            left_out.iter().try_for_each(|what| session.message(&format!("  {what}")))
        }
    }
}
