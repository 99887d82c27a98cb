//! Help and errors of the command line as Python's `click` prints them: `Usage: … / Try … / Error: …`. Options marked
//! with [`PgherdctlOnly`] are refused.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command};

use crate::args::features::PgherdctlOnly;
use crate::args::usage::{UsageOutput, command_word};
use crate::{Cli, Personality};
use pgherd_answers::render::python::wrap;
use pgherd_config::difflib;

/// Whether patronictl does not have this argument.
fn is_pgherdctl_only(arg: &Arg) -> bool {
    arg.get::<PgherdctlOnly>().is_some()
}

/// Parses the arguments. The error contains the text to print: they are wrong, or ask for help.
pub(crate) fn read(args: &[OsString]) -> Result<Cli, UsageOutput> {
    let personality = Personality::Patronictl;
    let mut clap = Cli::clap(personality);
    let page = HelpPage::new(&mut clap, args);
    if args.len() <= 1 {
        return Err(UsageOutput::Plain { text: page.help(), on_stdout: false, code: 2 });
    }
    if let Some(option) = page.pgherdctl_option(args) {
        return Err(page.error(&no_such_option(&option, &page.known_options())));
    }
    let cli = Cli::read(args, personality).map_err(|error| {
        let Some(before) = options_before_unknown(args, &error) else { return page.clap_error(&error) };
        HelpPage::new(&mut Cli::clap(personality), before).clap_error(&error)
    })?;
    cli.command.check().map_err(|text| page.error(&text)).map(|()| cli)
}

/// The arguments up to an unknown option, if that stands before the command's name: then the error shows the usage of
/// the program instead of the command's.
fn options_before_unknown<'a>(args: &'a [OsString], error: &clap::Error) -> Option<&'a [OsString]> {
    let Some(ContextValue::String(unknown)) = error.get(ContextKind::InvalidArg) else { return None };
    let is_it = |arg: &OsString| arg.to_str().is_some_and(|arg| arg.starts_with(unknown.as_str()));
    let at = args.iter().position(is_it).filter(|_| error.kind() == ErrorKind::UnknownArgument)?;
    command_word(&args[..at]).is_none().then(|| &args[..at])
}

/// The command whose help or usage is printed, in patronictl's format.
struct HelpPage<'a> {
    path: String,
    word: Option<&'a str>,
    command: &'a Command,
    args: &'a [OsString],
}

impl<'a> HelpPage<'a> {
    fn new(clap: &'a mut Command, args: &'a [OsString]) -> Self {
        clap.build();
        let word = command_word(args);
        let sub = word.and_then(|word| clap.find_subcommand(word));
        match (sub, word) {
            (Some(command), Some(word)) => Self { path: format!("patronictl {word}"), word: Some(word), command, args },
            _ => Self { path: "patronictl".to_owned(), word: None, command: clap, args },
        }
    }

    /// The first given option that patronictl does not have.
    fn pgherdctl_option(&self, args: &[OsString]) -> Option<String> {
        let word = self.word?;
        let names: Vec<&Arg> = self.command.get_arguments().filter(|arg| is_pgherdctl_only(arg)).collect();
        let given = args.iter().filter_map(|arg| arg.to_str()).take_while(|arg| *arg != "--");
        given.skip_while(|arg| *arg != word).find_map(|given| {
            let option = given.split('=').next().unwrap_or(given);
            let is = |arg: &&&Arg| {
                let short =
                    arg.get_short().is_some_and(|c| !option.starts_with("--") && option.starts_with(&format!("-{c}")));
                short || arg.get_long().is_some_and(|long| option == format!("--{long}"))
            };
            let arg = names.iter().find(is)?;
            if option.starts_with("--") { Some(option.to_owned()) } else { arg.get_short().map(|c| format!("-{c}")) }
        })
    }

    /// The long options that patronictl has for this command.
    fn known_options(&self) -> Vec<String> {
        let known = self.command.get_arguments().filter(|arg| !is_pgherdctl_only(arg));
        known.filter_map(|a| a.get_long().map(|long| format!("--{long}"))).collect()
    }

    /// clap's error in patronictl's words, or the help that was requested.
    fn clap_error(&self, error: &clap::Error) -> UsageOutput {
        let text = |kind| match error.get(kind) {
            Some(ContextValue::String(text)) => text.clone(),
            Some(ContextValue::Strings(texts)) => texts.join(" "),
            _ => String::new(),
        };
        let (arg, value) = (text(ContextKind::InvalidArg), text(ContextKind::InvalidValue));
        if let Some(message) = self.wrong_value_count(error.kind(), &arg, &value) {
            return UsageOutput::Plain { text: format!("Error: {message}"), on_stdout: false, code: 2 };
        }
        let message = match error.kind() {
            ErrorKind::DisplayHelp => return UsageOutput::Plain { text: self.help(), on_stdout: true, code: 0 },
            ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                "Missing command.".to_owned()
            }
            ErrorKind::InvalidSubcommand => {
                let names: Vec<String> = self.command.get_subcommands().map(|c| c.get_name().to_owned()).collect();
                let word = text(ContextKind::InvalidSubcommand);
                format!("No such command '{word}'.{}", did_you_mean(&word, &names))
            }
            ErrorKind::UnknownArgument if self.word.is_none() && !arg.starts_with('-') => {
                let names: Vec<String> = self.command.get_subcommands().map(|c| c.get_name().to_owned()).collect();
                format!("No such command '{arg}'.{}", did_you_mean(&arg, &names))
            }
            ErrorKind::UnknownArgument if arg.starts_with('-') => no_such_option(&arg, &self.known_options()),
            ErrorKind::UnknownArgument | ErrorKind::TooManyValues => format!("Got unexpected extra argument ({arg})"),
            ErrorKind::MissingRequiredArgument => {
                let name = arg.split_whitespace().next().unwrap_or(&arg);
                format!("Missing argument '{}'.", name.trim_matches(['<', '>', '.', '[', ']']))
            }
            ErrorKind::InvalidValue | ErrorKind::ValueValidation => self.bad_value(&arg, &value, error),
            _ => error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned(),
        };
        self.error(&message)
    }

    /// The message for an option that lacks its value, or has one and takes none. patronictl prints it without the
    /// usage.
    fn wrong_value_count(&self, kind: ErrorKind, arg: &str, value: &str) -> Option<String> {
        let option = arg.split([' ', '=']).next().filter(|option| option.starts_with("--"))?;
        match kind {
            ErrorKind::TooManyValues => Some(format!("Option '{option}' does not take a value.")),
            ErrorKind::InvalidValue if value.is_empty() => {
                self.as_given(option).map(|given| format!("Option '{given}' requires an argument."))
            }
            _ => None,
        }
    }

    /// The last name by which this option was given without `=`: `-f` for `--format`. `None`: it was not.
    fn as_given(&self, option: &str) -> Option<String> {
        let long = option.trim_start_matches('-');
        let found = self.command.get_arguments().find(|arg| arg.get_long() == Some(long))?;
        let (short, aliases) = (found.get_short(), found.get_visible_aliases().unwrap_or_default());
        let name = |given: &str| match given.strip_prefix("--") {
            Some(name) => (name == long || aliases.contains(&name)).then(|| given.to_owned()),
            None => short.filter(|c| given.starts_with('-') && given.ends_with(*c)).map(|c| format!("-{c}")),
        };
        self.args.iter().rev().filter_map(|arg| arg.to_str()).find_map(name)
    }

    fn bad_value(&self, arg: &str, value: &str, error: &clap::Error) -> String {
        let option = arg.split_whitespace().next().unwrap_or(arg);
        let found =
            self.command.get_arguments().find(|a| a.get_long().is_some_and(|long| option == format!("--{long}")));
        let name = found.map_or_else(|| format!("'{option}'"), shown_name);
        let why = match error.get(ContextKind::ValidValue) {
            Some(ContextValue::Strings(valid)) if !valid.is_empty() => {
                let valid: Vec<String> = valid.iter().map(|v| format!("'{v}'")).collect();
                format!("is not one of {}.", valid.join(", "))
            }
            _ => format!("is not a valid {}.", found.map_or("value", kind_word)),
        };
        format!("Invalid value for {name}: '{value}' {why}")
    }

    fn error(&self, message: &str) -> UsageOutput {
        let text = format!("{}\nTry '{} --help' for help.\n\nError: {message}", self.usage(), self.path);
        UsageOutput::Plain { text, on_stdout: false, code: 2 }
    }

    fn usage(&self) -> String {
        let mut words = vec!["[OPTIONS]".to_owned()];
        if self.word.is_none() {
            words.push("COMMAND".to_owned());
            words.push("[ARGS]...".to_owned());
        }
        for arg in self.command.get_positionals() {
            let name = positional_name(arg);
            let many = matches!(arg.get_action(), ArgAction::Append)
                || arg.get_num_args().is_some_and(|range| range.max_values() > 1);
            let name = if arg.is_required_set() { name } else { format!("[{name}]") };
            words.push(if many { format!("{name}...") } else { name });
        }
        if self.word == Some("flush") {
            words.push("{restart|switchover}".to_owned());
        }
        let head = format!("Usage: {} ", self.path);
        wrap(&words.join(" "), 78, &head, &" ".repeat(head.len()))
    }

    fn help(&self) -> String {
        let about = self.command.get_about().map(ToString::to_string).unwrap_or_default();
        let mut text = format!("{}\n\n{}\n\nOptions:\n", self.usage(), wrap(&about, 78, "  ", "  "));
        let options = self.command.get_arguments().filter(|arg| !arg.is_positional() && !is_pgherdctl_only(arg));
        let rows = options.map(|arg| (option_head(arg), arg.get_help().map(ToString::to_string).unwrap_or_default()));
        text.push_str(&definition_list(&rows.collect::<Vec<_>>()));
        let mut commands: Vec<(String, String)> = self
            .command
            .get_subcommands()
            .map(|sub| (sub.get_name().to_owned(), sub.get_about().map(ToString::to_string).unwrap_or_default()))
            .collect();
        if !commands.is_empty() {
            commands.sort();
            text.push_str("\n\nCommands:\n");
            text.push_str(&definition_list(&commands));
        }
        text
    }
}

fn no_such_option(option: &str, known: &[String]) -> String {
    let option = option.split('=').next().unwrap_or(option);
    let suggestion = if option.starts_with("--") { did_you_mean(option, known) } else { String::new() };
    format!("No such option '{option}'.{suggestion}")
}

fn did_you_mean(word: &str, known: &[String]) -> String {
    difflib::close_match(word, known).map(|best| format!(" Did you mean '{best}'?")).unwrap_or_default()
}

fn positional_name(arg: &Arg) -> String {
    arg.get_value_names().and_then(|names| names.first()).map(ToString::to_string).unwrap_or_default()
}

/// `'--format' / '-f'`. patronictl prints the names of `watch` in the other order.
fn shown_name(arg: &Arg) -> String {
    let long = arg.get_long().map(|long| format!("'--{long}'"));
    let short = arg.get_short().map(|short| format!("'-{short}'"));
    let mut names: Vec<String> = long.into_iter().chain(short).collect();
    if arg.get_id() == "watch" {
        names.reverse();
    }
    names.join(" / ")
}

fn kind_word(arg: &Arg) -> &'static str {
    match arg.get_id().as_str() {
        "group" | "port" => "integer",
        "watch" => "float",
        _ => "value",
    }
}

fn option_head(arg: &Arg) -> String {
    let mut names: Vec<String> = Vec::new();
    names.extend(arg.get_short().map(|short| format!("-{short}")));
    names.extend(arg.get_long().map(|long| format!("--{long}")));
    names.extend(arg.get_visible_aliases().unwrap_or_default().iter().map(|alias| format!("--{alias}")));
    let head = names.join(", ");
    if !arg.get_action().takes_values() {
        return head;
    }
    let choices: Vec<String> = arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
    if !choices.is_empty() {
        return format!("{head} [{}]", choices.join("|"));
    }
    let kind = kind_word(arg);
    format!("{head} {}", if kind == "value" { "TEXT".to_owned() } else { kind.to_uppercase() })
}

/// Renders two columns, terms and texts, as click's help pages do (`HelpFormatter.write_dl`).
fn definition_list(rows: &[(String, String)]) -> String {
    let widest = rows.iter().map(|(term, _)| term.chars().count()).max().unwrap_or(0).min(30);
    let column = widest + 2;
    let lines = rows.iter().map(|(term, text)| {
        let indent = " ".repeat(column + 2);
        let head =
            if term.chars().count() <= widest { format!("  {term:<column$}") } else { format!("  {term}\n{indent}") };
        // Only the last line of the head shares its line with the text.
        let (before, last) = head.rsplit_once('\n').map_or(("", head.as_str()), |(b, l)| (b, l));
        let body = wrap(text, 78, last, &indent);
        if before.is_empty() { body } else { format!("{before}\n{body}") }
    });
    lines.map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}
