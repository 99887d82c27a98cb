//! Remembers that the DCS refuses this member's writes. The member cannot publish that in its key.

use std::time::Duration;

use tokio::time::Instant;

use pgherd_cluster::event::short;
use pgherd_cluster::redact;
use pgherd_cluster::symptoms::{FailingStep, StepError};
use pgherd_dcs::DcsError;
use pgherd_io::failure::chain;

/// Refusals count when they have lasted for this time.
const LEAST: Duration = Duration::from_secs(3);

/// Refusals in a row. They end by time, because a write of an unchanged key succeeds without a request.
#[derive(Clone, Debug)]
pub(crate) struct DcsRefusal {
    message: String,
    first: Instant,
    last: Instant,
    until: Instant,
}

impl DcsRefusal {
    /// Adds the error of a write that the next cycle repeats, within `loop_wait`.
    pub(crate) fn note(known: &mut Option<Self>, error: &DcsError, loop_wait: Duration) {
        if matches!(error, DcsError::Refused { .. } | DcsError::Denied { .. }) {
            let (now, message) = (Instant::now(), short(&redact::text(&chain(error))));
            let first = known.as_ref().filter(|it| now < it.until).map_or(now, |it| it.first);
            *known = Some(Self { message, first, last: now, until: now + loop_wait + LEAST });
        }
    }

    /// `None`: the refusals are new, or over.
    pub(crate) fn error(&self) -> Option<StepError> {
        let counts = self.last - self.first >= LEAST && Instant::now() < self.until;
        counts.then(|| StepError { step: FailingStep::DcsWrite, object: None, message: self.message.clone() })
    }
}
