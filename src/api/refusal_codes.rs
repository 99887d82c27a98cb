//! Carries the code of a refusal in a header, because the body must stay as Patroni sends it.
//!
//! Patroni and earlier agents send no code. Neither does this agent for the failure of a task or of an operation, which
//! reaches the REST API as a text. Only this file finds a code from a text.

use pgherd_cluster::operations::refusal::RefusalCode;

/// The header with the code.
pub(super) const HEADER: &str = "pgherd-refusal";

/// The words of each refusal, in small letters. The first match counts.
const WORDS: &[(&str, RefusalCode)] = &[
    ("could not start again", RefusalCode::WouldNotStart),
    ("there is no backup yet", RefusalCode::NoBackup),
    ("status unknown", RefusalCode::OutcomeUnknown),
    ("no good candidates", RefusalCode::NoCandidate),
    ("does not match with sync_standby", RefusalCode::CandidateNotSynchronous),
    ("can not find sync_standby", RefusalCode::NoSynchronousStandby),
    ("can not find members in site", RefusalCode::EmptySite),
    ("leader name does not match", RefusalCode::OtherLeader),
    ("only to a specific candidate", RefusalCode::NeedsCandidate),
    ("end of maintenance mode in the past", RefusalCode::PauseEndPassed),
    ("in the past", RefusalCode::TimePassed),
    ("in the paused state", RefusalCode::Paused),
    ("in maintenance mode", RefusalCode::Paused),
    ("already in progress", RefusalCode::Busy),
    ("cluster has no leader", RefusalCode::NoLeader),
    ("i am the leader", RefusalCode::IsLeader),
    ("would start as a primary", RefusalCode::WouldBePrimary),
    ("restart conditions", RefusalCode::RestartConditions),
    ("key is still in the dcs", RefusalCode::StillRegistered),
    ("still replicates from this one", RefusalCode::StillReplicating),
    ("only the leader forgets", RefusalCode::NotLeader),
    ("already scheduled", RefusalCode::AlreadyScheduled),
    ("its cluster has no such second site", RefusalCode::UnknownSite),
    ("unknown field", RefusalCode::UnknownField),
];

/// Returns the value of the header.
pub(super) fn header_value(code: RefusalCode) -> String {
    serde_json::json!(code).as_str().unwrap_or_default().to_owned()
}

/// Reads the value of the header. `None`: only a later version knows this code.
pub(super) fn from_header(value: &str) -> Option<RefusalCode> {
    serde_json::from_value(value.into()).ok()
}

/// Returns the code of a member's response.
pub(super) fn of_response(status: u16, header: Option<&str>, body: &str) -> Option<RefusalCode> {
    match (status, header) {
        _ if status < 400 => None,
        (_, Some(value)) => from_header(value),
        (401, None) if body.contains("not authenticated") => Some(RefusalCode::WrongLogin),
        (403, None) if body.contains("needs the role") => Some(RefusalCode::RoleTooLow),
        (403, None) if body.contains("certificate") => Some(RefusalCode::NeedsCertificate),
        // A health check that fails answers with the member's status.
        (_, None) if body.starts_with('{') => None,
        (_, None) => {
            let body = body.to_lowercase();
            WORDS.iter().find(|(words, _)| body.contains(words)).map(|(_, code)| *code)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_counts_only_without_a_header() {
        for (status, header, body, expected) in [
            (503, Some("no_leader"), "restart already in progress", Some(RefusalCode::NoLeader)),
            (503, Some("of_a_later_version"), "restart already in progress", None),
            (503, None, "restart already in progress", Some(RefusalCode::Busy)),
            (503, None, "Switchover status unknown", Some(RefusalCode::OutcomeUnknown)),
            (403, None, "client certificate required", Some(RefusalCode::NeedsCertificate)),
            (503, None, "the certificate has expired", None),
            (503, None, r#"{"advice": "in maintenance mode"}"#, None),
            (200, None, "in the past", None),
        ] {
            assert_eq!(of_response(status, header, body), expected, "{status} {header:?} {body}");
        }
    }

    #[test]
    fn no_words_hide_later_ones_and_each_code_survives_the_header() {
        for &(words, code) in WORDS {
            assert_eq!(of_response(409, None, words), Some(code));
            assert_eq!(from_header(&header_value(code)), Some(code));
        }
    }
}
