//! The parameters that the cluster controls, not the single member: they come only from the dynamic configuration, and
//! most are passed on the server's command line. Some must not be lower on a standby than on its primary, or the
//! standby does not start (see "Hot Standby" in the manual of PostgreSQL).

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::finding::Finding;
use crate::merge::text;

use super::units;

/// A parameter that the cluster controls.
#[derive(Clone, Copy, Debug)]
pub struct ControlledParameter {
    /// As in `postgresql.conf`.
    pub name: &'static str,
    /// The value when none or an invalid one is configured. `None`: the value follows from the member's settings.
    pub default: Option<&'static str>,
    /// The first server version that supports the parameter, as in `server_version_num`.
    pub since: u32,
    /// Whether it is passed on the command line; otherwise it is written to the configuration file.
    pub on_command_line: bool,
    accepted: ValidValue,
}

#[derive(Clone, Copy, Debug)]
enum ValidValue {
    /// The value follows from the member's settings and cannot be configured.
    Never,
    WalLevel,
    True,
    Boolean,
    AtLeast(i64, Option<&'static str>),
}

/// All controlled parameters, in the order of the command line.
pub const CONTROLLED: [ControlledParameter; 15] = [
    entry("listen_addresses", None, 0, ValidValue::Never),
    entry("port", None, 0, ValidValue::Never),
    entry("cluster_name", None, 90_500, ValidValue::Never),
    entry("wal_level", Some("replica"), 0, ValidValue::WalLevel),
    entry("hot_standby", Some("on"), 0, ValidValue::True),
    entry("max_connections", Some("100"), 0, ValidValue::AtLeast(25, None)),
    entry("max_wal_senders", Some("10"), 0, ValidValue::AtLeast(3, None)),
    in_file(entry("wal_keep_segments", Some("8"), 0, ValidValue::AtLeast(1, None))),
    in_file(entry("wal_keep_size", Some("128MB"), 130_000, ValidValue::AtLeast(16, Some("MB")))),
    entry("max_prepared_transactions", Some("0"), 0, ValidValue::AtLeast(0, None)),
    entry("max_locks_per_transaction", Some("64"), 0, ValidValue::AtLeast(32, None)),
    entry("track_commit_timestamp", Some("off"), 90_500, ValidValue::Boolean),
    entry("max_replication_slots", Some("10"), 90_400, ValidValue::AtLeast(4, None)),
    entry("max_worker_processes", Some("8"), 90_400, ValidValue::AtLeast(2, None)),
    entry("wal_log_hints", Some("on"), 90_400, ValidValue::Boolean),
];

const fn entry(
    name: &'static str,
    default: Option<&'static str>,
    since: u32,
    accepted: ValidValue,
) -> ControlledParameter {
    ControlledParameter { name, default, since, on_command_line: true, accepted }
}

const fn in_file(entry: ControlledParameter) -> ControlledParameter {
    ControlledParameter { on_command_line: false, ..entry }
}

/// The controlled parameter with this name, in any case. `None`: the parameter is not controlled.
pub fn controlled(name: &str) -> Option<&'static ControlledParameter> {
    CONTROLLED.iter().find(|entry| entry.name.eq_ignore_ascii_case(name))
}

/// Whether the cluster controls the parameter; a value in a member's file is ignored then.
pub fn is_controlled(name: &str) -> bool {
    controlled(name).is_some()
}

impl ControlledParameter {
    /// The configured value as passed to the server. `None`: it is invalid.
    pub(crate) fn accept(&self, value: &Value) -> Option<String> {
        let text = parameter_text(value)?;
        match self.accepted {
            ValidValue::Never => None,
            ValidValue::WalLevel => {
                let level = text.to_lowercase();
                ["hot_standby", "replica", "logical"].contains(&level.as_str()).then_some(level)
            }
            ValidValue::True => (units::boolean(&text) == Some(true)).then_some(text),
            ValidValue::Boolean => units::boolean(&text).map(|_| text),
            ValidValue::AtLeast(minimum, unit) => {
                let number = units::integer(&text, unit).filter(|number| *number >= minimum)?;
                // A plain number is normalised (`0x64` becomes `100`); a value with a unit stays as written.
                Some(units::integer(&text, None).map_or(text, |_| number.to_string()))
            }
        }
    }
}

/// The text of a parameter's value, with booleans as `on` and `off`. `None` for null, lists and mappings.
pub(crate) fn parameter_text(value: &Value) -> Option<String> {
    match value {
        Value::Null | Value::Array(_) | Value::Object(_) => None,
        Value::Bool(true) => Some("on".to_owned()),
        Value::Bool(false) => Some("off".to_owned()),
        other => Some(text(other)),
    }
}

/// The finding for a parameter that is configured although it follows from the member's settings.
pub(crate) fn derived(name: &str) -> Finding {
    let path = format!("postgresql.parameters.{name}");
    let message =
        format!("`{path}` has no effect: it follows from `postgresql.listen` or `scope` in the member's file");
    Finding::warning(path, message)
}

/// The controlled parameters from `postgresql.parameters` in the dynamic configuration, with defaults. Contains
/// `wal_keep_*` only when configured, because the name depends on the server version: see [`for_version`].
pub fn with_defaults(configured: &Map<String, Value>, findings: &mut Vec<Finding>) -> BTreeMap<String, String> {
    let mut parameters = BTreeMap::new();
    for entry in CONTROLLED.iter().filter(|entry| entry.on_command_line) {
        if let Some(default) = entry.default {
            parameters.insert(entry.name.to_owned(), default.to_owned());
        }
    }
    for (name, value) in configured {
        let Some(entry) = controlled(name) else { continue };
        let Some(default) = entry.default else {
            findings.extend((!value.is_null()).then(|| derived(name)));
            continue;
        };
        match entry.accept(value) {
            Some(accepted) => {
                parameters.insert(entry.name.to_owned(), accepted);
            }
            None => {
                let message =
                    format!("postgresql parameter {name}={} failed validation, defaulting to {default}", text(value));
                findings.push(Finding::warning(format!("postgresql.parameters.{name}"), message));
            }
        }
    }
    parameters
}

/// Adapts parameters to a server version (`server_version_num`; the major version is enough). Removes controlled
/// parameters that the version does not support, and converts `wal_level` and `wal_keep_*`.
pub fn for_version(wanted: &BTreeMap<String, String>, version: u32) -> BTreeMap<String, String> {
    let mut parameters = wanted.clone();
    if let Some(level) = parameters.get_mut("wal_level") {
        match (level.as_str(), version >= 90_600) {
            ("hot_standby", true) => *level = "replica".to_owned(),
            ("replica", false) => *level = "hot_standby".to_owned(),
            _ => {}
        }
    }
    let segments = parameters.get("wal_keep_segments").and_then(|value| units::integer(value, None));
    let megabytes = parameters.get("wal_keep_size").and_then(|value| units::integer(value, Some("MB")));
    if version >= 130_000 {
        parameters.remove("wal_keep_segments");
        if megabytes.is_none() {
            let size = format!("{}MB", segments.unwrap_or(8).saturating_mul(16));
            parameters.insert("wal_keep_size".to_owned(), size);
        }
    } else {
        parameters.remove("wal_keep_size");
        if segments.is_none() {
            let segments = megabytes.map_or(8, |size| size.saturating_add(8) / 16);
            parameters.insert("wal_keep_segments".to_owned(), segments.to_string());
        }
    }
    parameters.retain(|name, _| controlled(name).is_none_or(|entry| version >= entry.since));
    parameters
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(configured: Value) -> (BTreeMap<String, String>, Vec<String>) {
        let mut findings = Vec::new();
        let parameters = with_defaults(configured.as_object().unwrap(), &mut findings);
        (parameters, findings.into_iter().map(|finding| finding.message).collect())
    }

    #[test]
    fn defaults_without_wal_keep() {
        let (parameters, findings) = read(json!({"work_mem": "4MB"}));
        assert!(findings.is_empty());
        assert_eq!(parameters["max_connections"], "100");
        assert_eq!(parameters["wal_log_hints"], "on");
        assert!(!parameters.contains_key("wal_keep_size") && !parameters.contains_key("work_mem"));
        assert!(!parameters.contains_key("port"));
    }

    #[test]
    fn values_are_validated_and_normalised() {
        let (parameters, findings) = read(json!({
            "max_connections": "0x64", "max_wal_senders": 2, "wal_level": "LOGICAL", "hot_standby": false,
            "wal_keep_size": "1GB", "track_commit_timestamp": true, "port": 1, "max_worker_processes": null,
        }));
        assert_eq!(parameters["max_connections"], "100");
        assert_eq!(parameters["max_wal_senders"], "10");
        assert_eq!(parameters["wal_level"], "logical");
        assert_eq!(parameters["hot_standby"], "on");
        assert_eq!(parameters["wal_keep_size"], "1GB");
        assert_eq!(parameters["track_commit_timestamp"], "on");
        assert_eq!(
            findings,
            [
                "postgresql parameter max_wal_senders=2 failed validation, defaulting to 10",
                "postgresql parameter hot_standby=False failed validation, defaulting to on",
                &derived("port").message,
                "postgresql parameter max_worker_processes=None failed validation, defaulting to 8",
            ]
        );
    }

    #[test]
    fn parameters_are_adapted_to_the_version() {
        let fitted = |wanted: Value, version| for_version(&read(wanted).0, version);
        assert_eq!(fitted(json!({}), 150_004)["wal_keep_size"], "128MB");
        assert_eq!(fitted(json!({"wal_keep_segments": 10}), 150_004)["wal_keep_size"], "160MB");
        assert!(!fitted(json!({"wal_keep_segments": 10}), 150_004).contains_key("wal_keep_segments"));
        assert_eq!(fitted(json!({"wal_keep_size": "100MB"}), 120_000)["wal_keep_segments"], "6");
        assert_eq!(fitted(json!({}), 90_500)["wal_level"], "hot_standby");
        assert_eq!(fitted(json!({"wal_level": "hot_standby"}), 90_600)["wal_level"], "replica");
        assert!(!fitted(json!({}), 90_400).contains_key("track_commit_timestamp"));
    }
}
