//! Recovers the prepared transactions that this group has begun, in place of Citus's own timer. Like that timer, it
//! covers all databases, and goes on in maintenance mode.

use std::time::Duration;

use pgherd_postgres::citus::CitusSession;
use pgherd_postgres::citus::recovery::recover_and_forget;
use pgherd_postgres::installation::Installation;
use tokio::time::timeout;
use tracing::warn;

use crate::shared_state::SharedState;

/// The default of Citus's timer.
const PERIOD: Duration = Duration::from_secs(60);

/// The time until the next attempt, while a recovery is incomplete.
const RETRY_PERIOD: Duration = Duration::from_secs(5);

/// Runs until the task is dropped. A new leader recovers at once.
pub(super) async fn run(installation: &Installation, shared: &SharedState) {
    let (mut roles, mut earlier) = (shared.role_changes(), Vec::new());
    loop {
        let problems = recover_all(installation, shared).await;
        for problem in problems.iter().filter(|problem| !earlier.contains(*problem)) {
            warn!("Citus: the recovery of prepared transactions is repeated: {problem}");
        }
        let period = if problems.is_empty() { PERIOD } else { RETRY_PERIOD };
        earlier = problems;
        // The end of the period and a change of the role both begin the next recovery.
        let _ = timeout(period, roles.changed()).await;
    }
}

/// Returns the problems. One database with a problem does not hold up the others.
async fn recover_all(installation: &Installation, shared: &SharedState) -> Vec<String> {
    if !shared.leads_as_primary() {
        return Vec::new();
    }
    let names = async { CitusSession::open(installation, &installation.config().database).await?.databases().await };
    let names = match names.await {
        Ok(names) => names,
        Err(error) => return vec![error.to_string()],
    };
    let mut problems = Vec::new();
    for name in names {
        // A former leader lacks the records of its successor, and would roll back their transactions.
        if !shared.leads_as_primary() {
            break;
        }
        match recover_and_forget(installation, &name).await {
            Ok(None) => {}
            Ok(Some(group)) => problems.push(format!("in database {name}, group {group} may have had no primary")),
            Err(error) => problems.push(format!("in database {name}, {error}")),
        }
    }
    problems
}
