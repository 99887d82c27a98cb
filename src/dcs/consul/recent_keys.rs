//! The keys as the watch has last returned them, so that the agent's loop need not read them again.
//!
//! They stay current while the watch reports no change. How old they may be depends on the member, and the loop decides
//! it.

use std::time::Duration;

use crate::layout::KeyValue;
use pgherd_cluster::Version;

/// The last response with all keys. All times are since boot.
#[derive(Default)]
pub(super) struct RecentKeys {
    /// The prefix that the watch reads. `None`: there is no watch, so nothing would report a change of the keys.
    watched: Option<String>,
    response: Option<Response>,
    /// When this process has last begun or ended a write.
    written_at: Duration,
    /// The version that the last write has created, if that is known.
    written: Option<Version>,
    /// Since the last renewal of the leader key began, Consul has neither confirmed it nor returned all keys.
    is_in_doubt: bool,
}

struct Response {
    keys: Vec<KeyValue>,
    /// The age of the keys counts from this time.
    read_at: Duration,
    /// The response is known to contain all writes of this process.
    is_complete: bool,
}

/// Whether the response is not older than this version. Consul numbers the changes of all keys together.
fn includes(keys: &[KeyValue], version: Version) -> bool {
    keys.iter().any(|kv| kv.version.number() >= version.number())
}

impl RecentKeys {
    /// The watch has received a response for this prefix.
    pub(super) fn watch_responded(&mut self, prefix: &str, keys: &[KeyValue], requested_at: Duration, now: Duration) {
        self.watched = Some(prefix.to_owned());
        let is_complete = requested_at > self.written_at || self.written.is_some_and(|version| includes(keys, version));
        self.response = Some(Response { keys: keys.to_vec(), read_at: now, is_complete });
    }

    /// The watch has failed, or may wait for a lost host.
    pub(super) fn watch_failed(&mut self) {
        (self.watched, self.response) = (None, None);
    }

    /// This process begins a write. Until it ends, the watch may report it or not.
    pub(super) fn begin_write(&mut self, now: Duration) {
        (self.response, self.written_at, self.written) = (None, now, None);
    }

    /// This process has ended a write, which has created this version, if that is known.
    pub(super) fn end_write(&mut self, now: Duration, version: Option<Version>) {
        (self.written_at, self.written) = (now, version);
        let response = self.response.take().filter(|known| version.is_some_and(|at| includes(&known.keys, at)));
        self.response = response.map(|known| Response { is_complete: true, ..known });
    }

    /// This process begins to renew the leader key. Unless it succeeds, the next cycle must read the keys.
    pub(super) fn begin_renewal(&mut self) {
        self.is_in_doubt = true;
    }

    /// The leader key was renewed, or all keys were read since.
    pub(super) fn end_renewal(&mut self) {
        self.is_in_doubt = false;
    }

    /// Returns the keys below the watched prefix and their age.
    pub(super) fn get(&self, prefix: &str, now: Duration) -> Option<(Vec<KeyValue>, Duration)> {
        let response = self.response.as_ref().filter(|known| known.is_complete && !self.is_in_doubt)?;
        let is_watched = self.watched.as_deref() == Some(prefix);
        is_watched.then(|| (response.keys.clone(), now.saturating_sub(response.read_at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn keys(version: u64) -> Vec<KeyValue> {
        vec![KeyValue { version: Version::new(version), ..KeyValue::new("/s/d/leader", "a") }]
    }

    fn watched(requested: u64, responded: u64, version: u64) -> RecentKeys {
        let mut recent = RecentKeys::default();
        recent.watch_responded("/s/d/", &keys(version), at(requested), at(responded));
        recent
    }

    #[test]
    fn keys_are_returned_until_the_next_own_write() {
        let mut recent = watched(3, 4, 7);
        assert_eq!(recent.get("/s/d/", at(9)), Some((keys(7), at(5))));
        assert_eq!(recent.get("/s/", at(9)), None);
        recent.begin_write(at(10));
        assert_eq!(recent.get("/s/d/", at(10)), None);
        recent.end_write(at(11), Some(Version::new(8)));
        assert_eq!(recent.get("/s/d/", at(11)), None);
        recent.watch_responded("/s/d/", &keys(7), at(5), at(12));
        assert_eq!(recent.get("/s/d/", at(12)), None, "the response lacks the write");
        recent.watch_responded("/s/d/", &keys(8), at(5), at(13));
        assert_eq!(recent.get("/s/d/", at(13)), Some((keys(8), at(0))));
        recent.watch_failed();
        assert_eq!(recent.get("/s/d/", at(15)), None);
    }

    #[test]
    fn the_watch_may_report_a_write_before_it_has_ended() {
        for (written, is_complete) in [(Some(Version::new(8)), true), (Some(Version::new(9)), false), (None, false)] {
            let mut recent = watched(1, 2, 7);
            recent.begin_write(at(3));
            recent.watch_responded("/s/d/", &keys(8), at(2), at(4));
            assert_eq!(recent.get("/s/d/", at(4)), None);
            recent.end_write(at(5), written);
            assert_eq!(recent.get("/s/d/", at(5)).is_some(), is_complete, "{written:?}");
        }
    }

    #[test]
    fn keys_are_read_again_after_a_renewal_without_a_response() {
        let mut recent = watched(1, 2, 7);
        recent.begin_renewal();
        recent.watch_responded("/s/d/", &keys(8), at(3), at(4));
        assert_eq!(recent.get("/s/d/", at(5)), None);
        recent.end_renewal();
        assert!(recent.get("/s/d/", at(5)).is_some());
    }
}
