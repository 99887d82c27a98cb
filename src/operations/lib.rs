//! Long operations. Each is an [`Order`], a record in the DCS, and one file here with its [`Procedure`]: the phases,
//! a pure function that chooses the next one, and a pure postcondition.
//!
//! The [`runner`] does the rest for all of them: it records each phase, cancels, goes on after a crash, and alone
//! decides that an operation is done. It stores no plan and undoes nothing, because a failover can outdate any plan.
//! The leader's agent runs the procedures that need its data from its [`queue`], beside the loop, which never waits for
//! one. `pgherdctl` runs [`roll`], [`leave`], [`password`], [`way_back`], [`pairing`] and [`link`], and `pgherd up`
//! runs [`generation`].
//!
//! To add an operation of the agent, write its file, give it a variant and a row in `cluster/operations/order.rs`, and
//! a line in [`carry_out`]. `POST /operations` and `pgherdctl op` know it then. Each procedure also needs a row in the
//! simulator's table of faults (`tests/simulator/operations/table.rs`).

use pgherd_cluster::backup::BackupWork;
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::operations::running::{RunOutcome, RunResult};
use pgherd_cluster::sites::contact::SiteOrderKind;

pub mod claims;
pub mod host;
pub mod procedure;
pub mod queue;
pub mod record;
pub mod runner;

mod backup;
pub mod citus;
mod drill;
pub mod generation;
pub mod leave;
pub mod link;
pub mod pairing;
pub mod password;
mod recover;
mod rehearsal;
mod restore;
pub mod roll;
pub mod rotate;
pub mod sites;
mod upgrade;
pub mod waiter;
pub mod way_back;

use host::OperationHost;
use procedure::Procedure;
use record::RunRecord;

/// Runs the procedure of an order in an agent.
async fn carry_out(order: &Order, host: &dyn OperationHost, record: &RunRecord) -> RunOutcome {
    async fn run(mut procedure: impl Procedure, record: &RunRecord, leads: impl Fn() -> bool) -> RunOutcome {
        runner::run(&mut procedure, record, leads).await.outcome
    }
    let leads = || order.is_local() || order.is_portable() || host.leads();
    let in_repository = |work| run(backup::RepositoryWork { host, work }, record, leads);
    let change_writer =
        |site, kind| run(sites::WriterChange::new(host.sites(), site, kind, host.member().scope), record, leads);
    let no_groups = || RunOutcome::new(RunResult::Failed, "this cluster has no groups");
    match order {
        Order::Backup { kind } => in_repository(BackupWork::Create(*kind)).await,
        Order::Verify => in_repository(BackupWork::Verify).await,
        Order::Expire => in_repository(BackupWork::Expire).await,
        Order::Drill { backup } => run(drill::BackupDrill { host, backup: backup.as_deref() }, record, leads).await,
        Order::Recover(order) => run(recover::TableRecovery { host, order }, record, leads).await,
        Order::Restore(order) => run(restore::ClusterRestore { host, order, part: None }, record, leads).await,
        Order::RestoreGroups(_) => {
            let groups = host.groups().ok_or_else(no_groups);
            match groups.and_then(|groups| citus::restore::GroupsRestore::new(groups, host.member().scope, record)) {
                Ok(procedure) => run(procedure, record, leads).await,
                Err(outcome) => outcome,
            }
        }
        Order::RestoreGroup(part) => {
            let Some(groups) = host.groups() else { return no_groups() };
            let procedure = restore::ClusterRestore { host, order: &part.from, part: Some((groups, part)) };
            citus::restore::while_wanted(groups, part, record, run(procedure, record, leads)).await
        }
        Order::Upgrade(order) if order.rehearse || order.try_start => {
            run(rehearsal::UpgradeRehearsal { host, order }, record, leads).await
        }
        Order::Upgrade(order) => run(upgrade::MajorUpgrade::new(host, order), record, leads).await,
        Order::RotateAuthority(order) => {
            let own = host.member();
            run(rotate::AuthorityRotation::new(host.rotation(), order, record, (own.name, own.scope)), record, leads)
                .await
        }
        Order::MoveShards(order) => match host.shards() {
            Some(shards) => {
                run(
                    citus::ShardMove { host: shards, order, cluster: host.member().scope, origin: record.origin },
                    record,
                    leads,
                )
                .await
            }
            None => no_groups(),
        },
        Order::SwitchSite { site } => change_writer(site, SiteOrderKind::HandOver).await,
        Order::TakeOver { site, at_once } => change_writer(site, SiteOrderKind::TakeOver { at_once: *at_once }).await,
        Order::Roll
        | Order::RotatePassword
        | Order::ReturnToOldVersion
        | Order::AdoptSite { .. }
        | Order::RemoveSite { .. }
        | Order::Leave { .. }
        | Order::Forget { .. }
        | Order::CreateLink { .. }
        | Order::RefreshLink { .. }
        | Order::CutOver { .. }
        | Order::RepairLink { .. } => RunOutcome::new(RunResult::Failed, "only pgherdctl carries this out"),
    }
}

#[cfg(test)]
mod tests;
