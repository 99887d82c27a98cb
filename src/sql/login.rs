//! Connection settings of `pgherdctl query`: from the command line, and from the service file, environment and password
//! file as in libpq (PostgreSQL manual, chapter "libpq - C Library").

use pgherd_config::{Keepalive, Secret};
use pgherd_postgres::client::auth_methods::AuthMethods;
use pgherd_postgres::client::libpq::{self, ConnInfoError, Keywords, PasswordFile, PgEnvironment};
use pgherd_postgres::client::tls::Tls;
use pgherd_postgres::client::wire::{ChannelBindingMode, ConnectionTarget};

/// libpq keywords that are sent to the server as startup parameters.
const STARTUP_PARAMETERS: [&str; 4] = ["options", "timezone", "datestyle", "geqo"];

/// Connection settings for one database.
#[derive(Clone, Debug)]
pub struct DatabaseLogin {
    /// Server and user.
    pub target: ConnectionTarget,
    /// Startup parameters besides the user.
    pub parameters: Vec<(String, String)>,
    /// `target_session_attrs`: the required state of the server; `None` means any.
    pub session_attrs: Option<String>,
    /// Why the password file was ignored.
    pub warning: Option<String>,
}

/// User, password and database from the command line.
#[derive(Clone, Debug, Default)]
pub struct LoginArgs {
    /// `--username`.
    pub user: Option<String>,
    /// Typed at the prompt of `--password`.
    pub password: Option<String>,
    /// `--dbname`.
    pub database: Option<String>,
}

/// Combines the command line, the service file and the environment; the earlier ones take precedence.
pub fn login(
    host: &str,
    port: u16,
    given: &LoginArgs,
    environment: &PgEnvironment,
) -> Result<DatabaseLogin, ConnInfoError> {
    let typed = [("user", &given.user), ("password", &given.password), ("dbname", &given.database)];
    let typed = typed.into_iter().filter_map(|(name, value)| Some((name, value.clone()?)));
    let typed = typed.filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.to_owned(), value));
    let words: Keywords = libpq::complete(typed.collect(), environment)?;
    let user = words.get("user").cloned().or_else(libpq::os_user_name).unwrap_or_default();
    let database = words.get("dbname").cloned().unwrap_or_else(|| user.clone());
    let (mut password, mut warning) = (words.get("password").filter(|word| !word.is_empty()).cloned(), None);
    if password.is_none()
        && let Some(file) = PasswordFile::of(&words, environment, &database, &user)
    {
        (password, warning) = file.look_up(host, port);
    }
    let application = words.get("application_name").map_or("Patroni ctl", String::as_str).to_owned();
    let mut parameters = vec![("database".to_owned(), database), ("application_name".to_owned(), application)];
    let startup = STARTUP_PARAMETERS.iter();
    parameters.extend(startup.filter_map(|name| Some(((*name).to_owned(), words.get(*name)?.clone()))));
    let tls = Tls::new(&words, libpq::home(environment))?;
    // The address comes from the DCS. A user who can write to the DCS must not receive the password.
    let default = if tls.verifies_server() { AuthMethods::default() } else { AuthMethods::without_password() };
    let target = ConnectionTarget {
        host: host.to_owned(),
        address: words.get("hostaddr").cloned(),
        port,
        user,
        password: password.map(Secret::new),
        password_file: None,
        tls,
        binding: ChannelBindingMode::of(&words),
        keepalive: Keepalive::default(),
        never_in_clear: false,
        methods: AuthMethods::required(&words)?.unwrap_or(default),
        owner: None,
    };
    let session_attrs = words.get("target_session_attrs").filter(|kind| *kind != "any").cloned();
    Ok(DatabaseLogin { target, parameters, session_attrs, warning })
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_postgres::client::auth_methods::AuthMethod;
    use std::os::unix::fs::PermissionsExt;

    fn environment(pairs: &[(&str, &str)]) -> PgEnvironment {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn logged_in(given: &LoginArgs, pairs: &[(&str, &str)]) -> DatabaseLogin {
        login("db1", 5433, given, &environment(pairs)).unwrap()
    }

    fn password_of(login: &DatabaseLogin) -> Option<&str> {
        login.target.password.as_ref().map(Secret::reveal)
    }

    #[test]
    fn the_command_line_overrides_the_service_and_that_the_environment() {
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path().to_str().unwrap();
        let services = "# ours\n[other]\nuser=no\n[demo]\nuser=from_service\ndbname = sales\nhost=elsewhere\n";
        std::fs::write(directory.path().join(".pg_service.conf"), services).unwrap();
        let pairs = [("HOME", home), ("PGSERVICE", "demo"), ("PGUSER", "from_env"), ("PGPASSWORD", "secret")];
        let login = logged_in(&LoginArgs::default(), &pairs);
        assert_eq!((login.target.user.as_str(), password_of(&login)), ("from_service", Some("secret")));
        assert_eq!(login.parameters[0].1, "sales");
        assert_eq!((login.target.host.as_str(), login.target.port), ("db1", 5433));
        let given = LoginArgs { user: Some("typed".to_owned()), ..LoginArgs::default() };
        assert_eq!(logged_in(&given, &pairs).target.user, "typed");
        let missing = super::login("db1", 1, &given, &environment(&[("HOME", home), ("PGSERVICE", "no")]));
        assert_eq!(missing.unwrap_err().problem, "definition of service \"no\" not found");
    }

    #[test]
    fn a_password_in_clear_text_needs_a_verified_server_or_permission() {
        for (variables, is_accepted) in [
            (("PGSSLMODE", "prefer"), false),
            (("PGSSLMODE", "require"), false),
            (("PGSSLMODE", "verify-full"), true),
            (("PGREQUIREAUTH", "password"), true),
            (("PGREQUIREAUTH", "scram-sha-256"), false),
        ] {
            let login = logged_in(&LoginArgs::default(), &[("HOME", "/nowhere"), variables]);
            assert_eq!(login.target.methods.check(AuthMethod::Password).is_ok(), is_accepted, "{variables:?}");
        }
    }

    #[test]
    fn the_default_database_is_named_like_the_user() {
        let login = logged_in(&LoginArgs::default(), &[("HOME", "/nowhere"), ("PGUSER", "ann"), ("PGTZ", "UTC")]);
        assert_eq!(login.parameters[0], ("database".to_owned(), "ann".to_owned()));
        assert!(login.parameters.contains(&("timezone".to_owned(), "UTC".to_owned())));
    }

    #[test]
    fn the_password_is_read_from_the_password_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(".pgpass");
        let lines = "# comment\ndb2:*:*:*:wrong\ndb1:5433:sales:ann:first\n*:*:*:o\\:neil:a\\:b:c\\\\\n";
        std::fs::write(&path, lines).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        let home = directory.path().to_str().unwrap();
        let given = |user: &str| LoginArgs {
            user: Some(user.to_owned()),
            database: Some("sales".to_owned()),
            ..LoginArgs::default()
        };
        let login = logged_in(&given("ann"), &[("HOME", home)]);
        assert_eq!(password_of(&login), Some("first"));
        assert_eq!(password_of(&logged_in(&given("o:neil"), &[("HOME", home)])), Some("a:b"), "libpq ignores the rest");
        assert_eq!(password_of(&logged_in(&given("bob"), &[("HOME", home)])), None);
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
        let login = logged_in(&given("ann"), &[("HOME", home)]);
        assert_eq!(password_of(&login), None);
        assert!(login.warning.unwrap().contains("others may read it"));
    }
}
