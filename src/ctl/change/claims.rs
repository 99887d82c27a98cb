//! Keeps a command out of the way of a long operation.

use super::cluster_session::ClusterSession;
use crate::CtlError;
use pgherd_cluster::ClusterView;
use pgherd_cluster::operations::order::Claim;
use pgherd_cluster::operations::running::Run;
use pgherd_operations::claims::holder;

/// Environment variable with the ID of the operation that has started this program, as `roll --before` may.
pub(crate) const PARENT: &str = "PGHERDCTL_OPERATION";

/// The refusal of a command that conflicts with this run.
pub(super) fn conflict(session: &ClusterSession<'_>, run: &Run) -> CtlError {
    let error = CtlError::new(format!("nothing was changed, because {} is going on", run.title()));
    error.next(format!("{}; or disregard it with --force", run.advice(session.cluster)))
}

/// Fails if an operation needs the members as they are. A forced command only gets a warning. Records that cannot be
/// read stop no command.
pub(crate) async fn check_members(session: &ClusterSession<'_>, is_forced: bool) -> Result<(), CtlError> {
    check(session, Claim::Members, is_forced).await
}

/// Fails if another operation holds this claim. A forced command only gets a warning.
pub(crate) async fn check(session: &ClusterSession<'_>, claim: Claim, is_forced: bool) -> Result<(), CtlError> {
    let claims = [claim];
    // The command has the claim itself, or works for one that has.
    if session.context().log.own_run().is_some() || session.context().environment.contains_key(PARENT) {
        return Ok(());
    }
    if is_forced {
        return warn_of(session, |run| run.holds(&claims), "is going on, and may fail because of this command").await;
    }
    let _progress = session.progress("looking whether another operation is going on");
    match holder(session.dcs().as_ref(), &claims).await {
        Ok(Some(run)) => Err(conflict(session, &run)),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// The same before a change of the leader, which also ends the work in the repository. That can be repeated.
pub(crate) async fn check_leader(session: &ClusterSession<'_>, is_forced: bool) -> Result<(), CtlError> {
    check_members(session, is_forced).await?;
    let is_ended = |run: &Run| run.holds(&[Claim::Repository]) && !run.holds(&[Claim::Members]);
    warn_of(session, is_ended, "ends with the change of the leader").await
}

/// [`check_members`] for a command that continues a killed one. Returns the cluster as it is afterwards: the last
/// request of the killed command may take effect while its claim is watched.
pub(crate) async fn view_after_check(session: &ClusterSession<'_>, is_forced: bool) -> Result<ClusterView, CtlError> {
    check_members(session, is_forced).await?;
    session.load_known().await
}

/// [`check_members`] for a command that has chosen members by their roles in `before`, perhaps long ago. Unless it is
/// forced, it also fails if the leader of one of them has changed since, or is handing over.
pub(crate) async fn check_roles(
    session: &ClusterSession<'_>,
    before: &ClusterView,
    names: &[&str],
    is_forced: bool,
) -> Result<(), CtlError> {
    check_members(session, is_forced).await?;
    if is_forced {
        return Ok(());
    }
    let now = session.load_known().await?;
    let workers = before.workers.iter().filter_map(|(group, keys)| Some((keys, now.workers.get(group)?)));
    let is_changing = |(before, now): (&ClusterView, &ClusterView)| {
        let request = now.failover_request().filter(|request| request.scheduled_at.is_none());
        let hands_over = request.is_some_and(|request| request.leader.as_ref().is_some_and(|it| now.has_lock(it)));
        names.iter().any(|name| before.member(name).is_some())
            && (hands_over || before.leader_name() != now.leader_name())
    };
    if workers.chain([(before, &now)]).any(is_changing) {
        let error = CtlError::new("nothing was changed, because the leader is changing, or has just changed");
        return Err(error.next(format!("see the new roles with `pgherdctl list {}`, then try again", session.cluster)));
    }
    Ok(())
}

async fn warn_of(session: &ClusterSession<'_>, is_wanted: impl Fn(&Run) -> bool, effect: &str) -> Result<(), CtlError> {
    let now_ms = session.now().timestamp().as_millisecond();
    let runs = session.runs().await.unwrap_or_default();
    let mut open = runs.iter().filter(|run| is_wanted(run) && !run.seems_silent(now_ms));
    open.try_for_each(|run| session.warn(&format!("{} {effect}", run.title())))
}
