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

use crate::cluster::MemberName;
use crate::cluster::member::parse_conn_url;
use crate::ha::witness::Message;
use crate::io::spawn;

/// The length of the HMAC in bytes.
const MAC: usize = 32;

/// How often the password is hashed.
const ITERATIONS: u32 = 8_192;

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

    /// The sender and the message of an authentic datagram for this member.
    pub(super) fn open(&self, me: &MemberName, bytes: &[u8]) -> Option<(MemberName, Message)> {
        let (mac, text) = bytes.split_at_checked(MAC)?;
        self.mac(text)?.verify_slice(mac).ok()?;
        let Datagram { from, to, message } = serde_json::from_slice(text).ok()?;
        (to == *me).then_some((from, message))
    }
}

/// The address of each REST API, and when it was requested.
type Addresses = BTreeMap<String, (Option<SocketAddr>, Instant)>;

/// The socket, and the members' addresses.
pub(super) struct Udp {
    socket: tokio::net::UdpSocket,
    /// The same socket. It sends without asking the runtime whether it is ready.
    sender: UdpSocket,
    addresses: Arc<Mutex<Addresses>>,
}

impl Udp {
    /// Listens at the address of the REST API. Must be called on the runtime that receives.
    pub(super) fn bind(listen: &str) -> std::io::Result<Self> {
        let sender = match listen.rsplit_once(':') {
            Some(("" | "*", port)) => {
                UdpSocket::bind(format!("[::]:{port}")).or_else(|_| UdpSocket::bind(format!("0.0.0.0:{port}")))
            }
            Some(_) | None => UdpSocket::bind(listen),
        }?;
        sender.set_nonblocking(true)?;
        Ok(Self { socket: tokio::net::UdpSocket::from_std(sender.try_clone()?)?, sender, addresses: Arc::default() })
    }

    /// Sends a datagram, unless the address is not known yet.
    pub(super) fn send(&self, api_url: &str, bytes: &[u8]) {
        let mut addresses = self.addresses.lock();
        let known = addresses.get(api_url).copied();
        if known.is_none_or(|(_, at)| at.elapsed() >= ADDRESS_AGE) {
            addresses.retain(|_, (_, at)| at.elapsed() < ADDRESS_AGE * 10);
            addresses.insert(api_url.to_owned(), (known.and_then(|(address, _)| address), Instant::now()));
            let is_v6 = self.sender.local_addr().is_ok_and(|own| own.is_ipv6());
            spawn::task(resolve(api_url.to_owned(), is_v6, Arc::clone(&self.addresses)));
        }
        if let Some((Some(address), _)) = known {
            // It may get lost like any other.
            let _ = self.sender.send_to(bytes, address);
        }
    }

    /// Waits for a datagram, and returns its length.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> Option<usize> {
        self.socket.recv(buffer).await.ok()
    }
}

/// Finds the address of a REST API, in the form that a socket of this family needs.
async fn resolve(api_url: String, is_v6: bool, addresses: Arc<Mutex<Addresses>>) -> Option<()> {
    let (host, port, _) = parse_conn_url(&api_url)?;
    let mut found: Vec<SocketAddr> =
        tokio::net::lookup_host((host.trim_matches(['[', ']']), port)).await.ok()?.collect();
    found.sort_by_key(|address| address.is_ipv6() != is_v6);
    let address = match found.first()?.ip() {
        IpAddr::V4(address) if is_v6 => IpAddr::V6(address.to_ipv6_mapped()),
        address => address,
    };
    addresses.lock().get_mut(&api_url)?.0 = Some(SocketAddr::new(address, port));
    Some(())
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
    }
}
