//! Equal situations must be equal states of the model, or there would be infinitely many.

use super::{BLANK, EPOCHS, Fault, Message, NONE, Setup, State, Witness};

impl Setup {
    /// Clears what can have no effect any more, and renames epochs and, if this is allowed, members.
    pub(super) fn normal(&self, s: &State, may_rename: bool) -> State {
        let mut t = *s;
        let any_deletion = || s.epochs.iter().any(|epoch| self.may_delete(epoch));
        t.is_deletion_sent |= self.is(Fault::DeletedWithoutVersion) && any_deletion();
        for (m, me) in t.members.iter_mut().enumerate() {
            if me.leads == NONE && (s.key == NONE || s.epochs[s.key as usize].holder != m) {
                me.lease = self.stop;
            }
            if me.leads == NONE || me.is_free || s.epochs[me.leads as usize].chosen == 0 {
                me.proof = 0;
            }
        }
        for (e, epoch) in t.epochs.iter_mut().enumerate() {
            let leader = s.members[epoch.holder];
            let has_leader = leader.leads == e as u8 && !leader.is_free;
            let blocks =
                |w: usize| epoch.chosen & 1 << w != 0 && matches!(epoch.witness[w], Witness::Vetoed | Witness::Ended);
            // The key of such an epoch can't be deleted by witnesses. Then it only matters which of them answer.
            let is_safe = s.key != e as u8 || (0..self.members).any(blocks);
            for w in 0..self.members {
                if epoch.chosen & 1 << w == 0 {
                    epoch.witness[w] = Witness::New;
                } else if is_safe && !self.is_synchronous && self.fault.is_none() {
                    let answers = has_leader && self.answer(epoch.witness[w]).is_some();
                    epoch.witness[w] = if answers { Witness::Answered(0) } else { Witness::Ended };
                }
                if !has_leader {
                    epoch.link[w] = Message::Nothing;
                }
            }
        }
        if may_rename {
            t = self.sorted(&t);
        }
        let mut order = Vec::with_capacity(EPOCHS);
        for e in std::iter::once(t.key).chain(t.members.iter().flat_map(|m| [m.leads, m.reply])) {
            if e != NONE && !order.contains(&e) {
                order.push(e);
            }
        }
        let number = |e: u8| order.iter().position(|old| *old == e).map_or(NONE, |new| new as u8);
        let old = t.epochs;
        t.epochs = std::array::from_fn(|i| order.get(i).map_or(BLANK, |e| old[*e as usize]));
        t.key = number(t.key);
        t.age = if t.key == NONE { 0 } else { t.age };
        t.members.iter_mut().for_each(|m| (m.leads, m.reply) = (number(m.leads), number(m.reply)));
        t
    }

    /// The same state with the members in another order. No rule depends on a member's name.
    pub(super) fn sorted(&self, s: &State) -> State {
        let key = if s.key == NONE { BLANK } else { s.epochs[s.key as usize] };
        let mut order: Vec<usize> = (0..self.members).collect();
        order.sort_by_key(|m| {
            let me = s.members[*m];
            let holds_key = s.key != NONE && key.holder == *m;
            let flags = [!holds_key, me.leads != s.key, me.leads == NONE, me.reply == NONE, !me.is_up, me.is_suspended];
            (flags, me.is_free, me.proof, me.lease, me.exact_for, key.witness[*m], key.link[*m])
        });
        let mut t = *s;
        for (epoch, old) in t.epochs.iter_mut().zip(&s.epochs) {
            epoch.chosen = 0;
            for (new, m) in order.iter().enumerate() {
                (epoch.witness[new], epoch.link[new]) = (old.witness[*m], old.link[*m]);
                epoch.chosen |= (old.chosen >> m & 1) << new;
                epoch.holder = if old.holder == *m { new } else { epoch.holder };
            }
        }
        order.iter().enumerate().for_each(|(new, m)| t.members[new] = s.members[*m]);
        t
    }
}
