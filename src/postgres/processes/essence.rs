//! Chooses the part of a failed program's output that may be published.

use pgherd_cluster::event::short;
use pgherd_cluster::redact;

/// Makes one line of a program's output: three lines from the first error on, or else the last three.
pub(crate) fn essence(output: &str) -> String {
    const LINES: usize = 3;
    const ERRORS: [&str; 4] = ["error:", "ERROR:", "fatal:", "FATAL:"];
    const WITH_DATA: [&str; 5] = ["DETAIL:", "STATEMENT:", "CONTEXT:", "QUERY:", "\nLINE "];
    let output = redact::text(output);
    let lines = Vec::from_iter(output.lines().map(str::trim).filter(|line| !line.is_empty()));
    let error = lines.iter().position(|line| ERRORS.iter().any(|mark| line.contains(mark)));
    let mut rest = lines[error.unwrap_or(0)..].join("\n");
    // A row or a statement may go on for any number of lines.
    rest.truncate(WITH_DATA.iter().filter_map(|mark| rest.find(mark)).min().unwrap_or(rest.len()));
    let lines = Vec::from_iter(rest.lines());
    let first = if error.is_some() { 0 } else { lines.len().saturating_sub(LINES) };
    let text = Vec::from_iter(lines.into_iter().skip(first).take(LINES)).join(" ");
    short(&text.replace(char::is_control, " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_line_without_rows_and_secrets() {
        assert_eq!(
            essence("begins\nx: error: password=a\nHINT: b\nDETAIL:  (row\nrow)"),
            "x: error: password=*** HINT: b"
        );
        assert_eq!(essence("a\nb\n\nc\nd\n"), "b c d");
        assert_eq!(essence(&"é".repeat(900)).chars().count(), 500);
    }
}
