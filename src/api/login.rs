//! `GET /login?user=…`: whether a member can log in to PostgreSQL with the password that it has now.

use serde::{Deserialize, Serialize};

/// PostgreSQL's words for a wrong password, unless `lc_messages` translates them.
pub const WRONG_PASSWORD: &str = "password authentication failed";

/// A database user of a member's configuration (`postgresql.authentication`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatabaseUser {
    /// The superuser, on the member's own server.
    Superuser,
    /// The user for replication, on the leader's server.
    Replication,
    /// The user for `pg_rewind`, on the leader's server.
    Rewind,
}

impl DatabaseUser {
    /// The name of the setting, which is also the value of `user`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Superuser => "superuser",
            Self::Replication => "replication",
            Self::Rewind => "rewind",
        }
    }

    /// The user with this name.
    pub(super) fn of(word: &str) -> Option<Self> {
        [Self::Superuser, Self::Replication, Self::Rewind].into_iter().find(|user| user.word() == word)
    }
}

/// The answer. A status document, which Patroni sends for an unknown path, has no field `login`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginResult {
    /// The name of the role in PostgreSQL.
    pub login: String,
    /// Why it cannot log in; `None`: it can.
    #[serde(default)]
    pub problem: Option<String>,
    /// The host or the directory of the socket that was tried. Earlier agents do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The member's group, if the cluster has groups. They share the password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u32>,
    /// Only for `rewind`: the functions that `pg_rewind` needs and the role may not execute, as `GRANT EXECUTE ON
    /// FUNCTION` takes them. `None`: that was not tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_grants: Option<Vec<String>>,
    /// Only for `rewind`: the member's `use_pg_rewind`. Earlier agents do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_rewind_enabled: Option<bool>,
    /// Only for `superuser`: the login needed no password, and the member has another one than its server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_other_password: bool,
}

impl LoginResult {
    /// Whether the server was reached, and has refused the password.
    pub fn is_password_refused(&self) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.contains(WRONG_PASSWORD))
    }
}
