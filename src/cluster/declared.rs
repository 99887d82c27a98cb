//! The roles, databases and extensions of `postgresql.declared`, and what a member reports about them.

pub mod password;
pub mod plan;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use password::PasswordState;

/// What shall exist in the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Declaration {
    /// The usable entries of `roles`.
    pub roles: BTreeMap<String, DeclaredRole>,
    /// The usable entries of `databases`.
    pub databases: BTreeMap<String, DeclaredDatabase>,
    /// What is wrong with the other entries, by the path of the setting.
    pub refused: BTreeMap<String, String>,
}

impl Declaration {
    /// Whether nothing is declared, not even wrongly.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The roles that have a password file, each with its path.
    pub fn password_files(&self) -> impl Iterator<Item = (&String, &String)> {
        self.roles.iter().filter_map(|(name, role)| Some((name, role.password_file.as_ref()?)))
    }

    /// Whether both ask for the same objects. Each member may keep its password files in another place.
    pub fn asks_same_as(&self, other: &Self) -> bool {
        let roles = |declaration: &Self| {
            let mut roles = declaration.roles.clone();
            roles.values_mut().flat_map(|role| &mut role.password_file).for_each(String::clear);
            roles
        };
        self.databases == other.databases && roles(self) == roles(other)
    }
}

/// An entry of `roles`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeclaredRole {
    /// Whether it is created with `LOGIN`.
    pub login: bool,
    /// An absolute path. `None`: the password is left alone.
    pub password_file: Option<String>,
    /// The roles that are granted to it.
    pub member_of: BTreeSet<String>,
}

/// An entry of `databases`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeclaredDatabase {
    /// `None`: a new database belongs to the superuser, and an existing one may belong to anybody.
    pub owner: Option<String>,
    /// The extensions in it.
    pub extensions: BTreeSet<String>,
}

/// What a member says in `GET /server_health`. It contains neither passwords nor anything derived from them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeclaredReport {
    /// The declaration that is in force on this member.
    pub declaration: Declaration,
    /// The state of each password file, by role.
    pub passwords: BTreeMap<String, PasswordState>,
    /// Whether this host has the files of each declared extension.
    pub extensions: BTreeMap<String, bool>,
    /// What a leader's last round has left undone, or why this member could not look.
    pub obstacles: Vec<DeclaredObstacle>,
    /// This member is a primary, and has not yet found its server as `declaration` asks.
    pub is_pending: bool,
}

impl DeclaredReport {
    /// Whether this member knows of nothing that is left to do or to correct.
    pub fn is_in_force(&self) -> bool {
        let has_no_problem = self.obstacles.is_empty() && self.declaration.refused.is_empty();
        let all_fit = self.passwords.values().all(|state| matches!(state, PasswordState::Fits { .. }));
        !self.is_pending && has_no_problem && all_fit && self.extensions.values().all(|has_it| *has_it)
    }
}

/// The value of each key `password` in `postgresql.declared`, at any depth. `section` is that of `postgresql`. A role
/// or a database may have that name.
pub fn misplaced_passwords(section: Option<&mut Value>) -> Vec<&mut Value> {
    let (mut open, mut found) = (Vec::from_iter(section.and_then(|it| it.get_mut("declared"))), Vec::new());
    while let Some(value) = open.pop() {
        match value {
            Value::Array(items) => open.extend(items),
            Value::Object(fields) => {
                for (key, value) in fields {
                    let is_password = key.eq_ignore_ascii_case("password") && !value.is_object() && !value.is_null();
                    if is_password { &mut found } else { &mut open }.push(value);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
    found
}

/// Why the server is not as declared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the fields are names")]
pub enum DeclaredObstacle {
    /// A declared role, or one that is to be granted, is a superuser.
    Superuser { role: String },
    /// The database has existed, and is gone.
    DatabaseGone { database: String },
    /// The database belongs to `owner`.
    OtherOwner { database: String, owner: String, declared: String },
    /// The role has `LOGIN` although `declared` is false, or the reverse.
    OtherLogin { role: String, declared: bool },
    /// A running member has not said whether it has the extension.
    Unconfirmed { extension: String, member: String },
    /// `action` continues the words "cannot".
    Failed { action: String, error: String },
    /// One that only a later version knows.
    #[serde(other)]
    Other,
}
