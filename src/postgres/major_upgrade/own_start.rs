//! Starts the new version on an empty cluster with what this member has: its settings, access rules, certificates and
//! libraries. Only a start reads them all.

use std::collections::BTreeSet;
use std::path::Path;

use postgres_protocol::escape::escape_literal;
use tokio_util::sync::CancellationToken;

use crate::cluster::upgrade::{UpgradeObstacle, UpgradeOrder};
use crate::postgres::connection::{CONNECT_LIMIT, PgSession, describe};
use crate::postgres::installation::Installation;
use crate::postgres::isolated_server::IsolatedServer;
use crate::postgres::{PgError, blocking, restored_copy, version};

use super::conversion::ClusterProperties;
use super::{configuration, conversion, databases, failed, losses};

/// The libraries of a database's functions, except those of the extensions `$1`.
const LIBRARIES: &str = "SELECT DISTINCT probin FROM pg_proc p WHERE oid >= 16384 AND probin IS NOT NULL AND NOT EXISTS ( \
     SELECT FROM pg_depend JOIN pg_extension e ON (refclassid, refobjid) = ('pg_extension'::regclass, e.oid) \
     WHERE (classid, objid, deptype) = ('pg_proc'::regclass, p.oid, 'e') AND extname::text = ANY($1::text[]))";

/// What would keep the new version from running on this member. `with_libraries`: also loads those that the databases
/// use, which `pg_upgrade` does only on the leader.
///
/// # Errors
///
/// Fails if the running server does not answer, or if the empty cluster cannot be created.
pub async fn obstacles_of_member(
    installation: &Installation,
    order: &UpgradeOrder,
    (programs, with_libraries): (&Path, bool),
    cancel: &CancellationToken,
) -> Result<Vec<UpgradeObstacle>, PgError> {
    restored_copy::discard(installation).await?;
    let found = try_start(installation, order, (programs, with_libraries), cancel).await;
    let removed = restored_copy::discard(installation).await;
    let mut found = found.and_then(|found| removed.map(|()| found))?;
    found.extend(losses::shared_archive(installation, cancel).await?);
    Ok(found)
}

async fn try_start(
    installation: &Installation,
    order: &UpgradeOrder,
    (programs, with_libraries): (&Path, bool),
    cancel: &CancellationToken,
) -> Result<Vec<UpgradeObstacle>, PgError> {
    let session = installation.connect(&installation.superuser_params()).await?;
    let properties = ClusterProperties::read(&session).await?;
    let conversion = conversion(installation, programs, order.to * 10_000).await?;
    conversion.create(&properties, cancel).await?;
    let (old, new, to) = (conversion.old.clone(), conversion.new.clone(), conversion.to);
    let (settings, file) = (installation.config_file(), conversion.runtime_dir.join("member.conf"));
    let written = file.clone();
    blocking(move || {
        configuration::copy(&old, &new, to)?;
        configuration::write_settings(&settings, (&old, &new), to, &written)
    })
    .await?;
    let server = IsolatedServer::prepare(installation, conversion.new, false).await?.with_programs(programs);
    let (server, version) = (server.with_settings(&file), version::show(to));
    if let Err(why) = server.try_start(&properties.user, false, async |_| Ok(()), cancel).await? {
        let what = format!("PostgreSQL {version} does not start with this member's files: {why}");
        let solution = Some("change that so that both versions accept it, or install what is missing".to_owned());
        return Ok(vec![UpgradeObstacle { database: None, what, solution }]);
    }
    let libraries = if with_libraries { libraries(installation, &session, order).await? } else { BTreeSet::new() };
    if libraries.is_empty() {
        return Ok(Vec::new());
    }
    let load = async |session: Option<PgSession>| {
        let session = session.ok_or_else(|| PgError::Refused("the new server refuses the login".to_owned()))?;
        let mut missing = Vec::new();
        for (database, library) in libraries {
            if let Err(error) = session.batch_execute(&format!("LOAD {}", escape_literal(&library))).await {
                let what = format!("PostgreSQL {version} cannot load {library}: {}", describe(&error));
                let solution = Some("install it for this version on every member".to_owned());
                missing.push(UpgradeObstacle { database: Some(database), what, solution });
            }
        }
        Ok(missing)
    };
    server.try_start(&properties.user, true, load, cancel).await?.map_err(PgError::Refused)
}

/// Pairs of database and library.
async fn libraries(
    installation: &Installation,
    session: &PgSession,
    order: &UpgradeOrder,
) -> Result<BTreeSet<(String, String)>, PgError> {
    let mut found = BTreeSet::new();
    for database in databases(session).await? {
        let here = installation.connect_local(Some(&database), "pgherd", CONNECT_LIMIT).await?;
        let rows = here.query(LIBRARIES, &[&order.drop_extensions]).await.map_err(failed)?;
        found.extend(rows.iter().map(|row| (database.clone(), row.get(0))));
    }
    Ok(found)
}
