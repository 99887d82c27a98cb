//! Configuration files as operators write them.

use super::*;
use crate::yaml;
use proptest::prelude::*;
use serde_json::json;

const NODE: &str = "
scope: demo
name: n1
restapi:
  listen: 127.0.0.1:8008
etcd3:
  hosts: 127.0.0.1:2379
postgresql:
  listen: 127.0.0.1:5432
  data_dir: /data
";

/// The findings do not include that the REST API has no login.
fn build(more: &str) -> (LocalConfig, Vec<String>) {
    let (config, mut findings) = build_with_all_findings(more);
    findings.retain(|finding| !finding.contains("every user of this host"));
    (config, findings)
}

fn build_with_all_findings(more: &str) -> (LocalConfig, Vec<String>) {
    let files = [("node.yml".to_owned(), NODE.to_owned()), ("more.yml".to_owned(), more.to_owned())];
    let (config, findings) = LocalConfig::build(&files, &BTreeMap::new()).unwrap();
    (config, findings.into_iter().map(|finding| finding.message).collect())
}

#[test]
fn a_new_cluster_publishes_no_declared_password() {
    let (config, _) = build("bootstrap: {dcs: {postgresql: {declared: {roles: {app: {password: hidden}}}}}}");
    assert_eq!(config.bootstrap.unwrap().dcs["postgresql"]["declared"]["roles"]["app"], json!({"password": "***"}));
}

#[test]
fn a_small_file_gets_the_defaults() {
    let (config, findings) = build("tags: {}");
    assert_eq!(findings, Vec::<String>::new());
    assert_eq!((config.scope.as_str(), config.name.as_str(), config.namespace.as_str()), ("demo", "n1", "service"));
    assert_eq!(config.restapi.connect_address, "127.0.0.1:8008");
    assert_eq!(config.restapi.api_url(), "http://127.0.0.1:8008/patroni");
    assert_eq!(config.log.level, "INFO");
    assert_eq!(config.log.format, json!("%(asctime)s %(levelname)s: %(message)s"));
    assert_eq!((config.log.file_size, config.log.file_num, config.log.mode), (25_000_000, 4, None));
    assert_eq!(config.watchdog.mode, WatchdogMode::Automatic);
    assert_eq!(config.bootstrap, None);
    assert!(matches!(config.dcs, DcsConfig::Etcd3(_)));
}

#[test]
fn the_published_url_has_brackets_around_an_ipv6_address() {
    for (address, url) in [
        ("fd00::1:8008", "http://[fd00::1]:8008/patroni"),
        ("[fd00::1]:8008", "http://[fd00::1]:8008/patroni"),
        ("[fd00::1]", "http://[fd00::1]/patroni"),
        ("db1", "http://db1/patroni"),
    ] {
        let (config, _) = build(&format!("restapi: {{connect_address: '{address}'}}"));
        assert_eq!(config.restapi.api_url(), url);
    }
}

#[test]
fn a_part_of_a_login_is_not_taken_for_none() {
    for (section, is_valid) in [
        ("{}", true),
        ("{authentication: {}}", true),
        ("{authentication: {username: u, password: p}}", true),
        ("{auth: 'u:p'}", true),
        ("{authentication: {username: u}}", false),
        ("{authentication: {username: u, password: ''}}", true),
        ("{authentication: {username: u, password: null}}", false),
        ("{authentication: 'u:p'}", false),
        ("{auth: u}", false),
    ] {
        let (config, _) = build(&format!("restapi: {section}"));
        assert_eq!(config.check_rest_login().is_ok(), is_valid, "{section}");
    }
}

#[test]
fn a_rest_api_without_authentication_is_reported() {
    for (listen, more, is_open) in [
        ("0.0.0.0:8008", "", true),
        ("'*:8008'", "", true),
        ("'[::]:8008'", "", true),
        ("10.0.0.1:8008", "", true),
        ("10.0.0.1:8008", "authentication: {username: u}", true),
        ("10.0.0.1:8008", "verify_client: required", true),
        ("10.0.0.1:8008", "allowlist: []", true),
        ("10.0.0.1:8008", "authentication: {username: u, password: p}", false),
        ("10.0.0.1:8008", "verify_client: optional, certfile: x", false),
        ("10.0.0.1:8008", "allowlist: [10.0.0.0/24]", false),
        ("10.0.0.1:8008", "allowlist_include_members: true", false),
        ("127.0.0.1:8008", "", false),
        ("localhost:8008", "", false),
        ("'[::1]:8008'", "", false),
    ] {
        let (config, findings) =
            build_with_all_findings(&format!("restapi: {{connect_address: 'h:1', listen: {listen}, {more}}}"));
        assert_eq!(config.restapi.is_open(), is_open, "{listen} {more}");
        let is_reported = |who: &str| findings.iter().any(|finding| finding.contains(who));
        assert_eq!(is_reported("every client"), is_open, "{listen} {more}: {findings:?}");
        let is_local = ["127.", "local", "'[::1]"].iter().any(|start| listen.starts_with(start));
        assert_eq!(is_reported("every user of this host"), is_local, "{listen} {more}: {findings:?}");
    }
}

#[test]
fn all_missing_settings_are_reported_at_once() {
    let files = [("node.yml".to_owned(), "scope: demo\npostgresql: {listen: x}\n".to_owned())];
    let error = LocalConfig::build(&files, &BTreeMap::new()).unwrap_err().to_string();
    let lines: Vec<_> = error.lines().map(|line| line.split(':').next().unwrap()).collect();
    assert_eq!(lines, ["name is not defined", "restapi.listen is not defined", "postgresql.data_dir is not defined"]);
    assert!(error.contains("add the path of the data directory"), "{error}");
}

#[test]
fn invalid_names_are_refused() {
    for name in ["__patroni_strict_sync_replica_placeholder__", "a/b"] {
        let files = [("node.yml".to_owned(), format!("{NODE}\nname: {name}\n"))];
        let error = LocalConfig::build(&files, &BTreeMap::new()).unwrap_err().to_string();
        assert!(error.starts_with("name: '"), "{error}");
    }
}

#[test]
fn the_guard_is_on_unless_switched_off() {
    let guard = |text: &str| build(&format!("watchdog: {text}")).0.watchdog.guard;
    for (text, expected) in [
        ("{}", GuardMode::On),
        ("{mode: off}", GuardMode::On),
        ("{guard: on}", GuardMode::On),
        ("{guard: off}", GuardMode::Off),
        ("{guard: false}", GuardMode::Off),
        ("{guard: Required}", GuardMode::Required),
    ] {
        assert_eq!(guard(text), expected, "{text}");
    }
}

#[test]
fn watchdog_modes() {
    let mode = |text: &str| {
        let (config, findings) = build(&format!("watchdog: {{mode: {text}}}"));
        (config.watchdog.mode, findings)
    };
    assert_eq!(mode("off"), (WatchdogMode::Off, vec![]));
    assert_eq!(mode("required"), (WatchdogMode::Required, vec![]));
    assert_eq!(mode("Auto"), (WatchdogMode::Automatic, vec![]));
    assert_eq!(
        mode("sometimes"),
        (
            WatchdogMode::Off,
            vec!["Watchdog mode sometimes not recognized, disabling watchdog (more.yml line 1)".to_owned()]
        )
    );
}

#[test]
fn contradicting_tags_are_reported() {
    let (config, findings) = build("tags: {nofailover: true, failover_priority: 2, nosync: false, sync_priority: 0}");
    assert_eq!(
        findings,
        [
            "Conflicting configuration between nofailover: True and failover_priority: 2. Defaulting to nofailover: True (more.yml line 1)",
            "Conflicting configuration between nosync: False and sync_priority: 0. Defaulting to nosync: False (more.yml line 1)",
        ]
    );
    assert!(config.tags.nofailover());
    let (_, findings) = build("tags: {nofailover: true, failover_priority: 0, nosync: false}");
    assert!(findings.is_empty());
}

#[test]
fn ctl_falls_back_to_the_rest_interface() {
    let (config, _) = build("restapi: {cafile: ca, authentication: {username: u, password: p}}\nctl: {keyfile: k}");
    assert_eq!(config.ctl.cacert.as_deref(), Some("ca"));
    assert_eq!(config.ctl.authentication, Some(("u".to_owned(), Secret::new("p"))));
    assert_eq!(config.ctl.keyfile, None, "a key without a certificate is not looked at");
    let (config, findings) = build("restapi: {authentication: {username: u}}");
    assert_eq!(config.restapi.authentication, None);
    assert_eq!(findings, ["restapi.authentication needs both username and password; it is ignored (more.yml line 1)"]);
    let (_, findings) = build("restapi: {ciphers: 'HIGH:!RC4'}");
    assert!(findings.is_empty(), "{findings:?}");
    let (_, findings) = build("restapi: {ciphers: RC4}");
    let [found] = &findings[..] else { panic!("{findings:?}") };
    assert!(found.starts_with("restapi.ciphers 'RC4' allows no supported") && found.contains("line 1"), "{found}");
}

#[test]
fn a_password_of_many_digits_stays_complete() {
    let (config, _) = build("restapi: {authentication: {username: u, password: 314159265358979323846}}");
    assert_eq!(config.restapi.authentication, Some(("u".to_owned(), Secret::new("314159265358979323846"))));
}

#[test]
fn old_layouts_are_accepted() {
    let (config, _) =
        build("postgresql:\n  replication: {username: r, network: x}\n  pg_rewind: {username: s, password: p}\n");
    let postgresql = &config.document["postgresql"];
    assert_eq!(
        postgresql["authentication"],
        json!({"replication": {"username": "r"}, "superuser": {"username": "s", "password": "p"}})
    );
    assert_eq!(postgresql["use_pg_rewind"], json!(true));
}

#[test]
fn log_settings() {
    let (config, findings) = build(
        "log: {type: json, level: warn, mode: 0644, format: 'asctime, [levelname], message', loggers: {patroni.ha: DEBUG}}",
    );
    assert!(findings.is_empty(), "{findings:?}");
    assert!(config.log.is_json);
    assert_eq!((config.log.level.as_str(), config.log.mode), ("WARNING", Some(0o644)));
    assert_eq!(config.log.loggers["patroni.ha"], "DEBUG");
    let (config, _) = build("log: {format: [message, {asctime: time}]}");
    assert_eq!(config.log.format, json!(["message", {"asctime": "time"}]));
}

#[test]
fn values_of_the_wrong_type_are_reported_and_replaced() {
    let (config, findings) = build("log: 5\nrestapi: {allowlist: {a: b}, request_queue_size: many}\n");
    assert_eq!(config.restapi.request_queue_size, 5);
    assert_eq!(
        findings,
        [
            "restapi.request_queue_size 'many' is not an integer; the default is used (more.yml line 2)",
            "restapi.allowlist is not a list and is ignored (more.yml line 2)",
            "log '5' is not a mapping and is ignored (more.yml line 1)",
        ]
    );
}

#[test]
fn values_out_of_bounds_are_reported_and_limited() {
    let (config, findings) = build(
        "log: {mode: 4755, file_num: -1}\nrestapi: {request_queue_size: 5000}\n\
         watchdog: {safety_margin: -7, guard: maybe}\n",
    );
    assert_eq!((config.log.mode, config.log.file_num), (None, 0));
    assert_eq!((config.restapi.request_queue_size, config.watchdog.safety_margin), (4096, -1));
    assert_eq!(
        findings,
        [
            "restapi.request_queue_size '5000' is not from 0 to 4096; 4096 is used (more.yml line 2)",
            "log.mode '4755' is not from 0 to 511; the default is used (more.yml line 1)",
            "log.file_num '-1' is less than 0; 0 is used (more.yml line 1)",
            "watchdog.safety_margin '-7' is less than -1; -1 is used (more.yml line 3)",
            "watchdog.guard 'maybe' is none of on, off and required; on is used (more.yml line 3)",
        ]
    );
}

#[test]
fn repeated_findings_are_reported_once() {
    let (_, findings) = build("log: {level: loud}\nlog: {level: loud}\n");
    assert_eq!(
        findings,
        [
            "log occurs more than once in more.yml, in lines 1 and 2; the last one counts",
            "log.level occurs more than once in more.yml, in lines 1 and 2; the last one counts",
            "log.level LOUD is unknown; INFO is used (more.yml line 2)",
        ]
    );
}

#[test]
fn an_empty_bootstrap_section_counts_as_missing() {
    let (config, _) = build("bootstrap:\n");
    assert_eq!(config.bootstrap, None, "null removes, as in every merge");
    let (config, findings) =
        build("bootstrap: {dcs: {ttl: 20}, post_init: x, initdb: [data-checksums], users: {a: {}}}");
    let bootstrap = config.bootstrap.unwrap();
    assert_eq!((bootstrap.method.as_str(), bootstrap.post_bootstrap.as_deref()), ("initdb", Some("x")));
    assert_eq!(bootstrap.dcs["ttl"], json!(20));
    assert!(findings[0].starts_with("bootstrap.users"), "{findings:?}");
}

proptest! {
    #[test]
    fn no_document_panics(
        section in prop::sample::select(vec!["log", "restapi", "ctl", "tags", "watchdog", "bootstrap", "etcd3", "citus", "postgresql"]),
        key in prop::sample::select(vec!["level", "listen", "mode", "hosts", "url", "allowlist", "authentication", "dcs", "group", "format"]),
        value in crate::yaml::tests::value()
    ) {
        let Value::Object(mut document) = yaml::read(NODE).unwrap() else { unreachable!() };
        document.insert(section.to_owned(), json!({key: value.clone()}));
        let _ = LocalConfig::from_document(document.clone());
        document.insert(section.to_owned(), value);
        let _ = LocalConfig::from_document(document);
    }
}

#[test]
fn fuzz_configuration() {
    let files = ["tests/fixtures/configuration", "src/config/local/tests.rs"];
    pgherd_testing::fuzz::run("configuration", pgherd_testing::fuzz::files(&files), |input| {
        let files = [("node.yml".to_owned(), String::from_utf8_lossy(input).into_owned())];
        match LocalConfig::build(&files, &BTreeMap::new()) {
            Ok((_, findings)) => findings.into_iter().map(|finding| finding.message).collect(),
            Err(error) => error.to_string(),
        }
    });
}
