//! Compares the passwords of the agents' own users with those in the server, and sets them.
//! [`pgherd_cluster::declared::password`] decides.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio_postgres::Client;

use pgherd_cluster::declared::password::{AgentPassword, ChangedSide, PasswordState};
use pgherd_config::Secret;
use pgherd_io::spawn;

use crate::PgError;
use crate::client::connection::{CONNECT_LIMIT, in_time};
use crate::client::passwords;
use crate::installation::Installation;

const WHAT: &str = "statement about users";

/// Passwords by role.
pub type RolePasswords = BTreeMap<String, Secret>;

/// A password, and what the server has stored for its role.
#[derive(Clone, PartialEq, Eq)]
struct Pair {
    password: Secret,
    stored: Secret,
}

/// Remembers the last password that has fitted each role. It tells a changed file from a changed server.
#[derive(Default)]
pub struct PasswordComparer {
    fitted: Mutex<BTreeMap<String, Pair>>,
}

impl PasswordComparer {
    /// Works on a standby, too. Leaves out roles without a password, and those whose password cannot be checked.
    pub async fn compare(
        &self,
        client: &Client,
        wanted: &RolePasswords,
    ) -> Result<BTreeMap<String, AgentPassword>, PgError> {
        let mut found = BTreeMap::new();
        // Like Patroni, the agent accepts a user that is no superuser.
        let may_read = "SELECT WHERE has_table_privilege('pg_authid', 'SELECT')";
        if wanted.is_empty() || in_time(WHAT, client.query_opt(may_read, &[])).await?.is_none() {
            return Ok(found);
        }
        let query = "SELECT rolname, rolpassword, xmin::text::int8 FROM pg_authid \
                     WHERE rolname = ANY ($1) AND rolpassword IS NOT NULL";
        for row in in_time(WHAT, client.query(query, &[&Vec::from_iter(wanted.keys())])).await? {
            let (role, stored, version): (String, String, i64) = (row.get(0), row.get(1), row.get(2));
            let Some(password) = wanted.get(&role).filter(|_| passwords::is_checkable(&stored)) else { continue };
            let now = Pair { password: password.clone(), stored: Secret::new(stored) };
            let (name, pair, fitted) = (role.clone(), now.clone(), self.fitted.lock().get(&role).cloned());
            let judged = spawn::blocking(move || judge(&name, &pair, fitted.as_ref(), version)).await;
            let judged = judged.map_err(|error| PgError::Refused(error.to_string()))?;
            if judged.fits() {
                self.fitted.lock().insert(role.clone(), now);
            }
            found.insert(role, judged);
        }
        Ok(found)
    }
}

/// Takes some milliseconds, unless nothing has changed.
fn judge(role: &str, now: &Pair, fitted: Option<&Pair>, version: i64) -> AgentPassword {
    let fits = |pair: &Pair| passwords::fits(now.stored.reveal(), role, pair.password.reveal());
    if fitted == Some(now) || fits(now) {
        return AgentPassword { file: PasswordState::Fits { version }, changed: None };
    }
    let changed = fitted.map(|old| if fits(old) { ChangedSide::File } else { ChangedSide::Server });
    AgentPassword { file: PasswordState::Differs { version }, changed }
}

/// Sets one password. The commit waits for no standby, which may need this password first.
pub async fn set(installation: &Installation, role: &str, password: &Secret) -> Result<(), PgError> {
    let session = installation.connect_local(None, "pgherd", CONNECT_LIMIT).await?;
    // Before version 14, the default is MD5. Every method of `pg_hba.conf` accepts SCRAM.
    in_time(WHAT, session.batch_execute("SET password_encryption = 'scram-sha-256'")).await?;
    let verifier = Secret::new(passwords::verifier(&session, role, password.reveal()).await?);
    passwords::set(&session, &[(role, &verifier)]).await
}
