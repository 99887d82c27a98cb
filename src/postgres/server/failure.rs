//! Why the server has ended or did not start, in its own words. They are in its log, or nowhere: before PostgreSQL
//! opens its log files, it writes to the log of the agent's service. Then the same check is repeated.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::conf::postgresql;
use crate::server_log::LogFiles;
use pgherd_cluster::faulty_setting::{FaultySetting, is_named};
use pgherd_config::PostgresConfig;
use pgherd_config::places::base_file_name;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::spawn;

use super::{Server, ServerInner, blocking, disk_space, file_check};

/// The restart of the server or a failover comes first.
const DELAY: Duration = Duration::from_secs(1);

/// Time limit of the search.
const LIMIT: Duration = Duration::from_secs(10);

/// Messages that are older than this, in milliseconds, belong to an earlier failure.
const LOOKBACK_MS: i64 = 30_000;

/// The size of a WAL segment, in bytes. With less free space, PostgreSQL cannot write.
const SEGMENT_BYTES: u64 = 16 << 20;

/// How the messages with the level FATAL begin that are about a client or the end of a process, not about the server.
const ABOUT_CLIENTS: [&str; 14] = [
    "canceling ",
    "connection ",
    "could not connect to the primary",
    "could not receive data from",
    "database \"",
    "no pg_hba.conf entry",
    "password authentication",
    "Peer authentication",
    "remaining connection slots",
    "role \"",
    "sorry, too many",
    "terminating ",
    "the database system is ",
    "unsupported frontend protocol",
];

/// Looks for the reason in the background.
pub(super) fn find(inner: &Arc<ServerInner>) {
    let inner = Arc::clone(inner);
    spawn::task(async move {
        sleep(DELAY).await;
        if let Ok(Some(reason)) = timeout(LIMIT, reason(&inner)).await {
            tracing::warn!("PostgreSQL ended or did not start: {reason}");
            let (config, message) = (inner.installation.config(), reason.clone());
            let setting =
                timeout(LIMIT, blocking(move || Ok(faulty_setting(&config, &message).map(|(setting, _)| setting))))
                    .await;
            let mut known = inner.known.lock();
            (known.failure, known.faulty_setting) = (Some(reason), setting.ok().and_then(Result::ok).flatten());
            drop(known);
            inner.events.notify_one();
        }
    });
}

async fn reason(inner: &Arc<ServerInner>) -> Option<String> {
    if let Some(logged) = logged(inner).await {
        return Some(logged);
    }
    let wal_dir = inner.installation.wal_dir();
    if let Some(full) = disk_space::shortage(|| vec![wal_dir], SEGMENT_BYTES).await {
        return Some(full);
    }
    file_check::present_obstacle(inner, &CancellationToken::new()).await
}

impl Server {
    /// The setting with whose library or certificate the next start would fail, and its value. A running server does
    /// not report those. `None`: there is none, or the version is older than 15.
    pub async fn setting_against_start(&self) -> Option<(FaultySetting, String)> {
        let message = file_check::present_early_failure(&self.inner).await?;
        let config = self.inner.installation.config();
        blocking(move || Ok(faulty_setting(&config, &message))).await.ok()?
    }
}

/// The setting that the message is about and its value, looked for in the order of priority. Blocks.
fn faulty_setting(config: &PostgresConfig, message: &str) -> Option<(FaultySetting, String)> {
    let in_file = |path: PathBuf| {
        let text = String::from_utf8_lossy(&std::fs::read(&path).ok()?).into_owned();
        let mut settings = text.lines().map(postgresql::setting);
        let (name, value) = settings.rfind(|(name, value)| !name.is_empty() && is_named(message, name, value))?;
        Some((FaultySetting { name, file: Some(path.display().to_string()) }, value))
    };
    let of_agent = || {
        let (name, value) = config.parameters.iter().find(|(name, value)| is_named(message, name, value))?;
        Some((FaultySetting { name: name.clone(), file: None }, value.clone()))
    };
    let base = config.custom_conf.clone().unwrap_or_else(|| base_file_name(&config.config_base_name));
    in_file(Path::new(&config.data_dir).join("postgresql.auto.conf"))
        .or_else(of_agent)
        .or_else(|| in_file(Path::new(&config.config_dir).join(base)))
}

/// The last message in the server's log that explains its end.
async fn logged(inner: &ServerInner) -> Option<String> {
    let files = LogFiles::find(&inner.installation).await.ok()?;
    let now = SystemClock.now_ms();
    let found = blocking(move || Ok(files.read(now - LOOKBACK_MS, now).ok())).await.ok().flatten()?;
    cause(found.messages.iter().map(|(_, text)| text.as_str())).map(str::to_owned)
}

/// A PANIC ends the server. FATAL only ends a process, but it may be the one that starts the server.
fn cause<'a>(messages: impl DoubleEndedIterator<Item = &'a str> + Clone) -> Option<&'a str> {
    let is_about_server = |text: &&str| {
        text.strip_prefix("FATAL: ").is_some_and(|text| !ABOUT_CLIENTS.iter().any(|it| text.starts_with(it)))
    };
    let panic = messages.clone().rev().find_map(|text| text.strip_prefix("PANIC: "));
    panic.or_else(|| messages.rev().find(is_about_server)?.strip_prefix("FATAL: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_a_message_about_the_server() {
        let messages = [
            "LOG: database system was interrupted",
            "PANIC: could not write to file \"pg_wal/xlogtemp.7\": No space left on device",
            "FATAL: the database system is in recovery mode",
        ];
        assert!(cause(messages.into_iter()).unwrap().ends_with("No space left on device"));
        let messages = ["FATAL: could not locate a valid checkpoint record", "FATAL: password authentication failed"];
        assert_eq!(cause(messages.into_iter()), Some("could not locate a valid checkpoint record"));
        assert_eq!(cause(["FATAL: terminating connection", "ERROR: could not open x"].into_iter()), None);
    }
}
