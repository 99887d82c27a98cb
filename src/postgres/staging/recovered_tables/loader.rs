//! A temporary role restores the entries that can call user-defined functions, without superuser privileges.
//!
//! `SET ROLE` would not do, because a function can reset it. So the role logs in. It exists for one run of
//! `pg_restore`, because the code may change its password, and the next run may be for another owner.

use std::collections::BTreeSet;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use postgres_protocol::password::scram_sha_256;

use crate::PgError;
use crate::client::connection::PgSession;
use crate::client::limits::UNLIMITED_FILES;
use crate::client::pgpass::ConnParams;
use crate::installation::Installation;
use pgherd_config::Secret;
use pgherd_config::postgresql::local_host;

use super::{admission, connect, failed, quoted, refused, texts};

pub(super) const LOADER: &str = "pgherd_recover";

const EXISTS: &str = "SELECT FROM pg_roles WHERE rolname = $1";

/// The database has reached its connection limit. Raising that would also let applications in.
const IS_FULL: &str = "SELECT FROM pg_database WHERE datname = current_database() \
                       AND datconnlimit BETWEEN 0 AND pg_stat_get_db_numbackends(oid)";

/// It logs in at once. If the agent is killed, the role stays until the next recovery.
const END_OF_LOGINS: &str = "SELECT quote_literal(to_json(now() + interval '10 minutes') #>> '{}')";

/// The pauses before the attempts to log in with new access rules, in milliseconds.
const RELOAD_PAUSES_MS: [u64; 4] = [50, 250, 1000, 3000];

/// The other databases in which it has something, after its agent was killed.
const DATABASES: &str = "SELECT DISTINCT datname::text FROM pg_shdepend JOIN pg_database d ON d.oid = dbid \
                         WHERE refobjid = $1::text::regrole AND datname <> current_database()";

/// Creates the role, with the rights of `owner` and those that the statements `grants` give it. Returns how it logs in
/// to the database `dbname`, to which `session` is connected.
pub(super) async fn create(
    installation: &Installation,
    session: &PgSession,
    dbname: &str,
    owner: Option<&str>,
    grants: &BTreeSet<String>,
) -> Result<ConnParams, PgError> {
    let password = pgherd_io::random::password().map_err(|error| refused(format!("no random password: {error}")))?;
    let verifier = escape_literal(&scram_sha_256(password.as_bytes()));
    let member = owner.map(|owner| format!("IN ROLE {}", quoted(owner))).unwrap_or_default();
    let end: String = session.query_one(END_OF_LOGINS, &[]).await.map_err(failed)?.get(0);
    let create = format!(
        "CREATE ROLE {LOADER} LOGIN PASSWORD {verifier} VALID UNTIL {end} {member}; GRANT CONNECT ON DATABASE {} TO {LOADER}; \
         ALTER ROLE {LOADER} SET session_replication_role = replica; ALTER ROLE {LOADER} SET {UNLIMITED_FILES}",
        quoted(dbname)
    );
    session.batch_execute(&create).await.map_err(failed)?;
    for grant in grants {
        // If the object is gone, `pg_restore` names what needs it.
        if let Err(error) = session.batch_execute(&format!("GRANT {grant} TO {LOADER}")).await {
            tracing::info!("{LOADER} does not get {grant}: {}", failed(error));
        }
    }
    let refusal = |why: String, next: String| {
        refused(format!("the code of database users is run by the role {LOADER}, which cannot log in ({why}); {next}"))
    };
    let mut why = match log_in(installation, dbname, &password).await {
        Ok(params) => return Ok(params),
        Err(why) => why,
    };
    if session.query_opt(IS_FULL, &[]).await.map_err(failed)?.is_some() {
        let next = format!("add --into-database {dbname}_recovered, or raise the database's CONNECTION LIMIT");
        return Err(refusal(why, next));
    }
    let next = format!("make this the first rule of pg_hba: local all {LOADER} scram-sha-256");
    if let Err(error) = admission::grant(session, LOADER).await {
        return Err(refusal(format!("{why}; the agent cannot let it in: {error}"), next));
    }
    tracing::info!("pg_hba.conf lets {LOADER} log in from this host until the tables are loaded");
    for pause in RELOAD_PAUSES_MS {
        tokio::time::sleep(Duration::from_millis(pause)).await;
        match log_in(installation, dbname, &password).await {
            Ok(params) => return Ok(params),
            Err(last) => why = last,
        }
    }
    Err(refusal(why, next))
}

/// Returns the parameters with which the role can log in, by TCP or else through the Unix socket.
async fn log_in(installation: &Installation, dbname: &str, password: &str) -> Result<ConnParams, String> {
    let host = Some(local_host(&installation.config().listen_addresses).to_owned());
    let mut why = String::new();
    for mut params in
        [ConnParams { host, ..installation.superuser_params() }, installation.superuser_params_on_socket()]
    {
        params.dbname = Some(dbname.to_owned());
        params.credentials.username = Some(LOADER.to_owned());
        params.credentials.password = Some(Secret::new(password));
        match installation.connect(&params).await {
            Ok(_) => return Ok(params),
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}

/// Removes the role if it exists. What it has created goes to `heir`; without one, it is dropped.
pub(super) async fn remove(
    installation: &Installation,
    session: &PgSession,
    heir: Option<&str>,
) -> Result<(), PgError> {
    if session.query_opt(EXISTS, &[&LOADER]).await.map_err(failed)?.is_none() {
        return Ok(());
    }
    let run = async |statement: String| session.batch_execute(&statement).await.map_err(failed);
    run(format!("ALTER ROLE {LOADER} NOLOGIN")).await?;
    run(format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{LOADER}'")).await?;
    if let Some(heir) = heir {
        run(format!("REASSIGN OWNED BY {LOADER} TO {}", quoted(heir))).await?;
    }
    let drop_owned = format!("DROP OWNED BY {LOADER} CASCADE");
    for dbname in texts(&session.query(DATABASES, &[&LOADER]).await.map_err(failed)?) {
        connect(installation, &dbname).await?.batch_execute(&drop_owned).await.map_err(failed)?;
    }
    run(format!("{drop_owned}; DROP ROLE {LOADER}")).await
}
