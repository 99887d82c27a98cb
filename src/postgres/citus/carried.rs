//! The statements that Citus carries to another server.
//!
//! They run there as the superuser, with the database's own `search_path`, in which users can put functions and
//! operators. Citus returns only the first result, so no `SET` can come before a query. Each query therefore names the
//! schema of every table, function, type and operator.

use pgherd_cluster::citus::{COORDINATOR, NodeAddress};
use postgres_protocol::escape::escape_literal;

/// A hash of the addresses and roles in `pg_dist_node`.
pub(super) const DIGEST: &str = "(SELECT pg_catalog.md5(COALESCE(pg_catalog.string_agg(\
    pg_catalog.concat_ws(' ', nodeid, groupid, nodename, nodeport, noderole), ',' ORDER BY nodeid), '')) \
    FROM pg_catalog.pg_dist_node)";

/// The placements of distributed tables: neither of reference tables, nor of the coordinator's local tables.
pub(super) const PLACEMENTS: &str = "(SELECT groupid, s.shardid, s.logicalrelid FROM pg_catalog.pg_dist_placement p \
    JOIN pg_catalog.pg_dist_shard s ON s.shardid OPERATOR(pg_catalog.=) p.shardid \
    JOIN pg_catalog.pg_dist_partition t ON t.logicalrelid OPERATOR(pg_catalog.=) s.logicalrelid \
    WHERE repmodel OPERATOR(pg_catalog.<>) 't' AND colocationid OPERATOR(pg_catalog.<>) 0) placements";

/// The origin is the comment on this tablespace: all databases share it, and Citus does not send it to other groups.
pub(super) const ORIGIN_HOLDER: &str = "pg_global";

const IS_STANDBY: &str = "pg_catalog.pg_is_in_recovery()";

/// Counts the prepared transactions of this database.
const PREPARED: &str = "SELECT pg_catalog.count(*) FROM pg_catalog.pg_prepared_xacts \
    WHERE database OPERATOR(pg_catalog.=) pg_catalog.current_database()";

/// When the postmaster was started, in seconds since the epoch.
const STARTED: &str = "EXTRACT(epoch FROM pg_catalog.pg_postmaster_start_time())::pg_catalog.text";

/// Citus's own function for this follows the search path. `shard_name` leaves out the schema `public`.
const SHARD_SIZES: &str = "SELECT pg_catalog.json_object_agg(shardid, pg_catalog.pg_total_relation_size(\
    pg_catalog.to_regclass(pg_catalog.format('%s.%I', relnamespace::pg_catalog.regnamespace, COALESCE(part[2], part[1]))))) \
    FROM pg_catalog.pg_dist_shard JOIN pg_catalog.pg_class c ON c.oid OPERATOR(pg_catalog.=) logicalrelid, \
    pg_catalog.parse_ident(pg_catalog.shard_name(logicalrelid, shardid)) part";

/// The replication slots of moving shards: those that this server's subscriptions read, and those that it has.
const MOVE_SLOTS: &str = "pg_catalog.json_build_object(\
    'read', (SELECT pg_catalog.json_agg(subslotname) FROM pg_catalog.pg_subscription \
    WHERE subenabled AND pg_catalog.starts_with(subslotname, 'citus_shard_move_slot_')), \
    'kept', (SELECT pg_catalog.json_agg(slot_name) FROM pg_catalog.pg_replication_slots))";

#[derive(Clone, Copy, Debug)]
pub(super) enum Carried<'a> {
    /// Only proves that the login works.
    Login,
    /// Asks a server of this group for its [`NodeAnswer`](pgherd_cluster::citus::NodeAnswer).
    Question(u32),
    /// Asks a primary when it was started. A standby returns no value.
    PrimarySince,
    /// Asks a primary for the number of prepared transactions that this group has begun. A standby returns no value.
    PreparedBy(u32),
    /// Asks whether the server is a standby, and for the origin of its data.
    Origin,
    /// Asks for the sizes of the shards that the server has, as a JSON object by their IDs.
    ShardSizes,
    /// Asks a primary for the replication slots of moving shards, as a JSON object. A standby returns no value.
    MoveSlots,
    /// Ends the WAL segment, and returns its name.
    SwitchWal,
    /// Statements of PL/pgSQL, without a result. Their names need no schema.
    Block(&'a str),
}

impl Carried<'_> {
    /// The call that runs it on a server, for a `FROM` clause. Its row has `success` and `result`.
    pub(super) fn sent_to(self, address: &NodeAddress) -> String {
        self.call(&escape_literal(&address.host), &address.port.to_string())
    }

    /// Returns the call that runs the statement on the server in the current row of `pg_dist_node`.
    pub(super) fn sent_to_row(self) -> String {
        self.call("nodename", "nodeport")
    }

    fn call(self, host: &str, port: &str) -> String {
        format!("master_run_on_worker(ARRAY[{host}], ARRAY[{port}], ARRAY[{}], true)", escape_literal(&self.text()))
    }

    pub(super) fn text(self) -> String {
        match self {
            Self::Login => "SELECT 1".to_owned(),
            Self::Question(group) => question(group),
            Self::PrimarySince => format!("SELECT CASE WHEN NOT {IS_STANDBY} THEN {STARTED} END"),
            Self::PreparedBy(group) => format!("SELECT CASE WHEN NOT {IS_STANDBY} THEN ({}) END", prepared_by(group)),
            Self::Origin => format!(
                "SELECT pg_catalog.json_build_array({IS_STANDBY}, pg_catalog.shobj_description(oid, 'pg_tablespace')) \
                 FROM pg_catalog.pg_tablespace WHERE spcname OPERATOR(pg_catalog.=) '{ORIGIN_HOLDER}'"
            ),
            Self::ShardSizes => SHARD_SIZES.to_owned(),
            Self::MoveSlots => format!("SELECT CASE WHEN NOT {IS_STANDBY} THEN {MOVE_SLOTS} END"),
            Self::SwitchWal => "SELECT pg_catalog.pg_walfile_name(pg_catalog.pg_switch_wal())".to_owned(),
            Self::Block(statements) => {
                let block =
                    format!("BEGIN SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL ROLE NONE; {statements} END");
                format!("DO {}", escape_literal(&block))
            }
        }
    }
}

/// Citus names a transaction after the group that has begun it.
fn prepared_by(group: u32) -> String {
    format!("{PREPARED} AND pg_catalog.starts_with(gid, 'citus_{group}_')")
}

fn question(group: u32) -> String {
    let shards = format!("SELECT pg_catalog.count(*) FROM {PLACEMENTS} WHERE groupid OPERATOR(pg_catalog.=) {group}");
    let position = format!(
        "pg_catalog.pg_wal_lsn_diff(COALESCE(CASE WHEN {IS_STANDBY} THEN pg_catalog.pg_last_wal_replay_lsn() \
         ELSE pg_catalog.pg_current_wal_flush_lsn() END, '0/0'), '0/0')"
    );
    let overdue = prepared_by(COORDINATOR)
        + " AND (pg_catalog.now() OPERATOR(pg_catalog.-) prepared) OPERATOR(pg_catalog.>) '1 s'";
    format!(
        "SELECT pg_catalog.json_build_object('accepts_writes', NOT {IS_STANDBY}, 'started', {STARTED}, \
         'digest', {DIGEST}, 'has_tables', EXISTS (SELECT FROM pg_catalog.pg_dist_partition), 'shards', ({shards}), \
         'position', {position}, 'prepared', ({PREPARED}), 'overdue', ({overdue}), \
         'library', pg_catalog.current_setting('citus.version', true), \
         'extension', (SELECT extversion FROM pg_catalog.pg_extension WHERE extname OPERATOR(pg_catalog.=) 'citus'))"
    )
}

#[cfg(test)]
mod tests {
    use regex_lite::Regex;

    use super::*;

    /// The first place at which PostgreSQL would use the search path. Some key words stand for an operator.
    fn unqualified(query: &str) -> Option<String> {
        let safe =
            Regex::new(r"'[^']*'|OPERATOR\(pg_catalog\.[^)]+\)|pg_catalog\.\w+|\(\*\)|COALESCE|EXTRACT").unwrap();
        let searched = r"\w\(|(::|FROM |JOIN )\w|[-+*/<>=~!@#%^&|]|\b(LIKE|IN|USING|NATURAL|BETWEEN|DISTINCT)\b";
        let rest = safe.replace_all(query, "?");
        Regex::new(searched).unwrap().find(&rest).map(|found| rest[found.start()..].to_owned())
    }

    #[test]
    fn no_query_uses_the_search_path() {
        for query in [
            Carried::Login,
            Carried::Question(1),
            Carried::PreparedBy(1),
            Carried::PrimarySince,
            Carried::Origin,
            Carried::ShardSizes,
            Carried::MoveSlots,
            Carried::SwitchWal,
        ] {
            assert_eq!(unqualified(&query.text()), None, "{query:?}");
        }
        for query in ["SELECT now()", "SELECT a = 1", "SELECT a::text", "SELECT FROM pg_class", "SELECT a IN (1)"] {
            assert!(unqualified(query).is_some(), "{query}");
        }
    }
}
