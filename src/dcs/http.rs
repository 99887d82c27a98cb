//! The HTTP client for stores with a JSON API: Consul, and etcd with its v2 API.

use std::time::Duration;

use reqwest::Response;
use reqwest::redirect::Policy;
use rustls::ClientConfig;
use serde::de::DeserializeOwned;

use super::keyed::KeyStoreError;

/// An idle connection is probed after this time, then three times within the same time again, and closed if there is no
/// response.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// The maximum size of a response. A value has at most one MiB, and a cluster has a few dozen of them.
pub(super) const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The maximum number of characters of a response in a message.
const MAX_EXCERPT: usize = 300;

/// Creates a client. It sends requests only to the configured servers: it follows no redirect, and ignores the proxies
/// in the environment.
pub(super) fn client(tls: ClientConfig, connect_timeout: Duration) -> reqwest::Result<reqwest::Client> {
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .user_agent(concat!("pgherd/", env!("CARGO_PKG_VERSION")))
        .redirect(Policy::none())
        .no_proxy()
        .connect_timeout(connect_timeout)
        .tcp_keepalive(KEEPALIVE)
        .tcp_keepalive_interval(KEEPALIVE / 3)
        .tcp_keepalive_retries(3)
        .build()
}

/// Reads the body of a response, up to its maximum size.
pub(super) async fn read_body(mut response: Response) -> Result<Vec<u8>, KeyStoreError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| KeyStoreError::NoResponse(Box::new(error)))? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            let text = format!("the answer is longer than {MAX_RESPONSE_BYTES} bytes");
            return Err(KeyStoreError::NoResponse(text.into()));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Parses the JSON document in a body. Anything else does not come from the store, but for example from a proxy.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, KeyStoreError> {
    serde_json::from_slice(body).map_err(|error| {
        KeyStoreError::NoResponse(format!("the answer is not that of the store ({error}): {}", excerpt(body)).into())
    })
}

/// The beginning of a body, for messages.
pub(super) fn excerpt(body: &[u8]) -> String {
    String::from_utf8_lossy(body.get(..4 * MAX_EXCERPT).unwrap_or(body)).trim().chars().take(MAX_EXCERPT).collect()
}
