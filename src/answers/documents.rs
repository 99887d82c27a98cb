//! The documents of `-f json` and `-f yaml`. These types are a stable interface for scripts.
//!
//! Every key is always present; an unknown value is `null`. The names of numbers contain the unit. The schemas in
//! `tests/fixtures/schemas` are generated from these types and their comments, and a test compares them. So a review
//! shows each change of a document as a change of its schema.

use serde::Serialize;
use serde_json::{Map, Value};

use super::view::ShownRole;
use pgherd_cluster::access::AccessRole;
use pgherd_cluster::fleet::HostPhase;

mod answers;
mod backups;
mod citus;
mod events;
mod links;
mod members;
mod migration;
mod operations;
mod outcomes;
mod two_sites;

pub use answers::{
    ChanceWord, Check, ConditionEntry, Diagnosis, Excluded, Explanation, FaultCost, FaultWord, Forecast, HealthFinding,
    MemberChance, RequirementCheck, RequirementVerdict, RequirementWord, RunbookEntry, RunbookList, Severity,
};
pub use backups::{BackupDetails, BackupEntry, BackupList, ConsistentPointEntry, RestorePointEntry};
pub use citus::{GroupEntry, GroupList, GroupStateWord};
pub use events::{EventRecord, Incident, IncidentStep, PastExplanation, Topology, utc};
pub use links::{
    LinkComparison, LinkEntry, LinkList, LinkRemark, LinkSideEntry, LinkStateWord, RowDifference, TableDifference,
};
pub use members::{
    Archiving, BackupHealth, Cluster, ClusterList, Copying, Member, PendingReason, ScheduledRestart,
    ScheduledSwitchover, SourceWord, Synchronous,
};
pub use migration::{CheckedFile, MigrationCheck};
pub use operations::{OperationEntry, OperationList, RecordedLeaderChange};
pub use outcomes::{CommandFailure, CommandOutcome, MemberOutcome};
pub use two_sites::{SiteChangeEntry, TwoSites};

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

/// The timeline history of a cluster: `history`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct History {
    /// The cluster.
    pub cluster: String,
    /// The oldest first.
    pub history: Vec<HistoryEntry>,
    /// With two sites: the last five changes of the one that writes, the oldest first.
    pub site_changes: Vec<SiteChangeEntry>,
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
    /// `dcs`, `network` or `unknown`.
    pub cause: Option<String>,
    /// ID of the operation, for `op show`.
    pub operation: Option<String>,
    /// Who requested the change; null if the members decided on it.
    pub actor: Option<String>,
    /// The reason that the operator gave.
    pub comment: Option<String>,
    /// How long no server accepted writes.
    pub write_pause_seconds: Option<f64>,
    /// That time is an estimate, because the old leader has not reported when its writes ended.
    pub write_pause_is_estimate: bool,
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

/// The machines of a fleet, as its record has them: `fleet status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Fleet {
    /// The cluster.
    pub cluster: String,
    /// The least number of machines.
    pub size: usize,
    /// The number of hosts that lead or stream, and are not silent.
    pub ready: usize,
    /// What `--check` demands.
    pub is_whole: bool,
    /// It rises with each recovery; 0 before the first machine has begun.
    pub generation: u64,
    /// The host that leads; null if none reports that.
    pub leader: Option<String>,
    /// The hosts that are not forgotten, by name.
    pub hosts: Vec<FleetHost>,
}

impl Document for Fleet {
    const KIND: &'static str = "Fleet";
}

/// A machine of a fleet, as it has last described itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FleetHost {
    /// That of its member, too.
    pub name: String,
    /// Address and port of its REST API; null while it has no member.
    pub api: Option<String>,
    /// What its member does.
    pub phase: HostPhase,
    /// The age of its report in seconds, by its own clock and that of this host.
    pub age_seconds: i64,
    /// Whether it has missed its last reports.
    pub is_silent: bool,
    /// What it does or waits for; empty if all is well.
    pub activity: String,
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

/// The named logins of the REST API: `login list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LoginList {
    /// The cluster.
    pub cluster: String,
    /// The logins, oldest first.
    pub logins: Vec<LoginEntry>,
}

impl Document for LoginList {
    const KIND: &'static str = "LoginList";
}

/// A login, without its password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LoginEntry {
    /// Its user name.
    pub name: String,
    /// What it may do.
    pub role: AccessRole,
    /// When it was issued.
    pub issued_at: Option<String>,
    /// The login that has issued it.
    pub issuer: String,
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
        let directory = Path::new(pgherd_testing::ROOT).join("tests/fixtures/schemas");
        let schemas = [
            schema::<ClusterList>(),
            schema::<CommandOutcome>(),
            schema::<CommandFailure>(),
            schema::<History>(),
            schema::<Config>(),
            schema::<Dsn>(),
            schema::<Fleet>(),
            schema::<Invitation>(),
            schema::<InvitationList>(),
            schema::<LoginList>(),
            schema::<GroupList>(),
            schema::<LinkList>(),
            schema::<LinkComparison>(),
            schema::<RunbookList>(),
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
