//! Carries the code of a refusal in a header, because the body must stay as Patroni sends it.
//!
//! Patroni and earlier agents send no code, so their words count.

use pgherd_cluster::operations::refusal::RefusalCode;

/// The header with the code.
pub(super) const HEADER: &str = "pgherd-refusal";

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
        (_, None) => RefusalCode::of_text(body),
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
    fn a_code_survives_the_header() {
        assert_eq!(from_header(&header_value(RefusalCode::NoLeader)), Some(RefusalCode::NoLeader));
    }
}
