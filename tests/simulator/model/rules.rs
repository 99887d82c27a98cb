//! What can happen in a state of the model.

use super::{BLANK, EPOCHS, Epoch, Fault, MEMBERS, Member, Message, NONE, Setup, State, Step, Witness};

impl Setup {
    pub(super) fn is(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    /// All members but one, as a bit mask.
    pub(super) fn others(&self, m: usize) -> u8 {
        ((1 << self.members) - 1) & !(1 << m)
    }

    /// Member a leads, and all others have just answered as its witnesses.
    pub(super) fn start(&self) -> State {
        let member = Member {
            is_up: true,
            is_suspended: false,
            leads: NONE,
            proof: 0,
            lease: self.stop,
            is_free: false,
            reply: NONE,
            exact_for: self.drift,
        };
        let mut s =
            State { key: 0, age: 0, epochs: [BLANK; EPOCHS], members: [member; MEMBERS], is_deletion_sent: false };
        (s.members[0].leads, s.members[0].lease) = (0, 0);
        if self.has_witnesses {
            s.epochs[0].chosen = self.others(0);
            (1..self.members).for_each(|w| s.epochs[0].witness[w] = Witness::Answered(0));
        }
        s
    }

    /// Whether this member's server would acknowledge a new commit now.
    pub(super) fn acknowledges(&self, s: &State, m: usize) -> bool {
        let me = s.members[m];
        if !me.is_up || me.is_suspended || me.leads == NONE || me.lease >= self.stop {
            return false;
        }
        let epoch = s.epochs[me.leads as usize];
        let needs_answers = epoch.chosen != 0 && !me.is_free && !self.is(Fault::NoFreeze);
        if needs_answers && me.proof >= self.freeze {
            return false;
        }
        let confirms = |w: usize| {
            let standby = s.members[w];
            let is_cut = epoch.witness[w] == Witness::Promised && !self.is(Fault::StreamNotCut);
            w != m && standby.is_up && !standby.is_suspended && standby.leads == NONE && !is_cut
        };
        !self.is_synchronous || (0..self.members).any(confirms)
    }

    pub(super) fn leaders(&self, s: &State) -> usize {
        (0..self.members).filter(|m| self.acknowledges(s, *m)).count()
    }

    /// Writes the leader key, which gives it a new version.
    pub(super) fn write_key(&self, s: &mut State, holder: usize) -> u8 {
        let is_used = |e: &u8| s.key == *e || s.members.iter().any(|m| m.leads == *e || m.reply == *e);
        let epoch = (0..EPOCHS as u8).find(|e| !is_used(e)).expect("members refer to at most two epochs each");
        s.epochs[epoch as usize] = Epoch { holder, ..BLANK };
        s.key = epoch;
        epoch
    }

    /// Creates the absent key: this member has won the election and is promoted at once.
    pub(super) fn acquire(&self, s: &mut State, m: usize) {
        let epoch = self.write_key(s, m);
        let me = &mut s.members[m];
        (me.leads, me.reply, me.is_free, me.proof, me.lease, s.age) = (epoch, NONE, false, 0, 0, 0);
    }

    pub(super) fn receive_reply(&self, s: &mut State, m: usize) {
        let me = &mut s.members[m];
        (me.leads, me.reply, me.is_free, me.proof) = (me.reply, NONE, false, 0);
    }

    /// No witness has promised yet, so the choice of the witnesses counts as an answer.
    pub(super) fn choose(&self, s: &mut State, m: usize, chosen: u8) {
        s.epochs[s.members[m].leads as usize].chosen = chosen;
        s.members[m].proof = 0;
    }

    pub(super) fn end_process(&self, s: &mut State, w: usize) {
        for epoch in &mut s.epochs {
            epoch.witness[w] = match epoch.witness[w] {
                Witness::Promised if self.is(Fault::PromiseForgotten) => Witness::Forgetful,
                Witness::Answered(_) if self.is(Fault::AnswerForgotten) => Witness::Answered(self.promise),
                kept @ (Witness::Promised | Witness::Forgetful) => kept,
                Witness::New | Witness::Answered(_) | Witness::Vetoed | Witness::Ended => Witness::Ended,
            };
        }
    }

    /// Whether the witnesses may delete the key of this epoch.
    pub(super) fn may_delete(&self, epoch: &Epoch) -> bool {
        let is_chosen = |w: &usize| epoch.chosen & 1 << w != 0;
        let has_promised = |w: &usize| matches!(epoch.witness[*w], Witness::Promised | Witness::Forgetful);
        let promises = (0..self.members).filter(is_chosen).filter(has_promised).count();
        promises > 0 && promises + usize::from(self.is(Fault::PromiseMissing)) >= epoch.chosen.count_ones() as usize
    }

    /// One tick passes. `late`: the members whose clocks do not advance, as a bit mask.
    pub(super) fn tick(&self, s: &State, late: u8) -> State {
        let mut t = *s;
        let stands = |m: usize| late & 1 << m != 0 || s.members[m].is_suspended;
        t.age = (t.age + 1).min(self.ttl);
        for epoch in &mut t.epochs {
            let passed = u8::from(!stands(epoch.holder));
            for w in 0..self.members {
                if let (Witness::Answered(age), false) = (&mut epoch.witness[w], stands(w)) {
                    *age = (*age + 1).min(self.promise);
                }
                // An answer to a heartbeat that is too old proves nothing.
                epoch.link[w] = match epoch.link[w] {
                    Message::Heartbeat(age) if age + passed < self.freeze => Message::Heartbeat(age + passed),
                    Message::Answer(age) if age + passed < self.freeze => Message::Answer(age + passed),
                    Message::Answer(age) if self.is(Fault::CountedFromArrival) => Message::Answer(age),
                    Message::Veto => Message::Veto,
                    Message::Nothing | Message::Heartbeat(_) | Message::Answer(_) => Message::Nothing,
                };
            }
        }
        for (m, me) in t.members.iter_mut().enumerate().take(self.members) {
            me.exact_for = if late & 1 << m != 0 { self.drift } else { me.exact_for.saturating_sub(1) };
            if !stands(m) {
                me.proof = (me.proof + 1).min(self.freeze);
                me.lease = if self.ttl > 0 { (me.lease + 1).min(self.stop) } else { me.lease };
            }
            if me.lease >= self.stop {
                // The server is killed at the deadline of the lease.
                (me.leads, me.is_free, me.proof) = (NONE, false, 0);
            }
        }
        t
    }

    /// All that can happen next.
    pub(super) fn steps(&self, s: &State, out: &mut Vec<Step>) {
        let mut add = |name, m, t| out.push((name, m, t));
        for late in 0..1 << self.members {
            let may_lose = |m: usize| self.drift > 0 && s.members[m].exact_for == 0;
            if (0..self.members).all(|m| late & 1 << m == 0 || may_lose(m)) {
                add(
                    if late == 0 { "a tick passes" } else { "a tick passes, but not on every clock" },
                    NONE as usize,
                    self.tick(s, late),
                );
            }
        }
        if s.key != NONE {
            let epoch = &s.epochs[s.key as usize];
            let deleted = State { key: NONE, is_deletion_sent: false, ..*s };
            if self.ttl > 0 && s.age >= self.ttl {
                add("loses its key, because the lease has expired", epoch.holder, deleted);
            }
            if self.may_delete(epoch) || s.is_deletion_sent {
                add("loses its key, because the witnesses delete it", epoch.holder, deleted);
            }
        }
        for m in 0..self.members {
            self.machine_steps(s, m, &mut add);
            if s.members[m].is_up && !s.members[m].is_suspended {
                self.dcs_steps(s, m, &mut add);
                self.leader_steps(s, m, &mut add);
                self.witness_steps(s, m, &mut add);
            }
        }
    }

    pub(super) fn machine_steps(&self, s: &State, m: usize, add: &mut impl FnMut(&'static str, usize, State)) {
        let me = s.members[m];
        let mut t = *s;
        if !me.is_up {
            t.members[m].is_up = true;
            return add("starts", m, t);
        }
        if self.has_suspensions {
            t.members[m].is_suspended = !me.is_suspended;
            add(if me.is_suspended { "is resumed" } else { "is suspended" }, m, t);
        }
        t = *s;
        self.end_process(&mut t, m);
        // PostgreSQL and the guard continue, so a leader stays bound to its witnesses.
        t.members[m].is_free |= self.is(Fault::RestartedAsFree) && me.leads != NONE;
        add("restarts its agent", m, t);
        t.members[m] = Member {
            is_up: false,
            is_suspended: false,
            leads: NONE,
            proof: 0,
            lease: self.stop,
            is_free: false,
            reply: NONE,
            ..me
        };
        add("loses power", m, t);
    }

    pub(super) fn dcs_steps(&self, s: &State, m: usize, add: &mut impl FnMut(&'static str, usize, State)) {
        let me = s.members[m];
        let mut t = *s;
        if s.key == NONE {
            self.acquire(&mut t, m);
            add("wins the election", m, t);
        } else if s.epochs[s.key as usize].holder == m {
            (t.age, t.members[m].lease) = (0, 0);
            add("renews its lease", m, t);
            t = *s;
            t.members[m].reply = self.write_key(&mut t, m);
            if !self.is_coarse {
                if me.reply == NONE {
                    add("renumbers its key", m, t);
                }
            } else {
                let mut lost = t;
                lost.members[m].reply = NONE;
                add("renumbers its key, but gets no response", m, lost);
                self.receive_reply(&mut t, m);
                add("renumbers its key", m, t);
            }
        }
        if me.reply != NONE {
            t = *s;
            t.members[m].reply = NONE;
            add("gives up waiting for the response", m, t);
            t = *s;
            self.receive_reply(&mut t, m);
            add("learns the new version of its key", m, t);
        }
    }

    pub(super) fn leader_steps(&self, s: &State, m: usize, add: &mut impl FnMut(&'static str, usize, State)) {
        let me = s.members[m];
        if me.leads == NONE || me.is_free {
            return;
        }
        let e = me.leads as usize;
        let epoch = s.epochs[e];
        if self.has_witnesses && (epoch.chosen == 0 || self.is(Fault::ReplacedInPlace)) {
            // In a synchronous mode, all standbys that confirm commits must be witnesses.
            let needs_all = self.is_synchronous && !self.is(Fault::StandbyIsNoWitness);
            let others = self.others(m);
            for chosen in (1..=others).filter(|set| set & !others == 0 && *set != epoch.chosen) {
                if chosen == others || !needs_all {
                    let mut t = *s;
                    self.choose(&mut t, m, chosen);
                    add("chooses witnesses", m, t);
                }
            }
        }
        if self.is(Fault::FreeBeforeResponse) && epoch.chosen != 0 {
            let mut t = *s;
            t.members[m].is_free = true;
            add("assumes that the DCS has renumbered its key", m, t);
        }
        for w in (0..self.members).filter(|w| epoch.chosen & 1 << w != 0) {
            let mut t = *s;
            if !self.is_coarse {
                t.epochs[e].link[w] = Message::Heartbeat(0);
                add("sends a heartbeat", m, t);
            } else if s.members[w].is_up
                && !s.members[w].is_suspended
                && let Some(witness) = self.answer(epoch.witness[w])
            {
                (t.epochs[e].witness[w], t.epochs[e].link[w]) = (witness, Message::Answer(0));
                add("sends a heartbeat, which is answered", m, t);
            }
            t = *s;
            t.epochs[e].link[w] = Message::Nothing;
            match epoch.link[w] {
                Message::Answer(age) => {
                    let age = if self.is(Fault::CountedFromArrival) { 0 } else { age };
                    t.members[m].proof = me.proof.min(age);
                    add("receives an answer", m, t);
                }
                Message::Veto => {
                    t.members[m].is_free = true;
                    add("receives a veto", m, t);
                }
                Message::Nothing | Message::Heartbeat(_) => {}
            }
        }
    }

    /// The state of a witness after it has answered a heartbeat. `None`: it does not answer.
    pub(super) fn answer(&self, witness: Witness) -> Option<Witness> {
        match witness {
            Witness::New | Witness::Answered(_) => Some(Witness::Answered(0)),
            Witness::Promised if self.is(Fault::PromiseBroken) => Some(witness),
            Witness::Forgetful => Some(witness),
            Witness::Promised | Witness::Vetoed | Witness::Ended => None,
        }
    }

    pub(super) fn witness_steps(&self, s: &State, w: usize, add: &mut impl FnMut(&'static str, usize, State)) {
        for (e, epoch) in s.epochs.iter().enumerate().filter(|(_, epoch)| epoch.chosen & 1 << w != 0) {
            let mut set = |name, witness, link| {
                let mut t = *s;
                (t.epochs[e].witness[w], t.epochs[e].link[w]) = (witness, link);
                add(name, w, t);
            };
            let (witness, link) = (epoch.witness[w], epoch.link[w]);
            if let (Message::Heartbeat(age), Some(next)) = (link, self.answer(witness)) {
                set("answers a heartbeat", next, Message::Answer(age));
            }
            match witness {
                Witness::Answered(age) => {
                    set("vetoes", Witness::Vetoed, Message::Veto);
                    if age >= self.promise {
                        set("promises", Witness::Promised, link);
                    }
                }
                Witness::Vetoed if self.is(Fault::VetoForgotten) => set("promises", Witness::Promised, link),
                Witness::New | Witness::Promised | Witness::Vetoed | Witness::Ended | Witness::Forgetful => {}
            }
        }
    }
}
