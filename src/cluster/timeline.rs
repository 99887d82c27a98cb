//! Timelines and the `/history` document.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::lsn::Lsn;
use super::names::MemberName;

/// A PostgreSQL timeline, starting at 1. Zero is never stored; `None` means unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timeline(pub u32);

impl Timeline {
    /// The name of its history file in `pg_wal` and in the archive.
    pub fn history_file(self) -> String {
        format!("{:08X}.history", self.0)
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The member whose promotion has begun a timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineCreator {
    /// The timeline.
    pub timeline: Timeline,
    /// The member.
    pub member: MemberName,
}

/// One line of a timeline history: `timeline` ended at `switch` for `reason`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryLine {
    /// The timeline that ended.
    pub timeline: Timeline,
    /// Where the next timeline branches off.
    pub switch: Lsn,
    /// PostgreSQL's reason, usually `no recovery target specified`.
    pub reason: String,
    /// When the next timeline began, ISO 8601; absent in documents of old members.
    pub timestamp: Option<String>,
    /// The leader that began the next timeline; absent in documents of old members.
    pub new_leader: Option<String>,
}

/// The `/history` document; it may be invalid.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct History {
    /// The document as it was read, so that nothing is lost when it is shown or rewritten. An array when it is valid.
    pub raw: Value,
}

impl History {
    /// The lines that have at least a timeline, an LSN and a reason; others are left out.
    pub fn lines(&self) -> Vec<HistoryLine> {
        let lines = self.raw.as_array().map(Vec::as_slice).unwrap_or_default();
        lines.iter().filter_map(line).collect()
    }

    /// The listed timeline that began on this one.
    pub fn timeline_after(&self, earlier: Timeline) -> Option<Timeline> {
        let numbers = self.raw.as_array()?.iter().filter_map(|line| u32::try_from(line.get(0)?.as_u64()?).ok());
        numbers.map(Timeline).find(|timeline| *timeline > earlier)
    }

    /// The leader that began a timeline which has ended. The line before that timeline's names it.
    pub fn creator_of(&self, timeline: Timeline) -> Option<String> {
        let lines = self.lines();
        lines.windows(2).find(|lines| lines[1].timeline == timeline)?[0].new_leader.clone()
    }

    /// The same, also for a timeline that has not ended. That is a guess: the last promotion may have skipped its
    /// number.
    pub fn likely_creator_of(&self, timeline: Timeline) -> Option<String> {
        self.creator_of(timeline).or_else(|| self.last_line().filter(|line| line.timeline < timeline)?.new_leader)
    }

    /// The line about the beginning of the cluster's timeline.
    pub fn last_line(&self) -> Option<HistoryLine> {
        line(self.raw.as_array()?.last()?)
    }

    /// The lowest timeline that the cluster can have: that of the last line plus 1; 1 for an empty list; `None` when
    /// the document is absent or invalid.
    pub fn cluster_timeline(&self) -> Option<Timeline> {
        let lines = self.raw.as_array()?;
        let Some(last) = lines.last() else { return Some(Timeline(1)) };
        let number = last.as_array()?.first()?.as_u64()?;
        u32::try_from(number).ok()?.checked_add(1).map(Timeline)
    }

    /// Whether a restore to an earlier point in time has discarded the WAL of `timeline` up to `position`. A member
    /// with such WAL must not become the leader. The reason of a history line tells both apart: a promotion has no
    /// recovery target, a restore has one.
    ///
    /// A restore begins two timelines, so the first of them has a history line of its own. Timelines between that line
    /// and the one before it were discarded.
    pub fn is_discarded(&self, timeline: Timeline, position: Lsn) -> bool {
        let lines = self.lines();
        let Some(last) = lines.iter().rposition(|line| line.reason.trim() != PROMOTED) else { return false };
        match lines[..=last].iter().find(|line| line.timeline == timeline) {
            Some(line) => position > line.switch,
            None => {
                let next = lines.get(last + 1).map(|line| line.timeline);
                timeline > lines[last].timeline && next.is_some_and(|next| timeline < next)
            }
        }
    }
}

/// The reason of a timeline that ended by a promotion.
pub const PROMOTED: &str = "no recovery target specified";

fn line(value: &Value) -> Option<HistoryLine> {
    let fields = value.as_array()?;
    let text = |i: usize| fields.get(i).and_then(Value::as_str).map(str::to_owned);
    Some(HistoryLine {
        timeline: Timeline(u32::try_from(fields.first()?.as_u64()?).ok()?),
        switch: Lsn(fields.get(1)?.as_u64()?),
        reason: text(2)?,
        timestamp: text(3),
        new_leader: text(4),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cluster_timeline_follows_the_last_line() {
        let history = |raw| History { raw };
        assert_eq!(history(json!([])).cluster_timeline(), Some(Timeline(1)));
        assert_eq!(history(json!([[1, 2, "x"], [2, 3, "y"]])).cluster_timeline(), Some(Timeline(3)));
        assert_eq!(history(json!("garbage")).cluster_timeline(), None);
        assert_eq!(history(json!([["a"]])).cluster_timeline(), None);
    }

    #[test]
    fn wal_after_the_restored_position_is_discarded() {
        let leaves = |raw: Value, timeline, lsn| History { raw }.is_discarded(Timeline(timeline), Lsn(lsn));
        let promoted = json!([[1, 100, PROMOTED], [2, 200, PROMOTED]]);
        assert!(!leaves(promoted, 1, 150), "a former leader may have the only copy");
        // The cluster was on timeline 3 and was restored to a point on 2; 4 and 5 are the new timelines.
        let restored = json!([[1, 100, PROMOTED], [2, 150, "before 2026-12-21 12:15:31+00"], [4, 160, PROMOTED]]);
        for (timeline, lsn, is_left) in
            [(2, 150, false), (2, 151, true), (3, 120, true), (4, 999, false), (5, 999, false), (1, 100, false)]
        {
            assert_eq!(leaves(restored.clone(), timeline, lsn), is_left, "{timeline} {lsn}");
        }
    }
}
