//! Sees whether the servers accept new access rules. One wrong line makes PostgreSQL keep all old ones.

use std::time::Duration;

use crate::cluster::{ClusterView, MemberName};
use crate::ctl::answers::servers::wrong_access_rules;
use crate::ctl::gather::server_health;
use crate::ctl::plan::lockout::changes_rules;
use crate::ctl::plan::targets::listed;
use crate::ctl::view::{ClusterTiming, ServerReport, ServerReports};
use crate::ctl::waiter::Waiter;
use crate::ctl::{Context, CtlError, Exit};

use super::ConfigChange;

/// How long the members may take to write the file, besides a cycle.
const WRITE_LIMIT: Duration = Duration::from_secs(3);

/// Runs `store`. If that changes the rules, waits until the members have written them, and fails if one is wrong.
pub(super) async fn verified(
    context: &Context<'_>,
    (cluster, view): (&str, &ClusterView),
    change: &ConfigChange,
    store: impl Future<Output = Result<Exit, CtlError>>,
) -> Result<Exit, CtlError> {
    if !changes_rules(&change.before, &change.after) {
        return store.await;
    }
    let ask = async || server_health::ask(context, view).await.unwrap_or_default();
    let before = ask().await;
    let end = store.await?;
    let mut now = ServerReports::new();
    let has_all = async || {
        now = ask().await;
        unchanged(&before, &now).is_empty()
    };
    Waiter::default().until_true(ClusterTiming::of(view).loop_wait + WRITE_LIMIT, has_all).await;
    if let Some(wrong) = wrong_access_rules(cluster, &now) {
        return Err(CtlError::new(wrong.text).with_exit(Exit::Partly).next(wrong.next.unwrap_or_default()));
    }
    match unchanged(&before, &now).as_slice() {
        [] => {}
        names => context.ui.warn(&format!("it is not known whether {} has the new rules", listed(names)))?,
    }
    Ok(end)
}

/// The members that take their rules from the dynamic configuration, and are not known to have another file by now.
fn unchanged(before: &ServerReports, now: &ServerReports) -> Vec<MemberName> {
    let digest = |report: Option<&Result<ServerReport, String>>| report?.as_ref().ok()?.health.access_digest.clone();
    let has_own = |report: &ServerReport| report.health.overrides.iter().any(|it| it.setting == "postgresql.pg_hba");
    let waits = |name: &&MemberName| {
        let (old, new) = (digest(before.get(*name)), digest(now.get(*name)));
        old.is_some() && (new.is_none() || new == old) && !before[*name].as_ref().is_ok_and(has_own)
    };
    before.keys().filter(waits).cloned().collect()
}
