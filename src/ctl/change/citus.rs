//! What a change of a Citus worker needs of the coordinator, before and after.

use std::time::Duration;

use super::cluster_session::ClusterSession;
use crate::{CtlError, Exit};
use pgherd_answers::view::{Groups, Mode, counted, groups_report};
use pgherd_cluster::ClusterView;
use pgherd_cluster::citus::{self, COORDINATOR, NodeAddress};

/// How long the coordinator may take to send the statements to a new leader, and to publish that.
const ROUTE_LIMIT: Duration = Duration::from_secs(20);

/// The workers that a command works on. A login reaches only the keys of its own members.
fn workers<'a>(session: &ClusterSession<'_>, view: &'a ClusterView) -> Vec<(u32, &'a ClusterView)> {
    match session.groups() {
        Groups::One(_) | Groups::All if !session.context().gateways().is_empty() => Vec::new(),
        Groups::Plain => Vec::new(),
        Groups::One(group) => {
            Vec::from_iter(u32::try_from(group).ok().filter(|it| *it != COORDINATOR).map(|it| (it, view)))
        }
        Groups::All => view.workers.iter().map(|(group, view)| (*group, view)).collect(),
    }
}

async fn coordinator(session: &ClusterSession<'_>) -> Result<ClusterView, CtlError> {
    session.context().load(session.cluster, Groups::One(COORDINATOR.into())).await
}

/// Refuses to stop the leader of a worker while the coordinator would not follow the change. `stops`: whether the
/// command stops the server of this member.
pub(crate) async fn check_coordinator(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    stops: impl Fn(&str) -> bool,
    is_forced: bool,
) -> Result<(), CtlError> {
    let is_affected =
        |worker: &ClusterView| !citus::is_removed(worker) && worker.leader_name().is_some_and(|it| stops(it));
    if !workers(session, view).into_iter().any(|(_, worker)| is_affected(worker)) {
        return Ok(());
    }
    let (cluster, coordinator) = (session.cluster, coordinator(session).await?);
    let explain = || format!("pgherdctl explain {cluster} --group {COORDINATOR}");
    let (why, next) = match coordinator.leader_member().and_then(|leader| leader.api_url()) {
        // It has not been created yet.
        None if coordinator.initialize.is_none() => return Ok(()),
        None => ("has no leader", explain()),
        Some(_) if Mode::of(coordinator.config_document()).is_paused => {
            ("is in maintenance mode", format!("pgherdctl resume {cluster} --group {COORDINATOR}"))
        }
        Some(api_url) if session.client()?.get(api_url, Some("/liveness")).await.is_ok_and(|it| it.is_success()) => {
            return Ok(());
        }
        Some(_) => ("does not answer", explain()),
    };
    let text = format!("the coordinator {why}, so it would neither pause the writes nor learn of another leader");
    if is_forced { session.warn(&text) } else { Err(CtlError::new(text).next(format!("{next}; or add --force"))) }
}

/// Refuses to remove the last member of a worker that the coordinator may need.
pub(crate) async fn check_last_member(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    name: &str,
) -> Result<(), CtlError> {
    let is_last = |worker: &ClusterView| !citus::is_removed(worker) && worker.members.iter().all(|it| it.name == name);
    let Some((group, _)) = workers(session, view).into_iter().find(|(_, worker)| is_last(worker)) else {
        return Ok(());
    };
    let coordinator = coordinator(session).await?;
    let has = match groups_report(&coordinator).map(|report| report.route(group).map(|route| route.shards)) {
        Some(None) => return Ok(()),
        None if coordinator.members.is_empty() => return Ok(()),
        None => "may have shards".to_owned(),
        Some(Some(0)) => "the coordinator needs for DDL and reference tables".to_owned(),
        Some(Some(shards)) => format!("has {}", counted(shards, "shard")),
    };
    let next = match view.members.is_empty() {
        true => "pgherdctl runbook group-lost".to_owned(),
        false => format!("pgherdctl group drain {} --group {group}", session.cluster),
    };
    Err(CtlError::new(format!("{name} is the last member of group {group}, which {has}")).next(next))
}

/// Whether the coordinator sends the statements for a worker to its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    /// It does, or it has no statements for this worker.
    Right,
    Wrong,
    /// The coordinator has no leader, or its leader has not read the rows.
    Unknown,
    /// Patroni leads the coordinator, and never says.
    Unreported,
}

fn route(all: &ClusterView, group: u32) -> Route {
    let Some(report) = groups_report(all) else {
        return match all.leader_member() {
            Some(leader) if !leader.runs_pgherd() => Route::Unreported,
            None if all.initialize.is_none() => Route::Right,
            Some(_) | None => Route::Unknown,
        };
    };
    let Some(route) = report.route(group) else { return Route::Right };
    let leader = all.workers.get(&group).and_then(ClusterView::leader_member).and_then(NodeAddress::of);
    // During a pause, the row may name the next leader already.
    let is_usable = report.problems.iter().all(|it| !it.is_outage || it.group != Some(group));
    if is_usable && leader.is_some_and(|it| route.primary == Some(it.to_string())) {
        Route::Right
    } else {
        Route::Wrong
    }
}

/// After a change of a worker's leader: waits until the coordinator says that it sends the statements there.
pub(crate) async fn wait_for_route(session: &ClusterSession<'_>) -> Result<Exit, CtlError> {
    let unknown = "the leader has changed, and it is not known whether the coordinator uses it";
    let [(group, _)] = workers(session, &ClusterView::default())[..] else { return Ok(Exit::Done) };
    let is_final = |all: &ClusterView| matches!(route(all, group), Route::Right | Route::Unreported);
    let all = ClusterSession::new(session.context(), session.cluster, Groups::All)?;
    let (text, to_explain, exit) = match route(&all.until(ROUTE_LIMIT, unknown, is_final).await?, group) {
        Route::Right => return Ok(Exit::Done),
        Route::Unreported => {
            return session.warn(&format!("{unknown}: Patroni does not report that")).map(|()| Exit::Done);
        }
        Route::Wrong => (format!("the coordinator does not use the leader of group {group}"), group, Exit::Partly),
        Route::Unknown => (format!("{unknown}: no leader of group 0 reports that"), COORDINATOR, Exit::Unknown),
    };
    session.problem(&text, Some(&format!("pgherdctl explain {} --group {to_explain}", session.cluster)))?;
    Ok(exit)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use pgherd_cluster::member::PGHERD_VERSION;
    use pgherd_cluster::{LeaderKey, Member, Version};

    fn led_by(data: &Value) -> ClusterView {
        let member = Member { data: data.as_object().unwrap().clone(), ..Member::unknown("a".into()) };
        let leader = Some(LeaderKey { name: "a".into(), version: Version::new(1), session: None });
        ClusterView { initialize: Some("1".into()), leader, members: vec![member], ..ClusterView::default() }
    }

    #[test]
    fn a_route_is_only_right_if_the_coordinator_says_so() {
        let reporting = |group: u32, primary: &str| {
            let routes = json!([{"group": group, "primary": primary, "shards": 1}]);
            led_by(&json!({PGHERD_VERSION: "1", "groups": {"routes": routes, "problems": []}}))
        };
        for (mut all, expected) in [
            (reporting(1, "new:5432"), Route::Right),
            (reporting(1, "old:5432"), Route::Wrong),
            (reporting(2, "other:5432"), Route::Right),
            (ClusterView { leader: None, ..reporting(1, "new:5432") }, Route::Unknown),
            (ClusterView { members: Vec::new(), ..reporting(1, "new:5432") }, Route::Unknown),
            (led_by(&json!({PGHERD_VERSION: "1"})), Route::Unknown),
            (led_by(&json!({"version": "4.1.0"})), Route::Unreported),
            (ClusterView::default(), Route::Right),
        ] {
            all.workers.insert(1, led_by(&json!({"conn_url": "postgres://new:5432/postgres"})));
            assert_eq!(route(&all, 1), expected, "{all:?}");
        }
    }
}
