//! Which ensemble the servers belong to.
//!
//! ZooKeeper has no ID for an ensemble. But the number of the transaction that has created a znode, together with its
//! time, identifies it. So an ensemble is recognised by the directory of the namespace, which exists as long as there
//! are clusters. A session that continues proves the same, also after the directory was deleted.

use parking_lot::Mutex;
use zookeeper_client::{Client, Error, Stat};

/// The ensemble that is in use.
pub(super) struct EnsembleIdentity {
    /// The directory of the namespace.
    directory: String,
    /// Transaction and time of its creation. `None`: it does not exist yet.
    created: Mutex<Option<(i64, i64)>>,
}

impl EnsembleIdentity {
    /// `prefix`: the prefix of all keys, which begins with a slash.
    pub(super) fn new(prefix: &str) -> Self {
        let name = prefix.split('/').nth(1).unwrap_or_default();
        Self { directory: format!("/{name}"), created: Mutex::default() }
    }

    /// Whether a new connection leads to the ensemble in use. `continues_session`: the server has resumed a session.
    pub(super) async fn accepts(&self, client: &Client, continues_session: bool) -> Result<bool, Error> {
        let found = client.check_stat(&self.directory).await?;
        Ok(self.is_same(found.as_ref(), continues_session))
    }

    /// The error when no server of the ensemble responds, but this one.
    pub(super) fn problem(&self, server: &str) -> String {
        let directory = &self.directory;
        format!(
            "{server} belongs to another ZooKeeper ensemble than the servers so far: its {directory} is missing or was \
             created separately. It is not used. Correct its address; if that ensemble has replaced the former one, \
             restart the agent"
        )
    }

    fn is_same(&self, found: Option<&Stat>, continues_session: bool) -> bool {
        let found = found.map(|stat| (stat.czxid, stat.ctime));
        let mut created = self.created.lock();
        let is_same = continues_session || created.is_none() || *created == found;
        if is_same {
            *created = found;
        }
        is_same
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(czxid: i64, ctime: i64) -> Stat {
        Stat {
            czxid,
            mzxid: 0,
            pzxid: 0,
            ctime,
            mtime: 0,
            version: 0,
            cversion: 0,
            aversion: 0,
            ephemeral_owner: 0,
            data_length: 0,
            num_children: 0,
        }
    }

    #[test]
    fn an_ensemble_is_recognised_by_the_directory_of_the_namespace() {
        let identity = EnsembleIdentity::new("/service/demo/");
        assert_eq!(identity.directory, "/service");
        assert!(identity.is_same(None, false), "there is no cluster yet");
        assert!(identity.is_same(Some(&stat(2, 7)), false));
        for other in [None, Some(stat(2, 8)), Some(stat(3, 7))] {
            assert!(!identity.is_same(other.as_ref(), false), "{other:?}");
        }
        assert!(identity.is_same(Some(&stat(2, 7)), false));
        assert!(identity.is_same(Some(&stat(9, 9)), true), "an operator has deleted the directory");
        assert!(identity.is_same(Some(&stat(9, 9)), false) && !identity.is_same(Some(&stat(2, 7)), false));
    }
}
