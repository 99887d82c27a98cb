//! Finds out who a client is, and its role: from the members' password, a named login, or its certificate.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HeaderMap};
use subtle::ConstantTimeEq as _;
use tokio::time::Instant;

use super::gateway::Verified;
use super::rest_backend::RestBackend;
use super::wire::ApiResponse;
use pgherd_cluster::access::{AccessRole, NamedLogin};
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_config::{RestApiConfig, Secret, VerifyClient};

/// How long the previous password is accepted after a change of its file. The members' passwords change one after
/// another, and they must accept each other's requests in between.
const OLD_PASSWORD_TIME: Duration = Duration::from_secs(300);

/// How long the named logins are used before they are read again. It also limits the reads that wrong logins cause.
const LOGINS_AGE: Duration = Duration::from_secs(1);

/// The words in the refusal of a client whose role is too low.
pub const NEEDS_ROLE: &str = "needs the role";

/// What a client presents.
pub(super) struct Proof<'a> {
    /// It has sent the header `Authorization`.
    has_header: bool,
    /// `user:password` of that header.
    credentials: Option<String>,
    /// The common name of its verified certificate.
    certificate: Option<&'a str>,
}

impl<'a> Proof<'a> {
    pub(super) fn of(headers: &HeaderMap, certificate: Option<&'a str>) -> Self {
        let header = headers.get(AUTHORIZATION);
        let decoded = header.and_then(|header| BASE64.decode(header.as_bytes().strip_prefix(b"Basic ")?).ok());
        let credentials = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
        Self { has_header: header.is_some(), credentials, certificate }
    }

    /// The user that it claims to be.
    pub(super) fn user(&self) -> Option<&str> {
        Some(self.credentials.as_deref()?.split_once(':')?.0)
    }

    /// In constant time, so that the duration does not reveal the credentials.
    fn is(&self, user: &str, password: &Secret) -> bool {
        let wanted = format!("{user}:{}", password.reveal());
        self.credentials.as_ref().is_some_and(|given| given.as_bytes().ct_eq(wanted.as_bytes()).into())
    }
}

/// The settings that decide who a client is.
#[derive(Clone)]
pub(super) struct LoginRules {
    needs_certificate: bool,
    certificate_roles: Option<BTreeMap<String, AccessRole>>,
    /// The login of the members.
    own: Option<(String, Secret)>,
    /// The previous one, and until when it is accepted.
    old: Option<((String, Secret), Instant)>,
}

impl LoginRules {
    pub(super) fn new(config: &RestApiConfig) -> Self {
        let needs_certificate = config.certfile.is_some() && config.verify_client != VerifyClient::None;
        let certificate_roles = config.certificate_roles.clone().filter(|_| needs_certificate);
        Self { needs_certificate, certificate_roles, own: config.authentication.clone(), old: None }
    }

    pub(super) fn keep_old_password(&mut self, before: &Self) {
        self.old = match &before.own {
            Some(old) if self.own != before.own => Some((old.clone(), Instant::now() + OLD_PASSWORD_TIME)),
            Some(_) | None => before.old.clone(),
        };
    }

    pub(super) fn asks_for_one(&self) -> bool {
        self.needs_certificate || self.own.is_some()
    }

    /// Returns the verified name and the role. `wanted`: the role that the route needs.
    pub(super) async fn identify(
        &self,
        proof: &Proof<'_>,
        node: &dyn RestBackend,
        wanted: AccessRole,
    ) -> Result<(Option<String>, AccessRole), ApiResponse> {
        if self.needs_certificate && proof.certificate.is_none() {
            return Err(ApiResponse::refusal(
                StatusCode::FORBIDDEN,
                RefusalCode::NeedsCertificate.saying("client certificate required"),
            ));
        }
        let holder = proof.certificate.map(|name| format!("CN={name}"));
        let listed = self.certificate_roles.as_ref().map(|roles| roles.get(proof.certificate?).copied());
        match (&self.own, listed) {
            (None, None) => Ok((holder, AccessRole::Administer)),
            (None, Some(Some(role))) => Ok((holder, role)),
            (Some(_), Some(Some(role))) if !proof.has_header => Ok((holder, role)),
            (None, Some(None)) => {
                let why = format!("{} is not in restapi.certificate_roles", holder.unwrap_or_default());
                Err(ApiResponse::refusal(StatusCode::FORBIDDEN, RefusalCode::NeedsCertificate.saying(why)))
            }
            (Some((user, password)), _) => {
                let (name, role) = self.check_password(proof, (user, password), node, wanted).await?;
                Ok((Some(holder.map_or_else(|| name.to_owned(), |holder| format!("{name} with {holder}"))), role))
            }
        }
    }

    async fn check_password<'a>(
        &'a self,
        proof: &'a Proof<'_>,
        (user, password): (&'a str, &Secret),
        node: &dyn RestBackend,
        wanted: AccessRole,
    ) -> Result<(&'a str, AccessRole), ApiResponse> {
        if proof.is(user, password) || node.rotation().other_passwords().iter().any(|other| proof.is(user, other)) {
            return Ok((user, AccessRole::Administer));
        }
        if let Some(((user, password), until)) = &self.old
            && Instant::now() < *until
            && proof.is(user, password)
        {
            return Ok((user, AccessRole::Administer));
        }
        let given = proof.credentials.as_deref().and_then(|given| given.split_once(':'));
        if let Some((name, password)) = given.filter(|(name, _)| *name != user && NamedLogin::check_name(name).is_ok())
        {
            let known = node.gateway().logins(LOGINS_AGE).await;
            match (known.logins.verify(name, password), known.problem) {
                (Some(role), None) => return Ok((name, role)),
                // Monitoring goes on without the DCS. A login that may have been revoked changes nothing.
                (Some(role), Some(_)) if wanted == AccessRole::Look => return Ok((name, role)),
                (_, Some(problem)) => {
                    let why = format!("this member cannot check named logins now: {problem}");
                    return Err(ApiResponse::text(StatusCode::SERVICE_UNAVAILABLE, why));
                }
                (None, None) => {}
            }
        }
        let message = if proof.has_header {
            RefusalCode::WrongLogin.saying("not authenticated")
        } else {
            "no auth header received".into()
        };
        let answer = ApiResponse::refusal(StatusCode::UNAUTHORIZED, message);
        Err(answer.with_header("WWW-Authenticate", "Basic realm=\"Patroni\""))
    }
}

/// Refuses a client whose role is below the `wanted` one.
pub(super) fn check_role(client: &Verified, wanted: AccessRole) -> Result<(), ApiResponse> {
    if client.role >= wanted {
        return Ok(());
    }
    let why = format!("this {NEEDS_ROLE} {wanted}, and {} may only {}", client.requester.name(), client.role);
    Err(ApiResponse::refusal(StatusCode::FORBIDDEN, RefusalCode::RoleTooLow.saying(why)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::FakeNode;
    use pgherd_cluster::access::AccessRole::{Administer, Look, Operate};

    fn rules(password: Option<&str>, roles: Option<&[(&str, AccessRole)]>) -> LoginRules {
        LoginRules {
            needs_certificate: false,
            certificate_roles: roles
                .map(|roles| roles.iter().map(|(name, role)| ((*name).to_owned(), *role)).collect()),
            own: password.map(|password| ("operator".to_owned(), Secret::new(password))),
            old: None,
        }
    }

    /// The name and the role, or the status code.
    async fn seen(rules: &LoginRules, node: &FakeNode, login: Option<&str>, certificate: Option<&str>) -> String {
        let proof = Proof { has_header: login.is_some(), credentials: login.map(str::to_owned), certificate };
        match rules.identify(&proof, node, Operate).await {
            Ok((name, role)) => format!("{}: {role}", name.unwrap_or_default()),
            Err(answer) => answer.status.as_str().to_owned(),
        }
    }

    #[tokio::test]
    async fn certificates_have_the_roles_that_are_listed() {
        let (node, listed) = (FakeNode::leader(), Some(&[("monitor", Look), ("node1", Administer)][..]));
        for (password, roles, login, certificate, expected) in [
            (None, None, None, Some("any"), "CN=any: administer"),
            (None, None, Some("look:look"), Some("any"), "CN=any: administer"),
            (None, None, None, None, "403"),
            (None, listed, None, Some("monitor"), "CN=monitor: look"),
            (None, listed, Some("operator:p"), Some("monitor"), "CN=monitor: look"),
            (None, listed, None, Some("node1"), "CN=node1: administer"),
            (None, listed, None, Some("any"), "403"),
            (Some("p"), None, None, Some("any"), "401"),
            (Some("p"), None, Some("operator:p"), None, "403"),
            (Some("p"), None, Some("operator:p"), Some("any"), "operator with CN=any: administer"),
            (Some("p"), listed, None, Some("monitor"), "CN=monitor: look"),
            (Some("p"), listed, Some("operator:wrong"), Some("monitor"), "401"),
            (Some("p"), listed, Some("operate:operate"), Some("any"), "operate with CN=any: operate"),
            (Some("p"), listed, None, Some("any"), "401"),
        ] {
            let rules = LoginRules { needs_certificate: true, ..rules(password, roles) };
            assert_eq!(seen(&rules, &node, login, certificate).await, expected, "{password:?} {roles:?} {login:?}");
        }
    }

    #[tokio::test]
    async fn without_the_dcs_a_named_login_only_looks() {
        let (node, rules) = (FakeNode::leader(), rules(Some("p"), None));
        *node.view.lock() = None;
        assert_eq!(seen(&rules, &node, Some("administer:administer"), None).await, "503");
        assert_eq!(seen(&rules, &node, Some("operator:p"), None).await, "operator: administer");
        let proof = |login: &str| Proof { has_header: true, credentials: Some(login.to_owned()), certificate: None };
        assert!(rules.identify(&proof("look:look"), &node, Look).await.is_ok());
        assert!(rules.identify(&proof("look:wrong"), &node, Look).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn the_old_password_is_accepted_for_some_time() {
        let after = |before: &LoginRules, password| {
            let mut rules = rules(Some(password), None);
            rules.keep_old_password(before);
            rules
        };
        let (node, first) = (FakeNode::leader(), rules(Some("one"), None));
        let accepts = async |rules: &LoginRules, password: &str| {
            seen(rules, &node, Some(&format!("operator:{password}")), None).await != "401"
        };
        let again = after(&after(&first, "two"), "two");
        assert!(accepts(&again, "one").await && accepts(&again, "two").await);
        assert!(!accepts(&again, "three").await && !accepts(&first, "two").await);
        tokio::time::advance(OLD_PASSWORD_TIME).await;
        assert!(!accepts(&again, "one").await && accepts(&again, "two").await);
    }
}
