//! `demote-cluster` turns a cluster into a standby cluster, `promote-cluster` turns it back into a standalone one.

use serde_json::{Map, Value};

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Features};
use crate::change::advice::next_step;
use crate::change::claims;
use crate::change::cluster_session::ClusterSession;
use crate::change::member_request::{MemberRequest, RequestOutcome};
use crate::change::waiter::Look;
use crate::plan::Refusal;
use crate::plan::commits::Intent;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, Demand, Mode};
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::symptoms::FailingStep;
use pgherd_cluster::{ClusterView, MemberName, MemberReport, Role};

/// Arguments of `demote-cluster`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.asking(Asks::Questions), after_help = "\
Examples:
  pgherdctl demote-cluster demo --host 10.1.0.5 --port 5432")]
#[command(mut_args = ClusterArgs::group_as_extension)]
pub struct DemoteClusterArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub force: bool,
    /// Address of the remote node
    #[arg(long, value_name = "TEXT")]
    pub host: Option<String>,
    /// Port of the remote node
    #[arg(long, value_name = "INTEGER", allow_negative_numbers = true)]
    pub port: Option<i64>,
    /// Command to restore WAL records from the remote primary
    #[arg(long, value_name = "TEXT")]
    pub restore_command: Option<String>,
    /// Name of the slot on the remote node to use for replication
    #[arg(long, value_name = "TEXT")]
    pub primary_slot_name: Option<String>,
}

/// Arguments of `promote-cluster`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.asking(Asks::Questions), after_help = "\
Examples:
  pgherdctl promote-cluster demo")]
#[command(mut_args = ClusterArgs::group_as_extension)]
pub struct PromoteClusterArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub force: bool,
}

/// Runs `demote-cluster`.
pub(super) async fn run(context: &Context<'_>, args: &DemoteClusterArgs) -> Result<Exit, CtlError> {
    let section = section(args)?;
    change(context, args.cluster.given(), args.force, &DEMOTE, section).await
}

/// Runs `promote-cluster`.
pub(super) async fn promote(context: &Context<'_>, args: &PromoteClusterArgs) -> Result<Exit, CtlError> {
    change(context, args.cluster.given(), args.force, &PROMOTE, Value::Null).await
}

/// The `standby_cluster` section that the options describe.
pub(crate) fn section(args: &DemoteClusterArgs) -> Result<Value, CtlError> {
    let text = |text: &Option<String>| text.clone().filter(|text| !text.is_empty()).map(Value::from);
    let port = args.port.filter(|port| *port != 0).map(Value::from);
    let given = [
        ("host", text(&args.host)),
        ("port", port),
        ("primary_slot_name", text(&args.primary_slot_name)),
        ("restore_command", text(&args.restore_command)),
    ];
    let section: Map<String, Value> =
        given.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    if !["host", "port", "restore_command"].iter().any(|name| section.contains_key(*name)) {
        return Err(CtlError::usage("At least --host, --port or --restore-command should be specified"));
    }
    Ok(Value::Object(section))
}

/// Demotion or promotion: its texts, and when it is complete.
pub(crate) struct Direction {
    pub verb: &'static str,
    pub done: &'static str,
    noun: &'static str,
    /// What the cluster becomes, for the question.
    result: &'static str,
    /// Role of the leader after the change.
    role: Role,
    /// Whether the previous leader must run again, too.
    waits_for_previous_leader: bool,
}

impl Direction {
    /// The message if the cluster cannot be read after the request.
    pub(crate) fn unknown(&self) -> String {
        format!("the {} was requested, its outcome is unknown", self.noun)
    }
}

pub(crate) const DEMOTE: Direction = Direction {
    verb: "demote",
    done: "demoted",
    noun: "demotion",
    result: "a standby cluster, which accepts no writes",
    role: Role::StandbyLeader,
    waits_for_previous_leader: true,
};

pub(crate) const PROMOTE: Direction = Direction {
    verb: "promote",
    done: "promoted",
    noun: "promotion",
    result: "a standalone cluster, which accepts writes",
    role: Role::Primary,
    waits_for_previous_leader: false,
};

/// The leader, which gets the request. Returns a refusal if there is none, or if the cluster already has the role.
pub(crate) fn find_leader(view: &ClusterView, direction: &Direction) -> Result<MemberName, Refusal> {
    if let Some(record) = SiteRecord::of(view) {
        let site = if direction.role == Role::Primary { &record.here } else { &record.other.name };
        let refusal = Refusal::new(format!(
            "this cluster is one of two sites, which a {} would not both know of",
            direction.noun
        ));
        return Err(refusal.advise(format!(
            "pgherdctl switchover --site {site}; if the writer is lost: pgherdctl runbook data-centre-lost"
        )));
    }
    let Some(leader) = view.leader_name() else {
        let refusal = Refusal::new(format!("Cluster has no leader, {} is not possible", direction.noun));
        let is_stuck = direction.role == Role::Primary && Mode::of(view.config_document()).is_standby_cluster;
        return Err(refusal.advise(match is_stuck {
            true => "to let the members elect a primary: pgherdctl edit-config -s standby_cluster=",
            false => "look at `list`, and at the logs of its members",
        }));
    };
    let role = view.leader_member().and_then(|member| member.role());
    if role == Some(direction.role) {
        let better = match direction.role {
            Role::StandbyLeader => "the cluster follows another one already",
            _ => "the cluster follows no other one: there is nothing to promote",
        };
        return Err(Refusal::new("Cluster is already in the required state").for_pgherdctl(better));
    }
    Ok(leader.clone())
}

/// Asks the operator this question.
pub(crate) async fn confirm(
    session: &ClusterSession<'_>,
    direction: &Direction,
    question: &str,
) -> Result<(), CtlError> {
    let aborted = format!("Aborted cluster {}", direction.noun);
    session.ask_until_planned(|answers| answers.confirm(question, &aborted)).await
}

async fn change(
    context: &Context<'_>,
    cluster: Option<&str>,
    is_forced: bool,
    direction: &Direction,
    section: Value,
) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(cluster)?;
    let session = ClusterSession::new(context, cluster, context.default_group())?;
    let view = session.load_known().await?;
    let leader = find_leader(&view, direction)?;
    if Mode::of(view.config_document()).is_paused {
        let why = format!("in maintenance mode, no agent carries out a {}", direction.noun);
        if !is_forced {
            return Err(CtlError::new(why).next(format!("pgherdctl resume {cluster}")));
        }
        session.warn(&format!("{why}; it begins after: pgherdctl resume {cluster}"))?;
    }
    if section.is_null() {
        let mut document = view.config_document().cloned().unwrap_or_default();
        document.shift_remove("standby_cluster");
        session.check_commits(&view, &[Intent::Configure(&Demand::of(Some(&document)))], is_forced).await?;
    } else {
        claims::check_leader(&session, is_forced).await?;
    }
    session.show_before_question(&view, is_forced)?;
    if !session.is_confirmed(is_forced) {
        confirm(&session, direction, &format!("Turn cluster {cluster} into {}?", direction.result)).await?;
    }
    let has_source = ["host", "port"].iter().any(|name| section.get(name).is_some());
    let patch = patch(section);
    if session.dry_run(std::slice::from_ref(&leader), &patch)? {
        return Ok(Exit::Done);
    }
    request(&session, &view, &leader, direction, &patch).await?;
    let after = wait(&session, &view, &leader, direction).await?;
    session.result(&with_timestamp(&session, &format!("cluster is successfully {}", direction.done)))?;
    session.show_members(&after)?;
    // A wait would prolong the time without a writer when two clusters exchange their roles.
    if has_source && after.leader_member().is_none_or(|it| it.replication_state() != Some("streaming")) {
        session.warn(&format!(
            "the standby leader is not seen to stream yet. If that lasts, the address may be wrong; unless another \
             cluster has taken over, this takes the demotion back: pgherdctl promote-cluster {cluster}"
        ))?;
    }
    Ok(Exit::Done)
}

/// The request that sets the section `standby_cluster`.
pub(crate) fn patch(section: Value) -> MemberRequest {
    MemberRequest::PatchConfig(Map::from_iter([("standby_cluster".to_owned(), section)]))
}

/// Sends the change of the configuration to the leader. There is no fallback to other members: without a reachable
/// leader, the change could not be completed.
pub(crate) async fn request(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    leader: &MemberName,
    direction: &Direction,
    request: &MemberRequest,
) -> Result<(), CtlError> {
    let what = format!("Failed to {} {} cluster", direction.verb, session.cluster);
    let answer = match session.send(&session.client()?, view, leader, request).await {
        RequestOutcome::Answered(answer) if answer.status == 200 => {
            session.begin(&format!("{} of cluster {}", direction.noun, session.cluster));
            return Ok(());
        }
        RequestOutcome::Answered(answer) => answer,
        RequestOutcome::NotSent(why) => {
            let error = CtlError::new(format!("{what}: {why}")).with_exit(Exit::Unreachable);
            return Err(error.next("see whether the leader's agent runs and its REST address can be reached from here"));
        }
        RequestOutcome::Unknown(why) => {
            let error = CtlError::new(format!("{what}: {why}")).with_exit(Exit::Unknown);
            return Err(error.next("look at `show-config`: the change may have been made"));
        }
    };
    let why = format!("/config PATCH status code={}, ({})", answer.status, answer.text);
    let error = CtlError::new(format!("{what}: {what}: {why}"))
        .for_pgherdctl(format!("{what}: {why}"))
        .with_exit(Exit::of_status(answer.status));
    Err(match next_step(&answer) {
        Some(next) => error.next(next),
        None => error,
    })
}

/// Waits until the change is complete.
async fn wait(
    session: &ClusterSession<'_>,
    before: &ClusterView,
    previous: &MemberName,
    direction: &Direction,
) -> Result<ClusterView, CtlError> {
    let timing = ClusterTiming::of(before);
    let (mut last_line, mut is_warned, mut was_in_force) = (String::new(), false, false);
    let spinner = session.progress(&format!("waiting for the {}", direction.noun));
    let look = async || {
        let view = match session.load_after_request(&direction.unknown()).await {
            Ok(view) if is_done(&view, previous, direction) => return Ok(Look::Done(view)),
            Ok(view) => view,
            Err(error) => return Ok(Look::NotYet(Err(error))),
        };
        let line = progress(&view, previous, direction);
        spinner.set(&line);
        if line != last_line {
            session.message(&with_timestamp(session, &line))?;
        }
        last_line = line;
        let is_in_force =
            Mode::of(view.config_document()).is_standby_cluster == (direction.role == Role::StandbyLeader);
        if std::mem::replace(&mut was_in_force, is_in_force) && !is_in_force {
            return Err(CtlError::new(format!("another command has taken the {} back", direction.noun)));
        }
        if let Some(failure) = failed_rewind(&view).filter(|_| direction.role == Role::StandbyLeader && !is_warned) {
            is_warned = true;
            session.warn(&format!(
                "{failure}. If the remote primary is lost, this takes the demotion back: pgherdctl edit-config {} -s \
                 standby_cluster=",
                session.cluster
            ))?;
        }
        let error = CtlError::new(format!("The configuration is changed, but the {} takes too long", direction.noun));
        let next = "it continues in the background; see `list` and the leader's log";
        Ok(Look::NotYet(Err(error.with_exit(Exit::Unknown).next(next))))
    };
    session.waiter().until(timing.start_timeout + 2 * timing.ttl, look).await
}

/// The first member whose `pg_rewind` has failed, with its error.
fn failed_rewind(view: &ClusterView) -> Option<String> {
    view.members.iter().find_map(|member| {
        let error = MemberReport::of(&member.data).last_errors.into_iter().find(|it| it.step == FailingStep::Rewind)?;
        Some(format!("pg_rewind failed on {}: {}", member.name, error.message))
    })
}

pub(crate) fn is_done(view: &ClusterView, previous: &MemberName, direction: &Direction) -> bool {
    let is_running = |name: &MemberName| view.member(name).is_some_and(|member| member.is_running());
    let leads = view.leader_member().is_some_and(|leader| leader.role() == Some(direction.role) && leader.is_running());
    leads && (!direction.waits_for_previous_leader || is_running(previous))
}

pub(crate) fn progress(view: &ClusterView, previous: &MemberName, direction: &Direction) -> String {
    let leader = view.leader_member();
    let text = |key: &str| leader.as_ref().and_then(|member| member.data.get(key)?.as_str()).unwrap_or("None");
    let unlocked = if view.is_unlocked() { "True" } else { "False" };
    let mut line =
        format!("cluster is unlocked: {unlocked}, leader role: {}, leader state: {}", text("role"), text("state"));
    if direction.waits_for_previous_leader && view.leader_name().is_some_and(|leader| leader != previous) {
        let state = view.member(previous).and_then(|member| member.data.get("state")?.as_str());
        let state = state.filter(|state| !state.is_empty());
        line += &state.map(|state| format!(", previous leader state: '{state}'")).unwrap_or_default();
    }
    line
}

pub(crate) fn with_timestamp(session: &ClusterSession<'_>, text: &str) -> String {
    format!("{} {text}", session.now().strftime("%Y-%m-%d %H:%M:%S"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use pgherd_cluster::builder::ClusterBuilder;

    #[test]
    fn the_state_of_the_previous_leader_is_shown_if_it_has_one() {
        let line = |cluster: ClusterBuilder| progress(&cluster.leader("b").build(), &"a".into(), &DEMOTE);
        let stopped = line(ClusterBuilder::new(&["a", "b"]).member_field("a", "state", json!("stopped")));
        assert!(stopped.ends_with(", previous leader state: 'stopped'"), "{stopped}");
        let gone = line(ClusterBuilder::new(&["b"]));
        assert!(gone.contains(", leader state: ") && !gone.contains("previous"), "{gone}");
    }
}
