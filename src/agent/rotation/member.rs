//! A member's part in `rotate authority`: it takes the steps that it is asked for, and reports what it has.
//!
//! PostgreSQL knows one password for each user. So a member that keeps staged passwords does not rely on being told:
//! it uses them as soon as its own server has them, or its leader accepts only them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::own_files::{OwnFiles, Staged};
use crate::config::configuration::ConfigFiles;
use crate::config::named_files::FileVersion;
use crate::config::rotating::RotatingPasswords;
use crate::ports::ReloadScope;
use crate::serving::login_check::server_of;
use crate::shared_state::SharedState;
use pgherd_api::rotation::{NewSecrets, RESTAPI, RotationMember, RotationRequest};
use pgherd_cluster::ClusterView;
use pgherd_cluster::rotation::HostReport;
use pgherd_config::Secret;
use pgherd_config::address::split_host_port;
use pgherd_io::tls::host_files::{CA_KEY, CROSS, HostFiles};
use pgherd_io::tls::{authority, presented};
use pgherd_io::{interfaces, spawn};
use pgherd_postgres::Server;
use pgherd_postgres::citus::authinfo;
use pgherd_postgres::client::connection::{CONNECT_LIMIT, PgSession};
use pgherd_postgres::client::passwords::{self, Verifier};
use pgherd_postgres::client::pgpass::ConnParams;
use pgherd_postgres::client::replication::Replication;
use pgherd_postgres::client::wire::ConnectionTarget;

/// The passwords that a member sends to others, in the order in which it needs them after a failover.
const FOR_OTHERS: [&str; 3] = ["rewind", "replication", RESTAPI];

/// That and the one for its own server.
const ALL: [&str; 4] = ["superuser", "rewind", "replication", RESTAPI];

/// How often a member with staged passwords looks whether they are in force.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// This member during a rotation.
pub(crate) struct MemberRotation {
    files: Arc<ConfigFiles>,
    server: Arc<Server>,
    shared: Arc<SharedState>,
    /// Held while files change.
    changing: Mutex<()>,
    staged: Notify,
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    spawn::blocking(work).await.map_err(|error| error.to_string())?
}

/// Completes a change of the certificate that the previous agent has begun, and accepts the passwords that it has
/// staged. Blocks.
pub(crate) fn take_over(files: &ConfigFiles) {
    let Some(tls) = files.local().ctl.cacert.as_ref().map(|ca| HostFiles::beside(Path::new(ca))) else { return };
    tls.complete();
    if let Ok(Some(staged)) = Staged::read(&tls)
        && staged.new.scope == files.local().scope
    {
        accept_both(files, &staged);
    }
}

fn accept_both(files: &ConfigFiles, staged: &Staged) {
    let rotated = staged.new.passwords.get(RESTAPI).map(|new| new.password.clone());
    let (restapi, replication) = (staged.both(RESTAPI), staged.both("replication"));
    *files.rotating.lock() = RotatingPasswords { restapi, replication, rotated };
}

fn verifiers(staged: &Staged) -> Vec<Verifier<'_>> {
    let database = staged.new.passwords.iter().filter(|(section, _)| *section != RESTAPI);
    database.map(|(_, new)| (new.user.as_str(), &new.verifier)).collect()
}

impl MemberRotation {
    pub(crate) fn new(files: &Arc<ConfigFiles>, server: &Arc<Server>, shared: &Arc<SharedState>) -> Self {
        let (files, server, shared) = (Arc::clone(files), Arc::clone(server), Arc::clone(shared));
        Self { files, server, shared, changing: Mutex::default(), staged: Notify::new() }
    }

    /// The places of the files, and the staged secrets.
    pub(super) async fn read(&self) -> Result<(Arc<OwnFiles>, Option<Staged>), String> {
        let (files, config) = (Arc::clone(&self.files), self.server.installation().config());
        blocking(move || {
            let own = OwnFiles::find(&files, &config)?;
            match Staged::read(&own.tls)? {
                Some(Staged { new: NewSecrets { scope, .. }, .. }) if scope != config.scope => Err(format!(
                    "it shares the authority with a cluster that is replacing it; complete that: pgherdctl rotate \
                     authority {scope}"
                )),
                staged => Ok((Arc::new(own), staged)),
            }
        })
        .await
    }

    /// Runs for the life of the agent. Without staged secrets it only waits.
    pub(crate) async fn follow(&self) {
        loop {
            if self.other_passwords().is_empty() {
                self.staged.notified().await;
            }
            if let Err(why) = self.follow_once().await {
                debug!("the new passwords are not used yet: {why}");
            }
            sleep(FOLLOW_INTERVAL).await;
        }
    }

    async fn follow_once(&self) -> Result<(), String> {
        let (own, Some(staged)) = self.read().await? else { return Ok(()) };
        let (files, copy) = (Arc::clone(&own), staged.clone());
        let is_due = move || Ok(files.tls.trusts()? == copy.name().id && !files.lacking(&copy, &ALL)?.is_empty());
        if !blocking(is_due).await? {
            return Ok(());
        }
        let sections: &[&str] = if self.server_has_passwords(&staged).await == Ok(true) {
            &ALL
        } else if !self.leader_accepts(None).await && self.leader_accepts(staged.both("replication").pop()).await {
            &FOR_OTHERS
        } else {
            return Ok(());
        };
        self.change(move || own.install(&staged, sections)).await
    }

    /// Changes files, and lets the loop read them.
    async fn change(&self, work: impl FnOnce() -> Result<(), String> + Send + 'static) -> Result<(), String> {
        let _changing = self.changing.lock().await;
        let changed = blocking(work).await;
        self.shared.order_reload(ReloadScope::NamedFiles);
        changed
    }

    /// Logs in to the own server with the configured password, or else with a staged one. Also returns which.
    async fn connect(&self, staged: Option<&Staged>) -> Result<(PgSession, ConnParams), String> {
        let installation = self.server.installation();
        let mut params = installation.superuser_params();
        let mut session = installation.connect(&params).await;
        for password in staged.map(|staged| staged.both("superuser")).unwrap_or_default() {
            if session.is_err() && params.credentials.password.replace(password.clone()) != Some(password) {
                session = installation.connect(&params).await.or(session);
            }
        }
        Ok((session.map_err(|error| format!("its PostgreSQL does not answer: {error}"))?, params))
    }

    /// The roles are last: they show that the step is complete.
    async fn set_passwords(&self, staged: &Staged) -> Result<(), String> {
        let ((session, login), installation) = (self.connect(Some(staged)).await?, self.server.installation());
        if let Some(new) = staged.new.passwords.get("superuser").filter(|_| installation.config().citus.is_some()) {
            let stored = authinfo::store_password(installation, &login, &session, &new.password).await;
            stored.map_err(|error| error.to_string())?;
        }
        passwords::set(&session, &verifiers(staged)).await.map_err(|error| error.to_string())
    }

    async fn server_has_passwords(&self, staged: &Staged) -> Result<bool, String> {
        let (session, _) = self.connect(Some(staged)).await?;
        passwords::are_set(&session, &verifiers(staged)).await.map_err(|error| error.to_string())
    }

    /// Whether the leader's server accepts this password for replication; `None`: the configured one.
    async fn leader_accepts(&self, password: Option<Secret>) -> bool {
        let view = self.shared.snapshot();
        let Ok(leader) = server_of(view.as_deref().and_then(ClusterView::leader_member)) else { return false };
        let mut params = self.server.installation().replication_params(&leader);
        params.credentials.password = password.or(params.credentials.password);
        let Ok(target) = ConnectionTarget::new(&params) else { return false };
        Replication::connect(&target, CONNECT_LIMIT).await.is_ok()
    }

    async fn inspect(&self) -> Result<HostReport, String> {
        let (own, staged) = self.read().await?;
        let (files, copy, watched) = (Arc::clone(&own), staged.clone(), self.files.watched_files().borrow().clone());
        let (mut report, lacking) = blocking(move || {
            let lacking = copy.as_ref().map(|staged| files.lacking(staged, &ALL)).transpose()?.unwrap_or_default();
            let unread = watched.iter().find(|(path, version)| FileVersion::of(path) != **version);
            let report = HostReport {
                issuer: files.tls.issuer()?,
                trusts: files.tls.trusts()?,
                uses_passwords: copy.is_some() && !FOR_OTHERS.iter().any(|section| lacking.contains(section)),
                staged: copy.map(|staged| staged.name()),
                pending: unread.map(|(path, _)| format!("its agent has not read {path} again")),
                kept: files.kept.clone(),
                is_chain_full: files.tls.authority()?.is_chain_full(),
                addresses: interfaces::addresses().iter().map(ToString::to_string).collect(),
                fleet_authority: files.tls.fleet().and_then(|marker| marker.authority),
                ..HostReport::default()
            };
            Ok((report, lacking))
        })
        .await?;
        let has_passwords = match &staged {
            Some(staged) => self.server_has_passwords(staged).await,
            None => self.connect(None).await.map(|_| true),
        };
        report.server_lacks_passwords = has_passwords == Ok(false);
        let pending = match has_passwords {
            Err(why) => Some(why),
            Ok(false) if report.uses_passwords => Some("its server has not replayed the new passwords".to_owned()),
            Ok(true) if report.uses_passwords && !lacking.is_empty() => Some("it changes its last password".to_owned()),
            Ok(_) => self.outdated_certificate(&own, &report.issuer).await,
        };
        Ok(HostReport { pending: report.pending.take().or(pending), ..report })
    }

    /// The program that does not present the certificate of this authority.
    async fn outdated_certificate(&self, own: &OwnFiles, issuer: &str) -> Option<String> {
        let api = ("REST API", self.files.local().restapi.connect_address.clone(), false);
        let server = ("PostgreSQL", self.server.installation().config().connect_address.clone(), true);
        for (program, address, is_postgres) in [api].into_iter().chain(own.serves_postgres.then_some(server)) {
            match timeout(CONNECT_LIMIT, presented_issuer(&address, is_postgres)).await {
                Ok(Ok(presented)) if presented == issuer => {}
                Ok(Ok(_)) => return Some(format!("its {program} still presents the old certificate")),
                Ok(Err(error)) => return Some(format!("its {program} shows no certificate at {address}: {error}")),
                Err(_) => return Some(format!("its {program} does not answer at {address}")),
            }
        }
        None
    }

    async fn prepare(&self, own: Arc<OwnFiles>, staged: Option<Staged>, new: NewSecrets) -> Result<(), String> {
        let files = Arc::clone(&self.files);
        let stage = move || {
            let ours = own.users.iter().map(|(section, (user, _))| (section, user));
            if new.scope != files.local().scope
                || !ours.eq(new.passwords.iter().map(|(section, it)| (section, &it.user)))
            {
                return Err("its cluster or its users are not those of the other members".to_owned());
            }
            match staged {
                Some(staged) if staged.new == new => return Ok(()),
                Some(staged) if own.tls.trusts()? == staged.name().id => {
                    return Err("it is in the middle of another rotation".to_owned());
                }
                Some(_) | None => {}
            }
            let staged = Staged { new, old: own.passwords()? };
            staged.write(&own.tls).map(|()| accept_both(&files, &staged))
        };
        self.change(stage).await.map(|()| self.staged.notify_one())
    }

    async fn finish(&self, own: Arc<OwnFiles>, staged: Staged, addresses: &[String]) -> Result<(), String> {
        let (session, _) = self.connect(Some(&staged)).await?;
        let verifiers = verifiers(&staged);
        if !passwords::are_set(&session, &verifiers).await.map_err(|error| error.to_string())? {
            return Err("its server lacks the new passwords".to_owned());
        }
        let roles: Vec<&str> = verifiers.iter().map(|(role, _)| *role).collect();
        let ended = passwords::end_other_sessions(&session, &roles, own.admits_hosts, addresses).await;
        for address in ended.map_err(|error| error.to_string())? {
            warn!("a session with a login of the members was ended, because no member has its address {address}");
        }
        self.change(move || own.install(&staged, &ALL).and_then(|()| Staged::remove(&own.tls))).await?;
        let mut rotating = self.files.rotating.lock();
        *rotating = RotatingPasswords { rotated: rotating.rotated.take(), ..RotatingPasswords::default() };
        info!("this member accepts only the new authority and passwords");
        Ok(())
    }
}

/// The authority at the end of the chain that a server presents.
async fn presented_issuer(address: &str, is_postgres: bool) -> std::io::Result<String> {
    let (host, port) = split_host_port(address, 0).ok_or_else(|| std::io::Error::other("that is no address"))?;
    let mut stream = TcpStream::connect((host.as_str(), port)).await?;
    if is_postgres {
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        stream.write_all(&request).await?;
        stream.read_u8().await?;
    }
    Ok(presented::certificates(stream, &host).await?.last().map(|root| authority::id(root)).unwrap_or_default())
}

#[async_trait]
impl RotationMember for MemberRotation {
    async fn report(&self) -> HostReport {
        self.inspect().await.unwrap_or_else(|why| HostReport { obstacle: Some(why), ..HostReport::default() })
    }

    async fn take(&self, request: RotationRequest) -> Result<(), String> {
        let (own, staged) = self.read().await?;
        let staged_for =
            |id: &str| staged.clone().filter(|it| it.name().id == id).ok_or("it has not got these secrets");
        match request {
            RotationRequest::Prepare(new) => self.prepare(own, staged, *new).await,
            RotationRequest::Certify(id) => {
                let authority = staged_for(&id)?.authority();
                self.change(move || if own.tls.issuer()? == id { Ok(()) } else { own.tls.renew(&authority) }).await
            }
            RotationRequest::Trust(id) => {
                let new = staged_for(&id)?.authority();
                let trust = move || {
                    if own.tls.issuer()? != id {
                        return Err("it has no certificate of this authority".to_owned());
                    }
                    // `ca.pem` is last: it shows that the step is complete.
                    own.tls.write(CA_KEY, &new.key)?;
                    own.tls.write(CROSS, &new.cross)?;
                    own.tls.trust(&new.certificate)
                };
                self.change(trust).await
            }
            RotationRequest::SetPasswords(id) => {
                let staged = staged_for(&id)?;
                self.set_passwords(&staged).await?;
                self.change(move || own.install(&staged, &ALL)).await
            }
            RotationRequest::Switch(id) => {
                let staged = staged_for(&id)?;
                let sections: &[&str] =
                    if self.server_has_passwords(&staged).await == Ok(true) { &ALL } else { &FOR_OTHERS };
                self.change(move || own.install(&staged, sections)).await
            }
            RotationRequest::Finish { .. } if staged.is_none() => Ok(()),
            RotationRequest::Finish { authority, addresses } => {
                self.finish(own, staged_for(&authority)?, &addresses).await
            }
        }
    }

    fn other_passwords(&self) -> Vec<Secret> {
        self.files.rotating.lock().restapi.clone()
    }
}
