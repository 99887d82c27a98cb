//! Copies WAL from the upstream that this standby can no longer receive.
//!
//! A WAL record can begin in one segment and end in the next. If a standby crashes when it has received only a part of
//! the record, it finds an invalid page in the second segment, and requests the first one again, although it has it. It
//! has reported this WAL as received, so its replication slot no longer keeps the first segment, and the upstream may
//! have removed it. PostgreSQL repeats the request for ever. With the rest of the record, it continues.
//!
//! The upstream may be a new leader on a later timeline. It has the WAL up to the fork as well.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use tokio_postgres::types::ToSql;

use crate::client::connection::{PgSession, in_time};
use crate::client::replication::{Replication, SystemIdentity};
use crate::wal::wal_files::{segment_name, segment_size};
use crate::{PgError, blocking};
use pgherd_cluster::{HistoryLine, Lsn, Timeline, Upstream};

use super::ServerInner;

/// How much WAL is copied at most. If a record is longer, which is rare, only a new clone helps.
const LIMIT: u64 = 64 << 20;

/// The size of one read.
const CHUNK: u64 = 1 << 20;

/// The replayed position, if the server has requested the WAL from there on and has received none.
const NEEDED: &str = "SELECT pg_catalog.pg_last_wal_replay_lsn()::text WHERE pg_catalog.pg_last_wal_receive_lsn() <= \
                      pg_catalog.pg_last_wal_replay_lsn()";

/// Part of a WAL segment; NULL: there is no such segment. `pg_rewind` needs the same function.
const READ: &str = "SELECT pg_catalog.pg_read_binary_file('pg_wal/' || $1::text, $2, $3, true)";

/// Copies the WAL if the upstream has removed the segment that this standby requests. Returns what was wrong; `None`:
/// the upstream has the segment, or this standby requests none. `connection`: to the upstream.
///
/// # Errors
///
/// Fails if a server does not answer in time, or if a file cannot be written.
pub(super) async fn copy(
    inner: &ServerInner,
    upstream: &Upstream,
    connection: &mut Replication,
) -> Result<Option<String>, PgError> {
    let Some(server) = inner.installation.postmaster.living() else { return Ok(None) };
    let session = inner.session().await?;
    let needed = in_time("replayed position", session.query_opt(NEEDED, &[])).await?;
    inner.sessions.put_back(session);
    let Some(needed) = needed else { return Ok(None) };
    let needed: &str = needed.get(0);
    let needed: Lsn = needed.parse().map_err(|_| PgError::Query(format!("`{needed}` is not a WAL position")))?;
    let SystemIdentity { timeline, position: end, .. } = connection.identify_system().await?;
    let history = match timeline {
        Timeline(1) => Vec::new(),
        _ => connection.timeline_history(timeline).await?,
    };
    let installation = &inner.installation;
    let session = installation.connect(&installation.rewind_params(upstream)).await?;
    let wal = UpstreamWal { session, timeline, history, segment_size: segment_size(installation).await? };
    let first = needed.0 / wal.segment_size;
    let directory = installation.wal_dir();
    let exists = |timeline: &Timeline| directory.join(wal.name(*timeline, first)).exists();
    let Some(here) = wal.timelines().find(exists) else {
        // This standby has stopped at the end of a segment.
        let is_removed = needed < end && wal.read(first, 0, 1).await?.is_none();
        return Ok(is_removed.then(|| note_removal(inner, &format!("from {needed} on"))));
    };
    let requested = wal.name(here, first);
    if wal.read(first, 0, 1).await?.is_some() {
        return Ok(None);
    }
    let begin = (first + 1) * wal.segment_size;
    let end = wal.end_of(here).unwrap_or(end).0.min(begin + LIMIT);
    let mut position = begin;
    while position < end {
        let (number, offset) = (position / wal.segment_size, position % wal.segment_size);
        let length = CHUNK.min(wal.segment_size - offset).min(end - position);
        let bytes = wal.read(number, offset, length).await?;
        // More bytes than requested would change the size of the file.
        let Some(bytes) = bytes.filter(|bytes| (1..=length).contains(&(bytes.len() as u64))) else { break };
        position += bytes.len() as u64;
        if !server.is_alive() {
            // Something else may be written to the data directory next.
            return Err(PgError::Refused("the server has ended".to_owned()));
        }
        let path = directory.join(wal.name(here, number));
        let written = blocking(move || {
            let failed = |source| PgError::Io { path: path.display().to_string(), source };
            write(&path, offset, &bytes).map_err(failed)
        });
        if !written.await? {
            // The server can request this segment.
            break;
        }
    }
    Ok(Some(match position > begin {
        true => format!("it has removed segment {requested}, which this server has; the WAL after it was copied"),
        false => note_removal(inner, &format!("after segment {requested}")),
    }))
}

/// Notes that the upstream has removed this WAL, and returns the text for operators.
fn note_removal(inner: &ServerInner, which: &str) -> String {
    inner.known.lock().lacks_removed_wal = true;
    format!("it has removed the WAL {which}: unless an archive has it, reinitialize this member (pgherdctl reinit)")
}

/// The WAL files of the upstream.
struct UpstreamWal {
    session: PgSession,
    /// The present timeline.
    timeline: Timeline,
    /// The earlier timelines, in ascending order.
    history: Vec<HistoryLine>,
    segment_size: u64,
}

impl UpstreamWal {
    fn name(&self, timeline: Timeline, number: u64) -> String {
        segment_name(timeline, number, self.segment_size)
    }

    /// The timelines of the upstream's WAL, the present one first.
    fn timelines(&self) -> impl Iterator<Item = Timeline> {
        std::iter::once(self.timeline).chain(self.history.iter().rev().map(|line| line.timeline))
    }

    /// Where the next timeline branches off. `None`: this is the present one.
    fn end_of(&self, timeline: Timeline) -> Option<Lsn> {
        self.history.iter().find(|line| line.timeline == timeline).map(|line| line.switch)
    }

    /// Reads from a segment. A segment with a fork exists on both timelines, with the same WAL up to the fork. `None`:
    /// the segment does not exist.
    async fn read(&self, number: u64, offset: u64, length: u64) -> Result<Option<Vec<u8>>, PgError> {
        let (offset, length) = (offset.cast_signed(), length.cast_signed());
        for timeline in self.timelines() {
            let name = self.name(timeline, number);
            let part: [&(dyn ToSql + Sync); 3] = [&name, &offset, &length];
            let row = in_time("WAL of the upstream", self.session.query_one(READ, &part)).await?;
            if let Some(bytes) = row.get(0) {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }
}

/// Writes WAL to its place in an existing segment. `false`: there is no such segment. A WAL receiver may do the same
/// now, which does no harm: both write the same bytes.
fn write(path: &Path, offset: u64, bytes: &[u8]) -> io::Result<bool> {
    let file = match File::options().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        file => file?,
    };
    file.write_all_at(bytes, offset)?;
    file.sync_data()?;
    Ok(true)
}
