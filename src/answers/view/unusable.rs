//! Finds the settings of a dynamic configuration that do not take effect as they are written.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::tags::as_boolish;
use pgherd_config::by_role::{PARAMETERS, split_parameter, with_variants};
use pgherd_config::parameters::{self, ParameterCheck};
use pgherd_config::{Dynamic, Finding, PostgresConfig, TimingLimits, ignored, places};

/// How a finding begins if Patroni rejects the whole configuration because of it.
const REJECTED: &str = "Exception when setting dynamic_configuration: ";

/// New values because of which a member that runs Patroni would apply no change of the configuration any more, as
/// messages.
pub fn rejected_by_patroni(before: &Value, after: &Value) -> Vec<String> {
    let found = |document: &Value| {
        let document = document.as_object().cloned().unwrap_or_default();
        let before = Dynamic { limits: TimingLimits::Patroni, ..Dynamic::default() };
        let findings = before.after(&document).1.into_iter().map(|finding| finding.message);
        findings.filter_map(|message| Some(message.strip_prefix(REJECTED)?.to_owned())).collect::<Vec<String>>()
    };
    let old = found(before);
    found(after).into_iter().filter(|message| !old.contains(message)).collect()
}

/// New values that the members would ignore, reject or adjust.
pub fn unusable_settings(before: &Value, after: &Value, limits: TimingLimits) -> Vec<Finding> {
    let is_synchronous = after.as_object().is_some_and(|document| Dynamic::from_document(document).0.is_synchronous());
    let manages_slots = is_synchronous && as_boolish(&after["manage_synchronized_standby_slots"]) == Some(true);
    let parameters = Vec::from_iter(changed_parameters(before, after).filter_map(|(key, name, value)| {
        let path = format!("postgresql.{key}.{name}");
        let manager = match name.to_lowercase().as_str() {
            _ if key != PARAMETERS && parameters::is_controlled(&name) => return None,
            "synchronous_standby_names" if is_synchronous => Some("synchronous_mode"),
            "synchronized_standby_slots" if manages_slots => Some("manage_synchronized_standby_slots"),
            _ => None,
        };
        let managed = manager.map(|setting| format!("`{path}` has no effect, because `{setting}` sets it"));
        let problem = managed.or_else(|| places::problem_in_shared(&name, &value)).filter(|_| !value.is_null());
        let problem = problem.or_else(|| parameters::problem(&name, &value))?;
        Some(Finding::warning(path, problem.replace("`postgresql.parameters.", &format!("`postgresql.{key}."))))
    }));
    let found = |document: &Value| {
        let has_rules = |key: &String| {
            let rules = &document["postgresql"][key];
            rules.is_string() || rules.as_array().is_some_and(|all| !all.is_empty() && all.iter().all(Value::is_string))
        };
        let working = Vec::from_iter(with_variants("pg_hba").filter(has_rules).map(|key| format!("postgresql.{key}")));
        let document = document.as_object().cloned().unwrap_or_default();
        // Rules that let everybody in are a danger, but they work. Which files a member has is not known here.
        let is_about_value = |finding: &Finding| match split_parameter(&finding.path) {
            Some((_, name)) => parameters::is_controlled(name) && parameters.iter().all(|it| it.path != finding.path),
            None => !working.contains(&finding.path),
        };
        let of_server = PostgresConfig::check_shared(&document).into_iter().filter(is_about_value);
        let values = Dynamic { limits, ..Dynamic::default() }.after(&document).1;
        Vec::from_iter(ignored::in_dynamic(&document).into_iter().chain(values).chain(of_server))
    };
    let old = found(before);
    let new = found(after).into_iter().filter(|finding| !old.contains(finding)).map(|finding| {
        // The finding contains Patroni's log message. Keep only the part about the value.
        let message = finding.message.trim_start_matches(REJECTED).trim_end_matches(", adjusting...").to_owned();
        Finding { message, ..finding }
    });
    Vec::from_iter(new).into_iter().chain(parameters).collect()
}

/// Whether a server has loaded this parameter. `None`: that is not known.
pub fn has_loaded(health: &ServerHealth, name: &str) -> Option<bool> {
    Some(health.loaded_parameters.as_ref()?.contains_key(&name.to_lowercase()))
}

/// Whether a member leaves this parameter out because only other versions of PostgreSQL have it.
pub fn is_of_other_version(health: &ServerHealth, name: &str, value: &str) -> bool {
    let Some(version) = health.installed_version else { return false };
    let is_renamed = name == "ssl_ecdh_curve"
        || !parameters::for_version(&BTreeMap::from([(name.to_owned(), value.to_owned())]), version).contains_key(name);
    has_loaded(health, name) == Some(false)
        && matches!(parameters::check(name, value, version), ParameterCheck::Unknown)
        && !(is_renamed || parameters::is_recovery_parameter(name))
        && parameters::problem(name, &value.into()).is_none()
}

/// The new values of parameters: the name of the mapping, that of the parameter, and the value.
pub fn changed_parameters<'a>(
    before: &'a Value,
    after: &'a Value,
) -> impl Iterator<Item = (String, String, Value)> + 'a {
    with_variants(PARAMETERS).flat_map(move |key| {
        let old = postgres_parameters(before, &key);
        let new =
            postgres_parameters(after, &key).into_iter().filter(move |(name, value)| old.get(name) != Some(value));
        new.map(move |(name, value)| (key.clone(), name, value))
    })
}

/// One mapping of parameters, such as `parameters_primary`.
pub fn postgres_parameters(document: &Value, key: &str) -> Map<String, Value> {
    document["postgresql"][key].as_object().cloned().unwrap_or_default()
}
