//! Orders to the local server and their results: the types that the decision and the PostgreSQL adapter share.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::lsn::Lsn;
use super::upstream::Upstream;

/// Shutdown modes (PostgreSQL's manual, "Shutting Down the Server").
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopMode {
    /// SIGINT: roll back transactions, write a checkpoint, send the remaining WAL to the standbys.
    Fast,
    /// SIGQUIT: end at once; the next start runs crash recovery.
    Immediate,
}

/// How far a shutdown has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopProgress {
    /// The control file says `shut down` while the postmaster still exists: no more WAL will be written.
    ShutDown {
        /// LSN of the shutdown checkpoint; candidates must have received it.
        checkpoint: Lsn,
        /// The record before it if that is a WAL switch, else the checkpoint itself; published as `optime`.
        previous: Lsn,
    },
    /// The server ended without a shutdown checkpoint. No more WAL will be written.
    CutOff {
        /// End of the last complete record on disk.
        end: Lsn,
    },
}

/// The recovery configuration that a start or a change of upstream writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Recovery {
    /// Primary: the recovery configuration is removed.
    None,
    /// Leave the recovery configuration as it is.
    Keep,
    /// Standby of this upstream; `None`: standby without an upstream.
    Standby(Option<Upstream>),
}

/// The result of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StartOutcome {
    /// The server accepts connections.
    Running,
    /// The postmaster runs but does not accept connections yet.
    StillStarting,
}

/// How the recovery configuration of a running standby can be changed to what is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FollowChange {
    /// Nothing to change.
    None,
    /// Rewrite the file and reload.
    Reload,
    /// Rewrite the file and restart.
    Restart,
    /// The same, but it has no signal file: an operator may be promoting it.
    Promoted,
}

/// Whether the local server has WAL that is not in the leader's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Divergence {
    /// It has: it must be rewound or cloned before it can follow.
    Diverged,
    /// It has not: it can follow.
    Consistent,
    /// The comparison failed, with the reason; to be repeated.
    Unknown(String),
}

/// The result of `pg_rewind`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RewindOutcome {
    /// The data directory can follow the leader.
    Done,
    /// The leader became unreachable; the data directory may still be fit for another try.
    SourceLost(String),
    /// It failed although the leader is healthy.
    Failed(String),
    /// It could not be started, or its end could not be recorded; to be repeated.
    Postponed(String),
}

/// The events that run an operator's script (`postgresql.callbacks`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Callback {
    /// The server accepts connections after a start.
    OnStart,
    /// The agent has stopped the server.
    OnStop,
    /// The server accepts connections after a restart.
    OnRestart,
    /// The configuration was reloaded.
    OnReload,
    /// The server was promoted, or follows after it was a primary.
    OnRoleChange,
}

impl Callback {
    /// The name of the event in the configuration, which is also the script's first argument.
    pub fn name(self) -> &'static str {
        match self {
            Self::OnStart => "on_start",
            Self::OnStop => "on_stop",
            Self::OnRestart => "on_restart",
            Self::OnReload => "on_reload",
            Self::OnRoleChange => "on_role_change",
        }
    }
}

/// A physical or logical slot that should exist on this server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedSlot {
    /// Up to 63 lower-case letters, digits and underscores.
    pub name: String,
    /// Database and plugin of a logical slot; `None`: a physical slot.
    pub logical: Option<(String, String)>,
    /// The position to which an unused physical slot should be advanced.
    pub advance_to: Option<Lsn>,
    /// Whether a standby is expected to stream from it; `None`: unknown.
    pub expected_active: Option<bool>,
    /// The slot matches `ignore_slots`: the agent never changes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ignored: bool,
}

/// An order to create, drop and advance slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotSync {
    /// The slots that should exist.
    pub wanted: Vec<WantedSlot>,
    /// The agent may drop these replication slots. It keeps all other unknown slots, including those created after
    /// this order.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub obsolete: BTreeSet<String>,
    /// Whether slots may be dropped.
    pub may_drop: bool,
    /// Another member is the leader.
    pub has_other_leader: bool,
}
