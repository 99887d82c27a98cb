//! Renders the result of a query.

use super::grid::{Column, grid};

pub use super::psycopg::Value;

/// Renders a header, unless `columns` is empty, and one line per row.
pub fn tsv(columns: &[String], rows: &[Vec<Value>], delimiter: &str) -> String {
    let head = (!columns.is_empty()).then(|| columns.join(delimiter));
    let line = |row: &Vec<Value>| row.iter().map(Value::str).collect::<Vec<_>>().join(delimiter);
    head.into_iter().chain(rows.iter().map(line)).collect::<Vec<_>>().join("\n")
}

/// Renders a table. Without `columns`, the headings are `Field 1`, `Field 2`, …
pub fn pretty(columns: &[String], rows: &[Vec<Value>]) -> String {
    let width = rows.first().map_or(0, Vec::len);
    let numbered: Vec<String> = (1..=width).map(|number| format!("Field {number}")).collect();
    let names = if columns.is_empty() { &numbered } else { columns };
    let heads: Vec<Column<'_>> = names.iter().map(|name| Column::left(name)).collect();
    let cells: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|value| expand_tabs(&value.str())).collect()).collect();
    grid("", &heads, &cells)
}

/// Replaces each tab by blanks up to the next tab stop. Tab stops are eight columns apart.
fn expand_tabs(text: &str) -> String {
    let (mut out, mut column) = (String::new(), 0);
    for c in text.chars() {
        match c {
            '\t' => {
                let blanks = 8 - column % 8;
                out.push_str(&" ".repeat(blanks));
                column += blanks;
            }
            '\n' | '\r' => {
                out.push(c);
                column = 0;
            }
            _ => {
                out.push(c);
                column += 1;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tabs_are_expanded_to_tab_stops() {
        let table = pretty(&["t".to_owned()], &[vec![Value::Text("a\tb".to_owned())]]);
        assert!(table.contains("| a       b |"), "{table}");
    }
}
