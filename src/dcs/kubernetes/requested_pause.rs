//! The header `Retry-After`, with which an overloaded server asks for a pause.

use std::sync::Arc;
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{DATE, RETRY_AFTER};
use jiff::Timestamp;
use jiff::fmt::rfc2822;
use parking_lot::Mutex;
use tokio::time::Instant;

use pgherd_io::clock::local_now;

/// The longest pause that a server gets. Each operation has a time limit as well.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Until when a server wants no further request.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestedPause(Arc<Mutex<Option<Instant>>>);

impl RequestedPause {
    /// Processes the headers of a response.
    pub(super) fn observe(&self, headers: &HeaderMap) {
        if let Some(pause) = retry_after(headers, local_now().timestamp()) {
            *self.0.lock() = Some(Instant::now() + pause);
        }
    }

    /// The rest of the pause; zero if there is none.
    pub(super) fn left(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }
}

/// Parses the header, which contains seconds or a date. A date is compared with the server's own clock if the response
/// shows that one.
fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let date = |text: &str| rfc2822::DateTimeParser::new().parse_timestamp(text).ok();
    let pause = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let sent_at = headers.get(DATE).and_then(|sent| date(sent.to_str().ok()?));
            Duration::try_from(date(text)?.duration_since(sent_at.unwrap_or(now))).unwrap_or_default()
        }
    };
    Some(pause.min(MAX_PAUSE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_contains_seconds_or_a_date() {
        let now = Timestamp::from_second(1_800_000_000).unwrap();
        let parsed = |text: &str, sent_at: Option<&str>| {
            let mut headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]);
            headers.extend(sent_at.map(|date| (DATE, date.parse().unwrap())));
            retry_after(&headers, now).map(|pause| pause.as_secs())
        };
        assert_eq!(parsed("5", None), Some(5));
        assert_eq!(parsed("86400", None), Some(60), "the pause is bounded");
        assert_eq!(parsed("Fri, 15 Jan 2027 08:00:07 GMT", None), Some(7));
        assert_eq!(parsed("Fri, 15 Jan 2027 09:00:07 GMT", Some("Fri, 15 Jan 2027 09:00:00 GMT")), Some(7));
        assert_eq!(parsed("Fri, 15 Jan 2027 07:00:00 GMT", None), Some(0), "it is over");
        assert_eq!(parsed("soon", None), None);
        assert_eq!(retry_after(&HeaderMap::new(), now), None);
    }
}
