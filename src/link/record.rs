//! What the two databases store about their link, in the schema `pgherd_link`.

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::escape_literal;
use serde::{Deserialize, Serialize};

use super::database::{DatabaseAddress, LinkDatabase, filled, json_literal};
use super::error::LinkError;
use super::write_lock::{LIMIT, WriteLock};
use pgherd_cluster::link::{LinkSide, LinkTurn};
use pgherd_operations::link::turns::{self, TurnStore};
use pgherd_postgres::client::libpq::Keywords;

/// The turn of a source that was opened without the target. No later order passes it.
pub(super) const FORCED_TURN: u64 = i64::MAX.unsigned_abs();

/// A risk that the operator may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Risk {
    /// Large objects do not arrive
    LargeObjects,
    /// The code of other roles runs with a superuser's rights
    Code,
    /// Publications of all tables also publish those of the link
    Publications,
    /// Triggers fire again when their changes arrive
    Triggers,
    /// Both sides may take the same values from some sequences
    Sequences,
    /// The rows may differ
    Rows,
    /// The schemas or their permissions differ
    Schema,
    /// Roles may lack their passwords on the other side
    Logins,
    /// Roles have other rights on the other side
    Access,
    /// Superusers may go on writing on the closed side
    Superusers,
}

impl Risk {
    /// Whether the link remembers that it was accepted. Each command has to accept the others for itself.
    pub(super) fn lasts(self) -> bool {
        match self {
            Self::LargeObjects | Self::Code | Self::Publications | Self::Triggers | Self::Sequences => true,
            Self::Rows | Self::Schema | Self::Logins | Self::Access | Self::Superusers => false,
        }
    }
}

/// A row as the kept side had it before a repair removed it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct KeptRow {
    pub(super) table: String,
    pub(super) key: String,
    /// By column; none if that side had no such row.
    pub(super) values: Vec<Vec<Option<String>>>,
}

/// The sequence values and the row counter of a closed side. A write there may change them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ClosedState {
    /// The last values of the sequences that were used. Arriving rows do not use any.
    pub(super) sequences: BTreeMap<String, i64>,
    /// The values that a cut-over is setting. If it is killed then, each sequence has one of its two values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) arriving: BTreeMap<String, i64>,
    /// The changed rows that PostgreSQL has counted. `None`: the side follows the other, whose changes count, too.
    pub(super) changes: Option<u64>,
}

/// The column `settings` of the target's table `state`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LinkSettings {
    /// The context that names the source's cluster; `None`: [`LinkSecrets::source`] has its address.
    pub(super) context: Option<String>,
    pub(super) is_both_ways: bool,
    /// Triggers decide the conflicts between the two writers.
    pub(super) is_last_wins: bool,
    /// The subscriptions wait for no standby.
    pub(super) is_fast: bool,
    /// The last cut-over has left no subscription.
    pub(super) has_no_way_back: bool,
    pub(super) excluded: BTreeSet<String>,
    pub(super) accepted: BTreeSet<Risk>,
    /// By side: the servers that the other side's subscription knows.
    pub(super) servers: [Vec<(String, u16)>; 2],
    /// The basis of the last comparison, unless rows may have come to differ since.
    pub(super) compared: Option<[String; 2]>,
    /// [`Link::publications`](super::Link::publications) at that comparison.
    pub(super) compared_publications: [Option<(u32, String)>; 2],
    /// How the schemas differed right after the copy. Versions print some definitions differently.
    pub(super) known_differences: BTreeSet<String>,
    /// The roles that are copies of each other, each with a mark of the last password that both sides had.
    pub(super) copied_roles: BTreeMap<String, String>,
    /// The following side's large objects are a copy, so the link may replace them.
    pub(super) has_copied_objects: bool,
    /// The tables of extensions for whose rows that holds.
    pub(super) copied_extension_tables: BTreeSet<String>,
    /// The closed side as the last cut-over or comparison has left it.
    pub(super) closed: Option<ClosedState>,
    /// [`Link::history`](super::Link::history) at the creation, or at the last comparison that held.
    pub(super) history: Option<[String; 2]>,
    /// [`Link::last_leader_changes`](super::Link::last_leader_changes) at that time.
    #[serde(rename = "known_crashes")]
    pub(super) known_leader_changes: [i64; 2],
    /// A side may have gone back in time since. The agents read this.
    pub(super) is_in_doubt: bool,
    /// `link drop` has passed its checks, so a missing part of the link is no sign of a restore.
    pub(super) is_being_dropped: bool,
}

/// These are in a user mapping, because every role can read the link's tables.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct LinkSecrets {
    /// libpq's keywords.
    pub(super) source: Keywords,
    /// That of the link's role in a cluster.
    pub(super) password: String,
    /// The rows that a repair still has to put back.
    pub(super) kept: Vec<KeptRow>,
}

/// The table `side` of either database.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct LinkSideRow {
    pub(super) id: String,
    /// The name of the target.
    pub(super) cluster: String,
    pub(super) turn: u64,
    pub(super) open_limit: i32,
    pub(super) is_open: bool,
    pub(super) is_target: bool,
}

impl LinkSideRow {
    /// `None`: the database has no link. Any user could have made a schema of that name, with views that run code. So
    /// it counts only if its owner may read all data anyway.
    pub(super) async fn read(database: &LinkDatabase) -> Result<Option<Self>, LinkError> {
        let schema = "SELECT FROM pg_namespace n JOIN pg_roles r ON r.oid = nspowner JOIN pg_class ON relnamespace = n.oid \
            WHERE (nspname, relname, relkind) = ('pgherd_link', 'side', 'r') \
            AND (rolsuper OR rolreplication OR NOT current_setting('is_superuser')::bool)";
        if !database.has(schema).await? {
            return Ok(None);
        }
        let is_target = "to_regclass('pgherd_link.state') IS NOT NULL";
        let query = format!("SELECT *, {LIMIT} <> 0 AS is_open, {is_target} AS is_target FROM pgherd_link.side");
        Ok(database.rows(&query).await?.pop())
    }
}

/// The statements that create the objects of a side. `settings`: it is the target.
pub(super) fn side_objects(id: &str, cluster: &str, open_limit: i32, settings: Option<&LinkSettings>) -> String {
    let own = match settings {
        // The target gets these rows with the copy.
        None => "INSERT INTO pgherd_link.marks VALUES ('source', 0), ('target', 0)".to_owned(),
        Some(settings) => format!(
            "CREATE TABLE pgherd_link.state (one bool PRIMARY KEY, turn jsonb NOT NULL, settings jsonb NOT NULL); \
             INSERT INTO pgherd_link.state VALUES (true, {}, {}); CREATE FOREIGN DATA WRAPPER pgherd_link; \
             CREATE SERVER pgherd_link FOREIGN DATA WRAPPER pgherd_link; \
             CREATE USER MAPPING FOR PUBLIC SERVER pgherd_link OPTIONS (secrets '')",
            json_literal(&LinkTurn::FIRST),
            json_literal(settings)
        ),
    };
    filled(include_str!("side.sql"), &[&escape_literal(id), &escape_literal(cluster), &open_limit.to_string(), &own])
}

impl LinkSecrets {
    pub(super) async fn read(target: &LinkDatabase) -> Result<Self, LinkError> {
        let query = "SELECT option_value::json FROM pg_user_mappings, pg_options_to_table(umoptions) \
                     WHERE srvname = 'pgherd_link'";
        target.value(query).await
    }

    /// The statement that stores them.
    pub(super) fn statement(&self) -> String {
        format!("ALTER USER MAPPING FOR PUBLIC SERVER pgherd_link OPTIONS (SET secrets {})", json_literal(self))
    }
}

/// A statement that fails unless the side belongs to this link and has had no order of a later turn.
pub(super) fn fence(id: &str, turn: u64) -> String {
    let body = format!(
        "BEGIN UPDATE pgherd_link.side SET turn = {turn}, open_limit = coalesce(nullif({LIMIT}, 0), open_limit) \
         WHERE turn <= {turn} AND id = {}; IF NOT FOUND THEN RAISE 'another command has changed the link'; END IF; END",
        escape_literal(id)
    );
    format!("DO {}", escape_literal(&body))
}

pub(super) async fn set_open(database: &LinkDatabase, id: &str, is_open: bool, turn: u64) -> Result<(), LinkError> {
    let (limit, lock) =
        if is_open { ("(SELECT open_limit FROM pgherd_link.side)", WriteLock::Off) } else { ("0", WriteLock::On) };
    let alter = format!("format('ALTER DATABASE %I CONNECTION LIMIT %s', current_database(), {limit})");
    database.run(&format!("{}; DO $$ BEGIN EXECUTE {alter}; {} END $$", fence(id, turn), lock.statement())).await
}

/// The databases of one link.
pub(super) struct DatabasePair {
    pub(super) id: String,
    pub(super) sides: [LinkDatabase; 2],
}

impl TurnStore for DatabasePair {
    type Error = LinkError;

    async fn read(&self) -> Result<LinkTurn, LinkError> {
        self.sides[LinkSide::Target].value("SELECT turn FROM pgherd_link.state").await
    }

    async fn store(&self, turn: &LinkTurn) -> Result<(), LinkError> {
        let (value, number) = (json_literal(turn), turn.number);
        let update = format!(
            "UPDATE pgherd_link.state SET turn = {value} WHERE (turn->>'number')::int8 + 1 = {number} RETURNING ''"
        );
        let changed = || LinkError::new("another command has changed the link").next("repeat the command");
        self.sides[LinkSide::Target].texts(&update).await?.pop().map(drop).ok_or_else(changed)
    }

    async fn set_open(&self, side: LinkSide, is_open: bool, turn: &LinkTurn) -> Result<(), LinkError> {
        set_open(&self.sides[side], &self.id, is_open, turn.number).await
    }
}

/// What a second process needs to undo a cut-over whose command has ended. It contains passwords.
#[derive(Clone, Serialize, Deserialize)]
pub struct Reopening {
    id: String,
    addresses: [DatabaseAddress; 2],
    closing: u64,
}

impl Reopening {
    /// For the cut-over that begins in this turn.
    pub(super) fn after(pair: &DatabasePair, turn: &LinkTurn) -> Self {
        let addresses = pair.sides.each_ref().map(|side| side.second().address);
        Self { id: pair.id.clone(), addresses, closing: turn.number + 1 }
    }

    /// Returns whether nothing is left to undo.
    pub async fn attempt(&self) -> bool {
        let pair = DatabasePair { id: self.id.clone(), sides: self.addresses.clone().map(LinkDatabase::new) };
        turns::reopen(&pair, self.closing).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_releases_have_stored_opens_whole() {
        pgherd_testing::released::assert_opens_as::<LinkTurn>("pgherd_link.turn");
        pgherd_testing::released::assert_opens_as::<LinkSettings>("pgherd_link.settings");
        pgherd_testing::released::assert_opens_as::<LinkSecrets>("pgherd_link.secrets");
    }
}
