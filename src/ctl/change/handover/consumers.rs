//! Keeps a switchover from cutting off logical consumers.

use std::time::Duration;

use crate::args::features::PgherdctlOnly;
use crate::change::cluster_session::ClusterSession;
use crate::change::waiter::{Look, Waiter};
use crate::gather::server_health;
use crate::plan::switchover::HandoverPlan;
use crate::{Context, CtlError};
use pgherd_answers::answers::consumers::{ConsumerVerdict, Consumers};
use pgherd_answers::documents::ChanceWord;
use pgherd_cluster::ClusterView;

use super::chances::chances;

/// How long a switchover waits for copies of slots. A standby may just have been restarted.
const READY_LIMIT: Duration = Duration::from_secs(10);

/// The option of the commands that may switch over.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ConsumerArgs {
    /// Switch over even if a connected logical consumer has no slot on the new leader
    #[arg(long, add = PgherdctlOnly)]
    pub ignore_consumers: bool,
}

/// Refuses a switchover after which a connected consumer would miss changes. If that depends on the new leader, and the
/// operator has named none, chooses one.
pub(super) async fn protect(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
    plan: &mut HandoverPlan,
) -> Result<(), CtlError> {
    let mut has_consumers = false;
    let look = async || {
        // A leader that has named its consumers and then misses an answer still has them.
        let reports = match has_consumers {
            true => server_health::ask(context, view).await?,
            false => server_health::ask_for_consumers(context, view).await?,
        };
        if let Some(Err(why)) = view.leader_name().and_then(|leader| reports.get(leader)) {
            let error = CtlError::new("the slots of the logical consumers cannot be checked, so the leader stays");
            return Ok(Look::NotYet(Err(error.because(why.as_str()).next("try again, or add --ignore-consumers"))));
        }
        let Some(consumers) = Consumers::of(view, &reports) else { return Ok(Look::Done(None)) };
        has_consumers = true;
        let mut able = chances(context, session, plan).await?;
        able.retain(|member| member.chance != ChanceWord::CannotLead);
        able.sort_by_key(|member| member.chance != ChanceWord::WouldLead);
        let candidates: Vec<String> = able.into_iter().map(|member| member.name).collect();
        let chosen = match consumers.verdict(&candidates) {
            ConsumerVerdict::Any => None,
            ConsumerVerdict::Only(name) => Some(name),
            ConsumerVerdict::Refused(why) => {
                let error = CtlError::new("a logical consumer would miss changes, so the leader stays").because(why);
                let (cluster, advice) = (session.cluster, consumers.advice());
                let next = format!(
                    "pgherdctl explain {cluster} switchover shows the other members; {advice}; or add \
                     --ignore-consumers"
                );
                return Ok(Look::NotYet(Err(error.next(next))));
            }
        };
        let possible = if chosen.is_some() { chosen.as_slice() } else { &candidates };
        consumers.warnings(possible).iter().try_for_each(|warning| session.warn(warning))?;
        Ok(Look::Done(chosen))
    };
    let progress = session.progress("checking the slots of logical consumers");
    let chosen = Waiter::default().until(READY_LIMIT, look).await?;
    drop(progress);
    if let Some(name) = chosen {
        session.message(&format!("{name} is the candidate, because others lack the slot of a logical consumer"))?;
        plan.candidate = Some(name);
    }
    Ok(())
}
