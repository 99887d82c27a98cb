//! Finds the problems of a cluster, and selects the members to show. Pure.

use pgherd_cluster::backup::BackupSummary;
use pgherd_cluster::etcd_state::EtcdProblem;

use super::{KnownFrom, MembersView, Part, RoleFilter, Row, Runbook, ShownRole, bytes, in_state};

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

    /// The text of each problem.
    pub fn problem_texts(&self) -> Vec<String> {
        self.problems().into_iter().map(|problem| problem.text).collect()
    }

    /// All problems. Waiting commits come first.
    pub fn problems(&self) -> Vec<Problem> {
        if self.is_unknown {
            return vec![Topic::Leader.problem("nothing is known of it")];
        }
        let is_alone = self.parts.len() == 1;
        let named_problems = |part: &Part| -> Vec<Problem> {
            let which = if is_alone { String::new() } else { format!("group {}: ", part.group) };
            let named = |problem: Problem| Problem { text: format!("{which}{}", problem.text), ..problem };
            let commits = self.waiting_commits(part);
            let commits = commits.map(|it| {
                let problem = Topic::Leader.problem(it.text()).see(Runbook::CommitsHang);
                Problem { member: Some(it.leader), ..problem }
            });
            commits.into_iter().chain(problems_of_part(part)).map(named).collect()
        };
        self.parts.iter().flat_map(named_problems).chain(self.group_problems()).collect()
    }

    /// A sentence without a full stop for each missing member that the cluster itself expects. One that only an earlier
    /// `list` has found may have been removed. [`Self::problems`] contains only a missing leader: commands with
    /// `--wait` must not wait for a host that was lost earlier.
    pub fn missing_texts(&self) -> Vec<String> {
        self.parts.iter().flat_map(Part::expected).map(|name| format!("{name} is missing")).collect()
    }

    /// What to do about a missing member.
    pub fn advice_for_missing(&self, name: &str) -> String {
        let cluster = &self.cluster;
        let start = || format!("{}; if its host is gone: pgherdctl forget {cluster} {name}", self.start_advice(name));
        self.advice_for_renamed(name).unwrap_or_else(start)
    }

    /// How to go on if the data of this missing member run under another name.
    fn advice_for_renamed(&self, name: &str) -> Option<String> {
        let (cluster, was_it) = (&self.cluster, |row: &&Row| row.report.former_name.as_deref() == Some(name));
        let (part, Row { name: new, .. }) =
            self.parts.iter().find_map(|part| Some((part, part.rows.iter().find(was_it)?)))?;
        // Only the data of the last leader certainly have all acknowledged commits.
        let has_led = part.sync.as_ref().is_some_and(|sync| sync.leader.as_deref() == Some(name));
        let step = match part.leader {
            Some(_) => format!("pgherdctl forget {cluster} {name}"),
            None if has_led => format!("pgherdctl failover {cluster} --candidate {new} --force"),
            None => "give it its old name until the cluster has a leader".to_owned(),
        };
        Some(format!("{name} is called {new} now: {step}"))
    }

    /// How to start the agent of a member.
    pub fn start_advice(&self, name: &str) -> String {
        let here = self.etcd.as_ref().filter(|etcd| etcd.own_host.as_deref() == Some(name));
        if let Some(step) =
            here.and_then(|etcd| etcd.move_advice(&self.cluster)).or_else(|| self.advice_for_renamed(name))
        {
            return step;
        }
        match self.unit() {
            Some(unit) => format!("on {name}: systemctl start {unit}"),
            None => format!("start the agent of {name}, or see its log"),
        }
    }

    /// How to read the log of a member's agent and server. `filter` is appended to the command.
    pub fn log_advice(&self, name: &str, filter: &str) -> String {
        match self.unit() {
            Some(unit) => format!("on {name}: journalctl -u {unit} --since -10min{filter}"),
            None => format!("see the logs of the agent and of PostgreSQL on {name}"),
        }
    }

    /// What to do about the archive of a member.
    pub fn archive_advice(&self, name: &str) -> String {
        let archiving = self.rows().find(|row| row.name == name).and_then(|row| row.report.archiving);
        if archiving.is_some_and(|it| !it.is_behind && it.foreign_timeline.is_some()) {
            return format!(
                "stop the promoted copy that archives there; then move its files out of the archive, or begin a later \
                 timeline: pgherdctl switchover {}",
                self.cluster
            );
        }
        format!("{}   (says why archiving fails)", self.log_advice(name, " | grep -B4 'archive command failed'"))
    }

    /// The unit of the agents. It is known only on hosts that `pgherd init` and `join` have set up with their etcd.
    fn unit(&self) -> Option<String> {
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

/// A problem of a cluster.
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

impl Problem {
    fn see(self, runbook: Runbook) -> Self {
        Self { runbook, ..self }
    }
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

impl Topic {
    pub(super) fn problem(self, text: impl Into<String>) -> Problem {
        let runbook = match self {
            Self::Leader => Runbook::NoLeader,
            Self::Replication | Self::Lag => Runbook::ReplicaBehind,
            Self::Sync => Runbook::CommitsHang,
            Self::Archive | Self::Backup => Runbook::BackupsFail,
            Self::Shards | Self::Groups => Runbook::GroupLost,
        };
        Problem { topic: self, member: None, text: text.into(), runbook }
    }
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

/// The problems of one cluster or Citus group.
fn problems_of_part(part: &Part) -> Vec<Problem> {
    let mut problems = Vec::new();
    if part.leader.is_none() {
        problems.push(match part.rival_leaders().join(", ").as_str() {
            "" => Topic::Leader.problem("there is no leader"),
            rivals => Topic::Leader
                .problem(format!("several members say that they lead: {rivals}"))
                .see(Runbook::TwoPrimaries),
        });
    }
    let leader = part.rows.iter().find(|row| Some(&row.name) == part.leader.as_ref());
    if let (Some(name), None) = (&part.leader, leader) {
        problems.push(Topic::Leader.problem(format!("its leader {name} has published nothing")));
    }
    for row in &part.rows {
        let alarm = row.report.backup.as_ref().and_then(|backup| backup.alarm.clone());
        let alarm = alarm.map(|alarm| Topic::Backup.problem(alarm));
        let found =
            [member_problem(row, leader, part.lag_limit), connection_problem(row), archiving_problem(row), alarm];
        let of_member = |problem: Problem| {
            let runbook = runbook_for_cause(row).unwrap_or(problem.runbook);
            Problem { member: Some(row.name.clone()), runbook, ..problem }
        };
        problems.extend(found.into_iter().flatten().map(of_member));
    }
    problems.extend(part.namesake_texts().map(|text| Topic::Sync.problem(text)));
    let has_sync = part.rows.iter().any(|row| matches!(row.role, ShownRole::SyncStandby | ShownRole::QuorumStandby));
    if part.mode.is_synchronous && !has_sync && part.rows.iter().filter(|row| !row.is_delayed()).count() > 1 {
        problems.push(
            Topic::Sync.problem("replication is to be synchronous, and no standby is").see(Runbook::ReplicaBehind),
        );
    }
    problems
}

/// The runbook for a cause of which the member's other problems are consequences.
fn runbook_for_cause(row: &Row) -> Option<Runbook> {
    match (row.full_disk(), &row.report.turns_away) {
        (Some(_), _) => Some(Runbook::DiskFull),
        (None, Some(_)) if row.has_damaged_files() => Some(Runbook::MemberDown),
        (None, Some(_)) => Some(Runbook::ConnectionsRefused),
        (None, None) => None,
    }
}

fn member_problem(row: &Row, leader: Option<&Row>, lag_limit: u64) -> Option<Problem> {
    let name = &row.name;
    if let Some(version) = row.report.upgrading_to {
        return Some(
            Topic::Leader.problem(format!("{name} accepts no writes while it is upgraded to PostgreSQL {version}")),
        );
    }
    if row.is_second_primary {
        let text = format!("{name} is a primary, too, without the leader key: what clients write there will be lost");
        return Some(Topic::Leader.problem(text).see(Runbook::TwoPrimaries));
    }
    if let Some(report) = &row.report.sites
        && let Some(closed) = report.closed
    {
        return Some(Topic::Leader.problem(closed.text(&report.here, &report.other)).see(Runbook::DataCentreReturns));
    }
    // It may still replay WAL from the archive.
    if row.report.connecting_since.is_some() && matches!(row.state.as_str(), "running" | "in archive recovery") {
        return Some(Topic::Replication.problem(format!("{name} cannot connect to its upstream{}", why(row))));
    }
    if !row.serves() {
        let how = if row.state == "running" { "running, but not replicating from anywhere" } else { &row.state };
        // Without a running primary, the cluster accepts no writes.
        let topic = if row.role == ShownRole::Leader { Topic::Leader } else { Topic::Replication };
        let problem = topic.problem(in_state(name, how) + &why(row));
        let is_down = topic == Topic::Replication && row.state != "running";
        return Some(if is_down { problem.see(Runbook::MemberDown) } else { problem });
    }
    if row.is_read_only {
        return Some(Topic::Leader.problem(format!("{name} leads, but accepts no writes{}", why(row))));
    }
    if let Some(why) = row.full_disk() {
        return Some(match row.role.is_leader() {
            true => Topic::Leader.problem(format!("{name} leads, but writes fail: {why}")),
            false => Topic::Replication.problem(format!("{name} will stop replicating: {why}")),
        });
    }
    let leader = leader.filter(|leader| leader.name != *name)?;
    if let (Some(own), Some(theirs)) = (&row.timeline, &leader.timeline)
        && own != theirs
        && !row.is_delayed()
    {
        let text = format!("{name} is on timeline {own}, and the leader on {theirs}");
        return Some(Topic::Replication.problem(text));
    }
    let lag = row.lag().filter(|lag| *lag > lag_limit)?;
    Some(Topic::Lag.problem(format!("{name} is {} behind the leader", bytes(lag))))
}

/// The reason of a server that does not work, if it is known.
fn why(row: &Row) -> String {
    row.report.failure.as_ref().map(|why| format!(": {why}")).unwrap_or_default()
}

fn connection_problem(row: &Row) -> Option<Problem> {
    let why = row.report.turns_away.as_ref()?;
    let topic = if row.role.is_leader() { Topic::Leader } else { Topic::Replication };
    Some(topic.problem(format!("{} refuses connections: {why}", row.name)))
}

fn archiving_problem(row: &Row) -> Option<Problem> {
    let archiving = row.report.archiving?;
    if !archiving.is_behind {
        let timeline = archiving.foreign_timeline?;
        let text = format!("another server has put timeline {timeline} into the WAL archive of {}", row.name);
        return Some(Topic::Archive.problem(text));
    }
    let segments = archiving.ready_segments;
    let text = format!("archiving is behind: WAL segments that wait on {}: {segments}", row.name);
    Some(Topic::Archive.problem(text))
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
        assert_eq!(problems(&[("leader", "pg1"), LEADER, STANDBY, far]), "pg2 is 2.9 MB behind the leader");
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
