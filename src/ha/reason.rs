//! The reasons for decisions. Their `Display` is the status line that operators and monitoring know from Patroni.

use std::fmt;

use serde::{Deserialize, Serialize};

pub use doubt::{Ahead, Doubt, WalEnd};
use pgherd_cluster::sites::contact::Closed;

mod doubt;

/// The reason of a decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "why", content = "details", rename_all = "snake_case")]
pub enum Reason {
    /// This member leads; there is nothing to do.
    Leading {
        /// This member's name.
        me: String,
        /// It leads a standby cluster.
        is_standby_leader: bool,
    },
    /// This member follows; there is nothing to do.
    Following {
        /// This member's name.
        me: String,
        /// The leader.
        leader: String,
        /// The leader of a standby cluster.
        is_standby_leader: bool,
    },
    /// There is nothing to do and no leader to follow.
    Alone {
        /// This member's name.
        me: String,
    },
    /// A status line without details.
    Plain(Line),
    /// A long task is running.
    InProgress {
        /// Name of the task.
        action: String,
    },
    /// The lease was renewed while a long task runs.
    LockKeptDuring {
        /// Name of the task.
        action: String,
    },
    /// A primary lost the leader key while a long task ran.
    LockLostDuring {
        /// Name of the task.
        action: String,
    },
    /// A switchover or failover begins.
    DemotingMyself {
        /// `switchover`, `failover` or `manual failover`.
        action: String,
    },
    /// The leader's server is still starting.
    StillStarting {
        /// Time until the start times out.
        seconds_left: u64,
    },
    /// A clone begins.
    TryingToClone {
        /// `from leader 'a'`, `from replica 'b'` or `(without leader)`.
        from: String,
    },
    /// The data directory cannot be read.
    DataDirInaccessible {
        /// The operating system's error.
        error: String,
    },
    /// A standby copies logical slots.
    CopyingSlots {
        /// Names of the slots.
        names: Vec<String>,
    },
    /// A rewind begins.
    Rewinding {
        /// Name of the leader, which is the source.
        leader: String,
    },
    /// A rewind waits for a checkpoint.
    WaitingForCheckpoint {
        /// Name of the leader that has to run the checkpoint.
        leader: String,
    },
    /// This standby still receives WAL, so it waits before it races for the leader key (`primary_race_backoff`).
    RaceBackoff {
        /// This member's name.
        me: String,
        /// Time until the race.
        seconds_left: u64,
    },
    /// The cluster returns to the version before its upgrade.
    AwaitingOldVersion {
        /// The member that has the old data.
        member: String,
    },
    /// Another member may have more WAL than this one, and its server is not up yet.
    AwaitingMember {
        /// Its name.
        member: String,
        /// How much more WAL it has; `None`: not known.
        more_bytes: Option<u64>,
        /// Its agent answers. Otherwise its host may still be booting.
        answers: bool,
        /// The longest time that this member waits.
        limit_seconds: u64,
    },
    /// The local data may be from an image or a backup.
    InDoubt(Doubt),
    /// The leader key of the last leader has expired, and nothing has stopped its server.
    PrimaryWithoutKey {
        /// Name of the last leader.
        member: String,
    },
    /// The DCS has lost the cluster's keys, or it is a different DCS. A replica must not create the keys again.
    NotRacingUnknownCluster {
        /// Name of the cluster.
        scope: String,
    },
    /// The record of the two sites was written.
    SiteTerm {
        /// The site that may have a primary.
        writer: String,
        /// Its term.
        term: u64,
    },
    /// This leader is not promoted because of the other site.
    SiteClosed {
        /// The condition that is not met.
        why: Closed,
        /// Name of the cluster.
        scope: String,
        /// Name of this site.
        here: String,
        /// Name of the other one.
        other: String,
    },
    /// The decision needs the outcome of a step.
    Asking {
        /// The request, as an object of "asking".
        what: String,
    },
    /// No server can be started and no data directory be filled on this machine.
    Obstructed {
        /// The reason, and how to solve it.
        why: String,
    },
    /// The agent must end.
    Leaving {
        /// The reason.
        message: String,
    },
}

macro_rules! lines {
    ($($(#[$doc:meta])* $name:ident => $text:literal,)*) => {
        /// Status lines without details.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Line {
            $($(#[$doc])* #[doc = $text] $name,)*
        }

        impl Line {
            /// All lines.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// The text of the line.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text),* }
            }
        }
    };
}

lines! {
    AcquiredAsLeader => "acquired session lock as a leader",
    CannotBePrimaryInStandbyCluster => "cannot be a real primary in a standby cluster",
    CannotLeadStandbyClusterAsPrimary => "cannot be a real primary in standby cluster",
    ContinueFollowingOldStandbyLeader => "continue following the old known standby leader",
    ContinueWhileLeaseRuns => "continue to run as a leader while the lease runs, and try the DCS again",
    ContinueInFailsafe => "continue to run as a leader because failsafe mode is enabled and all members are accessible",
    ContinueAsPrimaryAfterFailedUpdate => "continue to run as primary after failing to update leader lock in DCS",
    ContinueAsPrimaryWithoutLock => "continue to run as primary without lock",
    DataDirWithoutSystemId => "data dir for the cluster is not empty, but system ID is invalid; consider doing reinitialize",
    DcsNotAccessible => "DCS is not accessible",
    DemotedAfterFailedAcquire => "demoted self after trying and failing to obtain lock",
    DiscardingUnfinished => "setting aside the incomplete data directory that an interrupted agent has left",
    WaitingForUpgradedLeader => "the cluster was upgraded to another major version; waiting for its leader to copy the new data",
    UpgradedLeaderLost => "the cluster was upgraded to another major version, and no running member has the new data. If their host does not return, continue with the old version: pgherdctl upgrade CLUSTER --back",
    WaitingForOldLeader => "the cluster has returned to the version before its upgrade; waiting for its leader to copy the old data",
    ReturningToOldData => "putting the data from before the upgrade in place",
    KeepingNewVersion => "giving up the return to the old version",
    CompletingRestore => "completing the restore of the cluster to an earlier point in time, which an agent has not finished",
    UnfinishedWhilePaused => "an interrupted agent has left the data directory incomplete; it is set aside when maintenance mode ends",
    HalfRewoundWhilePaused => "postgres stays down because an interrupted agent has left the data directory half rewound; pg_rewind is run again when maintenance mode ends",
    HalfRewoundWithoutLeader => "postgres stays down because an interrupted agent has left the data directory half rewound; it is rewound or cloned again when there is a leader",
    DemotedDcsNotAccessible => "demoted self because DCS is not accessible and I was a leader",
    DemotedFailedUpdate => "demoted self because failed to update leader lock in DCS",
    DemotingNotAllowed => "demoting self because I am not allowed to become primary",
    DemotingNotHealthiest => "demoting self because i am not the healthiest node",
    DemotingWithoutWatchdog => "Demoting self because watchdog could not be activated",
    DemotingWithoutLock => "demoting self because I do not have the lock and I was a leader",
    CrashRecovery => "doing crash recovery in a single user mode",
    FailedInitializeLock => "failed to acquire initialize lock",
    FailedToStart => "failed to start postgres",
    FollowingNotAllowed => "following a different leader because I am not allowed to promote",
    FollowingNotHealthiest => "following a different leader because i am not the healthiest node",
    FollowingAfterFailedAcquire => "following new leader after trying and failing to obtain lock",
    HandingOnWal => "the server cannot write; waiting until another member has received all of its WAL",
    InitializedNewCluster => "initialized a new cluster",
    LostLeaderBeforePromote => "lost leader before promote",
    NotPromotingFailedUpdate => "not promoting because failed to update leader lock in DCS",
    NotPromotingWithoutWatchdog => "Not promoting self because watchdog could not be activated",
    StoppedPromotionWithoutLock => "stopped a promotion that had lost the leader key",
    PostgresNotRunning => "postgres is not running",
    StartTimedOutButWaiting => "primary start has timed out, but continuing to wait because failover is not possible",
    StandbyLeaderHadLock => "promoted self to a standby leader because i had the session lock",
    StandbyLeaderAcquired => "promoted self to a standby leader by acquiring session lock",
    PromotedHadLock => "promoted self to leader because I had the session lock",
    PromotedAcquired => "promoted self to leader by acquiring session lock",
    PromotionPostponed => "Postponing promotion because synchronous replication state was updated by somebody else",
    PromotionAwaitsNames => "postponing the promotion for a moment, until commits wait for the last synchronous standbys",
    PromotionFailed => "the promotion failed and is tried again after a pause",
    PromotionCancelled => "Promotion cancelled because the pre-promote script failed",
    ReinitializingDiverged => "reinitializing due to diverged timelines",
    WaitingForSource => "the data must be cloned again; waiting until their source can be reached",
    ReleasedDataDirEmpty => "released leader key voluntarily as data dir empty and currently leader",
    ReleasedDataDirInaccessible => "released leader key voluntarily as data dir not accessible and currently leader",
    ReleasedSystemIdMismatch => "released leader key voluntarily due to the system ID mismatch",
    RemovedKeyFailedStart => "removed leader key after trying and failing to start postgres",
    RemovedLockNotRunning => "removed leader lock because postgres is not running",
    RemovedLockNotPrimary => "removed leader lock because postgres is not running as primary",
    RestartInitiated => "restart initiated",
    RunningPostBootstrap => "running post_bootstrap",
    RunningWithEmptyDataDir => "running with empty data directory",
    StartingAsSecondary => "starting as a secondary",
    StartingAsStandbyLeader => "starting as a standby leader because i had the session lock",
    StartingAsReadonly => "starting as readonly because i had the session lock",
    SwitchoverTakenBack => "starting as the primary again because no other member has all of its rows",
    StartingPrimaryAfterFailure => "starting primary after failure",
    StoppedStartupTimeout => "stopped PostgreSQL because of startup timeout",
    StoppedUnableToLead => "stopped PostgreSQL because another member can lead and this one cannot",
    StoppedToFailOver => "stopped PostgreSQL to fail over after a crash",
    StoppedForFailingLinks => "stopped PostgreSQL because the other members have a better network",
    RemovedResignedKey => "removed the leader key that was left to the witnesses",
    StoppedLostKeyWhileStarting => "stopped PostgreSQL while starting up because leader key was lost",
    TerminatedCrashRecovery => "terminated crash recovery because of startup timeout",
    TryingToBootstrap => "trying to bootstrap a new cluster",
    TryingToBootstrapStandbyLeader => "trying to bootstrap a new standby leader",
    TryingRemoteMember => "trying to follow a remote member because standby cluster is unhealthy",
    WaitingForEndOfRecovery => "waiting for end of recovery after bootstrap",
    WaitingForSyncRelease => "waiting for the primary to release us from synchronous standby",
    DuplicateTimeline => "postgres stays down because two leaders have created the same timeline with different WAL: reinitialize this member (pgherdctl reinit)",
    RewindPostponed => "pg_rewind is tried again soon; `pgherdctl events` tells why it could not run",
    RewindAwaitsOther => "pg_rewind waits until another member is rewound, so that one of them has whole data if the remote primary is lost",
    RewindFailed => "postgres stays down because pg_rewind failed: reinitialize this member (pgherdctl reinit), set remove_data_directory_on_rewind_failure to have that done automatically, or fix the problem that pg_rewind reported and restart the agent",
    WaitingForNamed => "waiting for the member that the key `sync` names: it is probably restoring the cluster to an earlier point in time. If it does not return, continue with the data of this member by a manual failover (pgherdctl failover CLUSTER --candidate MEMBER)",
    WaitingForLeaderToBootstrap => "waiting for leader to bootstrap",
    WaitingForStandbyLeaderToBootstrap => "waiting for standby_leader to bootstrap",
    WaitingToBecomePrimary => "waiting to become primary after promote...",
    LeadingUnknownCluster => "promoted self to leader of a cluster that the DCS does not know, because a manual failover asked for it",
    WaitingForRegistration => "waiting for the leader to make the cluster known to the DCS",
    StoppedForOtherSite => "stopped PostgreSQL because the other site is the writer",
    HandingOverToOtherSite => "handing the writes over to the other site",
    TakingOverFromOtherSite => "taking the writes over from the other site",
    SiteSwitchoverTakenBack => "taking the switchover to the other site back",
    AskingOtherSite => "asking the other site whether this one may write",
    PromotionAwaitsRecord => "postponing the promotion until the DCS has confirmed the record of the two sites",
    StoppingWithoutData => "stopping PostgreSQL because its data directory is gone",
}

impl From<Line> for Reason {
    fn from(line: Line) -> Self {
        Self::Plain(line)
    }
}

impl Reason {
    /// The status line, if an operator has to act before the cluster can continue.
    pub fn advice(&self) -> Option<String> {
        let is_advice = matches!(
            self,
            Self::NotRacingUnknownCluster { .. }
                | Self::PrimaryWithoutKey { .. }
                | Self::Obstructed { .. }
                | Self::DataDirInaccessible { .. }
                | Self::AwaitingOldVersion { .. }
                | Self::Plain(Line::WaitingForNamed | Line::UpgradedLeaderLost)
        );
        (is_advice || matches!(self, Self::InDoubt(doubt) if doubt.needs_operator())).then(|| self.to_string())
    }

    /// Whether the line only reports normal operation; repetitions of it can be omitted from the log.
    pub fn is_heartbeat(&self) -> bool {
        matches!(self, Self::Leading { .. } | Self::Following { .. } | Self::Alone { .. })
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leading { me, is_standby_leader: false } => {
                write!(f, "no action. I am ({me}), the leader with the lock")
            }
            Self::Leading { me, is_standby_leader: true } => {
                write!(f, "no action. I am ({me}), the standby leader with the lock")
            }
            Self::Following { me, leader, is_standby_leader } => {
                let kind = if *is_standby_leader { "standby leader" } else { "leader" };
                write!(f, "no action. I am ({me}), a secondary, and following a {kind} ({leader})")
            }
            Self::Alone { me } => write!(f, "no action. I am ({me})"),
            Self::SiteTerm { writer, term } => {
                write!(f, "stored the record of term {term}, in which site {writer} writes")
            }
            Self::SiteClosed { why, scope, here, other } => {
                write!(f, "{}. If {other} is lost: {}", why.text(here, other), why.command(scope, here))
            }
            Self::Plain(line) => f.write_str(line.as_str()),
            Self::InProgress { action } => write!(f, "{action} in progress"),
            Self::LockKeptDuring { action } => write!(f, "updated leader lock during {action}"),
            Self::LockLostDuring { action } => write!(f, "lost leader lock during {action}"),
            Self::DemotingMyself { action } => write!(f, "{action}: demoting myself"),
            Self::StillStarting { seconds_left } => {
                write!(f, "PostgreSQL is still starting up, {seconds_left} seconds until timeout")
            }
            Self::TryingToClone { from } => write!(f, "trying to bootstrap {from}"),
            Self::DataDirInaccessible { error } => write!(f, "data directory is not accessible: {error}"),
            Self::CopyingSlots { names } => {
                let quoted: Vec<String> = names.iter().map(|name| format!("'{name}'")).collect();
                write!(f, "Copying logical slots [{}] from the primary", quoted.join(", "))
            }
            Self::Rewinding { leader } => write!(f, "running pg_rewind from {leader}"),
            Self::WaitingForCheckpoint { leader } => write!(f, "waiting for checkpoint on {leader} before rewind"),
            Self::RaceBackoff { me, seconds_left } => write!(
                f,
                "My ({me}) wal position moved since last heart beat loop, {seconds_left} seconds until leader race"
            ),
            Self::AwaitingMember { member, more_bytes, answers, limit_seconds } => {
                let surplus = match more_bytes {
                    Some(bytes) => format!("has {bytes} bytes of WAL that this member lacks"),
                    None => "may have WAL that this member lacks".to_owned(),
                };
                let state = if *answers { "is starting" } else { "led last, does not answer yet" };
                write!(f, "waiting for {member}, which {state} and {surplus}, for at most {limit_seconds} s")
            }
            Self::AwaitingOldVersion { member } => write!(
                f,
                "the cluster returns to the version before its upgrade: waiting until {member} leads with the old data. \
                 If it is lost, continue with the new version by a manual failover (pgherdctl failover CLUSTER \
                 --candidate MEMBER)"
            ),
            Self::InDoubt(doubt) => doubt.fmt(f),
            Self::PrimaryWithoutKey { member } => write!(
                f,
                "not racing for the leader key because PostgreSQL of {member} may run without this key and accept \
                 writes: start the agent of {member} or reconnect it to the DCS, or stop its PostgreSQL"
            ),
            Self::NotRacingUnknownCluster { scope } => write!(
                f,
                "not racing for the leader key because the DCS does not know this cluster: its keys were removed, or \
                 this is another DCS than before. A running primary restores the keys. If none is left, choose the \
                 member that is furthest in `pgherdctl list` and run: pgherdctl failover {scope} --candidate MEMBER"
            ),
            Self::Asking { what } => write!(f, "asking {what}"),
            Self::Obstructed { why } => f.write_str(why),
            Self::Leaving { message } => f.write_str(message),
        }
    }
}
