//! Fast failover: the other members are witnesses of the leader, so that they need not wait for its lease after the
//! loss of its host. These are the rules, without I/O and clocks. All times are milliseconds of the member's own clock.
//!
//! The leader sends heartbeats. **An answer of any witness keeps it alive; to depose it, all must agree.**
//!
//! ```text
//! seconds    0           0.5         1.0            1.3                 1.8
//! leader     cut off     renumbers                  server stands still
//! witnesses                          ask the DCS                        promise, delete the leader key
//! ```
//!
//! An *epoch* is one version of the leader key. To *renumber* the key is to write it unchanged. The leader chooses
//! witnesses once for an epoch, and is then *bound* to them. The deletion compares the version, so the DCS decides
//! between a leader that renumbers its key and witnesses that delete it.
//!
//! # Why it is safe
//!
//! Assumptions: (A) the DCS executes conditional writes one after the other; (B) the rates of two clocks differ by at
//! most 1 %; (C) 0.45 s after its deadline, the guard or the agent has frozen the server; (D) no machine is suspended.
//!
//! 1. An epoch has at most one set of witnesses, and the guard knows of it before the first heartbeat is sent.
//! 2. Witnesses delete the key at a time `d`, after all of them have promised never to answer again. Take the newest
//!    heartbeat that is ever answered, sent at `s`. Its witness promised [`PROMISE_MS`] later, so `d ≥ s + 1.78 s`.
//! 3. The server stands still from `s` + [`FREEZE_MS`] on: with (B) and (C), before `d`.
//! 4. The leader gets free in three ways. After a confirmed renumbering, the deletion fails. After a *veto*, that
//!    witness never promises. Before the first heartbeat, no witness knows the epoch. A leader whose bond ends in
//!    another way has stopped its server, and never leads with that version of the key again.
//! 5. A bound leader that has lost its key kills its server, and does not create the key again by a renewal. If it
//!    still gets a veto, the witnesses have not deleted the key, and it does what a leader without witnesses does. So
//!    a later version of the key in the leader's own session is as good as a confirmed renumbering.
//! 6. A commit that waits for a standby needs only (A): all standbys are witnesses, and each removes its upstream
//!    before it promises. It follows this leader again only when the key has another version, even after a restart.
//!
//! Two rules leave the decision to the lease where (C) is in doubt. They only withhold promises, so the proof does not
//! depend on them: a leader whose timers or guard are late asks for a veto, and a witness promises nothing while the
//! leader's PostgreSQL answers it.
//!
//! A leader that has stopped its server can also [resign](Resignation). That needs only (A).

mod fitness;
mod freezer;
mod leader;
mod links;
mod resignation;
mod witnessing;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use pgherd_cluster::{Cause, Member, MemberName, MemberReport, NO_OTHER_MEMBER, NO_PRIMARY, NO_STANDBY, Version};
use pgherd_config::FastFailover;

use super::observation::Observation;

pub use fitness::{DcsServers, Lateness, Surroundings};
pub use freezer::{Freezer, Renumbered};
pub use leader::{Bond, Leader};
pub use links::{LeaderLinks, WitnessLinks};
pub use resignation::{HeardResignation, Resignation};
pub use witnessing::Witness;

/// The time between two heartbeats.
pub const HEARTBEAT_MS: u64 = 100;

/// The server stands still this long after the newest answered heartbeat was sent. Shorter faults cost nothing.
pub const FREEZE_MS: u64 = 1_300;

/// A witness may promise this long after its last answer: [`FREEZE_MS`], and time to stop all processes.
pub const PROMISE_MS: u64 = 1_800;

/// With more members there are no witnesses: a heartbeat names all of them, and must fit into one packet.
const MAX_WITNESSES: usize = 8;

/// A version of the leader key, with the agent that has chosen witnesses for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// The version.
    pub version: Version,
    /// The holder of the key.
    pub leader: MemberName,
    /// A random number of its agent's process.
    pub process: u64,
}

/// What the members send each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the fields have the same meaning in all messages")]
pub enum Message {
    /// A leader asks whether a member can be a witness.
    Ping { sent_ms: u64 },
    /// It can. A restarted agent has another process number, and is another witness.
    Pong { sent_ms: u64, process: u64 },
    /// The leader lives. `witnesses` contains their process numbers.
    Heartbeat { epoch: Epoch, sent_ms: u64, witnesses: BTreeMap<MemberName, u64>, asks_veto: bool },
    /// The witness has heard this heartbeat.
    Answer { epoch: Epoch, sent_ms: u64 },
    /// The witness will never promise.
    Veto { epoch: Epoch },
    /// The member does not answer in this epoch. `is_deposing`: because it gives the leader up.
    Refusal { epoch: Epoch, is_deposing: bool },
    /// A witness tells the others that it does not hear the leader.
    Silence { epoch: Epoch, has_promised: bool },
    /// The leader loses packets, and asks whether these members do so among themselves.
    Compare { witnesses: BTreeSet<MemberName> },
    /// The answer.
    Compared { is_lossless: bool },
    /// The leader's server has stopped, and never writes again with this version of the key.
    Resignation { version: Version, cause: Cause },
}

/// What the agent has to do for the leader or the witness.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send a message, which may get lost.
    Send(MemberName, Message),
    /// Renumber the own leader key, and call [`Leader::renumbered`].
    Renumber,
    /// Read the leader key from the majority of the DCS, and call [`Witness::read`].
    ReadKey,
    /// Delete the leader key if it has this version.
    Delete(Version),
    /// Find out whether the PostgreSQL of this epoch's leader answers, and call [`Witness::server_asked`].
    AskServer(Epoch),
}

/// What the agent's loop knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Situation {
    /// This member holds the lease.
    pub leads: bool,
    /// The version of the leader key as last read.
    pub key: Option<Version>,
    /// The other members except those that were stopped, and the standbys in `/sync`.
    pub others: BTreeSet<MemberName>,
    /// Why this member would have no witnesses as the leader.
    pub obstacle: Option<&'static str>,
    /// The DCS has answered in the last cycle.
    pub has_dcs: bool,
    /// Maintenance mode is on.
    pub is_paused: bool,
    /// The epoch whose deadline the guard has confirmed.
    pub guarded: Option<Version>,
    /// See [`Lateness`].
    pub is_late: bool,
    /// The leader has left its key to the witnesses, whose deletion a renumbering would prevent.
    pub has_resigned: bool,
    /// Why the DCS, as last seen, is unfit for `auto`.
    pub dcs_obstacle: Option<&'static str>,
}

impl Situation {
    /// Takes over what a cycle has observed. `missing`: what this agent lacks for witnesses.
    pub fn observe(&mut self, seen: &Observation, missing: Option<&'static str>, around: &Surroundings) {
        let (settings, me) = (&seen.settings, &seen.node.name);
        (self.has_dcs, self.is_paused) = (seen.view().is_some(), settings.pause);
        if let Some(view) = seen.view() {
            // A member that was stopped confirms no commits, and its key only waits to expire.
            let stays = |member: &&Member| member.is_running() || !MemberReport::of(&member.data).is_leaving;
            let names = view.members.iter().filter(stays).map(|member| &member.name).chain(&view.sync.voters);
            self.others = names.filter(|name| !me.matches(name)).cloned().collect();
            self.key = view.leader.as_ref().map(|key| key.version);
            let host = |name: &MemberName| Some(view.member(name)?.address()?.0);
            self.dcs_obstacle = around.dcs.obstacle(host(me).as_deref(), &Vec::from_iter(self.others.iter().map(host)));
        }
        let waits = settings.is_synchronous() && seen.view().is_none_or(|view| !view.sync.voters.is_empty());
        let is_auto = settings.fast_failover == FastFailover::Auto;
        let unfit = self.dcs_obstacle.or(around.cpu_obstacle());
        // The first commit of a new primary must not precede its witnesses, so they are chosen while it is on its way.
        let is_standby = seen.instance.is_recovery_configured;
        let will_write = seen.task.as_ref().is_some_and(|running| running.task.may_create_primary(is_standby));
        let obstacles = [
            (settings.fast_failover == FastFailover::Off, "fast_failover is off"),
            (missing.is_some(), missing.unwrap_or_default()),
            (settings.pause, "maintenance mode is on"),
            (settings.standby_cluster.is_some(), "this is a standby cluster"),
            (self.others.is_empty(), NO_OTHER_MEMBER),
            (self.others.len() > MAX_WITNESSES, "there are more than 9 members"),
            (is_auto && !waits, NO_STANDBY),
            (is_auto && unfit.is_some(), unfit.unwrap_or_default()),
            (!will_write && (!seen.instance.is_postmaster_alive || is_standby), NO_PRIMARY),
        ];
        self.obstacle = obstacles.into_iter().find_map(|(applies, text)| applies.then_some(text));
    }
}
