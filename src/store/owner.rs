//! The only task that changes the store.
//!
//! It works in batches: it ends expired leases, applies the waiting commands, commits, notifies the watchers, and
//! responds. All commands of a batch share one fsync.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::proto::{
    PbCompactionRequest, PbCompactionResponse, PbDeleteRequest, PbDeleteResponse, PbLeaseGrantRequest,
    PbLeaseGrantResponse, PbLeaseKeepAliveResponse, PbLeaseLeasesResponse, PbLeaseRevokeResponse,
    PbLeaseTimeToLiveRequest, PbLeaseTimeToLiveResponse, PbPutRequest, PbPutResponse, PbRangeRequest, PbRangeResponse,
    PbResponseHeader, PbTxnRequest, PbTxnResponse, PbWatchRequestUnion,
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until, timeout};
use tonic::Status;

use pgherd_io::spawn;

use super::disk::{Disk, random_number};
use super::refusal::Refusal;
use super::state::{Changes, StoreState};
use super::watchers::{Outgoing, Watchers, stopped};
use super::{StopSignals, StoreError};

/// Maximum number of waiting commands.
const INBOX: usize = 256;
/// Maximum number of commands in a batch.
const MAX_BATCH: usize = 256;
/// How long a call may take; etcd's limit with default settings.
const CALL_LIMIT: Duration = Duration::from_secs(7);
/// How often a store without its full reserve checks whether the file system has space again.
const SPACE_PERIOD: Duration = Duration::from_secs(10);
/// How often watches that requested progress notifications get one; etcd's interval.
const PROGRESS_PERIOD: Duration = Duration::from_secs(600);

/// Sends the response to the caller.
pub(super) type ReplySender<T> = oneshot::Sender<Result<T, Refusal>>;

/// A request to the owner.
pub(super) enum StoreCommand {
    Range(PbRangeRequest, ReplySender<PbRangeResponse>),
    Put(PbPutRequest, ReplySender<PbPutResponse>),
    Delete(PbDeleteRequest, ReplySender<PbDeleteResponse>),
    Txn(PbTxnRequest, ReplySender<PbTxnResponse>),
    Compact(PbCompactionRequest, ReplySender<PbCompactionResponse>),
    Grant(PbLeaseGrantRequest, ReplySender<PbLeaseGrantResponse>),
    Revoke(i64, ReplySender<PbLeaseRevokeResponse>),
    KeepAlive(i64, ReplySender<PbLeaseKeepAliveResponse>),
    TimeToLive(PbLeaseTimeToLiveRequest, ReplySender<PbLeaseTimeToLiveResponse>),
    Leases(ReplySender<PbLeaseLeasesResponse>),
    /// Returns the header, and the number of bytes in use.
    Status(ReplySender<(PbResponseHeader, usize)>),
    OpenWatches(ReplySender<(u64, mpsc::Receiver<Outgoing>)>),
    Watch(u64, PbWatchRequestUnion),
}

/// Sends commands to the owner.
#[derive(Clone, Debug)]
pub(super) struct Handle {
    inbox: mpsc::Sender<StoreCommand>,
}

impl Handle {
    /// Sends a command and waits for the response.
    pub(super) async fn call<T>(&self, command: impl FnOnce(ReplySender<T>) -> StoreCommand) -> Result<T, Status> {
        let (reply, answer) = oneshot::channel();
        let exchange = async {
            self.inbox.send(command(reply)).await.map_err(|_| stopped())?;
            // The owner drops the sender when the store stops before the commit.
            answer.await.map_err(|_| stopped())?.map_err(Status::from)
        };
        let late = |_| Status::unavailable("etcdserver: request timed out");
        timeout(CALL_LIMIT, exchange).await.map_err(late)?
    }

    /// Forwards a request from a client's watch stream. The response goes to the queue of the stream.
    pub(super) async fn watch(&self, stream_id: u64, request: PbWatchRequestUnion) -> Result<(), Status> {
        self.inbox.send(StoreCommand::Watch(stream_id, request)).await.map_err(|_| stopped())
    }
}

/// The part of a command that follows the commit.
enum AfterCommit {
    Respond(Box<dyn FnOnce() + Send>),
    OpenWatches(ReplySender<(u64, mpsc::Receiver<Outgoing>)>),
    Watch(u64, PbWatchRequestUnion),
}

/// The state of the store, with the file and the watchers that must match it.
pub(super) struct Owner {
    state: StoreState,
    disk: Arc<Mutex<Disk>>,
    /// When the file system last had no space. `None`: it has space.
    no_space_at: Option<Instant>,
    watchers: Watchers,
    inbox: mpsc::Receiver<StoreCommand>,
}

impl Owner {
    /// Creates the owner and a handle for it. The caller has to start [`Self::run`].
    pub(super) fn new(state: StoreState, disk: Disk) -> (Self, Handle) {
        let (sender, inbox) = mpsc::channel(INBOX);
        let mut owner =
            Self { state, disk: Arc::new(Mutex::new(disk)), no_space_at: None, watchers: Watchers::default(), inbox };
        owner.check_space();
        (owner, Handle { inbox: sender })
    }

    /// Processes commands until the store is stopped, all handles are dropped, or the disk fails.
    pub(super) async fn run(mut self, stop: StopSignals) -> Result<(), StoreError> {
        let mut progress = interval_at(Instant::now() + PROGRESS_PERIOD, PROGRESS_PERIOD);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut draining, mut halting) = (false, false);
        let mut commands = Vec::with_capacity(MAX_BATCH);
        loop {
            let deadline = self.state.next_deadline();
            tokio::select! {
                biased;
                () = stop.halt.cancelled(), if !halting => {
                    halting = true;
                    self.inbox.close();
                    self.watchers.close();
                }
                () = stop.drain.cancelled(), if !draining => {
                    draining = true;
                    self.watchers.close();
                }
                count = self.inbox.recv_many(&mut commands, MAX_BATCH) => {
                    if count == 0 {
                        return Ok(());
                    }
                }
                () = until(deadline) => {}
                _ = progress.tick() => self.watchers.announce_progress(&self.state),
            }
            self.process_batch(&mut commands).await?;
        }
    }

    async fn process_batch(&mut self, commands: &mut Vec<StoreCommand>) -> Result<(), StoreError> {
        let now = Instant::now();
        for id in self.state.expire(now) {
            tracing::info!(lease = format_args!("{id:016x}"), "lease expired");
        }
        let actions: Vec<AfterCommit> = commands.drain(..).map(|command| self.apply(command, now)).collect();
        if self.no_space_at.is_some_and(|last| now - last >= SPACE_PERIOD) {
            self.no_space_at = None;
            self.disk.lock().fill_reserve();
            self.check_space();
        }
        if let Some(changes) = self.state.take_changes() {
            self.commit(changes).await?;
            self.check_space();
            self.watchers.publish(&self.state);
            self.state.trim_history();
        }
        for action in actions {
            match action {
                AfterCommit::Respond(respond) => respond(),
                // Watches start after the commit, so that they never see a revision that is not durable.
                AfterCommit::OpenWatches(reply) => drop(reply.send(self.watchers.open())),
                AfterCommit::Watch(stream_id, request) => self.watchers.request(stream_id, request, &self.state),
            }
        }
        Ok(())
    }

    fn apply(&mut self, command: StoreCommand, now: Instant) -> AfterCommit {
        let state = &mut self.state;
        match command {
            StoreCommand::Range(request, reply) => respond(reply, state.range(&request)),
            StoreCommand::Put(request, reply) => respond(reply, state.put(request)),
            StoreCommand::Delete(request, reply) => respond(reply, state.delete(&request)),
            StoreCommand::Txn(request, reply) => respond(reply, state.txn(request)),
            StoreCommand::Compact(request, reply) => respond(reply, state.compact(&request)),
            StoreCommand::Grant(request, reply) => respond(reply, state.grant(&request, now, random_lease_id)),
            StoreCommand::Revoke(id, reply) => respond(reply, state.revoke(id)),
            StoreCommand::KeepAlive(id, reply) => {
                let ttl = state.keep_alive(id, now);
                respond(reply, Ok(PbLeaseKeepAliveResponse { header: Some(state.header()), id, ttl }))
            }
            StoreCommand::TimeToLive(request, reply) => respond(reply, Ok(state.time_to_live(&request, now))),
            StoreCommand::Leases(reply) => respond(reply, Ok(state.leases())),
            StoreCommand::Status(reply) => respond(reply, Ok((state.header(), state.bytes()))),
            StoreCommand::OpenWatches(reply) => AfterCommit::OpenWatches(reply),
            StoreCommand::Watch(stream_id, request) => AfterCommit::Watch(stream_id, request),
        }
    }

    fn check_space(&mut self) {
        let has_space = self.disk.lock().has_space();
        self.state.set_has_space(has_space);
        self.no_space_at = match (has_space, self.no_space_at) {
            (true, _) => None,
            (false, last) => last.or_else(|| Some(Instant::now())),
        };
    }

    async fn commit(&self, changes: Changes) -> Result<(), StoreError> {
        let disk = Arc::clone(&self.disk);
        let commit = move || disk.lock().commit(&changes);
        let result = match spawn::blocking(commit).await {
            Ok(result) => result,
            Err(panic) => {
                Err(StoreError::Write { path: self.disk.lock().file().to_path_buf(), source: Box::new(panic) })
            }
        };
        if let Err(error) = &result {
            tracing::error!(%error, "a commit failed");
        }
        result
    }
}

/// A response that is sent after the commit. If the caller no longer waits, the result is dropped.
fn respond<T: Send + 'static>(reply: ReplySender<T>, result: Result<T, Refusal>) -> AfterCommit {
    AfterCommit::Respond(Box::new(move || drop(reply.send(result))))
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// A positive number, like etcd's IDs: tools print them as sixteen hexadecimal digits.
fn random_lease_id() -> i64 {
    i64::try_from(random_number() >> 1).unwrap_or(i64::MAX)
}
