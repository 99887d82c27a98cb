//! Roles that the restored copy names and the cluster lacks.
//!
//! What such a role has owned goes to a stand-in that cannot log in and has no other rights: a function that runs as
//! its owner must not gain any. Its permissions are dropped. Everything else keeps its owner and its permissions.

use crate::PgError;
use crate::client::connection::PgSession;

use super::{failed, quoted};

/// The beginning of the name of a stand-in. The OID of the original follows.
pub(super) const STAND_IN: &str = "pgherd_gone_";

/// The owner of the database, and all roles that own something in it or have a permission there.
const ROLES: &str = "SELECT r.oid, rolname::text, rolsuper FROM pg_roles r, pg_database d WHERE datname = current_database() \
                     AND (r.oid = datdba OR EXISTS (SELECT FROM pg_shdepend WHERE refobjid = r.oid \
                     AND (dbid = d.oid OR (classid, objid) = ('pg_database'::regclass, d.oid)))) ORDER BY 2";

/// The role with this name, or else the one that was renamed since.
const PRESENT: &str =
    "SELECT rolname::text FROM pg_roles WHERE rolname = $2 OR oid = $1 ORDER BY rolname <> $2 LIMIT 1";

/// Whether a role owns something in this database, or the database; NULL if it owns nothing anywhere.
const OWNS: &str = "SELECT bool_or(d.oid IN (dbid, objid)) FROM pg_shdepend, pg_database d \
                    WHERE refobjid = $1::text::regrole AND deptype = 'o' AND datname = current_database()";

/// A role that is gone.
pub(super) struct GoneRole {
    pub name: String,
    /// `None`: it was a superuser, and the agent's superuser takes its place.
    stand_in: Option<String>,
}

/// Gives the roles in the copy the names of roles in the cluster, and creates the stand-ins there.
pub(super) async fn replace(copy: &PgSession, cluster: &PgSession) -> Result<Vec<GoneRole>, PgError> {
    let mut gone = Vec::new();
    for row in copy.query(ROLES, &[]).await.map_err(failed)? {
        let (oid, name, is_superuser): (u32, String, bool) = (row.get(0), row.get(1), row.get(2));
        let (old, stand_in) = (quoted(&name), format!("{STAND_IN}{oid}"));
        let present = cluster.query_opt(PRESENT, &[&oid, &name]).await.map_err(failed)?;
        let statement = match present.map(|row| row.get::<_, String>(0)) {
            Some(present) if present == name => continue,
            Some(present) => format!("ALTER ROLE {old} RENAME TO {}", quoted(&present)),
            None if is_superuser => {
                gone.push(GoneRole { name, stand_in: None });
                format!("REASSIGN OWNED BY {old} TO CURRENT_USER; DROP OWNED BY {old}")
            }
            None => {
                if cluster.query_opt(PRESENT, &[&0_u32, &stand_in]).await.map_err(failed)?.is_none() {
                    cluster.batch_execute(&format!("CREATE ROLE {stand_in}")).await.map_err(failed)?;
                }
                gone.push(GoneRole { name, stand_in: Some(stand_in.clone()) });
                format!("ALTER ROLE {old} RENAME TO {stand_in}")
            }
        };
        copy.batch_execute(&statement).await.map_err(failed)?;
    }
    Ok(gone)
}

/// Drops the stand-ins that own nothing. `target`: a connection to the database that was filled. Returns a sentence on
/// each one that owns something there.
pub(super) async fn drop_unused(target: &PgSession, gone: &[GoneRole]) -> Result<Vec<String>, PgError> {
    let mut kept = Vec::new();
    for (name, stand_in) in gone.iter().filter_map(|role| Some((&role.name, role.stand_in.as_ref()?))) {
        match target.query_one(OWNS, &[stand_in]).await.map_err(failed)?.get(0) {
            Some(true) => {
                kept.push(format!("role {name} is gone; what it owned belongs to {stand_in}, which cannot log in"))
            }
            // It stays for an earlier recovery.
            Some(false) => {}
            None => target
                .batch_execute(&format!("DROP OWNED BY {stand_in}; DROP ROLE {stand_in}"))
                .await
                .map_err(failed)?,
        }
    }
    Ok(kept)
}
