//! PgBouncer during a switchover or a restart of the leader: its clients wait instead of losing their transactions.
//!
//! PgBouncer has no time limit for a pause, so a pause that is never ended is an outage. A second process, the
//! [`resumer`], ends it: at the command of this process, when this process ends for any reason, and after a time limit.

use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::member_request::does_leader_pass;
use pgherd_api::Client;
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::{ClusterView, Member};
use pgherd_config::pooler::{InvalidPooler, Pooler, configured_poolers};
use pgherd_postgres::client::libpq::PgEnvironment;

use super::cluster_session::ClusterSession;
use super::member_request::RequestOutcome;
use super::waiter::Waiter;
use crate::args::features::PgherdctlOnly;
use crate::database::libpq::{self, LoginArgs};
use crate::database::sql::{QueryConnection, SqlError, SqlOutput};
use crate::{Context, CtlError, Exit};
use pgherd_answers::conditions::PoolerTrial;
use pgherd_answers::render::psycopg::Value;
use pgherd_link::Reopening;

pub(crate) mod resumer;

use resumer::Resumer;

/// The name of PgBouncer's console, as a database.
const CONSOLE: &str = "pgbouncer";

/// How long PgBouncer may wait for running transactions. New ones wait as long.
const PAUSE_LIMIT: Duration = Duration::from_secs(5);

/// How long a pause is put off because PgBouncer is logging in to the server.
const LOGIN_LIMIT: Duration = Duration::from_secs(1);

/// Time between two checks for such a login, which usually takes some milliseconds.
const LOGIN_INTERVAL: Duration = Duration::from_millis(5);

/// How long a pause lasts after the last sign that a leader works on the change.
pub(crate) const HOLD_LIMIT: Duration = Duration::from_secs(30);

/// After this time, a pause is no longer renewed: the leader's agent may answer while its server hangs.
const RENEWAL_LIMIT: Duration = Duration::from_secs(600);

/// Time between two renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// How much longer than a pause PgBouncer must let its clients wait (`query_wait_timeout`, 120 s by default).
const WAIT_MARGIN: Duration = Duration::from_secs(10);

/// How long the clients may take to get a server after a long pause.
const DRAIN_LIMIT: Duration = Duration::from_secs(3);

/// How long the load balancer may take to find the new leader, if that cannot be seen from here.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Time between two checks for the new leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time limit for one check.
const PROBE_LIMIT: Duration = Duration::from_secs(1);

/// How many checks must reach a primary: for a moment, a load balancer may lead to the old leader, too.
const PROBES: u32 = 3;

/// Connects to the console.
async fn open_console(pooler: &Pooler, environment: &PgEnvironment) -> Result<QueryConnection, String> {
    let given = LoginArgs { user: pooler.user.clone(), password: None, database: Some(CONSOLE.to_owned()) };
    let mut login = libpq::login(&pooler.host, pooler.port, &given, environment).map_err(|error| error.to_string())?;
    // PgBouncer refuses parameters that it does not know. PGHOSTADDR is the address of another server.
    login.parameters.retain(|(name, _)| name == "database");
    login.target.address = None;
    QueryConnection::open(&login).await.map_err(SqlError::into_message)
}

/// Reads the databases of PgBouncer's configuration that this pause is about.
async fn read_databases(pooler: &Pooler, environment: &PgEnvironment) -> Result<Vec<PooledDatabase>, String> {
    let read =
        async { open_console(pooler, environment).await?.run("SHOW DATABASES").await.map_err(SqlError::into_message) };
    let answers = timeout(PAUSE_LIMIT, read).await.unwrap_or_else(|_| Err("no answer".to_owned()))?;
    let mut found = databases(&answers);
    found.retain(|database| pooler.databases.is_empty() || pooler.databases.contains(&database.name));
    Ok(found)
}

/// The answer to `SHOW CONFIG`. Without one, a pause fails before it changes anything.
async fn read_config(pooler: &Pooler, environment: &PgEnvironment) -> Vec<SqlOutput> {
    let read =
        async { open_console(pooler, environment).await?.run("SHOW CONFIG").await.map_err(SqlError::into_message) };
    timeout(PAUSE_LIMIT, read).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// Fails if several processes share the port. Each connection reaches any of them, and the others would not be
/// paused. Notes whether its clients could not wait for a pause of this length.
fn check_config(pooler: &mut Pooler, answers: &[SqlOutput], hold: Duration) -> Result<(), CtlError> {
    let needed = (RENEWAL_LIMIT + hold + WAIT_MARGIN).as_secs();
    let is_short = |text: &String| text.parse().is_ok_and(|seconds: f64| seconds > 0.0 && seconds < needed as f64);
    pooler.wait_timeouts = setting(answers, "query_wait_timeout").filter(is_short).map(|own| [needed.to_string(), own]);
    if !shares_port(answers) {
        return Ok(());
    }
    let error = CtlError::new(format!("several processes share the port of {pooler} (so_reuseport)"));
    Err(error.next("only one of them would be paused; leave out --pooler, or give each process a port of its own"))
}

/// Lets new transactions wait, and waits until the running ones have ended. Returns the connection: behind a load
/// balancer, another one may reach another PgBouncer.
async fn pause(pooler: &Pooler, environment: &PgEnvironment) -> Result<QueryConnection, String> {
    let pause = async {
        let mut console = open_console(pooler, environment).await?;
        if let Some([during, _]) = &pooler.wait_timeouts {
            set_wait_timeout(&mut console, during).await?;
        }
        for database in &pooler.databases {
            wait_for_logins(&mut console, database).await;
            console.run(&command("PAUSE", database)).await.map_err(SqlError::into_message)?;
        }
        Ok::<_, String>(console)
    };
    let limit = PAUSE_LIMIT.as_secs();
    timeout(PAUSE_LIMIT, pause).await.unwrap_or_else(|_| Err(format!("some transactions did not end in {limit} s")))
}

/// Ends the pause. Succeeds if there is none.
async fn resume(pooler: &Pooler, environment: &PgEnvironment) -> Result<(), String> {
    resume_on(pooler, &mut open_console(pooler, environment).await?).await
}

async fn resume_on(pooler: &Pooler, console: &mut QueryConnection) -> Result<(), String> {
    for database in &pooler.databases {
        match console.run(&command("RESUME", database)).await {
            Ok(_) => {}
            Err(SqlError::Server(error))
                if ["is not paused", "no such database"].iter().any(|text| error.message.contains(*text)) => {}
            Err(error) => return Err(error.into_message()),
        }
    }
    let Some([_, after]) = &pooler.wait_timeouts else { return Ok(()) };
    // The old limit would end the clients that still wait for their turn. A failed look leaves no way to know.
    let is_drained = async || !console.run("SHOW POOLS").await.is_ok_and(|pools| has_waiting(&pools));
    Waiter::every(POLL_INTERVAL).until_true(DRAIN_LIMIT, is_drained).await;
    set_wait_timeout(console, after).await
}

/// Changes only this setting. `RELOAD` would also activate changes in PgBouncer's file.
async fn set_wait_timeout(console: &mut QueryConnection, seconds: &str) -> Result<(), String> {
    let statement = format!("SET query_wait_timeout = {}", escape_literal(seconds));
    console.run(&statement).await.map(drop).map_err(SqlError::into_message)
}

/// Whether clients wait for a server, according to `SHOW POOLS`.
fn has_waiting(answers: &[SqlOutput]) -> bool {
    let Some(SqlOutput::Rows { columns, rows }) = answers.first() else { return false };
    rows.iter().any(|row| column_text(columns, row, "cl_waiting").is_some_and(|count| count != "0"))
}

/// A command of the console for one database.
fn command(verb: &str, database: &str) -> String {
    format!("{verb} {}", escape_identifier(database))
}

/// Whether `SHOW CONFIG` says that PgBouncer shares its port.
fn shares_port(answers: &[SqlOutput]) -> bool {
    setting(answers, "so_reuseport").is_some_and(|value| value != "0")
}

/// A value in the answer to `SHOW CONFIG`.
fn setting(answers: &[SqlOutput], name: &str) -> Option<String> {
    let Some(SqlOutput::Rows { columns, rows }) = answers.first() else { return None };
    let row = rows.iter().find(|row| column_text(columns, row, "key").is_some_and(|key| key == name))?;
    column_text(columns, row, "value")
}

/// Waits until PgBouncer is not logging in to the server. A pause would abort the login, and PgBouncer would take that
/// for a failure of the server: after the pause, it would refuse new transactions until the next login has succeeded.
/// A broken connection fails the next command, too.
async fn wait_for_logins(console: &mut QueryConnection, database: &str) {
    let is_idle = async || !console.run("SHOW POOLS").await.is_ok_and(|pools| has_login(&pools, database));
    Waiter::every(LOGIN_INTERVAL).until_true(LOGIN_LIMIT, is_idle).await;
}

/// Whether PgBouncer is logging in to the server of this database, according to `SHOW POOLS`.
fn has_login(answers: &[SqlOutput], database: &str) -> bool {
    let Some(SqlOutput::Rows { columns, rows }) = answers.first() else { return false };
    let is_logging_in = |row: &Vec<Value>| {
        let text = |name: &str| column_text(columns, row, name);
        text("database").is_some_and(|name| name == database) && text("sv_login").is_some_and(|count| count != "0")
    };
    rows.iter().any(is_logging_in)
}

/// The value in the column with this name. `None`: it is NULL, or there is no such column.
fn column_text(columns: &[String], row: &[Value], name: &str) -> Option<String> {
    let value = row.get(columns.iter().position(|column| column == name)?)?;
    (*value != Value::Null).then(|| value.str())
}

/// A line of `SHOW DATABASES`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PooledDatabase {
    name: String,
    /// The server; `None`: the Unix socket of PgBouncer's host.
    host: Option<String>,
    port: u16,
    /// The name of the database on the server.
    database: String,
    is_paused: bool,
    /// `None`: that of the whole PgBouncer.
    pool_mode: Option<String>,
}

/// Reads the result of `SHOW DATABASES`. Leaves out the console.
fn databases(answers: &[SqlOutput]) -> Vec<PooledDatabase> {
    let Some(SqlOutput::Rows { columns, rows }) = answers.first() else { return Vec::new() };
    let read = |row: &Vec<Value>| {
        let text = |name: &str| column_text(columns, row, name);
        let name = text("name").filter(|name| name != CONSOLE)?;
        Some(PooledDatabase {
            host: text("host"),
            port: text("port")?.parse().ok()?,
            database: text("database").unwrap_or_else(|| name.clone()),
            is_paused: text("paused").is_some_and(|paused| paused != "0"),
            pool_mode: text("pool_mode").filter(|mode| !mode.is_empty()),
            name,
        })
    };
    rows.iter().filter_map(read).collect()
}

/// Which PgBouncers a command pauses while the leader changes or restarts.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct PoolerArgs {
    /// Pause this PgBouncer, so that its clients wait and get no errors; can be repeated. Default: the setting
    /// `poolers`
    #[arg(long, value_name = "[USER@]HOST[:PORT][/DATABASE]", add = PgherdctlOnly)]
    pub pooler: Vec<String>,
    /// Pause no PgBouncer; its clients get errors
    #[arg(long, conflicts_with = "pooler", add = PgherdctlOnly)]
    pub no_pooler: bool,
}

impl PoolerArgs {
    /// The options of a command that pauses no PgBouncer.
    pub(crate) fn none() -> Self {
        Self { no_pooler: true, ..Self::default() }
    }

    /// Their addresses.
    pub(crate) fn addresses(&self, view: &ClusterView) -> Vec<String> {
        let has_default = self.pooler.is_empty() && !self.no_pooler;
        let configured = view.config_document().filter(|_| has_default).map(configured_poolers);
        configured.unwrap_or_else(|| self.pooler.clone())
    }
}

/// Waits for the restart of a leader, while the clients of the PgBouncers wait, too.
///
/// # Errors
///
/// A PgBouncer cannot be paused, or the restart fails.
pub(crate) async fn during_restart<T>(
    session: &ClusterSession<'_>,
    client: &Client,
    view: &ClusterView,
    addresses: &[String],
    restart: impl Future<Output = Result<T, CtlError>>,
) -> Result<T, CtlError> {
    during_pause(session, client, view, addresses, HOLD_LIMIT, restart).await
}

/// Like [`during_restart`], with another time than [`HOLD_LIMIT`].
pub(crate) async fn during_pause<T>(
    session: &ClusterSession<'_>,
    client: &Client,
    view: &ClusterView,
    addresses: &[String],
    hold: Duration,
    restart: impl Future<Output = Result<T, CtlError>>,
) -> Result<T, CtlError> {
    let mut paused =
        Poolers::find_for(session.context(), session, Some(view), addresses, hold).await?.pause(session).await?;
    let restarted = paused.during(session, client, restart).await;
    let outcome = match &restarted {
        Ok(_) => RequestOutcome::Unknown(String::new()),
        Err(error) => RequestOutcome::NotSent(error.to_string()),
    };
    paused.resume(session, client, |_| false, &outcome).await;
    restarted
}

/// Tries for `doctor` whether a PgBouncer of the setting `poolers` could be paused.
pub(crate) async fn trial(environment: &PgEnvironment, view: &ClusterView, address: &str) -> PoolerTrial {
    let fails = |why: String, advice: &str| PoolerTrial::Fails { why, advice: advice.to_owned() };
    let mut pooler = match Pooler::parse(address) {
        Ok(pooler) => pooler,
        Err(InvalidPooler { why, next }) => return fails(format!("the address of a PgBouncer: {why}"), next),
    };
    let found = match read_databases(&pooler, environment).await {
        Ok(found) => found,
        Err(why) => {
            let next = "start it, or check PGUSER and PGPASSWORD; until then, planned changes need --no-pooler";
            return fails(format!("the console of {pooler} cannot be used from here: {why}"), next);
        }
    };
    let config = read_config(&pooler, environment).await;
    if let Err(error) = check_config(&mut pooler, &config, HOLD_LIMIT).and_then(|()| check(&pooler, &found, view)) {
        return fails(error.to_string(), error.hint.as_deref().unwrap_or_default());
    }
    let usual = setting(&config, "pool_mode");
    match found.iter().find(|database| database.pool_mode.as_ref().or(usual.as_ref()).is_some_and(|it| it == "session"))
    {
        Some(database) => fails(
            format!("{pooler}: database {} can be paused only while it has no clients", database.name),
            "use pool_mode = transaction instead of session",
        ),
        None => PoolerTrial::Pausable(pooler.to_string()),
    }
}

/// Where PgBouncer connects to, as seen from this host.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Route {
    host: String,
    port: u16,
    database: String,
}

impl Route {
    /// An address of PgBouncer's own host is replaced by the one that this program uses for it.
    fn of(pooler: &Pooler, database: &PooledDatabase) -> Self {
        let is_local = |host: &String| {
            host == "localhost"
                || host.starts_with('/')
                || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
        };
        let host = database.host.clone().filter(|host| !is_local(host)).unwrap_or_else(|| pooler.host.clone());
        Self { host, port: database.port, database: database.database.clone() }
    }

    /// Whether a connection reaches a server that accepts writes.
    async fn is_writable(&self, environment: &PgEnvironment) -> bool {
        let given = LoginArgs { database: Some(self.database.clone()), ..LoginArgs::default() };
        let Ok(mut login) = libpq::login(&self.host, self.port, &given, environment) else { return false };
        login.target.address = None;
        let probe = async { QueryConnection::open(&login).await?.is_in_recovery().await };
        matches!(timeout(PROBE_LIMIT, probe).await, Ok(Ok(false)))
    }
}

async fn are_writable(routes: &[Route], environment: &PgEnvironment) -> bool {
    join_all(routes.iter().map(|route| route.is_writable(environment))).await.into_iter().all(|is_writable| is_writable)
}

/// The PgBouncers to pause during a switchover.
pub(crate) struct Poolers<'a> {
    environment: &'a PgEnvironment,
    poolers: Vec<Pooler>,
    /// The routes that lead to a writable server now.
    routes: Vec<Route>,
    /// Where another route leads to cannot be seen from here.
    has_hidden_route: bool,
    /// How long a pause lasts without a renewal.
    hold: Duration,
    /// What the second process undoes before it resumes them.
    reopening: Option<Reopening>,
}

impl<'a> Poolers<'a> {
    /// Checks the PgBouncers with these addresses. Changes nothing.
    ///
    /// # Errors
    ///
    /// An address is wrong, a console refuses this user, a database is paused already, or PgBouncer connects to a
    /// member directly and would not follow the leader.
    pub(crate) async fn find(
        context: &Context<'a>,
        session: &ClusterSession<'_>,
        view: &ClusterView,
        addresses: &[String],
    ) -> Result<Self, CtlError> {
        Self::find_for(context, session, Some(view), addresses, HOLD_LIMIT).await
    }

    /// Like [`Self::find`], for PgBouncers that the operator points at another server during the pause.
    pub(crate) async fn find_anywhere(session: &ClusterSession<'a>, addresses: &[String]) -> Result<Self, CtlError> {
        Self::find_for(session.context(), session, None, addresses, HOLD_LIMIT).await
    }

    /// Adds a cut-over that must be undone if this process ends during the pause.
    pub(crate) fn reopening(self, reopening: Reopening) -> Self {
        Self { reopening: Some(reopening), ..self }
    }

    /// `view`: the cluster whose leader they must follow.
    async fn find_for(
        context: &Context<'a>,
        session: &ClusterSession<'_>,
        view: Option<&ClusterView>,
        addresses: &[String],
        hold: Duration,
    ) -> Result<Self, CtlError> {
        let environment = context.environment;
        let (mut poolers, mut routes): (Vec<Pooler>, Vec<Route>) = (Vec::new(), Vec::new());
        let mut has_hidden_route = false;
        for address in addresses {
            let mut pooler = Pooler::parse(address).map_err(|InvalidPooler { why, next }| {
                CtlError::usage(format!("the address of a PgBouncer: {why}")).next(next)
            })?;
            let found = read_databases(&pooler, environment).await.map_err(|why| {
                let error = CtlError::new(format!("cannot use the console of {pooler}")).because(why);
                let next =
                    "check PGUSER, PGPASSWORD or ~/.pgpass; the user must be one of admin_users in pgbouncer.ini";
                error.with_exit(Exit::Unreachable).next(format!("{next}. With --no-pooler, its clients get errors"))
            })?;
            let config = read_config(&pooler, environment).await;
            check_config(&mut pooler, &config, hold)?;
            let found_routes = check(&pooler, &found, view.unwrap_or(&ClusterView::default()))?;
            if pooler.databases.is_empty() {
                pooler.databases = found.into_iter().map(|database| database.name).collect();
            }
            if context.extended.dry_run {
                session.result(&format!("Would pause {pooler}: {}", pooler.databases.join(", ")))?;
            }
            if view.is_some() {
                has_hidden_route |= found_routes.is_empty();
                routes.extend(found_routes);
            }
            poolers.push(pooler);
        }
        let writable = join_all(routes.iter().map(|route| route.is_writable(environment))).await;
        has_hidden_route |= writable.contains(&false);
        let routes: Vec<Route> =
            routes.into_iter().zip(writable).filter_map(|(route, is_writable)| is_writable.then_some(route)).collect();
        if has_hidden_route {
            let seconds = SETTLE_TIME.as_secs();
            session.warn(&format!(
                "PgBouncer's way to the leader cannot be checked from here, so its clients continue {seconds} s after \
                 the new leader accepts writes"
            ))?;
        }
        Ok(Self { environment, poolers, routes, has_hidden_route, hold, reopening: None })
    }

    /// Pauses all of them, or none.
    ///
    /// # Errors
    ///
    /// Some transactions do not end in time, or a PgBouncer refuses the command. Then all are resumed.
    pub(crate) async fn pause(self, session: &ClusterSession<'_>) -> Result<PausedPoolers<'a>, CtlError> {
        if self.poolers.is_empty() && self.reopening.is_none() {
            return Ok(PausedPoolers { poolers: self, consoles: Vec::new(), resumer: None, since: Instant::now() });
        }
        let failed = |error: String| {
            let error = CtlError::new("cannot start the process that resumes PgBouncer").because(error);
            error.next("nothing was changed; try again, or without --pooler")
        };
        let resumer = Resumer::start(&self.poolers, self.reopening.clone(), self.hold).await.map_err(failed)?;
        let since = Instant::now();
        let paused = join_all(self.poolers.iter().map(|pooler| pause(pooler, self.environment))).await;
        let (mut consoles, mut failure) = (Vec::new(), None);
        for (pooler, paused) in self.poolers.iter().zip(paused) {
            match paused {
                Ok(console) => consoles.push((pooler.clone(), console)),
                Err(why) => failure = failure.or(Some((pooler.to_string(), why))),
            }
        }
        let Some((pooler, why)) = failure else {
            let paused = PausedPoolers { resumer: Some(resumer), since, poolers: self, consoles };
            if !paused.consoles.is_empty() {
                session.message("PgBouncer is paused: its clients wait")?;
            }
            return Ok(paused);
        };
        let _ = resume_all(&mut consoles).await;
        let error = CtlError::new(format!("{pooler} could not be paused, so nothing was changed")).because(why);
        let resumed = resumer.finish().await;
        // If this process was frozen, the other one may have ended before the last PAUSE was sent.
        let _ =
            timeout(PAUSE_LIMIT, join_all(self.poolers.iter().map(|pooler| resume(pooler, self.environment)))).await;
        Err(match resumed {
            Ok(()) => error.next(
                "its clients continue; try again when no long transaction runs. With pool_mode = session, PgBouncer \
                 waits until all clients have disconnected",
            ),
            Err(problem) => error.next(format!("{problem}; {}", self.advice())),
        })
    }

    /// How to end the pause by hand.
    fn advice(&self) -> String {
        let by_hand = |pooler: &Pooler| {
            let commands: Vec<String> = pooler.databases.iter().map(|name| command("RESUME", name)).collect();
            format!("{} in the console of {pooler}", commands.join("; "))
        };
        let by_hand: Vec<String> = self.poolers.iter().map(by_hand).collect();
        format!("a background process tries again for 10 minutes; by hand: {}", by_hand.join(", "))
    }
}

/// Ends the pauses on the connections that began them. Returns the first PgBouncer whose connection was lost.
async fn resume_all(consoles: &mut [(Pooler, QueryConnection)]) -> Result<(), String> {
    let resumed = join_all(consoles.iter_mut().map(async |(pooler, console)| {
        let resumed = timeout(PAUSE_LIMIT, resume_on(pooler, console)).await;
        if matches!(resumed, Ok(Ok(()))) { Ok(()) } else { Err(pooler.to_string()) }
    }));
    resumed.await.into_iter().collect()
}

/// Checks the databases of a PgBouncer. Returns where they lead.
fn check(pooler: &Pooler, found: &[PooledDatabase], view: &ClusterView) -> Result<Vec<Route>, CtlError> {
    if found.is_empty() && pooler.databases.is_empty() {
        let error = CtlError::new(format!("{pooler} has no databases yet"));
        return Err(error.next("name the one that its clients use: --pooler HOST:PORT/DATABASE"));
    }
    if let Some(database) = found.iter().find(|database| database.is_paused) {
        let error = CtlError::new(format!("{pooler}: database {} is paused already", database.name));
        return Err(error.next("find out who has paused it, and end that first with RESUME in its console"));
    }
    let mut routes = Vec::new();
    for database in found {
        let route = Route::of(pooler, database);
        // PgBouncer accepts several hosts.
        let has_host = |host: &str| route.host.split(',').any(|other| other == host);
        let is_at =
            |member: &&Member| member.address().is_some_and(|(host, port)| has_host(&host) && port == route.port);
        if let Some(member) = view.members.iter().find(is_at) {
            let text = format!("{pooler}: database {} leads to {}, whatever its role is", database.name, member.name);
            let next = "let PgBouncer connect to a load balancer; see `generate pgbouncer` and `generate haproxy`";
            return Err(CtlError::new(text).next(next));
        }
        if !routes.contains(&route) {
            routes.push(route);
        }
    }
    Ok(routes)
}

/// The PgBouncers during the switchover. Dropping this resumes them.
pub(crate) struct PausedPoolers<'a> {
    poolers: Poolers<'a>,
    /// The connections that began the pauses.
    consoles: Vec<(Pooler, QueryConnection)>,
    /// `None`: there is no PgBouncer.
    resumer: Option<Resumer>,
    since: Instant,
}

impl PausedPoolers<'_> {
    /// Keeps the pause while the leader executes this request.
    pub(crate) async fn during<T>(
        &mut self,
        session: &ClusterSession<'_>,
        client: &Client,
        request: impl Future<Output = T>,
    ) -> T {
        let mut request = Box::pin(request);
        let Some(resumer) = &mut self.resumer else { return request.await };
        tokio::select! {
            biased;
            result = &mut request => result,
            () = Box::pin(renew_pause(resumer, self.since, session, client, |_| true)) => request.await,
        }
    }

    /// Returns how long the pause has lasted, and why a PgBouncer may still be paused.
    pub(crate) async fn resume_now(mut self) -> (Duration, Result<(), String>) {
        // After a lost connection, the second process resumes it.
        let _ = resume_all(&mut self.consoles).await;
        let (waited, Some(resumer)) = (self.since.elapsed(), self.resumer) else { return (Duration::ZERO, Ok(())) };
        let resumed = resumer.finish().await;
        (waited, resumed.map_err(|why| format!("PgBouncer is still paused: {why}; {}", self.poolers.advice())))
    }

    /// Waits until the request is executed or refused, and until PgBouncer can reach the leader: the new one, or the
    /// old one after a switchover that has failed. Then resumes. Returns whether all PgBouncers have confirmed that.
    /// `is_open`: whether the members may still execute the request.
    pub(crate) async fn resume(
        mut self,
        session: &ClusterSession<'_>,
        client: &Client,
        is_open: impl Fn(&ClusterView) -> bool,
        outcome: &RequestOutcome,
    ) -> bool {
        let Some(mut resumer) = self.resumer else { return true };
        let wait = async {
            match outcome {
                // Nothing has changed.
                RequestOutcome::NotSent(_) => return,
                RequestOutcome::Answered(answer) if answer.status == 200 => {}
                RequestOutcome::Answered(_) | RequestOutcome::Unknown(_) => {
                    let is_over = async || !session.load().await.is_ok_and(|view| is_open(&view));
                    Waiter::every(POLL_INTERVAL).until_true(Duration::MAX, is_over).await;
                }
            }
            self.poolers.wait_for_leader(session, client).await;
        };
        let is_late = tokio::select! {
            biased;
            () = Box::pin(renew_pause(&mut resumer, self.since, session, client, &is_open)) => true,
            () = wait => false,
        };
        let on_same_connection = resume_all(&mut self.consoles).await;
        let resumed = resumer.finish().await;
        let seconds = self.since.elapsed().as_secs_f64();
        // The switchover must be reported even if stderr is closed.
        let _ = match &resumed {
            Ok(()) if let Err(pooler) = &on_same_connection => session.warn(&format!(
                "the connection to {pooler} was lost during the pause; it is resumed if only one PgBouncer has this \
                 address, otherwise look for a paused one with SHOW DATABASES"
            )),
            Ok(()) if is_late => session.warn(&format!(
                "PgBouncer did not reach a leader within {seconds:.1} s; its clients continue, and may get errors"
            )),
            Ok(()) => session.message(&format!("PgBouncer is resumed: its clients waited for up to {seconds:.1} s")),
            Err(why) => session.problem(&format!("PgBouncer is still paused: {why}"), Some(&self.poolers.advice())),
        };
        resumed.is_ok()
    }
}

/// Renews the pause that began at `since` while a leader works on the request, or on its promotion. Returns when the
/// pause has ended.
async fn renew_pause(
    resumer: &mut Resumer,
    since: Instant,
    session: &ClusterSession<'_>,
    client: &Client,
    is_open: impl Fn(&ClusterView) -> bool,
) {
    let progresses = async || {
        sleep(RENEWAL_INTERVAL).await;
        let Ok(view) = session.load().await else { return false };
        let passes = |check| does_leader_pass(client, &view, check);
        passes("/leader").await && (is_open(&view) || !(passes("/primary").await || passes("/standby-leader").await))
    };
    while let Ok(has_progressed) = timeout_at(resumer.deadline, progresses()).await {
        if has_progressed && since.elapsed() < RENEWAL_LIMIT {
            resumer.renew().await;
        }
    }
}

impl Poolers<'_> {
    /// Returns when the leader accepts writes where PgBouncer connects to.
    async fn wait_for_leader(&self, session: &ClusterSession<'_>, client: &Client) {
        let probe = async || {
            are_writable(&self.routes, self.environment).await
                && (!self.has_hidden_route || is_leader_writable(session, client).await)
        };
        // At once, because a login at another site takes several round trips.
        let is_reached = async || join_all((0..PROBES).map(|_| probe())).await.into_iter().all(|has_passed| has_passed);
        Waiter::every(POLL_INTERVAL).until_true(Duration::MAX, is_reached).await;
        if self.has_hidden_route {
            sleep(SETTLE_TIME).await;
        }
    }
}

/// Whether the agent of the leader, or of the writing site's, reports a server that accepts writes.
async fn is_leader_writable(session: &ClusterSession<'_>, client: &Client) -> bool {
    let Ok(view) = session.load().await else { return false };
    let Some(SiteRecord { other, .. }) = SiteRecord::of(&view).filter(|record| !record.writes()) else {
        return does_leader_pass(client, &view, "/primary").await;
    };
    let api_url = other.members.get(&other.leader).map_or("", |addresses| &addresses.api_url);
    client.get(api_url, Some("/primary")).await.is_ok_and(|answer| answer.status == 200)
}

#[cfg(test)]
mod tests;
