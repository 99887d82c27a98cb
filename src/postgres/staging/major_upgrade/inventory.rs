//! The objects of a server before and after `pg_upgrade`, which leaves some out without a word.

use std::collections::BTreeMap;

use postgres_protocol::escape::escape_identifier;

use crate::PgError;
use crate::client::connection::PgSession;
use crate::installation::Installation;
use crate::staging::isolated_server::IsolatedServer;
use pgherd_cluster::upgrade::{UpgradeObstacle, UpgradeOrder};
use pgherd_config::backup::shell_quote;

use super::{databases, databases_of, failed};

const INVENTORY: &str = include_str!("inventory.sql");

/// The facts of [`INVENTORY`] that `pg_upgrade` is known to leave out.
const KNOWN_LOSSES: &str = "SELECT identity, 'index ' || identity FROM pg_index JOIN pg_class c ON c.oid = indexrelid, \
     pg_identify_object('pg_class'::regclass, indexrelid, 0) \
     WHERE relkind = 'i' AND relpersistence <> 't' AND NOT (indisvalid AND indisready) AND identity !~ '^pg_toast' \
     UNION ALL SELECT roname, format('replication origin %s with its position', roname) FROM pg_replication_origin \
     WHERE roname !~ '^pg_[0-9_]+$' AND $1::bool";

/// The name of the fact with their number, which clients change all the time.
const LARGE_OBJECTS: &str = "large objects";

/// What the databases of a server have.
#[derive(Debug, Default)]
pub struct Inventory {
    /// The first one also has the facts of the whole server.
    databases: Vec<String>,
    /// For each database and fact, the name of its object.
    facts: BTreeMap<(String, String), String>,
}

impl Inventory {
    /// Reads all databases of a copy. `session`: to one of them.
    pub(super) async fn of_copy(server: &IsolatedServer<'_>, session: &PgSession) -> Result<Self, PgError> {
        let mut inventory = Self::default();
        for database in databases(session).await? {
            let here = server.connect(Some(&database)).await?;
            inventory.add(&here, database, INVENTORY).await?;
        }
        Ok(inventory)
    }

    /// Reads all databases of the cluster's server.
    ///
    /// # Errors
    ///
    /// Fails if one does not answer.
    pub async fn of_cluster(installation: &Installation) -> Result<Self, PgError> {
        Self::read(installation, databases_of(installation).await?, INVENTORY).await
    }

    async fn read(installation: &Installation, databases: Vec<String>, query: &str) -> Result<Self, PgError> {
        let mut inventory = Self::default();
        for database in databases {
            inventory.add(&installation.connect_unlimited(Some(&database)).await?, database, query).await?;
        }
        Ok(inventory)
    }

    async fn add(&mut self, session: &PgSession, database: String, query: &str) -> Result<(), PgError> {
        let rows = session.query(query, &[&self.databases.is_empty()]).await.map_err(failed)?;
        self.facts.extend(rows.iter().map(|row| ((database.clone(), row.get(1)), row.get(0))));
        self.databases.push(database);
        Ok(())
    }

    /// What `after` lacks, once for each object, except the `accepted` ones: database and name, and the fact.
    fn lacking(&self, after: &Self, accepted: &[String]) -> BTreeMap<(&String, &String), &String> {
        let mut lost: BTreeMap<(&String, &String), &String> = BTreeMap::new();
        for (key @ (database, fact), name) in &self.facts {
            if !after.facts.contains_key(key) && !accepted.contains(name) {
                // The shortest fact is the object itself.
                let known = lost.entry((database, name)).or_insert(fact);
                *known = std::cmp::min_by_key(*known, fact, |fact| fact.len());
            }
        }
        lost
    }

    /// What `after` lacks, except the objects that the operator has `accepted` to lose.
    pub(super) fn losses(&self, after: &Self, accepted: &[String]) -> Vec<UpgradeObstacle> {
        let obstacle = |((database, name), fact): ((&String, &String), &String)| UpgradeObstacle {
            database: Some(database.clone()),
            what: format!("pg_upgrade does not take along {fact}"),
            solution: Some(format!("--accept-loss {}", shell_quote(name))),
        };
        self.lacking(after, accepted).into_iter().map(obstacle).collect()
    }

    /// What the cluster's upgraded server lacks, although the order does not name it.
    pub async fn missing_now(&self, installation: &Installation, order: &UpgradeOrder) -> Vec<UpgradeObstacle> {
        let after = match Self::read(installation, self.databases.clone(), INVENTORY).await {
            Ok(after) => after,
            Err(error) => {
                let what = format!("it is not known whether all objects have arrived: {error}");
                return vec![UpgradeObstacle { database: None, what, solution: None }];
            }
        };
        let dropped = order.drop_extensions.iter().flat_map(|name| [name.clone(), escape_identifier(name)]);
        let accepted: Vec<String> =
            dropped.chain(order.accepted_losses.iter().cloned()).chain([LARGE_OBJECTS.to_owned()]).collect();
        let missing = |((database, _), fact): ((&String, &String), &String)| UpgradeObstacle {
            database: Some(database.clone()),
            what: format!("{fact} is gone: pg_upgrade has left it out, unless a client has just removed it"),
            solution: Some("create it again if it is needed".to_owned()),
        };
        self.lacking(&after, &accepted).into_iter().map(missing).collect()
    }
}

/// What the running server has that `pg_upgrade` is known to leave out. It may have come after the rehearsal.
pub(super) async fn known_losses(
    installation: &Installation,
    accepted: &[String],
) -> Result<Vec<UpgradeObstacle>, PgError> {
    let found = Inventory::read(installation, databases_of(installation).await?, KNOWN_LOSSES).await?;
    Ok(found.losses(&Inventory::default(), accepted))
}
