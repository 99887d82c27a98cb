//! The indexes of a link's tables: which one identifies a row, and when the others are built.

use futures::{StreamExt as _, TryStreamExt as _};
use postgres_protocol::escape::escape_literal;

use super::Link;
use super::database::filled;
use super::error::LinkError;
use super::tables::{LinkTable, oids, relations};
use pgherd_cluster::link::LinkSide::{self, Source, Target};

/// A smaller table fills its indexes during the copy, which costs less than a transaction for each.
const DEFERS_FROM_BYTES: u64 = 1 << 20;

impl Link<'_> {
    /// `identities.sql` for these tables.
    pub(super) fn identity_query<'t>(&self, tables: impl IntoIterator<Item = &'t LinkTable>) -> String {
        filled(include_str!("identities.sql"), &[&oids(tables), &escape_literal(&self.object)])
    }

    /// The statements that give new tables without a primary key a unique index as their replica identity.
    pub(super) async fn new_identities(&self, side: LinkSide) -> Result<Vec<String>, LinkError> {
        let query = self.identity_query(self.tables(side).await?.values());
        self.on(side).texts(&format!("SELECT statement FROM ({query}) i WHERE is_free ORDER BY 1")).await
    }

    /// Runs these statements. Each locks its table for a moment, and the applications wait behind it.
    pub(super) async fn set_identities(&self, side: LinkSide) -> Result<(), LinkError> {
        for statement in self.new_identities(side).await? {
            let next = format!("repeat the command when no long transaction uses the table; or run there: {statement}");
            let set = format!("SET LOCAL lock_timeout = '2s'; {statement}");
            self.on(side).define(&set).await.map_err(|error| error.next(next))?;
        }
        Ok(())
    }

    /// Keeps the copy from filling the indexes of large tables, other than their replica identities. They get the state
    /// that a failed `CREATE INDEX CONCURRENTLY` leaves, so the catalogue itself remembers what is left to build.
    pub(super) async fn defer_indexes(&self) -> Result<(), LinkError> {
        let (tables, sizes) = tokio::try_join!(self.tables(Target), self.sizes(Source))?;
        // Without a key, the subscription searches the other indexes.
        let gains = |(name, table): &(&String, &LinkTable)| {
            table.has_key() && sizes.get(*name).is_some_and(|bytes| *bytes >= DEFERS_FROM_BYTES)
        };
        let update = format!(
            "UPDATE pg_index SET indisvalid = false, indisready = false \
             WHERE indrelid = ANY ({}) AND NOT indisprimary AND NOT indisreplident",
            oids(tables.iter().filter(gains).map(|(_, table)| table))
        );
        self.on(Target).run(&update).await
    }

    /// The target's indexes that are not built yet, those of the largest table first.
    pub(super) async fn deferred_indexes(&self) -> Result<Vec<String>, LinkError> {
        let query = format!(
            "SELECT oid::regclass::text FROM ({}) r JOIN pg_index ON indexrelid = oid \
             WHERE relkind = 'i' AND indislive AND NOT indisready ORDER BY pg_relation_size(indrelid) DESC, 1",
            relations()
        );
        self.on(Target).texts(&query).await
    }

    /// Builds them, as many at a time as tables were copied. PostgreSQL does that with the rights of their owners.
    pub(super) async fn build_indexes(&self) -> Result<(), LinkError> {
        let (target, names) = (self.on(Target), self.deferred_indexes().await?);
        if names.is_empty() {
            return Ok(());
        }
        self.operator.message(&format!("Building the deferred indexes ({})", names.len()))?;
        let jobs: usize = target.value("current_setting('max_sync_workers_per_subscription')::int").await?;
        let build = async |name: String| {
            let built = target.second().slowly(&format!("SET lock_timeout = 0; REINDEX INDEX {name}")).await;
            built.map(drop).map_err(|error| {
                let failed = LinkError::new(format!("cannot build index {name}")).with_exit(error.exit);
                failed.because(error).next("correct that, and repeat the command")
            })
        };
        futures::stream::iter(names).map(Ok).try_for_each_concurrent(jobs.max(1), build).await
    }
}
