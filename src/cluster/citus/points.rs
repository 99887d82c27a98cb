//! The key `points` of the coordinator: the restore points at which all groups agree. The same time on all groups is
//! no such state, because a transaction commits in one after the other. Times are in seconds since the epoch.
//!
//! Recovery ends at the first point with its name. So a point is named after a second, and no second is tried twice: a
//! failed attempt may have left its name in some groups.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::Timeline;
use crate::restore::{RestoreOrder, RestorePlan, RestoreTarget};

/// The time between two regular points.
pub const MINUTE: i64 = 60;

/// A regular point is created within this time before its minute, so that it contains nothing later.
pub const LEAD: i64 = 3;

/// How many entries are kept, of regular points and of others. Every read of the cluster includes the key.
const KEPT: usize = 100;

const NAME_FORMAT: &str = "pgherd-%Y%m%dT%H%M%SZ";

/// The name in the WAL of the point of this second.
pub fn point_name(second: i64) -> String {
    Timestamp::from_second(second).unwrap_or_default().strftime(NAME_FORMAT).to_string()
}

fn second_of(name: &str) -> Option<i64> {
    let second =
        DateTime::strptime(NAME_FORMAT, name).ok()?.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp().as_second();
    (point_name(second) == name).then_some(second)
}

/// The second before which a backup must have ended to lead to this target, if that names a point of all groups.
pub fn backup_limit(target: &RestoreTarget) -> Option<i64> {
    if let RestoreTarget::Name(name) = target { second_of(name).map(earliest) } else { None }
}

fn earliest(second: i64) -> i64 {
    if second % MINUTE == 0 { second - LEAD } else { second }
}

/// For messages.
pub fn utc(second: i64) -> String {
    Timestamp::from_second(second).unwrap_or_default().strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// One point; in the key also the regular points of several minutes in a row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsistentPoint {
    /// The second in its name. Only regular points have a whole minute.
    pub second: i64,
    /// It contains no later commit. For several minutes: the last one.
    pub until: i64,
    /// The name that it was requested with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// The groups that have it. Empty: not known.
    pub groups: BTreeSet<u32>,
    /// The timelines that lead through it, if a restore has left them since.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub timelines: BTreeMap<u32, Timeline>,
}

impl ConsistentPoint {
    /// Whether it is one of those that are created each minute.
    pub fn is_regular(&self) -> bool {
        self.second % MINUTE == 0
    }

    /// What `--to-name` takes.
    pub fn name(&self) -> String {
        self.label.clone().unwrap_or_else(|| point_name(self.second))
    }

    /// `as it was at …`.
    pub fn description(&self) -> String {
        let when = if self.is_regular() { format!("up to {LEAD} s before") } else { "at".to_owned() };
        format!("as it was {when} {} (restore point {})", utc(self.second), self.name())
    }

    /// The order whose plan has a backup of this group from before the point.
    pub fn order_for_backup(&self, group: u32) -> RestoreOrder {
        let begun = Timestamp::from_second(earliest(self.second));
        RestoreOrder { target: RestoreTarget::Time(begun.unwrap_or_default()), ..self.order(group, None) }
    }

    /// The order that restores a group to it.
    pub fn order(&self, group: u32, backup: Option<String>) -> RestoreOrder {
        let timeline = self.timelines.get(&group).copied();
        RestoreOrder { target: RestoreTarget::Name(point_name(self.second)), timeline, backup }
    }

    /// The last point of this entry that contains nothing after `time`.
    fn last_until(&self, time: i64) -> Option<Self> {
        if !self.is_regular() {
            return (self.until <= time).then(|| self.clone());
        }
        let second = self.until.min(time - time.rem_euclid(MINUTE));
        (second >= self.second).then(|| Self { second, until: second, ..self.clone() })
    }
}

/// The content of the key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Points {
    /// The last second that was tried.
    pub begun: i64,
    /// The points that all groups have.
    pub entries: Vec<ConsistentPoint>,
}

impl Points {
    /// A value that cannot be parsed has no points.
    pub fn read(value: &[u8]) -> Self {
        serde_json::from_slice(value).unwrap_or_default()
    }

    /// The value of the key.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::json!(self).to_string().into_bytes()
    }

    /// Takes a second for an attempt. `false`: it may have been tried.
    pub fn begin(&mut self, second: i64) -> bool {
        let is_new = second > self.begun;
        self.begun = self.begun.max(second);
        is_new
    }

    /// Records a point, once.
    pub fn add(&mut self, point: ConsistentPoint) {
        if self.by_name(&point_name(point.second)).is_some() {
            return;
        }
        let is_regular = point.is_regular();
        let goes_on = |it: &&mut ConsistentPoint| {
            is_regular && it.until + MINUTE == point.second && it.groups == point.groups && it.timelines.is_empty()
        };
        match self.entries.iter_mut().rfind(|it| it.is_regular()).filter(goes_on) {
            Some(entry) => entry.until = point.second,
            None => self.entries.push(point),
        }
        let alike = Vec::from_iter((0..self.entries.len()).filter(|i| self.entries[*i].is_regular() == is_regular));
        if alike.len() > KEPT {
            self.entries.remove(alike[0]);
        }
    }

    /// Notes the timelines that a restore is about to leave. They lead through all points since the last one.
    pub fn leave(&mut self, timelines: &BTreeMap<u32, Timeline>) {
        self.entries.iter_mut().filter(|it| it.timelines.is_empty()).for_each(|it| it.timelines.clone_from(timelines));
    }

    /// Finds a recorded point by its label, or by its name in the WAL.
    pub fn by_name(&self, name: &str) -> Option<ConsistentPoint> {
        let second = second_of(name);
        self.entries.iter().find_map(|entry| match entry.is_regular() {
            true => entry.last_until(second?).filter(|point| Some(point.second) == second),
            false => (entry.label.as_deref() == Some(name) || Some(entry.second) == second).then(|| entry.clone()),
        })
    }

    /// Fails if a new point cannot have this label.
    pub fn check_label(&self, label: &str) -> Result<(), String> {
        match (self.by_name(label), second_of(label)) {
            (None, None) => Ok(()),
            (Some(_), _) => Err(format!("there is a restore point {label} already; choose another name")),
            (None, Some(_)) => Err("names of this form are those of the agents' points; choose another one".to_owned()),
        }
    }

    /// The point for an order; `None`: a new one is needed.
    ///
    /// # Errors
    ///
    /// Says why there is none, and what can be restored.
    pub fn choose(&self, order: &RestoreOrder, now: i64) -> Result<Option<ConsistentPoint>, String> {
        if order.timeline.is_some() || order.backup.is_some() {
            return Err("each group has its own backups and timelines, which follow from the point; leave out \
                        --backup and --timeline"
                .to_owned());
        }
        match &order.target {
            RestoreTarget::End => Ok(None),
            RestoreTarget::Time(at) if at.as_second() > now => Err("that time is in the future".to_owned()),
            RestoreTarget::Time(at) => self.by_time(at.as_second()).map(Some),
            RestoreTarget::Name(name) => {
                self.by_name(name).or_else(|| self.unrecorded(name)).map(Some).ok_or_else(|| {
                    let labels = Vec::from_iter(self.entries.iter().filter_map(|it| it.label.as_deref()));
                    let labels = if labels.is_empty() { "none".to_owned() } else { labels.join(", ") };
                    format!("no restore point {name} is known in all groups (there is: {labels})")
                })
            }
            RestoreTarget::Lsn(_) | RestoreTarget::Xid(_) | RestoreTarget::Immediate => {
                Err("each group has its own positions and transactions; use --to, --to-name or --to-end".to_owned())
            }
        }
    }

    fn by_time(&self, time: i64) -> Result<ConsistentPoint, String> {
        let last = self.entries.iter().filter_map(|entry| entry.last_until(time)).max_by_key(|point| point.second);
        last.ok_or_else(|| {
            let first = self.entries.iter().map(|it| if it.is_regular() { it.second } else { it.until }).min();
            let first = first.map(|first| format!(" (the first is at {})", utc(first))).unwrap_or_default();
            format!(
                "no consistent point is recorded before that time{first}; if the backups are older than the record, \
                 try --to-name {}",
                point_name(time - time.rem_euclid(MINUTE))
            )
        })
    }

    /// A point from before the record, which may have been lost or cut. The restore fails if a group lacks it.
    fn unrecorded(&self, name: &str) -> Option<ConsistentPoint> {
        let second = second_of(name)?;
        let point = ConsistentPoint { second, until: second, ..ConsistentPoint::default() };
        self.entries.iter().all(|it| it.is_regular() != point.is_regular() || it.second > second).then_some(point)
    }
}

/// How all groups are restored to one point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupsPlan {
    /// With the groups that it has, or is taken to have.
    pub point: ConsistentPoint,
    /// As the leader of each group has made it. A clone may have groups that were drained since, without a plan.
    pub groups: BTreeMap<u32, RestorePlan>,
    /// An earlier restore is not complete, so the present data are no state to return to.
    pub is_mixed: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn point(second: i64, label: Option<&str>) -> ConsistentPoint {
        let until = second + i64::from(label.is_some());
        ConsistentPoint { second, until, label: label.map(Into::into), groups: [0, 1].into(), ..Default::default() }
    }

    /// Minutes 2, 3 and 5, a requested point, a restore, and minute 6.
    fn points() -> Points {
        let mut points = Points::default();
        [point(120, None), point(130, Some("a")), point(180, None), point(300, None), point(300, None)]
            .into_iter()
            .for_each(|it| points.add(it));
        points.leave(&[(1, Timeline(4))].into());
        points.add(point(360, None));
        Points::read(&points.to_bytes())
    }

    #[test]
    fn a_target_leads_to_the_last_point_that_contains_nothing_later() {
        let at = |second| json!({"to": Timestamp::from_second(second).unwrap()});
        let named = |second| json!({"to_name": point_name(second)});
        let found = |second: i64, timeline: Option<u32>| Ok((second, timeline.map(Timeline)));
        let cases: [(Value, Result<_, &str>); 18] = [
            (at(119), Err("the first is at 1970-01-01 00:02:00 UTC")),
            (at(120), found(120, Some(4))),
            (at(130), found(120, Some(4))),
            (at(131), found(130, Some(4))),
            (at(299), found(180, Some(4))),
            (at(900), found(360, None)),
            (at(901), Err("in the future")),
            (json!({"to_name": "a"}), found(130, Some(4))),
            (json!({"to_name": "b"}), Err("there is: a")),
            (named(130), found(130, Some(4))),
            (named(180), found(180, Some(4))),
            (named(60), found(60, None)),
            (named(150), Err("no restore point")),
            (named(240), Err("no restore point")),
            (json!({"to_lsn": "0/1"}), Err("its own positions")),
            (json!({"to_xid": 7}), Err("its own positions")),
            (json!({"to_name": "a", "timeline": 2}), Err("leave out")),
            (json!({"backup": "b"}), Err("leave out")),
        ];
        for (target, expected) in cases {
            let chosen = points().choose(&serde_json::from_value(target.clone()).unwrap(), 900);
            let chosen = chosen.map(Option::unwrap).map(|it| (it.second, it.order(1, None).timeline));
            match expected {
                Ok(expected) => assert_eq!(chosen, Ok(expected), "{target}"),
                Err(words) => assert!(chosen.as_ref().is_err_and(|why| why.contains(words)), "{target}: {chosen:?}"),
            }
        }
    }

    #[test]
    fn a_backup_ends_before_its_point_is_begun() {
        let limits =
            [point_name(120), point_name(130), "a".to_owned()].map(|name| backup_limit(&RestoreTarget::Name(name)));
        assert_eq!(limits, [Some(117), Some(130), None]);
    }

    #[test]
    fn no_name_is_used_twice() {
        let mut points = points();
        assert_eq!([420, 420, 419, 421].map(|second| points.begin(second)), [true, false, false, true]);
        assert_eq!(["a", &point_name(480), "b"].map(|label| points.check_label(label).is_ok()), [false, false, true]);
    }

    #[test]
    fn the_key_stays_small_and_keeps_requested_points() {
        let mut points = points();
        (7..2_000).for_each(|minute| points.add(point(minute * MINUTE, None)));
        assert_eq!(points.entries.len(), 4);
        (2_000..3_000).for_each(|number| points.add(point(2 * number * MINUTE, None)));
        assert!(points.entries.len() == KEPT + 1 && points.by_name("a").is_some());
    }
}
