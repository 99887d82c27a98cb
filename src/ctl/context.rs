//! The context of a command: configuration, environment, terminal, and access to the DCS and the REST API.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use pgherd_api::client::Client;
use pgherd_api::gateway::DcsRead;
use pgherd_cluster::ClusterView;
use pgherd_config::difflib;
use pgherd_config::{CtlConfig, DcsConfig, OperatorConfig, Severity};
use pgherd_dcs::{
    Backend, Catalog, ClusterLocation, Dcs, DcsError, HealthCheck, StoreHealth, Timing, connect_as_operator,
    open_catalog, open_health_check,
};

use super::args::cluster::ALL_GROUPS;
use super::args::extended_args::ExtendedArgs;
use super::error::{CtlError, ErrorSubject, NOTHING_CHANGED};
use super::log::{CommandEvent, CommandLog, Told, terminal};
use super::settings;
use super::through_members::ThroughMembers;
use super::ui::Ui;
use super::{GlobalArgs, Personality};
use pgherd_answers::exit::Exit;
use pgherd_answers::render::Format;
use pgherd_answers::view::{Groups, MembersView};

/// `retry_timeout` of the DCS client: how long it retries one operation.
const DCS_RETRY_TIMEOUT: Duration = Duration::from_secs(4);

/// Time limit of one DCS call. It is longer than the client's own limit and applies if that fails.
pub(super) const DCS_CALL_TIMEOUT: Duration = Duration::from_millis(4500);

/// Time limit for a member that uses the DCS for this program. It may measure the latency for four seconds.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the program looks for a similar cluster name before it reports an unknown cluster.
const SUGGESTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Opens the DCS in a test: of the named cluster, or of the namespace if the name is empty.
pub(super) type Opener = Arc<dyn Fn(&OperatorConfig, &str, Groups) -> Result<Arc<dyn Backend>, DcsError> + Send + Sync>;

/// Opens connections to the DCS. Tests can replace the DCS.
#[derive(Clone)]
pub struct DcsFactory {
    opener: Option<Opener>,
}

impl DcsFactory {
    /// Connects to the configured DCS.
    pub fn real() -> Self {
        Self { opener: None }
    }

    /// Uses this function instead, for tests.
    pub fn with_dcs(opener: Opener) -> Self {
        Self { opener: Some(opener) }
    }

    /// Opens the DCS of a cluster. The first call connects.
    fn open(
        &self,
        settings: &OperatorConfig,
        cluster: &str,
        groups: Groups,
        budget: Duration,
    ) -> Result<Arc<dyn Dcs>, DcsError> {
        if let Some(opener) = &self.opener {
            return Ok(opener(settings, cluster, groups)?);
        }
        let (scope, citus_group) = scope_and_group(cluster, groups);
        let place = ClusterLocation { namespace: &settings.namespace, scope: &scope, citus_group };
        connect_as_operator(&settings.dcs, &place, Timing { retry_timeout: budget, ..Timing::default() })
    }

    /// Opens the DCS of a cluster for a health check.
    fn open_health_check(
        &self,
        settings: &OperatorConfig,
        cluster: &str,
        groups: Groups,
        timing: Timing,
    ) -> Result<Arc<dyn HealthCheck>, DcsError> {
        if let Some(opener) = &self.opener {
            return Ok(opener(settings, cluster, groups)?);
        }
        let (scope, citus_group) = scope_and_group(cluster, groups);
        open_health_check(
            &settings.dcs,
            &ClusterLocation { namespace: &settings.namespace, scope: &scope, citus_group },
            timing,
        )
    }

    /// Opens the catalogue of the clusters in the namespace. The first call connects.
    fn open_catalog(&self, settings: &OperatorConfig, budget: Duration) -> Result<Arc<dyn Catalog>, DcsError> {
        match &self.opener {
            Some(opener) => Ok(opener(settings, "", Groups::Plain)?),
            None => {
                let timing = Timing { retry_timeout: budget, ..Timing::default() };
                open_catalog(&settings.dcs, &settings.namespace, timing)
            }
        }
    }
}

/// The scope and the Citus group to read. For a group number that cannot exist, this is a scope without keys.
fn scope_and_group(cluster: &str, groups: Groups) -> (Cow<'_, str>, Option<u32>) {
    match groups {
        Groups::Plain => (cluster.into(), None),
        Groups::All => (cluster.into(), Some(0)),
        Groups::One(group) => match u32::try_from(group) {
            Ok(group) => (cluster.into(), Some(group)),
            Err(_) => (format!("{cluster}/{group}").into(), None),
        },
    }
}

/// The context of a command.
#[derive(Clone)]
pub struct Context<'a> {
    /// The terminal.
    pub ui: &'a Ui,
    /// The configuration.
    pub settings: OperatorConfig,
    /// The environment.
    pub environment: &'a BTreeMap<String, String>,
    /// The options before the command's name.
    pub global: GlobalArgs,
    /// The options that patronictl does not have.
    pub extended: ExtendedArgs,
    /// The command's name, such as `backup create`.
    pub command: String,
    /// Its `--group`.
    pub group: Option<i64>,
    /// What the command has done.
    pub(super) log: Arc<CommandLog>,
    /// Another table of members for the commands that change a cluster. It goes to stdout, before each change.
    pub(super) members_table: Option<fn(&MembersView) -> String>,
    dcs_factory: DcsFactory,
    /// See [`ThroughMembers`].
    preferred_member: Arc<AtomicUsize>,
}

impl<'a> Context<'a> {
    /// Reads the configuration. Does not connect to the DCS.
    pub fn new(
        ui: &'a Ui,
        global: &GlobalArgs,
        environment: &'a BTreeMap<String, String>,
        dcs_factory: DcsFactory,
    ) -> Result<Self, CtlError> {
        let (settings, findings) = settings::read(global, environment, ui.personality())?;
        check_log_level(ui, environment)?;
        for finding in findings.iter().filter(|finding| finding.severity > Severity::Info) {
            ui.warn(&finding.to_string())?;
        }
        Ok(Self {
            ui,
            settings,
            environment,
            global: global.clone(),
            extended: global.extended.clone(),
            command: String::new(),
            group: None,
            log: Arc::default(),
            members_table: None,
            dcs_factory,
            preferred_member: Arc::default(),
        })
    }

    /// Whether a cluster without keys counts as empty, as in patronictl, although its members may run.
    pub(super) fn trusts_empty_dcs(&self) -> bool {
        !self.personality().has_extensions()
    }

    /// The path of the configuration file or directory. A default file may not exist.
    pub(super) fn config_path(&self) -> Option<PathBuf> {
        settings::path(&self.global, self.environment, self.personality())
    }

    /// The same context with the passwords and certificates that the files have now.
    pub(super) fn with_present_files(&self) -> Result<Self, CtlError> {
        let (present, _) = settings::read(&self.global, self.environment, self.personality())?;
        Ok(Self { settings: OperatorConfig { scope: self.settings.scope.clone(), ..present }, ..self.clone() })
    }

    /// The same with the settings of another context in the configuration file.
    pub(super) fn of_context(&self, name: &str) -> Result<Self, CtlError> {
        let extended = ExtendedArgs { context: Some(name.to_owned()), gateways: Vec::new(), ..self.extended.clone() };
        let global = GlobalArgs { dcs_url: None, extended: extended.clone(), ..self.global.clone() };
        let (settings, _) = settings::read(&global, self.environment, self.personality())?;
        Ok(Self { settings, global, extended, preferred_member: Arc::default(), ..self.clone() })
    }

    /// The REST APIs through which the command reaches the DCS; empty if it uses access of its own.
    pub(super) fn gateways(&self) -> Vec<String> {
        let CtlConfig { members, cacert, authority, .. } = &self.settings.ctl;
        if self.settings.dcs != DcsConfig::Missing && self.extended.gateways.is_empty() {
            return Vec::new();
        }
        let scheme = if cacert.is_some() || authority.is_some() { "https" } else { "http" };
        let with_scheme = |url: &String| if url.contains("://") { url.clone() } else { format!("{scheme}://{url}") };
        self.extended.gateways.iter().chain(members).map(with_scheme).collect()
    }

    /// `None`: the command has access to the DCS itself.
    pub(super) fn through_members(&self, cluster: &str) -> Result<Option<ThroughMembers>, CtlError> {
        let urls = self.gateways();
        if urls.is_empty() {
            return Ok(None);
        }
        Ok(Some(ThroughMembers::new(self.api(MEMBER_TIMEOUT)?, cluster, urls, Arc::clone(&self.preferred_member))))
    }

    /// Finds a program in `PATH`. An absolute path is accepted, too.
    pub fn program(&self, name: &str) -> Option<PathBuf> {
        let path = self.environment.get("PATH").map(String::as_str).unwrap_or_default();
        // Joining an absolute path gives that path.
        path.split(':').map(|directory| Path::new(directory).join(name)).find(|file| file.is_file())
    }

    /// The environment for connections to PostgreSQL. The configuration can name the password file, too.
    pub fn postgres_environment(&self) -> BTreeMap<String, String> {
        let mut environment = self.environment.clone();
        if let Some(file) = &self.settings.ctl.passfile {
            environment.entry("PGPASSFILE".to_owned()).or_insert_with(|| file.clone());
        }
        environment
    }

    /// Whether the program behaves as pgherdctl or as patronictl.
    pub fn personality(&self) -> Personality {
        self.ui.personality()
    }

    /// Whether to ask no questions: with `--force`, `--yes` or `--dry-run`.
    pub fn is_confirmed(&self, is_forced: bool) -> bool {
        is_forced || self.extended.yes || self.extended.dry_run
    }

    /// Asks before a command's first change, unless [`Self::is_confirmed`]. Fails unless the operator agrees.
    pub(super) async fn confirm(&self, question: &str, is_forced: bool) -> Result<(), CtlError> {
        self.confirm_step(question, is_forced, NOTHING_CHANGED).await
    }

    /// Asks in the same way before a later step. `otherwise` says what follows if the operator does not agree.
    pub(super) async fn confirm_step(&self, question: &str, is_forced: bool, otherwise: &str) -> Result<(), CtlError> {
        let agrees = self.is_confirmed(is_forced) || self.ui.confirm(question).await?;
        if agrees { Ok(()) } else { Err(CtlError::not_confirmed(otherwise)) }
    }

    /// Whether results are recorded for one document at the end.
    pub fn is_recording(&self) -> bool {
        self.extended.format.is_some_and(|format| format != Format::Pretty)
    }

    /// Adds a line to the command's log, and prints it unless it belongs to the document at the end.
    pub(super) fn tell(&self, line: Told) -> Result<(), CtlError> {
        let printed = terminal::print(self.ui, &line, self.is_recording());
        self.log.add(CommandEvent::Tells(line));
        printed
    }

    /// Tells the outcome of a command that has no other output.
    pub fn report(&self, line: &str) -> Result<(), CtlError> {
        self.tell(Told::Summary(line.to_owned()))
    }

    /// The cluster from the command line, else the configured scope.
    pub fn cluster_name<'b>(&'b self, given: Option<&'b str>) -> Result<&'b str, CtlError> {
        given.or(self.settings.scope.as_deref()).ok_or_else(|| {
            CtlError::usage("no cluster was named")
                .next("name it after the command, or set `scope` in the configuration file")
        })
    }

    /// The name that confirms a command that deletes data: that of `--confirm`, or with `--yes` the `given` cluster.
    ///
    /// # Errors
    ///
    /// `--yes` was given without a cluster: then the operator may not know which one it is.
    pub fn typed_name<'b>(
        &self,
        given: Option<&'b str>,
        confirm: Option<&'b str>,
    ) -> Result<Option<&'b str>, CtlError> {
        if confirm.is_some() || !self.extended.yes || self.extended.dry_run {
            return Ok(confirm);
        }
        given.map(Some).ok_or_else(|| {
            let error = CtlError::usage("--yes is not enough for a command that deletes data: no cluster was named");
            error.next("name the cluster, too")
        })
    }

    /// The groups of a command that works on all Citus groups by default.
    pub fn groups(&self) -> Groups {
        match (self.group, &self.settings.citus) {
            (Some(ALL_GROUPS), _) | (None, Some(_)) => Groups::All,
            (Some(group), _) => Groups::One(group),
            (None, None) => Groups::Plain,
        }
    }

    /// The groups of a command that works on the configured Citus group by default.
    pub fn default_group(&self) -> Groups {
        match self.group.or(self.settings.citus.as_ref().map(|citus| i64::from(citus.group))) {
            Some(group) => Groups::One(group),
            None => Groups::Plain,
        }
    }

    /// The groups of a command that concerns the hosts. It reads all, and writes to the first.
    pub(super) fn all_groups(&self) -> Groups {
        if self.groups() == Groups::Plain { Groups::Plain } else { Groups::All }
    }

    /// Opens the DCS of a cluster. The first call connects.
    pub fn dcs(&self, cluster: &str, groups: Groups) -> Result<Arc<dyn Dcs>, CtlError> {
        if let Some(members) = self.through_members(cluster)? {
            return Ok(Arc::new(members));
        }
        let opened = self.dcs_factory.open(&self.settings, cluster, groups, self.retry_timeout()?);
        opened.map_err(|error| CtlError::dcs(format!("cannot reach cluster {cluster}"), error))
    }

    /// Checks the DCS of a cluster with this `ttl`: its servers and the permissions of the members.
    pub async fn check_health(&self, cluster: &str, groups: Groups, ttl: Duration) -> Result<StoreHealth, CtlError> {
        let what = || format!("could not check the DCS of cluster {cluster}");
        if let Some(members) = self.through_members(cluster)? {
            return self.call_dcs(what(), members.read(DcsRead::Health)).await;
        }
        let timing = Timing { ttl, retry_timeout: self.retry_timeout()?, ..Timing::default() };
        let opened = self.dcs_factory.open_health_check(&self.settings, cluster, groups, timing);
        let health_check = opened.map_err(|error| CtlError::dcs(what(), error))?;
        self.call_dcs(what(), health_check.check_health()).await
    }

    /// Opens a cluster in the DCS of another configuration.
    pub fn dcs_of(&self, settings: &OperatorConfig, cluster: &str, groups: Groups) -> Result<Arc<dyn Dcs>, CtlError> {
        let opened = self.dcs_factory.open(settings, cluster, groups, self.retry_timeout()?);
        opened.map_err(|error| CtlError::dcs(format!("cannot reach cluster {cluster} in the other DCS"), error))
    }

    /// Opens the catalogue of the clusters in the namespace.
    fn catalog(&self) -> Result<Arc<dyn Catalog>, CtlError> {
        let opened = self.dcs_factory.open_catalog(&self.settings, self.retry_timeout()?);
        opened.map_err(|error| CtlError::dcs("cannot reach the DCS", error))
    }

    /// `retry_timeout` of the DCS client. Fails if no DCS is configured.
    fn retry_timeout(&self) -> Result<Duration, CtlError> {
        if self.settings.dcs == DcsConfig::Missing {
            let has_searched = self.personality().has_extensions()
                && self.config_path().is_none_or(|path| !path.exists() || path.starts_with(settings::MEMBER_FILES));
            let cause = settings::unreadable_member_files(Path::new(settings::MEMBER_FILES)).filter(|_| has_searched);
            return Err(cause.into_iter().fold(no_dcs(), CtlError::because));
        }
        // Shorter than the limit of `call_dcs`, so that the client reports the cause before that limit ends the call.
        Ok(self.extended.timeout.map_or(DCS_RETRY_TIMEOUT, |timeout| timeout.mul_f64(0.9)))
    }

    /// Reads a cluster with one DCS read.
    pub async fn load(&self, cluster: &str, groups: Groups) -> Result<ClusterView, CtlError> {
        let dcs = self.dcs(cluster, groups)?;
        let view = self.call_dcs(format!("could not read cluster {cluster}"), dcs.load()).await?;
        Ok(groups.part(Arc::unwrap_or_clone(view)))
    }

    /// Reads a cluster, and checks with [`Self::check_known`] that it exists.
    pub async fn load_known(&self, cluster: &str, groups: Groups) -> Result<ClusterView, CtlError> {
        let view = self.load(cluster, groups).await?;
        self.check_known(cluster, &view)?;
        Ok(view)
    }

    /// Reads all clusters of the namespace with one DCS read.
    pub async fn load_all(&self, groups: Groups) -> Result<BTreeMap<String, ClusterView>, CtlError> {
        if !self.gateways().is_empty() {
            let name = self.only_cluster().await?;
            return Ok([(name.clone(), self.load(&name, groups).await?)].into());
        }
        let group = match groups {
            Groups::Plain => None,
            Groups::All => Some(0),
            // For a negative number, read a group that cannot exist.
            Groups::One(group) => Some(u32::try_from(group).unwrap_or(u32::MAX)),
        };
        let dcs = self.catalog()?;
        let what = format!("could not read the clusters of namespace {}", self.settings.namespace.trim_matches('/'));
        let views = self.call_dcs(what, dcs.load_all(group)).await?;
        Ok(views.into_iter().map(|(name, view)| (name, groups.part(view))).collect())
    }

    /// A client for the REST API of the members; no request takes longer than `timeout`.
    pub fn api(&self, timeout: Duration) -> Result<Client, CtlError> {
        let timeout = self.extended.timeout.map_or(timeout, |limit| limit.min(timeout));
        let client = Client::new(&self.settings.ctl, timeout).map_err(|error| {
            CtlError::usage("cannot call the members' REST interface")
                .because(error)
                .next("correct the section `ctl` of the configuration file, or try -k")
        })?;
        Ok(match self.personality() {
            Personality::Patronictl => client.as_patronictl(),
            Personality::Pgherdctl => client.for_operation(Arc::clone(&self.log.operation)),
        })
    }

    /// Fails if the DCS has no keys of the cluster: then its name is probably misspelt. patronictl accepts such a
    /// cluster and shows it without members.
    pub fn check_known(&self, name: &str, cluster: &ClusterView) -> Result<(), CtlError> {
        if *cluster != ClusterView::default() || !self.personality().is_strict() {
            return Ok(());
        }
        Err(self.unknown_cluster(name, ""))
    }

    /// The error for a cluster without keys. `more` continues its first sentence.
    pub(super) fn unknown_cluster(&self, name: &str, more: &str) -> CtlError {
        if let Groups::One(group) = self.groups() {
            let error = CtlError::new(format!("nothing is known of group {group} of cluster {name}{more}"));
            return error.with_exit(Exit::NotFound).next(format!("pgherdctl group list {name}"));
        }
        let prefix = format!("/{}/{name}/", self.settings.namespace.trim_matches('/'));
        let error = CtlError::new(format!("nothing is known of cluster {name} below {prefix}{more}"))
            .with_exit(Exit::NotFound)
            .next("check the cluster's name and the namespace");
        error.about(ErrorSubject::UnknownCluster(name.to_owned()))
    }

    /// The names of all clusters in the namespace.
    pub(super) async fn clusters(&self) -> Result<Vec<String>, CtlError> {
        let what = || format!("could not look for clusters in namespace {}", self.settings.namespace.trim_matches('/'));
        if !self.gateways().is_empty() {
            let no_scope =
                || CtlError::usage("no cluster was named").next("name it, or set `scope` in the configuration");
            return Ok(vec![self.settings.scope.clone().ok_or_else(no_scope)?]);
        }
        let dcs = self.catalog()?;
        self.call_dcs(what(), dcs.names()).await
    }

    /// Sets the configured scope, if there is none, to the only cluster of the namespace.
    pub async fn choose_scope(&mut self) -> Result<(), CtlError> {
        self.settings.scope = Some(self.only_cluster().await?);
        Ok(())
    }

    /// The configured scope, or else the only cluster of the namespace.
    pub async fn only_cluster(&self) -> Result<String, CtlError> {
        if let Some(scope) = &self.settings.scope {
            return Ok(scope.clone());
        }
        let clusters = self.clusters().await?;
        let namespace = self.settings.namespace.trim_matches('/').to_owned();
        match clusters.as_slice() {
            [only] => Ok(only.clone()),
            [] => Err(self.no_cluster()),
            several => Err(CtlError::usage(format!("no cluster was named, and namespace {namespace} has several"))
                .next(format!("name one of: {}; or set `scope` in the configuration file", some_of(several)))),
        }
    }

    /// The error for a namespace without clusters.
    pub fn no_cluster(&self) -> CtlError {
        let namespace = self.settings.namespace.trim_matches('/');
        CtlError::new(format!("there is no cluster in namespace {namespace}"))
            .with_exit(Exit::NotFound)
            .next("check the DCS and the namespace, or start the first member")
    }

    /// Adds a similar cluster name, or a list of the clusters, to the error for an unknown cluster.
    pub async fn with_suggestion(&self, error: CtlError) -> CtlError {
        let Some(name) = error.unknown_cluster() else { return error };
        match self.suggest_cluster(name).await {
            Some(suggestion) => {
                let hint = error.hint.clone().map(|hint| format!("; {hint}")).unwrap_or_default();
                error.next(format!("{suggestion}{hint}"))
            }
            None => error,
        }
    }

    /// Suggests an existing cluster for an unknown name. Best effort: `None` if the DCS does not answer in time.
    pub async fn suggest_cluster(&self, name: &str) -> Option<String> {
        let clusters = tokio::time::timeout(SUGGESTION_TIMEOUT, self.clusters()).await.ok()?.ok()?;
        let meant = difflib::did_you_mean(name, &clusters);
        if let (None, [only]) = (&meant, clusters.as_slice()) {
            // `switchover NODE` is a common mistake if there is one cluster.
            let read = tokio::time::timeout(SUGGESTION_TIMEOUT, self.load(only, self.default_group())).await;
            if read.is_ok_and(|view| view.is_ok_and(|view| view.member(name).is_some())) {
                return Some(format!("{name} is a member of cluster {only}, and this word must name a cluster"));
            }
        }
        match clusters.as_slice() {
            [] => None,
            _ => Some(meant.unwrap_or_else(|| format!("clusters here are: {}", some_of(&clusters)))),
        }
    }

    /// Runs a DCS call with a time limit. `what` is the message if it fails.
    pub async fn call_dcs<T>(
        &self,
        what: String,
        call: impl Future<Output = Result<T, DcsError>>,
    ) -> Result<T, CtlError> {
        let limit = self.extended.timeout.unwrap_or(DCS_CALL_TIMEOUT);
        let result = match tokio::time::timeout(limit, call).await {
            Ok(result) => result,
            Err(_) => Err(DcsError::unavailable(format!("no answer within {:.1} s", limit.as_secs_f32()))),
        };
        result.map_err(|error| CtlError::dcs(what, error))
    }

    /// Like [`Self::call_dcs`], for a call that writes. Without an answer, the DCS may have written nevertheless. The
    /// result is [`Exit::Unknown`] then.
    pub async fn write_dcs<T>(
        &self,
        what: String,
        call: impl Future<Output = Result<T, DcsError>>,
    ) -> Result<T, CtlError> {
        self.call_dcs(what, call).await.map_err(|error| {
            if error.exit() != Exit::Unreachable {
                return error;
            }
            error.with_exit(Exit::Unknown).next("it may have been done nevertheless: look before you repeat it")
        })
    }
}

/// At most 20 names, and the number of the others.
fn some_of(names: &[String]) -> String {
    const MOST: usize = 20;
    let shown = names.iter().take(MOST).cloned().collect::<Vec<_>>().join(", ");
    if names.len() > MOST { format!("{shown} and {} more", names.len() - MOST) } else { shown }
}

fn no_dcs() -> CtlError {
    let patroni_message = "Can not find suitable configuration of distributed configuration store\n\
        Available implementations: consul, etcd, etcd3, exhibitor, kubernetes, raft, zookeeper";
    CtlError::usage(patroni_message)
        .for_pgherdctl("the configuration does not say where the DCS is")
        .next("name the configuration file of a member or of a login with -c, or the DCS with -d etcd3://HOST:PORT")
}

/// patronictl refuses an unknown log level in the environment. pgherdctl has no log.
fn check_log_level(ui: &Ui, environment: &BTreeMap<String, String>) -> Result<(), CtlError> {
    const LEVELS: [&str; 8] = ["CRITICAL", "FATAL", "ERROR", "WARNING", "WARN", "INFO", "DEBUG", "NOTSET"];
    const VARIABLES: [&str; 3] = ["PATRONI_LOG_LEVEL", "PATRONI_LOGLEVEL", "LOGLEVEL"];
    match VARIABLES.iter().find_map(|name| environment.get(*name)) {
        Some(level) if ui.personality().has_python_messages() && !LEVELS.contains(&level.to_uppercase().as_str()) => {
            Err(CtlError::new(format!("Unknown level: '{level}'")))
        }
        _ => Ok(()),
    }
}
