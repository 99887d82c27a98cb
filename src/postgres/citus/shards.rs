//! The statements with which Citus shows and moves shards.

use super::carried::{Carried, PLACEMENTS};
use super::{CitusSession, STATEMENT_LIMIT, WORKERS_LIMIT, arguments};
use crate::PgError;
use pgherd_cluster::citus::NodeAddress;
use pgherd_cluster::citus::shards::{DatabaseShards, MoveJob, MoveOrder};

/// Asks all workers. The shards of one that does not answer are missing.
fn sizes() -> String {
    format!(
        "(SELECT key::bigint AS shardid, max(value::bigint) AS size FROM pg_dist_node, {}, \
         json_each_text(CASE WHEN success THEN nullif(result, '')::json END) \
         WHERE noderole = 'primary' AND isactive GROUP BY 1) sizes",
        Carried::ShardSizes.sent_to_row()
    )
}

const NO_SIZES: &str = "(SELECT 0::bigint AS shardid, 0::bigint AS size WHERE false) sizes";

/// The fields that describe a set of shards. The size is only given if it is known of all.
const SUMMARY: &str = "'shards', count(shardid), 'bytes', CASE WHEN count(size) = count(shardid) THEN coalesce(sum(size), 0) \
    END, 'tables', coalesce(json_agg(DISTINCT logicalrelid::text) FILTER (WHERE shardid IS NOT NULL), '[]')";

impl CitusSession {
    /// Reads where the shards of this database are. Without `with_sizes`, no worker is asked.
    pub async fn shards(&self, with_sizes: bool) -> Result<DatabaseShards, PgError> {
        let keyless = |condition: &str| {
            format!(
                "SELECT coalesce(json_agg(logicalrelid::text ORDER BY logicalrelid::text), '[]') FROM pg_dist_partition p \
                 JOIN pg_class c ON c.oid = logicalrelid WHERE relkind = 'r' AND relreplident <> 'f' \
                 AND pg_get_replica_identity_index(c.oid) IS NULL AND {condition}"
            )
        };
        let is_incomplete = "repmodel = 't' AND (SELECT count(*) FROM pg_dist_placement JOIN pg_dist_shard s USING \
            (shardid) WHERE s.logicalrelid = p.logicalrelid) < (SELECT count(*) FROM pg_dist_node WHERE noderole = 'primary')";
        let query = |sizes: &str| {
            format!(
                "SELECT json_build_object('name', current_database(), 'keyless_tables', ({}), 'keyless_references', ({}), \
                 'groups', (SELECT coalesce(json_agg(one ORDER BY groupid), '[]') FROM (SELECT groupid, \
                 json_build_object('group', groupid, 'takes_shards', shouldhaveshards, {SUMMARY}) AS one \
                 FROM pg_dist_node LEFT JOIN {PLACEMENTS} USING (groupid) LEFT JOIN {sizes} USING (shardid) \
                 WHERE noderole = 'primary' GROUP BY groupid, shouldhaveshards) groups))",
                keyless("repmodel <> 't'"),
                keyless(is_incomplete),
            )
        };
        let measured = if with_sizes { self.json(2 * STATEMENT_LIMIT, &query(&sizes())).await.ok() } else { None };
        let shards: DatabaseShards = match measured {
            Some(shards) => shards,
            None => self.json(STATEMENT_LIMIT, &query(NO_SIZES)).await?,
        };
        Ok(DatabaseShards { job: self.job(None).await?.filter(MoveJob::is_open), ..shards })
    }

    /// Like [`Self::shards`], with what a rebalancing would move.
    pub async fn shards_with_plan(&self) -> Result<DatabaseShards, PgError> {
        let mut shards = self.shards(true).await?;
        if shards.job.is_none() {
            let sizes = sizes();
            let query = format!(
                "SELECT coalesce(json_agg(one), '[]') FROM (SELECT json_build_object('from', s.groupid, 'to', t.groupid, \
                 {SUMMARY}) AS one FROM (SELECT *, table_name AS logicalrelid FROM get_rebalance_table_shards_plan()) plan \
                 JOIN pg_dist_node s ON (s.nodename, s.nodeport) = (sourcename, sourceport) \
                 JOIN pg_dist_node t ON (t.nodename, t.nodeport) = (targetname, targetport) \
                 LEFT JOIN {sizes} USING (shardid) GROUP BY s.groupid, t.groupid ORDER BY s.groupid, t.groupid) moves"
            );
            shards.plan = self.json(WORKERS_LIMIT, &query).await?;
        }
        Ok(shards)
    }

    /// The names of all databases that accept connections.
    pub async fn database_names(&self) -> Result<Vec<String>, PgError> {
        let names = "SELECT json_agg(datname ORDER BY datname) FROM pg_database WHERE datallowconn AND NOT datistemplate \
                     AND datconnlimit <> -2";
        self.json(STATEMENT_LIMIT, names).await
    }

    /// Whether this database has the extension, and workers.
    pub async fn has_workers(&self) -> Result<bool, PgError> {
        let has_citus =
            self.value(STATEMENT_LIMIT, "SELECT 1 FROM pg_extension WHERE extname = 'citus'").await?.is_some();
        Ok(has_citus && self.value(STATEMENT_LIMIT, "SELECT 1 FROM pg_dist_node WHERE groupid <> 0").await?.is_some())
    }

    /// A job of the rebalancer; without an ID, the last one. Each of its moves takes the colocated shards along.
    pub async fn job(&self, id: Option<i64>) -> Result<Option<MoveJob>, PgError> {
        let moves = r"SELECT count(*) FROM pg_dist_background_task t JOIN pg_dist_shard s
            ON s.shardid = substring(command FROM 'citus_move_shard_placement[(]([0-9]+)')::bigint
            JOIN pg_dist_partition p USING (logicalrelid) JOIN pg_dist_partition c USING (colocationid)
            WHERE t.job_id = j.job_id";
        let error = "SELECT btrim(split_part(message, E'\\n', 1)) FROM pg_dist_background_task t WHERE t.job_id = j.job_id \
                     AND status <> 'done' AND (retry_count > 0 OR status = 'error') AND message <> '' ORDER BY task_id LIMIT 1";
        let which = id.map(|id| format!(" AND job_id = {id}")).unwrap_or_default();
        let query = format!(
            "SELECT json_build_object('id', job_id, 'state', state, 'moved', ({moves} AND status = 'done'), \
             'shards', ({moves}), 'error', ({error})) FROM pg_dist_background_job j \
             WHERE job_type = 'rebalance'{which} ORDER BY job_id DESC LIMIT 1"
        );
        self.json(STATEMENT_LIMIT, &query).await
    }

    /// The replication slots that a moving shard's subscription reads, and that no primary has. There are none unless
    /// all primaries answer.
    pub async fn lost_slots(&self) -> Result<Vec<String>, PgError> {
        let query = format!(
            "WITH answers AS MATERIALIZED (SELECT CASE WHEN success THEN nullif(result, '')::jsonb END AS slots \
             FROM pg_dist_node, {} WHERE noderole = 'primary' AND isactive) \
             SELECT coalesce(json_agg(slot), '[]') FROM answers, \
             jsonb_array_elements_text(nullif(slots -> 'read', 'null')) slot \
             WHERE NOT EXISTS (SELECT FROM answers WHERE slots IS NULL OR slots -> 'kept' ? slot)",
            Carried::MoveSlots.sent_to_row()
        );
        self.json(2 * STATEMENT_LIMIT, &query).await
    }

    /// Starts a job, and returns its ID; `None`: no shard has to move.
    pub async fn start_job(&self, order: &MoveOrder) -> Result<Option<i64>, PgError> {
        let (drains, mode) = (order.drain.is_some(), if order.block_writes { "block_writes" } else { "auto" });
        let call = format!("SELECT citus_rebalance_start(drain_only := {drains}, shard_transfer_mode := '{mode}')");
        self.json(WORKERS_LIMIT, &call).await
    }

    /// Tells a job to end. The shards that it has moved stay where they are.
    pub async fn cancel_job(&self, id: i64) -> Result<(), PgError> {
        self.value(WORKERS_LIMIT, &format!("SELECT citus_job_cancel({id})")).await.map(drop)
    }

    /// Sets whether new and moved shards may be placed on a primary.
    pub async fn set_takes_shards(&self, primary: &NodeAddress, takes: bool) -> Result<(), PgError> {
        let call = format!("citus_set_node_property({}, 'shouldhaveshards', {takes})", arguments(primary));
        self.change_rows(WORKERS_LIMIT, &call).await
    }

    /// Lets Citus go on without a primary that does not answer, so that it can be removed.
    pub async fn disable(&self, primary: &NodeAddress) -> Result<(), PgError> {
        self.change_rows(WORKERS_LIMIT, &format!("citus_disable_node({}, synchronous := true)", arguments(primary)))
            .await
    }

    /// Drops the old copies of moved shards. Citus does so only later, and cannot on a server that is removed by then.
    pub async fn drop_old_copies(&self) -> Result<(), PgError> {
        self.value(WORKERS_LIMIT, "CALL citus_cleanup_orphaned_resources()").await.map(drop)
    }
}
