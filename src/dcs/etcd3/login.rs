//! Login with user and password, and the fallback when new credentials do not work.
//!
//! Credentials that change while the agent runs are used only if the servers allow them everything that a member does.
//! Until then the previous ones stay in use. So a typing error in a file, or a role that was not granted yet, does not
//! cost the leader its lock.

use std::time::Duration;

use etcd_client::proto::{PbAuthenticateRequest, PbTxnRequest};
use tokio::time::Instant;

use super::connection::{Connection, EtcdError, Token};
use pgherd_config::Secret;

/// User and password. `None`: no user, or the one that the client certificate names.
pub(super) type EtcdCredentials = Option<(String, Secret)>;

/// The interval between tries with the configured credentials while the previous ones are in use.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The state of the login.
#[derive(Clone, Default)]
pub(super) enum LoginState {
    /// A login is required: there is no token yet, or it is no longer valid.
    #[default]
    Needed,
    /// Requests need no token.
    NotRequired,
    /// The token that is sent with each request.
    Token(Token),
}

/// The credentials that stay in use until the servers have accepted the configured ones.
#[derive(Clone)]
pub(super) struct PreviousCredentials {
    credentials: EtcdCredentials,
    /// When the configured credentials are tried again. `None`: they were not tried yet.
    retry_at: Option<Instant>,
}

impl PreviousCredentials {
    /// Returns the credentials to keep while `new` is not verified, or `None` if they are equal. `on_trial`: the
    /// credentials that were kept while `replaced` was not verified.
    pub(super) fn of(replaced: &EtcdCredentials, on_trial: Option<Self>, new: &EtcdCredentials) -> Option<Self> {
        let credentials = on_trial.map_or_else(|| replaced.clone(), |previous| previous.credentials);
        (credentials != *new).then_some(Self { credentials, retry_at: None })
    }

    /// Whether the configured credentials must be tried again now.
    pub(super) fn is_retry_due(&self) -> bool {
        self.retry_at.is_some_and(|retry_at| retry_at <= Instant::now())
    }

    /// Makes the next request try the configured credentials.
    pub(super) fn retry_now(&mut self) {
        self.retry_at = self.retry_at.map(|_| Instant::now());
    }

    /// Schedules the next try with the configured credentials.
    pub(super) fn after_try(mut self) -> Self {
        self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
        self
    }

    /// Logs that the configured credentials are now in use, if their rejection was logged before.
    pub(super) fn log_accepted(&self, configured: &EtcdCredentials) {
        if self.retry_at.is_some() {
            tracing::info!("etcd accepts {} of section etcd3, which is used from now on", user_name(configured));
        }
    }

    /// Logs in with the previous credentials if the configured ones were rejected. The file or the server may get a new
    /// password first, and a new user may not have its permissions yet.
    pub(super) async fn log_in_instead(
        &mut self,
        connection: &Connection,
        configured: &EtcdCredentials,
        failure: EtcdError,
        until: Instant,
    ) -> Result<LoginState, EtcdError> {
        if !matches!(failure, EtcdError::BadCredentials(_) | EtcdError::Unauthenticated(_) | EtcdError::Refused(_)) {
            return Err(failure);
        }
        let Ok(login) = log_in(connection, &self.credentials, until).await else { return Err(failure) };
        if self.retry_at.is_none() {
            tracing::warn!(
                "etcd does not accept {} as section etcd3 says now ({failure}); {} stays in use as configured before. \
                 Correct `username` and `password`, or grant a role that may read and write the cluster's keys: it is \
                 tried again every {} seconds",
                user_name(configured),
                user_name(&self.credentials),
                RETRY_INTERVAL.as_secs()
            );
        }
        self.retry_at = Some(Instant::now() + RETRY_INTERVAL);
        Ok(login)
    }
}

fn user_name(credentials: &EtcdCredentials) -> String {
    credentials.as_ref().map_or("anonymous access".to_owned(), |(name, _)| format!("user `{name}`"))
}

/// Requests a token, if the servers use authentication.
pub(super) async fn log_in(
    connection: &Connection,
    credentials: &EtcdCredentials,
    until: Instant,
) -> Result<LoginState, EtcdError> {
    let Some((name, password)) = credentials else { return Ok(LoginState::NotRequired) };
    let request = PbAuthenticateRequest { name: name.clone(), password: password.reveal().to_owned() };
    match connection.send(&request, None, until).await {
        Ok(response) => {
            let token = response.token.parse();
            Ok(LoginState::Token(token.map_err(|_| EtcdError::Refused("the server's token is not text".to_owned()))?))
        }
        Err(EtcdError::RetryLater(text) | EtcdError::Refused(text))
            if text.contains("authentication is not enabled") =>
        {
            Ok(LoginState::NotRequired)
        }
        Err(failure) => Err(failure),
    }
}

/// Logs in and checks the permissions of the user. Fails if `permission_check` is denied.
pub(super) async fn log_in_and_check(
    connection: &Connection,
    credentials: &EtcdCredentials,
    permission_check: &PbTxnRequest,
    until: Instant,
) -> Result<LoginState, EtcdError> {
    let login = log_in(connection, credentials, until).await?;
    let token = match &login {
        LoginState::Token(token) => Some(token),
        LoginState::Needed | LoginState::NotRequired => None,
    };
    match connection.send(permission_check, token, until).await {
        // This rejection is not about the user: the store is full or overloaded, for example.
        Ok(_) | Err(EtcdError::Refused(_)) => Ok(login),
        Err(failure) => Err(failure),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> EtcdCredentials {
        Some((name.to_owned(), Secret::new("word")))
    }

    #[test]
    fn only_verified_credentials_are_kept_as_previous() {
        let first = PreviousCredentials::of(&user("a"), None, &user("b")).expect("they differ");
        assert!(!first.is_retry_due(), "they were not tried yet");
        let second = PreviousCredentials::of(&user("b"), Some(first.clone()), &user("c")).expect("they differ");
        assert_eq!(second.credentials, user("a"));
        assert!(PreviousCredentials::of(&user("b"), Some(first), &user("a")).is_none(), "these are the verified ones");
        let anonymous = PreviousCredentials::of(&user("a"), None, &None).expect("they differ");
        assert_eq!(anonymous.credentials, user("a"), "the password may have been removed by mistake");
    }

    #[tokio::test(start_paused = true)]
    async fn configured_credentials_are_retried_after_an_interval_or_a_reload() {
        let mut previous = PreviousCredentials::of(&user("a"), None, &user("b")).expect("they differ");
        previous.retry_now();
        assert!(!previous.is_retry_due(), "the first try is still pending");
        previous.retry_at = Some(Instant::now() + RETRY_INTERVAL);
        assert!(!previous.is_retry_due());
        tokio::time::advance(RETRY_INTERVAL).await;
        assert!(previous.is_retry_due());
        previous.retry_at = Some(Instant::now() + RETRY_INTERVAL);
        previous.retry_now();
        assert!(previous.is_retry_due());
    }
}
