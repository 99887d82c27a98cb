//! The rows that users have added to the tables of extensions, as `pg_dump` would copy them. Such a table often has no
//! key, or belongs to a cloud service, so it is not published. The commands replace its rows if they differ.

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::escape_literal;

use super::Link;
use super::database::LinkDatabase;
use super::error::LinkError;
use super::record::fence;
use super::rows::RowValues;
use super::tables::{self, LinkTable};
use pgherd_cluster::link::{LinkPhase, LinkSide};
use pgherd_config::backup::shell_quote;
use pgherd_operations::link::turns::TurnStore as _;

/// The rows that are held in memory at once.
const BATCH: usize = 2_000;

/// The rows of `pg_class` with such data that the role can read whole. Both sides would run the jobs of `pg_cron`.
const RELATIONS: &str = "SELECT c.*, nspname, condition \
    FROM pg_extension, unnest(extconfig, extcondition) parts (relation, condition) \
    JOIN pg_class c ON c.oid = relation JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE extname <> 'pg_cron' AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') \
    AND NOT row_security_active(c.oid)";

pub(super) struct ExtensionTable {
    pub(super) table: LinkTable,
    /// The extension's `WHERE` clause for the rows of users; empty: all are.
    condition: String,
}

impl ExtensionTable {
    /// The rows of users, with the alias `t`.
    fn rows(&self) -> String {
        format!("(SELECT ctid, * FROM ONLY {} {}\n) t", self.table.sql(), self.condition)
    }

    async fn digest(&self, side: &LinkDatabase) -> Result<Vec<(u64, Option<String>)>, LinkError> {
        let sums = format!("json_build_array(count(*), sum({})::text)::text", self.table.row_hash());
        side.read(&self.table, &format!("SELECT {sums} FROM {}", self.rows())).await
    }
}

impl LinkDatabase {
    /// By their names in messages.
    pub(super) async fn extension_tables(&self) -> Result<BTreeMap<String, ExtensionTable>, LinkError> {
        let query = format!("ARRAY(SELECT json_build_array(oid::int8, condition) FROM ({RELATIONS}) r)");
        let mut conditions = BTreeMap::from_iter(self.value::<Vec<(u32, String)>>(&query).await?);
        if conditions.is_empty() {
            return Ok(BTreeMap::new());
        }
        let paired = |table: LinkTable| {
            Some((table.shown(), ExtensionTable { condition: conditions.remove(&table.oid)?, table }))
        };
        Ok(tables::among(self, RELATIONS, "").await?.into_iter().filter_map(paired).collect())
    }
}

impl Link<'_> {
    /// Those of a side that are not excluded.
    pub(super) async fn extension_tables(&self, side: LinkSide) -> Result<BTreeMap<String, ExtensionTable>, LinkError> {
        let mut found = self.on(side).extension_tables().await?;
        found.retain(|_, it| !self.is_excluded(&it.table));
        Ok(found)
    }

    /// Gives the closed side `to` these rows of the other one, and the values of their sequences, as an order of this
    /// turn.
    pub(super) async fn carry_extension_rows(&self, to: LinkSide, turn: u64) -> Result<(), LinkError> {
        let wanted = self.extension_tables(to.other()).await?;
        if wanted.is_empty() && self.settings().copied_extension_tables.is_empty() {
            return Ok(());
        }
        let (mut present, fence) = (self.on(to).extension_tables().await?, fence(&self.pair.id, turn));
        let is_new = self.pair.read().await?.phase == LinkPhase::Copying;
        let mut copied = BTreeSet::new();
        for (name, original) in &wanted {
            // A missing extension is a difference of the schemas.
            let Some(mut copy) = present.remove(name) else { continue };
            // A later version of the extension may have further columns.
            copy.table.columns.retain(|column| original.table.columns.iter().any(|it| it.name == column.name));
            let is_copy = is_new || self.settings().copied_extension_tables.contains(name);
            self.replace_rows(to, [original, &copy], is_copy, &fence).await.map_err(|error| {
                let failed = LinkError::new(format!("cannot copy the rows of {name} to {}", self.label(to)));
                let exclude = format!("{} --exclude {}", self.command("create"), shell_quote(name));
                failed.with_exit(error.exit).because(error).next(format!("correct that; or do without them: {exclude}"))
            })?;
            copied.insert(name.clone());
        }
        if copied != self.settings().copied_extension_tables {
            self.save(|settings| settings.copied_extension_tables = copied).await?;
        }
        let sequences = format!("SELECT oid::regclass::text FROM ({RELATIONS}) r WHERE relkind = 'S'");
        for name in self.on(to.other()).texts(&sequences).await? {
            let query = format!("SELECT json_build_array(last_value, is_called) FROM {name}");
            let (value, is_called): (i64, bool) = self.on(to.other()).value(&query).await?;
            let set = format!(
                "SELECT FROM to_regclass({}) it, setval(it, {value}, {is_called}) WHERE it IS NOT NULL",
                escape_literal(&name)
            );
            self.on(to).run(&format!("{fence}; {set}")).await?;
        }
        Ok(())
    }

    /// `is_copy`: the present rows of `to` came from the other side, so they may be deleted.
    async fn replace_rows(
        &self,
        to: LinkSide,
        [original, copy]: [&ExtensionTable; 2],
        is_copy: bool,
        fence: &str,
    ) -> Result<(), LinkError> {
        if original.table.columns.len() != copy.table.columns.len() {
            return Err(LinkError::new("the extension's version there lacks a column"));
        }
        let (wanted, present) = tokio::try_join!(original.digest(self.on(to.other())), copy.digest(self.on(to)))?;
        if wanted == present {
            return Ok(());
        }
        if !is_copy && present.iter().any(|(count, _)| *count > 0) {
            return Err(LinkError::new("the table there has other rows, which the link has not copied"));
        }
        // An error must not leave the link's connections in a transaction.
        let (reader, writer) = (self.on(to.other()).second(), self.on(to).second());
        let query = format!("SELECT {} FROM {}", original.table.values(), original.rows());
        reader.declare(&original.table, &query).await?;
        writer.run("BEGIN").await?;
        let (name, rows) = (copy.table.sql(), copy.rows());
        let delete = format!("DELETE FROM ONLY {name} WHERE ctid IN (SELECT ctid FROM {rows}) RETURNING ''::text");
        writer.write(&copy.table, &delete).await?;
        loop {
            let rows: Vec<RowValues> = reader.parsed(&reader.slowly(&format!("FETCH {BATCH} FROM found")).await?)?;
            if rows.is_empty() {
                return writer.run(&format!("{fence}; COMMIT")).await;
            }
            writer.insert(&copy.table, &rows).await?;
        }
    }
}
