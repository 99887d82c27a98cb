//! The guard's own process: no async runtime, and nothing that can block.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt};
use rustix::mm::{MlockAllFlags, mlockall};

use pgherd_cluster::Version;
use pgherd_io::alarm::Alarm;
use pgherd_io::child::GUARD_NAME;
use pgherd_io::clock::since_boot;
use pgherd_io::priority;
use pgherd_postgres::processes::orphans::kill_orphans;
use pgherd_postgres::processes::process::{
    KnownServer, PidFileOwner, Postmaster, is_fully_stopped, pid_file_owner, stop_immediately, ticks,
};

use super::freezing::Freezing;
use super::log::{flush, log};
use super::{GuardCommand, MAX_LINE, RELEASE_TIMEOUT, key_command, take_line};

/// How often to check the server after the agent has disconnected or the deadline has passed.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Time from the deadline until the server's processes are killed.
const QUIT_GRACE: Duration = Duration::from_millis(500);

/// How long to go on checking after a stop: a server that was starting at the deadline may appear later.
const CLEANUP_TIME: Duration = Duration::from_secs(5);

/// Number of consecutive checks that must find no server process before the leader key is deleted: a server that was
/// starting when its agent died may appear later.
const REQUIRED_CHECKS: u32 = 3;

/// Runs the guard of a data directory until the agent has disconnected and no server is left to stop.
///
/// # Errors
///
/// Fails if standard input is not a connection to the agent, or if the system cannot create a timer.
pub fn run(data_dir: &Path, config: Option<&Path>) -> io::Result<ExitCode> {
    let agent = AgentConnection::new(connection()?)?;
    // Leave the agent's session, so that Ctrl-C and a closed terminal do not end the guard. Fails only if this process
    // leads a process group already.
    let _ = nix::unistd::setsid();
    let _ = fs::write("/proc/self/comm", GUARD_NAME);
    // After a suspension of the machine, the server must be stopped before it serves clients again.
    priority::raise();
    lock_memory();
    let setup =
        GuardSetup { data_dir: data_dir.to_owned(), config: config.map(Path::to_owned), oom_score: lower_oom_score() };
    serve(agent, &Alarm::new()?, &setup);
    flush();
    Ok(ExitCode::SUCCESS)
}

/// Returns the connection to the agent: standard input is one end of a socket pair that the agent has created.
fn connection() -> io::Result<UnixStream> {
    let stdin = io::stdin().as_fd().try_clone_to_owned()?;
    let peer = getsockopt(&stdin, sockopt::PeerCredentials).ok();
    if peer.is_none_or(|peer| peer.uid() != nix::unistd::geteuid().as_raw()) {
        return Err(io::Error::other("the agent starts its guard by itself, with a connection as standard input"));
    }
    Ok(stdin.into())
}

/// Keeps the pages that the guard uses in memory, so that it does not wait for the disk of a host that swaps. This
/// needs `CAP_IPC_LOCK`, or a limit above the size of the program (`LimitMEMLOCK=` in the agent's systemd unit). Later
/// mappings are not locked, because at the limit their allocation would fail.
fn lock_memory() {
    let _ = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT);
}

/// Lowers the OOM score, so that the kernel kills other processes first when memory runs out. Without
/// `CAP_SYS_RESOURCE` a process can only go back to the lowest score that was set for it with this capability, for
/// example by `OOMScoreAdjust=` in the agent's systemd unit; in most other cases nothing changes. As a small process,
/// the guard is rarely the kernel's first choice. Returns the previous score, for child processes; `None`: it is
/// unchanged.
fn lower_oom_score() -> Option<i32> {
    let path = "/proc/self/oom_score_adj";
    let before: i32 = fs::read_to_string(path).ok()?.trim().parse().ok()?;
    let mut wanted = (-1000..before).step_by(100);
    wanted.any(|score| fs::write(path, score.to_string()).is_ok()).then_some(before)
}

/// The guard's arguments.
struct GuardSetup {
    data_dir: PathBuf,
    config: Option<PathBuf>,
    /// The agent's OOM score; `None` if the guard has the same.
    oom_score: Option<i32>,
}

fn serve(mut agent: AgentConnection, alarm: &Alarm, setup: &GuardSetup) {
    let mut logic = GuardLogic::default();
    let (mut known, mut freezing) = (KnownServer::default(), Freezing::default());
    let mut agent_end = None;
    loop {
        // The alarm's clock includes suspensions of the machine, so there is no need to wake up before the deadline.
        let agent_fd: Vec<BorrowedFd<'_>> = agent.is_connected.then(|| agent.stream.as_fd()).into_iter().collect();
        let checks =
            [logic.next_check(since_boot(), agent.is_connected), freezing.next_check(since_boot(), agent.is_connected)];
        alarm.wait_or(checks.into_iter().flatten().min(), &agent_fd);
        // Read the clock before the agent's commands. If the guard was suspended and the agent was not, the commands
        // that have arrived since must take effect before the deadline is checked. A suspension after this line is
        // noticed in the next iteration, which reads the commands again.
        let now = since_boot();
        if agent.is_connected {
            agent.receive_commands(&mut logic, &mut freezing);
            known = logic.leader_server.map_or(known, |server| known.seen(server.postmaster));
            if !agent.is_connected {
                logic.agent_ended(*agent_end.insert(since_boot()));
            }
        }
        if let Some(end) = agent_end.filter(|_| !freezing.is_idle()) {
            known = with_unreported(&setup.data_dir, known, end);
        }
        if let Some(version) = freezing.act(now, agent.is_connected, &setup.data_dir, setup.config.as_deref(), known) {
            logic.leader_server.iter_mut().for_each(|server| server.key = Some(version));
        }
        if let Some(stop) = logic.due(now) {
            stop_server(&setup.data_dir, &stop, known, "the agent did not renew the leader lease in time");
        }
        let is_gone = |postmaster| is_gone(&setup.data_dir, KnownServer { postmaster, ..known });
        if !freezing.is_renumbering()
            && let Some(server) = logic.orphaned(now, agent.is_connected, is_gone)
        {
            release_leader_key(setup, server.key);
        }
        // Without an agent and a lease, nothing else would end a frozen server.
        let frozen_for = freezing.frozen_for(now).filter(|_| !agent.is_connected && logic.armed.is_none());
        if let Some(time) = frozen_for.filter(|time| *time >= RELEASE_TIMEOUT) {
            let stop =
                StopOrder { deadline: now.saturating_sub(time), postmaster: known.postmaster, is_repeated: true };
            stop_server(&setup.data_dir, &stop, known, "the agent has ended and left the server frozen");
            return;
        }
        if logic.is_over(agent.is_connected) && freezing.is_idle() {
            return;
        }
    }
}

/// Adds a server that the agent has started just before its end, without telling the guard. Otherwise that would be
/// frozen, and the key not renumbered for it. A later server belongs to the next agent.
fn with_unreported(data_dir: &Path, known: KnownServer, agent_end: Duration) -> KnownServer {
    if !known.postmaster.is_some_and(Postmaster::is_alive)
        && let PidFileOwner::Postmaster(found) = pid_file_owner(data_dir, known.program)
        && found.start_ticks <= ticks(agent_end)
    {
        return known.seen(Some(found));
    }
    known
}

struct AgentConnection {
    stream: UnixStream,
    received: Vec<u8>,
    is_connected: bool,
}

impl AgentConnection {
    fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self { stream, received: Vec::new(), is_connected: true })
    }

    /// Reads the commands that have arrived, applies and answers them.
    fn receive_commands(&mut self, logic: &mut GuardLogic, freezing: &mut Freezing) {
        let mut chunk = [0; MAX_LINE];
        loop {
            match self.stream.read(&mut chunk) {
                Ok(0) => self.is_connected = false,
                Ok(n) => self.received.extend_from_slice(&chunk[..n]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => self.is_connected = false,
            }
            while let Some(line) = take_line(&mut self.received) {
                let answer = match line.parse() {
                    Ok(command) => {
                        match command {
                            GuardCommand::Bind(bond) => freezing.bind(bond),
                            GuardCommand::Arm { leader_key, .. } => {
                                leader_key.into_iter().for_each(|key| freezing.hold(key));
                                logic.apply(command);
                            }
                            GuardCommand::Disarm | GuardCommand::Greet => logic.apply(command),
                        }
                        format!("ok {line}\n")
                    }
                    Err(error) => format!("error {error}\n"),
                };
                // Ignore errors: the agent may have exited. The commands that it sent before are still read.
                let _ = self.stream.write_all(answer.as_bytes());
            }
            self.is_connected &= self.received.len() < MAX_LINE;
            if !self.is_connected {
                return;
            }
        }
    }
}

/// An order to stop the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StopOrder {
    /// Only processes that were started before the deadline are stopped. A later server belongs to a new agent.
    deadline: Duration,
    postmaster: Option<Postmaster>,
    /// The deadline passed earlier, and this is a repeated check.
    is_repeated: bool,
}

/// The server for which the agent holds the leader key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LeaderServer {
    postmaster: Option<Postmaster>,
    /// The revision of the leader key.
    key: Option<Version>,
}

/// The guard's decisions, without any I/O.
#[derive(Debug, Default)]
struct GuardLogic {
    armed: Option<StopOrder>,
    /// Set after the deadline has passed, with the end of the cleanup: until then late processes are stopped, too.
    cleanup: Option<(StopOrder, Duration)>,
    /// Set after the deadline has passed, until the agent has a new lease or clears the deadline.
    expired: Option<StopOrder>,
    /// Cleared once the leader key has been deleted.
    leader_server: Option<LeaderServer>,
    /// Consecutive checks that found neither an agent nor a server.
    checks: u32,
}

impl GuardLogic {
    fn apply(&mut self, command: GuardCommand) {
        self.cleanup = None;
        match command {
            GuardCommand::Arm { deadline_ms, postmaster, leader_key } => {
                let deadline = Duration::from_millis(deadline_ms);
                (self.armed, self.expired) = (Some(StopOrder { deadline, postmaster, is_repeated: false }), None);
                self.leader_server = Some(LeaderServer { postmaster, key: leader_key.map(|key| key.version) });
            }
            GuardCommand::Disarm => (self.armed, self.expired, self.leader_server) = (None, None, None),
            GuardCommand::Greet | GuardCommand::Bind(_) => {}
        }
    }

    /// The agent has ended. If it was suspended at the deadline and has continued since, it may have started a server
    /// just before its end, which is not stopped by anybody else.
    fn agent_ended(&mut self, now: Duration) {
        if let Some(stop) = self.expired.take() {
            self.cleanup = Some((StopOrder { deadline: now, ..stop }, now + CLEANUP_TIME));
        }
    }

    /// Returns the leader's server once agent and server are both dead: now the leader key can be deleted. Processes
    /// that appear afterwards are stopped.
    fn orphaned(
        &mut self,
        now: Duration,
        is_connected: bool,
        is_gone: impl FnOnce(Option<Postmaster>) -> bool,
    ) -> Option<LeaderServer> {
        let orphan = self.leader_server.filter(|_| !is_connected);
        self.checks = if orphan.is_some_and(|server| is_gone(server.postmaster)) { self.checks + 1 } else { 0 };
        if self.checks < REQUIRED_CHECKS {
            return None;
        }
        let server = self.leader_server.take()?;
        let stop = StopOrder { deadline: now, postmaster: server.postmaster, is_repeated: true };
        (self.armed, self.cleanup) = (None, Some((stop, now + CLEANUP_TIME)));
        Some(server)
    }

    /// Returns the order to stop the server if it is due.
    fn due(&mut self, now: Duration) -> Option<StopOrder> {
        if let Some(stop) = self.armed.take_if(|stop| now >= stop.deadline) {
            let repeated = StopOrder { is_repeated: true, ..stop };
            (self.expired, self.cleanup) = (Some(repeated), Some((repeated, now + CLEANUP_TIME)));
            return Some(stop);
        }
        self.cleanup.take_if(|(_, until)| now >= *until);
        self.cleanup.map(|(stop, _)| stop)
    }

    /// Returns when to check again if no command arrives. While the agent is connected only the deadline matters,
    /// because a disconnect wakes the guard.
    fn next_check(&self, now: Duration, is_connected: bool) -> Option<Duration> {
        match (self.armed, self.cleanup) {
            (Some(stop), _) if is_connected => Some(stop.deadline),
            (Some(stop), _) => Some(stop.deadline.min(now + CHECK_INTERVAL)),
            (None, Some(_)) => Some(now + CHECK_INTERVAL),
            (None, None) => None,
        }
    }

    /// Whether the guard can exit: the agent has disconnected, no deadline is set, and no work remains after a stop.
    fn is_over(&self, is_connected: bool) -> bool {
        !is_connected && self.armed.is_none() && self.cleanup.is_none()
    }
}

/// Whether no process of the server is left. Kills backends that have outlived a dead postmaster: they could
/// acknowledge commits for as long as their client keeps them busy.
fn is_gone(data_dir: &Path, known: KnownServer) -> bool {
    if !known.postmaster.is_some_and(Postmaster::is_alive) {
        let killed = kill_orphans(data_dir);
        if killed > 0 {
            log(data_dir, &format!("the agent is dead: killed {killed} processes that have outlived their postmaster"));
        }
    }
    is_fully_stopped(data_dir, known)
}

/// How long a server still has to quit by itself. It is counted from the deadline and not from now: after a suspension
/// of the machine, another member may lead already.
pub(crate) fn quit_grace(deadline: Duration, now: Duration) -> Duration {
    QUIT_GRACE.saturating_sub(now.saturating_sub(deadline))
}

fn stop_server(data_dir: &Path, stop: &StopOrder, known: KnownServer, why: &str) {
    let grace = quit_grace(stop.deadline, since_boot());
    let known = KnownServer { postmaster: stop.postmaster, ..known };
    let (signalled, killed) = stop_immediately(data_dir, known, ticks(stop.deadline), grace);
    if stop.is_repeated && signalled + killed == 0 {
        return;
    }
    let what = match (signalled, killed) {
        (0, 0) => "PostgreSQL was not running any more".to_owned(),
        (_, 0) => "PostgreSQL was stopped at once".to_owned(),
        _ => format!("PostgreSQL was stopped at once ({killed} of its processes by SIGKILL)"),
    };
    log(data_dir, &format!("{why}: {what}"));
}

/// Deletes the leader key. A separate process connects to the DCS, so that the guard cannot block. If that fails, the
/// lease expires.
fn release_leader_key(setup: &GuardSetup, key: Option<Version>) {
    let Some(version) = key else {
        return log(&setup.data_dir, "agent and PostgreSQL are dead: the leader key will expire");
    };
    log(&setup.data_dir, "agent and PostgreSQL are dead: releasing the leader key");
    let mut command = key_command(&setup.data_dir, setup.config.as_deref(), "--release", version);
    let Ok(mut child) = command.stdout(Stdio::null()).spawn() else {
        return log(&setup.data_dir, "the leader key stays until its lease expires: no process could be started");
    };
    if let Some(score) = setup.oom_score {
        let _ = fs::write(format!("/proc/{}/oom_score_adj", child.id()), score.to_string());
    }
    let deadline = since_boot() + RELEASE_TIMEOUT;
    let outcome = loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => break "the leader key is released",
            Ok(Some(_)) | Err(_) => break "the release of the leader key has failed: its lease will expire",
            Ok(None) if since_boot() < deadline => std::thread::sleep(Duration::from_millis(10)),
            Ok(None) => {
                let _ = child.kill();
                let _ = child.wait();
                break "the leader key stays until its lease expires: the DCS did not answer in time";
            }
        }
    };
    log(&setup.data_dir, outcome);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fencing::guard::HeldKey;

    const T0: Duration = Duration::from_secs(1000);

    fn at(ms: u64) -> Duration {
        T0 + Duration::from_millis(ms)
    }

    fn arm(ms: u64) -> GuardCommand {
        GuardCommand::arm(at(ms), None, Some(HeldKey { version: Version::new(7), session: None }))
    }

    #[test]
    fn a_suspension_uses_up_the_time_to_quit() {
        for (late_ms, left_ms) in [(0, 500), (200, 300), (60_000, 0)] {
            assert_eq!(quit_grace(T0, at(late_ms)).as_millis(), left_ms);
        }
    }

    #[test]
    fn the_deadline_takes_effect_once_and_starts_a_cleanup() {
        let mut logic = GuardLogic::default();
        logic.apply(arm(300));
        assert_eq!((logic.due(at(299)), logic.next_check(at(250), false)), (None, Some(at(300))));
        assert_eq!(logic.next_check(T0, false), Some(T0 + CHECK_INTERVAL), "the server must be checked");
        assert_eq!(logic.next_check(T0, true), Some(at(300)), "not before its time");
        assert!(logic.due(at(300)).is_some_and(|stop| !stop.is_repeated && stop.deadline == at(300)));
        assert!(logic.due(at(500)).is_some_and(|stop| stop.is_repeated && stop.deadline == at(300)));
        assert_eq!(logic.next_check(at(400), true), Some(at(400) + CHECK_INTERVAL), "stragglers");
        assert_eq!(logic.due(at(300) + CLEANUP_TIME), None);
        assert_eq!(logic.next_check(at(9_000), true), None);
    }

    #[test]
    fn a_later_command_replaces_the_deadline() {
        let mut logic = GuardLogic::default();
        logic.apply(arm(300));
        logic.apply(arm(900));
        assert_eq!(logic.due(at(800)), None);
        logic.apply(GuardCommand::Disarm);
        assert_eq!(logic.due(at(9_000)), None);
        logic.apply(arm(10_000));
        assert!(logic.due(at(10_000)).is_some());
        logic.apply(GuardCommand::Disarm);
        assert_eq!(logic.due(at(10_200)), None, "an agent that speaks checks after its server itself");
    }

    #[test]
    fn the_leader_key_is_released_once_agent_and_server_are_dead() {
        let (gone, runs) = (|_| true, |_| false);
        let mut logic = GuardLogic::default();
        assert!((0..9).all(|_| logic.orphaned(T0, false, gone).is_none()), "there was no leader");
        logic.apply(arm(9_000));
        assert!((0..9).all(|_| logic.orphaned(T0, true, gone).is_none()), "the agent starts it again");
        assert!((0..9).all(|_| logic.orphaned(T0, false, runs).is_none()), "another agent may be in time");
        for checks in [[true, true, false], [false, true, false]] {
            assert!(checks.iter().all(|is_gone| logic.orphaned(T0, false, |_| *is_gone).is_none()));
        }
        logic.apply(GuardCommand::Greet);
        assert!(logic.due(at(9_000)).is_some(), "a greeting changes nothing");
        let keys = [0; 3].map(|_| logic.orphaned(at(9_100), false, gone).and_then(|server| server.key));
        assert_eq!(keys, [None, None, Some(Version::new(7))], "the very key under which it led");
        assert!((0..9).all(|_| logic.orphaned(at(9_200), false, gone).is_none()), "once");
        assert!(logic.due(at(9_300)).is_some_and(|stop| stop.is_repeated), "stragglers are stopped");
        logic.apply(arm(20_000));
        logic.apply(GuardCommand::Disarm);
        assert!((0..9).all(|_| logic.orphaned(at(10_000), false, gone).is_none()), "a replica, or maintenance mode");
    }

    #[test]
    fn a_server_started_by_a_resumed_agent_is_stopped_when_that_agent_ends() {
        let mut logic = GuardLogic::default();
        logic.apply(arm(300));
        assert!(logic.due(at(300)).is_some());
        assert_eq!(logic.due(at(300) + CLEANUP_TIME), None, "the agent is still suspended");
        logic.agent_ended(at(20_000));
        assert!(!logic.is_over(false));
        assert!(logic.due(at(20_100)).is_some_and(|stop| stop.is_repeated && stop.deadline == at(20_000)));
        assert_eq!(logic.due(at(20_000) + CLEANUP_TIME), None);
        assert!(logic.is_over(false));
        for command in [arm(90_000), GuardCommand::Disarm] {
            let mut logic = GuardLogic::default();
            logic.apply(arm(300));
            assert!(logic.due(at(300)).is_some());
            logic.apply(command);
            logic.agent_ended(at(20_000));
            assert_eq!(logic.due(at(20_100)), None, "the agent knew that its lease had ended");
        }
    }

    #[test]
    fn the_guard_exits_only_when_no_work_is_left() {
        let mut logic = GuardLogic::default();
        assert!(!logic.is_over(true) && logic.is_over(false));
        logic.apply(arm(9_000));
        assert!(!logic.is_over(false), "the deadline is kept without a connection");
        assert!(logic.due(at(9_000)).is_some());
        assert!(!logic.is_over(false), "stragglers");
        assert_eq!(logic.due(at(9_000) + CLEANUP_TIME), None);
        assert!(logic.is_over(false));
        logic.apply(arm(30_000));
        logic.apply(GuardCommand::Disarm);
        assert!(!logic.is_over(true) && logic.is_over(false));
    }

    #[test]
    fn the_oom_score_is_never_raised() {
        let score = || fs::read_to_string("/proc/self/oom_score_adj").unwrap().trim().parse::<i32>().unwrap();
        let before = score();
        let changed = lower_oom_score();
        assert!(score() <= before && changed.is_none_or(|noted| noted == before));
        let _ = fs::write("/proc/self/oom_score_adj", before.to_string());
    }
}
