//! The member that answers `pgherd join`: it is recognised by the token, and then asked for what this host needs.

use std::io::IsTerminal as _;
use std::net::{IpAddr, TcpListener};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use pgherd_agent::commands::cli::JoinArgs;
use pgherd_api::access::ADDRESS_DENIED;
use pgherd_api::client::CERTIFICATE_REQUIRED;
use pgherd_api::invitation::ETCD_PORT_IN_USE;
use pgherd_api::invitation::{Invitation, JoinAnswer, JoinRequest, JoinService, WRONG_GROUP};
use pgherd_api::{ClientError, HttpResponse};
use pgherd_config::address::{join_host_port, split_host_port};
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::failure::{Failure, FailureKind};
use pgherd_io::secret_file;
use pgherd_io::terminal::read_password;
use pgherd_io::tls::authority::{self, KeyedCertificate, SigningAuthority, pem};
use pgherd_io::tls::host_files::{CA, CA_KEY, CERTIFICATE, NONCE};
use pgherd_io::{random, tls};

use super::files::{Access, Writer, has_content};
use super::host::{self, Host};
use super::places::Places;
use super::{client, leftovers, peers};

/// The port of the REST API, if the address names none.
pub(super) const API_PORT: u16 = 8008;

/// How long to wait for a connection to the cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the way to the other hosts is checked, and the pause between.
const CHECKS: u32 = 3;
const CHECK_PAUSE: Duration = Duration::from_secs(2);

/// The status code for a name that another member has.
const NAME_IN_USE: u16 = 409;

/// How many numbers are tried after a host name that another member on the same host has.
const NAMES: u32 = 9;

/// What a host asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Nothing: it only checks.
    Check,
    /// The files of a member.
    Files,
    /// A certificate for this public key.
    Certificate(String),
    /// To be a host of the cluster again, with the files that it has.
    Return,
}

fn foreign(member: &str) -> Failure {
    let text = format!(
        "{member} is not the cluster of this token, so nothing was sent. Check the address, or get a new line with \
         `pgherdctl invite`"
    );
    Failure::new(text).of_kind(FailureKind::Denied)
}

/// A member of the cluster that has made the invitation.
pub(super) struct Inviter<'a> {
    args: &'a JoinArgs,
    invitation: Invitation,
    api_url: String,
    /// The CA's certificate, as a file for the client.
    ca: tempfile::NamedTempFile,
    places: &'a Places,
    /// See [`JoinRequest::nonce`].
    nonce: String,
    /// The address of this host on the way to the cluster.
    pub(super) address: IpAddr,
}

impl<'a> Inviter<'a> {
    /// Connects to the member, and compares its CA with the token. Nothing is sent to another server.
    pub(super) async fn begin(args: &'a JoinArgs, places: &'a Places, invitation: Invitation) -> Result<Self, Failure> {
        let target = member_address(&args.member);
        let (host, port) = target.ok_or_else(|| Failure::new(format!("{:?} is no address", args.member)))?;
        let shown = join_host_port(&host, port);
        let (chain, address, peer) = presented(&host, port).await.map_err(|error| {
            Failure::new(format!("{shown} does not answer like a member"))
                .because(error)
                .of_kind(FailureKind::Unreachable)
        })?;
        let ca = chain.iter().find(|certificate| invitation.is_from(certificate)).ok_or_else(|| foreign(&shown))?;
        let failed = |error: std::io::Error| Failure::new("cannot write a temporary file").because(error);
        let file = tempfile::NamedTempFile::new().map_err(failed)?;
        std::fs::write(file.path(), pem(ca)).map_err(failed)?;
        // The token has proved the cluster, whose certificates need not have the name that DNS has for the member.
        let is_named = chain.first().is_some_and(|certificate| tls::is_for(certificate, &host));
        let api_url = format!("https://{}", if is_named { shown } else { join_host_port(&peer.to_string(), port) });
        let kept = secret_file::read(&places.tls().join(NONCE)).map(|secret| secret.text);
        let nonce = kept.or_else(|_| random::password());
        let nonce = nonce.map_err(|error| Failure::new("cannot read /dev/urandom").because(error))?;
        Ok(Self { args, invitation, api_url, ca: file, places, nonce, address })
    }

    /// The member's cluster; `None`: it does not say.
    pub(super) async fn cluster(&self) -> Option<String> {
        let answer = client(self.ca.path()).ok()?.get(&self.api_url, Some("/patroni")).await.ok()?;
        Some(answer.json()?.get("patroni")?.get("scope")?.as_str()?.to_owned())
    }

    /// Asks without effect, and checks the way to the other hosts. Their servers may just be starting again, or move to
    /// another host.
    pub(super) async fn check(&self, host: &mut Host) -> Result<JoinAnswer, Failure> {
        let mut attempt = 1;
        loop {
            let mut answer = self.ask(host, Purpose::Check).await?;
            // With the address of a lost host, the member has taken the listeners of `ask` for that one's programs.
            let is_own = |it: &JoinService| it.host.parse() == Ok(host.address) && host.ports().contains(&it.port);
            answer.services.retain(|service| !is_own(service));
            match peers::check(&answer, SystemClock.now_ms()).await {
                Ok(()) => return Ok(answer),
                Err(error) if attempt == CHECKS => return Err(error),
                Err(_) => sleep(CHECK_PAUSE).await,
            }
            attempt += 1;
        }
    }

    /// Uses the invitation. If the answer is lost, the same command gets it again without another use.
    pub(super) async fn enter(
        &self,
        host: &mut Host,
        purpose: Purpose,
        writer: &Writer,
    ) -> Result<JoinAnswer, Failure> {
        writer.create(&self.places.tls().join(NONCE), &self.nonce, Access::Owner)?;
        self.ask(host, purpose).await
    }

    /// The same for an arbiter. Also returns a new certificate with its key, if it `needs` one.
    pub(super) async fn enter_as_arbiter(
        &self,
        host: &mut Host,
        needs: bool,
        writer: &Writer,
    ) -> Result<(JoinAnswer, Option<KeyedCertificate>), Failure> {
        if !needs && has_content(&self.places.tls().join(CERTIFICATE)) {
            return Ok((self.enter(host, Purpose::Return, writer).await?, None));
        }
        let key = authority::new_key()?;
        let answer = self.enter(host, Purpose::Certificate(authority::public_key(&key)?), writer).await?;
        if let Some(certificate) = answer.certificate.clone() {
            return Ok((answer, Some(KeyedCertificate { certificate, key })));
        }
        // A member of an earlier version sends the key of the authority instead, which is not stored.
        let text = |name| answer.files.iter().find(|it| it.path.ends_with(name)).map(|it| it.text.clone());
        let (certificate, key) = text(CA).zip(text(CA_KEY)).ok_or_else(|| Failure::new("no certificate was sent"))?;
        let own = SigningAuthority { certificate, key, cross: String::new() }.for_host(&host.name, host.address)?;
        Ok((answer, Some(own)))
    }

    /// Sends the invitation. If another member on the same machine has the host's name, a number follows it. If
    /// it has the host's ports for etcd, the host takes the next ones.
    pub(super) async fn ask(&self, host: &mut Host, purpose: Purpose) -> Result<JoinAnswer, Failure> {
        let is_dry_run = purpose == Purpose::Check;
        let client = client(self.ca.path())?;
        let first = host.name.clone();
        let may_rename = is_dry_run && self.args.host.dir.is_some() && self.args.host.name.is_none();
        let may_move = is_dry_run && self.args.host.dir.is_some() && self.args.host.etcd_port.is_none();
        let mut number = 1;
        loop {
            // The member connects to these ports, so that a firewall is found before anything exists.
            let listen = |port: &u16| TcpListener::bind((host.address, *port)).ok();
            let _listeners: Vec<Option<TcpListener>> = host.ports().iter().map(listen).collect();
            let request = JoinRequest {
                token: self.invitation.to_string(),
                name: host.name.clone(),
                address: host.address,
                ports: host.ports(),
                nonce: Some(self.nonce.clone()),
                public_key: if let Purpose::Certificate(key) = &purpose { Some(key.clone()) } else { None },
                has_files: purpose == Purpose::Return,
                is_dry_run,
                is_arbiter: self.args.arbiter,
                moves: None,
                new_site: self.args.host.site.clone().filter(|_| self.args.creates_site),
                group: host.group.or(self.args.group),
            };
            let body = serde_json::to_value(&request).map_err(|error| Failure::new("no request").because(error))?;
            let answer = client.post(&self.api_url, "/join", Some(&body)).await;
            let answer = answer.map_err(|error| match &error {
                // Every server can show the authority's certificate, but only a member has one that it has signed.
                ClientError::Unreachable { problem, .. } if problem.contains("invalid peer certificate") => {
                    foreign(&self.api_url).because(error)
                }
                ClientError::Unreachable { problem, .. } if problem.contains(CERTIFICATE_REQUIRED) => {
                    let text =
                        "a new host has no certificate yet; set restapi.verify_client of that member to optional";
                    Failure::new(text).because(error).of_kind(FailureKind::Denied)
                }
                ClientError::Unreachable { .. }
                | ClientError::Tls(_)
                | ClientError::Setup(_)
                | ClientError::Address(_) => {
                    Failure::new("the cluster does not answer").because(error).of_kind(FailureKind::Unreachable)
                }
            })?;
            match answer {
                HttpResponse { status: 200, text, .. } => {
                    let answer: JoinAnswer = serde_json::from_str(&text).map_err(|error| {
                        Failure::new(format!("{} sent an answer that cannot be used", self.api_url)).because(error)
                    })?;
                    return host::check_name("name of the cluster", &answer.scope).map(|()| answer);
                }
                HttpResponse { status: NAME_IN_USE, .. } if may_rename && number < NAMES => {
                    number += 1;
                    host.name = format!("{first}-{number}");
                }
                HttpResponse { status: ETCD_PORT_IN_USE, .. } if may_move => host.take_next_etcd_ports()?,
                HttpResponse { status, text, .. } => return Err(refused(status, &text)),
            }
        }
    }
}

/// Host and port of a member, also from an IPv6 address without brackets, or from the URL of its REST API.
pub(super) fn member_address(text: &str) -> Option<(String, u16)> {
    let text = text.split_once("://").map_or(text, |(_, rest)| rest).split('/').next()?.trim();
    if text.parse::<IpAddr>().is_ok() { Some((text.to_owned(), API_PORT)) } else { split_host_port(text, API_PORT) }
}

/// The invitation of the token, if it fits the files that this host has.
pub(super) async fn invitation(args: &JoinArgs, places: &Places) -> Result<Invitation, Failure> {
    let invitation = read_token(args).await?.parse();
    let invitation = invitation.map_err(|error| Failure::new("the token cannot be used").because(error))?;
    leftovers::check_invitation(places, &invitation).map(|()| invitation)
}

/// Explains a refusal and the next step.
fn refused(status: u16, text: &str) -> Failure {
    let next = match status {
        403 if text == ADDRESS_DENIED => "add the address of this host to restapi.allowlist of that member",
        WRONG_GROUP => return Failure::new(text).of_kind(FailureKind::Usage),
        423 | 426 => return Failure::new(text),
        403 => "get a new line with `pgherdctl invite` on a member",
        NAME_IN_USE => "choose another one with --name",
        ETCD_PORT_IN_USE => "choose others with --etcd-port",
        422 => "open the way in the firewall, or choose another address with --address",
        501 => "the book's page on hosts describes how such a cluster gets a new member",
        _ => "try another member",
    };
    let text = if text.is_empty() || text.starts_with('<') { "the member refuses" } else { text };
    let failure = Failure::new(format!("{text} (code {status}); {next}"));
    match status {
        403 => failure.of_kind(FailureKind::Denied),
        422 => failure.of_kind(FailureKind::Unreachable),
        _ => failure,
    }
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
        return Err(Failure::new("no token; set PGHERD_TOKEN, or use --token-file").of_kind(FailureKind::Usage));
    }
    read_password("Token: ").await.map_err(|error| Failure::new("the token cannot be read").because(error))
}

/// The certificates that a server presents, and the own and the other address of the connection.
async fn presented(host: &str, port: u16) -> Result<(Vec<CertificateDer<'static>>, IpAddr, IpAddr), Failure> {
    let failed = |error: std::io::Error| Failure::new("no connection with TLS").because(error);
    let host = host.trim_matches(['[', ']']);
    let connect = async {
        let stream = TcpStream::connect((host, port)).await?;
        let (address, peer) = (stream.local_addr()?.ip().to_canonical(), stream.peer_addr()?.ip().to_canonical());
        Ok((tls::presented::certificates(stream, host).await?, address, peer))
    };
    timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| Failure::new("no answer in time"))?.map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_named_as_people_write_it() {
        for (text, host, port) in [
            ("10.0.0.1", "10.0.0.1", 8008),
            ("db1.example.com:8009", "db1.example.com", 8009),
            ("fd00::1", "fd00::1", 8008),
            ("[fd00::1]", "fd00::1", 8008),
            ("https://[fd00::1]:8009", "fd00::1", 8009),
            ("https://db1/patroni", "db1", 8008),
        ] {
            assert_eq!(member_address(text), Some((host.to_owned(), port)), "{text}");
        }
        assert_eq!([member_address(""), member_address("db1:port")], [None, None]);
    }
}
