//! Builds cluster snapshots for tests, with defaults for everything that a test does not state.

use serde_json::{Map, Value, json};

use super::{ClusterView, ConfigKey, FailoverKey, LeaderKey, Lsn, Member, MemberName, Session, Version};

/// A healthy cluster on timeline 1 at LSN 1000. The first member is the leader by default.
#[derive(Clone, Debug)]
pub struct ClusterBuilder {
    view: ClusterView,
}

impl ClusterBuilder {
    /// A cluster of these members, all running.
    pub fn new(names: &[&str]) -> Self {
        let mut view = ClusterView {
            initialize: Some("7710267184385916675".into()),
            config: Some(ConfigKey { version: Version::new(1), document: Some(config()) }),
            ..ClusterView::default()
        };
        view.status.optime = Some(Lsn(1000));
        view.members = names.iter().enumerate().map(|(i, name)| member(name, i == 0)).collect();
        let mut builder = Self { view };
        if let Some(first) = names.first() {
            builder = builder.leader(first);
        }
        builder
    }

    /// Makes this member the leader.
    #[must_use]
    pub fn leader(mut self, name: &str) -> Self {
        self.view.leader = Some(LeaderKey {
            name: MemberName::from(name),
            version: Version::new(2),
            session: Some(Session(format!("lease-{name}"))),
        });
        self
    }

    /// Removes the leader key.
    #[must_use]
    pub fn unlocked(mut self) -> Self {
        self.view.leader = None;
        self
    }

    /// Adds a request for a switchover or failover.
    #[must_use]
    pub fn failover(mut self, leader: Option<&str>, candidate: Option<&str>) -> Self {
        self.view.failover = Some(FailoverKey {
            version: Version::new(7),
            leader: leader.map(MemberName::from),
            candidate: candidate.map(MemberName::from),
            ..FailoverKey::default()
        });
        self
    }

    /// Sets a field in the value of a member.
    #[must_use]
    pub fn member_field(mut self, name: &str, key: &str, value: Value) -> Self {
        if let Some(member) = self.view.members.iter_mut().find(|member| member.name == name) {
            member.data.insert(key.into(), value);
        }
        self
    }

    /// Any other change.
    #[must_use]
    pub fn with(mut self, change: impl FnOnce(&mut ClusterView)) -> Self {
        change(&mut self.view);
        self
    }

    /// The snapshot.
    pub fn build(self) -> ClusterView {
        self.view
    }
}

fn config() -> Map<String, Value> {
    let mut document = Map::new();
    document.insert("ttl".into(), json!(30));
    document
}

fn member(name: &str, leads: bool) -> Member {
    let value = json!({
        "conn_url": format!("postgres://{name}:5432/postgres"),
        "api_url": format!("http://{name}:8008/patroni"),
        "state": "running",
        "role": if leads { "primary" } else { "replica" },
        "version": "4.1.5",
        "xlog_location": 1000,
        "timeline": 1
    });
    let data = value.as_object().cloned().unwrap_or_default();
    Member { name: name.into(), version: Version::new(3), session: Some(Session(format!("lease-{name}"))), data }
}
