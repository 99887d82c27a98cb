//! A model of the WAL archive: primaries fill it, and a promotion replays it within the time limits of the product. Its
//! invariant: no archived commit of the leading history is lost without a report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgherd::cluster::backup::Backup;
use pgherd::cluster::{ArchiveNeed, HistoryLine, Operations, Timeline};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::server::{Server, records_before};
use crate::servers::SimState;
use crate::simulation::{SimResult, Simulation};

mod restorable;

/// In bytes. The clients fill one in four seconds.
const SEGMENT: u64 = 2048;

/// How the archive works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Condition {
    #[default]
    Healthy,
    /// Each request for a file takes so many milliseconds.
    Slow(u64),
    /// No request ends.
    Silent,
    /// It is not mounted: it has no files, and takes none.
    Emptied,
    /// It delivers its files, and takes no new ones.
    Behind,
}

/// A timeline whose history file is archived.
#[derive(Debug)]
struct ArchivedTimeline {
    began: u64,
    /// All records up to the end of its last archived segment.
    wal: Vec<u64>,
    segments: BTreeSet<u64>,
    /// The segment that its primary archives next.
    next: u64,
}

/// A promotion's request for the next segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    need: ArchiveNeed,
    pub(crate) since: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct WalArchive {
    pub(crate) condition: Condition,
    timelines: BTreeMap<u32, ArchivedTimeline>,
    backups: Vec<Backup>,
    /// The timeline of the last promotion.
    leading: u32,
    /// For a new timeline: a timeline and a segment of it that was archived, and that the promotion did not replay.
    left: Vec<(u32, u32, u64)>,
}

impl WalArchive {
    fn has(&self, timeline: u32, segment: u64) -> bool {
        self.timelines.get(&timeline).is_some_and(|it| it.segments.contains(&segment))
    }

    /// The number of archived records from this position to the first gap.
    fn records_from(&self, timeline: u32, lsn: u64) -> usize {
        let end = (lsn / SEGMENT..u64::MAX).find(|segment| !self.has(timeline, *segment)).unwrap();
        records_before(end * SEGMENT).saturating_sub(records_before(lsn))
    }

    pub(crate) fn highest_timeline(&self) -> u32 {
        self.timelines.keys().copied().fold(self.leading, u32::max)
    }

    /// Lets a primary archive its complete segments.
    pub(crate) fn take_from(&mut self, server: &Server) {
        if !server.is_writable() || !matches!(self.condition, Condition::Healthy | Condition::Slow(_)) {
            return;
        }
        let (timeline, began) = *server.history.last().unwrap();
        let new = || ArchivedTimeline { began, wal: Vec::new(), segments: BTreeSet::new(), next: began / SEGMENT };
        let archived = self.timelines.entry(timeline).or_insert_with(new);
        while archived.next < server.lsn() / SEGMENT {
            archived.segments.insert(archived.next);
            archived.next += 1;
            archived.wal.extend_from_slice(&server.wal[archived.wal.len()..records_before(archived.next * SEGMENT)]);
        }
    }

    /// A copy of this server is promoted, and archives a segment.
    pub(crate) fn add_foreign_timeline(&mut self, server: &Server) {
        let mut copy = server.clone();
        copy.history.push((self.highest_timeline().max(copy.timeline()) + 1, copy.lsn()));
        copy.wal.resize(records_before(copy.lsn() + 2 * SEGMENT), u64::MAX);
        self.take_from(&copy);
    }

    pub(crate) fn lose_last_segment(&mut self, timeline: u32) {
        self.timelines.get_mut(&timeline).and_then(|archived| archived.segments.pop_last());
    }

    /// Notes what this server leaves behind by its promotion to the timeline `next`.
    pub(crate) fn note_promotion(&mut self, server: &Server, next: u32) {
        let leading = std::mem::replace(&mut self.leading, next);
        let unseen = self.timelines.get(&leading).filter(|_| leading > server.timeline());
        for (timeline, lsn) in
            unseen.map(|it| (leading, it.began)).into_iter().chain([(server.timeline(), server.lsn())])
        {
            if self.records_from(timeline, lsn) > 0 {
                self.left.push((next, timeline, lsn / SEGMENT));
            }
        }
    }

    /// What a leader's `restore_command` finds. `None`: it fails.
    pub(crate) fn left_commits(&self, fork: &HistoryLine, skipped: &[Timeline], present: Timeline) -> Option<u64> {
        let whole = |it: &Timeline| Some(self.records_from(it.0, self.timelines.get(&it.0)?.began));
        let records =
            self.records_from(fork.timeline.0, fork.switch.0) + skipped.iter().filter_map(whole).sum::<usize>();
        let answers = !matches!(self.condition, Condition::Silent | Condition::Emptied);
        (answers && self.timelines.contains_key(&present.0)).then_some(records as u64)
    }

    /// Whether a promotion has left archived commits behind.
    pub(crate) fn has_left_commits(&self) -> bool {
        !self.left.is_empty()
    }
}

impl SimState {
    /// Advances the requests of a promotion. `false`: it has got all that it waits for.
    pub(crate) fn replays_archive(&mut self, member: usize) -> bool {
        let (Some(archive), server) = (&self.archive, &mut self.servers[member]) else { return false };
        let first = Request { need: server.archive_need, since: Instant::now() };
        let Request { need, since } = *server.archive_request.get_or_insert(first);
        let lacks_wal = archive.records_from(server.timeline(), server.lsn()) > 0;
        if need == ArchiveNeed::None && lacks_wal {
            self.report_violation("a candidate that lacks archived commits does not ask for them");
            return false;
        }
        let latency = match archive.condition {
            Condition::Healthy | Condition::Behind => Duration::ZERO,
            Condition::Slow(ms) => Duration::from_millis(ms),
            Condition::Silent => Duration::MAX,
            Condition::Emptied => return false,
        };
        if since.elapsed() < latency.min(need.patience()) {
            return true;
        }
        if latency > need.patience() || !lacks_wal {
            return false;
        }
        let ends = (server.lsn() / SEGMENT + 1..).take(2).map(|segment| records_before(segment * SEGMENT));
        let end = ends.filter(|end| *end > server.wal.len()).min().unwrap();
        server.wal.extend_from_slice(&archive.timelines[&server.timeline()].wal[server.wal.len()..end]);
        server.archive_request = Some(Request { need: ArchiveNeed::Likely, since: Instant::now() });
        true
    }
}

impl Simulation {
    /// Checks the invariants of the archive, after all faults have ended.
    pub(crate) async fn check_archive(&mut self) -> SimResult {
        let what = "the report of archived commits that are lost";
        self.run_until(what, Duration::from_secs(90), Self::are_left_commits_reported).await?;
        self.check_restorable()
    }

    fn are_left_commits_reported(&self) -> bool {
        let (leader, state) = (self.leader(), self.servers.state());
        let Some(archive) = state.archive.as_ref().filter(|it| it.has_left_commits()) else { return true };
        let Some(history) = leader.map(|leader| &state.servers[leader].history) else { return false };
        let operations = Operations::read(self.store.get("/service/sim/operations").unwrap_or_default().as_bytes());
        archive.left.iter().all(|&(next, timeline, segment)| {
            let is_lost = history.iter().any(|it| it.0 == next) && archive.has(timeline, segment);
            !is_lost || operations.leader_change_to(Timeline(next)).is_some_and(|it| it.left_commits > Some(0))
        })
    }
}
