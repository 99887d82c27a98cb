//! Opens SQL connections within a time limit, and keeps a few connections to the local server open.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};
use tokio::time::{Instant, timeout};
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage};
use tokio_util::sync::{CancellationToken, DropGuard};

use pgherd_io::spawn;

use super::libpq::{self, PgEnvironment};
use super::limits;
use super::pgpass::ConnParams;
use super::wire::stream::{NegotiatedTls, ServerStream, Transport};
use super::wire::{ChannelBindingMode, ConnectionTarget, WireError};
use crate::PgError;

/// Time limit for opening a connection.
pub const CONNECT_LIMIT: Duration = Duration::from_secs(3);

/// How long a host of a list may be silent before the next one is tried, too. The agent's loop waits five seconds for a
/// comparison of timelines, which opens two connections.
const NEXT_HOST: Duration = Duration::from_millis(700);

/// Time limit for one statement. Advancing a slot reads WAL.
const STATEMENT_LIMIT: Duration = Duration::from_secs(10);

/// The keyword in [`ConnParams::extra`] that contains additional session settings.
pub const OPTIONS: &str = "options";

/// How long a dropped session waits for the answers to its last messages, which close prepared statements. A server
/// that cannot send them to its Unix socket logs a FATAL error.
const GOODBYE_LIMIT: Duration = Duration::from_millis(200);

/// An SQL connection and the task that drives it. Both end together.
pub struct PgSession {
    client: Client,
    /// Ends the task. It is dropped after `client`, so that an idle connection says goodbye to the server.
    _task: DropGuard,
    /// The runtime that drives the connection.
    home: Id,
    /// When the connection has ended.
    ended: Arc<OnceLock<Instant>>,
}

impl Deref for PgSession {
    type Target = Client;
    fn deref(&self) -> &Client {
        &self.client
    }
}

/// Runs a statement with a time limit on this side: the server's own limit does not help if the connection hangs.
/// `what` describes the statement if it takes too long. An error contains the server's message but not the statement,
/// which may contain a password.
pub(crate) async fn in_time<T>(
    what: &str,
    statement: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, PgError> {
    match timeout(STATEMENT_LIMIT, statement).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(error)) => Err(PgError::Query(describe(&error))),
        Err(_) => Err(PgError::Timeout(STATEMENT_LIMIT, what.to_owned())),
    }
}

/// Why a connection or a query failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionFailure {
    /// The server is running but accepts no connections now: it is starting up, shutting down or recovering.
    NotReady(String),
    /// The server answered with another error, for example a wrong password, too many connections, or a cancelled
    /// statement.
    Refused(String),
    /// The server is running but cannot accept any new connection, because its disk is full or failing.
    StorageFailure(String),
    /// The server did not answer.
    NoResponse(String),
}

impl From<ConnectionFailure> for PgError {
    fn from(failure: ConnectionFailure) -> Self {
        Self::Query(failure.message().to_owned())
    }
}

impl ConnectionFailure {
    /// Classifies an error of a connection attempt. A lack of storage affects all clients. A lack of memory, processes
    /// or file descriptors may be over soon and does not affect open connections, so it counts as no response.
    fn classify_connect(error: &tokio_postgres::Error) -> Self {
        let code = error.code().map_or("", SqlState::code);
        match (Self::classify(error), code) {
            (Self::Refused(text), "53100" | "58030" | "XX000" | "XX001" | "XX002") => Self::StorageFailure(text),
            (Self::Refused(text), "53000" | "53200" | "53400") => Self::NoResponse(text),
            (Self::NoResponse(text), _) if is_refusal(error) => Self::Refused(text),
            (other, _) => other,
        }
    }

    /// Changes the message.
    fn map(self, change: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::NotReady(text) => Self::NotReady(change(text)),
            Self::Refused(text) => Self::Refused(change(text)),
            Self::StorageFailure(text) => Self::StorageFailure(change(text)),
            Self::NoResponse(text) => Self::NoResponse(change(text)),
        }
    }

    /// The message of the server or the client library.
    pub fn message(&self) -> &str {
        match self {
            Self::NotReady(text) | Self::Refused(text) | Self::StorageFailure(text) | Self::NoResponse(text) => text,
        }
    }

    /// Classifies an error of the client library.
    pub fn classify(error: &tokio_postgres::Error) -> Self {
        let text = describe(error);
        match error.code() {
            Some(code) if *code == SqlState::CANNOT_CONNECT_NOW => Self::NotReady(text),
            // The server closes the connection because it is shutting down. The next attempt shows its state.
            Some(code) if *code == SqlState::ADMIN_SHUTDOWN || *code == SqlState::CRASH_SHUTDOWN => {
                Self::NoResponse(text)
            }
            Some(_) => Self::Refused(text),
            None => Self::NoResponse(text),
        }
    }
}

/// The server's severity and message; for other errors, the text with its cause.
pub fn describe(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(db) => format!("{}: {}", db.severity(), db.message()),
        None => {
            let source = std::error::Error::source(error);
            source.map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
        }
    }
}

/// Whether an error without an SQLSTATE is more than a lost connection: there is no password, the server asks for an
/// unsupported method, or it rejects the client certificate, which TLS 1.3 reports after the handshake.
fn is_refusal(error: &tokio_postgres::Error) -> bool {
    let Some(source) = std::error::Error::source(error) else { return false };
    match source.downcast_ref::<std::io::Error>() {
        Some(lost) => lost.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()),
        None => true,
    }
}

/// Opens a connection, with short time limits on both sides.
pub async fn open(params: &ConnParams, application: &str, limit: Duration) -> Result<PgSession, ConnectionFailure> {
    open_with_environment(params, application, limit, libpq::agent_environment()).await
}

/// Like [`open`], with these environment variables.
pub async fn open_with_environment(
    params: &ConnParams,
    application: &str,
    limit: Duration,
    environment: &PgEnvironment,
) -> Result<PgSession, ConnectionFailure> {
    let address = format!("{}:{}", params.host.as_deref().unwrap_or_default(), params.port.unwrap_or(5432));
    let target = ConnectionTarget::with_environment(params, environment)
        .map_err(|error| ConnectionFailure::Refused(error.to_string()));
    let opened = match target {
        Ok(target) => {
            let attempts: Vec<_> = target.hosts().map(|host| try_host(host, params, application, limit)).collect();
            let no_host = || ConnectionFailure::NoResponse("no host to connect to is given".to_owned());
            first_success(attempts).await.map_err(|last| last.unwrap_or_else(no_host))
        }
        Err(failure) => Err(failure),
    };
    opened.map_err(|failure| failure.map(|text| format!("connection to {address}: {text}")))
}

/// Runs the attempts for a list of hosts in order. The next one begins when one has failed, or after [`NEXT_HOST`]
/// beside it. The error is that of the last host; `None`: there is no host.
pub(crate) async fn first_success<T, E>(attempts: Vec<impl Future<Output = Result<T, E>>>) -> Result<T, Option<E>> {
    let count = attempts.len();
    let (mut waiting, mut running, mut last) = (attempts.into_iter().enumerate(), FuturesUnordered::new(), None);
    loop {
        if let Some((i, attempt)) = waiting.next() {
            running.push(async move { (i, attempt.await) });
        }
        match timeout(NEXT_HOST, running.next()).await {
            Ok(None) => return Err(last),
            Ok(Some((_, Ok(opened)))) => return Ok(opened),
            Ok(Some((i, Err(error)))) if i + 1 == count => last = Some(error),
            Ok(Some(_)) | Err(_) => {}
        }
    }
}

/// Tries one host, with and without encryption as `sslmode` allows.
async fn try_host(
    target: ConnectionTarget,
    params: &ConnParams,
    application: &str,
    limit: Duration,
) -> Result<PgSession, ConnectionFailure> {
    let wants_writes = params.extra.iter().any(|(name, value)| name == "target_session_attrs" && value == "read-write");
    let config = client_config(&target, params, application);
    let tried = async {
        let mut last = ConnectionFailure::NoResponse(String::new());
        let mut before = String::new();
        for transport in target.transports() {
            match try_transport(&target, &config, *transport).await {
                Ok(session) if wants_writes && is_read_only(&session).await => {
                    return Err(ConnectionFailure::Refused("session is read-only".to_owned()));
                }
                Ok(session) => return Ok(session),
                Err((failure, allows_other_transport)) => {
                    let own = failure.message().to_owned();
                    last = match before.is_empty() || before == own {
                        true => failure,
                        false => failure.map(|text| format!("{before}; then: {text}")),
                    };
                    if !allows_other_transport {
                        break;
                    }
                    before = own;
                }
            }
        }
        Err(last)
    };
    let silent = |_| ConnectionFailure::NoResponse(format!("no answer within {limit:?}"));
    timeout(limit, tried).await.map_err(silent).flatten()
}

/// Makes one connection attempt. The flag beside an error says whether the other transport may succeed.
async fn try_transport(
    target: &ConnectionTarget,
    config: &tokio_postgres::Config,
    transport: Transport,
) -> Result<PgSession, (ConnectionFailure, bool)> {
    let stream = ServerStream::open(&target.host, target, transport).await.map_err(|error| {
        let failure = match &error {
            WireError::Unreachable(text) => ConnectionFailure::NoResponse(text.clone()),
            WireError::Server(_) | WireError::NoPassword(_) | WireError::Handshake(_) | WireError::Broken(_) => {
                ConnectionFailure::Refused(error.to_string())
            }
        };
        (failure, error.allows_other_transport())
    })?;
    let (client, connection) = config.connect_raw(stream, NegotiatedTls).await.map_err(|error| {
        let failure = ConnectionFailure::classify_connect(&error);
        let allows_other_transport = error.code().is_some() && !matches!(failure, ConnectionFailure::NotReady(_));
        (failure, allows_other_transport)
    })?;
    let lifting = limits::lifting_at_login(connection.parameter("server_version").unwrap_or_default());
    let ended = Arc::new(OnceLock::new());
    let noted = Arc::clone(&ended);
    let dropped = CancellationToken::new();
    let task = dropped.clone().drop_guard();
    spawn::task(async move {
        let abandoned = async {
            dropped.cancelled().await;
            tokio::time::sleep(GOODBYE_LIMIT).await;
        };
        tokio::select! {
            biased;
            result = connection => result.unwrap_or_else(|error| tracing::debug!("connection lost: {error}")),
            () = abandoned => {}
        }
        noted.get_or_init(Instant::now);
    });
    let session = PgSession { client, _task: task, home: Handle::current().id(), ended };
    session.batch_execute(&lifting).await.map_err(|error| (ConnectionFailure::classify(&error), false))?;
    Ok(session)
}

/// Whether the server refuses writes. What the owner of the database has set does not count.
async fn is_read_only(session: &PgSession) -> bool {
    let query = "SELECT current_setting('transaction_read_only') FROM pg_settings \
                 WHERE name = 'default_transaction_read_only' AND (source <> 'database' OR pg_is_in_recovery())";
    let messages = session.simple_query(query).await.unwrap_or_default();
    messages.iter().any(|message| matches!(message, SimpleQueryMessage::Row(row) if row.get(0) == Some("on")))
}

fn client_config(target: &ConnectionTarget, params: &ConnParams, application: &str) -> tokio_postgres::Config {
    let mut config = tokio_postgres::Config::new();
    config.dbname(params.dbname.as_deref().unwrap_or("postgres")).user(&target.user).application_name(application);
    if let Some(password) = &target.password {
        config.password(password.reveal());
    }
    // The stream is already encrypted if it is to be. With these settings the library does not negotiate it again.
    config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct);
    config.channel_binding(match target.binding {
        ChannelBindingMode::Disable => ChannelBinding::Disable,
        ChannelBindingMode::Prefer => ChannelBinding::Prefer,
        ChannelBindingMode::Require => ChannelBinding::Require,
    });
    let more = params.extra.iter().filter(|(name, _)| name == OPTIONS).map(|(_, value)| format!(" {value}"));
    config.options(format!("-c statement_timeout=2000 {}{}", limits::AT_LOGIN, more.collect::<String>()));
    config
}

/// Idle connections to the local server, at most one for each runtime: the agent's loop has one, and the REST API and
/// background work have another. A connection is driven by its own runtime, so using it from the other one would wake
/// that.
#[derive(Default)]
pub struct SessionPool {
    idle: Mutex<Vec<PgSession>>,
    /// The end of the idle connection that has worked last.
    last_ended: Mutex<Option<Arc<OnceLock<Instant>>>>,
}

impl SessionPool {
    /// Takes an open connection that belongs to the current runtime. `None`: there is none.
    pub fn take(&self) -> Option<PgSession> {
        let mut idle = self.idle.lock();
        idle.retain(|session| !session.is_closed());
        let here = Handle::current().id();
        let own = idle.iter().position(|session| session.home == here)?;
        Some(idle.swap_remove(own))
    }

    /// Returns a working connection to the pool.
    pub fn put_back(&self, session: PgSession) {
        let mut idle = self.idle.lock();
        if !session.is_closed() && idle.iter().all(|other| other.home != session.home) {
            *self.last_ended.lock() = Some(Arc::clone(&session.ended));
            idle.push(session);
        }
    }

    /// When the server closed the connection that has worked last. After a crash, it closes all at once.
    pub fn lost_since(&self) -> Option<Instant> {
        self.last_ended.lock().as_ref()?.get().copied()
    }

    /// Closes all idle connections.
    pub fn clear(&self) {
        drop(self.drain());
    }

    /// Removes all idle connections. The caller closes them by dropping them.
    pub fn drain(&self) -> Vec<PgSession> {
        std::mem::take(&mut *self.idle.lock())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use pgherd_config::{Credentials, Secret};

    /// Whether a server that asks for the password in clear text gets it.
    async fn reveals_password(never_in_clear: bool) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = tokio::spawn(async move {
            let (mut stream, mut received) = (listener.accept().await.unwrap().0, vec![0; 4096]);
            assert!(stream.read(&mut received).await.unwrap() > 0);
            // In two parts, as they may arrive.
            stream.write_all(b"R\0\0\0").await.unwrap();
            stream.write_all(b"\x08\0\0\0\x03").await.unwrap();
            let length = stream.read(&mut received).await.unwrap_or(0);
            String::from_utf8_lossy(&received[..length]).contains("hidden")
        });
        let options = [("sslmode".to_owned(), "disable".to_owned())].into();
        let credentials = Credentials { username: Some("a".into()), password: Some(Secret::new("hidden")), options };
        let host = Some("127.0.0.1".to_owned());
        let params = ConnParams { host, port: Some(port), credentials, never_in_clear, ..ConnParams::default() };
        assert!(open(&params, "test", CONNECT_LIMIT).await.is_err());
        server.await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_host_does_not_use_up_the_time_of_the_others() {
        // For each host: after how many milliseconds it answers, and whether it accepts the connection.
        let (lost, refuses, accepts) = ((3000, false), (10, false), (10, true));
        for (hosts, expected, within_ms) in [
            (vec![], Err(None), 0),
            (vec![accepts, accepts], Ok(0), 10),
            (vec![refuses, accepts], Ok(1), 20),
            (vec![lost, accepts], Ok(1), 1000),
            (vec![lost, lost, accepts], Ok(2), 2000),
            (vec![lost, refuses, accepts], Ok(2), 1000),
            (vec![(2500, true), refuses], Ok(0), 2500),
            (vec![lost, refuses], Err(Some(1)), 3000),
        ] {
            let attempts = hosts.iter().enumerate().map(async |(i, (ms, accepts))| {
                tokio::time::sleep(Duration::from_millis(*ms)).await;
                if *accepts { Ok(i) } else { Err(i) }
            });
            let began = tokio::time::Instant::now();
            assert_eq!(first_success(attempts.collect()).await, expected, "{hosts:?}");
            assert!(began.elapsed() <= Duration::from_millis(within_ms), "{hosts:?}");
        }
    }

    #[tokio::test]
    async fn a_server_at_a_members_address_cannot_ask_for_the_password() {
        assert!(reveals_password(false).await);
        assert!(!reveals_password(true).await);
    }
}
