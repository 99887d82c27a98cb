//! The etcd server of a host that leaves, if the hosts of the cluster run their own etcd.

use std::time::Duration;

use futures::future::OptionFuture;

use super::Removal;
use crate::change::waiter::Waiter;
use crate::gather::own_etcd::{self, EtcdAccess};
use crate::{CtlError, Exit};
use pgherd_cluster::ClusterView;
use pgherd_cluster::etcd_state::{EtcdState, wanted_voters};

/// How long the other hosts may take to remove the server. If it is the only one, they first start another.
const REMOVAL_LIMIT: Duration = Duration::from_secs(60);
/// How long a host without a server may take to become a voter in its place. That host may be off.
const REPLACEMENT_LIMIT: Duration = Duration::from_secs(30);

impl Removal<'_> {
    /// Messages may name a lost member by its replication slot. With that name, its host would stay.
    pub(super) async fn with_name_of_host(self, view: &ClusterView) -> Self {
        if !self.name.contains('_') || view.member(&self.name).is_some() {
            return self;
        }
        let etcd = own_etcd::read(self.context).await.filter(|etcd| etcd.hosts.iter().all(|it| *self.name != *it.name));
        match etcd.as_ref().and_then(|etcd| etcd.host_with_slot(&self.name)) {
            Some(name) => Self { name: name.into(), ..self },
            None => self,
        }
    }

    /// Refuses if etcd needs the host because other servers do not answer: it would keep its server.
    pub(super) async fn check_etcd(&self) -> Result<(), CtlError> {
        let Some(etcd) = own_etcd::read(self.context).await.filter(|etcd| !etcd.silent_voters().is_empty()) else {
            return Ok(());
        };
        let Some(why) = etcd.need_of(&self.name) else { return Ok(()) };
        let next = etcd.problems(self.session.cluster).into_iter().flat_map(|problem| problem.next);
        Err(CtlError::new(format!("{} cannot leave: {why}", self.name)).next(Vec::from_iter(next).join("; ")))
    }

    /// How the member can return if its host leaves etcd, too. A start of its agent is not sufficient then.
    pub(super) async fn way_back_by_invitation(&self) -> Option<String> {
        self.is_etcd_host().await.then(|| {
            let cluster = self.session.cluster;
            format!("Its data are kept. To let it return, run there the line of: pgherdctl invite {cluster}")
        })
    }

    pub(super) async fn is_etcd_host(&self) -> bool {
        let etcd = EtcdAccess::open(self.context, self.session.cluster).ok().flatten();
        OptionFuture::from(etcd.as_ref().map(|etcd| etcd.has_host(&self.name))).await.unwrap_or(false)
    }

    /// Lets the other hosts replace or remove the server, and waits for that. Then the host may be switched off.
    pub(super) async fn remove_etcd_server(&self) -> Result<(), CtlError> {
        let (name, session) = (&self.name, &self.session);
        let unfinished = |why: String| {
            let error = CtlError::new(format!("{name} may still have an etcd server; if its host runs, leave it on"));
            let next = format!("pgherdctl list {}; then repeat this command", session.cluster);
            error.because(why).with_exit(Exit::Partly).next(next)
        };
        let Some(etcd) = EtcdAccess::open(self.context, session.cluster).map_err(unfinished)? else { return Ok(()) };
        if !etcd.remove_host(name).await.map_err(unfinished)? {
            return Ok(());
        }
        let _progress = session.progress("waiting until etcd does without this host");
        if !Waiter::default().until_true(REMOVAL_LIMIT, async || etcd.has_no_surplus().await).await {
            return Err(unfinished(format!("the other hosts have not removed it in {} s", REMOVAL_LIMIT.as_secs())));
        }
        let is_whole = |state: EtcdState| state.voters().count() >= wanted_voters(state.hosts.len());
        Waiter::default().until_true(REPLACEMENT_LIMIT, async || self.other_hosts().await.is_none_or(is_whole)).await;
        self.other_hosts().await.and_then(|state| state.dependence()).map_or(Ok(()), |text| session.warn(&text))
    }

    async fn other_hosts(&self) -> Option<EtcdState> {
        let mut state = own_etcd::read(self.context).await?;
        state.hosts.retain(|host| *self.name != *host.name);
        Some(state)
    }
}
