//! `reload`: requests members to read their configuration files again.

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::cluster_session::{ClusterSession, OnNoAnswer};
use crate::change::member_request::MemberRequest;
use crate::plan::targets::{MemberAction, MemberSelector};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, RoleFilter, find};
use pgherd_api::reload;
use pgherd_cluster::Member;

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
    if session.dry_run(&members, &MemberRequest::Reload { verifies: false })? {
        return Ok(Exit::Done);
    }
    let ends = session.for_each_member(&members, OnNoAnswer::Continue, async |name| {
        let verifies = session.is_strict() && find(&view, name).is_some_and(Member::runs_pgherd);
        let request = MemberRequest::Reload { verifies };
        let answer = session.ask_member(&client, &view, name, "reload", &request).await?;
        match answer.status {
            200 => session.member_result(name, &format!("No changes to apply on member {name}"))?,
            reload::INVALID | reload::UNKNOWN if verifies => {
                let exit = if answer.status == reload::INVALID { Exit::Failed } else { Exit::Unknown };
                let line = format!("Failed: reload for member {name}: {}", answer.text);
                let next = "the old settings stay; correct what the log of its agent names, and reload again";
                return session.member_problem(name, exit, &line, Some(next)).map(|()| exit);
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
