//! What must hold between two sites after every tick. Each site's simulation checks its own invariants as well.

use std::time::Duration;

use pgherd::cluster::sites::SiteRecord;
use tokio::time::Instant;

use super::{Pair, TTL};
use crate::server::Server;
use crate::simulation::Simulation;

pub(super) const TWO_WRITERS: &str = "both sites accept writes without a takeover";
pub(super) const GOES_ON: &str = "the old writer goes on although it reaches the new one";
pub(super) const LOSES_ROWS: &str = "a switchover of the sites loses rows";
pub(super) const DECIDED_EARLY: &str = "a switchover is decided before the other site has the last row";
pub(super) const HAS_NOT_ASKED: &str = "a site that was down accepts writes before it has asked";
pub(super) const SAME_TIMELINE: &str = "both sites write on one timeline";
pub(super) const NOT_KEPT: &str = "commits after the fork are not kept";

/// From the decision for a primary to its first write, with a slow promotion.
const START_LIMIT: Duration = Duration::from_secs(8);

/// From the return of the link to the stop of the old writer, whose cycle may be waiting for its DCS.
const STOP_LIMIT: Duration = Duration::from_secs(8);

pub(super) struct Checks {
    /// The last row that each site has written, and when.
    last_writes: [(u64, Instant); 2],
    /// When packets last got through in both directions, and when they did not.
    linked_at: Instant,
    apart_at: Instant,
    /// When an operator last ordered each site to write, and one to do so at once.
    ordered_at: [Option<Instant>; 2],
    is_forced: bool,
    /// The term that a switchover has begun, and the last row before it.
    handed_over: Option<(u64, u64)>,
    is_decided_early: bool,
    /// The protected rows of sites that were taken over.
    pub(super) forked: Vec<u64>,
}

fn has(server: &Server, row: u64) -> bool {
    server.wal.binary_search(&row).is_ok()
}

impl Checks {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            last_writes: [(0, now); 2],
            linked_at: now,
            apart_at: now,
            ordered_at: [None; 2],
            is_forced: false,
            handed_over: None,
            is_decided_early: false,
            forked: Vec::new(),
        }
    }

    pub(super) fn note_takeover(&mut self, site: usize, at_once: bool) {
        self.ordered_at[site] = Some(Instant::now());
        self.is_forced |= at_once;
    }

    /// The store of a site has a new record.
    pub(super) fn note_record(&mut self, sim: &Simulation, site: usize, before: &SiteRecord, now: &SiteRecord) {
        if !before.writes() || now.writes() {
            return;
        }
        let (state, row) = (sim.servers.state(), self.last_writes[site].0);
        if now.agreed.end.is_some() {
            self.handed_over = Some((now.agreed.term, row));
            self.is_decided_early = !state.servers[sim.servers.remote()..].iter().any(|server| has(server, row));
        } else {
            self.forked.clone_from(&state.acknowledged);
        }
    }
}

impl Pair {
    pub(super) fn check(&mut self) -> Result<(), &'static str> {
        let primaries = self.sites.each_ref().map(Simulation::writable);
        let now = Instant::now();
        let is_linked = self.sites[0].servers.state().can_connect(0, self.sites[0].servers.remote())
            && self.far(0).firewall.lock().agents.is_empty();
        let is_awake = |site: usize| primaries[site].is_some_and(|it| self.sites[site].members[it].is_awake());
        if !(is_linked && is_awake(0) && is_awake(1)) {
            self.checks.apart_at = now;
        }
        if is_linked {
            self.checks.linked_at = now;
        }
        for (site, primary) in primaries.into_iter().enumerate() {
            primary.map_or(Ok(()), |primary| self.check_primary(site, primary))?;
        }
        if let [Some(east), Some(west)] = primaries {
            let timeline = |site: usize, member: usize| self.sites[site].servers.state().servers[member].timeline();
            let agreed = &self.record(self.writer()).agreed;
            require(agreed.end.is_none() && agreed.skipped.is_some(), TWO_WRITERS)?;
            require(self.checks.apart_at.elapsed() < STOP_LIMIT, GOES_ON)?;
            require(timeline(0, east) != timeline(1, west), SAME_TIMELINE)?;
        }
        require(!self.checks.is_decided_early, DECIDED_EARLY)?;
        require(self.checks.forked.last().is_none_or(|row| (0..2).any(|site| self.keeps(site, *row))), NOT_KEPT)
    }

    fn check_primary(&mut self, site: usize, primary: usize) -> Result<(), &'static str> {
        let (state, own, other) = (self.sites[site].servers.state(), &self.stored[site].1, &self.stored[1 - site].1);
        let (server, checks) = (&state.servers[primary], &mut self.checks);
        let handed_over = checks.handed_over.filter(|(term, _)| *term == own.agreed.term && own.agreed.end.is_some());
        require(handed_over.is_none_or(|(_, row)| has(server, row)), LOSES_ROWS)?;
        let (_, written_at) =
            std::mem::replace(&mut checks.last_writes[site], (server.wal[server.wal.len() - 1], Instant::now()));
        let was_down = written_at.elapsed() > 2 * TTL + START_LIMIT && checks.ordered_at[site] < Some(written_at);
        let is_replaced = other.agreed.term > own.agreed.term && !checks.is_forced;
        require(!was_down || (!is_replaced && checks.linked_at.elapsed() < TTL + START_LIMIT), HAS_NOT_ASKED)
    }

    fn keeps(&self, site: usize, row: u64) -> bool {
        let sim = &self.sites[site];
        sim.servers.state().servers[..sim.len()].iter().any(|server| has(server, row))
            || self.far(site).disks.lock().copies.iter().any(|wal| wal.binary_search(&row).is_ok())
    }
}

fn require(holds: bool, violation: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(violation) }
}
