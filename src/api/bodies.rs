//! Buffers for request bodies and large responses, with a limit on their total size.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body as Incoming;
use futures::StreamExt;
use hyper::body::Bytes;
use hyper::header::CONTENT_LENGTH;
use hyper::{HeaderMap, StatusCode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::permissions::Route;
use super::request::RequestBody;
use super::wire::ApiResponse;
use pgherd_cluster::guards::MAX_CONFIG_BYTES;

/// A body up to this size does not count towards the limit, so that requests from members are always read.
const SMALL_BODY: usize = 4 << 10;

/// A response up to this size does not count towards the limit. Health checks and status documents are much smaller.
const SMALL_RESPONSE: usize = 16 << 10;

/// Limits for bodies. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub struct BodyLimits {
    /// Time limit for receiving a body.
    pub time: Duration,
    /// Maximum size of a body.
    pub length: usize,
    /// Maximum size of a document for `/config`, which is also etcd's limit for a value.
    pub document: usize,
    /// Maximum total size of all request bodies that are not small, and separately of all large responses.
    pub memory: usize,
}

impl Default for BodyLimits {
    fn default() -> Self {
        Self { time: Duration::from_secs(10), length: 64 << 10, document: MAX_CONFIG_BYTES, memory: 2 << 20 }
    }
}

/// Reads request bodies and buffers large responses, for one server.
#[derive(Clone, Debug)]
pub(super) struct BodyBuffers {
    limits: BodyLimits,
    /// One permit per byte of request bodies.
    memory: Arc<Semaphore>,
    /// One permit per byte of responses. Separate, so that clients that do not read their responses cannot block
    /// requests.
    answers: Arc<Semaphore>,
}

/// The text of a large response. Its permits are released when the client has received it or has disconnected.
struct BufferedText {
    text: String,
    _memory: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for BufferedText {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

/// Permits for a request body, released when dropped.
pub(super) type BodyPermits = Option<OwnedSemaphorePermit>;

impl BodyBuffers {
    pub(super) fn new(limits: BodyLimits) -> Self {
        let memory = || Arc::new(Semaphore::new(limits.memory));
        Self { limits, memory: memory(), answers: memory() }
    }

    /// Returns the number of permits for this size. A text that exceeds the whole limit needs all permits.
    fn permits(&self, length: usize) -> u32 {
        u32::try_from(length.min(self.limits.memory)).unwrap_or(u32::MAX)
    }

    /// Buffers a response. Returns an error response if the limit is reached by clients that do not read theirs.
    pub(super) fn buffer_response(&self, text: String) -> Result<Bytes, ApiResponse> {
        if text.len() <= SMALL_RESPONSE {
            return Ok(text.into());
        }
        match Arc::clone(&self.answers).try_acquire_many_owned(self.permits(text.len())) {
            Ok(memory) => Ok(Bytes::from_owner(BufferedText { text, _memory: memory })),
            Err(_) => Err(ApiResponse::error_page(StatusCode::SERVICE_UNAVAILABLE)),
        }
    }

    /// Reads the body of an authorised request. The second value holds its permits.
    pub(super) async fn read(
        &self,
        route: Route,
        headers: &HeaderMap,
        body: Incoming,
        time_limit: Duration,
    ) -> Result<(RequestBody, BodyPermits), ApiResponse> {
        let Some(announced) = headers.get(CONTENT_LENGTH).filter(|_| route.changes_something()) else {
            return Ok((RequestBody(None), None));
        };
        let announced = announced.to_str().ok().and_then(|text| text.trim().parse::<usize>().ok());
        let longest = if route.endpoint.takes_document() { self.limits.document } else { self.limits.length };
        match announced {
            None => Err(ApiResponse::error_page(StatusCode::BAD_REQUEST)),
            Some(length) if length > longest => Err(ApiResponse::error_page(StatusCode::PAYLOAD_TOO_LARGE)),
            Some(_) if route.endpoint.ignores_body() => Ok((RequestBody(None), None)),
            Some(length) => match tokio::time::timeout(time_limit, self.collect(body, length)).await {
                Ok(read) => read,
                Err(_) => Err(ApiResponse::error_page(StatusCode::REQUEST_TIMEOUT)),
            },
        }
    }

    /// Reads a body. Before a large one it waits for enough permits; until then the data stay in the socket's buffer.
    async fn collect(&self, body: Incoming, length: usize) -> Result<(RequestBody, BodyPermits), ApiResponse> {
        let (mut bytes, mut memory) = (Vec::with_capacity(length.min(SMALL_BODY)), None);
        let mut chunks = body.into_data_stream();
        while let Some(chunk) = chunks.next().await {
            // The client has disconnected.
            let chunk = chunk.map_err(|_| ApiResponse::error_page(StatusCode::BAD_REQUEST))?;
            if memory.is_none() && bytes.len() + chunk.len() > SMALL_BODY {
                memory = Arc::clone(&self.memory).acquire_many_owned(self.permits(length)).await.ok();
                bytes.reserve_exact(length.saturating_sub(bytes.len()));
            }
            // Copy the chunk: it refers to the connection's whole buffer.
            bytes.extend_from_slice(&chunk);
        }
        Ok((RequestBody(Some(bytes.into())), memory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_that_clients_do_not_read_are_limited() {
        let bodies = BodyBuffers::new(BodyLimits { memory: 100_000, ..BodyLimits::default() });
        let taken = [60_000, 30_000].map(|length| bodies.buffer_response("x".repeat(length)).unwrap());
        assert_eq!(taken[0].len(), 60_000);
        assert!(bodies.buffer_response("x".repeat(SMALL_RESPONSE + 1)).is_err());
        assert!(bodies.buffer_response("x".repeat(SMALL_RESPONSE)).is_ok(), "a small response always fits");
        let part = taken[0].slice(..10);
        drop(taken);
        assert!(bodies.buffer_response("x".repeat(60_000)).is_err(), "a part of the response is still being sent");
        drop(part);
        assert!(bodies.buffer_response("x".repeat(1 << 20)).is_ok(), "a response above the limit is sent alone");
    }
}
