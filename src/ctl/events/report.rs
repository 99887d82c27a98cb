//! The report of everything that has happened in a time span, with the log of PostgreSQL.

use std::path::Path;

use super::event_reader::EventReader;
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::incident::{incident, is_shown, sort_by_cause};
use pgherd_answers::render::events::EventLines;
use pgherd_answers::render::{Format, incident as render};
use pgherd_answers::view::counted;
use pgherd_io::files::write_private;

/// Prints the report of the events of cluster `name` in `span` (milliseconds since the epoch), or writes it to the file
/// `html`.
pub(crate) async fn show(
    context: &Context<'_>,
    name: &str,
    span: (i64, i64),
    html: Option<&Path>,
) -> Result<Exit, CtlError> {
    if span.0 >= span.1 {
        return Err(CtlError::usage("--since is not before --until"));
    }
    let mut reader = EventReader::new(context, name)?;
    let mut events = reader.read().await?;
    let mut missing = reader.missing();
    let (messages, problems) = reader.members.read_postgres_logs(span).await;
    events.extend(messages);
    sort_by_cause(&mut events);
    missing.extend(problems);
    missing.iter().try_for_each(|problem| context.ui.warn(problem))?;

    let report = incident(name, &events, span, missing);
    if let Some(path) = html {
        write(path, &render::html(&report))?;
        let events = counted(report.steps.len(), "event");
        context.ui.message(&format!("The report of {events} is in {}.", path.display()))?;
        return Ok(Exit::Done);
    }
    let now = context.ui.now();
    let shown = events.iter().filter(|event| is_shown(event));
    let shown: Vec<_> = shown.filter(|event| (span.0..=span.1).contains(&event.at_ms)).collect();
    let lines = EventLines::new(name, Format::Pretty, context.ui.stdout_style(), &now, shown.iter().copied());
    let lines: Vec<String> = shown.iter().map(|event| lines.line(event)).collect();
    let format = context.extended.format.unwrap_or_default();
    pager::styled(context, &render::report(&report, &lines, format, context.ui.stdout_style()))?;
    Ok(Exit::Done)
}

fn write(path: &Path, page: &str) -> Result<(), CtlError> {
    let failed = |error| CtlError::new(format!("could not write {}", path.display())).because(error);
    write_private(path, page).map_err(failed)
}
