//! How far the standby site is behind. The two positions are read at different times, so only that WAL counts as
//! missing which the writer had before the standby's position was read.

use tokio::time::Instant;

use pgherd_cluster::{Lsn, as_ms};

/// Beyond this number of the writer's positions, every second one is forgotten.
const MAX_MARKS: usize = 512;

#[derive(Default)]
pub(super) struct LagMeter {
    /// The writer's positions that the standby has not reached, oldest first. `None`: none was ever known.
    marks: Option<Vec<(Instant, Lsn)>>,
    standby: Option<(Instant, Lsn)>,
}

impl LagMeter {
    pub(super) fn note(&mut self, is_writer: bool, position: Lsn, at: Instant) {
        if !is_writer {
            self.standby = self.standby.max(Some((at, position)));
            self.marks.iter_mut().for_each(|marks| marks.retain(|(_, mark)| *mark > position));
            return;
        }
        let marks = self.marks.get_or_insert_default();
        if marks.len() >= MAX_MARKS {
            *marks = marks.iter().step_by(2).copied().collect();
        }
        // A failover or a restore may have given WAL up.
        marks.retain(|(_, mark)| *mark <= position);
        if marks.last().is_none_or(|(_, last)| *last < position) {
            marks.push((at, position));
        }
    }

    /// The missing bytes, and for how many milliseconds the first has been missing. During a silence, all count.
    pub(super) fn lag(&self, is_silent: bool) -> Option<(u64, u64)> {
        let (marks, (read_at, position)) = self.marks.as_ref().zip(self.standby)?;
        let until = if is_silent { Instant::now() } else { read_at };
        let mut missing = marks.iter().filter(|(at, mark)| *at <= until && *mark > position);
        let Some(first) = missing.next() else { return Some((0, 0)) };
        Some((missing.next_back().unwrap_or(first).1.bytes_since(position), as_ms(until - first.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn only_wal_from_before_the_standbys_position_is_missing() {
        let (mut meter, began) = (LagMeter::default(), Instant::now());
        let at = |second| began + Duration::from_secs(second);
        meter.note(false, Lsn(100), at(3));
        assert_eq!(meter.lag(false), None);
        (1..=5).for_each(|second| meter.note(true, Lsn(100 * second), at(second)));
        assert_eq!(meter.lag(false), Some((200, 1_000)));
        (6..=5_000).for_each(|second| meter.note(true, Lsn(100 * second), at(second)));
        tokio::time::advance(Duration::from_secs(5_000)).await;
        assert_eq!(meter.lag(true).map(|(bytes, _)| bytes), Some(499_900));
        assert!(meter.marks.as_ref().is_some_and(|marks| marks.len() <= MAX_MARKS));
    }
}
