//! `invite`: prints the command with which another host joins a cluster.

use std::time::Duration;

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::args::time_span::duration;
use crate::change::cluster_session::ClusterSession;
use crate::change::two_sites::pairing;
use crate::log::record;
use crate::through_members::ThroughMembers;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::{Invitation, InvitationList, OpenInvitation};
use pgherd_answers::render::{Format, operations as render, pgherdctl};
use pgherd_api::invitation::{Authority, TOKEN_VARIABLE, join_command};
use pgherd_cluster::operations::invitations::{InvitationRecord, MAX_USES, USUAL_SECONDS, USUAL_USES};
use pgherd_cluster::{ClusterView, Operation, OperationOutcome, OperationResult, Operations};
use pgherd_config::backup::shell_quote;

/// The port of the REST API that `pgherd join` assumes.
const API_PORT: &str = ":8008";

/// Arguments of `invite`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Run it on a member as root, or with a login that administers. Until its end,
an invitation gives access to all data.

Examples:
  pgherdctl invite demo
  pgherdctl invite demo --for 10min --uses 1
  pgherdctl invite demo --group 2
  pgherdctl invite demo --site west --here east
  pgherdctl invite demo --list
  pgherdctl invite demo --revoke")]
pub struct InviteArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// How long the invitation is valid, such as 10min; an hour by default
    #[arg(long = "for", value_name = "TIME", value_parser = duration)]
    pub duration: Option<Duration>,
    /// How many hosts may use the invitation; 4 by default
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_USES)))]
    pub uses: Option<u8>,
    /// Invite the first host of a second site, which gets this name and a DCS of its own
    #[arg(long, value_name = "NAME", conflicts_with_all = ["uses", "list", "revoke"])]
    pub site: Option<String>,
    /// With --site: the name of the present site; by default the `site` of its members
    #[arg(long, value_name = "NAME", requires = "site")]
    pub here: Option<String>,
    /// With --site: make the standby cluster that has a member with this REST API the second site, with its data
    #[arg(long, value_name = "URL", requires = "site", conflicts_with = "duration")]
    pub standby: Option<String>,
    /// Show the invitations that a host could still use, without their tokens
    #[arg(long, conflicts_with_all = ["duration", "uses", "revoke"])]
    pub list: bool,
    /// End all invitations that were printed so far
    #[arg(long, conflicts_with_all = ["duration", "uses"])]
    pub revoke: bool,
}

/// Who has the key of the CA, and makes the token.
enum Issuer {
    ThisHost(Authority),
    Member(ThroughMembers),
}

/// Runs `invite`.
pub(super) async fn run(context: &Context<'_>, args: &InviteArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, name, context.all_groups())?;
    let view = session.load_known().await?;
    if args.list {
        return list(context, &session).await;
    }
    if args.revoke {
        return revoke(context, &session).await;
    }
    let Some(new) = &args.site else { return invite(&session, &view, args, None).await };
    let here = args.here.as_deref();
    match args.standby.clone() {
        Some(url) if url.contains("://") => Box::pin(pairing::adopt(&session, &view, here, new, url)).await,
        Some(_) => Err(CtlError::usage("--standby needs a URL, such as https://10.1.0.1:8008")),
        None => {
            let here = pairing::check(&session, &view, here, new).await?;
            invite(&session, &view, args, Some([here, new.clone()])).await
        }
    }
}

/// `sites`: as in [`InvitationRecord::sites`].
async fn invite(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    args: &InviteArgs,
    sites: Option<[String; 2]>,
) -> Result<Exit, CtlError> {
    let (context, name) = (session.context(), session.cluster);
    let issuer = match context.through_members(name)? {
        Some(members) => Issuer::Member(members),
        None => Issuer::ThisHost(Authority::read(context.settings.ctl.cacert.as_deref()).map_err(|error| {
            let next =
                format!("on a member that `pgherd init` or `pgherd join` has set up, as root: pgherdctl invite {name}");
            CtlError::new("this host cannot invite others").because(error).next(next)
        })?),
    };
    let members = view.leader_member().into_iter().chain(view.members_of_all_groups());
    let address = members.filter_map(|member| member.api_url()?.strip_prefix("https://")?.split('/').next()).next();
    let address = address.ok_or_else(|| {
        CtlError::new(format!("no member of {name} has a REST API with TLS, which a new host needs"))
            .next("set restapi.certfile and restapi.keyfile on each member")
    })?;
    let seconds = args.duration.map_or(USUAL_SECONDS.into(), |time| time.as_secs());
    let uses = args.uses.unwrap_or(if sites.is_some() { 1 } else { USUAL_USES });
    let invitation = Some(InvitationRecord { sites, ..InvitationRecord::default() });
    let operation = Operation { invitation, ..record::operation(context) };
    let invite = |operations: &mut Operations| operations.invite(&operation, seconds, uses);
    let until = session.change_operations("the invitation could not be recorded", invite).await?;
    let token = match issuer {
        Issuer::ThisHost(authority) => authority.invite(name, until).to_string(),
        Issuer::Member(members) => {
            context.log.operation.get_or_init(|| operation.id.clone());
            context.call_dcs("no member has made a token".to_owned(), members.token(until)).await?
        }
    };
    let address = address.strip_suffix(API_PORT).unwrap_or(address).to_owned();
    let group = context.group.map(|group| format!(" --group {group}")).unwrap_or_default();
    if group.is_empty() && (context.settings.citus.is_some() || !view.workers.is_empty()) {
        context.ui.warn("a new member needs its group: add --group NUMBER to this line, or to `invite`")?;
    }
    let member = shell_quote(&address);
    let command = match &args.site {
        Some(site) => {
            format!("{TOKEN_VARIABLE}={token} pgherd init {} --standby-of {member} --site {site}", shell_quote(name))
        }
        None => join_command(&token, &format!("{member}{group}"), !context.ui.terminals().output),
    };
    let text = match context.extended.format {
        None | Some(Format::Pretty) => pgherdctl::field(&command),
        Some(format) => {
            let (cluster, until) = (name.to_owned(), until.into());
            pgherdctl::document(&Invitation { cluster, address, token, command, until }, format)
        }
    };
    context.ui.data(&text)?;
    Ok(Exit::Done)
}

async fn list(context: &Context<'_>, session: &ClusterSession<'_>) -> Result<Exit, CtlError> {
    let (operations, now) = (session.operations().await?, context.ui.now());
    let entry = |(operation, record): (&Operation, &InvitationRecord)| OpenInvitation {
        id: operation.id.clone(),
        actor: operation.actor.clone(),
        until: record.until.into(),
        uses: record.uses,
        hosts: record.hosts.clone(),
    };
    let open = operations.invitations().filter(|(_, record)| record.is_open(now.timestamp().as_second()));
    let list = InvitationList { cluster: session.cluster.to_owned(), invitations: open.map(entry).collect() };
    let format = context.extended.format.unwrap_or_default();
    context.ui.data_styled(&render::invitations(&list, &now, format, context.ui.stdout_style()))?;
    Ok(Exit::Done)
}

async fn revoke(context: &Context<'_>, session: &ClusterSession<'_>) -> Result<Exit, CtlError> {
    let begun = record::operation(context);
    let outcome = Some(OperationOutcome { at_ms: begun.at_ms, result: OperationResult::Done, message: None });
    let operation = Operation { command: "invite --revoke".to_owned(), outcome, ..begun };
    let revoke = |operations: &mut Operations| {
        operations.put(operation.clone());
        operations.revoke_invitations(operation.at_ms / 1000)
    };
    let count = session.change_operations("the invitations could not be revoked", revoke).await?;
    session.result(&format!("Revoked invitations: {count}. `pgherdctl op list` shows which hosts have joined"))?;
    Ok(Exit::Done)
}
