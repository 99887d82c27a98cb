//! Whether logical consumers, such as subscriptions, can continue after a change of the leader: their slots must exist
//! on the new one, valid and complete.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::documents::{ChanceWord, Explanation, RequirementCheck, RequirementVerdict, RequirementWord};
use crate::view::{ServerReports, Target};
use pgherd_api::server_health::LogicalSlot;
use pgherd_cluster::{ClusterView, MemberName};

/// The topic of `check` and `doctor`.
pub const TOPIC: &str = "consumers";

/// The state of a copy that the agent has made before the slot got the option `failover`. PostgreSQL then stops
/// synchronising, also other slots.
const OLDER: &str = "an older copy";

/// The logical slots of the leader, and what the other members report about their copies.
pub struct Consumers<'a> {
    pub(crate) slots: Vec<&'a LogicalSlot>,
    leader: &'a MemberName,
    /// The setting `slots`.
    permanent: Option<&'a Value>,
    pub(super) reports: &'a ServerReports,
}

/// What a switchover does about the consumers.
#[derive(Debug, PartialEq, Eq)]
pub enum ConsumerVerdict {
    /// No connected consumer is known to miss changes, whichever candidate takes over.
    Any,
    /// That is so only for some candidates, of which this is the first.
    Only(String),
    /// Each candidate would harm a connected consumer, for these reasons.
    Refused(String),
}

fn slots_of<'a>(reports: &'a ServerReports, member: &str) -> Option<&'a [LogicalSlot]> {
    reports.get(member)?.as_ref().ok()?.health.logical_slots.as_deref()
}

/// Whether a consumer depends on this slot. A subscription uses others while it copies a table, and creates them again
/// if necessary.
pub(crate) fn is_of_consumer(slot: &LogicalSlot) -> bool {
    let is_table_sync = slot.name.starts_with("pg_") && slot.name.contains("_sync_");
    !slot.is_temporary && !is_table_sync
}

impl<'a> Consumers<'a> {
    /// `None`: the leader has no slot of a consumer, or that is not known.
    pub fn of(view: &'a ClusterView, reports: &'a ServerReports) -> Option<Self> {
        let leader = view.leader_name()?;
        let slots: Vec<_> = slots_of(reports, leader)?.iter().filter(|it| is_of_consumer(it)).collect();
        let permanent = view.config_document().and_then(|config| config.get("slots"));
        (!slots.is_empty()).then_some(Self { slots, reports, leader, permanent })
    }

    /// The names of all slots, and whether a consumer is connected to one.
    pub fn all_slots(&self) -> (String, bool) {
        let names = Vec::from_iter(self.slots.iter().map(|slot| slot.name.as_str()));
        (names.join(", "), self.slots.iter().any(|slot| slot.is_active))
    }

    /// The slots that would not work on this member, each with the reason. `None`: that is not known.
    fn unusable(&self, member: &str) -> Option<Vec<(&'a LogicalSlot, String)>> {
        let copies = slots_of(self.reports, member)?;
        let why = |slot: &LogicalSlot| match copies.iter().find(|copy| copy.name == slot.name) {
            None => Some("missing".to_owned()),
            Some(LogicalSlot { invalidation: Some(reason), .. }) => Some(format!("invalid ({reason})")),
            Some(copy) if slot.is_failover == Some(true) && copy.is_failover == Some(false) => Some(OLDER.to_owned()),
            Some(copy) => (copy.is_temporary || copy.is_unready).then(|| "not synchronised yet".to_owned()),
        };
        let valid = self.slots.iter().filter(|slot| slot.invalidation.is_none());
        Some(valid.filter_map(|slot| Some((*slot, why(slot)?))).collect())
    }

    /// How the slots that are unusable on some member get there.
    pub fn advice(&self) -> String {
        let unusable = Vec::from_iter(self.reports.keys().flat_map(|member| self.unusable(member)).flatten());
        if let Some((slot, _)) = unusable.iter().find(|(_, why)| why == OLDER) {
            return format!("remove {} from the setting `slots`: PostgreSQL synchronises it now", slot.name);
        }
        let is_permanent = |slot: &LogicalSlot| self.permanent.is_some_and(|it| it.get(&slot.name).is_some());
        let options = BTreeSet::from_iter(unusable.iter().map(|(slot, _)| (slot.is_failover, is_permanent(slot))));
        let mut standbys = self.reports.iter().filter(|(name, _)| *name != self.leader).flat_map(|(_, report)| report);
        let is_synchronised = standbys.all(|report| report.health.syncs_slots == Some(true));
        let advice = |(option, is_permanent): (Option<bool>, bool)| match option {
            Some(false) | None if is_permanent => {
                "let the consumer catch up: a standby copies a slot only if it has the WAL that the slot needs"
            }
            Some(true) if is_synchronised => {
                "wait a minute: a standby gets a slot with the option `failover` when its consumer has advanced"
            }
            Some(true) => {
                "set sync_replication_slots and hot_standby_feedback to `on` for a slot with the option `failover`"
            }
            Some(false) if is_synchronised => "give the slot the option `failover`, or add it to the setting `slots`",
            Some(false) | None => "add the slot to the setting `slots`",
        };
        Vec::from_iter(options.into_iter().map(advice)).join("; ")
    }

    /// A sentence for each unusable slot on this member whose consumer is connected, or is not.
    fn sentences(&self, member: &str, is_active: bool) -> Vec<String> {
        let slots = self.unusable(member).into_iter().flatten().filter(|(slot, _)| slot.is_active == is_active);
        slots.map(|(slot, why)| format!("slot {} is {why} on {member}", slot.name)).collect()
    }

    /// Judges a switchover to one of these members. One that is known to be ready comes before one that does not say.
    pub fn verdict(&self, candidates: &[String]) -> ConsumerVerdict {
        let (fit, unfit): (Vec<&String>, Vec<&String>) =
            candidates.iter().partition(|name| self.sentences(name, true).is_empty());
        match fit.into_iter().min_by_key(|name| self.unusable(name).is_none()) {
            _ if unfit.is_empty() => ConsumerVerdict::Any,
            Some(name) => ConsumerVerdict::Only(name.clone()),
            None => ConsumerVerdict::Refused(
                unfit.iter().flat_map(|name| self.sentences(name, true)).collect::<Vec<_>>().join("; "),
            ),
        }
    }

    /// What an operator should know before one of these members takes over, apart from the verdict.
    pub fn warnings(&self, candidates: &[String]) -> Vec<String> {
        let of_member = |name: &String| match self.unusable(name) {
            None => vec![format!("it is not known whether {name} has the slots of the logical consumers")],
            Some(_) => {
                let sentences = self.sentences(name, false).into_iter();
                sentences
                    .map(|sentence| format!("{sentence}: its consumer, which is not connected, would miss changes"))
                    .collect()
            }
        };
        candidates.iter().flat_map(of_member).collect()
    }

    /// What the consumers lose in a failover to one of these members, whether they are connected or not.
    pub fn losses(&self, candidates: &[String]) -> Vec<String> {
        let connected = candidates.iter().flat_map(|name| self.sentences(name, true));
        let connected = connected.map(|sentence| format!("{sentence}: its consumer would miss changes"));
        connected.chain(self.warnings(candidates)).collect()
    }

    /// Adds a row to the table of requirements. Consumers prevent only a switchover: in a failover, the cluster comes
    /// first.
    pub(super) fn add_row(&self, explanation: &mut Explanation, is_switchover: bool, target: Target<'_>) {
        let mut is_advised = false;
        for member in explanation.members.iter_mut().filter(|member| member.chance != ChanceWord::Leads) {
            let unusable = self.unusable(&member.name);
            let (verdict, text) = match unusable.as_ref().map(|all| all.iter().min_by_key(|(slot, _)| !slot.is_active))
            {
                None => (RequirementVerdict::Unknown, String::new()),
                Some(None) => (RequirementVerdict::Met, self.slots.len().to_string()),
                Some(Some((slot, why))) => {
                    is_advised = true;
                    let is_refused = is_switchover && slot.is_active;
                    let verdict = if is_refused { RequirementVerdict::Unmet } else { RequirementVerdict::Warning };
                    (verdict, format!("{} {why}", slot.name))
                }
            };
            let requirement = RequirementWord::Consumers;
            member.requirements.push(RequirementCheck { requirement, verdict, text, value: None, limit: None });
        }
        if is_advised {
            let has_all = |name: &str| self.unusable(name).is_none_or(|slots| slots.is_empty());
            let able = explanation
                .members
                .iter()
                .filter(|it| matches!(it.chance, ChanceWord::WouldLead | ChanceWord::WouldWait));
            let can_hand_over = able.clone().next().is_some();
            let best = able.map(|member| &member.name).find(|name| has_all(name));
            // If a member can take over, the last step of that answer is the switchover.
            if is_switchover && can_hand_over {
                explanation.next.pop();
                explanation.next.extend(best.map(|name| target.ctl("switchover", &["--candidate", name]).to_string()));
            }
            explanation
                .reasons
                .push("a logical consumer misses changes if its slot does not work on the new leader".into());
            explanation.next.push(self.advice());
        }
    }

    /// Whether this member is known to have the slots of all connected consumers.
    pub(crate) fn is_ready(&self, member: &str) -> bool {
        self.unusable(member).is_some() && self.sentences(member, true).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::Severity;
    use crate::view::ServerReport;
    use pgherd_api::server_health::ServerHealth;
    use pgherd_cluster::builder::ClusterBuilder;

    fn slot(name: &str) -> LogicalSlot {
        LogicalSlot { name: name.to_owned(), ..LogicalSlot::default() }
    }

    /// `a` leads, with the connected consumer `cdc`, an idle one, and two slots that need no copy.
    fn reports(b: Option<Vec<LogicalSlot>>, c: Option<Vec<LogicalSlot>>) -> ServerReports {
        let active = |name| LogicalSlot { is_active: true, ..slot(name) };
        let temporary = LogicalSlot { is_temporary: true, ..active("once") };
        let a = Some(vec![active("cdc"), slot("idle"), temporary, active("pg_16400_sync_16385_7")]);
        let report = |logical_slots| ServerReport {
            health: ServerHealth { logical_slots, ..ServerHealth::default() },
            ahead_ms: (0, 0),
        };
        [("a", a), ("b", b), ("c", c)].into_iter().map(|(name, slots)| (name.into(), Ok(report(slots)))).collect()
    }

    fn judge(reports: &ServerReports, candidates: &[&str]) -> (ConsumerVerdict, Vec<String>, Severity) {
        let view = ClusterBuilder::new(&["a", "b", "c"]).build();
        let (consumers, candidates) =
            (Consumers::of(&view, reports).unwrap(), candidates.iter().map(ToString::to_string).collect::<Vec<_>>());
        (consumers.verdict(&candidates), consumers.warnings(&candidates), consumers.finding(&view).severity)
    }

    #[test]
    fn a_copy_must_exist_and_be_valid_and_complete() {
        let all = || Some(vec![slot("cdc"), slot("idle")]);
        assert_eq!(judge(&reports(all(), all()), &["b", "c"]), (ConsumerVerdict::Any, vec![], Severity::Ok));
        for (copy, why) in [
            (slot("other"), "missing"),
            (LogicalSlot { is_temporary: true, ..slot("cdc") }, "not synchronised yet"),
            (LogicalSlot { is_unready: true, ..slot("cdc") }, "not synchronised yet"),
            (LogicalSlot { invalidation: Some("rows_removed".into()), ..slot("cdc") }, "invalid (rows_removed)"),
        ] {
            let reports = reports(Some(vec![copy, slot("idle")]), all());
            assert_eq!(judge(&reports, &["b"]).0, ConsumerVerdict::Refused(format!("slot cdc is {why} on b")));
            assert_eq!(judge(&reports, &["b", "c"]), (ConsumerVerdict::Only("c".into()), vec![], Severity::Ok));
        }
        assert_eq!(judge(&reports(Some(vec![]), Some(vec![])), &[]).2, Severity::Warning);
    }

    #[test]
    fn a_permanent_slot_is_not_to_be_added_again() {
        let reports = reports(Some(vec![slot("cdc")]), None);
        for (name, expected) in [("cdc", "add the slot"), ("idle", "let the consumer catch up")] {
            let mut view = ClusterBuilder::new(&["a", "b", "c"]).build();
            let config = view.config.as_mut().unwrap().document.as_mut().unwrap();
            config.insert("slots".into(), serde_json::json!({name: {"type": "logical"}}));
            assert!(Consumers::of(&view, &reports).unwrap().advice().starts_with(expected), "{name}");
        }
    }

    #[test]
    fn an_idle_consumer_and_a_member_that_does_not_say_prevent_nothing() {
        let (verdict, warnings, _) = judge(&reports(Some(vec![slot("cdc")]), None), &["b", "c"]);
        assert_eq!((verdict, warnings.len()), (ConsumerVerdict::Any, 2));
        assert!(warnings[0].starts_with("slot idle is missing on b") && warnings[1].contains("not known whether c"));
        let (verdict, _, severity) = judge(&reports(Some(vec![]), None), &["b", "c"]);
        assert_eq!((verdict, severity), (ConsumerVerdict::Only("c".into()), Severity::Unknown));
    }

    #[test]
    fn an_invalid_slot_of_the_leader_is_reported_and_prevents_nothing() {
        let mut reports = reports(Some(vec![]), Some(vec![]));
        let lost = LogicalSlot { invalidation: Some("wal_removed".into()), is_active: true, ..slot("cdc") };
        reports.get_mut("a").unwrap().as_mut().unwrap().health.logical_slots = Some(vec![lost]);
        assert_eq!(judge(&reports, &["b"]), (ConsumerVerdict::Any, vec![], Severity::Warning));
    }
}
