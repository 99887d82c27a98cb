//! Follows a change of a cluster: prints each step as it happens, until the cluster is as whole as before.

use std::time::Duration;

use tokio::time::Instant;

use super::cluster_session::ClusterSession;
use super::waiter::Look;
use crate::CtlError;
use crate::gather::{silent, survey};
use pgherd_answers::view::{ClusterProgress, ClusterTiming, NO_ANSWER, members, pause};
use pgherd_cluster::{ClusterView, LeaderChange, Operation, Timeline};

/// How long a new leader may take to record the change after the cluster is whole.
const RECORD_LIMIT: Duration = Duration::from_secs(3);

/// After this time without a whole cluster, the agents are asked once whether they answer. The key of a lost member
/// stays in the DCS for a `ttl`.
const ASK_AFTER: Duration = Duration::from_secs(2);

/// Observes one cluster from the beginning of a change.
pub(crate) struct Follower {
    progress: ClusterProgress,
    /// The names and REST URLs of the members at the beginning. The key of a lost member may expire during the change.
    addresses: Vec<(String, String)>,
    began: Instant,
    timeline: Option<Timeline>,
    limit: Duration,
    /// How long to wait for members that lag after the change. A member publishes its position once per cycle.
    lag_limit: Duration,
    had_leader: bool,
    has_seen_ready_leader: bool,
    /// The cluster at the end of [`Self::until_whole`].
    last_view: Option<ClusterView>,
}

impl Follower {
    /// Begins with this state of the cluster.
    pub(crate) fn new(session: &ClusterSession<'_>, view: &ClusterView) -> Self {
        let timing = ClusterTiming::of(view);
        Self {
            progress: ClusterProgress::new(session.groups(), view),
            addresses: survey::addresses(view),
            began: Instant::now(),
            timeline: view.leader_member().and_then(|leader| leader.timeline()),
            // A member may have to wait for the next cycle of another one, twice.
            limit: Duration::from_secs(20) + timing.loop_wait * 2,
            lag_limit: timing.loop_wait + RECORD_LIMIT,
            had_leader: view.leader_name().is_some(),
            has_seen_ready_leader: false,
            last_view: None,
        }
    }

    /// Begins while an operation is running already: all problems count.
    pub(crate) fn attached(session: &ClusterSession<'_>, view: &ClusterView, operation: &Operation) -> Self {
        let change = operation.leader_change.as_ref();
        let before = change.map(|change| Timeline(change.timeline.0.saturating_sub(1)));
        let from_now = Self::new(session, view);
        Self { progress: ClusterProgress::default(), timeline: before.or(from_now.timeline), ..from_now }
    }

    /// Waits for the answer to a request, and prints the steps in the meantime. A failed read of the DCS is ignored.
    pub(crate) async fn during<T>(&mut self, session: &ClusterSession<'_>, request: impl Future<Output = T>) -> T {
        tokio::pin!(request);
        let mut waiter = session.waiter();
        loop {
            let look = async {
                waiter.pause().await;
                session.load().await
            };
            tokio::select! {
                biased;
                answer = &mut request => return answer,
                view = look => if let Ok(view) = view {
                    // The answer to the request is more important than a closed stderr.
                    let _ = self.report(session, &view);
                }
            }
        }
    }

    /// Prints the steps since the last call.
    pub(crate) fn report(&mut self, session: &ClusterSession<'_>, view: &ClusterView) -> Result<(), CtlError> {
        let elapsed = self.began.elapsed();
        self.progress.news(view).iter().try_for_each(|step| session.step(elapsed, step))
    }

    /// Prints the steps until the cluster is as whole as before, then its members (not with `--wait`, which does that
    /// later) and for how long there were no writes. After a time limit, names what the cluster still waits for.
    ///
    /// # Errors
    ///
    /// The cluster has lost its leader by then, or the output cannot be written. An error of the DCS is only a warning.
    pub(crate) async fn until_whole(&mut self, session: &ClusterSession<'_>) -> Result<(), CtlError> {
        match self.wait(session).await {
            // With `--wait`, the cluster has more time.
            Ok(false) if self.had_leader && !session.has_wait_option() => {
                let error = CtlError::new(format!("cluster {} has lost its leader during the change", session.cluster));
                Err(error.next(format!("pgherdctl explain {}", session.cluster)))
            }
            Ok(_) => Ok(()),
            Err(error) => session.warn(&format!("{error}; the cluster cannot be followed")),
        }
    }

    /// Whether [`Self::until_whole`] has seen a leader whose promotion is complete.
    pub(crate) fn has_seen_ready_leader(&self) -> bool {
        self.has_seen_ready_leader
    }

    /// The member that leads on a new timeline at the end of [`Self::until_whole`], and the cluster then.
    pub(crate) fn promoted_leader(&self) -> Option<(&str, &ClusterView)> {
        let view = self.last_view.as_ref().filter(|view| self.has_new_timeline(view))?;
        Some((view.leader_name()?.as_str(), view))
    }

    /// Returns whether the cluster has a leader at the end.
    async fn wait(&mut self, session: &ClusterSession<'_>) -> Result<bool, CtlError> {
        let _progress = session.progress("waiting until the cluster is whole again");
        let (limit, began, mut whole_since, mut silent) = (self.limit, Instant::now(), None, None);
        let look = async || {
            let (view, change) = match self.read(session).await {
                Ok(read) => read,
                Err(error) => return Ok(Look::NotYet(Err(error))),
            };
            self.report(session, &view)?;
            self.has_seen_ready_leader |= ClusterProgress::has_ready_leader(&view);
            let missing = self.progress.missing(session.groups(), &view);
            if !missing.is_empty() && silent.is_none() && began.elapsed() >= ASK_AFTER {
                let names = silent.insert(silent_members(session, &view, self.addresses.clone()).await?);
                names.iter().for_each(|name| self.progress.give_up(name));
            }
            let is_done = missing.is_empty() && {
                let since = *whole_since.get_or_insert_with(Instant::now);
                let is_expected = change.is_none() && self.has_new_timeline(&view);
                let is_recorded = !is_expected || !view.leader_member().is_some_and(|leader| leader.runs_pgherd());
                let has_lag = self.progress.has_new_lag(session.groups(), &view);
                (is_recorded && !has_lag) || since.elapsed() >= if has_lag { self.lag_limit } else { RECORD_LIMIT }
            };
            let state = (view, missing, change);
            Ok(if is_done { Look::Done(state) } else { Look::NotYet(Ok(state)) })
        };
        let (view, mut missing, change) = session.waiter().until(limit, look).await?;
        if !session.has_wait_option() {
            session.show_members(&view)?;
        }
        let is_leader_lost = !missing.is_empty() && is_leader_silent(session, &view).await;
        let has_leader = view.leader_name().is_some() && !is_leader_lost;
        self.last_view = Some(view);
        if let Some((pause_ms, text)) = change.and_then(|change| change.pause_ms.zip(change.pause_text(pause))) {
            session.report_pause(pause_ms);
            session.result(&format!("No server accepted writes for {text}"))?;
        }
        missing.extend(silent.into_iter().flatten().map(|name| format!("{name} does not answer")));
        if !missing.is_empty() {
            let follow = session.operation_id().map(|id| format!("; `op attach {id}` follows it")).unwrap_or_default();
            session.warn(&format!("the cluster is not whole again yet: {}{follow}", missing.join("; ")))?;
        }
        Ok(has_leader)
    }

    fn has_new_timeline(&self, view: &ClusterView) -> bool {
        view.leader_member().and_then(|leader| leader.timeline()) > self.timeline
    }

    /// Reads the cluster, and what its new leader has recorded about the change.
    async fn read(&self, session: &ClusterSession<'_>) -> Result<(ClusterView, Option<LeaderChange>), CtlError> {
        let view = session.load().await?;
        // Before its promotion, the leader is on a timeline whose record is that of an earlier change.
        let is_promoted = self.has_new_timeline(&view) && ClusterProgress::has_ready_leader(&view);
        let leader = view.leader_member().filter(|_| is_promoted);
        let change = match leader.and_then(|leader| Some((leader.timeline()?, &leader.name))) {
            Some((timeline, name)) => session.operations().await?.leader_change(timeline, name).map(|it| it.1.clone()),
            None => None,
        };
        Ok((view, change))
    }
}

/// The members whose agents do not answer. None if that of the leader is among them: the fault may be this computer's.
async fn silent_members(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    addresses: Vec<(String, String)>,
) -> Result<Vec<String>, CtlError> {
    let replies = survey::ask(session.context(), addresses).await?.into_iter();
    let silent = Vec::from_iter(replies.filter(|reply| reply.status.is_err()).map(|reply| reply.member));
    let has_leader = view.leader_name().is_some_and(|leader| !silent.contains(&leader.to_string()));
    Ok(if has_leader { silent } else { Vec::new() })
}

/// Whether the leader's agent does not answer, although that of another member does.
async fn is_leader_silent(session: &ClusterSession<'_>, view: &ClusterView) -> bool {
    let mut shown = members(session.cluster, session.groups(), view, false);
    silent::mark(session.context(), std::slice::from_mut(&mut shown)).await;
    shown.rows().any(|row| row.state == NO_ANSWER && view.has_lock(&row.name))
}
