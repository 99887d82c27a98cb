//! Parses and formats the time of `--scheduled`.
//!
//! patronictl parses it with `dateutil`, which accepts many formats, so existing scripts contain many of them. This
//! parser (`schedule/parser.rs`) accepts the same ones. [`Schedule::guesses`] contains what the text did not specify,
//! so that the caller can refuse such a time. The module reads neither the clock nor the environment: the caller passes
//! the current time and the time zone.

use std::fmt;

use jiff::ZonedDateTime;
use jiff::civil::{Date, DateTime};
use jiff::tz::Offset;

use pgherd_api::timestamp::Timestamp;

mod parser;

/// A scheduled time, as it is sent to a member: date and time with an offset from UTC, by default that of the local
/// time zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Schedule {
    /// Date and time of day at that offset.
    pub civil: DateTime,
    /// The offset from UTC.
    pub offset: Offset,
    /// The parts of the text that had to be guessed.
    pub guesses: Vec<Guess>,
}

/// A part of the text that is probably a typing error, or that is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Guess {
    /// An unknown time zone, which was ignored.
    Zone(String),
    /// A single number, which was read as a day of the current month.
    Day(i16),
    /// A single number, which was read as a year.
    Year(i16),
    /// A date in numbers whose month may also be the day: the date as it was read.
    Order(Date),
    /// The offset of a local time that occurs twice, which was read as the first one.
    Offset,
}

impl fmt::Display for Guess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zone(name) => write!(f, "the time zone \"{name}\" is not known; give the offset, as in +02:00"),
            Self::Day(day) => write!(f, "it names only the day {day} of this month; give date and time"),
            Self::Year(year) => write!(f, "it names only the year {year}; write a time of day like 23:30"),
            Self::Order(date) => {
                let (month, day) = (date.month(), date.day());
                let year = date.year();
                write!(
                    f,
                    "this is {year}-{month:02}-{day:02} or {year}-{day:02}-{month:02}; write the one that you mean"
                )
            }
            Self::Offset => {
                write!(f, "this time occurs twice, because daylight saving ends; give the offset, as in +02:00")
            }
        }
    }
}

/// The text is not a valid time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Unable to parse scheduled timestamp ({text}). It should be in an unambiguous format (e.g. ISO 8601)")]
pub struct InvalidTimestamp {
    /// The text.
    pub text: String,
}

impl Schedule {
    /// Parses `text`. `None` means at once: the text is empty or `now`. Missing parts have the values of today at
    /// midnight. A missing offset is that of `now`'s time zone on the resulting date.
    ///
    /// A time in the past is accepted, because the member that gets the request refuses it.
    ///
    /// # Errors
    ///
    /// The text is not a valid time.
    pub(crate) fn parse(text: &str, now: &ZonedDateTime) -> Result<Option<Self>, InvalidTimestamp> {
        if text.is_empty() || text == "now" {
            return Ok(None);
        }
        parser::parse(text, now).map(Some).ok_or_else(|| InvalidTimestamp { text: text.to_owned() })
    }

    /// Formats the time as `2030-01-01T03:00:15.500000+01:00`; without a fraction if it is zero.
    pub(crate) fn iso(&self) -> String {
        Timestamp { civil: self.civil, offset: self.offset }.iso()
    }

    /// Like [`Schedule::iso`], with a blank instead of the `T`, as patronictl prints it in the question for a restart.
    pub(crate) fn iso_with_blank(&self) -> String {
        self.iso().replace('T', " ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::tz::TimeZone;
    use serde_json::Value;

    fn recorded_now(zone: &str) -> ZonedDateTime {
        let zone = TimeZone::posix(zone).unwrap();
        "2026-11-20T15:04:05".parse::<DateTime>().unwrap().to_zoned_datetime(zone).unwrap()
    }

    fn compare_with_recording(table: &str, zone: &str) {
        let table: Value = serde_json::from_str(table).unwrap();
        let now = recorded_now(zone);
        let cases = table["cases"].as_array().unwrap();
        assert_eq!(cases.len(), 39);
        for case in cases {
            let input = case["input"].as_str().unwrap();
            match (Schedule::parse(input, &now), case.get("error")) {
                (Err(error), Some(expected)) => assert_eq!(&error.to_string(), expected),
                (Ok(at), None) => assert_eq!(
                    at.map(|at| Value::from(at.iso())).unwrap_or(Value::Null),
                    case["result"],
                    "{input:?} in {zone}"
                ),
                (got, expected) => panic!("{input:?} in {zone}: {got:?} instead of {expected:?}"),
            }
        }
    }

    #[test]
    fn parses_the_same_formats_as_patronictl() {
        compare_with_recording(include_str!("../../../tests/fixtures/changes/scheduled_parse_UTC.json"), "UTC0");
        compare_with_recording(
            include_str!("../../../tests/fixtures/changes/scheduled_parse_Europe_Berlin.json"),
            "CET-1CEST,M3.5.0,M10.5.0/3",
        );
    }

    #[test]
    fn the_local_offset_is_that_of_the_scheduled_date() {
        let now = recorded_now("CET-1CEST,M3.5.0,M10.5.0/3");
        let at = |text| Schedule::parse(text, &now).unwrap().unwrap().iso();
        assert_eq!(at("2030-07-01T03:00"), "2030-07-01T03:00:00+02:00");
        assert_eq!(at("2030-12-01T03:00"), "2030-12-01T03:00:00+01:00");
        // A time that daylight saving skips is read with the offset before the change, so it is shown one hour later.
        assert_eq!(at("2030-03-31T02:30"), "2030-03-31T03:30:00+02:00");
    }

    #[test]
    fn guesses_are_reported() {
        let now = recorded_now("UTC0");
        let guesses = |text| Schedule::parse(text, &now).unwrap().unwrap().guesses;
        assert_eq!(guesses("2030-01-01T03:00 EST"), [Guess::Zone("EST".into())]);
        assert_eq!(guesses("30"), [Guess::Day(30)]);
        assert_eq!(guesses("T10"), [Guess::Day(10)]);
        assert_eq!(guesses("2330"), [Guess::Year(2330)]);
        let january = Guess::Order(jiff::civil::date(2027, 1, 2));
        for text in ["01.02.2027 03:00", "01/02/2027", "1-2-2027 3pm"] {
            assert_eq!(guesses(text), std::slice::from_ref(&january), "{text}");
        }
        assert!(january.to_string().contains("2027-01-02 or 2027-02-01"));
        for text in ["24.12.2027", "02.02.2027", "2027-01-02", "2 Jan 2027", "20270102T0300"] {
            assert_eq!(guesses(text), [], "{text}");
        }
        assert!(guesses("2030-01-01T03:00").is_empty());
        assert!(guesses("23:30").is_empty());
        assert!(guesses("Monday").is_empty());
        let now = recorded_now("CET-1CEST,M3.5.0,M10.5.0/3");
        let guesses = |text| Schedule::parse(text, &now).unwrap().unwrap().guesses;
        assert_eq!(guesses("2026-10-25T02:30"), [Guess::Offset]);
        assert!(guesses("2026-10-25T02:30+01:00").is_empty() && guesses("2026-10-25T03:30").is_empty());
    }

    #[test]
    fn an_offset_from_utc_is_shorter_than_a_day() {
        let now = recorded_now("UTC0");
        for offset in ["+24", "+02:60", "-02:99999999"] {
            assert!(Schedule::parse(&format!("2030-01-01T10:00{offset}"), &now).is_err(), "{offset}");
        }
    }

    #[test]
    fn the_format_with_a_blank() {
        let now = recorded_now("UTC0");
        let at = Schedule::parse("2030-05-05T05:05", &now).unwrap().unwrap();
        assert_eq!(at.iso_with_blank(), "2030-05-05 05:05:00+00:00");
    }

    proptest::proptest! {
        #[test]
        fn formatted_times_are_parsed_back(
            year in 1990i16..2100, month in 1i8..13, day in 1i8..29, hour in 0i8..24, minute in 0i8..60,
            second in 0i8..60, micros in 0i32..1_000_000, quarter in -48i32..57,
        ) {
            let at = Schedule {
                civil: jiff::civil::date(year, month, day).at(hour, minute, second, micros * 1000),
                offset: Offset::from_seconds(quarter * 900).unwrap(),
                guesses: Vec::new(),
            };
            let now = recorded_now("UTC0");
            proptest::prop_assert_eq!(Schedule::parse(&at.iso(), &now).unwrap(), Some(at.clone()));
            proptest::prop_assert_eq!(Schedule::parse(&at.iso_with_blank(), &now).unwrap(), Some(at));
        }

        #[test]
        fn no_text_panics(text in "\\PC{0,24}", digits in "[0-9T:+. /-]{0,24}") {
            let now = recorded_now("UTC0");
            let _ = Schedule::parse(&text, &now);
            let _ = Schedule::parse(&digits, &now);
        }
    }

    #[test]
    fn fuzz_scheduled_times() {
        let recorded = include_str!("../../../tests/fixtures/changes/scheduled_parse_UTC.json");
        let recorded: Value = serde_json::from_str(recorded).unwrap();
        let examples = recorded["cases"].as_array().unwrap().iter().map(|case| case["input"].as_str().unwrap());
        let now = recorded_now("CET-1CEST,M3.5.0,M10.5.0/3");
        pgherd_testing::fuzz::run("scheduled_times", examples, |input| {
            match Schedule::parse(&String::from_utf8_lossy(input), &now) {
                Ok(at) => format!("{:?}", at.map(|at| (at.iso(), at.guesses))),
                Err(_) => "invalid".to_owned(),
            }
        });
    }
}
