//! Changes and checks a dynamic configuration, for `edit-config`. Pure.

use serde_json::{Map, Value};

use pgherd_answers::view::unusable::{changed_parameters, postgres_parameters};
use pgherd_cluster::config_change;
use pgherd_cluster::tags::{as_boolish, is_truthy};
use pgherd_config::by_role::{PARAMETERS, SettingsRole, pending_after_role_change, split_parameter, with_variants};
use pgherd_config::declared;
use pgherd_config::difflib::close_match;
use pgherd_config::parameters::{self, ParameterEffect, skips_standbys};
use pgherd_config::sizing::MEMORY;
use pgherd_config::{Dynamic, Finding, access_rules};

/// Sets the value at a path such as `postgresql.parameters.work_mem`. Null removes the value, and also the objects that
/// are empty after that.
pub(crate) fn with_setting(document: Map<String, Value>, path: &str, value: Value) -> Map<String, Value> {
    set(document, &path_names(path), value)
}

/// The same, but a parameter keeps the spelling that it has, and loses any other: PostgreSQL ignores the case of names.
pub(crate) fn with_setting_in_any_case(document: Map<String, Value>, path: &str, value: Value) -> Map<String, Value> {
    let key = split_parameter(path).map_or(PARAMETERS, |(key, _)| key);
    let stored = document.get("postgresql").and_then(|section| section.get(key)?.as_object());
    let paths = stored.into_iter().flat_map(Map::keys).map(|name| format!("postgresql.{key}.{name}"));
    let mut same = Vec::from_iter(paths.filter(|stored| stored.eq_ignore_ascii_case(path)));
    let kept = same.pop().unwrap_or_else(|| path.to_owned());
    with_setting(same.iter().fold(document, |document, other| with_setting(document, other, Value::Null)), &kept, value)
}

/// The names of the sections on the path, and of the setting.
fn path_names(path: &str) -> Vec<&str> {
    match split_parameter(path) {
        Some((key, parameter)) => vec!["postgresql", key, parameter],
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

/// The new mistakes in `postgresql.declared`, as messages. They are never stored, because one may be a password.
pub(crate) fn refused_declarations(before: &Value, after: &Value) -> Vec<String> {
    let [old, new] = [before, after].map(|it| declared::findings(&declared::read(&it["postgresql"]["declared"], &[])));
    new.into_iter().filter(|finding| !old.contains(finding)).map(|finding| finding.message).collect()
}

/// When the changes take effect, one sentence for each kind of change. `cluster` is its name, for the command that
/// restarts the members. The `unusable` settings are left out, because they do not take effect as written.
pub(crate) fn effects(cluster: &str, before: &Value, after: &Value, unusable: &[Finding]) -> Vec<String> {
    let (mut restart, mut extension) = (Vec::new(), Vec::new());
    // The timing rule is reported at `ttl`, which stays as written.
    let unusable = unusable.iter().filter(|finding| !finding.message.starts_with("Violated the rule"));
    let usable = unusable.fold(after.as_object().cloned().unwrap_or_default(), |document, finding| {
        let old = path_names(&finding.path).iter().fold(before, |value, name| &value[name]);
        with_setting(document, &finding.path, old.clone())
    });
    let after = &Value::Object(usable);
    let others = config_change::changes(&without_parameters(before), &without_parameters(after));
    let others = others.iter().map(|change| change.name()).filter(|name| name != MEMORY);
    // A commit just after the command may not wait for standbys yet.
    let (synchronous, mut at_once): (Vec<_>, Vec<_>) = others.partition(|name| name.starts_with("synchronous_"));
    restart.extend((before["postgresql"]["memory"] != after["postgresql"]["memory"]).then(|| MEMORY.to_owned()));
    let changes = with_variants(PARAMETERS).flat_map(|key| {
        let changes = config_change::changes(&postgres_parameters(before, &key), &postgres_parameters(after, &key));
        changes.into_iter().map(move |change| (key.clone(), change.name()))
    });
    for (key, parameter) in changes {
        let name = if key == PARAMETERS { parameter.clone() } else { format!("{parameter} (in {key})") };
        match parameters::effect(&parameter) {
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
    if !synchronous.is_empty() {
        let names = synchronous.join(", ");
        sentences.push(format!("Takes effect when the leader has applied it, usually within seconds: {names}"));
    }
    if !at_once.is_empty() {
        sentences.push(format!("Takes effect at once: {}", at_once.join(", ")));
    }
    sentences
}

/// Warnings for a cluster with backups about the parameters that take WAL away from their repository.
pub(crate) fn archiving_elsewhere(before: &Value, after: &Value) -> Vec<String> {
    let ends_archiving = |(_, name, value): &(String, String, Value)| match name.to_lowercase().as_str() {
        "archive_command" | "archive_library" => is_truthy(value),
        "archive_mode" => as_boolish(value) == Some(false),
        _ => false,
    };
    let effect = "replaces the archiving for the cluster's backups: unless all WAL still reaches their repository, \
                  nothing after this change can be restored";
    changed_parameters(before, after).filter(ends_archiving).map(|(_, name, _)| format!("`{name}` {effect}")).collect()
}

/// Warnings about parameters that undo what the cluster promises, and about rules in the wrong order.
pub(crate) fn risks(before: &Value, after: &Value) -> Vec<String> {
    let is_synchronous = after.as_object().is_some_and(|document| Dynamic::from_document(document).0.is_synchronous());
    let needs_tls = with_variants("pg_hba").any(|key| after["postgresql"][key].to_string().contains("hostssl"));
    let was_logical = before["postgresql"][PARAMETERS]["wal_level"] == "logical";
    let risk = |(key, name, value): (String, String, Value)| {
        let is_for_primary = key == PARAMETERS || key == SettingsRole::Primary.key(PARAMETERS);
        let effect = match (name.to_lowercase().as_str(), as_boolish(&value)) {
            ("synchronous_commit", _) if is_for_primary && is_synchronous && skips_standbys(&value) => {
                "a failover loses acknowledged rows"
            }
            ("default_transaction_read_only", Some(true)) if is_for_primary => {
                "clients that look for a writable server find none"
            }
            ("wal_level", _) if was_logical && value != "logical" => "a server that has a logical slot does not start",
            ("ssl", Some(false)) if needs_tls => "the rules with `hostssl` let nobody in, not even agents and standbys",
            _ => return None,
        };
        Some(format!("with this value of `{name}`, {effect}"))
    };
    let of_document = |document: &Value| {
        let shadowed = with_variants("pg_hba").flat_map(|key| {
            let rules = document["postgresql"][key].as_array().into_iter().flatten().filter_map(Value::as_str);
            let found = access_rules::shadowed(&Vec::from_iter(rules));
            Vec::from_iter(
                found.iter().map(|(rule, by)| format!("the rule `{rule}` never applies; put it before `{by}`")),
            )
        });
        let lacks_default = |key: &String| {
            let lines = document["postgresql"][key].as_array().filter(|lines| !lines.is_empty());
            lines
                .is_some_and(|lines| !lines.iter().filter_map(Value::as_str).any(|it| it.trim_start().starts_with('*')))
        };
        let hosts = with_variants("pg_hosts").filter(lacks_default);
        let hosts = hosts.map(|key| format!("`postgresql.{key}` has no line for `*`: TLS fails for every other name"));
        Vec::from_iter(
            shadowed.chain(hosts).chain(pending_after_role_change(document).into_iter().map(|(_, text)| text)),
        )
    };
    let old = of_document(before);
    let new = of_document(after).into_iter().filter(|text| !old.contains(text));
    changed_parameters(before, after).filter_map(risk).chain(new).collect()
}

fn without_parameters(document: &Value) -> Map<String, Value> {
    let mut document = document.as_object().cloned().unwrap_or_default();
    // The section exists in both documents then, so that its settings are compared one by one.
    let postgresql = document.entry("postgresql").or_insert_with(|| Map::new().into());
    if let Value::Object(section) = postgresql {
        section.retain(|key, _| with_variants(PARAMETERS).all(|other| other != *key));
    }
    document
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
    use pgherd_answers::view::unusable::{rejected_by_patroni, unusable_settings};
    use pgherd_config::TimingLimits;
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
    fn a_setting_that_does_not_apply_as_written_is_reported_and_not_said_to_take_effect() {
        let before = json!({"old": 1, "synchronous_mode": "quorum", "backup": {"retention": {"full": 2}}});
        for (path, value, words) in [
            ("lop_wait", json!(2), "did you mean `loop_wait`?"),
            ("ttl", json!("1min"), "is not an integer; write 60"),
            ("member_slots_ttl", json!("30m"), "; write 1800"),
            ("maximum_lag_on_failover", json!("1MB"), "; write 1048576"),
            ("maximum_lag_on_failover", json!(-1), "is less than 0"),
            ("primary_start_timeout", json!(-5), "is less than 0"),
            ("synchronous_node_count", json!(0), "is less than 1"),
            ("synchronous_mode", json!("qorum"), "is none of true, false and quorum"),
            ("backup.retention.ful", json!(2), "did you mean `backup.retention.full`?"),
            ("backup.stale_after", json!("soon"), "is not an integer"),
            ("slots.a.type", json!("logcal"), "has no effect"),
            ("postgresql.pg_hba.4", json!("host all all all md5"), "is not a list"),
            ("postgresql.pg_ident.0", json!("a b c"), "is not a list"),
            ("poolers", json!("a:1"), "is not a list"),
            ("standby_cluster.primary_slot_name", json!("x"), "has no effect without"),
            ("postgresql.use_pg_rewind", json!("maybe"), "is not a boolean"),
            ("postgresql.use_slots", json!("ja"), "is not a boolean"),
            ("postgresql.pg_ctl_timeout", json!("soon"), "is not an integer"),
            ("postgresql.callbacks.on_strat", json!("x"), "did you mean `postgresql.callbacks.on_start`?"),
            ("postgresql.synchronous_mode", json!(true), "did you mean `synchronous_mode`?"),
            ("postgresql.parameters.max_connections", json!(5), "defaulting to 100"),
            ("postgresql.parameters.hot_standby", json!("off"), "defaulting to on"),
            ("postgresql.parameters.work_mem", json!("64mb"), "units are B, kB, MB"),
            ("postgresql.parameters.synchronous_standby_names", json!("a"), "`synchronous_mode` sets it"),
            ("postgresql.parameters.port", json!(1), "it follows from `postgresql.listen`"),
        ] {
            let after = Value::Object(with_setting(map(before.clone()), path, value));
            let found = unusable_settings(&before, &after, TimingLimits::Pgherd);
            assert!(found.len() == 1 && found[0].message.contains(words), "{path}: {found:?}");
            assert_eq!(effects("demo", &before, &after, &found), [""; 0], "{path}");
        }
    }

    #[test]
    fn parameters_that_end_the_archiving_for_backups_are_found() {
        for (name, value, count) in [
            ("archive_command", json!("/bin/true"), 1),
            ("Archive_Library", json!("basic_archive"), 1),
            ("archive_mode", json!("off"), 1),
            ("archive_mode", json!("always"), 0),
            ("archive_command", json!(""), 0),
        ] {
            let after = json!({"postgresql": {"parameters": {name: value}}});
            assert_eq!(archiving_elsewhere(&json!({}), &after).len(), count, "{after}");
            assert_eq!(archiving_elsewhere(&after, &after), [""; 0]);
        }
    }

    #[test]
    fn rejected_values_are_reported() {
        let problems = |after: Value, limits| {
            let found = unusable_settings(&json!({"loop_wait": "x"}), &after, limits);
            Vec::from_iter(found.into_iter().map(|finding| finding.message))
        };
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
            json!({"stop_timeout": "1m", "backup": {"stale_after": "2 days"}, "failsafe_mode": ""}),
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
        let effects = |cluster, before: &Value, after: &Value| {
            effects(cluster, before, after, &unusable_settings(before, after, TimingLimits::Pgherd))
        };
        let with = |parameters: Value| json!({"ttl": 30, "postgresql": {"parameters": parameters}});
        let before = with(json!({"max_connections": 50, "work_mem": "4MB"}));
        assert_eq!(effects("demo", &before, &before), [""; 0]);
        let mut after = with(json!({"max_connections": 60, "pg_stat_statements.max": 9, "autovacuum_max_workers": 4}));
        (after["ttl"], after["tll"], after["synchronous_mode"]) = (json!(40), json!(1), json!("quorum"));
        let expected = [
            "Takes effect after `pgherdctl roll demo`: max_connections, autovacuum_max_workers (from \
             PostgreSQL 18 on: at once)",
            "Takes effect at once or after a restart, as the extension requires: pg_stat_statements.max",
            "Takes effect when the leader has applied it, usually within seconds: synchronous_mode",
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

    #[test]
    fn a_parameter_is_stored_in_one_spelling() {
        let with = |parameters: Value| map(json!({"postgresql": {"parameters": parameters}}));
        for (stored, value, expected) in [
            (json!({"a": 1}), json!("x"), json!({"a": 1, "timezone": "x"})),
            (json!({"TimeZone": 1}), json!("x"), json!({"TimeZone": "x"})),
            (json!({"timezone": 1, "TimeZone": 2}), json!("x"), json!({"TimeZone": "x"})),
            (json!({"a": 1, "TIMEZONE": 1, "TimeZone": 2}), Value::Null, json!({"a": 1})),
        ] {
            assert_eq!(with_setting_in_any_case(with(stored), "postgresql.parameters.timezone", value), with(expected));
        }
    }

    #[test]
    fn parameters_that_undo_a_promise_are_found() {
        for (name, risky, safe) in [
            ("synchronous_commit", json!(false), json!("remote_write")),
            ("Synchronous_Commit", json!("local"), json!(true)),
            ("default_transaction_read_only", json!("on"), json!("off")),
            ("ssl", json!("off"), json!("on")),
        ] {
            let count = |value: Value| {
                let postgresql = json!({"parameters": {name: value}, "pg_hba": ["hostssl all all all md5"]});
                risks(&json!({}), &json!({"synchronous_mode": "quorum", "postgresql": postgresql})).len()
            };
            assert_eq!([count(risky), count(safe)], [1, 0], "{name}");
        }
    }

    #[test]
    fn a_lower_wal_level_is_a_risk() {
        let with = |level: &str| json!({"postgresql": {"parameters": {"wal_level": level}}});
        assert!(risks(&with("logical"), &with("replica"))[0].contains("does not start"));
        assert!(risks(&with("replica"), &with("logical")).is_empty());
    }

    #[test]
    fn the_settings_of_a_role_are_checked_like_the_common_ones() {
        let said = |key: &str, value: Value| {
            let before = json!({"synchronous_mode": true, "postgresql": {"pg_hba": ["host all all all md5"]}});
            let after = Value::from(with_setting(map(before.clone()), &format!("postgresql.{key}"), value));
            let unusable = unusable_settings(&before, &after, TimingLimits::Pgherd).into_iter().map(|it| it.message);
            let warnings = risks(&before, &after).into_iter().chain(archiving_elsewhere(&before, &after));
            Vec::from_iter(unusable.chain(warnings)).join("; ")
        };
        for role in SettingsRole::ALL {
            let on_primary = |text| if role == SettingsRole::Primary { text } else { "" };
            for (base, name, value, expected) in [
                (PARAMETERS, ".work_mem", json!("8MB"), ""),
                (PARAMETERS, ".my.guc", json!(1), ""),
                (PARAMETERS, ".ssl_sni", json!("on"), ""),
                ("pg_hosts", "", json!(["db.example.org db.pem db.key"]), "has no line for `*`"),
                (PARAMETERS, ".work_men", json!("8MB"), "did you mean `work_mem`?"),
                (PARAMETERS, ".work_mem", json!("64mb"), "units are B, kB, MB"),
                (PARAMETERS, ".max_connections", json!(200), "protected parameter"),
                (PARAMETERS, ".shared_buffers", json!("1GB"), "each promotion leaves one pending"),
                (PARAMETERS, ".synchronous_standby_names", json!("a"), "`synchronous_mode` sets it"),
                (PARAMETERS, ".archive_command", json!("true"), "replaces the archiving"),
                (PARAMETERS, ".synchronous_commit", json!("off"), on_primary("a failover loses")),
                (PARAMETERS, ".default_transaction_read_only", json!("on"), on_primary("find none")),
                (PARAMETERS, "", json!("x"), "is not a mapping"),
                (PARAMETERS, "_of_mine.work_mem", json!("8MB"), "is not a known setting"),
                ("pg_hba", "", json!([]), if role == SettingsRole::StandbyLeader { "" } else { "has no lines" }),
                ("pg_hba", "", json!(["host all all all md5"]), ""),
                ("pg_hba", "", json!(["host all all all md5", "host a b all reject"]), "never applies"),
            ] {
                let found = said(&(role.key(base) + name), value);
                assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{role:?}{name}: {found}");
            }
        }
    }
}
