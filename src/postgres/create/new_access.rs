//! Who may log in to a cluster that `initdb` has created, unless the configuration says it.
//!
//! `initdb` alone lets every user of the host in as the superuser. If the agent's users have passwords, they are asked
//! for. The operating system's user with the name of the superuser needs none on the Unix socket, so that scripts of
//! operators can use `psql`.

use pgherd_config::{BootstrapConfig, Credentials, PostgresConfig, Secret};

use crate::client::libpq;

/// The first version that stores passwords for SCRAM, and the first one that does so by default.
const HAS_SCRAM: u32 = 100_000;
const PREFERS_SCRAM: u32 = 140_000;

/// The option of `initdb` that selects the method for passwords. `None`: the operator selects it, or a user of the
/// agent has no password.
///
/// Before version 14, `initdb` also stores the superuser's password for this method. So it must be one that the
/// configured access rules accept.
pub(crate) fn initdb_option(
    config: &PostgresConfig,
    bootstrap: &BootstrapConfig,
    given: &[String],
    version: u32,
) -> Option<String> {
    let is_given = given.iter().any(|option| option.starts_with("--auth"));
    let has_password = |user: &Credentials| user.password.as_ref().map(Secret::reveal).is_some_and(|it| !it.is_empty());
    let mut users = [&config.superuser, &config.replication].into_iter().chain(&config.rewind);
    if is_given || !users.all(has_password) {
        return None;
    }
    let names = |word: &str| {
        let mut lines = config.pg_hba.iter().flatten().chain(&bootstrap.pg_hba);
        lines.any(|line| line.split_whitespace().any(|field| field == word))
    };
    let is_md5 = config.parameters.get("password_encryption").is_some_and(|method| method == "md5")
        || version < HAS_SCRAM
        || (version < PREFERS_SCRAM && names("md5") && !names("scram-sha-256"));
    Some(format!("--auth={}", if is_md5 { "md5" } else { "scram-sha-256" }))
}

/// The access rules of `initdb`, preceded by one for the operating system's user with the name of the superuser.
pub(crate) fn with_own_user(rules: &str, superuser: &Credentials) -> String {
    let user = libpq::os_user_name();
    let Some(user) = user.filter(|user| superuser.username.as_ref().is_none_or(|name| name.is_empty() || name == user))
    else {
        return rules.to_owned();
    };
    let own = format!("\nlocal all,replication \"{}\" peer\nlocal", user.replace('"', "\"\""));
    rules.replacen("\nlocal", &own, 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::fixtures::config;

    #[test]
    fn passwords_are_asked_for_if_there_are_some() {
        let user = |password: &str| Credentials {
            username: Some("u".to_owned()),
            password: Some(Secret::new(password)),
            ..Credentials::default()
        };
        let mut config = config(&[]);
        let mut bootstrap = BootstrapConfig::default();
        (config.superuser, config.replication, config.rewind) = (user("a"), user("b"), None);
        let option = |config: &PostgresConfig, bootstrap: &BootstrapConfig, version: u32| {
            initdb_option(config, bootstrap, &["--encoding=UTF8".to_owned()], version)
        };
        assert_eq!(option(&config, &bootstrap, 180_000).unwrap(), "--auth=scram-sha-256");
        assert_eq!(option(&config, &bootstrap, 130_000).unwrap(), "--auth=scram-sha-256");
        assert_eq!(option(&config, &bootstrap, 90_600).unwrap(), "--auth=md5");
        assert_eq!(initdb_option(&config, &bootstrap, &["--auth-local=peer".to_owned()], 180_000), None);
        bootstrap.pg_hba = vec!["host all all all md5".to_owned()];
        assert_eq!(option(&config, &bootstrap, 130_000).unwrap(), "--auth=md5");
        assert_eq!(option(&config, &bootstrap, 140_000).unwrap(), "--auth=scram-sha-256");
        config.parameters.insert("password_encryption".to_owned(), "md5".to_owned());
        assert_eq!(option(&config, &bootstrap, 140_000).unwrap(), "--auth=md5");
        config.rewind = Some(user(""));
        assert_eq!(option(&config, &bootstrap, 180_000), None, "this user could not log in");
    }

    #[test]
    fn the_own_user_comes_first() {
        let rules = "# local is a word here\n\nlocal   all   all   md5\nhost all all 127.0.0.1/32 md5\n";
        let own = Credentials { username: libpq::os_user_name(), ..Credentials::default() };
        let text = with_own_user(rules, &own);
        let lines: Vec<&str> = text.lines().skip(2).collect();
        assert!(lines[0].starts_with("local all,replication \"") && lines[0].ends_with("\" peer"), "{text}");
        assert_eq!(lines[1..], ["local   all   all   md5", "host all all 127.0.0.1/32 md5"]);
        let other = Credentials { username: Some("somebody else".to_owned()), ..Credentials::default() };
        assert_eq!(with_own_user(rules, &other), rules);
    }
}
