//! Tables, documents and TSV fields of `pgherdctl`'s own output.

use super::grid::Column;
use super::{Format, TermStyle, yaml};
use crate::documents::{self, Document, GeneratedFile};
use comfy_table::presets::NOTHING;
use comfy_table::{Attribute, CellAlignment, Color, ColumnConstraint, ContentArrangement, Table, Width};
use pgherd_cluster::printable;
use unicode_width::UnicodeWidthStr;

/// Colour or weight of a text. It carries no information that the text does not contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shade {
    /// No highlighting.
    Plain,
    /// Bold: important.
    Strong,
    /// Green: the normal state.
    Good,
    /// Yellow: a warning.
    Warn,
    /// Red: an error.
    Bad,
}

/// A table cell. Control characters in its text are escaped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StyledCell {
    text: String,
    shade: Shade,
}

impl StyledCell {
    /// One line without highlighting.
    pub fn plain(text: impl Into<String>) -> Self {
        Self::shaded(text, Shade::Plain)
    }

    /// One highlighted line.
    pub fn shaded(text: impl Into<String>, shade: Shade) -> Self {
        Self { text: printable::line(&text.into()).into_owned(), shade }
    }
}

/// Highlights a line of text outside a table. Control characters are escaped.
pub fn styled(text: &str, shade: Shade, style: TermStyle) -> String {
    let (text, text_style) = (printable::line(text), console::Style::new().force_styling(true));
    let text_style = match shade {
        _ if !style.styled => return text.into_owned(),
        Shade::Plain => return text.into_owned(),
        Shade::Strong => text_style.bold(),
        Shade::Good => text_style.green(),
        Shade::Warn => text_style.yellow(),
        Shade::Bad => text_style.red().bold(),
    };
    text_style.apply_to(text).to_string()
}

/// Columns that may be wrapped at blanks. Hosts, LSNs and the names of members stay on one line, so that they can be
/// copied.
const WRAPPED: [&str; 6] = ["Leader", "New leader", "Operation", "Reason", "State", "Why not"];

/// Minimum and maximum width that a wrapped column reserves for its longest word.
const WORD_WIDTH: (usize, usize) = (10, 40);

/// Columns that are left out if the terminal is too narrow: only one of them, if that suffices.
static OPTIONAL: [&str; 2] = ["Agent", "Host"];

/// Blanks between two columns.
const GAP: u16 = 2;

/// Renders a table without borders, so that it needs little width and only ASCII characters. Columns without content
/// are left out. If the terminal is too narrow, some of those in `OPTIONAL` are left out, too, and those in `WRAPPED`
/// are wrapped.
pub fn table(columns: &[Column<'_>], rows: &[Vec<StyledCell>], style: TermStyle) -> String {
    let has_content = |at: &usize| rows.iter().any(|row| row.get(*at).is_some_and(|cell| !cell.text.is_empty()));
    let mut shown: Vec<usize> = (0..columns.len()).filter(has_content).collect();
    let width = |at: &usize| {
        let lines = rows.iter().flat_map(|row| row[*at].text.lines());
        let widest = lines.chain([columns[*at].title]).map(UnicodeWidthStr::width).max();
        widest.unwrap_or_default() + usize::from(GAP)
    };
    let fits = |left_out: &&[&str]| {
        let rest = shown.iter().filter(|at| !left_out.contains(&columns[**at].title));
        let needed = rest.map(width).sum::<usize>().saturating_sub(usize::from(GAP));
        style.width.is_none_or(|width| needed <= usize::from(width))
    };
    let left_out = [&OPTIONAL[..0], &OPTIONAL[..1], &OPTIONAL[1..]].into_iter().find(fits).unwrap_or(&OPTIONAL);
    shown.retain(|at| !left_out.contains(&columns[*at].title));
    let word_width = |at: &usize| {
        let words = rows.iter().flat_map(|row| row[*at].text.split_whitespace());
        let longest = words.map(UnicodeWidthStr::width).max().unwrap_or_default();
        // In `a -> b`, the arrow stays beside the first name.
        let arrow = if rows.iter().any(|row| row[*at].text.contains(" -> ")) { " ->".len() } else { 0 };
        (longest + arrow).clamp(WORD_WIDTH.0, WORD_WIDTH.1).min(width(at) - usize::from(GAP))
    };
    let mut table = Table::new();
    table.load_style(NOTHING);
    table.set_header(shown.iter().map(|at| heading(columns[*at].title, style.styled)));
    for row in rows {
        table.add_row(shown.iter().map(|at| table_cell(&row[*at], style.styled)));
    }
    match style.width {
        Some(width) => table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width),
        None => table.set_content_arrangement(ContentArrangement::Disabled),
    };
    if style.styled {
        table.enforce_styling();
    } else {
        table.force_no_tty();
    }
    for (index, table_column) in table.column_iter_mut().enumerate() {
        let column = &columns[shown[index]];
        let gap = if index + 1 < shown.len() { GAP } else { 0 };
        table_column.set_padding((0, gap));
        if column.is_right {
            table_column.set_cell_alignment(CellAlignment::Right);
        }
        table_column.set_constraint(match WRAPPED.contains(&column.title) {
            true => ColumnConstraint::LowerBoundary(Width::Fixed(word_width(&shown[index]) as u16 + gap)),
            false => ColumnConstraint::ContentWidth,
        });
    }
    table.trim_fmt()
}

fn heading(title: &str, styled: bool) -> comfy_table::Cell {
    let cell = comfy_table::Cell::new(title);
    if styled { cell.add_attribute(Attribute::Dim) } else { cell }
}

fn table_cell(cell: &StyledCell, styled: bool) -> comfy_table::Cell {
    let drawn = comfy_table::Cell::new(&cell.text);
    match cell.shade {
        _ if !styled => drawn,
        Shade::Plain => drawn,
        Shade::Strong => drawn.add_attribute(Attribute::Bold),
        Shade::Good => drawn.fg(Color::Green),
        Shade::Warn => drawn.fg(Color::Yellow),
        Shade::Bad => drawn.fg(Color::Red),
    }
}

/// Renders a document as indented JSON or as YAML, without the final newline.
pub fn document<D: Document>(document: &D, format: Format) -> String {
    let whole = documents::with_header(document);
    if format == Format::Json { format!("{whole:#}") } else { yaml::document(&whole) }
}

/// Renders a configuration file for another program, without the final newline.
pub fn generated_file(file: GeneratedFile, format: Option<Format>) -> String {
    let cluster = field(file.cluster.as_deref().unwrap_or_default());
    match format {
        None | Some(Format::Pretty) => file.text,
        Some(Format::Name) => {
            if cluster.is_empty() {
                file.program
            } else {
                cluster
            }
        }
        Some(Format::Tsv) => {
            format!("cluster\tprogram\ttext\n{cluster}\t{}\t{}", file.program, printable::line(&file.text))
        }
        Some(format) => document(&file, format),
    }
}

/// A TSV field. Tabs and newlines become blanks, other control characters are escaped.
pub fn field(text: &str) -> String {
    printable::line(&text.replace(['\t', '\n'], " ")).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table for one row on a terminal with 80 columns.
    fn shown(cells: &[(&str, &str)]) -> String {
        let columns: Vec<Column<'_>> = cells.iter().map(|(title, _)| Column::left(title)).collect();
        let row = cells.iter().map(|(_, text)| StyledCell::plain(*text)).collect();
        let text = table(&columns, &[row], TermStyle { width: Some(80), ..TermStyle::default() });
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        text
    }

    #[test]
    fn tables_with_long_names_fit_80_columns() {
        let (name, other) = ("postgres-production-1", "postgres-production-2");
        let text = shown(&[
            ("Time", "2026-12-22 01:24"),
            ("New TL", "10"),
            ("Leader", &format!("{name} -> {other}")),
            ("Reason", "switchover by ann@host: new kernel"),
            ("Outage", "0.31 s"),
            ("Lost WAL", "0 B"),
        ]);
        assert!(text.contains(&format!("{name} ->")) && text.contains(other), "{text}");
        let host = format!("{name}.postgres.database.svc.cluster.local");
        let text = shown(&[("Member", name), ("State", "running"), ("Host", &host), ("Agent", "Patroni 4.1.5")]);
        assert!(text.contains("Patroni 4.1.5") && !text.contains("svc"), "{text}");
        let name = "a-name-as-long-as-that-of-a-pod-can-be-1";
        let state = "in archive recovery, connecting for 40 s";
        let text = shown(&[("Member", name), ("Role", "Sync Standby"), ("State", state), ("Lag", "unknown")]);
        assert!(text.contains(name) && text.contains("connecting"), "{text}");
    }
}
