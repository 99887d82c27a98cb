//! Asks the etcd servers that the hosts of the cluster run. That needs no majority of them.

use crate::cluster::etcd_state::EtcdState;
use crate::ctl::view::{KnownFrom, MembersView};
use crate::ctl::{Context, CtlError};
use crate::etcd::OwnEtcd;

/// `None`: the cluster has another DCS, this computer is none of its hosts, or this user may not ask.
pub(crate) async fn read(context: &Context<'_>) -> Option<EtcdState> {
    // The future is large, and most commands contain this one.
    Box::pin(OwnEtcd::open(&context.settings.dcs).ok()??.state()).await.ok()
}

/// Adds the state of etcd to the clusters that `views` reads at the same time.
pub(crate) async fn beside(
    context: &Context<'_>,
    views: impl Future<Output = Result<Vec<MembersView>, CtlError>>,
) -> Result<Vec<MembersView>, CtlError> {
    let (views, etcd) = tokio::join!(Box::pin(views), read(context));
    let mut views = views?;
    for view in &mut views {
        // `leave` or `forget` on another host has not reached the cache of this one.
        let may_return = |name: &str| etcd.as_ref().is_none_or(|etcd| etcd.hosts.iter().any(|host| host.name == name));
        for part in &mut view.parts {
            part.missing.retain(|it| it.known_from != KnownFrom::EarlierList || may_return(&it.name));
        }
        // The answer of the DCS proves a majority.
        let has_answered = view.source.is_dcs();
        view.etcd = etcd.clone().map(|etcd| EtcdState { has_majority: etcd.has_majority || has_answered, ..etcd });
    }
    Ok(views)
}

/// If the DCS has not answered because the cluster's own etcd has no majority, the error says that first.
pub(crate) async fn with_way_out(context: &Context<'_>, error: CtlError) -> CtlError {
    let cluster = context.settings.scope.as_deref().filter(|_| error.is_about_silent_dcs());
    let Some(cluster) = cluster else { return error };
    let Some(outage) = read(context).await.and_then(|etcd| etcd.outage(cluster)) else { return error };
    CtlError::new(outage.text).with_exit(error.exit()).because(error.message).next(outage.next.join("; "))
}
