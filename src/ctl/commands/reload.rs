//! `reload`: requests members to read their configuration files again.

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::cluster_session::{ClusterSession, OnNoAnswer};
use crate::change::member_request::MemberRequest;
use crate::gather::server_health;
use crate::plan::targets::{MemberAction, MemberSelector};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, RoleFilter};

/// Arguments of `reload`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.asking(Asks::OnlyQuestions), after_help = "\
Examples:
  pgherdctl reload demo node2")]
#[command(mut_args = ClusterArgs::required())]
pub struct ReloadArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Only these members
    #[arg(value_name = "MEMBER_NAMES", add = Completion::Members)]
    pub members: Vec<String>,
    /// Reload only members with this role
    #[arg(short = 'r', long, value_enum)]
    pub role: Option<RoleFilter>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub force: bool,
}

/// Runs `reload`.
pub(super) async fn run(context: &Context<'_>, args: &ReloadArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.groups())?;
    let view = session.load_known().await?;
    let wanted =
        MemberSelector::of(session.cluster, MemberAction::Reload, &args.members, args.role.unwrap_or_default());
    let members = session.choose(&view, wanted, args.force).await?;
    let client = session.client()?;
    let request = MemberRequest::Reload;
    if session.dry_run(&members, &request)? {
        return Ok(Exit::Done);
    }
    // An agent answers the request before it reads its files, as Patroni does.
    let reports = if session.is_strict() { server_health::ask_briefly(context, &view).await? } else { [].into() };
    let ends = session.for_each_member(&members, OnNoAnswer::Continue, async |name| {
        let answer = session.ask_member(&client, &view, name, "reload", &request).await?;
        match answer.status {
            200 => session.member_result(name, &format!("No changes to apply on member {name}"))?,
            202 if matches!(reports.get(name), Some(Ok(report)) if report.health.is_file_invalid) => {
                let line = format!("Failed: reload for member {name}: its configuration file has an error");
                let next = "the old settings stay; correct what the log of its agent names, and reload again";
                return session.member_problem(name, Exit::Failed, &line, Some(next)).map(|()| Exit::Failed);
            }
            202 => {
                let seconds = ClusterTiming::of(&view).loop_wait.as_secs();
                let when = format!("will be processed within {seconds} seconds");
                session.member_result(name, &format!("Reload request received for member {name} and {when}"))?;
            }
            _ => return session.report_refusal("reload", name, &answer),
        }
        Ok(Exit::Done)
    });
    Ok(Exit::of_all(ends.await?))
}
