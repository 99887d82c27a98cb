//! Up to when a recovery has replayed commits. PostgreSQL forgets that at the restart that ends a bootstrap.

use std::path::PathBuf;

use tokio_postgres::Client;

use crate::blocking;
use pgherd_io::files;

/// Returns `TIME, at WAL position LSN`, also after a promotion. The time is missing unless a commit was replayed since
/// the server's start; the text is empty if it has replayed nothing.
pub const QUERY: &str = "SELECT pg_catalog.concat_ws(', at ', pg_catalog.to_char(\
    pg_catalog.pg_last_xact_replay_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS \"UTC\"'), \
    'WAL position ' || pg_catalog.pg_last_wal_replay_lsn()::text)";

/// The file in the data directory with that text, of the last bootstrap from a backup.
pub const FILE: &str = "pgherd.restored";

/// Writes it, unless the data are new. No bootstrap fails for that.
pub(crate) async fn note(client: &Client, data_dir: PathBuf) {
    let end = client.query_typed_one(QUERY, &[]).await.and_then(|row| row.try_get::<_, String>(0));
    let Some(end) = end.ok().filter(|end| !end.is_empty()) else { return };
    tracing::info!("the restored data have the commits up to {end}");
    if let Ok(Err(error)) = blocking(move || Ok(files::replace(&data_dir.join(FILE), end.as_bytes(), 0o600))).await {
        tracing::warn!("cannot write {FILE}: {error}");
    }
}
