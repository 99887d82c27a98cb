//! The live data of one cluster, for `top` and `web`.
//!
//! [`feed`] reads the cluster continuously. [`LiveCluster`] turns its updates into one [`LiveView`], which contains
//! everything that both commands show. It is pure: every time comes from the caller.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

pub(crate) use events::LiveEvent;
use history::TimeSeries;
use pgherd_answers::answers::forecast::forecast;
use pgherd_answers::conditions::dcs::DCS_SILENT;
use pgherd_answers::conditions::{Condition, Facts, Health};
use pgherd_answers::documents::{ConditionEntry, Forecast, Severity};
use pgherd_answers::render::answers::{self, UNTIL_YOU_ACT};
use pgherd_answers::render::tree::{TreeNode, tree};
use pgherd_answers::view::{self, Groups, MembersView, NO_ANSWER, Row, ShownRole, Survey};
use pgherd_api::NodeStatus;
use pgherd_cluster::event::{self, Event, EventKind};
use pgherd_cluster::{ClusterView, Lag, LeaderChange, Lsn, MemberName, MemberReport, Operations};

mod events;
pub(super) mod feed;
pub(super) mod history;

/// Maximum number of events.
const MAX_EVENTS: usize = 100;

/// How long a member is shown after its key has disappeared from the DCS.
const SHOWN_AFTER_LOSS: Duration = Duration::from_secs(600);

/// The time from which it is estimated when a member has caught up with the leader.
const CATCH_UP_WINDOW: Duration = Duration::from_secs(20);

/// How long before and after a change of the leader the decisions that belong to it are made, in milliseconds.
const DECISIONS_MS: (i64, i64) = (30_000, 5_000);

/// When something happened: by the wall clock for people, and by the monotonic clock for durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Instants {
    /// Milliseconds since the Unix epoch.
    pub wall_ms: i64,
    /// Time since the program began to read the cluster.
    pub uptime: Duration,
}

/// What [`feed::Feed`] has read.
#[derive(Debug)]
pub(super) enum Update {
    /// The keys of the cluster and its last operations, or why they cannot be read.
    Keys(Result<(Arc<ClusterView>, Operations), String>),
    /// The response of each member to `GET /patroni`, or why there is none. All were asked at the same time.
    Statuses(BTreeMap<MemberName, Result<NodeStatus, String>>),
    /// New events that an agent has recorded.
    Events(Vec<Event>),
}

/// A cluster with its recent past.
pub(super) struct LiveCluster {
    name: String,
    groups: Groups,
    keys: Arc<ClusterView>,
    members: MembersView,
    statuses: BTreeMap<MemberName, Result<NodeStatus, String>>,
    /// Since when the DCS does not answer, and why.
    dcs_problem: Option<(Duration, String)>,
    /// Since when there is no leader; `None` if there was none from the beginning.
    leaderless_since: Option<Duration>,
    lease: Option<Lease>,
    /// Since when each member's REST API does not answer.
    silent_since: BTreeMap<MemberName, Duration>,
    /// The members whose key has disappeared, and when.
    lost: BTreeMap<MemberName, Duration>,
    lags: BTreeMap<MemberName, TimeSeries>,
    writes: TimeSeries,
    /// The leader's last WAL position.
    last_write: Option<(MemberName, Lsn, Duration)>,
    operations: Operations,
    /// The events, oldest first.
    events: VecDeque<Event>,
}

/// The lease of the leader, as far as it can be seen from outside: the leader publishes when it last reached the DCS.
struct Lease {
    leader: MemberName,
    /// `dcs_last_seen`, by the leader's clock.
    last_seen: i64,
    /// The uptime at which this value was new.
    renewed: Duration,
}

/// Everything that `top` and `web` show.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct LiveView {
    /// The cluster's name.
    pub cluster: String,
    /// The time of this view, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// Seconds between two values of a history.
    pub step_seconds: f64,
    /// The holder of the leader key.
    pub leader: Option<String>,
    /// For how long there has been no leader; `None`: there is one, or the time is unknown.
    pub leaderless_seconds: Option<u64>,
    /// The time until the leader's lease ends, unless the leader renews it. Estimated; `None` if unknown.
    pub lease_seconds: Option<u64>,
    /// Whether the leader should have renewed its lease by now.
    pub is_lease_late: bool,
    /// The leader acknowledges no commits. The first problem says why.
    pub commits_wait: bool,
    /// Maintenance mode is on.
    pub paused: bool,
    /// `asynchronous`, `synchronous` or `quorum commit`.
    pub replication: &'static str,
    /// Why the DCS does not answer, and for how many seconds. The view then contains what it returned last.
    pub dcs_problem: Option<(u64, String)>,
    /// `maximum_lag_on_failover` in bytes.
    pub lag_limit: u64,
    /// WAL that the leader writes, in bytes per second, oldest first; `None`: unknown.
    pub writes: Vec<Option<u64>>,
    /// The members: the leader first, and each replica after its upstream.
    pub members: Vec<LiveMember>,
    /// The verdict, the number of members, the size and the last backup.
    pub summary: String,
    /// The worst severity of the conditions.
    pub severity: Severity,
    /// The present conditions, the most urgent root cause first.
    pub conditions: Vec<ConditionEntry>,
    /// Their sentences, an outage first.
    pub problems: Vec<String>,
    /// What to do about the most urgent root cause.
    pub next: Option<String>,
    /// What happens if the leader is lost now.
    pub outlook: Outlook,
    /// The events, newest first.
    pub events: Vec<LiveEvent>,
    /// The last change of the leader.
    pub last_change: Option<LastChange>,
}

/// One member.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct LiveMember {
    /// Name.
    pub name: String,
    /// Number of upstreams up to the top of the tree.
    pub depth: usize,
    /// Role.
    pub role: ShownRole,
    /// State of PostgreSQL or of its replication, or how long the member has not answered.
    pub state: String,
    /// Whether the member works as its role requires.
    pub healthy: bool,
    /// Timeline.
    pub timeline: Option<u64>,
    /// How far the replay is behind the leader, in bytes, oldest first; `None`: unknown. Empty for the leader.
    pub lags: Vec<Option<u64>>,
    /// The time until it has caught up with the leader; `None` unless its lag exceeds the limit and falls.
    pub catch_up_seconds: Option<u64>,
    /// Program and version of its agent.
    pub agent: String,
}

/// The forecast as text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Outlook {
    /// Who takes over, and for how long the cluster accepts no writes.
    pub sentences: Vec<String>,
    /// `false`: it is known that no member can take over.
    pub is_safe: bool,
}

/// The last change of the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct LastChange {
    /// When the new leader accepted writes, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The change, its cause and its cost.
    pub sentences: Vec<String>,
    /// The decisions of the agents around this time, oldest first. Only pgherd's agents report them.
    pub decisions: Vec<LiveEvent>,
}

impl LiveCluster {
    /// A cluster with these keys and no past. `step`: the time between two values of a history.
    pub(super) fn new(name: &str, groups: Groups, keys: Arc<ClusterView>, step: Duration) -> Self {
        Self {
            name: name.to_owned(),
            groups,
            members: view::members(name, groups, &keys, false),
            leaderless_since: None,
            keys,
            statuses: BTreeMap::new(),
            dcs_problem: None,
            lease: None,
            silent_since: BTreeMap::new(),
            lost: BTreeMap::new(),
            lags: BTreeMap::new(),
            writes: TimeSeries::new(step),
            last_write: None,
            operations: Operations::default(),
            events: VecDeque::new(),
        }
    }

    /// Applies what was read at this time.
    pub(super) fn update(&mut self, now: Instants, update: Update) {
        match update {
            Update::Keys(Ok((keys, operations))) => {
                self.operations = operations;
                self.set_keys(now, keys);
            }
            Update::Keys(Err(why)) => {
                if self.dcs_problem.is_none() {
                    self.add_warning(now, None, &format!("the DCS does not answer: {why}"));
                }
                let since = self.dcs_problem.take().map_or(now.uptime, |(since, _)| since);
                self.dcs_problem = Some((since, why));
            }
            Update::Statuses(statuses) => self.set_statuses(now, statuses),
            Update::Events(events) => {
                for event in events {
                    // After its restart, an agent returns all events again.
                    if !self.events.contains(&event) {
                        self.add_event(event);
                    }
                }
            }
        }
    }

    fn set_keys(&mut self, now: Instants, keys: Arc<ClusterView>) {
        if self.dcs_problem.take().is_some() {
            self.add_event(Event::new(now.wall_ms, EventKind::Other, None, "the DCS answers again"));
        }
        event::changes(Some(&self.keys), &keys, now.wall_ms).into_iter().for_each(|event| self.add_event(event));
        let lost = self.keys.members.iter().map(|member| &member.name).filter(|name| keys.member(name).is_none());
        self.lost.extend(lost.map(|name| (name.clone(), now.uptime)));
        self.lost
            .retain(|name, since| keys.member(name).is_none() && now.uptime.saturating_sub(*since) < SHOWN_AFTER_LOSS);
        let since = if self.keys.is_unlocked() { self.leaderless_since } else { Some(now.uptime) };
        self.leaderless_since = since.filter(|_| keys.is_unlocked());
        let is_shown = |name: &MemberName| keys.member(name).is_some() || self.lost.contains_key(name);
        self.lags.retain(|name, _| is_shown(name));
        self.members = view::members(&self.name, self.groups, &keys, false);
        self.keys = keys;
    }

    fn set_statuses(&mut self, now: Instants, statuses: BTreeMap<MemberName, Result<NodeStatus, String>>) {
        for (name, status) in &statuses {
            match status {
                Ok(_) if self.silent_since.remove(name).is_some() => {
                    self.add_event(Event::new(now.wall_ms, EventKind::Other, Some(name), "its REST API answers again"));
                }
                Err(why) if !self.silent_since.contains_key(name) => {
                    self.silent_since.insert(name.clone(), now.uptime);
                    self.add_warning(now, Some(name), &format!("its REST API does not answer: {why}"));
                }
                Ok(_) | Err(_) => {}
            }
        }
        self.silent_since.retain(|name, _| statuses.contains_key(name));
        self.statuses = statuses;
        self.renew_lease(now);
        self.add_positions(now);
    }

    /// Notices that the leader has renewed its lease. The leader does so in each cycle, and whenever it has, the time
    /// of its last contact with the DCS changes. The first time is compared with the clock of this machine.
    fn renew_lease(&mut self, now: Instants) {
        let Some(leader) = self.keys.leader_name() else { return self.lease = None };
        let status = self.statuses.get(leader).and_then(|status| status.as_ref().ok());
        let Some(last_seen) = status.and_then(|status| status.data.get("dcs_last_seen")?.as_i64()) else { return };
        match &self.lease {
            Some(lease) if lease.leader == *leader && lease.last_seen == last_seen => {}
            Some(lease) if lease.leader == *leader => {
                self.lease = Some(Lease { leader: leader.clone(), last_seen, renewed: now.uptime });
            }
            _ => {
                let age = (now.wall_ms / 1000).saturating_sub(last_seen);
                let age = Duration::from_secs(u64::try_from(age).unwrap_or(0));
                let renewed = now.uptime.saturating_sub(age.min(self.ttl()));
                self.lease = Some(Lease { leader: leader.clone(), last_seen, renewed });
            }
        }
    }

    /// Adds the leader's write rate and the lag of each other member to the histories.
    fn add_positions(&mut self, now: Instants) {
        let leader = self.keys.leader_name().cloned();
        let position = |name: &MemberName| written(self.statuses.get(name)?.as_ref().ok()?);
        let end = leader.as_ref().and_then(position);
        let before = self.last_write.take();
        let rate = match (&before, &leader, end) {
            (Some((name, from, at)), Some(leader), Some(end)) if name == leader && end >= *from => {
                let seconds = now.uptime.saturating_sub(*at).as_secs_f64();
                (seconds > 0.0).then(|| (end.bytes_since(*from) as f64 / seconds) as u64)
            }
            _ => None,
        };
        self.writes.add(now.uptime, rate);
        self.last_write = leader.clone().zip(end).map(|(leader, end)| (leader, end, now.uptime));
        let step = self.writes.step();
        let names = self.keys.members.iter().map(|member| &member.name).chain(self.lost.keys());
        for name in names.filter(|name| Some(*name) != leader.as_ref()) {
            let status = self.statuses.get(name).and_then(|status| status.as_ref().ok());
            let lag = end.zip(status.and_then(replayed)).map(|(end, replayed)| end.bytes_since(replayed));
            self.lags.entry(name.clone()).or_insert_with(|| TimeSeries::new(step)).add(now.uptime, lag);
        }
        if let Some(leader) = &leader {
            self.lags.remove(leader);
        }
    }

    fn add_warning(&mut self, now: Instants, member: Option<&MemberName>, text: &str) {
        self.add_event(Event::new(now.wall_ms, EventKind::Warning, member, text));
    }

    /// Inserts an event by its time, because those of the agents arrive later.
    fn add_event(&mut self, event: Event) {
        let at = self.events.iter().rposition(|earlier| earlier.at_ms <= event.at_ms).map_or(0, |at| at + 1);
        self.events.insert(at, event);
        if self.events.len() > MAX_EVENTS {
            self.events.pop_front();
        }
    }

    fn ttl(&self) -> Duration {
        view::ClusterTiming::of(&self.keys).ttl
    }

    /// The cluster at this time.
    pub(super) fn view(&self, now: Instants) -> LiveView {
        let seconds_since = |since: Duration| now.uptime.saturating_sub(since).as_secs();
        let mode = view::Mode::of(self.keys.config_document());
        let survey = Survey::new(&self.name, self.keys.as_ref().clone(), self.statuses.clone());
        let ttl = self.ttl().as_secs();
        let lease = self.lease.as_ref().filter(|lease| self.keys.has_lock(&lease.leader));
        let lease_seconds = lease.map(|lease| ttl.saturating_sub(seconds_since(lease.renewed)));
        let members = self.present_members(&survey);
        let commits_wait = members.first_waiting_commits().is_some();
        let health = Health::of(&Facts { survey: Some(&survey), ..Facts::of(&members, now.wall_ms / 1000) });
        // The silence of the DCS has a field of its own.
        let problems = health.outages_first().filter(|it| it.kind != DCS_SILENT);
        LiveView {
            cluster: self.name.clone(),
            time_ms: now.wall_ms,
            step_seconds: self.writes.step().as_secs_f64(),
            leader: self.keys.leader_name().map(ToString::to_string),
            leaderless_seconds: self.leaderless_since.map(seconds_since),
            lease_seconds,
            // A leader renews its lease when at least a third of it is left.
            is_lease_late: lease_seconds.is_some_and(|seconds| seconds * 4 < ttl),
            commits_wait,
            paused: mode.is_paused,
            replication: match (mode.is_synchronous, mode.is_quorum) {
                (false, _) => "asynchronous",
                (true, false) => "synchronous",
                (true, true) => "quorum commit",
            },
            dcs_problem: self.dcs_problem.as_ref().map(|(since, why)| (seconds_since(*since), why.clone())),
            lag_limit: view::lag_limit(self.keys.config_document()),
            writes: self.writes.values(),
            members: self.live_members(now, commits_wait),
            summary: health.summary(&members, now.wall_ms / 1000),
            severity: health.severity(),
            conditions: health.present().map(|condition| health.entry(condition)).collect(),
            problems: problems.map(Condition::sentence).collect(),
            next: health.most_urgent().and_then(|it| health.steps(it).first().map(ToString::to_string)),
            outlook: match self
                .keys
                .members
                .iter()
                .any(|it| it.api_url().is_some() && !self.statuses.contains_key(&it.name))
            {
                true => Outlook { sentences: vec!["The members are being asked.".to_owned()], is_safe: true },
                false => outlook(&forecast(&survey)),
            },
            events: self.events.iter().rev().map(LiveEvent::of).collect(),
            last_change: self.last_change(),
        }
    }

    /// The members, with the lags from the members' responses if these are known: the positions in the DCS are up to
    /// `loop_wait` old. The state of a member that does not answer is even older.
    fn present_members(&self, survey: &Survey) -> MembersView {
        let mut members = self.members.clone();
        survey.complete(&mut members);
        if let Some((_, why)) = &self.dcs_problem {
            let (asked, answered) = (self.statuses.len(), self.statuses.values().flatten().count());
            members.source = view::ViewSource::Members { why: why.clone(), asked, answered, reported_by: None };
        }
        for row in members.parts.iter_mut().flat_map(|part| &mut part.rows) {
            let lag = self.lags.get(row.name.as_str()).and_then(TimeSeries::last);
            if let (Some(lag), Some((receive, replay))) = (lag, &mut row.positions) {
                (receive.lag, replay.lag) = (Lag::Bytes(lag), Lag::Bytes(lag));
            }
            if self.silent_since.contains_key(row.name.as_str()) {
                NO_ANSWER.clone_into(&mut row.state);
            }
        }
        members
    }

    fn live_members(&self, now: Instants, commits_wait: bool) -> Vec<LiveMember> {
        let rows: Vec<&Row> = self.members.rows().collect();
        let upstreams = self.upstreams();
        let nodes = rows.iter().map(|row| TreeNode {
            name: &row.name,
            is_leader: row.role.is_leader(),
            upstream: upstreams.get(row.name.as_str()).copied().or(row.real_upstream()),
        });
        let (placed, circular) = tree(&nodes.collect::<Vec<_>>());
        let placed = placed.into_iter().map(|position| (position.index, position.depth));
        let present = placed.chain(circular.into_iter().map(|index| (index, 0)));
        let present = present.map(|(index, depth)| {
            let member = self.live_member(rows[index], depth, now);
            LiveMember { healthy: member.healthy && !(commits_wait && member.role.is_leader()), ..member }
        });
        let lost = self.lost.iter().map(|(name, since)| LiveMember {
            name: name.to_string(),
            depth: usize::from(!self.keys.is_unlocked()),
            role: view::shown_role(name, &self.keys, view::Mode::of(self.keys.config_document())),
            state: format!("missing {}", age(now, *since)),
            healthy: false,
            timeline: None,
            lags: self.lags.get(name).map(TimeSeries::values).unwrap_or_default(),
            catch_up_seconds: None,
            agent: String::new(),
        });
        present.chain(lost).collect()
    }

    fn live_member(&self, row: &Row, depth: usize, now: Instants) -> LiveMember {
        let silent = self.silent_since.get(row.name.as_str()).map(|since| age(now, *since));
        let lags = self.lags.get(row.name.as_str());
        LiveMember {
            name: row.name.clone(),
            depth,
            role: row.role,
            healthy: row.serves() && silent.is_none(),
            state: silent.map_or_else(|| row.state.clone(), |time| format!("{NO_ANSWER} {time}")),
            timeline: row.timeline.as_ref().and_then(Value::as_u64),
            lags: lags.map(TimeSeries::values).unwrap_or_default(),
            catch_up_seconds: lags.and_then(|lags| self.catch_up(lags)).map(|time| time.as_secs()),
            agent: row.agent.clone(),
        }
    }

    /// The time until a member with these lags has caught up with the leader.
    fn catch_up(&self, lags: &TimeSeries) -> Option<Duration> {
        let limit = view::lag_limit(self.keys.config_document());
        lags.last().filter(|lag| *lag > limit).and_then(|_| lags.time_to_zero(CATCH_UP_WINDOW))
    }

    /// By standby: the member from which it streams, as that member reports it.
    fn upstreams(&self) -> BTreeMap<&str, &str> {
        let mut found = BTreeMap::new();
        for (name, status) in &self.statuses {
            let standbys = status.as_ref().ok().and_then(|status| status.data.get("replication")?.as_array());
            let is_streaming = |one: &&Value| one.get("state").and_then(Value::as_str) == Some("streaming");
            let standbys = standbys.into_iter().flatten().filter(is_streaming);
            let standbys = standbys.filter_map(|one| one.get("application_name")?.as_str());
            found.extend(standbys.map(|standby| (standby, name.as_str())));
        }
        found
    }

    /// The last change of the leader: as its new leader has recorded it, else from the key `history`.
    fn last_change(&self) -> Option<LastChange> {
        let mut timelines = event::timelines(&self.keys);
        let began = timelines.pop();
        let recorded = self.operations.iter().rev().find_map(|one| Some((one, one.leader_change.as_ref()?)));
        // A member that runs Patroni records nothing, so the recorded change may be an older one.
        let last = began.as_ref().and_then(|began| began.after.clone());
        let is_last = |(_, change): &(_, &LeaderChange)| last.is_none() || last == Some(change.timeline.to_string());
        let (time_ms, sentences) = match (recorded.filter(is_last), &began) {
            (Some((operation, change)), _) => (change.at_ms, events::describe(operation, change)),
            (None, Some(began)) => (began.at_ms, vec![LiveEvent::of(began).text]),
            (None, None) => return None,
        };
        let (before, after) = DECISIONS_MS;
        // A decision between two changes belongs to the nearer one.
        let middle = timelines.last().map_or(i64::MIN, |previous| previous.at_ms.midpoint(time_ms));
        let time = time_ms.saturating_sub(before).max(middle)..=time_ms.saturating_add(after);
        let is_near = |event: &&Event| event.kind == EventKind::Decision && time.contains(&event.at_ms);
        let decisions = self.events.iter().filter(is_near).map(LiveEvent::of).collect();
        Some(LastChange { time_ms, sentences, decisions })
    }
}

/// The forecast as text.
fn outlook(forecast: &Forecast) -> Outlook {
    let outages = forecast.faults.iter().map(|cost| {
        let time = answers::outage(cost).map_or_else(|| UNTIL_YOU_ACT.to_owned(), |time| format!("for {time}"));
        format!("{time} if {} fails", answers::fault_word(cost.fault).to_lowercase())
    });
    let outages: Vec<String> = outages.collect();
    let mut sentences = vec![answers::successors(forecast)];
    sentences.extend((!outages.is_empty()).then(|| format!("No writes {}.", outages.join(", "))));
    Outlook { sentences, is_safe: !forecast.successors.is_empty() }
}

/// The time since this uptime, with a unit.
fn age(now: Instants, since: Duration) -> String {
    view::span(i64::try_from(now.uptime.saturating_sub(since).as_secs()).unwrap_or(i64::MAX))
}

/// The end of the WAL that a leader has written; in a standby cluster, that it has received.
fn written(status: &NodeStatus) -> Option<Lsn> {
    let position = |key| status.data.get("xlog")?.get(key)?.as_u64();
    position("location").or_else(|| position("received_location").max(position("replayed_location"))).map(Lsn)
}

/// The end of the WAL that a standby has replayed, or, if it replays late on purpose, that it receives.
fn replayed(status: &NodeStatus) -> Option<Lsn> {
    let key = match MemberReport::of(&status.data).apply_delay_ms {
        Some(_) => {
            status.data.get("replication_state").filter(|state| *state == "streaming").map(|_| "received_location")?
        }
        None => "replayed_location",
    };
    status.data.get("xlog")?.get(key)?.as_u64().map(Lsn)
}

#[cfg(test)]
pub(crate) mod tests;
