//! Connection strings with which applications survive a failover.
//!
//! A lost host closes no connection, so the client must find out by itself. TCP's keepalives cover the wait for an
//! answer, and TCP's user timeout covers a statement that is not acknowledged. Only libpq has both in its string. The
//! other drivers have limits that would also end long statements, so they need HAProxy.

use pgherd_config::address::join_host_port;

use super::haproxy::HOLD_SECONDS;
use crate::view::RoleFilter;

/// TCP's user timeout for an application, in seconds. It also ends a `COPY` whose server reads nothing for so long.
const APPLICATION_SILENCE: u32 = 5;

/// An unknown program gets this longer user timeout, in seconds, because it may load data as `pg_restore` does.
const GENERAL_SILENCE: u32 = 15;

/// After each closed connection that it finds, the pool waits twice as long. So the first one lets it test all others.
const PSYCOPG_POOL: &str = "with psycopg and psycopg_pool 3.2 or later:
def check(connection):
    try:
        ConnectionPool.check_connection(connection)
    except Exception:
        pool.check()
        raise
pool = ConnectionPool(URI, check=check)";

const ASYNCPG_POOL: &str = r#"it tests no connection, so use this instead of pool.acquire():
@contextlib.asynccontextmanager
async def acquire():
    while True:
        connection = await pool.acquire()
        try:
            try:
                await connection.execute("SELECT 1")
            except Exception:
                with contextlib.suppress(asyncpg.InterfaceError):
                    connection.terminate()
                continue
            yield connection
            return
        finally:
            # A connection that is closed after its COMMIT is no error.
            with contextlib.suppress(Exception):
                await pool.release(connection)"#;

const NODE_POOL: &str = "it tests no connection, so use this instead of pool.connect() and pool.query():
// The caller must release the client.
async function connect() {
  for (;;) {
    const client = await pool.connect();
    try {
      await client.query('SELECT 1');
      return client;
    } catch (error) {
      client.release(error);
    }
  }
}
// Without these, a closed connection ends the process.
const logPoolError = error => console.error(error.message);
pool.on('error', logPoolError);
pool.on('connect', client => client.on('error', logPoolError));";

/// A client library.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[allow(missing_docs, reason = "the names say it all, and a comment would appear in the help")]
pub enum Driver {
    Libpq,
    Psycopg,
    Jdbc,
    #[value(alias = "pg")]
    NodePostgres,
    Asyncpg,
    Pgx,
}

impl Driver {
    /// Why the driver needs HAProxy. `None`: it survives a lost host alone.
    pub fn weakness(self) -> Option<&'static str> {
        match self {
            Self::Libpq | Self::Psycopg => None,
            Self::Jdbc => Some("JDBC hangs when a host is lost"),
            Self::NodePostgres => Some("node-postgres accepts only one host"),
            Self::Asyncpg => Some("asyncpg hangs when a host is lost"),
            Self::Pgx => Some("pgx hangs when a host is lost"),
        }
    }

    /// How its pool replaces a closed connection without an error.
    pub fn pool_advice(self) -> &'static str {
        match self {
            Self::Libpq => {
                "let it test each connection before it lends it, as Django's CONN_HEALTH_CHECKS and SQLAlchemy's \
                 pool_pre_ping do"
            }
            Self::Psycopg => PSYCOPG_POOL,
            Self::Jdbc => "for HikariCP, start Java with -Dcom.zaxxer.hikari.aliveBypassWindowMs=0",
            Self::NodePostgres => NODE_POOL,
            Self::Asyncpg => ASYNCPG_POOL,
            Self::Pgx => "in pgxpool's Config, let BeforeAcquire return conn.Ping(ctx) == nil",
        }
    }
}

/// What a client connects to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Way {
    /// The members, among which the client chooses. Only for drivers without a [`Driver::weakness`].
    Direct(Vec<(String, u16)>),
    /// HAProxy.
    Proxy((String, u16)),
}

/// The contents of a connection string.
#[derive(Clone, Debug)]
pub struct Connection<'a> {
    /// `None`: any program that uses libpq.
    pub driver: Option<Driver>,
    /// The addresses.
    pub way: Way,
    /// The wanted server.
    pub role: RoleFilter,
    /// `None`: the driver's default.
    pub user: Option<&'a str>,
    /// The database.
    pub database: &'a str,
    /// The certificate with which the client verifies the server.
    pub ca_file: Option<&'a str>,
}

/// Whether this role asks for the server that accepts writes.
pub fn wants_writes(role: RoleFilter) -> bool {
    matches!(role, RoleFilter::Leader | RoleFilter::Primary)
}

impl Connection<'_> {
    /// The string.
    pub fn uri(&self) -> String {
        let (addresses, mut parameters) = match &self.way {
            Way::Direct(members) => (members.as_slice(), vec![self.direct_parameters()]),
            Way::Proxy(address) => (std::slice::from_ref(address), self.proxy_parameters()),
        };
        parameters.extend(self.ca_file.map(|file| format!("sslmode=verify-full&sslrootcert={}", encoded(file, "/"))));
        let user = self.user.map(|user| encoded(user, ""));
        let start = if self.driver == Some(Driver::Jdbc) {
            parameters.extend(user.map(|user| format!("user={user}")));
            "jdbc:postgresql://".to_owned()
        } else {
            format!("postgresql://{}", user.map(|user| user + "@").unwrap_or_default())
        };
        let hosts = Vec::from_iter(addresses.iter().map(|(host, port)| join_host_port(host, *port))).join(",");
        let query = if parameters.is_empty() { String::new() } else { format!("?{}", parameters.join("&")) };
        format!("{start}{hosts}/{}{query}", encoded(self.database, ""))
    }

    /// After how many seconds without an acknowledgement a direct connection ends.
    pub fn silence_seconds(&self) -> u32 {
        if self.driver.is_some() { APPLICATION_SILENCE } else { GENERAL_SILENCE }
    }

    fn direct_parameters(&self) -> String {
        let wanted = match self.role {
            RoleFilter::Leader | RoleFilter::Primary => "read-write",
            RoleFilter::StandbyLeader | RoleFilter::Replica | RoleFilter::Standby => "prefer-standby",
            RoleFilter::Any => "any",
        };
        format!(
            "connect_timeout=3&target_session_attrs={wanted}&tcp_user_timeout={}&keepalives_idle=2&keepalives_interval=1",
            self.silence_seconds() * 1000
        )
    }

    /// A driver that checks the role keeps no connection that has reached a standby by mistake.
    fn proxy_parameters(&self) -> Vec<String> {
        let (role, patience) = match self.driver.unwrap_or(Driver::Libpq) {
            Driver::Libpq | Driver::Psycopg | Driver::Asyncpg | Driver::Pgx => {
                (Some("target_session_attrs=read-write"), None)
            }
            // JDBC waits only 5 s for the server's first byte.
            Driver::Jdbc => {
                (Some("targetServerType=primary"), Some(format!("sslResponseTimeout={}", (HOLD_SECONDS + 5) * 1000)))
            }
            Driver::NodePostgres => (None, None),
        };
        role.filter(|_| wants_writes(self.role)).map(str::to_owned).into_iter().chain(patience).collect()
    }
}

/// A text as a part of a URI. The characters of `kept` stay.
fn encoded(text: &str, kept: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c) || kept.contains(c);
    let piece = |byte: u8| if is_plain(byte.into()) { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    text.bytes().map(piece).collect()
}
