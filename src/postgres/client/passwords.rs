//! The passwords of roles in a server.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use ring::{hmac, pbkdf2};
use tokio_postgres::Client;

use super::connection::in_time;
use crate::PgError;
use pgherd_config::Secret;

const WHAT: &str = "statement about users";

/// A role may store a verifier with any number of iterations for itself. This many take some tens of milliseconds.
const MAX_ITERATIONS: u32 = 100_000;

/// A role, and what `pg_authid` stores for its password.
pub type Verifier<'a> = (&'a str, &'a Secret);

/// Keeps statements about users out of the server's log and statistics. Also stops commits from waiting for standbys,
/// which may not exist yet, or may need these users first.
pub async fn silence(client: &Client) -> Result<(), PgError> {
    for setting in [
        "synchronous_commit TO 'local'",
        "log_statement TO 'none'",
        "log_min_duration_statement TO -1",
        "log_min_error_statement TO 'panic'",
        "track_activities TO 'off'",
    ] {
        in_time(WHAT, client.batch_execute(&format!("SET {setting}"))).await?;
    }
    for setting in [
        "pg_stat_statements.track_utility TO 'off'",
        "pg_stat_statements.track TO 'none'",
        "auto_explain.log_min_duration TO -1",
        "pgaudit.log TO 'none'",
        "log_transaction_sample_rate TO 0",
        "log_min_duration_sample TO -1",
    ] {
        // These settings belong to later versions, or to extensions that may not be loaded, so errors are ignored.
        let _ = in_time(WHAT, client.batch_execute(&format!("SET {setting}"))).await;
    }
    Ok(())
}

/// Sets all of them in one transaction.
pub async fn set(client: &Client, verifiers: &[Verifier<'_>]) -> Result<(), PgError> {
    silence(client).await?;
    let statement = |(role, verifier): &Verifier<'_>| {
        format!("ALTER ROLE {} PASSWORD {};", escape_identifier(role), escape_literal(verifier.reveal()))
    };
    let statements: String = verifiers.iter().map(statement).collect();
    in_time(WHAT, client.batch_execute(&format!("BEGIN READ WRITE; {statements} COMMIT"))).await
}

/// Whether the server has all of them.
pub async fn are_set(client: &Client, verifiers: &[Verifier<'_>]) -> Result<bool, PgError> {
    for (role, verifier) in verifiers {
        if stored(client, role).await?.as_deref() != Some(verifier.reveal()) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The role's verifier; `None`: the role does not exist, or has no password.
pub(crate) async fn stored(client: &Client, role: &str) -> Result<Option<String>, PgError> {
    let query = "SELECT rolpassword FROM pg_catalog.pg_authid WHERE rolname OPERATOR(pg_catalog.=) $1";
    Ok(in_time(WHAT, client.query_opt(query, &[&role])).await?.and_then(|row| row.get(0)))
}

/// Whether the server has this password for the role. A login by `peer`, `trust` or a certificate does not show that.
/// `None`: the server has no SCRAM verifier, or would normalise the password first because it is not ASCII.
pub async fn is_stored(client: &Client, role: &str, password: &Secret) -> Result<Option<bool>, PgError> {
    let password = Some(password.reveal()).filter(|password| password.is_ascii());
    Ok(stored(client, role).await?.zip(password).and_then(|(verifier, password)| verifies(&verifier, password)))
}

/// The password in the form in which the server stores it, by its own `password_encryption`.
pub(crate) async fn verifier(client: &Client, name: &str, password: &str) -> Result<String, PgError> {
    let is_md5 = password.len() == 35 && password.starts_with("md5");
    if is_md5 || password.starts_with("SCRAM-SHA-256$") {
        return Ok(password.to_owned());
    }
    let row = in_time(WHAT, client.query_one("SELECT pg_catalog.current_setting('password_encryption')", &[])).await?;
    let method: String = row.get(0);
    Ok(match method.as_str() {
        "scram-sha-256" => postgres_protocol::password::scram_sha_256(password.as_bytes()),
        _ => postgres_protocol::password::md5(password.as_bytes(), name),
    })
}

/// Whether `stored` is a verifier of this role's password, which may be a verifier itself. One that is too costly to
/// check is not.
pub(crate) fn fits(stored: &str, role: &str, password: &str) -> bool {
    // Like PostgreSQL, use the password as it is if it cannot be normalised.
    let normal = stringprep::saslprep(password).unwrap_or(password.into());
    stored == password
        || stored == postgres_protocol::password::md5(password.as_bytes(), role)
        || (is_checkable(stored) && verifies(stored, &normal) == Some(true))
}

/// Whether a check against this verifier takes no more than [`MAX_ITERATIONS`].
pub(crate) fn is_checkable(stored: &str) -> bool {
    stored.split(['$', ':']).nth(1).and_then(|text| text.parse::<u32>().ok()) <= Some(MAX_ITERATIONS)
}

/// A verifier is `SCRAM-SHA-256$ITERATIONS:SALT$STORED_KEY:SERVER_KEY`; see RFC 5802 and 5803.
fn verifies(verifier: &str, password: &str) -> Option<bool> {
    let ["SCRAM-SHA-256", iterations, salt, _, server_key] = Vec::from_iter(verifier.split(['$', ':']))[..] else {
        return None;
    };
    let (salt, mut salted) = (BASE64.decode(salt).ok()?, [0; 32]);
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations.parse().ok()?, &salt, password.as_bytes(), &mut salted);
    let key = hmac::Key::new(hmac::HMAC_SHA256, &salted);
    Some(hmac::verify(&key, b"Server Key", &BASE64.decode(server_key).ok()?).is_ok())
}

/// Ends the sessions of these roles that come neither from this host nor from one of the `addresses`. Returns where
/// they came from. `certified`: also those of all other roles that have shown a certificate.
pub async fn end_other_sessions(
    client: &Client,
    roles: &[&str],
    certified: bool,
    addresses: &[String],
) -> Result<Vec<String>, PgError> {
    let query = "SELECT pg_catalog.host(client_addr), pg_catalog.pg_terminate_backend(pid) \
                 FROM pg_catalog.pg_stat_activity WHERE (usename::text = ANY ($1) OR $3 AND pid IN \
                 (SELECT pid FROM pg_catalog.pg_stat_ssl WHERE client_serial IS NOT NULL)) \
                 AND NOT client_addr << ANY ('{127.0.0.0/8, ::ffff:127.0.0.0/104, ::/127}'::inet[]) \
                 AND pg_catalog.replace(pg_catalog.host(client_addr), '::ffff:', '') <> ALL ($2)";
    let rows = in_time(WHAT, client.query(query, &[&roles, &addresses, &certified])).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

#[cfg(test)]
mod tests {
    use postgres_protocol::password::{md5, scram_sha_256};

    use super::*;

    #[test]
    fn a_password_fits_each_of_its_verifiers_and_no_other() {
        for password in ["plain", "it's $a:b", "a\u{308}\u{a0}\u{2168}", "\u{1f418}\u{a0}"] {
            for stored in [scram_sha_256(password.as_bytes()), md5(password.as_bytes(), "app")] {
                assert!(fits(&stored, "app", password) && fits(&stored, "app", &stored), "{password}");
                assert!(!fits(&stored, "app", "other"), "{password}");
            }
        }
        assert!(!fits(&scram_sha_256(b"a").replace("$4096:", "$2000000000:"), "app", "a"));
    }
}
