//! Checks in the background what would keep an ordinary role from writing on this primary. The check only reads, so it
//! writes no WAL and takes no transaction ID. It asks the lock manager only while an old statement waits. Its
//! loop also follows the server's log in every role, for the errors of clients and for crashes.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use pgherd_cluster::PostgresState;
use pgherd_cluster::symptoms::{ConnectionLimit, FailingStep, ReadOnlyOrigin, WriteObstacle};

use super::ServerInner;
use super::client_errors::{self, Failure, Streak};
use super::crashes::Crashes;
use super::log_tail::LogFollower;
use crate::client::connection::ConnectionFailure;

/// Time between two checks.
const PERIOD: Duration = Duration::from_secs(5);

/// The last result is forgotten when this many checks in a row have failed.
const MAX_FAILURES: u32 = 2;

/// A commit is looked for among this many of the last transactions.
const MAX_XIDS: u64 = 1000;

/// The server's setting by its files, in the form of [`WriteFacts::of_server`].
const IN_FILES: &str = "SELECT coalesce((SELECT json_build_array(setting::bool, sourcefile) FROM pg_file_settings \
     WHERE lower(name) = 'default_transaction_read_only' AND error IS NULL ORDER BY seqno DESC LIMIT 1), \
     '[false,null]')";

/// The result of `write_check.sql`.
#[derive(Default, Deserialize)]
struct WriteFacts {
    /// The server's `default_transaction_read_only` and its file. `None`: the session has a value of its own.
    of_server: Option<(bool, Option<String>)>,
    /// The value from `ALTER ROLE ALL`, which has priority over the server's.
    of_all_roles: Option<bool>,
    /// A database has no value of its own.
    is_inherited: bool,
    /// The databases whose own value is `on`.
    read_only: Vec<String>,
    /// The limits that are reached: the database or else the server, the value, and the role with most connections.
    full: Vec<(Option<String>, u32, String)>,
    wraparound: Option<String>,
    /// The databases with many writes that take long.
    piled_up: Vec<String>,
    has_waiters: bool,
    /// The role of the session, if that is no superuser.
    mere_role: Option<String>,
    /// The first transaction ID after those that have ended, with its epoch.
    next_xid: u64,
}

impl WriteFacts {
    /// `own_file` is the configuration file that the agent writes.
    fn obstacles(self, own_file: &Path) -> Vec<WriteObstacle> {
        let of_file = |file: Option<String>| match file {
            Some(file) if file.ends_with("/postgresql.auto.conf") => ReadOnlyOrigin::AlterSystem,
            Some(file) if Path::new(&file) != own_file => ReadOnlyOrigin::File(file),
            Some(_) | None => ReadOnlyOrigin::Agent,
        };
        let inherited = match self.of_all_roles {
            Some(is_on) => is_on.then_some(ReadOnlyOrigin::AllRoles),
            None => self.of_server.and_then(|(is_on, file)| is_on.then(|| of_file(file))),
        };
        let own = self.read_only.into_iter().map(ReadOnlyOrigin::Database);
        let origins = inherited.filter(|_| self.is_inherited).into_iter().chain(own);
        let mut found = Vec::from_iter(self.wraparound.map(|database| WriteObstacle::Wraparound { database }));
        found.extend(origins.map(|origin| WriteObstacle::ReadOnly { origin }));
        found.extend(self.full.into_iter().map(|(database, limit, role)| {
            let of = database.map_or(ConnectionLimit::Server, ConnectionLimit::Database);
            WriteObstacle::NoConnections { of, limit, role }
        }));
        found.extend(self.piled_up.into_iter().map(|database| WriteObstacle::PileUp { database }));
        found
    }
}

/// What one check leaves for the next.
#[derive(Default)]
struct Earlier {
    obstacles: Vec<WriteObstacle>,
    next_xid: Option<u64>,
    streak: Option<Streak>,
    /// The number of checks in a row that have failed.
    failures: u32,
}

/// Checks until the task is dropped. Notifies the agent when the result changes.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    let (mut log, mut crashes, mut earlier) = (LogFollower::default(), Crashes::default(), Earlier::default());
    loop {
        let is_new = timeout(PERIOD, inner.new_primary.notified()).await.is_ok();
        let mut news = log.news(&inner).await;
        inner.set_step_error(FailingStep::Server, crashes.after(&news, Instant::now()));
        if is_new {
            // A standby rightly refuses writes.
            (earlier, news) = Default::default();
        }
        let Some(primary) = inner.running_primary() else {
            let refusal = refused_logins(&inner, &news, &mut earlier).await;
            if std::mem::replace(&mut inner.known.lock().refused_logins, refusal.clone()) != refusal {
                inner.events.notify_one();
            }
            continue;
        };
        let seen = look(&inner, &news, &mut earlier).await;
        earlier.failures = if seen.is_ok() { 0 } else { MAX_FAILURES.min(earlier.failures + 1) };
        if (1..MAX_FAILURES).contains(&earlier.failures) || inner.running_primary() != Some(primary) {
            continue;
        }
        let mut known = inner.known.lock();
        let found = match seen {
            Ok(seen) => Some(confirmed(seen, &mut earlier.obstacles, known.version >= Some(140_000))),
            Err(failure) => matches!(failure, ConnectionFailure::NoResponse(_)).then(|| vec![WriteObstacle::NoAnswer]),
        };
        if std::mem::replace(&mut known.write_obstacles, found) != known.write_obstacles {
            inner.events.notify_one();
        }
    }
}

/// `news`: the lines of the server's log since the last check.
async fn look(inner: &ServerInner, news: &str, earlier: &mut Earlier) -> Result<Vec<WriteObstacle>, ConnectionFailure> {
    let mut facts: WriteFacts = inner.read_json(include_str!("write_check.sql")).await?;
    let mere_role = facts.mere_role.take().map(|role| (role, "it is no superuser".to_owned()));
    inner.set_step_errors(FailingStep::Superuser, mere_role.as_slice());
    if facts.of_server.is_none() && facts.of_all_roles.is_none() {
        facts.of_server = Some(inner.read_json(IN_FILES).await?);
    }
    let locked = if facts.has_waiters { inner.read_json(include_str!("lock_holders.sql")).await? } else { Vec::new() };
    let failing = lasting(inner, client_errors::failures(news), facts.next_xid, earlier).await?;
    let own_file = inner.installation.config_file();
    let mut found = [facts.obstacles(&std::path::absolute(&own_file).unwrap_or(own_file)), locked].concat();
    found.extend(failing);
    Ok(found)
}

/// The error with which a standby keeps refusing logins. libpq gives up at the first host of its list that refuses it,
/// so the primary may never see such a client. Without refusals in the log, this sends no query.
async fn refused_logins(inner: &ServerInner, news: &str, earlier: &mut Earlier) -> Option<WriteObstacle> {
    let failures = Vec::from_iter(client_errors::failures(news).into_iter().filter(|failure| failure.is_of_login));
    if (failures.is_empty() && earlier.streak.is_none()) || inner.installation.state().0 != PostgresState::Running {
        *earlier = Earlier::default();
        return None;
    }
    let next_xid = inner.read_json("SELECT to_json(txid_snapshot_xmax(txid_current_snapshot()))").await.ok()?;
    lasting(inner, failures, next_xid, earlier).await.ok()?
}

/// Adds the failures since the last check to the earlier ones, and returns the error that has lasted.
async fn lasting(
    inner: &ServerInner,
    mut failures: Vec<Failure>,
    next_xid: u64,
    earlier: &mut Earlier,
) -> Result<Option<WriteObstacle>, ConnectionFailure> {
    let first_xid = earlier.next_xid.replace(next_xid).unwrap_or(next_xid);
    if !failures.is_empty() || earlier.streak.is_some() {
        let (has_commits, shut_out) = outcomes(inner, first_xid..next_xid, &failures).await?;
        failures.retain(|failure| failure.role.as_ref().is_none_or(|role| shut_out.contains(role)));
        earlier.streak = Streak::after(earlier.streak.take(), &failures, has_commits);
    }
    Ok(earlier.streak.as_ref().and_then(Streak::obstacle))
}

/// Returns whether one of these transactions has committed, and those roles of the failures that belong to
/// applications and have no new session.
async fn outcomes(
    inner: &ServerInner,
    xids: Range<u64>,
    failures: &[Failure],
) -> Result<(bool, Vec<String>), ConnectionFailure> {
    let config = inner.installation.config();
    let rewinder = config.rewind.as_ref().and_then(|user| user.username.as_ref());
    let roles =
        BTreeSet::from_iter(failures.iter().filter_map(|it| it.role.as_ref()).filter(|it| Some(*it) != rewinder));
    let roles = escape_literal(&serde_json::json!(roles).to_string());
    let (first, end, seconds) = (xids.start.max(xids.end.saturating_sub(MAX_XIDS)), xids.end, PERIOD.as_secs());
    let query = format!(
        "SELECT json_build_array(\
         EXISTS (SELECT FROM generate_series({first}, {end} - 1) id WHERE txid_status(id) = 'committed'), \
         ARRAY(SELECT rolname FROM pg_roles r WHERE {roles}::jsonb ? rolname AND NOT (rolsuper OR rolreplication) \
         AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE usesysid = r.oid \
         AND backend_start > now() - interval '{seconds} s')))"
    );
    inner.read_json(&query).await
}

/// Leaves out the obstacles that count only in the second look, and stores this look in `before`. A server that does
/// not know when a wait began shows the short wait of a long statement, too.
fn confirmed(mut seen: Vec<WriteObstacle>, before: &mut Vec<WriteObstacle>, knows_waits: bool) -> Vec<WriteObstacle> {
    let limit = |obstacle: &WriteObstacle| {
        let WriteObstacle::NoConnections { of, limit, .. } = obstacle else { return None };
        Some((of.clone(), *limit))
    };
    // The first role stays, because two roles with about as many connections would take turns.
    for obstacle in seen.iter_mut().filter(|obstacle| limit(obstacle).is_some()) {
        if let Some(earlier) = before.iter().find(|earlier| limit(earlier) == limit(obstacle)) {
            obstacle.clone_from(earlier);
        }
    }
    let before = std::mem::replace(before, seen.clone());
    seen.retain(|obstacle| match obstacle {
        WriteObstacle::NoConnections { .. } => before.contains(obstacle),
        WriteObstacle::Locked { .. } => knows_waits || before.contains(obstacle),
        WriteObstacle::ReadOnly { .. }
        | WriteObstacle::PileUp { .. }
        | WriteObstacle::Wraparound { .. }
        | WriteObstacle::ClientsFail { .. }
        | WriteObstacle::NoAnswer
        | WriteObstacle::Other => true,
    });
    seen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_origin_is_the_setting_that_an_ordinary_role_gets() {
        for (file, of_all_roles, is_inherited, expected) in [
            ("/d/postgresql.conf", None, true, Some(ReadOnlyOrigin::Agent)),
            ("/d/postgresql.auto.conf", None, true, Some(ReadOnlyOrigin::AlterSystem)),
            ("/x", None, true, Some(ReadOnlyOrigin::File("/x".to_owned()))),
            ("/x", Some(true), true, Some(ReadOnlyOrigin::AllRoles)),
            ("/x", Some(false), true, None),
            ("/x", None, false, None),
        ] {
            let of_server = Some((true, Some(file.to_owned())));
            let facts = WriteFacts { of_server, of_all_roles, is_inherited, ..WriteFacts::default() };
            let expected = Vec::from_iter(expected.map(|origin| WriteObstacle::ReadOnly { origin }));
            assert_eq!(facts.obstacles(Path::new("/d/postgresql.conf")), expected);
        }
    }

    #[test]
    fn a_lack_of_connections_counts_in_the_second_look_in_a_row() {
        let full = |role: &str| {
            vec![WriteObstacle::NoConnections { of: ConnectionLimit::Server, limit: 9, role: role.to_owned() }]
        };
        let mut before = Vec::new();
        let found = [full("a"), vec![], full("a"), full("b"), vec![]].map(|seen| confirmed(seen, &mut before, true));
        assert_eq!(found, [vec![], vec![], vec![], full("a"), vec![]]);
    }
}
