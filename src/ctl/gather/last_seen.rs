//! Reads when the members were last in contact with the DCS. What the DCS says about a member can be as old as that:
//! its key stays until its session ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::{Context, CtlError};
use pgherd_answers::view::{self, Groups, MembersView};
use pgherd_cluster::Session;
use pgherd_dcs::SessionLifetime;

use super::silent;

/// Time limit. Without an answer, the times are unknown.
const LIMIT: Duration = Duration::from_millis(300);

/// Maximum number of sessions. There is one request for each.
const MAX_SESSIONS: usize = 100;

/// Reads one cluster from the DCS. With `with_ages`, or if the cluster has a problem, also asks the DCS when its
/// members have renewed their sessions. So `list` of a healthy cluster needs only one request to the DCS.
pub(super) async fn read(
    context: &Context<'_>,
    name: &str,
    groups: Groups,
    is_extended: bool,
    with_ages: bool,
) -> Result<MembersView, CtlError> {
    let dcs = context.dcs(name, groups)?;
    let cluster = context.call_dcs(format!("could not read cluster {name}"), dcs.load()).await?;
    let mut view = view::members(name, groups, &groups.part(Arc::unwrap_or_clone(cluster)), is_extended);
    silent::mark(context, std::slice::from_mut(&mut view)).await;
    if view.is_unknown || (!with_ages && view.problems().is_empty()) {
        return Ok(view);
    }
    let leaders = view.parts.iter().filter_map(|part| part.session.clone());
    let sessions = leaders.chain(view.rows().filter_map(|row| row.session.clone()));
    let sessions: BTreeSet<Session> = sessions.take(MAX_SESSIONS).collect();
    if let Ok(Ok(lifetimes)) = timeout(LIMIT, dcs.session_lifetimes(&sessions)).await {
        add(&mut view, &lifetimes, context.ui.timestamp().as_second());
    }
    Ok(view)
}

/// `now`: in seconds since the epoch.
fn add(view: &mut MembersView, lifetimes: &BTreeMap<Session, SessionLifetime>, now: i64) {
    let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let lifetime = |session: &Option<Session>| lifetimes.get(session.as_ref()?);
    for part in &mut view.parts {
        part.lease_end = lifetime(&part.session).map(|lifetime| now.saturating_add(seconds(lifetime.left)));
        for row in &mut part.rows {
            row.last_seen = lifetime(&row.session).map(|lifetime| now.saturating_sub(seconds(lifetime.age)));
        }
    }
}
