//! Effective configurations from both documents.

use super::*;
use proptest::prelude::*;
use serde_json::json;

const NODE: &str = "
scope: demo
name: n1
restapi: {listen: '127.0.0.1:8008'}
etcd3: {hosts: '127.0.0.1:2379'}
postgresql:
  listen: 0.0.0.0:5433
  data_dir: /data
  authentication:
    superuser: {username: postgres, password: secret}
    replication: {username: replicator, sslmode: require}
";

fn local(more: &str) -> LocalConfig {
    let files = [("node.yml".to_owned(), NODE.to_owned()), ("more.yml".to_owned(), more.to_owned())];
    LocalConfig::build(&files, &BTreeMap::new()).unwrap().0
}

fn build(more: &str, dynamic: Value) -> (PostgresConfig, Vec<String>) {
    let (config, findings) = PostgresConfig::build(&local(more), dynamic.as_object().unwrap()).unwrap();
    (config, findings.into_iter().map(|finding| finding.message).collect())
}

#[test]
fn defaults() {
    let (config, findings) = build("{x: y}", json!({}));
    assert_eq!(findings, Vec::<String>::new());
    assert_eq!((config.listen_addresses.as_str(), config.port), ("0.0.0.0", 5433));
    assert_eq!(config.connect_address, "localhost:5433");
    assert_eq!((config.config_dir.as_str(), config.config_base_name.as_str()), ("/data", "postgresql"));
    assert_eq!(config.create_replica_methods, ["basebackup"]);
    assert_eq!(config.pg_ctl_timeout.as_secs(), 60);
    assert!(config.use_slots && !config.use_pg_rewind);
    assert_eq!(config.superuser.password, Some(Secret::new("secret")));
    assert_eq!(config.replication.options["sslmode"], "require");
    assert_eq!(config.rewind, None);
    assert_eq!(config.parameters["port"], "5433");
    assert_eq!(config.parameters["cluster_name"], "demo");
    assert_eq!(config.parameters["max_connections"], "100");
}

#[test]
fn the_file_overrides_single_parameters_and_other_keys_as_a_whole() {
    let (config, findings) = build(
        "postgresql: {parameters: {work_mem: 8MB, max_connections: 500, LOG_checkpoints: off}, pg_hba: [a], \
         use_slots: false, callbacks: {on_start: x}, pg_ctl_timeout: 5min}",
        json!({"postgresql": {
            "parameters": {"work_mem": "4MB", "max_connections": 200, "maintenance_work_mem": "64MB", "log_checkpoints": true},
            "pg_hba": ["b", "c"], "callbacks": {"on_stop": "y"}, "use_pg_rewind": true, "data_dir": "/elsewhere",
            "listen": "x:1", "authentication": {"superuser": {"username": "evil"}},
        }}),
    );
    let ignored = Vec::from_iter(findings.iter().filter_map(|text| Some(text.split_once(" has no effect in")?.0)));
    assert_eq!(ignored, ["`postgresql.use_slots`", "`postgresql.parameters.max_connections`"]);
    assert_eq!(findings.len(), 2);
    assert_eq!(config.parameters["work_mem"], "8MB");
    assert_eq!(config.parameters["max_connections"], "200");
    assert_eq!(config.parameters["maintenance_work_mem"], "64MB");
    assert_eq!(config.parameters["log_checkpoints"], "off");
    assert!(!config.parameters.contains_key("LOG_checkpoints"));
    assert_eq!(config.pg_hba.as_deref(), Some(&["a".to_owned()][..]));
    assert_eq!(config.callbacks, BTreeMap::from([("on_start".to_owned(), "x".to_owned())]));
    assert!(config.use_slots && config.use_pg_rewind);
    assert_eq!((config.data_dir.as_str(), config.port), ("/data", 5433));
    assert_eq!(config.superuser.username.as_deref(), Some("postgres"));
    assert_eq!(config.pg_ctl_timeout.as_secs(), 300);
}

#[test]
fn slots_are_switched_off_by_every_boolean_of_patroni() {
    for (value, expected) in [
        (json!(true), true),
        (json!("on"), true),
        (json!(1), true),
        (json!(false), false),
        (json!("off"), false),
        (json!("False"), false),
        (json!(null), false),
    ] {
        let document = json!({"postgresql": {"use_slots": value}});
        let settings = Dynamic::from_document(document.as_object().unwrap()).0;
        assert_eq!((settings.use_slots, build("{x: y}", document).0.use_slots), (expected, expected), "{value}");
    }
}

#[test]
fn recovery_parameters_are_separated() {
    let both = "postgresql: {recovery_conf: {restore_command: a, recovery_target_inclusive: false}}";
    let (config, _) = build(both, json!({}));
    assert_eq!(config.recovery_conf["recovery_target_inclusive"], "off");
    let (config, _) = build(both, json!({"postgresql": {"parameters": {"restore_command": "b"}}}));
    assert_eq!(config.recovery_conf, BTreeMap::from([("restore_command".to_owned(), "b".to_owned())]));
    assert!(!config.parameters.contains_key("restore_command"));
}

#[test]
fn unusable_values_are_reported() {
    let (config, findings) = build(
        "postgresql: {parameters: {shared_preload_libraries: [a, b], hba_file: my.conf, ident_file: /etc/x}, config_dir: /conf/}",
        json!({"postgresql": {"parameters": {"max_wal_senders": 1, "search_path": null}}}),
    );
    assert_eq!(
        findings,
        [
            "postgresql parameter max_wal_senders=1 failed validation, defaulting to 10",
            "postgresql.parameters.shared_preload_libraries is not a single value and is ignored",
        ]
    );
    assert_eq!(config.parameters["hba_file"], "/conf/my.conf");
    assert_eq!(config.parameters["ident_file"], "/etc/x");
    assert!(!config.parameters.contains_key("search_path"));
}

#[test]
fn a_path_that_equals_the_default_changes_nothing() {
    let copied = "postgresql: {parameters: {hba_file: /data/pg_hba.conf, ident_file: /data//pg_ident.conf, \
                  config_file: /data/postgresql.conf, DATA_directory: /data/}, custom_conf: postgresql.conf}";
    let (config, findings) = build(copied, json!({}));
    assert_eq!(findings, [""; 0]);
    assert_eq!(config, build("{x: y}", json!({})).0);
    for usual in ["pg_hba.conf", "./pg_hba.conf", ""] {
        let (config, _) = build(&format!("postgresql: {{parameters: {{hba_file: '{usual}'}}}}"), json!({}));
        assert!(!config.parameters.contains_key("hba_file"), "{usual}");
    }
    for (own, kept) in [("/data/postgresql.base.conf", None), ("/etc/pg/mine.conf", Some("/etc/pg/mine.conf"))] {
        let (config, _) = build(&format!("postgresql: {{custom_conf: {own}}}"), json!({}));
        assert_eq!(config.custom_conf.as_deref(), kept, "{own}");
    }
}

#[test]
fn the_dynamic_configuration_does_not_place_a_members_data() {
    let parameters = json!({"data_directory": "/n2", "config_file": "/n2/postgresql.conf", "hba_file": "/n2/pg_hba.conf",
                            "ident_file": "/etc/ident"});
    let dynamic = json!({"postgresql": {"parameters": parameters}});
    let (config, findings) = build("postgresql: {parameters: {ident_file: /etc/mine}}", dynamic);
    assert!(!config.parameters.contains_key("data_directory") && !config.parameters.contains_key("config_file"));
    assert_eq!(
        findings,
        [
            "postgresql.parameters.data_directory = /n2 is ignored: postgresql.data_dir sets /data",
            "postgresql.parameters.config_file = /n2/postgresql.conf is ignored: postgresql.config_dir sets \
             /data/postgresql.conf",
        ]
    );
    assert_eq!(config.parameters["ident_file"], "/etc/mine");
    assert_eq!(config.shared_places, BTreeSet::from(["hba_file".to_owned()]));
}

#[test]
fn unknown_mappings_are_replica_creation_methods() {
    let (config, _) = build(
        "postgresql: {create_replica_methods: [wal-g, basebackup], wal-g: {command: x}, basebackup: [checkpoint: fast]}",
        json!({"postgresql": {"rewind": ["debug"]}}),
    );
    assert_eq!(config.create_replica_methods, ["wal-g", "basebackup"]);
    assert_eq!(config.methods.keys().collect::<Vec<_>>(), ["wal-g"]);
    assert_eq!(config.basebackup, json!([{"checkpoint": "fast"}]));
    assert_eq!(config.rewind_options, json!(["debug"]));
}

#[test]
fn leaderless_methods_are_those_of_the_effective_list() {
    let own = "postgresql: {create_replica_methods: [basebackup, far, near, gone], basebackup: {no_leader: true}, \
               far: {no_leader: 1}, near: {no_leader: false}, other: {no_leader: true}}";
    assert_eq!(build(own, json!({})).0.leaderless_methods(), ["far"]);
    let standby = |methods: Value| json!({"standby_cluster": {"host": "x", "create_replica_methods": methods}});
    assert_eq!(build(own, standby(json!(["near", "other"]))).0.leaderless_methods(), ["other"]);
    assert!(build(own, standby(json!([]))).0.leaderless_methods().is_empty());
    // Without host, port or restore command this is not a standby cluster.
    assert_eq!(build(own, json!({"standby_cluster": {}})).0.leaderless_methods(), ["far"]);
}

#[test]
fn sections_of_the_wrong_type_are_errors() {
    let error = |more: &str, dynamic: Value| {
        PostgresConfig::build(&local(more), dynamic.as_object().unwrap()).unwrap_err().to_string()
    };
    let text = error("{x: y}", json!({"postgresql": {"parameters": ["a"]}}));
    assert!(text.starts_with("postgresql.parameters: is not a mapping"), "{text}");
    let text = error("postgresql: {listen: 'a:b'}", json!({}));
    assert!(text.starts_with("postgresql.listen: 'a:b' is not host:port"), "{text}");
}

#[test]
fn the_address_from_this_machine() {
    assert_eq!(local_host("10.0.0.1,127.0.0.1"), "localhost");
    assert_eq!(local_host("10.0.0.1,10.0.0.2"), "10.0.0.1");
    assert_eq!(local_host("*"), "localhost");
}

proptest! {
    #[test]
    fn no_document_panics(
        key in prop::sample::select(vec!["parameters", "pg_hba", "callbacks", "basebackup", "recovery_conf", "bin_name",
            "create_replica_methods", "connect_address", "authentication", "pg_ctl_timeout"]),
        value in crate::yaml::tests::value()
    ) {
        let section = json!({"postgresql": {key: value}});
        let section = section.as_object().unwrap();
        let mut node = local("{x: y}");
        let _ = PostgresConfig::build(&node, section);
        crate::merge::patch(&mut node.document, section);
        let _ = PostgresConfig::build(&node, &Map::new());
    }
}

#[test]
fn a_configuration_with_many_rules_slots_and_parameters_scales() {
    let document = |size: usize| {
        let rules: Vec<String> = (0..size).map(|i| format!("host app_{i} all 10.0.{}.0/24 md5", i % 256)).collect();
        let parameters: Map<String, Value> = (0..size).map(|i| (format!("app.setting_{i}"), json!(i))).collect();
        let slots: Map<String, Value> = (0..size).map(|i| (format!("s{i}"), json!({"type": "physical"}))).collect();
        json!({"slots": slots, "postgresql": {"pg_hba": rules, "parameters": parameters}})
    };
    let local = local("{x: y}");
    let read = |document: &Value| {
        let document = document.as_object().unwrap();
        let (config, _) = PostgresConfig::build(&local, document).unwrap();
        let rules = config.pg_hba.clone().unwrap();
        let login =
            crate::access_rules::NeededLogin { user: Some("u"), database: Some("d"), from: "10.9.9.9".parse().ok() };
        assert!(crate::access_rules::refuse(&rules, login));
        (crate::Dynamic::from_document(document), config)
    };
    pgherd_testing::growth::expect_linear(300, document, read);
}

fn in_roles(config: &PostgresConfig, name: &str) -> [Option<String>; 3] {
    let value = |config: PostgresConfig| {
        let mut all = config.parameters.into_iter().chain(config.recovery_conf);
        all.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    };
    // A member has had another role before.
    SettingsRole::ALL.map(|role| value(config.in_role(SettingsRole::Replica).in_role(role)))
}

#[test]
fn the_parameters_of_a_role_override_the_common_ones() {
    let shared = json!({"postgresql": {
        "parameters": {"work_mem": "1MB", "temp_buffers": "9MB"},
        "parameters_primary": {"WORK_MEM": "2MB", "max_connections": 7, "temp_buffers": null},
        "parameters_replica": {"work_mem": "3MB", "recovery_min_apply_delay": "1h"},
        "parameters_standby_leader": ["work_mem"],
    }});
    for (file, name, expected) in [
        ("{x: y}", "work_mem", ["2MB", "3MB", "1MB"]),
        ("{x: y}", "max_connections", ["100"; 3]),
        ("{x: y}", "temp_buffers", ["", "9MB", "9MB"]),
        ("{x: y}", "recovery_min_apply_delay", ["", "1h", ""]),
        ("postgresql: {parameters: {work_mem: 4MB}}", "work_mem", ["2MB", "3MB", "4MB"]),
        ("postgresql: {parameters_primary: {jit: off}}", "work_mem", ["1MB", "3MB", "1MB"]),
        ("postgresql: {parameters_replica: {}}", "work_mem", ["2MB", "1MB", "1MB"]),
    ] {
        let (config, _) = build(file, shared.clone());
        assert_eq!(in_roles(&config, name).map(Option::unwrap_or_default), expected, "{file}: {name}");
        assert!(config.methods.is_empty());
    }
    let (_, findings) = build("{x: y}", shared);
    let protected = "Role-based config attempted to override protected parameter 'max_connections', ignoring";
    assert_eq!(findings.iter().filter(|finding| *finding == protected).count(), 1, "{findings:?}");
}

#[test]
fn the_lines_of_a_role_replace_the_common_ones() {
    type Lines = fn(PostgresConfig) -> Option<Vec<String>>;
    let files: [(&str, Lines); 3] =
        [("pg_hba", |it| it.pg_hba), ("pg_ident", |it| it.pg_ident), ("pg_hosts", |it| it.pg_hosts)];
    for (key, lines) in files {
        for (section, file, expected, is_kept) in [
            (json!({key: ["a"], format!("{key}_primary"): ["p"]}), "", ["p", "a", "a"], false),
            (json!({key: ["a"], format!("{key}_replica"): ["r"]}), "_replica: [own]", ["a", "own", "a"], false),
            (json!({format!("{key}_standby_leader"): ["s"]}), ": [own]", ["own", "own", "s"], false),
            (json!({key: ["a"], format!("{key}_replica"): []}), "", ["a", "", "a"], true),
            (json!({format!("{key}_primary"): ["p"]}), "", ["p", "", ""], true),
        ] {
            let file = if file.is_empty() { "{x: y}".to_owned() } else { format!("postgresql: {{{key}{file}}}") };
            let (config, findings) = build(&file, json!({"postgresql": section}));
            let found = SettingsRole::ALL.map(|role| lines(config.in_role(role)).unwrap_or_default().concat());
            assert_eq!(found, expected, "{section} {file}");
            assert_eq!(findings.iter().any(|it| it.contains("when its role changes")), is_kept, "{findings:?}");
        }
    }
}

#[test]
fn the_primary_may_ask_a_replica_for_a_password_in_clear_text() {
    for (method, may_ask) in [("ldap", true), ("scram-sha-256", false)] {
        let rules =
            json!({"pg_hba": ["host all all all md5"], "pg_hba_primary": [format!("host all all all {method}")]});
        let (config, _) = build("{x: y}", json!({"postgresql": rules}));
        assert_eq!(config.in_role(SettingsRole::Replica).may_ask_for_cleartext_password(), may_ask);
    }
}

#[test]
fn standby_slots_are_managed_only_beside_synchronous_standbys_with_slots() {
    for (more, is_managed) in [
        (json!({}), true),
        (json!({"synchronous_mode": "quorum", "manage_synchronized_standby_slots": "on"}), true),
        (json!({"manage_synchronized_standby_slots": false}), false),
        (json!({"synchronous_mode": false}), false),
        (json!({"standby_cluster": {"host": "far"}}), false),
        (json!({"postgresql": {"use_slots": false}}), false),
    ] {
        let mut dynamic = json!({"synchronous_mode": true, "manage_synchronized_standby_slots": true});
        dynamic.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        assert_eq!(build("{x: y}", dynamic).0.manages_standby_slots, is_managed, "{more}");
    }
}

/// The settings of a member with this memory, and these two sections `postgresql`.
fn on_host(host_memory: Option<u64>, shared: &str, own: &str) -> (PostgresConfig, Vec<Finding>) {
    let section = |text: &str| crate::yaml::read(&format!("postgresql: {{{text}}}")).unwrap();
    let mut local = LocalConfig { host_memory, ..local("{}") };
    crate::merge::patch(&mut local.document, section(own).as_object().unwrap());
    PostgresConfig::build(&local, section(shared).as_object().unwrap()).unwrap()
}

#[test]
fn sizes_follow_the_memory_and_give_way_to_every_parameter() {
    for (host, shared, own, expected) in [
        (Some(16_384), "", "", ""),
        (Some(1_024), "memory: 100%", "", "256 768 64 4"),
        (Some(16_384), "memory: 100%", "", "4096 12288 1024 10"),
        (Some(262_144), "memory: 100%", "", "65536 196608 1024 64"),
        (Some(2_048), "memory: 100%", "memory: 50 %", "256 768 64 4"),
        (Some(16_384), "memory: 1GB", "", "256 768 64 4"),
        (Some(1_024), "memory: 8GB", "", "256 768 64 4"),
        (Some(256), "memory: 100%", "", "64 192 16 4"),
        (Some(255), "memory: 100%", "", ""),
        (None, "memory: 8GB", "", ""),
        (Some(16_384), "memory: 100%, parameters: {max_connections: 200}", "", "4096 12288 1024 5"),
        (Some(1_024), "memory: 100%, parameters: {Work_Mem: 9MB}", "parameters: {shared_buffers: 8MB}", "8 768 64 9"),
        (Some(1_024), "memory: 100%, parameters_replica: {work_mem: 9MB}", "", "256 768 64 9"),
    ] {
        let parameters = on_host(host, shared, own).0.in_role(SettingsRole::Replica).parameters;
        let names = ["shared_buffers", "effective_cache_size", "maintenance_work_mem", "work_mem"];
        let found = names.iter().flat_map(|name| parameters.iter().filter(|(it, _)| it.eq_ignore_ascii_case(name)));
        let sizes = Vec::from_iter(found.map(|(_, size)| size.trim_end_matches("MB")));
        assert_eq!(sizes.join(" "), expected, "{host:?}, {shared}, {own}");
    }
    for wrong in ["0%", "101%", "0.5", "4096", "255MB", "-1GB", "8Gi", "auto", "true", "[1GB]"] {
        let (config, findings) = on_host(Some(16_384), &format!("memory: {wrong}"), "");
        assert!(config.sizing.is_none() && findings.iter().any(|it| it.path == crate::sizing::MEMORY), "{wrong}");
    }
}

#[test]
fn a_members_declaration_replaces_the_shared_one() {
    let config = on_host(None, "declared: {roles: {a: {}}}", "declared: {databases: {b: {}}}").0;
    assert_eq!((config.declared.roles.len(), config.declared.databases.len()), (0, 1));
    assert!(!config.methods.contains_key("declared"));
}
