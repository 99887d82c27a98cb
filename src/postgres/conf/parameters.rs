//! Determines the parameters for the server: the configured ones, adapted to its version and to the minimum values of a
//! standby.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::data::control_data::{ControlReport, SETTINGS};
use pgherd_cluster::standby_names::PLACEHOLDER;
use pgherd_cluster::{MemberName, PendingValue, StandbyNames};
use pgherd_config::PostgresConfig;
use pgherd_config::parameters::{CONTROLLED, ParameterCheck, check, for_version, is_recovery_parameter, units};
use pgherd_config::places::HOSTS_FILE;

/// The parameter that names the synchronous standbys.
pub const SYNCHRONOUS: &str = "synchronous_standby_names";

/// The parameter that names the slots for which logical consumers wait, and the first version that has it.
const STANDBY_SLOTS: (&str, u32) = ("synchronized_standby_slots", 170_000);

/// The first version that reads `pg_hosts.conf`.
pub const HOSTS_SINCE: u32 = 190_000;

/// The parameters as the server's version accepts them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EffectiveParameters {
    /// The parameters for the main part of `postgresql.conf`.
    pub parameters: BTreeMap<String, String>,
    /// Log lines about parameters that were changed or left out.
    pub warnings: Vec<String>,
    /// Parameters that pgherd does not know. The server's program decides about them.
    pub unknown: BTreeSet<String>,
}

/// Adapts the configured parameters to a version. `managed`: the value of `synchronous_standby_names`, if the agent
/// manages it.
pub fn effective(config: &PostgresConfig, version: u32, managed: Option<&str>) -> EffectiveParameters {
    let mut wanted = for_version(&config.parameters, version);
    wanted.retain(|name, _| !is_recovery_parameter(name));
    wanted.insert("listen_addresses".to_owned(), config.listen_addresses.clone());
    wanted.insert("port".to_owned(), config.port.to_string());
    wanted.insert("cluster_name".to_owned(), config.scope.clone());
    if let Some(value) = managed {
        wanted.insert(SYNCHRONOUS.to_owned(), value.to_owned());
    }
    if config.manages_standby_slots && version >= STANDBY_SLOTS.1 {
        wanted.retain(|name, _| !name.eq_ignore_ascii_case(STANDBY_SLOTS.0));
        let slots = wanted.get(SYNCHRONOUS).and_then(|names| slots_of(&StandbyNames::parse(names)));
        wanted.extend(slots.map(|slots| (STANDBY_SLOTS.0.to_owned(), slots)));
    }
    // By itself, the server looks for this file in the data directory.
    if config.pg_hosts.is_some() && version >= HOSTS_SINCE && config.config_dir != config.data_dir {
        let path = Path::new(&config.config_dir).join(HOSTS_FILE.1);
        wanted.entry(HOSTS_FILE.0.to_owned()).or_insert_with(|| path.display().to_string());
    }
    // Since version 18, the server has another name for this parameter, and still accepts the old one.
    if version >= 180_000
        && let Some(value) = wanted.remove("ssl_ecdh_curve")
    {
        wanted.entry("ssl_groups".to_owned()).or_insert(value);
    }
    let mut fitted = EffectiveParameters::default();
    for (name, value) in wanted {
        let value = match check(&name, &value, version) {
            ParameterCheck::Accepted => value,
            ParameterCheck::Adjusted { value, warning } => {
                fitted.warnings.push(warning);
                value
            }
            ParameterCheck::Removed { warning } => {
                fitted.warnings.push(warning);
                continue;
            }
            ParameterCheck::Unknown => {
                fitted.unknown.insert(name.clone());
                value
            }
        };
        fitted.parameters.insert(name, value);
    }
    fitted
}

/// The slots of all these standbys, also if fewer confirm a commit: any of them may be the next leader. While commits
/// wait for a standby that does not exist, consumers wait for such a slot.
fn slots_of(standbys: &StandbyNames) -> Option<String> {
    let slots = Vec::from_iter(standbys.names.iter().map(|name| MemberName::from(name.as_str()).slot_name()));
    if slots.is_empty() { standbys.blocks.then(|| PLACEHOLDER.to_owned()) } else { Some(slots.join(",")) }
}

impl EffectiveParameters {
    /// Removes the unknown parameters, except those in `known`, which has names in lower case.
    pub fn keep_known(&mut self, known: &BTreeSet<String>) {
        for name in std::mem::take(&mut self.unknown) {
            if !known.contains(&name.to_lowercase()) {
                self.remove_unexpected(&name);
            }
        }
    }

    /// Removes a parameter that the server does not have, with Patroni's warning.
    pub(crate) fn remove_unexpected(&mut self, name: &str) {
        if let Some(value) = self.parameters.remove(name) {
            self.warnings.push(format!("Removing unexpected parameter={name} value={value} from the config"));
        }
    }
}

/// Raises parameters to the minimum for a standby: the values of the server that wrote the data, from the control file.
/// Returns the raised parameters, which count as pending a restart.
pub fn raise_for_standby(
    wanted: &mut BTreeMap<String, String>,
    report: &ControlReport,
) -> BTreeMap<String, PendingValue> {
    let settings = report.settings();
    let mut pending = BTreeMap::new();
    for (name, line) in SETTINGS {
        let Some(at_least) = settings.get(name).copied() else {
            tracing::warn!("{line} is missing from pg_controldata output");
            continue;
        };
        let Some(present) = wanted.get(name).and_then(|text| units::integer(text, None)) else { continue };
        if present < i64::from(at_least) {
            tracing::info!(
                "{name} value in pg_controldata: {at_least}, in the global configuration: {present}. pg_controldata \
                 value will be used. Setting 'Pending restart' flag"
            );
            let new_value = wanted.insert(name.to_owned(), at_least.to_string()).unwrap_or_default();
            pending.insert(name.to_owned(), PendingValue { old_value: at_least.to_string(), new_value });
        }
    }
    pending
}

/// The arguments of the server's program. Parameters on the command line can be changed only by a restart.
pub fn command_line(config: &PostgresConfig, config_file: &Path, wanted: &BTreeMap<String, String>) -> Vec<String> {
    let mut args = vec!["-D".to_owned(), config.data_dir.clone(), format!("--config-file={}", config_file.display())];
    for entry in CONTROLLED.iter().filter(|entry| entry.on_command_line) {
        if let Some(value) = wanted.get(entry.name) {
            args.push(format!("--{}={value}", entry.name));
        }
    }
    args
}

#[cfg(test)]
mod tests;
