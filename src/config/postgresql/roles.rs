//! What differs between the roles of a member in its [`PostgresConfig`].

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Map;

use super::{EMPTY, PostgresConfig, lines, pg_hba};
use crate::by_role::{LINES, PARAMETERS, SettingsRole, is_of_role};
use crate::citus::chooses_standbys;
use crate::parameters::is_controlled;
use crate::reader::Section;

/// The values of the fields with the same names in one role.
#[derive(Clone, Debug, PartialEq)]
pub struct RoleSettings {
    parameters: BTreeMap<String, String>,
    shared_places: BTreeSet<String>,
    recovery_conf: BTreeMap<String, String>,
    pub(super) pg_hba: Option<Vec<String>>,
    pg_ident: Option<Vec<String>>,
    pg_hosts: Option<Vec<String>>,
}

impl RoleSettings {
    pub(super) fn has_parameter(&self, name: &str) -> bool {
        self.parameters.contains_key(name)
    }
}

impl PostgresConfig {
    /// The settings in this role.
    pub fn in_role(&self, role: SettingsRole) -> Self {
        let Some(own) = self.roles.get(&role).cloned() else { return self.clone() };
        let RoleSettings { parameters, shared_places, recovery_conf, pg_hba, pg_ident, pg_hosts } = own;
        Self { parameters, shared_places, recovery_conf, pg_hba, pg_ident, pg_hosts, ..self.clone() }
    }

    /// The parameters that do not have the same value in all roles.
    pub fn parameters_by_role(&self) -> BTreeSet<&str> {
        let names = self.roles.values().flat_map(|role| role.parameters.keys());
        let differs =
            |name: &&String| BTreeSet::from_iter(self.roles.values().map(|it| it.parameters.get(*name))).len() > 1;
        names.filter(differs).map(String::as_str).collect()
    }

    /// Reads the settings of all roles, if one of them has any. This value has the common parameters so far; `complete`
    /// adds those of a role, which have this name in `section`, and all that follows from them.
    pub(super) fn read_roles(
        &self,
        section: &Section<'_>,
        complete: impl Fn(&mut Self, &str),
    ) -> BTreeMap<SettingsRole, RoleSettings> {
        let is_for_standbys = |name: &str| self.citus.is_some() && chooses_standbys(name);
        let needs_override = self.parameters.keys().any(|name| is_for_standbys(name));
        if !needs_override && !section.map().into_iter().flat_map(Map::keys).any(|key| is_of_role(key)) {
            return BTreeMap::new();
        }
        let read = |role: SettingsRole| {
            let (mut config, key) = (self.clone(), role.key(PARAMETERS));
            report_controlled(&section.section(&key));
            complete(&mut config, &key);
            for (name, value) in &mut config.parameters {
                if role == SettingsRole::Primary && is_for_standbys(name) {
                    "never".clone_into(value);
                }
            }
            let [hba, ident, hosts] = LINES.map(|base| role.lines_key(section.map(), base));
            let Self { parameters, shared_places, recovery_conf, .. } = config;
            let (pg_hba, pg_ident, pg_hosts) = (pg_hba(section, &hba), lines(section, &ident), lines(section, &hosts));
            (role, RoleSettings { parameters, shared_places, recovery_conf, pg_hba, pg_ident, pg_hosts })
        };
        report_kept_lines(section, SettingsRole::in_cluster(self.standby_methods.is_some()));
        SettingsRole::ALL.into_iter().map(read).collect()
    }
}

/// The text is that of Patroni's log.
fn report_controlled(parameters: &Section<'_>) {
    for name in parameters.map().unwrap_or(&EMPTY).keys().filter(|name| is_controlled(name)) {
        parameters
            .warn(name, format!("Role-based config attempted to override protected parameter '{name}', ignoring"));
    }
}

/// A file for which a role has no lines stays as it is: with those of the other role.
fn report_kept_lines(section: &Section<'_>, roles: [SettingsRole; 2]) {
    for base in LINES {
        let [one, other] = roles.map(|role| (role, role.lines_key(section.map(), base)));
        let (key, without) = match [&one, &other].map(|(_, key)| lines(section, key).is_some()) {
            [true, false] => (one.1, other.0),
            [false, true] => (other.1, one.0),
            [true, true] | [false, false] => continue,
        };
        let (path, missing) = (section.path_of(&key), section.path_of(&without.key(base)));
        let message = format!("`{missing}` has no lines, so a member keeps those of `{path}` when its role changes");
        section.warn(&without.key(base), message);
    }
}
