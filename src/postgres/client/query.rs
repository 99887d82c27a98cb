//! The queries with which the agent observes and controls the local server, and the types of their results. Columns of
//! system views are read by name from JSON, so that one query works for every PostgreSQL version. The queries of each
//! cycle declare their parameter types and need one round trip; a prepared statement would need three.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Row};

use pgherd_cluster::{CONNECTING, Lsn, Monitor, SlotState, Timeline, WalReceiver, WalSender};

use crate::conf::recovery::RecoverySetting;
use crate::conf::reload::ServerParameter;

/// What the monitoring query includes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MonitorScope {
    /// The replication slots.
    pub slots: bool,
    /// The connected standbys and the synchronous replication settings.
    pub senders: bool,
}

/// The result of the monitoring query.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MonitorResult {
    /// The facts that decisions use.
    pub monitor: Monitor,
    /// When the server was started, as `YYYY-MM-DD HH:MM:SS.ffffff+HH:MM`.
    pub start_time: String,
    /// The server version, for example 150018.
    pub version: u32,
    /// The process IDs of the WAL receiver and the WAL senders.
    pub wal_processes: Vec<i32>,
    /// A commit waits for standbys, and its statement began longer ago than TCP needs to repeat a packet.
    pub is_commit_overdue: bool,
    /// The startup process of a standby that has not asked for a stream yet; `None` on every other server.
    pub startup: Option<StartupProcess>,
}

/// The process that replays WAL. After the crash of a backend, a new one begins at the last restartpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StartupProcess {
    /// Its process ID. A user without `pg_monitor` does not see it.
    pub pid: Option<i32>,
    /// It has found no more WAL, neither in `pg_wal` nor in the archive.
    pub awaits_wal: bool,
}

/// All slots except temporary ones. `NULL` if there are none.
const SLOTS: &str = "(SELECT pg_catalog.json_agg(s) FROM pg_catalog.pg_replication_slots s WHERE NOT s.temporary)";

/// The process of the WAL receiver. It exists before `pg_stat_wal_receiver` shows a row.
const RECEIVER: &str = "(SELECT pg_catalog.json_build_object('pid', a.pid, 'waits_for', a.wait_event, 'silent_ms', \
     (SELECT (EXTRACT(epoch FROM pg_catalog.clock_timestamp() - v.last_msg_receipt_time) * 1000)::int8 \
      FROM pg_catalog.pg_stat_wal_receiver v)) \
     FROM pg_catalog.pg_stat_activity a WHERE r.in_recovery AND a.backend_type = 'walreceiver' LIMIT 1)";

/// Whether a checkpoint that began after the last reload is complete. One of an earlier timeline does not count: its
/// time is that of the last primary's clock. Nor does one in the future: it was made before the clock was set back. On
/// a standby, all times are those of the primary's clock.
pub(crate) const CHECKPOINT_AFTER_RELOAD: &str = "CASE WHEN pg_catalog.pg_is_in_recovery() THEN false ELSE (\
     SELECT checkpoint_time BETWEEN pg_catalog.pg_conf_load_time() AND pg_catalog.now() AND \
     timeline_id = ('x' || pg_catalog.substr(pg_catalog.pg_walfile_name(\
     pg_catalog.pg_current_wal_lsn()), 1, 8))::bit(32)::int4 FROM pg_catalog.pg_control_checkpoint()) END";

/// Whether the checkpointer may not have reloaded the settings. It reloads them before each checkpoint, and in the
/// pauses of a checkpoint that is spread over time, but not while it writes without pauses or syncs files. On an
/// overloaded server, one checkpoint without pauses follows the other; [`CHECKPOINT_AFTER_RELOAD`] covers that.
///
/// Before 14.3, PostgreSQL does not show the pauses, so only waits for the disk count here, and `/proc` tells the rest.
/// A user without `pg_monitor` does not see the process, and gets `false`.
fn checkpointer_text() -> String {
    format!(
        "CASE WHEN pg_catalog.current_setting('synchronous_standby_names') = '' THEN false \
         ELSE NOT {CHECKPOINT_AFTER_RELOAD} AND \
         EXISTS (SELECT FROM pg_catalog.pg_stat_activity a WHERE a.backend_type = 'checkpointer' AND \
         CASE WHEN a.wait_event IS NULL THEN pg_catalog.current_setting('server_version_num')::int4 >= 140003 \
           ELSE a.wait_event NOT IN ('CheckpointerMain', 'CheckpointWriteDelay') END) END"
    )
}

/// The WAL senders that stream, each with the slot that it uses.
const SENDERS: &str = "(SELECT pg_catalog.json_agg(t ORDER BY t.pid) FROM (SELECT w.*, s.slot_name \
     FROM pg_catalog.pg_stat_replication w LEFT JOIN pg_catalog.pg_replication_slots s ON s.active_pid = w.pid \
     AND NOT s.temporary WHERE w.state = 'streaming') t)";

/// A sample of the commits that wait for standbys. A session stays in it for as long as it waits, unless many others
/// begin to.
const WAITING: &str = "ARRAY(SELECT pg_catalog.concat_ws(' ', a.pid, a.backend_xid, a.query_start) \
     FROM pg_catalog.pg_stat_activity a WHERE a.wait_event = 'SyncRep' ORDER BY a.pid LIMIT 8)";

/// See [`MonitorResult::is_commit_overdue`].
const OVERDUE: &str = "EXISTS (SELECT FROM pg_catalog.pg_stat_activity a WHERE a.wait_event = 'SyncRep' \
     AND a.query_start < pg_catalog.now() - interval '200 ms')";

/// See [`Monitor::has_local_commits`].
const LOCAL_COMMITS: &str = "EXISTS (SELECT FROM (SELECT pg_catalog.split_part(item, '=', 2) \
       FROM pg_catalog.pg_db_role_setting s, pg_catalog.unnest(s.setconfig) item WHERE item LIKE 'synchronous_commit=%' \
       UNION ALL SELECT 'local' FROM pg_catalog.pg_subscription u WHERE u.subenabled) levels (level) \
     WHERE pg_catalog.lower(level) IN ('local', 'off', 'false', 'no', '0'))";

/// Whether the subscription `u` has no working process, although it is enabled or belongs to a link.
pub(crate) const IS_STOPPED: &str = "(u.subenabled OR u.subname ~ '^pgherd_') \
     AND NOT pg_catalog.pg_is_in_recovery() AND NOT EXISTS (SELECT FROM pg_catalog.pg_stat_get_subscription(NULL) t \
       WHERE t.subid = u.oid AND (t.received_lsn IS NOT NULL OR t.relid IS NOT NULL))";

/// A standby's `recovery_min_apply_delay` in milliseconds, and whether replay waits for it now. `NULL` without a delay.
const DELAY: &str = "CASE WHEN r.in_recovery AND pg_catalog.current_setting('recovery_min_apply_delay') <> '0' THEN \
     pg_catalog.json_build_object('ms', \
       (EXTRACT(epoch FROM pg_catalog.current_setting('recovery_min_apply_delay')::interval) * 1000)::int8, \
       'waits', EXISTS (SELECT FROM pg_catalog.pg_stat_activity a WHERE a.wait_event = 'RecoveryApplyDelay')) END";

/// Selects the startup process if it waits for clients: for a lock, a snapshot, a tablespace or a pinned page. The
/// view `pg_stat_activity` would read catalogues that the replay may have locked.
const HELD_REPLAY: &str = "SELECT s.pid, s.wait_event_type FROM pg_catalog.pg_stat_get_activity(NULL) s \
     WHERE s.backend_type = 'startup' AND (s.wait_event_type = 'Lock' OR s.wait_event \
       IN ('RecoveryConflictSnapshot', 'RecoveryConflictTablespace', 'BufferPin', 'BufferCleanup'))";

/// See [`MonitorResult::startup`]. PostgreSQL 12 has the second name for the pause between two looks for WAL. It must
/// be read before the positions, or they could be from before the end of the replay.
const STARTUP: &str = "CASE WHEN pg_catalog.pg_is_in_recovery() AND pg_catalog.pg_last_wal_receive_lsn() IS NULL \
     THEN (SELECT pg_catalog.json_build_object('pid', pg_catalog.max(s.pid), \
       'waits', pg_catalog.bool_or(s.wait_event IN ('RecoveryRetrieveRetryInterval', 'RecoveryWalStream'))) \
     FROM pg_catalog.pg_stat_get_activity(NULL) s WHERE s.backend_type = 'startup') END";

/// Selects all facts in one row. Functions that fail on a primary or on a standby are guarded by the same value of
/// `pg_is_in_recovery()`, in case the server is being promoted.
fn monitor_text(include: MonitorScope) -> String {
    let slots = if include.slots { SLOTS } else { "NULL::json" };
    let [senders, checkpointer, waiting, overdue] = match include.senders {
        true => [SENDERS, &checkpointer_text(), WAITING, OVERDUE],
        false => ["NULL::json", "false", "'{}'::text[]", "false"],
    };
    // Only a cycle needs this, and reads both.
    let local_commits = if include.senders && include.slots { LOCAL_COMMITS } else { "false" };
    let stopped = match include.slots {
        true => &format!("SELECT pg_catalog.count(*) FROM pg_catalog.pg_subscription u WHERE {IS_STOPPED}"),
        false => "0",
    };
    format!(
        "SELECT r.in_recovery, \
         CASE WHEN r.in_recovery THEN NULL \
           ELSE pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) END, \
         CASE WHEN r.in_recovery THEN NULL ELSE pg_catalog.pg_current_wal_flush_lsn() END::text, \
         pg_catalog.pg_last_wal_replay_lsn()::text, \
         pg_catalog.pg_last_wal_receive_lsn()::text, \
         CASE WHEN r.in_recovery THEN pg_catalog.pg_is_wal_replay_paused() ELSE false END, \
         c.timeline_id, \
         (SELECT pg_catalog.row_to_json(v) FROM pg_catalog.pg_stat_wal_receiver v LIMIT 1), \
         pg_catalog.current_setting('restore_command') <> '', \
         {slots}, {senders}, \
         pg_catalog.current_setting('synchronous_commit'), \
         pg_catalog.current_setting('synchronous_standby_names'), \
         pg_catalog.to_char(pg_catalog.pg_postmaster_start_time(), 'YYYY-MM-DD HH24:MI:SS.USTZH:TZM'), \
         pg_catalog.current_setting('server_version_num')::int4, \
         pg_catalog.to_char(pg_catalog.pg_last_xact_replay_timestamp(), 'YYYY-MM-DD HH24:MI:SS.USTZH:TZM'), \
         pg_catalog.current_setting('archive_mode') <> 'off' \
           AND (pg_catalog.current_setting('archive_command') NOT IN ('', '(disabled)') \
             OR COALESCE(pg_catalog.current_setting('archive_library', true), '') <> ''), \
         {RECEIVER}, \
         {checkpointer}, {waiting}, {DELAY}, c.redo_lsn::text, {local_commits}, {overdue}, ({stopped})::oid, \
         CASE WHEN r.in_recovery THEN EXISTS ({HELD_REPLAY}) ELSE false END, r.startup \
         FROM (SELECT pg_catalog.pg_is_in_recovery() AS in_recovery, {STARTUP} AS startup) r, \
           pg_catalog.pg_control_checkpoint() c"
    )
}

/// Reads everything that a cycle needs, in one statement.
pub async fn monitor(client: &Client, include: MonitorScope) -> Result<MonitorResult, Error> {
    let row = client.query_typed_one(&monitor_text(include), &[]).await?;
    let lsn = |column: usize| {
        let text: Option<String> = row.try_get(column)?;
        Ok::<_, Error>(text.and_then(|text| text.parse().ok()).unwrap_or(Lsn::ZERO))
    };
    let receiver: Option<Value> = row.try_get(7)?;
    let receiver = receiver.filter(|receiver| receiver.get("pid").is_some_and(|pid| !pid.is_null()));
    let written = receiver.as_ref().and_then(|receiver| lsn_of(receiver, "written_lsn"));
    let timeline: Option<String> = row.try_get(1)?;
    let process: Option<Value> = row.try_get(17)?;
    let mut wal_processes: Vec<i32> = process.iter().filter_map(pid_of).collect();
    let receiver = with_process(receiver.as_ref().map(receiver_of), process.as_ref());
    let own = timeline.and_then(|digits| u32::from_str_radix(&digits, 16).ok()).filter(|n| *n > 0).map(Timeline);
    let control: Option<i32> = row.try_get(6)?;
    let slots: Option<Value> = row.try_get(9)?;
    let senders: Option<Value> = row.try_get(10)?;
    wal_processes.extend(senders.as_ref().and_then(Value::as_array).into_iter().flatten().filter_map(pid_of));
    let version: i32 = row.try_get(14)?;
    let (delay, startup): (Option<Value>, Option<Value>) = (row.try_get(20)?, row.try_get(26)?);
    let (in_recovery, since_checkpoint): (bool, u64) = (row.try_get(0)?, lsn(2)?.bytes_since(lsn(21)?));
    Ok(MonitorResult {
        monitor: Monitor {
            in_recovery,
            timeline: own.or_else(|| receiver.as_ref()?.timeline),
            flush_lsn: lsn(2)?,
            replay_lsn: lsn(3)?,
            receive_lsn: lsn(4)?.max(written.unwrap_or(Lsn::ZERO)),
            replayed_timestamp: row.try_get(15)?,
            replay_paused: row.try_get(5)?,
            control_timeline: control.and_then(|n| u32::try_from(n).ok()).filter(|n| *n > 0).map(Timeline),
            recovery_bytes: (!in_recovery).then_some(since_checkpoint),
            receiver,
            has_restore_command: row.try_get(8)?,
            is_archiving: row.try_get(16)?,
            has_next_history: false,
            slots: each(slots, slot_of),
            senders: each(senders, sender_of),
            synchronous_commit: row.try_get(11)?,
            has_local_commits: row.try_get(22)?,
            stopped_subscriptions: Some(row.try_get(24)?).filter(|count| *count > 0),
            synchronous_standby_names: row.try_get(12)?,
            is_checkpointer_busy: row.try_get(18)?,
            are_names_in_force: false,
            waiting_commits: row.try_get(19)?,
            apply_delay_ms: delay.as_ref().and_then(|delay| delay.get("ms")?.as_u64()),
            is_delaying: delay.is_some_and(|delay| flag_of(&delay, "waits")),
            is_replay_held: row.try_get(25)?,
        },
        start_time: row.try_get(13)?,
        version: u32::try_from(version).unwrap_or_default(),
        wal_processes,
        is_commit_overdue: row.try_get(23)?,
        startup: startup.map(|it| StartupProcess { pid: pid_of(&it), awaits_wal: flag_of(&it, "waits") }),
    })
}

/// Whether a standby is being promoted. PostgreSQL 13 and later show this only by refusing to resume WAL replay
/// (`standby promotion is ongoing`). If replay is paused, there is no promotion, and it stays paused. PostgreSQL 12
/// always resumes, and the result is `false`.
pub async fn is_promotion_ongoing(client: &Client) -> Result<bool, Error> {
    const RESUME: &str = "SELECT CASE WHEN pg_catalog.pg_is_in_recovery() AND NOT pg_catalog.pg_is_wal_replay_paused() \
                          THEN pg_catalog.pg_wal_replay_resume()::text END";
    match client.query_typed(RESUME, &[]).await {
        Ok(_) => Ok(false),
        Err(error) if error.code() == Some(&SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE) => Ok(true),
        Err(error) => Err(error),
    }
}

fn pid_of(row: &Value) -> Option<i32> {
    i32::try_from(row.get("pid")?.as_i64()?).ok()
}

fn each<T>(rows: Option<Value>, read: impl Fn(&Value) -> T) -> Vec<T> {
    rows.as_ref().and_then(Value::as_array).into_iter().flatten().map(read).collect()
}

fn text_of(row: &Value, name: &str) -> Option<String> {
    match row.get(name)? {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

fn lsn_of(row: &Value, name: &str) -> Option<Lsn> {
    row.get(name)?.as_str()?.parse().ok()
}

fn flag_of(row: &Value, name: &str) -> bool {
    row.get(name).and_then(Value::as_bool).unwrap_or(false)
}

fn receiver_of(row: &Value) -> WalReceiver {
    let latest_end_lsn = lsn_of(row, "latest_end_lsn");
    let timeline = row.get("received_tli").and_then(Value::as_u64).and_then(|number| u32::try_from(number).ok());
    let port = row.get("sender_port").and_then(Value::as_u64);
    WalReceiver {
        pid: pid_of(row),
        silent_ms: None,
        status: text_of(row, "status"),
        // Until the upstream has sent something, the view shows only the requested timeline.
        timeline: timeline.filter(|number| *number > 0 && latest_end_lsn.is_some()).map(Timeline),
        slot_name: text_of(row, "slot_name").filter(|name| !name.is_empty()),
        conninfo: text_of(row, "conninfo").filter(|text| !text.is_empty()),
        sender: text_of(row, "sender_host").zip(port.and_then(|port| u16::try_from(port).ok())),
        latest_end_lsn,
    }
}

/// Combines the view's row with the receiver's process. While the receiver connects, its wait event is one of the
/// client library's (`LibPQWalReceiverConnect`, `…Receive`). While it streams, the event is another one.
fn with_process(shown: Option<WalReceiver>, process: Option<&Value>) -> Option<WalReceiver> {
    let Some(process) = process else { return shown };
    let waits_for = text_of(process, "waits_for").unwrap_or_default().to_lowercase();
    let is_connecting = shown.is_none() || waits_for.starts_with("libpqwalreceiver");
    let mut receiver = shown.unwrap_or_default();
    receiver.pid = pid_of(process);
    receiver.silent_ms = process.get("silent_ms").and_then(Value::as_u64);
    if is_connecting {
        receiver.status = Some(CONNECTING.to_owned());
    }
    Some(receiver)
}

fn slot_of(row: &Value) -> SlotState {
    SlotState {
        name: text_of(row, "slot_name").unwrap_or_default(),
        plugin: text_of(row, "plugin"),
        database: text_of(row, "database"),
        restart_lsn: lsn_of(row, "restart_lsn"),
        confirmed_flush_lsn: lsn_of(row, "confirmed_flush_lsn"),
        xmin: text_of(row, "xmin"),
        catalog_xmin: text_of(row, "catalog_xmin"),
        wal_status: text_of(row, "wal_status"),
        is_active: flag_of(row, "active"),
        is_failover: flag_of(row, "failover"),
        is_synced: flag_of(row, "synced"),
    }
}

fn sender_of(row: &Value) -> WalSender {
    WalSender {
        application_name: text_of(row, "application_name").unwrap_or_default(),
        sync_state: text_of(row, "sync_state").unwrap_or_default(),
        write_lsn: lsn_of(row, "write_lsn"),
        flush_lsn: lsn_of(row, "flush_lsn"),
        replay_lsn: lsn_of(row, "replay_lsn"),
        sent_lsn: lsn_of(row, "sent_lsn"),
        pid: pid_of(row),
        slot: text_of(row, "slot_name"),
        address: text_of(row, "client_addr"),
        port: text_of(row, "client_port").and_then(|port| port.parse().ok()),
        retransmissions: None,
    }
}

/// Sources of values that apply to the agent's session only, and hide the value in the configuration files.
const HIDING: [&str; 6] = ["client", "database", "database user", "global", "session", "user"];

/// Reads all parameters.
pub async fn settings(client: &Client) -> Result<Vec<ServerParameter>, Error> {
    let query = "SELECT pg_catalog.lower(s.name), COALESCE(s.setting, ''), \
                 COALESCE(pg_catalog.current_setting(s.name, true), ''), COALESCE(s.unit, ''), s.vartype, s.context, \
                 s.source, COALESCE(s.sourcefile, ''), s.pending_restart FROM pg_catalog.pg_settings s";
    client.query_typed(query, &[]).await?.iter().map(live_of).collect()
}

fn live_of(row: &Row) -> Result<ServerParameter, Error> {
    Ok(ServerParameter {
        name: row.try_get(0)?,
        setting: row.try_get(1)?,
        shown: row.try_get(2)?,
        unit: row.try_get(3)?,
        kind: row.try_get(4)?,
        context: row.try_get(5)?,
        is_hidden: HIDING.contains(&row.try_get::<_, &str>(6)?),
        source: row.try_get(6)?,
        source_file: row.try_get(7)?,
        is_pending: row.try_get(8)?,
    })
}

/// Reads the recovery settings with these names, and the WAL receiver if one is running. Settings from other files than
/// `config_file` are the operator's.
pub async fn recovery_settings(
    client: &Client,
    names: &[&str],
    config_file: &str,
) -> Result<(BTreeMap<String, RecoverySetting>, Option<WalReceiver>), Error> {
    let query = "SELECT s.name, COALESCE(pg_catalog.current_setting(s.name, true), ''), s.context = 'postmaster', \
                 COALESCE(s.sourcefile, '') NOT IN ('', $2), NULL::json \
                 FROM pg_catalog.pg_settings s WHERE s.name = ANY ($1) \
                 UNION ALL SELECT NULL, '', false, false, pg_catalog.row_to_json(v) \
                 FROM pg_catalog.pg_stat_wal_receiver v";
    let rows = client.query_typed(query, &[(&names, Type::TEXT_ARRAY), (&config_file, Type::TEXT)]).await?;
    let (mut settings, mut receiver) = (BTreeMap::new(), None);
    for row in &rows {
        match row.try_get(0)? {
            Some(name) => {
                let setting = RecoverySetting {
                    value: row.try_get(1)?,
                    needs_restart: row.try_get(2)?,
                    is_operators: row.try_get(3)?,
                };
                settings.insert(name, setting);
            }
            None => receiver = row.try_get::<_, Option<Value>>(4)?.as_ref().map(receiver_of),
        }
    }
    Ok((settings, receiver))
}

/// When the server last loaded its configuration, in seconds since the epoch. The value changes with each reload.
pub async fn config_load_time(client: &Client) -> Result<f64, Error> {
    const QUERY: &str = "SELECT EXTRACT(epoch FROM pg_catalog.pg_conf_load_time())::float8";
    client.query_typed_one(QUERY, &[]).await?.try_get(0)
}

/// The replication slots of a server, with the facts that decide what may be done with them.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerSlots {
    /// The server is a standby.
    pub in_recovery: bool,
    /// The server version, for example 150018.
    pub version: u32,
    /// All slots except temporary ones.
    pub slots: Vec<SlotState>,
}

/// Reads the replication slots.
pub async fn slots(client: &Client) -> Result<ServerSlots, Error> {
    let query = format!(
        "SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.current_setting('server_version_num')::int4, {SLOTS}"
    );
    let row = client.query_typed_one(&query, &[]).await?;
    let version: i32 = row.try_get(1)?;
    Ok(ServerSlots {
        in_recovery: row.try_get(0)?,
        version: u32::try_from(version).unwrap_or_default(),
        slots: each(row.try_get(2)?, slot_of),
    })
}

/// The statistics of the archiver (`pg_stat_archiver`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiverStats {
    /// The number of archived segments since the last reset.
    pub archived: i64,
    /// The number of failed attempts since the last reset.
    pub failed: i64,
    /// When a segment was last archived, in seconds since the epoch.
    pub last_archived: Option<i64>,
    /// When an attempt last failed, in seconds since the epoch.
    pub last_failed: Option<i64>,
    /// The current end of the WAL; on a standby, the last replayed position.
    pub position: Lsn,
}

/// Reads the archiver's statistics. `None`: the server is a standby that does not archive.
pub async fn archiver(client: &Client) -> Result<Option<ArchiverStats>, Error> {
    const QUERY: &str = "SELECT s.archived_count, s.failed_count, EXTRACT(epoch FROM s.last_archived_time)::int8, \
                         EXTRACT(epoch FROM s.last_failed_time)::int8, \
                         CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn() \
                         ELSE pg_catalog.pg_current_wal_lsn() END::text FROM pg_catalog.pg_stat_archiver s \
                         WHERE NOT pg_catalog.pg_is_in_recovery() OR pg_catalog.current_setting('archive_mode') = 'always'";
    let rows = client.query_typed(QUERY, &[]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let position: Option<String> = row.try_get(4)?;
    Ok(Some(ArchiverStats {
        archived: row.try_get(0)?,
        failed: row.try_get(1)?,
        last_archived: row.try_get(2)?,
        last_failed: row.try_get(3)?,
        position: position.and_then(|text| text.parse().ok()).unwrap_or(Lsn::ZERO),
    }))
}

/// Reads the answer to `GET /server_health`, as an object with the names of its fields.
///
/// Left out are parameters that differ between members on purpose, and those that may contain secrets: commands,
/// connection strings, and settings of extensions.
pub async fn server_health(client: &Client) -> Result<Value, Error> {
    const QUERY: &str = "SELECT pg_catalog.json_build_object(\
         'xid_age', (SELECT pg_catalog.max(pg_catalog.age(d.datfrozenxid)) FROM pg_catalog.pg_database d), \
         'multixact_age', (SELECT pg_catalog.max(pg_catalog.mxid_age(d.datminmxid)) FROM pg_catalog.pg_database d), \
         'has_checksums', pg_catalog.current_setting('data_checksums') = 'on', \
         'logs_hints', pg_catalog.current_setting('wal_log_hints') = 'on', \
         'checksum_failures', \
           (SELECT COALESCE(pg_catalog.sum(b.checksum_failures), 0)::int8 FROM pg_catalog.pg_stat_database b), \
         'slots', (SELECT COALESCE(pg_catalog.json_agg(pg_catalog.json_build_object('name', s.slot_name, \
           'is_active', s.active, \
           'kept_bytes', GREATEST(pg_catalog.pg_wal_lsn_diff(w.lsn, s.restart_lsn), 0)::int8, \
           'segment', CASE WHEN NOT w.in_recovery THEN pg_catalog.pg_walfile_name(s.restart_lsn) END)), '[]'::json) \
           FROM pg_catalog.pg_replication_slots s WHERE s.restart_lsn IS NOT NULL), \
         'logical_slots', (SELECT COALESCE(pg_catalog.json_agg(pg_catalog.json_build_object('name', l.slot_name, \
           'is_active', l.active, 'is_temporary', l.temporary, 'is_failover', j -> 'failover', \
           'invalidation', COALESCE(j ->> 'invalidation_reason', \
             CASE WHEN j ->> 'conflicting' = 'true' THEN 'rows_removed' \
               WHEN j ->> 'wal_status' = 'lost' THEN 'wal_removed' END)) ORDER BY l.slot_name), '[]'::json) \
           FROM pg_catalog.pg_replication_slots l, pg_catalog.to_jsonb(l) j WHERE l.slot_type = 'logical'), \
         'free_slots', (SELECT GREATEST(pg_catalog.current_setting('max_replication_slots')::int4 \
           - pg_catalog.count(*), 0) FROM pg_catalog.pg_replication_slots), \
         'free_senders', (SELECT GREATEST(pg_catalog.current_setting('max_wal_senders')::int4 \
           - pg_catalog.count(*), 0) FROM pg_catalog.pg_stat_replication), \
         'awaited_slots', pg_catalog.current_setting('synchronized_standby_slots', true), \
         'syncs_slots', pg_catalog.current_setting('sync_replication_slots', true) = 'on' \
           AND pg_catalog.current_setting('hot_standby_feedback') = 'on', \
         'local_subscriptions', (SELECT COALESCE(pg_catalog.json_agg(pg_catalog.json_build_object('name', u.subname, \
           'database', e.datname) ORDER BY u.subname), '[]'::json) \
           FROM pg_catalog.pg_subscription u JOIN pg_catalog.pg_database e ON e.oid = u.subdbid \
           WHERE u.subenabled AND pg_catalog.lower(u.subsynccommit) IN ('local', 'off', 'false', 'no', '0')), \
         'stopped_subscriptions', ARRAY(SELECT pg_catalog.json_build_object('name', u.subname, 'database', e.datname) \
           FROM pg_catalog.pg_subscription u JOIN pg_catalog.pg_database e ON e.oid = u.subdbid \
           WHERE {is_stopped} ORDER BY u.subname), \
         'linked_databases', ARRAY(SELECT e.datname FROM pg_catalog.pg_database e WHERE e.oid IN ( \
           SELECT u.subdbid FROM pg_catalog.pg_subscription u WHERE u.subname ~ '^pgherd_' \
           UNION SELECT s.datoid FROM pg_catalog.pg_replication_slots s WHERE s.slot_name ~ '^pgherd_') ORDER BY 1), \
         'settings', (SELECT COALESCE(pg_catalog.json_object_agg(c.name, c.setting), '{}'::json) \
           FROM pg_catalog.pg_settings c WHERE c.source IN ('command line', 'configuration file') \
           AND c.name !~ '[.]|command$|conninfo|_file$|_directory$|_directories$|_dir$|^recovery_|_names$' \
           AND c.name NOT IN ('listen_addresses', 'port', 'cluster_name', 'log_filename', 'primary_slot_name', \
             'hot_standby_feedback', 'synchronized_standby_slots'))) \
         FROM (SELECT r.in_recovery, CASE WHEN r.in_recovery THEN pg_catalog.pg_last_wal_replay_lsn() \
           ELSE pg_catalog.pg_current_wal_lsn() END AS lsn \
           FROM (SELECT pg_catalog.pg_is_in_recovery() AS in_recovery) r) w";
    client.query_typed_one(&QUERY.replace("{is_stopped}", IS_STOPPED), &[]).await?.try_get(0)
}

/// Returns the access rules in force that let users in without a password, as lines of `pg_hba.conf`. Only a superuser
/// may ask.
pub async fn trusting_rules(client: &Client) -> Result<Vec<String>, Error> {
    const QUERY: &str = "SELECT DISTINCT pg_catalog.concat_ws(' ', r.type, pg_catalog.array_to_string(r.database, ','), \
         pg_catalog.array_to_string(r.user_name, ','), r.address, r.netmask, r.auth_method) \
         FROM pg_catalog.pg_hba_file_rules r WHERE r.auth_method = 'trust' \
         AND NOT coalesce(r.options && '{clientcert=verify-ca,clientcert=verify-full}', false) ORDER BY 1 LIMIT 20";
    client.query_typed(QUERY, &[]).await?.iter().map(|row| row.try_get(0)).collect()
}

/// Returns the parameters that `ALTER SYSTEM`, a role or a database sets: name, origin, and the statement that removes
/// it. The command line has priority over `ALTER SYSTEM`.
pub async fn overridden_parameters(client: &Client) -> Result<Vec<[String; 3]>, Error> {
    const QUERY: &str = "SELECT f.name, 'ALTER SYSTEM', \
           pg_catalog.format('ALTER SYSTEM RESET %s', f.name) \
         FROM pg_catalog.pg_file_settings f WHERE f.sourcefile LIKE '%/postgresql.auto.conf' AND f.name IS NOT NULL \
           AND f.name NOT IN (SELECT c.name FROM pg_catalog.pg_settings c WHERE c.source = 'command line') \
         UNION ALL SELECT name, target, pg_catalog.format('%s RESET %s', target, name) \
         FROM pg_catalog.pg_db_role_setting s LEFT JOIN pg_catalog.pg_roles r ON r.oid = s.setrole \
           LEFT JOIN pg_catalog.pg_database d ON d.oid = s.setdatabase, \
           pg_catalog.unnest(s.setconfig) item, pg_catalog.split_part(item, '=', 1) name, \
           pg_catalog.concat('ALTER ROLE ', COALESCE(pg_catalog.quote_ident(r.rolname), 'ALL'), \
             ' IN DATABASE ' || pg_catalog.quote_ident(d.datname)) target LIMIT 1000";
    let rows = client.query_typed(QUERY, &[]).await?;
    rows.iter().map(|row| Ok([row.try_get(0)?, row.try_get(1)?, row.try_get(2)?])).collect()
}

/// Returns the numbers of `ALTER SYSTEM` that the command line overrides, and that differ from the agent's.
pub async fn ignored_parameters(client: &Client) -> Result<BTreeMap<String, String>, Error> {
    const QUERY: &str = "SELECT s.name, f.setting FROM pg_catalog.pg_file_settings f \
           JOIN pg_catalog.pg_settings s ON s.name = pg_catalog.lower(f.name) \
         WHERE f.sourcefile LIKE '%/postgresql.auto.conf' AND s.source = 'command line' AND s.name LIKE 'max%' \
           AND NOT EXISTS (SELECT FROM pg_catalog.pg_file_settings own WHERE own.name = s.name \
             AND own.setting = f.setting AND own.sourcefile = pg_catalog.current_setting('config_file'))";
    client.query_typed(QUERY, &[]).await?.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).collect()
}

/// Returns a digest of `pg_hba.conf`, and its errors. With one, a reload ignores the file, and a start fails.
pub async fn access_file(client: &Client) -> Result<(String, Vec<String>), Error> {
    const QUERY: &str = "SELECT pg_catalog.encode(pg_catalog.sha256(\
           pg_catalog.pg_read_binary_file(pg_catalog.current_setting('hba_file'))), 'hex'), \
         ARRAY(SELECT pg_catalog.format('line %s: %s', r.line_number, r.error) FROM pg_catalog.pg_hba_file_rules r \
           WHERE r.error IS NOT NULL LIMIT 5)";
    let row = client.query_one(QUERY, &[]).await?;
    Ok((row.try_get(0)?, row.try_get(1)?))
}

/// The value and the file of each parameter, by its name.
pub type FileParameters = BTreeMap<String, (String, String)>;

/// Returns the parameters of `postgresql.conf` if the server has loaded it, and those in any file that it rejects.
pub async fn file_parameters(client: &Client) -> Result<(Option<BTreeMap<String, String>>, FileParameters), Error> {
    const IS_LOADED: &str = "SELECT WHERE pg_catalog.pg_conf_load_time() >= \
         (pg_catalog.pg_stat_file(pg_catalog.current_setting('config_file'))).modification";
    // A change that needs a restart has the same error as a wrong value, and a removed parameter has no value.
    const QUERY: &str = "SELECT pg_catalog.lower(f.name), f.setting, f.sourcefile, \
           f.sourcefile = pg_catalog.current_setting('config_file'), \
           f.error IS NOT NULL AND NOT EXISTS (SELECT FROM pg_catalog.pg_settings s \
             WHERE pg_catalog.lower(s.name) = pg_catalog.lower(f.name) AND s.context = 'postmaster') \
         FROM pg_catalog.pg_file_settings f \
         WHERE f.setting IS NOT NULL AND f.sourcefile IS NOT NULL AND f.name NOT LIKE '%conninfo' ORDER BY f.seqno";
    let (mut loaded, mut rejected) = (BTreeMap::new(), BTreeMap::new());
    for row in client.query_typed(QUERY, &[]).await? {
        let (name, value): (String, String) = (row.try_get(0)?, row.try_get(1)?);
        if row.try_get(4)? {
            rejected.insert(name.clone(), (value.clone(), row.try_get(2)?));
        }
        if row.try_get(3)? {
            loaded.insert(name, value);
        }
    }
    let is_loaded = !client.query_typed(IS_LOADED, &[]).await?.is_empty();
    Ok((is_loaded.then_some(loaded), rejected))
}

/// Returns the databases whose default collation has another version now. PostgreSQL records it from 15 on.
pub async fn changed_collations(client: &Client) -> Result<Vec<String>, Error> {
    const IS_RECORDED: &str = "SELECT WHERE pg_catalog.current_setting('server_version_num')::int >= 150000";
    const QUERY: &str = "SELECT d.datname::text FROM pg_catalog.pg_database d WHERE d.datallowconn \
         AND d.datcollversion <> pg_catalog.pg_database_collation_actual_version(d.oid) ORDER BY 1 LIMIT 20";
    if client.query_typed(IS_RECORDED, &[]).await?.is_empty() {
        return Ok(Vec::new());
    }
    client.query_typed(QUERY, &[]).await?.iter().map(|row| row.try_get(0)).collect()
}

/// Returns the databases that accept connections, without templates: a session in one would delay `CREATE DATABASE`.
pub async fn open_databases(client: &Client) -> Result<Vec<String>, Error> {
    const QUERY: &str = "SELECT datname::text FROM pg_catalog.pg_database \
         WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2";
    client.query_typed(QUERY, &[]).await?.iter().map(|row| row.try_get(0)).collect()
}

/// Whether an index of the session's database uses a collation that has another version than at its creation.
pub async fn has_changed_index_collation(client: &Client) -> Result<bool, Error> {
    // Without CASE, the server may load each of its hundreds of collations.
    const QUERY: &str = "SELECT FROM pg_catalog.pg_collation c WHERE c.collversion IS NOT NULL AND CASE \
         WHEN c.oid IN (SELECT DISTINCT pg_catalog.unnest(indcollation::oid[]) FROM pg_catalog.pg_index) \
         THEN c.collversion <> pg_catalog.pg_collation_actual_version(c.oid) END LIMIT 1";
    Ok(!client.query_typed(QUERY, &[]).await?.is_empty())
}

/// Returns those of the roles that have `NOLOGIN`, or a password that has expired.
pub async fn barred_roles(client: &Client, roles: &[String]) -> Result<Vec<String>, Error> {
    const QUERY: &str = "SELECT rolname::text FROM pg_catalog.pg_roles WHERE rolname::text = ANY ($1) \
         AND (NOT rolcanlogin OR rolvaliduntil < pg_catalog.now()) ORDER BY 1";
    client.query_typed(QUERY, &[(&roles, Type::TEXT_ARRAY)]).await?.iter().map(|row| row.try_get(0)).collect()
}

/// Returns those of PostgreSQL's own functions that the session's role may not execute, with their schema.
pub async fn forbidden_functions(client: &Client, signatures: &[&str]) -> Result<Vec<String>, Error> {
    const QUERY: &str = "SELECT 'pg_catalog.' || f FROM pg_catalog.unnest($1) f \
         WHERE NOT pg_catalog.has_function_privilege('pg_catalog.' || f, 'EXECUTE')";
    client.query_typed(QUERY, &[(&signatures, Type::TEXT_ARRAY)]).await?.iter().map(|row| row.try_get(0)).collect()
}

/// Runs a query whose result is one JSON value.
pub(crate) async fn json(client: &Client, query: &str) -> Result<Value, Error> {
    client.query_typed_one(query, &[]).await?.try_get(0)
}

/// Returns the size of all databases in bytes, and the locales of the C library that they use.
pub async fn databases(client: &Client) -> Result<(u64, Vec<String>), Error> {
    const QUERY: &str = "SELECT (SELECT pg_catalog.sum(pg_catalog.pg_database_size(d.oid))::int8 \
         FROM pg_catalog.pg_database d), ARRAY(SELECT d.datcollate::text FROM pg_catalog.pg_database d \
         UNION SELECT d.datctype::text FROM pg_catalog.pg_database d)";
    let row = client.query_one(QUERY, &[]).await?;
    Ok((row.try_get::<_, i64>(0)?.unsigned_abs(), row.try_get(1)?))
}

/// Returns the number of statements that clients run, without those of agents.
pub async fn running_statements(client: &Client) -> Result<u32, Error> {
    const QUERY: &str = "SELECT pg_catalog.count(*)::int4 FROM pg_catalog.pg_stat_activity \
         WHERE backend_type = 'client backend' AND state = 'active' AND application_name NOT LIKE 'Patroni%'";
    Ok(client.query_typed_one(QUERY, &[]).await?.try_get::<_, i32>(0)?.unsigned_abs())
}

/// Whether a standby streams from an upstream that has answered.
pub async fn is_receiving(client: &Client) -> Result<bool, Error> {
    const QUERY: &str = "SELECT FROM pg_catalog.pg_stat_wal_receiver v, pg_catalog.pg_stat_activity a \
         WHERE v.status = 'streaming' AND a.pid = v.pid \
         AND pg_catalog.lower(a.wait_event) IS DISTINCT FROM 'libpqwalreceiverconnect'";
    Ok(!client.query_typed(QUERY, &[]).await?.is_empty())
}

/// Terminates the sessions for which WAL replay waits, and returns their process IDs. PostgreSQL names only the holders
/// of a lock. For the other conflicts, all clients with an open transaction are terminated. `pg_blocking_pids` does
/// not know the startup process.
pub async fn end_replay_blockers(client: &Client) -> Result<Vec<i32>, Error> {
    let query = format!(
        "SELECT a.pid, pg_catalog.pg_terminate_backend(a.pid) \
         FROM ({HELD_REPLAY}) held, pg_catalog.pg_stat_get_activity(NULL) a \
         WHERE a.pid <> pg_catalog.pg_backend_pid() AND a.datid IS NOT NULL AND CASE held.wait_event_type \
           WHEN 'Lock' THEN a.pid IN (SELECT l.pid FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_locks wanted \
             USING (database, relation) WHERE l.granted AND wanted.pid = held.pid AND NOT wanted.granted) \
           ELSE a.pid IN (SELECT l.pid FROM pg_catalog.pg_locks l WHERE l.locktype = 'virtualxid') END"
    );
    client.query_typed(&query, &[]).await?.iter().map(|row| row.try_get(0)).collect()
}

/// Of the applications' TCP sessions that have at least this `age`, terminates those that have been `idle` for this
/// long. Returns the number of all of them. A session of Citus is idle between the two phases of a commit.
///
/// An idle session with an advisory lock is left out: the work that its lock guards may go on in another session.
pub async fn end_idle_clients(client: &Client, age: Duration, idle: Duration) -> Result<usize, Error> {
    const QUERY: &str = "SELECT CASE WHEN state = 'idle' AND state_change <= pg_catalog.now() - $2 * interval '1 s' \
           THEN pg_catalog.pg_terminate_backend(pid) END \
         FROM pg_catalog.pg_stat_get_activity(NULL) \
         WHERE backend_type = 'client backend' AND client_addr IS NOT NULL AND state <> 'disabled' \
           AND application_name !~ '^(Patroni|pgherd|pgBackRest|citus_)' \
           AND (state <> 'idle' OR pid NOT IN (SELECT l.pid FROM pg_catalog.pg_locks l \
             WHERE l.locktype = 'advisory' AND l.pid IS NOT NULL)) \
           AND backend_start <= pg_catalog.now() - $1 * interval '1 s'";
    let [age, idle] = [age, idle].map(|time| time.as_secs_f64());
    Ok(client.query_typed(QUERY, &[(&age, Type::FLOAT8), (&idle, Type::FLOAT8)]).await?.len())
}

/// Resumes paused WAL replay.
pub async fn resume_replay(client: &Client) -> Result<(), Error> {
    client.batch_execute("SELECT pg_catalog.pg_wal_replay_resume()").await
}

/// The process ID of the only process with this backend type, such as `startup` (replays WAL) or `walreceiver`.
pub async fn process(client: &Client, kind: &str) -> Result<Option<i32>, Error> {
    let query = "SELECT a.pid FROM pg_catalog.pg_stat_activity a WHERE a.backend_type = $1";
    client.query_typed(query, &[(&kind, Type::TEXT)]).await?.first().map(|row| row.try_get(0)).transpose()
}

/// Writes a commit record if commits wait for standbys. After a change of `synchronous_standby_names`, PostgreSQL
/// releases them only with a standby's next message. Without new WAL, that takes `wal_receiver_status_interval`.
pub async fn prompt_standbys(client: &Client) -> Result<(), Error> {
    const QUERY: &str = "SELECT pg_catalog.set_config('synchronous_commit', 'off', true), pg_catalog.txid_current() \
         WHERE NOT pg_catalog.pg_is_in_recovery() \
         AND EXISTS (SELECT FROM pg_catalog.pg_stat_activity a WHERE a.wait_event = 'SyncRep')";
    client.batch_execute(QUERY).await
}

/// The age in milliseconds of the oldest statement whose commit waits for standbys.
pub async fn commit_wait_ms(client: &Client) -> Result<Option<u64>, Error> {
    const QUERY: &str = "SELECT (EXTRACT(epoch FROM pg_catalog.now() - pg_catalog.min(a.query_start)) * 1000)::int8 \
         FROM pg_catalog.pg_stat_activity a WHERE a.wait_event = 'SyncRep'";
    let ms: Option<i64> = client.query_typed_one(QUERY, &[]).await?.try_get(0)?;
    Ok(ms.and_then(|ms| u64::try_from(ms).ok()))
}

/// Checks that the server answers.
pub async fn ping(client: &Client) -> Result<(), Error> {
    client.batch_execute("SELECT 1").await
}

/// The end of the WAL that a primary has flushed, or that a standby has replayed. The server reads no file for this.
pub async fn wal_position(client: &Client) -> Result<Lsn, Error> {
    const QUERY: &str = "SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn() \
                         ELSE pg_catalog.pg_current_wal_flush_lsn() END::text";
    let position: Option<String> = client.query_typed_one(QUERY, &[]).await?.try_get(0)?;
    Ok(position.and_then(|text| text.parse().ok()).unwrap_or(Lsn::ZERO))
}

/// The connected standbys, as `GET /patroni` shows them.
pub async fn replication(client: &Client) -> Result<Vec<Value>, Error> {
    let query = "SELECT pg_catalog.json_agg(pg_catalog.json_build_object('usename', w.usename, 'application_name', \
                 w.application_name, 'client_addr', w.client_addr, 'state', w.state, 'sync_state', w.sync_state, \
                 'sync_priority', w.sync_priority)) FROM pg_catalog.pg_stat_replication w";
    let rows: Option<Value> = client.query_typed_one(query, &[]).await?.try_get(0)?;
    Ok(match rows {
        Some(Value::Array(rows)) => rows,
        _ => Vec::new(),
    })
}
