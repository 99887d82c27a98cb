//! Keeps the statements for one group of one database going to its leader, and pauses them for a planned stop.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::database::KeptDatabase;
use pgherd_cluster::citus::{CitusMetadata, NodeAddress};
use pgherd_ha::citus::{WantedGroup, moves_to};
use pgherd_postgres::PgError;
use pgherd_postgres::citus::CitusSession;

/// The shortest and the longest time between two questions to a server. It grows with the wait.
const ASK_INTERVALS: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// The shortest time between two questions to a server that has to stop and start first. Its agent reports the start.
const RESTART_INTERVAL: Duration = Duration::from_millis(500);

/// How long a pause waits for a standby to replay everything. Then the reads stay where they are.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(2);

/// How long a pause waits for the reads that still run on the primary.
const READS_LIMIT: Duration = Duration::from_secs(1);

/// How much longer than its `timeout` a pause lasts if the agent hangs.
const PAUSE_MARGIN: Duration = Duration::from_secs(10);

/// What a worker's leader has told.
pub(super) enum GroupSignal {
    Stops(PauseOrder),
    /// The server at this address accepts writes.
    Promoted(NodeAddress),
}

pub(super) struct PauseOrder {
    /// The server that stops.
    pub(super) leader: NodeAddress,
    pub(super) timeout: Duration,
    pub(super) cooldown: Duration,
    /// Whether the writes are paused.
    pub(super) answer: oneshot::Sender<Result<(), String>>,
}

/// Writes to the group wait for as long as the transaction of this session lasts.
struct HeldPause {
    lock: CitusSession,
    /// When the server that stops was started. Another time means that it is back.
    started: String,
    is_tested: bool,
}

pub(super) struct GroupRouter {
    database: Arc<KeptDatabase>,
    group: u32,
    /// Only open while there is work.
    session: Option<CitusSession>,
}

fn interval(since: Instant) -> Duration {
    (since.elapsed() / 20).clamp(ASK_INTERVALS[0], ASK_INTERVALS[1])
}

impl GroupRouter {
    pub(super) fn new(database: Arc<KeptDatabase>, group: u32) -> Self {
        Self { database, group, session: None }
    }

    /// Runs until the task is dropped, or no signal can come any more.
    pub(super) async fn run(mut self, mut signals: mpsc::Receiver<GroupSignal>) {
        let (mut wanted, mut state) = (self.database.wanted.clone(), self.database.state.subscribe());
        let mut wrong_since = None;
        loop {
            wanted.mark_unchanged();
            state.mark_unchanged();
            let retry = match self.misrouted_leader() {
                Some(leader) => {
                    let since = *wrong_since.get_or_insert_with(Instant::now);
                    let failure = self.follow(&leader).await.err().map(|error| error.to_string());
                    self.note(failure);
                    Some(interval(since))
                }
                None => {
                    (self.session, wrong_since) = (None, None);
                    self.note(None);
                    None
                }
            };
            tokio::select! {
                signal = signals.recv() => match signal {
                    Some(GroupSignal::Stops(order)) => {
                        let mut next = Some(order);
                        while let Some(order) = next {
                            next = self.pause(order, &mut signals).await;
                        }
                    }
                    Some(GroupSignal::Promoted(_)) => {}
                    None => return,
                },
                Ok(()) = wanted.changed() => wrong_since = None,
                Ok(()) = state.changed(), if retry.is_none() => {}
                () = sleep(retry.unwrap_or_default()), if retry.is_some() => {}
            }
        }
    }

    fn wanted(&self) -> WantedGroup {
        self.database.wanted.borrow().groups.get(&self.group).cloned().unwrap_or_default()
    }

    /// The leader, if the group's statements go elsewhere and that may be changed.
    fn misrouted_leader(&self) -> Option<NodeAddress> {
        let is_resting = self.database.wanted.borrow().is_resting;
        let leader = self.wanted().leader.filter(|_| !is_resting)?;
        let state = self.database.state.borrow();
        (state.metadata.as_ref()?.primary(self.group)?.address != leader).then_some(leader)
    }

    fn note(&self, failure: Option<String>) {
        self.database.update(|state| match failure {
            Some(why) => drop(state.route_failures.insert(self.group, why)),
            None => drop(state.route_failures.remove(&self.group)),
        });
    }

    /// The caller puts it back unless it has failed.
    async fn take_session(&mut self) -> Result<CitusSession, PgError> {
        match self.session.take() {
            Some(session) => Ok(session),
            None => self.database.connect().await,
        }
    }

    /// Routes to the leader if it accepts writes. No other server of the group does then, so an outdated view of the
    /// DCS cannot lead back to an old one.
    async fn follow(&mut self, leader: &NodeAddress) -> Result<(), PgError> {
        let session = self.take_session().await?;
        let routed = match session.ask(self.group, leader).await?.accepts_writes {
            true => Ok(self.route(&session, leader).await?),
            false => Err(PgError::Refused("it is not promoted yet".to_owned())),
        };
        self.session = Some(session);
        routed
    }

    async fn route(&self, session: &CitusSession, target: &NodeAddress) -> Result<(), PgError> {
        let metadata = self.database.read_metadata(session).await?;
        let moves = moves_to(&metadata, self.group, target).map_err(PgError::Refused)?;
        if !moves.is_empty() {
            session.route(&moves, metadata.is_tested()).await?;
            info!("Citus: statements for group {} in database {} go to {target}", self.group, self.database.name);
            // The workers have other rows now, so the last round no longer shows that all is well.
            self.database.update(|state| drop(state.problems.take_if(|problems| problems.is_empty())));
            self.database.read_metadata(session).await?;
            self.database.upkeep_due.notify_one();
        }
        Ok(())
    }

    /// Holds the writes back until the group has a primary again. Returns an order that has come in the meantime.
    async fn pause(&mut self, order: PauseOrder, signals: &mut mpsc::Receiver<GroupSignal>) -> Option<PauseOrder> {
        let (group, began, database) = (self.group, Instant::now(), Arc::clone(&self.database));
        database.update(|state| _ = state.paused.insert(group));
        let held = self.hold(&order).await.map_err(|error| error.to_string());
        let _ = order.answer.send(held.as_ref().map(drop).map_err(Clone::clone));
        let mut next = None;
        match held {
            Ok(Some(held)) => {
                let limit = order.timeout.saturating_sub(began.elapsed());
                match timeout(limit, self.await_primary(&held, &order.leader, signals)).await {
                    Ok(order) => next = order,
                    Err(_) => warn!("Citus: group {group} still has no primary, so its writes are no longer paused"),
                }
                // If this fails, the end of the session ends the pause.
                let _ = held.lock.resume().await;
                info!(
                    "Citus: writes to group {group} in database {} have waited for {:.1?}",
                    database.name,
                    began.elapsed()
                );
            }
            Ok(None) => {}
            Err(why) => warn!("Citus: writes to group {group} in database {} are not paused: {why}", database.name),
        }
        database.update(|state| _ = state.paused.remove(&group));
        database.upkeep_due.notify_one();
        next
    }

    /// `None`: the group is not registered.
    async fn hold(&mut self, order: &PauseOrder) -> Result<Option<HeldPause>, PgError> {
        let (session, lock) = tokio::try_join!(self.database.connect(), self.database.connect())?;
        let metadata = self.database.read_metadata(&session).await?;
        let Some(row) = metadata.primary(self.group) else { return Ok(None) };
        // The recovery opens the connections that the one within the pause needs.
        let (answer, _) = tokio::join!(session.ask(self.group, &order.leader), lock.recover(CATCH_UP_LIMIT));
        let started = answer?.started;
        lock.pause(row.id, order.cooldown, order.timeout + PAUSE_MARGIN).await?;
        let is_tested = metadata.is_tested();
        match self.divert(&session, &lock, &metadata, &order.leader).await {
            Ok(()) => self.session = Some(session),
            Err(why) => info!("Citus: reads of group {} will fail until it has a primary again: {why}", self.group),
        }
        Ok(Some(HeldPause { lock, started, is_tested }))
    }

    /// Lets a standby that has everything serve the reads.
    async fn divert(
        &self,
        session: &CitusSession,
        lock: &CitusSession,
        metadata: &CitusMetadata,
        leader: &NodeAddress,
    ) -> Result<(), PgError> {
        let refuse = |why: &str| Err(PgError::Refused(why.to_owned()));
        let stand_ins = self.wanted().stand_ins;
        if !metadata.is_tested() {
            return refuse("this version of Citus is not tested");
        }
        if stand_ins.is_empty() {
            return refuse("no standby streams");
        }
        lock.hold_recovery(CATCH_UP_LIMIT).await?;
        let (primary, began) = (session.ask(self.group, leader).await?, Instant::now());
        if primary.prepared > 0 {
            return refuse("it has prepared transactions");
        }
        while began.elapsed() < CATCH_UP_LIMIT {
            for standby in &stand_ins {
                let answer = session.ask(self.group, standby).await;
                // Citus must not be sending the rows to the workers when one names a standby.
                if answer.is_ok_and(|it| it.position >= primary.position) && session.metadata().await?.is_synced() {
                    self.route(session, standby).await?;
                    return session.wait_for_statements(READS_LIMIT).await;
                }
            }
            sleep(ASK_INTERVALS[0]).await;
        }
        refuse("no standby has replayed everything in time, or the metadata are out of sync")
    }

    /// Waits until another server, or the restarted one, accepts writes, and routes there.
    async fn await_primary(
        &mut self,
        held: &HeldPause,
        stopped: &NodeAddress,
        signals: &mut mpsc::Receiver<GroupSignal>,
    ) -> Option<PauseOrder> {
        let (began, mut is_back, mut wanted) = (Instant::now(), false, self.database.wanted.clone());
        let mut leader = Some(stopped.clone());
        loop {
            let is_new = leader.as_ref().is_some_and(|leader| leader != stopped);
            tokio::select! {
                signal = signals.recv() => match signal? {
                    GroupSignal::Promoted(address) => is_back |= address == *stopped,
                    GroupSignal::Stops(order) => return Some(order),
                },
                Ok(()) = wanted.changed() => {}
                () = sleep(if is_new { interval(began) } else { interval(began).max(RESTART_INTERVAL) }) => {}
            }
            leader = self.wanted().leader;
            if let Some(leader) = &leader {
                let old_start = (leader == stopped && !is_back).then_some(held.started.as_str());
                if matches!(self.resume_at(held, leader, old_start).await, Ok(true)) {
                    return None;
                }
            }
        }
    }

    /// Returns whether the pause may end. A server that was started at `old_start` has yet to stop.
    async fn resume_at(
        &mut self,
        held: &HeldPause,
        leader: &NodeAddress,
        old_start: Option<&str>,
    ) -> Result<bool, PgError> {
        let session = self.take_session().await?;
        let answer = session.ask(self.group, leader).await;
        if !answer.is_ok_and(|it| it.accepts_writes && Some(it.started.as_str()) != old_start) {
            self.session = Some(session).filter(|it| !it.is_closed());
            return Ok(false);
        }
        if held.is_tested {
            return self.route(&session, leader).await.map(|()| true);
        }
        // `citus_update_node` needs the locks of the pause. They end with a failure, too; then `follow` goes on.
        let _ = self.route(&held.lock, leader).await;
        Ok(true)
    }
}
