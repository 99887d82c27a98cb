//! Runs external programs: PostgreSQL's tools and the operator's scripts.
//!
//! Every run ends: by itself, by cancellation, or at its time limit. To stop a program, the agent sends SIGTERM. After
//! 10 seconds it kills the program and all processes that it has started.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use pgherd_cluster::redact;
use pgherd_cluster::tags::is_truthy;
pub use pgherd_config::command_line::split;
use pgherd_io::spawn;

use super::essence::essence;
use super::relay::{KeptLines, RelayedOutput};
use super::{process_tree, supervisor};
use crate::PgError;
use crate::client::libpq;
use crate::create::copy_meter::CopyMeter;
use crate::version;

/// The environment variable that marks a program as working in a data directory, see `leftovers`. Its value is the
/// directory.
pub(crate) const MARK: &str = "PGHERD_FILLS";

/// How long a program may take to exit after SIGTERM.
const GRACE: Duration = Duration::from_secs(10);

/// How long output is read after the program has exited. A background process of a script may keep the pipe open for
/// ever.
const DRAIN: Duration = Duration::from_millis(500);

/// How many bytes of each output stream are kept. The beginning is dropped, because the end explains a failure.
const KEEP: usize = 1 << 20;

/// The maximum length of the output in an error message, in bytes.
const DETAIL: usize = 2000;

/// A program with its arguments, environment and limits.
#[derive(Clone, Debug)]
pub struct Program {
    path: PathBuf,
    args: Vec<String>,
    env: Vec<(String, String)>,
    directory: Option<PathBuf>,
    is_script: bool,
    is_quoted: bool,
    is_supervised: bool,
    limit: Option<Duration>,
    meter: Option<Arc<CopyMeter>>,
}

/// The exit status and the output of a program.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgramOutput {
    /// The exit code. `None`: a signal ended the program.
    pub code: Option<i32>,
    /// The signal that ended the program.
    pub signal: Option<i32>,
    /// The end of its standard output. Empty for scripts, which write to the agent's output.
    pub stdout: String,
    /// The end of its standard error, without passwords. Empty for scripts, unless a quoted one has failed.
    pub stderr: String,
}

impl ProgramOutput {
    /// Whether the exit code is 0.
    pub fn is_success(&self) -> bool {
        self.code == Some(0)
    }

    /// The exit code, or `-9` for signal 9. Patroni logs it in the same way.
    pub fn code_text(&self) -> String {
        match (self.code, self.signal) {
            (Some(code), _) => code.to_string(),
            (None, Some(signal)) => format!("-{signal}"),
            (None, None) => "unknown".to_owned(),
        }
    }

    /// Logs the output, one entry for each line.
    pub fn log(&self) {
        for (name, text) in [("stdout", &self.stdout), ("stderr", &self.stderr)] {
            text.trim().lines().for_each(|line| tracing::info!(" {name}={}", redact::text(line)));
        }
    }

    /// The exit status and the last lines of the output without passwords, for an error message.
    pub fn detail(&self) -> String {
        let ended = match (self.code, self.signal) {
            (None, Some(signal)) => format!("ended by signal {signal}"),
            _ => format!("exited with code {}", self.code_text()),
        };
        let text = if self.stderr.trim().is_empty() { self.stdout.trim() } else { self.stderr.trim() };
        if text.is_empty() { ended } else { format!("{ended}: {}", redact::text(last_part(text, DETAIL))) }
    }
}

fn last_part(text: &str, limit: usize) -> &str {
    let mut start = text.len().saturating_sub(limit);
    while !text.is_char_boundary(start) {
        start += 1;
    }
    &text[start..]
}

/// Time limit for `postgres --version`.
const VERSION_LIMIT: Duration = Duration::from_secs(10);

/// The whole version (180006) of this server program.
pub async fn server_version(postgres: &Path) -> Result<u32, PgError> {
    let program = Program::new(postgres).arg("--version").limit(VERSION_LIMIT);
    let output = program.run_ok(&CancellationToken::new()).await?;
    let unreadable = || PgError::Refused(format!("`postgres --version` printed `{}`", output.stdout.trim()));
    version::parse(&output.stdout).ok_or_else(unreadable)
}

impl Program {
    /// A tool. Its output is captured, and its standard input is empty.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            args: Vec::new(),
            env: Vec::new(),
            directory: None,
            is_script: false,
            is_quoted: false,
            is_supervised: false,
            limit: None,
            meter: None,
        }
    }

    /// An operator's command, split like a shell command line. It writes to the agent's output, and keeps the
    /// `KUBERNETES_*` variables.
    ///
    /// # Errors
    ///
    /// Fails if the command is empty or a quote is not closed.
    pub fn script(command: &str) -> Result<Self, PgError> {
        let refuse = |why: &str| PgError::Program { program: command.to_owned(), detail: why.to_owned() };
        let mut words = split(command).map_err(refuse)?.into_iter();
        let path = words.next().ok_or_else(|| refuse("the command is empty; give a program to run"))?;
        Ok(Self { is_script: true, ..Self::new(path).args(words) })
    }

    /// Makes the failure of a script contain the end of its error output.
    pub(crate) fn quoted(self) -> Self {
        Self { is_quoted: true, ..self }
    }

    /// Adds one argument.
    pub fn arg(mut self, arg: impl Into<String>) -> Self {
        self.args.push(arg.into());
        self
    }

    /// Adds arguments.
    pub fn args<S: Into<String>>(mut self, args: impl IntoIterator<Item = S>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Sets an environment variable.
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.env.push((name.into(), value.into()));
        self
    }

    /// Sets environment variables.
    pub fn envs(mut self, variables: &[(String, String)]) -> Self {
        self.env.extend_from_slice(variables);
        self
    }

    /// Sets the working directory.
    pub(crate) fn in_directory(self, directory: &Path) -> Self {
        Self { directory: Some(directory.to_owned()), ..self }
    }

    /// Makes the program end with the agent.
    pub(crate) fn supervised(mut self) -> Self {
        self.is_supervised = true;
        self
    }

    /// Selects the C locale, so that the agent can parse the output.
    pub fn in_c_locale(self) -> Self {
        self.env("LANG", "C").env("LC_ALL", "C")
    }

    /// Lets `meter` observe the program and read its output. Lines that only report progress are not part of the
    /// captured output.
    pub(crate) fn measured_by(mut self, meter: Arc<CopyMeter>) -> Self {
        self.meter = Some(meter);
        self
    }

    /// Sets a time limit.
    pub fn limit(mut self, limit: Duration) -> Self {
        self.limit = Some(limit);
        self
    }

    /// The command line, for log lines.
    pub fn command_line(&self) -> String {
        let mut line = self.path.display().to_string();
        for arg in &self.args {
            line.push(' ');
            line.push_str(arg);
        }
        line
    }

    /// The name for messages. `nice -n NUMBER` only starts another program.
    fn name(&self) -> String {
        let path = match self.args.as_slice() {
            [_, _, program, ..] if self.path == Path::new("nice") => Path::new(program),
            _ => &self.path,
        };
        path.file_name().unwrap_or(path.as_os_str()).to_string_lossy().into_owned()
    }

    /// The command to run. It gets its own process group, so that the program and its children can be stopped together.
    pub(crate) fn command(&self) -> Command {
        let supervised = if self.is_supervised { supervisor::command(&self.path) } else { None };
        let mut command = supervised.unwrap_or_else(|| Command::new(&self.path));
        command.args(&self.args).stdin(Stdio::null()).process_group(0);
        // The agent may itself have been started by a marked script. Its programs must not inherit that mark.
        command.env_remove(MARK);
        for (name, _) in std::env::vars_os() {
            let name_text = name.to_string_lossy();
            if is_for_agent_only(&name_text) || (!self.is_script && name_text.starts_with("KUBERNETES_")) {
                command.env_remove(&name);
            }
        }
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }
        if !self.is_script {
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
        }
        command
    }

    /// Runs the program until it exits. A non-zero exit code is not an error here.
    pub async fn run(&self, cancel: &CancellationToken) -> Result<ProgramOutput, PgError> {
        if cancel.is_cancelled() {
            return Err(PgError::Cancelled);
        }
        let (relayed, stream) = if self.is_quoted { RelayedOutput::start(KeptLines::Last).await } else { None }.unzip();
        let child = match stream {
            Some(stream) => self.command().stderr(stream).spawn(),
            None => self.command().spawn(),
        };
        let mut child = child.map_err(|error| self.cannot_run(&error))?;
        let tree = ProgramTree { leader: child.id().and_then(|id| i32::try_from(id).ok()) };
        if let (Some(meter), Some(pid)) = (&self.meter, tree.leader) {
            meter.observe(pid);
        }
        let stdout = child.stdout.take().map(|stream| OutputCapture::start(stream, self.meter.clone()));
        let stderr = child.stderr.take().map(|stream| OutputCapture::start(stream, self.meter.clone()));
        let overdue = async {
            match self.limit {
                Some(limit) => tokio::time::sleep(limit).await,
                None => std::future::pending().await,
            }
        };
        let status = tokio::select! {
            biased;
            status = child.wait() => status.map_err(|error| self.cannot_run(&error))?,
            () = cancel.cancelled() => {
                tree.end(&mut child, GRACE).await;
                if self.meter.is_some() {
                    // The meter shows how far the program has come.
                    drop((finish(stdout).await, finish(stderr).await));
                }
                return Err(PgError::Cancelled);
            }
            () = overdue => {
                tree.end(&mut child, GRACE).await;
                let limit = self.limit.unwrap_or_default();
                return Err(PgError::Timeout(limit, format!("{} was stopped", self.name())));
            }
        };
        // The program has exited by itself. Its background processes may continue.
        tree.forget();
        let (stdout, mut stderr) = (finish(stdout).await, finish(stderr).await);
        if let Some(relayed) = relayed.filter(|_| !status.success()) {
            stderr = essence(&relayed.text().await);
        }
        Ok(finished(status, stdout, stderr))
    }

    /// Runs the program until it exits. A non-zero exit code is an error.
    pub async fn run_ok(&self, cancel: &CancellationToken) -> Result<ProgramOutput, PgError> {
        let finished = self.run(cancel).await?;
        match finished.is_success() {
            true => Ok(finished),
            false => Err(PgError::Program { program: self.name(), detail: finished.detail() }),
        }
    }

    fn cannot_run(&self, error: &std::io::Error) -> PgError {
        PgError::Program { program: self.path.display().to_string(), detail: format!("cannot be run: {error}") }
    }
}

/// Whether child processes must not inherit this environment variable. The agent's own variables may contain passwords.
/// Those of libpq override the files with the configured passwords: with a `PGPASSWORD`, `pg_rewind` and the WAL
/// receiver could never connect.
pub(crate) fn is_for_agent_only(name: &str) -> bool {
    name.starts_with("PATRONI_") || name == "NOTIFY_SOCKET" || libpq::is_variable(name)
}

async fn finish(capture: Option<OutputCapture>) -> String {
    match capture {
        Some(capture) => capture.finish().await,
        None => String::new(),
    }
}

fn finished(status: ExitStatus, stdout: String, stderr: String) -> ProgramOutput {
    use std::os::unix::process::ExitStatusExt;
    // Error messages get into the log, the DCS and responses that need no login.
    let stderr = redact::text(&stderr).into_owned();
    ProgramOutput { code: status.code(), signal: status.signal(), stdout, stderr }
}

/// A running program and all processes that it has started. Kills them when it is dropped early.
struct ProgramTree {
    leader: Option<i32>,
}

impl ProgramTree {
    async fn end(mut self, child: &mut Child, grace: Duration) {
        let Some(leader) = self.leader.take() else { return };
        // List the processes first: those with their own process group can be found only while their parent exists.
        let known = process_tree::descendants(leader);
        process_tree::signal_group(leader, Signal::SIGTERM);
        if tokio::time::timeout(grace, child.wait()).await.is_err() {
            tracing::warn!(pid = leader, "program did not end on SIGTERM, killing it and its children");
            process_tree::kill_tree(leader);
        }
        process_tree::kill_remaining(leader, &known);
        // Only a process blocked in the kernel survives SIGKILL. The runtime reaps it later.
        if tokio::time::timeout(grace, child.wait()).await.is_err() {
            tracing::warn!(pid = leader, "program outlasts SIGKILL, leaving it behind");
        }
    }

    fn forget(mut self) {
        self.leader = None;
    }
}

impl Drop for ProgramTree {
    fn drop(&mut self) {
        if let Some(leader) = self.leader {
            process_tree::kill_tree(leader);
        }
    }
}

/// Reads a stream in the background and keeps its end.
struct OutputCapture {
    kept: Arc<Mutex<Vec<u8>>>,
    reader: AbortOnDropHandle<()>,
}

impl OutputCapture {
    fn start(mut stream: impl AsyncRead + Unpin + Send + 'static, meter: Option<Arc<CopyMeter>>) -> Self {
        let kept = Arc::new(Mutex::new(Vec::new()));
        let into = Arc::clone(&kept);
        let reader = spawn::task(async move {
            let mut chunk = [0; 8192];
            // The length of an unfinished line at the end of `kept`.
            let mut unfinished = 0;
            while let Ok(count @ 1..) = stream.read(&mut chunk).await {
                let mut kept = into.lock();
                kept.extend_from_slice(&chunk[..count]);
                if let Some(meter) = &meter {
                    unfinished = take_progress(&mut kept, unfinished + count, meter);
                }
                // Cut only at twice the size, so that the data are rarely moved.
                if kept.len() > 2 * KEEP {
                    let excess = kept.len() - KEEP;
                    kept.drain(..excess);
                }
            }
            if let Some(meter) = &meter {
                meter.end_stream();
            }
        });
        Self { kept, reader: AbortOnDropHandle::new(reader) }
    }

    async fn finish(mut self) -> String {
        let _ = tokio::time::timeout(DRAIN, &mut self.reader).await;
        let kept = self.kept.lock();
        let start = kept.len().saturating_sub(KEEP);
        String::from_utf8_lossy(&kept[start..]).into_owned()
    }
}

/// Removes the lines that only report progress from the last `fresh` bytes. Returns the length of the unfinished line
/// at the end.
fn take_progress(kept: &mut Vec<u8>, fresh: usize, meter: &CopyMeter) -> usize {
    let lines = kept.split_off(kept.len().saturating_sub(fresh));
    let mut unfinished = 0;
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        let is_finished = line.ends_with(b"\n");
        if !is_finished {
            unfinished = line.len();
        }
        if !is_finished || !meter.read_line(line) {
            kept.extend_from_slice(line);
        }
    }
    unfinished
}

/// Reads a configured option list (`bootstrap.initdb`, `basebackup`, `rewind`): a map of names and values, or a list of
/// names and one-entry maps. Returns the arguments, and the reasons for options that were left out.
pub fn options(tool: &str, configured: &Value, forbidden: &[&str]) -> (Vec<String>, Vec<String>) {
    let (mut args, mut refused) = (Vec::new(), Vec::new());
    let mut take = |name: &str, value: Option<String>| {
        let bare = name.split('=').next().unwrap_or(name).trim_start_matches('-');
        if forbidden.contains(&bare) {
            return refused.push(format!("{bare} option for {tool} is not allowed"));
        }
        match value {
            Some(value) => args.push(format!("--{name}={}", unquote(&value))),
            None => args.push(format!("--{name}")),
        }
    };
    let mut wrong = Vec::new();
    ignored_options(tool, configured).iter().for_each(|text| tracing::warn!("{text}"));
    match configured {
        Value::Null => {}
        Value::Object(map) => {
            for (name, value) in map.iter().filter(|(name, value)| !name.is_empty() && is_truthy(value)) {
                // `data-checksums: true` means the option without a value.
                take(name, (*value != Value::Bool(true)).then(|| plain_text(value)));
            }
        }
        Value::Array(items) => {
            for item in items {
                match item {
                    Value::String(name) => take(name, None),
                    Value::Object(map) => match map.iter().next() {
                        Some((name, value @ (Value::String(_) | Value::Number(_)))) if map.len() == 1 => {
                            take(name, Some(plain_text(value)));
                        }
                        _ => wrong.push(format!(
                            "Error when parsing {tool} key-value option {item}: only one key-value is allowed and \
                             value should be a string; an option without a value is only its name"
                        )),
                    },
                    _ => wrong.push(format!(
                        "Error when parsing {tool} option {item}: value should be string value or a single \
                         key-value pair"
                    )),
                }
            }
        }
        other => wrong.push(format!("{tool} options must be a list or a dictionary, not {other}")),
    }
    refused.extend(wrong);
    (args, refused)
}

/// A sentence for each option in a map that [`options`] leaves out, because it has no value.
pub fn ignored_options(tool: &str, configured: &Value) -> Vec<String> {
    let names = configured.as_object().into_iter().flatten().filter(|(_, value)| value.is_null());
    names.map(|(name, _)| format!("the option {name} of {tool} is ignored; to set it, write `{name}: true`")).collect()
}

/// Removes shell quotes. A value that is not properly quoted stays as it is.
fn unquote(value: &str) -> String {
    match split(value).ok().as_deref() {
        Some([word]) => word.clone(),
        _ => value.to_owned(),
    }
}

/// The text of a scalar, without JSON quotes.
pub fn plain_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests;
