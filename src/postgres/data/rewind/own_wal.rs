//! Finds the WAL of a stopped server that another server lacks, and counts its commits.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::client::connection::in_time;
use crate::client::replication::{ConnectionTarget, Replication};
use crate::data::crash_recovery;
use crate::installation::{Installation, PgSession};
use crate::wal::wal_files::{segment_size, segment_timeline};
use crate::wal::waldump::{self, Transactions};
use crate::{PgError, blocking};
use pgherd_cluster::{ControlData, HistoryLine, Lsn, PROMOTED, Timeline, Upstream};

use super::branch::{Branch, Relation};
use super::{missing, own_history};

/// Time limit for each answer to a replication command.
const LIMIT: Duration = Duration::from_secs(5);

/// The size of a page of the WAL, in bytes.
const PAGE: u64 = 8192;

/// What a server has after the last position that it has in common with another one.
pub(super) struct OwnWal {
    /// Identifies the data in this state: system identifier, timeline and position.
    pub(super) id: String,
    /// The last timeline of the server.
    pub(super) timeline: Timeline,
    /// The transactions, or why they could not be counted.
    pub(super) count: Result<Transactions, String>,
    /// The position of its last record, if that is known.
    pub(super) last_record: Option<Lsn>,
    /// The segments that still exist.
    pub(super) segments: Vec<PathBuf>,
    /// The segments contain all of this WAL.
    pub(super) is_complete: bool,
    /// The histories show a common timeline, but its WAL differs. `pg_rewind` would not notice that.
    pub(super) is_unlike: bool,
    /// An operator has discarded this WAL by a restore to an earlier point in time.
    pub(super) is_discarded: bool,
}

impl OwnWal {
    /// Whether it is known to contain no transaction.
    pub(super) fn is_empty(&self) -> bool {
        self.count == Ok(Transactions::default())
    }
}

/// The stopped server.
struct Local<'a> {
    installation: &'a Installation,
    control: ControlData,
    timeline: Timeline,
    /// The WAL reaches at least this position.
    position: Lsn,
    is_standby: bool,
    branch: Branch,
    segment_size: u64,
}

/// Compares the data of a stopped server with another server's. `restore_command` fetches segments that were recycled.
///
/// # Errors
///
/// Fails if the data cannot be read or belong to another cluster, or if the other server does not answer.
pub(super) async fn find(
    installation: &Installation,
    other: &Upstream,
    restore_command: Option<&str>,
    cancel: &CancellationToken,
) -> Result<OwnWal, PgError> {
    let control = installation.control_data().await?;
    let target = ConnectionTarget::new(&installation.replication_params(other))?;
    let mut connection = Replication::connect(&target, LIMIT).await?;
    let identity = connection.identify_system().await?;
    let Some(system_id) = identity.system_id.filter(|id| control.system_id.as_ref() == Some(id)) else {
        return Err(PgError::Refused(format!("{} has another system identifier", other.name())));
    };
    let history = if identity.timeline > Timeline(1) {
        connection.timeline_history(identity.timeline).await?
    } else {
        Vec::new()
    };
    let theirs = Branch::new(&history, identity.timeline);
    let local = Local::read(installation, control, &history, identity.timeline).await?;
    let mut own = OwnWal {
        id: format!("{system_id} {} {}", local.timeline, local.position),
        timeline: local.timeline,
        count: Err(format!("the histories do not show where the WAL parts from that of {}", other.name())),
        last_record: None,
        segments: Vec::new(),
        is_complete: false,
        is_unlike: false,
        is_discarded: false,
    };
    let relation = local.branch.relation(&theirs);
    let common = match relation {
        Relation::Unrelated => return Ok(own),
        Relation::Same => identity.position,
        Relation::Fork(_, fork) => fork,
    };
    let (common, session) =
        (common.min(local.position), installation.connect(&installation.rewind_params(other)).await.ok());
    if let Some(session) = &session
        && local.differs_before(common, &theirs, session).await == Some(true)
    {
        own.count = Err(format!("the WAL before {common} is not the same here and on {}", other.name()));
        own.is_unlike = true;
    } else if let Relation::Fork(timeline, fork) = relation {
        let is_restore =
            |line: &HistoryLine| (line.timeline, line.switch) == (timeline, fork) && line.reason.trim() != PROMOTED;
        own.is_discarded = history.iter().any(is_restore);
        local.count_from(fork, &mut own, restore_command, cancel).await?;
    } else if local.is_standby && (local.position <= identity.position || !is_primary(session.as_ref()).await) {
        // A standby has received its WAL from the primary of this timeline.
        (own.count, own.is_complete) = (Ok(Transactions::default()), true);
    }
    Ok(own)
}

async fn is_primary(session: Option<&PgSession>) -> bool {
    let Some(session) = session else { return false };
    let row = in_time("role of the source", session.query_one("SELECT NOT pg_catalog.pg_is_in_recovery()", &[])).await;
    row.is_ok_and(|row| row.get(0))
}

impl<'a> Local<'a> {
    /// `history` is that of the other server, which is on the timeline `theirs`.
    async fn read(
        installation: &'a Installation,
        control: ControlData,
        history: &[HistoryLine],
        theirs: Timeline,
    ) -> Result<Self, PgError> {
        let is_standby = crash_recovery::is_standby(&control);
        let mut timeline = control.checkpoint_timeline.max(control.min_recovery_timeline);
        if !is_standby && control.cluster_state != "shut down" {
            // It may have crashed between its promotion and the next checkpoint.
            let files = fs::read_dir(installation.wal_dir()).into_iter().flatten().flatten();
            timeline = timeline.max(files.filter_map(|file| segment_timeline(file.file_name().to_str()?)).max());
        }
        let timeline = timeline.ok_or_else(|| PgError::Refused("the control file has no timeline".to_owned()))?;
        let mut ours = own_history(installation, timeline);
        if ours.is_empty() && (timeline == theirs || history.iter().any(|line| line.timeline == timeline)) {
            // A restored backup may lack the history file.
            ours = history.iter().filter(|line| line.timeline < timeline).cloned().collect();
        }
        Ok(Self {
            installation,
            timeline,
            position: control.checkpoint.max(control.min_recovery),
            control,
            is_standby,
            branch: Branch::new(&ours, timeline),
            segment_size: segment_size(installation).await?,
        })
    }

    fn path(&self, number: u64) -> PathBuf {
        self.installation.wal_dir().join(self.branch.segment(number, self.segment_size))
    }

    /// Compares the last page before this position. Two members that were promoted at one position have equal
    /// histories and different WAL. `None`: one of the servers no longer has the page.
    async fn differs_before(&self, end: Lsn, theirs: &Branch, session: &PgSession) -> Option<bool> {
        // The rest of a segment after a WAL switch need not have been received.
        if end.0.is_multiple_of(self.segment_size) {
            return None;
        }
        let start = (end.0 - 1) / PAGE * PAGE;
        let (number, offset, length) = (start / self.segment_size, start % self.segment_size, end.0 - start);
        let path = self.path(number);
        let ours = blocking(move || Ok(read(&path, offset, length))).await.ok()??;
        let file = format!("pg_wal/{}", theirs.segment(number, self.segment_size));
        let query = "SELECT pg_catalog.pg_read_binary_file($1, $2, $3, true)";
        let (offset, length) = (i64::try_from(offset).ok()?, i64::try_from(length).ok()?);
        let row = in_time("a page of the WAL", session.query_one(query, &[&file, &offset, &length])).await.ok()?;
        let theirs = row.try_get::<_, Option<Vec<u8>>>(0).ok()??;
        (page_address(&ours)? == start && page_address(&theirs)? == start).then(|| ours != theirs)
    }

    /// The segments from this position on, by number.
    async fn segments(&self, from: Lsn) -> Result<BTreeMap<u64, PathBuf>, PgError> {
        let (wal_dir, branch, size, position) =
            (self.installation.wal_dir(), self.branch.clone(), self.segment_size, self.position);
        blocking(move || {
            let mut found = BTreeMap::new();
            for number in from.0 / size.. {
                let path = wal_dir.join(branch.segment(number, size));
                // A recycled file has the name of a future segment, and old content.
                if read(&path, 0, 16).and_then(|head| page_address(&head)) == Some(number * size) {
                    found.insert(number, path);
                } else if number * size >= position.0 {
                    break;
                }
            }
            Ok(found)
        })
        .await
    }

    async fn count_from(
        &self,
        fork: Lsn,
        own: &mut OwnWal,
        restore_command: Option<&str>,
        cancel: &CancellationToken,
    ) -> Result<(), PgError> {
        let size = self.segment_size;
        let needed = if self.position > fork { fork.0 / size..self.position.0.div_ceil(size) } else { 0..0 };
        let mut segments = self.segments(fork).await?;
        if let Some(command) = restore_command {
            for number in needed.clone().filter(|number| !segments.contains_key(number)) {
                if !missing::fetch_segment(self.installation, &self.branch.segment(number, size), command, cancel)
                    .await?
                {
                    break;
                }
            }
            segments = self.segments(fork).await?;
        }
        let gap = needed.into_iter().find(|number| !segments.contains_key(number));
        own.is_complete = gap.is_none();
        own.count = match gap {
            Some(number) => Err(format!("the WAL segment {} no longer exists", self.branch.segment(number, size))),
            None => {
                match waldump::transactions(self.installation, &segments, size, fork..self.position, cancel).await {
                    Ok(Some((count, last_record))) => {
                        own.last_record = last_record;
                        Ok(count)
                    }
                    Ok(None) if self.ends_at(fork).await => Ok(Transactions::default()),
                    Ok(None) => {
                        own.is_complete = false;
                        Err(format!("the WAL has no record at {fork}, where the histories part"))
                    }
                    Err(PgError::Cancelled) => return Err(PgError::Cancelled),
                    Err(error) => Err(error.to_string()),
                }
            }
        };
        own.segments = segments.into_values().collect();
        Ok(())
    }

    /// Whether WAL without a record after the fork is part of the other server's. A primary whose WAL ends earlier has
    /// not written what the other server has received: its data were put back, and may have changed since.
    async fn ends_at(&self, fork: Lsn) -> bool {
        if self.is_standby {
            return self.position <= fork;
        }
        waldump::wal_end(self.installation, &self.control).await == Some(fork)
    }
}

fn read(path: &Path, offset: u64, length: u64) -> Option<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).ok()?];
    File::open(path).ok()?.read_exact_at(&mut bytes, offset).ok()?;
    Some(bytes)
}

/// The position that the header of a page names (`xlp_pageaddr`).
fn page_address(page: &[u8]) -> Option<u64> {
    Some(u64::from_ne_bytes(page.get(8..16)?.try_into().ok()?))
}
