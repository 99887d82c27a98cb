//! The server that a standby follows.

use serde::{Deserialize, Serialize};

use super::member::Member;
use super::names::MemberName;
use super::role::PostgresState;
use super::tags::Tags;
use super::view::ClusterView;

/// A server to stream from, clone from or rewind from. It contains no credentials: they come from the follower's own
/// configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    /// The member's name; `None`: the remote primary of a standby cluster.
    pub member: Option<MemberName>,
    /// Host, or hosts of a remote primary separated by commas; `None` when only archive settings are given.
    pub host: Option<String>,
    /// Port; 5432 when absent.
    pub port: Option<u16>,
    /// The database in the connection URL.
    pub database: Option<String>,
    /// The slot to stream from.
    pub slot: UpstreamSlot,
    /// `restore_command` of a standby cluster.
    pub restore_command: Option<String>,
    /// `archive_cleanup_command` of a standby cluster.
    pub archive_cleanup_command: Option<String>,
    /// `recovery_min_apply_delay` of a standby cluster, as configured.
    pub recovery_min_apply_delay: Option<String>,
    /// `create_replica_methods` of a standby cluster; empty: the default list.
    pub create_replica_methods: Vec<String>,
    /// It has taken over from this member's site: a rewind needs a copy of the local data, and not only of their WAL.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_taken_over: bool,
    /// The repository has a backup from before this member's timeline ended. The WAL that a rewind keeps can be
    /// replayed on it, so large data need no copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_older_backup: bool,
    /// The cluster is in a synchronous mode, so the commits that a rewind removes may all have been unconfirmed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_synchronous: bool,
}

/// The slot that a follower uses on its upstream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpstreamSlot {
    /// The slot named after the follower, if `use_slots` is on.
    #[default]
    Own,
    /// A configured slot (`primary_slot_name` of a standby cluster).
    Named(String),
    /// No slot (a standby cluster without `primary_slot_name`).
    None,
}

impl Upstream {
    /// Its name in messages.
    pub fn name(&self) -> &str {
        self.member.as_ref().map_or("the remote primary", |name| name.as_str())
    }
}

impl ClusterView {
    /// The member that `name`, with these tags, streams from; `None`: the leader.
    ///
    /// `replicatefrom` applies only while WAL can arrive that way. When the source is down, or when members name each
    /// other in a circle, the leader is the source until that changes.
    pub fn cascade_source(&self, name: &MemberName, tags: &Tags) -> Option<&Member> {
        let is_other = |source: &&str| **name != **source;
        let source = self.member(tags.replicatefrom().filter(is_other)?)?;
        let mut above = source;
        for _ in 0..self.members.len() {
            if self.has_lock(&above.name) {
                break;
            }
            let tags = above.tags();
            let Some(next) = tags.replicatefrom().filter(|next| *above.name != **next) else { break };
            if **name == *next {
                return None;
            }
            let Some(next) = self.member(next) else { break };
            above = next;
        }
        can_send_wal(source).then_some(source)
    }
}

/// Whether others can stream from this member: not while its server is down or its data directory is being replaced. A
/// server that is starting counts as available, and so does an unknown state.
fn can_send_wal(member: &Member) -> bool {
    !matches!(
        member.state(),
        Some(
            PostgresState::Initdb
                | PostgresState::InitdbFailed
                | PostgresState::CustomBootstrap
                | PostgresState::CustomBootstrapFailed
                | PostgresState::CreatingReplica
                | PostgresState::StartFailed
                | PostgresState::RestartFailed
                | PostgresState::Stopped
                | PostgresState::Crashed
        )
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn view(members: &[(&str, &str, Option<&str>)]) -> ClusterView {
        let member = |(name, state, from): &(&str, &str, Option<&str>)| {
            let mut data = json!({"state": state});
            if let Some(from) = from {
                data["tags"] = json!({"replicatefrom": from});
            }
            Member { data: data.as_object().cloned().unwrap_or_default(), ..Member::unknown((*name).into()) }
        };
        let leader =
            super::super::view::LeaderKey { name: "leader".into(), version: Default::default(), session: None };
        ClusterView { leader: Some(leader), members: members.iter().map(member).collect(), ..ClusterView::default() }
    }

    fn source_of(view: &ClusterView, name: &str) -> Option<String> {
        let tags = view.member(name).map(Member::tags).unwrap_or_default();
        view.cascade_source(&name.into(), &tags).map(|member| member.name.to_string())
    }

    #[test]
    fn replicatefrom_applies_while_the_source_can_send_wal() {
        let members = |state| {
            view(&[
                ("leader", "running", Some("deep")),
                ("middle", state, None),
                ("deep", "running", Some("middle")),
                ("deeper", "running", Some("deep")),
                ("lost", "running", Some("nobody")),
                ("self", "running", Some("self")),
            ])
        };
        let running = members("running");
        let expected =
            [("middle", None), ("deep", Some("middle")), ("deeper", Some("deep")), ("lost", None), ("self", None)];
        for (name, source) in expected {
            assert_eq!(source_of(&running, name).as_deref(), source, "{name}");
        }
        for (state, passes) in [
            ("starting", true),
            ("restarting", true),
            ("stopping", true),
            ("weird", true),
            ("stopped", false),
            ("crashed", false),
            ("creating replica", false),
            ("start failed", false),
        ] {
            assert_eq!(source_of(&members(state), "deep").is_some(), passes, "{state}");
            assert_eq!(source_of(&members(state), "deeper").as_deref(), Some("deep"), "only the neighbour counts");
        }
    }

    #[test]
    fn members_with_circular_replicatefrom_follow_the_leader() {
        let circle = view(&[
            ("leader", "running", None),
            ("a", "running", Some("b")),
            ("b", "running", Some("c")),
            ("c", "running", Some("a")),
            ("outside", "running", Some("a")),
        ]);
        for name in ["a", "b", "c"] {
            assert_eq!(source_of(&circle, name), None, "{name}");
        }
        assert_eq!(source_of(&circle, "outside").as_deref(), Some("a"));
    }
}
