//! How the hook waits for a state, and what it writes to its log while it waits.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cluster::printable;
use crate::io::failure::Failure;
use crate::io::terminal::print_message;

/// The time between two looks.
const PERIOD: Duration = Duration::from_millis(500);

/// What one look has found.
pub(super) enum Seen<T> {
    Done(T),
    /// The text says what is missing.
    NotYet(String),
    /// A member does work that may take any time, such as a copy of the data. The time limit begins again.
    Working(String),
}

impl Seen<()> {
    pub(super) fn unless(missing: Option<String>) -> Self {
        missing.map_or(Self::Done(()), Self::NotYet)
    }
}

pub(super) fn say(line: &str) {
    print_message(&printable::message(line));
}

/// Looks until the state is reached, a look fails, or the time limit is over.
pub(super) async fn until<T>(
    limit: Duration,
    mut look: impl AsyncFnMut() -> Result<Seen<T>, Failure>,
) -> Result<T, Failure> {
    let (mut since, mut said) = (Instant::now(), String::new());
    loop {
        let why = match look().await? {
            Seen::Done(value) => return Ok(value),
            Seen::NotYet(why) if since.elapsed() >= limit => {
                let text = format!("gave up after {} s (hooks.timeoutSeconds)", limit.as_secs());
                return Err(Failure::new(text).because(why));
            }
            Seen::NotYet(why) => why,
            Seen::Working(why) => {
                since = Instant::now();
                why
            }
        };
        if why != said {
            say(&format!("Waiting: {why}"));
            said = why;
        }
        sleep(PERIOD).await;
    }
}
