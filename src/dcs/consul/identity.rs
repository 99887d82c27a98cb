//! Whether the address still leads to the same Consul.
//!
//! Another Consul, or one without its data, knows neither the member's session nor its leader key. A leader that
//! continued there would create the key a second time, and write beside the leader that the members of its own Consul
//! elect. Consul has no ID that every client may read. But each key has the number of the change that has created it,
//! and the keys of a cluster that belong to no session remain. So the store is recognised by any of them. If all are
//! gone, an operator may have deleted the cluster; then the session of this member still exists.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use pgherd_cluster::Session;

/// A key and the number of the change that has created it.
pub(super) type CreatedKey = (String, u64);

/// The Consul that is in use.
pub(super) struct StoreIdentity {
    /// The prefix of all keys of the cluster.
    prefix: String,
    joined: Mutex<JoinedStore>,
}

#[derive(Default)]
struct JoinedStore {
    /// The keys without a session, as they were last read.
    keys: BTreeSet<CreatedKey>,
    /// The last session that this member has created.
    session: Option<Session>,
}

impl StoreIdentity {
    pub(super) fn new(prefix: String) -> Self {
        Self { prefix, joined: Mutex::default() }
    }

    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Records a session that the store has created.
    pub(super) fn join(&self, session: &Session) {
        self.joined.lock().session = Some(session.clone());
    }

    /// Whether these keys come from the store in use. Otherwise returns the session that must exist there.
    pub(super) fn check(&self, found: &BTreeSet<CreatedKey>) -> Result<(), Session> {
        let mut joined = self.joined.lock();
        match &joined.session {
            Some(session) if !joined.keys.is_empty() && joined.keys.is_disjoint(found) => Err(session.clone()),
            Some(_) | None => {
                joined.keys.clone_from(found);
                Ok(())
            }
        }
    }

    /// Accepts other keys, because the session exists.
    pub(super) fn accept(&self, found: BTreeSet<CreatedKey>) {
        // Without keys, the next response could come from anywhere.
        if !found.is_empty() {
            self.joined.lock().keys = found;
        }
    }

    /// The error when the store is another one.
    pub(super) fn problem(&self, url: &str) -> String {
        let prefix = self.prefix.trim_start_matches('/');
        format!(
            "{url} leads to another Consul than so far, or to one that has lost its data: it has neither the keys below \
             {prefix} that were there, nor this member's session. It is not used. Correct the address; if that Consul has \
             replaced the former one, restart the agent"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_recognised_by_any_key_of_the_cluster_or_by_the_session() {
        let keys = |numbers: &[u64]| numbers.iter().map(|number| (format!("k{}", number % 10), *number)).collect();
        let identity = StoreIdentity::new("/service/demo/".to_owned());
        assert_eq!(identity.check(&keys(&[11, 12])), Ok(()));
        assert_eq!(identity.check(&keys(&[])), Ok(()), "this member has nothing there");
        assert_eq!(identity.check(&keys(&[11, 12])), Ok(()));
        let session = Session("s".to_owned());
        identity.join(&session);
        assert_eq!(identity.check(&keys(&[12, 13])), Ok(()));
        assert_eq!(identity.check(&keys(&[13])), Ok(()));
        for other in [keys(&[]), keys(&[23])] {
            assert_eq!(identity.check(&other), Err(session.clone()), "{other:?}");
            identity.accept(other);
        }
        assert_eq!(identity.check(&keys(&[23])), Ok(()));
    }
}
