//! The conditions by topic, as the findings of `check` and `doctor`.

use super::found::{Condition, Reading};
use super::health::Health;
use super::kind::{Impact, Kind};
use crate::documents::{HealthFinding, Severity};
use crate::view::Step;

/// The order of the performance data, on which the databases of monitoring systems rely. Other topics follow.
const ORDER: [&str; 14] = [
    "leader",
    "members",
    "replication",
    "lag",
    "sync",
    "pause",
    "restart",
    "scheduled",
    "archive",
    "backup",
    "groups",
    "other_site",
    "dcs",
    "settings",
];

impl Health {
    /// The findings of `check`: one for each topic, from the present conditions that are `selected`.
    pub fn state_findings(&self, selected: impl Fn(&Condition) -> bool) -> Vec<HealthFinding> {
        let conditions = Vec::from_iter(self.present().filter(|condition| selected(condition)));
        self.by_topic(&conditions, &Vec::from_iter(self.readings.iter().filter(|reading| !reading.is_of_setup)))
    }

    /// The findings of `doctor`: those of `check`, one for each kind of risk, and the topics of the setup that are ok.
    pub fn all_findings(&self) -> Vec<HealthFinding> {
        self.by_topic(&Vec::from_iter(self.all()), &Vec::from_iter(&self.readings))
    }

    /// The finding for the conditions of these kinds, which have one topic; `None` if there are none.
    pub fn finding_of(&self, kinds: &[&Kind]) -> Option<HealthFinding> {
        self.finding(&Vec::from_iter(self.all().filter(|condition| kinds.contains(&condition.kind))))
    }

    /// The worst finding of `doctor` in this topic.
    pub fn topic(&self, topic: &str) -> Option<HealthFinding> {
        self.all_findings().into_iter().rev().filter(|finding| finding.topic == topic).max_by_key(|it| it.severity)
    }

    fn by_topic(&self, conditions: &[&Condition], readings: &[&Reading]) -> Vec<HealthFinding> {
        let of_outage = self.outage().map(|outage| outage.kind.topic);
        let others = readings.iter().map(|it| it.topic).chain(conditions.iter().map(|it| it.kind.topic));
        let (mut done, mut findings) = (Vec::new(), Vec::new());
        for topic in of_outage.into_iter().chain(ORDER).chain(others) {
            if done.contains(&topic) {
                continue;
            }
            done.push(topic);
            let own = conditions.iter().copied().filter(|condition| condition.kind.topic == topic);
            let (present, risks): (Vec<&Condition>, Vec<&Condition>) = own.partition(|it| self.is_present(it));
            let groups = std::iter::once(&present[..]).chain(risks.chunk_by(|one, other| one.kind == other.kind));
            let mut own = Vec::from_iter(groups.filter_map(|conditions| self.finding(conditions)));
            if let Some(reading) = readings.iter().rfind(|reading| reading.topic == topic) {
                own.extend(own.is_empty().then(|| HealthFinding::new(topic, Severity::Ok, &reading.text)));
                own.iter_mut().for_each(|finding| (finding.value, finding.limit) = (reading.value, reading.limit));
            }
            findings.extend(own);
        }
        findings
    }

    fn finding(&self, conditions: &[&Condition]) -> Option<HealthFinding> {
        let worst = conditions.iter().rev().max_by_key(|it| (it.kind.impact == Impact::Outage, it.severity))?;
        let text = Vec::from_iter(conditions.iter().map(|condition| condition.sentence())).join("; ");
        // `doctor` is a list of things to do, so each risk has its steps there.
        let advised = if self.is_present(worst) { std::slice::from_ref(worst) } else { conditions };
        let mut steps = Vec::from_iter(advised.iter().flat_map(|condition| self.steps(condition)));
        steps.dedup();
        // A line that is pasted into a shell must run only its first step.
        let next = Vec::from_iter(steps.iter().map(Step::inline)).join("; next: ");
        let finding = HealthFinding::new(worst.kind.topic, worst.severity, text).next(next);
        let conditions = conditions.iter().map(|condition| self.entry(condition)).collect();
        Some(HealthFinding { conditions, ..finding.caused_by(Some(worst.runbook)) })
    }
}
