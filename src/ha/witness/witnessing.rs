//! The rules of a witness.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pgherd_cluster::{MemberName, Version};

use super::{Action, Epoch, Message, PROMISE_MS, Situation};

/// After this time without a heartbeat, a witness asks the others and the DCS, so that it knows their answers in time.
const PREPARE_MS: u64 = 1_000;

/// The time between two rounds of questions: at first, and after [`URGENT_MS`] without a heartbeat.
const ASK_MS: [u64; 2] = [100, 1_000];
const URGENT_MS: u64 = 6_000;

/// How long an answer of the DCS or of another witness counts, in addition to the time between two rounds.
const FRESH_MS: u64 = 400;

/// How long the leader's PostgreSQL has to answer before a promise.
const SERVER_MS: u64 = 500;

/// How many epochs a witness remembers. The server of an earlier one was killed at the end of its lease.
const MAX_EPOCHS: usize = 64;

/// What a witness has done in an epoch. It answers only in the first state, and never returns to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stance {
    Answering,
    /// It removes its upstream, and then promises.
    Detaching,
    Promised,
    /// It never promises.
    Vetoed,
    /// The key has another version.
    Over,
}

#[derive(Clone, Debug)]
struct Witnessed {
    epoch: Epoch,
    stance: Stance,
    /// The time of the last answer.
    answered_ms: u64,
    /// The other witnesses, and when each has last said that it does not hear the leader.
    others: BTreeMap<MemberName, Option<u64>>,
    promises: BTreeSet<MemberName>,
    /// When the DCS has last shown this version.
    confirmed_ms: Option<u64>,
    /// Since when the leader's PostgreSQL has been asked without a break.
    asked_ms: u64,
    /// When it has last answered.
    served_ms: Option<u64>,
}

impl Witnessed {
    fn is_open(&self) -> bool {
        matches!(self.stance, Stance::Answering | Stance::Detaching | Stance::Promised)
    }

    fn interval(&self, now: u64) -> u64 {
        ASK_MS[usize::from(now >= self.answered_ms + URGENT_MS)]
    }

    fn is_fresh(&self, now: u64, at: Option<u64>) -> bool {
        at.is_some_and(|at| at > self.answered_ms && now < at + self.interval(now) + FRESH_MS)
    }
}

/// The state of a member as a witness.
#[derive(Clone, Debug, Default)]
pub struct Witness {
    me: MemberName,
    process: u64,
    /// The newest one last. Only that one can be open.
    epochs: VecDeque<Witnessed>,
    /// The epoch whose leader this member must not follow, and since when.
    fence: Option<(Epoch, u64)>,
    next_round_ms: u64,
    /// The outcome of [`Action::AskServer`] is pending.
    is_asking: bool,
    /// The agent is about to end.
    is_leaving: bool,
}

impl Witness {
    /// The state of a new agent. `fence`: what the previous one has stored.
    pub fn new(me: MemberName, process: u64, fence: Option<Epoch>) -> Self {
        Self { me, process, fence: fence.map(|epoch| (epoch, 0)), ..Self::default() }
    }

    /// The epoch whose leader this member must not follow. The agent stores it, removes the upstream, and then calls
    /// [`Self::detached`].
    pub fn fence(&self) -> Option<&Epoch> {
        self.fence.as_ref().map(|(epoch, _)| epoch)
    }

    /// Whether the promise waits for [`Self::detached`].
    pub fn is_detaching(&self) -> bool {
        self.epochs.back().is_some_and(|it| it.stance == Stance::Detaching)
    }

    /// The leader that this member has just given up. An election need not wait for its host.
    pub fn deposed(&self, now: u64) -> Option<&MemberName> {
        let is_recent = |since: u64| since > 0 && now < since + URGENT_MS;
        self.fence.as_ref().filter(|(_, since)| is_recent(*since)).map(|(epoch, _)| &epoch.leader)
    }

    /// Takes a message that is meant for a witness, and returns the reply.
    pub fn receive(&mut self, now: u64, from: &MemberName, message: &Message) -> Option<Message> {
        let is_leaving = self.is_leaving;
        match message {
            Message::Ping { sent_ms } => {
                (!is_leaving).then_some(Message::Pong { sent_ms: *sent_ms, process: self.process })
            }
            Message::Heartbeat { epoch, sent_ms, witnesses, asks_veto } if epoch.leader == *from => {
                let stance = self.enter(epoch, witnesses).map_or(Stance::Over, |it| {
                    if it.stance == Stance::Answering {
                        it.answered_ms = now;
                        it.stance = if *asks_veto || is_leaving { Stance::Vetoed } else { Stance::Answering };
                    }
                    it.stance
                });
                let epoch = epoch.clone();
                Some(match stance {
                    Stance::Answering => Message::Answer { epoch, sent_ms: *sent_ms },
                    Stance::Vetoed => Message::Veto { epoch },
                    Stance::Detaching | Stance::Promised => Message::Refusal { epoch, is_deposing: true },
                    Stance::Over => Message::Refusal { is_deposing: self.fence() == Some(&epoch), epoch },
                })
            }
            Message::Silence { epoch, has_promised } => {
                let it = self.epochs.back_mut().filter(|it| it.epoch == *epoch)?;
                *it.others.get_mut(from)? = Some(now);
                if *has_promised && it.promises.insert(from.clone()) {
                    self.next_round_ms = now;
                }
                None
            }
            Message::Heartbeat { .. }
            | Message::Pong { .. }
            | Message::Answer { .. }
            | Message::Veto { .. }
            | Message::Refusal { .. }
            | Message::Compare { .. }
            | Message::Compared { .. }
            | Message::Resignation { .. } => None,
        }
    }

    /// The record of an epoch; `None`: another process is its witness. A new one ends the open one.
    fn enter(&mut self, epoch: &Epoch, witnesses: &BTreeMap<MemberName, u64>) -> Option<&mut Witnessed> {
        if witnesses.get(&self.me) != Some(&self.process) {
            return None;
        }
        if self.epochs.iter().all(|it| it.epoch != *epoch) {
            self.epochs.iter_mut().filter(|it| it.is_open()).for_each(|it| it.stance = Stance::Over);
            self.epochs.drain(..self.epochs.len().saturating_sub(MAX_EPOCHS));
            self.epochs.push_back(Witnessed {
                epoch: epoch.clone(),
                stance: Stance::Answering,
                answered_ms: 0,
                others: witnesses.keys().filter(|name| **name != self.me).map(|name| (name.clone(), None)).collect(),
                promises: BTreeSet::new(),
                confirmed_ms: None,
                asked_ms: 0,
                served_ms: None,
            });
        }
        self.epochs.iter_mut().find(|it| it.epoch == *epoch)
    }

    /// When [`Self::tick`] has to be called next. `None`: only after a message.
    pub fn due_ms(&self) -> Option<u64> {
        let prepare = self.epochs.back().filter(|it| it.is_open()).map(|it| it.answered_ms + PREPARE_MS);
        self.fence.as_ref().map(|_| 0).or(prepare).map(|at| at.max(self.next_round_ms))
    }

    /// Returns what is due now.
    pub fn tick(&mut self, now: u64, situation: &Situation) -> Vec<Action> {
        let Some(due_ms) = self.due_ms().filter(|at| now >= *at) else { return Vec::new() };
        let silent = self.epochs.back_mut().filter(|it| it.is_open() && now >= it.answered_ms + PREPARE_MS);
        let Some(it) = silent else {
            let is_urgent = self.fence.as_ref().is_some_and(|(_, since)| now < since + URGENT_MS);
            self.next_round_ms = now + ASK_MS[usize::from(!is_urgent)];
            return vec![Action::ReadKey];
        };
        // A witness that was suspended or late itself has not heard what the leader has sent since.
        if it.asked_ms <= it.answered_ms || now >= due_ms + SERVER_MS {
            it.asked_ms = now;
        }
        // Without agent and guard, nobody freezes the server.
        let served_until_ms = it.served_ms.map_or(0, |at| at + PROMISE_MS);
        let promise_ms = (it.answered_ms + PROMISE_MS).max(it.asked_ms + SERVER_MS).max(served_until_ms);
        self.next_round_ms = (now + it.interval(now)).min(if now < promise_ms { promise_ms } else { u64::MAX });
        // A promise that leads to nothing would only interrupt the replication.
        let is_promising = it.others.values().all(|at| it.is_fresh(now, *at)) && it.is_fresh(now, it.confirmed_ms);
        if it.stance == Stance::Answering && now >= promise_ms && is_promising && !situation.is_paused {
            it.stance = Stance::Detaching;
            self.fence = Some((it.epoch.clone(), now));
        }
        let has_promised = it.stance == Stance::Promised;
        let silence = Message::Silence { epoch: it.epoch.clone(), has_promised };
        let told = it.others.keys().filter(|_| now >= served_until_ms);
        let mut actions: Vec<Action> = told.map(|name| Action::Send(name.clone(), silence.clone())).collect();
        if it.stance == Stance::Answering && !std::mem::replace(&mut self.is_asking, true) {
            actions.push(Action::AskServer(it.epoch.clone()));
        }
        let deletes = has_promised && it.promises.len() == it.others.len();
        actions.extend(deletes.then_some(Action::Delete(it.epoch.version)));
        actions.push(Action::ReadKey);
        actions
    }

    /// Takes the version of the leader key, which the majority of the DCS had at some time after `sent_ms`.
    pub fn read(&mut self, now: u64, sent_ms: u64, key: Option<Version>) {
        // An earlier read may have found the key before this epoch began.
        if let Some(it) = self.epochs.back_mut().filter(|it| it.is_open() && sent_ms > it.answered_ms) {
            if key != Some(it.epoch.version) {
                it.stance = Stance::Over;
            } else if it.confirmed_ms.replace(now).is_none() && now >= it.answered_ms + PROMISE_MS {
                self.next_round_ms = now;
            }
        }
        self.fence.take_if(|(epoch, since)| sent_ms >= *since && key.is_some_and(|key| key != epoch.version));
    }

    /// Takes the outcome of [`Action::AskServer`]. Returns whether this is the first answer that prevents a promise
    /// which would be due.
    pub fn server_asked(&mut self, now: u64, epoch: &Epoch, has_answered: bool) -> bool {
        self.is_asking = false;
        let answering = self.epochs.back_mut().filter(|it| it.epoch == *epoch && it.stance == Stance::Answering);
        let Some(it) = answering.filter(|_| has_answered) else { return false };
        let due_ms = it.answered_ms + PROMISE_MS;
        it.served_ms.replace(now).is_none_or(|before| before < due_ms) && now >= due_ms
    }

    /// The agent is about to end. Returns a veto, so that the leader needs neither this witness nor the DCS to go on.
    pub fn leave(&mut self) -> Option<(MemberName, Message)> {
        self.is_leaving = true;
        let it = self.epochs.back_mut().filter(|it| it.stance == Stance::Answering)?;
        it.stance = Stance::Vetoed;
        Some((it.epoch.leader.clone(), Message::Veto { epoch: it.epoch.clone() }))
    }

    /// The fence of this epoch is on disk, and the server receives nothing from its leader.
    pub fn detached(&mut self, now: u64, epoch: &Epoch) {
        if let Some(it) = self.epochs.back_mut().filter(|it| it.epoch == *epoch && it.stance == Stance::Detaching) {
            it.stance = Stance::Promised;
            self.next_round_ms = now;
        }
    }
}
