//! Replicas that run an old version of Patroni. They do not publish whether they replicate, but their upstream does.
//! Pure.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Part, Row};

impl Part {
    /// The members from which replicas of unknown state should stream, with the URLs of their REST APIs.
    pub fn upstreams_of_unknown(&self) -> BTreeMap<String, String> {
        let unknown = self.rows.iter().filter(|row| row.is_replication_unknown);
        let upstreams = unknown.filter_map(|row| self.row(self.upstream(row)?));
        upstreams.filter_map(|row| Some((row.name.clone(), row.api_url.clone()?))).collect()
    }

    /// Sets the state of the replicas that should stream from `upstream`. `senders`: its field `replication`.
    pub fn add_senders(&mut self, upstream: &str, senders: &[Value]) {
        let streams = |name: &str| {
            let is_of = |sender: &&Value| sender["application_name"].as_str() == Some(name);
            senders.iter().filter(is_of).any(|sender| matches!(sender["state"].as_str(), Some("streaming" | "catchup")))
        };
        let of_upstream: Vec<bool> = self.rows.iter().map(|row| self.upstream(row) == Some(upstream)).collect();
        for (row, _) in self.rows.iter_mut().zip(of_upstream).filter(|(_, is_of)| *is_of) {
            if row.is_replication_unknown && streams(&row.name) {
                "streaming".clone_into(&mut row.state);
                row.is_replication_unknown = false;
            } else if !reads_archive_only(row) {
                row.is_replication_unknown = false;
            }
        }
    }

    fn upstream<'a>(&'a self, row: &'a Row) -> Option<&'a str> {
        // The leader of a standby cluster follows a server that is no member.
        if row.role.is_leader() { None } else { row.follows.as_deref().or(self.leader.as_deref()) }
    }

    fn row(&self, name: &str) -> Option<&Row> {
        self.rows.iter().find(|row| row.name == name)
    }
}

/// Such a replica is known to no other member.
fn reads_archive_only(row: &Row) -> bool {
    row.tags.as_ref().is_some_and(|tags| tags.get("nostream").is_some_and(pgherd_cluster::tags::is_truthy))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::view::{Groups, MembersView, members};
    use pgherd_cluster::builder::ClusterBuilder;

    /// `a` leads, and the other two run Patroni 2.1.7.
    fn view() -> MembersView {
        let all = ClusterBuilder::new(&["a", "b", "c"]);
        let old = |all: ClusterBuilder, name| all.member_field(name, "version", json!("2.1.7"));
        members("demo", Groups::Plain, &old(old(all, "b"), "c").build(), false)
    }

    #[test]
    fn an_absent_state_is_unknown_and_no_problem() {
        let view = view();
        assert_eq!(view.problem_texts(), [""; 0]);
        assert!(view.rows().all(|row| row.serves() && row.is_replication_unknown == (row.name != "a")));
    }

    #[test]
    fn the_upstream_knows_who_streams() {
        let mut view = view();
        assert_eq!(view.parts[0].upstreams_of_unknown().into_keys().collect::<Vec<_>>(), ["a"]);
        view.parts[0].add_senders("a", &[json!({"application_name": "b", "state": "streaming"})]);
        assert_eq!(view.parts[0].rows[1].state, "streaming");
        assert_eq!(view.problem_texts(), ["c is running, but not replicating from anywhere"]);
    }
}
