//! Runs the programs of a member: as services of systemd, or as child processes of this command.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use futures::future::select_all;
use indicatif::{ProgressBar, ProgressFinish};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::net::UnixDatagram;
use tokio::time::{Instant, sleep, timeout};

use pgherd_answers::view::copied;
use pgherd_api::{Client, NodeStatus};
use pgherd_cluster::{CopyProgress, MemberReport, printable};
use pgherd_config::LocalConfig;
use pgherd_io::child::{Child, describe_exit};
use pgherd_io::failure::{Failure, FailureKind};
use pgherd_io::random;
use pgherd_io::stop_request::StopRequest;
use pgherd_service::notify;

use super::places::Places;
use super::{client, mounts, output, say};

mod on_demand;

pub(super) use on_demand::OnDemand;

/// The unit of the etcd server.
const ETCD_UNIT: &str = "pgherd-etcd.service";

/// Time between two looks at the state of the new member.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a new member may do nothing before the command reports a failure.
const PATIENCE: Duration = Duration::from_secs(60);

/// How many lines at the end of a log are searched for the cause of a failure.
const LOG_LINES: usize = 100;

/// Pause before a program is started again that has ended by itself.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// How long etcd may take to stop.
const ETCD_STOP_LIMIT: Duration = Duration::from_secs(10);

/// Starts the member, and waits until it leads or streams. Then `report` tells more. Child processes run until Ctrl-C,
/// or until the member has left the cluster. If the start fails, they stop, too.
pub(super) async fn run(
    places: &Places,
    local: &LocalConfig,
    stop: &StopRequest,
    report: impl AsyncFnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (client, cluster) = (client(&places.ca())?, local.scope.as_str());
    let api_url = format!("https://{}", local.restapi.connect_address);
    let began = Instant::now();
    if places.dir.is_none() && mounts::write_drop_in(local)? {
        output(Command::new("systemctl").arg("daemon-reload"), "")?;
    }
    let start = async |services: &mut Services| {
        let ready = services.wait_until_ready(&client, &api_url).await;
        if ready.as_ref().is_err_and(|failure| failure.code() == FailureKind::Unfinished as u8) {
            say(&format!("To find the cause: pgherdctl -c {} explain", places.member(cluster).display()));
            say(&format!("To start over: {}", places.reset_command()));
        }
        let does = match ready? {
            Role::Primary => "leads",
            Role::StandbyLeader => "leads the standby site of",
            Role::Replica => "follows the leader of",
        };
        let group = local.citus.as_ref().map(|citus| format!("group {} of ", citus.group)).unwrap_or_default();
        say(&format!("{} {does} {group}cluster {cluster} ({} s)", local.name, began.elapsed().as_secs()));
        report().await
    };
    run_services(places, Some(cluster), stop, start).await
}

/// Like [`run`], for a host that has only an etcd server. It is ready when the others know it.
pub(super) async fn run_arbiter(
    places: &Places,
    stop: &StopRequest,
    report: impl AsyncFnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let began = Instant::now();
    let start = async |services: &mut Services| {
        while !places.server_list().is_registered() {
            services.check_children()?;
            if began.elapsed() > PATIENCE {
                return Err(services.stuck("this host has not reached the cluster's etcd"));
            }
            sleep(POLL_INTERVAL).await;
        }
        report().await
    };
    run_services(places, None, stop, start).await
}

async fn run_services(
    places: &Places,
    cluster: Option<&str>,
    stop: &StopRequest,
    start: impl AsyncFnOnce(&mut Services) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // `init --arbiter` runs beside the command of the member.
    let _lock = places.dir.as_ref().and_then(|_| lock(places).ok());
    let mut services = Services::new(places, cluster)?;
    let started = tokio::select! {
        () = stop.requested() => Err(interrupted()),
        started = async { services.start_children(places).await?; start(&mut services).await } => started,
    };
    match (started, services) {
        (started, Services::Units { .. }) => started,
        (Ok(()), Services::Children(children)) => supervise(children, stop).await,
        (Err(error), Services::Children(children)) => {
            stop_all(children, stop).await;
            Err(error)
        }
    }
}

/// Stops the agents of these members, which hand over, and then etcd. `verb`: `stop`, or `disable` to keep them from
/// starting at a boot. Child processes belong to another command, so they must have ended already.
pub(super) fn stop(places: &Places, members: &[LocalConfig], verb: &str) -> Result<(), Failure> {
    if places.dir.is_some() {
        return match lock(places)? {
            Some(_) => Ok(()),
            None => Err(Failure::new("the member of this directory runs; end its command with Ctrl-C first")),
        };
    }
    let agents = members.iter().map(|local| format!("pgherd@{}.service", local.scope));
    agents
        .chain([ETCD_UNIT.to_owned()])
        .try_for_each(|unit| output(Command::new("systemctl").args([verb, "--now", &unit]), "").map(drop))
}

/// Locks the directory for the command that runs its programs. `None`: another command has done that.
fn lock(places: &Places) -> Result<Option<File>, Failure> {
    let failed = |error| Failure::new(format!("cannot lock {}", places.config.display())).because(error);
    let directory = File::open(&places.config).map_err(failed)?;
    match directory.try_lock() {
        Ok(()) => Ok(Some(directory)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(failed(error)),
    }
}

/// The error after Ctrl-C, before the member runs.
pub(super) fn interrupted() -> Failure {
    Failure::new("interrupted; the same command continues")
}

/// What the new member does.
enum Role {
    Primary,
    StandbyLeader,
    Replica,
}

/// The programs of a member.
enum Services {
    /// Units of systemd.
    Units {
        /// The unit of the agent, or that of etcd on a host without one.
        last: String,
    },
    /// Child processes, the agent last.
    Children(Vec<Child>),
}

impl Services {
    /// Starts the units, or prepares the child processes. Without a cluster, there is only etcd.
    fn new(places: &Places, cluster: Option<&str>) -> Result<Self, Failure> {
        let has_etcd = places.etcd().exists();
        if places.dir.is_none() {
            let agent = cluster.map(|cluster| format!("pgherd@{cluster}.service"));
            let units = has_etcd.then_some(ETCD_UNIT).into_iter().chain(agent.as_deref());
            let started = output(Command::new("systemctl").args(["enable", "--now"]).args(units), "");
            let last = agent.unwrap_or_else(|| ETCD_UNIT.to_owned());
            started.map_err(|error| Failure::new(format!("{error}{}", errors_in(&journal(&last)))))?;
            return Ok(Self::Units { last });
        }
        children(places, cluster).map(Self::Children)
    }

    /// Starts the child processes in the order of the units: the agent follows when the service of etcd is ready, which
    /// by then has found out whether this host still belongs to the cluster.
    async fn start_children(&mut self, places: &Places) -> Result<(), Failure> {
        if let Self::Children(children) = self
            && let [etcd, _] = children.as_mut_slice()
        {
            start_etcd(etcd).await?;
        }
        if places.server_list().is_removed {
            return Err(Failure::new(
                "this host was removed from the cluster; to let it return, run a new line from `pgherdctl invite`",
            ));
        }
        let Self::Children(children) = self else { return Ok(()) };
        children.iter_mut().filter(|child| child.pid().is_none()).try_for_each(Child::start)
    }

    async fn wait_until_ready(&mut self, client: &Client, api_url: &str) -> Result<Role, Failure> {
        // A member that fails and begins again repeats its states, which is no progress.
        let (mut seen, mut changed) = (BTreeSet::new(), Instant::now());
        // It is only drawn on a terminal.
        let spinner = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        loop {
            let answer = client.get(api_url, Some("/patroni")).await.ok();
            let status = answer.and_then(|answer| NodeStatus::parse(&answer.text)).unwrap_or_default();
            if let Some(role) = ready_role(&status) {
                return Ok(role);
            }
            // A copy may take hours, and shows its progress.
            let copy = CopyProgress::of(&status.data);
            let state = if status.state.is_empty() { "starting" } else { &status.state };
            let shown = copy.as_ref().map(|copy| format!("copying the data: {}", copied(copy)));
            spinner.set_message(shown.unwrap_or_else(|| printable::line(state).into_owned()));
            let now = format!("{state} {:?}", copy.map(|copy| (copy.percent, copy.bytes)));
            if seen.insert(now) {
                changed = Instant::now();
            }
            self.check_children()?;
            // A failure would stop the children, and a site may have to wait for the other one for days.
            let may_wait = matches!(self, Self::Children(_)) && MemberReport::of(&status.data).knows_sites;
            if changed.elapsed() > PATIENCE && may_wait && seen.iter().any(|state| state.starts_with("running")) {
                spinner.suspend(|| say("This member neither writes nor streams yet; `pgherdctl explain` says why"));
                changed = Instant::now();
            }
            if changed.elapsed() > PATIENCE {
                let advice = status.data.get("failure").or_else(|| status.data.get("advice")).and_then(Value::as_str);
                let advice = advice.map(|advice| format!(" ({advice})")).unwrap_or_default();
                return Err(self.stuck(&format!("the member is {state}{advice}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a child process has ended.
    fn check_children(&mut self) -> Result<(), Failure> {
        let Self::Children(children) = self else { return Ok(()) };
        children
            .iter_mut()
            .try_for_each(|child| child.take_exit().map_or(Ok(()), |exit| Err(ended(child, &describe_exit(exit)))))
    }

    fn stuck(&self, state: &str) -> Failure {
        let state = format!("nothing has changed for {} s: {state}", PATIENCE.as_secs());
        let (logs, end) = match self {
            Self::Units { last } => (format!("journalctl -u {last}"), journal(last)),
            Self::Children(children) => {
                let logs = Vec::from_iter(children.iter().map(|child| child.log.display().to_string()));
                (logs.join(" "), children.last().map(|child| child.tail(LOG_LINES)).unwrap_or_default())
            }
        };
        Failure::new(format!("{state}. See: {logs}{}", errors_in(&end))).of_kind(FailureKind::Unfinished)
    }
}

/// The programs of a host as child processes that do not run yet, the agent last.
fn children(places: &Places, cluster: Option<&str>) -> Result<Vec<Child>, Failure> {
    let own = std::env::current_exe().map_err(|error| Failure::new("cannot find the own program").because(error))?;
    let etcd = places.etcd().exists().then(|| ("etcd", vec!["etcd".into(), places.etcd().into()]));
    let agent = cluster.map(|cluster| ("pgherd", vec![places.member(cluster).into()]));
    let child = |(name, args): (&str, Vec<OsString>)| child(name, &own, args, places.log(name));
    Ok(etcd.into_iter().chain(agent).map(child).collect())
}

/// Starts the service of etcd, and waits until it is ready.
async fn start_etcd(etcd: &mut Child) -> Result<(), Failure> {
    let (name, socket) = notifications().map_err(|error| Failure::new("cannot open a socket").because(error))?;
    etcd.variables.push((notify::VARIABLE, name));
    etcd.start()?;
    let mut message = [0; 64];
    tokio::select! {
        _ = socket.recv(&mut message) => {}
        exit = etcd.wait() => if let Some(exit) = exit.filter(|exit| !exit.success()) {
            return Err(ended(etcd, &describe_exit(exit)));
        }
    }
    etcd.variables.clear();
    Ok(())
}

/// The recent lines of a unit's log; empty if it cannot be read.
fn journal(unit: &str) -> String {
    let (lines, since) = (LOG_LINES.to_string(), format!("--since=-{}s", PATIENCE.as_secs() + 5));
    output(Command::new("journalctl").args(["--boot", &since, "-u", unit, "-o", "cat", "-n", &lines]), "")
        .unwrap_or_default()
}

/// The last errors in the end of a log, each once and on a line of its own.
fn errors_in(log: &str) -> String {
    const LEVELS: [&str; 4] = ["ERROR", "FATAL", "PANIC", "pgherd: "];
    let errors = log.lines().rev().filter_map(|line| line.get(LEVELS.iter().filter_map(|it| line.find(it)).min()?..));
    let mut seen = BTreeSet::new();
    // The repetitions of an error differ in times and process ids.
    let last = Vec::from_iter(errors.filter(|error| seen.insert(error.replace(char::is_numeric, ""))).take(5));
    last.iter().rev().fold(String::new(), |text, error| text + "\n" + &printable::line(error))
}

/// A socket like the one on which systemd learns that a service is ready, and its name.
fn notifications() -> std::io::Result<(String, UnixDatagram)> {
    let name = format!("pgherd-{}", random::password()?);
    let socket = std::os::unix::net::UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    socket.set_nonblocking(true)?;
    Ok((format!("@{name}"), UnixDatagram::from_std(socket)?))
}

/// Keeps the programs running until the command is told to stop, or until all have ended by themselves.
async fn supervise(mut children: Vec<Child>, stop: &StopRequest) -> Result<(), Failure> {
    say("\nCtrl-C stops this member; the same command starts it again");
    loop {
        let ended = tokio::select! {
            () = stop.requested() => None,
            ended = next_end(&mut children) => ended,
        };
        let Some((index, exit)) = ended else { break };
        let child = &mut children[index];
        if exit.success() {
            // The member was told to leave. Its etcd server ends when another host has replaced it.
            say(&format!("{} has ended, because this host leaves the cluster", child.name));
            continue;
        }
        say(&format!("{} {}; it is started again. See: {}", child.name, describe_exit(exit), child.log.display()));
        tokio::select! {
            () = stop.requested() => break,
            () = sleep(RESTART_PAUSE) => child.start()?,
        }
    }
    stop_all(children, stop).await;
    Ok(())
}

/// The next program that ends; `None`: none runs.
async fn next_end(children: &mut [Child]) -> Option<(usize, ExitStatus)> {
    let running = children.iter_mut().enumerate().filter(|(_, child)| child.pid().is_some());
    let ends: Vec<_> = running.map(|(index, child)| Box::pin(async move { (index, child.wait().await) })).collect();
    if ends.is_empty() {
        return None;
    }
    let ((index, exit), ..) = select_all(ends).await;
    Some((index, exit?))
}

/// Stops the agent, which hands over, and then etcd.
async fn stop_all(children: Vec<Child>, stop: &StopRequest) {
    for mut child in children.into_iter().rev() {
        child.signal(Signal::SIGTERM);
        let limit = if child.name == "etcd" { ETCD_STOP_LIMIT } else { Duration::MAX };
        let is_killed = tokio::select! {
            ended = timeout(limit, child.wait()) => ended.is_err(),
            () = stop.forced() => true,
        };
        if is_killed {
            child.signal(Signal::SIGKILL);
            child.wait().await;
        }
    }
}

/// A program that gets SIGTERM if this command dies: the agent then hands over and stops its server. `pgherd
/// supervise` would kill both at once. The kernel sends the signal when the thread that started the program ends, which
/// is the main thread here.
fn child(name: &str, own: &Path, args: Vec<OsString>, log: PathBuf) -> Child {
    let setpriv = Path::new("/usr/bin/setpriv");
    if !setpriv.exists() {
        return Child::new(name, own.to_owned(), args, log);
    }
    let before: [OsString; 4] = ["--pdeathsig".into(), "TERM".into(), "--".into(), own.into()];
    Child::new(name, setpriv.to_owned(), before.into_iter().chain(args).collect(), log)
}

fn ended(child: &Child, how: &str) -> Failure {
    let (end, log) = (child.tail(10), child.tail(LOG_LINES));
    // PostgreSQL's reason precedes the lines in which the agent gives up.
    let earlier = errors_in(log.strip_suffix(&end).unwrap_or_default());
    Failure::new(format!("{} {how}. The end of {}:{earlier}\n{end}", child.name, child.log.display()))
}

/// The role of a member that is ready: a primary has the leader key, and a standby receives WAL.
fn ready_role(status: &NodeStatus) -> Option<Role> {
    let streams = status.data.get("replication_state").is_some_and(|state| state == "streaming");
    match status.role.as_deref().filter(|_| status.state == "running")? {
        "primary" if !status.data.contains_key("cluster_unlocked") => Some(Role::Primary),
        "standby_leader" if streams => Some(Role::StandbyLeader),
        "replica" if streams => Some(Role::Replica),
        _ => None,
    }
}
