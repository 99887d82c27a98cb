//! Reads messages about the server from PostgreSQL's log files, for `pgherdctl incident`.
//!
//! The log also contains statements, and messages with data of users. So only known kinds of messages are returned
//! (`KNOWN`) and those that end a process, never details, hints or statements. They are in English unless `lc_messages`
//! says otherwise; other languages are not recognised.
//!
//! A message is no proof: every user of a database can write one with `RAISE LOG`, and a client also chooses the names
//! that `log_line_prefix` adds.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::event::short;
use pgherd_cluster::redact;

use super::configured;
use super::installation::Installation;

/// How much of the files one request reads, the newest part first.
const MAX_BYTES: u64 = 64 << 20;

/// How much of a record is kept in memory, in bytes. Time, level and message are at its beginning; a statement of any
/// length may follow.
const MAX_RECORD: usize = 64 << 10;

/// Maximum number of messages.
const MAX_MESSAGES: usize = 2_000;

/// The same message within this time is only counted.
const REPEAT_MS: i64 = 10_000;

/// Where the system keeps its time zones.
const ZONES: &str = "/usr/share/zoneinfo";

/// Levels that end a process. Such messages contain names, but no data.
const FINAL_LEVELS: [&str; 2] = ["FATAL", "PANIC"];

/// Other levels.
const LEVELS: [&str; 3] = ["LOG", "WARNING", "ERROR"];

/// How messages of other levels begin if they are about the server.
const KNOWN: [&str; 52] = [
    "aborting any active transactions",
    "all server processes terminated",
    "archive command ",
    "archive recovery complete",
    "archiving write-ahead log file",
    "background worker ",
    "checkpoints are occurring too frequently",
    "consistent recovery state reached",
    "control file ",
    "could not bind ",
    "could not create ",
    "could not extend file",
    "could not fork ",
    "could not fsync file",
    "could not open ",
    "could not read ",
    "could not receive data from WAL stream",
    "could not rename ",
    "could not write ",
    "database system ",
    "entering standby mode",
    "fetching timeline history file",
    "hot standby ",
    "invalid magic number in log segment",
    "invalid page in block",
    "invalid record length at",
    "invalidating obsolete replication slot",
    "invalidating slot ",
    "last completed transaction was at",
    "listening on ",
    "new target timeline is",
    "new timeline ",
    "out of memory",
    "page verification failed",
    "parameter ",
    "pausing at the end of recovery",
    "received ",
    "recovery ",
    "redo ",
    "replication terminated by primary server",
    "restored log file ",
    "selected new timeline ID",
    "server process (PID",
    "shutting down",
    "standby ",
    "started streaming WAL",
    "starting ",
    "syncing data directory",
    "terminating ",
    "unexpected pageaddr",
    "waiting for WAL",
    "WAL receiver process",
];

/// The format of the log files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogFormat {
    Json,
    Csv,
    Stderr,
}

/// The messages of a time span.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerMessages {
    /// Time in milliseconds since the epoch, and text with its level.
    pub messages: Vec<(i64, String)>,
    /// Why some are missing; `None`: all files of that time were read.
    pub problem: Option<String>,
}

/// The log files of a server.
pub struct LogFiles {
    directory: PathBuf,
    /// `log_filename`, with the extension of the format.
    pattern: String,
    format: LogFormat,
    zone: TimeZone,
}

impl LogFiles {
    /// Finds the log files by the configuration of the server, which need not run.
    ///
    /// # Errors
    ///
    /// Fails if the server does not write log files, or if its configuration cannot be read.
    pub async fn find(installation: &Installation) -> Result<Self, String> {
        let cancel = CancellationToken::new();
        let mut values = BTreeMap::new();
        for name in ["logging_collector", "log_destination", "log_directory", "log_filename", "log_timezone"] {
            let value = configured::value(installation, name, &cancel).await.map_err(|error| error.to_string())?;
            values.insert(name, value.ok_or_else(|| format!("the configured value of {name} cannot be read"))?);
        }
        if values["logging_collector"] != "on" {
            return Err(
                "PostgreSQL writes no log files (logging_collector is off), so read `journalctl -u 'pgherd@*'` \
                        on that host. For later reports: `pgherdctl edit-config -p logging_collector=on`, and `roll`"
                    .to_owned(),
            );
        }
        let directory = installation.data_dir().join(&values["log_directory"]);
        Ok(Self::new(
            directory,
            &values["log_filename"],
            &values["log_destination"],
            time_zone(&values["log_timezone"]),
        ))
    }

    fn new(directory: PathBuf, name: &str, destination: &str, zone: TimeZone) -> Self {
        let has = |word: &str| destination.split(',').any(|one| one.trim() == word);
        let (format, extension) = match (has("jsonlog"), has("csvlog")) {
            (true, _) => (LogFormat::Json, Some(".json")),
            (false, true) => (LogFormat::Csv, Some(".csv")),
            (false, false) => (LogFormat::Stderr, None),
        };
        // PostgreSQL replaces `.log` by the extension of the format.
        let pattern = extension.map(|extension| format!("{}{extension}", name.strip_suffix(".log").unwrap_or(name)));
        Self { directory, pattern: pattern.unwrap_or_else(|| name.to_owned()), format, zone }
    }

    /// Reads the messages between two times, in milliseconds since the epoch. Blocks for as long as the disk needs.
    pub fn read(&self, since_ms: i64, until_ms: i64) -> io::Result<ServerMessages> {
        let since = SystemTime::UNIX_EPOCH + Duration::from_millis(u64::try_from(since_ms).unwrap_or_default());
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            // The file may have been removed since, and a link may lead nowhere.
            let Ok(metadata) = fs::metadata(entry.path()) else { continue };
            let is_log = metadata.is_file() && matches(&self.pattern, &entry.file_name().to_string_lossy());
            if is_log && metadata.modified()? >= since {
                files.push((metadata.modified()?, entry.path(), metadata.len()));
            }
        }
        files.sort();
        let (mut found, mut left, mut parts) = (MessageList::default(), MAX_BYTES, Vec::new());
        let mut has_unknown_time = false;
        for (_, path, length) in files.iter().rev() {
            let start = length.saturating_sub(left);
            // A CSV record can contain line breaks, so its start can only be found from the start of the file.
            if start == 0 || self.format != LogFormat::Csv {
                parts.push((path, start));
            }
            if start > 0 {
                found.result.problem =
                    Some(format!("only the last {} MB of PostgreSQL's log were read", MAX_BYTES >> 20));
                break;
            }
            left -= length;
        }
        for (path, start) in parts.into_iter().rev() {
            let mut file = File::open(path)?;
            file.seek(SeekFrom::Start(start))?;
            // Limited, because the server may still write to the file.
            let mut log = BufReader::new(file.take(MAX_BYTES));
            if start > 0 {
                log.skip_until(b'\n')?;
            }
            records(log, self.format == LogFormat::Csv, |record| {
                if let Some((at, level, message)) = self.entry(record)
                    && is_about_server(&level, &message)
                {
                    let Some(at_ms) = self.timestamp(&at) else {
                        has_unknown_time = true;
                        return;
                    };
                    if !(since_ms..=until_ms).contains(&at_ms) {
                        return;
                    }
                    let line = without_value(message.lines().next().unwrap_or_default());
                    found.add(at_ms, short(&redact::text(&format!("{level}: {line}"))));
                }
            })?;
        }
        if has_unknown_time {
            let text = "messages without a date are left out; log_line_prefix needs %m, %t or %n";
            found.result.problem.get_or_insert_with(|| text.to_owned());
        }
        Ok(found.finish())
    }

    /// Time, level and message of a record. `None`: it has none, or continues another one.
    fn entry(&self, record: &str) -> Option<(String, String, String)> {
        match self.format {
            LogFormat::Json => {
                let field = |name: &str| json_field(record, name);
                Some((field("timestamp")?, field("error_severity")?, field("message")?))
            }
            LogFormat::Csv => {
                let fields = csv_fields(record);
                Some((fields.first()?.clone(), fields.get(11)?.clone(), fields.get(13)?.clone()))
            }
            // Further lines of a message begin with a tab.
            LogFormat::Stderr if record.starts_with('\t') => None,
            LogFormat::Stderr => {
                let split = |level: &&'static str| Some((record.split_once(&format!("{level}:  "))?, *level));
                let levels = FINAL_LEVELS.iter().chain(&LEVELS);
                // The level that stands first; others are part of the message.
                let ((prefix, message), level) = levels.filter_map(split).min_by_key(|((at, _), _)| at.len())?;
                Some((prefix.to_owned(), level.to_owned(), message.to_owned()))
            }
        }
    }

    /// Finds a time such as `2026-01-31 12:00:00.123` in a text. The name of the zone after it is ambiguous, so
    /// `log_timezone` decides. The escape `%n` writes seconds since the epoch instead, such as `1797842512.123`.
    fn timestamp(&self, text: &str) -> Option<i64> {
        let since_epoch = text.split(|c: char| !c.is_ascii_digit() && c != '.').find_map(|number| {
            let (seconds, fraction) = number.split_once('.')?;
            let is_time = seconds.len() == 10 && fraction.len() == 3;
            if is_time { format!("{seconds}{fraction}").parse().ok() } else { None }
        });
        if since_epoch.is_some() {
            return since_epoch;
        }
        let time = text.match_indices('-').find_map(|(dash, _)| {
            let start = dash.checked_sub(4)?;
            let seconds = text.get(start..start + 19)?;
            let fraction = text.get(start + 19..start + 23).filter(|rest| rest.starts_with('.')).unwrap_or_default();
            format!("{seconds}{fraction}").parse::<DateTime>().ok()
        })?;
        Some(time.to_zoned_datetime(self.zone.clone()).ok()?.timestamp().as_millisecond())
    }
}

fn is_about_server(level: &str, message: &str) -> bool {
    FINAL_LEVELS.contains(&level) || (LEVELS.contains(&level) && KNOWN.iter().any(|start| message.starts_with(start)))
}

/// The message without the value of a parameter, which may be a secret: extensions and applications have parameters of
/// their own.
pub(crate) fn without_value(message: &str) -> &str {
    const FORMS: [(&str, &str); 2] = [("parameter \"", " changed"), ("invalid value for parameter \"", "")];
    let cut = |(start, end): (&str, &str)| {
        let (name, rest) = message.strip_prefix(start)?.split_once('"')?;
        rest.starts_with(end).then(|| &message[..start.len() + name.len() + 1 + end.len()])
    };
    FORMS.into_iter().find_map(cut).unwrap_or(message)
}

/// The time zone `log_timezone`. Only its own file is read: the whole database would stay in the agent's memory.
fn time_zone(name: &str) -> TimeZone {
    let data = fs::read(Path::new(ZONES).join(name)).ok();
    data.and_then(|data| TimeZone::tzif(name, &data).ok()).unwrap_or(TimeZone::UTC)
}

/// Whether a file name matches `log_filename`, in which `%` and a letter stand for a part of the time.
fn matches(pattern: &str, name: &str) -> bool {
    let mut literals =
        pattern.split('%').enumerate().map(|(i, part)| part.get(usize::from(i > 0)..).unwrap_or_default());
    let Some(mut rest) = name.strip_prefix(literals.next().unwrap_or_default()) else { return false };
    let mut last = "x";
    for literal in literals {
        let Some(at) = rest.find(literal) else { return false };
        (rest, last) = (&rest[at + literal.len()..], literal);
    }
    rest.is_empty() || last.is_empty()
}

/// Calls `add` with the beginning of each record: a line, or in CSV also several lines. A record that the file does not
/// end yet is left out.
fn records(log: impl BufRead, is_csv: bool, mut add: impl FnMut(&str)) -> io::Result<()> {
    let (mut record, mut is_quoted) = (Vec::new(), false);
    for byte in log.bytes() {
        let byte = byte?;
        is_quoted ^= is_csv && byte == b'"';
        if byte == b'\n' && !is_quoted {
            add(&String::from_utf8_lossy(&record));
            record.clear();
        } else if record.len() < MAX_RECORD {
            record.push(byte);
        }
    }
    Ok(())
}

/// Returns a text field of a JSON object whose end may be missing. The search finds no name inside a text, because
/// quotes are escaped there.
fn json_field(object: &str, name: &str) -> Option<String> {
    let (_, value) = object.split_once(&format!("\"{name}\":"))?;
    serde_json::Deserializer::from_str(value).into_iter::<String>().next()?.ok()
}

/// Returns the fields of a CSV record (RFC 4180).
fn csv_fields(record: &str) -> Vec<String> {
    let (mut fields, mut field, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut chars = record.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if is_quoted && chars.peek() == Some(&'"') => {
                chars.next();
                field.push('"');
            }
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => fields.push(std::mem::take(&mut field)),
            c => field.push(c),
        }
    }
    fields.push(field);
    fields
}

/// Collects messages and counts repetitions.
#[derive(Default)]
struct MessageList {
    result: ServerMessages,
    /// How often each message was repeated.
    repeated: Vec<u32>,
    /// The last message with each text.
    last: BTreeMap<String, usize>,
}

impl MessageList {
    fn add(&mut self, at_ms: i64, text: String) {
        if let Some(&index) = self.last.get(&text)
            && at_ms - self.result.messages[index].0 < REPEAT_MS
        {
            self.repeated[index] += 1;
            return;
        }
        if self.result.messages.len() >= MAX_MESSAGES {
            let problem = || format!("PostgreSQL's log has more than {MAX_MESSAGES} messages of this time");
            self.result.problem.get_or_insert_with(problem);
            return;
        }
        self.last.insert(text.clone(), self.result.messages.len());
        self.result.messages.push((at_ms, text));
        self.repeated.push(0);
    }

    fn finish(mut self) -> ServerMessages {
        for ((_, text), count) in self.result.messages.iter_mut().zip(&self.repeated).filter(|(_, count)| **count > 0) {
            text.push_str(&format!(" (repeated {count} times)"));
        }
        self.result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = "2024-01-31 17:02:11.204 CET [7] LOG:  database system is ready to accept connections\n\
        2024-01-31 17:02:12.000 CET [8] app ERROR:  duplicate key value violates unique constraint \"x\"\n\
        2024-01-31 17:02:12.000 CET [8] app DETAIL:  Key (email)=(me@example.com) already exists.\n\
        2024-01-31 17:02:12.000 CET [8] app STATEMENT:  INSERT INTO x VALUES ('secret')\n\
        2024-01-31 17:02:13.000 CET [8] app LOG:  statement: ALTER ROLE a PASSWORD 'secret'\n\
        \t2024-01-31 17:02:13.000 CET [8] FATAL:  forged\n\
        2024-01-31 17:02:14.000 CET [9] FATAL:  sorry, too many clients already\n\
        2024-01-31 17:02:15.000 CET [9] FATAL:  sorry, too many clients already\n\
        2024-01-31 18:02:15.000 CET [9] LOG:  shutting down\n";

    /// 2024-01-31 17:00 CET.
    const START: i64 = 1_706_716_800_000;

    fn read(name: &str, destination: &str, text: &str) -> Vec<(i64, String)> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(name), text).unwrap();
        fs::write(dir.path().join("other-2026.log"), PLAIN).unwrap();
        let files =
            LogFiles::new(dir.path().to_owned(), "pg-%a.log", destination, TimeZone::fixed(jiff::tz::offset(1)));
        let found = files.read(START, START + 3_600_000).unwrap();
        assert_eq!(found.problem, None);
        found.messages.into_iter().map(|(at, text)| (at - START, text)).collect()
    }

    #[test]
    fn only_messages_about_the_server_are_returned() {
        let found = read("pg-Mon.log", "stderr", PLAIN);
        assert_eq!(
            found,
            [
                (131_204, "LOG: database system is ready to accept connections".to_owned()),
                (134_000, "FATAL: sorry, too many clients already (repeated 1 times)".to_owned()),
            ]
        );
    }

    #[test]
    fn csv_and_json_are_read() {
        let record =
            |message: &str| format!("2024-01-31 17:02:11.204 CET,,,7,,a.b,1,,x,,0,LOG,00000,\"{message}\",,,,,\n");
        let forged = record("could not open \"\"a\"\"\n2024-01-31 17:02:13.000 CET,,,8,,,,,,,,FATAL,0,forged,\n");
        let hidden = record("statement: SELECT 'x'\n2024-01-31 17:02:13.000 CET,,,8,,,,,,,,FATAL,0,forged,");
        let unfinished = "2024-01-31 17:02:13.000 CET,,,8,,,,,,,,FATAL,0,\"not";
        let found = read("pg-Mon.csv", "stderr, csvlog", &format!("{forged}{hidden}{unfinished}"));
        assert_eq!(found, [(131_204, "LOG: could not open \"a\"".to_owned())]);
        let json =
            r#"{"timestamp":"2024-01-31 17:02:11.204 CET","error_severity":"PANIC","message":"x","detail":"secret"}"#;
        assert_eq!(read("pg-Mon.json", "jsonlog", &format!("{json}\n")), [(131_204, "PANIC: x".to_owned())]);
    }

    #[test]
    fn messages_without_a_date_are_reported_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        let files = LogFiles::new(dir.path().to_owned(), "pg.log", "stderr", TimeZone::UTC);
        let read = |prefix: &str| {
            fs::write(dir.path().join("pg.log"), format!("{prefix} LOG:  shutting down\n")).unwrap();
            files.read(0, i64::MAX).unwrap()
        };
        assert_eq!(read("1797842512.123 [7]").messages, [(1_797_842_512_123, "LOG: shutting down".to_owned())]);
        let found = read("[7] app@db");
        assert!(found.messages.is_empty() && found.problem.unwrap().contains("log_line_prefix"));
    }

    #[test]
    fn values_of_parameters_are_left_out() {
        let log = [
            "LOG:  parameter \"app.jwt_secret\" changed to \"JWTSECRET\"",
            "LOG:  parameter \"port\" cannot be changed without restarting the server",
            "FATAL:  invalid value for parameter \"app.key\": \"JWTSECRET\"",
            "FATAL:  could not connect to the primary server: password=JWTSECRET",
        ];
        let log: String = log.iter().map(|line| format!("2024-01-31 17:02:11.204 CET [7] {line}\n")).collect();
        let found: Vec<String> = read("pg-Mon.log", "stderr", &log).into_iter().map(|(_, text)| text).collect();
        assert_eq!(
            found,
            [
                "LOG: parameter \"app.jwt_secret\" changed",
                "LOG: parameter \"port\" cannot be changed without restarting the server",
                "FATAL: invalid value for parameter \"app.key\"",
                "FATAL: could not connect to the primary server: password=***",
            ]
        );
    }

    #[test]
    fn of_a_long_record_only_the_beginning_is_kept() {
        let long = "\"\"\n\t".repeat(MAX_RECORD);
        let csv = format!("2024-01-31 17:02:11.204 CET,,,7,,,,,,,,PANIC,0,first,\"{long}\"\n");
        let json = r#"{"timestamp":"2024-01-31 17:02:11.204 CET","user":"\"message\":\"forged\"","#;
        let json =
            format!(r#"{json}"error_severity":"PANIC","message":"first","detail":"{}"}}"#, "x".repeat(MAX_RECORD));
        let json = json + "\n";
        let plain = format!("2024-01-31 17:02:11.204 CET [7] PANIC:  first\n\t{}\n", "x".repeat(2 * MAX_RECORD));
        for (name, destination, record) in
            [("pg-1.csv", "csvlog", csv), ("pg-1.json", "jsonlog", json), ("pg-1.log", "stderr", plain)]
        {
            let second = record.replace("first", "second");
            let found = read(name, destination, &format!("{record}{second}"));
            assert_eq!(found, [(131_204, "PANIC: first".to_owned()), (131_204, "PANIC: second".to_owned())], "{name}");
            let is_csv = destination == "csvlog";
            records(record.as_bytes(), is_csv, |kept| assert!(kept.len() <= MAX_RECORD, "{name}")).unwrap();
        }
    }

    #[test]
    fn only_the_newest_part_is_read() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("pg-1.csv")).unwrap().set_len(MAX_BYTES).unwrap();
        fs::write(dir.path().join("pg-2.csv"), "2024-01-31 17:02:11 CET,,,7,,,,,,,,PANIC,0,x,\n").unwrap();
        let files = LogFiles::new(dir.path().to_owned(), "pg-%d.log", "csvlog", TimeZone::UTC);
        let found = files.read(0, i64::MAX).unwrap();
        assert_eq!(found.messages.len(), 1);
        assert_eq!(found.problem.as_deref(), Some("only the last 64 MB of PostgreSQL's log were read"));
    }

    #[test]
    fn file_names_match_the_pattern() {
        let pattern = "postgresql-%Y-%m-%d_%H%M%S.log";
        assert!(matches(pattern, "postgresql-2024-01-31_000000.log"));
        assert!(!matches(pattern, "postgresql-2024-01-31_000000.log.gz"));
        assert!(!matches(pattern, "node2-2024-01-31_000000.log"));
        assert!(matches("a.log", "a.log") && !matches("a.log", "b.a.log") && matches("pg-%a", "pg-Mon"));
    }

    #[test]
    fn the_number_of_messages_is_limited() {
        let mut list = MessageList::default();
        (0..2 * MAX_MESSAGES).for_each(|i| list.add(0, i.to_string()));
        let found = list.finish();
        assert!(found.messages.len() == MAX_MESSAGES && found.problem.is_some());
    }

    #[test]
    fn fuzz_server_log() {
        let csv = "2024-01-31 17:02:11.204 CET,,,7,,a.b,1,,x,,0,LOG,00000,\"could not open \"\"a\"\"\",,,,,\n";
        let json = r#"{"timestamp":"2024-01-31 17:02:11.204 CET","error_severity":"PANIC","message":"x\u00e9\n"}"#;
        pgherd_testing::fuzz::run("server_log", [PLAIN, csv, &format!("{json}\n")], |input| {
            let mut found = String::new();
            for destination in ["stderr", "csvlog", "jsonlog"] {
                let files = LogFiles::new(PathBuf::new(), "pg.log", destination, TimeZone::UTC);
                records(input, files.format == LogFormat::Csv, |record| {
                    if let Some((at, level, message)) = files.entry(record) {
                        let _ = (is_about_server(&level, &message), without_value(&message), redact::text(&message));
                        found += &format!("{:?} {level} ", files.timestamp(&at));
                    }
                })
                .unwrap();
            }
            found
        });
    }
}
