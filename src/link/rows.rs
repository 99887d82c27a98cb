//! Reads and writes the rows of a table with the rights of its owner. Even a plain query can run the owner's code,
//! because the planner evaluates the expressions of indexes. `SET ROLE` would not do, because that code can reset it.

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::de::DeserializeOwned;

use super::database::{LinkDatabase, json_literal, listed, text_array};
use super::error::LinkError;
use super::tables::{LinkColumn, LinkTable};
use pgherd_cluster::link::{PREFIX, object_name};
use pgherd_io::random;

/// The values of a row as text, in the order of [`LinkTable::columns`].
pub(super) type RowValues = Vec<Option<String>>;

fn reference(column: &LinkColumn) -> String {
    format!("t.{}", escape_identifier(&column.name))
}

fn hash<'c>(columns: impl Iterator<Item = &'c LinkColumn>) -> String {
    format!("hashtextextended(ROW({})::text COLLATE \"C\", 0)", listed(columns.map(reference)))
}

/// A JSON array of texts. Unlike a cast, `concat` prints what replication sends.
fn texts<'c>(columns: impl Iterator<Item = &'c LinkColumn>) -> String {
    let text = |it: String| format!("CASE num_nulls({it}) WHEN 0 THEN concat({it}) COLLATE \"C\" END");
    format!("to_json(ARRAY[{}]::text[])", listed(columns.map(reference).map(text)))
}

/// The element of the JSON array `j` for a column.
fn element((index, column): (usize, &LinkColumn)) -> String {
    format!("(j->>{index})::{}", column.type_name)
}

/// Expressions for a row of the table, which has the alias `t`.
impl LinkTable {
    /// For `FROM`.
    pub(super) fn aliased(&self) -> String {
        format!("ONLY {} t", self.sql())
    }

    pub(super) fn row_hash(&self) -> String {
        hash(self.columns.iter())
    }

    pub(super) fn key_hash(&self) -> String {
        if self.has_key() { hash(self.key_columns()) } else { self.row_hash() }
    }

    /// The key as JSON. Without one, equal rows share their hash as a key.
    pub(super) fn key(&self) -> String {
        format!("({}::text COLLATE \"C\")", if self.has_key() { texts(self.key_columns()) } else { self.row_hash() })
    }

    /// Its [`RowValues`] as JSON.
    pub(super) fn values(&self) -> String {
        texts(self.columns.iter()) + "::text"
    }

    /// Whether it has one of these keys.
    pub(super) fn is_among(&self, keys: &[String]) -> String {
        let keys = text_array(keys);
        if !self.has_key() || !self.key_columns().all(|column| column.is_builtin) {
            return format!("EXISTS (SELECT FROM unnest({keys}) k (k) WHERE k.k = {})", self.key());
        }
        let (own, given) = (self.key_columns().map(reference), self.key_columns().enumerate().map(element));
        format!("({}) IN (SELECT {} FROM unnest({keys}::jsonb[]) j)", listed(own), listed(given))
    }

    /// A query for these rows, with the names and types of the columns.
    pub(super) fn constant_rows(&self, rows: &[RowValues]) -> String {
        let named = |it: (usize, &LinkColumn)| format!("{} AS {}", element(it), escape_identifier(&it.1.name));
        let columns = listed(self.columns.iter().enumerate().map(named));
        format!("SELECT {columns} FROM jsonb_array_elements({}) j", json_literal(&rows))
    }

    /// A key as PostgreSQL's messages show it.
    pub(super) fn shown_key(&self, key: &str) -> String {
        let Ok(values) = serde_json::from_str::<Vec<String>>(key) else { return format!("a row with the hash {key}") };
        format!("({})=({})", listed(self.key_columns().map(|column| column.name.clone())), listed(values))
    }
}

/// A role with the rights of a table's owner that the table's own rules do not limit. It must not outlast its
/// transaction, so no other session ever sees it.
struct StandIn {
    name: String,
    creation: String,
    removal: String,
}

impl StandIn {
    /// `None`: the owner itself can use these rights on all rows.
    fn new(table: &LinkTable, needed: &[&str]) -> Option<Self> {
        let name = format!("{PREFIX}stand_in_{}", random::short_id());
        // An owner who has given up a right can take it back, so its code gains nothing by that right.
        let lacking = table.owner_lacks.iter().filter(|right| needed.contains(&right.as_str()));
        let mut rights = Vec::from_iter(lacking.map(|right| format!("{right} ON {}", table.sql())));
        rights.extend(table.is_schema_closed.then(|| format!("USAGE ON SCHEMA {}", table.schema_sql())));
        if rights.is_empty() && !table.forces_row_security {
            return None;
        }
        let passes = if table.forces_row_security { "BYPASSRLS" } else { "" };
        let mut creation = format!("CREATE ROLE {name} {passes} IN ROLE {};", escape_identifier(&table.owner));
        creation.extend(rights.iter().map(|right| format!("GRANT {right} TO {name};")));
        let revocations = String::from_iter(rights.iter().map(|right| format!("REVOKE {right} FROM {name};")));
        Some(Self { creation, removal: format!("{revocations} DROP ROLE {name}"), name })
    }
}

impl LinkDatabase {
    /// Makes a query for one column of text run as the table's owner. Returns the statements that begin its read-only
    /// transaction, and the query. The transaction must be rolled back, so that the owner's code leaves nothing behind.
    async fn as_owner(&self, table: &LinkTable, query: &str) -> Result<(String, String), LinkError> {
        if !self.facts().await?.is_superuser {
            return Ok(("BEGIN READ ONLY".to_owned(), query.to_owned()));
        }
        let function = format!("pg_temp.{}", object_name(&table.owner));
        if self.value(&format!("to_regproc('{function}') IS NULL")).await? {
            let create = format!(
                "SET LOCAL synchronous_commit = off; CREATE FUNCTION {function}(text) RETURNS SETOF text \
                 SECURITY DEFINER LANGUAGE plpgsql AS 'BEGIN RETURN QUERY EXECUTE $1; END'; \
                 ALTER FUNCTION {function} OWNER TO {}",
                escape_identifier(&table.owner)
            );
            self.run(&create).await?;
        }
        let stand_in = StandIn::new(table, &["SELECT"]);
        let stand_in = stand_in.map(|it| format!("{} ALTER FUNCTION {function} OWNER TO {};", it.creation, it.name));
        let begin = format!("BEGIN; {} SET TRANSACTION READ ONLY", stand_in.unwrap_or_default());
        Ok((begin, format!("SELECT * FROM {function}({})", escape_literal(query))))
    }

    /// The rows of a query on a table, each of which is a text with JSON.
    pub(super) async fn read<T: DeserializeOwned>(&self, table: &LinkTable, query: &str) -> Result<Vec<T>, LinkError> {
        let (begin, query) = self.as_owner(table, query).await?;
        self.parsed(&self.slowly(&format!("{begin}; {query}; ROLLBACK")).await?)
    }

    /// Begins a transaction with the cursor `found` for such a query.
    pub(super) async fn declare(&self, table: &LinkTable, query: &str) -> Result<(), LinkError> {
        let (begin, query) = self.as_owner(table, query).await?;
        self.run(&format!("{begin}; DECLARE found NO SCROLL CURSOR FOR {query}")).await
    }

    pub(super) async fn has_rows(&self, table: &LinkTable) -> Result<bool, LinkError> {
        Ok(!self
            .read::<bool>(table, &format!("SELECT 'true'::text FROM {} LIMIT 1", table.aliased()))
            .await?
            .is_empty())
    }

    pub(super) async fn rows_with(&self, table: &LinkTable, keys: &[String]) -> Result<Vec<RowValues>, LinkError> {
        self.read(table, &format!("SELECT {} FROM {} WHERE {}", table.values(), table.aliased(), table.is_among(keys)))
            .await
    }

    /// Runs a statement that returns text as the table's owner, in the open transaction of a superuser. A refresh is a
    /// security-restricted operation, which can leave no trigger or cursor for the commit to run. The owner cannot
    /// name the view, because it may not use the schema. Another role than a superuser runs the statement itself.
    pub(super) async fn write(&self, table: &LinkTable, statement: &str) -> Result<Vec<String>, LinkError> {
        if !self.facts().await?.is_superuser {
            return self.slowly(statement).await;
        }
        let view = "MATERIALIZED VIEW pgherd_link_repair.written";
        let (creation, owner, removal) = match StandIn::new(table, &["SELECT", "INSERT", "DELETE"]) {
            Some(StandIn { name, creation, removal }) => (creation, name, removal),
            None => (String::new(), escape_identifier(&table.owner), String::new()),
        };
        let statements = format!(
            "{creation} SELECT FROM set_config('pgherd.statement', {}, true); CREATE SCHEMA pgherd_link_repair; \
             CREATE {view} AS SELECT pgherd_link.run(current_setting('pgherd.statement')) WITH NO DATA; \
             ALTER {view} OWNER TO {owner}; REFRESH {view}; TABLE pgherd_link_repair.written; \
             DROP SCHEMA pgherd_link_repair CASCADE; {removal}",
            escape_literal(statement)
        );
        self.slowly(&statements).await
    }

    /// Returns the deleted rows. See [`Self::write`].
    pub(super) async fn delete(&self, table: &LinkTable, keys: &[String]) -> Result<Vec<RowValues>, LinkError> {
        let delete =
            format!("DELETE FROM {} WHERE {} RETURNING {}", table.aliased(), table.is_among(keys), table.values());
        self.parsed(&self.write(table, &delete).await?)
    }

    /// See [`Self::write`].
    pub(super) async fn insert(&self, table: &LinkTable, rows: &[RowValues]) -> Result<(), LinkError> {
        let names = listed(table.columns.iter().map(|column| escape_identifier(&column.name)));
        let (name, rows) = (table.sql(), table.constant_rows(rows));
        let insert = format!("INSERT INTO {name} ({names}) OVERRIDING SYSTEM VALUE {rows} RETURNING ''::text");
        self.write(table, &insert).await.map(drop)
    }
}
