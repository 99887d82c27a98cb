//! Executes the steps of a decision. The outcome of a step goes into the observation, which the next decision uses;
//! nothing is decided here.
//!
//! The match over all steps is exhaustive: a new step does not compile until it is executed here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use pgherd_api::FailsafeRequest;
use pgherd_cluster::{Divergence, FollowChange, HistoryLine, MemberName, StopMode, Timeline, Upstream, Version};
use pgherd_dcs::DcsError;
use pgherd_ha::{Observation, Step, Task};
use pgherd_io::spawn;
use pgherd_postgres::{PgError, StopPlan};

use super::jobs::Jobs;
use super::member_urls::MemberUrls;
use super::requests::Requests;
use super::retry::Retry;
use super::task::chain;
use crate::config::settings::Settings;
use crate::fencing::lease::{LeaderLease, RequestInstant};
use crate::fencing::watchdog::Watchdog;
use crate::fencing::witnesses::Witnesses;
use crate::ports::Ports;
use crate::shared_state::SharedState;
use silent_members::SilentMembers;

mod leadership;
mod observe;
mod silent_members;
mod witnessed;
mod writes;

/// Time limit for a step on the local server that runs within the cycle.
const INLINE_LIMIT: Duration = Duration::from_secs(5);

/// Why the loop ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// A shutdown was requested.
    Requested,
    /// A rule found that this agent cannot continue.
    Fatal {
        /// The reason, for the log.
        message: String,
        /// The server keeps running.
        keep_server: bool,
    },
}

/// Everything that is needed to execute steps.
pub(crate) struct Executor {
    pub(crate) ports: Ports,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) lease: Arc<LeaderLease>,
    pub(crate) watchdog: Arc<Watchdog>,
    pub(crate) witnesses: Option<Arc<Witnesses>>,
    pub(crate) settings: Settings,
    pub(crate) jobs: Jobs,
    pub(crate) requests: Requests,
    /// Is cancelled when a shutdown is requested.
    pub(crate) shutdown: CancellationToken,
    /// A shutdown was requested before this cycle.
    pub(crate) is_leaving: bool,
    /// The shutdown was requested because this member leaves the cluster.
    pub has_left: bool,
    /// Set when a rule has ended the loop.
    pub(crate) ended: Option<ExitReason>,
    /// Schedules the next cycle after failed writes.
    pub(crate) retry: Retry,
    /// Why the DCS did not answer before the first cycle. That cycle uses this error instead of waiting for the DCS
    /// again.
    pub(crate) unreachable: Option<String>,
    /// The DCS did not answer the last attempt to read it or to write the leader key.
    is_dcs_unreachable: bool,
    /// The DCS has not answered a write of this cycle.
    is_dcs_unresponsive: bool,
    /// The time just before the members were last asked whether this primary may continue without the DCS.
    failsafe_requested_at: Option<RequestInstant>,
    /// Members of failsafe topologies whose write the DCS did not confirm.
    unconfirmed_members: BTreeMap<MemberName, String>,
    /// A stored `FailsafeTerm` may exist, of this agent or of the previous one.
    has_stored_term: bool,
    /// The members' addresses as last stored in the data directory.
    stored_urls: MemberUrls,
    /// The last change of the leader is being recorded.
    recording: Option<JoinHandle<()>>,
    silent_members: SilentMembers,
}

impl Executor {
    pub(crate) fn new(ports: Ports, document: &Map<String, Value>) -> Self {
        let settings = Settings::new(&ports, document);
        let lease = LeaderLease::new();
        let (shared, requests) = SharedState::new(settings.node.clone(), settings.dynamic.clone(), Arc::clone(&lease));
        let jobs = Jobs::new(Arc::clone(&ports.postgres), ports.helpers.clone(), Arc::clone(&shared.wake));
        Self {
            ports,
            shared,
            lease,
            watchdog: Arc::new(Watchdog::none()),
            witnesses: None,
            settings,
            jobs,
            requests: Requests::new(requests),
            shutdown: CancellationToken::new(),
            is_leaving: false,
            has_left: false,
            ended: None,
            retry: Retry::default(),
            unreachable: None,
            is_dcs_unreachable: false,
            is_dcs_unresponsive: false,
            failsafe_requested_at: None,
            unconfirmed_members: BTreeMap::new(),
            has_stored_term: true,
            stored_urls: MemberUrls::default(),
            recording: None,
            silent_members: SilentMembers::default(),
        }
    }

    /// Executes the steps in order. `true`: a required write failed. The remaining steps are skipped, and the
    /// observation contains the error.
    pub(crate) async fn execute(&mut self, seen: &mut Observation, steps: &[Step]) -> bool {
        for step in steps {
            if let Err(error) = self.execute_one(seen, step).await {
                let text = chain(&error);
                warn!("{text}");
                seen.done.lost_write = Some(text);
                return true;
            }
        }
        false
    }

    /// Returns an error only if a required write fails.
    async fn execute_one(&mut self, seen: &mut Observation, step: &Step) -> Result<(), DcsError> {
        let (dcs, postgres) = (Arc::clone(&self.ports.dcs), Arc::clone(&self.ports.postgres));
        match step {
            Step::RenewLeader(status) => self.renew_leader(seen, step, status.as_ref()).await,
            Step::AcquireLeader => seen.done.acquire = Some(self.acquire_leader(seen).await),
            Step::TakeLeader => self.take_leader().await?,
            Step::ReleaseLeader(status) => self.release_leader(seen, step, status.as_ref()).await,
            Step::Resign(cause) => self.resign(*cause),
            Step::RaceInitialize(text) => self.race_initialize(seen, step, text).await?,
            Step::SetInitialize(text) => dcs.set_initialize(text).await.map(|()| seen.apply_write(step, None))?,
            Step::WriteConfig(new) => dcs.write_config(new, None).await.map(|_| seen.apply_write(step, None))?,
            Step::CancelInitialize => drop(self.attempt(dcs.cancel_initialize()).await),
            Step::EndPause { document, expected } => drop(self.replace_config(document, *expected).await),
            Step::WriteSites { document, expected } => {
                seen.done.sites = Some(self.replace_config(document, *expected).await)
            }
            Step::WriteStatus(status) => self.write(seen, step, dcs.write_status(status)).await,
            Step::ClaimTimeline(status) => dcs.write_status(status).await.map(|()| seen.apply_write(step, None))?,
            Step::BlankFailover(expected) => self.blank_failover(seen, step, *expected).await,
            Step::KeepFailoverCandidate { candidate, scheduled_at, expected } => {
                self.keep_candidate(candidate, scheduled_at.as_deref(), *expected).await;
            }
            Step::WriteHistory(history) => self.write(seen, step, dcs.write_history(history)).await,
            Step::RecordLeaderChange(change) => self.record_leader_change(change.clone()),
            Step::WriteFailsafe(topology) => self.write_failsafe(seen, step, topology).await,
            Step::WriteSync { state, expected } => self.write_sync(seen, step, state, *expected).await,
            Step::DeleteSync(expected) => self.delete_sync(seen, step, *expected).await,
            Step::Publish(value) => self.publish(value).await,
            Step::AskPeers(members) => self.ask_peers(seen, members).await,
            Step::AskFailsafe(members) => self.ask_failsafe(seen, members).await,
            Step::LeadByFailsafe => self.lead_in_failsafe_mode(seen),
            Step::ActivateWatchdog => seen.done.watchdog = Some(self.activate_watchdog().await),
            Step::Begin(task) => self.begin(seen, task),
            Step::CancelTask => self.jobs.cancel_task(),
            Step::QuitNow => postgres.quit_now(),
            Step::CompareFollow(upstream) => seen.done.follow = Some(self.follow_change(upstream.as_ref()).await),
            Step::Follow(upstream) => with_time_limit("follow", postgres.follow(upstream.as_ref())).await,
            Step::RetryStream => with_time_limit("asking for WAL", postgres.retry_stream()).await,
            Step::TerminateWalReceiver(pid) => with_time_limit("ending the stream", postgres.end_receiver(*pid)).await,
            Step::RepairStream { upstream, line } => self.repair_stream(upstream.clone(), line.clone()),
            Step::CheckSource(upstream) => seen.done.source = Some(self.check_source(upstream).await),
            Step::CheckPrimary { server, if_silent } => {
                seen.done.may_be_primary = Some(postgres.may_be_primary(server, *if_silent).await);
            }
            Step::CheckDivergence(leader) => seen.done.divergence = Some(self.check_divergence(leader).await),
            Step::ReadHistory(timeline) => seen.done.history = Some(self.read_history(*timeline).await),
            Step::SetSyncNames(names) => self.set_sync_names(names.as_deref()).await,
            Step::ResumeReplay => with_time_limit("resuming WAL replay", postgres.resume_replay()).await,
            Step::ReleaseReplay => with_time_limit("releasing WAL replay", postgres.release_replay()).await,
            Step::EndSessions => postgres.end_sessions(),
            Step::ExpectFromArchive(need) => postgres.expect_from_archive(*need),
            Step::SyncSlots(sync) => with_time_limit("slots", postgres.sync_slots(sync)).await,
            Step::UpdateSlotCopies(update) => postgres.update_slot_copies(update),
            Step::ForceFeedback(on) => self.force_feedback(*on).await,
            Step::Checkpoint => self.jobs.checkpoint(),
            Step::SwitchWal => self.jobs.switch_wal(),
            Step::Callback { event, role } => postgres.callback(*event, *role),
            Step::RemoveDataDir => log_error(self.remove(postgres.remove_data_dir()).await),
            Step::AbandonBootstrap => log_error(self.stop_and_remove(postgres.move_data_dir_away()).await),
            Step::DiscardUnfinished => log_error(self.stop_and_remove(postgres.discard_unfinished()).await),
            Step::ForgetUnfinished => log_error(postgres.forget_unfinished().await),
            Step::ReplaceData => log_error(self.stop_and_remove(postgres.replace_data()).await),
            Step::ReturnToOldData => log_error(self.stop_and_remove(postgres.return_to_old_data()).await),
            Step::Reply { id, reply } => self.requests.answer(*id, reply),
            Step::Leave => self.leave(),
            Step::Exit { message, keep_server } => self.exit(message.clone(), *keep_server),
        }
        Ok(())
    }

    async fn force_feedback(&self, on: bool) {
        with_time_limit("hot_standby_feedback", self.ports.postgres.force_hot_standby_feedback(on)).await;
    }

    /// Returns whether the DCS has confirmed the write.
    async fn replace_config(&mut self, document: &Map<String, Value>, expected: Version) -> bool {
        let dcs = Arc::clone(&self.ports.dcs);
        // The next cycle uses the new configuration. If another writer was faster, its change wakes the loop.
        let is_written =
            self.attempt_unless_unresponsive(dcs.write_config(document, Some(expected))).await == Some(true);
        if is_written {
            self.shared.wake_loop();
        }
        is_written
    }

    /// Starts the exclusive task beside the loop.
    fn begin(&mut self, seen: &Observation, task: &Task) {
        if self.jobs.task().is_some() {
            return warn!("{} was not started: another task is running; please report it as a BUG", task.action());
        }
        if matches!(task, Task::Stop { .. }) {
            self.disarm_watchdog_without_clients();
        }
        self.jobs.begin(task);
        if task.may_create_primary(seen.instance.is_recovery_configured)
            && let Some(running) = self.jobs.task()
        {
            if !self.settings.dynamic.pause {
                self.lease.rearm();
            }
            self.lease.cancel_at_deadline(running.cancel.clone());
        }
        let is_down = !seen.instance.is_postmaster_alive && !seen.instance.is_postmaster_unknown;
        if is_down && self.lease.leads_until().is_none() {
            // A deadline that the previous agent set must not stop the server that is started now. This comes last,
            // because it also forgets that a deadline was missed.
            self.lease.disarm();
        }
    }

    /// Stores everything for the next agent again if this task has replaced the data.
    pub(crate) fn forget_copies(&mut self, ended: &Task) {
        let replaced =
            matches!(ended, Task::Bootstrap | Task::Clone { .. } | Task::Rewind { .. } | Task::LeadRestored { .. });
        if replaced {
            self.stored_urls = MemberUrls::default();
            self.settings.forget_copy();
        }
        if *ended == Task::Bootstrap {
            self.settings.take_restored(&self.ports, &mut self.jobs);
        }
    }

    async fn check_source(&self, upstream: &Upstream) -> Result<(), String> {
        self.unless_given_up(upstream, self.ports.postgres.check_source(upstream)).await?.map_err(|error| chain(&error))
    }

    /// Begins the same shutdown as SIGTERM.
    fn leave(&mut self) {
        self.has_left = true;
        self.shutdown.cancel();
    }

    fn exit(&mut self, message: String, keep_server: bool) {
        // Maintenance mode has begun since the request to leave.
        self.has_left &= !keep_server;
        self.ended = Some(match self.is_leaving {
            true => ExitReason::Requested,
            false => ExitReason::Fatal { message, keep_server },
        });
    }

    fn repair_stream(&self, upstream: Upstream, line: String) {
        let postgres = Arc::clone(&self.ports.postgres);
        spawn::task_on(&self.ports.helpers, async move {
            // Not in the macro, which evaluates its arguments only if warnings are logged.
            let cause = postgres.repair_stream(&upstream).await;
            warn!("{line}: {cause}");
        });
    }

    async fn follow_change(&self, upstream: Option<&Upstream>) -> FollowChange {
        let change = timeout(INLINE_LIMIT, self.ports.postgres.follow_change(upstream)).await;
        change.unwrap_or(FollowChange::None)
    }

    async fn check_divergence(&self, leader: &Upstream) -> Divergence {
        let check = self.unless_given_up(leader, self.ports.postgres.check_divergence(leader));
        let divergence = timeout(INLINE_LIMIT, check).await;
        divergence
            .unwrap_or_else(|_| Err(format!("no answer within {INLINE_LIMIT:?}")))
            .unwrap_or_else(Divergence::Unknown)
    }

    /// The acceptances count from the time before the first request is sent.
    async fn ask_failsafe(&mut self, seen: &mut Observation, members: &BTreeMap<MemberName, String>) {
        let node = &self.settings.node;
        let request = FailsafeRequest {
            name: node.name.clone(),
            conn_url: node.conn_url.clone(),
            api_url: node.api_url.clone(),
            slots: pgherd_ha::slot_positions(seen),
            ttl: Some(self.settings.dynamic.ttl.as_secs()),
        };
        self.failsafe_requested_at = Some(RequestInstant::now());
        let answers = self.ports.peers.request_failsafe(members, &request, self.failsafe_timeout()).await;
        seen.done.failsafe_positions =
            answers.iter().filter_map(|(name, answer)| Some((name.clone(), answer.as_ref().ok().copied()??))).collect();
        seen.done.failsafe = Some(answers.into_iter().map(|(name, answer)| (name, answer.err())).collect());
    }

    fn lead_in_failsafe_mode(&mut self, seen: &Observation) {
        let Some(sent) = self.failsafe_requested_at.take() else { return };
        self.extend_lease(sent);
        self.shared.update(|state| state.failsafe_since = Some(Instant::now()));
        self.store_failsafe_term(seen, sent);
    }

    async fn read_history(&self, timeline: Timeline) -> (Vec<HistoryLine>, Option<String>) {
        self.ports.postgres.timeline_history(timeline).await.unwrap_or_else(|error| {
            warn!("the history of timeline {timeline} could not be read: {}", chain(&error));
            (Vec::new(), None)
        })
    }

    /// Stops the server immediately, and removes its data or moves them away.
    async fn stop_and_remove(&self, removal: impl Future<Output = Result<(), PgError>>) -> Result<(), PgError> {
        let timeout = Some(self.settings.dynamic.retry_timeout);
        let plan = StopPlan { mode: StopMode::Immediate, checkpoint: false, timeout };
        self.ports.postgres.stop(&plan, None, &CancellationToken::new()).await?;
        self.remove(removal).await
    }

    async fn remove(&self, removal: impl Future<Output = Result<(), PgError>>) -> Result<(), PgError> {
        self.shared.begin_long_step();
        removal.await
    }
}

fn log_error(result: Result<(), PgError>) {
    if let Err(error) = result {
        warn!("{}", chain(&error));
    }
}

/// Runs a step with a time limit. A failure is logged; the next cycle sees its effect and retries.
async fn with_time_limit(what: &str, step: impl Future<Output = Result<(), PgError>>) {
    match timeout(INLINE_LIMIT, step).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => warn!("{what}: {}", chain(&error)),
        Err(_) => warn!("{what}: not complete within {INLINE_LIMIT:?}, will be retried"),
    }
}
