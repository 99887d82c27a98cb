//! The conditions of `wait`.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::conditions::{Facts, Health, Impact, Kind};
use crate::view::{MembersView, NO_ANSWER, Part, Row, ShownRole, ViewSource, in_state};
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{CHOOSING_WITNESSES, FEW_ETCD_SERVERS, Lsn, NO_STANDBY, Tags};

/// A condition for a cluster or one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// There is a leader, and its PostgreSQL runs. Its commits may still wait for a standby.
    Leader,
    /// `list --check` finds no problems: all members are there and work. Fast failover is on, unless it will stay off.
    Healthy,
    /// There are replicas, and all of them stream.
    Streaming,
    /// A member has this role.
    Role(ShownRole),
    /// There are replicas, and all of them have replayed the WAL up to this LSN.
    Replayed(Lsn),
    /// No member has a pending restart.
    NoPendingRestart,
    /// The operation with this ID is done.
    Operation(String),
}

impl Condition {
    /// The words of the command line, for completion and help.
    pub const WORDS: [&str; 7] =
        ["leader", "healthy", "streaming", "role=", "replayed=", "no-pending-restart", "operation="];
}

impl FromStr for Condition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let roles = [
            ShownRole::Leader,
            ShownRole::StandbyLeader,
            ShownRole::SyncStandby,
            ShownRole::QuorumStandby,
            ShownRole::Replica,
        ];
        let role = |word: &str| {
            let word = word.replace('-', "_");
            let known = || roles.map(ShownRole::word).join(", ").replace('_', "-");
            roles.into_iter().find(|role| role.word() == word).ok_or_else(|| format!("the roles are {}", known()))
        };
        Ok(match text.split_once('=').unwrap_or((text, "")) {
            ("leader", "") => Self::Leader,
            ("healthy", "") => Self::Healthy,
            ("streaming", "") => Self::Streaming,
            ("no-pending-restart", "") => Self::NoPendingRestart,
            ("role", word) => Self::Role(role(word)?),
            ("operation", id) if !id.is_empty() => Self::Operation(id.to_owned()),
            ("replayed", lsn) => Self::Replayed(lsn.parse::<Lsn>().map_err(|error| error.to_string())?),
            _ => return Err(format!("it is one of {}", Self::WORDS.join(", "))),
        })
    }
}

/// What some conditions need and the view does not contain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MoreFacts {
    /// The positions from the members' REST API, which are newer than those in the DCS.
    pub replayed: BTreeMap<String, Lsn>,
    /// Operations that are not done yet, by ID, with their state.
    pub open_operations: BTreeMap<String, String>,
    /// The current time, in seconds since the epoch.
    pub now: i64,
}

impl Condition {
    /// Why the condition is not met; `None` if it is. With `member`, only that member counts.
    pub fn unmet(&self, view: &MembersView, member: Option<&str>, more: &MoreFacts) -> Option<String> {
        if view.is_unknown {
            return Some("nothing is known of it".to_owned());
        }
        let selected: Vec<&Row> = view.rows().filter(|row| member.is_none_or(|name| row.name == name)).collect();
        if let (Some(name), []) = (member, selected.as_slice()) {
            return Some(format!("there is no member {name}"));
        }
        if let Some(why) = self.doubt(view, &selected) {
            let lack =
                if view.source == ViewSource::MembersWithoutKeys { "has no keys of it" } else { "does not answer" };
            return Some(format!("the DCS {lack}{why}"));
        }
        let replicas = || selected.iter().filter(|row| !row.role.is_leader());
        // A delayed replica is waited for only if the condition is about no other one.
        let has_prompt = replicas().any(|row| !row.is_delayed());
        let listed = |rows: Vec<&str>, what: &str| (!rows.is_empty()).then(|| format!("{what}: {}", rows.join(", ")));
        match self {
            Self::Leader => match selected.iter().find(|row| row.role.is_leader()) {
                None => Some(member.map_or_else(|| "nobody leads".to_owned(), |name| format!("{name} does not lead"))),
                Some(row) if view.site_report().is_some_and(|report| report.closed.is_some()) => {
                    Some(format!("{} leads, and its site is closed", row.name))
                }
                Some(row) => {
                    is_idle(row).then(|| format!("{} leads, and {}", row.name, in_state("its server", &row.state)))
                }
            },
            Self::Healthy => {
                let health = Health::of(&Facts::of(view, more.now));
                let faults = health.faults().filter(|fault| is_awaited(fault.kind));
                let problems = Vec::from_iter(faults.map(|fault| fault.text.as_str()));
                let problems = Some(problems.join("; ")).filter(|problems| !problems.is_empty());
                problems.or_else(|| awaited_writer(view)).or_else(|| awaited_witnesses(view))
            }
            Self::Streaming | Self::Replayed(_) if replicas().next().is_none() => {
                Some("there is no replica".to_owned())
            }
            Self::Streaming => {
                let idle = |is_unknown| {
                    let rows = replicas().filter(|row| row.state != "streaming" && !(has_prompt && row.awaits_delay()));
                    rows.filter(|row| row.is_replication_unknown == is_unknown).map(|row| row.name.as_str()).collect()
                };
                listed(idle(false), "not streaming")
                    .or_else(|| listed(idle(true), "not known whether they stream"))
                    .or_else(|| lost_upstream(view, &selected))
            }
            Self::Role(role) => {
                let has = |row: &&&Row| row.role == *role || (*role == ShownRole::Replica && !row.role.is_leader());
                let word = role.word().replace('_', " ");
                let nobody = || member.map_or(format!("there is no {word}"), |name| format!("{name} is no {word}"));
                match selected.iter().filter(has).min_by_key(|row| row.state == NO_ANSWER) {
                    None => Some(nobody()),
                    Some(row) => (row.state == NO_ANSWER).then(|| in_state(&row.name, &row.state)),
                }
            }
            Self::Replayed(lsn) => {
                let at = |row: &Row| {
                    let published = row.positions.and_then(|(_, replay)| replay.lsn);
                    more.replayed.get(&row.name).copied().max(published).unwrap_or(Lsn::ZERO)
                };
                let late = replicas().filter(|row| at(row) < *lsn && !(has_prompt && row.is_delayed()));
                let late = late.map(|row| format!("{} at {}", row.name, at(row)));
                Some(late.collect::<Vec<_>>().join(", ")).filter(|late| !late.is_empty())
            }
            Self::NoPendingRestart => {
                let pending = selected.iter().filter(|row| row.is_pending_restart).map(|row| row.name.as_str());
                listed(pending.collect(), "a restart is pending")
            }
            Self::Operation(id) => more.open_operations.get(id).map(|state| format!("operation {id} is {state}")),
        }
    }

    /// Why the members alone cannot confirm the condition, as the end of a sentence. `None`: they can, or the DCS has
    /// answered.
    fn doubt(&self, view: &MembersView, selected: &[&Row]) -> Option<String> {
        let silent =
            || selected.iter().find(|row| row.state == NO_ANSWER).map(|row| format!(", nor does {}", row.name));
        match self {
            _ if view.source.is_dcs() => None,
            _ if view.rows().filter(|row| row.role.is_leader()).count() > 1 => {
                Some(", and several members say that they lead".to_owned())
            }
            Self::Leader | Self::Role(ShownRole::Leader | ShownRole::StandbyLeader) => None,
            Self::Role(ShownRole::Replica) | Self::Streaming | Self::Replayed(_) | Self::NoPendingRestart => silent(),
            Self::Role(ShownRole::SyncStandby | ShownRole::QuorumStandby) | Self::Healthy | Self::Operation(_) => {
                Some(String::new())
            }
        }
    }
}

/// Whether `healthy` waits for the end of this fault. Others, such as the rebuild of indexes, can take hours.
fn is_awaited(kind: &Kind) -> bool {
    kind.impact == Impact::Outage || kind.holds_up.is_some() || matches!(kind.topic, "members" | "dcs")
}

/// That the leader, or the upstream of one of these members, does not answer. A replica notices only after seconds that
/// the host of its upstream is lost.
fn lost_upstream(view: &MembersView, selected: &[&Row]) -> Option<String> {
    let feeds = |row: &Row| row.role.is_leader() || selected.iter().any(|it| it.real_upstream() == Some(&row.name));
    view.rows().find(|row| row.state == NO_ANSWER && feeds(row)).map(|row| in_state(&row.name, &row.state))
}

/// Until a standby leader streams, the address of its source may be wrong, and its members may have commits that a
/// rewind is about to remove. One that only has a `restore_command` never streams.
fn awaited_writer(view: &MembersView) -> Option<String> {
    let site = view.site_report().filter(|report| report.writer != report.here);
    let has_address = |part: &&Part| {
        let section = part.config.get("standby_cluster");
        site.is_some() || ["host", "port"].iter().any(|key| section.and_then(|it| it.get(key)).is_some_and(is_truthy))
    };
    let mut rows = view.parts.iter().filter(has_address).flat_map(|part| &part.rows);
    let leader = rows.find(|row| row.role.is_leader() && row.state != "streaming")?;
    let source = site.map_or_else(|| "the cluster that it follows".to_owned(), |it| format!("site {}", it.writer));
    Some(format!("{} does not stream from {source}", leader.name))
}

/// Why fast failover is off, if that ends by itself within seconds.
fn awaited_witnesses(view: &MembersView) -> Option<String> {
    let becomes_synchronous = |row: &Row| {
        let is_barred = row.tags.clone().is_some_and(|tags| Tags(tags).nosync());
        !row.role.is_leader() && row.state == "streaming" && row.follows.is_none() && !row.is_delayed() && !is_barred
    };
    let state = view.rows().find_map(|row| row.report.fast_failover.as_deref())?;
    let ends = match state {
        NO_STANDBY => view.rows().any(becomes_synchronous),
        FEW_ETCD_SERVERS => view.etcd.as_ref().is_some_and(|etcd| etcd.voters().count() >= 3),
        _ => state == CHOOSING_WITNESSES,
    };
    ends.then(|| format!("fast failover is off: {state}"))
}

/// Whether the PostgreSQL of a leader is not ready yet.
fn is_idle(row: &Row) -> bool {
    match row.role {
        ShownRole::Leader => row.state != "running",
        _ => !matches!(row.state.as_str(), "running" | "streaming" | "in archive recovery"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::view::{Groups, members};
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_cluster::{ConfigKey, Version};

    fn unmet(cluster: ClusterBuilder, condition: &str, member: Option<&str>) -> Option<String> {
        let view = members("demo", Groups::Plain, &cluster.build(), false);
        let more = MoreFacts {
            now: 0,
            replayed: BTreeMap::from([("b".to_owned(), Lsn(900))]),
            open_operations: BTreeMap::from([("x7".to_owned(), "running".to_owned())]),
        };
        condition.parse::<Condition>().unwrap().unmet(&view, member, &more)
    }

    fn cluster() -> ClusterBuilder {
        let streaming =
            |cluster: ClusterBuilder, name| cluster.member_field(name, "replication_state", json!("streaming"));
        let cluster = streaming(streaming(ClusterBuilder::new(&["a", "b", "c"]), "b"), "c");
        cluster.member_field("b", "replay_lsn", json!(800)).member_field("c", "replay_lsn", json!(1000))
    }

    #[test]
    fn the_reason_is_named() {
        for (condition, member, expected) in [
            ("leader", None, None),
            ("leader", Some("b"), Some("b does not lead")),
            ("leader", Some("z"), Some("there is no member z")),
            ("healthy", None, None),
            ("streaming", None, None),
            ("role=replica", Some("a"), Some("a is no replica")),
            ("role=sync-standby", None, Some("there is no sync standby")),
            ("replayed=0/384", None, None),
            ("replayed=0/3E8", None, Some("b at 0/384")),
            ("replayed=0/3E8", Some("c"), None),
            ("no-pending-restart", None, None),
            ("operation=x6", None, None),
            ("operation=x7", None, Some("operation x7 is running")),
        ] {
            assert_eq!(unmet(cluster(), condition, member).as_deref(), expected, "{condition} {member:?}");
        }
        assert_eq!(unmet(cluster().unlocked(), "leader", None).unwrap(), "nobody leads");
        let stopped = cluster().member_field("a", "state", json!("starting"));
        assert_eq!(unmet(stopped, "leader", None).unwrap(), "a leads, and its server is starting");
        let idle = cluster().member_field("c", "replication_state", json!(null));
        assert_eq!(unmet(idle, "streaming", None).unwrap(), "not streaming: c");
        let old = ClusterBuilder::new(&["a", "b"]).member_field("b", "version", json!("2.1.7"));
        assert_eq!(unmet(old.clone(), "streaming", None).unwrap(), "not known whether they stream: b");
        assert_eq!(unmet(old, "healthy", None), None);
        let pending = cluster().member_field("b", "pending_restart", json!(true));
        assert_eq!(unmet(pending, "no-pending-restart", None).unwrap(), "a restart is pending: b");
        for condition in ["streaming", "replayed=0/384"] {
            assert_eq!(unmet(ClusterBuilder::new(&["a"]), condition, None).unwrap(), "there is no replica");
        }
        let lost = cluster().with(|view| view.status.retain_slots = Some(vec!["c".to_owned(), "d".to_owned()]));
        assert_eq!(unmet(lost, "healthy", None).unwrap(), "d is missing");
    }

    #[test]
    fn healthy_waits_for_every_voter_of_the_own_etcd() {
        for (seats, is_met) in [("VVV", true), ("V-", true), ("VVv", false), ("VVL", false), ("VV-", false)] {
            let etcd = Some(pgherd_cluster::fixtures::etcd_state(seats));
            let view = MembersView { etcd, ..members("demo", Groups::Plain, &cluster().build(), false) };
            assert_eq!(Condition::Healthy.unmet(&view, None, &MoreFacts::default()).is_none(), is_met, "{seats}");
        }
    }

    #[test]
    fn healthy_waits_until_a_standby_leader_streams() {
        for (writer, setting, state, is_met) in [
            (Some("east"), "host", "streaming", true),
            (Some("east"), "restore_command", "in archive recovery", false),
            (None, "host", "streaming", true),
            (None, "host", "in archive recovery", false),
            (None, "port", "in archive recovery", false),
            (None, "restore_command", "in archive recovery", true),
        ] {
            let report = writer.map(|it| json!({"here": "west", "other": "east", "writer": it, "has_primary": true}));
            let leader =
                [("sites", json!(report)), ("role", json!("standby_leader")), ("replication_state", json!(state))];
            let site = leader.into_iter().fold(cluster(), |site, (name, value)| site.member_field("a", name, value));
            let settings = json!({"standby_cluster": {setting: "1"}}).as_object().cloned();
            let site =
                site.with(|view| view.config = Some(ConfigKey { version: Version::default(), document: settings }));
            let view = members("demo", Groups::Plain, &site.build(), false);
            assert_eq!(awaited_writer(&view).is_none(), is_met, "{writer:?}, {setting}, {state}");
        }
    }

    #[test]
    fn healthy_waits_for_witnesses_that_are_to_come() {
        use pgherd_cluster::{NO_OTHER_MEMBER, NO_PRIMARY, WITNESSED};
        let voters = || cluster().with(|view| view.sync.voters = vec!["b".into()]);
        let barred = |cluster: ClusterBuilder, name| cluster.member_field(name, "tags", json!({"nosync": true}));
        for (cluster, reported, awaited) in [
            (voters(), WITNESSED, None),
            (voters(), "c does not answer on UDP", None),
            (voters(), CHOOSING_WITNESSES, Some(CHOOSING_WITNESSES)),
            (voters(), NO_STANDBY, Some(CHOOSING_WITNESSES)),
            (voters(), NO_PRIMARY, Some(CHOOSING_WITNESSES)),
            (voters(), NO_OTHER_MEMBER, Some(CHOOSING_WITNESSES)),
            (cluster(), NO_STANDBY, Some(NO_STANDBY)),
            (barred(barred(cluster(), "b"), "c"), NO_STANDBY, None),
            (ClusterBuilder::new(&["a"]), NO_OTHER_MEMBER, None),
        ] {
            let why = unmet(cluster.member_field("a", "fast_failover", json!(reported)), "healthy", None);
            assert_eq!(why, awaited.map(|state| format!("fast failover is off: {state}")), "{reported}");
        }
    }

    #[test]
    fn healthy_waits_until_the_leader_knows_of_the_third_etcd_server() {
        use pgherd_cluster::etcd_state::{EtcdHost, EtcdSeat, EtcdState};
        let host = EtcdHost { name: "a".into(), seat: EtcdSeat::Voter, answers: true, version: None, problem: None };
        let cluster = cluster().member_field("a", "fast_failover", json!(FEW_ETCD_SERVERS)).build();
        for (voters, is_awaited) in [(1, false), (3, true)] {
            let etcd = Some(EtcdState { hosts: vec![host.clone(); voters], ..EtcdState::default() });
            let view = MembersView { etcd, ..members("demo", Groups::Plain, &cluster, false) };
            assert_eq!(awaited_witnesses(&view).is_some(), is_awaited, "{voters} voters");
        }
    }

    #[test]
    fn a_wrong_condition_lists_the_valid_ones() {
        for (text, part) in [
            ("laeder", "one of leader, healthy"),
            ("role=boss", "standby-leader"),
            ("replayed=1", "X/X"),
            ("operation=", "one of"),
        ] {
            assert!(text.parse::<Condition>().unwrap_err().contains(part), "{text}");
        }
    }
}
