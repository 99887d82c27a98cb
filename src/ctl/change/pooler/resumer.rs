//! The process that resumes PgBouncer, and opens the database that an undecided cut-over has closed.
//!
//! `pgherdctl` starts it before the pause, with a pipe as its standard input. The pipe ends when `pgherdctl` closes it,
//! and also when `pgherdctl` is interrupted, crashes or is killed. If `pgherdctl` is frozen, a time limit applies; each
//! byte in the pipe renews it. Any user can run this process, but it has only the logins of that user.
//!
//! Not covered: this host or its network fails during the pause, or this process is killed, too.

use std::collections::BTreeMap;
use std::io::{BufRead as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use futures::future::join_all;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{Instant, sleep, timeout};

use pgherd_cluster::as_ms;
use pgherd_link::Reopening;

use super::Pooler;

/// Environment variable that makes this program the process that resumes PgBouncer.
pub(crate) const VARIABLE: &str = "PGHERDCTL_RESUME_POOLERS";

/// The lines that this process writes when it is ready, and when all PgBouncers are resumed.
const READY: &str = "ready\n";
const RESUMED: &str = "resumed\n";

/// How long `pgherdctl` waits for each of these lines.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// Time limit for one attempt to resume a PgBouncer.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(5);

/// Time between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// After this time, the process gives up.
const RETRY_LIMIT: Duration = Duration::from_secs(600);

/// What to resume, and when at the latest. The process gets it as one line of JSON. Like `pgherdctl`, it finds the
/// password of a PgBouncer in its environment or in a password file.
#[derive(Serialize, Deserialize)]
struct ResumeOrder {
    poolers: Vec<Pooler>,
    reopening: Option<Reopening>,
    limit_ms: u64,
}

/// The running process. Dropping this makes it resume PgBouncer.
pub(super) struct Resumer {
    /// Not killed on drop.
    _process: Child,
    input: ChildStdin,
    output: ChildStdout,
    limit: Duration,
    /// When the process resumes PgBouncer by itself.
    pub(super) deadline: Instant,
}

impl Resumer {
    /// Starts the process, and waits until it is ready.
    pub(super) async fn start(
        poolers: &[Pooler],
        reopening: Option<Reopening>,
        limit: Duration,
    ) -> Result<Self, String> {
        let failed = |error: std::io::Error| error.to_string();
        let running = Path::new("/proc/self/exe");
        let program = if running.exists() { running.to_owned() } else { std::env::current_exe().map_err(failed)? };
        let mut command = Command::new(program);
        command.arg0("pgherdctl").env(VARIABLE, "1").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = command.spawn().map_err(failed)?;
        let (Some(mut input), Some(mut output)) = (process.stdin.take(), process.stdout.take()) else {
            return Err("it has no standard input or output".to_owned());
        };
        let limit_ms = as_ms(limit);
        let order = ResumeOrder { poolers: poolers.to_vec(), reopening, limit_ms };
        let order = serde_json::to_string(&order).map_err(|error| error.to_string())? + "\n";
        input.write_all(order.as_bytes()).await.map_err(failed)?;
        input.flush().await.map_err(failed)?;
        read_until(&mut output, READY).await?;
        Ok(Self { _process: process, input, output, limit, deadline: Instant::now() + limit })
    }

    /// Lets the time limit begin again, unless the process has ended.
    pub(super) async fn renew(&mut self) {
        if self.input.write_all(b"\n").await.is_ok() {
            self.deadline = Instant::now() + self.limit;
        }
    }

    /// Makes the process resume PgBouncer, and waits for the result.
    ///
    /// # Errors
    ///
    /// PgBouncer has not confirmed it yet. The process tries again, without this one.
    pub(super) async fn finish(self) -> Result<(), String> {
        let Self { _process, input, output, .. } = self;
        drop(input);
        read_until(output, RESUMED).await
    }
}

/// Reads until the text ends with this line. The error contains the text so far.
async fn read_until(mut output: impl AsyncRead + Unpin, line: &str) -> Result<(), String> {
    let mut text = Vec::new();
    let read = async {
        while !text.ends_with(line.as_bytes()) {
            if !matches!(output.read_buf(&mut text).await, Ok(count) if count > 0) {
                break;
            }
        }
    };
    let _ = timeout(ANSWER_LIMIT, read).await;
    if text.ends_with(line.as_bytes()) {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&text).trim().replace('\n', "; ");
    Err(if text.is_empty() { format!("no answer within {} s", ANSWER_LIMIT.as_secs()) } else { text })
}

/// Runs as this process.
pub(crate) fn main(environment: &BTreeMap<String, String>) -> ExitCode {
    // Leave the session of the terminal, so that Ctrl-C and a closed terminal do not end this process.
    let _ = nix::unistd::setsid();
    let mut line = String::new();
    if std::io::stdin().lock().read_line(&mut line).is_err() {
        return ExitCode::FAILURE;
    }
    let Ok(ResumeOrder { poolers, reopening, limit_ms }) = serde_json::from_str(&line) else {
        return ExitCode::FAILURE;
    };
    write(READY);
    wait_for_end(Duration::from_millis(limit_ms));
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return ExitCode::FAILURE;
    };
    runtime.block_on(async {
        // Clients had better wait for a closed database, but not for long.
        let mut reopened = std::pin::pin!(reopen(reopening));
        let is_over = timeout(ATTEMPT_LIMIT, &mut reopened).await.is_ok();
        let resumed = async {
            if join_all(poolers.iter().map(|pooler| resume(pooler, environment))).await.contains(&false) {
                return ExitCode::FAILURE;
            }
            write(RESUMED);
            ExitCode::SUCCESS
        };
        if is_over { resumed.await } else { tokio::join!(resumed, reopened).0 }
    })
}

async fn reopen(reopening: Option<Reopening>) {
    let (Some(reopening), deadline) = (reopening, Instant::now() + RETRY_LIMIT) else { return };
    while !reopening.attempt().await && Instant::now() < deadline {
        sleep(RETRY_INTERVAL).await;
    }
}

/// Writes to standard output. The reader may have ended.
fn write(text: &str) {
    let mut output = std::io::stdout();
    let _ = output.write_all(text.as_bytes()).and_then(|()| output.flush());
}

/// Returns when standard input has ended, or has been silent for the time limit.
fn wait_for_end(limit: Duration) {
    let mut deadline = Instant::now() + limit;
    let input = std::io::stdin();
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let left = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        match poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], left) {
            Ok(1..) if nix::unistd::read(&input, &mut [0]) == Ok(1) => deadline = Instant::now() + limit,
            // A signal can interrupt the call.
            Err(nix::errno::Errno::EINTR) => {}
            Ok(_) | Err(_) => return,
        }
    }
}

/// Resumes a PgBouncer, and tries again after a failure. Returns whether that has worked.
async fn resume(pooler: &Pooler, environment: &BTreeMap<String, String>) -> bool {
    let deadline = Instant::now() + RETRY_LIMIT;
    let mut reported = None;
    loop {
        let attempt = timeout(ATTEMPT_LIMIT, super::resume(pooler, environment)).await;
        let Err(why) = attempt.unwrap_or_else(|_| Err("no answer".to_owned())) else { return true };
        if reported.as_ref() != Some(&why) {
            write(&format!("{pooler}: {}\n", why.replace('\n', " ")));
            reported = Some(why);
        }
        if Instant::now() >= deadline {
            return false;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
