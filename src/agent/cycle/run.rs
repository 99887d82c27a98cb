//! The agent's loop: wait for an event, observe, decide, execute.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{error, warn};

use pgherd_cluster::{ClusterView, Monitor, Role, as_ms};
use pgherd_config::Dynamic;
use pgherd_ha::witness::Epoch;
use pgherd_ha::{
    self as ha, Decision, FailsafePeer, Handover, LargestTtl, LastRenewal, Memory, Observation, PastPromises,
    RunningTask, Snapshot, StepOutcomes,
};
use pgherd_io::spawn;

use super::executor::{Executor, ExitReason};
use super::member_urls::MemberUrls;
use crate::fencing::failsafe_term::FailsafeTerm;
use crate::fencing::lease::LeaderLease;
use crate::fencing::watchdog::Watchdog;
use crate::fencing::witnesses::{WitnessHost, Witnesses};
use crate::logs::decision_log::DecisionLog;
use crate::ports::Ports;
use crate::shared_state::SharedState;
use crate::sites::exchange;
use left_commits::LeftCommits;

mod commit_watch;
mod left_commits;

/// How often one cycle may decide.
const MAX_DECISIONS: usize = 12;

/// Minimum time between the starts of two cycles, so that events cannot keep the processor busy.
const MIN_PERIOD: Duration = Duration::from_millis(20);

/// A follower's period is `loop_wait` plus this fraction of it: the leader's new status usually wakes it earlier.
const FOLLOWER_DELAY: u32 = 20;

/// The function that decides: [`ha::decide`], or rules with a deliberate fault in a test.
pub type Rules = Arc<dyn Fn(&Observation, &Memory) -> Decision + Send + Sync>;

/// The loop and its state between cycles.
pub struct Runner {
    executor: Executor,
    memory: Memory,
    rules: Option<Rules>,
    log: DecisionLog,
    left_commits: LeftCommits,
    /// Another member leads, and no task is running here.
    is_following: bool,
    began: Instant,
}

/// `began`: the origin of the rules' clock.
fn running_task(executor: &Executor, began: Instant) -> Option<RunningTask> {
    executor.jobs.task().map(|running| RunningTask {
        task: running.task.clone(),
        since_ms: as_ms(running.since.saturating_duration_since(began)),
        progress: running.progress(),
    })
}

impl Runner {
    /// Creates a loop. `dynamic` is the best known dynamic configuration: the cached copy, or `bootstrap.dcs`.
    pub fn new(ports: Ports, dynamic: &Map<String, Value>) -> Self {
        Self {
            executor: Executor::new(ports, dynamic),
            memory: Memory::default(),
            rules: None,
            log: DecisionLog::new(),
            left_commits: LeftCommits::default(),
            is_following: false,
            began: Instant::now(),
        }
    }

    /// Uses this watchdog while the member leads.
    #[must_use]
    pub fn with_watchdog(mut self, watchdog: Watchdog) -> Self {
        self.executor.watchdog = Arc::new(watchdog);
        self
    }

    /// Replaces [`ha::decide`]. The decisions are not checked by [`ha::check`], because a test with faulty rules must
    /// show that the cluster's own invariants find the fault.
    #[must_use]
    pub fn with_rules(mut self, rules: Rules) -> Self {
        self.rules = Some(rules);
        self
    }

    /// Starts although the DCS did not answer; `reason` says why. `term` is the failsafe term of the previous agent:
    /// this agent continues it with the same deadline, because no other member can lead before its end.
    #[must_use]
    pub fn without_dcs(mut self, reason: String, term: Option<FailsafeTerm>) -> Self {
        if let Some(term) = term {
            self.executor.lease.extend(term.requested_at, term.ttl, !self.executor.settings.dynamic.pause);
            self.executor.shared.update(|state| state.failsafe = Some(term.members));
        }
        self.executor.unreachable = Some(reason);
        self
    }

    /// Sets the members' addresses that the previous agent stored, and the last leader. Those of another cluster are
    /// ignored.
    #[must_use]
    pub fn with_member_urls(mut self, addresses: MemberUrls) -> Self {
        let node = &self.executor.settings.node;
        if addresses.contains(&node.name, &node.conn_url) {
            let cluster = &mut self.memory.cluster;
            cluster.members = addresses.members().map(|member| (member.name.clone(), member)).collect();
            cluster.leader_before_start = addresses.leader().filter(|leader| **leader != node.name).cloned();
            cluster.created_before_start = addresses.get(&node.name).and_then(|own| own.created.clone());
            self.executor.shared.update(|state| state.member_urls = addresses);
        } else if let Some(former) = addresses.writer_at(&node.conn_url) {
            warn!(
                "these data have run as {former}, and the cluster takes {} for a new member. If no other member can \
                 lead, give it its old name again, or see: pgherdctl explain {}",
                node.name, node.scope
            );
            self.executor.shared.update(|state| state.former_name = Some(former.clone()));
        }
        self
    }

    /// Sets the dynamic configuration that the previous agent last read: other members may still use its `ttl`.
    #[must_use]
    pub fn with_previous_config(mut self, dynamic: &Map<String, Value>) -> Self {
        let ttl = Dynamic::from_document(dynamic).0.ttl;
        let ttl_ms = as_ms(ttl);
        self.memory.cluster.largest_ttl = LargestTtl { ttl_ms, seen_ms: 0 };
        self.executor.shared.update(|state| state.longest_ttl = state.longest_ttl.max(ttl));
        self
    }

    /// Sets what earlier agents have promised in failsafe mode. The end of the last promise is relative to now.
    #[must_use]
    pub fn with_past_promises(mut self, mut promises: PastPromises) -> Self {
        let now_ms = self.to_ms(Instant::now());
        promises.last.iter_mut().for_each(|(_, until_ms)| *until_ms = until_ms.saturating_add(now_ms));
        self.memory.cluster.past_promises = promises;
        self
    }

    /// Lets this member have witnesses and be one. The caller runs the result. `process`: a random number for this
    /// agent. `fence`: what the previous agent has stored.
    pub fn add_witnesses(&mut self, host: Arc<dyn WitnessHost>, process: u64, fence: Option<Epoch>) -> Arc<Witnesses> {
        let (dcs, helpers) = (Arc::clone(&self.executor.ports.dcs), self.executor.ports.helpers.clone());
        let witnesses = Arc::new(Witnesses::new(host, process, fence, dcs, helpers, self.shared_state()));
        Arc::clone(self.executor.witnesses.insert(witnesses))
    }

    /// Returns the state that the loop shares with the REST API.
    pub fn shared_state(&self) -> Arc<SharedState> {
        Arc::clone(&self.executor.shared)
    }

    /// Returns the leader lease, so that other threads can watch its deadline.
    pub fn lease(&self) -> Arc<LeaderLease> {
        Arc::clone(&self.executor.lease)
    }

    /// Runs until `shutdown` is cancelled and the server is stopped, or until a rule ends the agent.
    pub async fn run(self, shutdown: CancellationToken) -> ExitReason {
        let exchange = exchange::run(Arc::clone(&self.executor.shared.sites), self.executor.ports.clone());
        let _exchange = AbortOnDropHandle::new(spawn::task_on(&self.executor.ports.helpers, exchange));
        self.run_cycles(shutdown).await
    }

    async fn run_cycles(mut self, shutdown: CancellationToken) -> ExitReason {
        self.executor.shutdown = shutdown.clone();
        let mut changes = self.executor.ports.dcs.changes();
        let postgres_events = self.executor.ports.postgres.events();
        let wake = Arc::clone(&self.executor.shared.wake);
        let watch = commit_watch::watch(self.shared_state(), self.executor.ports.clone());
        let _watch = AbortOnDropHandle::new(spawn::task(watch));
        let mut wake_at = Instant::now();
        let mut is_shutdown_requested = false;
        loop {
            self.executor.shared.update(|state| state.next_cycle = wake_at);
            tokio::select! {
                biased;
                () = shutdown.cancelled(), if !is_shutdown_requested => is_shutdown_requested = true,
                Some(()) = self.executor.requests.arrive() => {}
                () = wake.notified() => {}
                () = postgres_events.notified() => {}
                Ok(()) = changes.changed() => {}
                () = tokio::time::sleep_until(wake_at) => {}
            }
            changes.mark_unchanged();
            let began = Instant::now();
            let wake_after = self.cycle(shutdown.is_cancelled()).await;
            if let Some(ended) = self.executor.ended.take() {
                self.executor.shared.begin_long_step();
                return self.executor.shut_down(ended).await;
            }
            let earlier = [wake_after, self.executor.retry.pause()];
            let period = earlier.into_iter().flatten().fold(self.period(), Duration::min);
            wake_at = Instant::now() + period.max(MIN_PERIOD);
            let earliest = began + MIN_PERIOD;
            if Instant::now() < earliest {
                tokio::time::sleep_until(earliest).await;
            }
        }
    }

    /// Returns the time until the next cycle if no event arrives.
    fn period(&self) -> Duration {
        let loop_wait = self.executor.settings.dynamic.loop_wait;
        if self.is_following {
            loop_wait + loop_wait / FOLLOWER_DELAY
        } else {
            loop_wait.min(self.executor.renewal_period())
        }
    }

    /// Runs one cycle. Returns when the next one is due, if that is earlier than usual.
    async fn cycle(&mut self, is_leaving: bool) -> Option<Duration> {
        let executor = &mut self.executor;
        executor.is_leaving = is_leaving;
        executor.retry.begin();
        let reload = executor.shared.take_reload();
        let has_reloaded = executor.settings.finish_reload(&executor.ports, &mut executor.jobs);
        if let Some(scope) = reload {
            executor.settings.reload(scope, &executor.ports, &mut executor.jobs);
        }
        if has_reloaded || reload.is_some() {
            // The guard may have been switched on or off.
            executor.lease.wake_guard_thread();
        }
        if executor.jobs.has_checkpoint_failed().await {
            self.memory.promotion.is_checkpoint_ordered = false;
        }
        // Collect the task before probing the server: the probe must show the effects of a task that has ended.
        let ended = executor.jobs.ended_task().await;
        ended.iter().for_each(|ended| executor.forget_copies(&ended.task));
        let began = Instant::now();
        let (mut view, mut instance) = executor.observe().await;
        // The agent was suspended, and another member may have led between the snapshot and the probe.
        if matches!(view, Snapshot::Read(_)) && began.elapsed() >= executor.settings.dynamic.ttl {
            (view, instance) = executor.observe().await;
        }
        // The probe's durations count up to this moment.
        let (now_ms, wall_ms) = (as_ms(self.began.elapsed()), executor.ports.clock.now_ms());
        if instance.is_postmaster_alive && instance.is_primary() != Some(false) {
            instance.commits = executor.shared.read(|state| state.commits.clone());
        }
        executor.shared.publish_observed_role(&instance);
        if let Snapshot::Read(view) = &view {
            executor.settings.apply_changes(view, &executor.ports, &mut executor.jobs);
        }
        let (settings, fence) = (executor.settings.dynamic.clone(), executor.fence());
        let mut seen = Observation {
            now_ms,
            wall_ms,
            node: executor.settings.node.clone(),
            view,
            instance,
            backup: executor.shared.read(|state| state.backup.clone()),
            leads_until_ms: None,
            awaits_dcs_until_ms: None,
            last_renewal: None,
            fenced: fence.as_ref().map(|epoch| epoch.leader.clone()),
            other_site: None,
            served_ago_ms: executor.witnesses.as_ref().and_then(|witnesses| witnesses.served_ago_ms()),
            handover: Handover::default(),
            task: running_task(executor, self.began),
            ended,
            requests: executor.requests.pending(),
            failsafe: executor.failsafe_members(),
            failsafe_peer: None,
            watchdog: executor.watchdog.status_with_guard(&settings, executor.lease.guard()),
            settings,
            is_leaving,
            done: StepOutcomes::default(),
        };
        executor.witnesses.iter().for_each(|witnesses| witnesses.observe(&seen));
        executor.shared.sites.observe(&seen, &self.memory, began);
        let decision = self.decide_with_witnesses(&mut seen).await;
        self.publish_state(&seen, &decision).await;
        self.left_commits.observe(&seen, &self.executor.ports);
        self.executor.requests.report_successes();
        let recheck = self.executor.report_detachment(&seen, fence).await;
        recheck.or(decision.wake_after_ms.map(Duration::from_millis))
    }

    /// Tells the witnesses at once of a new task and of other voters, because the next cycle may be `loop_wait` away.
    async fn decide_with_witnesses(&mut self, seen: &mut Observation) -> Decision {
        let voters = |seen: &Observation| seen.view().map(|view| view.sync.voters.clone());
        let (voters_before, had_task) = (voters(seen), seen.task.is_some());
        let decision = self.decide_and_execute(seen).await;
        let task = running_task(&self.executor, self.began);
        if let Some(witnesses) = &self.executor.witnesses
            && ((task.is_some() && !had_task) || voters(seen) != voters_before)
        {
            witnesses.observe(&Observation { task, ..seen.clone() });
        }
        decision
    }

    /// Decides again as long as the rules ask for the outcome of their steps. Returns the last decision.
    async fn decide_and_execute(&mut self, seen: &mut Observation) -> Decision {
        let mut decision = self.decide(seen);
        let mut rounds = 1;
        loop {
            let has_failed = self.executor.execute(seen, &decision.steps).await;
            seen.ended = None;
            self.executor.requests.forget_answered(self.memory.restart.reply);
            seen.requests = self.executor.requests.pending();
            if !(decision.again || has_failed) || rounds >= MAX_DECISIONS || self.executor.ended.is_some() {
                break;
            }
            rounds += 1;
            decision = self.decide(seen);
        }
        if rounds >= MAX_DECISIONS {
            error!(rule = decision.rule, "a cycle did not end; please report it as a BUG");
        }
        decision
    }

    /// Updates what time, other tasks and the steps have changed in the observation, and makes one decision.
    fn decide(&mut self, seen: &mut Observation) -> Decision {
        seen.advance_to(self.to_ms(Instant::now()));
        let shared = &self.executor.shared;
        seen.failsafe_peer = shared.read(|state| state.failsafe_request.clone()).map(|(request, at)| FailsafePeer {
            name: request.name,
            conn_url: request.conn_url,
            api_url: request.api_url,
            slots: request.slots,
            ttl_ms: request.ttl.map(|seconds| seconds.saturating_mul(1000)),
            at_ms: self.to_ms(at),
        });
        seen.other_site = shared.sites.contact();
        seen.leads_until_ms = self.executor.lease.leads_until().map(|until| self.to_ms(until));
        seen.awaits_dcs_until_ms = self.executor.awaits_dcs_until().map(|until| self.to_ms(until));
        seen.handover = self.executor.witnesses.as_ref().map(|witnesses| witnesses.handover()).unwrap_or_default();
        seen.last_renewal = self
            .executor
            .ports
            .dcs
            .last_renewal()
            .map(|last| LastRenewal { leader: last.leader, noticed_ms: self.to_ms(last.noticed_at) });
        seen.task = running_task(&self.executor, self.began);
        let mut decision = match &self.rules {
            Some(rules) => rules(seen, &self.memory),
            None => ha::decide(seen, &self.memory),
        };
        self.log.write(seen, &decision);
        // Tests with other rules keep their own log.
        if self.rules.is_none() {
            shared.record(seen, &self.memory, &decision);
            for finding in ha::check(seen, &decision) {
                error!("{}; please report it as a BUG", finding.0);
                debug_assert!(false, "{}", finding.0);
            }
        }
        self.memory = std::mem::take(&mut decision.memory);
        shared.sites.note_decision(&decision.reason, &self.memory);
        // Publish this now: an operator who gets the reply may read the status at once.
        shared.update(|state| {
            state.scheduled_restart.clone_from(&self.memory.restart.scheduled);
            state.refusal.clone_from(&self.memory.switchover.refusal);
        });
        decision
    }

    fn to_ms(&self, at: Instant) -> u64 {
        as_ms(at.saturating_duration_since(self.began))
    }

    /// Lets the next agent know whether this member has created the timeline of its data.
    fn note_created_timeline(&self, seen: &Observation) {
        let (cluster, me) = (&self.memory.cluster, &seen.node.name);
        let own = cluster.timeline_owner.as_ref().filter(|(_, owner)| owner == me).map(|(timeline, _)| *timeline);
        let created = seen.instance.system_id.clone().zip(own).or_else(|| cluster.created_before_start.clone());
        self.executor.shared.update(|state| state.member_urls.set_created(me, created.as_ref()));
    }

    /// Publishes the state after the cycle, and disarms the deadline of a member that cannot be a primary.
    async fn publish_state(&mut self, seen: &Observation, decision: &Decision) {
        let largest_ttl = Duration::from_millis(self.memory.cluster.largest_ttl.ttl_ms);
        self.executor.settings.cache_dynamic(largest_ttl, &self.executor.ports);
        self.note_created_timeline(seen);
        self.executor.store_member_urls();
        let executor = &self.executor;
        let (settings, node) = (&executor.settings.dynamic, &executor.settings.node);
        let leader = seen.view().and_then(ClusterView::leader_name);
        self.is_following = executor.jobs.task().is_none() && leader.is_some_and(|leader| *leader != node.name);
        let start_timeout_ms = as_ms(settings.primary_start_timeout);
        let unable_from = self.memory.leader_health.unavailable_from_ms(start_timeout_ms);
        let unable_from = unable_from.and_then(|ms| self.began.checked_add(Duration::from_millis(ms)));
        let (absent, fast_failover) = (self.absent(seen), executor.witnesses.as_ref().and_then(|it| it.report()));
        let watchdog_works = executor.watchdog.works(settings, executor.lease.leads() && !settings.pause);
        let awaits_upstream = seen.instance.monitor.as_ref().is_some_and(Monitor::awaits_upstream);
        executor.shared.update(|state| {
            state.unable_from = unable_from;
            state.config_version = executor.settings.version;
            state.is_reconfiguring = executor.settings.is_reading || executor.jobs.is_reconfiguring();
            state.node = node.clone();
            if *state.settings != *settings {
                state.longest_ttl = state.longest_ttl.max(settings.ttl);
                state.settings = Arc::new(settings.clone());
            }
            state.instance = seen.instance.clone();
            state.role = self.memory.role.unwrap_or(Role::Uninitialized);
            state.last_decision = (decision.rule, self.log.status().to_owned());
            state.advice = decision.reason.advice();
            state.absent = absent;
            state.fast_failover = fast_failover;
            state.wal_on_disk = ha::wal_on_disk(seen, &self.memory);
            state.connecting_since = self.memory.stream.connecting_since.filter(|_| awaits_upstream);
            state.are_names_overridden = ha::are_names_overridden(&self.memory, seen.now_ms);
            state.namesakes = self.memory.sync.namesakes.keys().cloned().collect();
            state.is_watchdog_unusable = seen.watchdog == ha::Watchdog::Unusable;
            state.watchdog_works = watchdog_works;
        });
        // The steps of this cycle may have taken or released the leader key.
        executor.shared.publish_role(seen.instance.is_primary());
        if settings.pause || !self.may_lead(seen) {
            executor.disarm(seen).await;
        }
        if self.is_following {
            self.executor.probe_suspects(seen);
        }
    }

    /// The absent members for which this leader keeps a replication slot, by slot, and when it last saw each one.
    fn absent(&self, seen: &Observation) -> BTreeMap<String, i64> {
        let Some(view) = seen.view().filter(|_| self.executor.lease.leads()) else { return BTreeMap::new() };
        let is_absent = |slot: &str| view.members.iter().all(|member| member.name.slot_name() != slot);
        let last_seen = self.memory.slots.last_seen_ms.iter().filter(|(slot, _)| is_absent(slot));
        let at = |ms: u64| {
            let ago = i64::try_from(seen.now_ms.saturating_sub(ms)).unwrap_or(i64::MAX);
            seen.wall_ms.saturating_sub(ago) / 1000
        };
        last_seen.map(|(slot, ms)| (slot.clone(), at(*ms))).collect()
    }

    /// Whether the local server is a primary or may become one before the next cycle. A standby that is starting, or
    /// serves readers while the DCS is unreachable, need not be stopped when the lease ends.
    fn may_lead(&self, seen: &Observation) -> bool {
        let is_standby = seen.instance.is_recovery_configured;
        let may_become = self.executor.jobs.task().is_some_and(|running| running.task.may_create_primary(is_standby));
        let was = matches!(self.memory.role, Some(Role::Primary | Role::Promoted));
        let instance = &seen.instance;
        let unknown = instance.is_postmaster_unknown
            || (instance.is_postmaster_alive && (was || !instance.is_recovery_configured));
        may_become || instance.is_promoting || instance.is_primary().unwrap_or(unknown)
    }
}
