//! The snapshot of a cluster that one cycle works from.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::leader_change::LeadershipEnd;
use super::lsn::Lsn;
use super::member::Member;
use super::names::{MemberName, SystemId};
use super::requests::FailoverKey;
use super::status::Status;
use super::sync_state::SyncState;
use super::timeline::{History, Timeline};
use super::version::{Session, Version};

/// The `leader` key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderKey {
    /// The member that holds it. An empty name counts as no leader.
    pub name: MemberName,
    /// Version of the key.
    pub version: Version,
    /// The leader's lease or session.
    pub session: Option<Session>,
}

/// The `config` key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConfigKey {
    /// Version of the key, for compare-and-set and to detect changes.
    pub version: Version,
    /// The dynamic configuration; `None` when the value is not a JSON object.
    pub document: Option<Map<String, Value>>,
}

/// Everything the DCS contains about one cluster, read at one time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterView {
    /// `initialize`: absent, empty during a bootstrap, else the system identifier.
    pub initialize: Option<String>,
    /// `config`.
    pub config: Option<ConfigKey>,
    /// `leader`.
    pub leader: Option<LeaderKey>,
    /// `members/*`, sorted by name.
    pub members: Vec<Member>,
    /// `failover`, including blank requests (their version is needed).
    pub failover: Option<FailoverKey>,
    /// `sync`; empty when absent.
    pub sync: SyncState,
    /// `status`, or the value of `optime/leader` when it is absent.
    pub status: Status,
    /// `history`.
    pub history: Option<History>,
    /// `failsafe`: member name to REST address.
    pub failsafe: Option<BTreeMap<MemberName, String>>,
    /// The other groups of a Citus cluster; only the coordinator and the CLI read them.
    pub workers: BTreeMap<u32, ClusterView>,
}

impl ClusterView {
    /// The name in the leader key, if it is not empty.
    pub fn leader_name(&self) -> Option<&MemberName> {
        self.leader.as_ref().map(|leader| &leader.name).filter(|name| !name.is_empty())
    }

    /// No leader key, or an empty name in it.
    pub fn is_unlocked(&self) -> bool {
        self.leader_name().is_none()
    }

    /// Whether `leader` has released its leader key, which belonged to `session`: the key was deleted and has not
    /// expired. Leader key and member key belong to the same session and expire together. So if only the leader key is
    /// gone, the leader, its guard or a person has deleted it. Nothing in the DCS shows whether it was the guard or a
    /// person, because a dead agent publishes nothing. So a person must stop the server first, as the guide says.
    /// `false` for a store without sessions.
    pub fn was_released_by(&self, leader: &MemberName, session: Option<&Session>) -> bool {
        let member = self.member(leader);
        self.is_unlocked() && session.is_some() && member.is_some_and(|member| member.session.as_ref() == session)
    }

    /// The last replica by name. By default, it keeps its old data after a major upgrade, as the way back.
    pub fn last_replica(&self) -> Option<&MemberName> {
        self.members.iter().map(|member| &member.name).filter(|name| !self.has_lock(name)).max()
    }

    /// Whether `name` is in the leader key. The snapshot does not show whether the lease is still valid.
    pub fn has_lock(&self, name: &str) -> bool {
        self.leader_name().is_some_and(|leader| leader == name)
    }

    /// The member with this name.
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// The leader's member value; `None` when the leader has no member key.
    pub fn leader_member(&self) -> Option<&Member> {
        self.member(self.leader_name()?)
    }

    /// The members, and then those of the workers.
    pub fn members_of_all_groups(&self) -> impl Iterator<Item = &Member> {
        std::iter::once(self).chain(self.workers.values()).flat_map(|group| &group.members)
    }

    /// The members that the keys `leader` and `sync` name, and that have no key of their own.
    pub fn absent_members(&self) -> Vec<&MemberName> {
        let mut absent: Vec<&MemberName> = Vec::new();
        for name in self.leader_name().into_iter().chain(&self.sync.leader).chain(&self.sync.voters) {
            let is_there = self.members.iter().any(|member| member.name.matches(name));
            if !name.is_empty() && !is_there && absent.iter().all(|other| !other.matches(name)) {
                absent.push(name);
            }
        }
        absent
    }

    /// The replication slots that are kept for further members without a key.
    pub fn absent_slots(&self) -> Vec<&String> {
        let known = self.members.iter().map(|member| &member.name).chain(self.absent_members());
        let known: Vec<String> = known.map(MemberName::slot_name).collect();
        let is_permanent = |slot: &str| {
            let mut sections = ["slots", "permanent_slots", "permanent_replication_slots"].into_iter();
            sections.any(|section| self.config_document().and_then(|it| it.get(section)?.get(slot)).is_some())
        };
        self.status.retain_slots.iter().flatten().filter(|slot| !known.contains(slot) && !is_permanent(slot)).collect()
    }

    /// The names of both.
    pub fn expected_names(&self) -> Vec<String> {
        let named = self.absent_members().into_iter().map(ToString::to_string);
        named.chain(self.absent_slots().into_iter().cloned()).collect()
    }

    /// The system identifier, once the bootstrap has finished.
    pub fn system_id(&self) -> Option<SystemId> {
        SystemId::parse(self.initialize.as_deref()?)
    }

    /// The request in `/failover`; `None` when the key is blank.
    pub fn failover_request(&self) -> Option<&FailoverKey> {
        self.failover.as_ref().filter(|key| !key.is_blank())
    }

    /// The sites of the members.
    pub fn sites(&self) -> std::collections::BTreeSet<&str> {
        self.members.iter().filter_map(Member::site).collect()
    }

    /// The cluster's timeline: exact while the member that has begun it has a key, otherwise a lower bound.
    pub fn timeline(&self) -> Option<Timeline> {
        self.reported_timeline().or_else(|| self.timeline_by_history())
    }

    /// The highest timeline that any key names. `None`: no leader has written to this DCS, or the last one has left no
    /// word of its timeline.
    pub fn highest_timeline(&self) -> Option<Timeline> {
        self.status.optime?;
        let published = self.members.iter().filter_map(Member::timeline).chain(self.reported_timeline()).max();
        // `/history` does not show how many numbers the last promotion has skipped.
        let ended = self.history.as_ref().and_then(|history| history.last_line()).map(|line| line.timeline);
        published.or(Some(Timeline(1))).filter(|published| Some(*published) > ended)
    }

    /// The timeline after the last one that `/history` lists. The cluster's is higher if its promotion has skipped the
    /// numbers of abandoned timelines.
    pub fn timeline_by_history(&self) -> Option<Timeline> {
        self.history.as_ref()?.cluster_timeline()
    }

    /// The timeline that the last leader in `/history` publishes, unless that is from before its promotion.
    pub fn reported_timeline(&self) -> Option<Timeline> {
        let last = self.history.as_ref()?.last_line()?;
        let leader = self.member(last.new_leader.as_deref()?)?;
        let reported = leader.timeline().max(LeadershipEnd::of(leader).map(|end| end.timeline));
        reported.filter(|timeline| *timeline > last.timeline)
    }

    /// The dynamic configuration document, if it is valid.
    pub fn config_document(&self) -> Option<&Map<String, Value>> {
        self.config.as_ref()?.document.as_ref()
    }

    /// The leader's last published WAL position; zero when there is none.
    pub fn last_lsn(&self) -> Lsn {
        self.status.optime.unwrap_or(Lsn::ZERO)
    }
}
