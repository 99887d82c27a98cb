//! Checks of single values. Each returns the messages about the value, and none when the value is valid.

use core::net::{Ipv4Addr, Ipv6Addr};

use serde_json::{Map, Value};

use crate::address::{split_host_port, split_list};
use crate::duration;
use crate::merge::text;
use crate::parameters::units;
use crate::pooler::Pooler;
use pgherd_cluster::addresses::is_of_every_host;
use pgherd_cluster::standby_names::PLACEHOLDER;
use pgherd_cluster::tags::as_boolish;

use super::table::{Integer, ValueRule};
use super::{HostFacts, PathKind, Strictness};

/// Addresses that every member resolves to itself, so that no other member can use them.
const OWN_ADDRESSES: [&str; 5] = ["127.0.0.1", "0.0.0.0", "*", "::1", "localhost"];
/// The port for an address without one, as in Patroni.
const NO_PORT: u16 = 1;

/// What the checks need besides the value.
pub(super) struct CheckInput<'a> {
    pub(super) document: &'a Map<String, Value>,
    pub(super) host: &'a dyn HostFacts,
    pub(super) strictness: Strictness,
}

/// Whether Python treats the value as an `int`. Its booleans are integers, too.
pub(super) fn is_integer(value: &Value) -> bool {
    value.is_i64() || value.is_u64() || value.is_boolean()
}

fn type_error(value: &Value, rule: &ValueRule) -> Option<String> {
    match rule {
        ValueRule::Text | ValueRule::DataDirectory | ValueRule::Program | ValueRule::ReachableHosts => {
            wants(value.is_string(), "a string")
        }
        ValueRule::ConnectAddress | ValueRule::Listen | ValueRule::ListenOnSeveral | ValueRule::Pooler => {
            wants(value.is_string(), "a string")
        }
        ValueRule::MemberName | ValueRule::Site => wants(value.is_string(), "a string"),
        ValueRule::Flag => wants(value.is_boolean(), "a boolean"),
        ValueRule::Number => wants(is_integer(value), "an integer"),
        ValueRule::Mapping => wants(value.is_object(), "a dictionary"),
        ValueRule::ReachableList => wants(value.is_array(), "an array"),
        ValueRule::Integer(bounds) if bounds.is_strict => wants(is_integer(value), "an integer"),
        ValueRule::Integer(_)
        | ValueRule::Duration
        | ValueRule::OneOf { .. }
        | ValueRule::Section(_)
        | ValueRule::List(_)
        | ValueRule::TextOrMapping
        | ValueRule::NumberOrList
        | ValueRule::Options
        | ValueRule::LogFormat
        | ValueRule::WatchdogMode
        | ValueRule::SynchronousMode
        | ValueRule::Reachable
        | ValueRule::Programs
        | ValueRule::IpAddress => None,
    }
}

pub(super) fn scalar(input: &CheckInput<'_>, value: &Value, rule: &ValueRule) -> Vec<String> {
    if let Some(message) = type_error(value, rule) {
        return vec![message];
    }
    if matches!(rule, ValueRule::IpAddress) {
        return ip_address(value);
    }
    let result = match rule {
        ValueRule::Integer(bounds) => integer(value, bounds),
        ValueRule::Duration => require(duration::or_seconds(&text(value)).is_some()),
        ValueRule::OneOf { words, any_case } => one_of(value, words, *any_case),
        ValueRule::LogFormat => log_format(value),
        ValueRule::WatchdogMode => watchdog_mode(value),
        ValueRule::SynchronousMode => synchronous_mode(value),
        ValueRule::ConnectAddress => connect_address(value),
        ValueRule::Listen => listen(input, value, false),
        ValueRule::ListenOnSeveral => listen(input, value, true),
        ValueRule::Reachable => reachable(input, value),
        ValueRule::ReachableList => {
            value.as_array().into_iter().flatten().try_for_each(|address| reachable(input, address))
        }
        ValueRule::ReachableHosts if split_list(&text(value)).next().is_none() => reachable(input, value),
        ValueRule::ReachableHosts => split_list(&text(value)).try_for_each(|host| reachable(input, &Value::from(host))),
        ValueRule::DataDirectory => data_directory(input, value),
        ValueRule::MemberName if text(value).to_lowercase() == PLACEHOLDER => {
            Err(format!("Node 'name' can't be set to '{PLACEHOLDER}'"))
        }
        ValueRule::Site if value == "" => Err("Site value can't be empty".to_owned()),
        ValueRule::Program => program(input, value),
        ValueRule::Pooler => Pooler::parse(&text(value)).map(drop).map_err(|error| error.why.to_owned()),
        ValueRule::Text
        | ValueRule::Flag
        | ValueRule::Number
        | ValueRule::Mapping
        | ValueRule::Section(_)
        | ValueRule::List(_)
        | ValueRule::TextOrMapping
        | ValueRule::NumberOrList
        | ValueRule::Options
        | ValueRule::MemberName
        | ValueRule::Site
        | ValueRule::Programs
        | ValueRule::IpAddress => Ok(()),
    };
    result.err().map(|detail| format!("didn't pass validation: {detail}")).into_iter().collect()
}

fn wants(is_fine: bool, name: &str) -> Option<String> {
    (!is_fine).then(|| format!("is not {name}"))
}

type CheckResult = Result<(), String>;

fn require(is_fine: bool) -> CheckResult {
    if is_fine { Ok(()) } else { Err("Wrong value".to_owned()) }
}

fn integer(value: &Value, bounds: &Integer) -> CheckResult {
    let number = units::integer(&text(value), bounds.unit);
    require(number.is_some_and(|number| {
        bounds.min.is_none_or(|min| number >= min)
            && bounds.max.is_none_or(|max| number <= max)
            && number % bounds.multiple_of == 0
    }))
}

fn one_of(value: &Value, words: &[&str], any_case: bool) -> CheckResult {
    let is_word =
        |text: &str| words.iter().any(|word| if any_case { word.eq_ignore_ascii_case(text) } else { *word == text });
    require(value.as_str().is_some_and(is_word))
}

fn log_format(value: &Value) -> CheckResult {
    match value {
        Value::String(_) => Ok(()),
        Value::Array(items) if items.is_empty() => Err("should contain at least one item".to_owned()),
        Value::Array(items) => {
            let is_renamed =
                |item: &Value| item.as_object().is_some_and(|map| map.len() == 1 && map.values().all(Value::is_string));
            if items.iter().all(|item| item.is_string() || is_renamed(item)) {
                Ok(())
            } else {
                Err("each item should be a string or a dictionary with string values".to_owned())
            }
        }
        _ => Err("Should be a string or a list".to_owned()),
    }
}

fn watchdog_mode(value: &Value) -> CheckResult {
    match value {
        Value::Bool(flag) => require(!flag),
        Value::String(text) => require(["off", "automatic", "required"].contains(&text.as_str())),
        _ => Err("expected type is not a string".to_owned()),
    }
}

fn synchronous_mode(value: &Value) -> CheckResult {
    let is_quorum = value.as_str().is_some_and(|text| text.eq_ignore_ascii_case("quorum"));
    if is_quorum || as_boolish(&Value::from(text(value))).is_some() {
        Ok(())
    } else {
        Err("invalid value for synchronous_mode".to_owned())
    }
}

fn address(value: &Value) -> Result<(String, u16), String> {
    let split = value.as_str().and_then(|text| split_host_port(text, NO_PORT));
    split.ok_or_else(|| "contains a wrong value".to_owned())
}

fn connect_address(value: &Value) -> CheckResult {
    if split_list(&text(value)).count() > 1 {
        return Err("must be a single address".to_owned());
    }
    let (host, _) = address(value)?;
    if OWN_ADDRESSES.contains(&host.as_str()) {
        let names = OWN_ADDRESSES.map(|name| format!("\"{name}\"")).join(", ");
        return Err(format!("must not contain {names}"));
    }
    // A cluster on one machine may use several loopback addresses.
    if is_of_every_host(&host) && !host.starts_with("127.") {
        return Err("must be an address that other hosts reach".to_owned());
    }
    Ok(())
}

fn listen(input: &CheckInput<'_>, value: &Value, several: bool) -> CheckResult {
    let (host, port) = address(value)?;
    let hosts: Vec<&str> = if several { host.split(',').collect() } else { vec![&host] };
    if hosts.contains(&"*") && hosts.len() > 1 {
        return Err("expecting '*' alone".to_owned());
    }
    if input.host.is_taken(&hosts, port)? && !input.strictness.ignore_listen_ports {
        return Err(format!("Port {port} is already in use."));
    }
    Ok(())
}

fn reachable(input: &CheckInput<'_>, value: &Value) -> CheckResult {
    let (host, port) = address(value)?;
    if input.host.is_reachable(&host, port)? { Ok(()) } else { Err(format!("{} is not reachable", text(value))) }
}

fn ip_address(value: &Value) -> Vec<String> {
    let text = value.as_str().unwrap_or_default();
    if text.parse::<Ipv4Addr>().is_ok() || text.parse::<Ipv6Addr>().is_ok() {
        return Vec::new();
    }
    let wrong = |family: &str| format!("didn't pass validation: Is not a valid {family} address");
    vec![wrong("ipv4"), wrong("ipv6")]
}

/// The value of `postgresql.<key>`, if it is a string.
fn postgresql<'a>(input: &'a CheckInput<'_>, key: &str) -> Option<&'a str> {
    input.document.get("postgresql")?.get(key)?.as_str()
}

fn program_name<'a>(input: &'a CheckInput<'_>, program: &'a str) -> &'a str {
    let names = input.document.get("postgresql").and_then(|section| section.get("bin_name"));
    names.and_then(|names| names.get(program)?.as_str()).unwrap_or(program)
}

fn bin_dir<'a>(input: &'a CheckInput<'_>) -> Option<&'a str> {
    postgresql(input, "bin_dir").filter(|dir| !dir.is_empty())
}

fn data_directory(input: &CheckInput<'_>, value: &Value) -> CheckResult {
    let dir = text(value);
    if dir.is_empty() {
        return Err("is an empty string".to_owned());
    }
    let inside = |name: &str| format!("{}/{name}", dir.trim_end_matches('/'));
    match input.host.path_kind(&dir) {
        PathKind::Nothing => return Ok(()),
        PathKind::File => return Err("is not a directory".to_owned()),
        PathKind::EmptyDirectory if input.host.path_kind(&inside("global/pg_control")) != PathKind::File => {
            return Ok(());
        }
        PathKind::EmptyDirectory | PathKind::Directory => {}
    }
    let foreign = || "doesn't look like a valid data directory".to_owned();
    let version = input.host.read(&inside("PG_VERSION")).ok_or_else(foreign)?;
    let version = version.trim();
    let number: f64 = version.parse().map_err(|_| foreign())?;
    let wal = if number >= 10.0 { "pg_wal" } else { "pg_xlog" };
    if !matches!(input.host.path_kind(&inside(wal)), PathKind::Directory | PathKind::EmptyDirectory) {
        return Err(format!("data dir for the cluster is not empty, but doesn't contain \"{wal}\" directory"));
    }
    let server = input.host.server_version(program_name(input, "postgres"), bin_dir(input));
    let server =
        server.ok_or_else(|| "the server's version is unknown: 'postgres --version' cannot be run".to_owned())?;
    if server != version {
        return Err(format!(
            "data_dir directory postgresql version ({version}) doesn't match with 'postgres --version' output ({server})"
        ));
    }
    Ok(())
}

fn program(input: &CheckInput<'_>, value: &Value) -> CheckResult {
    let name = text(value);
    if name.is_empty() {
        return Err("is an empty string".to_owned());
    }
    let dir = bin_dir(input);
    if input.host.has_program(&name, dir) {
        return Ok(());
    }
    Err(format!("does not contain '{name}' in '{}'", dir.unwrap_or("$PATH")))
}

pub(super) fn directory_of_programs(input: &CheckInput<'_>, dir: &str, programs: &[&str]) -> Vec<String> {
    let place = match input.host.path_kind(dir) {
        _ if dir.is_empty() => None,
        PathKind::Nothing => return vec![format!("Directory '{dir}' does not exist.")],
        PathKind::File => return vec![format!("'{dir}' is not a directory.")],
        PathKind::EmptyDirectory | PathKind::Directory => Some(dir),
    };
    let names = programs.iter().map(|program| program_name(input, program));
    let missing = names.filter(|name| !input.host.has_program(name, place));
    missing.map(|name| format!("does not contain '{name}' in '{}'", place.unwrap_or("$PATH"))).collect()
}
