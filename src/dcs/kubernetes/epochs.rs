//! The versions of the leader key follow the annotation `acquireTime`: each renewal changes the version of the object.

use std::sync::atomic::Ordering;

use async_trait::async_trait;
use jiff::SignedDuration;

use super::objects::{self, LeaderRecord, StateDocument};
use super::{ExpectedVersion, Kubernetes, TRIES};
use crate::{DcsError, Epochs};
use pgherd_cluster::{LeaderKey, Version};
use pgherd_io::clock;

#[async_trait]
impl Epochs for Kubernetes {
    async fn read_leader(&self) -> Result<Option<LeaderKey>, DcsError> {
        self.read(&self.operation("reading the leader key", false), StateDocument::Leader).await?;
        let key = |record: &LeaderRecord| {
            Some(LeaderKey { name: record.leader()?.into(), version: record.version(), session: None })
        };
        Ok(self.observer.lock().holder(self.ttl()).and_then(key))
    }

    async fn renumber_leader(&self, seen: Version) -> Result<Option<Version>, DcsError> {
        let operation = self.operation("renumbering the leader key", false);
        let me = self.me(operation.what)?;
        // A renewal may change the object in between.
        for _ in 0..TRIES {
            let Some(object) = self.read(&operation, StateDocument::Leader).await? else { break };
            let record = LeaderRecord::of(&object);
            if record.leader() != Some(me) || record.version() != seen || self.own.lock().is_unconfirmed(&record) {
                break;
            }
            // The new version must be higher, also after the clock was set back.
            let least = record.acquired_at().and_then(|at| at.checked_add(SignedDuration::from_micros(1)).ok());
            let acquired = objects::time(clock::local_now().timestamp().max(least.unwrap_or_default()));
            let annotation = objects::annotation("acquireTime", Some(acquired.clone().into_bytes()));
            let expected = ExpectedVersion::At(Some(object.version()));
            if let Some(written) = self.write(&operation, StateDocument::Leader, &annotation, expected).await? {
                self.own.lock().acquired = Some(acquired);
                return Ok(Some(LeaderRecord::of(&written).version()));
            }
        }
        Ok(None)
    }

    fn leave_key_absent(&self, leaves: bool) {
        self.leaves_key_absent.store(leaves, Ordering::Release);
    }
}
