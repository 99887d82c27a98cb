//! Reads the state of the cluster from outside: the keys in the store, and SQL queries to the servers.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};
use tokio_util::task::AbortOnDropHandle;

use pgherd_answers::render::{Format, TermStyle, members};
use pgherd_answers::view::{self, Groups};
use pgherd_cluster::{ClusterView, Role};
use pgherd_config::{DcsConfig, Dynamic, Etcd3Config, Secret};
use pgherd_dcs::{self as dcs, ClusterLocation, Dcs, Timing};
use pgherd_io::clock::local_now;
use pgherd_io::spawn;

use super::plan::DemoPlan;
use super::plan::files::{OPERATOR, SCOPE};
use pgherd_io::failure::{Failure, chain};

/// Timeout for a request to the store or to a server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the state of the cluster.
#[derive(Clone)]
pub(super) struct Observer {
    dcs: Arc<dyn Dcs>,
    plan: Arc<DemoPlan>,
}

/// Rows of a query result, each value as text.
pub(super) type Rows = Vec<Vec<String>>;

impl Observer {
    /// Prepares the clients. Opens no connection.
    pub(super) fn open(plan: &Arc<DemoPlan>) -> Result<Self, Failure> {
        let hosts = vec![format!("127.0.0.1:{}", plan.store_port)];
        let (username, password) = (Some(OPERATOR.to_owned()), Some(Secret::new(&plan.api_password)));
        let config = DcsConfig::Etcd3(Etcd3Config { hosts, username, password, ..Etcd3Config::default() });
        let timing = Timing { retry_timeout: REQUEST_TIMEOUT, ..Timing::default() };
        let place = ClusterLocation { namespace: "service", scope: SCOPE, citus_group: None };
        let dcs = dcs::connect_as_operator(&config, &place, timing);
        let dcs = dcs.map_err(|error| Failure::new("cannot connect to the store").because(error))?;
        Ok(Self { dcs, plan: Arc::clone(plan) })
    }

    /// The cluster's keys in the store.
    pub(super) async fn view(&self) -> Result<Arc<ClusterView>, String> {
        match timeout(REQUEST_TIMEOUT, self.dcs.load()).await {
            Ok(view) => view.map_err(|error| chain(&error)),
            Err(_) => Err(format!("the store does not answer within {} s", REQUEST_TIMEOUT.as_secs())),
        }
    }

    /// Index of the leader, if these members are healthy: one is a writable primary and the others stream from it.
    /// Otherwise the error describes what is missing.
    pub(super) async fn healthy_leader(&self, members: &[usize]) -> Result<usize, String> {
        let names: Vec<&str> = members.iter().map(|i| self.name(*i)).collect();
        let view = self.view().await?;
        let leader = check_members(&view, &names)?;
        let leader = self.index(leader).ok_or_else(|| format!("{leader} leads, which is not a member of this demo"))?;
        // The members' keys are updated once per cycle. The leader's server has the current state.
        let query = "SELECT pg_is_in_recovery(), count(*) FROM pg_stat_replication WHERE state = 'streaming'";
        let rows = self.sql(leader, query).await?;
        match rows.first().map(Vec::as_slice) {
            Some([standby, count]) if standby == "f" && *count == (members.len() - 1).to_string() => Ok(leader),
            Some([standby, _]) if standby == "t" => Err(format!("{} is not writable yet", self.name(leader))),
            Some([_, count]) => Err(format!("{} sends WAL to {count} members only", self.name(leader))),
            _ => Err(format!("{} gave no answer", self.name(leader))),
        }
    }

    /// Name of member `i`.
    pub(super) fn name(&self, i: usize) -> &str {
        &self.plan.members[i].name
    }

    fn index(&self, name: &str) -> Option<usize> {
        self.plan.members.iter().position(|member| member.name == name)
    }

    /// Runs SQL statements on member `i`.
    pub(super) async fn sql(&self, i: usize, query: &str) -> Result<Rows, String> {
        let name = self.name(i);
        let answer = async {
            let session = SqlSession::open(&self.target(&[i])).await?;
            session.run(query).await
        };
        match timeout(REQUEST_TIMEOUT, answer).await {
            Ok(answer) => answer.map_err(|error| format!("{name}: {}", chain(&error))),
            Err(_) => Err(format!("{name} does not answer within {} s", REQUEST_TIMEOUT.as_secs())),
        }
    }

    /// Runs a query on member `i` that returns one number.
    pub(super) async fn number(&self, i: usize, query: &str) -> Result<u64, String> {
        let rows = self.sql(i, query).await?;
        let cell = rows.first().and_then(|row| row.first());
        cell.and_then(|cell| cell.parse().ok()).ok_or_else(|| format!("{}: no number came back", self.name(i)))
    }

    /// Connection parameters for these members. With more than one, the client connects to the one that accepts writes.
    pub(super) fn target(&self, members: &[usize]) -> Config {
        let mut config = Config::new();
        for i in members {
            config.host("127.0.0.1").port(self.plan.members[*i].port);
        }
        if members.len() > 1 {
            config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        }
        config.user("postgres").password(&self.plan.superuser_password).dbname("postgres");
        config.application_name("pgherd demo").connect_timeout(Duration::from_secs(2));
        config
    }
}

/// A connection to PostgreSQL, closed when dropped.
pub(super) struct SqlSession {
    client: Client,
    _driver: AbortOnDropHandle<()>,
}

impl SqlSession {
    /// Connects. The caller sets the timeout.
    pub(super) async fn open(target: &Config) -> Result<Self, tokio_postgres::Error> {
        let (client, connection) = target.connect(NoTls).await?;
        let driver = spawn::task(async move {
            let _ = connection.await;
        });
        Ok(Self { client, _driver: AbortOnDropHandle::new(driver) })
    }

    /// Runs SQL statements and returns the rows of all of them.
    pub(super) async fn run(&self, query: &str) -> Result<Rows, tokio_postgres::Error> {
        let messages = self.client.simple_query(query).await?;
        let row = |message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|i| row.get(i).unwrap_or_default().to_owned()).collect())
            }
            _ => None,
        };
        Ok(messages.into_iter().filter_map(row).collect())
    }
}

/// Name of the leader if, according to the store, one of these members leads and the others stream on its timeline.
/// Otherwise the error describes what is missing.
fn check_members<'a>(view: &'a ClusterView, names: &[&str]) -> Result<&'a str, String> {
    let leader = view.leader_name().ok_or("no member leads")?.as_str();
    let settings = view.config.as_ref().and_then(|config| config.document.as_ref());
    let has_quorum = settings.is_some_and(|document| Dynamic::from_document(document).0.is_quorum());
    for name in names {
        let Some(member) = view.member(name) else { return Err(format!("{name} has not joined")) };
        let state = member.state_text();
        let is_healthy = if *name == leader {
            member.is_running() && member.role() == Some(Role::Primary)
        } else {
            member.is_streaming()
        };
        if !is_healthy {
            return Err(format!("{name} is {}", member.replication_state().unwrap_or(state)));
        }
        let leader_timeline = view.leader_member().and_then(|leader| leader.timeline());
        if member.timeline() != leader_timeline {
            return Err(format!("{name} is on another timeline than {leader}"));
        }
        // Until then it could not take over. The cluster of an earlier demo may replicate asynchronously.
        if has_quorum && *name != leader && !(view.sync.is_leader(leader) && view.sync.is_voter(name)) {
            return Err(format!("{name} is not in the quorum of {leader} yet"));
        }
    }
    if names.contains(&leader) { Ok(leader) } else { Err(format!("{leader} holds the leader key still")) }
}

/// The tree as `pgherdctl topology` prints it.
pub(super) fn topology(view: &ClusterView, width: Option<u16>, styled: bool) -> String {
    let shown = view::members(SCOPE, Groups::Plain, view, false);
    let layout = members::MembersLayout { format: Format::Pretty, is_tree: true };
    let now = local_now().timestamp().as_second();
    members::as_pgherdctl(&[shown], layout, TermStyle { width, styled, has_links: false, now })
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::{LeaderKey, Member};
    use serde_json::{Value, json};

    fn view(leader: &str, members: &[(&str, Value)]) -> ClusterView {
        let member = |(name, data): &(&str, Value)| Member {
            data: data.as_object().unwrap().clone(),
            ..Member::unknown((*name).into())
        };
        let leader = LeaderKey { name: leader.into(), version: Default::default(), session: None };
        ClusterView { leader: Some(leader), members: members.iter().map(member).collect(), ..Default::default() }
    }

    #[test]
    fn a_cluster_is_healthy_when_all_stream_on_the_leaders_timeline() {
        let primary = json!({"role": "primary", "state": "running", "timeline": 2});
        let standby = |timeline: u32, replication: &str| json!({"role": "replica", "state": "running", "timeline": timeline, "replication_state": replication});
        let with = |replica: Value| view("a", &[("a", primary.clone()), ("b", replica)]);
        assert_eq!(check_members(&with(standby(2, "streaming")), &["a", "b"]), Ok("a"));
        let why = |view: &ClusterView, names: &[&str]| check_members(view, names).unwrap_err();
        assert_eq!(why(&with(standby(1, "streaming")), &["a", "b"]), "b is on another timeline than a");
        assert_eq!(why(&with(standby(2, "in archive recovery")), &["a", "b"]), "b is in archive recovery");
        assert_eq!(why(&with(standby(2, "streaming")), &["a", "c"]), "c has not joined");
        assert_eq!(why(&with(standby(2, "streaming")), &["b"]), "a holds the leader key still");
        assert_eq!(why(&ClusterView::default(), &["a"]), "no member leads");
    }
}
