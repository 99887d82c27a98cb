//! `show-config`: prints the dynamic configuration.

use serde_json::{Map, Value};

use crate::cluster::ClusterView;
use crate::ctl::documents::Config;
use crate::ctl::features::{Completion, Features};
use crate::ctl::render::{Format, pgherdctl, yaml};
use crate::ctl::view::cell_text;
use crate::ctl::{Context, CtlError, Exit, Personality, pager};

/// Arguments of `show-config`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW, after_help = "\
Examples:
  pgherdctl show-config demo")]
pub struct ShowConfigArgs {
    /// Cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub cluster: Option<String>,
    /// Citus group
    #[arg(long, allow_negative_numbers = true, add = Completion::Groups)]
    pub group: Option<i64>,
}

/// Runs `show-config`.
pub(super) async fn run(context: &Context<'_>, args: &ShowConfigArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.as_deref())?;
    let cluster = context.load(name, context.default_group(args.group)).await?;
    match (context.personality(), view(&cluster)) {
        (Personality::Patronictl, Some(config)) => context.ui.data(&yaml::block(&Value::Object(config)))?,
        (Personality::Patronictl, None) => {}
        (Personality::Pgherdctl, config) => {
            context.check_known(name, &cluster)?;
            as_pgherdctl(context, name, config)?;
        }
    }
    Ok(Exit::Done)
}

fn as_pgherdctl(context: &Context<'_>, name: &str, config: Option<Map<String, Value>>) -> Result<(), CtlError> {
    let config = config.ok_or_else(|| {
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
    Ok(())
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

/// The document in the key `config`. It is empty if the key contains something else, and `None` if there is no key.
fn view(cluster: &ClusterView) -> Option<Map<String, Value>> {
    let key = cluster.config.as_ref()?;
    Some(key.document.clone().unwrap_or_default())
}
