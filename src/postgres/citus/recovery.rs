//! The recovery of the prepared transactions that this group has left in others. It is only committed when their
//! primaries have answered; [`pgherd_cluster::citus::recovery`] says why.

use std::time::Duration;

use pgherd_cluster::citus::origin::DETACHED;
use pgherd_cluster::citus::recovery::{Sightings, doubtful_group};
use pgherd_cluster::citus::{DistNode, NodeAddress};
use postgres_protocol::escape::escape_literal;

use super::carried::Carried;
use super::restore::{ONLY_PRIMARIES, detachment};
use super::termination::{end_clients, hold_commits};
use super::{BEGIN, CitusSession, STATEMENT_LIMIT, WORKERS_LIMIT};
use crate::PgError;
use crate::installation::Installation;

const RECOVER: &str = "SELECT recover_prepared_transactions()";

/// Returns when the synchronous standbys have all that the server shows: the row lock writes WAL, for which the commit
/// waits. No time limit of the server ends that wait, so a second call does not join the first.
const AWAIT_STANDBYS: Carried<'_> = Carried::Block(
    "IF EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query = current_query() \
       AND query_start < now() - interval '2 s') THEN RAISE 'an earlier commit still waits'; END IF; \
     SET LOCAL synchronous_commit = on; PERFORM FROM pg_am LIMIT 1 FOR KEY SHARE;",
);

/// The primaries of the groups for which there are records.
const RECORDED: &str =
    "pg_dist_node WHERE noderole = 'primary' AND isactive AND groupid IN (SELECT groupid FROM pg_dist_transaction)";

/// Recovers in one database, and deletes the records that are no longer needed. Returns a group because of which all
/// records were kept.
pub async fn recover_and_forget(installation: &Installation, database: &str) -> Result<Option<u32>, PgError> {
    // This session still sees the records that the other one has deleted.
    let observer = CitusSession::open(installation, database).await?;
    if !observer.has_extension().await? || observer.metadata().await?.is_detached() {
        return Ok(None);
    }
    let before = observer.sightings().await?;
    let session = CitusSession::open(installation, database).await?;
    session.await_own_standbys(STATEMENT_LIMIT).await?;
    session.value(WORKERS_LIMIT, &format!("{BEGIN}; {RECOVER}")).await?;
    // The recovery holds a lock that a pause needs, so a silent group is not asked again.
    let doubtful = match doubtful_group(&before, &before) {
        None => {
            observer.await_standbys_of_others().await?;
            doubtful_group(&before, &observer.sightings().await?)
        }
        group => group,
    };
    session.execute(if doubtful.is_none() { "COMMIT" } else { "ROLLBACK" }).await?;
    Ok(doubtful)
}

/// The statement that gives this address to the only row of its group.
fn set_address(row: &DistNode) -> String {
    let (host, port) = (escape_literal(&row.address.host), row.address.port);
    format!("UPDATE pg_dist_node SET nodename = {host}, nodeport = {port} WHERE groupid = {};", row.group)
}

impl CitusSession {
    /// Waits until no failover of this group can lose a record. Once is enough, because a restart ends this session.
    async fn await_own_standbys(&self, limit: Duration) -> Result<(), PgError> {
        let wait = async || {
            if self.value(limit, "SELECT 1 FROM pg_dist_transaction LIMIT 1").await?.is_some() {
                Self::open_with(&self.params).await?.value(limit, &AWAIT_STANDBYS.text()).await?;
            }
            Ok(())
        };
        let unconfirmed = |why: PgError| PgError::Refused(format!("this group's standbys may lack commits: {why}"));
        self.has_replicated_records.get_or_try_init(wait).await.copied().map_err(unconfirmed)
    }

    /// Waits until no failover of another group can make a committed transaction a prepared one again.
    async fn await_standbys_of_others(&self) -> Result<(), PgError> {
        let query = format!(
            "SELECT min((SELECT format('group %s: %s', groupid, result) FROM {} WHERE NOT success)) FROM {RECORDED}",
            AWAIT_STANDBYS.sent_to_row()
        );
        let failure = self.value(STATEMENT_LIMIT, &query).await.unwrap_or_else(|error| Some(error.to_string()));
        failure.map_or(Ok(()), |why| Err(PgError::Refused(format!("another group's standbys may lack commits: {why}"))))
    }

    async fn sightings(&self) -> Result<Sightings, PgError> {
        let since = format!("SELECT nullif(result, '') FROM {} WHERE success", Carried::PrimarySince.sent_to_row());
        let query = format!(
            "SELECT coalesce(json_object_agg(groupid, json_build_object('row_version', xmin::text, 'primary_since', \
             ({since}))), '{{}}') FROM {RECORDED}"
        );
        self.json(WORKERS_LIMIT, &query).await
    }

    /// Ends the prepared transactions, and keeps all records. The session stays usable after a failure.
    pub async fn recover(&self, limit: Duration) -> Result<(), PgError> {
        self.await_own_standbys(limit).await?;
        let recovered = self.value(limit, &format!("BEGIN; {RECOVER}")).await;
        recovered.and(self.execute("ROLLBACK").await)
    }

    /// Counts the prepared transactions that a group has begun in the others. Each of them needs a primary.
    pub async fn prepared_by(&self, group: u32) -> Result<u64, PgError> {
        let mut count = 0;
        for row in self.metadata().await?.nodes.iter().filter(|row| row.is_primary && row.group != group) {
            let answer = self.run_on(row.group, &row.address, Carried::PreparedBy(group)).await?;
            count +=
                answer.parse::<u64>().map_err(|_| PgError::Refused(format!("group {} has no primary", row.group)))?;
        }
        Ok(count)
    }

    /// Ends the transactions that a removed group has begun in others, and detaches it, so that its clients begin no
    /// more. Only that group knows whether they are committed.
    pub async fn retire(&self, group: u32, primary: &NodeAddress) -> Result<(), PgError> {
        let (count, end_clients) = (Carried::PreparedBy(group).sent_to_row(), end_clients(0));
        // A removed group gets no more metadata, so it has missed each failover since.
        let rows = self.metadata().await?.nodes;
        let follow: String = rows.iter().filter(|row| row.is_primary).map(set_address).collect();
        // The lock on `pg_dist_node` holds up new sessions, which would read the addresses.
        let block = format!(
            "IF EXISTS (SELECT FROM pg_dist_node WHERE nodename LIKE '%{DETACHED}') THEN RETURN; END IF; \
             {} {ONLY_PRIMARIES} {follow} PERFORM recover_prepared_transactions(); \
             IF EXISTS (SELECT FROM pg_dist_node WHERE CASE WHEN noderole = 'primary' AND isactive AND groupid <> {group} \
                THEN NOT EXISTS (SELECT FROM {count} WHERE success AND result = '0') END) \
             THEN RAISE 'another group may still have prepared transactions of group {group}'; END IF; \
             {end_clients} LOCK pg_dist_node; PERFORM pg_stat_clear_snapshot(); {end_clients} {}",
            hold_commits(2000),
            detachment()
        );
        // This recovery acts on the group's records.
        self.run_on(group, primary, AWAIT_STANDBYS).await?;
        self.run_on(group, primary, Carried::Block(&block)).await.map(drop)
    }

    /// Recovers prepared transactions within a pause. No other recovery begins until the pause ends, so a row may name
    /// a standby meanwhile. The pause outlasts a failure.
    pub async fn hold_recovery(&self, limit: Duration) -> Result<(), PgError> {
        self.await_own_standbys(limit).await?;
        self.execute("SAVEPOINT recovery").await?;
        let held = self.value(limit, RECOVER).await.map(drop);
        if held.is_err() {
            self.execute("ROLLBACK TO recovery").await?;
        }
        held
    }
}
