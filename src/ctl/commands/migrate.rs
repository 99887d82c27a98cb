//! `migrate`: prepares the change of members from Patroni to pgherd, and back.

use std::path::PathBuf;

use crate::args::features::{Completion, Features};
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_agent::commands::inspection::{Inspection, inspect};
use pgherd_answers::answers::migration;
use pgherd_answers::render;

/// Subcommands of `migrate`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  pgherdctl migrate check members/           before the change to pgherd
  pgherdctl migrate check members/ --back    before the change back to Patroni")]
pub enum MigrateCommand {
    /// Check the members' configuration files before the change from Patroni to pgherd, or back
    Check(CheckArgs),
}

/// Arguments of `migrate check`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::ANY.pgherdctl_only(), after_help = "\
The command reads only files: no DCS, no member, no variables PATRONI_*. Paths and programs are checked if the member \
belongs to this host. Exit code 1: there are critical problems; 6: there are only warnings.
Examples:
  pgherdctl migrate check node1.yml node2.yml node3.yml")]
pub struct CheckArgs {
    /// Configuration files of the members, or directories of such files
    #[arg(value_name = "FILE", required = true, add = Completion::Files)]
    pub files: Vec<PathBuf>,
    /// Check the change from pgherd back to Patroni
    #[arg(long)]
    pub back: bool,
}

/// Runs `migrate`.
pub(super) fn run(context: &Context<'_>, command: &MigrateCommand) -> Result<Exit, CtlError> {
    let MigrateCommand::Check(args) = command;
    let files: Vec<(String, Inspection)> =
        args.files.iter().map(|path| (path.display().to_string(), inspect(path))).collect();
    let check = migration::check(&files, args.back);
    let format = context.extended.format.unwrap_or_default();
    pager::styled(context, &render::migration::migration(&check, format, context.ui.stdout_style()))?;
    Ok(Exit::of_findings(check.severity))
}
