//! Waits until the agents have applied their settings. Only then do their keys show all pending restarts.

use std::time::Duration;

use super::cluster_session::ClusterSession;
use super::waiter::{Look, Waiter};
use crate::CtlError;
use crate::gather::server_health;
use crate::plan::targets::listed;
use pgherd_answers::view::ClusterTiming;
use pgherd_cluster::Member;

/// How long an agent may take to write and load the files of its server, besides a cycle.
const APPLY_LIMIT: Duration = Duration::from_secs(10);

/// Does not wait for a member that gives no report.
///
/// # Errors
///
/// A member is still applying its settings at the end.
pub(crate) async fn wait(session: &ClusterSession<'_>) -> Result<(), CtlError> {
    let limit = ClusterTiming::of(&session.load_known().await?).loop_wait + APPLY_LIMIT;
    let look = async || {
        let view = session.load_known().await?;
        let reports = server_health::ask(session.context(), &view).await?;
        let is_applying = |member: &&Member| {
            reports.get(&member.name).into_iter().flatten().any(|it| it.health.is_applying(&view, member))
        };
        let names = Vec::from_iter(view.members.iter().filter(is_applying).map(|member| member.name.clone()));
        if names.is_empty() {
            return Ok(Look::Done(()));
        }
        let error = CtlError::new("nothing is restarted, because it is not known which members need it")
            .because(format!("PostgreSQL was not seen to load its settings on {}", listed(&names)))
            .next(format!("correct what the log there names, then: pgherdctl reload {}", session.cluster));
        Ok(Look::NotYet(Err(error)))
    };
    Box::pin(Waiter::default().until(limit, look)).await
}
