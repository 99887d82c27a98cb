//! For how long the other hosts have been silent, and the cluster without a leader. Each host measures that on its own
//! monotonic clock, and only while it can read the record: neither a wrong clock nor an outage of the repository makes
//! a host silent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgherd_cluster::fleet::{FleetRecord, MISSED_BEATS};

/// What one host has measured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Silences {
    hosts: BTreeMap<String, Pulse>,
    order: Option<Pulse>,
    generation: u64,
    leaderless: Duration,
}

/// A counter in the record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Pulse {
    counter: u64,
    /// How often its writer raises it.
    beat: Duration,
    /// It was seen to change. Otherwise its writer may have been dead for days.
    has_moved: bool,
    unchanged: Duration,
    /// The same, but only since its host has last answered.
    silent: Duration,
}

impl Pulse {
    fn after(before: Option<&Self>, counter: u64, beat: Duration, elapsed: Duration) -> Self {
        match before {
            Some(old) if old.counter == counter => {
                Self { unchanged: old.unchanged + elapsed, silent: old.silent + elapsed, ..old.clone() }
            }
            Some(_) | None => Self { counter, beat, has_moved: before.is_some(), ..Self::default() },
        }
    }

    fn stands_still(&self) -> bool {
        self.unchanged >= self.beat.saturating_mul(MISSED_BEATS)
    }

    fn moves(&self) -> bool {
        self.has_moved && !self.stands_still()
    }
}

/// How often `pgherdctl fleet recover` raises its counter.
const ORDER_BEAT: Duration = Duration::from_secs(1);

impl Silences {
    /// Takes a reading. `elapsed`: since the last one, without the time in which the record could not be read.
    /// `answering`: the hosts that have answered at their REST API.
    pub fn observe(&mut self, record: &FleetRecord, answering: &BTreeSet<String>, elapsed: Duration) {
        let mut has_news = std::mem::replace(&mut self.generation, record.number()) != record.number();
        let mut hosts = BTreeMap::new();
        for (name, report) in &record.hosts {
            let before = self.hosts.get(name);
            let mut pulse = Pulse::after(before, report.counter, Duration::from_millis(report.beat_ms), elapsed);
            has_news |= report.sees_leader && before.is_none_or(|before| before.counter != report.counter);
            if answering.contains(name) {
                pulse.silent = Duration::ZERO;
            }
            hosts.insert(name.clone(), pulse);
        }
        self.hosts = hosts;
        self.order = record.order.map(|counter| Pulse::after(self.order.as_ref(), counter, ORDER_BEAT, elapsed));
        self.leaderless = if has_news { Duration::ZERO } else { self.leaderless + elapsed };
    }

    /// Whether the host writes its reports.
    pub fn is_present(&self, name: &str) -> bool {
        self.hosts.get(name).is_some_and(Pulse::moves)
    }

    /// Whether the next reading, after this time, may find the host silent. Its REST API must be asked before.
    pub fn may_be_silent_after(&self, name: &str, elapsed: Duration) -> bool {
        self.hosts.get(name).is_some_and(|it| Pulse::after(Some(it), it.counter, it.beat, elapsed).stands_still())
    }

    /// Whether its counter stands still.
    pub fn stands_still(&self, name: &str) -> bool {
        self.hosts.get(name).is_some_and(Pulse::stands_still)
    }

    /// For how long the host has neither written nor answered; zero until it has missed some of its beats.
    pub fn of(&self, name: &str) -> Duration {
        self.hosts.get(name).filter(|pulse| pulse.stands_still()).map_or(Duration::ZERO, |pulse| pulse.silent)
    }

    /// Whether `pgherdctl fleet recover` runs. What an earlier call has left in the record does not count.
    pub fn is_ordered(&self) -> bool {
        self.order.as_ref().is_some_and(Pulse::moves)
    }

    /// For how long no host has reported a leader, or begun a generation.
    pub fn leaderless(&self) -> Duration {
        self.leaderless
    }
}
