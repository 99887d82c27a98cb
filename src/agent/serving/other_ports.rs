//! Tries whether the servers of other members take a new connection from this host. A stream of WAL outlasts a new rule
//! of a firewall, so it does not show what a client would meet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::shared_state::SharedState;
use pgherd_cluster::symptoms::FailingStep;
use pgherd_cluster::{ClusterView, Member, MemberName};
use pgherd_config::address::join_host_port;
use pgherd_io::reach::reach;
use pgherd_postgres::Server;

/// How long a connection may take. TCP repeats a lost first packet after a second.
const LIMIT: Duration = Duration::from_millis(1200);

/// Time between two connections to the leader. Each one costs its server a process for a moment.
const PERIOD: Duration = Duration::from_secs(20);

/// Time between two connections to the leader while they fail.
const PERIOD_AFTER_FAILURE: Duration = Duration::from_secs(3);

/// The other members whose running server does not take a connection, with the causes.
pub(crate) async fn unreached(view: &ClusterView, me: &MemberName) -> BTreeMap<String, String> {
    join_all(view.members.iter().map(|member| failure(member, me))).await.into_iter().flatten().collect()
}

/// Lets the member publish that two connections in a row to the leader have failed, until the task is dropped.
pub(crate) async fn watch_leader(shared: Arc<SharedState>, server: Arc<Server>) {
    let mut before = None;
    loop {
        sleep(if before.is_some() { PERIOD_AFTER_FAILURE } else { PERIOD }).await;
        let (view, me) = (shared.snapshot().unwrap_or_default(), shared.read(|state| state.node.name.clone()));
        let now = async { failure(view.leader_member()?, &me).await }.await;
        let lasting = std::mem::replace(&mut before, now).filter(|earlier| before.as_ref() == Some(earlier));
        server.set_step_errors(FailingStep::LeaderPort, lasting.as_slice());
    }
}

/// The member's name, and why the connection has failed.
async fn failure(member: &Member, me: &MemberName) -> Option<(String, String)> {
    let (host, port) = member.address().filter(|_| member.name != *me && member.state_text() == "running")?;
    let why = timeout(LIMIT, reach(&host, port)).await.unwrap_or_else(|_| Err("no answer".to_owned())).err()?;
    Some((member.name.to_string(), format!("{}: {why}", join_host_port(&host, port))))
}
