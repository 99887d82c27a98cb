//! `leave --site` and `forget --site`: removes the standby site of two.
//!
//! The standby site loses its record first, and with it the use of its slot. The writer's leader drops a slot at once
//! only if no standby uses it.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{ASK_INTERVAL, NOTICE_LIMIT, PairingPorts, SiteRole, settings};
use crate::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use crate::record::RunRecord;
use pgherd_cluster::ClusterView;
use pgherd_cluster::sites::{OtherSite, SiteRecord};

/// A phase, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalPhase {
    /// Remove the record of the standby site.
    ReleaseStandby,
    /// Remove the record of the writer, and its slot.
    ReleaseWriter,
}

/// What the writer has left of the site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteRemains {
    /// Its record is in the DCS.
    Record,
    /// The record is gone, and no leader has confirmed that.
    Unconfirmed,
    /// Only its replication slot is left.
    Slot,
    /// Nothing is left.
    Nothing,
}

/// The procedure.
pub struct SiteRemoval<'a, P> {
    /// Both clusters.
    pub ports: &'a mut P,
    /// The cluster's name, for advice.
    pub cluster: &'a str,
    /// The keys of the writer, when it was seen to have a primary.
    pub writer: &'a ClusterView,
    /// The record in these keys.
    pub record: &'a SiteRecord,
    /// The keys of the standby site, with its record; `None`: it is lost, or has no such record any more.
    pub standby: Option<(&'a ClusterView, SiteRecord)>,
}

impl<P: PairingPorts> SiteRemoval<'_, P> {
    async fn look(&mut self) -> Result<SiteRemains, P::Error> {
        let view = self.ports.read(SiteRole::Writer).await?;
        if SiteRecord::of(&view).is_some_and(|stored| stored.id == self.record.id) {
            return Ok(SiteRemains::Record);
        }
        let Some(leader) = view.leader_member() else { return Ok(SiteRemains::Unconfirmed) };
        let has_noticed = matches!(self.ports.state(leader).await, Ok(None));
        Ok(match self.ports.has_slot(&view, &self.record.other.slot).await.filter(|_| has_noticed) {
            None => SiteRemains::Unconfirmed,
            Some(true) => SiteRemains::Slot,
            Some(false) => SiteRemains::Nothing,
        })
    }

    async fn await_unused_slot(&mut self) {
        let began = Instant::now();
        while let Some(leader) = self.writer.leader_member().filter(|_| began.elapsed() < NOTICE_LIMIT) {
            let state = self.ports.state(leader).await;
            if state.is_ok_and(|state| state.is_none_or(|state| state.report.retained_bytes.is_some())) {
                return;
            }
            sleep(ASK_INTERVAL).await;
        }
    }
}

impl<P: PairingPorts> Procedure for SiteRemoval<'_, P> {
    type Phase = RemovalPhase;
    type Notes = ();
    type Seen = Result<SiteRemains, String>;
    type Error = P::Error;

    async fn observe(&mut self, _: &Position<Self>) -> Result<Self::Seen, P::Error> {
        Ok(self.look().await.map_err(|error| error.to_string()))
    }

    fn next(&self, at: &Position<Self>, _: &Self::Seen) -> Next<RemovalPhase> {
        match at.last.map(|(phase, _)| phase) {
            None if self.standby.is_some() => Next::Do(RemovalPhase::ReleaseStandby),
            None | Some(RemovalPhase::ReleaseStandby) => Next::Do(RemovalPhase::ReleaseWriter),
            Some(RemovalPhase::ReleaseWriter) => Next::Conclude,
        }
    }

    /// Between the two phases, the writer cannot ask the other site, and would stay closed after a power failure.
    fn describe(&self, phase: &RemovalPhase) -> PhaseFacts {
        let site = match phase {
            RemovalPhase::ReleaseStandby => &self.record.other.name,
            RemovalPhase::ReleaseWriter => &self.record.here,
        };
        PhaseFacts { is_irreversible: true, ..PhaseFacts::of(format!("removing the record of both sites in {site}")) }
    }

    async fn perform(&mut self, phase: &RemovalPhase, (): &mut (), _: &RunRecord) -> Result<(), P::Error> {
        match phase {
            RemovalPhase::ReleaseStandby => {
                let Some((view, record)) = &self.standby else { return Ok(()) };
                self.ports.write(SiteRole::Standby, view, record.removed_from(&settings(view))).await
            }
            RemovalPhase::ReleaseWriter => {
                self.await_unused_slot().await;
                let document = self.record.removed_from(&settings(self.writer));
                self.ports.write(SiteRole::Writer, self.writer, document).await
            }
        }
    }

    fn postcondition(&self, at: &Position<Self>, seen: &Self::Seen) -> Result<String, Shortfall> {
        let (cluster, OtherSite { name, slot, .. }) = (self.cluster, &self.record.other);
        let shortfall = match seen {
            Ok(SiteRemains::Nothing) => return Ok(format!("site {name} is removed")),
            Ok(SiteRemains::Record) => {
                return Err(Shortfall::failed(format!("site {name} is not removed")).next("repeat the command"));
            }
            Ok(SiteRemains::Slot) => {
                let drop = format!("SELECT pg_catalog.pg_drop_replication_slot('{slot}')");
                Shortfall::partly(format!("site {name} is removed, but slot {slot} still keeps WAL for it"))
                    .next(format!("when no server uses it any more: pgherdctl psql {cluster} -- -c \"{drop}\""))
            }
            Ok(SiteRemains::Unconfirmed) | Err(_) => {
                Shortfall::unknown(format!("the leader has not confirmed the removal of site {name}"))
                    .because(seen.clone().err())
                    .next(format!("pgherdctl list {cluster}"))
            }
        };
        let has_failed = matches!(at.last, Some((_, PhaseEnd::Failed)));
        Err(shortfall.after(if has_failed { Duration::ZERO } else { NOTICE_LIMIT }))
    }
}
