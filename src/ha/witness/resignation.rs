//! A leader that cannot release its key in time lets the witnesses do it.
//!
//! That is as safe as the guard's release for a dead agent. The message is sent only when the server has stopped. The
//! deletion compares the version of the key, and the member never leads with that version again: its agent releases the
//! key first (rule 150), and its next agent writes the key anew.

use pgherd_cluster::{Cause, MemberName, Version};

use super::{Action, HEARTBEAT_MS, Message, Situation};

/// For how long a resignation is repeated. A DCS that answers no witness in this time has failed for all.
const REPEATED_MS: u64 = 4_000;

/// For how long an election does without the answer of a member that has resigned.
const RECENT_MS: u64 = 6_000;

/// The resignation of this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resignation {
    /// The version of the leader key.
    pub version: Version,
    cause: Cause,
    /// When the server had stopped, and when the next message is due.
    sending_ms: Option<(u64, u64)>,
}

impl Resignation {
    /// One that is not sent before [`Self::server_stopped`].
    pub fn new(version: Version, cause: Cause) -> Self {
        Self { version, cause, sending_ms: None }
    }

    /// The server accepts no writes any more.
    pub fn server_stopped(&mut self, now: u64) {
        self.sending_ms.get_or_insert((now, now));
    }

    /// When [`Self::tick`] has to be called next.
    pub fn due_ms(&self) -> Option<u64> {
        self.sending_ms.filter(|(since, next)| *next < since + REPEATED_MS).map(|(_, next)| next)
    }

    /// Returns what is due now.
    pub fn tick(&mut self, now: u64, situation: &Situation) -> Vec<Action> {
        if self.due_ms().is_none_or(|due| now < due) {
            return Vec::new();
        }
        self.sending_ms = self.sending_ms.map(|(since, _)| (since, now + HEARTBEAT_MS));
        let message = Message::Resignation { version: self.version, cause: self.cause };
        situation.others.iter().map(|name| Action::Send(name.clone(), message.clone())).collect()
    }
}

/// The last resignation of another member.
#[derive(Clone, Debug, Default)]
pub struct HeardResignation(Option<(MemberName, Cause, u64)>);

impl HeardResignation {
    /// Takes any message, and returns the deletion that it asks for.
    pub fn receive(&mut self, now: u64, from: &MemberName, message: &Message, situation: &Situation) -> Option<Action> {
        let Message::Resignation { version, cause } = message else { return None };
        if situation.key.is_some_and(|key| key.number() > version.number()) {
            return None;
        }
        self.0 = Some((from.clone(), *cause, now));
        situation.key.map(|_| Action::Delete(*version))
    }

    /// The member that has just resigned, and why.
    pub fn recent(&self, now: u64) -> Option<(MemberName, Cause)> {
        self.0.as_ref().filter(|(.., at)| now < at + RECENT_MS).map(|(name, cause, _)| (name.clone(), *cause))
    }
}
