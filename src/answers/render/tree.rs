//! Order and indentation of the members in `topology`.

/// A member, as input of [`tree`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeNode<'a> {
    /// Member name.
    pub name: &'a str,
    /// Whether the member is the leader.
    pub is_leader: bool,
    /// The member that it is configured to stream from (tag `replicatefrom`).
    pub upstream: Option<&'a str>,
}

/// Position of a member in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreePosition {
    /// Index in the input of [`tree`].
    pub index: usize,
    /// Depth. The leader has depth 0.
    pub depth: usize,
}

/// Returns the members in depth-first order, siblings in input order. The parent of a replica is its upstream, if that
/// is another replica, otherwise the leader. Without a leader, the top replicas have depth 1. The second result are the
/// indexes of the members that replicate from each other in a circle and so have no connection to the leader.
pub fn tree(nodes: &[TreeNode<'_>]) -> (Vec<TreePosition>, Vec<usize>) {
    let root = nodes.iter().position(|node| node.is_leader);
    let parent = |index: usize| {
        let node = &nodes[index];
        let named = node.upstream.filter(|upstream| *upstream != node.name);
        let is_it = |other: &TreeNode<'_>| !other.is_leader && Some(other.name) == named;
        nodes.iter().position(is_it).or(root)
    };
    let parents: Vec<Option<usize>> =
        (0..nodes.len()).map(|i| if nodes[i].is_leader { None } else { parent(i) }).collect();
    let mut placed = Vec::new();
    placed.extend(root.map(|index| TreePosition { index, depth: 0 }));
    add_children(root, 1, nodes, &parents, &mut placed);
    let missing = (0..nodes.len()).filter(|i| placed.iter().all(|position| position.index != *i)).collect();
    (placed, missing)
}

fn add_children(
    parent: Option<usize>,
    depth: usize,
    nodes: &[TreeNode<'_>],
    parents: &[Option<usize>],
    placed: &mut Vec<TreePosition>,
) {
    for index in 0..nodes.len() {
        if parents[index] == parent && !nodes[index].is_leader {
            placed.push(TreePosition { index, depth });
            add_children(Some(index), depth + 1, nodes, parents, placed);
        }
    }
}

/// The name with indentation and branch, as `patronictl topology` prints it.
pub fn indented(name: &str, depth: usize) -> String {
    if depth == 0 { name.to_owned() } else { format!("{}+ {name}", "  ".repeat(depth - 1)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_in_a_circle_are_reported_separately() {
        let node = |name, upstream| TreeNode { name, is_leader: name == "m", upstream };
        let nodes =
            [node("a", None), node("b", Some("a")), node("g", Some("h")), node("h", Some("g")), node("m", None)];
        let (placed, missing) = tree(&nodes);
        let shape: Vec<(usize, usize)> = placed.iter().map(|p| (p.index, p.depth)).collect();
        assert_eq!(shape, [(4, 0), (0, 1), (1, 2)]);
        assert_eq!(missing, [2, 3]);
    }
}
