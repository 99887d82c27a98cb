//! Operators' requests from the REST API that the rules have not answered yet.

use std::collections::BTreeMap;

use tokio::sync::{mpsc, oneshot};

use pgherd_ha::{OperatorRequest, Reply};

use crate::shared_state::QueuedRequest;

/// The pending requests and the channels for their replies.
pub(crate) struct Requests {
    receiver: mpsc::Receiver<QueuedRequest>,
    pending: Vec<OperatorRequest>,
    replies: BTreeMap<u64, oneshot::Sender<Reply>>,
    /// Replies to the requests that succeeded in this cycle.
    successes: Vec<(oneshot::Sender<Reply>, Reply)>,
    last_id: u64,
}

impl Requests {
    pub(crate) fn new(receiver: mpsc::Receiver<QueuedRequest>) -> Self {
        Self { receiver, pending: Vec::new(), replies: BTreeMap::new(), successes: Vec::new(), last_id: 0 }
    }

    /// Waits for the next request. `None`: the REST API has closed the queue.
    pub(crate) async fn arrive(&mut self) -> Option<()> {
        let first = self.receiver.recv().await?;
        self.add(first);
        while let Ok(next) = self.receiver.try_recv() {
            self.add(next);
        }
        Some(())
    }

    fn add(&mut self, (kind, reply): QueuedRequest) {
        self.last_id += 1;
        self.replies.insert(self.last_id, reply);
        self.pending.push(OperatorRequest { id: self.last_id, kind });
    }

    /// Returns the unanswered requests, oldest first.
    pub(crate) fn pending(&self) -> Vec<OperatorRequest> {
        self.pending.clone()
    }

    /// Answers a request: a refusal at once, a success with [`Self::report_successes`].
    pub(crate) fn answer(&mut self, id: u64, reply: &Reply) {
        let Some(sender) = self.replies.remove(&id) else { return };
        match reply {
            Reply::Ok(_) => self.successes.push((sender, reply.clone())),
            // The client may have disconnected.
            Reply::Refused(_) => drop(sender.send(reply.clone())),
        }
    }

    /// Sends the replies to the requests that succeeded. Called after the member has published its state, so that the
    /// operator's next command sees the result.
    pub(crate) fn report_successes(&mut self) {
        for (sender, reply) in self.successes.drain(..) {
            let _ = sender.send(reply);
        }
    }

    /// Removes the answered requests, and the restart `begun`, which is answered when it ends.
    pub(crate) fn forget_answered(&mut self, begun: Option<u64>) {
        self.pending.retain(|request| self.replies.contains_key(&request.id) && Some(request.id) != begun);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_ha::RequestKind;

    #[tokio::test]
    async fn only_a_success_is_reported_later() {
        let (queue, receiver) = mpsc::channel(2);
        let mut requests = Requests::new(receiver);
        let [(done, mut when_done), (refused, mut when_refused)] = [oneshot::channel(), oneshot::channel()];
        for sender in [done, refused] {
            queue.send((RequestKind::CancelRestart, sender)).await.unwrap();
        }
        requests.arrive().await.unwrap();
        let replies = [Reply::Ok("done".into()), Reply::Refused("no".into())];
        requests.answer(1, &replies[0]);
        requests.answer(2, &replies[1]);
        requests.forget_answered(None);
        assert!(requests.pending().is_empty() && when_done.try_recv().is_err());
        assert_eq!(when_refused.try_recv().as_ref(), Ok(&replies[1]));
        requests.report_successes();
        assert_eq!(when_done.try_recv().as_ref(), Ok(&replies[0]));
    }
}
