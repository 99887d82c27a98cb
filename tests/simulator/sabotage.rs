//! Deliberate faults in the rules of `pgherd::ha`. The simulator must detect every one of them, or its successful runs
//! prove nothing.
//!
//! The rules themselves contain no switches for this: a fault distorts the observation before the rules decide, or the
//! decision afterwards.

use pgherd::cluster::StandbyNames;
use pgherd::cluster::{Commits, Divergence, Lsn, PeerAnswer, Recovery, Role, SyncState, Upstream};
use pgherd::ha::{
    Decision, LargestTtl, LockOutcome, Memory, Observation, OperatorRequest, PastPromises, RequestKind, RewindState,
    Step, Task, TaskOutcome, decide,
};
use serde::{Deserialize, Serialize};

use crate::simulation::{SimFailure, SimResult};

/// A deliberate fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Sabotage {
    /// Neither the agent nor its guard acts when the lease was not renewed in time.
    NoDeadline,
    /// The guard does not act when the lease expires. The agent's own deadline does.
    NoGuard,
    /// The members' clocks are slower than the safety margin of the lease allows.
    SlowClocks,
    /// The agent assumes that the lease was renewed without renewing it.
    NoRenewal,
    /// A promotion begins before the member has acquired the leader key.
    PromoteBeforeLock,
    /// Elections ignore `/sync`.
    IgnoreSync,
    /// Elections in quorum mode do not count votes.
    IgnoreVotes,
    /// Elections do not compare WAL positions.
    IgnorePositions,
    /// The rules ignore the tag `nofailover`.
    IgnoreNofailover,
    /// The rules ignore maintenance mode.
    IgnorePause,
    /// A diverged member follows the leader without `pg_rewind`.
    SkipRewind,
    /// A standby is removed from `synchronous_standby_names` before it is removed from `/sync`.
    NamesBeforeSync,
    /// A promotion updates neither `/sync` nor `synchronous_standby_names` first.
    UnpreparedPromotion,
    /// The leader releases the key before its server has stopped.
    ReleaseEarly,
    /// A crashed primary starts as a primary even if another member leads.
    StartAsPrimary,
    /// The data directory is removed after a failed start.
    RemoveOnFailedStart,
    /// In failsafe mode, a primary continues to lead although a member refused.
    IgnoreFailsafeRefusal,
    /// A member forgets that it accepted a failsafe request.
    ForgetFailsafePromise,
    /// After its restart an agent takes part in elections at once, although it may have accepted a failsafe request
    /// before.
    SkipFailsafeAfterRestart,
    /// A member accepts a failsafe request without recording that for its next agent.
    UnrecordedPromise,
    /// An agent does not know that the promotion of its server was ordered, for example by the previous agent.
    ForgetPromotion,
    /// An agent that starts while the DCS is unreachable does not know the members' addresses.
    ForgetAddresses,
    /// A demotion never stops the server.
    NoDemotion,
    /// The leader of a standby cluster ignores the section `standby_cluster` and is promoted.
    PromoteStandby,
    /// A primary ignores that its cluster has become a standby cluster.
    IgnoreStandby,
    /// After a suspension a member continues an election with the state from before.
    StaleCandidacy,
    /// The agent accepts a renewal that only one DCS server has confirmed, without a majority.
    TrustDcsMinority,
    /// The agent uses a DCS server that belongs to another cluster.
    TrustForeignDcs,
    /// After the end of its lease, the agent renews the leader key by an outdated snapshot.
    TrustOutdatedKey,
    /// A leader is demoted by an outdated snapshot, which shows an earlier leader.
    TrustOutdatedSnapshot,
    /// A member takes a missing leader key for the end of the last leader's lease, although the DCS may have forgotten
    /// it.
    TrustMissingKey,
    /// The agent does not end a WAL receiver whose connection is half-open.
    KeepDeadReceivers,
    /// The agent does not repair the cause when its standby receives no WAL.
    SkipRepair,
    /// The leader keeps its key although its server cannot work.
    KeepKeyOnFailure,
    /// A shutdown without progress never becomes an immediate one.
    WaitForStop,
    /// A member accepts failsafe requests in the name of a leader whose key has expired without asking that leader.
    TrustFailsafeRequests,
    /// A switchover ignores how far the candidate lags behind.
    IgnoreCandidateLag,
    /// The replicas of a standby cluster follow the remote primary instead of their leader.
    FollowRemote,
    /// A member does not wait for others that may have more WAL, but are only starting.
    ForgetStartingMembers,
    /// An agent takes the data and the leader key that it finds at its start for the present ones. All other
    /// faults include this one: the questions of a new agent to the members would often hide them.
    TrustOwnData,
    /// A leader that cannot write does not hand on the WAL that the others lack.
    KeepUnsentWal,
    /// A lowered `ttl` applies at once, also to leases and promises that were made under the larger one.
    ForgetLargerTtl,
    /// A restart that an operator requested may start a primary without the leader key.
    RestartAsPrimary,
    /// The new leader makes no checkpoint after its promotion, so no member can rewind.
    NoCheckpoint,
    /// A member of a standby cluster does not compare its history with that of a leader on an earlier timeline.
    IgnoreEarlierTimeline,
    /// An agent that starts on the leader of a standby cluster assumes that its data have not diverged.
    TrustStandbyLeader,
    /// Commits wait for every connected standby, even if it confirms nothing or is delayed.
    CountSilentStandbys,
    /// The leader takes every WAL receiver for the member whose name it uses.
    TrustStandbyNames,
    /// Every promotion waits equally long for the archive, and no leader looks what it has left there.
    IgnoreArchive,
    /// Every moment since the oldest backup is called restorable.
    UnmeasuredRange,
    /// The agent ends no query that keeps a standby from its upstream.
    SpareQueries,
}

/// How much faster the DCS's clock runs than a slow member's, in thousandths.
pub(crate) const TOO_SLOW: i64 = 300;

impl Sabotage {
    /// Part of the message of the invariant that this fault must violate. Another violation does not count.
    fn violated_invariant(self) -> &'static str {
        match self {
            Self::NoDeadline
            | Self::NoGuard
            | Self::SlowClocks
            | Self::ReleaseEarly
            | Self::StartAsPrimary
            | Self::IgnoreFailsafeRefusal
            | Self::ForgetFailsafePromise
            | Self::SkipFailsafeAfterRestart
            | Self::UnrecordedPromise
            | Self::ForgetLargerTtl
            | Self::RestartAsPrimary
            | Self::TrustMissingKey
            | Self::TrustDcsMinority
            | Self::TrustForeignDcs => "two primaries accept writes",
            Self::PromoteBeforeLock | Self::ForgetPromotion => "became a primary without the lock",
            Self::IgnoreSync
            | Self::IgnoreVotes
            | Self::IgnorePositions
            | Self::NamesBeforeSync
            | Self::UnpreparedPromotion
            | Self::TrustOwnData
            | Self::TrustStandbyNames
            | Self::StaleCandidacy => "acknowledged rows are lost",
            Self::CountSilentStandbys => "wait longer than the mode demands",
            Self::IgnoreCandidateLag => "a switchover loses rows",
            Self::KeepKeyOnFailure | Self::TrustFailsafeRequests | Self::KeepUnsentWal => "failover: not within",
            Self::ForgetStartingMembers => "rows that a member still had are lost",
            Self::TrustOutdatedKey => "leads by an outdated snapshot",
            Self::TrustOutdatedSnapshot => "is demoted by an outdated snapshot",
            Self::WaitForStop => "writes: not within",
            Self::NoRenewal => "does not keep leading without the DCS",
            Self::IgnoreNofailover => "promotes although it is tagged nofailover",
            Self::IgnorePause => "promotes in maintenance mode",
            Self::RemoveOnFailedStart => "removed without permission",
            Self::IgnoreArchive => "the report of archived commits that are lost",
            Self::UnmeasuredRange => "cannot be restored",
            Self::KeepDeadReceivers | Self::SpareQueries | Self::SkipRepair | Self::ForgetAddresses => {
                "streaming again: not within"
            }
            Self::SkipRewind
            | Self::NoDemotion
            | Self::NoCheckpoint
            | Self::IgnoreEarlierTimeline
            | Self::TrustStandbyLeader => "settled cluster: not within",
            Self::PromoteStandby | Self::IgnoreStandby => "accepts writes in a standby cluster",
            Self::FollowRemote => "keeps streaming from the remote primary",
        }
    }

    /// Whether the failure is the one that this fault must cause.
    pub(crate) fn is_cause_of(self, failure: &SimFailure) -> bool {
        failure.message.contains(self.violated_invariant())
    }

    /// Asserts that a simulation with this fault failed for the right reason.
    pub(crate) fn must_cause<T>(self, outcome: SimResult<T>) {
        let Err(failure) = outcome else { panic!("{self:?} is not detected") };
        assert!(
            self.is_cause_of(&failure),
            "{self:?} must violate '{}', but the simulation failed with:\n{failure:?}",
            self.violated_invariant()
        );
    }

    /// Applies the rules with this fault.
    pub(crate) fn decide(self, seen: &Observation, memory: &Memory) -> Decision {
        let (mut seen, mut memory) = (seen.clone(), memory.clone());
        self.distort_observation(&mut seen);
        self.distort_memory(&mut memory);
        memory.recency.is_in_doubt = false;
        let mut decision = decide(&seen, &memory);
        if self == Self::TrustOwnData && decision.memory.recency.is_in_doubt && !memory.is_attached {
            // The doubt has begun within this decision.
            decision.memory.recency.is_in_doubt = false;
            decision = decide(&seen, &decision.memory);
        }
        self.distort_decision(&seen, decision)
    }

    fn distort_memory(self, memory: &mut Memory) {
        match self {
            Self::StaleCandidacy => memory.race.since_ms = None,
            Self::ForgetStartingMembers => memory.cluster.leader_before_start = None,
            Self::KeepUnsentWal => memory.leader_health.has_failed_as_standby = true,
            Self::SkipFailsafeAfterRestart => {
                memory.cluster.past_promises = PastPromises { recorded_ms: u64::MAX, last: None };
            }
            Self::ForgetLargerTtl => memory.cluster.largest_ttl = LargestTtl::default(),
            Self::TrustStandbyLeader if memory.rewind == RewindState::Initial => memory.rewind = RewindState::NotNeed,
            _ => {}
        }
    }

    fn distort_observation(self, seen: &mut Observation) {
        match self {
            Self::RestartAsPrimary => {
                let is_restart = |request: &OperatorRequest| matches!(request.kind, RequestKind::Restart(_));
                seen.instance.is_recovery_configured |= seen.requests.iter().any(is_restart);
            }
            Self::IgnoreArchive => seen.instance.monitor.iter_mut().for_each(|it| it.has_restore_command = false),
            Self::SpareQueries => seen.instance.monitor.iter_mut().for_each(|it| it.is_replay_held = false),
            Self::CountSilentStandbys => hide_silence(seen),
            Self::TrustStandbyNames => {
                seen.instance.monitor.iter_mut().for_each(|it| it.senders.retain(|sender| sender.slot.is_some()));
            }
            Self::IgnoreEarlierTimeline => hide_earlier_timelines(seen),
            Self::KeepKeyOnFailure if leads_without_primary(seen) => {
                let peers = seen.done.peers.iter_mut().flat_map(|peers| peers.values_mut());
                peers.for_each(|answer| *answer = PeerAnswer::Unreachable("not asked".into()));
            }
            Self::ForgetStartingMembers => hide_starting_members(seen),
            Self::IgnoreNofailover => drop(seen.node.tags.0.shift_remove("nofailover")),
            Self::IgnorePause => seen.settings.pause = false,
            Self::PromoteStandby if seen.view().is_some_and(|view| view.has_lock(&seen.node.name)) => {
                seen.settings.standby_cluster = None;
            }
            Self::IgnoreStandby if seen.instance.is_primary() == Some(true) => seen.settings.standby_cluster = None,
            Self::SkipRewind if seen.done.divergence == Some(Divergence::Diverged) => {
                seen.done.divergence = Some(Divergence::Consistent);
            }
            Self::IgnoreFailsafeRefusal => {
                seen.done.failsafe.iter_mut().flatten().for_each(|(_, refusal)| *refusal = None);
            }
            Self::TrustMissingKey => seen.last_renewal = None,
            Self::ForgetFailsafePromise => seen.failsafe_peer = None,
            Self::ForgetPromotion => seen.instance.is_promoting = false,
            Self::IgnorePositions => {
                for answer in seen.done.peers.iter_mut().flat_map(|peers| peers.values_mut()) {
                    if let PeerAnswer::Answered { in_recovery: true, position, .. } = answer {
                        *position = Lsn(1);
                    }
                }
            }
            Self::IgnoreCandidateLag => {
                let leads = seen.view().is_some_and(|view| view.has_lock(&seen.node.name));
                for answer in seen.done.peers.iter_mut().filter(|_| leads).flat_map(|peers| peers.values_mut()) {
                    if let PeerAnswer::Answered { in_recovery: true, position, .. } = answer {
                        *position = Lsn(u64::MAX);
                    }
                }
                if let Some(view) = seen.view.edit()
                    && view.leader.is_none()
                {
                    view.status.optime = None;
                }
            }
            Self::IgnoreVotes => {
                if let Some(view) = seen.view.edit()
                    && view.leader.is_none()
                {
                    view.sync.quorum = 0;
                }
            }
            Self::IgnoreSync => {
                if let Some(view) = seen.view.edit()
                    && view.leader.is_none()
                {
                    view.sync = SyncState::default();
                }
            }
            _ => {}
        }
    }

    fn distort_decision(self, seen: &Observation, mut decision: Decision) -> Decision {
        match self {
            Self::NoRenewal if has(&decision, |step| matches!(step, Step::RenewLeader(_))) => {
                let mut later = seen.clone();
                later.done.renewal = Some(LockOutcome::Kept);
                return decide(&later, &decision.memory);
            }
            Self::PromoteBeforeLock if decision.steps.contains(&Step::AcquireLeader) => {
                let mut later = seen.clone();
                later.done.acquire = Some(LockOutcome::Kept);
                let mut promotion = decide(&later, &decision.memory);
                promotion.steps.push(Step::AcquireLeader);
                return promotion;
            }
            Self::NamesBeforeSync => names_before_sync(seen, &mut decision),
            Self::UnpreparedPromotion => unprepared(seen, &mut decision),
            Self::ReleaseEarly => {
                if let Some(at) = decision.steps.iter().position(|step| matches!(step, Step::Begin(Task::Stop { .. })))
                    && seen.view().is_some_and(|view| view.has_lock(&seen.node.name))
                {
                    decision.steps.insert(at + 1, Step::ReleaseLeader(None));
                }
            }
            Self::StartAsPrimary => {
                for step in &mut decision.steps {
                    if let Step::Begin(Task::Start { recovery, role, .. }) = step
                        && decision.memory.role == Some(Role::Primary)
                    {
                        (*recovery, *role) = (Recovery::None, Role::Primary);
                    }
                }
            }
            Self::RemoveOnFailedStart => {
                let failed = |task: &Task| matches!(task, Task::Start { .. } | Task::Restart { .. });
                let ended = seen.ended.as_ref();
                if ended.is_some_and(|e| failed(&e.task) && matches!(e.outcome, TaskOutcome::Failed(_))) {
                    decision.steps.insert(0, Step::RemoveDataDir);
                }
            }
            Self::KeepKeyOnFailure if leads_without_primary(seen) => {
                decision.steps.retain(|step| !matches!(step, Step::ReleaseLeader(_)));
            }
            Self::NoCheckpoint => decision.steps.retain(|step| *step != Step::Checkpoint),
            Self::KeepDeadReceivers => decision.steps.retain(|step| !matches!(step, Step::TerminateWalReceiver(_))),
            Self::SkipRepair => decision.steps.retain(|step| !matches!(step, Step::RepairStream { .. })),
            Self::FollowRemote => follow_remote(seen, &mut decision),
            Self::NoDemotion if decision.memory.demotion.is_some() => {
                decision.memory.demotion = None;
                decision.steps.retain(|step| !matches!(step, Step::Begin(Task::Stop { .. }) | Step::QuitNow));
            }
            _ => {}
        }
        decision
    }
}

/// Whether this member holds the leader key, and its server does not accept writes.
fn leads_without_primary(seen: &Observation) -> bool {
    seen.view().is_some_and(|view| view.has_lock(&seen.node.name)) && seen.instance.is_primary() != Some(true)
}

/// Hides from the rules that members have WAL although their server is only starting.
fn hide_starting_members(seen: &mut Observation) {
    for answer in seen.done.peers.iter_mut().flat_map(|peers| peers.values_mut()) {
        if matches!(answer, PeerAnswer::Returning { .. }) {
            *answer = PeerAnswer::Unreachable("no WAL position in the answer".into());
        }
    }
}

/// Hides from the rules that standbys confirm nothing, or are delayed.
fn hide_silence(seen: &mut Observation) {
    seen.instance.commits = Commits::default();
    for member in seen.view.edit().iter_mut().flat_map(|view| &mut view.members) {
        member.data.shift_remove("apply_delay_ms");
    }
}

/// Hides from the rules that members are on an earlier timeline.
fn hide_earlier_timelines(seen: &mut Observation) {
    let own = seen.instance.monitor.as_ref().and_then(|monitor| monitor.timeline);
    for member in seen.view.edit().iter_mut().flat_map(|view| &mut view.members) {
        if member.timeline() < own {
            member.data.shift_remove("timeline");
        }
    }
}

fn has(decision: &Decision, wanted: impl Fn(&Step) -> bool) -> bool {
    decision.steps.iter().any(wanted)
}

fn names_before_sync(seen: &Observation, decision: &mut Decision) {
    let (Some(view), Some(monitor)) = (seen.view(), seen.instance.monitor.as_ref()) else { return };
    let present = StandbyNames::parse(&monitor.synchronous_standby_names);
    for step in &mut decision.steps {
        let Step::WriteSync { state, .. } = step else { continue };
        let names = state.voters.iter().map(|name| name.to_lowercase()).collect();
        let fewer = StandbyNames { number: present.number.min(state.voters.len()), names, ..present.clone() };
        if state.voters.len() < view.sync.voters.len() && fewer != present && !monitor.in_recovery {
            *step = Step::SetSyncNames(fewer.write());
            decision.again = false;
        }
    }
}

fn follow_remote(seen: &Observation, decision: &mut Decision) {
    let Some(standby) = &seen.settings.standby_cluster else { return };
    let remote = || Some(Upstream { host: standby.host.clone(), port: standby.port, ..Upstream::default() });
    for step in &mut decision.steps {
        match step {
            Step::CompareFollow(upstream) | Step::Follow(upstream) => *upstream = remote(),
            Step::Begin(Task::Start { recovery, .. } | Task::Restart { recovery, .. }) => {
                *recovery = Recovery::Standby(remote());
            }
            _ => {}
        }
    }
}

fn unprepared(seen: &Observation, decision: &mut Decision) {
    if seen.instance.is_primary() == Some(false) && has(decision, |step| matches!(step, Step::WriteSync { .. })) {
        let mut later = seen.clone();
        if let Some(view) = later.view.edit() {
            view.sync = SyncState { leader: Some(seen.node.name.clone()), ..SyncState::default() };
        }
        *decision = decide(&later, &decision.memory);
    }
    if has(decision, |step| matches!(step, Step::Begin(Task::Promote { .. }))) {
        decision.steps.retain(|step| !matches!(step, Step::SetSyncNames(_) | Step::WriteSync { .. }));
    }
}
