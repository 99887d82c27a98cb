//! Renders the members of a cluster.

use crate::view::{MembersView, Part, Row};
use pgherd_cluster::printable;

use super::Format;
use super::tree::{TreeNode, tree};

mod graph;
mod pgherdctl;
mod table;

pub use graph::{GraphFormat, TopologyFormat, as_graph};
pub use pgherdctl::as_pgherdctl;
pub use table::summary;

/// Format and order of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MembersLayout {
    /// Output format.
    pub format: Format,
    /// Whether the members form a tree, with the leader first.
    pub is_tree: bool,
}

/// Whether the column `Host` contains ports: if a port differs from 5432, or if members share a host.
pub fn shows_port(view: &MembersView) -> bool {
    let addresses: Vec<&(String, u16)> = rows(view).filter_map(|row| row.address.as_ref()).collect();
    let mut hosts: Vec<&str> = addresses.iter().map(|(host, _)| host.as_str()).collect();
    hosts.sort_unstable();
    hosts.dedup();
    hosts.len() < addresses.len() || addresses.iter().any(|(_, port)| *port != 5432)
}

/// The members of all groups.
pub fn rows(view: &MembersView) -> impl Iterator<Item = &Row> {
    view.parts.iter().flat_map(|part| &part.rows)
}

/// A member with its depth in the tree.
pub struct TreeRow<'a> {
    /// The group of the member.
    pub part: &'a Part,
    /// The member.
    pub row: &'a Row,
    /// The number of members above it; 0 outside a tree.
    pub depth: usize,
}

fn ordered(view: &MembersView, is_tree: bool) -> Vec<TreeRow<'_>> {
    view.parts.iter().flat_map(|part| in_order(part, is_tree, Row::real_upstream)).collect()
}

/// The members of a group. In a tree, each follows the member that `upstream` names.
pub fn in_order(part: &Part, is_tree: bool, upstream: UpstreamOf) -> Vec<TreeRow<'_>> {
    if !is_tree {
        return part.rows.iter().filter(|row| row.is_shown).map(|row| TreeRow { part, row, depth: 0 }).collect();
    }
    let (positions, _) = tree(&nodes(part, upstream));
    let positions =
        positions.iter().map(|position| TreeRow { part, row: &part.rows[position.index], depth: position.depth });
    positions.filter(|tree_row| tree_row.row.is_shown).collect()
}

/// The upstream of a member that decides about its place in the tree.
type UpstreamOf = fn(&Row) -> Option<&str>;

fn nodes(part: &Part, upstream: UpstreamOf) -> Vec<TreeNode<'_>> {
    part.rows
        .iter()
        .map(|row| TreeNode { name: &row.name, is_leader: row.role.is_leader(), upstream: upstream(row) })
        .collect()
}

/// The text of the column for a member's address.
pub fn host((host, port): &(String, u16), with_port: bool) -> String {
    if with_port { format!("{host}:{port}") } else { host.clone() }
}

/// Why the member needs a restart, in one line.
fn reasons(row: &Row) -> String {
    let text = |(name, old, new): &(String, String, String)| format!("{name}: {old}->{new}");
    printable::line(&row.pending_reasons.iter().map(text).collect::<Vec<_>>().join("; ")).into_owned()
}

/// The text of the column for a scheduled restart.
pub fn scheduled(row: &Row) -> String {
    match &row.scheduled_restart {
        None => String::new(),
        Some((at, None)) => at.clone(),
        Some((at, Some(version))) => format!("{at} if version < {version}"),
    }
}
