//! Formats one event as a log line: `log.format`, `log.dateformat`, `log.type`, `log.static_fields`.
//!
//! Messages contain text from clients, from the DCS and from PostgreSQL. So that such text cannot forge log lines,
//! every value in a plain line is escaped; JSON escapes control characters itself. Only a traceback has several lines.

use std::fmt;

use jiff::{Timestamp, ZonedDateTime};
use serde_json::{Map, Value, json};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};
use tracing_subscriber::filter::Targets;

use crate::cycle::task::{causes, chain};
use pgherd_cluster::printable;
use pgherd_config::LogConfig;
use pgherd_io::clock::local_now;

use super::names::{logger, targets};

const DEFAULT_PATTERN: &str = "%(asctime)s %(levelname)s: %(message)s";

/// The field that marks an error as critical, a level that `tracing` does not have. The agent ends after such an error.
const CRITICAL: &str = "critical";
/// Fields that are not appended to a plain line, because they are for machines or part of the traceback.
const OMITTED_FIELDS: [&str; 4] = ["error", "rule", CRITICAL, BACKTRACE];
/// The stack trace of a panic.
const BACKTRACE: &str = "backtrace";

pub(super) struct LogRecord {
    pub(super) message: String,
    fields: Map<String, Value>,
    /// The text of the logged error, followed by those of its causes.
    causes: Vec<String>,
    level: Level,
    target: String,
    file: Option<&'static str>,
    line: u32,
}

impl LogRecord {
    pub(super) fn of(event: &Event<'_>) -> Self {
        let metadata = event.metadata();
        let mut record = Self {
            message: String::new(),
            fields: Map::new(),
            causes: Vec::new(),
            level: *metadata.level(),
            target: metadata.target().to_owned(),
            file: metadata.file(),
            line: metadata.line().unwrap_or_default(),
        };
        event.record(&mut record);
        record
    }

    /// Creates a warning of the log itself.
    pub(super) fn warning(target: &str, message: String) -> Self {
        let (level, target) = (Level::WARN, target.to_owned());
        Self { message, fields: Map::new(), causes: Vec::new(), level, target, file: Some(file!()), line: line!() }
    }

    fn put(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            ("message", other) => self.message = other.to_string(),
            (name, value) => {
                self.fields.insert(name.to_owned(), value);
            }
        }
    }

    /// Whether this is a warning or an error.
    pub(super) fn is_warning(&self) -> bool {
        self.level <= Level::WARN
    }

    fn is_critical(&self) -> bool {
        self.level == Level::ERROR && self.fields.get(CRITICAL) == Some(&Value::Bool(true))
    }

    fn level_name(&self) -> &'static str {
        match self.level {
            _ if self.is_critical() => "CRITICAL",
            Level::ERROR => "ERROR",
            Level::WARN => "WARNING",
            Level::INFO => "INFO",
            _ => "DEBUG",
        }
    }

    fn level_number(&self) -> u32 {
        match self.level {
            _ if self.is_critical() => 50,
            Level::ERROR => 40,
            Level::WARN => 30,
            Level::INFO => 20,
            _ => 10,
        }
    }

    fn module(&self) -> &str {
        self.target.trim_start_matches("pgherd_").rsplit("::").next().unwrap_or_default()
    }

    /// Returns the message with all further fields appended, for plain lines.
    pub(super) fn text(&self) -> String {
        let mut text = self.message.clone();
        let shown = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        if let Some(error) = self.fields.get("error") {
            text.push_str(": ");
            text.push_str(&shown(error));
        }
        let others = self.fields.iter().filter(|(name, _)| !OMITTED_FIELDS.contains(&name.as_str()));
        let others: Vec<String> = others.map(|(name, value)| format!("{name}: {}", shown(value))).collect();
        if !others.is_empty() {
            text.push_str(&format!(" ({})", others.join(", ")));
        }
        text
    }

    /// Returns the traceback: source location, rule, error and causes.
    fn trace(&self) -> String {
        let place = (self.file.unwrap_or("?"), self.line, logger(&self.target));
        let mut lines = vec![format!("  at {}:{} ({})", place.0, place.1, place.2)];
        if let Some(rule) = self.fields.get("rule") {
            lines.push(format!("  in rule {rule}"));
        }
        for (i, cause) in self.causes.iter().enumerate() {
            let cause = printable::line(cause);
            lines.push(format!("  {}: {cause}", if i == 0 { "error" } else { "caused by" }));
        }
        let calls = self.fields.get(BACKTRACE).and_then(Value::as_str);
        lines.extend(calls.map(|calls| printable::message(calls).into_owned()));
        lines.join("\n")
    }
}

impl Visit for LogRecord {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        if field.name() == "error" {
            self.causes = vec![text.clone()];
        }
        self.put(field, json!(text));
    }

    fn record_error(&mut self, field: &Field, error: &(dyn std::error::Error + 'static)) {
        self.causes = causes(error);
        self.put(field, json!(chain(error)));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "error" {
            self.causes = vec![value.to_owned()];
        }
        self.put(field, json!(value));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, json!(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, json!(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, json!(value));
    }
}

/// The configured format.
pub(super) struct Format {
    is_json: bool,
    pattern: String,
    /// For JSON: each field and its name in the output.
    fields: Vec<(String, String)>,
    dateformat: Option<String>,
    static_fields: Map<String, Value>,
    /// With `log.traceback_level: debug`: the loggers that log debug lines, which are the ones that log tracebacks.
    debug_loggers: Option<Targets>,
    began: Timestamp,
}

impl Format {
    /// Creates the format. Also returns warnings about invalid settings.
    pub(super) fn new(config: &LogConfig) -> (Self, Vec<String>) {
        let mut warnings = Vec::new();
        let pattern = match &config.format {
            Value::String(text) => text.clone(),
            other => {
                if !config.is_json {
                    let kind = if other.is_array() { "list" } else { "value of another type" };
                    warnings
                        .push(format!("Expected log format to be a string when log type is plain, but got \"{kind}\""));
                }
                DEFAULT_PATTERN.to_owned()
            }
        };
        let fields: Vec<_> = match &config.format {
            Value::Array(items) => items.iter().flat_map(json_fields).collect(),
            _ => pattern_fields(&pattern),
        };
        let fields = if fields.is_empty() { pattern_fields(DEFAULT_PATTERN) } else { fields };
        let now = local_now();
        let dateformat = config.dateformat.clone().filter(|text| match jiff::fmt::strtime::format(text, &now) {
            Ok(_) => true,
            Err(error) => {
                warnings.push(format!("log.dateformat '{text}' is no strftime format, the default is used: {error}"));
                false
            }
        });
        let (is_json, static_fields) = (config.is_json, config.static_fields.clone());
        let debug_loggers = config.is_traced_in_debug.then(|| targets(config));
        (Self { is_json, pattern, fields, dateformat, static_fields, debug_loggers, began: now.timestamp() }, warnings)
    }

    pub(super) fn line(&self, now: &ZonedDateTime, record: &LogRecord) -> String {
        let value = |name: &str| self.value(name, now, record);
        let trace = self.shows_trace(record).then(|| record.trace());
        if !self.is_json {
            let shown = |name: &str| match value(name)? {
                Value::String(text) => Some(Value::String(printable::line(&text).into_owned())),
                other => Some(other),
            };
            let line = fill(&self.pattern, &shown);
            return match trace {
                Some(trace) => format!("{line}\n{trace}"),
                None => line,
            };
        }
        let mut line = Map::new();
        for (field, name) in &self.fields {
            line.insert(name.clone(), value(field).unwrap_or(Value::Null));
        }
        line.extend(self.static_fields.clone());
        if let Some(trace) = trace {
            line.entry("exc_info").or_insert_with(|| trace.into());
        }
        for (name, value) in record.fields.iter().filter(|(name, _)| ![BACKTRACE, CRITICAL].contains(&name.as_str())) {
            line.entry(name).or_insert_with(|| value.clone());
        }
        // JSON does not escape C1 control characters and those that change the direction of text.
        printable::line(&Value::Object(line).to_string()).into_owned()
    }

    /// `log.traceback_level`: errors get a traceback; at level `DEBUG` only those of loggers that log debug lines.
    fn shows_trace(&self, record: &LogRecord) -> bool {
        let is_shown = |debug_loggers: &Targets| debug_loggers.would_enable(&record.target, &Level::DEBUG);
        record.level == Level::ERROR && !record.causes.is_empty() && self.debug_loggers.as_ref().is_none_or(is_shown)
    }

    fn asctime(&self, now: &ZonedDateTime) -> String {
        let own = self.dateformat.as_ref().and_then(|format| jiff::fmt::strtime::format(format, now).ok());
        let millis = now.timestamp().as_millisecond().rem_euclid(1000);
        own.unwrap_or_else(|| format!("{},{millis:03}", now.strftime("%Y-%m-%d %H:%M:%S")))
    }

    fn value(&self, name: &str, now: &ZonedDateTime, record: &LogRecord) -> Option<Value> {
        let millis = now.timestamp().as_millisecond();
        Some(match name {
            "asctime" => json!(self.asctime(now)),
            "levelname" => json!(record.level_name()),
            "levelno" => json!(record.level_number()),
            "message" if self.is_json => json!(record.message),
            "message" => json!(record.text()),
            "name" => json!(logger(&record.target)),
            "pathname" => json!(record.file.unwrap_or_default()),
            "filename" => json!(record.file.and_then(|file| file.rsplit('/').next()).unwrap_or_default()),
            "module" | "funcName" => json!(record.module()),
            "lineno" => json!(record.line),
            "process" => json!(std::process::id()),
            "processName" => json!("MainProcess"),
            "thread" => json!(0),
            "threadName" => json!(std::thread::current().name().unwrap_or("MainThread")),
            // Rounded to milliseconds, like the other fields.
            "created" => json!(millis as f64 / 1000.0),
            "msecs" => json!(millis.rem_euclid(1000)),
            "relativeCreated" => json!(millis - self.began.as_millisecond()),
            _ => return None,
        })
    }
}

fn json_fields(item: &Value) -> Vec<(String, String)> {
    match item {
        Value::String(name) => vec![(name.clone(), name.clone())],
        Value::Object(map) => {
            map.iter().filter_map(|(field, name)| Some((field.clone(), name.as_str()?.to_owned()))).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the fields that a plain pattern contains.
fn pattern_fields(pattern: &str) -> Vec<(String, String)> {
    let names = pattern.match_indices("%(").filter_map(|(at, _)| Some(placeholder(&pattern[at + 1..])?.0));
    names.map(|name| (name.to_owned(), name.to_owned())).collect()
}

/// Replaces placeholders such as `%(name)s`, `%(name)-8s`, `%(name).3f`. An unknown field becomes an empty text.
fn fill(pattern: &str, value: &dyn Fn(&str) -> Option<Value>) -> String {
    let mut line = String::with_capacity(pattern.len() + 80);
    let mut rest = pattern;
    while let Some(at) = rest.find('%') {
        line.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('%') {
            line.push('%');
            rest = after;
            continue;
        }
        let Some((name, spec, after)) = placeholder(rest) else {
            line.push('%');
            continue;
        };
        line.push_str(&spec.of(&value(name).unwrap_or(Value::String(String::new()))));
        rest = after;
    }
    line.push_str(rest);
    line
}

/// The part of a placeholder after the name, as in Python's `%` operator.
#[derive(Debug, PartialEq, Eq)]
struct FieldFormat {
    is_left: bool,
    is_zero_filled: bool,
    sign: Option<char>,
    width: usize,
    precision: Option<usize>,
    conversion: char,
}

/// Upper limit for width and precision, so that a typing error does not cost memory.
const MAX_WIDTH: usize = 500;

/// Parses `(name)`, flags, width, precision and one conversion letter. Returns the name, the format and the rest.
fn placeholder(text: &str) -> Option<(&str, FieldFormat, &str)> {
    let (name, after) = text.strip_prefix('(')?.split_once(')')?;
    let number_end = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let flags_end = after.find(|c| !"-+ 0#".contains(c))?;
    let (flags, rest) = after.split_at(flags_end);
    let (width, rest) = rest.split_at(number_end(rest));
    let (precision, rest) = match rest.strip_prefix('.') {
        None => (None, rest),
        Some(rest) => {
            let (digits, rest) = rest.split_at(number_end(rest));
            (Some(digits.parse().unwrap_or(0).min(MAX_WIDTH)), rest)
        }
    };
    let conversion = rest.chars().next().filter(char::is_ascii_alphabetic)?;
    let spec = FieldFormat {
        is_left: flags.contains('-'),
        is_zero_filled: flags.contains('0') && !flags.contains('-'),
        sign: ['+', ' '].into_iter().find(|sign| flags.contains(*sign)),
        width: width.parse().unwrap_or(0).min(MAX_WIDTH),
        precision,
        conversion,
    };
    Some((name, spec, &rest[1..]))
}

impl FieldFormat {
    fn of(&self, value: &Value) -> String {
        let number = value.as_f64().map(|number| self.number(number)).filter(|_| self.conversion != 's');
        let (width, is_number) = (self.width, number.is_some());
        let text = number.unwrap_or_else(|| {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            match self.precision {
                Some(precision) => text.chars().take(precision).collect(),
                None => text,
            }
        });
        if self.is_left {
            format!("{text:<width$}")
        } else if self.is_zero_filled && is_number {
            let (sign, digits) = text.split_at(text.len() - text.trim_start_matches(['+', '-', ' ']).len());
            format!("{sign}{digits:0>rest$}", rest = width.saturating_sub(sign.len()))
        } else {
            format!("{text:>width$}")
        }
    }

    fn number(&self, number: f64) -> String {
        let whole = number as i64;
        let text = match self.conversion {
            'f' | 'F' => format!("{number:.precision$}", precision = self.precision.unwrap_or(6)),
            'e' | 'E' | 'g' | 'G' => number.to_string(),
            'x' => format!("{whole:x}"),
            'X' => format!("{whole:X}"),
            'o' => format!("{whole:o}"),
            _ => whole.to_string(),
        };
        match self.sign.filter(|_| number >= 0.0) {
            Some(sign) => format!("{sign}{text}"),
            None => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn value(name: &str) -> Option<Value> {
        match name {
            "levelname" => Some(json!("INFO")),
            "message" => Some(json!("hello %s")),
            "lineno" => Some(json!(7)),
            "created" => Some(json!(1.5)),
            _ => None,
        }
    }

    #[test]
    fn patterns_are_filled_and_unknown_fields_are_empty() {
        let cases = [
            ("%(levelname)s: %(message)s", "INFO: hello %s"),
            ("%(levelname)-8s|%(lineno)4d|%(nonsense)s|%%|%", "INFO    |   7||%|%"),
            ("%(levelname)8.2s|%(lineno)04d|%(lineno)+d|%(lineno)s", "      IN|0007|+7|7"),
            ("%(created).3f|%(created)f|%(created)d|%(lineno)x", "1.500|1.500000|1|7"),
            ("%(lineno)é|%(lineno|%(levelname)", "%(lineno)é|%(lineno|%(levelname)"),
        ];
        for (pattern, expected) in cases {
            assert_eq!(fill(pattern, &value), expected, "{pattern}");
        }
    }

    fn format(log: &str) -> (Format, Vec<String>) {
        let text = format!(
            "scope: a\nname: b\nrestapi: {{listen: 'a:1'}}\npostgresql: {{listen: 'a:1', data_dir: d}}\nlog: {log}\n"
        );
        let files = [("node.yml".to_owned(), text)];
        let (local, _) = pgherd_config::LocalConfig::build(&files, &std::collections::BTreeMap::new()).unwrap();
        Format::new(&local.log)
    }

    fn line(log: &str) -> String {
        let now: ZonedDateTime = "2026-01-31T12:00:00.123+01:00[+01:00]".parse().unwrap();
        let mut record = LogRecord::warning("pgherd_api::server", "it's \"so\"".to_owned());
        record.fields.insert("rule".to_owned(), json!(7));
        format(log).0.line(&now, &record)
    }

    #[test]
    fn plain_lines() {
        assert_eq!(line("{}"), "2026-01-31 12:00:00,123 WARNING: it's \"so\"");
        let log = "{format: '%(asctime)s [%(name)s] %(levelname)-8s %(message)s', dateformat: '%d.%m.%y %H%z'}";
        assert_eq!(line(log), "31.01.26 12+0100 [patroni.api] WARNING  it's \"so\"");
    }

    #[test]
    fn an_error_that_ends_the_agent_is_critical() {
        let now: ZonedDateTime = "2026-01-31T12:00:00.123+01:00[+01:00]".parse().unwrap();
        let mut record = LogRecord::warning("pgherd_agent::lifecycle", "the end".to_owned());
        record.level = Level::ERROR;
        let written = |record: &LogRecord, log: &str| format(log).0.line(&now, record);
        assert_eq!(written(&record, "{}"), "2026-01-31 12:00:00,123 ERROR: the end");
        record.fields.insert(CRITICAL.to_owned(), json!(true));
        assert_eq!(written(&record, "{}"), "2026-01-31 12:00:00,123 CRITICAL: the end");
        let log = "{type: json, format: [levelname, levelno, message]}";
        assert_eq!(written(&record, log), r#"{"levelname":"CRITICAL","levelno":50,"message":"the end"}"#);
    }

    #[test]
    fn json_lines_with_renamed_and_static_fields() {
        let log = "{type: json, format: [asctime, {levelname: level}, {message: msg}, name, nonsense], \
                   static_fields: {app: db, n: 1}}";
        assert_eq!(
            line(log),
            r#"{"asctime":"2026-01-31 12:00:00,123","level":"WARNING","msg":"it's \"so\"","name":"patroni.api","nonsense":null,"app":"db","n":1,"rule":7}"#
        );
        assert_eq!(
            line("{type: json, format: '%(levelname)s %(msecs)03d'}"),
            r#"{"levelname":"WARNING","msecs":123,"rule":7}"#
        );
    }

    #[derive(Debug, thiserror::Error)]
    #[error("cannot apply it")]
    struct Outer(#[source] std::io::Error);

    fn failure(target: &str, log: &str) -> String {
        let outer = Outer(std::io::Error::other("disk full"));
        let mut record = LogRecord::warning(target, "it stays as it was".to_owned());
        (record.level, record.file, record.line) = (Level::ERROR, Some("src/x.rs"), 7);
        record.causes = causes(&outer);
        record.fields.insert("error".to_owned(), json!(chain(&outer)));
        record.fields.insert("file".to_owned(), json!("a b"));
        record.fields.insert("rule".to_owned(), json!(3));
        let now: ZonedDateTime = "2026-01-31T12:00:00.123+01:00[+01:00]".parse().unwrap();
        format(log).0.line(&now, &record)
    }

    #[test]
    fn an_error_comes_with_its_trace_as_configured() {
        let line = "2026-01-31 12:00:00,123 ERROR: it stays as it was: cannot apply it: disk full (file: a b)";
        let trace = "  at src/x.rs:7 (patroni.api)\n  in rule 3\n  error: cannot apply it\n  caused by: disk full";
        let with_trace = format!("{line}\n{trace}");
        let target = "pgherd_api::server";
        assert_eq!(failure(target, "{}"), with_trace);
        assert_eq!(failure(target, "{traceback_level: error, level: DEBUG}"), with_trace);
        assert_eq!(failure(target, "{traceback_level: DEBUG}"), line);
        assert_eq!(failure(target, "{traceback_level: debug, level: DEBUG}"), with_trace);
        assert_eq!(failure(target, "{traceback_level: DEBUG, loggers: {patroni.api: DEBUG}}"), with_trace);
        assert_eq!(failure("pgherd_dcs", "{traceback_level: DEBUG, loggers: {patroni.api: DEBUG}}"), line);
        let json: Value = serde_json::from_str(&failure(target, "{type: json, format: [message]}")).unwrap();
        let wanted = json!({"message": "it stays as it was", "exc_info": trace, "file": "a b", "rule": 3,
            "error": "cannot apply it: disk full"});
        assert_eq!(json, wanted);
        let hidden: Value = serde_json::from_str(&failure(target, "{type: json, traceback_level: DEBUG}")).unwrap();
        assert!(hidden.get("exc_info").is_none() && hidden["error"] == "cannot apply it: disk full");
    }

    #[test]
    fn a_plain_line_contains_all_fields() {
        let mut record = LogRecord::warning("pgherd_api", "an entry is left out".to_owned());
        record.fields.insert("entry".to_owned(), json!("300.1.1.1"));
        record.fields.insert("count".to_owned(), json!(2));
        record.fields.insert("rule".to_owned(), json!(3));
        assert_eq!(record.text(), "an entry is left out (entry: 300.1.1.1, count: 2)");
    }

    #[test]
    fn foreign_text_cannot_forge_lines_or_control_a_terminal() {
        let text = "switchover: leader is \u{1b}[31mn2\n2026-12-01 15:59:00,000 ERROR: FORGED\r\u{9b}2J\u{202e}";
        let mut record = LogRecord::warning("pgherd_api", text.to_owned());
        for name in ["error", "entry"] {
            record.fields.insert(name.to_owned(), json!(text));
        }
        (record.level, record.causes) = (Level::ERROR, vec![text.to_owned(), text.to_owned()]);
        let now: ZonedDateTime = "2026-01-31T12:00:00.123+01:00[+01:00]".parse().unwrap();
        for log in ["{}", "{format: '%(message)s'}", "{dateformat: '%Y'}"] {
            let line = format(log).0.line(&now, &record);
            assert!(!line.contains(|c| printable::is_control_code(c) && c != '\n'), "{line:?}");
            // The message and three lines of traceback: location, error and cause.
            assert_eq!(line.lines().count(), 4, "{line}");
            assert!(line.lines().skip(1).all(|line| line.starts_with("  ")), "{line}");
            assert!(line.contains("n2\\n2026-12-01"), "{line}");
        }
        let line = format("{type: json}").0.line(&now, &record);
        assert!(!line.contains(printable::is_control_code), "{line:?}");
    }

    #[test]
    fn invalid_settings_are_reported() {
        let (format, warnings) = format("{format: [message], dateformat: '%!'}");
        assert_eq!(format.pattern, DEFAULT_PATTERN);
        assert!(format.dateformat.is_none());
        assert!(warnings[0].contains("to be a string when log type is plain"), "{warnings:?}");
        assert!(warnings[1].contains("log.dateformat '%!'"), "{warnings:?}");
    }

    proptest! {
        #[test]
        fn no_pattern_panics(pattern in "(%|\\(|\\)|lineno|created|[-+ 0#]|[0-9.]|[sdfxé]){0,16}") {
            fill(&pattern, &value);
            pattern_fields(&pattern);
        }
    }
}
