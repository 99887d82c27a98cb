//! Finds members that do not answer although the DCS has their keys: these stay until the lease of a lost agent ends.
//! So `list` and `wait` do not call a dead server `running`.

use std::time::Duration;

use futures::future::join_all;

use crate::Context;
use pgherd_answers::view::{MembersView, NO_ANSWER, Row};
use pgherd_api::ClientError;

/// Time limit for all members together. A member that answers does so much sooner.
const LIMIT: Duration = Duration::from_secs(1);

/// Maximum number of members. There is one request for each.
const MAX_MEMBERS: usize = 100;

/// Asks all members at the same time, and replaces the state of those that do not answer. If none of a cluster answers,
/// the reason may be the network of this computer, so the states stay, and [`MembersView::is_out_of_reach`] says so.
pub(crate) async fn mark(context: &Context<'_>, views: &mut [MembersView]) {
    let asked = views.iter().flat_map(MembersView::rows).filter(|row| row.api_url.is_some()).count();
    if !(1..=MAX_MEMBERS).contains(&asked) {
        return;
    }
    // Wrong settings of the REST client are no reason to show nothing.
    let Ok(client) = context.api(LIMIT) else { return };
    // `None`: that is not known.
    let is_silent = async |row: &Row| match client.get(row.api_url.as_ref()?, Some("/liveness")).await {
        Ok(_) | Err(ClientError::Unreachable { is_connected: true, .. }) => Some(false),
        Err(ClientError::Unreachable { is_connected: false, .. }) => Some(true),
        Err(ClientError::Address(_) | ClientError::Tls(_) | ClientError::Setup(_)) => None,
    };
    let silent = join_all(views.iter().map(|view| join_all(view.rows().map(&is_silent)))).await;
    for (view, silent) in views.iter_mut().zip(silent) {
        view.is_out_of_reach = silent.contains(&Some(true)) && !silent.contains(&Some(false));
        let rows = view.parts.iter_mut().flat_map(|part| &mut part.rows).zip(silent);
        for (row, _) in rows.filter(|(_, silent)| *silent == Some(true) && !view.is_out_of_reach) {
            NO_ANSWER.clone_into(&mut row.state);
        }
    }
}
