//! Why a member refuses a request: a text for people, and a code for programs.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The refusals on which a client acts. Their names are sent over REST, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalCode {
    /// The server would not start with its present settings.
    WouldNotStart,
    /// The cluster has no backup.
    NoBackup,
    /// The member has stopped waiting, and the request may still be carried out.
    OutcomeUnknown,
    /// No member can take over.
    NoCandidate,
    /// The candidate is no synchronous standby.
    CandidateNotSynchronous,
    /// The cluster has no synchronous standby.
    NoSynchronousStandby,
    /// The requested site has no members.
    EmptySite,
    /// The request names another leader than the present one.
    OtherLeader,
    /// The request must name a candidate.
    NeedsCandidate,
    /// The requested end of maintenance mode has passed.
    PauseEndPassed,
    /// The scheduled time has passed.
    TimePassed,
    /// The cluster is in maintenance mode.
    Paused,
    /// The member runs another long task.
    Busy,
    /// The cluster has no leader to copy from.
    NoLeader,
    /// The leader cannot be reinitialized.
    IsLeader,
    /// The server would start as a primary without the leader key.
    WouldBePrimary,
    /// The member does not meet the conditions of the restart.
    RestartConditions,
    /// The member to forget has a key in the DCS.
    StillRegistered,
    /// The server of the member to forget replicates from the leader.
    StillReplicating,
    /// Only the leader accepts the request.
    NotLeader,
    /// Another restart is scheduled.
    AlreadyScheduled,
    /// The member's cluster has no record of the sender's site.
    UnknownSite,
    /// The request has a field that the agent does not know.
    UnknownField,
    /// The guard of a key has refused the document.
    InvalidDocument,
    /// The client has not sent its password, because the connection has no TLS.
    PasswordWithheld,
    /// The user name or the password is wrong.
    WrongLogin,
    /// The client's role does not allow the request.
    RoleTooLow,
    /// The client has no certificate that the member accepts.
    NeedsCertificate,
}

impl RefusalCode {
    /// Makes a refusal with this code.
    pub fn saying(self, text: impl Into<String>) -> RequestRefusal {
        RequestRefusal { code: Some(self), text: text.into() }
    }
}

/// A refusal. Journals store only its text, so a comparison ignores the code: a replay must find the same decision.
#[derive(Clone, Debug, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RequestRefusal {
    /// `None`: clients only show this refusal.
    #[serde(skip)]
    pub code: Option<RefusalCode>,
    /// The reason, in Patroni's words if Patroni has this refusal.
    pub text: String,
}

impl PartialEq for RequestRefusal {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl From<String> for RequestRefusal {
    fn from(text: String) -> Self {
        Self { code: None, text }
    }
}

impl From<&str> for RequestRefusal {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl fmt::Display for RequestRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_has_only_the_text() {
        for refusal in [RefusalCode::Busy.saying("no"), "no".into()] {
            assert_eq!(serde_json::to_value(&refusal).unwrap(), "no");
            assert_eq!(serde_json::from_value::<RequestRefusal>("no".into()).unwrap(), refusal);
        }
    }
}
