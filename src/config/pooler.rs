//! The addresses of PgBouncers, in the dynamic configuration and on the command line.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::address::{join_host_port, split_host_port};

/// PgBouncer's default port.
const DEFAULT_PORT: u16 = 6432;

/// Why a text is not the address of a PgBouncer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidPooler {
    /// The reason.
    pub why: &'static str,
    /// What to do.
    pub next: &'static str,
}

/// The setting `poolers` of the dynamic configuration. Patroni ignores it.
pub fn configured_poolers(document: &Map<String, Value>) -> Vec<String> {
    let list = document.get("poolers").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// One PgBouncer, and the databases to pause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pooler {
    /// The user of its console; by default libpq's.
    pub user: Option<String>,
    /// Its host.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// Names of databases in its configuration. Empty on the command line: all.
    pub databases: Vec<String>,
    /// Its `query_wait_timeout` during the pause and after it, in seconds, if its own would end the clients' wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_timeouts: Option<[String; 2]>,
}

impl std::fmt::Display for Pooler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PgBouncer at {}", join_host_port(&self.host, self.port))
    }
}

impl Pooler {
    /// Reads `[USER@]HOST[:PORT][/DATABASE]`, also with `postgres://` before it. Other users of the host can read the
    /// command line, so a password is refused.
    ///
    /// # Errors
    ///
    /// The text contains a password, or is not the address of one PgBouncer.
    pub fn parse(text: &str) -> Result<Self, InvalidPooler> {
        let wrong = |why, next| Err(InvalidPooler { why, next });
        let text = text.split_once("://").map_or(text, |(_, rest)| rest);
        let (user, text) = text.rsplit_once('@').map_or((None, text), |(user, rest)| (Some(user), rest));
        if user.is_some_and(|user| user.contains(':')) {
            return wrong("it contains a password, which others could read", "use PGPASSWORD or ~/.pgpass");
        }
        let (address, database) = text.split_once('/').unwrap_or((text, ""));
        match split_host_port(address, DEFAULT_PORT) {
            Some((host, port)) if !host.contains(',') => Ok(Self {
                user: user.filter(|user| !user.is_empty()).map(str::to_owned),
                host,
                port,
                databases: Some(database.to_owned()).filter(|name| !name.is_empty()).into_iter().collect(),
                wait_timeouts: None,
            }),
            _ => wrong("it does not name one PgBouncer", "write it as [USER@]HOST[:PORT][/DATABASE]"),
        }
    }
}
