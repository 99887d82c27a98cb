//! Answers `GET /login`: logs in to PostgreSQL as one of the configured users. `pgherdctl rotate` asks this before and
//! after it changes a password. For `doctor`, it also checks the rights that `pg_rewind` needs.
//!
//! Only clients with a login may ask. One request at a time makes a connection, so that requests cannot take
//! all connections of a server.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_cluster::{Member, Upstream};
use pgherd_postgres::client::connection::CONNECT_LIMIT;
use pgherd_postgres::client::replication::Replication;
use pgherd_postgres::client::wire::ConnectionTarget;
use pgherd_postgres::client::{passwords, query};
use pgherd_postgres::create::bootstrap::REWIND_FUNCTIONS;
use pgherd_postgres::{PgError, Server};

/// Logs in with the credentials in force.
pub(crate) struct LoginCheck {
    server: Arc<Server>,
    /// One permit: held while there is a connection.
    checking: Semaphore,
}

impl LoginCheck {
    pub(crate) fn new(server: Arc<Server>) -> Self {
        Self { server, checking: Semaphore::new(1) }
    }

    /// The error says why nothing was checked.
    pub(crate) async fn check(&self, user: DatabaseUser, leader: Option<&Member>) -> Result<LoginResult, String> {
        let _permit =
            self.checking.try_acquire().map_err(|_| "another login is being checked; try again".to_owned())?;
        let installation = self.server.installation();
        let params = match user {
            DatabaseUser::Superuser => installation.superuser_params(),
            DatabaseUser::Replication => installation.replication_params(&server_of(leader)?),
            DatabaseUser::Rewind => installation.rewind_params(&server_of(leader)?),
        };
        let (is_rewind, mut missing_grants) = (user == DatabaseUser::Rewind, None);
        let mut has_other_password = false;
        let login = async {
            if user == DatabaseUser::Replication {
                Replication::connect(&ConnectionTarget::new(&params)?, CONNECT_LIMIT).await?;
            } else {
                let session = installation.connect(&params).await?;
                if is_rewind {
                    let asked = timeout(CONNECT_LIMIT, query::forbidden_functions(&session, &REWIND_FUNCTIONS)).await;
                    missing_grants = asked.ok().and_then(Result::ok);
                } else if let Some(password) = &params.credentials.password {
                    let is_stored = passwords::is_stored(&session, &params.user(), password).await;
                    has_other_password = matches!(is_stored, Ok(Some(false)));
                }
            }
            Ok::<(), PgError>(())
        };
        let problem = login.await.err().map(|error| error.to_string());
        let group = installation.config().citus.as_ref().map(|citus| citus.group);
        let is_rewind_enabled = is_rewind.then(|| installation.config().use_pg_rewind);
        Ok(LoginResult {
            login: params.user(),
            problem,
            host: params.host.clone(),
            group,
            missing_grants,
            is_rewind_enabled,
            has_other_password,
        })
    }
}

/// The leader's server. It is named as a member, so that it gets no password in clear text unless the members' access
/// rules ask for that: another host may have taken its address.
pub(crate) fn server_of(leader: Option<&Member>) -> Result<Upstream, String> {
    let known = leader.and_then(|leader| Some((leader.name.clone(), leader.address()?)));
    let (name, (host, port)) = known.ok_or_else(|| "the address of the leader is not known".to_owned())?;
    Ok(Upstream { member: Some(name), host: Some(host), port: Some(port), ..Upstream::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::builder::ClusterBuilder;

    #[test]
    fn the_leader_is_treated_as_a_member() {
        let view = ClusterBuilder::new(&["a", "b"]).build();
        let server = server_of(view.leader_member()).unwrap();
        assert_eq!((server.member, server.port), (Some("a".into()), Some(5432)));
        assert!(server_of(None).is_err());
    }
}
