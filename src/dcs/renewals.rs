//! The last renewal of the leader key, for stores that may end a session before its time.
//!
//! In such a store, a missing leader key does not prove that the leader's lease has ended. So with each renewal the
//! leader writes the key `renewal`, *before* it renews the session. This key contains the leader's name and belongs to
//! no session: it stays when the session ends, and is deleted when the leader key is released. Every member remembers
//! when it has noticed the last change. The leader counts its lease from an earlier time, so one `ttl` later it has
//! ended.

use tokio::time::Instant;

use super::layout::{KeyValue, Layout};
use pgherd_cluster::{MemberName, Version};

/// The last renewal of the leader key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastRenewal {
    /// The member that has renewed the key.
    pub leader: MemberName,
    /// When this process has noticed it.
    pub noticed_at: Instant,
}

/// The name of the key that belongs to this leader key; `None`: `key` is no leader key.
pub(super) fn renewal_key(key: &str) -> Option<String> {
    let prefix = key.strip_suffix("leader").filter(|prefix| prefix.ends_with('/'))?;
    Some(format!("{prefix}renewal"))
}

/// Remembers when the key `renewal` has last changed.
#[derive(Debug, Default)]
pub(super) struct RenewalObserver {
    last: Option<(Version, LastRenewal)>,
    /// The version of the key in the last snapshot of the loop. A member that decides by this snapshot may create the
    /// leader key only while the version is the same: otherwise another leader may have been forgotten since.
    pub(super) loaded: Option<Version>,
}

impl RenewalObserver {
    /// Processes the keys of a snapshot for the loop.
    pub(super) fn load(&mut self, layout: &Layout, keys: &[KeyValue]) {
        self.loaded = self.observe(layout, keys);
    }

    /// Processes keys that were just read. Returns the version of the key `renewal`. An older response than the last
    /// one looks like a change, too: this can only lengthen the time that the member waits.
    pub(super) fn observe(&mut self, layout: &Layout, keys: &[KeyValue]) -> Option<Version> {
        let name = renewal_key(&layout.key("leader"));
        let found = name.and_then(|name| keys.iter().find(|kv| kv.key == name));
        let version = found.map(|kv| kv.version);
        if self.last.as_ref().map(|(known, _)| *known) != version {
            let renewal = |kv: &KeyValue| LastRenewal { leader: kv.text().into(), noticed_at: Instant::now() };
            self.last = found.map(|kv| (kv.version, renewal(kv)));
        }
        version
    }

    pub(super) fn last(&self) -> Option<LastRenewal> {
        self.last.as_ref().map(|(_, last)| last.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_key_is_beside_the_leader_key() {
        assert_eq!(renewal_key("/service/demo/leader").as_deref(), Some("/service/demo/renewal"));
        assert_eq!(renewal_key("/service/demo/members/leader2"), None);
        assert_eq!(renewal_key("/service/demo/team-leader"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_version_counts_as_a_renewal() {
        let layout = Layout::new("service", "demo", None);
        let key = |version| KeyValue { version: Version::new(version), ..KeyValue::new("/service/demo/renewal", "a") };
        let mut observer = RenewalObserver::default();
        observer.observe(&layout, &[key(5)]);
        let first = observer.last().unwrap();
        assert_eq!(first.leader, "a");
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(observer.observe(&layout, &[key(5)]), Some(Version::new(5)));
        assert_eq!(observer.last(), Some(first.clone()));
        observer.observe(&layout, &[key(6)]);
        assert_eq!(observer.last().unwrap().noticed_at, first.noticed_at + Duration::from_secs(3));
        observer.observe(&layout, &[]);
        assert_eq!(observer.last(), None, "the leader has released the key");
    }
}
