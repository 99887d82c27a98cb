//! Gives the data from before an upgrade the present passwords, before they lead again.
//!
//! After a rotation, the old passwords would lock the agents out, and let in a host that was shut out since.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::SystemId;

use super::old_data;
use crate::client::connection::{PgSession, describe};
use crate::client::present_passwords;
use crate::installation::Installation;
use crate::processes::leftovers;
use crate::staging::isolated_server::{IsolatedServer, remove_runtime_files};
use crate::staging::shared_tablespaces;
use crate::{PgError, blocking, version};

/// The data are those of a standby that was shut down, so their server has little WAL to replay.
const LIMIT: Duration = Duration::from_secs(300);

/// Settings that a standby needs beyond those of every isolated server, and one whose absence would delete data.
const NEEDED: [&str; 3] = ["max_wal_senders", "max_replication_slots", "track_commit_timestamp"];

/// Starts the data of this system as an isolated standby. Only if they have other passwords than the configuration,
/// it promotes them and sets those. Can be repeated after an interruption.
///
/// Fails if the data could not lead: their programs are missing, or they keep passwords that are seen to be outdated.
pub(crate) async fn renew(installation: &Installation, id: &SystemId) -> Result<(), PgError> {
    let (data_dir, config, id) = (installation.data_dir(), installation.config(), id.clone());
    let find = move || {
        let old = old_data::find(&data_dir, &id).ok_or_else(old_data::missing)?;
        leftovers::kill_all(&old, None).map_err(|stuck| PgError::Refused(stuck.why))?;
        Ok(old)
    };
    let old = blocking(find).await?;
    let programs = version::of_data_dir(&old).and_then(|major| installation.earlier_programs(major));
    let programs =
        programs.ok_or_else(|| PgError::Refused("the programs of the old version are missing".to_owned()))?;
    let server = IsolatedServer::prepare(installation, old.clone(), true).await?.with_programs(&programs);
    let needed = NEEDED.into_iter().filter_map(|name| Some(format!("{name}={}", config.parameters.get(name)?)));
    let settings = Vec::from_iter(needed.chain(["hot_standby=on", "restore_command="].map(str::to_owned)));
    let settings = Vec::from_iter(settings.iter().map(String::as_str));
    let are_outdated = AtomicBool::new(false);
    let adapt = async |session: PgSession| {
        if !present_passwords::are_outdated(&config, &session).await? {
            return Ok(());
        }
        are_outdated.store(true, Ordering::Relaxed);
        tracing::info!("the data from before the upgrade get the present passwords");
        let promote = format!("SELECT pg_promote(true, {}) WHERE pg_is_in_recovery()", LIMIT.as_secs());
        session.batch_execute(&promote).await.map_err(|error| PgError::Query(describe(&error)))?;
        present_passwords::renew(&config, &session).await
    };
    let outcome = tokio::time::timeout(LIMIT, server.run(&settings, adapt, &CancellationToken::new())).await;
    let data_dir = installation.data_dir();
    let clean_up = move || {
        leftovers::kill_all(&old, None).map_err(|stuck| PgError::Refused(stuck.why))?;
        remove_runtime_files(&data_dir);
        shared_tablespaces::allow_new(&old)
    };
    blocking(clean_up).await?;
    let late = |_| Err(PgError::Refused(format!("their server has not answered within {LIMIT:?}")));
    let Err(error) = outcome.unwrap_or_else(late) else { return Ok(()) };
    if are_outdated.into_inner() {
        return Err(PgError::Refused(format!("the data from before the upgrade take no new passwords: {error}")));
    }
    // Most data need no new password, and the member's own settings may start a server that fails in isolation.
    tracing::warn!("it is not known whether the data from before the upgrade have the present passwords: {error}");
    Ok(())
}
