//! Sees whether the servers accept new access rules and parameters. PostgreSQL ignores wrong ones until its next start,
//! which then fails.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::change::waiter::Waiter;
use crate::gather::server_health;
use crate::plan::lockout::{changes_rules, rules};
use crate::plan::overrides::overridable;
use crate::plan::targets::listed;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::servers::{wrong_access_rules, wrong_parameters};
use pgherd_answers::view::unusable::is_of_other_version;
use pgherd_answers::view::{ClusterTiming, ServerReports};
use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::tags::as_boolish;
use pgherd_cluster::{ClusterView, Member, MemberName};
use pgherd_config::access_rules;
use pgherd_config::by_role::{self, SettingsRole};
use pgherd_config::merge::text;

use super::ConfigChange;

/// How long the members may take to write and load the files, besides a cycle.
const WRITE_LIMIT: Duration = Duration::from_secs(3);

const PARAMETERS: &str = "postgresql.parameters.";

/// What a change writes into the files of the servers in one role.
struct Expected {
    role: SettingsRole,
    has_rules: bool,
    /// That of the file with these rules, which a server may have already.
    rules_digest: Option<String>,
    /// The setting that has the rules.
    rules_key: String,
    /// The names in lower case, with their new values. `None`: the parameter is removed.
    parameters: Vec<(String, Option<String>)>,
}

/// Runs `store`. Then waits until the servers have loaded the change, and fails if one rejects it.
pub(super) async fn verified(
    context: &Context<'_>,
    cluster: &str,
    view: &ClusterView,
    change: &ConfigChange,
    store: impl Future<Output = Result<Exit, CtlError>>,
) -> Result<Exit, CtlError> {
    let of_member = |member: &Member| {
        let role = member.role().and_then(SettingsRole::of).unwrap_or(SettingsRole::Replica);
        (member.name.clone(), Expected::of(role, &change.before, &change.after))
    };
    let mut expected: BTreeMap<MemberName, Expected> = view.members.iter().map(of_member).collect();
    expected.retain(|_, it| it.has_rules || !it.parameters.is_empty());
    if expected.is_empty() {
        return store.await;
    }
    let ask = async || server_health::ask(context, view).await.unwrap_or_default();
    let before = ask().await;
    let end = store.await?;
    let mut now = ServerReports::new();
    let has_all = async || {
        now = ask().await;
        missing(&expected, &before, &now).is_empty()
    };
    Waiter::default().until_true(ClusterTiming::of(view).loop_wait + WRITE_LIMIT, has_all).await;
    let is_changed = |name: &str| expected.values().flat_map(|it| &it.parameters).any(|(changed, _)| changed == name);
    let wrong_rules = wrong_access_rules(cluster, &now).filter(|_| expected.values().any(|it| it.has_rules));
    if let Some(wrong) = wrong_rules.or_else(|| wrong_parameters(cluster, &now, is_changed)) {
        return Err(CtlError::new(wrong.text).with_exit(Exit::Partly).next(wrong.next.unwrap_or_default()));
    }
    if let Some((member, name)) = left_out(&expected, &now) {
        let error = CtlError::new(format!("the change is stored, but PostgreSQL of {member} has no parameter {name}"));
        let next = format!("keep it for an upgrade, or take it back: pgherdctl edit-config {cluster} --undo");
        return Err(error.with_exit(Exit::Partly).next(next));
    }
    match missing(&expected, &before, &now).as_slice() {
        [] => {}
        names => context.ui.warn(&format!("it is not known whether {} has loaded the change", listed(names)))?,
    }
    Ok(end)
}

/// The first member whose version of PostgreSQL lacks a new parameter, and that parameter.
fn left_out<'a>(
    expected: &'a BTreeMap<MemberName, Expected>,
    now: &ServerReports,
) -> Option<(&'a MemberName, &'a str)> {
    expected.iter().find_map(|(member, expected)| {
        let health = &now.get(member)?.as_ref().ok()?.health;
        let mut set = expected.parameters.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_ref()?)));
        Some((member, set.find(|(name, value)| is_of_other_version(health, name, value))?.0))
    })
}

/// The members that have answered before the change, and are not known to have loaded it by now.
fn missing(expected: &BTreeMap<MemberName, Expected>, before: &ServerReports, now: &ServerReports) -> Vec<MemberName> {
    let waits = |(name, expected): &(&MemberName, &Expected)| match (before.get(*name), now.get(*name)) {
        (Some(Ok(before)), Some(Ok(now))) => !expected.is_loaded(&before.health, &now.health),
        (Some(Ok(_)), Some(Err(_)) | None) => true,
        (Some(Err(_)) | None, _) => false,
    };
    expected.iter().filter(waits).map(|(name, _)| name.clone()).collect()
}

impl Expected {
    fn of(role: SettingsRole, before: &Value, after: &Value) -> Self {
        let rules_key = role.lines_key(after["postgresql"].as_object(), "pg_hba");
        let (before, after) = (&role.applied_to(before), &role.applied_to(after));
        let all = after.pointer("/postgresql/parameters").and_then(Value::as_object);
        let value = |name: &str| Some(text(all?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?.1));
        let paths = overridable(before, after);
        let names = paths.iter().filter_map(|path| path.strip_prefix(PARAMETERS));
        Self {
            role,
            has_rules: changes_rules(before, after),
            rules_digest: rules(after).map(|lines| {
                Sha256::digest(access_rules::render(&lines)).iter().map(|byte| format!("{byte:02x}")).collect()
            }),
            rules_key,
            parameters: names.map(|name| (name.to_owned(), value(name))).collect(),
        }
    }

    /// What the member overrides counts as loaded, and so does what its version does not report.
    fn is_loaded(&self, before: &ServerHealth, now: &ServerHealth) -> bool {
        let is_own = |path: &str| before.overrides.iter().any(|it| it.setting == path);
        let has_rules = before.access_digest.is_none()
            || is_own(&format!("postgresql.{}", self.rules_key))
            || is_own(&format!("postgresql.{}", self.role.key("pg_hba")))
            || (now.access_digest.is_some()
                && (now.access_digest != before.access_digest || now.access_digest == self.rules_digest));
        let has_parameter = |(name, wanted): &(String, Option<String>)| {
            let Some(old) = before.loaded_parameters.as_ref() else { return true };
            // The agent may write a value in another spelling, and has defaults for some parameters.
            let flag = |value: Option<&String>| as_boolish(&value?.as_str().into());
            let is_wanted =
                |new| new == wanted.as_ref() || flag(new).is_some_and(|it| Some(it) == flag(wanted.as_ref()));
            let is_new = |new| is_wanted(new) || new != old.get(name);
            is_own(&format!("{PARAMETERS}{name}"))
                || is_own(&format!("postgresql.{}", self.role.key(by_role::PARAMETERS)))
                || now.loaded_parameters.as_ref().is_some_and(|it| is_new(it.get(name)))
        };
        (has_rules || !self.has_rules) && self.parameters.iter().all(has_parameter)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_change_is_loaded_when_the_server_shows_it() {
        let document = |value: Value| json!({"postgresql": {"parameters": {"Work_Mem": value}}});
        let health = |value: Option<&str>| ServerHealth {
            loaded_parameters: Some(value.map(|it| ("work_mem".to_owned(), it.to_owned())).into_iter().collect()),
            ..ServerHealth::default()
        };
        let set = Expected::of(SettingsRole::Primary, &document(json!("1MB")), &document(json!(2048)));
        let removed = Expected::of(SettingsRole::Primary, &document(json!("1MB")), &json!({}));
        let respelt = Expected::of(SettingsRole::Primary, &document(json!("on")), &document(json!(true)));
        for (expected, before, now, is_loaded) in [
            (&respelt, health(Some("on")), health(Some("on")), true),
            (&set, health(Some("1MB")), health(Some("1MB")), false),
            (&set, health(Some("1MB")), health(Some("2MB")), true),
            (&set, health(Some("2048")), health(Some("2048")), true),
            (&set, health(Some("1MB")), ServerHealth::default(), false),
            (&set, ServerHealth::default(), ServerHealth::default(), true),
            (&removed, health(Some("1MB")), health(Some("1MB")), false),
            (&removed, health(Some("1MB")), health(None), true),
        ] {
            assert_eq!(expected.is_loaded(&before, &now), is_loaded, "{before:?} {now:?}");
        }
    }
}
