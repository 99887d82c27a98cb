//! The passwords of `postgresql.authentication` that the server takes from their files.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgherd_cluster::declared::password::AgentPassword;
use pgherd_postgres::agent_passwords::{PasswordComparer, RolePasswords};
use pgherd_postgres::client::connection::PgSession;
use pgherd_postgres::{PgError, Server};

use super::configuration::ConfigFiles;
use crate::shared_state::SharedState;

/// What `GET /server_health` and the task that sets the passwords share.
pub(crate) struct AgentPasswordFiles {
    files: Arc<ConfigFiles>,
    server: Arc<Server>,
    shared: Arc<SharedState>,
    comparer: PasswordComparer,
}

impl AgentPasswordFiles {
    pub(crate) fn new(files: &Arc<ConfigFiles>, server: &Arc<Server>, shared: &Arc<SharedState>) -> Self {
        let (files, server, shared) = (Arc::clone(files), Arc::clone(server), Arc::clone(shared));
        Self { files, server, shared, comparer: PasswordComparer::default() }
    }

    /// Whether other clusters or Citus groups have these users, too. The leader does not ask their members.
    pub(crate) fn are_shared(&self) -> bool {
        let has_other_site = self.shared.read(|it| it.settings.sites.is_some() || it.settings.is_standby_cluster());
        has_other_site || self.server.installation().config().citus.is_some()
    }

    /// The passwords that the leader may set.
    pub(crate) fn wanted(&self) -> RolePasswords {
        if self.are_shared() { RolePasswords::new() } else { self.in_files() }
    }

    /// The passwords as last read. There are none while `rotate authority` replaces them.
    pub(crate) fn in_files(&self) -> RolePasswords {
        let (config, origins) = (self.server.installation().config(), self.files.origins());
        if !self.files.rotating.lock().restapi.is_empty() {
            return RolePasswords::new();
        }
        let users = [
            ("postgresql.authentication.rewind.password", config.rewind.as_ref()),
            ("postgresql.authentication.replication.password", Some(&config.replication)),
            ("postgresql.authentication.superuser.password", Some(&config.superuser)),
        ];
        let with_file =
            users.into_iter().filter_map(|(setting, user)| user.filter(|_| origins.is_secret_file(setting)));
        with_file.filter_map(|user| user.username.clone().zip(user.password.clone())).collect()
    }

    /// See [`PasswordComparer::compare`].
    pub(crate) async fn compare(
        &self,
        session: &PgSession,
        wanted: &RolePasswords,
    ) -> Result<BTreeMap<String, AgentPassword>, PgError> {
        self.comparer.compare(session, wanted).await
    }
}
