//! `GET /patroni` and `GET /cluster`: pure functions that return the documents.

use serde_json::{Map, Value, json};

use pgherd_cluster::copying::COPYING;
use pgherd_cluster::member::{CONNECTING_SINCE, PGHERD_VERSION};
use pgherd_cluster::wal_on_disk::{WAL_ON_DISK, WalOnDisk};
use pgherd_cluster::{COMPATIBLE_VERSION, VERSION};
use pgherd_cluster::{ClusterView, Lag, Lsn, Member, PostgresState, Role};
use pgherd_config::{Dynamic, SynchronousMode};

use super::rest_backend::{ABSENT, CERTIFICATES, LiveStatus, NodeFacts, UNUSABLE_SECRETS};
use super::timestamp::Timestamp;

/// The data from which status documents, health checks and metrics are made, all read at the same time.
#[derive(Clone, Copy, Debug)]
pub struct StatusSnapshot<'a> {
    /// The agent's facts.
    pub facts: &'a NodeFacts,
    /// PostgreSQL's status; `None` if it is not running or did not answer.
    pub live: Option<&'a LiveStatus>,
    /// The cached snapshot.
    pub view: Option<&'a ClusterView>,
    /// The snapshot's settings if they are valid, else those in force.
    pub dynamic: &'a Dynamic,
}

/// Whether PostgreSQL is in a state in which it accepts queries.
pub fn can_be_asked(facts: &NodeFacts) -> bool {
    matches!(facts.state, Some(PostgresState::Running | PostgresState::Restarting | PostgresState::Starting))
}

impl StatusSnapshot<'_> {
    /// The state to show. A running server that did not answer is `unknown`.
    pub fn state(&self) -> &'static str {
        match self.facts.state {
            Some(PostgresState::Running) if self.live.is_none() => "unknown",
            Some(state) => state.as_str(),
            None => "unknown",
        }
    }

    /// The role to show: as PostgreSQL reports it. Only the agent can distinguish a standby leader from other standbys.
    pub fn role(&self) -> Role {
        match self.live {
            Some(live) if !live.in_recovery => Role::Primary,
            Some(_) if !self.dynamic.is_standby_cluster() => Role::Replica,
            _ => self.facts.role,
        }
    }

    /// Whether the member is shown as a synchronous standby in this mode.
    pub fn is_synchronous(&self, mode: SynchronousMode) -> bool {
        self.live.is_some()
            && self.role() == Role::Replica
            && synchronous_mode(self.dynamic) == mode
            && self.view.is_some_and(|view| view.sync.is_voter(&self.facts.name))
    }

    /// How the standby receives its WAL; `None` if unknown.
    pub fn replication_state(&self) -> Option<&str> {
        self.live?.replication_state.as_deref().filter(|text| !text.is_empty())
    }

    /// Whether there is no known leader.
    pub fn is_unlocked(&self) -> bool {
        self.view.is_none_or(ClusterView::is_unlocked)
    }

    /// The leader's highest known WAL position.
    pub fn leader_lsn(&self) -> Lsn {
        let published = self.view.map_or(Lsn::ZERO, ClusterView::last_lsn);
        let received = self.live.and_then(|live| live.latest_end_lsn).unwrap_or(Lsn::ZERO);
        published.max(received)
    }

    /// Returns the document for `GET /patroni`.
    pub fn document(&self) -> Map<String, Value> {
        let mut fields = Map::new();
        let mut put = |key: &str, value: Value| fields.insert(key.to_owned(), value);
        put("state", self.state().into());
        if let Some(live) = self.live {
            put("postmaster_start_time", live.postmaster_start_time.clone().into());
        }
        put("role", self.role().as_str().into());
        if let Some(live) = self.live {
            put("server_version", live.server_version.into());
            put("xlog", xlog(live));
            for (key, mode) in
                [("sync_standby", SynchronousMode::Priority), ("quorum_standby", SynchronousMode::Quorum)]
            {
                if self.is_synchronous(mode) {
                    put(key, true.into());
                }
            }
            put("timeline", live.timeline.map(|timeline| timeline.0).into());
            if let Some(state) = self.replication_state().filter(|_| live.in_recovery) {
                put("replication_state", state.into());
            }
            if !live.replication.is_empty() {
                put("replication", live.replication.clone().into());
            }
        }
        self.agent_fields(&mut fields);
        fields.extend(self.facts.report.fields());
        if !self.facts.absent.is_empty() {
            fields.insert(ABSENT.to_owned(), json!(self.facts.absent));
        }
        fields
    }

    /// The WAL that the positions do not show. The probe that has read them decides, because the server may have
    /// started again since the last cycle.
    fn wal_on_disk(&self) -> Option<WalOnDisk> {
        let Some(live) = self.live else { return self.facts.wal_on_disk };
        let returns = self.facts.wal_on_disk.is_none_or(|wal| wal.returns);
        live.unreplayed_wal.map(|wal| WalOnDisk { returns, ..wal })
    }

    fn agent_fields(&self, fields: &mut Map<String, Value>) {
        let facts = self.facts;
        let mut put = |key: &str, value: Value| fields.insert(key.to_owned(), value);
        let mut flag = |key: &str, is_set: bool| is_set.then(|| put(key, true.into()));
        flag("pause", self.dynamic.pause);
        flag("cluster_unlocked", self.is_unlocked());
        flag("failsafe_mode_is_active", facts.is_failsafe_active);
        put("dcs_last_seen", facts.dcs_last_seen.into());
        if !facts.tags.is_empty() {
            put("tags", facts.tags.0.clone().into());
        }
        if let Some(id) = &facts.system_id {
            put("database_system_identifier", id.as_str().into());
        }
        if !facts.pending_restart.is_empty() {
            put("pending_restart", true.into());
            put("pending_restart_reason", json!(facts.pending_restart));
        }
        put("patroni", json!({"version": COMPATIBLE_VERSION, "scope": facts.scope, "name": facts.name}));
        if let Some(site) = &facts.site {
            put("site", site.as_str().into());
        }
        // Patroni's tools ignore it.
        put(PGHERD_VERSION, VERSION.into());
        if let Some(restart) = &facts.scheduled_restart {
            put("scheduled_restart", restart.published.clone().into());
        }
        if facts.watchdog_failed {
            put("watchdog_failed", true.into());
        }
        let (waiting, lost) = facts.log_queue;
        if waiting > MAX_HIDDEN_LINES {
            put("logger_queue_size", waiting.into());
            if lost > 0 {
                put("logger_records_lost", lost.into());
            }
        }
        if let Some(wal) = self.wal_on_disk() {
            put(WAL_ON_DISK, json!(wal));
        }
        if !facts.files.certificates.is_empty() {
            put(CERTIFICATES, json!(facts.files.certificates));
        }
        if !facts.files.unusable_secrets.is_empty() {
            put(UNUSABLE_SECRETS, json!(facts.files.unusable_secrets));
        }
        if let Some(advice) = &facts.advice {
            put("advice", advice.as_str().into());
        }
    }
}

fn xlog(live: &LiveStatus) -> Value {
    if !live.in_recovery {
        return json!({"location": live.location});
    }
    json!({
        "received_location": live.received,
        "replayed_location": live.replayed,
        "replayed_timestamp": live.replayed_timestamp,
        "paused": live.is_replay_paused,
    })
}

/// The queue length of the log is only shown above this number of lines.
const MAX_HIDDEN_LINES: usize = 2;

/// Returns the synchronous mode in force, which is always off in a standby cluster.
pub(super) fn synchronous_mode(dynamic: &Dynamic) -> SynchronousMode {
    if dynamic.is_standby_cluster() { SynchronousMode::Off } else { dynamic.synchronous_mode }
}

/// Returns the document for `GET /cluster`, which `pgherdctl list` shows as well.
pub fn cluster_document(view: &ClusterView, dynamic: &Dynamic, scope: &str) -> Value {
    let mut members: Vec<&Member> = view.members.iter().collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let members: Vec<Value> = members.into_iter().map(|member| member_document(view, dynamic, member)).collect();
    let mut fields = Map::new();
    fields.insert("members".to_owned(), members.into());
    if dynamic.pause {
        fields.insert("pause".to_owned(), true.into());
    }
    if let Some(request) = view.failover_request()
        && let Some(at) = request.scheduled_at.as_deref().filter(|at| !at.is_empty())
    {
        let at = Timestamp::parse(at).map_or_else(|_| at.to_owned(), |timestamp| timestamp.iso());
        let mut planned = Map::new();
        planned.insert("at".to_owned(), at.into());
        for (key, name) in [("from", &request.leader), ("to", &request.candidate)] {
            if let Some(name) = name.as_ref().filter(|name| !name.is_empty()) {
                planned.insert(key.to_owned(), name.as_str().into());
            }
        }
        if let Some(site) = &request.site {
            planned.entry("to").or_insert_with(|| format!("site {site}").into());
        }
        fields.insert("scheduled_switchover".to_owned(), planned.into());
    }
    fields.insert("scope".to_owned(), scope.into());
    fields.into()
}

/// Returns the member's role in the cluster, as `GET /cluster` shows it.
fn member_role(view: &ClusterView, dynamic: &Dynamic, member: &Member) -> &'static str {
    if view.has_lock(&member.name) {
        return if dynamic.is_standby_cluster() { "standby_leader" } else { "leader" };
    }
    match synchronous_mode(dynamic) {
        SynchronousMode::Priority if view.sync.is_voter(&member.name) => "sync_standby",
        SynchronousMode::Quorum if view.sync.is_voter(&member.name) => "quorum_standby",
        SynchronousMode::Off | SynchronousMode::Priority | SynchronousMode::Quorum => "replica",
    }
}

fn member_document(view: &ClusterView, dynamic: &Dynamic, member: &Member) -> Value {
    let role = member_role(view, dynamic, member);
    let replication_state = member.replication_state().filter(|_| role != "leader");
    let state = replication_state.or_else(|| member.data.get("state")?.as_str()).unwrap_or_default();
    let mut fields = Map::new();
    let mut put = |key: &str, value: Value| fields.insert(key.to_owned(), value);
    put("name", member.name.as_str().into());
    put("role", role.into());
    put("state", state.into());
    put("api_url", member.api_url().into());
    if let Some((host, port)) = member.address() {
        put("host", host.into());
        put("port", port.into());
    }
    for key in [
        CONNECTING_SINCE,
        COPYING,
        "commit_wait",
        "apply_delay_ms",
        "timeline",
        "pending_restart",
        "pending_restart_reason",
        "scheduled_restart",
        "tags",
        "site",
    ] {
        if let Some(value) = member.data.get(key) {
            put(key, value.clone());
        }
    }
    if !view.has_lock(&member.name) {
        let positions = [
            ("receive_lag", "receive_lsn", member.receive_lsn()),
            ("replay_lag", "replay_lsn", member.replay_lsn()),
            ("lag", "lsn", member.xlog_location()),
        ];
        for (lag_key, lsn_key, position) in positions {
            match (Lag::between(view.last_lsn(), position), position) {
                (Lag::Bytes(bytes), Some(lsn)) => {
                    put(lag_key, bytes.into());
                    put(lsn_key, lsn.to_string().into());
                }
                // Patroni writes the two keys in the opposite order here.
                _ => {
                    put(lsn_key, "unknown".into());
                    put(lag_key, "unknown".into());
                }
            }
        }
    }
    fields.into()
}

#[cfg(test)]
mod tests;
