use serde_json::{Map, Value, json};

use super::*;
use crate::reader::Findings;
use crate::{Dynamic, Finding, LocalConfig, PostgresConfig};

fn object(value: Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap()
}

fn local(backup: Value, postgresql: Value) -> (LocalConfig, Vec<Finding>) {
    let mut document = json!({
        "scope": "demo", "name": "a", "restapi": {"listen": "127.0.0.1:1"}, "etcd3": {"host": "127.0.0.1"},
        "postgresql": {"listen": "127.0.0.1:2", "data_dir": "/data/my cluster/"}, "backup": backup,
    });
    object(postgresql).into_iter().for_each(|(name, value)| document["postgresql"][&name] = value);
    LocalConfig::from_document(object(document)).unwrap()
}

fn messages(findings: &[Finding]) -> String {
    findings
        .iter()
        .map(|finding| finding.message.clone())
        .filter(|it| it.contains("backup"))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn a_repository_is_a_directory_or_an_object_store() {
    let options = |repository: Value| {
        let section = json!({"engine": "pgbackrest", "repository": repository, "process_max": 2});
        let (config, findings) = local(section, json!({}));
        let options = config.backup.map(|backup| {
            let BackupEngine::PgBackRest(engine) = backup.engine else { panic!("another engine") };
            engine
                .options
                .iter()
                .map(|(name, value)| format!("{name}={}", value.reveal()))
                .collect::<Vec<_>>()
                .join(" ")
        });
        (options, messages(&findings))
    };
    assert_eq!(options(json!("/backups")), (Some("process-max=2 repo1-path=/backups".to_owned()), String::new()));
    let s3 = json!({"type": "s3", "path": "/demo", "bucket": "b", "key_secret": "x", "ca_file": "/ca"});
    let expected = "process-max=2 repo1-path=/demo repo1-s3-bucket=b repo1-s3-key-secret=x repo1-storage-ca-file=/ca \
                    repo1-type=s3";
    assert_eq!(options(s3).0.unwrap(), expected);
    let expected = "process-max=2 repo1-path=/demo repo1-sftp-host=h repo1-sftp-host-port=23 repo1-sftp-host-user=u \
                    repo1-type=sftp";
    for sftp in [json!({"user": "u", "port": 23}), json!({"host_user": "u", "host_port": 23})] {
        let mut repository = json!({"type": "sftp", "path": "/demo", "host": "h"});
        repository.as_object_mut().unwrap().extend(sftp.as_object().unwrap().clone());
        assert_eq!(options(repository).0.unwrap(), expected);
    }
    let cifs = json!({"type": "cifs", "path": "/demo", "host": "h"});
    assert_eq!(options(cifs).0.unwrap(), "process-max=2 repo1-host=h repo1-path=/demo repo1-type=cifs");
    for wrong in [json!(null), json!("backups"), json!({"type": "posix"})] {
        let (options, messages) = options(wrong);
        assert!(options.is_none() && messages.contains("does not say where backups are kept"), "{messages}");
    }
}

#[test]
fn unusable_settings_are_reported() {
    let found = |section: Value| {
        let (config, findings) = local(section, json!({}));
        (config.backup.is_some(), messages(&findings))
    };
    assert_eq!(found(json!({"engine": "none"})), (false, String::new()));
    assert!(found(json!({"repository": "/b"})).1.contains("backup.engine is missing"));
    assert!(found(json!({"engine": "wal-g", "repository": "/b"})).1.contains("wal-g is unknown"));
    let options = json!({"repo1-cipher-pass": "x", "pg1-path": "/", "compress-level": 3});
    let (is_on, messages) = found(json!({"engine": "pgbackrest", "repository": "/b", "options": options}));
    assert!(
        is_on && messages.contains("repo1-cipher-pass is set by pgherd") && messages.contains("pg1-path"),
        "{messages}"
    );
}

#[test]
fn a_server_for_the_leader_needs_an_address_and_certificates() {
    let read = |server: Value| {
        let (config, findings) =
            local(json!({"engine": "pgbackrest", "repository": "/b", "server": server}), json!({}));
        (config.backup.unwrap().published_server("/data/"), messages(&findings))
    };
    let complete = json!({"listen": "*", "connect_address": "a:7", "certfile": "/c", "keyfile": "/k", "cafile": "/ca"});
    let published = BackupServer { host: "a".to_owned(), port: 7, data_dir: "/data".to_owned() };
    assert_eq!(read(complete.clone()), (Some(published), String::new()));
    assert_eq!(read(json!(null)), (None, String::new()));
    for (key, value, expected) in [
        ("connect_address", json!(null), "'*' is not an address of one host"),
        ("connect_address", json!("a:b"), "is not host:port"),
        ("keyfile", json!(null), "backup.server.keyfile is missing"),
        ("listen", json!(null), "backup.server.listen is missing"),
    ] {
        let mut server = complete.clone();
        server[key] = value;
        let (published, messages) = read(server);
        assert!(published.is_none() && messages.contains(expected), "{messages}");
    }
}

#[test]
fn server_settings_are_defaults_that_the_operator_can_override() {
    let section = || json!({"engine": "pgbackrest", "repository": "/b", "program": "/opt/100%/it's"});
    let build = |postgresql: Value| PostgresConfig::build(&local(section(), postgresql).0, &Map::new()).unwrap();
    let (config, findings) = build(json!({}));
    let command = r"'/opt/100%%/it'\''s' '--config=/data/my cluster.pgbackrest/pgbackrest.conf' --stanza=demo";
    assert_eq!(config.parameters["archive_command"], format!("{command} archive-push %p"));
    assert_eq!(config.parameters["archive_mode"], "on");
    let fetch = r#"sh '/data/my cluster.pgbackrest/archive-get' %f "%p" || false"#;
    assert_eq!(config.recovery_conf["restore_command"], fetch);
    assert_eq!(config.parameters["archive_timeout"], "60");
    assert_eq!(config.create_replica_methods, ["backup", "basebackup"]);
    assert!(!findings.iter().any(|finding| finding.message.contains("archive")));

    let own = json!({
        "parameters": {"archive_command": "mine %p", "archive_mode": "always"}, "recovery_conf": {"restore_command": "theirs"},
        "create_replica_methods": ["basebackup"],
    });
    let (config, findings) = build(own);
    assert_eq!((&*config.parameters["archive_command"], &*config.parameters["archive_mode"]), ("mine %p", "always"));
    assert_eq!((&*config.recovery_conf["restore_command"], config.create_replica_methods.len()), ("theirs", 1));
    assert!(findings.iter().any(|finding| finding.message.contains("only if that is the same repository")));
}

#[test]
fn postgresql_archives_with_the_operators_commands() {
    let commands = json!({"create": "x", "list": "x", "restore": "x", "archive_push": "x {path}", "archive_get": "x"});
    let (config, findings) = local(json!({"engine": "command", "commands": commands}), json!({}));
    assert_eq!(messages(&findings), "");
    let config = PostgresConfig::build(&config, &Map::new()).unwrap().0;
    let command = "sh '/data/my cluster.pgbackrest/archive-commands' demo archive-push %p";
    assert_eq!(config.parameters["archive_command"], command);
    let (config, findings) = local(json!({"engine": "command"}), json!({}));
    assert!(config.backup.is_none() && messages(&findings).contains("backup.commands.create is missing"));
}

#[test]
fn the_schedule_has_a_default_and_can_be_empty() {
    let policy = |section: Value| {
        let (settings, findings) = Dynamic::from_document(&object(json!({ "backup": section })));
        (settings.backup, messages(&findings))
    };
    let crons = |policy: &BackupPolicy| policy.schedule.iter().map(|line| line.cron.clone()).collect::<Vec<_>>();
    assert_eq!(policy(json!(null)), (BackupPolicy::default(), String::new()));
    assert_eq!(policy(json!({"schedule": []})).0.schedule, []);
    let (set, messages) = policy(json!({
        "schedule": [{"cron": "0 1 * * 0", "type": "full"}, {"cron": "0 25 * * *"}, {"cron": "0 1 * * *", "type": "half"},
                     {"cron": "H 4 1 * *", "type": "test"}],
        "retention": {"days": 14}, "stale_after": "2d", "untested_after": 0,
    }));
    assert_eq!(
        (crons(&set), set.keep_days, set.stale_after.as_secs()),
        (vec!["0 1 * * 0".to_owned()], Some(14), 172_800)
    );
    assert!(messages.lines().count() == 2 && messages.contains("is none of full"), "{messages}");
    assert_eq!((set.tests, set.untested_after.as_secs()), (vec!["H 4 1 * *".to_owned()], 0));
    for line in BackupPolicy::default().schedule {
        crontab(&line.cron, "demo").unwrap();
    }
    for wrong in ["", "0 1 * * * Europe/Berlin", "@daily", "x 1 * * *"] {
        assert!(crontab(wrong, "demo").is_err(), "{wrong}");
    }
}

#[test]
fn the_member_whose_files_are_read_can_be_chosen() {
    let read = |section: Value| {
        let (settings, findings) = Dynamic::from_document(&object(json!({ "backup": section })));
        (settings.backup.target, settings.backup.maximum_lag_bytes, messages(&findings))
    };
    let leader = json!({"target": "leader", "maximum_lag": "1GB"});
    assert_eq!(read(leader), (BackupTarget::Leader, 1 << 30, String::new()));
    assert_eq!(read(json!({"target": "replica", "maximum_lag": 5})), (BackupTarget::Replica, 5, String::new()));
    let (target, maximum_lag, message) = read(json!({"target": "standby"}));
    assert_eq!((target, maximum_lag), (BackupTarget::PreferReplica, 64 << 20));
    assert!(message.starts_with("backup.target 'standby' is none of prefer-replica"), "{message}");
    // Not "no limit", as in Patroni's `maximum_lag_on_syncnode`.
    let (_, maximum_lag, message) = read(json!({"maximum_lag": -1}));
    assert_eq!(maximum_lag, 64 << 20);
    assert_eq!(message, "backup.maximum_lag '-1' is less than 0; the default is used");
    let earlier: BackupPolicy = serde_json::from_value(json!({"keep_full": 2})).unwrap();
    assert_eq!(earlier, BackupPolicy::default(), "journals of earlier versions can be read");
}

#[test]
fn a_section_that_is_not_a_mapping_is_ignored() {
    let findings = Findings::default();
    let document = object(json!({"backup": ["x"]}));
    assert_eq!(BackupConfig::read(&Section::top(&document, &findings).section("backup"), "demo"), None);
    assert_eq!(findings.into_vec().len(), 1);
}
