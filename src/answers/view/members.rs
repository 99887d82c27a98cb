//! The members of a cluster, for `list` and `topology`.

use std::time::Duration;

use serde::Serialize;
use serde_json::{Map, Value};

use pgherd_cluster::citus;
use pgherd_cluster::etcd_state::EtcdState;
use pgherd_cluster::member::PGHERD_VERSION;
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::upgrade::LaterWork;
use pgherd_cluster::wal_on_disk::surplus;
use pgherd_cluster::{ClusterView, Lag, Lsn, Member, MemberName, MemberReport, Role, Session};

use super::{ClusterTiming, Demand, Groups, Mode, Sender, ShownRole, ViewSource, cell_text, lag_limit, shown_role};

/// A cluster as `list` shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct MembersView {
    /// Its name, as the operator typed it.
    pub cluster: String,
    /// The groups that were read.
    pub groups: Groups,
    /// Whether to show all columns.
    pub is_extended: bool,
    /// Whether the DCS has no keys of the cluster.
    pub is_unknown: bool,
    /// The source of the data.
    pub source: ViewSource,
    /// Whether the data are from the DCS, and no member has answered this computer.
    pub is_out_of_reach: bool,
    /// The cluster's own etcd; only known on its hosts, and if the command has asked it.
    pub etcd: Option<EtcdState>,
    /// The member on this host and the error with which its agent has ended; only known if the command has looked.
    pub own_agent_error: Option<(String, String)>,
    /// One part without Citus, else one per Citus group in the order of their numbers.
    pub parts: Vec<Part>,
}

/// A cluster without Citus, or one Citus group.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    /// The Citus group; 0 without Citus.
    pub group: i64,
    /// The group was drained.
    pub is_removed: bool,
    /// The key `initialize`: PostgreSQL's system identifier.
    pub initialize: Option<String>,
    /// The dynamic configuration.
    pub config: Map<String, Value>,
    /// The modes of the dynamic configuration.
    pub mode: Mode,
    /// Who has requested the maintenance mode, and when; only known if the command has read the operations.
    pub pause_origin: Option<String>,
    /// The holder of the leader key, even if it has no member key.
    pub leader: Option<String>,
    /// The session that the leader key belongs to.
    pub session: Option<Session>,
    /// When the leader's lease ends unless it is renewed, in seconds since the epoch; `None` if unknown.
    pub lease_end: Option<i64>,
    /// `loop_wait`: each member is in contact with the DCS at least once in this time.
    pub loop_wait: Duration,
    /// The scheduled switchover.
    pub switchover: Option<Switchover>,
    /// `maximum_lag_on_failover` in bytes: a member with a larger lag cannot become the leader.
    pub lag_limit: u64,
    /// The synchronization state; `None` without synchronous replication.
    pub sync: Option<Sync>,
    /// The standbys that commits cannot do without.
    pub demand: Demand,
    /// The standbys that stream from the leader; only known if the command has asked it.
    pub senders: Option<Vec<Sender>>,
    /// What remains of an upgrade.
    pub later_work: Option<LaterWork>,
    /// The members, sorted by name.
    pub rows: Vec<Row>,
    /// Expected members without a member key.
    pub missing: Vec<MissingMember>,
}

/// A scheduled switchover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Switchover {
    /// The time, as stored in the DCS.
    pub at: String,
    /// The leader to demote.
    pub from: Option<String>,
    /// The candidate; `None` means any.
    pub to: Option<String>,
    /// The site of the new leader, without a candidate.
    pub site: Option<String>,
}

impl Switchover {
    /// The candidate or the site, in words.
    pub fn target(&self) -> Option<String> {
        self.to.clone().or_else(|| Some(format!("site {}", self.site.as_ref()?)))
    }
}

/// A WAL position and its lag behind the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The position; `None` if unknown.
    pub lsn: Option<Lsn>,
    /// The lag behind the leader.
    pub lag: Lag,
}

/// One member.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// Name.
    pub name: String,
    /// Where it runs.
    pub site: Option<String>,
    /// Whether `--role`, `--member` and `--site` select it.
    pub is_shown: bool,
    /// Host and port of its PostgreSQL.
    pub address: Option<(String, u16)>,
    /// URL of its REST API.
    pub api_url: Option<String>,
    /// The replica that it follows; `None`: the leader.
    pub follows: Option<String>,
    /// The session that its key belongs to.
    pub session: Option<Session>,
    /// When its agent was last in contact with the DCS, in seconds since the epoch; `None` if unknown.
    pub last_seen: Option<i64>,
    /// The time until it has caught up with the leader, in seconds; only known if the command shows the members
    /// repeatedly.
    pub catch_up: Option<u64>,
    /// Role.
    pub role: ShownRole,
    /// The state of PostgreSQL, or the replication state of a standby; empty if unknown.
    pub state: String,
    /// Whether it is not known if a running standby replicates, because an old version of Patroni runs it.
    pub is_replication_unknown: bool,
    /// The timeline, as the member publishes it.
    pub timeline: Option<Value>,
    /// The received and the replayed position; `None` for the leader.
    pub positions: Option<(Position, Position)>,
    /// The age of the last replayed transaction in seconds; only known for members with a large lag.
    pub replay_age: Option<u64>,
    /// Program and version of its agent, such as `Patroni 4.1.5`; empty if unknown.
    pub agent: String,
    /// Whether settings wait for a restart.
    pub is_pending_restart: bool,
    /// What it reports beyond Patroni's fields.
    pub report: MemberReport,
    /// Whether the server of the leader is in recovery, so that it accepts no writes.
    pub is_read_only: bool,
    /// Whether its data directory is empty.
    pub has_no_data: bool,
    /// Whether its key says that it runs a primary, although another member leads. A key can be outdated.
    pub claims_primary: bool,
    /// Whether it has confirmed that; only known if the command has asked it.
    pub is_second_primary: bool,
    /// Whether it leads a standby cluster, and its key says that it still runs a primary.
    pub is_undemoted: bool,
    /// How much more WAL the stopped server has than every running one, in bytes.
    pub surplus_wal: Option<u64>,
    /// The settings that wait for a restart: name, old and new value.
    pub pending_reasons: Vec<(String, String, String)>,
    /// The scheduled restart: its time, and the PostgreSQL version below which it applies.
    pub scheduled_restart: Option<(String, Option<String>)>,
    /// The tags, if published.
    pub tags: Option<Map<String, Value>>,
}

impl Row {
    /// The upstream from the tag `replicatefrom`.
    pub fn upstream(&self) -> Option<&str> {
        self.tags.as_ref()?.get("replicatefrom")?.as_str().filter(|name| !name.is_empty())
    }

    /// The upstream that the member publishes if it is another one than configured, else the one from the tag.
    pub fn real_upstream(&self) -> Option<&str> {
        self.report.streams_from.as_deref().or(self.upstream())
    }
}

/// The synchronization state from the key `sync`, which the leader writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Sync {
    /// The leader that has written it.
    pub leader: Option<String>,
    /// The synchronous standbys: only they can take over without data loss.
    pub standbys: Vec<String>,
    /// The number of votes that a candidate needs in quorum mode; 0 otherwise.
    pub quorum: u32,
}

/// An expected member without a member key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MissingMember {
    /// Its name; if only its replication slot is known, the name of the slot.
    pub name: String,
    /// Why the member is expected.
    pub known_from: KnownFrom,
    /// When this computer first found it missing; null if not known.
    pub since: Option<String>,
}

/// Why a missing member is expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum KnownFrom {
    /// It holds the leader key.
    Leader,
    /// It is named in the synchronization state.
    Sync,
    /// The leader keeps a replication slot for it.
    Slot,
    /// It was present when this computer listed the cluster earlier.
    EarlierList,
}

/// Builds the view of a cluster from its keys. Pure.
pub fn members(name: &str, groups: Groups, cluster: &ClusterView, is_extended: bool) -> MembersView {
    let group = if let Groups::One(group) = groups { group } else { 0 };
    let mut parts = vec![part(group, cluster)];
    if groups == Groups::All {
        parts.extend(
            cluster
                .workers
                .iter()
                .filter(|(_, worker)| !citus::has_left(worker))
                .map(|(group, worker)| part(i64::from(*group), worker)),
        );
        parts.sort_by_key(|part| part.group);
    }
    let is_unknown = *cluster == ClusterView::default();
    let (cluster, source) = (name.to_owned(), ViewSource::Dcs);
    MembersView {
        cluster,
        groups,
        is_extended,
        is_unknown,
        source,
        is_out_of_reach: false,
        etcd: None,
        own_agent_error: None,
        parts,
    }
}

/// Builds the view of one Citus group, or of a cluster without Citus.
pub fn part(group: i64, cluster: &ClusterView) -> Part {
    let mode = Mode::of(cluster.config_document());
    let request = cluster.failover_request();
    let text = |name: &Option<MemberName>| name.as_ref().filter(|name| !name.is_empty()).map(ToString::to_string);
    let switchover = request.and_then(|request| {
        let at = request.scheduled_at.clone().filter(|at| !at.is_empty())?;
        Some(Switchover { at, from: text(&request.leader), to: text(&request.candidate), site: request.site.clone() })
    });
    let mut rows: Vec<Row> = cluster.members.iter().map(|member| row(member, cluster, mode)).collect();
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    let leader = cluster.leader_name().map(ToString::to_string);
    let sync = (!cluster.sync.is_empty()).then(|| Sync {
        leader: cluster.sync.leader.as_ref().map(ToString::to_string),
        standbys: cluster.sync.voters.iter().map(ToString::to_string).collect(),
        quorum: cluster.sync.quorum,
    });
    let missing = missing(cluster);
    Part {
        group,
        is_removed: citus::is_removed(cluster),
        initialize: cluster.initialize.clone(),
        config: cluster.config_document().cloned().unwrap_or_default(),
        mode,
        leader,
        session: cluster.leader.as_ref().and_then(|leader| leader.session.clone()),
        lease_end: None,
        pause_origin: None,
        loop_wait: ClusterTiming::of(cluster).loop_wait,
        switchover,
        lag_limit: lag_limit(cluster.config_document()),
        sync,
        demand: Demand::of(cluster.config_document()),
        senders: None,
        later_work: super::upgrade::later_work(cluster),
        rows,
        missing,
    }
}

/// Members that other keys name and that have no member key. That key expires if the agent does not renew it.
fn missing(cluster: &ClusterView) -> Vec<MissingMember> {
    let named = cluster.absent_members().into_iter().map(|name| {
        let known_from = if cluster.has_lock(name) { KnownFrom::Leader } else { KnownFrom::Sync };
        (name.to_string(), known_from)
    });
    let names = named.chain(cluster.absent_slots().into_iter().map(|slot| (slot.clone(), KnownFrom::Slot)));
    names.map(|(name, known_from)| MissingMember { name, known_from, since: None }).collect()
}

/// Whether the cluster itself expects this member although it has no member key: a replication slot is kept for it, or
/// it is in the synchronization state. Returns `false` for a drained Citus group that has no members.
pub fn is_expected(cluster: &ClusterView, name: &MemberName) -> bool {
    let is_it = |missing: &MissingMember| {
        name.matches(&missing.name) || (missing.known_from == KnownFrom::Slot && missing.name == name.slot_name())
    };
    !citus::has_left(cluster) && missing(cluster).iter().any(is_it)
}

fn row(member: &Member, cluster: &ClusterView, mode: Mode) -> Row {
    let role = shown_role(&member.name, cluster, mode);
    let server_state = member.data.get("state").and_then(Value::as_str).unwrap_or_default();
    let state =
        if role == ShownRole::Leader { server_state } else { member.replication_state().unwrap_or(server_state) };
    let mut report = MemberReport::of(&member.data);
    // The state of a standby leader that replays an archive does not show that it cannot reach its primary.
    report.connecting_since.take_if(|_| role.is_leader() && state != "in archive recovery");
    report.fast_failover = MemberReport::witnesses_of_leader(cluster).filter(|_| role.is_leader());
    Row {
        report,
        name: member.name.to_string(),
        site: member.site().map(str::to_owned),
        is_shown: true,
        address: member.address(),
        api_url: member.api_url().map(str::to_owned),
        follows: cluster.cascade_source(&member.name, &member.tags()).map(|source| source.name.to_string()),
        session: member.session.clone(),
        last_seen: None,
        catch_up: None,
        role,
        state: state.to_owned(),
        is_replication_unknown: is_replication_unknown(role, state, &member.data),
        timeline: member.data.get("timeline").filter(|value| !value.is_null()).cloned(),
        positions: (!role.is_leader()).then(|| positions(member, cluster, state)),
        replay_age: None,
        agent: agent(&member.data),
        // Only servers in recovery have a replayed position.
        is_read_only: role == ShownRole::Leader && server_state == "running" && member.replay_lsn().is_some(),
        claims_primary: !role.is_leader()
            && !cluster.is_unlocked()
            && member.role() == Some(Role::Primary)
            && member.is_running(),
        is_second_primary: false,
        is_undemoted: role == ShownRole::StandbyLeader && member.role() == Some(Role::Primary) && member.is_running(),
        has_no_data: member.role() == Some(Role::Uninitialized),
        surplus_wal: surplus(cluster, member),
        is_pending_restart: member.data.get("pending_restart").is_some_and(is_truthy),
        pending_reasons: pending_reasons(&member.data),
        scheduled_restart: scheduled_restart(&member.data),
        tags: member.data.get("tags").and_then(Value::as_object).cloned(),
    }
}

/// Program and version of a member's agent, from its member key: `pgherd 0.1.0` or `Patroni 4.1.5`; empty if unknown.
pub fn agent(data: &Map<String, Value>) -> String {
    let version = |key| data.get(key).and_then(Value::as_str);
    match (version(PGHERD_VERSION), version("version")) {
        (Some(version), _) => format!("pgherd {version}"),
        (None, Some(version)) => format!("Patroni {version}"),
        (None, None) => String::new(),
    }
}

/// The received and the replayed position. Old versions of Patroni publish only one. It counts as received while the
/// member streams, and as replayed otherwise.
fn positions(member: &Member, cluster: &ClusterView, state: &str) -> (Position, Position) {
    // A lost leader has written more than it has published.
    let is_end_known = !cluster.is_unlocked() && cluster.last_lsn() != Lsn::ZERO;
    let position = |lsn: Option<Lsn>| {
        let lsn = lsn.filter(|lsn| *lsn != Lsn::ZERO);
        let lag = Lag::between(cluster.last_lsn(), lsn);
        Position { lsn, lag: if lag == Lag::Bytes(0) && !is_end_known { Lag::Unknown } else { lag } }
    };
    let (receive, replay) = (position(member.receive_lsn()), position(member.replay_lsn()));
    if receive.lsn.is_some() || replay.lsn.is_some() {
        return (receive, replay);
    }
    let only = position(member.xlog_location());
    if state == "streaming" { (only, replay) } else { (receive, only) }
}

/// The settings that wait for a restart, from a member key or a response of the REST API.
pub fn pending_reasons(data: &Map<String, Value>) -> Vec<(String, String, String)> {
    let Some(reasons) = data.get("pending_restart_reason").and_then(Value::as_object) else { return Vec::new() };
    let text = |reason: &Value, key: &str| cell_text(&reason.get(key).cloned());
    reasons.iter().map(|(name, reason)| (name.clone(), text(reason, "old_value"), text(reason, "new_value"))).collect()
}

/// The scheduled restart.
fn scheduled_restart(data: &Map<String, Value>) -> Option<(String, Option<String>)> {
    let restart = data.get("scheduled_restart")?.as_object()?;
    let text = |key: &str| restart.get(key).and_then(Value::as_str).map(str::to_owned);
    Some((text("schedule")?, text("postgres_version")))
}

/// The first version of Patroni that publishes the replication state of a standby.
const PUBLISHED_SINCE: [u32; 3] = [3, 0, 4];

/// Whether a running standby does not say if it replicates. `data`: its member key, or the answer of its REST API.
pub fn is_replication_unknown(role: ShownRole, state: &str, data: &Map<String, Value>) -> bool {
    let version = data.get("version").or_else(|| data.get("patroni")?.get("version")).and_then(Value::as_str);
    let numbers = version.and_then(|text| text.split('.').map(|part| part.parse().ok()).collect::<Option<Vec<u32>>>());
    let is_old = numbers.is_some_and(|numbers| numbers.as_slice() < PUBLISHED_SINCE.as_slice());
    role != ShownRole::Leader && state == "running" && is_old && !data.contains_key(PGHERD_VERSION)
}
