//! Repeats a command periodically: `-W` and `-w`.

use std::pin::pin;
use std::time::Duration;

use futures::future::select_all;
use nix::sys::signal::Signal as SignalNumber;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep_until};

use super::report::report;
use crate::ui::screen::SecondScreen;
use crate::{Context, CtlError, ErrorKind, Exit};

/// The longest period. A longer one could not be added to the time.
const LONGEST: Duration = Duration::from_secs(365 * 86_400);

/// The options for the period.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct WatchArgs {
    /// Show again every 2 seconds
    #[arg(short = 'W')]
    every_two_seconds: bool,
    /// Show again every so many seconds
    #[arg(short = 'w', long, value_name = "SECONDS", allow_negative_numbers = true, value_parser = seconds)]
    watch: Option<f64>,
}

fn seconds(text: &str) -> Result<f64, String> {
    text.parse().or_else(|_| crate::args::time_span::time_limit(text).map(|time| time.as_secs_f64()))
}

impl WatchArgs {
    /// The time from one run to the next; `None` if the command runs once.
    pub fn period(self) -> Option<Duration> {
        let seconds = self.watch.filter(|seconds| *seconds != 0.0).or(self.every_two_seconds.then_some(2.0))?;
        // A negative number means no pause.
        let period =
            Duration::try_from_secs_f64(seconds).unwrap_or(if seconds < 0.0 { Duration::ZERO } else { LONGEST });
        Some(period.min(LONGEST))
    }

    /// Runs the command once or periodically. patronictl stops at the first error. pgherdctl stops only if the first
    /// run fails, and reports later errors. On a terminal, pgherdctl shows the output on the second screen, with the
    /// time and what has changed. When the reader of stdout ends, the last run gives the exit code.
    ///
    /// # Errors
    ///
    /// The first run fails; a later one fails in patronictl, or because of Ctrl-C.
    pub async fn repeat(
        self,
        context: &Context<'_>,
        round: impl AsyncFn() -> Result<Exit, CtlError>,
    ) -> Result<Exit, CtlError> {
        let Some(period) = self.period() else { return round().await };
        let (ui, continues) = (context.ui, context.personality().continues_after_failure());
        if let Some(screen) = ui.second_screen() {
            return on_second_screen(context, period, screen, round).await;
        }
        let round = async || {
            // A terminal without cursor movement.
            if continues && ui.terminals().output {
                ui.message(&heading(context, period, "Ctrl-C"))?;
            }
            round().await
        };
        let mut end = round().await?;
        let mut next = Instant::now() + period;
        while ui.has_reader() {
            sleep_until(next).await;
            end = match round().await {
                Err(error) if continues && is_temporary(&error) => {
                    report(ui, &error);
                    Exit::Failed
                }
                round => round?,
            };
            next = after(next, period);
        }
        Ok(end)
    }
}

async fn on_second_screen(
    context: &Context<'_>,
    period: Duration,
    mut screen: SecondScreen<'_>,
    round: impl AsyncFn() -> Result<Exit, CtlError>,
) -> Result<Exit, CtlError> {
    // If this fails, the error appears on the normal screen.
    round().await?;
    let (ui, mut next) = (context.ui, Instant::now() + period);
    // By default, these signals end the process before it has restored the terminal.
    let failed = |error| CtlError::new("cannot handle signals").because(error);
    let kinds = [SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate(), SignalKind::hangup()];
    let mut signals = kinds.into_iter().map(signal).collect::<Result<Vec<Signal>, _>>().map_err(failed)?;
    // Ctrl-Z has no effect, as in `top`: the shell would get the second screen.
    let _suspend = signal(SignalKind::from_raw(SignalNumber::SIGTSTP as i32)).map_err(failed)?;
    let mut end = pin!(async {
        tokio::select! {
            _ = select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))) => {}
            () = ui.wait_for_quit_key() => {}
        }
    });
    let key = if ui.terminals().input { "q" } else { "Ctrl-C" };
    let mut has_failed = false;
    loop {
        screen.show(&heading(context, period, key), has_failed)?;
        let next_round = async {
            sleep_until(next).await;
            round().await
        };
        let result = tokio::select! {
            () = &mut end => return Ok(Exit::Done),
            result = next_round => result,
        };
        has_failed = match result {
            Err(error) if is_temporary(&error) => {
                report(ui, &error);
                true
            }
            result => result.map(|_| false)?,
        };
        next = after(next, period);
    }
}

/// When the round after the one that was planned for `planned` begins. After a round that took too long, this is now,
/// and the missed rounds are left out.
fn after(planned: Instant, period: Duration) -> Instant {
    (planned + period).max(Instant::now())
}

/// Whether the command continues after this error.
fn is_temporary(error: &CtlError) -> bool {
    matches!(error.kind, ErrorKind::Failed(_))
}

fn heading(context: &Context<'_>, period: Duration, key: &str) -> String {
    format!("{}  every {} s  {}  {key} quits", context.command, period.as_secs_f64(), context.ui.now_text())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::{DcsFactory, GlobalArgs, Personality, Ui};

    #[tokio::test(start_paused = true)]
    async fn rounds_that_a_long_one_has_missed_are_left_out() {
        let ((ui, _captured), environment) = (Ui::captured(Personality::Pgherdctl, ""), BTreeMap::new());
        let context = Context::new(&ui, &GlobalArgs::default(), &environment, DcsFactory::real()).unwrap();
        let every_second = WatchArgs { every_two_seconds: false, watch: Some(1.0) };
        let rounds = Cell::new(0);
        let repeated = every_second.repeat(&context, async || {
            rounds.set(rounds.get() + 1);
            if rounds.get() == 2 {
                sleep(Duration::from_secs(10)).await;
            }
            Ok(Exit::Done)
        });
        assert!(timeout(Duration::from_millis(12_500), repeated).await.is_err());
        // They began after 0, 1, 11 and 12 seconds.
        assert_eq!(rounds.get(), 4);
    }
}
