//! The PostgreSQL port of one agent process. The agent's tasks end with its process; what the server is doing
//! continues.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use pgherd::cluster::StandbyNames;
use pgherd::cluster::{
    ArchiveNeed, HistoryLine, InstanceState, Lsn, PostgresState, Recovery, Role, SlotCopyUpdate, SlotSync,
    StartOutcome, StopMode, StopProgress, Timeline, UnfinishedJob, Upstream, WantedSlot,
};
use pgherd::config::PostgresConfig;
use pgherd::postgres::data::rewind::{Comparison, LocalPosition, after_shutdown, compare, is_same_branch};
use pgherd::postgres::{
    Callback, ClonePlan, Divergence, FollowChange, PgError, Postgres, Probe, RewindOutcome, StartPlan, StopPlan,
};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::process::AgentProcess;
use crate::sabotage::Sabotage;
use crate::server::{Phase, Server, SyncNames};
use crate::servers::{Servers, SimState};

/// A server whose reload takes this long is so busy that the agent never sees its processes rest.
const UNSEEN_RELOAD: Duration = Duration::from_millis(1_400);

pub(crate) const SYSTEM_ID: &str = "7710267184385916675";

/// The system identifier after an upgrade to another major version.
pub(crate) const UPGRADED_ID: &str = "7710267184385916999";

/// How often a task checks the progress of the server.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A fast stop becomes an immediate one after this time without progress.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// An agent has applied a changed local configuration within this time, even on a bad network.
const RELOAD_LIMIT: Duration = Duration::from_secs(90);

pub(crate) struct SimPostgres {
    pub(crate) servers: Arc<Servers>,
    pub(crate) index: usize,
    pub(crate) process: Arc<AgentProcess>,
    pub(crate) sabotage: Option<Sabotage>,
}

fn refused(why: &str) -> PgError {
    PgError::Refused(why.to_owned())
}

impl SimPostgres {
    fn with_server<T>(&self, change: impl FnOnce(&mut Server) -> T) -> T {
        change(&mut self.servers.state().servers[self.index])
    }

    fn name(&self) -> &str {
        &self.servers.names[self.index]
    }

    fn random_duration(&self, from: u64, to: u64) -> Duration {
        Duration::from_millis(self.servers.state().rng.between(from, to))
    }

    /// Takes the agent this much time. Fails when cancelled.
    async fn work_for(&self, time: Duration, cancel: &CancellationToken) -> Result<(), PgError> {
        let waited = async {
            tokio::select! {
                biased;
                () = cancel.cancelled() => Err(PgError::Cancelled),
                () = sleep(time) => Ok(()),
            }
        };
        self.process.run(waited).await
    }

    /// Waits until the disk responds.
    async fn wait_for_disk(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        while self.servers.state().disk_hangs[self.index] {
            self.work_for(POLL_INTERVAL, cancel).await?;
        }
        Ok(())
    }

    async fn random_delay(&self, from: u64, to: u64) {
        let time = self.random_duration(from, to);
        self.process.run(sleep(time)).await;
    }

    /// Reads from an upstream's server, if it can be reached and responds.
    fn read_source<T>(&self, upstream: &Upstream, read: impl FnOnce(&Server) -> T) -> Option<T> {
        let index = match &upstream.member {
            Some(member) => self.servers.index(member)?,
            None => self.servers.remote_at(upstream.host.as_deref()),
        };
        let state = self.servers.state();
        let server = state.servers.get(index)?;
        (server.is_up() && !server.is_frozen && state.can_connect(self.index, index)).then(|| read(server))
    }

    /// Reports a violation if complete data are removed although neither an operator nor the configuration allows it.
    fn check_data_removal(&self, what: &str) {
        let setup = &self.servers.setups[self.index];
        let mut state = self.servers.state();
        let is_half = state.servers[self.index].unfinished == Some(UnfinishedJob::Rewind);
        let is_configured = setup.remove_on_divergence || setup.remove_on_rewind_failure;
        let allowed = is_half || is_configured || state.reinit_requested[self.index];
        if state.servers[self.index].has_data && !allowed {
            let text = format!("{}: the data directory was removed without permission ({what})", self.name());
            state.report_violation(text);
        }
        state.reinit_requested[self.index] = false;
    }

    /// Checks that a promotion is allowed, just before it is ordered.
    fn check_promotion(&self, state: &mut SimState) {
        let name = self.name();
        let is_barred_for_good =
            self.servers.setups[self.index].tags.nofailover() && state.tags[self.index].nofailover();
        // An agent may learn of a new tag a little later.
        if state.barred_since[self.index].is_some_and(|since| since.elapsed() >= RELOAD_LIMIT) || is_barred_for_good {
            state.report_violation(format!("{name} promotes although it is tagged nofailover"));
        }
        let is_requested =
            state.manual_failover_at[self.index].is_some_and(|at| at.elapsed() < Duration::from_secs(120));
        if state.is_paused() && !is_requested {
            state.report_violation(format!("{name} promotes in maintenance mode"));
        }
    }

    /// Waits until the server has reached a state. `None`: it did not within the limit.
    async fn poll<T>(
        &self,
        cancel: &CancellationToken,
        limit: Option<Duration>,
        mut check: impl FnMut(&mut Server) -> Option<T>,
    ) -> Result<Option<T>, PgError> {
        let end = limit.map(|limit| Instant::now() + limit);
        loop {
            self.work_for(POLL_INTERVAL, cancel).await?;
            if let Some(seen) = self.with_server(&mut check) {
                return Ok(Some(seen));
            }
            if end.is_some_and(|end| Instant::now() >= end) {
                return Ok(None);
            }
        }
    }
}

#[async_trait]
impl Postgres for SimPostgres {
    async fn probe(&self, probe: &Probe) -> InstanceState {
        let is_frozen = self.with_server(|server| server.is_frozen);
        if is_frozen {
            self.process.run(sleep(Duration::from_secs(2))).await;
        } else if probe.slots {
            self.random_delay(1, 8).await;
        } else {
            // The looks between the cycles draw no random number, which would change the recorded schedules.
            self.process.run(sleep(Duration::from_millis(2))).await;
        }
        let mut instance = self.instance();
        instance.monitor.iter_mut().filter(|_| !probe.senders).for_each(|monitor| monitor.senders.clear());
        instance
    }

    fn events(&self) -> Arc<Notify> {
        Arc::clone(&self.servers.notify[self.index])
    }

    async fn start(&self, plan: &StartPlan, cancel: &CancellationToken) -> Result<StartOutcome, PgError> {
        let immediate_stops = self.process.immediate_stops.load(Ordering::Relaxed);
        self.random_delay(10, 80).await;
        self.wait_for_disk(cancel).await?;
        self.servers.end_orphans(self.index);
        if cancel.is_cancelled() || self.process.immediate_stops.load(Ordering::Relaxed) != immediate_stops {
            return Err(PgError::Cancelled);
        }
        {
            let mut state = self.servers.state();
            let unclean = u64::from(!state.servers[self.index].is_clean) * 400;
            let longest = state.longest_start_ms;
            let time = Duration::from_millis(state.rng.between(50, longest) + unclean) + state.start_delay[self.index];
            let time = if unclean > 0 && plan.recovery == Recovery::None {
                time + state.recovery_time(self.index)
            } else {
                time
            };
            let fails = state.failing_starts[self.index] > 0;
            state.failing_starts[self.index] = state.failing_starts[self.index].saturating_sub(1);
            if state.is_paused() && plan.recovery == Recovery::None {
                state.report_violation(format!("{}: a primary is started in maintenance mode", self.name()));
            }
            let server = &mut state.servers[self.index];
            if server.is_alive() {
                return Ok(StartOutcome::StillStarting);
            }
            if !server.has_data {
                return Err(refused("there is no data"));
            }
            if server.unfinished.is_some_and(|what| what != UnfinishedJob::Restored) {
                return Err(refused("the data directory is incomplete"));
            }
            match &plan.recovery {
                Recovery::None => server.has_standby_signal = false,
                Recovery::Keep => {}
                Recovery::Standby(upstream) => {
                    server.has_standby_signal = true;
                    server.set_upstream(upstream.as_ref());
                }
            }
            server.in_recovery = server.has_standby_signal;
            server.phase = Phase::Starting { ready: Instant::now() + time, fails };
            server.crashed = false;
            server.start_failed = false;
            server.sync_names.previous = None;
        }
        let limit = plan.timeout.filter(|limit| !limit.is_zero()).unwrap_or(Duration::from_secs(60));
        let started = self.poll(cancel, Some(limit), |server| match server.phase {
            Phase::Up => Some(Ok(StartOutcome::Running)),
            Phase::Starting { .. } => None,
            Phase::Down | Phase::Stopping { .. } => Some(Err(refused("the server ended; see its log"))),
        });
        started.await?.unwrap_or(Ok(StartOutcome::StillStarting))
    }

    async fn stop(
        &self,
        plan: &StopPlan,
        progress: Option<mpsc::Sender<StopProgress>>,
        cancel: &CancellationToken,
    ) -> Result<(), PgError> {
        if !self.with_server(|server| server.is_alive()) {
            return Ok(());
        }
        // An operator's request is carried out to the end, also by an agent that was suspended in between.
        let is_forbidden = self.servers.state().is_paused();
        if plan.checkpoint && plan.mode == StopMode::Fast {
            self.work_for(self.random_duration(20, 400), cancel).await?;
        }
        {
            let (mut state, now) = (self.servers.state(), Instant::now());
            let shut = now + Duration::from_millis(state.rng.between(20, 500)) + state.stop_delay[self.index];
            let exit = shut + Duration::from_millis(state.rng.between(20, 300));
            if is_forbidden && state.servers[self.index].is_writable() {
                state.report_violation(format!("{}: a primary is stopped in maintenance mode", self.name()));
            }
            let server = &mut state.servers[self.index];
            let is_stopping = matches!(server.phase, Phase::Stopping { .. });
            match plan.mode {
                StopMode::Immediate if server.is_alive() => server.end(false),
                StopMode::Fast if server.is_alive() && !is_stopping => {
                    server.phase = Phase::Stopping { shut, exit, is_shut: false };
                }
                StopMode::Fast | StopMode::Immediate => {}
            }
        }
        let limit = match self.servers.state().stop_hangs[self.index] {
            true if self.sabotage == Some(Sabotage::WaitForStop) => None,
            true => Some(plan.timeout.unwrap_or(STOP_TIMEOUT)),
            false => plan.timeout,
        };
        let was_primary = self.with_server(|server| !server.in_recovery);
        let mut is_reported = false;
        let stopped = self.poll(cancel, limit, |server| {
            let is_shut = match server.phase {
                Phase::Stopping { is_shut, .. } => is_shut,
                Phase::Down => server.is_clean,
                Phase::Starting { .. } | Phase::Up => false,
            };
            if is_shut && !server.in_recovery && !is_reported {
                is_reported = true;
                let lsn = Lsn(server.last_record());
                if let Some(progress) = &progress {
                    let _ = progress.try_send(StopProgress::ShutDown { checkpoint: lsn, previous: lsn });
                }
            }
            (!server.is_alive()).then(|| server.crashed = false)
        });
        if stopped.await?.is_none() {
            self.servers.log(format!("{}: the fast stop makes no progress and becomes an immediate one", self.name()));
            self.with_server(|server| server.end(false));
        }
        if let Some(progress) = progress.filter(|_| !is_reported && was_primary && plan.mode == StopMode::Fast) {
            let end = self.with_server(|server| Lsn(server.lsn()));
            let _ = progress.try_send(StopProgress::CutOff { end });
        }
        Ok(())
    }

    async fn restart(&self, plan: &StartPlan, cancel: &CancellationToken) -> Result<StartOutcome, PgError> {
        self.with_server(|server| server.operation = Some(PostgresState::Restarting));
        let stop = StopPlan { mode: StopMode::Fast, checkpoint: true, timeout: None };
        let stopped = self.stop(&stop, None, cancel).await;
        self.with_server(|server| server.operation = None);
        stopped?;
        self.start(plan, cancel).await
    }

    fn quit_now(&self) {
        self.process.immediate_stops.fetch_add(1, Ordering::Relaxed);
        self.servers.kill(self.index);
    }

    async fn serves_clients(&self) -> bool {
        self.with_server(|server| server.is_alive())
    }

    async fn pre_promote(&self, cancel: &CancellationToken) -> bool {
        let fails = {
            let left = &mut self.servers.state().failing_pre_promotes[self.index];
            let fails = *left > 0;
            *left = left.saturating_sub(1);
            fails
        };
        !fails || self.work_for(self.random_duration(10, 800), cancel).await.is_err()
    }

    async fn reserve_timelines(&self, reserved: &[Timeline]) -> Result<(), PgError> {
        self.with_server(|server| {
            server.highest_reserved_timeline = reserved.iter().map(|timeline| timeline.0).max().unwrap_or(0)
        });
        Ok(())
    }

    async fn promote(&self, limit: Duration, cancel: &CancellationToken) -> Result<bool, PgError> {
        if cancel.is_cancelled() {
            return Err(PgError::Cancelled);
        }
        // Record the order first: even if the agent dies now, `pg_ctl` may still signal the server.
        let order = self.random_duration(5, 60);
        {
            let mut state = self.servers.state();
            let slow_percent = state.slow_promotions_percent;
            let slow = if state.rng.percent(slow_percent) { 4_000 } else { 0 };
            let at = Instant::now() + order + Duration::from_millis(state.rng.between(20, 300) + slow);
            self.check_promotion(&mut state);
            let server = &mut state.servers[self.index];
            if !server.is_up() {
                return Err(refused("there is no running server to promote"));
            }
            server.promotes_at.get_or_insert(at);
        }
        self.process.run(sleep(order)).await;
        let never = CancellationToken::new();
        let promoted = self.poll(&never, Some(limit), |server| match server.phase {
            Phase::Up if !server.in_recovery => Some(Ok(true)),
            Phase::Up => None,
            Phase::Down | Phase::Starting { .. } | Phase::Stopping { .. } => {
                Some(Err(refused("the server ended during its promotion")))
            }
        });
        let promoted = promoted.await?.unwrap_or(Ok(false));
        self.servers.notify[self.index].notify_one();
        promoted
    }

    fn expect_from_archive(&self, need: ArchiveNeed) {
        self.with_server(|server| server.archive_need = need);
    }

    async fn commits_left_in_archive(
        &self,
        fork: &HistoryLine,
        skipped: &[Timeline],
        present: Timeline,
    ) -> Result<u64, PgError> {
        self.random_delay(10, 500).await;
        let state = self.servers.state();
        let archive = state.archive.as_ref().filter(|_| self.sabotage != Some(Sabotage::IgnoreArchive));
        archive
            .and_then(|it| it.left_commits(fork, skipped, present))
            .ok_or_else(|| refused("the archive does not answer"))
    }

    async fn release_replay(&self) -> Result<(), PgError> {
        self.with_server(|server| server.is_replay_held = false);
        Ok(())
    }

    async fn follow_change(&self, upstream: Option<&Upstream>) -> FollowChange {
        self.random_delay(1, 5).await;
        self.with_server(|server| match server.has_standby_signal {
            false => FollowChange::Restart,
            true if server.has_upstream(upstream) => FollowChange::None,
            true => FollowChange::Reload,
        })
    }

    async fn follow(&self, upstream: Option<&Upstream>) -> Result<(), PgError> {
        self.with_server(|server| server.set_upstream(upstream));
        Ok(())
    }

    /// Simulated standbys reconnect without it.
    async fn retry_stream(&self) -> Result<(), PgError> {
        Ok(())
    }

    async fn end_receiver(&self, pid: i32) -> Result<(), PgError> {
        let hangs = self.servers.state().receiver_hangs(self.index);
        self.with_server(|server| server.receiver = server.receiver.filter(|receiver| hangs || receiver.pid != pid));
        Ok(())
    }

    async fn check_source(&self, upstream: &Upstream) -> Result<(), PgError> {
        self.read_source(upstream, |_| ()).ok_or_else(|| refused("it does not answer"))
    }

    async fn may_be_primary(&self, upstream: &Upstream, if_silent: bool) -> bool {
        // The host of a member has the member's name.
        let name = upstream.member.as_deref().or(upstream.host.as_deref());
        let in_other_site = |name| Some(self.servers.remote() + self.servers.far.get()?.server_at(name)?);
        let index = name.and_then(|name| self.servers.index(name).or_else(|| in_other_site(name)));
        let Some(index) = index else { return false };
        let state = self.servers.state();
        let server = &state.servers[index];
        if server.is_frozen || !state.can_connect(self.index, index) {
            return if_silent;
        }
        server.is_alive() && !(server.is_up() && server.in_recovery)
    }

    async fn repair_stream(&self, upstream: &Upstream) -> String {
        if self.read_source(upstream, |_| ()).is_none() {
            return "it does not answer".into();
        }
        let is_repaired = self.with_server(|server| std::mem::take(&mut server.lacks_segment));
        if is_repaired { "the rest of a record was copied".into() } else { "it answers".into() }
    }

    async fn resume_replay(&self) -> Result<(), PgError> {
        Ok(())
    }

    async fn configure(&self, _config: Arc<PostgresConfig>, _force: bool) -> Result<(), PgError> {
        Ok(())
    }

    async fn set_synchronous_standby_names(&self, value: Option<&str>) -> Result<(), PgError> {
        let longest_ms = self.servers.state().longest_reload_ms;
        let reload = self.random_duration(0, longest_ms);
        let settles = Instant::now() + reload;
        let text = value.unwrap_or_default().to_owned();
        self.with_server(|server| {
            if server.sync_names.text != text {
                let current = StandbyNames::parse(&text);
                let previous = std::mem::replace(&mut server.sync_names.current, current.clone());
                let reloads = server.checkpoint_until.filter(|_| previous == StandbyNames::default());
                let settles = reloads.map_or(settles, |reloads| reloads.max(settles));
                // A server that accepts no writes has no processes that could still use the previous value.
                let previous = server.is_writable().then_some((previous, settles));
                let is_seen = !text.is_empty() && reload < UNSEEN_RELOAD;
                let seen_from = is_seen.then(|| server.checkpoint_until.map_or(settles, |until| until.max(settles)));
                server.sync_names = SyncNames { text, current, previous, seen_from };
            }
        });
        Ok(())
    }

    async fn bootstrap(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        self.with_server(|server| server.operation = Some(PostgresState::Initdb));
        let slept = self.work_for(self.random_duration(500, 1_500), cancel).await;
        let mut state = self.servers.state();
        let number = state.next_record();
        let server = &mut state.servers[self.index];
        server.operation = None;
        slept?;
        *server = Server::created(number, server.incarnation + 1);
        Ok(())
    }

    async fn post_bootstrap(&self, _cancel: &CancellationToken) -> Result<(), PgError> {
        Ok(())
    }

    async fn clone_from(&self, plan: &ClonePlan, cancel: &CancellationToken) -> Result<(), PgError> {
        self.servers.end_orphans(self.index);
        self.check_data_removal("a clone");
        let source = plan.source.as_ref().and_then(|source| self.read_source(source, Server::clone));
        self.servers.start_child(self.index, UnfinishedJob::Clone, source);
        self.with_server(|server| {
            server.end(false);
            (server.has_data, server.crashed, server.start_failed) = (false, false, false);
            server.wal.clear();
            server.history.clear();
            server.operation = Some(PostgresState::CreatingReplica);
        });
        let slept = self.work_for(self.random_duration(800, 3_000), cancel).await;
        let source = plan.source.as_ref().and_then(|source| self.read_source(source, Server::clone));
        self.servers.state().children.end(self.index);
        self.with_server(|server| {
            (server.operation, server.unfinished) = (None, None);
            slept?;
            server.copy(&source.ok_or_else(|| refused("the source is not reachable"))?);
            Ok(())
        })
    }

    /// The simulation does not model files, so a replica copies the upgraded data.
    async fn follow_upgrade(&self, _leader: &Upstream, _cancel: &CancellationToken) -> Result<(), PgError> {
        Err(refused("there are no files"))
    }

    async fn check_divergence(&self, leader: &Upstream) -> Divergence {
        self.random_delay(5, 40).await;
        let (local, end, is_known) = self.with_server(|server| {
            let in_recovery = if server.is_alive() { server.in_recovery } else { server.was_in_recovery };
            let lsn = if in_recovery { server.lsn() } else { server.last_record() };
            let local = LocalPosition { in_recovery, timeline: Timeline(server.timeline()), lsn: Lsn(lsn) };
            let is_known = if server.is_alive() { server.is_up() } else { server.is_clean || server.was_in_recovery };
            (local, Lsn(server.lsn()), is_known && !server.is_frozen)
        });
        if !is_known {
            return Divergence::Unknown("the local position is not known".into());
        }
        let read = |source: &Server| (source.in_recovery, Timeline(source.timeline()), source.history_lines());
        let Some((in_recovery, timeline, history)) = self.read_source(leader, read) else {
            let timeout = self.servers.state().connect_timeout;
            if !timeout.is_zero() {
                tokio::time::sleep(timeout).await;
            }
            return Divergence::Unknown("the leader is not reachable".into());
        };
        if in_recovery {
            return Divergence::Unknown("the leader is in recovery".into());
        }
        let ours = self.with_server(|server| server.history_lines());
        if local.timeline <= timeline && !is_same_branch(&ours, &history) {
            return Divergence::Diverged;
        }
        let comparison = match compare(&local, timeline, &history) {
            Comparison::ForkedAt(switch) => after_shutdown(switch, Some(end)),
            settled => settled,
        };
        if comparison == Comparison::Consistent { Divergence::Consistent } else { Divergence::Diverged }
    }

    async fn rewind(&self, leader: &Upstream, cancel: &CancellationToken) -> RewindOutcome {
        self.servers.end_orphans(self.index);
        let was_incomplete = self.with_server(|server| server.unfinished.is_some());
        if self.with_server(|server| server.cannot_be_rewound) {
            return RewindOutcome::Failed("the machine went down during the last pg_rewind".into());
        }
        let begins = self.read_source(leader, Server::clone).filter(|source| !source.in_recovery);
        if let Some(source) = begins.as_ref().map(|source| (leader.member.clone(), source.timeline())) {
            let is_other = self.with_server(|server| server.rewind_source.as_ref() != Some(&source));
            if was_incomplete && is_other {
                return RewindOutcome::Failed("the last pg_rewind was interrupted, and had another source".into());
            }
            self.with_server(|server| server.rewind_source = Some(source));
        }
        if let Some(far) = self.servers.far.get().filter(|_| !was_incomplete) {
            let Some(source) = &begins else { return RewindOutcome::SourceLost("not reachable".into()) };
            if !self.with_server(|own| far.keep(self.index, own, source, leader.has_taken_over)) {
                return RewindOutcome::Postponed("there is no room for a copy".into());
            }
        }
        self.servers.start_child(self.index, UnfinishedJob::Rewind, begins);
        let slept = self.work_for(self.random_duration(300, 1_500), cancel).await;
        self.servers.state().children.end(self.index);
        if slept.is_err() {
            return RewindOutcome::SourceLost("cancelled".into());
        }
        let Some(source) = self.read_source(leader, Server::clone).filter(|source| !source.in_recovery) else {
            return RewindOutcome::SourceLost("not reachable".into());
        };
        if self.servers.setups[self.index].rewind_fails {
            // `pg_rewind` has changed nothing.
            self.with_server(|server| server.unfinished = server.unfinished.filter(|_| was_incomplete));
            return RewindOutcome::Failed("could not find previous WAL record".into());
        }
        self.with_server(|server| {
            server.copy(&source);
            server.unfinished = None;
        });
        self.servers.log(format!("{}: rewound", self.name()));
        RewindOutcome::Done
    }

    async fn crash_recovery(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        self.work_for(self.random_duration(100, 800), cancel).await?;
        self.wait_for_disk(cancel).await?;
        self.servers.end_orphans(self.index);
        let mut state = self.servers.state();
        let number = state.next_record();
        let own = &state.servers[self.index];
        // The only further record is the one that a standby has written itself, to prepare its rewind.
        let is_recovered_standby = |other: &Server| {
            !other.is_alive() && other.wal[own.wal.len()..] == *other.standby_recovery_record.as_slice()
        };
        if state.servers.iter().any(|other| own.is_continued_by(other) && !is_recovered_standby(other)) {
            // No timeline history shows that, and `pg_rewind` finds nothing to do.
            state.report_violation("crash recovery writes into WAL that the cluster has continued");
        }
        let server = &mut state.servers[self.index];
        if server.is_alive() {
            return Err(refused("a server uses the data directory"));
        }
        server.standby_recovery_record = server.was_in_recovery.then_some(number);
        server.wal.push(number);
        (server.is_clean, server.was_in_recovery, server.has_standby_signal) = (true, false, false);
        Ok(())
    }

    /// No simulated cluster follows an archive alone.
    async fn archive_last_segment(&self, _cancel: &CancellationToken) -> Result<(), PgError> {
        Ok(())
    }

    async fn checkpoint(&self) -> Result<(), PgError> {
        self.random_delay(50, 500).await;
        while self.with_server(|server| server.is_frozen) {
            self.random_delay(50, 500).await;
        }
        self.with_server(|server| {
            server.checkpointed |= server.is_writable();
            if server.is_up() { Ok(()) } else { Err(refused("the server is not running")) }
        })
    }

    /// The simulation does not model incomplete WAL records.
    async fn switch_wal(&self) -> Result<(), PgError> {
        Ok(())
    }

    async fn remove_data_dir(&self) -> Result<(), PgError> {
        self.servers.end_orphans(self.index);
        self.check_data_removal("removed");
        self.with_server(|server| *server = Server { incarnation: server.incarnation + 1, ..Server::default() });
        Ok(())
    }

    async fn move_data_dir_away(&self) -> Result<(), PgError> {
        if self.servers.store.get("/service/sim/initialize").as_deref() == Some(SYSTEM_ID) {
            self.check_data_removal("moved away");
        }
        self.with_server(|server| *server = Server { incarnation: server.incarnation + 1, ..Server::default() });
        Ok(())
    }

    async fn discard_unfinished(&self) -> Result<(), PgError> {
        self.servers.end_orphans(self.index);
        if self.with_server(|server| server.unfinished.take_if(|what| *what == UnfinishedJob::Replacement)).is_some() {
            self.with_server(|server| server.restored_copy = None);
            return Ok(());
        }
        self.with_server(|server| *server = Server { incarnation: server.incarnation + 1, ..Server::default() });
        Ok(())
    }

    async fn forget_unfinished(&self) -> Result<(), PgError> {
        self.servers.end_orphans(self.index);
        self.with_server(|server| server.unfinished = None);
        Ok(())
    }

    async fn replace_data(&self) -> Result<(), PgError> {
        self.servers.end_orphans(self.index);
        let is_there = self.with_server(|server| {
            if server.is_alive() {
                return Err(refused("a server uses the data directory"));
            }
            if server.restored_copy.is_some() {
                server.unfinished = Some(UnfinishedJob::Replacement);
            }
            Ok(server.restored_copy.is_some())
        });
        if !is_there? {
            return Ok(());
        }
        self.random_delay(1, 100).await;
        let mut state = self.servers.state();
        // Rows that were acknowledged after the copy was made are lost as well.
        state.acknowledged.clear();
        let server = &mut state.servers[self.index];
        if let Some(copy) = server.restored_copy.take() {
            let incarnation = server.incarnation + 1;
            *server = Server { incarnation, unfinished: Some(UnfinishedJob::Restored), ..*copy };
        }
        Ok(())
    }

    async fn keep_old_data(&self, cancel: &CancellationToken) -> Result<(), PgError> {
        self.stop(&StopPlan { mode: StopMode::Fast, checkpoint: false, timeout: None }, None, cancel).await?;
        let mut state = self.servers.state();
        let empty = Server { incarnation: state.servers[self.index].incarnation + 1, ..Server::default() };
        state.old_data[self.index] = Some(std::mem::replace(&mut state.servers[self.index], empty));
        Ok(())
    }

    /// An agent can be killed after each of its steps: the marker, the removal of the new data, the return of the old.
    async fn return_to_old_data(&self) -> Result<(), PgError> {
        self.servers.end_orphans(self.index);
        let is_in_place = self.with_server(|server| server.has_data && !server.is_upgraded);
        if !is_in_place && self.servers.state().old_data[self.index].is_none() {
            return Err(refused("there are no old data"));
        }
        let unfinished = Some(UnfinishedJob::Restored);
        self.with_server(|server| server.unfinished = unfinished);
        self.servers.state().acknowledged.clear();
        if is_in_place {
            return Ok(());
        }
        self.random_delay(1, 100).await;
        self.with_server(|server| {
            *server = Server { incarnation: server.incarnation + 1, unfinished, ..Server::default() }
        });
        self.random_delay(1, 100).await;
        let old = self.servers.state().old_data[self.index].take().unwrap_or_default();
        self.with_server(|server| *server = Server { incarnation: server.incarnation + 1, unfinished, ..old });
        Ok(())
    }

    async fn sync_slots(&self, _sync: &SlotSync) -> Result<(), PgError> {
        Ok(())
    }

    /// The simulation does not model logical slots.
    fn update_slot_copies(&self, _tending: &SlotCopyUpdate) {}

    async fn copy_slots(
        &self,
        _leader: &Upstream,
        _slots: &[WantedSlot],
        _cancel: &CancellationToken,
    ) -> Result<Option<StartOutcome>, PgError> {
        Ok(None)
    }

    async fn force_hot_standby_feedback(&self, _on: bool) -> Result<(), PgError> {
        Ok(())
    }

    async fn timeline_history(&self, timeline: Timeline) -> Result<(Vec<HistoryLine>, Option<String>), PgError> {
        let mut lines = self.with_server(|server| server.history_lines());
        lines.retain(|line| line.timeline < timeline);
        Ok((lines, Some("2026-01-01T00:00:00+00:00".into())))
    }

    fn callback(&self, _event: Callback, _role: Role) {}

    async fn replication(&self) -> Vec<serde_json::Value> {
        Vec::new()
    }
}
