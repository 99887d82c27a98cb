//! Reads the agent's configuration files, combines them with the dynamic configuration, and reads them again for a
//! reload.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::mem;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::watch;
use tracing::{debug, error, info, warn};

use pgherd_api::{FileStatus, FilesOnDisk, reload};
use pgherd_cluster::MemberName;
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::upgrade::UPGRADE;
use pgherd_config::backup::BACKUP_METHOD;
use pgherd_config::dynamic::{CACHE_FILE, PAUSE_UNTIL};
use pgherd_config::overlay::{self, MergedConfig, is_consumed};
use pgherd_config::pg_environment;
use pgherd_config::secret_files::FileSetting;
use pgherd_config::secret_settings::has_secret;
use pgherd_config::{DcsConfig, Dynamic, Finding, LocalConfig, Origins, PostgresConfig, Severity, ignored, yaml};
use pgherd_ha::{NodeConfig, PastPromises};
use pgherd_io::{files, memory};
use pgherd_postgres::client::libpq;

use super::named_files::{FileVersions, NamedFiles, SecretScope};
use super::rotating::RotatingPasswords;
use crate::cycle::member_urls::MemberUrls;
use crate::cycle::task::chain;
use crate::fencing::failsafe_term::FailsafeTerm;
use crate::fencing::promise_record::PromiseRecord;
use crate::ports::{EffectiveConfig, ReloadScope};
use crate::service::departure::{self, Membership};

/// In the copy of the dynamic configuration: the stamp of this member's promises, see `agent::fencing::promise_record`.
/// Patroni replaces the copy when it begins, because the DCS does not have this key.
const STAMP: &str = "pgherd_stamp";

/// The configuration files and environment variables, and the settings last read from them.
pub(crate) struct ConfigFiles {
    path: Option<PathBuf>,
    environment: BTreeMap<String, String>,
    /// The files and variables as last read, without the content of the files that they name.
    merged: Mutex<MergedConfig>,
    named_files: Mutex<NamedFiles>,
    watched: watch::Sender<FileVersions>,
    file_status: Mutex<Arc<FileStatus>>,
    current: watch::Sender<Arc<LocalConfig>>,
    /// File and line of each setting in `current`.
    origins: Mutex<Arc<Origins>>,
    /// The last valid configuration of the server.
    postgres: Mutex<Option<Arc<PostgresConfig>>>,
    /// Problems found at the first read, for the log.
    findings: Vec<Finding>,
    promises: PromiseRecord,
    host_address: OnceLock<Option<IpAddr>>,
    pub(crate) rotating: Mutex<RotatingPasswords>,
}

impl ConfigFiles {
    /// Reads the files for the first time. The error names the file, the cause and the next step.
    pub(crate) fn read(
        path: Option<&Path>,
        environment: BTreeMap<String, String>,
        scope: SecretScope,
    ) -> Result<Self, String> {
        let merged = merge(path, &environment)?;
        let loaded = LoadedConfig::read(merged.clone(), &environment, scope, None)?;
        let files = Self {
            // A path that does not exist at the start is not looked up again.
            path: path.filter(|path| path.exists()).map(Path::to_owned),
            environment,
            host_address: OnceLock::new(),
            merged: Mutex::new(merged),
            named_files: Mutex::new(loaded.files),
            watched: watch::Sender::default(),
            file_status: Mutex::default(),
            current: watch::Sender::new(Arc::new(loaded.local)),
            origins: Mutex::new(Arc::new(loaded.origins)),
            postgres: Mutex::new(None),
            findings: loaded.findings,
            promises: PromiseRecord::default(),
            rotating: Mutex::default(),
        };
        Ok(files)
    }

    /// Logs the problems found at the first read, when there was no log yet.
    pub(crate) fn log_warnings(&self) {
        self.findings.iter().for_each(log);
        let is_ignored = |name: &&String| libpq::is_variable(name) && !pg_environment::is_used(name);
        let ignored: Vec<&str> = self.environment.keys().filter(is_ignored).map(String::as_str).collect();
        if !ignored.is_empty() {
            info!(
                "not used from the environment: {}; postgresql.authentication has these settings",
                ignored.join(", ")
            );
        }
    }

    /// The configuration file or directory; `None` if there are only environment variables.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// The settings as last read.
    pub(crate) fn local(&self) -> Arc<LocalConfig> {
        Arc::clone(&self.current.borrow())
    }

    /// The merged document without the content of the files that it names, and these files.
    pub(crate) fn document_and_files(&self) -> (Map<String, Value>, Vec<FileSetting>) {
        let document = self.merged.lock().document.clone();
        let files = self.named_files.lock();
        (document, files.settings.clone())
    }

    /// The password files of the declared roles.
    pub(crate) fn declared_files(&self) -> Vec<PathBuf> {
        self.postgres.lock().iter().flat_map(|it| it.declared.password_files()).map(|(_, path)| path.into()).collect()
    }

    /// Whether the REST API's previous password still counts for some minutes. It does if that of this setting comes
    /// from a file, unless `rotate authority` has written it.
    pub(crate) fn keeps_old_password(&self, setting: &str) -> bool {
        let present = self.local().restapi.authentication.clone().map(|(_, password)| password);
        self.origins().is_secret_file(setting) && (present.is_none() || present != self.rotating.lock().rotated)
    }

    /// File and line of each setting as last read.
    pub(crate) fn origins(&self) -> Arc<Origins> {
        Arc::clone(&self.origins.lock())
    }

    /// Subscribes to changes of the settings.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<LocalConfig>> {
        self.current.subscribe()
    }

    /// Subscribes to the versions of the files that the configuration names. A file with another version than here must
    /// be read again.
    pub(crate) fn watched_files(&self) -> watch::Receiver<FileVersions> {
        self.watched.subscribe()
    }

    /// The certificates in use, and the secrets that cannot be read.
    pub(crate) fn file_status(&self) -> Arc<FileStatus> {
        Arc::clone(&self.file_status.lock())
    }

    /// Reads and checks the files, and applies nothing. Blocks.
    fn read_again(&self, scope: ReloadScope) -> Result<(MergedConfig, LoadedConfig), String> {
        let merged = match (scope, &self.path) {
            (ReloadScope::All, Some(path)) => merge(Some(path), &self.environment)?,
            (ReloadScope::All, None) | (ReloadScope::NamedFiles, _) => self.merged.lock().clone(),
        };
        let loaded = LoadedConfig::read(merged.clone(), &self.environment, SecretScope::Agent, Some(&self.local()))?;
        PostgresConfig::build(&loaded.local, &Map::new()).map_err(|error| chain(&error.located(&loaded.origins)))?;
        Ok((merged, loaded))
    }

    /// The files as a reload would find them now. Blocks.
    pub(crate) fn on_disk(&self) -> FilesOnDisk {
        let digest = reload::digest(&texts(self.path(), &self.environment).unwrap_or_default());
        FilesOnDisk { digest, are_valid: self.read_again(ReloadScope::All).is_ok() }
    }

    /// Reads the certificates in use, and notes the versions of the files that the configuration names.
    pub(crate) fn update_file_status(&self) {
        let server = self.postgres.lock().clone();
        let mut files = self.named_files.lock();
        let status = files.status(server.as_deref());
        *self.file_status.lock() = Arc::new(status);
        self.watched.send_if_modified(|watched| {
            let is_changed = *watched != files.versions;
            watched.clone_from(&files.versions);
            is_changed
        });
    }

    /// Returns the best known dynamic configuration before the DCS is read: the copy in the data directory, or else
    /// `bootstrap.dcs`.
    pub(crate) fn last_known_dynamic(&self) -> Map<String, Value> {
        let local = self.local();
        let mut copy = cached_dynamic(&local);
        copy.iter_mut().for_each(|document| drop(document.shift_remove(STAMP)));
        copy.or_else(|| local.bootstrap.as_ref().map(|bootstrap| bootstrap.dcs.clone())).unwrap_or_default()
    }

    /// The copy in data that `bootstrap.method: backup` has restored from this cluster's own stanza, without what only
    /// held for a time.
    pub(crate) fn restored_dynamic(&self) -> Option<Map<String, Value>> {
        let local = self.local();
        let bootstrap = local.bootstrap.as_ref().filter(|bootstrap| bootstrap.method == BACKUP_METHOD)?;
        let source = bootstrap.section.get("backup").and_then(|section| section.get("stanza")?.as_str());
        let own = local.backup.as_ref().map_or(&local.scope, |backup| &backup.stanza);
        let mut copy = cached_dynamic(&local).filter(|_| source.is_none_or(|source| source == own))?;
        if let Some(record) = SiteRecord::read(&copy) {
            copy = record.removed_from(&copy);
        }
        copy.retain(|key, _| ![STAMP, "pause", PAUSE_UNTIL, UPGRADE, "standby_cluster"].contains(&key.as_str()));
        Some(copy)
    }

    /// Continues the record of what this member has promised in failsafe mode, and returns what is on it.
    pub(crate) fn take_over_promises(&self) -> PastPromises {
        let local = self.local();
        let Some(dir) = data_dir(&local) else { return PastPromises::default() };
        let copied = cached_dynamic(&local).and_then(|copy| Some(copy.get(STAMP)?.as_str()?.to_owned()));
        let beside_addresses = self.stored_member_urls().get(&local.name).map(|own| own.stamp.clone());
        self.promises.take_over(dir, &local.name, [copied, beside_addresses])
    }

    /// Records a promise that ends at this time since boot. Blocks until that is done.
    ///
    /// # Errors
    ///
    /// Fails if the next agent would not know of the promise.
    pub(crate) fn record_promise(&self, leader: MemberName, until: Duration) -> io::Result<()> {
        data_dir(&self.local()).map_or(Ok(()), |dir| self.promises.add(dir, leader, until))
    }

    /// Lets one promise after the other be recorded.
    pub(crate) fn promise_queue(&self) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.promises.queue)
    }

    /// Returns the failsafe term that the previous agent stored, if it is still valid.
    pub(crate) fn stored_failsafe_term(&self) -> Option<FailsafeTerm> {
        let local = self.local();
        let dir = data_dir(&local).filter(|dir| !MemberUrls::read(dir).are_foreign(&cluster_path(&local)))?;
        FailsafeTerm::read(dir, &local.name)
    }

    /// Notes the member's address for the next agent, if this host has it.
    pub(crate) fn set_host_address(&self, address: Option<IpAddr>) {
        self.host_address.get_or_init(|| address);
    }

    /// Returns the members' addresses that the previous agent stored, if it belonged to this cluster.
    pub(crate) fn stored_member_urls(&self) -> MemberUrls {
        let local = self.local();
        let stored = data_dir(&local).map(MemberUrls::read);
        stored.filter(|stored| !stored.are_foreign(&cluster_path(&local))).unwrap_or_default()
    }
}

/// Where the DCS has the cluster's keys.
fn cluster_path(local: &LocalConfig) -> String {
    format!("{}/{}", local.namespace.trim_matches('/'), local.scope)
}

fn data_dir(local: &LocalConfig) -> Option<&Path> {
    local.document.get("postgresql")?.get("data_dir")?.as_str().map(Path::new)
}

fn membership(local: &LocalConfig) -> Membership<'_> {
    Membership { name: local.name.as_str(), scope: &local.scope }
}

fn cache_path(local: &LocalConfig) -> Option<PathBuf> {
    data_dir(local).map(|dir| dir.join(CACHE_FILE))
}

fn cached_dynamic(local: &LocalConfig) -> Option<Map<String, Value>> {
    let path = cache_path(local)?;
    let document = serde_json::from_str(&fs::read_to_string(&path).ok()?);
    document.inspect_err(|error| warn!("{} is not used: {error}", path.display())).ok()
}

/// Reads the files and adds the environment variables.
pub(crate) fn merge(path: Option<&Path>, environment: &BTreeMap<String, String>) -> Result<MergedConfig, String> {
    let files = texts(path, environment)?;
    let mut merged = overlay::assemble(&files, environment).map_err(|error| chain(&error))?;
    merged.findings.extend(files.iter().filter_map(|(name, text)| exposed_secrets(name, text)));
    merged.findings.extend(super::stanza_in_use::keep(&mut merged.document));
    merged.findings.extend(replaceable_data_dir(&merged.document));
    merged.findings.extend(ignored::in_file(&merged.document).into_iter().map(|it| it.located(&merged.origins)));
    merged.findings.extend(ignored::in_environment(environment, !files.is_empty()));
    Ok(merged)
}

/// Warns about a data directory that every user of this host can replace. In a directory with the sticky bit, only its
/// owner can.
fn replaceable_data_dir(document: &Map<String, Value>) -> Option<Finding> {
    let parent = Path::new(document.get("postgresql")?.get("data_dir")?.as_str()?).parent()?;
    let is_open = fs::metadata(parent).ok()?.permissions().mode() & 0o1002 == 0o002;
    let text = "every user of this host may rename what is in it; remove that with chmod o-w";
    is_open.then(|| Finding::warning("postgresql.data_dir", format!("{}: {text}", parent.display())))
}

/// Warns about a configuration file with passwords that every user of this host may read.
fn exposed_secrets(name: &str, text: &str) -> Option<Finding> {
    let mode = fs::metadata(name).ok()?.permissions().mode();
    let is_exposed = mode & 0o004 != 0 && has_secret(yaml::read(text).ok()?.as_object()?);
    let text = "contains passwords, and every user of this host may read it; remove that with chmod o-r";
    is_exposed.then(|| Finding::warning("", format!("{name} {text}")))
}

/// A configuration with the secrets from its files.
struct LoadedConfig {
    local: LocalConfig,
    findings: Vec<Finding>,
    origins: Origins,
    files: NamedFiles,
}

impl LoadedConfig {
    /// `before`: the configuration in force.
    fn read(
        mut merged: MergedConfig,
        environment: &BTreeMap<String, String>,
        scope: SecretScope,
        before: Option<&LocalConfig>,
    ) -> Result<Self, String> {
        let files = NamedFiles::read_secrets(&mut merged, environment, scope, before).map_err(|error| chain(&error))?;
        pg_environment::apply(&mut merged.document, environment);
        let (local, findings, origins) = LocalConfig::from_merged(merged).map_err(|error| chain(&error))?;
        if scope == SecretScope::Agent {
            local.check_rest_login().map_err(|error| chain(&error.located(&origins)))?;
        }
        Ok(Self { local: LocalConfig { host_memory: memory::megabytes(), ..local }, findings, origins, files })
    }
}

fn log(finding: &Finding) {
    match finding.severity {
        Severity::Info => info!("{finding}"),
        Severity::Warning => warn!("{finding}"),
        Severity::Error => error!("{finding}"),
    }
}

/// Reads the file, or every `*.yml` and `*.yaml` file of the directory in name order. Like Patroni, ignores a path that
/// does not exist if there are environment variables.
pub(crate) fn texts(
    path: Option<&Path>,
    environment: &BTreeMap<String, String>,
) -> Result<Vec<(String, String)>, String> {
    let Some(path) = path else { return Ok(Vec::new()) };
    let failed = |path: &Path, error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
    let read = |path: &Path| {
        let text = fs::read_to_string(path).map_err(|error| failed(path, &error))?;
        Ok((path.display().to_string(), text))
    };
    let has_variables = environment.keys().any(|name| is_consumed(name));
    if !path.exists() && has_variables {
        return Ok(Vec::new());
    }
    if !path.is_dir() {
        return Ok(vec![read(path)?]);
    }
    let entries = fs::read_dir(path).map_err(|error| failed(path, &error))?;
    let mut paths: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.retain(|path| path.is_file() && path.extension().is_some_and(|e| e == "yml" || e == "yaml"));
    paths.sort();
    if paths.is_empty() && !has_variables {
        return Err(failed(path, &"no *.yml or *.yaml file in this directory"));
    }
    paths.iter().map(|path| read(path)).collect()
}

impl ConfigFiles {
    /// Combines the settings as last read with the dynamic configuration. Reads no file.
    pub(crate) fn combine(&self, dynamic: &Map<String, Value>, before: &Dynamic) -> EffectiveConfig {
        let local = self.local();
        let (settings, findings) = before.after(dynamic);
        let mut warnings =
            Vec::from_iter(findings.iter().chain(&ignored::in_dynamic(dynamic)).map(ToString::to_string));
        let origins = self.origins();
        let mut last = self.postgres.lock();
        let postgres = match PostgresConfig::build(&local, dynamic) {
            Ok((config, findings)) => {
                // Other parameters come from the dynamic configuration, which has no file and line.
                let is_local = |finding: &Finding| contains_setting(&local.document, &finding.path);
                let located = |f: Finding| if is_local(&f) { f.located(&origins) } else { f };
                warnings.extend(findings.into_iter().map(|finding| located(finding).to_string()));
                match &config.sizing {
                    Some(sizing) if !sizing.is_usable() => warnings.push(sizing.to_string()),
                    Some(sizing) if last.as_ref().is_none_or(|last| last.sizing != config.sizing) => info!("{sizing}"),
                    Some(_) | None => {}
                }
                let config = Arc::new(config);
                *last = Some(Arc::clone(&config));
                Some(config)
            }
            Err(error) => {
                warnings.push(format!("the PostgreSQL settings stay as they are: {}", chain(&error)));
                None
            }
        };
        // If the new settings are invalid, other members keep seeing the addresses in force.
        let node = node(&local, last.as_deref(), dynamic);
        EffectiveConfig { settings, postgres, node, warnings }
    }

    /// Reads the files again. `Ok(false)`: nothing changed.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid; the old settings then stay in force.
    pub(crate) fn reload(&self, scope: ReloadScope) -> Result<bool, String> {
        let before = self.local();
        let (merged, LoadedConfig { mut local, mut findings, origins, files }) = self.read_again(scope)?;
        findings.extend(keep_until_restart(&before, &mut local).iter().map(|key| {
            let place = origins.of(key).unwrap_or_default();
            let message = format!("{key} was changed ({place}); that takes effect when the agent is restarted");
            Finding::warning("", message)
        }));
        // The warnings about the settings were logged when the settings were read.
        findings.retain(|finding| scope == ReloadScope::All || finding.severity != Severity::Warning);
        findings.iter().for_each(log);
        *self.merged.lock() = merged;
        *self.named_files.lock() = files;
        *self.origins.lock() = Arc::new(origins);
        // Notify subscribers even if the settings are equal: the certificates that they name may be new.
        self.current.send_replace(Arc::new(local));
        Ok(*before != *self.local())
    }

    /// Stores a copy of the dynamic configuration in the data directory. `false`: it was not stored.
    pub(crate) fn cache_dynamic(&self, dynamic: &Map<String, Value>) -> bool {
        let Some(path) = cache_path(&self.local()) else { return false };
        // Write only beside existing data: initdb and `pg_basebackup` need an empty directory.
        if !path.with_file_name("PG_VERSION").exists() {
            return false;
        }
        let mut document = dynamic.clone();
        if let Some(stamp) = self.promises.stamp() {
            document.insert(STAMP.to_owned(), stamp.into());
        }
        let written = files::replace(&path, Value::Object(document).to_string().as_bytes(), 0o600);
        if let Err(error) = &written {
            debug!("{} was not written: {error}", path.display());
        }
        written.is_ok()
    }

    /// Stores the members' addresses in the data directory. `false`: they were not stored.
    pub(crate) fn store_member_urls(&self, addresses: &MemberUrls) -> bool {
        let local = self.local();
        // As in `cache_dynamic`: write only beside existing data.
        let Some(dir) = data_dir(&local).filter(|dir| dir.join("PG_VERSION").exists()) else { return false };
        // A task may have replaced the data, and the record with them.
        let (stamp, host_address) = (self.promises.stamp(), self.host_address.get().copied().flatten());
        let written = addresses.write(dir, &local.name, &cluster_path(&local), stamp, host_address);
        let written = written.and_then(|()| self.promises.write(dir));
        if let Err(error) = &written {
            debug!("the members' addresses were not stored in {}: {error}", dir.display());
        }
        written.is_ok()
    }

    /// What to tell the operator if this member has left the cluster; `None`: it has not.
    pub(crate) fn departure(&self) -> Option<String> {
        let local = self.local();
        let member = membership(&local);
        let noted = data_dir(&local).filter(|dir| departure::is_noted(dir, member));
        departure::removal_of_host(&local).or_else(|| noted.map(|dir| departure::explain(dir, member)))
    }

    /// Says how this member can return after it has left the cluster.
    pub(crate) fn how_to_return(&self) -> String {
        departure::how_to_return(data_dir(&self.local()).unwrap_or(Path::new("")))
    }

    /// Notes that this member has left the cluster, and logs how it can return.
    pub(crate) fn note_departure(&self) {
        let local = self.local();
        let dir = data_dir(&local).unwrap_or(Path::new(""));
        let member = membership(&local);
        match departure::note(dir, member) {
            Ok(()) => info!("{}", departure::explain(dir, member)),
            Err(error) => error!(
                "this member has left cluster {}, but that could not be noted: {error}. Disable its service, or it \
                 returns when the agent starts again",
                local.scope
            ),
        }
    }

    /// Stores the failsafe term of this primary for the next agent; `None` deletes it.
    pub(crate) fn store_failsafe_term(&self, term: Option<&FailsafeTerm>) {
        let local = self.local();
        let Some(dir) = data_dir(&local) else { return };
        let done = term.map_or_else(|| FailsafeTerm::remove(dir), |term| term.write(dir, &local.name));
        if let Err(error) = done {
            warn!("failsafe mode: the state for the next agent in {} is not up to date: {error}", dir.display());
        }
    }
}

fn contains_setting(document: &Map<String, Value>, path: &str) -> bool {
    let (first, rest) = path.split_once('.').map_or((path, None), |(first, rest)| (first, Some(rest)));
    match (document.get(first), rest) {
        (Some(Value::Object(inner)), Some(rest)) => contains_setting(inner, rest),
        (found, rest) => found.is_some() && rest.is_none(),
    }
}

/// Restores settings in `new` that only take effect after a restart of the agent. Returns their keys.
fn keep_until_restart(old: &LocalConfig, new: &mut LocalConfig) -> Vec<&'static str> {
    let mut kept = Vec::new();
    if new.name != old.name {
        new.name.clone_from(&old.name);
        kept.push("name");
    }
    if new.scope != old.scope {
        new.scope.clone_from(&old.scope);
        kept.push("scope");
    }
    if new.namespace != old.namespace {
        new.namespace.clone_from(&old.namespace);
        kept.push("namespace");
    }
    if new.site != old.site {
        new.site.clone_from(&old.site);
        kept.push("site");
    }
    if new.citus.as_ref().map(|citus| citus.group) != old.citus.as_ref().map(|citus| citus.group) {
        // The default stanza has the number of the group.
        (new.citus, new.backup) = (old.citus.clone(), old.backup.clone());
        kept.push("citus.group");
    }
    // The connection to the same kind of DCS can change at run time; another kind needs a restart.
    if mem::discriminant(&new.dcs) != mem::discriminant(&old.dcs) {
        new.dcs = old.dcs.clone();
        kept.push(old.dcs.section());
    }
    for (key, path) in [("data_dir", "postgresql.data_dir"), ("config_dir", "postgresql.config_dir")] {
        let before = old.document.get("postgresql").and_then(|section| section.get(key)).cloned();
        let Some(Value::Object(section)) = new.document.get_mut("postgresql") else { continue };
        if section.get(key) == before.as_ref() {
            continue;
        }
        match before {
            Some(value) => section.insert(key.to_owned(), value),
            None => section.shift_remove(key),
        };
        kept.push(path);
    }
    kept
}

fn node(local: &LocalConfig, postgres: Option<&PostgresConfig>, dynamic: &Map<String, Value>) -> NodeConfig {
    let initial = local.bootstrap.as_ref().map(|bootstrap| bootstrap.dcs.clone());
    NodeConfig {
        name: local.name.clone(),
        scope: local.scope.clone(),
        site: local.site.clone().or_else(|| SiteRecord::read(dynamic).map(|record| record.here)),
        machine: std::env::var("PGHERD_MACHINE").ok(),
        tags: local.tags.clone(),
        conn_url: postgres.map(PostgresConfig::conn_url).unwrap_or_default(),
        api_url: local.restapi.api_url(),
        is_api_open: local.restapi.is_open(),
        has_service: match &local.dcs {
            DcsConfig::Kubernetes(_) => true,
            DcsConfig::Consul(consul) => consul.register_service,
            DcsConfig::Etcd(_)
            | DcsConfig::Etcd3(_)
            | DcsConfig::ZooKeeper(_)
            | DcsConfig::Unsupported(_)
            | DcsConfig::Missing => false,
        },
        proxy_url: postgres.and_then(PostgresConfig::proxy_url),
        backup_server: postgres.and_then(|config| config.backup.as_ref()?.published_server(&config.data_dir)),
        may_bootstrap: local.bootstrap.is_some(),
        initial_config: if dynamic.is_empty() { initial.unwrap_or_default() } else { dynamic.clone() },
        has_leaderless_method: postgres.is_some_and(|config| !config.leaderless_methods().is_empty()),
        remove_on_divergence: postgres.is_some_and(|config| config.remove_data_directory_on_diverged_timelines),
        remove_on_rewind_failure: postgres.is_some_and(|config| config.remove_data_directory_on_rewind_failure),
    }
}

#[cfg(test)]
mod tests;
