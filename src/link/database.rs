//! A connection to the primary of one side, which is opened again after every error.

use std::cell::Cell;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::error::LinkError;
use pgherd_answers::exit::Exit;
use pgherd_cluster::link::APPLICATION;
use pgherd_postgres::client::libpq::PgEnvironment;
use pgherd_sql::login::{self, DatabaseLogin, LoginArgs};
use pgherd_sql::{QUIET_SESSION, QueryConnection, SqlError, SqlOutput};

/// Beyond those of every guarded session. They make both sides print equal values alike.
pub(super) const OPTIONS: &str = "-c row_security=off -c synchronous_commit=on -c lock_timeout=20s -c jit=off \
    -c xmloption=content -c datestyle=ISO,YMD -c intervalstyle=postgres -c timezone=UTC -c extra_float_digits=3 \
    -c bytea_output=hex -c lc_monetary=C -c tcp_keepalives_idle=10 -c tcp_keepalives_interval=3 -c tcp_keepalives_count=3";

/// The settings that not every version or role has. With `replica`, no ordinary trigger or event trigger fires.
const SESSION: &str = "SELECT set_config(name, value, false) FROM pg_settings JOIN (VALUES \
      ('client_connection_check_interval', '1000'), \
      ('session_replication_role', 'replica'), ('event_triggers', 'off')) wanted (name, value) USING (name) \
    WHERE context = 'user' OR current_setting('is_superuser')::bool; \
    SELECT json_build_object('version', current_setting('server_version_num')::int, \
      'is_superuser', current_setting('is_superuser')::bool)::text WHERE NOT pg_is_in_recovery()";

/// Time limit of a statement whose work does not grow with the data. A commit may wait for a standby.
const LIMIT: Duration = Duration::from_secs(60);

/// SQLSTATE `too_many_connections`.
const CLOSED: &str = "53300";

/// SQLSTATE `invalid_parameter_value`.
const NO_LOCALE: &str = "22023";

/// Uses the collations of all columns, and names the extensions that are not installed.
const NEEDS: &str = "SELECT pgherd_link.run(format('SELECT lower(%L COLLATE %s)', 'A', attcollation::regcollation)) \
      FROM pg_attribute WHERE attcollation <> 0 AND NOT attisdropped GROUP BY attcollation; \
    SELECT format('extension %I is missing', extname) FROM pg_extension \
      WHERE extname NOT IN (SELECT name FROM pg_available_extensions)";

/// Where a database is, and how to log in. It contains a password.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct DatabaseAddress {
    /// The name of the side in messages.
    pub(super) label: String,
    /// All servers that may be the primary, the likeliest first.
    pub(super) servers: Vec<(String, u16)>,
    pub(super) dbname: String,
    /// libpq's variables.
    pub(super) environment: PgEnvironment,
}

/// What the last login has found.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(super) struct ServerFacts {
    pub(super) version: u32,
    pub(super) is_superuser: bool,
    /// An index of [`DatabaseAddress::servers`].
    #[serde(skip)]
    pub(super) server: usize,
}

pub(super) struct LinkDatabase {
    pub(super) address: DatabaseAddress,
    /// Empty while a statement runs, so that an abandoned one leaves no connection in an unknown state.
    idle: Cell<Option<QueryConnection>>,
    facts: Cell<Option<ServerFacts>>,
}

/// Puts SQL in the places of `$1` to `$9`, and removes the lines with comments.
pub(super) fn filled(template: &str, values: &[&str]) -> String {
    let code = Vec::from_iter(template.lines().filter(|line| !line.trim_start().starts_with("--"))).join("\n");
    let mut parts = code.split('$');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| {
        let index = part.get(..1).and_then(|digit| digit.parse::<usize>().ok()?.checked_sub(1));
        match index.and_then(|index| values.get(index)) {
            Some(value) => text + value + &part[1..],
            None => text + "$" + part,
        }
    })
}

/// A constant of the type `text[]`.
pub(super) fn text_array(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    format!("ARRAY[{}]::text[]", listed(texts.into_iter().map(|text| escape_literal(text.as_ref()))))
}

/// A string constant with JSON.
pub(super) fn json_literal(value: &impl Serialize) -> String {
    escape_literal(&serde_json::json!(value).to_string())
}

pub(super) fn listed(items: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(items).join(", ")
}

fn first_column(mut outputs: Vec<SqlOutput>) -> Vec<String> {
    while let Some(output) = outputs.pop() {
        if let SqlOutput::Rows { rows, .. } = output {
            return rows.iter().filter_map(|row| Some(row.first()?.str())).collect();
        }
    }
    Vec::new()
}

impl LinkDatabase {
    /// The first statement connects.
    pub(super) fn new(address: DatabaseAddress) -> Self {
        Self { address, idle: Cell::new(None), facts: Cell::new(None) }
    }

    /// Another connection to the same servers.
    pub(super) fn beside(&self, dbname: &str) -> Self {
        let mut address = DatabaseAddress { dbname: dbname.to_owned(), ..self.address.clone() };
        address.servers.rotate_left(self.facts.get().unwrap_or_default().server);
        Self::new(address)
    }

    /// Another connection to the same database.
    pub(super) fn second(&self) -> Self {
        self.beside(&self.address.dbname)
    }

    pub(super) fn label(&self) -> &str {
        &self.address.label
    }

    pub(super) fn disconnect(&self) {
        self.idle.take();
    }

    pub(super) async fn facts(&self) -> Result<ServerFacts, LinkError> {
        if self.facts.get().is_none() {
            self.idle.set(Some(self.connect().await?));
        }
        Ok(self.facts.get().unwrap_or_default())
    }

    fn login(&self, host: &str, port: u16) -> Result<DatabaseLogin, LinkError> {
        let DatabaseAddress { dbname, environment, .. } = &self.address;
        let given = LoginArgs { database: Some(dbname.clone()), ..LoginArgs::default() };
        let login = login::login(host, port, &given, environment);
        let mut login = login.map_err(|error| LinkError::usage(error.problem).next(error.hint))?;
        let parameters = [("database", dbname.as_str()), ("application_name", APPLICATION)];
        login.parameters = parameters.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        login.target.address = None;
        Ok(login)
    }

    /// The first server that lacks a locale or an extension of the database, and what it says. WAL carries neither.
    pub(super) async fn unfit_server(&self) -> Result<Option<String>, LinkError> {
        for (host, port) in &self.address.servers {
            let login = self.login(host, *port)?;
            let asked =
                timeout(LIMIT, async { QueryConnection::open_guarded(&login, OPTIONS).await?.run(NEEDS).await });
            let lack = match Box::pin(asked).await {
                Ok(Ok(outputs)) => first_column(outputs).pop(),
                Ok(Err(SqlError::Server(error))) if error.code == NO_LOCALE => Some(error.message),
                Ok(Err(SqlError::Connection { code: Some(code), .. })) if code == NO_LOCALE => {
                    Some("the locale of the database is missing".to_owned())
                }
                // A server that is down, or has not replayed the database yet, shows nothing.
                Ok(Err(_)) | Err(_) => None,
            };
            if let Some(lack) = lack {
                return Ok(Some(format!("on {host}:{port}, {lack}")));
            }
        }
        Ok(None)
    }

    async fn connect(&self) -> Result<QueryConnection, LinkError> {
        let DatabaseAddress { label, servers, dbname, .. } = &self.address;
        let (mut causes, mut exit) = (Vec::new(), Exit::Unreachable);
        let first = self.facts.get().unwrap_or_default().server;
        for (server, (host, port)) in servers.iter().enumerate().cycle().skip(first).take(servers.len()) {
            let mut login = self.login(host, *port)?;
            let mut opened = QueryConnection::open_guarded(&login, OPTIONS).await;
            // The limit of a closed database does not apply to replication connections, which can run SQL, too.
            if matches!(&opened, Err(SqlError::Connection { code: Some(code), .. }) if code == CLOSED) {
                login.parameters.push(("replication".to_owned(), "database".to_owned()));
                opened = QueryConnection::open_guarded(&login, OPTIONS).await.or(opened);
            }
            match opened {
                Ok(mut connection) => {
                    let found = self.answer(&mut connection, SESSION, LIMIT).await?;
                    if let Some(facts) = self.parsed::<ServerFacts>(&found)?.pop() {
                        self.facts.set(Some(ServerFacts { server, ..facts }));
                        return Ok(connection);
                    }
                    causes.push(format!("{host}:{port} is a standby"));
                }
                Err(error) => {
                    if let SqlError::Connection { code: Some(code), .. } = &error {
                        let known = [("28", Exit::Denied), ("42501", Exit::Denied), ("3D", Exit::NotFound)];
                        exit = known.into_iter().find(|(class, _)| code.starts_with(class)).map_or(exit, |it| it.1);
                    }
                    causes.extend(login.warning.into_iter().chain([error.into_message()]));
                }
            }
        }
        let error = LinkError::new(format!("cannot log in to database {dbname} of {label}")).because(causes.join("\n"));
        Err(error.with_exit(exit).next("check that its primary runs, and the address, the role and the password"))
    }

    async fn answer(&self, on: &mut QueryConnection, sql: &str, limit: Duration) -> Result<Vec<String>, LinkError> {
        let late = |_| Err(SqlError::Lost(format!("no answer within {} s", limit.as_secs())));
        timeout(limit, on.run(sql)).await.unwrap_or_else(late).map(first_column).map_err(|error| match error {
            SqlError::Server(error) => {
                let cause = Vec::from_iter([Some(error.message), error.detail].into_iter().flatten()).join(": ");
                LinkError::new(format!("a statement has failed on {}", self.label()))
                    .because(cause)
                    .next("repeat the command when that cause is gone")
            }
            SqlError::Connection { message, .. } | SqlError::Lost(message) => {
                let error = LinkError::new(format!("the connection to {} is lost", self.label())).because(message);
                error.with_exit(Exit::Unknown).next("repeat the command")
            }
        })
    }

    async fn within(&self, limit: Duration, sql: &str) -> Result<Vec<String>, LinkError> {
        let mut connection = match self.idle.take() {
            Some(connection) => connection,
            None => Box::pin(self.connect()).await?,
        };
        let found = Box::pin(self.answer(&mut connection, sql, limit)).await?;
        self.idle.set(Some(connection));
        Ok(found)
    }

    /// Runs statements in one transaction.
    pub(super) async fn run(&self, sql: &str) -> Result<(), LinkError> {
        self.texts(sql).await.map(drop)
    }

    /// The first column of the last query, which must be text.
    pub(super) async fn texts(&self, sql: &str) -> Result<Vec<String>, LinkError> {
        self.within(LIMIT, sql).await
    }

    /// The same without a time limit.
    pub(super) async fn slowly(&self, sql: &str) -> Result<Vec<String>, LinkError> {
        self.within(Duration::MAX, sql).await
    }

    /// Reads texts of this server as JSON.
    pub(super) fn parsed<T: DeserializeOwned>(&self, texts: &[String]) -> Result<Vec<T>, LinkError> {
        let unreadable = |why| LinkError::new(format!("cannot read an answer of {}", self.label())).because(why);
        texts.iter().map(|text| serde_json::from_str(text).map_err(unreadable)).collect()
    }

    /// The rows of a query, by the names of its columns.
    pub(super) async fn rows<T: DeserializeOwned>(&self, query: &str) -> Result<Vec<T>, LinkError> {
        self.parsed(&self.texts(&format!("SELECT to_json(found)::text FROM ({query}) found")).await?)
    }

    /// The value of an expression, or of a query for one value.
    pub(super) async fn value<T: DeserializeOwned>(&self, expression: &str) -> Result<T, LinkError> {
        let texts = self.texts(&format!("SELECT coalesce(to_json(({expression}))::text, 'null')")).await?;
        self.parsed(&texts)?.pop().ok_or_else(|| LinkError::new(format!("{} has returned no row", self.label())))
    }

    /// Whether a query has a row.
    pub(super) async fn has(&self, query: &str) -> Result<bool, LinkError> {
        self.value(&format!("EXISTS ({query})")).await
    }

    /// Runs DDL that names no function or operator. Only a superuser can switch event triggers off, and these may rely
    /// on the usual search path.
    pub(super) async fn define(&self, sql: &str) -> Result<(), LinkError> {
        let path = if self.facts().await?.is_superuser { "" } else { "SET LOCAL search_path = pg_catalog, public;" };
        self.run(&format!("{path}{sql}")).await
    }

    /// Runs DDL that contains a password. Another role than a superuser cannot switch the log off. So the password is
    /// in a query that cannot fail, and neither in a DDL statement nor in the context of an error.
    pub(super) async fn define_quietly(&self, sql: &str) -> Result<(), LinkError> {
        let quiet = self.second();
        if quiet.facts().await?.is_superuser {
            quiet.run(&QUIET_SESSION.join("; ")).await?;
        }
        quiet.run(&format!("SELECT set_config('pgherd.statement', {}, false)", escape_literal(sql))).await?;
        let execute = "DO $$ DECLARE detail text; BEGIN SET LOCAL client_min_messages = error; \
            EXECUTE pg_catalog.current_setting('pgherd.statement'); EXCEPTION WHEN OTHERS OR query_canceled THEN \
            GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL; RAISE '% %', SQLERRM, detail; END $$";
        quiet.define(execute).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_not_taken_for_a_placeholder_and_ends_no_comment() {
        assert_eq!(
            filled("-- $1\nSELECT $1, $2, $$a$$, '$', $ä", &["'$2\n'", "2"]),
            "SELECT '$2\n', 2, $$a$$, '$', $ä"
        );
    }
}
