//! The commands as patronictl runs them, with its output byte for byte. They use the arguments, plans and requests of
//! [`super::commands`], which knows nothing of this directory.

use serde_json::Value;

use super::change::cluster_session::ClusterSession;
use super::change::pooler::PoolerArgs;
use super::commands::demote_cluster::{DEMOTE, PROMOTE, section};
use super::commands::restart::RestartArgs;
use super::commands::{self, Command};
use super::plan::switchover::HandoverKind;
use super::{Context, CtlError, Exit};
use pgherd_cluster::{ClusterView, MemberName, Version};

mod demote_cluster;
mod edit_config;
mod history;
pub(super) mod members;
mod pause;
mod python;
mod query;
mod remove;
mod rows;
mod show;
mod switchover;
pub(super) mod usage;

/// Runs a command.
pub(super) async fn run(mut context: Context<'_>, command: &Command) -> Result<Exit, CtlError> {
    context.members_table = Some(members::table);
    let context = &context;
    match command {
        Command::DemoteCluster(args) => {
            demote_cluster::run(context, args.cluster.given(), args.force, &DEMOTE, section(args)?).await
        }
        Command::EditConfig(args) => edit_config::run(context, args).await,
        Command::Failover(args) => {
            switchover::run(context, args.cluster.given(), HandoverKind::Failover, &args.options(), args.force).await
        }
        Command::Flush(args) => commands::flush::run_with(context, args, flush_in_dcs).await,
        Command::History(args) => history::run(context, args).await,
        Command::List(args) => show::list(context, args, false).await,
        Command::Pause(args) => pause::run(context, &args.common, true).await,
        Command::PromoteCluster(args) => {
            demote_cluster::run(context, args.cluster.given(), args.force, &PROMOTE, Value::Null).await
        }
        Command::Query(args) => commands::query::run_with(context, args, query::report).await,
        Command::Reinit(args) => {
            let begun = |_: &str, name: &MemberName| format!("Success: reinitialize for member {name}");
            commands::reinit::run_with(context, args, false, begun).await
        }
        Command::Remove(args) => remove::run(context, args).await,
        Command::Restart(args) => restart(context, args).await,
        Command::Resume(args) => pause::run(context, args, false).await,
        Command::ShowConfig(args) => show::config(context, args).await,
        Command::Switchover(args) => {
            let (cluster, kind) = (args.cluster.given(), HandoverKind::Switchover);
            switchover::run(context, cluster, kind, &args.options, args.force).await
        }
        Command::Topology(args) => show::topology(context, args).await,
        Command::Version(args) => show::version(context, args).await,
        // `dsn` and `reload` are the same in both programs. The parser has refused all other commands.
        shared => commands::run(context, shared).await,
    }
}

/// Reports the answers of the members, and does not follow the cluster.
async fn restart(context: &Context<'_>, args: &RestartArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.groups())?;
    let view = session.load().await?;
    let plan = commands::restart::plan(&session, &view, args).await?;
    commands::restart::execute(&session, &view, &plan, &PoolerArgs::none()).await
}

/// Removes a scheduled switchover that no member has cancelled, and ignores whether that succeeds.
async fn flush_in_dcs(session: &ClusterSession<'_>, _: Exit, version: Version) -> Result<Exit, CtlError> {
    session.warn("Failing over to DCS")?;
    let line = format!("{}Could not find any accessible member of cluster {}", time(session), session.cluster);
    session.problem(&line, None)?;
    let _ = session.clear_failover(version).await?;
    Ok(Exit::Done)
}

/// Prints the members before a change of the leader or of its role.
fn show_topology(session: &ClusterSession<'_>, view: &ClusterView) -> Result<(), CtlError> {
    session.message("Current cluster topology")?;
    session.show_members(view)
}

/// The beginning of a line with an outcome: `2026-01-31 12:00:00.12345 `.
fn time(session: &ClusterSession<'_>) -> String {
    let now = session.now();
    format!("{}.{:05} ", now.strftime("%Y-%m-%d %H:%M:%S"), now.subsec_nanosecond() / 10_000)
}
