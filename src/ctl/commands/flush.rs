//! `flush`: cancels scheduled restarts or a scheduled switchover.

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::advice::next_step;
use crate::change::cluster_session::{ClusterSession, OnNoAnswer};
use crate::change::member_request::{MemberRequest, RequestOutcome};
use crate::plan::targets::{MemberAction, MemberSelector, recipients};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{RoleFilter, find};
use pgherd_api::HttpResponse;
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{ClusterView, MemberName, Version};

/// Arguments of `flush`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(override_usage = "pgherdctl flush [OPTIONS] [CLUSTER_NAME] [MEMBER_NAMES]... <restart|switchover>")]
#[command(add = Features::CHANGE.asking(Asks::OnlyQuestions), after_help = "\
Examples:
  pgherdctl flush demo switchover       the scheduled switchover
  pgherdctl flush demo node2 restart    the scheduled restart of node2")]
#[command(mut_args = ClusterArgs::required())]
pub struct FlushArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Only these members, and finally the event to cancel: restart or switchover
    #[arg(value_name = "MEMBER_NAMES", add = Completion::MembersAndEvents)]
    pub members_and_event: Vec<String>,
    /// Flush only members with this role
    #[arg(short = 'r', long, value_enum)]
    pub role: Option<RoleFilter>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub force: bool,
}

/// The last argument: what to cancel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScheduledEvent {
    Restart,
    Switchover,
}

impl FlushArgs {
    /// Takes the only argument as the event, not as the cluster. patronictl requires both.
    pub fn accept_event_alone(&mut self) {
        let is_event = |word: &mut String| matches!(word.as_str(), "restart" | "switchover");
        if self.members_and_event.is_empty() {
            self.members_and_event.extend(self.cluster.name.take_if(is_event));
        }
    }

    /// Splits the arguments into member names and the event. The error is patronictl's message about a missing or
    /// invalid event.
    fn split(&self) -> Result<(&[String], ScheduledEvent), String> {
        let Some((event, members)) = self.members_and_event.split_last() else {
            let text = "Missing argument '{restart|switchover}'. Choose from:\n\trestart,\n\tswitchover";
            return Err(text.to_owned());
        };
        match event.as_str() {
            "restart" => Ok((members, ScheduledEvent::Restart)),
            "switchover" => Ok((members, ScheduledEvent::Switchover)),
            other => {
                let what = "is not one of 'restart', 'switchover'.";
                Err(format!("Invalid value for '{{restart|switchover}}': '{other}' {what}"))
            }
        }
    }

    /// Checks the arguments.
    pub fn check(&self) -> Result<(), String> {
        self.split().map(|_| ())
    }
}

/// Runs `flush`.
pub(super) async fn run(context: &Context<'_>, args: &FlushArgs) -> Result<Exit, CtlError> {
    run_with(context, args, remove_from_dcs).await
}

/// `fall_back` gets the last result and the version of the scheduled switchover if no member has cancelled it.
pub(crate) async fn run_with(
    context: &Context<'_>,
    args: &FlushArgs,
    fall_back: impl AsyncFnOnce(&ClusterSession<'_>, Exit, Version) -> Result<Exit, CtlError>,
) -> Result<Exit, CtlError> {
    let (members, event) = args.split().map_err(CtlError::usage)?;
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.groups())?;
    let view = session.load_known().await?;
    match event {
        ScheduledEvent::Restart => flush_restarts(&session, &view, members, args).await,
        ScheduledEvent::Switchover => flush_switchover(&session, &view, fall_back).await,
    }
}

async fn flush_restarts(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    members: &[String],
    args: &FlushArgs,
) -> Result<Exit, CtlError> {
    let wanted = MemberSelector::of(session.cluster, MemberAction::Flush, members, args.role.unwrap_or_default());
    let members = session.choose(view, wanted, args.force).await?;
    let client = session.client()?;
    let request = MemberRequest::CancelRestart;
    let is_set = |name: &&MemberName| {
        let member = find(view, name);
        member.and_then(|member| member.data.get("scheduled_restart")).is_some_and(is_truthy)
    };
    let scheduled: Vec<MemberName> = members.iter().filter(is_set).cloned().collect();
    if session.dry_run(&scheduled, &request)? {
        return Ok(Exit::Done);
    }
    let action = "flush scheduled restart";
    let ends = session.for_each_member(&members, OnNoAnswer::Continue, async |name| {
        if !scheduled.contains(name) {
            session.member_result(name, &format!("No scheduled restart for member {name}"))?;
            return Ok(Exit::Done);
        }
        let answer = session.ask_member(&client, view, name, action, &request).await?;
        if answer.status != 200 {
            return session.report_refusal(action, name, &answer);
        }
        session.member_result(name, &format!("Success: {action} for member {name}"))?;
        Ok(Exit::Done)
    });
    Ok(Exit::of_all(ends.await?))
}

/// Cancels a scheduled switchover. Any member can do that; the leader gets the first request.
async fn flush_switchover(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    fall_back: impl AsyncFnOnce(&ClusterSession<'_>, Exit, Version) -> Result<Exit, CtlError>,
) -> Result<Exit, CtlError> {
    let scheduled = view.failover_request().filter(|key| key.scheduled_at.as_ref().is_some_and(|at| !at.is_empty()));
    let Some(key) = scheduled else {
        session.result("No pending scheduled switchover")?;
        return Ok(Exit::Done);
    };
    let request = MemberRequest::CancelSwitchover;
    let client = session.client()?;
    let targets = recipients(view);
    if session.dry_run(&targets[..targets.len().min(1)], &request)? {
        return Ok(Exit::Done);
    }
    let mut end = Exit::Unreachable;
    for name in &targets {
        match session.send(&client, view, name, &request).await {
            RequestOutcome::Answered(HttpResponse { status: 200, text, .. }) => {
                session.result(&format!("Success: {text}"))?;
                return Ok(Exit::Done);
            }
            RequestOutcome::Answered(answer) if answer.status == 404 => {
                session.problem(&format!("Failed: {}", answer.text), next_step(&answer))?;
                return Ok(Exit::Failed);
            }
            RequestOutcome::Answered(answer) => {
                let HttpResponse { status, ref text, .. } = answer;
                end = Exit::of_status(status);
                let line = format!("Failed: member={name}, status_code={status}, ({text})");
                session.problem(&line, next_step(&answer))?;
            }
            RequestOutcome::NotSent(why) | RequestOutcome::Unknown(why) => {
                session.warn(&why)?;
                session.warn(&format!("Member {name} is not accessible"))?;
            }
        }
    }
    fall_back(session, end, key.version).await
}

async fn remove_from_dcs(session: &ClusterSession<'_>, end: Exit, version: Version) -> Result<Exit, CtlError> {
    if end == Exit::Denied {
        // Without permission at the members' REST API, the request must not be removed directly in the DCS either.
        return Ok(end);
    }
    session.warn("Failing over to DCS")?;
    session.problem(&format!("Could not find any accessible member of cluster {}", session.cluster), None)?;
    if !session.clear_failover(version).await? {
        let error = CtlError::new("the request in the DCS was changed at the same time");
        return Err(error.next("look at `list` and try again"));
    }
    session.result("The scheduled switchover was removed from the DCS")?;
    Ok(Exit::Done)
}
