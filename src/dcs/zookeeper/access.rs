//! Servers, credentials and permissions, as configured.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use zookeeper_client::{Acl, AuthId, Client, Error, Permission, SaslOptions, SessionInfo};

use super::exhibitor::Exhibitor;
use super::identity::EnsembleIdentity;
use crate::DcsError;
use crate::changed::{ChangedSetting, changed_settings};
use crate::dial::{self, FirstAddress};
use crate::keyed::KeyStoreError;
use pgherd_config::ZooKeeperConfig;

/// The schemes that a name in `set_acls` may begin with. A name without one is that of a client certificate.
const SCHEMES: [&str; 6] = ["auth", "digest", "ip", "sasl", "world", "x509"];

/// Time limit for the name servers.
const DNS_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit and maximum size for the description of a server.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DESCRIPTION_BYTES: u64 = 1 << 14;

/// The servers, and the credentials and permissions to use.
pub(super) struct ZooKeeperAccess {
    config: ZooKeeperConfig,
    exhibitor: Option<Exhibitor>,
    /// The last known addresses of each host.
    addresses: Mutex<BTreeMap<String, Vec<String>>>,
    pub(super) identity: Arc<EnsembleIdentity>,
    acls: Vec<Acl>,
    /// The server that is tried first: its index is this number modulo the number of servers.
    current: AtomicUsize,
    /// The servers do not support persistent watches (before 3.6).
    pub(super) lacks_persistent_watches: AtomicBool,
}

impl ZooKeeperAccess {
    /// Validates the section. `start_offset` selects the first server to use.
    pub(super) fn new(
        config: &ZooKeeperConfig,
        start_offset: usize,
        identity: Arc<EnsembleIdentity>,
    ) -> Result<Self, DcsError> {
        let section = if config.exhibitor.is_some() { "exhibitor" } else { "zookeeper" };
        let unusable = |text: String| DcsError::Config(format!("section `{section}`{text}"));
        if config.use_ssl {
            return Err(unusable(
                ": `use_ssl` is not supported; remove it, and reach the servers through a tunnel that speaks TLS (for \
                 example stunnel) or over a network that you trust"
                    .to_owned(),
            ));
        }
        if config.auth_data.get("sasl").is_some_and(|login| !login.reveal().contains(':')) {
            return Err(unusable(": `sasl` in `auth_data` must have the form `user:password`".to_owned()));
        }
        if config.exhibitor.as_ref().map_or(&config.hosts, |exhibitor| &exhibitor.hosts).is_empty() {
            return Err(unusable(" names no server; add `hosts`, for example `hosts: 127.0.0.1:2181`".to_owned()));
        }
        let mut acls = Vec::new();
        for (name, permissions) in &config.set_acls {
            let permission = permissions.iter().try_fold(Permission::NONE, |all, one| Some(all | permission(one)?));
            let permission = permission.ok_or_else(|| {
                let known = "CREATE, READ, WRITE, DELETE, ADMIN and ALL";
                unusable(format!(": `set_acls` gives '{name}' a permission that does not exist; there are {known}"))
            })?;
            let known = name.split_once(':').filter(|(scheme, _)| SCHEMES.contains(scheme));
            let (scheme, id) = known.unwrap_or(("x509", name));
            acls.push(Acl::new(permission, AuthId::new(scheme, id)));
        }
        if acls.is_empty() {
            acls.push(Acl::new(Permission::ALL, AuthId::anyone()));
        }
        let exhibitor = config.exhibitor.clone().map(Exhibitor::new);
        Ok(Self {
            config: config.clone(),
            exhibitor,
            addresses: Mutex::default(),
            identity,
            acls,
            current: AtomicUsize::new(start_offset),
            lacks_persistent_watches: AtomicBool::default(),
        })
    }

    /// The permissions of all new znodes.
    pub(super) fn acls(&self) -> &[Acl] {
        &self.acls
    }

    /// Returns `host:port` of each known server. Each address of a host that has several is a server of its own.
    pub(super) async fn servers(&self) -> Result<Vec<String>, KeyStoreError> {
        let named = match &self.exhibitor {
            Some(exhibitor) => exhibitor.servers().await?,
            None => self.config.hosts.clone(),
        };
        Ok(join_all(named.into_iter().map(|server| self.addresses(server))).await.concat())
    }

    /// Returns the addresses of a host that has several, otherwise its name. While the name servers do not respond, the
    /// last addresses remain valid.
    async fn addresses(&self, server: String) -> Vec<String> {
        let found = timeout(DNS_TIMEOUT, dial::resolve(&server, FirstAddress::default())).await;
        let mut known = self.addresses.lock();
        if let Ok(Ok(found)) = found {
            let addresses = found.iter().map(ToString::to_string).collect();
            known.insert(server.clone(), if found.len() > 1 { addresses } else { vec![server.clone()] });
        }
        known.get(&server).cloned().unwrap_or_else(|| vec![server])
    }

    /// Makes the next connection use another server, if there is one.
    pub(super) fn leave_server(&self) {
        self.current.fetch_add(1, Ordering::Relaxed);
    }

    /// Connects to one of the servers and resumes this session, or begins a new one if it has ended. A server of
    /// another ensemble is not used: it does not know the leader key, and the leader would create it there a second
    /// time.
    pub(super) async fn connect(
        &self,
        servers: &[String],
        session: Option<SessionInfo>,
        ttl: Duration,
        limit: Duration,
    ) -> Result<Client, KeyStoreError> {
        self.connect_from(self.current.load(Ordering::Relaxed), servers, session, ttl, limit).await
    }

    /// As [`Self::connect`], but begins with the server of this index.
    pub(super) async fn connect_from(
        &self,
        first: usize,
        servers: &[String],
        session: Option<SessionInfo>,
        ttl: Duration,
        limit: Duration,
    ) -> Result<Client, KeyStoreError> {
        let deadline = Instant::now() + limit;
        let (mut resumed, mut tried, mut foreign) = (session.clone(), 0, None);
        while tried < servers.len() {
            let at = (first + tried) % servers.len();
            let Some(server) = servers.get(at) else { break };
            // A suspended server accepts connections but does not respond, so time must remain for the others.
            let left = deadline.saturating_duration_since(Instant::now());
            let share = if tried + 1 < servers.len() { left / 2 } else { left };
            let connecting = async {
                let client = self.connect_to(server, resumed.clone(), ttl).await?;
                let continues_session = resumed.as_ref().is_some_and(|resumed| resumed.id() == client.session_id());
                let is_ours = self.identity.accepts(&client, continues_session).await?;
                Ok(is_ours.then_some(client))
            };
            match timeout(share, connecting).await {
                Ok(Ok(Some(client))) => {
                    self.current.store(at, Ordering::Relaxed);
                    return Ok(client);
                }
                Ok(Err(Error::SessionExpired)) if resumed.is_some() => {
                    resumed = None;
                    continue;
                }
                Ok(Err(error @ Error::AuthFailed)) => return Err(error.into()),
                Ok(Ok(None)) => foreign = Some(server),
                Ok(Err(_)) | Err(_) => {}
            }
            // The next server may know the session.
            (tried, resumed) = (tried + 1, session.clone());
        }
        if let Some(server) = foreign {
            let problem = self.identity.problem(server);
            return Err(KeyStoreError::NoResponse(problem.into()));
        }
        Err(KeyStoreError::NoResponse(format!("no ZooKeeper server answers at {}", servers.join(", ")).into()))
    }

    async fn connect_to(&self, server: &str, session: Option<SessionInfo>, ttl: Duration) -> Result<Client, Error> {
        // The client fails immediately if the server is unreachable. The session continues when the connection ends.
        let mut connector = Client::connector().with_fail_eagerly().with_detached().with_session_timeout(ttl);
        // The maximum that the library accepts, because the connection is idle between two calls.
        connector = connector.with_connection_timeout(ttl * 3 / 5);
        for (scheme, credential) in &self.config.auth_data {
            let credential = credential.reveal();
            // As with Patroni, `sasl` is no scheme for ZooKeeper's `auth` request, but a login with DIGEST-MD5.
            connector = match credential.split_once(':').filter(|_| scheme == "sasl") {
                Some((user, password)) => {
                    connector.with_sasl(SaslOptions::digest_md5(user.to_owned(), password.to_owned()))
                }
                None => connector.with_auth(scheme, credential.as_bytes()),
            };
        }
        if let Some(session) = session {
            connector = connector.with_session(session);
        }
        connector.connect(&format!("{server}{}", self.config.chroot)).await
    }

    /// Returns the settings that differ in `new`.
    pub(super) fn changes(&self, new: &ZooKeeperConfig) -> Vec<ChangedSetting> {
        let old = &self.config;
        changed_settings([
            ("zookeeper.hosts", old.hosts != new.hosts || old.chroot != new.chroot),
            ("exhibitor", old.exhibitor != new.exhibitor),
            ("zookeeper.use_ssl", old.use_ssl != new.use_ssl),
            ("zookeeper.set_acls", old.set_acls != new.set_acls),
            ("zookeeper.auth_data", old.auth_data != new.auth_data),
        ])
    }
}

/// Requests version and role of a server: `ZooKeeper 3.8.0, follower`.
pub(super) async fn describe(server: &str) -> Result<String, String> {
    let exchange = async {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(b"srvr").await?;
        let mut text = Vec::new();
        stream.take(MAX_DESCRIPTION_BYTES).read_to_end(&mut text).await?;
        Ok::<_, std::io::Error>(String::from_utf8_lossy(&text).into_owned())
    };
    let text = timeout(DESCRIPTION_TIMEOUT, exchange)
        .await
        .map_err(|_| format!("no answer within {DESCRIPTION_TIMEOUT:?}"))?;
    let text = text.map_err(|error| error.to_string())?;
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.split([',', '-']).next());
    match (field("Zookeeper version: "), field("Mode: ")) {
        (Some(version), Some(mode)) => Ok(format!("ZooKeeper {version}, {mode}")),
        _ => Err(text.trim().chars().take(200).collect()),
    }
}

fn permission(name: &str) -> Option<Permission> {
    match name.to_uppercase().as_str() {
        "CREATE" => Some(Permission::CREATE),
        "READ" => Some(Permission::READ),
        "WRITE" => Some(Permission::WRITE),
        "DELETE" => Some(Permission::DELETE),
        "ADMIN" => Some(Permission::ADMIN),
        "ALL" => Some(Permission::ALL),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::Secret;

    fn config() -> ZooKeeperConfig {
        ZooKeeperConfig { hosts: vec!["a:2181".into()], ..ZooKeeperConfig::default() }
    }

    fn identity() -> Arc<EnsembleIdentity> {
        Arc::new(EnsembleIdentity::new("/service/demo/"))
    }

    fn config_error(config: &ZooKeeperConfig) -> String {
        ZooKeeperAccess::new(config, 0, identity()).err().unwrap().to_string()
    }

    #[test]
    fn invalid_settings_are_refused_with_advice() {
        assert!(config_error(&ZooKeeperConfig::default()).contains("hosts: 127.0.0.1:2181"));
        assert!(config_error(&ZooKeeperConfig { use_ssl: true, ..config() }).contains("remove it"));
        let auth_data = [("sasl".to_owned(), Secret::new("u"))].into();
        assert!(config_error(&ZooKeeperConfig { auth_data, ..config() }).contains("`user:password`"));
        let acls = [("a".to_owned(), vec!["LOOK".to_owned()])].into();
        assert!(config_error(&ZooKeeperConfig { set_acls: acls, ..config() }).contains("'a'"));
    }

    #[test]
    fn names_in_set_acls_have_the_scheme_x509_by_default() {
        let names = ["CN=a:b", "digest:u:hash"];
        let set_acls = names.map(|name| (name.to_owned(), vec!["read".to_owned(), "WRITE".to_owned()])).into();
        let access = ZooKeeperAccess::new(&ZooKeeperConfig { set_acls, ..config() }, 0, identity()).unwrap();
        let found: Vec<_> = access.acls().iter().map(|acl| (acl.scheme(), acl.id(), acl.permission())).collect();
        let both = Permission::READ | Permission::WRITE;
        assert_eq!(found, [("x509", "CN=a:b", both), ("digest", "u:hash", both)]);
    }

    #[test]
    fn changed_settings_have_names() {
        let access = ZooKeeperAccess::new(&config(), 0, identity()).unwrap();
        assert!(access.changes(&config()).is_empty());
        let auth_data = [("digest".to_owned(), Secret::new("u:p"))].into();
        let new = ZooKeeperConfig { chroot: "/x".into(), auth_data, ..config() };
        let keys: Vec<_> = access.changes(&new).into_iter().map(|changed| changed.key).collect();
        assert_eq!(keys, ["zookeeper.hosts", "zookeeper.auth_data"]);
    }
}
