//! The loop of `pgherd etcd`.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::client::{ClientFiles, Connections, EtcdMember, View, voter_urls};
use super::duty::{Duty, OwnState, despite, duty, is_listed};
use super::obstacle::{self, Obstacle};
use super::process::{EtcdProcess, StartAs, has_data, move_data_aside};
use super::replacements::Replacements;
use super::settings::{EtcdSettings, SettingsError};
use super::version::EtcdVersion;
use pgherd_cluster::printable;
use pgherd_config::etcd_servers::ServerList;
use pgherd_io::distribution::Software;
use pgherd_io::tls::host_files::HostFiles;
use pgherd_io::{files, random, tls};
use pgherd_service::notify::{self, Notify};

mod announcement;
mod comparison;
mod lead;
mod program;
mod recovery;
mod rotation;
mod stall;
mod update;

/// The pause between two looks at the state.
const PAUSE: Duration = Duration::from_secs(1);

/// The pause while a server joins, or this host has none.
const SHORT_PAUSE: Duration = Duration::from_millis(250);

/// An etcd that ends earlier after its start has damaged data, or cannot start at all.
const EARLY: Duration = Duration::from_secs(10);

/// How long a host does not wait for another server if etcd could not start there twice within [`REPEATED`]. Its data
/// are not the reason then.
const REST: Duration = Duration::from_secs(60);
const REPEATED: Duration = Duration::from_secs(600);

/// systemd starts the agent when this service is ready. Without a majority of the servers, that is the case after this
/// time: the agent is needed then, too.
const READY_LIMIT: Duration = Duration::from_secs(10);

/// How often the lease of a host that waits is renewed.
const RENEWAL: Duration = Duration::from_secs(3);

/// Why the service ended.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// The settings cannot be used.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// A file or directory of the service cannot be used.
    #[error("{}: {cause}. The service needs write access to it", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The reason.
        cause: io::Error,
    },
    /// etcd cannot be started.
    #[error("etcd cannot be started: {0}; {advice}", advice = Software::Etcd.advice())]
    Program(io::Error),
    /// The new program of pgherd cannot be run.
    #[error("the new program of pgherd cannot be run: {0}")]
    OwnProgram(io::Error),
    /// The signal handlers cannot be installed.
    #[error("cannot handle signals: {0}")]
    Signals(io::Error),
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> EtcdError + '_ {
    |cause| EtcdError::File { path: path.to_owned(), cause }
}

/// Runs the service until SIGTERM or SIGINT, or until this host is removed from the cluster.
///
/// # Errors
///
/// Fails if the settings or the files of the service cannot be used, or if etcd is not installed.
pub async fn run(file: &Path) -> Result<(), EtcdError> {
    let settings = EtcdSettings::read(file)?;
    let directory = &settings.directory;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(at(directory))?;
    fs::set_permissions(directory, fs::Permissions::from_mode(0o700)).map_err(at(directory))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(EtcdError::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(EtcdError::Signals)?;
    tls::install_provider();
    let mut service = Service::new(settings);
    let outcome = tokio::select! {
        biased;
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        outcome = service.work() => outcome.and_then(|()| service.update.run_new_program()),
    };
    service.notify.send("STOPPING=1\nSTATUS=stopping etcd");
    service.stop().await;
    outcome
}

struct Service {
    settings: EtcdSettings,
    servers: Connections,
    process: Option<EtcdProcess>,
    early_ends: u32,
    obstacle: Option<Obstacle>,
    /// The lease of the key that says that this host waits, and when it was renewed.
    waiting: Option<(i64, Instant)>,
    /// When this host's server was last removed because of its data.
    resigned: Option<Instant>,
    /// Until then, this host does not wait for a server.
    rests_until: Option<Instant>,
    /// By server: whether it answers, and since when. For the service beside etcd's leader.
    contacts: BTreeMap<u64, (bool, Instant)>,
    /// When the number of voters was last odd, or could become so.
    last_hope: Instant,
    replacements: Replacements,
    /// When etcd's space was last freed.
    freed: Option<Instant>,
    /// When the keys of this host's server were last compared with the others'.
    compared: Option<Instant>,
    /// Since when this host's server has named a leader, and answered no read.
    stalled_since: Option<Instant>,
    /// When the other hosts were last asked for their generation.
    asked_generation: Option<Instant>,
    /// etcd was started as [`StartAs::Survivor`], and has not answered yet.
    is_forced: bool,
    programs: program::ProgramChoice,
    update: update::Update,
    last_report: rotation::LastReport,
    started: Instant,
    notify: Notify,
    is_ready: bool,
    last_problem: String,
}

impl Service {
    fn new(settings: EtcdSettings) -> Self {
        let environment = std::env::vars().collect();
        Self {
            servers: Connections::new(ClientFiles {
                ca: settings.ca_file.clone(),
                cert: settings.cert_file.clone(),
                key: settings.key_file.clone(),
            }),
            settings,
            process: None,
            early_ends: 0,
            obstacle: None,
            waiting: None,
            resigned: None,
            rests_until: None,
            contacts: BTreeMap::new(),
            last_hope: Instant::now(),
            replacements: Replacements::default(),
            freed: None,
            compared: None,
            stalled_since: None,
            asked_generation: None,
            is_forced: false,
            programs: program::ProgramChoice::default(),
            update: update::Update::new(),
            last_report: None,
            started: Instant::now(),
            notify: Notify::new(notify::socket_name(&environment).as_deref()),
            is_ready: false,
            last_problem: String::new(),
        }
    }

    /// Returns when this host was removed from the cluster, or etcd has stopped for a new program of pgherd.
    async fn work(&mut self) -> Result<(), EtcdError> {
        let files = HostFiles::beside(&self.settings.ca_file);
        files.complete();
        self.find_successor().await?.map_or(Ok(()), |view| self.write_servers(&view))?;
        // With data, etcd starts before a majority is known: the other hosts may be waiting for this server.
        self.check_host(None).await;
        if has_data(&self.settings) && !self.is_kept_out() {
            self.start(&StartAs::Member).await?;
        }
        loop {
            self.note_end()?;
            files.complete();
            let view = match self.find_successor().await? {
                None => {
                    let view = self.look().await;
                    self.stop_if_stalled(view.as_ref()).await;
                    view
                }
                successor => successor,
            };
            if let Some(view) = &view
                && (self.follow_address(view).await? || self.give_up_if_diverged(view).await?)
            {
                sleep(SHORT_PAUSE).await;
                continue;
            }
            self.check_host(view.as_ref()).await;
            match &view {
                // The member on this host needs the present servers.
                Some(view) if self.is_kept_out() => {
                    self.enter_generation(view).await?;
                    self.write_servers(view)?;
                }
                Some(view) => self.adopt(view).await?,
                None if self.is_kept_out() => {}
                None => self.recover_on_request().await?,
            }
            let own = self.own_state()?;
            let duty = duty(&self.settings, own, view.as_ref());
            let duty = self.obstacle.as_ref().map_or(duty, |obstacle| despite(obstacle, duty, own));
            if duty == Duty::Leave {
                self.stop().await;
                move_data_aside(&self.settings).map_err(at(&self.settings.directory))?;
                self.write_server_list(&ServerList { is_removed: true, ..self.server_list() })?;
                tracing::info!("this host was removed from the cluster; pgherd join adds it again");
                // systemd starts a service again that ends before it is ready.
                self.report_ready(true);
                return Ok(());
            }
            if let Some(view) = view.as_ref().filter(|_| !self.is_kept_out()) {
                self.register(own, view).await?;
                self.publish_problem(view).await;
                if duty != Duty::Wait {
                    self.end_waiting(view).await;
                }
                self.follow_rotation(view).await;
            }
            self.do_duty(duty, view.as_ref()).await?;
            let has_learner = view.as_ref().is_some_and(|view| view.members.iter().any(|member| member.is_learner));
            if let Some(view) = &view {
                self.lead(view).await;
                self.update(view).await?;
            }
            if self.update.is_due() {
                return Ok(());
            }
            self.report_ready(view.is_some());
            let is_changing = has_learner || duty != Duty::Run || !self.is_ready;
            let is_failing = self.early_ends > 0 || self.obstacle.is_some();
            sleep(if is_changing && !is_failing { SHORT_PAUSE } else { PAUSE }).await;
        }
    }

    /// Looks for an obstacle while etcd does not run, and logs when one comes or goes.
    async fn check_host(&mut self, view: Option<&View>) {
        let found = match self.process {
            Some(_) => return,
            None => match obstacle::find(&self.settings) {
                None if !self.has_program().await => Some(Obstacle::Program),
                None => self.obstacle_to_join(view).await.map(Obstacle::Version),
                found => found,
            },
        };
        if found.is_some() || self.obstacle.is_some() {
            // The last attempts say nothing about the data.
            self.early_ends = 0;
        }
        if found != self.obstacle {
            let text = found.as_ref().map(ToString::to_string).unwrap_or_default();
            match found {
                Some(_) => tracing::error!("{}", printable::line(&text)),
                None => tracing::info!("etcd can run on this host again"),
            }
            self.notify.send(&format!("STATUS={}", printable::line(&text)));
            self.obstacle = found;
        }
    }

    /// Whether this service must not act in the name of its host.
    fn is_kept_out(&self) -> bool {
        self.obstacle.as_ref().is_some_and(Obstacle::forbids_start)
    }

    fn report_ready(&mut self, has_majority: bool) {
        if !self.is_ready && (has_majority || self.started.elapsed() >= READY_LIMIT) {
            self.is_ready = true;
            self.notify.send("READY=1");
        }
    }

    fn note_end(&mut self) -> Result<(), EtcdError> {
        let Some((status, duration)) = self.process.as_mut().and_then(EtcdProcess::ended) else { return Ok(()) };
        self.process = None;
        tracing::warn!("etcd has ended after {duration:.1?}: {status}");
        if self.programs.may_be_at_fault() {
            return Ok(());
        }
        self.early_ends = if duration < EARLY { self.early_ends + 1 } else { 0 };
        if std::mem::take(&mut self.is_forced) {
            tracing::warn!("etcd cannot be recovered from the data of this host, and begins without any");
            move_data_aside(&self.settings).map_err(at(&self.settings.directory))?;
        }
        Ok(())
    }

    /// Brings the files of this host, and the generation in etcd, up to date.
    async fn adopt(&mut self, view: &View) -> Result<(), EtcdError> {
        self.is_forced = false;
        if view.source == self.settings.client_url() && self.obstacle.take().is_some() {
            self.notify.send("STATUS=");
        }
        if self.take_request() {
            tracing::warn!("the request for a recovery is ignored, because a majority of the servers answers");
        }
        self.enter_generation(view).await?;
        self.publish_generation(view).await;
        self.write_servers(view)
    }

    /// The state that the majority of the servers has. `None`: there is no majority, or none is reached.
    async fn look(&mut self) -> Option<View> {
        let own = self.settings.client_url();
        let listed = self.server_list().servers.into_iter().filter(|url| *url != own);
        let urls: Vec<String> = self.process.iter().map(|_| own.clone()).chain(listed).collect();
        match self.servers.view(&urls).await {
            Ok(view) => Some(view),
            Err(problem) => {
                self.report(format!("no etcd server with a majority answers: {problem}"));
                None
            }
        }
    }

    /// Logs a problem once, not in every round. While the service starts, etcd need not answer yet.
    fn report(&mut self, problem: String) {
        if self.last_problem != problem && (self.is_ready || self.started.elapsed() >= READY_LIMIT) {
            tracing::warn!("{}", printable::line(&problem));
            self.last_problem = problem;
        }
    }

    fn server_list(&self) -> ServerList {
        ServerList::read(&files::read_small(&self.settings.servers_file).unwrap_or_default())
    }

    fn write_servers(&self, view: &View) -> Result<(), EtcdError> {
        let known = self.server_list();
        let learners = view.members.iter().filter(|member| member.is_learner).filter_map(|it| view.host_of(it));
        let problems = view.problems.iter().filter(|(name, _)| view.hosts.contains_key(*name));
        let list = ServerList {
            learners: learners.map(|host| host.name.clone()).collect(),
            problems: problems.map(|(name, text)| (name.clone(), text.clone())).collect(),
            servers: voter_urls(&view.members),
            generation: view.generation.max(known.generation),
            own_host: Some(self.settings.name.clone()),
            hosts: view.hosts.values().map(|host| (host.name.clone(), host.client_url.clone())).collect(),
            is_removed: known.is_removed && !is_listed(&self.settings, view),
        };
        if list.servers.is_empty() || ServerList::read(&list.to_string()) == known {
            Ok(())
        } else {
            self.write_server_list(&list)
        }
    }

    fn write_server_list(&self, list: &ServerList) -> Result<(), EtcdError> {
        let file = &self.settings.servers_file;
        files::replace(file, list.to_string().as_bytes(), 0o644).map_err(at(file))
    }

    fn own_state(&self) -> Result<OwnState, EtcdError> {
        let file = self.settings.registration_file();
        let registered = match fs::read_to_string(&file) {
            Ok(text) => text.trim().parse().ok(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(at(&file)(error)),
        };
        Ok(OwnState {
            is_running: self.process.is_some(),
            has_data: has_data(&self.settings),
            early_ends: self.early_ends,
            registered,
            is_alone: self.server_list().servers == [self.settings.client_url()],
        })
    }

    async fn do_duty(&mut self, duty: Duty, view: Option<&View>) -> Result<(), EtcdError> {
        match duty {
            Duty::Run if self.process.is_none() && self.is_forced => self.start(&StartAs::Survivor).await,
            Duty::Run if self.process.is_none() => self.start(&StartAs::Member).await,
            Duty::Run | Duty::Leave | Duty::AskAgain => Ok(()),
            // Without a token of its own, the new cluster would have the ID of an earlier one of this host.
            Duty::Found => {
                self.start(&StartAs::Founder(format!("{}-{}", self.settings.name, random::short_id()))).await
            }
            Duty::Join => {
                let own = self.settings.peer_url();
                let name = |member: &EtcdMember, url: &String| match *url == own {
                    true => self.settings.name.clone(),
                    false => member.name.clone(),
                };
                let members = view.into_iter().flat_map(|view| &view.members);
                let servers = members.flat_map(|it| it.peer_urls.iter().map(|url| (name(it, url), url.clone())));
                self.start(&StartAs::Joiner(servers.collect())).await
            }
            Duty::Wait => {
                self.stop().await;
                self.early_ends = 0;
                move_data_aside(&self.settings).map_err(at(&self.settings.directory))?;
                if let Some(view) = view {
                    self.wait(&view.source).await;
                }
                Ok(())
            }
            Duty::Resign => {
                if let Some((view, member)) =
                    view.and_then(|view| Some((view, view.member_at(&self.settings.peer_url())?)))
                {
                    self.resign(&view.source, member.id).await;
                }
                Ok(())
            }
        }
    }

    async fn start(&mut self, start_as: &StartAs) -> Result<(), EtcdError> {
        let Some(program) = self.choose_program().await else { return Ok(()) };
        self.is_forced = matches!(start_as, StartAs::Survivor);
        match start_as {
            StartAs::Founder(_) => tracing::info!("etcd starts with a new cluster"),
            StartAs::Joiner(_) => tracing::info!("etcd starts as a further server of the cluster"),
            StartAs::Member => tracing::info!("etcd starts with its data"),
            StartAs::Survivor => tracing::info!("etcd starts with its data, as the only server"),
        }
        let options = Vec::from_iter(self.programs.starting.map(EtcdVersion::any_source_option));
        let started = EtcdProcess::start(&program, &self.settings, start_as, &options);
        self.process = Some(started.map_err(EtcdError::Program)?);
        Ok(())
    }

    async fn stop(&mut self) {
        if let Some(process) = self.process.take() {
            process.stop().await;
        }
    }

    /// Holds the key of a host that waits for a server.
    async fn wait(&mut self, url: &str) {
        let is_resting = self.rests_until.is_some_and(|until| Instant::now() < until);
        let is_current = self.waiting.is_some_and(|(_, renewed)| renewed.elapsed() < RENEWAL);
        if is_resting || is_current {
            return;
        }
        match self.servers.wait(url, &self.settings.name, self.waiting.map(|(lease, _)| lease)).await {
            Ok(lease) => self.waiting = Some((lease, Instant::now())),
            Err(problem) => {
                self.waiting = None;
                self.report(format!("this host cannot announce that it waits for an etcd server: {problem}"));
            }
        }
    }

    /// Deletes this host's waiting key before its lease expires. With a stale key, etcd's leader would replace a
    /// removed server at once, and this service would start the new learner with the removed server's data.
    async fn end_waiting(&mut self, view: &View) {
        self.waiting = None;
        if view.waiting.contains(&self.settings.name)
            && let Err(problem) = self.servers.end_waiting(&view.source, &self.settings.name).await
        {
            self.report(format!("this host cannot announce that it no longer waits for an etcd server: {problem}"));
        }
    }

    /// Removes this host's server, whose data are lost or damaged. The host then waits for a new one.
    async fn resign(&mut self, url: &str, id: u64) {
        let is_damaged = has_data(&self.settings);
        match self.servers.remove(url, id).await {
            Ok(()) => {
                let problem = if is_damaged { "could not start with its data" } else { "has lost its data" };
                tracing::warn!("the etcd server of this host {problem} and was removed; it gets a new one");
                let is_repeated = self.resigned.is_some_and(|at| at.elapsed() < REPEATED);
                self.rests_until = (is_damaged && is_repeated).then(|| Instant::now() + REST);
                self.resigned = Some(Instant::now());
            }
            Err(problem) => self.report(format!("this host's damaged etcd server cannot be replaced yet: {problem}")),
        }
    }
}
