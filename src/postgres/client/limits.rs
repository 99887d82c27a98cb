//! The settings with which a role or a database limits its sessions, or changes what their statements and values mean.
//! The owner of a database may set all of them, so none applies to pgherd's work. Every session, and every program that
//! opens one, gets its values from here.

use tokio_postgres::{Client, Error};

/// The options of every login: names mean PostgreSQL's own objects, the role stays that of the login, and no library
/// is loaded. Unless `pg_temp` is named, it is searched first.
pub(super) const AT_LOGIN: &str = "-c search_path=pg_catalog,pg_temp -c role=none -c local_preload_libraries=";

/// A setting, its neutral value, and the first version that has it.
type Neutral = (&'static str, &'static str, u32);

/// For every session. Those that would end it come first.
const ALWAYS: [Neutral; 10] = [
    ("transaction_timeout", "0", 170_000),
    ("idle_session_timeout", "0", 140_000),
    ("idle_in_transaction_session_timeout", "0", 0),
    ("exit_on_error", "off", 0),
    ("lock_timeout", "0", 0),
    // A standby refuses serializable transactions.
    ("default_transaction_isolation", "read committed", 0),
    ("array_nulls", "on", 0),
    ("transform_null_equals", "off", 0),
    ("standard_conforming_strings", "on", 0),
    ("quote_all_identifiers", "off", 0),
];

/// For a session that writes or works for long. The others have a short time limit, and see whether clients may write.
const FOR_WORK: [Neutral; 2] = [("statement_timeout", "0", 0), ("default_transaction_read_only", "off", 0)];

/// The limit that only a superuser may lift. Building an index needs temporary files.
pub(crate) const UNLIMITED_FILES: &str = "temp_file_limit=-1";

/// Lifts the remaining limits of an open session, so that it can write or work for long.
pub async fn lift(client: &Client) -> Result<(), Error> {
    client.batch_execute(&statements(&FOR_WORK, 0)).await
}

/// The statements with which every session begins. As options of the login, an older server would refuse some.
pub(super) fn lifting_at_login(server_version: &str) -> String {
    let major = server_version.split(|c: char| !c.is_ascii_digit()).next().and_then(|it| it.parse::<u16>().ok());
    statements(&ALWAYS, u32::from(major.unwrap_or(0)) * 10_000)
}

fn statements(settings: &[Neutral], version: u32) -> String {
    let known = settings.iter().filter(|(_, _, since)| *since <= version);
    known.map(|(name, value, _)| format!("SET {name} = '{value}';")).collect()
}

/// Returns all of these settings as `PGOPTIONS`, for a server with this version number. `None`: for any server.
pub fn lifting_options(version: Option<u32>) -> String {
    let known = ALWAYS.iter().chain(&FOR_WORK).filter(|(_, _, since)| *since <= version.unwrap_or(0));
    let options = known.map(|(name, value, _)| format!(" -c {name}={}", value.replace(' ', "\\ ")));
    format!("{AT_LOGIN}{}", String::from_iter(options))
}

/// The statement that lifts what the [`lifting_options`] for any server leave out.
pub fn lifting_of_newer_versions() -> String {
    let newer = ALWAYS.iter().filter(|(_, _, since)| *since > 0);
    format!(
        "SELECT set_config(name, value, false) FROM (VALUES {}) AS newer (name, value) \
         WHERE current_setting(name, true) IS NOT NULL",
        Vec::from_iter(newer.map(|(name, value, _)| format!("('{name}', '{value}')"))).join(", ")
    )
}
