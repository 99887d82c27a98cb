//! What the chart's values ask for, and whether a server has it.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::api::server_health::ServerHealth;
use crate::cluster::{ClusterView, Member};
use crate::config::access_rules::{NeededLogin, refuse};
use crate::config::by_role::{PARAMETERS, SettingsRole};
use crate::config::parameters::{self, is_controlled, units};
use crate::config::{TimingLimits, declared, ignored, merge, yaml};
use crate::io::failure::Failure;
use pgherd_answers::view::unusable::{changed_parameters, is_of_other_version, postgres_parameters, unusable_settings};

/// The variable in which `templates/hook.yaml` passes the values, as JSON.
const VARIABLE: &str = "CHART_VALUES";

/// The values that the hook needs.
#[derive(Debug, Default, Deserialize)]
pub(super) struct ChartValues {
    /// The name of the cluster and of its StatefulSet.
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) replicas: u64,
    /// The size of each volume, as a quantity of Kubernetes.
    pub(super) storage: Value,
    pub(super) has_pgbouncer: bool,
    /// The servers of an external etcd.
    #[serde(default)]
    pub(super) etcd_hosts: Vec<String>,
    /// Whether a chart with this hook has installed the release.
    is_new: bool,
    config: Value,
    timeout_seconds: u64,
}

impl ChartValues {
    pub(super) fn from_environment() -> Result<Self, Failure> {
        serde_json::from_str(&std::env::var(VARIABLE).unwrap_or_default()).map_err(|error| {
            Failure::new(format!("{VARIABLE} cannot be read: use the Helm chart of this version")).because(error)
        })
    }

    /// How long one step may take.
    pub(super) fn patience(&self) -> Duration {
        Duration::from_secs(self.timeout_seconds)
    }

    /// The settings that need not take effect. A release from before the hook may have run with such ones for long.
    pub(super) fn tolerated(&self, old: Option<&MemberSettings>) -> Value {
        old.filter(|_| !self.is_new).map(MemberSettings::document).unwrap_or_default()
    }

    /// Refuses the settings that the agents would leave out or adjust. `new`: the ConfigMap, once Helm has written it.
    pub(super) fn check(&self, old: Option<&MemberSettings>, new: Option<&MemberSettings>) -> Result<(), Failure> {
        let mistakes = |document: &Value| {
            let unknown = document.as_object().map(ignored::in_file).unwrap_or_default();
            let entries = declared::findings(&declared::read(&document["postgresql"]["declared"], &[]));
            let parameters = changed_parameters(&Value::Null, document);
            let parameters = parameters.filter_map(|(_, name, value)| parameters::problem(&name, &value));
            Vec::from_iter(unknown.into_iter().chain(entries).map(|finding| finding.message).chain(parameters))
        };
        let old = self.tolerated(old);
        let mut found = Vec::from_iter(mistakes(&self.config).into_iter().filter(|it| !mistakes(&old).contains(it)));
        if let Some(new) = new.map(MemberSettings::document) {
            let shared = unusable_settings(&old["bootstrap"]["dcs"], &new["bootstrap"]["dcs"], TimingLimits::Pgherd);
            found.extend(shared.into_iter().map(|finding| finding.message));
            found.extend(shadowed(&self.config, &new).into_iter().filter(|it| !shadowed(&old, &old).contains(it)));
        }
        if found.is_empty() {
            Ok(())
        } else {
            Err(Failure::new("correct the value `config`").because(found.join("; ")))
        }
    }

    /// Refuses rules in `pg_hba` that keep a member from replicating. With new pods, that would show only after the
    /// switchover to one of them.
    pub(super) fn check_access_rules(&self, view: &ClusterView) -> Result<(), Failure> {
        let section = &SettingsRole::Primary.applied_to(&self.config)["postgresql"];
        let rules = Vec::<String>::deserialize(&section["pg_hba"]).unwrap_or_default();
        let user = section["authentication"]["replication"]["username"].as_str().unwrap_or("replicator");
        let is_refused = |member: &&Member| {
            let from = member.address().and_then(|(host, _)| host.parse().ok());
            from.is_some() && refuse(&rules, NeededLogin { user: Some(user), database: None, from })
        };
        match view.members.iter().find(is_refused).filter(|_| !rules.is_empty() && self.replicas > 1) {
            Some(member) => Err(Failure::new(format!(
                "config.postgresql.pg_hba refuses the replication of {}: add the line `host replication {user} all \
                 scram-sha-256`",
                member.name
            ))),
            None => Ok(()),
        }
    }

    /// Whether the values ask for a single member, and for commits that wait for a standby.
    pub(super) fn is_strict_and_single(&self) -> bool {
        let dcs = &self.config["bootstrap"]["dcs"];
        let is_off =
            |setting: &str| dcs.get(setting).is_some_and(|value| units::boolean(&merge::text(value)) == Some(false));
        self.replicas == 1 && dcs["synchronous_mode_strict"] == true && !is_off("synchronous_mode")
    }

    /// The changes of the dynamic configuration. The parameters on which all members must agree always count. Of
    /// `bootstrap.dcs`, only what this upgrade changes counts: an operator may have changed the rest since.
    pub(super) fn shared_settings(&self, old: &MemberSettings, new: &MemberSettings) -> SharedSettings {
        let [old, new] = [old, new].map(|settings| leaves(&settings.document()["bootstrap"]["dcs"]));
        let removed = old.keys().filter(|path| !new.contains_key(*path)).map(|path| (path.clone(), Value::Null));
        let changed = new.clone().into_iter().filter(|(path, value)| old.get(path) != Some(value));
        let agreed = postgres_parameters(&self.config, PARAMETERS).into_iter().filter(|(name, _)| is_controlled(name));
        let agreed = agreed.map(|(name, value)| (format!("postgresql.parameters.{name}"), value));
        // A promotion could make a second writer, and taking it back would lose the rows that were written since.
        let keeps_role = |(path, _): &(String, Value)| path.split('.').next() != Some("standby_cluster");
        removed.chain(changed).chain(agreed).filter(keeps_role).collect()
    }
}

/// The settings in `bootstrap.dcs.postgresql` of `values` that the members' `files` override.
fn shadowed(values: &Value, files: &Value) -> Vec<String> {
    let own = leaves(&files["postgresql"]);
    let is_other = |path: &String, value: &Value| own.get(path).is_some_and(|it| merge::text(it) != merge::text(value));
    let shared = leaves(&values["bootstrap"]["dcs"]["postgresql"]).into_iter();
    let advice = |(path, _)| {
        format!(
            "bootstrap.dcs.postgresql.{path} has no effect, because the members' files set that, too: move it \
             to postgresql.{path}"
        )
    };
    shared.filter(|(path, value)| !value.is_null() && is_other(path, value)).map(advice).collect()
}

/// Settings of the dynamic configuration by their paths, as for `edit-config --set`. Null removes one.
pub(super) type SharedSettings = BTreeMap<String, Value>;

/// The settings in a mapping that are no mappings themselves.
pub(super) fn leaves(mapping: &Value) -> SharedSettings {
    let below = |(key, value): (&String, &Value)| match value.is_object() {
        true => Vec::from_iter(leaves(value).into_iter().map(|(path, value)| (format!("{key}.{path}"), value))),
        false => vec![(key.clone(), value.clone())],
    };
    mapping.as_object().into_iter().flatten().flat_map(below).collect()
}

/// The data of the members' ConfigMap: the text of each file, by its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberSettings(BTreeMap<String, String>);

impl MemberSettings {
    /// The files that an agent reads, in its order.
    pub(super) fn files(&self) -> Vec<(String, String)> {
        self.0.clone().into_iter().filter(|(name, _)| name.ends_with(".yml") || name.ends_with(".yaml")).collect()
    }

    /// These settings, with this server as the only one of etcd.
    pub(super) fn with_etcd_host(&self, host: &str) -> Self {
        let mut document = self.document();
        document["etcd3"]["hosts"] = [host].into();
        // Without this setting, the client would go on to the other servers.
        document["etcd3"]["use_proxies"] = true.into();
        Self([("all.yml".to_owned(), document.to_string())].into())
    }

    pub(super) fn document(&self) -> Value {
        let mut merged = Map::new();
        for (_, text) in self.files() {
            if let Ok(Value::Object(file)) = yaml::read(&text) {
                merge::patch(&mut merged, &file);
            }
        }
        merged.into()
    }
}

/// Why a server does not have a parameter.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ParameterLack {
    /// The server has not loaded its file.
    NotLoaded,
    /// The server's file has another value for this parameter.
    Differs(String),
    /// This version of PostgreSQL does not have the parameter.
    Unknown(String),
    /// `ALTER SYSTEM` has set the parameter, and this statement resets it.
    Overridden(String),
}

/// What a server in this role lacks of the parameters that differ between two documents.
pub(super) fn lack(role: SettingsRole, old: &Value, new: &Value, health: &ServerHealth) -> Option<ParameterLack> {
    let Some(loaded) = &health.loaded_parameters else { return Some(ParameterLack::NotLoaded) };
    let (old, new) = (role.applied_to(old), role.applied_to(new));
    let mut changed = changed_parameters(&old, &new)
        .filter(|(key, name, value)| key == PARAMETERS && !value.is_null() && !is_controlled(name));
    changed.find_map(|(_, name, value)| {
        let (name, wanted) = (name.to_lowercase(), merge::text(&value));
        let overrides = health.overrides.iter().filter(|it| it.setting == format!("postgresql.parameters.{name}"));
        if let Some(reset) = overrides.filter_map(|it| it.removal.clone()).find(|it| it.starts_with("ALTER SYSTEM")) {
            return Some(ParameterLack::Overridden(reset));
        }
        if is_of_other_version(health, &name, &wanted) {
            return Some(ParameterLack::Unknown(name));
        }
        let has_it = loaded.get(&name).map_or(parameters::is_recovery_parameter(&name), |loaded| {
            *loaded == wanted || units::boolean(loaded).is_some_and(|flag| units::boolean(&wanted) == Some(flag))
        });
        (!has_it).then_some(ParameterLack::Differs(name))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::server_health::SettingOverride;

    fn settings(document: &Value) -> MemberSettings {
        MemberSettings([("overrides.yml".to_owned(), document.to_string())].into())
    }

    fn with_parameters(parameters: &Value) -> Value {
        json!({"postgresql": {"parameters": parameters}})
    }

    #[test]
    fn a_mistake_is_refused_unless_an_older_release_has_it() {
        for config in [
            with_parameters(&json!({"work_mem": "much"})),
            with_parameters(&json!({"wrok_mem": "8MB"})),
            json!({"postgresql": {"parameters_replica": {"work_mem": "much"}}}),
            json!({"postgresql": {"declared": {"roles": {"app": {"password": "x"}}}}}),
            json!({"postgresql": {"paramters": {"work_mem": "8MB"}}}),
            json!({"postgres": {"parameters": {"work_mem": "8MB"}}}),
        ] {
            let values = ChartValues { config: config.clone(), ..ChartValues::default() };
            assert!(values.check(None, None).is_err(), "{config}");
            assert!(values.check(Some(&settings(&config)), None).is_ok(), "{config}");
            assert!(ChartValues { is_new: true, ..values }.check(Some(&settings(&config)), None).is_err(), "{config}");
        }
        let too_few = settings(&json!({"bootstrap": {"dcs": with_parameters(&json!({"max_connections": 10}))}}));
        assert!(ChartValues::default().check(None, Some(&too_few)).is_err());
        let config = with_parameters(&json!({"work_mem": "8MB", "max_connections": 200, "jit": false}));
        ChartValues { config, ..ChartValues::default() }.check(None, None).unwrap();
    }

    #[test]
    fn rules_that_lock_the_standbys_out_are_refused() {
        let data = json!({"conn_url": "postgres://10.0.0.7:5432/postgres"}).as_object().cloned().unwrap();
        let view = ClusterView { members: vec![Member { data, ..Member::unknown("a".into()) }], ..Default::default() };
        let (clients, standbys) = ("host all all all md5", "hostssl replication replicator 10.0.0.0/8 md5");
        for (section, replicas, is_refused) in [
            (json!({}), 3, false),
            (json!({"pg_hba": [clients, standbys]}), 3, false),
            (json!({"pg_hba": [clients]}), 3, true),
            (json!({"pg_hba": [clients]}), 1, false),
            (json!({"pg_hba": [standbys], "pg_hba_primary": [clients]}), 3, true),
            (json!({"pg_hba": [standbys], "authentication": {"replication": {"username": "standby"}}}), 3, true),
        ] {
            let values = ChartValues { config: json!({"postgresql": section}), replicas, ..ChartValues::default() };
            assert_eq!(values.check_access_rules(&view).is_err(), is_refused, "{section}, {replicas}");
        }
    }

    #[test]
    fn a_shared_setting_that_the_files_override_is_refused() {
        let own = json!({"pg_hba": ["host all all all md5"], "pg_ident": ["a b c"], "parameters": {"ssl": "on"}});
        for (shared, is_refused) in [
            (json!({"pg_hba": ["hostssl all all all md5"]}), true),
            (json!({"pg_ident": ["d e f"]}), true),
            (json!({"parameters": {"ssl": "off"}}), true),
            (json!({"parameters": {"ssl": "on", "work_mem": "8MB"}}), false),
        ] {
            let config = json!({"bootstrap": {"dcs": {"postgresql": shared}}});
            let files = settings(&json!({"postgresql": own, "bootstrap": config["bootstrap"]}));
            let values = ChartValues { config, ..ChartValues::default() };
            assert_eq!(values.check(None, Some(&files)).is_err(), is_refused, "{shared}");
            assert!(values.check(Some(&files), Some(&files)).is_ok(), "an older release has run with {shared}");
        }
    }

    #[test]
    fn an_upgrade_leaves_the_shared_settings_that_it_does_not_change() {
        let dcs = |dcs| settings(&json!({"bootstrap": {"dcs": dcs}}));
        let old =
            dcs(json!({"ttl": 15, "slots": {"a": {"type": "physical"}}, "postgresql": {"parameters": {"jit": "on"}}}));
        let new = dcs(json!({"ttl": 20, "slots": {"a": {"type": "physical"}}}));
        let config = with_parameters(&json!({"work_mem": "8MB", "max_connections": 200}));
        assert_eq!(
            json!(ChartValues { config, ..ChartValues::default() }.shared_settings(&old, &new)),
            json!({"ttl": 20, "postgresql.parameters.jit": null, "postgresql.parameters.max_connections": 200})
        );
    }

    #[test]
    fn an_upgrade_neither_promotes_nor_demotes_a_cluster() {
        let [standby, primary] = [json!({"standby_cluster": {"host": "a"}}), json!({})]
            .map(|dcs| settings(&json!({"bootstrap": {"dcs": dcs}})));
        for (old, new) in [(&standby, &primary), (&primary, &standby)] {
            assert_eq!(ChartValues::default().shared_settings(old, new), SharedSettings::new());
        }
    }

    #[test]
    fn a_parameter_counts_only_if_the_server_uses_it() {
        let reset = "ALTER SYSTEM RESET work_mem".to_owned();
        let setting = "postgresql.parameters.work_mem".to_owned();
        let loaded = [("jit", "off"), ("work_mem", "8MB"), ("timezone", "UTC")];
        let health = ServerHealth {
            installed_version: Some(150_000),
            loaded_parameters: Some(loaded.map(|(name, value)| (name.to_owned(), value.to_owned())).into()),
            overrides: vec![SettingOverride { setting, removal: Some(reset.clone()), ..SettingOverride::default() }],
            ..ServerHealth::default()
        };
        for (parameters, expected) in [
            (json!({"jit": false, "TimeZone": "UTC"}), None),
            (json!({"jit": true}), Some(ParameterLack::Differs("jit".to_owned()))),
            (json!({"temp_buffers": "9MB"}), Some(ParameterLack::Differs("temp_buffers".to_owned()))),
            (json!({"work_mem": "8MB"}), Some(ParameterLack::Overridden(reset))),
            (json!({"io_workers": 4}), Some(ParameterLack::Unknown("io_workers".to_owned()))),
        ] {
            assert_eq!(lack(SettingsRole::Primary, &json!({}), &with_parameters(&parameters), &health), expected);
        }
    }
}
