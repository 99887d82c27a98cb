//! Renders `link list` and `link compare`, without the final newline.

use super::grid::Column;
use super::pgherdctl::{self, StyledCell};
use super::{Format, TermStyle};
use crate::documents::{LinkComparison, LinkEntry, LinkList, TableDifference};
use crate::view::counted;
use pgherd_cluster::printable;

fn fields(link: &LinkEntry, unit: &str) -> [String; 5] {
    let LinkEntry { source, target, .. } = link;
    let direction = match (source.is_writer, target.is_writer) {
        (true, true) => format!("{} <-> {}", source.name, target.name),
        (true, false) => format!("{} -> {}", source.name, target.name),
        (false, _) => format!("{} -> {}", target.name, source.name),
    };
    let survival = [target, source].map(|side| {
        format!("{}: {}", side.name, side.survives_failover.map_or("unknown", |it| if it { "yes" } else { "no" }))
    });
    let state = serde_json::json!(link.state).as_str().unwrap_or_default().to_owned();
    let lag = link.lag_seconds.map(|seconds| format!("{seconds:.1}{unit}")).unwrap_or_default();
    [link.link.clone(), direction, state, lag, survival.join("; ")]
}

fn plain(lines: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(lines.into_iter().map(|line| printable::message(&line).into_owned())).join("\n")
}

fn tsv<const N: usize>(head: &str, rows: impl Iterator<Item = [String; N]>) -> String {
    let lines = rows.map(|row| row.map(|field| pgherdctl::field(&field)).join("\t"));
    Vec::from_iter(std::iter::once(head.to_owned()).chain(lines)).join("\n")
}

/// Renders `link list`.
pub fn list(list: &LinkList, format: Format, style: TermStyle) -> String {
    match format {
        Format::Pretty if list.links.is_empty() => {
            plain([format!("Cluster {} has no links.", list.cluster)].into_iter().chain(list.remarks.clone()))
        }
        Format::Pretty => {
            let columns = ["Link", "Direction", "State", "Lag", "Survives a failover of"].map(Column::left);
            let rows = Vec::from_iter(list.links.iter().map(|it| fields(it, " s").map(StyledCell::plain).to_vec()));
            let mut lines = Vec::new();
            for link in &list.links {
                for remark in link.problems.iter().chain(&link.remarks) {
                    lines.push(format!("{}: {}", link.link, remark.text));
                    lines.extend(remark.next.iter().map(|next| format!("  -> {next}")));
                }
            }
            let below = plain(lines.into_iter().chain(list.remarks.clone()));
            format!("{}\n{below}", pgherdctl::table(&columns, &rows, style)).trim_end().to_owned()
        }
        Format::Tsv => tsv("link\tdirection\tstate\tlag_seconds\tsurvives", list.links.iter().map(|it| fields(it, ""))),
        Format::Name => plain(list.links.iter().map(|link| link.link.clone())),
        format => pgherdctl::document(list, format),
    }
}

fn table_lines(table: &TableDifference) -> Vec<String> {
    let parts = [
        (table.different_rows > 0).then(|| counted(table.different_rows, "different row")),
        (table.undecided_rows > 0)
            .then(|| format!("{} changed too often to be compared", counted(table.undecided_rows, "row"))),
        table.is_incomplete.then(|| "further rows were not examined".to_owned()),
    ];
    let head = format!("{}: {}", table.table, Vec::from_iter(parts.into_iter().flatten()).join("; "));
    let rows = table.rows.iter().map(|row| match &row.missing_on {
        Some(side) => format!("  {} is missing on {side}", row.key),
        None => format!("  {} differs", row.key),
    });
    std::iter::once(head).chain(rows).collect()
}

/// Renders `link compare`.
pub fn comparison(found: &LinkComparison, format: Format) -> String {
    match format {
        Format::Pretty => {
            let verb = if found.equal_tables == 1 { "is" } else { "are" };
            let mut lines = vec![format!("{} {verb} equal.", counted(found.equal_tables, "table"))];
            lines.extend((!found.excluded.is_empty()).then(|| format!("Excluded: {}.", found.excluded.join(", "))));
            lines.extend(found.differences.iter().flat_map(table_lines));
            lines.extend(match &found.next {
                Some(next) => Some(format!("  -> {next}")),
                None => {
                    found.differences.first().map(|_| "All other rows are equal, which allows a cut-over.".to_owned())
                }
            });
            plain(lines)
        }
        Format::Tsv => {
            let row =
                |it: &TableDifference| [it.table.clone(), it.different_rows.to_string(), it.undecided_rows.to_string()];
            tsv("table\tdifferent_rows\tundecided_rows", found.differences.iter().map(row))
        }
        Format::Name => plain(found.differences.iter().map(|it| it.table.clone())),
        format => pgherdctl::document(found, format),
    }
}
