//! The requests of which the phases of `operations::leave` consist.

use super::{LeaveArgs, Removal, SETTLE_LIMIT};
use crate::change::member_request::MemberRequest;
use crate::change::own_run::{OwnRun, PhaseError};
use crate::change::waiter::Look;
use crate::log::CommandEvent;
use crate::ui::Progress;
use crate::{CtlError, Exit};
use pgherd_answers::view::{Mode, agent, is_expected};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::{ClusterView, printable};
use pgherd_operations::leave::{LeavePhase, LeavePorts, MemberRemoval, Remains};

struct RemovalRequests<'a> {
    removal: &'a Removal<'a>,
    /// `None`: the member is only forgotten.
    args: Option<&'a LeaveArgs>,
    /// The cluster at the last look.
    view: ClusterView,
    /// While the member stops: how it can return.
    stopping: Option<(String, Progress)>,
}

impl Removal<'_> {
    /// Runs the procedure. `args`: `None` if the member has no key.
    pub(super) async fn carry_out(&self, view: &ClusterView, args: Option<&LeaveArgs>) -> Result<Exit, CtlError> {
        let member = self.name.clone();
        let terms = OrderTerms { force: self.is_forced, ..self.session.terms(view, vec![member.clone()]).await? };
        let may_stop = args.is_some();
        let order = if may_stop { Order::Leave { member } } else { Order::Forget { member } };
        let ports = &mut RemovalRequests { removal: self, args, view: view.clone(), stopping: None };
        let procedure =
            MemberRemoval { ports, name: &self.name, may_stop, is_last: may_stop && view.members.len() == 1 };
        OwnRun::open(&self.session, &order, &terms).await?.carry_out(procedure).await
    }
}

impl LeavePorts for RemovalRequests<'_> {
    type Error = PhaseError;

    async fn look(&mut self) -> Result<Remains, String> {
        let Removal { context, session, name, .. } = self.removal;
        self.view = session.load().await.map_err(|error| PhaseError::from(error).to_string())?;
        if let Some((way_back, progress)) = self.stopping.take_if(|_| self.view.member(name).is_none()) {
            drop(progress);
            context.log.add(CommandEvent::Ended { is_success: true });
            // The rest of the removal is more important than a closed stdout.
            let _ = session.result(&format!("{name} has stopped. {}", printable::line(&way_back)));
        }
        Ok(Remains { is_expected: is_expected(&self.view, name), view: self.view.clone() })
    }

    async fn take(&mut self, phase: LeavePhase) -> Result<(), PhaseError> {
        let removal = self.removal;
        PhaseError::unless_done(match phase {
            LeavePhase::HandOver => removal.hand_over(self.args.unwrap_or(&LeaveArgs::default())).await?,
            LeavePhase::Stop => self.stop().await?,
            LeavePhase::Forget => self.forget().await?,
            LeavePhase::RemoveHost => {
                removal.cache.forget(&removal.name);
                removal.remove_etcd_server().await.map(|()| Exit::Done)?
            }
        })
    }
}

impl RemovalRequests<'_> {
    async fn stop(&mut self) -> Result<Exit, CtlError> {
        let Removal { session, client, name, .. } = self.removal;
        let answer = session.ask_member(client, &self.view, name, "departure", &MemberRequest::Leave).await?;
        match answer.status {
            202 => {}
            501 => return Err(self.removal.cannot_leave(&self.view)),
            _ => return session.report_refusal("departure", name, &answer),
        }
        session.begin(&format!("shutdown of {name}"));
        let way_back = self.removal.way_back_by_invitation().await.filter(|_| self.view.members.len() > 1);
        let progress = session.progress(&format!("waiting until {name} has stopped"));
        self.stopping = Some((way_back.unwrap_or(answer.text), progress));
        Ok(Exit::Done)
    }

    async fn forget(&self) -> Result<Exit, CtlError> {
        let Removal { session, client, name, .. } = self.removal;
        let Some(leader) = self.view.leader_member() else {
            let error = CtlError::new(format!("there is no leader that could forget {name}"));
            return Err(error.next("repeat this command when there is one"));
        };
        let request = MemberRequest::Forget(name.clone());
        let should_agree = |now: ClusterView| {
            now.has_lock(&leader.name) && now.member(name).is_none() && !Mode::of(now.config_document()).is_paused
        };
        let ask = async || {
            let answer = session.ask_member(client, &self.view, &leader.name, "removal", &request).await?;
            // The leader may not have noticed yet that the member has gone.
            let is_early = answer.status == 412 && session.load().await.is_ok_and(should_agree);
            Ok(if is_early { Look::NotYet(Ok(answer)) } else { Look::Done(answer) })
        };
        let answer = session.waiter().until(SETTLE_LIMIT, ask).await?;
        match answer.status {
            200 => Ok(Exit::Done),
            501 => Err(self.removal.cannot_forget(&leader.name, &agent(&leader.data))),
            _ => session.report_refusal("removal", name, &answer),
        }
    }
}
