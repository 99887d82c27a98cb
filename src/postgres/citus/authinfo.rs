//! The logins of the groups at each other. Each database of each group has its own `pg_dist_authinfo`, which holds
//! passwords in clear text.

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::Client;

use super::carried::Carried;
use crate::PgError;
use crate::client::connection::in_time;
use crate::client::passwords;
use crate::client::pgpass::{ConnParams, escape_value};
use crate::installation::Installation;
use pgherd_cluster::citus::COORDINATOR;
use pgherd_config::Secret;

const WHAT: &str = "statement about the logins of Citus";

/// Keeps Citus from sending `ALTER ROLE` to the other groups, which it may be unable to log in to.
pub const ONLY_HERE: &str = "SET citus.enable_ddl_propagation = off";

/// The databases that may have the extension, also those that the section `citus` does not name.
pub const DATABASES: &str =
    "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2";

/// Has a row if this database has the extension.
pub const EXTENSION: &str = "SELECT extname::text FROM pg_catalog.pg_extension WHERE extname = 'citus'";

/// A password in a connection string, as a regular expression.
const PASSWORD: &str = r"(^|\s)password\s*=\s*('(\\.|[^'\\])*'|(\\.|[^[:space:]\\])*)";

/// The statement that replaces the password in the rows of a role that have one. Their other words stay.
pub fn replacement(role: &str, password: &Secret) -> String {
    let (role, old) = (escape_literal(role), escape_literal(PASSWORD));
    let new = escape_literal(&format!("password={}", escape_value(password.reveal())));
    format!(
        "UPDATE pg_catalog.pg_dist_authinfo SET authinfo = concat_ws(' ', {new}, \
         nullif(ltrim(regexp_replace(authinfo, {old}, '', 'g')), '')) WHERE rolename = {role} AND authinfo ~ {old}"
    )
}

/// The query for the statements that bring the present rows of a role back.
pub fn undoing(role: &str) -> String {
    format!(
        "SELECT format('UPDATE pg_catalog.pg_dist_authinfo SET authinfo = %L WHERE nodeid = %s AND rolename = %L;', \
         authinfo, nodeid, rolename) FROM pg_catalog.pg_dist_authinfo WHERE rolename = {}",
        escape_literal(role)
    )
}

/// The query for the workers to which a superuser gets no new connection, each with the cause.
pub fn closed_workers(role: &str) -> String {
    format!(
        "SET LOCAL ROLE {}; SELECT format('group %s: %s', groupid, result) FROM pg_catalog.pg_dist_node, {} \
         WHERE noderole = 'primary' AND isactive AND groupid <> {COORDINATOR} AND NOT success",
        escape_identifier(role),
        Carried::Login.sent_to_row()
    )
}

/// Stores a new password of the superuser in all databases of a server. `session` was opened with `login`; afterwards,
/// it changes roles only on this server.
pub async fn store_password(
    installation: &Installation,
    login: &ConnParams,
    session: &Client,
    password: &Secret,
) -> Result<(), PgError> {
    in_time(WHAT, session.batch_execute(ONLY_HERE)).await?;
    let mut databases = Vec::new();
    for row in in_time(WHAT, session.query(DATABASES, &[])).await? {
        let database = installation.connect(&ConnParams { dbname: Some(row.get(0)), ..login.clone() }).await?;
        if in_time(WHAT, database.query_opt(EXTENSION, &[])).await?.is_some() {
            passwords::silence(&database).await?;
            databases.push(database);
        }
    }
    let statements = format!("BEGIN READ WRITE; {}; COMMIT", replacement(&login.user(), password));
    for database in &databases {
        in_time(WHAT, database.batch_execute(&statements)).await?;
    }
    Ok(())
}
