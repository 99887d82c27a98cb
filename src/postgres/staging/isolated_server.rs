//! A server that runs on a copy of the data while the cluster continues to run on the same machine.
//!
//! It listens only on a Unix socket, in a directory that only the server's user can enter. It archives nothing, loads
//! none of the configured libraries and runs no subscriptions, because those would affect other systems. It ends with
//! the agent.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use pgherd_config::PostgresConfig;
use pgherd_config::backup::BackupConfig;

use super::shared_tablespaces;
use crate::backup::backup_job::create_own_directory;
use crate::client::connection::{self, CONNECT_LIMIT, ConnectionFailure, PgSession};
use crate::client::limits;
use crate::client::pgpass::ConnParams;
use crate::installation::Installation;
use crate::processes::leftovers::marked;
use crate::processes::programs::{Program, ProgramOutput};
use crate::{PgError, blocking, conf, version};

const PORT: u16 = 5432;

/// Only the server's own user can reach the socket.
const TRUST: &str = "local all all trust\nlocal replication all trust\n";

/// How often a connection to the server is tried.
const CONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// Parameters that must be at least as high as on the original server, or the WAL cannot be replayed.
pub(crate) const KEPT_PARAMETERS: [&str; 5] =
    ["max_connections", "max_prepared_transactions", "max_locks_per_transaction", "max_worker_processes", "wal_level"];

/// The error of a server that lacks the extension that has written a WAL record, for example `resource manager with ID
/// 128 not registered`.
const UNKNOWN_RECORD: &str = "resource manager with ID";

/// A server on data beside the cluster's.
pub(crate) struct IsolatedServer<'a> {
    installation: &'a Installation,
    pub data_dir: PathBuf,
    /// The directory of its socket and configuration.
    pub(crate) runtime_dir: PathBuf,
    /// The programs of another major version than the cluster's.
    programs: Option<PathBuf>,
    /// The number in the name of its socket.
    port: u16,
    args: Vec<String>,
    /// Recovery needs the configured libraries.
    needs_libraries: AtomicBool,
}

impl<'a> IsolatedServer<'a> {
    /// Writes its configuration. `replaces_data_dir`: the data will replace the cluster's, so their WAL is archived
    /// later.
    pub(crate) async fn prepare(
        installation: &'a Installation,
        data_dir: PathBuf,
        replaces_data_dir: bool,
    ) -> Result<Self, PgError> {
        let runtime_dir = write_runtime_files(installation).await?;
        let args = arguments(&installation.config(), &data_dir, &runtime_dir, replaces_data_dir);
        let here = data_dir.clone();
        blocking(move || shared_tablespaces::forbid_new(&here)).await?;
        let (programs, needs_libraries) = (None, AtomicBool::new(false));
        Ok(Self { installation, data_dir, runtime_dir, programs, port: PORT, args, needs_libraries })
    }

    /// Uses the programs in this directory.
    pub(crate) fn with_programs(self, programs: &Path) -> Self {
        Self { programs: Some(programs.to_owned()), ..self }
    }

    /// Uses the settings in this file, with their access rules, certificates and libraries, instead of none. The server
    /// still has no effect on others, and needs little memory.
    pub(crate) fn with_settings(mut self, file: &Path) -> Self {
        const OWN: [&str; 6] = [
            "config_file=",
            "hba_file=",
            "ident_file=",
            "ssl=",
            "shared_preload_libraries=",
            "session_preload_libraries=",
        ];
        let kept =
            self.args.chunks(2).filter(|pair| !pair.iter().any(|arg| OWN.iter().any(|own| arg.starts_with(own))));
        self.args = kept.flatten().cloned().collect();
        let mut settings =
            vec![format!("config_file={}", file.display()), format!("data_directory={}", self.data_dir.display())];
        // Without workers, libraries such as pg_cron do nothing.
        let quiet =
            ["max_worker_processes=0", "shared_buffers=16MB", "huge_pages=off", "log_line_prefix=", "lc_messages=C"];
        settings.extend(quiet.map(str::to_owned));
        settings.push(format!("external_pid_file={}", self.runtime_dir.join("pid").display()));
        if version::of_data_dir(&self.data_dir).is_some_and(|major| major < 150_000) {
            settings.push("stats_temp_directory=pg_stat_tmp".to_owned());
        }
        self.args.extend(settings.into_iter().flat_map(|setting| ["-c".to_owned(), setting]));
        self
    }

    /// Makes this server a standby of `primary`, to which it logs in as `user`. It reads no archive, and has no delay.
    pub(crate) fn following(mut self, primary: &Self, user: &str) -> Self {
        self.port = primary.port + 1;
        let mut params = primary.params_of(user);
        // Those for TLS would need secrets, and have no effect on a socket.
        params.credentials.options.clear();
        let own = [format!("port={}", self.port), format!("primary_conninfo={}", params.text())];
        let settings = ["hot_standby=on", "restore_command=", "recovery_min_apply_delay=0"].map(str::to_owned);
        self.args.extend(settings.into_iter().chain(own).flat_map(|setting| ["-c".to_owned(), setting]));
        self
    }

    /// Starts the server of a new cluster, calls `ask` with the outcome of a login of `user`, and shuts the server
    /// down. `is_trusted`: with access rules that allow the login. The inner error is what the server said instead of
    /// starting, or its first complaint if `ask` has no answer.
    pub(crate) async fn try_start<T>(
        &self,
        user: &str,
        is_trusted: bool,
        ask: impl AsyncFnOnce(Result<PgSession, PgError>) -> Result<Option<T>, PgError>,
        cancel: &CancellationToken,
    ) -> Result<Result<T, String>, PgError> {
        let trust = format!("hba_file={}", self.runtime_dir.join("pg_hba.conf").display());
        let (program, params) = (self.program(&[trust.as_str()][..usize::from(is_trusted)]), self.params_of(user));
        let mut running = std::pin::pin!(program.run(cancel));
        let answer = tokio::select! {
            biased;
            ended = &mut running => return Ok(Err(last_words(&ended?))),
            answer = async { ask(connect_when_ready(&params).await).await } => answer,
        };
        let ended = self.shut_down(running, cancel).await;
        let (answer, ended) = (answer?, ended?);
        Ok(answer.ok_or_else(|| first_complaint(&ended)))
    }

    async fn shut_down(
        &self,
        running: impl Future<Output = Result<ProgramOutput, PgError>>,
        cancel: &CancellationToken,
    ) -> Result<ProgramOutput, PgError> {
        let data_dir = self.data_dir.display().to_string();
        let stop = Program::new(self.program_path("pg_ctl"));
        let stop = stop.args(["stop", "-m", "fast", "-w", "-t", "86400", "-D", &data_dir]);
        // If `pg_ctl` fails, the server is killed.
        Ok(tokio::try_join!(stop.run_ok(cancel), running)?.1)
    }

    /// The path of a program for the version of the data.
    pub(crate) fn program_path(&self, name: &str) -> PathBuf {
        self.programs.as_ref().map_or_else(|| self.installation.program_path(name), |programs| programs.join(name))
    }

    /// Runs the server until its recovery has finished, calls `ask` with a connection, and shuts the server down.
    pub(crate) async fn run<T>(
        &self,
        more: &[&str],
        ask: impl AsyncFnOnce(PgSession) -> Result<T, PgError>,
        cancel: &CancellationToken,
    ) -> Result<T, PgError> {
        let params = self.params(None);
        let (session, mut running) = loop {
            let program = self.program(more);
            let mut running = Box::pin(async move { program.run(cancel).await });
            let ended = tokio::select! {
                biased;
                ended = &mut running => ended?,
                session = connect_when_ready(&params) => break (session?, running),
            };
            if !ended.stderr.contains(UNKNOWN_RECORD) || self.needs_libraries.swap(true, Ordering::Relaxed) {
                return Err(exit_error(&ended));
            }
            tracing::info!("the WAL contains records of an extension; it is replayed with shared_preload_libraries");
        };
        let answer = tokio::select! {
            biased;
            ended = &mut running => return Err(exit_error(&ended?)),
            answer = ask(session) => answer,
        };
        let ended = self.shut_down(running, cancel).await;
        answer.and_then(|answer| ended.map(|_| answer))
    }

    fn program(&self, more: &[&str]) -> Program {
        let mut settings: Vec<String> = more.iter().map(|setting| (*setting).to_owned()).collect();
        if self.needs_libraries.load(Ordering::Relaxed) {
            let config = self.installation.config();
            let libraries = config.parameters.get("shared_preload_libraries").cloned().unwrap_or_default();
            settings.push(format!("shared_preload_libraries={libraries}"));
            // Libraries such as pg_cron would begin to work with the copy.
            settings.push("max_worker_processes=0".to_owned());
        }
        let program = marked(Program::new(self.program_path("postgres")), &self.data_dir).in_c_locale();
        let settings = settings.into_iter().flat_map(|setting| ["-c".to_owned(), setting]);
        program.args(self.args.clone()).args(settings)
    }

    /// Connects to a database; `None`: to the configured one.
    pub(crate) async fn connect(&self, database: Option<&str>) -> Result<PgSession, ConnectionFailure> {
        let (mut params, major) = (self.params(database), version::of_data_dir(&self.data_dir));
        params.extra.push((connection::OPTIONS.to_owned(), limits::lifting_options(major)));
        connection::open(&params, "pgherd", CONNECT_LIMIT).await
    }

    /// The parameters of a connection to a database; `None`: to the configured one.
    pub(crate) fn params(&self, database: Option<&str>) -> ConnParams {
        let mut params = self.installation.superuser_params_on_socket();
        (params.host, params.port) = (Some(self.runtime_dir.display().to_string()), Some(self.port));
        params.dbname = database.map(str::to_owned).or(params.dbname);
        params
    }

    /// The same for a new cluster, which has only the user that `initdb` has created.
    fn params_of(&self, user: &str) -> ConnParams {
        let mut params = self.params(Some("postgres"));
        params.credentials.username = Some(user.to_owned());
        params
    }
}

async fn open(params: &ConnParams) -> Result<PgSession, ConnectionFailure> {
    let session = connection::open(params, "pgherd", CONNECT_LIMIT).await?;
    limits::lift(&session).await.map_err(|error| ConnectionFailure::classify(&error))?;
    Ok(session)
}

/// Waits until the recovery has finished and the server accepts connections.
async fn connect_when_ready(params: &ConnParams) -> Result<PgSession, PgError> {
    loop {
        match open(params).await {
            Ok(session) => return Ok(session),
            Err(ConnectionFailure::Refused(why)) => return Err(PgError::Query(why)),
            Err(
                ConnectionFailure::NotReady(_)
                | ConnectionFailure::StorageFailure(_)
                | ConnectionFailure::NoResponse(_),
            ) => tokio::time::sleep(CONNECT_INTERVAL).await,
        }
    }
}

/// What a server that did not start has said, without what every server says.
fn last_words(ended: &ProgramOutput) -> String {
    const USUAL: [&str; 5] =
        ["starting PostgreSQL", "listening on", "system is shut down", "background worker", "max_worker_processes"];
    let lines = ended.stderr.lines().filter(|line| !USUAL.iter().any(|usual| line.contains(usual)));
    let words = lines.map(|line| line.split_once(":  ").map_or(line, |(_, words)| words).trim());
    words.take(6).map(str::to_owned).reduce(|all, one| format!("{all}; {one}")).unwrap_or_else(|| ended.detail())
}

/// The first error of a server that has run, except those of its start and its shutdown.
fn first_complaint(ended: &ProgramOutput) -> String {
    let errors = ended.stderr.lines().filter_map(|line| line.split_once("FATAL:").or(line.split_once("ERROR:")));
    let is_usual = |words: &&str| words.starts_with("the database system is") || words.starts_with("terminating");
    errors.map(|(_, words)| words.trim()).find(|words| !is_usual(words)).unwrap_or("it has logged no error").to_owned()
}

/// Creates the directory for the sockets and the configuration of isolated servers. Returns its path.
pub(crate) async fn write_runtime_files(installation: &Installation) -> Result<PathBuf, PgError> {
    let runtime_dir = Path::new(&BackupConfig::directory(&installation.config().data_dir)).join("beside");
    blocking(move || {
        runtime_dir.parent().into_iter().chain([runtime_dir.as_path()]).try_for_each(create_own_directory)?;
        for (name, text) in [("pg_hba.conf", TRUST), ("pg_ident.conf", ""), ("postgresql.conf", "")] {
            conf::write::replace(&runtime_dir.join(name), text, 0o600)?;
        }
        Ok(runtime_dir)
    })
    .await
}

/// Removes them. The directory above stays if it has the configuration of pgBackRest. Blocks.
pub(crate) fn remove_runtime_files(data_dir: &Path) {
    let parent = PathBuf::from(BackupConfig::directory(&data_dir.display().to_string()));
    let _ = fs::remove_dir_all(parent.join("beside"));
    let _ = fs::remove_dir(parent);
}

/// The command line. Its settings override those in the copy's own files.
fn arguments(config: &PostgresConfig, data_dir: &Path, runtime_dir: &Path, replaces_data_dir: bool) -> Vec<String> {
    let file = |name: &str| runtime_dir.join(name).display().to_string();
    let mut settings = vec![
        ("config_file", file("postgresql.conf")),
        ("hba_file", file("pg_hba.conf")),
        ("ident_file", file("pg_ident.conf")),
        ("unix_socket_directories", runtime_dir.display().to_string()),
        ("unix_socket_permissions", "0700".to_owned()),
        ("listen_addresses", String::new()),
        ("port", PORT.to_string()),
        ("ssl", "off".to_owned()),
        // With `on`, finished segments are marked as ready, and the cluster's server archives them later.
        ("archive_mode", if replaces_data_dir { "on" } else { "off" }.to_owned()),
        ("archive_command", String::new()),
        ("shared_preload_libraries", String::new()),
        ("session_preload_libraries", String::new()),
        ("max_logical_replication_workers", "0".to_owned()),
        ("primary_conninfo", String::new()),
        ("primary_slot_name", String::new()),
        ("archive_cleanup_command", String::new()),
        ("recovery_end_command", String::new()),
        ("synchronous_standby_names", String::new()),
        ("autovacuum", "off".to_owned()),
        // No connections before the recovery has finished: with hot standby, it could stop at parameters that were
        // changed after the backup.
        ("hot_standby", "off".to_owned()),
        ("logging_collector", "off".to_owned()),
        ("log_destination", "stderr".to_owned()),
    ];
    let major = version::of_data_dir(data_dir).unwrap_or_default();
    if major >= 150_000 {
        settings.push(("archive_library", String::new()));
    } else if replaces_data_dir {
        // Replicas that are made from a backup must find the beginning of the new timelines in the archive. When these
        // versions stop, they complete the last segment only if there is a command, even one that always fails.
        settings.push(("archive_command", "false".to_owned()));
    }
    // Recovery would otherwise remove WAL that is not archived yet, and only this WAL leads from one timeline to the
    // next.
    settings.push(if major >= 130_000 { ("wal_keep_size", "1GB".into()) } else { ("wal_keep_segments", "64".into()) });
    settings.extend(KEPT_PARAMETERS.into_iter().filter_map(|name| Some((name, config.parameters.get(name)?.clone()))));
    let settings = settings.into_iter().flat_map(|(name, value)| ["-c".to_owned(), format!("{name}={value}")]);
    ["-D".to_owned(), data_dir.display().to_string()].into_iter().chain(settings).collect()
}

/// The directory of the tablespace that replay could not create. The server's output names the record, for example
/// `CONTEXT:  WAL redo at 0/5000110 for Tablespace/CREATE: 16385 "/space"`.
fn refused_tablespace(stderr: &str) -> Option<&str> {
    let record = stderr.rsplit_once("Tablespace/CREATE: ")?.1.lines().next()?;
    record.split_once(' ').map(|(_, directory)| directory.trim_matches('"'))
}

/// Takes the reason for the exit from the last FATAL or PANIC line in the server's output.
fn exit_error(ended: &ProgramOutput) -> PgError {
    if let Some(directory) = refused_tablespace(&ended.stderr) {
        return PgError::Refused(format!(
            "the tablespace in {directory} was created after this backup began, and the cluster may use that directory; \
             use a later backup, or begin a new cluster with this one on other hosts (pgherdctl clone)"
        ));
    }
    let last = ended.stderr.lines().rev().find_map(|line| {
        let (_, words) = line.split_once("FATAL:").or_else(|| line.split_once("PANIC:"))?;
        Some(words.trim())
    });
    let detail = match last {
        Some(words) if words.contains("recovery ended before configured recovery target was reached") => {
            "the WAL in the archive ends before the point to be restored to, or this point is before the end of the \
             backup; --backup selects an earlier one"
                .to_owned()
        }
        Some(words) => words.to_owned(),
        None => ended.detail(),
    };
    PgError::Program { program: "the recovery".to_owned(), detail }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::fixtures::config;

    #[test]
    fn the_copys_server_is_isolated() {
        let config = config(&[("max_connections", "300"), ("shared_preload_libraries", "pg_cron"), ("port", "1")]);
        for replaces_data_dir in [false, true] {
            let args = arguments(&config, Path::new("/copy"), Path::new("/place"), replaces_data_dir).join(" ");
            for wanted in [
                "-D /copy ",
                "-c listen_addresses= ",
                "-c unix_socket_directories=/place ",
                "-c archive_command= ",
                "-c shared_preload_libraries= ",
                "-c max_logical_replication_workers=0 ",
                "-c primary_conninfo= ",
                "-c primary_slot_name= ",
                "-c archive_cleanup_command= ",
                "-c recovery_end_command= ",
                "-c synchronous_standby_names= ",
                "-c max_connections=300",
            ] {
                assert!(args.contains(wanted), "{wanted}: {args}");
            }
            assert_eq!(args.contains("archive_mode=on"), replaces_data_dir);
        }
    }

    /// No server starts with a parameter that its version does not know.
    #[test]
    fn the_copys_server_gets_the_parameters_of_its_version() {
        let copy = tempfile::tempdir().unwrap();
        let has = |version: &str| {
            fs::write(copy.path().join("PG_VERSION"), version).unwrap();
            let args = arguments(&config(&[]), copy.path(), Path::new("/place"), true).join(" ");
            let settings = ["wal_keep_segments=64", "wal_keep_size=1GB", "archive_library=", "archive_command=false"];
            settings.map(|setting| args.contains(setting))
        };
        assert_eq!(has("12\n"), [true, false, false, true]);
        assert_eq!(has("14\n"), [false, true, false, true]);
        assert_eq!(has("15\n"), [false, true, true, false]);
    }

    #[test]
    fn the_exit_reason_is_reported() {
        let output = |stderr: &str| {
            exit_error(&ProgramOutput { stderr: stderr.to_owned(), ..ProgramOutput::default() }).to_string()
        };
        let log =
            "x LOG:  redo done\nx FATAL:  recovery ended before configured recovery target was reached\nx LOG:  bye";
        assert!(output(log).contains("the WAL in the archive ends before"), "{}", output(log));
        assert!(output(log).ends_with("--backup selects an earlier one"), "{}", output(log));
        assert!(output("x FATAL:  no disk\n").ends_with("no disk"));
        let log = "x FATAL:  could not create symbolic link \"pg_tblspc/16385\": Permission denied\n\
                   x CONTEXT:  WAL redo at 0/5000110 for Tablespace/CREATE: 16385 \"/my space\"\nx LOG:  bye";
        assert!(output(log).starts_with("the tablespace in /my space was created after"), "{}", output(log));
    }
}
