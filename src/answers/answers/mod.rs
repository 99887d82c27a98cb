//! The analysis behind `check`, `doctor`, `explain`, `forecast` and `wait`: pure functions of the cluster's data. The
//! commands read the data, and [`super::render::answers`] formats the results.

use std::ops::Deref;

use super::documents::{HealthFinding, Severity};

pub mod check;
pub mod citus;
pub mod condition;
pub mod consumers;
pub mod database_logins;
pub mod doctor;
pub mod events;
pub mod explain;
pub(crate) mod failsafe;
pub mod forecast;
pub mod incident;
pub mod logical;
pub mod migration;
pub mod own_etcd;
pub mod past;
mod requirements;
mod roles;
pub mod servers;
mod sites;
pub mod two_sites;

/// The worst severity of the findings; [`Severity::Ok`] if there are none.
pub fn worst(findings: &[HealthFinding]) -> Severity {
    findings.iter().map(|finding| finding.severity).max().unwrap_or(Severity::Ok)
}

/// Joins names with "or": `a`, `a or b`, `a, b or c`.
pub fn any_of(names: &[impl Deref<Target = str>]) -> String {
    joined(names, "or")
}

/// Joins names with "and": `a`, `a and b`, `a, b and c`.
pub fn all_of(names: &[impl Deref<Target = str>]) -> String {
    joined(names, "and")
}

fn joined(names: &[impl Deref<Target = str>], word: &str) -> String {
    let names: Vec<&str> = names.iter().map(|name| &**name).collect();
    match names.split_last() {
        None => "nobody".to_owned(),
        Some((last, [])) => (*last).to_owned(),
        Some((last, others)) => format!("{} {word} {last}", others.join(", ")),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::ctl::args::usage;

    /// Asserts that the finding says what to do, and that its commands have valid arguments. A command in the text ends
    /// with a semicolon or a backquote.
    pub(in crate::ctl) fn assert_next_step(finding: &HealthFinding) {
        let next = finding.next.as_deref().unwrap_or_else(|| panic!("no next step: {finding:?}"));
        for (at, _) in next.match_indices("pgherdctl ") {
            let command = next[at..].split([';', '`']).next().unwrap_or_default();
            // Only SQL is quoted, at the end.
            let (plain, quoted) = command.split_once('"').unwrap_or((command, ""));
            let sql = Some(quoted.trim_end_matches('"')).filter(|sql| !sql.is_empty());
            let words: Vec<OsString> = plain.split_whitespace().chain(sql).map(OsString::from).collect();
            let read = usage::read(&words);
            assert!(read.is_ok(), "{command}: {:?}", read.err());
        }
    }
}
