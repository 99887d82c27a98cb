//! Lists the hot pages of a primary, and loads them on a standby.
//!
//! A standby loads them into the cache of its system, not into `shared_buffers`. That needs no extension in any
//! database, displaces no page that replay needs, and outlives a restart of the server.

use std::fs::File;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Advice, fadvise};
use serde_json::Value;
use tokio::time::{Instant, timeout};
use tokio_postgres::types::Type;

use crate::PgError;
use crate::client::connection::describe;
use pgherd_cluster::hot_pages::{HotFile, HotPages, MAX_CHUNK_BYTES, MAX_CHUNKS};

use super::{QUERY_LIMIT, Server, blocking};

/// Time limit for the list. It needs about a second for each million buffers.
const LIST_LIMIT: Duration = Duration::from_secs(120);

/// The function of `pg_buffercache`, for one transaction that is rolled back. Event triggers do not fire for a replica.
const BEGIN: &str = "BEGIN READ WRITE; SET LOCAL session_replication_role = replica; SET LOCAL jit = off; \
     SET LOCAL statement_timeout = '2min'; CREATE FUNCTION pg_temp.pgherd_buffers() RETURNS SETOF record \
     AS '$libdir/pg_buffercache', 'pg_buffercache_pages' LANGUAGE c";

/// So many bytes are requested from the disk at once.
const BATCH_BYTES: u64 = 4 << 20;

/// The OIDs of the tablespaces `pg_default` and `pg_global`.
const DEFAULT_TABLESPACE: u32 = 1663;
const GLOBAL_TABLESPACE: u32 = 1664;

impl Server {
    /// How many blocks the server has read into its buffers. While that stays the same, so do its hot pages.
    pub async fn blocks_read(&self) -> Result<u64, PgError> {
        const QUERY: &str = "SELECT COALESCE(pg_catalog.sum(blks_read), 0)::int8 FROM pg_catalog.pg_stat_database";
        let row = self.inner.run_query(QUERY_LIMIT, |client| Box::pin(client.query_typed_one(QUERY, &[]))).await?;
        row.try_get(0).map(i64::unsigned_abs).map_err(|error| PgError::Query(describe(&error)))
    }

    /// The hot pages of a primary.
    pub async fn hot_pages(&self) -> Result<HotPages, PgError> {
        let session = self.inner.connect_local(None).await?;
        let listed = async {
            session.batch_execute(BEGIN).await?;
            let most = i64::try_from(MAX_CHUNKS).unwrap_or(i64::MAX);
            let row = session.query_typed_one(include_str!("hot_pages.sql"), &[(&most, Type::INT8)]).await?;
            session.batch_execute("ROLLBACK").await?;
            row.try_get::<_, Value>(0)
        };
        let listed = timeout(LIST_LIMIT, listed).await;
        let listed = listed.map_err(|_| PgError::Timeout(LIST_LIMIT, "listing the buffers".to_owned()))?;
        let listed = listed.map_err(|error| PgError::Query(describe(&error)))?;
        serde_json::from_value(listed).map_err(|error| PgError::Query(error.to_string()))
    }

    /// Loads these pages into the system's cache. Unless `is_urgent`, it leaves the disk to the server for half of the
    /// time. Files that are gone are left out.
    pub async fn load_pages(&self, pages: &HotPages, is_urgent: impl Fn() -> bool) {
        let chunk_bytes = pages.chunk_bytes.clamp(1, MAX_CHUNK_BYTES);
        let per_batch = usize::try_from(BATCH_BYTES.div_ceil(chunk_bytes)).unwrap_or(1);
        let batches = |file: &HotFile| {
            Vec::from_iter(file.chunks.chunks(per_batch).map(|it| HotFile { chunks: it.to_vec(), ..*file }))
        };
        let mut left = MAX_CHUNKS;
        for file in Vec::from_iter(pages.files.iter().flat_map(batches)) {
            let Some(rest) = left.checked_sub(file.chunks.len()) else { return };
            left = rest;
            let (data_dir, began) = (self.inner.installation.data_dir(), Instant::now());
            let _ = blocking(move || Ok(load(&data_dir, &file, chunk_bytes))).await;
            if !is_urgent() {
                tokio::time::sleep(began.elapsed()).await;
            }
        }
    }
}

/// Blocks until the chunks are in the cache.
fn load(data_dir: &Path, hot: &HotFile, chunk_bytes: u64) -> Option<()> {
    /// Linux reads no more than its read-ahead for one advice, by default this much.
    const ADVICE_BYTES: usize = 128 << 10;
    let file = File::open(path(data_dir, hot)?).ok()?;
    let starts = || hot.chunks.iter().map(|chunk| u64::from(*chunk) * chunk_bytes);
    for start in starts().flat_map(|start| (start..start + chunk_bytes).step_by(ADVICE_BYTES)) {
        fadvise(&file, start, NonZeroU64::new(chunk_bytes.min(ADVICE_BYTES as u64)), Advice::WillNeed).ok()?;
    }
    // The advice does not wait for the disk.
    starts().try_for_each(|start| file.read_at(&mut [0], start + chunk_bytes - 1).map(drop)).ok()
}

fn path(data_dir: &Path, file: &HotFile) -> Option<PathBuf> {
    let directory = match file.tablespace {
        GLOBAL_TABLESPACE => data_dir.join("global"),
        DEFAULT_TABLESPACE => data_dir.join("base").join(file.database.to_string()),
        other => {
            // It has a directory for each major version, with a catalog version in its name.
            let prefix = format!("PG_{}_", std::fs::read_to_string(data_dir.join("PG_VERSION")).ok()?.trim());
            let mut versions = std::fs::read_dir(data_dir.join("pg_tblspc").join(other.to_string())).ok()?.flatten();
            let own = versions.find(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))?;
            own.path().join(file.database.to_string())
        }
    };
    let suffix = if file.segment == 0 { String::new() } else { format!(".{}", file.segment) };
    Some(directory.join(format!("{}{suffix}", file.relfilenode)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_found_in_each_kind_of_tablespace() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("PG_VERSION"), "15\n").unwrap();
        for version in ["PG_14_202107181", "PG_15_202209061"] {
            std::fs::create_dir_all(root.path().join("pg_tblspc/16500").join(version)).unwrap();
        }
        for (tablespace, segment, expected) in [
            (GLOBAL_TABLESPACE, 0, Some("global/77")),
            (DEFAULT_TABLESPACE, 2, Some("base/5/77.2")),
            (16_500, 0, Some("pg_tblspc/16500/PG_15_202209061/5/77")),
            (16_501, 0, None),
        ] {
            let file = HotFile { tablespace, database: 5, relfilenode: 77, segment, chunks: Vec::new() };
            assert_eq!(path(root.path(), &file), expected.map(|path| root.path().join(path)));
        }
    }
}
