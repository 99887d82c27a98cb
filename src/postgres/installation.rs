//! Paths, programs, users and state of one server on this machine. All operations get an [`Installation`] and keep no
//! such facts of their own.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::{ControlData, CopyProgress, LostCommits, PostgresState, Upstream, link};
use pgherd_config::by_role::SettingsRole;
use pgherd_config::{self as config, Credentials, PostgresConfig};
use pgherd_io::routing::Routing;

use super::client::connection::{self, CONNECT_LIMIT, ConnectionFailure, OPTIONS};
pub use super::client::connection::{PgSession, describe};
use super::client::pgpass::ConnParams;
use super::client::{libpq, limits};
use super::conf::write;
use super::create::copy_meter::CopyMeter;
use super::data::control_data::ControlReport;
use super::processes::process::{self, KnownPostmaster, PidFileOwner};
use super::processes::programs::{self, Program};
use super::program_search::{BinDirSearch, find_bin_dir, on_path, program_major};
pub use super::program_search::{find_program, server_programs, service_programs};
use super::version_paths;
pub use super::version_paths::installed as installed_versions;
use super::{PgError, version};

/// Time limit for tools that only read files.
const READ_LIMIT: Duration = Duration::from_secs(10);

/// Time limit for the search for the programs, which runs one of them to get its version. The caller's thread waits for
/// it, and may belong to the runtime.
const SEARCH_LIMIT: Duration = Duration::from_secs(5);

/// Which statements `pg_stat_statements` counts. Without that extension the setting has no effect.
const TRACK: &str = "pg_stat_statements.track";

/// A path and the modification time of the file.
type Stamped = (PathBuf, Option<SystemTime>);

/// How the server was just before an unplanned stop.
#[derive(Clone, Copy, Default)]
pub(super) struct BeforeStop {
    /// For how long its commits had waited for standbys, in milliseconds.
    pub(super) commit_wait_ms: Option<u64>,
    pub(super) is_silent: bool,
}

/// One server on this machine, running or not.
pub struct Installation {
    /// The settings in force, and the role that they are for. `None`: the common ones.
    config: RwLock<(Arc<PostgresConfig>, Option<SettingsRole>)>,
    state: Mutex<(PostgresState, Instant)>,
    /// Since when the server has accepted no writes: it was told to stop, or was found dead. `None`: it runs, or has
    /// not run since this agent started.
    down_since: Mutex<Option<Instant>>,
    pub(super) before_stop: Mutex<BeforeStop>,
    /// The postmaster last seen.
    pub(super) postmaster: KnownPostmaster,
    /// The settings that the running server listens by. Changed settings apply from its next start.
    address: RwLock<Option<Arc<PostgresConfig>>>,
    /// The directory of the server's only socket during a custom bootstrap, when only the agent may connect.
    private_socket: RwLock<Option<String>>,
    bin_dir_search: Mutex<BinDirSearch>,
    programs_version_cache: Mutex<Option<(Stamped, u32)>>,
    /// The agent's queries appear in `pg_stat_statements`, because its user may not change that.
    is_tracked: AtomicBool,
    /// Measures the copy that is being made: of another server or from a backup.
    copy: Mutex<Weak<CopyMeter>>,
    /// Measures the backup that is being made.
    backup: Mutex<Weak<CopyMeter>>,
    /// The commits that the last rewind has removed.
    lost_commits: Mutex<Option<LostCommits>>,
    copies: Arc<tokio::sync::Mutex<()>>,
    /// Whether load balancers may send connections to the server.
    pub routing: Arc<Routing>,
}

fn in_role(config: Arc<PostgresConfig>, role: Option<SettingsRole>) -> Arc<PostgresConfig> {
    role.filter(|_| !config.roles.is_empty()).map(|role| Arc::new(config.in_role(role))).unwrap_or(config)
}

impl Installation {
    /// A server that counts as stopped until the first probe.
    pub fn new(config: Arc<PostgresConfig>) -> Self {
        Self {
            config: RwLock::new((config, None)),
            state: Mutex::new((PostgresState::Stopped, Instant::now())),
            down_since: Mutex::new(None),
            before_stop: Mutex::default(),
            postmaster: KnownPostmaster::default(),
            address: RwLock::new(None),
            private_socket: RwLock::new(None),
            bin_dir_search: Mutex::default(),
            programs_version_cache: Mutex::new(None),
            is_tracked: AtomicBool::new(false),
            copy: Mutex::default(),
            backup: Mutex::default(),
            lost_commits: Mutex::default(),
            copies: Arc::default(),
            routing: Arc::default(),
        }
    }

    /// The current settings.
    pub fn config(&self) -> Arc<PostgresConfig> {
        Arc::clone(&self.config.read().0)
    }

    /// The role whose settings are in force.
    pub(super) fn role(&self) -> Option<SettingsRole> {
        self.config.read().1
    }

    /// Puts the settings of this role in force, for all files that are written from now on.
    pub(super) fn set_role(&self, role: SettingsRole) {
        let mut held = self.config.write();
        *held = (in_role(Arc::clone(&held.0), Some(role)), Some(role));
    }

    /// Replaces the settings. The role stays.
    pub fn set_config(&self, config: Arc<PostgresConfig>) {
        let has_other_programs = self.config().bin_dir != config.bin_dir;
        let mut held = self.config.write();
        held.0 = in_role(config, held.1);
        drop(held);
        if has_other_programs {
            *self.bin_dir_search.lock() = BinDirSearch::default();
        }
    }

    /// Records that the running server listens by the current settings, and on `port` if that is given.
    pub fn set_running_address(&self, port: Option<u16>) {
        let config = self.config();
        let address = match port {
            Some(port) if port != config.port => Arc::new(PostgresConfig { port, ..PostgresConfig::clone(&config) }),
            _ => config,
        };
        *self.address.write() = Some(address);
    }

    /// Records that the server has only a socket in this directory. `None`: it listens as configured.
    pub fn set_private_socket(&self, directory: Option<String>) {
        *self.private_socket.write() = directory;
    }

    /// The state of the server, and since when it has had it.
    pub fn state(&self) -> (PostgresState, Instant) {
        *self.state.lock()
    }

    /// Sets the state. The time of entry changes only if the state is a new one.
    pub fn set_state(&self, state: PostgresState) {
        let mut held = self.state.lock();
        if held.0 == state {
            return;
        }
        let now = Instant::now();
        // A server that is to be stopped or restarted serves its clients until it gets the signal.
        let may_serve =
            |state| matches!(state, PostgresState::Running | PostgresState::Stopping | PostgresState::Restarting);
        if state == PostgresState::Running {
            *self.down_since.lock() = None;
            *self.before_stop.lock() = BeforeStop::default();
        } else if may_serve(held.0) && !may_serve(state) {
            self.begin_downtime();
        }
        // A restart closes the route only after its checkpoint.
        if state != PostgresState::Restarting {
            self.routing.set_open(state == PostgresState::Running);
        }
        *held = (state, now);
    }

    /// Records that the server gets the signal to stop now, unless it already had it. From then on it accepts no
    /// writes.
    pub(super) fn begin_downtime(&self) {
        self.begin_downtime_at(Instant::now());
    }

    /// The same for a server that was found to accept none since that time.
    pub(super) fn begin_downtime_at(&self, since: Instant) {
        self.down_since.lock().get_or_insert(since);
    }

    /// For how long the server has accepted no writes because it was told to stop or is dead; `None`: it runs, or has
    /// not run since this agent started.
    pub fn down_for(&self) -> Option<Duration> {
        self.down_since.lock().map(|since| since.elapsed())
    }

    /// Records the commits that a rewind removes now.
    pub(super) fn set_lost_commits(&self, lost: Option<LostCommits>) {
        *self.lost_commits.lock() = lost;
    }

    /// The commits that the last rewind has removed; `None`: there was none, or they could not be counted.
    pub fn lost_commits(&self) -> Option<LostCommits> {
        self.lost_commits.lock().clone()
    }

    /// Makes [`Self::copy_progress`] and [`Self::copy_idle`] describe a new copy, until the meter is dropped.
    pub(super) fn measure_copy(&self, meter: CopyMeter) -> Arc<CopyMeter> {
        let meter = Arc::new(meter);
        *self.copy.lock() = Arc::downgrade(&meter);
        meter
    }

    /// The progress of the copy that is being made; `None`: there is none, or its progress is unknown.
    pub fn copy_progress(&self) -> Option<CopyProgress> {
        let meter = self.copy.lock().upgrade()?;
        meter.progress()
    }

    /// For how long `pg_basebackup` or `pg_rewind` has only waited for the server that it copies. `None`: neither is
    /// running. Must be called repeatedly, and blocks briefly.
    pub fn copy_idle(&self) -> Option<Duration> {
        let meter = self.copy.lock().upgrade()?;
        meter.idle()
    }

    /// Makes [`Self::backup_progress`] return the progress of a new backup, until the meter is dropped.
    pub(super) fn measure_backup(&self) -> Arc<CopyMeter> {
        let meter: Arc<CopyMeter> = Arc::default();
        *self.backup.lock() = Arc::downgrade(&meter);
        meter
    }

    /// The progress of the backup that is being made; `None`: there is none, or its progress is unknown.
    pub fn backup_progress(&self) -> Option<CopyProgress> {
        let meter = self.backup.lock().upgrade()?;
        meter.progress()
    }

    /// Held while a copy beside the data directory is made or used: there can be only one.
    pub fn copies(&self) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.copies)
    }

    /// The data directory.
    pub fn data_dir(&self) -> PathBuf {
        PathBuf::from(&self.config().data_dir)
    }

    /// The WAL directory: `pg_wal`, or `pg_xlog` before PostgreSQL 10.
    pub fn wal_dir(&self) -> PathBuf {
        let old = self.data_dir().join("pg_xlog");
        if old.is_dir() { old } else { self.data_dir().join("pg_wal") }
    }

    /// The main configuration file.
    pub fn config_file(&self) -> PathBuf {
        let config = self.config();
        Path::new(&config.config_dir).join(format!("{}.conf", config.config_base_name))
    }

    fn program_name(&self, tool: &str) -> String {
        self.config().bin_name.get(tool).cloned().unwrap_or_else(|| tool.to_owned())
    }

    /// The path of a program: in `bin_dir` if that is configured; else beside the server's program; else in PATH. After
    /// an upgrade, `bin_dir` may still name the old version. Then the directory beside it is used.
    pub fn program_path(&self, tool: &str) -> PathBuf {
        let name = self.program_name(tool);
        let config = self.config();
        if !config.bin_dir.is_empty() {
            return self.bin_dir_for_data(PathBuf::from(&config.bin_dir)).join(name);
        }
        let beside = self.bin_dir().map(|directory| directory.join(&name)).filter(|path| path.is_file());
        beside.or_else(|| on_path(&name).next()).unwrap_or_else(|| PathBuf::from(name))
    }

    /// The configured directory, unless it has another major version than the data. A number in its path is only a
    /// hint: it may be a minor version, or belong to a name.
    fn bin_dir_for_data(&self, configured: PathBuf) -> PathBuf {
        let major = self.data_major();
        let Some(other) = major.and_then(|major| version_paths::programs_beside(&configured, major)) else {
            return configured;
        };
        let (server, hinted) = (configured.join(self.program_name("postgres")), other.clone());
        let find = move || Some(if program_major(&server) == major { configured } else { other });
        self.bin_dir_search.lock().result(major, SEARCH_LIMIT, find).unwrap_or(hinted)
    }

    /// The major version of the data, or of those that will be copied from an upgraded leader.
    fn data_major(&self) -> Option<u32> {
        let upgraded = || self.config().upgrade.as_ref().map(|upgrade| upgrade.version * 10_000);
        version::of_data_dir(&self.data_dir()).or_else(upgraded)
    }

    /// The directory of the programs that this agent uses when the data have this later major version (`180000`).
    pub fn programs_for(&self, major: u32) -> Option<PathBuf> {
        match self.config().bin_dir.as_str() {
            "" => version_paths::usual_programs(major),
            configured => version_paths::programs_beside(Path::new(configured), major),
        }
    }

    /// The directory of the programs for the version before an upgrade, which `bin_dir` may still name.
    pub fn earlier_programs(&self, major: u32) -> Option<PathBuf> {
        let configured = self.config().bin_dir.clone();
        let is_named = version_paths::names_version(&configured, major);
        let programs = if is_named { Some(PathBuf::from(configured)) } else { self.programs_for(major) };
        programs.filter(|directory| directory.join(self.program_name("postgres")).is_file())
    }

    /// Whether the server among [these programs](Self::earlier_programs) starts. It may have lost a library.
    pub async fn can_run_earlier(&self, major: u32) -> bool {
        let Some(directory) = self.earlier_programs(major) else { return false };
        programs::server_version(&directory.join(self.program_name("postgres"))).await.is_ok()
    }

    /// The directory of the programs if none is configured. It is looked up once for each major version of the data
    /// directory.
    fn bin_dir(&self) -> Option<PathBuf> {
        let (major, name) = (self.data_major(), self.program_name("postgres"));
        let mut search = self.bin_dir_search.lock();
        search.result(major, SEARCH_LIMIT, move || find_bin_dir(major, on_path(&name), installed_versions(&name)))
    }

    /// One of PostgreSQL's programs, without arguments.
    pub fn tool(&self, name: &str) -> Program {
        Program::new(self.program_path(name))
    }

    /// The version of the programs including the minor part, from `postgres --version`. Cached until the program file
    /// changes.
    pub async fn programs_version(&self) -> Result<u32, PgError> {
        let path = self.program_path("postgres");
        let stamp = std::fs::metadata(&path).and_then(|metadata| metadata.modified()).ok();
        if let Some((of, version)) = &*self.programs_version_cache.lock()
            && *of == (path.clone(), stamp)
        {
            return Ok(*version);
        }
        let version = programs::server_version(&path).await?;
        *self.programs_version_cache.lock() = Some(((path, stamp), version));
        Ok(version)
    }

    #[doc(hidden)]
    pub async fn described_parameters(&self) -> Result<BTreeSet<String>, PgError> {
        self.program_parameters(None).described().await.cloned()
    }

    /// The major version of the programs (90600 for 9.6, 150000 for 15).
    pub async fn tools_version(&self) -> Result<u32, PgError> {
        Ok(version::major(self.programs_version().await?))
    }

    /// The password file. The path is absolute, because the server reads it from another working directory.
    ///
    /// Without a setting it is `~/pgpass`, as with Patroni, or `~/pgpass-PORT` for another port than 5432: each member
    /// overwrites its file, and several members of one user have different ports.
    pub fn pgpass(&self) -> PathBuf {
        let config = self.config();
        let home = || libpq::home(libpq::agent_environment()).unwrap_or_default();
        let path = match (&config.pgpass, config.port) {
            (Some(path), _) => PathBuf::from(path),
            (None, 5432) => home().join("pgpass"),
            (None, port) => home().join(format!("pgpass-{port}")),
        };
        std::path::absolute(&path).unwrap_or(path)
    }

    /// Removes the files that make the next start a recovery.
    pub fn remove_recovery_conf(&self) -> Result<(), PgError> {
        for name in ["recovery.conf", "recovery.signal", "standby.signal"] {
            write::remove(&self.data_dir().join(name))?;
        }
        Ok(())
    }

    fn local(&self, credentials: &Credentials, on_socket: bool) -> ConnParams {
        let address = self.address.read().clone();
        let config = address.unwrap_or_else(|| self.config());
        let private = self.private_socket.read().clone();
        let host = private.unwrap_or_else(|| local_host(&config, on_socket));
        let address = config::postgresql::localhost_address(&config.listen_addresses).filter(|_| host == "localhost");
        ConnParams {
            host: Some(host),
            address: address.map(str::to_owned),
            port: Some(config.port),
            dbname: Some(config.database.clone()),
            credentials: credentials.clone(),
            extra: Vec::new(),
            keepalive: config.keepalive,
            // The server may still have older access rules, and the agent must be able to change them.
            never_in_clear: false,
            owner: Some(nix::unistd::geteuid().as_raw()),
        }
    }

    /// Connection parameters of the superuser on this server.
    pub fn superuser_params(&self) -> ConnParams {
        let config = self.config();
        self.local(&config.superuser, config.use_unix_socket)
    }

    /// Connection parameters of the superuser through the Unix socket, for programs that cannot use TCP.
    pub fn superuser_params_on_socket(&self) -> ConnParams {
        self.local(&self.config().superuser, true)
    }

    /// Connection parameters of the replication user on this server.
    pub fn local_replication_params(&self) -> ConnParams {
        let config = self.config();
        self.local(&config.replication, config.use_unix_socket_repl)
    }

    /// Connection parameters of the replication user on another server.
    pub fn replication_params(&self, upstream: &Upstream) -> ConnParams {
        let config = self.config();
        ConnParams::to(upstream, &config.replication, &config)
    }

    /// Connection parameters of the rewind user, or else of the superuser, on another server.
    pub fn rewind_params(&self, upstream: &Upstream) -> ConnParams {
        let config = self.config();
        ConnParams::to(upstream, config.rewind.as_ref().unwrap_or(&config.superuser), &config)
    }

    /// `PGOPTIONS` for a program that works in this server, or in one of the same version.
    pub(crate) fn unlimited_options(&self) -> String {
        limits::lifting_options(version::of_data_dir(&self.data_dir()))
    }

    /// Opens a connection, with short time limits on both sides.
    pub async fn connect(&self, params: &ConnParams) -> Result<PgSession, PgError> {
        Ok(connection::open(params, "Patroni", CONNECT_LIMIT).await?)
    }

    /// Connects to the local server, to `database` or the configured one. The agent's queries are no workload, so the
    /// session keeps them out of `pg_stat_statements`. PostgreSQL allows that setting only to superusers and refuses
    /// the connection of others; they connect without it.
    pub async fn connect_local(
        &self,
        database: Option<&str>,
        application: &str,
        limit: Duration,
    ) -> Result<PgSession, ConnectionFailure> {
        let mut params = self.superuser_params();
        params.dbname = database.map(str::to_owned).or(params.dbname);
        self.connect_untracked(params, application, limit).await
    }

    /// Connects to a user's database for a short look, under a name that does not hold up the cut-over of a link.
    pub async fn visit(&self, database: &str) -> Result<PgSession, ConnectionFailure> {
        self.connect_local(Some(database), link::APPLICATION, CONNECT_LIMIT).await
    }

    /// Connects to `database` or the configured one, for writes or long work. The login lifts the limits of the role
    /// and the database, because `transaction_timeout` could end a statement that lifts them.
    pub async fn connect_unlimited(&self, database: Option<&str>) -> Result<PgSession, PgError> {
        let mut params = self.superuser_params();
        params.dbname = database.map(str::to_owned).or(params.dbname);
        params.extra.push((OPTIONS.to_owned(), self.unlimited_options()));
        let session = self.connect_untracked(params, "pgherd", CONNECT_LIMIT).await?;
        // Like Patroni, the agent accepts a user that is no superuser.
        let _ = session.batch_execute(&format!("SET {}", limits::UNLIMITED_FILES)).await;
        Ok(session)
    }

    async fn connect_untracked(
        &self,
        params: ConnParams,
        application: &str,
        limit: Duration,
    ) -> Result<PgSession, ConnectionFailure> {
        if !self.is_tracked.load(Ordering::Relaxed) {
            let mut untracked = params.clone();
            untracked.extra.push((OPTIONS.to_owned(), format!("-c {TRACK}=none")));
            match connection::open(&untracked, application, limit).await {
                Err(ConnectionFailure::Refused(why)) if why.contains(TRACK) => {
                    tracing::info!("the agent's queries will appear in pg_stat_statements: {why}");
                    self.is_tracked.store(true, Ordering::Relaxed);
                }
                opened => return opened,
            }
        }
        connection::open(&params, application, limit).await
    }

    /// The process that uses the data directory. The postmaster last seen comes before the one in the pid file: a
    /// server whose files were deleted is still running.
    pub fn pid_file_owner(&self) -> PidFileOwner {
        if let Some(postmaster) = self.postmaster.living() {
            self.postmaster.learn_program();
            return PidFileOwner::Postmaster(postmaster);
        }
        let named = process::pid_file_owner(&self.data_dir(), self.postmaster.known().program);
        if let PidFileOwner::Postmaster(postmaster) = named {
            self.postmaster.set(postmaster);
        }
        named
    }

    /// Whether a postmaster of this data directory is running.
    pub fn is_running(&self) -> bool {
        matches!(self.pid_file_owner(), PidFileOwner::Postmaster(_))
    }

    /// The whole output of `pg_controldata`.
    pub async fn control_report(&self) -> Result<ControlReport, PgError> {
        let program = self.tool("pg_controldata").in_c_locale().arg(self.data_dir().display().to_string());
        let output = program.limit(READ_LIMIT).run_ok(&CancellationToken::new()).await?;
        Ok(ControlReport::parse(&output.stdout))
    }

    /// The part of `pg_controldata`'s output that decisions use.
    pub async fn control_data(&self) -> Result<ControlData, PgError> {
        Ok(self.control_report().await?.facts())
    }
}

/// The host for local connections: the first socket directory if `on_socket` is set and there is one, else the first
/// listen address.
fn local_host(config: &PostgresConfig, on_socket: bool) -> String {
    let socket = config.socket_directory().filter(|_| on_socket);
    socket.unwrap_or_else(|| config::postgresql::local_host(&config.listen_addresses)).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::wire::ConnectionTarget;
    use pgherd_config::fixtures::config;

    #[test]
    fn a_relative_password_file_path_becomes_absolute() {
        let installation =
            Installation::new(Arc::new(PostgresConfig { pgpass: Some("secrets/pgpass".to_owned()), ..config(&[]) }));
        assert_eq!(installation.pgpass(), std::env::current_dir().unwrap().join("secrets/pgpass"));
    }

    #[test]
    fn members_of_one_user_have_different_password_files() {
        let file = |port| Installation::new(Arc::new(PostgresConfig { pgpass: None, port, ..config(&[]) })).pgpass();
        assert!(file(5432).ends_with("pgpass") && file(5433).ends_with("pgpass-5433"));
    }

    #[test]
    fn logins_go_only_to_addresses_at_which_the_server_listens() {
        for (listen, host, address) in [
            ("0.0.0.0", "localhost", Some("127.0.0.1")),
            ("10.0.0.1, 127.0.0.1", "localhost", Some("127.0.0.1")),
            ("*", "localhost", None),
            ("127.0.0.1,localhost", "localhost", None),
            ("10.0.0.1", "10.0.0.1", None),
        ] {
            let installation =
                Installation::new(Arc::new(PostgresConfig { listen_addresses: listen.to_owned(), ..config(&[]) }));
            let target = ConnectionTarget::new(&installation.superuser_params()).unwrap();
            assert_eq!((target.host.as_str(), target.address.as_deref()), (host, address), "{listen}");
            assert_eq!(target.owner, Some(nix::unistd::geteuid().as_raw()));
            let on_socket = installation.superuser_params_on_socket();
            assert_eq!((on_socket.host.as_deref(), on_socket.address), (Some("/var/run/postgresql"), None));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_is_down_from_its_signal_on() {
        let installation = Installation::new(Arc::new(config(&[])));
        let second = Duration::from_secs(1);
        installation.set_state(PostgresState::Starting);
        assert_eq!(installation.down_for(), None, "it has not run yet");
        installation.set_state(PostgresState::Running);
        // The script `before_stop` runs while clients still write.
        installation.set_state(PostgresState::Stopping);
        tokio::time::advance(second).await;
        assert_eq!(installation.down_for(), None);
        for _ in 0..2 {
            installation.begin_downtime();
            tokio::time::advance(second).await;
        }
        installation.set_state(PostgresState::Stopped);
        assert_eq!(installation.down_for(), Some(second * 2));
        installation.set_state(PostgresState::Running);
        assert_eq!(installation.down_for(), None);
        installation.set_state(PostgresState::Crashed);
        tokio::time::advance(second).await;
        assert_eq!(installation.down_for(), Some(second));
    }
}
