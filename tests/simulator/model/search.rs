//! Visits the states of the model.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::{NONE, Setup, State, Witness};

/// A hash stands for a state. Among two million states, two have the same one with a probability of 10^-7.
fn fingerprint(state: &State) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.hash(&mut hasher);
    hasher.finish()
}

impl Setup {
    pub(super) fn violation(&self, s: &State) -> Option<&'static str> {
        if self.leaders(s) > 1 {
            return Some("two servers acknowledge writes");
        }
        (self.fault.is_none() && !self.recovers(s)).then_some("the cluster does not recover")
    }

    /// Visits all states, the nearest first. Returns their number, or the shortest way to a violation.
    pub(super) fn explore(&self, has_trace: bool) -> Result<usize, Vec<String>> {
        let start = self.normal(&self.start(), !has_trace);
        let mut seen = HashSet::from([fingerprint(&start)]);
        let mut origins: HashMap<u64, (u64, &str, usize)> = HashMap::new();
        let (mut queue, mut steps) = (VecDeque::from([start]), Vec::new());
        while let Some(state) = queue.pop_front() {
            let id = fingerprint(&state);
            if let Some(why) = self.violation(&state) {
                let mut trace = vec![why.to_owned()];
                let mut at = id;
                while let Some((before, name, m)) = origins.get(&at) {
                    let member = ["a ", "b ", "c ", "d "].get(*m).unwrap_or(&"");
                    trace.push(format!("{member}{name}"));
                    at = *before;
                }
                trace.reverse();
                return Err(trace);
            }
            self.steps(&state, &mut steps);
            for (name, m, next) in steps.drain(..) {
                let next = self.normal(&next, !has_trace);
                let next_id = fingerprint(&next);
                if seen.insert(next_id) {
                    queue.push_back(next);
                    if has_trace {
                        origins.insert(next_id, (id, name, m));
                    }
                }
            }
        }
        Ok(seen.len())
    }

    /// Whether the rules lead to one leader with all witnesses once the members and the DCS can reach each other.
    pub(super) fn recovers(&self, s: &State) -> bool {
        let mut t = *s;
        t.members.iter_mut().for_each(|me| (me.is_up, me.is_suspended) = (true, false));
        (0..3).all(|_| {
            if t.key == NONE {
                self.acquire(&mut t, 0);
            }
            let leader = t.epochs[t.key as usize].holder;
            for m in (0..self.members).filter(|m| *m != leader) {
                // It learns that another member holds the key.
                (t.members[m].leads, t.members[m].reply, t.members[m].is_free) = (NONE, NONE, false);
            }
            (t.age, t.members[leader].lease) = (0, 0);
            let (epoch, others) = (t.epochs[t.key as usize], self.others(leader));
            let answers = |w: usize| w == leader || self.answer(epoch.witness[w]).is_some();
            if t.members[leader].leads != t.key || epoch.chosen != others || !(0..self.members).all(answers) {
                t.members[leader].reply = self.write_key(&mut t, leader);
                self.receive_reply(&mut t, leader);
                self.choose(&mut t, leader, others);
            }
            let key = t.key as usize;
            (0..self.members).filter(|w| *w != leader).for_each(|w| t.epochs[key].witness[w] = Witness::Answered(0));
            t.members[leader].proof = 0;
            let is_fine = self.acknowledges(&t, leader) && self.leaders(&t) == 1;
            t = self.tick(&t, 0);
            is_fine
        })
    }

    /// Whether member a always acknowledges writes under these faults: the DCS accepts no writes for at most `outage`
    /// ticks in a row, and the witnesses in the bit mask `lost` are unreachable at any time. They restart only while
    /// the DCS works.
    pub(super) fn stays_leader(&self, outage: u8, lost: u8) -> bool {
        let mut seen = HashSet::new();
        let mut queue = vec![(self.start(), 0)];
        while let Some((s, down)) = queue.pop() {
            if !self.acknowledges(&s, 0) {
                return false;
            }
            if !seen.insert((fingerprint(&self.normal(&s, false)), down)) {
                continue;
            }
            // Bit 0: the DCS accepts writes. The others: this witness is reachable.
            for choice in 0..1 << self.members {
                let (has_dcs, reachable) = (choice & 1 != 0, choice & !1);
                let is_allowed = (has_dcs || down < outage) && self.others(0) & !reachable & !lost == 0;
                for restarts in [false, true] {
                    if is_allowed && (has_dcs || !restarts) {
                        let next = self.calm_tick(s, has_dcs, reachable, restarts);
                        queue.push((next, if has_dcs { 0 } else { down + 1 }));
                    }
                }
            }
        }
        true
    }

    pub(super) fn calm_tick(&self, mut t: State, has_dcs: bool, reachable: u8, restarts: bool) -> State {
        let e = t.members[0].leads as usize;
        for w in 1..self.members {
            if reachable & 1 << w == 0 {
                if restarts {
                    self.end_process(&mut t, w);
                }
            } else if let (Some(next), true) = (self.answer(t.epochs[e].witness[w]), t.epochs[e].chosen & 1 << w != 0) {
                (t.epochs[e].witness[w], t.members[0].proof) = (next, 0);
            }
        }
        if !has_dcs {
            return self.tick(&t, 0);
        }
        // Witnesses promise only if the DCS responds and none of them has heard the leader. They are faster than it.
        let is_silent = |w: usize| t.epochs[e].witness[w] == Witness::Answered(self.promise);
        if (1..self.members).all(|w| t.epochs[e].chosen & 1 << w == 0 || is_silent(w)) && t.epochs[e].chosen != 0 {
            t.members[0].leads = NONE;
            return t;
        }
        (t.age, t.members[0].lease) = (0, 0);
        let answers = |w: &usize| reachable & 1 << w != 0 && self.answer(t.epochs[e].witness[*w]).is_some();
        let answering = (1..self.members).filter(answers).fold(0, |set, w| set | 1 << w);
        if t.epochs[e].chosen != answering || answering != reachable {
            t.members[0].reply = self.write_key(&mut t, 0);
            self.receive_reply(&mut t, 0);
            self.choose(&mut t, 0, reachable);
        }
        self.tick(&t, 0)
    }
}
