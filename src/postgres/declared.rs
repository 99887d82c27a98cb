//! Reads and creates what `postgresql.declared` names. [`pgherd_cluster::declared::plan`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde_json::json;
use tokio::time::timeout;
use tokio_postgres::{Client, Row};

use pgherd_cluster::declared::password::PasswordState;
use pgherd_cluster::declared::plan::{DeclaredChange, ExistingObjects};
use pgherd_cluster::declared::{Declaration, DeclaredReport};
use pgherd_config::Secret;
use pgherd_io::secret_file::{self, SecretFile};
use pgherd_io::spawn;

use crate::PgError;
use crate::client::connection::{describe, in_time};
use crate::client::passwords;
use crate::installation::Installation;

const WHAT: &str = "statement for postgresql.declared";

/// A role without rights, whose comment is [`ExistingObjects::remembered`] in JSON. There the list follows the data
/// through failovers, restores and upgrades.
const RECORD_ROLE: &str = "pgherd_declared";

/// Time limit of a change. A new database may wait for a checkpoint.
const CHANGE_LIMIT: Duration = Duration::from_secs(600);

/// The usable password files, by role.
pub type PasswordFiles = BTreeMap<String, SecretFile>;

/// Compares this host's files with its server, which may be a standby. Waits for the disk without a limit.
pub async fn inspect(client: &Client, declaration: Declaration) -> Result<(DeclaredReport, PasswordFiles), PgError> {
    let wanted = Vec::from_iter(declaration.databases.values().flat_map(|database| &database.extensions));
    let query = "SELECT e, e IN (SELECT name::text FROM pg_available_extensions) FROM unnest($1::text[]) e";
    let rows = in_time(WHAT, client.query(query, &[&wanted])).await?;
    let extensions = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
    let query = "SELECT rolname, rolpassword, xmin::text::int8 FROM pg_authid \
                 WHERE rolname = ANY ($1) AND rolpassword IS NOT NULL AND NOT rolsuper";
    let rows = in_time(WHAT, client.query(query, &[&Vec::from_iter(declaration.roles.keys())])).await?;
    let stored: BTreeMap<String, (String, i64)> = rows.iter().map(|it| (it.get(0), (it.get(1), it.get(2)))).collect();
    let compare = move || {
        let (mut passwords, mut files) = (BTreeMap::new(), PasswordFiles::new());
        for (role, path) in declaration.password_files() {
            let file = read_password(Path::new(path));
            let state = match (&file, stored.get(role).cloned()) {
                (Err(why), _) => PasswordState::Unusable { why: why.clone() },
                (Ok(_), None) => PasswordState::Unset,
                (Ok(file), Some((stored, version))) if passwords::fits(&stored, role, &file.text) => {
                    PasswordState::Fits { version }
                }
                (Ok(_), Some((_, version))) => PasswordState::Differs { version },
            };
            passwords.insert(role.clone(), state);
            files.extend(file.ok().map(|file| (role.clone(), file)));
        }
        (DeclaredReport { declaration, passwords, extensions, ..DeclaredReport::default() }, files)
    };
    spawn::blocking(compare).await.map_err(|error| PgError::Refused(error.to_string()))
}

/// Reads a password file. It is refused if the password has invisible ends, which an application may or may not send.
///
/// # Errors
///
/// The error continues a sentence that begins with the path.
pub fn read_password(path: &Path) -> Result<SecretFile, String> {
    let file = secret_file::read(path)?;
    match file.text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}') == file.text {
        true => Ok(file),
        false => Err("has a space or a byte order mark before or after the password".to_owned()),
    }
}

/// Reads all but the extensions.
pub async fn existing(client: &Client, declaration: &Declaration) -> Result<ExistingObjects, PgError> {
    let query = "SELECT rolname, rolsuper, ARRAY(SELECT pg_get_userbyid(roleid) FROM pg_auth_members \
                 WHERE member = r.oid), rolcanlogin FROM pg_roles r WHERE rolsuper OR rolname = ANY ($1)";
    let roles = in_time(WHAT, client.query(query, &[&Vec::from_iter(declaration.roles.keys())])).await?;
    let databases =
        in_time(WHAT, client.query("SELECT datname, pg_get_userbyid(datdba) FROM pg_database", &[])).await?;
    let remembered = record(client).await?.and_then(|row| serde_json::from_str(row.get::<_, Option<&str>>(0)?).ok());
    Ok(ExistingObjects {
        roles: roles.iter().map(|row| (row.get(0), BTreeSet::from_iter(row.get::<_, Vec<String>>(2)))).collect(),
        superusers: roles.iter().filter(|row| row.get(1)).map(|row| row.get(0)).collect(),
        with_login: roles.iter().filter(|row| row.get(3)).map(|row| row.get(0)).collect(),
        databases: databases.iter().map(|row| (row.get(0), row.get(1))).collect(),
        extensions: BTreeMap::new(),
        remembered: remembered.unwrap_or_default(),
    })
}

async fn record(client: &Client) -> Result<Option<Row>, PgError> {
    let query = "SELECT shobj_description(oid, 'pg_authid') FROM pg_roles WHERE rolname = $1";
    in_time(WHAT, client.query_opt(query, &[&RECORD_ROLE])).await
}

/// The extensions that were created in a database.
pub async fn extensions_in(installation: &Installation, database: &str) -> Result<BTreeSet<String>, PgError> {
    let session = installation.visit(database).await?;
    let rows = in_time(WHAT, session.query("SELECT extname FROM pg_extension", &[])).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Makes one change, in a session of its own. Its commit waits for no standby: the next leader would repeat it.
pub async fn apply(installation: &Installation, change: &DeclaredChange, files: &PasswordFiles) -> Result<(), PgError> {
    let inside = if let DeclaredChange::CreateExtension { database, .. } = change { Some(&**database) } else { None };
    let session = installation.connect_unlimited(inside).await?;
    // A user's open transaction must not hold up the other entries.
    let limits = format!("SET lock_timeout = '5s'; SET statement_timeout = {}", CHANGE_LIMIT.as_millis());
    in_time(WHAT, session.batch_execute(&format!("SET synchronous_commit = local; {limits}"))).await?;
    let name = escape_identifier;
    let statement = match change {
        DeclaredChange::CreateRole { role, login } => {
            format!("CREATE ROLE {} {}", name(role), if *login { "LOGIN" } else { "NOLOGIN" })
        }
        DeclaredChange::SetPassword { role } => {
            let file = files.get(role).ok_or_else(|| PgError::Refused("its file was not read".to_owned()))?;
            if let Some(warning) = &file.warning {
                tracing::warn!("the password file of the role {role}: {warning}");
            }
            let verifier = Secret::new(passwords::verifier(&session, role, &file.text).await?);
            return passwords::set(&session, &[(role, &verifier)]).await;
        }
        DeclaredChange::Grant { group, role } => format!("GRANT {} TO {}", name(group), name(role)),
        DeclaredChange::CreateDatabase { database, owner } => {
            let owner = owner.as_ref().map(|owner| format!(" OWNER {}", name(owner))).unwrap_or_default();
            // Any session in `template1` would make a copy of that fail.
            format!("CREATE DATABASE {} TEMPLATE template0{owner}", name(database))
        }
        DeclaredChange::Remember { databases } => {
            let create = record(&session).await?.map_or(format!("CREATE ROLE {RECORD_ROLE};"), |_| String::new());
            format!("{create} COMMENT ON ROLE {RECORD_ROLE} IS {}", escape_literal(&json!(databases).to_string()))
        }
        // With the path of the session, it would go into `pg_catalog`. That schema is still searched first.
        DeclaredChange::CreateExtension { extension, .. } => {
            format!("SET LOCAL search_path = public; CREATE EXTENSION IF NOT EXISTS {} CASCADE", name(extension))
        }
    };
    let done = timeout(CHANGE_LIMIT, session.batch_execute(&statement)).await;
    done.map_err(|_| PgError::Timeout(CHANGE_LIMIT, WHAT.to_owned()))?.map_err(|it| PgError::Query(describe(&it)))
}
