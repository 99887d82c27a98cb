//! `--last-wins`: of two concurrent changes of a key, the later commit stays on both sides.
//!
//! PostgreSQL's own changes cannot be decided alike on both sides: an update does nothing where its row was deleted,
//! and lacks the long values that it has not changed. So the publication filters them out. At each commit, a trigger
//! sends the whole row with a stamp through a table of the link, and a trigger on the other side keeps the row with the
//! higher stamp (`last_wins/owner.sql`). All of that is part of the transactions, so it follows every failover.
//! `tests/simulator/links/last_wins.rs` has the model of the rule.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;

use super::Link;
use super::database::{LinkDatabase, filled};
use super::error::{LinkError, Look};
use super::obstacles::LinkObstacle;
use super::status::some_of;
use super::tables::{self, LinkTable, LinkTables};
use pgherd_answers::documents::{LinkEntry, LinkRemark};
use pgherd_answers::view::{counted, server_version};
use pgherd_cluster::link::{LinkSide, PREFIX, object_name};
use pgherd_operations::waiter::Waiter;

/// Before this version, a subscription loses its origin when a trigger catches an error.
const KEEPS_ORIGIN: u32 = 170_005;

/// With these, the triggers of both sides print and read values alike, and find each row by its index.
const SETTINGS: &str = "SET search_path = pg_catalog, pg_temp SET row_security = off SET datestyle = 'ISO, YMD' \
    SET intervalstyle = postgres SET timezone = 'UTC' SET extra_float_digits = 3 SET bytea_output = hex \
    SET lc_monetary = 'C' SET xmloption = content SET array_nulls = on SET quote_all_identifiers = off SET jit = off \
    SET plan_cache_mode = force_generic_plan SET enable_seqscan = off";

/// The versions that one transaction forgets. A commit that changes one of their keys waits for it.
const BATCH: usize = 10_000;

/// How long a comparison tries to find a moment in which no commit takes a stamp.
const LOCK_LIMIT: Duration = Duration::from_secs(5);

/// The role with whose rights the changes of a table are sent and applied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    Owner(String),
    /// For a table whose owner cannot read or write all rows.
    Superuser,
}

impl Sender {
    /// `None`: PostgreSQL applies the table's changes as they come, because it has no key.
    fn of(table: &LinkTable) -> Option<Self> {
        table.has_key().then(|| if table.limits_owner() { Self::Superuser } else { Self::Owner(table.owner.clone()) })
    }

    /// The end of the names of its objects.
    fn suffix(&self) -> String {
        match self {
            Self::Owner(role) => object_name(role).replacen(PREFIX, "_", 1),
            Self::Superuser => String::new(),
        }
    }
}

/// How the changes of a table leave its side.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
struct Route {
    /// The publication filters them out.
    is_filtered: bool,
    has_trigger: bool,
    /// The [`Sender::suffix`] of the trigger, if it fires in every session.
    suffix: Option<String>,
}

impl Route {
    fn through(sender: Option<&Sender>) -> Self {
        Self { is_filtered: sender.is_some(), has_trigger: sender.is_some(), suffix: sender.map(Sender::suffix) }
    }
}

/// A table whose changes take another route than they should.
struct Misrouted {
    table: LinkTable,
    route: Route,
    sender: Option<Sender>,
}

impl LinkDatabase {
    /// The tables of a schema whose names match a regular expression. Users own them, and may have added code.
    async fn tables_like(&self, schema: &str, pattern: &str) -> Result<Vec<LinkTable>, LinkError> {
        let query = format!(
            "SELECT c.*, nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE nspname = '{schema}' AND relname ~ '{pattern}'"
        );
        tables::among(self, &query, "").await
    }

    /// The link's tables whose names begin with this word, one for each sender.
    pub(super) async fn tables_of_senders(&self, word: &str) -> Result<Vec<LinkTable>, LinkError> {
        self.tables_like("pgherd_link", &format!("^{word}($|_)")).await
    }

    async fn has_table(&self, name: &str) -> Result<bool, LinkError> {
        self.value(&format!("to_regclass('pgherd_link.{name}') IS NOT NULL")).await
    }

    async fn create_sender(&self, side: LinkSide, sender: &Sender) -> Result<(), LinkError> {
        if !self.has_table("blocked").await? {
            self.run(&filled(include_str!("last_wins/shared.sql"), &[])).await?;
        }
        let suffix = sender.suffix();
        if self.has_table(&format!("versions{suffix}")).await? {
            return Ok(());
        }
        let role = escape_identifier(&match sender {
            Sender::Owner(role) => role.clone(),
            Sender::Superuser => self.value("current_user").await?,
        });
        // The name of a role must not end the body of a function.
        if role.contains('$') {
            let error = LinkError::new(format!("role {role} owns tables, and has a $ in its name"));
            return Err(error.next("rename it on both sides, and repeat the command"));
        }
        let kept = escape_literal(&format!("pgherd_conflicts.{role}"));
        let values = [&suffix, &role, ["0", "1"][side], SETTINGS, "$1", "$2", &kept];
        self.run(&filled(include_str!("last_wins/owner.sql"), &values)).await
    }

    /// By table: the number of rows that have lost a conflict.
    async fn kept_rows(&self) -> Result<BTreeMap<String, usize>, LinkError> {
        let mut found = BTreeMap::new();
        for table in self.tables_like("pgherd_conflicts", "").await? {
            let count = self.read(&table, &format!("SELECT count(*)::text FROM {}", table.aliased())).await?.pop();
            let name = self.value(&format!("{}::regclass", table.oid)).await?;
            found.insert(name, count.unwrap_or(0));
        }
        Ok(found)
    }

    /// At the end of a link, drops the empty tables for kept rows. Returns a sentence about each other one.
    pub(super) async fn leave_kept_rows(&self) -> Result<Vec<String>, LinkError> {
        let (empty, filled): (Vec<_>, Vec<_>) = self.kept_rows().await?.into_iter().partition(|it| it.1 == 0);
        let mut drops = String::from_iter(empty.iter().map(|(name, _)| format!("DROP TABLE {name};")));
        if !empty.is_empty() {
            drops += if filled.is_empty() { "DROP SCHEMA pgherd_conflicts" } else { "" };
            self.run(&drops).await?;
        }
        let note =
            |(name, count)| format!("{} keeps {} from conflicts in {name}.", self.label(), counted(count, "row"));
        Ok(filled.into_iter().map(note).collect())
    }
}

impl Link<'_> {
    /// What keeps a link from deciding conflicts.
    pub(super) async fn last_wins_obstacles(&self) -> Result<Vec<LinkObstacle>, LinkError> {
        let mut found = Vec::new();
        for side in LinkSide::BOTH.into_iter().filter(|_| self.settings().is_last_wins) {
            if self.server(side).facts().await?.version < KEEPS_ORIGIN {
                let text = format!("{}: its version could send a decided conflict back", self.label(side));
                found
                    .push(LinkObstacle::new(text, format!("update it to PostgreSQL {}", server_version(KEEPS_ORIGIN))));
            }
        }
        Ok(found)
    }

    /// Warns of the tables whose conflicts are not decided.
    pub(super) async fn warn_of_keyless(&self, tables: &LinkTables) -> Result<(), LinkError> {
        let query = format!("ARRAY(SELECT relation FROM ({}) i WHERE is_free)", self.identity_query(tables.values()));
        let get_keys: BTreeSet<u32> = self.on(LinkSide::Source).value(&query).await?;
        let keyless = tables.iter().filter(|(_, table)| !table.has_key() && !get_keys.contains(&table.oid));
        let names = Vec::from_iter(keyless.map(|(name, _)| name));
        if names.is_empty() || !self.settings().is_last_wins {
            return Ok(());
        }
        self.operator.warn(&format!("--last-wins decides no conflict in a table without a key: {}", some_of(&names)))
    }

    /// `carries`: whether the link is to carry a table that is not excluded.
    async fn misrouted(
        &self,
        side: LinkSide,
        carries: impl Fn(&LinkTable) -> bool,
    ) -> Result<Vec<Misrouted>, LinkError> {
        let query = format!(
            "ARRAY(SELECT json_build_array(coalesce(prrelid, tgrelid)::int8, json_build_object( \
               'is_filtered', prrelid IS NOT NULL, 'has_trigger', tgrelid IS NOT NULL, \
               'suffix', CASE tgenabled WHEN 'A' THEN substring(tgfoid::regproc::text FROM '^pgherd_link.send(.*)') END)) \
             FROM (SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
                   WHERE pubname = '{}' AND prqual IS NOT NULL) filtered \
             FULL JOIN (SELECT * FROM pg_trigger WHERE tgname = 'pgherd_link') t ON tgrelid = prrelid)",
            self.object
        );
        let mut routes = BTreeMap::from_iter(self.on(side).value::<Vec<(u32, Route)>>(&query).await?);
        let judged = |table: LinkTable| {
            let sender = Sender::of(&table).filter(|_| !self.is_excluded(&table) && carries(&table));
            let route = routes.remove(&table.oid).unwrap_or_default();
            (route != Route::through(sender.as_ref())).then_some(Misrouted { table, route, sender })
        };
        Ok(tables::all(self.on(side), &self.object).await?.into_iter().filter_map(judged).collect())
    }

    /// The trigger and the filter change in one transaction, so each change of the table takes exactly one route.
    async fn reroute(&self, side: LinkSide, Misrouted { table, route, sender }: &Misrouted) -> Result<(), LinkError> {
        if route.is_filtered && route.suffix.is_none() {
            self.doubt().await?;
        }
        let (name, publication) = (table.sql(), format!("ALTER PUBLICATION {}", self.object));
        let mut statements = format!(
            "SET LOCAL lock_timeout = '2s'; DROP TRIGGER IF EXISTS pgherd_link ON {name}; \
             DROP TRIGGER IF EXISTS pgherd_link_truncate ON {name};"
        );
        if let Some(sender) = sender {
            let unless_arriving = "WHEN (NOT pgherd_link.is_arriving()) EXECUTE FUNCTION";
            statements += &format!(
                "CREATE CONSTRAINT TRIGGER pgherd_link AFTER INSERT OR UPDATE OR DELETE ON {name} INITIALLY DEFERRED \
                   FOR EACH ROW {unless_arriving} pgherd_link.send{}(); \
                 CREATE TRIGGER pgherd_link_truncate BEFORE TRUNCATE ON {name} \
                   {unless_arriving} pgherd_link.refuse_truncate(); \
                 ALTER TABLE {name} ENABLE ALWAYS TRIGGER pgherd_link, ENABLE ALWAYS TRIGGER pgherd_link_truncate;",
                sender.suffix()
            );
        }
        if table.is_published {
            let filter = if sender.is_some() { "WHERE (false)" } else { "" };
            statements +=
                &format!("{publication} DROP TABLE ONLY {name}; {publication} ADD TABLE ONLY {name} {filter}");
        }
        let next = format!("repeat the command when no long transaction uses table {}", table.shown());
        self.on(side).run(&statements).await.map_err(|error| error.next(next))
    }

    /// Takes the triggers from the tables that are excluded, or are to be copied. A copy would pass no row through the
    /// filter.
    pub(super) async fn stop_deciding(&self, is_new: impl Fn(&LinkTable) -> bool) -> Result<(), LinkError> {
        for side in LinkSide::BOTH.into_iter().filter(|_| self.settings().is_last_wins) {
            for found in self.misrouted(side, |table| !is_new(table)).await?.iter().filter(|it| it.sender.is_none()) {
                self.reroute(side, found).await?;
            }
        }
        Ok(())
    }

    /// Makes the link decide the conflicts of all tables that it carries. Both directions must stream.
    pub(super) async fn decide_conflicts(&self) -> Result<(), LinkError> {
        if !self.settings().is_last_wins {
            return Ok(());
        }
        let is_carried = |table: &LinkTable| table.is_published && table.is_subscribed;
        let tables = self.both_tables().await?;
        let senders = BTreeSet::from_iter(tables.iter().flat_map(BTreeMap::values).filter_map(Sender::of));
        for side in LinkSide::BOTH {
            for sender in &senders {
                self.on(side).create_sender(side, sender).await?;
            }
        }
        // The other side must take the changes of a sender before it sends any.
        for from in LinkSide::BOTH {
            self.publish(from, &Vec::from_iter(tables[from].values().filter(|table| is_carried(table)))).await?;
            self.refresh_subscription(from, false).await?;
        }
        for side in LinkSide::BOTH {
            for found in self.misrouted(side, is_carried).await? {
                self.reroute(side, &found).await?;
            }
        }
        Ok(())
    }

    /// Adds the conflicts to an entry of `link list`, and what keeps the sides from becoming equal.
    pub(super) async fn examine_conflicts(&self, entry: &mut LinkEntry) -> Result<(), LinkError> {
        for side in LinkSide::BOTH.into_iter().filter(|_| self.settings().is_last_wins) {
            let (database, label) = (self.on(side), self.label(side));
            let kept = database.kept_rows().await?;
            [&mut entry.source, &mut entry.target][side].conflicts = Some(kept.values().sum());
            for (name, count) in kept.into_iter().filter(|it| it.1 > 0) {
                let text = format!("{label} keeps {} from conflicts", counted(count, "row"));
                entry.remarks.push(LinkRemark { text, next: Some(format!("see the rows there: TABLE {name}")) });
            }
            let misrouted = self.misrouted(side, |table| table.is_published && table.is_subscribed).await?;
            if !misrouted.is_empty() {
                let names = some_of(&Vec::from_iter(misrouted.iter().map(|it| it.table.shown())));
                let text = format!("on {label}, the link's trigger is missing, disabled or outdated on {names}");
                let next = format!("{} && {}", self.command("refresh"), self.command("compare"));
                entry.problems.push(LinkRemark { text, next: Some(next) });
            }
            if database.has_table("blocked").await? && database.has("SELECT FROM pgherd_link.blocked").await? {
                let text = format!("{label} has left out a row that it could not write; the kept row has the error");
                entry.problems.push(LinkRemark { text, next: Some(self.command("compare")) });
            }
        }
        Ok(())
    }

    /// By side, the time in microseconds; `None`: the link decides no conflicts.
    pub(super) async fn clocks(&self) -> Result<Option<[i64; 2]>, LinkError> {
        let mut clocks = [0; 2];
        for side in LinkSide::BOTH {
            if !self.settings().is_last_wins || !self.on(side).has_table("blocked").await? {
                return Ok(None);
            }
            clocks[side] = self.on(side).value("(extract(epoch FROM now()) * 1000000)::int8").await?;
        }
        Ok(Some(clocks))
    }

    /// A comparison that began at these [clocks](Self::clocks) has held, so no row that was left out before is missing.
    pub(super) async fn forget_blocked(&self, clocks: [i64; 2]) -> Result<(), LinkError> {
        for side in LinkSide::BOTH {
            let delete = "DELETE FROM pgherd_link.blocked WHERE extract(epoch FROM at) * 1000000 <";
            self.on(side).run(&format!("{delete} {}", clocks[side])).await?;
        }
        Ok(())
    }

    /// Removes the versions from before these [clocks](Self::clocks). That changes no decision once each new stamp is
    /// higher, and each change with a lower one has arrived.
    pub(super) async fn forget_versions(&self, clocks: [i64; 2]) -> Result<(), LinkError> {
        let floor = 2 * clocks[0].min(clocks[1]);
        for side in &self.pair.sides {
            side.run(&format!("SELECT FROM pgherd_link.floor, setval(tableoid, greatest(last_value, {floor}))"))
                .await?;
            for name in side.tables_of_senders("versions").await?.iter().map(LinkTable::sql) {
                // This waits for the commits that have read the old floor. Later ones wait behind it.
                let lock = format!("BEGIN; SET LOCAL lock_timeout = '100ms'; LOCK {name} IN SHARE MODE; COMMIT");
                let look = async || Ok(side.run(&lock).await.map_or_else(|error| Look::NotYet(Err(error)), Look::Done));
                Waiter::default().until(LOCK_LIMIT, look).await?;
            }
        }
        self.catch_up(&LinkSide::BOTH).await?;
        for side in &self.pair.sides {
            for table in side.tables_of_senders("versions").await? {
                let (name, mut last) = (table.sql(), Some(String::new()));
                while let Some(after) = last.as_deref().map(escape_literal) {
                    let delete = format!(
                        "WITH gone AS (DELETE FROM {name} WHERE id = ANY (ARRAY(SELECT id FROM {name} \
                           WHERE id > decode({after}, 'hex') AND stamp <= {floor} \
                           ORDER BY id LIMIT {BATCH} FOR UPDATE SKIP LOCKED)) RETURNING id) \
                         SELECT encode(id, 'hex') FROM gone ORDER BY id DESC LIMIT 1"
                    );
                    side.run("BEGIN").await?;
                    last = side.write(&table, &delete).await?.pop();
                    side.run("COMMIT").await?;
                }
            }
        }
        Ok(())
    }
}
