//! Suggests the next step after a member has refused a request, by the refusal's code or the HTTP status. Pure.

use pgherd_api::HttpResponse;
use pgherd_cluster::operations::refusal::RefusalCode;

/// What the operator can do next; `None` if nothing obvious helps.
pub(crate) fn next_step(answer: &HttpResponse) -> Option<&'static str> {
    answer.refusal.and_then(after_refusal).or(match answer.status {
        401 => Some("set ctl.authentication (or restapi.authentication) to the REST API's user name and password"),
        403 => Some("add this host to restapi.allowlist of the member, or run the command on a member"),
        // Like Patroni, the agent answers with this page whenever the DCS has not taken its write.
        409 if answer.text.is_empty() || answer.text.starts_with('<') => {
            Some("try again, in case another client has changed it; if the DCS refuses writes: pgherdctl dcs check")
        }
        500.. => Some("see the log of the member's agent"),
        _ => None,
    })
}

/// What helps after a refusal with this code.
fn after_refusal(code: RefusalCode) -> Option<&'static str> {
    Some(match code {
        RefusalCode::WouldNotStart => "correct that with `edit-config`, or in the member's file if it is set there",
        RefusalCode::NoBackup => "make one with `backup create`, or wait for the first one",
        RefusalCode::OutcomeUnknown => "see `list`: it may still be running",
        RefusalCode::NoCandidate => "`explain switchover` shows which members answer, and why they cannot lead",
        RefusalCode::CandidateNotSynchronous => "name the synchronous standby, or use failover to give up commits",
        RefusalCode::NoSynchronousStandby => "wait until `list` shows a synchronous standby",
        RefusalCode::EmptySite => "the agents there have ended, or do not reach the DCS: see `list`",
        RefusalCode::OtherLeader => "the leader has changed: see `list` and try again",
        RefusalCode::NeedsCandidate => "name one with --candidate",
        RefusalCode::PauseEndPassed => "compare the clocks of this machine and of the members",
        RefusalCode::TimePassed => "give a time in the future, with its UTC offset: 2030-01-31T04:00+01:00",
        RefusalCode::Paused => "resume the cluster first",
        RefusalCode::Busy => "wait for it to end, or cancel it with --force where the command has it",
        RefusalCode::NoLeader => "a replica is copied from the leader: see `list`",
        RefusalCode::IsLeader => "switch over to another member first",
        RefusalCode::WouldBePrimary => "see in `list` who leads; after maintenance mode, this member follows it",
        RefusalCode::RestartConditions => "its role, version or pending restart is not what was asked for",
        RefusalCode::StillRegistered => "if it runs, use `leave`; otherwise try again when its lease has ended",
        RefusalCode::StillReplicating => "it runs without an agent: stop its PostgreSQL on its host",
        RefusalCode::NotLeader => "the leader has changed: repeat the command",
        RefusalCode::AlreadyScheduled => "repeat with --force to replace it",
        RefusalCode::PasswordWithheld => {
            "give the member's REST API a certificate, or send the password all the same with -k"
        }
        RefusalCode::WrongLogin => {
            "check ctl.authentication (or restapi.authentication); Patroni and an earlier pgherd know no named logins"
        }
        RefusalCode::RoleTooLow => "use a login with that role; `pgherdctl login list` shows them",
        RefusalCode::NeedsCertificate => "set ctl.certfile and ctl.keyfile to one that the member accepts",
        RefusalCode::UnknownSite | RefusalCode::UnknownField | RefusalCode::InvalidDocument => return None,
    })
}

/// What helps after a member was not restarted.
pub(crate) fn after_failed_restart(cluster: &str, member: &str) -> String {
    format!(
        "pgherdctl explain {cluster} {member}; if the last change of the cluster's settings is the cause: pgherdctl \
         edit-config {cluster} --undo"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_counts_before_the_status_and_the_words_do_not() {
        for (status, refusal, expected) in [
            (503, Some(RefusalCode::OutcomeUnknown), Some("`list`")),
            (503, None, Some("log")),
            (401, None, Some("ctl.authentication")),
            (401, Some(RefusalCode::PasswordWithheld), Some("-k")),
            (409, Some(RefusalCode::NoBackup), Some("`backup create`")),
            (409, None, None),
        ] {
            let next = next_step(&HttpResponse { status, text: "in the past".to_owned(), lsn: None, refusal });
            assert_eq!(next.is_some(), expected.is_some(), "{status} {refusal:?}");
            assert!(next.unwrap_or_default().contains(expected.unwrap_or_default()), "{next:?}");
        }
    }
}
