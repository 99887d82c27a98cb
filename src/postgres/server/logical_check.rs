//! Watches the subscriptions and links of a primary in the background. Without any, a look is one small query.
//!
//! PostgreSQL restarts a failed process again and again, so a process counts as working only if two looks find it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use crate::client::query::{self, IS_STOPPED};
use crate::queries::COPY_ERRORS;
use pgherd_cluster::link::{LinkPhase, object_name};
use pgherd_cluster::symptoms::{FailingStep, LinkFault, LinkFaultKind};

use super::{QUERY_LIMIT, ServerInner, last_words, log_tail};

/// Time between two looks.
const PERIOD: Duration = Duration::from_secs(10);

/// A fault counts when this many looks in a row have seen it.
const LOOKS: u32 = 3;

/// The same for a slot without a reader, who may be in a failover.
const LOOKS_AT_SLOT: u32 = 6;

/// The same on the source of a link, which cannot see whether a command is preparing a direction.
const LOOKS_ON_SOURCE: u32 = 18;

/// The fields of [`Database`], for at most 16 databases.
const DATABASES: &str = "SELECT to_json(ARRAY(SELECT json_build_object('name', d.datname, \
       'slots', (SELECT coalesce(json_object_agg(slot_name, active_pid), '{}') FROM pg_replication_slots \
         WHERE datoid = d.oid), \
       'subscriptions', ARRAY(SELECT json_build_object('name', u.subname, 'is_enabled', u.subenabled, \
         'is_stopped', {is_stopped}, 'copy_errors', {copy_errors}, \
         'worker', (SELECT min(pid) FROM pg_stat_get_subscription(NULL) WHERE subid = u.oid AND relid IS NULL), \
         'copiers', ARRAY(SELECT pid FROM pg_stat_get_subscription(NULL) WHERE subid = u.oid AND relid IS NOT NULL)) \
         FROM pg_subscription u WHERE u.subdbid = d.oid ORDER BY u.subname)) \
     FROM pg_database d WHERE d.oid IN (SELECT subdbid FROM pg_subscription WHERE subenabled OR subname ~ '^pgherd_' \
       UNION SELECT datoid FROM pg_replication_slots WHERE slot_name ~ '^pgherd_') ORDER BY d.datname LIMIT 16))";

/// Whether a command holds the advisory lock of a link.
const IS_BUSY: &str = "SELECT to_json(EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND granted \
     AND objsubid = 1 AND (classid::int8 << 32 | objid::int8) = hashtextextended({link}, 0)))";

/// The tables to copy, and the tables of a link. Any user could have made a view with such a name that runs code, so
/// only a superuser's table counts.
const CONTENTS: &str = "SELECT json_build_array((SELECT coalesce(json_object_agg(subname, tables), '{}') FROM ( \
       SELECT subname, count(*) AS tables FROM pg_subscription_rel JOIN pg_subscription u ON u.oid = srsubid \
       WHERE srsubstate IN ('i', 'd', 'f') GROUP BY 1) t), \
     coalesce(bool_or(relname = 'state'), false), coalesce(bool_or(relname = 'blocked'), false)) \
     FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace WHERE (nspname, relkind) = ('pgherd_link', 'r') \
     AND ARRAY[nspowner, relowner] <@ ARRAY(SELECT oid FROM pg_roles WHERE rolsuper)";

/// Whether a link that decides conflicts has left out a row, or has a table whose trigger does not send its changes.
const DIVERGES: &str = "SELECT to_json(EXISTS (SELECT FROM ONLY pgherd_link.blocked UNION ALL \
     SELECT FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
     WHERE pubname ~ '^pgherd_' AND prqual IS NOT NULL \
     AND prrelid NOT IN (SELECT tgrelid FROM pg_trigger WHERE (tgname, tgenabled) = ('pgherd_link', 'A'))))";

const STATE: &str =
    "SELECT json_build_array(turn -> 'phase', settings @> '{\"is_in_doubt\": true}') FROM ONLY pgherd_link.state";

/// A database with a subscription or with the slot of a link.
#[derive(Clone, Default, Deserialize)]
struct Database {
    name: String,
    /// The process that reads each slot.
    slots: BTreeMap<String, Option<i32>>,
    subscriptions: Vec<Subscriber>,
    /// A command is changing its link.
    #[serde(skip)]
    is_busy: bool,
    #[serde(skip)]
    contents: Contents,
}

/// What only a session in the database can see.
#[derive(Clone, Default)]
struct Contents {
    /// The number of tables that each subscription still has to copy, unless it is 0.
    uncopied: BTreeMap<String, u64>,
    /// `None`: the database is not the target of a link.
    phase: Option<LinkPhase>,
    /// The sides of the link may have come to differ, and no comparison has held since.
    is_in_doubt: bool,
}

/// A subscription and its processes.
#[derive(Clone, Default, Deserialize)]
struct Subscriber {
    name: String,
    is_enabled: bool,
    is_stopped: bool,
    worker: Option<i32>,
    copiers: Vec<i32>,
    copy_errors: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Fault {
    Link(LinkFaultKind),
    Disabled(String),
    Stopped(String),
    Uncopied(String),
}

/// What the earlier looks have seen of one database.
#[derive(Default)]
struct Watched {
    last: Database,
    /// Each fault, and the number of looks in a row that have seen it.
    suspected: Vec<(Fault, u32)>,
    /// The number of failed copies of each subscription when it last completed a table.
    errors_at_progress: BTreeMap<String, u64>,
}

impl Watched {
    /// Adds a look, and returns the faults that have lasted.
    fn observe(&mut self, now: Database) -> Vec<Fault> {
        let link = object_name(&now.name);
        let subscriptions = now.subscriptions.iter().filter(|it| !(now.is_busy && it.name == link && !it.is_enabled));
        let mut seen = Vec::from_iter(subscriptions.filter_map(|it| self.fault_of(it, &now)));
        if !now.is_busy {
            if matches!(now.contents.phase, Some(LinkPhase::Closing | LinkPhase::Reopening | LinkPhase::CutOver)) {
                seen.push(Fault::Link(LinkFaultKind::StrandedCutover));
            }
            seen.extend(now.contents.is_in_doubt.then_some(Fault::Link(LinkFaultKind::Other)));
            if now.slots.get(&link).is_some_and(|pid| pid.is_none() || self.last.slots.get(&link) != Some(pid)) {
                seen.push(Fault::Link(LinkFaultKind::Unread));
            }
        }
        let counted = |fault: Fault| {
            let before = self.suspected.iter().find(|(known, _)| *known == fault).map_or(0, |(_, looks)| *looks);
            (fault, before.saturating_add(1))
        };
        (self.suspected, self.last) = (seen.into_iter().map(counted).collect(), now);
        let is_source = self.last.contents.phase.is_none();
        let needed = |fault: &Fault| match fault {
            Fault::Link(_) | Fault::Disabled(_) if is_source => LOOKS_ON_SOURCE,
            Fault::Link(LinkFaultKind::Unread) => LOOKS_AT_SLOT,
            Fault::Link(_) | Fault::Disabled(_) | Fault::Stopped(_) | Fault::Uncopied(_) => LOOKS,
        };
        self.suspected.iter().filter(|(fault, looks)| *looks >= needed(fault)).map(|it| it.0.clone()).collect()
    }

    fn fault_of(&mut self, now: &Subscriber, database: &Database) -> Option<Fault> {
        let name = now.name.clone();
        if !now.is_enabled {
            return now.is_stopped.then_some(Fault::Disabled(name));
        }
        let before = self.last.subscriptions.iter().find(|before| before.name == name)?;
        // A new process does not begin a fault, and does not end one.
        let was_stopped = self.suspected.iter().any(|it| it.0 == Fault::Stopped(name.clone()));
        if now.is_stopped || (was_stopped && now.worker != before.worker) {
            return Some(Fault::Stopped(name));
        }
        let uncopied = database.contents.uncopied.get(&name);
        if uncopied.is_none() || uncopied != self.last.contents.uncopied.get(&name) {
            self.errors_at_progress.remove(&name);
            return None;
        }
        // A restart of the publisher ends each running copy once.
        let errors = now.copy_errors.unwrap_or(0);
        let new_errors = errors.saturating_sub(*self.errors_at_progress.entry(name.clone()).or_insert(errors));
        let is_copying = now.copiers.iter().any(|pid| before.copiers.contains(pid));
        (!is_copying || new_errors > 2 * now.copiers.len() as u64).then_some(Fault::Uncopied(name))
    }
}

/// Watches until the task is dropped. Notifies the agent when the result changes.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    let (mut watched, mut server) = (BTreeMap::<String, Watched>::new(), None);
    loop {
        sleep(PERIOD).await;
        if std::mem::replace(&mut server, inner.running_primary()) != server || server.is_none() {
            watched.clear();
        }
        if server.is_some()
            && let Some(faults) = look(&inner, &mut watched).await
            && inner.running_primary() == server
        {
            publish(&inner, faults).await;
        }
    }
}

/// Returns the lasting faults with their databases. `None`: the server did not answer.
async fn look(inner: &ServerInner, watched: &mut BTreeMap<String, Watched>) -> Option<Vec<(String, Fault)>> {
    let counted = format!("(SELECT {COPY_ERRORS} FROM pg_stat_get_subscription_stats(u.oid) e)");
    let copy_errors = if inner.known.lock().version >= Some(150_000) { &counted } else { "NULL" };
    let query = DATABASES.replace("{is_stopped}", IS_STOPPED).replace("{copy_errors}", copy_errors);
    let databases: Vec<Database> = inner.read_json(&query).await.ok()?;
    watched.retain(|name, _| databases.iter().any(|database| database.name == *name));
    let mut faults = Vec::new();
    for mut database in databases {
        let (name, link) = (database.name.clone(), object_name(&database.name));
        let known = watched.entry(name.clone()).or_default();
        let contents = timeout(QUERY_LIMIT, contents(inner, &name)).await.ok().flatten();
        database.contents = contents.unwrap_or_else(|| known.last.contents.clone());
        if database.contents.phase.is_some() {
            database.is_busy = inner.read_json(&IS_BUSY.replace("{link}", &escape_literal(&link))).await.ok()?;
        }
        faults.extend(known.observe(database).into_iter().map(|fault| (name.clone(), fault)));
    }
    Some(faults)
}

async fn contents(inner: &ServerInner, database: &str) -> Option<Contents> {
    let session = inner.installation.visit(database).await.ok()?;
    let (uncopied, is_target, decides) = serde_json::from_value(query::json(&session, CONTENTS).await.ok()?).ok()?;
    let (phase, is_in_doubt) =
        if is_target { serde_json::from_value(query::json(&session, STATE).await.ok()?).ok()? } else { (None, false) };
    let diverges = decides && query::json(&session, DIVERGES).await.ok()? == true;
    Some(Contents { uncopied, phase, is_in_doubt: is_in_doubt || diverges })
}

async fn publish(inner: &ServerInner, faults: Vec<(String, Fault)>) {
    let log = if faults.is_empty() { String::new() } else { log_tail::read(inner).await };
    let (mut links, mut errors) = (Vec::new(), Vec::new());
    for (database, fault) in faults {
        let explained = |name: String, plain: &str| {
            let plain = || format!("{plain} in database {database}; PostgreSQL's log says why");
            let message = last_words::of_subscription(&log, &name).map_or_else(plain, str::to_owned);
            (name, message)
        };
        match fault {
            Fault::Link(kind) => links.push(LinkFault { database, kind }),
            Fault::Disabled(name) => {
                errors.push((name, format!("the subscription is disabled in database {database}")))
            }
            Fault::Stopped(name) => errors.push(explained(name, "no process applies its changes")),
            Fault::Uncopied(name) => errors.push(explained(name, "the first copy of a table keeps failing")),
        }
    }
    inner.set_step_errors(FailingStep::Subscription, &errors);
    let before = std::mem::replace(&mut inner.known.lock().link_faults, links.clone());
    if before != links {
        inner.events.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(looks: u32, database: impl Fn(i32) -> Database) -> Vec<Fault> {
        let mut watched = Watched::default();
        (0..looks).fold(Vec::new(), |_, look| watched.observe(database(look.cast_signed())))
    }

    #[test]
    fn a_link_has_a_fault_only_while_no_command_works_on_it() {
        let link = |phase, reader, is_busy| Database {
            name: "shop".to_owned(),
            slots: BTreeMap::from([("pgherd_shop".to_owned(), reader)]),
            contents: Contents { phase, ..Contents::default() },
            is_busy,
            ..Database::default()
        };
        let (closing, streaming) = (Some(LinkPhase::Closing), Some(LinkPhase::Streaming));
        assert_eq!(after(99, |_| link(closing, None, true)), []);
        assert_eq!(after(LOOKS - 1, |_| link(closing, None, false)), []);
        assert_eq!(after(LOOKS, |_| link(closing, None, false)), [Fault::Link(LinkFaultKind::StrandedCutover)]);
        assert_eq!(after(99, |_| link(streaming, Some(7), false)), []);
        assert_eq!(after(LOOKS_AT_SLOT, |pid| link(streaming, Some(pid), false)), [Fault::Link(LinkFaultKind::Unread)]);
        assert_eq!(after(LOOKS_AT_SLOT, |_| link(None, None, false)), []);
    }

    #[test]
    fn a_copy_fails_if_no_process_lasts_and_no_table_is_completed() {
        let copying = |pid, tables: i32| Database {
            subscriptions: vec![Subscriber { is_enabled: true, copiers: vec![pid], ..Subscriber::default() }],
            contents: Contents {
                uncopied: BTreeMap::from([(String::new(), tables.unsigned_abs().into())]),
                ..Contents::default()
            },
            ..Database::default()
        };
        assert_eq!(after(9, |_| copying(7, 1)), []);
        assert_eq!(after(9, |look| copying(look, 99 - look)), []);
        assert_eq!(after(9, |look| copying(look, 1)), [Fault::Uncopied(String::new())]);
    }
}
