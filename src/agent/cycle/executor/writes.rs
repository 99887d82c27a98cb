//! The steps that write to the DCS.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use serde_json::{Map, Value};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use crate::cycle::task::chain;
use crate::dcs_refusal::DcsRefusal;
use crate::fencing::guard;
use crate::fencing::lease::RequestInstant;
use pgherd_cluster::{FailoverKey, LeaderChange, MemberName, MemberReport, Status, SyncState, Version};
use pgherd_dcs::{DcsError, update_operations};
use pgherd_ha::{LockOutcome, Observation, Step};
use pgherd_io::spawn;

use super::Executor;
use super::observe::second_chance;

/// How often the agent tries to record a change of the leader, and the pause after a failure.
const RECORD_TRIES: usize = 30;
const RECORD_PAUSE: Duration = Duration::from_secs(2);

/// Whether this member holds the leader key after a write.
type LockAnswer = Result<Result<bool, DcsError>, tokio::time::error::Elapsed>;

/// One attempt to renew the leader key.
struct Renewal {
    sent: RequestInstant,
    /// The lease was valid then.
    has_led: bool,
    answer: LockAnswer,
}

impl Executor {
    /// Runs a write. A failure is logged, and the next cycle starts earlier and repeats the write. `None`: the write
    /// failed or was not confirmed in time.
    pub(super) async fn attempt<T>(&mut self, write: impl Future<Output = Result<T, DcsError>>) -> Option<T> {
        match timeout(self.dcs_timeout(), write).await {
            Ok(Ok(done)) => return Some(done),
            Ok(Err(error)) => {
                warn!("{}", chain(&error));
                self.is_dcs_unresponsive |= matches!(error, DcsError::Unavailable { .. });
            }
            Err(_) => {
                warn!("the DCS did not answer in time; the remaining writes are left to the next cycle");
                self.is_dcs_unresponsive = true;
            }
        }
        self.retry.failed();
        None
    }

    /// Like [`Self::attempt`], but skips the write if the DCS has not answered an earlier write of this cycle.
    /// Otherwise each write would wait for the full timeout, and the failsafe request would be too late.
    pub(super) async fn attempt_unless_unresponsive<T>(
        &mut self,
        write: impl Future<Output = Result<T, DcsError>>,
    ) -> Option<T> {
        if self.is_dcs_unresponsive {
            self.retry.failed();
            return None;
        }
        self.attempt(write).await
    }

    /// Runs a write and updates the observed snapshot if it succeeds.
    pub(super) async fn write(
        &mut self,
        seen: &mut Observation,
        step: &Step,
        write: impl Future<Output = Result<(), DcsError>>,
    ) {
        if self.attempt_unless_unresponsive(write).await.is_some() {
            seen.apply_write(step, None);
        }
    }

    pub(super) async fn race_initialize(
        &self,
        seen: &mut Observation,
        step: &Step,
        text: &str,
    ) -> Result<(), DcsError> {
        seen.done.initialize = Some(self.ports.dcs.race_initialize(text).await?);
        seen.apply_write(step, None);
        Ok(())
    }

    /// Renews the leader key. A renewal creates a missing key again, but after the end of the lease another member may
    /// have led: the agent or the DCS was suspended, or the snapshot comes from a server that was isolated. So the key
    /// must still exist then. If it does not, this member races for it in the next cycle.
    pub(super) async fn renew_leader(&mut self, seen: &mut Observation, step: &Step, status: Option<&Status>) {
        let (began, limit) = (Instant::now(), self.dcs_timeout());
        let mut renewal = self.send_renewal(status, limit).await;
        if let Some(limit) = second_chance(began, limit).filter(|_| !matches!(renewal.answer, Ok(Ok(_)))) {
            renewal = self.send_renewal(status, limit).await;
        }
        if let (Ok(Ok(false)), true, Some(witnesses)) = (&renewal.answer, renewal.has_led, &self.witnesses)
            && witnesses.is_freed_by_veto(&seen.node.name).await
        {
            renewal = self.send_renewal(status, limit).await;
        }
        let Renewal { sent, has_led, answer } = renewal;
        let outcome = self.lock_outcome(sent, answer);
        if outcome == LockOutcome::Kept {
            seen.apply_write(step, None);
        } else if outcome == LockOutcome::Lost && !has_led {
            warn!("the snapshot of the DCS was outdated: this member does not hold the leader key any more");
            self.retry.failed();
        }
        seen.done.renewal = Some(outcome);
    }

    async fn send_renewal(&self, status: Option<&Status>, limit: Duration) -> Renewal {
        let sent = RequestInstant::now();
        let dcs = &self.ports.dcs;
        let has_led = self.lease.leads();
        self.witnesses.iter().for_each(|witnesses| witnesses.prepare_renewal(has_led));
        let renewing = async { Ok((has_led || dcs.holds_leader_key().await?) && dcs.renew_leader(status).await?) };
        Renewal { sent, has_led, answer: timeout(limit, renewing).await }
    }

    /// Tries to acquire the leader key. The DCS grants it only if `/sync` has not changed since this agent read it: the
    /// agent may have been suspended in between.
    pub(super) async fn acquire_leader(&mut self, seen: &Observation) -> LockOutcome {
        if self.kill_deposed(true).await {
            // The rules have decided for a server that ran.
            self.retry.failed();
            return LockOutcome::Lost;
        }
        let sent = RequestInstant::now();
        let dcs = Arc::clone(&self.ports.dcs);
        let attempt = dcs.acquire_leader(seen.view().map(|view| &view.sync));
        let answer = timeout(self.settings.dynamic.retry_timeout, attempt).await;
        if let (Ok(Ok(true)), Some(witnesses)) = (&answer, &self.witnesses) {
            witnesses.key_acquired();
        }
        self.lock_outcome(sent, answer)
    }

    /// Interprets the answer to a write of the leader key. Only a definite refusal means that the lock is lost; a
    /// missing answer does not.
    fn lock_outcome(&mut self, sent: RequestInstant, answer: LockAnswer) -> LockOutcome {
        let outcome = match answer {
            Ok(Ok(true)) => {
                self.extend_lease_by_dcs(sent);
                return LockOutcome::Kept;
            }
            Ok(Ok(false)) => LockOutcome::Lost,
            Ok(Err(error @ (DcsError::Refused { .. } | DcsError::Denied { .. }))) => {
                warn!("{}", chain(&error));
                self.refusal_note()(&error);
                LockOutcome::Lost
            }
            Ok(Err(error)) => LockOutcome::Unreachable(chain(&error)),
            Err(_) => LockOutcome::Unreachable("no answer in time".to_owned()),
        };
        match outcome {
            LockOutcome::Lost => self.lease.lost(),
            LockOutcome::Unreachable(_) => self.is_dcs_unreachable = true,
            LockOutcome::Kept => {}
        }
        outcome
    }

    /// Releases the leader key. The lease ends at once, even if the DCS does not answer.
    pub(super) async fn release_leader(&self, seen: &mut Observation, step: &Step, status: Option<&Status>) {
        self.lease.lost();
        self.witnesses.iter().for_each(|witnesses| witnesses.end_bond());
        match self.ports.dcs.release_leader(status).await {
            Ok(true) => info!("Leader key released"),
            Ok(false) => info!("this member did not hold the leader key any more"),
            Err(error) => warn!("the leader key was not released and is left to expire: {}", chain(&error)),
        }
        seen.apply_write(step, None);
    }

    pub(super) async fn take_leader(&mut self) -> Result<(), DcsError> {
        let sent = RequestInstant::now();
        self.ports.dcs.take_leader().await?;
        self.extend_lease_by_dcs(sent);
        Ok(())
    }

    /// Empties the failover key. This cycle ignores the request even if the write fails.
    pub(super) async fn blank_failover(&mut self, seen: &mut Observation, step: &Step, expected: Option<Version>) {
        let dcs = Arc::clone(&self.ports.dcs);
        self.attempt_unless_unresponsive(dcs.write_failover(&FailoverKey::default(), expected)).await;
        seen.apply_write(step, None);
    }

    pub(super) async fn keep_candidate(
        &mut self,
        candidate: &MemberName,
        scheduled_at: Option<&str>,
        expected: Version,
    ) {
        let request = FailoverKey {
            version: expected,
            leader: None,
            candidate: Some(candidate.clone()),
            scheduled_at: scheduled_at.map(str::to_owned),
            site: None,
        };
        let dcs = Arc::clone(&self.ports.dcs);
        self.attempt(dcs.write_failover(&request, Some(expected))).await;
    }

    /// Records a change of the leader, beside the loop: nothing depends on it.
    pub(super) fn record_leader_change(&mut self, change: LeaderChange) {
        let dcs = Arc::clone(&self.ports.dcs);
        let earlier = self.recording.take();
        self.recording = Some(spawn::task_on(&self.ports.helpers, async move {
            if let Some(earlier) = earlier {
                let _ = earlier.await;
            }
            let mut result = Ok(());
            for _ in 0..RECORD_TRIES {
                result = update_operations(&*dcs, |operations| operations.put_leader_change(&change)).await;
                if result.is_ok() {
                    return;
                }
                tokio::time::sleep(RECORD_PAUSE).await;
            }
            if let Err(error) = result {
                warn!("the cause of timeline {} is not recorded: {}", change.timeline, chain(&error));
            }
        }));
    }

    /// Writes the failsafe topology. Until the DCS confirms it, a primary without the DCS asks the members of both
    /// topologies.
    pub(super) async fn write_failsafe(
        &mut self,
        seen: &mut Observation,
        step: &Step,
        topology: &BTreeMap<MemberName, String>,
    ) {
        if self.has_stored_term {
            // With this term, the next agent could lead without the DCS and not ask a member that is added now.
            warn!("the failsafe topology is written later: the disk with the stored failsafe term does not answer");
            self.retry.failed();
            seen.apply_write(step, None);
            return;
        }
        if !self.is_dcs_unresponsive {
            self.unconfirmed_members.extend(topology.clone());
            seen.failsafe = self.failsafe_members();
        }
        let dcs = Arc::clone(&self.ports.dcs);
        if self.attempt_unless_unresponsive(dcs.write_failsafe(topology)).await.is_some() {
            self.unconfirmed_members.clear();
            self.shared.update(|state| state.failsafe = Some(topology.clone()));
            seen.failsafe.clone_from(topology);
        }
        seen.apply_write(step, None);
    }

    /// Writes `/sync`. Unless the DCS confirms the write, no later step of this cycle relies on `/sync`, and the next
    /// cycle reads it again.
    pub(super) async fn write_sync(
        &mut self,
        seen: &mut Observation,
        step: &Step,
        state: &SyncState,
        expected: Option<Version>,
    ) {
        let dcs = Arc::clone(&self.ports.dcs);
        match self.attempt_unless_unresponsive(dcs.write_sync(state, expected)).await.flatten() {
            Some(version) => seen.apply_write(step, Some(version)),
            None => seen.done.sync_conflict = true,
        }
    }

    pub(super) async fn delete_sync(&mut self, seen: &mut Observation, step: &Step, expected: Option<Version>) {
        let dcs = Arc::clone(&self.ports.dcs);
        let deleted = self.attempt_unless_unresponsive(dcs.delete_sync(expected)).await;
        seen.done.sync_conflict |= deleted != Some(true);
        if deleted.is_some() {
            seen.apply_write(step, None);
        }
    }

    /// Returns the function that records the error of a write for the diagnosis.
    fn refusal_note(&self) -> impl Fn(&DcsError) + use<> {
        let (shared, loop_wait) = (Arc::clone(&self.shared), self.settings.dynamic.loop_wait);
        move |error| shared.update(|state| DcsRefusal::note(&mut state.dcs_refusal, error, loop_wait))
    }

    pub(super) async fn publish(&mut self, value: &Map<String, Value>) {
        let mut value = value.clone();
        let is_guard_missing = self.lease.guard().get() == guard::GuardState::Missing;
        let fast_failover = self.witnesses.as_ref().and_then(|witnesses| witnesses.report());
        let (hot_pages, is_warming) = self.shared.read(|it| (it.hot_pages.as_ref().map(|(at, _)| *at), it.is_warming));
        let (groups, sites) = (self.shared.read(|state| state.groups.clone()), self.shared.sites.report());
        let report = MemberReport {
            is_guard_missing,
            fast_failover,
            hot_pages,
            is_warming,
            groups,
            sites,
            former_name: self.shared.read(|state| state.former_name.clone()),
            ..MemberReport::default()
        };
        value.extend(report.fields());
        let dcs = Arc::clone(&self.ports.dcs);
        if self.attempt_unless_unresponsive(dcs.touch_member(&value).inspect_err(self.refusal_note())).await.is_some() {
            self.shared.update(|state| state.published = value);
        }
        self.shared.update(|state| state.is_publishing_unanswered = self.is_dcs_unresponsive);
    }
}
