//! Maintains the copies of logical slots on a standby: advances them, and checks whether they are safe to use after a
//! failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_util::task::AbortOnDropHandle;

use crate::PgError;
use crate::client::connection::{CONNECT_LIMIT, in_time};
use crate::client::limits;
use crate::installation::{Installation, PgSession, describe};
use crate::processes::process::Postmaster;
use pgherd_cluster::slots::is_safe;
use pgherd_cluster::{Monitor, SlotAdvance, SlotCopyUpdate};

/// Time limit for advancing one slot, which reads all the WAL in between.
const ADVANCE_LIMIT: Duration = Duration::from_secs(600);

/// The state of the copies, and the maintenance round that is running in the background.
#[derive(Default)]
pub struct SlotMaintenance {
    known: Mutex<SlotCopyStates>,
    round: Mutex<Option<AbortOnDropHandle<()>>>,
}

#[derive(Default)]
struct SlotCopyStates {
    /// The postmaster that this state belongs to. After each start, all slots must be checked again.
    of: Option<Postmaster>,
    /// Slots that are safe to use after a failover.
    ready: BTreeSet<String>,
    /// The `catalog_xmin` of the primary's slots when the primary began to retain rows for this standby.
    original_horizons: BTreeMap<String, u32>,
    /// Slots that must be copied again.
    broken: BTreeSet<String>,
}

impl SlotMaintenance {
    /// Returns the slots that have not been checked yet, and the slots that must be copied again, based on a probe of
    /// this postmaster.
    pub fn pending_slots(&self, of: Option<Postmaster>, monitor: &Monitor) -> (BTreeSet<String>, BTreeSet<String>) {
        let mut known = self.known.lock();
        if known.of != of {
            *known = SlotCopyStates { of, ..SlotCopyStates::default() };
        }
        if !monitor.in_recovery {
            return Default::default();
        }
        let ours: BTreeSet<String> =
            monitor.slots.iter().filter(|slot| slot.is_managed_logical()).map(|slot| slot.name.clone()).collect();
        let unready = ours.difference(&known.ready).cloned().collect();
        (unready, ours.intersection(&known.broken).cloned().collect())
    }

    /// Starts a maintenance round, unless one is running.
    pub fn start_round(&self, round: impl FnOnce() -> AbortOnDropHandle<()>) {
        let mut running = self.round.lock();
        if running.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            *running = Some(round());
        }
    }

    /// Cancels the running round, because the server will be stopped or promoted.
    pub fn cancel_round(&self) {
        drop(self.round.lock().take());
    }

    /// Runs one round. `true`: the state of a slot has changed.
    pub async fn run_round(&self, installation: &Installation, update: &SlotCopyUpdate) -> bool {
        let mut is_news = false;
        let mut by_database: BTreeMap<&str, Vec<&SlotAdvance>> = BTreeMap::new();
        for slot in &update.advance {
            by_database.entry(slot.database.as_str()).or_default().push(slot);
        }
        for (database, slots) in by_database {
            match self.advance(installation, database, &slots).await {
                Ok(broken) => is_news |= broken,
                Err(error) => {
                    tracing::error!(%error, "Failed to advance replication slots in database {database}");
                }
            }
        }
        if !update.unready.is_empty() {
            match self.check(installation, update).await {
                Ok(found) => is_news |= found,
                Err(error) => {
                    let carrier = &update.carrier;
                    tracing::error!(%error, "Failed to check {carrier} physical slot on the primary");
                }
            }
        }
        is_news
    }

    /// Advances the slots of one database. `true`: one of them must be copied again.
    async fn advance(
        &self,
        installation: &Installation,
        database: &str,
        slots: &[&SlotAdvance],
    ) -> Result<bool, PgError> {
        let session = installation.connect_local(Some(database), "Patroni", CONNECT_LIMIT).await?;
        in_time("SET statement_timeout", limits::lift(&session)).await?;
        let query = "SELECT pg_catalog.pg_replication_slot_advance($1, $2::text::pg_catalog.pg_lsn)";
        let mut is_broken = false;
        for SlotAdvance { name, to, .. } in slots {
            let moved = timeout(ADVANCE_LIMIT, session.execute(query, &[name, &to.to_string()])).await;
            let why = match &moved {
                Ok(Ok(_)) => continue,
                Ok(Err(error)) => describe(error),
                Err(_) => format!("no end within {ADVANCE_LIMIT:?}"),
            };
            tracing::error!("Failed to advance logical replication slot '{name}': {why}");
            let code = moved.ok().and_then(Result::err).and_then(|error| error.code().cloned());
            // The WAL that the slot needs is missing, or the slot was invalidated.
            if [Some(SqlState::UNDEFINED_FILE), Some(SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE)].contains(&code) {
                self.known.lock().broken.insert(name.clone());
                is_broken = true;
            }
        }
        Ok(is_broken)
    }

    /// Compares `catalog_xmin` with the primary's slots. `true`: another slot is safe now.
    async fn check(&self, installation: &Installation, update: &SlotCopyUpdate) -> Result<bool, PgError> {
        let primary = installation.connect(&installation.rewind_params(&update.primary)).await?;
        let mut names = update.unready.clone();
        names.push(update.carrier.clone());
        let theirs = horizons(&primary, "NOT pg_catalog.pg_is_in_recovery()", &names).await?;
        let Some(carrier) = theirs.get(&update.carrier) else {
            tracing::warn!("Physical slot {} does not exist on the primary", update.carrier);
            return Ok(false);
        };
        let local = installation.connect_local(None, "Patroni", CONNECT_LIMIT).await?;
        let Some(carrier) = *carrier else {
            return warn_without_feedback(&local).await.map(|()| false);
        };
        let ours = horizons(&local, "true", &update.unready).await?;
        let mut known = self.known.lock();
        let mut is_news = false;
        for name in &update.unready {
            let (Some(Some(original)), Some(Some(copy))) = (theirs.get(name), ours.get(name)) else { continue };
            let horizon = *known.original_horizons.entry(name.clone()).or_insert(*original);
            if is_safe(horizon, carrier, *copy) {
                tracing::info!("Logical slot {name} is safe to be used after a failover");
                known.ready.insert(name.clone());
                is_news = true;
            }
        }
        Ok(is_news)
    }
}

/// The `catalog_xmin` of the slots, by name.
async fn horizons(client: &PgSession, only: &str, names: &[String]) -> Result<BTreeMap<String, Option<u32>>, PgError> {
    let query = format!(
        "SELECT slot_name::text, catalog_xmin::text FROM pg_catalog.pg_replication_slots \
         WHERE {only} AND slot_name::text = ANY ($1)"
    );
    let rows = in_time("catalog horizons of slots", client.query(query.as_str(), &[&names])).await?;
    let number = |text: Option<String>| text.and_then(|text| text.parse().ok());
    Ok(rows.iter().map(|row| (row.get(0), number(row.get(1)))).collect())
}

/// The primary does not retain any rows for this standby yet. Warns if that will not change, because
/// `hot_standby_feedback` is off.
async fn warn_without_feedback(local: &PgSession) -> Result<(), PgError> {
    let query = "SELECT pg_catalog.current_setting('hot_standby_feedback') = 'on'";
    let row = in_time(query, local.query_one(query, &[])).await?;
    if !row.get::<_, bool>(0) {
        tracing::error!("Logical slot failover requires \"hot_standby_feedback\". Please check postgresql.auto.conf");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::SlotState;

    #[test]
    fn slot_copies_are_unready_until_checked() {
        let maintenance = SlotMaintenance::default();
        let logical = |name: &str| SlotState {
            name: name.to_owned(),
            plugin: Some("pgoutput".to_owned()),
            database: Some("app".to_owned()),
            ..SlotState::default()
        };
        let failover = SlotState { is_failover: true, is_synced: true, ..logical("f") };
        let physical = SlotState { name: "p".to_owned(), ..SlotState::default() };
        let slots = vec![logical("a"), logical("b"), failover, physical];
        let monitor = Monitor { in_recovery: true, slots, ..Monitor::default() };
        let names = |of: &BTreeSet<String>| of.iter().cloned().collect::<Vec<_>>();
        assert_eq!(names(&maintenance.pending_slots(None, &monitor).0), ["a", "b"]);
        maintenance.known.lock().ready.insert("a".to_owned());
        maintenance.known.lock().broken.insert("b".to_owned());
        let (unready, broken) = maintenance.pending_slots(None, &monitor);
        assert_eq!((names(&unready), names(&broken)), (vec!["b".to_owned()], vec!["b".to_owned()]));
        let primary = Monitor { in_recovery: false, ..monitor.clone() };
        assert_eq!(maintenance.pending_slots(None, &primary), Default::default());
        let restarted = Postmaster { pid: 7, start_ticks: 1 };
        let (unready, broken) = maintenance.pending_slots(Some(restarted), &monitor);
        assert_eq!((names(&unready), broken.is_empty()), (vec!["a".to_owned(), "b".to_owned()], true));
    }
}
