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

#[cfg(test)]
mod tests {
    use super::PasswordState::{Differs, Fits, Unknown, Unset, Unusable};
    use super::*;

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
