//! The versions of the leader key, in a store whose renewals do not change them.

use std::sync::atomic::Ordering;

use async_trait::async_trait;

use super::{KeyStore, KeyStoreError, KeyValueDcs, Precondition};
use crate::{DcsError, Epochs};
use pgherd_cluster::{LeaderKey, Version};

#[async_trait]
impl<S: KeyStore> Epochs for KeyValueDcs<S> {
    async fn read_leader(&self) -> Result<Option<LeaderKey>, DcsError> {
        let found = self.send_once(self.store.read_key_anywhere(&self.layout.key("leader"))).await;
        let found = found.map_err(|failure| failure.into_dcs_error("reading the leader key"))?;
        self.overtaking.answered();
        Ok(self.layout.view(found.as_slice()).leader)
    }

    async fn renumber_leader(&self, seen: Version) -> Result<Option<Version>, DcsError> {
        let what = "renumbering the leader key";
        let (me, key) = (self.me(what)?.as_bytes(), self.layout.key("leader"));
        let renumbering = async {
            let (found, session) = (self.store.read_key_anywhere(&key).await?, self.store.session());
            let found = found.filter(|kv| kv.version == seen && kv.value == me);
            if !found.is_some_and(|kv| session.is_none() || kv.session == session) {
                return Ok::<_, KeyStoreError>(None);
            }
            // The key keeps its session.
            self.store.write(&key, me, Precondition::At(seen)).await
        };
        self.in_time(what, async { renumbering.await.map_err(|failure| failure.into_dcs_error(what)) }).await
    }

    fn leave_key_absent(&self, leaves: bool) {
        self.store.leaves_key_absent().into_iter().for_each(|flag| flag.store(leaves, Ordering::Release));
    }
}
