//! Notices a server that was started outside of the agent, as operators do in maintenance mode, by watching the pid
//! file.

use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::unix::AsyncFd;

use crate::processes::process::{PidFile, Postmaster, readable};

use super::{ServerInner, blocking};

/// The postmaster writes this file line by line when it starts.
const PID_FILE: &str = "postmaster.pid";

/// How long to wait before trying again to watch the data directory, for example because it does not exist.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Notifies the agent of every change of the pid file, unless the agent itself is starting a server. Never returns; can
/// be dropped at any time.
pub(super) async fn notify_changes(inner: &ServerInner) {
    loop {
        if let Some(watch) = PidFileWatch::begin(inner.installation.data_dir()).await {
            // The file may have been written before the watch began.
            let data_dir = watch.data_dir.clone();
            let is_there =
                blocking(move || Ok(PidFile::read(&data_dir).is_some_and(|file| Postmaster::of(file.pid).is_some())));
            let mut is_written = is_there.await.unwrap_or(false) || watch.written().await;
            while is_written {
                if !inner.is_job_running() {
                    inner.events.notify_one();
                }
                is_written = watch.written().await;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Watches the pid file of a data directory.
struct PidFileWatch {
    data_dir: PathBuf,
    inotify: Inotify,
    /// A duplicate of the inotify descriptor, to wait for events.
    readable: AsyncFd<OwnedFd>,
}

impl PidFileWatch {
    /// `None`: the directory cannot be watched.
    async fn begin(data_dir: PathBuf) -> Option<Self> {
        let watched = data_dir.clone();
        // This call blocks while the disk does not answer.
        let begun = blocking(move || {
            let begin = || {
                let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
                let is_gone = AddWatchFlags::IN_DELETE_SELF | AddWatchFlags::IN_MOVE_SELF;
                inotify.add_watch(&watched, AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_ONLYDIR | is_gone)?;
                nix::Result::Ok(inotify)
            };
            Ok(begin().ok())
        });
        let inotify = begun.await.ok()??;
        let readable = readable(inotify.as_fd().try_clone_to_owned().ok()?)?;
        Some(Self { data_dir, inotify, readable })
    }

    /// Waits until the pid file is written. `false`: the directory no longer exists.
    async fn written(&self) -> bool {
        loop {
            let Ok(mut ready) = self.readable.readable().await else { return false };
            let Ok(read) = ready.try_io(|_| self.inotify.read_events().map_err(std::io::Error::from)) else { continue };
            let Ok(events) = read else { return false };
            let is_gone = AddWatchFlags::IN_DELETE_SELF | AddWatchFlags::IN_MOVE_SELF | AddWatchFlags::IN_IGNORED;
            if events.iter().any(|event| event.mask.intersects(is_gone)) {
                return false;
            }
            if events.iter().any(|event| event.name.as_deref() == Some(OsStr::new(PID_FILE))) {
                return true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn only_writes_to_the_pid_file_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path().join("data");
        assert!(PidFileWatch::begin(data_dir.clone()).await.is_none());
        std::fs::create_dir(&data_dir).unwrap();
        let watch = PidFileWatch::begin(data_dir.clone()).await.unwrap();
        std::fs::write(data_dir.join("postmaster.opts"), "postgres").unwrap();
        assert!(tokio::time::timeout(Duration::ZERO, watch.written()).await.is_err());
        std::fs::write(data_dir.join(PID_FILE), "1\n").unwrap();
        assert!(tokio::time::timeout(LONG, watch.written()).await.unwrap());
        std::fs::remove_dir_all(&data_dir).unwrap();
        assert!(!tokio::time::timeout(LONG, watch.written()).await.unwrap());
    }
}
