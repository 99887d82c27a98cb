//! The table layout of `patronictl`, which uses Python's PrettyTable.

use unicode_width::UnicodeWidthStr;

use pgherd_cluster::printable;

/// Heading and alignment of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column<'a> {
    /// Heading.
    pub title: &'a str,
    /// Whether the column is right-aligned, as numbers are.
    pub is_right: bool,
}

impl<'a> Column<'a> {
    /// A left-aligned column, for text.
    pub const fn left(title: &'a str) -> Self {
        Self { title, is_right: false }
    }

    /// A right-aligned column, for numbers.
    pub const fn right(title: &'a str) -> Self {
        Self { title, is_right: true }
    }
}

/// Renders the table. The title, if any, replaces the top border from the second character on. If any cell has several
/// lines, all rows are separated by borders.
pub fn grid(title: &str, columns: &[Column<'_>], rows: &[Vec<String>]) -> String {
    let shown = |row: &Vec<String>| row.iter().map(|cell| printable::lines(cell).into_owned()).collect();
    let rows: Vec<Vec<String>> = rows.iter().map(shown).collect();
    let header: Vec<String> = columns.iter().map(|column| printable::line(column.title).into_owned()).collect();
    let widths: Vec<usize> = header
        .iter()
        .enumerate()
        .map(|(i, title)| {
            let cells = rows.iter().flat_map(|row| row[i].split('\n'));
            cells.chain([title.as_str()]).map(UnicodeWidthStr::width).max().unwrap_or(0)
        })
        .collect();
    let rule = rule(&widths);
    let has_multi_line_cells = rows.iter().flatten().any(|cell| cell.contains('\n'));
    let mut lines = vec![titled(&rule, &printable::line(title))];
    draw(&header, columns, &widths, &mut lines);
    lines.push(rule.clone());
    for (i, row) in rows.iter().enumerate() {
        if has_multi_line_cells && i > 0 {
            lines.push(rule.clone());
        }
        draw(row, columns, &widths, &mut lines);
    }
    lines.push(rule);
    lines.join("\n")
}

fn rule(widths: &[usize]) -> String {
    let parts: Vec<String> = widths.iter().map(|width| "-".repeat(width + 2)).collect();
    format!("+{}+", parts.join("+"))
}

fn titled(rule: &str, title: &str) -> String {
    let room = rule.chars().count().saturating_sub(2);
    let title: String = title.chars().take(room).collect();
    let rest: String = rule.chars().skip(1 + title.chars().count()).collect();
    format!("+{title}{rest}")
}

fn draw(row: &[String], columns: &[Column<'_>], widths: &[usize], lines: &mut Vec<String>) {
    let cells: Vec<Vec<&str>> = row.iter().map(|cell| cell.split('\n').collect()).collect();
    let height = cells.iter().map(Vec::len).max().unwrap_or(1);
    for y in 0..height {
        let parts: Vec<String> = cells
            .iter()
            .zip(columns)
            .zip(widths)
            .map(|((cell, column), width)| {
                let text = cell.get(y).copied().unwrap_or_default();
                let fill = " ".repeat(width - text.width());
                if column.is_right { format!(" {fill}{text} ") } else { format!(" {text}{fill} ") }
            })
            .collect();
        lines.push(format!("|{}|", parts.join("|")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_multi_line_cell_adds_borders_between_rows() {
        let columns = [Column::left("A"), Column::right("LSN")];
        let rows = vec![vec!["x\ny".to_owned(), "1".to_owned()], vec!["京".to_owned(), String::new()]];
        let drawn = grid(" a title that is long ", &columns, &rows);
        assert_eq!(
            drawn,
            "+ a title t+\n| A  | LSN |\n+----+-----+\n| x  |   1 |\n| y  |     |\n+----+-----+\n| 京 |     |\n+----+-----+"
        );
    }
}
