//! Questions about the members of a view, and the steps that reach their hosts. Pure.

use pgherd_cluster::backup::BackupSummary;
use pgherd_cluster::etcd_state::EtcdProblem;
use pgherd_cluster::symptoms::FailingStep;

use super::{KnownFrom, MembersView, Part, RoleFilter, Row, Runbook, ShownRole, Step};

impl MembersView {
    /// The members of all groups.
    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.parts.iter().flat_map(|part| &part.rows)
    }

    /// A member whose server could not start. The same may happen to the next one that is restarted.
    pub fn failed_start(&self) -> Option<&Row> {
        self.rows().find(|row| matches!(row.state.as_str(), "start failed" | "restart failed"))
    }

    /// Hides the members that do not have this role or are not in `names`. An empty list means all names.
    pub fn show_only(&mut self, role: Option<RoleFilter>, names: &[String]) {
        for row in self.parts.iter_mut().flat_map(|part| &mut part.rows) {
            let is_named = names.is_empty() || names.contains(&row.name);
            row.is_shown = is_named && role.is_none_or(|role| has_role(row, role));
        }
    }

    /// Hides the members of other sites, if one is given.
    pub fn show_site(&mut self, site: Option<&str>) {
        for row in self.parts.iter_mut().flat_map(|part| &mut part.rows) {
            row.is_shown &= site.is_none() || row.site.as_deref() == site;
        }
    }

    /// What the operator must know about the source of the data. `None`: the DCS and the members agree.
    pub fn remark(&self) -> Option<String> {
        let cluster = &self.cluster;
        let silence = self.is_out_of_reach.then(|| {
            format!(
                "no member of cluster {cluster} answers this computer: the states are the last ones that they have \
                 written to the DCS"
            )
        });
        silence.or_else(|| self.source.remark(cluster).filter(|_| self.etcd_outage().is_none()))
    }

    /// That the cluster's own etcd has no majority, and the way out.
    pub fn etcd_outage(&self) -> Option<EtcdProblem> {
        self.etcd.as_ref()?.outage(&self.cluster)
    }

    /// What is wrong with the cluster's own etcd while it has a majority.
    pub fn etcd_problems(&self) -> Vec<EtcdProblem> {
        self.etcd.iter().filter(|etcd| etcd.has_majority).flat_map(|etcd| etcd.problems(&self.cluster)).collect()
    }

    /// The part that has this member, or misses it.
    pub fn part_of(&self, name: &str) -> Option<&Part> {
        let has =
            |part: &&Part| part.rows.iter().any(|it| it.name == name) || part.missing.iter().any(|it| it.name == name);
        self.parts.iter().find(has)
    }

    /// Whether a primary runs whose agent has not tried if applications can write.
    pub fn has_untried_primary(&self) -> bool {
        self.parts.iter().filter_map(Part::primary).any(|row| row.report.write_obstacles.is_none())
    }

    /// What to do about a missing member. Only a leader can forget it.
    pub fn steps_for_missing(&self, name: &str) -> Vec<Step> {
        let part = self.part_of(name).filter(|part| part.leader.is_some() && self.step_for_renamed(name).is_none());
        let forget = part.map(|part| self.target(part).ctl("forget", &[name]).lead("if its host is gone"));
        std::iter::once(self.start_step(name)).chain(forget).collect()
    }

    /// How to go on if the data of this missing member run under another name.
    fn step_for_renamed(&self, name: &str) -> Option<Step> {
        let was_it = |row: &&Row| row.report.former_name.as_deref() == Some(name);
        let (part, Row { name: new, .. }) =
            self.parts.iter().find_map(|part| Some((part, part.rows.iter().find(was_it)?)))?;
        // Only the data of the last leader certainly have all acknowledged commits.
        let has_led = part.sync.as_ref().is_some_and(|sync| sync.leader.as_deref() == Some(name));
        let lead = format!("{name} is called {new} now");
        Some(match part.leader {
            Some(_) => self.target(part).ctl("forget", &[name]).lead(lead),
            None if has_led => self.target(part).ctl("failover", &["--candidate", new, "--force"]).lead(lead),
            None => Step::say(format!("{lead}: give it its old name until the cluster has a leader")),
        })
    }

    /// How to start the agent of a member. Only the commands on its host know why an agent does not start.
    pub fn start_step(&self, name: &str) -> Step {
        let here = self.etcd.as_ref().filter(|etcd| etcd.own_host.as_deref() == Some(name));
        let moved = here.and_then(|etcd| etcd.move_advice(&self.cluster)).map(Step::say);
        moved.or_else(|| self.step_for_renamed(name)).unwrap_or_else(|| {
            let start = self.unit().map(|unit| Step::run(&["systemctl", "start", &unit]).on(name));
            let start = start.unwrap_or_else(|| Step::say(format!("start the agent of {name}")));
            start.remark("if that fails, `pgherdctl explain` on that host says why")
        })
    }

    /// How to read the log of a member's agent and server.
    pub fn log_step(&self, name: &str) -> Step {
        match self.unit() {
            Some(unit) => Step::run(&["journalctl", "-u", &unit, "--since", "-10min"]).on(name),
            None => Step::say(format!("see the logs of the agent and of PostgreSQL on {name}")),
        }
    }

    /// The unit of the agents. It is known only on hosts that `pgherd init` and `join` have set up with their etcd.
    pub(crate) fn unit(&self) -> Option<String> {
        self.etcd.as_ref().filter(|etcd| etcd.has_units).map(|_| format!("pgherd@{}", self.cluster))
    }
}

impl Part {
    /// The missing members that the cluster itself expects, apart from the leader.
    pub fn expected(&self) -> impl Iterator<Item = &str> {
        let missing = self.missing.iter().filter(|it| matches!(it.known_from, KnownFrom::Sync | KnownFrom::Slot));
        missing.map(|member| member.name.as_str())
    }

    /// A sentence without a full stop for each member whose name another WAL receiver uses.
    pub fn namesake_texts(&self) -> impl Iterator<Item = String> + '_ {
        self.namesakes().iter().map(|name| {
            format!(
                "another WAL receiver uses the name {name}, so it is not synchronous; the leader's log has the address"
            )
        })
    }

    /// What the leader knows about the backups. For a moment after a change of the leader, only the old one knows them.
    pub fn newest_backup(&self) -> Option<&BackupSummary> {
        let leads = |row: &Row| self.leader.as_ref() == Some(&row.name);
        let known = self.rows.iter().filter_map(|row| Some((leads(row), row.report.backup.as_ref()?)));
        known.max_by_key(|(leads, backup)| (!backup.is_unread, *leads, backup.last)).map(|(_, backup)| backup)
    }

    /// The members that say that they lead, if there are several. That is only possible if the members were asked: the
    /// DCS names at most one.
    pub fn rival_leaders(&self) -> Vec<&str> {
        let leaders = self.rows.iter().filter(|row| self.leader.is_none() && row.role.is_leader());
        leaders.map(|row| row.name.as_str()).collect()
    }
}

impl Row {
    /// The last error of a step that has not succeeded since.
    pub fn last_error(&self, step: FailingStep) -> Option<&str> {
        self.report.last_errors.iter().find(|error| error.step == step).map(|error| error.message.as_str())
    }

    /// Whether it copies the cluster's data, and no attempt has failed.
    pub fn is_joining(&self) -> bool {
        self.state == "creating replica" && self.report.failure.is_none() && self.report.last_errors.is_empty()
    }

    /// Whether its server should be in the usual state of its role. An upgrade, a closed site and a promotion by hand
    /// each explain another state.
    pub fn is_ordinary(&self) -> bool {
        let is_closed =
            self.role.is_leader() && self.report.sites.as_ref().is_some_and(|report| report.closed.is_some());
        self.report.upgrading_to.is_none() && !self.is_second_primary && !is_closed
    }

    /// Its file system without free space, in the words of the system. PostgreSQL goes on there, but refuses writes.
    pub fn full_disk(&self) -> Option<&str> {
        self.report.failure.as_deref().filter(|why| why.contains("No space left on device"))
    }

    /// Whether its server refuses connections because of its files.
    pub fn has_damaged_files(&self) -> bool {
        let why = self.report.turns_away.as_deref().unwrap_or_default();
        ["file \"", "invalid page"].iter().any(|words| why.contains(words))
    }

    /// Whether PostgreSQL is in the state that the member's role requires, as far as that is known.
    pub fn serves(&self) -> bool {
        match self.role {
            ShownRole::Leader => self.state == "running",
            ShownRole::StandbyLeader | ShownRole::SyncStandby | ShownRole::QuorumStandby | ShownRole::Replica => {
                let replicates = matches!(self.state.as_str(), "streaming" | "in archive recovery");
                replicates || self.is_replication_unknown || self.awaits_delay()
            }
        }
    }
}

/// A condition whose end commands wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The part of the cluster that has the problem.
    pub topic: Topic,
    /// The member that has it; `None`: it concerns the whole cluster.
    pub member: Option<String>,
    /// A sentence without a full stop.
    pub text: String,
    /// The page that leads to its repair.
    pub runbook: Runbook,
}

/// The part of a cluster that a problem concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// The leader.
    Leader,
    /// PostgreSQL and its replication.
    Replication,
    /// The lag of replicas.
    Lag,
    /// Synchronous replication.
    Sync,
    /// The WAL archive.
    Archive,
    /// Backups.
    Backup,
    /// The shards of a group, which cannot be used.
    Shards,
    /// What the coordinator knows of the groups.
    Groups,
}

fn has_role(row: &Row, role: RoleFilter) -> bool {
    match role {
        RoleFilter::Any => true,
        RoleFilter::Leader => row.role.is_leader(),
        RoleFilter::Primary => row.role == ShownRole::Leader,
        RoleFilter::StandbyLeader => row.role == ShownRole::StandbyLeader,
        RoleFilter::Replica | RoleFilter::Standby => !row.role.is_leader(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::view::{Groups, Position, members};
    use pgherd_cluster::{ClusterView, Lag, Lsn};
    use pgherd_dcs::layout::{KeyValue, Layout};

    fn cluster(keys: &[(&str, &str)]) -> ClusterView {
        let keys: Vec<KeyValue> =
            keys.iter().map(|(key, value)| KeyValue::new(format!("/service/demo/{key}"), *value)).collect();
        Layout::new("service", "demo", None).view(&keys)
    }

    const LEADER: (&str, &str) = ("members/pg1", r#"{"state": "running", "role": "primary", "timeline": 7}"#);
    const STANDBY: (&str, &str) = (
        "members/pg2",
        r#"{"state": "running", "role": "replica", "replication_state": "streaming", "timeline": 7, "replay_lsn": 100}"#,
    );
    const STATUS: (&str, &str) = ("status", r#"{"optime": 100, "retain_slots": ["pg1", "pg2"]}"#);

    fn seen(keys: &[(&str, &str)]) -> MembersView {
        members("demo", Groups::Plain, &cluster(keys), false)
    }

    #[test]
    fn a_healthy_cluster_has_no_problems() {
        assert_eq!(seen(&[("leader", "pg1"), LEADER, STANDBY, STATUS]).problem_texts(), Vec::<String>::new());
    }

    #[test]
    fn each_problem_is_reported_once() {
        let problems = |keys: &[(&str, &str)]| seen(keys).problem_texts().join("; ");
        assert_eq!(
            problems(&[LEADER, STANDBY, STATUS]),
            "there is no leader; pg1 is running, but not replicating from anywhere"
        );
        let stopped = ("members/pg2", r#"{"state": "stopped"}"#);
        assert_eq!(problems(&[("leader", "pg1"), LEADER, stopped, STATUS]), "pg2 is stopped");
        let old = ("members/pg2", r#"{"replication_state": "streaming", "timeline": 6}"#);
        assert_eq!(problems(&[("leader", "pg1"), LEADER, old]), "pg2 is on timeline 6, and the leader on 7");
        let far = ("status", r#"{"optime": 3000000}"#);
        assert_eq!(problems(&[("leader", "pg1"), LEADER, STANDBY, far]), "pg2 is more than 1.0 MB behind the leader");
        let sync = ("config", r#"{"synchronous_mode": true}"#);
        let said = problems(&[("leader", "pg1"), LEADER, STANDBY, STATUS, sync]);
        assert_eq!(said, "replication is to be synchronous, and no standby is");
        let namesake = r#"{"state": "running", "role": "primary", "timeline": 7, "namesakes": ["pg2"]}"#;
        let said = problems(&[("leader", "pg1"), ("members/pg1", namesake), STANDBY, STATUS]);
        assert!(said.starts_with("another WAL receiver uses the name pg2"), "{said}");
        assert_eq!(problems(&[]), "nothing is known of it");
        let full = r#"{"state": "running", "role": "primary", "timeline": 7, "turns_away": "FATAL: out of memory"}"#;
        let said = problems(&[("leader", "pg1"), ("members/pg1", full), STANDBY, STATUS]);
        assert_eq!(said, "pg1 refuses connections: FATAL: out of memory");
        let read_only = r#"{"state": "running", "role": "replica", "timeline": 7, "replay_lsn": 100,
            "server_failure": "could not write to file: No space left on device"}"#;
        let said = problems(&[("leader", "pg1"), ("members/pg1", read_only), STANDBY, STATUS]);
        assert_eq!(said, "pg1 leads, but accepts no writes: could not write to file: No space left on device");
        let full = r#"{"state": "running", "role": "primary", "timeline": 7,
            "server_failure": "No space left on device (/data)"}"#;
        let said = problems(&[("leader", "pg1"), ("members/pg1", full), STANDBY, STATUS]);
        assert_eq!(said, "pg1 leads, but writes fail: No space left on device (/data)");
        let connecting = (
            "members/pg2",
            r#"{"state": "running", "role": "replica", "timeline": 7,
            "replication_state": "in archive recovery", "connecting_since": 5}"#,
        );
        assert_eq!(problems(&[("leader", "pg1"), LEADER, connecting, STATUS]), "pg2 cannot connect to its upstream");
        let archives = |is_behind: bool| {
            let archiving = json!({"ready_segments": 7, "is_behind": is_behind});
            json!({"state": "running", "role": "primary", "timeline": 7, "archiving": archiving}).to_string()
        };
        let said = problems(&[("leader", "pg1"), ("members/pg1", &archives(true)), STANDBY, STATUS]);
        assert_eq!(said, "archiving is behind: WAL segments that wait on pg1: 7");
        assert_eq!(problems(&[("leader", "pg1"), ("members/pg1", &archives(false)), STANDBY, STATUS]), "");
        let backs_up = |backup: serde_json::Value| {
            let value = json!({"state": "running", "role": "primary", "timeline": 7, "backup": backup}).to_string();
            problems(&[("leader", "pg1"), ("members/pg1", &value), STANDBY, STATUS])
        };
        assert_eq!(backs_up(json!({"last": 1, "failures": 1, "problem": "once"})), "");
        assert_eq!(backs_up(json!({"last": 1, "alarm": "the last backup is too old"})), "the last backup is too old");
    }

    #[test]
    fn members_are_selected_by_role_and_name() {
        let mut view = seen(&[("leader", "pg1"), LEADER, STANDBY]);
        let mut shown = |role, names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            view.show_only(role, &names);
            view.rows().filter(|row| row.is_shown).map(|row| row.name.clone()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(shown(None, &[]), "pg1 pg2");
        assert_eq!(shown(Some(RoleFilter::Leader), &[]), "pg1");
        assert_eq!(shown(Some(RoleFilter::StandbyLeader), &[]), "");
        assert_eq!(shown(Some(RoleFilter::Replica), &["pg1", "pg2"]), "pg2");
        assert_eq!(shown(None, &["pg9"]), "");
    }

    #[test]
    fn an_unknown_lag_is_no_problem() {
        let mut view = seen(&[("leader", "pg1"), LEADER, STANDBY]);
        let unknown = Position { lsn: Some(Lsn(1)), lag: Lag::Unknown };
        view.parts[0].rows[1].positions = Some((unknown, unknown));
        assert!(view.problem_texts().is_empty());
    }
}
