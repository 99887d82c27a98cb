//! Makes the keys of a cluster from what its members answer, for the time in which the DCS does not. Pure.

use serde_json::{Map, Value, json};

use pgherd_answers::view::ShownRole;
use pgherd_api::NodeStatus;
use pgherd_cluster::member::CONNECTING_SINCE;
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{ClusterView, ConfigKey, FailoverKey, LeaderKey, Lsn, Member, Role, Version};
use pgherd_config::address::join_host_port;

/// A member to ask.
#[derive(Clone, Debug)]
pub(super) struct FallbackTarget {
    /// `None` for one of `--member-url`.
    pub(super) name: Option<String>,
    pub(super) group: i64,
    pub(super) api_url: String,
    pub(super) address: Option<(String, u16)>,
}

impl FallbackTarget {
    pub(super) fn label(&self) -> &str {
        self.name.as_deref().unwrap_or(&self.api_url)
    }
}

/// The responses of a member to `GET /patroni` and `GET /cluster`.
pub(super) struct MemberResponse {
    pub(super) target: FallbackTarget,
    pub(super) status: Result<NodeStatus, String>,
    pub(super) cluster: Option<Value>,
}

impl MemberResponse {
    /// The name that the member says, else the one that is known of it.
    pub(super) fn name(&self) -> &str {
        self.identity("name").unwrap_or(self.target.label())
    }

    /// A cached address may belong to another cluster now.
    pub(super) fn may_belong_to(&self, cluster: &str) -> bool {
        let scope = self.identity("scope").or_else(|| self.cluster.as_ref()?.get("scope")?.as_str());
        scope.is_none_or(|scope| scope == cluster)
    }

    /// Whether the member's own status names this cluster.
    pub(super) fn belongs_to(&self, cluster: &str) -> bool {
        self.identity("scope") == Some(cluster)
    }

    fn identity(&self, key: &str) -> Option<&str> {
        self.field("patroni")?.get(key)?.as_str()
    }

    fn field(&self, key: &str) -> Option<&Value> {
        self.status.as_ref().ok()?.data.get(key)
    }

    fn position(&self, key: &str) -> Option<u64> {
        self.field("xlog").or(self.field("wal"))?.get(key)?.as_u64().filter(|lsn| *lsn > 0)
    }

    /// The member's key from its status. Without a response, it has only its addresses.
    fn member(&self) -> Member {
        let mut data = self.status.as_ref().map(|status| status.data.clone()).unwrap_or_default();
        data.insert("api_url".to_owned(), self.target.api_url.as_str().into());
        let positions = [("receive_lsn", "received_location"), ("replay_lsn", "replayed_location")];
        data.extend(positions.iter().filter_map(|(key, from)| Some(((*key).to_owned(), self.position(from)?.into()))));
        member(self.name(), self.target.address.as_ref().map(|(host, port)| (host.as_str(), *port)), data)
    }
}

fn member(name: &str, address: Option<(&str, u16)>, mut data: Map<String, Value>) -> Member {
    let url = address.map(|(host, port)| format!("postgres://{}/postgres", join_host_port(host, port)));
    data.extend(url.map(|url| ("conn_url".to_owned(), url.into())));
    Member { data, ..Member::unknown(name.into()) }
}

/// A member's key from its entry in `GET /cluster`, and the leader's position that follows from its lag.
fn listed_member(entry: &Map<String, Value>) -> (Member, Option<u64>) {
    let text = |key: &str| entry.get(key).and_then(Value::as_str);
    let (mut data, mut leader_lsns) = (entry.clone(), Vec::new());
    for (key, lag_key) in [("receive_lsn", "receive_lag"), ("replay_lsn", "replay_lag")] {
        let lsn = text(key).and_then(|lsn| lsn.parse::<Lsn>().ok());
        leader_lsns
            .extend(lsn.zip(entry.get(lag_key).and_then(Value::as_u64)).map(|(lsn, lag)| lsn.0.saturating_add(lag)));
        data.insert(key.to_owned(), json!(lsn));
    }
    match text("role") {
        Some("leader") => data.insert("role".to_owned(), Role::Primary.as_str().into()),
        Some(role @ ("sync_standby" | "quorum_standby")) => data.insert(role.to_owned(), true.into()),
        _ => None,
    };
    let port = entry.get("port").and_then(Value::as_u64).and_then(|port| u16::try_from(port).ok());
    let address = text("host").map(|host| (host, port.unwrap_or(5432)));
    (member(text("name").unwrap_or_default(), address, data), leader_lsns.into_iter().min())
}

/// The role of a member that says that it leads.
pub(super) fn leading_role(member: &Member) -> Option<ShownRole> {
    let is = |role| member.role() == Some(role);
    is(Role::Primary).then_some(ShownRole::Leader).or(is(Role::StandbyLeader).then_some(ShownRole::StandbyLeader))
}

/// Drops the lists of members that are from the past. An agent also reads a server of the DCS that has lost the
/// majority, so its list counts only while the members' own answers confirm it.
pub(super) fn drop_outdated_lists(answers: &mut [MemberResponse]) {
    let is_failsafe = answers.iter().any(|answer| answer.field("failsafe_mode_is_active").is_some_and(is_truthy));
    let leads = |answer: &MemberResponse| (answer.name().to_owned(), leading_role(&answer.member()).is_some());
    let own: Vec<(String, bool)> = answers.iter().map(leads).collect();
    for answer in answers {
        answer.cluster.take_if(|list| {
            let mut entries = list["members"].as_array().into_iter().flatten();
            let leader = entries.find(|entry| entry["role"] == "leader" || entry["role"] == "standby_leader");
            is_failsafe
                || leader.is_some_and(|leader| own.iter().any(|(name, leads)| leader["name"] == **name && !leads))
        });
    }
}

/// The keys of one cluster or Citus group: as a member that reaches the DCS lists them, else from the status of each
/// member. There is a leader if exactly one member says that it leads.
pub(super) fn keys(answers: &[&MemberResponse]) -> ClusterView {
    let whole = answers.iter().find_map(|answer| answer.cluster.as_ref());
    let (mut members, leader_lsn): (Vec<Member>, _) = match whole.and_then(|whole| whole["members"].as_array()) {
        Some(entries) => {
            let (mut members, lsns): (Vec<_>, Vec<_>) =
                entries.iter().filter_map(Value::as_object).map(listed_member).unzip();
            // The list has only Patroni's fields.
            for member in &mut members {
                let own = answers.iter().find(|answer| member.name == answer.name());
                let field = |key: &&str| Some(((*key).to_owned(), own?.field(key)?.clone()));
                member.data.extend(["commit_wait", "apply_delay_ms", CONNECTING_SINCE].iter().filter_map(field));
            }
            // A member that is ahead of the leader's last published position has a lag of zero.
            (members, lsns.into_iter().flatten().min())
        }
        None => {
            let members = answers.iter().map(|answer| answer.member()).collect();
            (members, answers.iter().filter_map(|answer| answer.position("location")).max())
        }
    };
    // `--member-url` may name a cached member by another address: the one that has answered counts.
    members.sort_by_key(|member| (member.name.clone(), !member.data.contains_key("state")));
    members.dedup_by(|later, first| later.name == first.name);

    let mut view = ClusterView::default();
    let mut leaders = members.iter().filter(|member| leading_role(member).is_some());
    let leader = leaders.next().filter(|_| leaders.next().is_none()).map(|member| member.name.clone());
    view.leader = leader.map(|name| LeaderKey { name, version: Version::default(), session: None });
    view.status.optime = leader_lsn.map(Lsn);
    view.initialize = answers.iter().find_map(|it| Some(it.field("database_system_identifier")?.as_str()?.to_owned()));
    let voters = members.iter().filter(|member| has(member, "sync_standby") || has(member, "quorum_standby"));
    view.sync.voters = voters.map(|member| member.name.clone()).collect();
    view.sync.leader = (!view.sync.voters.is_empty()).then(|| view.leader_name().cloned().unwrap_or_default());
    view.config = Some(ConfigKey { version: Version::default(), document: Some(modes(&members, whole)) });
    view.failover = whole.and_then(|whole| whole.get("scheduled_switchover")).map(|planned| {
        let text = |key: &str| planned[key].as_str();
        let site = text("to").and_then(|to| to.strip_prefix("site ")).map(str::to_owned);
        let (leader, candidate) = (text("from").map(Into::into), text("to").filter(|_| site.is_none()).map(Into::into));
        FailoverKey { leader, candidate, site, scheduled_at: text("at").map(str::to_owned), ..FailoverKey::default() }
    });
    ClusterView { members, ..view }
}

fn has(member: &Member, flag: &str) -> bool {
    member.data.get(flag).is_some_and(is_truthy)
}

/// The dynamic configuration, as far as the members show it.
fn modes(members: &[Member], whole: Option<&Value>) -> Map<String, Value> {
    let any = |flag: &str| members.iter().any(|member| has(member, flag));
    let is_standby = members.iter().any(|member| member.role() == Some(Role::StandbyLeader));
    let modes = [
        ("pause", json!(any("pause") || whole.is_some_and(|whole| is_truthy(&whole["pause"])))),
        ("synchronous_mode", if any("quorum_standby") { json!("quorum") } else { json!(any("sync_standby")) }),
        ("standby_cluster", json!(is_standby.then(|| json!({"host": "unknown"})))),
    ];
    modes.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_counts_only_while_the_members_confirm_it() {
        let list = json!({"members": [{"name": "a", "role": "leader"}, {"name": "b", "role": "replica"}]});
        let answer = |name: &str, status: Option<Value>| MemberResponse {
            target: FallbackTarget { name: Some(name.to_owned()), group: 0, api_url: String::new(), address: None },
            cluster: status.is_some().then(|| list.clone()),
            status: status.and_then(|status| NodeStatus::parse(&status.to_string())).ok_or_else(String::new),
        };
        let (primary, replica) =
            (json!({"state": "running", "role": "primary"}), json!({"state": "running", "role": "replica"}));
        let in_failsafe = json!({"state": "running", "role": "primary", "failsafe_mode_is_active": true});
        for (leader, is_current) in
            [(Some(primary), true), (Some(replica.clone()), false), (None, false), (Some(in_failsafe), false)]
        {
            let mut answers = [answer("a", leader.clone()), answer("b", Some(replica.clone()))];
            drop_outdated_lists(&mut answers);
            assert_eq!(answers.iter().any(|answer| answer.cluster.is_some()), is_current, "{leader:?}");
        }
    }
}
