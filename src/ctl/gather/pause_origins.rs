//! Finds out who has requested the maintenance mode of a cluster.

use crate::Context;
use pgherd_answers::view::{Groups, MembersView, pause_origin};

/// Reads the operations of clusters in maintenance mode. Other clusters need no request. After the first error, the
/// rest stays unknown, so that many clusters do not wait for a DCS that has stopped answering.
pub(crate) async fn add(context: &Context<'_>, views: &mut [MembersView]) {
    for view in views.iter_mut().filter(|view| view.source.is_dcs()) {
        for part in view.parts.iter_mut().filter(|part| part.mode.is_paused) {
            let groups = if view.groups == Groups::Plain { Groups::Plain } else { Groups::One(part.group) };
            let Ok(dcs) = context.dcs(&view.cluster, groups) else { return };
            let what = format!("could not read the operations of cluster {}", view.cluster);
            let Ok((operations, _)) = context.call_dcs(what, dcs.read_operations()).await else { return };
            part.pause_origin = pause_origin(&operations, context.ui.now().time_zone());
        }
    }
}
