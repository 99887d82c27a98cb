//! The timeline history of a cluster, for `history`.

use serde_json::{Value, json};

use super::Mode;
use pgherd_cluster::sites::{SiteChange, SiteRecord};
use pgherd_cluster::{ClusterView, Operation, Operations, Timeline};

/// The timeline history of a cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct HistoryView {
    /// Name of the cluster.
    pub cluster: String,
    /// One entry per ended timeline: its number, the LSN at its end, the reason, the time and the new leader. A missing
    /// value is an empty string.
    pub lines: Vec<[Value; 5]>,
    /// The timeline after the last line, if its leader has published it. A promotion may skip numbers.
    pub present: Option<Timeline>,
    /// The last changes of the site that writes, each with the site that wrote before.
    pub site_changes: Vec<(String, SiteChange)>,
}

/// Builds the history from the key `history`. Pure.
pub fn history(name: &str, cluster: &ClusterView) -> HistoryView {
    let raw = cluster.history.as_ref().and_then(|history| history.raw.as_array()).map(Vec::as_slice);
    let line = |line: &Value| {
        let fields = line.as_array().map(Vec::as_slice).unwrap_or_default();
        std::array::from_fn(|i| fields.get(i).cloned().unwrap_or_else(|| json!("")))
    };
    let SiteRecord { here, other, agreed, .. } = SiteRecord::of(cluster).unwrap_or_default();
    let with_origin = |change: SiteChange| (if change.to == here { &other.name } else { &here }.clone(), change);
    HistoryView {
        cluster: name.to_owned(),
        // The members of a standby cluster are on the timeline of the remote primary.
        present: cluster.reported_timeline().filter(|_| !Mode::of(cluster.config_document()).is_standby_cluster),
        site_changes: agreed.changes.into_iter().map(with_origin).collect(),
        lines: raw.unwrap_or_default().iter().map(line).collect(),
    }
}

impl HistoryView {
    /// For each line the operation that changed the leader; `None`: the new leader has not recorded it.
    pub fn leader_changes<'a>(&self, operations: &'a Operations) -> Vec<Option<&'a Operation>> {
        let next = self.lines.iter().skip(1).map(|line| line[0].as_u64()).chain([None]);
        self.lines.iter().zip(next).map(|(line, next)| leader_change(line, next, operations)).collect()
    }
}

/// The operation that ended this timeline. `next`: the number of the next timeline, which may skip some; `None`: it is
/// the present one.
fn leader_change<'a>(line: &[Value; 5], next: Option<u64>, operations: &'a Operations) -> Option<&'a Operation> {
    let (ended, leader) = (line[0].as_u64()?, line[4].as_str()?);
    operations.iter().find(|operation| {
        operation.leader_change.as_ref().is_some_and(|change| {
            let timeline = u64::from(change.timeline.0);
            timeline > ended && next.is_none_or(|next| next == timeline) && change.to == leader
        })
    })
}

/// Why this operation took place, as one line: the operator's command, or the failure. `None`: it is not known.
pub fn cause(operation: &Operation) -> Option<String> {
    if let Some(actor) = operation.by() {
        let reason = operation.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        return Some(format!("{} by {actor}{reason}", operation.command));
    }
    let change = operation.leader_change.as_ref()?;
    change.cause.describe(change.from.as_ref().map_or("the old leader", |name| name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_cluster::{Cause, History, LeaderChange};

    #[test]
    fn the_timeline_of_a_remote_primary_is_not_that_of_the_last_promotion() {
        let present = |config: Value| {
            let mut view = ClusterBuilder::new(&["a"]).member_field("a", "timeline", json!(9)).build();
            view.history = Some(History { raw: json!([[1, 9, "r", "t", "a"]]) });
            view.config.as_mut().unwrap().document = config.as_object().cloned();
            history("demo", &view).present
        };
        assert_eq!([json!({}), json!({"standby_cluster": {"host": "far"}})].map(present), [Some(Timeline(9)), None]);
    }

    #[test]
    fn a_line_is_explained_by_the_change_to_the_next_timeline() {
        let mut operations = Operations::default();
        for (timeline, to, cause) in [(2, "b", Cause::Server), (4, "a", Cause::Host), (5, "b", Cause::Unknown)] {
            let (from, timeline) = (Some("x".into()), Timeline(timeline));
            let change = LeaderChange {
                timeline,
                from,
                to: to.into(),
                cause,
                at_ms: 0,
                pause_ms: None,
                left_bytes: None,
                left_commits: None,
                is_pause_estimated: false,
            };
            operations.put_leader_change(&change);
        }
        // Number 3 was skipped, because another member had used it.
        let raw = json!([[1, 9, "r", "t", "b"], [2, 9, "r", "t", "a"], [4, 9, "r", "t", "b"], [5, 9, "r", "t", "c"]]);
        let view = ClusterView { history: Some(History { raw }), ..ClusterView::default() };
        let found = history("demo", &view).leader_changes(&operations);
        let timelines: Vec<_> =
            found.iter().map(|operation| Some(operation.as_ref()?.leader_change.as_ref()?.timeline.0)).collect();
        assert_eq!(timelines, [Some(2), Some(4), Some(5), None]);
        let causes: Vec<_> = found.iter().map(|operation| operation.and_then(cause)).collect();
        let texts = ["PostgreSQL on x failed", "the host of x did not answer"].map(|text| Some(text.to_owned()));
        assert_eq!((&causes[..2], &causes[2..]), (&texts[..], &[None, None][..]));
    }
}
