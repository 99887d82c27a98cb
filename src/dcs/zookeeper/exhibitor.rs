//! Finds the ZooKeeper servers with Exhibitor, which supervises them.

use std::error::Error;
use std::time::Duration;

use futures::future::select_ok;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use crate::keyed::KeyStoreError;
use pgherd_config::ExhibitorConfig;
use pgherd_io::tls::{self, Trust};

/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_millis(3100);

/// The maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 1 << 16;

/// Requests the list of servers periodically, in the calls that need it.
pub(super) struct Exhibitor {
    config: ExhibitorConfig,
    /// The last response, and when it was requested.
    known: Mutex<Option<(Instant, Vec<String>)>>,
}

/// The response of Exhibitor.
#[derive(Deserialize)]
struct ExhibitorResponse {
    servers: Vec<String>,
    port: u16,
}

impl Exhibitor {
    pub(super) fn new(config: ExhibitorConfig) -> Self {
        Self { config, known: Mutex::default() }
    }

    /// Returns `host:port` of each server. If no Exhibitor responds, the last list is used.
    pub(super) async fn servers(&self) -> Result<Vec<String>, KeyStoreError> {
        let known = self.known.lock().clone();
        let interval = Duration::from_secs(self.config.poll_interval);
        let old = match known {
            Some((at, servers)) if at.elapsed() < interval => return Ok(servers),
            known => known.map(|(_, servers)| servers),
        };
        let begin = Instant::now();
        if let Some(old) = &old {
            // A caller may give up before an Exhibitor has responded. The next one must not wait for it again.
            *self.known.lock() = Some((begin, old.clone()));
        }
        let asked = self.config.hosts.iter().map(|host| Box::pin(request_servers(host, self.config.port)));
        let servers = match (select_ok(asked).await, old) {
            (Ok((servers, _)), _) => servers,
            (Err(error), Some(old)) => {
                tracing::warn!(error, "no Exhibitor responds; the last known ZooKeeper servers are used");
                old
            }
            (Err(error), None) => return Err(KeyStoreError::NoResponse(error.into())),
        };
        *self.known.lock() = Some((begin, servers.clone()));
        Ok(servers)
    }
}

async fn request_servers(host: &str, port: u16) -> Result<Vec<String>, String> {
    let url = format!("http://{host}:{port}/exhibitor/v1/cluster/list");
    let answer = fetch(&url).await.map_err(|error| format!("Exhibitor at {url}: {error}"))?;
    let list: ExhibitorResponse =
        serde_json::from_slice(&answer).map_err(|error| format!("Exhibitor at {url}: {error}"))?;
    if list.servers.is_empty() {
        return Err(format!("Exhibitor at {url} knows no server"));
    }
    Ok(list.servers.iter().map(|server| format!("{server}:{}", list.port)).collect())
}

/// Exhibitor supports only plain HTTP, so there is no certificate to check.
async fn fetch(url: &str) -> Result<Vec<u8>, Box<dyn Error + Send + Sync>> {
    let client = reqwest::Client::builder().tls_backend_preconfigured(tls::client_config(Trust::Insecure, None)?);
    let client = client.redirect(reqwest::redirect::Policy::none()).no_proxy().timeout(TIMEOUT).build()?;
    let mut answer = client.get(url).header("Accept", "application/json").send().await?.error_for_status()?;
    let mut text = Vec::new();
    while let Some(chunk) = answer.chunk().await? {
        text.extend_from_slice(&chunk);
        if text.len() > MAX_RESPONSE_BYTES {
            return Err("the answer is too long".into());
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::net::TcpListener;
    use tokio::time::{advance, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_one_call_waits_for_an_exhibitor_that_does_not_respond() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = silent.local_addr().unwrap().port();
        let exhibitor = Exhibitor::new(ExhibitorConfig { hosts: vec!["127.0.0.1".into()], port, poll_interval: 300 });
        *exhibitor.known.lock() = Some((Instant::now(), vec!["a:2181".to_owned()]));
        advance(Duration::from_secs(301)).await;
        assert!(timeout(TIMEOUT / 2, exhibitor.servers()).await.is_err(), "it has responded");
        assert_eq!(exhibitor.servers().now_or_never().unwrap().unwrap(), ["a:2181"]);
    }
}
