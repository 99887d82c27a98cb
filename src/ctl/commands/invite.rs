//! `invite`: prints the command with which another host joins a cluster.

use std::time::Duration;

use crate::api::invitation::{Authority, VALID_SECONDS};
use crate::ctl::documents::Invitation;
use crate::ctl::features::{Completion, Features};
use crate::ctl::render::{Format, pgherdctl};
use crate::ctl::time_span::duration;
use crate::ctl::{Context, CtlError, Exit};

/// The port of the REST API that `pgherd join` assumes.
const API_PORT: &str = ":8008";

/// Arguments of `invite`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Run it on a member, as root: it needs the key of the cluster's CA. Until its end,
an invitation gives access to all data, and it cannot be revoked.

Examples:
  pgherdctl invite demo
  pgherdctl invite demo --for 10min")]
pub struct InviteArgs {
    /// Cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub cluster: Option<String>,
    /// How long the invitation is valid, such as 10min; an hour by default
    #[arg(long = "for", value_name = "TIME", value_parser = duration)]
    pub duration: Option<Duration>,
}

/// Runs `invite`.
pub(super) async fn run(context: &Context<'_>, args: &InviteArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.as_deref())?;
    let view = context.load_known(name, context.groups(None)).await?;
    let authority = Authority::read(context.settings.ctl.cacert.as_deref()).map_err(|error| {
        CtlError::new("this host cannot invite others")
            .because(error)
            .next(format!("on a host that `pgherd init` or `pgherd join` has set up, as root: pgherdctl invite {name}"))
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
