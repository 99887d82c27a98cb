//! Shell completion.
//!
//! The scripts in `completions/` contain no command names. They run this program with [`SHELL`] in the environment and
//! the command line up to the cursor as the only argument after `--`, and read one candidate per line. So they always
//! fit the installed program, and cluster and member names come from the DCS. The operator waits for the result, so
//! everything together has one time limit. After an error or a timeout, the program prints no candidates.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use clap::Command;
use clap_complete::CompletionCandidate;
use clap_complete::engine::{ArgValueCompleter, complete};

use super::args::features::{Completion, PgherdctlOnly};
use super::ui::Ui;
use super::{Cli, Personality};
use pgherd_cluster::printable;

mod line;
mod script;
mod values;

pub use script::script;

use line::TypedLine;
use values::ValueLookup;

/// Environment variable with the name of the shell: `bash`, `zsh` or `fish`. It selects the completion mode.
pub const SHELL: &str = "PGHERDCTL_COMPLETE";

/// Environment variable with the characters at which bash splits words (`COMP_WORDBREAKS`). bash replaces only the text
/// after the last of them.
const BREAKS: &str = "PGHERDCTL_COMPLETE_BREAKS";

/// Environment variable with the time limit in seconds, for a DCS with a long response time.
const TIMEOUT_VARIABLE: &str = "PGHERDCTL_COMPLETE_TIMEOUT";

/// The default time limit.
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(190);

/// Exit code that tells the script to complete file names.
const FILES: u8 = 10;

/// Placeholder candidate for file names.
const FILES_CANDIDATE: &str = "\u{0}files";

/// The result of a completion.
#[derive(Debug, PartialEq, Eq)]
enum CompletionResult {
    /// The shell completes file names.
    Files,
    /// The texts to insert, each with a short description.
    Candidates(Vec<(String, String)>),
}

/// Prints the candidates, or nothing if they are not available within the time limit.
pub fn main(shell: &str, args: &[OsString], environment: BTreeMap<String, String>) -> ExitCode {
    // A panic message would overwrite the command line of the shell.
    std::panic::set_hook(Box::new(|_| {}));
    let Some(line) = args.iter().skip(1).find(|arg| *arg != "--").and_then(|line| line.to_str()) else {
        return ExitCode::SUCCESS;
    };
    let limit = time_limit(&environment);
    let (shell, line) = (shell.to_owned(), line.to_owned());
    let (sender, receiver) = channel();
    // Reading a configuration file may block, so a thread does all the work and is abandoned after the time limit.
    std::thread::spawn(move || sender.send(completions(&shell, &line, environment, limit.mul_f64(0.8))));
    match receiver.recv_timeout(limit) {
        Ok(CompletionResult::Files) => ExitCode::from(FILES),
        Ok(CompletionResult::Candidates(candidates)) => {
            let text: String = candidates.iter().map(output_line).collect();
            let _ = Ui::terminal(Personality::Pgherdctl).data_raw(&text);
            ExitCode::SUCCESS
        }
        Err(_) => ExitCode::SUCCESS,
    }
}

fn time_limit(environment: &BTreeMap<String, String>) -> Duration {
    let configured = environment.get(TIMEOUT_VARIABLE).and_then(|text| text.parse().ok());
    configured.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()).unwrap_or(DEFAULT_TIMEOUT)
}

fn output_line((value, help): &(String, String)) -> String {
    if help.is_empty() { format!("{value}\n") } else { format!("{value}\t{help}\n") }
}

fn completions(shell: &str, text: &str, environment: BTreeMap<String, String>, limit: Duration) -> CompletionResult {
    let line = TypedLine::read(text, &environment);
    let breaks = environment.get(BREAKS).cloned().unwrap_or_default();
    let mut candidates = candidates(&line, environment, limit);
    if candidates.iter().any(|candidate| candidate.get_value().to_string_lossy().ends_with(FILES_CANDIDATE)) {
        return CompletionResult::Files;
    }
    // Offer options only after a `-`.
    if !line.current().starts_with('-') {
        candidates.retain(|candidate| !candidate.get_value().to_string_lossy().starts_with('-'));
    }
    let is_bash = shell == "bash";
    let kept = if is_bash { line.kept_bytes(&breaks) } else { 0 };
    let inserted = |candidate: CompletionCandidate| {
        let value = candidate.get_value().to_str()?;
        let is_plain = !value.contains(printable::is_control_code);
        let value = value.get(kept..).filter(|_| is_plain)?;
        let value = if is_bash { line.quoted(value)? } else { value.to_owned() };
        let help = candidate.get_help().map(ToString::to_string).filter(|_| !is_bash).unwrap_or_default();
        Some((value, printable::line(help.lines().next().unwrap_or_default()).into_owned()))
    };
    CompletionResult::Candidates(candidates.into_iter().filter_map(inserted).collect())
}

fn candidates(line: &TypedLine, environment: BTreeMap<String, String>, limit: Duration) -> Vec<CompletionCandidate> {
    let mut words: Vec<OsString> = line.words().iter().map(OsString::from).collect();
    let personality = Personality::of(words.first(), &environment);
    let before = words[..words.len().saturating_sub(1)].to_vec();
    // clap's engine finds the aliases of an option only if the value is a separate word. So split `--option=value`.
    let mut prefix = String::new();
    if let Some((option, value)) = line.current().split_once('=').filter(|(option, _)| option.starts_with("--")) {
        words.pop();
        words.extend([option, value].map(OsString::from));
        prefix = format!("{option}=");
    }
    let source = Arc::new(ValueLookup::new(before, personality, environment, limit));
    let mut command = with_completers(Cli::clap(personality), personality, &source);
    let at = words.len().saturating_sub(1);
    let found = complete(&mut command, words, at, None).unwrap_or_default().into_iter();
    // After `--option=`, offer only values.
    let found = found.filter(|found| prefix.is_empty() || !found.get_value().to_string_lossy().starts_with('-'));
    found.map(|candidate| candidate.add_prefix(prefix.clone())).collect()
}

/// Adds a completer to each argument that has a [`Completion`], and hides the options that patronictl does not have.
fn with_completers(command: Command, personality: Personality, lookup: &Arc<ValueLookup>) -> Command {
    let command = command.mut_args(|arg| {
        let is_available = personality.has_extensions() || arg.get::<PgherdctlOnly>().is_none();
        let arg = if is_available { arg } else { arg.hide(true) };
        match arg.get::<Completion>().copied() {
            Some(kind) => arg.add(completer(kind, lookup)),
            None => arg,
        }
    });
    command.mut_subcommands(|sub| with_completers(sub, personality, lookup))
}

fn completer(kind: Completion, lookup: &Arc<ValueLookup>) -> ArgValueCompleter {
    let lookup = Arc::clone(lookup);
    ArgValueCompleter::new(move |current: &OsStr| {
        if kind == Completion::Files {
            return vec![CompletionCandidate::new(FILES_CANDIDATE)];
        }
        let Some(current) = current.to_str() else { return Vec::new() };
        let values = lookup.values(kind, current).into_iter().filter(|(value, _)| value.starts_with(current));
        let candidate = |(value, help): (String, String)| {
            CompletionCandidate::new(value).help((!help.is_empty()).then(|| help.into()))
        };
        values.map(candidate).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::features::all_commands;

    fn offline(line: &str) -> CompletionResult {
        completions("bash", line, BTreeMap::new(), Duration::from_millis(100))
    }

    fn words(line: &str) -> Vec<String> {
        match offline(line) {
            CompletionResult::Candidates(found) => found.into_iter().map(|(value, _)| value).collect(),
            CompletionResult::Files => vec!["FILES".to_owned()],
        }
    }

    #[test]
    fn values_that_need_no_dcs() {
        assert_eq!(words("pgherdctl sw"), ["switchover"]);
        assert!(words("pgherdctl ").contains(&"list".to_owned()));
        assert!(!words("pgherdctl ").iter().any(|word| word.starts_with('-')), "options only after a dash");
        assert_eq!(words("pgherdctl switchover --cand"), ["--candidate"]);
        assert_eq!(words("pgherdctl restart --role sta"), ["standby-leader", "standby"]);
        assert_eq!(words("pgherdctl edit-config -s synchronous_mode_"), ["synchronous_mode_strict="]);
        assert_eq!(words("pgherdctl edit-config -p max_wal_si"), ["max_wal_size="]);
        assert_eq!(words("pgherdctl -c /tm"), ["FILES"]);
        assert_eq!(words("pgherdctl query --file=/tm"), ["FILES"]);
        assert_eq!(words("pgherdctl flush demo sw"), ["switchover"]);
        assert!(words("pgherdctl switchover --candidate ").is_empty(), "without a DCS there are no names");
    }

    #[test]
    fn patronictl_gets_only_its_own_options() {
        assert!(words("/usr/bin/patronictl list --").contains(&"--format".to_owned()));
        for (line, option) in [("list --", "--member-url"), ("edit-config --", "--dry-run"), ("--", "--context")] {
            assert!(!words(&format!("patronictl {line}")).contains(&option.to_owned()), "{option}");
            assert!(words(&format!("pgherdctl {line}")).contains(&option.to_owned()), "{option}");
        }
    }

    #[test]
    fn quotes_and_joined_options_are_parsed() {
        assert_eq!(words("pgherdctl -d etcd3://h:1 --color=never restart -r 'le"), ["leader"]);
        assert!(words("").is_empty() || words("").contains(&"list".to_owned()));
        for odd in ["pgherdctl '", "pgherdctl \"\\", "pgherdctl \u{1}", "pgherdctl -- -", "pgherdctl list --format="] {
            let _ = words(odd);
        }
    }

    /// The arguments whose values are free text.
    const FREE: &[&str] = &[
        "within",
        "from",
        "exclude",
        "then",
        "keep",
        "uses",
        "pooler",
        "at",
        "since",
        "until",
        "extended_reason",
        "address",
        "image",
        "interface",
        "listen",
        "replica_port",
        "server",
        "backup",
        "confirm",
        "name",
        "scope",
        "time",
        "timeline",
        "to_lsn",
        "to_name",
        "to_xid",
        "critical_lag",
        "lag",
        "members",
        "command",
        "dcs_url",
        "extended_dcs_url",
        "dbname",
        "delimiter",
        "duration",
        "host",
        "extended_gateway",
        "keep_login",
        "login",
        "extended_member_url",
        "extended_timeout",
        "password_file",
        "pg_version",
        "port",
        "primary_slot_name",
        "restore_command",
        "scheduled",
        "timeout",
        "username",
        "watch",
        "reason",
        "before",
        "reboot",
        "to",
        "drop_extensions",
        "drop_slots",
        "accepted_losses",
        "tables",
        "schema",
        "into",
        "into_database",
        "database",
        "lost",
        "dns",
        "site",
        "here",
        "standby",
        "user",
        "options",
        "via",
    ];

    /// Every argument needs a completion source, a list of possible values, or an entry in `FREE` (free text).
    #[test]
    fn every_argument_has_a_source_of_values() {
        let root = Cli::clap(Personality::Pgherdctl);
        let all = std::iter::once((String::new(), &root)).chain(all_commands(&root));
        for (words, arg) in all.flat_map(|(words, sub)| sub.get_arguments().map(move |arg| (words.clone(), arg))) {
            let id = arg.get_id().as_str();
            let is_known = !arg.get_action().takes_values()
                || !arg.get_possible_values().is_empty()
                || arg.get::<Completion>().is_some()
                || FREE.contains(&id);
            assert!(
                is_known,
                "{words} {id}: name its values with #[arg(add = Completion::…)], or call it free text here"
            );
        }
    }
}
