//! Draws graphs as SVG. The picture needs no other file, and has colours for light and for dark pages.

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use super::{Graph, Node};
use crate::render::pgherdctl::Shade;

/// Lengths in pixels. `CHARACTER` is the width of a character, rounded up.
const CHARACTER: usize = 8;
const LINE: usize = 18;
const PADDING: usize = 12;
const MARGIN: usize = 20;
const BOX_HEIGHT: usize = 3 * LINE + PADDING;
/// Space for the lines between members.
const GAP: usize = 36;

/// The widest line in columns. A longer one is shortened, and shown whole while the pointer is on the member.
const MAX_COLUMNS: usize = 40;

const STYLE: &str = "<style>\
text{font:13px ui-monospace,Menlo,Consolas,monospace;fill:#1f2328;text-anchor:middle}\
.name{font-weight:bold}.page{fill:#fff}.box{fill:#f6f8fa;stroke:#57606a;stroke-width:1.5}\
.good{stroke:#1a7f37}.warn{stroke:#9a6700}.bad{stroke:#cf222e}\
.edge{fill:none;stroke:#57606a;stroke-width:1.5}.idle{stroke-dasharray:5 4}\
@media(prefers-color-scheme:dark){text{fill:#e6edf3}.page{fill:#0d1117}.box{fill:#161b22;stroke:#8b949e}\
.good{stroke:#3fb950}.warn{stroke:#d29922}.bad{stroke:#f85149}.edge{stroke:#8b949e}}\
</style>";

/// Draws the clusters below each other.
pub(super) fn draw(graphs: &[Graph]) -> String {
    let (mut body, mut width, mut top) = (String::new(), 0, MARGIN);
    for graph in graphs {
        let title = shortened(&graph.title);
        let picture = Picture::of(&graph.nodes);
        let inner = picture.width.max(title.width() * CHARACTER);
        body += &text(MARGIN + inner / 2, top + LINE, "name", &title);
        body += &picture.draw(&graph.nodes, MARGIN + (inner - picture.width) / 2, top + LINE + PADDING);
        width = width.max(inner + 2 * MARGIN);
        top += LINE + PADDING + picture.height + MARGIN;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{top}\" viewBox=\"0 0 {width} {top}\" \
         role=\"img\">\n<title>Topology</title>\n{STYLE}\n<rect class=\"page\" width=\"100%\" height=\"100%\"/>\n{body}</svg>"
    )
}

/// The places of a cluster's members.
struct Picture {
    /// Left edge and depth of each member.
    places: Vec<(usize, usize)>,
    box_width: usize,
    width: usize,
    height: usize,
}

impl Picture {
    /// Places members without followers side by side, and every other one above the middle of its followers.
    fn of(nodes: &[Node]) -> Self {
        let columns = nodes.iter().flat_map(Node::lines).map(|line| shortened(line).width()).max().unwrap_or(0);
        let box_width = columns * CHARACTER + 2 * PADDING;
        let mut followers: Vec<Vec<usize>> = vec![Vec::new(); nodes.len()];
        let mut places = vec![(0, 0); nodes.len()];
        for (index, node) in nodes.iter().enumerate() {
            if let Some(upstream) = node.upstream {
                followers[upstream].push(index);
                places[index].1 = places[upstream].1 + 1;
            }
        }
        let mut left = 0;
        for index in (0..nodes.len()).filter(|index| followers[*index].is_empty()) {
            places[index].0 = left;
            left += box_width + PADDING;
        }
        for index in (0..nodes.len()).rev() {
            if let (Some(first), Some(last)) = (followers[index].first(), followers[index].last()) {
                places[index].0 = usize::midpoint(places[*first].0, places[*last].0);
            }
        }
        let rows = places.iter().map(|(_, depth)| depth + 1).max().unwrap_or(0);
        let height = (rows * (BOX_HEIGHT + GAP)).saturating_sub(GAP);
        Self { places, box_width, width: left.saturating_sub(PADDING), height }
    }

    fn draw(&self, nodes: &[Node], left: usize, top: usize) -> String {
        let corner = |index: usize| {
            let (x, depth) = self.places[index];
            (left + x, top + depth * (BOX_HEIGHT + GAP))
        };
        let mut drawn = String::new();
        for (index, node) in nodes.iter().enumerate() {
            let (x, y) = corner(index);
            let middle = x + self.box_width / 2;
            if let Some((above, floor)) = node.upstream.map(corner) {
                let class = if node.is_connected { "edge" } else { "edge idle" };
                let (from, start, bend) = (above + self.box_width / 2, floor + BOX_HEIGHT, y - GAP / 2);
                drawn += &format!("<path class=\"{class}\" d=\"M{from} {start}V{bend}H{middle}V{y}\"/>\n");
            }
            let whole = node.lines().map(escaped).collect::<Vec<_>>().join(", ");
            drawn += &format!(
                "<g><title>{whole}</title>\n<rect class=\"box {}\" x=\"{x}\" y=\"{y}\" width=\"{}\" height=\"{BOX_HEIGHT}\" \
                 rx=\"6\"/>\n",
                class_of(node.shade),
                self.box_width
            );
            for (number, line) in node.lines().enumerate() {
                let class = if number == 0 { "name" } else { "more" };
                drawn += &text(middle, y + (number + 1) * LINE, class, &shortened(line));
            }
            drawn += "</g>\n";
        }
        drawn
    }
}

fn class_of(shade: Shade) -> &'static str {
    match shade {
        Shade::Plain | Shade::Strong => "plain",
        Shade::Good => "good",
        Shade::Warn => "warn",
        Shade::Bad => "bad",
    }
}

fn text(x: usize, y: usize, class: &str, line: &str) -> String {
    format!("<text class=\"{class}\" x=\"{x}\" y=\"{y}\">{}</text>\n", escaped(line))
}

/// Text of an element. XML does not allow U+FFFE and U+FFFF, not even escaped.
fn escaped(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;");
    text.replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}")
}

/// The line with at most [`MAX_COLUMNS`] columns.
fn shortened(line: &str) -> String {
    if line.width() <= MAX_COLUMNS {
        return line.to_owned();
    }
    let mut columns = 0;
    let fits = |c: &char| {
        columns += c.width().unwrap_or(0);
        columns < MAX_COLUMNS
    };
    line.chars().take_while(fits).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_are_shortened_by_their_width() {
        assert_eq!(shortened("pg1"), "pg1");
        let (narrow, wide) = (shortened(&"a".repeat(1000)), shortened(&"京".repeat(1000)));
        assert_eq!((narrow.width(), narrow.ends_with('…')), (MAX_COLUMNS, true));
        assert!(wide.width() <= MAX_COLUMNS && wide.chars().count() == 20, "{wide}");
    }

    #[test]
    fn members_do_not_overlap() {
        let node = |upstream| Node {
            name: "pg".to_owned(),
            state: String::new(),
            lag: String::new(),
            shade: Shade::Good,
            upstream,
            is_connected: true,
        };
        // Two followers of the first one, the first of which has two itself, and one without an upstream.
        let nodes = [node(None), node(Some(0)), node(Some(1)), node(Some(1)), node(Some(0)), node(None)];
        let picture = Picture::of(&nodes);
        for (index, (x, depth)) in picture.places.iter().enumerate() {
            let overlaps = |(other, at): &(usize, usize)| at == depth && other.abs_diff(*x) < picture.box_width;
            assert_eq!(
                picture.places.iter().filter(|place| overlaps(place)).count(),
                1,
                "{index}: {:?}",
                picture.places
            );
        }
    }
}
