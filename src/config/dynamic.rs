//! The dynamic configuration: the settings that all members share, from the DCS key `config`.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub(super) use pgherd_cluster::sites::SLOT_KEYS;
use pgherd_cluster::sites::{SITES, SiteRecord};
use pgherd_cluster::tags::{as_boolish, is_truthy};
use pgherd_cluster::upgrade::{UPGRADE, UpgradeRecord};

use super::backup::BackupPolicy;
use super::finding::Finding;
use super::merge::text;
use super::reader::{Findings, Section, as_plain_number};

/// File name of the copy of the dynamic configuration in the data directory. Patroni uses the same name, so that each
/// of the two programs finds the other's copy.
pub const CACHE_FILE: &str = "patroni.dynamic.json";

/// The setting for the end of maintenance mode: a time such as `2030-01-31T04:00:00Z`. Patroni ignores it.
pub const PAUSE_UNTIL: &str = "pause_until";

/// The maximum of every duration: ten years, so that sums with times cannot overflow.
pub const MAX_DURATION: Duration = Duration::from_secs(315_360_000);

/// The dynamic configuration with defaults and limits applied. `document` is the original from the DCS; adjusted values
/// are not written back.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Dynamic {
    /// The minimum values that were applied to `ttl`, `loop_wait` and `retry_timeout`.
    #[serde(default)]
    pub limits: TimingLimits,
    /// Duration of the leader's lease.
    pub ttl: Duration,
    /// Time between two cycles of the agent.
    pub loop_wait: Duration,
    /// Time limit of a DCS operation, retries included.
    pub retry_timeout: Duration,
    /// Maximum lag of a standby that may become the leader, in bytes.
    pub maximum_lag_on_failover_bytes: u64,
    /// Maximum lag of a standby that may become synchronous, in bytes. `None`: no limit.
    pub maximum_lag_on_syncnode_bytes: Option<u64>,
    /// Number of entries in the DCS key `history`; 0 means all.
    pub max_timelines_history: usize,
    /// A standby on an older timeline than the cluster's must not become the leader.
    pub check_timeline: bool,
    /// How long a crashed primary may take to start again before another member takes over; zero: immediate failover.
    pub primary_start_timeout: Duration,
    /// Time limit for stopping the primary in synchronous mode; zero: no limit.
    pub primary_stop_timeout: Duration,
    /// A stop without progress for this long becomes an immediate shutdown; zero: a third of `ttl`. See
    /// [`Self::stop_limit`].
    #[serde(default)]
    pub stop_timeout: Duration,
    /// How long standbys that still receive WAL wait before they try to become the leader.
    pub primary_race_backoff: Duration,
    /// Synchronous replication. Always off in a standby cluster.
    pub synchronous_mode: SynchronousMode,
    /// Block commits while no synchronous standby is available.
    pub synchronous_mode_strict: bool,
    /// Number of synchronous standbys.
    pub synchronous_node_count: usize,
    /// Logical consumers get a change only when the synchronous standbys have it, from PostgreSQL 17 on.
    #[serde(default)]
    pub manage_synchronized_standby_slots: bool,
    /// Failsafe mode: the primary continues without the DCS as long as all members accept it.
    pub failsafe_mode: bool,
    /// When the other members are witnesses of the leader. Journals of versions without the setting read as `Off`.
    #[serde(default)]
    pub fast_failover: FastFailover,
    /// The standbys keep the leader's hot pages in memory.
    #[serde(default)]
    pub prewarm: bool,
    /// Maintenance mode.
    pub pause: bool,
    /// When maintenance mode ends by itself (`pause_until`), in milliseconds since the epoch. `None`: it does not.
    #[serde(default)]
    pub pause_until_ms: Option<i64>,
    /// How long the replication slot of an absent member is kept; zero: it is dropped at once.
    pub member_slots_ttl: Duration,
    /// Permanent replication slots, as configured.
    pub slots: Map<String, Value>,
    /// Patterns of replication slots that the agent must not touch.
    pub ignore_slots: Vec<Value>,
    /// The section `standby_cluster`, when it contains a host, a port or a restore command.
    pub standby_cluster: Option<StandbyCluster>,
    /// Create a replication slot for each member (`postgresql.use_slots`).
    pub use_slots: bool,
    /// The schedule and the retention of backups.
    #[serde(default)]
    pub backup: BackupPolicy,
    /// The last upgrade to another major version.
    #[serde(default)]
    pub upgrade: Option<UpgradeRecord>,
    /// The record of a cluster that is one of two sites. It decides over `standby_cluster`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<Box<SiteRecord>>,
    /// The original document.
    pub document: Map<String, Value>,
}

/// How long before the end of the lease the server is told to quit: a sixth of the `ttl`, at least a second.
pub fn lease_margin(ttl: Duration) -> Duration {
    (ttl / 6).max(Duration::from_secs(1))
}

/// Old names of settings. They apply when the new name is missing.
const OLD_NAMES: [(&str, &str); 2] =
    [("primary_start_timeout", "master_start_timeout"), ("primary_stop_timeout", "master_stop_timeout")];

/// Timing settings, in seconds: name, default, Patroni's minimum, pgherd's minimum.
const TIMING: [(&str, i64, i64, i64); 3] = [("loop_wait", 10, 1, 1), ("retry_timeout", 10, 3, 1), ("ttl", 30, 20, 5)];

/// The minimum values of `ttl`, `loop_wait` and `retry_timeout`. All members must use the same timing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TimingLimits {
    /// For clusters in which pgherd runs all members: `ttl` 5, `loop_wait` 1, `retry_timeout` 1 second.
    #[default]
    #[serde(rename = "ours")]
    Pgherd,
    /// For clusters in which Patroni runs a member, because it does not accept smaller values: `ttl` 20, `loop_wait` 1,
    /// `retry_timeout` 3 seconds.
    Patroni,
}

impl Default for Dynamic {
    fn default() -> Self {
        Self {
            limits: TimingLimits::Pgherd,
            ttl: Duration::from_secs(30),
            loop_wait: Duration::from_secs(10),
            retry_timeout: Duration::from_secs(10),
            maximum_lag_on_failover_bytes: 1_048_576,
            maximum_lag_on_syncnode_bytes: None,
            max_timelines_history: 0,
            check_timeline: false,
            primary_start_timeout: Duration::from_secs(300),
            primary_stop_timeout: Duration::ZERO,
            stop_timeout: Duration::ZERO,
            primary_race_backoff: Duration::ZERO,
            synchronous_mode: SynchronousMode::Off,
            synchronous_mode_strict: false,
            synchronous_node_count: 1,
            manage_synchronized_standby_slots: false,
            failsafe_mode: false,
            fast_failover: FastFailover::Auto,
            prewarm: true,
            pause: false,
            pause_until_ms: None,
            member_slots_ttl: Duration::from_secs(1800),
            slots: Map::new(),
            ignore_slots: Vec::new(),
            standby_cluster: None,
            use_slots: true,
            backup: BackupPolicy::default(),
            upgrade: None,
            sites: None,
            document: Map::new(),
        }
    }
}

impl Dynamic {
    /// Reads the first dynamic configuration of an agent.
    pub fn from_document(document: &Map<String, Value>) -> (Self, Vec<Finding>) {
        Self::default().after(document)
    }

    /// Reads the dynamic configuration that replaces this one.
    ///
    /// An invalid setting gets its default. The exceptions are `ttl`, `loop_wait`, `retry_timeout` and the section
    /// `postgresql`: if one of them is invalid, the three timing settings and `use_slots` keep their previous values,
    /// with a finding of severity error, while all other settings take effect. Timing settings that contradict each
    /// other are adjusted here, but not in the document. `limits` stays as it is.
    pub fn after(&self, document: &Map<String, Value>) -> (Self, Vec<Finding>) {
        let findings = Findings::default();
        let mut sites = SiteRecord::read(document).map(Box::new);
        if sites.is_none() && document.get(SITES).is_some_and(is_truthy) {
            findings.add(Finding::warning(SITES, "the record `sites` is damaged; the last good one stays in force"));
            sites.clone_from(&self.sites);
        }
        let completed = sites.as_ref().map(|record| record.applied_to(document));
        let top = Section::top(completed.as_ref().unwrap_or(document), &findings);
        let mut settings = Self { sites, ..Self::read(&top) };
        settings.document = document.clone();
        settings.limits = self.limits;
        match check_postgresql(document).and_then(|()| timing(document, self.limits, &findings)) {
            Ok([loop_wait, retry_timeout, ttl]) => {
                (settings.loop_wait, settings.retry_timeout, settings.ttl) = (loop_wait, retry_timeout, ttl);
            }
            Err((path, reason)) => {
                findings.add(Finding::error(path, format!("Exception when setting dynamic_configuration: {reason}")));
                settings.loop_wait = self.loop_wait;
                settings.retry_timeout = self.retry_timeout;
                settings.ttl = self.ttl;
                settings.use_slots = self.use_slots;
            }
        }
        (settings, findings.into_vec())
    }

    fn read(top: &Section<'_>) -> Self {
        let defaults = Self::default();
        let standby_cluster = StandbyCluster::read(&top.section("standby_cluster"));
        let postgresql = top.map().and_then(|map| map.get("postgresql")?.as_object());
        let lag = top.within("maximum_lag_on_failover", 0, i64::MAX);
        let sync_lag = top.integer("maximum_lag_on_syncnode", None).unwrap_or(-1);
        let history = top.within("max_timelines_history", 0, i64::MAX).unwrap_or(0);
        Self {
            maximum_lag_on_failover_bytes: lag.map_or(1_048_576, i64::unsigned_abs),
            maximum_lag_on_syncnode_bytes: u64::try_from(sync_lag).ok().filter(|lag| *lag > 0),
            max_timelines_history: usize::try_from(history).unwrap_or(0),
            check_timeline: top.flag("check_timeline", false),
            primary_start_timeout: seconds(top, "primary_start_timeout", 300),
            primary_stop_timeout: seconds(top, "primary_stop_timeout", 0),
            stop_timeout: top.duration("stop_timeout").unwrap_or_default().min(MAX_DURATION),
            primary_race_backoff: seconds(top, "primary_race_backoff", 0),
            // The primary of a standby cluster is a standby itself: it has no commits of its own that could wait.
            synchronous_mode: match standby_cluster {
                Some(_) => SynchronousMode::Off,
                None => SynchronousMode::read(top),
            },
            synchronous_mode_strict: top.flag("synchronous_mode_strict", false),
            synchronous_node_count: top
                .within("synchronous_node_count", 1, i64::MAX)
                .and_then(|count| usize::try_from(count).ok())
                .unwrap_or(1),
            manage_synchronized_standby_slots: top.flag("manage_synchronized_standby_slots", false),
            failsafe_mode: top.flag("failsafe_mode", false),
            fast_failover: FastFailover::read(top),
            prewarm: top.flag("prewarm", true),
            pause: top.flag("pause", false),
            pause_until_ms: pause_until_ms(top),
            member_slots_ttl: seconds(top, "member_slots_ttl", 1800),
            slots: slots(top),
            ignore_slots: match top.value("ignore_slots") {
                Some(Value::Array(matchers)) => matchers.clone(),
                Some(other) if is_truthy(other) => {
                    top.warn("ignore_slots", "ignore_slots is not a list and is ignored");
                    Vec::new()
                }
                _ => Vec::new(),
            },
            standby_cluster,
            use_slots: uses_slots(postgresql),
            backup: BackupPolicy::read(&top.section("backup")),
            upgrade: top.value(UPGRADE).and_then(|record| UpgradeRecord::deserialize(record).ok()),
            ..defaults
        }
    }

    /// Whether an operator has set `primary_start_timeout`, under one of its names.
    pub fn has_start_timeout(&self) -> bool {
        let (name, old_name) = OLD_NAMES[0];
        [name, old_name].iter().any(|name| self.document.get(*name).is_some_and(|value| !value.is_null()))
    }

    /// How long a stop may go on without progress before it becomes an immediate shutdown.
    pub fn stop_limit(&self) -> Duration {
        if self.stop_timeout.is_zero() { self.ttl / 3 } else { self.stop_timeout }
    }

    /// Whether the two kinds of limits lead to different timing.
    pub fn is_timing_limited(&self) -> bool {
        let under = |limits| timing(&self.document, limits, &Findings::default()).ok();
        under(TimingLimits::Pgherd) != under(TimingLimits::Patroni)
    }

    /// Whether this cluster replicates from another one.
    pub fn is_standby_cluster(&self) -> bool {
        self.standby_cluster.is_some()
    }

    /// Whether commits wait for standbys, in priority or in quorum mode.
    pub fn is_synchronous(&self) -> bool {
        self.synchronous_mode != SynchronousMode::Off
    }

    /// Whether the leader is to have witnesses, by `fast_failover` and the kind of replication.
    pub fn wants_witnesses(&self) -> bool {
        match self.fast_failover {
            FastFailover::Off => false,
            FastFailover::Auto => self.is_synchronous(),
            FastFailover::Always => true,
        }
    }

    /// Whether any of several standbys may confirm a commit.
    pub fn is_quorum(&self) -> bool {
        self.synchronous_mode == SynchronousMode::Quorum
    }
}

fn pause_until_ms(top: &Section<'_>) -> Option<i64> {
    let text = top.text(PAUSE_UNTIL)?;
    let time = text.parse::<jiff::Timestamp>().ok();
    if time.is_none() {
        top.reject_value(
            PAUSE_UNTIL,
            "is not a time such as 2030-01-31T04:00:00Z; maintenance mode does not end by itself",
        );
    }
    Some(time?.as_millisecond())
}

fn seconds(top: &Section<'_>, name: &str, default: u64) -> Duration {
    let old_name = OLD_NAMES.iter().find(|(new, _)| *new == name).map(|(_, old)| *old);
    let is_absent = !top.map().is_some_and(|map| map.contains_key(name));
    let name = old_name.filter(|_| is_absent).unwrap_or(name);
    let number = top.integer(name, Some("s")).map(|number| top.clamped(name, number, 0, i64::MAX));
    Duration::from_secs(number.map_or(default, i64::unsigned_abs)).min(MAX_DURATION)
}

/// Reads `use_slots` of the section `postgresql`. As in Patroni, a value that is not a boolean means no.
pub(super) fn uses_slots(postgresql: Option<&Map<String, Value>>) -> bool {
    postgresql.and_then(|section| section.get("use_slots")).is_none_or(|value| as_boolish(value) == Some(true))
}

/// Permanent replication slots: the first of three keys that is not empty.
fn slots(top: &Section<'_>) -> Map<String, Value> {
    let Some(name) = SLOT_KEYS.into_iter().find(|name| top.value(name).is_some_and(is_truthy)) else {
        return Map::new();
    };
    top.section(name).map().cloned().unwrap_or_default()
}

/// Checks that `postgresql` and `postgresql.parameters` are mappings; the server's configuration is built from them.
fn check_postgresql(document: &Map<String, Value>) -> Result<(), (&'static str, String)> {
    let Some(section) = document.get("postgresql").filter(|section| is_truthy(section)) else { return Ok(()) };
    let Value::Object(section) = section else {
        return Err(("postgresql", "postgresql is not a mapping".to_owned()));
    };
    match section.get("parameters").filter(|parameters| is_truthy(parameters)) {
        Some(parameters) if !parameters.is_object() => {
            Err(("postgresql.parameters", "postgresql.parameters is not a mapping".to_owned()))
        }
        _ => Ok(()),
    }
}

/// Reads `loop_wait`, `retry_timeout` and `ttl`. Raises them to their minimum, and reduces the first two until
/// `loop_wait + 2 * retry_timeout <= ttl`: the leader must be able to retry before its lease ends.
fn timing(
    document: &Map<String, Value>,
    limits: TimingLimits,
    findings: &Findings,
) -> Result<[Duration; 3], (&'static str, String)> {
    let mut values = [0; 3];
    for ((name, default, patroni_minimum, own_minimum), slot) in TIMING.into_iter().zip(&mut values) {
        let minimum = if limits == TimingLimits::Pgherd { own_minimum } else { patroni_minimum };
        let value = match document.get(name) {
            None => default,
            Some(value) => {
                let (text, number) = (text(value), python_int(value));
                number.ok_or_else(|| {
                    (name, format!("{name}='{text}' is not an integer{}", as_plain_number(&text, Some("s"))))
                })?
            }
        };
        if value < minimum {
            findings
                .add(Finding::warning(name, format!("{name}={value} can't be smaller than {minimum}, adjusting...")));
        }
        // One week at most, so that sums cannot overflow.
        *slot = value.clamp(minimum, 604_800);
    }
    let [mut loop_wait, mut retry_timeout, ttl] = values;
    let rule = "Violated the rule \"loop_wait + 2*retry_timeout <= ttl\", where";
    if 1 + 2 * retry_timeout > ttl {
        let smaller = (ttl - 1) / 2;
        findings.add(Finding::warning(
            "ttl",
            format!(
                "{rule} ttl={ttl}. Adjusting loop_wait from {loop_wait} to 1 and retry_timeout from {retry_timeout} \
                 to {smaller}"
            ),
        ));
        (loop_wait, retry_timeout) = (1, smaller);
    } else if loop_wait + 2 * retry_timeout > ttl {
        let smaller = ttl - 2 * retry_timeout;
        findings.add(Finding::warning(
            "ttl",
            format!(
                "{rule} ttl={ttl} and retry_timeout={retry_timeout}. Adjusting loop_wait from {loop_wait} to {smaller}"
            ),
        ));
        loop_wait = smaller;
    }
    Ok([loop_wait, retry_timeout, ttl].map(|seconds| Duration::from_secs(seconds.unsigned_abs())))
}

/// Converts a value like Python's `int`: truncates floats, booleans are 0 and 1, strings must be decimal numbers.
fn python_int(value: &Value) -> Option<i64> {
    match value {
        Value::Bool(flag) => Some(i64::from(*flag)),
        Value::Number(number) => number.as_i64().or_else(|| number.as_f64().map(|float| float as i64)),
        Value::String(text) => text.trim().parse().ok(),
        _ => None,
    }
}

/// The setting `synchronous_mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SynchronousMode {
    /// Commits do not wait for standbys.
    #[default]
    Off,
    /// Commits wait for named standbys, selected by priority.
    Priority,
    /// Commits wait for any of several standbys.
    Quorum,
}

/// The setting `fast_failover`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FastFailover {
    /// After the loss of the leader's host, the members wait until its lease ends.
    #[default]
    Off,
    /// They depose the leader earlier while commits wait for a standby.
    Auto,
    /// They also do so with asynchronous replication.
    Always,
}

impl FastFailover {
    fn read(top: &Section<'_>) -> Self {
        // YAML reads `off` as `false`.
        match top.value("fast_failover").map(|value| super::merge::text(value).to_lowercase()).as_deref() {
            Some("off" | "false" | "no" | "0") => Self::Off,
            None | Some("auto") => Self::Auto,
            Some("always") => Self::Always,
            Some(_) => {
                top.reject_value("fast_failover", "is not auto, always or off; it counts as off");
                Self::Off
            }
        }
    }
}

/// The section `standby_cluster`: the remote server from which the whole cluster replicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyCluster {
    /// Remote host, or several hosts separated by commas.
    pub host: Option<String>,
    /// Remote port.
    pub port: Option<u16>,
    /// Replication slot on the remote primary.
    pub primary_slot_name: Option<String>,
    /// Replica creation methods for the leader of the standby cluster, in order.
    pub create_replica_methods: Vec<String>,
    /// `restore_command` of the server.
    pub restore_command: Option<String>,
    /// `archive_cleanup_command` of the server.
    pub archive_cleanup_command: Option<String>,
    /// `recovery_min_apply_delay` of the server, as configured.
    pub recovery_min_apply_delay: Option<String>,
}

impl SynchronousMode {
    fn read(top: &Section<'_>) -> Self {
        match top.value("synchronous_mode") {
            Some(Value::String(text)) if text.eq_ignore_ascii_case("quorum") => Self::Quorum,
            Some(value) if as_boolish(value).is_none() => {
                top.reject_value("synchronous_mode", "is none of true, false and quorum; false is used");
                Self::Off
            }
            _ if top.flag("synchronous_mode", false) => Self::Priority,
            _ => Self::Off,
        }
    }
}

impl StandbyCluster {
    /// `None` when the section contains neither a host, nor a port, nor a restore command.
    pub(super) fn read(section: &Section<'_>) -> Option<Self> {
        let is_given = |key: &str| section.value(key).is_some_and(is_truthy);
        if !["host", "port", "restore_command"].into_iter().any(is_given) {
            return None;
        }
        let port = section.integer("port", None);
        if port.is_some_and(|port| u16::try_from(port).is_err()) {
            section.warn("port", "standby_cluster.port is not a port number; the default is used");
        }
        Some(Self {
            host: section.text("host"),
            port: port.and_then(|port| u16::try_from(port).ok()),
            primary_slot_name: section.text("primary_slot_name"),
            create_replica_methods: section.texts("create_replica_methods").unwrap_or_default(),
            restore_command: section.text("restore_command"),
            archive_cleanup_command: section.text("archive_cleanup_command"),
            recovery_min_apply_delay: section.text("recovery_min_apply_delay"),
        })
    }
}

#[cfg(test)]
mod tests;
