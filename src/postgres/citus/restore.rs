//! The statements for consistent points, and those that detach data from the other groups
//! ([`origin`](pgherd_cluster::citus::origin)).

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::escape_literal;

use super::authinfo::store_password;
use super::carried::{Carried, ORIGIN_HOLDER};
use super::termination::end_clients;
use super::{BEGIN, CitusSession, REGISTERING, STATEMENT_LIMIT, WORKERS_LIMIT};
use crate::PgError;
use crate::client::pgpass::ConnParams;
use crate::installation::Installation;
use pgherd_cluster::Timeline;
use pgherd_cluster::citus::NodeAddress;
use pgherd_cluster::citus::origin::{DETACHED, RestorePart};
use pgherd_cluster::restore::RestoreTarget;
use pgherd_config::backup::BACKUP_METHOD;
use pgherd_config::{BootstrapConfig, PostgresConfig};

/// How long a point waits for a lock, in milliseconds. Commits over several groups wait behind it.
const POINT_LOCK_MS: u32 = 500;

const ORIGIN_PREFIX: &str = "pgherd: ";

/// A write that changes nothing, and whose commit waits for the synchronous standbys. A point is not even flushed.
const DURABLE_WRITE: &str = "UPDATE pg_catalog.pg_dist_node_metadata SET metadata = metadata;";

/// The settings of an isolated server that has Citus, without its background work.
pub(crate) const IDLE_LIBRARY: [&str; 2] = ["shared_preload_libraries=citus", "max_worker_processes=0"];

/// Leaves one address for each group. A host in `pg_dist_poolinfo` would take the place of that in the row.
pub(super) const ONLY_PRIMARIES: &str = "DELETE FROM pg_catalog.pg_dist_poolinfo WHERE poolinfo LIKE '%host%' \
    OR nodeid IN (SELECT nodeid FROM pg_catalog.pg_dist_node WHERE noderole <> 'primary'); \
    DELETE FROM pg_catalog.pg_dist_node WHERE noderole <> 'primary';";

/// The agent registers the replicas again.
pub(super) fn detachment() -> String {
    format!(
        "{ONLY_PRIMARIES} \
         UPDATE pg_catalog.pg_dist_node SET nodename = nodename || '{DETACHED}' WHERE nodename NOT LIKE '%{DETACHED}';"
    )
}

/// The argument with which a server loads all libraries in these parameters except Citus.
pub(crate) fn without_library(parameters: &BTreeMap<String, String>) -> String {
    // The agent puts Citus first.
    let others = parameters.get("shared_preload_libraries").and_then(|all| all.split_once(','));
    format!("--shared_preload_libraries={}", others.unwrap_or_default().1)
}

/// Refuses data with these `settings` of a group for a member without one. Their tables would seem empty.
pub(crate) fn check_section(config: &PostgresConfig, settings: &BTreeMap<String, String>) -> Result<(), PgError> {
    const OF_EVERY_GROUP: &str = "citus.local_hostname";
    if !settings.contains_key(OF_EVERY_GROUP) || config.parameters.contains_key(OF_EVERY_GROUP) {
        return Ok(());
    }
    let why = "this backup is of one group of a Citus cluster, and the member has no section `citus`; see: pgherdctl \
               runbook all-hosts-lost";
    Err(PgError::Refused(why.to_owned()))
}

/// Detaches the data of a new group, unless they are this group's last state.
pub(crate) async fn detach_new(installation: &Installation, bootstrap: &BootstrapConfig) -> Result<(), PgError> {
    let point = bootstrap_point(bootstrap);
    if installation.config().citus.is_none() || (bootstrap.method == BACKUP_METHOD && point.is_none()) {
        return Ok(());
    }
    detach_copy(&installation.superuser_params(), point.as_deref(), true).await.map(drop)
}

/// The restore point at which a new group begins.
pub(crate) fn bootstrap_point(bootstrap: &BootstrapConfig) -> Option<String> {
    let section = bootstrap.section.get(BACKUP_METHOD).filter(|_| bootstrap.method == BACKUP_METHOD)?.as_object()?;
    if let Ok(RestoreTarget::Name(name)) = RestoreTarget::read(section) { Some(name) } else { None }
}

/// Detaches the copy of one group within the restore of all.
pub(crate) async fn detach_part(server: &ConnParams, part: &RestorePart) -> Result<(), PgError> {
    let groups = detach_copy(server, Some(&part.origin), false).await?;
    // A worker without metadata has no rows.
    if groups == part.groups || groups.is_empty() {
        return Ok(());
    }
    Err(PgError::Refused(format!("at that point, the cluster had other groups than now: {groups:?}")))
}

/// Detaches all databases of a server that has not loaded Citus. Returns the groups in their rows. Without
/// `is_elsewhere`, a database without workers stays as it is.
async fn detach_copy(server: &ConnParams, origin: Option<&str>, is_elsewhere: bool) -> Result<BTreeSet<u32>, PgError> {
    let mut groups = BTreeSet::new();
    CitusSession::open_with(server).await?.set_origin(origin, BEGIN).await?;
    for session in sessions_with_citus(server).await? {
        let query = "SELECT coalesce(json_agg(groupid), '[]') FROM pg_dist_node";
        groups.extend(session.json::<Vec<u32>>(STATEMENT_LIMIT, query).await?);
        if is_elsewhere || session.has_workers().await? {
            // The triggers would load the library.
            let statements = format!("{BEGIN}; SET LOCAL session_replication_role = replica; {} COMMIT", detachment());
            session.value(WORKERS_LIMIT, &statements).await?;
        }
    }
    Ok(groups)
}

/// Gives restored data the superuser's present password for the other groups. A constraint needs Citus for that.
pub(crate) async fn renew_login(
    installation: &Installation,
    server: &ConnParams,
    session: &tokio_postgres::Client,
) -> Result<(), PgError> {
    let config = installation.config();
    match config.superuser.password.as_ref().filter(|_| config.citus.is_some()) {
        Some(password) => store_password(installation, server, session, password).await,
        None => Ok(()),
    }
}

async fn sessions_with_citus(server: &ConnParams) -> Result<Vec<CitusSession>, PgError> {
    let mut sessions = Vec::new();
    for name in CitusSession::open_with(server).await?.databases().await? {
        let session = CitusSession::open_with(&ConnParams { dbname: Some(name), ..server.clone() }).await?;
        if session.has_extension().await? {
            sessions.push(session);
        }
    }
    Ok(sessions)
}

impl CitusSession {
    /// Keeps transactions over several groups from committing in this database, until the session ends.
    pub async fn hold_commits(&self) -> Result<(), PgError> {
        let statements = format!(
            "BEGIN; SET LOCAL lock_timeout = {POINT_LOCK_MS}; SET LOCAL idle_in_transaction_session_timeout = {}; \
             LOCK pg_dist_partition, pg_dist_transaction IN EXCLUSIVE MODE",
            STATEMENT_LIMIT.as_millis()
        );
        self.value(STATEMENT_LIMIT, &statements).await.map(drop)
    }

    /// Creates a restore point in all groups, between the transactions of this database. A route cancels it.
    pub async fn create_point(&self, name: &str) -> Result<(), PgError> {
        self.execute(&format!("SET application_name = '{REGISTERING}'; SET lock_timeout = {POINT_LOCK_MS}")).await?;
        let call = format!("SELECT citus_create_restore_point({})", escape_literal(name));
        self.value(STATEMENT_LIMIT, &call).await.map(drop)
    }

    /// Returns when the points of a group would survive its failover.
    pub async fn secure_points(&self, group: u32, primary: &NodeAddress) -> Result<(), PgError> {
        self.run_on(group, primary, Carried::Block(DURABLE_WRITE)).await.map(drop)
    }

    /// Creates a restore point in one group, and lets it be archived. Returns its timeline.
    pub async fn create_own_point(&self, group: u32, primary: &NodeAddress, name: &str) -> Result<Timeline, PgError> {
        let create = format!("PERFORM pg_create_restore_point({});", escape_literal(name));
        self.run_on(group, primary, Carried::Block(&create)).await?;
        let segment = self.run_on(group, primary, Carried::SwitchWal).await?;
        let timeline = u32::from_str_radix(segment.get(..8).unwrap_or_default(), 16);
        timeline.map(Timeline).map_err(|_| PgError::Query(format!("unexpected name of a WAL segment: {segment}")))
    }

    /// The origin of a group's data. Fails if the server is no primary.
    pub async fn origin(&self, group: u32, primary: &NodeAddress) -> Result<Option<String>, PgError> {
        read_origin(&self.run_on(group, primary, Carried::Origin).await?)
    }

    /// The same for this server.
    pub async fn own_origin(&self) -> Result<Option<String>, PgError> {
        read_origin(&self.value(STATEMENT_LIMIT, &Carried::Origin.text()).await?.unwrap_or_default())
    }

    /// Notes the origin of this server's data, also on its synchronous standbys.
    pub async fn change_origin(&self, origin: Option<&str>) -> Result<(), PgError> {
        self.set_origin(origin, "BEGIN").await
    }

    async fn set_origin(&self, origin: Option<&str>, begin: &str) -> Result<(), PgError> {
        let comment = origin.map_or_else(|| "NULL".to_owned(), |it| escape_literal(&format!("{ORIGIN_PREFIX}{it}")));
        let statements = format!("{begin}; COMMENT ON TABLESPACE {ORIGIN_HOLDER} IS {comment}; COMMIT");
        self.value(STATEMENT_LIMIT, &statements).await.map(drop)
    }

    /// Detaches this database in a running group. Its clients are ended before, because they may hold locks, and after,
    /// because they keep their connections to other groups.
    pub async fn detach(&self, group: u32, primary: &NodeAddress) -> Result<(), PgError> {
        let rename = format!("LOCK pg_dist_node IN SHARE ROW EXCLUSIVE MODE; {}", detachment());
        // The function waits for one session after the other, so all are told first.
        for statement in [end_clients(0), rename, end_clients(0), end_clients(2000)] {
            self.run_on(group, primary, Carried::Block(&statement)).await?;
        }
        Ok(())
    }
}

/// A statement that fails if the database is detached.
pub(super) fn unless_detached() -> String {
    format!(
        "DO $$ BEGIN IF EXISTS (SELECT FROM pg_dist_node WHERE noderole = 'primary' AND nodename LIKE '%{DETACHED}') \
         THEN RAISE 'the coordinator is detached from the groups'; END IF; END $$"
    )
}

fn read_origin(answer: &str) -> Result<Option<String>, PgError> {
    match super::parse::<(bool, Option<String>)>(answer)? {
        (true, _) => Err(PgError::Refused("its leader is not promoted yet".to_owned())),
        (false, comment) => Ok(comment.and_then(|it| it.strip_prefix(ORIGIN_PREFIX).map(str::to_owned))),
    }
}
