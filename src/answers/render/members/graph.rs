//! `topology -f svg|dot|mermaid`: clusters as a graph of who follows whom. All names and states come from outside, so
//! each format escapes them in its own way.

use clap::ValueEnum;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser, ValueParser};

use super::table::{lag_bytes, shade_of, state_word};
use crate::render::Format;
use crate::render::pgherdctl::Shade;
use crate::render::tree::{TreeNode, tree};
use crate::view::{Groups, KnownFrom, MembersView, MissingMember, Part, Row, ShownRole, bytes};
use pgherd_cluster::printable;

mod svg;

/// A language for graphs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum GraphFormat {
    /// A picture for browsers and documents.
    Svg,
    /// A graph for Graphviz.
    Dot,
    /// A graph for Markdown, as GitHub and GitLab draw it.
    Mermaid,
}

/// `--format` of `topology`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopologyFormat {
    /// A format of `list`.
    Members(Format),
    /// A graph.
    Graph(GraphFormat),
}

impl Default for TopologyFormat {
    fn default() -> Self {
        Self::Members(Format::default())
    }
}

impl TopologyFormat {
    /// Parses the option of `patronictl`, which has no graphs.
    pub fn patronictl_parser() -> ValueParser {
        Self::parser(Format::value_variants().iter().filter_map(Format::to_possible_value).collect())
    }

    /// Parses the option of `pgherdctl`.
    pub fn pgherdctl_parser() -> ValueParser {
        let graphs = GraphFormat::value_variants().iter().filter_map(GraphFormat::to_possible_value);
        Self::parser(Format::words().into_iter().chain(graphs).collect())
    }

    fn parser(words: Vec<PossibleValue>) -> ValueParser {
        ValueParser::new(PossibleValuesParser::new(words).map(|word| match GraphFormat::from_str(&word, false) {
            Ok(graph) => Self::Graph(graph),
            // The parser accepts only the words of the list, so the default is never used.
            Err(_) => Self::Members(Format::of(&word).unwrap_or_default()),
        }))
    }
}

/// A cluster, or one group of a Citus cluster.
struct Graph {
    title: String,
    /// Every member comes after the one that it follows.
    nodes: Vec<Node>,
}

/// A member. Control characters in its texts are escaped.
struct Node {
    name: String,
    /// Role and state.
    state: String,
    /// The lag behind the leader; empty for the leader.
    lag: String,
    shade: Shade,
    /// Index of the member that it follows, if that is shown.
    upstream: Option<usize>,
    /// Whether WAL arrives.
    is_connected: bool,
}

/// Renders the clusters as one graph, without the final newline.
pub fn as_graph(views: &[MembersView], format: GraphFormat) -> String {
    let graphs: Vec<Graph> = views.iter().flat_map(|view| view.parts.iter().map(|part| graph(view, part))).collect();
    match format {
        GraphFormat::Svg => svg::draw(&graphs),
        GraphFormat::Dot => dot(&graphs),
        GraphFormat::Mermaid => mermaid(&graphs),
    }
}

fn graph(view: &MembersView, part: &Part) -> Graph {
    let group = if view.groups == Groups::Plain { String::new() } else { format!(", group {}", part.group) };
    let pause = if part.mode.is_paused { " (maintenance mode)" } else { "" };
    let commits = if view.waiting_commits(part).is_some() { ": commits wait" } else { "" };
    let (placed, circular) = tree(&part.rows.iter().map(tree_node).collect::<Vec<_>>());
    let places = placed.iter().map(|place| (place.index, place.depth)).chain(circular.into_iter().map(|row| (row, 0)));
    let mut nodes = Vec::new();
    // The last member at each depth, which the next deeper ones follow; `None` if it is not shown.
    let mut above: Vec<Option<usize>> = Vec::new();
    for (index, depth) in places {
        let row = &part.rows[index];
        let upstream = depth.checked_sub(1).and_then(|depth| above.get(depth).copied().flatten());
        above.resize(depth, None);
        above.push(row.is_shown.then_some(nodes.len()));
        if row.is_shown {
            nodes.push(Node::of(row, upstream));
        }
    }
    nodes.extend(part.missing.iter().map(Node::missing));
    Graph { title: printable::line(&format!("{}{group}{pause}{commits}", view.cluster)).into_owned(), nodes }
}

fn tree_node(row: &Row) -> TreeNode<'_> {
    TreeNode {
        name: &row.name,
        is_leader: row.role.is_leader(),
        upstream: row.report.streams_from.as_deref().or(row.follows.as_deref()),
    }
}

impl Node {
    fn of(row: &Row, upstream: Option<usize>) -> Self {
        let state = if state_word(row).is_empty() { "state unknown" } else { state_word(row) };
        let lag = row.positions.map(|positions| lag_bytes(positions).map_or("unknown".to_owned(), bytes));
        Self {
            name: printable::line(&row.name).into_owned(),
            state: printable::line(&format!("{}, {state}", row.role.title())).into_owned(),
            lag: lag.map(|lag| format!("lag {lag}")).unwrap_or_default(),
            shade: shade_of(row),
            upstream,
            is_connected: matches!(row.state.as_str(), "streaming" | "in archive recovery"),
        }
    }

    fn missing(member: &MissingMember) -> Self {
        let role = if member.known_from == KnownFrom::Leader { ShownRole::Leader } else { ShownRole::Replica };
        Self {
            name: printable::line(&member.name).into_owned(),
            state: format!("{}, missing", role.title()),
            lag: String::new(),
            shade: Shade::Bad,
            upstream: None,
            is_connected: false,
        }
    }

    /// The lines of its label.
    fn lines(&self) -> impl Iterator<Item = &str> {
        [&self.name, &self.state, &self.lag].into_iter().map(String::as_str).filter(|line| !line.is_empty())
    }
}

fn dot(graphs: &[Graph]) -> String {
    let mut text = "digraph topology {\n  node [shape=box, style=rounded];\n".to_owned();
    for (number, graph) in graphs.iter().enumerate() {
        text += &format!("  subgraph cluster_{number} {{\n    label=\"{}\";\n", dot_text(&graph.title));
        for (index, node) in graph.nodes.iter().enumerate() {
            let label = node.lines().map(dot_text).collect::<Vec<_>>().join("\\n");
            let colour = dot_colour(node.shade);
            text += &format!("    m{number}_{index} [label=\"{label}\", color=\"{colour}\"];\n");
            if let Some(upstream) = node.upstream {
                let style = if node.is_connected { "solid" } else { "dashed" };
                text += &format!("    m{number}_{upstream} -> m{number}_{index} [style={style}];\n");
            }
        }
        text += "  }\n";
    }
    text + "}"
}

/// Text inside of quotation marks. Graphviz also replaces the entities of HTML in labels.
fn dot_text(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('&', "&amp;")
}

/// Visible on a light and on a dark background.
fn dot_colour(shade: Shade) -> &'static str {
    match shade {
        Shade::Plain | Shade::Strong => "#6e7781",
        Shade::Good => "#2da44e",
        Shade::Warn => "#bf8700",
        Shade::Bad => "#cf222e",
    }
}

fn mermaid(graphs: &[Graph]) -> String {
    let mut text = "flowchart TD\n".to_owned();
    for (number, graph) in graphs.iter().enumerate() {
        text += &format!("  subgraph c{number}[\"{}\"]\n", mermaid_text(&graph.title));
        for (index, node) in graph.nodes.iter().enumerate() {
            let label = node.lines().map(mermaid_text).collect::<Vec<_>>().join("<br/>");
            text += &format!("    m{number}_{index}[\"{label}\"]\n");
            if let Some(upstream) = node.upstream {
                let arrow = if node.is_connected { "-->" } else { "-.->" };
                text += &format!("    m{number}_{upstream} {arrow} m{number}_{index}\n");
            }
        }
        text += "  end\n";
    }
    text.truncate(text.trim_end().len());
    text
}

/// Text of a label. Mermaid reads Markdown and HTML there, so every other character than these is written as a number.
fn mermaid_text(text: &str) -> String {
    let written = |c: char| {
        if c.is_alphanumeric() || " ,.-_".contains(c) { c.to_string() } else { format!("#{};", u32::from(c)) }
    };
    text.chars().map(written).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::view::members;
    use pgherd_cluster::{ClusterView, LeaderKey, Member};

    /// Ends a string, a label and an element in each format, and clears the screen.
    const ATTACK: &str = "a\"];x[\"\\\"</text><script>alert(1)</script>`&#60;\u{1b}[2J\n";

    /// A leader, a replica, and one that follows the replica and is stopped.
    fn drawn(replica: &str, format: GraphFormat) -> String {
        let member = |name: &str, data: serde_json::Value| Member {
            data: data.as_object().cloned().unwrap(),
            ..Member::unknown(name.into())
        };
        let leader = LeaderKey { name: "pg1".into(), version: Default::default(), session: None };
        let cluster = ClusterView {
            leader: Some(leader),
            members: vec![
                member("pg1", json!({"state": "running", "xlog_location": 3_145_728})),
                member(
                    replica,
                    json!({"state": "running", "replication_state": "streaming", "receive_lsn": 1_048_576}),
                ),
                member("pg3", json!({"state": "stopped", "tags": {"replicatefrom": replica}})),
            ],
            ..ClusterView::default()
        };
        as_graph(&[members("demo", Groups::Plain, &cluster, false)], format)
    }

    #[test]
    fn members_are_connected_to_the_one_that_they_follow() {
        let dot = drawn("pg2", GraphFormat::Dot);
        let mermaid = drawn("pg2", GraphFormat::Mermaid);
        for part in ["label=\"demo\"", "[label=\"pg1\\nLeader, running\"", "m0_0 -> m0_1 [style=solid]"] {
            assert!(dot.contains(part), "{part}: {dot}");
        }
        assert!(dot.contains("m0_1 -> m0_2 [style=dashed]"), "pg3 follows pg2 and is stopped: {dot}");
        for part in ["c0[\"demo\"]", "[\"pg2<br/>Replica, streaming<br/>lag ", "m0_0 --> m0_1", "m0_1 -.-> m0_2"] {
            assert!(mermaid.contains(part), "{part}: {mermaid}");
        }
        let svg = drawn("pg2", GraphFormat::Svg);
        assert_eq!(
            (svg.matches("<rect class=\"box").count(), svg.matches("<path class=\"edge").count()),
            (3, 2),
            "{svg}"
        );
    }

    /// A hostile name changes texts, not the structure.
    #[test]
    fn a_name_cannot_leave_its_label() {
        for (format, marks) in [
            (GraphFormat::Svg, &["<", ">", "\""][..]),
            (GraphFormat::Mermaid, &["\"", "<", "[", "]", "`", "\n"]),
            (GraphFormat::Dot, &["\n", "[label="]),
        ] {
            let (plain, attacked) = (drawn("pg2", format), drawn(ATTACK, format));
            for mark in marks {
                let count = |text: &str| text.matches(mark).count();
                assert_eq!(count(&plain), count(&attacked), "{format:?} {mark:?}: {attacked}");
            }
            assert!(!attacked.contains(|c: char| c.is_control() && c != '\n'), "{format:?}: {attacked:?}");
        }
        // Each quotation mark and backslash from outside has a backslash before it.
        assert_eq!(dot_text("a\"b\\"), "a\\\"b\\\\");
        assert!(drawn(ATTACK, GraphFormat::Dot).contains("[label=\"a\\\"];x[\\\"\\\\\\\"</text>"));
    }
}
