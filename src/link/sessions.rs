//! What could still write to a database after it was closed.

use std::time::Duration;

use super::Link;
use super::error::{LinkError, Look};
use super::obstacles::LinkObstacle;
use super::record::Risk;
use pgherd_cluster::link::APPLICATION;
use pgherd_cluster::link::LinkSide;
use pgherd_operations::waiter::Waiter;

/// The end of a query for the other sessions. Another role than a superuser may not see their `backend_type`.
const SESSIONS: &str = "FROM pg_stat_activity JOIN pg_roles r ON r.oid = usesysid WHERE datname = current_database() \
    AND pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_replication) \
    AND pid NOT IN (SELECT pid FROM pg_stat_subscription WHERE pid IS NOT NULL)";

/// The processes that are logging in. They may have passed the old limit, and are no sessions yet.
const LOGINS: &str = "SELECT pid FROM pg_locks JOIN pg_database d ON (classid, objid) = (d.tableoid, d.oid) \
    WHERE locktype = 'object' AND datname = current_database() AND pid IS NOT NULL";

const PREPARED: &str = "SELECT quote_literal(gid) FROM pg_prepared_xacts WHERE database = current_database()";

/// How long sessions may take to end.
const END_LIMIT: Duration = Duration::from_secs(5);

const END_INTERVAL: Duration = Duration::from_millis(5);

impl Link<'_> {
    /// Those of the sessions and transactions of the writer.
    pub(super) async fn session_obstacles(&self, writer: LinkSide) -> Result<Vec<LinkObstacle>, LinkError> {
        let old = self.on(writer);
        let others = format!("{SESSIONS} AND application_name <> '{APPLICATION}'");
        let mut found = self.subscription_obstacles(writer, "would go on writing to the closed database").await?;
        for name in old.texts(PREPARED).await? {
            let text = format!("{}: the prepared transaction {name} could commit after the cut-over", old.label());
            found.push(LinkObstacle::new(text, format!("COMMIT PREPARED {name}; or ROLLBACK PREPARED {name}")));
        }
        let superusers = format!("SELECT format('%I (process %s)', rolname, pid) {others} AND rolsuper");
        for name in old.texts(&superusers).await? {
            let text = format!("{}: the superuser {name} is connected, and cannot be locked out", old.label());
            found.push(LinkObstacle::new(text, "stop its program").unless_accepted(Risk::Superusers));
        }
        Ok(found)
    }

    /// The condition for the sessions that must not remain. Other commands of a link only write marks.
    fn unwanted_sessions(&self) -> String {
        let is_accepted = self.settings.borrow().accepted.contains(&Risk::Superusers);
        format!("{SESSIONS} AND NOT (rolsuper AND ({is_accepted} OR application_name = '{APPLICATION}'))")
    }

    /// Ends the sessions of a closed side, and sees them gone.
    pub(super) async fn end_sessions(&self, side: LinkSide) -> Result<(), LinkError> {
        let (database, unwanted) = (self.on(side), self.unwanted_sessions());
        let logins: Vec<i32> = database.value(&format!("ARRAY({LOGINS})")).await?;
        let look = async || {
            let has_login =
                !logins.is_empty() && database.has(&format!("{LOGINS} AND pid = ANY (ARRAY{logins:?})")).await?;
            let ended = database.texts(&format!("SELECT pid::text, pg_terminate_backend(pid) {unwanted}")).await?;
            let error =
                LinkError::new(format!("some sessions of {} do not end: {}", database.label(), ended.join(", ")));
            Ok(if has_login || !ended.is_empty() { Look::NotYet(Err(error)) } else { Look::Done(()) })
        };
        Waiter::every(END_INTERVAL).until(END_LIMIT, look).await
    }

    /// Fails if a closed side can still commit.
    pub(super) async fn check_silence(&self, side: LinkSide) -> Result<(), LinkError> {
        if !self.on(side).has(&format!("{PREPARED} UNION ALL SELECT '' {}", self.unwanted_sessions())).await? {
            return Ok(());
        }
        Err(LinkError::new(format!("{} has a new session of a superuser, or a prepared transaction", self.label(side))))
    }
}
