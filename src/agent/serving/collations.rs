//! Finds the databases in which an index uses a collation whose version has changed. That takes a session in each
//! database, so a request goes on where the last one ran out of time, and repeats the earlier results for the rest.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use pgherd_postgres::client::query;
use pgherd_postgres::installation::Installation;

/// The time for the databases of one request.
const LIMIT: Duration = Duration::from_millis(700);

/// The results so far.
#[derive(Default)]
pub(super) struct IndexCollations {
    changed: BTreeSet<String>,
    last_visited: String,
}

impl IndexCollations {
    /// Returns those of the databases that have such an index.
    pub(super) async fn check(&mut self, installation: &Installation, mut databases: Vec<String>) -> BTreeSet<String> {
        let deadline = Instant::now() + LIMIT;
        self.changed.retain(|name| databases.contains(name));
        databases.sort();
        let next = databases.partition_point(|name| *name <= self.last_visited);
        databases.rotate_left(next);
        for (visited, name) in databases.into_iter().enumerate() {
            let ask = async { query::has_changed_index_collation(&*installation.visit(&name).await.ok()?).await.ok() };
            let answer = timeout_at(deadline, ask).await;
            // A database that needs all the time must not hide the following ones.
            if answer.is_ok() || visited == 0 {
                self.last_visited.clone_from(&name);
            }
            match answer {
                Ok(Some(true)) => _ = self.changed.insert(name),
                Ok(Some(false)) => _ = self.changed.remove(&name),
                Ok(None) => {}
                Err(_) => break,
            }
        }
        self.changed.clone()
    }
}
