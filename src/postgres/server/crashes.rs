//! Notices from the server's log that its processes keep crashing. PostgreSQL then ends all sessions and recovers,
//! often between two probes. Pure.

use std::time::Duration;

use tokio::time::Instant;

use super::last_words::lines;

/// A crash within this time after another one is reported.
const REPEATED_WITHIN: Duration = Duration::from_secs(600);

/// The report ends after three times the last interval without a crash, but not sooner than this.
const LEAST_CALM: Duration = Duration::from_secs(30);

/// The crashes so far.
#[derive(Default)]
pub(super) struct Crashes {
    last: Option<Instant>,
    /// The words of PostgreSQL, and until when they are reported.
    report: Option<(String, Instant)>,
}

impl Crashes {
    /// Takes the new lines of the log. Returns the cause of the last crash while crashes keep coming.
    pub(super) fn after(&mut self, news: &str, now: Instant) -> Option<&str> {
        let (mut panic, mut ended) = (None, None);
        for line in lines(news) {
            if line.level == "PANIC" {
                panic = Some(line.message);
            } else if line.level == "LOG" && line.message.contains(" (PID ") {
                ended = Some(line.message);
            } else if line.level == "LOG" && line.message == "terminating any other active server processes" {
                let interval = self.last.replace(now).map(|last| now - last).filter(|it| *it < REPEATED_WITHIN);
                let cause = panic.take().or(ended.take()).unwrap_or(line.message).to_owned();
                self.report = interval.map(|it| (cause, now + (3 * it).clamp(LEAST_CALM, REPEATED_WITHIN)));
            }
        }
        self.report.as_ref().filter(|(_, until)| now < *until).map(|(cause, _)| cause.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_crashes_are_reported_and_only_for_a_while() {
        let killed = "server process (PID 7) was terminated by signal 9: Killed";
        let crash = format!("LOG:  {killed}\nDETAIL:  secret\nLOG:  terminating any other active server processes\n");
        let (mut crashes, start) = (Crashes::default(), Instant::now());
        for (second, news, expected) in [
            (0, crash.clone(), None),
            (5, "LOG:  background worker \"x\" (PID 8) exited with exit code 1".to_owned(), None),
            (20, crash.clone(), Some(killed)),
            (79, String::new(), Some(killed)),
            (80, String::new(), None),
            (90, format!("PANIC:  could not fsync\n{crash}"), Some("could not fsync")),
            (900, crash, None),
        ] {
            assert_eq!(crashes.after(&news, start + Duration::from_secs(second)), expected, "{second}");
        }
    }
}
