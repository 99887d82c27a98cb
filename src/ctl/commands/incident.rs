//! `incident`: reports everything that has happened in a time span, with the log of PostgreSQL.

use std::path::{Path, PathBuf};

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::events::event_reader::EventReader;
use crate::output::pager;
use crate::plan::past_time;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::incident::{incident, is_shown, sort_by_cause};
use pgherd_answers::render::events::EventLines;
use pgherd_answers::render::{Format, incident as render};
use pgherd_answers::view::counted;
use pgherd_io::files::write_private;

/// Arguments of `incident`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Passwords are hidden. Of PostgreSQL's log, only messages about the server are included, no statements. Check a report \
before you publish it: it contains names, addresses and paths.
Examples:
  pgherdctl incident demo --since 03:00 --until 03:30
  pgherdctl incident demo --html report.html   one page, with the state of all members at each step")]
pub struct IncidentArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Start: how long ago (90s, 10min, 2h, 1d), or a time (03:12, 2026-01-31 03:12)
    #[arg(long, value_name = "TIME", default_value = "2h")]
    pub since: String,
    /// End, in the same form
    #[arg(long, value_name = "TIME", default_value = "now")]
    pub until: String,
    /// Write the report to this file, as one HTML page that only its owner can read
    #[arg(long, value_name = "FILE", add = Completion::Files)]
    pub html: Option<PathBuf>,
}

/// Runs `incident`.
pub(super) async fn run(context: &Context<'_>, args: &IncidentArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let now = context.ui.now();
    let parse = |option: &str, text: &str| {
        let time = past_time::parse(text, &now).map_err(|why| CtlError::usage(format!("{option}: {why}")));
        time.map(|time| time.as_millisecond())
    };
    let span = (parse("--since", &args.since)?, parse("--until", &args.until)?);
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
    if let Some(path) = &args.html {
        write(path, &render::html(&report))?;
        let events = counted(report.steps.len(), "event");
        context.ui.message(&format!("The report of {events} is in {}.", path.display()))?;
        return Ok(Exit::Done);
    }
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
