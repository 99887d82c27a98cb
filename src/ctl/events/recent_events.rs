//! The last events of a cluster, for `list --watch`. They come from the DCS alone, so that a member that hangs does not
//! delay the output.

use std::collections::VecDeque;

use tokio::sync::Mutex;

use pgherd_cluster::event::{changes, timelines};
use pgherd_cluster::{ClusterView, Event, Operations};

use crate::Context;
use crate::gather::operations;
use pgherd_answers::answers::events::operation_events;
use pgherd_answers::render::Format;
use pgherd_answers::render::events::EventLines;
use pgherd_answers::view::Groups;

/// Number of events that are shown.
const SHOWN: usize = 5;

/// The events of one cluster since the first call of [`Self::read`], and the last ones before that.
#[derive(Default)]
pub(crate) struct RecentEvents(Mutex<EventHistory>);

impl RecentEvents {
    /// Reads the cluster, and returns its last events under a heading; `None` if there are none. If the DCS does not
    /// answer, returns those that are known.
    pub(crate) async fn read(&self, context: &Context<'_>, cluster: &str, groups: Groups) -> Option<String> {
        let now = context.ui.now();
        let mut history = self.0.lock().await;
        if let Ok((view, operations)) = operations::read(context, cluster, groups).await {
            history.update(view, &operations, now.timestamp().as_millisecond());
        }
        let events = history.last();
        let style = context.ui.stdout_style();
        let lines = EventLines::new(cluster, Format::Pretty, style, &now, events.iter().copied());
        let lines = events.iter().map(|event| format!("\n{}", lines.line(event)));
        (!events.is_empty()).then(|| format!("\nLast events:{}", lines.collect::<String>()))
    }
}

#[derive(Default)]
struct EventHistory {
    view: Option<ClusterView>,
    /// The changes between two reads, and the timelines that existed at the first one.
    changes: VecDeque<Event>,
    /// The events of the recorded operations.
    operations: Vec<Event>,
}

impl EventHistory {
    fn update(&mut self, view: ClusterView, operations: &Operations, now_ms: i64) {
        let new = match &self.view {
            Some(before) => changes(Some(before), &view, now_ms),
            None => timelines(&view),
        };
        self.changes.extend(new);
        self.changes.drain(..self.changes.len().saturating_sub(SHOWN));
        self.operations = operations.iter().flat_map(operation_events).collect();
        self.view = Some(view);
    }

    /// The last events, oldest first.
    fn last(&self) -> Vec<&Event> {
        let mut events: Vec<&Event> = self.operations.iter().chain(&self.changes).collect();
        events.sort_by_key(|event| event.at_ms);
        events.split_off(events.len().saturating_sub(SHOWN))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use pgherd_cluster::Operation;
    use pgherd_cluster::builder::ClusterBuilder;

    #[test]
    fn the_last_changes_and_operations_are_shown() {
        let mut history = EventHistory::default();
        let mut update = |cluster: ClusterBuilder, operations: &Operations, now_ms| {
            history.update(cluster.build(), operations, now_ms);
            history.last().into_iter().map(|event| event.text.clone()).collect::<Vec<String>>()
        };
        let cluster = || ClusterBuilder::new(&["a", "b"]);
        let mut operations = Operations::default();
        assert_eq!(update(cluster(), &operations, 10), [""; 0]);
        let actor = Some("ann@vm".to_owned());
        let restart = Operation { id: "x".into(), at_ms: 15, command: "restart".into(), actor, ..Operation::default() };
        operations.put(restart);
        let stopped = cluster().member_field("b", "state", json!("stopped"));
        let expected = ["restart requested by ann@vm (claimed)", "replica, running -> replica, stopped"];
        assert_eq!(update(stopped, &operations, 20), expected);
        for now_ms in 30..40 {
            let leader = if now_ms % 2 == 0 { "b" } else { "a" };
            assert!(update(cluster().leader(leader), &operations, now_ms).len() <= SHOWN);
        }
        let last = update(cluster().leader("b"), &operations, 40);
        assert_eq!(last.last().map(String::as_str), Some("leads instead of a"));
    }
}
