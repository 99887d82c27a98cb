//! Runs the client of the library only during calls.
//!
//! By itself the client sends pings, resumes its session after a lost connection, and sends queued requests, even after
//! the caller has given up. This is unsafe for a lock. So each client has its own [`ClientRuntime`], which runs only
//! during a call: between two calls the client sends nothing, and dropping the runtime ends all its tasks. If the
//! library panics because of an invalid response, the call returns an error.

use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::{Dispatch, dispatcher};
use zookeeper_client::Error;

use crate::keyed::KeyStoreError;

/// The runtime for the tasks of one client.
pub(super) struct ClientRuntime(Option<Runtime>);

impl ClientRuntime {
    pub(super) fn new() -> Result<Self, KeyStoreError> {
        let runtime = Builder::new_current_thread().enable_time().build();
        runtime.map(|runtime| Self(Some(runtime))).map_err(|error| KeyStoreError::NoResponse(error.into()))
    }
}

impl Drop for ClientRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // This does not block. Any other way to stop the runtime would block the caller's thread.
            runtime.shutdown_background();
        }
    }
}

/// Runs requests until they are answered, the time limit is reached, or the caller has given up. If the requests fail,
/// the runtime is dropped with all its tasks.
pub(super) async fn run<T: Send + 'static>(
    client_runtime: ClientRuntime,
    limit: Duration,
    requests: impl AsyncFnOnce() -> Result<T, KeyStoreError> + Send + 'static,
) -> Result<(ClientRuntime, T), KeyStoreError> {
    let (_caller, caller_is_gone) = oneshot::channel::<()>();
    let thread = tokio::task::spawn_blocking(move || {
        let given_up = || KeyStoreError::NoResponse(format!("no answer within {limit:?}").into());
        let Some(runtime) = &client_runtime.0 else { return Err(given_up()) };
        let requests = async {
            tokio::select! {
                biased;
                _ = caller_is_gone => Err(given_up()),
                answer = timeout(limit, requests()) => answer.unwrap_or_else(|_| Err(given_up())),
            }
        };
        // Suppresses the library's log messages about connections, because every call opens one.
        let answer = dispatcher::with_default(&Dispatch::none(), || runtime.block_on(requests));
        answer.map(|answer| (client_runtime, answer))
    });
    thread.await.unwrap_or_else(|error| Err(KeyStoreError::NoResponse(error.into())))
}

impl From<Error> for KeyStoreError {
    fn from(error: Error) -> Self {
        let kind = match error {
            Error::NoAuth | Error::AuthFailed => Self::Denied,
            Error::BadArguments(_)
            | Error::BadVersion
            | Error::InvalidAcl
            | Error::MarshallingError
            | Error::NoChildrenForEphemerals
            | Error::NoNode
            | Error::NodeExists
            | Error::NotEmpty
            | Error::QuotaExceeded
            | Error::Unimplemented
            | Error::UnexpectedErrorCode(_) => Self::Refused,
            // The library may add further errors. After an unknown one, a write may have been applied or not.
            _ => Self::NoResponse,
        };
        kind(error.into())
    }
}
