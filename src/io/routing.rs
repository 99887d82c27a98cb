//! Whether load balancers may send new connections to the local server, and what each of them was last told. The
//! server's state opens and closes the route; the REST API answers the load balancers.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// A load balancer that has got no answer for this long is forgotten. It asks about once per second.
const MEMORY: Duration = Duration::from_secs(10);

/// An address keeps asking if it has got the same answer for this long, and has not been silent for this long since.
const STEADY: Duration = Duration::from_secs(3);

/// No more load balancers are remembered, because everybody may ask.
const MAX_BALANCERS: usize = 1024;

/// The connections that a load balancer routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Connections for the primary.
    Writes,
    /// Connections for replicas.
    Reads,
}

/// A load balancer's address, and what it asks about.
pub type Balancer = (String, Traffic);

/// The last answer to a load balancer.
#[derive(Clone, Copy, Debug)]
pub struct LastAnswer {
    /// Whether the load balancer may send connections.
    pub is_open: bool,
    /// Since when the answers have been the same.
    pub since: Instant,
    at: Instant,
}

impl LastAnswer {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < MEMORY
    }
}

/// The route to one server. At first it is closed.
#[derive(Debug, Default)]
pub struct Routing {
    is_open: watch::Sender<bool>,
    answers: watch::Sender<BTreeMap<Balancer, LastAnswer>>,
}

impl Routing {
    /// Sets whether the server runs without an announced stop.
    pub fn set_open(&self, is_open: bool) {
        self.is_open.send_if_modified(|known| std::mem::replace(known, is_open) != is_open);
    }

    /// The value of [`Self::set_open`], and its changes.
    pub fn openness(&self) -> watch::Receiver<bool> {
        self.is_open.subscribe()
    }

    /// `None`: this load balancer has not asked lately.
    pub fn last_answer(&self, balancer: &Balancer) -> Option<LastAnswer> {
        self.answers.borrow().get(balancer).copied().filter(LastAnswer::is_recent)
    }

    /// Records an answer.
    pub fn note_answer(&self, balancer: Balancer, is_open: bool) {
        let at = Instant::now();
        self.answers.send_modify(|answers| {
            answers.retain(|_, answer| answer.is_recent());
            let since = answers.remove(&balancer).filter(|last| last.is_open == is_open).map_or(at, |last| last.since);
            if answers.len() < MAX_BALANCERS {
                answers.insert(balancer, LastAnswer { is_open, since, at });
            }
        });
    }

    /// Whether a load balancer has asked lately.
    pub fn has_balancer(&self) -> bool {
        self.answers.borrow().values().any(LastAnswer::is_recent)
    }

    /// The addresses that have lately asked about writes, and whether each keeps asking, as a load balancer does.
    pub fn balancers(&self) -> BTreeMap<String, bool> {
        let answers = self.answers.borrow();
        let recent = answers.iter().filter(|((_, traffic), answer)| *traffic == Traffic::Writes && answer.is_recent());
        recent
            .map(|((address, _), it)| (address.clone(), it.at - it.since >= STEADY && it.at.elapsed() < STEADY))
            .collect()
    }

    /// Waits until all load balancers were told to send no connections. It needs a time limit: one may have ended.
    pub async fn until_all_know(&self) {
        let mut answers = self.answers.subscribe();
        // It fails only without a sender, and `self` has the sender.
        let _ = answers.wait_for(|answers| answers.values().all(|answer| !answer.is_open)).await;
    }
}
