//! `POST /join`: lets a new host join the cluster. A member gets the configuration of this one and the files that this
//! names, above all the CA with its key, with which it makes a certificate of its own. An arbiter gets only a
//! certificate. No secret is sent before the use of the invitation is counted and recorded, both in one write.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join_all};
use serde_json::Value;

use pgherd_api::RestBackend as _;
use pgherd_api::invitation::ETCD_PORT_IN_USE;
use pgherd_api::invitation::{
    ArbiterProof, Authority, JoinAnswer, JoinFile, JoinRefusal, JoinRequest, JoinService, NoToken,
};
use pgherd_cluster::access::{Requester, digest};
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::member::parse_conn_url;
use pgherd_cluster::operations::invitations::InvalidInvitation;
use pgherd_cluster::{
    ClusterView, Member, MemberName, Operation, OperationOutcome, OperationResult, Operations, PeerAnswer,
};
use pgherd_config::etcd_servers::ServerList;
use pgherd_config::new_member::ETCD_SETTINGS;
use pgherd_config::secret_files::FileSetting;
use pgherd_config::yaml;
use pgherd_dcs::{Dcs, update_operations};
use pgherd_etcd::OwnEtcd;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::reach::reach;
use pgherd_io::spawn;
use pgherd_io::tls::authority::Subject;
use pgherd_io::tls::host_files::{CA, CROSS, HostFiles};
use pgherd_io::{files, random};
use pgherd_postgres::declared::read_password;

use super::rest_backend::AgentNode;
use crate::config::configuration::ConfigFiles;
use crate::cycle::task::chain;
use second_site::InvitedSite;

mod citus;
mod second_site;

/// How long the answer to a wrong token is delayed, so that trying many of them takes too long.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of ports to try.
const MAX_PORTS: usize = 8;

/// The number of ports that a request names before those of etcd.
const MEMBER_PORTS: usize = 2;

fn refusal(status: u16, message: impl Into<String>) -> JoinRefusal {
    JoinRefusal { status, message: message.into() }
}

impl AgentNode {
    /// Checks the invitation, and answers and records its use.
    pub(crate) async fn admit(&self, request: JoinRequest, client: &Requester) -> Result<JoinAnswer, JoinRefusal> {
        if let Some(proof) = request.moves {
            return self.sign_new_address(request.name, request.address, proof, client).await;
        }
        let (files, scope, token) = (Arc::clone(&self.files), self.scope.clone(), request.token.clone());
        let checked = blocking(move || check_token(&files, &scope, &token)).await;
        let until = match checked.map_err(|why| self.cannot_invite(&why))? {
            Ok(until) => until,
            Err(message) => return Err(turn_away(message).await),
        };
        let (mut known, _) =
            self.dcs_of_hosts().await?.read_operations().await.map_err(|error| refusal(503, chain(&error)))?;
        if let Err(invalid) = known.use_invitation(until, &host_of(&request), request.nonce.as_deref()) {
            return Err(turn_away(invalid.to_string()).await);
        }
        let site = InvitedSite::of(&known, until, &request)?;
        let answer = async {
            OptionFuture::from(site.as_ref().map(|site| self.pair(site, &request, false))).await.transpose()?;
            self.answer_host(&request).await
        }
        .await;
        let recorded = self.record_use(until, &request, client, answer.as_ref().err()).await;
        let answer = answer.and_then(|answer| recorded.map(|()| answer))?;
        let site_settings = match &site {
            Some(site) if !request.is_dry_run => Some(self.pair(site, &request, true).await?),
            checked => checked.as_ref().map(|_| serde_json::Map::new()),
        };
        let is_standby_cluster = self.shared.read(|state| state.settings.is_standby_cluster());
        Ok(JoinAnswer { site_settings, is_standby_cluster, ..answer })
    }

    /// The keys of the first group, which records the invitations and sees the members of all.
    async fn dcs_of_hosts(&self) -> Result<Arc<dyn Dcs>, JoinRefusal> {
        if self.citus.is_none() {
            return Ok(self.ports.dcs.clone());
        }
        self.gateway.dcs_of_group(COORDINATOR).await.map_err(|error| refusal(503, chain(&error)))
    }

    async fn load_all(&self) -> Result<Arc<ClusterView>, JoinRefusal> {
        let view = if self.citus.is_none() { self.load().await } else { self.dcs_of_hosts().await?.load().await };
        view.map_err(|error| refusal(503, chain(&error)))
    }

    /// Answers an arbiter that has moved. It gets no secret, and no address that a member has.
    async fn sign_new_address(
        &self,
        name: String,
        address: IpAddr,
        proof: ArbiterProof,
        client: &Requester,
    ) -> Result<JoinAnswer, JoinRefusal> {
        let (ca, subject) = (self.files.local().ctl.cacert.clone(), Subject::arbiter(&name, address));
        let sign = move || {
            let authority = HostFiles::beside(Path::new(&ca.unwrap_or_default())).authority()?;
            Ok(authority.sign_again(&subject, &proof.certificate, &proof.request))
        };
        let Some(certificate) = blocking(sign).await.map_err(|why| self.cannot_invite(&why))? else {
            return Err(turn_away("that is no certificate of this cluster, or not its key".to_owned()).await);
        };
        // The DCS may depend on this arbiter.
        let all = if self.citus.is_some() { self.load_all().await.ok() } else { None };
        let view = all.or_else(|| self.shared.snapshot()).unwrap_or_default();
        let is_there = |member: &&Member| member.address().is_some_and(|(host, _)| host.parse() == Ok(address));
        if let Some(member) = view.members_of_all_groups().find(is_there) {
            return Err(refusal(403, format!("{address} is the address of {}", member.name)));
        }
        let (requester, at_ms) =
            (Requester { login: Some(format!("CN={name}")), ..client.clone() }, SystemClock.now_ms());
        let entry = Operation {
            id: random::short_id(),
            at_ms,
            command: "join --address".to_owned(),
            actor: Some(requester.name().to_owned()),
            requester: Some(requester),
            members: vec![name.as_str().into()],
            outcome: Some(OperationOutcome { at_ms, result: OperationResult::Done, message: None }),
            ..Operation::default()
        };
        self.audit(&format!("join --address {address} by {}", entry.by().unwrap_or_default()), false);
        self.record(&|operations| operations.put(entry.clone())).await;
        Ok(JoinAnswer { certificate: Some(certificate), ..JoinAnswer::default() })
    }

    fn cannot_invite(&self, why: &str) -> JoinRefusal {
        refusal(501, format!("{} cannot invite hosts: {why}", self.facts().name))
    }

    /// Checks the new host, and collects what it needs.
    async fn answer_host(&self, request: &JoinRequest) -> Result<JoinAnswer, JoinRefusal> {
        let me = self.facts().name;
        if request.is_arbiter && request.nonce.is_none() {
            return Err(refusal(426, "this pgherd wants the key of the authority, which no arbiter gets; update it"));
        }
        if !self.files.rotating.lock().restapi.is_empty() {
            let next = format!("let it end, or repeat `pgherdctl rotate authority {}`", self.scope);
            return Err(refusal(423, format!("a rotation of the authority is not complete; {next}, and invite again")));
        }
        let view = self.load_all().await?;
        let group = view.workers.values().find(|group| group.member(&request.name).is_some());
        self.check_name(group.unwrap_or(&view), request).await?;
        let server_version = self.live(true).await.map(|live| live.server_version);
        let files = Arc::clone(&self.files);
        let (mut parts, list) = blocking(move || collect(&files)).await.map_err(|why| self.cannot_invite(&why))?;
        parts.etcd_servers.take_if(|_| request.new_site.is_some());
        second_site::check_name(&view, request)?;
        check_ports(&me, request, if parts.etcd_servers.is_some() { MAX_PORTS } else { MEMBER_PORTS }).await?;
        check_host_name(&list, request).await?;
        check_distinct(&view, &list, &request.name)?;
        check_etcd_ports(&view, &list, request)?;
        let services =
            reached(services(&view.with_other_site(), parts.etcd_servers.as_deref().unwrap_or_default())).await;
        let (data_bytes, locales) = self.server_health.databases().await.unzip();
        let etcd = self.gateway.own_etcd().await.ok().flatten().filter(|_| request.is_dry_run);
        let etcd_version = OptionFuture::from(etcd.as_ref().map(OwnEtcd::oldest_version)).await.flatten();
        let certificate = self.certify_arbiter(request).await?;
        let answer = JoinAnswer {
            name: me.to_string(),
            scope: self.scope.clone(),
            server_version,
            services,
            now_ms: Some(SystemClock.now_ms()),
            system_id: view.initialize.clone(),
            data_bytes,
            locales: locales.unwrap_or_default(),
            etcd_version,
            certificate,
            ..parts
        };
        Ok(only_needed(self.for_group(answer, &view, request).await?, request))
    }

    /// Records a request with a valid token. It counts as a use unless it is a dry run or `refused`.
    async fn record_use(
        &self,
        until: u32,
        request: &JoinRequest,
        client: &Requester,
        refused: Option<&JoinRefusal>,
    ) -> Result<(), JoinRefusal> {
        let (host, nonce, at_ms) = (host_of(request), request.nonce.as_deref(), SystemClock.now_ms());
        let counts = !request.is_dry_run && refused.is_none();
        // A host checks several times, which is one entry.
        let check_id = || digest(&format!("{until} {host} {}", client.address))[..6].to_owned();
        let id = if counts { random::short_id() } else { check_id() };
        let message = refused.map(|refusal| refusal.message.clone());
        let result = if message.is_some() { OperationResult::Failed } else { OperationResult::Done };
        let outcome = Some(OperationOutcome { at_ms, result, message: message.clone() });
        let count = |operations: &mut Operations| {
            let invitation = match counts {
                true => operations.use_invitation(until, &host, nonce),
                false => operations.clone().use_invitation(until, &host, nonce),
            };
            let requester = Requester { login: Some(format!("invitation {}", invitation?)), ..client.clone() };
            let entry = Operation { id: id.clone(), at_ms, outcome: outcome.clone(), ..operation(request, requester) };
            operations.put(entry.clone());
            Ok::<_, InvalidInvitation>(entry)
        };
        match update_operations(&*self.dcs_of_hosts().await?, count)
            .await
            .map_err(|error| refusal(503, chain(&error)))?
        {
            Ok(entry) => {
                let end = message.map(|why| format!(": failed: {why}")).unwrap_or_default();
                self.audit(&format!("{} {host} by {}{end}", entry.command, entry.by().unwrap_or_default()), false);
                Ok(())
            }
            Err(invalid) => Err(turn_away(invalid.to_string()).await),
        }
    }

    async fn certify_arbiter(&self, request: &JoinRequest) -> Result<Option<String>, JoinRefusal> {
        let key = request.public_key.clone().filter(|_| request.is_arbiter && !request.is_dry_run);
        let Some((key, ca)) = key.zip(self.files.local().ctl.cacert.clone()) else { return Ok(None) };
        let subject = Subject::arbiter(&request.name, request.address);
        let sign = move || HostFiles::beside(Path::new(&ca)).authority()?.sign(&subject, &key).map_err(|it| chain(&it));
        blocking(sign).await.map(Some).map_err(|why| refusal(400, why))
    }

    /// A new member may only have the name of one that is gone. An arbiter may have that of the member on its host.
    async fn check_name(&self, view: &ClusterView, request: &JoinRequest) -> Result<(), JoinRefusal> {
        let name = MemberName::from(request.name.as_str());
        let host = view.member(&name).and_then(|member| member.address());
        if request.is_arbiter && host.is_some_and(|(host, _)| host.parse() == Ok(request.address)) {
            return Ok(());
        }
        let in_use = || refusal(409, format!("{name} is the name of a member that runs"));
        if name == self.facts().name {
            return Err(in_use());
        }
        let Some(api_url) = view.member(&name).and_then(|member| member.api_url()) else { return Ok(()) };
        let answers = self.ask_peers(&BTreeMap::from([(name.clone(), api_url.to_owned())])).await;
        let is_silent = answers.get(&name).is_none_or(|answer| matches!(answer, PeerAnswer::Unreachable(_)));
        if is_silent && !view.has_lock(&name) { Ok(()) } else { Err(in_use()) }
    }
}

/// Delays the refusal of a token. The server records it.
async fn turn_away(message: String) -> JoinRefusal {
    tokio::time::sleep(REFUSAL_DELAY).await;
    refusal(403, message)
}

/// Leaves out the secrets unless the host becomes a member now.
fn only_needed(mut answer: JoinAnswer, request: &JoinRequest) -> JoinAnswer {
    if request.is_arbiter {
        answer.files.retain(|file| Path::new(&file.path).ends_with(CA));
        answer.other_files.clear();
    } else if !request.is_dry_run && !request.has_files {
        return answer;
    }
    answer.files.iter_mut().filter(|file| !Path::new(&file.path).ends_with(CA)).for_each(|file| file.text.clear());
    // Any other setting may contain a command with a password.
    answer.document.retain(|key, _| ["scope", "namespace", "backup", "citus"].contains(&key.as_str()));
    if let Some(backup) = answer.document.get_mut("backup").and_then(Value::as_object_mut) {
        backup.retain(|key, value| ["repository", "stanza"].contains(&key.as_str()) && value.is_string());
    }
    if request.is_dry_run && request.nonce.is_none() {
        // An earlier pgherd would ask these servers with the key of the authority.
        answer.etcd_servers = None;
    }
    answer
}

/// A new host may not have the name of another one whose etcd server runs, such as an arbiter.
async fn check_host_name(list: &ServerList, request: &JoinRequest) -> Result<(), JoinRefusal> {
    let Some((host, port, _)) = list.hosts.get(&request.name).and_then(|url| parse_conn_url(url)) else {
        return Ok(());
    };
    let is_same = host.parse() == Ok(request.address) && request.ports.contains(&port);
    match is_same || reach(&host, port).await.is_err() {
        true => Ok(()),
        false => Err(refusal(409, format!("{} is the name of a host whose etcd server runs", request.name))),
    }
}

/// Names that differ only in case or punctuation would share a replication slot and a vote among the standbys.
fn check_distinct(view: &ClusterView, list: &ServerList, name: &str) -> Result<(), JoinRefusal> {
    let slot = |name: &str| MemberName::from(name).slot_name();
    let mut others =
        view.members_of_all_groups().map(|member| member.name.as_str()).chain(list.hosts.keys().map(String::as_str));
    match others.find(|other| *other != name && slot(other) == slot(name)) {
        Some(other) => Err(refusal(409, format!("PostgreSQL cannot tell the name {name} from that of {other}"))),
        None => Ok(()),
    }
}

/// A host that waits for a seat has not opened its ports for etcd. A newcomer with the same ones would count as its
/// successor, and end its membership. A real successor also has the port of its REST API.
fn check_etcd_ports(view: &ClusterView, list: &ServerList, request: &JoinRequest) -> Result<(), JoinRefusal> {
    let is_at = |url: &str, ports: &[u16]| {
        let place = parse_conn_url(url).map(|(host, port, _)| (host.parse(), port));
        place.is_some_and(|(host, port)| host == Ok(request.address) && ports.contains(&port))
    };
    let (member_ports, etcd_ports) = request.ports.split_at(request.ports.len().saturating_sub(2));
    let is_neighbour = |member: &&Member| {
        let has_same_ports = list.hosts.get(member.name.as_str()).is_some_and(|url| is_at(url, etcd_ports));
        member.name != *request.name && has_same_ports && member.api_url().is_some_and(|url| !is_at(url, member_ports))
    };
    match view.members_of_all_groups().find(is_neighbour) {
        Some(member) => {
            Err(refusal(ETCD_PORT_IN_USE, format!("{} on this machine has these ports for etcd", member.name)))
        }
        None => Ok(()),
    }
}

/// Reads files on a thread of its own: a disk that does not answer must not block those that answer requests.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, String> + Send + 'static) -> Result<T, String> {
    spawn::blocking(work).await.map_err(|error| error.to_string())?
}

/// The inner error is the reason why the token is refused, the outer one why this member cannot check any.
fn check_token(config: &ConfigFiles, scope: &str, token: &str) -> Result<Result<u32, String>, String> {
    let local = config.local();
    if local.restapi.certfile.is_none() {
        return Err("its REST API has no certificate".to_owned());
    }
    let authority = Authority::read(local.ctl.cacert.as_deref()).map_err(|error| chain(&error))?;
    let invitation = token.parse().map_err(|error: NoToken| error.to_string());
    let now = SystemClock.now_ms() / 1000;
    Ok(invitation.and_then(|invitation| authority.check(scope, &invitation, now).map_err(|error| error.to_string())))
}

/// The record of an accepted token, for `op list`.
fn operation(request: &JoinRequest, requester: Requester) -> Operation {
    let option = match (request.is_dry_run, request.is_arbiter) {
        (true, _) => " --dry-run",
        // The record is stored, so all versions spell the option alike.
        (false, true) => " --witness",
        (false, false) => "",
    };
    Operation {
        command: format!("join{option}"),
        actor: Some(request.address.to_string()),
        members: vec![MemberName::from(request.name.as_str())],
        requester: Some(requester),
        ..Operation::default()
    }
}

/// The new host, as the record of an invitation names it.
fn host_of(request: &JoinRequest) -> String {
    format!("{:.63} ({})", request.name, request.address)
}

/// The programs of the cluster to which a new member connects.
fn services(view: &ClusterView, etcd_servers: &[String]) -> Vec<JoinService> {
    let service = |name: String, (host, port): (String, u16)| JoinService { name, host, port };
    let members = view.members_of_all_groups().flat_map(|member| {
        let api = member.api_url().and_then(parse_conn_url).map(|(host, port, _)| (host, port));
        let server =
            member.address().map(|address| service(format!("the PostgreSQL server of {}", member.name), address));
        [server, api.map(|address| service(format!("the REST API of {}", member.name), address))]
    });
    let etcd = etcd_servers.iter().filter_map(|url| parse_conn_url(url)).flat_map(|(host, port, _)| {
        // Its servers reach each other at the next port.
        [port, port.saturating_add(1)].map(|port| Some(service("an etcd server".to_owned(), (host.clone(), port))))
    });
    members.chain(etcd).flatten().collect()
}

/// Those that this host reaches: a new one need not reach a member that is gone.
async fn reached(services: Vec<JoinService>) -> Vec<JoinService> {
    let attempts = services.into_iter().map(|service| async move {
        let is_reached = reach(&service.host, service.port).await.is_ok();
        is_reached.then_some(service)
    });
    join_all(attempts).await.into_iter().flatten().collect()
}

/// Connects to the first ports of the new host, which listens on them during its request. So a firewall that blocks
/// them is found before the host is set up.
async fn check_ports(me: &str, request: &JoinRequest, count: usize) -> Result<(), JoinRefusal> {
    let address = &request.address.to_string();
    let attempts = request.ports.iter().take(count).map(|port| async move {
        let is_blocked = reach(address, *port).await.is_err();
        is_blocked.then(|| port.to_string())
    });
    let blocked: Vec<String> = join_all(attempts).await.into_iter().flatten().collect();
    if blocked.is_empty() {
        return Ok(());
    }
    let ports = if blocked.len() == 1 { "port" } else { "ports" };
    Err(refusal(422, format!("{me} does not reach {ports} {} of {address}", blocked.join(", "))))
}

/// The configuration and its files, without what belongs to this host, and the cluster's own etcd servers.
fn collect(config: &ConfigFiles) -> Result<(JoinAnswer, ServerList), String> {
    let path = config.path().ok_or("it has no configuration file")?;
    let path = std::path::absolute(path).map_err(|error| error.to_string())?;
    let directory = if path.is_dir() { path } else { files::directory_of(&path).to_owned() };
    let local = config.local();
    let own = [&local.restapi.certfile, &local.restapi.keyfile].map(|file| file.as_deref().map(PathBuf::from));
    let (document, named) = config.document_and_files();
    let mut paths: Vec<PathBuf> = named.into_iter().map(|FileSetting { path, .. }| path.into()).collect();
    paths.extend(local.ctl.cacert.as_deref().map(Authority::key_file));
    paths.extend(
        document
            .get("backup")
            .and_then(|it| it["repository"]["ca_file"].as_str())
            .map(PathBuf::from)
            .filter(|path| path.starts_with(&directory)),
    );
    let cross = local.ctl.cacert.as_ref().map(|ca| HostFiles::beside(Path::new(ca)).path(CROSS));
    paths.extend(cross.filter(|path| path.exists()));
    // A host can join without these.
    let is_plain = |path: &Path| !path.components().any(|part| part == Component::ParentDir);
    paths.extend(config.declared_files().into_iter().filter(|path| is_plain(path) && read_password(path).is_ok()));
    paths.sort_unstable();
    paths.dedup();
    let (mut inside, mut other_files) = (Vec::new(), Vec::new());
    for path in paths.into_iter().filter(|path| !own.contains(&Some(path.clone()))) {
        let Ok(relative) = path.strip_prefix(&directory) else {
            other_files.push(path.display().to_string());
            continue;
        };
        let text = std::fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        inside.push(JoinFile { path: relative.display().to_string(), text });
    }
    let settings = Some(directory.join(ETCD_SETTINGS)).filter(|path| path.exists());
    let list = settings.as_deref().map(servers).transpose()?;
    let answer = JoinAnswer {
        directory: directory.display().to_string(),
        document,
        files: inside,
        etcd_servers: list.as_ref().map(|list| list.servers.clone()),
        other_files,
        ..JoinAnswer::default()
    };
    Ok((answer, list.unwrap_or_default()))
}

/// The list of servers that the service of etcd with these settings keeps.
fn servers(settings: &Path) -> Result<ServerList, String> {
    let read = |path: &Path| files::read_small(path).map_err(|error| format!("{}: {error}", path.display()));
    let document = yaml::read(&read(settings)?).map_err(|error| format!("{}: {error}", settings.display()))?;
    let file = document.get("servers_file").and_then(Value::as_str);
    let file = file.ok_or_else(|| format!("{} has no setting servers_file", settings.display()))?;
    Ok(ServerList::read(&read(Path::new(file))?))
}
