//! Renders the groups of a Citus cluster.

use super::answers::{sentence, wrapped};
use super::grid::Column;
use super::pgherdctl::{self, Shade, StyledCell};
use super::{Format, TermStyle};
use crate::documents::{GroupEntry, GroupList};
use crate::view::{MembersView, bytes};

fn paragraph(text: &str, shade: Shade, style: TermStyle) -> String {
    Vec::from_iter(wrapped("", &sentence(text), 2, style).lines().map(|line| pgherdctl::styled(line, shade, style)))
        .join("\n")
}

/// The lines below the table of members.
pub(super) fn remarks(view: &MembersView) -> Vec<String> {
    let empty = Vec::from_iter(view.empty_groups().iter().map(ToString::to_string));
    if empty.is_empty() || !view.group_problems().is_empty() {
        return Vec::new();
    }
    vec![
        format!("Groups without shards: {}.", empty.join(", ")),
        format!("  -> pgherdctl group rebalance {}", view.cluster),
    ]
}

/// Renders `group list`, without the final newline.
pub fn list(list: &GroupList, format: Format, style: TermStyle) -> String {
    let number = |number: Option<u64>| number.map(|it| it.to_string()).unwrap_or_default();
    let fields = |it: &GroupEntry, size: String| {
        let leader = it.leader.clone().unwrap_or_default();
        [
            it.group.to_string(),
            leader,
            it.members.len().to_string(),
            it.state.word().to_owned(),
            number(it.shards),
            size,
        ]
    };
    match format {
        Format::Pretty => {
            const COLUMNS: [Column<'static>; 6] = [
                Column::right("Group"),
                Column::left("Leader"),
                Column::right("Members"),
                Column::left("State"),
                Column::right("Shards"),
                Column::right("Size"),
            ];
            let row =
                |it: &GroupEntry| fields(it, it.bytes.map(bytes).unwrap_or_default()).map(StyledCell::plain).into();
            let rows: Vec<Vec<StyledCell>> = list.groups.iter().map(row).collect();
            let mut lines = vec![pgherdctl::table(&COLUMNS, &rows, style)];
            lines.extend(list.problems.iter().map(|text| paragraph(text, Shade::Bad, style)));
            lines.extend(list.remarks.iter().map(|text| paragraph(text, Shade::Plain, style)));
            lines.extend(list.next.iter().map(|command| format!("  -> {command}")));
            lines.join("\n")
        }
        Format::Tsv => {
            let line = |it: &GroupEntry| fields(it, number(it.bytes)).map(|field| pgherdctl::field(&field)).join("\t");
            let head = "group\tleader\tmembers\tstate\tshards\tbytes".to_owned();
            Vec::from_iter(std::iter::once(head).chain(list.groups.iter().map(line))).join("\n")
        }
        Format::Name => Vec::from_iter(list.groups.iter().map(|it| it.group.to_string())).join("\n"),
        format => pgherdctl::document(list, format),
    }
}
