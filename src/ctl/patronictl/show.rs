//! `list`, `topology`, `show-config` and `version`.

use serde_json::Value;

use super::members;
use crate::commands::list::{ListArgs, TopologyArgs};
use crate::commands::show_config::ShowConfigArgs;
use crate::commands::version::{VersionArgs, targets};
use crate::gather::survey::{StatusReply, ask};
use crate::{Context, CtlError, Exit, gather};
use pgherd_answers::render::members::MembersLayout;
use pgherd_answers::render::yaml;
use pgherd_answers::view::server_version;

pub(super) async fn topology(context: &Context<'_>, args: &TopologyArgs) -> Result<Exit, CtlError> {
    let args =
        ListArgs { clusters: args.clusters.clone(), group: args.group, watch: args.watch, ..ListArgs::default() };
    list(context, &args, true).await
}

pub(super) async fn list(context: &Context<'_>, args: &ListArgs, is_tree: bool) -> Result<Exit, CtlError> {
    let clusters = if args.clusters.is_empty() { context.settings.scope.as_slice() } else { &args.clusters };
    if clusters.is_empty() {
        context.ui.warn("Listing members: No cluster names were provided")?;
        return Ok(Exit::Done);
    }
    let show = async || {
        if args.watch.period().is_some() {
            context.ui.clear_screen()?;
        }
        if args.timestamp {
            context.ui.data(&context.ui.now_text())?;
        }
        for name in clusters {
            let mut view = gather::from_dcs(context, name, context.groups(), args.extended).await?;
            view.show_site(args.site.as_deref());
            context.ui.data(&members::render(&view, MembersLayout { format: args.format, is_tree }))?;
        }
        Ok(Exit::Done)
    };
    args.watch.repeat(context, show).await
}

pub(super) async fn config(context: &Context<'_>, args: &ShowConfigArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    if let Some(key) = context.load(name, context.default_group()).await?.config {
        context.ui.data(&yaml::block(&Value::Object(key.document.unwrap_or_default())))?;
    }
    Ok(Exit::Done)
}

pub(super) async fn version(context: &Context<'_>, args: &VersionArgs) -> Result<Exit, CtlError> {
    context.ui.data(&format!("patronictl version {}", pgherd_cluster::COMPATIBLE_VERSION))?;
    let Some(name) = args.cluster.name.as_ref().filter(|name| !name.is_empty()) else { return Ok(Exit::Done) };
    context.ui.data("")?;
    let cluster = context.load(name, context.groups()).await?;
    let answers = ask(context, targets(&cluster, &args.members)).await?;
    answers.iter().try_for_each(|answer| context.ui.data(&version_line(answer)))?;
    Ok(Exit::Done)
}

fn version_line(answer: &StatusReply) -> String {
    match &answer.status {
        Ok(status) => {
            let postgres = status.server_version.map(|n| format!(" PostgreSQL {}", server_version(n)));
            let agent = status.agent_version.as_deref().unwrap_or("None");
            format!("{}: Patroni {agent}{}", answer.member, postgres.unwrap_or_default())
        }
        Err(error) => format!("{}: failed to get version: {error}", answer.member),
    }
}
