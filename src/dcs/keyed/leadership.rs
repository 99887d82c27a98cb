//! The keys of a member and of the leader, and the session to which they belong.

use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value};
use tokio::time::{Instant, sleep, timeout};

use super::{KeyStore, KeyValueDcs};
use crate::layout::write;
use crate::{ChangedSetting, Dcs as _, DcsError, Epochs, LastRenewal, Leadership, Timing};
use pgherd_cluster::{Status, SyncState, Version};
use pgherd_config::DcsConfig;

/// The pause before the leader key is renewed again after the store refused.
const REFUSED_PAUSE: Duration = Duration::from_millis(300);

/// Writing the status is given up this long before the end of `retry_timeout`, so that the caller still receives the
/// result of the renewal.
const RESULT_MARGIN: Duration = Duration::from_millis(100);

#[async_trait]
impl<S: KeyStore> Leadership for KeyValueDcs<S> {
    fn set_timing(&self, timing: Timing) {
        if self.timing.borrow().ttl != timing.ttl {
            *self.last_renewal.lock() = None;
        }
        self.store.set_timing(timing);
        self.timing.send_replace(timing);
    }

    fn lease_duration(&self) -> Duration {
        self.store.lease_duration()
    }

    fn last_renewal(&self) -> Option<LastRenewal> {
        self.store.renewals()?.lock().last()
    }

    fn epochs(&self) -> Option<&dyn Epochs> {
        self.store.leaves_key_absent().map(|_| self as _)
    }

    fn reconfigure(&self, config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        self.store.reconfigure(config)
    }

    async fn touch_member(&self, value: &Map<String, Value>) -> Result<(), DcsError> {
        let what = "writing the member key";
        let key = self.layout.member(self.me(what)?);
        // One try is sufficient, and it must not delay the member key.
        let limit = self.timing.borrow().retry_timeout / 3;
        let _ = timeout(limit, self.store.update_service(value)).await;
        // An equal value keeps its old text, so that the store does not report a change and no member wakes.
        let before = self.member.lock().take().filter(|(_, data)| write::is_same(data, value));
        if let Some((Some(session), data)) = &before {
            let renewed = match self.recent_session() {
                Some(session) => session,
                None => self.renew_session(what).await?,
            };
            if renewed == *session {
                *self.member.lock() = Some((Some(renewed), data.clone()));
                return Ok(());
            }
        }
        let value = before.map_or_else(|| value.clone(), |(_, data)| data);
        let (begin, text) = (Instant::now(), write::object(&value));
        let session = self.retry(what, || self.store.put_session_key(&key, &text)).await.inspect_err(|_| {
            // The session may be the cause.
            *self.last_renewal.lock() = None;
        })?;
        self.record_renewal(begin, &session);
        *self.member.lock() = Some((Some(session), value));
        Ok(())
    }

    async fn withdraw_member(&self) -> Result<(), DcsError> {
        let what = "deleting the member key";
        let key = self.layout.member(self.me(what)?);
        *self.member.lock() = None;
        self.retry(what, || self.store.delete(&key, None)).await.map(drop)
    }

    async fn acquire_leader(&self, sync: Option<&SyncState>) -> Result<bool, DcsError> {
        let what = "taking the leader key";
        let me = self.me(what)?.as_bytes();
        let (key, sync_key) = (self.layout.key("leader"), self.layout.key("sync"));
        let unchanged = sync.map(|seen| (sync_key.as_str(), seen.version));
        let (created, is_ambiguous) =
            self.retry_until_answered(what, || self.store.create_session_key(&key, me, unchanged)).await?;
        if created || !is_ambiguous {
            return Ok(created);
        }
        // Another member was faster, or only the response to the own write was lost.
        let session = self.retry(what, || self.store.renew_session()).await?;
        let found = self.retry(what, || self.store.read_key(&key)).await?;
        if !found.is_some_and(|kv| kv.value == me && kv.session.as_ref() == Some(&session)) {
            return Ok(false);
        }
        self.retry(what, || self.store.renew_session_key(&key, me)).await
    }

    async fn holds_leader_key(&self) -> Result<bool, DcsError> {
        let what = "reading the leader key";
        let (me, key) = (self.me(what)?.as_bytes(), self.layout.key("leader"));
        let found = self.retry(what, || self.store.read_key(&key)).await?;
        Ok(found.is_some_and(|kv| kv.value == me))
    }

    async fn renew_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        let what = "renewing the leader key";
        let me = self.me(what)?.as_bytes();
        let key = self.layout.key("leader");
        let begin = Instant::now();
        let limit = self.timing.borrow().retry_timeout;
        let renewing = async {
            loop {
                match self.retry(what, || self.store.renew_session_key(&key, me)).await {
                    // Changed tokens and permissions reach one server after the other. The session continues in the
                    // meantime.
                    Err(DcsError::Refused { .. } | DcsError::Denied { .. })
                        if begin.elapsed() + 2 * REFUSED_PAUSE < limit =>
                    {
                        sleep(REFUSED_PAUSE).await;
                    }
                    answer => return answer,
                }
            }
        };
        let is_ours = self.in_time(what, renewing).await?;
        if let Some(session) = self.store.session().filter(|_| is_ours) {
            self.record_renewal(begin, &session);
        }
        if let Some(status) = status.filter(|_| is_ours) {
            let left = limit.saturating_sub(begin.elapsed() + RESULT_MARGIN);
            let written = timeout(left, self.write_status(status)).await;
            let written = written.unwrap_or_else(|_| Err(DcsError::unavailable("writing the status key: no answer")));
            if let Err(error) = written {
                tracing::warn!(error = error.field(), "the position could not be published");
            }
        }
        Ok(is_ours)
    }

    async fn take_leader(&self) -> Result<(), DcsError> {
        let what = "taking the leader key";
        let me = self.me(what)?.as_bytes();
        let key = self.layout.key("leader");
        self.retry(what, || self.store.put_session_key(&key, me)).await?;
        if self.retry(what, || self.store.renew_session_key(&key, me)).await? {
            return Ok(());
        }
        Err(DcsError::Refused { what: what.to_owned(), source: Some("another member has taken it".into()) })
    }

    async fn release_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        let what = "releasing the leader key";
        let me = self.me(what)?.as_bytes();
        let key = self.layout.key("leader");
        let releasing = async {
            if let Some(status) = status
                && let Err(error) = self.write_status(status).await
            {
                tracing::warn!(error = error.field(), "the last position could not be published");
            }
            let found = self.retry(what, || self.store.read_key(&key)).await?;
            let Some(own) = found.filter(|kv| kv.value == me) else { return Ok(false) };
            let (is_deleted, is_repeated) =
                self.retry_until_answered(what, || self.store.delete(&key, Some(own.version))).await?;
            // An earlier try without a response has deleted the key if a later one does not find it.
            Ok(is_deleted || is_repeated)
        };
        self.in_time(what, releasing).await
    }

    async fn release_dead_leader(&self, seen: Version) -> Result<bool, DcsError> {
        let key = self.layout.key("leader");
        let what = "releasing the leader key of a dead member";
        let (is_deleted, is_repeated) = self.retry_until_answered(what, || self.store.delete(&key, Some(seen))).await?;
        // As for a living member.
        Ok(is_deleted || is_repeated)
    }
}
