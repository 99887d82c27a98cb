//! Upgrades data to another major version with `pg_upgrade`.
//!
//! The new data are created beside the old ones, in the directory for restored data, and replace them as those do: see
//! [`staged_copy`]. `pg_upgrade` links the files of tables instead of copying them, so it takes seconds for any size.
//! As long as no server of the new version has started on them, the old data stay usable.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_postgres::error::SqlState;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::SystemId;
use pgherd_cluster::upgrade::{UpgradeObstacle, UpgradeOrder};
use pgherd_io::files::{replace, sync_parent};

use super::isolated_server::{remove_runtime_files, write_runtime_files};
use super::staged_copy;
use crate::client::connection::{PgSession, describe};
use crate::data::control_data::read_control_head;
use crate::data::data_dir_removal;
use crate::installation::Installation;
use crate::processes::leftovers;
use crate::{PgError, blocking};

mod completion;
mod configuration;
mod conversion;
mod inventory;
mod losses;
mod obstacles;
mod old_data;
mod old_passwords;
mod own_files;
mod own_start;
mod programs;
mod refresh;
mod rehearsal;
mod stored_rows;

pub use completion::{collect_statistics, commit, find_outdated, later_work, refresh_databases};
use conversion::{ClusterProperties, Conversion, missing_library};
pub use inventory::Inventory;
pub use losses::{losses_of_server, subscriptions};
pub use old_data::{delete_old_data, find_old_data};
pub(crate) use old_data::{keep as keep_old_data, put_back as put_back_old_data, take_own_files_along};
pub(crate) use old_passwords::renew as renew_old_passwords;
pub(crate) use own_files::follow;
pub use own_files::last_old_checkpoint;
pub use own_start::obstacles_of_member;
pub use programs::find_programs;
pub use refresh::Completion;
pub use rehearsal::rehearse;

/// The first version that has statistics after an upgrade.
const KEEPS_STATISTICS: u32 = 180_000;

/// The file in a new cluster that `pg_upgrade` has not filled yet.
const PLAN_FILE: &str = "pgherd.upgrade";

/// How long the consumer of a slot that is dropped may take to go.
const DISCONNECT_LIMIT: Duration = Duration::from_secs(10);
const DISCONNECT_POLL: Duration = Duration::from_millis(20);

const DATABASES: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn ORDER BY 1";

fn failed(error: tokio_postgres::Error) -> PgError {
    PgError::Query(describe(&error))
}

/// How to fill a new cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct UpgradePlan {
    /// The directory with the programs of the new version.
    programs: PathBuf,
    /// The new major version, such as 180000.
    to: u32,
    /// The user that `initdb` has created.
    user: String,
    /// Why `pg_upgrade` has failed.
    failure: Option<String>,
}

impl UpgradePlan {
    fn read(new: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(new.join(PLAN_FILE)).ok()?).ok()
    }

    fn write(&self, new: &Path) -> Result<(), PgError> {
        let path = new.join(PLAN_FILE);
        let text = serde_json::json!(self).to_string();
        replace(&path, text.as_bytes(), 0o600)
            .map_err(|source| PgError::Io { path: path.display().to_string(), source })
    }
}

/// Creates a new, empty cluster beside the data of the running server, with its configuration. When the server is
/// stopped and its data are replaced, `pg_upgrade` first fills the new cluster. Returns its system identifier.
///
/// # Errors
///
/// Fails if the cluster cannot be created, or with what a rehearsal would find without a copy of the data.
pub async fn prepare(
    installation: &Installation,
    order: &UpgradeOrder,
    programs: &Path,
    cancel: &CancellationToken,
) -> Result<SystemId, PgError> {
    let mut obstacles = obstacles_of_member(installation, order, programs, true, cancel).await?;
    obstacles.extend(losses_of_server(installation, order).await?);
    obstacles.extend(inventory::known_losses(installation, &order.accepted_losses).await?);
    refuse(&obstacles)?;
    let session = installation.connect(&installation.superuser_params()).await?;
    let properties = ClusterProperties::read(&session).await?;
    let conversion = conversion(installation, programs, order.to * 10_000).await?;
    conversion.create(&properties, cancel).await?;
    let (old, new, to) = (conversion.old.clone(), conversion.new.clone(), conversion.to);
    let user = properties.user;
    let plan = UpgradePlan { programs: programs.to_owned(), to, user, failure: None };
    let program = installation.program_parameters(Some(programs));
    let copied = blocking(move || {
        configuration::copy(&old, &new, to, &program)?;
        plan.write(&new)?;
        // What is written now need not be written during the interruption.
        if let Ok(file) = fs::File::open(&new) {
            let _ = rustix::fs::syncfs(file);
        }
        Ok(read_control_head(&new).and_then(|head| head.system_id))
    });
    copied.await?.ok_or_else(|| PgError::Refused("initdb has created no control file".to_owned()))
}

/// Fails if there are obstacles, with a line for each.
pub fn refuse(obstacles: &[UpgradeObstacle]) -> Result<(), PgError> {
    let lines = obstacles.iter().map(ToString::to_string).reduce(|all, line| format!("{all}\n{line}"));
    lines.map_or(Ok(()), |why| Err(PgError::Refused(why)))
}

/// Drops the extensions and the replication slots that the order names.
///
/// # Errors
///
/// Fails if something else needs one of them.
pub async fn drop_unneeded(installation: &Installation, order: &UpgradeOrder) -> Result<(), PgError> {
    if order.drop_extensions.is_empty() && order.drop_slots.is_empty() {
        return Ok(());
    }
    let session = installation.connect(&installation.superuser_params()).await?;
    for database in databases(&session).await? {
        rehearsal::drop_extensions(
            &installation.connect_unlimited(Some(&database)).await?,
            &database,
            &order.drop_extensions,
        )
        .await?;
    }
    for slot in &order.drop_slots {
        drop_slot(&session, slot).await?;
    }
    Ok(())
}

/// Disconnects the slot's consumer, as often as it comes back first. An earlier attempt may have dropped the slot.
async fn drop_slot(session: &PgSession, slot: &str) -> Result<(), PgError> {
    let call = |function: &str| format!("SELECT {function} FROM pg_replication_slots WHERE slot_name = $1::text");
    let began = Instant::now();
    loop {
        session.execute(&call("pg_terminate_backend(active_pid)"), &[&slot]).await.map_err(failed)?;
        match session.execute(&call("pg_drop_replication_slot(slot_name)"), &[&slot]).await {
            Err(error) if error.code() == Some(&SqlState::OBJECT_IN_USE) && began.elapsed() < DISCONNECT_LIMIT => {
                tokio::time::sleep(DISCONNECT_POLL).await;
            }
            dropped => return dropped.map(drop).map_err(failed),
        }
    }
}

async fn conversion<'a>(installation: &'a Installation, programs: &Path, to: u32) -> Result<Conversion<'a>, PgError> {
    let data_dir = installation.data_dir();
    Ok(Conversion {
        installation,
        new: staged_copy::directory(&data_dir),
        old: data_dir,
        programs: programs.to_owned(),
        to,
        runtime_dir: write_runtime_files(installation).await?,
        missing_libraries: Vec::new(),
    })
}

/// Fills the new cluster that [`prepare`] has created beside the data of the stopped server. Does nothing if there is
/// none.
///
/// # Errors
///
/// Fails if `pg_upgrade` does. The old data can be used again then.
pub(crate) async fn fill(installation: &Installation) -> Result<(), PgError> {
    let data_dir = installation.data_dir();
    let new = staged_copy::directory(&data_dir);
    let Some(plan) = UpgradePlan::read(&new) else { return Ok(()) };
    let control = installation.control_data().await?;
    let mut conversion = conversion(installation, &plan.programs, plan.to).await?;
    let (old, new_dir, to) = (data_dir.clone(), new.clone(), plan.to);
    let program = installation.program_parameters(Some(&plan.programs));
    let upgraded = async {
        // Files may have been added or changed since the preparation.
        blocking(move || configuration::copy(&old, &new_dir, to, &program)).await?;
        conversion.run(&plan.user, &["--link"], &CancellationToken::new()).await
    };
    let failure = match upgraded.await {
        Ok(ended) if ended.is_success() => {
            let (old, new_dir) = (data_dir.clone(), new.clone());
            let packed = blocking(move || Ok(own_files::write_package(&old, &new_dir, &control))).await;
            if let Ok(Err(error)) | Err(PgError::Io { source: error, .. }) = packed {
                tracing::warn!("the replicas have to copy all data, because the new files were not packed: {error}");
            }
            let path = new.join(PLAN_FILE);
            let removed = fs::remove_file(&path).and_then(|()| sync_parent(&path));
            return removed.map_err(|source| PgError::Io { path: path.display().to_string(), source });
        }
        Ok(ended) => match conversion.find_missing_library() {
            Some(name) => missing_library(&name, plan.to),
            None => conversion.failure(&ended),
        },
        Err(error) => error.to_string(),
    };
    let (old, why) = (data_dir.clone(), failure.clone());
    blocking(move || {
        leftovers::kill_all(&old, None).map_err(|stuck| PgError::Refused(stuck.why))?;
        staged_copy::undo_upgrade(&old)?;
        UpgradePlan { failure: Some(why), ..plan }.write(&new)
    })
    .await?;
    Err(PgError::Program { program: "pg_upgrade".to_owned(), detail: failure })
}

/// Why `pg_upgrade` could not fill the new cluster. Blocks.
pub fn failure(data_dir: &Path) -> Option<String> {
    UpgradePlan::read(&staged_copy::directory(data_dir))?.failure
}

/// Deletes the old data, whose files the new server has changed, and what replicas needed to follow. Returns whether
/// nothing is left: replicas may need their part for some minutes more. Blocks.
pub fn remove_linked_data(data_dir: &Path) -> Result<bool, PgError> {
    let is_package_gone = own_files::remove_package(data_dir);
    let copies = data_dir_removal::failed_copies(data_dir);
    let is_linked =
        |copy: &&PathBuf| copy.join("global/pg_control.old").exists() && !copy.join("global/pg_control").exists();
    copies.iter().filter(is_linked).try_for_each(|copy| {
        remove_runtime_files(data_dir);
        fs::remove_dir_all(copy).map_err(|source| PgError::Io { path: copy.display().to_string(), source })
    })?;
    Ok(is_package_gone)
}

async fn databases_of(installation: &Installation) -> Result<Vec<String>, PgError> {
    databases(&installation.connect(&installation.superuser_params()).await?).await
}

async fn databases(session: &PgSession) -> Result<Vec<String>, PgError> {
    let rows = session.query(DATABASES, &[]).await.map_err(failed)?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// The size of a data directory in bytes. Blocks.
pub fn size_of(data_dir: &Path) -> u64 {
    data_dir_removal::disk_usage(data_dir)
}
