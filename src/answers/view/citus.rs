//! The groups of a Citus cluster: what its coordinator reports, and how advice names them. Pure.

use super::advice::Target;
use super::groups::Groups;
use super::members::{MembersView, Part};
use pgherd_cluster::citus::{COORDINATOR, GroupsReport};
use pgherd_cluster::{ClusterView, MemberReport};

/// What the leader in these keys of group 0 reports; `None`: there is none, it runs Patroni, or has read no rows.
pub fn groups_report(coordinator: &ClusterView) -> Option<GroupsReport> {
    MemberReport::of(&coordinator.leader_member()?.data).groups.filter(|report| !report.routes.is_empty())
}

/// Adds `--group` to the commands for `cluster` in this text. Pasted without it, they would work on the group of the
/// operator's configuration.
pub fn advice_in_group(text: &str, cluster: &str, groups: Groups) -> String {
    const PROGRAM: &str = "pgherdctl ";
    let (group, only) = match groups {
        Groups::Plain => return text.to_owned(),
        Groups::One(group) => (group, ""),
        // The operations of the whole cluster are the coordinator's.
        Groups::All => (COORDINATOR.into(), "op "),
    };
    let with_group = |command: &str| {
        let is_for_all =
            ["clone ", "group ", "restore ", "rotate ", "runbook "].iter().any(|word| command.starts_with(word))
                || command.contains("--group");
        let mut start = 0;
        // The name follows at most two words of the command, and an ID.
        for word in command.split(' ').take(4).filter(|_| !is_for_all && command.starts_with(only)) {
            if start > 0 && word.trim_end_matches([';', ',', ')', '`', '\n']) == cluster {
                // These commands take no option between their two names.
                let has_two_names = ["forget ", "leave "].iter().any(|word| command.starts_with(word));
                let (before, after) = command.split_at(if has_two_names { start - 1 } else { start + cluster.len() });
                return format!("{before} --group {group}{after}");
            }
            start += word.len() + 1;
        }
        command.to_owned()
    };
    let mut parts = text.split(PROGRAM);
    let first = parts.next().unwrap_or_default().to_owned();
    Vec::from_iter(std::iter::once(first).chain(parts.map(with_group))).join(PROGRAM)
}

impl MembersView {
    /// The groups to name in advice about this part.
    pub fn groups_of(&self, part: &Part) -> Groups {
        if self.groups == Groups::Plain { Groups::Plain } else { Groups::One(part.group) }
    }

    /// What the coordinator's leader reports, if group 0 is shown.
    pub fn groups_report(&self) -> Option<&GroupsReport> {
        let coordinator = self.parts.first()?;
        coordinator.rows.iter().find(|row| Some(&row.name) == coordinator.leader.as_ref())?.report.groups.as_ref()
    }

    /// The target of commands about this part.
    pub fn target(&self, part: &Part) -> Target<'_> {
        Target { cluster: &self.cluster, groups: self.groups_of(part) }
    }

    /// The workers without shards, if others have some.
    pub fn empty_groups(&self) -> Vec<u32> {
        let routes = self.groups_report().map(|report| report.routes.as_slice()).unwrap_or_default();
        let is_used = routes.iter().any(|route| route.shards > 0);
        routes.iter().filter(|it| is_used && it.shards == 0 && it.group != COORDINATOR).map(|it| it.group).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::view::members;
    use pgherd_cluster::{ConfigKey, LeaderKey, Member, Version};

    fn group(host: &str, more: &Value) -> ClusterView {
        let mut data =
            json!({"conn_url": format!("postgres://{host}:5432/postgres"), "role": "primary", "state": "running"});
        data.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap_or_default());
        let member = Member { data: data.as_object().unwrap().clone(), ..Member::unknown(host.into()) };
        let leader = LeaderKey { name: host.into(), version: Version::new(1), session: None };
        ClusterView { leader: Some(leader), members: vec![member], ..ClusterView::default() }
    }

    #[test]
    fn advice_names_its_group() {
        let cases = [
            ("  -> pgherdctl explain demo a2", "  -> pgherdctl explain demo @ a2"),
            (
                "pgherdctl explain demo; or: pgherdctl op show 12 demo",
                "pgherdctl explain demo @; or: pgherdctl op show 12 demo @",
            ),
            (
                "pgherdctl forget demo a2; pgherdctl leave demo a1",
                "pgherdctl forget @ demo a2; pgherdctl leave @ demo a1",
            ),
            ("see `pgherdctl backup list demo`", "see `pgherdctl backup list demo @`"),
            (
                "pgherdctl resume demo --group 0; pgherdctl roll demo",
                "pgherdctl resume demo --group 0; pgherdctl roll demo @",
            ),
            ("pgherdctl group rebalance demo", "pgherdctl group rebalance demo"),
            ("cluster demo: pgherdctl list demo2", "cluster demo: pgherdctl list demo2"),
        ];
        for (text, expected) in cases {
            assert_eq!(advice_in_group(text, "demo", Groups::One(1)), expected.replace('@', "--group 1"));
            assert_eq!(advice_in_group(text, "demo", Groups::Plain), text);
        }
        let whole = advice_in_group("pgherdctl list demo; pgherdctl op show 1 demo", "demo", Groups::All);
        assert_eq!(whole, "pgherdctl list demo; pgherdctl op show 1 demo --group 0");
    }

    #[test]
    fn a_lost_group_is_reported_once_and_with_its_shards() {
        let silent = json!([{"group": 1, "is_outage": true, "text": "silent"}]);
        let removed =
            ConfigKey { version: Version::new(1), document: json!({"citus_removed": true}).as_object().cloned() };
        let drained = ClusterView { config: Some(removed), ..group("c", &Value::Null) };
        let impact = "; statements for 8 of 32 shards, DDL and writes to reference tables fail or wait";
        let cases = [
            (1, group("a", &Value::Null), json!([]), vec![]),
            (1, ClusterView::default(), json!([]), vec![format!("group 1 has no primary{impact}")]),
            (1, ClusterView::default(), silent.clone(), vec![format!("silent{impact}")]),
            (1, group("a", &Value::Null), silent, vec![format!("silent{impact}")]),
            (1, group("b", &Value::Null), json!([]), vec![format!("to b:5432 yet{impact}")]),
            (3, group("c", &Value::Null), json!([]), vec!["group 3 is not registered yet".to_owned()]),
            (3, drained.clone(), json!([]), vec!["its members have not left".to_owned()]),
            (3, ClusterView { members: Vec::new(), ..drained }, json!([]), vec![]),
        ];
        for (number, worker, problems, expected) in cases {
            let routes = json!([{"group": 1, "primary": "a:5432", "shards": 8}, {"group": 2, "primary": "z:5432", "shards": 24}]);
            let mut view = group("c0", &json!({"groups": {"routes": routes, "problems": problems}}));
            view.workers.insert(number, worker);
            let found = members("demo", Groups::All, &view, false).group_problems();
            let is_expected = found.iter().zip(&expected).all(|(found, words)| found.text.contains(words));
            assert!(is_expected && found.len() == expected.len(), "{expected:?}: {found:?}");
        }
    }
}
