//! `recover`: copies lost tables or a lost database from a backup into the running cluster.

use std::ops::ControlFlow;

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::args::restore_target::TargetArgs;
use crate::change::backups;
use crate::change::cluster_session::ClusterSession;
use crate::change::member_request::fields;
use crate::change::{operation, recovered_tables};
use crate::gather::server_health;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::bytes;
use pgherd_cluster::ClusterView;
use pgherd_cluster::lost_tables::{RecoveredTables, TableSelection};
use pgherd_cluster::operations::order::{Order, OrderTerms, RecoverOrder};

/// Arguments of `recover`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
The leader restores a backup beside its data while the cluster continues to run, and copies the tables with their \
indexes, constraints and sequences into a new schema. Nothing is replaced. What refers to other tables is \
not copied, and named. The copies keep their owners and permissions, but only superusers can enter the schema. A whole database \
is copied into a new one.
Examples:
  pgherdctl recover demo --table public.orders --to \"12:00\"
  pgherdctl recover demo --database app --schema shop --to-name before-upgrade --into old_shop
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
    /// Copy this whole database; with --table or --schema, the database that has them, if the cluster has several
    #[arg(long, value_name = "DATABASE", conflicts_with = "dbname")]
    pub database: Option<String>,
    /// Look for --table or --schema in this database
    #[arg(long, hide = true, value_name = "DATABASE")]
    pub dbname: Option<String>,
    /// Restore target.
    #[command(flatten)]
    pub target: TargetArgs,
    /// New schema for the tables, `recovered` by default; for a whole database, the new database, DATABASE_recovered by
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
        let Self { tables, schema, database, dbname, into, into_database, .. } = self.clone();
        let usual = TableSelection { into: "recovered".to_owned(), ..TableSelection::default() };
        let Some(name) = self.database.as_ref().filter(|_| tables.is_empty() && schema.is_none()) else {
            return TableSelection {
                tables,
                schema,
                dbname: database.or(dbname),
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
    recovered_tables::print(&session, &recovered, &selection)?;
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
