//! Formats sizes, durations, versions and similar values as text.

use std::fmt::Display;

use serde_json::Value;

use pgherd_cluster::{CopyProgress, WITNESSED};

use super::NO_ANSWER;

/// One cell of a table. `None` is an empty cell.
pub type Cell = Option<Value>;

/// The text of a cell: a string without quotes, any other value as JSON.
pub fn cell_text(cell: &Cell) -> String {
    match cell {
        None => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// A number with its noun: `1 member`, `3 members`.
pub fn counted<N: Display + PartialEq + From<u8>>(number: N, noun: &str) -> String {
    let plural = if number == N::from(1) { "" } else { "s" };
    format!("{number} {noun}{plural}")
}

/// A clause about the state of a member or of its server: `node1 is stopped`, `node1 could not start`.
pub fn in_state(who: &str, state: &str) -> String {
    match (state, state.strip_suffix(" failed")) {
        ("", _) => format!("{who} is in an unknown state"),
        (NO_ANSWER, _) => format!("{who} does not answer"),
        ("crashed", _) => format!("{who} has crashed"),
        (_, Some(what @ ("start" | "restart" | "stop"))) => format!("{who} could not {what}"),
        (_, Some(what)) => format!("{who} has failed: {what}"),
        (state, None) => format!("{who} is {state}"),
    }
}

/// Formats a number of bytes with PostgreSQL's units (1 kB is 1024 bytes): `512 kB`, `1.5 MB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "kB", "MB", "GB", "TB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    // From here on, the value would be rounded to 1024.
    while value >= 1023.5 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    let text = if unit == 0 || value >= 10.0 { format!("{value:.0}") } else { format!("{value:.1}") };
    format!("{text} {}", UNITS[unit])
}

/// Formats a short duration: `0.21 s`, `19.8 s`, `3 min`.
pub fn pause(ms: u64) -> String {
    match ms {
        ..9_995 => format!("{:.2} s", ms as f64 / 1e3),
        9_995..119_950 => format!("{:.1} s", ms as f64 / 1e3),
        _ => span(i64::try_from(ms / 1000).unwrap_or(i64::MAX)),
    }
}

/// Formats a duration in seconds with its largest suitable unit: `90 s`, `12 min`, `3 h`, `2 days`.
pub fn span(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{} s", seconds.max(0)),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats what a leader reports of its witnesses: `on`, or `off: there is no other member`.
pub fn fast_failover(state: &str) -> String {
    if state == WITNESSED { state.to_owned() } else { format!("off: {state}") }
}

/// Formats the progress of a copy: `42 % of 10 GB, 120 MB/s, 50 s left`. Unknown values are left out.
pub fn copied(progress: &CopyProgress) -> String {
    let mut text = format!("{} %", progress.percent);
    if let Some(total) = progress.total_bytes {
        text += &format!(" of {}", bytes(total));
    }
    if let Some(rate) = progress.bytes_per_second {
        text += &format!(", {}/s", bytes(rate));
    }
    if let Some(left) = progress.seconds_left {
        text += &format!(", {} left", span(i64::try_from(left).unwrap_or(i64::MAX)));
    }
    text
}

/// Formats PostgreSQL's `server_version_num`: `150018` is 15.18, `90624` is 9.6.24.
pub fn server_version(number: u32) -> String {
    if number >= 100_000 {
        format!("{}.{}", number / 10_000, number % 10_000)
    } else {
        format!("{}.{}.{}", number / 10_000, number / 100 % 100, number % 100)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_thing_has_no_plural() {
        assert_eq!([0_usize, 1, 2].map(|number| counted(number, "day")), ["0 days", "1 day", "2 days"]);
    }

    #[test]
    fn states_are_clauses() {
        let seen = ["", "no answer", "crashed", "start failed", "initdb failed", "creating replica"]
            .map(|state| in_state("a", state));
        let expected = [
            "a is in an unknown state",
            "a does not answer",
            "a has crashed",
            "a could not start",
            "a has failed: initdb",
            "a is creating replica",
        ];
        assert_eq!(seen, expected);
    }

    #[test]
    fn units() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(524_288), "512 kB");
        assert_eq!(bytes(1_572_864), "1.5 MB");
        assert_eq!([1_023, 1_048_063, 1_048_064, (1 << 30) - 1].map(bytes), ["1023 B", "1023 kB", "1.0 MB", "1.0 GB"]);
        assert_eq!(bytes(63_000_000), "60 MB");
        assert_eq!([207, 9_999, 19_840, 180_000].map(pause), ["0.21 s", "10.0 s", "19.8 s", "3 min"]);
    }

    #[test]
    fn progress_of_a_copy() {
        let (total_bytes, bytes_per_second) = (Some(10 << 30), Some(120 << 20));
        let progress = CopyProgress { percent: 42, total_bytes, bytes_per_second, ..CopyProgress::default() };
        assert_eq!(copied(&CopyProgress { seconds_left: Some(50), ..progress }), "42 % of 10 GB, 120 MB/s, 50 s left");
        assert_eq!(copied(&progress), "42 % of 10 GB, 120 MB/s");
        assert_eq!(copied(&CopyProgress { percent: 7, ..CopyProgress::default() }), "7 %");
    }

    #[test]
    fn server_versions() {
        assert_eq!(server_version(150_018), "15.18");
        assert_eq!(server_version(90_624), "9.6.24");
    }
}
