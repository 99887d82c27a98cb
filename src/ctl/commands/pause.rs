//! `pause` and `resume`: begin and end maintenance mode, in which the agents leave PostgreSQL alone.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value};

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Features, PgherdctlOnly};
use crate::args::time_span::duration;
use crate::change::advice::next_step;
use crate::change::cluster_session::ClusterSession;
use crate::change::member_request::{MemberRequest, RequestOutcome};
use crate::plan::targets::recipients;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, Mode, bytes, in_state, pause_origin};
use pgherd_api::HttpResponse;
use pgherd_cluster::wal_on_disk::surplus;
use pgherd_cluster::{ClusterView, Member, MemberName};
use pgherd_config::PAUSE_UNTIL;

/// Arguments of `pause`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE, after_help = "\
Examples:
  pgherdctl pause demo --for 30m")]
pub struct PauseArgs {
    /// Cluster, and whether to wait.
    #[command(flatten)]
    pub common: ResumeArgs,
    /// End maintenance mode by itself after this time: 90s, 30m, 2h
    #[arg(long = "for", value_name = "TIME", value_parser = duration, add = PgherdctlOnly)]
    pub duration: Option<Duration>,
}

/// Arguments of `resume`, which `pause` has, too.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE)]
pub struct ResumeArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Wait until every member knows it
    #[arg(long)]
    pub wait: bool,
}

/// Runs `pause`.
pub(super) async fn run(context: &Context<'_>, args: &PauseArgs) -> Result<Exit, CtlError> {
    let end = args.duration.and_then(|time| end_after(context.ui.timestamp(), time));
    set_paused(context, &args.common, PauseChange { is_pause: true, end }).await
}

/// Runs `resume`.
pub(super) async fn resume(context: &Context<'_>, args: &ResumeArgs) -> Result<Exit, CtlError> {
    set_paused(context, args, PauseChange { is_pause: false, end: None }).await
}

/// The requested change of maintenance mode.
#[derive(Clone, Copy)]
struct PauseChange {
    is_pause: bool,
    /// When maintenance mode ends by itself.
    end: Option<Timestamp>,
}

/// The end in whole seconds, rounded up.
fn end_after(now: Timestamp, time: Duration) -> Option<Timestamp> {
    let end = now.checked_add(SignedDuration::try_from(time).ok()?).ok()?;
    Timestamp::from_second(end.as_second() + i64::from(end.subsec_nanosecond() > 0)).ok()
}

/// The verb of the action and its participle, for messages.
pub(crate) fn verb_forms(is_pause: bool) -> (&'static str, &'static str) {
    if is_pause { ("pause", "paused") } else { ("resume", "resumed") }
}

async fn set_paused(context: &Context<'_>, args: &ResumeArgs, change: PauseChange) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.default_group())?;
    let is_pause = change.is_pause;
    let view = session.load_known().await?;
    let before = Mode::of(view.config_document());
    if change.end.is_some() && !view.members.iter().any(Member::runs_pgherd) {
        let error =
            CtlError::new(format!("no member of cluster {} can end maintenance mode by itself", session.cluster));
        return Err(error.because("all of them run Patroni").next("leave out --for, and run `resume` later"));
    }
    if before.is_paused == is_pause && change.end.is_none() {
        return report_unchanged(&session, before).await;
    }
    if let ControlFlow::Break(end) = request(&session, &view, is_pause, end_setting(&view, change.end)).await? {
        return Ok(end);
    }
    let (_, done) = verb_forms(is_pause);
    if args.wait {
        // A member that misses the event reads the configuration in its next cycle. Reading it and confirming it may
        // take up to `retry_timeout` each.
        let timing = ClusterTiming::of(&view);
        let limit = timing.loop_wait + 2 * timing.retry_timeout + Duration::from_secs(1);
        let late = wait(&session, &view, is_pause, limit).await?;
        if !late.is_empty() {
            let line =
                format!("The cluster is {done}, but {} did not confirm it within {} s", names(&late), limit.as_secs());
            session.problem(&line, Some("they will when they next reach the DCS; see `list` and their logs"))?;
            return Ok(Exit::Partly);
        }
    }
    if !is_pause {
        for member in &view.members {
            let Some(more) = surplus(&view, member) else { continue };
            session.message(&format!(
                "{}; it has {} more WAL than every running member, and they wait for it",
                in_state(&member.name, member.state_text()),
                bytes(more)
            ))?;
        }
    }
    let end = change.end.map(|end| format!(" until {end}")).unwrap_or_default();
    session.result(&format!("Success: cluster management is {done}{end}"))?;
    Ok(Exit::Done)
}

/// Says that the cluster is in the requested mode already.
pub(crate) fn unchanged(is_pause: bool) -> &'static str {
    if is_pause { "Cluster is already paused" } else { "Cluster is not paused" }
}

/// That is no error, because scripts may repeat the command.
async fn report_unchanged(session: &ClusterSession<'_>, mode: Mode) -> Result<Exit, CtlError> {
    let operations = if mode.is_paused { session.operations().await.ok() } else { None };
    let origin = operations.and_then(|operations| pause_origin(&operations, session.now().time_zone()));
    let origin = origin.map(|origin| format!(", requested {origin}")).unwrap_or_default();
    session.result(&format!("{}{}{origin}", unchanged(mode.is_paused), mode.pause_end()))?;
    Ok(Exit::Done)
}

/// The change of `pause_until`, if there is one.
fn end_setting(view: &ClusterView, end: Option<Timestamp>) -> Option<Value> {
    // An old time would end the new maintenance mode.
    let has_old_end = view.config_document().is_some_and(|document| document.contains_key(PAUSE_UNTIL));
    end.map(|end| end.to_string().into()).or(has_old_end.then_some(Value::Null))
}

/// Requests the change. If it is not made, the command is over, with this result.
pub(crate) async fn request(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    is_pause: bool,
    until: Option<Value>,
) -> Result<ControlFlow<Exit>, CtlError> {
    let mut patch = Map::from_iter([("pause".to_owned(), if is_pause { Value::Bool(true) } else { Value::Null })]);
    patch.extend(until.map(|until| (PAUSE_UNTIL.to_owned(), until)));
    let (members, request) = (recipients(view), MemberRequest::PatchConfig(patch));
    if session.dry_run(&members[..members.len().min(1)], &request)? {
        return Ok(ControlFlow::Break(Exit::Done));
    }
    let answer = ask_any_member(session, view, &members, &request).await?;
    let HttpResponse { status, ref text, .. } = answer;
    if status == 200 {
        return Ok(ControlFlow::Continue(()));
    }
    let is_error_page = session.is_strict() && status == 409 && text.starts_with('<');
    let text = if is_error_page { "the DCS has not taken the change" } else { text };
    let line = format!("Failed: {} cluster management status code={status}, ({text})", verb_forms(is_pause).0);
    session.problem(&line, next_step(&answer))?;
    Ok(ControlFlow::Break(Exit::of_status(status)))
}

/// Sends the request to the members one after the other, until one answers. Any member can change the configuration.
async fn ask_any_member(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    members: &[MemberName],
    request: &MemberRequest,
) -> Result<HttpResponse, CtlError> {
    let client = session.client()?;
    for name in members {
        // After a lost answer, the next member can get the same request: applying the change twice is harmless.
        match session.send(&client, view, name, request).await {
            RequestOutcome::Answered(answer) => return Ok(answer),
            RequestOutcome::NotSent(why) | RequestOutcome::Unknown(why) => {
                session.warn(&why)?;
                session.warn(&format!("Member {name} is not accessible"))?;
            }
        }
    }
    let error = CtlError::new("Can not find accessible cluster member").with_exit(Exit::Unreachable);
    let error =
        error.for_pgherdctl(format!("no member of cluster {} could be asked; nothing was changed", session.cluster));
    Err(error.next("see whether the agents run and their REST addresses can be reached from here"))
}

pub(crate) fn names(members: &[Member]) -> String {
    members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Waits until all members have seen the change. Returns those that have not done so within the limit.
pub(crate) async fn wait(
    session: &ClusterSession<'_>,
    before: &ClusterView,
    is_pause: bool,
    limit: Duration,
) -> Result<Vec<Member>, CtlError> {
    let has_api = |member: &&Member| member.api_url().is_some();
    let known: BTreeSet<&MemberName> = before.members.iter().filter(has_api).map(|member| &member.name).collect();
    let (word, done) = verb_forms(is_pause);
    session.begin(&format!("{word} of cluster {}", session.cluster));
    session.message(&format!("'{word}' request sent, waiting until it is recognized by all nodes"))?;
    let _progress = session.progress("waiting for the members");
    let unknown = format!("the cluster is {done}, but it is unknown whether all members have confirmed it");
    let is_late = |member: &Member| known.contains(&member.name) && member.is_paused() != is_pause;
    let view = session.until(limit, &unknown, |view| !view.members.iter().any(is_late)).await?;
    Ok(view.members.into_iter().filter(is_late).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_is_a_whole_second_after_a_time_with_a_unit() {
        let now: Timestamp = "2030-01-31T04:00:00.25Z".parse().unwrap();
        let end = |text: &str| Some(end_after(now, duration(text).ok()?)?.to_string());
        for half_an_hour in ["30m", "30min", "0.5h"] {
            assert_eq!(end(half_an_hour).as_deref(), Some("2030-01-31T04:30:01Z"));
        }
        assert_eq!(end("2d").as_deref(), Some("2030-02-02T04:00:01Z"));
        for wrong in ["30", "soon", "-1h", "0s", "5MB", "31d", "1e300d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
