//! Reads what has changed a cluster: commands of operators, and changes of the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::de::DeserializeOwned;

use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{Groups, MemberReports, OperationStatus, find, is_backup_work, operation_status, with_runs};
use pgherd_api::Client;
use pgherd_cluster::operations::running::{Run, RunState, Runs};
use pgherd_cluster::upgrade::UpgradeState;
use pgherd_cluster::{ClusterView, MemberName, Operation, Operations};
use pgherd_dcs::DcsError;

use super::{backups, other_site, survey};

/// Time limit for the response of a member about its work.
const STATE_TIMEOUT: Duration = Duration::from_secs(3);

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

/// A cluster with all that is recorded of its operations.
pub(crate) struct RecordedOperations {
    pub view: ClusterView,
    /// Oldest first.
    pub operations: Vec<Operation>,
    pub runs: Runs,
}

impl RecordedOperations {
    pub(crate) async fn read(context: &Context<'_>, cluster: &str, groups: Groups) -> Result<Self, CtlError> {
        let dcs = context.dcs(cluster, groups)?;
        let runs = context.call_dcs(format!("could not read cluster {cluster}"), dcs.read_runs());
        let ((view, operations), runs) = futures::try_join!(read(context, cluster, groups), runs)?;
        let mut operations = with_runs(&operations, &runs);
        Box::pin(other_site::add_outcomes(context, &view, &runs, &mut operations)).await;
        Ok(Self { view, operations, runs })
    }

    /// The operation with this ID.
    pub(crate) fn get(&self, cluster: &str, id: &str) -> Result<&Operation, CtlError> {
        self.operations.iter().find(|operation| operation.id == id).ok_or_else(|| {
            let error = CtlError::new(format!("no operation {id} of cluster {cluster} is recorded"));
            error.with_exit(Exit::NotFound).next("`op list` shows the last ones")
        })
    }

    /// The run of this operation, if it has not ended.
    pub(crate) fn open_run(&self, id: &str) -> Option<&Run> {
        self.runs.get(id).filter(|run| run.outcome.is_none())
    }

    /// The state of an operation. Asks the members about what the DCS does not show.
    pub(crate) async fn status(
        &self,
        context: &Context<'_>,
        operation: &Operation,
    ) -> Result<OperationStatus, CtlError> {
        let reports = self.reports(context, &[operation]).await?;
        Ok(operation_status(operation, &self.view, &reports, context.ui.timestamp().as_millisecond()))
    }

    /// Asks the members about those of these operations that have no outcome.
    pub(crate) async fn reports(
        &self,
        context: &Context<'_>,
        operations: &[&Operation],
    ) -> Result<MemberReports, CtlError> {
        let without_run: Vec<_> = operations.iter().copied().filter(|it| self.runs.get(&it.id).is_none()).collect();
        let mut reports =
            MemberReports { runs: self.runs.clone(), ..effects(context, &without_run, &self.view).await? };
        let open: Vec<&Run> = operations.iter().filter_map(|operation| self.open_run(&operation.id)).collect();
        if !open.is_empty() {
            let client = context.api(STATE_TIMEOUT)?;
            let states = futures::future::join_all(open.iter().map(|run| run_state(&client, &self.view, run))).await;
            // An agent that answers is alive, even if its clock makes the record look old.
            let renewed_ms = context.ui.timestamp().as_millisecond();
            states.into_iter().flatten().flatten().for_each(|state| reports.runs.put(Run { renewed_ms, ..state.run }));
        }
        Ok(reports)
    }
}

/// Asks the agent that carries a run out; `None`: a `pgherdctl` does.
pub(crate) async fn run_state(client: &Client, view: &ClusterView, run: &Run) -> Option<Result<RunState, String>> {
    let owner = run.owner.as_ref()?;
    let id: String = form_urlencoded::byte_serialize(run.id.as_bytes()).collect();
    Some(ask(client, view, owner, &format!("/operations/{id}")).await.map_err(|why| format!("{owner}: {why}")))
}

/// A member's running upgrade or rehearsal, or its last one.
pub(crate) async fn upgrade_state(client: &Client, view: &ClusterView, member: &str) -> Result<UpgradeState, String> {
    ask(client, view, member, "/upgrade").await
}

async fn ask<T: DeserializeOwned>(client: &Client, view: &ClusterView, member: &str, path: &str) -> Result<T, String> {
    let api_url = find(view, member).and_then(|member| member.api_url());
    let api_url = api_url.ok_or("it publishes no address of its REST API")?;
    let answer = client.get_guarded(api_url, path).await.map_err(|error| error.to_string())?;
    serde_json::from_str(&answer.text).map_err(|_| answer.text)
}

/// What shows the effects of operations without a run: when servers were started, and the work in the repository of an
/// agent of an earlier version.
async fn effects(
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
        let state = backups::state(&context.api(STATE_TIMEOUT)?, view, member).await;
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
    use pgherd_cluster::builder::ClusterBuilder;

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
