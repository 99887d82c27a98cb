//! `switchover` and `failover`, which report the answer to their request and do not follow it.

use super::{show_topology, time};
use crate::change::cluster_session::ClusterSession;
use crate::change::handover::{plan, report_accepted, report_lost_answer, request};
use crate::change::member_request::RequestOutcome;
use crate::plan::switchover::{HandoverKind, HandoverOptions};
use crate::{Context, CtlError, Exit};
use pgherd_api::HttpResponse;

/// If the member cannot be asked, writes the request to the DCS.
pub(super) async fn run(
    context: &Context<'_>,
    cluster: Option<&str>,
    kind: HandoverKind,
    options: &HandoverOptions,
    is_forced: bool,
) -> Result<Exit, CtlError> {
    let mut session = ClusterSession::new(context, context.cluster_name(cluster)?, context.groups())?;
    let mut view = session.load().await?;
    show_topology(&session, &view)?;
    let plan = plan(context, &mut session, &mut view, kind, options, is_forced).await?;
    let why = match request(&session, &session.client()?, &view, &plan).await {
        RequestOutcome::Answered(HttpResponse { status: 200 | 202, text, .. }) => {
            return report_accepted(&session, &plan, &(time(&session) + &text), true).await;
        }
        RequestOutcome::Answered(HttpResponse { status, text, .. }) => {
            // Patroni's members do not return a reason, so patronictl does not print one.
            let failed = format!("{} failed", kind.title());
            let text = if text.starts_with(&format!("{failed}: ")) { &failed } else { &text };
            session.result(&format!("{failed}, details: {status}, {text}"))?;
            return Ok(Exit::Failed);
        }
        RequestOutcome::NotSent(why) => why,
        RequestOutcome::Unknown(why) => {
            let current = session.load().await?;
            if plan.is_accepted_in(&current) {
                return report_lost_answer(&session, &plan, &current, &why, &time(&session));
            }
            why
        }
    };
    session.warn(&format!("Member {} is not accessible: {why}", plan.recipient))?;
    session.warn("Failing over to DCS")?;
    session.result(&format!("{}Could not {} using Patroni api, falling back to DCS", time(&session), kind.word()))?;
    // patronictl ignores whether the write has succeeded.
    let _ = session.write_failover(&plan.key()).await?;
    session.show_members(&view)?;
    Ok(Exit::Done)
}
