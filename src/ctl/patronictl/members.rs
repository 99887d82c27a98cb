//! patronictl's table of members, and its other formats.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::python;
use pgherd_answers::render::grid::{Column, grid};
use pgherd_answers::render::members::{MembersLayout, TreeRow, host, in_order, rows, scheduled, shows_port};
use pgherd_answers::render::tree::indented;
use pgherd_answers::render::{Format, yaml};
use pgherd_answers::view::{Cell, Groups, MembersView, Position, Row, cell_text};
use pgherd_cluster::{Lag, printable};

/// The table hides longer reasons for a pending restart. In characters.
const LONGEST_REASON: usize = 50;

/// The table of the commands that change a cluster.
pub(super) fn table(view: &MembersView) -> String {
    render(view, MembersLayout { format: Format::Pretty, is_tree: false })
}

/// Renders without the final newline.
pub(crate) fn render(view: &MembersView, layout: MembersLayout) -> String {
    let columns = columns(view);
    // patronictl shows the upstreams that the tags name.
    let rows: Vec<TreeRow<'_>> =
        view.parts.iter().flat_map(|part| in_order(part, layout.is_tree, Row::upstream)).collect();
    let is_grid = layout.format == Format::Pretty;
    let with_port = shows_port(view);
    let cells = |tree_row: &TreeRow<'_>| -> Vec<Cell> {
        columns.iter().map(|column| column.cell(view, tree_row, CellOptions { with_port, is_grid })).collect()
    };
    let sheet: Vec<Vec<Cell>> = rows.iter().map(cells).collect();
    match layout.format {
        Format::Pretty => {
            let is_shown =
                |column: &Field| *column != Field::Cluster && (*column != Field::Group || view.groups == Groups::All);
            let heads: Vec<Column<'_>> = columns.iter().filter(|it| is_shown(it)).map(|column| column.head()).collect();
            let text = |(column, cell): (&Field, &Cell)| is_shown(column).then(|| column.text(cell, !layout.is_tree));
            let rows: Vec<Vec<String>> =
                sheet.iter().map(|row| columns.iter().zip(row).filter_map(text).collect()).collect();
            let mut lines = vec![grid(&title(view), &heads, &rows)];
            lines.extend(footer(view));
            lines.join("\n")
        }
        Format::Tsv => {
            let header: Vec<&str> = columns.iter().map(|column| column.name()).collect();
            let line = |row: &Vec<Cell>| {
                columns.iter().zip(row).map(|(column, cell)| column.text(cell, false)).collect::<Vec<_>>().join("\t")
            };
            let mut lines = vec![header.join("\t")];
            lines.extend(sheet.iter().map(line));
            lines.join("\n")
        }
        Format::Json => python::json(&objects(&columns, &sheet)),
        Format::Yaml | Format::Yml | Format::Name => yaml::block(&objects(&columns, &sheet)),
    }
}

/// One object per row, without the cells whose text is empty.
fn objects(columns: &[Field], sheet: &[Vec<Cell>]) -> Value {
    let object = |row: &Vec<Cell>| {
        let pairs = columns.iter().zip(row).filter(|(_, cell)| !cell_text(cell).is_empty());
        Value::Object(pairs.filter_map(|(column, cell)| Some((column.name().to_owned(), cell.clone()?))).collect())
    };
    Value::Array(sheet.iter().map(object).collect())
}

fn title(view: &MembersView) -> String {
    let system = match view.parts.first().and_then(|part| part.initialize.as_deref()) {
        None => "uninitialized",
        Some("") => "initializing",
        Some(id) => id,
    };
    let site = match Vec::from_iter(sites(view))[..] {
        [Some(site)] => format!(" Site: {},", printable::line(site)),
        _ => String::new(),
    };
    match view.groups {
        Groups::Plain => format!("{site} Cluster: {} ({system}) ", view.cluster),
        Groups::One(group) => format!("{site} Citus cluster: {} (group: {group}, {system}) ", view.cluster),
        Groups::All => format!("{site} Citus cluster: {} ", view.cluster),
    }
}

/// The sites of the members that have an address. A single one is in the title, several are a column.
fn sites(view: &MembersView) -> BTreeSet<Option<&str>> {
    rows(view).filter(|row| row.address.is_some()).map(|row| row.site.as_deref()).collect()
}

fn footer(view: &MembersView) -> Vec<String> {
    let mut lines = Vec::new();
    for part in &view.parts {
        let mut part_lines = Vec::new();
        if part.mode.is_paused {
            part_lines.push(" Maintenance mode: on".to_owned());
        }
        if let Some(switchover) = &part.switchover {
            part_lines.push(format!(" Switchover scheduled at: {}", switchover.at));
            part_lines
                .extend(switchover.from.as_ref().map(|from| format!("{:>24}: {}", "from", printable::line(from))));
            part_lines.extend(switchover.target().map(|to| format!("{:>24}: {}", "to", printable::line(&to))));
        }
        if view.groups == Groups::All && !part_lines.is_empty() {
            lines.push(format!("Citus group: {}", part.group));
        }
        lines.append(&mut part_lines);
    }
    lines
}

/// Options for the text of cells.
#[derive(Clone, Copy)]
struct CellOptions {
    with_port: bool,
    is_grid: bool,
}

/// A column of `patronictl`'s table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Cluster,
    Site,
    Group,
    Member,
    Host,
    Role,
    State,
    Timeline,
    ReceiveLsn,
    ReceiveLag,
    ReplayLsn,
    ReplayLag,
    Pending,
    PendingReason,
    Scheduled,
    Tags,
}

fn columns(view: &MembersView) -> Vec<Field> {
    use Field::*;
    let mut columns = vec![Cluster];
    if sites(view).len() > 1 {
        columns.push(Site);
    }
    if view.groups != Groups::Plain {
        columns.push(Group);
    }
    columns.extend([Member, Host, Role, State, Timeline, ReceiveLsn, ReceiveLag, ReplayLsn, ReplayLag]);
    type Predicate = fn(&Row) -> bool;
    let any = |has: Predicate| view.is_extended || rows(view).any(|row| row.address.is_some() && has(row));
    let optional: [(Field, Predicate); 4] = [
        (Pending, |row| row.is_pending_restart),
        (PendingReason, |row| !row.pending_reasons.is_empty()),
        (Scheduled, |row| row.scheduled_restart.is_some()),
        (Tags, |row| row.tags.as_ref().is_some_and(|tags| !tags.is_empty())),
    ];
    columns.extend(optional.into_iter().filter(|(_, has)| any(*has)).map(|(field, _)| field));
    columns
}

impl Field {
    fn name(self) -> &'static str {
        match self {
            Self::Cluster => "Cluster",
            Self::Site => "Site",
            Self::Group => "Group",
            Self::Member => "Member",
            Self::Host => "Host",
            Self::Role => "Role",
            Self::State => "State",
            Self::Timeline => "TL",
            Self::ReceiveLsn => "Receive LSN",
            Self::ReceiveLag => "Receive Lag",
            Self::ReplayLsn => "Replay LSN",
            Self::ReplayLag => "Replay Lag",
            Self::Pending => "Pending restart",
            Self::PendingReason => "Pending restart reason",
            Self::Scheduled => "Scheduled restart",
            Self::Tags => "Tags",
        }
    }

    fn head(self) -> Column<'static> {
        match self {
            Self::ReceiveLag | Self::ReplayLag => Column::right("Lag"),
            Self::Group | Self::Timeline | Self::ReceiveLsn | Self::ReplayLsn => Column::right(self.name()),
            Self::Cluster
            | Self::Site
            | Self::Member
            | Self::Host
            | Self::Role
            | Self::State
            | Self::Pending
            | Self::PendingReason
            | Self::Scheduled
            | Self::Tags => Column::left(self.name()),
        }
    }

    fn cell(self, view: &MembersView, tree_row: &TreeRow<'_>, options: CellOptions) -> Cell {
        let row = tree_row.row;
        let text = |text: String| (!text.is_empty()).then_some(Value::String(text));
        match self {
            Self::Cluster => text(view.cluster.clone()),
            Self::Site => row.site.clone().and_then(text),
            Self::Group => Some(json!(tree_row.part.group)),
            Self::Member => text(indented(&row.name, tree_row.depth)),
            Self::Host => row.address.as_ref().and_then(|address| text(host(address, options.with_port))),
            Self::Role => text(row.role.title().to_owned()),
            Self::State => text(row.state.clone()),
            Self::Timeline => row.timeline.clone(),
            Self::ReceiveLsn => row.positions.and_then(|(receive, _)| text(lsn(receive))),
            Self::ReceiveLag => row.positions.and_then(|(receive, _)| lag_mb(receive)),
            Self::ReplayLsn => row.positions.and_then(|(_, replay)| text(lsn(replay))),
            Self::ReplayLag => row.positions.and_then(|(_, replay)| lag_mb(replay)),
            Self::Pending => row.is_pending_restart.then(|| json!("*")),
            Self::PendingReason => text(reasons(row, options.is_grid)),
            Self::Scheduled => text(scheduled(row)),
            Self::Tags => row.tags.clone().map(Value::Object),
        }
    }

    /// Text of a cell. `is_block` selects the YAML style of tags. Control characters are escaped, except for the
    /// newlines between tags and between reasons.
    fn text(self, cell: &Cell, is_block: bool) -> String {
        match cell {
            Some(tags @ Value::Object(_)) if is_block => yaml::block(tags).trim().to_owned(),
            Some(tags @ Value::Object(_)) => yaml::flow(tags).trim().to_owned(),
            other if self == Self::PendingReason => cell_text(other),
            other => printable::line(&cell_text(other)).into_owned(),
        }
    }
}

fn lsn(position: Position) -> String {
    position.lsn.map_or_else(|| "unknown".to_owned(), |lsn| lsn.to_string())
}

fn lag_mb(position: Position) -> Cell {
    match position.lag {
        Lag::Bytes(bytes) => Some(json!(python::megabytes(bytes))),
        // patronictl shows 0 if only the position of the leader is unknown.
        Lag::Unknown => position.lsn.map(|_| json!(python::megabytes(0))),
    }
}

fn reasons(row: &Row, may_hide: bool) -> String {
    let line = |(name, old, new): &(String, String, String)| {
        let line = printable::line(&format!("{name}: {old}->{new}")).into_owned();
        if may_hide && line.chars().count() > LONGEST_REASON { format!("{name}: [hidden - too long]") } else { line }
    };
    row.pending_reasons.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_answers::render::TermStyle;
    use pgherd_answers::render::members::as_pgherdctl;
    use pgherd_answers::view::members;
    use pgherd_cluster::ClusterView;
    use pgherd_cluster::builder::ClusterBuilder;

    #[test]
    fn the_tree_follows_the_tag_and_not_the_real_upstream() {
        let cluster = ClusterBuilder::new(&["a", "b", "c"]).member_field("c", "tags", json!({"replicatefrom": "b"}));
        let view =
            members("demo", Groups::Plain, &cluster.member_field("c", "streams_from", json!("a")).build(), false);
        let tree = render(&view, MembersLayout { format: Format::Pretty, is_tree: true });
        assert!(tree.contains("  + c") && !tree.contains("streams from"), "{tree}");
    }

    #[test]
    fn one_site_is_in_the_title_and_several_are_a_column() {
        for (sites, title, heading, tsv) in [
            (["", ""], "+ Cluster: demo", "| Member", "Cluster\tMember"),
            (["dc1", "dc1"], "+ Site: dc1, Cluster: demo", "| Member", "Cluster\tMember"),
            (["dc1", "dc2"], "+ Cluster: demo", "| Site | Member", "Cluster\tSite\tMember"),
            (["dc1", ""], "+ Cluster: demo", "| Site | Member", "Cluster\tSite\tMember"),
        ] {
            let cluster = ClusterBuilder::new(&["a", "b"]).member_field("a", "site", json!(sites[0]));
            let view =
                members("demo", Groups::Plain, &cluster.member_field("b", "site", json!(sites[1])).build(), false);
            let grid = table(&view);
            assert!(grid.starts_with(title) && grid.lines().nth(1).unwrap().starts_with(heading), "{grid}");
            assert!(render(&view, MembersLayout { format: Format::Tsv, is_tree: false }).starts_with(tsv));
        }
    }

    #[test]
    fn a_list_of_many_members_scales() {
        let cluster = |size: usize| {
            let names: Vec<String> = (0..size).map(|i| format!("node{i}")).collect();
            let cluster = ClusterBuilder::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
            cluster.with(|view| {
                for member in view.members.iter_mut().skip(2) {
                    member.data.insert("tags".into(), json!({"replicatefrom": "node1"}));
                }
            })
        };
        for is_tree in [false, true] {
            let layout = MembersLayout { format: Format::Pretty, is_tree };
            let shown = |cluster: &ClusterView| {
                let view = members("demo", Groups::Plain, cluster, true);
                let ours = as_pgherdctl(std::slice::from_ref(&view), layout, TermStyle::default());
                (render(&view, layout), ours)
            };
            pgherd_testing::growth::expect_linear(30, |size| cluster(size).build(), shown);
        }
    }
}
