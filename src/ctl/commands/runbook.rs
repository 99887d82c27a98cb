//! `runbook`: shows the book's page for an emergency. It needs neither a cluster nor a browser.

use clap::ValueEnum;

use crate::args::features::Features;
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::{RunbookEntry, RunbookList};
use pgherd_answers::render::runbooks;
use pgherd_answers::view::Runbook;

/// Arguments of `runbook`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::ANY.pgherdctl_only(), after_help = "\
`explain`, `doctor` and the alerts name the runbook for what they find.
Examples:
  pgherdctl runbook              the symptoms
  pgherdctl runbook disk-full    the check, the commands and the proof for one")]
pub struct RunbookArgs {
    /// The runbook; without it, all are listed
    #[arg(value_name = "NAME", value_enum, hide_possible_values = true)]
    pub runbook: Option<Runbook>,
}

/// Runs `runbook`.
pub(super) fn run(context: &Context<'_>, args: &RunbookArgs) -> Result<Exit, CtlError> {
    let wanted = Runbook::value_variants().iter().filter(|it| args.runbook.is_none_or(|named| named == **it));
    let entry = |it: &Runbook| RunbookEntry { name: *it, title: it.title().to_owned(), text: it.page().to_owned() };
    let list = RunbookList { runbooks: wanted.map(entry).collect() };
    let format = context.extended.format.unwrap_or_default();
    pager::styled(context, &runbooks::list(&list, format, context.ui.stdout_style()))?;
    Ok(Exit::Done)
}
