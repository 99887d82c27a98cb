//! The members' addresses as the DCS last showed them, stored in the data directory for the next agent.
//!
//! In failsafe mode, an agent that starts while the DCS is unreachable promises the primary not to take over. It must
//! also be able to follow that primary, because commits may wait for this standby. The address in the primary's
//! request is not trusted (`agent::fencing::promise` explains why), and the server's own settings have none if there
//! was no leader when they were last changed.
//!
//! If all hosts have failed at once, the last leader may have rows that no other member has. Its keys have expired when
//! the hosts return, so the file also names it: the others wait for it for one `ttl`.
//!
//! Only the server's user can write to the data directory. `pg_basebackup` and `pg_rewind` copy the file from other
//! members, or from another cluster, and a member may move to another cluster with its data. So it only counts if it
//! names this cluster, and contains this member with its present address.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use pgherd_cluster::{ClusterView, Member, MemberName, SystemId, Timeline};
use pgherd_io::files;

/// File name in the data directory. The name is pgherd's own: Patroni has no such file.
const FILE: &str = "pgherd.members.json";

/// The addresses of all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberUrls(BTreeMap<MemberName, Urls>);

/// The addresses of one member; empty if its member key has never contained them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Urls {
    /// The address of its PostgreSQL.
    pub(crate) conn_url: String,
    /// The address of its REST API.
    pub(crate) api_url: String,
    /// It was the last leader, and has not released its key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) leads: bool,
    /// In this member's own entry: the stamp of its promises, see `agent::fencing::promise_record`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) stamp: String,
    /// In this member's own entry: namespace and name of its cluster. Files of earlier versions have none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    cluster: String,
    /// In this member's own entry: the IP address of `api_url`, if its host had it. See `agent::fencing::copied_host`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) host_address: Option<IpAddr>,
    /// In this member's own entry: the timeline of its data, if it has created that itself. Nothing else shows that
    /// once it is a standby, and another member may have created the same number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) created: Option<(SystemId, Timeline)>,
}

impl MemberUrls {
    /// Updates the addresses from a new snapshot. The last leader may lead without the DCS after its member key has
    /// expired. So a member without a key is only forgotten when another one leads. `unproven`: this member, while its
    /// server does not lead; a leader key with its name may be from the past.
    pub(crate) fn update(&mut self, view: &ClusterView, unproven: Option<&MemberName>) {
        if let Some(leader) = view.leader_name().filter(|leader| Some(*leader) != unproven) {
            self.0.retain(|name, _| name == leader || view.member(name).is_some());
        }
        for member in &view.members {
            let known = self.0.entry(member.name.clone()).or_default();
            if let Some(url) = member.conn_url() {
                url.clone_into(&mut known.conn_url);
            }
            if let Some(url) = member.api_url() {
                url.clone_into(&mut known.api_url);
            }
        }
    }

    /// Records the last leader; `None`: it has released its key.
    pub(crate) fn set_leader(&mut self, leader: Option<&MemberName>) {
        for (name, known) in &mut self.0 {
            known.leads = leader == Some(name);
        }
    }

    /// Records the timeline that this member has created. What a copied file says of other members is removed.
    pub(crate) fn set_created(&mut self, me: &MemberName, created: Option<&(SystemId, Timeline)>) {
        for (name, known) in &mut self.0 {
            known.created = created.filter(|_| name == me).cloned();
        }
    }

    /// The last leader, if it had not released its key.
    pub(crate) fn leader(&self) -> Option<&MemberName> {
        self.0.iter().find_map(|(name, known)| known.leads.then_some(name))
    }

    /// The members, as far as the addresses show them.
    pub(crate) fn members(&self) -> impl Iterator<Item = Member> {
        self.0.iter().map(|(name, known)| {
            let mut member = Member::unknown(name.clone());
            for (key, url) in [("conn_url", &known.conn_url), ("api_url", &known.api_url)] {
                member.data.insert(key.to_owned(), url.as_str().into());
            }
            member
        })
    }

    /// Returns the addresses of a member.
    pub(crate) fn get(&self, member: &MemberName) -> Option<&Urls> {
        self.0.get(member)
    }

    /// Whether these are the addresses of the cluster to which the member with this name and address belongs.
    pub(crate) fn contains(&self, name: &MemberName, conn_url: &str) -> bool {
        self.get(name).is_some_and(|known| known.conn_url == conn_url)
    }

    /// The member whose agent has stored them, if it had this address. A copy of the data has another one.
    pub(crate) fn writer_at(&self, conn_url: &str) -> Option<&MemberName> {
        self.0
            .iter()
            .find_map(|(name, known)| (!known.cluster.is_empty() && known.conn_url == conn_url).then_some(name))
    }

    /// Whether the agent that stored them belonged to another cluster than this one.
    pub(crate) fn are_foreign(&self, cluster: &str) -> bool {
        self.0.values().any(|known| !known.cluster.is_empty() && known.cluster != cluster)
    }

    /// Stores the addresses in this data directory, with the cluster, a stamp and the host in this member's entry.
    pub(crate) fn write(
        &self,
        dir: &Path,
        me: &MemberName,
        cluster: &str,
        stamp: Option<&str>,
        host_address: Option<IpAddr>,
    ) -> io::Result<()> {
        let mut stamped = self.clone();
        if let Some(own) = stamped.0.get_mut(me) {
            own.stamp = stamp.unwrap_or_default().to_owned();
            own.host_address = host_address;
            cluster.clone_into(&mut own.cluster);
        }
        files::replace(&dir.join(FILE), serde_json::to_string(&stamped)?.as_bytes(), 0o600)
    }

    /// Reads the addresses that an earlier agent stored. Without a valid file there are none.
    pub(crate) fn read(dir: &Path) -> Self {
        let path = dir.join(FILE);
        let Ok(text) = fs::read_to_string(&path) else { return Self::default() };
        serde_json::from_str(&text).unwrap_or_else(|error| {
            tracing::warn!("{} is not used: {error}", path.display());
            Self::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use pgherd_cluster::builder::ClusterBuilder;

    #[test]
    fn the_next_agent_knows_the_addresses_of_a_leader_whose_keys_have_expired() {
        let (a, b): (MemberName, MemberName) = ("a".into(), "b".into());
        let without_a = || {
            let gone = |view: &mut ClusterView| view.members.retain(|member| *member.name != *"a");
            ClusterBuilder::new(&["a", "b"]).with(gone)
        };
        let mut known = MemberUrls::default();
        known.update(&ClusterBuilder::new(&["a", "b"]).build(), None);
        known.update(&without_a().build(), None);
        known.update(&without_a().unlocked().build(), None);
        assert!(known.contains(&a, "postgres://a:5432/postgres"));
        assert!(!known.contains(&a, "postgres://elsewhere:5432/postgres"), "the file of another cluster");

        let dir = tempfile::tempdir().unwrap();
        assert_eq!(MemberUrls::read(dir.path()), MemberUrls::default());
        known.set_leader(Some(&a));
        known.write(dir.path(), &b, "", None, None).unwrap();
        assert_eq!(MemberUrls::read(dir.path()), known);
        let file = dir.path().join(FILE);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(MemberUrls::read(dir.path()).leader(), Some(&a));
        known.set_leader(None);
        assert_eq!(known.leader(), None, "it has released its key");
        let api_urls: Vec<_> = known.members().map(|member| member.api_url().map(str::to_owned)).collect();
        assert_eq!(api_urls, ["http://a:8008/patroni", "http://b:8008/patroni"].map(|url| Some(url.to_owned())));
        // As version 0.1 wrote it.
        fs::write(&file, r#"{"a":{"conn_url":"postgres://a:5432/postgres","api_url":"http://a:8008/patroni"}}"#)
            .unwrap();
        let old = MemberUrls::read(dir.path());
        assert!(old.contains(&a, "postgres://a:5432/postgres") && old.leader().is_none() && !old.are_foreign("x/y"));
        fs::write(&file, "{").unwrap();
        assert_eq!(MemberUrls::read(dir.path()), MemberUrls::default());

        known.update(&without_a().leader("b").build(), Some(&b));
        assert!(known.get(&a).is_some(), "the leader key of b may be from the past");
        known.update(&without_a().leader("b").build(), None);
        assert!(known.get(&a).is_none() && known.get(&b).is_some(), "another member leads");
    }

    #[test]
    fn what_releases_have_stored_opens_whole() {
        pgherd_testing::released::assert_opens_as::<MemberUrls>(FILE);
    }
}
