//! Events: what has happened in a cluster, one short record each.
//!
//! Each agent records the changes in the DCS, its decisions and its warnings. `pgherdctl events` merges the records of
//! all members. The CLI can also find the changes in the DCS itself ([`changes`]), so it shows events of Patroni's
//! clusters, too.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::backup::BackupSummary;
use super::member::Member;
use super::names::MemberName;
use super::redact;
use super::requests::FailoverKey;
use super::role::Role;
use super::sync_state::SyncState;
use super::timeline::{HistoryLine, PROMOTED};
use super::view::ClusterView;

/// Maximum length of a text in an event, in characters. Texts contain names and messages from outside.
const MAX_TEXT: usize = 500;

/// The subject of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The cluster was created or removed.
    Cluster,
    /// Another member holds the leader key, or none.
    Leader,
    /// A promotion or a restore has begun a timeline.
    Timeline,
    /// A member's role or state has changed, or its key has appeared or disappeared.
    Member,
    /// A switchover or failover was requested, or its request has ended.
    Request,
    /// The synchronous standbys have changed.
    Sync,
    /// The dynamic configuration has changed.
    Config,
    /// A backup is complete or has failed.
    Backup,
    /// An operator has changed the cluster, or a new leader has recorded why it leads.
    Operation,
    /// An agent has accepted a request that changes something, or the token of an invitation.
    Access,
    /// An agent has decided something.
    Decision,
    /// An agent has nothing to do: its server leads or follows.
    Idle,
    /// A warning or an error in the log of an agent.
    Warning,
    /// An agent has started or ended, or has made a change for `postgresql.declared`.
    Agent,
    /// A message in the log of a PostgreSQL server.
    Postgres,
    /// A kind that only a newer version knows.
    #[serde(other)]
    Other,
}

impl EventKind {
    /// The name in documents and tables.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Leader => "leader",
            Self::Timeline => "timeline",
            Self::Member => "member",
            Self::Request => "request",
            Self::Sync => "sync",
            Self::Config => "config",
            Self::Backup => "backup",
            Self::Operation => "operation",
            Self::Access => "access",
            Self::Decision => "decision",
            Self::Idle => "idle",
            Self::Warning => "warning",
            Self::Agent => "agent",
            Self::Postgres => "postgres",
            Self::Other => "other",
        }
    }

    /// Whether the event is a change in the DCS, which every member sees and records.
    pub fn is_shared(self) -> bool {
        match self {
            Self::Cluster
            | Self::Leader
            | Self::Timeline
            | Self::Member
            | Self::Request
            | Self::Sync
            | Self::Config
            | Self::Backup => true,
            Self::Operation
            | Self::Access
            | Self::Decision
            | Self::Idle
            | Self::Warning
            | Self::Agent
            | Self::Postgres
            | Self::Other => false,
        }
    }
}

/// One event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// When it was recorded, in milliseconds since the epoch.
    pub at_ms: i64,
    /// Its subject.
    pub kind: EventKind,
    /// The member that it is about; `None`: the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberName>,
    /// What has happened, without a full stop.
    pub text: String,
    /// The value before a change in the DCS; `None`: there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    /// The value after a change in the DCS; `None`: there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// The number of the rule that has decided.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<u16>,
    /// Further reasons of a decision: log lines, and the members that could not lead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
    /// The state when an agent has started, instead of a change.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_initial: bool,
}

impl Event {
    /// An event that is no change in the DCS. A long text is cut, and secrets in it are hidden.
    pub fn new(at_ms: i64, kind: EventKind, member: Option<&MemberName>, text: &str) -> Self {
        Self {
            at_ms,
            kind,
            member: member.cloned(),
            text: short(text),
            before: None,
            after: None,
            rule: None,
            details: Vec::new(),
            is_initial: false,
        }
    }
}

/// Returns the text without secrets, cut to 500 characters.
pub fn short(text: &str) -> String {
    // In this order: the beginning of a password in a URL cannot be recognised.
    cut(&redact::text(text))
}

fn cut(text: &str) -> String {
    text.chars().take(MAX_TEXT).collect()
}

/// The first line of the response to `GET /events` and `GET /postgres_log`. One event per line follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsHead {
    /// The member.
    pub member: MemberName,
    /// Its wall clock when it responded, in milliseconds since the epoch.
    pub now_ms: i64,
    /// When the agent was started, in milliseconds since the epoch.
    pub started_ms: i64,
    /// How many events the agent has recorded since its start: the `from` for later events.
    pub next: u64,
    /// Why events are missing; `None`: all of the requested time are included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Collects the changes between two snapshots.
struct Changes {
    at_ms: i64,
    is_initial: bool,
    found: Vec<Event>,
}

impl Changes {
    fn add(
        &mut self,
        kind: EventKind,
        member: Option<&MemberName>,
        (before, after): (Option<String>, Option<String>),
        text: &str,
    ) {
        let event = Event::new(self.at_ms, kind, member, text);
        // The text is made of names, and of settings whose secrets are hidden already.
        self.found.push(Event { text: cut(text), before, after, is_initial: self.is_initial, ..event });
    }
}

/// The events between two snapshots of a cluster. `before` is `None` for the first snapshot: then the events describe
/// the state of leader and members.
pub fn changes(before: Option<&ClusterView>, after: &ClusterView, at_ms: i64) -> Vec<Event> {
    let mut changes = Changes { at_ms, is_initial: before.is_none(), found: Vec::new() };
    let nothing = ClusterView::default();
    let old = before.unwrap_or(&nothing);
    if before.is_some() {
        cluster(&mut changes, old, after);
        request(&mut changes, old.failover_request(), after.failover_request());
    }
    leader(&mut changes, old.leader_name(), after.leader_name());
    if before.is_some() {
        let known: BTreeSet<_> = lines(old).iter().map(|line| line.timeline).collect();
        let new = lines(after).into_iter().filter(|line| !known.contains(&line.timeline));
        changes.found.extend(new.map(|line| timeline(after, &line, at_ms)));
        sync(&mut changes, &old.sync, &after.sync);
    }
    let names: BTreeSet<&MemberName> = old.members.iter().chain(&after.members).map(|member| &member.name).collect();
    for name in names {
        member(&mut changes, name, old.member(name).map(member_state), after.member(name).map(member_state));
    }
    if before.is_some() {
        config(&mut changes, old, after);
        backup(&mut changes, old, after);
    }
    changes.found
}

/// The timelines that a cluster has begun, with the times that its key `history` contains.
pub fn timelines(view: &ClusterView) -> Vec<Event> {
    let event = |line: HistoryLine| {
        let at: jiff::Timestamp = line.timestamp.as_ref()?.parse().ok()?;
        Some(timeline(view, &line, at.as_millisecond()))
    };
    lines(view).into_iter().filter_map(event).collect()
}

fn lines(view: &ClusterView) -> Vec<HistoryLine> {
    view.history.as_ref().map(|history| history.lines()).unwrap_or_default()
}

fn timeline(view: &ClusterView, line: &HistoryLine, at_ms: i64) -> Event {
    // A promotion may skip numbers.
    let next = view.history.as_ref().and_then(|history| history.timeline_after(line.timeline));
    let number = next.or_else(|| view.timeline()).map_or(line.timeline.0.saturating_add(1), |it| it.0).to_string();
    let why = if line.reason.trim() == PROMOTED { "promotion" } else { line.reason.trim() };
    let leader = line.new_leader.as_deref().map(MemberName::from);
    let text = format!("timeline {number} began at {}: {why}", line.switch);
    Event { after: Some(number), ..Event::new(at_ms, EventKind::Timeline, leader.as_ref(), &text) }
}

fn cluster(changes: &mut Changes, old: &ClusterView, new: &ClusterView) {
    let (before, after) = (old.system_id(), new.system_id());
    if before == after {
        return;
    }
    let text = match &after {
        Some(id) => format!("the cluster was created, with system identifier {id}"),
        None => "the cluster was removed from the DCS".to_owned(),
    };
    changes.add(EventKind::Cluster, None, (before.map(|id| id.to_string()), after.map(|id| id.to_string())), &text);
}

fn leader(changes: &mut Changes, before: Option<&MemberName>, after: Option<&MemberName>) {
    let text = match (before, after) {
        (before, after) if before == after => return,
        (Some(before), Some(_)) => format!("leads instead of {before}"),
        (None, _) => "leads".to_owned(),
        (_, None) => "no longer leads; the cluster has no leader".to_owned(),
    };
    changes.add(
        EventKind::Leader,
        after.or(before),
        (before.map(ToString::to_string), after.map(ToString::to_string)),
        &text,
    );
}

/// Role and state of a member as one text: `replica, streaming`.
fn member_state(member: &Member) -> String {
    let role = member.role().map_or("unknown role", Role::as_str).replace('_', " ");
    let state = member.replication_state().filter(|_| member.is_running()).unwrap_or(member.state_text());
    let restart = if member.pending_restart() { ", restart pending" } else { "" };
    cut(&format!("{role}, {state}{restart}"))
}

fn member(changes: &mut Changes, name: &MemberName, before: Option<String>, after: Option<String>) {
    let text = match (&before, &after) {
        (before, after) if before == after => return,
        (Some(before), Some(after)) => format!("{before} -> {after}"),
        (None, Some(after)) => format!("joined: {after}"),
        (Some(before), None) => format!("left: its key has expired or was deleted ({before})"),
        (None, None) => return,
    };
    changes.add(EventKind::Member, Some(name), (before, after), &text);
}

fn request(changes: &mut Changes, before: Option<&FailoverKey>, after: Option<&FailoverKey>) {
    let (before, after) = (before.map(request_text), after.map(request_text));
    let text = match (&before, &after) {
        (before, after) if before == after => return,
        (_, Some(after)) => format!("requested: {after}"),
        (Some(before), None) => format!("done or cancelled: {before}"),
        (None, None) => return,
    };
    changes.add(EventKind::Request, None, (before, after), &text);
}

fn request_text(key: &FailoverKey) -> String {
    let name = |name: &Option<MemberName>| name.as_ref().filter(|name| !name.is_empty()).cloned();
    let mut text = if key.is_switchover() { "switchover" } else { "failover" }.to_owned();
    text.extend(name(&key.leader).map(|leader| format!(" from {leader}")));
    text.extend(name(&key.candidate).map(|candidate| format!(" to {candidate}")));
    text.extend(key.site.as_ref().map(|site| format!(" to site {site}")));
    text.extend(key.scheduled_at.as_ref().map(|at| format!(" at {at}")));
    cut(&text)
}

fn sync(changes: &mut Changes, before: &SyncState, after: &SyncState) {
    let (before, after) = (sync_text(before), sync_text(after));
    if before != after {
        let text = after.clone().unwrap_or_else(|| "synchronous replication is off".to_owned());
        changes.add(EventKind::Sync, None, (before, after), &text);
    }
}

fn sync_text(sync: &SyncState) -> Option<String> {
    if sync.is_empty() {
        return None;
    }
    let names = sync.voters.iter().map(MemberName::as_str).collect::<Vec<_>>().join(", ");
    Some(match (sync.voters.len(), sync.quorum) {
        (0, _) => "no synchronous standby".to_owned(),
        (_, 0) => format!("synchronous: {names}"),
        (_, quorum) => format!("quorum of {quorum} among {names}"),
    })
}

fn config(changes: &mut Changes, old: &ClusterView, new: &ClusterView) {
    let nothing = Map::new();
    let (before, after) = (old.config_document().unwrap_or(&nothing), new.config_document().unwrap_or(&nothing));
    let mut settings = Vec::new();
    changed_settings("", before, after, &mut settings);
    if !settings.is_empty() {
        let text = cut(&settings.join("; "));
        changes.add(EventKind::Config, None, (None, Some(text.clone())), &text);
    }
}

/// Lists the settings that differ, with their full names: `ttl: 30 -> 20`.
fn changed_settings(prefix: &str, before: &Map<String, Value>, after: &Map<String, Value>, found: &mut Vec<String>) {
    let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for key in keys {
        let name = format!("{prefix}{key}");
        let shown = |value: &Value| {
            // The key decides whether a value is secret, so it is hidden together with it.
            let mut pair = Value::Object(Map::from_iter([(key.clone(), value.clone())]));
            redact::document(&mut pair);
            pair[key].to_string()
        };
        match (before.get(key), after.get(key)) {
            (old, new) if old == new => {}
            (Some(Value::Object(old)), Some(Value::Object(new))) => {
                changed_settings(&format!("{name}."), old, new, found);
            }
            (Some(old), Some(new)) => found.push(format!("{name}: {} -> {}", shown(old), shown(new))),
            (None, Some(new)) => found.push(format!("{name} set to {}", shown(new))),
            (_, None) => found.push(format!("{name} removed")),
        }
    }
}

fn backup(changes: &mut Changes, old: &ClusterView, new: &ClusterView) {
    let summary = |view: &ClusterView| BackupSummary::of(&view.leader_member()?.data);
    // Only the leader publishes the backups, so a new leader's first summary is no event.
    let (Some(before), Some(after)) = (summary(old), summary(new)) else { return };
    let leader = new.leader_name();
    if let Some(last) = after.last.filter(|last| before.last.is_none_or(|before| *last > before)) {
        let kind = after.kind.map_or("", |kind| kind.as_str());
        changes.add(EventKind::Backup, leader, (None, Some(last.to_string())), &format!("{kind} backup complete"));
    }
    if let Some(problem) = after.problem.filter(|problem| before.problem.as_ref() != Some(problem)) {
        let text = short(&problem);
        changes.add(EventKind::Backup, leader, (None, Some(text.clone())), &text);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::builder::ClusterBuilder;
    use crate::{ConfigKey, History, Version};

    fn texts(before: ClusterBuilder, after: ClusterBuilder) -> Vec<String> {
        let line = |event: Event| {
            let member = event.member.map(|name| format!(" {name}")).unwrap_or_default();
            format!("{}{member}: {}", event.kind.as_str(), event.text)
        };
        changes(Some(&before.build()), &after.build(), 5).into_iter().map(line).collect()
    }

    fn cluster() -> ClusterBuilder {
        ClusterBuilder::new(&["a", "b"])
    }

    fn with_config(document: Value) -> ClusterBuilder {
        let document = document.as_object().cloned();
        cluster().with(|view| view.config = Some(ConfigKey { version: Version::new(9), document }))
    }

    #[test]
    fn a_failover_is_a_sequence_of_events() {
        assert!(texts(cluster(), cluster().with(|view| view.status.optime = None)).is_empty());
        let without = cluster().unlocked().with(|view| drop(view.members.remove(0)));
        assert_eq!(
            texts(cluster(), without.clone()),
            [
                "leader a: no longer leads; the cluster has no leader",
                "member a: left: its key has expired or was deleted (primary, running)",
            ]
        );
        let history = History { raw: json!([[1, 50_331_976, PROMOTED, "2026-12-21T16:02:11.5+00:00", "b"]]) };
        let promoted = without.clone().leader("b").member_field("b", "role", json!("primary"));
        let promoted = promoted.with(|view| view.history = Some(history));
        assert_eq!(
            texts(without, promoted.clone()),
            [
                "leader b: leads",
                "timeline b: timeline 2 began at 0/3000148: promotion",
                "member b: replica, running -> primary, running",
            ]
        );
        assert_eq!(texts(cluster(), cluster().leader("b")), ["leader b: leads instead of a"]);
        let past = timelines(&promoted.build());
        assert_eq!((past.len(), past[0].at_ms, past[0].after.as_deref()), (1, 1_797_868_931_500, Some("2")));
    }

    #[test]
    fn the_first_snapshot_is_a_state_and_no_change() {
        let first = changes(None, &cluster().build(), 5);
        assert!(first.iter().all(|event| event.is_initial && event.at_ms == 5), "{first:?}");
        assert_eq!(
            first.iter().map(|event| event.kind).collect::<Vec<_>>(),
            [EventKind::Leader, EventKind::Member, EventKind::Member]
        );
    }

    #[test]
    fn changed_settings_are_listed_without_secrets() {
        let before = with_config(json!({"ttl": 30, "postgresql": {"parameters": {"a": 1, "password": "x"}}}));
        let parameters = json!({"a": 2, "password": "y", "primary_conninfo": "host=h password=z"});
        let after = with_config(json!({"pause": true, "postgresql": {"parameters": parameters}}));
        assert_eq!(
            texts(before, after),
            ["config: pause set to true; postgresql.parameters.a: 1 -> 2; \
              postgresql.parameters.password: \"***\" -> \"***\"; \
              postgresql.parameters.primary_conninfo set to \"host=h password=***\"; ttl removed"]
        );
    }

    #[test]
    fn requests_synchronous_standbys_and_backups_are_events() {
        let requested = cluster().failover(Some("a"), Some("b"));
        assert_eq!(texts(cluster(), requested.clone()), ["request: requested: switchover from a to b"]);
        assert_eq!(texts(requested, cluster()), ["request: done or cancelled: switchover from a to b"]);
        let synchronous = cluster().with(|view| {
            view.sync = SyncState { leader: Some("a".into()), voters: vec!["b".into()], ..SyncState::default() };
        });
        assert_eq!(texts(cluster(), synchronous.clone()), ["sync: synchronous: b"]);
        assert_eq!(texts(synchronous, cluster()), ["sync: synchronous replication is off"]);
        let backup = |summary: Value| cluster().member_field("a", "backup", summary);
        assert_eq!(
            texts(backup(json!({"last": 5})), backup(json!({"last": 9, "kind": "full", "problem": "no space"}))),
            ["backup a: full backup complete", "backup a: no space"]
        );
        assert!(texts(cluster(), backup(json!({"last": 5}))).is_empty());
    }

    #[test]
    fn a_long_text_is_cut_after_its_secrets_are_hidden() {
        let text = format!("{} postgres://me:secret@host/db", "x".repeat(MAX_TEXT - 18));
        assert!(short(&text).ends_with(" postgres://me:***"), "{}", short(&text));
    }

    #[test]
    fn a_newer_kind_can_be_read() {
        let event: Event = serde_json::from_value(json!({"at_ms": 1, "kind": "eclipse", "text": "dark"})).unwrap();
        assert_eq!(event.kind, EventKind::Other);
        assert!(short(&"x".repeat(9_999)).len() == MAX_TEXT);
    }

    #[test]
    fn a_timeline_has_its_number_also_if_others_were_skipped() {
        let line = |ended: u32| json!([ended, 100, PROMOTED, "2026-01-01T00:00:00+00:00", "a"]);
        let history = Some(crate::History { raw: json!([line(1), line(3)]) });
        let view = ClusterBuilder::new(&["a"]).member_field("a", "timeline", json!(6)).with(|it| it.history = history);
        let numbers: Vec<_> = timelines(&view.build()).into_iter().filter_map(|event| event.after).collect();
        assert_eq!(numbers, ["3", "6"]);
    }
}
