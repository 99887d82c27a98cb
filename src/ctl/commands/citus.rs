//! The group of a command that must mean the same on every host of a Citus cluster.

use super::Command;
use super::generate::GenerateCommand;
use crate::cluster::citus::COORDINATOR;
use crate::cluster::{ClusterView, MemberName};
use crate::config::DcsConfig;
use crate::ctl::view::{Groups, is_expected};
use crate::ctl::{Context, CtlError};

/// The value that `--group` has for this command. `cluster`: its name on the command line.
pub(in crate::ctl) async fn group_of(
    context: &Context<'_>,
    command: &Command,
    cluster: Option<&str>,
) -> Result<Option<i64>, CtlError> {
    if context.settings.citus.is_none() || !context.gateways().is_empty() {
        return Ok(context.group);
    }
    let removed = if let Command::Leave(args) = command {
        Some(&args.member)
    } else if let Command::Forget(args) = command {
        Some(&args.member)
    } else {
        None
    };
    // With its own etcd, a cluster has each name once, and advice about a host may come from any group.
    let has_own_etcd = matches!(&context.settings.dcs, DcsConfig::Etcd3(etcd) if etcd.hosts_file.is_some());
    if let Some(name) = removed.filter(|_| has_own_etcd) {
        let all = context.load(context.cluster_name(cluster)?, Groups::All).await?;
        let found = group_with(&all, &name.as_str().into(), context.group);
        return Ok(found.or(context.group).or(Some(COORDINATOR.into())));
    }
    let is_for_clients = matches!(command, Command::Dsn(args) if args.member.is_none())
        || matches!(command, Command::Psql(args) if args.member.is_none())
        || matches!(command, Command::Generate(GenerateCommand::Haproxy(_) | GenerateCommand::Pgbouncer(_)));
    Ok(context.group.or(is_for_clients.then_some(COORDINATOR.into())))
}

/// The group that has this member, or else misses it. The `given` one is preferred: a host may have changed its group.
fn group_with(all: &ClusterView, name: &MemberName, given: Option<i64>) -> Option<i64> {
    let groups = std::iter::once((&COORDINATOR, all)).chain(&all.workers).map(|(group, keys)| ((*group).into(), keys));
    let knowing = groups.filter(|(_, keys)| keys.member(name).is_some() || is_expected(keys, name));
    knowing.max_by_key(|(group, keys)| (Some(*group) == given, keys.member(name).is_some())).map(|(group, _)| group)
}
