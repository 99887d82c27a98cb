//! What the tasks of the coordinator's leader share about one database.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{Notify, watch};

use pgherd_cluster::citus::{CitusMetadata, GroupProblem};
use pgherd_ha::citus::WantedGroup;
use pgherd_postgres::citus::CitusSession;
use pgherd_postgres::{PgError, Server};

/// What the DCS asks of the coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WantedGroups {
    pub(super) groups: BTreeMap<u32, WantedGroup>,
    /// In maintenance mode, and while a database is detached, the coordinator only looks.
    pub(super) is_resting: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DatabaseState {
    /// As last read. It says whether there is work; the work reads it again.
    pub(super) metadata: Option<CitusMetadata>,
    /// The number of shards in each group.
    pub(super) shards: BTreeMap<u32, u64>,
    pub(super) paused: BTreeSet<u32>,
    /// Why the last attempt to route a group has failed.
    pub(super) route_failures: BTreeMap<u32, String>,
    /// `None`: the groups were not asked yet.
    pub(super) problems: Option<Vec<GroupProblem>>,
    /// Why the last attempt to attach it has failed.
    pub(super) why_detached: Option<String>,
}

impl DatabaseState {
    pub(super) fn is_detached(&self) -> bool {
        self.metadata.as_ref().is_some_and(CitusMetadata::is_detached)
    }
}

pub(super) struct KeptDatabase {
    pub(super) name: String,
    pub(super) server: Arc<Server>,
    pub(super) wanted: watch::Receiver<WantedGroups>,
    pub(super) state: watch::Sender<DatabaseState>,
    /// Begins the next round of the upkeep at once.
    pub(super) upkeep_due: Notify,
}

impl KeptDatabase {
    pub(super) fn new(name: &str, server: &Arc<Server>, wanted: watch::Receiver<WantedGroups>) -> Self {
        let (name, server) = (name.to_owned(), Arc::clone(server));
        Self { name, server, wanted, state: watch::Sender::default(), upkeep_due: Notify::new() }
    }

    pub(super) async fn connect(&self) -> Result<CitusSession, PgError> {
        CitusSession::open(self.server.installation(), &self.name).await
    }

    /// Notifies the other tasks only of a real change.
    pub(super) fn update(&self, change: impl FnOnce(&mut DatabaseState)) {
        self.state.send_if_modified(|state| {
            let before = state.clone();
            change(state);
            *state != before
        });
    }

    /// Reads the metadata, for the other tasks, too.
    pub(super) async fn read_metadata(&self, session: &CitusSession) -> Result<CitusMetadata, PgError> {
        let metadata = session.metadata().await?;
        self.update(|state| state.metadata = Some(metadata.clone()));
        Ok(metadata)
    }
}
