//! Exit codes. As patronictl, the program uses only 0, 1 and 2.

use super::documents::Severity;
use pgherd_cluster::operations::running::RunResult;

/// The result of a command: its exit code, and one word in the documents of `-f json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
pub enum Exit {
    /// The command did what was requested.
    Done = 0,
    /// Refused, or failed for a reason without its own code.
    Failed = 1,
    /// The command line or the configuration is wrong.
    Usage = 2,
    /// No such cluster or member.
    NotFound = 3,
    /// The DCS or a member denied access.
    Denied = 4,
    /// No member could take over from the leader.
    #[serde(rename = "nobody")]
    NoCandidate = 5,
    /// Successful, with warnings.
    Warning = 6,
    /// The DCS or a member could not be reached; nothing was changed.
    Unreachable = 7,
    /// The request was sent, but its outcome is not known.
    Unknown = 8,
    /// Successful on some members, not on others.
    Partly = 9,
    /// Nothing was done, as `--dry-run` demands. Only documents say so: the exit code is that of [`Exit::Done`].
    DryRun = 255,
}

impl Exit {
    /// Every code with its meaning, as the help, the man page and the guide show them.
    pub const TABLE: [(Self, &'static str); 10] = [
        (Self::Done, "done"),
        (Self::Failed, "refused or failed"),
        (Self::Usage, "wrong usage or configuration"),
        (Self::NotFound, "no such cluster or member"),
        (Self::Denied, "access denied"),
        (Self::NoCandidate, "no member could take over from the leader (forecast)"),
        (Self::Warning, "warnings, and nothing worse (doctor, migrate check, link)"),
        (Self::Unreachable, "DCS or member unreachable; nothing was done"),
        (Self::Unknown, "requested, outcome unknown"),
        (Self::Partly, "partly done: some members did it, some did not"),
    ];

    /// The exit code.
    pub fn code(self) -> u8 {
        if self == Self::DryRun { Self::Done as u8 } else { self as u8 }
    }

    /// The exit code of a monitoring plugin: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.
    pub fn plugin_code(self) -> u8 {
        match self {
            Self::Done | Self::DryRun => 0,
            Self::Warning => 1,
            Self::Failed => 2,
            Self::Usage | Self::NotFound | Self::Denied | Self::NoCandidate => 3,
            Self::Unreachable | Self::Unknown | Self::Partly => 3,
        }
    }

    /// The word in the documents of `-f json`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Usage => "usage",
            Self::NotFound => "not_found",
            Self::Denied => "denied",
            Self::NoCandidate => "nobody",
            Self::Warning => "warning",
            Self::Unreachable => "unreachable",
            Self::Unknown => "unknown",
            Self::Partly => "partly",
            Self::DryRun => "dry_run",
        }
    }

    /// The result for a member that answered with this HTTP status, an error.
    pub fn of_status(status: u16) -> Self {
        if matches!(status, 401 | 403) { Self::Denied } else { Self::Failed }
    }

    /// The result of a command whose long operation has ended.
    pub fn of_run(result: RunResult) -> Self {
        match result {
            RunResult::Done => Self::Done,
            RunResult::Failed | RunResult::Cancelled => Self::Failed,
            RunResult::Partly => Self::Partly,
            RunResult::Unknown => Self::Unknown,
        }
    }

    /// The result of a command that reports findings, by the worst of them.
    pub fn of_findings(worst: Severity) -> Self {
        match worst {
            Severity::Ok | Severity::Unknown => Self::Done,
            Severity::Warning => Self::Warning,
            Severity::Critical => Self::Failed,
        }
    }

    /// The common result of two operations of one command.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (one, other) if one == other => one,
            (Self::Unknown, _) | (_, Self::Unknown) => Self::Unknown,
            (Self::Done | Self::Partly, _) | (_, Self::Done | Self::Partly) => Self::Partly,
            _ => Self::Failed,
        }
    }

    /// The common result of all operations of one command; [`Exit::Done`] if there were none.
    pub fn of_all(ends: impl IntoIterator<Item = Self>) -> Self {
        ends.into_iter().reduce(Self::and).unwrap_or(Self::Done)
    }
}

/// The table of exit codes at the end of the help.
pub fn help() -> String {
    let line = |(end, meaning): &(Exit, &str)| format!("  {}  {meaning}", end.code());
    let lines: Vec<String> = Exit::TABLE.iter().map(line).collect();
    format!("Exit codes:\n{}", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_of_several_members_are_combined() {
        use Exit::*;
        assert_eq!(Exit::of_all([]), Done);
        assert_eq!(Exit::of_all([Done, Done]), Done);
        assert_eq!(Exit::of_all([Denied, Denied]), Denied);
        assert_eq!(Exit::of_all([Denied, Failed]), Failed);
        assert_eq!(Exit::of_all([Done, Failed, Done]), Partly);
        assert_eq!(Exit::of_all([Failed, Unreachable, Done]), Partly);
        assert_eq!(Exit::of_all([Done, Unknown, Failed]), Unknown);
    }
}
