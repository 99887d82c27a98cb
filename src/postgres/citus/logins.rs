//! The way of the coordinator's connections to itself, which Citus opens for its copy of the reference tables.

use super::{BEGIN, CitusSession, STATEMENT_LIMIT};
use crate::PgError;
use crate::installation::Installation;
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::citus::origin::DETACHED;
use pgherd_config::citus::logins::loopback;

/// With `citus.trust_certificates`, leads them through the loopback address: only there does the coordinator accept a
/// certificate instead of a password. `false`: it has no row of its own yet.
pub async fn use_loopback(installation: &Installation) -> Result<bool, PgError> {
    let config = installation.config();
    let citus = config.citus.as_ref().filter(|citus| citus.trusts_certificates && citus.is_coordinator());
    let Some((citus, address)) = citus.zip(loopback(&config.listen_addresses)) else { return Ok(true) };
    // A detached row may have the port of another cluster on this host.
    let own = format!(
        "pg_dist_node WHERE groupid = {COORDINATOR} AND noderole = 'primary' AND nodename NOT LIKE '%{DETACHED}'"
    );
    // An entry of the operator stays.
    let statements = format!(
        "{BEGIN}; INSERT INTO pg_dist_poolinfo AS old SELECT nodeid, 'host={address}' FROM {own} ON CONFLICT (nodeid) \
         DO UPDATE SET poolinfo = excluded.poolinfo WHERE old.poolinfo IN ('host=127.0.0.1', 'host=::1'); \
         SELECT 1 FROM pg_dist_poolinfo NATURAL JOIN {own}; COMMIT"
    );
    for name in &citus.databases {
        if CitusSession::open(installation, name).await?.value(STATEMENT_LIMIT, &statements).await?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}
