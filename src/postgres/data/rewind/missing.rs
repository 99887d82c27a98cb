//! Fetches WAL segments from the archive that `pg_rewind` needs and the data directory no longer has.
//!
//! `pg_rewind` does this itself if it finds `restore_command` in the server's configuration. It cannot before version
//! 13, before version 15 if the configuration is outside of the data directory, and on a former primary, whose
//! configuration has no recovery settings. In these cases the agent fetches the segment named in the error message and
//! runs `pg_rewind` again.

use std::collections::BTreeSet;
use std::time::Duration;

use regex_lite::Regex;
use tokio_util::sync::CancellationToken;

use crate::PgError;
use crate::configured;
use crate::installation::Installation;
use crate::processes::leftovers::marked;
use crate::processes::programs::Program;
use crate::wal::archive::expand_placeholders;
use pgherd_cluster::Upstream;

/// Time limit for one segment.
const SEGMENT_LIMIT: Duration = Duration::from_secs(300);

/// The command that fetches a segment: the server's present `restore_command`, else the leader's, else the configured
/// one for a standby.
pub(super) async fn restore_command(
    installation: &Installation,
    leader: &Upstream,
    cancel: &CancellationToken,
) -> Result<Option<String>, PgError> {
    let is_set = |command: &String| !command.trim().is_empty();
    if let Some(command) = configured::value(installation, "restore_command", cancel).await?.filter(is_set) {
        return Ok(Some(command));
    }
    let own = installation.config().recovery_conf.get("restore_command").cloned();
    Ok(leader.restore_command.clone().or(own).filter(is_set))
}

/// Fetches the segment that `pg_rewind` reported as missing. `true`: it is there now, and `pg_rewind` can be repeated.
/// No segment is fetched twice.
pub(super) async fn fetch(
    installation: &Installation,
    message: &str,
    command: &str,
    fetched: &mut BTreeSet<String>,
    cancel: &CancellationToken,
) -> Result<bool, PgError> {
    match missing_segment(message).filter(|segment| fetched.insert(segment.clone())) {
        Some(segment) => fetch_segment(installation, &segment, command, cancel).await,
        None => Ok(false),
    }
}

/// Fetches one segment. `false`: that failed and was logged.
pub(super) async fn fetch_segment(
    installation: &Installation,
    segment: &str,
    command: &str,
    cancel: &CancellationToken,
) -> Result<bool, PgError> {
    let target = installation.wal_dir().join(segment);
    let line = expand_placeholders(command, &target.display().to_string(), segment);
    tracing::info!("Trying to fetch the missing wal: {line}");
    let program = marked(Program::new("/bin/sh"), &installation.data_dir()).arg("-c").arg(&line).limit(SEGMENT_LIMIT);
    let why = match program.run(cancel).await {
        Ok(finished) if finished.is_success() && target.is_file() => return Ok(true),
        Ok(finished) if finished.is_success() => "the command succeeded and left no file".to_owned(),
        Ok(finished) => finished.detail(),
        Err(PgError::Cancelled) => return Err(PgError::Cancelled),
        Err(error) => error.to_string(),
    };
    tracing::error!("Failed to fetch WAL segment {segment} required for pg_rewind: {why}");
    Ok(false)
}

/// The segment that `pg_rewind` could not open.
fn missing_segment(message: &str) -> Option<String> {
    let pattern = r#"could not open file "[^"]*/pg_(?:wal|xlog)/([0-9A-F]{24})""#;
    Some(Regex::new(pattern).ok()?.captures(message)?[1].to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_missing_segment_is_in_the_error_message() {
        let message = "pg_rewind: servers diverged at WAL location 0/4000000 on timeline 1\npg_rewind: error: could \
                         not open file \"/data/pg_wal/000000010000000000000003\": No such file or directory\n\
                         pg_rewind: error: could not find previous WAL record at 0/3018B68\n";
        assert_eq!(missing_segment(message).as_deref(), Some("000000010000000000000003"));
        assert_eq!(missing_segment("could not open file \"/data/base/1/12\": Permission denied"), None);
    }
}
