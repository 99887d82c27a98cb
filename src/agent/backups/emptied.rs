//! Raises an alarm for a repository that has become empty, instead of creating it again.

use tokio_util::sync::CancellationToken;
use tracing::debug;

use pgherd_cluster::backup::BackupSummary;
use pgherd_postgres::PgError;
use pgherd_postgres::backup::known_repository;

use super::{Backups, RepositoryChecks};

impl Backups {
    /// Learns whether the repository has had backups. `has_backups`: this member has just listed some.
    pub(super) async fn note_repository(&self, has_backups: bool) {
        let view = self.shared.snapshot();
        let published =
            view.and_then(|view| view.members.iter().find_map(|it| BackupSummary::of(&it.data)?.repository));
        match known_repository::update(self.server.installation(), has_backups, published).await {
            Ok(known) => self.state.lock().known = known,
            // The engine's other files are in the same directory, and their failure is reported.
            Err(error) => debug!("it is not noted that the repository has backups: {error}"),
        }
    }

    /// Fails if the repository has had backups and is empty. A leader then looks again in each round.
    pub(super) async fn check_not_emptied(&self, stop: &CancellationToken) -> Result<(), PgError> {
        if self.state.lock().known.is_none() {
            return Ok(());
        }
        let Some(alarm) = known_repository::alarm(self.server.installation(), stop).await? else { return Ok(()) };
        let mut state = self.state.lock();
        (state.checks, state.published.backups) = (RepositoryChecks::default(), Some(Vec::new()));
        Err(PgError::Refused(alarm))
    }
}
