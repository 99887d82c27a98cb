//! Follows the changes that a server reports, and keeps a copy of the keys.
//!
//! The feed first subscribes to the changes and then reads all keys, so no change is lost in between. It also needs no
//! start index, for which the server might no longer have the history.

use std::collections::BTreeMap;
use std::time::Duration;

use reqwest::Response;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::timeout;

use super::client::{Etcd2Client, Etcd2Node};
use crate::http::MAX_RESPONSE_BYTES;
use crate::keyed::KeyStoreError;
use crate::layout::KeyValue;

/// Time limit for opening the feed.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A copy of all keys below a directory, kept up to date.
pub(super) struct KeyFeed {
    changes: Response,
    /// Received data that does not form a complete line yet.
    buffer: Vec<u8>,
    keys: BTreeMap<String, KeyValue>,
    /// The index of the last change in `keys`.
    index: u64,
    /// Signals that the client uses another server. The old one may be isolated and never report a change.
    server_changes: watch::Receiver<u64>,
}

#[derive(Deserialize)]
struct Etcd2Event {
    action: String,
    node: Etcd2Node,
}

impl KeyFeed {
    pub(super) async fn open(client: &Etcd2Client, directory: &str) -> Result<Self, KeyStoreError> {
        let server_changes = client.server_changes();
        let opening = async {
            let changes = client.listen(directory).await?;
            Ok((changes, client.read(directory, false, true).await?))
        };
        let opened = timeout(TIMEOUT, opening).await;
        let (changes, (found, index)) =
            opened.unwrap_or_else(|_| Err(KeyStoreError::NoResponse("no answer".into())))?;
        let keys =
            found.map(Etcd2Node::key_values).unwrap_or_default().into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        Ok(Self { changes, buffer: Vec::new(), keys, index, server_changes })
    }

    /// Returns the keys, sorted, and the index of their last change.
    pub(super) fn keys(&self) -> (Vec<KeyValue>, u64) {
        (self.keys.values().cloned().collect(), self.index)
    }

    /// Waits until a key changes.
    pub(super) async fn next(&mut self) -> Result<(), KeyStoreError> {
        loop {
            while let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                let event =
                    serde_json::from_slice(&line).map_err(|error| KeyStoreError::NoResponse(Box::new(error)))?;
                if self.process(event) {
                    return Ok(());
                }
            }
            let chunk = tokio::select! {
                chunk = self.changes.chunk() => chunk.map_err(|error| KeyStoreError::NoResponse(Box::new(error)))?,
                _ = self.server_changes.changed() => {
                    return Err(KeyStoreError::NoResponse("another server is in use now".into()));
                }
            };
            // The server also closes the stream when it cannot send the changes fast enough.
            let chunk =
                chunk.ok_or_else(|| KeyStoreError::NoResponse("the server has ended the stream of changes".into()))?;
            if self.buffer.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(KeyStoreError::NoResponse("a change exceeds the maximum size".into()));
            }
            self.buffer.extend_from_slice(&chunk);
        }
    }

    /// Applies an event. Returns whether it has changed a key.
    fn process(&mut self, event: Etcd2Event) -> bool {
        apply(&mut self.keys, &mut self.index, event)
    }
}

fn apply(keys: &mut BTreeMap<String, KeyValue>, index: &mut u64, Etcd2Event { action, node }: Etcd2Event) -> bool {
    if node.modified_index <= *index {
        return false;
    }
    *index = node.modified_index;
    let before = keys.len();
    if matches!(action.as_str(), "delete" | "compareAndDelete" | "expire") {
        let below = format!("{}/", node.key.trim_end_matches('/'));
        keys.retain(|key, _| *key != node.key && !key.starts_with(&below));
        return keys.len() < before;
    }
    if node.dir {
        return false;
    }
    let new = node.key_value();
    let is_same = keys.get(&new.key).is_some_and(|old| old.value == new.value);
    keys.insert(new.key.clone(), new);
    !is_same
}

/// Applies one change to a cluster without keys, for tests of the parser.
#[cfg(test)]
pub(super) fn read_changes(line: &[u8]) -> Option<(bool, BTreeMap<String, KeyValue>, u64)> {
    let (mut keys, mut index) = (BTreeMap::new(), 0);
    let is_news = apply(&mut keys, &mut index, serde_json::from_slice(line).ok()?);
    Some((is_news, keys, index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_update_the_keys() {
        let (mut keys, mut index) = (BTreeMap::new(), 3);
        let mut apply = |text: &str| {
            let is_news = super::apply(&mut keys, &mut index, serde_json::from_str(text).unwrap());
            (is_news, keys.keys().map(|key| key.rsplit('/').next().unwrap()).collect::<String>())
        };
        let set = |key: &str, value: &str, at: u64| {
            format!(
                r#"{{"action":"set","node":{{"key":"{key}","value":"{value}","modifiedIndex":{at},"createdIndex":1}}}}"#
            )
        };
        let deleted = |action: &str, key: &str, at: u64| {
            format!(r#"{{"action":"{action}","node":{{"key":"{key}","modifiedIndex":{at},"createdIndex":1}}}}"#)
        };
        assert_eq!(apply(&set("/s/d/a", "1", 3)), (false, String::new()), "the first read contains it");
        assert_eq!(apply(&set("/s/d/a", "1", 4)), (true, "a".into()));
        assert_eq!(apply(&set("/s/d/a", "1", 5)), (false, "a".into()), "the key was only extended");
        assert_eq!(apply(&set("/s/d/m/b", "1", 6)), (true, "ab".into()));
        assert_eq!(apply(&deleted("expire", "/s/d/a", 7)), (true, "b".into()));
        assert_eq!(apply(&deleted("delete", "/s/d/mm", 8)), (false, "b".into()));
        assert_eq!(apply(&deleted("delete", "/s", 9)), (true, String::new()), "the parent directory was deleted");
    }
}
