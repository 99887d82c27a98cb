//! Whether a member gets on with its data. A copy may take any time, unless it keeps failing. Pure.

use std::collections::BTreeMap;

use crate::cluster::symptoms::FailingStep;
use crate::cluster::{Member, MemberName, MemberReport, PostgresState};

/// The states in which the size of the data decides how long a member takes.
const LONG_STATES: [PostgresState; 3] =
    [PostgresState::CreatingReplica, PostgresState::CustomBootstrap, PostgresState::BootstrapStarting];

/// So many attempts of a member may take any time. One failure may come from a restart of the source.
const ATTEMPTS: u32 = 3;

/// What the hook has seen of each member's attempts.
#[derive(Default)]
pub(super) struct Copies(BTreeMap<MemberName, Attempts>);

#[derive(Default)]
struct Attempts {
    /// The copied bytes at the last look.
    bytes: u64,
    /// How often that number has fallen.
    failures: u32,
}

impl Copies {
    /// Whether this member's work lets the time limit begin again.
    pub(super) fn advances(&mut self, member: &Member) -> bool {
        let report = MemberReport::of(&member.data);
        let bytes = report.copying.and_then(|progress| progress.bytes).unwrap_or_default();
        let attempts = self.0.entry(member.name.clone()).or_default();
        let before = std::mem::replace(&mut attempts.bytes, bytes);
        attempts.failures += u32::from(bytes < before);
        let has_failed =
            report.last_errors.iter().any(|error| [FailingStep::Copy, FailingStep::Bootstrap].contains(&error.step));
        let is_copying = member.state().is_some_and(|state| LONG_STATES.contains(&state));
        is_copying && (!has_failed || (bytes > before && attempts.failures < ATTEMPTS))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_copy_that_keeps_failing_gets_no_more_time() {
        for (case, state, has_failed, bytes, expected) in [
            ("a first attempt that shows no progress", "creating replica", false, &[0, 0][..], true),
            ("a running member", "running", false, &[0], false),
            ("each attempt fails at once", "creating replica", true, &[0, 0], false),
            ("the second attempt gets on", "creating replica", true, &[90, 0, 10], true),
            ("the second attempt hangs", "creating replica", true, &[90, 10, 10], false),
            ("each attempt fills the volume", "creating replica", true, &[90, 0, 90, 0, 90, 0, 90], false),
        ] {
            let errors = Vec::from_iter(has_failed.then(|| json!({"step": "copy", "message": "no space"})));
            let mut copies = Copies::default();
            let looks = Vec::from_iter(bytes.iter().map(|bytes| {
                let data = json!({"state": state, "last_errors": errors, "copying": {"percent": 1, "bytes": bytes}});
                copies.advances(&Member { data: data.as_object().cloned().unwrap(), ..Member::default() })
            }));
            assert_eq!(looks.last(), Some(&expected), "{case}");
        }
    }
}
