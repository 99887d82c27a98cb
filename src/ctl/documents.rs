//! The documents of `-f json` and `-f yaml`. These types are a stable interface for scripts.
//!
//! Every key is always present; an unknown value is `null`. The names of numbers contain the unit. The schemas in
//! `tests/fixtures/schemas` are generated from these types and their comments, and a test compares them. So a review
//! shows each change of a document as a change of its schema.

use serde::Serialize;
use serde_json::{Map, Value};

use super::exit::Exit;
use super::view::{MissingMember, ShownRole, Sync};

mod answers;
mod backups;
mod events;
mod migration;
mod operations;

pub use answers::{
    ChanceWord, Check, Diagnosis, Excluded, Explanation, FaultCost, FaultWord, Forecast, HealthFinding, MemberChance,
    RequirementCheck, RequirementVerdict, RequirementWord, Severity,
};
pub use backups::BackupDetails;
pub use events::{EventRecord, Incident, IncidentStep, PastExplanation, Topology, utc};
pub use migration::{CheckedFile, MigrationCheck};
pub use operations::{OperationEntry, OperationList, RecordedLeaderChange};

/// A complete document, not a part of another one.
pub trait Document: Serialize {
    /// The value of its key `kind`.
    const KIND: &'static str;
}

/// The version of the documents. Within a version, keys may be added, but not removed or given another meaning.
const API_VERSION: &str = "pgherd/v1";

/// The document with `apiVersion` and `kind` before its own keys.
pub fn with_header<D: Document>(document: &D) -> Value {
    let mut all = Map::new();
    all.insert("apiVersion".to_owned(), API_VERSION.into());
    all.insert("kind".to_owned(), D::KIND.into());
    match serde_json::to_value(document) {
        Ok(Value::Object(body)) => all.extend(body),
        Ok(other) => drop(all.insert("value".to_owned(), other)),
        Err(error) => drop(all.insert("error".to_owned(), error.to_string().into())),
    }
    Value::Object(all)
}

/// Clusters with their members: `list` and `topology`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClusterList {
    /// In the order of the command line. Each group of a Citus cluster is one entry.
    pub clusters: Vec<Cluster>,
}

impl Document for ClusterList {
    const KIND: &'static str = "ClusterList";
}

/// A cluster without Citus, or one Citus group.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Cluster {
    /// Its name.
    pub name: String,
    /// The Citus group; null without Citus.
    pub group: Option<i64>,
    /// The source of the data.
    pub source: SourceWord,
    /// False if the DCS has no keys of this cluster.
    pub known: bool,
    /// PostgreSQL's system identifier; null before the cluster is initialized.
    pub system_id: Option<String>,
    /// The first member is initializing the cluster.
    pub initializing: bool,
    /// The leader; null if there is none.
    pub leader: Option<String>,
    /// When the leader's lease ends unless the leader renews it, in seconds since the epoch; null if unknown. Only
    /// etcd's v3 API shows it, and `list` reads it with `-e`, `--check` and `-W`, and if the cluster has a problem.
    pub lease_end_epoch_seconds: Option<i64>,
    /// Maintenance mode is on.
    pub paused: bool,
    /// When maintenance mode ends by itself; null if it is off or has no end.
    pub paused_until: Option<String>,
    /// Whether commits wait for standbys.
    pub synchronous_mode: Synchronous,
    /// The synchronization state; null if replication is asynchronous, or if the state is unknown.
    pub sync: Option<Sync>,
    /// Whether this is a standby cluster, which replicates from another cluster.
    pub standby_cluster: bool,
    /// The scheduled switchover; null if there is none.
    pub scheduled_switchover: Option<ScheduledSwitchover>,
    /// Sorted by name; in `topology`, each member follows its upstream.
    pub members: Vec<Member>,
    /// Expected members without a member key in the DCS.
    pub missing_members: Vec<MissingMember>,
}

/// The source of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SourceWord {
    /// The DCS.
    Dcs,
    /// The members, because the DCS does not answer.
    Members,
}

/// Whether commits wait for standbys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Synchronous {
    /// No: replication is asynchronous.
    Off,
    /// For all synchronous standbys.
    On,
    /// For a quorum of the synchronous standbys.
    Quorum,
}

/// A scheduled switchover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ScheduledSwitchover {
    /// The time, as stored in the DCS.
    pub at: String,
    /// The leader to demote; null means the current one.
    pub from: Option<String>,
    /// The candidate; null means any.
    pub to: Option<String>,
}

/// One member.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Member {
    /// Its name.
    pub name: String,
    /// The number of upstreams between this member and the top of the tree; null in `list`.
    pub depth: Option<usize>,
    /// Host of its PostgreSQL.
    pub host: Option<String>,
    /// Port of its PostgreSQL.
    pub port: Option<u16>,
    /// URL of its REST API.
    pub api_url: Option<String>,
    /// Its role.
    pub role: ShownRole,
    /// The state of its PostgreSQL, or the replication state of a standby; null if unknown.
    pub state: Option<String>,
    /// Its timeline.
    pub timeline: Option<u64>,
    /// The received LSN; null for a leader, or if unknown.
    pub receive_lsn: Option<String>,
    /// The lag of the received LSN behind the leader, in bytes.
    pub receive_lag_bytes: Option<u64>,
    /// The replayed LSN; null for a leader, or if unknown.
    pub replay_lsn: Option<String>,
    /// The lag of the replayed LSN behind the leader, in bytes.
    pub replay_lag_bytes: Option<u64>,
    /// The age of the last replayed transaction; null unless the lag exceeds `maximum_lag_on_failover`.
    pub replay_lag_seconds: Option<u64>,
    /// The time until the member has caught up with the leader; null unless its lag exceeds `maximum_lag_on_failover`
    /// and falls, and the command shows the members repeatedly.
    pub catch_up_seconds: Option<u64>,
    /// The member that it streams from; null unless this is another one than the tag `replicatefrom` names, or, without
    /// this tag, another one than the leader. Members that run Patroni do not report it.
    pub streams_from: Option<String>,
    /// When its agent was last in contact with the DCS, in seconds since the epoch: the other values may be as old as
    /// that. Null if unknown; read under the same conditions as the end of the leader's lease.
    pub last_seen_epoch_seconds: Option<i64>,
    /// Since when it has been trying to connect to its upstream, in seconds since the epoch; null if it is connected or
    /// has been trying only for a short time.
    pub connecting_since_epoch_seconds: Option<i64>,
    /// Why its running PostgreSQL rejects the connections of its agent; null if it does not.
    pub rejects_agent: Option<String>,
    /// Whether it has no guard although it should have one. Then a primary continues to run when its agent dies.
    pub guard_missing: bool,
    /// Whether its REST API executes commands without authentication.
    pub api_open: bool,
    /// The state of WAL archiving; null if the member does not archive or does not report it.
    pub archiving: Option<Archiving>,
    /// The state of the cluster's backups; null if this member does not make them.
    pub backup: Option<BackupHealth>,
    /// The progress of the copy that the member makes, of another member or from a backup; null if there is none, or if
    /// its progress is unknown.
    pub copying: Option<Copying>,
    /// Whether settings wait for a restart.
    pub pending_restart: bool,
    /// These settings; may be empty although a restart is pending.
    pub pending_restart_reasons: Vec<PendingReason>,
    /// The scheduled restart; null if there is none.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// Its tags.
    pub tags: Map<String, Value>,
    /// Program and version of its agent, such as `pgherd 0.1.0` or `Patroni 4.1.5`; null if unknown.
    pub agent: Option<String>,
}

/// The state of WAL archiving on a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Archiving {
    /// Whether an operator must act: a segment has waited for a minute, or three attempts in a row have failed.
    pub behind: bool,
    /// The number of finished segments that are not archived yet.
    pub ready_segments: u64,
    /// Since when the oldest of them has waited, in seconds since the epoch; null if none waits.
    pub ready_since_epoch_seconds: Option<i64>,
    /// The number of failed attempts since the last success.
    pub failures_in_row: u64,
    /// When a segment was last archived, in seconds since the epoch; null if none was.
    pub last_archived_epoch_seconds: Option<i64>,
    /// Size of all segments in `pg_wal`; null if none waits.
    pub wal_bytes: Option<u64>,
    /// Free space on the file system of `pg_wal`; null if none waits.
    pub free_bytes: Option<u64>,
    /// The time until that space is used up if nothing is archived; null if unknown.
    pub full_in_seconds: Option<u64>,
}

/// The state of the cluster's backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackupHealth {
    /// Why an operator must act: the newest backup is too old, damaged or missing, its test failed, or the repository
    /// is damaged; null if there is no problem.
    pub alarm: Option<String>,
    /// When the newest backup was completed, in seconds since the epoch; null if there is none.
    pub last_epoch_seconds: Option<i64>,
    /// Type of the newest backup: `full`, `differential` or `incremental`.
    pub last_type: Option<String>,
    /// When the oldest intact backup was completed, in seconds since the epoch. The cluster can be restored to any
    /// later time.
    pub oldest_epoch_seconds: Option<i64>,
    /// The number of failed attempts since the last success.
    pub failures_in_row: u32,
    /// Why the last attempt failed, or why the repository cannot be used.
    pub problem: Option<String>,
}

/// The progress of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Copying {
    /// The completed part in percent.
    pub percent: u8,
    /// The completed part in bytes; null if only the percentage is known.
    pub bytes: Option<u64>,
    /// The expected size of the complete copy.
    pub total_bytes: Option<u64>,
    /// The average rate since the start of the copy; null at its start.
    pub bytes_per_second: Option<u64>,
    /// How long the rest takes at this rate.
    pub seconds_left: Option<u64>,
}

/// A setting that waits for a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PendingReason {
    /// Its name.
    pub parameter: String,
    /// The current value.
    pub old_value: String,
    /// The value after the restart.
    pub new_value: String,
}

/// A scheduled restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ScheduledRestart {
    /// The time, as stored in the DCS.
    pub at: String,
    /// The restart only happens if the PostgreSQL version is lower; null means always.
    pub if_version_below: Option<String>,
}

/// The outcome of a command that changes a cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CommandOutcome {
    /// The name of the command.
    pub command: String,
    /// The cluster.
    pub cluster: Option<String>,
    /// The meaning of the exit code.
    pub result: Exit,
    /// The exit code.
    pub exit: u8,
    /// The leader before the command; null if there was none, or if it was not read.
    pub leader_before: Option<String>,
    /// The leader at the last read.
    pub leader: Option<String>,
    /// For how long no server accepted writes; null if the leader did not change, or if it was not measured.
    pub write_pause_seconds: Option<f64>,
    /// Messages about the command as a whole.
    pub messages: Vec<String>,
    /// The result for each member, if the command works on members.
    pub members: Vec<MemberOutcome>,
}

impl Document for CommandOutcome {
    const KIND: &'static str = "Outcome";
}

/// The result for one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MemberOutcome {
    /// Its name.
    pub name: String,
    /// The result for this member alone.
    pub result: Exit,
    /// The message about it.
    pub reason: String,
    /// What to do next; null if there is nothing to do.
    pub next: Option<String>,
}

/// The error of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CommandFailure {
    /// The name of the command; null if the command line contains none.
    pub command: Option<String>,
    /// The cluster.
    pub cluster: Option<String>,
    /// The meaning of the exit code.
    pub result: Exit,
    /// The exit code.
    pub exit: u8,
    /// What failed.
    pub message: String,
    /// The causes, outermost first.
    pub causes: Vec<String>,
    /// What to do next; null if there is no suggestion.
    pub next: Option<String>,
    /// Messages about the results before the error.
    pub messages: Vec<String>,
    /// The results for the members before the error.
    pub members: Vec<MemberOutcome>,
}

impl Document for CommandFailure {
    const KIND: &'static str = "Error";
}

/// The backups of a cluster: `backup list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackupList {
    /// The cluster.
    pub cluster: String,
    /// The member that was asked.
    pub member: String,
    /// The oldest first; null if the repository cannot be read.
    pub backups: Option<Vec<BackupEntry>>,
    /// The cluster can be restored to any time after this one, in seconds since the epoch; null without an intact
    /// backup.
    pub restorable_since_epoch_seconds: Option<i64>,
    /// The restore points that `restore-point` and `restore` have created.
    pub restore_points: Vec<RestorePointEntry>,
    /// The running work: `full`, `differential` or `incremental` for a backup, else `verify`, `expire`, `restore` or
    /// `drill`; null if there is none.
    pub running: Option<String>,
    /// Why the last attempt failed, or why the repository cannot be used.
    pub problem: Option<String>,
}

impl Document for BackupList {
    const KIND: &'static str = "BackupList";
}

/// One backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackupEntry {
    /// Its name in the repository.
    pub name: String,
    /// Its type: `full`, `differential` or `incremental`.
    pub r#type: String,
    /// When it was started, in seconds since the epoch.
    pub started_epoch_seconds: i64,
    /// When it was completed, in seconds since the epoch. The cluster can be restored to any later time whose WAL is
    /// archived.
    pub ended_epoch_seconds: i64,
    /// Size of the cluster at that time; null if the engine does not report it.
    pub size_bytes: Option<u64>,
    /// How much this backup has added to the repository, in bytes; null if the engine does not report it.
    pub stored_bytes: Option<u64>,
    /// The first WAL segment that it needs.
    pub first_wal: String,
    /// The last WAL segment that it needs.
    pub last_wal: String,
    /// Whether page checksums were wrong.
    pub damaged: bool,
    /// When `backup drill` last tested it, in seconds since the epoch; null if never.
    pub tested_epoch_seconds: Option<i64>,
    /// Why that test failed; null if it did not fail.
    pub test_problem: Option<String>,
    /// The replica whose files were read; null for the leader, and if it is not known.
    pub read_from: Option<String>,
}

/// A restore point: a named position in the WAL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RestorePointEntry {
    /// Its name.
    pub name: String,
    /// When it was created, in seconds since the epoch.
    pub at_epoch_seconds: i64,
    /// Its timeline.
    pub timeline: u32,
    /// Its LSN.
    pub lsn: String,
}

/// The timeline history of a cluster: `history`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct History {
    /// The cluster.
    pub cluster: String,
    /// The oldest first.
    pub history: Vec<HistoryEntry>,
}

impl Document for History {
    const KIND: &'static str = "History";
}

/// The end of one timeline.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryEntry {
    /// The timeline that ended.
    pub timeline: Option<u64>,
    /// The LSN at its end.
    pub switch_lsn: Option<String>,
    /// The same LSN as a number of bytes.
    pub switch_lsn_bytes: Option<u64>,
    /// The reason from PostgreSQL's history file.
    pub reason: Option<String>,
    /// When it ended.
    pub timestamp: Option<String>,
    /// The leader of the next timeline.
    pub new_leader: Option<String>,
    /// How long the timeline lasted, from the end of the one before it.
    pub lasted_seconds: Option<f64>,
    /// The leader before the change; null, as all keys after it, if the new leader has not recorded the change.
    pub old_leader: Option<String>,
    /// Why the old leader stopped leading: `operator`, `shutdown` (of its agent), `server`, `agent`, `host`, `lease`,
    /// `dcs` or `unknown`.
    pub cause: Option<String>,
    /// ID of the operation, for `op show`.
    pub operation: Option<String>,
    /// Who requested the change; null if the members decided on it.
    pub actor: Option<String>,
    /// The reason that the operator gave.
    pub comment: Option<String>,
    /// How long no server accepted writes.
    pub write_pause_seconds: Option<f64>,
    /// WAL of the old leader that the new timeline does not contain: lost transactions, if there were any.
    pub left_wal_bytes: Option<u64>,
    /// How many commits this WAL contains; null until the old leader follows the new one.
    pub left_commits: Option<u64>,
}

/// The dynamic configuration: `show-config`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Config {
    /// The cluster.
    pub cluster: String,
    /// The configuration as stored in the DCS.
    pub config: Map<String, Value>,
}

impl Document for Config {
    const KIND: &'static str = "Config";
}

/// The address of a member's PostgreSQL: `dsn`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Dsn {
    /// The cluster.
    pub cluster: String,
    /// The member.
    pub member: String,
    /// Its role.
    pub role: ShownRole,
    /// Host of its PostgreSQL.
    pub host: String,
    /// Port of its PostgreSQL.
    pub port: u16,
    /// Host and port as a libpq connection string.
    pub dsn: String,
}

impl Document for Dsn {
    const KIND: &'static str = "Dsn";
}

/// An invitation for another host: `invite`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Invitation {
    /// The cluster.
    pub cluster: String,
    /// The address of a member, with the port of its REST API unless that is 8008.
    pub address: String,
    /// The token, which is a secret.
    pub token: String,
    /// The command for the other host.
    pub command: String,
    /// Until when the token is valid, in seconds since the epoch.
    pub until: i64,
}

impl Document for Invitation {
    const KIND: &'static str = "Invitation";
}

/// The invitations that a host could still use: `invite --list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct InvitationList {
    /// The cluster.
    pub cluster: String,
    /// The invitations, oldest first.
    pub invitations: Vec<OpenInvitation>,
}

impl Document for InvitationList {
    const KIND: &'static str = "InvitationList";
}

/// An invitation, without its token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OpenInvitation {
    /// The ID of its operation.
    pub id: String,
    /// Who has made it, as that client reported it.
    pub actor: Option<String>,
    /// Until when it is valid, in seconds since the epoch.
    pub until: i64,
    /// How many hosts may use it in all.
    pub uses: u8,
    /// The hosts that have used it, each with name and address.
    pub hosts: Vec<String>,
}

/// Versions: `version`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Version {
    /// The version of this program.
    pub pgherdctl: String,
    /// The version of Patroni that it is compatible with.
    pub compatible_with_patroni: String,
    /// The cluster whose members were asked; null if none was named.
    pub cluster: Option<String>,
    /// The versions of the members that were asked.
    pub members: Vec<MemberVersion>,
}

impl Document for Version {
    const KIND: &'static str = "Version";
}

/// The versions of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MemberVersion {
    /// Its name.
    pub name: String,
    /// The version of Patroni that its agent is, or is compatible with.
    pub agent: Option<String>,
    /// The version of its PostgreSQL.
    pub postgresql: Option<String>,
    /// Why it did not answer; null if it did.
    pub error: Option<String>,
    /// Program and version of its agent, such as `pgherd 0.1.0` or `Patroni 4.1.5`; null if unknown.
    pub program: Option<String>,
    /// When its PostgreSQL was started, in UTC; null if it does not run.
    pub started_at: Option<String>,
}

/// The results of SQL statements: `query`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct QueryResults {
    /// The cluster.
    pub cluster: String,
    /// The member that was asked.
    pub member: String,
    /// One result for each statement.
    pub results: Vec<StatementResult>,
}

impl Document for QueryResults {
    const KIND: &'static str = "QueryResults";
}

/// A configuration file for another program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct GeneratedFile {
    /// The cluster; null if the file is the same for all clusters.
    pub cluster: Option<String>,
    /// The program that reads the file.
    pub program: String,
    /// The content of the file.
    pub text: String,
}

impl Document for GeneratedFile {
    const KIND: &'static str = "GeneratedFile";
}

/// The result of one statement. Rows are lists, because several columns may have the same name.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct StatementResult {
    /// The command tag of a statement without rows; null for one with rows.
    pub command: Option<String>,
    /// Names of the columns.
    pub columns: Vec<String>,
    /// The values of each row.
    pub rows: Vec<Vec<Value>>,
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use schemars::JsonSchema;
    use schemars::generate::SchemaSettings;
    use serde_json::json;

    use super::*;

    /// The schema of a whole document.
    fn schema<D: Document + JsonSchema>() -> (&'static str, String) {
        let generator = SchemaSettings::draft2020_12().for_serialize().into_generator();
        let mut schema = generator.into_root_schema_for::<D>().to_value();
        schema["title"] = D::KIND.into();
        let mut properties = Map::new();
        properties.insert("apiVersion".to_owned(), json!({"const": API_VERSION}));
        properties.insert("kind".to_owned(), json!({"const": D::KIND}));
        properties.extend(schema["properties"].as_object().cloned().unwrap());
        schema["properties"] = Value::Object(properties);
        let mut required = vec![json!("apiVersion"), json!("kind")];
        required.extend(schema["required"].as_array().cloned().unwrap());
        schema["required"] = Value::Array(required);
        (D::KIND, format!("{schema:#}\n"))
    }

    /// `UPDATE=1` rewrites the schemas.
    #[test]
    fn the_schemas_match_the_types() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/schemas");
        let schemas = [
            schema::<ClusterList>(),
            schema::<CommandOutcome>(),
            schema::<CommandFailure>(),
            schema::<History>(),
            schema::<Config>(),
            schema::<Dsn>(),
            schema::<Invitation>(),
            schema::<InvitationList>(),
            schema::<GeneratedFile>(),
            schema::<Version>(),
            schema::<QueryResults>(),
            schema::<BackupList>(),
            schema::<BackupDetails>(),
            schema::<Check>(),
            schema::<Diagnosis>(),
            schema::<Explanation>(),
            schema::<Forecast>(),
            schema::<EventRecord>(),
            schema::<PastExplanation>(),
            schema::<Incident>(),
            schema::<MigrationCheck>(),
            schema::<OperationList>(),
        ];
        let path = |kind: &str| directory.join(format!("{kind}.json"));
        if std::env::var_os("UPDATE").is_some() {
            let _ = std::fs::remove_dir_all(&directory);
            std::fs::create_dir_all(&directory).unwrap();
            schemas.iter().for_each(|(kind, text)| std::fs::write(path(kind), text).unwrap());
        }
        let kept = |kind: &str| std::fs::read_to_string(path(kind)).unwrap_or_default();
        let stale: Vec<&str> =
            schemas.iter().filter(|(kind, text)| kept(kind) != *text).map(|(kind, _)| *kind).collect();
        assert!(stale.is_empty(), "a document has changed: if that is meant, run this test with UPDATE=1: {stale:?}");
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), schemas.len(), "a schema file has no type");
    }

    /// Every key is required by the schema, because keys are always present.
    #[test]
    fn every_key_is_required() {
        fn check(place: &str, schema: &Value) {
            match schema {
                Value::Object(map) => {
                    if let Some(Value::Object(properties)) = map.get("properties") {
                        let required = map.get("required").and_then(Value::as_array).map_or(0, Vec::len);
                        assert_eq!(required, properties.len(), "{place}");
                    }
                    map.iter().for_each(|(key, value)| check(&format!("{place}/{key}"), value));
                }
                Value::Array(items) => items.iter().for_each(|item| check(place, item)),
                _ => {}
            }
        }
        for (kind, text) in
            [schema::<ClusterList>(), schema::<CommandOutcome>(), schema::<CommandFailure>(), schema::<QueryResults>()]
        {
            check(kind, &serde_json::from_str(&text).unwrap());
        }
    }
}
