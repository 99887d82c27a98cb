//! Finds in the end of the server's plain log why a step keeps failing. The results are published without a login, so
//! details, statements, and errors that may quote a row are never returned. Only English messages are recognised.

use crate::server_log::without_value;

/// PostgreSQL writes one of these words, a colon and two spaces before each part of a message.
const LEVELS: [&str; 14] = [
    "DEBUG",
    "INFO",
    "NOTICE",
    "LOG",
    "WARNING",
    "ERROR",
    "FATAL",
    "PANIC",
    "DETAIL",
    "HINT",
    "QUERY",
    "CONTEXT",
    "LOCATION",
    "STATEMENT",
];

/// The lines that the agent writes to the same file contain one of these texts.
const OF_AGENT: [&str; 4] = [" DEBUG: ", " INFO: ", " WARNING: ", "\"message\":"];

/// How the errors of a subscription begin that contain only names, or a value only at the end, after a colon.
const WITHOUT_ROWS: [&str; 27] = [
    "apply worker ",
    "cannot truncate ",
    "column \"",
    "conflict detected on ",
    "could not connect ",
    "could not create replication slot ",
    "could not extend file ",
    "could not find free replication state ",
    "could not receive data from WAL stream",
    "could not start ",
    "duplicate key value violates ",
    "function ",
    "invalid input syntax for type ",
    "invalid input value for enum ",
    "logical replication ",
    "new row for relation ",
    "no partition of relation ",
    "null value in column ",
    "operator does not exist",
    "permission denied ",
    "publisher did not send ",
    "relation \"",
    "table synchronization worker ",
    "terminating logical replication ",
    "user \"",
    "value for domain ",
    "value too long for type ",
];

/// A line of PostgreSQL itself.
pub(super) struct LogLine<'a> {
    prefix: &'a str,
    pub(super) level: &'static str,
    pub(super) message: &'a str,
}

impl<'a> LogLine<'a> {
    /// `None`: the line continues a message, or another program has written it.
    fn parse(line: &'a str) -> Option<Self> {
        line.match_indices(":  ").filter(|_| !line.starts_with('\t')).find_map(|(at, colon)| {
            let level = LEVELS.into_iter().find(|level| line[..at].ends_with(level))?;
            Some(Self { prefix: &line[..at - level.len()], level, message: &line[at + colon.len()..] })
        })
    }

    /// The process ID, if `log_line_prefix` has it in the first brackets, as the default does.
    fn pid(&self) -> Option<u32> {
        self.prefix.split_once('[')?.1.split([']', '-']).next()?.parse().ok()
    }
}

/// The lines of PostgreSQL itself. The agent may quote such lines in the same file.
pub(super) fn lines(log: &str) -> impl DoubleEndedIterator<Item = LogLine<'_>> {
    log.lines().filter_map(LogLine::parse).filter(|line| !OF_AGENT.iter().any(|mark| line.prefix.contains(mark)))
}

/// The messages of PostgreSQL in the form `LEVEL: text`, without the values of parameters.
pub(super) fn messages(log: &str) -> Vec<String> {
    lines(log).map(|it| format!("{}: {}", it.level, without_value(it.message))).collect()
}

/// A failure of `archive_command`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ArchiveFailure {
    /// What the command has written, or else PostgreSQL's message.
    pub(super) words: String,
    /// The command was not found or was killed. PostgreSQL's statistics do not count that.
    pub(super) is_fatal: bool,
}

/// The last failure of `archive_command`. Its output stands directly before PostgreSQL's message.
pub(super) fn of_archiver(log: &str) -> Option<ArchiveFailure> {
    let mut lines = log.lines().rev();
    let is_failure =
        |line: &LogLine<'_>| ["LOG", "FATAL"].contains(&line.level) && line.message.starts_with("archive command ");
    let failure = lines.find_map(|line| LogLine::parse(line).filter(is_failure))?;
    let output = lines.take_while(|line| !line.starts_with('\t') && LogLine::parse(line).is_none());
    let mut output = Vec::from_iter(output.filter(|line| !OF_AGENT.iter().any(|mark| line.contains(mark))));
    output.reverse();
    let words = Some(output.join("\n")).filter(|words| !words.trim().is_empty());
    let words = words.unwrap_or_else(|| failure.message.to_owned());
    Some(ArchiveFailure { words, is_fatal: failure.level == "FATAL" })
}

/// The last error of a process of this subscription. Each process names its subscription when it starts.
pub(super) fn of_subscription<'a>(log: &'a str, name: &str) -> Option<&'a str> {
    let (mark, mut workers, mut last) = (format!(" worker for subscription \"{name}\""), Vec::new(), None);
    for line in lines(log) {
        let Some(pid) = line.pid() else { continue };
        if line.level == "LOG" && line.message.starts_with("logical replication ") && line.message.contains(&mark) {
            workers.push(pid);
        } else if line.level == "ERROR" && workers.contains(&pid) {
            last = Some(line.message);
        }
    }
    // An error of the publisher may follow, and end with a value.
    last.filter(|message| WITHOUT_ROWS.iter().any(|start| message.starts_with(start)))?.split(": \"").next()
}

/// Why the last WAL receiver has ended, unless another one has streamed since.
pub(super) fn of_receiver(log: &str) -> Option<&str> {
    const ERRORS: [&str; 4] =
        ["could not receive data from WAL", "could not start WAL", "connect to the primary", "highest timeline "];
    let mut lines = lines(log).rev().take_while(|line| !line.message.starts_with("started streaming WAL"));
    Some(lines.find(|line| line.level == "FATAL" && ERRORS.iter().any(|it| line.message.contains(it)))?.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_the_archive_command_contains_no_statement() {
        let words = |output: &str| {
            let log = format!(
                "t [8] STATEMENT:  INSERT\n\t'secret'\n{output}t [7] LOG:  archive command failed with exit code 1\n\
                 t [7] DETAIL:  The failed archive command was: secret\n"
            );
            of_archiver(&log).unwrap().words
        };
        assert_eq!(words("t INFO: no action\ncp: cannot create\n"), "cp: cannot create");
        assert_eq!(words(""), "archive command failed with exit code 1");
        assert_eq!(of_archiver("t [8] STATEMENT:  LOG:  archive command failed\n"), None);
    }

    #[test]
    fn the_error_of_a_subscription_is_that_of_its_process_and_quotes_no_row() {
        let log = "t [7] LOG:  logical replication apply worker for subscription \"a\" has started\n\
            t [8] LOG:  logical replication apply worker for subscription \"b\" has started\n\
            t [7] ERROR:  permission denied for table t\nt [7] DETAIL:  secret\n\
            t [8] ERROR:  value \"123456\" is out of range\nt [9] ERROR:  permission denied for table other\n";
        let log = &format!(
            "{log}t [6] LOG:  logical replication apply worker for subscription \"d\" has started\n\
             t [6] ERROR:  invalid input value for enum mood: \"secret\"\n"
        );
        let found = ["a", "b", "c", "d"].map(|name| of_subscription(log, name));
        assert_eq!(
            found,
            [Some("permission denied for table t"), None, None, Some("invalid input value for enum mood")]
        );
    }

    #[test]
    fn a_new_stream_ends_the_error_of_the_receiver() {
        let error = "could not receive data from WAL stream: ERROR:  requested WAL segment 1 has already been removed";
        assert_eq!(of_receiver(&format!("t FATAL:  {error}\n")), Some(error));
        assert_eq!(of_receiver(&format!("t FATAL:  {error}\nt LOG:  started streaming WAL from\n")), None);
    }
}
