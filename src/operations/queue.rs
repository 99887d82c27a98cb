//! The operations of one agent: accepts orders as their claims allow, gives each its turn, and takes up what earlier
//! agents have left open.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::{mpsc, oneshot};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};
use tracing::{info, warn};

use super::host::OperationHost;
use super::record::{OpenError, RunOrigin, RunRecord, RunStore, is_denial};
use super::{carry_out, claims};
use pgherd_cluster::operations::order::{Claim, Order, OrderTerms, Precedence};
use pgherd_cluster::operations::running::{CANCELLED, RENEWAL, Run, RunOutcome, RunResult, RunState, Runs};
use pgherd_dcs::{DcsError, update_runs};
use pgherd_io::random;

/// How many orders of one command can wait for their turn.
const MAX_WAITING: usize = 8;

/// How many ended runs are kept with their reports, and how many IDs of combined orders.
const MAX_KEPT: usize = 20;

/// How long an order waits for the agent's own work on the copy. What follows an upgrade needs the lock for moments.
const TURN_LIMIT: Duration = Duration::from_secs(3);

/// The runs of an agent.
pub struct OperationQueue {
    host: Arc<dyn OperationHost>,
    store: RunStore,
    /// In the order of their turns.
    entries: Mutex<Vec<QueueEntry>>,
    /// Held from the check of an order's claims until it has its entry.
    admitting: tokio::sync::Mutex<()>,
    ends: watch::Sender<()>,
    tasks: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
}

struct QueueEntry {
    order: Order,
    record: Arc<RunRecord>,
    has_begun: bool,
}

impl QueueEntry {
    fn is_open(&self) -> bool {
        self.record.with_run(|run| run.outcome.is_none())
    }

    fn precedence_of(&self, order: &Order) -> Precedence {
        self.record.with_run(|run| order.precedence(&self.order, &run.claims))
    }
}

impl OperationQueue {
    /// Returns the queue, and the future in which all its work is done.
    pub fn new(host: Arc<dyn OperationHost>, store: RunStore) -> (Arc<Self>, impl Future<Output = ()> + Send) {
        let (tasks, work) = mpsc::unbounded();
        let queue = Self {
            host,
            store,
            entries: Mutex::default(),
            admitting: tokio::sync::Mutex::default(),
            ends: watch::Sender::new(()),
            tasks,
        };
        (Arc::new(queue), work.for_each_concurrent(None, |task| task))
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Without a receiver, the agent is ending.
        let _ = self.tasks.unbounded_send(task.boxed());
    }

    /// Of the runs that are `wanted`, the one whose turn it is or comes next; else the one that was accepted last.
    fn find(&self, wanted: impl Fn(&Order, &Run) -> bool) -> Option<Arc<RunRecord>> {
        let entries = self.entries.lock();
        let found = || entries.iter().filter(|entry| entry.record.with_run(|run| wanted(&entry.order, run)));
        let open = found().filter(|entry| entry.is_open()).min_by_key(|entry| !entry.has_begun);
        let last = || found().max_by_key(|entry| entry.record.with_run(|run| run.at_ms));
        open.or_else(last).map(|entry| Arc::clone(&entry.record))
    }

    /// The state of such a run.
    pub fn state(&self, wanted: impl Fn(&Order, &Run) -> bool) -> Option<RunState> {
        self.find(wanted).map(|record| record.state())
    }

    /// Cancels such a run, or says why not. `None`: there is none.
    pub fn cancel(&self, wanted: impl Fn(&Order, &Run) -> bool) -> Option<Result<(), String>> {
        self.find(wanted).map(|record| record.cancel(CANCELLED))
    }

    /// Lets such a run continue. Returns whether one has waited for that.
    pub fn go(&self, wanted: impl Fn(&Order, &Run) -> bool) -> bool {
        self.find(|order, run| run.awaits_go && wanted(order, run)).inspect(|record| record.go.cancel()).is_some()
    }

    /// Fails if the runs of this agent leave no room for an order.
    pub fn check_room(&self, order: &Order) -> Result<(), String> {
        let scope = self.host.member().scope;
        let entries = self.entries.lock();
        match entries.iter().find(|entry| entry.precedence_of(order) == Precedence::Never) {
            Some(entry) => Err(entry.record.with_run(|run| conflict(run, &scope))),
            None => Ok(()),
        }
    }

    /// Accepts an order, or says why not. That is completed even if this future is dropped.
    pub async fn submit(self: &Arc<Self>, order: Order, terms: OrderTerms) -> Result<Run, String> {
        let (sender, answer) = oneshot::channel();
        let queue = Arc::clone(self);
        self.spawn(async move { drop(sender.send(queue.admit(order, terms).await)) });
        answer.await.unwrap_or_else(|_| Err("the agent is shutting down".to_owned()))
    }

    async fn admit(self: &Arc<Self>, mut order: Order, terms: OrderTerms) -> Result<Run, String> {
        let facts = order.facts();
        if facts.is_for_client {
            return Err(format!("no agent carries this out: run `pgherdctl {}`", facts.command));
        }
        let id = terms.id.clone().unwrap_or_else(random::short_id);
        let given = order.clone();
        if let Some(answer) = self.repeated(&id, &given) {
            return answer;
        }
        self.check_room(&order)?;
        let plan = self.host.check(&mut order).await.map_err(|why| {
            // The server is down on purpose.
            let replacing = self.state(|_, run| run.is_irreversible).map(|state| state.run);
            replacing.map_or(why, |run| format!("{} is replacing the data; try again when it has", run.title()))
        })?;
        let _admitting = self.admitting.lock().await;
        if let Some(answer) = self.repeated(&id, &given) {
            return answer;
        }
        self.check_room(&order)?;
        if let Some(record) = self.combine(&order, &id)? {
            record.write().await;
            return Ok(record.state().run);
        }
        self.check_staged_data(&order).await?;
        let own = self.host.member();
        let latest = self.entries.lock().iter().map(|entry| entry.record.with_run(|run| run.at_ms)).max();
        let at_ms = self.store.clock.now_ms().max(latest.unwrap_or(0).saturating_add(1));
        let mut run = Run { owner: Some(own.name), plan, ..Run::new(id, &order, &terms, at_ms) };
        run.activity = self.waiting_for(&order).unwrap_or_default();
        let origin = if order.is_local() { RunOrigin::Local } else { RunOrigin::Ordered };
        let record = RunRecord::new(self.store.clone(), run.clone(), origin, terms.hold);
        // The runs of other agents end, because this one leads.
        match record.open(|other| other.owner.is_none() && !terms.force).await {
            Ok(()) => {}
            Err(OpenError::Conflict(other)) if other.serves(&run.id) => {
                return Err(format!("the ID is that of {}", other.title()));
            }
            Err(OpenError::Conflict(other)) => return Err(conflict(&other, &own.scope)),
            Err(OpenError::Dcs(error)) => warn!("{} is not recorded yet: {error}", run.title()),
        }
        self.add(order, record);
        Ok(run)
    }

    /// The answer to an order whose ID is known: the run, if that serves it.
    fn repeated(&self, id: &str, order: &Order) -> Option<Result<Run, String>> {
        let run = self.state(|_, run| run.serves(id))?.run;
        let is_same = run.order().is_some_and(|known| known.combined(order) == Some(known));
        Some(if is_same { Ok(run) } else { Err(format!("the ID is that of {}, with another order", run.title())) })
    }

    /// What an order does until its turn; `None`: it can begin.
    fn waiting_for(&self, order: &Order) -> Option<String> {
        let first = self.state(|open, run| order.precedence(open, &run.claims) == Precedence::After)?;
        Some(format!("waiting for the end of {}", first.run.title()))
    }

    /// Lets an order that waits serve this one, too. Fails if none does, and too many wait.
    fn combine(&self, order: &Order, id: &str) -> Result<Option<Arc<RunRecord>>, String> {
        let mut entries = self.entries.lock();
        let mut waiting = 0;
        for entry in entries.iter_mut().filter(|it| !it.has_begun && it.precedence_of(order) == Precedence::After) {
            // Each command counts for itself, so that a lower role cannot use up the room of a higher one.
            waiting += usize::from(entry.order.facts().command == order.facts().command);
            let is_new = entry.record.origin == RunOrigin::Ordered && entry.record.interruption().is_none();
            let Some(both) = entry.order.combined(order).filter(|_| is_new) else { continue };
            entry.record.with_run(|run| {
                run.order = serde_json::json!(both);
                run.also_serves.insert(0, id.to_owned());
                run.also_serves.truncate(MAX_KEPT);
            });
            entry.order = both;
            return Ok(Some(Arc::clone(&entry.record)));
        }
        match waiting < MAX_WAITING {
            true => Ok(None),
            false => Err("too many requests wait for the end of the running work in the repository".to_owned()),
        }
    }

    async fn check_staged_data(&self, order: &Order) -> Result<(), String> {
        let is_claimed = self.find(|_, run| run.holds(&[Claim::StagedData])).is_some();
        if is_claimed || !order.facts().claims.contains(&Claim::StagedData) {
            return Ok(());
        }
        let busy = "the work after an upgrade is going on, or an old copy of the data is being deleted; wait for its \
                    end, or cancel the former (pgherdctl op list, pgherdctl op cancel)";
        let lock = tokio::time::timeout(TURN_LIMIT, self.host.staged_data().lock_owned());
        lock.await.map(drop).map_err(|_| busy.to_owned())
    }

    fn add(self: &Arc<Self>, order: Order, record: RunRecord) {
        let record = Arc::new(record);
        let mut entries = self.entries.lock();
        let ended = || entries.iter().enumerate().filter(|(_, entry)| !entry.is_open()).map(|(index, _)| index);
        if let Some(oldest) = ended().next().filter(|_| ended().count() >= MAX_KEPT) {
            entries.remove(oldest);
        }
        let yields = |entry: &QueueEntry| {
            record.origin == RunOrigin::Ordered && entry.precedence_of(&order) == Precedence::Instead
        };
        for entry in entries.iter().filter(|entry| entry.has_begun && yields(entry)) {
            // If it cannot be cancelled, this one waits for it.
            let _ = entry.record.cancel(&format!("it has made way for {}", record.state().run.title()));
        }
        let place = entries.iter().position(yields).unwrap_or(entries.len());
        entries.insert(place, QueueEntry { order: order.clone(), record: Arc::clone(&record), has_begun: false });
        self.spawn(Arc::clone(self).see_through(order, record));
    }

    async fn see_through(self: Arc<Self>, mut order: Order, record: Arc<RunRecord>) {
        let is_own = record.origin != RunOrigin::Inherited;
        let mut had_turn = false;
        let work = async {
            let turn = record.cancellation().run_until_cancelled(self.turn(&record, &mut order)).await;
            had_turn = turn.is_some();
            *record.staged_data.lock() = turn.flatten();
            if is_own && had_turn {
                self.host.began(&order);
            }
            let outcome = AssertUnwindSafe(carry_out(&order, &*self.host, &record)).catch_unwind().await;
            outcome.unwrap_or_else(|_| RunOutcome::new(RunResult::Unknown, "it ended abnormally; see the agent's log"))
        };
        let outcome = record.renewed_during(work).await;
        record.staged_data.lock().take();
        // A client that sees the outcome may give the next order at once, so the claims in the DCS end first.
        let mut is_written = record.close(&outcome).await;
        if self.store.stop.is_cancelled() {
            return;
        }
        let mut state = record.state();
        state.run.end(outcome.clone());
        match outcome.result == RunResult::Done {
            true => info!("{} is done: {}", state.run.title(), outcome.message),
            false => warn!("{} is not done: {}", state.run.title(), outcome.text()),
        }
        if is_own {
            self.host.ended(&order, &state, had_turn);
        }
        record.with_run(|run| run.end(outcome.clone()));
        self.ends.send_replace(());
        while !is_written {
            tokio::time::sleep(RENEWAL).await;
            is_written = record.close(&outcome).await;
        }
    }

    /// Waits until no other run that has begun or comes earlier has one of this run's claims. `order` becomes what it
    /// is by then.
    async fn turn(&self, record: &Arc<RunRecord>, order: &mut Order) -> Option<OwnedMutexGuard<()>> {
        let claims = record.with_run(|run| run.claims.clone());
        let begin = || {
            let mut entries = self.entries.lock();
            let place = entries.iter().position(|entry| Arc::ptr_eq(&entry.record, record))?;
            let mut before = entries.iter().enumerate().filter(|(index, entry)| *index < place || entry.has_begun);
            if before.any(|(_, entry)| entry.record.with_run(|run| run.holds(&claims))) {
                return None;
            }
            entries[place].has_begun = true;
            Some(entries[place].order.clone())
        };
        let mut ends = self.ends.subscribe();
        *order = loop {
            match begin() {
                Some(order) => break order,
                None => drop(ends.changed().await),
            }
        };
        match claims.contains(&Claim::StagedData) {
            true => Some(self.host.staged_data().lock_owned().await),
            false => None,
        }
    }

    /// Takes up the open runs of this member's previous agent; as the leader, also those of silent members. To be
    /// called at the start, and whenever this member becomes the leader.
    pub async fn take_up(self: &Arc<Self>) {
        while self.look_for_open_runs().await.unwrap_or_else(|error| !is_denial(&error)) {
            tokio::time::sleep(RENEWAL).await;
        }
    }

    /// Returns whether another member still works on one.
    async fn look_for_open_runs(self: &Arc<Self>) -> Result<bool, DcsError> {
        let runs = self.store.dcs.read_runs().await?;
        let open = runs.iter().filter(|run| run.outcome.is_none() && run.owner.is_some());
        let looks = futures::future::join_all(open.map(|run| self.take_over(run))).await;
        looks.into_iter().try_fold(false, |is_left, look| Ok(look? || is_left))
    }

    /// Returns whether the run has to be looked at again.
    async fn take_over(self: &Arc<Self>, left: &Run) -> Result<bool, DcsError> {
        let name = Some(self.host.member().name);
        let origin = if left.owner == name { RunOrigin::Resumed } else { RunOrigin::Inherited };
        if origin == RunOrigin::Inherited
            && (!self.host.leads() || claims::next_write(&*self.store.dcs, left).await?.is_some())
        {
            return Ok(self.host.leads());
        }
        let _admitting = self.admitting.lock().await;
        if origin == RunOrigin::Resumed && self.find(|_, run| run.id == left.id).is_some() {
            return Ok(false);
        }
        let mut run = Run { owner: name, awaits_go: false, ..left.clone() };
        run.resumptions = run.resumptions.saturating_add(1);
        let origin = if run.order().is_some_and(|order| order.is_portable()) { RunOrigin::Resumed } else { origin };
        if origin == RunOrigin::Inherited {
            run.claims.clear();
            run.is_irreversible = false;
            // Nor may the next agent of this member perform a phase of it.
            run.resumptions = u32::MAX;
        }
        if run.order().is_none() {
            run.end(RunOutcome::new(RunResult::Unknown, "its agent has ended, and its order cannot be read"));
        }
        let take = |runs: &mut Runs| runs.get(&left.id) == Some(left) && runs.change(&left.id, |it| *it = run.clone());
        if !update_runs(&*self.store.dcs, take).await? {
            return Ok(true);
        }
        if let Some(order) = run.order() {
            let record = RunRecord::new(self.store.clone(), run, origin, false);
            record.step(format!("the agent of {} had ended", left.owner.clone().unwrap_or_default()));
            self.add(order, record);
        }
        Ok(false)
    }
}

fn conflict(run: &Run, cluster: &str) -> String {
    format!("{} is going on; {}", run.title(), run.advice(cluster))
}
