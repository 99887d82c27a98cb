//! Safe transitions between two documents that must always overlap: which standbys acknowledge commits
//! (`synchronous_standby_names`, `ANY n (S)`), and which members may elect a leader (`/sync`: leader, voters `V`,
//! quorum `Q`).
//!
//! The invariant at any time, with the document's leader `L` and the current primary `P`:
//! `|V ∪ {L} ∪ S ∪ {P}| <= Q + n + 1` whenever `V` is not empty, and one of `V ∪ {L}`, `S ∪ {P}` contains the other. So
//! every set of standbys that can acknowledge a commit overlaps with every set that can elect a leader. Changes that
//! make a document stricter come first, changes that make it weaker come last. Each single transition keeps the
//! invariant, so a crash between any two of them is safe.
//!
//! The order of the cases follows Patroni's `QuorumStateResolver` (`patroni/quorum.py`), because both documents are
//! shared in a mixed cluster.

use pgherd_cluster::Names;

/// The current state of both documents, and the wanted one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QuorumState {
    /// The leader in `/sync`.
    pub leader: String,
    /// The current primary.
    pub primary: String,
    /// The number of votes that a candidate needs (`Q`).
    pub quorum: usize,
    /// The voters (`V`), without the leader.
    pub voters: Names,
    /// The number of standbys that must acknowledge a commit (`n`).
    pub numsync: usize,
    /// The standbys that may acknowledge it (`S`).
    pub sync: Names,
    /// How many of the active standbys are confirmed (`c`).
    pub confirmed: usize,
    /// Standbys that stream and may be synchronous (`A`).
    pub active: Names,
    /// The wanted number of acknowledgements (`W`).
    pub wanted: usize,
}

/// A change of one document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    /// Write `/sync`.
    Quorum {
        /// The new leader.
        leader: String,
        /// The new number of votes.
        quorum: usize,
        /// The new voters.
        voters: Names,
    },
    /// Write `synchronous_standby_names`.
    Sync {
        /// The new number of acknowledgements.
        numsync: usize,
        /// The new standbys.
        names: Names,
    },
    /// No more changes before the server's state has been read again.
    Restart,
}

/// A state or transition that violates the invariant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct QuorumError(String);

/// All transitions from this state to the wanted one, in order. If the next transition would be unsafe, the list ends
/// early, and a later call continues from there. If not even a first transition is safe, the result is that of
/// [`fallback`].
///
/// # Errors
///
/// When the two documents contradict each other and there is no safe transition.
pub(super) fn transitions(state: QuorumState) -> Result<Vec<Transition>, QuorumError> {
    let begun = QuorumState { numsync: state.numsync.min(state.sync.len()), ..state };
    let mut resolver = Resolver { s: begun.clone(), out: Vec::new() };
    match resolver.run() {
        Err(error) if resolver.out.is_empty() => fallback(&begun).ok_or(error).map(|step| vec![step]),
        _ => Ok(collapse(resolver.out)),
    }
}

/// The way out when interrupted transitions have left a state without a safe next transition, or when standbys do not
/// confirm. It removes all voters: then only the current primary can be elected, which has all commits, so this is safe
/// in any state. After that any list of standbys can be set, and they become voters again when they have confirmed.
/// `None`: nothing is left to do.
pub(super) fn fallback(state: &QuorumState) -> Option<Transition> {
    if !state.voters.is_empty() || state.leader != state.primary {
        return Some(Transition::Quorum { leader: state.primary.clone(), quorum: 0, voters: Names::new() });
    }
    let numsync = state.wanted.min(state.active.len());
    let is_there = (numsync, &state.active) == (state.numsync, &state.sync);
    (!is_there).then(|| Transition::Sync { numsync, names: state.active.clone() })
}

/// Merges adjacent transitions of the same document into the last one, and drops everything after a restart.
fn collapse(all: Vec<Transition>) -> Vec<Transition> {
    let mut kept: Vec<Transition> = Vec::new();
    for transition in all {
        let is_restart = transition == Transition::Restart;
        match (kept.last(), &transition) {
            (Some(Transition::Quorum { .. }), Transition::Quorum { .. })
            | (Some(Transition::Sync { .. }), Transition::Sync { .. }) => {
                kept.pop();
            }
            _ => {}
        }
        kept.push(transition);
        if is_restart {
            break;
        }
    }
    kept
}

/// Checks the invariant.
///
/// # Errors
///
/// When the two documents do not overlap.
pub(super) fn check(state: &QuorumState) -> Result<(), QuorumError> {
    let with = |names: &Names, one: &String| {
        let mut all = names.clone();
        all.insert(one.clone());
        all
    };
    let (electing, acknowledging) = (with(&state.voters, &state.leader), with(&state.sync, &state.primary));
    let total = electing.union(&acknowledging).count();
    if !state.voters.is_empty() && total > state.quorum + state.numsync + 1 {
        return Err(QuorumError(format!(
            "Quorum and sync not guaranteed to overlap: nodes {total} > quorum {} + sync {} + 1",
            state.quorum, state.numsync
        )));
    }
    if !(electing.is_subset(&acknowledging) || acknowledging.is_subset(&electing)) {
        return Err(QuorumError(format!("Mismatched sets: voters {:?} sync {:?}", state.voters, state.sync)));
    }
    Ok(())
}

/// Whether these votes allow the election of a member that could not be elected before. That is safe only when the
/// standbys that commits wait for have everything that was ever acknowledged; a change that makes elections stricter is
/// always safe. An election needs `Q + 1` members of the voters and the leader, and one that includes the current
/// primary loses nothing.
pub(super) fn eases_election(before: &QuorumState, quorum: usize, voters: &Names) -> bool {
    if voters.len() < quorum + 1 {
        return false;
    }
    let fresh = voters.iter().filter(|name| !before.voters.contains(*name) && **name != before.leader).count();
    quorum + 1 < before.quorum + 1 + fresh
}

struct Resolver {
    s: QuorumState,
    out: Vec<Transition>,
}

fn minus(a: &Names, b: &Names) -> Names {
    a.difference(b).cloned().collect()
}

fn plus(a: &Names, b: &Names) -> Names {
    a.union(b).cloned().collect()
}

fn common(a: &Names, b: &Names) -> Names {
    a.intersection(b).cloned().collect()
}

impl Resolver {
    fn sync(&mut self, numsync: usize, names: Names) -> Result<(), QuorumError> {
        if numsync > names.len() {
            return Err(QuorumError(format!("Sync {numsync} > N of {names:?}")));
        }
        self.s.numsync = numsync;
        self.s.sync = names.clone();
        check(&self.s)?;
        self.out.push(Transition::Sync { numsync, names });
        Ok(())
    }

    fn quorum(&mut self, quorum: usize, voters: Names, adjust: bool) -> Result<(), QuorumError> {
        let (mut quorum, mut voters) = (quorum, voters);
        if quorum > 0 && quorum >= voters.len() {
            return Err(QuorumError(format!("Quorum {quorum} >= N of {voters:?}")));
        }
        if self.s.confirmed == 0 && self.s.voters.is_empty() {
            quorum = 0;
            voters = Names::new();
        } else if adjust {
            // Requires more votes while fewer standbys than configured may have acknowledged, but never so many that no
            // member can win.
            quorum += self.s.numsync.saturating_sub(self.s.confirmed);
            quorum = quorum.min(voters.len().saturating_sub(1));
        }
        self.write(self.s.leader.clone(), quorum, voters)
    }

    fn write(&mut self, leader: String, quorum: usize, voters: Names) -> Result<(), QuorumError> {
        if (&leader, quorum, &voters) == (&self.s.leader, self.s.quorum, &self.s.voters) {
            if voters.is_empty() {
                self.out.push(Transition::Restart);
            }
            return Ok(());
        }
        self.s.leader = leader.clone();
        self.s.quorum = quorum;
        self.s.voters = voters.clone();
        check(&self.s)?;
        self.out.push(Transition::Quorum { leader, quorum, voters });
        Ok(())
    }

    fn run(&mut self) -> Result<(), QuorumError> {
        let is_failover = self.s.leader != self.s.primary;
        let begun = if is_failover { self.failover() } else { check(&self.s).map(|()| false) };
        match begun {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            // An inconsistent state is repaired from `synchronous_standby_names`, which is what commits really wait
            // for.
            Err(_) => {
                self.s.leader = self.s.primary.clone();
                let quorum = self.s.sync.len().saturating_sub(self.s.numsync);
                self.quorum(quorum, self.s.sync.clone(), true)?;
            }
        }
        if self.s.confirmed == 0 && !common(&self.s.sync, &self.s.active).is_empty() {
            let usable = common(&self.s.sync, &self.s.active).len();
            self.s.confirmed = usable.min(self.s.voters.len().saturating_sub(self.s.quorum));
        }
        self.equalise_sets()?;
        self.remove_lost()?;
        self.add_new()?;
        self.adjust_count()
    }

    /// A new primary takes over the document. `true`: the transitions end here, so that replicas have a cycle to
    /// reconnect.
    fn failover(&mut self) -> Result<bool, QuorumError> {
        let mut voters = self.s.voters.clone();
        voters.remove(&self.s.primary);
        voters.insert(self.s.leader.clone());
        if self.s.sync.is_empty() {
            let numsync = voters.len().saturating_sub(self.s.quorum);
            self.sync(numsync, voters.clone())?;
        }
        let quorum = self.s.quorum;
        if quorum > 0 && quorum >= voters.len() {
            return Err(QuorumError(format!("Quorum {quorum} >= N of {voters:?}")));
        }
        self.write(self.s.primary.clone(), quorum, voters)?;
        Ok(common(&self.s.sync, &self.s.active).is_empty())
    }

    /// Makes both documents contain the same names: first removes the standbys that do not vote, then the voters that
    /// do not acknowledge.
    fn equalise_sets(&mut self) -> Result<(), QuorumError> {
        if self.s.sync.is_superset(&self.s.voters) && self.s.sync != self.s.voters {
            let (sync, voters, active) = (self.s.sync.clone(), self.s.voters.clone(), self.s.active.clone());
            self.shrink_sync(&sync, &voters, &active)?;
        }
        if self.s.sync.is_subset(&self.s.voters) && self.s.sync != self.s.voters {
            self.shrink_voters()?;
        }
        self.settle_numbers()
    }

    fn shrink_voters(&mut self) -> Result<(), QuorumError> {
        let (sync, voters, active) = (self.s.sync.clone(), self.s.voters.clone(), self.s.active.clone());
        let drop = minus(&voters, &plus(&sync, &active));
        if !drop.is_empty() {
            let quorum = voters.len().saturating_sub(drop.len() + self.s.numsync);
            self.quorum(quorum, minus(&voters, &drop), sync.is_subset(&active))?;
        }
        let add = minus(&common(&self.s.voters, &active), &self.s.sync);
        if !add.is_empty() {
            self.sync(self.s.numsync, plus(&self.s.sync, &add))?;
        }
        Ok(())
    }

    fn shrink_sync(&mut self, sync: &Names, voters: &Names, active: &Names) -> Result<(), QuorumError> {
        let drop = minus(sync, active);
        let left = minus(sync, &drop);
        if !drop.is_empty() && !left.is_empty() && (voters.is_empty() || !common(&left, voters).is_empty()) {
            // Not in one step if voters that are also gone still rely on these names; they are removed one by one
            // below.
            let next = QuorumState { numsync: self.s.numsync.min(left.len()), sync: left.clone(), ..self.s.clone() };
            if check(&next).is_ok() {
                self.sync(next.numsync, left)?;
            }
        }
        let add = common(&minus(&self.s.sync, &self.s.voters), active);
        if !add.is_empty() {
            let all = plus(&self.s.voters, &add);
            let quorum = all.len().saturating_sub(self.s.numsync);
            self.quorum(quorum, all, true)?;
        }
        let drop = minus(&self.s.sync, &self.s.voters);
        if !drop.is_empty() {
            let left = minus(&self.s.sync, &drop);
            self.sync(self.s.numsync.min(left.len()), left)?;
        }
        Ok(())
    }

    fn settle_numbers(&mut self) -> Result<(), QuorumError> {
        let names = self.s.sync.clone();
        let surplus = (self.s.quorum + self.s.numsync.min(self.s.confirmed)).cast_signed() - names.len().cast_signed();
        if surplus > 0 {
            if self.s.numsync > self.s.wanted {
                let numsync = self.s.wanted.max(self.s.voters.len().saturating_sub(self.s.quorum));
                return self.sync(numsync, names);
            }
            let quorum = names.len().saturating_sub(self.s.numsync);
            return self.quorum(quorum, self.s.voters.clone(), true);
        }
        let loose = self.s.numsync == self.s.wanted
            && self.s.quorum + self.s.numsync > names.len()
            && self.s.numsync > self.s.confirmed;
        if loose {
            let quorum = names.len().saturating_sub(self.s.numsync);
            return self.quorum(quorum, self.s.voters.clone(), true);
        }
        Ok(())
    }

    /// Removes standbys that have disconnected.
    fn remove_lost(&mut self) -> Result<(), QuorumError> {
        let gone = minus(&self.s.sync, &self.s.active);
        if gone.is_empty() {
            return Ok(());
        }
        if gone == self.s.sync {
            self.quorum(0, Names::new(), false)?;
            return self.sync(0, Names::new());
        }
        if self.s.quorum > 0 {
            let removable: Names = gone.iter().rev().take(self.s.quorum).cloned().collect();
            let left = minus(&self.s.sync, &removable);
            self.sync(self.s.wanted.max(self.s.numsync).min(left.len()), left)?;
            let still = common(&gone, &self.s.sync);
            let voters = minus(&self.s.voters, &removable);
            let quorum = voters.len().saturating_sub(self.s.numsync);
            self.quorum(quorum, voters, still.is_empty())?;
        }
        let still = common(&gone, &self.s.sync);
        if still.is_empty() {
            return Ok(());
        }
        let numsync = self.s.numsync.saturating_sub(still.len());
        let left = minus(&self.s.sync, &still);
        let spare = numsync.saturating_sub(self.s.wanted.min(left.len()));
        let voters = minus(&self.s.voters, &still);
        let quorum = if spare == 0 { 0 } else { spare.min(voters.len().saturating_sub(1)) };
        self.quorum(quorum, voters, false)?;
        self.sync(numsync, left)
    }

    /// Adds standbys that have connected.
    fn add_new(&mut self) -> Result<(), QuorumError> {
        let mut fresh = minus(&self.s.active, &self.s.sync);
        if fresh.is_empty() {
            return Ok(());
        }
        let wanted = self.s.wanted.min(plus(&self.s.sync, &fresh).len());
        if wanted > self.s.numsync {
            let increase = wanted - self.s.numsync;
            let first: Names =
                if self.s.sync.is_empty() { fresh.clone() } else { fresh.iter().take(increase).cloned().collect() };
            let increase = if self.s.sync.is_empty() { increase } else { first.len() };
            self.sync(self.s.numsync + increase, plus(&self.s.sync, &first))?;
            let voters = plus(&self.s.voters, &first);
            // Fewer standbys may have connected than acknowledgements are missing, so the votes are computed from the
            // new number.
            let quorum = voters.len().saturating_sub(self.s.numsync);
            self.quorum(quorum, voters, true)?;
            fresh = minus(&fresh, &self.s.sync);
        }
        if fresh.is_empty() {
            return Ok(());
        }
        let voters = plus(&self.s.voters, &fresh);
        let quorum = voters.len().saturating_sub(wanted);
        self.quorum(quorum, voters, wanted > self.s.confirmed)?;
        self.sync(wanted, plus(&self.s.sync, &fresh))
    }

    /// Adjusts the number of acknowledgements.
    fn adjust_count(&mut self) -> Result<(), QuorumError> {
        let target = self.s.wanted.min(self.s.sync.len());
        let names = self.s.sync.clone();
        if target > self.s.numsync {
            self.sync(target, names)?;
            let quorum = self.s.voters.len().saturating_sub(self.s.numsync);
            return self.quorum(quorum, self.s.voters.clone(), true);
        }
        if target < self.s.numsync {
            // Elections become stricter before acknowledgements become weaker.
            let quorum = self.s.quorum.max(self.s.voters.len().saturating_sub(target));
            self.quorum(quorum, self.s.voters.clone(), false)?;
            return self.sync(target, names);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn names(list: &[&str]) -> Names {
        list.iter().map(|name| (*name).to_owned()).collect()
    }

    fn steady(voters: &[&str], quorum: usize, numsync: usize) -> QuorumState {
        QuorumState {
            leader: "p".into(),
            primary: "p".into(),
            quorum,
            voters: names(voters),
            numsync,
            sync: names(voters),
            confirmed: voters.len(),
            active: names(voters),
            wanted: 1,
        }
    }

    #[test]
    fn the_wanted_state_needs_no_transitions() {
        assert_eq!(transitions(steady(&["a", "b"], 1, 1)).unwrap(), Vec::new());
    }

    #[test]
    fn the_first_standbys_are_waited_for_before_they_may_elect() {
        let start = QuorumState { confirmed: 0, active: names(&["a", "b"]), ..steady(&[], 0, 0) };
        let steps = transitions(start).unwrap();
        assert_eq!(steps[0], Transition::Sync { numsync: 1, names: names(&["a", "b"]) });
        assert_eq!(steps.get(1), Some(&Transition::Restart), "voters follow once they are confirmed");
    }

    #[test]
    fn a_disconnected_standby_is_removed_from_both_documents() {
        let start = QuorumState { active: names(&["a"]), confirmed: 1, ..steady(&["a", "b"], 1, 1) };
        let steps = transitions(start).unwrap();
        assert_eq!(
            steps,
            vec![
                Transition::Sync { numsync: 1, names: names(&["a"]) },
                Transition::Quorum { leader: "p".into(), quorum: 0, voters: names(&["a"]) }
            ]
        );
    }

    /// The state after these transitions.
    fn apply(state: &QuorumState, steps: &[Transition]) -> QuorumState {
        let mut now = state.clone();
        now.numsync = now.numsync.min(now.sync.len());
        for step in steps {
            match step {
                Transition::Quorum { leader, quorum, voters } => {
                    now.leader = leader.clone();
                    now.quorum = *quorum;
                    now.voters = voters.clone();
                }
                Transition::Sync { numsync, names } => {
                    now.numsync = *numsync;
                    now.sync = names.clone();
                }
                Transition::Restart => {}
            }
        }
        now
    }

    fn subset() -> impl Strategy<Value = Names> {
        proptest::sample::subsequence(vec!["a", "b", "c", "d", "e"], 0..=5).prop_map(|list| names(&list))
    }

    /// A consistent state: resolved from an empty one, then disturbed by other active standbys.
    fn reachable() -> impl Strategy<Value = QuorumState> {
        (subset(), subset(), 1..4_usize, 1..4_usize, 0..3_usize).prop_map(|(first, second, w1, w2, stop)| {
            let confirmed = first.len();
            let mut state = QuorumState { active: first, wanted: w1, confirmed: 0, ..steady(&[], 0, 0) };
            for _ in 0..4 {
                let steps = transitions(state.clone()).unwrap_or_default();
                state = apply(&state, &steps);
                state.confirmed = confirmed;
            }
            // The transitions to the next set may have been interrupted at any point.
            state.active = second;
            state.wanted = w2;
            state.confirmed = common(&state.active, &state.sync).len();
            let steps = transitions(state.clone()).unwrap_or_default();
            let stop = stop.min(steps.len());
            let mut state = apply(&state, &steps[..stop]);
            state.confirmed = common(&state.active, &state.sync).len();
            state
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1_000, max_global_rejects: 100_000, ..ProptestConfig::default() })]

        #[test]
        fn every_prefix_of_the_transitions_is_safe(start in reachable(), active in subset(), wanted in 1..4_usize) {
            prop_assume!(check(&start).is_ok());
            let state = QuorumState { confirmed: common(&active, &start.sync).len(), active, wanted, ..start };
            let steps = transitions(state.clone()).unwrap();
            for end in 0..=steps.len() {
                prop_assert!(check(&apply(&state, &steps[..end])).is_ok(), "after {:?} of {:?}", &steps[..end], steps);
            }
        }

        #[test]
        fn a_new_primary_takes_over_safely(start in reachable(), pick in 0..5_usize) {
            prop_assume!(check(&start).is_ok() && !start.voters.is_empty());
            let primary = start.voters.iter().nth(pick % start.voters.len()).unwrap().clone();
            // After a promotion the primary waits for every former member except itself.
            let mut members = start.voters.clone();
            members.insert(start.leader.clone());
            let number = members.len() - start.quorum - 1;
            members.remove(&primary);
            let active = members.clone();
            let confirmed = active.len();
            let state = QuorumState { primary, numsync: number.min(members.len()), sync: members, active, confirmed, ..start };
            let steps = transitions(state.clone()).unwrap();
            for end in 1..=steps.len() {
                prop_assert!(check(&apply(&state, &steps[..end])).is_ok());
            }
        }

        #[test]
        fn repeated_transitions_reach_the_wanted_state(active in subset(), wanted in 1..4_usize, start in reachable()) {
            prop_assume!(check(&start).is_ok());
            let mut state = QuorumState { active: active.clone(), wanted, ..start };
            for _ in 0..8 {
                state.confirmed = common(&state.active, &state.sync).len();
                let steps = transitions(state.clone()).unwrap();
                for end in 0..=steps.len() {
                    prop_assert!(check(&apply(&state, &steps[..end])).is_ok(), "after {:?}", &steps[..end]);
                }
                state = apply(&state, &steps);
            }
            let numsync = wanted.min(active.len());
            prop_assert_eq!(&state.sync, &active);
            prop_assert_eq!(&state.voters, &active);
            prop_assert_eq!(state.numsync, numsync);
            prop_assert_eq!(state.quorum, active.len() - numsync);
        }
    }
}
