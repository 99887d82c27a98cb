//! When this process first saw the leader's record.
//!
//! The server counts no time down. The leader changes its record (`renewTime`) with every renewal. A member that has
//! seen the same record for `ttl` seconds by its own clock considers the leader lost.

use std::time::Duration;

use tokio::time::Instant;

use super::objects::{LeaderRecord, Object};

/// The last known record of the leader.
#[derive(Debug, Default)]
pub(super) struct LeaderObserver(Option<ObservedRecord>);

#[derive(Debug)]
struct ObservedRecord {
    record: LeaderRecord,
    /// When the record was first seen. This is never before it was written, because the clock is read after the
    /// response.
    since: Instant,
    /// The version of its object, and when it was last received.
    version: u64,
    observed_at: Instant,
    is_deleted: bool,
}

impl LeaderObserver {
    /// Processes the leader's object, or its absence. `requested_at`: when the request was sent, if a majority of the
    /// store has answered it; `None` for data that may come from the memory of a server.
    ///
    /// A leader that releases the key leaves the object. Who deletes it, perhaps with the service of the same name,
    /// does not end the leader's lease: the last record counts until it expires.
    ///
    /// Old versions are ignored, because they would look like a change and restart the time. A lower version is
    /// accepted only if it was requested after the higher one was received: then the store was restored from a backup.
    pub(super) fn observe(&mut self, object: Option<&Object>, requested_at: Option<Instant>) {
        let observed_at = Instant::now();
        let (version, record) = match object {
            Some(object) => (object.version(), LeaderRecord::of(object)),
            None => (0, self.0.as_ref().map(|known| known.record.clone()).unwrap_or_default()),
        };
        let is_old = |known: &ObservedRecord| {
            version < known.version && requested_at.is_none_or(|requested_at| requested_at < known.observed_at)
        };
        if self.0.as_ref().is_some_and(is_old) {
            return;
        }
        let since = self.0.as_ref().filter(|known| known.record == record).map_or(observed_at, |known| known.since);
        self.0 = Some(ObservedRecord { record, since, version, observed_at, is_deleted: object.is_none() });
    }

    /// A watch reports that the object was deleted at this version.
    pub(super) fn observe_deletion(&mut self, version: u64) {
        if let Some(known) = self.0.as_mut().filter(|known| known.version <= version) {
            (known.version, known.is_deleted) = (version, true);
        }
    }

    /// Whether the object with the last record is gone.
    pub(super) fn is_deleted(&self) -> bool {
        self.0.as_ref().is_some_and(|known| known.is_deleted)
    }

    /// When the leader expires, if there is one. `ttl` is used if the record contains none.
    pub(super) fn expires_at(&self, ttl: Duration) -> Option<Instant> {
        let known = self.0.as_ref().filter(|known| known.record.leader().is_some())?;
        Some(known.since + known.record.ttl(ttl))
    }

    /// The record of the leader, if it has not expired.
    pub(super) fn holder(&self, ttl: Duration) -> Option<&LeaderRecord> {
        let is_expired = self.expires_at(ttl)? <= Instant::now();
        self.0.as_ref().map(|known| &known.record).filter(|_| !is_expired)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use tokio::time::advance;

    const TTL: Duration = Duration::from_secs(30);

    fn object(version: u64, leader: &str, renewed: u64) -> Object {
        let annotations = json!({"leader": leader, "renewTime": renewed.to_string(), "ttl": "20"});
        let metadata = json!({"name": "x", "resourceVersion": version.to_string(), "annotations": annotations});
        serde_json::from_value(json!({ "metadata": metadata })).unwrap()
    }

    fn leader(observer: &LeaderObserver) -> Option<&str> {
        observer.holder(TTL)?.leader()
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_expires_when_its_record_is_unchanged_for_its_ttl() {
        let mut observer = LeaderObserver::default();
        observer.observe(Some(&object(5, "a", 1)), None);
        advance(Duration::from_secs(19)).await;
        // Another part of the object has changed.
        observer.observe(Some(&object(6, "a", 1)), Some(Instant::now()));
        assert_eq!(leader(&observer), Some("a"));
        advance(Duration::from_secs(1)).await;
        assert_eq!(leader(&observer), None);
        observer.observe(Some(&object(7, "a", 2)), None);
        assert_eq!(leader(&observer), Some("a"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_version_does_not_change_the_expiry() {
        let mut observer = LeaderObserver::default();
        let requested_at = Instant::now();
        advance(Duration::from_secs(1)).await;
        observer.observe(Some(&object(9, "b", 3)), None);
        let expires_at = observer.expires_at(TTL);
        advance(Duration::from_secs(5)).await;
        for old in [Some(&object(8, "a", 2)), None] {
            observer.observe(old, None);
            observer.observe(old, Some(requested_at));
            assert_eq!((leader(&observer), observer.expires_at(TTL)), (Some("b"), expires_at));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lower_version_is_accepted_from_a_new_request() {
        let mut observer = LeaderObserver::default();
        observer.observe(Some(&object(900, "b", 3)), None);
        observer.observe(Some(&object(4, "a", 1)), Some(Instant::now()));
        assert_eq!(leader(&observer), Some("a"));
    }

    /// The leader may be isolated, and accept writes until its lease ends.
    #[tokio::test(start_paused = true)]
    async fn a_deleted_object_does_not_end_the_lease() {
        let mut observer = LeaderObserver::default();
        observer.observe(Some(&object(5, "a", 1)), None);
        advance(Duration::from_secs(19)).await;
        observer.observe(None, Some(Instant::now()));
        assert_eq!(leader(&observer), Some("a"));
        advance(Duration::from_secs(1)).await;
        assert_eq!(leader(&observer), None);
        // The object was created again, and `b` leads.
        observer.observe(Some(&object(3, "b", 1)), None);
        assert_eq!(leader(&observer), Some("b"));
    }

    #[test]
    fn renewals_do_not_change_the_version() {
        let version = |leader, renewed| LeaderRecord::of(&object(1, leader, renewed)).version();
        assert_eq!(version("a", 1), version("a", 2));
        assert_ne!(version("a", 1), version("b", 1));
    }
}
