//! The objects of a copy before and after `pg_upgrade`, which leaves some out without a word.

use std::collections::BTreeMap;

use crate::cluster::upgrade::UpgradeObstacle;
use crate::config::backup::shell_quote;
use crate::postgres::PgError;
use crate::postgres::connection::PgSession;
use crate::postgres::isolated_server::IsolatedServer;

use super::{databases, failed};

const INVENTORY: &str = include_str!("inventory.sql");

/// For each database and fact, the name of its object.
#[derive(Debug, Default)]
pub(super) struct Inventory(BTreeMap<(String, String), String>);

impl Inventory {
    /// Reads all databases. `session`: to one of them.
    pub(super) async fn take(server: &IsolatedServer<'_>, session: &PgSession) -> Result<Self, PgError> {
        let mut facts = BTreeMap::new();
        for (i, database) in databases(session).await?.iter().enumerate() {
            let here = server.connect(Some(database)).await?;
            here.batch_execute("SET ROLE NONE; SET statement_timeout = 0").await.map_err(failed)?;
            let rows = here.query(INVENTORY, &[&(i == 0)]).await.map_err(failed)?;
            facts.extend(rows.iter().map(|row| ((database.clone(), row.get(1)), row.get(0))));
        }
        Ok(Self(facts))
    }

    /// What `after` lacks, once for each object, except the objects that the operator has `accepted` to lose.
    pub(super) fn losses(&self, after: &Self, accepted: &[String]) -> Vec<UpgradeObstacle> {
        let mut lost: BTreeMap<(&String, &String), &String> = BTreeMap::new();
        for (key @ (database, fact), name) in &self.0 {
            if !after.0.contains_key(key) && !accepted.contains(name) {
                // The shortest fact is the object itself.
                let known = lost.entry((database, name)).or_insert(fact);
                *known = std::cmp::min_by_key(*known, fact, |fact| fact.len());
            }
        }
        let obstacle = |((database, name), fact): ((&String, &String), &String)| UpgradeObstacle {
            database: Some(database.clone()),
            what: format!("pg_upgrade does not take along {fact}"),
            solution: Some(format!("--accept-loss {}", shell_quote(name))),
        };
        lost.into_iter().map(obstacle).collect()
    }
}
