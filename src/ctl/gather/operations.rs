//! Reads what has changed a cluster: commands of operators, and changes of the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use crate::cluster::{ClusterView, MemberName, Operation, Operations};
use crate::ctl::view::{Groups, MemberReports, OperationStatus, is_backup_work, operation_status};
use crate::ctl::{Context, CtlError, Exit};
use crate::dcs::DcsError;

use super::{backups, survey};

/// Time limit for the response of a member about its backups.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads a cluster and its last operations at the same time.
pub(crate) async fn read(
    context: &Context<'_>,
    cluster: &str,
    groups: Groups,
) -> Result<(ClusterView, Operations), CtlError> {
    let dcs = context.dcs(cluster, groups)?;
    let both = async {
        let (view, (operations, _)) = futures::try_join!(dcs.load(), dcs.read_operations())?;
        Ok::<_, DcsError>((Arc::unwrap_or_clone(view), operations))
    };
    let (view, operations) = context.call_dcs(format!("could not read cluster {cluster}"), both).await?;
    let view = groups.part(view);
    context.check_known(cluster, &view)?;
    Ok((view, operations))
}

/// The operation with this ID.
pub(crate) fn recorded(all: &Operations, cluster: &str, id: &str) -> Result<Operation, CtlError> {
    let unknown = || {
        let error = CtlError::new(format!("no operation {id} of cluster {cluster} is recorded"));
        error.with_exit(Exit::NotFound).next("`op list` shows the last ones")
    };
    all.get(id).cloned().ok_or_else(unknown)
}

/// The state of an operation. Asks the members about what the DCS does not show.
pub(crate) async fn status(
    context: &Context<'_>,
    operation: &Operation,
    view: &ClusterView,
) -> Result<OperationStatus, CtlError> {
    let reports = reports(context, &[operation], view).await?;
    Ok(operation_status(operation, view, &reports, context.ui.timestamp().as_millisecond()))
}

/// Asks the members about the operations without an outcome: when servers were started, and what became of the work in
/// the backup repository.
pub(crate) async fn reports(
    context: &Context<'_>,
    operations: &[&Operation],
    view: &ClusterView,
) -> Result<MemberReports, CtlError> {
    let mut reports = MemberReports::default();
    for reply in survey::ask(context, restarted_members(operations, view)).await? {
        let status = reply.status.ok();
        let at = status.and_then(|status| status.data.get("postmaster_start_time")?.as_str()?.parse().ok());
        reports.started_ms.extend(at.map(|at: Timestamp| (MemberName::from(reply.member), at.as_millisecond())));
    }
    for member in backup_members(operations) {
        let state = backups::state(&context.api(BACKUP_TIMEOUT)?, view, member).await;
        reports.backups.extend(state.ok().map(|state| (member.clone(), state)));
    }
    Ok(reports)
}

/// The members whose servers these operations restart, or whose scheduled restarts they cancel, each once, with their
/// REST addresses.
fn restarted_members(operations: &[&Operation], view: &ClusterView) -> Vec<(String, String)> {
    let restarts = open(operations, |command| matches!(command, "restart" | "reinit" | "flush"));
    let names: BTreeSet<&MemberName> = restarts.flat_map(|operation| &operation.members).collect();
    let address = |name: &MemberName| Some((name.to_string(), view.member(name)?.api_url()?.to_owned()));
    names.into_iter().filter_map(address).collect()
}

/// The members that these operations ask for work in the backup repository: the leaders at that time.
fn backup_members<'a>(operations: &[&'a Operation]) -> BTreeSet<&'a MemberName> {
    open(operations, is_backup_work).filter_map(|operation| operation.leader.as_ref()).collect()
}

/// The operations without an outcome that have such a command.
fn open<'a>(operations: &[&'a Operation], is_wanted: fn(&str) -> bool) -> impl Iterator<Item = &'a Operation> {
    operations.iter().copied().filter(move |operation| operation.outcome.is_none() && is_wanted(&operation.command))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::builder::ClusterBuilder;

    #[test]
    fn a_member_is_asked_once_for_all_its_restarts() {
        let url = "http://b:8008/patroni";
        let view = ClusterBuilder::new(&["a", "b"]).member_field("b", "api_url", url.into()).build();
        let operation = |command: &str, member: &str| Operation {
            command: command.to_owned(),
            members: vec![member.into()],
            ..Operation::default()
        };
        let (restart, gone, switchover) =
            (operation("restart", "b"), operation("reinit", "c"), operation("switchover", "a"));
        let asked = restarted_members(&[&restart, &gone, &switchover, &restart], &view);
        assert_eq!(asked, [("b".to_owned(), url.to_owned())]);
        let backup = Operation { leader: Some("b".into()), ..operation("backup create", "b") };
        assert_eq!(backup_members(&[&restart, &backup]), BTreeSet::from([&MemberName::from("b")]));
        assert_eq!(restarted_members(&[&backup], &view), []);
    }
}
