//! Operators' requests to a member.

use super::*;
use pgherd_cluster::ReinitRequest;

#[test]
fn requests_are_refused_while_the_dcs_does_not_answer() {
    let ask = |kind: RequestKind| {
        scenario("b", cluster().build())
            .running(false)
            .with(|seen| seen.requests = vec![OperatorRequest { id: 9, kind }])
            .with(|seen| seen.view = Snapshot::Unreachable("refused".into()))
            .decide()
    };
    let is_refused = |decision: &Decision| {
        decision.steps.iter().any(|step| matches!(step, Step::Reply { id: 9, reply: Reply::Refused(_) }))
    };
    // A restart that stayed pending would surprise the operator when the DCS is back.
    let restart = ask(RequestKind::Restart(RestartRequest::default()));
    assert!(is_refused(&restart) && task_of(&restart).is_none(), "{:?}", restart.steps);
    assert!(is_refused(&ask(RequestKind::Reinitialize(ReinitRequest::default()))));
    assert!(!is_refused(&ask(RequestKind::LeadRestored)), "a restored cluster waits for the DCS");
}
