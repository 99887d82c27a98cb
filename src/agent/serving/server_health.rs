//! Answers `GET /server_health`: reads what `pgherdctl doctor` checks from the local PostgreSQL and its disk.
//!
//! Only clients that may send commands may ask. One request at a time makes a connection and uses the disk, so that
//! requests can take neither from the server. A disk that hangs delays this answer only, by [`DISK_TIMEOUT`].

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Map, Value};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::collations::IndexCollations;
use crate::config::password_files::AgentPasswordFiles;
use crate::shared_state::SharedState;
use pgherd_api::server_health::{ServerHealth, SettingOverride, SettingsState, WalSlot};
use pgherd_cluster::declared::{DeclaredObstacle, DeclaredReport};
use pgherd_config::by_role::SettingsRole;
use pgherd_config::parameters::is_controlled;
use pgherd_config::postgresql::LOCAL_ONLY;
use pgherd_config::{LocalConfig, PostgresConfig};
use pgherd_io::clock::{Clock, SystemClock};
use pgherd_io::files::free_bytes;
use pgherd_io::spawn;
use pgherd_postgres::client::connection::{CONNECT_LIMIT, PgSession};
use pgherd_postgres::client::query;
use pgherd_postgres::installation::Installation;
use pgherd_postgres::staging::major_upgrade;
use pgherd_postgres::{Server, declared, version};

/// How long the disk may take.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);

/// The largest number of databases in a list.
const MAX_DATABASES: usize = 20;

/// Programs are looked for up to this major version.
const LATEST_MAJOR: u32 = 30;

/// The name of a WAL segment begins with the number of its timeline, in this many digits.
const TIMELINE_DIGITS: usize = 8;

/// Reads the state of one server.
pub(crate) struct ServerHealthReader {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    passwords: Arc<AgentPasswordFiles>,
    /// One permit: held while there is a connection, and until the disk has answered.
    reading: Arc<Semaphore>,
    collations: Mutex<IndexCollations>,
}

impl ServerHealthReader {
    pub(crate) fn new(server: &Arc<Server>, shared: &Arc<SharedState>, passwords: &Arc<AgentPasswordFiles>) -> Self {
        let (server, shared, passwords) = (Arc::clone(server), Arc::clone(shared), Arc::clone(passwords));
        Self { server, shared, passwords, reading: Arc::new(Semaphore::new(1)), collations: Mutex::default() }
    }

    /// The size of all databases in bytes, and their locales; `None`: unknown.
    pub(crate) async fn databases(&self) -> Option<(u64, Vec<String>)> {
        let session = self.server.installation().connect_local(None, "Patroni", CONNECT_LIMIT).await.ok()?;
        timeout(CONNECT_LIMIT, query::databases(&session)).await.ok()?.ok()
    }

    /// The roles with which the members log in.
    fn roles(&self) -> Vec<String> {
        let config = self.server.installation().config();
        let others = config.rewind.iter().chain([&config.replication]).filter_map(|user| user.username.clone());
        others.chain([self.server.installation().superuser_params().user()]).collect()
    }

    /// Ends the session. The permit is held until the password files are read.
    async fn declared(&self, session: PgSession, permit: Arc<OwnedSemaphorePermit>) -> Option<DeclaredReport> {
        let declaration = Some(self.server.installation().config().declared.clone()).filter(|it| !it.is_empty())?;
        let wanted = declaration.clone();
        let inspected = spawn::task(async move {
            let _permit = permit;
            declared::inspect(&session, wanted).await
        });
        let mut obstacles = self.shared.read(|state| state.declared_obstacles.clone());
        let is_primary = self.shared.role_changes().borrow().is_primary != Some(false);
        let is_pending = is_primary && self.shared.read(|it| it.fulfilled_declaration.as_ref() != Some(&declaration));
        let error = match timeout(DISK_TIMEOUT, inspected).await {
            Ok(Ok(Ok((report, _)))) => return Some(DeclaredReport { obstacles, is_pending, ..report }),
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(Err(_)) | Err(_) => format!("that takes more than {DISK_TIMEOUT:?}"),
        };
        obstacles
            .push(DeclaredObstacle::Failed { action: "check its password files and extensions".to_owned(), error });
        Some(DeclaredReport { declaration, obstacles, ..DeclaredReport::default() })
    }

    fn settings_state(&self) -> SettingsState {
        let passed = self.shared.read(|it| (it.reload.is_none() && !it.is_reconfiguring).then_some(it.config_version));
        match passed.zip(self.server.needs_restart()) {
            Some((config, needs_restart)) => SettingsState::Applied { config, needs_restart },
            None => SettingsState::Applying,
        }
    }

    /// The error says why the state is not known.
    pub(crate) async fn read(&self) -> Result<ServerHealth, String> {
        let before = self.settings_state();
        let health = self.read_server().await?;
        Ok(ServerHealth {
            settings_state: Some(if self.settings_state() == before { before } else { SettingsState::Applying }),
            shares_passwords: self.passwords.are_shared(),
            repository: self.shared.read(|state| state.repository.clone()),
            lacks_removed_wal: self.server.lacks_removed_wal(),
            ..health
        })
    }

    async fn read_server(&self) -> Result<ServerHealth, String> {
        let permit = timeout(DISK_TIMEOUT, Arc::clone(&self.reading).acquire_owned()).await.ok().and_then(Result::ok);
        let permit = Arc::new(permit.ok_or_else(|| "another request reads the same; try again".to_owned())?);
        let session = self.server.installation().connect_local(None, "Patroni", CONNECT_LIMIT).await;
        let session = session.map_err(|failure| failure.message().to_owned())?;
        let health = query::server_health(&session).await.map_err(|error| error.to_string())?;
        let trusting_rules = query::trusting_rules(&session).await.ok();
        let overridden = query::overridden_parameters(&session).await.unwrap_or_default();
        let changed_collations = query::changed_collations(&session).await.unwrap_or_default();
        let (access_digest, access_errors) = query::access_file(&session).await.ok().unzip();
        let (loaded, rejected) = query::file_parameters(&session).await.unwrap_or_default();
        let barred_roles = query::barred_roles(&session, &self.roles()).await.unwrap_or_default();
        let databases = query::open_databases(&session).await.unwrap_or_default();
        let mut health: ServerHealth = serde_json::from_value(health).map_err(|error| error.to_string())?;
        health.ignored_parameters = query::ignored_parameters(&session).await.unwrap_or_default();
        let compared = self.passwords.compare(&session, &self.passwords.in_files()).await;
        health.agent_passwords = compared.map_err(|error| error.to_string())?;
        health.declared = self.declared(session, Arc::clone(&permit)).await;
        (health.trusting_rules, health.barred_roles) = (trusting_rules, barred_roles);
        (health.access_digest, health.access_errors) = (access_digest, access_errors.unwrap_or_default());
        (health.loaded_parameters, health.rejected_parameters) = (loaded, rejected);
        leave_out_roles(&mut health.settings, &self.server.installation().config());
        if let Some(sizing) = &self.server.installation().config().sizing {
            let is_overridden = |name: &str| {
                overridden
                    .iter()
                    .any(|[other, _, removal]| other.eq_ignore_ascii_case(name) && removal.starts_with("ALTER SYSTEM"))
            };
            health.settings.retain(|name, _| !sizing.parameters.contains_key(name) || is_overridden(name));
            health.memory_budget = sizing.budget;
        }
        let of_server = |[name, origin, removal]: [String; 3]| SettingOverride {
            setting: format!("postgresql.parameters.{}", name.to_lowercase()),
            origin,
            removal: Some(removal),
        };
        health.overrides = overridden.into_iter().map(of_server).collect();
        let (server, slots, held) = (Arc::clone(&self.server), health.slots.clone(), Arc::clone(&permit));
        let measured = spawn::blocking(move || {
            let _permit = held;
            read_disk(server.installation(), slots)
        });
        let faulty = timeout(DISK_TIMEOUT, self.server.setting_against_start());
        let of_indexes = async { self.collations.lock().await.check(self.server.installation(), databases).await };
        let (measured, faulty, mut changed) = tokio::join!(timeout(DISK_TIMEOUT, measured), faulty, of_indexes);
        changed.extend(changed_collations);
        health.changed_collations = changed.into_iter().take(MAX_DATABASES).collect();
        if let Ok(Some((setting, value))) = faulty {
            let file = setting.file.unwrap_or_else(|| self.server.installation().config_file().display().to_string());
            health.rejected_parameters.entry(setting.name.to_lowercase()).or_insert((value, file));
        }
        if let Ok(Ok(disk)) = measured {
            let ServerHealth { free_bytes, installed_version, later_versions, slots, .. } = disk;
            let ServerHealth { old_data, old_version, earlier_versions, .. } = disk;
            health = ServerHealth { free_bytes, installed_version, later_versions, slots, ..health };
            health = ServerHealth { old_data, old_version, earlier_versions, ..health };
        }
        health.now_ms = SystemClock.now_ms();
        Ok(health)
    }
}

/// The fields that need the disk, which may hang. Blocks.
fn read_disk(installation: &Installation, slots: Vec<WalSlot>) -> ServerHealth {
    let (wal_dir, major) = (installation.wal_dir(), version::of_data_dir(&installation.data_dir()));
    let installed = Handle::current().block_on(installation.programs_version()).ok();
    let present = major.map_or(0, |major| major / 10_000);
    let is_installed = |version: &u32| major_upgrade::find_programs(installation, version * 10_000).is_some();
    let upgrade = installation.config().upgrade.clone().filter(|upgrade| upgrade.back_to.is_none());
    let old_data = upgrade.as_ref().and_then(|it| major_upgrade::find_old_data(&installation.data_dir(), &it.from_id));
    let old_major = old_data.as_ref().and_then(|old| version::of_data_dir(Path::new(&old.path)));
    // Only the member with the old data pays for a process: without its server, the way back has no leader.
    let is_left = |version: &u32| match version * 10_000 {
        major if Some(major) == old_major => Handle::current().block_on(installation.can_run_earlier(major)),
        major => installation.earlier_programs(major).is_some(),
    };
    ServerHealth {
        free_bytes: free_bytes(&wal_dir),
        installed_version: installed.filter(|installed| major == Some(version::major(*installed))),
        later_versions: Some((present + 1..LATEST_MAJOR).filter(is_installed).collect()),
        earlier_versions: upgrade.map(|upgrade| (1..upgrade.version).filter(is_left).collect()),
        slots: slots.into_iter().map(|slot| with_age(&wal_dir, slot)).collect(),
        old_version: old_major.map(|major| major / 10_000),
        old_data,
        ..ServerHealth::default()
    }
}

/// Removes the parameters that differ between the members because of their roles. Those by which `doctor` judges a
/// leader get the values of a primary.
fn leave_out_roles(settings: &mut BTreeMap<String, String>, config: &PostgresConfig) {
    const OF_A_LEADER: [&str; 2] = ["synchronous_commit", "default_transaction_read_only"];
    for name in config.parameters_by_role() {
        settings.retain(|other, _| !other.eq_ignore_ascii_case(name));
        if OF_A_LEADER.contains(&name) {
            settings.extend(config.in_role(SettingsRole::Primary).parameters.remove_entry(name));
        }
    }
}

/// The settings of the member's own configuration that have priority over the dynamic one. `path`: of that file.
pub(crate) fn own_overrides(local: &LocalConfig, path: Option<&Path>) -> Vec<SettingOverride> {
    let section = local.document.get("postgresql");
    let names = |section: Option<&Value>| {
        Vec::from_iter(section.and_then(Value::as_object).into_iter().flat_map(Map::keys).cloned())
    };
    let settings =
        names(section).into_iter().filter(|name| name != "parameters" && !LOCAL_ONLY.contains(&name.as_str()));
    let parameters = names(section.and_then(|it| it.get("parameters"))).into_iter().filter(|name| !is_controlled(name));
    let origin = path.map_or_else(|| "the agent's environment".to_owned(), |path| path.display().to_string());
    let of_file = |name: String| SettingOverride {
        setting: format!("postgresql.{}", name.to_lowercase()),
        origin: origin.clone(),
        removal: None,
    };
    settings.chain(parameters.map(|name| format!("parameters.{name}"))).map(of_file).collect()
}

/// When the segment was last written. Before the last promotion, it had the number of an earlier timeline in its name.
fn last_written(wal_dir: &Path, segment: &str) -> Option<SystemTime> {
    let modified = |path: &Path| path.metadata().ok()?.modified().ok();
    let of_earlier_timeline = || {
        let position = segment.get(TIMELINE_DIGITS..)?;
        let has_position = |name: &str| name.get(TIMELINE_DIGITS..) == Some(position);
        let files = std::fs::read_dir(wal_dir).ok()?.flatten();
        let files = files.filter(|file| file.file_name().to_str().is_some_and(has_position));
        files.filter_map(|file| modified(&file.path())).max()
    };
    modified(&wal_dir.join(segment)).or_else(of_earlier_timeline)
}

/// Adds the age of the oldest WAL that the slot keeps: the time since its segment was written.
fn with_age(wal_dir: &Path, slot: WalSlot) -> WalSlot {
    let written = slot.segment.as_ref().and_then(|segment| last_written(wal_dir, segment));
    let written = written.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
    let age = written.map(|written| SystemClock.since_epoch().saturating_sub(written).as_secs());
    WalSlot { kept_seconds: age, ..slot }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_kept_wal_is_that_of_its_oldest_segment() {
        let dir = tempfile::tempdir().unwrap();
        let file = std::fs::File::create(dir.path().join("000000010000000000000002")).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH + SystemClock.since_epoch() - Duration::from_secs(3_600)).unwrap();
        let slot = |segment: &str| WalSlot { segment: Some(segment.to_owned()), ..WalSlot::default() };
        let age = with_age(dir.path(), slot("000000010000000000000002")).kept_seconds.unwrap();
        assert!((3_590..3_700).contains(&age), "{age}");
        assert!(with_age(dir.path(), slot("000000020000000000000002")).kept_seconds.is_some(), "after a promotion");
        assert_eq!(with_age(dir.path(), slot("000000010000000000000003")).kept_seconds, None);
        assert!(free_bytes(dir.path()).is_some());
    }
}
