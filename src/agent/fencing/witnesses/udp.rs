//! The messages of witnesses as UDP datagrams. After a short network fault, TCP would stay silent for longer than the
//! fault. The port has the number of the REST API's.
//!
//! A datagram is an HMAC and JSON. The key follows from the password for replication, which all members have. It is
//! stretched as SCRAM does it, so that a datagram tells no more about the password than a login.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use hmac::{Hmac, KeyInit as _, Mac as _};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use pgherd_cluster::MemberName;
use pgherd_cluster::member::parse_conn_url;
use pgherd_ha::witness::Message;
use pgherd_io::spawn;

/// The length of the HMAC in bytes.
const MAC: usize = 32;

/// How often the password is hashed.
const ITERATIONS: u32 = 8_192;

/// A datagram is sent to at most this many addresses of a name. The member may listen on only one of them.
const MAX_ADDRESSES: usize = 4;

/// After this time, a member's host name is resolved again. Until the answer, the old address is used.
const ADDRESS_AGE: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Datagram {
    from: MemberName,
    to: MemberName,
    message: Message,
}

/// The key of a cluster's datagrams.
#[derive(Clone)]
pub(super) struct DatagramKey([u8; MAC]);

impl DatagramKey {
    pub(super) fn new(scope: &str, password: &str) -> Self {
        let first = Sha256::digest(format!("pgherd witnesses\0{scope}\0{password}"));
        Self((0..ITERATIONS).fold(first, |hash, _| Sha256::digest(hash)).into())
    }

    fn mac(&self, text: &[u8]) -> Option<Hmac<Sha256>> {
        Some(Hmac::new_from_slice(&self.0).ok()?.chain_update(text))
    }

    pub(super) fn seal(&self, from: &MemberName, to: &MemberName, message: &Message) -> Option<Vec<u8>> {
        let text =
            serde_json::to_vec(&Datagram { from: from.clone(), to: to.clone(), message: message.clone() }).ok()?;
        Some([&self.mac(&text)?.finalize().into_bytes()[..], &text].concat())
    }

    /// Returns whether the bytes parse as a datagram addressed to `me`. The signature is not verified.
    pub(super) fn is_meant_for(me: &MemberName, bytes: &[u8]) -> bool {
        let datagram = bytes.get(MAC..).and_then(|text| serde_json::from_slice::<Datagram>(text).ok());
        datagram.is_some_and(|datagram| datagram.to == *me)
    }

    /// The sender and the message of an authentic datagram for this member.
    pub(super) fn open(&self, me: &MemberName, bytes: &[u8]) -> Option<(MemberName, Message)> {
        let (mac, text) = bytes.split_at_checked(MAC)?;
        self.mac(text)?.verify_slice(mac).ok()?;
        let Datagram { from, to, message } = serde_json::from_slice(text).ok()?;
        (to == *me).then_some((from, message))
    }
}

/// The addresses of each REST API, and when they were requested.
type Addresses = BTreeMap<String, (Vec<SocketAddr>, Instant)>;

/// The socket, and the members' addresses.
pub(super) struct Udp {
    socket: tokio::net::UdpSocket,
    /// The same socket. It sends without asking the runtime whether it is ready.
    sender: UdpSocket,
    addresses: Arc<Mutex<Addresses>>,
}

impl Udp {
    /// Listens at the address of the REST API. Must be called on the runtime that receives.
    pub(super) async fn bind(listen: String) -> std::io::Result<Self> {
        // A name may have to be resolved.
        let bind = move || match listen.rsplit_once(':') {
            Some(("" | "*", port)) => {
                UdpSocket::bind(format!("[::]:{port}")).or_else(|_| UdpSocket::bind(format!("0.0.0.0:{port}")))
            }
            Some(_) | None => UdpSocket::bind(listen),
        };
        let sender = spawn::blocking(bind).await.map_err(std::io::Error::other)??;
        sender.set_nonblocking(true)?;
        Ok(Self { socket: tokio::net::UdpSocket::from_std(sender.try_clone()?)?, sender, addresses: Arc::default() })
    }

    /// Sends a datagram, unless the address is not known yet.
    pub(super) fn send(&self, api_url: &str, bytes: &[u8]) {
        let mut addresses = self.addresses.lock();
        if addresses.get(api_url).is_none_or(|(_, at)| at.elapsed() >= ADDRESS_AGE) {
            let known = addresses.remove(api_url).map(|(known, _)| known).unwrap_or_default();
            addresses.retain(|_, (_, at)| at.elapsed() < ADDRESS_AGE * 10);
            addresses.insert(api_url.to_owned(), (known, Instant::now()));
            let is_v6 = self.sender.local_addr().is_ok_and(|own| own.is_ipv6());
            spawn::task(resolve(api_url.to_owned(), is_v6, Arc::clone(&self.addresses)));
        }
        for address in addresses.get(api_url).into_iter().flat_map(|(known, _)| known) {
            // It may get lost like any other.
            let _ = self.sender.send_to(bytes, address);
        }
    }

    /// Waits for a datagram, and returns its length and its source.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        self.socket.recv_from(buffer).await.ok()
    }
}

/// Finds the addresses of a REST API.
async fn resolve(api_url: String, is_v6: bool, addresses: Arc<Mutex<Addresses>>) -> Option<()> {
    let (host, port, _) = parse_conn_url(&api_url)?;
    let found = tokio::net::lookup_host((host.trim_matches(['[', ']']), port)).await.ok()?;
    addresses.lock().get_mut(&api_url)?.0 = reachable(found, is_v6);
    Some(())
}

/// The addresses to which a socket of this family can send, in the form that it needs.
fn reachable(found: impl Iterator<Item = SocketAddr>, is_v6: bool) -> Vec<SocketAddr> {
    let convert = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) if is_v6 => Some(SocketAddr::new(ip.to_ipv6_mapped().into(), address.port())),
        IpAddr::V6(_) if !is_v6 => None,
        IpAddr::V4(_) | IpAddr::V6(_) => Some(address),
    };
    found.filter_map(convert).take(MAX_ADDRESSES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_datagram_of_the_cluster_for_this_member_is_accepted() {
        let (key, a, b) = (DatagramKey::new("demo", "secret"), MemberName::from("a"), MemberName::from("b"));
        let mut bytes = key.seal(&a, &b, &Message::Ping { sent_ms: 7 }).unwrap();
        assert_eq!(key.open(&b, &bytes), Some((a.clone(), Message::Ping { sent_ms: 7 })));
        assert_eq!(key.open(&a, &bytes), None);
        assert_eq!(DatagramKey::new("demo", "other").open(&b, &bytes), None);
        assert_eq!(DatagramKey::new("other", "secret").open(&b, &bytes), None);
        assert!((0..bytes.len()).all(|length| key.open(&b, &bytes[..length]).is_none()));
        *bytes.iter_mut().rfind(|byte| **byte == b'7').unwrap() = b'8';
        assert_eq!(key.open(&b, &bytes), None);
        assert!(DatagramKey::is_meant_for(&b, &bytes) && !DatagramKey::is_meant_for(&a, &bytes));
        assert!(!DatagramKey::is_meant_for(&b, &bytes[1..]));
    }

    #[test]
    fn all_addresses_of_a_name_are_used() {
        let found = ["[fd00::1]:8", "10.0.0.1:8", "10.0.0.2:8"].map(|text| text.parse().unwrap());
        let used = |is_v6| Vec::from_iter(reachable(found.into_iter(), is_v6).iter().map(SocketAddr::to_string));
        assert_eq!(used(false), ["10.0.0.1:8", "10.0.0.2:8"]);
        assert_eq!(used(true), ["[fd00::1]:8", "[::ffff:10.0.0.1]:8", "[::ffff:10.0.0.2]:8"]);
    }
}
