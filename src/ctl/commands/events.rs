//! `events`: prints what has happened in a cluster, one line per event.

use std::time::Duration;

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::events::event_reader::EventReader;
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
are known, and with --follow the changes in the DCS.
Examples:
  pgherdctl events                          the last hour
  pgherdctl events demo --since 03:00       since 3 o'clock
  pgherdctl events --follow -f json | jq .  one JSON document per line, as it happens")]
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
}

/// Runs `events`.
pub(super) async fn run(context: &Context<'_>, args: &EventsArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let now = context.ui.now();
    let parse = |option: &str, text: &str| {
        let time = past_time::parse(text, &now).map_err(|why| CtlError::usage(format!("{option}: {why}")));
        time.map(|time| time.as_millisecond())
    };
    let since = parse("--since", &args.since)?;
    let until = args.until.as_ref().map(|text| parse("--until", text)).transpose()?.unwrap_or(i64::MAX);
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
