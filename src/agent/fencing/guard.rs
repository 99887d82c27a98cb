//! The guard: a process beside the agent that stops PostgreSQL at the lease's deadline if the agent no longer can.
//!
//! The agent's deadline thread stops the server when the loop hangs, but not when the whole agent is suspended or dead.
//! The server would then go on acknowledging writes while another member is promoted. After each renewal the agent
//! sends the same deadline to the guard, as time since boot, which includes suspensions of the machine. If no later
//! deadline arrives in time, the guard stops PostgreSQL immediately.
//!
//! The invariant: **the guard's deadline lies before the earliest time at which the lease can expire in the DCS**. The
//! deadline is counted from before the renewal was sent, the lease in the DCS from after it arrived. The deadline is
//! also earlier than the `ttl` by a margin, in which the server gets the signal to quit, half a second to do so, and is
//! then killed. So the old primary acknowledges no row after another member was promoted. A message that is late or
//! lost leaves the guard with an earlier deadline, never with a later one.
//!
//! **No other process can connect to the guard or impersonate it.** The agent starts the guard and has the only
//! connection to it, a socket pair without an address. So no other user can bind an address first or exhaust its
//! connections.
//!
//! If the connection breaks, the guard keeps its deadline: that is its purpose. A new agent starts a guard of its own.
//! The previous guard's deadline stays in force until the new guard has received one. Then the new agent ends all
//! guards that earlier agents of the same data directory have left, see [`previous`].
//!
//! If agent and server are both dead, the guard also deletes the leader key, so that the other members need not wait
//! until the lease expires. It does so when no process of the server is left. It names the revision of the key, so that
//! the key of a new agent is never deleted.
//!
//! A leader with [witnesses](pgherd_ha::witness) has a second, earlier deadline, at which the server is only frozen.

pub mod freezing;
pub(crate) mod keeper;
mod log;
pub mod previous;
pub mod process;

use std::fmt;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use pgherd_cluster::{LeaderKey, Session, SessionDigest, Version, as_ms};
use pgherd_config::GuardMode;
use pgherd_postgres::processes::process::Postmaster;

/// Maximum length of a line in either direction, in bytes.
const MAX_LINE: usize = 256;

/// What the guard's thread needs from the agent.
pub struct GuardContext {
    /// The server's data directory.
    pub data_dir: PathBuf,
    /// The agent's configuration file or directory. The guard needs it to delete the leader key.
    pub config: Option<PathBuf>,
    /// Returns the postmaster as last seen.
    pub postmaster: Box<dyn Fn() -> Option<Postmaster> + Send>,
    /// Returns the leader key as last read, if this member holds it.
    pub leader_key: Box<dyn Fn() -> Option<HeldKey> + Send>,
    /// Returns the current value of `watchdog.guard`.
    pub mode: Box<dyn Fn() -> GuardMode + Send>,
    /// Freezes the server, because the guard may not have done that.
    pub freeze_server: Box<dyn Fn() + Send>,
    /// Lets the server continue, if it may be frozen. `false`: only an earlier guard may have done that.
    pub thaw_server: Box<dyn Fn(bool) + Send>,
    /// Called after each change of the state.
    pub changed: Box<dyn Fn(GuardState) + Send>,
}

/// The state of the lease's guard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GuardState {
    /// The first guard is starting.
    #[default]
    Starting,
    /// The guard has answered.
    Watching,
    /// There is no guard, although the configuration asks for one.
    Missing,
    /// Switched off by the configuration.
    Off,
}

/// The guard's state, shared between threads.
#[derive(Debug, Default)]
pub struct GuardStatus(AtomicU8);

impl GuardStatus {
    /// Returns the state.
    pub fn get(&self) -> GuardState {
        let all = [GuardState::Starting, GuardState::Watching, GuardState::Missing, GuardState::Off];
        let found = all.into_iter().find(|state| *state as u8 == self.0.load(Ordering::Acquire));
        found.unwrap_or_default()
    }

    /// Changes the state.
    pub fn set(&self, state: GuardState) {
        self.0.store(state as u8, Ordering::Release);
    }
}

/// What the guard knows of its agent's leader key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldKey {
    /// The revision.
    pub version: Version,
    /// `None`: this kind of DCS has no sessions.
    pub session: Option<SessionDigest>,
}

impl From<&LeaderKey> for HeldKey {
    fn from(key: &LeaderKey) -> Self {
        Self { version: key.version, session: key.session.as_ref().map(Session::digest) }
    }
}

/// A command from the agent to the guard, one per line. The answer is `ok`, a space, and the line. Both sides always
/// run the same version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardCommand {
    /// Stop the server at the deadline, unless another command arrives before.
    Arm {
        /// The deadline in milliseconds since boot.
        deadline_ms: u64,
        /// The server to stop, in addition to the one in the pid file.
        postmaster: Option<Postmaster>,
        /// The leader key, which the guard may delete if agent and server are dead.
        leader_key: Option<HeldKey>,
    },
    /// Clear the deadline.
    Disarm,
    /// Only check that the guard answers.
    Greet,
    /// Freeze the server at this deadline of an epoch, in milliseconds since boot; `None`: the leader has no witnesses.
    Bind(Option<(Version, u64)>),
}

impl GuardCommand {
    /// Creates a command to stop this server at `deadline`, a time since boot.
    pub fn arm(deadline: Duration, postmaster: Option<Postmaster>, leader_key: Option<HeldKey>) -> Self {
        Self::Arm { deadline_ms: as_ms(deadline), postmaster, leader_key }
    }
}

impl fmt::Display for GuardCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Arm { deadline_ms, postmaster, leader_key } => {
                let (pid, ticks) = postmaster.map_or((0, 0), |postmaster| (postmaster.pid, postmaster.start_ticks));
                let revision = leader_key.map_or(0, |key| key.version.number());
                let session = leader_key.and_then(|key| key.session).map_or(0, |session| session.0);
                write!(f, "arm {deadline_ms} {pid} {ticks} {revision} {session}")
            }
            Self::Disarm => f.write_str("disarm"),
            Self::Greet => f.write_str("greet"),
            Self::Bind(Some((epoch, deadline_ms))) => write!(f, "bind {} {deadline_ms}", epoch.number()),
            Self::Bind(None) => f.write_str("unbind"),
        }
    }
}

/// A line that is not a valid command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("neither `arm DEADLINE PID START REVISION SESSION` nor `disarm` nor `greet`")]
pub struct InvalidCommand;

impl FromStr for GuardCommand {
    type Err = InvalidCommand;

    fn from_str(line: &str) -> Result<Self, InvalidCommand> {
        let fields: Vec<&str> = line.split(' ').collect();
        let number = |text: &str| text.parse::<u64>().map_err(|_| InvalidCommand);
        match *fields.as_slice() {
            ["disarm"] => Ok(Self::Disarm),
            ["greet"] => Ok(Self::Greet),
            ["unbind"] => Ok(Self::Bind(None)),
            ["bind", epoch, deadline] => Ok(Self::Bind(Some((Version::new(number(epoch)?), number(deadline)?)))),
            ["arm", deadline, pid, ticks, revision, session] => {
                let pid: i32 = pid.parse().map_err(|_| InvalidCommand)?;
                let (revision, session) = (number(revision)?, number(session)?);
                let session = (session > 0).then_some(SessionDigest(session));
                Ok(Self::Arm {
                    deadline_ms: number(deadline)?,
                    postmaster: (pid > 1).then_some(Postmaster { pid, start_ticks: number(ticks)? }),
                    leader_key: (revision > 0).then_some(HeldKey { version: Version::new(revision), session }),
                })
            }
            _ => Err(InvalidCommand),
        }
    }
}

/// Returns a command that runs this program, even if its file was replaced by an upgrade.
fn own_program() -> Command {
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| PathBuf::from("/proc/self/exe")));
    command.arg0("pgherd");
    command
}

/// How long the guard waits for a change of the leader key.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The command for a process that changes the leader key for the guard, which must not wait for the DCS itself.
fn key_command(data_dir: &Path, config: Option<&Path>, option: &str, version: Version) -> Command {
    let mut command = own_program();
    command.arg("guard").arg("--data-dir").arg(data_dir).arg(option).arg(version.number().to_string());
    if let Some(config) = config {
        command.arg("--config").arg(config);
    }
    command.stdin(Stdio::null());
    command
}

/// Removes the next complete line from the received bytes.
fn take_line(received: &mut Vec<u8>) -> Option<String> {
    let end = received.iter().position(|byte| *byte == b'\n')?;
    let line: Vec<u8> = received.drain(..=end).collect();
    Some(String::from_utf8_lossy(&line[..end]).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_written_and_parsed() {
        let postmaster = Some(Postmaster { pid: 42, start_ticks: 7 });
        let key = HeldKey { version: Version::new(99), session: Some(SessionDigest(5)) };
        let known = GuardCommand::arm(Duration::from_millis(1234), postmaster, Some(key));
        assert_eq!(known.to_string(), "arm 1234 42 7 99 5");
        for command in
            [known, GuardCommand::arm(Duration::from_secs(5), None, None), GuardCommand::Disarm, GuardCommand::Greet]
                .into_iter()
                .chain([None, Some((Version::new(7), 1300))].map(GuardCommand::Bind))
        {
            assert_eq!(command.to_string().parse(), Ok(command));
        }
        for line in
            ["", "arm", "arm 1 2", "arm x 2 3 4 5", "arm 1 2 3 4", "disarm now", "arm -1 2 3 4 5", "arm 1 2 3 4 x"]
        {
            assert_eq!(line.parse::<GuardCommand>(), Err(InvalidCommand), "{line}");
        }
    }

    #[test]
    fn only_complete_lines_are_taken() {
        let mut received = b"disarm\narm 1".to_vec();
        assert_eq!(take_line(&mut received).as_deref(), Some("disarm"));
        assert_eq!(take_line(&mut received), None);
        assert_eq!(received, b"arm 1");
    }

    #[test]
    fn the_state_is_the_one_that_was_last_set() {
        let status = GuardStatus::default();
        assert_eq!(status.get(), GuardState::Starting);
        for state in [GuardState::Watching, GuardState::Missing, GuardState::Off, GuardState::Starting] {
            status.set(state);
            assert_eq!(status.get(), state);
        }
    }
}
