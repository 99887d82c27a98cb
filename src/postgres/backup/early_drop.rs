//! Finds a database that a recovery has dropped although the target is earlier. A recovery to a time ends only at the
//! first later commit, and `DROP DATABASE` removes the files before its commit. A recovery to a position replays the
//! record that begins there, which may mark the database as invalid.

use pgherd_cluster::restore::RestoreTarget;

use crate::PgError;
use crate::client::connection::{PgSession, describe};

/// The invalid databases, or that with the name `$1`, and the time just before the last replayed commit. One whose
/// drop has failed long before has an older transaction.
const DROPPED: &str = "SELECT datname::text, \
        to_char(pg_last_xact_replay_timestamp() AT TIME ZONE 'UTC' - interval '1 us', 'YYYY-MM-DD HH24:MI:SS.US') \
    FROM pg_database WHERE datconnlimit = -2 AND age(xmax) < 100 AND datname = coalesce($1::text, datname)";

/// Fails if the recovered server lacks a database that existed at the target. `only`: the one that matters.
pub(crate) async fn check(copy: &PgSession, target: &RestoreTarget, only: Option<&str>) -> Result<(), PgError> {
    if !matches!(target, RestoreTarget::Time(_) | RestoreTarget::Lsn(_)) {
        return Ok(());
    }
    let rows = copy.query(DROPPED, &[&only]).await.map_err(|error| PgError::Query(describe(&error)))?;
    let Some(row) = rows.first() else { return Ok(()) };
    let (database, last): (String, Option<String>) = (row.get(0), row.get(1));
    let way = last.map_or("name an earlier target".to_owned(), |time| {
        format!("this target avoids that, but loses the last commit before the drop: --to '{time}+00'")
    });
    Err(PgError::Refused(format!(
        "PostgreSQL has also replayed the drop of database {database}, which came next; {way}"
    )))
}
