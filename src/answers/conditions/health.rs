//! The conditions of one cluster: which is the cause of which, what comes first, and what to do next.

use std::cmp::Reverse;
use std::iter::successors;
use std::time::Duration;

use super::catalogue::find_all;
use super::facts::Facts;
use super::found::{Condition, Found, Reading};
use super::kind::Impact;
use crate::documents::{ConditionEntry, Severity};
use crate::view::{Groups, MembersView, Part, Problem, Step, Topic, bytes, counted, span};

/// Monitoring reports a condition that [may pass](Condition::may_pass) only when it has lasted for this time.
pub const SETTLING: Duration = Duration::from_secs(5);

/// The diagnosis of a cluster.
#[derive(Clone, Debug)]
pub struct Health {
    /// Each cause stands before its consequences, and the cause of the worst condition is the first.
    pub(super) conditions: Vec<Condition>,
    pub(super) readings: Vec<Reading>,
    has_groups: bool,
}

impl Health {
    /// Derives all conditions that these facts show.
    pub fn of(facts: &Facts<'_>) -> Self {
        let Found { mut conditions, readings } = find_all(facts);
        for condition in &mut conditions {
            let of_member = condition.member.as_ref().and_then(|member| facts.view.part_of(member));
            condition.group = condition.group.or(of_member.map(|part| part.group));
            if let Some(group) = condition.group.filter(|_| facts.view.parts.len() > 1) {
                condition.text.insert_str(0, &format!("group {group}: "));
            }
        }
        Self { conditions: by_urgency(conditions), readings, has_groups: facts.view.groups != Groups::Plain }
    }

    /// All conditions, the most urgent root cause first.
    pub fn all(&self) -> impl Iterator<Item = &Condition> {
        self.conditions.iter()
    }

    /// The conditions without the risks that have not caused anything yet.
    pub fn present(&self) -> impl Iterator<Item = &Condition> {
        self.all().filter(|condition| self.is_present(condition))
    }

    pub(super) fn is_present(&self, condition: &Condition) -> bool {
        let is_felt = |it: &Condition| it.kind.impact > Impact::Risk;
        is_felt(condition) || self.all().any(|other| is_felt(other) && explains(condition, other))
    }

    /// Returns the present conditions with outages first, for a view whose first line is its verdict.
    pub fn outages_first(&self) -> impl Iterator<Item = &Condition> {
        let of = |is_outage| self.present().filter(move |it| (it.kind.impact == Impact::Outage) == is_outage);
        of(true).chain(of(false))
    }

    /// The conditions for which `list --check` fails.
    pub fn faults(&self) -> impl Iterator<Item = &Condition> {
        self.outages_first().filter(|condition| condition.kind.impact >= Impact::Fault)
    }

    /// Why applications cannot write.
    pub fn outage(&self) -> Option<&Condition> {
        self.all().find(|condition| condition.kind.impact == Impact::Outage)
    }

    /// What an operator should work on first.
    pub fn most_urgent(&self) -> Option<&Condition> {
        self.outage().or_else(|| self.present().find(|condition| condition.severity != Severity::Ok))
    }

    /// The worst severity of the present conditions.
    pub fn severity(&self) -> Severity {
        self.present().map(|condition| condition.severity).max().unwrap_or(Severity::Ok)
    }

    /// Whether this condition and its root cause may be a moment of a planned change.
    pub fn may_pass(&self, condition: &Condition) -> bool {
        condition.may_pass && self.root(condition).may_pass
    }

    fn cause(&self, condition: &Condition) -> Option<&Condition> {
        self.all().find(|cause| explains(cause, condition))
    }

    /// The condition at the beginning of the chain of causes, which may be this one.
    pub fn root<'a>(&'a self, condition: &'a Condition) -> &'a Condition {
        successors(Some(condition), |it| self.cause(it)).last().unwrap_or(condition)
    }

    /// The advice for the root cause. If that is no outage itself, the ways out of the outage follow, because the
    /// cause may be beyond repair.
    pub fn steps(&self, condition: &Condition) -> Vec<Step> {
        let root = self.root(condition);
        let has_ways_out = condition.kind.impact == Impact::Outage && root.kind.impact != Impact::Outage;
        let own = condition.advice.iter().filter(|step| has_ways_out && !root.advice.contains(step));
        root.advice.iter().chain(own).cloned().collect()
    }

    /// A condition as documents contain it.
    pub fn entry(&self, condition: &Condition) -> ConditionEntry {
        ConditionEntry {
            code: condition.kind.code,
            severity: condition.severity,
            impact: condition.kind.impact.word(),
            member: condition.member.clone(),
            group: condition.group.filter(|_| self.has_groups),
            text: condition.sentence(),
            caused_by: self.cause(condition).map(|cause| cause.kind.code),
            next: self.steps(condition).iter().map(Step::to_string).collect(),
            runbook: condition.runbook,
        }
    }

    /// The verdict, the members, the size and the last backup, as a sentence without a full stop. `now` is in seconds
    /// since the epoch.
    pub fn summary(&self, view: &MembersView, now: i64) -> String {
        let verdict = match self.present().map(|condition| condition.kind.impact).max() {
            Some(Impact::Outage) => "Outage",
            Some(Impact::Fault | Impact::Notice | Impact::Risk) if self.severity() == Severity::Ok => "Busy",
            Some(Impact::Fault | Impact::Notice | Impact::Risk) => "Needs attention",
            None if view.has_untried_primary() => "No problem known",
            None => "Healthy",
        };
        let size = |part: &Part| part.rows.iter().find(|row| row.role.is_leader())?.report.size_bytes;
        let size = view.parts.iter().map(size).sum::<Option<u64>>().map(bytes);
        let backup = match view.parts.iter().map(|part| part.newest_backup()?.last).min().flatten() {
            Some(last) => format!("last backup {} ago", span(now.saturating_sub(last))),
            None if view.parts.iter().any(|part| part.newest_backup().is_some_and(|it| it.is_unread)) => {
                "backups not read yet".to_owned()
            }
            None => "no backup known".to_owned(),
        };
        let parts = [Some(counted(view.rows().count(), "member")), size, Some(backup)];
        format!("{verdict}: {}", Vec::from_iter(parts.into_iter().flatten()).join(", "))
    }
}

fn explains(cause: &Condition, effect: &Condition) -> bool {
    let is_own = || cause.kind.explains_own.contains(&effect.kind) && cause.member == effect.member;
    let is_in_group = cause.group.zip(effect.group).is_none_or(|(one, other)| one == other);
    cause.severity != Severity::Ok && (is_own() || (is_in_group && cause.kind.explains.contains(&effect.kind)))
}

/// Sorts the root causes by the worst condition that each leads to, and puts its consequences after it.
fn by_urgency(conditions: Vec<Condition>) -> Vec<Condition> {
    let causes = Vec::from_iter(conditions.iter().map(|it| conditions.iter().position(|cause| explains(cause, it))));
    let depth_and_root = |at: usize| successors(Some(at), |at| causes[*at]).enumerate().last().unwrap_or((0, at));
    let mut urgencies = Vec::from_iter(conditions.iter().map(|it| (it.kind.impact, it.severity)));
    for at in 0..conditions.len() {
        let (_, root) = depth_and_root(at);
        urgencies[root] = urgencies[root].max(urgencies[at]);
    }
    let mut numbered = Vec::from_iter(conditions.into_iter().enumerate());
    numbered.sort_by_cached_key(|(at, _)| {
        let (depth, root) = depth_and_root(*at);
        (Reverse(urgencies[root]), root, depth)
    });
    numbered.into_iter().map(|(_, condition)| condition).collect()
}

impl MembersView {
    /// The conditions whose end a command waits for after a change, outages first. A missing member is not among
    /// them: commands must not wait for a host that was lost earlier.
    pub fn problems(&self) -> Vec<Problem> {
        // The texts of these conditions do not depend on the time.
        let health = Health::of(&Facts::of(self, 0));
        let problem = |condition: &Condition| {
            // The lag of a member that does not replicate is no second problem.
            let has_cause = health.cause(condition).is_some_and(|cause| cause.kind.holds_up.is_some());
            let topic = condition.kind.holds_up.filter(|topic| *topic != Topic::Lag || !has_cause)?;
            let Condition { member, text, runbook, .. } = condition.clone();
            Some(Problem { topic, member, text, runbook })
        };
        health.outages_first().filter_map(problem).collect()
    }

    /// The text of each of these problems.
    pub fn problem_texts(&self) -> Vec<String> {
        self.problems().into_iter().map(|problem| problem.text).collect()
    }

    /// The problems between the coordinator of a Citus cluster and its groups.
    pub fn group_problems(&self) -> Vec<Problem> {
        self.problems().into_iter().filter(|problem| matches!(problem.topic, Topic::Shards | Topic::Groups)).collect()
    }
}
