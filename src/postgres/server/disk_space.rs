//! Watches the free space of the server's file systems. A primary whose disk is full goes on, but its clients get an
//! error for each write that needs space.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::data::data_dir_removal::{free_bytes, tablespace_links};

use super::{ServerInner, blocking};

/// Time between two checks.
const PERIOD: Duration = Duration::from_secs(5);

/// With less space, the file system is full, in bytes: PostgreSQL extends a table by up to 0.5 MB at once.
const LEAST_BYTES: u64 = 1 << 20;

/// Checks until the task is dropped. Notifies the agent when the result changes.
pub(super) async fn watch(inner: Arc<ServerInner>) {
    loop {
        tokio::time::sleep(PERIOD).await;
        let (data_dir, wal_dir) = (inner.installation.data_dir(), inner.installation.wal_dir());
        let place = wal_dir.clone();
        let space = blocking(move || Ok(nix::sys::statvfs::statvfs(&place).ok())).await.ok().flatten();
        inner.known.lock().is_wal_disk_low = space.is_some_and(|space| space.blocks_available() < space.blocks() / 10);
        let places = move || [wal_dir, data_dir.clone()].into_iter().chain(tablespace_links(&data_dir)).collect();
        let full = shortage(places, LEAST_BYTES).await;
        let before = std::mem::replace(&mut inner.known.lock().full_disk, full.clone());
        match (&before, &full) {
            (None, Some(full)) => tracing::warn!("{full}: PostgreSQL refuses writes that need space"),
            (Some(_), None) => tracing::info!("there is free space on the server's disks again"),
            (Some(_), Some(_)) | (None, None) => continue,
        }
        inner.events.notify_one();
    }
}

/// The first of these directories whose file system has less free space than this, in the words of the system.
pub(super) async fn shortage(
    places: impl FnOnce() -> Vec<PathBuf> + Send + 'static,
    least_bytes: u64,
) -> Option<String> {
    let is_full = move |place: &PathBuf| free_bytes(place).is_some_and(|free| free < least_bytes);
    let found = blocking(move || Ok(places().into_iter().find(is_full))).await.ok().flatten();
    found.map(|place| format!("No space left on device ({})", place.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_place_without_space_is_found_and_an_absent_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let (space, absent) = (dir.path().to_owned(), dir.path().join("absent"));
        let places = vec![absent, space];
        // This file system has no blocks.
        let with_full = [places.clone(), vec!["/proc".into()]].concat();
        assert_eq!(shortage(|| with_full, LEAST_BYTES).await.as_deref(), Some("No space left on device (/proc)"));
        assert_eq!(shortage(|| places, LEAST_BYTES).await, None);
    }
}
