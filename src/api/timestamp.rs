//! Timestamps in request bodies: ISO 8601 and similar formats. They keep their offset from UTC.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::Offset;

/// A timestamp with its offset from UTC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timestamp {
    /// Date and local time.
    pub civil: DateTime,
    /// Offset from UTC.
    pub offset: Offset,
}

/// Why a text is not a valid timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InvalidTimestamp {
    /// The offset from UTC is missing.
    NoOffset,
    /// The text has another format, or the date does not exist.
    Unreadable,
}

impl Timestamp {
    /// Parses `DATE`, `DATE TIME` or `DATETTIME` with an offset (`Z`, `UTC`, `±HH`, `±HHMM`, `±HH:MM`). Dates are
    /// `2030-01-31`, `2030/01/31` or `20300131`; times `10`, `10:00`, `10:00:00`, `10:00:00.5`, `1000` or `100000`.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a timestamp in one of these formats.
    pub(super) fn parse(text: &str) -> Result<Self, InvalidTimestamp> {
        let text = text.trim();
        let (date, rest) = date(text).ok_or(InvalidTimestamp::Unreadable)?;
        let (time, rest) = match rest.strip_prefix(['T', 't', ' ']).map(str::trim_start) {
            Some(rest) => time(rest).ok_or(InvalidTimestamp::Unreadable)?,
            None => (Time::midnight(), rest),
        };
        let offset = offset(rest.trim_start())?;
        Ok(Self { civil: date.to_datetime(time), offset })
    }

    /// Returns milliseconds since the epoch.
    pub(super) fn epoch_ms(&self) -> i64 {
        self.offset.to_timestamp(self.civil).map_or(i64::MAX, |timestamp| timestamp.as_millisecond())
    }

    /// Returns seconds since the epoch, with their fraction.
    pub(super) fn epoch_seconds(&self) -> f64 {
        let timestamp = self.offset.to_timestamp(self.civil);
        timestamp.map_or(0.0, |timestamp| timestamp.as_microsecond() as f64 / 1e6)
    }

    /// Formats the timestamp as `2030-01-01T03:00:15.500000+01:00`; a zero fraction is left out.
    pub fn iso(&self) -> String {
        let micros = self.civil.subsec_nanosecond() / 1000;
        let fraction = if micros == 0 { String::new() } else { format!(".{micros:06}") };
        let seconds = self.offset.seconds();
        let (sign, seconds) = if seconds < 0 { ('-', -seconds) } else { ('+', seconds) };
        let stamp = self.civil.strftime("%Y-%m-%dT%H:%M:%S");
        format!("{stamp}{fraction}{sign}{:02}:{:02}", seconds / 3600, seconds / 60 % 60)
    }
}

/// Parses between `least` and `most` digits at the start of the text. Returns the number and the rest.
fn digits(text: &str, least: usize, most: usize) -> Option<(i32, &str)> {
    let length = text.bytes().take(most).take_while(u8::is_ascii_digit).count();
    if length < least {
        return None;
    }
    Some((text[..length].parse().ok()?, &text[length..]))
}

fn date(text: &str) -> Option<(Date, &str)> {
    let (year, rest) = digits(text, 4, 4)?;
    let (month, day, rest) = match rest.chars().next()? {
        separator @ ('-' | '/') => {
            let (month, rest) = digits(&rest[1..], 1, 2)?;
            let (day, rest) = digits(rest.strip_prefix(separator)?, 1, 2)?;
            (month, day, rest)
        }
        _ => {
            let (month, rest) = digits(rest, 2, 2)?;
            let (day, rest) = digits(rest, 2, 2)?;
            (month, day, rest)
        }
    };
    if rest.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let date = Date::new(i16::try_from(year).ok()?, i8::try_from(month).ok()?, i8::try_from(day).ok()?).ok()?;
    Some((date, rest))
}

fn time(text: &str) -> Option<(Time, &str)> {
    let (hour, mut rest) = digits(text, 1, 2)?;
    let (mut minute, mut second, mut nanos) = (0, 0, 0);
    let is_compact = rest.starts_with(|c: char| c.is_ascii_digit());
    let next = |rest: &'_ str| -> Option<usize> {
        if is_compact {
            rest.starts_with(|c: char| c.is_ascii_digit()).then_some(0)
        } else {
            rest.starts_with(':').then_some(1)
        }
    };
    if let Some(skip) = next(rest) {
        (minute, rest) = digits(&rest[skip..], 2, 2)?;
        if let Some(skip) = next(rest) {
            (second, rest) = digits(&rest[skip..], 2, 2)?;
            if let Some(fraction) = rest.strip_prefix(['.', ',']) {
                let length = fraction.bytes().take_while(u8::is_ascii_digit).count();
                let micros: String = fraction.chars().take(length).chain("000000".chars()).take(6).collect();
                nanos = micros.parse::<i32>().ok()? * 1000;
                rest = &fraction[length..];
            }
        }
    }
    let small = |n: i32| i8::try_from(n).ok();
    Some((Time::new(small(hour)?, small(minute)?, small(second)?, nanos).ok()?, rest))
}

fn offset(text: &str) -> Result<Offset, InvalidTimestamp> {
    if matches!(text, "Z" | "z" | "UTC" | "GMT") {
        return Ok(Offset::UTC);
    }
    let sign = match text.chars().next() {
        None => return Err(InvalidTimestamp::NoOffset),
        Some('+') => 1,
        Some('-') => -1,
        // The name of another time zone does not determine the time: it has no single offset.
        Some(c) if c.is_ascii_alphabetic() && text.len() <= 5 => return Err(InvalidTimestamp::NoOffset),
        Some(_) => return Err(InvalidTimestamp::Unreadable),
    };
    let distance = || {
        let (hours, rest) = digits(&text[1..], 1, 2)?;
        let rest = rest.strip_prefix(':').unwrap_or(rest);
        let (minutes, rest) = if rest.is_empty() { (0, rest) } else { digits(rest, 2, 2)? };
        (rest.is_empty() && minutes < 60 && hours < 24).then_some(hours * 3600 + minutes * 60)
    };
    let seconds = distance().ok_or(InvalidTimestamp::Unreadable)?;
    Offset::from_seconds(sign * seconds).map_err(|_| InvalidTimestamp::Unreadable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn valid_timestamps_are_parsed() {
        for (text, iso) in [
            ("2030-01-01T03:00+02:00", "2030-01-01T03:00:00+02:00"),
            ("2030-01-01T03:00:15.5Z", "2030-01-01T03:00:15.500000+00:00"),
            ("2030-01-01 03:00:00 UTC", "2030-01-01T03:00:00+00:00"),
            ("2030-01-01T03:00+0200", "2030-01-01T03:00:00+02:00"),
            ("2030-01-01T03:00+02", "2030-01-01T03:00:00+02:00"),
            ("2030-01-01T03:00-3", "2030-01-01T03:00:00-03:00"),
            ("20300101T0300Z", "2030-01-01T03:00:00+00:00"),
            ("2030/01/02 10:00+05:30", "2030-01-02T10:00:00+05:30"),
            ("2026-11-20 14:54:31.999691+00:00", "2026-11-20T14:54:31.999691+00:00"),
        ] {
            assert_eq!(Timestamp::parse(text).map(|timestamp| timestamp.iso()), Ok(iso.to_owned()), "{text}");
        }
    }

    #[test]
    fn invalid_timestamps_are_refused() {
        for text in ["2030-01-01T03:00", "2030-01-01", "2030-01-01T03:00 EST"] {
            assert_eq!(Timestamp::parse(text), Err(InvalidTimestamp::NoOffset), "{text}");
        }
        for text in
            ["", "bogus", "2030-13-01T00:00Z", "2030-02-30T00:00Z", "2030-01-01T25:00Z", "1893456000", "2030-01"]
        {
            assert_eq!(Timestamp::parse(text), Err(InvalidTimestamp::Unreadable), "{text}");
        }
    }

    #[test]
    fn timestamps_are_converted_to_the_epoch() {
        let timestamp = Timestamp::parse("1970-01-01T01:00:00.25+01:00").unwrap();
        assert_eq!(timestamp.epoch_ms(), 250);
        assert!((timestamp.epoch_seconds() - 0.25).abs() < 1e-9);
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "\\PC{0,30}|[-0-9T:+Z ./]{0,30}") {
            if let Ok(timestamp) = Timestamp::parse(&text) {
                prop_assert_eq!(Timestamp::parse(&timestamp.iso()).map(|again| again.iso()), Ok(timestamp.iso()));
            }
        }
    }

    #[test]
    fn fuzz_timestamps() {
        let examples = ["2030-01-01T03:00:15.5+02:00", "20300131 100000 UTC", "2030/1/31 10:00:00,123456 Z"];
        pgherd_testing::fuzz::run("timestamps", examples, |input| {
            match Timestamp::parse(&String::from_utf8_lossy(input)) {
                Ok(at) => format!("{} {} {}", at.iso(), at.epoch_ms(), at.epoch_seconds()),
                Err(error) => format!("{error:?}"),
            }
        });
    }
}
