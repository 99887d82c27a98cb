//! Leader lease, deadline, guard and watchdog of a member that leads or may become the leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use crate::cycle::task::{chain, field};
use crate::fencing::failsafe_term::FailsafeTerm;
use crate::fencing::lease::RequestInstant;
use pgherd_cluster::StopMode;
use pgherd_ha::Observation;
use pgherd_io::spawn;
use pgherd_postgres::StopPlan;

use super::{Executor, ExitReason};

/// While a server is being stopped: how often the agent checks for connected clients, and for how long. After that the
/// loop takes care of the watchdog again.
const CLIENT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CLIENT_CHECK_TIMEOUT: Duration = Duration::from_secs(3600);

impl Executor {
    /// Extends lease, deadline, guard and watchdog by one `ttl`, counted from `sent`, the time just before the request
    /// was sent. Must only be called after the DCS has confirmed the leader key, or in failsafe mode after every member
    /// has accepted. If it is not called in time, the server is stopped.
    pub(super) fn extend_lease(&self, sent: RequestInstant) {
        let settings = &self.settings.dynamic;
        self.lease.extend(sent, settings.ttl, !settings.pause);
        // If the machine was suspended until the lease ended, this late confirmation must not reset the watchdog.
        if self.lease.leads() {
            self.watchdog.keep_alive(settings);
        }
    }

    /// Extends the lease after the DCS has confirmed the leader key. Some stores end sessions earlier than `ttl`
    /// (ZooKeeper after at most 20 of its ticks); the shorter time then replaces `ttl`.
    pub(super) fn extend_lease_by_dcs(&mut self, sent: RequestInstant) {
        let lease_duration = self.ports.dcs.lease_duration();
        let settings = &mut self.settings.dynamic;
        if lease_duration < settings.ttl {
            let (ttl, held) = (settings.ttl.as_secs(), lease_duration.as_secs_f32());
            warn!("the DCS ends sessions after {held} s, before the configured ttl of {ttl} s: {held} s are in force");
            settings.ttl = lease_duration;
        }
        self.extend_lease(sent);
    }

    /// Waits for the guard and activates the watchdog. `false`: one of them is required but not available, so this
    /// member must not lead.
    pub(super) async fn activate_watchdog(&self) -> bool {
        self.watchdog.wait_for_guard(self.lease.guard()).await && self.watchdog.activate(&self.settings.dynamic)
    }

    /// Stores the failsafe term for the next agent. All members have accepted the request sent at `sent`.
    pub(super) fn store_failsafe_term(&mut self, seen: &Observation, sent: RequestInstant) {
        let term = FailsafeTerm { members: seen.failsafe.clone(), requested_at: sent, ttl: self.settings.dynamic.ttl };
        self.ports.config_source.store_failsafe_term(Some(&term));
        self.has_stored_term = true;
    }

    /// Keeps the watchdog active while the server is being stopped, until its last client has disconnected: until then
    /// it may still acknowledge commits.
    pub(super) fn disarm_watchdog_without_clients(&self) {
        if !self.watchdog.is_active() {
            return;
        }
        let (watchdog, postgres) = (Arc::clone(&self.watchdog), Arc::clone(&self.ports.postgres));
        spawn::task_on(&self.ports.helpers, async move {
            let deadline = Instant::now() + CLIENT_CHECK_TIMEOUT;
            while watchdog.is_active() && Instant::now() < deadline {
                if !postgres.serves_clients().await {
                    watchdog.disarm();
                }
                tokio::time::sleep(CLIENT_CHECK_INTERVAL).await;
            }
        });
    }

    /// Disarms the deadline, and the watchdog if no client can be served. For a server that is no primary, and in
    /// maintenance mode.
    pub(crate) async fn disarm(&self, seen: &Observation) {
        self.lease.disarm();
        if self.watchdog.is_active()
            && (self.settings.dynamic.pause
                || seen.instance.is_primary() == Some(false)
                || !self.ports.postgres.serves_clients().await)
        {
            self.watchdog.disarm();
        }
    }

    /// Ends the agent: stops a server that must not outlive it, and ends the deadline thread.
    pub(crate) async fn shut_down(&self, reason: ExitReason) -> ExitReason {
        if let ExitReason::Fatal { keep_server: false, .. } = reason {
            let plan = StopPlan { mode: StopMode::Fast, checkpoint: false, timeout: None };
            if let Err(error) = self.ports.postgres.stop(&plan, None, &CancellationToken::new()).await {
                let watchdog = if self.watchdog.is_active() { " Leaving watchdog running." } else { "" };
                error!(error = field(&error), "PostgreSQL shutdown failed, leader key not removed.{watchdog}");
                // The server may still run, so the guard keeps its deadline.
                self.lease.close();
                return reason;
            }
        }
        self.lease.disarm();
        self.watchdog.disarm();
        self.lease.close();
        if self.has_left && reason == ExitReason::Requested {
            // The note comes first: without it, the agent could start again and write its key after the leader has
            // forgotten the member.
            self.ports.config_source.note_departure();
            if let Err(error) = self.ports.dcs.withdraw_member().await {
                warn!("the member key stays until its lease ends: {}", chain(&error));
            }
        }
        reason
    }
}
