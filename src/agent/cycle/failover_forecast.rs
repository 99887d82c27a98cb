//! The leader's forecast of its own loss, for metrics: `pgherdctl forecast` without its requests to the other members.
//! It uses what the members have published in the DCS.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use pgherd_api::FailoverForecast;
use pgherd_cluster::{ClusterView, Lsn, Member, MemberName, PeerAnswer, Role, Status};
use pgherd_config::Dynamic;
use pgherd_ha::forecast::ForecastInput;

/// The leader's WAL position of some time ago. The other members publish their positions once per cycle. Compared with
/// the leader's current position, each of them would lack what the leader has written since.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PastPosition {
    last: Option<(Instant, Lsn)>,
    past: Option<Lsn>,
}

impl PastPosition {
    /// Records the current position. `age`: how old the past one must be; it is at most twice as old if positions are
    /// recorded often.
    pub(crate) fn record(&mut self, now: Instant, position: Lsn, age: Duration) {
        if self.last.is_none_or(|(at, _)| now.duration_since(at) >= age) {
            self.past = self.last.map(|(_, position)| position);
            self.last = Some((now, position));
        }
    }

    /// The past position; `None` if it is not known yet.
    pub(crate) fn get(&self) -> Option<Lsn> {
        self.past
    }
}

/// The snapshot, the settings and the leader's [past position](PastPosition).
type Inputs = (Arc<ClusterView>, Arc<Dynamic>, Lsn);

/// The last forecast. Its inputs change once per cycle at most, and metrics may be requested much more often.
#[derive(Default)]
pub(crate) struct LastForecast(Mutex<Option<(Inputs, FailoverForecast)>>);

impl LastForecast {
    /// The forecast for these inputs.
    pub(crate) fn of(&self, (view, settings, position): Inputs) -> FailoverForecast {
        let mut last = self.0.lock();
        last.take_if(|(was, _)| !Arc::ptr_eq(&was.0, &view) || !Arc::ptr_eq(&was.1, &settings) || was.2 != position);
        let (_, forecast) = last.get_or_insert_with(|| {
            let forecast = failover_forecast(&view, &settings, position);
            ((view, settings, position), forecast)
        });
        forecast.clone()
    }
}

/// What would happen if the leader of this snapshot were lost now. `position`: its [past position](PastPosition).
fn failover_forecast(view: &ClusterView, settings: &Dynamic, position: Lsn) -> FailoverForecast {
    let status = Status { optime: Some(position), ..view.status.clone() };
    let view = ClusterView { status, ..view.clone() };
    let answers: BTreeMap<MemberName, PeerAnswer> =
        view.members.iter().map(|member| (member.name.clone(), published_answer(member))).collect();
    let input = ForecastInput { view: &view, settings, answers: &answers };
    let leader: BTreeSet<MemberName> = view.leader_name().cloned().into_iter().collect();
    let successors = input.succession(&leader);
    let next = successors.first().map(Vec::as_slice).unwrap_or_default();
    // Without a guard, the loss of the agent interrupts no writes, but causes a second primary. 0 seconds would look
    // good.
    let seconds = input.faults(position, next).into_iter().filter_map(|forecast| {
        let outage = forecast.outage.filter(|outage| !outage.is_zero())?;
        Some((forecast.fault.as_str(), outage.expected().as_secs_f64()))
    });
    FailoverForecast { candidates: successors.iter().map(Vec::len).sum(), seconds: seconds.collect() }
}

/// What this member would answer, according to its key in the DCS.
fn published_answer(member: &Member) -> PeerAnswer {
    match member.xlog_location().filter(|_| member.is_running()) {
        Some(position) => PeerAnswer::Answered {
            in_recovery: member.role() != Some(Role::Primary),
            position,
            backlog_bytes: member.replay_lsn().map_or(0, |replayed| position.bytes_since(replayed)),
            timeline: member.timeline(),
            tags: member.tags(),
            watchdog_failed: false,
        },
        None => PeerAnswer::Unreachable("its server does not run".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_cluster::member::PGHERD_VERSION;

    fn cluster() -> ClusterBuilder {
        let names = ["a", "b", "c"];
        let ours = |cluster: ClusterBuilder, name: &&str| cluster.member_field(name, PGHERD_VERSION, json!("0.1.0"));
        names.iter().fold(ClusterBuilder::new(&names), ours)
    }

    #[test]
    fn the_last_forecast_is_not_used_for_other_inputs() {
        let (last, settings) = (LastForecast::default(), Arc::new(Dynamic::default()));
        let candidates =
            |view: &Arc<ClusterView>, lsn| last.of((Arc::clone(view), Arc::clone(&settings), Lsn(lsn))).candidates;
        let [two, three] =
            [&["a", "b"][..], &["a", "b", "c"]].map(|names| Arc::new(ClusterBuilder::new(names).build()));
        assert_eq!(
            [candidates(&two, 1), candidates(&two, 1), candidates(&three, 1), candidates(&three, 1 << 40)],
            [1, 1, 2, 0]
        );
    }

    #[test]
    fn the_members_that_could_take_over_are_counted() {
        let settings = Dynamic::default();
        let count = |cluster: ClusterBuilder| failover_forecast(&cluster.build(), &settings, Lsn(9_000_000)).candidates;
        let at =
            |cluster: ClusterBuilder, name: &str, lsn: u64| cluster.member_field(name, "xlog_location", json!(lsn));
        let current = at(at(cluster(), "b", 9_000_000), "c", 8_999_000);
        assert_eq!(count(current.clone()), 2);
        assert_eq!(count(at(current.clone(), "c", 1000)), 1, "it lacks more than maximum_lag_on_failover");
        let down = current.member_field("c", "state", json!("stopped"));
        assert_eq!(count(down.clone()), 1);
        let barred = down.member_field("b", "tags", json!({"nofailover": true}));
        let forecast = failover_forecast(&barred.build(), &settings, Lsn(9_000_000));
        assert_eq!(forecast.candidates, 0);
        let faults: Vec<&str> = forecast.seconds.iter().map(|(fault, _)| *fault).collect();
        assert_eq!(faults, ["server"], "the other outages do not end by themselves");
    }

    #[test]
    fn without_a_guard_the_loss_of_the_agent_has_no_duration() {
        let faults = |cluster: ClusterBuilder| {
            let forecast = failover_forecast(&cluster.build(), &Dynamic::default(), Lsn(1000));
            forecast.seconds.into_iter().map(|(fault, _)| fault).collect::<Vec<_>>()
        };
        assert_eq!(faults(cluster()), ["server", "agent", "host"]);
        assert_eq!(faults(cluster().member_field("a", "guard_missing", json!(true))), ["server", "host"]);
    }

    #[test]
    fn the_past_position_is_as_old_as_required() {
        let (mut position, began, age) = (PastPosition::default(), Instant::now(), Duration::from_secs(20));
        let mut seen = Vec::new();
        for second in (0..=60).step_by(5) {
            position.record(began + Duration::from_secs(second), Lsn(second), age);
            seen.push(position.get().map(|lsn| second - lsn.0));
        }
        assert_eq!(seen[..4], [None; 4], "not known yet");
        assert!(seen[4..].iter().all(|age| age.is_some_and(|age| (20..40).contains(&age))), "{seen:?}");
    }
}
