//! Runs SQL for `pgherdctl` and its links: sends the text unchanged and returns all results.

use std::net::IpAddr;
use std::time::Duration;

use postgres_protocol::message::backend::{Message, RowDescriptionBody};
use postgres_protocol::message::frontend;
use tokio::time::timeout;
use tokio_postgres::fallible_iterator::FallibleIterator;

use pgherd_postgres::client::limits;
use pgherd_postgres::client::wire::{ServerError, WireConnection, WireError, columns};

use login::DatabaseLogin;
use pgherd_answers::render::psycopg::Value;

pub mod login;

/// Time limit for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for a superuser. They keep secrets out of the server's log, of `pg_stat_statements`, and of
/// `pg_stat_activity`, which shows the last statement as long as the connection is open. Older servers do not have all
/// settings for samples.
pub const QUIET_SESSION: [&str; 7] = [
    "SET track_activities = off",
    "SET log_statement = 'none'",
    "SET log_min_duration_statement = -1",
    "SET log_min_error_statement = 'panic'",
    "SET pg_stat_statements.track = 'none'",
    "SET auto_explain.log_min_duration = -1",
    "SELECT pg_catalog.set_config(name, CASE name WHEN 'log_min_duration_sample' THEN '-1' ELSE '0' END, false) \
     FROM pg_catalog.pg_settings WHERE name IN ('log_min_duration_sample', 'log_transaction_sample_rate')",
];

/// The result of one statement.
#[derive(Clone, Debug, PartialEq)]
pub enum SqlOutput {
    /// The rows of a query.
    Rows {
        /// Names of the columns.
        columns: Vec<String>,
        /// The values of each row.
        rows: Vec<Vec<Value>>,
    },
    /// The command tag of a statement without rows, such as `INSERT 0 1`; empty for an empty statement.
    Command(String),
    /// A `COPY` from or to the client, which this program does not support.
    Copy,
}

/// Why a statement failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SqlError {
    /// The connection failed.
    Connection {
        /// The message, worded as by libpq.
        message: String,
        /// The SQLSTATE, if a server answered.
        code: Option<String>,
    },
    /// The server reported an error.
    Server(ServerError),
    /// The connection was lost. Contains the message.
    Lost(String),
}

impl SqlError {
    /// The message of the server or of this program.
    pub fn into_message(self) -> String {
        match self {
            Self::Server(server_error) => server_error.message,
            Self::Connection { message, .. } | Self::Lost(message) => message,
        }
    }

    /// The text that patronictl prints: for an error of the server, only its SQLSTATE.
    pub fn as_patronictl(&self) -> String {
        match self {
            Self::Server(server_error) => server_error.code.clone(),
            Self::Connection { message, .. } | Self::Lost(message) => message.replace('\n', " "),
        }
    }
}

/// A connection to one server.
pub struct QueryConnection {
    wire: WireConnection,
}

impl QueryConnection {
    /// Connects for pgherd's own statements, on which the settings of the database and the role then have no effect.
    pub async fn open_guarded(login: &DatabaseLogin, more_options: &str) -> Result<Self, SqlError> {
        let mut login = login.clone();
        let given = String::from_iter(login.parameters.extract_if(.., |(name, _)| name == "options").map(|it| it.1));
        // The last value of a setting counts.
        let options = format!("{given} {} {more_options}", limits::lifting_options(None));
        login.parameters.push(("options".to_owned(), options));
        let mut connection = Self::open(&login).await?;
        let lifted = timeout(CONNECT_TIMEOUT, connection.run(&limits::lifting_of_newer_versions())).await;
        lifted.map_err(|_| SqlError::Lost("no answer after the login".to_owned()))??;
        Ok(connection)
    }

    /// Connects within 5 seconds, for the operator's statements or to a pooler.
    pub async fn open(login: &DatabaseLogin) -> Result<Self, SqlError> {
        let address = server_address(login).await?;
        let parameters: Vec<(&str, &str)> =
            login.parameters.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let mut last = SqlError::Lost(String::new());
        for transport in login.target.transports() {
            match timeout(CONNECT_TIMEOUT, WireConnection::connect(&login.target, *transport, &parameters)).await {
                Ok(Ok(wire)) => return Ok(Self { wire: wire.without_message_limit() }),
                Ok(Err(error)) => {
                    // That `pg_hba.conf` has no rule for the second transport says less than the answer to the first.
                    let has_no_rule = matches!(&error, WireError::Server(refusal) if refusal.code == "28000");
                    if !(has_no_rule
                        && matches!(&last, SqlError::Connection { code: Some(code), .. } if code != "28000"))
                    {
                        last = connection_error(&address, &error);
                    }
                    if !error.allows_other_transport() {
                        break;
                    }
                }
                Err(_) => {
                    return Err(SqlError::Connection { message: "connection timeout expired".to_owned(), code: None });
                }
            }
        }
        Err(last)
    }

    /// Runs one or several statements. After an error, the results of the earlier ones are discarded, because the
    /// server has rolled them back (PostgreSQL manual, "Multiple Statements in a Simple Query").
    pub async fn run(&mut self, text: &str) -> Result<Vec<SqlOutput>, SqlError> {
        let mut out = bytes::BytesMut::new();
        frontend::query(text, &mut out).map_err(|error| SqlError::Lost(error.to_string()))?;
        self.wire.send(&out).await.map_err(lost)?;
        let (mut answers, mut failure) = (Vec::new(), None);
        let (mut heads, mut rows) = (None, Vec::new());
        loop {
            let message = match (self.wire.next().await, failure.take()) {
                (Ok(message), earlier) => {
                    failure = earlier;
                    message
                }
                // The server has reported an error and closed the connection.
                (Err(_), Some(server_error)) => return Err(SqlError::Server(server_error)),
                (Err(error), None) => return Err(lost(error)),
            };
            match message {
                Message::RowDescription(body) => heads = Some(column_types(&body)?),
                Message::DataRow(body) => {
                    let texts = columns(&body).map_err(lost)?;
                    let zone = self.wire.zone().unwrap_or("UTC");
                    let oids = heads.iter().flatten().map(|(_, oid)| *oid);
                    rows.push(oids.zip(&texts).map(|(oid, text)| Value::read(oid, text.as_deref(), zone)).collect());
                }
                Message::CommandComplete(body) => {
                    let tag = body.tag().unwrap_or_default().to_owned();
                    answers.push(match heads.take() {
                        Some(heads) => {
                            let columns = heads.into_iter().map(|(name, _)| name).collect();
                            SqlOutput::Rows { columns, rows: std::mem::take(&mut rows) }
                        }
                        None => SqlOutput::Command(tag),
                    });
                }
                Message::EmptyQueryResponse => answers.push(SqlOutput::Command(String::new())),
                Message::CopyOutResponse(_) => answers.push(SqlOutput::Copy),
                Message::CopyInResponse(_) => {
                    answers.push(SqlOutput::Copy);
                    let mut out = bytes::BytesMut::new();
                    frontend::copy_fail("there is nothing to copy from", &mut out)
                        .map_err(|error| SqlError::Lost(error.to_string()))?;
                    self.wire.send(&out).await.map_err(lost)?;
                }
                Message::ErrorResponse(body) => failure = failure.or(Some(ServerError::read(&body))),
                Message::ReadyForQuery(_) => {
                    return match failure {
                        Some(server_error) if answers.first() != Some(&SqlOutput::Copy) => {
                            Err(SqlError::Server(server_error))
                        }
                        _ => Ok(answers),
                    };
                }
                // The data of a COPY.
                _ => {}
            }
        }
    }

    /// Checks that the server has the state that `target_session_attrs` requires.
    ///
    /// # Errors
    ///
    /// The server is in another state, or the value of `target_session_attrs` is unknown.
    pub async fn check(&mut self, wanted: &str, login: &DatabaseLogin) -> Result<(), SqlError> {
        let is_standby = self.is_in_recovery().await?;
        let why = match wanted {
            "primary" if is_standby => "server is in hot standby mode",
            "standby" if !is_standby => "server is not in hot standby mode",
            "read-write" if is_standby || self.is_read_only().await? => "session is read-only",
            "read-only" if !is_standby && !self.is_read_only().await? => "session is not read-only",
            "primary" | "standby" | "read-write" | "read-only" | "prefer-standby" => return Ok(()),
            other => {
                let message = format!("connection is bad: invalid target_session_attrs value: \"{other}\"");
                return Err(SqlError::Connection { message, code: None });
            }
        };
        let address = server_address(login).await?;
        let message = format!("connection failed: connection to server at {address} failed: {why}");
        Err(SqlError::Connection { message, code: None })
    }

    async fn is_read_only(&mut self) -> Result<bool, SqlError> {
        let answers =
            self.run("SELECT pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool").await?;
        Ok(matches!(answers.first(), Some(SqlOutput::Rows { rows, .. }) if rows == &[vec![Value::Bool(true)]]))
    }

    /// Whether the server is a standby.
    pub async fn is_in_recovery(&mut self) -> Result<bool, SqlError> {
        let answers = self.run("SELECT pg_catalog.pg_is_in_recovery()").await?;
        Ok(!matches!(answers.first(), Some(SqlOutput::Rows { rows, .. }) if rows == &[vec![Value::Bool(false)]]))
    }
}

fn column_types(body: &RowDescriptionBody) -> Result<Vec<(String, u32)>, SqlError> {
    let mut heads = Vec::new();
    let mut fields = body.fields();
    while let Some(field) = fields.next().map_err(|error| SqlError::Lost(error.to_string()))? {
        heads.push((field.name().to_owned(), field.type_oid()));
    }
    Ok(heads)
}

fn lost(error: WireError) -> SqlError {
    SqlError::Lost(match error {
        WireError::Server(server_error) => return SqlError::Server(server_error),
        WireError::Broken(text) if text == "the server closed the connection" => {
            "consuming input failed: server closed the connection unexpectedly\n\tThis probably means the server \
             terminated abnormally\n\tbefore or while processing the request."
                .to_owned()
        }
        error => error.to_string(),
    })
}

/// The server's address as libpq prints it: `"127.0.0.1", port 5432`. A host name is resolved.
async fn server_address(login: &DatabaseLogin) -> Result<String, SqlError> {
    let (host, port) = (login.target.host.as_str(), login.target.port);
    if host.parse::<IpAddr>().is_ok() {
        return Ok(format!("\"{host}\", port {port}"));
    }
    let address = login.target.address.as_deref().unwrap_or(host);
    let found = timeout(CONNECT_TIMEOUT, tokio::net::lookup_host((address, port))).await;
    match found.ok().and_then(Result::ok).and_then(|mut found| found.next()) {
        Some(address) => Ok(format!("\"{}\", port {port}", address.ip())),
        None => {
            let message = format!("failed to resolve host '{host}': [Errno -2] Name or service not known");
            Err(SqlError::Connection { message, code: None })
        }
    }
}

fn connection_error(address: &str, error: &WireError) -> SqlError {
    let (why, code) = match error {
        WireError::Server(server_error) => {
            let more = |name: &str, text: &Option<String>| {
                text.as_ref().map(|text| format!("\n{name}:  {text}")).unwrap_or_default()
            };
            let (detail, hint) = (more("DETAIL", &server_error.detail), more("HINT", &server_error.hint));
            let text = format!("{}:  {}{detail}{hint}", server_error.severity, server_error.message);
            (text, Some(server_error.code.clone()))
        }
        WireError::NoPassword(_) => ("fe_sendauth: no password supplied".to_owned(), Some("28P01".to_owned())),
        WireError::Unreachable(text) => match text.split_once(" (os error") {
            Some((text, _)) => {
                let question = "\n\tIs the server running on that host and accepting TCP/IP connections?";
                (format!("{text}{question}"), None)
            }
            None => (text.clone(), None),
        },
        WireError::Handshake(text) | WireError::Broken(text) => (text.clone(), None),
    };
    SqlError::Connection {
        message: format!("connection failed: connection to server at {address} failed: {why}"),
        code,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_worded_as_by_libpq() {
        let server_error = ServerError {
            severity: "FATAL".to_owned(),
            code: "28000".to_owned(),
            message: "role \"peer\" does not exist".to_owned(),
            ..ServerError::default()
        };
        let trouble = connection_error("\"127.0.0.1\", port 22432", &WireError::Server(server_error.clone()));
        let expected = "connection failed: connection to server at \"127.0.0.1\", port 22432 failed: FATAL:  role \
                        \"peer\" does not exist";
        assert_eq!(trouble.as_patronictl(), expected);
        let refused =
            connection_error("\"h\", port 1", &WireError::Unreachable("Connection refused (os error 111)".into()));
        assert!(refused.as_patronictl().ends_with(
            "failed: Connection refused \tIs the server running on that host \
                                                   and accepting TCP/IP connections?"
        ));
        assert_eq!(SqlError::Server(server_error).as_patronictl(), "28000");
    }
}
