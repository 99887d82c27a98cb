//! Follows a primary's commits and what its standbys confirm, from one look at the server to the next. The results are
//! the standbys that commits must not wait for, and the wait that operators are told about.
//!
//! A standby is judged by its progress, not by its lag: one that is merely busy confirms something in every look. All
//! times are milliseconds of the agent's monotonic clock.

use std::collections::BTreeMap;

use pgherd_cluster::{CommitWait, Commits, InstanceState, Lsn, Monitor, Names, StandbyNames, WaitCause, as_ms};
use pgherd_config::Dynamic;

use standby::{Demand, Standby};

mod standby;

/// A standby that has WAL to confirm and confirms nothing for this long is left out. A shorter pause may be one slow
/// `fsync`.
pub(super) const SILENT_MS: u64 = 3_000;

/// A wait of this length is reported. Leaving out a silent or disconnected standby takes less time.
const REPORT_MS: u64 = 5_000;

/// For this long after a commit has waited for the replay of a standby, others are expected to do so.
const REPLAY_EXPECTED_MS: u64 = 3_600_000;

/// The network counts as cut when every standby has confirmed nothing for this long, and has missed so many attempts
/// of TCP. In a local network, these are made after 0.2 and 0.6 s.
const CUT_MS: u64 = 900;
const CUT_RETRANSMISSIONS: u32 = 2;

/// One look at the server.
#[derive(Clone, Copy, Debug)]
pub struct Look<'a> {
    /// When the probe began and ended. Durations count from the end of one probe to the beginning of another, so a slow
    /// probe does not lengthen them.
    pub between_ms: (u64, u64),
    /// Milliseconds since the epoch.
    pub wall_ms: i64,
    /// The result of the probe, with the WAL senders.
    pub instance: &'a InstanceState,
    /// The dynamic configuration in force.
    pub settings: &'a Dynamic,
    /// The members' names. Other receivers, such as subscriptions, confirm at their own pace.
    pub members: &'a Names,
    /// The agent has assigned another `synchronous_standby_names` than the server uses.
    pub is_overridden: bool,
}

/// A commit that waits for standbys.
#[derive(Clone, Copy, Debug)]
struct Waiter {
    since_ms: u64,
    /// The end of the WAL at that time; the commit's record is before it.
    lsn: Lsn,
    /// Since when enough standbys have received this WAL.
    received_ms: Option<u64>,
}

/// What is remembered between two looks.
#[derive(Debug, Default)]
pub struct CommitWatch {
    /// By name, in lower case. One that was left out is remembered while it is not connected.
    standbys: BTreeMap<String, Standby>,
    waiters: BTreeMap<String, Waiter>,
    /// The last value of `synchronous_standby_names`.
    names: String,
    /// Since when too few standbys confirm.
    blocked_ms: Option<u64>,
    /// When a commit last waited for a standby's replay.
    replay_awaited_ms: Option<u64>,
    wait: Option<CommitWait>,
}

impl CommitWatch {
    /// Takes the next look into account.
    pub fn observe(&mut self, look: &Look<'_>) -> Commits {
        match &look.instance.monitor {
            Some(monitor) if monitor.in_recovery => *self = Self::default(),
            Some(monitor) => {
                let names = StandbyNames::parse(&monitor.synchronous_standby_names);
                self.follow_standbys(look, monitor, &names);
                self.follow_waiters(look, monitor, &names);
                self.judge_standbys(look, monitor, &names);
                self.wait = self.find_wait(look, monitor, &names);
            }
            None => {
                // The standbys are not to blame for the time in which this server does not answer.
                self.standbys.values_mut().for_each(Standby::excuse);
                self.waiters.clear();
                self.wait = self.wait.take().filter(|_| look.instance.is_postmaster_alive);
            }
        }
        let left_out = |is_receiving: bool| {
            let found = self.standbys.iter().filter(|(_, it)| it.is_left_out() && it.is_receiving() == is_receiving);
            found.map(|(name, _)| name.clone()).collect()
        };
        Commits {
            is_replication_cut: self.is_replication_cut(),
            wait: self.wait.clone(),
            silent: left_out(false),
            unsteady: left_out(true),
            await_replay: self.replay_awaited_ms.is_some_and(|at| look.between_ms.0 < at + REPLAY_EXPECTED_MS),
        }
    }

    fn follow_standbys(&mut self, look: &Look<'_>, monitor: &Monitor, names: &StandbyNames) {
        let mut connected = BTreeMap::new();
        // PostgreSQL does not count a receiver that reports no flushed position, such as that of a base backup.
        for sender in monitor.senders.iter().filter(|sender| sender.flush_lsn.is_some()) {
            connected.entry(sender.application_name.to_lowercase()).or_insert(sender);
        }
        let is_any = monitor.synchronous_standby_names.contains('*');
        let is_known = |name: &String| look.members.contains(name) || self.standbys.contains_key(name);
        connected.retain(|name, _| is_any || names.names.contains(name) || is_known(name));
        self.standbys.retain(|name, standby| connected.contains_key(name) || standby.disconnected(look));
        for (name, sender) in connected {
            self.standbys.entry(name).or_default().follow(look, monitor, sender);
        }
    }

    fn follow_waiters(&mut self, look: &Look<'_>, monitor: &Monitor, names: &StandbyNames) {
        let is_changed = self.names != monitor.synchronous_standby_names;
        self.names.clone_from(&monitor.synchronous_standby_names);
        let now = look.between_ms.1;
        let follow = |id: &String| {
            let new = Waiter { since_ms: now, lsn: monitor.flush_lsn, received_ms: None };
            let waiter = self.waiters.get(id).copied().unwrap_or(new);
            let have = self.named(names).filter(|(_, standby)| standby.has_received(waiter.lsn)).count();
            let since = waiter.received_ms.filter(|_| !is_changed).unwrap_or(now);
            (id.clone(), Waiter { received_ms: (names.number > 0 && have >= names.number).then_some(since), ..waiter })
        };
        self.waiters = monitor.waiting_commits.iter().map(follow).collect();
    }

    fn judge_standbys(&mut self, look: &Look<'_>, monitor: &Monitor, names: &StandbyNames) {
        let (now, oldest) = (look.between_ms.0, self.oldest_waiter());
        let ttl_ms = as_ms(look.settings.ttl);
        // Sessions choose their own `synchronous_commit`, so only a commit that still waits shows `remote_apply`.
        let for_replay = oldest.filter(|waiter| waiter.received_ms.is_some_and(|at| now >= at + SILENT_MS));
        let for_replay = for_replay.filter(|waiter| self.named(names).any(|(_, it)| !it.has_replayed(waiter.lsn)));
        if for_replay.is_some() {
            self.replay_awaited_ms = Some(now);
        }
        let overdue = oldest.filter(|waiter| now >= waiter.since_ms + ttl_ms);
        let is_failing = look.instance.new_connections_fail || look.instance.failure.is_some();
        let does_any_confirm = self.standbys.values().any(|it| it.is_receiving() && !it.is_left_out());
        let counted: Names = self.named(names).map(|(name, _)| name.clone()).collect();
        for (name, standby) in &mut self.standbys {
            // The fault may be this server's, and the standby its only successor.
            let is_spared = !does_any_confirm && (is_failing || standby.was_sent_nothing());
            let is_counted = counted.contains(name);
            let demand = Demand {
                patience_ms: if is_spared { ttl_ms.max(SILENT_MS) } else { SILENT_MS },
                must_confirm: monitor.do_commits_wait() || oldest.is_some(),
                replay: for_replay.filter(|_| is_counted).map(|waiter| waiter.lsn),
                overdue: overdue.filter(|_| is_counted).map(|waiter| waiter.lsn),
            };
            standby.judge(now, &demand);
        }
    }

    /// With one standby, the fault may just as well be its own.
    fn is_replication_cut(&self) -> bool {
        let connected = || self.standbys.values().filter(|it| it.is_connected());
        let is_unreachable = |it: &Standby| it.is_unreachable(CUT_MS, CUT_RETRANSMISSIONS);
        !self.waiters.is_empty() && connected().count() >= 2 && connected().all(is_unreachable)
    }

    /// The wait to report. Its beginning stays the same for as long as it lasts.
    fn find_wait(&mut self, look: &Look<'_>, monitor: &Monitor, names: &StandbyNames) -> Option<CommitWait> {
        let (now, oldest) = (look.between_ms.0, self.oldest_waiter());
        let able = self.named(names).filter(|(_, standby)| standby.confirms()).count();
        let is_blocked = able < names.number && (monitor.do_commits_wait() || oldest.is_some());
        self.blocked_ms = is_blocked.then(|| self.blocked_ms.unwrap_or(look.between_ms.1));
        let since_ms = self.blocked_ms.into_iter().chain(oldest.map(|waiter| waiter.since_ms)).min()?;
        let waited_ms = now.saturating_sub(since_ms);
        let since = match &self.wait {
            Some(wait) if is_blocked || waited_ms > 0 => wait.since,
            None if waited_ms >= REPORT_MS => look.wall_ms.saturating_sub_unsigned(waited_ms) / 1000,
            Some(_) | None => return None,
        };
        let all: Vec<String> = names.names.iter().cloned().collect();
        let those = |fits: &dyn Fn(Option<&Standby>) -> bool| -> Vec<String> {
            all.iter().filter(|name| fits(self.standbys.get(*name).filter(|it| it.is_connected()))).cloned().collect()
        };
        let (silent, absent) = (those(&|it| it.is_some_and(|it| !it.confirms())), those(&|it| it.is_none()));
        let is_managed = look.settings.is_synchronous() && !look.is_overridden;
        let (cause, standbys) = if !is_blocked {
            (WaitCause::Other, all)
        } else if !is_managed {
            (WaitCause::ForeignNames, all)
        } else if look.settings.synchronous_mode_strict && able == 0 {
            (WaitCause::Strict, all)
        } else if silent.is_empty() {
            (WaitCause::Absent, absent)
        } else {
            (WaitCause::Silent, silent)
        };
        Some(CommitWait { since, cause, standbys })
    }

    fn oldest_waiter(&self) -> Option<Waiter> {
        self.waiters.values().copied().min_by_key(|waiter| waiter.since_ms)
    }

    /// The connected standbys that `synchronous_standby_names` names.
    fn named<'a>(&'a self, names: &'a StandbyNames) -> impl Iterator<Item = (&'a String, &'a Standby)> {
        let is_any = self.names.contains('*');
        self.standbys.iter().filter(move |(name, it)| it.is_connected() && (is_any || names.names.contains(*name)))
    }
}

#[cfg(test)]
mod tests;
