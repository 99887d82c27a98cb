//! Starts the new version on an empty cluster with what this member has: its settings, access rules, certificates and
//! libraries. Only a start, a login and a standby that follows read them all.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use tokio_util::sync::CancellationToken;

use crate::client::connection::{PgSession, describe};
use crate::installation::Installation;
use crate::staging::isolated_server::IsolatedServer;
use crate::staging::staged_copy;
use crate::{PgError, blocking, version};
use pgherd_cluster::upgrade::{UpgradeObstacle, UpgradeOrder};

use super::conversion::{ClusterProperties, Conversion};
use super::{configuration, conversion, databases, failed, losses};

/// The libraries of a database's functions, except those of the extensions `$1`.
const LIBRARIES: &str = "SELECT DISTINCT probin FROM pg_proc p WHERE oid >= 16384 AND probin IS NOT NULL AND NOT EXISTS ( \
     SELECT FROM pg_depend JOIN pg_extension e ON (refclassid, refobjid) = ('pg_extension'::regclass, e.oid) \
     WHERE (classid, objid, deptype) = ('pg_proc'::regclass, p.oid, 'e') AND extname::text = ANY($1::text[]))";

/// The libraries that the settings of a role or a database load at the login, and the statements that end that.
const SESSION_LIBRARIES: &str = "
    SELECT CASE WHEN name = 'local_preload_libraries' AND strpos(library, '/') = 0 THEN '$libdir/plugins/' ELSE '' END || library,
           format('ALTER ROLE %s%s RESET %s', coalesce(nullif(setrole, 0)::regrole::text, 'ALL'),
                  (SELECT format(' IN DATABASE %I', datname) FROM pg_database WHERE oid = setdatabase), name)
      FROM pg_db_role_setting, unnest(setconfig) setting, split_part(setting, '=', 1) name,
           unnest(string_to_array(substr(setting, length(name) + 2), ',')) item, btrim(item, ' \"') library
     WHERE name IN ('session_preload_libraries', 'local_preload_libraries') AND library <> ''";

/// One setting of each option that columns have. A minor release may give its own to every new column.
const COLUMN_OPTIONS: &str = "SELECT format('%I = %L', option_name, min(option_value)) \
     FROM pg_attribute JOIN pg_class c ON c.oid = attrelid, pg_options_to_table(attoptions) \
     WHERE attrelid >= 16384 AND NOT attisdropped AND relkind IN ('r', 'p', 'm', 'f', 'v') AND relpersistence <> 't' \
     GROUP BY option_name";

const HAS_REPLAYED: &str = "SELECT WHERE pg_last_wal_replay_lsn() >= $1::text::pg_lsn";

/// How long a standby that accepts logins may take to replay one record.
const REPLAY_LIMIT: Duration = Duration::from_secs(15);
const REPLAY_POLL: Duration = Duration::from_millis(50);

/// A library that the cluster needs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Library {
    /// The database whose functions are in it.
    database: Option<String>,
    name: String,
    /// The statement after which it is not needed.
    reset: Option<String>,
}

/// What would keep the new version from running on this member. `with_libraries`: also loads those of the databases'
/// functions, which `pg_upgrade` does only on the leader.
///
/// # Errors
///
/// Fails if the running server does not answer, or if the empty cluster cannot be created.
pub async fn obstacles_of_member(
    installation: &Installation,
    order: &UpgradeOrder,
    programs: &Path,
    with_libraries: bool,
    cancel: &CancellationToken,
) -> Result<Vec<UpgradeObstacle>, PgError> {
    staged_copy::discard(installation).await?;
    let found = try_start(installation, order, programs, with_libraries, cancel).await;
    let removed = staged_copy::discard(installation).await;
    let mut found = found.and_then(|found| removed.map(|()| found))?;
    found.extend(losses::shared_archive(installation, cancel).await?);
    Ok(found)
}

async fn try_start(
    installation: &Installation,
    order: &UpgradeOrder,
    programs: &Path,
    with_libraries: bool,
    cancel: &CancellationToken,
) -> Result<Vec<UpgradeObstacle>, PgError> {
    let session = installation.connect_unlimited(None).await?;
    let properties = ClusterProperties::read(&session).await?;
    let conversion = conversion(installation, programs, order.to * 10_000).await?;
    conversion.create(&properties, cancel).await?;
    let (old, new, to) = (conversion.old.clone(), conversion.new.clone(), conversion.to);
    let (settings, file) = (installation.config_file(), conversion.runtime_dir.join("member.conf"));
    let (written, program) = (file.clone(), installation.program_parameters(Some(programs)));
    blocking(move || {
        configuration::copy(&old, &new, to, &program)?;
        configuration::write_settings(&settings, (&old, &new), to, &program, &written)
    })
    .await?;
    let server = async |data_dir| {
        let server = IsolatedServer::prepare(installation, data_dir, false).await?;
        Ok::<_, PgError>(server.with_programs(programs).with_settings(&file))
    };
    let obstacle = |what: &str, why: String| UpgradeObstacle {
        database: None,
        what: format!("PostgreSQL {} {what} with this member's files: {why}", version::show(to)),
        solution: Some("change that so that both versions accept it, or install what is missing".to_owned()),
    };
    let (primary, user) = (server(conversion.new.clone()).await?, properties.user.as_str());
    // The new cluster has no passwords, so the access rules may refuse the login.
    if let Err(why) = primary.try_start(user, false, async |_| Ok(Some(())), cancel).await? {
        return Ok(vec![obstacle("does not start", why)]);
    }
    let standby = server(standby_data(conversion).await?).await?.following(&primary, user);
    let mut libraries = session_libraries(&session).await?;
    if with_libraries {
        libraries.extend(function_libraries(installation, &session, order).await?);
    }
    let options = column_options(installation, &session).await?;
    let ask = async |login: Result<PgSession, PgError>| {
        let session = match login {
            Ok(session) => session,
            Err(error) => return Ok(Some(vec![obstacle("accepts no login", error.to_string())])),
        };
        let mut found = missing_libraries(&session, libraries, to).await;
        found.extend(unknown_options(&session, options, to).await);
        let followed = standby.try_start(user, true, async |login| follow(&session, &login?).await, cancel).await?;
        found.extend(followed.err().map(|why| obstacle("does not follow as a standby", why)));
        Ok(Some(found))
    };
    primary.try_start(user, true, ask, cancel).await?.map_err(PgError::Refused)
}

/// Copies the new cluster, with the operator's files. Returns the directory, which is discarded with the original.
async fn standby_data(conversion: Conversion<'_>) -> Result<PathBuf, PgError> {
    let program = conversion.installation.program_parameters(Some(&conversion.programs));
    let Conversion { old, new, to, .. } = conversion;
    blocking(move || {
        let standby = staged_copy::upgraded_copy(&new);
        configuration::copy_for_standby(&new, &standby)?;
        configuration::copy(&old, &standby, to, &program).map(|()| standby)
    })
    .await
}

/// Writes WAL, and waits until the standby has replayed it. `None`: it has not.
async fn follow(primary: &PgSession, standby: &PgSession) -> Result<Option<()>, PgError> {
    primary.batch_execute("CHECKPOINT").await.map_err(failed)?;
    let end: String = primary.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]).await.map_err(failed)?.get(0);
    let replayed = async {
        while standby.query_opt(HAS_REPLAYED, &[&end]).await.map_err(failed)?.is_none() {
            tokio::time::sleep(REPLAY_POLL).await;
        }
        Ok(())
    };
    tokio::time::timeout(REPLAY_LIMIT, replayed).await.ok().transpose()
}

async fn missing_libraries(session: &PgSession, libraries: BTreeSet<Library>, to: u32) -> Vec<UpgradeObstacle> {
    let mut missing = Vec::new();
    for Library { database, name, reset } in libraries {
        if let Err(error) = session.batch_execute(&format!("LOAD {}", escape_literal(&name))).await {
            let what = format!("PostgreSQL {} cannot load {name}: {}", version::show(to), describe(&error));
            let reset = reset.map(|statement| format!(", or {statement}")).unwrap_or_default();
            let solution = Some(format!("install it for this version on every member{reset}"));
            missing.push(UpgradeObstacle { database, what, solution });
        }
    }
    missing
}

/// Each database with a setting of [`COLUMN_OPTIONS`].
async fn column_options(installation: &Installation, session: &PgSession) -> Result<Vec<(String, String)>, PgError> {
    let mut found = Vec::new();
    for database in databases(session).await? {
        let rows =
            installation.connect_unlimited(Some(&database)).await?.query(COLUMN_OPTIONS, &[]).await.map_err(failed)?;
        found.extend(rows.iter().map(|row| (database.clone(), row.get(0))));
    }
    Ok(found)
}

async fn unknown_options(session: &PgSession, options: Vec<(String, String)>, to: u32) -> Vec<UpgradeObstacle> {
    let (mut unknown, version) = (Vec::new(), version::show(to));
    for (database, option) in options {
        let trial = format!("CREATE TEMP TABLE t (c int) ON COMMIT DROP; ALTER TABLE t ALTER c SET ({option})");
        if let Err(error) = session.batch_execute(&trial).await {
            let what = format!("PostgreSQL {version} refuses an option that columns have: {}", describe(&error));
            let solution =
                format!("install a minor release of {version} that is at least as recent as the running one");
            unknown.push(UpgradeObstacle { database: Some(database), what, solution: Some(solution) });
        }
    }
    unknown
}

async fn session_libraries(session: &PgSession) -> Result<BTreeSet<Library>, PgError> {
    let rows = session.query(SESSION_LIBRARIES, &[]).await.map_err(failed)?;
    Ok(rows.iter().map(|row| Library { database: None, name: row.get(0), reset: row.get(1) }).collect())
}

async fn function_libraries(
    installation: &Installation,
    session: &PgSession,
    order: &UpgradeOrder,
) -> Result<BTreeSet<Library>, PgError> {
    let mut found = BTreeSet::new();
    for database in databases(session).await? {
        let here = installation.connect_unlimited(Some(&database)).await?;
        let rows = here.query(LIBRARIES, &[&order.drop_extensions]).await.map_err(failed)?;
        found.extend(rows.iter().map(|row| Library {
            database: Some(database.clone()),
            name: row.get(0),
            reset: None,
        }));
    }
    Ok(found)
}
