//! The rules of a leader with witnesses.

use std::collections::{BTreeMap, BTreeSet};

use pgherd_cluster::{CHOOSING_WITNESSES, MemberName, Version};

use super::{Action, Epoch, HEARTBEAT_MS, Message, PROMISE_MS, Situation};

/// Without any answer for this time, the leader renumbers its key. That leaves 0.8 s until the server is frozen.
const RENUMBER_MS: u64 = 500;

/// The time between two heartbeats from then on. One right after the end of a fault may still prevent a promise.
const HURRIED_MS: u64 = 20;

/// A single silent witness is given up after this time. It may only be restarting.
const REPLACE_MS: u64 = 5_000;

/// If the key could not be renumbered for this time, the leader asks for a veto. Elections of the DCS are shorter.
const VETO_MS: u64 = 3_000;

/// The time between two pings while a member is silent, and how long an answer to one counts.
const PING_MS: u64 = 500;
const PONG_MS: u64 = 1_200;

/// The pause before new witnesses are chosen. The proof needs none; it only limits the writes to the DCS. It doubles
/// between these limits while epochs are shorter than a minute.
const PAUSE_MS: [u64; 2] = [100, 1_000];
const STABLE_MS: u64 = 60_000;

/// What the guard must know of a bound leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bond {
    /// The epoch.
    pub version: Version,
    /// When the newest answered heartbeat was sent. `None`: all witnesses give the leader up.
    pub proof_ms: Option<u64>,
}

/// An epoch with witnesses.
#[derive(Clone, Debug)]
struct Bound {
    epoch: Epoch,
    /// The witnesses with their process numbers.
    witnesses: BTreeMap<MemberName, u64>,
    /// For each witness, when the newest heartbeat that it has answered was sent.
    answered_ms: BTreeMap<MemberName, u64>,
    /// The witnesses that refuse, and whether they give the leader up.
    refusals: BTreeMap<MemberName, bool>,
    began_ms: u64,
    /// Since when the leader has tried to renumber its key.
    leaving_ms: Option<u64>,
    /// The key was found absent.
    is_key_lost: bool,
    /// The guard has confirmed a deadline of this epoch. Until then nothing is sent.
    is_announced: bool,
}

impl Bound {
    /// No witness can promise before the first heartbeat, so the start of the bond counts as an answer.
    fn proof_ms(&self) -> u64 {
        self.answered_ms.values().copied().max().unwrap_or(self.began_ms)
    }

    fn must_end(&self, now: u64, situation: &Situation) -> bool {
        let is_silent = |name| now >= self.answered_ms.get(name).unwrap_or(&self.began_ms) + REPLACE_MS;
        now >= self.proof_ms() + RENUMBER_MS
            || !self.refusals.is_empty()
            || self.witnesses.keys().any(is_silent)
            || !self.witnesses.keys().eq(&situation.others)
            || situation.obstacle.is_some()
            || situation.is_late
            // The guard or a new lease has written the key, which the witnesses could not delete any more.
            || situation.key.is_some_and(|key| key.number() > self.epoch.version.number())
    }
}

/// The state of a member as the leader.
#[derive(Clone, Debug, Default)]
pub struct Leader {
    me: MemberName,
    process: u64,
    bound: Option<Bound>,
    /// The process number of each member that has answered a ping, and when that ping was sent.
    pongs: BTreeMap<MemberName, (u64, u64)>,
    /// Since when the members have been pinged without a break.
    pinged_ms: Option<u64>,
    /// A veto has ended the epoch. Witnesses that have promised in it follow only after a renumbering.
    is_vetoed: bool,
    is_renumbering: bool,
    next_message_ms: u64,
    next_renumbering_ms: u64,
    pause_ms: u64,
}

impl Leader {
    /// The state of a new agent with this process number.
    pub fn new(me: MemberName, process: u64) -> Self {
        Self { me, process, ..Self::default() }
    }

    /// `None`: only the lease limits the server.
    pub fn bond(&self) -> Option<Bond> {
        self.bound.as_ref().map(|bound| {
            let is_deposed = bound.witnesses.keys().all(|name| bound.refusals.get(name) == Some(&true));
            Bond { version: bound.epoch.version, proof_ms: (!is_deposed).then(|| bound.proof_ms()) }
        })
    }

    /// Whether commits may wait for any of these members: there is no bond, or they are witnesses.
    pub fn covers(&self, members: &BTreeSet<MemberName>) -> bool {
        self.bound.as_ref().is_none_or(|bound| members.iter().all(|name| bound.witnesses.contains_key(name)))
    }

    /// Why the leader has no witnesses. `None`: each has answered a heartbeat, so they would notice its loss.
    pub fn obstacle(&self, now: u64, situation: &Situation) -> Option<String> {
        // A member is not called silent before it has had the time to answer.
        let is_known = situation.obstacle.is_some()
            || situation.is_late
            || self.pinged_ms.is_some_and(|since| now >= since + PONG_MS);
        let why = self.candidates(now, situation).err().filter(|_| is_known);
        let chosen = || CHOOSING_WITNESSES.to_owned();
        match &self.bound {
            Some(bound) => bound.witnesses.keys().any(|name| !bound.answered_ms.contains_key(name)).then(chosen),
            None => Some(why.unwrap_or_else(chosen)),
        }
    }

    /// All other members with their process numbers, or why they cannot be witnesses.
    fn candidates(&self, now: u64, situation: &Situation) -> Result<BTreeMap<MemberName, u64>, String> {
        let obstacle = situation.obstacle.or(situation.is_late.then_some("the leader has lacked processor time"));
        obstacle.map_or(Ok(()), |text| Err(text.to_owned()))?;
        let candidate = |name: &MemberName| match self.pongs.get(name) {
            Some((process, sent_ms)) if now < sent_ms + PONG_MS => Ok((name.clone(), *process)),
            Some(_) | None => Err(format!("{name} does not answer on UDP")),
        };
        situation.others.iter().map(candidate).collect()
    }

    /// When [`Self::tick`] has to be called next. `None`: only after a change of the situation.
    pub fn due_ms(&self, situation: &Situation) -> Option<u64> {
        let has_work = self.bound.is_some() || self.is_vetoed || situation.obstacle.is_none();
        (situation.leads && has_work).then_some(self.next_message_ms)
    }

    /// Returns what is due now.
    pub fn tick(&mut self, now: u64, situation: &Situation) -> Vec<Action> {
        let pings = situation.leads && situation.obstacle.is_none() && self.bound.is_none();
        self.pinged_ms = pings.then(|| self.pinged_ms.unwrap_or(now));
        if !situation.leads {
            return Vec::new();
        }
        if let Some(bound) = &mut self.bound {
            bound.is_announced |= situation.guarded == Some(bound.epoch.version);
            if !bound.is_announced && now >= bound.began_ms + RENUMBER_MS {
                self.leave_epoch(now);
            }
        }
        let renumbers = match &mut self.bound {
            Some(bound) => {
                let must_end = bound.must_end(now, situation);
                bound.leaving_ms = must_end.then(|| bound.leaving_ms.unwrap_or(now));
                must_end
            }
            None => situation.has_dcs && (self.is_vetoed || self.candidates(now, situation).is_ok()),
        };
        let mut actions = if now >= self.next_message_ms { self.messages(now, situation) } else { Vec::new() };
        if renumbers && !situation.has_resigned && !self.is_renumbering && now >= self.next_renumbering_ms {
            self.is_renumbering = true;
            actions.push(Action::Renumber);
        }
        actions
    }

    fn messages(&mut self, now: u64, situation: &Situation) -> Vec<Action> {
        let Some(bound) = &self.bound else {
            let is_new = self.pinged_ms.is_some_and(|since| now < since + PONG_MS);
            // An obstacle may end at any time, and then the first pings must not wait.
            let is_hurried = is_new || situation.obstacle.is_some() || self.candidates(now, situation).is_ok();
            self.next_message_ms = now + if is_hurried { HEARTBEAT_MS } else { PING_MS };
            let asked = situation.others.iter().filter(|_| situation.obstacle.is_none());
            return asked.map(|name| Action::Send(name.clone(), Message::Ping { sent_ms: now })).collect();
        };
        let is_urgent = (RENUMBER_MS..PROMISE_MS).contains(&now.saturating_sub(bound.proof_ms()));
        self.next_message_ms = now + if is_urgent { HURRIED_MS } else { HEARTBEAT_MS };
        // A frozen leader that can send but not receive must not keep its witnesses from deposing it.
        let heard_ms = self.pongs.values().map(|(_, sent_ms)| *sent_ms).fold(bound.proof_ms(), u64::max);
        let message = if now >= heard_ms + PROMISE_MS {
            Message::Ping { sent_ms: now }
        } else {
            Message::Heartbeat {
                epoch: bound.epoch.clone(),
                sent_ms: now,
                witnesses: bound.witnesses.clone(),
                asks_veto: bound.is_key_lost
                    || !situation.has_dcs
                    || situation.is_late
                    || situation.guarded != Some(bound.epoch.version)
                    || bound.leaving_ms.is_some_and(|since| now >= since + VETO_MS),
            }
        };
        let witnesses = bound.witnesses.keys().filter(|_| bound.is_announced);
        witnesses.map(|name| Action::Send(name.clone(), message.clone())).collect()
    }

    /// Takes a message that is meant for the leader.
    pub fn receive(&mut self, now: u64, from: &MemberName, message: &Message) {
        let bound = self.bound.as_mut().filter(|bound| bound.witnesses.contains_key(from));
        match (message, bound) {
            // An earlier agent of this member had another clock.
            (Message::Pong { sent_ms, process }, _) if *sent_ms <= now => {
                self.pongs.insert(from.clone(), (*process, *sent_ms));
            }
            (Message::Answer { epoch, sent_ms }, Some(bound)) if *epoch == bound.epoch && *sent_ms <= now => {
                let newest = bound.answered_ms.entry(from.clone()).or_default();
                *newest = (*newest).max(*sent_ms);
            }
            (Message::Refusal { epoch, is_deposing }, Some(bound)) if *epoch == bound.epoch => {
                bound.refusals.insert(from.clone(), *is_deposing);
            }
            (Message::Veto { epoch }, Some(bound)) if *epoch == bound.epoch => {
                (self.bound, self.is_vetoed) = (None, true);
            }
            (
                Message::Ping { .. }
                | Message::Pong { .. }
                | Message::Heartbeat { .. }
                | Message::Answer { .. }
                | Message::Veto { .. }
                | Message::Refusal { .. }
                | Message::Silence { .. }
                | Message::Compare { .. }
                | Message::Compared { .. }
                | Message::Resignation { .. },
                _,
            ) => {}
        }
    }

    /// Takes the outcome of [`Action::Renumber`]: the new version, if the DCS has confirmed it.
    pub fn renumbered(&mut self, now: u64, situation: &Situation, version: Option<Version>) {
        self.is_renumbering = false;
        let Some(version) = version else {
            self.next_renumbering_ms = now + if self.bound.is_some() { HEARTBEAT_MS / 2 } else { PAUSE_MS[1] };
            return;
        };
        self.is_vetoed = false;
        if self.bound.is_some() {
            self.leave_epoch(now);
        } else if let (Ok(witnesses), true) = (self.candidates(now, situation), situation.leads) {
            let epoch = Epoch { version, leader: self.me.clone(), process: self.process };
            let (answered_ms, refusals) = Default::default();
            self.bound = Some(Bound {
                epoch,
                witnesses,
                answered_ms,
                refusals,
                began_ms: now,
                leaving_ms: None,
                is_key_lost: false,
                is_announced: false,
            });
            // The guard needs some milliseconds to confirm its deadline.
            self.next_message_ms = now + HEARTBEAT_MS / 5;
        }
    }

    /// Ends an epoch in which the witnesses cannot delete the key, and begins the pause before the next ones.
    fn leave_epoch(&mut self, now: u64) {
        let Some(ended) = self.bound.take() else { return };
        let doubled = if now >= ended.began_ms + STABLE_MS { 0 } else { self.pause_ms * 2 };
        self.pause_ms = doubled.clamp(PAUSE_MS[0], PAUSE_MS[1]);
        (self.next_renumbering_ms, self.next_message_ms) = (now + self.pause_ms, now);
        self.pongs.clear();
    }

    /// The key is absent. The leader asks for a veto, which proves that its witnesses have not deleted it.
    pub fn key_lost(&mut self, now: u64) {
        if let Some(bound) = &mut self.bound {
            (bound.is_key_lost, self.next_message_ms) = (true, now);
        }
    }

    /// Ends the bond, because the server accepts no writes any more.
    pub fn end(&mut self) {
        (self.bound, self.is_vetoed) = (None, false);
        self.pongs.clear();
    }
}
