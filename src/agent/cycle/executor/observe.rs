//! Reads the DCS and probes the server at the start of a cycle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::cycle::task::chain;
use crate::shared_state::AgentState;
use pgherd_cluster::{ClusterView, InstanceState, MemberName, Role, as_ms};
use pgherd_config::dynamic::lease_margin;
use pgherd_dcs::DcsError;
use pgherd_ha::{Snapshot, Task};
use pgherd_postgres::Probe;

use super::Executor;

/// Time limit for a probe of the local server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Upper limit for the members' answers to a primary that cannot reach the DCS, one retry included.
const MAX_FAILSAFE_TIMEOUT: Duration = Duration::from_secs(4);

/// In failsafe mode: time reserved between giving up on the DCS and the latest time for asking the members.
const FAILSAFE_MARGIN: Duration = Duration::from_millis(500);

/// Minimum time that the DCS has to answer, however little is left until the deadline.
const MIN_DCS_TIMEOUT: Duration = Duration::from_millis(500);

/// Time that an unreachable DCS has to answer in each cycle while the agent shuts down. A leader key that cannot be
/// deleted expires.
const SHUTDOWN_DCS_TIMEOUT: Duration = Duration::from_millis(300);

/// Time that the DCS has to answer a replica that shuts down. A leader waits longer, once: without the deletion of its
/// key, the cluster would accept no writes until the key expires.
const REPLICA_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(700);

/// Pause before the DCS is read again because the server that answered lags behind.
const DCS_LAG_PAUSE: Duration = Duration::from_millis(100);

/// A request that ends so long after its time limit shows that the agent itself has stood still.
const STANDSTILL: Duration = Duration::from_millis(100);

/// The time limit for repeating a request that has just failed. `None`: the DCS has had its time. A limit that passes
/// while the agent is suspended or starved says nothing about the DCS, and must not cost a leader its role.
pub(super) fn second_chance(began: Instant, limit: Duration) -> Option<Duration> {
    (began.elapsed() > limit + STANDSTILL).then_some(limit.min(MIN_DCS_TIMEOUT))
}

/// The results of one read of the DCS and one probe.
struct Reading {
    loaded: Result<Arc<ClusterView>, DcsError>,
    instance: InstanceState,
    /// See [`second_chance`].
    next_limit: Option<Duration>,
}

impl Executor {
    /// Reads the DCS and probes the server at the same time.
    pub(crate) async fn observe(&mut self) -> (Snapshot, InstanceState) {
        self.is_dcs_unresponsive = false;
        // A leader that stops needs to know whether a successor streams.
        let senders = self.settings.dynamic.is_synchronous() || self.shutdown.is_cancelled();
        let probe = Probe { slots: true, senders, standby_timeline: true, budget: PROBE_TIMEOUT };
        let mut look = self.look(&probe, self.dcs_timeout()).await;
        if let Some(limit) = look.next_limit {
            look = self.look(&probe, limit).await;
        }
        let Reading { loaded, instance, .. } = look;
        self.is_dcs_unreachable = loaded.is_err();
        let leader = loaded.as_ref().ok().and_then(|view| view.leader_name());
        self.ports.postgres.note_leader(leader.map(|name| *name == self.settings.node.name));
        let view = match loaded {
            Ok(view) => {
                // The timelines of a standby cluster begin elsewhere.
                let has_own_timelines = !self.settings.dynamic.is_standby_cluster();
                let timeline = view.highest_timeline().filter(|_| has_own_timelines);
                self.ports.postgres.note_position(timeline.zip(view.status.optime));
                let has_lock = view.has_lock(&self.settings.node.name);
                if let Some(witnesses) = self.witnesses.as_ref().filter(|_| view.is_unlocked() && self.lease.leads()) {
                    witnesses.ask_for_veto().await;
                }
                if !has_lock {
                    self.lease.lost();
                }
                if !has_lock || view.failsafe.as_ref() == Some(&self.unconfirmed_members) {
                    self.unconfirmed_members.clear();
                }
                // Delete the stored term before the list of members changes. `write_failsafe` waits for this.
                if self.has_stored_term {
                    self.has_stored_term = !self.ports.config_source.store_failsafe_term(None);
                }
                self.shared.loaded(&view, self.ports.clock.since_epoch());
                self.shared.update(|state| state.failsafe.clone_from(&view.failsafe));
                Snapshot::Read(view)
            }
            Err(error) => {
                self.shared.load_failed();
                Snapshot::Unreachable(chain(&error))
            }
        };
        let is_key_lost = matches!(&view, Snapshot::Read(view) if !view.has_lock(&self.settings.node.name));
        if self.kill_deposed(is_key_lost).await {
            return (view, self.ports.postgres.probe(&probe).await);
        }
        (view, instance)
    }

    async fn look(&mut self, probe: &Probe, limit: Duration) -> Reading {
        let unreachable = self.unreachable.take();
        let load = async {
            if let Some(why) = unreachable {
                return (Err(DcsError::unavailable(why)), None);
            }
            let began = Instant::now();
            let loaded = tokio::select! {
                biased;
                loaded = self.load_current() => loaded,
                limit = self.give_up_load(limit) => Err(DcsError::unavailable(format!("no answer within {limit:.1?}"))),
            };
            let next_limit = second_chance(began, limit).filter(|_| loaded.is_err());
            (loaded, next_limit)
        };
        let probing = async { (self.ports.postgres.probe(probe).await, Instant::now()) };
        let ((loaded, next_limit), (instance, probed_at)) = tokio::join!(load, probing);
        // The DCS may have responded much later than the probe.
        Reading { loaded, instance: instance.later_by(as_ms(probed_at.elapsed())), next_limit }
    }

    /// Reads the DCS. A server that was isolated shows an earlier leader until it has caught up. The leader waits for
    /// that: it is only demoted if the majority does not have its key either.
    async fn load_current(&self) -> Result<Arc<ClusterView>, DcsError> {
        let dcs = &self.ports.dcs;
        loop {
            let view = dcs.load().await?;
            let is_lost = !view.has_lock(&self.settings.node.name) && self.lease.leads();
            if !is_lost || !dcs.holds_leader_key().await? {
                return Ok(view);
            }
            tokio::time::sleep(DCS_LAG_PAUSE).await;
        }
    }

    /// Waits until a read of the DCS has taken too long, and returns the limit. If the DCS did not respond before, a
    /// shutdown that is requested in the meantime lowers it.
    async fn give_up_load(&self, limit: Duration) -> Duration {
        let shutdown = async {
            self.shutdown.cancelled().await;
            tokio::time::sleep(SHUTDOWN_DCS_TIMEOUT).await;
        };
        tokio::select! {
            () = tokio::time::sleep(limit) => limit,
            () = shutdown, if self.is_dcs_unreachable => SHUTDOWN_DCS_TIMEOUT,
        }
    }

    /// Stores changed addresses of the members for the next agent. While a task runs, the data directory may be
    /// incomplete. But a primary that is turned into a standby must not wait: then only this record says that it has
    /// created its timeline.
    pub(crate) fn store_member_urls(&mut self) {
        let starts_or_stops =
            |task: &Task| matches!(task, Task::Start { .. } | Task::Restart { .. } | Task::Stop { .. });
        if !self.jobs.task().is_none_or(|running| starts_or_stops(&running.task)) {
            return;
        }
        let stored = &self.stored_urls;
        let known = |state: &AgentState| Some(&state.member_urls).filter(|known| *known != stored).cloned();
        if let Some(changed) = self.shared.read(known)
            && self.ports.config_source.store_member_urls(&changed)
        {
            self.stored_urls = changed;
        }
    }

    /// Returns the members that a primary must ask while the DCS is unreachable: the failsafe topology as last read,
    /// and that of an unconfirmed write, because either may be in force. Empty if there is no topology.
    pub(crate) fn failsafe_members(&self) -> BTreeMap<MemberName, String> {
        let mut members = self.shared.read(|state| state.failsafe.clone()).unwrap_or_default();
        if !members.is_empty() {
            members.extend(self.unconfirmed_members.clone());
        }
        members
    }

    /// Returns how long to wait for the DCS. In failsafe mode this leaves enough time to ask the members before the
    /// lease's deadline. Otherwise the server would be stopped although all members would have accepted. A leader's
    /// repeated attempt leaves enough time for a fast shutdown.
    pub(super) fn dcs_timeout(&self) -> Duration {
        let settings = &self.settings.dynamic;
        let retry_timeout = settings.retry_timeout;
        if self.is_leaving && self.is_dcs_unreachable {
            return retry_timeout.min(SHUTDOWN_DCS_TIMEOUT);
        }
        if self.is_leaving && !self.lease.leads() && self.shared.read(|state| state.role == Role::Replica) {
            return retry_timeout.min(REPLICA_SHUTDOWN_TIMEOUT);
        }
        let deadline = self.lease.deadline().filter(|_| settings.failsafe_mode);
        let for_members = deadline.and_then(|at| at.checked_sub(self.failsafe_timeout() + FAILSAFE_MARGIN));
        let ends = [for_members, self.awaits_dcs_until().filter(|_| self.is_dcs_unreachable)];
        let left = |end: Instant| end.saturating_duration_since(Instant::now()).max(MIN_DCS_TIMEOUT);
        ends.into_iter().flatten().map(left).fold(retry_timeout, Duration::min)
    }

    /// See [`Observation::awaits_dcs_until_ms`](pgherd_ha::Observation::awaits_dcs_until_ms). The shutdown gets as much
    /// time as the deadline leaves before the end of the lease.
    pub(crate) fn awaits_dcs_until(&self) -> Option<Instant> {
        let (ttl, margin) = (self.settings.dynamic.ttl, lease_margin(self.settings.dynamic.ttl));
        let usable = ttl.saturating_sub(margin);
        let reset_earlier = self.watchdog.timeout().map_or(Duration::ZERO, |timeout| usable.saturating_sub(timeout));
        self.lease.deadline()?.checked_sub(margin + reset_earlier)
    }

    /// Returns the longest time between two renewals of the leader key. It leaves time for a slow DCS, and in failsafe
    /// mode for asking the members, before the deadline of the lease. A `loop_wait` near `ttl` would not.
    pub(crate) fn renewal_period(&self) -> Duration {
        let settings = &self.settings.dynamic;
        let for_members =
            if settings.failsafe_mode { self.failsafe_timeout() + FAILSAFE_MARGIN } else { Duration::ZERO };
        let until_deadline = settings.ttl.saturating_sub(lease_margin(settings.ttl));
        until_deadline.saturating_sub(settings.retry_timeout + for_members).max(settings.ttl / 4)
    }

    /// Returns how long the members have to answer a primary without the DCS: a sixth of `ttl`, because most of the
    /// lease has passed when they are asked.
    pub(super) fn failsafe_timeout(&self) -> Duration {
        (self.settings.dynamic.ttl / 6).min(MAX_FAILSAFE_TIMEOUT)
    }
}
