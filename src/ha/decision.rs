//! The result of a decision: the rule, the reason, and steps with all their details.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use pgherd_cluster::{
    ArchiveNeed, Callback, Cause, LeaderChange, MemberName, Recovery, Role, SlotCopyUpdate, SlotSync, Status, StopMode,
    SyncState, Timeline, Upstream, Version, WantedSlot,
};

use super::memory::Memory;
use super::reason::Reason;

/// The result of [`super::decide`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[must_use = "a decision that is not carried out is a bug"]
pub struct Decision {
    /// Number of the rule that decided.
    pub rule: u16,
    /// The reason; its `Display` is the status line.
    pub reason: Reason,
    /// Further log lines, in order.
    pub notes: Vec<Note>,
    /// The members that were considered as the next leader, and why each one was rejected.
    pub verdicts: Vec<Verdict>,
    /// What to do, in order. The first failure of a step that must succeed ends the list.
    pub steps: Vec<Step>,
    /// Decide again in this cycle, with the outcomes of the steps.
    pub again: bool,
    /// Decide again after this time at the latest, in milliseconds; `None`: after `loop_wait`.
    pub wake_after_ms: Option<u64>,
    /// The input of the next decision.
    pub memory: Memory,
}

/// A log line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// Its log level.
    pub level: Level,
    /// Its text.
    pub text: String,
}

/// Log levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Something changed.
    Info,
    /// An operator should look at it.
    Warning,
    /// A failure of the agent or its server.
    Error,
}

/// Whether a member could become the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The member's name.
    pub member: MemberName,
    /// Why it was rejected; `None`: it could become the leader.
    pub rejection: Option<String>,
}

/// One action for the agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Renew the lease of the leader key, and publish the status if it changed; outcome in `done.renewal`.
    RenewLeader(Option<Status>),
    /// Create the leader key; outcome in `done.acquire`.
    AcquireLeader,
    /// Write the leader key unconditionally (at the end of a bootstrap).
    TakeLeader,
    /// Delete the leader key. The status is written first, if there is one.
    ReleaseLeader(Option<Status>),
    /// As soon as the running stop has ended all writes, ask the witnesses to delete the leader key.
    Resign(Cause),
    /// Arm the watchdog; outcome in `done.watchdog`.
    ActivateWatchdog,
    /// Write `status`.
    WriteStatus(Status),
    /// Write `status` with the timeline of the promotion that follows. This step must succeed.
    ClaimTimeline(Status),
    /// Create `initialize`; outcome in `done.initialize`.
    RaceInitialize(String),
    /// Write `initialize`.
    SetInitialize(String),
    /// Delete `initialize`.
    CancelInitialize,
    /// Write `config` unconditionally.
    WriteConfig(Map<String, Value>),
    /// Write `config` without maintenance mode, whose requested time is over.
    EndPause {
        /// The new document.
        document: Map<String, Value>,
        /// The version that was read; the write fails if it has changed.
        expected: Version,
    },
    /// Write `config` with the record of two sites; outcome in `done.sites`.
    WriteSites {
        /// The new document.
        document: Map<String, Value>,
        /// The version that was read; the write fails if it has changed.
        expected: Version,
    },
    /// Blank `failover`; with a version only if the key still has it.
    BlankFailover(Option<Version>),
    /// Remove the old leader from the failover request and keep the candidate (in maintenance mode).
    KeepFailoverCandidate {
        /// The candidate to keep.
        candidate: MemberName,
        /// The schedule to keep.
        scheduled_at: Option<String>,
        /// The version that was read; the write fails if it has changed.
        expected: Version,
    },
    /// Write `history`.
    WriteHistory(Value),
    /// Record a change of the leader in the key `operations`, in the background.
    RecordLeaderChange(LeaderChange),
    /// Write `failsafe`.
    WriteFailsafe(BTreeMap<MemberName, String>),
    /// Write `sync`.
    WriteSync {
        /// The new document.
        state: SyncState,
        /// The version that was read; the write fails if it has changed.
        expected: Option<Version>,
    },
    /// Delete `sync`; with a version only if the key still has it.
    DeleteSync(Option<Version>),
    /// Set the managed `synchronous_standby_names`; `None`: remove the setting.
    SetSyncNames(Option<String>),
    /// Publish this member's value.
    Publish(Map<String, Value>),
    /// Request the status of these members over REST; outcome in `done.peers`.
    AskPeers(BTreeMap<MemberName, String>),
    /// Ask these members over REST whether this primary may continue without the DCS; outcome in `done.failsafe`.
    AskFailsafe(BTreeMap<MemberName, String>),
    /// All of them have agreed: continue as the leader for one `ttl`, counted from before they were asked.
    LeadByFailsafe,
    /// Start the long task.
    Begin(Task),
    /// Cancel the long task.
    CancelTask,
    /// Send SIGQUIT to the postmaster at once.
    QuitNow,
    /// Compare the recovery configuration with that for this upstream; outcome in `done.follow`.
    CompareFollow(Option<Upstream>),
    /// Write the recovery configuration for this upstream and reload.
    Follow(Option<Upstream>),
    /// Make a standby that does not stream retry at once, instead of after `wal_retrieve_retry_interval`.
    RetryStream,
    /// Terminate the WAL receiver with this process ID: its upstream does not respond any more.
    TerminateWalReceiver(i32),
    /// Find out why the upstream sends no WAL, repair it if possible, and log this line with the reason.
    RepairStream {
        /// The upstream to examine.
        upstream: Upstream,
        /// The log line.
        line: String,
    },
    /// Check whether this server accepts the replication connection that a clone needs; outcome in `done.source`.
    CheckSource(Upstream),
    /// Check whether a primary of this cluster may be running at this address; outcome in `done.may_be_primary`.
    CheckPrimary {
        /// The server's address.
        server: Upstream,
        /// The outcome if the host cannot be reached.
        if_silent: bool,
    },
    /// Compare the timeline history with that of this leader; outcome in `done.divergence`.
    CheckDivergence(Upstream),
    /// Read the history file of a timeline; outcome in `done.history`.
    ReadHistory(Timeline),
    /// Resume paused WAL replay.
    ResumeReplay,
    /// Terminate the sessions for which WAL replay waits.
    ReleaseReplay,
    /// Begin to end the present sessions of clients, each between two transactions.
    EndSessions,
    /// Tell the server how long the next promotion waits for the WAL archive.
    ExpectFromArchive(ArchiveNeed),
    /// Create, drop and advance slots.
    SyncSlots(SlotSync),
    /// Advance the copies of logical slots and check whether they are usable; runs in the background.
    UpdateSlotCopies(SlotCopyUpdate),
    /// Force `hot_standby_feedback` on, so that the primary keeps the rows that copied slots need; `false`: as
    /// configured.
    ForceFeedback(bool),
    /// Run a checkpoint in the background; its end starts the next cycle.
    Checkpoint,
    /// Start a new WAL segment in the background, for servers that have only the beginning of a WAL record.
    SwitchWal,
    /// Run the operator's script.
    Callback {
        /// The event.
        event: Callback,
        /// The role that the script receives.
        role: Role,
    },
    /// Remove the data directory, as configured for diverged timelines or after a failed rewind.
    RemoveDataDir,
    /// Stop the server and move the data directory of a failed bootstrap away.
    AbandonBootstrap,
    /// Stop the server and set aside the incomplete data directory that an interrupted bootstrap or clone has left.
    DiscardUnfinished,
    /// Delete the marker that the data directory is incomplete.
    ForgetUnfinished,
    /// Stop the server and replace its data directory with the restored data.
    ReplaceData,
    /// Stop the server and replace its data directory with the data from before the last upgrade.
    ReturnToOldData,
    /// Respond to an operator's request.
    Reply {
        /// The request's ID.
        id: u64,
        /// The response.
        reply: Reply,
    },
    /// Leave the cluster: end the agent as after SIGTERM, and let no later start of it return by itself.
    Leave,
    /// End the agent.
    Exit {
        /// Leave the server running.
        keep_server: bool,
        /// The last log line.
        message: String,
    },
}

/// How much depends on a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Importance {
    /// An idle, healthy cluster does it in every cycle.
    Routine,
    /// It may be lost in a crash: the next cycle repeats it, or nothing depends on it.
    Minor,
    /// Later steps depend on it.
    Major,
}

impl Step {
    /// The importance of this step. The journal omits cycles with routine steps only, and the simulator kills agents
    /// before and after major steps.
    pub fn importance(&self) -> Importance {
        match self {
            Self::RenewLeader(_)
            | Self::WriteStatus(_)
            | Self::CompareFollow(_)
            | Self::SyncSlots(_)
            | Self::UpdateSlotCopies(_)
            | Self::Publish(_) => Importance::Routine,
            Self::RetryStream
            | Self::TerminateWalReceiver(_)
            | Self::RepairStream { .. }
            | Self::AskPeers(_)
            | Self::RecordLeaderChange(_)
            | Self::SwitchWal
            | Self::Callback { .. } => Importance::Minor,
            Self::AcquireLeader
            | Self::TakeLeader
            | Self::ClaimTimeline(_)
            | Self::ReleaseLeader(_)
            | Self::Resign(_)
            | Self::ActivateWatchdog
            | Self::RaceInitialize(_)
            | Self::SetInitialize(_)
            | Self::CancelInitialize
            | Self::WriteConfig(_)
            | Self::EndPause { .. }
            | Self::WriteSites { .. }
            | Self::BlankFailover(_)
            | Self::KeepFailoverCandidate { .. }
            | Self::WriteHistory(_)
            | Self::WriteFailsafe(_)
            | Self::WriteSync { .. }
            | Self::DeleteSync(_)
            | Self::SetSyncNames(_)
            | Self::AskFailsafe(_)
            | Self::LeadByFailsafe
            | Self::Begin(_)
            | Self::CancelTask
            | Self::QuitNow
            | Self::Follow(_)
            | Self::CheckSource(_)
            | Self::CheckPrimary { .. }
            | Self::CheckDivergence(_)
            | Self::ReadHistory(_)
            | Self::ResumeReplay
            | Self::ReleaseReplay
            | Self::EndSessions
            | Self::ExpectFromArchive(_)
            | Self::ForceFeedback(_)
            | Self::Checkpoint
            | Self::RemoveDataDir
            | Self::AbandonBootstrap
            | Self::DiscardUnfinished
            | Self::ForgetUnfinished
            | Self::ReplaceData
            | Self::ReturnToOldData
            | Self::Reply { .. }
            | Self::Leave
            | Self::Exit { .. } => Importance::Major,
        }
    }
}

/// The response to an operator's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// Done or started, with a message.
    Ok(String),
    /// Refused, with the reason.
    Refused(String),
}

/// A long task. One runs at a time, beside the loop.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Create a new cluster and start it.
    Bootstrap,
    /// Create the users and run the `post_bootstrap` script.
    PostBootstrap,
    /// Fill the data directory.
    Clone {
        /// The server to copy; `None`: a method that needs no leader.
        source: Option<Upstream>,
        /// For messages: `from leader 'a'`, `from replica 'b'` or `(without leader)`.
        from: String,
        /// Use `pg_basebackup` and ignore `create_replica_methods`.
        basebackup_only: bool,
        /// Stop the server and remove the old data first. The value is then the name of the action.
        instead: Option<String>,
    },
    /// Start the server.
    Start {
        /// Name of the action for messages.
        action: String,
        /// The recovery configuration to write.
        recovery: Recovery,
        /// The role after the start.
        role: Role,
        /// How long to wait for connections, in milliseconds; `None`: `pg_ctl_timeout`. Then the server is left
        /// starting.
        timeout_ms: Option<u64>,
    },
    /// Restart the server.
    Restart {
        /// Name of the action for messages.
        action: String,
        /// The recovery configuration to write.
        recovery: Recovery,
        /// The role after the restart.
        role: Role,
        /// The same after the restart.
        timeout_ms: Option<u64>,
    },
    /// Stop the server.
    Stop {
        /// Name of the action for messages.
        action: String,
        /// The shutdown mode.
        mode: StopMode,
        /// Run a checkpoint first, to shorten the shutdown.
        checkpoint: bool,
        /// Timeout in milliseconds; `None`: no limit.
        timeout_ms: Option<u64>,
    },
    /// Run the `pre_promote` script, then promote.
    Promote {
        /// How long to wait for the end of recovery, in milliseconds.
        limit_ms: u64,
        /// Timelines above ours that exist in the cluster: the promotion must not use their numbers again.
        #[serde(default)]
        reserved_timelines: Vec<Timeline>,
    },
    /// Stop the server if it runs, and run `pg_rewind`.
    Rewind {
        /// The source: the leader.
        leader: Upstream,
    },
    /// Run crash recovery in single-user mode.
    CrashRecovery,
    /// Copy logical slots from the leader; this needs a restart.
    CopySlots {
        /// The leader.
        leader: Upstream,
        /// The slots to copy.
        slots: Vec<WantedSlot>,
    },
    /// Archive the WAL segment that contains the shutdown checkpoint of the stopped server.
    ArchiveLast,
    /// Stop the server, replace its data with the restored ones, and start it as the primary.
    LeadRestored {
        /// How long to wait for connections, in milliseconds.
        timeout_ms: Option<u64>,
        /// `pg_upgrade` first converts the data to this major version.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        upgrade_to: Option<u32>,
    },
}

impl Task {
    /// The action name of an operator's request for a new copy.
    pub const REINITIALIZE: &str = "reinitialize";

    /// The name of the action of a replica that follows an upgrade with its own files if possible.
    pub const FOLLOW_UPGRADE: &str = "following the upgrade";

    /// The name of the action of a replica that follows an upgrade with a copy, and keeps its old data.
    pub const COPY_UPGRADE: &str = "copying the upgraded data";

    /// Whether the server may be a primary afterwards. `is_standby`: the recovery configuration of a standby exists.
    pub fn may_create_primary(&self, is_standby: bool) -> bool {
        match self {
            Self::Start { recovery, .. } | Self::Restart { recovery, .. } => match recovery {
                Recovery::None => true,
                Recovery::Keep => !is_standby,
                Recovery::Standby(_) => false,
            },
            Self::Bootstrap | Self::PostBootstrap | Self::Promote { .. } | Self::LeadRestored { .. } => true,
            Self::Clone { .. }
            | Self::Stop { .. }
            | Self::Rewind { .. }
            | Self::CrashRecovery
            | Self::CopySlots { .. }
            | Self::ArchiveLast => false,
        }
    }

    /// Whether this task removes the data on its own, and not because an operator asked for it. Such data are set aside
    /// instead of deleted.
    pub fn sets_data_aside(&self) -> bool {
        matches!(self, Self::Clone { instead: Some(action), .. } if action != Self::REINITIALIZE)
    }

    /// Whether this task may use the old data for the new ones.
    pub fn follows_upgrade(&self) -> bool {
        matches!(self, Self::Clone { instead: Some(action), .. } if action == Self::FOLLOW_UPGRADE)
    }

    /// Whether this task keeps the old data as the way back from an upgrade.
    pub fn keeps_old_data(&self) -> bool {
        matches!(self, Self::Clone { instead: Some(action), .. } if action == Self::COPY_UPGRADE)
    }

    /// The major version to which this task converts the data.
    pub fn upgrade_to(&self) -> Option<u32> {
        if let Self::LeadRestored { upgrade_to, .. } = self { *upgrade_to } else { None }
    }

    /// Name of the action in status lines and refusals.
    pub fn action(&self) -> String {
        match self {
            Self::Bootstrap => "bootstrap".into(),
            Self::PostBootstrap => "post_bootstrap".into(),
            Self::Clone { instead: Some(action), .. } => action.clone(),
            Self::Clone { from, .. } => format!("bootstrap {from}"),
            Self::Start { action, .. } | Self::Restart { action, .. } | Self::Stop { action, .. } => action.clone(),
            Self::Promote { .. } => "promote".into(),
            Self::Rewind { leader } => format!("running pg_rewind from {}", leader.name()),
            Self::CopySlots { .. } => "copy_logical_slots".into(),
            Self::CrashRecovery => "doing crash recovery in a single user mode".into(),
            Self::ArchiveLast => "archiving the last WAL segment".into(),
            Self::LeadRestored { upgrade_to: Some(version), .. } => format!("upgrade to PostgreSQL {version}"),
            Self::LeadRestored { .. } => "replacing the data".into(),
        }
    }
}
