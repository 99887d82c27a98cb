//! `explain`: explains the state of a cluster or of one of its members.

use jiff::Timestamp;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::events::event_reader::EventReader;
use crate::gather::facts::Inquiry;
use crate::gather::members_fallback;
use crate::gather::operations;
use crate::gather::own_etcd::{self, ThisHost};
use crate::gather::survey::survey;
use crate::output::pager;
use crate::plan::{past_time, targets};
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::explain::{Question, explain_facts, explain_without_keys, missing_stream, takeover};
use pgherd_answers::answers::own_etcd::{explain_outage, problem};
use pgherd_answers::answers::past::explain_past;
use pgherd_answers::conditions::Facts;
use pgherd_answers::render::{answers, past};
use pgherd_answers::view::{Runbook, Survey, members};
use pgherd_cluster::MemberReport;
use pgherd_cluster::etcd_state::EtcdState;
use pgherd_cluster::symptoms::FailingStep;
use pgherd_io::failure::chain;

/// Arguments of `explain`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::ANY.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl explain                  which member leads, or why there is no leader
  pgherdctl explain node3            the state of node3, the reason, and the next steps
  pgherdctl explain demo failover    which member would take over, after how long, and with what loss
  pgherdctl explain demo switchover  which members can be candidates of a switchover
  pgherdctl explain --at 03:12       who led at that time, and which rules decided it")]
#[command(mut_args = ClusterArgs::with_name(|arg| arg.help("Cluster; optional if there is only one")))]
pub struct ExplainArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// failover, switchover, or a member's name
    #[arg(value_name = "WHAT", add = Completion::Questions)]
    pub what: Option<String>,
    /// Explain a time in the past from the events of the agents: 03:12, 2026-01-31 03:12, or 10min (ago)
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
}

/// Runs `explain`.
pub(super) async fn run(context: &Context<'_>, args: &ExplainArgs) -> Result<Exit, CtlError> {
    let mut answer = Box::pin(answer(context, args));
    let answer = tokio::select! {
        biased;
        answer = &mut answer => answer,
        // Without enough servers, the DCS is not waited for.
        Some(etcd) = own_etcd::read(context), if args.at.is_none() => match etcd.lacks_servers() {
            true => return explain_etcd(context, args, &etcd).await,
            false => answer.await,
        },
    };
    match answer {
        Err(error) if error.exit() == Exit::Unreachable && args.at.is_none() => {
            if let Some(etcd) = own_etcd::read(context).await.filter(|etcd| !etcd.has_majority) {
                return explain_etcd(context, args, &etcd).await;
            }
            // The events of the members say what happens now, too. Their addresses are those of the last `list`. The
            // DCS is not asked again, so the first word counts as the name of the cluster.
            let cluster = args.cluster.name.as_ref().or(context.settings.scope.as_ref());
            let is_explained = match cluster {
                Some(cluster) => {
                    let question = args.what.as_deref().map_or(Question::Leader, named_question);
                    warn_about_commits(context, cluster).await?;
                    explain_time(context, cluster, &question, "now").await.is_ok()
                }
                None => false,
            };
            if !is_explained {
                let hint = error.hint.clone().unwrap_or_default();
                return Err(error.next(format!("{hint}; `list CLUSTER --member-url URL` asks a member instead")));
            }
            context.ui.warn(&chain(&error))?;
            context.ui.warn("the DCS does not answer; this is what the members have recorded until now")?;
            context.ui.hint(&Runbook::DcsDown.command())?;
            // A script still learns that the DCS is not reachable.
            Ok(Exit::Unreachable)
        }
        explained => explained,
    }
}

/// Explains that the cluster's own etcd has no majority, whatever the question is.
async fn explain_etcd(context: &Context<'_>, args: &ExplainArgs, etcd: &EtcdState) -> Result<Exit, CtlError> {
    // A single word may be a question, and only the DCS knows the other clusters.
    let cluster = context.cluster_name(args.cluster.given().filter(|_| args.what.is_some()))?;
    let members = members_fallback::from_members(context, cluster, context.default_group()).await;
    if let Some(outage) = etcd.outage(cluster) {
        let mut explanation = explain_outage(cluster, outage, members.as_ref());
        explanation.conditions.extend(problem("dcs", etcd, cluster).into_iter().flat_map(|finding| finding.conditions));
        let format = context.extended.format.unwrap_or_default();
        pager::styled(context, &answers::explanation(&explanation, format, context.ui.stdout_style()))?;
    }
    Ok(Exit::Unreachable)
}

/// Without the DCS, a leader cannot leave out a standby that confirms nothing. Only its status says that commits wait.
async fn warn_about_commits(context: &Context<'_>, cluster: &str) -> Result<(), CtlError> {
    let view = members_fallback::from_members(context, cluster, context.default_group()).await;
    let Some(commits) = view.and_then(|view| view.first_waiting_commits()) else { return Ok(()) };
    context.ui.warn(&commits.text())
}

async fn answer(context: &Context<'_>, args: &ExplainArgs) -> Result<Exit, CtlError> {
    let (cluster, question) = parse_question(context, args).await?;
    if let Some(at) = &args.at {
        return explain_time(context, &cluster, &question, at).await;
    }
    let groups = context.default_group();
    let (survey, host) = tokio::join!(Box::pin(survey(context, &cluster, groups)), ThisHost::read(context));
    let mut survey = match survey {
        Err(error) if error.exit() == Exit::NotFound => {
            return Box::pin(without_keys(context, &cluster, &host, error)).await;
        }
        survey => survey?,
    };
    let mut view = members(&cluster, groups, &survey.view, false);
    host.add_to(&mut view);
    survey.etcd.clone_from(&view.etcd);
    survey.complete(&mut view);
    // A refused login is a line in the leader's log, so the members try theirs only if that can find a cause.
    let with_logins = view.rows().any(|row| row.last_error(FailingStep::Rewind).is_some());
    let inquiry = Inquiry::make(context, &survey, with_logins).await?;
    let now = context.ui.timestamp();
    let mut explanation = explain_facts(&inquiry.facts(&view, &survey, now.as_second()), &survey, &question);
    if let (Question::Leader, Some(leader)) = (&question, survey.view.leader_name()) {
        let (_, operations) = operations::read(context, &cluster, groups).await?;
        explanation.reasons.extend(takeover(leader, &survey.view, &operations, now.as_millisecond()));
    }
    if question == Question::Leader
        && let Some((group, report)) = crate::gather::citus::own_group(context, &cluster).await
    {
        pgherd_answers::answers::citus::add_to(&mut explanation, report.as_ref(), group, survey.view.is_unlocked());
    }
    if question == Question::Failover && survey.view.leader_name().is_some() {
        explanation.forecast = Some(crate::gather::forecast::of(context, &survey).await?);
    }
    if let Some(why) = why_no_stream(context, &survey, &question).await {
        explanation.reasons.insert(usize::from(explanation.commit_wait.is_some()), why);
    }
    if let Question::Member(name) = &question
        && survey.view.member(name).is_none()
        && explanation.next.is_empty()
    {
        explanation.next.push(targets::advice(&survey.view, Some(name)));
    }
    let format = context.extended.format.unwrap_or_default();
    pager::styled(context, &answers::explanation(&explanation, format, context.ui.stdout_style()))?;
    let is_known = !matches!(&question, Question::Member(name) if survey.view.member(name).is_none());
    Ok(if is_known { Exit::Done } else { Exit::NotFound })
}

/// The DCS knows nothing of the cluster. That is a typing error, unless its members run or this host's agent fails.
async fn without_keys(
    context: &Context<'_>,
    cluster: &str,
    host: &ThisHost,
    unknown: CtlError,
) -> Result<Exit, CtlError> {
    let mut view = crate::gather::from_dcs_or_members(context, cluster, context.default_group()).await?;
    host.add_to(&mut view);
    let explanation = explain_without_keys(&Facts::of(&view, context.ui.timestamp().as_second()));
    let explanation = explanation.filter(|_| !view.is_unknown || view.own_agent_error.is_some()).ok_or(unknown)?;
    let format = context.extended.format.unwrap_or_default();
    pager::styled(context, &answers::explanation(&explanation, format, context.ui.stdout_style()))?;
    Ok(Exit::NotFound)
}

/// Why the standby in question waits for its upstream. `None`: it does not wait, or its agent has not logged the
/// reason.
async fn why_no_stream(context: &Context<'_>, survey: &Survey, question: &Question) -> Option<String> {
    let Question::Member(name) = question else { return None };
    let member = survey.view.member(name)?;
    // Members of the current version publish the reason itself.
    let since = member.connecting_since().filter(|_| MemberReport::of(&member.data).failure.is_none())?;
    let events = EventReader::new(context, &survey.cluster).ok()?.read().await.ok()?;
    missing_stream(name, since, &events)
}

/// Explains a time in the past. Works without the DCS if an earlier `list` has found the members.
async fn explain_time(context: &Context<'_>, cluster: &str, question: &Question, at: &str) -> Result<Exit, CtlError> {
    let now = context.ui.now();
    let at_ms = past_time::parse(at, &now).map_err(|why| CtlError::usage(format!("--at: {why}")))?.as_millisecond();
    let mut reader = EventReader::new(context, cluster)?;
    let events = reader.read().await?;
    reader.report_problems()?;
    let time = |ms: i64| {
        let time = Timestamp::from_millisecond(ms).unwrap_or_default().to_zoned_datetime(now.time_zone().clone());
        let format = if time.date() == now.date() { "%H:%M:%S" } else { "%Y-%m-%d %H:%M:%S" };
        time.strftime(format).to_string()
    };
    let Some(explanation) = explain_past(cluster, question, &events, at_ms, time) else {
        let first = events
            .first()
            .map_or("there are none".to_owned(), |event| format!("the oldest is of {}", time(event.at_ms)));
        let error = CtlError::new(format!("no events of cluster {cluster} are known from {}", time(at_ms)));
        return Err(error.because(first).next("look into the logs of the agents"));
    };
    let format = context.extended.format.unwrap_or_default();
    pager::styled(context, &past::explanation(&explanation, format, context.ui.stdout_style()))?;
    Ok(Exit::Done)
}

/// The question that a word asks: a member's name, unless it is a keyword.
fn named_question(word: &str) -> Question {
    Question::of(word).unwrap_or_else(|| Question::Member(word.to_owned()))
}

/// The cluster and the question. A single argument can be either; without a cluster name, there must be only one.
async fn parse_question(context: &Context<'_>, args: &ExplainArgs) -> Result<(String, Question), CtlError> {
    match (&args.cluster.name, &args.what) {
        (Some(cluster), Some(what)) => Ok((cluster.clone(), named_question(what))),
        (None, _) => Ok((context.only_cluster().await?, Question::Leader)),
        (Some(word), None) if Question::of(word).is_some() => Ok((context.only_cluster().await?, named_question(word))),
        (Some(word), None) => {
            let clusters = match context.clusters().await {
                // The members alone can explain the past.
                Err(_) if args.at.is_some() => return Ok((word.clone(), Question::Leader)),
                clusters => clusters?,
            };
            if clusters.contains(word) {
                return Ok((word.clone(), Question::Leader));
            }
            match context.only_cluster().await {
                Ok(cluster) => Ok((cluster, named_question(word))),
                // Without a single cluster, the word must be the name of a cluster.
                Err(_) => Ok((word.clone(), Question::Leader)),
            }
        }
    }
}
