//! Decides which changes of a cluster wake an agent's loop. Pure.
//!
//! WAL positions change all the time and wake no agent, except through `status`: the leader writes it once per cycle,
//! and the cycles of the other members follow it.

use serde_json::{Map, Value};

use super::layout::read;
use pgherd_cluster::copying::COPYING;
use pgherd_cluster::{ClusterView, Member};

/// Fields of a member's value that change although nothing has happened.
const POSITIONS: [&str; 6] = ["xlog_location", "replay_lsn", "receive_lsn", "timeline", "after_crash", COPYING];

/// Whether the change from `before` to `after` should wake the loop of member `me` (`None`: a watcher that is not a
/// member). Of the members, only the coordinator's leader is woken by changes in other groups, and not by positions.
pub(super) fn is_significant(before: &ClusterView, after: &ClusterView, me: Option<&str>) -> bool {
    is_cluster_changed(before, after)
        || are_members_changed(before, after, me)
        || is_status_changed(before, after, me)
        || (me.is_none_or(|me| after.has_lock(me)) && are_workers_changed(before, after, me.is_none()))
}

/// Whether the new value of one key is certainly no [`is_significant`] change. `relative` is the key without the
/// cluster's prefix; `leads`: member `me` is the leader.
pub(super) fn is_insignificant(relative: &str, before: &[u8], after: &[u8], me: Option<&str>, leads: bool) -> bool {
    match relative.strip_prefix("members/") {
        Some(name) => me == Some(name) || !is_changed(&read::member(before), &read::member(after)),
        None => relative == "status" && leads,
    }
}

fn is_cluster_changed(before: &ClusterView, after: &ClusterView) -> bool {
    let request = |view: &ClusterView| {
        view.failover_request()
            .map(|key| (key.leader.clone(), key.candidate.clone(), key.scheduled_at.clone(), key.site.clone()))
    };
    let sync = |view: &ClusterView| (view.sync.leader.clone(), view.sync.quorum, view.sync.voters.clone());
    before.leader_name() != after.leader_name()
        || before.config_document() != after.config_document()
        || before.initialize != after.initialize
        || request(before) != request(after)
        || sync(before) != sync(after)
}

/// Ignores changes of the own value, because the agent wrote it. The loss of the own key counts.
fn are_members_changed(before: &ClusterView, after: &ClusterView, me: Option<&str>) -> bool {
    let is_me = |member: &&Member| me.is_some_and(|me| member.name == me);
    let has_lost_member = before.members.iter().any(|member| after.member(&member.name).is_none());
    let is_new_or_changed =
        |member: &Member| before.member(&member.name).is_none_or(|old| is_changed(&old.data, &member.data));
    has_lost_member || after.members.iter().filter(|member| !is_me(member)).any(is_new_or_changed)
}

fn is_changed(before: &Map<String, Value>, after: &Map<String, Value>) -> bool {
    let is_relevant = |key: &str| !POSITIONS.contains(&key);
    // Agents nearly always write the fields in the same order; then this comparison is sufficient and faster.
    if before.iter().filter(|(key, _)| is_relevant(key)).eq(after.iter().filter(|(key, _)| is_relevant(key))) {
        return false;
    }
    let differs = |key: &String| before.get(key) != after.get(key);
    before.keys().chain(after.keys()).filter(|key| is_relevant(key)).any(differs)
}

fn is_status_changed(before: &ClusterView, after: &ClusterView, me: Option<&str>) -> bool {
    before.status != after.status && !me.is_some_and(|me| after.has_lock(me))
}

fn are_workers_changed(before: &ClusterView, after: &ClusterView, with_status: bool) -> bool {
    let is_changed = |old: &ClusterView, new: &ClusterView| {
        is_cluster_changed(old, new) || are_members_changed(old, new, None) || (with_status && old.status != new.status)
    };
    before.workers.len() != after.workers.len()
        || after.workers.iter().any(|(group, view)| before.workers.get(group).is_none_or(|old| is_changed(old, view)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{KeyValue, view_from_keys};
    use pgherd_cluster::{FailoverKey, History, Lsn};
    use serde_json::{Value, json};

    fn view(pairs: &[(&str, Value)]) -> ClusterView {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let key = |(key, value): &(&str, Value)| KeyValue::new(format!("/s/d/{key}"), text(value));
        view_from_keys("/s/d/", &pairs.iter().map(key).collect::<Vec<_>>())
    }

    fn base() -> Vec<(&'static str, Value)> {
        vec![
            ("leader", json!("a")),
            ("config", json!({"ttl": 30})),
            ("initialize", json!("7710267184385916675")),
            ("failover", json!({})),
            ("members/a", json!({"state": "running", "role": "primary", "xlog_location": 1})),
            ("members/b", json!({"state": "running", "role": "replica", "xlog_location": 1, "tags": {"x": 1}})),
            ("status", json!({"optime": 1})),
        ]
    }

    fn with(key: &'static str, value: Value) -> ClusterView {
        let mut pairs = base();
        pairs.retain(|(name, _)| *name != key);
        pairs.push((key, value));
        view(&pairs)
    }

    fn without(key: &str) -> ClusterView {
        view(&base().into_iter().filter(|(name, _)| *name != key).collect::<Vec<_>>())
    }

    fn is_woken(after: &ClusterView, me: &str) -> bool {
        is_significant(&view(&base()), after, Some(me))
    }

    /// [`is_insignificant`] never contradicts [`is_significant`].
    #[test]
    fn an_insignificant_key_change_is_no_significant_cluster_change() {
        let others = [
            ("members/a", json!({"state": "stopped"}), false),
            ("members/b", json!({"state": "running", "role": "replica", "xlog_location": 7, "tags": {"x": 1}}), true),
            ("members/b", json!({"state": "stopped", "role": "replica", "xlog_location": 1, "tags": {"x": 1}}), false),
            ("members/b", json!("postgres://x"), false),
            ("status", json!({"optime": 2}), false),
            ("leader", json!("b"), false),
            ("config", json!({"ttl": 31}), false),
            ("failover", json!({"member": "b"}), false),
            ("sync", json!({"leader": "a"}), false),
            ("history", json!([]), false),
        ];
        let bytes = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned).into_bytes();
        for (key, after, is_position) in others {
            let before = base().into_iter().find(|(name, _)| *name == key).map(|(_, value)| value);
            let before = before.unwrap_or(json!({}));
            for me in [Some("a"), Some("b"), Some("c"), None] {
                let is_insignificant = is_insignificant(key, &bytes(&before), &bytes(&after), me, me == Some("a"));
                let is_woken = is_significant(&view(&base()), &with(key, after.clone()), me);
                assert!(!is_insignificant || !is_woken, "{key} {after} {me:?}");
                let is_own = key.strip_prefix("members/").is_some_and(|name| me == Some(name));
                assert_eq!(
                    is_insignificant,
                    is_position || is_own || (key == "status" && me == Some("a")),
                    "{key} {me:?}"
                );
            }
        }
    }

    #[test]
    fn positions_of_other_members_are_insignificant() {
        let after = with(
            "members/b",
            json!({"timeline": 2, "role": "replica", "state": "running", "xlog_location": 9, "replay_lsn": 9,
                "receive_lsn": 9, "tags": {"x": 1}, "copying": {"percent": 9}}),
        );
        assert!(!is_woken(&after, "a") && !is_woken(&after, "b") && !is_woken(&after, "c"));
    }

    #[test]
    fn versions_and_other_documents_are_insignificant() {
        assert!(!is_woken(&view(&base()), "b"));
        let mut after = view(&base());
        after.members[0].version = pgherd_cluster::Version::new(5);
        after.failover = Some(FailoverKey { version: pgherd_cluster::Version::new(99), ..FailoverKey::default() });
        after.history = Some(History { raw: json!([]) });
        after.failsafe = Some(Default::default());
        assert!(!is_woken(&after, "b"));
        assert!(!is_woken(&without("failover"), "b"));
    }

    #[test]
    fn significant_changes_wake_every_member() {
        let changes = [
            with("leader", json!("b")),
            without("leader"),
            with("leader", json!("")),
            with("config", json!({"ttl": 31})),
            without("config"),
            without("initialize"),
            with("initialize", json!("")),
            with("failover", json!({"leader": "a"})),
            with("sync", json!({"leader": "a", "quorum": 0, "sync_standby": null})),
            with("members/c", json!({})),
            without("members/b"),
        ];
        for after in changes {
            assert!(is_woken(&after, "a") && is_woken(&after, "b") && is_woken(&after, "z"), "{after:?}");
        }
    }

    #[test]
    fn other_fields_of_other_members_are_significant() {
        for (field, value) in [
            ("state", json!("stopped")),
            ("role", json!("promoted")),
            ("tags", json!({"x": 2})),
            ("api_url", json!("http://other")),
            ("conn_url", json!("postgres://other")),
            ("pause", json!(true)),
            ("pending_restart", json!(true)),
            ("checkpoint_after_promote", json!(false)),
            ("replication_state", json!("streaming")),
        ] {
            let mut after = view(&base());
            after.members[1].data.insert(field.to_owned(), value);
            assert!(is_woken(&after, "a"), "{field}");
            assert!(!is_woken(&after, "b"), "own {field}");
        }
        let mut after = view(&base());
        after.members[1].data.remove("tags");
        assert!(is_woken(&after, "a"));
    }

    #[test]
    fn only_the_loss_of_the_own_key_is_significant() {
        assert!(is_woken(&without("members/b"), "b"));
        assert!(!is_significant(&without("members/b"), &view(&base()), Some("b")));
    }

    #[test]
    fn a_new_status_wakes_all_but_the_leader() {
        let mut after = view(&base());
        after.status.optime = Some(Lsn(2));
        assert!(!is_woken(&after, "a"));
        assert!(is_woken(&after, "b"));
        assert!(is_significant(&view(&base()), &after, None));
    }

    #[test]
    fn other_groups_wake_only_the_leader_and_watchers_that_are_not_members() {
        let mut after = view(&base());
        after.workers.insert(1, view(&base()));
        assert!(is_woken(&after, "a"));
        let mut moved_on = after.clone();
        moved_on.workers.get_mut(&1).unwrap().status.optime = Some(Lsn(2));
        assert!(!is_significant(&after, &moved_on, Some("a")) && is_significant(&after, &moved_on, None));
        assert!(!is_woken(&after, "b"));
        assert!(is_significant(&view(&base()), &after, None));
        assert!(!is_significant(&after, &after.clone(), None));
    }
}
