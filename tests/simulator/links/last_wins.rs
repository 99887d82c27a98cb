//! A model of the rule in `src/link/last_wins/owner.sql`. Two sides change a few keys while their clocks jump, their
//! streams stand still, their leaders are lost, and comparisons forget old versions.

use std::collections::{BTreeMap, BTreeSet};

use pgherd::cluster::link::LinkSide;
use pgherd_testing::rng::SeededRng;

const KEYS: u64 = 4;
const STEPS: u64 = 400;

/// A deliberate fault, which the invariant must find.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    /// A deleted row has no version, as with the commit times of rows.
    NoTombstones,
    /// An update does nothing where its row is missing, as in PostgreSQL's own apply process.
    UpdateNeedsRow,
    /// A stamp is the time alone.
    ClockOnly,
    NoSideBit,
    /// A side sends commits that its standby lacks, as before PostgreSQL 17.
    SentEarly,
    NoFloor,
    /// Only a key without a version gets a stamp above the floor.
    FloorWithoutVersion,
    /// A comparison does not wait for the commits that have read the old floor.
    OpenCommitsUnseen,
    /// A comparison forgets versions before the older changes have arrived.
    NoMarks,
    NothingKept,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Harm {
    Different,
    LostValue,
    EarlierWins,
}

#[derive(Clone, Copy)]
struct Change {
    key: u64,
    /// The number of the step that has made it; `None`: the row is deleted.
    value: Option<u64>,
    /// The value that the application has overwritten knowingly.
    replaced: Option<u64>,
    stamp: u64,
    seen: u64,
    step: u64,
}

/// What a side has in its WAL.
#[derive(Clone, Default)]
struct Stored {
    rows: BTreeMap<u64, u64>,
    versions: BTreeMap<u64, u64>,
    floor: u64,
    commits: Vec<Change>,
    /// The number of the other side's commits that are applied.
    applied: usize,
    kept: BTreeSet<u64>,
}

impl Stored {
    fn write(&mut self, change: &Change, flaw: Option<Flaw>) {
        self.rows.remove(&change.key);
        self.rows.extend(change.value.map(|value| (change.key, value)));
        self.versions.insert(change.key, change.stamp);
        if change.value.is_none() && flaw == Some(Flaw::NoTombstones) {
            self.versions.remove(&change.key);
        }
    }
}

#[derive(Default)]
struct Side {
    leader: Stored,
    /// Commits are acknowledged and sent once the standby has them.
    standby: Stored,
    /// A commit that has its stamp, and holds the lock of its key.
    open: Option<Change>,
    skew: u64,
    is_cut_off: bool,
}

/// The steps of `Link::forget_versions`, with its floor.
#[derive(Clone, Copy)]
enum Forgetting {
    Raise(u64, LinkSide),
    Await(u64, LinkSide),
    Arrive(u64, [usize; 2]),
    Delete(u64, LinkSide),
}

struct Model {
    sides: [Side; 2],
    forgetting: Option<Forgetting>,
    step: u64,
    flaw: Option<Flaw>,
}

impl Model {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn clock(&self, side: LinkSide) -> u64 {
        self.step + self.sides[side].skew
    }

    fn stamp(&mut self, side: LinkSide, key: u64, deletes: bool) {
        let own = &self.sides[side].leader;
        let (seen, replaced) = (own.versions.get(&key).copied().unwrap_or(own.floor), own.rows.get(&key).copied());
        let above = if self.has(Flaw::FloorWithoutVersion) { seen } else { seen.max(own.floor) };
        let time = if self.has(Flaw::ClockOnly) { self.clock(side) } else { self.clock(side).max(above / 2 + 1) };
        let stamp = 2 * time + if self.has(Flaw::NoSideBit) { 0 } else { [0, 1][side] };
        let change = Change { key, value: (!deletes).then_some(self.step), replaced, stamp, seen, step: self.step };
        self.sides[side].open = (!deletes || replaced.is_some()).then_some(change);
    }

    fn commit(&mut self, side: LinkSide) {
        let own = &mut self.sides[side];
        if let Some(change) = own.open.take() {
            own.leader.write(&change, self.flaw);
            own.leader.commits.push(change);
        }
    }

    fn confirm(&mut self, side: LinkSide) {
        self.sides[side].standby = self.sides[side].leader.clone();
    }

    fn receive(&mut self, side: LinkSide) {
        let (flaw, other) = (self.flaw, &self.sides[side.other()]);
        let sent = if self.has(Flaw::SentEarly) { &other.leader } else { &other.standby };
        let Some(change) = sent.commits.get(self.sides[side].leader.applied).copied() else { return };
        let Side { leader: own, open, is_cut_off, .. } = &mut self.sides[side];
        if *is_cut_off || open.is_some_and(|it| it.key == change.key) {
            return;
        }
        own.applied += 1;
        let (known, present) = (own.versions.get(&change.key).copied(), own.rows.get(&change.key).copied());
        if known >= Some(change.stamp) {
            own.kept.extend(change.value.filter(|_| flaw != Some(Flaw::NothingKept)));
        } else if present.is_some() || change.replaced.is_none() || flaw != Some(Flaw::UpdateNeedsRow) {
            let is_unseen = known.is_some_and(|it| it % 2 == [0, 1][side] && it > change.seen);
            own.kept.extend(present.filter(|_| is_unseen && flaw != Some(Flaw::NothingKept)));
            own.write(&change, flaw);
        }
    }

    fn forget(&mut self) {
        use LinkSide::{Source, Target};
        self.forgetting = match self.forgetting {
            None => Some(Forgetting::Raise(2 * self.clock(Source).min(self.clock(Target)), Source)),
            Some(Forgetting::Raise(floor, side)) => {
                let raised = if self.has(Flaw::NoFloor) { 0 } else { floor };
                self.sides[side].leader.floor = self.sides[side].leader.floor.max(raised);
                self.confirm(side);
                Some(Forgetting::Await(floor, side))
            }
            Some(Forgetting::Await(_, side))
                if self.sides[side].open.is_some() && !self.has(Flaw::OpenCommitsUnseen) =>
            {
                return;
            }
            Some(Forgetting::Await(floor, Source)) => Some(Forgetting::Raise(floor, Target)),
            Some(Forgetting::Await(floor, Target)) => {
                LinkSide::BOTH.into_iter().for_each(|side| self.confirm(side));
                Some(Forgetting::Arrive(floor, self.sides.each_ref().map(|it| it.leader.commits.len())))
            }
            Some(Forgetting::Arrive(floor, marks)) => {
                let has_arrived = |from: LinkSide| self.sides[from.other()].standby.applied >= marks[from];
                if !LinkSide::BOTH.into_iter().all(has_arrived) && !self.has(Flaw::NoMarks) {
                    return;
                }
                Some(Forgetting::Delete(floor, Source))
            }
            Some(Forgetting::Delete(floor, side)) => {
                self.sides[side].leader.versions.retain(|_, stamp| *stamp > floor);
                (side == Source).then_some(Forgetting::Delete(floor, Target))
            }
        };
    }

    /// Lets all commits arrive, and judges the rows. `has_true_clocks`: no clock has been wrong.
    fn settle(mut self, has_true_clocks: bool) -> BTreeSet<Harm> {
        for side in LinkSide::BOTH {
            self.commit(side);
            self.confirm(side);
            self.sides[side].is_cut_off = false;
        }
        (0..STEPS).for_each(|_| LinkSide::BOTH.into_iter().for_each(|side| self.receive(side)));
        let [one, other] = self.sides.map(|side| side.leader);
        let changes = Vec::from_iter(one.commits.iter().chain(&other.commits));
        let mut known = BTreeSet::from_iter(changes.iter().filter_map(|it| it.replaced));
        known.extend(one.rows.values().chain(&one.kept).chain(&other.kept));
        let last = |key| changes.iter().filter(|it| it.key == key).max_by_key(|it| it.step).and_then(|it| it.value);
        let found = [
            (one.rows != other.rows, Harm::Different),
            (changes.iter().filter_map(|it| it.value).any(|value| !known.contains(&value)), Harm::LostValue),
            (has_true_clocks && (0..KEYS).any(|key| one.rows.get(&key).copied() != last(key)), Harm::EarlierWins),
        ];
        found.into_iter().filter_map(|(is_found, harm)| is_found.then_some(harm)).collect()
    }
}

fn run(seed: u64, flaw: Option<Flaw>) -> BTreeSet<Harm> {
    let mut rng = SeededRng::new(seed);
    let (mut model, has_true_clocks) =
        (Model { sides: Default::default(), forgetting: None, step: 0, flaw }, rng.one_in(4));
    for step in 1..=rng.between(20, STEPS) {
        model.step = step;
        let side = *rng.pick(&LinkSide::BOTH);
        match rng.below(40) {
            0..8 if model.sides[side].open.is_none() => model.stamp(side, rng.below(KEYS), rng.one_in(3)),
            0..13 => model.commit(side),
            13..19 => model.confirm(side),
            19..29 => model.receive(side),
            29..37 => model.forget(),
            37 => model.sides[side].is_cut_off = rng.one_in(3),
            38 if !has_true_clocks => model.sides[side].skew = rng.below(STEPS),
            _ => (model.sides[side].leader, model.sides[side].open) = (model.sides[side].standby.clone(), None),
        }
    }
    model.settle(has_true_clocks)
}

#[test]
fn two_writers_converge_and_lose_no_value() {
    for seed in crate::seeds::chosen("LINK", "LINKS", 0..2000) {
        assert_eq!(run(seed, None), BTreeSet::new(), "LINK={seed}");
    }
}

#[test]
fn each_simpler_rule_does_its_harm() {
    for (flaw, harm) in [
        (Flaw::NoTombstones, Harm::Different),
        (Flaw::NoTombstones, Harm::EarlierWins),
        (Flaw::UpdateNeedsRow, Harm::Different),
        (Flaw::ClockOnly, Harm::Different),
        (Flaw::NoSideBit, Harm::Different),
        (Flaw::SentEarly, Harm::Different),
        (Flaw::NoFloor, Harm::Different),
        (Flaw::FloorWithoutVersion, Harm::Different),
        (Flaw::OpenCommitsUnseen, Harm::Different),
        (Flaw::NoMarks, Harm::Different),
        (Flaw::NothingKept, Harm::LostValue),
    ] {
        assert!((0..20_000).any(|seed| run(seed, Some(flaw)).contains(&harm)), "{flaw:?} is not found");
    }
}
