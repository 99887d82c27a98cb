//! Finds out whether the leader's network is worse than that of the other members.
//!
//! Nothing here is part of the proof: the results only let the leader stop its server.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::observation::LinkFault;
use pgherd_cluster::MemberName;

use super::{Action, HEARTBEAT_MS, Message};

/// For how long heartbeats are remembered. After a cut that the leader survives, TCP has recovered within this time.
const STEADY_MS: u64 = 3_000;

/// So many unanswered heartbeats in a row are a cut.
const CUT_HEARTBEATS: usize = 4;

/// A link is lossy if a quarter of the heartbeats of this time is lost, in so many separate gaps. One gap is a cut.
const LOSSY_MS: u64 = 2_000;
const LOSSY_GAPS: usize = 3;

/// A heartbeat without an answer after this time counts as lost.
const ANSWER_MS: u64 = 150;

/// For each request of the leader, a witness sends this many pings to each other one. None of the second number may be
/// lost.
const PINGS_PER_REQUEST: u32 = 8;
const PINGS_FOR_PROOF: u32 = 16;

/// For how long a witness adds up its pings. So one lost ping prevents a handover for this time.
const COUNTED_MS: u64 = 60_000;

/// How long the leader relies on a witness's report.
const REPORT_MS: u64 = 1_000;

/// The leader's measurement.
#[derive(Clone, Debug, Default)]
pub struct LeaderLinks {
    /// For each witness, when the last heartbeats or pings were sent, and whether it has answered.
    heartbeats: BTreeMap<MemberName, VecDeque<(u64, bool)>>,
    /// When each witness has last reported that it loses no packets to the others.
    lossless_ms: BTreeMap<MemberName, u64>,
}

impl LeaderLinks {
    /// Takes what the leader is about to send. Returns the requests to add to it.
    pub fn sent(&mut self, now: u64, actions: &[Action], witnesses: &BTreeSet<MemberName>) -> Vec<Action> {
        self.heartbeats.retain(|name, _| witnesses.contains(name));
        let mut has_sent = false;
        for action in actions {
            if let Action::Send(to, Message::Heartbeat { sent_ms, .. } | Message::Ping { sent_ms }) = action {
                let sent = self.heartbeats.entry(to.clone()).or_default();
                sent.retain(|(ms, _)| ms + STEADY_MS + ANSWER_MS + HEARTBEAT_MS >= now);
                sent.push_back((*sent_ms, false));
                has_sent = true;
            }
        }
        if !has_sent || self.heartbeats.len() < 2 || !self.are_lossy(now) {
            return Vec::new();
        }
        let request = |to: &MemberName| Action::Send(to.clone(), Message::Compare { witnesses: witnesses.clone() });
        witnesses.iter().map(request).collect()
    }

    /// Takes any message.
    pub fn receive(&mut self, now: u64, from: &MemberName, message: &Message) {
        if let (Message::Answer { sent_ms, .. } | Message::Pong { sent_ms, .. }, Some(sent)) =
            (message, self.heartbeats.get_mut(from))
        {
            sent.iter_mut().filter(|(ms, _)| ms == sent_ms).for_each(|(_, is_answered)| *is_answered = true);
        }
        if let Message::Compared { is_lossless } = message {
            self.lossless_ms.remove(from);
            self.lossless_ms.extend(is_lossless.then(|| (from.clone(), now)));
        }
    }

    /// Combines the heartbeats with what TCP shows of replication.
    pub fn fault(&self, now: u64, is_replication_cut: bool) -> Option<LinkFault> {
        let is_lossless = |name| self.lossless_ms.get(name).is_some_and(|at| now < at + REPORT_MS);
        if self.heartbeats.len() < 2 {
            return None;
        }
        if self.heartbeats.keys().all(is_lossless) && self.are_lossy(now) {
            return Some(LinkFault::PacketLoss);
        }
        (is_replication_cut && self.are_steady(now)).then_some(LinkFault::Replication)
    }

    /// For each witness, whether it has answered each heartbeat of this time.
    fn answers(&self, now: u64, within_ms: u64) -> impl Iterator<Item = Vec<bool>> {
        let counts = move |ms: u64| (ms + ANSWER_MS..=ms + ANSWER_MS + within_ms).contains(&now);
        self.heartbeats.values().map(move |sent| sent.iter().filter(|(ms, _)| counts(*ms)).map(|it| it.1).collect())
    }

    fn are_steady(&self, now: u64) -> bool {
        self.answers(now, STEADY_MS).all(|answers| {
            // The leader's timers may be a little late.
            let is_complete = answers.len() as u64 >= STEADY_MS / HEARTBEAT_MS * 4 / 5;
            is_complete && gaps(&answers).all(|length| length < CUT_HEARTBEATS)
        })
    }

    fn are_lossy(&self, now: u64) -> bool {
        self.answers(now, LOSSY_MS)
            .all(|answers| gaps(&answers).count() >= LOSSY_GAPS && 4 * gaps(&answers).sum::<usize>() >= answers.len())
    }
}

/// The lengths of the series of unanswered heartbeats.
fn gaps(answers: &[bool]) -> impl Iterator<Item = usize> {
    answers.split(|is_answered| *is_answered).map(<[bool]>::len).filter(|length| *length > 0)
}

/// A witness's measurement of its links to the other witnesses.
#[derive(Clone, Debug, Default)]
pub struct WitnessLinks {
    /// When the first and the last pings were sent.
    pinged_ms: Option<(u64, u64)>,
    pings: u32,
    pongs: u32,
}

impl WitnessLinks {
    /// Takes any message, and returns what to send.
    pub fn receive(&mut self, now: u64, me: &MemberName, from: &MemberName, message: &Message) -> Vec<Action> {
        if let (Message::Pong { sent_ms, .. }, Some((first, last))) = (message, self.pinged_ms) {
            self.pongs += u32::from((first..=last).contains(sent_ms));
        }
        let Message::Compare { witnesses } = message else { return Vec::new() };
        if self.pinged_ms.is_some_and(|(first, _)| now >= first + COUNTED_MS) {
            *self = Self::default();
        }
        // The last pings need time for their answers.
        if self.pinged_ms.is_some_and(|(_, last)| now < last + HEARTBEAT_MS / 2) {
            return Vec::new();
        }
        let is_lossless = self.pings >= PINGS_FOR_PROOF && self.pongs >= self.pings;
        let mut actions = vec![Action::Send(from.clone(), Message::Compared { is_lossless })];
        self.pinged_ms = Some((self.pinged_ms.map_or(now, |(first, _)| first), now));
        for other in witnesses.iter().filter(|name| *name != me) {
            let ping = Action::Send(other.clone(), Message::Ping { sent_ms: now });
            actions.extend(std::iter::repeat_n(ping, PINGS_PER_REQUEST as usize));
            self.pings += PINGS_PER_REQUEST;
        }
        actions
    }
}

#[cfg(test)]
mod tests {
    use super::super::Epoch;
    use super::*;
    use pgherd_cluster::Version;

    /// Whether the heartbeat with this number, or the ping with it, is lost.
    type Losses = fn(u64) -> bool;

    /// The first fault that the leader `a` finds in 70 heartbeats. Replication is cut from the 50th on.
    fn fault(to: [Losses; 2], between: Losses, is_replication_cut: bool) -> Option<LinkFault> {
        let (names, me) = (["b", "c"].map(MemberName::from), MemberName::from("a"));
        let epoch = Epoch { version: Version::new(7), leader: me.clone(), process: 1 };
        let (mut leader, mut witnesses, mut pings) =
            (LeaderLinks::default(), [WitnessLinks::default(), WitnessLinks::default()], 0);
        (0..70).find_map(|number| {
            let (now, epoch) = (number * HEARTBEAT_MS, &epoch);
            let all = names.iter().map(|name| (name.clone(), 1)).collect();
            let heartbeat = Message::Heartbeat { epoch: epoch.clone(), sent_ms: now, witnesses: all, asks_veto: false };
            let requests = leader.sent(
                now,
                &names.clone().map(|name| Action::Send(name, heartbeat.clone())),
                &names.clone().into(),
            );
            for i in (0..2).filter(|i| !to[*i](number)) {
                leader.receive(now, &names[i], &Message::Answer { epoch: epoch.clone(), sent_ms: now });
                let Some(Action::Send(_, request)) = requests.get(i) else { continue };
                for action in witnesses[i].receive(now, &names[i], &me, request) {
                    let Action::Send(to, message) = action else { panic!("{action:?}") };
                    pings += 1;
                    if to == me {
                        leader.receive(now, &names[i], &message);
                    } else if !between(pings) {
                        witnesses[i].receive(now, &names[i], &to, &Message::Pong { sent_ms: now, process: 1 });
                    }
                }
            }
            leader.fault(now, is_replication_cut && number >= 50)
        })
    }

    #[test]
    fn only_a_fault_of_the_leader_alone_counts() {
        let (none, third, rare): (Losses, Losses, Losses) = (|_| false, |n| n % 3 == 0, |n| n % 10 == 0);
        let cut: Losses = |n| (40..56).contains(&n);
        for (what, to, between, is_cut, expected) in [
            ("nothing is wrong", [none; 2], none, false, None),
            ("only replication is cut", [none; 2], none, true, Some(LinkFault::Replication)),
            ("the same with single losses", [rare; 2], none, true, Some(LinkFault::Replication)),
            ("TCP recovers from a cut of the host", [cut; 2], none, true, None),
            ("a witness is cut off, too", [none, cut], none, true, None),
            ("the leader loses a third", [third; 2], none, false, Some(LinkFault::PacketLoss)),
            ("the whole network loses packets", [third; 2], rare, false, None),
            ("a witness loses packets", [none, third], none, false, None),
            ("the leader loses few", [rare; 2], none, false, None),
        ] {
            assert_eq!(fault(to, between, is_cut), expected, "{what}");
        }
    }
}
