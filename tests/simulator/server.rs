//! A model of PostgreSQL: WAL, timelines, the phases of the server process, which standbys may stream, and when a
//! commit is acknowledged. The contents of its "disk" survive the agent.
//!
//! The WAL is a list of records. Each record has a number that is unique in the simulation, in ascending order. Two
//! lists with the same number at the same index are therefore identical up to that index. This shows for certain
//! whether two servers have diverged, which the servers themselves can only guess from their timelines.

use pgherd::cluster::StandbyNames;
use pgherd::cluster::{ArchiveNeed, HistoryLine, Lsn, MemberName, PostgresState, Timeline, UnfinishedJob, Upstream};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::archive::Request;

/// LSN of the first record, and the length of each record in bytes.
const FIRST_LSN: u64 = 1000;
const RECORD_LENGTH: u64 = 10;

/// The LSN at which so many records end.
pub(crate) fn end_of_records(count: usize) -> u64 {
    FIRST_LSN + RECORD_LENGTH * count as u64
}

/// The number of records that are complete at this LSN.
pub(crate) fn records_before(lsn: u64) -> usize {
    usize::try_from(lsn.saturating_sub(FIRST_LSN) / RECORD_LENGTH).unwrap()
}

/// Phase of the postmaster.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Phase {
    #[default]
    Down,
    /// Recovers, and accepts connections from `ready` on, unless the start fails.
    Starting {
        ready: Instant,
        fails: bool,
    },
    Up,
    /// Was ordered to stop and serves no clients. The server writes the shutdown checkpoint at `shut`. The process ends
    /// at `exit` at the earliest, and not before its standbys have received all WAL.
    Stopping {
        shut: Instant,
        exit: Instant,
        is_shut: bool,
    },
}

/// A standby's connection to its upstream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Receiver {
    pub(crate) from: usize,
    /// Number of records that the upstream knows this standby has received.
    pub(crate) confirmed: usize,
    /// When both sides last received a message from each other.
    pub(crate) last_message: Instant,
    /// Process id of the WAL receiver. The agent uses it to tell this receiver from the one before it.
    pub(crate) pid: i32,
    /// Set if the connection is half-open: the upstream is gone, but this standby did not notice.
    pub(crate) half_open: Option<HalfOpen>,
}

/// The status that a WAL receiver reports while its connection is half-open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HalfOpen {
    /// Waits for the first response, without a limit.
    Connecting,
    /// Reports that it streams until `wal_receiver_timeout` expires.
    Streaming,
}

/// The setting `synchronous_standby_names`. The processes of a server take a change over one by one, so for a while
/// commits may be acknowledged according to the previous value.
#[derive(Clone, Debug, Default)]
pub(crate) struct SyncNames {
    pub(crate) text: String,
    pub(crate) current: StandbyNames,
    pub(crate) previous: Option<(StandbyNames, Instant)>,
    /// From when the agent sees that all processes use the current value; `None`: never.
    pub(crate) seen_from: Option<Instant>,
}

/// One member's data directory and server.
#[derive(Clone, Debug, Default)]
pub(crate) struct Server {
    pub(crate) has_data: bool,
    /// It mirrors a server of the other site, which has an archive of its own.
    pub(crate) is_in_other_site: bool,
    /// The record of its last crash recovery in single-user mode, if it was a standby then.
    pub(crate) standby_recovery_record: Option<u64>,
    /// Contents of the note beside the data directory: the change to the data that is not complete.
    pub(crate) unfinished: Option<UnfinishedJob>,
    /// The member from which `pg_rewind` last copied, and its timeline.
    pub(crate) rewind_source: Option<(Option<MemberName>, u32)>,
    /// The machine lost power during a rewind. Another rewind cannot repair the data.
    pub(crate) cannot_be_rewound: bool,
    /// Data that were restored from a backup and wait to replace this data directory.
    pub(crate) restored_copy: Option<Box<Self>>,
    /// The data have the new major version.
    pub(crate) is_upgraded: bool,
    /// Timelines that ended at a recovery target.
    pub(crate) recovery_ends: Vec<u32>,
    /// The timelines of this data, each with the LSN at which it began. The last one is the current timeline.
    pub(crate) history: Vec<(u32, u64)>,
    pub(crate) wal: Vec<u64>,
    pub(crate) phase: Phase,
    /// The processes of this server are suspended.
    pub(crate) is_frozen: bool,
    /// The guard has frozen it.
    pub(crate) is_held: bool,
    pub(crate) in_recovery: bool,
    pub(crate) is_clean: bool,
    pub(crate) was_in_recovery: bool,
    pub(crate) has_standby_signal: bool,
    pub(crate) crashed: bool,
    pub(crate) start_failed: bool,
    /// The server is starting because one of its processes has crashed.
    pub(crate) is_restarting_backends: bool,
    pub(crate) upstream: Option<MemberName>,
    /// The upstream is the remote primary, which is not a member.
    pub(crate) follows_remote: bool,
    /// Its host, which may be a member of another site.
    pub(crate) remote_host: Option<String>,
    /// The standby has received the history file of a later timeline from its upstream.
    pub(crate) has_next_history: bool,
    pub(crate) receiver: Option<Receiver>,
    /// The last WAL record is incomplete here, and no upstream has the segment in which it begins. The server receives
    /// no WAL until its agent has copied the rest of the record.
    pub(crate) lacks_segment: bool,
    pub(crate) checkpointed: bool,
    /// Until then the checkpointer writes a checkpoint. Only after that, commits begin to wait for standbys.
    pub(crate) checkpoint_until: Option<Instant>,
    pub(crate) promotes_at: Option<Instant>,
    pub(crate) archive_need: ArchiveNeed,
    pub(crate) archive_request: Option<Request>,
    /// A query holds up the replay.
    pub(crate) is_replay_held: bool,
    /// A promotion takes a timeline number above this one.
    pub(crate) highest_reserved_timeline: u32,
    /// State that the running task of the agent reports instead of the server's own.
    pub(crate) operation: Option<PostgresState>,
    pub(crate) sync_names: SyncNames,
    /// The timeline on which this data directory was a primary. `None` if it was copied from another member.
    pub(crate) promoted_on: Option<u32>,
    /// Number of times that the server process has ended. A client connection is lost when it changes.
    pub(crate) incarnation: u64,
}

impl Server {
    /// A primary just after `initdb`.
    pub(crate) fn created(row: u64, incarnation: u64) -> Self {
        Self {
            has_data: true,
            history: vec![(1, 0)],
            wal: vec![row],
            phase: Phase::Up,
            checkpointed: true,
            promoted_on: Some(1),
            incarnation,
            ..Self::default()
        }
    }

    pub(crate) fn timeline(&self) -> u32 {
        self.history.last().map_or(0, |(timeline, _)| *timeline)
    }

    pub(crate) fn lsn(&self) -> u64 {
        end_of_records(self.wal.len())
    }

    /// LSN at which the last record begins.
    pub(crate) fn last_record(&self) -> u64 {
        self.lsn() - if self.wal.is_empty() { 0 } else { RECORD_LENGTH }
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.phase != Phase::Down
    }

    pub(crate) fn is_up(&self) -> bool {
        self.phase == Phase::Up
    }

    /// Whether the server accepts writes now.
    pub(crate) fn is_writable(&self) -> bool {
        self.is_up() && !self.in_recovery && !self.is_frozen
    }

    pub(crate) fn is_streaming(&self) -> bool {
        self.is_up() && self.in_recovery && self.receiver.is_some_and(|receiver| receiver.half_open.is_none())
    }

    /// Whether the server still sends WAL. It does so during a shutdown as well.
    pub(crate) fn sends(&self) -> bool {
        matches!(self.phase, Phase::Up | Phase::Stopping { .. }) && !self.is_frozen
    }

    /// Whether the other server has all WAL of this one.
    pub(crate) fn is_part_of(&self, other: &Self) -> bool {
        match self.wal.len() {
            0 => true,
            len => other.wal.get(len - 1) == self.wal.last(),
        }
    }

    /// Whether the other server has more of the timeline that this primary has written.
    pub(crate) fn is_continued_by(&self, other: &Self) -> bool {
        let timeline = other.history.iter().rfind(|(_, began)| *began <= self.lsn()).map(|(number, _)| *number);
        let is_longer = other.wal.len() > self.wal.len() && self.is_part_of(other);
        !self.was_in_recovery && is_longer && timeline == Some(self.timeline())
    }

    /// Whether the two servers have different timelines with the same number.
    pub(crate) fn has_duplicate_timeline_of(&self, other: &Self) -> bool {
        let began = |server: &Self, number: u32| server.history.iter().find(|(it, _)| *it == number).map(|(_, at)| *at);
        if self.history.iter().any(|(number, at)| began(other, *number).is_some_and(|theirs| theirs != *at)) {
            return true;
        }
        let Some(fork) = (0..self.wal.len()).find(|&i| self.wal.get(i) != other.wal.get(i)) else { return false };
        let lsn = FIRST_LSN + RECORD_LENGTH * fork as u64;
        let timeline =
            |server: &Self| server.history.iter().rfind(|(_, began)| *began <= lsn).map(|(number, _)| *number);
        timeline(self) == timeline(other)
    }

    /// Two leaders have created a timeline with the same number, and this server followed the one whose timeline was
    /// abandoned. The rules detect this for a former leader and for a standby that they saw streaming, but not for a
    /// standby that could not reach the DCS all the time.
    pub(crate) fn is_on_lost_fork_of(&self, other: &Self) -> bool {
        self.timeline() == other.timeline() && self.promoted_on != Some(self.timeline()) && !self.is_part_of(other)
    }

    /// Whether an upstream's walsender accepts this standby. The walsender compares timelines and positions only.
    pub(crate) fn may_stream_from(&self, other: &Self) -> bool {
        let Some(at) = other.history.iter().position(|(timeline, _)| *timeline == self.timeline()) else {
            return false;
        };
        match other.history.get(at + 1) {
            Some((_, fork)) => self.lsn() <= *fork,
            None => self.lsn() <= other.lsn(),
        }
    }

    /// Changes `primary_conninfo`.
    pub(crate) fn set_upstream(&mut self, upstream: Option<&Upstream>) {
        self.upstream = upstream.and_then(|upstream| upstream.member.clone());
        self.follows_remote = is_remote(upstream);
        self.remote_host = upstream.filter(|_| self.follows_remote).and_then(|upstream| upstream.host.clone());
    }

    /// Whether `primary_conninfo` already names this upstream.
    pub(crate) fn has_upstream(&self, upstream: Option<&Upstream>) -> bool {
        self.upstream == upstream.and_then(|upstream| upstream.member.clone())
            && self.follows_remote == is_remote(upstream)
            && (!self.follows_remote || upstream.is_some_and(|upstream| upstream.host == self.remote_host))
    }

    /// Contents of the history file of the current timeline.
    pub(crate) fn history_lines(&self) -> Vec<HistoryLine> {
        let line = |pair: &[(u32, u64)]| HistoryLine {
            timeline: Timeline(pair[0].0),
            switch: Lsn(pair[1].1),
            reason: if self.recovery_ends.contains(&pair[0].0) {
                "before a moment"
            } else {
                "no recovery target specified"
            }
            .into(),
            timestamp: None,
            new_leader: None,
        };
        self.history.windows(2).map(line).collect()
    }

    /// The data after a point-in-time restore: without the last `records` records, and on two new timelines with a
    /// checkpoint each.
    pub(crate) fn restored(&self, records: usize, timeline: u32, checkpoints: [u64; 2]) -> Self {
        let wal = self.wal[..self.wal.len().saturating_sub(records).max(1)].to_vec();
        let mut copy =
            Self { has_data: true, is_clean: true, wal, recovery_ends: self.recovery_ends.clone(), ..Self::default() };
        copy.is_upgraded = self.is_upgraded;
        copy.history = self.history.iter().copied().filter(|(_, began)| *began <= copy.lsn()).collect();
        copy.recovery_ends.push(copy.timeline());
        for (number, checkpoint) in (timeline..).zip(checkpoints) {
            copy.history.push((number, copy.lsn()));
            copy.wal.push(checkpoint);
        }
        copy
    }

    /// Upgrades data that no server uses to another major version. Their timelines begin again.
    pub(crate) fn upgrade(&mut self) {
        (self.is_upgraded, self.history) = (true, vec![(1, 0)]);
        self.recovery_ends.clear();
    }

    /// Marks the server process as ended. `is_clean`: after a complete shutdown.
    pub(crate) fn end(&mut self, is_clean: bool) {
        self.was_in_recovery = self.in_recovery;
        self.is_clean = is_clean;
        (self.phase, self.is_restarting_backends) = (Phase::Down, false);
        self.checkpoint_until = None;
        self.receiver = None;
        (self.promotes_at, self.archive_request, self.is_replay_held) = (None, None, false);
        (self.is_frozen, self.is_held) = (false, false);
        self.incarnation += 1;
    }

    /// Replaces the data directory by a copy of another one.
    pub(crate) fn copy(&mut self, source: &Self) {
        self.has_data = true;
        self.is_upgraded = source.is_upgraded;
        self.history.clone_from(&source.history);
        self.recovery_ends.clone_from(&source.recovery_ends);
        self.wal.clone_from(&source.wal);
        self.is_clean = true;
        self.was_in_recovery = true;
        self.has_standby_signal = true;
        self.crashed = false;
        self.has_next_history = false;
        self.lacks_segment = false;
        self.cannot_be_rewound = false;
        self.promoted_on = None;
    }
}

/// Whether the upstream is the remote primary of a standby cluster, which is not a member.
fn is_remote(upstream: Option<&Upstream>) -> bool {
    upstream.is_some_and(|upstream| upstream.member.is_none() && upstream.host.is_some())
}
