//! The answers about the cluster's own etcd, which need no keys of the DCS.

use super::all_of;
use super::released::nothing_of;
use crate::conditions::dcs::ETCD_NO_MAJORITY;
use crate::conditions::quorum::ETCD_DEGRADED;
use crate::conditions::{Facts, Health};
use crate::documents::{Explanation, HealthFinding, Severity};
use crate::view::{MembersView, Runbook};
use pgherd_cluster::etcd_state::{EtcdProblem, EtcdState};
use pgherd_dcs::StoreHealth;

fn health(etcd: &EtcdState, cluster: &str) -> Health {
    let view = MembersView { etcd: Some(etcd.clone()), ..nothing_of(cluster) };
    Health::of(&Facts { store: Some(Ok(&StoreHealth::default())), ..Facts::of(&view, 0) })
}

/// What is wrong with etcd, as a finding of this topic. `None`: nothing.
pub fn problem(topic: &str, etcd: &EtcdState, cluster: &str) -> Option<HealthFinding> {
    let finding = health(etcd, cluster).finding_of(&[ETCD_NO_MAJORITY, ETCD_DEGRADED])?;
    Some(HealthFinding { topic: topic.to_owned(), ..finding })
}

#[doc(hidden)]
pub fn quorum(etcd: &EtcdState, cluster: &str) -> HealthFinding {
    let unknown = || HealthFinding::new("quorum", Severity::Unknown, "the servers of the DCS are not known");
    health(etcd, cluster).topic("quorum").unwrap_or_else(unknown)
}

/// The answer of `explain` while etcd has no majority. `members`: the cluster as they report it, if any answers.
pub fn explain_outage(cluster: &str, outage: EtcdProblem, members: Option<&MembersView>) -> Explanation {
    let writers = members.iter().flat_map(|view| view.rows()).filter(|row| row.role.is_leader() && row.serves());
    let writers: Vec<&str> = writers.map(|row| row.name.as_str()).collect();
    let writes = match (members, writers.as_slice()) {
        (None, _) => "it is not known whether a member accepts writes: none answers this computer".into(),
        (Some(_), []) => "no member that answers accepts writes, and none can take over".to_owned(),
        (Some(_), _) => {
            format!("{} still leads, but only as long as it reaches all members (failsafe mode)", all_of(&writers))
        }
    };
    let commit_wait = members.and_then(MembersView::first_waiting_commits);
    Explanation {
        cluster: cluster.to_owned(),
        about: "leader".to_owned(),
        answer: outage.text,
        reasons: std::iter::once(writes).chain(commit_wait.as_ref().map(|commits| commits.text())).collect(),
        next: outage.next,
        runbook: Some(Runbook::DcsDown),
        conditions: Vec::new(),
        members: Vec::new(),
        commit_wait,
        forecast: None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::explain::{Question, explain};
    use super::super::forecast::forecast;
    use super::super::forecast::tests::{pgherd_cluster, survey};
    use super::super::tests::assert_next_step;
    use super::super::{check, worst};
    use super::*;
    use crate::view::Survey;
    use pgherd_cluster::fixtures::etcd_state as state;

    /// The member `a` leads.
    #[test]
    fn no_answer_promises_a_takeover_that_needs_the_lost_host() {
        for (seats, takes_over, in_check, in_doctor) in [
            ("VVV", true, Severity::Ok, Severity::Ok),
            ("V-", false, Severity::Ok, Severity::Warning),
            ("-V", true, Severity::Ok, Severity::Warning),
            ("Vl-", false, Severity::Warning, Severity::Warning),
            ("VVL", false, Severity::Warning, Severity::Warning),
            ("VVv", false, Severity::Warning, Severity::Critical),
            ("vVV", true, Severity::Warning, Severity::Critical),
            ("VVVVv", true, Severity::Warning, Severity::Warning),
        ] {
            let etcd = state(seats);
            let survey = Survey { etcd: Some(etcd.clone()), ..survey([("b", 1000), ("c", 900)], pgherd_cluster()) };
            let forecast = forecast(&survey);
            let host = &forecast.faults[2];
            assert_eq!([!host.leader.is_empty(), host.pause_seconds.is_some()], [takes_over; 2], "{seats}");
            assert_eq!(forecast.etcd_obstacle.is_none(), takes_over, "{seats}");
            for question in [Question::Leader, Question::Failover] {
                let said = explain(&survey, &question, &BTreeMap::new(), 0);
                let said = format!("{}; {}", said.answer, said.reasons.join("; "));
                assert_eq!(said.contains("b would take over if a were lost now"), takes_over, "{seats}: {said}");
                assert_eq!(said.contains("etcd"), seats != "VVV", "{seats}: {said}");
            }
            let mut found = check::findings(&survey.members(), &check::CheckLimits::default(), 0);
            found.retain(|finding| finding.topic == "dcs");
            found.push(quorum(&etcd, "demo"));
            assert_eq!((worst(&found[..1]), found[1].severity), (in_check, in_doctor), "{seats}");
            found.iter().filter(|finding| finding.severity != Severity::Ok).for_each(assert_next_step);
        }
    }
}
