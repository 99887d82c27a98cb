use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

/// A store that confirms the second request to renew the leader key, just in time, and answers no other request.
#[derive(Default)]
struct HangingStore {
    has_been_asked: AtomicBool,
}

#[async_trait]
impl KeyStore for HangingStore {
    fn set_timing(&self, _: Timing) {}

    fn lease_duration(&self) -> Duration {
        Duration::ZERO
    }

    fn reconfigure(&self, _: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        Ok(Vec::new())
    }

    async fn read(&self, _: &str, _: bool) -> Result<Vec<KeyValue>, KeyStoreError> {
        pending().await
    }

    async fn read_key(&self, _: &str) -> Result<Option<KeyValue>, KeyStoreError> {
        pending().await
    }

    async fn read_key_anywhere(&self, _: &str) -> Result<Option<KeyValue>, KeyStoreError> {
        pending().await
    }

    async fn names(&self, _: &str) -> Result<Vec<String>, KeyStoreError> {
        pending().await
    }

    async fn write(&self, _: &str, _: &[u8], _: Precondition) -> Result<Option<Version>, KeyStoreError> {
        pending().await
    }

    async fn delete(&self, _: &str, _: Option<Version>) -> Result<bool, KeyStoreError> {
        pending().await
    }

    async fn delete_prefix(&self, _: &str) -> Result<(), KeyStoreError> {
        pending().await
    }

    fn session(&self) -> Option<Session> {
        None
    }

    async fn renew_session(&self) -> Result<Session, KeyStoreError> {
        pending().await
    }

    async fn create_session_key(
        &self,
        _: &str,
        _: &[u8],
        _: Option<(&str, Option<Version>)>,
    ) -> Result<bool, KeyStoreError> {
        pending().await
    }

    async fn renew_session_key(&self, _: &str, _: &[u8]) -> Result<bool, KeyStoreError> {
        if !self.has_been_asked.swap(true, Ordering::Relaxed) {
            return pending().await;
        }
        sleep(Duration::from_millis(3300)).await;
        Ok(true)
    }

    async fn put_session_key(&self, _: &str, _: &[u8]) -> Result<Session, KeyStoreError> {
        pending().await
    }

    async fn update_service(&self, _: &Map<String, Value>) {}

    async fn servers(&self) -> Result<(Vec<StoreServer>, Vec<String>), KeyStoreError> {
        pending().await
    }

    async fn token_expiry(&self) -> Result<Option<i64>, KeyStoreError> {
        pending().await
    }

    fn required_permissions(&self, _: &str) -> String {
        String::new()
    }

    fn recent_keys(&self, _: &str) -> Option<(Vec<KeyValue>, Duration)> {
        None
    }

    async fn wait_for_change(&self, _: &str, _: Option<u64>) -> Result<(Vec<KeyValue>, u64), KeyStoreError> {
        pending().await
    }
}

/// Each request has a third of `retry_timeout`: two for the renewal, with a pause in between, and one for the status.
#[tokio::test(start_paused = true)]
async fn a_renewal_is_reported_in_time_although_the_store_hangs_afterwards() {
    let timing = Timing::default();
    let layout = Layout::new("service", "demo", None);
    let dcs = KeyValueDcs::new(HangingStore::default(), layout, Some("a".into()), timing);
    let renewed = timeout(timing.retry_timeout, dcs.renew_leader(Some(&Status::default()))).await;
    assert!(renewed.expect("the caller has given up").unwrap());
}

#[tokio::test(start_paused = true)]
async fn no_call_to_a_store_that_hangs_exceeds_the_time_limit() {
    let timing = Timing::default();
    let layout = Layout::new("service", "demo", None);
    let dcs = KeyValueDcs::new(HangingStore::default(), layout, Some("a".into()), timing);
    let limit = timing.retry_timeout + Duration::from_millis(10);
    let loaded = timeout(limit, dcs.load()).await;
    assert!(loaded.expect("one request").is_err());
    let released = timeout(limit, dcs.release_leader(Some(&Status::default()))).await;
    assert!(released.expect("several requests").is_err());
}
