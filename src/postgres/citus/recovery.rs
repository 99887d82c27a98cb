//! The recovery of the prepared transactions that this group has left in others. Only [`recover_and_forget`] commits
//! it; [`pgherd_cluster::citus::recovery`] says why.

use std::time::Duration;

use pgherd_cluster::citus::recovery::{Sightings, doubtful_group};
use postgres_protocol::escape::escape_literal;

use super::carried::Carried;
use super::{BEGIN, CitusSession, WORKERS_LIMIT};
use crate::PgError;
use crate::installation::Installation;

const RECOVER: &str = "SELECT recover_prepared_transactions()";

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
    session.value(WORKERS_LIMIT, &format!("{BEGIN}; {RECOVER}")).await?;
    // The recovery holds a lock that a pause needs, so a silent group is not asked again.
    let doubtful = match doubtful_group(&before, &before) {
        None => doubtful_group(&before, &observer.sightings().await?),
        group => group,
    };
    session.execute(if doubtful.is_none() { "COMMIT" } else { "ROLLBACK" }).await?;
    Ok(doubtful)
}

impl CitusSession {
    async fn sightings(&self) -> Result<Sightings, PgError> {
        let since = format!(
            "SELECT nullif(result, '') FROM master_run_on_worker(ARRAY[nodename], ARRAY[nodeport], ARRAY[{}], true) \
             WHERE success",
            escape_literal(&Carried::PrimarySince.text())
        );
        let query = format!(
            "SELECT coalesce(json_object_agg(groupid, json_build_object('row_version', xmin::text, 'primary_since', \
             ({since}))), '{{}}') FROM pg_dist_node WHERE noderole = 'primary' AND isactive \
             AND groupid IN (SELECT groupid FROM pg_dist_transaction)"
        );
        self.json(WORKERS_LIMIT, &query).await
    }

    /// Ends the prepared transactions, and keeps all records. The session stays usable after a failure.
    pub async fn recover(&self, limit: Duration) -> Result<(), PgError> {
        let recovered = self.value(limit, &format!("BEGIN; {RECOVER}")).await;
        recovered.and(self.execute("ROLLBACK").await)
    }

    /// Recovers prepared transactions within a pause. No other recovery begins until the pause ends, so a row may name
    /// a standby meanwhile. The pause outlasts a failure.
    pub async fn hold_recovery(&self, limit: Duration) -> Result<(), PgError> {
        self.execute("SAVEPOINT recovery").await?;
        let held = self.value(limit, RECOVER).await.map(drop);
        if held.is_err() {
            self.execute("ROLLBACK TO recovery").await?;
        }
        held
    }
}
