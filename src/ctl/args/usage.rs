//! Parses the command line, and prints usage errors and help.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::features::{Features, PSQL_OPTIONS};
use super::{command_list, extended_args};
use crate::Personality;
use crate::log::document;
use crate::output::report;
use crate::ui::Ui;
use crate::{Cli, CtlError};
use pgherd_answers::exit::Exit;

/// Help, or an error in the command line: printed instead of running a command.
#[derive(Debug)]
pub(crate) enum UsageOutput {
    /// clap's help or error.
    Clap(clap::Error),
    /// A text in patronictl's format.
    Plain {
        /// The text, without the last newline.
        text: String,
        /// Whether the text goes to stdout: requested help does, an error does not.
        on_stdout: bool,
        /// Exit code.
        code: u8,
    },
}

impl UsageOutput {
    /// Prints the text and returns the exit code.
    pub(crate) fn print(self, ui: &Ui) -> u8 {
        let (text, on_stdout, code) = match self {
            Self::Plain { text, on_stdout, code } => (text, on_stdout, code),
            Self::Clap(error) => {
                let styled = if ui.colours_messages() { error.render().ansi().to_string() } else { error.to_string() };
                let code = u8::try_from(error.exit_code()).unwrap_or(2);
                (styled.trim_end().to_owned(), !error.use_stderr(), code)
            }
        };
        let written = if on_stdout { ui.data_styled(&text) } else { ui.error_message_styled(&text) };
        match written {
            Ok(()) => code,
            Err(error) => report::report(ui, &error),
        }
    }
}

/// Prints help or a usage error and returns the exit code. With `-f json` or `-f yaml`, an error is also written as a
/// document.
pub(crate) fn print(ui: &Ui, args: &[OsString], output: UsageOutput) -> u8 {
    let written = match &output {
        UsageOutput::Clap(error) if error.use_stderr() => write_document(ui, args, error),
        _ => Ok(()),
    };
    let is_help = matches!(&output, UsageOutput::Clap(error) if !error.use_stderr());
    let code = match written {
        Ok(()) => output.print(ui),
        Err(error) => report::report(ui, &error),
    };
    // For a monitoring system, exit code 2 means a critical problem of the cluster.
    if is_plugin(ui, args) && !is_help { Exit::Usage.plugin_code() } else { code }
}

fn is_plugin(ui: &Ui, args: &[OsString]) -> bool {
    let clap = Cli::clap(ui.personality());
    let command = command_word(args).and_then(|word| clap.find_subcommand(word));
    command.and_then(|command| command.get::<Features>()).is_some_and(|features| features.is_plugin)
}

fn write_document(ui: &Ui, args: &[OsString], error: &clap::Error) -> Result<(), CtlError> {
    let clap = Cli::clap(ui.personality());
    let words = command_words(&clap, args);
    let text = error.to_string();
    let mut paragraphs = text.split("\n\n").map(|part| part.split_whitespace().collect::<Vec<_>>().join(" "));
    let message = match error.kind() {
        ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            "no command was given".to_owned()
        }
        _ => paragraphs.next().unwrap_or_default().trim_start_matches("error: ").to_owned(),
    };
    // clap's tip about `--` is rarely what the operator needs.
    let is_useful = |tip: &String| !tip.starts_with("to pass ");
    let tip = paragraphs.find_map(|part| part.strip_prefix("tip: ").map(str::to_owned).filter(is_useful));
    let help = || format!("see `{}`", ["pgherdctl", &words, "--help"].join(" ").replace("  ", " "));
    let error = CtlError::usage(message).next(tip.unwrap_or_else(help));
    document::write_usage_error(
        ui,
        extended_args::scan_format(args),
        Some(words).filter(|words| !words.is_empty()),
        &error,
    )
}

/// Parses the arguments of pgherdctl. The error contains the text to print: they are wrong, or ask for help.
pub(crate) fn read(args: &[OsString]) -> Result<Cli, UsageOutput> {
    let cli = Cli::read(args, Personality::Pgherdctl).map_err(|error| UsageOutput::Clap(with_tip(error, args)))?;
    let wrong = |text| Cli::clap(Personality::Pgherdctl).error(ErrorKind::ValueValidation, text);
    cli.command.check().map_err(|text| UsageOutput::Clap(wrong(text))).map(|()| cli)
}

/// Replaces clap's tips where the task is known. clap would also suggest hidden commands, and `reinit` for `init`.
fn with_tip(mut error: clap::Error, args: &[OsString]) -> clap::Error {
    let tip = match (command_word(args), error.kind()) {
        (Some(word), ErrorKind::InvalidValue | ErrorKind::UnknownArgument) => {
            (word == "psql").then(|| PSQL_OPTIONS.to_owned())
        }
        (Some(word), ErrorKind::InvalidSubcommand) => command_list::meant(word).map(|it| format!("use `{it}`")),
        _ => None,
    };
    if let Some(ContextValue::Strings(mut similar)) = error.remove(ContextKind::SuggestedSubcommand) {
        similar.retain(|name| tip.is_none() && !command_list::is_replaced(name));
        if !similar.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(similar));
        }
    }
    if let Some(tip) = tip {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// The full name of the command, such as `backup create`. Empty if the arguments contain none.
fn command_words(clap: &Command, args: &[OsString]) -> String {
    let Some((word, command)) = command_word(args).and_then(|word| Some((word, clap.find_subcommand(word)?))) else {
        return String::new();
    };
    let after = args.iter().filter_map(|arg| arg.to_str()).skip_while(|arg| *arg != word).skip(1);
    let inner = after.into_iter().find(|arg| command.find_subcommand(arg).is_some());
    inner.map_or_else(|| word.to_owned(), |inner| format!("{word} {inner}"))
}

/// The first argument that is neither an option nor an option's value.
pub(crate) fn command_word(args: &[OsString]) -> Option<&str> {
    let mut words = args.iter().skip(1).filter_map(|arg| arg.to_str());
    while let Some(word) = words.next() {
        match word {
            "--" => return words.next(),
            "--config-file" | "--dcs-url" | "--dcs" => {
                words.next();
            }
            long if long.starts_with("--") => {}
            // In combined short options such as `-kc FILE`, the last one may take the next word as its value.
            short if short.starts_with('-') && short.len() > 1 => {
                let letters = short.trim_start_matches('-').trim_start_matches('k');
                if letters == "c" || letters == "d" {
                    words.next();
                }
            }
            word => return Some(word),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tip_names_the_command_for_the_task_and_no_hidden_one() {
        for (line, said, unsaid) in [
            ("init", "use `pgherd init`", "reinit"),
            ("tree", "use `pgherdctl list --tree`", "remove"),
            ("cancel 12", "use `pgherdctl op cancel ID`", "clone"),
            ("stop", "'top'", "topology"),
            ("psql -f file.sql", "pgherdctl psql -- -c", "to pass"),
            ("psql -At", "pgherdctl psql -- -c", "to pass"),
        ] {
            let args = Vec::from_iter(["pgherdctl"].into_iter().chain(line.split(' ')).map(OsString::from));
            let Err(UsageOutput::Clap(error)) = read(&args) else { panic!("{line} is accepted") };
            assert!(error.to_string().contains(said) && !error.to_string().contains(unsaid), "{error}");
        }
    }

    #[test]
    fn a_misplaced_cluster_gets_the_order_of_its_command() {
        let hint =
            |line: &str| read(&Vec::from_iter(line.split(' ').map(OsString::from))).unwrap().invoked.misplaced_word();
        assert!(hint("pgherdctl op cancel demo 12").unwrap().contains("comes last"));
        assert!(hint("pgherdctl restore-point demo x").unwrap().contains("comes last"));
        assert!(hint("pgherdctl switchover host1").unwrap().contains("--candidate"));
        assert_eq!(hint("pgherdctl restart demo host1"), None);
    }
}
