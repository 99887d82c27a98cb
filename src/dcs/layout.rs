//! Names of the keys and formats of the documents in a key-value store.
//!
//! Pure: it converts keys into a view and documents into values. All backends with keys use it, so that agents of
//! pgherd and Patroni agree on every name. Reading accepts the formats of all versions of Patroni; writing uses the
//! current one.

use std::collections::BTreeMap;

use serde::Deserialize;

use pgherd_cluster::{ClusterView, LeaderKey, Member, MemberName, Session, Version};

pub mod read;
pub mod write;

#[cfg(test)]
pub(super) mod tests;

/// A key with its value and the data that the store keeps about it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The complete name of the key.
    pub key: String,
    /// The value's bytes.
    pub value: Vec<u8>,
    /// The version that the last write created.
    pub version: Version,
    /// The session that the key belongs to. The store deletes the key with it.
    pub session: Option<Session>,
}

impl KeyValue {
    /// Creates a key for tests and models, with version 1 and without a session.
    pub fn new(key: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        Self { key: key.into(), value: value.into(), version: Version::new(1), session: None }
    }

    /// The value as text; invalid UTF-8 is replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.value).into_owned()
    }
}

/// The session for the number of a lease; 0 means that there is none.
pub fn session_of_lease(lease: i64) -> Option<Session> {
    (lease != 0).then(|| Session(lease.to_string()))
}

/// The names of the keys of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Layout {
    scope_prefix: String,
    group: Option<u32>,
}

impl Layout {
    /// The keys of `scope` in `namespace`. A Citus group has its own level below the scope.
    pub fn new(namespace: &str, scope: &str, group: Option<u32>) -> Self {
        let path = [namespace, scope].join("/");
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        Self { scope_prefix: format!("/{}/", parts.join("/")), group }
    }

    /// The common prefix of the cluster's keys. It ends with a slash.
    pub fn prefix(&self) -> String {
        match self.group {
            Some(group) => format!("{}{group}/", self.scope_prefix),
            None => self.scope_prefix.clone(),
        }
    }

    /// The prefix of the keys that a snapshot reads. For a Citus coordinator it includes the keys of the workers.
    pub fn read_prefix(&self) -> String {
        if self.is_coordinator() { self.scope_prefix.clone() } else { self.prefix() }
    }

    /// Returns the first path components below the prefix, sorted and without duplicates.
    pub fn names<'a>(&self, keys: impl Iterator<Item = &'a str>) -> Vec<String> {
        let prefix = self.prefix();
        let first = |key: &'a str| key.strip_prefix(&prefix)?.split_once('/').map(|(first, _)| first);
        let names: std::collections::BTreeSet<&str> = keys.filter_map(first).collect();
        names.into_iter().filter(|name| !name.is_empty()).map(str::to_owned).collect()
    }

    /// Returns the views of all clusters by name. The layout must have an empty scope, and the keys must be sorted.
    /// `group`: the Citus group to read of each cluster.
    pub fn views(&self, keys: &[KeyValue], group: Option<u32>) -> BTreeMap<String, ClusterView> {
        let prefix = self.prefix();
        let name = |kv: &KeyValue| Some(kv.key.strip_prefix(&prefix)?.split_once('/')?.0.to_owned());
        let of_one = |keys: &[KeyValue]| {
            let name = keys.first().and_then(name).filter(|name| !name.is_empty())?;
            let layout = Self { scope_prefix: format!("{prefix}{name}/"), group };
            Some((name, layout.view(keys)))
        };
        keys.chunk_by(|one, next| name(one) == name(next)).filter_map(of_one).collect()
    }

    /// Whether this is the Citus coordinator, whose view includes the other groups.
    fn is_coordinator(&self) -> bool {
        self.group == Some(0)
    }

    /// The complete name of a key of this cluster, such as `leader` or `config`.
    pub fn key(&self, relative: &str) -> String {
        format!("{}{relative}", self.prefix())
    }

    /// The complete name of a member's key.
    pub fn member(&self, name: &str) -> String {
        format!("{}members/{name}", self.prefix())
    }

    /// Creates the view from keys that were read below [`Layout::read_prefix`].
    pub fn view(&self, keys: &[KeyValue]) -> ClusterView {
        if self.is_coordinator() {
            coordinator_view_from_keys(&self.scope_prefix, keys)
        } else {
            view_from_keys(&self.prefix(), keys)
        }
    }

    /// As [`Layout::view`], but copies unchanged members from an older view instead of parsing them.
    pub(super) fn view_after(&self, old: &ClusterView, keys: &[KeyValue]) -> ClusterView {
        if self.is_coordinator() { self.view(keys) } else { view_from_changed_keys(&self.prefix(), keys, &old.members) }
    }
}

/// The end of the range of all keys that start with `prefix`: the prefix with its last byte incremented. Bytes that
/// cannot be incremented are dropped. If none is left, one zero byte means "to the end of the store", as in etcd.
pub fn range_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

/// Creates the view of the cluster whose keys are below `prefix`, which ends with a slash. Other keys are ignored.
pub fn view_from_keys(prefix: &str, keys: &[KeyValue]) -> ClusterView {
    view_from_changed_keys(prefix, keys, &[])
}

/// As [`view_from_keys`], but does not parse `known` members, sorted by name, whose key has not changed.
fn view_from_changed_keys(prefix: &str, keys: &[KeyValue], known: &[Member]) -> ClusterView {
    let mut view = ClusterView::default();
    let (mut status, mut optime) = (None, None);
    for kv in keys {
        let Some(relative) = kv.key.strip_prefix(prefix) else { continue };
        let value = kv.value.as_slice();
        match relative {
            "initialize" => view.initialize = Some(kv.text()),
            "config" => view.config = Some(read::config(value, kv.version)),
            "leader" => view.leader = Some(leader(kv)),
            "status" => status = Some(read::status(value)),
            "optime/leader" => optime = Some(read::legacy_optime(value)),
            "failover" => view.failover = Some(read::failover(value, kv.version)),
            "sync" => view.sync = read::sync(value, kv.version),
            "history" => view.history = Some(read::history(value)),
            "failsafe" => view.failsafe = read::failsafe(value),
            other => {
                let known = other.strip_prefix("members/").and_then(|name| {
                    let index = known.binary_search_by(|member| member.name.as_str().cmp(name)).ok()?;
                    known.get(index).filter(|known| known.version == kv.version && known.session == kv.session)
                });
                view.members.extend(known.cloned().or_else(|| member(other, kv)));
            }
        }
    }
    view.status = status.or(optime).unwrap_or_default();
    view.members.sort_by(|a, b| a.name.cmp(&b.name));
    view
}

/// Creates the view of a Citus cluster below `scope_prefix`: group 0, with the other groups as its workers. Path
/// components that are not plain decimal numbers are ignored.
fn coordinator_view_from_keys(scope_prefix: &str, keys: &[KeyValue]) -> ClusterView {
    let group_of = |kv: &KeyValue| group_number(kv.key.strip_prefix(scope_prefix)?.split_once('/')?.0);
    let mut groups: BTreeMap<u32, Vec<KeyValue>> = BTreeMap::new();
    for kv in keys {
        if let Some(group) = group_of(kv) {
            groups.entry(group).or_default().push(kv.clone());
        }
    }
    let view = |(group, keys): (u32, Vec<KeyValue>)| (group, view_from_keys(&format!("{scope_prefix}{group}/"), &keys));
    let mut workers: BTreeMap<u32, ClusterView> = groups.into_iter().map(view).collect();
    let own = workers.remove(&0).unwrap_or_default();
    ClusterView { workers, ..own }
}

fn group_number(text: &str) -> Option<u32> {
    let is_plain = text == "0" || (!text.starts_with('0') && text.bytes().all(|b| b.is_ascii_digit()));
    is_plain.then(|| text.parse().ok()).flatten()
}

fn leader(kv: &KeyValue) -> LeaderKey {
    LeaderKey { name: MemberName::from(kv.text()), version: kv.version, session: kv.session.clone() }
}

fn member(relative: &str, kv: &KeyValue) -> Option<Member> {
    let name = relative.strip_prefix("members/")?;
    if name.is_empty() || name.contains('/') {
        return None;
    }
    let data = read::member(&kv.value);
    Some(Member { name: name.into(), version: kv.version, session: kv.session.clone(), data })
}

/// Parses a dump of the form `{"prefix": …, "kvs": [{"key", "value", "mod_revision", "lease"}, …]}` into the prefix and
/// the keys. Recorded clusters in `tests/fixtures` have this form.
///
/// # Errors
///
/// The text is not such a dump.
#[doc(hidden)]
pub fn keys_from_dump(text: &str) -> Result<(String, Vec<KeyValue>), serde_json::Error> {
    #[derive(Deserialize)]
    struct Dump {
        prefix: String,
        kvs: Vec<DumpEntry>,
    }
    #[derive(Deserialize)]
    struct DumpEntry {
        key: String,
        value: String,
        mod_revision: u64,
        lease: i64,
    }
    let dump: Dump = serde_json::from_str(text)?;
    let key = |e: DumpEntry| KeyValue {
        key: e.key,
        value: e.value.into_bytes(),
        version: Version::new(e.mod_revision),
        session: session_of_lease(e.lease),
    };
    Ok((dump.prefix, dump.kvs.into_iter().map(key).collect()))
}
