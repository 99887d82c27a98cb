//! The key `operations`: the last changes of the cluster, with actor, reason, outcome and cost. Patroni ignores it.
//!
//! One list contains the commands of operators and the changes of the leader, because an operator's switchover is both.
//! Several programs write it. Each write replaces the key only if it has not changed since it was read:
//!
//! * `pgherdctl` adds an operation before it sends the first request, and the outcome when the command ends. If the
//!   command is killed in between, the outcome follows from the state of the cluster. A long operation has a record
//!   in [`running`], whose owner adds the outcome.
//! * A member adds the login and the address that it has verified, or an entry of its own: see [`attested`].
//! * A new leader adds its [`LeaderChange`], to the operation that requested it or as an operation of its own.
//!
//! The texts come from any client that may write the DCS. So they are limited in length here, and must be escaped
//! before they are printed.

mod attested;
pub mod invitations;
pub mod order;
pub mod refusal;
pub mod running;
pub mod step;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::access::Requester;
use super::config_change::SettingChange;
use super::leader_change::{Cause, LeaderChange};
use super::names::MemberName;
use super::timeline::Timeline;

use invitations::InvitationRecord;

/// Maximum number of operations with a change of the leader, of invitations, of refusals, and of other commands.
/// Frequent ones must not displace the others.
const MAX_EACH: usize = 20;

/// Maximum size of the whole document in bytes. Agents read it with the other keys of the cluster.
const MAX_BYTES: usize = 24 * 1024;

/// Maximum length of a text, in characters.
const MAX_TEXT: usize = 200;

/// Maximum size of the recorded change of the configuration in bytes. A larger change cannot be undone, nor can one
/// that contains a password.
const MAX_CONFIG_BYTES: usize = 6 * 1024;

/// The command that changes the dynamic configuration.
pub const EDIT_CONFIG: &str = "edit-config";

/// How the command of a refused request begins. Earlier agents keep that when they rewrite the key.
pub const REFUSED: &str = "refused ";

/// Maximum number of different requests that belong to one operation.
const MAX_REQUESTS: usize = 12;

/// Maximum number of members that an operation names.
const MAX_MEMBERS: usize = 10;

/// Maximum number of steps that an operation records.
const MAX_STEPS: usize = 20;

/// Maximum length of a member's name in bytes. A longer one can only be from a wrong request.
pub(crate) const MAX_NAME: usize = 255;

/// A change of the leader belongs to a request that is at most this old. An older request without an outcome was never
/// sent. Requests with a schedule may be older.
const REQUEST_MS: u64 = 10 * 60 * 1000;

/// Commands that change the leader.
const HANDOVERS: [&str; 2] = ["switchover", "failover"];

/// A command of an operator, or a change of the leader that the members decided on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Identifies the operation within the cluster.
    pub id: String,
    /// When it began, in milliseconds since the epoch.
    pub at_ms: i64,
    /// The command, such as `switchover` or `backup create`; `failover` if the members decided on it.
    pub command: String,
    /// Who requested it, as that client reported it; `None`: the members decided on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<String>,
    /// What a member has verified of that client; `None`: it has written to the DCS itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requester: Option<Requester>,
    /// Method and path of each request that members have accepted for it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub requests: Vec<String>,
    /// The operator's reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The leader when it began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<MemberName>,
    /// The members that it changes; for a change of the leader, the candidate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberName>,
    /// The time for which it is scheduled, as the operator requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduled_at: Option<String>,
    /// The steps that its command has printed, each with the time since the command began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<String>,
    /// The outcome; `None`: the command has not reported one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<OperationOutcome>,
    /// The change of the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_change: Option<LeaderChange>,
    /// What it has changed in the dynamic configuration. Only the last change is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<Vec<SettingChange>>,
    /// The invitation that it has made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<InvitationRecord>,
}

/// The outcome that the command has reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationOutcome {
    /// When it was reported, in milliseconds since the epoch.
    pub at_ms: i64,
    /// The result.
    pub result: OperationResult,
    /// The error message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationResult {
    /// It was successful.
    Done,
    /// It was refused, or has failed for at least one member.
    Failed,
    /// An operator has cancelled it.
    Cancelled,
}

impl Operation {
    /// Each major version has timelines of its own.
    fn begins_timelines_anew(&self) -> bool {
        matches!(self.command.as_str(), "upgrade" | "upgrade --back")
    }

    /// Who has requested it, with a name that is only claimed marked as such. `None`: the members decided on it.
    pub fn by(&self) -> Option<String> {
        Requester::describe(self.requester.as_ref(), self.actor.as_deref())
    }

    /// Whether a change of the leader at this time, in milliseconds since the epoch, can belong to this request.
    pub fn may_have_caused(&self, change_ms: i64) -> bool {
        self.scheduled_at.is_some() || change_ms.abs_diff(self.at_ms) < REQUEST_MS
    }

    /// How well this request explains a change of the leader; `None`: not at all.
    fn matches(&self, change: &LeaderChange) -> Option<u8> {
        let is_open = self.leader_change.is_none()
            && !self.outcome.as_ref().is_some_and(|outcome| outcome.result == OperationResult::Cancelled)
            && self.may_have_caused(change.at_ms);
        let is_request = HANDOVERS.contains(&self.command.as_str()) && self.actor.is_some();
        // A failover may be requested when there is no leader.
        let is_other = self.leader.is_some() && self.leader != change.from;
        if !is_open || !is_request || is_other {
            return None;
        }
        let was_done_before = |it: &OperationOutcome| it.result == OperationResult::Done && it.at_ms < change.at_ms;
        Some(match self.members.first() {
            Some(candidate) if *candidate == change.to => 2,
            None => 1,
            // The command has seen its candidate lead, so this is a later change.
            Some(_) if self.scheduled_at.is_none() && self.outcome.as_ref().is_some_and(was_done_before) => {
                return None;
            }
            // The cluster has chosen another member than the candidate.
            Some(_) => 0,
        })
    }

    fn limit(&mut self) {
        let cut = |text: &mut String| cut(text, MAX_TEXT);
        let outcome = self.outcome.as_mut().and_then(|outcome| outcome.message.as_mut());
        let texts = [self.actor.as_mut(), self.reason.as_mut(), self.scheduled_at.as_mut(), outcome];
        self.steps.truncate(MAX_STEPS);
        texts.into_iter().flatten().chain(&mut self.steps).for_each(cut);
        cut(&mut self.command);
        cut(&mut self.id);
        self.members.retain(|name| name.len() <= MAX_NAME);
        self.members.truncate(MAX_MEMBERS);
        let size = |changes: &Vec<SettingChange>| serde_json::to_vec(changes).map_or(usize::MAX, |text| text.len());
        // A password that was removed from the configuration must not remain here.
        let may_be_kept = |changes: &Vec<SettingChange>| {
            size(changes) <= MAX_CONFIG_BYTES && !changes.iter().any(SettingChange::has_password)
        };
        self.config = self.config.take().filter(may_be_kept);
    }
}

/// Shortens a text to this number of characters.
fn cut(text: &mut String, length: usize) {
    if let Some((end, _)) = text.char_indices().nth(length) {
        text.truncate(end);
    }
}

/// The content of the key, oldest operation first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operations(Vec<Operation>);

impl Operations {
    /// Parses the value of the key. Entries that cannot be parsed are left out.
    pub fn read(value: &[u8]) -> Self {
        let Ok(Value::Array(entries)) = serde_json::from_slice(value) else { return Self::default() };
        Self(entries.into_iter().filter_map(|entry| serde_json::from_value(entry).ok()).collect())
    }

    /// The value of the key.
    pub fn to_bytes(&self) -> Vec<u8> {
        // Maps with text keys and integers always serialize.
        serde_json::to_vec(&self.0).unwrap_or_else(|_| b"[]".to_vec())
    }

    /// All operations, oldest first.
    pub fn iter(&self) -> std::slice::Iter<'_, Operation> {
        self.0.iter()
    }

    /// The operation with this ID.
    pub fn get(&self, id: &str) -> Option<&Operation> {
        self.0.iter().find(|operation| operation.id == id)
    }

    /// The changes of the dynamic configuration that were not refused, the last one first.
    pub fn config_changes(&self) -> impl Iterator<Item = &Operation> {
        let is_done = |operation: &&Operation| {
            operation.outcome.as_ref().is_none_or(|outcome| outcome.result == OperationResult::Done)
        };
        self.0.iter().rev().filter(|operation| operation.command == EDIT_CONFIG).filter(is_done)
    }

    /// The operation that began this timeline with this leader.
    pub fn leader_change(&self, timeline: Timeline, leader: &str) -> Option<(&Operation, &LeaderChange)> {
        let changes = self.0.iter().filter_map(|operation| Some((operation, operation.leader_change.as_ref()?)));
        changes.rev().find(|(_, change)| change.timeline == timeline && change.to == leader)
    }

    /// Adds an operation, or replaces the one with its ID. The oldest ones are removed to keep the limits.
    pub fn put(&mut self, mut operation: Operation) {
        operation.limit();
        match operation.outcome.as_ref().map(|outcome| outcome.result) {
            Some(OperationResult::Done) if operation.config.is_some() => {
                self.0.iter_mut().for_each(|earlier| earlier.config = None);
            }
            Some(OperationResult::Failed | OperationResult::Cancelled) => operation.config = None,
            Some(OperationResult::Done) | None => {}
        }
        match self.0.iter_mut().find(|known| known.id == operation.id) {
            // Only members write these fields.
            Some(known) => {
                operation.requester = known.requester.take().or(operation.requester);
                operation.requests = std::mem::take(&mut known.requests);
                operation.leader_change = operation.leader_change.or_else(|| known.leader_change.take());
                // The command of a cancelled operation would report a failure.
                let is_cancelled = |outcome: &OperationOutcome| outcome.result == OperationResult::Cancelled;
                if known.outcome.as_ref().is_some_and(is_cancelled) {
                    operation.outcome = known.outcome.take();
                }
                *known = operation;
            }
            None => self.0.push(operation),
        }
        self.trim();
    }

    /// The last change of the leader that began a timeline with this number, since the last upgrade.
    pub fn leader_change_to(&self, timeline: Timeline) -> Option<&LeaderChange> {
        let since_upgrade = self.0.iter().rev().take_while(|it| !it.begins_timelines_anew());
        since_upgrade.filter_map(|it| it.leader_change.as_ref()).find(|change| change.timeline == timeline)
    }

    /// Adds a change of the leader, or replaces what is known of it.
    pub fn put_leader_change(&mut self, change: &LeaderChange) {
        let is_known = |operation: &&mut Operation| {
            let known = operation.leader_change.as_ref();
            known.is_some_and(|known| known.timeline == change.timeline && known.to == change.to)
        };
        let mut since_upgrade = self.0.iter_mut().rev().take_while(|it| !it.begins_timelines_anew());
        if let Some(operation) = since_upgrade.find(is_known) {
            // A later agent of the same member knows less.
            if change.pause_ms.is_some() || operation.leader_change.as_ref().is_some_and(|it| it.at_ms == change.at_ms)
            {
                // The archive and the old leader may each have only some of the commits.
                let left_commits =
                    operation.leader_change.take().and_then(|it| it.left_commits).max(change.left_commits);
                operation.leader_change = Some(LeaderChange { left_commits, ..change.clone() });
            }
            return;
        }
        let ids = (1..).map(|count| if count == 1 { String::new() } else { format!("-{count}") });
        let mut ids = ids.map(|suffix| format!("timeline-{}{suffix}", change.timeline));
        let id = ids.find(|id| self.0.iter().all(|known| known.id != *id)).unwrap_or_default();
        let requests = self.0.iter_mut().filter(|_| change.cause == Cause::Operator);
        let matching = requests.filter_map(|operation| Some((operation.matches(change)?, operation)));
        match matching.max_by_key(|(rank, operation)| (*rank, operation.at_ms)) {
            Some((_, operation)) => operation.leader_change = Some(change.clone()),
            None => self.0.push(Operation {
                id,
                at_ms: change.at_ms,
                command: "failover".to_owned(),
                leader: change.from.clone(),
                leader_change: Some(change.clone()),
                ..Operation::default()
            }),
        }
        self.trim();
    }

    fn trim(&mut self) {
        let kind =
            |it: &Operation| (it.leader_change.is_some(), it.invitation.is_some(), !it.command.starts_with(REFUSED));
        for wanted in [(true, false, true), (false, true, true), (false, false, true), (false, false, false)] {
            let is_kind = |operation: &Operation| kind(operation) == wanted;
            let mut excess = self.0.iter().filter(|it| is_kind(it)).count().saturating_sub(MAX_EACH);
            self.0.retain(|operation| {
                let is_removed = excess > 0 && is_kind(operation);
                excess -= usize::from(is_removed);
                !is_removed
            });
        }
        while self.0.len() > 1 && self.to_bytes().len() > MAX_BYTES {
            // Refusals go first, then commands, then changes of the leader, and last the invitations that are open.
            // The last operation stays, because it may be new.
            let last_invited = self.invitations().map(|(it, _)| it.at_ms / 1000).max().unwrap_or(0);
            let is_open = |it: &Operation| it.invitation.as_ref().is_some_and(|record| record.is_open(last_invited));
            let least = (0..self.0.len() - 1).min_by_key(|at| (is_open(&self.0[*at]), kind(&self.0[*at])));
            self.0.remove(least.unwrap_or(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(id: &str, at_ms: i64, candidate: Option<&str>) -> Operation {
        Operation {
            id: id.to_owned(),
            at_ms,
            command: "switchover".to_owned(),
            actor: Some("me".to_owned()),
            leader: Some("a".into()),
            members: candidate.map(MemberName::from).into_iter().collect(),
            ..Operation::default()
        }
    }

    fn change(timeline: u32, to: &str, cause: Cause) -> LeaderChange {
        let (from, at_ms) = (Some("a".into()), 1_000);
        let timeline = Timeline(timeline);
        LeaderChange {
            timeline,
            from,
            to: to.into(),
            cause,
            at_ms,
            pause_ms: Some(200),
            left_bytes: None,
            left_commits: None,
            is_pause_estimated: false,
        }
    }

    fn explained_by(operations: &[Operation], change: &LeaderChange) -> String {
        let mut all = Operations::default();
        operations.iter().for_each(|operation| all.put(operation.clone()));
        all.put_leader_change(change);
        all.leader_change(change.timeline, &change.to).unwrap().0.id.clone()
    }

    #[test]
    fn a_change_of_the_leader_belongs_to_the_request_that_caused_it() {
        let by_operator = |to| change(2, to, Cause::Operator);
        let both = [request("to-b", 10, Some("b")), request("to-c", 20, Some("c"))];
        assert_eq!(explained_by(&both, &by_operator("b")), "to-b");
        assert_eq!(explained_by(&both, &by_operator("c")), "to-c");
        assert_eq!(explained_by(&[request("any", 10, None), both[1].clone()], &by_operator("b")), "any");
        assert_eq!(explained_by(&both[1..], &by_operator("b")), "to-c", "another member than the candidate");
        let done = OperationOutcome { at_ms: 21, result: OperationResult::Done, message: None };
        let earlier = Operation { outcome: Some(done), ..both[1].clone() };
        assert_eq!(explained_by(&[earlier], &by_operator("b")), "timeline-2", "its candidate has led");
        assert_eq!(explained_by(&both, &change(2, "b", Cause::Server)), "timeline-2");
        let leaderless = Operation { leader: None, ..request("leaderless", 10, Some("b")) };
        assert_eq!(explained_by(&[leaderless], &by_operator("b")), "leaderless");
        let other = Operation { command: "restart".to_owned(), ..request("x", 10, None) };
        let old = request("old", -REQUEST_MS.cast_signed(), None);
        assert_eq!(explained_by(&[other, old.clone()], &by_operator("b")), "timeline-2");
        let scheduled = Operation { scheduled_at: Some("2030-01-01".to_owned()), ..old };
        assert_eq!(explained_by(std::slice::from_ref(&scheduled), &by_operator("b")), "old");
        let outcome = OperationOutcome { at_ms: 11, result: OperationResult::Cancelled, message: None };
        let cancelled = Operation { outcome: Some(outcome), ..scheduled };
        assert_eq!(explained_by(&[cancelled], &by_operator("b")), "timeline-2");
    }

    #[test]
    fn a_later_write_of_the_operator_keeps_what_the_leader_has_added() {
        let mut all = Operations::default();
        all.put(request("x", 10, None));
        all.put_leader_change(&change(2, "b", Cause::Operator));
        all.put(Operation { reason: Some("kernel".to_owned()), ..request("x", 10, None) });
        let completed = LeaderChange { left_bytes: Some(7), ..change(2, "b", Cause::Operator) };
        all.put_leader_change(&completed);
        all.put_leader_change(&LeaderChange { at_ms: 990, pause_ms: None, ..change(2, "b", Cause::Unknown) });
        assert_eq!(all.iter().count(), 1);
        assert_eq!(
            (all.get("x").unwrap().reason.as_deref(), &all.get("x").unwrap().leader_change),
            (Some("kernel"), &Some(completed))
        );
    }

    #[test]
    fn number_and_size_are_limited() {
        let mut all = Operations::default();
        all.put_leader_change(&change(2, "b", Cause::Host));
        for number in 0..3 * MAX_EACH {
            let reason = Some("é".repeat(10_000));
            all.put(Operation { reason, ..request(&number.to_string(), 10, Some("b")) });
        }
        assert_eq!(all.iter().count(), MAX_EACH + 1);
        assert!(all.leader_change(Timeline(2), "b").is_some() && all.to_bytes().len() < MAX_BYTES);
        assert_eq!(all.get("59").unwrap().reason.as_ref().unwrap().chars().count(), MAX_TEXT);
        // Neither long names nor many long texts displace the changes of the leader.
        let (name, text) = (MemberName::from("x".repeat(MAX_BYTES)), Some("é".repeat(MAX_TEXT)));
        for number in 0..MAX_EACH {
            let (actor, reason, scheduled_at) = (text.clone(), text.clone(), text.clone());
            let named = request(&number.to_string(), 10, Some(name.as_str()));
            all.put(Operation { actor, reason, scheduled_at, ..named });
        }
        let count = all.iter().count();
        assert!(all.to_bytes().len() <= MAX_BYTES && (10..MAX_EACH).contains(&count), "{count}");
        assert!(all.leader_change(Timeline(2), "b").is_some() && all.get("19").unwrap().members.is_empty());
        assert_eq!(Operations::read(&all.to_bytes()), all);
    }

    #[test]
    fn refusals_displace_no_command() {
        let mut all = Operations::default();
        all.put(request("kept", 10, None));
        for number in 0..10 * MAX_EACH {
            let (command, reason) = (format!("{REFUSED}POST /restart"), Some("é".repeat(MAX_TEXT)));
            all.put(Operation { command, actor: reason.clone(), reason, ..request(&number.to_string(), 10, None) });
        }
        assert!(all.get("kept").is_some() && all.iter().count() <= MAX_EACH + 1);
    }

    #[test]
    fn only_the_last_change_of_the_configuration_is_kept() {
        let edit = |id: &str, result: Option<OperationResult>, length: usize| Operation {
            command: EDIT_CONFIG.to_owned(),
            outcome: result.map(|result| OperationOutcome { at_ms: 0, result, message: None }),
            config: Some(vec![SettingChange {
                path: vec!["x".to_owned()],
                old: vec!["x".repeat(length).into()],
                new: Vec::new(),
            }]),
            ..request(id, 10, None)
        };
        let mut all = Operations::default();
        all.put(edit("first", Some(OperationResult::Done), 1));
        all.put(edit("refused", None, 1));
        assert!(all.get("first").unwrap().config.is_some(), "the second change may still fail");
        all.put(edit("refused", Some(OperationResult::Failed), 1));
        let known =
            |all: &Operations| all.config_changes().map(|it| (it.id.clone(), it.config.is_some())).collect::<Vec<_>>();
        assert_eq!(known(&all), [("first".to_owned(), true)]);
        all.put(edit("second", Some(OperationResult::Done), 1));
        assert_eq!(known(&all), [("second".to_owned(), true), ("first".to_owned(), false)]);
        all.put(edit("large", Some(OperationResult::Done), MAX_CONFIG_BYTES));
        assert_eq!(known(&all)[0], ("large".to_owned(), false));
        let mut secret = edit("secret", Some(OperationResult::Done), 1);
        secret.config.as_mut().unwrap()[0].path = vec!["auth".to_owned(), "password".to_owned()];
        all.put(secret);
        assert_eq!(known(&all)[0], ("secret".to_owned(), false));
    }

    #[test]
    fn broken_entries_are_left_out() {
        let text = br#"[1, {"id": "x", "at_ms": 5, "command": "pause", "new": true}, {"id": "y"}]"#;
        assert_eq!(Operations::read(text).iter().map(|it| it.id.as_str()).collect::<Vec<_>>(), ["x"]);
        assert_eq!(Operations::read(b"\xff{"), Operations::default());
    }
}
