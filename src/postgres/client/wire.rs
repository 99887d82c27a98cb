//! A client for PostgreSQL's frontend/backend protocol: connects, negotiates TLS, authenticates, and sends and receives
//! messages.
//!
//! The ordinary client library cannot open a replication connection, and does not show everything that `pgherdctl
//! query` prints (column types, command tags). This client trusts no server: an invalid message is an error, never a
//! panic. Callers must set their own time limits.

use std::pin::Pin;
use std::task::{Context, Waker};

use bytes::BytesMut;
use postgres_protocol::authentication;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256};
use postgres_protocol::message::backend::{
    DataRowBody, ErrorResponseBody, Header, Message, ParameterStatusBody, SaslMechanisms,
};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_postgres::fallible_iterator::FallibleIterator;

use pgherd_config::{Keepalive, Secret};

use super::auth_methods::{AuthMethod, AuthMethods};
use super::libpq::{self, Keywords, PasswordFile, PgEnvironment};
use super::pgpass::ConnParams;
use super::tls::Tls;
use crate::PgError;
use stream::{CLEARTEXT_REFUSED, ServerStream, Transport};

pub mod stream;

/// The maximum length of a message in bytes, unless the caller allows more.
const MESSAGE_LIMIT: i32 = 16 << 20;

/// A server, and the user and security settings for the connection.
#[derive(Clone, Debug, Default)]
pub struct ConnectionTarget {
    /// Host names or addresses, separated by commas and tried in order. A directory means the Unix socket in it.
    pub host: String,
    /// `hostaddr`: the address to connect to instead of resolving the host name.
    pub address: Option<String>,
    /// The port.
    pub port: u16,
    /// The user.
    pub user: String,
    /// The password, if one was given.
    pub password: Option<Secret>,
    /// Where to look up the password otherwise.
    pub password_file: Option<PasswordFile>,
    /// TLS settings. Never used on a Unix socket.
    pub tls: Tls,
    /// Whether authentication is bound to the TLS connection.
    pub binding: ChannelBindingMode,
    /// After what time an unresponsive connection is closed.
    pub keepalive: Keepalive,
    /// Refuse a server that asks for the password in clear text.
    pub never_in_clear: bool,
    /// The methods of authentication that this client accepts.
    pub methods: AuthMethods,
    /// Refuse a server that does not belong to this user of the operating system.
    pub owner: Option<u32>,
}

/// `channel_binding`: whether the proof of the password is valid for this TLS connection only, so that an attacker in
/// between cannot forward it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChannelBindingMode {
    /// Never.
    Disable,
    /// If the server supports it.
    #[default]
    Prefer,
    /// Refuse servers that do not use it.
    Require,
}

impl ChannelBindingMode {
    /// Reads the keyword `channel_binding`.
    pub fn of(keywords: &Keywords) -> Self {
        match keywords.get("channel_binding").map(String::as_str) {
            Some("disable") => Self::Disable,
            Some("require") => Self::Require,
            _ => Self::Prefer,
        }
    }
}

impl ConnectionTarget {
    /// Uses the same server and user as a program with these parameters.
    pub fn new(params: &ConnParams) -> Result<Self, PgError> {
        Self::with_environment(params, libpq::agent_environment())
    }

    /// Like [`ConnectionTarget::new`], with these environment variables. They do not
    /// change the host or port.
    pub fn with_environment(params: &ConnParams, environment: &PgEnvironment) -> Result<Self, PgError> {
        let credentials = &params.credentials;
        let mut keywords = credentials.options.clone();
        let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        keywords.extend(given(&credentials.username).map(|user| ("user".to_owned(), user)));
        keywords.extend(credentials.password.as_ref().map(|word| ("password".to_owned(), word.reveal().to_owned())));
        let keywords = libpq::complete(keywords, environment)?;
        if keywords.get("require_auth").is_some_and(|methods| !methods.is_empty()) {
            let text = "require_auth is set, which the agent's own connections do not have";
            return Err(PgError::Refused(format!("{text}; let postgresql.pg_hba of all members require the method")));
        }
        let user = keywords.get("user").cloned().or_else(libpq::os_user_name).unwrap_or_default();
        let database = params.dbname.as_deref().unwrap_or("postgres");
        Ok(Self {
            host: params.host.clone().unwrap_or_default(),
            address: params.address.clone(),
            port: params.port.unwrap_or(5432),
            password: keywords.get("password").filter(|word| !word.is_empty()).map(Secret::new),
            password_file: PasswordFile::of(&keywords, environment, database, &user),
            user,
            tls: Tls::new(&keywords, libpq::home(environment))?,
            binding: ChannelBindingMode::of(&keywords),
            keepalive: params.keepalive.with_options(&credentials.options),
            never_in_clear: params.never_in_clear,
            methods: AuthMethods::default(),
            owner: params.owner,
        })
    }

    /// One target for each host, with the password for that host.
    pub fn hosts(&self) -> impl Iterator<Item = Self> {
        let hosts = self.host.split(',').filter(|host| !host.is_empty());
        hosts.map(|host| {
            let found = || self.password_file.as_ref()?.look_up(host, self.port).0.map(Secret::new);
            Self { host: host.to_owned(), password: self.password.clone().or_else(found), ..self.clone() }
        })
    }

    /// The transports to try, in order.
    pub fn transports(&self) -> &'static [Transport] {
        Transport::all(self.tls.mode(), &self.host)
    }
}

/// An error message from the server (`ErrorResponse`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerError {
    /// `ERROR` or `FATAL`, in the server's language.
    pub severity: String,
    /// The SQLSTATE code.
    pub code: String,
    /// The primary message.
    pub message: String,
    /// The detail message.
    pub detail: Option<String>,
    /// The hint.
    pub hint: Option<String>,
}

impl ServerError {
    /// Parses the fields. The library's own accessor panics on text that is not UTF-8.
    pub fn read(body: &ErrorResponseBody) -> Self {
        let mut error = Self::default();
        let mut fields = body.fields();
        while let Ok(Some(field)) = fields.next() {
            let value = String::from_utf8_lossy(field.value_bytes()).into_owned();
            match field.type_() {
                b'S' => error.severity = value,
                b'C' => error.code = value,
                b'M' => error.message = value,
                b'D' => error.detail = Some(value),
                b'H' => error.hint = Some(value),
                _ => {}
            }
        }
        error
    }
}

/// Why a connection or a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WireError {
    /// The server returned an error.
    Server(ServerError),
    /// The server asks for a password and none is configured. Contains the user.
    NoPassword(String),
    /// No network connection was possible.
    Unreachable(String),
    /// The TLS handshake failed. The server may accept a connection without TLS.
    Handshake(String),
    /// The connection was lost, or the server sent an invalid or unsupported message.
    Broken(String),
}

impl std::fmt::Display for WireError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Server(c) => write!(f, "{}: {} (SQLSTATE {})", c.severity, c.message, c.code),
            Self::NoPassword(user) => {
                write!(f, "the server asks for the password of \"{user}\" and none is configured")
            }
            Self::Unreachable(text) | Self::Handshake(text) | Self::Broken(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for WireError {}

impl WireError {
    /// Whether a connection with the other transport (with or without TLS) may succeed.
    pub fn allows_other_transport(&self) -> bool {
        match self {
            // `cannot_connect_now`: the server accepts no connections at the moment.
            Self::Server(error) => error.code != "57P03",
            Self::Handshake(_) => true,
            Self::NoPassword(_) | Self::Unreachable(_) | Self::Broken(_) => false,
        }
    }

    /// The message, preceded by the one of the other transport, which was tried before.
    pub(crate) fn with_previous(&self, before: &str) -> String {
        let own = self.to_string();
        if before.is_empty() || before == own { own } else { format!("{before}; then: {own}") }
    }
}

impl From<WireError> for PgError {
    fn from(error: WireError) -> Self {
        Self::Query(error.to_string())
    }
}

pub(crate) fn broken(what: impl std::fmt::Display) -> WireError {
    WireError::Broken(what.to_string())
}

/// The `Terminate` message: its type and its length.
const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// An open connection. Dropping it sends `Terminate`; otherwise the server would log a lost connection as an error.
pub struct WireConnection {
    stream: ServerStream,
    buffer: BytesMut,
    message_limit: i32,
    zone: Option<String>,
    /// The server waits for a password, and would log `Terminate` as a violation of the protocol.
    is_logging_in: bool,
}

impl Drop for WireConnection {
    fn drop(&mut self) {
        // One attempt without waiting. The message fits into the send buffer, unless the connection is broken anyway.
        let mut context = Context::from_waker(Waker::noop());
        if !self.is_logging_in {
            let _ = Pin::new(&mut self.stream).poll_write(&mut context, TERMINATE);
        }
        let _ = Pin::new(&mut self.stream).poll_shutdown(&mut context);
    }
}

impl WireConnection {
    pub(crate) fn over(stream: ServerStream) -> Self {
        Self { stream, buffer: BytesMut::new(), message_limit: MESSAGE_LIMIT, zone: None, is_logging_in: false }
    }

    /// Connects with one transport, and authenticates. The target must have exactly one host. `parameters` are sent in
    /// addition to the user.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be reached, rejects the connection, or sends an invalid message.
    pub async fn connect(
        target: &ConnectionTarget,
        transport: Transport,
        parameters: &[(&str, &str)],
    ) -> Result<Self, WireError> {
        let mut wire = Self::over(ServerStream::open(&target.host, target, transport).await?);
        wire.start(target, parameters).await?;
        Ok(wire)
    }

    /// Removes the limit on the length of messages.
    pub fn without_message_limit(mut self) -> Self {
        self.message_limit = i32::MAX;
        self
    }

    /// The time zone of the session, as reported by the server.
    pub fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Sends the startup message and authenticates. Returns at the first `ReadyForQuery`.
    pub(crate) async fn start(
        &mut self,
        target: &ConnectionTarget,
        parameters: &[(&str, &str)],
    ) -> Result<(), WireError> {
        let mut out = BytesMut::new();
        let own = [("user", target.user.as_str()), ("client_encoding", "UTF8")];
        frontend::startup_message(own.into_iter().chain(parameters.iter().copied()), &mut out).map_err(broken)?;
        self.send(&out).await?;
        self.is_logging_in = true;
        self.authenticate(target).await?;
        self.is_logging_in = false;
        loop {
            match self.next().await? {
                Message::ReadyForQuery(_) => return Ok(()),
                Message::BackendKeyData(_) => {}
                Message::ErrorResponse(body) => return Err(WireError::Server(ServerError::read(&body))),
                _ => return Err(broken("the server sent an unexpected message after authentication")),
            }
        }
    }

    async fn authenticate(&mut self, target: &ConnectionTarget) -> Result<(), WireError> {
        let mut out = BytesMut::new();
        let check_unbound = || match target.binding {
            ChannelBindingMode::Require => {
                Err(broken("channel binding required, but the server lets us in without it"))
            }
            ChannelBindingMode::Disable | ChannelBindingMode::Prefer => Ok(()),
        };
        let check = |method: AuthMethod| target.methods.check(method).map_err(broken);
        match self.next().await? {
            Message::AuthenticationOk => {
                check(AuthMethod::None)?;
                return check_unbound();
            }
            Message::AuthenticationCleartextPassword if target.never_in_clear => return Err(broken(CLEARTEXT_REFUSED)),
            Message::AuthenticationCleartextPassword => {
                check(AuthMethod::Password)?;
                check_unbound()?;
                frontend::password_message(password(target)?, &mut out).map_err(broken)?;
            }
            Message::AuthenticationMd5Password(body) => {
                check(AuthMethod::Md5)?;
                check_unbound()?;
                let hash = authentication::md5_hash(target.user.as_bytes(), password(target)?, body.salt());
                frontend::password_message(hash.as_bytes(), &mut out).map_err(broken)?;
            }
            Message::AuthenticationSasl(body) => {
                check(AuthMethod::Scram)?;
                let is_offered = offers_binding(body.mechanisms())?;
                let has_digest = self.stream.end_point().is_some() || !self.stream.is_encrypted();
                if is_offered && !has_digest && target.binding != ChannelBindingMode::Disable {
                    // libpq fails here too, and so does the server's own replication.
                    let text = "the server's certificate is signed in a way that no password can be bound to; use \
                                channel_binding=disable, or a certificate signed by RSA or ECDSA";
                    return Err(broken(text));
                }
                let own = self.stream.end_point().filter(|_| target.binding != ChannelBindingMode::Disable);
                let (mechanism, binding) = match own {
                    Some(end_point) if is_offered => {
                        (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(end_point.to_vec()))
                    }
                    Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
                    None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
                };
                if mechanism == SCRAM_SHA_256 {
                    check_unbound()?;
                }
                self.scram(mechanism, ScramSha256::new(password(target)?, binding)).await?;
            }
            Message::ErrorResponse(body) => return Err(WireError::Server(ServerError::read(&body))),
            Message::AuthenticationGss | Message::AuthenticationSspi | Message::AuthenticationKerberosV5 => {
                return Err(broken(
                    "the server asks for GSSAPI or Kerberos, which pgherd's own connections do not have",
                ));
            }
            _ => return Err(broken("the server asks for an authentication method that is not supported here")),
        }
        if !out.is_empty() {
            self.send(&out).await?;
        }
        match self.next().await? {
            Message::AuthenticationOk => Ok(()),
            Message::ErrorResponse(body) => Err(WireError::Server(ServerError::read(&body))),
            _ => Err(broken("the server sent an unexpected message during authentication")),
        }
    }

    /// Authenticates by SCRAM (RFC 5802), in which both sides prove that they know the password.
    async fn scram(&mut self, mechanism: &str, mut scram: ScramSha256) -> Result<(), WireError> {
        let mut out = BytesMut::new();
        frontend::sasl_initial_response(mechanism, scram.message(), &mut out).map_err(broken)?;
        self.send(&out).await?;
        match self.next().await? {
            Message::AuthenticationSaslContinue(body) => scram.update(body.data()).map_err(broken)?,
            Message::ErrorResponse(body) => return Err(WireError::Server(ServerError::read(&body))),
            _ => return Err(broken("the server broke off the SCRAM exchange")),
        }
        out.clear();
        frontend::sasl_response(scram.message(), &mut out).map_err(broken)?;
        self.send(&out).await?;
        match self.next().await? {
            Message::AuthenticationSaslFinal(body) => scram.finish(body.data()).map_err(broken),
            Message::ErrorResponse(body) => Err(WireError::Server(ServerError::read(&body))),
            _ => Err(broken("the server did not finish the SCRAM exchange")),
        }
    }

    /// Sends bytes.
    pub async fn send(&mut self, bytes: &[u8]) -> Result<(), WireError> {
        self.stream.write_all(bytes).await.map_err(broken)?;
        self.stream.flush().await.map_err(broken)
    }

    /// Receives the next message. Skips notices, notifications and parameter changes.
    pub async fn next(&mut self) -> Result<Message, WireError> {
        loop {
            if let Some(header) = Header::parse(&self.buffer).map_err(broken)? {
                if header.len() > self.message_limit {
                    return Err(broken(format!("the server announced a message of {} bytes", header.len())));
                }
                match Message::parse(&mut self.buffer).map_err(broken)? {
                    Some(Message::NoticeResponse(_) | Message::NotificationResponse(_)) => continue,
                    Some(Message::ParameterStatus(body)) => {
                        self.record_parameter(&body);
                        continue;
                    }
                    Some(message) => return Ok(message),
                    None => {}
                }
            }
            match self.stream.read_buf(&mut self.buffer).await {
                // A server that was killed has not ended TLS, and rustls explains that to programmers.
                Err(error) if error.kind() != std::io::ErrorKind::UnexpectedEof => return Err(broken(error)),
                Ok(0) | Err(_) => return Err(broken("the server closed the connection")),
                Ok(_) => {}
            }
        }
    }

    fn record_parameter(&mut self, body: &ParameterStatusBody) {
        if let (Ok("TimeZone"), Ok(zone)) = (body.name(), body.value()) {
            self.zone = Some(zone.to_owned());
        }
    }
}

fn password(target: &ConnectionTarget) -> Result<&[u8], WireError> {
    let missing = || WireError::NoPassword(target.user.clone());
    target.password.as_ref().map(|password| password.reveal().as_bytes()).ok_or_else(missing)
}

/// Whether the server offers SCRAM with channel binding. Fails if it does not offer SCRAM at all.
fn offers_binding(mut mechanisms: SaslMechanisms<'_>) -> Result<bool, WireError> {
    let mut offered = Vec::new();
    while let Some(mechanism) = mechanisms.next().map_err(broken)? {
        offered.push(mechanism.to_owned());
    }
    match offered.iter().any(|mechanism| mechanism == SCRAM_SHA_256) {
        true => Ok(offered.iter().any(|mechanism| mechanism == SCRAM_SHA_256_PLUS)),
        false => Err(broken(format!(
            "the server offers only {offered:?} for authentication, none of which is supported here"
        ))),
    }
}

/// The columns of a row as text. `None` is NULL.
pub fn columns(body: &DataRowBody) -> Result<Vec<Option<String>>, WireError> {
    let mut columns = Vec::new();
    let mut ranges = body.ranges();
    while let Some(range) = ranges.next().map_err(broken)? {
        let bytes = range.map(|range| body.buffer().get(range).unwrap_or_default());
        columns.push(bytes.map(|bytes| String::from_utf8_lossy(bytes).into_owned()));
    }
    Ok(columns)
}
