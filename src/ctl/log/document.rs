//! The outcome of a command as one document, for `-f json`, `yaml`, `tsv` and `name`.
//!
//! A command that changes something normally prints each result at once. With one of these formats, the results are
//! recorded instead and written as one document at the end. Prompts, progress and error messages still go to stderr. An
//! error is written as a document, too.

use super::{CommandEvent, CommandLog, Told};
use crate::Cli;
use crate::error::CtlError;
use crate::ui::Ui;
use pgherd_answers::documents::{CommandFailure, CommandOutcome, MemberOutcome};
use pgherd_answers::exit::Exit;
use pgherd_answers::render::{Format, pgherdctl};

/// The results of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RecordedResults {
    messages: Vec<String>,
    members: Vec<MemberOutcome>,
    leader_before: Option<String>,
    leader: Option<String>,
    write_pause_ms: Option<u64>,
    /// The ID of the operation, if that outlasts the command.
    operation: Option<String>,
}

impl RecordedResults {
    /// `done`: the result of a member that has no problem.
    fn of(log: &CommandLog, done: Exit) -> Self {
        let leaders: Vec<_> = log.leaders().into_iter().map(|name| name.map(|name| name.to_string())).collect();
        let (leader_before, leader) = (leaders.first().cloned().flatten(), leaders.last().cloned().flatten());
        let operation = log.operation_id().filter(|_| log.is_delegated());
        let mut results = Self { leader_before, leader, operation, ..Self::default() };
        for event in log.events() {
            if let CommandEvent::WritePause(ms) = event {
                results.write_pause_ms = Some(ms);
            }
            let CommandEvent::Tells(line) = event else { continue };
            let (member, reason, next) = match line {
                Told::Step(..) => continue,
                Told::Summary(text) => (None, text, None),
                Told::Result { member, text } => (member.map(|name| (name, done)), text, None),
                Told::Problem { member, text, next } => (member, text, next),
            };
            match member {
                // The last result for a member counts.
                Some((name, result)) => {
                    results.members.retain(|member| member.name != name);
                    results.members.push(MemberOutcome { name, result, reason, next });
                }
                None => results.messages.push(reason),
            }
        }
        results
    }
}

/// Writes the document of a command that has ended, if the format requires one. `scope` is the name of the cluster if
/// the command line has none.
pub(crate) fn write(
    ui: &Ui,
    cli: &Cli,
    scope: Option<&str>,
    log: &CommandLog,
    result: &Result<Exit, CtlError>,
) -> Result<(), CtlError> {
    let Some(format) = cli.global.extended.format.filter(|format| *format != Format::Pretty) else { return Ok(()) };
    let command = &cli.invoked;
    // `fleet` finds the name in its file.
    let changed = log
        .events()
        .into_iter()
        .rev()
        .find_map(|it| if let CommandEvent::Begins(name) = it { Some(name) } else { None });
    let cluster = command.cluster.as_deref().or(changed.as_deref().filter(|name| !name.is_empty())).or(scope);
    let head = DocumentHead { command: Some(&command.name), cluster };
    let done = if cli.global.extended.dry_run { Exit::DryRun } else { Exit::Done };
    let results = RecordedResults::of(log, done);
    match result.as_ref().map(|end| if *end == Exit::Done { done } else { *end }) {
        Ok(_) if !command.features.reports => Ok(()),
        Ok(end) if format.is_document() => ui.data(&pgherdctl::document(&outcome(head, end, results), format)),
        Err(error) if format.is_document() => ui.data(&pgherdctl::document(&failure(head, results, error), format)),
        // The tables of these commands have no column for an error, so it is only on stderr.
        _ if !command.features.reports => Ok(()),
        result if format == Format::Name => names(ui, head, result.ok(), &results),
        Ok(end) => ui.data(&tsv(head, end, &results, &results.messages.join("; "))),
        Err(error) => {
            let failure = failure(head, results.clone(), error);
            let results = RecordedResults { members: failure.members, ..results };
            ui.data(&tsv(head, error.exit(), &results, &failure.message))
        }
    }
}

/// Writes the document of an error in the command line. `words` is the name of the command, if there is one.
pub(crate) fn write_usage_error(
    ui: &Ui,
    format: Option<Format>,
    words: Option<String>,
    error: &CtlError,
) -> Result<(), CtlError> {
    let head = DocumentHead { command: words.as_deref(), cluster: None };
    match format.filter(|format| format.is_document()) {
        Some(format) => ui.data(&pgherdctl::document(&failure(head, RecordedResults::default(), error), format)),
        None => Ok(()),
    }
}

/// Command and cluster that a document is about.
#[derive(Clone, Copy)]
struct DocumentHead<'a> {
    command: Option<&'a str>,
    cluster: Option<&'a str>,
}

fn outcome(head: DocumentHead<'_>, end: Exit, results: RecordedResults) -> CommandOutcome {
    CommandOutcome {
        operation: results.operation,
        command: head.command.unwrap_or_default().to_owned(),
        cluster: head.cluster.map(str::to_owned),
        result: end,
        exit: end.code(),
        leader_before: results.leader_before,
        leader: results.leader,
        write_pause_seconds: results.write_pause_ms.map(|ms| ms as f64 / 1e3),
        messages: results.messages,
        members: results.members,
    }
}

fn failure(head: DocumentHead<'_>, mut results: RecordedResults, error: &CtlError) -> CommandFailure {
    let end = error.exit();
    if let Some(name) = error.member().map(str::to_owned) {
        let reason = error.causes().join(": ");
        results.members.push(MemberOutcome { name, result: end, reason, next: error.hint.clone() });
    }
    CommandFailure {
        command: head.command.map(str::to_owned),
        cluster: head.cluster.map(str::to_owned),
        result: end,
        exit: end.code(),
        message: error.pgherdctl_message.as_ref().unwrap_or(&error.message).clone(),
        causes: error.causes(),
        next: error.hint.clone(),
        messages: results.messages,
        members: results.members,
    }
}

/// Prints the names of the members on which the command succeeded. For a command that works on the cluster as a whole,
/// prints the cluster's name.
fn names(ui: &Ui, head: DocumentHead<'_>, end: Option<Exit>, results: &RecordedResults) -> Result<(), CtlError> {
    let is_done = |end: Exit| matches!(end, Exit::Done | Exit::DryRun);
    let done =
        results.members.iter().filter(|member| is_done(member.result)).map(|member| pgherdctl::field(&member.name));
    let done: Vec<String> = match end {
        Some(end) if is_done(end) && results.members.is_empty() => {
            head.cluster.into_iter().map(pgherdctl::field).collect()
        }
        _ => done.collect(),
    };
    if done.is_empty() { Ok(()) } else { ui.data(&done.join("\n")) }
}

/// One line per member, or one line for the cluster.
fn tsv(head: DocumentHead<'_>, end: Exit, results: &RecordedResults, message: &str) -> String {
    let (command, cluster) = (head.command.unwrap_or_default(), pgherdctl::field(head.cluster.unwrap_or_default()));
    let mut lines = vec!["command\tcluster\tmember\tresult\tmessage".to_owned()];
    let line = |member: &str, result: Exit, message: &str| {
        format!("{command}\t{cluster}\t{}\t{}\t{}", pgherdctl::field(member), result.word(), pgherdctl::field(message))
    };
    lines.extend(results.members.iter().map(|member| line(&member.name, member.result, &member.reason)));
    if results.members.is_empty() {
        lines.push(line("", end, message));
    }
    lines.join("\n")
}
