//! When the leader gives a role the password in its file. The rule holds for any role of which each member has a file.

use serde::{Deserialize, Serialize};

/// How a member's file relates to the password in its own server.
///
/// A `version` is the transaction that has last written the role. It is the same on all servers that have replayed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the comments above them explain the fields")]
pub enum PasswordState {
    /// The file has no password. `why` continues a sentence that begins with its path.
    Unusable { why: String },
    /// The role has no password, or does not exist.
    Unset,
    /// The file has the role's password.
    Fits { version: i64 },
    /// The file has another one.
    Differs { version: i64 },
    /// The member has not said it.
    #[serde(other)]
    Unknown,
}

impl PasswordState {
    /// The version with which the file was compared.
    pub fn version(&self) -> Option<i64> {
        match self {
            Self::Fits { version } | Self::Differs { version } => Some(*version),
            Self::Unusable { .. } | Self::Unset | Self::Unknown => None,
        }
    }
}

/// What the leader knows about one role.
#[derive(Clone, Copy, Debug)]
pub struct PasswordEvidence<'a> {
    /// The state of its own file.
    pub own: &'a PasswordState,
    /// The last version that its own file was seen to fit.
    pub fitted: Option<i64>,
    /// The states of the other running members.
    pub others: &'a [PasswordState],
    /// The cluster expects a member that does not run, and whose file may fit.
    pub is_member_away: bool,
}

impl PasswordEvidence<'_> {
    /// Whether the leader sets the password. It replaces one only if its own file cannot be the stale one.
    pub fn calls_for_change(&self) -> bool {
        match self.own {
            PasswordState::Unset => true,
            PasswordState::Differs { version } => {
                let is_file_newer = self.fitted == Some(*version);
                self.others.iter().all(|other| other == self.own) && (is_file_newer || !self.is_member_away)
            }
            PasswordState::Unusable { .. } | PasswordState::Fits { .. } | PasswordState::Unknown => false,
        }
    }
}

/// What has changed since an agent last saw its file fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangedSide {
    /// The server still has the earlier password of the file.
    File,
    /// The server has got another password. `pgherdctl rotate` and a change by hand begin in this way.
    Server,
}

/// How a member's file for a user of `postgresql.authentication` relates to the password in its own server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentPassword {
    /// The result of the comparison.
    pub file: PasswordState,
    /// `None`: the file fits, or has never fitted since the start of the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed: Option<ChangedSide>,
}

/// What the leader knows about another member's password for one of the agents' users.
#[derive(Clone, Debug)]
pub enum OtherAgent {
    /// The member has compared it with its own server.
    Compared(AgentPassword),
    /// The leader's server refuses it. The value is the member's [`AgentPassword::changed`].
    LockedOut(Option<ChangedSide>),
    /// The member runs and says nothing, as one with Patroni does.
    Silent,
    /// The member does not run.
    Away,
}

impl AgentPassword {
    /// Whether the server has the password of the file.
    pub fn fits(&self) -> bool {
        matches!(self.file, PasswordState::Fits { .. })
    }

    /// Whether a leader with this file sets the password. The rule is that of [`PasswordEvidence`], except that the
    /// files do not undo a change that has begun in the server.
    pub fn calls_for_change(&self, others: &[OtherAgent]) -> bool {
        let said = |other: &OtherAgent| match other {
            OtherAgent::Compared(password) => Some((password.file.clone(), password.changed)),
            OtherAgent::LockedOut(changed) => Some((self.file.clone(), *changed)),
            OtherAgent::Silent => Some((PasswordState::Unknown, None)),
            OtherAgent::Away => None,
        };
        let (states, changes): (Vec<_>, Vec<_>) = others.iter().filter_map(said).unzip();
        let fitted = match self.changed {
            Some(ChangedSide::File) => self.file.version(),
            None if !changes.contains(&Some(ChangedSide::Server)) => None,
            Some(ChangedSide::Server) | None => return false,
        };
        let is_member_away = states.len() < others.len();
        PasswordEvidence { own: &self.file, fitted, others: &states, is_member_away }.calls_for_change()
    }
}

#[cfg(test)]
mod tests {
    use super::PasswordState::{Differs, Fits, Unknown, Unset, Unusable};
    use super::*;

    #[test]
    fn the_agents_files_undo_no_change_of_the_server() {
        use OtherAgent::{Away, Compared, LockedOut, Silent};
        let (file, server) = (Some(ChangedSide::File), Some(ChangedSide::Server));
        let differs = |changed| AgentPassword { file: Differs { version: 7 }, changed };
        let other = |file| Compared(AgentPassword { file, changed: None });
        for (case, own, others, expected) in [
            ("all files have changed", file, vec![Compared(differs(file)), Away], true),
            ("one file has not changed yet", file, vec![LockedOut(None), other(Fits { version: 7 })], false),
            ("old data, new files", None, vec![Compared(differs(None)), LockedOut(None)], true),
            ("a standby is behind", None, vec![other(Differs { version: 6 })], false),
            ("the leader's file may be stale", None, vec![LockedOut(None), Away], false),
            ("a member runs Patroni", file, vec![Silent], false),
            ("a rotation has begun", server, vec![], false),
            ("the leader has restarted in it", None, vec![Compared(differs(server))], false),
            ("it has locked out a standby", None, vec![LockedOut(server)], false),
            ("the files return to the old password", file, vec![Compared(differs(server))], true),
        ] {
            assert_eq!(differs(own).calls_for_change(&others), expected, "{case}");
        }
    }

    #[test]
    fn a_stale_file_replaces_no_password() {
        const FITS: PasswordState = Fits { version: 7 };
        const DIFFERS: PasswordState = Differs { version: 7 };
        const NO_FILE: PasswordState = Unusable { why: String::new() };
        for (case, own, fitted, others, is_member_away, expected) in [
            ("a new role", Unset, None, vec![Unknown], true, true),
            ("the only member", DIFFERS, None, vec![], false, true),
            ("all files differ", DIFFERS, None, vec![DIFFERS, DIFFERS], false, true),
            ("one file fits", DIFFERS, Some(7), vec![DIFFERS, FITS], false, false),
            ("the leader's file fits", FITS, Some(7), vec![DIFFERS], false, false),
            ("the leader's file is gone", NO_FILE, Some(7), vec![DIFFERS], false, false),
            ("another file is gone", DIFFERS, None, vec![NO_FILE], false, false),
            ("a member is silent", DIFFERS, Some(7), vec![Unknown], false, false),
            ("a standby has an older password", DIFFERS, None, vec![Differs { version: 6 }], false, false),
            ("a standby lacks the role", DIFFERS, None, vec![Unset], false, false),
            ("a stale member is left alone", DIFFERS, None, vec![], true, false),
            ("it has led with the older password", DIFFERS, Some(6), vec![], true, false),
            ("the files change while a member is away", DIFFERS, Some(7), vec![DIFFERS], true, true),
        ] {
            let evidence = PasswordEvidence { own: &own, fitted, others: &others, is_member_away };
            assert_eq!(evidence.calls_for_change(), expected, "{case}");
        }
    }
}
