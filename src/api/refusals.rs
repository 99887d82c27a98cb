//! Limits the records of refused requests. Every client can cause them, and each one is a write to the DCS.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// For this time, the same refusal is only counted.
const SAME_FOR: Duration = Duration::from_secs(60);

/// At most [`MOST`] refusals are recorded within [`PERIOD`].
const MOST: usize = 20;
const PERIOD: Duration = Duration::from_secs(600);

/// The recent refusals of one kind of clients.
#[derive(Debug, Default)]
pub(super) struct RefusalLimit {
    recorded: VecDeque<(Instant, String)>,
    left_out: u64,
}

impl RefusalLimit {
    /// `None`: this refusal is only counted. Otherwise the number of those since the last record.
    pub(super) fn admit(&mut self, text: &str, now: Instant) -> Option<u64> {
        self.recorded.retain(|(at, _)| now - *at < PERIOD);
        let is_repeated = self.recorded.iter().any(|(at, known)| known == text && now - *at < SAME_FOR);
        if is_repeated || self.recorded.len() >= MOST {
            self.left_out += 1;
            return None;
        }
        self.recorded.push_back((now, text.to_owned()));
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_is_not_recorded_is_counted() {
        let (mut limit, now) = (RefusalLimit::default(), Instant::now());
        assert_eq!(["a", "a", "a", "b"].map(|text| limit.admit(text, now)), [Some(0), None, None, Some(2)]);
        assert_eq!(limit.admit("a", now + SAME_FOR), Some(0));
        let recorded = (0..1000).filter(|number| limit.admit(&number.to_string(), now + SAME_FOR).is_some()).count();
        assert_eq!(recorded, MOST - 3);
        assert_eq!(limit.admit("c", now + PERIOD), Some(1000 - recorded as u64));
    }
}
