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

impl RefusalCode {
    /// Finds the code of a refusal that arrives as a text: from Patroni, an earlier agent, the HA loop or an operation.
    pub fn of_text(text: &str) -> Option<Self> {
        let text = text.to_lowercase();
        WORDS.iter().find(|(words, _)| text.contains(words)).map(|(_, code)| *code)
    }

    /// Makes a refusal with this code.
    pub fn saying(self, text: impl Into<String>) -> RequestRefusal {
        RequestRefusal { code: Some(self), text: text.into() }
    }
}

/// A refusal, with the code by which a client chooses its next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestRefusal {
    /// `None`: clients only show this refusal.
    pub code: Option<RefusalCode>,
    /// The reason, in Patroni's words if Patroni has this refusal.
    pub text: String,
}

impl RequestRefusal {
    /// Returns the text for a reply of the HA loop or of a command, whose released types and journals have no code.
    pub fn into_text(self) -> String {
        debug_assert!(self.code.is_none() || self.code == RefusalCode::of_text(&self.text), "{self:?} loses its code");
        self.text
    }

    /// Restores a refusal from the text of such a reply.
    pub fn from_text(text: String) -> Self {
        Self { code: RefusalCode::of_text(&text), text }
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
    fn no_words_hide_later_ones() {
        for &(words, code) in WORDS {
            assert_eq!(RequestRefusal::from_text(code.saying(words).into_text()).code, Some(code));
        }
    }
}
