//! Finds the rows that no longer fit their partition, check or generated column with a changed collation. A repair
//! would fire triggers and change the users' data, so it is left to the operator.

use postgres_protocol::escape::escape_literal;

use crate::PgError;
use crate::client::connection::{PgSession, describe};

use super::failed;

/// How the new version treats the text of a database differently.
pub(super) struct TextChanges {
    /// The OIDs of the collations with another version.
    pub collations: Vec<u32>,
    /// Text search splits and converts words by other rules.
    pub is_search_changed: bool,
}

/// An object whose rows depend on a changed collation; `stored_rows.sql` lists the kinds.
pub(super) struct StoredRows {
    pub name: String,
    /// What is wrong with the rows, as the end of a sentence.
    pub fault: String,
    pub repair: String,
    condition: Option<String>,
    table: String,
    owner: String,
}

/// The result of a look at the rows.
pub(super) enum RowCheck {
    /// So many have the fault.
    Counted(i64),
    /// No query can tell which have it.
    Impossible,
    /// The query has failed.
    Failed(String),
}

impl StoredRows {
    pub(super) async fn list(session: &PgSession, changes: &TextChanges) -> Result<Vec<Self>, PgError> {
        if changes.collations.is_empty() && !changes.is_search_changed {
            return Ok(Vec::new());
        }
        let rows =
            session.query(include_str!("stored_rows.sql"), &[&changes.collations, &changes.is_search_changed]).await;
        let read = |row: &tokio_postgres::Row| {
            let [name, fault, table, owner, repair] = [0, 1, 3, 4, 5].map(|i| row.get::<_, String>(i));
            Self { name, fault, repair, condition: row.get(2), table, owner }
        };
        Ok(rows.map_err(failed)?.iter().map(read).collect())
    }

    /// Reads the whole table. The condition may call a user's function, so it runs as the table's owner: inside a
    /// `SECURITY DEFINER` function no role can be reset, and the rollback undoes all settings.
    pub(super) async fn check(&self, session: &PgSession) -> Result<RowCheck, PgError> {
        let Self { condition: Some(condition), table, owner, .. } = self else { return Ok(RowCheck::Impossible) };
        let count = escape_literal(&format!("SELECT count(*) FROM ONLY {table} WHERE {condition}"));
        let prepare = format!(
            "BEGIN; SET LOCAL session_replication_role = replica; SET LOCAL check_function_bodies = off; \
             SET LOCAL constraint_exclusion = off; SET LOCAL row_security = off; \
             CREATE FUNCTION pg_temp.misfits() RETURNS int8 LANGUAGE sql SECURITY DEFINER AS {count}; \
             ALTER FUNCTION pg_temp.misfits() OWNER TO {owner}; SET TRANSACTION READ ONLY"
        );
        let counted = async {
            session.batch_execute(&prepare).await?;
            session.query_typed_one("SELECT pg_temp.misfits()", &[]).await?.try_get(0)
        };
        let result = counted.await.map_or_else(|error| RowCheck::Failed(describe(&error)), RowCheck::Counted);
        session.batch_execute("ROLLBACK").await.map_err(failed)?;
        Ok(result)
    }
}
