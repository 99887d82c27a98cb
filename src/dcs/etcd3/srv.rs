//! Finds the etcd servers by their SRV records in DNS (RFC 2782).
//!
//! The system's resolver returns addresses only, so this module asks the name servers itself, without a cache: it is
//! used when the known servers have failed.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use hickory_proto::serialize::binary::BinDecodable as _;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::codegen::http::Uri;

use super::connection;
use crate::dial::FirstAddress;
use pgherd_config::address::join_host_port;

const RESOLVER_FILE: &str = "/etc/resolv.conf";
/// The service names, in the order in which Patroni queries them.
const SERVICE_KINDS: [&str; 6] = ["-client-ssl", "-client", "-ssl", "", "-server-ssl", "-server"];
/// Time limit for one query to one name server.
const NAME_SERVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of a member list.
const MAX_MEMBER_LIST_BYTES: u64 = 1 << 20;

/// The domain whose SRV records name the servers.
#[derive(Clone, Debug)]
pub(crate) struct Srv {
    /// The domain.
    pub(crate) domain: String,
    /// The suffix that is appended to the name of the service.
    pub(crate) suffix: Option<String>,
    /// The name servers to query. Empty: those of the system.
    pub(crate) name_servers: Vec<SocketAddr>,
}

/// An SRV record. The weight is not used.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SrvRecord {
    priority: u16,
    host: String,
    port: u16,
}

/// Rotates the records with the first priority. They are equivalent, so members may start with different ones.
fn rotate_equal_records(records: &mut [SrvRecord], start_offset: usize) {
    let Some(first) = records.first().map(|record| record.priority) else { return };
    let equal = records.iter().take_while(|record| record.priority == first).count();
    records[..equal].rotate_left(start_offset % equal);
}

impl Srv {
    /// Returns the endpoints. `start_offset` selects the first one among those with the best priority. The error
    /// message names the query and the problem.
    pub(crate) async fn find(
        &self,
        tls: Option<Arc<ClientConfig>>,
        start_offset: usize,
        until: Instant,
    ) -> Result<Vec<String>, String> {
        let resolving = timeout_at(until, self.find_unbounded(tls, start_offset)).await;
        let late = || Err(format!("the name servers did not answer in time about the etcd servers of {}", self.domain));
        resolving.unwrap_or_else(|_| late())
    }

    async fn find_unbounded(&self, tls: Option<Arc<ClientConfig>>, start_offset: usize) -> Result<Vec<String>, String> {
        let servers = if self.name_servers.is_empty() { system_servers() } else { self.name_servers.clone() };
        for kind in SERVICE_KINDS {
            let mut records = query_any_server(&servers, &self.service(kind)).await?;
            records.sort();
            rotate_equal_records(&mut records, start_offset);
            let scheme = if kind.contains("-ssl") { "https" } else { "http" };
            let urls = records.iter().map(|record| format!("{scheme}://{}", join_host_port(&record.host, record.port)));
            let mut urls: Vec<String> = urls.collect();
            if kind.starts_with("-server") {
                urls = clients_of(&urls, tls.as_ref()).await;
            }
            if !urls.is_empty() {
                return Ok(urls);
            }
        }
        Err(format!(
            "DNS has no SRV record for the etcd servers of {} (for example {}); add one, or name the servers under \
             `hosts`",
            self.domain,
            self.service("-client")
        ))
    }

    fn service(&self, kind: &str) -> String {
        let suffix = self.suffix.as_deref().map(|suffix| format!("-{suffix}")).unwrap_or_default();
        format!("_etcd{kind}{suffix}._tcp.{}", self.domain.trim_end_matches('.'))
    }
}

fn system_servers() -> Vec<SocketAddr> {
    let text = std::fs::read_to_string(RESOLVER_FILE).unwrap_or_default();
    let servers = name_servers(&text);
    if servers.is_empty() { vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 53))] } else { servers }
}

fn name_servers(text: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        let is_server = words.next() == Some("nameserver");
        let address: IpAddr = words.next().filter(|_| is_server)?.split('%').next()?.parse().ok()?;
        Some(SocketAddr::from((address, 53)))
    };
    text.lines().filter_map(address).collect()
}

/// Returns the first response of any name server. Each one is queried up to twice.
async fn query_any_server(servers: &[SocketAddr], name: &str) -> Result<Vec<SrvRecord>, String> {
    let mut last = String::new();
    for server in servers.iter().chain(servers) {
        match timeout(NAME_SERVER_TIMEOUT, query_server(*server, name)).await {
            Ok(Ok(records)) => return Ok(records),
            Ok(Err(error)) => last = format!("name server {server} about {name}: {error}"),
            Err(_) => last = format!("name server {server} does not answer about {name}"),
        }
    }
    Err(last)
}

async fn query_server(server: SocketAddr, name: &str) -> io::Result<Vec<SrvRecord>> {
    // The hash keys of the standard library are random. Together with the random port this ID is hard to guess.
    let [low, high, ..] = RandomState::new().build_hasher().finish().to_le_bytes();
    let id = u16::from_le_bytes([low, high]);
    let query = query(id, name)?;
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut buffer).await?;
        match parse_response(id, &buffer[..length]) {
            DnsResponse::Records(records) => return Ok(records),
            DnsResponse::Refused(text) => return Err(io::Error::other(text)),
            DnsResponse::Truncated => return query_by_tcp(server, id, &query).await,
            // The message is damaged or belongs to another query. The expected response may still arrive.
            DnsResponse::Invalid => {}
        }
    }
}

async fn query_by_tcp(server: SocketAddr, id: u16, query: &[u8]) -> io::Result<Vec<SrvRecord>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let length = stream.read_u16().await?;
    let mut response = vec![0; usize::from(length)];
    stream.read_exact(&mut response).await?;
    match parse_response(id, &response) {
        DnsResponse::Records(records) => Ok(records),
        DnsResponse::Refused(text) => Err(io::Error::other(text)),
        DnsResponse::Truncated | DnsResponse::Invalid => Err(io::Error::other("the response is invalid")),
    }
}

fn query(id: u16, name: &str) -> io::Result<Vec<u8>> {
    let invalid = |_| io::Error::other(format!("`{name}` is not a valid DNS name"));
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(format!("{name}.")).map_err(invalid)?, RecordType::SRV));
    message.to_vec().map_err(io::Error::other)
}

#[derive(Debug, PartialEq, Eq)]
enum DnsResponse {
    Records(Vec<SrvRecord>),
    Refused(String),
    Truncated,
    Invalid,
}

fn parse_response(id: u16, message: &[u8]) -> DnsResponse {
    // The rest of a truncated message may end anywhere.
    let Ok(Header { metadata, .. }) = Header::from_bytes(message) else { return DnsResponse::Invalid };
    if metadata.id != id || metadata.message_type != MessageType::Response {
        return DnsResponse::Invalid;
    }
    match metadata.response_code {
        ResponseCode::NXDomain => DnsResponse::Records(Vec::new()),
        ResponseCode::NoError if metadata.truncation => DnsResponse::Truncated,
        ResponseCode::NoError => read_records(message).map_or(DnsResponse::Invalid, DnsResponse::Records),
        code => DnsResponse::Refused(format!("it refuses to answer (code {})", u16::from(code))),
    }
}

fn read_records(message: &[u8]) -> Option<Vec<SrvRecord>> {
    let records = Message::from_vec(message).ok()?.answers.into_iter().filter_map(|answer| {
        let RData::SRV(record) = answer.data else { return None };
        let host = record.target.to_ascii().trim_end_matches('.').to_owned();
        // A single dot as the target means that the service is not available.
        (!host.is_empty()).then_some(SrvRecord { priority: record.priority, host, port: record.port })
    });
    Some(records.collect())
}

/// Returns the client URLs from the first of these servers that responds.
async fn clients_of(peers: &[String], tls: Option<&Arc<ClientConfig>>) -> Vec<String> {
    for peer in peers {
        match timeout(NAME_SERVER_TIMEOUT, members(peer, tls)).await {
            Ok(Ok(urls)) if !urls.is_empty() => return urls,
            Ok(Ok(_)) => tracing::debug!(peer, "the server knows no addresses for clients"),
            Ok(Err(error)) => tracing::debug!(peer, %error, "the server's members could not be read"),
            Err(_) => tracing::debug!(peer, "the server does not answer"),
        }
    }
    Vec::new()
}

async fn members(peer: &str, tls: Option<&Arc<ClientConfig>>) -> io::Result<Vec<String>> {
    let uri: Uri = peer.parse().map_err(io::Error::other)?;
    let tls = tls.filter(|_| uri.scheme_str() == Some("https")).map(|tls| {
        let mut tls = ClientConfig::clone(tls);
        tls.alpn_protocols.clear();
        Arc::new(tls)
    });
    let host = uri.authority().map(ToString::to_string).unwrap_or_default();
    let (mut stream, _) = connection::open_unbounded(uri, FirstAddress::default(), tls).await?;
    stream.write_all(format!("GET /members HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes()).await?;
    let mut response = Vec::new();
    stream.take(MAX_MEMBER_LIST_BYTES).read_to_end(&mut response).await?;
    let text = String::from_utf8_lossy(&response);
    let (_, body) = text.split_once("\r\n\r\n").unwrap_or_default();
    let members: Vec<Value> = serde_json::from_str(body)?;
    let urls = members.iter().filter_map(|member| member["clientURLs"].as_array()).flatten();
    Ok(urls.filter_map(|url| url.as_str().map(str::to_owned)).collect())
}

#[cfg(test)]
mod tests;
