//! Shuts a crashed data directory down cleanly: PostgreSQL runs once in single-user mode, replays its WAL and exits.
//! Only then can `pg_rewind` run, or the server follow a leader.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::ControlData;

use crate::PgError;
use crate::installation::Installation;
use crate::processes::leftovers;
use crate::processes::process::{PidFileOwner, pid_file_owner};

/// Runs crash recovery. It does not use the archive, which may hang while the cluster waits for this member: the
/// finished segments stay marked as ready, for the server or for the rewind.
pub async fn crash_recovery(installation: &Installation, cancel: &CancellationToken) -> Result<(), PgError> {
    let opts = fs::read_to_string(installation.data_dir().join("postmaster.opts")).unwrap_or_else(|error| {
        tracing::error!(%error, "Error when reading postmaster.opts");
        String::new()
    });
    let is_standby = is_standby(&installation.control_data().await?);
    installation.remove_recovery_conf()?;
    let mut program = leftovers::marked(installation.tool("postgres"), &installation.data_dir())
        .arg("--single")
        .arg("-D")
        .arg(installation.data_dir().display().to_string());
    for (name, value) in single_user_options(&opts, installation.tools_version().await?, is_standby) {
        program = program.arg("-c").arg(format!("{name}={value}"));
    }
    if let Some(pid) = stale_lock_holder(&installation.data_dir()) {
        // PostgreSQL would take this process for a running server. The variable tells it to ignore the process ID.
        tracing::info!("Telling postgres that it is safe to ignore postmaster.pid for process {pid}");
        program = program.env("PG_GRANDPARENT_PID", pid.to_string());
    }
    // No time limit: replaying much WAL takes long and must not be interrupted. The caller can cancel it.
    let finished = program.arg("template1").run(cancel).await?;
    if finished.is_success() {
        return Ok(());
    }
    tracing::error!("Crash recovery finished with code={}", finished.code_text());
    finished.log();
    Err(PgError::Program { program: "postgres --single".to_owned(), detail: finished.detail() })
}

/// Whether the server last ran as a standby, also if it has crashed.
pub(super) fn is_standby(control: &ControlData) -> bool {
    matches!(control.cluster_state.as_str(), "shut down in recovery" | "in archive recovery")
}

/// The process named in `postmaster.pid`, if it exists but is not the server of this data directory: a zombie, or a
/// process that has got the same ID, perhaps the server of another cluster.
fn stale_lock_holder(data_dir: &Path) -> Option<i32> {
    match pid_file_owner(data_dir, None) {
        PidFileOwner::OtherProcess(pid) => Some(pid),
        PidFileOwner::NoProcess | PidFileOwner::Postmaster(_) | PidFileOwner::SingleUser(_) => None,
    }
}

/// The options of the last start, because recovery needs the same settings. The checkpoint at the end removes no
/// segment, because `pg_rewind` needs the WAL back to the point of divergence.
///
/// On a primary, archiving stays on, which keeps its state files, but the command always fails. On a standby it is off:
/// the segment with that checkpoint must not reach the archive, where its name belongs to the primary's segment.
fn single_user_options(opts: &str, major: u32, is_standby: bool) -> BTreeMap<String, String> {
    let mut options: BTreeMap<String, String> = opts
        .trim_end()
        .split("\" \"")
        .filter_map(|part| part.trim_matches('"').strip_prefix("--")?.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    options.insert("archive_mode".to_owned(), if is_standby { "off" } else { "on" }.to_owned());
    options.insert("archive_command".to_owned(), "false".to_owned());
    let keep = if major >= 130_000 { "wal_keep_size" } else { "wal_keep_segments" };
    options.insert(keep.to_owned(), i32::MAX.to_string());
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_held_by_another_program_is_stale() {
        let root = tempfile::tempdir().unwrap();
        let holder = |pid: u32| {
            fs::write(root.path().join("postmaster.pid"), format!("{pid}\n/data\n")).unwrap();
            stale_lock_holder(root.path())
        };
        let me = std::process::id();
        assert_eq!(holder(me), i32::try_from(me).ok());
        assert_eq!(holder(1), Some(1));
        assert_eq!(holder(u32::MAX), None);
        // After a restart of the machine, the server of another cluster may have got the process ID.
        let program = root.path().join("postgres");
        std::os::unix::fs::symlink("/bin/sleep", &program).unwrap();
        let mut other = std::process::Command::new(&program).arg("60").spawn().unwrap();
        let found = holder(other.id());
        other.kill().unwrap();
        other.wait().unwrap();
        assert_eq!(found, i32::try_from(other.id()).ok());
        fs::remove_file(root.path().join("postmaster.pid")).unwrap();
        assert_eq!(stale_lock_holder(root.path()), None);
    }

    #[test]
    fn options_come_from_the_last_start() {
        let opts = "/usr/lib/postgresql/15/bin/postgres \"-D\" \"/data\" \"--config-file=/data/postgresql.conf\" \
                    \"--max_connections=100\" \"--cluster_name=a b\"\n";
        let options = single_user_options(opts, 150_000, false);
        assert_eq!(options["max_connections"], "100");
        assert_eq!(options["cluster_name"], "a b");
        assert_eq!(options["config-file"], "/data/postgresql.conf");
        assert_eq!((options["archive_mode"].as_str(), options["archive_command"].as_str()), ("on", "false"));
        assert_eq!(options.len(), 6);
        assert!(single_user_options("", 120_000, false).keys().eq([
            "archive_command",
            "archive_mode",
            "wal_keep_segments"
        ]));
    }
}
