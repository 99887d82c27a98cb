//! Who may do what through the REST API: the roles, the named logins, and what a member has verified of a client.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

/// Maximum number of named logins. Their key is read with the other keys of the cluster.
pub const MAX_LOGINS: usize = 100;

/// Maximum length of a login's name in bytes.
const MAX_NAME: usize = 63;

/// What a client may do. Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub enum AccessRole {
    /// Read the state, the events and the logs
    Look,
    /// Also switch over, restart, pause, and make backups
    Operate,
    /// Also change the configuration, the data, the hosts and the logins
    Administer,
}

impl AccessRole {
    /// From the least to the most.
    pub const ALL: [Self; 3] = [Self::Look, Self::Operate, Self::Administer];

    /// The name in settings and documents.
    pub fn word(self) -> &'static str {
        match self {
            Self::Look => "look",
            Self::Operate => "operate",
            Self::Administer => "administer",
        }
    }

    /// The role with this name.
    pub fn of(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.word() == word)
    }
}

impl fmt::Display for AccessRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// What a member has verified of a client. No client can choose these values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requester {
    /// The user whose password was right, `CN=…` for a certificate, or `invitation ID`. `None`: it has proved nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<String>,
    /// The address of its connection.
    pub address: String,
}

impl Requester {
    /// The name that stands for a client that claims none.
    pub fn name(&self) -> &str {
        self.login.as_deref().unwrap_or(&self.address)
    }

    /// For messages and tables: `ann from 10.0.0.5`, and a name that the client has only `claimed`, marked as such.
    pub fn describe(requester: Option<&Self>, claimed: Option<&str>) -> Option<String> {
        let Some(requester) = requester else { return claimed.map(|name| format!("{name} (claimed)")) };
        let login = requester.login.as_ref().map(|login| format!("{login} from ")).unwrap_or_default();
        let claimed = claimed.filter(|name| ![requester.name(), &requester.address].contains(name));
        let claimed = claimed.map(|name| format!(" (claimed: {name})"));
        Some(format!("{login}{}{}", requester.address, claimed.unwrap_or_default()))
    }
}

/// The SHA-256 of a secret, in hexadecimal digits. The secrets have 128 random bits, so a slow hash would add nothing.
pub fn digest(secret: &str) -> String {
    Sha256::digest(secret).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A login that `pgherdctl login create` has issued.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedLogin {
    /// The user of basic authentication.
    pub name: String,
    /// What it may do.
    pub role: AccessRole,
    /// The [`digest`] of its password. Empty in the answers of a member.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// When it was issued, in milliseconds since the epoch.
    #[serde(default)]
    pub at_ms: i64,
    /// Who has issued it, as the member has verified that.
    #[serde(default)]
    pub issuer: String,
}

impl NamedLogin {
    /// Fails unless a login may have this name. It stands in records and in printed commands.
    pub fn check_name(name: &str) -> Result<(), String> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte));
        if is_plain && name.len() <= MAX_NAME && name.starts_with(|c: char| c.is_ascii_alphabetic()) {
            return Ok(());
        }
        Err(format!("the name of a login begins with a letter, and has up to {MAX_NAME} letters, digits and `._-@`"))
    }
}

/// The key `logins`, oldest first. Patroni ignores it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Logins(Vec<NamedLogin>);

impl Logins {
    /// Parses the value of the key. An entry that cannot be parsed is left out, and so opens nothing.
    pub fn read(value: &[u8]) -> Self {
        let Ok(Value::Array(entries)) = serde_json::from_slice(value) else { return Self::default() };
        Self(entries.into_iter().filter_map(|entry| serde_json::from_value(entry).ok()).collect())
    }

    /// The value of the key.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::json!(self.0).to_string().into_bytes()
    }

    /// Oldest first.
    pub fn iter(&self) -> std::slice::Iter<'_, NamedLogin> {
        self.0.iter()
    }

    /// The role of this user, if the password is right.
    pub fn verify(&self, name: &str, password: &str) -> Option<AccessRole> {
        let given = digest(password);
        let login = self.0.iter().find(|login| login.name == name)?;
        bool::from(given.as_bytes().ct_eq(login.digest.as_bytes())).then_some(login.role)
    }

    /// Adds a login. A repeated request changes nothing.
    pub fn issue(&mut self, login: &NamedLogin) -> Result<(), String> {
        NamedLogin::check_name(&login.name)?;
        if login.digest.len() != 64 || !login.digest.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
            return Err("digest: it is the SHA-256 of the password, in 64 hexadecimal digits of lower case".to_owned());
        }
        // Names that differ only in case would be taken for one in a record.
        match self.0.iter().find(|known| known.name.eq_ignore_ascii_case(&login.name)) {
            Some(known) if (known.role, &known.digest) == (login.role, &login.digest) => Ok(()),
            Some(known) => Err(format!("the login {} exists already", known.name)),
            None if self.0.len() >= MAX_LOGINS => Err(format!("a cluster has at most {MAX_LOGINS} logins")),
            None => {
                self.0.push(login.clone());
                Ok(())
            }
        }
    }

    /// Removes the logins whose names are `meant`, and returns them.
    pub fn revoke(&mut self, is_meant: impl Fn(&str) -> bool) -> Vec<NamedLogin> {
        self.0.extract_if(.., |login| is_meant(&login.name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(name: &str, password: &str) -> NamedLogin {
        let (name, issuer) = (name.to_owned(), String::new());
        NamedLogin { name, role: AccessRole::Operate, digest: digest(password), at_ms: 0, issuer }
    }

    #[test]
    fn a_login_opens_from_its_issue_to_its_revocation() {
        let mut logins = Logins::default();
        assert_eq!([logins.issue(&login("ann", "one")), logins.issue(&login("ann", "one"))], [Ok(()), Ok(())]);
        assert!(logins.issue(&login("Ann", "two")).unwrap_err().contains("ann exists already"));
        let mut logins = Logins::read(&logins.to_bytes());
        let tried = [("ann", "one"), ("ann", "two"), ("ann", ""), ("Ann", "one"), ("ann", &digest("one"))];
        let roles = tried.map(|(name, password)| logins.verify(name, password));
        assert_eq!(roles, [Some(AccessRole::Operate), None, None, None, None]);
        assert_eq!(logins.revoke(|name| name == "ann").len(), 1);
        assert_eq!(logins.verify("ann", "one"), None);
    }

    #[test]
    fn wrong_logins_are_not_stored_and_open_nothing() {
        let mut logins = Logins::default();
        for name in ["", "a b", "a:b", "-a", "10.0.0.1", "CN=a", "é", &"a".repeat(64)] {
            assert!(logins.issue(&login(name, "x")).is_err(), "{name}");
        }
        assert!(logins.issue(&NamedLogin { digest: "x".to_owned(), ..login("a", "") }).is_err());
        let stored = (0..=MAX_LOGINS).filter(|n| logins.issue(&login(&format!("a{n}"), "x")).is_ok());
        assert_eq!(stored.count(), MAX_LOGINS);
        let damaged = Logins::read(br#"[{"name": "a", "role": "look"}, {"name": "b", "role": "root"}, 7]"#);
        assert_eq!((damaged.verify("a", ""), damaged.iter().count()), (None, 1));
    }

    #[test]
    fn a_claimed_name_is_marked() {
        let from = |login: Option<&str>| Requester { login: login.map(str::to_owned), address: "10.0.0.5".to_owned() };
        for (requester, claimed, shown) in [
            (None, Some("ann@vm"), "ann@vm (claimed)"),
            (Some(from(None)), Some("10.0.0.5"), "10.0.0.5"),
            (Some(from(None)), Some("ann"), "10.0.0.5 (claimed: ann)"),
            (Some(from(Some("ann"))), Some("ann"), "ann from 10.0.0.5"),
            (Some(from(Some("bob"))), Some("ann"), "bob from 10.0.0.5 (claimed: ann)"),
        ] {
            assert_eq!(Requester::describe(requester.as_ref(), claimed).as_deref(), Some(shown));
        }
    }
}
