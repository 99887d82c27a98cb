//! `leave`: stops a member and removes it from its cluster. `forget`: removes one whose host is gone for good.
//!
//! This file has the checks and the questions; `operations/leave.rs` has the procedure.

use std::time::Duration;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::cluster_session::ClusterSession;
use crate::change::handover::{ConsumerArgs, hand_over};
use crate::change::member_request::MemberRequest;
use crate::change::pooler::PoolerArgs;
use crate::change::two_sites::pairing;
use crate::change::{citus, claims};
use crate::gather::last_contact::last_contact;
use crate::gather::member_cache::{CachedMember, MemberCache};
use crate::log::CommandEvent;
use crate::plan::commits::Intent;
use crate::plan::switchover::{HandoverKind, HandoverOptions, candidates};
use crate::plan::targets;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, Mode, agent, is_expected, members, span};
use pgherd_api::Client;
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_config::DcsConfig;

mod own_etcd;
mod phases;

/// How long the leader may take to notice that the member has gone, and to replace it as the synchronous standby.
const SETTLE_LIMIT: Duration = Duration::from_secs(10);

/// How much longer than `ttl` the key of a lost member may stay: a new leader of the DCS prolongs all leases.
const LEASE_MARGIN: Duration = Duration::from_secs(10);

/// Arguments of `leave`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(allow_missing_positional = true)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::Questions), after_help = "\
The data of the member are kept. The command says how it can return. A leader
first hands over. If the command is interrupted, repeat it.
If commits would wait without the member, it needs --force.

Examples:
  pgherdctl leave demo node3
  pgherdctl leave demo --site west")]
pub struct LeaveArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The member to remove
    #[arg(value_name = "MEMBER_NAME", required_unless_present = "site", add = Completion::Member)]
    pub member: Option<String>,
    /// Instead of a member, remove the standby site of two
    #[arg(long, value_name = "NAME", add = Completion::Sites)]
    pub site: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub poolers: PoolerArgs,
    #[command(flatten)]
    pub consumers: ConsumerArgs,
}

/// Arguments of `forget`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(allow_missing_positional = true)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::Questions), after_help = "\
The leader drops the replication slot of the member and no longer waits for it.
If the member starts again, it joins again, unless the cluster has its own etcd.
For a member that runs, use `leave`.

Examples:
  pgherdctl forget demo node2
  pgherdctl forget demo --site west")]
pub struct ForgetArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The member to remove
    #[arg(value_name = "MEMBER_NAME", required_unless_present = "site", add = Completion::Missing)]
    pub member: Option<String>,
    /// Instead of a member, remove the standby site of two
    #[arg(long, value_name = "NAME", add = Completion::Sites)]
    pub site: Option<String>,
}

/// The member to remove, and its cluster.
struct Removal<'a> {
    context: &'a Context<'a>,
    session: ClusterSession<'a>,
    client: Client,
    name: MemberName,
    cache: MemberCache,
    is_forced: bool,
}

/// With `--site`, the only word names the cluster, although the parser takes it for a member.
fn of_site<'a>(
    context: &'a Context<'a>,
    cluster: &'a ClusterArgs,
    word: Option<&'a str>,
) -> Result<ClusterSession<'a>, CtlError> {
    if cluster.given().is_some() && word.is_some() {
        return Err(CtlError::usage("name either a member or --site"));
    }
    ClusterSession::new(context, context.cluster_name(cluster.given().or(word))?, context.default_group())
}

/// Runs `leave`.
pub(super) async fn run(context: &Context<'_>, args: &LeaveArgs) -> Result<Exit, CtlError> {
    if let Some(site) = &args.site {
        return Box::pin(pairing::separate(
            &of_site(context, &args.cluster, args.member.as_deref())?,
            site,
            false,
            args.force,
        ))
        .await;
    }
    let removal = Removal::new(context, args.cluster.given(), args.member.as_deref().unwrap_or_default())?;
    let mut view = removal.session.load_known().await?;
    let removal = Removal { is_forced: args.force, ..removal.with_name_of_host(&view).await };
    if view.member(&removal.name).is_some() {
        view = claims::view_after_check(&removal.session, args.force).await?;
    }
    citus::check_last_member(&removal.session, &view, &removal.name).await?;
    let Some(member) = view.member(&removal.name) else {
        // It has stopped during an earlier call, or is lost.
        return removal.forget_absent(&view).await;
    };
    removal.check(&view)?;
    citus::check_coordinator(&removal.session, &view, |name| removal.name == name, args.force).await?;
    if !removal.answers(member.api_url()).await {
        return Err(removal.silent(&view));
    }
    removal.session.check_commits(&view, &[Intent::Leave(&removal.name)], args.force).await?;
    removal.check_etcd().await?;
    removal.leave(&view, args).await
}

/// Runs `forget`.
pub(super) async fn forget(context: &Context<'_>, args: &ForgetArgs) -> Result<Exit, CtlError> {
    if let Some(site) = &args.site {
        return Box::pin(pairing::separate(
            &of_site(context, &args.cluster, args.member.as_deref())?,
            site,
            true,
            false,
        ))
        .await;
    }
    let removal = Removal::new(context, args.cluster.given(), args.member.as_deref().unwrap_or_default())?;
    let view = removal.session.load_known().await?;
    let removal = removal.with_name_of_host(&view).await;
    let (name, cluster) = (&removal.name, removal.session.cluster);
    citus::check_last_member(&removal.session, &view, name).await?;
    let Some(member) = view.member(name) else { return removal.forget_absent(&view).await };
    if removal.answers(member.api_url()).await {
        let error = CtlError::new(format!("{name} runs, so it cannot be forgotten"));
        return Err(error.next(format!("pgherdctl leave {cluster} {name}")));
    }
    match removal.wait_for_lease(&view).await? {
        Some(view) => removal.forget_absent(&view).await,
        None => Err(removal.silent(&view)),
    }
}

impl<'a> Removal<'a> {
    fn new(context: &'a Context<'a>, cluster: Option<&'a str>, name: &str) -> Result<Self, CtlError> {
        let session = ClusterSession::new(context, context.cluster_name(cluster)?, context.default_group())?;
        let cache = MemberCache::new(context.environment, &context.settings, session.cluster);
        let client = session.client()?;
        context.log.add(CommandEvent::Repeatable);
        Ok(Self { context, session, client, name: name.into(), cache, is_forced: false })
    }

    fn is_in_kubernetes(&self) -> bool {
        matches!(self.context.settings.dcs, DcsConfig::Kubernetes(_))
    }

    /// Whether the member answers at its address. Another one may have got that by now.
    async fn answers(&self, api_url: Option<&str>) -> bool {
        let Some(api_url) = api_url else { return false };
        if self.client.get(api_url, Some("/liveness")).await.is_err() {
            return false;
        }
        let status = self.client.get(api_url, Some("/patroni")).await.ok().and_then(|answer| answer.json());
        let name = status.as_ref().and_then(|status| status["patroni"]["name"].as_str());
        name.is_none_or(|name| self.name.matches(name))
    }

    /// Waits until the key of a member that does not answer has ended with its lease, and until there is a leader.
    /// `None`: the key remains, so the member runs, or its key has no lease.
    async fn wait_for_lease(&self, view: &ClusterView) -> Result<Option<ClusterView>, CtlError> {
        if self.is_in_kubernetes() {
            return Ok(None);
        }
        let (name, limit) = (&self.name, ClusterTiming::of(view).ttl + LEASE_MARGIN);
        let _progress = self.session.progress(&format!("{name} does not answer; waiting until its key has ended"));
        let unknown = format!("{name} does not answer, and it is not known whether its key has ended");
        let is_gone = |view: &ClusterView| view.member(name).is_none();
        let view = self.session.until(limit, &unknown, |view| is_gone(view) && view.leader_member().is_some()).await?;
        Ok(Some(view).filter(is_gone))
    }

    /// The error for a member that does not answer and whose key stays in the DCS.
    fn silent(&self, view: &ClusterView) -> CtlError {
        let (name, cluster) = (&self.name, self.session.cluster);
        let next = if self.is_in_kubernetes() {
            format!("delete its pod, with --force if its node is off; then: pgherdctl forget {cluster} {name}")
        } else {
            let ttl = ClusterTiming::of(view).ttl.as_secs();
            format!(
                "if it is lost, its key ends within {ttl} s, and it can be removed: pgherdctl forget {cluster} {name}"
            )
        };
        let error = CtlError::new(format!("{name} does not answer, but its key is still in the DCS"));
        error.with_exit(Exit::Unreachable).next(next)
    }

    /// Checks whether the member may leave now.
    fn check(&self, view: &ClusterView) -> Result<(), CtlError> {
        let (name, cluster) = (&self.name, self.session.cluster);
        if self.is_in_kubernetes() {
            let error = CtlError::new(format!("Kubernetes would start {name} again"));
            return Err(error.next(format!(
                "reduce the number of replicas; when the pod is gone: pgherdctl forget {cluster} {name}"
            )));
        }
        if Mode::of(view.config_document()).is_paused {
            let error = CtlError::new("in maintenance mode, no agent stops its PostgreSQL");
            return Err(error.next(format!("pgherdctl resume {cluster}")));
        }
        if self.must_hand_over(view) && candidates(view).is_empty() {
            let error = CtlError::new(format!("{name} leads, and no other member may take over"));
            return Err(error.next(format!("pgherdctl explain {cluster} switchover")));
        }
        Ok(())
    }

    fn must_hand_over(&self, view: &ClusterView) -> bool {
        view.has_lock(&self.name) && view.members.len() > 1
    }

    /// Asks the operator, unless all questions are answered.
    async fn confirm(&self, view: &ClusterView, question: String) -> Result<(), CtlError> {
        if !self.session.is_confirmed(self.is_forced) {
            self.session.show_before_question(view, false)?;
        }
        self.session.context().confirm(&question, self.is_forced).await
    }

    /// Removes a member that runs.
    async fn leave(&self, view: &ClusterView, args: &LeaveArgs) -> Result<Exit, CtlError> {
        let (name, session) = (&self.name, &self.session);
        let (cluster, hands_over) = (session.cluster, self.must_hand_over(view));
        self.confirm(
            view,
            match (hands_over, view.members.len()) {
                (true, _) => format!("{name} leads: let another member take over, and stop and remove {name}?"),
                (false, 1) => format!("{name} is the last member: stop it, so that cluster {cluster} has no server?"),
                (false, _) => format!("Stop {name} and remove it from cluster {cluster}?"),
            },
        )
        .await?;
        if self.context.extended.dry_run {
            let end = if hands_over { self.hand_over(args).await? } else { Exit::Done };
            if end == Exit::Done {
                session.dry_run(std::slice::from_ref(name), &MemberRequest::Leave)?;
                session.result(&format!("Would ask the leader: {}", MemberRequest::Forget(self.name.clone())))?;
            }
            return Ok(end);
        }
        let end = self.carry_out(view, Some(args)).await?;
        if end == Exit::Done && view.members.len() == 1 {
            session.result(&format!("Cluster {cluster} has no members now; `remove {cluster}` deletes its keys"))?;
            return Ok(end);
        }
        self.conclude(view, end).await
    }

    async fn hand_over(&self, args: &LeaveArgs) -> Result<Exit, CtlError> {
        let options = HandoverOptions { leader: Some(self.name.to_string()), ..HandoverOptions::default() };
        let session = ClusterSession::new(self.context, self.session.cluster, self.session.groups())?;
        hand_over(session, HandoverKind::Switchover, &options, true, &args.poolers, &args.consumers).await
    }

    /// The error for a member whose agent does not know the request.
    fn cannot_leave(&self, view: &ClusterView) -> CtlError {
        let (name, cluster) = (&self.name, self.session.cluster);
        let agent = view.member(name).map(|member| agent(&member.data)).unwrap_or_default();
        let agent = if agent.is_empty() { "an old agent".to_owned() } else { agent };
        let error = CtlError::new(format!("{name} runs {agent}, which cannot leave on request"));
        error.with_exit(Exit::Partly).next(format!(
            "on its host, stop the agent's service and disable it; then repeat: pgherdctl leave {cluster} {name}"
        ))
    }

    /// Removes a member that has no key in the DCS.
    async fn forget_absent(&self, view: &ClusterView) -> Result<Exit, CtlError> {
        let (name, session) = (&self.name, &self.session);
        let cluster = session.cluster;
        // Some of the keys ignore the case of names.
        if view.members.iter().any(|member| name.matches(&member.name)) {
            return Err(self.unknown(view));
        }
        let cached = self.cache.load().into_iter().find(|member| name.matches(&member.name));
        if !is_expected(view, name) {
            return self.forget_rest(view, cached.is_some()).await;
        }
        if self.answers(cached.as_ref().map(|member: &CachedMember| member.api_url.as_str())).await {
            let error = CtlError::new(format!("{name} answers, although it has no key in the DCS"));
            return Err(error.next("its log says why; it can leave when it reaches the DCS, or stop its agent first"));
        }
        let last_contact = last_contact(&self.client, view, name, cached.as_ref()).await;
        let since = match last_contact {
            Some(at) => {
                let seconds = session.now().timestamp().as_second().saturating_sub(at);
                format!("was not seen for at least {}", span(seconds))
            }
            None => "it is not known since when".to_owned(),
        };
        session.check_commits(view, &[Intent::Leave(name)], self.is_forced).await?;
        let question = format!("{name} is not running, and {since}. Remove it from cluster {cluster}?");
        self.confirm(view, question).await?;
        if self.context.extended.dry_run {
            session.result(&format!("Would ask the leader: {}", MemberRequest::Forget(self.name.clone())))?;
            return Ok(Exit::Done);
        }
        self.conclude(view, self.carry_out(view, None).await?).await
    }

    /// Removes what is left of a member that the leader does not expect, or a host without PostgreSQL.
    async fn forget_rest(&self, view: &ClusterView, is_cached: bool) -> Result<Exit, CtlError> {
        let (name, session) = (&self.name, &self.session);
        let (cluster, operations) = (session.cluster, session.operations().await?);
        let is_removal = |command: &str| matches!(command, "leave" | "forget");
        let was_removed = operations.iter().any(|it| is_removal(&it.command) && it.members.contains(name));
        let was_lost = operations.iter().any(|it| it.command == "dcs recover" && it.members.contains(name));
        let is_host = self.is_etcd_host().await;
        if !(is_cached || was_removed || was_lost || is_host) {
            return Err(self.unknown(view));
        }
        if self.context.extended.dry_run {
            session.member_result(name, &format!("Would remove what is left of {name} in cluster {cluster}"))?;
            return Ok(Exit::Done);
        }
        if is_host && !was_removed {
            self.check_etcd().await?;
            self.confirm(
                view,
                format!("{name} has no PostgreSQL in cluster {cluster}. Remove it with its etcd server?"),
            )
            .await?;
        }
        let end = self.carry_out(view, None).await?;
        if end == Exit::Done {
            session.member_result(name, &format!("Nothing is left of {name} in cluster {cluster}"))?;
            self.say_what_it_keeps().await?;
        }
        Ok(end)
    }

    /// A removal takes no secret away from the host.
    async fn say_what_it_keeps(&self) -> Result<(), CtlError> {
        let (name, cluster, ctl) = (&self.name, self.session.cluster, &self.context.settings.ctl);
        let has_authority = ctl.authority.is_some() || ctl.cacert.as_ref().is_some_and(|ca| ca.ends_with("tls/ca.pem"));
        let also = if crate::gather::own_etcd::read(self.context).await.is_some() {
            ""
        } else {
            ", end its access to the DCS, and run"
        };
        let kept = match has_authority {
            true => format!(
                "its certificate and, unless it was an arbiter, the data, the passwords and the authority's key. They give \
                 full control; to shut it out{also}: pgherdctl rotate authority {cluster}"
            ),
            false => "the data, the passwords and its access to the DCS; to replace the passwords, see: pgherdctl \
                      rotate --help"
                .to_owned(),
        };
        self.session.message(&format!("The host of {name} keeps {kept}"))
    }

    /// The error for a name that the cluster does not know.
    fn unknown(&self, view: &ClusterView) -> CtlError {
        let (name, cluster) = (&self.name, self.session.cluster);
        let shown = members(cluster, self.session.groups(), view, false);
        let missing = shown.parts.iter().flat_map(|part| &part.missing).map(|member| member.name.as_str());
        let known: Vec<&str> = shown.rows().map(|row| row.name.as_str()).chain(missing).collect();
        let error = CtlError::new(format!("there is no member {name} in cluster {cluster}"));
        error.with_exit(Exit::NotFound).next(targets::members_are(&[name], &known))
    }

    /// Says what the cluster is without the member, if the procedure's `end` is a success. `before`: the cluster at the
    /// beginning.
    async fn conclude(&self, before: &ClusterView, end: Exit) -> Result<Exit, CtlError> {
        let Self { name, session, .. } = self;
        if end != Exit::Done {
            return Ok(end);
        }
        session.member_result(name, &format!("The leader keeps nothing for {name} any more"))?;
        self.say_what_it_keeps().await?;
        let view =
            session.load_after_request(&format!("{name} is removed, but the state of the cluster is unknown")).await?;
        match view.leader_name().filter(|_| candidates(&view).is_empty()) {
            Some(leader) => session.warn(&format!("nobody can take over from {leader} now: add another member"))?,
            None => self.wait_until_whole(before).await?,
        }
        Ok(Exit::Done)
    }

    /// Waits until the cluster has no new problem: if the member was the synchronous standby, another one takes its
    /// place.
    async fn wait_until_whole(&self, before: &ClusterView) -> Result<(), CtlError> {
        let session = &self.session;
        let known = session.problems(before);
        let new_problems = |view: &ClusterView| -> Vec<String> {
            session.problems(view).into_iter().filter(|problem| !known.contains(problem)).collect()
        };
        let _progress = session.progress("waiting until the cluster is whole again");
        let limit = SETTLE_LIMIT + ClusterTiming::of(before).loop_wait;
        let unknown = format!("{} is removed, but the state of the cluster is unknown", self.name);
        let new = new_problems(&session.until(limit, &unknown, |view| new_problems(view).is_empty()).await?);
        if new.is_empty() { Ok(()) } else { session.warn(&format!("the cluster is not whole yet: {}", new.join("; "))) }
    }

    /// The error for a leader whose agent does not know the request.
    fn cannot_forget(&self, leader: &str, agent: &str) -> CtlError {
        let (name, cluster) = (&self.name, self.session.cluster);
        let error = CtlError::new(format!(
            "{name} is not running, but {leader} keeps its replication slot for the time `member_slots_ttl`: {agent} \
             cannot forget a member on request"
        ));
        error.with_exit(Exit::Partly).next(format!(
            "to end that at once while no other member is down: pgherdctl edit-config {cluster} -s \
             member_slots_ttl=1; pgherdctl wait {cluster} --for healthy; pgherdctl edit-config {cluster} --undo"
        ))
    }
}
