//! What happens in a cluster while it changes, and what it still waits for. Pure.

use std::collections::BTreeSet;

use pgherd_cluster::{ClusterView, Member, PostgresState, Role};

use super::{Groups, Mode, Problem, Topic, in_state, members};

/// The state of a cluster before a change, and the steps that were reported since.
#[derive(Clone, Debug, Default)]
pub struct ClusterProgress {
    reported: BTreeSet<String>,
    /// Problems that existed before the change do not count.
    problems: Vec<String>,
    had_lag: bool,
    members: Vec<String>,
    /// Nothing waits for these members.
    given_up: Vec<String>,
}

impl ClusterProgress {
    /// Begins with this state.
    pub fn new(groups: Groups, view: &ClusterView) -> Self {
        let members = view.members.iter().map(|member| member.name.to_string()).collect();
        let (reported, fresh) = (steps(view).into_iter().collect(), Self::default());
        Self {
            reported,
            problems: fresh.problems(groups, view),
            had_lag: fresh.has_lag(groups, view),
            members,
            ..fresh
        }
    }

    /// Stops waiting for this member.
    pub fn give_up(&mut self, member: &str) {
        self.members.retain(|name| name != member);
        self.given_up.push(member.to_owned());
    }

    /// The steps since the last call, one sentence without a full stop each.
    pub fn news(&mut self, view: &ClusterView) -> Vec<String> {
        steps(view).into_iter().filter(|step| self.reported.insert(step.clone())).collect()
    }

    /// What the cluster waits for until it is as whole as before: a leader that accepts writes, and every other member
    /// streaming on its timeline.
    pub fn missing(&self, groups: Groups, view: &ClusterView) -> Vec<String> {
        let mode = Mode::of(view.config_document());
        let unready = view.leader_name().filter(|_| !Self::has_ready_leader(view));
        let mut missing = Vec::from_iter(unready.map(|name| format!("{name} does not accept writes yet")));
        if mode.is_paused {
            // In maintenance mode, servers that are down are not started.
            return missing;
        }
        let gone = self.members.iter().filter(|name| view.member(name).is_none());
        missing.extend(gone.map(|name| format!("{name} is gone from the DCS")));
        missing.extend(self.problems(groups, view).into_iter().filter(|problem| !self.problems.contains(problem)));
        missing
    }

    /// Whether there is a leader that accepts writes, or in a standby cluster any leader.
    pub fn has_ready_leader(view: &ClusterView) -> bool {
        let is_standby_cluster = Mode::of(view.config_document()).is_standby_cluster;
        view.leader_member().is_some_and(|leader| is_standby_cluster || leader.role() == Some(Role::Primary))
    }

    /// Whether a member lags since the change. It may only not have published its new position yet.
    pub fn has_new_lag(&self, groups: Groups, view: &ClusterView) -> bool {
        !self.had_lag && self.has_lag(groups, view)
    }

    fn has_lag(&self, groups: Groups, view: &ClusterView) -> bool {
        self.awaited_problems(groups, view).any(|problem| problem.topic == Topic::Lag)
    }

    fn problems(&self, groups: Groups, view: &ClusterView) -> Vec<String> {
        let is_relevant = |it: &Problem| matches!(it.topic, Topic::Leader | Topic::Replication | Topic::Sync);
        self.awaited_problems(groups, view).filter(is_relevant).map(|problem| problem.text).collect()
    }

    fn awaited_problems(&self, groups: Groups, view: &ClusterView) -> impl Iterator<Item = Problem> {
        let problems = members("", groups, view, false).problems().into_iter();
        problems.filter(|problem| problem.member.as_ref().is_none_or(|name| !self.given_up.contains(name)))
    }
}

/// The present state as sentences. A sentence that is new is a step.
fn steps(view: &ClusterView) -> Vec<String> {
    let mut steps = Vec::new();
    for member in &view.members {
        if !matches!(member.state(), Some(PostgresState::Running) | None) {
            steps.push(in_state(&member.name, member.state_text()));
        }
    }
    let Some(leader) = view.leader_name() else { return steps };
    steps.push(format!("{leader} leads"));
    let Some(member) = view.leader_member().filter(|leader| leader.role() == Some(Role::Primary)) else { return steps };
    let Some(timeline) = member.timeline() else { return steps };
    steps.push(format!("{leader} accepts writes on timeline {timeline}"));
    let streams = |member: &&Member| {
        member.name != *leader && member.timeline() == Some(timeline) && member.replication_state() == Some("streaming")
    };
    steps.extend(view.members.iter().filter(streams).map(|it| format!("{} streams on timeline {timeline}", it.name)));
    steps
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use pgherd_cluster::Lsn;
    use pgherd_cluster::builder::ClusterBuilder;

    #[test]
    fn a_switchover_is_reported_step_by_step_until_the_cluster_is_whole() {
        let streams = |cluster: ClusterBuilder, name, timeline: u32| {
            let cluster = cluster.member_field(name, "replication_state", json!("streaming"));
            cluster.member_field(name, "role", json!("replica")).member_field(name, "timeline", json!(timeline))
        };
        let before = || streams(ClusterBuilder::new(&["a", "b", "c"]), "b", 1);
        // Member `c` has not streamed before, so nothing waits for it.
        let groups = Groups::Plain;
        let mut progress = ClusterProgress::new(groups, &before().build());
        assert_eq!(progress.missing(groups, &before().build()), [""; 0]);
        let stopping = before().member_field("a", "state", json!("stopping")).build();
        assert_eq!(progress.news(&stopping), ["a is stopping"]);
        assert_eq!(progress.news(&stopping), [""; 0]);
        let elected = before().member_field("a", "state", json!("stopped")).leader("b").build();
        assert_eq!(progress.news(&elected), ["a is stopped", "b leads"]);
        assert_eq!(progress.missing(groups, &elected)[0], "b does not accept writes yet");
        let promoted = || {
            let cluster = before().leader("b").member_field("b", "role", json!("primary"));
            cluster.member_field("b", "timeline", json!(2)).member_field("b", "replication_state", json!(null))
        };
        let starting =
            promoted().member_field("a", "state", json!("starting")).member_field("a", "role", json!("replica"));
        let starting = starting.build();
        assert_eq!(progress.news(&starting), ["a is starting", "b accepts writes on timeline 2"]);
        assert_eq!(progress.missing(groups, &starting), ["a is starting"]);
        let whole = streams(promoted(), "a", 2).build();
        assert_eq!(progress.news(&whole), ["a streams on timeline 2"]);
        assert_eq!(progress.missing(groups, &whole), [""; 0]);
        let behind = |lsn: u64| {
            let cluster = streams(promoted(), "a", 2).with(|view| view.status.optime = Some(Lsn(1 << 30)));
            cluster.member_field("a", "replay_lsn", json!(lsn)).build()
        };
        assert!(progress.has_new_lag(groups, &behind(1 << 29)) && !progress.has_new_lag(groups, &behind(1 << 30)));
        let paused = promoted().member_field("a", "state", json!("stopped")).with(|view| {
            view.config.as_mut().unwrap().document.as_mut().unwrap().insert("pause".into(), json!(true));
        });
        assert_eq!(progress.missing(groups, &paused.build()), [""; 0]);
        let lost = promoted().with(|view| view.members.retain(|member| member.name != "a")).build();
        assert_eq!(progress.missing(groups, &lost), ["a is gone from the DCS"]);
        progress.give_up("a");
        assert!([lost, starting].iter().all(|view| progress.missing(groups, view).is_empty()));
        assert!(!progress.has_new_lag(groups, &behind(1 << 29)));
    }
}
