//! What commands that change a cluster have in common: access to its DCS and to the REST API of its members, questions
//! to the operator, and the report of results.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use jiff::ZonedDateTime;
use serde_json::{Map, Value};

use pgherd_api::{Client, HttpResponse};
use pgherd_cluster::operations::order::OrderTerms;
use pgherd_cluster::operations::running::Runs;
use pgherd_cluster::{
    ClusterView, FailoverKey, MemberName, Operation, OperationOutcome, OperationResult, Operations, Version, printable,
};
use pgherd_dcs::{Dcs, update_operations};

use super::advice::{after_failed_restart, next_step};
use super::member_request::{self, LivenessCheck, MemberRequest, RequestOutcome};
use super::waiter::{Look, Waiter};
use crate::error::ErrorSubject;
use crate::gather::senders;
use crate::log::{CommandEvent, Told, record};
use crate::output::report::report;
use crate::plan::commits::{Effect, Intent, effect};
use crate::plan::targets::{self, MemberSelector, listed};
use crate::plan::{NotReady, PlanInput, Prompt, PromptAnswer, PromptAnswers, Refusal};
use crate::ui::Progress;
use crate::{Context, CtlError, Exit, Personality};
use pgherd_answers::render::{Format, members};
use pgherd_answers::view::{self, ClusterTiming, Demand, Groups, Mode};

impl From<Refusal> for CtlError {
    fn from(refusal: Refusal) -> Self {
        let mut error = Self::new(refusal.reason).with_exit(refusal.exit);
        error.pgherdctl_message = refusal.pgherdctl_reason;
        match refusal.advice {
            Some(advice) => error.next(advice),
            None => error,
        }
    }
}

/// Prints the table of members, as commands do before they change a cluster.
pub(crate) fn show_members(
    context: &Context<'_>,
    name: &str,
    groups: Groups,
    cluster: &ClusterView,
) -> Result<(), CtlError> {
    let view = view::members(name, groups, cluster, false);
    if let Some(table) = context.members_table {
        return context.ui.data(&table(&view));
    }
    // The table goes to stderr, because it is not the result of the command.
    let shape = members::MembersLayout { format: Format::Pretty, is_tree: false };
    context.ui.message_styled(&members::as_pgherdctl(&[view], shape, context.ui.stderr_style()))
}

/// Whether to continue with the next member after one that does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnNoAnswer {
    /// Do not ask the others. patronictl always does this.
    Stop,
    /// Ask the others.
    Continue,
}

fn no_answer(name: &MemberName, what: String, why: String) -> CtlError {
    let error = CtlError::new(what).because(why).about(ErrorSubject::Member(name.to_string()));
    error.next(format!("check that the agent of {name} runs and is reachable"))
}

/// One cluster that a command works on.
pub(crate) struct ClusterSession<'a> {
    context: &'a Context<'a>,
    /// The name of the cluster, as the operator typed it.
    pub cluster: &'a str,
    groups: Groups,
    dcs: Arc<dyn Dcs>,
}

impl<'a> ClusterSession<'a> {
    /// Opens the DCS. The first read connects.
    pub(crate) fn new(context: &'a Context<'a>, cluster: &'a str, groups: Groups) -> Result<Self, CtlError> {
        let dcs = context.dcs(cluster, groups)?;
        Ok(Self { context, cluster, groups, dcs })
    }

    /// That of the running command.
    pub(crate) fn context(&self) -> &'a Context<'a> {
        self.context
    }

    /// For calls with time limits of their own.
    pub(crate) fn dcs(&self) -> &Arc<dyn Dcs> {
        &self.dcs
    }

    /// The Citus groups that the command works on.
    pub(crate) fn groups(&self) -> Groups {
        self.groups
    }

    /// Whether the program behaves as pgherdctl or as patronictl.
    fn personality(&self) -> Personality {
        self.context.personality()
    }

    /// Reads the cluster and records its leader.
    pub(crate) async fn load(&self) -> Result<ClusterView, CtlError> {
        let call = self.dcs.load();
        let view = self.context.call_dcs(format!("could not read cluster {}", self.cluster), call).await?;
        self.context.log.add_leader(view.leader_name());
        Ok(self.groups.part(Arc::unwrap_or_clone(view)))
    }

    /// Reads the cluster after a change was requested. The error of the DCS alone would say that nothing was done, so
    /// the message is `unknown`, which says what was requested.
    pub(crate) async fn load_after_request(&self, unknown: &str) -> Result<ClusterView, CtlError> {
        self.load().await.map_err(|error| {
            let next = format!("`list {}` shows it when the DCS answers again", self.cluster);
            CtlError::new(unknown).because(error).with_exit(Exit::Unknown).next(next)
        })
    }

    /// Looks again after each change of the cluster's keys.
    pub(crate) fn waiter(&self) -> Waiter {
        Waiter::default().and_after(self.dcs.changes())
    }

    /// After a change was requested, waits until the cluster meets a condition. Returns its last state, which does not
    /// meet it if the time limit is over. `unknown`: as in [`Self::load_after_request`].
    pub(crate) async fn until(
        &self,
        limit: Duration,
        unknown: &str,
        mut condition: impl FnMut(&ClusterView) -> bool,
    ) -> Result<ClusterView, CtlError> {
        let look = async || match self.load_after_request(unknown).await {
            Ok(view) if condition(&view) => Ok(Look::Done(view)),
            Err(error) if !self.personality().continues_after_failure() => Err(error),
            result => Ok(Look::NotYet(result)),
        };
        self.waiter().until(limit, look).await
    }

    /// The problems that `list --check` finds in the keys.
    pub(crate) fn problems(&self, view: &ClusterView) -> Vec<String> {
        view::members(self.cluster, self.groups, view, false).problem_texts()
    }

    /// Says if commits will wait after these steps of a command.
    ///
    /// # Errors
    ///
    /// A step would stop commits, and the command is not forced.
    pub(crate) async fn check_commits(
        &self,
        view: &ClusterView,
        intents: &[Intent<'_>],
        is_forced: bool,
    ) -> Result<(), CtlError> {
        let mut shown = view::members(self.cluster, self.groups, view, false);
        let demands = |intent: &Intent<'_>| matches!(intent, Intent::Configure(demand) if **demand != Demand::Nothing);
        for part in shown.parts.iter_mut().filter(|part| part.demand != Demand::Nothing || intents.iter().any(demands))
        {
            // Without a client, the keys decide.
            if let Ok(client) = self.client() {
                part.senders = senders::of_leader(&client, part).await;
            }
        }
        let mut warnings = Vec::new();
        for (part, intent) in shown.parts.iter().flat_map(|part| intents.iter().map(move |intent| (part, *intent))) {
            let warning = match effect(&shown, part, intent) {
                None => continue,
                Some(Effect::Warn(text)) => text,
                Some(Effect::Stop(refusal)) if is_forced => refusal.reason,
                Some(Effect::Stop(refusal)) => return Err(refusal.into()),
            };
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
        warnings.iter().try_for_each(|warning| self.warn(warning))
    }

    /// Reads the cluster at the start of a command, and checks with [`Context::check_known`] that it exists.
    pub(crate) async fn load_known(&self) -> Result<ClusterView, CtlError> {
        let view = self.load().await?;
        self.context.check_known(self.cluster, &view)?;
        Ok(view)
    }

    /// The last operations of the cluster.
    pub(crate) async fn operations(&self) -> Result<Operations, CtlError> {
        let what = format!("could not read the operations of cluster {}", self.cluster);
        Ok(self.context.call_dcs(what, self.dcs.read_operations()).await?.0)
    }

    /// The records of the long operations.
    pub(crate) async fn runs(&self) -> Result<Runs, CtlError> {
        let what = format!("could not read the operations of cluster {}", self.cluster);
        self.context.call_dcs(what, self.dcs.read_runs()).await
    }

    /// Records this command as one about a site with another DCS: the keys here do not show its outcome.
    pub(crate) async fn record_for_site(&self) -> Result<(), CtlError> {
        let change = Operation { command: format!("{} --site", self.context.command), ..Operation::default() };
        if self.context.extended.dry_run { Ok(()) } else { record::begin(self.context, &self.dcs, change).await }
    }

    /// Records this command, and returns the terms that make a run a part of it. `members`: those that it changes.
    pub(crate) async fn terms(&self, view: &ClusterView, members: Vec<MemberName>) -> Result<OrderTerms, CtlError> {
        let change = Operation { leader: view.leader_name().cloned(), members, ..Operation::default() };
        record::begin(self.context, &self.dcs, change).await?;
        let Operation { id, actor, reason, .. } = record::operation(self.context);
        Ok(OrderTerms { id: self.operation_id().or(Some(id)), actor, reason, ..OrderTerms::default() })
    }

    /// The ID under which this command is recorded, if it has changed something.
    pub(crate) fn operation_id(&self) -> Option<String> {
        self.context.log.operation_id()
    }

    /// Records that an operation is cancelled.
    pub(crate) async fn record_cancellation(&self, operation: &Operation) -> Result<(), CtlError> {
        let at_ms = self.now().timestamp().as_millisecond();
        let outcome = OperationOutcome { at_ms, result: OperationResult::Cancelled, message: None };
        let cancelled = Operation { outcome: Some(outcome), ..operation.clone() };
        let failed = format!("operation {} is cancelled, and not recorded so", operation.id);
        self.change_operations(&failed, |operations| operations.put(cancelled.clone())).await
    }

    /// Changes the recorded operations. `failed` begins the error.
    pub(crate) async fn change_operations<T: Send>(
        &self,
        failed: &str,
        change: impl Fn(&mut Operations) -> T + Send + Sync,
    ) -> Result<T, CtlError> {
        self.context.write_dcs(failed.to_owned(), update_operations(self.dcs.as_ref(), change)).await
    }

    /// Adds the time without writes to the document of the command.
    pub(crate) fn report_pause(&self, ms: u64) {
        self.context.log.add(CommandEvent::WritePause(ms));
    }

    /// Writes the key `failover`, and replaces an existing request. `false`: the DCS has not written it.
    pub(crate) async fn write_failover(&self, key: &FailoverKey) -> Result<bool, CtlError> {
        let what = format!("could not write the request into the DCS of cluster {}", self.cluster);
        let change = Operation {
            leader: key.leader.clone(),
            members: key.candidate.iter().cloned().collect(),
            scheduled_at: key.scheduled_at.clone(),
            ..Operation::default()
        };
        record::begin(self.context, &self.dcs, change).await?;
        self.begin(&format!("change of the leader of cluster {}", self.cluster));
        self.context.write_dcs(what, self.dcs.write_failover(key, None)).await
    }

    /// Writes the dynamic configuration, which orders the members to do `what`. `false`: it has another version by now.
    pub(crate) async fn write_config(
        &self,
        what: &str,
        document: &Map<String, Value>,
        expected: Version,
    ) -> Result<bool, CtlError> {
        record::begin(self.context, &self.dcs, Operation::default()).await?;
        self.begin(what);
        let failed = format!("could not write the configuration of cluster {}", self.cluster);
        self.context.write_dcs(failed, self.dcs.write_config(document, Some(expected))).await
    }

    /// Clears the key `failover` if it still has this version. `false`: it was changed.
    pub(crate) async fn clear_failover(&self, expected: Version) -> Result<bool, CtlError> {
        let what = format!("could not remove the request from the DCS of cluster {}", self.cluster);
        self.context.write_dcs(what, self.dcs.write_failover(&FailoverKey::default(), Some(expected))).await
    }

    /// Prints the table of members.
    pub(crate) fn show_members(&self, view: &ClusterView) -> Result<(), CtlError> {
        show_members(self.context, self.cluster, self.groups, view)
    }

    /// Prints the members before a question about them. Without a question, prints nothing: the table of members, if
    /// any, comes after the result.
    pub(crate) fn show_before_question(&self, view: &ClusterView, is_forced: bool) -> Result<(), CtlError> {
        if self.context.members_table.is_some() {
            return self.show_members(view);
        }
        if self.is_confirmed(is_forced) || view.members.is_empty() {
            return Ok(());
        }
        let summary = members::summary(&view::members(self.cluster, self.groups, view, false));
        self.context.ui.message_styled(&format!("Cluster {}:\n{summary}", printable::line(self.cluster)))
    }

    /// The input for a plan.
    pub(crate) fn plan_input<'b>(
        &'b self,
        view: &'b ClusterView,
        now: &'b ZonedDateTime,
        is_forced: bool,
    ) -> PlanInput<'b> {
        let mode = Mode::of(view.config_document());
        let (is_confirmed, is_strict) = (self.is_confirmed(is_forced), self.is_strict());
        PlanInput { cluster: self.cluster, view, mode, now, is_confirmed, is_forced, is_strict }
    }

    /// Selects members. Asks the operator if names are required and none was given.
    pub(crate) async fn choose(
        &self,
        view: &ClusterView,
        wanted: MemberSelector<'_>,
        is_forced: bool,
    ) -> Result<Vec<MemberName>, CtlError> {
        let wanted = MemberSelector { is_strict: self.is_strict(), ..wanted };
        targets::check_has_candidates(view, &wanted).map_err(|error| error.refusal(view))?;
        self.show_before_question(view, is_forced)?;
        let is_confirmed = self.is_confirmed(is_forced);
        self.ask_until_planned(|answers| targets::select(view, &wanted, is_confirmed, answers)).await
    }

    /// Runs a plan until it is ready. Each time it needs an answer, asks the operator and runs it again. After a wrong
    /// answer, prints what is wrong with it, and asks again.
    ///
    /// # Errors
    ///
    /// The plan refuses, or a question gets no answer.
    pub(crate) async fn ask_until_planned<T>(
        &self,
        mut plan: impl FnMut(&mut PromptAnswers<'_>) -> Result<T, NotReady>,
    ) -> Result<T, CtlError> {
        let mut given = Vec::new();
        loop {
            match plan(&mut PromptAnswers::new(&given)) {
                Ok(ready) => return Ok(ready),
                Err(NotReady::Refuse(refusal)) => return Err(refusal.into()),
                Err(NotReady::Ask(question)) => given.push(self.ask(&question).await?),
                Err(NotReady::AskAgain(refusal)) => {
                    report(self.context.ui, &refusal.into());
                    given.pop();
                }
            }
        }
    }

    /// Asks the operator one question.
    pub(crate) async fn ask(&self, question: &Prompt) -> Result<PromptAnswer, CtlError> {
        Ok(match question {
            Prompt::Text { text, default, option } => {
                PromptAnswer::Text(self.context.ui.prompt(text, Some(default), option).await?)
            }
            Prompt::Confirm { text } => PromptAnswer::Confirm(self.context.ui.confirm(text).await?),
        })
    }

    /// Whether to ask no questions: with `--force`, `--yes` or `--dry-run`.
    pub(crate) fn is_confirmed(&self, is_forced: bool) -> bool {
        self.context.is_confirmed(is_forced)
    }

    /// A client for the REST API of the members, with the configured credentials.
    pub(crate) fn client(&self) -> Result<Client, CtlError> {
        self.context.api(LivenessCheck::default().timeout)
    }

    /// Sends a request to a member.
    pub(crate) async fn send(
        &self,
        client: &Client,
        view: &ClusterView,
        member: &str,
        request: &MemberRequest,
    ) -> RequestOutcome {
        let api_url = view::find(view, member).and_then(|member| member.api_url());
        let _progress = self.context.ui.progress(&format!("waiting for {member}"));
        let change = Operation {
            leader: view.leader_name().cloned(),
            members: request.changed_members(member),
            scheduled_at: request.schedule(),
            ..Operation::default()
        };
        // A warning that cannot be printed must not stop the request.
        let _ = record::begin(self.context, &self.dcs, change).await;
        self.begin(&request.describe(member, self.cluster));
        let outcome =
            member_request::send(client, LivenessCheck::default(), api_url, request, request.limit(view)).await;
        match &outcome {
            RequestOutcome::Answered(answer) => {
                self.context.log.add(CommandEvent::Ended { is_success: answer.is_success() })
            }
            RequestOutcome::NotSent(_) => self.context.log.add(CommandEvent::Ended { is_success: false }),
            // The member may still execute it, so the message after Ctrl-C must mention it.
            RequestOutcome::Unknown(_) => {}
        }
        outcome
    }

    /// Sends a request to one of several members.
    pub(crate) async fn ask_member(
        &self,
        client: &Client,
        view: &ClusterView,
        name: &MemberName,
        action: &str,
        request: &MemberRequest,
    ) -> Result<HttpResponse, CtlError> {
        match self.send(client, view, name, request).await {
            RequestOutcome::Answered(answer) => Ok(answer),
            RequestOutcome::Unknown(why) => {
                Err(no_answer(name, format!("{action} of member {name} was requested, its outcome is unknown"), why)
                    .with_exit(Exit::Unknown))
            }
            RequestOutcome::NotSent(why) => {
                Err(no_answer(name, format!("{action} of member {name} was not requested"), why)
                    .with_exit(Exit::Unreachable))
            }
        }
    }

    /// Calls `ask` for one member after the other, and returns their results.
    pub(crate) async fn for_each_member(
        &self,
        members: &[MemberName],
        on_no_answer: OnNoAnswer,
        mut ask: impl AsyncFnMut(&MemberName) -> Result<Exit, CtlError>,
    ) -> Result<Vec<Exit>, CtlError> {
        let continues = on_no_answer == OnNoAnswer::Continue && self.personality().continues_after_failure();
        let mut ends = Vec::new();
        for (index, name) in members.iter().enumerate() {
            let remaining = &members[index + 1..];
            self.set_remaining(remaining);
            match ask(name).await {
                Ok(end) => {
                    ends.push(end);
                    let must_stop = on_no_answer == OnNoAnswer::Stop && self.is_strict();
                    if must_stop && end != Exit::Done && !remaining.is_empty() {
                        let next = after_failed_restart(self.cluster, name);
                        self.problem(&format!("nothing was done on {}", listed(remaining)), Some(&next))?;
                        break;
                    }
                }
                Err(error) if error.member().is_none() => return Err(error),
                Err(error) if continues => {
                    let line = format!("Failed: {error}: {}", error.causes().join(": "));
                    self.member_problem(name, error.exit(), &line, error.hint.as_deref())?;
                    ends.push(error.exit());
                }
                Err(error) => {
                    let hint = error.hint.clone().unwrap_or_default();
                    let error = if remaining.is_empty() {
                        error
                    } else {
                        error.next(format!("{hint}; not asked: {}", listed(remaining)))
                    };
                    return Err(error.after(ends.into_iter().reduce(Exit::and)));
                }
            }
        }
        Ok(ends)
    }

    /// Notes that an operation was started which continues if this command is interrupted.
    pub(crate) fn begin(&self, what: &str) {
        self.context.log.add(CommandEvent::Requested(what.to_owned()));
    }

    /// Notes that such an operation has completed.
    pub(crate) fn completed(&self, what: &str) {
        self.context.log.add(CommandEvent::Completed(what.to_owned()));
    }

    /// Notes the members that have not been asked yet.
    pub(crate) fn set_remaining(&self, members: &[MemberName]) {
        self.context.log.add(CommandEvent::Remaining(members.to_vec()));
    }

    /// With `--dry-run`, prints the request to each member and returns `true`. Otherwise does nothing and returns
    /// `false`.
    pub(crate) fn dry_run(&self, members: &[MemberName], request: &MemberRequest) -> Result<bool, CtlError> {
        if !self.context.extended.dry_run {
            return Ok(false);
        }
        for name in members {
            self.member_result(name, &format!("Would ask {name}: {request}"))?;
        }
        if members.is_empty() {
            self.result("No member would get a request")?;
        }
        Ok(true)
    }

    /// Waits until every member runs and replicates again, then prints them (`--wait`).
    pub(crate) async fn wait_until_healthy(&self, before: &ClusterView) -> Result<Exit, CtlError> {
        let timing = ClusterTiming::of(before);
        let limit = crate::plan::switchover::pickup_limit(timing) + timing.start_timeout;
        let _progress = self.context.ui.progress("waiting until all members run and replicate");
        let unknown = "it is done, but it is unknown whether all members run and replicate";
        let view = self.until(limit, unknown, |view| self.problems(view).is_empty()).await?;
        self.show_members(&view)?;
        let problems = self.problems(&view);
        if problems.is_empty() {
            return Ok(Exit::Done);
        }
        let error =
            CtlError::new(format!("it is done, but the cluster still has problems after {} s", limit.as_secs()));
        Err(error.because(problems.join("; ")).with_exit(Exit::Partly).next("look at `list`"))
    }

    /// Whether `--wait` was given.
    pub(crate) fn has_wait_option(&self) -> bool {
        self.context.extended.wait
    }

    /// Shows a spinner until the result is dropped. Without a terminal, shows nothing.
    pub(crate) fn progress(&self, message: &str) -> Progress {
        self.context.ui.progress(message)
    }

    /// The current time in the local time zone.
    pub(crate) fn now(&self) -> ZonedDateTime {
        self.context.ui.now()
    }

    fn in_group(&self, text: &str) -> String {
        view::advice_in_group(text, self.cluster, self.groups)
    }

    /// Tells a result of the command.
    pub(crate) fn result(&self, line: &str) -> Result<(), CtlError> {
        self.context.tell(Told::Result { member: None, text: self.in_group(line) })
    }

    /// Tells a successful result for one member.
    pub(crate) fn member_result(&self, member: &str, line: &str) -> Result<(), CtlError> {
        self.context.tell(Told::Result { member: Some(member.to_owned()), text: line.to_owned() })
    }

    /// Tells a problem with one member.
    pub(crate) fn member_problem(
        &self,
        name: &str,
        exit: Exit,
        line: &str,
        next: Option<&str>,
    ) -> Result<(), CtlError> {
        let member = Some((name.to_owned(), exit));
        self.context.tell(Told::Problem { member, text: line.to_owned(), next: next.map(|it| self.in_group(it)) })
    }

    /// Reports that a member has refused a request.
    pub(crate) fn report_refusal(
        &self,
        action: &str,
        name: &MemberName,
        answer: &HttpResponse,
    ) -> Result<Exit, CtlError> {
        let HttpResponse { status, text, .. } = answer;
        let line = format!("Failed: {action} for member {name}, status code={status}, ({text})");
        let exit = Exit::of_status(*status);
        self.member_problem(name, exit, &line, next_step(answer))?;
        Ok(exit)
    }

    /// Whether the command refuses what is probably a mistake or has no effect. patronictl does not.
    pub(crate) fn is_strict(&self) -> bool {
        self.personality().is_strict()
    }

    /// Tells a problem, with the next step.
    pub(crate) fn problem(&self, line: &str, next: Option<&str>) -> Result<(), CtlError> {
        self.context.tell(Told::Problem { member: None, text: line.to_owned(), next: next.map(|it| self.in_group(it)) })
    }

    /// Tells a step of the change, with the time since the command began.
    pub(crate) fn step(&self, elapsed: Duration, step: &str) -> Result<(), CtlError> {
        self.context.tell(Told::Step(elapsed, step.to_owned()))
    }

    /// Prints what the command is doing.
    pub(crate) fn message(&self, line: &str) -> Result<(), CtlError> {
        self.context.ui.message(&self.in_group(line))
    }

    /// Prints a message that contains a statement.
    pub(crate) fn verbatim(&self, line: &str) -> Result<(), CtlError> {
        self.context.ui.verbatim(line)
    }

    /// Prints a warning.
    pub(crate) fn warn(&self, line: &str) -> Result<(), CtlError> {
        self.context.ui.warn(&self.in_group(line))
    }

    /// A random number, for `restart --any`.
    pub(crate) fn random_seed(&self) -> u64 {
        RandomState::new().hash_one(self.cluster)
    }
}
