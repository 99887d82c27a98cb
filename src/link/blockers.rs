//! Finds the rows at which a subscription stops. PostgreSQL names them only in its log. So the transaction that is due
//! is read from a copy of the slot, and its rows are looked up in the subscriber's unique indexes.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use postgres_protocol::escape::escape_literal;
use serde::Deserialize;

use super::Link;
use super::error::LinkError;
use super::pgoutput::{SentChange, SentRow, first_transaction};
use super::rows::RowValues;
use super::tables::LinkTable;
use pgherd_cluster::link::LinkSide;
use pgherd_io::random;

/// The most bytes of a transaction that are searched.
const MAX_BYTES: usize = 16 << 20;

/// By table: keys.
pub(super) type Blockers = BTreeMap<String, Vec<String>>;

#[derive(Deserialize)]
struct UniqueIndex {
    expressions: String,
    predicate: String,
}

impl Link<'_> {
    /// The publisher's LSN up to which changes are applied; `None`: unknown.
    pub(super) async fn applied(&self, from: LinkSide) -> Result<Option<String>, LinkError> {
        let subscriber = self.on(from.other());
        let (Some(found), true) = (self.subscription(from).await?, subscriber.facts().await?.is_superuser) else {
            return Ok(None);
        };
        subscriber.value(&format!("coalesce(pg_replication_origin_progress('pg_{}', false), '0/0')", found.oid)).await
    }

    async fn due_changes(&self, from: LinkSide, applied: &str) -> Result<Vec<SentChange>, LinkError> {
        // The temporary slot ends with this connection.
        let (publisher, name, applied) = (self.on(from).second(), &self.object, escape_literal(applied));
        let copy = format!("'pgherd_peek_{}'", random::short_id());
        let origin = if self.settings().is_both_ways { ", 'origin', 'none'" } else { "" };
        let peek = format!(
            "SELECT FROM pg_copy_logical_replication_slot('{name}', {copy}, true); \
             SELECT pg_replication_slot_advance(slot_name, {applied}) FROM pg_replication_slots \
               WHERE slot_name = {copy} AND confirmed_flush_lsn < {applied}; \
             SELECT translate(encode(data, 'base64'), E'\\n', '') FROM ( \
               SELECT data, sum(length(data)) OVER (ROWS UNBOUNDED PRECEDING) AS bytes \
               FROM pg_logical_slot_peek_binary_changes({copy}, NULL, 1000, 'proto_version', '1', \
                 'publication_names', '{name}'{origin})) m WHERE bytes <= {MAX_BYTES}"
        );
        let messages: Option<Vec<_>> =
            publisher.texts(&peek).await?.iter().map(|it| STANDARD.decode(it).ok()).collect();
        let unreadable = || LinkError::new(format!("cannot read the changes of {}", publisher.label()));
        messages.as_deref().and_then(first_transaction).ok_or_else(unreadable)
    }

    /// The keys of a side's rows that have a unique value of these changes.
    async fn collisions(
        &self,
        side: LinkSide,
        table: &LinkTable,
        all: &[SentChange],
    ) -> Result<Vec<String>, LinkError> {
        let value = |row: &SentRow, name: &String| row.get(name).cloned().flatten();
        let key = |row: &SentRow| {
            serde_json::json!(Vec::from_iter(table.key_columns().map(|it| value(row, &it.name)))).to_string()
        };
        // A row that the transaction itself changes or deletes first is not in its way.
        let (mut rows, mut written, mut replaced) = (Vec::<RowValues>::new(), BTreeSet::new(), BTreeSet::new());
        let name = table.shown();
        for SentChange { old, new, .. } in all.iter().filter(|change| change.table == name) {
            replaced.extend(old.iter().map(key).filter(|key| !written.contains(key)));
            written.extend(new.iter().map(key));
            rows.extend(new.iter().map(|row| table.columns.iter().map(|it| value(row, &it.name)).collect()));
        }
        let indexes = format!(
            "SELECT (SELECT string_agg(pg_get_indexdef(indexrelid, n, false), ', ') \
                     FROM generate_series(1, indnkeyatts) n) AS expressions, \
               coalesce(pg_get_expr(indpred, indrelid), 'true') AS predicate \
             FROM pg_index WHERE indrelid = {} AND indisunique AND indimmediate AND indisready",
            table.oid
        );
        let mut found = BTreeSet::<String>::new();
        for UniqueIndex { expressions, predicate } in self.on(side).rows(&indexes).await? {
            // In `WITH`, a column that was not sent cannot mean that of the outer row.
            let query = format!(
                "WITH sent AS (SELECT {expressions} FROM ({}) s WHERE {predicate}) \
                 SELECT to_json({})::text FROM {} WHERE {predicate} AND ({expressions}) IN (TABLE sent)",
                table.constant_rows(&rows),
                table.key(),
                table.aliased()
            );
            // An index on a generated column cannot be searched. The others may still have the cause.
            found.extend(self.on(side).read::<String>(table, &query).await.unwrap_or_default());
        }
        Ok(found.difference(&replaced).cloned().collect())
    }

    /// The subscriber's rows that keep the next transaction of this side from being applied.
    pub(super) async fn blockers(&self, from: LinkSide) -> Result<Blockers, LinkError> {
        let Some(applied) = self.applied(from).await? else { return Ok(Blockers::new()) };
        let changes = self.due_changes(from, &applied).await?;
        let (tables, mut found) = (self.tables(from.other()).await?, Blockers::new());
        for name in BTreeSet::from_iter(changes.iter().map(|change| &change.table)) {
            // Without a key, the rows that the transaction replaces are not known.
            if let Some(table) = tables.get(name).filter(|table| table.has_key()) {
                found.insert(name.clone(), self.collisions(from.other(), table, &changes).await?);
            }
        }
        // A transaction that has been applied since collides with its own rows.
        let is_still_due = self.applied(from).await? == Some(applied);
        found.retain(|_, keys| is_still_due && !keys.is_empty());
        Ok(found)
    }
}
