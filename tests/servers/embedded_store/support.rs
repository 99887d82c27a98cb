//! Embedded stores, inside the test process and as the compiled program, and clients for them.

use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use etcd_client::Client;
use pgherd::store::access::StoreAccess;
use pgherd::store::{self, StoreError};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::support::wait::Wait;

/// Limit of every wait.
pub(crate) const LIMIT: Duration = Duration::from_secs(20);

/// Waits for a future. Panics after [`LIMIT`].
pub(crate) async fn within<T>(future: impl Future<Output = T>) -> T {
    timeout(LIMIT, future).await.expect("took too long")
}

/// Connects a client and waits until the store responds.
pub(crate) async fn connect(address: SocketAddr) -> Client {
    let mut wait = Wait::at_most(LIMIT);
    loop {
        if let Ok(mut client) = Client::connect([address.to_string()], None).await
            && client.get("ready?", None).await.is_ok()
        {
            return client;
        }
        assert!(wait.pause().await, "no response from {address}");
    }
}

/// A store that runs in the test process.
pub(crate) struct InProcessStore {
    pub(crate) address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    served: JoinHandle<Result<(), StoreError>>,
}

impl InProcessStore {
    pub(crate) async fn start(dir: &Path) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let dir = dir.to_path_buf();
        let served = tokio::spawn(async move {
            let stopped = async {
                let _ = stopped.await;
            };
            store::serve(listener, &dir, StoreAccess::default(), stopped).await
        });
        Self { address, stop: Some(stop), served }
    }

    pub(crate) async fn client(&self) -> Client {
        connect(self.address).await
    }

    /// Stops the store and waits for its end.
    pub(crate) async fn stop(mut self) -> Result<(), StoreError> {
        drop(self.stop.take());
        within(self.served).await.unwrap()
    }
}

/// `pgherd dcs` as a process. Dropping this kills it.
pub(crate) struct StoreProcess {
    pub(crate) child: Child,
    pub(crate) address: SocketAddr,
}

impl StoreProcess {
    /// Starts the store.
    pub(crate) fn store(dir: &Path, port: u16) -> Self {
        Self::store_with(dir, port, &[])
    }

    /// Like [`StoreProcess::store`], with additional options.
    pub(crate) fn store_with(dir: &Path, port: u16, options: &[String]) -> Self {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let child = Command::new(env!("CARGO_BIN_EXE_pgherd"))
            .args(["dcs", "--listen", &address.to_string(), "--data-dir"])
            .arg(dir)
            .args(options)
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self { child, address }
    }

    /// Kills the process with SIGKILL and waits for its end.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for StoreProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
