//! The errors that applications keep getting from a server, as its log shows them. A standby counts, too:
//! a client with a list of hosts does not go on to the primary after a refusal.

use super::facts::Facts;
use super::found::Found;
use super::kind::{Kind, kinds};
use super::repairs::of_client_error;
use crate::view::{Row, Runbook};
use pgherd_cluster::symptoms::WriteObstacle;

kinds! {
    /// A server keeps refusing the logins or writes of applications, and no other write is committed.
    CLIENTS_FAIL = Kind::outage("leader").see(Runbook::ConnectionsRefused);
    /// A server keeps refusing some applications, or all writes fail because of their statements or data.
    SOME_CLIENTS_FAIL = Kind::notice("clients");
}

/// What follows from any obstacle on the primary.
pub(super) const OF_CLIENTS: &[&Kind] = &[CLIENTS_FAIL, SOME_CLIENTS_FAIL];

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    for (part, row) in facts.members().filter(|(part, row)| part.primary().is_some() && row.serves()) {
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

/// The error with which this primary keeps all its clients from writing, whatever their roles are.
pub(super) fn logged_error(row: &Row) -> Option<&str> {
    row.report.write_obstacles.iter().flatten().find_map(|obstacle| {
        let WriteObstacle::ClientsFail { error, role: None, is_outage: true } = obstacle else { return None };
        error.as_deref()
    })
}
