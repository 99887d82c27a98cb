//! The state of one decision while the rules run: the observation, the new memory, the steps so far.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use pgherd_cluster::{
    Callback, ClusterView, InstanceState, Lsn, Member, MemberName, MemberReport, Monitor, PeerAnswer, Role, Status,
    SyncState, Timeline, UnfinishedJob, Upstream, UpstreamSlot,
};
use pgherd_config::Dynamic;

use super::decision::{Level, Note, Step, Task, Verdict};
use super::memory::{Memory, RewindState};
use super::observation::{FailsafePeer, LockOutcome, Observation, StepOutcomes};
use super::reason::Reason;
use super::sites;

/// The result of a rule or of a part of one. `Break` decides the cycle, `Continue` leaves the decision to the next
/// rule. So `?` after a call returns if that call has decided.
pub(super) type RuleResult = ControlFlow<Flow>;

/// This rule does not apply.
pub(super) const PASS: RuleResult = ControlFlow::Continue(());

/// How the cycle continues after a rule has decided.
#[derive(Debug)]
pub(super) enum Flow {
    /// The cycle ends.
    End(Reason),
    /// The steps are executed, and the rules run again with their outcomes.
    NeedOutcome(Reason),
}

impl Flow {
    /// Ends the cycle with this reason.
    pub(super) fn end(reason: impl Into<Reason>) -> RuleResult {
        ControlFlow::Break(Self::End(reason.into()))
    }

    /// Runs the rules again after the ordered steps. `what` completes the status line "asking …".
    pub(super) fn ask(what: &str) -> RuleResult {
        ControlFlow::Break(Self::NeedOutcome(Reason::Asking { what: what.to_owned() }))
    }
}

pub(super) struct Context<'a> {
    pub(super) seen: &'a Observation,
    pub(super) memory: Memory,
    pub(super) steps: Vec<Step>,
    pub(super) notes: Vec<Note>,
    pub(super) verdicts: Vec<Verdict>,
    pub(super) wake_after_ms: Option<u64>,
    /// This member holds the leader key and leaves it to expire.
    pub(super) leaves_key: bool,
}

impl<'a> Context<'a> {
    pub(super) fn new(seen: &'a Observation, memory: &Memory) -> Self {
        Self {
            seen,
            memory: memory.clone(),
            steps: Vec::new(),
            notes: Vec::new(),
            verdicts: Vec::new(),
            wake_after_ms: None,
            leaves_key: false,
        }
    }

    // ---- what is seen ----

    pub(super) fn me(&self) -> &'a MemberName {
        &self.seen.node.name
    }

    pub(super) fn view(&self) -> Option<&'a ClusterView> {
        self.seen.view()
    }

    pub(super) fn settings(&self) -> &'a Dynamic {
        &self.seen.settings
    }

    pub(super) fn instance(&self) -> &'a InstanceState {
        &self.seen.instance
    }

    pub(super) fn monitor(&self) -> Option<&'a Monitor> {
        self.seen.instance.monitor.as_ref()
    }

    pub(super) fn done(&self) -> &'a StepOutcomes {
        &self.seen.done
    }

    pub(super) fn is_paused(&self) -> bool {
        self.settings().pause
    }

    pub(super) fn in_standby_cluster(&self) -> bool {
        self.settings().is_standby_cluster()
    }

    pub(super) fn now(&self) -> u64 {
        self.seen.now_ms
    }

    pub(super) fn role(&self) -> Option<Role> {
        self.memory.role
    }

    /// Whether this member holds the leader key, by the snapshot or because it created the key in this cycle.
    pub(super) fn has_lock(&self) -> bool {
        self.done().acquire == Some(LockOutcome::Kept) || self.view().is_some_and(|view| view.has_lock(self.me()))
    }

    /// Whether the leader key names this standby although another member has led since. Either this agent has seen it,
    /// and has not raced for the key within the last `ttl`: then the DCS was restored from an old copy. Or it has not
    /// seen it, see [`Self::was_replaced`].
    pub(super) fn has_outdated_key(&self) -> bool {
        let (cluster, race) = (&self.memory.cluster, &self.memory.race);
        let has_raced = race.has_won || race.since_ms.is_some();
        let led_last = cluster.former_leader.as_ref().is_none_or(|last| last == self.me());
        let is_outdated = (!has_raced && !led_last) || self.was_replaced();
        self.has_lock() && is_outdated && !self.is_primary() && !self.in_standby_cluster()
    }

    /// Whether `/sync` names another leader, although this member was the primary and has not raced since. A leader
    /// writes its name there before its first commit, one that runs Patroni in quorum mode soon after. So this host was
    /// suspended during a renewal while another member led, and the renewal has created the missing leader key again.
    fn was_replaced(&self) -> bool {
        let has_led = self.has_created_timeline() && self.memory.race.since_ms.is_none();
        has_led && self.is_sync_active() && self.view().is_some_and(|view| !view.sync.is_leader(self.me()))
    }

    /// Whether this member has created the timeline of its WAL.
    pub(super) fn has_created_timeline(&self) -> bool {
        self.memory.cluster.timeline_owner.as_ref().is_some_and(|(_, owner)| owner == self.me())
    }

    /// The leader, if that is another member.
    pub(super) fn other_leader(&self) -> Option<&'a MemberName> {
        self.view()?.leader_name().filter(|leader| *leader != self.me())
    }

    /// Whether synchronous replication is on; always off in a standby cluster.
    pub(super) fn is_sync_mode(&self) -> bool {
        self.settings().is_synchronous() && !self.in_standby_cluster()
    }

    /// Whether `/sync` restricts who may be elected. That is so even when synchronous mode was just switched off:
    /// commits that were acknowledged before must survive until a primary has deleted the document.
    pub(super) fn is_sync_active(&self) -> bool {
        !self.in_standby_cluster() && self.view().is_some_and(|view| !view.sync.is_empty())
    }

    /// Whether an election needs votes: in quorum mode, and while `/sync` still has a quorum.
    pub(super) fn is_quorum_active(&self) -> bool {
        self.view().is_some_and(|view| {
            !view.sync.is_empty()
                && (self.settings().is_quorum() || (!self.in_standby_cluster() && view.sync.quorum > 0))
        })
    }

    /// `/sync` as it was before this member was elected, if the release of the leader key restores it: while the server
    /// here has not become a primary, the members that were eligible before still have every acknowledged commit.
    pub(super) fn restorable_sync(&self) -> Option<&SyncState> {
        let before = self.memory.sync.before_election.as_ref()?;
        let is_changed = self.view().is_some_and(|view| view.sync.is_leader(self.me()));
        (is_changed && self.is_sync_mode() && self.has_stayed_standby()).then_some(before)
    }

    /// Whether the server is certain to have been a standby since its last start.
    fn has_stayed_standby(&self) -> bool {
        const IN_RECOVERY: [&str; 2] = ["in archive recovery", "shut down in recovery"];
        match (self.monitor(), &self.instance().control) {
            (Some(monitor), _) => monitor.in_recovery,
            (None, Some(control)) => IN_RECOVERY.contains(&control.cluster_state.as_str()),
            (None, None) => false,
        }
    }

    /// The primary without the DCS to which this member has given a promise that is still valid. A primary gives no
    /// promises.
    pub(super) fn promised_leader(&self) -> Option<&'a FailsafePeer> {
        let leader = self.seen.failsafe_peer.as_ref()?;
        (leader.is_promised(self.seen) && !self.is_primary()).then_some(leader)
    }

    /// Whether the local server is out of recovery. When it does not respond, the postmaster and the last known role
    /// decide.
    pub(super) fn is_primary(&self) -> bool {
        match self.instance().is_primary() {
            Some(is_primary) => is_primary,
            None => self.instance().is_postmaster_alive && self.role() == Some(Role::Primary),
        }
    }

    pub(super) fn is_alive(&self) -> bool {
        self.instance().is_postmaster_alive
    }

    /// Whether the postmaster runs but does not accept connections yet.
    pub(super) fn is_starting(&self) -> bool {
        self.is_alive()
            && !self.instance().accepts_connections
            && self.instance().state.is_some_and(|state| state.is_starting())
    }

    /// The WAL position of the local server, if it is known.
    pub(super) fn position(&self) -> Option<Lsn> {
        self.monitor().map(Monitor::position)
    }

    /// The timeline of the local server, if it is known.
    pub(super) fn timeline(&self) -> Option<Timeline> {
        self.monitor()?.timeline
    }

    /// Whether a restore to an earlier point in time has discarded this WAL.
    pub(super) fn was_discarded(&self, timeline: Option<Timeline>, position: Lsn) -> bool {
        let history = self.view().and_then(|view| view.history.as_ref());
        matches!((history, timeline), (Some(history), Some(timeline)) if history.is_discarded(timeline, position))
    }

    /// Whether a restore of the cluster to an earlier point in time has discarded the local data. They may then be
    /// replaced without a setting that allows it; as always, they are kept beside for a while.
    pub(super) fn has_discarded_data(&self) -> bool {
        if self.instance().unfinished == Some(UnfinishedJob::Restored) {
            return false;
        }
        let (timeline, position) = match (self.monitor(), &self.instance().control) {
            (Some(monitor), _) => (monitor.timeline, monitor.position()),
            (None, Some(control)) if control.min_recovery > control.checkpoint => {
                (control.min_recovery_timeline, control.min_recovery)
            }
            (None, Some(control)) => (control.checkpoint_timeline, control.checkpoint),
            (None, None) => return false,
        };
        self.was_discarded(timeline, position)
    }

    // ---- log and verdicts ----

    fn note(&mut self, level: Level, text: impl Into<String>) {
        let note = Note { level, text: text.into() };
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    pub(super) fn info(&mut self, text: impl Into<String>) {
        self.note(Level::Info, text);
    }

    pub(super) fn warn(&mut self, text: impl Into<String>) {
        self.note(Level::Warning, text);
    }

    pub(super) fn error(&mut self, text: impl Into<String>) {
        self.note(Level::Error, text);
    }

    /// Remembers why an operator's request was refused. The text is cut, because names and times in a request can have
    /// any length.
    pub(super) fn record_refusal(&mut self, why: &str) {
        self.memory.switchover.refusal = Some(why.chars().take(500).collect());
    }

    pub(super) fn reject(&mut self, member: &MemberName, why: impl Into<String>) {
        self.verdicts.push(Verdict { member: member.clone(), rejection: Some(why.into()) });
    }

    pub(super) fn accept(&mut self, member: &MemberName) {
        self.verdicts.push(Verdict { member: member.clone(), rejection: None });
    }

    pub(super) fn wake_within(&mut self, ms: u64) {
        self.wake_after_ms = Some(self.wake_after_ms.map_or(ms, |earlier| earlier.min(ms)));
    }

    /// The time after so many milliseconds, for a note. The time zone is named, because it may not be that of the log.
    pub(super) fn time_in(&self, ms: u64) -> String {
        let at = self.seen.wall_ms.saturating_add_unsigned(ms);
        let at = jiff::Timestamp::from_millisecond(at).unwrap_or_default();
        at.strftime("%H:%M:%S UTC").to_string()
    }

    /// Whether this time, monotonic, is still to come. Then the agent wakes up in time.
    pub(super) fn awaits(&mut self, until_ms: Option<u64>) -> bool {
        let left_ms = until_ms.unwrap_or(0).saturating_sub(self.now());
        if left_ms > 0 {
            self.wake_within(left_ms);
        }
        left_ms > 0
    }

    // ---- steps ----

    pub(super) fn step(&mut self, step: Step) {
        self.steps.push(step);
    }

    pub(super) fn begin(&mut self, task: Task) {
        if matches!(task, Task::Start { .. } | Task::Restart { .. }) && !self.has_stayed_standby() {
            self.memory.sync.before_election = None;
        }
        self.step(Step::Begin(sites::restrict(self.seen, task)));
    }

    pub(super) fn callback(&mut self, event: Callback, role: Role) {
        self.memory.callbacks.was_called = true;
        self.step(Step::Callback { event, role });
    }

    /// Leaves the leader key to expire, if this member holds it. The member key is not published either: in some kinds
    /// of DCS both keys have the same lease, and a write of the member key would renew it.
    pub(super) fn leave_key_to_expire(&mut self) {
        self.leaves_key = self.has_lock();
    }

    /// The outcome of the lease's renewal, if it is known; else orders the renewal and returns `None`. Call it only
    /// while holding the leader key.
    pub(super) fn renewal(&mut self) -> Option<&'a LockOutcome> {
        self.renewal_with(|_| None)
    }

    /// Like [`Self::renewal`]; `status` supplies what is published with the renewal.
    pub(super) fn renewal_with(&mut self, status: impl Fn(&mut Self) -> Option<Status>) -> Option<&'a LockOutcome> {
        // A key that was created in this cycle counts as renewed.
        if self.done().acquire == Some(LockOutcome::Kept) {
            return self.done().acquire.as_ref();
        }
        if let Some(outcome) = &self.done().renewal {
            return Some(outcome);
        }
        let status = status(self);
        self.step(Step::RenewLeader(status));
        None
    }

    /// The peers' responses, if they are known; else orders the requests and returns `None`.
    pub(super) fn ask(&mut self, peers: BTreeMap<MemberName, String>) -> Option<&'a BTreeMap<MemberName, PeerAnswer>> {
        if let Some(answers) = &self.done().peers {
            return Some(answers);
        }
        self.step(Step::AskPeers(peers));
        None
    }

    /// Requires a comparison of timeline histories before the server streams, if a divergence could be repaired.
    pub(super) fn require_divergence_check(&mut self) {
        self.memory.promotion.is_checkpoint_ordered = false;
        self.memory.promotion.is_checkpoint_done = false;
        let may_replace = self.seen.node.remove_on_divergence || self.has_discarded_data();
        let allowed = self.instance().can_rewind || may_replace;
        if allowed && self.memory.rewind != RewindState::Need {
            self.memory.rewind = RewindState::Check;
        }
    }

    // ---- upstream ----

    /// The upstream for this member; `None`: it follows no server.
    pub(super) fn node_to_follow(&self) -> Option<Upstream> {
        let node = &self.seen.node;
        let view = self.view()?;
        if node.tags.nostream() {
            return None;
        }
        if self.in_standby_cluster() && (self.has_lock() || (view.is_unlocked() && !self.is_paused())) {
            return self.remote_upstream();
        }
        if let Some(source) = self.source_of_last_wal(view) {
            return Some(source);
        }
        if let Some(source) = self.memory.recency.source.as_ref().and_then(|name| view.member(name)) {
            // A standby keeps no slot for this member.
            return self.member_upstream(source).map(|upstream| Upstream { slot: UpstreamSlot::None, ..upstream });
        }
        let target = match view.cascade_source(&node.name, &node.tags) {
            Some(member) => member,
            None => self.known_leader()?,
        };
        if target.name == node.name || self.may_be_on_duplicate_timeline() {
            return None;
        }
        self.member_upstream(target)
    }

    /// Where a leader gets the WAL that the other site wrote before it handed over. No slot is kept for that.
    fn source_of_last_wal(&self, view: &ClusterView) -> Option<Upstream> {
        let is_standby = self.has_lock() && self.instance().is_primary() == Some(false);
        let sites = self.seen.sites().filter(|sites| is_standby && sites.lacks_end(self.monitor()))?;
        let end = sites.record.agreed.end?;
        let has_all = |it: &&Member| it.name != *self.me() && end.is_within(it.timeline(), it.xlog_location());
        let near = view.members.iter().filter(has_all).find_map(|member| self.member_upstream(member));
        let (host, port) = sites.other().address().unzip();
        Some(Upstream { slot: UpstreamSlot::None, ..near.unwrap_or(Upstream { host, port, ..Upstream::default() }) })
    }

    /// Whether the leader, which is no primary yet, may promote to the number of the local timeline, or from another
    /// timeline of that number. PostgreSQL cannot tell such timelines apart, so this member must not receive WAL yet.
    pub(super) fn may_be_on_duplicate_timeline(&self) -> bool {
        let Some((timeline, owner)) = &self.memory.cluster.timeline_owner else { return false };
        let by_history = || self.view()?.history.as_ref()?.likely_creator_of(*timeline);
        let has_other_creator = |leader: &Member| match MemberReport::of(&leader.data).creator_of(*timeline) {
            Some(creator) => creator != *owner,
            None => by_history().is_some_and(|creator| !owner.matches(&creator)),
        };
        let leader = self.known_leader().filter(|it| it.role() != Some(Role::Primary) && !self.in_standby_cluster());
        leader.is_some_and(|leader| owner == self.me() || has_other_creator(leader))
    }

    /// The leader as a member. If its member key is missing, the last known value counts: after `kubectl delete pod
    /// --force`, the leader may still run and commit, and its standbys must go on receiving its WAL.
    fn known_leader(&self) -> Option<&Member> {
        let view = self.view()?;
        view.leader_member().or_else(|| self.memory.cluster.members.get(view.leader_name()?))
    }

    /// A member as an upstream, with the archive settings of a standby cluster. `None`: it must not be followed.
    pub(super) fn member_upstream(&self, member: &Member) -> Option<Upstream> {
        let (host, port) = member.address().filter(|_| self.seen.fenced.as_ref() != Some(&member.name))?;
        let mut upstream = Upstream {
            member: Some(member.name.clone()),
            host: Some(host),
            port: Some(port),
            database: member.database(),
            ..Upstream::default()
        };
        if let Some(standby) = &self.settings().standby_cluster {
            upstream.restore_command = standby.restore_command.clone();
            upstream.archive_cleanup_command = standby.archive_cleanup_command.clone();
            upstream.create_replica_methods = standby.create_replica_methods.clone();
        }
        Some(upstream)
    }

    /// The remote primary of a standby cluster.
    pub(super) fn remote_upstream(&self) -> Option<Upstream> {
        let standby = self.settings().standby_cluster.as_ref()?;
        // A site without a leader does not store the address of the other site's new one.
        let (host, port) = self.seen.sites().and_then(|sites| sites.other().address()).unzip();
        Some(Upstream {
            member: None,
            host: host.or_else(|| standby.host.clone()),
            port: port.or(standby.port),
            has_taken_over: false,
            has_older_backup: false,
            is_synchronous: false,
            database: None,
            slot: standby.primary_slot_name.clone().map_or(UpstreamSlot::None, UpstreamSlot::Named),
            restore_command: standby.restore_command.clone(),
            archive_cleanup_command: standby.archive_cleanup_command.clone(),
            recovery_min_apply_delay: standby.recovery_min_apply_delay.clone(),
            create_replica_methods: standby.create_replica_methods.clone(),
        })
    }
}
