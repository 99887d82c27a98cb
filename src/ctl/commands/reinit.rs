//! `reinit`: deletes the data of replicas and clones them again.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::claims;
use crate::change::cluster_session::{ClusterSession, OnNoAnswer};
use crate::change::member_request::MemberRequest;
use crate::change::waiter::{Look, Waiter};
use crate::plan::commits::Intent;
use crate::plan::targets::{MemberAction, MemberSelector, listed};
use crate::plan::{Prompt, PromptAnswer};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, Mode, RoleFilter, copied, in_state};
use pgherd_api::{Client, NodeStatus};
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::{ClusterView, CopyProgress, Member, MemberName, MemberReport, printable};

/// Interval between two status requests during `--wait`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of consecutive status requests to a member that may fail.
const MAX_FAILURES: u32 = 5;

/// How long the command waits for the replication of a new server that need not stream.
const STREAMING_LIMIT: Duration = Duration::from_secs(10);

/// For how long the attempts of a member may fail until the command does.
const FAILING_LIMIT: Duration = Duration::from_secs(20);

/// Arguments of `reinit`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.asking(Asks::Questions), after_help = "\
Examples:
  pgherdctl reinit demo node3 --wait")]
#[command(mut_args = ClusterArgs::required())]
pub struct ReinitArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Replicas to clone again
    #[arg(value_name = "MEMBER_NAMES", add = Completion::Replicas)]
    pub members: Vec<String>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub force: bool,
    /// Copy the data from the leader, not from another replica or a backup
    #[arg(long)]
    pub from_leader: bool,
    /// Wait until reinitialization completes
    #[arg(long)]
    pub wait: bool,
}

/// Runs `reinit`.
pub(super) async fn run(context: &Context<'_>, args: &ReinitArgs) -> Result<Exit, CtlError> {
    let begun = |cluster: &str, name: &MemberName| {
        let advice =
            if args.wait { String::new() } else { format!("; `pgherdctl list {cluster}` shows how far it is") };
        format!("{name} begins to delete its data and clone it again{advice}")
    };
    run_with(context, args, true, begun).await
}

/// `is_strict`: commits are protected, a standby leader may be named, and `--wait` ends with the start of the server
/// instead of the copy. `begun` says that a member has accepted the request, which it does before it copies anything.
pub(crate) async fn run_with(
    context: &Context<'_>,
    args: &ReinitArgs,
    is_strict: bool,
    begun: impl Fn(&str, &MemberName) -> String,
) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.groups())?;
    let view = session.load_known().await?;
    let waits_for_server = is_strict && args.wait;
    // A standby leader clones the remote primary.
    let names_leader = args.members.iter().any(|name| view.has_lock(name));
    let takes_leader = is_strict && names_leader && Mode::of(view.config_document()).is_standby_cluster;
    let role = if takes_leader { RoleFilter::Any } else { RoleFilter::Replica };
    let replicas = MemberSelector::of(session.cluster, MemberAction::Reinitialize, &args.members, role);
    let members = session.choose(&view, MemberSelector { must_name: true, ..replicas }, args.force).await?;
    if is_strict {
        let names: Vec<&str> = members.iter().map(MemberName::as_str).collect();
        session.check_commits(&view, &[Intent::Absence(&names)], args.force).await?;
        claims::check_roles(&session, &view, &names, args.force).await?;
    }
    if session.dry_run(&members, &build_request(args, args.force))? {
        return Ok(Exit::Done);
    }
    let client = session.client()?;
    let mut started = BTreeMap::new();
    let ends = session.for_each_member(&members, OnNoAnswer::Stop, async |name| {
        let before = if waits_for_server { member_status(&client, &view, name).await.ok() } else { None };
        let end = start(&session, &client, &view, name, args).await?;
        if end == Exit::Done {
            session.member_result(name, &begun(cluster, name))?;
            let new_server = waits_for_server.then(|| NewServer::new(before.as_ref(), must_stream(&view, name)));
            started.insert(name.clone(), PendingClone { idle_since: Instant::now(), failures: 0, new_server });
        }
        Ok(end)
    });
    let mut ends = ends.await?;
    if args.wait {
        ends.retain(|end| *end != Exit::Done);
        ends.extend(wait(&session, &client, &view, started).await?);
    }
    Ok(Exit::of_all(ends))
}

/// Whether only a stream shows that the new copy works: a server that reads the archive may still fail there. A delayed
/// replica streams only when it has replayed the archive, and an old Patroni does not report its stream.
fn must_stream(view: &ClusterView, name: &MemberName) -> bool {
    let can_stream = |member: &Member| {
        member.runs_pgherd() && !member.tags().nostream() && MemberReport::of(&member.data).apply_delay_ms.is_none()
    };
    !view.is_unlocked() && !view.has_lock(name) && view.member(name).is_some_and(can_stream)
}

fn build_request(args: &ReinitArgs, is_forced: bool) -> MemberRequest {
    let mut body = Map::new();
    body.insert("force".to_owned(), is_forced.into());
    body.insert("from_leader".to_owned(), args.from_leader.into());
    MemberRequest::Reinitialize(body)
}

/// Sends the request to a member and reports a refusal. If another task is running there, asks the user whether to
/// cancel it.
async fn start(
    session: &ClusterSession<'_>,
    client: &Client,
    view: &ClusterView,
    name: &MemberName,
    args: &ReinitArgs,
) -> Result<Exit, CtlError> {
    let mut is_forced = args.force;
    loop {
        let request = build_request(args, is_forced);
        let answer = session.ask_member(client, view, name, "reinitialize", &request).await?;
        if answer.is_success() {
            return Ok(Exit::Done);
        }
        let end = session.report_refusal("reinitialize", name, &answer)?;
        if session.is_confirmed(is_forced) || answer.refusal != Some(RefusalCode::Busy) {
            return Ok(end);
        }
        let question = Prompt::Confirm { text: "Do you want to cancel it and reinitialize anyway?".to_owned() };
        if session.ask(&question).await? != PromptAnswer::Confirm(true) {
            return Ok(end);
        }
        is_forced = true;
    }
}

/// State of a member that `--wait` waits for.
struct PendingClone {
    /// Last time that the member was copying data, or had come closer to the leader.
    idle_since: Instant,
    /// Number of consecutive status requests that have failed.
    failures: u32,
    /// The server to wait for. `None`: the end of the copy is enough, also if the clone has failed or not started.
    new_server: Option<NewServer>,
}

impl PendingClone {
    /// Whether the wait for the member is over.
    async fn is_complete(&mut self, status: &NodeStatus, client: &Client, view: &ClusterView) -> bool {
        let replays = self.new_server.is_some() && position(status).is_some();
        let leader_end = if replays { leader_position(client, view).await } else { None };
        let is_copying = status.state == "creating replica";
        if is_copying || self.new_server.as_mut().is_some_and(|server| server.has_gained(status, leader_end)) {
            self.idle_since = Instant::now();
        }
        match &mut self.new_server {
            Some(server) => server.is_ready(status),
            None => !is_copying,
        }
    }
}

/// The server of a new clone.
struct NewServer {
    /// Start time of the postmaster before the request. It changes with the new clone.
    old_start: Option<Value>,
    /// When the member was asked for the clone.
    began: Instant,
    /// Since when the new server runs.
    running_since: Option<Instant>,
    /// The last step that was printed.
    step: String,
    /// When the member was first seen after a failed attempt.
    failed_at: Option<Instant>,
    must_stream: bool,
    /// The least that the new server's replay was behind the leader, in bytes.
    least_lag: u64,
}

impl NewServer {
    fn new(before: Option<&NodeStatus>, must_stream: bool) -> Self {
        let old_start = before.and_then(|status| status.data.get("postmaster_start_time")).cloned();
        Self {
            old_start,
            began: Instant::now(),
            running_since: None,
            step: String::new(),
            failed_at: None,
            must_stream,
            least_lag: u64::MAX,
        }
    }

    /// Only a smaller lag counts: a server that cannot stream could follow the archive for ever.
    fn has_gained(&mut self, status: &NodeStatus, leader_end: Option<u64>) -> bool {
        let lag = leader_end.zip(position(status)).map(|(end, replayed)| end.saturating_sub(replayed));
        let smaller = lag.filter(|lag| *lag < self.least_lag && !self.is_old_server(status));
        smaller.inspect(|lag| self.least_lag = *lag).is_some()
    }

    /// Returns the step that the member has reached since the last call.
    fn next_step(&mut self, name: &MemberName, status: &NodeStatus) -> Option<String> {
        if self.is_old_server(status) {
            return None;
        }
        let step = match replication_state(status) {
            Some(replication) => format!("{name} is {replication}"),
            None => match MemberReport::of(&status.data).failure {
                Some(why) => format!("{}; {}", in_state(name, &status.state), printable::line(&why)),
                None => in_state(name, &status.state),
            },
        };
        if step == self.step {
            return None;
        }
        self.step.clone_from(&step);
        Some(step)
    }

    /// Why the attempts of the member fail, if they have for [`FAILING_LIMIT`].
    fn lasting_failure(&mut self, status: &NodeStatus) -> Option<String> {
        let is_down = matches!(status.state.as_str(), "stopped" | "start failed");
        let why = MemberReport::of(&status.data).failure.filter(|_| is_down)?;
        (self.failed_at.get_or_insert_with(Instant::now).elapsed() >= FAILING_LIMIT).then_some(why)
    }

    /// Whether the server still runs that the clone replaces.
    fn is_old_server(&self, status: &NodeStatus) -> bool {
        let start = status.data.get("postmaster_start_time").filter(|start| !start.is_null());
        status.state == "running" && (start.is_none() || start == self.old_start.as_ref())
    }

    /// Whether the server has a new start time and replicates, as far as that can be expected.
    fn is_ready(&mut self, status: &NodeStatus) -> bool {
        if status.state != "running" || self.is_old_server(status) {
            return false;
        }
        if self.must_stream {
            return replication_state(status) == Some("streaming");
        }
        let since = *self.running_since.get_or_insert_with(Instant::now);
        replication_state(status).is_some() || since.elapsed() >= STREAMING_LIMIT
    }
}

/// `streaming` or `in archive recovery`; `None` if the member does not replicate.
fn replication_state(status: &NodeStatus) -> Option<&str> {
    status.data.get("replication_state")?.as_str().filter(|state| !state.is_empty())
}

/// How far a primary has written its WAL, or a standby has replayed it.
fn position(status: &NodeStatus) -> Option<u64> {
    let xlog = status.data.get("xlog")?;
    xlog["location"].as_u64().or_else(|| xlog["replayed_location"].as_u64())
}

async fn leader_position(client: &Client, view: &ClusterView) -> Option<u64> {
    position(&member_status(client, view, view.leader_name()?).await.ok()?)
}

async fn member_status(client: &Client, view: &ClusterView, name: &MemberName) -> Result<NodeStatus, String> {
    let api_url = view.member(name).and_then(|member| member.api_url()).ok_or("no address is known")?;
    client.node_status(api_url).await.map_err(|error| error.to_string())
}

/// Waits until all members have been cloned. Copying has no time limit, all other states have.
async fn wait(
    session: &ClusterSession<'_>,
    client: &Client,
    view: &ClusterView,
    mut waiting: BTreeMap<MemberName, PendingClone>,
) -> Result<Vec<Exit>, CtlError> {
    let mut ends = Vec::new();
    let time_limit = ClusterTiming::of(view).start_timeout + Duration::from_secs(60);
    let progress = session.progress("waiting");
    let announce = |names: Vec<MemberName>| {
        session.begin(&format!("reinitialization of {}", listed(&names)));
        progress.set(&format!("waiting for {}", listed(&names)));
        session.message(&format!("Waiting for reinitialize to complete on: {}", listed(&names)))
    };
    let mut announced = 0;
    let look = async || {
        // A member accepts the request before it begins, so the first look only names the members.
        for name in Vec::from_iter(waiting.keys().filter(|_| announced > 0).cloned()) {
            let Some(member) = waiting.get_mut(&name) else { continue };
            let status = member_status(client, view, &name).await;
            if let (Ok(status), Some(server)) = (&status, &mut member.new_server)
                && let Some(step) = server.next_step(&name, status)
            {
                session.step(server.began.elapsed(), &step)?;
            }
            if let (Ok(status), Some(server)) = (&status, &mut member.new_server)
                && let Some(why) = server.lasting_failure(status)
            {
                waiting.remove(&name);
                ends.push(Exit::Failed);
                let line = format!("Failed: reinitialize for member {name}: {}", printable::line(&why));
                session.member_problem(
                    &name,
                    Exit::Failed,
                    &line,
                    Some("correct that; its agent tries again by itself"),
                )?;
                continue;
            }
            let state = match status {
                Ok(status) if member.is_complete(&status, client, view).await => {
                    session.member_result(&name, &format!("Reinitialize is completed on: {name}"))?;
                    waiting.remove(&name);
                    session.completed(&format!("reinitialization of {name}"));
                    ends.push(Exit::Done);
                    continue;
                }
                Ok(status) => {
                    member.failures = 0;
                    let done = CopyProgress::of(&status.data).map(|progress| format!(", {}", copied(&progress)));
                    progress.set(&format!("{name}: {}{}", status.state, done.unwrap_or_default()));
                    format!("its state has been {} for too long, without a stream", status.state)
                }
                Err(why) => {
                    member.failures += 1;
                    why
                }
            };
            if member.failures >= MAX_FAILURES || member.idle_since.elapsed() > time_limit {
                waiting.remove(&name);
                ends.push(Exit::Unknown);
                let line = format!("Failed: reinitialize for member {name} cannot be waited for: {state}");
                session.member_problem(&name, Exit::Unknown, &line, Some("see `list`, and the log of its agent"))?;
            }
        }
        if waiting.is_empty() {
            return Ok(Look::Done(()));
        }
        if std::mem::replace(&mut announced, waiting.len()) != waiting.len() {
            announce(waiting.keys().cloned().collect())?;
        }
        Ok(Look::Progress)
    };
    Waiter::every(POLL_INTERVAL).until(time_limit, look).await?;
    Ok(ends)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_server_that_only_keeps_pace_with_the_archive_makes_no_progress() {
        let mut server = NewServer::new(None, true);
        for (replayed, leader_end, has_gained) in [(10, 90, true), (80, 96, true), (96, 112, false), (112, 130, false)]
        {
            let xlog = json!({"replayed_location": replayed});
            let status = json!({"state": "running", "postmaster_start_time": "now", "xlog": xlog}).to_string();
            assert_eq!(
                server.has_gained(&NodeStatus::parse(&status).unwrap(), Some(leader_end)),
                has_gained,
                "{replayed}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_that_must_stream_is_complete_only_when_it_does() {
        for (replication, must_stream, is_ready) in
            [("streaming", true, true), ("in archive recovery", true, false), ("", true, false), ("", false, true)]
        {
            let status = json!({"state": "running", "postmaster_start_time": "now", "replication_state": replication});
            let (status, mut server) =
                (NodeStatus::parse(&status.to_string()).unwrap(), NewServer::new(None, must_stream));
            server.is_ready(&status);
            tokio::time::sleep(STREAMING_LIMIT).await;
            assert_eq!(server.is_ready(&status), is_ready, "{replication} {must_stream}");
        }
    }
}
