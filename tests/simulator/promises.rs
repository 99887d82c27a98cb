//! The record of what a member has promised in failsafe mode. It outlives the agent, but not the machine.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgherd::cluster::{MemberName, as_ms};
use pgherd::ha::PastPromises;
use tokio::time::Instant;

use crate::sabotage::Sabotage;

/// The record of one member.
#[derive(Clone, Default)]
pub(crate) struct SavedPromises {
    record: Arc<Mutex<Option<Record>>>,
    sabotage: Option<Sabotage>,
}

struct Record {
    /// Every promise since then is on record.
    since: Instant,
    last: Option<(MemberName, Instant)>,
}

impl SavedPromises {
    pub(crate) fn new(sabotage: Option<Sabotage>) -> Self {
        Self { record: Arc::default(), sabotage }
    }

    /// What the next agent finds. Without a record it begins one.
    pub(crate) fn take_over(&self) -> PastPromises {
        if self.sabotage == Some(Sabotage::ForgetLargerTtl) {
            // The largest `ttl` decides only without a record, as after an agent of version 0.1.
            return PastPromises::default();
        }
        let now = Instant::now();
        let mut record = self.record.lock();
        let record = record.get_or_insert(Record { since: now, last: None });
        let left_ms = |until: Instant| as_ms(until.saturating_duration_since(now));
        PastPromises {
            recorded_ms: as_ms(now - record.since),
            last: record.last.as_ref().map(|(leader, until)| (leader.clone(), left_ms(*until))),
        }
    }

    /// Records a promise that begins now.
    pub(crate) fn add(&self, leader: &MemberName, lasts: Duration) {
        if self.sabotage != Some(Sabotage::UnrecordedPromise)
            && let Some(record) = &mut *self.record.lock()
        {
            record.last = Some((leader.clone(), Instant::now() + lasts));
        }
    }

    /// The machine has lost power.
    pub(crate) fn lose(&self) {
        *self.record.lock() = None;
    }
}
