//! Finds in the server's log the error that applications keep getting for their logins or writes. The agent has
//! neither their passwords nor their statements, so it cannot try these itself. Pure.
//!
//! The result is published without a login. So it quotes only messages that contain nothing but names.

use super::last_words::{LogLine, lines};
use super::step_errors::is_repetition;
use crate::processes::essence::essence;
use pgherd_cluster::symptoms::WriteObstacle;

/// So many failures are no slip of a person at a terminal.
const LEAST_FAILURES: usize = 4;

/// An error is forgotten after so many checks without a failure and without a commit.
const MAX_QUIET_CHECKS: u32 = 6;

/// How the messages begin by which the server refuses the login of the role that they name.
const OF_ROLE: [&str; 4] =
    ["no pg_hba.conf entry for host", "pg_hba.conf rejects conn", "role \"", "too many connections for role"];

/// How the messages begin that no application causes by its data.
const OF_SERVER: [&str; 29] = [
    "cache lookup failed ",
    "cannot delete from table ",
    "cannot execute ",
    "cannot update table ",
    "catalog is missing ",
    "could not access ",
    "could not create file ",
    "could not extend file ",
    "could not find function ",
    "could not load library ",
    "could not map ",
    "could not open ",
    "could not read block",
    "could not resize ",
    "could not write ",
    "database is not accepting commands",
    "database locale is incompatible",
    "found xm",
    "index \"",
    "invalid page in block ",
    "missing chunk number ",
    "multixact \"members\" limit",
    "nextval: reached m",
    "out of memory",
    "out of shared memory",
    "permission denied ",
    "table tid from new index tuple ",
    "too many connections for database ",
    "unexpected data beyond EOF",
];

/// How the messages end with which the server or its operating system prevents a session, whatever call has failed.
const OF_SESSION: [&str; 8] = [
    " is not currently accepting connections",
    ": Cannot allocate memory",
    ": Input/output error",
    ": No space left on device",
    ": Read-only file system",
    ": Resource temporarily unavailable",
    ": Too many open files",
    ": Too many open files in system",
];

/// How the messages begin that a healthy application may get, and that contain no data.
const OF_STATEMENT: [&str; 12] = [
    "canceling statement due to ",
    "column \"",
    "could not serialize access",
    "deadlock detected",
    "duplicate key value violates ",
    "insert or update on table ",
    "integer out of range",
    "new row ",
    "no partition of relation ",
    "null value in column ",
    "relation \"",
    "value too long for type ",
];

/// How the details of a failed login end that name a fault of the role. The client is not told those.
const OF_PASSWORD: [&str; 3] =
    ["has an expired password", "has no password assigned", "does not have a valid SCRAM secret"];

/// A login or a write that has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) is_of_login: bool,
    /// The application's own statement or data are not the cause.
    is_of_server: bool,
    /// `None`: the message may contain data.
    message: Option<String>,
    /// The role of a refused login. Any host can make the server log a name, so the role may not exist.
    pub(super) role: Option<String>,
}

/// The failures in these lines.
pub(super) fn failures(news: &str) -> Vec<Failure> {
    let (mut found, mut error) = (Vec::new(), None);
    // PostgreSQL begins the further lines of a statement with a tab.
    for line in lines(&news.replace("\n\t", " ")) {
        match line.level {
            "ERROR" => error = Some(line.message),
            "STATEMENT" => found.extend(error.take().filter(|_| is_write(line.message)).map(of_write)),
            "FATAL" | "LOG" => found.extend(of_login(&line)),
            "DETAIL" => found.last_mut().into_iter().for_each(|failure| add_detail(failure, line.message)),
            _ => {}
        }
    }
    found
}

fn add_detail(failure: &mut Failure, detail: &str) {
    let Failure { message: Some(message), role: Some(role), .. } = failure else { return };
    let fault = OF_PASSWORD.iter().find(|fault| detail.starts_with(&format!("User \"{role}\" {fault}.")));
    message.extend(fault.map(|fault| format!(", which {fault}")));
}

fn begins(message: &str, starts: &[&str]) -> bool {
    starts.iter().any(|start| message.starts_with(start))
}

fn is_write(statement: &str) -> bool {
    let is_verb =
        |word: &str| ["INSERT", "UPDATE", "DELETE", "MERGE", "CALL"].iter().any(|it| word.eq_ignore_ascii_case(it));
    statement.split([' ', '(', ';', '\t']).any(is_verb)
}

fn of_write(message: &str) -> Failure {
    let is_of_server = begins(message, &OF_SERVER);
    Failure {
        is_of_server,
        message: (is_of_server || begins(message, &OF_STATEMENT)).then(|| message.to_owned()),
        role: None,
        is_of_login: false,
    }
}

fn of_login(&LogLine { level, message, .. }: &LogLine<'_>) -> Option<Failure> {
    let failure = |role: Option<&str>| Failure {
        is_of_login: true,
        is_of_server: true,
        message: Some(message.to_owned()),
        role: role.map(str::to_owned),
    };
    if level == "LOG" {
        // By an alert, a client that speaks TLS rejects the server's certificate.
        let is_rejected = message.starts_with("could not accept SSL connection") && message.contains(" alert ");
        (is_rejected || message.starts_with("could not fork new process")).then(|| failure(None))
    } else if begins(message, &OF_ROLE) || message.contains(" authentication failed for user \"") {
        let (_, rest) = message.split_once("user \"").or_else(|| message.split_once("role \""))?;
        Some(failure(rest.split('"').next()))
    } else {
        (begins(message, &OF_SERVER) || OF_SESSION.iter().any(|end| message.ends_with(end))).then(|| failure(None))
    }
}

/// One error that has kept coming.
pub(super) struct Streak {
    first: Failure,
    failures: usize,
    /// The number of checks that have found it.
    checks: u32,
    /// The number of checks since the last of those.
    quiet_checks: u32,
    /// No write was committed in the time of the last of those.
    is_total: bool,
}

impl Streak {
    /// Continues a streak, or begins one. `failures` and `has_commits` are about the time since the last check.
    pub(super) fn after(before: Option<Self>, failures: &[Failure], has_commits: bool) -> Option<Self> {
        let repeats = |first: &Failure| {
            let text = first.message.as_deref().unwrap_or_default();
            failures.iter().filter(|it| is_repetition(text, it.message.as_deref().unwrap_or_default())).count()
        };
        let Some(worst) = failures.iter().filter(|it| it.is_of_server || !has_commits).max_by_key(|it| it.is_of_server)
        else {
            let before = before.filter(|it| !has_commits && it.quiet_checks < MAX_QUIET_CHECKS)?;
            return Some(Self { quiet_checks: before.quiet_checks + 1, ..before });
        };
        let (first, count, checks) = match before {
            Some(it) if it.first.is_of_server == worst.is_of_server && repeats(&it.first) > 0 => {
                (it.first, it.failures, it.checks)
            }
            Some(_) | None => (worst.clone(), 0, 0),
        };
        let failures = count.saturating_add(repeats(&first));
        Some(Self { first, failures, checks: checks.saturating_add(1), quiet_checks: 0, is_total: !has_commits })
    }

    /// `None`: the error has not lasted yet.
    pub(super) fn obstacle(&self) -> Option<WriteObstacle> {
        let is_outage = self.is_total && self.first.is_of_server;
        let has_lasted = self.failures >= LEAST_FAILURES && self.checks >= if is_outage { 2 } else { 3 };
        let (error, role) = (self.first.message.as_deref().map(essence), self.first.role.clone());
        has_lasted.then_some(WriteObstacle::ClientsFail { error, role, is_outage })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is published after checks that have found this text twice (`x`), also commits (`X`), only commits (`c`), or
    /// nothing.
    fn published(log: &str, checks: &str) -> Option<(bool, bool, Option<String>)> {
        let streak = checks.chars().fold(None, |streak, check| {
            let news = format!("{log}\n").repeat(if "xX".contains(check) { 2 } else { 0 });
            Streak::after(streak, &failures(&news), "Xc".contains(check))
        });
        let WriteObstacle::ClientsFail { error, role, is_outage } = streak?.obstacle()? else { unreachable!() };
        assert!(error.iter().all(|error| log.contains(error) && !error.contains("secret")));
        Some((is_outage, error.is_some(), role))
    }

    #[test]
    fn only_failures_of_logins_and_writes_count_and_no_data_are_quoted() {
        let (outage, of_app) = (Some((true, true, None)), Some((true, true, Some("app".to_owned()))));
        for (log, expected) in [
            (r#"FATAL:  no pg_hba.conf entry for host "::1", user "app", database "d""#, of_app.clone()),
            (r#"FATAL:  LDAP authentication failed for user "app""#, of_app.clone()),
            (r#"FATAL:  too many connections for role "app""#, of_app),
            ("FATAL:  epoll_create1 failed: Too many open files", outage.clone()),
            ("LOG:  could not fork new process for connection: Cannot allocate memory", outage.clone()),
            ("ERROR:  permission denied for table t\nSTATEMENT:  begin;\n\tinsert into t values ('secret')", outage),
            (
                "ERROR:  duplicate key value violates x\nDETAIL:  secret\nSTATEMENT:  UPDATE t",
                Some((false, true, None)),
            ),
            ("ERROR:  a trigger's secret\nSTATEMENT:  DELETE FROM t", Some((false, false, None))),
            ("ERROR:  permission denied for table t\nSTATEMENT:  SELECT last_update FROM t", None),
            ("FATAL:  terminating connection due to administrator command", None),
            (r#"FATAL:  database "root" does not exist"#, None),
            ("LOG:  could not accept SSL connection: EOF detected", None),
            ("LOG:  forged\n\tFATAL:  out of memory", None),
            ("12:00 WARNING: the agent quotes FATAL:  out of memory", None),
        ] {
            assert_eq!(published(log, "xxx"), expected, "{log}");
        }
    }

    #[test]
    fn an_error_must_last_and_is_an_outage_only_while_nothing_is_committed() {
        for (checks, is_outage) in [
            ("x", None),
            ("Xx", Some(true)),
            ("x..x......", Some(true)),
            ("xx.......", None),
            ("xxc", None),
            ("XXcXX", None),
            ("XXX", Some(false)),
        ] {
            assert_eq!(published("FATAL:  out of memory", checks).map(|it| it.0), is_outage, "{checks}");
        }
        assert_eq!(published("ERROR:  deadlock detected\nSTATEMENT:  UPDATE t", "XXXX"), None);
    }
}
