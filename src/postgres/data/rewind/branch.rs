//! The timelines through which a server's WAL leads, and where the WAL of two servers parts. Pure.

use crate::wal::wal_files::segment_name;
use pgherd_cluster::{HistoryLine, Lsn, Timeline};

/// Each timeline with the position at which it begins, the oldest first. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Branch(Vec<(Timeline, Lsn)>);

/// How two branches are related.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    /// Both are on the same timeline.
    Same,
    /// One of them leaves the last common timeline at this position.
    Fork(Timeline, Lsn),
    /// They have no timeline in common.
    Unrelated,
}

impl Branch {
    /// The branch of a server on this timeline, from the lines of its history file.
    pub(super) fn new(history: &[HistoryLine], timeline: Timeline) -> Self {
        let timelines = history.iter().map(|line| line.timeline).chain([timeline]);
        let begins = [Lsn::ZERO].into_iter().chain(history.iter().map(|line| line.switch));
        Self(timelines.zip(begins).collect())
    }

    /// A timeline is common only if it also begins at the same position: two members can choose the same number.
    pub(super) fn relation(&self, other: &Self) -> Relation {
        let common = self.0.iter().zip(&other.0).take_while(|(ours, theirs)| ours == theirs).count();
        let Some((last, _)) = self.0[..common].last() else { return Relation::Unrelated };
        let ends = [self, other].into_iter().filter_map(|branch| branch.0.get(common)).map(|(_, begin)| *begin);
        ends.min().map_or(Relation::Same, |fork| Relation::Fork(*last, fork))
    }

    /// The file with the segment of this number. A new timeline begins with a copy of the segment of its fork, and the
    /// older file may be incomplete or renamed.
    pub(super) fn segment(&self, number: u64, segment_size: u64) -> String {
        let begun = self.0.iter().rfind(|(_, begin)| begin.0 / segment_size <= number);
        segment_name(begun.map_or(Timeline(1), |(timeline, _)| *timeline), number, segment_size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Timeline 1, and then these timelines with their beginnings.
    fn branch(later: &[(u32, u64)]) -> Branch {
        let before = [1].into_iter().chain(later.iter().map(|(timeline, _)| *timeline));
        let line = |(timeline, (_, switch)): (u32, &(u32, u64))| HistoryLine {
            timeline: Timeline(timeline),
            switch: Lsn(*switch),
            reason: String::new(),
            timestamp: None,
            new_leader: None,
        };
        let history: Vec<HistoryLine> = before.zip(later).map(line).collect();
        Branch::new(&history, Timeline(later.last().map_or(1, |(timeline, _)| *timeline)))
    }

    #[test]
    fn wal_parts_at_the_earlier_end_of_the_last_common_timeline() {
        let fork = |timeline, lsn| Relation::Fork(Timeline(timeline), Lsn(lsn));
        for (what, ours, theirs, relation) in [
            ("one failover", branch(&[]), branch(&[(2, 50)]), fork(1, 50)),
            ("two failovers", branch(&[]), branch(&[(2, 50), (3, 90)]), fork(1, 50)),
            ("a later failover here", branch(&[(2, 70)]), branch(&[(3, 50)]), fork(1, 50)),
            ("an earlier failover here", branch(&[(2, 30)]), branch(&[(3, 50)]), fork(1, 30)),
            ("failovers at one position", branch(&[(2, 50)]), branch(&[(3, 50)]), fork(1, 50)),
            ("several own timelines", branch(&[(2, 10), (3, 60), (4, 80)]), branch(&[(2, 10), (9, 50)]), fork(2, 50)),
            ("one number twice", branch(&[(2, 70)]), branch(&[(2, 50)]), fork(1, 50)),
            ("one number twice, in the past", branch(&[(2, 30)]), branch(&[(2, 50), (3, 90)]), fork(1, 30)),
            ("no failover there", branch(&[(2, 30)]), branch(&[]), fork(1, 30)),
            ("no failover", branch(&[(2, 30)]), branch(&[(2, 30)]), Relation::Same),
            ("no history", Branch::new(&[], Timeline(4)), branch(&[(2, 30)]), Relation::Unrelated),
        ] {
            assert_eq!((ours.relation(&theirs), theirs.relation(&ours)), (relation, relation), "{what}");
        }
    }

    #[test]
    fn a_segment_is_in_the_file_of_the_last_timeline_that_begins_in_it() {
        let branch = branch(&[(2, 25), (3, 27), (7, 40)]);
        for (number, timeline) in [(1, 1), (2, 3), (3, 3), (4, 7), (5, 7)] {
            assert_eq!(branch.segment(number, 10), segment_name(Timeline(timeline), number, 10));
        }
    }
}
