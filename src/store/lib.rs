//! The embedded store: a single process that implements the part of etcd's v3 gRPC API that pgherd uses.
//!
//! With it, a cluster can be tried without etcd; agents connect to it through the same backend as to etcd. A single
//! process is a single point of failure, so use etcd in production.
//!
//! ```text
//! access    TLS, a user with a password                         (before every call)
//! service   gRPC requests and responses, without state          (tonic's tasks)
//! owner     applies commands in order, commits, responds        (one task)
//! state     keys, leases, recent history: pure, synchronous
//! disk      one redb file with the persistent data              (blocking calls of the owner)
//! watchers  sends events to clients through bounded queues      (called by the owner)
//! ```
//!
//! Guarantees:
//!
//! * The store responds to a write only after fsync. Commands that arrive during an fsync share the next one.
//! * Reads are answered in order with the writes, so that a client never sees data that a crash could undo.
//! * When a write cannot be made durable, the store stops: memory would be ahead of the disk, and the result of the
//!   write would be unknown.
//! * Leases survive a restart and start again with their full TTL, as after a change of leader in etcd. A restart of
//!   the store ends no lock.
//! * The process that confirms the renewal of a lease also measures its time. The lock on the directory prevents that a
//!   second process takes over in between.
//! * The history (old revisions, events for watches that resume) is only in memory. After a restart, all earlier
//!   revisions count as compacted.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::JoinError;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::ServerTlsConfig;
use tonic::transport::server::TcpIncoming;

use access::StoreAccess;
use disk::Disk;
use owner::Owner;
use state::StoreState;

use pgherd_io::spawn;

pub mod access;
mod disk;
mod owner;
mod refusal;
mod service;
mod state;
mod watchers;

/// Maximum size of a message in either direction.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// How long open calls may take to end after the signal to stop.
const DRAIN_LIMIT: Duration = Duration::from_secs(5);

/// Why the store did not start, or why it stopped.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The directory, or a file in it, cannot be created, read or written.
    #[error("cannot use {path} for the store")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// Another process uses the directory.
    #[error(
        "the store in {dir} is in use by {holder}; stop the `pgherd dcs` that already runs on this directory, or \
         choose another --data-dir"
    )]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// The other process, for people.
        holder: String,
    },
    /// The directory contains other files.
    #[error("{dir} contains {entry}, but no store; choose an empty or a new directory as --data-dir")]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// The first unknown entry in the directory.
        entry: String,
    },
    /// The file of the store is damaged or has an unknown format.
    #[error(
        "the store's file {path} is damaged or was not written by this program; restore it from a copy, or move it \
         away to start with an empty store"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A commit failed. Writes without a response may or may not be there after a restart.
    #[error("cannot write to {path}, the store stops; free space or repair the disk, then start it again")]
    Write {
        /// The file.
        path: PathBuf,
        /// The error of the database library.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The network server failed.
    #[error("cannot serve on {address}")]
    Serve {
        /// The address on which it listened.
        address: SocketAddr,
        /// The error of the server.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Signals for an orderly shutdown.
#[derive(Clone, Debug, Default)]
struct StopSignals {
    /// End all streams and accept no new calls.
    drain: CancellationToken,
    /// The owner executes the remaining commands and ends.
    halt: CancellationToken,
}

/// Serves the store in `data_dir` on `listener` until `shutdown` completes. Creates the directory if it is missing, and
/// locks it.
///
/// # Errors
///
/// Fails when the directory or the listener cannot be used, and stops when a commit or the network server fails.
pub async fn serve(
    listener: TcpListener,
    data_dir: &Path,
    access: StoreAccess,
    shutdown: impl Future<Output = ()>,
) -> Result<(), StoreError> {
    let address = listener.local_addr().map_err(|source| StoreError::Io { path: data_dir.into(), source })?;
    let failed = |source: tonic::transport::Error| StoreError::Serve { address, source: Box::new(source) };
    let stop = StopSignals::default();
    let mut builder = service::builder();
    if let Some(identity) = &access.identity {
        builder = builder.tls_config(ServerTlsConfig::new().identity(identity.clone())).map_err(failed)?;
    }
    let (disk, state) = open(data_dir).await?;
    tracing::info!(listen = %address, data_dir = %data_dir.display(), revision = state.revision(),
        keys = state.key_count(), leases = state.lease_count(), "store ready");

    let _stop_if_dropped = stop.clone().halt.drop_guard();
    let file = disk.file().to_path_buf();
    let (owner, handle) = Owner::new(state, disk);
    let mut owner = spawn::task(owner.run(stop.clone()));
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let scheme = if access.identity.is_some() { "https" } else { "http" };
    let info = service::ServerInfo { scheme, address, file };
    let routes = service::routes(handle, stop.drain.clone(), info, access.login)
        .map_err(|source| StoreError::Io { path: "/dev/urandom".into(), source })?;
    let server =
        builder.add_routes(routes).serve_with_incoming_shutdown(incoming, stop.drain.clone().cancelled_owned());
    let mut server = pin!(server);

    tokio::select! {
        biased;
        () = shutdown => tracing::info!("store stopping"),
        end = &mut owner => return owner_result(end),
        end = &mut server => {
            end.map_err(failed)?;
        }
    }
    stop.drain.cancel();
    if timeout(DRAIN_LIMIT, &mut server).await.is_err() {
        tracing::warn!("some clients did not end their calls in time; stopping anyway");
    }
    stop.halt.cancel();
    owner_result(owner.await)
}

async fn open(data_dir: &Path) -> Result<(Disk, StoreState), StoreError> {
    let dir = data_dir.to_path_buf();
    let now = Instant::now();
    let opened = spawn::blocking(move || {
        let (disk, contents) = Disk::open(&dir)?;
        let path = disk.file().to_path_buf();
        let state =
            StoreState::restore(contents, now).map_err(|what| StoreError::Damaged { path, source: what.into() })?;
        Ok((disk, state))
    });
    // redb may panic on some kinds of damage.
    let damaged = |source| StoreError::Damaged { path: disk::file_in(data_dir), source: Box::new(source) };
    opened.await.map_err(damaged)?
}

fn owner_result(end: Result<Result<(), StoreError>, JoinError>) -> Result<(), StoreError> {
    match end {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic.into_panic()),
    }
}
