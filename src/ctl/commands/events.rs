//! `events`: prints what has happened in a cluster, one line per event or as a report. `incident` is
//! `events --report`.

use std::path::PathBuf;
use std::time::Duration;

use jiff::ZonedDateTime;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::events::event_reader::EventReader;
use crate::events::report;
use crate::output::pager;
use crate::plan::past_time;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::incident::is_shown;
use pgherd_answers::render::events::EventLines;

/// Longest time between two requests to the members with `--follow`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `events`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
The agents of pgherd record events, also while the DCS does not answer. For members that run Patroni, only new timelines \
are known, and with --follow the changes in the DCS. A report has PostgreSQL's messages about the server, but no \
statements or passwords. Check it before you publish it: it contains names, addresses and paths.
Examples:
  pgherdctl events                          the last hour
  pgherdctl events demo --since 03:00       since 3 o'clock
  pgherdctl events --follow -f json | jq .  one JSON document per line, as it happens
  pgherdctl events --report --since 03:00 --until 03:30
  pgherdctl events --html report.html       the report as one page")]
pub struct EventsArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Start: how long ago (90s, 10min, 2h, 1d), or a time (03:12, 2026-01-31 03:12)
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub since: String,
    /// End, in the same form
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    pub until: Option<String>,
    /// Wait for further events and print them
    #[arg(long)]
    pub follow: bool,
    /// Add a summary, and the log of PostgreSQL if logging_collector is on
    #[arg(long, conflicts_with = "follow")]
    pub report: bool,
    /// Write the report to this file, as one HTML page that only its owner can read
    #[arg(long, value_name = "FILE", conflicts_with = "follow", add = Completion::Files)]
    pub html: Option<PathBuf>,
}

/// Arguments of `incident`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl incident demo --since 03:00 --until 03:30")]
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

/// The value of an option as milliseconds since the epoch.
fn time_ms(option: &str, text: &str, now: &ZonedDateTime) -> Result<i64, CtlError> {
    let time = past_time::parse(text, now).map_err(|why| CtlError::usage(format!("{option}: {why}")))?;
    Ok(time.as_millisecond())
}

/// Runs `incident`.
pub(super) async fn incident(context: &Context<'_>, args: &IncidentArgs) -> Result<Exit, CtlError> {
    let IncidentArgs { cluster, since, until, html } = args.clone();
    run(context, &EventsArgs { cluster, since, until: Some(until), follow: false, report: true, html }).await
}

/// Runs `events`.
pub(super) async fn run(context: &Context<'_>, args: &EventsArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let now = context.ui.now();
    let since = time_ms("--since", &args.since, &now)?;
    let until = args.until.as_ref().map(|text| time_ms("--until", text, &now)).transpose()?;
    if args.report || args.html.is_some() {
        let span = (since, until.unwrap_or(now.timestamp().as_millisecond()));
        return report::show(context, name, span, args.html.as_deref()).await;
    }
    let until = until.unwrap_or(i64::MAX);
    let mut reader = EventReader::new(context, name)?;
    let mut events = reader.read().await?;
    events.retain(|event| is_shown(event) && (since..=until).contains(&event.at_ms));
    reader.report_problems()?;

    let format = context.extended.format.unwrap_or_default();
    let lines = EventLines::new(name, format, context.ui.stdout_style(), &now, events.iter());
    let text: Vec<String> = lines.header().into_iter().chain(events.iter().map(|event| lines.line(event))).collect();
    if !args.follow {
        if events.is_empty() {
            context.ui.message(&format!("No events since {}.", args.since))?;
        }
        return if text.is_empty() {
            Ok(Exit::Done)
        } else {
            pager::from_end(context, &text.join("\n")).map(|()| Exit::Done)
        };
    }
    text.iter().try_for_each(|line| context.ui.data_styled(line))?;
    let mut waiter = reader.waiter(POLL_INTERVAL);
    while context.ui.has_reader() {
        waiter.pause().await;
        // A member that answers for the first time also returns old events.
        for event in reader.read().await?.iter().filter(|event| is_shown(event) && event.at_ms >= since) {
            context.ui.data_styled(&lines.line(event))?;
        }
        reader.report_problems()?;
    }
    Ok(Exit::Done)
}
