//! The rules of the guard of a bound leader.

use pgherd_cluster::{LeaderKey, MemberName, SessionDigest, Version};

use super::FREEZE_MS;

/// If the agent has sent no later deadline for this time, the guard renumbers the key: a suspended agent then costs no
/// more than without witnesses.
const AGENT_MS: u64 = 700;

/// The pause between two attempts to do so.
const RETRY_MS: u64 = 1_000;

/// How the leader key has got a later version than that of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renumbered {
    /// The DCS has confirmed the guard's write.
    Written(Version),
    /// The key had this version and this session already: the answer to an earlier write was lost, or the agent could
    /// not pass it on.
    Found(Version, SessionDigest),
}

impl Renumbered {
    /// What a read of the key shows to the guard of the member `me`. `None`: no later version of its own key.
    pub fn found(key: &LeaderKey, me: &MemberName, epoch: Version) -> Option<Self> {
        let is_later = key.name == *me && key.version.number() > epoch.number();
        key.session.as_ref().filter(|_| is_later).map(|session| Self::Found(key.version, session.digest()))
    }
}

/// When the guard freezes the server, and when it renumbers the leader key.
#[derive(Clone, Debug, Default)]
pub struct Freezer {
    /// The epoch, and when the server must stand still in it.
    bond: Option<(Version, u64)>,
    /// The epoch that the guard has ended. Its deadlines are void.
    ended: Option<Version>,
    /// The session in which the agent holds the leader key.
    session: Option<SessionDigest>,
    next_attempt_ms: u64,
}

impl Freezer {
    /// Takes the agent's latest deadline; `None`: the leader is free.
    pub fn bind(&mut self, bond: Option<(Version, u64)>) {
        self.bond = bond.filter(|(epoch, _)| self.ended != Some(*epoch));
    }

    /// Takes the leader key as the agent has last read it. A version after the epoch may be a namesake's.
    pub fn hold(&mut self, version: Version, session: Option<SessionDigest>) {
        if self.bond.is_none_or(|(epoch, _)| version.number() <= epoch.number()) {
            self.session = session;
        }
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

    /// Ends an epoch, and returns the new version of the key. A key in another session ends none: the witnesses may
    /// have deleted ours, and another agent with this name may have created it.
    pub fn renumbered(&mut self, epoch: Version, outcome: Renumbered) -> Option<Version> {
        let version = match outcome {
            Renumbered::Written(version) => version,
            Renumbered::Found(version, session) => (self.session == Some(session)).then_some(version)?,
        };
        self.ended = Some(epoch);
        self.bind(self.bond);
        Some(version)
    }
}
