//! `pgherdctl`, the operator's CLI.
//!
//! The program has two personalities ([`Personality`]). Called as `patronictl`, it has patronictl's output and exit
//! codes. Called by any other name, it has an exit code for each kind of result, errors that name the next step, and
//! one JSON document per call. Commands and options have the same names in both. [`patronictl`] has those that differ.
//!
//! Each command is one file in [`commands`]. It reads the cluster, passes the snapshot to one pure function that
//! returns what to show or to do, and renders the result. Only [`ui`] and [`top`] use the terminal, only [`report`]
//! formats errors, and [`render`] turns views into text without I/O.
//!
//! To add a command, copy a file in `commands/`. Add its `mod` line, variant and match arm to `commands/mod.rs`, and
//! its name to `args/command_list.rs`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use clap::builder::Resettable;
use clap::{CommandFactory, FromArgMatches};

#[cfg(test)]
mod answer_tests;
mod args;
mod change;
mod citus;
mod commands;
pub mod complete;
mod context;
mod contexts;
pub mod database;
mod each_group;
mod error;
mod events;
mod gather;
mod live;
mod log;
mod output;
mod patronictl;
mod personality;
mod plan;
mod roles;
mod settings;
mod through_members;
mod top;
mod ui;
mod web;

pub use args::command_list::COMMAND_GROUPS;
use args::features::{self, Features, InvokedCommand};
use args::{command_list, extended_args, omitted_cluster, option_values, usage};
use change::pooler::resumer;
pub use context::{Context, DcsFactory};
pub use error::{CtlError, ErrorKind};
use log::{CommandEvent, CommandLog, document, interrupt, record};
use output::report;
pub use personality::Personality;
pub use pgherd_answers::exit::Exit;
pub use pgherd_answers::{answers, conditions, documents, render, view};
pub use plan::roll::{RestartedMember, RollState};
pub use ui::Ui;

/// Options before the command's name.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct GlobalArgs {
    /// Configuration file, or a directory of *.yml files [env: PATRONICTL_CONFIG_FILE]
    #[arg(short = 'c', long, value_name = "TEXT", add = features::Completion::Files)]
    pub config_file: Option<String>,
    /// Address of the DCS; overrides the configuration.
    #[arg(help = "Where the DCS is: [SCHEME://]HOST[:PORT][/NAMESPACE] [env: DCS_URL]")]
    #[arg(short = 'd', long, visible_alias = "dcs", value_name = "TEXT")]
    pub dcs_url: Option<String>,
    /// Do not verify the certificate of the REST API
    #[arg(short = 'k', long)]
    pub insecure: bool,
    /// Options that patronictl does not have.
    #[arg(skip)]
    pub extended: extended_args::ExtendedArgs,
}

/// Show and change PostgreSQL clusters run by pgherd or Patroni.
#[derive(Debug, clap::Parser)]
#[command(name = "pgherdctl")]
pub struct Cli {
    /// Options before the command's name.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The command with its arguments.
    #[command(subcommand)]
    pub command: commands::Command,
    /// Name, cluster and features of the command.
    #[arg(skip)]
    pub invoked: InvokedCommand,
    /// Warnings about the values of options.
    #[arg(skip)]
    pub warnings: Vec<String>,
}

impl Cli {
    /// The command-line parser of a personality. When an option is repeated, the last one applies. patronictl has no
    /// `-h` and `--version`.
    pub fn clap(personality: Personality) -> clap::Command {
        Self::clap_with(personality, |_| true)
    }

    /// The parser with the commands that are `wanted`.
    fn clap_with(personality: Personality, wanted: impl Fn(&clap::Command) -> bool) -> clap::Command {
        let has_extensions = personality.has_extensions();
        let help = move || {
            let arg = clap::Arg::new("help").long("help").action(clap::ArgAction::Help);
            let arg = arg.help(if has_extensions { "Print help" } else { "Show this message and exit." });
            if has_extensions { arg.short('h') } else { arg }
        };
        let root = commands::subset(Self::command(), |command| {
            wanted(command) && (has_extensions || !Features::is_pgherdctl_only(command))
        });
        let root = root.name(personality.program()).bin_name(personality.program());
        let root = root.disable_help_flag(true).disable_help_subcommand(!has_extensions).disable_version_flag(true);
        let root = root.args_override_self(true).arg(help());
        let root = if has_extensions {
            let version = clap::Arg::new("version").short('V').long("version").action(clap::ArgAction::Version);
            let template = command_list::help_template(&root);
            let root = root.version(pgherd_cluster::VERSION).arg(version.help("Print version"));
            root.help_template(template).after_help(pgherd_answers::exit::help())
        } else {
            root
        };
        let root = root.mut_subcommands(|sub| with_help(sub, &help));
        match has_extensions {
            true => extended_args::ExtendedArgs::add(root.mut_subcommands(command_list::with_neighbours)),
            false => root.mut_subcommands(|sub| sub.visible_alias(Resettable::Reset).mut_args(allow_hyphen_value)),
        }
    }

    /// Parses the arguments.
    ///
    /// # Errors
    ///
    /// The arguments are wrong, or ask for help or the version: clap returns that text as an error, too.
    pub fn read(args: &[OsString], personality: Personality) -> Result<Self, clap::Error> {
        // To describe all commands to clap takes longer than most commands run. So first use a parser that has only
        // those whose names are among the arguments. If it fails, the message must come from the whole parser.
        let is_named = |command: &clap::Command| {
            let names = command.get_all_aliases().chain([command.get_name()]);
            names.into_iter().any(|name| args.iter().skip(1).any(|arg| arg == name))
        };
        Self::parse(Self::clap_with(personality, is_named), args, personality).or_else(|_| {
            let whole = Self::clap(personality);
            let is_short = personality.has_extensions() && args.iter().skip(1).all(|arg| arg != "help");
            Self::parse(if is_short { command_list::with_short_help(whole) } else { whole }, args, personality)
        })
    }

    fn parse(mut clap: clap::Command, args: &[OsString], personality: Personality) -> Result<Self, clap::Error> {
        let matches = clap.try_get_matches_from_mut(args)?;
        let mut cli = Self::from_arg_matches(&matches)?;
        cli.invoked = InvokedCommand::of(&clap, &matches);
        if personality.has_extensions() {
            cli.warnings = option_values::warnings(&clap, &matches, args);
            cli.global.extended = extended_args::ExtendedArgs::of(&matches);
            extended_args::override_global(&mut cli.global, &matches);
            if let commands::Command::Flush(args) = &mut cli.command {
                args.accept_event_alone();
                cli.invoked.cluster.clone_from(&args.cluster.name);
            }
        }
        Ok(cli)
    }
}

/// Adds the option `--help` to a command and to its subcommands.
fn with_help(command: clap::Command, help: &impl Fn() -> clap::Arg) -> clap::Command {
    let command = command.disable_help_flag(true).args_override_self(true).arg(help());
    match command.has_subcommands() {
        true => command.disable_help_subcommand(true).mut_subcommands(|sub| with_help(sub, help)),
        false => command,
    }
}

/// In patronictl, the word after an option that takes a value is always its value, even `-1` or `--force`.
fn allow_hyphen_value(arg: clap::Arg) -> clap::Arg {
    let takes_value = arg.get_action().takes_values() && !arg.is_positional();
    if takes_value { arg.allow_hyphen_values(true) } else { arg }
}

/// Arguments and environment of the process.
#[derive(Clone, Debug, Default)]
pub struct Invocation {
    /// The arguments, program name first.
    pub args: Vec<OsString>,
    /// The environment.
    pub environment: BTreeMap<String, String>,
}

/// Runs the program: builds the runtime, and runs the command.
pub fn main(args: Vec<OsString>, environment: BTreeMap<String, String>) -> ExitCode {
    if let Some(shell) = environment.get(complete::SHELL).cloned() {
        return complete::main(&shell, &args, environment);
    }
    if environment.contains_key(resumer::VARIABLE) {
        return resumer::main(&environment);
    }
    let ui = Ui::terminal(Personality::of(args.first(), &environment));
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return ExitCode::from(report::report(&ui, &CtlError::new("no runtime").because(error))),
    };
    let invocation = Invocation { args, environment };
    let code = runtime.block_on(run(&invocation, &ui, DcsFactory::real()));
    // After Ctrl-C at a prompt, a thread still waits for input. Do not wait for it.
    runtime.shutdown_background();
    ExitCode::from(code)
}

/// Runs one command line until its end or Ctrl-C, and returns the exit code. All output goes through `ui`.
pub async fn run(invocation: &Invocation, ui: &Ui, dcs_factory: DcsFactory) -> u8 {
    let personality = ui.personality();
    ui.choose_color(extended_args::scan_color(&invocation.args).unwrap_or_default(), &invocation.environment);
    let read = match personality {
        Personality::Patronictl => patronictl::usage::read,
        Personality::Pgherdctl => usage::read,
    };
    let mut cli = match read(&invocation.args) {
        Ok(cli) => cli,
        Err(output) => return usage::print(ui, &invocation.args, output),
    };
    ui.choose_color(cli.global.extended.color, &invocation.environment);
    if cli.invoked.features.reports && !cli.global.extended.dry_run {
        ui.begin_change();
    }
    let result = match Context::new(ui, &cli.global, &invocation.environment, dcs_factory) {
        Ok(context) => {
            let log = Arc::clone(&context.log);
            let result = tokio::select! {
                biased;
                result = run_command(context, &mut cli) => Some(result),
                () = ui.wait_for_interrupt() => None,
            };
            record::abandon(&log).await;
            let Some(result) = result else { return report::report(ui, &interrupt::error(&log)) };
            result
        }
        Err(error) => report_config_error(ui, &cli, error),
    };
    if cli.invoked.features.is_plugin {
        return report::report_as_plugin(ui, result);
    }
    match result {
        Ok(end) if personality.has_exit_codes() => end.code(),
        Ok(_) => Exit::Done.code(),
        Err(error) => report::report(ui, &error),
    }
}

async fn run_command(mut context: Context<'_>, cli: &mut Cli) -> Result<Exit, CtlError> {
    context.group = cli.invoked.group;
    match context.personality() {
        Personality::Patronictl => patronictl::run(context, &cli.command).await,
        Personality::Pgherdctl => {
            let result = run_as_pgherdctl(&mut context, cli).await;
            document::write(context.ui, cli, context.settings.scope.as_deref(), &context.log, &result)?;
            result
        }
    }
}

/// Runs a command with the default cluster, the handling of Ctrl-C and the suggestions that only pgherdctl has.
async fn run_as_pgherdctl(context: &mut Context<'_>, cli: &mut Cli) -> Result<Exit, CtlError> {
    let Cli { command, invoked, warnings, .. } = cli;
    warnings.iter().try_for_each(|warning| context.ui.warn(warning))?;
    if context.settings.scope.is_none() && invoked.lacks_cluster() {
        context.choose_scope().await?;
    }
    if let Some(words) = command.targets() {
        if let Err(error) = omitted_cluster::complete(context, words).await {
            return Err(with_advice(context, error).await);
        }
        invoked.cluster = command.targets().and_then(|words| words.cluster.clone());
    }
    context.command = format!("{}{}", invoked.name, command.mode());
    Box::pin(roles::check(context)).await?;
    let is_change = invoked.features.reports;
    if is_change {
        let cluster = invoked.cluster.as_ref().or(context.settings.scope.as_ref());
        context.log.add(CommandEvent::Begins(cluster.cloned().unwrap_or_default()));
    }
    let result = tokio::select! {
        biased;
        result = Box::pin(each_group::run(context, command, invoked.cluster.as_deref())) => result,
        // With `-f json` and the like, the document must say what the interrupted command has done.
        () = context.ui.wait_for_interrupt(), if is_change => Err(interrupt::error(&context.log)),
    };
    record::end(context, &result).await?;
    let Err(error) = result else { return result };
    let misplaced = invoked.misplaced_word().filter(|_| error.unknown_cluster().is_some() && invoked.cluster.is_some());
    let error = with_advice(context, error).await;
    Err(misplaced.into_iter().fold(error, CtlError::also))
}

/// Adds what takes further requests to find out: a similar cluster, or why the DCS does not answer.
async fn with_advice(context: &Context<'_>, error: CtlError) -> CtlError {
    if error.is_about_silent_dcs() && settings::is_example(&context.global, context.environment) {
        return error
            .also("this host has only the package's example, main.yml: name your cluster's file or login with -c");
    }
    gather::own_etcd::with_way_out(context, context.with_suggestion(error).await).await
}

/// Reports that the configuration cannot be used, also as a document if one was requested.
fn report_config_error(ui: &Ui, cli: &Cli, error: CtlError) -> Result<Exit, CtlError> {
    // In `pgherdctl psql -c STATEMENT`, the statement counts as the configuration file.
    let is_statement = cli.invoked.name == "psql" && cli.global.config_file.is_some();
    let result = Err(if is_statement { error.also(features::PSQL_OPTIONS) } else { error });
    document::write(ui, cli, None, &CommandLog::default(), &result)?;
    result
}
