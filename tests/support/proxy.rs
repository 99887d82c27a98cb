//! A TCP proxy that can interrupt its connections in several ways.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Forwards everything.
    Open,
    /// Forwards requests and drops responses.
    DropResponses,
    /// Forwards nothing in either direction, not even the end of a connection. Both ends of existing and new
    /// connections stay open, and remain unusable when the proxy forwards again.
    Blackhole,
    /// Closes all connections, new ones immediately.
    Closed,
    /// Closes all connections, and answers every request on new ones with this text.
    Answer(&'static str),
}

pub(crate) struct Proxy {
    address: SocketAddr,
    mode: Arc<watch::Sender<Mode>>,
    target: Arc<Mutex<String>>,
    acceptor: AbortHandle,
}

impl Proxy {
    pub(crate) async fn new(target: String) -> Self {
        Self::at("127.0.0.1:0", target).await
    }

    /// A proxy that listens on this address.
    pub(crate) async fn at(address: &str, target: String) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mode = Arc::new(watch::Sender::new(Mode::Open));
        let target = Arc::new(Mutex::new(target));
        let acceptor = tokio::spawn(accept(listener, target.clone(), mode.clone())).abort_handle();
        Self { address, mode, target, acceptor }
    }

    pub(crate) fn address(&self) -> String {
        self.address.to_string()
    }

    pub(crate) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// Leads new connections to another server.
    pub(crate) fn redirect(&self, target: String) {
        *self.target.lock() = target;
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

async fn accept(listener: TcpListener, target: Arc<Mutex<String>>, mode: Arc<watch::Sender<Mode>>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let (target, mode) = (target.lock().clone(), mode.subscribe());
        connections.spawn(async move {
            let now = *mode.borrow();
            if let Mode::Answer(text) = now {
                let mut mode = mode;
                tokio::select! {
                    _ = mode.changed() => {}
                    () = answer(client, text) => {}
                }
                return;
            }
            let Ok(Ok(server)) = tokio::time::timeout(Duration::from_secs(5), TcpStream::connect(target)).await else {
                return;
            };
            let (mut client, mut server) = (client, server);
            let (from_client, to_client) = client.split();
            let (from_server, to_server) = server.split();
            let (mut closed, mut silent) = (mode.clone(), mode.clone());
            tokio::select! {
                biased;
                Ok(_) = silent.wait_for(|mode| *mode == Mode::Blackhole) => {}
                _ = closed.wait_for(|mode| matches!(mode, Mode::Closed | Mode::Answer(_))) => return,
                () = carry(from_client, to_server, None) => return,
                () = carry(from_server, to_client, Some(mode)) => return,
            }
            std::future::pending::<()>().await;
        });
    }
}

async fn answer(mut client: TcpStream, text: &str) {
    let mut request = vec![0; 1 << 16];
    while let Ok(1..) = client.read(&mut request).await {
        if client.write_all(text.as_bytes()).await.is_err() {
            return;
        }
    }
}

async fn carry(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, mode: Option<watch::Receiver<Mode>>) {
    let mut buffer = vec![0; 1 << 16];
    // A connection that has lost data drops everything from then on, because the rest would be invalid.
    let mut is_mute = false;
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        is_mute |= mode.as_ref().is_some_and(|mode| *mode.borrow() == Mode::DropResponses);
        if !is_mute && to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}

/// Starts a proxy that forwards everything and counts HTTP requests.
pub(crate) async fn counting(target: String) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = TcpStream::connect(&target).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
            let count = Arc::clone(&counted);
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                    let requests = String::from_utf8_lossy(&buffer[..length]).matches(" HTTP/1.1\r\n").count();
                    count.fetch_add(requests, Ordering::Relaxed);
                    to_server.write_all(&buffer[..length]).await.unwrap();
                }
            });
        }
    });
    (address, count)
}
