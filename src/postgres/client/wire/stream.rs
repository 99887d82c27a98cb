//! Opens the transport to a server in the same way as libpq: with or without encryption, in the order that `sslmode`
//! defines.

use std::convert::Infallible;
use std::fmt::Display;
use std::fs::File;
use std::future::Ready;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use postgres_protocol::message::frontend;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

use crate::client::tls::TlsMode;
use pgherd_config::Keepalive;
use pgherd_io::tls::certificate;

use super::{ConnectionTarget, WireError, broken};

/// How to connect to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// Without encryption.
    Plain,
    /// With TLS. If TLS is not required and the server does not support it, the connection continues without it.
    Encrypted,
}

impl Transport {
    /// The transports to try, in this order. The next one is tried only if [`WireError::allows_other_transport`] says
    /// so.
    pub fn all(mode: TlsMode, host: &str) -> &'static [Self] {
        match mode {
            _ if is_socket(host) => &[Self::Plain],
            TlsMode::Disable => &[Self::Plain],
            TlsMode::Allow => &[Self::Plain, Self::Encrypted],
            TlsMode::Prefer => &[Self::Encrypted, Self::Plain],
            TlsMode::Require => &[Self::Encrypted],
        }
    }
}

/// Whether the host is the directory of a Unix socket.
pub(crate) fn is_socket(host: &str) -> bool {
    host.starts_with(['/', '@'])
}

/// The message by which a server asks for the password in clear text (`AuthenticationCleartextPassword`). The ordinary
/// client library only accepts it as the first message.
const CLEARTEXT_REQUEST: &[u8] = b"R\0\0\0\x08\0\0\0\x03";

/// The error if the server must not ask for that.
pub(super) const CLEARTEXT_REFUSED: &str = "the server asks for the password in clear text, but no rule in this \
                                            member's pg_hba does; check whether this is the right server, and give \
                                            all members the same pg_hba";

trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for T {}

/// A connection before the startup message. Only TLS has been negotiated.
pub struct ServerStream {
    bytes: Box<dyn ByteStream>,
    is_encrypted: bool,
    /// The data for channel binding.
    end_point: Option<Vec<u8>>,
    /// The part of [`CLEARTEXT_REQUEST`] that the server has not sent yet. Empty: another message has come, or the
    /// request is allowed.
    awaited: &'static [u8],
}

impl ServerStream {
    pub(crate) fn plain(bytes: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Self {
        Self { bytes: Box::new(bytes), is_encrypted: false, end_point: None, awaited: &[] }
    }

    /// Fails if the server asks for the password in clear text. The client library would send it.
    fn check_request(&mut self, mut received: &[u8]) -> io::Result<()> {
        while let (Some((wanted, rest)), Some((byte, others))) = (self.awaited.split_first(), received.split_first()) {
            if wanted != byte {
                self.awaited = &[];
                return Ok(());
            }
            if rest.is_empty() {
                return Err(io::Error::other(CLEARTEXT_REFUSED));
            }
            (self.awaited, received) = (rest, others);
        }
        Ok(())
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    /// The data for channel binding (`tls-server-end-point`, RFC 5929): the hash of the server's certificate.
    pub(crate) fn end_point(&self) -> Option<&[u8]> {
        self.end_point.as_deref()
    }

    /// Connects to one host.
    pub(crate) async fn open(host: &str, target: &ConnectionTarget, transport: Transport) -> Result<Self, WireError> {
        let awaited: &'static [u8] = if target.never_in_clear { CLEARTEXT_REQUEST } else { &[] };
        Ok(Self { awaited, ..Self::connect(host, target, transport).await? })
    }

    async fn connect(host: &str, target: &ConnectionTarget, transport: Transport) -> Result<Self, WireError> {
        let failed = |error: io::Error| WireError::Unreachable(error.to_string());
        if is_socket(host) {
            let path = Path::new(host).join(format!(".s.PGSQL.{}", target.port));
            let stream = UnixStream::connect(&path).await.map_err(failed)?;
            if let Some(owner) = target.owner
                && stream.peer_cred().map_err(failed)?.uid() != owner
            {
                return Err(not_the_owners(path.display()));
            }
            return Ok(Self::plain(stream));
        }
        let name = target.address.as_deref().unwrap_or(host);
        let mut connected = Err(WireError::Unreachable(format!("{name} has no address")));
        for address in lookup_host((name, target.port)).await.map_err(failed)? {
            // The owner is checked afterwards: until the connection is open, another user could take the address.
            connected = TcpStream::connect(address).await.map_err(failed).and_then(|stream| match target.owner {
                Some(owner) if !is_to_server_of(&stream, owner) => Err(not_the_owners(address)),
                Some(_) | None => Ok(stream),
            });
            if connected.is_ok() {
                break;
            }
        }
        let mut stream = connected?;
        stream.set_nodelay(true).map_err(failed)?;
        set_keepalive(&stream, target.keepalive).map_err(failed)?;
        if transport == Transport::Plain {
            return Ok(Self::plain(stream));
        }
        if !agrees_to_tls(&mut stream).await.map_err(failed)? {
            return match target.tls.mode() {
                TlsMode::Require => Err(broken("server does not support SSL, but SSL was required")),
                TlsMode::Disable | TlsMode::Allow | TlsMode::Prefer => Ok(Self::plain(stream)),
            };
        }
        let stream = target.tls.handshake(host, stream).await.map_err(WireError::Handshake)?;
        let certificates = stream.get_ref().1.peer_certificates();
        let end_point = certificates.and_then(|all| certificate::server_end_point(all.first()?));
        Ok(Self { bytes: Box::new(stream), is_encrypted: true, end_point, awaited: &[] })
    }
}

/// The state of a listening socket in `/proc/self/net/tcp`.
const LISTENING: &str = "0A";

/// The error if the server does not belong to [`ConnectionTarget::owner`].
fn not_the_owners(place: impl Display) -> WireError {
    broken(format!(
        "no server of this agent's user listens at {place}; `ss -lp` shows whether another program does: end that, and \
         restart PostgreSQL"
    ))
}

/// Whether this user listens at the other end of a connection on this host. `true` if the kernel's table lacks the
/// connection: some sandboxes hide their sockets.
fn is_to_server_of(stream: &TcpStream, user: u32) -> bool {
    let (Ok(client), Ok(server)) = (stream.local_addr(), stream.peer_addr()) else { return false };
    let name = if server.is_ipv4() { "tcp" } else { "tcp6" };
    let Ok(table) = File::open(Path::new("/proc/self/net").join(name)) else { return true };
    let (client, server, user) = (kernel_address(client), kernel_address(server), user.to_string());
    let on_all_addresses = format!("{}:{}", "0".repeat(server.len() - 5), &server[server.len() - 4..]);
    let mut is_complete = false;
    for line in BufReader::new(table).lines().map_while(Result::ok) {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, local, _, state, _, _, _, owner, ..] = fields[..] else { continue };
        // Listening sockets come first. The rest of the table may be long, and reading it would block this thread.
        if state == LISTENING && owner == user && (local == server || local == on_all_addresses) {
            return true;
        }
        is_complete |= local == client;
    }
    !is_complete
}

/// An address as the kernel prints it: four bytes as one number in the byte order of the machine, and the port.
fn kernel_address(address: SocketAddr) -> String {
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words = octets.as_chunks::<4>().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    format!("{}:{:04X}", words.collect::<String>(), address.port())
}

/// Sets keepalive options, so that the kernel closes the connection if the server disappears.
fn set_keepalive(stream: &TcpStream, limits: Keepalive) -> io::Result<()> {
    let socket = SockRef::from(stream);
    let probes = TcpKeepalive::new().with_time(limits.idle).with_interval(limits.interval).with_retries(limits.probes);
    socket.set_tcp_keepalive(&probes)?;
    socket.set_tcp_user_timeout(Some(limits.user_timeout))
}

/// Asks the server for TLS. Reads only the one byte of the response: plain text that follows it must not be treated as
/// encrypted data.
async fn agrees_to_tls(stream: &mut TcpStream) -> io::Result<bool> {
    let mut out = BytesMut::new();
    frontend::ssl_request(&mut out);
    stream.write_all(&out).await?;
    match stream.read_u8().await? {
        b'S' => Ok(true),
        b'N' => Ok(false),
        other => {
            let text = format!("received invalid response to SSL negotiation: {}", char::from(other).escape_default());
            Err(io::Error::other(text))
        }
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.bytes).poll_read(cx, buf))?;
        Poll::Ready(self.check_request(&buf.filled()[before..]))
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.bytes).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.bytes).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.bytes).poll_shutdown(cx)
    }
}

impl TlsStream for ServerStream {
    fn channel_binding(&self) -> ChannelBinding {
        self.end_point.clone().map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// Tells the ordinary client library that TLS has been negotiated already.
pub(crate) struct NegotiatedTls;

impl TlsConnect<ServerStream> for NegotiatedTls {
    type Stream = ServerStream;
    type Error = Infallible;
    type Future = Ready<Result<ServerStream, Infallible>>;

    fn connect(self, stream: ServerStream) -> Self::Future {
        std::future::ready(Ok(stream))
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, UnixListener};

    use super::*;

    #[tokio::test]
    async fn a_server_of_another_user_is_not_taken_for_the_own_one() {
        let directory = tempfile::tempdir().unwrap();
        let _on_socket = UnixListener::bind(directory.path().join(".s.PGSQL.5432")).unwrap();
        let mut servers = vec![(directory.path().to_str().unwrap(), 5432)];
        let mut listeners = Vec::new();
        for (listen, host) in [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "localhost"), ("::1", "::1")] {
            // Some machines have no IPv6.
            let Ok(listener) = TcpListener::bind((listen, 0)).await else { continue };
            servers.push((host, listener.local_addr().unwrap().port()));
            listeners.push(listener);
        }
        let own = nix::unistd::geteuid().as_raw();
        for (host, port) in servers {
            for (owner, is_accepted) in [(None, true), (Some(own), true), (Some(own + 1), false)] {
                let target = ConnectionTarget { port, owner, ..ConnectionTarget::default() };
                let opened = ServerStream::open(host, &target, Transport::Plain).await;
                assert_eq!(opened.is_ok(), is_accepted, "{host} {owner:?}");
            }
        }
    }
}
