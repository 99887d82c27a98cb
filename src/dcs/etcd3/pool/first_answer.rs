//! Finds a server that answers when the host of another one may be lost, faster than by time limits.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_ok;
use tokio::time::{Instant, sleep};

use super::Pool;
use crate::etcd3::connection::EtcdError;
use crate::etcd3::request::GrpcRequest;

/// The current server gets a request this much earlier than the others, so that it stays in use if it works.
const HEAD_START: Duration = Duration::from_millis(50);

/// A command waits this long for its first server before it tries the others, too.
const FIRST_CONNECTION: Duration = Duration::from_millis(300);

impl Pool {
    /// Returns when another server has become the current one, because no connection has been made in time.
    pub(super) async fn another_connects(&self, until: Instant) {
        sleep(FIRST_CONNECTION).await;
        let connect = |url: String| async move { self.connection(&url, until).await.map(|_| url) }.boxed();
        let tries: Vec<_> = self.candidate_urls().into_iter().skip(1).map(connect).collect();
        let is_needed = !tries.is_empty() && self.state.lock().connections.is_empty();
        if is_needed && let Ok((url, _)) = select_ok(tries).await {
            return self.set_current(&url);
        }
        std::future::pending().await
    }

    /// Sends a request without effects to all servers. The first that answers becomes the current one.
    pub(in crate::etcd3) async fn send_to_all<R: GrpcRequest>(
        &self,
        request: &R,
        until: Instant,
    ) -> Result<R::Response, EtcdError> {
        let (mut tries, before) = (Vec::new(), self.state.lock().current.clone());
        for (index, url) in self.candidate_urls().into_iter().enumerate() {
            let one = async move {
                if index > 0 {
                    sleep(HEAD_START).await;
                }
                self.send_to(&url, request, until).await.map(|response| (url, response))
            };
            tries.push(one.boxed());
        }
        if tries.is_empty() {
            return Err(EtcdError::NotConnected("no server is known".to_owned()));
        }
        let ((url, response), _) = select_ok(tries).await?;
        // After an election, all requests that have waited for it are answered at once, each by any server. Every
        // change would restart the watch.
        if self.state.lock().current == before {
            self.set_current(&url);
        }
        self.overtaking.answered();
        Ok(response)
    }
}
