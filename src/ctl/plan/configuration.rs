//! Changes and checks a dynamic configuration, for `edit-config`. Pure.

use serde_json::{Map, Value};

use crate::cluster::config_change;
use crate::config::difflib::close_match;
use crate::config::parameters::{self, ParameterCheck, ParameterEffect};
use crate::config::postgresql::LOCAL_ONLY;
use crate::config::{Dynamic, TimingLimits, places};

/// Prefix of PostgreSQL parameters, whose names may contain dots.
const PARAMETERS_PREFIX: &str = "postgresql.parameters.";

/// Sets the value at a path such as `postgresql.parameters.work_mem`. Null removes the value, and also the objects that
/// are empty after that.
pub(crate) fn with_setting(document: Map<String, Value>, path: &str, value: Value) -> Map<String, Value> {
    set(document, &path_names(path), value)
}

/// The names of the sections on the path, and of the setting.
fn path_names(path: &str) -> Vec<&str> {
    match path.strip_prefix(PARAMETERS_PREFIX) {
        Some(parameter) => vec!["postgresql", "parameters", parameter],
        None => path.split('.').collect(),
    }
}

fn set(mut document: Map<String, Value>, path: &[&str], value: Value) -> Map<String, Value> {
    let Some((first, rest)) = path.split_first() else { return document };
    if rest.is_empty() {
        if value.is_null() {
            document.shift_remove(*first);
        } else {
            document.insert((*first).to_owned(), value);
        }
        return document;
    }
    let inner = match document.get_mut(*first) {
        Some(Value::Object(inner)) => std::mem::take(inner),
        _ => Map::new(),
    };
    let inner = set(inner, rest, value);
    if inner.is_empty() {
        document.shift_remove(*first);
    } else {
        document.insert((*first).to_owned(), Value::Object(inner));
    }
    document
}

/// The top-level settings that Patroni or pgherd reads. Others are stored but have no effect.
pub(crate) const KNOWN_SETTINGS: [&str; 30] = [
    "backup",
    "check_timeline",
    "failsafe_mode",
    "fast_failover",
    "ignore_slots",
    "loop_wait",
    "master_start_timeout",
    "master_stop_timeout",
    "max_timelines_history",
    "maximum_lag_on_failover",
    "maximum_lag_on_syncnode",
    "member_slots_ttl",
    "pause",
    "pause_until",
    "permanent_replication_slots",
    "permanent_slots",
    "poolers",
    "postgresql",
    "primary_race_backoff",
    "primary_start_timeout",
    "primary_stop_timeout",
    "retry_timeout",
    "slots",
    "standby_cluster",
    "stop_timeout",
    "synchronous_mode",
    "synchronous_mode_strict",
    "synchronous_node_count",
    "ttl",
    "upgrade",
];

/// The known settings of two sections, and whether the list is complete. `postgresql` may contain sections with any
/// name (custom replica creation methods), so there only names similar to a known one are reported.
const KNOWN_IN_SECTIONS: [(&str, bool, &[&str]); 2] = [
    (
        "postgresql",
        false,
        &[
            "authentication",
            "basebackup",
            "bin_dir",
            "bin_name",
            "callbacks",
            "config_dir",
            "connect_address",
            "create_replica_methods",
            "custom_conf",
            "data_dir",
            "database",
            "keep_failed_copies",
            "keep_failed_size",
            "listen",
            "parameters",
            "pg_ctl_timeout",
            "pg_hba",
            "pg_ident",
            "pgpass",
            "pre_promote",
            "proxy_address",
            "recovery_conf",
            "remove_data_directory_on_diverged_timelines",
            "remove_data_directory_on_rewind_failure",
            "use_pg_rewind",
            "use_slots",
            "use_unix_socket",
            "use_unix_socket_repl",
        ],
    ),
    (
        "standby_cluster",
        true,
        &[
            "archive_cleanup_command",
            "create_replica_methods",
            "host",
            "port",
            "primary_slot_name",
            "recovery_min_apply_delay",
            "restore_command",
            "use_member_name",
        ],
    ),
];

/// The paths of new settings that have no effect, each with a similar known setting if there is one.
pub(crate) fn unknown_settings(before: &Value, after: &Value) -> Vec<(String, Option<String>)> {
    let mut unknown = unknown_in("", before, after, &KNOWN_SETTINGS, true);
    for (section, is_complete, known) in KNOWN_IN_SECTIONS {
        let (before, after) = (before.get(section).unwrap_or(&Value::Null), after.get(section).unwrap_or(&Value::Null));
        unknown.extend(unknown_in(&format!("{section}."), before, after, known, is_complete));
    }
    unknown
}

fn unknown_in(
    prefix: &str,
    before: &Value,
    after: &Value,
    known: &[&str],
    is_complete: bool,
) -> Vec<(String, Option<String>)> {
    let Some(after) = after.as_object() else { return Vec::new() };
    let names: Vec<String> = known.iter().map(|name| (*name).to_owned()).collect();
    let is_new = |name: &str| before.get(name).is_none() && !known.contains(&name);
    let similar = |name: &str| {
        let is_parameter = || {
            MAJOR_VERSIONS.flat_map(|major| parameters::known(major * 10_000)).any(|it| it.eq_ignore_ascii_case(name))
        };
        match ["", "postgresql."].contains(&prefix) && is_parameter() {
            true => Some(format!("postgresql.parameters.{name}")),
            false => close_match(name, &names).map(|similar| format!("{prefix}{similar}")),
        }
    };
    let new =
        after.iter().filter(|(name, _)| is_new(name)).map(|(name, value)| (name, value.is_object(), similar(name)));
    let reported = new.filter(|(_, is_section, similar)| is_complete || (!is_section && similar.is_some()));
    reported.map(|(name, _, similar)| (format!("{prefix}{name}"), similar)).collect()
}

/// The major versions of PostgreSQL for which a parameter may be valid.
const MAJOR_VERSIONS: std::ops::RangeInclusive<u32> = 12..=18;

/// Some parameters exist only since a minor version. This one is newer than all of them.
const NEWEST_MINOR: u32 = 98;

/// How a finding begins if Patroni rejects the whole configuration because of it.
const REJECTED: &str = "Exception when setting dynamic_configuration: ";

/// New values because of which a member that runs Patroni would apply no change of the configuration any more, as
/// messages.
pub(crate) fn rejected_by_patroni(before: &Value, after: &Value) -> Vec<String> {
    let found = |document: &Value| {
        let document = document.as_object().cloned().unwrap_or_default();
        let before = Dynamic { limits: TimingLimits::Patroni, ..Dynamic::default() };
        let findings = before.after(&document).1.into_iter().map(|finding| finding.message);
        findings.filter_map(|message| Some(message.strip_prefix(REJECTED)?.to_owned())).collect::<Vec<String>>()
    };
    let old = found(before);
    found(after).into_iter().filter(|message| !old.contains(message)).collect()
}

/// New values that the members would reject or adjust, as messages.
pub(crate) fn unusable_settings(before: &Value, after: &Value, limits: TimingLimits) -> Vec<String> {
    let found = |document: &Value| {
        let document = document.as_object().cloned().unwrap_or_default();
        Dynamic { limits, ..Dynamic::default() }.after(&document).1
    };
    let old = found(before);
    let new = found(after).into_iter().filter(|finding| !old.contains(finding)).map(|finding| {
        // The finding contains Patroni's log message. Keep only the part about the value.
        let message = finding.message.trim_start_matches(REJECTED);
        message.trim_end_matches(", adjusting...").to_owned()
    });
    let of_one_member = LOCAL_ONLY.into_iter().filter(|name| {
        let value = |document: &Value| document.get("postgresql")?.get(*name).cloned();
        value(after).is_some() && value(after) != value(before)
    });
    let of_one_member = of_one_member.map(|name| {
        format!("`postgresql.{name}` has no effect here, because it differs between members: write it to their files")
    });
    let old = postgres_parameters(before);
    let changed = postgres_parameters(after).into_iter().filter(|(name, value)| old.get(name) != Some(value));
    let parameters = changed.filter_map(|(name, value)| unusable_parameter(&name, &value));
    new.chain(of_one_member).chain(parameters).collect()
}

/// When the changes take effect, one sentence for each kind of change. `cluster` is its name, for the command that
/// restarts the members. Unknown settings are left out, because they have no effect.
pub(crate) fn effects(cluster: &str, before: &Value, after: &Value) -> Vec<String> {
    let (mut restart, mut at_once, mut extension) = (Vec::new(), Vec::new(), Vec::new());
    let unknown: Vec<String> = unknown_settings(before, after).into_iter().map(|(name, _)| name).collect();
    let others = config_change::changes(&without_parameters(before), &without_parameters(after));
    let is_unknown = |name: &String| unknown.iter().any(|unknown| name == unknown);
    at_once.extend(others.iter().map(|change| change.name()).filter(|name| !is_unknown(name)));
    let wanted = postgres_parameters(after);
    for change in config_change::changes(&postgres_parameters(before), &wanted) {
        let name = change.name();
        // No version has this parameter, or none accepts the value.
        if wanted.get(&name).is_some_and(|value| unusable_parameter(&name, value).is_some()) {
            continue;
        }
        match parameters::effect(&name) {
            ParameterEffect::Restart => restart.push(name),
            ParameterEffect::ReloadSince(version) => {
                restart.push(format!("{name} (from PostgreSQL {version} on: at once)"));
            }
            ParameterEffect::Reload => at_once.push(name),
            ParameterEffect::Extension => extension.push(name),
        }
    }
    let mut sentences = Vec::new();
    if !restart.is_empty() {
        sentences.push(format!("Takes effect after `pgherdctl roll {cluster}`: {}", restart.join(", ")));
    }
    if !extension.is_empty() {
        let names = extension.join(", ");
        sentences.push(format!("Takes effect at once or after a restart, as the extension requires: {names}"));
    }
    if !at_once.is_empty() {
        sentences.push(format!("Takes effect at once: {}", at_once.join(", ")));
    }
    sentences
}

fn postgres_parameters(document: &Value) -> Map<String, Value> {
    let found = document.pointer("/postgresql/parameters").and_then(Value::as_object);
    found.cloned().unwrap_or_default()
}

fn without_parameters(document: &Value) -> Map<String, Value> {
    let mut document = document.as_object().cloned().unwrap_or_default();
    // The section exists in both documents then, so that its settings are compared one by one.
    let postgresql = document.entry("postgresql").or_insert_with(|| Map::new().into());
    if let Value::Object(section) = postgresql {
        section.shift_remove("parameters");
    }
    document
}

/// The problem with a PostgreSQL parameter; `None` if any supported version accepts it, because the version of the
/// members is not known here.
fn unusable_parameter(name: &str, value: &Value) -> Option<String> {
    let text = match value {
        Value::Null => return None,
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    if let Some(problem) = places::problem_in_shared(name, value) {
        return Some(problem);
    }
    let results = MAJOR_VERSIONS.rev().map(|major| parameters::check(name, &text, major * 10_000 + NEWEST_MINOR));
    let mut warning = None;
    for result in results {
        match result {
            ParameterCheck::Accepted => return None,
            ParameterCheck::Adjusted { warning: text, .. } | ParameterCheck::Removed { warning: text } => {
                warning.get_or_insert(text);
            }
            ParameterCheck::Unknown if parameters::is_recovery_parameter(name) => return None,
            ParameterCheck::Unknown => {}
        }
    }
    let newest = MAJOR_VERSIONS.end() * 10_000 + NEWEST_MINOR;
    let unknown = || {
        let names: Vec<String> = parameters::known(newest).map(str::to_owned).collect();
        let meant = close_match(name, &names).map(|like| format!("; did you mean `{like}`?")).unwrap_or_default();
        format!("`postgresql.parameters.{name}` is not a known parameter, so it has no effect{meant}")
    };
    Some(warning.unwrap_or_else(unknown))
}

/// The warning for a setting that is to be removed and does not exist, with a similar one if there is one. `None` if
/// the setting exists.
pub(crate) fn missing_setting(document: &Map<String, Value>, path: &str) -> Option<String> {
    let (mut section, mut walked) = (document, String::new());
    for part in path_names(path) {
        let Some(value) = section.get(part) else {
            let names: Vec<String> = section.keys().cloned().collect();
            let like = close_match(part, &names).map(|like| format!("; did you mean `{walked}{like}`?"));
            return Some(format!("`{path}` is not set, so it cannot be removed{}", like.unwrap_or_default()));
        };
        walked.push_str(&format!("{part}."));
        match value {
            Value::Object(inner) => section = inner,
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn map(value: Value) -> Map<String, Value> {
        value.as_object().cloned().unwrap()
    }

    #[test]
    fn settings_create_and_remove_objects() {
        let document = with_setting(Map::new(), "a.b.c", json!(1));
        assert_eq!(Value::Object(document.clone()), json!({ "a": { "b": { "c": 1 } } }));
        assert_eq!(Value::Object(with_setting(document, "a.b.c", Value::Null)), json!({}));
        let document = with_setting(Map::new(), "postgresql.parameters.my.guc", json!("x"));
        assert_eq!(Value::Object(document), json!({ "postgresql": { "parameters": { "my.guc": "x" } } }));
        assert_eq!(Value::Object(with_setting(map(json!({ "a": 1 })), "a.b", json!(2))), json!({ "a": { "b": 2 } }));
    }

    #[test]
    fn a_wrong_type_makes_patroni_reject_the_configuration() {
        assert_eq!(rejected_by_patroni(&json!({}), &json!({ "loop_wait": "fast" })).len(), 1);
        assert!(
            rejected_by_patroni(&json!({ "loop_wait": "fast" }), &json!({ "loop_wait": "fast", "ttl": 30 })).is_empty()
        );
        assert!(rejected_by_patroni(&json!({}), &json!({ "loop_wait": 5 })).is_empty());
    }

    #[test]
    fn unknown_settings_are_found() {
        let found = unknown_settings(&json!({ "old": 1 }), &json!({ "old": 1, "ttl": 1, "lop_wait": 2, "zz": 3 }));
        assert_eq!(found, [("lop_wait".to_owned(), Some("loop_wait".to_owned())), ("zz".to_owned(), None)]);
        let after = json!({"postgresql": {"use_slot": true, "pgbackrest": {"command": "x"}, "wal": 5}});
        let meant = Some("postgresql.use_slots".to_owned());
        assert_eq!(unknown_settings(&json!({}), &after), [("postgresql.use_slot".to_owned(), meant)]);
        let found = unknown_settings(&json!({}), &json!({"standby_cluster": {"host": "h", "zz": 1}}));
        assert_eq!(found, [("standby_cluster.zz".to_owned(), None)]);
    }

    #[test]
    fn rejected_values_are_reported() {
        let problems = |after: Value, limits| unusable_settings(&json!({"loop_wait": "x"}), &after, limits);
        let for_pgherd = |after| problems(after, TimingLimits::Pgherd);
        for (after, words) in [
            (json!({"ttl": "abc"}), "ttl='abc' is not an integer"),
            (json!({"ttl": 30, "loop_wait": 0}), "loop_wait=0 can't be smaller than 1"),
            (json!({"ttl": 20, "retry_timeout": 15}), "Violated the rule"),
            (json!({"maximum_lag_on_failover": "much"}), "maximum_lag_on_failover"),
            (json!({"postgresql": 5}), "postgresql is not a mapping"),
            (json!({"postgresql": {"parameters": {"work_mem": "a lot"}}}), "work_mem"),
            (json!({"postgresql": {"parameters": {"max_connections": 0}}}), "max_connections"),
            (json!({"postgresql": {"parameters": {"work_men": "1MB"}}}), "did you mean `work_mem`?"),
            (json!({"postgresql": {"parameters": {"data_directory": "/data/n1"}}}), "(postgresql.data_dir)"),
            (json!({"postgresql": {"parameters": {"hba_file": "/data/n1/pg_hba.conf"}}}), "the file of each member"),
            (json!({"postgresql": {"data_dir": "/data/n1"}}), "`postgresql.data_dir` has no effect here"),
        ] {
            let found = for_pgherd(after.clone());
            assert!(found.len() == 1 && found[0].contains(words), "{after}: {found:?}");
        }
        for fine in [
            json!({"ttl": 6, "retry_timeout": 1, "loop_wait": 1}),
            json!({"loop_wait": "x"}),
            json!({"postgresql": {"parameters": {"hba_file": "my.conf", "unix_socket_directories": "/run/postgresql"}}}),
            json!({"postgresql": {"parameters": {"work_mem": "8MB", "my.guc": 1, "wal_keep_segments": 8, "log_statement": null}}}),
            json!({"postgresql": {"parameters": {"restore_command": "cp %f %p", "hot_standby": "on"}}}),
            json!({"postgresql": {"parameters": {"output_plugin_libraries": "pgoutput, wal2json"}}}),
        ] {
            assert_eq!(for_pgherd(fine.clone()), [""; 0], "{fine}");
        }
        let for_patroni = problems(json!({"ttl": 6, "retry_timeout": 1, "loop_wait": 1}), TimingLimits::Patroni);
        assert!(for_patroni.iter().any(|text| text.contains("ttl=6 can't be smaller than 20")), "{for_patroni:?}");
    }

    #[test]
    fn the_effect_of_each_change_is_named() {
        let with = |parameters: Value| json!({"ttl": 30, "postgresql": {"parameters": parameters}});
        let before = with(json!({"max_connections": 50, "work_mem": "4MB"}));
        assert_eq!(effects("demo", &before, &before), [""; 0]);
        let mut after = with(json!({"max_connections": 60, "pg_stat_statements.max": 9, "autovacuum_max_workers": 4}));
        (after["ttl"], after["tll"]) = (json!(20), json!(1));
        let expected = [
            "Takes effect after `pgherdctl roll demo`: max_connections, autovacuum_max_workers (from \
             PostgreSQL 18 on: at once)",
            "Takes effect at once or after a restart, as the extension requires: pg_stat_statements.max",
            "Takes effect at once: ttl, work_mem",
        ];
        assert_eq!(effects("demo", &before, &after), expected);
        let after = json!({"postgresql": {"use_slots": true}});
        assert_eq!(effects("demo", &json!({}), &after), ["Takes effect at once: postgresql.use_slots"]);
    }

    #[test]
    fn removing_a_missing_setting_is_reported() {
        let document = map(json!({"ttl": 1, "postgresql": {"parameters": {"work_mem": 1, "my.guc": 2}}}));
        assert_eq!(missing_setting(&document, "ttl"), None);
        assert_eq!(missing_setting(&document, "postgresql.parameters.my.guc"), None);
        assert!(missing_setting(&document, "tll").unwrap().ends_with("did you mean `ttl`?"));
        let warning = missing_setting(&document, "postgresql.parameters.work_men").unwrap();
        assert!(warning.ends_with("did you mean `postgresql.parameters.work_mem`?"), "{warning}");
        assert!(missing_setting(&document, "zz.y").unwrap().ends_with("cannot be removed"));
    }
}
