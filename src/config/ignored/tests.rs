use std::collections::BTreeSet;

use serde_json::json;

use super::*;
use crate::yaml;

fn messages(findings: Vec<Finding>) -> String {
    Vec::from_iter(findings.into_iter().map(|finding| finding.message)).join("\n")
}

fn check(find: fn(&Map<String, Value>) -> Vec<Finding>, cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let found = messages(find(yaml::read(text).unwrap().as_object().unwrap()));
        assert!(
            found.contains(expected) && found.lines().count() == usize::from(!expected.is_empty()),
            "{text}: {found}"
        );
    }
}

#[test]
fn every_setting_is_known_and_its_misspelling_is_found() {
    for (document, find) in [(Document::File, in_file as fn(&_) -> _), (Document::Dynamic, in_dynamic)] {
        let all = names::below(document, &[]);
        assert!(all.len() > 70, "{}", all.len());
        for keys in all {
            let (name, section) = keys.split_last().unwrap();
            let found = |name: &str| {
                let nested = section.iter().rev().fold(json!({ name: "x" }), |inner, key| json!({ *key: inner }));
                messages(find(nested.as_object().unwrap()))
            };
            assert!(!found(name).contains("not a known setting"), "{keys:?}: {}", found(name));
            for wrong in [format!("{name}x"), name.to_uppercase()] {
                assert!(found(&wrong).contains("did you mean"), "{section:?} {wrong}: {}", found(&wrong));
            }
        }
    }
}

/// The readers name their settings in calls such as `section.text("name")`.
#[test]
fn every_setting_that_is_read_or_validated_is_known() {
    let sources = [
        include_str!("../local.rs"),
        include_str!("../dynamic.rs"),
        include_str!("../postgresql.rs"),
        include_str!("../dcs.rs"),
        include_str!("../dcs/consul.rs"),
        include_str!("../dcs/kubernetes.rs"),
        include_str!("../dcs/zookeeper.rs"),
        include_str!("../backup.rs"),
        include_str!("../backup/commands.rs"),
        include_str!("../backup/server.rs"),
    ];
    let calls = "section value text texts text_map secret flag integer within amount duration word addresses";
    let read = sources.iter().filter_map(|source| source.split("#[cfg(test)]").next()).flat_map(|source| {
        calls.split(' ').flat_map(|call| Vec::from_iter(source.split(&format!(".{call}(\"")).skip(1)))
    });
    let read: BTreeSet<&str> = read.filter_map(|rest| rest.split('"').next()).collect();
    let known = [Document::File, Document::Dynamic].into_iter().flat_map(|document| names::below(document, &[]));
    let known: BTreeSet<&str> = known.flatten().collect();
    assert!(read.len() > 130, "{}", read.len());
    assert_eq!(Vec::from_iter(read.difference(&known)), [&""; 0]);
}

#[test]
fn misplaced_and_overruled_settings_of_a_file_are_found() {
    let shared = "because all members share it";
    check(
        in_file,
        &[
            ("ttl: 30", shared),
            ("synchronous_mode: true", shared),
            ("postgresql: {synchronous_mode: true}", shared),
            ("bootstrap: {ttl: 30}", shared),
            ("bootstrap: {postgresql: {use_pg_rewind: true}}", shared),
            ("etcd3: {ttl: 30}", shared),
            ("backup: {retention: {full: 7}}", shared),
            ("nofailover: true", "did you mean `tags.nofailover`?"),
            ("postgresql: {nofailover: true}", "did you mean `tags.nofailover`?"),
            ("postgresql: {tags: {nofailover: true}}", "did you mean `tags`?"),
            ("watchdog: {tags: {nofailover: true}}", "did you mean `tags`?"),
            ("pg_hba: [x]", "did you mean `postgresql.pg_hba`?"),
            ("postgresql: {work_mem: 1MB}", "did you mean `postgresql.parameters.work_mem`?"),
            ("postgresql: {on_start: x}", "did you mean `postgresql.callbacks.on_start`?"),
            ("restapi: {password: x}", "did you mean `restapi.authentication.password`?"),
            ("etcd3: {certfile: x}", "did you mean `etcd3.cert`?"),
            ("postgresql: {parameters: {timezone: a, TimeZone: b}}", "timezone` has no effect beside `TimeZone`"),
            ("postgres: {}", "did you mean `postgresql`?"),
            ("log: {colour: true}", "`log.colour` is not a known setting"),
            ("{etcd: {host: a}, etcd3: {host: a}}", "`etcd3` has no effect beside `etcd`"),
            ("etcd3: {host: a, hosts: b}", "`etcd3.host` has no effect beside `etcd3.hosts`"),
            ("consul: {host: a, url: b}", "`consul.host` has no effect beside `consul.url`"),
            ("restapi: {verify_client: required}", "has no effect without `restapi.certfile`"),
            ("{patroni_exporter: {port: 1}, users: {}, password: x, host: h}", ""),
            ("tags: {ttl: 1, backup: true, zone: a, sync: x}", ""),
            ("postgresql: {wal_e: {envdir: x}, rewinder: {command: x}}", ""),
            ("restapi: {verify_client: none, authentication: {password_file: x}}", ""),
        ],
    );
}

#[test]
fn settings_without_effect_in_the_dynamic_configuration_are_found() {
    let own = "because it differs between members";
    check(
        in_dynamic,
        &[
            ("tags: {nofailover: true}", own),
            ("postgresql: {data_dir: /x}", own),
            ("backup: {repository: /x}", own),
            ("postgresql: {ttl: 30}", "did you mean `ttl`?"),
            ("use_slots: false", "did you mean `postgresql.use_slots`?"),
            ("max_connections: 300", "did you mean `postgresql.parameters.max_connections`?"),
            ("backup: {full: 3}", "did you mean `backup.retention.full`?"),
            ("standby_cluster: {primary_slot_name: x}", "has no effect without `host`"),
            ("slots: {a: {type: logcal}}", "`slots.a` has no effect without `type: physical`"),
            ("slots: {a: {type: logical, database: d}}", "with `database` and `plugin`"),
            ("slots: {A-b: {type: physical}}", "has no effect with this name"),
            ("{slots: {a: {}}, permanent_slots: {b: {}}}", "`slots` has no effect beside `permanent_slots`"),
            ("postgresql: {parameters: {timezone: a, TimeZone: b}}", "timezone` has no effect beside `TimeZone`"),
            ("poolers: a", "is not a list of addresses"),
            ("poolers: ['a:x']", "is not a list of addresses"),
            ("{poolers: ['a:1'], slots: {a: null}, standby_cluster: {}, postgresql: {barman: {command: x}}}", ""),
        ],
    );
}

#[test]
fn variables_without_effect_are_found() {
    for (names, has_files, expected) in [
        ("PATRONI_RESTAPI_PASWORD", true, "did you mean PATRONI_RESTAPI_PASSWORD?"),
        ("PATRONI_POSTGRESQL_DATADIR", true, "did you mean PATRONI_POSTGRESQL_DATA_DIR?"),
        ("PATRONI_ETCD3_HOSTSS", true, "did you mean PATRONI_ETCD3_HOSTS?"),
        ("PATRONI_TAGS_NOFAILOVER", true, "can only be in the member's file"),
        ("PATRONI_WATCHDOG_MODE", true, "can only be in the member's file"),
        ("PATRONI_TTL", true, "pgherdctl edit-config"),
        ("PATRONI_CONFIGURATION", true, "there is a configuration file"),
        ("PATRONI_CONFIGURATION PATRONI_NAME", false, "PATRONI_NAME is ignored: PATRONI_CONFIGURATION is the whole"),
        ("PATRONI_NAME PATRONI_ETCD3_HOSTS PATRONI_ETCD3_PASSWORD_FILE PATRONI_SUPERUSER_SSLMODE", false, ""),
        ("PATRONI_SERVICE_HOST PATRONI_PORT_5432_TCP PATRONI_VERSION PATH", true, ""),
    ] {
        let environment = names.split(' ').map(|name| (name.to_owned(), "x".to_owned())).collect();
        let found = messages(in_environment(&environment, has_files));
        assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{names}: {found}");
    }
}
