//! Checks in the background what would keep an ordinary role from writing on this primary. The check only reads, so it
//! writes no WAL and takes no transaction ID. It asks the lock manager only while an old statement waits.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::timeout;

use pgherd_cluster::symptoms::{ConnectionLimit, ReadOnlyOrigin, WriteObstacle};

use super::ServerInner;

/// Time between two checks.
const PERIOD: Duration = Duration::from_secs(5);

/// The last result is forgotten when this many checks in a row have failed.
const MAX_FAILURES: u32 = 3;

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
    has_waiters: bool,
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
        found
    }
}

/// Checks until the task is dropped. Notifies the agent when the result changes.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    let (mut before, mut failures) = (Vec::new(), 0);
    loop {
        if timeout(PERIOD, inner.new_primary.notified()).await.is_ok() {
            before.clear();
        }
        let Some(primary) = inner.running_primary() else { continue };
        let seen = look(&inner).await;
        failures = if seen.is_some() { 0 } else { MAX_FAILURES.min(failures + 1) };
        if (1..MAX_FAILURES).contains(&failures) || inner.running_primary() != Some(primary) {
            continue;
        }
        let mut known = inner.known.lock();
        let found = seen.map(|seen| confirmed(seen, &mut before, known.version >= Some(140_000)));
        if std::mem::replace(&mut known.write_obstacles, found) != known.write_obstacles {
            inner.events.notify_one();
        }
    }
}

async fn look(inner: &ServerInner) -> Option<Vec<WriteObstacle>> {
    let mut facts: WriteFacts = inner.read_json(include_str!("write_check.sql")).await?;
    if facts.of_server.is_none() && facts.of_all_roles.is_none() {
        facts.of_server = Some(inner.read_json(IN_FILES).await?);
    }
    let locked = if facts.has_waiters { inner.read_json(include_str!("lock_holders.sql")).await? } else { Vec::new() };
    Some([facts.obstacles(&std::path::absolute(inner.installation.config_file()).ok()?), locked].concat())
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
        WriteObstacle::ReadOnly { .. } | WriteObstacle::Wraparound { .. } | WriteObstacle::Other => true,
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
