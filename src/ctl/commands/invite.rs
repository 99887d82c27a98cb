//! `invite`: prints the command with which another host joins a cluster.

use std::time::Duration;

use crate::api::invitation::{Authority, SERIES, VALID_SECONDS};
use crate::ctl::cluster_session::ClusterSession;
use crate::ctl::documents::Invitation;
use crate::ctl::features::{Completion, Features};
use crate::ctl::render::{Format, pgherdctl};
use crate::ctl::time_span::duration;
use crate::ctl::{Context, CtlError, Exit};
use crate::io::random;

/// The port of the REST API that `pgherd join` assumes.
const API_PORT: &str = ":8008";

/// Arguments of `invite`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Run it on a member, as root: it needs the key of the cluster's CA. Until its end,
an invitation gives access to all data.

Examples:
  pgherdctl invite demo
  pgherdctl invite demo --for 10min
  pgherdctl invite demo --revoke")]
pub struct InviteArgs {
    /// Cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub cluster: Option<String>,
    /// How long the invitation is valid, such as 10min; an hour by default
    #[arg(long = "for", value_name = "TIME", value_parser = duration)]
    pub duration: Option<Duration>,
    /// End all invitations that were printed so far
    #[arg(long, conflicts_with = "duration")]
    pub revoke: bool,
}

/// Runs `invite`.
pub(super) async fn run(context: &Context<'_>, args: &InviteArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.as_deref())?;
    if args.revoke {
        return revoke(&ClusterSession::new(context, name, context.default_group(None))?).await;
    }
    let view = context.load_known(name, context.groups(None)).await?;
    let authority =
        Authority::read(context.settings.ctl.cacert.as_deref(), view.config_document()).map_err(|error| {
            CtlError::new("this host cannot invite others").because(error).next(format!(
                "on a host that `pgherd init` or `pgherd join` has set up, as root: pgherdctl invite {name}"
            ))
        })?;
    let members = view.leader_member().into_iter().chain(&view.members);
    let address = members.filter_map(|member| member.api_url()?.strip_prefix("https://")?.split('/').next()).next();
    let address = address.ok_or_else(|| {
        CtlError::new(format!("no member of {name} has a REST API with TLS, which a new host needs"))
            .next("set restapi.certfile and restapi.keyfile on each member")
    })?;
    let valid =
        args.duration.map_or(i64::from(VALID_SECONDS), |time| i64::try_from(time.as_secs()).unwrap_or(i64::MAX));
    let until = context.ui.timestamp().as_second().saturating_add(valid);
    let token = authority.invite(name, until).to_string();
    let address = address.strip_suffix(API_PORT).unwrap_or(address).to_owned();
    let command = format!("pgherd join {address} --token {token}");
    let text = match context.extended.format {
        None | Some(Format::Pretty) => pgherdctl::field(&command),
        Some(format) => {
            pgherdctl::document(&Invitation { cluster: name.to_owned(), address, token, command, until }, format)
        }
    };
    context.ui.data(&text)?;
    Ok(Exit::Done)
}

async fn revoke(session: &ClusterSession<'_>) -> Result<Exit, CtlError> {
    let config = session.load_known().await?.config.and_then(|key| Some((key.version, key.document?)));
    let not_done = |why: &str| CtlError::new("no invitation was revoked").because(why).next("try again");
    let (version, mut document) = config.ok_or_else(|| not_done("the cluster has no dynamic configuration"))?;
    document.insert(SERIES.to_owned(), random::short_id().into());
    if !session.write_config("end of the invitations", &document, version).await? {
        return Err(not_done("the configuration was changed at the same time"));
    }
    session.result("All invitations are revoked; `pgherdctl op list` shows which hosts have joined")?;
    Ok(Exit::Done)
}
