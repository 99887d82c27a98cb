//! The recovery settings of a standby, and whether the present ones must change.

use std::collections::BTreeMap;

use crate::client::pgpass::{escape_value, never_in_clear};
use pgherd_cluster::{FollowChange, MemberName, Upstream, UpstreamSlot, WalReceiver};
use pgherd_config::parameters::{ParameterCheck, check_recovery, units};
use pgherd_config::{PostgresConfig, keepalive};

/// The settings that are compared with a running server. They include recovery targets, which a standby must not have.
const COMPARED: [&str; 13] = [
    "archive_cleanup_command",
    "primary_conninfo",
    "primary_slot_name",
    "promote_trigger_file",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_timeline",
    "recovery_target_xid",
    "restore_command",
];

/// Settings that may come from the operator's own file. They stay unless the agent wants another value.
const OPERATOR_SETTINGS: [&str; 5] = [
    "archive_cleanup_command",
    "promote_trigger_file",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "restore_command",
];

/// Keywords with libpq's defaults: a missing keyword is equal to this value.
pub const CONNINFO_DEFAULTS: [(&str, &str); 4] =
    [("sslmode", "prefer"), ("gssencmode", "prefer"), ("channel_binding", "prefer"), ("sslnegotiation", "postgres")];

/// The keywords in the order in which they are written, with the first PostgreSQL version that supports each.
const CONNINFO_ORDER: [(&str, u32); 27] = [
    ("dbname", 0),
    ("user", 0),
    ("passfile", 0),
    ("host", 0),
    ("port", 0),
    ("sslmode", 0),
    ("sslcompression", 0),
    ("sslcert", 0),
    ("sslkey", 0),
    ("sslpassword", 130_000),
    ("sslrootcert", 0),
    ("sslcrl", 0),
    ("sslcrldir", 140_000),
    ("application_name", 0),
    ("krbsrvname", 0),
    ("gssencmode", 120_000),
    ("channel_binding", 130_000),
    ("target_session_attrs", 0),
    ("sslnegotiation", 170_000),
    ("keepalives", 0),
    ("keepalives_idle", 0),
    ("keepalives_interval", 0),
    ("keepalives_count", 0),
    ("tcp_user_timeout", 120_000),
    ("connect_timeout", 0),
    ("options", 0),
    ("require_auth", 160_000),
];

/// The settings to read from a server of this version.
pub fn names(version: u32) -> Vec<&'static str> {
    COMPARED.into_iter().filter(|name| *name != "promote_trigger_file" || version < 160_000).collect()
}

/// The settings that a standby needs to follow `upstream`. `None`: it has no upstream.
pub fn wanted(
    config: &PostgresConfig,
    upstream: Option<&Upstream>,
    version: u32,
    passfile: &str,
) -> BTreeMap<String, String> {
    let ours = |name: &str| name.starts_with("recovery_target") || name.starts_with("primary_");
    let mut settings: BTreeMap<String, String> = BTreeMap::new();
    for (name, value) in config.recovery_conf.iter().filter(|(name, _)| !ours(name)) {
        settings.extend(checked(name, value, version));
    }
    let mut set = |name: &str, value: &str| settings.insert(name.to_owned(), value.to_owned());
    set("recovery_target_timeline", "latest");
    for target in ["", "_name", "_time", "_xid", "_lsn"] {
        set(&format!("recovery_target{target}"), "");
    }
    let Some(upstream) = upstream else { return settings };
    if upstream.host.as_ref().is_some_and(|host| !host.is_empty()) && upstream.member.as_ref() != Some(&config.name) {
        set("primary_conninfo", &conninfo(config, upstream, version, passfile));
        let slot = match &upstream.slot {
            UpstreamSlot::Own => Some(config.name.slot_name()),
            UpstreamSlot::Named(name) => Some(MemberName::from(name.as_str()).slot_name()),
            UpstreamSlot::None => None,
        };
        if let Some(slot) = slot.filter(|_| config.use_slots) {
            set("primary_slot_name", &slot);
        }
    }
    let overriding = [
        ("restore_command", &upstream.restore_command),
        ("archive_cleanup_command", &upstream.archive_cleanup_command),
        ("recovery_min_apply_delay", &upstream.recovery_min_apply_delay),
    ];
    for (name, value) in overriding {
        if let Some(value) = value {
            set(name, value);
        }
    }
    settings
}

/// Adapts a configured setting to this version, including its name. `None`: the version does not support it.
fn checked(name: &str, value: &str, version: u32) -> Option<(String, String)> {
    let name = match name {
        "standby_mode" => return None,
        "trigger_file" => "promote_trigger_file",
        name => name,
    };
    let value = match check_recovery(name, value, version) {
        ParameterCheck::Accepted => value.to_owned(),
        ParameterCheck::Adjusted { value, warning } => {
            tracing::warn!("{warning}");
            value
        }
        ParameterCheck::Removed { warning } => {
            tracing::warn!("{warning}");
            return None;
        }
        ParameterCheck::Unknown => {
            tracing::warn!("Removing unexpected parameter={name} value={value} from the config");
            return None;
        }
    };
    Some((name.to_owned(), value))
}

/// The settings of a recovery that ends at the operator's target, for a new cluster. Accepts the old names of settings.
pub fn until_target(configured: &BTreeMap<String, String>, version: u32) -> BTreeMap<String, String> {
    let mut settings = BTreeMap::new();
    for (name, value) in configured {
        match (name.as_str(), units::boolean(value)) {
            ("pause_at_recovery_target", Some(pauses)) => {
                let action = if pauses { "pause" } else { "promote" };
                settings.entry("recovery_target_action".to_owned()).or_insert_with(|| action.to_owned());
            }
            _ => settings.extend(checked(name, value, version)),
        }
    }
    settings
}

/// The name under which this standby streams. A primary counts confirmations by name, so towards another cluster it has
/// a slash, which no member's name has. The slash comes early, because PostgreSQL cuts the name to 63 bytes.
pub fn application_name(config: &PostgresConfig, upstream: &Upstream) -> String {
    if upstream.member.is_some() || config.uses_member_name_remotely {
        config.name.to_string()
    } else {
        format!("standby/{}", config.name)
    }
}

/// The value of `primary_conninfo`. The password is in the password file.
fn conninfo(config: &PostgresConfig, upstream: &Upstream, version: u32, passfile: &str) -> String {
    let credentials = &config.replication;
    let mut keywords: BTreeMap<&str, String> =
        credentials.options.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
    let mut set = |name: &'static str, value: Option<String>| value.map(|value| keywords.insert(name, value));
    set("dbname", Some(upstream.database.clone().unwrap_or_else(|| config.database.clone())));
    set("user", credentials.username.clone());
    set("passfile", credentials.password.as_ref().map(|_| passfile.to_owned()));
    set("host", upstream.host.clone());
    set("port", Some(upstream.port.unwrap_or(5432).to_string()));
    set("application_name", Some(application_name(config, upstream)));
    set("krbsrvname", config.krbsrvname.clone());
    // If there are several remote hosts, the slot exists on the primary.
    let several = upstream.host.as_ref().is_some_and(|host| host.contains(','));
    if several && version >= 100_000 && upstream.slot != UpstreamSlot::None && config.use_slots {
        set("target_session_attrs", Some("read-write".to_owned()));
    }
    for (name, value) in config.keepalive.keywords(&credentials.options) {
        keywords.insert(name, value);
    }
    // Until the upstream notices that a connection is dead, it refuses another one that uses the same slot, and its
    // shutdown waits.
    keywords.insert("options", config.keepalive.with_options(&credentials.options).server_options());
    for (name, value) in CONNINFO_DEFAULTS {
        keywords.entry(name).or_insert_with(|| value.to_owned());
    }
    // Without this, libpq sends the password in clear text to any server that asks for it.
    if credentials.password.is_some() && never_in_clear(upstream, config) {
        keywords.entry("require_auth").or_insert_with(|| "!password".to_owned());
    }
    let known = CONNINFO_ORDER.iter().filter(|(_, since)| version >= *since);
    let written = known.filter_map(|(name, _)| Some(format!("{name}={}", escape_value(keywords.get(name)?))));
    written.collect::<Vec<_>>().join(" ")
}

/// Parses a connection string in keyword format. `None`: it is invalid.
pub fn parse_conninfo(text: &str) -> Option<BTreeMap<String, String>> {
    let mut keywords = BTreeMap::new();
    let mut chars = text.chars().peekable();
    loop {
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        if chars.peek().is_none() {
            return Some(keywords);
        }
        let mut name = String::new();
        while let Some(c) = chars.next_if(|c| *c != '=' && !c.is_whitespace()) {
            name.push(c);
        }
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        if name.is_empty() || chars.next() != Some('=') {
            return None;
        }
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        let is_quoted = chars.next_if_eq(&'\'').is_some();
        let mut value = String::new();
        loop {
            match chars.next() {
                Some('\\') => value.extend(chars.next()),
                Some('\'') if is_quoted => break,
                Some(c) if c.is_whitespace() && !is_quoted => break,
                Some(c) => value.push(c),
                None if is_quoted => return None,
                None => break,
            }
        }
        keywords.insert(name, value);
    }
}

/// One recovery setting of the running server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoverySetting {
    /// The value.
    pub value: String,
    /// A change needs a restart.
    pub needs_restart: bool,
    /// The setting comes from a file that the agent does not write.
    pub is_operators: bool,
}

/// The recovery configuration of a running standby.
#[derive(Clone, Debug, Default)]
pub struct CurrentRecovery {
    /// The settings by name.
    pub settings: BTreeMap<String, RecoverySetting>,
    /// The connection that the WAL receiver uses. Changed settings may not have taken effect yet.
    pub receiver: Option<WalReceiver>,
    /// The password file contains the right lines.
    pub is_passfile_current: bool,
}

/// Decides whether the recovery configuration must change, and whether that needs a restart.
pub fn compare(wanted: &BTreeMap<String, String>, current: &CurrentRecovery, version: u32) -> FollowChange {
    // The server reads the password file whenever it connects, so no version needs a restart for that.
    let mut change = if current.is_passfile_current { FollowChange::None } else { FollowChange::Reload };
    let empty = RecoverySetting::default();
    let mut names: Vec<&str> = wanted.keys().map(String::as_str).collect();
    names.extend(current.settings.keys().map(String::as_str).filter(|name| !wanted.contains_key(*name)));
    for name in names {
        let setting = current.settings.get(name).unwrap_or(&empty);
        if is_same(name, wanted, setting, current, version) {
            continue;
        }
        if setting.needs_restart {
            return FollowChange::Restart;
        }
        change = FollowChange::Reload;
    }
    change
}

fn is_same(
    name: &str,
    wanted: &BTreeMap<String, String>,
    setting: &RecoverySetting,
    current: &CurrentRecovery,
    version: u32,
) -> bool {
    let value = wanted.get(name).map(String::as_str);
    let receiver = current.receiver.as_ref().filter(|receiver| receiver.conninfo.is_some());
    match name {
        "primary_conninfo" => same_conninfo(value.unwrap_or_default(), setting, current, version),
        "primary_slot_name" if !wanted.contains_key("primary_conninfo") => true,
        "primary_slot_name" => {
            let slot = receiver.map(|receiver| receiver.slot_name.clone().unwrap_or_default());
            slot.as_deref().unwrap_or(&setting.value) == value.unwrap_or_default()
        }
        "recovery_min_apply_delay" if value.is_none() && setting.is_operators => true,
        "recovery_min_apply_delay" => {
            let delay = |text: &str| units::integer(if text.is_empty() { "0" } else { text }, Some("ms"));
            delay(value.unwrap_or_default()) == delay(&setting.value)
        }
        _ if value.is_none() && setting.is_operators && OPERATOR_SETTINGS.contains(&name) => true,
        _ => value.unwrap_or_default() == setting.value,
    }
}

fn same_conninfo(wanted: &str, setting: &RecoverySetting, current: &CurrentRecovery, version: u32) -> bool {
    let configured = setting.value.as_str();
    if wanted.is_empty() || configured.is_empty() {
        return wanted == configured;
    }
    let (Some(wanted), Some(configured)) = (parse_conninfo(wanted), parse_conninfo(configured)) else { return false };
    // Keepalive limits depend on `ttl`. It is sufficient that the setting has the new values: the present connection
    // keeps the old ones, and no server is restarted for them.
    let is_limit = |name: &str| name == "options" || keepalive::KEYWORDS.contains(&name);
    let has_limit =
        |name: &str, wanted: &str| setting.needs_restart || configured.get(name).is_some_and(|value| value == wanted);
    let limits = wanted.iter().filter(|(name, _)| is_limit(name)).all(|(name, wanted)| has_limit(name, wanted));
    // If `pg_hba` now requires passwords in clear text, the old value would refuse the next connection.
    let has_same_requirement = configured.get("require_auth") == wanted.get("require_auth");
    let in_use = current.receiver.as_ref().and_then(|receiver| parse_conninfo(receiver.conninfo.as_deref()?));
    let has = match in_use {
        // The view shows another database name than the configured one, and hides passwords.
        Some(mut keywords) => {
            for name in ["dbname", "password", "sslpassword"] {
                keywords.remove(name);
                keywords.extend(configured.get_key_value(name).map(|(name, value)| (name.clone(), value.clone())));
            }
            keywords
        }
        None => configured,
    };
    let value = |name: &str| {
        let default = CONNINFO_DEFAULTS.iter().find(|(keyword, _)| *keyword == name).map(|(_, value)| *value);
        has.get(name).map(String::as_str).or(default)
    };
    let mut others = wanted.iter().filter(|(name, _)| !is_limit(name));
    limits
        && has_same_requirement
        && others.all(|(name, wanted)| match name.as_str() {
            "dbname" if version < 170_000 => true,
            _ => value(name) == Some(wanted),
        })
}

#[cfg(test)]
mod tests;
