//! Diagnoses from only some of the facts, and the methods that released versions have offered for them.

use super::consumers::{self, Consumers};
use crate::conditions::{Condition, Facts, Health, Impact, damage};
use crate::documents::{Explanation, HealthFinding, Severity};
use crate::view::{Groups, MembersView, Part, Runbook, ServerReports, Step, Survey, Target, members};
use pgherd_cluster::ClusterView;

/// The view of a cluster of which only the name is known.
pub(super) fn nothing_of(cluster: &str) -> MembersView {
    members(cluster, Groups::Plain, &ClusterView::default(), false)
}

pub(super) fn of_servers(survey: &Survey, reports: &ServerReports) -> Health {
    Health::of(&Facts { survey: Some(survey), servers: Some(reports), ..Facts::of(&survey.members(), 0) })
}

pub(super) fn joined(steps: &[Step]) -> String {
    Vec::from_iter(steps.iter().map(Step::to_string)).join("; ")
}

/// A condition as text.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trouble {
    pub text: String,
    pub next: String,
    pub runbook: Runbook,
    pub is_outage: bool,
}

impl MembersView {
    fn trouble(&self, now: i64, is_it: impl Fn(&Condition) -> bool) -> Option<Trouble> {
        let health = Health::of(&Facts::of(self, now));
        let found = health.root(health.all().find(|condition| is_it(condition))?);
        let is_outage = found.kind.impact == Impact::Outage;
        Some(Trouble { text: found.sentence(), next: joined(&found.advice), runbook: found.runbook, is_outage })
    }

    #[doc(hidden)]
    pub fn site_trouble(&self, now: i64) -> Option<Trouble> {
        self.trouble(now, |it| it.kind.topic == "other_site")
    }

    #[doc(hidden)]
    pub fn outdated_indexes(&self, part: &Part) -> Option<Trouble> {
        self.trouble(0, |it| it.kind == damage::INDEXES_OUTDATED && it.group == Some(part.group))
    }

    #[doc(hidden)]
    pub fn missing_texts(&self) -> Vec<String> {
        self.parts.iter().flat_map(Part::expected).map(|name| format!("{name} is missing")).collect()
    }

    #[doc(hidden)]
    pub fn advice_for_missing(&self, name: &str) -> String {
        joined(&self.steps_for_missing(name))
    }

    #[doc(hidden)]
    pub fn start_advice(&self, name: &str) -> String {
        self.start_step(name).to_string()
    }

    #[doc(hidden)]
    pub fn log_advice(&self, name: &str, filter: &str) -> String {
        format!("{}{}", self.log_step(name), self.unit().map_or("", |_| filter))
    }

    #[doc(hidden)]
    pub fn archive_advice(&self, name: &str) -> String {
        let found = self.trouble(0, |it| it.kind.topic == "archive" && it.member.as_deref() == Some(name));
        found.map_or_else(|| self.log_step(name).to_string(), |found| found.next)
    }
}

impl Consumers<'_> {
    #[doc(hidden)]
    pub fn add_to(&self, explanation: &mut Explanation, is_switchover: bool) {
        let cluster = explanation.cluster.clone();
        self.add_row(explanation, is_switchover, Target { cluster: &cluster, groups: Groups::Plain });
    }

    #[doc(hidden)]
    pub fn finding(&self, view: &ClusterView) -> HealthFinding {
        let found =
            of_servers(&Survey::new("", view.clone(), Default::default()), self.reports).topic(consumers::TOPIC);
        found.unwrap_or_else(|| HealthFinding::new(consumers::TOPIC, Severity::Unknown, "the leader has changed"))
    }
}
