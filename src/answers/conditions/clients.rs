//! The errors that applications keep getting from the primary, as its log shows them, and their repairs.

use super::facts::Facts;
use super::found::Found;
use super::kind::{Kind, kinds};
use super::repairs::of_client_error;
use crate::view::Runbook;
use pgherd_cluster::symptoms::WriteObstacle;

kinds! {
    /// The primary keeps refusing the logins or writes of applications, and commits no other write.
    CLIENTS_FAIL = Kind::outage("leader").see(Runbook::ConnectionsRefused);
    /// The primary keeps refusing some applications, or all writes fail because of their statements or data.
    SOME_CLIENTS_FAIL = Kind::notice("clients");
}

/// What follows from any obstacle on the primary.
pub(super) const OF_CLIENTS: &[&Kind] = &[CLIENTS_FAIL, SOME_CLIENTS_FAIL];

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    for (part, row) in facts.view.parts.iter().filter_map(|part| Some((part, part.primary()?))) {
        for obstacle in row.report.write_obstacles.iter().flatten() {
            let WriteObstacle::ClientsFail { error, role, is_outage } = obstacle else { continue };
            let (kind, who) =
                if *is_outage { (CLIENTS_FAIL, "applications") } else { (SOME_CLIENTS_FAIL, "some clients") };
            let condition = found.raise(kind, format!("{who} keep failing on {}", row.name)).on(&row.name);
            condition.because(error.as_deref());
            condition.detail(error.is_none().then(|| "the error is not shown, because it may contain data".to_owned()));
            condition.steps(error.iter().flat_map(|error| of_client_error(facts, part, row, error, role.as_deref())));
            condition.next(facts.view.log_step(&row.name).remark("has the whole error"));
        }
    }
}
