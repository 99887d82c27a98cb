//! Answers `/liveness` in place of the agent while a machine waits. Otherwise the platform would replace it, and each
//! successor would begin to wait anew.

use std::net::{IpAddr, TcpListener};
use std::time::Duration;

use futures::StreamExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;

use crate::setup::host::listen_address;
use pgherd_io::spawn;
use pgherd_io::tls::authority::SigningAuthority;
use pgherd_io::tls::{self, ClientAuth, Identity};

/// How many connections are served at once, and for how long each.
const CONNECTIONS: usize = 32;
const LIMIT: Duration = Duration::from_secs(2);

/// How much of a request is read, in bytes.
const MAX_REQUEST: u64 = 8 << 10;

/// The server.
pub(super) struct StandIn(AbortOnDropHandle<()>);

impl StandIn {
    /// It has a certificate of its own: health checks verify none. `None`: the port is taken.
    pub(super) fn open(name: &str, address: IpAddr, port: u16) -> Option<Self> {
        let listener = TcpListener::bind((listen_address(address), port)).ok()?;
        listener.set_nonblocking(true).ok()?;
        let connections = TcpListenerStream::new(tokio::net::TcpListener::from_std(listener).ok()?);
        let own = SigningAuthority::new(name).ok()?.for_host(name, address).ok()?;
        let file = tempfile::NamedTempFile::new().ok()?;
        std::fs::write(file.path(), own.certificate + &own.key).ok()?;
        let identity = Identity { cert: file.path().to_str()?, key: None, password: None };
        let acceptor = TlsAcceptor::from(tls::server_config(identity, ClientAuth::None, None).ok()?.config);
        let serve = move |stream: std::io::Result<TcpStream>| {
            let acceptor = acceptor.clone();
            async move {
                match stream {
                    Ok(stream) => drop(timeout(LIMIT, answer(&acceptor, stream)).await),
                    Err(_) => sleep(LIMIT).await,
                }
            }
        };
        Some(Self(AbortOnDropHandle::new(spawn::task(connections.for_each_concurrent(CONNECTIONS, serve)))))
    }

    /// Returns when the port is free.
    pub(super) async fn close(self) {
        self.0.abort();
        let _ = self.0.await;
    }
}

async fn answer(acceptor: &TlsAcceptor, stream: TcpStream) -> std::io::Result<()> {
    let mut stream = acceptor.accept(stream).await?;
    let mut lines = BufReader::new((&mut stream).take(MAX_REQUEST)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}
    let path = request.split([' ', '?']).nth(1);
    let status = if path == Some("/liveness") { "200 OK" } else { "503 Service Unavailable" };
    stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").as_bytes()).await?;
    stream.shutdown().await
}
