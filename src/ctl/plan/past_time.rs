//! Parses times in the past: `--at`, `--since` and `--until`.

use jiff::{SignedDuration, Span, Timestamp, ZonedDateTime};

use super::schedule::{Guess, Schedule};
use pgherd_config::parameters::units;

/// Parses a time before `now`: how long ago it was (`90s`, `10min`, `2h`, `1d`, also with `ago`), or a time in any
/// format that `--scheduled` accepts. A time of day without a date is the last one.
pub(crate) fn parse(text: &str, now: &ZonedDateTime) -> Result<Timestamp, String> {
    let text = text.trim();
    if text.is_empty() {
        return Err("the time is empty; check the variables of the script".to_owned());
    }
    let unclear = || format!("'{text}' is not a time; write it like 10min, 2h, 03:12 or \"2026-01-31 03:12\"");
    // Without a unit, it is a time of day, also if it has seconds.
    let ago = text.strip_suffix("ago").unwrap_or(text).trim_end();
    if ago.ends_with(|c: char| c.is_ascii_alphabetic()) {
        if let Some(seconds) = units::real(ago, Some("s")) {
            let span = SignedDuration::try_from_secs_f64(seconds).map_err(|_| unclear())?;
            let time = now.timestamp().checked_sub(span).map_err(|_| unclear())?;
            return if seconds >= 0.0 { Ok(time) } else { Err(unclear()) };
        }
        // Also `10m`, `1h30m` and `2 days`.
        if let Ok(span) = ago.to_lowercase().parse::<Span>() {
            let time = now.checked_sub(span.abs()).map_err(|_| unclear())?;
            return if span.is_negative() { Err(unclear()) } else { Ok(time.timestamp()) };
        }
    }
    let is_past = |time: &Timestamp| *time <= now.timestamp();
    let on_day = |day: &ZonedDateTime| -> Result<Timestamp, String> {
        let Some(at) = Schedule::parse(text, day).map_err(|_| unclear())? else { return Ok(day.timestamp()) };
        // When daylight saving ends, an hour occurs twice. Until the second time has come, the first one is meant.
        let second = || day.time_zone().to_ambiguous_timestamp(at.civil).later();
        let is_unclear = |guess: &&Guess| **guess != Guess::Offset || second().is_ok_and(|time| is_past(&time));
        match at.guesses.iter().find(is_unclear) {
            Some(guess) => Err(format!("{text}: {guess}")),
            None => at.offset.to_timestamp(at.civil).map_err(|_| unclear()),
        }
    };
    let time = on_day(now)?;
    if is_past(&time) {
        return Ok(time);
    }
    let has_date = text.contains(|c: char| !c.is_ascii_digit() && c != ':' && c != '.');
    // Yesterday may have had another offset from UTC.
    let yesterday = now.yesterday().ok().filter(|_| !has_date);
    let time = yesterday.map(|yesterday| on_day(&yesterday)).transpose()?;
    time.filter(is_past).ok_or_else(|| format!("{text} is in the future"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_in_the_past_are_parsed() {
        let now: ZonedDateTime = "2026-12-21T02:00:00+01:00[Europe/Berlin]".parse().unwrap();
        let at = |text: &str| parse(text, &now).map(|at| at.to_string());
        for (text, time) in [
            ("90s", "2026-12-21T00:58:30Z"),
            ("10min", "2026-12-21T00:50:00Z"),
            ("2h ago", "2026-12-20T23:00:00Z"),
            ("1d", "2026-12-20T01:00:00Z"),
            ("10m", "2026-12-21T00:50:00Z"),
            ("1H", "2026-12-21T00:00:00Z"),
            ("1h30m", "2026-12-20T23:30:00Z"),
            ("2days", "2026-12-19T01:00:00Z"),
            ("5 minutes ago", "2026-12-21T00:55:00Z"),
            ("01:30", "2026-12-21T00:30:00Z"),
            ("23:30", "2026-12-20T22:30:00Z"),
            ("01:30:27", "2026-12-21T00:30:27Z"),
            ("23:30:27.153", "2026-12-20T22:30:27.153Z"),
            ("2026-12-20 23:30", "2026-12-20T22:30:00Z"),
            ("2026-12-20T23:30:00Z", "2026-12-20T23:30:00Z"),
            ("now", "2026-12-21T01:00:00Z"),
        ] {
            assert_eq!(at(text).as_deref(), Ok(time), "{text}");
        }
        let first_summer_day: ZonedDateTime = "2026-03-29T12:00:00+02:00[Europe/Berlin]".parse().unwrap();
        let evening = parse("23:30", &first_summer_day).map(|at| at.to_string());
        assert_eq!(evening.as_deref(), Ok("2026-03-28T22:30:00Z"), "it was still winter time");
        assert!(at("2026-12-22 23:30").unwrap_err().contains("in the future"));
        assert!(at("20261223").unwrap_err().contains("in the future"));
        assert!(at("12").unwrap_err().contains("only the day"));
        assert!(at(" ").unwrap_err().contains("is empty"));
        for wrong in ["soon", "-1h", "1e300d", "25:99"] {
            assert!(at(wrong).unwrap_err().contains("is not a time"), "{wrong}");
        }
    }

    #[test]
    fn a_time_that_occurs_twice_is_clear_until_the_second_one() {
        let half_past_two = |now: &str| {
            let now: ZonedDateTime = format!("{now}[Europe/Berlin]").parse().unwrap();
            parse("02:30", &now).map(|at| at.to_string())
        };
        for (now, time) in [
            ("2026-10-25T01:00:00+02:00", "2026-10-24T00:30:00Z"),
            ("2026-10-25T02:45:00+02:00", "2026-10-25T00:30:00Z"),
            ("2026-10-25T02:15:00+01:00", "2026-10-25T00:30:00Z"),
        ] {
            assert_eq!(half_past_two(now).as_deref(), Ok(time), "{now}");
        }
        assert!(half_past_two("2026-10-25T02:45:00+01:00").unwrap_err().contains("occurs twice"));
    }
}
