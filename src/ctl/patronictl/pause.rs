//! `pause` and `resume`.

use std::ops::ControlFlow;
use std::time::Duration;

use crate::change::cluster_session::ClusterSession;
use crate::commands::pause::{ResumeArgs, names, request, unchanged, verb_forms, wait};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, Mode};

pub(super) async fn run(context: &Context<'_>, args: &ResumeArgs, is_pause: bool) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.default_group())?;
    let view = session.load().await?;
    if Mode::of(view.config_document()).is_paused == is_pause {
        return Err(CtlError::new(unchanged(is_pause)));
    }
    if let ControlFlow::Break(end) = request(&session, &view, is_pause, None).await? {
        return Ok(end);
    }
    if args.wait {
        // One second more than the line says, and without the members that have not updated their keys.
        let cycle = ClusterTiming::of(&view).loop_wait;
        let mut late = wait(&session, &view, is_pause, cycle + Duration::from_secs(1)).await?;
        late.retain(|member| view.member(&member.name).is_some_and(|known| known.version != member.version));
        if !late.is_empty() {
            // `pause` also after `resume`.
            let (names, seconds) = (names(&late), cycle.as_secs());
            session.problem(&format!("{names} members didn't recognized pause state after {seconds} seconds"), None)?;
            return Ok(Exit::Partly);
        }
    }
    session.result(&format!("Success: cluster management is {}", verb_forms(is_pause).1))?;
    Ok(Exit::Done)
}
