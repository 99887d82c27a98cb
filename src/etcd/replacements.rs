//! Tells when replacing silent voters does more harm than good. Under overload, a silent voter is no lost one, and a
//! new server needs more work than the one that it replaces.
//!
//! Every service keeps this history from the lists that it reads, because etcd's leader may change at any time.

use std::collections::BTreeMap;
use std::time::Duration;

/// How long an event counts.
pub(super) const MEMORY: Duration = Duration::from_secs(600);

/// After so many removals in vain, no further voter is replaced.
const FUTILE_LIMIT: usize = 3;

/// A server in etcd's list.
#[derive(Clone, Debug)]
pub(super) struct Seat {
    pub(super) id: u64,
    pub(super) host: String,
    pub(super) is_learner: bool,
}

/// What has lately happened to the list of servers. Times count from any fixed moment.
#[derive(Debug, Default)]
pub(super) struct Replacements {
    seats: Vec<Seat>,
    /// When the list last had each number of voters.
    sizes: BTreeMap<usize, Duration>,
    /// The hosts whose voters were removed, and that were not seen since.
    removed: BTreeMap<String, Duration>,
    /// When a learner was given up, or the host of a removed voter has turned out to be alive.
    futile: Vec<Duration>,
}

impl Replacements {
    /// `waiting`: the hosts that run without a server.
    pub(super) fn observe(&mut self, now: Duration, seats: Vec<Seat>, waiting: &[String]) {
        self.sizes.insert(seats.iter().filter(|seat| !seat.is_learner).count(), now);
        for gone in self.seats.iter().filter(|old| seats.iter().all(|seat| seat.id != old.id)) {
            if gone.is_learner {
                self.futile.push(now);
            } else {
                self.removed.insert(gone.host.clone(), now);
            }
        }
        for host in waiting.iter().chain(seats.iter().map(|seat| &seat.host)) {
            self.futile.extend(self.removed.remove(host).map(|_| now));
        }
        self.seats = seats;
        let counts = |at: &Duration| now.saturating_sub(*at) < MEMORY;
        self.sizes.retain(|_, at| counts(at));
        self.removed.retain(|_, at| counts(at));
        self.futile.retain(counts);
    }

    /// Whether silent voters keep their seats. Also without failures, a majority of the recent number of voters stays.
    pub(super) fn are_suspended(&self, wanted_voters: usize) -> bool {
        let voters = self.seats.iter().filter(|seat| !seat.is_learner).count();
        let recent = self.sizes.keys().max().map_or(0, |most| wanted_voters.min(*most));
        // etcd accepts no new server beside a silent voter, so a replacement that has begun may need a second removal.
        let keeps_failing = self.futile.len() >= FUTILE_LIMIT && voters % 2 == 1;
        keeps_failing || 2 * voters.saturating_sub(1) <= recent
    }
}
