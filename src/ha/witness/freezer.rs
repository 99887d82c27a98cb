//! The rules of the guard of a bound leader.

use crate::cluster::Version;

use super::FREEZE_MS;

/// If the agent has sent no later deadline for this time, the guard renumbers the key: a suspended agent then costs no
/// more than without witnesses.
const AGENT_MS: u64 = 700;

/// The pause between two attempts to do so.
const RETRY_MS: u64 = 1_000;

/// When the guard freezes the server, and when it renumbers the leader key.
#[derive(Clone, Debug, Default)]
pub struct Freezer {
    /// The epoch, and when the server must stand still in it.
    bond: Option<(Version, u64)>,
    /// The epoch that the guard has ended. Its deadlines are void.
    ended: Option<Version>,
    next_attempt_ms: u64,
}

impl Freezer {
    /// Takes the agent's latest deadline; `None`: the leader is free.
    pub fn bind(&mut self, bond: Option<(Version, u64)>) {
        self.bond = bond.filter(|(epoch, _)| self.ended != Some(*epoch));
    }

    /// The epoch, and when the server must stand still in it.
    pub fn bond(&self) -> Option<(Version, u64)> {
        self.bond
    }

    /// Whether the server must stand still now.
    pub fn must_freeze(&self, now: u64) -> bool {
        self.bond.is_some_and(|(_, until)| now >= until)
    }

    /// When the key is to be renumbered, unless a later deadline arrives.
    pub fn renumbering_ms(&self, has_agent: bool) -> Option<u64> {
        let due = self.bond.map(|(_, until)| if has_agent { until.saturating_sub(FREEZE_MS - AGENT_MS) } else { 0 });
        due.map(|at| at.max(self.next_attempt_ms))
    }

    /// The version of the key to renumber now, if that is due.
    pub fn begin_renumbering(&mut self, now: u64, has_agent: bool) -> Option<Version> {
        self.renumbering_ms(has_agent).filter(|at| now >= *at)?;
        self.next_attempt_ms = now + RETRY_MS;
        self.bond.map(|(epoch, _)| epoch)
    }

    /// The DCS has confirmed that the guard has replaced this version of the key.
    pub fn renumbered(&mut self, epoch: Version) {
        self.ended = Some(epoch);
        self.bind(self.bond);
    }
}
