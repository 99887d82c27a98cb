//! Dates, times and intervals as objects of Python's module `datetime`.

use super::{PythonObject, Value};
use pgherd_config::schema::python::repr_text;

/// Parses `2026-11-20` to year, month, day. `None`: another format (setting `DateStyle`).
fn day(text: &str) -> Option<(u32, u32, u32)> {
    let mut parts = text.split('-');
    let mut number = |digits| {
        let part = parts.next()?;
        (part.len() == digits && part.bytes().all(|b| b.is_ascii_digit())).then(|| part.parse().ok()).flatten()
    };
    let found = (number(4)?, number(2)?, number(2)?);
    parts.next().is_none().then_some(found)
}

/// Parses `12:00:01.5` to hours, minutes, seconds, microseconds.
fn clock(text: &str) -> Option<(u32, u32, u32, u32)> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let mut parts = whole.split(':').map(|part| part.parse().ok());
    let found = (parts.next()??, parts.next()??, parts.next()??, micros(fraction)?);
    parts.next().is_none().then_some(found)
}

fn micros(fraction: &str) -> Option<u32> {
    if fraction.len() > 6 || !fraction.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    format!("{fraction:0<6}").parse().ok()
}

/// A time of day as `isoformat` returns it.
fn clock_text((hour, minute, second, micro): (u32, u32, u32, u32)) -> String {
    let fraction = if micro == 0 { String::new() } else { format!(".{micro:06}") };
    format!("{hour:02}:{minute:02}:{second:02}{fraction}")
}

/// A time of day as constructor arguments, without trailing zeros.
fn clock_arguments((hour, minute, second, micro): (u32, u32, u32, u32)) -> String {
    match (second, micro) {
        (0, 0) => format!("{hour}, {minute}"),
        (_, 0) => format!("{hour}, {minute}, {second}"),
        _ => format!("{hour}, {minute}, {second}, {micro}"),
    }
}

/// Splits `12:00:00+02:30` before the sign of the UTC offset.
fn offset(text: &str) -> Option<(&str, &str)> {
    let at = text.rfind(['+', '-'])?;
    Some(text.split_at(at))
}

/// A UTC offset with minutes: `+02` becomes `+02:00`.
fn offset_text(offset: &str) -> String {
    if offset.contains(':') { offset.to_owned() } else { format!("{offset}:00") }
}

fn offset_seconds(offset: &str) -> Option<i64> {
    let mut parts = offset[1..].split(':').map(|part| part.parse::<i64>().ok());
    let (hours, minutes, seconds) =
        (parts.next()??, parts.next().unwrap_or(Some(0))?, parts.next().unwrap_or(Some(0))?);
    let all = hours * 3600 + minutes * 60 + seconds;
    Some(if offset.starts_with('-') { -all } else { all })
}

fn object(shown: String, constructor: String, class: &'static str) -> Value {
    let is_in_yaml = matches!(class, "date" | "datetime");
    Value::Object(PythonObject { shown, constructor, class, is_in_yaml })
}

/// The value for dates that Python cannot represent: before year 1 or after year 9999. `None` for other texts.
fn out_of_range(what: &str, text: &str) -> Option<Value> {
    let quoted = repr_text(text);
    let is_long = text.split([' ', '-']).next().is_some_and(|year| year.len() > 4 && year.parse::<u64>().is_ok());
    if text == "infinity" || (is_long && !text.ends_with("BC")) {
        return Some(Value::Unrepresentable(text.to_owned(), format!("{what} too large (after year 10K): {quoted}")));
    }
    let is_small = text == "-infinity" || text.ends_with("BC");
    is_small.then(|| Value::Unrepresentable(text.to_owned(), format!("{what} too small (before year 1): {quoted}")))
}

pub(super) fn date(text: &str) -> Option<Value> {
    let Some((year, month, day)) = day(text) else { return out_of_range("date", text) };
    Some(object(text.to_owned(), format!("datetime.date({year}, {month}, {day})"), "date"))
}

pub(super) fn time(text: &str) -> Option<Value> {
    let at = clock(text)?;
    if at.0 > 23 {
        let why = format!("can't parse time {}: hour must be in 0..23", repr_text(text));
        return Some(Value::Unrepresentable(text.to_owned(), why));
    }
    Some(object(clock_text(at), format!("datetime.time({})", clock_arguments(at)), "time"))
}

pub(super) fn timetz(text: &str) -> Option<Value> {
    let (time, zone) = offset(text)?;
    let at = clock(time)?;
    if at.0 > 23 {
        let why = format!("can't parse timetz {}: hour must be in 0..23", repr_text(text));
        return Some(Value::Unrepresentable(text.to_owned(), why));
    }
    let seconds = offset_seconds(zone)?;
    let zone_constructor = match seconds {
        0 => "datetime.timezone.utc".to_owned(),
        _ => format!("datetime.timezone({})", delta_constructor(i128::from(seconds) * 1_000_000)),
    };
    let constructor = format!("datetime.time({}, tzinfo={zone_constructor})", clock_arguments(at));
    Some(object(format!("{}{}", clock_text(at), offset_text(zone)), constructor, "time"))
}

pub(super) fn timestamp(text: &str) -> Option<Value> {
    datetime(text, "", "").or_else(|| out_of_range("timestamp", text))
}

pub(super) fn timestamptz(text: &str, zone: &str) -> Option<Value> {
    let known = || {
        let (_, time) = text.split_once(' ')?;
        let (_, offset_part) = offset(time)?;
        let bare = text.strip_suffix(offset_part)?;
        datetime(bare, &offset_text(offset_part), &format!(", tzinfo=zoneinfo.ZoneInfo(key='{zone}')"))
    };
    known().or_else(|| out_of_range("timestamp", text))
}

fn datetime(bare: &str, offset_part: &str, zone: &str) -> Option<Value> {
    let (date, time) = bare.split_once(' ')?;
    let ((year, month, day), at) = (day(date)?, clock(time)?);
    let shown = format!("{date} {}{offset_part}", clock_text(at));
    let constructor = format!("datetime.datetime({year}, {month}, {day}, {}{zone})", clock_arguments(at));
    Some(object(shown, constructor, "datetime"))
}

/// Parses the server's default format: `1 year 2 mons -3 days 04:05:06.7`. psycopg counts 30 days per month and 365 per
/// year.
pub(super) fn interval(text: &str) -> Option<Value> {
    const DAY: i128 = 86_400_000_000;
    let mut total: i128 = 0;
    let mut words = text.split(' ').peekable();
    while let Some(word) = words.next() {
        if word.contains(':') {
            let (is_negative, bare) = word.strip_prefix('-').map_or((false, word), |bare| (true, bare));
            let (hours, rest) = bare.trim_start_matches('+').split_once(':')?;
            let (_, minute, second, micro) = clock(&format!("0:{rest}"))?;
            let seconds = hours.parse::<i128>().ok()? * 3600 + i128::from(minute) * 60 + i128::from(second);
            let time = seconds * 1_000_000 + i128::from(micro);
            total += if is_negative { -time } else { time };
            continue;
        }
        let number: i128 = word.parse().ok()?;
        let days = match words.next()?.trim_end_matches('s') {
            "year" => 365,
            "mon" => 30,
            "day" => 1,
            _ => return None,
        };
        total += number * days * DAY;
    }
    Some(object(delta_text(total), delta_constructor(total), "timedelta"))
}

/// Splits microseconds into days, seconds and microseconds. As in Python's `timedelta`, only days can be negative.
fn parts(total: i128) -> (i128, i128, i128) {
    let micro = total.rem_euclid(1_000_000);
    let seconds = total.div_euclid(1_000_000);
    (seconds.div_euclid(86_400), seconds.rem_euclid(86_400), micro)
}

fn delta_text(total: i128) -> String {
    let (days, seconds, micro) = parts(total);
    let days = match days {
        0 => String::new(),
        1 | -1 => format!("{days} day, "),
        _ => format!("{days} days, "),
    };
    let fraction = if micro == 0 { String::new() } else { format!(".{micro:06}") };
    format!("{days}{}:{:02}:{:02}{fraction}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

fn delta_constructor(total: i128) -> String {
    let (days, seconds, micro) = parts(total);
    let named = [("days", days), ("seconds", seconds), ("microseconds", micro)];
    let given: Vec<String> = named.iter().filter(|(_, n)| *n != 0).map(|(name, n)| format!("{name}={n}")).collect();
    let given = if given.is_empty() { "0".to_owned() } else { given.join(", ") };
    format!("datetime.timedelta({given})")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn both(value: Option<Value>) -> (String, String) {
        let value = value.unwrap();
        (value.str(), value.repr())
    }

    #[test]
    fn dates_and_times() {
        let (shown, constructor) = both(timestamptz("2026-11-20 15:01:00.5+05:30", "Asia/Kolkata"));
        assert_eq!(shown, "2026-11-20 15:01:00.500000+05:30");
        let expected =
            "datetime.datetime(2026, 11, 20, 15, 1, 0, 500000, tzinfo=zoneinfo.ZoneInfo(key='Asia/Kolkata'))";
        assert_eq!(constructor, expected);
        assert_eq!(both(timestamptz("2026-11-20 15:01:00-03", "x")).0, "2026-11-20 15:01:00-03:00");
        assert_eq!(both(date("2026-01-02")).1, "datetime.date(2026, 1, 2)");
        assert_eq!(both(timetz("12:00:00+02")).0, "12:00:00+02:00");
        let value = date("infinity").unwrap();
        assert_eq!(value.error_message(), Some("date too large (after year 10K): 'infinity'"));
        let value = timestamp("0044-03-15 12:00:00 BC").unwrap();
        assert_eq!(value.error_message(), Some("timestamp too small (before year 1): '0044-03-15 12:00:00 BC'"));
        // A date in another `DateStyle`.
        assert_eq!(date("20.11.2026"), None);
    }

    #[test]
    fn intervals() {
        let shown = |text| both(interval(text)).0;
        assert_eq!(shown("1 year 2 mons -3 days 04:05:06.7"), "422 days, 4:05:06.700000");
        assert_eq!(shown("-01:00:00"), "-1 day, 23:00:00");
        assert_eq!(shown("00:00:00"), "0:00:00");
        assert_eq!(shown("100:00:00"), "4 days, 4:00:00");
        assert_eq!(both(interval("1 day 02:00:00")).1, "datetime.timedelta(days=1, seconds=7200)");
    }
}
