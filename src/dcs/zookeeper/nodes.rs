//! Maps keys and their versions to znodes.
//!
//! The version of a key is the number of the transaction that last wrote it (`mzxid`). ZooKeeper itself compares only
//! the number of writes since the creation of a znode, which starts at 0 again when the znode is deleted and created.
//! So a conditional write has two conditions: the number of writes is the one that was read, and no znode was created
//! in the same directory since. For the second condition the transaction creates a sequential znode, whose name ends
//! with the number of znodes that were ever created there, and deletes it by the name that it has if there were no
//! others. The znode is never visible. (The number starts at 0 again when the whole directory is deleted. It is not
//! expected that the directory is then filled in the same way during a single request.)

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use zookeeper_client::{
    Acls, Client, CreateMode, CreateOptions, Error, MultiWriteError, MultiWriteResult, MultiWriter, Stat,
};

use super::access::ZooKeeperAccess;
use crate::keyed::KeyStoreError;
use crate::layout::{KeyValue, session_of_lease};
use pgherd_cluster::Version;

/// Maximum number of tries when other clients write concurrently.
const TRIES: usize = 10;

/// The name prefix of the sequential znodes.
pub(super) const SEQUENTIAL_PREFIX: &str = "pgherd-";

/// The znodes, accessed through one connection.
pub(super) struct Znodes {
    pub(super) client: Client,
    pub(super) access: Arc<ZooKeeperAccess>,
}

pub(super) struct Znode {
    pub(super) value: Vec<u8>,
    pub(super) stat: Stat,
}

/// Some znodes of one directory, with the data to detect later whether they were replaced.
struct DirectorySnapshot {
    directory: String,
    /// The number of znodes that were ever created in the directory. `None`: the directory is absent.
    creations: Option<u32>,
    nodes: Vec<Option<Znode>>,
}

impl Znode {
    fn version(&self) -> Version {
        version(&self.stat)
    }

    pub(super) fn key_value(self, path: &str) -> KeyValue {
        let (version, session) = (self.version(), session_of_lease(self.stat.ephemeral_owner));
        KeyValue { key: path.to_owned(), value: self.value, version, session }
    }
}

fn version(stat: &Stat) -> Version {
    Version::new(stat.mzxid.cast_unsigned())
}

/// The path of a prefix, without the slash at its end.
pub(super) fn directory(prefix: &str) -> &str {
    Some(prefix.trim_end_matches('/')).filter(|path| !path.is_empty()).unwrap_or("/")
}

pub(super) fn parent(path: &str) -> &str {
    directory(path.rsplit_once('/').map_or("", |(parent, _)| parent))
}

pub(super) fn child(directory: &str, name: &str) -> String {
    format!("{}/{name}", directory.trim_end_matches('/'))
}

fn contended() -> KeyStoreError {
    KeyStoreError::NoResponse("other clients change the keys all the time".into())
}

/// Converts the error for an absent znode into `None`.
pub(super) fn if_exists<T>(answer: Result<T, Error>) -> Result<Option<T>, Error> {
    match answer {
        Ok(found) => Ok(Some(found)),
        Err(Error::NoNode) => Ok(None),
        Err(error) => Err(error),
    }
}

impl Znodes {
    pub(super) fn new(client: Client, access: Arc<ZooKeeperAccess>) -> Self {
        Self { client, access }
    }

    pub(super) fn uses(&self, access: &Arc<ZooKeeperAccess>) -> bool {
        Arc::ptr_eq(&self.access, access)
    }

    pub(super) fn session(&self) -> i64 {
        self.client.session_id().0
    }

    pub(super) fn session_timeout(&self) -> Duration {
        self.client.session_timeout()
    }

    fn create_options(&self, mode: CreateMode) -> CreateOptions<'_> {
        mode.with_acls(Acls::new(self.access.acls()))
    }

    /// A write that changes nothing. When the server answers it, also with an error, a majority has recorded it. The
    /// client sends requests in the order of the calls, so later reads are at least as current.
    fn confirm(&self) -> impl Future<Output = Result<(), Error>> {
        let mut writer = self.client.new_multi_writer();
        let prepared = writer.add_check_version("/", -1);
        let written = writer.commit();
        async move {
            prepared?;
            match written.await {
                Ok(_) | Err(MultiWriteError::OperationFailed { source: Error::NoNode | Error::NoAuth, .. }) => Ok(()),
                Err(error) => Err(error.into()),
            }
        }
    }

    /// Reads these paths, which have the same parent, as the majority has them.
    async fn snapshot(&self, paths: &[&str]) -> Result<DirectorySnapshot, KeyStoreError> {
        let directory = parent(paths.first().copied().unwrap_or_default());
        let confirmed = self.confirm();
        // The directory is read first, so that a znode that is created afterwards counts as a change.
        let parent_stat = self.client.check_stat(directory);
        let nodes: Vec<_> = paths.iter().map(|path| self.client.get_data(path)).collect();
        confirmed.await?;
        // `cversion` is the number of creations and deletions, `num_children` the difference between them.
        let creations = |stat: Stat| stat.cversion.cast_unsigned().wrapping_add(stat.num_children.cast_unsigned()) / 2;
        let mut seen = DirectorySnapshot {
            directory: directory.to_owned(),
            creations: parent_stat.await?.map(creations),
            nodes: Vec::new(),
        };
        for node in nodes {
            seen.nodes.push(if_exists(node.await)?.map(|(value, stat)| Znode { value, stat }));
        }
        Ok(seen)
    }

    async fn snapshot_one(&self, path: &str) -> Result<(DirectorySnapshot, Option<Znode>), KeyStoreError> {
        let mut seen = self.snapshot(&[path]).await?;
        let node = seen.nodes.pop().flatten();
        Ok((seen, node))
    }

    /// Executes the operations that `add` adds, if no znode was created in the directory since the snapshot. `None`: a
    /// condition does not hold, so the caller must read again.
    async fn write_if_unchanged(
        &self,
        seen: &DirectorySnapshot,
        add: impl FnOnce(&mut MultiWriter<'_>) -> Result<(), Error>,
    ) -> Result<Option<Vec<MultiWriteResult>>, KeyStoreError> {
        let Some(creations) = seen.creations else {
            self.make_directory(&seen.directory).await?;
            return Ok(None);
        };
        let mut writer = self.client.new_multi_writer();
        let sequential = child(&seen.directory, SEQUENTIAL_PREFIX);
        writer.add_create(&sequential, b"", &self.create_options(CreateMode::PersistentSequential))?;
        writer.add_delete(&format!("{sequential}{creations:010}"), None)?;
        add(&mut writer)?;
        match writer.commit().await {
            Ok(results) => Ok(Some(results)),
            Err(MultiWriteError::OperationFailed {
                source: Error::BadVersion | Error::NoNode | Error::NodeExists,
                ..
            }) => Ok(None),
            Err(error) => Err(Error::from(error).into()),
        }
    }

    /// Creates a directory and its parents, including those of the path in `hosts`.
    async fn make_directory(&self, path: &str) -> Result<(), KeyStoreError> {
        let whole = format!("{}{path}", self.client.path().trim_end_matches('/'));
        let top = self.client.clone().chroot("/").unwrap_or_else(|client| client);
        Ok(top.mkdir(directory(&whole), &self.create_options(CreateMode::Persistent)).await?)
    }

    pub(super) async fn read(&self, path: &str) -> Result<Option<KeyValue>, KeyStoreError> {
        Ok(self.snapshot_one(path).await?.1.map(|node| node.key_value(path)))
    }

    /// Reads all keys below the prefix, leader keys last. A znode with children is a directory, not a key.
    pub(super) async fn read_below(&self, prefix: &str, is_latest: bool) -> Result<Vec<KeyValue>, KeyStoreError> {
        if is_latest {
            self.confirm().await?;
        } else {
            // At least as current as earlier responses of other servers.
            self.client.sync("/").await?;
        }
        let (mut keys, mut leaders) = (Vec::new(), Vec::new());
        let mut directories = vec![directory(prefix).to_owned()];
        while !directories.is_empty() {
            let children = self.children(&directories).await?;
            let (last, paths): (Vec<_>, Vec<_>) = children.into_iter().partition(|path| path.ends_with("/leader"));
            leaders.extend(last);
            directories = self.read_znodes(paths, &mut keys).await?;
        }
        self.read_znodes(leaders, &mut keys).await?;
        keys.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(keys)
    }

    async fn children(&self, directories: &[String]) -> Result<Vec<String>, Error> {
        let lists: Vec<_> = directories.iter().map(|path| self.client.list_children(path)).collect();
        let mut paths = Vec::new();
        for (directory, names) in directories.iter().zip(lists) {
            let names = if_exists(names.await)?.unwrap_or_default();
            paths.extend(names.iter().map(|name| child(directory, name)));
        }
        Ok(paths)
    }

    /// Adds the keys at these paths to `keys`, and returns the paths that are directories.
    async fn read_znodes(&self, paths: Vec<String>, keys: &mut Vec<KeyValue>) -> Result<Vec<String>, Error> {
        let nodes: Vec<_> = paths.iter().map(|path| self.client.get_data(path)).collect();
        let mut directories = Vec::new();
        for (path, node) in paths.into_iter().zip(nodes) {
            match if_exists(node.await)? {
                Some((_, stat)) if stat.num_children > 0 => directories.push(path),
                Some((value, stat)) => keys.push(Znode { value, stat }.key_value(&path)),
                None => {}
            }
        }
        Ok(directories)
    }

    pub(super) async fn names(&self, prefix: &str) -> Result<Vec<String>, KeyStoreError> {
        self.confirm().await?;
        let paths = self.children(&[directory(prefix).to_owned()]).await?;
        let mut names: Vec<String> = self.read_znodes(paths, &mut Vec::new()).await?;
        names.iter_mut().for_each(|path| *path = path.rsplit('/').next().unwrap_or_default().to_owned());
        names.sort();
        Ok(names)
    }

    /// Creates a key. `None`: it exists already.
    pub(super) async fn create(&self, path: &str, value: &[u8]) -> Result<Option<Version>, KeyStoreError> {
        for _ in 0..TRIES {
            match self.client.create(path, value, &self.create_options(CreateMode::Persistent)).await {
                Ok((stat, _)) => return Ok(Some(version(&stat))),
                Err(Error::NodeExists) => return Ok(None),
                Err(Error::NoNode) => self.make_directory(parent(path)).await?,
                Err(error) => return Err(error.into()),
            }
        }
        Err(contended())
    }

    pub(super) async fn put(&self, path: &str, value: &[u8]) -> Result<Version, KeyStoreError> {
        for _ in 0..TRIES {
            if let Some(stat) = if_exists(self.client.set_data(path, value, None).await)? {
                return Ok(version(&stat));
            }
            if let Some(version) = self.create(path, value).await? {
                return Ok(version);
            }
        }
        Err(contended())
    }

    /// Writes a key if it has this version. `None`: it does not, or is absent.
    pub(super) async fn replace(
        &self,
        path: &str,
        value: &[u8],
        expected: Version,
    ) -> Result<Option<Version>, KeyStoreError> {
        for _ in 0..TRIES {
            let (seen, node) = self.snapshot_one(path).await?;
            let Some(node) = node.filter(|node| node.version() == expected) else { return Ok(None) };
            let written = self
                .write_if_unchanged(&seen, |writer| writer.add_set_data(path, value, Some(node.stat.version)))
                .await?;
            if let Some(MultiWriteResult::SetData { stat }) = written.and_then(|mut results| results.pop()) {
                return Ok(Some(version(&stat)));
            }
        }
        Err(contended())
    }

    /// Deletes a key. `false`: it does not have the expected version, or is absent.
    pub(super) async fn delete(&self, path: &str, expected: Option<Version>) -> Result<bool, KeyStoreError> {
        let Some(expected) = expected else {
            if_exists(self.client.delete(path, None).await)?;
            return Ok(true);
        };
        for _ in 0..TRIES {
            let (seen, node) = self.snapshot_one(path).await?;
            let Some(node) = node.filter(|node| node.version() == expected) else { return Ok(false) };
            if self
                .write_if_unchanged(&seen, |writer| writer.add_delete(path, Some(node.stat.version)))
                .await?
                .is_some()
            {
                return Ok(true);
            }
        }
        Err(contended())
    }

    pub(super) async fn delete_prefix(&self, prefix: &str) -> Result<(), KeyStoreError> {
        for _ in 0..TRIES {
            let mut paths = vec![directory(prefix).to_owned()];
            let mut level = paths.clone();
            while !level.is_empty() {
                level = self.children(&level).await?;
                paths.extend_from_slice(&level);
            }
            let mut is_done = true;
            // The requests are sent in this order, the deepest znodes first.
            let deleted: Vec<_> = paths.iter().rev().map(|path| self.client.delete(path, None)).collect();
            for outcome in deleted {
                match if_exists(outcome.await) {
                    // Another process writes there concurrently.
                    Err(Error::NotEmpty) => is_done = false,
                    other => drop(other?),
                }
            }
            if is_done {
                return Ok(());
            }
        }
        Err(contended())
    }

    /// Creates a key of this session. See [`crate::keyed::KeyStore::create_session_key`].
    pub(super) async fn create_session_key(
        &self,
        path: &str,
        value: &[u8],
        unchanged: Option<(String, Option<Version>)>,
    ) -> Result<bool, KeyStoreError> {
        for _ in 0..TRIES {
            let mut paths = vec![path];
            paths.extend(unchanged.as_ref().map(|(path, _)| path.as_str()));
            let mut seen = self.snapshot(&paths).await?;
            let other = if unchanged.is_some() { seen.nodes.pop().flatten() } else { None };
            let is_changed = |(_, expected): &(_, Option<Version>)| other.as_ref().map(Znode::version) != *expected;
            if seen.nodes.iter().any(Option::is_some) || unchanged.as_ref().is_some_and(is_changed) {
                return Ok(false);
            }
            let add = |writer: &mut MultiWriter<'_>| {
                if let (Some((path, _)), Some(other)) = (&unchanged, &other) {
                    writer.add_check_version(path, other.stat.version)?;
                }
                writer.add_create(path, value, &self.create_options(CreateMode::Ephemeral))
            };
            if self.write_if_unchanged(&seen, add).await?.is_some() {
                return Ok(true);
            }
        }
        Err(contended())
    }

    /// Attaches a key to this session by replacing the znode that was read. `false`: the directory has changed, so the
    /// caller must read again.
    async fn attach(
        &self,
        seen: &DirectorySnapshot,
        path: &str,
        value: &[u8],
        old: Option<Znode>,
    ) -> Result<bool, KeyStoreError> {
        let add = |writer: &mut MultiWriter<'_>| {
            if let Some(old) = old {
                writer.add_delete(path, Some(old.stat.version))?;
            }
            writer.add_create(path, value, &self.create_options(CreateMode::Ephemeral))
        };
        Ok(self.write_if_unchanged(seen, add).await?.is_some())
    }

    /// See [`crate::keyed::KeyStore::renew_session_key`].
    pub(super) async fn renew_session_key(
        &self,
        path: &str,
        value: &[u8],
        leaves_absent: &AtomicBool,
    ) -> Result<bool, KeyStoreError> {
        // Two requests are sufficient in the usual case.
        let (confirmed, node) = (self.confirm(), self.client.get_data(path));
        confirmed.await?;
        if if_exists(node.await)?.is_some_and(|(found, stat)| found == value && stat.ephemeral_owner == self.session())
        {
            return Ok(true);
        }
        for _ in 0..TRIES {
            let (seen, node) = self.snapshot_one(path).await?;
            if node.as_ref().map_or_else(|| leaves_absent.load(Ordering::Acquire), |node| node.value != value) {
                return Ok(false);
            }
            let is_held = node.as_ref().is_some_and(|node| node.stat.ephemeral_owner == self.session());
            if is_held || self.attach(&seen, path, value, node).await? {
                return Ok(true);
            }
        }
        Err(contended())
    }

    /// Writes a key of this session unconditionally.
    pub(super) async fn put_session_key(&self, path: &str, value: &[u8]) -> Result<(), KeyStoreError> {
        let written = if_exists(self.client.set_data(path, value, None).await)?;
        if written.is_some_and(|stat| stat.ephemeral_owner == self.session()) {
            return Ok(());
        }
        for _ in 0..TRIES {
            let (seen, node) = self.snapshot_one(path).await?;
            let held = node.as_ref().filter(|node| node.stat.ephemeral_owner == self.session());
            let is_written = match held.map(|node| node.stat.version) {
                Some(version) => self
                    .write_if_unchanged(&seen, |writer| writer.add_set_data(path, value, Some(version)))
                    .await?
                    .is_some(),
                None => self.attach(&seen, path, value, node).await?,
            };
            if is_written {
                return Ok(());
            }
        }
        Err(contended())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_and_paths() {
        assert_eq!((directory("/service/demo/"), directory("/")), ("/service/demo", "/"));
        assert_eq!((parent("/service/demo"), parent("/service"), parent("/")), ("/service", "/", "/"));
        assert_eq!((child("/", "a"), child("/a", "b")), ("/a".to_owned(), "/a/b".to_owned()));
    }
}
