//! `edit-config`, which checks nothing, and offers no second edit.

use crate::commands::edit_config::{ConfigChange, EditConfigArgs, editor, invalid_text, no_config, show, store};
use crate::output::pager::{self, Pager};
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::diff;
use pgherd_config::{merge, yaml};

pub(super) async fn run(context: &Context<'_>, args: &EditConfigArgs) -> Result<Exit, CtlError> {
    let (name, groups) = (context.cluster_name(args.cluster.given())?, context.default_group());
    let key = context.load(name, groups).await?.config.ok_or_else(|| no_config(name))?;
    let mut change = ConfigChange::by_options(context, name, args, &key, false).await?;
    if args.uses_editor() {
        // The whole variable is the path.
        let path = context.environment.get("EDITOR").map(String::as_str).filter(|path| !path.trim().is_empty());
        let edited = editor::edit(context, Vec::from_iter(path), name, &change.before_text, None).await?;
        change.after = yaml::read(edited.text()).map_err(invalid_text)?;
        edited.text().clone_into(&mut change.after_text);
    }
    if merge::equal(&change.before, &change.after) {
        if !args.quiet {
            context.report("Not changed")?;
        }
        return Ok(Exit::Done);
    }
    if !args.quiet && context.ui.terminals().output {
        page(context, &(diff::coloured(&diff::unified(&change.before_text, &change.after_text)).join("\n") + "\n"))?;
    } else if !args.quiet {
        show(context, &change)?;
    }
    if args.reads_stdin() && !args.force {
        context.ui.message("Use --force option to apply changes")?;
        return Ok(Exit::Failed);
    }
    if !args.force && !context.ui.confirm("Apply these changes?").await? {
        return Ok(Exit::Failed);
    }
    store(context, name, groups, &key, &change).await
}

/// On a terminal, a diff always goes through a pager.
fn page(context: &Context<'_>, text: &str) -> Result<(), CtlError> {
    let on_path = |name: &&str| context.program(name).is_some();
    let named = context.environment.get("PAGER").filter(|pager| on_path(&pager.as_str())).cloned();
    let pager = named.or_else(|| ["less", "more"].into_iter().find(on_path).map(str::to_owned)).ok_or_else(|| {
        CtlError::new(
            "No pager could be found. Either set PAGER environment variable with your pager or install either \
             \"less\" or \"more\" in the host.",
        )
    })?;
    pager::through(context, &Pager::Program(vec![pager]), text)
}
