//! Compares our connections with PostgreSQL's own client (`psql`, which uses libpq): the same server, certificates,
//! keys, rules of `pg_hba.conf`, settings and files. What one side accepts the other must accept, with the same
//! encryption.
//!
//! The known differences are in the guide (`docs/connections.md`). The test fails when a difference is missing
//! there, or when a listed one does not exist any more.

#![allow(clippy::print_stderr, reason = "progress and figures")]

mod cases;
mod certificates;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cases::ConnectionCase;
use certificates::Certificates;
use futures::{StreamExt, stream};
use pgherd::config::{Credentials, Secret};
use pgherd::ctl::database::libpq::{LoginArgs, login};
use pgherd::ctl::database::sql;
use pgherd::ctl::render::psycopg::Value;
use pgherd::io::tls::{self, ClientAuth, Identity, Trust};
use pgherd::postgres::client::connection::open_with_environment;
use pgherd::postgres::client::pgpass::{ConnParams, escape_value};
use pgherd::postgres::client::replication::{ConnectionTarget, Replication};
use server::{LibpqServer, without_time_limit};
use tokio::process::Command;
use tokio::time::Instant;

use crate::support::unprivileged;

/// The number of cases that are tried at the same time.
const AT_ONCE: usize = 6;

/// Limit of each connection. A connection that is late on a busy machine would count as refused.
const LIMIT: Duration = Duration::from_secs(60);

/// Asks the server whether the connection is encrypted, and for the name in the client certificate.
const SSL_STATUS: &str = "SELECT (CASE WHEN ssl THEN 'encrypted' ELSE 'plain' END || coalesce(' as ' || client_dn, '')) \
                        FROM pg_catalog.pg_stat_ssl WHERE pid = pg_catalog.pg_backend_pid()";

/// `refused` or the result of [`SSL_STATUS`], and the error message of a refusal.
type ConnectionOutcome = (String, String);

fn refused(message: impl std::fmt::Display) -> ConnectionOutcome {
    ("refused".to_owned(), message.to_string())
}

/// The connection of `psql`.
async fn psql(server: &LibpqServer, case: &ConnectionCase) -> ConnectionOutcome {
    let port = server.port.to_string();
    let server_keywords = [("host", case.host), ("port", &port), ("dbname", "postgres")];
    let keywords = server_keywords.into_iter().chain(case.keywords.iter().map(|(name, value)| (*name, value.as_str())));
    let text: Vec<String> = keywords.map(|(name, value)| format!("{name}={}", escape_value(value))).collect();
    let mut command = Command::new(server.programs.join("psql"));
    command.env_clear().env("LC_ALL", "C").envs(&case.environment).stdin(Stdio::null());
    let output =
        command.args(["-X", "-A", "-t", "-w", "-d", &text.join(" "), "-c", SSL_STATUS]).output().await.unwrap();
    match output.status.success() {
        true => (String::from_utf8_lossy(&output.stdout).trim().to_owned(), String::new()),
        false => refused(String::from_utf8_lossy(&output.stderr).trim()),
    }
}

fn params(server: &LibpqServer, case: &ConnectionCase) -> ConnParams {
    let mut options: BTreeMap<String, String> =
        case.keywords.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
    let (username, password) = (options.remove("user"), options.remove("password").map(Secret::new));
    ConnParams {
        host: Some(case.host.to_owned()),
        port: Some(server.port),
        dbname: Some("postgres".to_owned()),
        credentials: Credentials { username, password, options },
        extra: without_time_limit(),
        ..ConnParams::default()
    }
}

/// The agent's connection for queries.
async fn agent_connection(server: &LibpqServer, case: &ConnectionCase) -> ConnectionOutcome {
    match open_with_environment(&params(server, case), "matrix", LIMIT, &case.environment).await {
        Ok(session) => (session.query_one(SSL_STATUS, &[]).await.unwrap().get(0), String::new()),
        Err(failure) => refused(format!("{failure:?}")),
    }
}

/// The agent's connection for replication. The outcome is only `accepted` or `refused`.
async fn replication(server: &LibpqServer, case: &ConnectionCase) -> ConnectionOutcome {
    let target = match ConnectionTarget::with_environment(&params(server, case), &case.environment) {
        Ok(target) => target,
        Err(error) => return refused(error),
    };
    match Replication::connect(&target, LIMIT).await {
        Ok(_) => ("accepted".to_owned(), String::new()),
        Err(error) => refused(error),
    }
}

/// The CLI's connection, which gets all keywords as environment variables. `None`: there is no variable for one of
/// them.
async fn cli_connection(server: &LibpqServer, case: &ConnectionCase) -> Option<ConnectionOutcome> {
    let mut environment = case.environment.clone();
    for (name, value) in &case.keywords {
        environment.insert(cases::variable(name)?.to_owned(), value.clone());
    }
    let given = LoginArgs { database: Some("postgres".to_owned()), ..LoginArgs::default() };
    let login = match login(case.host, server.port, &given, &environment) {
        Ok(login) => login,
        Err(error) => return Some(refused(error)),
    };
    Some(match sql::QueryConnection::open(&login).await {
        Ok(mut session) => match session.run(SSL_STATUS).await.unwrap().remove(0) {
            sql::SqlOutput::Rows { rows, .. } => match &rows[0][0] {
                Value::Text(text) => (text.clone(), String::new()),
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        },
        Err(error) => refused(error.as_patronictl()),
    })
}

/// The result of all cases.
#[derive(Default)]
struct Comparison {
    /// How often each outcome of `psql` occurred.
    outcomes: BTreeMap<String, usize>,
    /// The differences, by the name of the case.
    differences: BTreeMap<String, String>,
}

/// Runs every case.
async fn compare(server: &mut LibpqServer, certificates: &Certificates, mut cases: Vec<ConnectionCase>) -> Comparison {
    // Cases that need the same configuration of the server run together, so that it changes seldom.
    cases.sort_by_key(ConnectionCase::server);
    let mut comparison = Comparison::default();
    for group in cases.chunk_by(|a, b| a.server() == b.server()) {
        let (certificate, settings, rules) = group[0].server();
        server.reconfigure(certificates, certificate, settings, rules).await;
        let server = &*server;
        let mut results = stream::iter(group).map(|case| difference(server, case)).buffer_unordered(AT_ONCE);
        while let Some((theirs, difference)) = results.next().await {
            *comparison.outcomes.entry(theirs).or_default() += 1;
            comparison.differences.extend(difference);
        }
    }
    comparison
}

/// The outcome of `psql`, and the case's name and a description if one of our connections differs.
async fn difference(server: &LibpqServer, case: &ConnectionCase) -> (String, Option<(String, String)>) {
    let (theirs, message) = psql(server, case).await;
    let mut ours =
        vec![("agent", agent_connection(server, case).await), ("replication", replication(server, case).await)];
    ours.extend(cli_connection(server, case).await.map(|outcome| ("command", outcome)));
    let is_same = |outcome: &str| outcome == theirs || (outcome == "accepted" && theirs != "refused");
    let others = ours.into_iter().filter(|(_, (outcome, _))| !is_same(outcome));
    let texts: Vec<String> =
        others.map(|(name, (outcome, message))| format!("  {name}: {outcome} ({message})")).collect();
    let text = format!("  psql: {theirs} ({message})\n{}", texts.join("\n"));
    (theirs, (!texts.is_empty()).then(|| (case.name.clone(), text)))
}

/// The known differences: the beginning of the cases' names, their number, and words of their row in the guide.
const DIFFERENCES: [(&str, usize, &str); 6] = [
    ("version: server an old suite", 4, "cipher suites with CBC"),
    ("version: server finite fields", 4, "`DHE-` suites"),
    ("binding: prefer, scram, itself-ed25519", 1, "signed with Ed25519"),
    ("rule: password in clear, right password", 7, "password in clear text"),
    ("binding: disable, clear", 4, "password in clear text"),
    ("binding: prefer, clear", 4, "password in clear text"),
];

#[test]
fn our_connections_are_accepted_where_psql_is() {
    unprivileged::run(async {
        let started = Instant::now();
        let root = tempfile::tempdir().unwrap();
        let certificates = Certificates::make(&root.path().join("certificates"));
        let mut server = LibpqServer::start(root.path(), &certificates).await;
        let cases = cases::all(root.path(), &certificates);
        let names: BTreeSet<&str> = cases.iter().map(|case| case.name.as_str()).collect();
        assert_eq!(names.len(), cases.len(), "every case has a unique name");
        eprintln!("{} cases; prepared in {:?}", cases.len(), started.elapsed());
        let count = cases.len();
        let Comparison { outcomes, mut differences } = compare(&mut server, &certificates, cases).await;
        let elapsed = started.elapsed();
        eprintln!("{count} cases compared in {elapsed:?}; {} differences; psql: {outcomes:?}", differences.len());
        let can_occur =
            |(name, ..): &(&str, usize, &str)| !name.contains("finite fields") || cases::has_finite_fields();
        for (beginning, count, words) in DIFFERENCES.into_iter().filter(can_occur) {
            assert!(include_str!("../../../docs/connections.md").contains(words), "the guide lacks {words:?}");
            let before = differences.len();
            differences.retain(|name, _| !name.starts_with(beginning));
            assert_eq!(before - differences.len(), count, "the differences of `{beginning}`");
        }
        let text: Vec<String> = differences.iter().map(|(name, text)| format!("{name}\n  {text}")).collect();
        assert!(text.is_empty(), "{} differences that are missing in the guide:\n{}", text.len(), text.join("\n"));
    });
}

/// Whether both sides accept a TLS handshake with certificates of both sides, as the REST API and etcd use it.
async fn handshake_succeeds(
    certificates: &Certificates,
    issuer: &str,
    server: Identity<'_>,
    client: Identity<'_>,
) -> bool {
    let (ca, issuer) = (certificates.path("ca.crt"), certificates.path(issuer));
    let server = tls::server_config(server, ClientAuth::Required(&ca), None).unwrap().config;
    let client = tls::client_config(Trust::File(&issuer), Some(client)).unwrap();
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let name = "localhost".try_into().unwrap();
    let client = tokio_rustls::TlsConnector::from(Arc::new(client));
    let (client, server) =
        tokio::join!(client.connect(name, ours), tokio_rustls::TlsAcceptor::from(server).accept(theirs));
    client.is_ok() && server.is_ok()
}

#[tokio::test]
async fn rest_and_etcd_connections_accept_the_same_certificates_and_keys() {
    let root = tempfile::tempdir().unwrap();
    let certificates = Certificates::make(&root.path().join("certificates"));
    let files = |cert: &str, key: &str| [certificates.path(cert), certificates.path(key)];
    let refused = ["address-as-name", "only-other-names", "expired", "client-expired", "client-of-another"];
    let usual = (files("name-and-address.crt", "name-and-address.key"), files("client.crt", "client.key"));
    for name in certificates::OF_SERVERS {
        let issuer = match name {
            "itself" | "itself-ed25519" => format!("{name}.crt"),
            "of-an-expired-ca" => continue,
            _ => "ca.crt".to_owned(),
        };
        let own = files(&format!("{name}.crt"), &format!("{name}.key"));
        let is_accepted = handshake_succeeds(&certificates, &issuer, open(&own), open(&usual.1)).await;
        assert_eq!(is_accepted, !refused.contains(&name), "{name}");
    }
    for name in certificates::of_clients() {
        let own = files(&format!("{name}.crt"), &format!("{name}.key"));
        let is_accepted = handshake_succeeds(&certificates, "ca.crt", open(&usual.0), open(&own)).await;
        assert_eq!(is_accepted, !refused.contains(&name), "{name}");
    }
    for (cert, key) in [
        ("client.crt", "pkcs8-locked.key"),
        ("client.crt", "pkcs1.key"),
        ("client.crt", "pkcs1-locked.key"),
        ("client-p256.crt", "sec1.key"),
        ("client-p256.crt", "sec1-locked.key"),
        ("client.crt", "binary.key"),
    ] {
        let own = files(cert, key);
        assert!(handshake_succeeds(&certificates, "ca.crt", open(&usual.0), open(&own)).await, "{key}");
    }
}

fn open([cert, key]: &[String; 2]) -> Identity<'_> {
    Identity { cert, key: Some(key), password: Some(certificates::KEY_PASSWORD) }
}
