//! What the loop does for [fast failover](pgherd_ha::witness).

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;

use pgherd_cluster::{Cause, FollowChange, Upstream};
use pgherd_ha::witness::Epoch;
use pgherd_ha::{Observation, Task};
use pgherd_io::spawn;

use super::{Executor, with_time_limit};

/// How soon a witness looks again whether its server has lost its upstream.
const DETACH_RECHECK: Duration = Duration::from_millis(20);

/// How long the loop waits until the stop of a killed server has ended.
const KILLED_LIMIT: Duration = Duration::from_secs(2);

impl Executor {
    /// The epoch whose leader this member must not follow.
    pub(crate) fn fence(&self) -> Option<Epoch> {
        self.witnesses.as_ref()?.fence()
    }

    /// Waits for a request to another member's server, unless this member gives up that server as its leader. The
    /// request would wait seconds for a lost host, and the election waits for this loop. The error is the reason.
    pub(super) async fn unless_given_up<T>(
        &self,
        asked: &Upstream,
        request: impl Future<Output = T>,
    ) -> Result<T, String> {
        let Some((witnesses, name)) = self.witnesses.as_ref().zip(asked.member.as_ref()) else {
            return Ok(request.await);
        };
        tokio::select! {
            biased;
            () = witnesses.until_given_up(name) => Err(format!("no witness hears {name}")),
            answer = request => Ok(answer),
        }
    }

    /// See [`crate::Witnesses::kill_deposed`].
    pub(super) async fn kill_deposed(&self, is_key_lost: bool) -> bool {
        match &self.witnesses {
            Some(witnesses) => witnesses.kill_deposed(is_key_lost).await,
            None => false,
        }
    }

    /// Leaves the leader key to the witnesses. That happens beside the loop, which may be waiting for the DCS by then.
    pub(super) fn resign(&self, cause: Cause) {
        let (Some(witnesses), Some(running)) = (self.witnesses.clone(), self.jobs.task()) else { return };
        let (Some(version), mut has_stopped) = (witnesses.resign(cause), running.has_stopped_writes.clone()) else {
            return;
        };
        spawn::task_on(&self.ports.helpers, async move {
            if has_stopped.wait_for(|has_stopped| *has_stopped).await.is_ok() {
                witnesses.announce_resignation(version);
            }
        });
    }

    /// Kills a frozen server that is being stopped without the DCS. It could not shut down before the lease ends, and
    /// its readers wait until it is started again.
    async fn kill_frozen(&mut self) {
        let is_stopping = self.jobs.task().is_some_and(|running| matches!(running.task, Task::Stop { .. }));
        let Some(witnesses) = self.witnesses.clone().filter(|_| is_stopping && self.is_dcs_unreachable) else { return };
        if !witnesses.kill_frozen().await {
            return;
        }
        let limit = Instant::now() + KILLED_LIMIT;
        while self.jobs.task().is_some_and(|running| !running.is_finished()) && Instant::now() < limit {
            sleep(DETACH_RECHECK).await;
        }
        // The next cycle starts the server without waiting for the DCS.
        self.unreachable = Some("it has not answered a moment ago".to_owned());
    }

    /// Ends a cycle: tells the witness if the server receives nothing from the leader any more, and kills a frozen one
    /// that has to stop. `fence`: the one that this cycle has respected. Returns when to look again.
    pub(crate) async fn report_detachment(&mut self, seen: &Observation, fence: Option<Epoch>) -> Option<Duration> {
        self.kill_frozen().await;
        let witnesses = self.witnesses.as_ref().filter(|witnesses| witnesses.is_detaching())?;
        let (epoch, instance) = (fence.filter(|_| self.jobs.task().is_none())?, &seen.instance);
        let is_down = !instance.is_postmaster_alive && !instance.is_postmaster_unknown;
        // The rules have found nothing to change, so they do not let it follow the leader. Another standby may be its
        // upstream.
        let is_cascading = seen.view().and_then(|view| view.cascade_source(&seen.node.name, &seen.node.tags));
        let is_cascading = is_cascading.is_some_and(|source| source.name != epoch.leader);
        let has_no_receiver = instance.monitor.as_ref().is_some_and(|it| it.in_recovery && it.receiver.is_none());
        if is_down || (seen.done.follow == Some(FollowChange::None) && (is_cascading || has_no_receiver)) {
            witnesses.detached(epoch);
            return None;
        }
        // A hanging server is left to the usual cycles.
        (instance.accepts_connections && witnesses.deposed().is_some()).then_some(DETACH_RECHECK)
    }

    /// Sets `synchronous_standby_names`, unless a commit could then be confirmed by a standby that is no witness.
    pub(super) async fn set_sync_names(&mut self, names: Option<&str>) {
        if let (Some(witnesses), Some(_)) = (&self.witnesses, names)
            && !witnesses.cover_all().await
        {
            warn!("synchronous_standby_names is set later: the leader key could not be renumbered for a new member");
            return self.retry.failed();
        }
        with_time_limit("synchronous_standby_names", self.ports.postgres.set_synchronous_standby_names(names)).await;
    }
}
