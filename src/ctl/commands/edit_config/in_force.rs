//! Sees whether the servers accept new access rules and parameters. PostgreSQL ignores wrong ones until its next start,
//! which then fails.

use std::time::Duration;

use serde_json::Value;

use crate::api::server_health::ServerHealth;
use crate::cluster::{ClusterView, MemberName};
use crate::config::merge::text;
use crate::ctl::answers::servers::{wrong_access_rules, wrong_parameters};
use crate::ctl::change::waiter::Waiter;
use crate::ctl::gather::server_health;
use crate::ctl::plan::lockout::changes_rules;
use crate::ctl::plan::overrides::overridable;
use crate::ctl::plan::targets::listed;
use crate::ctl::view::{ClusterTiming, ServerReports};
use crate::ctl::{Context, CtlError, Exit};

use super::ConfigChange;

/// How long the members may take to write and load the files, besides a cycle.
const WRITE_LIMIT: Duration = Duration::from_secs(3);

const PARAMETERS: &str = "postgresql.parameters.";

/// What a change writes into the files of the servers.
struct Expected {
    has_rules: bool,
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
    let expected = Expected::of(&change.before, &change.after);
    if !expected.has_rules && expected.parameters.is_empty() {
        return store.await;
    }
    let ask = async || server_health::ask(context, view).await.unwrap_or_default();
    let before = ask().await;
    let end = store.await?;
    let mut now = ServerReports::new();
    let has_all = async || {
        now = ask().await;
        expected.missing(&before, &now).is_empty()
    };
    Waiter::default().until_true(ClusterTiming::of(view).loop_wait + WRITE_LIMIT, has_all).await;
    let is_changed = |name: &str| expected.parameters.iter().any(|(changed, _)| changed == name);
    let wrong_rules = wrong_access_rules(cluster, &now).filter(|_| expected.has_rules);
    if let Some(wrong) = wrong_rules.or_else(|| wrong_parameters(cluster, &now, is_changed)) {
        return Err(CtlError::new(wrong.text).with_exit(Exit::Partly).next(wrong.next.unwrap_or_default()));
    }
    match expected.missing(&before, &now).as_slice() {
        [] => {}
        names => context.ui.warn(&format!("it is not known whether {} has loaded the change", listed(names)))?,
    }
    Ok(end)
}

impl Expected {
    fn of(before: &Value, after: &Value) -> Self {
        let all = after.pointer("/postgresql/parameters").and_then(Value::as_object);
        let value = |name: &str| Some(text(all?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?.1));
        let paths = overridable(before, after);
        let names = paths.iter().filter_map(|path| path.strip_prefix(PARAMETERS));
        Self {
            has_rules: changes_rules(before, after),
            parameters: names.map(|name| (name.to_owned(), value(name))).collect(),
        }
    }

    /// The members that have answered before the change, and are not known to have loaded it by now.
    fn missing(&self, before: &ServerReports, now: &ServerReports) -> Vec<MemberName> {
        let waits = |name: &&MemberName| match (&before[*name], now.get(*name)) {
            (Ok(before), Some(Ok(now))) => !self.is_loaded(&before.health, &now.health),
            (Ok(_), Some(Err(_)) | None) => true,
            (Err(_), _) => false,
        };
        before.keys().filter(waits).cloned().collect()
    }

    /// What the member overrides counts as loaded, and so does what its version does not report.
    fn is_loaded(&self, before: &ServerHealth, now: &ServerHealth) -> bool {
        let is_own = |path: &str| before.overrides.iter().any(|it| it.setting == path);
        let has_rules = before.access_digest.is_none()
            || is_own("postgresql.pg_hba")
            || (now.access_digest.is_some() && now.access_digest != before.access_digest);
        let has_parameter = |(name, wanted): &(String, Option<String>)| {
            let Some(old) = before.loaded_parameters.as_ref() else { return true };
            // The agent may write a value in another spelling, and has defaults for some parameters.
            let is_new = |new: Option<&String>| new == wanted.as_ref() || new != old.get(name);
            is_own(&format!("{PARAMETERS}{name}"))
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
        let set = Expected::of(&document(json!("1MB")), &document(json!(2048)));
        let removed = Expected::of(&document(json!("1MB")), &json!({}));
        for (expected, before, now, is_loaded) in [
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
