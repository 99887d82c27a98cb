//! Estimates when lagging members will have caught up with the leader, for `list --watch`. One look at a cluster shows
//! only the lag, not how fast it falls.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::live::history::TimeSeries;
use pgherd_answers::view::MembersView;

/// The minimum time between two values, in case the output is repeated without a pause.
const MIN_STEP: Duration = Duration::from_millis(100);

/// A member: its cluster, Citus group and name.
type MemberId = (String, i64, String);

/// The lag of each member in the last rounds.
pub(crate) struct CatchUpTimes {
    began: Instant,
    lags: RefCell<BTreeMap<MemberId, TimeSeries>>,
}

impl Default for CatchUpTimes {
    fn default() -> Self {
        Self { began: Instant::now(), lags: RefCell::default() }
    }
}

impl CatchUpTimes {
    /// Adds the lags of this round, and estimates the times of members whose lag exceeds `maximum_lag_on_failover`.
    /// `period`: the time between two rounds.
    pub(crate) fn add(&self, views: &mut [MembersView], period: Duration) {
        let (uptime, mut lags) = (self.began.elapsed(), self.lags.borrow_mut());
        for view in views {
            for part in &mut view.parts {
                // Members publish their positions once per cycle, and not at the same time as the leader.
                let window = part.loop_wait * 3;
                for row in &mut part.rows {
                    let lag = row.lag();
                    let id = (view.cluster.clone(), part.group, row.name.clone());
                    let series = lags.entry(id).or_insert_with(|| TimeSeries::new(period.max(MIN_STEP)));
                    series.add(uptime, lag);
                    let time = series.time_to_zero(window).filter(|_| lag.is_some_and(|lag| lag > part.lag_limit));
                    row.catch_up = time.map(|time| time.as_secs());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use pgherd_answers::view::{Groups, members};
    use pgherd_cluster::Lsn;
    use pgherd_cluster::builder::ClusterBuilder;

    #[tokio::test(start_paused = true)]
    async fn a_falling_lag_has_an_end() {
        let times = CatchUpTimes::default();
        let mut shown = Vec::new();
        for round in 0..=15_u64 {
            // `b` replays 1 MB/s more than the leader writes, and `c` nothing.
            let lag = |name: &str| if name == "b" { (100 - 2 * round) << 20 } else { 100 << 20 };
            let cluster = ["b", "c"].iter().fold(ClusterBuilder::new(&["a", "b", "c"]), |cluster, name| {
                cluster.member_field(name, "replay_lsn", json!((1_u64 << 40) - lag(name)))
            });
            let cluster = cluster.with(|view| view.status.optime = Some(Lsn(1 << 40))).build();
            let mut views = [members("demo", Groups::Plain, &cluster, false)];
            times.add(&mut views, Duration::from_secs(2));
            shown.push(views[0].rows().map(|row| row.catch_up).collect::<Vec<_>>());
            tokio::time::advance(Duration::from_secs(2)).await;
        }
        assert_eq!(shown[3], [None; 3], "too early");
        assert_eq!(shown[15], [None, Some(70), None]);
    }
}
