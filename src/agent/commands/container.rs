//! `pgherd container`: the entry point of a container that is configured by Spilo's environment variables.
//!
//! It writes the configuration, prepares the directories, and then replaces itself by the agent. If it would be
//! process 1 of the container, `init` takes that place and starts it as a child. The root file system may be read-only:
//! only the run directory (`RW_DIR`) and the volume with the data are written to.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::unistd::{User, geteuid};
use serde_json::Value;
use tracing::{info, warn};

use pgherd_config::overlay::EnvVars;
use pgherd_config::spilo::{self, ContainerFacts, SpiloConfig, VERSIONED};
use pgherd_config::{LocalConfig, pg_environment, yaml};
use pgherd_io::{files, memory};
use pgherd_postgres::client::libpq;
use pgherd_postgres::version;

use super::generate::this_host;
use crate::cycle::task::chain;
use crate::logs::logging;

/// Variables that the agent gets. PostgreSQL inherits them, so they must contain no secret.
const PASSED: [&str; 14] = [
    "CREDENTIALS_DIRECTORY",
    "HOME",
    "HOSTNAME",
    "KUBECONFIG",
    "LANG",
    "LC_ALL",
    "MALLOC_ARENA_MAX",
    "PATH",
    "PG_MALLOC_ARENA_MAX",
    "POD_IP",
    "POD_NAMESPACE",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
    "TZ",
];

/// Users that `/etc/passwd` does not contain. In the image, `libnss-extrausers` reads this file. It is a link into
/// [`SOCKET_DIR`], which can be written to.
const EXTRA_USERS: &str = "/var/lib/extrausers/passwd";

/// Where the packages of PostgreSQL expect the server's socket.
const SOCKET_DIR: &str = "/run/postgresql";

/// The size of `/dev/shm` in a container if none is configured, in bytes.
const DEFAULT_SHARED_MEMORY: u64 = 64 << 20;

/// How long to wait until the warnings are written.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the agent was not started, with the next step.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ContainerError(String);

/// The configuration that the environment variables define.
pub fn configuration() -> SpiloConfig {
    spilo::translate(
        &environment(),
        &ContainerFacts { host: this_host(), memory: memory::megabytes(), user: libpq::os_user_name() },
    )
}

/// Prepares the container, and replaces this process by the agent.
///
/// # Errors
///
/// Fails if the variables are not sufficient, or if a directory cannot be used.
pub fn run() -> Result<Infallible, ContainerError> {
    if geteuid().is_root() {
        return Err(ContainerError(
            "PostgreSQL does not run as root: set `runAsUser` in the pod's securityContext (or `--user`) to the owner \
             of the data: 101 for a volume of Spilo's image, else 999"
                .to_owned(),
        ));
    }
    let environment = environment();
    let config = configuration();
    if !config.problems.is_empty() {
        return Err(ContainerError(config.problems.join("\n")));
    }
    let (path, programs) = prepare(&config, Path::new(spilo::run_dir(&environment))).map_err(ContainerError)?;
    let mut agent = Command::new("/proc/self/exe");
    agent.arg0("pgherd").arg(path).env_clear().envs(environment.iter().filter(|(name, _)| is_passed(name)));
    if let Some(programs) = programs {
        agent.env("PATH", with_first(&programs, environment.get("PATH").map_or("", String::as_str)));
    }
    Err(ContainerError(format!("the agent cannot be started: {}", agent.exec())))
}

fn environment() -> EnvVars {
    let text = |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
    std::env::vars_os().filter_map(text).collect()
}

fn is_passed(name: &str) -> bool {
    let is_address_of_kubernetes =
        ["KUBERNETES_SERVICE_", "KUBERNETES_PORT"].iter().any(|start| name.starts_with(start));
    PASSED.contains(&name) || is_address_of_kubernetes || pg_environment::is_used(name)
}

/// The value of `PATH` with another directory in front.
fn with_first(directory: &Path, path: &str) -> OsString {
    let others = std::env::split_paths(path).filter(|other| !other.as_os_str().is_empty());
    let directories = std::iter::once(directory.to_owned()).chain(others);
    std::env::join_paths(directories).unwrap_or_else(|_| directory.into())
}

/// Writes all files and checks the data directory. Returns the path of the configuration, and the directory of the
/// programs for the data directory or for a new cluster.
fn prepare(config: &SpiloConfig, run_dir: &Path) -> Result<(PathBuf, Option<PathBuf>), String> {
    let (local, _) = LocalConfig::from_document(config.document.clone()).map_err(|error| chain(&error))?;
    let log = logging::init(&local.log).map_err(|error| format!("logging cannot be started: {error}"))?;
    config.ignored.iter().for_each(|line| warn!("without effect: {line}"));
    let own = run_dir.join("pgherd");
    make_directory(&own, 0o700)?;
    make_directory(&run_dir.join("postgresql"), 0o755)?;
    for (path, text) in &config.files {
        write_private(Path::new(path), text.reveal())?;
    }
    if let Some([certificate, key]) = &config.self_signed {
        make_certificate(Path::new(certificate), Path::new(key))?;
    }
    if let Err(problem) = prepare_user() {
        warn!("{problem}");
    }
    warn_about_shared_memory();

    let setting = |name: &str| config.document.get("postgresql")?.get(name)?.as_str();
    let data_dir = Path::new(setting("data_dir").unwrap_or_default());
    prepare_data_dir(data_dir)?;
    let programs = match setting("bin_dir") {
        Some(_) => None,
        None => choose_programs(data_dir, config.version.as_deref(), Path::new(VERSIONED))?,
    };
    let path = own.join("pgherd.yml");
    write_private(&path, &yaml::write(&Value::Object(config.document.clone()), false))?;
    info!("{} was written; `pgherd --spilo-config` shows it without secrets", path.display());
    log.flush(LOG_FLUSH_TIMEOUT);
    Ok((path, programs))
}

fn make_directory(path: &Path, mode: u32) -> Result<(), String> {
    fs::DirBuilder::new().recursive(true).mode(mode).create(path).map_err(|error| {
        format!("{} cannot be created: {error}; mount a writable directory (emptyDir, tmpfs) there", path.display())
    })
}

/// Writes a file that only this user can read, and creates its directory.
fn write_private(path: &Path, text: &str) -> Result<(), String> {
    path.parent().map_or(Ok(()), |directory| make_directory(directory, 0o700))?;
    files::write_private(path, text).map_err(|error| format!("{} cannot be written: {error}", path.display()))
}

/// Creates a self-signed certificate, unless an earlier start of this container did.
fn make_certificate(certificate: &Path, key: &Path) -> Result<(), String> {
    if certificate.exists() && key.exists() {
        return Ok(());
    }
    for directory in [certificate, key].into_iter().filter_map(Path::parent) {
        make_directory(directory, 0o700)?;
    }
    let mut openssl = Command::new("openssl");
    openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]);
    openssl.args(["-days", "3650", "-subj", "/CN=pgherd", "-keyout"]).arg(key).arg("-out").arg(certificate);
    let advice = "set SSL_CERTIFICATE_FILE and SSL_PRIVATE_KEY_FILE, or install openssl";
    let failed = |cause: &dyn std::fmt::Display| format!("openssl made no certificate: {cause}; {advice}");
    let output = openssl.stdin(Stdio::null()).output().map_err(|error| failed(&error))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr).trim()));
    }
    fs::set_permissions(key, Permissions::from_mode(0o600)).map_err(|error| failed(&error))
}

/// Whether this program runs in the image that `make image` builds.
pub fn is_image() -> bool {
    Path::new(EXTRA_USERS).is_symlink()
}

/// Creates the directory of PostgreSQL's socket, which the image does not contain. Gives this process's user a name if
/// it has none, for example because the platform assigns the user ID: `initdb` and `psql` refuse to run without one.
///
/// # Errors
///
/// Fails if the user has no name and the image is not prepared for this. The message contains the next step.
pub fn prepare_user() -> Result<(), String> {
    prepare_user_with(Path::new(SOCKET_DIR))
}

fn prepare_user_with(socket_dir: &Path) -> Result<(), String> {
    let created = make_directory(socket_dir, 0o755);
    let uid = geteuid();
    let has_name = || User::from_uid(uid).is_ok_and(|user| user.is_some());
    if has_name() {
        // If the directory cannot be created, the configuration may still name another one for the socket.
        return Ok(());
    }
    created?;
    let home = std::env::var("HOME").unwrap_or_else(|_| "/tmp".to_owned());
    // The group is only for display. `libnss-extrausers` ignores users with a group of the system, except for 100.
    let written = fs::write(EXTRA_USERS, format!("postgres:x:{uid}:100:PostgreSQL:{home}:/bin/sh\n"));
    if written.is_ok() && has_name() {
        return Ok(());
    }
    let cause = written.err().map(|error| format!(" ({EXTRA_USERS}: {error})")).unwrap_or_default();
    Err(format!("the user ID {uid} has no name{cause}, so initdb refuses to run; use the user ID 999 of the image"))
}

fn warn_about_shared_memory() {
    let size = nix::sys::statvfs::statvfs("/dev/shm").map(|found| found.blocks() * found.fragment_size());
    if size.is_ok_and(|size| size <= DEFAULT_SHARED_MEMORY) {
        warn!(
            "/dev/shm has no more than 64 MB, so parallel queries may fail; mount an emptyDir with `medium: Memory` \
             there (or use `--shm-size`), or set the parameter dynamic_shared_memory_type to mmap"
        );
    }
}

/// Makes the data directory accessible as PostgreSQL demands it. Kubernetes gives the group write access to a volume
/// when it mounts it (`fsGroup`), and then no server starts.
fn prepare_data_dir(data_dir: &Path) -> Result<(), String> {
    let prepared = match fs::metadata(data_dir) {
        Ok(found) if found.mode() & 0o027 != 0 => fs::set_permissions(data_dir, Permissions::from_mode(0o700)),
        // Without read access the volume belongs to another user.
        Ok(_) => fs::read_dir(data_dir).map(drop),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let parent = data_dir.parent().unwrap_or(data_dir);
            fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)
        }
        Err(error) => Err(error),
    };
    prepared.map_err(|error| {
        let owner = data_dir.ancestors().find_map(|path| Some((path, fs::metadata(path).ok()?.uid())));
        let (path, owner) = owner.unwrap_or((data_dir, 0));
        let advice = match owner {
            0 => "set `fsGroup` in the pod's securityContext, or change the owner".to_owned(),
            owner => format!("set `runAsUser: {owner}` in the pod's securityContext (or `--user {owner}`)"),
        };
        format!(
            "the data directory {} cannot be used: {error}; {} belongs to user {owner}, and this is user {}: {advice}",
            data_dir.display(),
            path.display(),
            geteuid()
        )
    })
}

/// Returns the directory of the programs for this data directory, or those of the wanted version for a new cluster.
/// `root` contains a directory for each installed version.
fn choose_programs(data_dir: &Path, wanted: Option<&str>, root: &Path) -> Result<Option<PathBuf>, String> {
    if !root.is_dir() {
        return Ok(None);
    }
    let existing = version::of_data_dir(data_dir).map(version::show);
    if let (Some(existing), Some(wanted)) = (&existing, wanted)
        && existing != wanted
    {
        warn!("the data directory has PostgreSQL {existing}, which stays in use; {wanted} is for new clusters only");
    }
    let Some(needed) = existing.as_deref().or(wanted) else { return Ok(None) };
    let directory = root.join(needed).join("bin");
    if directory.join("postgres").is_file() {
        return Ok(Some(directory));
    }
    let place = if existing.is_some() { data_dir.display().to_string() } else { "PGVERSION".to_owned() };
    Err(format!("{place} needs PostgreSQL {needed}, but {} does not exist; use an image with it", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn the_data_directory_becomes_private_again() {
        let volume = tempfile::tempdir().unwrap();
        let data_dir = volume.path().join("pgroot/data");
        prepare_data_dir(&data_dir).unwrap();
        assert!(!data_dir.exists(), "initdb creates it");
        assert_eq!(mode(data_dir.parent().unwrap()), 0o700);
        fs::create_dir(&data_dir).unwrap();
        for (found, wanted) in [(0o2770, 0o700), (0o755, 0o700), (0o750, 0o750), (0o700, 0o700)] {
            fs::set_permissions(&data_dir, Permissions::from_mode(found)).unwrap();
            prepare_data_dir(&data_dir).unwrap();
            assert_eq!(mode(&data_dir), wanted, "{found:o}");
        }
        let error = prepare_data_dir(Path::new("/proc/1/data/pg")).unwrap_err();
        assert!(error.contains("/proc/1/data/pg") && error.contains("belongs to user"), "{error}");
    }

    /// The users of the image have a name, and with a configuration file nothing else creates the directory.
    #[test]
    fn a_user_with_a_name_also_gets_the_directory_of_the_socket() {
        let run_dir = tempfile::tempdir().unwrap();
        let sockets = run_dir.path().join("postgresql");
        let _ = prepare_user_with(&sockets);
        assert!(sockets.is_dir());
    }

    #[test]
    fn the_data_directory_decides_the_version() {
        let root = tempfile::tempdir().unwrap();
        let (programs, data_dir) = (root.path().join("programs"), root.path().join("data"));
        assert_eq!(choose_programs(&data_dir, Some("17"), &programs), Ok(None));
        let bin = |version: &str| programs.join(version).join("bin");
        for version in ["15", "17"] {
            fs::create_dir_all(bin(version)).unwrap();
            fs::write(bin(version).join("postgres"), "").unwrap();
        }
        let choose = |wanted| choose_programs(&data_dir, wanted, &programs);
        assert_eq!(choose(None), Ok(None));
        assert_eq!(choose(Some("17")), Ok(Some(bin("17"))));
        assert!(choose(Some("16")).unwrap_err().starts_with("PGVERSION needs PostgreSQL 16"));
        fs::create_dir(&data_dir).unwrap();
        fs::write(data_dir.join("PG_VERSION"), "15\n").unwrap();
        assert_eq!(choose(Some("17")), Ok(Some(bin("15"))));
        fs::write(data_dir.join("PG_VERSION"), "14\n").unwrap();
        assert!(choose(Some("17")).unwrap_err().contains("needs PostgreSQL 14"));
    }

    #[test]
    fn secrets_do_not_reach_the_agents_environment() {
        for name in ["PATH", "KUBERNETES_SERVICE_HOST", "PGSSLMODE"] {
            assert!(is_passed(name), "{name}");
        }
        for name in ["PGPASSWORD_SUPERUSER", "SPILO_CONFIGURATION", "PATRONI_SCOPE", "AWS_SECRET_ACCESS_KEY", "PGHOST"]
        {
            assert!(!is_passed(name), "{name}");
        }
        assert_eq!(with_first(Path::new("/b"), "/usr/bin:/bin"), "/b:/usr/bin:/bin");
        assert_eq!(with_first(Path::new("/b"), ""), "/b");
    }
}
