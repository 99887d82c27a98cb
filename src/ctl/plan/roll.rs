//! The plan of `roll`: which member to restart next, and whether that is allowed now. Pure.
//!
//! The procedure in `operations/roll.rs` takes the next step from the present state of all members, and stores no
//! plan. So each step fits the cluster even after a failover, a changed setting or a restart by another client.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Map, Value};

use pgherd_answers::view::{
    ClusterTiming, Groups, ShownRole, Survey, Topic, bytes, in_state, is_replication_unknown, members, pending_reasons,
    server_version,
};
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{Member, MemberName, MemberReport};
use pgherd_config::by_role::SettingsRole;
use pgherd_config::parameters::NOT_LOWER_ON_STANDBYS;
use pgherd_operations::roll::{RollPhase, RollStep};

use super::switchover::candidates;
use super::targets::listed;

/// Maximum number of restarts of one member. What still needs a restart then is not solved by restarts.
const MAX_RESTARTS: u32 = 2;

/// How long after its restart a member may publish what it needed before, besides a cycle of its agent.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// A member whose server was restarted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestartedMember {
    /// Start time of its server before that.
    pub start_time: Option<String>,
    /// Number of restarts. 0: it has only handed over, which restarts the server, too.
    pub count: u32,
    /// When it began, since the beginning of the command.
    pub at: Duration,
}

/// The present state of the cluster, and what was done so far.
#[derive(Clone, Copy, Debug)]
pub struct RollState<'a> {
    /// The keys, and the answers of all members.
    pub survey: &'a Survey,
    /// All members of the cluster at the beginning.
    pub expected: &'a BTreeSet<MemberName>,
    /// The members that may be restarted.
    pub selected: &'a BTreeSet<MemberName>,
    /// Restart each selected member once, also if nothing is known to need it.
    pub is_for_all: bool,
    /// By this command; a repeated one begins without any.
    pub restarted: &'a BTreeMap<MemberName, RestartedMember>,
    /// The installed version of PostgreSQL on each member, as far as it is known.
    pub installed: &'a BTreeMap<MemberName, u32>,
    /// The members whose agent's program was replaced, with the version of the new one.
    pub new_agents: &'a BTreeMap<MemberName, String>,
    /// The next leader. It is restarted last of all replicas, so that its cache is warm.
    pub candidate: Option<&'a str>,
    /// The member on this host, if its restart ends the command. It is the last of all, so it never becomes the leader.
    pub own_host: Option<&'a MemberName>,
    /// Time since the beginning of the command.
    pub elapsed: Duration,
}

impl<'a> RollState<'a> {
    /// The next step.
    pub fn next_step(&self) -> RollStep {
        if let Some(why) = self.obstacle() {
            return RollStep::Wait(why);
        }
        let replica = self.replicas_to_restart().into_iter().find(|name| !self.follows_leader(name));
        let Some(name) = replica.or_else(|| self.leader_to_restart()) else { return RollStep::Finished };
        if self.restarted.get(name).is_some_and(|done| done.count >= MAX_RESTARTS) {
            return RollStep::GiveUp(name.clone(), self.reasons(name).join("; "));
        }
        match replica {
            Some(name) => RollStep::Do(RollPhase::Restart(name.clone())),
            None if self.restarts_in_place(name) => RollStep::Do(RollPhase::RestartLeader(name.clone())),
            None => RollStep::Do(RollPhase::SwitchOver(name.clone())),
        }
    }

    /// The steps as they are expected now, in words: `node2`, `switchover`, `node1`.
    pub(crate) fn outline(&self) -> Vec<String> {
        let (last, first): (Vec<_>, Vec<_>) =
            self.replicas_to_restart().into_iter().partition(|name| self.follows_leader(name));
        let mut steps: Vec<String> = first.into_iter().map(ToString::to_string).collect();
        let Some(leader) = self.leader_to_restart() else { return steps };
        if self.restarts_in_place(leader) {
            steps.push(leader.to_string());
            let waits = |name: &&MemberName| !self.waiting_for_leader(name).is_empty();
            steps.extend(self.replicas().into_iter().filter(waits).map(ToString::to_string));
        } else {
            steps.push("switchover".to_owned());
            steps.push(leader.to_string());
        }
        steps.extend(last.into_iter().map(ToString::to_string));
        steps
    }

    /// Whether this replica waits for the restart of the leader, because its own ends the command. It does not if it
    /// has to take over; the command is then repeated for the rest.
    fn follows_leader(&self, name: &MemberName) -> bool {
        self.own_host == Some(name)
            && self.leader_to_restart().is_some()
            && self.successor().is_some_and(|it| name != it)
    }

    /// The next leader: the operator's choice, or any but a replica on this host that is still to be restarted.
    pub(crate) fn successor(&self) -> Option<&'a str> {
        let own = self.own_host.filter(|own| self.leader() != Some(own) && self.needs_restart(own));
        let view = &self.survey.view;
        let others = candidates(view).into_iter().filter(|name| own.is_some_and(|it| it != name));
        let is_remote = |name: &&str| view.member(name).and_then(Member::site) != view.status.current_site.as_deref();
        self.candidate.or_else(|| others.min_by_key(is_remote))
    }

    /// The replicas that need a restart now.
    pub(crate) fn replicas_to_restart(&self) -> Vec<&'a MemberName> {
        self.replicas().into_iter().filter(|name| self.needs_restart(name)).collect()
    }

    /// The leader, if it has to hand over.
    pub(crate) fn leader_to_replace(&self) -> Option<&'a MemberName> {
        self.leader_to_restart().filter(|leader| !self.restarts_in_place(leader))
    }

    /// The delayed replicas that cannot lower their settings before they have replayed the restart of the leader.
    pub(crate) fn awaiting_replay(&self) -> Vec<MemberName> {
        let waits = |name: &&MemberName| self.keeps_old_limits(name) && !self.waiting_for_leader(name).is_empty();
        self.replicas().into_iter().filter(waits).cloned().collect()
    }

    /// Whether a restart of this delayed replica has been tried, so that another one would lower nothing.
    fn keeps_old_limits(&self, name: &MemberName) -> bool {
        self.is_delayed(name) && self.leader() != Some(name) && self.restarted.contains_key(name)
    }

    /// Whether this member has a `recovery_min_apply_delay`.
    pub(crate) fn is_delayed(&self, name: &str) -> bool {
        self.survey.status(name).is_some_and(|status| MemberReport::of(&status.data).apply_delay_ms.is_some())
    }

    /// One line for all members with the same reasons: `node2, node3: max_connections 60 -> 70`.
    pub(crate) fn summary(&self) -> Vec<String> {
        let mut groups: BTreeMap<String, Vec<MemberName>> = BTreeMap::new();
        for name in self.selected {
            let reasons = [self.reasons(name), self.waiting_for_leader(name)].concat();
            if !reasons.is_empty() {
                groups.entry(reasons.join("; ")).or_default().push(name.clone());
            }
        }
        groups.iter().map(|(reasons, names)| format!("{}: {reasons}", listed(names))).collect()
    }

    /// Why this member must be restarted. Empty: it must not, or not before the leader.
    pub(crate) fn reasons(&self, name: &MemberName) -> Vec<String> {
        let Some(data) = self.data(name) else { return Vec::new() };
        let waiting = self.waiting_for_leader(name);
        let settings = settings(data);
        let mut reasons: Vec<String> = settings.iter().filter(|setting| !waiting.contains(setting)).cloned().collect();
        if settings.is_empty() && data.get("pending_restart").is_some_and(is_truthy) {
            reasons.push("changed settings".to_owned());
        }
        reasons.extend(self.newer_program(name));
        reasons.extend(self.new_agents.get(name).map(|version| format!("a new program of pgherd, {version}")));
        if reasons.is_empty() && self.is_requested(name) {
            reasons.push("as requested".to_owned());
        }
        reasons
    }

    fn leader_to_restart(&self) -> Option<&'a MemberName> {
        self.leader().filter(|name| self.selected.contains(*name) && self.needs_restart(name))
    }

    /// The installed minor version, if the server runs another one.
    fn newer_program(&self, name: &MemberName) -> Option<String> {
        let (running, installed) = (self.survey.status(name)?.server_version?, *self.installed.get(name)?);
        let is_other = running != installed;
        is_other.then(|| format!("PostgreSQL {} -> {}", server_version(running), server_version(installed)))
    }

    fn needs_restart(&self, name: &MemberName) -> bool {
        !self.reasons(name).is_empty()
    }

    fn is_requested(&self, name: &MemberName) -> bool {
        self.is_for_all && self.restarted.get(name).is_none_or(|done| done.count == 0)
    }

    /// The settings that this replica can only lower after the leader has.
    fn waiting_for_leader(&self, name: &MemberName) -> Vec<String> {
        let leader = self.leader().filter(|leader| *leader != name).and_then(|leader| self.data(leader));
        let lowered = leader.map(lowered).unwrap_or_default();
        self.data(name)
            .map(lowered_settings)
            .unwrap_or_default()
            .into_iter()
            .filter_map(|(setting, text)| (self.keeps_old_limits(name) || lowered.contains(&setting)).then_some(text))
            .collect()
    }

    /// A switchover would leave lowered settings waiting on all members: the next leader has the old values. It would
    /// leave those of a role waiting on the next leader, whose promotion restarts nothing.
    fn restarts_in_place(&self, leader: &MemberName) -> bool {
        let lowers = self.data(leader).is_some_and(|data| !lowered(data).is_empty());
        let stays = lowers || self.waits_for_its_role(leader);
        let cannot_lead = |name: &MemberName| {
            self.is_delayed(name) || self.survey.view.member(name).is_some_and(|member| member.tags().nofailover())
        };
        let is_alone =
            self.expected.iter().all(|name| name == leader || (self.candidate.is_none() && cannot_lead(name)));
        is_alone || (stays && !self.is_requested(leader) && !self.new_agents.contains_key(leader))
    }

    /// Whether a setting waits that a primary does not share with the replicas. Those in the members' files show only
    /// in that a member waits again after its promotion.
    fn waits_for_its_role(&self, leader: &MemberName) -> bool {
        let pending = self.data(leader).map(pending_reasons).unwrap_or_default();
        let (settings, document) = (&self.survey.settings, &self.survey.settings.document);
        let [leading, following] = SettingsRole::in_cluster(settings.is_standby_cluster());
        let differs = |name: &str| leading.parameter(document, name) != following.parameter(document, name);
        pending.iter().any(|(name, ..)| differs(name) || self.restarted.contains_key(leader))
    }

    fn leader(&self) -> Option<&'a MemberName> {
        self.survey.view.leader_name()
    }

    /// The selected replicas in the order of their restarts.
    fn replicas(&self) -> Vec<&'a MemberName> {
        let mut replicas: Vec<&MemberName> = self.selected.iter().filter(|name| Some(*name) != self.leader()).collect();
        replicas.sort_by_key(|name| (self.own_host == Some(name), self.candidate == Some(name.as_str())));
        replicas
    }

    fn data(&self, name: &MemberName) -> Option<&'a Map<String, Value>> {
        self.survey.status(name).map(|status| &status.data)
    }

    /// Why no member may be restarted now.
    fn obstacle(&self) -> Option<String> {
        let cluster = members(&self.survey.cluster, Groups::Plain, &self.survey.view, false);
        let mut problems = cluster.problems().into_iter();
        let general = problems.find(|problem| matches!(problem.topic, Topic::Leader | Topic::Sync));
        let member = || self.expected.iter().find_map(|name| self.not_ready(name));
        general.map(|problem| problem.text).or_else(member).or_else(|| self.etcd_obstacle())
    }

    /// Why the cluster's own etcd cannot spare the next host, although it could if all its servers answered.
    fn etcd_obstacle(&self) -> Option<String> {
        let etcd = self.survey.etcd.as_ref().filter(|etcd| !etcd.silent_voters().is_empty())?;
        self.selected.iter().filter(|name| self.needs_restart(name)).find_map(|name| etcd.need_of(name))
    }

    /// A sentence for each host whose restart takes the majority of the cluster's own etcd away.
    pub(crate) fn etcd_warnings(&self) -> Vec<String> {
        let Some(etcd) = self.survey.etcd.as_ref().filter(|_| self.expected.len() > 1) else { return Vec::new() };
        let warning = |name: &MemberName| Some(format!("writes stop while {name} restarts: {}", etcd.need_of(name)?));
        self.selected.iter().filter_map(warning).collect()
    }

    /// Why this member does not work as before.
    fn not_ready(&self, name: &MemberName) -> Option<String> {
        let status = match self.survey.statuses.get(name) {
            None => return Some(format!("{name} is missing")),
            Some(Err(why)) => return Some(format!("{name} does not answer: {why}")),
            Some(Ok(status)) => status,
        };
        if status.state != "running" {
            return Some(in_state(name, &status.state));
        }
        if let Some(done) = self.restarted.get(name) {
            if done.start_time.is_some() && done.start_time == start_time(&status.data) {
                return Some(format!("{name} has not been restarted yet"));
            }
            let settled = done.at + ClusterTiming::of(&self.survey.view).loop_wait + SETTLE_TIME;
            if self.elapsed < settled && self.needs_restart(name) && !self.is_requested(name) {
                return Some(format!("{name} has not published its new state yet"));
            }
        }
        if self.leader() == Some(name) { None } else { self.not_replicating(name, &status.data) }
    }

    fn not_replicating(&self, name: &MemberName, data: &Map<String, Value>) -> Option<String> {
        let report = MemberReport::of(data);
        // Its replay and its timeline are behind on purpose, and it streams only when it has replayed what it has.
        if report.apply_delay_ms.is_some() {
            return report.connecting_since.map(|_| format!("{name} does not stream"));
        }
        let is_known = !is_replication_unknown(ShownRole::Replica, "running", data);
        if is_known && data.get("replication_state").and_then(Value::as_str) != Some("streaming") {
            return Some(format!("{name} does not stream"));
        }
        let theirs = self.leader().and_then(|leader| self.data(leader)?.get("timeline"));
        if let (Some(own), Some(theirs)) = (data.get("timeline"), theirs)
            && own != theirs
        {
            return Some(format!("{name} is on timeline {own}, and the leader on {theirs}"));
        }
        let xlog = data.get("xlog")?;
        if xlog.get("paused").is_some_and(is_truthy) {
            return Some(format!("the replay of WAL is paused on {name}"));
        }
        let lag = self.survey.leader_lsn().0.saturating_sub(xlog.get("replayed_location")?.as_u64()?);
        let is_late = lag > self.survey.settings.maximum_lag_on_failover_bytes;
        is_late.then(|| format!("{name} is {} behind the leader", bytes(lag)))
    }
}

/// When the server was started, as the member reports it.
pub(crate) fn start_time(data: &Map<String, Value>) -> Option<String> {
    data.get("postmaster_start_time").and_then(Value::as_str).map(str::to_owned)
}

/// The settings that wait for a restart: `max_connections 60 -> 70`.
fn settings(data: &Map<String, Value>) -> Vec<String> {
    pending_reasons(data).into_iter().map(|(name, old, new)| change(&name, &old, &new)).collect()
}

fn change(name: &str, old: &str, new: &str) -> String {
    format!("{name} {old} -> {new}")
}

/// The waiting settings that are lowered and must not be lower on a standby than on its primary, with the text of the
/// change.
fn lowered_settings(data: &Map<String, Value>) -> Vec<(String, String)> {
    let lowered = pending_reasons(data).into_iter().filter(|(name, old, new)| {
        let is_lower = matches!((old.parse::<u64>(), new.parse::<u64>()), (Ok(old), Ok(new)) if new < old);
        is_lower && NOT_LOWER_ON_STANDBYS.contains(&name.as_str())
    });
    lowered.map(|(name, old, new)| (name.clone(), change(&name, &old, &new))).collect()
}

fn lowered(data: &Map<String, Value>) -> BTreeSet<String> {
    lowered_settings(data).into_iter().map(|(name, _)| name).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use pgherd_api::NodeStatus;
    use pgherd_cluster::builder::ClusterBuilder;

    /// Values of two settings, the second of which may have been lowered, and the version of the server.
    type Running = [u64; 3];

    const NAMES: [&str; 3] = ["a", "b", "c"];

    /// A cluster whose members apply settings as PostgreSQL does.
    #[derive(Clone, Debug)]
    struct Model {
        leader: usize,
        running: [Running; 3],
        wanted: Running,
        /// How often each server was started.
        starts: [u32; 3],
    }

    impl Model {
        fn start(&mut self, member: usize) {
            let leader = self.running[self.leader];
            let limit = |index: usize| if member == self.leader { 0 } else { leader[index] };
            let [connections, workers, version] = self.wanted;
            self.running[member] = [connections.max(limit(0)), workers.max(limit(1)), version];
            self.starts[member] += 1;
        }

        fn status(&self, member: usize) -> NodeStatus {
            let [connections, workers, version] = self.running[member];
            let mut reasons = json!({});
            for (name, old, new) in
                [("max_connections", connections, self.wanted[0]), ("max_worker_processes", workers, self.wanted[1])]
            {
                if old != new {
                    reasons[name] = json!({"old_value": old.to_string(), "new_value": new.to_string()});
                }
            }
            let status = json!({
                "state": "running", "timeline": 1, "replication_state": "streaming", "server_version": version,
                "postmaster_start_time": self.starts[member].to_string(),
                "pending_restart": reasons != json!({}), "pending_restart_reason": reasons,
                "xlog": {"location": 100, "replayed_location": 100}, "patroni": {"version": "4.1.5"}
            });
            NodeStatus::parse(&status.to_string()).unwrap()
        }

        fn survey(&self) -> Survey {
            let cluster = NAMES
                .iter()
                .filter(|name| **name != NAMES[self.leader])
                .fold(ClusterBuilder::new(&NAMES).leader(NAMES[self.leader]), |cluster, name| {
                    cluster.member_field(name, "replication_state", json!("streaming"))
                });
            let statuses = (0..3).map(|member| (NAMES[member].into(), Ok(self.status(member)))).collect();
            Survey::new("demo", cluster.build(), statuses)
        }
    }

    /// Everything that `roll` does, in words. Unless it runs on the host of a member, `b` is the candidate.
    fn play(mut model: Model, is_for_all: bool, own_host: Option<&MemberName>) -> (Vec<String>, Model) {
        let names: BTreeSet<MemberName> = NAMES.iter().map(|name| (*name).into()).collect();
        let (mut restarted, mut steps): (BTreeMap<MemberName, RestartedMember>, _) = (BTreeMap::new(), Vec::new());
        let mut elapsed = Duration::ZERO;
        let installed = names.iter().map(|name| (name.clone(), u32::try_from(model.wanted[2]).unwrap())).collect();
        loop {
            let survey = model.survey();
            let state = RollState {
                own_host,
                survey: &survey,
                expected: &names,
                selected: &names,
                is_for_all,
                restarted: &restarted,
                installed: &installed,
                new_agents: &BTreeMap::new(),
                candidate: own_host.is_none().then_some("b"),
                elapsed,
            };
            let step = state.next_step();
            let (name, word, count) = match &step {
                RollStep::Do(RollPhase::Restart(name)) => (name, "", 1),
                RollStep::Do(RollPhase::RestartLeader(name)) => (name, "leader ", 1),
                RollStep::Do(RollPhase::SwitchOver(name)) => (name, "from ", 0),
                RollStep::Finished => return (steps, model),
                RollStep::Wait(_) | RollStep::GiveUp(..) => panic!("{step:?} after {steps:?}"),
            };
            steps.push(format!("{word}{name}"));
            assert!(steps.len() <= 7, "{steps:?}");
            let member = NAMES.iter().position(|other| name == other).unwrap();
            let chosen = NAMES.iter().position(|other| state.successor() == Some(other) && name != other);
            let done = restarted.entry(name.clone()).or_default();
            *done = RestartedMember {
                start_time: start_time(&model.status(member).data),
                count: done.count + count,
                at: elapsed,
            };
            if matches!(step, RollStep::Do(RollPhase::SwitchOver(_))) {
                model.leader = chosen.unwrap_or(if member == 1 { 2 } else { 1 });
            }
            model.start(member);
            elapsed += Duration::from_secs(60);
        }
    }

    fn model(running: Running, wanted: Running) -> Model {
        Model { leader: 0, running: [running; 3], wanted, starts: [0; 3] }
    }

    #[test]
    fn the_order_depends_on_the_reason() {
        for (running, wanted, is_for_all, expected) in [
            ([60, 8, 150_018], [60, 8, 150_018], false, ""),
            // The switchover restarts the old leader.
            ([60, 8, 150_018], [70, 8, 150_018], false, "c b from a"),
            ([60, 8, 150_018], [60, 8, 150_020], false, "c b from a"),
            ([60, 8, 150_018], [60, 4, 150_018], false, "leader a c b"),
            ([60, 8, 150_018], [70, 4, 150_018], false, "c b leader a c b"),
            ([60, 8, 150_018], [60, 8, 150_018], true, "c b from a a"),
        ] {
            let (steps, after) = play(model(running, wanted), is_for_all, None);
            assert_eq!(steps.join(" "), expected, "{wanted:?}");
            assert!(after.running.iter().all(|now| now[..2] == wanted[..2]), "{after:?}");
        }
    }

    #[test]
    fn the_host_of_the_command_reboots_last() {
        for (own, expected) in [("a", "b c from a a"), ("b", "c from a a b"), ("c", "b from a a c")] {
            let (steps, _) = play(model([60, 8, 150_018], [60, 8, 150_018]), true, Some(&own.into()));
            assert_eq!(steps.join(" "), expected, "{own}");
        }
    }

    proptest! {
        #[test]
        fn nothing_is_pending_at_the_end(
            running in prop::array::uniform3((1_u64..4, 1_u64..4)), wanted in (1_u64..4, 1_u64..4), leader in 0_usize..3,
            is_for_all: bool,
        ) {
            // A standby never has lower values than its primary.
            let (first, second) = running[leader];
            let running = running.map(|(a, b)| [a.max(first), b.max(second), 150_018]);
            let model = Model { leader, running, wanted: [wanted.0, wanted.1, 150_018], starts: [0; 3] };
            let (steps, after) = play(model.clone(), is_for_all, None);
            prop_assert!(after.running.iter().all(|now| *now == model.wanted), "{steps:?} {after:?}");
        }
    }

    /// Returns a roll of these members that has restarted none of them.
    fn roll_of<'a>(survey: &'a Survey, names: &'a BTreeSet<MemberName>) -> RollState<'a> {
        RollState {
            own_host: None,
            survey,
            expected: names,
            selected: names,
            is_for_all: false,
            restarted: const { &BTreeMap::new() },
            installed: const { &BTreeMap::new() },
            new_agents: const { &BTreeMap::new() },
            candidate: None,
            elapsed: Duration::from_secs(100),
        }
    }

    #[test]
    fn the_replay_of_a_delayed_replica_is_not_waited_for() {
        let names: BTreeSet<MemberName> = NAMES.iter().map(|name| (*name).into()).collect();
        let restarted = BTreeMap::from([("c".into(), RestartedMember { count: 1, ..RestartedMember::default() })]);
        let lowered = json!({"max_connections": {"old_value": "60", "new_value": "50"}});
        for (fields, expected, late) in [
            (json!({"replication_state": null}), RollStep::Finished, 0),
            (json!({"timeline": 0}), RollStep::Finished, 0),
            (json!({"xlog": {"replayed_location": 1}}), RollStep::Finished, 0),
            (json!({"pending_restart": true, "pending_restart_reason": lowered}), RollStep::Finished, 1),
            (json!({"replication_state": null, "connecting_since": 5}), RollStep::Wait("c does not stream".into()), 0),
            (json!({"state": "starting"}), RollStep::Wait("c is starting".into()), 0),
        ] {
            let mut survey = model([60, 8, 150_018], [60, 8, 150_018]).survey();
            survey.view.status.optime = Some(pgherd_cluster::Lsn(1 << 30));
            let mut set = |name: &str, fields: &Value| {
                let status = survey.statuses.get_mut(name).unwrap().as_mut().unwrap();
                status.data.extend(fields.as_object().unwrap().clone());
                *status = NodeStatus::parse(&Value::Object(status.data.clone()).to_string()).unwrap();
            };
            set("b", &json!({"xlog": {"replayed_location": 1 << 30}}));
            set("c", &json!({"apply_delay_ms": 3_600_000}));
            set("c", &fields);
            let state = RollState { restarted: &restarted, ..roll_of(&survey, &names) };
            assert_eq!((state.next_step(), state.awaiting_replay().len()), (expected, late), "{fields}");
        }
    }

    #[test]
    fn a_leader_without_a_successor_is_restarted_in_place() {
        let names: BTreeSet<MemberName> = NAMES.iter().map(|name| (*name).into()).collect();
        for (delayed, barred, is_in_place) in [("b", "", false), ("bc", "", true), ("", "bc", true), ("b", "c", true)] {
            let mut survey = model([60, 8, 150_018], [70, 8, 150_018]).survey();
            for (_, status) in survey.statuses.iter_mut().filter(|(name, _)| delayed.contains(name.as_str())) {
                status.as_mut().unwrap().data.insert("apply_delay_ms".to_owned(), json!(1));
            }
            for member in survey.view.members.iter_mut().filter(|member| barred.contains(member.name.as_str())) {
                member.data.insert("tags".to_owned(), json!({"nofailover": true}));
            }
            let state = roll_of(&survey, &names);
            assert_eq!(state.leader_to_replace().is_none(), is_in_place, "{delayed}, {barred}");
        }
    }

    #[test]
    fn a_setting_of_the_leaders_role_needs_no_switchover() {
        let names: BTreeSet<MemberName> = NAMES.iter().map(|name| (*name).into()).collect();
        for (key, was_restarted, is_in_place) in [
            ("parameters", false, false),
            ("parameters_primary", false, true),
            ("parameters_replica", false, true),
            ("parameters", true, true),
        ] {
            let mut survey = model([60, 8, 150_018], [60, 8, 150_018]).survey();
            survey.settings.document.insert("postgresql".to_owned(), json!({key: {"shared_buffers": "64MB"}}));
            let reason = json!({"shared_buffers": {"old_value": "32MB", "new_value": "64MB"}});
            survey.statuses.get_mut("a").unwrap().as_mut().unwrap().data["pending_restart_reason"] = reason;
            let restarted = was_restarted.then(|| ("a".into(), RestartedMember::default())).into_iter().collect();
            let state = RollState { restarted: &restarted, ..roll_of(&survey, &names) };
            let phase = if is_in_place { RollPhase::RestartLeader } else { RollPhase::SwitchOver };
            assert_eq!(state.next_step(), RollStep::Do(phase("a".into())), "{key}");
        }
    }

    #[test]
    fn no_second_member_is_restarted() {
        let healthy = model([60, 8, 150_018], [70, 8, 150_018]);
        let names: BTreeSet<MemberName> = NAMES.iter().map(|name| (*name).into()).collect();
        let waits = |change: &dyn Fn(&mut Survey), restarted: Option<RestartedMember>| {
            let mut survey = healthy.survey();
            change(&mut survey);
            let restarted = restarted.map(|done| ("c".into(), done)).into_iter().collect();
            let state = RollState { restarted: &restarted, ..roll_of(&survey, &names) };
            match state.next_step() {
                RollStep::Wait(why) => why,
                other => format!("{other:?}"),
            }
        };
        let set = |key: &'static str, value: Value| {
            move |survey: &mut Survey| {
                let status = survey.statuses.get_mut("c").unwrap().as_mut().unwrap();
                status.data.insert(key.to_owned(), value.clone());
                *status = NodeStatus::parse(&Value::Object(status.data.clone()).to_string()).unwrap();
            }
        };
        assert_eq!(waits(&|_| {}, None), "Do(Restart(MemberName(\"b\")))");
        assert_eq!(waits(&|survey| drop(survey.statuses.remove("c")), None), "c is missing");
        assert_eq!(waits(&set("state", json!("starting")), None), "c is starting");
        assert_eq!(waits(&set("replication_state", json!(null)), None), "c does not stream");
        assert_eq!(waits(&set("timeline", json!(2)), None), "c is on timeline 2, and the leader on 1");
        let paused = json!({"replayed_location": 100, "paused": true});
        assert_eq!(waits(&set("xlog", paused), None), "the replay of WAL is paused on c");
        assert_eq!(waits(&|survey| survey.view.leader = None, None), "there is no leader");
        let done = |start: &str, at| RestartedMember { start_time: Some(start.to_owned()), count: 1, at };
        let now = Duration::from_secs(99);
        assert_eq!(waits(&|_| {}, Some(done("0", now))), "c has not been restarted yet");
        assert_eq!(waits(&|_| {}, Some(done("1", now))), "c has not published its new state yet");
        let stuck = RestartedMember { count: 2, ..done("1", Duration::ZERO) };
        let only_c = |survey: &mut Survey| {
            for name in ["a", "b"] {
                let status = survey.statuses.get_mut(name).unwrap().as_mut().unwrap();
                status.data.remove("pending_restart_reason");
                status.data.remove("pending_restart");
            }
        };
        assert_eq!(waits(&only_c, Some(stuck)), r#"GiveUp(MemberName("c"), "max_connections 60 -> 70")"#);
    }
}
