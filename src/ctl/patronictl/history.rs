//! `history`.

use serde_json::Value;

use super::python;
use crate::commands::history::HistoryArgs;
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::grid::{Column, grid};
use pgherd_answers::render::{Format, yaml};
use pgherd_answers::view::{self, HistoryView, cell_text};
use pgherd_cluster::printable;

pub(super) async fn run(context: &Context<'_>, args: &HistoryArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let shown = view::history(name, &context.load(name, context.default_group()).await?);
    context.ui.data(&render(&shown, args.format))?;
    Ok(Exit::Done)
}

const COLUMNS: [Column<'static>; 5] = [
    Column::right("TL"),
    Column::right("LSN"),
    Column::left("Reason"),
    Column::left("Timestamp"),
    Column::left("New Leader"),
];

/// Renders without the final newline. Fields that older agents did not write are empty.
fn render(view: &HistoryView, format: Format) -> String {
    let text = |value: &Value| printable::line(&cell_text(&Some(value.clone()))).into_owned();
    let rows: Vec<Vec<String>> = view.lines.iter().map(|line| line.iter().map(text).collect()).collect();
    let objects = || -> Value {
        let object = |line: &[Value; 5]| -> Value {
            COLUMNS.iter().zip(line).map(|(column, value)| (column.title.to_owned(), value.clone())).collect()
        };
        view.lines.iter().map(object).collect()
    };
    match format {
        Format::Pretty => grid("", &COLUMNS, &rows),
        Format::Tsv => {
            let head = COLUMNS.map(|column| column.title).join("\t");
            let lines = rows.into_iter().map(|row| row.join("\t"));
            std::iter::once(head).chain(lines).collect::<Vec<_>>().join("\n")
        }
        Format::Json => python::json(&objects()),
        Format::Yaml | Format::Yml | Format::Name => yaml::block(&objects()),
    }
}
