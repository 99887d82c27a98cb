//! Measures the response time of the DCS, from here or else from a member.

use std::time::Duration;

use crate::{Context, CtlError};
use pgherd_answers::view::Groups;
use pgherd_api::gateway::{DcsLatency, DcsRead};
use pgherd_dcs::latency;

/// Returns the sorted durations of up to `samples` reads, and of as many conditional writes.
pub(crate) async fn measure(
    context: &Context<'_>,
    cluster: &str,
    groups: Groups,
    samples: usize,
) -> Result<(Vec<Duration>, Vec<Duration>), CtlError> {
    let measured = match context.through_members(cluster)? {
        Some(members) => members.read(DcsRead::Latency).await.map(|DcsLatency { reads, writes }| (reads, writes)),
        None => latency::measure(&*context.dcs(cluster, groups)?, samples).await,
    };
    measured.map_err(|error| CtlError::dcs("could not measure how fast the DCS answers", error))
}
