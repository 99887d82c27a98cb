//! What `pgherd init --citus` and `pgherd join --group` add to the configuration of a new member.

use serde_json::{Map, Value, json};

use super::logins::CONNINFO;
use crate::backup::BACKUP_METHOD;
use crate::generate::map_at;
use pgherd_cluster::citus::COORDINATOR;

/// A statement for a lost host ends after 10 s. A shorter limit would also end one for a worker that only stalls.
const TIME_LIMITS: &str = "tcp_user_timeout=10000 keepalives_idle=5 keepalives_interval=2";

/// A new group does not inherit these dynamic settings. A copied slot would have no consumer, and would retain WAL.
const OF_ONE_GROUP: [&str; 8] = [
    "pause",
    "pause_until",
    "permanent_replication_slots",
    "permanent_slots",
    "poolers",
    "slots",
    "standby_cluster",
    "upgrade",
];

/// Makes the first member of a cluster its coordinator. `ca`: the file with the cluster's authority.
pub fn make_coordinator(document: &mut Map<String, Value>, databases: &[String], ca: &str) {
    let section = json!({"group": COORDINATOR, "databases": databases, "trust_certificates": true});
    document.insert("citus".to_owned(), section);
    map_at(document, &["postgresql", "parameters"]).insert("ssl_ca_file".to_owned(), ca.into());
    let shared = map_at(document, &["bootstrap", "dcs", "postgresql", "parameters"]);
    shared.insert(CONNINFO.to_owned(), TIME_LIMITS.into());
    shared.insert("citus.node_connection_timeout".to_owned(), 3000.into());
    // Each database takes one for its upkeep, and several while shards move.
    shared.insert("max_worker_processes".to_owned(), (8 + 4 * databases.len()).into());
}

/// Turns the configuration of any member into one for this group. If the new member creates the group, that begins
/// with the `coordinator`'s dynamic configuration.
pub fn move_to_group(document: &mut Map<String, Value>, group: u32, coordinator: Option<&Map<String, Value>>) {
    let before = map_at(document, &["citus"]).insert("group".to_owned(), group.into());
    if let Some(backup) = document.get_mut("backup").and_then(Value::as_object_mut) {
        backup.retain(|key, _| key != "stanza" || before == Some(group.into()));
    }
    let bootstrap = map_at(document, &["bootstrap"]);
    // The data of the other member may have come from a backup or a copy.
    bootstrap.retain(|key, _| !["method", BACKUP_METHOD].contains(&key.as_str()));
    if let Some(mut settings) = coordinator.cloned() {
        settings.retain(|key, _| !OF_ONE_GROUP.contains(&key.as_str()));
        bootstrap.insert("dcs".to_owned(), settings.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_member_gets_nothing_that_belongs_to_another_group() {
        let coordinator = json!({"ttl": 40, "pause": true, "slots": {"feed": {"type": "physical"}}});
        for (group, backup) in [(1, json!({"stanza": "one"})), (2, json!({}))] {
            let bootstrap = json!({"method": "backup", "backup": {"accept_loss": true}, "dcs": {"loop_wait": 1}});
            let mut document = json!({"citus": {"group": 1}, "backup": {"stanza": "one"}, "bootstrap": bootstrap});
            move_to_group(document.as_object_mut().unwrap(), group, coordinator.as_object());
            assert_eq!(
                document,
                json!({"citus": {"group": group}, "backup": backup, "bootstrap": {"dcs": {"ttl": 40}}})
            );
        }
    }
}
