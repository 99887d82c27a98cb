//! `show-config`: prints the dynamic configuration.

use serde_json::{Map, Value};

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::Config;
use pgherd_answers::render::{Format, pgherdctl, yaml};
use pgherd_answers::view::cell_text;

/// Arguments of `show-config`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW, after_help = "\
Examples:
  pgherdctl show-config demo")]
pub struct ShowConfigArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `show-config`.
pub(super) async fn run(context: &Context<'_>, args: &ShowConfigArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let cluster = context.load_known(name, context.default_group()).await?;
    // It is empty if the key contains something else than a document.
    let config = cluster.config.map(|key| key.document.unwrap_or_default()).ok_or_else(|| {
        CtlError::new(format!("cluster {name} has no configuration yet"))
            .next("it is written when the first member has finished its bootstrap")
    })?;
    match context.extended.format {
        // The same format as `edit-config --replace` reads.
        None | Some(Format::Pretty) => {
            pager::data(context, yaml::block(&Value::Object(config)).trim_end_matches('\n'))?;
        }
        Some(Format::Name) => context.ui.data(name)?,
        Some(Format::Tsv) => {
            let mut lines = vec!["key\tvalue".to_owned()];
            settings("", &config, &mut lines);
            context.ui.data(&lines.join("\n"))?;
        }
        Some(format) => context.ui.data(&pgherdctl::document(&Config { cluster: name.to_owned(), config }, format))?,
    }
    Ok(Exit::Done)
}

/// Adds one TSV line per setting: its path as in `edit-config -s`, and its value as JSON, with strings unquoted.
fn settings(prefix: &str, section: &Map<String, Value>, lines: &mut Vec<String>) {
    for (key, value) in section {
        match value {
            Value::Object(inner) if !inner.is_empty() => settings(&format!("{prefix}{key}."), inner, lines),
            value => lines.push(format!("{prefix}{key}\t{}", pgherdctl::field(&cell_text(&Some(value.clone()))))),
        }
    }
}
