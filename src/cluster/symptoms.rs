//! What an agent has seen fail, for the diagnosis. No decision about the leader depends on it.

use serde::{Deserialize, Serialize};

/// Work that an agent or its server repeats until it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailingStep {
    /// The creation of the cluster's first data: `initdb`, a restore, or a script.
    Bootstrap,
    /// The copy of another member's data, or of a backup.
    Copy,
    /// `pg_rewind`.
    Rewind,
    /// The `archive_command`.
    Archive,
    /// A subscription, or its first copy of a table.
    Subscription,
    /// The creation of a replication slot.
    Slot,
    /// Reading or writing the record of the fleet.
    FleetRecord,
    /// The server's processes, which keep crashing.
    Server,
    /// A new connection to the port of the leader's server.
    LeaderPort,
    /// A write of the member's key or the leader key, which the DCS refuses. Only the member's status has this error.
    DcsWrite,
    /// The agent's work in PostgreSQL, because its role is no superuser.
    Superuser,
    /// A step that only a newer version knows.
    #[serde(other)]
    Other,
}

/// The last error of a step that has not succeeded since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepError {
    /// What has failed.
    pub step: FailingStep,
    /// The subscription, the slot, the leader or the role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// One line in the words of the program that has failed, without secrets.
    pub message: String,
}

/// What keeps an ordinary application from writing on a primary that runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum WriteObstacle {
    /// `default_transaction_read_only` is on.
    ReadOnly {
        /// Where it is set.
        origin: ReadOnlyOrigin,
    },
    /// All connections that ordinary roles may have are in use.
    NoConnections {
        /// Which limit is reached.
        of: ConnectionLimit,
        /// Its value.
        limit: u32,
        /// The role that has most of these connections.
        role: String,
    },
    /// Statements have waited long for a lock.
    Locked {
        /// The database in which they wait.
        database: String,
        /// The transaction at the head of the queue.
        holder: LockHolder,
    },
    /// Several statements that write have worked for a long time.
    PileUp {
        /// Their database.
        database: String,
    },
    /// PostgreSQL assigns no more transaction IDs, to prevent their wraparound.
    Wraparound {
        /// The database with the oldest transaction ID.
        database: String,
    },
    /// The server's log shows that logins or writes keep failing.
    ClientsFail {
        /// PostgreSQL's message; `None`: it may contain data.
        error: Option<String>,
        /// The role whose logins are refused.
        role: Option<String>,
        /// The server is the cause, and commits no write of another client either.
        is_outage: bool,
    },
    /// The server has not answered the last checks.
    NoAnswer,
    /// An obstacle that only a newer version knows.
    #[serde(other)]
    Other,
}

/// Where `default_transaction_read_only` is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadOnlyOrigin {
    /// `ALTER SYSTEM`.
    AlterSystem,
    /// The dynamic configuration, or the member's own file.
    Agent,
    /// This configuration file of PostgreSQL.
    File(String),
    /// `ALTER ROLE ALL`.
    AllRoles,
    /// `ALTER DATABASE` of this database.
    Database(String),
}

/// A limit for the number of connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionLimit {
    /// `max_connections` without the reserved connections.
    Server,
    /// The `CONNECTION LIMIT` of this database.
    Database(String),
}

/// A transaction that others wait for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockHolder {
    /// The transaction of a session.
    Session {
        /// The process ID of its backend.
        pid: i32,
        /// Its role.
        role: String,
        /// Whether it is `idle in transaction`.
        is_idle: bool,
        /// When the transaction began, in whole seconds since the epoch, rounded down.
        since: i64,
    },
    /// A prepared transaction with this identifier.
    Prepared(String),
}

/// What the cluster's own databases show of a link that does not work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkFault {
    /// The database of the link.
    pub database: String,
    /// What is wrong.
    pub kind: LinkFaultKind,
}

/// What is wrong with a link, apart from a subscription that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkFaultKind {
    /// A cut-over has stopped half-way, and nothing continues it. Both sides may be closed.
    StrandedCutover,
    /// The other side does not read the cluster's slot, which keeps all WAL for it.
    Unread,
    /// A fault that only a newer version knows.
    #[serde(other)]
    Other,
}
