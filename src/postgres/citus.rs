//! The statements for Citus. Other servers are asked through Citus's own connections: an answer proves that the
//! statements of clients arrive there, and the agent needs no further login.

use std::collections::BTreeMap;
use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::SimpleQueryMessage;

use super::PgError;
use super::client::connection::{self, CONNECT_LIMIT, PgSession};
use super::client::passwords;
use super::client::pgpass::{ConnParams, escape_value};
use super::installation::Installation;
use pgherd_cluster::Upstream;
use pgherd_cluster::citus::{COORDINATOR, CitusMetadata, DistNode, NodeAddress, NodeAnswer};

pub mod authinfo;
mod carried;
pub mod logins;
pub mod recovery;
pub(super) mod restore;
mod shards;
mod termination;

use carried::{Carried, DIGEST};

const APPLICATION: &str = "pgherd citus";

/// The name of a session while it adds or removes rows. A route cancels it, because it locks `pg_dist_node`.
const REGISTERING: &str = "pgherd citus register";

/// Time limit of a usual statement. It includes a connection to another server, which may take 2 s.
const STATEMENT_LIMIT: Duration = Duration::from_secs(4);

/// Time limit for a statement that waits for all workers, or for locks on shards.
const WORKERS_LIMIT: Duration = Duration::from_secs(30);

/// Time limit for creating a database, and for giving all tables to a new worker.
const SETUP_LIMIT: Duration = Duration::from_secs(600);

/// How much longer than the server the agent waits.
const ANSWER_MARGIN: Duration = Duration::from_secs(1);

/// How long `citus_update_node` waits for the sessions that write to the group, before they are ended.
const ROUTE_COOLDOWN: Duration = Duration::from_secs(1);

/// A pause first tries to get the locks within these times, in milliseconds. They are below the usual
/// `deadlock_timeout`, so that no client is chosen as the victim of a deadlock with it.
const LOCK_TRIES_MS: [u64; 3] = [200, 400, 800];

/// The settings of the operator must not change what the agent's statements do.
const SESSION_SETTINGS: &str = "SET client_min_messages = error; SET citus.node_connection_timeout = 2000; \
    SET default_transaction_read_only = off; SET idle_in_transaction_session_timeout = '1min'";

/// A change that the rules would make again does not wait for standbys.
const BEGIN: &str = "BEGIN; SET LOCAL synchronous_commit = local";

/// Host and port as two arguments of a function.
fn arguments(address: &NodeAddress) -> String {
    format!("{}, {}", escape_literal(&address.host), address.port)
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T, PgError> {
    serde_json::from_str(json).map_err(|error| PgError::Query(format!("unexpected answer of Citus: {error}")))
}

/// Creates the configured databases and the extension in them, where they are missing. With the extension, the
/// superuser's login for the other groups is stored, as Patroni does.
pub async fn create_databases(installation: &Installation) -> Result<(), PgError> {
    let config = installation.config();
    for name in config.citus.iter().flat_map(|citus| &citus.databases) {
        let session = CitusSession::open(installation, &config.database).await?;
        let exists = format!("SELECT 1 FROM pg_database WHERE datname = {}", escape_literal(name));
        if session.value(STATEMENT_LIMIT, &exists).await?.is_none() {
            session.execute("SET synchronous_commit = local").await?;
            session.value(SETUP_LIMIT, &format!("CREATE DATABASE {}", escape_identifier(name))).await?;
        }
        let session = CitusSession::open(installation, name).await?;
        if session.has_extension().await? {
            continue;
        }
        let superuser = &config.superuser;
        let password = superuser.password.as_ref().map(|password| ("password", password.reveal()));
        let files =
            ["sslcert", "sslkey"].into_iter().filter_map(|key| Some((key, superuser.options.get(key)?.as_str())));
        let login = password.into_iter().chain(files).map(|(key, value)| format!("{key}={}", escape_value(value)));
        let login = login.collect::<Vec<_>>().join(" ");
        passwords::silence(&session.connection).await?;
        session.value(SETUP_LIMIT, &format!("{BEGIN}; CREATE EXTENSION citus")).await?;
        if !login.is_empty() {
            let row = format!("0, current_user, {}", escape_literal(&login));
            session.execute(&format!("INSERT INTO pg_dist_authinfo VALUES ({row})")).await?;
        }
        session.execute("COMMIT").await?;
        tracing::info!("the extension citus is created in database {name}");
    }
    Ok(())
}

/// A connection of the superuser to a database with Citus. After an error, it may be in a failed transaction, so the
/// caller drops it.
pub struct CitusSession {
    connection: PgSession,
    /// For a second connection to the same database.
    params: ConnParams,
    /// Set when the standbys were seen to have the records of commits from before this session.
    has_replicated_records: tokio::sync::OnceCell<()>,
}

impl CitusSession {
    /// Connects to the local server.
    pub async fn open(installation: &Installation, database: &str) -> Result<Self, PgError> {
        let params = ConnParams { dbname: Some(database.to_owned()), ..installation.superuser_params() };
        Self::prepare(installation.connect_local(Some(database), APPLICATION, CONNECT_LIMIT).await?, params).await
    }

    /// Connects to another member of this group.
    pub async fn open_at(installation: &Installation, member: &Upstream, database: &str) -> Result<Self, PgError> {
        let config = installation.config();
        let params =
            ConnParams { dbname: Some(database.to_owned()), ..ConnParams::to(member, &config.superuser, &config) };
        Self::open_with(&params).await
    }

    async fn open_with(params: &ConnParams) -> Result<Self, PgError> {
        Self::prepare(connection::open(params, APPLICATION, CONNECT_LIMIT).await?, params.clone()).await
    }

    async fn prepare(connection: PgSession, params: ConnParams) -> Result<Self, PgError> {
        let session = Self { connection, params, has_replicated_records: tokio::sync::OnceCell::new() };
        session.execute(SESSION_SETTINGS).await?;
        Ok(session)
    }

    /// Whether the server has ended the connection.
    pub fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }

    /// Returns the first column of the last row.
    async fn send(&self, limit: Duration, statements: &str) -> Result<Option<String>, PgError> {
        let answer = timeout(limit + ANSWER_MARGIN, self.connection.simple_query(statements)).await;
        let answer = answer.map_err(|_| PgError::Timeout(limit, "a statement for Citus".to_owned()))?;
        let messages = answer.map_err(|error| PgError::Refused(connection::describe(&error)))?;
        let last =
            messages.iter().rev().find_map(|it| if let SimpleQueryMessage::Row(row) = it { Some(row) } else { None });
        Ok(last.and_then(|row| row.get(0)).map(str::to_owned))
    }

    /// For statements that wait for nothing.
    async fn execute(&self, statements: &str) -> Result<(), PgError> {
        self.send(STATEMENT_LIMIT, statements).await.map(drop)
    }

    /// Like [`Self::send`], and the server keeps the limit, too: it would not notice that the agent has given up.
    async fn value(&self, limit: Duration, statements: &str) -> Result<Option<String>, PgError> {
        self.execute(&format!("SET statement_timeout = {}", limit.as_millis())).await?;
        self.send(limit, statements).await
    }

    async fn json<T: DeserializeOwned>(&self, limit: Duration, query: &str) -> Result<T, PgError> {
        parse(self.value(limit, query).await?.as_deref().unwrap_or("null"))
    }

    /// The databases of this server that may have the extension, also those that the section `citus` does not name.
    pub async fn databases(&self) -> Result<Vec<String>, PgError> {
        self.json(STATEMENT_LIMIT, &format!("SELECT json_agg(datname) FROM ({}) names", authinfo::DATABASES)).await
    }

    async fn has_extension(&self) -> Result<bool, PgError> {
        Ok(self.value(STATEMENT_LIMIT, authinfo::EXTENSION).await?.is_some())
    }

    /// Reads `pg_dist_node`.
    pub async fn metadata(&self) -> Result<CitusMetadata, PgError> {
        let row = "json_build_object('id', nodeid, 'group', groupid, 'address', json_build_object('host', nodename, \
                   'port', nodeport), 'is_primary', noderole = 'primary', 'has_metadata', hasmetadata AND isactive, \
                   'is_synced', metadatasynced)";
        let query = format!(
            "SELECT json_build_object('version', split_part(citus_version(), ' ', 2), 'nodes', \
             (SELECT coalesce(json_agg({row} ORDER BY nodeid), '[]') FROM pg_dist_node WHERE nodecluster = 'default'), \
             'digest', {DIGEST}, 'conninfo', coalesce(current_setting('citus.node_conninfo', true), ''), \
             'pools', (SELECT coalesce(json_object_agg(groupid, poolinfo), '{{}}') FROM pg_dist_poolinfo \
             JOIN pg_dist_node USING (nodeid) WHERE noderole = 'primary' AND groupid > {COORDINATOR} \
             AND poolinfo <> ''))"
        );
        self.json(STATEMENT_LIMIT, &query).await
    }

    /// Asks the primary of a group, or another of its servers. For the coordinator, this server answers.
    pub async fn ask(&self, group: u32, address: &NodeAddress) -> Result<NodeAnswer, PgError> {
        parse(&self.run_on(group, address, Carried::Question(group)).await?)
    }

    /// Runs one statement there. Returns its only value.
    async fn run_on(&self, group: u32, address: &NodeAddress, statement: Carried<'_>) -> Result<String, PgError> {
        if group == COORDINATOR {
            return Ok(self.value(STATEMENT_LIMIT, &statement.text()).await?.unwrap_or_default());
        }
        if address.is_detached() {
            return Err(PgError::Refused("it is detached".to_owned()));
        }
        let query = format!("SELECT json_build_array(success, result) FROM {}", statement.sent_to(address));
        match self.json::<(bool, String)>(STATEMENT_LIMIT, &query).await? {
            (true, answer) => Ok(answer),
            (false, why) => Err(PgError::Refused(why.trim().to_owned())),
        }
    }

    /// Gives rows new addresses in one transaction, and commits it.
    ///
    /// With `by_update`, that needs no lock on a shard. `citus_update_node` waits for all sessions that write to the
    /// group, and those that wait for a lost host do not end when they are terminated.
    pub async fn route(&self, moves: &[(i32, NodeAddress)], by_update: bool) -> Result<(), PgError> {
        self.lock_rows().await?;
        self.execute(&restore::unless_detached()).await?;
        self.attach(moves, by_update).await
    }

    /// Begins a transaction during which the database is not detached.
    pub async fn lock_rows(&self) -> Result<(), PgError> {
        let cancel = format!(
            "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE application_name = '{REGISTERING}' \
             AND datname = current_database()"
        );
        self.value(STATEMENT_LIMIT, &format!("{BEGIN}; {cancel}; LOCK pg_dist_node IN ROW EXCLUSIVE MODE"))
            .await
            .map(drop)
    }

    /// Like [`Self::route`], in that transaction, and also for detached rows.
    pub async fn attach(&self, moves: &[(i32, NodeAddress)], by_update: bool) -> Result<(), PgError> {
        let statement = |(id, address): &(i32, NodeAddress)| match by_update {
            true => {
                format!("UPDATE pg_dist_node SET (nodename, nodeport) = ({}) WHERE nodeid = {id};", arguments(address))
            }
            false => format!("SELECT citus_update_node({id}, {});", arguments(address)),
        };
        let statements = format!("{} COMMIT", String::from_iter(moves.iter().map(statement)));
        match by_update {
            true => self.value(STATEMENT_LIMIT, &statements).await.map(drop),
            false => self.force(ROUTE_COOLDOWN, WORKERS_LIMIT, &statements).await,
        }
    }

    /// Makes Citus send `pg_dist_node` to the workers. It does so only after a change of a row by its own function.
    pub async fn announce(&self, row: &DistNode) -> Result<(), PgError> {
        let change = |address: &NodeAddress| format!("SELECT citus_update_node({}, {})", row.id, arguments(address));
        // A route may have changed the row since it was read. The lock keeps the next one out.
        let is_same = format!(
            "{BEGIN}; SET LOCAL lock_timeout = 100; LOCK pg_dist_node IN ROW EXCLUSIVE MODE; \
             SELECT 1 FROM pg_dist_node WHERE nodeid = {} AND (nodename, nodeport) = ({})",
            row.id,
            arguments(&row.address)
        );
        let statements = match self.value(STATEMENT_LIMIT, &is_same).await? {
            Some(_) => format!("{}; {}; COMMIT", change(&row.address.demoted()), change(&row.address)),
            None => "ROLLBACK".to_owned(),
        };
        self.value(STATEMENT_LIMIT, &statements).await.map(drop)
    }

    async fn change_rows(&self, limit: Duration, call: &str) -> Result<(), PgError> {
        self.execute(&format!("SET application_name = '{REGISTERING}'; SET lock_timeout = 1000")).await?;
        self.value(limit, &format!("SELECT {call}")).await?;
        self.execute(&format!("SET application_name = '{APPLICATION}'; SET lock_timeout = 0")).await
    }

    /// Adds a row. A new worker gets the definitions of all tables, and no shards.
    pub async fn add(&self, group: u32, address: &NodeAddress, is_primary: bool) -> Result<(), PgError> {
        let address = arguments(address);
        let (limit, call) = match (group, is_primary) {
            (COORDINATOR, true) => {
                (WORKERS_LIMIT, format!("citus_set_coordinator_host({address}, 'primary', 'default')"))
            }
            (_, true) => (SETUP_LIMIT, format!("citus_add_node({address}, {group}, 'primary', 'default')")),
            (_, false) => (WORKERS_LIMIT, format!("citus_add_node({address}, {group}, 'secondary', 'default')")),
        };
        self.change_rows(limit, &call).await
    }

    /// Removes a row. Citus refuses that for a primary with shards.
    pub async fn remove(&self, address: &NodeAddress) -> Result<(), PgError> {
        self.change_rows(WORKERS_LIMIT, &format!("citus_remove_node({})", arguments(address))).await
    }

    /// Opens a transaction in which writes to the shards of a primary row wait. Running ones get `cooldown`; then their
    /// sessions are ended. If the agent hangs, the server ends the pause after `limit`.
    pub async fn pause(&self, row: i32, cooldown: Duration, limit: Duration) -> Result<(), PgError> {
        self.execute(&restore::unless_detached()).await?;
        let end = Instant::now() + cooldown;
        let begin = format!("{BEGIN}; SET LOCAL idle_in_transaction_session_timeout = {}", limit.as_millis().max(1));
        for ms in LOCK_TRIES_MS.into_iter().take_while(|ms| Instant::now() + Duration::from_millis(*ms) < end) {
            let attempt = format!("{begin}; SET LOCAL lock_timeout = {ms}; SELECT citus_pause_node_within_txn({row})");
            if self.value(Duration::from_millis(ms), &attempt).await.is_ok() {
                return self.execute("SET LOCAL lock_timeout = 0").await;
            }
            self.execute("ROLLBACK").await?;
        }
        let left = end.saturating_duration_since(Instant::now());
        self.force(left, left + STATEMENT_LIMIT, &format!("{begin}; SELECT citus_pause_node_within_txn({row})")).await
    }

    /// Ends a pause. A commit would make the deletions of [`Self::hold_recovery`] last.
    pub async fn resume(&self) -> Result<(), PgError> {
        self.execute("ROLLBACK").await
    }

    /// Waits at most `limit` for the statements that run now, except for those that wait for a lock.
    pub async fn wait_for_statements(&self, limit: Duration) -> Result<(), PgError> {
        let end = Instant::now() + limit;
        let now =
            self.value(STATEMENT_LIMIT, "SELECT extract(epoch FROM clock_timestamp())").await?.unwrap_or_default();
        let running = format!(
            "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend' \
             AND state = 'active' AND wait_event_type IS DISTINCT FROM 'Lock' AND application_name <> '{APPLICATION}' \
             AND query_start < to_timestamp({}) LIMIT 1",
            escape_literal(&now)
        );
        while Instant::now() < end && self.send(STATEMENT_LIMIT, &running).await?.is_some() {
            sleep(limit / 100).await;
        }
        Ok(())
    }

    /// The number of shards in each group that has any.
    pub async fn shard_counts(&self) -> Result<BTreeMap<u32, u64>, PgError> {
        let counts = format!("SELECT groupid, count(*) FROM {} GROUP BY 1", carried::PLACEMENTS);
        self.json(
            STATEMENT_LIMIT,
            &format!("SELECT coalesce(json_object_agg(groupid, count), '{{}}') FROM ({counts}) c"),
        )
        .await
    }
}
