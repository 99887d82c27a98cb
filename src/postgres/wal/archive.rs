//! Runs a server's `archive_command` in its place, for its remaining WAL segments before they are rewound.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::ArchiveNeed;

use super::wal_files::is_segment;
use crate::installation::Installation;
use crate::processes::leftovers::marked;
use crate::processes::programs::Program;
use crate::{PgError, configured};

/// Time limit for one segment. An archive that hangs must not keep a member out of its cluster.
const SEGMENT_LIMIT: Duration = ArchiveNeed::Likely.patience();

/// Archives all finished segments that are marked as ready, in order, with the server's own `archive_command`. Does
/// nothing if archiving is off. Logs the first segment that cannot be archived, and stops there.
///
/// # Errors
///
/// Fails only if it is cancelled.
pub(crate) async fn archive_ready_segments(
    installation: &Installation,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let wal_dir = installation.wal_dir();
    let ready = ready_segments(&wal_dir);
    if ready.is_empty() {
        return Ok(());
    }
    let Some(command) = archive_command(installation, cancel).await? else { return Ok(()) };
    for segment in ready {
        if !archive_segment(&command, &wal_dir, &segment, cancel).await? {
            return Ok(());
        }
        mark_done(&wal_dir, &segment);
    }
    Ok(())
}

/// Archives the segment that contains the shutdown checkpoint of a stopped primary, after the segments that are marked
/// as ready. The server itself never archives its last segment, but clusters that replay from the archive need it to
/// reach the end.
///
/// # Errors
///
/// Fails if `pg_controldata` fails, or if it is cancelled. A segment that cannot be archived is only logged.
pub(crate) async fn archive_last_segment(
    installation: &Installation,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    archive_ready_segments(installation, cancel).await?;
    let report = installation.control_report().await?;
    let is_shut_down = report.get("Database cluster state") == Some("shut down");
    let Some(segment) = report.get("Latest checkpoint's REDO WAL file").filter(|_| is_shut_down) else {
        tracing::warn!("the last WAL segment is not archived: the server was not shut down as a primary");
        return Ok(());
    };
    let Some(command) = archive_command(installation, cancel).await? else {
        tracing::info!("Not archiving latest checkpoint WAL file. Archiving is not configured.");
        return Ok(());
    };
    archive_segment(&command, &installation.wal_dir(), segment, cancel).await.map(drop)
}

/// Runs the command for one segment. `false`: it failed and was logged.
async fn archive_segment(
    command: &str,
    wal_dir: &Path,
    segment: &str,
    cancel: &CancellationToken,
) -> Result<bool, PgError> {
    let line = expand_placeholders(command, &wal_dir.join(segment).display().to_string(), segment);
    tracing::info!("Trying to archive {segment}: {line}");
    // If the command outlived the agent, it could archive a segment that is being overwritten.
    let program = marked(Program::new("/bin/sh"), wal_dir.parent().unwrap_or(wal_dir));
    let program = program.arg("-c").arg(&line).limit(SEGMENT_LIMIT);
    match program.run(cancel).await {
        Ok(finished) if finished.is_success() => return Ok(true),
        Ok(finished) => tracing::warn!("Failed to archive WAL segment {segment}: {}", finished.detail()),
        Err(PgError::Cancelled) => return Err(PgError::Cancelled),
        Err(error) => tracing::warn!("Failed to archive WAL segment {segment}: {error}"),
    }
    Ok(false)
}

/// The server's `archive_command`. `None`: archiving is off.
///
/// # Errors
///
/// Fails only if it is cancelled.
async fn archive_command(installation: &Installation, cancel: &CancellationToken) -> Result<Option<String>, PgError> {
    let mode = configured::value(installation, "archive_mode", cancel).await?;
    if !matches!(mode.as_deref(), Some("on" | "always")) {
        return Ok(None);
    }
    let command = configured::value(installation, "archive_command", cancel).await?;
    Ok(command.filter(|command| !command.is_empty() && command != "(disabled)"))
}

/// The segments that are marked as ready and exist, in order. The partial segments of old timelines come last, because
/// the archive refuses one if another member was promoted in the same segment.
pub(crate) fn ready_segments(wal_dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(wal_dir.join("archive_status")).into_iter().flatten().flatten();
    let mut found: Vec<String> = entries
        .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".ready")?.to_owned()))
        .filter(|name| is_segment(name.strip_suffix(".partial").unwrap_or(name)))
        .filter(|name| wal_dir.join(name).is_file())
        .collect();
    found.sort_by_key(|name| (name.ends_with(".partial"), name.clone()));
    found
}

fn mark_done(wal_dir: &Path, segment: &str) {
    let status = wal_dir.join("archive_status");
    let (from, to) = (status.join(format!("{segment}.ready")), status.join(format!("{segment}.done")));
    if let Err(error) = fs::rename(&from, &to) {
        tracing::warn!("Unable to rename {} to {}: {error}", from.display(), to.display());
    }
}

/// Replaces `%p`, `%f`, `%r` and `%%`. Keeps any other character after a percent sign, as PostgreSQL does.
pub(crate) fn expand_placeholders(command: &str, path: &str, name: &str) -> String {
    let mut line = String::with_capacity(command.len() + path.len() + name.len());
    let mut chars = command.chars().peekable();
    while let Some(c) = chars.next() {
        let value = match (c, chars.peek()) {
            ('%', Some('p')) => path,
            ('%', Some('f')) => name,
            ('%', Some('r')) => "000000010000000000000001",
            ('%', Some('%')) => "%",
            _ => {
                line.push(c);
                continue;
            }
        };
        line.push_str(value);
        chars.next();
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_expanded() {
        let filled = expand_placeholders("cp %p /a/%f %r 100%% %x %", "/wal/0001", "0001");
        assert_eq!(filled, "cp /wal/0001 /a/0001 000000010000000000000001 100% %x %");
    }

    #[test]
    fn only_existing_segments_are_ready() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("archive_status")).unwrap();
        let ready = ["000000010000000000000003", "000000010000000000000002", "000000010000000000000001.partial"];
        for name in ready {
            fs::write(root.path().join(name), "").unwrap();
            fs::write(root.path().join("archive_status").join(format!("{name}.ready")), "").unwrap();
        }
        for name in ["000000010000000000000009.ready", "00000002.history.ready", "000000010000000000000001.done"] {
            fs::write(root.path().join("archive_status").join(name), "").unwrap();
        }
        assert_eq!(ready_segments(root.path()), [ready[1], ready[0], ready[2]]);
        mark_done(root.path(), ready[0]);
        assert_eq!(ready_segments(root.path()), [ready[1], ready[2]]);
    }
}
