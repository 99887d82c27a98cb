//! Why the server has ended or did not start, in its own words. They are in its log, or nowhere: before PostgreSQL
//! opens its log files, it writes to the log of the agent's service. Then the same check is repeated. What that
//! does not find is in the copy that a relay makes of the server's output.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::PgError;
use crate::conf::postgresql;
use crate::processes::essence::essence;
use crate::server_log::LogFiles;
use pgherd_cluster::PostgresState;
use pgherd_cluster::faulty_setting::{FaultySetting, is_named};
use pgherd_config::PostgresConfig;
use pgherd_config::places::base_file_name;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::spawn;

use super::{Server, ServerInner, blocking, disk_space, file_check, last_words};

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

/// Parts of the messages with the level FATAL that only sum up, each with the beginnings of the messages before them
/// that have the cause.
const SUMMARIES: [(&str, &[&str]); 3] = [
    ("could not create any ", &["could not bind ", "could not translate "]),
    ("contains errors", &["syntax error ", "unrecognized ", "invalid value ", "could not open "]),
    ("pg_hba.conf", &["invalid auth", "invalid conn", "invalid CIDR", "invalid IP", "end-of-line ", "could not open "]),
];

/// Records why the agent does not try a start, and returns that error.
pub(super) fn noted(inner: &ServerInner, error: PgError) -> PgError {
    let mut known = inner.known.lock();
    (known.failure, known.faulty_setting) = (Some(essence(&error.to_string())), None);
    error
}

/// Looks for the reason in the background. `own_error` is that of the agent, if no postmaster has run.
pub(super) fn find(inner: &Arc<ServerInner>, own_error: Option<String>) {
    let is_start = inner.installation.state().0 == PostgresState::StartFailed;
    inner.known.lock().is_start_failing = is_start;
    let output = inner.known.lock().output.clone();
    let inner = Arc::clone(inner);
    spawn::task(async move {
        sleep(DELAY).await;
        let mut found = timeout(LIMIT, reason(&inner)).await.ok().flatten();
        if let Some(output) = output.filter(|_| found.is_none()) {
            let text = output.text().await;
            found = if is_start { cause_in_output(&text) } else { cause_of_end(&text) };
        }
        if let Some(reason) = found.or_else(|| own_error.as_deref().map(essence)) {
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
    // The number of repetitions would change the member's key with each attempt.
    full_cause(found.messages.iter().filter_map(|(_, text)| text.split(" (repeated ").next()))
}

/// The cause in the output of a start. The earliest errors, such as those of the dynamic linker, have no level.
fn cause_in_output(output: &str) -> Option<String> {
    let messages = last_words::messages(output);
    let cause = if messages.is_empty() { output.to_owned() } else { full_cause(messages.iter().map(String::as_str))? };
    Some(essence(&cause)).filter(|cause| !cause.is_empty())
}

/// The cause in the output of a server that has run. Only its last messages count, and only if it has ended by itself.
fn cause_of_end(output: &str) -> Option<String> {
    const LAST: usize = 30;
    let messages = last_words::messages(output);
    messages.last().filter(|last| last.ends_with("database system is shut down"))?;
    let last =
        messages.rsplit(|it| it.contains("database system is ready") || it.ends_with("shutdown request")).next()?;
    cause(last[last.len().saturating_sub(LAST)..].iter().map(String::as_str)).map(essence)
}

/// The [`cause`], and the message that explains it if it only sums up.
fn full_cause<'a>(messages: impl DoubleEndedIterator<Item = &'a str> + Clone) -> Option<String> {
    let cause = cause(messages.clone())?;
    let starts = SUMMARIES.iter().find(|(part, _)| cause.contains(part)).map(|it| it.1).unwrap_or_default();
    let mut others = messages.rev().filter_map(|text| text.strip_prefix("LOG: "));
    let detail = others.find(|text| starts.iter().any(|start| text.starts_with(start)));
    Some(detail.map_or_else(|| cause.to_owned(), |detail| format!("{cause}: {detail}")))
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
    fn the_output_of_a_start_names_a_taken_port() {
        let output = "t LOG:  could not bind IPv4 address \"127.0.0.1\": Address already in use\nt HINT:  Is another\n\
                      t FATAL:  could not create any TCP/IP sockets\nt LOG:  database system is shut down\n";
        assert!(cause_in_output(output).unwrap().ends_with("Address already in use"));
        assert_eq!(cause_in_output("postgres: no\nlibrary\n").as_deref(), Some("postgres: no library"));
        assert_eq!((cause_in_output(""), cause_in_output("t LOG:  starting\n")), (None, None));
    }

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

    #[test]
    fn an_earlier_error_is_not_the_cause_of_an_end() {
        let (error, end) = (
            "FATAL:  directory x does not exist
",
            "LOG:  database system is shut down
",
        );
        assert_eq!(cause_of_end(&format!("{error}{end}")).unwrap(), "directory x does not exist");
        assert_eq!(
            cause_of_end(&format!(
                "{error}LOG:  received fast shutdown request
{end}"
            )),
            None
        );
        assert_eq!(cause_of_end(error), None);
    }
}
