//! Runs the REST server, and applies changed settings, certificates and addresses after a reload.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use pgherd_api as api;
use pgherd_config::RestApiConfig;
use pgherd_io::spawn;

use super::rest_backend::AgentNode;
use crate::config::configuration::ConfigFiles;
use crate::cycle::task::{chain, field};

/// How long to retry listening on the new address: the old socket may still occupy it.
const REBIND_LIMIT: Duration = Duration::from_secs(3);

/// Pause between two attempts to listen.
const REBIND_PAUSE: Duration = Duration::from_millis(50);

/// Serves until `shutdown`. Returns an error if the address or the certificate cannot be used at the start.
pub(crate) async fn serve(
    files: Arc<ConfigFiles>,
    node: Arc<AgentNode>,
    shutdown: CancellationToken,
) -> Result<JoinHandle<()>, String> {
    let local = files.local();
    let listen = local.restapi.listen.clone();
    let located = |key: &str, message: String| files.origins().locate(key, &message);
    let listener = api::bind(&local.restapi)
        .await
        .map_err(|error| located("restapi.listen", format!("restapi.listen: {error}; choose another address")))?;
    let settings = api::RestSettings::load(&local.restapi).await;
    let settings = settings.map_err(|error| located("restapi.certfile", format!("restapi: {}", chain(&error))))?;
    let (sender, receiver) = watch::channel(Arc::new(settings));
    let mut rest = Rest { node, receiver, listen, servers: JoinSet::new(), stop: shutdown.child_token() };
    rest.start(listener);
    let mut changes = files.subscribe();
    Ok(spawn::task(async move {
        loop {
            tokio::select! {
                () = shutdown.cancelled() => break,
                changed = changes.changed() => if changed.is_err() { break },
            }
            let config = changes.borrow_and_update().restapi.clone();
            let loaded = tokio::select! {
                () = shutdown.cancelled() => break,
                loaded = api::RestSettings::load(&config) => loaded,
            };
            match loaded {
                Ok(settings) => {
                    let keeps_old = files.keeps_old_password("restapi.authentication.password");
                    let settings = if keeps_old { settings.with_old_credentials(&sender.borrow()) } else { settings };
                    sender.send_replace(Arc::new(settings));
                }
                Err(error) => {
                    error!(error = field(&error), "restapi: the old settings stay in force");
                    continue;
                }
            }
            if config.listen != rest.listen {
                rest.move_to(&config, &shutdown).await;
            }
        }
        rest.stop.cancel();
        while rest.servers.join_next().await.is_some() {}
    }))
}

struct Rest {
    node: Arc<AgentNode>,
    receiver: watch::Receiver<Arc<api::RestSettings>>,
    listen: String,
    servers: JoinSet<()>,
    /// Stops the server at the current address.
    stop: CancellationToken,
}

impl Rest {
    fn start(&mut self, listener: TcpListener) {
        let node = Arc::clone(&self.node) as Arc<dyn api::RestBackend>;
        let server = api::RestServer::new(node, self.receiver.clone());
        self.servers.spawn(server.run(listener, self.stop.clone()));
    }

    /// Moves the server to another address. If it cannot listen there, it returns to the old one.
    async fn move_to(&mut self, config: &RestApiConfig, shutdown: &CancellationToken) {
        let first = api::bind(config).await;
        self.stop.cancel();
        self.stop = shutdown.child_token();
        let old = RestApiConfig { listen: self.listen.clone(), ..config.clone() };
        let moved = match first {
            Ok(listener) => Ok(listener),
            // The old socket may overlap with the new address: retry now that it is closed.
            Err(_) => bind_again(config).await,
        };
        match moved {
            Ok(listener) => {
                info!("the REST interface listens on {} instead of {}", config.listen, self.listen);
                self.listen.clone_from(&config.listen);
                self.start(listener);
            }
            Err(error) => {
                error!(error = field(&error), "restapi.listen: {} stays in use", self.listen);
                match bind_again(&old).await {
                    Ok(listener) => self.start(listener),
                    Err(error) => error!(error = field(&error), "restapi.listen: correct the address and reload"),
                }
            }
        }
    }
}

async fn bind_again(config: &RestApiConfig) -> std::io::Result<TcpListener> {
    let deadline = Instant::now() + REBIND_LIMIT;
    loop {
        match api::bind(config).await {
            Ok(listener) => return Ok(listener),
            Err(error) if Instant::now() >= deadline => return Err(error),
            Err(_) => tokio::time::sleep(REBIND_PAUSE).await,
        }
    }
}
