//! The conditions of the cluster for `GET /metrics`: the diagnosis of `pgherdctl`, from the last snapshot of the DCS
//! and from the member's own server and the cluster's own etcd. The agent computes them only when a client requests
//! the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::gateway::Gateway;
use super::server_health::ServerHealthReader;
use pgherd_answers::conditions::{Condition, Facts, Health, SETTLING};
use pgherd_answers::documents::Severity;
use pgherd_answers::render::answers::severity_word;
use pgherd_answers::view::{MembersView, ServerReport, ServerReports};
use pgherd_api::rest_backend::RaisedCondition;
use pgherd_cluster::MemberName;
use pgherd_cluster::etcd_state::EtcdState;
use pgherd_io::clock::{Clock, SystemClock};
use pgherd_io::spawn;

/// These requests need no password, so they share an answer for this time.
const MAX_AGE: Duration = Duration::from_secs(1);
/// The server and etcd are asked at most so often, beside the request, which uses the last answer.
const SERVER_PERIOD: Duration = Duration::from_secs(30);

/// What one request leaves for the next.
pub(crate) struct LastConditions {
    /// `GET /server_health` has another reader, so that monitoring never makes a command wait.
    reader: Arc<ServerHealthReader>,
    gateway: Arc<Gateway>,
    state: Mutex<State>,
    answers: Arc<Mutex<Answers>>,
}

/// The result of the last reading.
#[derive(Default)]
struct Answers {
    own_server: ServerReports,
    /// An arbiter has no agent, so only the members can report that its etcd server is down.
    etcd: Option<EtcdState>,
}

#[derive(Default)]
struct State {
    derived_at: Option<Instant>,
    /// The present conditions, each with the time from which on it is published.
    due: BTreeMap<RaisedCondition, Instant>,
    /// The last reading of the server, and when it began.
    reading: Option<(Instant, AbortOnDropHandle<()>)>,
}

impl LastConditions {
    pub(crate) fn new(reader: ServerHealthReader, gateway: &Arc<Gateway>) -> Self {
        Self {
            reader: Arc::new(reader),
            gateway: Arc::clone(gateway),
            state: Mutex::default(),
            answers: Arc::default(),
        }
    }

    /// The conditions to publish. `view` makes the view of the last snapshot.
    pub(crate) fn of(
        &self,
        me: MemberName,
        dcs_refusal: Option<&str>,
        view: impl FnOnce() -> MembersView,
    ) -> Vec<RaisedCondition> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if state.reading.as_ref().is_none_or(|(began, _)| now - *began >= SERVER_PERIOD) {
            let (reader, gateway) = (Arc::clone(&self.reader), Arc::clone(&self.gateway));
            let reading = spawn::task(read(me, reader, gateway, Arc::clone(&self.answers)));
            state.reading = Some((now, AbortOnDropHandle::new(reading)));
        }
        if state.derived_at.is_none_or(|at| now - at >= MAX_AGE) {
            let (mut view, answers) = (view(), self.answers.lock());
            view.etcd = answers.etcd.clone().filter(|etcd| etcd.has_majority);
            let health = Health::of(&Facts {
                servers: Some(&answers.own_server),
                dcs_refusal,
                ..Facts::of(&view, SystemClock.now_ms() / 1000)
            });
            let with_time = |condition: &Condition| {
                let entry = health.entry(condition);
                let severity = severity_word(entry.severity);
                let raised = RaisedCondition { code: entry.code, severity, group: entry.group, member: entry.member };
                let first = if health.may_pass(condition) { now + SETTLING } else { now };
                let due = state.due.get(&raised).map_or(first, |due| first.min(*due));
                (raised, due)
            };
            let due =
                health.all().filter(|it| it.kind.has_metric && it.severity != Severity::Ok).map(with_time).collect();
            (state.due, state.derived_at) = (due, Some(now));
        }
        let is_due = |(_, due): &(&RaisedCondition, &Instant)| Some(**due) <= state.derived_at;
        state.due.iter().filter(is_due).map(|(raised, _)| raised.clone()).collect()
    }
}

async fn read(me: MemberName, server: Arc<ServerHealthReader>, gateway: Arc<Gateway>, answers: Arc<Mutex<Answers>>) {
    let own_server = async {
        let health = timeout(SERVER_PERIOD / 2, server.read()).await.unwrap_or_else(|late| Err(late.to_string()));
        answers.lock().own_server = [(me, health.map(|health| ServerReport { health, ahead_ms: (0, 0) }))].into();
    };
    let etcd = async {
        let state = async { gateway.own_etcd().await.ok()??.state().await.ok() };
        let state = timeout(SERVER_PERIOD / 2, state).await.ok().flatten();
        answers.lock().etcd = state;
    };
    tokio::join!(own_server, etcd);
}
