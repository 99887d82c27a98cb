//! The long operations of other programs: gives an order to the leader, follows a run, pauses PgBouncer for it, and
//! cancels it.

use std::ops::ControlFlow;
use std::time::Duration;

use serde_json::Value;

use super::cluster_session::ClusterSession;
use super::member_request::MemberRequest;
use super::pooler::during_pause;
use super::waiter::{Look, Waiter};
use crate::gather::operations::run_state;
use crate::log::CommandEvent;
use crate::{CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, copied};
use pgherd_api::Client;
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::operations::running::{Run, RunOutcome, RunResult, RunState, SILENCE};
use pgherd_cluster::{ClusterView, MemberName};

mod cancel;
mod earlier_agent;

pub(crate) use cancel::{cancel, cancel_present};
use earlier_agent::EarlierRequest;

/// Time between two requests for the state of a run.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How much longer than `ttl` the next leader may take to end the run of an agent that has died.
const TAKE_OVER_MARGIN: Duration = Duration::from_secs(30);

/// The end of a run.
pub(crate) struct EndedRun {
    pub outcome: RunOutcome,
    /// See [`RunState::report`]; null if that is lost.
    pub report: Value,
}

/// A run that this command watches.
pub(crate) struct FollowedRun<'a> {
    session: &'a ClusterSession<'a>,
    view: &'a ClusterView,
    client: Client,
    /// As last seen.
    pub state: RunState,
    earlier: Option<EarlierRequest>,
    /// The number of steps that are printed.
    printed: usize,
}

/// With `--dry-run`, prints the request for this order, and returns `true`.
pub(crate) fn dry_run(session: &ClusterSession<'_>, leader: &MemberName, order: &Order) -> Result<bool, CtlError> {
    session.dry_run(std::slice::from_ref(leader), &MemberRequest::Submit(order.clone().into(), OrderTerms::default()))
}

/// Gives an order to the leader. Of `terms`, only `hold` and `force` count. `Break`: the command is over.
pub(crate) async fn submit<'a>(
    session: &'a ClusterSession<'a>,
    view: &'a ClusterView,
    leader: &MemberName,
    order: &Order,
    terms: OrderTerms,
) -> Result<ControlFlow<Exit, FollowedRun<'a>>, CtlError> {
    if dry_run(session, leader, order)? {
        return Ok(ControlFlow::Break(Exit::Done));
    }
    let terms = OrderTerms { hold: terms.hold, force: terms.force, ..session.terms(view, Vec::new()).await? };
    let client = session.client()?;
    let action = order.facts().command;
    let request = MemberRequest::Submit(order.clone().into(), terms.clone());
    let mut answer = session.ask_member(&client, view, leader, action, &request).await?;
    let is_earlier = answer.status == 501 && !order.is_portable();
    if is_earlier {
        answer = session.ask_member(&client, view, leader, action, &earlier_agent::request(order, terms.hold)).await?;
    }
    if !answer.is_success() {
        return session.report_refusal(action, leader, &answer).map(ControlFlow::Break);
    }
    session.context().log.add(CommandEvent::Delegated(true));
    let accepted = match is_earlier {
        true => {
            EarlierRequest::accepted(order, &terms, leader, &answer.text).map(|(run, request)| (run, Some(request)))
        }
        false => serde_json::from_str(&answer.text).ok().map(|run| (run, None)),
    };
    let (run, earlier) = accepted.ok_or_else(|| {
        let error = CtlError::new(format!("{leader} has accepted the request, with an unexpected answer"));
        error.with_exit(Exit::Unknown).because(answer.text).next(format!("pgherdctl op list {}", session.cluster))
    })?;
    if !run.activity.is_empty() {
        session.message(&format!("{leader}: {}", run.activity))?;
    }
    let is_held = terms.hold || earlier.as_ref().is_some_and(EarlierRequest::always_holds);
    session.begin(&match is_held {
        true => format!("`{action}`, which alone is given up before it changes anything,"),
        false => format!("`{action}`"),
    });
    Ok(ControlFlow::Continue(FollowedRun { earlier, ..FollowedRun::new(session, view, run)? }))
}

impl<'a> FollowedRun<'a> {
    /// `view`: the cluster with the addresses of its members.
    pub(crate) fn new(session: &'a ClusterSession<'a>, view: &'a ClusterView, run: Run) -> Result<Self, CtlError> {
        let state = RunState { run, ..RunState::default() };
        Ok(Self { session, view, client: session.client()?, state, earlier: None, printed: 0 })
    }

    /// Whether the agent has no runner, so that its success is only that of its own work.
    pub(crate) fn is_of_earlier_agent(&self) -> bool {
        self.earlier.is_some()
    }

    /// Ends the command before the run.
    pub(crate) fn detach(self) -> Result<Exit, CtlError> {
        let id = self.session.operation_id().unwrap_or(self.state.run.id);
        self.session.result(&format!("Started; to follow it: pgherdctl op attach {id} {}", self.session.cluster))?;
        Ok(Exit::Done)
    }

    /// If the run waits for that, pauses these PgBouncers with the limit `hold`, and lets it continue. They are resumed
    /// when it has ended, or when its report `shows_writes`.
    pub(crate) async fn through_pause(
        &mut self,
        poolers: &[String],
        hold: Duration,
        shows_writes: fn(&Value) -> bool,
    ) -> Result<(), CtlError> {
        self.until(|state| state.run.awaits_go).await?;
        let Run { owner: Some(owner), outcome: None, id, command, .. } = self.state.run.clone() else { return Ok(()) };
        let Self { session, view, .. } = *self;
        let client = self.client.clone();
        let go = self.earlier.as_ref().map_or(MemberRequest::ContinueRun(id), EarlierRequest::go);
        let mut is_paused = false;
        let replace = async {
            is_paused = true;
            // After a refusal, the outcome says why the run has ended.
            session.ask_member(&client, view, &owner, &command, &go).await?;
            session.begin(&format!("`{command}`"));
            self.until(|state| shows_writes(&state.report)).await
        };
        let result = during_pause(session, &client, view, poolers, hold, Box::pin(replace)).await;
        if !is_paused && self.earlier.is_none() {
            // Otherwise it is in the way of the next attempt for a minute.
            let _ = Box::pin(cancel(session, view, &self.state.run)).await;
        }
        result
    }

    /// Prints the steps until the run has ended.
    pub(crate) async fn until_end(mut self) -> Result<EndedRun, CtlError> {
        self.until(|_| false).await?;
        let outcome = self.state.run.outcome.take().unwrap_or_else(|| self.state.run.abandoned());
        let log = &self.session.context().log;
        log.add(CommandEvent::Ended { is_success: outcome.result == RunResult::Done });
        log.add(CommandEvent::Delegated(false));
        Ok(EndedRun { outcome, report: self.state.report })
    }

    /// Prints the steps until the run has such a state, has ended, or its `pgherdctl` is silent.
    ///
    /// # Errors
    ///
    /// No agent reports on it for so long that the next leader would have.
    async fn until(&mut self, is_reached: impl Fn(&RunState) -> bool) -> Result<(), CtlError> {
        let session = self.session;
        let progress = session.progress(&self.state.run.command);
        let has_agent = self.state.run.owner.is_some();
        let limit = if has_agent { ClusterTiming::of(self.view).ttl + TAKE_OVER_MARGIN } else { SILENCE };
        let look = async || {
            if self.state.run.outcome.is_none()
                && let Err(silence) = self.refresh().await
            {
                return Ok(Look::NotYet(silence.map_or(Ok(()), |why| Err(self.unknown(why)))));
            }
            let RunState { run, copying, .. } = &self.state;
            for step in run.steps.iter().skip(self.printed) {
                session.step(Duration::from_millis(step.after_ms), &step.text)?;
                self.printed += 1;
            }
            let done = copying.as_ref().map(|copying| format!(", {}", copied(copying))).unwrap_or_default();
            progress.set(&format!("{}: {}{done}", run.command, run.activity));
            Ok(if run.outcome.is_some() || is_reached(&self.state) { Look::Done(()) } else { Look::Progress })
        };
        Box::pin(Waiter::every(POLL_INTERVAL).until(limit, look)).await
    }

    /// Asks the owner, else the DCS. Fails without a sign of life, with the reason; `None`: a `pgherdctl` is silent.
    async fn refresh(&mut self) -> Result<(), Option<String>> {
        if let Some(request) = &self.earlier {
            return request.refresh(&self.client, self.view, &mut self.state).await.map_err(Some);
        }
        let before = &self.state.run;
        // A rotation replaces the password and the certificate with which this command has begun.
        let is_rotation = matches!(before.order(), Some(Order::RotateAuthority(_)));
        let renewed = is_rotation.then(|| self.session.context().with_present_files().ok()).flatten();
        let renewed =
            renewed.as_ref().and_then(|it| ClusterSession::new(it, self.session.cluster, self.session.groups()).ok());
        if let Some(client) = renewed.as_ref().and_then(|session| session.client().ok()) {
            self.client = client;
        }
        let why = match run_state(&self.client, self.view, before).await {
            Some(Ok(state)) => {
                self.state = state;
                return Ok(());
            }
            Some(Err(why)) => Some(why),
            None => None,
        };
        let runs = renewed.as_ref().unwrap_or(self.session).runs().await.map_err(|error| error.to_string())?;
        let run = runs.get(&before.id).filter(|run| run.renewed_ms != before.renewed_ms || run.outcome.is_some());
        self.state.run = run.ok_or(why)?.clone();
        Ok(())
    }

    fn unknown(&self, why: String) -> CtlError {
        let Run { id, command, .. } = &self.state.run;
        let cluster = self.session.cluster;
        let error = CtlError::new(format!("`{command}` was requested, and its outcome is unknown")).because(why);
        error.with_exit(Exit::Unknown).next(format!("pgherdctl explain {cluster}; pgherdctl op show {id} {cluster}"))
    }
}
