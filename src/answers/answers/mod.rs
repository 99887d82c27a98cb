//! The results of `check`, `doctor`, `explain`, `forecast` and `wait`: pure functions of the cluster's data and of its
//! [`super::conditions`]. The commands read the data, and [`super::render::answers`] formats the results.
//!
//! Hidden items are paths that released versions have offered. Each is a view of the conditions.

use std::ops::Deref;

use super::documents::{HealthFinding, Severity};

pub mod balancers;
pub mod check;
pub mod citus;
pub mod condition;
pub mod consumers;
#[doc(hidden)]
pub mod database_logins;
pub mod doctor;
pub mod events;
pub mod explain;
pub mod failsafe;
pub mod forecast;
pub mod incident;
#[doc(hidden)]
pub mod logical;
pub mod migration;
pub mod own_etcd;
pub mod past;
mod released;
pub(crate) mod requirements;
pub mod servers;
pub(crate) mod sites;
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
mod tests {
    use pgherd_ctl::{Cli, Personality};

    use super::*;
    use crate::fixtures::advised_commands;

    /// Asserts that the finding says what to do, and that its commands have valid arguments.
    pub(super) fn assert_next_step(finding: &HealthFinding) {
        for words in advised_commands(finding) {
            let cli = Cli::read(&words, Personality::Pgherdctl).unwrap_or_else(|error| panic!("{words:?}: {error}"));
            assert_eq!(cli.command.check(), Ok(()), "{words:?}");
        }
    }
}
