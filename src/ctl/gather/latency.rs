//! Measures the response time of the DCS with the same requests that the agents send.

use std::time::{Duration, Instant};

use crate::cluster::Version;
use crate::ctl::view::Groups;
use crate::ctl::{Context, CtlError};
use crate::dcs::DcsError;

/// After this time, a slow DCS gets no further request of the same kind.
const TIME_LIMIT: Duration = Duration::from_secs(2);

/// Reads a cluster and makes conditional writes, up to `samples` times each. Returns the sorted durations of both.
pub(crate) async fn measure(
    context: &Context<'_>,
    cluster: &str,
    groups: Groups,
    samples: usize,
) -> Result<(Vec<Duration>, Vec<Duration>), CtlError> {
    let dcs = context.dcs(cluster, groups)?;
    let view = context.load(cluster, groups).await?;
    let (mut reads, mut writes) = (Vec::new(), Vec::new());
    while is_incomplete(&reads, samples) {
        reads.push(measured(context, "reading", dcs.load()).await?);
    }
    // These writes change nothing, because no key ever has this version. Even if one had, it would get its present
    // value.
    let document = view.config_document().cloned().unwrap_or_default();
    while is_incomplete(&writes, samples) {
        let never = Some(Version::new(i64::MAX.unsigned_abs()));
        writes.push(measured(context, "writing", dcs.write_config(&document, never)).await?);
    }
    reads.sort_unstable();
    writes.sort_unstable();
    Ok((reads, writes))
}

fn is_incomplete(times: &[Duration], samples: usize) -> bool {
    times.len() < samples && times.iter().sum::<Duration>() < TIME_LIMIT
}

async fn measured<T>(
    context: &Context<'_>,
    what: &str,
    call: impl Future<Output = Result<T, DcsError>>,
) -> Result<Duration, CtlError> {
    #[allow(clippy::disallowed_methods, reason = "measures real time")]
    let begin = Instant::now();
    context.call_dcs(format!("the DCS failed at {what}"), call).await?;
    Ok(begin.elapsed())
}
