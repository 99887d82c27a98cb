use proptest::prelude::*;

use super::*;
use pgherd_config::fixtures::config;
use pgherd_config::{Keepalive, Secret};

const VERSION: u32 = 150_000;

fn upstream() -> Upstream {
    Upstream { member: Some("n1".into()), host: Some("10.0.0.2".to_owned()), port: Some(5432), ..Upstream::default() }
}

fn with_password() -> PostgresConfig {
    let mut config = config(&[]);
    config.replication.password = Some(Secret::new("x"));
    config
}

fn present(wanted: &BTreeMap<String, String>) -> CurrentRecovery {
    let setting = |value: &String| RecoverySetting { value: value.clone(), ..RecoverySetting::default() };
    CurrentRecovery {
        settings: wanted.iter().map(|(name, value)| (name.clone(), setting(value))).collect(),
        receiver: None,
        is_passfile_current: true,
    }
}

#[test]
fn conninfo_has_a_fixed_order() {
    let settings = wanted(&with_password(), Some(&upstream()), VERSION, "/tmp/pgpass");
    assert_eq!(
        settings["primary_conninfo"],
        "dbname=postgres user=replicator passfile=/tmp/pgpass host=10.0.0.2 port=5432 sslmode=prefer \
         application_name=n0 gssencmode=prefer channel_binding=prefer keepalives_idle=10 keepalives_interval=3 \
         keepalives_count=3 tcp_user_timeout=19000 connect_timeout=10 options=-c\\ tcp_keepalives_idle=10\\ -c\\ \
         tcp_keepalives_interval=3\\ -c\\ tcp_keepalives_count=3\\ -c\\ tcp_user_timeout=19000"
    );
    assert_eq!(settings["primary_slot_name"], "n0");
    let newer = wanted(&with_password(), Some(&upstream()), 170_000, "/tmp/pgpass");
    assert!(newer["primary_conninfo"].contains(" sslnegotiation=postgres "));
}

#[test]
fn without_an_upstream_only_targets_are_set() {
    let mut config = config(&[]);
    config.recovery_conf = [("restore_command", "cp %f %p"), ("recovery_target_time", "x"), ("trigger_file", "/t")]
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let settings = wanted(&config, None, VERSION, "");
    assert_eq!(settings["recovery_target_timeline"], "latest");
    assert_eq!(settings["recovery_target_time"], "");
    assert_eq!(settings["restore_command"], "cp %f %p");
    assert_eq!(settings["promote_trigger_file"], "/t");
    assert!(!settings.contains_key("primary_conninfo") && !settings.contains_key("primary_slot_name"));
    assert!(!wanted(&config, None, 160_000, "").contains_key("promote_trigger_file"));
    let own = Upstream { member: Some("n0".into()), ..upstream() };
    assert!(!wanted(&config, Some(&own), VERSION, "").contains_key("primary_conninfo"));
}

#[test]
fn the_upstream_decides_the_slot_name() {
    let config = config(&[]);
    let slot = |slot: UpstreamSlot| {
        let upstream = Upstream { slot, member: None, ..upstream() };
        wanted(&config, Some(&upstream), VERSION, "").remove("primary_slot_name")
    };
    assert_eq!(slot(UpstreamSlot::Own).as_deref(), Some("n0"));
    assert_eq!(slot(UpstreamSlot::Named("My-Slot".to_owned())).as_deref(), Some("my_slot"));
    assert_eq!(slot(UpstreamSlot::None), None);
}

#[test]
fn equal_settings_need_no_change() {
    let wanted = wanted(&with_password(), Some(&upstream()), VERSION, "/tmp/pgpass");
    assert_eq!(compare(&wanted, &present(&wanted), VERSION), FollowChange::None);
    let mut current = present(&wanted);
    current.receiver = Some(WalReceiver {
        slot_name: Some("n0".to_owned()),
        conninfo: Some(
            "user=replicator passfile=/tmp/pgpass channel_binding=prefer dbname=replication host=10.0.0.2 port=5432 \
             application_name=n0 fallback_application_name=demo sslmode=prefer sslcompression=0 gssencmode=prefer \
             krbsrvname=postgres target_session_attrs=any"
                .to_owned(),
        ),
        ..WalReceiver::default()
    });
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::None);
    // The settings are correct, but the receiver is still connected to another host.
    let receiver = current.receiver.as_mut().unwrap();
    receiver.conninfo = receiver.conninfo.as_ref().map(|text| text.replace("10.0.0.2", "10.0.0.3"));
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::Reload);
    current.receiver.as_mut().unwrap().slot_name = None;
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::Reload);
}

#[test]
fn a_hidden_password_is_no_difference() {
    let mut config = with_password();
    config.replication.options.insert("sslpassword".to_owned(), "open sesame".to_owned());
    let wanted = wanted(&config, Some(&upstream()), VERSION, "/tmp/pgpass");
    assert!(wanted["primary_conninfo"].contains(r"sslpassword=open\ sesame"));
    let mut current = present(&wanted);
    let shown = wanted["primary_conninfo"].replace(r"open\ sesame", "********");
    let slot_name = Some("n0".to_owned());
    current.receiver = Some(WalReceiver { slot_name, conninfo: Some(shown), ..WalReceiver::default() });
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::None);
    let before = current.settings.get_mut("primary_conninfo").unwrap();
    before.value = before.value.replace("sesame", "barley");
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::Reload);
}

#[test]
fn changed_keepalives_need_one_reload_and_no_restart() {
    let ttl = |seconds| {
        let keepalive = Keepalive::for_ttl(std::time::Duration::from_secs(seconds));
        wanted(&PostgresConfig { keepalive, ..with_password() }, Some(&upstream()), VERSION, "/tmp/pgpass")
    };
    let (before, now) = (ttl(30), ttl(60));
    let mut current = present(&before);
    let in_use = |wanted: &BTreeMap<String, String>| {
        let (slot_name, conninfo) = (Some("n0".to_owned()), Some(wanted["primary_conninfo"].clone()));
        Some(WalReceiver { slot_name, conninfo, ..WalReceiver::default() })
    };
    current.receiver = in_use(&before);
    assert_eq!(compare(&now, &current, VERSION), FollowChange::Reload);
    // The setting has the new limits. The present connection keeps the old ones until it reconnects.
    current = present(&now);
    current.receiver = in_use(&before);
    assert_eq!(compare(&now, &current, VERSION), FollowChange::None);
    // PostgreSQL 12 would need a restart.
    current = present(&before);
    current.settings.get_mut("primary_conninfo").unwrap().needs_restart = true;
    assert_eq!(compare(&now, &current, 120_000), FollowChange::None);
}

#[test]
fn a_password_is_sent_in_clear_text_only_if_pg_hba_requires_it() {
    let wanted = |rule: &str, upstream: &Upstream| {
        let config = PostgresConfig { pg_hba: Some(vec![rule.to_owned()]), ..with_password() };
        wanted(&config, Some(upstream), 160_000, "/tmp/pgpass")
    };
    let refuses = |settings: &BTreeMap<String, String>| settings["primary_conninfo"].contains("require_auth=!password");
    let scram = wanted("host all all all scram-sha-256", &upstream());
    let ldap = wanted("host all all all \"ldap\" ldapserver=x", &upstream());
    assert!(refuses(&scram) && !refuses(&ldap));
    for (before, now) in [(&scram, &ldap), (&ldap, &scram)] {
        assert_eq!(compare(now, &present(before), 160_000), FollowChange::Reload);
    }
    // The rules of a remote primary are not known.
    assert!(!refuses(&wanted("host all all all scram-sha-256", &Upstream { member: None, ..upstream() })));
}

#[test]
fn configured_keepalives_have_priority() {
    let mut config = with_password();
    config.replication.options.insert("keepalives_idle".to_owned(), "60".to_owned());
    config.replication.options.insert("connect_timeout".to_owned(), "3".to_owned());
    let conninfo = &wanted(&config, Some(&upstream()), VERSION, "/tmp/pgpass")["primary_conninfo"];
    assert!(conninfo.contains(" keepalives_idle=60 keepalives_interval=3 "), "{conninfo}");
    assert!(conninfo.contains(" connect_timeout=3 options=-c\\ tcp_keepalives_idle=60\\ "), "{conninfo}");
}

#[test]
fn the_changed_setting_decides_reload_or_restart() {
    let wanted = wanted(&with_password(), Some(&upstream()), VERSION, "/tmp/pgpass");
    let mut current = present(&wanted);
    current.is_passfile_current = false;
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::Reload);
    current.settings.get_mut("primary_conninfo").unwrap().needs_restart = true;
    assert_eq!(compare(&wanted, &current, 120_000), FollowChange::Reload, "a new password needs no restart");

    let mut current = present(&wanted);
    current.settings.get_mut("primary_conninfo").unwrap().value = "host=10.0.0.9".to_owned();
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::Reload);
    current.settings.get_mut("primary_conninfo").unwrap().needs_restart = true;
    assert_eq!(compare(&wanted, &current, 120_000), FollowChange::Restart);

    let mut current = present(&wanted);
    let target = RecoverySetting { value: "2026-01-01".to_owned(), needs_restart: true, is_operators: true };
    current.settings.insert("recovery_target_time".to_owned(), target);
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::Restart);
}

#[test]
fn settings_in_the_operators_file_stay() {
    let wanted = wanted(&config(&[]), Some(&upstream()), VERSION, "");
    let mut current = present(&wanted);
    let mut restore = RecoverySetting { value: "cp".to_owned(), needs_restart: false, is_operators: true };
    current.settings.insert("restore_command".to_owned(), restore.clone());
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::None);
    restore.is_operators = false;
    current.settings.insert("restore_command".to_owned(), restore);
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::Reload);
    let delay = RecoverySetting { value: "5min".to_owned(), ..RecoverySetting::default() };
    let mut current = present(&wanted);
    current.settings.insert("recovery_min_apply_delay".to_owned(), delay);
    let mut delayed = wanted.clone();
    delayed.insert("recovery_min_apply_delay".to_owned(), "300000".to_owned());
    assert_eq!(compare(&delayed, &current, VERSION), FollowChange::None);
    assert_eq!(compare(&wanted, &current, VERSION), FollowChange::Reload);
}

#[test]
fn connection_strings_are_parsed() {
    let keywords = parse_conninfo(r"host=a\ b user = 'o x' dbname='a\'b' port=1").unwrap();
    assert_eq!(
        (keywords["host"].as_str(), keywords["dbname"].as_str(), keywords["port"].as_str()),
        ("a b", "a'b", "1")
    );
    for broken in ["host", "=x", "host='a", "a b=c"] {
        assert_eq!(parse_conninfo(broken), None, "{broken}");
    }
    assert_eq!(parse_conninfo("  "), Some(BTreeMap::new()));
}

proptest! {
    #[test]
    fn any_value_in_a_connection_string_round_trips(host in "\\PC{1,20}", user in "\\PC{0,20}") {
        let text = format!("user={} host={}", escape_value(&user), escape_value(&host));
        let keywords = parse_conninfo(&text).unwrap();
        prop_assert_eq!((&keywords["host"], &keywords["user"]), (&host, &user));
    }

    #[test]
    fn no_text_panics(text in "\\PC{0,40}") {
        let _ = parse_conninfo(&text);
    }
}

#[test]
fn a_targeted_recovery_keeps_its_target() {
    let configured = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    };
    let settings = until_target(
        &configured(&[
            ("recovery_target_name", "here"),
            ("pause_at_recovery_target", "False"),
            ("standby_mode", "off"),
            ("restore_command", "cp %f %p"),
            ("no_such_setting", "1"),
        ]),
        VERSION,
    );
    let expected =
        [("recovery_target_action", "promote"), ("recovery_target_name", "here"), ("restore_command", "cp %f %p")];
    assert_eq!(settings, configured(&expected));
    // The new name has priority over the old one.
    let both = configured(&[("pause_at_recovery_target", "true"), ("recovery_target_action", "promote")]);
    assert_eq!(until_target(&both, VERSION), configured(&[("recovery_target_action", "promote")]));
}

fn keywords(config: &PostgresConfig, upstream: &Upstream, version: u32) -> BTreeMap<String, String> {
    parse_conninfo(&wanted(config, Some(upstream), version, "")["primary_conninfo"]).unwrap()
}

#[test]
fn no_member_of_the_remote_cluster_can_have_the_name_of_its_standby() {
    let remote = |host: &str, slot| Upstream { member: None, host: Some(host.to_owned()), slot, ..upstream() };
    let remotes = [remote("far", UpstreamSlot::None), remote("far,farther", UpstreamSlot::Named("here".to_owned()))];
    for name in ["n0", "N0", "a b", "it's", "é", &"x".repeat(63), &"x".repeat(200)] {
        for version in [120_000, 150_000, 180_000] {
            let config = PostgresConfig { name: name.into(), ..config(&[]) };
            assert_eq!(keywords(&config, &upstream(), version)["application_name"], name);
            for remote in &remotes {
                let sent = &keywords(&config, remote, version)["application_name"];
                assert!(sent.ends_with(name) && sent.bytes().take(63).any(|byte| byte == b'/'), "{sent}");
                let on_purpose = PostgresConfig { uses_member_name_remotely: true, ..config.clone() };
                assert_eq!(keywords(&on_purpose, remote, version)["application_name"], name);
            }
        }
    }
}

/// Patroni and earlier versions have started it.
#[test]
fn a_standby_leader_that_streams_under_its_member_name_reconnects() {
    let remote = Upstream { member: None, ..upstream() };
    let before = wanted(&PostgresConfig { uses_member_name_remotely: true, ..config(&[]) }, Some(&remote), VERSION, "");
    let now = wanted(&config(&[]), Some(&remote), VERSION, "");
    assert_eq!(compare(&now, &present(&before), VERSION), FollowChange::Reload);
    assert_eq!(compare(&now, &present(&now), VERSION), FollowChange::None);
}

#[test]
fn the_remote_primary_notices_a_dead_connection_as_soon_as_a_member() {
    let options = |upstream: &Upstream| keywords(&config(&[]), upstream, VERSION).remove("options");
    assert_eq!(options(&Upstream { member: None, ..upstream() }), Some(options(&upstream()).unwrap()));
}
