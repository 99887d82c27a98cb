//! Requests to other members through their REST API.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::RwLock;
use tokio::time::Instant;
use tracing::warn;

use pgherd_api::{Client, ClientError, FailsafeRequest};
use pgherd_cluster::operations::refusal::RequestRefusal;
use pgherd_cluster::sites::contact::{SITE_PATH, SiteMessage};
use pgherd_cluster::{Lsn, MemberName, PeerAnswer, SystemId};
use pgherd_config::{CtlConfig, LocalConfig};
use pgherd_io::tls;

use super::task::chain;
use crate::ports::Peers;

/// Timeout for requests to other members.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause before a failsafe request is repeated.
const FAILSAFE_PAUSE: Duration = Duration::from_millis(250);

/// How long the old password is sent after a change of its file. The other members' files change at about the same
/// time, and for twice as long every member accepts both passwords.
const OLD_PASSWORD_TIME: Duration = Duration::from_secs(150);

/// Creates the client for requests to other members.
pub(crate) fn peer_client(local: &LocalConfig) -> Result<Client, ClientError> {
    let trusted = trusted_files(&local.ctl, local.restapi.certfile.as_deref());
    let client = match Client::between_members(&local.ctl, &trusted, PEER_TIMEOUT) {
        Err(error) if local.ctl.certfile.is_some() && !local.ctl.has_tls_server => {
            // The certificate may be for the operators' commands only.
            warn!("ctl.certfile is not used for requests to other members, which need none: {}", chain(&error));
            let ctl = CtlConfig { certfile: None, keyfile: None, ..local.ctl.clone() };
            Client::between_members(&ctl, &trusted, PEER_TIMEOUT)
        }
        result => result,
    };
    Ok(client?.for_cluster(&local.scope))
}

/// The files that verify the members to which the REST API's password is sent. `own` is the certificate of this
/// member's REST API. The configured CA may only be meant for clients. Then it verifies no member, but the own
/// certificate may: members often share one, or its file contains their CA. Only with `ctl.insecure` is the password
/// sent without verification, because another server may answer at a member's address.
fn trusted_files<'a>(ctl: &'a CtlConfig, own: Option<&'a str>) -> Vec<&'a str> {
    let Some(ca) = ctl.cacert.as_deref() else { return Vec::new() };
    let Some(own) = own.filter(|_| ctl.authentication.is_some() && !ctl.insecure) else { return vec![ca] };
    if tls::ca_verifies(ca, own).unwrap_or(false) {
        return vec![ca];
    }
    warn!(
        "{ca} does not verify this member's own certificate ({own}): the REST API's password is only sent to members that \
         one of these files verifies, and other members cannot accept this one as the leader in failsafe mode; set \
         ctl.cacert to the CA of the members"
    );
    let readable: Vec<&str> = [ca, own].into_iter().filter(|path| tls::read_certificates(path).is_ok()).collect();
    // Without a readable file there must be an error.
    if readable.is_empty() { vec![ca] } else { readable }
}

/// The REST client as the loop's [`Peers`].
pub(crate) struct RestPeers {
    clients: RwLock<PeerClients>,
}

struct PeerClients {
    client: Client,
    /// The client with the previous password, and until when it is used.
    old: Option<(Client, Instant)>,
}

impl RestPeers {
    pub(crate) fn new(client: Client) -> Self {
        Self { clients: RwLock::new(PeerClients { client, old: None }) }
    }

    pub(crate) fn client(&self) -> Client {
        let clients = self.clients.read();
        let old = clients.old.as_ref().filter(|(_, until)| Instant::now() < *until);
        old.map_or(&clients.client, |(old, _)| old).clone()
    }

    /// The client with the present password. A member that has started since the change accepts no other one.
    pub(crate) fn newest_client(&self) -> Client {
        self.clients.read().client.clone()
    }

    /// Replaces the client after certificates or passwords have changed. `keeps_password`: send the previous password
    /// for some time, because the other members may not have the new one yet.
    pub(crate) fn replace(&self, client: Client, keeps_password: bool) {
        let mut clients = self.clients.write();
        let until = Instant::now() + OLD_PASSWORD_TIME;
        let latest = client.with_credentials_of(&clients.client).map(|old| (old, until));
        // Another reload in this time may bring new certificates, but does not end it.
        let kept = || clients.old.as_ref().and_then(|(old, until)| Some((client.with_credentials_of(old)?, *until)));
        let old = latest.or_else(kept).filter(|_| keeps_password);
        *clients = PeerClients { client, old };
    }
}

#[async_trait]
impl Peers for RestPeers {
    async fn ask(
        &self,
        members: &BTreeMap<MemberName, String>,
        own: Option<&SystemId>,
    ) -> BTreeMap<MemberName, PeerAnswer> {
        self.client().for_data(own.cloned()).ask_all(members).await
    }

    async fn tell_site(&self, api_url: &str, message: &SiteMessage) -> Result<SiteMessage, String> {
        self.exchange_with_site(api_url, message).await.map_err(|refusal| refusal.text)
    }

    async fn exchange_with_site(&self, api_url: &str, message: &SiteMessage) -> Result<SiteMessage, RequestRefusal> {
        let answer = self.client().post(api_url, SITE_PATH, Some(&serde_json::json!(message))).await;
        let answer = answer.map_err(|error| error.to_string())?;
        match answer.status {
            200 => {
                serde_json::from_str(&answer.text).map_err(|error| format!("its answer cannot be read: {error}").into())
            }
            501 => Err("it runs Patroni or an earlier pgherd".into()),
            status => Err(RequestRefusal { code: answer.refusal, text: format!("{} (code {status})", answer.text) }),
        }
    }

    async fn request_failsafe(
        &self,
        members: &BTreeMap<MemberName, String>,
        request: &FailsafeRequest,
        limit: Duration,
    ) -> BTreeMap<MemberName, Result<Option<Lsn>, String>> {
        // Half of the time is for a second attempt, so that one lost packet or a restarting agent does not cost the
        // primary its role.
        let client = self.client().with_timeout(limit / 2);
        let deadline = Instant::now() + limit;
        let requests = members.iter().map(|(name, api_url)| {
            let client = client.clone();
            async move {
                let mut last = None;
                loop {
                    match tokio::time::timeout_at(deadline, client.failsafe(api_url, request)).await {
                        Ok(Ok(accepted)) => {
                            return (name.clone(), accepted.map_err(|why| format!("it refused: {why}")));
                        }
                        Ok(Err(error)) => last = Some(error.to_string()),
                        Err(_) => {}
                    }
                    if Instant::now() + FAILSAFE_PAUSE >= deadline {
                        return (name.clone(), Err(last.unwrap_or_else(|| format!("no answer within {limit:?}"))));
                    }
                    tokio::time::sleep(FAILSAFE_PAUSE).await;
                }
            }
        });
        futures::future::join_all(requests).await.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::Secret;

    #[test]
    fn a_ca_that_is_only_for_clients_does_not_switch_off_verification() {
        let dir = tempfile::tempdir().unwrap();
        let certificate = |name: &str| {
            let path = dir.path().join(name).display().to_string();
            let created = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
            std::fs::write(&path, created.cert.pem()).unwrap();
            path
        };
        let (own, clients) = (certificate("own.pem"), certificate("clients.pem"));
        let ctl = |ca: &str| CtlConfig {
            cacert: Some(ca.to_owned()),
            authentication: Some(("user".to_owned(), Secret::new("password"))),
            has_tls_server: true,
            ..CtlConfig::default()
        };
        assert_eq!(trusted_files(&ctl(&own), Some(&own)), [&own]);
        assert_eq!(trusted_files(&ctl(&clients), Some(&own)), [&clients, &own]);
        assert_eq!(trusted_files(&ctl("/no/such/file"), Some(&own)), [&own]);
        let unreadable = ctl("/no/such/file");
        let trusted = trusted_files(&unreadable, Some("/none"));
        assert!(Client::between_members(&unreadable, &trusted, PEER_TIMEOUT).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn the_old_password_is_sent_for_some_time_after_its_file_has_changed() {
        let client = |password: Option<&str>| {
            let authentication = password.map(|password| ("user".to_owned(), Secret::new(password)));
            let config = CtlConfig { authentication, insecure: true, ..CtlConfig::default() };
            Client::new(&config, Duration::from_secs(1)).unwrap()
        };
        let peers = RestPeers::new(client(None));
        let sends = |password: &str| peers.client().with_credentials_of(&client(Some(password))).is_none();
        peers.replace(client(Some("one")), true);
        assert!(sends("one"), "before, there was none");
        peers.replace(client(Some("two")), true);
        peers.replace(client(Some("two")), true);
        assert!(sends("one"));
        tokio::time::advance(OLD_PASSWORD_TIME).await;
        assert!(sends("two"));
        peers.replace(client(Some("three")), false);
        assert!(sends("three"), "an operator has changed the configuration");
    }
}
