//! `dcs replace` and `dcs recover`: repairs of the etcd servers that the hosts of a cluster run.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::cluster_session::ClusterSession;
use crate::change::member_request::does_leader_pass;
use crate::change::waiter::{Look, Waiter};
use crate::log::CommandEvent;
use crate::log::record;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, Groups, advice_in_group};
use pgherd_cluster::Operation;
use pgherd_cluster::citus::{COORDINATOR, is_removed};
use pgherd_cluster::printable;
use pgherd_etcd::OwnEtcd;

/// How long a host may take to get a new server.
const REPLACE_LIMIT: Duration = Duration::from_secs(60);

/// How much longer than `ttl` the members may take to elect a leader: they first have to find the new server.
const ELECTION_MARGIN: Duration = Duration::from_secs(15);

/// Arguments of `dcs replace`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::Questions), after_help = "\
For clusters that `pgherd init` has created. A server that cannot start is
replaced without this command. Use it for one that runs with damaged data.

Examples:
  pgherdctl dcs replace demo --host node2")]
pub struct ReplaceArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The host of the server; this one by default
    #[arg(long, value_name = "NAME", add = Completion::Member)]
    pub host: Option<String>,
}

/// Arguments of `dcs recover`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::Questions), after_help = "\
For clusters that `pgherd init` has created. Run it as root on one host that is
left. Make sure first that the lost hosts are off: if they run and do not reach
this one, two members accept writes.

Examples:
  pgherdctl dcs recover demo --lost node1,node2")]
pub struct RecoverStoreArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Confirm that these hosts are off: all whose servers do not answer
    #[arg(long, value_name = "NAMES")]
    pub lost: Option<String>,
}

/// Returns the servers, and the name of this host.
fn open(context: &Context<'_>) -> Result<(OwnEtcd, String), CtlError> {
    let etcd = OwnEtcd::open(&context.settings.dcs);
    let etcd = etcd.map_err(|why| CtlError::new("the list of etcd servers cannot be read").because(why))?;
    etcd.and_then(|etcd| etcd.list.own_host.clone().map(|own| (etcd, own))).ok_or_else(|| {
        let error = CtlError::new("pgherd runs no etcd on this host");
        error.next(
            "run this on a host that `pgherd init` or `pgherd join` has set up; repair another DCS with its own tools",
        )
    })
}

fn unknown_servers(why: String) -> CtlError {
    CtlError::new("the etcd servers cannot be asked").because(why).next("run this command as root")
}

/// Runs `dcs replace`.
pub(super) async fn replace(context: &Context<'_>, args: &ReplaceArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let (etcd, own) = open(context)?;
    let (host, voters) = (args.host.clone().unwrap_or(own), etcd.voters().await.map_err(unknown_servers)?);
    let names = |wanted: &dyn Fn(&str, bool) -> bool| {
        let found = voters.iter().filter(|(name, answers)| wanted(name, *answers));
        found.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
    };
    if names(&|name, _| name == host).is_empty() {
        let error = CtlError::new(format!("{host} has no etcd server")).with_exit(Exit::NotFound);
        return Err(error.next(format!("the servers are on {}", names(&|_, _| true))));
    }
    if voters.len() < 3 {
        let error = CtlError::new(format!("without the server of {host}, etcd would have no majority"));
        return Err(
            error.next(format!("join a third host first; if etcd does not start: pgherdctl dcs recover {cluster}"))
        );
    }
    let silent = names(&|name, answers| name != host && !answers);
    if !silent.is_empty() {
        let error = CtlError::new(format!("no server is replaced while another one does not answer: {silent}"));
        return Err(error.with_exit(Exit::Unreachable).next(format!("pgherdctl dcs check {cluster}")));
    }
    if context.extended.dry_run {
        context.report(&format!("Would remove the etcd server of {host}, and wait for a new one"))?;
        return Ok(Exit::Done);
    }
    context.confirm(&format!("Replace the etcd server of {host}?"), false).await?;
    context.log.add(CommandEvent::Requested(format!("replacement of the etcd server of {host}")));
    etcd.remove_server(&host).await.map_err(|why| {
        let error = CtlError::new(format!("it is not known whether the server of {host} was removed")).because(why);
        error.with_exit(Exit::Unknown).next(format!("pgherdctl dcs check {cluster}"))
    })?;
    let _progress = context.ui.progress("waiting for the new server");
    if !Waiter::default().until_true(REPLACE_LIMIT, async || etcd.count_voters().await == Ok(voters.len())).await {
        let error = CtlError::new(format!("the server of {host} is removed, and no host has got a new one"));
        return Err(error.with_exit(Exit::Partly).next(format!("on {host}: journalctl -u pgherd-etcd")));
    }
    context.report(&format!("The etcd server of {host} is replaced: there are {} again", voters.len()))?;
    Ok(Exit::Done)
}

/// Runs `dcs recover`.
pub(super) async fn recover(context: &Context<'_>, args: &RecoverStoreArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let (etcd, own) = open(context)?;
    let (has_majority, state) = tokio::join!(etcd.has_majority(), etcd.state());
    let state = state.map_err(unknown_servers)?;
    let voters = Vec::from_iter(state.voters().map(|host| (host.name.clone(), host.answers)));
    let answering = voters.iter().filter(|(_, answers)| *answers).count();
    if has_majority {
        let error = CtlError::new("a majority of the etcd servers answers, so there is nothing to recover");
        return Err(error.next(format!("for a host that is gone: pgherdctl forget {cluster} NAME")));
    }
    if 2 * answering > voters.len() {
        let error = CtlError::new(format!("{answering} of {} etcd servers run, but they do not agree", voters.len()));
        return Err(error.next("see whether they reach each other at their second port, usually 2380"));
    }
    if let Some(host) = state.better_survivor() {
        let error = CtlError::new(format!("{own} has no etcd server, so the keys that {host} still has would be lost"));
        return Err(error.next(format!("on {host}: pgherdctl dcs recover {cluster}")));
    }
    let lost = voters.iter().filter(|(name, answers)| !answers && *name != own);
    let lost: BTreeSet<&str> = lost.map(|(name, _)| name.as_str()).collect();
    let listed = printable::line(&Vec::from_iter(lost.iter().copied()).join(",")).to_string();
    let silent = if lost.is_empty() { "this host".to_owned() } else { listed.replace(',', ", ") };
    context.ui.message(&format!(
        "etcd has no majority: there is no answer from {silent}. It can begin again with one server, on {own}. Commits \
         that only lost hosts have are lost then. If such a host still runs and does not reach {own}, two members may \
         accept writes."
    ))?;
    if context.extended.dry_run {
        context.report(&format!("Would begin again with an etcd server on {own}"))?;
        return Ok(Exit::Done);
    }
    confirm_lost(context, args, &lost, &listed).await?;
    begin_generation(context, &etcd).await?;
    context.report(&format!("etcd answers again, with one server on {own}"))?;
    let session = ClusterSession::new(context, cluster, context.all_groups())?;
    // `forget` finds the lost hosts there, of which the new etcd may know nothing else.
    let members = lost.iter().map(|name| (*name).into()).collect();
    record::begin(context, session.dcs(), Operation { members, ..Operation::default() }).await?;
    let end = wait_for_leaders(&session).await?;
    for name in &lost {
        session.message(&format!("If {name} does not return: pgherdctl forget {cluster} {name}"))?;
    }
    Ok(end)
}

/// The operator types the names of the lost hosts. `--yes` does not replace that.
async fn confirm_lost(
    context: &Context<'_>,
    args: &RecoverStoreArgs,
    lost: &BTreeSet<&str>,
    listed: &str,
) -> Result<(), CtlError> {
    let typed = match &args.lost {
        Some(typed) => typed.clone(),
        None if lost.is_empty() => return context.confirm("Begin again?", false).await,
        None if context.ui.terminals().input => {
            context.ui.prompt("Type the hosts that are off", None, "--lost").await?
        }
        None => {
            let error = CtlError::usage("it has not been confirmed that the hosts are off");
            return Err(error.next(format!("make sure of that, and add --lost {listed}")));
        }
    };
    if typed.split([',', ' ']).filter(|name| !name.is_empty()).collect::<BTreeSet<_>>() == *lost {
        return Ok(());
    }
    let error = CtlError::usage(format!("'{typed}' are not the hosts whose servers do not answer, '{listed}'"));
    Err(error.next("nothing was done"))
}

async fn begin_generation(context: &Context<'_>, etcd: &OwnEtcd) -> Result<(), CtlError> {
    let failed = |why| CtlError::new("the recovery cannot be requested").because(why).next("run this command as root");
    etcd.order_recovery().map_err(failed)?;
    context.log.add(CommandEvent::Requested("recovery of etcd".to_owned()));
    let _progress = context.ui.progress("waiting for the service pgherd-etcd");
    if Waiter::default().until_true(OwnEtcd::RECOVER_LIMIT, async || etcd.is_recovered().await).await {
        return Ok(());
    }
    Err(match etcd.withdraw_recovery() {
        true => CtlError::new("the service of this host has not taken the request, and nothing was changed")
            .with_exit(Exit::Unreachable)
            .next("systemctl start pgherd-etcd"),
        false => CtlError::new("the service has taken the request, but no new server answers")
            .with_exit(Exit::Unknown)
            .next("journalctl -u pgherd-etcd"),
    })
}

/// One etcd serves all groups.
async fn wait_for_leaders(session: &ClusterSession<'_>) -> Result<Exit, CtlError> {
    if session.groups() == Groups::Plain {
        return wait_for_leader(session).await;
    }
    let of_group = async |group: u32| {
        wait_for_leader(&ClusterSession::new(session.context(), session.cluster, Groups::One(group.into()))?).await
    };
    let mut end = of_group(COORDINATOR).await?;
    let all = session.load_after_request("etcd is recovered, but the other groups are unknown").await?;
    for (group, _) in all.workers.iter().filter(|(_, keys)| !is_removed(keys)) {
        if of_group(*group).await? != Exit::Done {
            end = Exit::Partly;
        }
    }
    Ok(end)
}

/// Reports who leads. A replica does not take over by itself if it may lack commits: that is the operator's decision.
async fn wait_for_leader(session: &ClusterSession<'_>) -> Result<Exit, CtlError> {
    let (cluster, unknown) = (session.cluster, "etcd is recovered, but the state of the cluster is unknown");
    let (client, _progress) = (session.client()?, session.progress("waiting for a leader"));
    let first = session.load_after_request(unknown).await?;
    let ttl = if first.leader_name().is_some() { ClusterTiming::of(&first).ttl } else { Duration::ZERO };
    // The recovered data may contain the key of a lost leader, also of one whose host had no etcd server.
    let look = async || {
        Ok(match session.load_after_request(unknown).await {
            Ok(view) if does_leader_pass(&client, &view, "/leader").await => Look::Done(view.leader_name().cloned()),
            loaded => Look::NotYet(loaded.map(|_| None)),
        })
    };
    let place = if let Groups::One(group) = session.groups() { format!(" in group {group}") } else { String::new() };
    if let Some(name) = session.waiter().until(ttl + ELECTION_MARGIN, look).await? {
        session.result(&format!("{name} leads cluster {cluster}{place}"))?;
        return Ok(Exit::Done);
    }
    if !place.is_empty() && session.load_after_request(unknown).await?.members.is_empty() {
        session.problem(&format!("no member runs{place}"), Some("pgherdctl runbook group-lost"))?;
        return Ok(Exit::Partly);
    }
    let next = format!(
        "choose the member with the most WAL in `list`, and lose the commits that only the lost hosts have: pgherdctl \
         failover {cluster} --candidate NAME"
    );
    session.problem(
        &format!("no member has taken over by itself{place}"),
        Some(&advice_in_group(&next, cluster, session.groups())),
    )?;
    Ok(Exit::Partly)
}
