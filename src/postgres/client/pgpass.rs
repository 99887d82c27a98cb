//! Connection strings for PostgreSQL's programs, and the files that keep passwords out of them: every user of the host
//! can see the arguments of a process.

use std::path::Path;

use pgherd_cluster::Upstream;
use pgherd_config::{Credentials, Keepalive, PostgresConfig};
use pgherd_io::files;

use super::libpq;
use crate::PgError;

/// The keyword for the password of a client certificate's key.
const KEY_PASSWORD: &str = "sslpassword";

/// Name of the service that contains it.
const SERVICE: &str = "pgherd";

/// The parameters of a connection. The password is not part of the connection string.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConnParams {
    /// One or several hosts, separated by commas. `None`: libpq's default socket.
    pub host: Option<String>,
    /// `hostaddr`: the address to connect to instead of those that the host name stands for.
    pub address: Option<String>,
    /// The port. `None`: 5432.
    pub port: Option<u16>,
    /// The database.
    pub dbname: Option<String>,
    /// User, password, and the user's other connection keywords.
    pub credentials: Credentials,
    /// Additional keywords, such as `target_session_attrs`.
    pub extra: Vec<(String, String)>,
    /// After what time an unresponsive connection is closed.
    pub keepalive: Keepalive,
    /// The server never asks for the password in clear text. One that does may have taken the server's address.
    pub never_in_clear: bool,
    /// The user of the operating system to whom the server on this host must belong; `None`: any user. While the server
    /// does not listen at its address, another user can, and could even forward a SCRAM login to the right server and
    /// use that session.
    pub owner: Option<u32>,
}

impl ConnParams {
    /// Parameters for another server and one of the configured users. Uses the configured database unless the server's
    /// address names one.
    pub fn to(upstream: &Upstream, credentials: &Credentials, config: &PostgresConfig) -> Self {
        Self {
            host: upstream.host.clone(),
            address: None,
            port: upstream.port.or(Some(5432)),
            dbname: Some(upstream.database.clone().unwrap_or_else(|| config.database.clone())),
            credentials: credentials.clone(),
            extra: Vec::new(),
            keepalive: config.keepalive,
            never_in_clear: never_in_clear(upstream, config),
            owner: None,
        }
    }

    /// The user. If none is configured, the operating system user, as in libpq.
    pub fn user(&self) -> String {
        let configured = self.credentials.username.clone().filter(|name| !name.is_empty());
        configured.or_else(libpq::os_user_name).unwrap_or_default()
    }

    /// The host for programs. Client libraries other than libpq may not know `hostaddr`, so the address takes the place
    /// of the name, unless the name is needed: for the server's certificate, or to find a password in `~/.pgpass`.
    pub(crate) fn program_host(&self) -> Option<&str> {
        let has = |name: &str, value: &str| self.credentials.options.get(name).is_some_and(|it| it == value);
        let needs_name = has("sslmode", "verify-full") || has("sslrootcert", "system");
        let address = self.address.as_deref().filter(|_| !needs_name && self.credentials.password.is_some());
        address.or(self.host.as_deref())
    }

    /// The connection string for libpq (`key=value …`), without passwords; the program needs [`Self::write_secrets`].
    /// Special characters in values are escaped.
    pub fn text(&self) -> String {
        let port = self.port.map(|port| port.to_string());
        let first = [
            ("dbname", self.dbname.as_deref()),
            ("user", self.credentials.username.as_deref()),
            ("host", self.program_host()),
            ("port", port.as_deref()),
        ];
        let first = first.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let options = self.credentials.options.iter().chain(self.extra.iter().map(|(name, value)| (name, value)));
        let options = options.map(|(name, value)| match name.as_str() {
            KEY_PASSWORD => ("service", SERVICE),
            name => (name, value.as_str()),
        });
        let all = first.chain(options);
        all.map(|(name, value)| format!("{name}={}", escape_value(value))).collect::<Vec<_>>().join(" ")
    }

    /// The connection string for programs of this version that work on another server for a long time. They end if that
    /// server disappears. Since version 16, they can refuse to send a password in clear text.
    pub fn text_for_copy(&self, version: u32) -> String {
        let keywords = self.keepalive.keywords(&self.credentials.options);
        let text = keywords.iter().fold(self.text(), |text, (name, value)| format!("{text} {name}={value}"));
        let is_refused = self.never_in_clear && self.credentials.password.is_some() && version >= 160_000;
        if is_refused { text + " require_auth=!password" } else { text }
    }

    /// The lines of the password file: one for each host and for the address, and one for `localhost` if a socket is
    /// used, because libpq looks for that name then. Empty if there is no password.
    pub fn password_lines(&self) -> String {
        let Some(password) = &self.credentials.password else { return String::new() };
        let mut hosts: Vec<&str> = self.host.iter().flat_map(|hosts| hosts.split(',')).map(str::trim).collect();
        hosts.extend(self.address.as_deref());
        // Hosts come from the DCS. A line break in one must not begin another line.
        hosts.retain(|host| !host.is_empty() && !host.contains(char::is_control));
        if hosts.is_empty() {
            hosts.push("*");
        }
        if hosts.iter().any(|host| host.starts_with('/')) && !hosts.contains(&"localhost") {
            hosts.push("localhost");
        }
        let port = self.port.map_or_else(|| "*".to_owned(), |port| port.to_string());
        let user = self.credentials.username.as_deref().filter(|user| !user.is_empty()).unwrap_or("*");
        let (user, password) = (escape_field(user), escape_field(password.reveal()));
        hosts.iter().map(|host| format!("{}:{port}:*:{user}:{password}\n", escape_field(host))).collect()
    }

    /// Writes the files with passwords for a program that gets [`Self::text`], and returns the variables that name
    /// them. Only the agent's user can read the files.
    pub fn write_secrets(&self, pgpass: &Path) -> Result<Vec<(String, String)>, PgError> {
        let passfile = self.write_pgpass(pgpass)?.map(|path| ("PGPASSFILE".to_owned(), path));
        let mut variables: Vec<_> = passfile.into_iter().collect();
        // libpq reads a key's password from the connection string or from a service file only.
        if let Some(password) = self.credentials.options.get(KEY_PASSWORD) {
            let path = format!("{}.service", pgpass.display());
            write_pgpass(Path::new(&path), &format!("[{SERVICE}]\n{KEY_PASSWORD}={password}\n"))?;
            variables.push(("PGSERVICEFILE".to_owned(), path));
        }
        Ok(variables)
    }

    /// Writes the password file, which only the agent's user can read, and returns its path for `PGPASSFILE`. `None`:
    /// there is no password, and nothing was written.
    pub fn write_pgpass(&self, path: &Path) -> Result<Option<String>, PgError> {
        let lines = self.password_lines();
        if lines.is_empty() {
            return Ok(None);
        }
        write_pgpass(path, &lines)?;
        Ok(Some(path.display().to_string()))
    }
}

/// Whether this server never asks for a password in clear text: it is a member, and the access rules of this member do
/// not need one either. The rules of a remote primary are not known.
pub fn never_in_clear(upstream: &Upstream, config: &PostgresConfig) -> bool {
    upstream.member.is_some() && !config.may_ask_for_cleartext_password()
}

/// Escapes a value for a libpq connection string.
pub fn escape_value(value: &str) -> String {
    if value.is_empty() {
        // Without quotes, libpq would take the next keyword as the value.
        return "''".to_owned();
    }
    let mut text = String::with_capacity(value.len());
    for c in value.chars() {
        if matches!(c, '\'' | '\\') || c.is_whitespace() {
            text.push('\\');
        }
        text.push(c);
    }
    text
}

fn escape_field(value: &str) -> String {
    value.replace('\\', "\\\\").replace(':', "\\:")
}

/// Replaces the password file atomically, with the right permissions from the beginning, because another program may be
/// reading it.
///
/// # Errors
///
/// Fails if the file cannot be written, or if the path is not a regular file.
fn write_pgpass(path: &Path, lines: &str) -> Result<(), PgError> {
    let failed = |source| PgError::Io { path: path.display().to_string(), source };
    if path.exists() && !path.is_file() {
        return Err(PgError::Refused(format!(
            "{} exists and is not a regular file; give another path as postgresql.pgpass",
            path.display()
        )));
    }
    files::create_directory(files::directory_of(path)).map_err(failed)?;
    files::replace(path, lines.as_bytes(), 0o600).map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use pgherd_config::Secret;

    fn params() -> ConnParams {
        ConnParams {
            host: Some("h1,h2".to_owned()),
            address: None,
            port: Some(6432),
            dbname: Some("my db".to_owned()),
            credentials: Credentials {
                username: Some("o'neil".to_owned()),
                password: Some(Secret::new("a:b\\c")),
                options: [("sslmode".to_owned(), "require".to_owned())].into(),
            },
            extra: vec![("target_session_attrs".to_owned(), "read-write".to_owned())],
            keepalive: Keepalive::default(),
            never_in_clear: true,
            owner: None,
        }
    }

    #[test]
    fn connection_strings_contain_no_password() {
        let expected =
            r"dbname=my\ db user=o\'neil host=h1,h2 port=6432 sslmode=require target_session_attrs=read-write";
        assert_eq!(params().text(), expected);
        let lasting = format!(
            "{expected} keepalives_idle=10 keepalives_interval=3 keepalives_count=3 tcp_user_timeout=19000 \
             connect_timeout=10"
        );
        assert_eq!(params().text_for_copy(150_000), lasting);
        assert_eq!(params().text_for_copy(160_000), lasting + " require_auth=!password");
        let empty = ConnParams { dbname: Some(String::new()), ..ConnParams::default() };
        assert_eq!(empty.text(), "dbname=''");
    }

    #[test]
    fn programs_get_the_address_unless_they_need_the_name() {
        let (host, address) = (Some("localhost".to_owned()), Some("127.0.0.1".to_owned()));
        let mut local = ConnParams { host, address, ..params() };
        assert_eq!(local.program_host(), Some("127.0.0.1"));
        assert!(local.text().contains(" host=127.0.0.1 port=6432 "), "{}", local.text());
        let line = |host: &str| format!("{host}:6432:*:o'neil:a\\:b\\\\c\n");
        assert_eq!(local.password_lines(), line("localhost") + &line("127.0.0.1"));
        local.credentials.options.insert("sslmode".to_owned(), "verify-full".to_owned());
        assert_eq!(local.program_host(), Some("localhost"));
        local.credentials = Credentials::default();
        assert_eq!(local.program_host(), Some("localhost"), "the password is in ~/.pgpass");
    }

    #[test]
    fn the_password_of_a_key_is_in_a_service_file() {
        let directory = tempfile::tempdir().unwrap();
        let pgpass = directory.path().join("pgpass");
        let mut params = params();
        params.credentials.options.insert("sslpassword".to_owned(), "hidden".to_owned());
        assert!(params.text().contains(" service=pgherd") && !params.text().contains("hidden"), "{}", params.text());
        let variables = params.write_secrets(&pgpass).unwrap();
        let [(pass, _), (service, path)] = &variables[..] else { panic!("{variables:?}") };
        assert_eq!([pass, service], ["PGPASSFILE", "PGSERVICEFILE"]);
        assert_eq!(std::fs::read_to_string(path).unwrap(), "[pgherd]\nsslpassword=hidden\n");
        assert_eq!(std::fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_host_cannot_add_lines() {
        let params = ConnParams { host: Some("h1,h2\n*".to_owned()), ..params() };
        assert_eq!(params.password_lines(), "h1:6432:*:o'neil:a\\:b\\\\c\n");
    }

    #[test]
    fn the_password_file_has_one_line_per_host() {
        assert_eq!(params().password_lines(), "h1:6432:*:o'neil:a\\:b\\\\c\nh2:6432:*:o'neil:a\\:b\\\\c\n");
        let socket = ConnParams { host: Some("/tmp".to_owned()), port: None, ..params() };
        assert_eq!(socket.password_lines(), "/tmp:*:*:o'neil:a\\:b\\\\c\nlocalhost:*:*:o'neil:a\\:b\\\\c\n");
        assert_eq!(ConnParams::default().password_lines(), "");
    }

    #[test]
    fn the_password_file_is_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/pgpass");
        assert_eq!(ConnParams::default().write_pgpass(&path).unwrap(), None);
        assert!(!path.exists());
        for _ in 0..2 {
            params().write_pgpass(&path).unwrap();
        }
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), params().password_lines());
        assert!(params().write_pgpass(directory.path()).is_err());
    }
}
