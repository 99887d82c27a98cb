//! The part of the replicas in an upgrade: whether the new version would run on their hosts, and whether it does.

use std::time::Duration;

use super::request;
use crate::change::cluster_session::ClusterSession;
use crate::change::waiter::{Look, Waiter};
use crate::gather::operations::upgrade_state;
use crate::{CtlError, Exit};
use pgherd_answers::view::ClusterTiming;
use pgherd_api::Client;
use pgherd_cluster::furthest_copies::FurthestCopies;
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::upgrade::{AcceptedUpgrade, UpgradeObstacle, UpgradeOrder, UpgradeOutcome};
use pgherd_cluster::{ClusterView, Member, MemberName};

/// Time between two requests for the state of the upgrade.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The program gives up when the member has not answered for this time.
const SILENCE_LIMIT: Duration = Duration::from_secs(30);

/// How much longer than `ttl` a replica that copies no data may take to stream.
const START_MARGIN: Duration = Duration::from_secs(60);

/// Lets each replica start the new version with its own files and libraries. Returns what has failed.
pub(super) async fn obstacles(
    session: &ClusterSession<'_>,
    client: &Client,
    view: &ClusterView,
    order: &UpgradeOrder,
) -> Result<Vec<UpgradeObstacle>, CtlError> {
    let order = UpgradeOrder { rehearse: true, try_start: true, ..order.clone() };
    let mut found = Vec::new();
    for name in view.members.iter().filter(|it| it.runs_pgherd() && !view.has_lock(&it.name)).map(|it| &it.name) {
        let _progress = session.progress(&format!("{name} tries the new version"));
        let obstacles = try_start(session, client, view, name, &order).await?.unwrap_or_else(|why| {
            let what = format!("it is not known whether the new version starts: {why}");
            vec![UpgradeObstacle {
                database: None,
                what,
                solution: Some(format!("pgherdctl explain {} {name}", session.cluster)),
            }]
        });
        found.extend(obstacles.into_iter().map(|it| UpgradeObstacle { what: format!("on {name}, {}", it.what), ..it }));
    }
    Ok(found)
}

/// The inner error says why the member could not try it.
async fn try_start(
    session: &ClusterSession<'_>,
    client: &Client,
    view: &ClusterView,
    name: &MemberName,
    order: &UpgradeOrder,
) -> Result<Result<Vec<UpgradeObstacle>, String>, CtlError> {
    let answer = match session.ask_member(client, view, name, "start of the new version", &request(order)).await {
        Ok(answer) => answer,
        Err(error) => return Ok(Err(error.to_string())),
    };
    if answer.refusal == Some(RefusalCode::UnknownField) {
        session.warn(&format!(
            "it is not known whether the new version starts on {name}: its agent has an earlier version"
        ))?;
        return Ok(Ok(Vec::new()));
    }
    let Ok(accepted) = serde_json::from_str::<AcceptedUpgrade>(&answer.text) else { return Ok(Err(answer.text)) };
    let look = async || {
        Ok(match upgrade_state(client, view, name).await.map(|state| (state.accepted == accepted, state.outcome)) {
            Ok((true, None)) => Look::Progress,
            Ok((true, Some(UpgradeOutcome::Rehearsed(found)))) => Look::Done(Ok(found.obstacles)),
            Ok((true, Some(UpgradeOutcome::Failed(why)))) => Look::Done(Err(why)),
            Ok((false, _) | (true, Some(UpgradeOutcome::Upgraded))) => {
                Look::Done(Err("it has another request".to_owned()))
            }
            Err(why) => Look::NotYet(Ok(Err(why))),
        })
    };
    Waiter::every(POLL_INTERVAL).until(SILENCE_LIMIT, look).await
}

/// Waits until the replicas of `before` stream from the leader with the major version `to`, for as long as the copy
/// of one gets further. Returns those that do not.
pub(super) async fn until_followed(
    session: &ClusterSession<'_>,
    before: &ClusterView,
    to: u32,
) -> Result<Vec<MemberName>, CtlError> {
    let _progress = session.progress(&format!("waiting until the replicas have PostgreSQL {to}"));
    let client = session.client()?;
    let mut furthest = FurthestCopies::default();
    let look = async || {
        let view = match session.load().await {
            Ok(view) => view,
            Err(error) => return Ok(Look::NotYet(Err(error))),
        };
        let behind = behind(&client, before, to).await;
        let mut is_copying = false;
        for member in behind.iter().filter_map(|name| view.member(name)) {
            is_copying |= furthest.advances(member);
        }
        Ok(match (behind.is_empty(), is_copying) {
            (true, _) => Look::Done(behind),
            (false, true) => Look::Progress,
            (false, false) => Look::NotYet(Ok(behind)),
        })
    };
    session.waiter().until(ClusterTiming::of(before).ttl + START_MARGIN, look).await
}

/// The members of `before` that neither lead nor stream with the major version `to`.
pub(super) async fn behind(client: &Client, before: &ClusterView, to: u32) -> Vec<MemberName> {
    let mut behind = Vec::new();
    for member in &before.members {
        if working_version(client, member).await != Some(to) {
            behind.push(member.name.clone());
        }
    }
    behind
}

/// Names the replicas that have not followed to the `new` or the `old` version.
pub(super) fn report_behind(session: &ClusterSession<'_>, behind: &[MemberName], which: &str) -> Result<(), CtlError> {
    behind.iter().try_for_each(|member| {
        let why = format!("{member} does not stream with the {which} version");
        let next = format!("pgherdctl explain {} {member}", session.cluster);
        session.member_problem(member, Exit::Partly, &why, Some(&next))
    })
}

/// The major version of the member's server, such as 18, if that leads or streams.
pub(super) async fn working_version(client: &Client, member: &Member) -> Option<u32> {
    client.working_version(member.api_url()?).await
}
