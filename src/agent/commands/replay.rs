//! `pgherd replay`: decides the lines of a journal again with this version's rules.

use std::fmt::Write as _;
use std::io::{self, BufRead};

use pgherd_cluster::printable;
use pgherd_ha::{decide, replay};

/// Decides every line again. The result lists each recorded decision, and the new one where it differs.
///
/// # Errors
///
/// Fails if a line cannot be read; the error contains its number.
pub fn replay(lines: impl BufRead) -> io::Result<String> {
    let mut text = String::new();
    for (number, line) in lines.lines().enumerate() {
        let line = line?;
        if line.trim().is_empty() {
            continue;
        }
        let wrong = |why| io::Error::new(io::ErrorKind::InvalidData, format!("line {}: {why}", number + 1));
        let record = replay::read(&line).map_err(wrong)?;
        let (then, now) = (record.decision, decide(&record.seen, &record.memory));
        let _ = writeln!(text, "{:>3}  {}", then.rule, printable::line(&then.reason.to_string()));
        if (then.rule, &then.reason, &then.steps) != (now.rule, &now.reason, &now.steps) {
            let _ = writeln!(text, "     now {}: {}", now.rule, printable::line(&now.reason.to_string()));
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::journal::tests::sample_line;

    #[test]
    fn a_journal_is_replayed() {
        let line = sample_line();
        let text = replay(format!("journal: {line}\n\n{line}\n").as_bytes()).unwrap();
        assert!(text.lines().count() == 2 && !text.contains("now"), "{text}");
        let other = line.replace(r#""rule":"#, r#""rule":9"#);
        assert!(replay(other.as_bytes()).unwrap().contains("     now "), "{other}");
        let error = replay(format!("{line}\n{{}}\n").as_bytes()).unwrap_err().to_string();
        assert!(error.starts_with("line 2: the line has format 1"), "{error}");
    }
}
