//! `recover`: copies lost tables or a lost database from a backup into the running cluster.

use std::ops::ControlFlow;

use crate::cluster::ClusterView;
use crate::cluster::lost_tables::{RecoveredDatabase, RecoveredTable, RecoveredTables, TableSelection};
use crate::cluster::operations::order::{Order, OrderTerms, RecoverOrder};
use crate::ctl::args::cluster::ClusterArgs;
use crate::ctl::args::features::Features;
use crate::ctl::args::restore_target::TargetArgs;
use crate::ctl::change::backups;
use crate::ctl::change::cluster_session::ClusterSession;
use crate::ctl::change::member_request::fields;
use crate::ctl::change::operation;
use crate::ctl::gather::server_health;
use crate::ctl::view::{bytes, counted};
use crate::ctl::{Context, CtlError, Exit};

/// Arguments of `recover`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
The leader restores a backup beside its data while the cluster continues to run, and copies the tables with their \
indexes, constraints and sequences into a new schema. Nothing is replaced. What refers to other tables is \
not copied, and named. The copies keep their owners and permissions, but only superusers can enter the schema. A whole database \
is copied into a new one.
Examples:
  pgherdctl recover demo --table public.orders --to \"12:00\"
  pgherdctl recover demo --schema shop --dbname app --to-name before-upgrade --into old_shop
  pgherdctl recover demo --database app --to \"12:00\"")]
pub struct RecoverArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Table, with its schema; repeat the option for several ones
    #[arg(long = "table", value_name = "TABLE", required_unless_present_any = ["schema", "database"], conflicts_with = "schema")]
    pub tables: Vec<String>,
    /// Copy all tables of this schema
    #[arg(long, value_name = "SCHEMA")]
    pub schema: Option<String>,
    /// Copy this whole database
    #[arg(long, value_name = "DATABASE", conflicts_with_all = ["tables", "schema", "dbname"])]
    pub database: Option<String>,
    /// Database of the tables, if the cluster has several
    #[arg(long, value_name = "DATABASE")]
    pub dbname: Option<String>,
    /// Restore target.
    #[command(flatten)]
    pub target: TargetArgs,
    /// New schema for the tables, `recovered` by default; with --database, the new database, DATABASE_recovered by
    /// default
    #[arg(long, value_name = "NAME")]
    pub into: Option<String>,
    /// Copy the tables into a new database, together with types, functions and extensions
    #[arg(long, value_name = "DATABASE")]
    pub into_database: Option<String>,
    /// Do not wait for the end
    #[arg(long)]
    pub no_wait: bool,
}

impl RecoverArgs {
    fn selection(&self) -> TableSelection {
        let Self { tables, schema, dbname, into, into_database, .. } = self.clone();
        let usual = TableSelection { into: "recovered".to_owned(), ..TableSelection::default() };
        let Some(name) = &self.database else {
            return TableSelection {
                tables,
                schema,
                dbname,
                into: into.unwrap_or(usual.into),
                into_database,
                whole: false,
                fullest_replica: None,
            };
        };
        let into_database = into_database.or(into).or_else(|| Some(format!("{name}_recovered")));
        TableSelection { dbname: Some(name.clone()), whole: true, into_database, ..usual }
    }
}

/// What is copied, and where to.
fn purpose(selection: &TableSelection) -> String {
    match (&selection.into_database, &selection.dbname) {
        (Some(new), Some(old)) if selection.whole => format!("database {old} into the new database {new}"),
        (Some(new), _) => format!("the tables into the new database {new}, schema {}", selection.into),
        (None, _) => format!("the tables into the new schema {}", selection.into),
    }
}

/// Runs `recover`.
pub(super) async fn run(context: &Context<'_>, args: &RecoverArgs) -> Result<Exit, CtlError> {
    let mut selection = args.selection();
    selection.check().map_err(CtlError::usage)?;
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.default_group())?;
    let view = session.load_known().await?;
    selection.fullest_replica = fullest_replica(context, &session, &view).await?;
    let from = args.target.order(&session)?;
    let target = from.target.description();
    let order = Order::Recover(RecoverOrder { from, selection: selection.clone() });
    let leader = backups::leader(&view)?;
    let plan = backups::plan(&session, &view, &session.client()?, &fields(&order)).await?;
    let size = if plan.size_bytes > 0 { bytes(plan.size_bytes) } else { "size unknown".to_owned() };
    session.message(&format!(
        "{leader} restores backup {} ({size}; {} are free) beside its data, {target}, and copies {}. \
         The cluster continues to run.",
        plan.backup,
        bytes(plan.free_bytes),
        purpose(&selection)
    ))?;
    let ended = match operation::submit(&session, &view, leader, &order, OrderTerms::default()).await? {
        ControlFlow::Break(end) => return Ok(end),
        ControlFlow::Continue(run) if args.no_wait => return run.detach(),
        ControlFlow::Continue(run) => run.until_end().await?,
    };
    CtlError::unless_done(&ended.outcome)?;
    let Ok(recovered) = serde_json::from_value::<RecoveredTables>(ended.report) else {
        session.result(&format!("Done: {}", ended.outcome.message))?;
        return session.warn("what was not copied is unknown: the agent has ended").map(|()| Exit::Done);
    };
    match &recovered.database {
        Some(database) => report_database(&session, &recovered, database)?,
        None => report(&session, &recovered, selection.into_database.is_none())?,
    }
    recovered.warnings.iter().try_for_each(|warning| session.warn(warning))?;
    Ok(Exit::Done)
}

/// The replica with the least free space, and that space in bytes. Warns about those that do not report it.
async fn fullest_replica(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
) -> Result<Option<(String, u64)>, CtlError> {
    let (reports, leader) = (server_health::ask(context, view).await?, backups::leader(view)?);
    let mut known = Vec::new();
    for name in view.members.iter().map(|member| &member.name).filter(|name| *name != leader) {
        match reports.get(name).and_then(|report| report.as_ref().ok()?.health.free_bytes) {
            Some(free) => known.push((name.to_string(), free)),
            None => session.warn(&format!("it is not known whether {name} has room for the tables"))?,
        }
    }
    Ok(known.into_iter().min_by_key(|(_, free)| *free))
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
    if !recovered.definitions.is_empty() {
        session.message("Then, to create what was not copied, as far as what it refers to exists:")?;
        recovered.definitions.iter().try_for_each(|statement| session.verbatim(&format!("  {statement};")))?;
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
