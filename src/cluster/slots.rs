//! Replication slots: the steps from the existing slots to the wanted ones, and when a copied logical slot is usable.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::instance::SlotState;
use super::lsn::Lsn;
use super::server::WantedSlot;
use super::tags::is_truthy;
use super::upstream::Upstream;

/// An entry of the permanent slots in the dynamic configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PermanentSlot {
    /// A physical slot.
    Physical,
    /// A logical slot.
    Logical {
        /// Its database.
        database: String,
        /// Its output plugin.
        plugin: String,
    },
    /// The entry describes no slot.
    Invalid,
}

impl PermanentSlot {
    /// Reads an entry as Patroni does.
    pub fn read(value: &Value) -> Self {
        if !is_truthy(value) {
            return Self::Physical;
        }
        let Some(map) = value.as_object() else { return Self::Invalid };
        let text = |key: &str| map.get(key).and_then(Value::as_str).filter(|text| !text.is_empty()).map(str::to_owned);
        match (map.get("type").and_then(Value::as_str), text("database").zip(text("plugin"))) {
            (Some("logical") | None, Some((database, plugin))) => Self::Logical { database, plugin },
            (Some("physical") | None, _) => Self::Physical,
            _ => Self::Invalid,
        }
    }

    /// Whether PostgreSQL accepts this as the name of a slot.
    pub fn is_valid_name(name: &str) -> bool {
        let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
        !name.is_empty() && name.len() <= 63 && name.bytes().all(is_plain)
    }
}

/// What the plan depends on besides the two lists of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotContext<'a> {
    /// The server's version as PostgreSQL numbers it (`150002`).
    pub version: u32,
    /// The server is not in recovery.
    pub is_primary: bool,
    /// Another member is the leader.
    pub has_other_leader: bool,
    /// Slots that are not wanted may be dropped (not in maintenance mode).
    pub may_drop: bool,
    /// The agent may drop these replication slots: they are not wanted, and no client needs them.
    pub obsolete: &'a BTreeSet<String>,
}

impl SlotState {
    /// Whether a subscription copies a table with this slot (`pg_SUBSCRIPTION_sync_TABLE_SYSTEM`). The subscriber drops
    /// it afterwards, and begins the copy again if it disappears.
    pub fn is_initial_copy(&self) -> bool {
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let parts = self.name.strip_prefix("pg_").and_then(|rest| rest.split_once("_sync_"));
        self.is_logical()
            && parts.is_some_and(|(subscription, rest)| is_number(subscription) && rest.split('_').all(is_number))
    }
}

/// A slot as it was last seen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotUse {
    /// The database of a logical slot.
    pub database: Option<String>,
    /// The output plugin of a logical slot.
    pub plugin: Option<String>,
    /// How far it was read.
    pub position: Option<Lsn>,
    /// The slot has been inactive since this monotonic time. `None`: it is in use, or no client could use it.
    pub idle_since_ms: Option<u64>,
    /// It has been unused for the whole time of grace.
    pub was_idle: bool,
}

/// One change of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotStep {
    /// Drops a slot.
    Drop {
        /// Name of the slot.
        name: String,
        /// The reason, as a complete log line.
        why: String,
        /// Whether the log line is a warning.
        is_warning: bool,
    },
    /// Creates a physical slot that reserves WAL at once.
    CreatePhysical(String),
    /// Creates a logical slot.
    CreateLogical {
        /// Its name.
        name: String,
        /// In this database.
        database: String,
        /// With this output plugin.
        plugin: String,
    },
    /// Moves an unused physical slot forward, so that it does not keep WAL for nothing.
    Advance {
        /// Name of the slot.
        name: String,
        /// The new restart LSN.
        to: Lsn,
    },
}

/// The steps from the existing slots to the wanted ones. Drops come first, so that a slot of the wrong kind can be
/// replaced.
pub fn plan(existing: &[SlotState], wanted: &[WantedSlot], context: SlotContext<'_>) -> Vec<SlotStep> {
    // Slots that the server itself synchronises from the primary are left alone.
    let ours = || existing.iter().filter(|slot| !slot.is_synced);
    let mut left: BTreeMap<&str, &SlotState> = ours().map(|slot| (slot.name.as_str(), slot)).collect();
    let by_name: BTreeMap<&str, &WantedSlot> = wanted.iter().map(|slot| (slot.name.as_str(), slot)).collect();
    let mut steps = Vec::new();
    for slot in ours() {
        if let Some((why, is_warning)) = reason_to_drop(slot, by_name.get(slot.name.as_str()).copied(), context) {
            left.remove(slot.name.as_str());
            steps.push(SlotStep::Drop { name: slot.name.clone(), why, is_warning });
        }
    }
    let synced: BTreeSet<&str> = existing.iter().filter(|slot| slot.is_synced).map(|slot| slot.name.as_str()).collect();
    for slot in wanted.iter().filter(|slot| !synced.contains(slot.name.as_str())) {
        match (left.get(slot.name.as_str()), &slot.logical) {
            (None, None) => steps.push(SlotStep::CreatePhysical(slot.name.clone())),
            (None, Some((database, plugin))) if context.is_primary => steps.push(SlotStep::CreateLogical {
                name: slot.name.clone(),
                database: database.clone(),
                plugin: plugin.clone(),
            }),
            (Some(have), None) => steps.extend(advance(have, slot, context)),
            _ => {}
        }
    }
    steps
}

/// The log line for dropping this slot, and whether it is a warning. `None`: the slot stays.
fn reason_to_drop(slot: &SlotState, wanted: Option<&WantedSlot>, context: SlotContext<'_>) -> Option<(String, bool)> {
    let name = &slot.name;
    if wanted.is_some_and(|wanted| wanted.is_ignored) {
        return None;
    }
    if slot.is_failover && slot.is_logical() {
        return reason_to_drop_failover(slot, context);
    }
    let Some(wanted) = wanted else {
        let is_dropped = context.may_drop && context.obsolete.contains(name);
        return is_dropped.then(|| (format!("Trying to drop unknown replication slot '{name}'"), false));
    };
    let has = slot.database.as_deref().zip(slot.plugin.as_deref());
    let wants = wanted.logical.as_ref().map(|(database, plugin)| (database.as_str(), plugin.as_str()));
    if has != wants {
        let (has, wants) = (kind(has), kind(wants));
        let why = format!("Trying to drop replication slot '{name}' because value is changing from {has} to {wants}");
        // A slot that is in use cannot be dropped.
        return (!slot.is_active).then_some((why, true));
    }
    if context.may_drop && slot.is_lost() {
        let why = format!("Trying to drop replication slot '{name}' with wal_status=lost");
        if !(slot.is_logical() && context.is_primary) {
            return Some((why, false));
        }
        // PostgreSQL lets the consumer continue with the new slot without an error.
        let gap = "A new one begins at the present position, so its consumer misses changes: copy its tables again";
        return Some((format!("{why}. {gap}"), true));
    }
    if wants.is_some() || context.version < 110_000 || wanted.expected_active == Some(true) || slot.is_active {
        return None;
    }
    if let Some(xmin) = &slot.xmin {
        // The slot's xmin holds back vacuum here, for a standby that does not stream from here.
        return (wanted.expected_active == Some(false) && (context.has_other_leader || context.is_primary))
            .then(|| (format!("Dropping physical replication slot {name} because of its xmin value {xmin}"), true));
    }
    slot.restart_lsn.is_none().then(|| {
        let why = format!(
            "Dropping physical replication slot {name} because it has no restart_lsn. This slot was probably not \
             created by Patroni, but by an external agent."
        );
        (why, true)
    })
}

/// Slots with `failover = true` are managed by PostgreSQL and by their creator. Only the slot of a former primary must
/// be dropped: while it exists, the server refuses to synchronise the new primary's slot of the same name.
fn reason_to_drop_failover(slot: &SlotState, context: SlotContext<'_>) -> Option<(String, bool)> {
    let is_leftover = !context.is_primary && context.has_other_leader && context.may_drop && !slot.is_active;
    let name = &slot.name;
    is_leftover.then(|| {
        (format!("Trying to drop logical replication slot '{name}' with failover=true and synced=false"), false)
    })
}

fn kind(logical: Option<(&str, &str)>) -> String {
    match logical {
        Some((database, plugin)) => format!("logical ({database}, {plugin})"),
        None => "physical".to_owned(),
    }
}

fn advance(have: &SlotState, wanted: &WantedSlot, context: SlotContext<'_>) -> Option<SlotStep> {
    let to = wanted.advance_to?;
    let is_idle = wanted.expected_active != Some(true) && !have.is_active && have.xmin.is_none();
    let is_behind = have.restart_lsn.is_some_and(|at| to > at);
    (context.version >= 110_000 && is_idle && is_behind).then(|| SlotStep::Advance { name: wanted.name.clone(), to })
}

/// A logical slot on a standby that is behind the same slot on the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotAdvance {
    /// Name of the slot.
    pub name: String,
    /// The database it belongs to.
    pub database: String,
    /// The position to advance to.
    pub to: Lsn,
}

/// What a standby must do for its copies of the primary's logical slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotCopyUpdate {
    /// Copies to advance.
    pub advance: Vec<SlotAdvance>,
    /// Copies that may not be usable after a failover; to be checked.
    pub unready: Vec<String>,
    /// The server that the slots were copied from.
    pub primary: Upstream,
    /// The slot on that server which holds back vacuum for this standby: its own, or that of the topmost standby of the
    /// cascade.
    pub carrier: String,
}

/// Whether a copy of a logical slot is usable after a failover. All three values are catalog xmins. `remembered` is
/// that of the original slot when `carrier` (the physical slot on the primary that holds back vacuum for this standby)
/// took effect. The primary has removed no row that `copy` needs when neither `carrier` precedes `remembered` nor
/// `copy` precedes `carrier`.
pub fn is_safe(remembered: u32, carrier: u32, copy: u32) -> bool {
    !precedes(carrier, remembered) && !precedes(copy, carrier)
}

/// Transaction IDs wrap around (PostgreSQL's manual, "Preventing Transaction ID Wraparound Failures").
fn precedes(a: u32, b: u32) -> bool {
    a.wrapping_sub(b) > u32::MAX / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    static NONE: BTreeSet<String> = BTreeSet::new();

    const NOW: SlotContext<'_> =
        SlotContext { version: 150_002, is_primary: true, has_other_leader: false, may_drop: true, obsolete: &NONE };

    fn have(name: &str) -> SlotState {
        SlotState { name: name.to_owned(), restart_lsn: Some(Lsn(100)), ..SlotState::default() }
    }

    fn want(name: &str) -> WantedSlot {
        WantedSlot { name: name.to_owned(), ..WantedSlot::default() }
    }

    fn drops(steps: &[SlotStep]) -> Vec<&str> {
        let drops = steps.iter().filter(|step| matches!(step, SlotStep::Drop { .. }));
        drops.map(drop_name).collect()
    }

    fn drop_name(step: &SlotStep) -> &str {
        match step {
            SlotStep::Drop { name, .. } => name,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn missing_slots_are_created_and_obsolete_ones_dropped() {
        let now = SlotContext { obsolete: &["old".to_owned()].into(), ..NOW };
        let steps = plan(&[have("old"), have("kept"), have("unknown")], &[want("kept"), want("new")], now);
        assert_eq!(drops(&steps), ["old"]);
        assert_eq!(steps[1..], [SlotStep::CreatePhysical("new".to_owned())]);
        let paused = SlotContext { may_drop: false, ..now };
        assert_eq!(plan(&[have("old")], &[], paused), []);
    }

    #[test]
    fn an_obsolete_logical_slot_of_a_standby_is_dropped() {
        let mut slot = have("decoded");
        (slot.database, slot.plugin) = (Some("app".to_owned()), Some("pgoutput".to_owned()));
        let obsolete = &["decoded".to_owned()].into();
        let standby = SlotContext { version: 160_000, is_primary: false, has_other_leader: true, obsolete, ..NOW };
        assert_eq!(drops(&plan(std::slice::from_ref(&slot), &[], standby)), ["decoded"]);
        let paused = SlotContext { may_drop: false, ..standby };
        assert_eq!(plan(std::slice::from_ref(&slot), &[], paused), []);
        let ignored = WantedSlot { is_ignored: true, ..want("decoded") };
        assert_eq!(plan(&[slot], &[ignored], standby), []);
    }

    #[test]
    fn a_slot_of_the_wrong_kind_is_replaced_even_while_paused() {
        let logical = Some(("app".to_owned(), "pgoutput".to_owned()));
        let wanted = WantedSlot { logical, ..want("a") };
        let paused = SlotContext { may_drop: false, ..NOW };
        let steps = plan(&[have("a")], std::slice::from_ref(&wanted), paused);
        assert_eq!(drops(&steps), ["a"]);
        assert!(matches!(&steps[1], SlotStep::CreateLogical { database, .. } if database == "app"));
        // A logical slot cannot be created on a standby.
        let standby = SlotContext { is_primary: false, ..NOW };
        assert_eq!(plan(&[], &[wanted], standby), []);
    }

    #[test]
    fn idle_slots_are_advanced_and_never_moved_back() {
        let to = |lsn| WantedSlot { advance_to: Some(Lsn(lsn)), expected_active: Some(false), ..want("a") };
        let advanced = SlotStep::Advance { name: "a".to_owned(), to: Lsn(200) };
        assert_eq!(plan(&[have("a")], &[to(200)], NOW), [advanced]);
        assert_eq!(plan(&[have("a")], &[to(100)], NOW), []);
        assert_eq!(plan(&[have("a")], &[WantedSlot { expected_active: Some(true), ..to(200) }], NOW), []);
        let mut active = have("a");
        active.is_active = true;
        assert_eq!(plan(&[active], &[to(200)], NOW), []);
        assert_eq!(plan(&[have("a")], &[to(200)], SlotContext { version: 100_000, ..NOW }), []);
    }

    #[test]
    fn an_unused_slot_that_holds_back_vacuum_is_created_again() {
        let mut slot = have("a");
        slot.xmin = Some("777".to_owned());
        let idle = WantedSlot { expected_active: Some(false), ..want("a") };
        let steps = plan(std::slice::from_ref(&slot), &[idle], NOW);
        assert_eq!(drops(&steps), ["a"]);
        assert_eq!(steps[1], SlotStep::CreatePhysical("a".to_owned()));
        assert_eq!(plan(&[slot], &[want("a")], NOW), [], "unknown is not `no`");
    }

    #[test]
    fn lost_slots_are_dropped() {
        let mut lost = have("a");
        lost.wal_status = Some("lost".to_owned());
        assert_eq!(drops(&plan(std::slice::from_ref(&lost), &[want("a")], NOW)), ["a"]);
        // Only the primary's logical slot has a consumer that misses changes.
        (lost.database, lost.plugin) = (Some("app".to_owned()), Some("pgoutput".to_owned()));
        let wanted = [WantedSlot { logical: lost.database.clone().zip(lost.plugin.clone()), ..want("a") }];
        for is_primary in [true, false] {
            let steps = plan(std::slice::from_ref(&lost), &wanted, SlotContext { is_primary, ..NOW });
            assert!(matches!(&steps[0], SlotStep::Drop { is_warning, .. } if *is_warning == is_primary), "{steps:?}");
        }
    }

    #[test]
    fn failover_slots_are_left_to_the_server() {
        let mut slot = have("b");
        slot.is_failover = true;
        (slot.database, slot.plugin) = (Some("app".to_owned()), Some("pgoutput".to_owned()));
        assert_eq!(plan(std::slice::from_ref(&slot), &[], NOW), []);
        let follower = SlotContext { version: 170_000, is_primary: false, has_other_leader: true, ..NOW };
        assert_eq!(drops(&plan(std::slice::from_ref(&slot), &[], follower)), ["b"], "a leftover is in the way");
        assert_eq!(plan(std::slice::from_ref(&slot), &[], SlotContext { has_other_leader: false, ..follower }), []);
        slot.is_synced = true;
        assert_eq!(plan(std::slice::from_ref(&slot), &[], follower), []);
        assert_eq!(plan(&[slot], &[want("b")], follower), [], "and not replaced either");
    }

    #[test]
    fn ignored_slots_are_not_changed() {
        let mut slot = have("a");
        slot.restart_lsn = None;
        let ignored = WantedSlot { is_ignored: true, expected_active: Some(false), ..want("a") };
        assert_eq!(plan(&[slot.clone()], &[ignored], NOW), []);
        assert_eq!(drops(&plan(&[slot], &[want("a")], NOW)), ["a"], "created without reserved WAL");
    }

    #[test]
    fn transaction_ids_wrap_around() {
        assert!(is_safe(700, 700, 700) && is_safe(700, 710, 720));
        assert!(!is_safe(700, 699, 720), "the primary may have removed what the copy needs");
        assert!(!is_safe(700, 710, 705), "the copy is behind what is held back for it");
        assert!(is_safe(u32::MAX - 1, 5, 9) && !is_safe(5, u32::MAX - 1, 9));
    }
}
