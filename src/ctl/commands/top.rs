//! `top`: shows a cluster live on the terminal, with keys for the usual changes.

use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::interval;

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::gather::members_fallback;
use crate::live::feed::{Feed, PERIOD, Stopwatch};
use crate::live::{LiveCluster, Update};
use crate::output::colour::is_dumb;
use crate::top::draw::{ScreenStyle, draw, is_utf8};
use crate::top::screen::Screen;
use crate::top::{Action, Top};
use crate::{Context, CtlError, Exit};

/// Time between two updates of clock, lease and ages.
const CLOCK_PERIOD: Duration = Duration::from_secs(1);

/// Arguments of `top`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Keys:
  j, k, arrows  select a member
  s             switchover; to the selected member, if that is a replica
  r             restart the selected member
  p             pause or resume
  Page Down     older events; Page Up goes back, and Home to the newest
  ?             explain the state of the cluster, or of the selected replica
  q, Escape     quit
The keys run the commands of the same names, which ask their usual questions.
Examples:
  pgherdctl top demo")]
pub struct TopArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `top`.
pub(super) async fn run(context: &Context<'_>, args: &TopArgs) -> Result<Exit, CtlError> {
    let (ui, name, groups) = (context.ui, context.cluster_name(args.cluster.given())?, context.default_group());
    let (keys, dcs_problem) = members_fallback::read_keys(context, name, groups).await?;
    let keys = Arc::new(keys);
    let terminals = ui.terminals();
    if !terminals.input || !terminals.output || is_dumb(context.environment) || context.is_recording() {
        let error = CtlError::usage("`top` needs a terminal on which the cursor can be moved");
        return Err(error.next("use `list -W`, or `list -f json` in scripts"));
    }
    let mut feed = Feed::start(context, name, groups, &keys, true)?;
    let (mut live, stopwatch) = (LiveCluster::new(name, groups, keys, PERIOD), Stopwatch::start());
    if let Some(why) = dcs_problem {
        live.update(stopwatch.now(ui), Update::Keys(Err(why)));
    }
    let zone = ui.now().time_zone().clone();
    let style = ScreenStyle { styled: ui.stdout_style().styled, is_utf8: is_utf8(context.environment), zone };
    let (mut top, mut screen, mut clock) = (Top::default(), Screen::open()?, interval(CLOCK_PERIOD));
    // These signals would end the process before it has restored the terminal.
    let failed = |error| CtlError::new("cannot handle signals").because(error);
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    loop {
        let view = live.view(stopwatch.now(ui));
        screen.draw(|frame| draw(frame, &view, &top, &style))?;
        let action = tokio::select! {
            update = feed.next() => {
                live.update(stopwatch.now(ui), update);
                continue;
            }
            key = screen.next_key() => match key {
                Some(Some(key)) => top.press(key, &view),
                Some(None) => Action::Draw,
                None => Action::Quit,
            },
            _ = clock.tick() => Action::Draw,
            _ = hangup.recv() => Action::Quit,
            _ = terminate.recv() => Action::Quit,
        };
        match action {
            Action::Draw => {}
            Action::Quit => return Ok(Exit::Done),
            Action::Run(mut words) => {
                // Behind the name of the command.
                words.splice(1..1, context.group.map(|group| format!("--group={group}")));
                let mut command = std::pin::pin!(screen.run(context, &words));
                loop {
                    tokio::select! {
                        result = &mut command => break result?,
                        // The histories continue in the background.
                        update = feed.next() => live.update(stopwatch.now(ui), update),
                        _ = hangup.recv() => return Ok(Exit::Done),
                        _ = terminate.recv() => return Ok(Exit::Done),
                    }
                }
            }
        }
    }
}
