//! The agent's side of the guard: a thread that starts the guard, replaces it if it dies, and sends it the lease's
//! deadline. The loop only changes the lease, so a hanging guard cannot delay it.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::fencing::lease::{DeadlineState, LeaderLease};
use pgherd_cluster::{Version, as_ms};
use pgherd_config::GuardMode;
use pgherd_io::clock::since_boot;
use pgherd_io::priority;

use super::previous::PreviousGuards;
use super::{GuardCommand, GuardContext, GuardState, HeldKey, MAX_LINE, own_program, take_line};

/// How often to check the guard if there is nothing to send. Longer than a leader's usual cycle, which sends a new
/// deadline.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Pause before the guard is started again, or a command repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long the guard may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The same while the leader has witnesses. If the guard is silent at their deadline, the agent must have frozen
/// the server before they can promise.
const BOUND_ANSWER_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a new guard may take for its first answer: usually milliseconds, on an overloaded machine seconds.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A guard that leaves this many commands in a row unanswered is replaced.
const MAX_MISSES: u32 = 3;

/// Starts the thread. It ends after the lease is closed and the last command was sent.
pub(crate) fn keep(
    lease: Arc<LeaderLease>,
    context: GuardContext,
    previous_guards: PreviousGuards,
) -> io::Result<JoinHandle<()>> {
    lease.open_guard_alarm()?;
    let keeper = GuardKeeper {
        context,
        connection: None,
        previous_guards: Some(previous_guards),
        leader_key: None,
        state: GuardState::Starting,
        is_missing_logged: false,
        may_be_frozen: true,
        stillness: Stillness::Running,
        ended: Vec::new(),
    };
    std::thread::Builder::new().name("guard-keeper".into()).spawn(move || keeper.run(&lease))
}

/// What the agent knows of a freeze for the witnesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stillness {
    Running,
    /// The deadline has passed, and the guard answers.
    ByGuard,
    ByAgent,
}

struct GuardKeeper {
    context: GuardContext,
    connection: Option<GuardConnection>,
    /// The guards of earlier agents. They are ended once this agent's guard has received a command.
    previous_guards: Option<PreviousGuards>,
    leader_key: Option<HeldKey>,
    state: GuardState,
    is_missing_logged: bool,
    /// An earlier guard may have left the server frozen.
    may_be_frozen: bool,
    stillness: Stillness,
    /// Guards that were ended and must be reaped.
    ended: Vec<Child>,
}

impl GuardKeeper {
    fn run(mut self, lease: &LeaderLease) {
        priority::raise_unless_limited();
        let (mut deadline_state, mut is_closed) = lease.wait_for_change(DeadlineState::Unknown, Duration::ZERO, None);
        loop {
            let is_on = (self.context.mode)() != GuardMode::Off;
            let freeze = lease.freeze_deadline();
            // The guard is only switched off when the witnesses are gone.
            let is_on = is_on || freeze.is_some();
            if is_on {
                let command = self.command(deadline_state);
                self.deliver(command, freeze.map(|it| (it.epoch, as_ms(it.since_boot))), is_closed);
            } else {
                self.switch_off();
            }
            if is_closed {
                return;
            }
            self.check_freezing(lease);
            self.ended.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
            // A guard that dies closes its connection, which ends the wait.
            let is_settled = self.connection.as_ref().map_or(!is_on, |connection| connection.misses == 0);
            let limit = if is_settled { CHECK_INTERVAL } else { RETRY_INTERVAL };
            let until_freeze = freeze.map(|it| it.since_boot.checked_sub(since_boot()).unwrap_or(BOUND_ANSWER_TIMEOUT));
            let limit = until_freeze.map_or(limit, |time| time.min(limit));
            (deadline_state, is_closed) = lease.wait_for_change(
                deadline_state,
                limit,
                self.connection.as_ref().map(|connection| connection.stream.as_fd()),
            );
        }
    }

    /// Tells the witnesses' side what the guard has confirmed, and does the work of a guard that is silent.
    fn check_freezing(&mut self, lease: &LeaderLease) {
        let answering = self.connection.as_ref().filter(|connection| connection.misses == 0);
        let (is_answering, guarded) = (answering.is_some(), answering.and_then(|connection| connection.epoch));
        lease.set_guarded(guarded);
        if !lease.is_frozen() {
            let before = std::mem::replace(&mut self.stillness, Stillness::Running);
            if before == Stillness::ByAgent || (before == Stillness::ByGuard && !is_answering) {
                (self.context.thaw_server)(true);
                info!("the freeze for the witnesses has ended");
            }
        } else if guarded.is_none() {
            (self.context.freeze_server)();
            if std::mem::replace(&mut self.stillness, Stillness::ByAgent) != Stillness::ByAgent {
                warn!("no witness of the leader answers, and the guard is late: the agent has frozen PostgreSQL");
            }
        } else if self.stillness == Stillness::Running {
            self.stillness = Stillness::ByGuard;
        }
    }

    fn command(&mut self, deadline_state: DeadlineState) -> GuardCommand {
        match deadline_state {
            DeadlineState::Unknown => GuardCommand::Greet,
            DeadlineState::Disarmed => {
                self.leader_key = None;
                GuardCommand::Disarm
            }
            DeadlineState::Armed(deadline) => {
                // If the DCS is unreachable, use the revision that was last known.
                self.leader_key = (self.context.leader_key)().or(self.leader_key);
                GuardCommand::arm(deadline, (self.context.postmaster)(), self.leader_key)
            }
        }
    }

    /// Makes sure that a guard is running, and sends it the command.
    fn deliver(&mut self, command: GuardCommand, bond: Option<(Version, u64)>, is_last: bool) {
        if let Some(connection) = &mut self.connection
            && let Err(error) = connection.receive(Duration::ZERO)
        {
            self.lost(&error);
        }
        if is_last {
            if let Some(connection) = self.connection.as_mut().filter(|it| it.epoch.is_some() && bond.is_none()) {
                let _ = connection.send(GuardCommand::Bind(None));
            }
            return self.send_last(command);
        }
        if self.connection.is_none() {
            match GuardConnection::start(&self.context) {
                Ok(connection) => self.connection = Some(connection),
                Err(error) => return self.report_missing(&error),
            }
        }
        let Some(connection) = &mut self.connection else { return };
        let limit = if bond.is_some() || connection.epoch.is_some() { BOUND_ANSWER_TIMEOUT } else { ANSWER_TIMEOUT };
        match connection.bind(bond, limit).and_then(|()| connection.send_and_wait(command, limit)) {
            Ok(()) => {
                if command != GuardCommand::Greet {
                    self.end_previous_guards();
                }
                // A renewal has shown that the leader was not deposed.
                if matches!(command, GuardCommand::Arm { .. })
                    && std::mem::take(&mut self.may_be_frozen)
                    && bond.is_none()
                {
                    (self.context.thaw_server)(false);
                }
                self.set_state(GuardState::Watching);
            }
            Err(error) if connection.misses == 0 || connection.misses >= MAX_MISSES => self.lost(&error),
            // It may only be slow. Until it is replaced, a guard that has answered before keeps its last deadline.
            Err(_) if connection.is_new() || connection.acknowledged.is_some() => {}
            Err(error) => self.report_missing(&error),
        }
    }

    /// Sends the last command before the agent exits, without waiting for an answer: the guard reads the command from
    /// the socket even after the agent has closed it.
    fn send_last(&mut self, command: GuardCommand) {
        if command == GuardCommand::Disarm {
            self.end_previous_guards();
        } else if self.connection.is_none() {
            // The server may still be running and needs a guard.
            self.connection = GuardConnection::start(&self.context).ok();
        }
        if let Some(connection) = &mut self.connection {
            let _ = connection.send(command);
        }
    }

    /// Kills a guard that is dead or does not answer. If it was only suspended, it would later act on an old deadline.
    fn lost(&mut self, error: &io::Error) {
        let Some(mut connection) = self.connection.take() else { return };
        let _ = connection.guard.kill();
        self.may_be_frozen |= connection.epoch.is_some();
        self.ended.push(connection.guard);
        if connection.acknowledged.is_none() {
            return self.report_missing(error);
        }
        warn!("the lease's guard has ended ({error}); another one is started");
        self.set_state(GuardState::Starting);
    }

    /// Logs that there is no guard, once until there is one again.
    fn report_missing(&mut self, error: &io::Error) {
        if !std::mem::replace(&mut self.is_missing_logged, true) {
            let (consequence, advice) = match (self.context.mode)() {
                GuardMode::Required => ("this member does not lead", "set `watchdog.guard: on` to lead without it"),
                GuardMode::On | GuardMode::Off => (
                    "if this agent is suspended or dies, its server goes on without it",
                    "set `watchdog.guard: off` if that is meant",
                ),
            };
            warn!("the lease has no guard: {error}; {consequence} ({advice})");
        }
        self.set_state(GuardState::Missing);
    }

    fn set_state(&mut self, state: GuardState) {
        if std::mem::replace(&mut self.state, state) != state {
            (self.context.changed)(state);
        }
        if state == GuardState::Watching && std::mem::take(&mut self.is_missing_logged) {
            info!("the lease's guard watches again");
        }
    }

    /// Ends all guards, because they were switched off: a guard with an old deadline must not stop the server.
    fn switch_off(&mut self) {
        self.end_previous_guards();
        if let Some(mut connection) = self.connection.take() {
            info!("the lease has no guard any more, as configured");
            let _ = connection.send(GuardCommand::Disarm);
            self.ended.push(connection.guard);
        }
        self.is_missing_logged = false;
        self.set_state(GuardState::Off);
    }

    fn end_previous_guards(&mut self) {
        if let Some(previous_guards) = self.previous_guards.take() {
            previous_guards.end(
                &self.context.data_dir,
                self.connection.as_ref().map(|connection| connection.guard.id().cast_signed()),
            );
        }
    }
}

/// A guard process and the only connection to it.
struct GuardConnection {
    guard: Child,
    started: Instant,
    stream: UnixStream,
    received: Vec<u8>,
    /// The last command that the guard has acknowledged.
    acknowledged: Option<GuardCommand>,
    /// The epoch of the last deadline for witnesses that it has acknowledged, or may have got.
    epoch: Option<Version>,
    /// Number of consecutive commands without an answer.
    misses: u32,
}

impl GuardConnection {
    /// Starts a guard in the agent's working directory and environment, which it needs to read the configuration. Its
    /// end of the connection is its standard input.
    fn start(context: &GuardContext) -> io::Result<Self> {
        let (stream, guard_end) = UnixStream::pair()?;
        stream.set_nonblocking(true)?;
        let mut command = own_program();
        command.arg("guard").arg("--data-dir").arg(&context.data_dir);
        if let Some(config) = &context.config {
            command.arg("--config").arg(config);
        }
        // systemd takes readiness messages from the agent only.
        command.env_remove("NOTIFY_SOCKET");
        command.stdin(OwnedFd::from(guard_end)).stdout(Stdio::null()).stderr(Stdio::inherit());
        let guard = command.spawn()?;
        Ok(Self {
            guard,
            started: Instant::now(),
            stream,
            received: Vec::new(),
            acknowledged: None,
            epoch: None,
            misses: 0,
        })
    }

    /// Whether the guard has not answered yet and still has time to.
    fn is_new(&self) -> bool {
        self.acknowledged.is_none() && self.started.elapsed() < START_TIMEOUT
    }

    fn send(&mut self, command: GuardCommand) -> io::Result<()> {
        self.stream.write_all(format!("{command}\n").as_bytes())
    }

    /// Sends a command and waits for the answer; does nothing if the guard has acknowledged this command already, and
    /// was sent no other one since. If this fails and `misses` is 0, the connection is broken: the guard has exited.
    fn send_and_wait(&mut self, command: GuardCommand, limit: Duration) -> io::Result<()> {
        if self.acknowledged != Some(command) || self.misses > 0 {
            self.exchange(command, limit)?;
            self.acknowledged = Some(command);
        }
        Ok(())
    }

    /// Sends the deadline for the witnesses and waits for the answer, unless there is none and was none.
    fn bind(&mut self, bond: Option<(Version, u64)>, limit: Duration) -> io::Result<()> {
        self.epoch = bond.map(|(epoch, _)| epoch).or(self.epoch);
        if self.epoch.is_some() {
            // The last command may be unanswered, too.
            self.acknowledged = self.acknowledged.map(|last| if self.misses > 0 { GuardCommand::Greet } else { last });
            self.exchange(GuardCommand::Bind(bond), limit)?;
            self.epoch = bond.map(|(epoch, _)| epoch);
        }
        Ok(())
    }

    fn exchange(&mut self, command: GuardCommand, limit: Duration) -> io::Result<()> {
        if let Err(error) = self.send(command) {
            self.misses = 0;
            return Err(error);
        }
        let (wanted, deadline) = (format!("ok {command}"), Instant::now() + limit);
        loop {
            while let Some(line) = take_line(&mut self.received) {
                if line == wanted {
                    self.misses = 0;
                    return Ok(());
                }
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                // A new guard may miss several commands: it only has to answer the last.
                self.misses = if self.is_new() { 1 } else { self.misses + 1 };
                return Err(io::Error::new(io::ErrorKind::TimedOut, "no answer in time"));
            }
            if let Err(error) = self.receive(left) {
                self.misses = 0;
                return Err(error);
            }
        }
    }

    /// Waits for more bytes from the guard. Fails if the connection is closed.
    fn receive(&mut self, limit: Duration) -> io::Result<()> {
        let limit = u16::try_from(limit.as_millis()).unwrap_or(u16::MAX);
        poll(&mut [PollFd::new(self.stream.as_fd(), PollFlags::POLLIN)], PollTimeout::from(limit))?;
        let mut chunk = [0; MAX_LINE];
        match self.stream.read(&mut chunk) {
            Ok(0) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it hung up")),
            Ok(n) => {
                self.received.extend_from_slice(&chunk[..n]);
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use parking_lot::Mutex;

    use super::*;
    use crate::fencing::lease::FreezeDeadline;

    /// A keeper with the other end of its guard's connection, and the letters of what it has done to the server.
    fn keeper() -> (GuardKeeper, UnixStream, Arc<Mutex<String>>) {
        let (stream, guard_end) = UnixStream::pair().unwrap();
        stream.set_nonblocking(true).unwrap();
        let connection = GuardConnection {
            guard: Command::new("/bin/sleep").arg("60").spawn().unwrap(),
            started: Instant::now(),
            stream,
            received: Vec::new(),
            acknowledged: Some(GuardCommand::Disarm),
            misses: 0,
            epoch: None,
        };
        let done = Arc::new(Mutex::new(String::new()));
        let (frozen, thawed) = (Arc::clone(&done), Arc::clone(&done));
        let context = GuardContext {
            data_dir: "/none".into(),
            config: None,
            postmaster: Box::new(|| None),
            leader_key: Box::new(|| None),
            mode: Box::new(|| GuardMode::Required),
            freeze_server: Box::new(move || frozen.lock().push('f')),
            thaw_server: Box::new(move |_| thawed.lock().push('t')),
            changed: Box::new(|_| {}),
        };
        let keeper = GuardKeeper {
            context,
            connection: Some(connection),
            previous_guards: None,
            leader_key: None,
            state: GuardState::Watching,
            is_missing_logged: false,
            may_be_frozen: false,
            stillness: Stillness::Running,
            ended: Vec::new(),
        };
        (keeper, guard_end, done)
    }

    #[test]
    fn the_agent_freezes_and_continues_the_server_in_place_of_a_silent_guard() {
        let (mut keeper, _guard_end, done) = keeper();
        let (lease, epoch) = (LeaderLease::new(), Version::new(7));
        // For each check: whether the deadline has passed, and whether the guard answers.
        let table: [(&[(bool, bool)], &str); 6] = [
            (&[(false, false), (false, true)], ""),
            (&[(true, true), (false, true)], ""),
            (&[(true, false), (true, false), (false, false), (false, false)], "fft"),
            (&[(true, false), (true, true), (false, true)], "ft"),
            (&[(true, true), (true, false), (false, true)], "ft"),
            (&[(true, true), (false, false)], "t"),
        ];
        for (checks, expected) in table {
            for (has_passed, answers) in checks {
                let since_boot = if *has_passed { Duration::ZERO } else { Duration::MAX };
                lease.set_freeze_deadline(Some(FreezeDeadline { epoch, at: Instant::now(), since_boot }));
                let connection = keeper.connection.as_mut().unwrap();
                (connection.epoch, connection.misses) = (Some(epoch), u32::from(!answers));
                keeper.check_freezing(&lease);
            }
            assert_eq!(std::mem::take(&mut *done.lock()), expected, "{checks:?}");
        }
        keeper.lost(&io::Error::other("the test ends"));
        keeper.ended.remove(0).wait().unwrap();
    }

    /// On an overloaded machine, every process may need more than a second for an answer.
    #[test]
    fn a_slow_guard_is_not_missing_and_gets_the_last_command() {
        let (mut keeper, mut guard_end, _) = keeper();
        let arm = GuardCommand::arm(Duration::from_secs(9), None, None);
        keeper.deliver(arm, None, false);
        assert_eq!(keeper.state, GuardState::Watching);
        guard_end.write_all(format!("ok {arm}\nok disarm\n").as_bytes()).unwrap();
        keeper.deliver(GuardCommand::Disarm, None, false);
        keeper.lost(&io::Error::other("the test ends"));
        keeper.ended.remove(0).wait().unwrap();
        let mut commands = String::new();
        guard_end.read_to_string(&mut commands).unwrap();
        assert_eq!(commands, format!("{arm}\ndisarm\n"));
    }
}
