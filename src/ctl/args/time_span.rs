//! The values of options such as `--for` and `--timeout`: how long something lasts, or may take.

use std::time::Duration;

use pgherd_config::duration::{or_seconds, with_unit};

/// Maximum time for `--for`.
const LONGEST: Duration = Duration::from_secs(30 * 24 * 3600);

/// Parses a time span, which needs its unit.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let time = with_unit(text).filter(|time| (Duration::from_secs(1)..=LONGEST).contains(time));
    time.ok_or_else(|| "write it like 90s, 30m or 2h; at most 30d".to_owned())
}

/// Parses a time limit. Without a unit, it is in seconds.
pub(crate) fn time_limit(text: &str) -> Result<Duration, String> {
    or_seconds(text).ok_or_else(|| "write it like 30, 90s or 5min".to_owned())
}

/// The same in whole seconds, up to a week.
pub(crate) fn seconds_of_a_week(text: &str) -> Result<u64, String> {
    Some(time_limit(text)?.as_secs()).filter(|seconds| *seconds <= 604_800).ok_or_else(|| "at most 7d".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_reads_the_same_spellings() {
        let options = [
            "pause --for",
            "invite --for",
            "wait --for leader --timeout",
            "roll --timeout",
            "list --timeout",
            "list --watch",
            "rotate replication --generate new.txt --within",
        ];
        let spellings = ["5400s", "90min", "90m", "90 min", "1h30m", "1H 30M", "1.5h", "90 minutes", " 90m "];
        for option in options {
            let read = |value: &str| {
                let words = std::iter::once("pgherdctl").chain(option.split(' ')).chain([value]);
                crate::args::usage::read(&Vec::from_iter(words.map(Into::into))).ok().map(|cli| format!("{cli:?}"))
            };
            for text in spellings {
                assert!(read(text).is_some_and(|cli| cli.contains("5400")), "{option} {text}");
            }
            for text in ["", "m", "-5m", "5m ago", "1 month", "5MB"] {
                assert_eq!(read(text), None, "{option} {text}");
            }
        }
    }

    #[test]
    fn durations_are_parsed_with_units() {
        assert_eq!(time_limit("30"), Ok(Duration::from_secs(30)));
        assert_eq!(time_limit("5min"), Ok(Duration::from_secs(300)));
        assert_eq!(time_limit("1.5s"), Ok(Duration::from_millis(1500)));
        assert!(time_limit("soon").is_err() && time_limit("-1").is_err() && time_limit("5MB").is_err());
    }
}
