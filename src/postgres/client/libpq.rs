//! Adds to a connection what libpq would add: the `PG*` environment variables, a section of the service file, and the
//! password file (PostgreSQL manual, chapter "libpq"). PostgreSQL's programs do this by themselves, and the agent's own
//! connections must behave in the same way.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::auth_methods::AuthMethods;
pub use super::keywords::{ConnInfoError, Keywords};

/// Environment variables by name.
pub type PgEnvironment = BTreeMap<String, String>;

/// Environment variables and their keywords.
const VARIABLES: [(&str, &str); 23] = [
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGPASSFILE", "passfile"),
    ("PGDATABASE", "dbname"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGAPPNAME", "application_name"),
    ("PGOPTIONS", "options"),
    ("PGTZ", "timezone"),
    ("PGDATESTYLE", "datestyle"),
    ("PGGEQO", "geqo"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGSSLMAXPROTOCOLVERSION", "ssl_max_protocol_version"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGTARGETSESSIONATTRS", "target_session_attrs"),
];

/// Other variables that libpq reads.
const OTHER_VARIABLES: [&str; 20] = [
    "PGCLIENTENCODING",
    "PGCONNECT_TIMEOUT",
    "PGGSSDELEGATION",
    "PGGSSLIB",
    "PGHOST",
    "PGKRBSRVNAME",
    "PGLOADBALANCEHOSTS",
    "PGLOCALEDIR",
    "PGMAXPROTOCOLVERSION",
    "PGMINPROTOCOLVERSION",
    "PGPORT",
    "PGREALM",
    "PGREQUIREPEER",
    "PGREQUIRESSL",
    "PGSERVICE",
    "PGSERVICEFILE",
    "PGSSLCOMPRESSION",
    "PGSSLNEGOTIATION",
    "PGSSLSNI",
    "PGSYSCONFDIR",
];

/// Whether libpq reads this environment variable.
pub fn is_variable(name: &str) -> bool {
    OTHER_VARIABLES.contains(&name) || VARIABLES.iter().any(|(variable, _)| *variable == name)
}

/// The environment variable for a keyword that [`complete`] knows.
pub fn variable_of(keyword: &str) -> Option<&'static str> {
    VARIABLES.iter().find(|(_, name)| *name == keyword).map(|(variable, _)| *variable)
}

/// Keywords with a fixed set of values. An empty value is invalid.
const CHOICES: [(&str, &[&str]); 3] = [
    ("sslmode", &["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]),
    ("channel_binding", &["disable", "prefer", "require"]),
    ("gssencmode", &["disable", "prefer", "require"]),
];

/// libpq's default socket directories: Debian's, and PostgreSQL's own.
pub const SOCKETS: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// The environment for the agent's own connections: only `HOME`. The programs that the agent starts do not get libpq's
/// variables either, so that the configuration alone decides how every connection of a member is made.
pub fn agent_environment() -> &'static PgEnvironment {
    static OWN: LazyLock<PgEnvironment> =
        LazyLock::new(|| std::env::var("HOME").into_iter().map(|home| ("HOME".to_owned(), home)).collect());
    &OWN
}

/// The home directory: `HOME`, or the one in the user database.
pub fn home(environment: &PgEnvironment) -> Option<PathBuf> {
    let own = || nix::unistd::User::from_uid(nix::unistd::geteuid()).ok().flatten().map(|user| user.dir);
    environment.get("HOME").filter(|home| !home.is_empty()).map(PathBuf::from).or_else(own)
}

/// The name of the operating system user.
pub fn os_user_name() -> Option<String> {
    nix::unistd::User::from_uid(nix::unistd::geteuid()).ok().flatten().map(|user| user.name)
}

/// Adds missing keywords from the service file, then from the environment, and checks all of them.
///
/// # Errors
///
/// Fails if the service is not defined, a value is invalid, or a keyword demands something that pgherd does not
/// support.
pub fn complete(mut keywords: Keywords, environment: &PgEnvironment) -> Result<Keywords, ConnInfoError> {
    for (name, value) in service(environment)? {
        keywords.entry(name).or_insert(value);
    }
    let is_choice = |name: &str| CHOICES.iter().any(|(choice, _)| *choice == name);
    for (variable, name) in VARIABLES {
        if let Some(value) = environment.get(variable).filter(|value| !value.is_empty() || is_choice(name)) {
            keywords.entry(name.to_owned()).or_insert_with(|| value.clone());
        }
    }
    check(&keywords)?;
    Ok(keywords)
}

/// Rejects keywords that demand an unsupported security feature, because connecting without it would be wrong.
fn check(keywords: &Keywords) -> Result<(), ConnInfoError> {
    for (name, values) in CHOICES {
        if let Some(value) = keywords.get(name).filter(|value| !values.contains(&value.as_str())) {
            let hint = format!("use one of {}", values.join(", "));
            return Err(ConnInfoError::new(format!("invalid {name} value: \"{value}\""), hint));
        }
    }
    if keywords.get("gssencmode").is_some_and(|mode| mode == "require") {
        let text = "GSSAPI encryption is required (gssencmode), which pgherd's own connections do not have";
        return Err(ConnInfoError::new(text, "remove it, and require TLS by sslmode instead"));
    }
    AuthMethods::required(keywords).map(drop)
}

/// The section of the service file that `PGSERVICE` names.
fn service(environment: &PgEnvironment) -> Result<Keywords, ConnInfoError> {
    let Some(name) = environment.get("PGSERVICE").filter(|name| !name.is_empty()) else { return Ok(Keywords::new()) };
    let named = environment.get("PGSERVICEFILE").map(PathBuf::from);
    let users = named.or_else(|| home(environment).map(|home| home.join(".pg_service.conf")));
    let system = environment.get("PGSYSCONFDIR").map_or("/etc/postgresql-common", String::as_str);
    let files = users.into_iter().chain([Path::new(system).join("pg_service.conf")]);
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        if let Some(found) = section(&text, name) {
            return Ok(found);
        }
    }
    let hint = "see PGSERVICE, PGSERVICEFILE and ~/.pg_service.conf";
    Err(ConnInfoError::new(format!("definition of service \"{name}\" not found"), hint))
}

fn section(text: &str, name: &str) -> Option<Keywords> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut found: Option<Keywords> = None;
    for line in lines {
        let head = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        match (head, &mut found) {
            (Some(_), Some(_)) => break,
            (Some(head), None) if head == name => found = Some(Keywords::new()),
            (None, Some(found)) => {
                found.extend(line.split_once('=').map(|(n, v)| (n.trim().to_owned(), v.trim().to_owned())));
            }
            _ => {}
        }
    }
    found
}

/// Where to look up a password that was not given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PasswordFile {
    path: PathBuf,
    database: String,
    user: String,
}

impl PasswordFile {
    /// The file that `passfile` names, or `~/.pgpass`.
    pub fn of(keywords: &Keywords, environment: &PgEnvironment, database: &str, user: &str) -> Option<Self> {
        let named = keywords.get("passfile").filter(|path| !path.is_empty()).map(PathBuf::from);
        let path = named.or_else(|| Some(home(environment)?.join(".pgpass")))?;
        Some(Self { path, database: database.to_owned(), user: user.to_owned() })
    }

    /// Returns the password from the first matching line, and a warning if the file exists but is not used, for example
    /// because others may read it.
    pub fn look_up(&self, host: &str, port: u16) -> (Option<String>, Option<String>) {
        let Ok(metadata) = std::fs::metadata(&self.path) else { return (None, None) };
        let refuse = |why: &str| (None, Some(format!("password file {} is not used: {why}", self.path.display())));
        if !metadata.is_file() {
            return refuse("it is not a plain file");
        }
        if metadata.permissions().mode() & 0o077 != 0 {
            return refuse("others may read it; chmod 600 it");
        }
        let bytes = std::fs::read(&self.path).unwrap_or_default();
        let host = if host.is_empty() || SOCKETS.contains(&host) { "localhost" } else { host };
        let wanted = [host, &port.to_string(), &self.database, &self.user];
        (String::from_utf8_lossy(&bytes).lines().find_map(|line| password(line, wanted)), None)
    }
}

fn password(line: &str, wanted: [&str; 4]) -> Option<String> {
    if line.starts_with('#') {
        return None;
    }
    let mut fields = fields(line).into_iter();
    let fits = wanted.iter().all(|wanted| {
        fields.next().is_some_and(|(field, is_escaped)| (field == "*" && !is_escaped) || field == *wanted)
    });
    fields.next().map(|(password, _)| password).filter(|_| fits)
}

/// Splits a line at its colons. A backslash escapes the next character. The flag tells whether a field contains an
/// escape.
fn fields(line: &str) -> Vec<(String, bool)> {
    let mut fields = vec![(String::new(), false)];
    let mut characters = line.chars();
    while let Some(c) = characters.next() {
        let last = fields.len() - 1;
        let field = &mut fields[last];
        match c {
            '\\' => {
                field.0.extend(characters.next());
                field.1 = true;
            }
            ':' => fields.push((String::new(), false)),
            c => field.0.push(c),
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PgError;

    fn keywords(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn unsupported_keywords_are_rejected_with_a_hint() {
        for (name, value, part) in [
            ("sslmode", "", "invalid sslmode value: \"\""),
            ("channel_binding", "perhaps", "use one of disable, prefer, require"),
            ("gssencmode", "require", "require TLS by sslmode"),
            ("require_auth", "scram", "scram-sha-256"),
        ] {
            let error = PgError::from(complete(keywords(&[(name, value)]), &keywords(&[])).unwrap_err()).to_string();
            assert!(error.contains(part), "{error}");
        }
        assert!(complete(keywords(&[("gssencmode", "prefer")]), &keywords(&[("PGSSLMODE", "require")])).is_ok());
        assert!(complete(keywords(&[]), &keywords(&[("PGSSLMODE", "")])).is_err());
    }

    #[test]
    fn only_variables_of_libpq_are_recognised() {
        for name in ["PGPASSWORD", "PGPASSFILE", "PGHOST", "PGSSLMODE", "PGSERVICE", "PGOPTIONS"] {
            assert!(is_variable(name), "{name}");
        }
        // Of PostgreSQL's server, of pgBackRest, and of operators' scripts.
        for name in ["PG_OOM_ADJUST_FILE", "PGBACKREST_REPO1_PATH", "PGDATA", "HOME", ""] {
            assert!(!is_variable(name), "{name}");
        }
    }

    #[test]
    fn home_defaults_to_the_user_database() {
        let own = nix::unistd::User::from_uid(nix::unistd::geteuid()).unwrap().unwrap();
        assert_eq!(home(&keywords(&[])), Some(own.dir.clone()));
        assert_eq!(home(&keywords(&[("HOME", "")])), Some(own.dir));
        assert_eq!(home(&keywords(&[("HOME", "/there")])), Some(PathBuf::from("/there")));
    }

    #[test]
    fn fuzz_service_and_password_files() {
        let examples =
            ["# mine\n[demo]\nhost = a\nport=5432\n\n[other]\nuser=b\n", "a:5432:*:me:p\\:w\\\\\n*:*:*:*:x\n"];
        pgherd_testing::fuzz::run("service_and_password_files", examples, |input| {
            let text = String::from_utf8_lossy(input);
            let found = text.lines().find_map(|line| password(line, ["a", "5432", "db", "me"]));
            format!("{:?} {found:?}", section(&text, "demo"))
        });
    }
}
