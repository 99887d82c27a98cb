//! The runbook that an explanation names.

use crate::view::{Part, Row, Runbook, ShownRole};

use super::super::forecast::server_problem;
use super::{Facts, Question};

impl Facts<'_> {
    /// The runbook for the most urgent problem of the cluster, or of the member in question. `None`: it has none.
    pub(super) fn runbook(&self, question: &Question) -> Option<Runbook> {
        let members = self.with_silent_members();
        let problems = members.problems();
        let of_row = |row: &Row| {
            let reported = problems.iter().find(|it| it.member.as_ref() == Some(&row.name)).map(|it| it.runbook);
            self.runbook_of(row, reported)
        };
        if let Question::Member(name) = question {
            let Some(row) = self.row(name) else {
                return members.parts.iter().any(|part| !part.missing.is_empty()).then_some(Runbook::MemberDown);
            };
            let is_unguarded = row.report.is_guard_missing.then_some(Runbook::NoFailover);
            return of_row(row).or(is_unguarded).or(row.is_pending_restart.then_some(Runbook::Settings));
        }
        let Some(leader) = self.survey.view.leader_name().and_then(|name| self.row(name)) else {
            let is_full = members.rows().any(|row| row.full_disk().is_some());
            return Some(if is_full { Runbook::DiskFull } else { Runbook::NoLeader });
        };
        let has_no_successor = self.next.is_empty() || self.survey.etcd_obstacle().is_some();
        if *question != Question::Leader {
            return has_no_successor.then_some(Runbook::NoFailover);
        }
        let is_missing = members.parts.iter().flat_map(Part::expected).next().is_some();
        of_row(leader)
            .or_else(|| members.rows().find_map(of_row))
            .or(is_missing.then_some(Runbook::MemberDown))
            .or(problems.first().map(|problem| problem.runbook))
            .or((!members.etcd_problems().is_empty()).then_some(Runbook::DcsDown))
            .or(has_no_successor.then_some(Runbook::NoFailover))
    }

    /// `reported`: the runbook for what the member has published. Its status is newer than that.
    fn runbook_of(&self, row: &Row, reported: Option<Runbook>) -> Option<Runbook> {
        let is_down = self.survey.status(&row.name).and_then(server_problem).is_some();
        let down = if row.role.is_leader() { Runbook::NoLeader } else { Runbook::MemberDown };
        match reported {
            Some(Runbook::ReplicaBehind) if row.role == ShownRole::StandbyLeader => Some(Runbook::DataCentreLost),
            Some(runbook) => Some(runbook),
            None if is_down => Some(down),
            None => self.replay_reason(row).map(|_| Runbook::ReplicaBehind),
        }
    }
}
