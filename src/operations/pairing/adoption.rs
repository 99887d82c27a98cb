//! `invite --standby`: makes a standby cluster the second site of the cluster that it follows.
//!
//! The standby site gets its record first, because that record alone changes nothing. If the two leaders then do not
//! hear each other, both records are removed: a writer that cannot ask the other site would stay closed after its next
//! power failure.

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{ASK_INTERVAL, NOTICE_LIMIT, PairingPorts, SiteRole, settings};
use crate::procedure::{Next, PhaseFacts, Position, Procedure, Shortfall};
use crate::record::RunRecord;
use pgherd_cluster::ClusterView;
use pgherd_cluster::sites::{SLOT_KEYS, SiteRecord};

/// A phase, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdoptionPhase {
    /// Write the record of the standby site.
    RecordStandby,
    /// Write the record of the writer.
    RecordWriter,
    /// Wait until each leader gets answers from the other one, and the standby site streams.
    AwaitExchange,
    /// Give the writer its earlier settings.
    RestoreWriter,
    /// Give the standby cluster its earlier settings.
    RestoreStandby,
}

/// A cluster as the command has found it, and the record that it is to have.
#[derive(Clone, Debug)]
pub struct NewSite {
    /// The keys that the cluster had when the command began.
    pub before: ClusterView,
    /// The record of both sites. If an interrupted command has written one, this is the record in `before`.
    pub record: SiteRecord,
}

impl NewSite {
    fn is_recorded_in(&self, view: &ClusterView) -> bool {
        SiteRecord::of(view).is_some_and(|stored| stored.id == self.record.id)
    }
}

/// The procedure.
pub struct SiteAdoption<'a, P> {
    /// Both clusters.
    pub ports: &'a mut P,
    /// The cluster's name, for advice.
    pub cluster: &'a str,
    /// The cluster that accepts writes.
    pub writer: NewSite,
    /// The cluster that follows it.
    pub standby: NewSite,
}

/// What the phases have found.
#[derive(Default, Serialize, Deserialize)]
pub struct AdoptionNotes {
    /// `Err`: why the sites do not work together; `None`: that is not known yet.
    exchange: Option<Result<(), String>>,
}

impl<P: PairingPorts> SiteAdoption<'_, P> {
    fn site(&self, role: SiteRole) -> &NewSite {
        match role {
            SiteRole::Writer => &self.writer,
            SiteRole::Standby => &self.standby,
        }
    }

    /// An earlier command has written both records. The sites may have worked together since, so they stay.
    fn was_recorded(&self) -> bool {
        self.writer.is_recorded_in(&self.writer.before)
    }

    async fn record(&mut self, role: SiteRole) -> Result<(), P::Error> {
        let NewSite { before, record } = self.site(role).clone();
        self.ports.write(role, &before, record.applied_to(&settings(&before))).await
    }

    async fn check_exchange(&mut self) -> Result<(), String> {
        for role in [SiteRole::Writer, SiteRole::Standby] {
            let view = self.ports.read(role).await.map_err(|error| error.to_string())?;
            let leader =
                view.leader_member().ok_or_else(|| format!("site {} has no leader", self.site(role).record.here))?;
            let state = self.ports.state(leader).await.map_err(|error| error.to_string())?.unwrap_or_default();
            if let Some(why) = state.report.failure {
                return Err(format!("{} gets no answer from {why}", leader.name));
            }
            if state.contact.confirmed_ago_ms.is_none() {
                return Err(format!("{} gets no answer", leader.name));
            }
            if !state.report.is_streaming {
                return Err("its leader does not stream from the leader here".to_owned());
            }
        }
        Ok(())
    }

    async fn await_exchange(&mut self) -> Result<(), String> {
        let began = Instant::now();
        loop {
            match self.check_exchange().await {
                Err(_) if began.elapsed() < NOTICE_LIMIT => sleep(ASK_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Takes two writes: a member lets a client remove a record only by a write that changes nothing else.
    async fn restore(&mut self, role: SiteRole) -> Result<(), P::Error> {
        let view = self.ports.read(role).await?;
        self.ports.write(role, &view, self.site(role).record.removed_from(&settings(&view))).await?;
        let view = self.ports.read(role).await?;
        let (mut document, before) = (settings(&view), settings(&self.site(role).before));
        for key in SLOT_KEYS.into_iter().chain(["standby_cluster"]) {
            document.extend(before.get(key).map(|value| (key.to_owned(), value.clone())));
        }
        self.ports.write(role, &view, document).await
    }
}

impl<P: PairingPorts> Procedure for SiteAdoption<'_, P> {
    type Phase = AdoptionPhase;
    type Notes = AdoptionNotes;
    /// Whether the writer has its record.
    type Seen = Result<bool, String>;
    type Error = P::Error;

    async fn observe(&mut self, _: &Position<Self>) -> Result<Self::Seen, P::Error> {
        let view = self.ports.read(SiteRole::Writer).await;
        Ok(view.map(|view| self.writer.is_recorded_in(&view)).map_err(|error| error.to_string()))
    }

    fn next(&self, at: &Position<Self>, _: &Self::Seen) -> Next<AdoptionPhase> {
        use AdoptionPhase::{AwaitExchange, RecordStandby, RecordWriter, RestoreStandby, RestoreWriter};
        let is_in_vain = matches!(at.notes.exchange, Some(Err(_))) && !self.was_recorded();
        match at.last.map(|(phase, _)| phase) {
            None if self.was_recorded() => Next::Do(AwaitExchange),
            None => Next::Do(RecordStandby),
            Some(RecordStandby) => Next::Do(RecordWriter),
            Some(RecordWriter) => Next::Do(AwaitExchange),
            Some(AwaitExchange) if is_in_vain => Next::Do(RestoreWriter),
            Some(RestoreWriter) => Next::Do(RestoreStandby),
            Some(AwaitExchange | RestoreStandby) => Next::Conclude,
        }
    }

    fn describe(&self, phase: &AdoptionPhase) -> PhaseFacts {
        let SiteRecord { here, other, .. } = &self.writer.record;
        let activity = match phase {
            AdoptionPhase::RecordStandby => return PhaseFacts::of(format!("recording both sites in {}", other.name)),
            AdoptionPhase::RecordWriter => format!("recording both sites in {here}"),
            AdoptionPhase::AwaitExchange => "waiting until the sites hear each other".to_owned(),
            AdoptionPhase::RestoreWriter => format!("taking the change back in {here}"),
            AdoptionPhase::RestoreStandby => format!("taking the change back in {}", other.name),
        };
        PhaseFacts { is_irreversible: true, ..PhaseFacts::of(activity) }
    }

    async fn perform(
        &mut self,
        phase: &AdoptionPhase,
        notes: &mut AdoptionNotes,
        _: &RunRecord,
    ) -> Result<(), P::Error> {
        match phase {
            AdoptionPhase::RecordStandby => self.record(SiteRole::Standby).await?,
            AdoptionPhase::RecordWriter => self.record(SiteRole::Writer).await?,
            AdoptionPhase::AwaitExchange => notes.exchange = Some(self.await_exchange().await),
            AdoptionPhase::RestoreWriter => self.restore(SiteRole::Writer).await?,
            AdoptionPhase::RestoreStandby => self.restore(SiteRole::Standby).await?,
        }
        Ok(())
    }

    fn postcondition(&self, at: &Position<Self>, is_recorded: &Self::Seen) -> Result<String, Shortfall> {
        const NEEDS: &str =
            "all members need the same login of the REST API, and must reach and trust those of the other cluster";
        let (here, new) = (&self.writer.record.here, &self.writer.record.other.name);
        let why = at.notes.exchange.clone().and_then(Result::err);
        Err(match (is_recorded, &at.notes.exchange) {
            (Ok(true), Some(Ok(()))) => return Ok(format!("site {here} writes, and site {new} follows it")),
            (Ok(true), Some(Err(_)) | None) => {
                let text = format!("site {new} is recorded, but the two sites were not seen to work together");
                let leave = format!("pgherdctl leave {} --site {new}", self.cluster);
                Shortfall::partly(text).because(why).next(format!("{NEEDS}. Repeat the command, or undo it: {leave}"))
            }
            (Ok(false), _) => {
                Shortfall::failed(format!("the standby cluster has not become site {new}")).because(why).next(NEEDS)
            }
            (Err(why), _) => Shortfall::unknown(format!("it is not known whether site {new} is recorded"))
                .because(why.clone())
                .next("repeat the command")
                .after(NOTICE_LIMIT),
        })
    }
}
