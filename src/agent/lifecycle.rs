//! Starts and runs an agent: settings, log, ports, loop, signals, shutdown.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;
use tracing::{error, info, warn};

use pgherd_api::{Client, ClientError, RestBackend as _, health};
use pgherd_cluster::{ClusterView, DataDir, Version};
use pgherd_config::{Dynamic, LocalConfig, Origins, PostgresConfig, Severity};
use pgherd_dcs::{self as dcs, ClusterLocation, Dcs, DcsError, Leadership, Timing};
use pgherd_ha::witness::Renumbered;
use pgherd_io::clock::{SystemClock, since_boot};
use pgherd_io::spawn;
use pgherd_io::tls;
use pgherd_postgres::client::libpq;
use pgherd_postgres::data::data_dir;
use pgherd_postgres::installation::Installation;
use pgherd_postgres::processes::freeze;
use pgherd_postgres::processes::process::{stop_immediately, ticks};
use pgherd_postgres::{Postgres, Server};

use super::citus::CitusMember;
use super::config::configuration::ConfigFiles;
use super::config::connection_check;
use super::config::file_watch;
use super::config::named_files::SecretScope;
use super::config::password_files::AgentPasswordFiles;
use super::config::reload::{LocalSettings, ReloadableConfig};
use super::cycle::executor::ExitReason;
use super::cycle::failover_forecast::LastForecast;
use super::cycle::peers::{RestPeers, peer_client};
use super::cycle::run::Runner;
use super::cycle::task::chain;
use super::declared::DeclaredObjects;
use super::fencing::copied_host::await_own_address;
use super::fencing::failsafe_term::FailsafeTerm;
use super::fencing::guard;
use super::fencing::guard::previous::PreviousGuards;
use super::fencing::watchdog::Watchdog;
use super::fencing::witnesses::host::OwnHost;
use super::logs::logging::{self, Log};
use super::operations::AgentOperations;
use super::ports::{ConfigSource, Ports, ReloadScope};
use super::prewarm::Prewarm;
use super::rotation;
use super::rotation::driver::RotationDriver;
use super::rotation::member::MemberRotation;
use super::service::departure;
use super::service::volume;
use super::serving::fleet::FleetChecks;
use super::serving::gateway::Gateway;
use super::serving::live_status::LiveStatusCache;
use super::serving::login_check::LoginCheck;
use super::serving::other_ports;
use super::serving::postgres_log::PostgresLog;
use super::serving::rest_backend::AgentNode;
use super::serving::server_health::ServerHealthReader;
use super::serving::shared_load::SharedLoad;
use super::shared_state::SharedState;
use crate::serving::conditions::LastConditions;
use pgherd_service::last_error::LastError;
use pgherd_service::notify::{self, Notify};
use pgherd_service::replacement::AgentProgram;

/// Pause between two attempts to read the DCS at startup. After a power failure, the cluster waits for this.
const DCS_RETRY: Duration = Duration::from_secs(1);

/// How often the same failure of these attempts is logged.
const DCS_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How long the DCS may take at startup if the cluster depends on this agent without the DCS.
const SHORT_DCS_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for the check whether another agent runs under this member's name.
const DUPLICATE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait at exit until the log is written.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait at exit until the last events are stored.
const EVENT_LOG_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait at exit for a thread, which usually ends at once.
const THREAD_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait at exit until the last callback has started.
const CALLBACK_START_TIMEOUT: Duration = Duration::from_secs(2);

/// An agent that has run for this long removes the error of the agent before it. If it did so at once, the error would
/// come and go while systemd repeats a start that fails.
const SETTLED_AFTER: Duration = Duration::from_secs(10);

/// Why an agent could not start, with the next step for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StartError(String);

/// Runs an agent until it ends. The loop, and everything it needs in each cycle, runs on the calling thread's runtime;
/// `helpers` run long tasks and the REST API.
///
/// # Errors
///
/// Fails if the agent cannot start; the message contains the next step.
pub async fn run_agent(path: Option<&Path>, helpers: &Handle) -> Result<ExitCode, StartError> {
    refuse_root()?;
    let last_error = path.map(LastError::of);
    let keep = |error: &str| last_error.iter().for_each(|file| file.keep(error));
    let failed = |error: String| {
        keep(&error);
        StartError(error)
    };
    tls::install_provider();
    let environment: BTreeMap<String, String> = std::env::vars().collect();
    let (systemd, watchdog_interval) = (notify::socket_name(&environment), notify::watchdog_interval(&environment));
    let files = Arc::new(ConfigFiles::read(path, environment, SecretScope::Agent).map_err(failed)?);
    let log = logging::init(&files.local().log).map_err(|error| {
        failed(format!("logging cannot be started: {}", files.origins().locate("log.dir", &error.to_string())))
    })?;
    info!("pgherd {} (compatible with Patroni {})", pgherd_cluster::VERSION, pgherd_cluster::COMPATIBLE_VERSION);
    let notify = Arc::new(Notify::new(systemd.as_deref()).with_watchdog(watchdog_interval));
    files.log_warnings();
    rotation::member::take_over(&files);
    let shutdown = CancellationToken::new();
    let program = Arc::new(AgentProgram::new(&shutdown));
    let removal = last_error.clone().map(remove_when_settled);
    let mut outcome = run_with_log(&files, &log, &notify, shutdown, &program, helpers).await;
    drop(removal);
    if let Some(path) = program.next().filter(|_| outcome.as_ref().is_ok_and(|ended| *ended == ExitReason::Requested)) {
        info!("the agent starts again from {}", path.display());
        log.flush(LOG_FLUSH_TIMEOUT);
        let error = std::process::Command::new(path).args(std::env::args_os().skip(1)).exec();
        outcome = Err(StartError(format!("{} cannot be run: {error}", path.display())));
    }
    notify.stopping();
    let outcome = match outcome {
        Ok(ExitReason::Requested) => {
            last_error.iter().for_each(LastError::remove);
            Ok(ExitCode::SUCCESS)
        }
        Ok(ExitReason::Fatal { message, .. }) => {
            keep(&message);
            Ok(ExitCode::FAILURE)
        }
        Err(error) => {
            error!(critical = true, "{error}");
            keep(&error.0);
            // If the log goes to a file, the caller prints the error to stderr.
            if log.is_in_file() { Err(error) } else { Ok(ExitCode::FAILURE) }
        }
    };
    log.flush(LOG_FLUSH_TIMEOUT);
    outcome
}

fn remove_when_settled(last_error: LastError) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(spawn::task(async move {
        tokio::time::sleep(SETTLED_AFTER).await;
        drop(spawn::blocking(move || last_error.remove()));
    }))
}

/// Runs the agent between the start and the end of the log.
async fn run_with_log(
    files: &Arc<ConfigFiles>,
    log: &Log,
    notify: &Arc<Notify>,
    shutdown: CancellationToken,
    program: &Arc<AgentProgram>,
    helpers: &Handle,
) -> Result<ExitReason, StartError> {
    let local = files.local();
    let signals = listen_to_signals(shutdown.clone(), Arc::clone(notify))?;
    if let Some(text) = files.departure() {
        warn!("{text}");
        // systemd starts a service again that ends before it is ready.
        notify.ready();
        return Ok(ExitReason::Requested);
    }
    let Some(address) = shutdown.run_until_cancelled(await_own_address(files)).await else {
        return Ok(ExitReason::Requested);
    };
    files.set_host_address(address);
    let dcs = connect(&local, files)?;
    let Some(first) = load_initial_state(dcs.as_ref(), files, &shutdown).await? else {
        return Ok(ExitReason::Requested);
    };
    let client = peer_client(&local).map_err(|error| StartError(chain(&error)))?;
    let peers = Arc::new(RestPeers::new(client.clone()));
    let dynamic = match &first {
        InitialState::Loaded(view) => {
            refuse_duplicate_name(&local, view, client).await?;
            view.config_document().cloned().unwrap_or_else(|| files.last_known_dynamic())
        }
        InitialState::WithoutDcs { .. } => files.last_known_dynamic(),
    };
    let server = create_server(files, &dynamic, helpers)?;
    let (_volume_lock, previous_guards) = tokio::select! {
        biased;
        () = shutdown.cancelled() => return Ok(ExitReason::Requested),
        taken = take_over_data_dir(&server) => taken,
    };
    let local_settings = LocalSettings {
        files: Arc::clone(files),
        log: log.clone(),
        notify: Arc::clone(notify),
        peers: Arc::clone(&peers),
        dcs,
    };
    let ports = create_ports(local_settings, &server, helpers);
    let mut runner = create_runner(files, ports.clone(), &dynamic, first);
    let _witnesses = start_witnesses(&mut runner, files, &server);
    let shared = runner.shared_state();
    log.record_warnings(&shared.events);
    shared.events.store(&server.installation().data_dir(), &local.scope, &local.name);
    let rest_shutdown = CancellationToken::new();
    let parts = NodeParts { shared: Arc::clone(&shared), ports, peers, program: Arc::clone(program) };
    let (node, _operations) = start_node(files, log, &server, parts, &rest_shutdown);
    let serving = super::serving::rest::serve(Arc::clone(files), Arc::clone(&node), rest_shutdown.clone());
    let api = spawn::task_on(helpers, serving).await.unwrap_or_else(|died| resume_unwind(died.into_panic()));
    let api = api.map_err(StartError)?;
    let deadline = watch_deadline(&runner, Arc::clone(&server))?;
    let guard = start_guard_keeper(&runner, &server, files, previous_guards)?;
    let _hooks = AbortOnDropHandle::new(spawn::task(serve_signals(signals, Arc::clone(&shared))));
    let _file_watch = watch_named_files(files, Arc::clone(&shared), shutdown, helpers);
    notify.ready();
    let _keep_alive = keep_alive(Arc::clone(notify), node);

    let ended = runner.run(program.stop.clone()).await;

    // systemd would end a service that has announced its end.
    if program.next().is_some() {
        notify.reloading()
    } else {
        notify.stopping()
    }
    server.wait_for_callbacks(CALLBACK_START_TIMEOUT).await;
    rest_shutdown.cancel();
    let _ = api.await;
    wait_for_thread(deadline, THREAD_TIMEOUT).await;
    wait_for_thread(guard, THREAD_TIMEOUT).await;
    log_end(&ended, &shared);
    Ok(ended)
}

fn create_ports(local: LocalSettings, server: &Arc<Server>, helpers: &Handle) -> Ports {
    Ports {
        dcs: Arc::clone(&local.dcs),
        postgres: Arc::clone(server) as Arc<dyn Postgres>,
        peers: Arc::clone(&local.peers) as _,
        config_source: Arc::new(ReloadableConfig::new(local, server.events())) as Arc<dyn ConfigSource>,
        clock: Arc::new(SystemClock),
        helpers: helpers.clone(),
    }
}

/// The loop, with everything that the previous agent has stored for this one.
fn create_runner(files: &Arc<ConfigFiles>, ports: Ports, dynamic: &Map<String, Value>, first: InitialState) -> Runner {
    let watchdog_files = Arc::clone(files);
    let past_promises = files.take_over_promises();
    let mut runner =
        Runner::new(ports, dynamic).with_previous_config(&files.last_known_dynamic()).with_past_promises(past_promises);
    if let InitialState::WithoutDcs { reason, term } = first {
        runner = runner.without_dcs(reason, term);
    }
    runner
        .with_member_urls(files.stored_member_urls())
        .with_watchdog(Watchdog::new(move || watchdog_files.local().watchdog.clone()))
}

/// Lets the member have witnesses and be one, from when the settings ask for that until the result is dropped.
fn start_witnesses(runner: &mut Runner, files: &Arc<ConfigFiles>, server: &Arc<Server>) -> DropGuard {
    let ((host, process, fence), stop) = (OwnHost::open(files, server), CancellationToken::new());
    let witnesses = runner.add_witnesses(Arc::clone(&host) as _, process, fence);
    spawn::task(host.serve(witnesses, stop.clone()));
    stop.drop_guard()
}

fn create_server(
    files: &ConfigFiles,
    dynamic: &Map<String, Value>,
    helpers: &Handle,
) -> Result<Arc<Server>, StartError> {
    let local = files.local();
    let config = PostgresConfig::build(&local, dynamic);
    let config = config.map_err(|error| StartError(chain(&error.located(&files.origins()))))?.0;
    let server = {
        let _runtime = helpers.enter();
        Arc::new(Server::new(Arc::new(config), local.bootstrap.clone()))
    };
    check_connections(&server, &files.origins())?;
    Ok(server)
}

/// The parts of the agent to which the REST server passes requests on.
struct NodeParts {
    shared: Arc<SharedState>,
    ports: Ports,
    peers: Arc<RestPeers>,
    program: Arc<AgentProgram>,
}

/// Creates the backend of the REST server, and starts the work beside the loop. That is cancelled with `stop`, and
/// aborted with the handles.
fn start_node(
    files: &Arc<ConfigFiles>,
    log: &Log,
    server: &Arc<Server>,
    parts: NodeParts,
    stop: &CancellationToken,
) -> (Arc<AgentNode>, Vec<AbortOnDropHandle<()>>) {
    let NodeParts { shared, ports, peers, program } = parts;
    let prewarm = Prewarm::new(Arc::clone(&shared), Arc::clone(server), Arc::clone(&peers));
    let prewarm = AbortOnDropHandle::new(spawn::task_on(&ports.helpers, prewarm.run()));
    let gateway = Arc::new(Gateway::new(files, &shared));
    let rotation = Arc::new(MemberRotation::new(files, server, &shared));
    let driver = RotationDriver::new(files, &gateway, &rotation, &shared);
    let citus = CitusMember::new(files, server, &shared, &peers, &gateway);
    let among_groups = citus.clone().map(|citus| AbortOnDropHandle::new(spawn::task_on(&ports.helpers, citus.run())));
    let (operations, work) =
        AgentOperations::start(server, &shared, &ports, Arc::clone(&peers), (driver, citus.clone()), stop);
    let passwords = Arc::new(AgentPasswordFiles::new(files, server, &shared));
    let declared = DeclaredObjects {
        passwords: Arc::clone(&passwords),
        shared: Arc::clone(&shared),
        server: Arc::clone(server),
        peers,
        operations: Arc::clone(&operations),
        silent: Default::default(),
    };
    let declared = AbortOnDropHandle::new(spawn::task_on(&ports.helpers, declared.run(files.subscribe())));
    let following = Arc::clone(&rotation);
    let following = AbortOnDropHandle::new(spawn::task_on(&ports.helpers, async move { following.follow().await }));
    let leader_port = other_ports::watch_leader(Arc::clone(&shared), Arc::clone(server));
    let leader_port = AbortOnDropHandle::new(spawn::task_on(&ports.helpers, leader_port));
    let node = AgentNode {
        fleet: FleetChecks::new(files, server, &gateway),
        conditions: LastConditions::new(ServerHealthReader::new(server, &shared, &passwords), &gateway),
        citus,
        gateway,
        rotation,
        shared: Arc::clone(&shared),
        routing: Arc::clone(&server.installation().routing),
        live_status: LiveStatusCache::new(Arc::clone(&ports.postgres)),
        ports,
        scope: files.local().scope.clone(),
        log: log.clone(),
        operations,
        program,
        files: Arc::clone(files),
        postgres_log: PostgresLog::new(Arc::clone(server)),
        logins: LoginCheck::new(Arc::clone(server)),
        server_health: ServerHealthReader::new(server, &shared, &passwords),
        shared_load: SharedLoad::default(),
        forecast: LastForecast::default(),
    };
    (Arc::new(node), [work, following, prewarm, declared, leader_port].into_iter().chain(among_groups).collect())
}

/// Tells systemd that the loop works, as `GET /liveness` does. This runs on the loop's thread, so a blocked thread is
/// noticed, too.
fn keep_alive(notify: Arc<Notify>, node: Arc<AgentNode>) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(spawn::task(async move {
        let works = || health::liveness(&node.facts(), Instant::now()).is_success();
        let status = || {
            let facts = node.facts();
            let state = facts.state.map_or_else(|| "unknown".to_owned(), |state| state.to_string());
            let why = facts.report.failure.or(facts.advice).map(|why| format!(": {why}")).unwrap_or_default();
            format!("{}, {state}{why}", facts.role.as_str())
        };
        tokio::join!(notify.keep_alive(works), notify.show_status(status));
    }))
}

/// Reloads secrets and certificates when their files change. Ends the agent if one says that this host was removed.
fn watch_named_files(
    files: &Arc<ConfigFiles>,
    shared: Arc<SharedState>,
    shutdown: CancellationToken,
    helpers: &Handle,
) -> AbortOnDropHandle<()> {
    let config = Arc::clone(files);
    let changed = move || {
        shared.order_reload(ReloadScope::NamedFiles);
        let (local, shutdown) = (config.local(), shutdown.clone());
        drop(spawn::blocking(move || {
            if let Some(text) = departure::removal_of_host(&local) {
                warn!("{text}");
                shutdown.cancel();
            }
        }));
    };
    AbortOnDropHandle::new(spawn::task_on(helpers, file_watch::watch_files(files.watched_files(), changed)))
}

/// Waits for the end of a thread, at most `limit`. The thread for the deadline first stops the server, and then looks
/// for other processes in the data directory, whose disk may never answer.
async fn wait_for_thread(thread: std::thread::JoinHandle<()>, limit: Duration) {
    let name = thread.thread().name().unwrap_or_default().to_owned();
    let ended = spawn::blocking(move || thread.join());
    if tokio::time::timeout(limit, ended).await.is_err() {
        warn!("the agent ends although its thread {name} is blocked; does the disk of the data directory answer?");
    }
}

/// Logs why the agent ends, and completes its event log.
fn log_end(ended: &ExitReason, shared: &SharedState) {
    if let ExitReason::Fatal { message, .. } = ended {
        error!(critical = true, "{message}");
    }
    shared.events.end(EVENT_LOG_TIMEOUT);
}

/// Deletes the leader key of an agent with this configuration. Only that agent's guard calls this, when agent and
/// server are both dead. `revision` is the revision of the key that the agent last read; a key that was written later
/// is left alone.
///
/// # Errors
///
/// Fails if the configuration cannot be read, or if the DCS does not delete the key.
pub async fn release_leader_key(path: Option<&Path>, revision: u64) -> Result<ExitCode, StartError> {
    tls::install_provider();
    let files = ConfigFiles::read(path, std::env::vars().collect(), SecretScope::Dcs).map_err(StartError)?;
    let dcs = connect(&files.local(), &files)?;
    if !dcs.release_dead_leader(Version::new(revision)).await.map_err(|error| StartError(chain(&error)))? {
        return Err(StartError(format!("the leader key was not released: it no longer has the revision {revision}")));
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes the leader key unchanged if it has this revision, unless it has a later one already. Only the guard calls
/// this, when the agent of a leader with witnesses is silent.
pub async fn renumber_leader_key(path: Option<&Path>, revision: u64) -> Result<Renumbered, StartError> {
    tls::install_provider();
    let files = ConfigFiles::read(path, std::env::vars().collect(), SecretScope::Dcs).map_err(StartError)?;
    let (local, epoch) = (files.local(), Version::new(revision));
    let dcs = connect(&local, &files)?;
    let epochs = dcs.epochs().ok_or_else(|| StartError("this kind of DCS has no fast failover".to_owned()))?;
    // A host that can only send must not end the epoch: its server would stay frozen, and the witnesses would give up.
    let key = epochs.read_leader().await.map_err(|error| StartError(chain(&error)))?;
    if let Some(found) = key.and_then(|key| Renumbered::found(&key, &local.name, epoch)) {
        return Ok(found);
    }
    let written = epochs.renumber_leader(epoch).await.map_err(|error| StartError(chain(&error)))?;
    written.map(Renumbered::Written).ok_or_else(|| StartError("it is absent, or has another revision".to_owned()))
}

/// PostgreSQL refuses to run as root, so the agent does too.
fn refuse_root() -> Result<(), StartError> {
    if !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(StartError(
        "the agent must not run as root, because PostgreSQL does not; run it as the server's user, for example: \
         setpriv --reuid=postgres --regid=postgres --init-groups pgherd CONFIG.yml"
            .to_owned(),
    ))
}

fn connect(local: &LocalConfig, files: &ConfigFiles) -> Result<Arc<dyn Leadership>, StartError> {
    let (settings, _) = Dynamic::from_document(&files.last_known_dynamic());
    let timing = Timing { ttl: settings.ttl, loop_wait: settings.loop_wait, retry_timeout: settings.retry_timeout };
    let citus_group = local.citus.as_ref().map(|citus| citus.group);
    let place = ClusterLocation { namespace: &local.namespace, scope: &local.scope, citus_group };
    dcs::connect_as_member(&local.dcs, &place, local.name.clone(), timing).map_err(|error| StartError(chain(&error)))
}

/// What an agent knows of the cluster when it starts.
enum InitialState {
    /// The cluster's snapshot.
    Loaded(Arc<ClusterView>),
    /// The DCS did not answer, and the agent starts without it.
    WithoutDcs {
        /// Why there is no snapshot.
        reason: String,
        /// Set if the previous agent led without the DCS and its term has not ended.
        term: Option<FailsafeTerm>,
    },
}

/// Loads the first snapshot. Retries until the DCS answers, unless the cluster depends on this agent without the DCS.
/// `None`: the agent was asked to end.
async fn load_initial_state(
    dcs: &dyn Dcs,
    files: &ConfigFiles,
    shutdown: &CancellationToken,
) -> Result<Option<InitialState>, StartError> {
    let mut logged: Option<(String, Instant)> = None;
    loop {
        let needed = needed_without_dcs(files);
        let loaded = match &needed {
            Some(term) => {
                let limit = term
                    .as_ref()
                    .and_then(FailsafeTerm::remaining)
                    .map_or(SHORT_DCS_TIMEOUT, |left| SHORT_DCS_TIMEOUT.min(left / 4));
                let loaded = tokio::time::timeout(limit, dcs.load()).await;
                loaded.unwrap_or_else(|_| Err(DcsError::unavailable(format!("no answer within {limit:.1?}"))))
            }
            None => dcs.load().await,
        };
        match loaded {
            Ok(view) => return Ok(Some(InitialState::Loaded(view))),
            Err(error @ DcsError::Config(_)) => return Err(StartError(chain(&error))),
            Err(error) => {
                let reason = chain(&error);
                if !logged.as_ref().is_some_and(|(last, at)| *last == reason && at.elapsed() < DCS_LOG_INTERVAL) {
                    warn!("Can not get cluster from dcs: {reason}");
                    logged = Some((reason.clone(), Instant::now()));
                }
                if let Some(term) = needed {
                    let part = if term.is_some() { "continues to lead" } else { "starts" };
                    info!("failsafe mode: this member {part} without the DCS");
                    return Ok(Some(InitialState::WithoutDcs { reason, term }));
                }
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return Ok(None),
            () = tokio::time::sleep(DCS_RETRY) => {}
        }
    }
}

/// Whether other members depend on this agent even if the DCS is unreachable; `None`: they do not. In failsafe mode a
/// primary stays the leader only while every member accepts it, so each member must be there to answer. The inner value
/// is the failsafe term of a running primary's previous agent: with it, the new agent may go on asking the same
/// members. A running primary without such a term is left to its guard, because there may be another primary.
fn needed_without_dcs(files: &ConfigFiles) -> Option<Option<FailsafeTerm>> {
    let dynamic = files.last_known_dynamic();
    let (settings, _) = Dynamic::from_document(&dynamic);
    if !settings.failsafe_mode || settings.pause {
        return None;
    }
    let installation = Installation::new(Arc::new(PostgresConfig::build(&files.local(), &dynamic).ok()?.0));
    let dir = installation.data_dir();
    if data_dir::inspect(&dir) != DataDir::Present {
        return None;
    }
    let is_primary = !data_dir::is_recovery_configured(&dir) && installation.is_running();
    if is_primary { files.stored_failsafe_term().map(Some) } else { Some(None) }
}

/// Checks the settings of all connections to PostgreSQL. Errors end the start of a member without a running server: it
/// would bootstrap or clone, and then never be able to connect. Beside a running server they are only logged.
fn check_connections(server: &Server, origins: &Origins) -> Result<(), StartError> {
    let installation = server.installation();
    for finding in connection_check::check_users(&installation.config(), libpq::agent_environment(), true) {
        let (is_fatal, text) = (finding.severity == Severity::Error, finding.located(origins).to_string());
        match is_fatal {
            true if !installation.is_running() => return Err(StartError(text)),
            true => error!("{text}"),
            false => warn!("{text}"),
        }
    }
    Ok(())
}

/// Fails if another agent runs under this member's name: both would write the same member key.
async fn refuse_duplicate_name(local: &LocalConfig, view: &ClusterView, client: Client) -> Result<(), StartError> {
    let Some(url) = view.member(&local.name).and_then(|member| member.api_url()) else { return Ok(()) };
    let client = client.with_timeout(DUPLICATE_CHECK_TIMEOUT);
    let state = match client.get(url, Some("/liveness")).await {
        Ok(_) => "it answers".to_owned(),
        // A server whose certificate cannot be verified is running all the same.
        Err(ClientError::Unreachable { is_connected: true, problem, .. }) => {
            format!("it cannot be understood: {problem}")
        }
        Err(_) => return Ok(()),
    };
    let name = &local.name;
    Err(StartError(format!(
        "Can't start; there is already a node named '{name}' running ({state} at {url}): give this one another `name`, \
         or end the other agent"
    )))
}

/// Starts the thread that stops the server if the lease is not renewed in time. A server that was just started may miss
/// the first signal, so a server that does not quit is killed.
fn watch_deadline(runner: &Runner, server: Arc<Server>) -> Result<std::thread::JoinHandle<()>, StartError> {
    runner
        .lease()
        .watch(move |deadline| {
            // First send the signal that needs no file access: the disk may hang.
            server.quit_now();
            error!("the leader lease was not renewed in time: PostgreSQL was told to quit");
            let data_dir = server.installation().data_dir();
            let grace = guard::process::quit_grace(deadline, since_boot());
            let (_, killed) = stop_immediately(&data_dir, server.known_server(), ticks(deadline), grace);
            if killed > 0 {
                error!("PostgreSQL did not quit in time: {killed} of its processes were killed");
            }
        })
        .map_err(|error| StartError(format!("the lease deadline cannot be watched: {error}")))
}

/// Locks the volume of the data directory, and connects to the guards of earlier agents. Both run on a thread of their
/// own, so that a shutdown does not have to wait for them.
async fn take_over_data_dir(server: &Server) -> (Option<File>, PreviousGuards) {
    let (sender, taken) = tokio::sync::oneshot::channel();
    let data_dir = server.installation().data_dir();
    let take = move || drop(sender.send((volume::take_over(&data_dir), PreviousGuards::connect(&data_dir))));
    match std::thread::Builder::new().name("previous-agents".into()).spawn(take) {
        Ok(_) => taken.await.unwrap_or_default(),
        Err(_) => Default::default(),
    }
}

/// Starts the thread that sends the lease's deadline to the guard.
fn start_guard_keeper(
    runner: &Runner,
    server: &Arc<Server>,
    files: &Arc<ConfigFiles>,
    previous_guards: PreviousGuards,
) -> Result<std::thread::JoinHandle<()>, StartError> {
    let (server_state, local, shared, lease) =
        (Arc::clone(server), Arc::clone(files), runner.shared_state(), runner.lease());
    let (notified, settings, frozen, thawed) =
        (Arc::clone(&shared), Arc::clone(&shared), Arc::clone(server), Arc::clone(server));
    let context = guard::GuardContext {
        data_dir: server.installation().data_dir(),
        config: files.path().map(Path::to_owned),
        postmaster: Box::new(move || server_state.postmaster()),
        leader_key: Box::new(move || shared.own_leader_key().as_ref().map(Into::into)),
        mode: Box::new(move || local.local().watchdog.guard),
        freeze_server: Box::new(move || freeze::freeze(&frozen.installation().data_dir(), frozen.known_server())),
        thaw_server: Box::new(move |has_frozen| {
            if has_frozen || settings.read(|state| state.settings.wants_witnesses()) {
                freeze::thaw(&thawed.installation().data_dir(), thawed.known_server());
            }
        }),
        changed: Box::new(move |state| {
            lease.guard().set(state);
            // Publish the new state at once. Where the guard is required, the decision depends on it.
            notified.wake_loop();
        }),
    };
    guard::keeper::keep(runner.lease(), context, previous_guards)
        .map_err(|error| StartError(format!("the guard cannot be kept informed: {error}")))
}

struct Signals {
    reload: tokio::signal::unix::Signal,
    journal: tokio::signal::unix::Signal,
}

/// SIGTERM and SIGINT end the agent. Repeated signals have no effect.
fn listen_to_signals(shutdown: CancellationToken, notify: Arc<Notify>) -> Result<Signals, StartError> {
    let open = |kind| signal(kind).map_err(|error| StartError(format!("signals cannot be handled: {error}")));
    let (mut terminate, mut interrupt) = (open(SignalKind::terminate())?, open(SignalKind::interrupt())?);
    let signals = Signals { reload: open(SignalKind::hangup())?, journal: open(SignalKind::user_defined1())? };
    spawn::task(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        notify.stopping();
        shutdown.cancel();
    });
    Ok(signals)
}

/// SIGHUP reloads the configuration; SIGUSR1 writes the last decisions to the log.
async fn serve_signals(mut signals: Signals, shared: Arc<SharedState>) {
    loop {
        tokio::select! {
            Some(()) = signals.reload.recv() => shared.order_reload(ReloadScope::All),
            Some(()) = signals.journal.recv() => {
                for line in shared.journal() {
                    info!("journal: {line}");
                }
            }
            else => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_blocked_thread_does_not_keep_the_agent_from_ending() {
        const BLOCKED: Duration = Duration::from_secs(30);
        let (disk, answer) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            let _ = answer.recv_timeout(BLOCKED);
        });
        let began = Instant::now();
        wait_for_thread(thread, Duration::from_millis(10)).await;
        assert!(began.elapsed() < BLOCKED / 2, "{:?}", began.elapsed());
        // The runtime waits for the thread.
        drop(disk);
    }
}
