//! The section `citus`, and the settings that follow from it.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::parameters::units;
use super::reader::Section;
use pgherd_cluster::citus::COORDINATOR;

pub mod logins;
pub mod new_member;

const LIBRARY: &str = "citus";
const LIBRARIES: &str = "shared_preload_libraries";
const PREPARED: &str = "max_prepared_transactions";

/// The timer with which Citus recovers prepared transactions. It is off, and the agents recover them: Citus would also
/// ask a standby, which shows none, and then forget which of them are to be committed.
pub const RECOVERY_INTERVAL: &str = "citus.recover_2pc_interval";

/// Whether this parameter can send the statements to the workers' standbys. Citus then refuses all writes to shards.
pub(super) fn chooses_standbys(name: &str) -> bool {
    name.eq_ignore_ascii_case("citus.use_secondary_nodes")
}

/// The place of a member in a Citus cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CitusConfig {
    /// 0 is the coordinator.
    pub group: u32,
    /// The databases with the extension; at least one.
    pub databases: Vec<String>,
    /// See [`logins`].
    pub trusts_certificates: bool,
}

impl CitusConfig {
    /// Like Patroni, accepts the section only with a group and a database. `top`: the whole file.
    pub(super) fn read(top: &Section<'_>) -> Option<Self> {
        let section = top.section("citus");
        section.map().filter(|map| !map.is_empty())?;
        let group = match section.value("group") {
            Some(Value::String(digits)) => digits.trim().parse().ok(),
            other => other.and_then(Value::as_u64).and_then(|group| u32::try_from(group).ok()),
        };
        let listed = section.value("databases").and_then(Value::as_array).into_iter().flatten();
        let mut databases: Vec<String> = Vec::new();
        for name in section.value("database").into_iter().chain(listed).filter_map(Value::as_str) {
            if !name.is_empty() && !databases.iter().any(|known| known == name) {
                databases.push(name.to_owned());
            }
        }
        // Citus stores the number as an `int4`.
        let group = group.filter(|group| i32::try_from(*group).is_ok() && !databases.is_empty());
        if group.is_none() {
            let needs = "`group`, a number from 0, and `database`, a name (or `databases`, a list of names)";
            top.warn("citus", format!("the section citus is ignored, because it needs {needs}"));
        }
        Some(Self { group: group?, databases, trusts_certificates: section.flag("trust_certificates", false) })
    }

    /// Whether this group routes the statements to the others.
    pub fn is_coordinator(&self) -> bool {
        self.group == COORDINATOR
    }

    /// The default name in a backup repository. Each group has data of its own.
    pub fn stanza(&self, scope: &str) -> String {
        stanza_of(scope, self.group)
    }
}

/// The same for any group.
pub fn stanza_of(scope: &str, group: u32) -> String {
    format!("{scope}-{group}")
}

/// Makes quorum mode the default of a new group: a commit that only one group loses breaks a distributed transaction.
pub(super) fn set_first_settings(dynamic: &mut Map<String, Value>) {
    dynamic.entry("synchronous_mode").or_insert_with(|| "quorum".into());
}

/// Sets the parameters that Citus needs. `own_host`: where the agent reaches its server.
pub(super) fn set_parameters(parameters: &mut BTreeMap<String, String>, own_host: &str) {
    let mut take = |name: &str| {
        let spelling = parameters.keys().find(|known| known.eq_ignore_ascii_case(name))?.clone();
        parameters.remove(&spelling)
    };
    take("citus.local_hostname");
    take(RECOVERY_INTERVAL);
    let others = take(LIBRARIES).unwrap_or_default();
    let others = others.split(',').map(str::trim).filter(|name| !name.is_empty() && name.trim_matches('"') != LIBRARY);
    // Citus refuses to be loaded after another library.
    parameters.insert(LIBRARIES.to_owned(), Vec::from_iter(std::iter::once(LIBRARY).chain(others)).join(","));
    let number = |name: &str| parameters.get(name).and_then(|text| units::integer(text, None));
    if let (Some(0), Some(connections)) = (number(PREPARED), number("max_connections")) {
        parameters.insert(PREPARED.to_owned(), connections.saturating_mul(2).to_string());
    }
    // Shards move by logical replication.
    parameters.insert("wal_level".to_owned(), "logical".to_owned());
    parameters.insert("citus.local_hostname".to_owned(), own_host.to_owned());
    parameters.insert(RECOVERY_INTERVAL.to_owned(), "-1".to_owned());
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::by_role::SettingsRole;
    use crate::{LocalConfig, PostgresConfig, merge};

    fn read(more: &Value) -> (LocalConfig, Vec<String>) {
        let postgresql = json!({"listen": "10.0.0.1:5432", "data_dir": "/d"});
        let file = json!({"scope": "demo", "name": "n", "restapi": {"listen": "h:1"}, "postgresql": postgresql});
        let mut file = file.as_object().unwrap().clone();
        merge::patch(&mut file, more.as_object().unwrap());
        let (local, findings) = LocalConfig::from_document(file).unwrap();
        (local, findings.into_iter().map(|it| it.path).filter(|path| path.starts_with("citus")).collect())
    }

    #[test]
    fn the_section_counts_with_a_group_and_a_database_and_is_reported_otherwise() {
        type Read = Option<(u32, &'static [&'static str])>;
        let cases: [(Value, Read); 9] = [
            (json!({"group": 1, "database": "app"}), Some((1, &["app"]))),
            (json!({"group": "2", "database": "app"}), Some((2, &["app"]))),
            (json!({"group": 0, "databases": ["app", "shop", "app"]}), Some((0, &["app", "shop"]))),
            (json!({"group": 0, "database": "app", "databases": ["shop"]}), Some((0, &["app", "shop"]))),
            (json!({"group": 0, "databases": []}), None),
            (json!({"group": 0, "database": ""}), None),
            (json!({"group": -1, "database": "app"}), None),
            (json!({"group": 1_u64 << 31, "database": "app"}), None),
            (json!({"database": "app"}), None),
        ];
        for (section, expected) in cases {
            let (local, warnings) = read(&json!({"citus": section}));
            let found =
                local.citus.as_ref().map(|it| (it.group, Vec::from_iter(it.databases.iter().map(String::as_str))));
            assert_eq!(found, expected.map(|(group, names)| (group, names.to_vec())), "{section}");
            assert_eq!(warnings.is_empty(), expected.is_some(), "{section}");
        }
    }

    #[test]
    fn a_primary_never_reads_from_standbys() {
        let name = "citus.use_secondary_nodes";
        for (key, expected) in [
            ("parameters", ["never", "always", "always"]),
            ("parameters_primary", ["never", "", ""]),
            ("parameters_replica", ["", "always", ""]),
        ] {
            let file = json!({"citus": {"group": 0, "database": "app"}, "postgresql": {key: {name: "always"}}});
            let config = PostgresConfig::build(&read(&file).0, &Map::new()).unwrap().0;
            let found = SettingsRole::ALL.map(|role| config.in_role(role).parameters.remove(name).unwrap_or_default());
            assert_eq!(found, expected, "{key}");
        }
    }

    #[test]
    fn a_group_gets_its_parameters_its_stanza_and_quorum_mode() {
        let backup = json!({"engine": "pgbackrest", "repository": "/b"});
        let (local, _) = read(&json!({"citus": {"group": 3, "database": "app"}, "backup": backup, "bootstrap": {}}));
        assert_eq!(local.backup.as_ref().unwrap().stanza, "demo-3");
        assert_eq!(local.bootstrap.as_ref().unwrap().dcs["synchronous_mode"], "quorum");
        let cases = [
            (json!({}), ["citus", "200", "logical", "10.0.0.1"]),
            (
                json!({"Shared_Preload_Libraries": "pg_cron, citus", "max_connections": 30, "wal_level": "replica"}),
                ["citus,pg_cron", "60", "logical", "10.0.0.1"],
            ),
            (
                json!({"max_prepared_transactions": 7, "Citus.Recover_2PC_Interval": 5}),
                ["citus", "7", "logical", "10.0.0.1"],
            ),
        ];
        for (parameters, expected) in cases {
            let of_role = json!({"work_mem": "8MB"});
            let dynamic = json!({"postgresql": {"parameters": parameters, "parameters_primary": of_role}});
            let config = PostgresConfig::build(&local, dynamic.as_object().unwrap()).unwrap().0;
            let names = [LIBRARIES, PREPARED, "wal_level", "citus.local_hostname"];
            assert_eq!(names.map(|name| config.parameters[name].as_str()), expected, "{parameters}");
            let timers = config.parameters.iter().filter(|(name, _)| name.eq_ignore_ascii_case(RECOVERY_INTERVAL));
            assert_eq!(Vec::from_iter(timers.map(|(_, value)| value)), ["-1"], "{parameters}");
        }
        let plain = PostgresConfig::build(&read(&json!({})).0, &Map::new()).unwrap().0;
        assert_eq!((plain.parameters.get(LIBRARIES), plain.parameters[PREPARED].as_str()), (None, "0"));
    }
}
