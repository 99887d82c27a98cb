//! The one reader of durations, in options and in the settings that only pgherd has.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

use super::parameters::units;

/// Reads a duration with a unit, as PostgreSQL writes it (`90s`, `5min`) or as people do (`5m`, `1h30m`, `2 hours`).
/// A day has 24 hours.
pub fn with_unit(text: &str) -> Option<Duration> {
    let text = Some(text.trim()).filter(|text| text.ends_with(|c: char| c.is_ascii_alphabetic()))?;
    if let Some(seconds) = units::real(text, Some("s")) {
        return Duration::try_from_secs_f64(seconds).ok();
    }
    let span: Span = text.to_lowercase().parse().ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

/// The same, or a number of seconds.
pub fn or_seconds(text: &str) -> Option<Duration> {
    with_unit(text).or_else(|| Duration::try_from_secs_f64(units::real(text.trim(), Some("s"))?).ok())
}
