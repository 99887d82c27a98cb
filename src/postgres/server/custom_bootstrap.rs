//! Starts a new cluster from restored data. PostgreSQL first recovers to the point where the new cluster begins. Until
//! the configured superuser has its password, `pg_hba.conf` asks for none, because the one in the restored data is not
//! known. In this time the server has only a socket that no other user of the host may open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::citus::restore::detach_new;
use crate::conf::write::BOOTSTRAP_MARKER;
use crate::conf::{access_files, recovery, write};
use crate::create::bootstrap::RestoreRecovery;
use crate::create::bootstrap::subscriptions::{self, SlotOwner};
use crate::data::data_dir;
use crate::{PgError, StartPlan, version};
use pgherd_cluster::{Recovery, Role};
use pgherd_config::PostgresConfig;
use pgherd_config::parameters::units;

use super::{ServerInner, blocking, start};

/// How the server's settings differ until the recovery has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CustomBootstrap {
    /// The bootstrap command has written the recovery settings, perhaps to `postgresql.auto.conf`: keep them.
    pub(super) keeps_auto_conf: bool,
    /// Set `hot_standby` to `off`, so that the server accepts connections only after its promotion. With hot standby,
    /// recovery stops when the WAL contains a parameter change to a value above the configured one.
    is_closed: bool,
}

impl CustomBootstrap {
    /// The settings for a start during the bootstrap.
    pub(super) fn adjusted(
        self,
        config: &Arc<PostgresConfig>,
        wanted: &mut BTreeMap<String, String>,
    ) -> Arc<PostgresConfig> {
        if self.is_closed {
            wanted.insert("hot_standby".to_owned(), "off".to_owned());
        }
        let socket = private_socket(Path::new(&config.data_dir));
        wanted.extend(
            [("listen_addresses", ""), ("unix_socket_directories", &socket), ("unix_socket_permissions", "0700")]
                .map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
        wanted.remove("hba_file");
        let mut config = PostgresConfig::clone(config);
        config.parameters.remove("hba_file");
        config.pg_hba = Some(vec![BOOTSTRAP_MARKER.to_owned(), "local all all trust".to_owned()]);
        Arc::new(config)
    }
}

/// The maximum length of the path of a socket's directory: 107 bytes without the name of the socket.
const MAX_SOCKET_DIRECTORY: usize = 91;

/// The directory of the socket until the superuser has its password. Every host has `/tmp`, and the agent checks to
/// whom a socket there belongs.
fn private_socket(data_dir: &Path) -> String {
    let directory = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned()).display().to_string();
    if directory.len() <= MAX_SOCKET_DIRECTORY { directory } else { "/tmp".to_owned() }
}

/// Prepares the first start of restored data.
pub(super) async fn begin(inner: &ServerInner, recovering: &RestoreRecovery) -> Result<(), PgError> {
    let (config, directory) = (inner.installation.config(), inner.installation.data_dir());
    let hba = hba_file(&config);
    if config.pg_hba.is_none() && !access_files::is_operators(&config, "hba_file") && !hba.is_file() {
        return Err(PgError::Refused(format!(
            "the bootstrap method has left no {}; let it restore that file, or configure postgresql.pg_hba",
            hba.display()
        )));
    }
    let major = version::of_data_dir(&directory).ok_or_else(|| {
        PgError::Refused(format!("{}: the bootstrap method has left no PG_VERSION there", directory.display()))
    })?;
    let mut bootstrap = CustomBootstrap { keeps_auto_conf: false, is_closed: false };
    let mut settings = None;
    match recovering {
        RestoreRecovery::None => {}
        RestoreRecovery::FromCommand => bootstrap = CustomBootstrap { keeps_auto_conf: true, is_closed: true },
        RestoreRecovery::Settings(configured) => {
            let until = recovery::until_target(configured, major);
            bootstrap.is_closed = until.get("recovery_target_action").is_some_and(|action| action == "promote");
            let is_standby = configured.get("standby_mode").and_then(|mode| units::boolean(mode)).unwrap_or(false);
            let signal = directory.join(if is_standby { "standby.signal" } else { "recovery.signal" });
            inner.installation.remove_recovery_conf()?;
            let mode = data_dir::file_modes(&directory).file;
            blocking(move || write::replace(&signal, "# until the new cluster begins\n", mode)).await?;
            settings = Some(until);
        }
    }
    // `end` restores this copy when the configured users exist.
    write::back_up(&[hba], &directory);
    inner.installation.set_private_socket(Some(private_socket(&directory)));
    let mut known = inner.known.lock();
    known.custom_bootstrap = Some(bootstrap);
    known.recovery = settings;
    Ok(())
}

fn hba_file(config: &PostgresConfig) -> PathBuf {
    Path::new(&config.config_dir).join("pg_hba.conf")
}

/// Disables the subscriptions and restarts the server with the normal settings, once the configured superuser exists.
pub(super) async fn end(inner: &Arc<ServerInner>, cancel: &CancellationToken) -> Result<(), PgError> {
    if inner.known.lock().custom_bootstrap.is_none() {
        return Ok(());
    }
    let session = inner.installation.connect(&inner.installation.superuser_params()).await?;
    subscriptions::disable(&session, SlotOwner::Original).await?;
    drop(session);
    detach_new(&inner.installation, &inner.bootstrap.clone().unwrap_or_default()).await?;
    let config = inner.installation.config();
    if config.pg_hba.is_none() || access_files::is_operators(&config, "hba_file") {
        let _rewriting = inner.rewriting.lock().await;
        write::put_back(&hba_file(&config), &inner.installation.data_dir())?;
    }
    let open = async {
        inner.known.lock().custom_bootstrap = None;
        inner.installation.set_private_socket(None);
    };
    let plan = StartPlan { recovery: Recovery::None, role: Role::Primary, timeout: None };
    start::restart_after(inner, &plan, cancel, open).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::fixtures::config;

    #[test]
    fn a_long_path_is_no_place_for_a_socket() {
        assert_eq!(private_socket(Path::new("/data")), "/data");
        assert_eq!(private_socket(Path::new(&format!("/{}", "d".repeat(100)))), "/tmp");
    }

    #[test]
    fn restored_data_start_with_adjusted_settings() {
        let config = Arc::new(config(&[("hba_file", "/etc/hba"), ("work_mem", "4MB")]));
        let mut wanted = config.parameters.clone();
        wanted.insert("hot_standby".to_owned(), "on".to_owned());
        let open = CustomBootstrap { keeps_auto_conf: false, is_closed: false };
        let adjusted = open.adjusted(&config, &mut wanted);
        assert_eq!(wanted.get("hot_standby").map(String::as_str), Some("on"));
        assert!(!wanted.contains_key("hba_file") && !adjusted.parameters.contains_key("hba_file"));
        assert!(adjusted.pg_hba.is_some());
        assert_eq!((wanted["listen_addresses"].as_str(), wanted["unix_socket_permissions"].as_str()), ("", "0700"));
        CustomBootstrap { is_closed: true, ..open }.adjusted(&config, &mut wanted);
        assert_eq!(wanted.get("hot_standby").map(String::as_str), Some("off"));
    }
}
