//! Measures the response time of the DCS with the same requests that the agents send.

use std::time::Duration;

use tokio::time::Instant;

use super::{Dcs, DcsError};
use pgherd_cluster::Version;

/// After this time, a slow DCS gets no further request of the same kind.
const TIME_LIMIT: Duration = Duration::from_secs(2);

/// Reads a cluster and makes conditional writes, up to `samples` times each. Returns the sorted durations of both.
pub async fn measure(dcs: &dyn Dcs, samples: usize) -> Result<(Vec<Duration>, Vec<Duration>), DcsError> {
    let view = dcs.load().await?;
    let (mut reads, mut writes) = (Vec::new(), Vec::new());
    while is_incomplete(&reads, samples) {
        reads.push(measured(dcs.load()).await?);
    }
    // These writes change nothing, because no key ever has this version. Even if one had, it would get its present
    // value.
    let document = view.config_document().cloned().unwrap_or_default();
    while is_incomplete(&writes, samples) {
        let never = Some(Version::new(i64::MAX.unsigned_abs()));
        writes.push(measured(dcs.write_config(&document, never)).await?);
    }
    reads.sort_unstable();
    writes.sort_unstable();
    Ok((reads, writes))
}

fn is_incomplete(times: &[Duration], samples: usize) -> bool {
    times.len() < samples && times.iter().sum::<Duration>() < TIME_LIMIT
}

async fn measured<T>(call: impl Future<Output = Result<T, DcsError>>) -> Result<Duration, DcsError> {
    let begin = Instant::now();
    call.await?;
    Ok(begin.elapsed())
}
