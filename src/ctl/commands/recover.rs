//! `recover`: copies lost tables from a backup into the running cluster.

use std::ops::ControlFlow;

use serde_json::{Value, json};

use crate::cluster::backup::BackupWork;
use crate::cluster::recovery::{RecoveredTables, TableSelection};
use crate::ctl::backups::{self, ARCHIVE_TIMEOUT};
use crate::ctl::cluster_session::ClusterSession;
use crate::ctl::features::{Completion, Features};
use crate::ctl::member_request::{MemberRequest, TimedRequest};
use crate::ctl::restore_target::TargetArgs;
use crate::ctl::view::{bytes, counted};
use crate::ctl::{Context, CtlError, Exit};

/// Arguments of `recover`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
The leader restores a backup beside its data while the cluster continues to run, and copies the tables with their \
indexes, constraints and sequences into a new schema. Nothing is replaced. What refers to other tables or functions is \
not copied, and named. Only superusers can read the copies at first.
Examples:
  pgherdctl recover demo --table public.orders --to \"12:00\"
  pgherdctl recover demo --schema shop --dbname app --to-name before-upgrade --into old_shop")]
pub struct RecoverArgs {
    /// Cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub cluster: Option<String>,
    /// Table, with its schema; repeat the option for several ones
    #[arg(long = "table", value_name = "TABLE", required_unless_present = "schema", conflicts_with = "schema")]
    pub tables: Vec<String>,
    /// Copy all tables of this schema
    #[arg(long, value_name = "SCHEMA")]
    pub schema: Option<String>,
    /// Database of the tables, if the cluster has several
    #[arg(long, value_name = "DATABASE")]
    pub dbname: Option<String>,
    /// Restore target.
    #[command(flatten)]
    pub target: TargetArgs,
    /// New schema for the tables
    #[arg(long, value_name = "SCHEMA", default_value = "recovered")]
    pub into: String,
    /// Do not wait for the end
    #[arg(long)]
    pub no_wait: bool,
}

/// Runs `recover`.
pub(super) async fn run(context: &Context<'_>, args: &RecoverArgs) -> Result<Exit, CtlError> {
    let RecoverArgs { tables, schema, dbname, into, .. } = args.clone();
    let selection = TableSelection { tables, schema, dbname, into };
    selection.check().map_err(CtlError::usage)?;
    let cluster = context.cluster_name(args.cluster.as_deref())?;
    let session = ClusterSession::new(context, cluster, context.default_group(None))?;
    let view = session.load_known().await?;
    let (mut body, target) = args.target.body(&session)?;
    body.insert("do".to_owned(), "recover".into());
    if let Value::Object(selection) = json!(selection) {
        body.extend(selection.into_iter().filter(|(_, value)| !value.is_null()));
    }
    let (client, leader) = (session.client()?, backups::leader(&view)?);
    let plan = backups::plan(&session, &view, &client, &body).await?;
    let size = if plan.size_bytes > 0 { bytes(plan.size_bytes) } else { "size unknown".to_owned() };
    session.message(&format!(
        "{leader} restores backup {} ({size}; {} are free) beside its data, {target}, and copies the tables into the new \
         schema {}. The cluster continues to run.",
        plan.backup,
        bytes(plan.free_bytes),
        args.into
    ))?;
    let request = TimedRequest { what: MemberRequest::Backup(body.clone()), limit: ARCHIVE_TIMEOUT };
    if session.dry_run(std::slice::from_ref(leader), &request)? {
        return Ok(Exit::Done);
    }
    let answer = match backups::ask(&session, &view, &client, leader, MemberRequest::Backup(body)).await? {
        ControlFlow::Continue(answer) => answer,
        ControlFlow::Break(end) => return Ok(end),
    };
    if args.no_wait {
        session.result("Started; `backup list` shows whether it has failed")?;
        return Ok(Exit::Done);
    }
    let state = backups::wait_for_end(&session, &view, &client, leader, (&answer, BackupWork::Drill)).await?;
    match state.ended.map_or((None, None), |ended| (ended.problem, ended.recovered)) {
        (None, Some(recovered)) => report(&session, &recovered),
        (why, _) => {
            let error = CtlError::new("no table was copied, and the cluster is unchanged");
            let error = error.because(why.unwrap_or_else(|| "the result is not known".to_owned()));
            Err(error.next(format!("correct the cause and try again; the log of {leader} has the details")))
        }
    }
}

fn report(session: &ClusterSession<'_>, recovered: &RecoveredTables) -> Result<Exit, CtlError> {
    let number = counted(recovered.tables.len() as u64, "table");
    session.result(&format!("{number} copied into database {}", recovered.dbname))?;
    for table in &recovered.tables {
        let rows = counted(table.rows.unsigned_abs(), "row");
        let size = bytes(table.bytes.unsigned_abs());
        session.message(&format!("{}: {rows}, {size}, from {}", table.copy, table.original))?;
    }
    if !recovered.left_out.is_empty() {
        session.message(&format!("Not copied: {}", recovered.left_out.join(", ")))?;
    }
    let (present, gone): (Vec<_>, Vec<_>) = recovered.tables.iter().partition(|table| table.exists);
    if let Some(table) = gone.first() {
        session.message(&format!("To put it back: ALTER TABLE {} SET SCHEMA {}", table.copy, table.schema))?;
    }
    if let Some(table) = present.first() {
        session.message(&format!(
            "{} still exists. To add lost rows: INSERT INTO {} SELECT * FROM {} WHERE …",
            table.original, table.original, table.copy
        ))?;
    }
    Ok(Exit::Done)
}
