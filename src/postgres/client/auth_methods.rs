//! `require_auth`: how a server may authenticate this client. Without it, a server at the address of another one could
//! ask for the password in clear text.

use super::keywords::{ConnInfoError, Keywords};

/// A method of authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthMethod {
    /// The server asks for nothing.
    None,
    /// The password in clear text.
    Password,
    /// A hash of the password.
    Md5,
    /// A proof of the password, of both sides.
    Scram,
}

impl AuthMethod {
    const ALL: [Self; 4] = [Self::None, Self::Password, Self::Md5, Self::Scram];

    fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Password => "password",
            Self::Md5 => "md5",
            Self::Scram => "scram-sha-256",
        }
    }
}

/// Methods that libpq knows and pgherd does not have.
const OTHERS: [&str; 3] = ["gss", "sspi", "oauth"];

/// The methods that a client accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthMethods {
    accepted: Vec<AuthMethod>,
    /// The user has named them.
    is_named: bool,
}

/// Every method.
impl Default for AuthMethods {
    fn default() -> Self {
        Self { accepted: AuthMethod::ALL.to_vec(), is_named: false }
    }
}

impl AuthMethods {
    /// Every method that does not reveal the password.
    pub fn without_password() -> Self {
        let mut methods = Self::default();
        methods.accepted.retain(|method| *method != AuthMethod::Password);
        methods
    }

    /// Reads the keyword `require_auth`: a list of methods, or of excluded methods with `!`. `None`: it is not set.
    ///
    /// # Errors
    ///
    /// Fails if the list contains another word, or both kinds.
    pub fn required(keywords: &Keywords) -> Result<Option<Self>, ConnInfoError> {
        let Some(text) = keywords.get("require_auth").filter(|text| !text.trim().is_empty()) else { return Ok(None) };
        let words: Vec<&str> = text.split(',').map(str::trim).collect();
        let is_exclusion = words[0].starts_with('!');
        let mut named = Vec::new();
        for word in words {
            let name = word.strip_prefix('!').unwrap_or(word);
            let method = AuthMethod::ALL.into_iter().find(|method| method.as_str() == name);
            if word.starts_with('!') != is_exclusion || (method.is_none() && !OTHERS.contains(&name)) {
                let hint = "name the accepted methods (none, password, md5, scram-sha-256), or the refused ones, each \
                            with a `!`";
                return Err(ConnInfoError::new(format!("invalid require_auth value: \"{text}\""), hint));
            }
            named.extend(method);
        }
        let accepted = AuthMethod::ALL.into_iter().filter(|method| named.contains(method) != is_exclusion);
        Ok(Some(Self { accepted: accepted.collect(), is_named: true }))
    }

    /// Checks the method that the server has chosen.
    ///
    /// # Errors
    ///
    /// This method is not accepted.
    pub fn check(&self, method: AuthMethod) -> Result<(), String> {
        let asked = match method {
            AuthMethod::None => "lets us in without authentication",
            AuthMethod::Password => "asks for the password in clear text",
            AuthMethod::Md5 => "asks for an MD5 hash of the password",
            AuthMethod::Scram => "asks for SCRAM authentication",
        };
        match (self.accepted.contains(&method), self.is_named) {
            (true, _) => Ok(()),
            (false, true) => Err(format!("the server {asked}, which require_auth excludes")),
            (false, false) => Err(format!(
                "the server {asked}; it may not be the right one, so it does not get it. If it is (LDAP, PAM, or \
                 PgBouncer with auth_type=plain), set PGSSLMODE=verify-full, or PGREQUIREAUTH=password"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_names_the_accepted_or_the_refused_methods() {
        let required = |text: &str| AuthMethods::required(&[("require_auth".to_owned(), text.to_owned())].into());
        let accepted = |text: &str| required(text).unwrap().unwrap().accepted;
        assert_eq!(accepted("scram-sha-256"), [AuthMethod::Scram]);
        assert_eq!(accepted("md5, password"), [AuthMethod::Password, AuthMethod::Md5]);
        assert_eq!(accepted("!password,!none"), [AuthMethod::Md5, AuthMethod::Scram]);
        assert_eq!(accepted("gss"), []);
        assert_eq!((required("").unwrap(), AuthMethods::required(&Keywords::new()).unwrap()), (None, None));
        for text in ["scram", "password,!md5", "password,", "!"] {
            assert!(required(text).unwrap_err().problem.contains(text), "{text}");
        }
        let text = required("md5").unwrap().unwrap().check(AuthMethod::Scram).unwrap_err();
        assert!(text.contains("require_auth"), "{text}");
    }
}
