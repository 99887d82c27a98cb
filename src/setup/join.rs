//! `pgherd join`: adds this host to a cluster.

use std::io::IsTerminal as _;
use std::net::{IpAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustls::pki_types::{CertificateDer, ServerName};
use serde_json::{Map, Value};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::agent::cli::JoinArgs;
use crate::agent::departure;
use crate::api::HttpResponse;
use crate::api::invitation::{Invitation, JoinAnswer, JoinRequest};
use crate::config::address::{join_host_port, split_host_port};
use crate::config::etcd_servers::ServerList;
use crate::config::generate::layout;
use crate::config::{LocalConfig, merge};
use crate::etcd::settings::{EtcdSettings, forget_removal};
use crate::io::clock::{Clock as _, SystemClock};
use crate::io::failure::Failure;
use crate::io::secret_file;
use crate::io::stop_request::StopRequest;
use crate::io::terminal::read_password;
use crate::io::tls::{self, Trust};

use super::files::{Access, Writer, has_content};
use super::host::{self, Host, HostKind, Programs};
use super::places::Places;
use super::{client, existing, introduce, peers, say, say_ports, services, write_etcd, write_identity, write_member};

/// The port of the REST API, if the address names none.
const API_PORT: u16 = 8008;

/// How long to wait for a connection to the cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long three etcd servers may take to work together.
const ETCD_PATIENCE: Duration = Duration::from_secs(60);

/// The pause between two looks at the list of etcd servers, which its service writes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often the way to the other hosts is checked, and the pause between.
const CHECKS: u32 = 3;
const CHECK_PAUSE: Duration = Duration::from_secs(2);

/// The status code for a name that another member has.
const NAME_IN_USE: u16 = 409;

/// How many numbers are tried after a host name that another member on the same host has.
const NAMES: u32 = 9;

/// Adds this host to the cluster, or starts the member that an earlier call has added.
///
/// # Errors
///
/// The error says what to change. The same command then continues.
pub async fn join(args: &JoinArgs) -> Result<(), Failure> {
    let dir = args.host.dir.as_ref().map(std::path::absolute).transpose();
    let places = Places::new(dir.map_err(|error| Failure::new("--dir is no usable path").because(error))?);
    let user = host::user(&places)?;
    let writer = Writer { user, is_dry_run: args.host.dry_run };
    let stop = StopRequest::listen()?;
    if args.witness || has_content(&places.witness()) {
        return join_as_witness(args, &places, &writer, &stop).await;
    }
    let cluster = tokio::select! {
        () = stop.requested() => Err(services::interrupted()),
        prepared = prepare(args, &places, &writer) => prepared,
    }?;
    if writer.is_dry_run {
        return Ok(());
    }
    let Some(local) = existing(&places, &cluster)? else {
        return Err(Failure::new(format!("{} has disappeared", places.member(&cluster).display())));
    };
    if has_token(args) {
        undo_departure(&places, &local)?;
    }
    services::run(&places, &cluster, &local, &stop, async |_, _| {
        report_etcd(&places).await;
        say(&format!("See: pgherdctl -c {} list", places.member(&cluster).display()));
        Ok(())
    })
    .await
}

/// Adds a host that runs only etcd, or starts it again.
async fn join_as_witness(args: &JoinArgs, places: &Places, writer: &Writer, stop: &StopRequest) -> Result<(), Failure> {
    if let Some(cluster) = places.members().first() {
        return Err(Failure::new(format!("this host has a member of {cluster}, so it cannot be a witness")));
    }
    if has_token(args) && !args.witness {
        let path = places.witness();
        return Err(Failure::new(format!("this host is a witness; add --witness, or delete {} first", path.display())));
    }
    if !has_content(&places.witness()) {
        tokio::select! {
            () = stop.requested() => Err(services::interrupted()),
            written = async { Joining::begin(args).await?.write_witness(places, writer).await } => written,
        }?;
    }
    if writer.is_dry_run {
        return Ok(());
    }
    if has_token(args) {
        undo_removal(places)?;
    }
    services::run_witness(places, stop, async || {
        report_etcd(places).await;
        say(&format!("See: pgherdctl -c {} list", places.witness().display()));
    })
    .await
}

/// Writes the files of the member, unless they exist. Returns the name of the cluster.
async fn prepare(args: &JoinArgs, places: &Places, writer: &Writer) -> Result<String, Failure> {
    match (has_token(args), places.members().as_slice()) {
        // An earlier call has done everything that needs the token.
        (false, [cluster]) => Ok(cluster.clone()),
        _ => Joining::begin(args).await?.write(places, writer).await,
    }
}

/// A new invitation also lets a member return that has left the cluster.
fn undo_departure(places: &Places, local: &LocalConfig) -> Result<(), Failure> {
    let failed = |error| Failure::new("this member has left the cluster, and cannot return").because(error);
    let data_dir = local.document.get("postgresql").and_then(|section| section.get("data_dir")?.as_str());
    let mark = Path::new(data_dir.unwrap_or_default()).join(departure::FILE);
    match std::fs::remove_file(mark) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
        Ok(()) | Err(_) => {}
    }
    undo_removal(places)
}

/// Lets the service of etcd add this host to the cluster again.
fn undo_removal(places: &Places) -> Result<(), Failure> {
    if !places.etcd().exists() {
        return Ok(());
    }
    let settings = EtcdSettings::read(&places.etcd());
    let settings = settings.map_err(|error| Failure::new("the settings of etcd cannot be used").because(error))?;
    forget_removal(&settings).map_err(|error| Failure::new("this host cannot return to the cluster").because(error))
}

fn has_token(args: &JoinArgs) -> bool {
    args.token.is_some() || args.token_file.is_some()
}

/// A cluster that is the one of the invitation.
struct Joining<'a> {
    args: &'a JoinArgs,
    invitation: Invitation,
    api_url: String,
    /// The CA's certificate, as a file for the client.
    ca: tempfile::NamedTempFile,
    /// The address of this host on the way to the cluster.
    address: IpAddr,
}

impl<'a> Joining<'a> {
    /// Connects to the member, and compares its CA with the token. Nothing is sent to another server.
    async fn begin(args: &'a JoinArgs) -> Result<Self, Failure> {
        let text = read_token(args).await?;
        let invitation: Invitation =
            text.parse().map_err(|error| Failure::new("the token cannot be used").because(error))?;
        let target = split_host_port(&args.member, API_PORT);
        let (host, port) = target.ok_or_else(|| Failure::new(format!("{:?} is no address", args.member)))?;
        let shown = join_host_port(&host, port);
        let (chain, address) = presented(&host, port)
            .await
            .map_err(|error| Failure::new(format!("{shown} does not answer like a member")).because(error))?;
        let ca = chain.iter().find(|certificate| invitation.is_from(certificate)).ok_or_else(|| {
            Failure::new(format!(
                "{shown} is not the cluster of this token, so nothing was sent. Check the address, or get a new line with \
                 `pgherdctl invite`"
            ))
        })?;
        let failed = |error: std::io::Error| Failure::new("cannot write a temporary file").because(error);
        let file = tempfile::NamedTempFile::new().map_err(failed)?;
        std::fs::write(file.path(), pem(ca)).map_err(failed)?;
        Ok(Self { args, invitation, api_url: format!("https://{shown}"), ca: file, address })
    }

    /// Asks the member for everything that this host needs, and writes it. Returns the name of the cluster.
    async fn write(&self, places: &Places, writer: &Writer) -> Result<String, Failure> {
        if let Some(cluster) = self.known_cluster(places).await {
            return Ok(cluster);
        }
        let (host, answer) = self.apply().await?;
        let major = answer.server_version.map(|found| found / host::MAJOR);
        let programs = Programs::find(major)?;
        let data_dir = self.args.host.data_dir.clone();
        let data_dir = data_dir.unwrap_or_else(|| places.data(&answer.scope, programs.major));
        introduce(&host, answer.etcd_servers.is_some(), programs.major, &data_dir);
        for file in &answer.other_files {
            say(&format!("Copy {file} from {}: it is outside of {}", answer.name, answer.directory));
        }
        write_files(&answer, |_| true, (writer, places, &host))?;
        let mut document = moved(&answer, places);
        merge::patch(&mut document, &host.member(places, &data_dir, &programs).settings());
        write_member(writer, places, &answer.scope, &document)?;
        Ok(answer.scope)
    }

    /// Writes the certificates, the settings of etcd, and those of `pgherdctl`. A witness stores no passwords.
    async fn write_witness(&self, places: &Places, writer: &Writer) -> Result<(), Failure> {
        let (host, answer) = self.apply().await?;
        say_ports(&host, true);
        write_files(&answer, |path| path.starts_with(places.tls()), (writer, places, &host))?;
        let mut document = moved(&answer, places);
        document.retain(|key, _| ["scope", "namespace", "etcd3", "ctl"].contains(&key.as_str()));
        let text =
            format!("# For pgherdctl. This host has an etcd server, and no PostgreSQL.\n{}\n", layout(&document));
        writer.create(&places.witness(), &text, Access::Service)
    }

    /// Checks this host, and then asks to join.
    async fn apply(&self) -> Result<(Host, JoinAnswer), Failure> {
        let choose = |kind| Host::choose(&self.args.host, Some(self.address), kind);
        // An external DCS may have the ports of etcd.
        let (mut host, no_etcd) = match choose(if self.args.witness { HostKind::Witness } else { HostKind::Both }) {
            Err(error) if !self.args.witness => (choose(HostKind::Member)?, Some(error)),
            chosen => (chosen?, None),
        };
        let mut answer = self.check(&mut host).await?;
        if let Some(error) = no_etcd.filter(|_| answer.etcd_servers.is_some()) {
            return Err(error);
        }
        if self.args.witness && answer.etcd_servers.is_none() {
            return Err(Failure::new("the hosts of this cluster run no etcd, so it needs no witness"));
        }
        if !self.args.host.dry_run {
            answer = self.ask(&mut host, false).await?;
        }
        host::check_name("name of the cluster", &answer.scope)?;
        Ok((host, answer))
    }

    /// The cluster of the member, if this host belongs to it already.
    async fn known_cluster(&self, places: &Places) -> Option<String> {
        let answer = client(self.ca.path()).ok()?.get(&self.api_url, Some("/patroni")).await.ok()?;
        let scope = answer.json()?.get("patroni")?.get("scope")?.as_str()?.to_owned();
        places.members().contains(&scope).then_some(scope)
    }

    /// Asks without effect, and checks the way to the other hosts. Their servers may just be starting again, or move to
    /// another host.
    async fn check(&self, host: &mut Host) -> Result<JoinAnswer, Failure> {
        let mut attempt = 1;
        loop {
            let answer = self.ask(host, true).await?;
            match peers::check(&answer, SystemClock.now_ms()).await {
                Ok(()) => return Ok(answer),
                Err(error) if attempt == CHECKS => return Err(error),
                Err(_) => sleep(CHECK_PAUSE).await,
            }
            attempt += 1;
        }
    }

    /// Sends the invitation. If another member on the same machine has the host's name, a number follows it.
    async fn ask(&self, host: &mut Host, is_dry_run: bool) -> Result<JoinAnswer, Failure> {
        let client = client(self.ca.path())?;
        let first = host.name.clone();
        let may_rename = self.args.host.dir.is_some() && self.args.host.name.is_none();
        // The member connects to these ports, so that a firewall is found before anything exists.
        let listen = |port: &u16| TcpListener::bind((host.address, *port)).ok();
        let _listeners: Vec<Option<TcpListener>> = host.ports().iter().map(listen).collect();
        for number in 2.. {
            let request = JoinRequest {
                token: self.invitation.to_string(),
                name: host.name.clone(),
                address: host.address,
                ports: host.ports(),
                is_dry_run,
            };
            let body = serde_json::to_value(&request).map_err(|error| Failure::new("no request").because(error))?;
            let answer = client.post(&self.api_url, "/join", Some(&body)).await;
            let answer = answer.map_err(|error| Failure::new("the cluster does not answer").because(error))?;
            match answer {
                HttpResponse { status: 200, text, .. } => {
                    return serde_json::from_str(&text).map_err(|error| {
                        Failure::new(format!("{} sent an answer that cannot be used", self.api_url)).because(error)
                    });
                }
                HttpResponse { status: NAME_IN_USE, .. } if may_rename && number <= NAMES => {
                    host.name = format!("{first}-{number}");
                }
                HttpResponse { status, text, .. } => return Err(refused(status, &text)),
            }
        }
        unreachable!("the names are limited")
    }
}

/// Writes the wanted files of the answer, this host's certificate, and the settings of its etcd server.
fn write_files(
    answer: &JoinAnswer,
    is_wanted: impl Fn(&Path) -> bool,
    (writer, places, host): (&Writer, &Places, &Host),
) -> Result<(), Failure> {
    writer.directory(&places.config, Access::All)?;
    for file in &answer.files {
        let path = below(&places.config, &file.path)?;
        let access = match path.extension().and_then(|extension| extension.to_str()) {
            Some("pem" | "crt") => Access::All,
            Some("key") => Access::Owner,
            _ => Access::Service,
        };
        if is_wanted(&path) {
            writer.create(&path, &file.text, access)?;
        }
    }
    write_identity(writer, places, host)?;
    answer.etcd_servers.as_ref().map_or(Ok(()), |servers| write_etcd(writer, places, host, Some(servers)))
}

/// Explains a refusal and the next step.
fn refused(status: u16, text: &str) -> Failure {
    let next = match status {
        403 => "get a new line with `pgherdctl invite` on a member",
        NAME_IN_USE => "choose another one with --name",
        422 => "open the way in the firewall, or choose another address with --address",
        501 => "the guide's page on installation describes how such a cluster gets a new member",
        _ => "try another member",
    };
    let text = if text.is_empty() || text.starts_with('<') { "the member refuses" } else { text };
    Failure::new(format!("{text} (code {status}); {next}"))
}

async fn read_token(args: &JoinArgs) -> Result<String, Failure> {
    if let Some(token) = &args.token {
        return Ok(token.clone());
    }
    if let Some(path) = &args.token_file {
        let read = secret_file::read(path).map(|secret| secret.text);
        return read.map_err(|problem| Failure::new(format!("{} {problem}", path.display())));
    }
    if !std::io::stdin().is_terminal() {
        return Err(Failure::new("no token; use --token or --token-file, or set PGHERD_TOKEN"));
    }
    read_password("Token: ").await.map_err(|error| Failure::new("the token cannot be read").because(error))
}

/// The certificates that a server presents, and the own address of the connection.
async fn presented(host: &str, port: u16) -> Result<(Vec<CertificateDer<'static>>, IpAddr), Failure> {
    let failed = |error: std::io::Error| Failure::new("no connection with TLS").because(error);
    let config = tls::client_config(Trust::Insecure, None).map_err(|error| Failure::new("no TLS").because(error))?;
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    let name = name.map_err(|error| Failure::new("no valid host name").because(error))?;
    let connect = async {
        let stream = TcpStream::connect((host.trim_matches(['[', ']']), port)).await?;
        let address = stream.local_addr()?.ip().to_canonical();
        let session = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        let chain = session.get_ref().1.peer_certificates().unwrap_or_default();
        Ok((chain.iter().map(|certificate| certificate.clone().into_owned()).collect(), address))
    };
    timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| Failure::new("no answer in time"))?.map_err(failed)
}

fn pem(certificate: &CertificateDer<'_>) -> String {
    let text = BASE64.encode(certificate);
    let lines: Vec<&str> = (0..text.len()).step_by(64).map(|at| &text[at..text.len().min(at + 64)]).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

/// A path that another host sent, below the own directory.
fn below(directory: &Path, path: &str) -> Result<PathBuf, Failure> {
    let is_plain = |part: std::path::Component<'_>| matches!(part, std::path::Component::Normal(_));
    if !path.is_empty() && Path::new(path).components().all(is_plain) {
        return Ok(directory.join(path));
    }
    Err(Failure::new(format!("the cluster sent a file with the path {path:?}, which is not below its directory")))
}

/// The configuration of the other member, with the paths of this host.
fn moved(answer: &JoinAnswer, places: &Places) -> Map<String, Value> {
    fn walk(value: &mut Value, from: &str, to: &str) {
        match value {
            Value::String(text) => {
                if let Some(rest) = text.strip_prefix(from).filter(|rest| rest.starts_with('/')) {
                    *text = format!("{to}{rest}");
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| walk(item, from, to)),
            Value::Object(map) => map.values_mut().for_each(|item| walk(item, from, to)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
    let mut document = Value::Object(answer.document.clone());
    walk(&mut document, answer.directory.trim_end_matches('/'), &places.config.display().to_string());
    match document {
        Value::Object(document) => document,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => Map::new(),
    }
}

/// Says which loss the cluster survives: that depends on the number of etcd servers. Three servers need some seconds to
/// work together.
async fn report_etcd(places: &Places) {
    if !places.etcd().exists() {
        return;
    }
    // Two hosts have one server.
    let is_complete = |list: ServerList| list.is_registered() && (list.hosts.len() < 3 || list.servers.len() >= 3);
    let began = Instant::now();
    while !is_complete(places.server_list()) && began.elapsed() < ETCD_PATIENCE {
        sleep(POLL_INTERVAL).await;
    }
    let list = places.server_list();
    match list.servers.as_slice() {
        servers @ [_, _, _, ..] => {
            say(&format!("etcd has {} servers: the cluster survives the loss of any one host", servers.len()));
        }
        servers => say(&format!(
            "If {} is lost, nobody takes over, because etcd needs it. Join a third\nhost, with --witness if it shall have \
             no data",
            servers.iter().map(|url| list.host_of(url)).collect::<Vec<_>>().join(" or ")
        )),
    }
}
