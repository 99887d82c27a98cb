//! Finds the changes of the dynamic configuration that will not be in force on a member. Pure.

use serde_json::{Map, Value};

use pgherd_answers::view::ServerReports;
use pgherd_api::server_health::SettingOverride;
use pgherd_cluster::{MemberName, config_change};
use pgherd_config::backup::shell_quote;

use super::targets::listed;

/// The paths of the changed settings of the section `postgresql`, in lower case. Members can override only these.
pub(crate) fn overridable(before: &Value, after: &Value) -> Vec<String> {
    let changed = |path: &str| {
        let section = |document: &Value| -> Map<String, Value> {
            let pointer = format!("/{}", path.replace('.', "/"));
            let entries = document.pointer(&pointer).and_then(Value::as_object).into_iter().flatten();
            // As text, a nested setting is compared as a whole.
            entries.map(|(name, value)| (name.to_lowercase(), value.to_string().into())).collect()
        };
        let changes = config_change::changes(&section(before), &section(after));
        changes.iter().map(|change| format!("{path}.{}", change.name())).collect::<Vec<_>>()
    };
    let mut paths = [changed("postgresql"), changed("postgresql.parameters")].concat();
    paths.retain(|path| path != "postgresql.parameters");
    paths
}

/// A sentence for each override of a `changed` setting, with its members and the way to remove it. There is no such
/// advice for a setting that `after` lacks: nothing would take the place of the member's own value.
pub(crate) fn warnings(cluster: &str, changed: &[String], after: &Value, reports: &ServerReports) -> Vec<String> {
    let present = overridable(&Value::Null, after);
    let mut found: Vec<(&SettingOverride, Vec<MemberName>)> = Vec::new();
    for (member, report) in reports {
        let overrides = report.iter().flat_map(|report| &report.health.overrides);
        for one in overrides.filter(|one| changed.contains(&one.setting)) {
            match found.iter_mut().find(|(other, _)| *other == one) {
                Some((_, members)) => members.push(member.clone()),
                None => found.push((one, vec![member.clone()])),
            }
        }
    }
    let sentence = |(one, members): (&SettingOverride, Vec<MemberName>)| {
        let way = match one.removal.as_ref().map(|statement| (statement, shell_quote(statement))) {
            _ if !present.contains(&one.setting) => "that value stays in force".to_owned(),
            // Each member has its own `postgresql.auto.conf`.
            Some((statement, word)) if statement.starts_with("ALTER SYSTEM") => {
                let reset = format!("-- -c {word} -c 'SELECT pg_catalog.pg_reload_conf()'");
                let each =
                    members.iter().map(|member| format!("pgherdctl psql {cluster} -m {} {reset}", shell_quote(member)));
                format!("to remove that: {}", Vec::from_iter(each).join("; "))
            }
            Some((_, word)) => format!("to remove that: pgherdctl psql {cluster} -- -c {word}"),
            None => format!("delete it there, and run: pgherdctl reload {cluster}"),
        };
        format!("`{}` is overridden on {} by {}; {way}", one.setting, listed(&members), one.origin)
    };
    found.into_iter().map(sentence).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_settings_of_postgresql_can_be_overridden() {
        let before = json!({"ttl": 30, "postgresql": {"use_slots": true, "parameters": {"a.b": 1, "port": 1}}});
        for (after, expected) in [
            (json!({"ttl": 20, "postgresql": before["postgresql"]}), ""),
            (json!({"postgresql": {"use_slots": true, "parameters": {"a.b": 2, "port": 1}}}), "parameters.a.b"),
            (json!({"postgresql": {"use_slots": true, "parameters": {"a.b": 1}}}), "parameters.port"),
            (
                json!({"postgresql": {"parameters": {"a.b": 1, "port": 1, "TimeZone": 1}}}),
                "use_slots parameters.timezone",
            ),
        ] {
            assert_eq!(overridable(&before, &after).join(" ").replace("postgresql.", ""), expected);
        }
    }

    #[test]
    fn nobody_is_told_to_delete_the_only_value() {
        let (changed, origin) = (["postgresql.parameters.ssl".to_owned()], "demo.yml".to_owned());
        let overrides = vec![SettingOverride { setting: changed[0].clone(), origin, removal: None }];
        let health = pgherd_api::server_health::ServerHealth { overrides, ..Default::default() };
        let reports =
            ServerReports::from([("a".into(), Ok(pgherd_answers::view::ServerReport { health, ahead_ms: (0, 0) }))]);
        let advises = |after: Value| warnings("demo", &changed, &after, &reports)[0].contains("delete it there");
        assert!(advises(json!({"postgresql": {"parameters": {"SSL": true}}})) && !advises(json!({})));
    }
}
