//! The passwords of the agents' users in data from an earlier time.

use tokio_postgres::Client;

use pgherd_config::{PostgresConfig, Secret};

use super::connection::in_time;
use super::passwords;
use crate::PgError;

/// The configured users that have a password, each with it.
fn configured_passwords(config: &PostgresConfig) -> Vec<(&str, &str)> {
    let users = config.rewind.iter().chain([&config.replication, &config.superuser]);
    let logins = users.filter_map(|user| user.username.as_deref().zip(user.password.as_ref().map(Secret::reveal)));
    logins.filter(|(name, password)| !name.is_empty() && !password.is_empty()).collect()
}

/// Whether the server has another password for one of the configured users.
pub(crate) async fn are_outdated(config: &PostgresConfig, client: &Client) -> Result<bool, PgError> {
    for (name, password) in configured_passwords(config) {
        if passwords::stored(client, name).await?.is_some_and(|stored| !passwords::fits(&stored, name, password)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Gives the configured users their present passwords in data from an earlier time. The old ones would lock the agents
/// out, and let in a host that was shut out since.
pub(crate) async fn renew(config: &PostgresConfig, client: &Client) -> Result<(), PgError> {
    passwords::silence(client).await?;
    // This server lacks the cluster's settings, and before version 14 the default is MD5. Every method accepts SCRAM.
    in_time("statement about users", client.batch_execute("SET password_encryption = 'scram-sha-256'")).await?;
    let mut verifiers = Vec::new();
    for (name, password) in configured_passwords(config) {
        if passwords::stored(client, name).await?.is_some() {
            verifiers.push((name, Secret::new(passwords::verifier(client, name, password).await?)));
        }
    }
    passwords::set(client, &Vec::from_iter(verifiers.iter().map(|(name, verifier)| (*name, verifier)))).await
}
