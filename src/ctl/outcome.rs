//! The outcome of a command as one document, for `-f json`, `yaml`, `tsv` and `name`.
//!
//! A command that changes something normally prints each result at once. With one of these formats, the results are
//! recorded instead and written as one document at the end. Prompts, progress and error messages still go to stderr. An
//! error is written as a document, too.

use parking_lot::Mutex;

use super::Cli;
use super::documents::{CommandFailure, CommandOutcome, MemberOutcome};
use super::error::{CtlError, ErrorKind};
use super::exit::Exit;
use super::render::{Format, pgherdctl};
use super::ui::Ui;

/// The results so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RecordedResults {
    messages: Vec<String>,
    members: Vec<MemberOutcome>,
    leader_before: Option<String>,
    leader: Option<String>,
    /// Whether the leader before the change is known.
    has_leader_before: bool,
    write_pause_ms: Option<u64>,
}

impl RecordedResults {
    /// The results of `--dry-run`: no member has done anything.
    fn of_dry_run(mut self) -> Self {
        self.members.iter_mut().for_each(|member| member.result = of_dry_run(member.result));
        self
    }
}

fn of_dry_run(end: Exit) -> Exit {
    if end == Exit::Done { Exit::DryRun } else { end }
}

/// Records the results of a running command.
#[derive(Debug, Default)]
pub struct OutcomeRecorder(Mutex<RecordedResults>);

impl OutcomeRecorder {
    fn update(&self, change: impl FnOnce(&mut RecordedResults)) {
        change(&mut self.0.lock());
    }

    /// Records a message about the command as a whole.
    pub fn message(&self, text: &str) {
        self.update(|results| results.messages.push(text.to_owned()));
    }

    /// Records the result for a member, and replaces an earlier one for the same member.
    pub fn member(&self, name: &str, end: Exit, reason: &str, next: Option<&str>) {
        let (name, reason, next) = (name.to_owned(), reason.to_owned(), next.map(str::to_owned));
        self.update(|results| {
            results.members.retain(|member| member.name != name);
            results.members.push(MemberOutcome { name, result: end, reason, next });
        });
    }

    /// Records for how long no server accepted writes.
    pub fn write_pause(&self, ms: u64) {
        self.update(|results| results.write_pause_ms = Some(ms));
    }

    /// Records the leader; called whenever the cluster is read.
    pub fn leader(&self, name: Option<&str>) {
        self.update(|results| {
            results.leader = name.map(str::to_owned);
            if !results.has_leader_before {
                results.has_leader_before = true;
                results.leader_before.clone_from(&results.leader);
            }
        });
    }
}

/// Writes the document of a command that has ended, if the format requires one. `scope` is the name of the cluster if
/// the command line has none.
pub(super) fn write_document(
    ui: &Ui,
    cli: &Cli,
    scope: Option<&str>,
    recorder: &OutcomeRecorder,
    result: &Result<Exit, CtlError>,
) -> Result<(), CtlError> {
    let Some(format) = cli.global.extended.format.filter(|format| *format != Format::Pretty) else { return Ok(()) };
    let results = recorder.0.lock().clone();
    let command = &cli.invoked;
    let head = DocumentHead { command: Some(&command.name), cluster: command.cluster.as_deref().or(scope) };
    let is_dry_run = cli.global.extended.dry_run;
    let results = if is_dry_run { results.of_dry_run() } else { results };
    match result.as_ref().map(|end| if is_dry_run { of_dry_run(*end) } else { *end }) {
        Ok(_) if !command.features.reports => Ok(()),
        Err(error) if error.kind == ErrorKind::ClosedPipe => Ok(()),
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
pub(super) fn write_usage_error(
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
