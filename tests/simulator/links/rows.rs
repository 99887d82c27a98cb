//! The table of a link's two sides, with an application on each and the streams between them.

use std::collections::{BTreeSet, VecDeque};

use pgherd::cluster::link::LinkSide;
use pgherd_testing::rng::SeededRng;

#[derive(Default)]
pub(super) struct SideRows {
    rows: BTreeSet<u64>,
    /// The last value of the sequence from which the rows get their IDs.
    pub(super) sequence: u64,
    /// A session outlasts the closing of its side.
    pub(super) has_session: bool,
    /// The row of a prepared transaction, which outlasts its session.
    pub(super) prepared: Option<u64>,
    /// The commits that the other side has not applied.
    pub(super) unsent: VecDeque<u64>,
    /// The number of commits that the other side has applied.
    pub(super) sent: usize,
}

#[derive(Default)]
pub(super) struct Rows {
    pub(super) sides: [SideRows; 2],
    acknowledged: BTreeSet<u64>,
    pub(super) has_duplicate: bool,
}

impl Rows {
    pub(super) fn lacks_rows(&self, side: LinkSide) -> bool {
        self.sides[side].rows.len() < self.acknowledged.len()
    }

    /// Lets the application or the stream of a side do one thing.
    pub(super) fn step(&mut self, side: LinkSide, is_open: bool, rng: &mut SeededRng) {
        let own = &mut self.sides[side];
        own.has_session |= is_open;
        let committed = match rng.below(40) {
            0 if own.has_session && own.prepared.is_none() => {
                own.sequence += 1;
                own.prepared.replace(own.sequence)
            }
            1..5 => own.prepared.take(),
            5..15 if own.has_session => {
                own.sequence += 1;
                Some(own.sequence)
            }
            15..30 => return self.apply(side),
            _ => None,
        };
        if let Some(id) = committed {
            own.rows.insert(id);
            own.unsent.push_back(id);
            self.has_duplicate |= !self.acknowledged.insert(id);
        }
    }

    fn apply(&mut self, from: LinkSide) {
        if let Some(id) = self.sides[from].unsent.pop_front() {
            self.sides[from].sent += 1;
            self.sides[from.other()].rows.insert(id);
        }
    }
}
