//! A cache of the members' addresses from the last `list`. With it, the members can be asked if the DCS does not
//! answer.
//!
//! There is one file per cluster below `$XDG_CACHE_HOME/pgherd` (or `~/.cache/pgherd`). Its name also depends on the
//! DCS and the namespace, because clusters in different DCSs may have the same name. Errors are ignored: without the
//! cache, everything else still works.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use pgherd_answers::view::{KnownFrom, MembersView, MissingMember, Part, Row};
use pgherd_cluster::MemberName;
use pgherd_config::{DcsConfig, OperatorConfig};

/// A member with its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CachedMember {
    /// Its name.
    pub name: String,
    /// The Citus group; 0 without Citus.
    pub group: i64,
    /// The URL of its REST API.
    pub api_url: String,
    /// Host and port of its PostgreSQL.
    pub address: Option<(String, u16)>,
    /// The system identifier of the cluster that it belonged to.
    #[serde(default)]
    pub system_id: Option<String>,
    /// When it was first found missing; `None` if it is present.
    #[serde(default)]
    pub missing_since: Option<Timestamp>,
}

/// A member that has been missing for this time counts as removed on purpose.
const REMOVED_AFTER: SignedDuration = SignedDuration::from_hours(24);

#[derive(Default, Serialize, Deserialize)]
struct CacheFile {
    namespace: String,
    cluster: String,
    members: Vec<CachedMember>,
}

/// The cache file of one cluster.
pub(crate) struct MemberCache {
    path: Option<PathBuf>,
    namespace: String,
    cluster: String,
}

impl MemberCache {
    /// Determines the path of the file without reading it. Without a home directory, there is no cache.
    pub(crate) fn new(environment: &BTreeMap<String, String>, settings: &OperatorConfig, cluster: &str) -> Self {
        let directory = |name: &str| environment.get(name).filter(|path| path.starts_with('/')).map(PathBuf::from);
        let cache = directory("XDG_CACHE_HOME").or_else(|| directory("HOME").map(|home| home.join(".cache")));
        let namespace = settings.namespace.trim_matches('/').to_owned();
        let mut hosts = match &settings.dcs {
            DcsConfig::Etcd3(etcd) => etcd.hosts.iter().chain(&etcd.hosts_file).cloned().collect(),
            other => vec![format!("{other:?}")],
        };
        hosts.sort();
        let mut hasher = DefaultHasher::new();
        (hosts, &namespace, cluster).hash(&mut hasher);
        let is_plain = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        let readable: String = cluster.chars().filter(is_plain).take(40).collect();
        let file = format!("members-{readable}-{:016x}.json", hasher.finish());
        let path = cache.map(|cache| cache.join("pgherd").join(file));
        Self { path, namespace, cluster: cluster.to_owned() }
    }

    /// The members at the last update.
    pub(crate) fn load(&self) -> Vec<CachedMember> {
        let text = self.path.as_ref().and_then(|path| std::fs::read(path).ok());
        let document: CacheFile = text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
        let is_it = document.namespace == self.namespace && document.cluster == self.cluster;
        if is_it { document.members } else { Vec::new() }
    }

    /// Deletes the file of a removed cluster, whose members are not missing.
    pub(crate) fn delete(&self) {
        if let Some(path) = &self.path {
            let _ = std::fs::remove_file(path);
        }
    }

    /// Removes a member that has left for good.
    pub(crate) fn forget(&self, name: &str) {
        let mut members = self.load();
        let before = members.len();
        members.retain(|member| member.name != name);
        if let Some(path) = self.path.as_ref().filter(|_| members.len() < before) {
            let (namespace, cluster) = (self.namespace.clone(), self.cluster.clone());
            let _ = write(path, &CacheFile { namespace, cluster, members });
        }
    }

    /// Adds to `view` the members that were present earlier and are missing now, and saves the present addresses.
    pub(crate) fn update(&self, view: &mut MembersView, now: Timestamp) {
        let earlier = self.load();
        let mut members: Vec<CachedMember> = view.parts.iter().flat_map(cached_members).collect();
        for mut member in earlier.iter().cloned() {
            let Some(part) = view.parts.iter_mut().find(|part| part.group == member.group) else {
                // The view does not contain the group of this member.
                members.push(member);
                continue;
            };
            let is_there = part.rows.iter().any(|row| row.name == member.name);
            let since = *member.missing_since.get_or_insert(now);
            // With another system identifier, this is a new cluster with the same name.
            let is_same = part.initialize.is_some() && part.initialize == member.system_id;
            if is_there || !is_same || now.duration_since(since) > REMOVED_AFTER {
                continue;
            }
            let (name, since) = (member.name.clone(), Some(since.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()));
            let slot = MemberName::from(name.as_str()).slot_name();
            let is_it = |missing: &&mut MissingMember| {
                missing.name == name || (missing.known_from == KnownFrom::Slot && missing.name == slot)
            };
            match part.missing.iter_mut().find(is_it) {
                // A slot name does not determine the member name, so replace it by the name from the cache.
                Some(missing) => (missing.name, missing.since) = (name, since),
                None => part.missing.push(MissingMember { name, known_from: KnownFrom::EarlierList, since }),
            }
            members.push(member);
        }
        let Some(path) = self.path.as_ref().filter(|_| !members.is_empty() && members != earlier) else { return };
        let (namespace, cluster) = (self.namespace.clone(), self.cluster.clone());
        let _ = write(path, &CacheFile { namespace, cluster, members });
    }
}

fn cached_members(part: &Part) -> impl Iterator<Item = CachedMember> + '_ {
    let cached = move |row: &Row| {
        Some(CachedMember {
            name: row.name.clone(),
            group: part.group,
            api_url: row.api_url.clone()?,
            address: row.address.clone(),
            system_id: part.initialize.clone(),
            missing_since: None,
        })
    };
    part.rows.iter().filter_map(cached)
}

/// Replaces the file atomically, because another process may read it at the same time.
fn write(path: &Path, document: &CacheFile) -> std::io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(&serde_json::to_vec_pretty(document)?)?;
    file.persist(path).map(drop).map_err(|error| error.error)
}
