//! Selects the groups of a Citus cluster.

use pgherd_cluster::{ClusterView, Member};

/// The part of a cluster that a command works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Groups {
    /// A cluster without Citus.
    Plain,
    /// One group of a Citus cluster.
    One(i64),
    /// Every group of a Citus cluster.
    All,
}

impl Groups {
    /// Removes the worker groups, which the DCS returns with the coordinator's group, unless all groups are selected.
    pub fn part(self, mut view: ClusterView) -> ClusterView {
        if self != Self::All {
            view.workers.clear();
        }
        view
    }
}

/// The cluster itself, then its worker groups if it is a Citus cluster.
pub fn parts(view: &ClusterView) -> impl Iterator<Item = &ClusterView> {
    std::iter::once(view).chain(view.workers.values())
}

/// Finds a member by name in all groups.
pub fn find<'a>(view: &'a ClusterView, name: &str) -> Option<&'a Member> {
    parts(view).find_map(|part| part.member(name))
}
