//! All keys of a cluster, kept up to date by a watch.
//!
//! One connection carries the watch. The first read is a complete one; after it the agent reads only the znodes that an
//! event names. A server sends the event of a change before it answers a later request on the same connection. So once
//! `sync` is answered there and the events before that response are processed, the cache is as current as a complete
//! read at that moment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::future::select_all;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use zookeeper_client::{AddWatchMode, Error, EventType, WatchedEvent};

use super::nodes::{SEQUENTIAL_PREFIX, Znode, Znodes, child, directory, if_exists, parent};
use crate::keyed::KeyStoreError;
use crate::layout::KeyValue;
use pgherd_io::spawn;

/// Keys, sorted by name.
pub(super) type CachedKeys = Arc<Vec<KeyValue>>;

/// The channel on which a reader waits for the current keys.
type Reader = oneshot::Sender<CachedKeys>;

/// The keys below one prefix. Dropping it ends the watch.
pub(super) struct KeyCache {
    pub(super) prefix: String,
    /// The number of changes, and the keys. The channel is closed when the watch has ended.
    keys: watch::Receiver<(u64, CachedKeys)>,
    readers: mpsc::UnboundedSender<Reader>,
    task: AbortOnDropHandle<()>,
}

/// The part of a [`KeyCache`] that the watch uses.
pub(super) struct CacheFeed {
    keys: watch::Sender<(u64, CachedKeys)>,
    readers: mpsc::UnboundedReceiver<Reader>,
}

impl KeyCache {
    /// Creates a cache, and starts `watch`, which fills it.
    pub(super) fn open<F: Future<Output = Result<(), KeyStoreError>> + Send + 'static>(
        prefix: &str,
        watch: impl FnOnce(CacheFeed) -> F,
    ) -> Self {
        let ((sender, keys), (readers, receiver)) =
            (watch::channel((0, CachedKeys::default())), mpsc::unbounded_channel());
        let watch = watch(CacheFeed { keys: sender, readers: receiver });
        let task = async move {
            if let Err(failure) = watch.await {
                tracing::debug!(?failure, "the watch of ZooKeeper has ended");
            }
        };
        Self { prefix: prefix.to_owned(), keys, readers, task: AbortOnDropHandle::new(spawn::task(task)) }
    }

    /// Waits until the keys have changed more than `seen` times, then returns the number of changes and the keys.
    /// `None`: the watch has ended.
    pub(super) async fn changed_since(&self, seen: u64) -> Option<(u64, CachedKeys)> {
        let mut keys = self.keys.clone();
        keys.wait_for(|(changes, _)| *changes > seen).await.ok().map(|keys| keys.clone())
    }

    /// Returns the keys as the server has them now. `None`: the watch has ended, or the server is older than 3.6.
    pub(super) async fn current(&self) -> Option<CachedKeys> {
        let (reader, keys) = oneshot::channel();
        self.readers.send(reader).ok()?;
        keys.await.ok()
    }

    /// Ends the watch, for example because its server does not answer.
    pub(super) fn stop(&self) {
        self.task.abort();
    }
}

impl CacheFeed {
    fn publish(&self, keys: &BTreeMap<String, KeyValue>) {
        let all = Arc::new(keys.values().cloned().collect());
        self.keys.send_modify(|(changes, keys)| (*changes, *keys) = (*changes + 1, all));
    }
}

impl Znodes {
    /// Keeps a cache of the keys below the prefix up to date, until the connection ends or the cache is dropped.
    pub(super) async fn feed(&self, prefix: &str, mut feed: CacheFeed) -> Result<(), KeyStoreError> {
        let path = directory(prefix);
        if self.access.lacks_persistent_watches.load(Ordering::Relaxed) {
            feed.readers.close();
            loop {
                self.watch_each(path, &feed).await?;
            }
        }
        let watcher = self.client.watch(path, AddWatchMode::PersistentRecursive).await;
        // A server before 3.6 ends the connection with this answer. The next connection uses other watches.
        self.access.lacks_persistent_watches.store(matches!(watcher, Err(Error::Unimplemented)), Ordering::Relaxed);
        let mut watcher = watcher?;
        let keys = self.read_below(prefix, false).await?;
        let mut keys: BTreeMap<String, KeyValue> = keys.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        feed.publish(&keys);
        loop {
            let (mut events, mut reader) = (Vec::new(), None);
            tokio::select! {
                event = watcher.changed() => events.push(event),
                next = feed.readers.recv() => match next {
                    Some(next) => reader = Some(next),
                    None => return Ok(()),
                },
            }
            if reader.is_some() {
                self.client.sync("/").await?;
            }
            // After the last event of a session, the library panics if another one is requested.
            while !events.last().is_some_and(is_session_event)
                && let Some(event) = watcher.changed().now_or_never()
            {
                events.push(event);
            }
            if !events.is_empty() {
                self.update(&mut keys, events).await?;
                feed.publish(&keys);
            }
            if let Some(reader) = reader {
                // A reader that has given up needs no answer.
                let _ = reader.send(Arc::clone(&feed.keys.borrow().1));
            }
        }
    }

    /// Reads the znodes that the events name. Leader keys are read last, as in a complete read.
    async fn update(
        &self,
        keys: &mut BTreeMap<String, KeyValue>,
        events: Vec<WatchedEvent>,
    ) -> Result<(), KeyStoreError> {
        let mut changed = BTreeMap::new();
        for event in events {
            if is_session_event(&event) {
                return Err(Error::ConnectionLoss.into());
            }
            let is_leader = event.path.ends_with("/leader");
            changed.insert((is_leader, event.path), event.event_type == EventType::NodeDeleted);
        }
        // Sequential znodes are created and deleted within one transaction.
        changed.retain(|(_, path), _| !path.rsplit('/').next().is_some_and(|name| name.starts_with(SEQUENTIAL_PREFIX)));
        let read =
            |((_, path), is_deleted): (&(bool, String), &bool)| (!is_deleted).then(|| self.client.get_data(path));
        let nodes: Vec<_> = changed.iter().map(read).collect();
        for ((_, path), node) in changed.into_keys().zip(nodes) {
            let node = match node {
                Some(node) => if_exists(node.await)?,
                None => None,
            };
            // A znode with children is a directory, not a key.
            match node.filter(|(_, stat)| stat.num_children == 0) {
                Some((value, stat)) => {
                    keys.remove(parent(&path));
                    keys.insert(path.clone(), Znode { value, stat }.key_value(&path));
                }
                None => drop(keys.remove(&path)),
            }
        }
        Ok(())
    }

    /// For servers before 3.6, whose watches report one event each: reads all keys, watches them, and waits for a
    /// change.
    async fn watch_each(&self, path: &str, feed: &CacheFeed) -> Result<(), KeyStoreError> {
        // The directory may be absent.
        let mut watches = vec![self.client.check_and_watch_stat(path).await?.1];
        let (mut keys, mut directories) = (BTreeMap::new(), vec![path.to_owned()]);
        while let Some(directory) = directories.pop() {
            let Some((names, watch)) = if_exists(self.client.list_and_watch_children(&directory).await)? else {
                continue;
            };
            watches.push(watch);
            for path in names.iter().map(|name| child(&directory, name)) {
                let Some((value, stat, watch)) = if_exists(self.client.get_and_watch_data(&path).await)? else {
                    continue;
                };
                watches.push(watch);
                // An ephemeral znode has no children.
                directories.extend((stat.ephemeral_owner == 0).then(|| path.clone()));
                if stat.num_children == 0 {
                    keys.insert(path.clone(), Znode { value, stat }.key_value(&path));
                }
            }
        }
        feed.publish(&keys);
        let (event, ..) = select_all(watches.into_iter().map(|watch| Box::pin(watch.changed()))).await;
        if is_session_event(&event) { Err(Error::ConnectionLoss.into()) } else { Ok(()) }
    }
}

/// Whether the connection or the session has ended, so that later changes are not reported.
fn is_session_event(event: &WatchedEvent) -> bool {
    event.event_type == EventType::Session
}
