//! Checks certificates, keys and connection parameters before the agent makes the first connection. `--validate-config`
//! and the agent's start report errors that would otherwise only stop the cloning of a member later.

use pgherd_api::{self as api, ClientError};
use pgherd_config::{Credentials, Finding, LocalConfig, PostgresConfig};
use pgherd_dcs as dcs;
use pgherd_io::tls::TlsError;
use pgherd_postgres::client::libpq::{self, PgEnvironment};
use pgherd_postgres::client::tls::{Tls, TlsMode};

use crate::cycle::peers::peer_client;
use crate::cycle::task::chain;

/// Checks the TLS settings of the REST API, of requests to other members, and of the DCS connection. A missing file is
/// only a warning, because the configuration may be meant for another host.
pub(crate) fn check_endpoints(local: &LocalConfig) -> Vec<Finding> {
    let peers = match peer_client(local) {
        Err(ClientError::Tls(error)) => Err(error),
        _ => Ok(()),
    };
    let results = [
        ("restapi.certfile", api::access::check_tls(&local.restapi)),
        ("ctl", peers),
        (local.dcs.section(), dcs::check_tls(&local.dcs)),
    ];
    let findings = results.into_iter().filter_map(|(path, result)| Some((path, result.err()?)));
    let finding = |(path, error): (&str, TlsError)| match error.is_missing() {
        true => Finding::warning(path, chain(&error)),
        false => Finding::error(path, chain(&error)),
    };
    findings.map(finding).collect()
}

/// Checks the parameters of the connections to PostgreSQL. `is_this_host`: the configuration is for this host, so a
/// missing file is an error.
pub(crate) fn check_users(config: &PostgresConfig, environment: &PgEnvironment, is_this_host: bool) -> Vec<Finding> {
    let users = [
        ("superuser", Some(&config.superuser)),
        ("replication", Some(&config.replication)),
        ("rewind", config.rewind.as_ref()),
    ];
    let users = users.into_iter().filter_map(|(name, user)| Some((name, user?)));
    let mut findings: Vec<Finding> =
        users.flat_map(|(name, user)| check_user(name, user, environment, is_this_host)).collect();
    if config.krbsrvname.is_some() {
        let text = "GSSAPI authentication only works for PostgreSQL's own programs; the agent cannot use it: let its \
                    users in by a password or a certificate, in rules of pg_hba.conf before that for gss";
        findings.push(Finding::warning("postgresql.krbsrvname", text));
    }
    findings
}

fn check_user(name: &str, user: &Credentials, environment: &PgEnvironment, is_this_host: bool) -> Vec<Finding> {
    let path = format!("postgresql.authentication.{name}");
    let params = libpq::complete(user.options.clone(), environment);
    let tls = match params.and_then(|params| Tls::new(&params, libpq::home(environment))) {
        Ok(tls) => tls,
        Err(error) => return vec![Finding::error(path, format!("{}; {}", error.problem, error.hint))],
    };
    if tls.mode() == TlsMode::Disable {
        return Vec::new();
    }
    let missing = tls.missing();
    match (tls.config().err(), tls.mode()) {
        (None, _) => missing.into_iter().map(|text| Finding::warning(path.clone(), text)).collect(),
        (Some(error), TlsMode::Require) => {
            let text = format!("no connection can be made: {error}");
            let is_fatal = is_this_host || missing.is_empty();
            vec![if is_fatal { Finding::error(path, text) } else { Finding::warning(path, text) }]
        }
        (Some(error), _) => vec![Finding::warning(path, format!("connections will not be encrypted: {error}"))],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::Severity;

    fn findings(pairs: &[(&str, &str)], is_this_host: bool) -> Vec<(Severity, String)> {
        let options = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let user = Credentials { options, ..Credentials::default() };
        let environment = PgEnvironment::from([("HOME".to_owned(), "/nowhere".to_owned())]);
        let found = check_user("superuser", &user, &environment, is_this_host);
        found.into_iter().map(|found| (found.severity, found.message)).collect()
    }

    #[test]
    fn unusable_connection_parameters_are_reported() {
        let fixture = |name: &str| format!("{}/tests/fixtures/tls/{name}", pgherd_testing::ROOT);
        let (cert, key) = (fixture("cert.pem"), fixture("none.pem"));
        assert_eq!(findings(&[], true), []);
        for (pairs, severity, part) in [
            (&[("gssencmode", "require")][..], Severity::Error, "GSSAPI"),
            (&[("sslmode", "sometimes")], Severity::Error, "use one of"),
            (&[("sslmode", "verify-full")], Severity::Error, "/nowhere/.postgresql/root.crt"),
            (&[("sslmode", "require"), ("sslcert", &cert), ("sslkey", &key)], Severity::Error, "none.pem"),
            (&[("sslcert", &cert), ("sslkey", &key)], Severity::Warning, "will not be encrypted"),
            (&[("sslmode", "require"), ("sslrootcert", "/no/root")], Severity::Warning, "there is no file /no/root"),
        ] {
            let findings = findings(pairs, true);
            assert!(
                findings.len() == 1 && findings[0].0 == severity && findings[0].1.contains(part),
                "{pairs:?}: {findings:?}"
            );
        }
        assert_eq!(findings(&[("sslmode", "disable"), ("sslrootcert", "/no/root")], true), []);
        // The file may exist on the host that the configuration is for.
        assert_eq!(findings(&[("sslmode", "verify-full")], false)[0].0, Severity::Warning);
    }
}
