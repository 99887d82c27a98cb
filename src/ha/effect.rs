//! The effects of decisions on servers, data and the leader key, in an operator's words. Each row of
//! [`rules::TABLE`](super::rules) lists the effects that it may order, and [`check`](super::check) verifies that for
//! every decision.

use std::fmt;

use super::decision::{Step, Task};

/// An effect that an operator would notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A new cluster is created.
    CreateCluster,
    /// The data directory is filled from another member, a backup or a remote primary.
    Copy,
    /// The server starts or restarts.
    Start,
    /// The server stops.
    Stop,
    /// The server becomes a primary.
    Promote,
    /// This member takes the leader key.
    TakeKey,
    /// This member releases the leader key.
    ReleaseKey,
    /// `pg_rewind` makes the data directory match the leader's history.
    Rewind,
    /// The data directory is set aside or removed.
    Discard,
    /// The agent ends.
    Exit,
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CreateCluster => "create the cluster",
            Self::Copy => "copy another server",
            Self::Start => "start the server",
            Self::Stop => "stop the server",
            Self::Promote => "promote the server",
            Self::TakeKey => "take the leader key",
            Self::ReleaseKey => "release the leader key",
            Self::Rewind => "rewind the data",
            Self::Discard => "set the data aside",
            Self::Exit => "end the agent",
        })
    }
}

impl Step {
    /// The effect of this step; `None`: an operator would not notice it.
    pub fn effect(&self) -> Option<Effect> {
        match self {
            Self::Begin(task) => Some(task.effect()),
            Self::AcquireLeader | Self::TakeLeader => Some(Effect::TakeKey),
            Self::ReleaseLeader(_) | Self::Resign(_) => Some(Effect::ReleaseKey),
            Self::QuitNow => Some(Effect::Stop),
            Self::RemoveDataDir | Self::AbandonBootstrap | Self::DiscardUnfinished | Self::ReplaceData | Self::ReturnToOldData => {
                Some(Effect::Discard)
            }
            Self::Exit { .. } => Some(Effect::Exit),
            Self::RenewLeader(_)
            | Self::ActivateWatchdog
            | Self::WriteStatus(_)
            | Self::ClaimTimeline(_)
            | Self::RaceInitialize(_)
            | Self::SetInitialize(_)
            | Self::CancelInitialize
            | Self::WriteConfig(_)
            | Self::EndPause { .. }
            | Self::WriteSites { .. }
            | Self::BlankFailover(_)
            | Self::KeepFailoverCandidate { .. }
            | Self::WriteHistory(_)
            | Self::RecordLeaderChange(_)
            | Self::WriteFailsafe(_)
            | Self::WriteSync { .. }
            | Self::DeleteSync(_)
            | Self::SetSyncNames(_)
            | Self::Publish(_)
            | Self::AskPeers(_)
            | Self::AskFailsafe(_)
            | Self::LeadByFailsafe
            | Self::CancelTask
            | Self::CompareFollow(_)
            | Self::Follow(_)
            | Self::RetryStream
            | Self::TerminateWalReceiver(_)
            | Self::RepairStream { .. }
            | Self::CheckSource(_)
            | Self::CheckPrimary { .. }
            | Self::CheckDivergence(_)
            | Self::ReadHistory(_)
            | Self::ResumeReplay
            | Self::ReleaseReplay
            | Self::EndSessions
            | Self::ExpectFromArchive(_)
            | Self::SyncSlots(_)
            | Self::UpdateSlotCopies(_)
            | Self::ForceFeedback(_)
            | Self::Checkpoint
            | Self::SwitchWal
            | Self::Callback { .. }
            | Self::ForgetUnfinished
            // The next cycle stops the server and ends the agent, as after SIGTERM.
            | Self::Leave
            | Self::Reply { .. } => None,
        }
    }
}

impl Task {
    fn effect(&self) -> Effect {
        match self {
            Self::Bootstrap | Self::PostBootstrap => Effect::CreateCluster,
            Self::Clone { .. } => Effect::Copy,
            // Copying slots needs a restart of the server.
            Self::Start { .. } | Self::Restart { .. } | Self::CrashRecovery | Self::CopySlots { .. } => Effect::Start,
            Self::Stop { .. } | Self::ArchiveLast => Effect::Stop,
            Self::Promote { .. } => Effect::Promote,
            Self::Rewind { .. } => Effect::Rewind,
            Self::LeadRestored { .. } => Effect::Discard,
        }
    }
}
