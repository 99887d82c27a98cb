//! What a member adds to the records of its clients, and what it lets a client without access to the DCS write there.
//! Such a client can neither choose the verified name, nor remove an entry, nor rewrite that of another client.

use super::running::{Run, RunOutcome, RunResult, Runs};
use super::{MAX_REQUESTS, Operation, OperationResult, Operations};
use crate::access::{AccessRole, Requester};
use crate::command_roles::listed_role;
use crate::operations::order::Order;

/// A client may open a run only while fewer runs of the same command are open. Each command counts for itself, so that
/// a lower role cannot use up the room of a higher one.
const MAX_OPEN: usize = 4;

/// An administrator may have this many runs of one command open, in order to link many databases at once.
const MAX_OPEN_OF_ADMINISTRATOR: usize = 50;

impl Operation {
    /// The role that may record, change and cancel it. `edit-config --undo`, `join` and `history` act on these records.
    fn role(&self) -> AccessRole {
        let listed = self.invitation.as_ref().map_or(listed_role(&self.command), |_| Some(AccessRole::Administer));
        listed.unwrap_or(AccessRole::Operate)
    }

    /// Whether this client has recorded it. An entry that no member has seen yet is its first client's.
    fn belongs_to(&self, requester: &Requester) -> bool {
        match &self.requester {
            Some(known) => known.name() == requester.name(),
            None => self.actor.is_some() && self.outcome.is_none(),
        }
    }
}

impl Operations {
    /// Adds a verified request to the operation that its client has named. `false`: there is no such operation of
    /// this client, so the request needs an entry of its own.
    pub fn attest(&mut self, id: &str, request: &str, requester: &Requester, role: AccessRole) -> bool {
        let Some(operation) = self.0.iter_mut().find(|operation| operation.id == id) else { return false };
        let request = match operation.belongs_to(requester) && role >= operation.role() {
            true => {
                operation.requester.get_or_insert_with(|| requester.clone());
                request.to_owned()
            }
            // The leader's requests for the operation of a person.
            false if role == AccessRole::Administer && operation.outcome.is_none() => {
                format!("{request} by {}", requester.name())
            }
            false => return false,
        };
        if !operation.requests.contains(&request) {
            if operation.requests.len() >= MAX_REQUESTS {
                return false;
            }
            operation.requests.push(request);
        }
        self.trim();
        true
    }

    /// Takes the entries that a client has added or changed in its copy of the key. Returns what the log says of them.
    pub fn accept(&mut self, proposed: &Self, requester: &Requester, role: AccessRole) -> Result<Vec<String>, String> {
        let changed: Vec<&Operation> = proposed.iter().filter(|entry| self.get(&entry.id) != Some(entry)).collect();
        let mut said = Vec::new();
        for entry in changed {
            let known = self.get(&entry.id).cloned();
            if let Some(higher) = known.iter().chain([entry]).find(|it| role < it.role()) {
                return Err(format!(
                    "operation {} ({:.60}) needs the role {}",
                    higher.id,
                    higher.command,
                    higher.role()
                ));
            }
            let mut accepted = match &known {
                None => Operation { requester: Some(requester.clone()), requests: Vec::new(), ..entry.clone() },
                Some(known) if known.requester.is_some() && known.belongs_to(requester) => {
                    Operation { requester: None, at_ms: known.at_ms, command: known.command.clone(), ..entry.clone() }
                }
                Some(known) => changed_by_another(known, entry)?,
            };
            accepted.leader_change = None;
            if role < AccessRole::Administer {
                // `edit-config --undo` acts on this.
                accepted.config = known.as_ref().and_then(|known| known.config.clone());
            }
            if known.is_none() {
                said.push(format!("operation {} ({}) recorded", accepted.id, accepted.command));
            }
            self.put(accepted);
        }
        Ok(said)
    }
}

/// Another client may cancel an open operation, and revoke an invitation. `put` drops an earlier change of the
/// configuration, so that may differ, too.
fn changed_by_another(known: &Operation, entry: &Operation) -> Result<Operation, String> {
    let is_cancelled = entry.outcome.as_ref().is_some_and(|outcome| outcome.result == OperationResult::Cancelled);
    let mut allowed = known.clone();
    if is_cancelled && known.outcome.is_none() {
        allowed.outcome.clone_from(&entry.outcome);
    }
    if let (Some(own), Some(theirs)) = (&mut allowed.invitation, &entry.invitation) {
        own.is_revoked |= theirs.is_revoked;
    }
    match *entry == (Operation { config: entry.config.clone(), ..allowed.clone() }) {
        true => Ok(allowed),
        false => Err(format!("operation {} is that of another client", known.id)),
    }
}

impl Run {
    /// The role that may write this record. An order that this version does not know needs the highest one.
    fn role(&self, role_for: fn(&Order) -> AccessRole) -> AccessRole {
        // An ended run has no order.
        let of_command = || listed_role(&self.command).filter(|_| self.outcome.is_some());
        let role = self.order().as_ref().map(role_for).or_else(of_command);
        role.filter(|_| self.owner.is_none()).unwrap_or(AccessRole::Administer)
    }

    /// This record with the progress that its own client reports. The client can give up claims, but add none.
    fn advanced_to(&self, proposed: &Self) -> Self {
        let Self { id, also_serves, at_ms, command, requester, owner, order, mut claims, cancel, outcome, .. } =
            self.clone();
        claims.retain(|claim| proposed.claims.contains(claim));
        let (cancel, outcome) = (cancel || proposed.cancel, proposed.outcome.clone().or(outcome));
        Self { id, also_serves, at_ms, command, requester, owner, order, claims, cancel, outcome, ..proposed.clone() }
    }

    /// This record after another client has cancelled it, or has ended it without claiming that it is done.
    fn stopped_by(&self, proposed: &Self) -> Result<Self, String> {
        let mut stopped = Self { cancel: self.cancel || proposed.cancel, ..self.clone() };
        let is_stop = |it: &RunOutcome| [RunResult::Unknown, RunResult::Cancelled].contains(&it.result);
        if let Some(outcome) = proposed.outcome.clone().filter(is_stop) {
            stopped.end(outcome);
        }
        match self.outcome.is_none() && stopped != *self {
            true => Ok(stopped),
            false => Err(format!("operation {} belongs to another client", self.id)),
        }
    }
}

impl Runs {
    /// Ends each run that the client has marked as ended in `proposed` and whose command was killed. A client of any
    /// role may end such a run. `is_silent` returns true if this member has seen that the run is no longer renewed.
    pub fn give_up(&mut self, proposed: &Self, is_silent: impl Fn(&Run) -> bool) {
        for run in proposed.iter() {
            let is_left = self.get(&run.id).is_some_and(|known| known.owner.is_none() && is_silent(known));
            if let Some(outcome) = run.outcome.clone().filter(|it| is_left && it.result == RunResult::Unknown) {
                self.change(&run.id, |known| known.end(outcome));
            }
        }
    }

    /// Like [`Operations::accept`]. `role_for`: the role that an order needs.
    pub fn accept(
        &mut self,
        proposed: &Self,
        requester: &Requester,
        role: AccessRole,
        role_for: fn(&Order) -> AccessRole,
    ) -> Result<Vec<String>, String> {
        let changed: Vec<&Run> = proposed.iter().filter(|run| self.get(&run.id) != Some(run)).collect();
        let mut said = Vec::new();
        for run in changed {
            let known = self.get(&run.id).cloned().map_or_else(|| self.first_record(run, requester, role), Ok)?;
            let (title, needed) = (format!("operation {} ({:.60})", known.id, known.command), known.role(role_for));
            if role < needed {
                return Err(format!("{title} needs the role {needed}"));
            }
            let is_own =
                known.owner.is_none() && known.requester.as_ref().map(Requester::name) == Some(requester.name());
            self.put(if is_own { known.advanced_to(run) } else { known.stopped_by(run)? });
            said.extend((run.cancel && !known.cancel).then(|| format!("{title} cancelled")));
        }
        Ok(said)
    }

    /// Makes the record of a client's new run. Its command and its claims follow from its order.
    fn first_record(&self, run: &Run, requester: &Requester, role: AccessRole) -> Result<Run, String> {
        let facts = run.order().map(|order| order.facts());
        // An agent would take up a run with an owner, without the checks of its order.
        if run.owner.is_some() || facts.is_some_and(|facts| !facts.is_for_client) {
            return Err(format!("operation {} is for an agent: send its order to /operations", run.id));
        }
        let mut first = Run { requester: Some(requester.clone()), also_serves: Vec::new(), ..run.clone() };
        if let Some(facts) = facts {
            (first.command, first.claims) = (facts.command.to_owned(), facts.claims.to_vec());
        }
        let limit = if role == AccessRole::Administer { MAX_OPEN_OF_ADMINISTRATOR } else { MAX_OPEN };
        if self.iter().filter(|it| it.outcome.is_none() && it.command == first.command).count() >= limit {
            return Err(format!("{limit} runs of `{:.60}` are open; end one with `op cancel`", first.command));
        }
        Ok(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OperationOutcome;
    use crate::access::AccessRole::{Administer, Operate};
    use crate::operations::invitations::InvitationRecord;
    use crate::operations::order::{Claim, OrderTerms};

    fn client(login: &str) -> Requester {
        Requester { login: Some(login.to_owned()), address: "10.0.0.5".to_owned() }
    }

    fn entry(id: &str) -> Operation {
        let (id, command) = (id.to_owned(), "restart".to_owned());
        Operation { id, command, actor: Some("claimed".to_owned()), ..Operation::default() }
    }

    fn ended(result: OperationResult) -> Option<OperationOutcome> {
        Some(OperationOutcome { at_ms: 1, result, message: None })
    }

    /// The key with an open operation of ann, after this client has proposed an entry.
    fn after(login: &str, role: AccessRole, proposed: Operation) -> Result<Operations, String> {
        let mut present = Operations(vec![Operation { requester: Some(client("ann")), ..entry("a") }]);
        present.accept(&Operations(vec![proposed]), &client(login), role).map(|_| present)
    }

    #[test]
    fn a_client_chooses_no_verified_name_and_rewrites_no_other_entry() {
        let forged = Operation { requester: Some(client("ann")), config: Some(Vec::new()), ..entry("b") };
        let all = after("bob", Operate, forged).unwrap();
        assert_eq!(all.get("b"), Some(&Operation { requester: Some(client("bob")), ..entry("b") }));
        assert!(
            after("bob", Operate, Operation { invitation: Some(InvitationRecord::default()), ..entry("b") }).is_err()
        );
        assert!(all.get("a").is_some(), "leaving an entry out removes nothing");
        let anns = Operation { requester: Some(client("ann")), ..entry("a") };
        for role in [Operate, Administer] {
            assert!(after("bob", role, Operation { outcome: ended(OperationResult::Done), ..anns.clone() }).is_err());
            assert!(after("bob", role, Operation { requester: Some(client("bob")), ..entry("a") }).is_err());
            let cancelled = Operation { outcome: ended(OperationResult::Cancelled), ..anns.clone() };
            assert_eq!(after("bob", role, cancelled.clone()).unwrap().get("a"), Some(&cancelled));
        }
        let own = Operation { requester: Some(client("bob")), command: "pause".to_owned(), ..entry("a") };
        assert_eq!(after("ann", Operate, own).unwrap().get("a"), Some(&anns));
    }

    #[test]
    fn a_request_joins_only_the_operation_of_its_client() {
        let mut all = Operations(vec![entry("a")]);
        assert!(!all.attest("b", "POST /restart", &client("ann"), Operate));
        assert!(all.attest("a", "POST /restart", &client("ann"), Operate));
        assert!(!all.attest("a", "POST /reload", &client("bob"), Operate));
        assert!(all.attest("a", "POST /authority", &client("operator"), Administer));
        all.put(Operation { outcome: ended(OperationResult::Done), ..entry("a") });
        let kept = all.get("a").unwrap();
        assert_eq!(kept.requester, Some(client("ann")), "the client's own write keeps what the member has added");
        assert_eq!(kept.requests, ["POST /restart", "POST /authority by operator"]);
    }

    #[test]
    fn a_lower_role_neither_forges_nor_changes_the_records_of_a_higher_one() {
        for command in ["edit-config", "upgrade --back", "invite"] {
            let higher = Operation { command: command.to_owned(), ..entry("b") };
            assert!(after("bob", Operate, higher.clone()).is_err(), "{command}");
            let mut all = Operations(vec![higher.clone()]);
            assert!(!all.attest("b", "POST /reload", &client("bob"), Operate));
            let cancelled = Operations(vec![Operation { outcome: ended(OperationResult::Cancelled), ..higher }]);
            assert!(all.accept(&cancelled, &client("bob"), Operate).is_err(), "{command}");
        }
    }

    fn run(id: &str, order: &Order) -> Run {
        Run::new(id.to_owned(), order, &OrderTerms::default(), 0)
    }

    /// Whether the member accepts a run from this client.
    fn write(present: &mut Runs, (login, role): (&str, AccessRole), run: Run, is_silent: bool) -> bool {
        let role_for: fn(&Order) -> AccessRole = |order| if *order == Order::Roll { Operate } else { Administer };
        let mut proposed = Runs::default();
        proposed.put(run);
        present.give_up(&proposed, |_| is_silent);
        present.accept(&proposed, &client(login), role, role_for).is_ok()
    }

    const ANN: (&str, AccessRole) = ("ann", Administer);
    const BOB: (&str, AccessRole) = ("bob", Operate);

    #[test]
    fn the_order_decides_the_role_and_the_claims_of_a_run() {
        let (mut runs, leave) = (Runs::default(), Order::Leave { member: "n1".into() });
        assert!(!write(&mut runs, BOB, run("a", &leave), false));
        assert!(!write(&mut runs, ANN, run("a", &Order::Expire), false), "no client carries that out");
        assert!(!write(&mut runs, ANN, Run { owner: Some("n1".into()), ..run("a", &Order::Roll) }, false));
        for order in [&Order::Roll, &leave] {
            let (claims, also_serves) = (vec![Claim::Members, Claim::Repository], vec!["b".to_owned()]);
            assert!(write(&mut runs, BOB, Run { claims, also_serves, ..run("a", order) }, false));
            assert_eq!(runs.get("a"), Some(&Run { requester: Some(client("bob")), ..run("a", &Order::Roll) }));
        }
        let opened = (0..10).filter(|id| write(&mut runs, BOB, run(&id.to_string(), &Order::Roll), false));
        assert_eq!(opened.count(), MAX_OPEN - 1);
        assert!(write(&mut runs, ANN, run("b", &leave), false));
    }

    #[test]
    fn a_lower_role_ends_only_a_run_that_the_member_has_seen_silent() {
        let (mut runs, leave) = (Runs::default(), run("a", &Order::Leave { member: "n1".into() }));
        runs.put(leave.clone());
        let mut given_up = leave.clone();
        given_up.end(leave.abandoned());
        assert!(!write(&mut runs, BOB, Run { cancel: true, ..leave.clone() }, true));
        assert!(!write(&mut runs, BOB, given_up.clone(), false));
        let done = Some(RunOutcome::new(RunResult::Done, "done"));
        assert!(!write(&mut runs, ANN, Run { outcome: done, ..leave.clone() }, true));
        assert_eq!(runs.get("a"), Some(&leave));
        assert!(write(&mut runs, BOB, given_up, true));
        assert_eq!(runs.get("a").unwrap().outcome, Some(leave.abandoned()));
    }

    #[test]
    fn a_client_cannot_undo_the_end_of_its_run() {
        let (mut runs, roll) = (Runs::default(), run("a", &Order::Roll));
        assert!(write(&mut runs, BOB, roll.clone(), false));
        assert!(write(&mut runs, ANN, Run { cancel: true, outcome: Some(roll.abandoned()), ..roll.clone() }, false));
        assert!(write(&mut runs, BOB, roll, false));
        assert!(runs.get("a").is_some_and(|run| run.cancel && !run.holds(&[Claim::Members])));
    }
}
