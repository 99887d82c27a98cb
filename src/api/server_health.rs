//! `GET /server_health`: what `pgherdctl doctor` and `roll` have to know about a member's PostgreSQL and host.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use pgherd_cluster::declared::DeclaredReport;
use pgherd_cluster::declared::password::AgentPassword;
use pgherd_cluster::upgrade::OldData;
use pgherd_cluster::{ClusterView, Member, Version};

/// The answer. A status document, which Patroni sends for an unknown path, does not have these fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ServerHealth {
    /// The clock of the member, in milliseconds since the epoch.
    #[serde(default)]
    pub now_ms: i64,
    /// The largest number of transactions since a database was frozen. PostgreSQL refuses writes after about two
    /// billion.
    pub xid_age: u64,
    /// The same for multixacts.
    pub multixact_age: u64,
    /// Whether pages have checksums.
    pub has_checksums: bool,
    /// Whether `wal_log_hints` is on. `pg_rewind` needs this or checksums.
    pub logs_hints: bool,
    /// Number of pages with a wrong checksum since the last reset of the statistics.
    pub checksum_failures: u64,
    /// The replication slots that keep WAL.
    pub slots: Vec<WalSlot>,
    /// How many more slots `max_replication_slots` allows; `None`: the agent has an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_slots: Option<u32>,
    /// How many more WAL senders `max_wal_senders` allows; `None`: the agent has an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_senders: Option<u32>,
    /// The roles of `postgresql.authentication` that have `NOLOGIN`, or a password that has expired.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub barred_roles: Vec<String>,
    /// The logical replication slots; `None`: the agent has an earlier version.
    #[serde(default)]
    pub logical_slots: Option<Vec<LogicalSlot>>,
    /// `synchronized_standby_slots`; `None`: the server or the agent has an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaited_slots: Option<String>,
    /// Whether `sync_replication_slots` and `hot_standby_feedback` are on; `None`: unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub syncs_slots: Option<bool>,
    /// The enabled subscriptions whose commits wait for no standby.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub local_subscriptions: Vec<Subscription>,
    /// The subscriptions of a primary that have no working process: enabled ones, and those of links.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped_subscriptions: Vec<Subscription>,
    /// The databases that have the subscription or the slot of a link.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub linked_databases: Vec<String>,
    /// Space that is available to the server on the file system of `pg_wal`; `None`: unknown.
    #[serde(default)]
    pub free_bytes: Option<u64>,
    /// The version of the installed programs (150018), which the server runs after its next restart. `None`: it is
    /// unknown, or another major version.
    #[serde(default)]
    pub installed_version: Option<u32>,
    /// The later major versions (18) whose programs are installed; `None`: unknown.
    #[serde(default)]
    pub later_versions: Option<Vec<u32>>,
    /// The data from before the cluster's last upgrade, if this host has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_data: Option<OldData>,
    /// The major version (17) of those data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_version: Option<u32>,
    /// After an upgrade: the earlier major versions (17) whose programs the agent finds; `None`: unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_versions: Option<Vec<u32>>,
    /// The version of the agent's program file, if that was replaced since the agent started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub installed_agent: Option<String>,
    /// Whether the watchdog device is armed if this member leads, and could be armed if it does not. `None`: the host
    /// has no device, or none is configured.
    #[serde(default)]
    pub watchdog: Option<bool>,
    /// The access rules that let users in without a password. `None`: unknown.
    #[serde(default)]
    pub trusting_rules: Option<Vec<String>>,
    /// Whether every user of the host may send commands to the REST API.
    #[serde(default)]
    pub is_api_open_to_host: bool,
    /// Whether the member has the secrets of a `rotate authority` that is not complete.
    #[serde(default)]
    pub is_rotating: bool,
    /// The member's configuration file has an error, so that a reload changes nothing, and the agent would not start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_file_invalid: bool,
    /// A digest of `pg_hba.conf`; `None`: unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_digest: Option<String>,
    /// The errors that PostgreSQL finds in that file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub access_errors: Vec<String>,
    /// The parameters in the agent's `postgresql.conf`, by their names in lower case. `None`: unknown, or the server
    /// has not loaded the present file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loaded_parameters: Option<BTreeMap<String, String>>,
    /// The parameters in any of its files that PostgreSQL rejects, each with its value and that file.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rejected_parameters: BTreeMap<String, (String, String)>,
    /// `None`: this member has no backups, has not read their repository yet, or its agent has an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<RepositoryReading>,
    /// The values of `ALTER SYSTEM` that have no effect, because the agent passes these parameters on the command line.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ignored_parameters: BTreeMap<String, String>,
    /// What has priority over the dynamic configuration on this member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<SettingOverride>,
    /// The databases whose default collation has another version than at their creation, which PostgreSQL knows from
    /// 15 on, and those in which an index uses another collation whose version has changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changed_collations: Vec<String>,
    /// The other members whose PostgreSQL runs and is not reached from this host, each with its address and the cause.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unreached: BTreeMap<String, String>,
    /// The addresses that have lately asked `/watch/route`, and whether each keeps asking. `None`: an earlier agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_balancers: Option<BTreeMap<String, bool>>,
    /// `None`: this member has no `postgresql.declared`, or its agent has an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<DeclaredReport>,
    /// The users of `postgresql.authentication` whose passwords are in files, by role.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub agent_passwords: BTreeMap<String, AgentPassword>,
    /// Other clusters or Citus groups have these users, too, so the leader takes no password from a file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_passwords: bool,
    /// This standby requests WAL that its upstream has removed, and that it has not found in an archive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_removed_wal: bool,
    /// `None`: the agent has an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings_state: Option<SettingsState>,
    /// What `postgresql.memory` comes to on this member, in megabytes. `settings` lacks what is computed from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_budget: Option<u64>,
    /// The parameters from the configuration that should be the same on all members. Of those that depend on the role,
    /// only two are here, with the values of a primary: `synchronous_commit` and `default_transaction_read_only`.
    pub settings: BTreeMap<String, String>,
}

impl ServerHealth {
    /// Whether the server has the declared objects, and the passwords of this member's files.
    pub fn is_as_declared(&self) -> bool {
        self.agent_passwords.values().all(AgentPassword::fits) && self.declared.iter().all(DeclaredReport::is_in_force)
    }

    /// Whether this report, or the key of its member in `view`, may lack an effect of the last reload or of the
    /// dynamic configuration in `view`. An agent of an earlier version does not tell that.
    pub fn is_applying(&self, view: &ClusterView, member: &Member) -> bool {
        let config = view.config.as_ref().map(|config| config.version);
        let published = SettingsState::Applied { config, needs_restart: member.pending_restart() };
        self.settings_state.is_some_and(|state| state != published)
    }
}

/// What a member has last found in the backup repository. Only the leader publishes that in its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryReading {
    /// The end of the newest backup, in seconds since the epoch.
    pub last: Option<i64>,
    /// Why the member cannot use the repository.
    pub problem: Option<String>,
}

/// How far an agent is with giving its settings to its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum SettingsState {
    /// The server has loaded the settings of all reloads that the agent has accepted.
    Applied {
        /// The version of the dynamic configuration among these settings.
        config: Option<Version>,
        /// A parameter waits for a restart.
        needs_restart: bool,
    },
    /// The agent has not finished.
    #[serde(other)]
    Applying,
}

/// Another origin of a setting than the dynamic configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingOverride {
    /// Its path in the configuration, in lower case.
    pub setting: String,
    /// The file, `ALTER SYSTEM`, or the role or database, in words.
    pub origin: String,
    /// The statement that removes it; `None`: it is in a file.
    pub removal: Option<String>,
}

/// The slot of a logical consumer, or its copy on a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogicalSlot {
    /// `slot_name` of `pg_replication_slots`.
    pub name: String,
    /// Whether a client is connected to it.
    pub is_active: bool,
    /// Whether it ends with its session. So does a copy that PostgreSQL has not synchronised yet.
    pub is_temporary: bool,
    /// Whether it has the option `failover`; `None`: the server or the agent has an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_failover: Option<bool>,
    /// Why PostgreSQL has invalidated it, such as `wal_removed`.
    pub invalidation: Option<String>,
    /// Whether it is a copy by the agent that may not be usable after a promotion yet.
    #[serde(default)]
    pub is_unready: bool,
}

/// A subscription of this server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    /// `subname` of `pg_subscription`.
    pub name: String,
    /// The database that it is in.
    pub database: String,
}

/// A replication slot that keeps WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalSlot {
    /// `slot_name` of `pg_replication_slots`.
    pub name: String,
    /// Whether a client is connected to it.
    pub is_active: bool,
    /// How much WAL it keeps.
    pub kept_bytes: u64,
    /// The file with the oldest WAL that it keeps; `None` on a standby.
    pub segment: Option<String>,
    /// The age of that file in seconds; `None`: unknown.
    #[serde(default)]
    pub kept_seconds: Option<u64>,
}
