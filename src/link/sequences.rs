//! Logical replication carries no sequences. A cut-over copies their values, and a two-way link divides them.

use std::collections::BTreeMap;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;

use super::Link;
use super::database::{LinkDatabase, filled, json_literal};
use super::error::LinkError;
use super::obstacles::LinkObstacle;
use super::record::{ClosedState, Risk, fence};
use super::tables::{self, relations};
use pgherd_cluster::link::LinkSide::{self, Source, Target};

/// `pg_sequence_last_value` is much faster than a query, but hides the value of a sequence that was not used yet.
const VALUES: &str = "SELECT nspname AS schema, relname AS name, seqincrement AS increment, last IS NOT NULL AS is_called, \
      coalesce(last, (SELECT pgherd_link.run('SELECT last_value::text FROM ' || oid::regclass)::int8)) AS value, \
      $2 AS is_simple \
    FROM (SELECT * FROM ($1) r JOIN pg_sequence ON seqrelid = oid OFFSET 0) s, pg_sequence_last_value(oid) last";

/// Whether a sequence can be divided. With a larger increment, applications may use the values in between.
const IS_SIMPLE: &str = "seqincrement IN (1, 2) AND NOT seqcycle AND seqmax >= 32767";

#[derive(Debug, Deserialize)]
struct SequenceValue {
    schema: String,
    name: String,
    increment: i64,
    is_called: bool,
    is_simple: bool,
    value: i64,
}

fn used(sequences: &BTreeMap<String, SequenceValue>) -> BTreeMap<String, i64> {
    sequences.iter().filter(|(_, it)| it.is_called).map(|(name, it)| (name.clone(), it.value)).collect()
}

/// Each ascending sequence with the integer columns that take their values from it: OID of the table, column, sequence.
const USES: &str = "ARRAY(SELECT json_build_array(coalesce(t.relid, attrelid)::int8, attname, seqrelid::regclass::text) \
    FROM (SELECT objid, refobjid, refobjsubid FROM pg_depend WHERE classid = 'pg_class'::regclass AND refclassid = classid \
      UNION SELECT refobjid, adrelid, adnum FROM pg_attrdef a JOIN pg_depend ON (classid, objid) = (a.tableoid, a.oid) \
    ) uses (seqrelid, attrelid, attnum) JOIN pg_sequence USING (seqrelid) JOIN pg_attribute USING (attrelid, attnum) \
    LEFT JOIN pg_partition_tree(attrelid) t ON true \
    WHERE seqincrement > 0 AND atttypid = ANY ('{int2, int4, int8}'::regtype[]))";

/// Moves sequences past the values in their columns, if the side that has taken these values is lost.
pub(super) async fn pass_columns(database: &LinkDatabase) -> Result<(), LinkError> {
    let tables = BTreeMap::from_iter(tables::all(database, "").await?.into_iter().map(|table| (table.oid, table)));
    for (oid, column, sequence) in database.value::<Vec<(u32, String, String)>>(USES).await? {
        let Some(table) = tables.get(&oid) else { continue };
        let query =
            format!("SELECT coalesce(max({})::text, 'null') FROM {}", escape_identifier(&column), table.aliased());
        if let Some(Some(highest)) = database.read::<Option<i64>>(table, &query).await?.pop() {
            let set = format!(
                "SELECT setval(seqrelid, {highest}) FROM {sequence} s JOIN pg_sequence ON seqrelid = s.tableoid \
                 WHERE {highest} BETWEEN last_value AND seqmax"
            );
            database.run(&set).await?;
        }
    }
    Ok(())
}

impl Link<'_> {
    /// By their names in a statement.
    async fn sequences(&self, side: LinkSide) -> Result<BTreeMap<String, SequenceValue>, LinkError> {
        let found: Vec<SequenceValue> = self.on(side).rows(&filled(VALUES, &[&relations(), IS_SIMPLE])).await?;
        let name = |it: &SequenceValue| format!("{}.{}", escape_identifier(&it.schema), escape_identifier(&it.name));
        Ok(found.into_iter().map(|it| (name(&it), it)).collect())
    }

    /// The last values of the sequences that were used.
    pub(super) async fn used_sequences(&self, side: LinkSide) -> Result<BTreeMap<String, i64>, LinkError> {
        self.sequences(side).await.map(|found| used(&found))
    }

    /// Gives the sequences of the closed side `to` the values of the other one, as an order of this turn. Returns their
    /// number.
    pub(super) async fn copy_sequences(&self, to: LinkSide, turn: u64) -> Result<usize, LinkError> {
        let found = self.sequences(to.other()).await?;
        let values = json_literal(&Vec::from_iter(found.iter().map(|(name, it)| (name, it.value, it.is_called))));
        let set = format!(
            "SELECT setval(name, (it->>1)::int8, (it->>2)::bool)::text FROM jsonb_array_elements({values}) it, \
             to_regclass(it->>0) name WHERE name IS NOT NULL"
        );
        let (sequences, before) = (used(&found), self.settings().closed);
        let setting = before.map(|before| ClosedState { arriving: sequences.clone(), ..before });
        self.save(|settings| settings.closed = setting).await?;
        let count = self.on(to).texts(&format!("{}; {set}", fence(&self.pair.id, turn))).await?.len();
        // Both sides have these values now, so they fit the side that stays closed, whichever that is.
        let closed = ClosedState { sequences, ..ClosedState::default() };
        self.save(|settings| settings.closed = Some(closed)).await.map(|()| count)
    }

    /// The source's sequences that cannot be divided.
    pub(super) async fn sequence_obstacles(&self) -> Result<Vec<LinkObstacle>, LinkError> {
        let query = format!(
            "SELECT oid::regclass::text FROM ({}) r JOIN pg_sequence ON seqrelid = oid WHERE NOT ({IS_SIMPLE})",
            relations()
        );
        let obstacle = |name: &String| {
            let why = "cycles, descends, has a larger increment or a maximum below 32767";
            let text = format!("{}: sequence {name} {why}, so it is not divided", self.label(Source));
            LinkObstacle::new(text, "replace it").unless_accepted(Risk::Sequences)
        };
        Ok(self.on(Source).texts(&query).await?.iter().map(obstacle).collect())
    }

    /// The sequences that may give both sides the same value, each with its highest one.
    pub(super) async fn undivided_sequences(&self) -> Result<Vec<(String, i64)>, LinkError> {
        let (odd, even) = tokio::try_join!(self.sequences(Source), self.sequences(Target))?;
        let has = |it: &SequenceValue, parity| it.increment == 2 && it.value.rem_euclid(2) == parity;
        let pairs = odd.iter().filter_map(|(name, odd)| Some((name, odd, even.get(name)?)));
        let undivided = pairs.filter(|(_, odd, even)| odd.is_simple && (!has(odd, 1) || !has(even, 0)));
        Ok(undivided.map(|(name, odd, even)| (name.clone(), odd.value.max(even.value))).collect())
    }

    /// Gives the source the odd values and the target the even ones, above all that were used. `ALTER SEQUENCE` keeps
    /// `nextval` waiting until the commit.
    pub(super) async fn divide_sequences(&self) -> Result<(), LinkError> {
        for (name, mut floor) in self.undivided_sequences().await? {
            for (side, parity) in [(self.on(Source), 1), (self.on(Target), 0)] {
                // `TRUNCATE … RESTART IDENTITY` returns to the start on both sides.
                let query =
                    format!("SELECT seqstart FROM pg_sequence WHERE seqrelid = {}::regclass", escape_literal(&name));
                let start: i64 = side.value(&query).await?;
                let start = start.saturating_add(i64::from(start.rem_euclid(2) != parity));
                let divide = format!(
                    "SET LOCAL lock_timeout = '3s'; ALTER SEQUENCE {name} INCREMENT 2 START {start}; \
                     SELECT setval({}, used + ((used - {parity}) & 1))::text \
                     FROM (SELECT greatest(last_value, {floor}) AS used FROM {name}) s",
                    escape_literal(&name)
                );
                let next = format!("end the transactions that use sequence {name}, and repeat the command");
                floor = side.parsed(&side.texts(&divide).await.map_err(|it| it.next(next))?)?.pop().unwrap_or(floor);
            }
        }
        Ok(())
    }
}
