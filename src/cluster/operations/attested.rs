//! What a member adds to the records of its clients, and what it lets a client without access to the DCS write there.
//! Such a client can neither choose the verified name, nor remove an entry, nor rewrite that of another client.

use super::running::{Run, RunResult, Runs};
use super::{MAX_REQUESTS, Operation, OperationResult, Operations};
use crate::access::{AccessRole, Requester};
use crate::operations::order::Order;

impl Operation {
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
        let request = match operation.belongs_to(requester) {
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
            if role < AccessRole::Administer && (entry.invitation.is_some() || entry.command.starts_with("invite")) {
                return Err(format!("an invitation needs the role {}", AccessRole::Administer));
            }
            let known = self.get(&entry.id).cloned();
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

impl Runs {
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
            let known = self.get(&run.id).cloned();
            let origin = known.as_ref().unwrap_or(run);
            // An agent would take up a run with an owner. Only the first record has to name its order.
            let order = origin.order().filter(|order| order.facts().is_for_client && run.owner.is_none());
            let is_own = origin.requester.as_ref().is_some_and(|known| known.name() == requester.name());
            let needed = match order {
                Some(order) => role_for(&order),
                None if is_own && origin.owner.is_none() && run.owner.is_none() => AccessRole::Operate,
                None => AccessRole::Administer,
            };
            // Each command ends the record of a killed one that is in its way.
            let gives_up = known.as_ref().is_some_and(|known| known.owner.is_none() && known.outcome.is_none())
                && run.owner.is_none()
                && run.outcome.as_ref().is_some_and(|outcome| outcome.result == RunResult::Unknown);
            if role < needed && !gives_up {
                return Err(format!("operation {} ({}) needs the role {needed}", origin.id, origin.command));
            }
            if run.cancel && !origin.cancel {
                said.push(format!("operation {} ({}) cancelled", origin.id, origin.command));
            }
            let requester = known.as_ref().map_or(Some(requester), |known| known.requester.as_ref()).cloned();
            self.put(Run { requester, command: origin.command.clone(), order: origin.order.clone(), ..run.clone() });
        }
        Ok(said)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::OperationOutcome;
    use crate::access::AccessRole::{Administer, Operate};
    use crate::operations::invitations::InvitationRecord;
    use crate::operations::order::OrderTerms;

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
    fn only_the_role_of_its_order_writes_a_run() {
        let role_for: fn(&Order) -> AccessRole = |order| if *order == Order::Roll { Operate } else { Administer };
        let run = |order: &Order| Run::new("a".to_owned(), order, &OrderTerms::default(), 0);
        let write = |present: &mut Runs, run: Run, role| {
            let mut proposed = Runs::default();
            proposed.put(run);
            present.accept(&proposed, &client("bob"), role, role_for).is_ok()
        };
        let leave = Order::Leave { member: "n1".into() };
        assert!(!write(&mut Runs::default(), run(&leave), Operate));
        assert!(!write(&mut Runs::default(), run(&Order::Expire), Operate), "no client carries that out");
        assert!(!write(&mut Runs::default(), Run { owner: Some("n1".into()), ..run(&Order::Roll) }, Operate));
        let mut runs = Runs::default();
        assert!(write(&mut runs, run(&Order::Roll), Operate));
        assert!(write(&mut runs, run(&leave), Operate));
        assert_eq!(runs.get("a").unwrap().order(), Some(Order::Roll), "the order stays");
        let mut runs = Runs::default();
        runs.put(run(&leave));
        assert!(!write(&mut runs, Run { cancel: true, ..run(&Order::Roll) }, Operate));
        assert!(write(&mut runs, Run { outcome: Some(run(&leave).abandoned()), ..run(&leave) }, Operate));
    }
}
