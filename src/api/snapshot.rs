//! Reads what a status document or a health check needs.

use std::sync::Arc;

use pgherd_cluster::ClusterView;
use pgherd_config::Dynamic;

use super::rest_backend::{LiveStatus, NodeFacts, RestBackend};
use super::status::{StatusSnapshot, can_be_asked};

/// Returns the settings that belong to a snapshot: its own if they are valid, else those in force.
pub(super) fn settings(facts: &NodeFacts, view: Option<&ClusterView>) -> Arc<Dynamic> {
    match view.and_then(ClusterView::config_document) {
        // Usually the loop has applied them already, so there is no need to parse them again.
        Some(document) if *document != facts.dynamic.document => Arc::new(facts.dynamic.after(document).0),
        _ => Arc::clone(&facts.dynamic),
    }
}

/// Calls `make` with the state of this member and its cluster. `retry`: asks PostgreSQL again if it does not answer at
/// once.
pub(super) async fn with_status_snapshot<T>(
    node: &dyn RestBackend,
    retry: bool,
    make: impl FnOnce(&StatusSnapshot<'_>) -> T,
) -> T {
    let live: Option<Arc<LiveStatus>> = if can_be_asked(&node.facts()) { node.live(retry).await } else { None };
    // The query may take a while, so use the facts after it.
    let facts = node.facts();
    let live = live.filter(|_| can_be_asked(&facts));
    let view = node.snapshot();
    let dynamic = settings(&facts, view.as_deref());
    make(&StatusSnapshot { facts: &facts, live: live.as_deref(), view: view.as_deref(), dynamic: &dynamic })
}
