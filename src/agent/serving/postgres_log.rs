//! Answers `GET /postgres_log`: messages from the log of the local PostgreSQL.
//!
//! Only clients that may send commands may read them; without access control, that is any client. One request at a time
//! reads files, in a thread of its own, and then the files rest for as long as that took, up to [`MAX_REST`]. So
//! requests do not occupy the disk, which the server needs.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use pgherd_cluster::event::EventsHead;
use pgherd_cluster::{Event, EventKind, MemberName};
use pgherd_io::clock::{Clock, SystemClock};
use pgherd_io::spawn;
use pgherd_postgres::Server;
use pgherd_postgres::server_log::LogFiles;

/// How long a request waits for others.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// The longest rest. After a disk has not answered for an hour, the log must not stay unreadable for another hour.
const MAX_REST: Duration = Duration::from_secs(30);

/// Reads the log files of one server.
pub(crate) struct PostgresLog {
    server: Arc<Server>,
    /// One permit: held while files are read and during the rest, also after the client has disconnected.
    reading: Arc<Semaphore>,
}

impl PostgresLog {
    pub(crate) fn new(server: Arc<Server>) -> Self {
        Self { server, reading: Arc::new(Semaphore::new(1)) }
    }

    /// Returns an [`EventsHead`] and one event per message, as JSON lines. Times are in milliseconds since the epoch.
    pub(crate) async fn read(&self, member: &MemberName, since_ms: i64, until_ms: i64) -> Result<String, String> {
        let Ok(Ok(permit)) = timeout(MAX_WAIT, Arc::clone(&self.reading).acquire_owned()).await else {
            return Err("other requests read PostgreSQL's log; try again later".to_owned());
        };
        let files = LogFiles::find(self.server.installation()).await?;
        let read = spawn::blocking(move || {
            let began = Instant::now();
            let found = files.read(since_ms, until_ms);
            let rest = began.elapsed().min(MAX_REST);
            spawn::task(async move {
                tokio::time::sleep(rest).await;
                drop(permit);
            });
            found
        });
        let found = read.await.map_err(|error| error.to_string())?;
        let found = found.map_err(|error| format!("PostgreSQL's log cannot be read: {error}"))?;
        let now_ms = SystemClock.now_ms();
        let head = EventsHead { member: member.clone(), now_ms, started_ms: 0, next: 0, problem: found.problem };
        let mut text = serde_json::to_string(&head).unwrap_or_default() + "\n";
        for (at_ms, message) in found.messages {
            let event = Event::new(at_ms, EventKind::Postgres, Some(member), &message);
            text += &serde_json::to_string(&event).unwrap_or_default();
            text.push('\n');
        }
        Ok(text)
    }
}
