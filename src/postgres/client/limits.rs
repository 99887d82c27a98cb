//! The settings with which a role or a database limits its sessions, or changes what their statements and values mean.
//! None of them applies to the agent's work.

use tokio_postgres::{Client, Error};

/// Each setting, its neutral value, and the first version that has it. Every user may set them.
const UNLIMITED: [(&str, &str, u32); 12] = [
    ("statement_timeout", "0", 0),
    ("lock_timeout", "0", 0),
    ("idle_in_transaction_session_timeout", "0", 0),
    ("idle_session_timeout", "0", 140_000),
    ("transaction_timeout", "0", 170_000),
    ("default_transaction_read_only", "off", 0),
    ("default_transaction_isolation", "read committed", 0),
    ("exit_on_error", "off", 0),
    ("array_nulls", "on", 0),
    ("transform_null_equals", "off", 0),
    ("standard_conforming_strings", "on", 0),
    ("quote_all_identifiers", "off", 0),
];

/// The limit that only a superuser may lift. Building an index needs temporary files.
pub(crate) const UNLIMITED_FILES: &str = "temp_file_limit=-1";

/// Lifts the limits of a session that writes or works for long. A session that reads the server's settings keeps them,
/// because its own values would hide those.
pub async fn lift(client: &Client) -> Result<(), Error> {
    let values = UNLIMITED.map(|(name, value, _)| format!("('{name}', '{value}')")).join(", ");
    // A standby refuses serializable transactions.
    let statements = format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT pg_catalog.set_config(name, value, false) \
         FROM (VALUES {values}) AS s (name, value) WHERE pg_catalog.current_setting(name, true) IS NOT NULL; COMMIT"
    );
    client.batch_execute(&statements).await
}

/// The statements that lift the limits of newer versions, which end a whole session. Every session runs them. They
/// cannot be options of every login, because an older server would refuse those.
pub(super) fn lifting_at_login(server_version: &str) -> String {
    let major = server_version.split(|c: char| !c.is_ascii_digit()).next().and_then(|it| it.parse::<u16>().ok());
    let is_known = |since: u32| (1..=u32::from(major.unwrap_or(0)) * 10_000).contains(&since);
    let known = UNLIMITED.iter().rev().filter(|(_, _, since)| is_known(*since));
    known.map(|(name, value, _)| format!("SET {name} = {value};")).collect()
}

/// Returns the `PGOPTIONS` that lift the limits for a program that connects to a server of this major version.
pub(crate) fn lifting_options(major: Option<u32>) -> String {
    let known = UNLIMITED.iter().filter(|(_, _, since)| *since <= major.unwrap_or(0));
    let options = known.map(|(name, value, _)| format!(" -c {name}={}", value.replace(' ', "\\ ")));
    format!("-c role=none{}", String::from_iter(options))
}
