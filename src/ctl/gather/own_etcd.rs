//! Asks the etcd servers that the hosts of the cluster run. That needs no majority of them.

use crate::through_members::ThroughMembers;
use crate::{Context, CtlError};
use pgherd_answers::view::{KnownFrom, MembersView};
use pgherd_api::gateway::{DcsRead, EtcdHosts};
use pgherd_cluster::etcd_state::EtcdState;
use pgherd_etcd::OwnEtcd;
use pgherd_io::failure::chain;

/// The cluster's own etcd, for a command on one of its hosts or with a login.
pub(crate) enum EtcdAccess {
    Own(Box<OwnEtcd>),
    Members(Box<ThroughMembers>),
}

impl EtcdAccess {
    /// `None`: the configuration names another DCS.
    pub(crate) fn open(context: &Context<'_>, cluster: &str) -> Result<Option<Self>, String> {
        if let Some(members) = context.through_members(cluster).map_err(|error| error.to_string())? {
            return Ok(Some(Self::Members(members.into())));
        }
        Ok(OwnEtcd::open(&context.settings.dcs)?.map(|etcd| Self::Own(etcd.into())))
    }

    async fn ask(members: &ThroughMembers) -> Result<Option<EtcdHosts>, String> {
        members.read(DcsRead::Etcd).await.map_err(|error| chain(&error))
    }

    async fn state(&self) -> Option<EtcdState> {
        match self {
            Self::Own(etcd) => etcd.state().await.ok(),
            Self::Members(members) => {
                Self::ask(members).await.ok()?.map(|it| EtcdState { has_units: it.has_units, ..it.state })
            }
        }
    }

    /// Whether one of etcd's hosts has this name.
    pub(crate) async fn has_host(&self, name: &str) -> bool {
        match self {
            Self::Own(etcd) => etcd.list.hosts.contains_key(name),
            Self::Members(_) => self.state().await.is_some_and(|state| state.hosts.iter().any(|it| it.name == name)),
        }
    }

    /// As [`OwnEtcd::remove_host`]. Also `false` if the operator runs the servers.
    pub(crate) async fn remove_host(&self, name: &str) -> Result<bool, String> {
        match self {
            Self::Own(etcd) => Ok(etcd.list.own_host.is_some() && etcd.remove_host(name).await?),
            Self::Members(members) if Self::ask(members).await?.is_none() => Ok(false),
            Self::Members(members) => members.remove_host(name).await.map_err(|error| chain(&error)),
        }
    }

    /// As [`OwnEtcd::has_no_surplus`].
    pub(crate) async fn has_no_surplus(&self) -> bool {
        match self {
            Self::Own(etcd) => etcd.has_no_surplus().await,
            Self::Members(members) => {
                matches!(Self::ask(members).await, Ok(Some(EtcdHosts { has_no_surplus: true, .. })))
            }
        }
    }
}

/// `None`: the cluster has another DCS, this computer is none of its hosts, or this user may not ask.
pub(crate) async fn read(context: &Context<'_>) -> Option<EtcdState> {
    let cluster = context.settings.scope.as_deref().unwrap_or_default();
    // The future is large, and most commands contain this one.
    Box::pin(EtcdAccess::open(context, cluster).ok()??.state()).await
}

/// Adds what this host knows to the clusters that `views` reads at the same time.
pub(crate) async fn beside(
    context: &Context<'_>,
    views: impl Future<Output = Result<Vec<MembersView>, CtlError>>,
) -> Result<Vec<MembersView>, CtlError> {
    let (views, mut host) = tokio::join!(Box::pin(views), ThisHost::read(context));
    let mut views = views?;
    // The servers may only have been slow: the DCS has answered after their time limit, or a check would fail now.
    let is_in_doubt =
        |etcd: &EtcdState| !etcd.has_majority || (context.extended.awaits_dcs && !etcd.silent_voters().is_empty());
    if host.etcd.as_ref().is_some_and(is_in_doubt) && views.iter().any(|view| view.source.is_dcs()) {
        host.etcd = read(context).await;
    }
    views.iter_mut().for_each(|view| host.add_to(view));
    Ok(views)
}

/// What a command knows only on a host of the cluster.
pub(crate) struct ThisHost {
    etcd: Option<EtcdState>,
    /// The cluster of this host's member.
    scope: Option<String>,
    agent_error: Option<(String, String)>,
}

impl ThisHost {
    pub(crate) async fn read(context: &Context<'_>) -> Self {
        let (etcd, agent_error) = tokio::join!(read(context), super::own_agent::read(context));
        Self { etcd, scope: context.settings.scope.clone(), agent_error }
    }

    pub(crate) fn add_to(&self, view: &mut MembersView) {
        let etcd = &self.etcd;
        view.own_agent_error = self.agent_error.clone().filter(|_| self.scope.as_ref() == Some(&view.cluster));
        // `leave` or `forget` on another host has not reached the cache of this one.
        let may_return = |name: &str| etcd.as_ref().is_none_or(|etcd| etcd.hosts.iter().any(|host| host.name == name));
        for part in &mut view.parts {
            part.missing.retain(|it| it.known_from != KnownFrom::EarlierList || may_return(&it.name));
            for member in part.missing.iter_mut().filter(|it| it.known_from == KnownFrom::Slot) {
                if let Some(name) = etcd.as_ref().and_then(|etcd| etcd.host_with_slot(&member.name)) {
                    member.name = name.to_owned();
                }
            }
        }
        // The answer of the DCS proves a majority.
        let has_answered = view.source.is_dcs();
        view.etcd = etcd.clone().map(|etcd| EtcdState { has_majority: etcd.has_majority || has_answered, ..etcd });
    }
}

/// If the DCS has not answered because the cluster's own etcd has no majority, the error says that first.
pub(crate) async fn with_way_out(context: &Context<'_>, error: CtlError) -> CtlError {
    let cluster = context.settings.scope.as_deref().filter(|_| error.is_about_silent_dcs());
    let Some(cluster) = cluster else { return error };
    let Some(outage) = read(context).await.and_then(|etcd| etcd.outage(cluster)) else { return error };
    CtlError::new(outage.text).with_exit(error.exit()).because(error.message).next(outage.next.join("; "))
}
