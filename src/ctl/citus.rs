//! The group of a command that must mean the same on every host of a Citus cluster.

use crate::gather::operations::RecordedOperations;
use crate::{Context, CtlError};
use pgherd_answers::view::{Groups, is_expected};
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_config::DcsConfig;

/// What a command is about.
#[derive(Clone, Copy)]
pub(super) enum GroupSubject<'a> {
    /// The host with this name.
    Host(&'a str),
    /// The servers to which applications connect.
    Clients,
    /// The operation with this ID. Those of the whole cluster are the coordinator's.
    Operation(&'a str),
    /// The state of one group, which could be taken for that of the cluster.
    State,
    /// Nothing from which a group follows.
    Other,
}

/// The value that `--group` has for a command. `cluster`: its name on the command line.
pub(super) async fn group_of(
    context: &Context<'_>,
    subject: GroupSubject<'_>,
    cluster: Option<&str>,
) -> Result<Option<i64>, CtlError> {
    if context.settings.citus.is_none() || !context.gateways().is_empty() {
        return Ok(context.group);
    }
    // With its own etcd, a cluster has each name once, and advice about a host may come from any group.
    let has_own_etcd = matches!(&context.settings.dcs, DcsConfig::Etcd3(etcd) if etcd.hosts_file.is_some());
    if let GroupSubject::Host(name) = subject
        && has_own_etcd
    {
        let all = context.load(context.cluster_name(cluster)?, Groups::All).await?;
        let found = group_with(&all, &name.into(), context.group);
        return Ok(found.or(context.group).or(Some(COORDINATOR.into())));
    }
    if let (GroupSubject::Operation(id), None) = (subject, context.group) {
        let (name, coordinator) = (context.cluster_name(cluster)?, COORDINATOR.into());
        let recorded = RecordedOperations::read(context, name, Groups::One(coordinator)).await;
        return Ok(recorded.is_ok_and(|all| all.get(name, id).is_ok()).then_some(coordinator));
    }
    if let (GroupSubject::State, None, Groups::One(own)) = (subject, context.group, context.default_group()) {
        context.ui.message(&format!("This is about group {own}; for another one, add: --group N"))?;
    }
    let is_for_clients = matches!(subject, GroupSubject::Clients);
    Ok(context.group.or(is_for_clients.then_some(COORDINATOR.into())))
}

/// The group that has this member, or else misses it. The `given` one is preferred: a host may have changed its group.
fn group_with(all: &ClusterView, name: &MemberName, given: Option<i64>) -> Option<i64> {
    let groups = std::iter::once((&COORDINATOR, all)).chain(&all.workers).map(|(group, keys)| ((*group).into(), keys));
    let knowing = groups.filter(|(_, keys)| keys.member(name).is_some() || is_expected(keys, name));
    knowing.max_by_key(|(group, keys)| (Some(*group) == given, keys.member(name).is_some())).map(|(group, _)| group)
}
