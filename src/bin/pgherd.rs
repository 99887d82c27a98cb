//! The program `pgherd`: the agent, the embedded store, the demo and several tools.

use std::error::Error;
use std::fs::File;
use std::io::{BufRead, BufReader, IsTerminal as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use pgherd::agent::commands::cli::{Cli, Command, GuardArgs};
use pgherd::agent::commands::validate::{self, ValidationReport};
use pgherd::agent::commands::{container, generate, replay, store};
use pgherd::agent::fencing::guard;
use pgherd::agent::lifecycle;
use pgherd::agent::service::first_process;
use pgherd::chart;
use pgherd::cluster::printable;
use pgherd::demo;
use pgherd::etcd;
use pgherd::ha::rules;
use pgherd::io::failure;
use pgherd::io::terminal::{print_message, print_result};
use pgherd::postgres::processes::supervisor;
use pgherd::setup;
use tokio::runtime::Builder;

/// Number of threads of the helpers' runtime. With two, a thread that blocks (for example on a hanging disk) does not
/// stop the others' work.
const HELPER_THREADS: usize = 2;

/// How long an idle thread for file access is kept. The agent reads files in every cycle, so the thread is reused.
const FILE_THREAD_KEEP_ALIVE: Duration = Duration::from_secs(60);

/// How long the agent waits at exit for blocked threads, per runtime.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(200);

fn main() -> ExitCode {
    match run(Cli::read()) {
        Ok(code) => code,
        Err(error) => {
            print_message(&format!("pgherd: {}", printable::message(&error.to_string())));
            for cause in error.source().map(failure::causes).unwrap_or_default() {
                print_message(&format!("  caused by: {}", printable::message(&cause)));
            }
            error.downcast_ref::<failure::Failure>().map_or(ExitCode::FAILURE, |failure| failure.code().into())
        }
    }
}

fn run(cli: Cli) -> Result<ExitCode, Box<dyn Error>> {
    if let Some(Command::Guard(args)) = &cli.command
        && args.release.or(args.renumber).is_none()
    {
        return Ok(guard::process::run(&args.data_dir, args.config.as_deref())?);
    }
    if let Some(Command::Supervise(args)) = &cli.command
        && let [program, rest @ ..] = args.program.as_slice()
    {
        return Ok(supervisor::run(args.agent, program, rest)?.into());
    }
    setup::hide_token(token(&cli));
    if cli.validate_config {
        return Ok(report(&validate::validate_for(&cli), cli.print)?);
    }
    if cli.spilo_config {
        return Ok(print_spilo_config()?);
    }
    let is_generating = cli.generate_config || cli.generate_sample_config;
    let is_agent = matches!(cli.command, None | Some(Command::Container)) && !is_generating;
    if is_agent && container::is_image() {
        // `container` tries this again when it has created the directories, and reports the problem.
        let _ = container::prepare_user();
    }
    if is_agent && first_process::is_needed() {
        return Ok(first_process::run()?);
    }
    first_process::accept_signals();
    let runtime = || Builder::new_multi_thread().enable_all().build();
    if is_generating {
        let runtime = runtime()?;
        let generated = runtime.block_on(generate::generate(&cli));
        // After Ctrl-C, a thread still waits for the password.
        runtime.shutdown_background();
        generated?;
        return Ok(ExitCode::SUCCESS);
    }
    match cli.command {
        Some(Command::Container) => match container::run()? {},
        Some(Command::Dcs(args)) => {
            log_to_stderr();
            runtime()?.block_on(store::run(&args))?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::Etcd(args)) => {
            supervisor::enable();
            log_to_stderr();
            runtime()?.block_on(etcd::run::run(&args.settings))?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::Rules(args)) => {
            print_result(&if args.diagram { rules::diagram() } else { rules::table_text() })?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::Replay(args)) => {
            let journal: Box<dyn BufRead> = match &args.journal {
                Some(path) => Box::new(BufReader::new(File::open(path)?)),
                None => Box::new(std::io::stdin().lock()),
            };
            print_result(&replay::replay(journal)?)?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::Demo(args)) => Ok(runtime()?.block_on(demo::run(&args))?),
        Some(Command::Init(args)) => Ok(runtime()?.block_on(setup::init(&args)).map(|()| ExitCode::SUCCESS)?),
        Some(Command::Join(args)) => Ok(runtime()?.block_on(setup::join(&args)).map(|()| ExitCode::SUCCESS)?),
        Some(Command::Reset(args)) => Ok(runtime()?.block_on(setup::reset(&args)).map(|()| ExitCode::SUCCESS)?),
        Some(Command::Up(args)) => Ok(runtime()?.block_on(setup::up(&args)).map(|()| ExitCode::SUCCESS)?),
        Some(Command::ChartHook(step)) => Ok(runtime()?.block_on(chart::run(&step)).map(|()| ExitCode::SUCCESS)?),
        Some(Command::Guard(args)) => runtime()?.block_on(write_for_guard(&args)),
        Some(Command::Supervise(_)) | None => agent(cli.config.as_deref()),
    }
}

/// The token of an invitation.
fn token(cli: &Cli) -> Option<&str> {
    if let Some(Command::Join(args)) = &cli.command {
        return args.token.as_deref();
    }
    if let Some(Command::Init(args)) = &cli.command { args.token.as_deref() } else { None }
}

/// The guard has no client for the DCS. It runs the program again to renumber or to release the leader key.
async fn write_for_guard(args: &GuardArgs) -> Result<ExitCode, Box<dyn Error>> {
    let config = args.config.as_deref();
    if let Some(revision) = args.renumber {
        print_result(&(guard::freezing::outcome_line(lifecycle::renumber_leader_key(config, revision).await?) + "\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    Ok(lifecycle::release_leader_key(config, args.release.unwrap_or_default()).await?)
}

/// The log of a service that is not an agent.
fn log_to_stderr() {
    let colour = std::io::stderr().is_terminal();
    // The library would report a failed write on stderr, too, and panic.
    tracing_subscriber::fmt().log_internal_errors(false).with_ansi(colour).with_writer(std::io::stderr).init();
}

/// Runs the agent. Its loop and everything that an idle cycle needs run on this thread, so that an idle cycle wakes no
/// other thread. Long tasks and REST requests run on the helpers' runtime. That runtime has a fixed number of threads:
/// one per processor would only need more memory.
fn agent(config: Option<&Path>) -> Result<ExitCode, Box<dyn Error>> {
    supervisor::enable();
    let helpers = Builder::new_multi_thread()
        .worker_threads(HELPER_THREADS)
        .thread_keep_alive(FILE_THREAD_KEEP_ALIVE)
        .enable_all()
        .build()?;
    let own = Builder::new_current_thread().thread_keep_alive(FILE_THREAD_KEEP_ALIVE).enable_all().build()?;
    let ended = own.block_on(lifecycle::run_agent(config, helpers.handle()));
    // Do not wait for threads that are blocked, for example by a disk or a name server.
    helpers.shutdown_timeout(SHUTDOWN_TIMEOUT);
    own.shutdown_timeout(SHUTDOWN_TIMEOUT);
    Ok(ended?)
}

/// Prints the configuration of `pgherd container` to stdout, and the reasons why it cannot be used to stderr.
fn print_spilo_config() -> std::io::Result<ExitCode> {
    let config = container::configuration();
    print_result(&config.describe())?;
    config.problems.iter().for_each(|line| print_message(line));
    Ok(if config.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints the result of `--validate-config`: errors and warnings to stderr, the merged configuration to stdout.
fn report(verdict: &ValidationReport, print: bool) -> std::io::Result<ExitCode> {
    verdict.errors.iter().for_each(|line| print_message(line));
    verdict.warnings.iter().for_each(|line| print_message(&format!("warning: {line}")));
    if !verdict.errors.is_empty() {
        return Ok(ExitCode::FAILURE);
    }
    if print {
        print_result(&verdict.merged)?;
    }
    Ok(ExitCode::SUCCESS)
}
