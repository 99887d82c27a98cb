//! The versions of the leader key are its `mod_revision`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::Instant;

use super::pool::StoreOperation;
use super::{Etcd3, request};
use crate::{DcsError, Epochs};
use pgherd_cluster::{LeaderKey, Version};

/// The time limit of both requests. Their callers repeat them.
const LIMIT: Duration = Duration::from_secs(1);

#[async_trait]
impl Epochs for Etcd3 {
    async fn read_leader(&self) -> Result<Option<LeaderKey>, DcsError> {
        let response = self.pool.send_to_all(&request::read(&self.layout.key("leader")), Instant::now() + LIMIT).await;
        let response = response.map_err(|why| DcsError::unavailable(format!("reading the leader key: {why}")))?;
        let keys: Vec<_> = response.kvs.into_iter().filter_map(request::key_value).collect();
        Ok(self.layout.view(&keys).leader)
    }

    async fn renumber_leader(&self, seen: Version) -> Result<Option<Version>, DcsError> {
        // A single try gets all the time.
        let operation =
            StoreOperation { min_try_time: LIMIT, ..StoreOperation::new("renumbering the leader key", LIMIT, false) };
        let (me, lease) = (self.me(operation.what)?.as_bytes(), self.own.lock().lease);
        let response =
            self.call(&request::renumber(&self.layout.key("leader"), me, lease, seen), &operation).await?.response;
        Ok(response.succeeded.then(|| request::version(response.header.as_ref())))
    }

    fn leave_key_absent(&self, leaves: bool) {
        self.leaves_key_absent.store(leaves, Ordering::Release);
    }
}
