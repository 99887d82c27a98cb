//! The settings of the section `postgresql` that depend on a member's role: `parameters_primary`, `pg_hba_replica` and
//! their like.

use serde_json::{Map, Value};

use pgherd_cluster::Role;

use super::parameters::{ParameterEffect, effect, is_controlled};

/// The settings with the lines of a file. Those of a role replace them as a whole.
pub const LINES: [&str; 3] = ["pg_hba", "pg_ident", "pg_hosts"];

/// The setting whose names are replaced one by one by those of a role.
pub const PARAMETERS: &str = "parameters";

/// The roles that can have settings of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SettingsRole {
    /// A primary, from just before its promotion on.
    Primary,
    /// A standby that does not lead.
    Replica,
    /// The leader of a standby cluster. The settings of replicas do not apply to it.
    StandbyLeader,
}

impl SettingsRole {
    /// All roles.
    pub const ALL: [Self; 3] = [Self::Primary, Self::Replica, Self::StandbyLeader];

    /// `None`: the member has no data yet.
    pub fn of(role: Role) -> Option<Self> {
        match role {
            Role::Primary | Role::Promoted => Some(Self::Primary),
            Role::Replica | Role::Demoted => Some(Self::Replica),
            Role::StandbyLeader => Some(Self::StandbyLeader),
            Role::Uninitialized => None,
        }
    }

    /// The roles between which the members of a cluster change.
    pub fn in_cluster(is_standby_cluster: bool) -> [Self; 2] {
        [if is_standby_cluster { Self::StandbyLeader } else { Self::Primary }, Self::Replica]
    }

    /// The name that a setting has for this role: `pg_hba_primary`.
    pub fn key(self, base: &str) -> String {
        let suffix = match self {
            Self::Primary => "primary",
            Self::Replica => "replica",
            Self::StandbyLeader => "standby_leader",
        };
        format!("{base}_{suffix}")
    }

    /// The name of the setting whose lines apply to this role. `section`: `postgresql`.
    pub fn lines_key(self, section: Option<&Map<String, Value>>, base: &str) -> String {
        let own = self.key(base);
        if section.is_some_and(|section| section.contains_key(&own)) { own } else { base.to_owned() }
    }

    /// The value that a document gives a parameter in this role.
    pub fn parameter<'a>(self, document: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
        let find = |key: &str| {
            let mut all = document.get("postgresql")?.get(key)?.as_object()?.iter().rev();
            all.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value)
        };
        find(&self.key(PARAMETERS)).or_else(|| find(PARAMETERS)).filter(|value| !value.is_null())
    }

    /// A document as it applies to this role: its settings are in the place of the common ones, and no role has any.
    pub fn applied_to(self, document: &Value) -> Value {
        let mut document = document.clone();
        let Some(Value::Object(section)) = document.get_mut("postgresql") else { return document };
        for base in LINES {
            let own = section.get(&self.key(base)).cloned();
            section.extend(own.map(|lines| (base.to_owned(), lines)));
        }
        if let Some(Value::Object(own)) = section.get(&self.key(PARAMETERS)).cloned() {
            let mut all = section.get(PARAMETERS).and_then(Value::as_object).cloned().unwrap_or_default();
            all.retain(|name, _| !own.keys().any(|other| other.eq_ignore_ascii_case(name)));
            all.extend(own.into_iter().filter(|(_, value)| !value.is_null()));
            section.insert(PARAMETERS.to_owned(), all.into());
        }
        section.retain(|key, _| !is_of_role(key));
        document
    }
}

/// Whether this setting of the section `postgresql` is one of a role.
pub fn is_of_role(key: &str) -> bool {
    let is_of = |base: &str| key.starts_with(base) && SettingsRole::ALL.iter().any(|role| role.key(base) == key);
    LINES.into_iter().chain([PARAMETERS]).any(is_of)
}

/// The settings of roles in a document.
pub fn keys_in(document: &Map<String, Value>) -> Vec<&str> {
    let keys = document.get("postgresql").and_then(Value::as_object).into_iter().flat_map(Map::keys);
    keys.map(String::as_str).filter(|key| is_of_role(key)).collect()
}

/// A setting and its variants for the roles.
pub fn with_variants(base: &str) -> impl Iterator<Item = String> {
    [base.to_owned()].into_iter().chain(SettingsRole::ALL.map(|role| role.key(base)))
}

/// Splits the path of a parameter into the name of its mapping and its own name, which may contain dots.
pub fn split_parameter(path: &str) -> Option<(&str, &str)> {
    let (key, name) = path.strip_prefix("postgresql.")?.split_once('.')?;
    with_variants(PARAMETERS).any(|known| known == key).then_some((key, name))
}

/// The parameters of roles that only a restart can change, each with its path and a warning.
pub fn pending_after_role_change(document: &Value) -> Vec<(String, String)> {
    let of_role = |role: SettingsRole| {
        let key = role.key(PARAMETERS);
        let names = document["postgresql"][&key].as_object().into_iter().flat_map(Map::keys);
        let names = names.filter(|name| !is_controlled(name) && effect(name) == ParameterEffect::Restart);
        names.map(move |name| format!("postgresql.{key}.{name}"))
    };
    let warning = |path: &str| format!("`{path}` needs a restart, so each promotion leaves one pending");
    SettingsRole::ALL.into_iter().flat_map(of_role).map(|path| (path.clone(), warning(&path))).collect()
}
