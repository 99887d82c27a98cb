//! The settings of the dynamic configuration that the CLI uses.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Map, Value};

use pgherd_cluster::ClusterView;
use pgherd_cluster::tags::{as_boolish, as_integer, is_truthy};
use pgherd_config::dynamic::MAX_DURATION;
use pgherd_config::{Dynamic, PAUSE_UNTIL};

/// The modes that the dynamic configuration enables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mode {
    /// Maintenance mode.
    pub is_paused: bool,
    /// When maintenance mode ends by itself.
    pub paused_until: Option<Timestamp>,
    /// Synchronous replication (`synchronous_mode`), with or without a quorum.
    pub is_synchronous: bool,
    /// Quorum commit (`synchronous_mode: quorum`).
    pub is_quorum: bool,
    /// Standby cluster: the leader replicates from another cluster.
    pub is_standby_cluster: bool,
}

impl Mode {
    /// Reads the modes from a dynamic configuration.
    pub fn of(document: Option<&Map<String, Value>>) -> Self {
        let get = |key: &str| document.and_then(|document| document.get(key));
        let on = |key: &str| get(key).and_then(as_boolish).unwrap_or(false);
        let is_quorum = get("synchronous_mode").and_then(Value::as_str).is_some_and(|t| t.to_lowercase() == "quorum");
        let is_standby_cluster = get("standby_cluster").and_then(Value::as_object).is_some_and(|section| {
            ["host", "port", "restore_command"].iter().any(|key| section.get(*key).is_some_and(is_truthy))
        });
        let is_synchronous = (on("synchronous_mode") || is_quorum) && !is_standby_cluster;
        let is_paused = on("pause");
        let end = get(PAUSE_UNTIL).and_then(Value::as_str).and_then(|time| time.parse().ok());
        Self {
            is_paused,
            paused_until: end.filter(|_| is_paused),
            is_synchronous,
            is_quorum: is_quorum && is_synchronous,
            is_standby_cluster,
        }
    }

    /// The end of maintenance mode as text: ` until 2030-01-31T04:00:00Z`; empty if it does not end by itself.
    pub fn pause_end(&self) -> String {
        self.paused_until.map(|end| format!(" until {end}")).unwrap_or_default()
    }
}

/// `maximum_lag_on_failover` in bytes, or its default of 1 MiB.
pub fn lag_limit(document: Option<&Map<String, Value>>) -> u64 {
    let set = document.and_then(|document| as_integer(document.get("maximum_lag_on_failover")?));
    set.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or(1_048_576)
}

/// The durations of the dynamic configuration that determine how long members may take to respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTiming {
    /// `ttl`: duration of the leader's lease.
    pub ttl: Duration,
    /// `loop_wait`: time between two cycles of an agent.
    pub loop_wait: Duration,
    /// `retry_timeout`: time limit of one DCS operation.
    pub retry_timeout: Duration,
    /// `primary_start_timeout`: how long PostgreSQL may take to start.
    pub start_timeout: Duration,
}

impl ClusterTiming {
    /// Reads the durations. A missing or wrong value has its default. `ttl`, `loop_wait` and `retry_timeout` are as
    /// set, without the adjustments of the members: `doctor` checks them, and patronictl prints `loop_wait`.
    pub fn of(view: &ClusterView) -> Self {
        let seconds = |key: &str, default| {
            let value = view.config_document().and_then(|document| as_integer(document.get(key)?));
            Duration::from_secs(value.and_then(|seconds| u64::try_from(seconds).ok()).unwrap_or(default))
                .min(MAX_DURATION)
        };
        let settings = view.config_document().map(|document| Dynamic::from_document(document).0).unwrap_or_default();
        Self {
            ttl: seconds("ttl", 30),
            loop_wait: seconds("loop_wait", 10),
            retry_timeout: seconds("retry_timeout", 10),
            start_timeout: settings.primary_start_timeout,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use pgherd_cluster::builder::ClusterBuilder;

    #[test]
    fn sums_of_unlimited_durations_do_not_overflow() {
        let unlimited = |view: &mut ClusterView| {
            let document = view.config.as_mut().and_then(|config| config.document.as_mut()).unwrap();
            for key in ["ttl", "loop_wait", "retry_timeout", "primary_start_timeout"] {
                document.insert(key.to_owned(), json!(i64::MAX / 2));
            }
        };
        let timing = ClusterTiming::of(&ClusterBuilder::new(&["a"]).with(unlimited).build());
        let durations = [timing.ttl, timing.loop_wait, timing.retry_timeout, timing.start_timeout];
        assert_eq!(durations, [MAX_DURATION; 4]);
    }

    #[test]
    fn the_start_timeout_may_have_a_unit_or_its_old_name() {
        for (name, value) in [("primary_start_timeout", json!("10min")), ("master_start_timeout", json!(600))] {
            let set = |view: &mut ClusterView| {
                let document = view.config.as_mut().and_then(|config| config.document.as_mut()).unwrap();
                document.insert(name.to_owned(), value);
            };
            let timing = ClusterTiming::of(&ClusterBuilder::new(&["a"]).with(set).build());
            assert_eq!(timing.start_timeout, Duration::from_secs(600), "{name}");
        }
    }
}
