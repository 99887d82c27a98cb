//! What the loop does for [fast failover](crate::ha::witness).

use std::time::Duration;

use tracing::warn;

use crate::cluster::FollowChange;
use crate::ha::Observation;
use crate::ha::witness::Epoch;

use super::{Executor, with_time_limit};

/// How soon a witness looks again whether its server has lost its upstream.
const DETACH_RECHECK: Duration = Duration::from_millis(20);

impl Executor {
    /// The epoch whose leader this member must not follow.
    pub(in crate::agent) fn fence(&self) -> Option<Epoch> {
        self.witnesses.as_ref()?.fence()
    }

    /// See [`crate::agent::Witnesses::kill_deposed`].
    pub(super) async fn kill_deposed(&self, is_key_lost: bool) -> bool {
        match &self.witnesses {
            Some(witnesses) => witnesses.kill_deposed(is_key_lost).await,
            None => false,
        }
    }

    /// Tells the witness if the server receives nothing from the leader any more. `fence`: the one that this cycle has
    /// respected. Returns when to look again.
    pub(in crate::agent) async fn report_detachment(
        &self,
        seen: &Observation,
        fence: Option<Epoch>,
    ) -> Option<Duration> {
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
