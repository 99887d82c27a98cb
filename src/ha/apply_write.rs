//! Applies this agent's own writes to the snapshot of the cycle that ordered them, because the rules that run again in
//! this cycle depend on them.

use pgherd_cluster::{ConfigKey, History, SyncState, Version};

use super::decision::Step;
use super::observation::Observation;

impl Observation {
    /// Updates the snapshot after a write. `version`: that of the new document, where later writes depend on it.
    pub fn apply_write(&mut self, step: &Step, version: Option<Version>) {
        if matches!(step, Step::ReleaseLeader(_)) {
            self.leads_until_ms = None;
        }
        let has_initialize = self.done.initialize == Some(true);
        let Some(view) = self.view.edit() else { return };
        match step {
            Step::RenewLeader(None) => {}
            Step::RenewLeader(Some(status)) | Step::WriteStatus(status) | Step::ClaimTimeline(status) => {
                view.status = status.clone();
            }
            Step::ReleaseLeader(_) => view.leader = None,
            Step::RaceInitialize(text) if has_initialize => view.initialize = Some(text.clone()),
            Step::SetInitialize(text) => view.initialize = Some(text.clone()),
            Step::WriteConfig(document) => {
                view.config = Some(ConfigKey { version: Version::default(), document: Some(document.clone()) });
            }
            Step::BlankFailover(_) => view.failover = None,
            Step::WriteHistory(history) => view.history = Some(History { raw: history.clone() }),
            Step::WriteFailsafe(topology) => view.failsafe = Some(topology.clone()),
            Step::WriteSync { state, .. } => view.sync = SyncState { version, ..state.clone() },
            Step::DeleteSync(_) => view.sync = SyncState::default(),
            // These steps write nothing that rules read in the same cycle.
            Step::RaceInitialize(_)
            | Step::AcquireLeader
            | Step::TakeLeader
            | Step::CancelInitialize
            | Step::EndPause { .. }
            | Step::WriteSites { .. }
            | Step::KeepFailoverCandidate { .. }
            | Step::RecordLeaderChange(_)
            | Step::Publish(_)
            | Step::Resign(_)
            | Step::ActivateWatchdog
            | Step::SetSyncNames(_)
            | Step::AskPeers(_)
            | Step::AskFailsafe(_)
            | Step::LeadByFailsafe
            | Step::Begin(_)
            | Step::CancelTask
            | Step::QuitNow
            | Step::CompareFollow(_)
            | Step::Follow(_)
            | Step::RetryStream
            | Step::TerminateWalReceiver(_)
            | Step::RepairStream { .. }
            | Step::CheckSource(_)
            | Step::CheckPrimary { .. }
            | Step::CheckDivergence(_)
            | Step::ReadHistory(_)
            | Step::ResumeReplay
            | Step::ReleaseReplay
            | Step::EndSessions
            | Step::ExpectFromArchive(_)
            | Step::SyncSlots(_)
            | Step::UpdateSlotCopies(_)
            | Step::ForceFeedback(_)
            | Step::Checkpoint
            | Step::SwitchWal
            | Step::Callback { .. }
            | Step::RemoveDataDir
            | Step::AbandonBootstrap
            | Step::DiscardUnfinished
            | Step::ForgetUnfinished
            | Step::ReplaceData
            | Step::ReturnToOldData
            | Step::Reply { .. }
            | Step::Leave
            | Step::Exit { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Snapshot;
    use crate::tests::scenario;
    use pgherd_cluster::{ClusterView, MemberName};

    #[test]
    fn writes_are_applied_to_the_snapshot() {
        let mut seen = scenario("a", ClusterView::default()).seen;
        let me = MemberName::from("a");
        let state = SyncState { leader: Some(me.clone()), ..SyncState::default() };
        seen.apply_write(&Step::WriteSync { state: state.clone(), expected: None }, Some(Version::new(7)));
        assert_eq!(seen.view().unwrap().sync, SyncState { version: Some(Version::new(7)), ..state });
        seen.apply_write(&Step::DeleteSync(None), None);
        assert_eq!(seen.view().unwrap().sync, SyncState::default());
        let race = Step::RaceInitialize("1".into());
        seen.apply_write(&race, None);
        assert_eq!(seen.view().unwrap().initialize, None, "another member was faster");
        seen.done.initialize = Some(true);
        seen.apply_write(&race, None);
        assert_eq!(seen.view().unwrap().initialize.as_deref(), Some("1"));
        seen.leads_until_ms = Some(u64::MAX);
        seen.view = Snapshot::Unreachable("gone".into());
        seen.apply_write(&Step::ReleaseLeader(None), None);
        assert_eq!((seen.leads(), seen.view()), (false, None));
    }
}
